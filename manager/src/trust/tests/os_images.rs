//! Tests of the OS images that groups may use.

use bulkhead_proto::wire::{
    Change, Group, GroupSpec, Instance, InstancePhase, InstanceTemplate, JoinToken, NodeDescription, OsImage,
    OsReport, PendingJoin, Role,
};
use bulkhead_raft::state::{create, delete};

use super::*;
use crate::ca::admission::{self, AdmissionError};
use crate::trust::os_images::{admit_groups, check_instance};

fn template(descriptor: &[u8]) -> InstanceTemplate {
    let image = OsImage {
        name: "demo".into(),
        digest: Digest::of(descriptor).as_bytes().to_vec(),
    };
    InstanceTemplate {
        image: Some(image),
        ..Default::default()
    }
}

fn group(template: InstanceTemplate, previous_template: Option<InstanceTemplate>) -> Group {
    let spec = GroupSpec {
        template: Some(template),
        ..Default::default()
    };
    Group {
        id: vec![1; 16],
        name: "workers".into(),
        spec: Some(spec),
        previous_template,
        ..Default::default()
    }
}

fn instance(template: InstanceTemplate) -> Instance {
    Instance {
        id: vec![2; 16],
        name: "workers-a".into(),
        group_id: vec![1; 16],
        phase: InstancePhase::Starting.into(),
        template: Some(template),
        ..Default::default()
    }
}

fn target_path(descriptor: &[u8]) -> String {
    path::os_image("demo", Digest::of(descriptor))
}

impl TestCluster {
    /// Commits a change of a group as the control API does.
    fn commit_group(&mut self, change: Change) -> Result<(), Code> {
        let admitted = admit_groups(
            &self.state,
            std::slice::from_ref(&change),
            &self.ring,
            self.now_ms,
        );
        let mut step = admitted.map_err(|status| crate::status_error::code(&status).expect("a code"))?;
        step.changes.push(change);
        self.commit(step);
        Ok(())
    }

    /// Decides whether a node that reports `image` may join with a token for the instance `instance_id`.
    fn admit_node(&self, instance_id: &[u8], image: Option<OsImage>) -> Result<(), Code> {
        let join_token = JoinToken {
            id: vec![3; 16],
            role: Role::Worker.into(),
            instance_id: instance_id.to_vec(),
            expires_at: i64::MAX,
            ..Default::default()
        };
        let description = NodeDescription {
            os: Some(OsReport {
                image,
                ..Default::default()
            }),
            ..NodeDescription::of_this_release()
        };
        let applicant = PendingJoin {
            node_id: vec![4; 16],
            description: Some(description),
            ..Default::default()
        };
        let admitted = admission::approve(&self.state, &join_token, &applicant, self.now_ms);
        admitted.map(drop).map_err(|error: AdmissionError| error.code())
    }

    fn sign_os_image(&mut self, descriptor: &[u8]) {
        let request = self.request(&[1, 2], |editor| {
            editor.add_target(role::CLUSTER, &target_path(descriptor), Target::of(descriptor))
        });
        assert_eq!(self.submit(&admin(), &request), Ok(true));
    }

    fn revoke(&mut self, signers: &[u8], descriptor: &[u8]) {
        let request = self.request(signers, |editor| {
            let mut policy = editor.document(role::TARGETS)?.policy()?;
            policy.revoked.insert(Digest::of(descriptor).to_string());
            editor.set_policy(&policy)
        });
        assert_eq!(self.submit(&admin(), &request), Ok(true));
    }
}

#[test]
fn os_image_at_the_level_pinned_is_signed_for_as_long_as_it_is_used() {
    let mut cluster = TestCluster::new();
    let is_signed = |cluster: &TestCluster| [b"1", b"2"].map(|image| cluster.is_signed(&target_path(image)));
    assert_eq!(cluster.commit_group(create(group(template(b"1"), None))), Ok(()));
    assert_eq!(is_signed(&cluster), [Ok(true), Ok(false)]);

    let updated = group(template(b"2"), Some(template(b"1")));
    assert_eq!(cluster.commit_group(replace(updated)), Ok(()));
    cluster.maintain();
    assert_eq!(
        is_signed(&cluster),
        [Ok(true), Ok(true)],
        "a rollback needs the first"
    );

    let instance = instance(template(b"1"));
    cluster.commit_changes(vec![
        replace(group(template(b"2"), None)),
        create(instance.clone()),
    ]);
    cluster.maintain();
    assert_eq!(
        is_signed(&cluster),
        [Ok(true), Ok(true)],
        "an instance needs the first"
    );

    cluster.commit_changes(vec![delete(&instance)]);
    cluster.maintain();
    assert_eq!(is_signed(&cluster), [Ok(false), Ok(true)]);
}

#[test]
fn leader_signs_the_os_image_of_an_existing_group_only_at_the_level_pinned() {
    for is_pinned in [true, false] {
        let mut cluster = TestCluster::new();
        if !is_pinned {
            cluster.move_to_key_holders();
        }
        cluster.commit_changes(vec![create(group(template(b"1"), None))]);
        cluster.maintain();
        assert_eq!(cluster.is_signed(&target_path(b"1")), Ok(is_pinned));
    }
}

#[test]
fn group_above_the_level_pinned_is_denied_without_a_signed_os_image() {
    let mut cluster = TestCluster::new();
    cluster.move_to_key_holders();
    cluster.sign_os_image(b"1");
    for unsigned in [template(b"2"), InstanceTemplate::default()] {
        assert_eq!(
            cluster.commit_group(create(group(unsigned, None))),
            Err(Code::OsImageDenied)
        );
    }
    assert_eq!(cluster.commit_group(create(group(template(b"1"), None))), Ok(()));
}

#[test]
fn expired_signatures_deny_a_new_os_image_but_not_a_rollback() {
    let mut cluster = TestCluster::new();
    cluster.move_to_key_holders();
    for descriptor in [b"1", b"2", b"3"] {
        cluster.sign_os_image(descriptor);
    }
    cluster.commit_changes(vec![create(group(template(b"2"), Some(template(b"1"))))]);
    cluster.now_ms += 100 * DAY;
    cluster.maintain();
    let results = [b"3", b"1"].map(|image| cluster.commit_group(replace(group(template(image), None))));
    assert_eq!(results, [Err(Code::OsImageDenied), Ok(())]);
}

#[test]
fn rollback_to_a_revoked_os_image_is_denied_but_scaling_is_not() {
    for signers in [&[][..], &[1, 2]] {
        let mut cluster = TestCluster::new();
        if !signers.is_empty() {
            cluster.move_to_key_holders();
            cluster.sign_os_image(b"1");
        }
        let mut current = group(template(b"2"), Some(template(b"1")));
        cluster.commit_changes(vec![create(current.clone())]);
        cluster.revoke(signers, b"1");
        cluster.revoke(signers, b"2");
        let rollback = replace(group(template(b"1"), None));
        assert_eq!(cluster.commit_group(rollback), Err(Code::OsImageDenied));
        current.spec.get_or_insert_default().size = 5;
        assert_eq!(cluster.commit_group(replace(current)), Ok(()));
    }
}

#[test]
fn node_of_an_instance_is_denied_unless_it_reports_the_image_of_its_template() {
    let mut cluster = TestCluster::new();
    let instance = instance(template(b"1"));
    cluster.commit_changes(vec![
        create(group(template(b"2"), None)),
        create(instance.clone()),
    ]);
    let reports = [template(b"1").image, template(b"2").image, None];
    let results = reports.map(|image| cluster.admit_node(&instance.id, image));
    assert_eq!(
        results,
        [Ok(()), Err(Code::OsImageDenied), Err(Code::OsImageDenied)]
    );
}

#[test]
fn node_that_reports_a_revoked_os_image_cannot_join_with_any_token() {
    let mut cluster = TestCluster::new();
    let instance = instance(template(b"1"));
    cluster.commit_changes(vec![
        create(group(template(b"1"), None)),
        create(instance.clone()),
    ]);
    cluster.revoke(&[], b"1");
    for instance_id in [&instance.id[..], &[]] {
        assert_eq!(
            cluster.admit_node(instance_id, template(b"1").image),
            Err(Code::OsImageDenied)
        );
    }
    assert_eq!(cluster.admit_node(&[], template(b"2").image), Ok(()));
}

#[test]
fn instance_with_a_revoked_os_image_cannot_be_claimed() {
    let mut cluster = TestCluster::new();
    cluster.revoke(&[], b"1");
    let denials = [b"1", b"2"].map(|image| {
        let denial = check_instance(&cluster.state, &instance(template(image))).err();
        denial.as_ref().and_then(crate::status_error::code)
    });
    assert_eq!(denials, [Some(Code::OsImageDenied), None]);
}
