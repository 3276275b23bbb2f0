//! The error of a rootless launcher on Ubuntu 24.04, where AppArmor restricts user namespaces.
#![allow(clippy::unwrap_used, reason = "a test fails when a step fails")]

use libseccomp::{ScmpAction, ScmpArgCompare, ScmpCompareOp, ScmpFilterContext, ScmpSyscall};
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use std::path::Path;
use std::process::Command;

/// Makes this thread and its children see the behavior of Ubuntu's kernel: the sysctl has the value `setting`, creating a user
/// namespace succeeds, and the first call that needs a capability in it fails with `EPERM`.
fn restrict_user_namespaces(setting: &str) {
    const NONE: Option<&str> = None;
    unshare(CloneFlags::CLONE_NEWNS).unwrap();
    mount(NONE, "/", NONE, MsFlags::MS_REC | MsFlags::MS_PRIVATE, NONE).unwrap();
    mount(
        Some("tmpfs"),
        "/proc/sys/kernel",
        Some("tmpfs"),
        MsFlags::empty(),
        NONE,
    )
    .unwrap();
    std::fs::write("/proc/sys/kernel/apparmor_restrict_unprivileged_userns", setting).unwrap();

    let mut filter = ScmpFilterContext::new(ScmpAction::Allow).unwrap();
    // newuidmap is a setuid binary.
    filter.set_ctl_nnp(false).unwrap();
    let mount_namespace = ScmpArgCompare::new(0, ScmpCompareOp::Equal, libc::CLONE_NEWNS as u64);
    let call = ScmpSyscall::from_name("unshare").unwrap();
    filter
        .add_rule_conditional(ScmpAction::Errno(libc::EPERM), call, &[mount_namespace])
        .unwrap();
    filter.load().unwrap();
}

/// Starts a launcher as a non-root user under a simulated AppArmor restriction on user namespaces. Returns
/// the launcher's error message.
fn launcher_error(setting: &'static str) -> String {
    let restricted = std::thread::spawn(move || {
        restrict_user_namespaces(setting);
        let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/as-non-root.sh");
        let launcher = env!("CARGO_BIN_EXE_bulkhead-launcher");
        Command::new(script)
            .args(["--inside", launcher, "--data", "/nonexistent"])
            .output()
            .unwrap()
    });
    let output = restricted.join().unwrap();
    assert!(!output.status.success());
    String::from_utf8_lossy(&output.stderr).into_owned()
}

#[test]
fn rootless_error_suggests_the_apparmor_sysctl_only_if_that_restriction_is_enabled() {
    if !bulkhead_test_requirements::has_root() {
        return;
    }
    for (setting, has_hint) in [("1\n", true), ("0\n", false)] {
        let error = launcher_error(setting);
        assert!(error.contains("Operation not permitted"), "{error}");
        assert_eq!(
            error.contains("apparmor_restrict_unprivileged_userns"),
            has_hint,
            "{error}"
        );
    }
}
