//! Waits until a volume has the requested number of copies.

use std::time::Duration;

use bulkhead_proto::object::StateObject as _;
use bulkhead_proto::text::printable;
use bulkhead_proto::wire::{Kind, ListRequest, Volume};
use tokio::time::{Instant, sleep};

use crate::connection::ApiConnection;
use crate::{ClientError, Code, Frontend};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum number of different states that count as progress. They contain the errors of workers.
const MAX_STEPS: usize = 100;

/// Waits until the volume `name` has `replicas` copies that are up to date, and reports the progress.
///
/// # Errors
/// [`Code::NotConverged`] after `patience` without progress or if the leader gives up, and
/// [`Code::Conflict`] if another request changes the number.
pub async fn wait(
    connection: &mut ApiConnection,
    name: &str,
    replicas: u32,
    patience: Option<Duration>,
    frontend: &mut dyn Frontend,
) -> Result<(), ClientError> {
    let subject = format!("volume {name}");
    // A copy that fails and starts again repeats its steps, which is no progress.
    let (mut steps, mut progressed_at) = (Vec::new(), Instant::now());
    loop {
        let item = connection.one(Volume::ABOUT, name).await?;
        if item
            .of::<Volume>()
            .is_none_or(|volume| volume.replicas.max(1) != replicas || volume.removing)
        {
            let reason = "another request has removed it, or changed its number of copies";
            return Err(ClientError::new(
                Code::Conflict,
                subject,
                reason,
                "'bulkhead volume ls' shows its state",
            ));
        }
        if let Some(volume) = item
            .of::<Volume>()
            .filter(|volume| !volume.replication_error.is_empty())
        {
            let reason = printable(&volume.replication_error);
            let help = "its tasks continue with one copy; fix the cause, and deploy again";
            return Err(ClientError::new(Code::NotConverged, subject, reason, help));
        }
        let step = printable(&item.replication_problem);
        if step.is_empty() {
            frontend.info(&match replicas {
                1 => format!("{subject} has one copy"),
                _ => format!(
                    "{subject} is in sync on {} and {}",
                    item.node_name, item.secondary_node_name
                ),
            });
            return Ok(());
        }
        if !steps.contains(&step) && steps.len() < MAX_STEPS {
            frontend.info(&format!("{subject}: {step}"));
            steps.push(step);
            progressed_at = Instant::now();
        } else if patience.is_some_and(|patience| progressed_at.elapsed() >= patience) {
            let help = "the request stays; 'bulkhead status' shows the progress";
            return Err(ClientError::new(Code::NotConverged, subject, step, help));
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Returns whether `volume` has yet to reach its requested number of copies for the first time.
pub(crate) fn is_changing(volume: &Volume) -> bool {
    match &volume.replication {
        Some(record) => record.awaits_first_sync || volume.replicas < 2,
        None => volume.replicas > 1,
    }
}

/// Warns about each volume of `stack` that lacks a copy.
pub(crate) async fn warn_if_degraded(
    connection: &mut ApiConnection,
    stack: &str,
    frontend: &mut dyn Frontend,
) -> Result<(), ClientError> {
    for item in connection.list(ListRequest::of(Kind::Volume)).await? {
        if let Some(volume) = item.of::<Volume>().filter(|volume| volume.stack == stack)
            && !item.replication_problem.is_empty()
        {
            frontend.warn(&format!(
                "warning: volume {} is not in sync: {}",
                volume.name,
                printable(&item.replication_problem)
            ));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn volume_is_changing_until_its_first_sync_but_not_after_a_later_failure() {
        for (replicas, awaits_first_sync, expected) in [
            (0, None, false),
            (2, None, true),
            (2, Some(true), true),
            (2, Some(false), false),
            (0, Some(false), true),
        ] {
            let mut volume = Volume {
                replicas,
                has_data: true,
                ..Volume::default()
            };
            if let Some(awaits) = awaits_first_sync {
                volume.replication.get_or_insert_default().awaits_first_sync = awaits;
            }
            assert_eq!(is_changing(&volume), expected, "{volume:?}");
        }
    }
}
