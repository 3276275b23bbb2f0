//! Volumes: made by name, and removed with their content by the node that has it.

use bulkhead_identity::seam::Entropy;
use bulkhead_proto::wire::{
    Cluster, CreateVolumeRequest, Node, Role, Secret, Service, ServiceSpec, Task, Volume,
};
use bulkhead_proto::{Code, limits};
use bulkhead_raft::state::State;
use tonic::Status;
use zeroize::Zeroizing;

use super::change::Plan;
use super::object::{find_if_named, label, newest};
use super::remove::in_use;
use super::{check, secrets};
use crate::key_ring::KeyRing;
use crate::refusal::{internal, unmet};
use crate::scheduler::may_use;

/// Random bytes for a volume that has a size: the id of its secret, and that secret's value.
pub(super) struct NewKey {
    id: [u8; 16],
    value: Zeroizing<[u8; limits::VOLUME_KEY_BYTES]>,
}

impl NewKey {
    pub(super) fn draw(entropy: &dyn Entropy) -> Result<Self, Status> {
        let (mut id, mut value) = ([0; 16], Zeroizing::new([0; limits::VOLUME_KEY_BYTES]));
        let drawn = entropy.fill(&mut id).and_then(|()| entropy.fill(&mut *value));
        drawn.map_err(|error| internal("cannot get random numbers", &error))?;
        Ok(Self { id, value })
    }

    /// The secret that keeps it.
    pub(super) fn seal(&self, volume: &str, cluster: &Cluster, ring: &KeyRing) -> Result<Secret, Status> {
        let about = ("volume-key", "volume", volume);
        secrets::of_object(self.id, about, &*self.value, cluster, ring)
    }
}

/// A new volume. Without a node it gets that of the first task that uses it. `key` makes its key, if it has a size.
pub(super) fn create(
    state: &State,
    request: &CreateVolumeRequest,
    key: impl Fn() -> Result<Secret, Status>,
) -> Result<Plan, Status> {
    check::file_name(&request.name)?;
    check::labels(&request.labels)?;
    let sizes = limits::VOLUME_BYTES_MIN..=limits::VOLUME_BYTES_MAX;
    if request.size_bytes != 0 && !sizes.contains(&request.size_bytes) {
        return Err(check::over(
            "size",
            "the size of a volume is 16 MiB to 16 TiB, or it is left out",
        ));
    }
    let mut volume = Volume {
        id: request.volume_id.clone(),
        name: request.name.clone(),
        labels: request.labels.clone(),
        size_bytes: request.size_bytes,
        ..Default::default()
    };
    let mut plan = Plan::about(&volume.id);
    if let Some(node) = find_if_named::<Node>(state, &request.node)? {
        if node.role() != Role::Worker {
            return Err(Code::Invalid.refuse(
                format!("node {} is no worker, and only workers have volumes", label(node)),
                "name a worker; `bulkhead node ls` shows the roles",
            ));
        }
        let sizeless = node.description.as_ref().is_some_and(|it| it.no_volume_size);
        if request.size_bytes > 0 && sizeless {
            return Err(unmet(
                Code::Invalid,
                format!("node {} does not support volumes with a size", label(node)),
                "name another worker; `bulkhead node inspect` shows what this one lacks",
            ));
        }
        plan = plan.unless_changed(node);
        volume.node_id.clone_from(&node.id);
    }
    if request.size_bytes > 0 {
        let secret = key()?;
        volume.secret_id.clone_from(&secret.id);
        plan = plan.create(secret);
    }

    Ok(plan.create(volume))
}

/// Asks a volume that nobody uses to go. Its record stays until its node says that nothing is left; by force it goes at once,
/// and so it does where that node is no longer in the cluster.
pub(super) fn remove(state: &State, volume: &Volume, force: bool) -> Result<Plan, Status> {
    // Services that mount it would miss it also without a replica.
    let services = services(state, volume).map(|it| format!("service {}", label(it)));
    let tasks = live(state, volume).map(|it| format!("task {}", label(it)));
    let users: Vec<String> = services.chain(tasks).collect();
    if !users.is_empty() {
        return Err(in_use(&format!("volume {}", label(volume)), &users));
    }
    if force || state.by_id::<Node>(&volume.node_id).is_none() {
        let plan = Plan::about(&volume.id).unless_changed(volume).delete(volume);
        return Ok(secrets::without(plan, state, &volume.secret_id));
    }
    Ok(Plan::edit(volume, |it| it.removing = true))
}

/// Tasks that use it, or will: those that have not ended.
pub(super) fn live<'a>(state: &'a State, volume: &'a Volume) -> impl Iterator<Item = &'a Task> {
    state.users_of::<Task>(volume).filter(|task| task.is_live())
}

/// The services that mount it, or may.
pub(super) fn services<'a>(state: &'a State, volume: &'a Volume) -> impl Iterator<Item = &'a Service> {
    let mounts = |spec: &ServiceSpec| spec.volumes.iter().any(|mount| may_use(mount, &volume.name));
    state
        .services()
        .filter(move |it| !it.removing && newest(it).is_some_and(mounts))
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::{TaskState, TaskStatus, VolumeMount};

    use super::super::object::{Stored as _, find};
    use super::super::testing::{applied, image, node, plan, refused, service, state, task, volume};
    use super::*;

    /// What it comes to that somebody removes the volume of this name.
    fn removed(state: &State, name: &str, force: bool) -> Result<Plan, Status> {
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
    fn the_key_of_a_volume_comes_and_goes_with_it() {
        let mut state = state([]);
        let request = CreateVolumeRequest {
            request_id: vec![5; 16],
            volume_id: vec![9; 16],
            name: "data".into(),
            size_bytes: 1 << 30,
            ..Default::default()
        };
        let decided = plan(create(&state, &request, key).expect("planned"));
        applied(&mut state, &[5; 16], decided);
        let secret = state.by_id::<Secret>(&[11; 16]).expect("made with it");
        let users = super::super::remove::users(&state, secret.key().expect("an id"));
        assert_eq!(users, ["volume data"]);
        let decided = plan(removed(&state, "data", true).expect("planned"));
        applied(&mut state, &[4; 16], decided);
        assert!(state.by_id::<Secret>(&[11; 16]).is_none());
    }

    #[test]
    fn a_volume_is_made_on_a_worker() {
        let mut state = state([node(4, "here", Role::Worker), node(5, "boss", Role::Manager)]);
        let request = |node: &str| CreateVolumeRequest {
            request_id: vec![5; 16],
            volume_id: vec![9; 16],
            name: "shop_db-data".into(),
            node: node.into(),
            ..Default::default()
        };
        let refusal = create(&state, &request("boss"), key).expect_err("a manager");
        refused(&refusal, Code::Invalid, "is no worker", "name a worker");
        let decided = plan(create(&state, &request("here"), key).expect("planned"));
        applied(&mut state, &[5; 16], decided);
        let made = find::<Volume>(&state, "shop_db-data").expect("there");
        assert_eq!(made.node_id, [4; 16]);
        let tiny = CreateVolumeRequest {
            volume_id: vec![8; 16],
            size_bytes: 1 << 20,
            ..request("here")
        };
        let refusal = create(&state, &tiny, key).expect_err("no file system fits");
        refused(&refusal, Code::OverLimit, "16 MiB", "limit");
        let odd = CreateVolumeRequest {
            volume_id: vec![8; 16],
            name: "../x".into(),
            ..request("")
        };
        refused(
            &create(&state, &odd, key).expect_err("a path"),
            Code::BadField,
            "'../x'",
            "letters",
        );
    }

    #[test]
    fn what_a_service_may_use_is_not_removed() {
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
            let refusal = removed(&state, name, true).expect_err(name);
            refused(&refusal, Code::InUse, by, "first");
        }
        let decided = plan(removed(&state, "data-x", false).expect("planned"));
        applied(&mut state, &[4; 16], decided);
        let leaves = find::<Volume>(&state, "data-x").expect("until its node says so");
        assert!(leaves.removing);
        assert!(removed(&state, "data-x", false).is_ok_and(|it| it.changes.is_empty()));
        let decided = plan(removed(&state, "data-x", true).expect("by force"));
        applied(&mut state, &[6; 16], decided);
        assert!(find::<Volume>(&state, "data-x").is_err());
    }
}
