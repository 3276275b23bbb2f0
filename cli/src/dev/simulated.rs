//! Simulated workers: one program acts as many workers that run no tasks, to try a cluster larger than this machine could hold.

use std::cell::RefCell;
use std::fs::File;
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bulkhead_proto::limits;
use bulkhead_proto::wire::Role;
use bulkhead_simulated::{Simulated, join_all};
use clap::Args;
use futures::future::try_join_all;
use serde_json::json;

use super::layout::{Cluster, Folder, Kind, Node, give, unusable};
use super::nodes::{LOOK, within};
use super::unit;
use crate::cluster::ticket;
use crate::connection::Connection;
use crate::output::{Progress, Row};
use crate::refusal::{Code, Exit, Refusal};

/// The most that one program is: each has a connection and a session of its own at some manager.
pub(super) const MOST: i64 = 5_000;
/// A thousand join within half a minute; a machine under load takes longer.
const READY: Duration = Duration::from_secs(600);
/// So many join before their keys are written; who fails meanwhile has used its ticket in vain.
const TOGETHER: usize = 100;
const SPARE: u32 = 200;
/// The file with the tickets, one a line; it goes once they were used.
const TICKETS: &str = "tickets";
/// The file that is there while every one of them had a session.
const STAND: &str = "stand";

/// What `dev up` starts for them.
#[derive(Debug, Args)]
pub(super) struct Simulate {
    /// How many
    count: u16,
    /// The managers
    #[arg(required = true, value_name = "HOST:PORT")]
    managers: Vec<String>,
    /// The folder of their keys
    #[arg(long, value_name = "FOLDER")]
    data: PathBuf,
}

/// They are started again: none has a session yet.
pub(super) fn starts(folder: &Folder, node: &Node) {
    if node.kind == Kind::Simulated {
        let _ = std::fs::remove_file(folder.data(node).join(STAND)); // it is not there where they never stood
    }
}

/// Whether every one of them had a session since their program started.
pub(super) fn stand(folder: &Folder, node: &Node) -> bool {
    node.kind == Kind::Simulated && folder.data(node).join(STAND).exists()
}

/// The line of all of them among the nodes.
pub(super) fn row(folder: &Folder, cluster: &Cluster, node: &Node, runs: bool) -> Row {
    let state = match (runs, stand(folder, node)) {
        (false, _) => "killed",
        (true, false) => "starting",
        (true, true) => "ready",
    };
    let (id, count) = (node.name.clone(), cluster.simulated);
    Row {
        cells: vec![
            id.clone(),
            "worker".into(),
            "-".into(),
            format!("{state}: {count} workers, on which nothing runs"),
            String::new(),
        ],
        json: json!({ "id": id, "name": id, "role": "worker", "state": state, "simulated": count }),
        id,
    }
}

/// Starts them, with tickets for all, and waits until each has a session.
pub(super) async fn begin(
    folder: &Folder,
    cluster: &Cluster,
    program: &mut Connection,
    progress: &RefCell<Progress<'_>>,
) -> Result<(), Refusal> {
    let Some(node) = cluster.of(Kind::Simulated).next() else {
        return Ok(());
    };
    let data = folder.data(node);
    let mut tickets = zeroize::Zeroizing::new(String::new());
    let mut left = u32::from(cluster.simulated) + SPARE;
    while left > 0 {
        let uses = left.min(limits::TICKET_USES_MAX);
        tickets.push_str(&ticket::issue_for(program, Role::Worker, uses).await?);
        tickets.push('\n');
        left -= uses;
    }
    write_for(&data.join(TICKETS), tickets.as_bytes(), node.uid).map_err(|e| unusable(&data, &e))?;
    drop(tickets);
    unit::spawn(folder, node)?;
    let ready = async {
        while !stand(folder, node) {
            let entries = std::fs::read_dir(&data).map_or(0, Iterator::count);
            let joined = entries.saturating_sub(1);
            let line = format!("{joined} of {} joined", cluster.simulated);
            progress.borrow_mut().set(&node.name, &line);
            tokio::time::sleep(LOOK * 25).await;
        }
    };
    within(
        READY,
        node,
        "not all simulated workers have connected to a manager",
        ready,
    )
    .await
}

fn write_for(path: &Path, bytes: &[u8], uid: u32) -> std::io::Result<()> {
    let mut file = File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path)?;
    file.write_all(bytes)?;
    give(&file, uid)
}

/// Is all of them, until it is ended. Those that have keys go on with them, the others join.
pub(super) async fn run(options: Simulate) -> Result<Exit, Refusal> {
    let data = &options.data;
    let managers = &options.managers;
    let failed = |e: anyhow::Error| {
        let help = "'bulkhead dev down' removes the cluster; the managers' logs may say more";
        Refusal::new(Code::DevFailed, "simulated workers", format!("{e:#}"), help)
    };
    let gone = |name: &str| match std::fs::remove_file(data.join(name)) {
        Err(e) if e.kind() != std::io::ErrorKind::NotFound => Err(unusable(data, &e)),
        _ => Ok(()),
    };
    gone(STAND)?;
    let file = |name: &str| data.join(format!("{name}.keys"));
    let names = (1..=options.count).map(|number| format!("simulated-{number}"));
    let (known_names, new): (Vec<String>, Vec<String>) = names.partition(|name| file(name).exists());
    let known = known_names.iter().map(|name| Simulated::load(&file(name)));
    let mut workers: Vec<Simulated> = known.collect::<Result<_, _>>().map_err(failed)?;
    if !new.is_empty() {
        let tickets = std::fs::read_to_string(data.join(TICKETS)).map_err(|e| unusable(data, &e))?;
        let tickets = zeroize::Zeroizing::new(tickets);
        // Each begins at another manager, and goes on to the next where that one is lost.
        let turned = |at| [&managers[at..], &managers[..at]].concat();
        let lists: Vec<Vec<String>> = (0..managers.len()).map(turned).collect();
        let mut tickets = tickets.lines();
        let mut ticket = tickets.next().unwrap_or_default();
        for names in new.chunks(TOGETHER) {
            let joined = loop {
                let error = match join_all(ticket, &lists, names.iter().cloned()).await {
                    Ok(joined) => break joined,
                    Err(error) => error,
                };
                // The one before is used up, most likely.
                ticket = tickets.next().ok_or(error).map_err(failed)?;
            };
            for (name, worker) in names.iter().zip(&joined) {
                worker.save(&file(name)).map_err(failed)?;
            }
            workers.extend(joined);
        }
    }
    gone(TICKETS)?;
    let sessions = workers.iter_mut().map(|worker| worker.until(true));
    try_join_all(sessions).await.map_err(failed)?;
    std::fs::write(data.join(STAND), "").map_err(|e| unusable(data, &e))?;
    let files: Vec<PathBuf> = known_names.iter().chain(&new).map(|name| file(name)).collect();
    let kept = workers.iter().zip(&files).map(|(worker, file)| worker.keep(file));
    try_join_all(kept).await.map_err(failed)?;
    Ok(Exit::Done)
}
