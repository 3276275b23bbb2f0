//! The Docker driver.

use std::process::Command;

use bulkhead_os_protocol::image::ROOTFS_FILE;
use bulkhead_test_requirements::has_tool;
use serde_json::json;

use crate::support::{TOKEN, TestProvider, output};

fn provider(subnet: &str) -> Option<TestProvider> {
    has_tool("docker").then(|| TestProvider::new(|_| json!({"type": "docker", "subnet": subnet})))
}

fn docker(arguments: &[&str]) -> String {
    output(Command::new("docker").args(arguments))
}

/// Returns the ids of the cluster's objects of one kind.
fn objects(provider: &TestProvider, listing: &[&str]) -> String {
    let filter = format!("--filter=label=bulkhead-cluster={}", provider.cluster);
    docker(&[listing, &["--quiet", &filter]].concat())
}

fn assert_nothing_left(provider: &TestProvider) {
    for listing in [
        ["ps", "--all"],
        ["volume", "ls"],
        ["network", "ls"],
        ["images", "--all"],
    ] {
        assert_eq!(objects(provider, &listing), "", "{listing:?}");
    }
    provider.assert_no_files();
}

#[test]
#[ignore = "runs in `make test-full ONLY=groups`"]
fn driver_conforms_and_leaves_nothing() {
    let Some(provider) = provider("10.213.1.0/24") else {
        return;
    };
    assert_eq!(provider.broken_rule(), None);
    assert_nothing_left(&provider);
}

#[test]
#[ignore = "runs in `make test-full ONLY=groups`"]
fn killed_machine_restarts_and_its_token_is_not_in_docker_inspect() {
    let Some(mut provider) = provider("10.213.2.0/24") else {
        return;
    };
    provider
        .settings
        .extend([("memory", "128M"), ("cpus", "0.5")].map(|(key, value)| (key.into(), value.into())));
    provider.check_restart(|| {
        let container = objects(&provider, &["ps"]);
        assert!(!docker(&["inspect", &container]).contains(TOKEN));
        let format = "--format={{.HostConfig.Memory}} {{.HostConfig.CpuQuota}}";
        assert_eq!(docker(&["inspect", format, &container]), "134217728 50000");
        docker(&["kill", &container]);
    });
    provider.destroy("w-1");
    assert_nothing_left(&provider);
}

#[test]
#[ignore = "runs in `make test-full ONLY=groups`"]
fn image_that_changed_after_its_verification_does_not_start() {
    let Some(provider) = provider("10.213.3.0/24") else {
        return;
    };
    provider.check_changed_image(ROOTFS_FILE);
    assert_nothing_left(&provider);
}
