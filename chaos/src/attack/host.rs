//! Attacks by another user of a node's host.

use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, symlink};
use std::process::Stdio;
use std::time::Duration;

use anyhow::Context as _;
use bulkhead_lab::client::until;
use bulkhead_proto::Code;
use tokio::process::Command;

use super::ground::{Ground, follower};
use super::{Outcome, Played, Refusal};

/// Far longer than a start takes.
const ANSWER: Duration = Duration::from_secs(10);

/// The worker's user puts a link to a manager's socket in the place of its own, and root has that worker leave.
pub(super) async fn socket_is_a_link(ground: &mut Ground) -> Played {
    let socket = ground.lab.workers[0].socket();
    let kept = socket.with_extension("kept");
    let victim = &ground.lab.managers[follower(ground.lab.leader().await?)];
    let text = socket.to_string_lossy();
    let healthy = ground.lab.bulkhead(&["health", "--socket", &text]).await;
    healthy.context("the worker's own socket")?;
    std::fs::rename(&socket, &kept)?;
    symlink(victim.socket(), &socket)?;
    let leave = ["--yes", "cluster", "leave", "--socket", &text];
    let said = ground.lab.bulkhead(&leave).await;
    std::fs::rename(&kept, &socket)?;
    Ok(match said {
        Ok(_) => Outcome::GotThrough(format!("{} left the cluster", victim.name)),
        Err(error) => Outcome::Refused(refusal(&error.to_string())),
    })
}

/// The stable code that a command printed.
fn refusal(printed: &str) -> Refusal {
    let code = || Code::parse(printed.split_once("error[")?.1.split_once(']')?.0);
    code().map_or(Refusal::Closed, Refusal::Code)
}

/// The folder of a worker at its first start, which anybody could write to for a moment if it were made open and closed then. The
/// start cannot be finished here, since the worker's user does not reach the folder by its path: so the moment lasts.
pub(super) async fn open_folder(ground: &mut Ground) -> Played {
    let closed = ground.lab.path().join("closed");
    std::fs::DirBuilder::new().mode(0o700).create(&closed)?;
    let data = closed.join("node");
    let mut launcher = Command::new(ground.lab.place().program("bulkhead-launcher")?)
        .arg("--data")
        .arg(&data)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .kill_on_drop(true)
        .spawn()?;
    let mode = || std::fs::metadata(data.join("worker")).map(|it| it.mode() & 0o777);
    let settled = async || matches!(mode(), Ok(0o700)) || !matches!(launcher.try_wait(), Ok(None));
    until(
        "the worker's folder is closed, or the start failed",
        ANSWER,
        settled,
    )
    .await?;
    let _ = launcher.kill().await; // it ended already, then
    bulkhead_lab::remove_groups(&data);
    Ok(match mode() {
        Ok(mode) if mode & 0o002 != 0 => {
            Outcome::GotThrough(format!("the worker's folder was made with mode {mode:o}"))
        }
        _ => Outcome::Refused(Refusal::Ignored),
    })
}
