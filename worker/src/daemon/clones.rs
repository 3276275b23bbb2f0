//! Keeps an outdated copy of this worker's disk from running as the node.
//!
//! The disk holds a counter, its generation, which rises only while the managers accept this machine as the node. The
//! managers reject a generation below one that they have seen. A rejected machine records that on its disk and runs no task,
//! even after a reboot. It keeps contacting the managers, so that they report it for as long as it exists.
//! If it is the real worker and a thief holds its place, that also gets the thief quarantined once the key is renewed.

use crate::daemon::NodeContext;
use crate::daemon::key_store::KeyStore;
use crate::daemon::local_api::UnusableKey;
use crate::session::SessionVerdict;
use bulkhead_identity::key_file::replace;
use bulkhead_identity::peers::manager_directory::{KnownManagersCache, TrustedManagers};
use bulkhead_identity::{Identity, tls};
use bulkhead_platform::environment::blocking;
use bulkhead_platform::fs::remove_if_exists;
use bulkhead_proto::wire::dispatcher_client::DispatcherClient;
use bulkhead_proto::wire::session_down::Message as Down;
use bulkhead_proto::wire::session_up::Message as Up;
use bulkhead_proto::{NodeId, wire};
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

/// The file in the data directory that holds the generation, as a decimal number.
const GENERATION_FILE: &str = "generation";
/// The file in the data directory that holds the ID of the node as whose clone this machine was rejected.
const REJECTION_FILE: &str = "clone-of";
/// Time between two generations. A copy of a running machine is outdated after this time.
const GENERATION_INTERVAL: Duration = Duration::from_secs(5);
/// Delay between two attempts of a rejected machine, and the timeout for each manager.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// Returns the generation of the disk, which is 0 before the first session.
pub(super) fn load_generation(data: &Path) -> io::Result<u64> {
    let bytes = match fs::read(data.join(GENERATION_FILE)) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(0),
        Err(error) => return Err(error),
    };
    // The previous process may have exited before it synced the rename. A power cut must not undo a reported generation.
    if let Err(error) = fs::File::open(data).and_then(|directory| directory.sync_all()) {
        tracing::warn!(%error, "could not sync the worker's data directory; its disk may be read-only");
    }
    // A damaged file proves nothing. The rejection then names the command that recovers the node.
    Ok(String::from_utf8_lossy(&bytes).trim().parse().unwrap_or(0))
}

/// Raises the generation while the session is accepted, and publishes each value once it is durable.
pub(super) async fn raise_generation(
    data: PathBuf,
    generation: watch::Sender<u64>,
    mut verdict: watch::Receiver<SessionVerdict>,
) {
    let is_accepted = |verdict: &SessionVerdict| *verdict == SessionVerdict::Accepted;
    let mut is_failing = false;
    while verdict.wait_for(is_accepted).await.is_ok() {
        let next = generation.borrow().saturating_add(1);
        let path = data.join(GENERATION_FILE);
        let written = blocking(move || replace(&path, format!("{next}\n").as_bytes())).await;
        match written.unwrap_or_else(|panic| Err(io::Error::other(panic))) {
            Ok(()) => {
                generation.send_replace(next);
                is_failing = false;
            }
            Err(error) => {
                if !std::mem::replace(&mut is_failing, true) {
                    tracing::warn!(%error, "could not write the file 'generation', so new copies of this disk are not recognized");
                }
            }
        }
        sleep(GENERATION_INTERVAL).await;
    }
}

/// Waits until the managers reject this machine as a clone.
pub(super) async fn wait_for_rejection(mut verdict: watch::Receiver<SessionVerdict>) {
    let is_clone = |verdict: &SessionVerdict| *verdict == SessionVerdict::Cloned;
    let is_closed = verdict.wait_for(is_clone).await.is_err();
    if is_closed {
        std::future::pending::<()>().await; // the worker is shutting down
    }
}

/// Records that this machine is a clone of `node`.
pub(super) fn record_rejection(data: &Path, node: NodeId) -> io::Result<()> {
    replace(&data.join(REJECTION_FILE), node.to_string().as_bytes())
}

/// Returns whether this machine was rejected as a clone of `node`. A join ends that, because it assigns a new ID.
pub(super) fn is_rejected(data: &Path, node: NodeId) -> bool {
    fs::read_to_string(data.join(REJECTION_FILE)).is_ok_and(|recorded| recorded == node.to_string())
}

/// Explains why a rejected machine runs no tasks, and how it can become the node in `key_store`. It may be the original.
pub(super) fn explain(key_store: &KeyStore) -> UnusableKey {
    let name = &key_store.name;
    UnusableKey {
        name: name.clone(),
        membership: Box::new(key_store.membership()),
        problem: "has diverged from its node",
        detail: format!(
            "another copy of this disk has connected as node {name}, so this machine runs no tasks. Either may be the original, \
             and both may have data that the other lacks: delete neither, and compare their volumes (launcher/volumes in the \
             data directory). To keep the other one, switch this machine off. To keep this one, or if the other is lost or a \
             thief's, switch the other off and take over the node's name, labels and volumes, with the data of this disk: \
             sudo bulkhead join \"$(ssh MANAGER sudo bulkhead cluster join-token create --role worker --for-node {name})\""
        ),
    }
}

/// Asks the managers for a session until one accepts, and then withdraws the rejection. That happens only if the rejection
/// came from a false manager, or if the managers have lost what they knew about the original.
pub(super) async fn wait_until_accepted(node: &NodeContext, key_store: &KeyStore) -> io::Result<()> {
    let (identity, data) = (&key_store.identity, &node.config.data);
    let hello = wire::SessionHello {
        description: Some(node.description.clone()),
        trusts: identity.current().bundle.key_ids(),
        disk_generation: load_generation(data)?,
        is_known_clone: true,
        ..Default::default()
    };
    let (directory, current, known) = (
        KnownManagersCache::default(),
        identity.current(),
        key_store.managers(),
    );
    loop {
        let trusted = directory.trusted_managers(&current, &known).await;
        let TrustedManagers { managers, expect } = trusted.unwrap_or_else(|_| TrustedManagers::empty());
        for manager in managers {
            let first = first_response(identity, &manager.address, expect.clone(), hello.clone());
            let first = timeout(RETRY_INTERVAL, Box::pin(first)).await;
            if matches!(first, Ok(Some(Down::Welcome(_)))) {
                tracing::info!(target: "audit", "a manager accepts this machine as its node again");
                return remove_if_exists(&data.join(REJECTION_FILE));
            }
        }
        sleep(RETRY_INTERVAL).await;
    }
}

/// Returns a manager's response to `hello`, or `None` for any error.
async fn first_response(
    identity: &Identity,
    manager: &str,
    expect: tls::ExpectedServerIdentity,
    hello: wire::SessionHello,
) -> Option<Down> {
    let mut client = DispatcherClient::new(tls::session_channel(identity, manager, expect).ok()?);
    let up = tokio_stream::once(wire::SessionUp {
        message: Some(Up::Hello(hello)),
    });
    let mut down = client.session(up).await.ok()?.into_inner();
    down.message().await.ok()??.message
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn generation_rises_only_in_an_accepted_session_and_is_on_disk_before_it_is_published() {
        let data = tempfile::tempdir().expect("a directory");
        let on_disk = || load_generation(data.path()).expect("readable");
        let (sender, mut generation) = watch::channel(on_disk());
        let (verdict, verdicts) = watch::channel(SessionVerdict::Pending);
        tokio::spawn(raise_generation(data.path().to_owned(), sender, verdicts));

        sleep(10 * GENERATION_INTERVAL).await;
        assert_eq!(on_disk(), 0);
        verdict.send_replace(SessionVerdict::Accepted);
        for expected in 1..=3 {
            generation.changed().await.expect("still running");
            assert_eq!((*generation.borrow(), on_disk()), (expected, expected));
        }
        verdict.send_replace(SessionVerdict::Cloned);
        sleep(10 * GENERATION_INTERVAL).await;
        assert_eq!(on_disk(), 3);
    }

    #[test]
    fn rejection_lasts_until_the_machine_joins_as_another_node() {
        let data = tempfile::tempdir().expect("a directory");
        let [old, new] = [1, 2].map(|byte| NodeId::from_bytes([byte; 16]));
        assert!(!is_rejected(data.path(), old));
        record_rejection(data.path(), old).expect("writable");
        assert!(is_rejected(data.path(), old));
        assert!(!is_rejected(data.path(), new));
    }
}
