//! `node`: the machines of the cluster, managers and workers.

mod machine;
mod role;

use std::collections::BTreeSet;
use std::time::Duration;

use bulkhead_identity::seam::millis;
use bulkhead_proto::limits;
use bulkhead_proto::wire::{
    self, Availability, ClusterStatus, ExposedSecret, GetExposureRequest, Kind, Label, ListRequest, Listed,
    Node, NodeChange, NodeRequest, NodeStatus, RemoveRequest, Role, Secret, Task, TaskState, Ticket,
    UpdateNodeRequest,
};
use clap::{Args, Subcommand};
use serde_json::{Value, json};

pub(crate) use self::machine::Machine;
use crate::app::App;
use crate::connection::{Connection, Control, Patience, removal};
use crate::field;
use crate::host::ssh;
use crate::noun::{self, Named};
use crate::output::{Filters, Format, Listing, Row, text};
use crate::refusal::Refusal;
use crate::secret;
use crate::task;
use crate::wait::{self, Waiting};

/// The name of what a worker tells of a feature that its machine lacks.
const FALLBACK: &str = "fallback";

/// The columns of `node ls`.
const HEADERS: [&str; 11] = [
    "ID",
    "NAME",
    "ROLE",
    "STATE",
    "AVAILABILITY",
    "ADDRESS",
    "LEADER",
    "CLOCK",
    "RENEWED",
    "CERTIFICATE ENDS",
    "VERSION",
];

/// What can be done with nodes.
#[derive(Debug, Subcommand)]
pub(crate) enum NodeVerb {
    /// Adds a server to the cluster through ssh
    Add(ssh::AddOptions),
    /// Lists the nodes
    #[command(visible_alias = "list")]
    Ls(Filters),
    /// Lists the tasks of nodes, ended ones too
    Ps {
        /// Names or ids; the first 12 characters of an id are enough
        #[arg(required = true, value_name = "NODE")]
        nodes: Vec<String>,
        #[command(flatten)]
        filters: Filters,
    },
    /// Shows nodes in detail
    Inspect {
        /// Names or ids; the first 12 characters of an id are enough
        #[arg(required = true, value_name = "NODE")]
        nodes: Vec<String>,
        /// Also shows which secrets they hold or held, and why
        #[arg(long)]
        exposure: bool,
    },
    /// Changes a node's labels, or clears the alarm about a manager's clone
    Update(Update),
    /// Takes the tasks off nodes, gives them no new ones, and waits until the tasks are gone
    Drain(Waited),
    /// Gives nodes no new tasks
    Pause(Named<Node>),
    /// Lets nodes receive new tasks again
    Activate(Named<Node>),
    /// Cuts off nodes that are not trusted any more, and lists the secrets that they held
    Quarantine {
        #[command(flatten)]
        which: Named<Node>,
        /// Allows it for a voting manager that is lost for good
        #[arg(long)]
        force: bool,
        /// Quarantines only the worker of a machine that is also a manager
        #[arg(long)]
        worker_only: bool,
    },
    /// Makes nodes managers, and waits until they vote
    Promote {
        #[command(flatten)]
        nodes: Waited,
        /// Starts a manager on this server through ssh, for a node that runs only a worker
        #[arg(long, value_name = "[USER@]HOST", value_parser = crate::host::ssh::destination)]
        ssh: Option<String>,
    },
    /// Turns a manager into a standby, and renews the key ring and the root that it had access to
    Demote {
        /// Name or id; the first 12 characters of an id are enough
        node: String,
        /// Renews nothing: the machine is trusted to keep no copy of what it could open
        #[arg(long)]
        clean: bool,
        #[command(flatten)]
        waiting: Waiting,
    },
    /// Admits machines that wait for approval
    Approve(Applicants),
    /// Rejects machines that wait for approval
    Reject(Applicants),
    /// Removes machines from the cluster permanently. A drained machine that is also a manager is demoted first
    #[command(visible_alias = "remove")]
    Rm {
        #[command(flatten)]
        which: Named<Node>,
        /// Removes a node even if it is ready
        #[arg(long)]
        force: bool,
        /// Keeps the key ring and the root; only for a manager whose disk nobody else could read
        #[arg(long)]
        clean: bool,
        /// Removes only the worker of a machine that is also a manager
        #[arg(long)]
        worker_only: bool,
    },
}

/// Nodes whose change takes a while.
#[derive(Debug, Args)]
pub(crate) struct Waited {
    #[command(flatten)]
    which: Named<Node>,
    #[command(flatten)]
    waiting: Waiting,
}

/// Machines that wait for approval.
#[derive(Debug, Args)]
pub(crate) struct Applicants {
    /// Names, ids or keys that 'node ls' shows as waiting; 12 characters of an id or key will do
    #[arg(required = true, value_name = "NODE")]
    nodes: Vec<String>,
}

/// Flags of `node update`.
#[derive(Debug, Args)]
pub(crate) struct Update {
    /// Name or id; the first 12 characters of an id are enough
    node: String,
    /// Sets a label, key=value
    #[arg(long, value_name = "KEY=VALUE", value_parser = field::label_value)]
    label_add: Vec<Label>,
    /// Removes a label
    #[arg(long, value_name = "KEY")]
    label_rm: Vec<String>,
    /// active, pause or drain
    #[arg(long, value_parser = availability)]
    availability: Option<Availability>,
    /// Clears a manager's alarm, once the copy of its superseded key was found or proved to be an old backup
    #[arg(long)]
    clear_alarm: bool,
}

fn availability(text: &str) -> Result<Availability, String> {
    match text {
        "active" => Ok(Availability::Active),
        "pause" => Ok(Availability::Pause),
        "drain" => Ok(Availability::Drain),
        _ => Err("one of active, pause, drain".into()),
    }
}

pub(crate) async fn run(verb: NodeVerb, app: &mut App<'_>) -> Result<(), Refusal> {
    match verb {
        NodeVerb::Add(options) => Box::pin(ssh::add(options, app)).await,
        NodeVerb::Ls(filters) => ls(app, &filters).await,
        NodeVerb::Ps { nodes, filters } => task::of_nodes(app, nodes, &filters).await,
        NodeVerb::Inspect { nodes, exposure } => {
            let mut connection = app.connect()?;
            let status = connection.status().await?;
            let mut found = Vec::new();
            for selector in &nodes {
                let mut node = Machine::get(&mut connection, selector).await?.json(&status);
                if exposure {
                    let held = held_secrets(&mut connection, selector).await?;
                    node["exposure"] = held.iter().map(secret::exposed_json).collect();
                }
                found.push(node);
            }
            app.inspect(&found)
        }
        NodeVerb::Update(update) => {
            let request = UpdateNodeRequest {
                availability: update.availability.unwrap_or_default().into(),
                label_add: update.label_add,
                label_rm: update.label_rm,
                clear_alarm: update.clear_alarm,
                ..Default::default()
            };
            change(app, &[update.node], request).await
        }
        NodeVerb::Drain(options) => drain(app, options).await,
        NodeVerb::Pause(which) => change(app, &which.selectors, making(Availability::Pause)).await,
        NodeVerb::Activate(which) => change(app, &which.selectors, making(Availability::Active)).await,
        NodeVerb::Quarantine {
            which,
            force,
            worker_only,
        } => quarantine(app, which.selectors, force, worker_only).await,
        NodeVerb::Promote { nodes, ssh } => {
            role::promote(app, nodes.which.selectors, ssh, nodes.waiting).await
        }
        NodeVerb::Demote { node, clean, waiting } => role::demote(app, node, clean, waiting).await,
        NodeVerb::Approve(it) => judge(app, it.nodes, NodeChange::Approve).await,
        NodeVerb::Reject(it) => judge(app, it.nodes, NodeChange::Reject).await,
        NodeVerb::Rm {
            which,
            force,
            clean,
            worker_only,
        } => remove(app, which.selectors, force, clean, worker_only).await,
    }
}

/// The secrets that a node holds or held.
async fn held_secrets(connection: &mut Connection, node: &str) -> Result<Vec<ExposedSecret>, Refusal> {
    let place = format!("node {node}");
    let node = node.to_owned();
    let secret = String::new();
    let request = GetExposureRequest { node, secret };
    let exposure = connection.ask(&place, request, Control::get_exposure).await?;
    Ok(exposure.secrets)
}

/// A manager could open everything: what the cluster does about that, and what is left to do.
async fn exposed_by_manager(connection: &mut Connection, app: &mut App<'_>) -> Result<(), Refusal> {
    app.say("the other managers no longer accept it; its host keeps a copy of the state until it is wiped");
    app.say(
        "it could open every secret and the root's key: the key ring and the root are renewed by themselves",
    );
    app.say("('bulkhead cluster status' and 'bulkhead cluster ca status' show how far)");
    let secrets: Vec<Secret> = connection.all().await?;
    if !secrets.is_empty() {
        let names = Vec::from_iter(secrets.into_iter().map(|it| it.name)).join(", ");
        app.say(&format!(
            "if the host cannot be trusted, change these secrets at their source: {names}"
        ));
    }
    Ok(())
}

/// Changes what a node is to the cluster; its id.
async fn tell(
    connection: &mut Connection,
    selector: &str,
    change: NodeChange,
    (force, clean): (bool, bool),
) -> Result<String, Refusal> {
    let request = NodeRequest {
        request_id: text::new_id().to_vec(),
        change: change.into(),
        selector: selector.to_owned(),
        force,
        clean,
    };
    let place = format!("node {selector}");
    // Whoever is let in gets a certificate.
    let changed = connection.change_within(Patience::SIGNING, &place, request, Control::change_node);
    Ok(text::id(&changed.await?.id))
}

/// Lets those in who wait for approval, or turns them away.
async fn judge(app: &mut App<'_>, nodes: Vec<String>, change: NodeChange) -> Result<(), Refusal> {
    let mut connection = app.connect()?;
    for selector in nodes {
        let id = tell(&mut connection, &selector, change, (false, false)).await?;
        app.print(&format!("{id}\n"))?;
    }
    Ok(())
}

/// Removes nodes for ever, and says what they may still know.
async fn remove(
    app: &mut App<'_>,
    nodes: Vec<String>,
    force: bool,
    clean: bool,
    worker_only: bool,
) -> Result<(), Refusal> {
    app.confirm(&format!("Remove {} for ever?", nodes.join(", ")))?;
    let mut connection = app.connect()?;
    for selector in nodes {
        let place = format!("node {selector}");
        let machine = Machine::get(&mut connection, &selector)
            .await?
            .narrow(worker_only)?;
        let node = &machine.node;
        let is_demoted = role::leave_quorum(app, &mut connection, &machine, force, clean).await?;
        // The leader may have removed the manager's record during the demotion.
        let current = Machine::get(&mut connection, &text::id(&node.id))
            .await?
            .narrow(worker_only)?;
        let request = RemoveRequest {
            force,
            clean,
            ..removal(Kind::Node, &current.manager().id)
        };
        connection.remove(&place, request).await?;
        app.print_id(&node.id)?;
        match (is_demoted || machine.manager().role() == Role::Manager, clean) {
            (false, _) => {}
            (true, true) => app.say(
                "nothing is renewed: whoever has its disk and its key file can still open every secret and the root's key",
            ),
            (true, false) => exposed_by_manager(&mut connection, app).await?,
        }
    }
    Ok(())
}

/// Cuts nodes off, and says which secrets are no secrets any more.
async fn quarantine(
    app: &mut App<'_>,
    nodes: Vec<String>,
    force: bool,
    worker_only: bool,
) -> Result<(), Refusal> {
    app.confirm(&format!("Cut off {} for ever?", nodes.join(", ")))?;
    for selector in nodes {
        let mut connection = app.connect()?;
        let machine = Machine::get(&mut connection, &selector)
            .await?
            .narrow(worker_only)?;
        let node = &machine.node;
        // By its id: see [`removal`]. The manager's id selects the whole machine.
        let id = text::id(&machine.manager().id);
        tell(&mut connection, &id, NodeChange::Quarantine, (force, false)).await?;
        app.print_id(&node.id)?;
        let held = held_secrets(&mut connection, &selector).await?;
        let names: BTreeSet<String> = held.into_iter().map(|it| it.secret_name).collect();
        app.say(&match Vec::from_iter(names).join(", ").as_str() {
            "" => format!("node {selector} is cut off; it held no secret, as far as the cluster knows"),
            names => format!(
                "node {selector} is cut off; it held: {names}\nchange each where it comes from, and then here: \
                 'bulkhead secret rotate NAME FILE' also replaces the tasks that use it"
            ),
        });
        if machine.companion.is_some() && machine.manager().role() == Role::Manager {
            exposed_by_manager(&mut connection, app).await?;
        }
    }
    Ok(())
}

/// The update that sets the availability and nothing else.
fn making(availability: Availability) -> UpdateNodeRequest {
    UpdateNodeRequest {
        availability: availability.into(),
        ..Default::default()
    }
}

/// Makes the same update to each of these nodes.
async fn change(app: &mut App<'_>, nodes: &[String], mut update: UpdateNodeRequest) -> Result<(), Refusal> {
    for selector in nodes {
        update.request_id = text::new_id().to_vec();
        update.selector.clone_from(selector);
        let mut connection = app.connect()?;
        let place = format!("node {selector}");
        let changed = connection.change(&place, update.clone(), Control::update_node);
        app.print_id(&changed.await?.id)?;
    }
    Ok(())
}

/// Drains nodes, and waits until no task runs on them.
async fn drain(app: &mut App<'_>, Waited { which, waiting }: Waited) -> Result<(), Refusal> {
    let nodes = &which.selectors;
    change(app, nodes, making(Availability::Drain)).await?;
    if waiting.detach {
        return Ok(());
    }
    let mut connection = app.connect()?;
    let mut progress = app.progress();
    let poll = async {
        let mut pause = wait::POLL / 8; // most are gone in a moment
        loop {
            let mut left = 0;
            for node in nodes {
                let request = ListRequest {
                    node: node.clone(),
                    ..ListRequest::of(Kind::Task)
                };
                let tasks = connection.list(request).await?;
                let state = |it: &Task| it.status.as_ref().map_or(0, |status| status.state);
                let tasks = tasks.iter().filter_map(Listed::of);
                let count = tasks.filter(|it| state(it) < TaskState::Complete.into()).count();
                progress.set(node, &format!("{count} tasks left"));
                left += count;
            }
            if left == 0 {
                return Ok(());
            }
            tokio::time::sleep(pause).await;
            pause = wait::POLL.min(pause * 2);
        }
    };
    let help = "the tasks go on leaving; 'bulkhead node ls' and 'bulkhead task ls' show how far it is";
    wait::bounded(waiting.patience, "node drain", help, poll).await
}

async fn ls(app: &mut App<'_>, filters: &Filters) -> Result<(), Refusal> {
    let mut connection = app.connect()?;
    let status = connection.status().await?;
    let nodes: Vec<Node> = connection.all().await?;
    let tickets: Vec<Ticket> = connection.all().await?;
    let now = text::now_ms();
    let mut rows: Vec<Row> = Machine::group(&nodes)
        .iter()
        .map(|machine| row(app, machine, &status))
        .collect();
    let waiting = tickets.iter().filter(|it| it.expires_at > now);
    let waiting = waiting.flat_map(|ticket| ticket.waiting.iter().map(move |who| (ticket, who)));
    rows.extend(waiting.clone().map(|(ticket, who)| waiting_row(app, ticket, who)));
    let listing = Listing {
        headers: &HEADERS,
        keys: &["id", "name", "role", "state", "availability", "leader", "address"],
        rows,
    };
    app.list(listing, filters)?;
    if !app.global.quiet && app.global.format.is_none_or(|it| it == Format::Table) {
        for node in nodes.iter().filter(|node| node.status() == NodeStatus::NotReady) {
            app.say(&format!(
                "{} cannot start tasks: {}",
                node.name, node.status_reason
            ));
        }
        for warning in nodes.iter().filter_map(clone_warning) {
            app.say(&warning);
        }
        for (_, who) in waiting {
            let name = &who.name;
            let from = or_unknown(&who.seen);
            let key = hex(&who.key_id);
            app.say(&format!(
                "{name} waits for 'bulkhead node approve {name}' or 'node reject {name}': from {from}, key {key}"
            ));
        }
    }
    Ok(())
}

fn row(app: &App<'_>, machine: &Machine, status: &ClusterStatus) -> Row {
    let node = &machine.node;
    let id = text::id(&node.id);
    let json = machine.json(status);
    let simulated = if is_simulated(node) { ", simulated" } else { "" };
    let version = node.description.as_ref().map(|it| it.program_version.clone());
    let cells = vec![
        app.id_cell(&id),
        node.name.clone(),
        machine.roles().join(","),
        format!("{}{simulated}", machine.state()),
        availability_word(node).into(),
        machine.manager().address.clone(),
        if json["leader"] == true { "leader" } else { "" }.into(),
        clock(node),
        text::from_now(issued_at(node)),
        text::from_now(not_after(node)),
        version.unwrap_or_default(),
    ];
    Row { id, cells, json }
}

/// What a node's sandbox has to do without, as its worker found it.
pub(crate) async fn fallbacks(app: &App<'_>, name: &str) -> Result<Vec<String>, Refusal> {
    let nodes: Vec<Node> = app.connect()?.all().await?;
    let about = nodes.into_iter().find(|node| node.name == name);
    let features = about.and_then(|it| it.description).unwrap_or_default().features;
    let fallbacks = features.into_iter().filter(|it| it.name == FALLBACK);
    Ok(fallbacks.map(|it| it.state).collect())
}

/// What an operator has to know and do where somebody has a copy of a node's key.
fn clone_warning(node: &Node) -> Option<String> {
    let clone = node.clone_seen.as_ref()?;
    let (name, from) = (&node.name, or_unknown(&clone.address));
    let at = text::date(clone.at);
    let next = match node.quarantined_at {
        0 => format!(
            "it is a manager, and not put into quarantine by itself: see docs/operations/lost-and-untrusted-nodes.md, \
             then 'bulkhead node update --clear-alarm {name}'"
        ),
        _ => format!("it is in quarantine: 'bulkhead node inspect --exposure {name}' lists what it held"),
    };
    Some(format!(
        "somebody at {from} showed a superseded key of {name} at {at}: a copy of it, or an old backup; {next}"
    ))
}

/// Who waits for approval, as a node that is not one yet.
fn waiting_row(app: &App<'_>, ticket: &Ticket, who: &wire::Waiting) -> Row {
    let id = text::id(&who.node_id);
    let json = json!({
        "id": id,
        "name": who.name,
        "role": text::role(ticket.role()),
        "state": "waiting",
        "address": who.seen,
        "advertised": who.address,
        "key_id": hex(&who.key_id),
        "ticket": text::id(&ticket.id),
        "since": text::time(who.since),
        "until": text::time(ticket.expires_at),
    });
    let version = who.description.as_ref().map(|it| it.program_version.clone());
    let cells = vec![
        app.id_cell(&id),
        who.name.clone(),
        text::role(ticket.role()).into(),
        "waiting".into(),
        "-".into(),
        who.seen.clone(),
        String::new(),
        "-".into(),
        "-".into(),
        text::from_now(ticket.expires_at),
        version.unwrap_or_default(),
    ];
    Row { id, cells, json }
}

fn or_unknown(address: &str) -> &str {
    text::or(address, "an unknown address")
}

/// When the newest certificate ends. An older one may end later, where they are made to last shorter.
fn not_after(node: &Node) -> i64 {
    node.keys.last().map_or(0, |key| key.not_after)
}

/// When the newest certificate was issued; it starts a little before.
fn issued_at(node: &Node) -> i64 {
    let issued = |key: &wire::NodeKey| {
        key.not_before
            .saturating_add(millis(limits::CERTIFICATE_BACKDATE))
    };
    node.keys.last().map_or(0, issued)
}

/// Whether nothing runs there but what is pretended.
fn is_simulated(node: &Node) -> bool {
    node.description.as_ref().is_some_and(|about| about.simulated)
}

fn state(node: &Node) -> &'static str {
    match node.status() {
        NodeStatus::Unspecified | NodeStatus::Unknown => "unknown",
        NodeStatus::Ready => "ready",
        NodeStatus::NotReady => "not-ready",
        NodeStatus::Down => "down",
    }
}

fn availability_word(node: &Node) -> &'static str {
    match node.availability() {
        _ if node.quarantined_at != 0 => "quarantine",
        Availability::Unspecified | Availability::Active => "active",
        Availability::Pause => "pause",
        Availability::Drain => "drain",
    }
}

/// A node in a few words, for events.
pub(crate) fn summary(node: &Node) -> String {
    let clone = node.clone_seen.as_ref().map_or("", |_| " with a clone");
    let role = text::role(node.role());
    format!("{role} {} {}{clone}", state(node), availability_word(node))
}

/// A node as scripts read it.
pub(crate) fn json(node: &Node, status: &ClusterStatus) -> Value {
    let manager = node.role() == Role::Manager;
    let member = status.members.iter().find(|m| manager && m.node_id == node.id);
    let about = node.description.as_ref();
    json!({
        "id": text::id(&node.id),
        "name": node.name,
        "role": text::role(node.role()),
        "address": node.address,
        "state": state(node),
        "state_reason": node.status_reason,
        "state_since": text::time(node.status_since),
        "availability": availability_word(node),
        "simulated": is_simulated(node),
        "leader": member.is_some_and(|m| m.leader),
        "wanted_role": match node.wanted_role() {
            Role::Unspecified => text::role(node.role()),
            wanted => text::role(wanted),
        },
        "voter": member.is_some_and(|m| m.voter),
        "member_id": node.member_id,
        "labels": text::labels(&node.labels),
        "clock_ahead_ms": (node.clock_measured_at != 0).then_some(node.clock_ahead_ms),
        "clock_measured_at": text::time(node.clock_measured_at),
        "certificate_not_after": text::time(not_after(node)),
        "certificate_issued_at": text::time(issued_at(node)),
        "keys": node.keys.iter().map(|key| json!({
            "key_id": hex(&key.key_id),
            "not_before": text::time(key.not_before),
            "not_after": text::time(key.not_after),
        })).collect::<Vec<_>>(),
        "clone_seen": node.clone_seen.as_ref().map(|clone| json!({
            "at": text::time(clone.at),
            "address": clone.address,
            "key_id": hex(&clone.key_id),
        })),
        "description": about.map(|about| json!({
            "hostname": about.hostname,
            "architecture": about.architecture,
            "operating_system": about.operating_system,
            "kernel": about.kernel,
            "cpu_millis": about.cpu_millis,
            "memory_bytes": about.memory_bytes,
            "program_version": about.program_version,
            "offers": about.offers.iter()
                .map(|it| json!({ "path": it.path, "read_only": it.read_only })).collect::<Vec<_>>(),
            "offers_network": about.offers_network,
            "resources": about.resources.iter()
                .map(|it| (it.name.clone(), it.amount.into())).collect::<serde_json::Map<String, Value>>(),
            "features": about.features.iter().filter(|f| f.name != FALLBACK)
                .map(|f| (f.name.clone(), Value::String(f.state.clone()))).collect::<serde_json::Map<_, _>>(),
            "fallbacks": about.features.iter().filter(|f| f.name == FALLBACK).map(|f| &f.state).collect::<Vec<_>>(),
        })),
        "created_at": text::time(noun::created_at(node)),
    })
}

/// How a node's clock goes, as its manager measured it last.
fn clock(node: &Node) -> String {
    let apart = Duration::from_millis(node.clock_ahead_ms.unsigned_abs());
    match node.clock_measured_at {
        0 => "-".into(),
        _ if apart < limits::CLOCK_MOVED => "ok".into(),
        _ => {
            let sign = if node.clock_ahead_ms < 0 { '-' } else { '+' };
            let note = if apart > limits::CLOCK_SKEW { "!" } else { "" };
            format!("{sign}{}{note}", text::rough(apart))
        }
    }
}

/// Bytes as hex, for digests and key ids.
pub(crate) fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_machine_that_waits_has_its_version_under_that_header() {
        let who = wire::Waiting {
            description: Some(wire::NodeDescription {
                program_version: "1.2".into(),
                ..Default::default()
            }),
            ..Default::default()
        };
        let (mut out, mut err) = (Vec::new(), Vec::new());
        let app = App::new(Default::default(), &mut out, &mut err);
        let cells = waiting_row(&app, &Ticket::default(), &who).cells;
        let cell = HEADERS.iter().zip(cells).find(|it| *it.0 == "VERSION");
        assert_eq!(cell.map(|it| it.1).as_deref(), Some("1.2"));
    }
}
