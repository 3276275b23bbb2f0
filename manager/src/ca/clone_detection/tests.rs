use super::*;
use bulkhead_identity::CertificateSubject;
use bulkhead_identity::x509::authority::CertificateAuthority;
use bulkhead_proto::wire::{Availability, NodeStatus, Role as WireRole};
use bulkhead_proto::{ClusterId, Role};
use bulkhead_raft::state::{State, create};

use crate::controllers::clone_alarms::{alarm, ended_alarms};
use crate::testing::{InitialCluster, apply, generate_key};

const AT: i64 = 1_700_000_000_000;
const HOUR: i64 = 3_600_000;
const NODE: NodeId = NodeId::from_bytes([5; 16]);

/// Returns test keys of one node, with certificates for these roles.
fn keys(roles: &[Role]) -> Vec<NodeKey> {
    let cluster = ClusterId::from_bytes([9; 16]);
    let authority = CertificateAuthority::generate(cluster, 0).expect("a root");
    let listed = roles.iter().map(|&role| {
        let (_, public) = generate_key();
        let subject = CertificateSubject {
            cluster,
            node: NODE,
            role,
        };
        NodeKey {
            certificate: authority.issue(&subject, &public, AT, AT + HOUR).expect("a leaf"),
            key_id: public.key_id().to_wire(),
            not_before: AT,
            not_after: AT + HOUR,
        }
    });
    listed.collect()
}

fn id(key: &NodeKey) -> KeyId {
    KeyId::try_from(key.key_id.as_slice()).expect("an id")
}

#[test]
fn first_use_of_a_new_node_key_revokes_the_nodes_older_keys() {
    const W: Role = Role::Worker;
    const M: Role = Role::Manager;
    const S: Role = Role::Standby;
    for (roles, used, want, what) in [
        (&[W][..], 0, &[][..], "its only key"),
        (
            &[W, W],
            0,
            &[],
            "the response may be lost, or the node stopped before saving the key",
        ),
        (&[W, W], 1, &[0], "the newer one is in use"),
        (&[W, W, W], 1, &[0], "a third key that has not been used yet"),
        (
            &[W, W, W],
            2,
            &[0, 1],
            "an older key that was never used is also superseded",
        ),
        (&[S, M], 1, &[], "a manager key does not supersede a standby key"),
        (
            &[S, M, S],
            2,
            &[0],
            "a standby key does not supersede a manager key",
        ),
        (&[M, M], 1, &[0], "a manager's"),
    ] {
        let listed = keys(roles);
        let mut record = Node {
            keys: listed.clone(),
            ..Default::default()
        };
        mark_key_in_use(&mut record, id(&listed[used]), AT);
        let got: Vec<&[u8]> = record.superseded.iter().map(|key| &key.key_id[..]).collect();
        let want: Vec<&[u8]> = want.iter().map(|&n: &usize| &listed[n].key_id[..]).collect();
        assert_eq!(got, want, "{what}");
        assert_eq!(record.keys, listed, "open connections stay authorized: {what}");
        // Seeing the key again changes nothing, so the record is not rewritten for each session.
        let once = record.clone();
        mark_key_in_use(&mut record, id(&listed[used]), AT + 1_000);
        assert_eq!(record, once, "{what}");
    }
}

#[test]
fn list_of_replaced_node_keys_has_a_size_limit() {
    let listed = keys(&[Role::Worker; 20]);
    let mut record = Node::default();
    for key in &listed {
        record.keys.drain(..record.keys.len().saturating_sub(1)); // as a renewal does
        record.keys.push(key.clone());
        mark_key_in_use(&mut record, id(key), AT);
        assert!(record.superseded.len() <= limits::MAX_SUPERSEDED_KEYS);
    }
    let newest: Vec<&[u8]> = record.superseded.iter().map(|key| &key.key_id[..]).collect();
    let want: Vec<&[u8]> = listed[11..19].iter().map(|key| &key.key_id[..]).collect();
    assert_eq!(newest, want);
}

#[test]
fn key_that_was_replaced_while_the_clock_was_ahead_does_not_work_again_at_that_time() {
    let listed = keys(&[Role::Worker; 3]);
    let mut record = Node {
        keys: listed.clone(),
        ..Default::default()
    };
    mark_key_in_use(&mut record, id(&listed[1]), AT + 8 * HOUR);
    mark_key_in_use(&mut record, id(&listed[2]), AT);
    let first = superseded(&record, id(&listed[0])).expect("replaced");
    assert!(is_clone(first, AT + HOUR));
}

#[test]
fn key_that_is_replaced_years_after_its_expiry_stays_superseded() {
    let listed = keys(&[Role::Worker; 2]);
    let mut record = Node {
        keys: listed.clone(),
        ..Default::default()
    };
    mark_key_in_use(&mut record, id(&listed[1]), AT + 100_000 * HOUR);
    assert!(superseded(&record, id(&listed[0])).is_some());
}

#[test]
fn use_of_a_replaced_node_key_raises_a_clone_alarm_only_after_the_grace_period() {
    let grace = millis(limits::SUPERSEDED_GRACE);
    let key = SupersededKey {
        at: AT,
        ..Default::default()
    };
    for (opened, clone, what) in [
        (AT - HOUR, false, "opened earlier"),
        (
            AT + grace,
            false,
            "opened at about the same time, by another manager's clock",
        ),
        (AT + grace + 1, true, "later"),
    ] {
        assert_eq!(is_clone(&key, opened), clone, "{what}");
    }
}

/// Returns a node that replaced its key at the time `AT`, and a report that the old key was used much later.
fn cloned(role: WireRole) -> (State, ClonedNodeReport) {
    let listed = keys(&[Role::Worker; 2]);
    let mut record = Node {
        id: NODE.to_wire(),
        name: "five".into(),
        keys: listed.clone(),
        envelope_key: vec![1; if role == WireRole::Manager { 32 } else { 0 }],
        ..Default::default()
    };
    record.set_role(role);
    record.set_status(NodeStatus::Ready);
    record.set_availability(Availability::Active);
    record.superseded.push(SupersededKey {
        key_id: listed[0].key_id.clone(),
        at: AT,
        until: AT + HOUR,
    });
    let mut initial = InitialCluster::new(AT);
    apply(&mut initial.state, 9, vec![create(record)]);
    let report = ClonedNodeReport {
        node: NODE,
        key: Some(id(&listed[0])),
        address: Some([10, 0, 0, 9].into()),
        opened_ms: AT + 2 * millis(limits::SUPERSEDED_GRACE),
    };
    (initial.state, report)
}

#[test]
fn outdated_disk_quarantines_a_worker_only_once_the_shared_key_is_replaced_or_expired() {
    for is_replaced in [true, false] {
        let (mut state, old_key) = cloned(WireRole::Worker);
        let old_disk = ClonedNodeReport {
            key: None,
            ..old_key.clone()
        };
        let step = alarm(&state, &old_disk, AT + 1).expect("a clone");
        apply(&mut state, 10, step.changes);
        assert_eq!(state.node(NODE).expect("there").quarantined_at, 0);
        assert_eq!(ended_alarms(&state, AT + HOUR).len(), 1);

        let step = if is_replaced {
            alarm(&state, &old_key, AT + 2)
        } else {
            alarm(&state, &old_disk, AT + HOUR + 1)
        };
        apply(&mut state, 11, step.expect("a quarantine").changes);
        let after = state.node(NODE).expect("there");
        assert!(after.quarantined_at != 0 && after.keys.is_empty());
        assert!(ended_alarms(&state, AT + 2 * HOUR).is_empty());
    }
}

#[test]
fn cloned_worker_is_quarantined_but_a_cloned_manager_only_raises_an_alarm() {
    for (role, quarantined) in [
        (WireRole::Worker, true),
        (WireRole::Standby, true),
        (WireRole::Manager, false),
    ] {
        let (mut state, report) = cloned(role);
        let before = state.node(NODE).expect("there").clone();
        let step = alarm(&state, &report, AT + HOUR).expect("a clone");
        apply(&mut state, 10, step.changes);
        let after = state.node(NODE).expect("the record stays");
        let recorded = after.clone_alarm.as_ref().expect("the clone is recorded");
        assert_eq!(
            (recorded.at, recorded.address.as_str(), recorded.key_id.as_slice()),
            (AT + HOUR, "10.0.0.9", before.keys[0].key_id.as_slice())
        );
        assert_eq!(after.quarantined_at != 0, quarantined, "{role:?}");
        assert_eq!(after.keys.is_empty(), quarantined, "{role:?}");
        if !quarantined {
            assert_eq!(
                (&after.keys, &after.envelope_key),
                (&before.keys, &before.envelope_key)
            );
        }
        // Further requests from any address produce no second record for the node.
        let elsewhere = ClonedNodeReport {
            address: Some([10, 0, 0, 10].into()),
            opened_ms: report.opened_ms + HOUR,
            ..report
        };
        assert_eq!(alarm(&state, &elsewhere, AT + 2 * HOUR), None, "{role:?}");
    }
}

#[test]
fn report_of_a_copied_node_key_is_ignored_unless_the_cluster_state_confirms_it() {
    let (state, report) = cloned(WireRole::Worker);
    let raises_alarm = |state: &State, report: ClonedNodeReport| alarm(state, &report, AT + HOUR).is_some();
    assert!(raises_alarm(&state, report.clone()));
    for (what, report) in [
        (
            "an earlier connection",
            ClonedNodeReport {
                opened_ms: AT,
                ..report.clone()
            },
        ),
        (
            "a key that is in use",
            ClonedNodeReport {
                key: Some(id(&state.node(NODE).expect("there").keys[1])),
                ..report.clone()
            },
        ),
        (
            "an unknown key",
            ClonedNodeReport {
                key: Some(KeyId::from_bytes([1; 32])),
                ..report.clone()
            },
        ),
        (
            "a removed node",
            ClonedNodeReport {
                node: NodeId::from_bytes([6; 16]),
                ..report.clone()
            },
        ),
    ] {
        assert!(!raises_alarm(&state, report), "{what}");
    }
    let (state, report) = cloned(WireRole::User);
    assert!(!raises_alarm(&state, report), "an administrator's");
}
