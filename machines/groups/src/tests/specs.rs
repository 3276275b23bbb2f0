//! Validation, commits and rollbacks.

use bulkhead_proto::wire::{GroupSpec, GroupUpdatePolicy, Label, Role, UpdateState};

use super::{spec, template};
use crate::{commit, new_group, rollback, scale, validate};

fn with_image(version: u8) -> GroupSpec {
    GroupSpec {
        template: template(version),
        ..spec(Role::Worker, 2)
    }
}

#[test]
fn invalid_spec_gets_all_its_errors() {
    let mut invalid = spec(Role::Manager, 0);
    invalid.update = Some(GroupUpdatePolicy {
        batch_size: 2,
        stop_first: true,
        ..Default::default()
    });
    invalid.max_age_ms = 1;
    invalid.template.get_or_insert_default().labels.push(Label {
        key: "tier".into(),
        value: "\x1b".into(),
    });
    let errors = validate("Managers", &invalid).expect_err("invalid");
    let fields: Vec<_> = errors.iter().map(|error| error.field.as_str()).collect();
    assert_eq!(
        fields,
        [
            "name",
            "size",
            "update.batch_size",
            "update.order",
            "max_age",
            "labels.tier"
        ]
    );
}

#[test]
fn identical_commit_changes_nothing_unless_the_update_is_paused() {
    let group = new_group([1; 16], "workers", &with_image(1));
    assert_eq!(commit(&group, &with_image(1), 5).as_ref(), Ok(&group));
    let updating = commit(&group, &with_image(2), 5).expect("valid");
    assert_eq!(commit(&updating, &with_image(2), 6).as_ref(), Ok(&updating));
    let mut paused = updating.clone();
    paused
        .update
        .get_or_insert_default()
        .set_state(UpdateState::Paused);
    assert_eq!(scale(&paused, 2).as_ref(), Ok(&paused));
    assert_eq!(commit(&paused, &with_image(2), 5), Ok(updating));
}

#[test]
fn rollback_skips_the_template_of_an_unfinished_update() {
    let group = new_group([1; 16], "workers", &with_image(1));
    assert!(rollback(&group, 5).is_err());
    let second = commit(&group, &with_image(2), 5).expect("valid");
    let third = commit(&second, &with_image(3), 6).expect("valid");
    assert_eq!(rollback(&third, 7).expect("a previous template").spec, group.spec);
}

#[test]
fn commit_with_another_role_is_rejected() {
    let group = new_group([1; 16], "workers", &with_image(1));
    let errors = commit(&group, &spec(Role::Manager, 1), 5).expect_err("another role");
    assert_eq!(errors[0].field, "role");
}
