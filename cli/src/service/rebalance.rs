//! `service rebalance`: tasks move to nodes that have fewer, some at a time.

use std::collections::BTreeSet;

use bulkhead_proto::wire::RebalanceServicesRequest;
use clap::Args;

use super::{Waiting, wait_for};
use crate::app::App;
use crate::connection::Control;
use crate::output::text;
use crate::refusal::{Exit, Refusal};

/// Flags of `service rebalance`.
#[derive(Debug, Args)]
pub(crate) struct Rebalance {
    /// Names or ids of services; the first 12 characters of an id are enough [default: all services]
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
    /// Shows what would move, and moves nothing; the exit code is 11 where something would
    #[arg(long)]
    plan: bool,
    #[command(flatten)]
    waiting: Waiting,
}

pub(super) async fn run(options: Rebalance, app: &mut App<'_>) -> Result<Exit, Refusal> {
    let mut connection = app.connect()?;
    let services = match options.services.is_empty() {
        true => vec![String::new()],
        false => options.services,
    };
    let (mut has_moves, mut moved) = (false, BTreeSet::new());
    for service in services {
        // Each round moves as many tasks as an update would replace at once; the next one knows where they went.
        loop {
            let request = RebalanceServicesRequest {
                request_id: text::new_id().to_vec(),
                service: service.clone(),
                dry_run: options.plan,
            };
            let answer = connection.change("services", request, Control::rebalance_services);
            let moves = answer.await?.moves;
            has_moves |= !moves.is_empty();
            for it in &moves {
                let (name, slot) = (&it.service_name, it.slot);
                app.print(&format!("{name}.{slot}: from {} to {}\n", it.from, it.to))?;
            }
            if moves.is_empty() || options.plan || options.waiting.detach {
                break;
            }
            // Once more would do no better.
            if !{ moves.iter() }.any(|it| moved.insert((it.service_name.clone(), it.slot))) {
                app.say("these tasks came back to where they were; `bulkhead service ps` says more");
                break;
            }
            let mut names: Vec<String> = moves.into_iter().map(|it| it.service_name).collect();
            names.dedup();
            wait_for(app, &mut connection, &names, options.waiting).await?;
        }
    }
    if !has_moves {
        app.say("no task needs to move");
    }
    match has_moves && options.plan {
        true => Ok(Exit::Changes),
        false => Ok(Exit::Done),
    }
}
