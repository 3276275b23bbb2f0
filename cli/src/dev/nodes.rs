//! `dev status`, `start`, `kill` and `down`: lists, starts and kills the nodes of a local cluster, and removes it.

use std::path::Path;
use std::time::Duration;

use bulkhead_proto::wire::{LocalStatus, Phase};
use serde_json::json;

use super::group::Process;
use super::layout::{Cluster, Folder, Kind, Node, about, unusable};
use super::{simulated, unit};
use crate::app::App;
use crate::connection::Connection;
use crate::health;
use crate::output::{Filters, Listing, Row, text};
use crate::refusal::{Code, Exit, Refusal};

/// The word for whoever leads.
const LEADER: &str = "leader";
/// How often a node is looked at that has just been told something.
pub(super) const LOOK: Duration = Duration::from_millis(20);
/// A program that ended so often at its start does not get further.
const ENDS: usize = 3;

/// Lists the nodes.
pub(super) async fn status(folder: &Folder, filters: &Filters, app: &mut App<'_>) -> Result<Exit, Refusal> {
    let cluster = folder.cluster()?;
    let mut rows = Vec::new();
    for node in &cluster.nodes {
        let group = folder.group_of(&cluster, node);
        let runs = group.populated().map_err(|e| unusable(folder.path(), &e))?;
        let status = match runs {
            true => ask(folder, node).await,
            false => None,
        };
        rows.push(match node.kind {
            Kind::Simulated => simulated::row(folder, &cluster, node, runs),
            _ => row(node, runs, status.as_ref(), &group.processes()),
        });
    }
    let listing = Listing {
        headers: &["NODE", "ROLE", "ADDRESS", "STATE", "PROGRAMS"],
        keys: &["id", "name", "role", "address", "state", "leader"],
        rows,
    };
    app.list(listing, filters)?;
    Ok(Exit::Done)
}

fn row(node: &Node, runs: bool, status: Option<&LocalStatus>, processes: &[Process]) -> Row {
    let state = match (runs, status) {
        (false, _) => "killed",
        (true, None) => "starting",
        (true, Some(status)) if status.ready => "ready",
        (true, Some(status)) if status.phase() == Phase::Locked => "locked",
        (true, Some(_)) => "not ready",
    };
    let leader = status.is_some_and(|status| status.leader);
    // A standby may be a manager by now, and the other way round.
    let role = status.map_or(node.kind.as_str(), |status| text::role(status.role()));
    let is_ours = |process: &&Process| node.kind.programs().contains(&process.program.as_str());
    let ours = processes.iter().filter(is_ours);
    let shown: Vec<String> = ours
        .clone()
        .map(|p| format!("{} ({})", p.program, p.pid))
        .collect();
    let detail = status.map(|status| status.detail.as_str()).unwrap_or_default();
    let mut cell = state.to_owned();
    if leader {
        cell.push_str(", leads");
    }
    if !detail.is_empty() {
        cell = format!("{cell}: {detail}");
    }
    Row {
        id: node.name.clone(),
        cells: vec![
            node.name.clone(),
            role.into(),
            node.address.to_string(),
            cell,
            shown.join(", "),
        ],
        json: json!({
            "id": node.name, "name": node.name, "role": role, "address": node.address.to_string(),
            "state": state, "leader": leader, "detail": detail,
            "programs": ours.map(|p| json!({ "name": p.program, "pid": p.pid })).collect::<Vec<_>>(),
        }),
    }
}

/// Starts nodes that were killed.
pub(super) async fn start(folder: &Folder, names: &[String], app: &mut App<'_>) -> Result<Exit, Refusal> {
    let cluster = folder.cluster()?;
    for name in names {
        let node = cluster.node(name)?;
        let runs = folder.group_of(&cluster, node).populated();
        if runs.map_err(|e| unusable(folder.path(), &e))? {
            let help = "'bulkhead dev status' shows the nodes";
            return Err(Refusal::new(
                Code::DevRunning,
                name,
                "this node is already running",
                help,
            ));
        }
        simulated::starts(folder, node);
        unit::spawn(folder, node)?;
        started(folder, node).await?;
        app.print(&format!("{name}\n"))?;
    }
    Ok(Exit::Done)
}

/// Waits until a node's program answers, or ended so often that it will not.
pub(super) async fn started(folder: &Folder, node: &Node) -> Result<(), Refusal> {
    let before = unit::ends(&folder.log(node)).0;
    let answers = async {
        while ask(folder, node).await.is_none() && !simulated::stand(folder, node) {
            let (ends, last_words) = unit::ends(&folder.log(node));
            if ends >= before + ENDS {
                return Err(last_words);
            }
            tokio::time::sleep(LOOK).await;
        }
        Ok(())
    };
    let patience = Duration::from_secs(120);
    let late = |_| Err("its program does not answer".to_owned());
    let answered = tokio::time::timeout(patience, answers).await.unwrap_or_else(late);
    answered.map_err(|why| {
        let help = format!("'bulkhead dev logs {}' shows all that it said", node.name);
        Refusal::new(Code::DevFailed, &node.name, why, help)
    })
}

/// Waits for a node to get somewhere. `late` says what is wrong if it does not within `limit`.
pub(super) async fn within(
    limit: Duration,
    node: &Node,
    late: &str,
    wait: impl Future<Output = ()>,
) -> Result<(), Refusal> {
    tokio::time::timeout(limit, wait).await.map_err(|_| {
        let reason = format!("{late} after {} s", limit.as_secs());
        let help = format!("'bulkhead dev logs {}' says why", node.name);
        Refusal::new(Code::DevFailed, &node.name, reason, help)
    })
}

/// Kills nodes, or only their programs.
pub(super) async fn kill(
    folder: &Folder,
    names: &[String],
    agent_only: bool,
    app: &mut App<'_>,
) -> Result<Exit, Refusal> {
    let cluster = folder.cluster()?;
    for name in names {
        let node = match name.as_str() {
            LEADER => leader(folder, &cluster).await?,
            name => cluster.node(name)?,
        };
        let group = folder.group_of(&cluster, node);
        let failed = |e: std::io::Error| unusable(folder.path(), &e);
        let killed = if agent_only && node.kind != Kind::Simulated {
            let mut processes = group.processes().into_iter();
            let agent = processes.find(|process| process.program == node.kind.agent());
            match agent {
                Some(agent) => group.kill_process(&agent).map_err(failed)?,
                None => false,
            }
        } else {
            let ran = group.populated().map_err(failed)?;
            group.kill().await.map_err(failed)?;
            ran
        };
        if !killed {
            let help = format!("'bulkhead dev start {}' starts it", node.name);
            return Err(Refusal::new(Code::DevAbsent, &node.name, "it does not run", help));
        }
        app.print(&format!("{}\n", node.name))?;
    }
    Ok(Exit::Done)
}

/// The manager that says it leads.
async fn leader<'a>(folder: &Folder, cluster: &'a Cluster) -> Result<&'a Node, Refusal> {
    for node in cluster.of(Kind::Manager) {
        if ask(folder, node).await.is_some_and(|status| status.leader) {
            return Ok(node);
        }
    }
    let help =
        "wait for an election, or start managers until a majority runs; 'bulkhead dev status' lists them";
    Err(Refusal::new(Code::NoQuorum, LEADER, "no manager leads", help))
}

/// What a node's program says of itself; nothing if it does not answer.
pub(super) async fn ask(folder: &Folder, node: &Node) -> Option<LocalStatus> {
    let program = Connection::to_socket(&folder.socket(node));
    health::status(&mut program.local()).await.ok()
}

/// Ends everything and removes it.
pub(super) async fn down(folder: &Folder, app: &mut App<'_>) -> Result<Exit, Refusal> {
    let cluster = folder.cluster()?;
    let all = folder.group(&cluster);
    all.kill().await.map_err(|e| unusable(folder.path(), &e))?;
    for node in cluster.of(Kind::Worker) {
        let data = folder.data(node);
        // A launcher that never ran keeps nothing outside.
        if data.join("launcher").is_dir() {
            delete(&data)?;
        }
    }
    all.remove().map_err(|e| unusable(folder.path(), &e))?;
    let contexts = app.contexts();
    if let Ok(context) = contexts.find(Some(&cluster.context))
        && cluster.is_of(&context.managers().unwrap_or_default())
    {
        contexts.remove(&cluster.context)?;
    }
    // Last: as long as it is there, 'down' can be tried again.
    folder.remove()?;
    app.say(&format!("{} are gone", cluster.summary()));
    Ok(Exit::Done)
}

/// Has a launcher delete its folder, in which files are of users that it alone may act for, and what it keeps outside: control groups and
/// claimed ids.
fn delete(data: &Path) -> Result<(), Refusal> {
    let help = "fix the cause, and run 'bulkhead dev down' again";
    let refuse = |reason: String| about(data, Code::DevFailed, reason, help);
    let output = std::process::Command::new(unit::program(Kind::Worker.program())?)
        .arg("--data")
        .arg(data)
        .arg("--delete")
        .output()
        .map_err(|e| refuse(e.to_string()))?;
    if output.status.success() {
        return Ok(());
    }
    Err(refuse(String::from_utf8_lossy(&output.stderr).trim().to_owned()))
}
