//! Replaces a volume with another one, to move it to another node or to restore it from a backup.
//!
//! A client or the leader creates the replacement under a temporary name and fills it. One transaction then gives it the name of the
//! original, and starts the removal of the original. Until then the original is unchanged and usable, so an
//! interruption loses nothing. If a task uses the original meanwhile, the scheduler clears [`Volume::replacement`], and
//! the outdated replacement is rejected.

use bulkhead_proto::wire::{Node, Volume};
use bulkhead_proto::{Code, limits, stack_name};
use bulkhead_raft::state::State;
use tonic::Status;

use super::{check_no_live_tasks, discard, existing};
use crate::plan::AtomicChangeSet;
use crate::status_error::failed_precondition;

/// Plans the changes that accompany the creation of `replacement`, the new volume for a move or restore. They link it
/// to the original volume, and remove the replacements that interrupted attempts have left.
pub(super) fn begin(state: &State, replacement: &mut Volume) -> Result<AtomicChangeSet, Status> {
    let original = existing(state, &replacement.replaces)?;
    check_no_live_tasks(state, original)?;
    if replacement.expires_at != 0 && original.may_have_data() {
        return Err(Code::Conflict.to_status(
            format!(
                "volume {} may hold data, so a deployment cannot fill it",
                original.name
            ),
            "repeat the command",
        ));
    }
    if original.replicas > 1 && replacement.size_bytes == 0 {
        return Err(Code::Invalid.to_status(
            format!(
                "volume {} is replicated, so its replacement needs a size",
                original.name
            ),
            "specify one with --size",
        ));
    }
    // The leader replicates it once it has taken the original's place.
    replacement.replicas = replacement.replicas.max(original.replicas);
    let mut step = AtomicChangeSet::editing(original, |original| {
        original.replacement.clone_from(&replacement.id);
        // A new copy for a deployment postpones the expiry, and any other content ends it.
        if original.expires_at != 0 {
            original.expires_at = replacement.expires_at;
        }
    });
    let is_abandoned = |volume: &&Volume| volume.replaces == original.id && !volume.removing;
    for abandoned in state.volumes().filter(is_abandoned) {
        check_no_live_tasks(state, abandoned)?;
        step.append(discard(state, abandoned));
    }
    replacement.stack.clone_from(&original.stack);
    replacement.name = stack_name::with_prefix(&original.stack, &replacement.name);
    replacement.name.truncate(limits::MAX_NAME_CHARS);
    Ok(step)
}

/// Plans to remove the volume with this id if it is still a replacement, after the import that filled it has failed.
pub(crate) fn abandon(state: &State, id: &[u8]) -> Option<AtomicChangeSet> {
    let replacement = existing(state, id).ok()?;
    let is_unused = !replacement.replaces.is_empty() && check_no_live_tasks(state, replacement).is_ok();
    is_unused.then(|| discard(state, replacement))
}

/// Checks that importing data into `volume` cannot lose data: no task uses it, and it is not being moved or restored.
pub(crate) fn check_import(state: &State, volume: &Volume) -> Result<(), Status> {
    crate::backups::restore::check_not_held(volume)?;
    check_no_live_tasks(state, volume)?;
    if volume.replaces.is_empty() && super::replicated::holds(state, volume) {
        return Err(Code::InUse.to_status(
            format!("volume {} waits for its copies", volume.name),
            "repeat the command when `bulkhead volume ls` shows that it has them",
        ));
    }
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
pub(crate) fn finish(state: &State, replacement_id: &[u8]) -> Result<AtomicChangeSet, Status> {
    let replacement = existing(state, replacement_id)?;
    if replacement.replaces.is_empty() {
        return Ok(AtomicChangeSet::default()); // an earlier attempt of this request has succeeded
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
    // The original must release its name first.
    let mut step = discard(state, original);
    step.unless_changed(node);
    step.unless_changed(replacement);
    step.replace(Volume {
        name: original.name.clone(),
        labels: original.labels.clone(),
        shared_with: original.shared_with.clone(),
        replaces: Vec::new(),
        has_data: true,
        expires_at: original.expires_at,
        ..replacement.clone()
    });
    Ok(step)
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::Role;

    use super::*;
    use crate::testing::objects::{apply_changes, assert_error, node, state, volume};
    use crate::volumes;

    /// Returns a state with the volume `data` on the node `old`.
    fn cluster() -> State {
        state([
            node(4, "old", Role::Worker),
            node(5, "new", Role::Worker),
            volume(20, "data", 4),
        ])
    }

    /// Creates a replacement for `data` on the node `new`, and returns its id.
    fn begin_move(state: &mut State, id: u8) -> [u8; 16] {
        let replacement = Volume {
            id: vec![id; 16],
            name: format!("copy-{id}"),
            node_id: vec![5; 16],
            replaces: vec![20; 16],
            ..Default::default()
        };
        let created = volumes::create(state, replacement, || unreachable!("the volume has no size"));
        apply_changes(state, &[id; 16], created.expect("the volume is unused"));
        [id; 16]
    }

    fn data(state: &State) -> &Volume {
        state.named("data").expect("the name always refers to a volume")
    }

    #[test]
    fn volume_stays_on_its_original_node_until_its_move_to_another_node_is_finished() {
        let mut state = cluster();
        let copy = begin_move(&mut state, 21);
        assert_eq!(
            (&data(&state).node_id[..], data(&state).removing),
            (&[4; 16][..], false)
        );
        let error = check_import(&state, data(&state)).expect_err("the move would lose the imported files");
        assert_error(&error, Code::InUse, "being moved", "volume rm copy-21");

        let finished = finish(&state, &copy).expect("no task used the volume");
        apply_changes(&mut state, &[9; 16], finished);
        assert_eq!(data(&state).node_id, [5; 16]);
        assert!(
            state
                .by_id::<Volume>(&[20; 16])
                .is_some_and(|original| original.removing)
        );
        assert!(finish(&state, &copy).is_ok_and(|retry| retry.changes.is_empty()));
    }

    #[test]
    fn volume_move_is_rejected_if_a_task_used_the_volume_while_it_was_copied() {
        let mut state = cluster();
        let copy = begin_move(&mut state, 21);
        let used = AtomicChangeSet::editing(data(&state), |volume| volume.replacement.clear());
        apply_changes(&mut state, &[9; 16], used);
        let error = finish(&state, &copy).expect_err("the replacement is outdated");
        assert_error(&error, Code::Conflict, "a task used it", "repeat");
    }

    #[test]
    fn only_an_unfinished_replacement_is_abandoned() {
        let mut state = cluster();
        let interrupted = begin_move(&mut state, 21);
        let abandoned = abandon(&state, &interrupted).expect("it is unfinished");
        apply_changes(&mut state, &[8; 16], abandoned);
        assert!(check_import(&state, data(&state)).is_ok());

        let repeated = begin_move(&mut state, 22);
        let finished = finish(&state, &repeated).expect("no task used the volume");
        apply_changes(&mut state, &[9; 16], finished);
        assert!(abandon(&state, &repeated).is_none());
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
