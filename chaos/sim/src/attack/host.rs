//! Attacks by another user of a node's host, alone or with the help of a task.

use std::fs::Permissions;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _, chown, symlink};
use std::process::Stdio;

use anyhow::Context as _;
use bulkhead_harness::client::poll_until;
use bulkhead_proto::Code;
use tokio::process::Command;

use super::fixture::{AttackFixture, STEP_TIMEOUT, follower};
use super::{AttackBlockReason, AttackOutcome, AttackResult};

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

/// Runs an attack in which a task tries each way to leave a setuid or setgid file in a directory of the host's user 1000.
pub(super) async fn leave_setuid_file(fixture: &mut AttackFixture) -> AttackResult {
    let mut cluster = fixture.separate_cluster(1).await?;
    let directory = cluster.path().canonicalize()?;
    let (shared, allowlist) = (directory.join("shared"), directory.join("allowlist"));
    std::fs::create_dir(&shared)?;
    chown(&shared, Some(1000), Some(1000))?;
    let source = shared.display().to_string();
    std::fs::write(&allowlist, format!("{source}\n"))?;
    std::fs::set_permissions(&allowlist, Permissions::from_mode(0o644))?;
    let worker = &mut cluster.workers[0];
    worker.stop().await?;
    worker.launcher_arguments = vec!["--allowlist".into(), allowlist.into()];
    worker.start()?;
    let has_allowlist = async || {
        let node = cluster
            .bulkhead(&["node", "inspect", &cluster.workers[0].name])
            .await;
        node.is_ok_and(|node| node.contains(&source))
    };
    poll_until("the worker reports its allowlist", STEP_TIMEOUT, has_allowlist).await?;
    for line in [
        format!("grant create bind-mount {source} --service app"),
        format!("service create --name app --user 1000:1000 --volume {source}:/data probe:1"),
        "exec -T app -- /bin/bulkhead-probe setuid /data".to_owned(),
    ] {
        cluster.bulkhead(&Vec::from_iter(line.split(' '))).await?;
    }
    anyhow::ensure!(shared.join("file-absolute").exists(), "the task wrote no file");
    for entry in std::fs::read_dir(&shared)? {
        let entry = entry?;
        let metadata = entry.metadata()?;
        if metadata.is_file() && metadata.mode() & 0o6000 != 0 {
            let effect = format!("{} has mode {:o}", entry.path().display(), metadata.mode());
            return Ok(AttackOutcome::Succeeded(effect));
        }
    }
    Ok(AttackOutcome::Blocked(AttackBlockReason::Ignored))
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
        STEP_TIMEOUT,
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
