//! `dev up`: the steps by which an operator makes a cluster, one after the other.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::TcpListener;
use std::path::PathBuf;
use std::time::Duration;

use bulkhead_proto::timeouts::Timeouts;
use bulkhead_proto::wire::{JoinRequest, Role};
use clap::Args;
use futures::future::try_join_all;

use super::group::unified;
use super::layout::{Cluster, Folder, Kind, Node, about, subnet, unusable};
use super::{nodes, simulated, unit};
use crate::app::App;
use crate::cluster::{Init, Ticket, found, join, ticket};
use crate::connection::Connection;
use crate::node;
use crate::output::Progress;
use crate::refusal::{Code, Exit, Refusal};

/// The context that is made where none is named.
const CONTEXT: &str = "dev";
/// All nodes are ready after seconds; a machine under load takes longer.
const READY: Duration = Duration::from_secs(180);
/// More would not fit this machine, nor the last number of an address.
const MOST_WORKERS: i64 = 100;

/// Flags of `dev up`.
#[derive(Debug, Args)]
pub(super) struct Up {
    /// Managers; an odd number survives most losses for its size
    #[arg(long, value_name = "COUNT", default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=9))]
    managers: u8,
    /// Workers
    #[arg(long, value_name = "COUNT", default_value_t = 2, value_parser = clap::value_parser!(u8).range(0..=MOST_WORKERS))]
    workers: u8,
    /// Manager programs that wait to be promoted
    #[arg(long, value_name = "COUNT", default_value_t = 0, value_parser = clap::value_parser!(u8).range(0..=9))]
    standbys: u8,
    /// Simulated workers that run no tasks, to test a large cluster; each has its own keys and session
    #[arg(long, value_name = "COUNT", default_value_t = 0, value_parser = clap::value_parser!(u16).range(0..=simulated::MOST))]
    simulated_workers: u16,
    /// A file that lists the host folders and devices that workers offer, in the format of /etc/bulkhead/offers
    #[arg(long, value_name = "FILE")]
    offers: Option<PathBuf>,
    /// Where the workers send the logs of their tasks, in the form of bulkhead-worker's --send-logs
    #[arg(long, value_name = "PLACE")]
    send_logs: Option<String>,
    /// Uses the shortest election and node timeouts, so that failover is quick; a slow machine then reports false failures
    #[arg(long, env = "BULKHEAD_DEV_FAST_FAILOVER", value_parser = clap::builder::FalseyValueParser::new())]
    fast_failover: bool,
    /// The loopback network of the nodes: three numbers
    #[arg(long, value_name = "NETWORK", env = "BULKHEAD_DEV_SUBNET", default_value = "127.77.0",
          value_parser = subnet)]
    subnet: [u8; 3],
}

pub(super) async fn run(folder: &Folder, options: Up, app: &mut App<'_>) -> Result<Exit, Refusal> {
    if let Some(running) = folder.load()? {
        return Err(there_is_one(folder, &running));
    }
    for kind in [Kind::Manager, Kind::Worker] {
        for program in kind.programs() {
            unit::program(program)?;
        }
    }
    let context = app.global.context.clone().unwrap_or_else(|| CONTEXT.into());
    if app.contexts().names()?.contains(&context) {
        let reason = format!("there is a context '{context}' of another cluster");
        let help = format!("'bulkhead context rm {context}', or name another with --context");
        return Err(Refusal::new(Code::ContextExists, "dev up", reason, help));
    }
    let group = match nix::unistd::geteuid().is_root() {
        true => Some(unified()?.join(group_name(folder))),
        false => None,
    };
    let counts = [
        (Kind::Manager, options.managers),
        (Kind::Worker, options.workers),
        (Kind::Standby, options.standbys),
    ];
    let simulated = options.simulated_workers;
    let mut cluster = Cluster::plan(counts, simulated, options.subnet, context, group);
    cluster.send_logs = options.send_logs;
    for manager in cluster.of(Kind::Manager).chain(cluster.of(Kind::Standby)) {
        check_free(manager)?;
    }
    folder.create(&cluster)?;
    if let Some(file) = &options.offers {
        std::fs::copy(file, folder.offers()).map_err(|e| unusable(file, &e))?;
    }
    let started = tokio::time::Instant::now();
    let timeouts = if options.fast_failover {
        Timeouts::SHORTEST
    } else {
        Timeouts::DEFAULT
    };
    make(folder, &cluster, timeouts, app).await.inspect_err(|_| {
        app.say("the local cluster did not start completely; 'bulkhead dev logs NODE' may say more, 'bulkhead dev down' removes it");
    })?;
    app.say(&format!(
        "{} are ready after {:.1} s; the context '{}' is selected",
        cluster.summary(),
        started.elapsed().as_secs_f32(),
        cluster.context
    ));
    if let (None, Some(worker)) = (&cluster.group, cluster.of(Kind::Worker).next()) {
        app.say("without root, workers have these limitations:");
        for fallback in node::fallbacks(app, &worker.name).await? {
            app.say(&format!("  {fallback}"));
        }
    }
    nodes::status(folder, &crate::output::Filters::default(), app).await
}

fn there_is_one(folder: &Folder, running: &Cluster) -> Refusal {
    let runs = folder.group(running).populated().unwrap_or(true);
    let state = if runs { "runs" } else { "is stopped" };
    let why = format!("a local cluster {state} here: {}", running.summary());
    let help = "'bulkhead dev status' shows it, 'bulkhead dev down' removes it; --dir and --subnet make another beside it";
    about(folder.path(), Code::DevRunning, why, help)
}

/// The groups of two local clusters must not meet.
fn group_name(folder: &Folder) -> PathBuf {
    let mut hasher = DefaultHasher::new();
    folder.path().hash(&mut hasher);
    format!("bulkhead-dev-{:016x}", hasher.finish()).into()
}

/// Another cluster may have these addresses, whatever its folder.
fn check_free(manager: &Node) -> Result<(), Refusal> {
    let address = manager.listen();
    let Err(error) = TcpListener::bind(&address) else {
        return Ok(());
    };
    if error.kind() == std::io::ErrorKind::AddrInUse {
        let why = "another program listens there, perhaps another local cluster";
        let help = "choose another network with --subnet, like --subnet 127.78.0";
        return Err(Refusal::new(Code::DevRunning, address, why, help));
    }
    let help = "is the loopback interface up?";
    Err(Refusal::new(Code::DevFailed, address, error.to_string(), help))
}

async fn make(
    folder: &Folder,
    cluster: &Cluster,
    timeouts: Timeouts,
    app: &mut App<'_>,
) -> Result<(), Refusal> {
    let all = folder.group(cluster);
    all.create().map_err(|e| unusable(folder.path(), &e))?;
    for node in cluster.single() {
        unit::spawn(folder, node)?;
    }
    try_join_all(cluster.single().map(|node| nodes::started(folder, node))).await?;

    let first = cluster.of(Kind::Manager).next();
    let first =
        first.ok_or_else(|| Refusal::new(Code::Internal, "dev up", "no manager was planned", "report it"))?;
    app.global.socket = Some(folder.socket(first));
    app.global.context = Some(cluster.context.clone());
    let init = Init::local(first.listen(), first.name.clone(), timeouts);
    found(&init, app).await?;

    let mut program = app.program()?;
    let others = || cluster.single().filter(|node| node.name != first.name);
    let mut tickets = BTreeMap::new();
    for (kind, role) in [
        (Kind::Manager, Role::Manager),
        (Kind::Worker, Role::Worker),
        (Kind::Standby, Role::Standby),
    ] {
        let uses = others().filter(|node| node.kind == kind).count();
        if let uses @ 1.. = u32::try_from(uses).unwrap_or(u32::MAX) {
            tickets.insert(kind, ticket::issue_for(&mut program, role, uses).await?);
        }
    }
    let progress = RefCell::new(app.progress());
    let joins = others().map(|node| join_node(folder, node, &tickets[&node.kind], first, &progress));
    try_join_all(joins).await?;
    try_join_all(cluster.single().map(|node| ready(folder, node))).await?;
    simulated::begin(folder, cluster, &mut program, &progress).await
}

async fn join_node(
    folder: &Folder,
    node: &Node,
    ticket: &Ticket,
    first: &Node,
    progress: &RefCell<Progress<'_>>,
) -> Result<(), Refusal> {
    let listen = match node.kind {
        Kind::Manager | Kind::Standby => node.listen(),
        Kind::Worker | Kind::Simulated => String::new(),
    };
    let request = JoinRequest {
        ticket: ticket.to_string(),
        addresses: vec![first.listen()],
        advertise: listen.clone(),
        listen,
        name: node.name.clone(),
        require_name: true,
    };
    let program = Connection::to_socket(&folder.socket(node));
    progress.borrow_mut().set(&node.name, "joins");
    // Each hop is a line where one node joins; of many nodes only what goes wrong is one.
    let shown = |step: &str, line: &str| {
        if line.starts_with(join::FAILED) {
            progress.borrow_mut().set(&node.name, &format!("{step}: {line}"));
        }
    };
    join::follow(&program, request, shown).await?;
    progress.borrow_mut().set(&node.name, "joined");
    Ok(())
}

async fn ready(folder: &Folder, node: &Node) -> Result<(), Refusal> {
    let ready = async {
        while !nodes::ask(folder, node).await.is_some_and(|status| status.ready) {
            tokio::time::sleep(nodes::LOOK).await;
        }
    };
    nodes::within(READY, node, "it is not ready", ready).await
}
