//! Validates the requests that concern replicated volumes. The API stores only what is wanted, and the leader carries it out.

use std::collections::BTreeMap;

use bulkhead_proto::feature::GatedFeature;
use bulkhead_proto::mount::{SLOT_PLACEHOLDER, follows_local_files, was_anonymous};
use bulkhead_proto::permission::{Permission, UserAccess};
use bulkhead_proto::wire::{
    Change, Node, NodeStatus, Service, ServiceSpec, Transaction, Volume, VolumeMount, VolumeMove,
};
use bulkhead_proto::{Code, limits};
use bulkhead_raft::state::{FEATURE_VERSION, State};
use prost::Message as _;
use tonic::Status;

use crate::api::control::change::PlannedTransaction;
use crate::api::control::check;
use crate::plan::written;
use crate::queries;
use crate::stack_limits::desired_spec;
use crate::volumes::replicated::{copy_nodes, has_unknown_copy, missing_report, why_ineligible};
use crate::volumes::{anonymous, mounting_services};

/// Maximum number of reasons in an error, and of nodes for each reason.
const MAX_LISTED: usize = 5;

/// Validates a requested number of copies, and returns the value of `Volume.replicas` for it. One copy is stored as 0, which
/// needs no feature version.
pub(crate) fn stored_count(state: &State, replicas: u32, size_bytes: u64) -> Result<u32, Status> {
    if replicas > limits::MAX_VOLUME_REPLICAS {
        return Err(check::over_limit("replicas", "a volume can have 1 or 2 copies"));
    }
    if replicas < 2 {
        return Ok(0);
    }
    if size_bytes == 0 {
        return Err(check::invalid("replicas", "a replicated volume needs a size"));
    }
    GatedFeature::ReplicatedVolumes.require(queries::feature_version(state))?;
    Ok(replicas)
}

/// Fails if `changes` ask for two copies that the workers cannot store, or leave a service with a replicated volume unable to
/// fail over. What they do not change is not checked, so a degraded cluster still accepts deployments.
pub(crate) fn check_changes(state: &State, access: &UserAccess, changes: &[Change]) -> Result<(), Status> {
    let volumes = written::<Volume>(changes).filter(|volume| !volume.removing && volume.replaces.is_empty());
    let volumes: BTreeMap<&str, &Volume> = volumes.map(|volume| (volume.name.as_str(), volume)).collect();
    let was_replicated = |name: &str| {
        state
            .named::<Volume>(name)
            .is_some_and(|volume| volume.replicas > 1)
    };
    let is_replicated = |name: &str| {
        volumes
            .get(name)
            .map_or_else(|| was_replicated(name), |volume| volume.replicas > 1)
    };
    let changed = Vec::from_iter(
        volumes
            .values()
            .copied()
            .filter(|volume| (volume.replicas > 1) != was_replicated(&volume.name)),
    );

    let all = state.unrestricted();
    let users = changed.iter().flat_map(|volume| mounting_services(all, volume));
    let mut services: BTreeMap<&[u8], &Service> = users.map(|service| (&service.id[..], service)).collect();
    let mut relocated = Vec::new();
    for service in written::<Service>(changes) {
        let old = all.by_id::<Service>(&service.id).and_then(desired_spec);
        let is_same = old.zip(desired_spec(service)).is_some_and(|(old, new)| {
            old.volumes == new.volumes && old.uploads == new.uploads && old.constraints == new.constraints
        });
        if !is_same || !changed.is_empty() {
            services.insert(&service.id, service);
        }
        let is_constrained = |new: &&ServiceSpec| {
            !new.constraints.is_empty() && old.is_none_or(|old| old.constraints != new.constraints)
        };
        if let Some(new) = desired_spec(service).filter(is_constrained) {
            relocated.extend(
                new.volumes
                    .iter()
                    .filter_map(|mount| state.named::<Volume>(&first_name(mount))),
            );
        }
    }
    for spec in services.into_values().filter_map(desired_spec) {
        check_can_fail_over(all, access, spec, is_replicated)?;
    }

    let mut after = None;
    for volume in changed
        .iter()
        .chain(&relocated)
        .filter(|volume| is_replicated(&volume.name))
    {
        check_workers(after.get_or_insert_with(|| with_changes(all, changes)), volume)?;
    }
    Ok(())
}

/// Returns the name of the volume that the first replica mounts. Those of the other replicas inherit its settings.
fn first_name(mount: &VolumeMount) -> String {
    mount.source.replace(SLOT_PLACEHOLDER, "1")
}

/// Returns `state` after `changes`, or unchanged if they do not apply, as in a dry run whose images are not pulled yet.
fn with_changes(state: &State, changes: &[Change]) -> State {
    let transaction = Transaction {
        feature_version: FEATURE_VERSION,
        changes: changes.to_vec(),
        ..Transaction::default()
    };
    let mut after = state.clone();
    let is_applied = after
        .apply(state.index() + 1, 0, &transaction.encode_to_vec())
        .is_ok();
    if is_applied { after } else { state.clone() }
}

/// Fails if `spec` mounts a replicated volume, and also keeps data that only one node has.
fn check_can_fail_over(
    state: &State,
    access: &UserAccess,
    spec: &ServiceSpec,
    is_replicated: impl Fn(&str) -> bool,
) -> Result<(), Status> {
    let named = spec.volumes.iter().filter(|mount| !mount.source.is_empty());
    let (replicated, local): (Vec<_>, Vec<_>) = named.partition(|mount| is_replicated(&first_name(mount)));
    if replicated.is_empty() || spec.backup.is_some() {
        return Ok(());
    }
    let unnamed = anonymous::mounts(state, spec);
    let (mount, kind, hint) = if let Some(mount) =
        spec.volumes.iter().find(|mount| follows_local_files(spec, mount))
    {
        (mount, "writable local directory", "add :ro to that mount")
    } else if let Some(mount) = local.first().copied().or(unnamed.first()) {
        if was_anonymous(&spec.name, mount) {
            (
                mount,
                "anonymous volume or image VOLUME",
                "mount a replicated volume there, or a tmpfs if the data is disposable",
            )
        } else {
            (
                mount,
                "volume",
                "give that volume x-size and x-replicas: 2 too; add :ro to a local directory that is only read",
            )
        }
    } else {
        return Ok(());
    };
    if !access.allows(Permission::Deploy, &spec.stack) {
        return Err(Code::VolumeNotReplicable.to_status(
            "a service of another stack would mount both a replicated volume and one that is not",
            "ask an administrator to change that service first",
        ));
    }
    let message = format!(
        "service {} could not fail over with the replicated volume {}, because its {kind} at {} is on one node",
        spec.name,
        replicated[0].source,
        mount.path.escape_debug()
    );
    Err(Code::VolumeNotReplicable.to_status(message, hint))
}

/// Fails unless two workers can store a copy of `volume`. The node of a volume that is not replicated yet must be one of them.
fn check_workers(state: &State, volume: &Volume) -> Result<(), Status> {
    if volume.replication.is_none()
        && volume.has_data
        && let Some(reason) = missing_report(state, volume)
    {
        return Err(Code::VolumeNotReplicable.to_status(
            format!("volume {}: {reason}", volume.name),
            "then repeat the command",
        ));
    }
    let mut rejected: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    let mut eligible = Vec::new();
    for node in state.nodes().filter(|node| node.role().runs_tasks()) {
        // After the restore of a backup with one copy, only a new record lets an administrator choose between the two.
        match why_ineligible(state, volume, node).filter(|_| !has_unknown_copy(state, volume, node)) {
            Some(reason) => rejected.entry(reason).or_default().push(&node.name),
            None => eligible.push(&node.name),
        }
        if eligible.len() > 1 {
            let own = state
                .by_id::<Node>(&volume.node_id)
                .filter(|_| volume.replication.is_none());
            return own.map_or(Ok(()), |own| check_node(state, volume, own));
        }
    }
    let able = eligible
        .first()
        .map_or_else(|| "no worker".to_owned(), |name| format!("only {name}"));
    let mut parts = vec![format!(
        "volume {} needs two copies, but {able} can store one",
        volume.name
    )];
    for (reason, mut names) in rejected.into_iter().take(MAX_LISTED) {
        names.sort_unstable();
        let more = if names.len() > MAX_LISTED {
            " and others"
        } else {
            ""
        };
        names.truncate(MAX_LISTED);
        parts.push(format!("{}{more}: {reason}", names.join(", ")));
    }
    Err(Code::VolumeNotReplicable.to_status(parts.join("; "), "prepare or add workers, or ask for one copy"))
}

/// Fails unless `node` can store a copy of `volume`.
pub(super) fn check_node(state: &State, volume: &Volume, node: &Node) -> Result<(), Status> {
    why_ineligible(state.unrestricted(), volume, node).map_or(Ok(()), |reason| {
        Err(Code::VolumeNotReplicable.to_status(
            format!(
                "node {} cannot store a copy of volume {}: {reason}",
                node.name, volume.name
            ),
            "prepare that node, or use another one",
        ))
    })
}

/// Plans to promote the copy on `node`, although it may lack acknowledged writes.
pub(super) fn plan_forced_move(
    state: &State,
    access: &UserAccess,
    volume: &Volume,
    node: Option<&Node>,
) -> Result<PlannedTransaction, Status> {
    let node = node.and_then(|node| state.unrestricted().by_id::<Node>(&node.id));
    let Some(node) = node else {
        return Err(check::invalid("node", "name the node of the copy to promote"));
    };
    if volume.replication.is_none() {
        return Err(Code::VolumeNotMoved.to_status(
            format!(
                "volume {} is not replicated, so it has no other copy to promote",
                volume.name
            ),
            "move it without --accept-data-loss; if its node is lost, see `bulkhead help backup restore`",
        ));
    }
    let is_unknown = has_unknown_copy(state.unrestricted(), volume, node);
    if is_unknown {
        // Any worker can claim such a copy, and would get the volume's key.
        access.require(Permission::Admin, "")?;
    }
    let has_copy = is_unknown || copy_nodes(volume).any(|id| id == node.id);
    let obstacle = if node.quarantined_at != 0 {
        "is quarantined"
    } else if node.status() == NodeStatus::Down {
        "is down"
    } else if !has_copy {
        "has no copy"
    } else {
        let wanted = VolumeMove {
            node_id: node.id.clone(),
            accept_data_loss: true,
            ..VolumeMove::default()
        };
        return Ok(PlannedTransaction::edit(volume, |volume| {
            volume.r#move = Some(wanted)
        }));
    };
    Err(Code::VolumeNotMoved.to_status(
        format!("node {} {obstacle}", node.name),
        format!(
            "`bulkhead volume inspect {}` lists the nodes of its copies",
            volume.name
        ),
    ))
}
