//! This node's assignments. A session sends the full set first and then incremental updates. An update that
//! is older than the last one seen is rejected.

use super::assignment::{AssignedImage, AssignedImageLayer, MalformedAssignmentError, TaskAssignment, id};
use crate::agent::secrets::TaskSecretStore;
use bulkhead_launcher_protocol::message::TaskId as LaunchId;
use bulkhead_proto::{Digest, ImageId, SecretId, TaskId, VolumeId, limits, wire};
use bulkhead_proxy::{Services, parse_services};
use prost::Message as _;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use zeroize::Zeroizing;

/// A position in the cluster's history: a cluster epoch, which increases when the cluster is restored, and a
/// Raft commit index. The node remembers the newest position that it has seen, and rejects managers that
/// report an older one. Such a manager has outdated state, and would restart tasks that have moved to other
/// nodes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct EpochAndCommitIndex {
    /// The cluster's epoch, a counter that increases when the cluster is restored or recovered.
    pub epoch: u64,
    /// The commit index within the epoch.
    pub index: u64,
}

/// The reason why the worker rejected an assignment update from a manager. The worker then closes the session
/// and applies no part of the update.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AssignmentError {
    /// The manager's cluster state is older than the state that this node has already seen. The worker should
    /// try another manager, or retry this one later.
    #[error("the manager's state is outdated: it is at Raft index {} of cluster epoch {}, but this node has \
         already seen index {} of epoch {}", got.index, got.epoch, seen.index, seen.epoch)]
    Stale {
        /// The newest position that this node has seen.
        seen: EpochAndCommitIndex,
        /// The cluster epoch and Raft index of the manager's state.
        got: EpochAndCommitIndex,
    },
    /// An update was lost, so the session must restart.
    #[error("the manager sent assignment update number {got}, but number {expected} was expected")]
    Gap {
        /// The expected sequence number.
        expected: u64,
        /// The received sequence number.
        got: u64,
    },
    /// An incremental update arrived before the full set of assignments.
    #[error(
        "the manager's first update in this session has only changes, but it must list all of the node's \
         assignments"
    )]
    NotComplete,
    /// The TUF metadata from this manager does not allow a task to start. Another manager may have newer or
    /// valid metadata.
    #[error("the manager's trust metadata does not allow one of this node's tasks")]
    Unverifiable,
    /// The update is invalid. A correct manager never sends this.
    #[error(transparent)]
    Malformed(#[from] MalformedAssignmentError),
}

/// The tasks assigned to this node, with their images and secrets.
#[derive(Debug, Default)]
pub struct NodeAssignments {
    tasks: BTreeMap<TaskId, TaskAssignment>,
    images: BTreeMap<ImageId, AssignedImage>,
    /// The images in the latest update that no task needs. They are kept unpacked for tasks that may fail over to this node.
    prefetched: BTreeSet<ImageId>,
    /// Those of `prefetched` that cannot be unpacked.
    unusable: BTreeSet<ImageId>,
    /// The content of `tasks` and `images`, in the managers' wire format.
    wire_tasks: BTreeMap<TaskId, wire::AssignedTask>,
    wire_images: BTreeMap<ImageId, wire::Image>,
    /// The layers and configs that the worker has read from verified manifests, by the digest of the image.
    derived: BTreeMap<Digest, wire::Image>,
    /// The TUF metadata files in the manager's latest update, until the agent has processed them.
    pub(super) trust_files: Vec<wire::TrustMetadataFile>,
    /// The secrets of the assigned tasks.
    pub(super) secrets: TaskSecretStore,
    /// The sites whose keys this node may hold.
    pub(super) site_hosts: BTreeSet<String>,
    /// The site keys in the manager's latest update, until the agent has processed them.
    pub(super) site_certificates: Vec<wire::SiteCertificate>,
    /// Volumes of this node that are to be deleted with their content.
    pub(super) dropped: BTreeSet<VolumeId>,
    /// The services that local tasks connect to or belong to.
    pub(super) services: Services,
    /// The content of `services`, in the managers' wire format.
    pub(super) wire_services: wire::UpstreamServices,
    /// The newest cluster epoch and commit index received from a manager. It is persisted and sent in the first message
    /// of the next session.
    pub(super) seen: EpochAndCommitIndex,
    /// Whether the full set of assignments has arrived since the worker started. Until then, the worker must
    /// not stop a running task merely because it has no assignment.
    pub(super) has_full_set: bool,
    /// Whether the assignments come from the disk, and no manager has confirmed them since the worker started.
    pub(super) is_restored: bool,
    sequence: Option<u64>,
    /// The parts received so far of an assignment update that spans several messages.
    partial_update: Option<wire::Assignments>,
}

/// Maximum total size of one assignment update, which a manager may split into several messages. Real updates
/// are far smaller.
const MAX_UPDATE_BYTES: usize = 16 * limits::MAX_MESSAGE_BYTES;

/// Maximum number of verified image manifests in the cache. Above this number, those that no task uses are
/// removed.
const MAX_DERIVED_IMAGES: usize = 256;

/// Maximum total size of the configs that are stored on disk. A task with a further config needs a manager to restart.
const MAX_STORED_CONFIG_BYTES: usize = 4 << 20;

impl NodeAssignments {
    /// Creates an empty set of assignments. `seen` is the newest cluster epoch and commit index received before the
    /// worker restarted.
    pub fn new(seen: EpochAndCommitIndex) -> Self {
        NodeAssignments {
            seen,
            ..NodeAssignments::default()
        }
    }

    /// Starts a new session with a manager whose cluster epoch and commit index are `got`. Fails if the manager is
    /// behind what this node has already seen.
    pub fn start_session(&mut self, got: EpochAndCommitIndex) -> Result<(), AssignmentError> {
        self.advance(got)?;
        self.sequence = None;
        self.partial_update = None;
        Ok(())
    }

    /// Applies an update atomically. An update that spans several messages is applied when its last message
    /// arrives.
    pub fn apply(&mut self, mut update: wire::Assignments) -> Result<(), AssignmentError> {
        match self.sequence {
            None if !update.complete => return Err(AssignmentError::NotComplete),
            Some(last) if update.sequence != last + 1 => {
                let expected = last + 1;
                let got = update.sequence;
                return Err(AssignmentError::Gap { expected, got });
            }
            None | Some(_) => {}
        }
        if let Some(first) = self.partial_update.take() {
            update = merge_parts(first, update);
        }
        if update.more {
            if update.encoded_len() > MAX_UPDATE_BYTES {
                return Err(
                    MalformedAssignmentError("an assignment update exceeds the size limit".into()).into(),
                );
            }
            self.sequence = Some(update.sequence);
            self.partial_update = Some(update);
            return Ok(());
        }
        let put = parse_all(update.put.clone(), TaskAssignment::try_from)?;
        let images = parse_all(update.images.clone(), AssignedImage::try_from)?;
        let secrets = parse_all(update.secrets, secret)?;
        let remove = parse_all(update.remove, |task| id::<TaskId>(&task))?;
        let dropped = parse_all(update.drop, |volume| id::<VolumeId>(&volume))?;
        self.advance(EpochAndCommitIndex {
            epoch: self.seen.epoch,
            index: update.index,
        })?;

        if update.complete {
            self.tasks.clear();
            self.images.clear();
            self.dropped.clear();
            self.site_hosts.clear();
            (self.services, self.wire_services) = Default::default();
        }
        if let Some(upstream_services) = update.upstreams {
            (self.services, self.wire_services) = (parse_services(&upstream_services), upstream_services);
        }
        for task in remove {
            self.tasks.remove(&task);
        }
        self.wire_tasks.extend(put.iter().map(|a| a.task).zip(update.put));
        self.wire_images
            .extend(images.iter().map(|image| image.id).zip(update.images));
        self.tasks.extend(put.into_iter().map(|a| (a.task, a)));
        self.prefetched = images.iter().map(|image| image.id).collect();
        for task in self
            .tasks
            .values()
            .filter(|task| task.desired < wire::DesiredState::Shutdown)
        {
            for image in [task.image, task.files].into_iter().flatten() {
                self.prefetched.remove(&image);
            }
        }
        self.unusable.retain(|image| self.prefetched.contains(image));
        self.images
            .extend(images.into_iter().map(|image| (image.id, image)));
        self.dropped.extend(dropped);
        for (id, value) in secrets {
            self.secrets.put(id, value);
        }
        self.trust_files = update.trust_files;
        if let Some(list) = update.site_hosts {
            self.site_hosts = list.hosts.into_iter().collect();
        }
        self.site_certificates = update.site_certificates;
        self.drop_unused();
        self.use_derived_content();
        self.sequence = Some(update.sequence);
        self.has_full_set = true;
        self.is_restored = false;
        Ok(())
    }

    /// Returns the assignments in the form in which they are stored on disk: with configs, but without secrets and volume
    /// keys.
    pub(super) fn to_stored(&self) -> wire::Assignments {
        let config_ids = |task: &TaskAssignment| {
            let configs = task.spec.configs.iter();
            Vec::from_iter(configs.filter_map(|config| id::<SecretId>(&config.config_id).ok()))
        };
        let mut configs: BTreeSet<SecretId> = self.tasks().flat_map(config_ids).collect();
        // A manager of release 0.1 can give a config the ID of a secret.
        for task in self.tasks() {
            let secrets = task.spec.secrets.iter();
            let secrets = secrets.filter_map(|secret| id::<SecretId>(&secret.secret_id).ok());
            for secret in secrets.chain(task.volume_keys()) {
                configs.remove(&secret);
            }
        }
        let values = configs
            .into_iter()
            .filter_map(|config| Some((config, self.secrets.get(config)?)));
        let mut values = Vec::from_iter(values);
        // The smallest go first, so that one stack's large configs do not displace all others.
        values.sort_by_key(|(_, value)| value.len());
        let (mut secrets, mut bytes) = (Vec::new(), 0);
        for (config, value) in values {
            bytes += value.len();
            if bytes > MAX_STORED_CONFIG_BYTES {
                break;
            }
            secrets.push(wire::AssignedSecret {
                id: config.to_wire(),
                name: String::new(),
                value: value.to_vec(),
            });
        }
        wire::Assignments {
            complete: true,
            put: self.wire_tasks.values().cloned().collect(),
            images: self.wire_images.values().cloned().collect(),
            upstreams: Some(self.wire_services.clone()),
            site_hosts: (!self.site_hosts.is_empty()).then(|| wire::SiteHosts {
                hosts: self.site_hosts.iter().cloned().collect(),
            }),
            secrets,
            ..Default::default()
        }
    }

    /// Takes the tasks for which `keep` returns true from the result of [`Self::to_stored`]. They do not count as the
    /// full set, so no other task is stopped.
    pub(super) fn restore(
        &mut self,
        stored: wire::Assignments,
        keep: impl Fn(&TaskAssignment) -> bool,
    ) -> Result<(), AssignmentError> {
        let mut restored = Self::default();
        restored.apply(stored)?;
        restored.tasks.retain(|_, task| keep(task));
        restored.prefetched.clear();
        restored.drop_unused();
        *self = Self {
            seen: self.seen,
            has_full_set: false,
            is_restored: true,
            sequence: self.sequence,
            partial_update: self.partial_update.take(),
            ..restored
        };
        Ok(())
    }

    /// Returns the tasks, ordered by id.
    pub fn tasks(&self) -> impl Iterator<Item = &TaskAssignment> {
        self.tasks.values()
    }

    /// Returns the assignment of a task.
    pub fn task(&self, task: TaskId) -> Option<&TaskAssignment> {
        self.tasks.get(&task)
    }

    /// Returns one task by its launcher id.
    pub(super) fn task_by_launcher_id(&self, task: &LaunchId) -> Option<&TaskAssignment> {
        self.task(task.as_str().parse().ok()?)
    }

    /// Returns an image by id.
    pub fn image(&self, image: ImageId) -> Option<&AssignedImage> {
        self.images.get(&image)
    }

    /// Returns the images to keep unpacked although no task needs them yet.
    pub(super) fn prefetched_images(&self) -> impl Iterator<Item = &AssignedImage> {
        let ids = self
            .prefetched
            .difference(&self.unusable)
            .take(limits::MAX_COPIES_PER_NODE);
        ids.filter_map(|id| self.image(*id))
    }

    /// Stops prefetching the images for which `has_failed` is true, and returns their number.
    pub(super) fn give_up_prefetching(&mut self, has_failed: impl Fn(&AssignedImage) -> bool) -> usize {
        let failed = Vec::from_iter(
            self.prefetched_images()
                .filter(|image| has_failed(image))
                .map(|image| image.id),
        );
        self.unusable.extend(&failed);
        failed.len()
    }

    /// Returns a task's image, without its uploaded files.
    pub(super) fn main_image(&self, assignment: &TaskAssignment) -> Option<&AssignedImage> {
        self.image(assignment.image?)
    }

    /// Returns a task's image, extended with the layers that hold the extra files uploaded for the task's
    /// service.
    pub fn merged_image(&self, assignment: &TaskAssignment) -> Option<AssignedImage> {
        let mut image = self.main_image(assignment)?.clone();
        if let Some(files) = assignment.files {
            image.layers.extend(&self.image(files)?.layers);
        }
        Some(image)
    }

    /// Returns whether only stacks with a disk limit need `layer`.
    pub(super) fn is_layer_limited(&self, layer: &AssignedImageLayer) -> bool {
        let mut unlimited = self.tasks().filter(|task| !task.has_disk_limit);
        !unlimited.any(|task| self.images_of(task).any(|image| image.layers.contains(layer)))
    }

    /// Returns a task's image, and the image that holds its uploaded files. Omits an image that the manager
    /// has not sent yet.
    pub(super) fn images_of(
        &self,
        assignment: &TaskAssignment,
    ) -> impl Iterator<Item = &AssignedImage> + use<'_> {
        let ids = [assignment.image, assignment.files].into_iter().flatten();
        ids.filter_map(|id| self.image(id))
    }

    /// Records the layers and the config that the worker has read from the verified manifest of the image
    /// `digest`.
    pub(super) fn set_derived(&mut self, digest: Digest, content: wire::Image) {
        self.derived.insert(digest, content);
        self.use_derived_content();
    }

    /// Replaces the layers and the config that the managers reported for each image with those from its
    /// verified manifest, if the worker has read it.
    fn use_derived_content(&mut self) {
        for image in self.images.values_mut().filter(|image| !image.is_derived) {
            let content = self.derived.get(&image.digest);
            // The parser of the documents applies the same limits, so the conversion does not fail.
            if let Some(Ok(derived)) = content.map(|content| image.with_content(content)) {
                *image = derived;
            }
        }
    }

    fn advance(&mut self, got: EpochAndCommitIndex) -> Result<(), AssignmentError> {
        if got < self.seen {
            return Err(AssignmentError::Stale { seen: self.seen, got });
        }
        self.seen = got;
        Ok(())
    }

    /// Drops the images and secrets that no assigned task needs, without waiting for the managers to list them in an
    /// update's `forget` field.
    fn drop_unused(&mut self) {
        let images = self.tasks().flat_map(|task| [task.image, task.files]);
        let images: BTreeSet<_> = images.flatten().chain(self.prefetched.iter().copied()).collect();
        self.images.retain(|id, _| images.contains(id));
        self.wire_images.retain(|id, _| self.images.contains_key(id));
        self.wire_tasks.retain(|id, _| self.tasks.contains_key(id));
        if self.derived.len() > MAX_DERIVED_IMAGES {
            let used: BTreeSet<_> = self.images.values().map(|image| image.digest).collect();
            self.derived.retain(|digest, _| used.contains(digest));
        }
        let live = self
            .tasks()
            .filter(|task| task.desired < wire::DesiredState::Shutdown);
        let needed = live.flat_map(TaskAssignment::required_secrets).collect();
        self.secrets.keep_only(&needed);
    }
}

/// Merges two parts of an assignment update that was split across messages.
fn merge_parts(mut first: wire::Assignments, next: wire::Assignments) -> wire::Assignments {
    let wire::Assignments {
        put,
        remove,
        secrets,
        forget,
        images,
        drop,
        upstreams,
        trust_files,
        site_hosts,
        site_certificates,
        sequence,
        index,
        more,
        // The first part decides whether the update is a full set.
        complete: _,
    } = next;
    first.put.extend(put);
    first.remove.extend(remove);
    first.secrets.extend(secrets);
    first.forget.extend(forget);
    first.images.extend(images);
    first.drop.extend(drop);
    first.trust_files.extend(trust_files);
    first.site_hosts = site_hosts.or(first.site_hosts);
    first.site_certificates.extend(site_certificates);
    if let Some(wire::UpstreamServices { services, host_ports }) = upstreams {
        let all = first.upstreams.get_or_insert_default();
        for service in services {
            match all.services.last_mut() {
                // The lists for the service's clients continue from the previous message.
                Some(last) if last.name == service.name => {
                    last.aliases.extend(service.aliases);
                    last.hidden_hostnames.extend(service.hidden_hostnames);
                }
                Some(_) | None => all.services.push(service),
            }
        }
        all.host_ports.extend(host_ports);
    }
    first.sequence = sequence;
    first.index = index;
    first.more = more;
    first
}

fn parse_all<T, U>(
    items: Vec<T>,
    check: impl Fn(T) -> Result<U, MalformedAssignmentError>,
) -> Result<Vec<U>, MalformedAssignmentError> {
    items.into_iter().map(check).collect()
}

fn secret(secret: wire::AssignedSecret) -> Result<(SecretId, Zeroizing<Vec<u8>>), MalformedAssignmentError> {
    let value = Zeroizing::new(secret.value);
    if value.len() > limits::MAX_CONFIG_BYTES {
        return Err(MalformedAssignmentError(
            "a secret or config exceeds the size limit".into(),
        ));
    }
    Ok((id(&secret.id)?, value))
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) fn wire_task(n: u8, desired: wire::DesiredState) -> wire::AssignedTask {
        wire::AssignedTask {
            task: Some(wire::Task {
                id: vec![n; 16],
                service_id: vec![9; 16],
                slot: 1,
                fence: u64::from(n),
                desired: desired.into(),
                ..Default::default()
            }),
            spec: Some(wire::ServiceSpec {
                image_id: vec![7; 16],
                secrets: vec![wire::SecretReference {
                    secret_id: vec![5; 16],
                    name: "password".into(),
                    ..Default::default()
                }],
                ..Default::default()
            }),
            service_name: "web".into(),
            volumes: Vec::new(),
            has_disk_limit: false,
            has_short_grace: false,
            previous: None,
        }
    }

    pub(crate) fn wire_image() -> wire::Image {
        wire::Image {
            id: vec![7; 16],
            name: "web:1".into(),
            manifest_digest: Digest::of(b"web").as_bytes().to_vec(),
            layers: vec![wire::ImageLayer {
                digest: vec![1; 32],
                size: 10,
                media_type: bulkhead_oci::media_type::LAYER_GZIP.into(),
                diff_id: vec![2; 32],
            }],
            config: Some(wire::ImageConfig {
                entrypoint: vec!["/web".into()],
                ..Default::default()
            }),
            ..Default::default()
        }
    }

    #[test]
    fn image_cannot_reuse_another_stacks_cached_layer_by_forging_its_diff_id() {
        let layer = |stack: &str, blob: u8| {
            let mut image = wire_image();
            image.stack = stack.into();
            image.layers[0].digest = vec![blob; 32];
            AssignedImage::try_from(image).expect("a valid image").layers[0]
        };
        let forged = layer("shop", 9);
        assert_ne!(forged.diff, layer("billing", 1).diff);
        assert_ne!(forged.diff, layer("", 1).diff);
        assert_eq!(forged.claimed_diff, Some(layer("", 1).diff));
        assert_eq!(layer("shop", 1).diff, layer("billing", 1).diff);
    }

    pub(crate) fn complete(index: u64, tasks: Vec<wire::AssignedTask>) -> wire::Assignments {
        wire::Assignments {
            complete: true,
            sequence: 1,
            index,
            put: tasks,
            secrets: vec![wire::AssignedSecret {
                id: vec![5; 16],
                name: "password".into(),
                value: b"hunter2".to_vec(),
            }],
            images: vec![wire_image()],
            ..Default::default()
        }
    }

    fn with_one_task() -> NodeAssignments {
        let mut assignments = NodeAssignments::default();
        assignments
            .start_session(EpochAndCommitIndex { epoch: 1, index: 5 })
            .expect("fresh");
        let update = complete(6, vec![wire_task(1, wire::DesiredState::Running)]);
        assignments.apply(update).expect("complete");
        assignments
    }

    #[test]
    fn service_that_spans_two_messages_keeps_its_routes_and_all_its_aliases() {
        let list = |client: &str| wire::ServiceAliases {
            service: client.into(),
            names: vec!["db".into()],
        };
        let part = |key: Option<u32>, lists: Vec<wire::ServiceAliases>| wire::Assignments {
            upstreams: Some(wire::UpstreamServices {
                services: vec![wire::ServiceEndpoints {
                    name: "shop_db".into(),
                    key,
                    aliases: lists.clone(),
                    hidden_hostnames: lists,
                    ..Default::default()
                }],
                ..Default::default()
            }),
            ..Default::default()
        };
        let merged = merge_parts(part(Some(7), vec![list("a")]), part(None, vec![list("b")]));
        assert_eq!(merged, part(Some(7), vec![list("a"), list("b")]));
    }

    #[test]
    fn multipart_assignment_update_is_applied_when_its_last_part_arrives() {
        let mut assignments = with_one_task();
        assignments
            .start_session(EpochAndCommitIndex { epoch: 1, index: 7 })
            .expect("newer");
        let mut first = complete(8, vec![wire_task(2, wire::DesiredState::Running)]);
        let route_to = |name: &str| wire::UpstreamServices {
            services: vec![wire::ServiceEndpoints {
                name: name.into(),
                ..Default::default()
            }],
            ..Default::default()
        };
        (first.more, first.upstreams) = (true, Some(route_to("cache")));
        assignments.apply(first).expect("a first part");
        let ids = |current: &NodeAssignments| current.tasks().map(|task| task.fence).collect::<Vec<_>>();
        assert_eq!(ids(&assignments), [1]);
        let last = wire::Assignments {
            sequence: 2,
            index: 8,
            put: vec![wire_task(3, wire::DesiredState::Running)],
            upstreams: Some(route_to("db")),
            ..Default::default()
        };
        assignments.apply(last).expect("the last part");
        assert_eq!(ids(&assignments), [2, 3]);
        assert_eq!(Vec::from_iter(assignments.services.keys()), ["cache", "db"]);
    }

    #[test]
    fn worker_rejects_assignments_that_are_older_than_those_it_has_already_seen() {
        let mut assignments = with_one_task();
        let seen = assignments.seen;
        for got in [
            EpochAndCommitIndex { epoch: 1, index: 5 },
            EpochAndCommitIndex { epoch: 0, index: 99 },
        ] {
            assert_eq!(
                assignments.start_session(got),
                Err(AssignmentError::Stale { seen, got })
            );
        }
        assert_eq!(
            assignments.start_session(EpochAndCommitIndex { epoch: 2, index: 0 }),
            Ok(()),
            "a restored cluster"
        );
    }

    #[test]
    fn assignment_updates_are_applied_in_order_and_atomically() {
        let mut assignments = with_one_task();
        let mut update = wire::Assignments {
            sequence: 3,
            index: 7,
            remove: vec![vec![1; 16]],
            ..Default::default()
        };
        let gap = AssignmentError::Gap { expected: 2, got: 3 };
        assert_eq!(assignments.apply(update.clone()), Err(gap));
        update.sequence = 2;
        update.put = vec![wire::AssignedTask::default()];
        assert!(matches!(
            assignments.apply(update.clone()),
            Err(AssignmentError::Malformed(_))
        ));
        assert_eq!(assignments.tasks().count(), 1, "a bad update removed nothing");
        update.put.clear();
        assignments.apply(update).expect("an incremental update");
        assert_eq!(assignments.tasks().count(), 0);
    }

    #[test]
    fn first_assignment_update_of_a_session_must_contain_all_assignments() {
        let mut assignments = with_one_task();
        assignments
            .start_session(EpochAndCommitIndex { epoch: 1, index: 9 })
            .expect("newer");
        let difference = wire::Assignments {
            sequence: 2,
            index: 9,
            ..Default::default()
        };
        assert_eq!(assignments.apply(difference), Err(AssignmentError::NotComplete));
    }

    #[test]
    fn worker_discards_a_secret_when_the_last_task_that_uses_it_stops() {
        let mut assignments = with_one_task();
        assert_eq!(
            assignments.secrets.get(SecretId::from_bytes([5; 16])),
            Some(&b"hunter2"[..])
        );
        assert!(!format!("{assignments:?}").contains("hunter2"));
        let update = wire::Assignments {
            sequence: 2,
            index: 7,
            put: vec![wire_task(1, wire::DesiredState::Shutdown)],
            ..Default::default()
        };
        assignments.apply(update).expect("the stop update is valid");
        assert_eq!(assignments.secrets.ids().count(), 0);
    }

    #[test]
    fn stored_assignments_have_configs_but_no_secrets_and_are_not_a_full_set() {
        let mut update = complete(6, vec![wire_task(1, wire::DesiredState::Running)]);
        let config = |n: u8| wire::ConfigReference {
            config_id: vec![n; 16],
            ..Default::default()
        };
        // The second config has the ID of the secret.
        update.put[0].spec.as_mut().expect("a spec").configs = vec![config(6), config(5)];
        update.secrets.push(wire::AssignedSecret {
            id: vec![6; 16],
            name: String::new(),
            value: b"listen 80".to_vec(),
        });
        let mut assignments = NodeAssignments::default();
        assignments.apply(update).expect("a valid update");

        let seen = EpochAndCommitIndex { epoch: 1, index: 9 };
        let mut restarted = NodeAssignments::new(seen);
        let stored = assignments.to_stored();
        assert_eq!(stored.secrets.len(), 1);
        restarted.restore(stored, |_| true).expect("valid");
        assert!(restarted.tasks().eq(assignments.tasks()));
        assert_eq!(
            Vec::from_iter(restarted.secrets.ids()),
            [SecretId::from_bytes([6; 16])]
        );
        assert_eq!((restarted.has_full_set, restarted.seen), (false, seen));

        restarted
            .apply(complete(9, Vec::new()))
            .expect("the managers have replaced the task");
        assert!(!restarted.is_restored && restarted.to_stored().put.is_empty());
    }

    #[test]
    fn volume_that_the_managers_removed_is_marked_for_deletion() {
        let mut assignments = with_one_task();
        let volume = VolumeId::from_bytes([8; 16]);
        let update = wire::Assignments {
            sequence: 2,
            index: 7,
            drop: vec![volume.to_wire()],
            ..Default::default()
        };
        assignments.apply(update).expect("an incremental update");
        assert_eq!(assignments.dropped, [volume].into());
    }

    #[test]
    fn malformed_assignment_update_is_rejected() {
        let cases: [fn(&mut wire::Assignments); 6] = [
            |update| update.images[0].manifest_digest.clear(),
            |update| update.put[0].task.as_mut().expect("task").desired = 77,
            |update| update.put[0].task.as_mut().expect("task").id = vec![1; 15],
            |update| {
                update.put[0].spec.as_mut().expect("spec").ports = vec![wire::PublishedPort {
                    host: 65536,
                    target: 80,
                    ..Default::default()
                }]
            },
            |update| update.images[0].layers[0].media_type = "text/plain".into(),
            |update| update.secrets[0].value = vec![0; limits::MAX_CONFIG_BYTES + 1],
        ];
        for spoil in cases {
            let mut update = complete(1, vec![wire_task(1, wire::DesiredState::Running)]);
            spoil(&mut update);
            let mut assignments = NodeAssignments::default();
            assert!(matches!(
                assignments.apply(update),
                Err(AssignmentError::Malformed(_))
            ));
            assert!(!assignments.has_full_set);
        }
    }
}
