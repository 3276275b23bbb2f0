//! Tests of the conditions of releases and feature versions.

use super::*;

#[test]
fn raising_the_feature_version_is_advised_once_every_node_supports_it() {
    let mut cluster = Observation::at_feature_version(1);
    cluster
        .describe("w1", |about| about.feature_version = 1)
        .expect(&[])
        .describe("w1", |about| about.feature_version = FEATURE_VERSION)
        .expect(&[("FeatureVersionRaisable", Advice)]);
    let command = format!("bulkhead cluster update --feature-version {FEATURE_VERSION}");
    assert_eq!(cluster.conditions()[0].command, command);
}

#[test]
fn node_that_was_rolled_back_after_the_feature_version_was_raised_is_a_warning() {
    let mut cluster = Observation::healthy();
    cluster
        .describe("w1", |about| about.feature_version = 1)
        .expect(&[("NodeTooOld", Warning)]);
    assert_eq!(cluster.conditions()[0].name, "w1");
}

#[test]
fn only_consecutive_minor_releases_are_a_supported_version_skew() {
    for (list, is_supported) in [
        ("0.1.0 0.1.7", true),
        ("0.9.3 0.10.0", true),
        ("0.9.3 1.0.0", true),
        ("0.1.0 unknown", true),
        ("0.1.0 0.2.0 0.3.0", false),
        ("0.9.0 1.1.0", false),
        ("1.0.0 3.0.0", false),
    ] {
        assert_eq!(
            cluster::version_skew(list.split(' ')).is_none(),
            is_supported,
            "{list}"
        );
    }
}
