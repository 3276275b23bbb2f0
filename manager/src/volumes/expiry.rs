//! Removes the volumes that a deployment has filled but never committed.
//!
//! Such a provisional volume holds only a copy of a local directory. It stops expiring before it can get other data: when
//! a task is placed on it, a user imports files into it or replaces its content, or the cluster is restored from a
//! backup. Each of these writes the volume's record, so it conflicts with a concurrent removal.

use bulkhead_platform::environment::millis;
use bulkhead_proto::limits;
use bulkhead_proto::wire::Volume;
use bulkhead_raft::state::State;

use super::{discard, mounting_services};
use crate::plan::{AtomicChangeSet, ControllerPlan};
use crate::wall_clock::ObservedTime;

/// Plans to keep the provisional volumes that a service mounts or that a user has shared or is moving, and to remove the
/// others once they have expired.
pub(crate) fn plan(state: &State, time: ObservedTime) -> ControllerPlan {
    let step = |volume: &Volume| {
        let is_wanted = mounting_services(state, volume).next().is_some()
            || !volume.shared_with.is_empty()
            || volume.r#move.is_some();
        if is_wanted {
            return Some(AtomicChangeSet::editing(volume, |volume| volume.expires_at = 0));
        }
        time.has_passed(volume.expires_at, millis(limits::PROVISIONAL_VOLUME_LIFETIME))
            .then(|| discard(state, volume))
    };
    let provisional = state
        .volumes()
        .filter(|volume| volume.expires_at != 0 && !volume.removing);
    provisional.filter_map(step).collect()
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::Code;
    use bulkhead_proto::wire::{Role, Service, VolumeMount};
    use bulkhead_raft::state::StateObject as _;
    use tonic::Status;

    use super::*;
    use crate::testing::objects::{apply_changes, assert_error, image, node, service, state};
    use crate::volumes::{create, replacement};

    const EXPIRY: i64 = 100;

    fn commit(state: &mut State, step: AtomicChangeSet) {
        apply_changes(state, &u128::from(state.index()).to_be_bytes(), step);
    }

    /// Returns a state with the unused volume `data`.
    fn cluster(expires_at: i64) -> State {
        let mut state = state([node(4, "here", Role::Worker), image(1, "web:1")]);
        let volume = Volume {
            id: vec![20; 16],
            name: "data".into(),
            expires_at,
            ..Default::default()
        };
        let created = create(&state, volume, || unreachable!("the volume has no size"));
        commit(&mut state, created.expect("planned"));
        state
    }

    fn begin_copy(state: &mut State, id: u8, expires_at: i64) -> Result<(), Status> {
        let copy = Volume {
            id: vec![id; 16],
            name: format!("copy-{id}"),
            node_id: vec![4; 16],
            replaces: state.named::<Volume>("data").expect("it exists").id.clone(),
            expires_at,
            ..Default::default()
        };
        let created = create(state, copy, || unreachable!("the volume has no size"))?;
        commit(state, created);
        Ok(())
    }

    fn fill(state: &mut State, id: u8, expires_at: i64) {
        begin_copy(state, id, expires_at).expect("the volume is unused");
        let finished = replacement::finish(state, &[id; 16]).expect("the copy is current");
        commit(state, finished);
    }

    /// Returns the volumes that remain after the leader's sweep.
    fn sweep(state: &mut State, now_ms: i64) -> Vec<String> {
        for step in plan(state, ObservedTime::steady(now_ms)).steps {
            commit(state, step);
        }
        let remaining = state.volumes().filter(|volume| !volume.removing);
        remaining.map(|volume| volume.name.clone()).collect()
    }

    #[test]
    fn volume_of_an_interrupted_deployment_expires_whether_or_not_it_was_filled() {
        let mut filled = cluster(EXPIRY);
        fill(&mut filled, 21, EXPIRY);
        assert_eq!(sweep(&mut filled, EXPIRY - 1), ["data"]);
        assert_eq!(sweep(&mut filled, EXPIRY), [""; 0]);

        let mut half_filled = cluster(EXPIRY - 50);
        begin_copy(&mut half_filled, 21, EXPIRY).expect("the volume is unused");
        assert_eq!(sweep(&mut half_filled, EXPIRY - 1), ["data", "copy-21"]);
        assert_eq!(sweep(&mut half_filled, EXPIRY), [""; 0]);
    }

    #[test]
    fn volume_that_a_user_created_or_restored_never_expires_and_is_not_filled_again() {
        let mut created = cluster(0);
        fill(&mut created, 21, EXPIRY);
        let mut restored = cluster(EXPIRY);
        fill(&mut restored, 21, EXPIRY);
        fill(&mut restored, 22, 0);
        for mut state in [created, restored] {
            assert_eq!(sweep(&mut state, i64::MAX), ["data"]);
            let error = begin_copy(&mut state, 23, EXPIRY).expect_err("it would replace the user's data");
            assert_error(&error, Code::Conflict, "may hold data", "repeat");
        }
    }

    #[test]
    fn volume_of_a_committed_deployment_outlives_its_service_even_without_a_task() {
        let mut state = cluster(EXPIRY);
        let deployed = service(9, "shop", 0, |spec| {
            spec.image_id = vec![1; 16];
            spec.volumes = vec![VolumeMount {
                source: "data".into(),
                path: "/data".into(),
                read_only: false,
                no_copy: false,
            }];
        });
        let mut step = AtomicChangeSet::default();
        step.create(Service::of(&deployed).expect("a service").clone());
        commit(&mut state, step);
        assert_eq!(sweep(&mut state, EXPIRY), ["data"]);
        let removal = AtomicChangeSet::deleting(state.named::<Service>("shop").expect("deployed"));
        commit(&mut state, removal);
        assert_eq!(sweep(&mut state, i64::MAX), ["data"]);
    }

    #[test]
    fn clock_step_does_not_remove_a_provisional_volume() {
        let now_ms = 1_000 * millis(limits::PROVISIONAL_VOLUME_LIFETIME);
        let time = ObservedTime::new(now_ms, now_ms - 1);
        assert!(plan(&cluster(EXPIRY), time).steps.is_empty());
    }
}
