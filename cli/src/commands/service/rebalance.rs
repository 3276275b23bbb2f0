//! `service rebalance`: moves tasks to less loaded nodes, in batches.

use std::collections::BTreeSet;

use bulkhead_client::connection::Control;
use bulkhead_client::service::{KnownChange, WaitTarget};
use bulkhead_proto::wire::RebalanceServicesRequest;
use clap::Args;
use serde::Serialize;

use super::{WaitOptions, wait_for};
use crate::app::CliInvocation;
use crate::error::{CliError, Exit};
use crate::output::text;

/// Flags of `service rebalance`.
#[derive(Debug, Args)]
pub(crate) struct RebalanceArgs {
    /// Names or IDs of services; the first 12 characters of an ID are enough [default: all services]
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
    /// Show what would move without moving it; exits with 11 if anything would
    #[arg(long)]
    plan: bool,
    #[command(flatten)]
    waiting: WaitOptions,
}

/// One result of `service rebalance`: a replica, and the names of its old and new node.
#[derive(Serialize)]
struct TaskMove<'a> {
    service: &'a str,
    slot: u64,
    from: &'a str,
    to: &'a str,
}

pub(super) async fn run(options: RebalanceArgs, app: &mut CliInvocation<'_>) -> Result<Exit, CliError> {
    let mut connection = app.connect()?;
    let services = if options.services.is_empty() {
        vec![String::new()]
    } else {
        options.services
    };
    let (mut has_moves, mut moved) = (false, BTreeSet::new());
    app.expect_items();
    for service in services {
        // Each round moves one update batch of tasks. The next round sees their new placement.
        loop {
            let request = RebalanceServicesRequest {
                request_id: text::new_id().to_vec(),
                service: service.clone(),
                dry_run: options.plan,
            };
            let response = connection.change("services", request, Control::rebalance_services);
            let moves = response.await?.moves;
            has_moves |= !moves.is_empty();
            for planned in &moves {
                let (service, slot, from, to) =
                    (&planned.service_name, planned.slot, &planned.from, &planned.to);
                app.show_item(
                    || format!("{service}.{slot}: from {from} to {to}\n"),
                    || TaskMove {
                        service,
                        slot: slot.into(),
                        from,
                        to,
                    },
                )?;
            }
            if moves.is_empty() || options.plan || options.waiting.detach {
                break;
            }
            // Stop if only tasks that already moved would move again.
            if !{ moves.iter() }.any(|planned| moved.insert((planned.service_name.clone(), planned.slot))) {
                app.info("these tasks were rescheduled on their previous nodes; see 'bulkhead service ps'");
                break;
            }
            let targets = moves.into_iter().map(|planned| WaitTarget {
                name: planned.service_name,
                change: KnownChange::NoUpdate,
            });
            let mut targets = Vec::from_iter(targets);
            targets.dedup();
            wait_for(app, &mut connection, &targets, options.waiting).await?;
        }
    }
    if !has_moves {
        app.info("no task needs to move");
    }
    if has_moves && options.plan {
        Ok(Exit::Changes)
    } else {
        Ok(Exit::Done)
    }
}
