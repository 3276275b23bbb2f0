//! `cluster key-ring`: rotates the keys that encrypt secrets in the cluster state and the data on each
//! manager's disk.

use bulkhead_client::connection::Control;
use bulkhead_proto::wire::{ClusterStatus, RotateKeyRingRequest};
use clap::Subcommand;

use crate::app::{CliInvocation, ObjectName};
use crate::client::wait::{self, WaitOptions};
use crate::error::CliError;
use crate::output::text;

/// Subcommands of `cluster key-ring`.
#[derive(Debug, Subcommand)]
pub(crate) enum KeyRingCommand {
    /// Generate new cluster encryption keys, re-encrypt all secrets and the root CA key, and wait until the
    /// old keys are gone from every manager's disk
    Rotate(WaitOptions),
}

pub(super) async fn run(command: KeyRingCommand, app: &mut CliInvocation<'_>) -> Result<(), CliError> {
    let KeyRingCommand::Rotate(WaitOptions { detach, patience }) = command;
    let mut connection = app.connect()?;
    let subject = "cluster key-ring rotate";
    let request_id = text::new_id().to_vec();
    let request = RotateKeyRingRequest { request_id };
    let started = connection.change(subject, request, Control::rotate_key_ring);
    app.show_name(&ObjectName::new(&started.await?.id, ""))?;
    if detach {
        return Ok(());
    }
    let mut progress = app.progress();
    let done = async {
        loop {
            let status = connection.status().await?;
            if let Some(message) = completion_message(&status) {
                progress.set("key ring", &message);
                return Ok(());
            }
            progress.set("key ring", &progress_message(&status));
            tokio::time::sleep(wait::POLL_INTERVAL).await;
        }
    };
    let help = "run 'bulkhead status' to see the progress; a manager that is down catches up when it \
         returns";
    wait::with_timeout(patience, subject, help, done).await
}

fn completion_message(status: &ClusterStatus) -> Option<String> {
    let stores_done = status.members.iter().all(|m| m.resealed >= status.reseal);
    let done = !status.stale && status.key_ring_epochs == 1 && stores_done;
    let ring = &status.key_ring;
    done.then(|| format!("{ring}; the old key and its data are gone from every manager's disk"))
}

/// Describes which managers still have data on disk that has not been re-encrypted.
fn describe_reencryption(status: &ClusterStatus) -> String {
    let lagging = status.members.iter().filter(|m| m.resealed < status.reseal);
    match Vec::from_iter(lagging.map(|m| &*m.name)).join(", ").as_str() {
        "" => "no old keys or entries remain on any manager's disk".to_owned(),
        lagging => format!("older keys and entries are still on the disk of {lagging}"),
    }
}

fn progress_message(status: &ClusterStatus) -> String {
    match status.key_ring_epochs {
        0 | 1 => describe_reencryption(status),
        _ => format!(
            "{} values are still encrypted with an older key",
            status.key_ring_stale_values
        ),
    }
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::MemberStatus;

    use super::*;

    #[test]
    fn key_ring_rotation_is_complete_when_old_keys_are_gone_and_all_managers_have_reencrypted() {
        let member = |name: &str, resealed| MemberStatus {
            name: name.into(),
            resealed,
            ..Default::default()
        };
        let status = |epochs, resealed| ClusterStatus {
            key_ring: "epoch 2, decrypted by 2 of 2 managers".into(),
            key_ring_epochs: epochs,
            key_ring_stale_values: 5,
            reseal: 3,
            members: vec![member("m1", 3), member("m2", resealed)],
            ..Default::default()
        };
        assert_eq!(completion_message(&status(2, 3)), None);
        assert_eq!(
            progress_message(&status(2, 3)),
            "5 values are still encrypted with an older key"
        );
        assert_eq!(completion_message(&status(1, 2)), None);
        assert!(progress_message(&status(1, 2)).ends_with("on the disk of m2"));
        assert!(
            completion_message(&status(1, 3)).is_some_and(|message| message.contains("are gone from every"))
        );
        let stale = ClusterStatus {
            stale: true,
            ..status(1, 3)
        };
        assert_eq!(completion_message(&stale), None);
    }
}
