//! A node's unit does what a service manager does on a real machine: it runs the node's program, and restarts it when it ends.

use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::time::Duration;

use bulkhead_proto::planted;
use nix::sys::wait::{Id, WaitPidFlag, waitid};
use tokio::process::{Child, Command};
use tokio::signal::unix::{Signal, SignalKind, signal};

use super::layout::{Cluster, Folder, Kind, Node, about, unusable};
use crate::refusal::{Code, Exit, Refusal};

/// First and longest wait before a program is started again.
const WAITS: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(5));
/// A program that ran this long had started well.
const RAN_WELL: Duration = Duration::from_secs(10);
/// Exit codes of a manager that starting it again does not mend: a damaged store, and a wrong configuration.
const FINAL: [i32; 2] = [65, 78];

/// From a worker's user id to that of its proxy: further than a cluster has nodes.
const PROXY: u32 = 0x100;
/// How a unit's own lines begin.
const ENDED: &str = "unit: ";

/// How often a node's program ended, and what it said last before that.
pub(super) fn ends(log: &Path) -> (usize, String) {
    let log = std::fs::read(log).unwrap_or_default(); // there is none yet
    let log = String::from_utf8_lossy(&log);
    let ends = log.lines().filter(|line| line.starts_with(ENDED)).count();
    let last = log.lines().rfind(|line| !line.starts_with(ENDED));
    (ends, last.unwrap_or("its program ends at once").to_owned())
}

/// The programs, which lie beside this one.
pub(super) fn program(name: &str) -> Result<PathBuf, Refusal> {
    let own = std::env::current_exe()
        .map_err(|e| Refusal::new(Code::DevFailed, "programs", e.to_string(), "is /proc mounted?"))?;
    let path = own.with_file_name(name);
    if path.is_file() {
        return Ok(path);
    }
    let help = "keep bulkhead, bulkhead-manager, bulkhead-launcher, bulkhead-worker and bulkhead-proxy in one folder; 'make' builds them all";
    Err(about(&path, Code::DevFailed, "this program is not there", help))
}

/// Starts a node's unit, which outlives this command.
pub(super) fn spawn(folder: &Folder, node: &Node) -> Result<(), Refusal> {
    let log = folder.log(node);
    let output = || {
        let file = std::fs::File::options().create(true).append(true).open(&log);
        file.map_err(|e| unusable(&log, &e))
    };
    let own = std::env::current_exe().map_err(|e| unusable(folder.path(), &e))?;
    std::process::Command::new(own)
        .args(["dev", "--dir"])
        .arg(folder.path())
        .args(["unit", &node.name])
        .env_clear()
        .envs(std::env::vars_os().filter(|(name, _)| name == "RUST_LOG" || name == planted::VARIABLE))
        .current_dir("/")
        .stdin(std::process::Stdio::null())
        .stdout(output()?)
        .stderr(output()?)
        .spawn()
        .map(drop) // nobody waits for it: it ends with the node
        .map_err(|e| unusable(folder.path(), &e))
}

/// Runs until asked to end, or until the program ended for good.
pub(super) async fn run(folder: &Folder, name: &str) -> Result<Exit, Refusal> {
    let cluster = folder.cluster()?;
    let node = cluster.node(name)?;
    let failed =
        |e: std::io::Error| Refusal::new(Code::DevFailed, name, e.to_string(), "read the node's log");
    // Away from the terminal of whoever started it.
    nix::unistd::setsid().map_err(|e| failed(e.into()))?;
    folder.group_of(&cluster, node).enter().map_err(failed)?;
    let mut terminate = signal(SignalKind::terminate()).map_err(failed)?;
    let mut children = signal(SignalKind::child()).map_err(failed)?;
    let mut wait = WAITS.0;
    loop {
        let started = tokio::time::Instant::now();
        let mut child = command(folder, &cluster, node)?.spawn().map_err(failed)?;
        let ended = tokio::select! {
            biased;
            _ = terminate.recv() => {
                end(&mut child);
                let _ = child.wait().await; // it ends, or the group is killed
                break;
            }
            ended = ended(&mut child, &mut children) => ended.map_err(failed)?,
        };
        eprintln!("{ENDED}{} ended: {ended}", node.kind.program());
        let Some(after) = next_start(ended, started.elapsed(), wait) else {
            break;
        };
        wait = (after * 2).min(WAITS.1);
        tokio::select! {
            biased;
            _ = terminate.recv() => break,
            () = tokio::time::sleep(after) => {}
        }
    }
    // A plain user's tasks are found by their unit, which stays until they end.
    while reap(None) {
        children.recv().await;
    }
    Ok(Exit::Done)
}

/// Waits for the program's end, and hears of others' meanwhile.
async fn ended(child: &mut Child, children: &mut Signal) -> std::io::Result<ExitStatus> {
    loop {
        tokio::select! {
            biased;
            ended = child.wait() => return ended,
            _ = children.recv() => drop(reap(child.id())),
        }
    }
}

/// Hears of the end of processes that this one took in, so that they are gone. `own` is waited for elsewhere. Returns whether any child
/// is left.
fn reap(own: Option<u32>) -> bool {
    let ended = WaitPidFlag::WEXITED | WaitPidFlag::WNOHANG;
    loop {
        let pid = match waitid(Id::All, ended | WaitPidFlag::WNOWAIT) {
            Ok(status) => status.pid(),
            Err(_) => return false, // there is no child
        };
        match pid {
            Some(pid) if u32::try_from(pid.as_raw()).ok() != own => drop(waitid(Id::Pid(pid), ended)),
            _ => return true,
        }
    }
}

/// How long until it is started again; `None` where that would not help.
fn next_start(ended: ExitStatus, ran: Duration, wait: Duration) -> Option<Duration> {
    match ended.code() {
        Some(0) => None,
        Some(code) if FINAL.contains(&code) => None,
        _ if ran >= RAN_WELL => Some(WAITS.0),
        _ => Some(wait),
    }
}

fn end(child: &mut Child) {
    let pid = child.id().and_then(|pid| i32::try_from(pid).ok());
    if let Some(pid) = pid {
        // It is this process's own child, and not waited for yet: the number is its own.
        let _ = nix::sys::signal::kill(nix::unistd::Pid::from_raw(pid), nix::sys::signal::Signal::SIGTERM);
    }
}

fn command(folder: &Folder, cluster: &Cluster, node: &Node) -> Result<Command, Refusal> {
    let mut command = Command::new(program(node.kind.program())?);
    if node.kind == Kind::Simulated {
        command.args(["dev", "simulate", &cluster.simulated.to_string()]);
        command.args(cluster.of(Kind::Manager).map(Node::listen));
    }
    command.arg("--data").arg(folder.data(node));
    if node.kind == Kind::Standby {
        command.arg("--standby");
    }
    if node.kind == Kind::Worker {
        command.args(["--worker-uid", &node.uid.to_string()]);
        command.args(["--proxy-uid", &(node.uid + PROXY).to_string()]);
        if folder.offers().exists() {
            command.arg("--offers").arg(folder.offers());
        }
        command.args(["--", "--publish-address", &node.address.to_string()]);
        command.args(["--name", &node.name]);
        command.args(cluster.send_logs.iter().flat_map(|place| ["--send-logs", place]));
    } else if nix::unistd::geteuid().is_root() {
        // Setting the user drops the supplementary groups, too.
        command.uid(node.uid).gid(node.uid);
    }
    Ok(command)
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt;

    use super::*;

    #[test]
    fn a_program_is_started_again_unless_it_ended_for_good() {
        let exited = |code: i32| ExitStatus::from_raw(code << 8);
        let (short, long, wait) = (
            Duration::from_millis(5),
            Duration::from_secs(60),
            Duration::from_secs(1),
        );
        for (ended, ran, want) in [
            (exited(0), long, None),
            (exited(65), long, None),
            (exited(78), short, None),
            (exited(70), short, Some(wait)),
            (exited(74), long, Some(WAITS.0)),
            (ExitStatus::from_raw(9), short, Some(wait)),
        ] {
            assert_eq!(next_start(ended, ran, wait), want, "{ended}");
        }
    }
}
