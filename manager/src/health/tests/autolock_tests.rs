//! Tests of the conditions of autolock.

use super::*;

#[test]
fn cluster_without_autolock_gets_advice_that_says_what_a_disk_reveals_and_what_autolock_costs() {
    let mut cluster = Observation::healthy();
    cluster
        .edit_cluster(|cluster| cluster.autolock = None)
        .expect(&[("AutolockOff", Advice)]);
    let advice = cluster.conditions().remove(0);
    assert!(advice.summary.contains("reveals every secret") && advice.cause.contains("waits"));
    assert_eq!(advice.command, "bulkhead cluster update --autolock on");
    for member in &mut cluster.members {
        member.has_host_key = true;
    }
    assert!(cluster.conditions()[0].cause.contains("unlock itself"));
}

#[test]
fn manager_without_a_tpm_is_named_if_only_the_others_are_locked() {
    let mut cluster = Observation::healthy();
    cluster.edit_cluster(|cluster| cluster.autolock.get_or_insert_default().only_with_host_key = true);
    for member in &mut cluster.members[1..] {
        member.unlock_key_generation = 1;
    }
    cluster.expect(&[("AutolockOff", Advice)]);
    assert!(cluster.conditions()[0].summary.contains("off on m1, so"));
    cluster.members[0].unlock_key_generation = 1;
    cluster.expect(&[]);
}

#[test]
fn manager_that_does_not_use_a_withheld_unlock_key_is_named() {
    let mut cluster = Observation::healthy();
    cluster.edit_cluster(|cluster| {
        cluster.autolock.get_or_insert_default().keys = vec![wire::SealedUnlockKey {
            generation: 1,
            ..Default::default()
        }];
    });
    for member in &mut cluster.members[1..] {
        member.unlock_key_generation = 1;
    }
    cluster.expect(&[("AutolockIncomplete", Warning)]);
    assert!(cluster.conditions()[0].summary.ends_with("on m1"));
    cluster.members[0].unlock_key_generation = 1;
    cluster.expect(&[]);
}
