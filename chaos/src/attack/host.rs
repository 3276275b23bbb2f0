//! Attacks by another user of a node's host.

use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, symlink};
use std::process::Stdio;
use std::time::Duration;

use anyhow::Context as _;
use bulkhead_harness::client::poll_until;
use bulkhead_proto::Code;
use tokio::process::Command;

use super::fixture::{AttackFixture, follower};
use super::{AttackBlockReason, AttackOutcome, AttackResult};

/// Timeout for a launcher to start; far longer than it should take.
const START_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs a symlink attack: the worker's Unix user replaces the worker's socket with a link to a manager's socket. The
/// root user then tells that worker to leave the cluster.
pub(super) async fn socket_is_a_link(fixture: &mut AttackFixture) -> AttackResult {
    let socket = fixture.cluster.workers[0].socket();
    let kept = socket.with_extension("kept");
    let victim = &fixture.cluster.managers[follower(fixture.cluster.leader().await?)];
    let text = socket.to_string_lossy();
    let healthy = fixture.cluster.bulkhead(&["health", "--socket", &text]).await;
    healthy.context("the health check failed on the worker's own socket")?;
    std::fs::rename(&socket, &kept)?;
    symlink(victim.socket(), &socket)?;
    let leave = ["--yes", "cluster", "leave", "--socket", &text];
    let result = fixture.cluster.bulkhead(&leave).await;
    std::fs::rename(&kept, &socket)?;
    Ok(match result {
        Ok(_) => AttackOutcome::Succeeded(format!("{} left the cluster", victim.name)),
        Err(error) => AttackOutcome::Blocked(parse_error_code(&error.to_string())),
    })
}

/// Extracts the stable error code from a command's output.
pub(super) fn parse_error_code(printed: &str) -> AttackBlockReason {
    let code = || Code::parse(printed.split_once("error[")?.1.split_once(']')?.0);
    code().map_or(AttackBlockReason::Closed, AttackBlockReason::Code)
}

/// Checks that the launcher does not create a worker directory as world-writable and restrict it only
/// afterward. To make such a temporary mode observable, the test blocks the startup halfway: it puts the
/// directory below a parent that the worker's user cannot enter.
pub(super) async fn world_writable_directory(fixture: &mut AttackFixture) -> AttackResult {
    let closed = fixture.cluster.path().join("closed");
    std::fs::DirBuilder::new().mode(0o700).create(&closed)?;
    let data = closed.join("node");
    let mut launcher = Command::new(fixture.cluster.config().binary("bulkhead-launcher")?)
        .arg("--data")
        .arg(&data)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .kill_on_drop(true)
        .spawn()?;
    let mode = || std::fs::metadata(data.join("worker")).map(|metadata| metadata.mode() & 0o777);
    let settled = async || matches!(mode(), Ok(0o700)) || !matches!(launcher.try_wait(), Ok(None));
    poll_until(
        "the worker's directory is restricted, or the start failed",
        START_TIMEOUT,
        settled,
    )
    .await?;
    let _ = launcher.kill().await; // it may have exited already
    bulkhead_harness::remove_cgroups(&data);
    Ok(match mode() {
        Ok(mode) if mode & 0o002 != 0 => {
            AttackOutcome::Succeeded(format!("the worker's directory was created with mode {mode:o}"))
        }
        _ => AttackOutcome::Blocked(AttackBlockReason::Ignored),
    })
}
