//! Scenarios for what the exhaustive [`model`] does not cover: hostile reports, a user's requests, and which node wins.

mod cluster;
mod drbd;
mod model;

use bulkhead_proto::wire::{
    CopyDisk, CopyLink, CopyRole, CopyTransition, ReplicationRequest, ReplicationState, VolumeGrowth,
    VolumeMove,
};

use crate::leader::{self, Situation};
use crate::{LocalCopy, Step, may_grow, next_step, order_for};
use cluster::{CALM, Cluster, Event, IDS};

const ALL: &[usize] = &[0, 1, 2];
const PRIMARY_DOWN: Situation = Situation {
    is_primary_up: false,
    ..CALM
};

/// Runs `nodes` until `is_done`, or until nothing changes. The other nodes do not reach the managers.
fn run_until(cluster: &mut Cluster, nodes: &[usize], is_done: impl Fn(&Cluster) -> bool) {
    for _ in 0..50 {
        let before = cluster.clone();
        for &node in nodes {
            let record = cluster.record.as_deref();
            let is_secondary = |node: &usize| record.is_some_and(|record| record.secondary_id == IDS[*node]);
            cluster.apply(Event::Arbitrate(Situation {
                is_primary_up: nodes.contains(&cluster.primary),
                is_secondary_up: nodes.iter().any(is_secondary),
                ..CALM
            }));
            for event in [Event::Learn, Event::Act, Event::Handshake, Event::FinishSync] {
                cluster.apply(event(node));
                cluster.renumber();
                if is_done(cluster) {
                    return;
                }
            }
        }
        if *cluster == before {
            return;
        }
    }
    panic!("the cluster does not settle: {cluster:?}");
}

fn run(cluster: &mut Cluster, nodes: &[usize]) {
    run_until(cluster, nodes, |_| false);
}

fn in_sync() -> Cluster {
    let mut cluster = Cluster::new();
    run(&mut cluster, ALL);
    assert!(cluster.is_healthy());
    cluster
}

/// Returns a cluster whose node 0 has written alone, and has then lost power.
fn with_stale_secondary() -> Cluster {
    let mut cluster = in_sync();
    cluster.apply(Event::PowerCut(1));
    run(&mut cluster, &[0]);
    assert_eq!(cluster.hosts.write(), Ok(()));
    cluster.apply(Event::PowerCut(0));
    cluster
}

fn writers(cluster: &Cluster) -> [bool; 3] {
    cluster.hosts.0.map(|host| host.is_promoted && !host.is_frozen)
}

fn copies(cluster: &Cluster) -> [bool; 3] {
    cluster.hosts.0.map(|host| host.has_metadata)
}

#[test]
fn either_node_continues_without_the_other() {
    for (lost, survivor) in [(0, 1), (1, 0)] {
        let mut cluster = in_sync();
        cluster.apply(Event::PowerCut(lost));
        run(&mut cluster, &[survivor]);
        assert!(writers(&cluster)[survivor]);
        run(&mut cluster, ALL);
        assert!(cluster.is_healthy());
        assert_eq!(cluster.primary, survivor);
    }
}

#[test]
fn primary_that_reboots_or_loses_its_disk_is_replaced() {
    for fault in [Event::PowerCut(0), Event::DiskError(0)] {
        let mut cluster = in_sync();
        cluster.apply(fault);
        run(&mut cluster, ALL);
        assert_eq!(writers(&cluster), [false, true, false], "{fault:?}");
    }
}

#[test]
fn primary_that_reboots_before_its_secondary_has_caught_up_needs_no_link() {
    for has_connected in [false, true] {
        let mut cluster = with_stale_secondary();
        run_until(&mut cluster, ALL, |cluster| {
            cluster.record().state() == ReplicationState::Joining
                && cluster.hosts.0[0].peer.is_some() == has_connected
        });
        cluster.apply(Event::PowerCut(0));
        for node in [0, 1].repeat(10) {
            for event in [Event::Arbitrate(CALM), Event::Learn(node), Event::Act(node)] {
                cluster.apply(event);
                cluster.renumber();
                assert_ne!(
                    cluster.plan(1),
                    Step::Seal,
                    "a sealed target would get a full copy"
                );
            }
        }
        assert_eq!(writers(&cluster), [true, false, false]);
        assert_eq!(cluster.hosts.write(), Ok(()));
    }
}

#[test]
fn hung_disk_causes_a_failover() {
    let mut cluster = in_sync();
    let mut report = cluster.report(0, CopyTransition::None);
    report.observation.get_or_insert_default().is_disk_hung = true;
    cluster.submit(0, &report);
    cluster.apply(Event::Arbitrate(CALM));
    assert_eq!(cluster.record().request(), ReplicationRequest::Failover);
}

#[test]
fn handover_demotes_the_primary_first() {
    let mut cluster = in_sync();
    cluster.apply(Event::Arbitrate(Situation {
        wants_handover: true,
        ..CALM
    }));
    for event in [Event::Learn(0), Event::Act(0), Event::Act(0)] {
        cluster.apply(event);
    }
    assert_eq!(writers(&cluster), [false; 3]);
    run(&mut cluster, ALL);
    assert_eq!(writers(&cluster), [false, true, false]);
}

#[test]
fn connection_returns_without_a_quorum_only_when_in_sync() {
    let mut joining = Cluster::new();
    run_until(&mut joining, ALL, |cluster| cluster.hosts.0[0].peer.is_some());
    for (mut cluster, peer) in [(in_sync(), Some(1)), (joining, None)] {
        cluster.apply(Event::LinkLoss(0));
        assert_eq!(cluster.plan(0), Step::Request(CopyTransition::PeerLost));
        cluster.apply(Event::Handshake(0));
        assert_eq!(cluster.hosts.0[0].peer, peer);
    }
}

#[test]
fn sealed_secondary_stays_out_after_the_failover_is_withdrawn() {
    let mut cluster = in_sync();
    let withdraw = Event::Arbitrate(Situation {
        may_fail_over: false,
        ..CALM
    });
    for event in [
        Event::Arbitrate(PRIMARY_DOWN),
        Event::Learn(1),
        Event::Act(1),
        withdraw,
        Event::Learn(1),
        Event::Act(1),
    ] {
        cluster.apply(event);
    }
    assert_eq!(cluster.hosts.0[1].link, CopyLink::Sealed);
}

#[test]
fn only_the_primary_changes_the_record_unasked() {
    for transition in (0..).map_while(|number| CopyTransition::try_from(number).ok()) {
        for sender in [1, 2] {
            let mut cluster = in_sync();
            let mut report = cluster.report(1, transition);
            report
                .observation
                .get_or_insert_default()
                .set_link(CopyLink::Sealed);
            cluster.submit(sender, &report);
            assert_eq!(
                (cluster.primary, cluster.record().epoch),
                (0, report.epoch),
                "{transition:?}"
            );
        }
    }
}

#[test]
fn report_from_an_earlier_epoch_changes_nothing() {
    let mut cluster = in_sync();
    let mut report = cluster.report(0, CopyTransition::PeerLost);
    report.epoch -= 1;
    cluster.submit(0, &report);
    assert_eq!(cluster, in_sync());
}

#[test]
fn reported_error_is_escaped_and_truncated() {
    let mut cluster = in_sync();
    let mut report = cluster.report(1, CopyTransition::None);
    report.error = "\x1b[2J".repeat(1000);
    cluster.submit(1, &report);
    let error = &cluster
        .record()
        .secondary_status
        .as_ref()
        .expect("a status")
        .error;
    assert_eq!(error.len(), bulkhead_proto::limits::MAX_REASON_CHARS);
    assert!(!error.contains('\x1b'));
}

#[test]
fn stale_copy_is_kept_and_promoted_only_with_consent() {
    for is_former in [false, true] {
        let mut cluster = with_stale_secondary();
        if is_former {
            cluster.apply(Event::SetSecondary(2));
        }
        run(&mut cluster, &[1, 2]);
        assert_eq!(writers(&cluster), [false; 3]);
        assert_ne!(cluster.hosts.0[1].disk, CopyDisk::Inconsistent);
        cluster.edit(|volume| leader::accept_data_loss(volume, IDS[1]));
        run(&mut cluster, &[1, 2]);
        assert_eq!(writers(&cluster), [false, true, false]);
        assert!(cluster.record().needs_full_copy);
        run(&mut cluster, ALL);
        assert_eq!(cluster.record().state(), ReplicationState::InSync);
        assert_eq!(copies(&cluster), [true, true, false]);
    }
}

#[test]
fn restored_record_of_a_dissolved_volume_adopts_the_plain_volume_with_consent() {
    let mut cluster = in_sync();
    cluster.hosts = Cluster::new().hosts;
    cluster.apply(Event::Restore(1));
    run(&mut cluster, ALL);
    assert_eq!(copies(&cluster), [false; 3]);
    cluster.edit(|volume| leader::accept_data_loss(volume, IDS[0]));
    run(&mut cluster, ALL);
    assert!(cluster.is_healthy());
}

#[test]
fn restored_copies_recover_only_if_no_third_node_has_received_the_volume() {
    for (survivor, has_moved_on) in [(0, false), (1, false), (0, true), (1, true)] {
        let mut cluster = in_sync();
        let backup = cluster.record.clone();
        cluster.apply(Event::PowerCut(1 - survivor));
        run(&mut cluster, &[survivor]);
        if has_moved_on {
            cluster.apply(Event::SetSecondary(2));
            run(&mut cluster, &[survivor, 2]);
            cluster.apply(Event::PowerCut(survivor));
            run(&mut cluster, &[2]);
        }
        assert_eq!(cluster.hosts.write(), Ok(()));
        for &node in ALL {
            cluster.apply(Event::PowerCut(node));
        }
        (cluster.primary, cluster.record) = (0, backup);
        cluster.edit(|volume| leader::after_restore(volume, 100));
        run(&mut cluster, &[0, 1]);
        assert_eq!(cluster.hosts.write(), Ok(()));
        assert_eq!(writers(&cluster), [!has_moved_on, false, false]);
    }
}

#[test]
fn offered_copy_that_never_reached_its_peer_is_promoted_with_consent() {
    let mut cluster = with_stale_secondary();
    run_until(&mut cluster, ALL, |cluster| {
        cluster.record().state() == ReplicationState::Joining
    });
    cluster.apply(Event::PowerCut(0));
    run(&mut cluster, &[1]);
    assert_eq!(writers(&cluster), [false; 3]);
    cluster.edit(|volume| leader::accept_data_loss(volume, IDS[1]));
    run(&mut cluster, &[1]);
    assert_eq!(writers(&cluster), [false, true, false]);
}

#[test]
fn node_without_a_copy_declines_a_forced_claim() {
    let mut cluster = in_sync();
    cluster.edit(|volume| leader::accept_data_loss(volume, IDS[2]));
    cluster.apply(Event::Learn(2));
    assert_eq!(cluster.plan(2), Step::Request(CopyTransition::Decline));
    let report = cluster.report(2, CopyTransition::Decline);
    cluster.edit(|volume| {
        volume.r#move = Some(VolumeMove::default());
        crate::apply_report(volume, cluster::reporter(2), &report, 0);
        assert!(volume.r#move.as_ref().is_some_and(|forced| !forced.is_active()));
    });
    assert!(cluster.is_healthy());
}

#[test]
fn primary_that_has_lost_its_files_does_not_create_an_empty_volume() {
    let mut cluster = with_stale_secondary();
    cluster.hosts.0[0] = drbd::Host::default();
    run(&mut cluster, ALL);
    assert_eq!(copies(&cluster), [false, true, false]);
}

#[test]
fn new_secondary_gets_a_full_copy_before_the_former_one_is_deleted() {
    let mut cluster = with_stale_secondary();
    cluster.apply(Event::SetSecondary(2));
    run_until(&mut cluster, ALL, |cluster| cluster.plan(2) != Step::Wait);
    assert_eq!(cluster.plan(2), Step::Offer { is_full_copy: true });
    run_until(&mut cluster, ALL, |cluster| !copies(cluster)[1]);
    assert!(cluster.is_healthy());
    assert_eq!(copies(&cluster), [true, false, true]);
}

#[test]
fn rejected_handshake_leads_to_a_full_copy_whichever_side_notices() {
    for (links, is_full_copy) in [
        ([CopyLink::Sealed, CopyLink::Spent], true),
        ([CopyLink::Spent, CopyLink::Sealed], true),
        ([CopyLink::Spent, CopyLink::Spent], false),
    ] {
        let mut cluster = Cluster::new();
        run_until(&mut cluster, ALL, |cluster| cluster.hosts.0[0].peer.is_some());
        cluster.apply(Event::LinkLoss(0));
        [cluster.hosts.0[0].link, cluster.hosts.0[1].link] = links;
        cluster.apply(Event::Act(0));
        run(&mut cluster, &[0]);
        cluster.apply(Event::Arbitrate(CALM));
        cluster.apply(Event::Learn(1));
        cluster.hosts.0[1].offered_epoch = Some(0); // the model has forgotten it
        assert_eq!(cluster.plan(1), Step::Offer { is_full_copy }, "{links:?}");
    }
}

#[test]
fn dissolving_keeps_the_data_of_the_primary() {
    let mut cluster = in_sync();
    cluster.edit(leader::dissolve);
    run_until(&mut cluster, ALL, |cluster| {
        cluster.record().state() == ReplicationState::Alone
    });
    cluster.edit(leader::dissolve);
    run(&mut cluster, ALL);
    assert_eq!((&cluster.record, copies(&cluster)), (&None, [false; 3]));
    assert_eq!(cluster.hosts.0.map(|host| host.has_writes), [true, false, false]);
}

#[test]
fn removal_remembers_a_copy_until_its_node_returns() {
    let mut cluster = in_sync();
    cluster.edit(leader::delete_copies);
    run(&mut cluster, &[0]);
    assert_eq!(
        (cluster.former_copies.len(), copies(&cluster)),
        (1, [false, true, false])
    );
    run(&mut cluster, ALL);
    assert_eq!((cluster.former_copies.len(), copies(&cluster)), (0, [false; 3]));
}

#[test]
fn secondary_grows_first_and_never_beyond_the_request() {
    in_sync().edit(|volume| {
        volume.size_bytes = 200;
        volume.growth = Some(VolumeGrowth::default());
        for (secondary_bytes, expected) in [(100, false), (200, true)] {
            let record = volume.replication.get_or_insert_default();
            record.primary_status.get_or_insert_default().size_bytes = u64::MAX;
            record.secondary_status.get_or_insert_default().size_bytes = secondary_bytes;
            assert_eq!(may_grow(volume), expected);
        }
        let order = order_for(volume, IDS[1]).expect("an order");
        assert_eq!((order.size_bytes, order.grown_bytes), (200, 200));
    });
}

#[test]
fn node_whose_trust_metadata_forbids_replication_leaves_its_peer() {
    for (cluster, node, role, expected) in [
        (Cluster::new(), 0, CopyRole::Primary, Step::Wait),
        (
            in_sync(),
            0,
            CopyRole::Primary,
            Step::Request(CopyTransition::PeerLost),
        ),
        (in_sync(), 1, CopyRole::Secondary, Step::Seal),
    ] {
        let local = LocalCopy {
            node_id: IDS[node],
            observation: &cluster.hosts.0[node].observe(),
            exists: true,
            offered_epoch: None,
            may_reconnect: true,
            may_replicate: false,
        };
        assert_eq!(next_step(cluster.record(), role, local), expected);
    }
}
