//! Creates, moves and removes named volumes. The node that hosts a volume deletes its content.

use bulkhead_platform::environment::millis;
use bulkhead_proto::feature::GatedFeature;
use bulkhead_proto::permission::{Permission, UserAccess};
use bulkhead_proto::selector::ObjectSelector;
use bulkhead_proto::wire::object::Object as Any;
use bulkhead_proto::wire::{
    CreateVolumeRequest, MoveVolumeRequest, Node, NodeStatus, RemoveRequest, ReplaceVolumeRequest,
    ResizeVolumeRequest, Secret, ServiceSpec, Volume, VolumeMove, VolumePermit,
};
use bulkhead_proto::{Code, limits, stack_name};
use bulkhead_raft::state::{State, current_spec};
use tonic::Status;

use super::replicas;
use crate::api::control::access::stack_limits;
use crate::api::control::change::PlannedTransaction;
use crate::api::control::check;
use crate::api::control::object::{describe, find, find_if_named, label};
use crate::api::control::remove::in_use;
use crate::backups::restore;
use crate::context::ManagerContext;
use crate::controllers::volume_mover;
use crate::ownership::new_owner;
use crate::plan::AtomicChangeSet;
use crate::queries;
use crate::status_error;
use crate::volumes::space::DiskReports;
use crate::volumes::{self, companions, growth, live_tasks, mounting_services, replacement, unknown};

/// Plans the creation of a volume. If no node is given, the volume is bound to the node of the first task
/// that uses it. `key` is called only for a fixed-size volume.
pub(crate) fn create(
    state: &State,
    request: &CreateVolumeRequest,
    now_ms: i64,
    key: impl Fn() -> Result<Secret, Status>,
) -> Result<PlannedTransaction, Status> {
    check::file_name(&request.name)?;
    check::labels(&request.labels)?;
    check_size(request.size_bytes)?;
    let replicas = replicas::stored_count(state, request.replicas, request.size_bytes)?;
    if replicas > 0
        && [&request.recover_id, &request.replaces, &request.lost_id]
            .iter()
            .any(|id| !id.is_empty())
    {
        return Err(check::invalid(
            "replicas",
            "a recovered or replaced volume keeps its number of copies",
        ));
    }
    if !request.lost_id.is_empty() {
        return replace_lost(state, request, key);
    }
    if !request.recover_id.is_empty() {
        let wanted = Volume {
            id: request.recover_id.clone(),
            name: request.name.clone(),
            labels: request.labels.clone(),
            stack: new_owner(state, &request.stack, &request.name),
            ..Default::default()
        };
        let recovered = unknown::recover(state, find::<Node>(state, &request.node)?, wanted)?;
        return Ok(PlannedTransaction::about(&request.recover_id).with_all(recovered));
    }
    let node = find_if_named::<Node>(state, &request.node)?;
    if let Some(original) = state.by_id::<Volume>(&request.replaces) {
        check_no_pending_move(state, original)?;
        restore::check_not_held(original)?;
        if let Some(node) = node {
            check_replacement_separates_nothing(state, original, node)?;
        }
    }
    let volume = Volume {
        id: request.volume_id.clone(),
        name: request.name.clone(),
        labels: request.labels.clone(),
        node_id: node.map(|node| node.id.clone()).unwrap_or_default(),
        size_bytes: request.size_bytes,
        replicas,
        replaces: request.replaces.clone(),
        expires_at: if request.provisional
            && GatedFeature::ProvisionalVolumes.is_enabled(queries::feature_version(state))
        {
            now_ms.saturating_add(millis(limits::PROVISIONAL_VOLUME_LIFETIME))
        } else {
            0
        },
        stack: new_owner(state, &request.stack, &request.name),
        ..Default::default()
    };
    Ok(PlannedTransaction::about(&volume.id).with_all(volumes::create(state, volume, key)?))
}

fn replace_lost(
    state: &State,
    request: &CreateVolumeRequest,
    key: impl Fn() -> Result<Secret, Status>,
) -> Result<PlannedTransaction, Status> {
    let lost = volumes::existing(state, &request.lost_id)?;
    let plain = CreateVolumeRequest {
        request_id: request.request_id.clone(),
        volume_id: request.volume_id.clone(),
        name: lost.name.clone(),
        lost_id: lost.id.clone(),
        ..Default::default()
    };
    if *request != plain {
        return Err(check::invalid(
            "lost_id",
            "the new volume has the name and the settings of the lost one",
        ));
    }
    let replaced = volumes::loss::replace_with_empty(state, lost, &request.volume_id, key)?;
    Ok(PlannedTransaction::about(&request.volume_id).with_all(replaced))
}

/// Returns `plan`, which creates the volume of `request`. For a dry run, checks it as its commit would, and plans nothing.
pub(crate) fn unless_dry_run(
    state: &State,
    access: &UserAccess,
    request: &CreateVolumeRequest,
    plan: PlannedTransaction,
) -> Result<PlannedTransaction, Status> {
    if !request.dry_run {
        return Ok(plan);
    }
    access.require(
        Permission::Deploy,
        &volumes::existing(state, &request.replaces)?.stack,
    )?;
    stack_limits::enforce(state, access, plan)?;
    Ok(PlannedTransaction::default())
}

/// Fails unless a volume can have this size. 0 means none.
pub(crate) fn check_size(size_bytes: u64) -> Result<(), Status> {
    let sizes = limits::VOLUME_BYTES_MIN..=limits::VOLUME_BYTES_MAX;
    if size_bytes != 0 && !sizes.contains(&size_bytes) {
        return Err(check::over_limit(
            "size",
            "the volume size, if given, must be between 16 MiB and 16 TiB",
        ));
    }
    Ok(())
}

/// Plans to change the size of a volume.
pub(crate) fn resize(
    state: &State,
    access: &UserAccess,
    request: &ResizeVolumeRequest,
    now_ms: i64,
) -> Result<PlannedTransaction, Status> {
    let volume = find::<Volume>(state, &request.selector)?;
    access.require(Permission::Deploy, &volume.stack)?;
    check_size(request.size_bytes.max(1))?;
    let resized = growth::request(state, volume, request.size_bytes, now_ms)?;
    Ok(PlannedTransaction::about(&volume.id).with_all(resized))
}

/// Fails if a user has asked to move `volume`, because its replacement would end that move. A node group moves the
/// replacement too, if it has to.
pub(super) fn check_no_pending_move(state: &State, volume: &Volume) -> Result<(), Status> {
    let is_moving = volume.r#move.as_ref().is_some_and(VolumeMove::is_active);
    if is_moving && !volume_mover::is_moved_by_group(state.unrestricted(), volume) {
        let name = &volume.name;
        return Err(Code::InUse.to_status(
            format!("volume {name} is being moved"),
            format!("wait for the move, or cancel it: `bulkhead volume move --cancel {name}`"),
        ));
    }
    Ok(())
}

/// Fails if a replacement on `destination` would take `original` away from a usable volume that a task mounts with it.
/// Volumes are replaced one at a time, so one that is lost, or whose node is down or gone, does not count.
pub(super) fn check_replacement_separates_nothing(
    state: &State,
    original: &Volume,
    destination: &Node,
) -> Result<(), Status> {
    let all = state.unrestricted();
    let others = companions::mounted_with(all, original);
    if original.node_id == destination.id || others.iter().any(|other| other.node_id == destination.id) {
        return Ok(());
    }
    let is_usable = |other: &&Volume| {
        let node = all.by_id::<Node>(&other.node_id);
        !other.is_lost
            && node.is_some_and(|node| node.quarantined_at == 0 && node.status() != NodeStatus::Down)
    };
    let Some(other) = others.into_iter().find(is_usable) else {
        return Ok(());
    };
    let name = &original.name;
    if !state.contains(other) {
        return Err(Code::InUse.to_status(
            format!(
                "a service mounts volume {name} together with a volume of another stack, on another node"
            ),
            "ask an administrator which node to specify",
        ));
    }
    Err(Code::InUse.to_status(
        format!(
            "on node {}, volume {name} would be separated from {}, but a task needs all its volumes on one node",
            destination.name, other.name
        ),
        format!(
            "specify the node of {}, and then use `bulkhead volume move --with`; or first remove the services that mount both",
            other.name
        ),
    ))
}

/// Plans to replace a volume with the one that a client has filled.
pub(crate) fn replace(state: &State, request: &ReplaceVolumeRequest) -> Result<PlannedTransaction, Status> {
    // The retry of a client of release 0.1 has an id that no longer refers to the replacement.
    if state.unrestricted().audit().has_request(&request.request_id) {
        return Ok(PlannedTransaction::about(&request.replacement_id));
    }
    if state
        .by_id::<Volume>(&request.replacement_id)
        .is_some_and(restore::is_unfinished)
    {
        return Err(check::invalid(
            "replacement_id",
            "the leader is still filling this volume",
        ));
    }
    let finished = replacement::finish(state, &request.replacement_id)?;
    Ok(PlannedTransaction::about(&request.replacement_id).with_all(finished))
}

/// Plans to store or to cancel a move, which the leader's [`volume_mover`] carries out.
pub(crate) fn request_move(
    state: &State,
    access: &UserAccess,
    request: &MoveVolumeRequest,
) -> Result<PlannedTransaction, Status> {
    let plan = plan_move(state, access, request)?;
    Ok(if request.dry_run {
        PlannedTransaction::default()
    } else {
        plan
    })
}

fn plan_move(
    state: &State,
    access: &UserAccess,
    request: &MoveVolumeRequest,
) -> Result<PlannedTransaction, Status> {
    // The move of an earlier attempt may have finished, and removed the volume with this id.
    if state.unrestricted().audit().has_request(&request.request_id) {
        return Ok(PlannedTransaction::default());
    }
    if request.others.len() >= limits::MAX_MOVED_VOLUMES {
        return Err(too_many_volumes());
    }
    let select = |selector: &str| volumes::existing(state, &find::<Volume>(state, selector)?.id);
    let first = select(&request.selector)?;
    let mut moved = vec![(first, request.permit)];
    for other in &request.others {
        let volume = select(&other.selector)?;
        if moved.iter().any(|(known, _)| known.id == volume.id) {
            return Err(check::invalid(
                "others",
                &format!("volume {} is listed twice", volume.name),
            ));
        }
        moved.push((volume, other.permit));
    }
    let destination = find_if_named::<Node>(state, &request.node)?;
    let mut plan = PlannedTransaction::about(&first.id);
    for (volume, permit) in &moved {
        access.require(Permission::Deploy, &volume.stack)?;
        let part = if request.accept_data_loss {
            replicas::plan_forced_move(state, access, volume, destination)?
        } else {
            plan_volume_move(state, volume, destination, *permit)?
        };
        plan.preconditions.extend(part.preconditions);
        plan.changes.extend(part.changes);
    }
    if request.accept_data_loss {
        return Ok(plan);
    }
    let moved: Vec<&Volume> = moved.into_iter().map(|(volume, _)| volume).collect();
    if let Some(destination) = destination {
        check_nothing_is_separated(state, &moved, destination)?;
    }
    // The others cannot finish their move without a volume that stays.
    let stays = |volume: &Volume| destination.is_none_or(|node| node.id == volume.node_id);
    let mut canceled = moved.clone();
    for volume in moved
        .iter()
        .filter(|volume| stays(volume) && volume.r#move.is_some())
    {
        for other in companions::moving_with(state, volume, limits::MAX_MOVED_VOLUMES) {
            if other.r#move.is_some() && canceled.iter().all(|known| known.id != other.id) {
                access.require(Permission::Deploy, &other.stack)?;
                plan = plan.with_all(AtomicChangeSet::editing(other, |other| other.r#move = None));
                canceled.push(other);
            }
        }
    }
    Ok(plan)
}

/// Fails if `rejection` would make the user stop services for a move that does not fit. `state` is the caller's view.
pub(crate) async fn check_move_would_fit(
    context: &ManagerContext,
    state: &State,
    request: &MoveVolumeRequest,
    rejection: &Status,
) -> Result<(), Status> {
    let (Some(Code::InUse), Ok(Some(destination))) = (
        status_error::code(rejection),
        find_if_named::<Node>(state, &request.node),
    ) else {
        return Ok(());
    };
    let copied: Vec<&Volume> = std::iter::once(&request.selector)
        .chain(request.others.iter().map(|other| &other.selector))
        .filter_map(|selector| find::<Volume>(state, selector).ok())
        .filter(|volume| volume.replication.is_none() && volume.node_id != destination.id)
        .collect();
    let mut node_ids = Vec::from_iter(copied.iter().map(|volume| volume.node_id.clone()));
    node_ids.push(destination.id.clone());
    node_ids.dedup();
    let reports = DiskReports::collect(context, node_ids).await;
    if reports.lacks_space(&destination.id, &copied) {
        return Err(Code::VolumeNotMoved.to_status(
            format!(
                "node {} has too little free disk space for the move",
                destination.name
            ),
            "leave the services running; free space on that node, or choose another one",
        ));
    }
    Ok(())
}

fn too_many_volumes() -> Status {
    let reason = format!("at most {} volumes can move together", limits::MAX_MOVED_VOLUMES);
    check::over_limit("others", &reason)
}

/// Fails if a task could no longer run once the volumes `moved`, and only those, are on `destination`.
fn check_nothing_is_separated(state: &State, moved: &[&Volume], destination: &Node) -> Result<(), Status> {
    let all = state.unrestricted();
    let mut needed = moved.to_vec();
    for volume in moved.iter().filter(|volume| volume.node_id != destination.id) {
        let tied = if volume.node_id.is_empty() {
            companions::mounted_with(all, volume)
        } else {
            companions::moving_with(all, volume, limits::MAX_MOVED_VOLUMES)
        };
        for other in tied {
            let is_elsewhere = !other.node_id.is_empty() && other.node_id != destination.id;
            if is_elsewhere && needed.iter().all(|known| known.id != other.id) {
                needed.push(other);
            }
        }
        if needed.len() > limits::MAX_MOVED_VOLUMES {
            return Err(too_many_volumes());
        }
    }
    let (name, left) = (&moved[0].name, &needed[moved.len()..]);
    if left.is_empty() {
        return Ok(());
    }
    if !left.iter().all(|volume| state.contains(*volume)) {
        return Err(Code::InUse.to_status(
            format!("a service mounts volume {name} together with a volume of another stack"),
            "ask an administrator to move them together",
        ));
    }
    let names = |volumes: &[&Volume], separator: &str| {
        Vec::from_iter(volumes.iter().map(|volume| volume.name.as_str())).join(separator)
    };
    Err(Code::InUse.to_status(
        format!(
            "the move would separate volume {name} from {}, but a task needs all its volumes on one node",
            names(left, ", ")
        ),
        format!(
            "move them together: `bulkhead volume move {name} {} --with {}`",
            destination.name,
            names(&needed[1..], " --with ")
        ),
    ))
}

/// Plans the part of a move that concerns one volume.
fn plan_volume_move(
    state: &State,
    volume: &Volume,
    destination: Option<&Node>,
    permit: Option<VolumePermit>,
) -> Result<PlannedTransaction, Status> {
    if volume_mover::is_moved_by_group(state.unrestricted(), volume) {
        return Err(Code::InUse.to_status(
            format!(
                "volume {} is on a node that is being replaced, so the leader chooses its next node",
                volume.name
            ),
            "wait until `bulkhead volume ls` shows the new node",
        ));
    }
    let Some(destination) = destination.filter(|node| node.id != volume.node_id) else {
        return Ok(PlannedTransaction::edit(volume, |volume| volume.r#move = None));
    };
    if !volume.replaces.is_empty() {
        return Err(Code::Invalid.to_status(
            format!("volume {} is an unfinished copy", volume.name),
            "move the original instead",
        ));
    }
    volumes::check_node(state, volume, destination)?;
    if volume.replicas > 1 && volume.replication_error.is_empty() {
        // The leader stops the tasks, once the destination has the data.
        replicas::check_node(state, volume, destination)?;
    } else if volume.replication.is_some() {
        return Err(Code::InUse.to_status(
            format!("the second copy of volume {} is being removed", volume.name),
            "repeat the command when that has ended",
        ));
    } else {
        volumes::check_no_live_tasks(state, volume)?;
    }
    volume_mover::check_not_being_restored(state, volume)?;
    if volume.node_id.is_empty() {
        // There is no content to copy.
        let placed = PlannedTransaction::edit(volume, |volume| volume.node_id.clone_from(&destination.id));
        return Ok(placed.unless_changed(destination));
    }
    volume_mover::check_nodes_are_up(state.unrestricted(), &volume.node_id, &destination.id)?;
    if permit.is_some() {
        GatedFeature::VolumePermits.require(queries::feature_version(state))?;
    }
    let wanted = VolumeMove {
        node_id: destination.id.clone(),
        permit,
        ..VolumeMove::default()
    };
    Ok(PlannedTransaction::edit(volume, |volume| {
        volume.r#move = Some(wanted)
    }))
}

/// Plans the removal of an unused volume. The record remains until its node confirms that the content is
/// deleted. With `force`, or if the node has left the cluster, the record is deleted immediately.
pub(crate) fn remove(state: &State, volume: &Volume, force: bool) -> Result<PlannedTransaction, Status> {
    // A service that mounts the volume counts as a user even with zero replicas. One from which the volume is withdrawn
    // does not, unless the name is not reserved for the owner, so that the service would create the volume again.
    let is_reserved = stack_name::prefix(&volume.name) == Some(volume.stack.as_str());
    let object = Any::Volume(Box::new(volume.clone()));
    let is_withdrawn = |spec: &ServiceSpec| is_reserved && object.is_withheld_from(&spec.stack);
    let services = mounting_services(state.unrestricted(), volume)
        .filter(|&service| !current_spec(service).is_some_and(is_withdrawn))
        .map(|service| describe(state, service));
    let tasks = live_tasks(state.unrestricted(), volume).map(|task| describe(state, task));
    let users: Vec<String> = services.chain(tasks).collect();
    if !users.is_empty() {
        return Err(in_use(&format!("volume {}", label(volume)), &users));
    }
    // An abandoned copy would stay attached, and keep one of its node's DRBD devices.
    let is_up = |id: &[u8]| volumes::replicated::is_up(state.unrestricted(), id);
    if force && bulkhead_replication::copy_holders(volume).any(is_up) {
        return Err(Code::InUse.to_status(
            format!("volume {} has a copy on a node that can delete it", label(volume)),
            "remove it without --force first",
        ));
    }
    if force || !volumes::is_on_a_node(state, volume) {
        return Ok(PlannedTransaction::about(&volume.id).with_all(volumes::delete(state, volume)));
    }
    Ok(PlannedTransaction::edit(volume, |volume| volume.removing = true))
}

/// Plans the removal of a volume that only the worker `request.node` knows.
pub(crate) fn remove_unknown(state: &State, request: &RemoveRequest) -> Result<PlannedTransaction, Status> {
    let ObjectSelector::Id(Some(id)) = ObjectSelector::parse(&request.selector) else {
        return Err(check::invalid(
            "selector",
            "an unknown volume is selected by its full ID",
        ));
    };
    let removed = unknown::remove(state, find::<Node>(state, &request.node)?, &id)?;
    Ok(PlannedTransaction::about(&id).with_all(removed))
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::Role;
    use bulkhead_proto::wire::{TaskState, TaskStatus, VolumeMount};

    use super::*;
    use crate::api::control::object::StateObject as _;
    use crate::api::control::testing::{
        apply_plan, assert_error, image, node, plan, service, state, task, volume,
    };
    use crate::testing::objects::{service_with_two_volumes, state_at_version};

    /// Computes the state changes that remove the volume with this name.
    fn remove_by_name(state: &State, name: &str, force: bool) -> Result<PlannedTransaction, Status> {
        remove(state, find(state, name)?, force)
    }

    fn key() -> Result<Secret, Status> {
        Ok(Secret {
            id: vec![11; 16],
            name: "volume-key".into(),
            ..Default::default()
        })
    }

    #[test]
    fn volume_encryption_key_is_created_and_deleted_together_with_its_volume() {
        let mut state = state([]);
        let request = CreateVolumeRequest {
            request_id: vec![5; 16],
            volume_id: vec![9; 16],
            name: "data".into(),
            size_bytes: 1 << 30,
            ..Default::default()
        };
        let decided = plan(create(&state, &request, 0, key).expect("planned"));
        apply_plan(&mut state, &[5; 16], decided);
        let secret = state.by_id::<Secret>(&[11; 16]).expect("created with the volume");
        let users = crate::api::control::remove::users(&state, secret.key().expect("an id"));
        assert_eq!(users, ["volume data"]);
        let decided = plan(remove_by_name(&state, "data", true).expect("planned"));
        apply_plan(&mut state, &[4; 16], decided);
        assert!(state.by_id::<Secret>(&[11; 16]).is_none());
    }

    #[test]
    fn only_a_provisional_volume_expires_and_only_if_the_feature_version_allows_it() {
        let state = state([]);
        let expiry = |state: &State, provisional| {
            let request = CreateVolumeRequest {
                volume_id: vec![9; 16],
                name: "data".into(),
                provisional,
                ..Default::default()
            };
            let decided = create(state, &request, 5, key).expect("planned");
            crate::plan::written::<Volume>(&decided.changes)
                .next()
                .expect("a volume")
                .expires_at
        };
        assert_eq!(
            expiry(&state, true),
            5 + millis(limits::PROVISIONAL_VOLUME_LIFETIME)
        );
        assert_eq!(expiry(&state, false), 0);
        assert_eq!(expiry(&state_at_version(1, []), true), 0);
    }

    #[test]
    fn create_volume_validates_node_size_and_name() {
        let mut state = state([node(4, "here", Role::Worker), node(5, "boss", Role::Manager)]);
        let request = |node: &str| CreateVolumeRequest {
            request_id: vec![5; 16],
            volume_id: vec![9; 16],
            name: "shop_db-data".into(),
            node: node.into(),
            ..Default::default()
        };
        let error = create(&state, &request("boss"), 0, key).expect_err("a manager");
        assert_error(&error, Code::Invalid, "is not a worker", "specify a worker");
        let decided = plan(create(&state, &request("here"), 0, key).expect("planned"));
        apply_plan(&mut state, &[5; 16], decided);
        let created = find::<Volume>(&state, "shop_db-data").expect("there");
        assert_eq!(created.node_id, [4; 16]);
        let tiny = CreateVolumeRequest {
            volume_id: vec![8; 16],
            size_bytes: 1 << 20,
            ..request("here")
        };
        let error = create(&state, &tiny, 0, key).expect_err("no file system fits");
        assert_error(&error, Code::OverLimit, "16 MiB", "limit");
        let odd = CreateVolumeRequest {
            volume_id: vec![8; 16],
            name: "../x".into(),
            ..request("")
        };
        assert_error(
            &create(&state, &odd, 0, key).expect_err("a path"),
            Code::BadField,
            "'../x'",
            "letters",
        );
    }

    fn move_request(id: u8, volume: &str, node: &str) -> MoveVolumeRequest {
        MoveVolumeRequest {
            request_id: vec![id; 16],
            selector: volume.into(),
            node: node.into(),
            permit: None,
            dry_run: false,
            others: Vec::new(),
            accept_data_loss: false,
        }
    }

    #[test]
    fn replacement_may_leave_another_volume_of_its_task_behind_only_if_that_is_unusable() {
        // The node 6 is not in the cluster.
        let replace_data = |data_node: u8, logs_node: u8, destination: &str| {
            let state = service_with_two_volumes(data_node, logs_node);
            let request = CreateVolumeRequest {
                request_id: vec![1; 16],
                volume_id: vec![30; 16],
                name: "copy".into(),
                node: destination.into(),
                replaces: vec![20; 16],
                ..Default::default()
            };
            create(&state, &request, 0, key).map(drop)
        };
        for data_node in [4, 6] {
            let error = replace_data(data_node, 4, "new").expect_err("logs would stay");
            assert_error(&error, Code::InUse, "separated from logs", "--with");
            replace_data(data_node, 4, "old").expect("logs is there");
        }
        replace_data(6, 6, "new").expect("both are lost with their node");
    }

    #[test]
    fn volumes_of_one_task_are_moved_and_canceled_only_together() {
        let mount = |source: &str| VolumeMount {
            source: source.into(),
            path: format!("/{}", &source[..3]),
            read_only: false,
            no_copy: false,
        };
        let mut state = state([
            node(4, "old", Role::Worker),
            node(5, "new", Role::Worker),
            image(1, "web:1"),
            service(9, "shop", 0, |spec| {
                spec.image_id = vec![1; 16];
                spec.volumes = vec![mount("data-{{.Task.Slot}}"), mount("logs-{{.Task.Slot}}")];
            }),
            volume(20, "data-1", 4),
            volume(21, "logs-1", 4),
            volume(22, "logs-2", 4),
        ]);
        let admin = UserAccess::admin("root");
        let mut request = move_request(1, "data-1", "new");
        let error = request_move(&state, &admin, &request).expect_err("logs-1 would stay");
        let command = "`bulkhead volume move data-1 new --with logs-1`";
        assert_error(&error, Code::InUse, "would separate", command);

        request.others.push(bulkhead_proto::wire::MovedVolume {
            selector: "logs-1".into(),
            permit: None,
        });
        for (request, expected) in [(request, 2), (move_request(2, "logs-1", ""), 0)] {
            let decided = plan(request_move(&state, &admin, &request).expect("planned"));
            apply_plan(&mut state, &request.request_id, decided);
            assert_eq!(
                state.volumes().filter(|volume| volume.r#move.is_some()).count(),
                expected
            );
        }
    }

    #[test]
    fn dry_run_of_a_move_or_a_replacement_is_checked_and_changes_nothing() {
        let state = state([
            node(4, "old", Role::Worker),
            node(5, "new", Role::Worker),
            node(6, "boss", Role::Manager),
            volume(20, "data", 4),
        ]);
        let admin = UserAccess::admin("root");
        let check_move = |node: &str| {
            let request = MoveVolumeRequest {
                dry_run: true,
                ..move_request(1, "data", node)
            };
            request_move(&state, &admin, &request)
        };
        assert!(check_move("new").is_ok_and(|checked| checked.changes.is_empty()));
        assert!(check_move("boss").is_err());

        let request = CreateVolumeRequest {
            volume_id: vec![9; 16],
            name: "restored".into(),
            replaces: vec![20; 16],
            dry_run: true,
            ..Default::default()
        };
        let planned = create(&state, &request, 0, key).expect("planned");
        let checked = unless_dry_run(&state, &admin, &request, planned);
        assert!(checked.is_ok_and(|checked| checked.changes.is_empty()));
    }

    #[test]
    fn move_is_stored_for_the_leader_until_it_is_canceled() {
        let mut state = state([
            node(4, "old", Role::Worker),
            node(5, "new", Role::Worker),
            volume(20, "data", 4),
        ]);
        let admin = UserAccess::admin("root");
        for (id, node, expected) in [(1, "new", Some(vec![5; 16])), (2, "", None)] {
            let request = move_request(id, "data", node);
            let decided = plan(request_move(&state, &admin, &request).expect("planned"));
            apply_plan(&mut state, &request.request_id, decided);
            let data = find::<Volume>(&state, "data").expect("kept");
            assert_eq!(data.node_id, [4; 16]);
            assert_eq!(data.r#move.clone().map(|wanted| wanted.node_id), expected);
        }
        let delayed = request_move(&state, &admin, &move_request(1, "data", "new"));
        assert!(delayed.is_ok_and(|retry| retry.changes.is_empty()));
    }

    #[test]
    fn move_and_replacement_of_a_volume_exclude_each_other() {
        let mut state = state([
            node(4, "old", Role::Worker),
            node(5, "new", Role::Worker),
            volume(20, "data", 4),
        ]);
        let admin = UserAccess::admin("root");
        let move_to =
            |state: &State, id, node: &str| request_move(state, &admin, &move_request(id, "data", node));
        let replacement = CreateVolumeRequest {
            volume_id: vec![9; 16],
            name: "restored".into(),
            node: "old".into(),
            replaces: vec![20; 16],
            ..Default::default()
        };
        let moving = plan(move_to(&state, 1, "new").expect("planned"));
        apply_plan(&mut state, &[1; 16], moving);
        let error = create(&state, &replacement, 0, key).expect_err("it would end the move");
        assert_error(&error, Code::InUse, "is being moved", "volume move --cancel data");

        let canceled = plan(move_to(&state, 2, "").expect("planned"));
        apply_plan(&mut state, &[2; 16], canceled);
        let replacing = plan(create(&state, &replacement, 0, key).expect("no move is pending"));
        apply_plan(&mut state, &[3; 16], replacing);
        let error = move_to(&state, 4, "new").expect_err("the replacement would end the move");
        assert_error(&error, Code::VolumeNotMoved, "volume rm restored", "repeat");
    }

    #[test]
    fn volume_without_a_node_is_not_placed_during_its_replacement() {
        let mut state = state([node(4, "old", Role::Worker), node(5, "new", Role::Worker)]);
        let volume = CreateVolumeRequest {
            volume_id: vec![20; 16],
            name: "data".into(),
            ..Default::default()
        };
        let replacement = CreateVolumeRequest {
            volume_id: vec![9; 16],
            name: "restored".into(),
            node: "old".into(),
            replaces: vec![20; 16],
            ..Default::default()
        };
        for (id, request) in [(1, volume), (2, replacement)] {
            let created = plan(create(&state, &request, 0, key).expect("planned"));
            apply_plan(&mut state, &[id; 16], created);
        }
        let placed = request_move(
            &state,
            &UserAccess::admin("root"),
            &move_request(3, "data", "new"),
        );
        let error = placed.expect_err("the replacement would undo it");
        assert_error(&error, Code::VolumeNotMoved, "volume rm restored", "repeat");
    }

    #[test]
    fn move_that_cannot_succeed_is_rejected() {
        let state = state([
            node(4, "old", Role::Worker),
            node(5, "new", Role::Worker),
            node(6, "boss", Role::Manager),
            image(1, "web:1"),
            service(9, "shop", 1, |spec| spec.image_id = vec![1; 16]),
            volume(20, "data", 4),
            volume(21, "busy", 4),
            volume(22, "lost", 7),
            task(30, 9, |task| {
                task.node_id = vec![4; 16];
                task.volumes = vec![vec![21; 16]];
            }),
        ]);
        for (name, node, code, message) in [
            ("data", "boss", Code::Invalid, "is not a worker"),
            ("busy", "new", Code::InUse, "a task of shop"),
            (
                "lost",
                "new",
                Code::VolumeNotMoved,
                "source node is not in the cluster",
            ),
        ] {
            let rejected = request_move(&state, &UserAccess::admin("root"), &move_request(1, name, node));
            assert_error(&rejected.expect_err(name), code, message, "");
        }
    }

    #[test]
    fn volume_in_use_cannot_be_removed() {
        let mut state = state([
            node(4, "here", Role::Worker),
            image(1, "web:1"),
            service(9, "shop", 0, |spec| {
                spec.image_id = vec![1; 16];
                let source = "data-{{.Task.Slot}}".into();
                let path = "/data".into();
                spec.volumes = vec![VolumeMount {
                    source,
                    path,
                    read_only: false,
                    no_copy: false,
                }];
            }),
            volume(20, "data-7", 4),
            volume(21, "data-x", 4),
            volume(22, "busy", 4),
            task(30, 9, |task| {
                task.node_id = vec![4; 16];
                task.volumes = vec![vec![22; 16]];
                let state = TaskState::Running.into();
                task.status = Some(TaskStatus {
                    state,
                    ..Default::default()
                });
            }),
        ]);
        for (name, by) in [("data-7", "service shop"), ("busy", "task ")] {
            let error = remove_by_name(&state, name, true).expect_err(name);
            assert_error(&error, Code::InUse, by, "first");
        }
        let decided = plan(remove_by_name(&state, "data-x", false).expect("planned"));
        apply_plan(&mut state, &[4; 16], decided);
        let marked = find::<Volume>(&state, "data-x").expect("kept until its node confirms the removal");
        assert!(marked.removing);
        assert!(remove_by_name(&state, "data-x", false).is_ok_and(|plan| plan.changes.is_empty()));
        let decided = plan(remove_by_name(&state, "data-x", true).expect("forced removal"));
        apply_plan(&mut state, &[6; 16], decided);
        assert!(find::<Volume>(&state, "data-x").is_err());
    }
}
