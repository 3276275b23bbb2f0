//! The changes to named volumes that both the API and the leader plan. The node that hosts a volume stores and deletes
//! its content.

pub(crate) mod anonymous;
pub(crate) mod companions;
pub(crate) mod expiry;
pub(crate) mod growth;
pub(crate) mod loss;
pub(crate) mod per_replica;
pub(crate) mod redundancy;
pub(crate) mod replacement;
pub(crate) mod replicated;
pub(crate) mod space;
pub(crate) mod unknown;

use bulkhead_platform::environment::Entropy;
use bulkhead_proto::mount::{SLOT_PLACEHOLDER, may_use};
use bulkhead_proto::wire::{Cluster, Node, Secret, Service, ServiceSpec, Task, Volume};
use bulkhead_proto::{Code, limits, stack_name};
use bulkhead_raft::state::{State, current_spec};
use tonic::Status;
use zeroize::Zeroizing;

use crate::keys::key_ring::KeyRing;
use crate::keys::secrets;
use crate::plan::AtomicChangeSet;
use crate::queries::{self, id_text};
use crate::stack_limits;
use crate::status_error::{failed_precondition, internal};

/// Encryption key for a fixed-size volume, and the id of the secret that stores it.
pub(crate) struct NewVolumeEncryptionKey {
    id: [u8; 16],
    value: Zeroizing<[u8; limits::VOLUME_KEY_BYTES]>,
}

impl NewVolumeEncryptionKey {
    pub(crate) fn generate(entropy: &dyn Entropy) -> Result<Self, Status> {
        let (mut id, mut value) = ([0; 16], Zeroizing::new([0; limits::VOLUME_KEY_BYTES]));
        let filled = entropy.fill(&mut id).and_then(|()| entropy.fill(&mut *value));
        filled.map_err(|error| internal("cannot get random bytes", &error))?;
        Ok(Self { id, value })
    }

    /// Encrypts the key and returns the secret that stores it.
    pub(crate) fn seal(&self, volume: &str, cluster: &Cluster, ring: &KeyRing) -> Result<Secret, Status> {
        let about = ("volume-key", "volume", volume);
        secrets::owned_secret(self.id, about, &*self.value, cluster, ring)
    }
}

/// Plans the creation of `volume`. `key` is called only for a fixed-size volume.
pub(crate) fn create(
    state: &State,
    mut volume: Volume,
    key: impl Fn() -> Result<Secret, Status>,
) -> Result<AtomicChangeSet, Status> {
    let mut step = AtomicChangeSet::default();
    if volume.replaces.is_empty() {
        unknown::check_name_is_free(state, &volume)?;
    } else {
        step = replacement::begin(state, &mut volume)?;
    }
    if let Some(node) = state.by_id::<Node>(&volume.node_id) {
        check_node(state, &volume, node)?;
        if let Some(reason) = replicated::missing_support(node).filter(|_| volume.replicas > 1) {
            return Err(failed_precondition(
                Code::Invalid,
                format!("node {} cannot hold a replicated volume: {reason}", node.name),
                "specify another worker, or run `bulkhead doctor` on that node",
            ));
        }
        step.unless_changed(node);
    }
    if volume.size_bytes > 0 {
        let mut secret = key()?;
        secret.name = stack_name::with_prefix(&volume.stack, &secret.name);
        secret.stack.clone_from(&volume.stack);
        volume.secret_id.clone_from(&secret.id);
        step.create(secret);
    }
    step.create(volume);
    Ok(step)
}

/// Fails unless `node` can store `volume`, and the limits of the volume's stack allow it.
pub(crate) fn check_node(state: &State, volume: &Volume, node: &Node) -> Result<(), Status> {
    if !node.role().runs_tasks() {
        return Err(Code::Invalid.to_status(
            format!(
                "node {} is not a worker; only workers can have volumes",
                node.name
            ),
            "specify a worker; `bulkhead node ls` shows the roles",
        ));
    }
    let lacks_sizes = node.description.as_ref().is_some_and(|host| host.no_volume_size);
    if volume.size_bytes > 0 && lacks_sizes {
        return Err(failed_precondition(
            Code::Invalid,
            format!("node {} does not support volumes with a size", node.name),
            "specify another worker; `bulkhead node inspect` shows what this node lacks",
        ));
    }
    match stack_limits::check_node(state, &volume.stack, node) {
        Some(violation) => Err(stack_limits::violation_error(&volume.stack, &violation)),
        None => Ok(()),
    }
}

/// Plans to delete the record of a volume and its key, without waiting for its node.
pub(crate) fn delete(state: &State, volume: &Volume) -> AtomicChangeSet {
    let mut step = AtomicChangeSet::deleting(volume);
    if let Some(key) = state.unrestricted().by_id::<Secret>(&volume.secret_id) {
        step.delete(key);
    }
    step
}

/// Plans the removal of a volume with its content. The volume's name becomes free immediately.
pub(crate) fn discard(state: &State, volume: &Volume) -> AtomicChangeSet {
    if !is_on_a_node(state, volume) {
        return delete(state, volume);
    }
    AtomicChangeSet::editing(volume, |volume| {
        volume.name = format!("replaced-{}", id_text(&volume.id));
        volume.removing = true;
        volume.r#move = None;
        volume.restore = None;
    })
}

/// Returns whether a node of the cluster may have data of `volume`.
pub(crate) fn is_on_a_node(state: &State, volume: &Volume) -> bool {
    replicated::copy_nodes(volume).any(|id| state.by_id::<Node>(id).is_some())
}

/// Returns whether only `Volume.node_id` has yet to confirm the removal. The copies of a replicated volume are deleted first.
pub(crate) fn awaits_deletion(volume: &Volume) -> bool {
    volume.removing && volume.replication.is_none() && volume.former_copies.is_empty()
}

/// Returns the volume with this id, unless it is being removed.
pub(crate) fn existing<'a>(state: &'a State, id: &[u8]) -> Result<&'a Volume, Status> {
    let volume = state.by_id::<Volume>(id).filter(|volume| !volume.removing);
    volume.ok_or_else(|| {
        let message = format!("volume {} has been removed", id_text(id));
        Code::NotFound.to_status(message, "check `bulkhead volume ls`, and repeat the command")
    })
}

/// Fails if a rollback from `current` to `earlier` returns to a volume that is gone. A spec has only the volume's name, so the scheduler
/// would create it without its size, encryption and second copy. Further replicas follow the first.
pub(crate) fn check_rollback(
    state: &State,
    current: &ServiceSpec,
    earlier: &ServiceSpec,
) -> Result<(), Status> {
    for mount in &earlier.volumes {
        let is_kept = current.volumes.iter().any(|kept| kept.source == mount.source);
        let is_unused = earlier.replicas == 0 && mount.source.contains(SLOT_PLACEHOLDER);
        if is_kept || is_unused || mount.source.is_empty() {
            continue;
        }
        let name = mount.source.replace(SLOT_PLACEHOLDER, "1");
        if state
            .unrestricted()
            .named::<Volume>(&name)
            .is_none_or(|volume| volume.removing)
        {
            return Err(Code::NotFound.to_status(
                format!("the earlier spec of {} mounts volume {name}, which has been removed", earlier.name),
                format!("deploy the earlier stack file, or first run `bulkhead volume create {name}` with the volume's settings"),
            ));
        }
    }
    Ok(())
}

/// Fails if a non-terminal task uses the volume. The error names its service only if `state` shows the task.
pub(crate) fn check_no_live_tasks(state: &State, volume: &Volume) -> Result<(), Status> {
    // Such a service would not follow the volume to another ID, and its tasks do not list the volume.
    let mut specs = state.unrestricted().services().filter_map(current_spec);
    if specs.any(|spec| anonymous::uses(state, spec, volume)) {
        return Err(Code::InUse.to_status(
            format!("a service uses volume {} as an anonymous volume", volume.name),
            "first update the image or the volumes of that service, which names the volume",
        ));
    }
    let Some(task) = live_tasks(state.unrestricted(), volume).next() else {
        return Ok(());
    };
    if !state.contains(task) {
        return Err(Code::InUse.to_status(
            format!("volume {} is used by a task of another stack", volume.name),
            "first change or remove the objects that use it",
        ));
    }
    let service = queries::newest_spec_of(state, task).map_or("", |spec| &*spec.name);
    Err(Code::InUse.to_status(
        format!("a task of {service} uses volume {}", volume.name),
        format!("stop it first: `bulkhead service scale {service}=0`"),
    ))
}

/// Returns the non-terminal tasks that use the volume. A backup does not count: the leader stops it if the volume goes.
pub(crate) fn live_tasks<'a>(state: &'a State, volume: &'a Volume) -> impl Iterator<Item = &'a Task> {
    state
        .users_of::<Task>(volume)
        .filter(|task| task.is_live() && task.backup.is_none())
}

/// Returns the services that mount the volume, or whose mount template can match it, except for backup jobs.
pub(crate) fn mounting_services<'a>(
    state: &'a State,
    volume: &'a Volume,
) -> impl Iterator<Item = &'a Service> {
    let mounts = move |spec: &ServiceSpec| {
        spec.volumes.iter().any(|mount| may_use(mount, &volume.name)) || anonymous::uses(state, spec, volume)
    };
    state.services().filter(move |service| {
        !service.removing && service.backup_job().is_none() && current_spec(service).is_some_and(mounts)
    })
}
