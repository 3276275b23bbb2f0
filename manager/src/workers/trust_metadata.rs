//! Chooses the TUF metadata files to send to a worker: the roots that it lacks, the top-level roles, and the roles that
//! may list the images and definitions of its tasks. A session sends each version of a file once.
//!
//! Nothing here verifies a signature. The worker does that.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};

use bulkhead_platform::sync::lock;
use bulkhead_proto::mount::volume_names;
use bulkhead_proto::object::current_spec;
use bulkhead_proto::wire::{Image, ServiceSpec, TrustFile, TrustMetadataFile, Volume};
use bulkhead_raft::state::{State, StateObject as _};
use bulkhead_replication::copy_holders;
use bulkhead_trust::{
    MetadataFiles, ServiceDefinition, SignedContent, UnverifiedDelegations, is_foreign_volume, path, role,
};

use super::assignments::may_still_run;
use super::node_tasks::NodeTasks;
use crate::controllers::scheduler::has_volumes;
use crate::trust;

/// A cache of the parsed delegations of each TUF role, with the version of the object that they were parsed
/// from.
#[derive(Debug, Default)]
pub(crate) struct DelegationCache(Mutex<BTreeMap<String, (u64, Arc<UnverifiedDelegations>)>>);

impl DelegationCache {
    fn of(&self, state: &State, file: &TrustFile) -> Arc<UnverifiedDelegations> {
        let mut cache = lock(&self.0);
        if !cache.contains_key(&file.name) {
            cache.retain(|name, _| trust::file(state, name).is_some());
        }
        let (version, delegations) = cache.entry(file.name.clone()).or_default();
        if *version != file.version() {
            (*version, *delegations) = (
                file.version(),
                Arc::new(UnverifiedDelegations::parse(&file.content)),
            );
        }
        delegations.clone()
    }
}

/// The TUF metadata that a manager has already sent to a worker in the current session.
#[derive(Debug, Default)]
pub(crate) struct SentTrustMetadata {
    /// The version of the TUF root metadata that the worker had when the session began, or 0 if it had none.
    known_root: u64,
    /// The object version of each TUF metadata file that was sent to the worker.
    versions: BTreeMap<String, u64>,
    /// The index of the state in which the files were last chosen, and the target paths that they cover.
    chosen: Option<(u64, BTreeSet<String>)>,
}

impl SentTrustMetadata {
    pub(crate) fn new(known_root: u64) -> Self {
        Self {
            known_root,
            versions: BTreeMap::new(),
            chosen: None,
        }
    }

    /// Returns the TUF metadata files that the node needs and has not been sent, and records them as sent. No file may
    /// have changed after the index `changed_at`.
    pub(crate) fn next_files(
        &mut self,
        node_tasks: &NodeTasks<'_>,
        cache: &DelegationCache,
        changed_at: u64,
    ) -> Vec<TrustMetadataFile> {
        let state = node_tasks.state;
        let paths = signed_paths(node_tasks);
        if self
            .chosen
            .as_ref()
            .is_some_and(|(index, covered)| *index >= changed_at && *covered == paths)
        {
            return Vec::new();
        }
        let newest_root = trust::root_version(state);
        // A new worker gets every root, because its join token may pin any of them. The newest root is always sent,
        // because a worker may pin it again after a restore.
        let first_root = self.known_root.saturating_add(1).min(newest_root);
        // A worker that has just pinned a root needs all later ones, even if several are published at once.
        self.known_root = self.known_root.max(newest_root);
        let mut names: BTreeSet<String> = (first_root..=newest_root).map(MetadataFiles::root_name).collect();
        names.extend([role::TIMESTAMP, role::SNAPSHOT, role::TARGETS].map(str::to_owned));
        for path in &paths {
            names.extend(delegated_roles(state, path, cache));
        }
        self.chosen = Some((state.index(), paths));
        let files = names.iter().filter_map(|name| trust::file(state, name));
        let changed = files
            .filter(|file| self.versions.insert(file.name.clone(), file.version()) != Some(file.version()));
        changed.map(to_message).collect()
    }
}

/// Returns the TUF target paths of the images, service definitions, volumes and permits that a node's tasks and copies use.
fn signed_paths(node_tasks: &NodeTasks<'_>) -> BTreeSet<String> {
    let state = node_tasks.state;
    let specs = node_tasks.groups_with(may_still_run).map(|group| group.spec);
    let paths = specs.flat_map(|spec| {
        let image = state.by_id::<Image>(&spec.image_id);
        let image = image.and_then(|image| SignedContent::of_image(image).ok());
        let definition = ServiceDefinition::parse(&spec.definition).ok();
        [
            image.map(|image| image.path),
            definition.map(|definition| definition.path()),
        ]
    });
    // The worker checks a write to a volume against a service's definition, even if it runs no task of that service.
    let current = state.services().filter_map(current_spec);
    let mut paths: BTreeSet<String> = paths.flatten().collect();
    for spec in current.filter(|spec| spec.allow_exec && has_volumes(state, spec)) {
        paths.extend(
            ServiceDefinition::parse(&spec.definition)
                .ok()
                .map(|definition| definition.path()),
        );
        paths.extend(volume_access_paths(spec, 1));
    }
    for group in node_tasks.groups_with(may_still_run) {
        paths.extend(
            group
                .tasks
                .iter()
                .flat_map(|task| volume_access_paths(group.spec, task.slot)),
        );
        paths.extend(group.tasks.iter().filter_map(|task| {
            let (run, job) = (task.backup.as_ref()?, group.spec.backup.as_ref()?);
            Some(path::restore_permit(
                &group.spec.stack,
                &job.volume,
                node_tasks.node,
                &run.snapshot,
                run.permit?,
            ))
        }));
    }
    for platform in super::prefetch::images(state, node_tasks.node) {
        let image = state
            .by_id::<Image>(&platform.id)
            .and_then(|image| SignedContent::of_image(image).ok());
        paths.extend(image.map(|image| image.path));
    }
    let has_copy = |volume: &&Volume| copy_holders(volume).any(|id| id == node_tasks.node.as_bytes());
    let replicated = state
        .node(node_tasks.node)
        .into_iter()
        .flat_map(|node| state.users_of::<Volume>(node))
        .filter(has_copy);
    paths.extend(replicated.map(|volume| path::volume_replication(&volume.name)));
    paths
}

/// Returns the TUF target paths that may let the signed replica in `slot` use volumes outside of its stack.
fn volume_access_paths(spec: &ServiceSpec, slot: u32) -> Vec<String> {
    let volumes = volume_names(spec, slot).into_iter();
    volumes
        .filter(|volume| !spec.definition.is_empty() && is_foreign_volume(&spec.stack, volume))
        .map(|volume| path::volume_access(&spec.stack, &volume))
        .collect()
}

/// Returns the files with which a worker that has the newest root can look up the targets `paths`.
pub(crate) fn files_for(state: &State, paths: &[String]) -> Vec<TrustMetadataFile> {
    let cache = DelegationCache::default();
    let mut names = BTreeSet::from_iter(paths.iter().flat_map(|path| delegated_roles(state, path, &cache)));
    names.extend([role::TIMESTAMP, role::SNAPSHOT, role::TARGETS].map(str::to_owned));
    let files = names.iter().filter_map(|name| trust::file(state, name));
    files.map(to_message).collect()
}

fn to_message(file: &TrustFile) -> TrustMetadataFile {
    TrustMetadataFile {
        name: file.name.clone(),
        content: file.content.clone(),
    }
}

/// Returns the delegated TUF roles that a worker may visit when it searches for the target `path`.
fn delegated_roles(state: &State, path: &str, cache: &DelegationCache) -> BTreeSet<String> {
    let (mut found, mut pending) = (BTreeSet::new(), vec![role::TARGETS.to_owned()]);
    while let Some(name) = pending.pop() {
        let Some(file) = trust::file(state, &name) else {
            continue;
        };
        for delegate in cache.of(state, file).roles_for(path) {
            if found.insert(delegate.to_owned()) {
                pending.push(delegate.to_owned());
            }
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::Digest;
    use bulkhead_proto::NodeId;
    use bulkhead_proto::wire::TaskState;
    use bulkhead_raft::state::{create, replace};
    use bulkhead_trust::{Ed25519Signer, create_repository};

    use super::*;
    use crate::workers::endpoints::testing::{commit, node, service, task};

    fn stored(name: &str, content: &[u8]) -> TrustFile {
        TrustFile {
            id: Digest::of(name.as_bytes()).as_bytes()[..16].to_vec(),
            name: name.into(),
            content: content.into(),
            ..Default::default()
        }
    }

    #[test]
    fn delegation_cache_drops_removed_roles() {
        let cache = DelegationCache::default();
        for name in ["first", "second"] {
            let file = stored(name, b"");
            cache.of(&crate::testing::state([create(file.clone())]), &file);
            assert_eq!(lock(&cache.0).len(), 1);
        }
    }

    #[test]
    fn worker_receives_only_the_trust_metadata_that_its_tasks_need() {
        let files = create_repository(&Ed25519Signer::from_seed(&[1; 32]), 0).expect("a repository");
        let mut state = crate::testing::state(
            files
                .0
                .iter()
                .map(|(name, content)| create(stored(name, content))),
        );
        let image = Image {
            id: vec![7; 16],
            name: "web:1".into(),
            manifest_digest: vec![1; 32],
            ..Default::default()
        };
        let mut web = service(11, "web", &[], &[]);
        web.versions[0].spec.as_mut().expect("a spec").image_id = image.id.clone();
        let roots = ["2.root", "3.root"].map(|name| create(stored(name, b"root")));
        let objects = [
            create(node(1)),
            create(image),
            create(web),
            create(task(21, 11, 1, TaskState::Running)),
        ];
        commit(&mut state, roots.into_iter().chain(objects).collect());

        let cache = DelegationCache::default();
        let next = |sent: &mut SentTrustMetadata, state: &State, node: u8| {
            let changed_at = state
                .all::<TrustFile>()
                .map(|file| file.version())
                .max()
                .expect("a file");
            let files = sent.next_files(
                &NodeTasks::read(state, NodeId::from_bytes([node; 16])),
                &cache,
                changed_at,
            );
            files
                .into_iter()
                .map(|file| file.name)
                .collect::<Vec<_>>()
                .join(" ")
        };
        assert_eq!(
            next(&mut SentTrustMetadata::new(0), &state, 2),
            "1.root 2.root 3.root snapshot targets timestamp"
        );
        let mut sent = SentTrustMetadata::new(1);
        assert_eq!(
            next(&mut sent, &state, 1),
            "2.root 3.root cluster snapshot targets timestamp"
        );
        assert_eq!(next(&mut sent, &state, 1), "");
        commit(&mut state, vec![replace(stored("timestamp", b"renewed"))]);
        assert_eq!(next(&mut sent, &state, 1), "timestamp");

        let mut volume = Volume {
            id: vec![8; 16],
            name: "db".into(),
            node_id: vec![1; 16],
            ..Default::default()
        };
        volume.replication.get_or_insert_default().secondary_id = vec![2; 16];
        let mut secondary = SentTrustMetadata::new(3);
        next(&mut secondary, &state, 2);
        commit(&mut state, vec![create(node(2)), create(volume)]);
        assert_eq!(next(&mut secondary, &state, 2), "cluster");
        assert_eq!(
            next(&mut SentTrustMetadata::new(3), &state, 2),
            "3.root cluster snapshot targets timestamp"
        );
    }
}
