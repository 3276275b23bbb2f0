//! Tests that no date and no length of absence locks a manager out.

use bulkhead_identity::enrollment::renewal;

use super::*;

const YEAR: i64 = 365 * 86_400_000;

#[test]
fn manager_certificate_outside_its_validity_is_accepted_and_renewed() {
    let (old, new) = (authority(), authority());
    let next = RootCertificate::from_der(new.root_der()).expect("a root");
    let chain = [CertificateDer::from(old.cross_sign(&next, NOW).expect("signed"))];
    let bundle = TrustBundle::from_ders(vec![old.root_der().to_vec()]).expect("a root");
    let own = certificate(&new);
    let leaf = CertificateDer::from(own.der());
    assert!(!renewal::is_due(&own, 0, NOW));
    for now_ms in [0, NOW - 8 * 3_600_000, NOW + YEAR, NOW + 30 * YEAR] {
        let now = UnixTime::since_unix_epoch(Duration::from_millis(now_ms.unsigned_abs()));
        assert_eq!(bundle.verify_member(&leaf, &chain, now).as_ref(), Ok(&own));
        assert!(bundle.verify_member(&leaf, &[], now).is_err(), "no chain");
        assert!(renewal::is_due(&own, u64::MAX, now_ms), "{now_ms}");
    }
}

#[test]
fn previous_root_ca_is_kept_until_every_manager_has_a_certificate_from_its_successor() {
    let (old, new) = (authority(), authority());
    let initial = Cluster {
        id: vec![9; 16],
        root_certificate: old.root_der().to_vec(),
        ..Default::default()
    };
    let ended = rotated(&initial, &old, &new, false);
    for (at, is_dropped) in [
        (NodeRotationProgress::Old, false),
        (NodeRotationProgress::Uses, true),
    ] {
        let manager = TestNode {
            role: Role::Manager,
            at,
            down: true,
        };
        let years_later = state(
            ended.clone(),
            &[manager],
            &id(new.root_der()),
            &id(old.root_der()),
        );
        let next = next_step(
            &years_later,
            &ended,
            NewRootSigningReadiness::Ready,
            ObservedTime::steady(NOW + 5 * YEAR),
        );
        assert_eq!(next.is_some(), is_dropped, "{at:?}");
    }
}

#[test]
fn clock_step_does_not_end_the_wait_of_a_rotation_for_its_nodes() {
    let roots = roots();
    let nodes = [
        (Role::Manager, NodeRotationProgress::Uses),
        (Role::Worker, NodeRotationProgress::Old),
    ];
    let nodes = nodes.map(|(role, at)| TestNode {
        role,
        at,
        down: false,
    });
    let (stepped_ms, wait_ms) = (NOW + YEAR, DEADLINE - NOW);
    for phase in [RotationPhase::Bundle, RotationPhase::Issue] {
        let started = cluster(&roots, Some(rotation(&roots, phase, b"cross")));
        let waiting = state(started.clone(), &nodes, &id(&roots.new), &id(&roots.old));
        for (elapsed_ms, is_due) in [(0, false), (wait_ms - 1, false), (wait_ms, true)] {
            let time = ObservedTime::new(stepped_ms + elapsed_ms, stepped_ms);
            let next = next_step(&waiting, &started, NewRootSigningReadiness::Ready, time);
            assert_eq!(next.is_some(), is_due, "{phase:?} {elapsed_ms}");
        }
    }
}
