//! Tests of the requests that ask for two copies of a volume.

use bulkhead_proto::wire::{
    HeldVolume, MoveVolumeRequest, Node, NodeDescription, NodeStatus, Replication, Role, StackVolume,
};

use super::*;
use crate::api::control::storage::volumes::request_move;

const GIB: u64 = 1 << 30;

/// Returns a cluster with the workers `w1` to `w3`, of which the first `able` can replicate.
fn cluster(able: u8, other: Option<Object>) -> State {
    let worker = |number: u8| {
        Node {
            id: vec![40 + number; 16],
            name: format!("w{number}"),
            role: Role::Worker.into(),
            status: NodeStatus::Ready.into(),
            description: Some(NodeDescription {
                can_replicate: number <= able,
                replication_error: if number <= able { "" } else { "no DRBD" }.into(),
                ..Default::default()
            }),
            ..Default::default()
        }
        .into_object()
    };
    state((1..=3).map(worker).chain([image(1, "web:1")]).chain(other))
}

/// Returns a request for one service that mounts a volume for each number of copies.
fn with_copies(id: u8, copies: &[u32]) -> DeployStackRequest {
    let mut wanted = request(id, vec![spec("db", &[])]);
    for (index, &replicas) in copies.iter().enumerate() {
        let name = format!("shop_v{index}");
        wanted.services[0].volumes.push(VolumeMount {
            source: name.clone(),
            path: format!("/v{index}"),
            ..Default::default()
        });
        wanted.volumes.push(StackVolume {
            name,
            size_bytes: GIB,
            replicas,
        });
    }
    wanted
}

fn problems(state: &State, mut wanted: DeployStackRequest) -> String {
    wanted.dry_run = true;
    let planned =
        deploy_as(&user(UserRole::Deployer), state, &wanted).expect("a dry run collects its errors");
    planned
        .problems
        .into_iter()
        .map(|problem| problem.message)
        .collect()
}

#[test]
fn plan_says_why_a_volume_cannot_have_two_copies() {
    for (able, copies, expected) in [
        (0, &[2][..], "no worker can store one; w1, w2, w3: "),
        (1, &[2], "only w1 can store one; w2, w3: "),
        (1, &[2], "no DRBD"),
        (3, &[3], "1 or 2 copies"),
        (3, &[2, 1], "its volume at /v1 is on one node"),
    ] {
        let found = problems(&cluster(able, None), with_copies(1, copies));
        assert!(found.contains(expected), "{expected}: {found}");
    }
    assert_eq!(problems(&cluster(2, None), with_copies(1, &[2, 2])), "");
}

#[test]
fn number_of_copies_changes_only_if_the_file_gives_one() {
    let mut state = cluster(2, None);
    for (id, declared, stored) in [(1, 1, 0), (2, 2, 2), (3, 0, 2), (4, 1, 0)] {
        let mut wanted = with_copies(id, &[declared]);
        wanted.volumes[0].size_bytes *= u64::from(id);
        commit(&mut state, &wanted);
        let volume = find::<Volume>(&state, "shop_v0").expect("created");
        assert_eq!(
            (volume.replicas, volume.size_bytes),
            (stored, GIB * u64::from(id))
        );
    }
}

#[test]
fn replication_that_was_given_up_is_retried_or_withdrawn_by_a_deployment() {
    for (declared, is_cleared) in [(0, false), (1, true), (2, true)] {
        let mut state = cluster(2, None);
        commit(&mut state, &with_copies(1, &[2]));
        let volume = find::<Volume>(&state, "shop_v0").expect("created");
        let step = crate::plan::AtomicChangeSet::editing(volume, |volume| {
            volume.replication_error = "no space".into()
        });
        crate::testing::objects::apply_changes(&mut state, &[90; 16], step);
        commit(&mut state, &with_copies(2, &[declared]));
        let volume = find::<Volume>(&state, "shop_v0").expect("created");
        assert_eq!(volume.replication_error.is_empty(), is_cleared, "{declared}");
    }
}

#[test]
fn second_copy_counts_toward_the_disk_limit() {
    let stack = Stack {
        id: vec![50; 16],
        name: "shop".into(),
        limits: Some(StackLimits {
            disk_bytes: Some(GIB * 3 / 2),
            ..Default::default()
        }),
        ..Default::default()
    };
    let mut state = cluster(2, Some(stack.into_object()));
    commit(&mut state, &with_copies(1, &[1]));
    assert!(problems(&state, with_copies(2, &[2])).contains("the limit is"));
    for (count, is_rejected) in [(16, false), (17, true)] {
        let found = problems(&state, with_copies(3, &vec![2; count]));
        assert_eq!(found.contains("16 replicated volumes"), is_rejected, "{found}");
    }
}

#[test]
fn data_loss_is_accepted_only_for_a_node_with_a_copy() {
    let volume = Volume {
        id: vec![20; 16],
        name: "data".into(),
        node_id: vec![41; 16],
        size_bytes: GIB,
        replicas: 2,
        replication: Some(Box::new(Replication {
            secondary_id: vec![42; 16],
            ..Default::default()
        })),
        ..Default::default()
    };
    let state = cluster(3, Some(volume.into_object()));
    for (node, is_stored) in [("w1", true), ("w2", true), ("w3", false), ("", false)] {
        let forced = MoveVolumeRequest {
            request_id: vec![7; 16],
            selector: "data".into(),
            node: node.into(),
            accept_data_loss: true,
            ..Default::default()
        };
        let planned = request_move(&state, &UserAccess::admin("root"), &forced);
        assert_eq!(
            planned.is_ok_and(|plan| plan.changes.len() == 1),
            is_stored,
            "{node}"
        );
    }
}

#[test]
fn data_loss_is_not_accepted_for_a_volume_with_one_copy() {
    let mut state = cluster(2, None);
    commit(&mut state, &with_copies(1, &[1]));
    let forced = MoveVolumeRequest {
        request_id: vec![7; 16],
        selector: "shop_v0".into(),
        node: "w1".into(),
        accept_data_loss: true,
        ..Default::default()
    };
    let planned = request_move(&state, &UserAccess::admin("root"), &forced);
    assert!(planned.is_err_and(|error| error.message().contains("is not replicated")));
}

/// Gives `shop_v0` a record without a secondary, with `w1` as its primary.
fn start_replication(state: &mut State) {
    let volume = find::<Volume>(state, "shop_v0").expect("created");
    let step = crate::plan::AtomicChangeSet::editing(volume, |volume| {
        volume.node_id = vec![41; 16];
        bulkhead_replication::leader::start(volume, 1);
    });
    crate::testing::objects::apply_changes(state, &[90; 16], step);
}

#[test]
fn unknown_copy_counts_as_the_second_one_and_only_an_administrator_promotes_it() {
    let mut state = cluster(2, None);
    commit(&mut state, &with_copies(1, &[1]));
    let held = HeldVolume {
        id: find::<Volume>(&state, "shop_v0").expect("created").id.clone(),
        ..Default::default()
    };
    let holder = find::<Node>(&state, "w2").expect("created");
    let step = crate::plan::AtomicChangeSet::editing(holder, |node| node.unknown_volumes = vec![held]);
    crate::testing::objects::apply_changes(&mut state, &[91; 16], step);
    assert_eq!(problems(&state, with_copies(2, &[2])), "");

    start_replication(&mut state);
    let (admin, deployer) = (UserAccess::admin("root"), user(UserRole::Deployer));
    for (access, node, is_allowed) in [
        (&deployer, "w1", true),
        (&deployer, "w2", false),
        (&admin, "w2", true),
    ] {
        let forced = MoveVolumeRequest {
            request_id: vec![7; 16],
            selector: "shop_v0".into(),
            node: node.into(),
            accept_data_loss: true,
            ..Default::default()
        };
        assert_eq!(
            request_move(&state, access, &forced).is_ok(),
            is_allowed,
            "{node}"
        );
    }
}

#[test]
fn space_of_a_working_copy_cannot_be_abandoned() {
    use crate::api::control::storage::volumes::remove;
    let mut volume = Volume {
        id: vec![20; 16],
        name: "data".into(),
        node_id: vec![41; 16],
        size_bytes: 2 * GIB,
        ..Default::default()
    };
    volume.growth.get_or_insert_default().from_bytes = GIB;
    let record = volume.replication.get_or_insert_default();
    record.secondary_id = vec![42; 16];
    record.secondary_status.get_or_insert_default();
    let state = cluster(2, Some(volume.clone().into_object()));
    assert!(remove(&state, &volume, true).is_err());
    assert!(remove(&state, &volume, false).is_ok());

    assert!(crate::volumes::growth::request(&state, &volume, GIB, 1).is_err());
    volume.growth.get_or_insert_default().error = "no space".into();
    assert!(crate::volumes::growth::request(&state, &volume, GIB, 1).is_ok());
}
