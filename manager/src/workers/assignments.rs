//! Computes a worker's next assignments: the difference between what its tasks need and what its session has
//! sent already.
//!
//! Does no I/O. A worker receives an object only if one of its tasks needs it, and is told to discard it when
//! the last such task stops. The only exceptions are the images that a secondary prefetches.

use std::collections::{BTreeMap, BTreeSet};

use bulkhead_proto::feature::GatedFeature;
use bulkhead_proto::wire::{
    AssignedSecret, AssignedTask, AssignedVolume, Assignments, DesiredState, Image, Kind, Node,
    RestartPolicy, ServiceEndpoints, ServiceSpec, Task, TaskState, TaskStatus, TrustMetadataFile,
    UpstreamServices, Volume,
};
use bulkhead_proto::{Digest, ImageId, NodeId, TaskId, VolumeId};
use bulkhead_raft::state::{ObjectKey, State};
use imbl::OrdMap;
use prost::Message as _;

use super::node_tasks::NodeTasks;
use super::secrets::assigned_id;
use super::site_keys::SiteKeyUpdate;
use super::{endpoints, lost_access};
use crate::queries;
use crate::stack_limits::disk;

/// Size at which a task assignment update for a worker is split into another message. The gRPC size limit
/// leaves room for one more item above this size. An item is at most as large as a transaction.
const MAX_PART_BYTES: usize = 2 << 20;
/// Encoded size of an id in a message.
const ID_BYTES: usize = 20;

/// The tasks and related objects that a manager has already sent to a worker in the current session.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct SentAssignments {
    tasks: OrdMap<TaskId, SentTask>,
    secrets: BTreeSet<ObjectKey>,
    /// The manifest digest of each image that was sent. A digest changes if the node is replaced by a machine
    /// with another architecture.
    images: BTreeMap<ImageId, Vec<u8>>,
    /// The ids of the images that the worker keeps without a task.
    prefetched: Vec<Vec<u8>>,
    dropped_volumes: BTreeSet<VolumeId>,
    upstreams: UpstreamServices,
}

/// The form in which a task was sent, and whether its stop grace period is cut short. The digest is that of its routes.
#[derive(Debug, Clone, Copy, PartialEq)]
enum SentTask {
    WithSpec(DesiredTaskState, Option<RestartPolicy>, bool, Option<Digest>),
    Withheld(DesiredTaskState, bool),
}

/// The task fields that the worker acts on. The other fields change with the worker's own reports.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct DesiredTaskState {
    desired: i32,
    spec_version: u64,
    start_after: i64,
    fence: u64,
}

/// The assignment changes to send to a worker.
#[derive(Debug, Default, PartialEq)]
pub struct AssignmentUpdate {
    /// New or changed tasks.
    pub put: Vec<AssignedTask>,
    /// Tasks that are no longer assigned to the node.
    pub remove: Vec<TaskId>,
    /// Images that the worker needs and has not been sent.
    pub images: Vec<Image>,
    /// Secrets that the worker needs and has not been sent. They are not decrypted yet.
    pub secrets: Vec<ObjectKey>,
    /// Secrets that the worker no longer needs.
    pub forget: Vec<ObjectKey>,
    /// Volumes that the worker must delete, with their content.
    pub drop: Vec<VolumeId>,
    /// The services that the worker's tasks connect to (their upstreams), or `None` if they are unchanged.
    pub upstreams: Option<UpstreamServices>,
    /// The TUF metadata that the worker needs and has not been sent. The worker's session fills in this
    /// field; [`plan`] leaves it empty.
    pub trust_files: Vec<TrustMetadataFile>,
    /// The changes of the site keys. The session fills in this field too.
    pub site_keys: SiteKeyUpdate,
    /// The record of everything that the worker will have received once this assignment update is delivered.
    pub sent: SentAssignments,
    /// The value for `Node.stacks_over_share`. It is not sent, and can change while the update is empty.
    pub stacks_over_share: Vec<String>,
    /// Whether the worker can receive `upstreams` in several messages.
    splits_upstreams: bool,
    /// The images that the worker keeps without a task. It does so until the next update, so each one repeats them.
    prefetched: Vec<Image>,
    has_prefetch_changed: bool,
}

impl AssignmentUpdate {
    /// Returns whether there is nothing to send.
    pub fn is_empty(&self) -> bool {
        let tasks = self.put.is_empty() && self.remove.is_empty();
        let secrets = self.secrets.is_empty() && self.forget.is_empty();
        tasks
            && secrets
            && self.trust_files.is_empty()
            && self.site_keys == SiteKeyUpdate::default()
            && self.images.is_empty()
            && !self.has_prefetch_changed
            && self.drop.is_empty()
            && self.upstreams.is_none()
    }

    /// Splits the update into ordered messages. `secrets` holds the secrets that could be decrypted. The other secrets
    /// are not recorded as sent, so that the next update retries them.
    pub fn into_parts(
        self,
        complete: bool,
        index: u64,
        sequence: u64,
        secrets: Vec<AssignedSecret>,
    ) -> (SentAssignments, Vec<Assignments>) {
        let mut sent = self.sent;
        for wanted in &self.secrets {
            let id = assigned_id(*wanted);
            if !secrets.iter().any(|secret| secret.id == id.as_bytes()) {
                sent.secrets.remove(wanted);
            }
        }
        let mut parts = AssignmentMessageSplitter {
            all: vec![Assignments::default()],
            bytes: 0,
        };
        for task in self.put {
            parts.message_for(task.encoded_len()).put.push(task);
        }
        for task in self.remove {
            parts.message_for(ID_BYTES).remove.push(task.to_wire());
        }
        for image in self.images.into_iter().chain(self.prefetched) {
            parts.message_for(image.encoded_len()).images.push(image);
        }
        for file in self.trust_files {
            parts.message_for(file.encoded_len()).trust_files.push(file);
        }
        for secret in secrets {
            parts.message_for(secret.encoded_len()).secrets.push(secret);
        }
        if let Some(hosts) = self.site_keys.hosts {
            let message = parts.message_for(hosts.encoded_len());
            message.site_hosts = Some(hosts);
        }
        for certificate in self.site_keys.certificates {
            parts
                .message_for(certificate.encoded_len())
                .site_certificates
                .push(certificate);
        }
        for secret in self.forget {
            parts
                .message_for(ID_BYTES)
                .forget
                .push(assigned_id(secret).to_wire());
        }
        for volume in self.drop {
            parts.message_for(ID_BYTES).drop.push(volume.to_wire());
        }
        if let Some(mut upstreams) = self.upstreams {
            let mut separate = Vec::new();
            if self.splits_upstreams {
                separate = std::mem::take(&mut upstreams.services);
            }
            let message = parts.message_for(upstreams.encoded_len());
            message.upstreams = Some(upstreams);
            for service in separate {
                parts.add_service(service);
            }
        }
        let end = sequence + parts.all.len() as u64;
        for (sequence, part) in (sequence..).zip(&mut parts.all) {
            (part.complete, part.index) = (complete, index);
            (part.sequence, part.more) = (sequence, sequence + 1 < end);
        }
        (sent, parts.all)
    }
}

/// A builder that splits a worker's assignment update into messages of limited size.
struct AssignmentMessageSplitter {
    all: Vec<Assignments>,
    /// The encoded size of the last message.
    bytes: usize,
}

impl AssignmentMessageSplitter {
    /// Returns the message for an item of this size, starting a new message if the last one is full.
    fn message_for(&mut self, bytes: usize) -> &mut Assignments {
        if self.bytes > 0 && self.bytes + bytes > MAX_PART_BYTES {
            self.all.push(Assignments::default());
            self.bytes = 0;
        }
        self.bytes += bytes;
        self.all.last_mut().expect("there is always at least one message")
    }

    /// Adds the routes to a service. It has a list of names for each local client, so they may not fit in one message.
    fn add_service(&mut self, mut service: ServiceEndpoints) {
        let name = service.name.clone();
        let aliases = std::mem::take(&mut service.aliases);
        let hidden_hostnames = std::mem::take(&mut service.hidden_hostnames);
        let entry = self.entry_for(&name, service.encoded_len());
        *entry = service;
        for list in aliases {
            self.entry_for(&name, list.encoded_len()).aliases.push(list);
        }
        for list in hidden_hostnames {
            self.entry_for(&name, list.encoded_len())
                .hidden_hostnames
                .push(list);
        }
    }

    /// Returns the entry of the service `name` in the message for an item of this size.
    fn entry_for(&mut self, name: &str, bytes: usize) -> &mut ServiceEndpoints {
        let services = &mut self.message_for(bytes).upstreams.get_or_insert_default().services;
        if services.last().is_none_or(|last| last.name != name) {
            services.push(ServiceEndpoints {
                name: name.to_owned(),
                ..Default::default()
            });
        }
        services.last_mut().expect("the entry exists or was just added")
    }
}

/// Returns the assignment update for a worker: the difference between what its tasks need and what it was
/// already sent.
pub fn plan(node_tasks: &NodeTasks<'_>, sent: &SentAssignments) -> AssignmentUpdate {
    let NodeTasks { state, node, .. } = *node_tasks;
    let mut update = AssignmentUpdate {
        splits_upstreams: GatedFeature::SplitRoutes.is_enabled(queries::feature_version(state)),
        ..AssignmentUpdate::default()
    };
    update.sent.tasks.clone_from(&sent.tasks);
    let mut missing = node_tasks
        .read_ids
        .clone()
        .unwrap_or_else(|| sent.tasks.keys().copied().collect());
    for group in &node_tasks.groups {
        let routes = group
            .tasks
            .first()
            .and_then(|task| route_digest(state, task, group.spec));
        for task in &group.tasks {
            let Ok(id) = TaskId::try_from(task.id.as_slice()) else {
                continue;
            };
            let entry = SentTask::WithSpec(
                task_intent(task),
                group.newest_spec.restart,
                has_short_grace(state, task),
                routes,
            );
            missing.remove(&id);
            if may_still_run(task) {
                update.sent.secrets.extend(secrets(state, task, group.spec));
            }
            if sent.tasks.get(&id) != Some(&entry) {
                update.sent.tasks.insert(id, entry);
                update.put.extend(to_assigned_task(state, task));
            }
        }
    }
    for task in &node_tasks.withheld {
        let Ok(id) = TaskId::try_from(task.id.as_slice()) else {
            continue;
        };
        let mut intent = task_intent(task);
        if task.state() >= TaskState::Starting {
            // It must not keep running without its spec and its inbound rules.
            intent.desired = intent.desired.max(DesiredState::Shutdown.into());
        }
        let entry = SentTask::Withheld(intent, has_short_grace(state, task));
        missing.remove(&id);
        if sent.tasks.get(&id) != Some(&entry) {
            update.sent.tasks.insert(id, entry);
            update.put.extend(to_withheld_task(state, task, intent));
        }
    }
    let images: BTreeMap<ImageId, &Image> = node_tasks
        .groups_with(may_still_run)
        .flat_map(|group| images_of(state, node, group.spec))
        .collect();
    update.sent.images = images
        .iter()
        .map(|(id, image)| (*id, image.manifest_digest.clone()))
        .collect();
    let new_images = images
        .iter()
        .filter(|(id, image)| sent.images.get(id) != Some(&image.manifest_digest));
    update.images = new_images
        .map(|(_, image)| to_assigned_image(state, image))
        .collect();
    for image in super::prefetch::images(state, node) {
        if images.values().all(|used| used.id != image.id) {
            update.sent.prefetched.push(image.id.clone());
            update.prefetched.push(to_assigned_image(state, image));
        }
    }
    update.has_prefetch_changed = update.sent.prefetched != sent.prefetched;
    missing.retain(|id| update.sent.tasks.remove(id).is_some());
    update.remove = missing.into_iter().collect();
    update.secrets = update.sent.secrets.difference(&sent.secrets).copied().collect();
    update.forget = sent.secrets.difference(&update.sent.secrets).copied().collect();
    // The task of a backup job may still be stopping.
    let removing = queries::volumes_of(state, node).filter(|volume| {
        crate::volumes::awaits_deletion(volume)
            && !state
                .users_of::<Task>(*volume)
                .any(|task| task.is_live() && task.backup.is_some())
    });
    update.sent.dropped_volumes = removing
        .filter_map(|volume| volume.id[..].try_into().ok())
        .collect();
    update.drop = update
        .sent
        .dropped_volumes
        .difference(&sent.dropped_volumes)
        .copied()
        .collect();
    (update.sent.upstreams, update.stacks_over_share) = endpoints::routes_for_node(node_tasks);
    update.upstreams = (update.sent.upstreams != sent.upstreams).then(|| update.sent.upstreams.clone());
    update
}

/// Returns the service's image for the architecture of the node.
pub(crate) fn image_for_node<'a>(state: &'a State, node_id: &[u8], spec: &ServiceSpec) -> Option<&'a Image> {
    let architecture = state.by_id::<Node>(node_id).map_or("", Node::architecture);
    state
        .by_id::<Image>(&spec.image_id)?
        .for_architecture(architecture)
}

/// Returns one platform of an image in the form that is sent to a worker. It carries the digest that
/// signatures cover, which is the digest of the image's OCI index if it has one.
fn to_assigned_image(state: &State, platform: &Image) -> Image {
    let whole = state.by_id::<Image>(&platform.id).unwrap_or(platform);
    Image {
        name: whole.name.clone(),
        stack: whole.stack.clone(),
        manifest_digest: whole.manifest_digest.clone(),
        manifest_size: whole.manifest_size,
        ..platform.clone()
    }
}

/// Returns the service's image, and the image with additional files that is layered on top of it. The
/// additional files are the same for every architecture.
fn images_of<'a>(
    state: &'a State,
    node: NodeId,
    spec: &'a ServiceSpec,
) -> impl Iterator<Item = (ImageId, &'a Image)> {
    let images = [
        image_for_node(state, node.as_bytes(), spec),
        // An index has no layers of its own, and a worker would reject all assignments that come with it.
        state
            .by_id::<Image>(&spec.files_id)
            .filter(|files| files.manifests.is_empty()),
    ];
    images
        .into_iter()
        .flatten()
        .filter_map(|image| Some((ImageId::try_from(image.id.as_slice()).ok()?, image)))
}

/// Returns the volumes of a task, in order.
fn volumes<'a>(state: &'a State, task: &'a Task) -> impl Iterator<Item = Option<&'a Volume>> {
    task.volumes.iter().map(|id| state.by_id(id))
}

/// Returns the secrets and configs that a task uses, including the encryption keys of its volumes.
fn secrets<'a>(
    state: &'a State,
    task: &'a Task,
    spec: &'a ServiceSpec,
) -> impl Iterator<Item = ObjectKey> + use<'a> {
    let named = spec
        .secrets
        .iter()
        .map(|secret| (Kind::Secret, &secret.secret_id));
    let named = named.chain(
        spec.configs
            .iter()
            .map(|config| (Kind::Config, &config.config_id)),
    );
    let keys = volumes(state, task)
        .flatten()
        // A replaced primary loses the key with the claim, before the leader has given up its tasks.
        .filter(|volume| volume.replication.is_none() || volume.node_id == task.node_id)
        .map(|volume| (Kind::Secret, &volume.secret_id));
    named
        .chain(keys)
        .filter_map(|(kind, id)| ObjectKey::parse(kind, id))
}

/// Returns a reference to a secret or config as it is sent to a worker. An empty reference stays empty.
fn to_assigned_reference(kind: Kind, id: &[u8]) -> Vec<u8> {
    ObjectKey::parse(kind, id).map_or_else(Vec::new, |key| assigned_id(key).to_wire())
}

/// Returns the task as it is sent to its worker, or `None` if its spec no longer exists.
pub(crate) fn to_assigned_task(state: &State, task: &Task) -> Option<AssignedTask> {
    let mut spec = queries::spec_of(state, task)?.clone();
    let newest = queries::newest_spec_of(state, task);
    // The worker applies this policy while no manager is reachable. A new policy also applies to older tasks.
    spec.restart = newest.and_then(|newest| newest.restart);
    for secret in &mut spec.secrets {
        secret.secret_id = to_assigned_reference(Kind::Secret, &secret.secret_id);
    }
    for config in &mut spec.configs {
        config.config_id = to_assigned_reference(Kind::Config, &config.config_id);
    }
    let volume = |stored: Option<&Volume>| {
        stored.map_or_else(AssignedVolume::default, |stored| AssignedVolume {
            size_bytes: stored.size_bytes,
            secret_id: to_assigned_reference(Kind::Secret, &stored.secret_id),
            has_data: stored.has_data,
            is_replicated: stored.replication.is_some(),
        })
    };
    Some(AssignedTask {
        has_short_grace: has_short_grace(state, task),
        previous: kept_routes(state, task),
        has_disk_limit: disk::limit_of(state, &spec.stack).is_some(),
        volumes: volumes(state, task).map(volume).collect(),
        task: Some(strip_manager_fields(task, task_intent(task))),
        spec: Some(spec),
        service_name: newest.map_or_else(String::new, |spec| spec.name.clone()),
    })
}

/// Returns a task that exceeds the share of its stack, as it is sent to its worker. The worker still has to reject or stop
/// it, and to keep its log.
fn to_withheld_task(state: &State, task: &Task, intent: DesiredTaskState) -> Option<AssignedTask> {
    let newest = queries::newest_spec_of(state, task)?;
    Some(AssignedTask {
        task: Some(Task {
            volumes: Vec::new(),
            ..strip_manager_fields(task, intent)
        }),
        spec: Some(ServiceSpec {
            name: newest.name.clone(),
            stack: newest.stack.clone(),
            image_id: ImageId::WITHHELD.to_wire(),
            restart: newest.restart,
            ..Default::default()
        }),
        service_name: newest.name.clone(),
        volumes: Vec::new(),
        previous: None,
        has_disk_limit: false, // it has no image
        has_short_grace: has_short_grace(state, task),
    })
}

/// Returns the value of `AssignedTask.previous`.
pub(super) fn kept_routes(state: &State, task: &Task) -> Option<ServiceSpec> {
    crate::sites::kept_spec(state.by_id(&task.service_id)?, queries::spec_of(state, task)?)
        .and_then(signed_routes)
}

/// Returns a spec with only the routes of `spec` and the definition that signs them, unless it has no route.
fn signed_routes(spec: &ServiceSpec) -> Option<ServiceSpec> {
    (!spec.ingress.is_empty()).then(|| ServiceSpec {
        ingress: spec.ingress.clone(),
        definition: spec.definition.clone(),
        ..Default::default()
    })
}

/// Returns a digest of the routes of a task with `spec`, if it has any. They can change while it runs.
fn route_digest(state: &State, task: &Task, spec: &ServiceSpec) -> Option<Digest> {
    let routes = AssignedTask {
        spec: signed_routes(spec),
        previous: kept_routes(state, task),
        ..Default::default()
    };
    let bytes = routes.encode_to_vec();
    (!bytes.is_empty()).then(|| Digest::of(&bytes))
}

/// Returns the value of `AssignedTask.has_short_grace`.
fn has_short_grace(state: &State, task: &Task) -> bool {
    lost_access::has_short_grace(state, task)
        && GatedFeature::WithdrawnReferences.is_enabled(queries::feature_version(state))
}

/// Returns the desired state to send to the task's worker.
///
/// A terminated or lost task is always sent as shut down, whatever its desired state. Otherwise a worker that
/// lost its own records would start it again. A task that waits for preempted tasks is sent with the
/// instruction to prepare but not to start.
pub(crate) fn task_intent(task: &Task) -> DesiredTaskState {
    let desired = match task.is_live() {
        false => task.desired.max(DesiredState::Shutdown.into()),
        true if !task.preempted_task_ids.is_empty() && task.desired() == DesiredState::Running => {
            DesiredState::Ready.into()
        }
        true => task.desired,
    };
    DesiredTaskState {
        desired,
        spec_version: task.spec_version,
        start_after: task.start_after,
        fence: task.fence,
    }
}

/// Returns the task without the fields that only managers read.
fn strip_manager_fields(task: &Task, wanted: DesiredTaskState) -> Task {
    Task {
        desired: wanted.desired,
        meta: None,
        pending_reasons: Vec::new(),
        status: task.status.as_ref().map(|status| TaskStatus {
            state: status.state,
            ..Default::default()
        }),
        ..task.clone()
    }
}

/// Returns whether the task may still run, in which case its node may access its image and secrets.
pub fn may_still_run(task: &Task) -> bool {
    task_intent(task).desired < i32::from(DesiredState::Shutdown)
}

/// Returns whether the blob belongs to the image of a task on this node that may still run, or to one that
/// it prefetches. The blobs of the image's other platforms do not count.
pub fn needs_blob(state: &State, node: NodeId, digest: &Digest) -> bool {
    let used = runnable_tasks(state, node).flat_map(|(_, spec)| images_of(state, node, spec));
    let mut images = used
        .map(|(_, image)| image)
        .chain(super::prefetch::images(state, node));
    images.any(|image| {
        let layers = image.layers.iter().map(|layer| &layer.digest);
        let whole = state.by_id::<Image>(&image.id).unwrap_or(image);
        let indexes = whole.nested_indexes.iter().map(|index| &index.digest);
        let documents = [
            &whole.manifest_digest,
            &image.manifest_digest,
            &image.config_digest,
        ];
        let mut blobs = layers.chain(indexes).chain(documents);
        blobs.any(|blob| blob == digest.as_bytes())
    })
}

/// Returns whether a task on this node that may still run uses the secret. Checked again just before the
/// secret is sent.
pub fn needs_secret(state: &State, node: NodeId, secret: ObjectKey) -> bool {
    runnable_tasks(state, node).any(|(task, spec)| secrets(state, task, spec).any(|key| key == secret))
}

/// Returns the node's tasks that may still run, with their specs.
fn runnable_tasks(state: &State, node: NodeId) -> impl Iterator<Item = (&Task, &ServiceSpec)> {
    let tasks = queries::tasks_of(state, node).filter(|task| may_still_run(task));
    tasks.filter_map(|task| Some((task, queries::spec_of(state, task)?)))
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::limits;
    use bulkhead_proto::wire::ServiceAliases;

    use super::*;

    #[test]
    fn aliases_of_one_service_for_many_clients_are_split_into_messages_that_fit() {
        let list = |client: usize| ServiceAliases {
            service: format!("blog_{client}"),
            names: vec!["x".repeat(63); 900],
        };
        let lists = Vec::from_iter((0..100).map(list));
        let service = ServiceEndpoints {
            name: "blog_web".into(),
            aliases: lists.clone(),
            hidden_hostnames: lists.clone(),
            ..Default::default()
        };
        let update = AssignmentUpdate {
            upstreams: Some(UpstreamServices {
                services: vec![service],
                ..Default::default()
            }),
            splits_upstreams: true,
            ..Default::default()
        };
        let (_, messages) = update.into_parts(true, 1, 1, Vec::new());
        let (mut aliases, mut hidden_hostnames) = (Vec::new(), Vec::new());
        for message in messages {
            assert!(message.encoded_len() < limits::MAX_MESSAGE_BYTES);
            for entry in message.upstreams.expect("routes").services {
                assert_eq!(entry.name, "blog_web");
                aliases.extend(entry.aliases);
                hidden_hostnames.extend(entry.hidden_hostnames);
            }
        }
        assert!(aliases == lists && hidden_hostnames == lists);
    }
}
