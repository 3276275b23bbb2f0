//! What the parts need that take a node away and bring it back.

use std::time::Duration;

use bulkhead_identity::local;
use bulkhead_lab::client::{Control, until};
use bulkhead_lab::{Lab, WAIT, status};
use bulkhead_proto::wire::local_client::LocalClient;
use bulkhead_proto::wire::{GetLocalStatusRequest, Role};
use tokio::time::Instant;

/// Open connections to every manager but one.
pub(crate) async fn others(lab: &Lab, than: usize) -> anyhow::Result<Vec<Control>> {
    let mut others = Vec::new();
    for (at, manager) in lab.managers.iter().enumerate() {
        if at != than {
            let mut control = lab.operator()?.control(&manager.address)?;
            status(&mut control).await?;
            others.push(control);
        }
    }
    Ok(others)
}

/// Starts a node's program again and waits until the cluster is whole. Returns how long the program itself took to be ready.
pub(crate) async fn revive(lab: &mut Lab, role: Role, at: usize) -> anyhow::Result<Duration> {
    let machine = match role {
        Role::Manager => &mut lab.managers[at],
        _ => &mut lab.workers[at],
    };
    let start = Instant::now();
    machine.start()?;
    until(&format!("{} is ready", machine.name), WAIT, async || {
        let mut local = LocalClient::new(local::connect(&machine.socket()));
        let asked = local.get_status(GetLocalStatusRequest {}).await;
        asked.is_ok_and(|status| status.get_ref().ready)
    })
    .await?;
    let took = start.elapsed();
    lab.ready().await?;
    Ok(took)
}
