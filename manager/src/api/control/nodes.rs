//! Nodes: availability, labels, removal.

pub(crate) mod groups;
pub(crate) mod join_tokens;
pub(crate) mod node_operations;
pub(crate) mod pending_joins;
pub(crate) mod providers;
mod reboot;

use bulkhead_proto::feature::GatedFeature;
use bulkhead_proto::wire::Role;
use bulkhead_proto::wire::change::Change as Step;
use bulkhead_proto::wire::{
    Availability, Change, Node, NodeChange, NodeRequest, NodeStatus, RemoveRequest, Task, UpdateNodeRequest,
    Volume,
};
use bulkhead_proto::{Code, NodeId};
use bulkhead_raft::RaftMembership;
use bulkhead_raft::state::State;
use tonic::Status;

use super::access::users::{IssuingUser, LastingAccess};
use super::change::{PlannedTransaction, check_version, cluster};
use super::check;
use super::object::{StateObject, companion, find, label};
use crate::auth::authz::Principal;
use crate::ca::ClusterCa;
use crate::controllers::orchestrator::removal;
use crate::queries;
use crate::replication::membership;
use crate::status_error::failed_precondition;
use crate::versions;
use crate::volumes::unknown;

/// Returns the worker node on the same machine as `node`, or `node` itself if the machine has only one role.
fn worker_record<'a>(state: &'a State, node: &'a Node) -> &'a Node {
    companion(state, node)
        .filter(|other| other.holds_name())
        .unwrap_or(node)
}

/// Returns the manager or standby node on the same machine as `node`, or `node` itself if the machine has only one
/// role.
fn manager_record<'a>(state: &'a State, node: &'a Node) -> &'a Node {
    companion(state, node)
        .filter(|other| !other.holds_name())
        .unwrap_or(node)
}

/// Plans an update of a node's availability or labels, or clears its clone alarm (the record that a copy of
/// its key was used).
pub(super) fn update(state: &State, request: &UpdateNodeRequest) -> Result<PlannedTransaction, Status> {
    let node = match find::<Node>(state, &request.selector)? {
        node if request.clear_alarm => manager_record(state, node),
        node => worker_record(state, node),
    };
    let changes_labels = !request.label_add.is_empty() || !request.label_rm.is_empty();
    if changes_labels && !node.holds_name() {
        return Err(check::invalid(
            "clear_alarm",
            "clear the clone alarm and change the labels in separate commands",
        ));
    }
    if node.was_last_changed_by(&request.request_id) {
        return Ok(PlannedTransaction::done(node));
    }
    check_version(Some(node), request.version, &request.request_id)?;
    let availability = Availability::try_from(request.availability)
        .map_err(|_| check::invalid("availability", "must be active, pause or drain"))?;
    if availability != Availability::Unspecified && node.role().is_raft_member() {
        return Err(Code::Invalid.to_status(
            format!("node {} is not a worker, and only workers run tasks", label(node)),
            "specify a worker; `bulkhead node ls` shows the roles",
        ));
    }
    let rejoin_hint = || {
        let name = &node.name;
        format!(
            "run `bulkhead node rm {name}`, and rejoin the machine with a new join token once it is trusted"
        )
    };
    if availability != Availability::Unspecified && node.quarantined_at != 0 {
        return Err(quarantined_error(node, &rejoin_hint()));
    }
    if request.clear_alarm && !node.role().is_raft_member() {
        let why = format!(
            "node {} is not a manager, and only a manager's alarm can be cleared",
            label(node)
        );
        let hint = match node.clone_seen_at {
            0 => rejoin_hint(),
            _ => "switch off the machine that you do not keep, after comparing the volumes of both; `bulkhead status` shows the next step".to_owned(),
        };
        return Err(failed_precondition(Code::Invalid, why, hint));
    }
    check::labels(&request.label_add)?;
    let mut new = node.clone();
    if let Some(name) = &request.docker_name {
        GatedFeature::DockerSettings.require(crate::queries::feature_version(state))?;
        if !name.is_empty() {
            check::file_name(name)?;
        }
        new.docker_name.clone_from(name);
    }
    if request.clear_alarm {
        new.clone_alarm = None;
        new.clone_seen_at = 0;
    }
    if availability != Availability::Unspecified {
        new.set_availability(availability);
    }
    new.labels
        .retain(|existing| !request.label_rm.contains(&existing.key));
    for added in &request.label_add {
        match new.labels.iter_mut().find(|existing| existing.key == added.key) {
            Some(found) => found.value.clone_from(&added.value),
            None => new.labels.push(added.clone()),
        }
    }
    // Validate only when adding, so that labels accepted by an older version do not block other changes.
    if !request.label_add.is_empty() {
        check::labels(&new.labels)?;
    }
    Ok(PlannedTransaction::change(node, new))
}

/// Computes the state changes for an administrator's request to change a node.
pub(super) async fn change(
    state: State,
    caller: &Principal,
    request: &NodeRequest,
    raft: &RaftMembership,
    ca: &ClusterCa,
    now_ms: i64,
) -> Result<PlannedTransaction, Status> {
    let plan = match request.change() {
        NodeChange::Quarantine => quarantine(&state, request, raft, now_ms),
        NodeChange::Approve => pending_joins::approve(&state, request, ca, now_ms).await,
        NodeChange::Reject => pending_joins::reject(&state, request),
        NodeChange::Promote => promote(&state, request),
        NodeChange::Demote => demote(&state, request),
        NodeChange::Unspecified => Err(check::invalid(
            "change",
            "this manager's version does not support this node action",
        )),
    }?;
    let is_addition = matches!(request.change(), NodeChange::Approve | NodeChange::Promote);
    if is_addition && let Some(access) = plan.changes.iter().find_map(node_access) {
        IssuingUser::of(&state, caller, now_ms)?.check_permanent(access)?;
    }
    Ok(plan)
}

/// Returns the access of the node object that a change creates or replaces, if it writes one.
fn node_access(change: &Change) -> Option<LastingAccess> {
    let Some(Step::Create(object) | Step::Replace(object)) = &change.change else {
        return None;
    };
    Node::of(object).map(|node| match node.role() {
        Role::Manager | Role::Standby => LastingAccess::Manager,
        Role::Worker | Role::User | Role::Unspecified => LastingAccess::Worker,
    })
}

/// Plans the promotion of a standby node to a manager. The promotion takes effect when the standby learns of
/// it. If the node is a manager whose demotion has not started yet, cancels the demotion instead.
pub(super) fn promote(state: &State, request: &NodeRequest) -> Result<PlannedTransaction, Status> {
    let node = manager_record(state, find(state, &request.selector)?);
    let wanted = match node.role() {
        Role::Standby => Role::Manager,
        Role::Manager if !node.is_demotion_requested() => return Ok(PlannedTransaction::done(node)),
        Role::Manager if node.availability() == Availability::Drain => return Err(leaving_error(node)),
        Role::Manager => Role::Unspecified,
        Role::Worker | Role::User | Role::Unspecified => return Err(not_a_manager_error(node)),
    };
    if node.quarantined_at != 0 {
        return Err(quarantined_error(node, "promote another standby"));
    }
    if node.role() == Role::Standby {
        let supported = versions::check_feature_version(cluster(state)?, node.description.as_ref());
        supported.map_err(|error| error.status())?;
    }
    Ok(request_role(node, wanted, false))
}

/// Plans a manager's demotion to a standby. Cancels a promotion that has not happened yet.
pub(super) fn demote(state: &State, request: &NodeRequest) -> Result<PlannedTransaction, Status> {
    let node = manager_record(state, find(state, &request.selector)?);
    match node.role() {
        Role::Standby => return Ok(request_role(node, Role::Unspecified, false)),
        Role::Manager if node.is_demotion_requested() => return Ok(PlannedTransaction::done(node)),
        Role::Manager if node.availability() == Availability::Drain => return Err(leaving_error(node)),
        Role::Manager => {}
        Role::Worker | Role::User | Role::Unspecified => return Err(not_a_manager_error(node)),
    }
    if node.status() == NodeStatus::Down {
        return Err(failed_precondition(
            Code::NotReady,
            format!(
                "manager {} is not responding, so it cannot become a standby",
                label(node)
            ),
            format!(
                "start it first; if it is permanently lost, run `bulkhead node rm --force {}`",
                node.name
            ),
        ));
    }
    membership::may_leave(state, node.member_id).map_err(|error| {
        Code::Unsafe.to_status(
            format!("manager {} cannot leave the Raft quorum: {error}", label(node)),
            "promote a standby first with `bulkhead node promote NAME`, or restart the other managers",
        )
    })?;
    Ok(request_role(node, Role::Standby, request.clean))
}

fn quarantined_error(node: &Node, hint: &str) -> Status {
    let why = format!(
        "node {} is in quarantine: its keys are revoked permanently",
        label(node)
    );
    failed_precondition(Code::Invalid, why, hint)
}

fn request_role(node: &Node, wanted: Role, clean: bool) -> PlannedTransaction {
    if node.wanted_role() == wanted {
        return PlannedTransaction::done(node);
    }
    PlannedTransaction::edit(node, |record| {
        (record.wanted_role, record.skip_key_rotation) = (wanted.into(), clean)
    })
}

fn leaving_error(node: &Node) -> Status {
    failed_precondition(
        Code::Conflict,
        format!("manager {} is currently leaving the quorum", label(node)),
        "wait until `bulkhead node ls` shows it as a standby, or no longer lists it",
    )
}

fn not_a_manager_error(node: &Node) -> Status {
    failed_precondition(
        Code::Invalid,
        format!("node {} is a worker and runs no manager daemon", label(node)),
        format!(
            "run `bulkhead node promote --ssh USER@HOST {0}`; without ssh, run `bulkhead cluster \
             join-token create --role manager --add-to-node {0}`, and then `sudo bulkhead join TOKEN` on \
             that machine",
            node.name
        ),
    )
}

/// Plans the removal of a machine from the cluster. A machine has one node object per role, and one
/// transaction removes them all. Fails if the cluster still needs one of those nodes.
pub(super) fn remove(
    state: &State,
    node: &Node,
    request: &RemoveRequest,
    raft: &RaftMembership,
    now_ms: i64,
) -> Result<PlannedTransaction, Status> {
    each_record(state, node, &request.selector, |record| {
        remove_record(state, record, request, raft, now_ms)
    })
}

/// Combines the plans for a machine's node objects, of which it has one per role.
///
/// If the request gives a worker's id, only the worker is affected, so that its key can be revoked while the
/// manager keeps running.
fn each_record(
    state: &State,
    node: &Node,
    selector: &str,
    plan: impl Fn(&Node) -> Result<PlannedTransaction, Status>,
) -> Result<PlannedTransaction, Status> {
    let mut combined = plan(node)?;
    let other = companion(state, node).filter(|_| !selects_worker_only(node, selector));
    if let Some(other) = other.map(&plan).transpose()? {
        combined.preconditions.extend(other.preconditions);
        combined.changes.extend(other.changes);
    }
    Ok(combined)
}

/// Plans the removal of one node, after which the cluster never accepts its keys again. For a Raft member, this only starts
/// the removal, and the leader completes it.
fn remove_record(
    state: &State,
    node: &Node,
    request: &RemoveRequest,
    raft: &RaftMembership,
    now_ms: i64,
) -> Result<PlannedTransaction, Status> {
    check_not_needed_for_quorum(node, request.force, raft)?;
    if is_in_raft(node, raft) {
        let step =
            membership::evict(state, node.member_id, raft, request.clean, now_ms).map_err(|error| {
                Code::Unsafe.to_status(
                    format!("manager {} cannot leave the Raft quorum: {error}", label(node)),
                    "start the other managers first, or add a manager",
                )
            })?;
        return Ok(PlannedTransaction::about(&node.id)
            .with_all(step)
            .unless_changed(node));
    }
    let tasks = state.users_of::<Task>(node).filter(|task| task.is_live()).count();
    let is_drained = node.availability() == Availability::Drain && tasks == 0;
    if node.role().runs_tasks() && queries::is_live(node) && !is_drained && !request.force {
        return Err(Code::InUse.to_status(
            format!(
                "cannot remove node {}: it is still connected and has {tasks} tasks",
                label(node)
            ),
            format!(
                "`bulkhead node drain {}` first, or repeat with --force",
                node.name
            ),
        ));
    }
    let needed = state
        .users_of::<Volume>(node)
        .filter(|volume| crate::volumes::replicated::needs_node(state, volume, &node.id));
    let (replicated, plain): (Vec<&Volume>, Vec<&Volume>) =
        needed.partition(|volume| volume.replication.is_some());
    let mut volumes: Vec<String> = plain.into_iter().map(label).collect();
    let remedy = match volumes.is_empty() {
        true => {
            "copy anonymous volumes out of their tasks with `bulkhead cp` and change their services' mounts"
        }
        false => "remove unneeded volumes with `bulkhead volume rm`",
    };
    volumes.extend(crate::volumes::anonymous::unrecorded_on(state, node));
    if !volumes.is_empty() && !request.force {
        return Err(Code::InUse.to_status(
            format!(
                "node {} has the only copy of volume {}",
                label(node),
                volumes.join(", ")
            ),
            format!("{remedy}, or repeat with --force to discard their data"),
        ));
    }
    if let Some(volume) = replicated.first().filter(|_| !request.force) {
        return Err(Code::InUse.to_status(
            format!("volume {} still needs its copy on node {}", volume.name, label(node)),
            "drain the node and wait until `bulkhead volume ls` shows two other copies in sync, or repeat with --force to discard this copy",
        ));
    }
    if !request.force {
        unknown::check_removal_loses_nothing(state, node)?;
    }
    let mut plan = plan_removal(state, node, now_ms)?;
    if request.force && !request.clean {
        if crate::ingress::exposure::may_revoke_for_original(state, node) {
            return Err(Code::Unsafe.to_status(
                format!("node {} has not connected since the cluster was restored or recovered, and its removal would revoke \
                     certificates that the original cluster may still use", label(node)),
                format!("add --clean to keep the certificates, or run `bulkhead node quarantine {}` first to revoke them", node.name),
            ));
        }
        plan.changes
            .extend(crate::ingress::exposure::distrust(state, node));
    }
    let is_clean = request.clean && node.role().is_raft_member();
    let Some(cluster) = state.cluster().filter(|_| is_clean) else {
        return Ok(plan);
    };
    // Without its envelopes, the manager no longer counts as having had access to the key ring, so no keys
    // are rotated.
    let mut new = cluster.clone();
    for epoch in &mut new.key_ring {
        epoch.envelopes.retain(|envelope| envelope.node_id != node.id);
    }
    Ok(plan.unless_changed(cluster).replace(new))
}

/// Quarantines an untrusted worker, or a manager that has left Raft or is lost. The node's keys are revoked
/// and its tasks are marked as lost. The node object is kept, so that administrators can see what the node had
/// access to.
pub(super) fn quarantine(
    state: &State,
    request: &NodeRequest,
    raft: &RaftMembership,
    now_ms: i64,
) -> Result<PlannedTransaction, Status> {
    let node = find::<Node>(state, &request.selector)?;
    each_record(state, node, &request.selector, |record| {
        if record.quarantined_at != 0 {
            return Ok(PlannedTransaction::done(record));
        }
        check_not_needed_for_quorum(record, request.force, raft)?;
        // A quarantined manager stays a voter.
        if is_in_raft(record, raft) && membership::is_vote_needed(record.member_id, raft) {
            return Err(Code::Unsafe.to_status(
                format!(
                    "the other managers have no quorum without the vote of manager {}",
                    label(record)
                ),
                format!("remove it instead: `bulkhead node rm --force {}`", record.name),
            ));
        }
        let mut plan = PlannedTransaction::about(&record.id).unless_changed(record);
        plan.changes = removal::quarantine(state, id(record)?, record, now_ms);
        Ok(plan)
    })
}

/// Fails if the node to remove is still a Raft member. With `force`, fails only if the remaining voters would
/// have no quorum.
fn check_not_needed_for_quorum(node: &Node, force: bool, raft: &RaftMembership) -> Result<(), Status> {
    let is_member = is_in_raft(node, raft);
    if is_member
        && force
        && raft.leader == Some(node.member_id)
        && membership::can_be_spared(node.member_id, raft)
    {
        return Err(Code::Unsafe.to_status(
            format!(
                "manager {} is the leader, and did not transfer leadership",
                label(node)
            ),
            format!(
                "try again, or run `bulkhead node demote {}`; if that fails too, stop its host and try again",
                node.name
            ),
        ));
    }
    if is_member && !(force && membership::can_be_spared(node.member_id, raft)) {
        return Err(Code::Unsafe.to_status(
            format!("manager {} is a member of the cluster's quorum", label(node)),
            "run `bulkhead cluster leave` on its host; if the host is permanently lost or untrusted, \
             repeat with --force while a majority of the other managers is running",
        ));
    }
    Ok(())
}

fn is_in_raft(node: &Node, raft: &RaftMembership) -> bool {
    node.role().is_raft_member() && raft.nodes.contains_key(&node.member_id)
}

fn id(node: &Node) -> Result<NodeId, Status> {
    NodeId::try_from(node.id()).map_err(|error| {
        crate::status_error::internal("has a malformed node object in its cluster state", &error)
    })
}

/// Returns the Raft member id of the manager that a removal or quarantine of `selector` affects, if any.
pub(super) fn affected_member(state: &State, selector: &str) -> Option<u64> {
    let node = find::<Node>(state, selector).ok()?;
    let manager = manager_record(state, node);
    (manager.role().is_raft_member() && !selects_worker_only(node, selector)).then_some(manager.member_id)
}

fn selects_worker_only(node: &Node, selector: &str) -> bool {
    node.role().runs_tasks() && selector != node.name
}

/// Plans the removal of a node and of everything that belongs to it.
fn plan_removal(state: &State, node: &Node, now_ms: i64) -> Result<PlannedTransaction, Status> {
    let mut plan = PlannedTransaction::about(&node.id).unless_changed(node);
    plan.changes = removal::remove_node(state, id(node)?, now_ms);
    Ok(plan)
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::{CloneAlarm, Label, NodeKey, SupersededKey};

    use super::super::remove::remove;
    use super::super::testing::{apply_plan, assert_error, node, plan, state};
    use super::*;

    fn with_key(mut object: bulkhead_proto::wire::Object) -> bulkhead_proto::wire::Object {
        if let Some(bulkhead_proto::wire::object::Object::Node(node)) = &mut object.object {
            node.set_status(NodeStatus::Ready);
            node.keys.push(NodeKey {
                key_id: vec![9; 32],
                ..Default::default()
            });
        }
        object
    }

    fn update_of(selector: &str) -> UpdateNodeRequest {
        UpdateNodeRequest {
            request_id: vec![5; 16],
            selector: selector.into(),
            ..Default::default()
        }
    }

    fn request_for(selector: &str) -> NodeRequest {
        NodeRequest {
            request_id: vec![5; 16],
            selector: selector.into(),
            ..Default::default()
        }
    }

    fn removal_of(selector: &str, force: bool) -> RemoveRequest {
        RemoveRequest {
            request_id: vec![5; 16],
            kind: Node::KIND.into(),
            selector: selector.into(),
            force,
            ..Default::default()
        }
    }

    #[test]
    fn node_update_changes_labels_and_availability_and_retry_is_noop() {
        let mut state = state([node(1, "one", Role::Worker)]);
        let label = |key: &str, value: &str| Label {
            key: key.into(),
            value: value.into(),
        };
        let mut request = update_of("one");
        request.set_availability(Availability::Drain);
        request.label_add = vec![label("zone", "eu"), label("disk", "ssd")];
        let decided = plan(update(&state, &request).expect("planned"));
        apply_plan(&mut state, &request.request_id, decided);
        let changed = find::<Node>(&state, "one").expect("there").clone();
        assert_eq!(
            (changed.availability(), changed.labels.len()),
            (Availability::Drain, 2)
        );
        assert!(
            update(&state, &request).is_ok_and(|retry| retry.changes.is_empty()),
            "a retry"
        );

        let mut second = update_of("one");
        second.request_id = vec![6; 16];
        second.label_rm = vec!["disk".into()];
        second.label_add = vec![label("zone", "us")];
        let decided = plan(update(&state, &second).expect("planned"));
        apply_plan(&mut state, &second.request_id, decided);
        let changed = find::<Node>(&state, "one").expect("there");
        assert_eq!(changed.labels, [label("zone", "us")]);
        assert_eq!(changed.availability(), Availability::Drain);
    }

    fn cluster_of(managers: &[(u8, NodeStatus)]) -> State {
        let nodes = managers.iter().map(|(id, status)| {
            let mut object = node(*id, &format!("m{id}"), Role::Manager);
            if let Some(bulkhead_proto::wire::object::Object::Node(node)) = &mut object.object {
                node.set_status(*status);
            }
            object
        });
        let mut state = state(nodes);
        let voters = state.nodes().map(|manager| manager.member_id).collect();
        let cluster = state.cluster().expect("there").clone();
        let wanted = bulkhead_proto::wire::Cluster {
            desired_voters: voters,
            ..cluster.clone()
        };
        apply_plan(
            &mut state,
            &[77; 16],
            PlannedTransaction::about(&cluster.id).replace(wanted),
        );
        state
    }

    #[test]
    fn manager_demotion_that_would_lose_quorum_is_rejected_with_counts_in_error() {
        let demoted = |managers: &[(u8, NodeStatus)], name: &str| {
            let state = cluster_of(managers);
            demote(&state, &request_for(name)).map(|decided| plan(decided).changes.len())
        };
        let (up, down) = (NodeStatus::Ready, NodeStatus::Down);
        assert!(demoted(&[(1, up), (2, up), (3, up)], "m3").is_ok());
        assert!(demoted(&[(1, up), (2, up)], "m2").is_ok());
        let demotion_error =
            |managers: &[(u8, NodeStatus)], name: &str| demoted(managers, name).expect_err(name);
        assert_error(
            &demotion_error(&[(1, up), (2, up), (3, down)], "m1"),
            Code::Unsafe,
            "only 1 of the 2 remaining managers are reachable; a quorum needs 2",
            "promote a standby first",
        );
        assert_error(
            &demotion_error(&[(1, up)], "m1"),
            Code::Unsafe,
            "this is the last manager",
            "promote",
        );
        assert_error(
            &demotion_error(&[(1, up), (2, up), (3, down)], "m3"),
            Code::NotReady,
            "is not responding",
            "node rm --force m3",
        );
    }

    #[test]
    fn node_promotion_or_demotion_can_be_requested_and_canceled() {
        let mut state = cluster_of(&[(1, NodeStatus::Ready), (2, NodeStatus::Ready)]);
        let step = |state: &mut State, id: u8, decided: Result<PlannedTransaction, Status>| {
            apply_plan(state, &[id; 16], plan(decided.expect("planned")));
            find::<Node>(state, "m2").expect("there").wanted_role()
        };
        let request = request_for("m2");
        let decided = demote(&state, &request);
        assert_eq!(step(&mut state, 8, decided), Role::Standby);
        assert!(
            demote(&state, &request).is_ok_and(|repeated| repeated.changes.is_empty()),
            "again"
        );
        let decided = promote(&state, &request);
        assert_eq!(step(&mut state, 9, decided), Role::Unspecified);
        assert!(
            promote(&state, &request).is_ok_and(|repeated| repeated.changes.is_empty()),
            "it is already a manager"
        );
        let workers = super::super::testing::state([node(5, "w", Role::Worker)]);
        for decided in [
            promote(&workers, &request_for("w")),
            demote(&workers, &request_for("w")),
        ] {
            assert_error(
                &decided.expect_err("a worker"),
                Code::Invalid,
                "is a worker",
                "--ssh",
            );
        }
    }

    #[test]
    fn invalid_node_updates_are_rejected() {
        let state = state([node(1, "boss", Role::Manager)]);
        let mut request = update_of("boss");
        request.set_availability(Availability::Drain);
        let status = update(&state, &request).expect_err("a manager");
        assert_error(
            &status,
            Code::Invalid,
            "only workers run tasks",
            "specify a worker",
        );
        let mut request = update_of("boss");
        request.label_add = vec![Label {
            key: "a b".into(),
            value: String::new(),
        }];
        assert_error(
            &update(&state, &request).expect_err("a key"),
            Code::BadField,
            "labels",
            "",
        );
    }

    #[test]
    fn removing_active_worker_requires_force() {
        let mut state = state([with_key(node(1, "one", Role::Worker))]);
        let status =
            remove(&state, &removal_of("one", false), &RaftMembership::default(), 7).expect_err("ready");
        assert_error(&status, Code::InUse, "node one", "bulkhead node drain one");
        let request = removal_of("one", true);
        let decided = plan(remove(&state, &request, &RaftMembership::default(), 7).expect("planned"));
        apply_plan(&mut state, &request.request_id, decided);
        assert!(find::<Node>(&state, "one").is_err());
    }

    fn with_clone(object: bulkhead_proto::wire::Object, key: u8) -> bulkhead_proto::wire::Object {
        let mut object = with_key(object);
        if let Some(bulkhead_proto::wire::object::Object::Node(node)) = &mut object.object {
            node.superseded.push(SupersededKey {
                key_id: vec![key; 32],
                ..Default::default()
            });
            node.clone_alarm = Some(CloneAlarm::default());
        }
        object
    }

    #[test]
    fn cloned_node_alarm_can_be_cleared_only_for_a_manager() {
        let mut state = state([
            with_clone(node(1, "one", Role::Worker), 7),
            with_clone(node(2, "boss", Role::Manager), 8),
        ]);
        let clear = |selector: &str| UpdateNodeRequest {
            clear_alarm: true,
            ..update_of(selector)
        };
        let status = update(&state, &clear("one")).expect_err("a worker");
        assert_error(&status, Code::Invalid, "not a manager", "node rm one");
        let decided = plan(update(&state, &clear("boss")).expect("planned"));
        apply_plan(&mut state, &[5; 16], decided);
        let cleared = find::<Node>(&state, "boss").expect("there");
        assert_eq!(cleared.clone_alarm, None);
        assert_eq!(
            cleared.superseded.len(),
            1,
            "another clone would be reported again"
        );
    }

    #[test]
    fn quarantining_a_node_revokes_its_keys_and_cannot_be_undone() {
        let mut state = state([
            with_key(node(1, "one", Role::Worker)),
            with_key(node(2, "boss", Role::Manager)),
        ]);
        let request = request_for("one");
        let decided = plan(quarantine(&state, &request, &RaftMembership::default(), 7).expect("planned"));
        apply_plan(&mut state, &request.request_id, decided);
        let kept = find::<Node>(&state, "one").expect("the record is kept").clone();
        assert_eq!((kept.quarantined_at, kept.keys.len()), (7, 0));
        assert_eq!(kept.availability(), Availability::Drain);
        let again = quarantine(&state, &request, &RaftMembership::default(), 8).expect("done");
        assert!(again.changes.is_empty());
        let mut reactivate = update_of("one");
        reactivate.request_id = vec![8; 16];
        reactivate.set_availability(Availability::Active);
        let status = update(&state, &reactivate).expect_err("quarantine is permanent");
        assert_error(&status, Code::Invalid, "in quarantine", "node rm one");
        let member = find::<Node>(&state, "boss").expect("there").member_id;
        let at = bulkhead_raft::RaftMemberInfo {
            node: NodeId::from_bytes([2; 16]),
            address: String::new(),
        };
        let raft = RaftMembership {
            nodes: [(member, at)].into(),
            ..Default::default()
        };
        let status = quarantine(&state, &request_for("boss"), &raft, 7).expect_err("a member");
        assert_error(&status, Code::Unsafe, "quorum", "cluster leave");
        // `rm` removes the record.
        let gone =
            plan(remove(&state, &removal_of("one", true), &RaftMembership::default(), 9).expect("planned"));
        apply_plan(&mut state, &[6; 16], gone);
        assert!(find::<Node>(&state, "one").is_err());
    }

    #[test]
    fn node_removal_is_rejected_if_it_would_break_quorum() {
        let mut state = state([with_key(node(1, "boss", Role::Manager))]);
        let member = bulkhead_raft::RaftMemberInfo {
            node: NodeId::from_bytes([1; 16]),
            address: String::new(),
        };
        let boss = find::<Node>(&state, "boss").expect("there").member_id;
        let voters = PlannedTransaction::edit(state.cluster().expect("there"), |cluster| {
            cluster.desired_voters = vec![boss, 91, 92];
        });
        apply_plan(&mut state, &[77; 16], voters);
        // (alive, force, may be removed)
        for (alive, force, may_go) in [
            (vec![91, 92], true, true),
            (vec![91, 92], false, false),
            (vec![boss, 91, 92], true, true),
            (vec![boss, 91], true, false),
            (vec![91], true, false),
            (vec![], true, false),
        ] {
            let raft = RaftMembership {
                voters: [boss, 91, 92].into(),
                nodes: [(boss, member.clone())].into(),
                alive: alive.iter().copied().collect(),
                ..Default::default()
            };
            match remove(&state, &removal_of("boss", force), &raft, 7) {
                Ok(_) => assert!(may_go, "{alive:?} {force}"),
                Err(status) => {
                    assert!(!may_go, "{alive:?} {force}");
                    assert_error(&status, Code::Unsafe, "quorum", "cluster leave");
                }
            }
        }
        let pair = RaftMembership {
            voters: [boss, 91].into(),
            nodes: [(boss, member.clone())].into(),
            alive: [boss, 91].into(),
            ..Default::default()
        };
        let forced = NodeRequest {
            force: true,
            ..request_for("boss")
        };
        let status = quarantine(&state, &forced, &pair, 7).expect_err("one of two voters");
        assert_error(&status, Code::Unsafe, "no quorum", "node rm --force boss");
        let leads = RaftMembership {
            leader: Some(boss),
            voters: [boss, 91, 92].into(),
            nodes: [(boss, member)].into(),
            alive: [boss, 91, 92].into(),
            ..Default::default()
        };
        let status =
            remove(&state, &removal_of("boss", true), &leads, 7).expect_err("the manager is the leader");
        assert_error(&status, Code::Unsafe, "is the leader", "node demote boss");
        assert!(remove(&state, &removal_of("boss", true), &RaftMembership::default(), 7).is_ok());
    }
}
