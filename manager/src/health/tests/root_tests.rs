use super::*;
use crate::ca::{rotation, trust};

/// Returns a cluster with a root CA whose key a former manager could decrypt.
fn exposed() -> Observation {
    let mut observed = Observation::healthy();
    observed.edit_cluster(|cluster| {
        let root = NewRootCa::generate(cluster, START_MS).expect("random");
        cluster.root_certificate = root.root().to_vec();
        cluster.root_exposed = true;
    });
    observed
}

/// Returns the cause of the condition `RootRotationBlocked`, which must be critical.
fn blockage(observed: &Observation) -> Option<String> {
    let mut conditions = observed.conditions().into_iter();
    let found = conditions.find(|condition| condition.code == "RootRotationBlocked")?;
    assert_eq!(found.severity(), Critical);
    Some(found.cause)
}

#[test]
fn exposed_root_that_waits_for_an_absent_manager_is_critical_and_shown_as_due() {
    let mut observed = exposed();
    observed.add(Node {
        id: id("m4"),
        name: "m4".to_owned(),
        role: Role::Manager.into(),
        issuer: vec![7; 32],
        ..Default::default()
    });
    let wait = "manager m4 has missed the last rotation; start it, or remove it";
    assert_eq!(blockage(&observed).as_deref(), Some(wait));
    let status = rotation::status(&observed.state, Vec::new(), START_MS);
    assert_eq!((status.due_at, status.paused.as_str()), (START_MS, wait));

    let root = &observed.state.cluster().expect("a cluster").root_certificate;
    let issuer = trust::key_id(root).expect("a root").to_wire();
    observed.edit(&id("m4"), |node: &mut Node| node.issuer = issuer);
    assert_eq!(blockage(&observed), None);
    let status = rotation::status(&observed.state, Vec::new(), START_MS);
    assert!(status.is_automatic && status.paused.is_empty());
}

#[test]
fn absent_manager_leaves_the_next_rotation_automatic_until_it_is_due() {
    let mut observed = exposed();
    observed.edit_cluster(|cluster| cluster.root_exposed = false);
    observed.add(Node {
        id: id("m4"),
        name: "m4".to_owned(),
        role: Role::Manager.into(),
        issuer: vec![7; 32],
        ..Default::default()
    });
    let early = rotation::status(&observed.state, Vec::new(), START_MS);
    assert!(early.is_automatic && early.paused.is_empty());
    let due = rotation::status(&observed.state, Vec::new(), early.due_at);
    assert!(!due.is_automatic && due.paused.contains("m4"));
}

#[test]
fn exposed_root_is_critical_if_its_rotation_does_not_start_or_does_not_finish() {
    let mut observed = exposed();
    assert_eq!(blockage(&observed), None);
    observed.wait(10 * MINUTE_MS);
    assert!(blockage(&observed).is_some_and(|cause| cause.contains("not started")));

    observed.edit_cluster(|cluster| {
        cluster.root_exposed = false;
        cluster.rotation = Some(Rotation {
            exposed: true,
            started_at: START_MS + 10 * MINUTE_MS,
            ..Default::default()
        });
    });
    assert_eq!(blockage(&observed), None);
    observed.wait(2 * HOUR_MS);
    assert!(blockage(&observed).is_some_and(|cause| cause.contains("not finished")));
}
