//! `doctor`: checks whether this host can run Bulkhead, before or after it has joined a cluster.

mod firewall;

use std::fs;
use std::net::{Ipv4Addr, TcpListener};
use std::path::{Path, PathBuf};
use std::time::Duration;

use bulkhead_client::environment::child_command;
use bulkhead_identity::tls;
use bulkhead_launcher_protocol::restic::find_restic;
use bulkhead_os_protocol::system::ALLOWLIST_PATH;
use bulkhead_proto::limits::{MAX_CLOCK_SKEW, REPLICATION_PORT};
use bulkhead_proto::wire::LocalStatus;
use clap::Args;
use futures::future::join_all;
use rustix::fs::{statfs, statvfs};
use serde::Serialize;
use tokio::process::Command;

use super::setup;
use crate::app::CliInvocation;
use crate::client::daemon::{DaemonKind, is_unused};
use crate::commands::node;
use crate::error::{CliError, Code};
use crate::output::{lines, text};

const MIN_KERNEL: (u32, u32) = (6, 1);
const MIN_RESTIC: (u32, u32) = (0, 14);
const LOW_DISK_BYTES: u64 = 1 << 30;
/// The file systems that cannot hold a data directory, by their numbers in linux/magic.h.
const UNSUITABLE_FILE_SYSTEMS: [(i128, &str); 4] = [
    (0x0102_1994, "tmpfs, which loses its content on reboot"),
    (0x8584_58f6, "ramfs, which loses its content on reboot"),
    (0x794c_7630, "overlayfs, which cannot hold image layers"),
    (0x6969, "NFS, which does not support id-mapped mounts"),
];

/// Flags of `doctor`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  sudo bulkhead doctor\n  bulkhead doctor server2")]
pub(crate) struct DoctorArgs {
    /// Name or ID of a node that runs the OS image [default: this server]
    #[arg(value_name = "NODE", conflicts_with = "token_file")]
    node: Option<String>,
    /// Take NODE as an address, and ask that machine itself; needs no manager
    #[arg(long, requires = "node")]
    direct: bool,
    /// Also check connectivity to the managers in this join token; '-' reads it from stdin
    #[arg(long, value_name = "FILE")]
    token_file: Option<PathBuf>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
enum HostCheckSeverity {
    Ok,
    Warning,
    Error,
}

/// The result of one host check. Every result other than `Ok` includes a suggested fix.
#[derive(Debug, Serialize)]
struct HostCheckResult {
    check: &'static str,
    #[serde(rename = "result")]
    severity: HostCheckSeverity,
    detail: String,
    fix: String,
}

impl HostCheckResult {
    fn ok(check: &'static str, detail: impl Into<String>) -> Self {
        Self {
            check,
            severity: HostCheckSeverity::Ok,
            detail: detail.into(),
            fix: String::new(),
        }
    }

    fn warning(check: &'static str, detail: impl Into<String>, fix: impl Into<String>) -> Self {
        Self {
            severity: HostCheckSeverity::Warning,
            fix: fix.into(),
            ..Self::ok(check, detail)
        }
    }

    fn error(check: &'static str, detail: impl Into<String>, fix: impl Into<String>) -> Self {
        Self {
            severity: HostCheckSeverity::Error,
            ..Self::warning(check, detail, fix)
        }
    }

    fn label(&self) -> &'static str {
        match self.severity {
            HostCheckSeverity::Ok => "ok",
            HostCheckSeverity::Warning => "warning",
            HostCheckSeverity::Error => "error",
        }
    }

    fn render(&self) -> String {
        let mut rows = vec![format!("{:<8} {:<15} {}", self.label(), self.check, self.detail)];
        if !self.fix.is_empty() {
            rows.push(format!("{:<8} {:<15} {}", "", "fix:", self.fix));
        }
        lines(&rows)
    }
}

pub(crate) async fn run(options: DoctorArgs, app: &mut CliInvocation<'_>) -> Result<(), CliError> {
    if let Some(node) = &options.node {
        return Box::pin(node::doctor(app, node, options.direct)).await;
    }
    setup::require_root("doctor")?;
    let token = options.token_file.as_deref().map(setup::read_token).transpose()?;
    let mut managers = token.map(|(_, hints)| hints.managers).unwrap_or_default();
    let (mut joined, mut daemons) = (Vec::new(), Vec::new());
    for daemon in DaemonKind::ALL {
        if let Some(status) = daemon.status_with_key().await {
            joined.push(daemon);
            daemons.push(check_daemon(daemon, &status));
            managers.extend(status.managers);
        } else if daemon.is_unresponsive().await {
            let fix = format!(
                "read 'journalctl -u {0}', then run 'systemctl start {0}'",
                daemon.unit()
            );
            daemons.push(HostCheckResult::error(
                daemon.name(),
                "the unit is enabled, but the daemon does not respond",
                fix,
            ));
        }
    }
    managers.sort();
    managers.dedup();
    let roles = if joined.is_empty() {
        &DaemonKind::ALL[..]
    } else {
        &joined
    };
    let mut findings = check_host(roles, DaemonKind::Manager.port()).await;
    findings.extend(daemons);
    findings.extend(check_managers(&managers).await);
    app.show(
        || findings.iter().map(HostCheckResult::render).collect(),
        || &findings,
    )?;
    verdict(&findings)
}

/// Runs the checks for the daemons that `init` or `join` will start, and prints only the problems.
pub(super) async fn preflight(
    daemons: &[DaemonKind],
    manager_port: u16,
    managers: &[String],
    app: &mut CliInvocation<'_>,
) -> Result<(), CliError> {
    let mut findings = check_host(daemons, manager_port).await;
    findings.extend(check_managers(managers).await);
    for finding in findings
        .iter()
        .filter(|finding| finding.severity != HostCheckSeverity::Ok)
    {
        app.print_stderr(finding.render().trim_end());
    }
    verdict(&findings)
}

fn verdict(findings: &[HostCheckResult]) -> Result<(), CliError> {
    match findings
        .iter()
        .find(|finding| finding.severity == HostCheckSeverity::Error)
    {
        Some(first) => Err(CliError::new(
            Code::HostCheckFailed,
            first.check,
            &first.detail,
            &first.fix,
        )),
        None => Ok(()),
    }
}

async fn check_host(daemons: &[DaemonKind], manager_port: u16) -> Vec<HostCheckResult> {
    let mut findings = vec![
        check_kernel(read("/proc/sys/kernel/osrelease").trim()),
        check_systemd(),
    ];
    if daemons.contains(&DaemonKind::Worker) {
        findings.push(check_cgroups(
            fs::read_to_string("/sys/fs/cgroup/cgroup.controllers")
                .ok()
                .as_deref(),
        ));
        findings.extend(check_sandbox().await);
        findings.push(check_restic(Box::pin(restic_version()).await.as_deref()));
    }
    for &daemon in daemons {
        findings.push(check_data_directory(daemon.data_directory()));
        // A daemon that is joining or has joined holds its port itself. So does the proxy of a worker that cannot use its key.
        if daemon.status().await.ok().as_ref().is_none_or(is_unused) {
            findings.push(check_port(if daemon == DaemonKind::Manager {
                manager_port
            } else {
                daemon.port()
            }));
        }
    }
    let mut ports = Vec::from_iter(daemons.iter().map(|&daemon| match daemon {
        DaemonKind::Manager => manager_port,
        DaemonKind::Worker => daemon.port(),
    }));
    if daemons.contains(&DaemonKind::Worker)
        && read(ALLOWLIST_PATH)
            .lines()
            .any(|line| line.trim() == "replication")
    {
        ports.push(REPLICATION_PORT);
        let has_tools = Path::new("/lib/drbd/drbdsetup-84").exists();
        let is_started = DaemonKind::Worker.membership().await.is_some();
        findings.push(check_drbd(has_tools, is_started, &read("/proc/drbd")));
    }
    findings.extend(Box::pin(firewall::check(&ports)).await);
    findings.push(check_time_sync().await);
    findings
}

/// Returns the first two numbers of a version.
fn parse_version(release: &str) -> (u32, u32) {
    let mut numbers = release
        .split(|c: char| !c.is_ascii_digit())
        .map(|number| number.parse().unwrap_or(0));
    (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0))
}

fn check_kernel(release: &str) -> HostCheckResult {
    if parse_version(release) >= MIN_KERNEL {
        return HostCheckResult::ok("kernel", format!("Linux {release}"));
    }
    let fix = format!(
        "install and boot Linux {}.{} or newer",
        MIN_KERNEL.0, MIN_KERNEL.1
    );
    HostCheckResult::error("kernel", format!("Linux {release} is not supported"), fix)
}

async fn restic_version() -> Option<String> {
    let output = Command::from(child_command(find_restic()?))
        .arg("version")
        .output()
        .await
        .ok()?;
    Some(
        String::from_utf8(output.stdout)
            .ok()?
            .split(' ')
            .nth(1)?
            .to_owned(),
    )
}

fn check_restic(version: Option<&str>) -> HostCheckResult {
    let problem = match version {
        Some(version) if parse_version(version) >= MIN_RESTIC => {
            return HostCheckResult::ok("restic", version);
        }
        Some(version) => format!("version {version} is too old for backup jobs"),
        None => "not available; this node cannot run backup jobs".to_owned(),
    };
    let fix = format!(
        "install restic {}.{} or newer in /usr/bin or /usr/local/bin, and restart the worker",
        MIN_RESTIC.0, MIN_RESTIC.1
    );
    HostCheckResult::warning("restic", problem, fix)
}

/// Checks a host that allows replication. `status` is the content of `/proc/drbd`. The worker's unit loads the module.
fn check_drbd(has_tools: bool, is_worker_started: bool, status: &str) -> HostCheckResult {
    let (problem, fix) = if !has_tools {
        (
            "drbd-utils is not installed",
            "run 'apt install --no-install-recommends drbd-utils'",
        )
    } else if status.starts_with("version: 8.4.") {
        return HostCheckResult::ok("drbd", "version 8.4");
    } else if !status.is_empty() {
        (
            "the kernel module is not version 8.4",
            "load the kernel's own module",
        )
    } else if is_worker_started {
        ("the kernel module is not loaded", "run 'modprobe drbd'")
    } else {
        return HostCheckResult::ok("drbd", "drbd-utils is installed");
    };
    HostCheckResult::warning("drbd", problem, format!("{fix}, and restart the worker"))
}

fn check_systemd() -> HostCheckResult {
    // sd_booted(3) uses the same test.
    if Path::new("/run/systemd/system").is_dir() {
        return HostCheckResult::ok("systemd", "running");
    }
    let fix = "use a host with systemd, or start the daemons yourself and use 'bulkhead init' or 'bulkhead join' with --socket";
    HostCheckResult::error("systemd", "this host was not booted with systemd", fix)
}

/// Checks the content of the root cgroup's `cgroup.controllers`, which exists only with cgroup v2.
fn check_cgroups(controllers: Option<&str>) -> HostCheckResult {
    let Some(controllers) = controllers else {
        let fix = "boot with systemd.unified_cgroup_hierarchy=1";
        return HostCheckResult::error("cgroups", "the systemd units need cgroup v2", fix);
    };
    let is_missing = |name: &&str| !controllers.split_whitespace().any(|present| present == *name);
    match ["cpu", "memory", "pids"].into_iter().find(is_missing) {
        None => HostCheckResult::ok("cgroups", "cgroup v2 with the cpu, memory and pids controllers"),
        Some(name) => {
            let fix = format!("boot with cgroup_enable={name}, and without cgroup_disable");
            HostCheckResult::error("cgroups", format!("the {name} controller is missing"), fix)
        }
    }
}

async fn check_sandbox() -> Vec<HostCheckResult> {
    let has_user_namespaces = read("/proc/sys/user/max_user_namespaces")
        .trim()
        .parse()
        .is_ok_and(|max: u64| max > 0);
    let has_overlay = read("/proc/filesystems").contains("\toverlay\n")
        || succeeds("modprobe", &["--dry-run", "--quiet", "overlay"]).await;
    let has_seccomp = read("/proc/self/status").contains("\nSeccomp_filters:");
    let required = [
        (
            "user namespaces",
            has_user_namespaces,
            "set the sysctl user.max_user_namespaces to at least 10000",
        ),
        ("overlayfs", has_overlay, "install the kernel's overlay module"),
        ("seccomp", has_seccomp, "use a kernel with CONFIG_SECCOMP_FILTER"),
    ];
    let check = |(name, is_present, fix)| {
        if is_present {
            HostCheckResult::ok(name, "available")
        } else {
            HostCheckResult::error(name, "not available", fix)
        }
    };
    let mut findings = Vec::from(required.map(check));
    let has_veth = read("/proc/kallsyms").contains(" veth_newlink")
        || succeeds("modprobe", &["--dry-run", "--quiet", "veth"]).await;
    if !has_veth {
        let fix = "install the kernel's veth module";
        findings.push(HostCheckResult::warning(
            "veth",
            "not available; tasks have no eth0",
            fix,
        ));
    }
    findings.push(if read("/sys/kernel/security/lsm").contains("landlock") {
        HostCheckResult::ok("Landlock", "available")
    } else {
        let fix = "add landlock to the kernel's lsm= parameter";
        HostCheckResult::warning(
            "Landlock",
            "not enabled; tasks run without this layer of isolation",
            fix,
        )
    });
    findings
}

fn check_data_directory(directory: &Path) -> HostCheckResult {
    const CHECK: &str = "data directory";
    let shown = directory.display();
    let fix = format!("mount a local ext4, XFS or Btrfs file system at {shown}");
    let examine = |path: &Path| statfs(path).ok().zip(statvfs(path).ok());
    let Some((stats, space)) = directory.ancestors().find_map(examine) else {
        return HostCheckResult::error(CHECK, format!("cannot examine {shown}"), fix);
    };
    if let Some((_, kind)) = UNSUITABLE_FILE_SYSTEMS
        .iter()
        .find(|(magic, _)| *magic == i128::from(stats.f_type))
    {
        return HostCheckResult::error(CHECK, format!("{shown} is on {kind}"), fix);
    }
    let free = space.f_bavail.saturating_mul(space.f_frsize);
    let detail = format!("{shown}: {} free", text::bytes(free));
    if free < LOW_DISK_BYTES {
        return HostCheckResult::warning(
            CHECK,
            detail,
            "free some space; images, volumes and logs are stored there",
        );
    }
    HostCheckResult::ok(CHECK, detail)
}

fn check_port(port: u16) -> HostCheckResult {
    match TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)) {
        Ok(_) => HostCheckResult::ok("port", format!("TCP port {port} is free")),
        Err(error) => {
            let fix = format!("stop the process that 'ss -ltnp sport = :{port}' shows");
            HostCheckResult::error("port", format!("cannot listen on TCP port {port}: {error}"), fix)
        }
    }
}

async fn check_time_sync() -> HostCheckResult {
    let output = Command::from(child_command("timedatectl"))
        .args(["show", "--value", "--property=NTPSynchronized"])
        .output()
        .await;
    if output.is_ok_and(|output| output.stdout.starts_with(b"yes")) {
        return HostCheckResult::ok("clock", "synchronized");
    }
    let fix = "enable an NTP client, for example with 'timedatectl set-ntp true'";
    HostCheckResult::warning(
        "clock",
        "the clock may not be synchronized; certificate validation needs the correct time",
        fix,
    )
}

fn check_daemon(daemon: DaemonKind, status: &LocalStatus) -> HostCheckResult {
    if status.ready {
        return HostCheckResult::ok(daemon.name(), format!("node {} is ready", status.name));
    }
    HostCheckResult::error(
        daemon.name(),
        format!("not ready: {}", status.detail),
        format!("read 'journalctl -u {}'", daemon.unit()),
    )
}

/// Connects to each manager and compares the clocks. An unreachable manager is only a warning if another one responds.
async fn check_managers(managers: &[String]) -> Vec<HostCheckResult> {
    let mut findings = join_all(managers.iter().map(|address| Box::pin(check_manager(address)))).await;
    if findings
        .iter()
        .any(|finding| finding.severity == HostCheckSeverity::Ok)
    {
        for finding in findings
            .iter_mut()
            .filter(|finding| finding.severity == HostCheckSeverity::Error)
        {
            finding.severity = HostCheckSeverity::Warning;
        }
    }
    findings
}

async fn check_manager(address: &str) -> HostCheckResult {
    const CHECK: &str = "manager path";
    let theirs = match tls::fetch_clock(address).await {
        Ok(theirs) => theirs,
        Err(error) => {
            let fix = format!("check that the manager is running, and that firewalls allow TCP to {address}");
            return HostCheckResult::error(CHECK, format!("{:#}", anyhow::Error::new(error)), fix);
        }
    };
    let skew = Duration::from_millis(text::now_ms().abs_diff(theirs));
    if skew > MAX_CLOCK_SKEW {
        let detail = format!(
            "the clock of {address} differs from this host's by {}",
            text::rough_duration(skew)
        );
        return HostCheckResult::error("clock", detail, "synchronize both clocks with NTP");
    }
    HostCheckResult::ok(CHECK, format!("{address} responds"))
}

async fn succeeds(binary: &str, arguments: &[&str]) -> bool {
    Command::from(child_command(binary))
        .args(arguments)
        .output()
        .await
        .is_ok_and(|output| output.status.success())
}

/// Reads a kernel pseudo-file. A missing file means that the feature is missing.
fn read(path: &str) -> String {
    fs::read_to_string(path).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_check_fails_on_linux_older_than_6_1() {
        for (release, severity) in [
            ("6.1.0-28-cloud-amd64", HostCheckSeverity::Ok),
            ("6.12.9+bpo", HostCheckSeverity::Ok),
            ("7.0", HostCheckSeverity::Ok),
            ("6.0.19", HostCheckSeverity::Error),
            ("5.15.0-91-generic", HostCheckSeverity::Error),
            ("", HostCheckSeverity::Error),
        ] {
            assert_eq!(check_kernel(release).severity, severity, "{release}");
        }
    }

    #[test]
    fn host_check_names_the_missing_cgroup_controller() {
        assert_eq!(
            check_cgroups(Some("cpuset cpu io memory pids\n")).severity,
            HostCheckSeverity::Ok
        );
        assert!(
            check_cgroups(Some("cpuset memory pids"))
                .detail
                .contains("the cpu controller")
        );
        assert_eq!(check_cgroups(None).severity, HostCheckSeverity::Error);
    }

    #[test]
    fn port_in_use_fails_the_host_check() {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("a free port");
        let finding = check_port(listener.local_addr().expect("bound").port());
        assert_eq!(
            verdict(&[finding]).map_err(|error| error.code()),
            Err(Code::HostCheckFailed)
        );
    }

    #[test]
    fn replication_needs_the_tools_and_the_module_of_drbd_8_4() {
        for (has_tools, is_started, status, expected) in [
            (true, true, "version: 8.4.11", "ok"),
            (true, false, "", "ok"),
            (true, true, "", "warning"),
            (true, false, "version: 9.2.1", "warning"),
            (false, true, "version: 8.4.11", "warning"),
        ] {
            assert_eq!(
                check_drbd(has_tools, is_started, status).label(),
                expected,
                "{status}"
            );
        }
    }
}
