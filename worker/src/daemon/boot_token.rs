//! Rejoins with the token that the machine has booted with. On a machine without a shell, that token takes the place of an
//! administrator's `bulkhead join`, and passes the same checks.
//!
//! A token stays in the machine's configuration. The worker tries it only for a few minutes of one run, so that a removed
//! manager cannot answer it later.

use crate::daemon::PROGRESS_QUEUE_CAPACITY;
use crate::daemon::local_api::{ClusterMembershipState, LocalApiCommand};
use bulkhead_identity::enrollment::join_token::JoinTokenFile;
use bulkhead_identity::key_file;
use bulkhead_proto::{Digest, wire};
use std::convert::Infallible;
use std::path::Path;
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::time::sleep;
use zeroize::Zeroizing;

/// The file in the data directory that has the digest of the latest token.
const DIGEST_FILE: &str = "boot-token";
/// Delay before each attempt, in which the worker may get a session with the key that it has.
const ATTEMPT_DELAY: Duration = Duration::from_secs(10);
const MAX_ATTEMPTS: usize = 30;

/// Returns the token in the file at `path`, unless an earlier run of the worker has taken it.
pub(super) fn take(path: &Path, data: &Path) -> Option<Zeroizing<String>> {
    let token = JoinTokenFile::default().poll(path)?;
    let (record, digest) = (data.join(DIGEST_FILE), Digest::of(token.as_bytes()).to_string());
    if std::fs::read_to_string(&record).is_ok_and(|taken| taken == digest) {
        return None;
    }
    if let Err(error) = key_file::replace(&record, digest.as_bytes()) {
        tracing::error!(%error, file = %record.display(), "could not record the machine's join token, so it is not used");
        return None;
    }
    Some(token)
}

/// Requests a join with `token` until the worker has a session, at most [`MAX_ATTEMPTS`] times. The main loop logs each failure.
pub(super) async fn rejoin(
    token: Option<Zeroizing<String>>,
    phase: watch::Receiver<ClusterMembershipState>,
    commands: mpsc::Sender<LocalApiCommand>,
) -> Infallible {
    if let Some(token) = token {
        for _ in 0..MAX_ATTEMPTS {
            sleep(ATTEMPT_DELAY).await;
            let current = phase.borrow().clone();
            match current {
                ClusterMembershipState::Member(member) if member.connected.borrow().is_some() => break,
                ClusterMembershipState::Member(_) | ClusterMembershipState::LockedOut(_) => {}
                // Without a key, the worker could not tell an old token from a new one.
                ClusterMembershipState::Uninitialized | ClusterMembershipState::Joining(_) => continue,
            }
            let request = wire::JoinRequest {
                join_token: token.to_string(),
                ..Default::default()
            };
            let (steps, mut progress) = mpsc::channel(PROGRESS_QUEUE_CAPACITY);
            drop(commands.send(LocalApiCommand::Join { request, steps }).await); // fails only if the worker is shutting down
            while progress.recv().await.is_some() {}
        }
    }
    std::future::pending().await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_boot_token_is_taken_once() {
        let data = tempfile::tempdir().expect("create a directory");
        let path = data.path().join("token");
        assert_eq!(take(&path, data.path()), None);
        for token in ["first", "second"] {
            std::fs::write(&path, token).expect("write");
            assert_eq!(take(&path, data.path()), Some(token.to_owned().into()));
            assert_eq!(take(&path, data.path()), None);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn worker_without_a_key_does_not_use_a_boot_token() {
        let (_phase, watched) = watch::channel(ClusterMembershipState::Uninitialized);
        let (sender, mut commands) = mpsc::channel(1);
        let rejoining = rejoin(Some("token".to_owned().into()), watched, sender);
        assert!(
            tokio::time::timeout(ATTEMPT_DELAY * 100, rejoining)
                .await
                .is_err()
        );
        assert!(commands.try_recv().is_err());
    }
}
