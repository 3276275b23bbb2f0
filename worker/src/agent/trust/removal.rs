//! Removes a volume together with the record of its name.
//!
//! A volume without a record counts as new, and takes any name. A request that was checked against the record can create the
//! volume again after its removal. The record is therefore deleted only if no such request has overlapped the removal.

use super::WorkerTrustStore;
use crate::agent::assignment::volume;
use bulkhead_launcher_client::{LauncherClient, RuntimeError};
use bulkhead_launcher_protocol::message::Request;
use bulkhead_platform::sync::lock;
use bulkhead_proto::VolumeId;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

/// The volumes that have a [`VolumeNameGuard`].
pub(super) type GuardedVolumes = BTreeMap<VolumeId, Weak<AtomicBool>>;

/// A guard that keeps the record of a volume's name through any removal that it overlaps.
#[derive(Debug)]
#[must_use]
pub(crate) struct VolumeNameGuard {
    /// Whether the volume has had another guard during the life of this one.
    has_overlapped: Arc<AtomicBool>,
}

impl WorkerTrustStore {
    /// Returns the guard for an operation that can create a volume. Take it before the volume's name is checked, and hold it
    /// until the operation has ended.
    pub(crate) fn guard_volume_name(&self, id: VolumeId) -> VolumeNameGuard {
        let mut guarded = lock(&self.guarded_volumes);
        guarded.retain(|_, guards| guards.strong_count() > 0);
        let shared = guarded.get(&id).and_then(Weak::upgrade);
        let has_overlapped = shared
            .inspect(|flag| flag.store(true, Ordering::Relaxed))
            .unwrap_or_default();
        guarded.insert(id, Arc::downgrade(&has_overlapped));
        VolumeNameGuard { has_overlapped }
    }

    /// Has the launcher remove a volume, and forgets its name if its data is certain to be gone.
    pub(crate) async fn remove_volume(
        &self,
        runtime: &LauncherClient,
        id: VolumeId,
    ) -> Result<(), RuntimeError> {
        let guard = self.guard_volume_name(id);
        // A missing volume may be on a disk that is mounted later.
        let was_stored = is_stored(runtime, id).await;
        runtime
            .execute(Request::RemoveVolume { volume: volume(id) })
            .await?;
        // The lock orders this with the check of any guard that is taken meanwhile.
        if let Ok(bindings) = &mut *lock(&self.bindings)
            && was_stored
            && !guard.has_overlapped.load(Ordering::Relaxed)
            && let Err(error) = bindings.forget_volume(id)
        {
            tracing::warn!(volume = %id, %error, "could not delete the name of a removed volume");
        }
        Ok(())
    }
}

/// Returns whether the launcher lists a volume. That of release 0.1 would disconnect a worker that asks for the list.
async fn is_stored(runtime: &LauncherClient, id: VolumeId) -> bool {
    runtime.probe().await.is_ok_and(|host| host.lists_volumes)
        && runtime
            .volumes()
            .await
            .is_ok_and(|stored| stored.contains(&volume(id)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use bulkhead_launcher_client::testing::connected;
    use bulkhead_launcher_protocol::message::{HostInfo, LauncherError, LauncherReply};

    #[derive(Debug, Clone, Copy, PartialEq)]
    enum Case {
        UseEndsBefore,
        UseEndsMeanwhile,
        UseBeginsAndEndsMeanwhile,
        VolumeIsMissing,
        RemovalFails,
    }

    #[tokio::test]
    async fn name_is_forgotten_only_if_the_volume_was_deleted_and_no_use_has_overlapped() {
        for (case, is_kept) in [
            (Case::UseEndsBefore, false),
            (Case::UseEndsMeanwhile, true),
            (Case::UseBeginsAndEndsMeanwhile, true),
            (Case::VolumeIsMissing, true),
            (Case::RemovalFails, true),
        ] {
            let directory = tempfile::tempdir().expect("a directory");
            let trust = WorkerTrustStore::open(directory.path(), None);
            let (runtime, launcher, _events, _driver) = connected();
            let [id, other] = [1_u8, 2].map(|number| VolumeId::from_bytes([number; 16]));
            let _unrelated = trust.guard_volume_name(other);
            drop([trust.guard_volume_name(id), trust.guard_volume_name(id)]);
            let earlier = (case == Case::UseEndsMeanwhile).then(|| trust.guard_volume_name(id));
            trust.bind_volume(id, "data").expect("the volume is new");

            let serve = async {
                let host = HostInfo {
                    lists_volumes: true,
                    ..HostInfo::default()
                };
                let volumes = vec![volume(if case == Case::VolumeIsMissing { other } else { id })];
                for reply in [
                    LauncherReply::Node(host),
                    LauncherReply::Volumes { volumes, more: false },
                ] {
                    launcher.reply(launcher.next().await.0.id, Ok(reply), &[]);
                }
                let (removal, _) = launcher.next().await;
                assert!(matches!(removal.request, Request::RemoveVolume { .. }));
                drop(earlier);
                if case == Case::UseBeginsAndEndsMeanwhile {
                    drop(trust.guard_volume_name(id));
                }
                let result = if case == Case::RemovalFails {
                    Err(LauncherError::busy("a task uses this volume"))
                } else {
                    Ok(LauncherReply::Done)
                };
                launcher.reply(removal.id, result, &[]);
            };
            let (removed, ()) = tokio::join!(trust.remove_volume(&runtime, id), serve);
            assert_eq!(removed.is_err(), case == Case::RemovalFails);

            let restarted = WorkerTrustStore::open(directory.path(), None);
            for store in [&trust, &restarted] {
                let has_name = store.with_bindings(|bindings| bindings.volume_name(id).is_some());
                assert_eq!(has_name, Ok(is_kept), "{case:?}");
            }
        }
    }
}
