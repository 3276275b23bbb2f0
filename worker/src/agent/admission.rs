//! Decides which of the assigned tasks the trust metadata allows to start.
//!
//! A denied task waits and reports the reason. It does not fail, because a signature, a renewal or another manager
//! can allow it later, and a task that failed may never be restarted.

use super::assignment::TaskAssignment;
use super::assignments::NodeAssignments;
use super::plan::AgentState;
use super::task_state::State;
use super::trust::{TrustDenial, WorkerTrustStore};
use bulkhead_platform::backoff::BackoffPolicy;
use bulkhead_platform::environment::millis;
use bulkhead_proto::wire::DesiredState;
use bulkhead_proto::{ImageId, TaskId};
use bulkhead_trust::SignedContent;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The delays after which a worker switches to another manager while the signed metadata does not allow one
/// of its tasks to start.
const SWITCH_BACKOFF: BackoffPolicy = BackoffPolicy {
    initial: Duration::from_secs(2),
    max: Duration::from_secs(600),
};

/// Returns the waiting tasks that the cluster's signed metadata does not allow to start, with the reason for
/// each.
pub(super) fn denied_tasks(world: &AgentState, trust: &WorkerTrustStore) -> BTreeMap<TaskId, TrustDenial> {
    let waiting = world
        .assignments
        .tasks()
        .filter(|task| task.desired < DesiredState::Shutdown && world.state_of(task.task) < State::Starting);
    let denial = |task: &TaskAssignment| {
        Some((
            task.task,
            admit_task(task, &world.assignments, trust, world.now_ms).err()?,
        ))
    };
    waiting.filter_map(denial).collect()
}

/// Returns the images that may be prefetched. Like that of a task, an unsigned image never reaches the unpacker.
pub(super) fn prefetchable_images(world: &AgentState, trust: &WorkerTrustStore) -> BTreeSet<ImageId> {
    let signed = world.assignments.prefetched_images().filter(|image| {
        SignedContent::of_image(&image.identity())
            .is_ok_and(|content| trust.check(&content, world.now_ms).is_ok())
    });
    signed.map(|image| image.id).collect()
}

/// Checks that the cluster's signed TUF metadata allows a task to start.
fn admit_task(
    task: &TaskAssignment,
    assignments: &NodeAssignments,
    trust: &WorkerTrustStore,
    now_ms: i64,
) -> Result<(), TrustDenial> {
    if task.backup.is_some() {
        return trust.check_backup(task, assignments, now_ms);
    }
    // The plan rejects a task whose image is missing.
    let Some(image) = assignments.main_image(task) else {
        return Ok(());
    };
    let content = SignedContent::of_image(&image.identity())?;
    if task.spec.image_digest != content.digest.as_bytes() {
        return Err(TrustDenial::OtherImage);
    }
    trust.check(&content, now_ms)?;
    trust.check_definition(task, assignments, now_ms)
}

/// Decides when the worker switches to another manager, because the TUF metadata from the current one does
/// not allow a task to start.
#[derive(Debug, Default)]
pub(super) struct ManagerSwitchBackoff {
    due_at_ms: Option<i64>,
    switches: u32,
}

impl ManagerSwitchBackoff {
    /// Records whether a task is waiting for metadata that another manager may have.
    pub(super) fn observe(&mut self, is_waiting: bool, now_ms: i64) {
        if is_waiting {
            let delay_ms = millis(SWITCH_BACKOFF.delay(self.switches));
            let latest_ms = now_ms.saturating_add(delay_ms); // the clock may have been set back
            self.due_at_ms = Some(self.due_at_ms.map_or(latest_ms, |at_ms| at_ms.min(latest_ms)));
        } else {
            *self = Self::default();
        }
    }

    pub(super) fn due_at_ms(&self) -> Option<i64> {
        self.due_at_ms
    }

    /// Returns whether the worker should try another manager now. The next delay is then longer.
    pub(super) fn take_due(&mut self, now_ms: i64) -> bool {
        let is_due = self.due_at_ms.take_if(|at| *at <= now_ms).is_some();
        self.switches = self.switches.saturating_add(is_due.into());
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::agent::assignments::tests::{complete, wire_image, wire_task};
    use crate::agent::plan::{AgentAction, plan};
    use crate::agent::trust::tests::{NOW, TestRepository};
    use bulkhead_proto::{Digest, wire};

    /// Returns a node with one task of the image `web:1`, whose manifest is `manifest`.
    fn world(manifest: &[u8], in_spec: &[u8]) -> AgentState {
        let mut update = complete(1, vec![wire_task(1, DesiredState::Running)]);
        update.images[0].manifest_digest = Digest::of(manifest).as_bytes().to_vec();
        update.put[0].spec.as_mut().expect("a spec").image_digest = Digest::of(in_spec).as_bytes().to_vec();
        let mut world = AgentState {
            now_ms: NOW,
            ..AgentState::default()
        };
        world.assignments.apply(update).expect("a valid update");
        world
    }

    #[test]
    fn worker_denies_a_task_whose_image_is_unsigned_or_differs_from_its_spec() {
        let directory = tempfile::tempdir().expect("a directory");
        let trust = WorkerTrustStore::open(directory.path(), None);
        let mut repository = TestRepository::new(0);
        repository.sign(b"web");
        trust.update(repository.wire(), 1);
        assert!(denied_tasks(&world(b"web", b"web"), &trust).is_empty());
        assert_eq!(denied_tasks(&world(b"bad", b"bad"), &trust).len(), 1);
        assert_eq!(denied_tasks(&world(b"web", b"bad"), &trust).len(), 1);
    }

    #[test]
    fn image_without_a_task_is_prefetched_only_while_it_is_signed_listed_and_usable() {
        let directory = tempfile::tempdir().expect("a directory");
        let trust = WorkerTrustStore::open(directory.path(), None);
        let mut repository = TestRepository::new(0);
        repository.sign(b"web");
        trust.update(repository.wire(), 1);
        let mut world = AgentState {
            now_ms: NOW,
            ..AgentState::default()
        };
        let mut sequence = 0;
        let mut actions_after = |world: &mut AgentState, manifest: Option<&[u8; 3]>| {
            let image = manifest.map(|manifest| wire::Image {
                manifest_digest: Digest::of(manifest).as_bytes().to_vec(),
                ..wire_image()
            });
            sequence += 1;
            let update = wire::Assignments {
                sequence,
                complete: sequence == 1,
                images: Vec::from_iter(image),
                ..Default::default()
            };
            world.assignments.apply(update).expect("a valid update");
            world.prefetchable = prefetchable_images(world, &trust);
            plan(world).actions
        };
        assert!(actions_after(&mut world, Some(b"bad")).is_empty());
        assert_eq!(
            actions_after(&mut world, Some(b"web")),
            [AgentAction::Derive(Digest::of(b"web"))]
        );
        world.assignments.set_derived(Digest::of(b"web"), wire_image());
        assert!(actions_after(&mut world, None).is_empty());
        let fetch = actions_after(&mut world, Some(b"web")).remove(0);
        assert!(matches!(fetch, AgentAction::Fetch(_)));
        world
            .assignments
            .give_up_prefetching(|image| fetch.prepares(image));
        assert!(actions_after(&mut world, Some(b"web")).is_empty());
    }

    #[test]
    fn worker_that_has_received_no_trust_root_starts_no_task_and_no_command() {
        let directory = tempfile::tempdir().expect("a directory");
        let trust = WorkerTrustStore::open(directory.path(), None);
        let world = world(b"web", b"web");
        let denials = Vec::from_iter(denied_tasks(&world, &trust).into_values());
        assert_eq!(denials, [TrustDenial::NoMetadata]);
        let exec = trust.check_exec(&wire::ExecRequest::default(), NOW);
        assert_eq!(exec, Err(TrustDenial::NoMetadata));
        let altered = trust.altered_tasks(&world.assignments, |_| true);
        assert!(
            altered.is_empty(),
            "a task of an earlier release keeps its traffic"
        );
    }

    #[test]
    fn worker_takes_layers_and_entrypoint_from_the_signed_manifest() {
        let (mut world, digest) = (world(b"web", b"web"), Digest::of(b"web"));
        assert_eq!(plan(&world).actions, [AgentAction::Derive(digest)]);
        let mut derived = wire_image();
        derived.layers[0].digest = vec![9; 32];
        derived.config = Some(wire::ImageConfig {
            entrypoint: vec!["/signed".into()],
            ..Default::default()
        });
        world.assignments.set_derived(digest, derived);
        let task = world.assignments.tasks().next().expect("a task");
        let image = world.assignments.merged_image(task).expect("an image");
        assert_eq!(image.config.entrypoint, ["/signed"]);
        assert_eq!(image.layers[0].blob, Digest::from_bytes([9; 32]));
        assert_eq!(plan(&world).actions, [AgentAction::Fetch(image.layers[0])]);
    }

    #[test]
    fn worker_backs_off_when_switching_managers_because_of_bad_trust_metadata() {
        let mut switch = ManagerSwitchBackoff::default();
        let due = (0..20_i64).filter(|second| {
            switch.observe(true, second * 1_000);
            switch.take_due(second * 1_000)
        });
        assert_eq!(due.collect::<Vec<i64>>(), [2, 7, 16]);
    }
}
