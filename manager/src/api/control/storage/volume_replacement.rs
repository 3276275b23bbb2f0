//! Replaces a volume with another one, to move it to another node or to restore it from a backup.
//!
//! A client creates the replacement under a temporary name and fills it. One transaction then gives it the name of the
//! original, and starts the removal of the original. Until then the original is unchanged and usable, so an
//! interruption loses nothing. If a task uses the original meanwhile, the scheduler clears [`Volume::replacement`], and
//! the outdated replacement is rejected.

use bulkhead_proto::wire::{Node, ReplaceVolumeRequest, Volume};
use bulkhead_proto::{Code, limits, stack_name};
use bulkhead_raft::state::State;
use tonic::Status;

use super::volumes::check_no_live_tasks;
use crate::api::control::change::PlannedTransaction;
use crate::api::control::object::id_text;
use crate::api::control::workloads::secrets;
use crate::status_error::failed_precondition;

/// Extends the plan that creates `replacement`, the new volume for a move or restore. Links it to the
/// original volume, and removes the replacements that interrupted attempts have left.
pub(crate) fn begin(
    mut plan: PlannedTransaction,
    state: &State,
    replacement: &mut Volume,
    original_id: &[u8],
) -> Result<PlannedTransaction, Status> {
    let original = existing(state, original_id)?;
    check_no_live_tasks(state, original)?;
    let is_abandoned = |volume: &&Volume| volume.replaces == original.id && !volume.removing;
    for abandoned in state.volumes().filter(is_abandoned) {
        check_no_live_tasks(state, abandoned)?;
        plan = discard(plan, state, abandoned);
    }
    replacement.replaces.clone_from(&original.id);
    replacement.stack.clone_from(&original.stack);
    replacement.name = stack_name::with_prefix(&original.stack, &replacement.name);
    replacement.name.truncate(limits::MAX_NAME_CHARS);
    Ok(plan.unless_changed(original).replace(Volume {
        replacement: replacement.id.clone(),
        ..original.clone()
    }))
}

/// Checks that importing data into `volume` cannot lose data while a volume is being moved or restored.
pub(crate) fn check_import(state: &State, volume: &Volume) -> Result<(), Status> {
    if let Ok(replacement) = existing(state, &volume.replacement) {
        return Err(Code::InUse.to_status(
            format!("volume {} is being moved or restored", volume.name),
            format!(
                "wait for that command, or cancel it: `bulkhead volume rm {}`",
                replacement.name
            ),
        ));
    }
    // A task that was placed concurrently with `begin` has not cleared the link. It must be found before the copy starts.
    match state.by_id::<Volume>(&volume.replaces) {
        Some(original) => check_no_live_tasks(state, original),
        None => Ok(()),
    }
}

/// Plans the last step of a volume move or restore: the new volume gets the name, labels and sharing of the
/// original, and the original is removed.
pub(crate) fn finish(state: &State, request: &ReplaceVolumeRequest) -> Result<PlannedTransaction, Status> {
    let replacement = existing(state, &request.replacement_id)?;
    if replacement.replaces.is_empty() {
        return Ok(PlannedTransaction::done(replacement)); // an earlier attempt of this request has succeeded
    }
    let original = existing(state, &replacement.replaces)?;
    check_no_live_tasks(state, original)?;
    if original.replacement != replacement.id || original.stack != replacement.stack {
        return Err(failed_precondition(
            Code::Conflict,
            format!(
                "volume {} was not replaced, because a task used it during the copy",
                original.name
            ),
            "stop its services, and repeat the command",
        ));
    }
    let Some(node) = state.by_id::<Node>(&replacement.node_id) else {
        return Err(failed_precondition(
            Code::Conflict,
            format!(
                "volume {} was not replaced, because the new node has left the cluster",
                original.name
            ),
            "repeat the command with another node",
        ));
    };
    let plan = PlannedTransaction::about(&replacement.id)
        .unless_changed(replacement)
        .unless_changed(node);
    // The original must release its name first.
    Ok(discard(plan, state, original).replace(Volume {
        name: original.name.clone(),
        labels: original.labels.clone(),
        shared_with: original.shared_with.clone(),
        replaces: Vec::new(),
        has_data: true,
        ..replacement.clone()
    }))
}

/// Returns the volume with this id, unless it is being removed.
pub(crate) fn existing<'a>(state: &'a State, id: &[u8]) -> Result<&'a Volume, Status> {
    let volume = state.by_id::<Volume>(id).filter(|volume| !volume.removing);
    volume.ok_or_else(|| {
        let message = format!("volume {} has been removed", id_text(id));
        Code::NotFound.to_status(message, "check `bulkhead volume ls`, and repeat the command")
    })
}

/// Extends a plan with the removal of a volume. The volume's name becomes free immediately.
pub(crate) fn discard(plan: PlannedTransaction, state: &State, volume: &Volume) -> PlannedTransaction {
    let plan = plan.unless_changed(volume);
    if state.by_id::<Node>(&volume.node_id).is_none() {
        return secrets::delete_owned_secret(plan.delete(volume), state, &volume.secret_id);
    }
    plan.replace(Volume {
        name: format!("replaced-{}", id_text(&volume.id)),
        removing: true,
        r#move: None,
        ..volume.clone()
    })
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::{CreateVolumeRequest, Role};

    use super::super::volumes;
    use super::*;
    use crate::api::control::object::find;
    use crate::api::control::testing::{apply_plan, assert_error, node, plan, state, volume};

    /// Returns a state with the volume `data` on the node `old`.
    fn cluster() -> State {
        state([
            node(4, "old", Role::Worker),
            node(5, "new", Role::Worker),
            volume(20, "data", 4),
        ])
    }

    /// Creates a replacement for `data` on the node `new`, and returns the request that completes the move.
    fn begin_move(state: &mut State, id: u8) -> ReplaceVolumeRequest {
        let request = CreateVolumeRequest {
            volume_id: vec![id; 16],
            name: format!("copy-{id}"),
            node: "new".into(),
            replaces: vec![20; 16],
            ..Default::default()
        };
        let created = volumes::create(state, &request, || unreachable!("the volume has no size"));
        apply_plan(state, &[id; 16], plan(created.expect("the volume is unused")));
        ReplaceVolumeRequest {
            request_id: vec![id + 100; 16],
            replacement_id: vec![id; 16],
        }
    }

    fn data(state: &State) -> &Volume {
        find(state, "data").expect("the name always refers to a volume")
    }

    #[test]
    fn volume_stays_on_its_original_node_until_its_move_to_another_node_is_finished() {
        let mut state = cluster();
        let request = begin_move(&mut state, 21);
        assert_eq!(
            (&data(&state).node_id[..], data(&state).removing),
            (&[4; 16][..], false)
        );
        let error = check_import(&state, data(&state)).expect_err("the move would lose the imported files");
        assert_error(&error, Code::InUse, "being moved", "volume rm copy-21");

        let finished = plan(finish(&state, &request).expect("no task used the volume"));
        apply_plan(&mut state, &request.request_id, finished);
        assert_eq!(data(&state).node_id, [5; 16]);
        assert!(
            state
                .by_id::<Volume>(&[20; 16])
                .is_some_and(|original| original.removing)
        );
        assert!(finish(&state, &request).is_ok_and(|retry| retry.changes.is_empty()));
    }

    #[test]
    fn volume_move_is_rejected_if_a_task_used_the_volume_while_it_was_copied() {
        let mut state = cluster();
        let request = begin_move(&mut state, 21);
        let used = plan(PlannedTransaction::edit(data(&state), |volume| {
            volume.replacement.clear()
        }));
        apply_plan(&mut state, &[9; 16], used);
        let error = finish(&state, &request).expect_err("the replacement is outdated");
        assert_error(&error, Code::Conflict, "a task used it", "repeat");
    }

    #[test]
    fn retrying_a_volume_move_removes_the_partial_copy_left_by_the_interrupted_move() {
        let mut state = cluster();
        let interrupted = begin_move(&mut state, 21);
        let repeated = begin_move(&mut state, 22);
        let error = finish(&state, &interrupted).expect_err("its replacement is being removed");
        assert_error(&error, Code::NotFound, "has been removed", "repeat");
        assert!(finish(&state, &repeated).is_ok());
    }
}
