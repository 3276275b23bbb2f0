//! Tests of the condition of a volume that a restored cluster does not know.

use super::*;
use crate::queries::id_text;

/// Returns a cluster in which `w1` has reported the unknown volume `shop_data`.
pub(super) fn with_unknown_volume(has_size: bool) -> Observation {
    let mut cluster = Observation::healthy();
    cluster.edit(&id("w1"), |node: &mut Node| {
        node.unknown_volumes.push(wire::HeldVolume {
            id: id("data"),
            name: "shop_data".into(),
            has_size,
        });
    });
    cluster
}

#[test]
fn unknown_volume_is_reported_with_its_command_until_it_is_listed() {
    let commands =
        |cluster: &Observation| Vec::from_iter(cluster.conditions().into_iter().map(|found| found.command));
    let volume = id_text(&id("data"));
    assert_eq!(
        commands(&with_unknown_volume(true)),
        [format!("bulkhead volume rm --node w1 {volume}")]
    );
    let mut cluster = with_unknown_volume(false);
    assert_eq!(
        commands(&cluster),
        [format!(
            "bulkhead volume create shop_data --node w1 --recover {volume} --stack shop"
        )]
    );
    assert!(
        evaluate(&cluster, &user(UserRole::Deployer, "bank"))
            .conditions
            .is_empty()
    );
    cluster.add(Volume {
        id: id("data"),
        name: "shop_data".into(),
        node_id: id("w1"),
        ..Default::default()
    });
    assert!(commands(&cluster).is_empty());
}

/// Returns a cluster in which `w1` could not grow the volume `shop_data`.
pub(super) fn with_failed_growth() -> Observation {
    let mut cluster = with_lost_volume();
    cluster.edit(&id("data"), |volume: &mut Volume| {
        volume.is_lost = false;
        volume.size_bytes = 1 << 30;
        volume.growth = Some(wire::VolumeGrowth {
            error: "the disk is full".into(),
            ..Default::default()
        });
    });
    cluster
}

/// Returns a cluster in which `w1` has lost the directory of the volume `shop_data`.
pub(super) fn with_lost_volume() -> Observation {
    let mut cluster = Observation::healthy();
    cluster.add(Volume {
        id: id("data"),
        name: "shop_data".into(),
        node_id: id("w1"),
        has_data: true,
        is_lost: true,
        ..Default::default()
    });
    cluster
}

#[test]
fn lost_volume_is_reported() {
    let conditions = with_lost_volume().conditions();
    assert_eq!(
        Vec::from_iter(conditions.into_iter().map(|found| found.code)),
        ["VolumeLost"]
    );
}

/// Returns a cluster whose volume `shop_data` was in sync on `w1` and `w2` when the nodes in `down` failed.
pub(super) fn with_replicated_volume(down: &[&str]) -> Observation {
    let mut cluster = with_lost_volume();
    cluster.edit(&id("data"), |volume: &mut Volume| {
        volume.is_lost = false;
        volume.size_bytes = 1 << 30;
        volume.replicas = 2;
        volume.replication = Some(Box::new(wire::Replication {
            state: wire::ReplicationState::InSync.into(),
            secondary_id: id("w2"),
            primary_status: Some(wire::CopyStatus {
                is_serving: true,
                ..Default::default()
            }),
            ..Default::default()
        }));
    });
    for name in ["w1", "w2"] {
        cluster.edit(&id(name), |node: &mut Node| {
            node.description.get_or_insert_default().can_replicate = true;
        });
    }
    for name in down {
        cluster.edit(&id(name), |node: &mut Node| {
            node.set_status(wire::NodeStatus::Down)
        });
    }
    cluster
}

#[test]
fn replicated_volume_on_a_dead_node_is_reported_although_its_record_is_in_sync() {
    for (down, expected) in [
        (&[][..], None),
        (&["w2"], Some("VolumeDegraded")),
        (&["w1", "w2"], Some("VolumeUnavailable")),
    ] {
        let conditions = with_replicated_volume(down).conditions();
        let found = conditions.iter().find(|found| found.name == "shop_data");
        assert_eq!(found.map(|found| found.code.as_str()), expected);
    }
}

#[test]
fn volume_that_is_not_replicated_yet_is_unavailable_without_its_node() {
    for (node, expected) in [
        ("w1", "VolumeDegraded"),
        ("w2", "VolumeUnavailable"),
        ("gone", "VolumeUnavailable"),
    ] {
        let mut cluster = with_replicated_volume(&["w2"]);
        cluster.edit(&id("data"), |volume: &mut Volume| {
            volume.replication = None;
            volume.node_id = id(node);
        });
        let conditions = cluster.conditions();
        let found = conditions.iter().find(|found| found.name == "shop_data");
        assert_eq!(found.map(|found| found.code.as_str()), Some(expected), "{node}");
    }
}
