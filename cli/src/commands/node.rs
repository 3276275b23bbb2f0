//! `node`: the machines of the cluster, managers and workers.

mod addresses;
mod age;
mod boot_report;
mod copies;
mod drain;
mod json;
mod machine;
mod operations;
mod role;

use std::collections::BTreeSet;
use std::time::Duration;

use bulkhead_client::machine::ClusterHost;
use bulkhead_platform::environment::millis;
use bulkhead_proto::describe::{availability as availability_word, node_state as state};
use bulkhead_proto::limits;
use bulkhead_proto::object::StateObject as _;
use bulkhead_proto::wire::{
    self, Availability, ClusterStatus, ExposedSecret, GetExposureRequest, JoinToken, Kind, Label,
    ListRequest, Node, NodeChange, NodeRequest, NodeStatus, RemoveRequest, Secret, UpdateNodeRequest, Volume,
};
use clap::{Args, Subcommand};
use serde::Serialize;

pub(crate) use self::boot_report::degraded_warning;
use self::machine::{ClusterHostExt as _, MachineJson};
pub(crate) use self::operations::doctor;
use crate::app::{CliInvocation, ObjectName};
use crate::args::field;
use crate::client::wait::WaitOptions;
use crate::commands::host::ssh;
use crate::commands::secret;
use crate::commands::task;
use crate::error::{CliError, Code};
use crate::output::{FilterArgs, OutputFormat, OutputTable, OutputTableRow, text, to_value};
use crate::resource::{self, SelectorArgs};
use bulkhead_client::connection::{ApiConnection, Control, RequestTimeouts, removal};

/// The feature name that a worker reports for each sandbox feature that is unavailable on its machine.
const FALLBACK_FEATURE: &str = "fallback";

/// The timeouts for removing a manager. The response comes only after several Raft membership changes.
const MANAGER_REMOVAL_TIMEOUTS: RequestTimeouts = RequestTimeouts {
    attempt: Duration::from_secs(20),
    total: Duration::from_secs(30),
};

/// The columns of `node ls`. The last two appear only if a node belongs to a group.
const HEADERS: [&str; 13] = [
    "ID",
    "NAME",
    "ROLE",
    "STATE",
    "AVAILABILITY",
    "ADDRESS",
    "LEADER",
    "CLOCK",
    "RENEWED",
    "CERTIFICATE EXPIRES",
    "VERSION",
    "AGE",
    "DUE",
];

/// Subcommands of `node`.
#[derive(Debug, Subcommand)]
pub(crate) enum NodeCommand {
    /// Add a server to the cluster over ssh
    Add(ssh::AddNodeArgs),
    /// List nodes
    #[command(visible_alias = "list")]
    Ls(FilterArgs),
    /// List the tasks of nodes, including stopped tasks
    Ps {
        /// Names or IDs; the first 12 characters of an ID are enough
        #[arg(required = true, value_name = "NODE")]
        nodes: Vec<String>,
        #[command(flatten)]
        filters: FilterArgs,
    },
    /// Show detailed information on nodes
    Inspect {
        /// Names or IDs; the first 12 characters of an ID are enough
        #[arg(required = true, value_name = "NODE")]
        nodes: Vec<String>,
        /// Also show which secrets the nodes hold or held, and why, and with which nodes they replicate volumes
        #[arg(long)]
        exposure: bool,
    },
    /// Show the logs of the kernel and the daemons of a node that runs the OS image
    Logs(operations::NodeLogsArgs),
    /// Old spelling of 'doctor'
    #[command(hide = true)]
    Doctor {
        /// Name or ID; the first 12 characters of an ID are enough
        node: String,
    },
    /// Reboot a node that runs the OS image, and wait until it is back
    ///
    /// The node's tasks stop. Drain the node first to move them without an interruption.
    Reboot(operations::RebootNodeArgs),
    /// Update a node's labels, availability or addresses, or clear the warning that a manager's old key was
    /// used
    Update(UpdateNodeArgs),
    /// Move all tasks off nodes, schedule no new ones there, and wait until the replicas run elsewhere
    ///
    /// Replicas move as in a rolling update. A replica that no other node can run is stopped with a warning.
    Drain(NodeChangeArgs),
    /// Stop scheduling new tasks on nodes
    Pause(SelectorArgs<Node>),
    /// Resume scheduling tasks on nodes
    Activate(SelectorArgs<Node>),
    /// Revoke the keys of untrusted nodes, and list the secrets that they held
    Quarantine {
        #[command(flatten)]
        which: SelectorArgs<Node>,
        /// Allow quarantining a voting manager that is permanently lost
        #[arg(long)]
        force: bool,
        /// Quarantine only the worker of a machine that is also a manager
        #[arg(long)]
        worker_only: bool,
    },
    /// Promote nodes to managers, and wait until they are voters
    Promote {
        #[command(flatten)]
        nodes: NodeChangeArgs,
        /// Start a manager on this server over ssh, for a node that runs only a worker
        #[arg(long, value_name = "[USER@]HOST", value_parser = crate::commands::host::ssh::destination)]
        ssh: Option<String>,
    },
    /// Demote a manager to a non-voting standby, and rotate the encryption keys and the root CA that it had
    /// access to
    Demote {
        /// Name or ID; the first 12 characters of an ID are enough
        node: String,
        /// Skip key rotation: trust the machine to keep no copy of what it could decrypt
        #[arg(long)]
        clean: bool,
        #[command(flatten)]
        waiting: WaitOptions,
    },
    /// Approve pending join requests
    Approve(PendingJoinArgs),
    /// Reject pending join requests
    Reject(PendingJoinArgs),
    /// Remove machines from the cluster permanently. A drained machine that is also a manager is demoted
    /// first
    #[command(visible_alias = "remove")]
    Rm {
        #[command(flatten)]
        which: SelectorArgs<Node>,
        /// Remove a node even if it is ready
        #[arg(long)]
        force: bool,
        /// Do not rotate the key ring, the root CA and the keys of sites; only for a node whose disk and memory no
        /// third party could read
        #[arg(long)]
        clean: bool,
        /// Remove only the worker of a machine that is also a manager
        #[arg(long)]
        worker_only: bool,
    },
}

/// Arguments of a node command that waits for completion.
#[derive(Debug, Args)]
pub(crate) struct NodeChangeArgs {
    #[command(flatten)]
    which: SelectorArgs<Node>,
    #[command(flatten)]
    waiting: WaitOptions,
}

/// Arguments that select machines whose join is pending approval.
#[derive(Debug, Args)]
pub(crate) struct PendingJoinArgs {
    /// Names, IDs or keys of the nodes that 'node ls' shows as waiting for approval; 12 characters of an ID
    /// or key are enough
    #[arg(required = true, value_name = "NODE")]
    nodes: Vec<String>,
}

/// Flags of `node update`.
#[derive(Debug, Args)]
pub(crate) struct UpdateNodeArgs {
    /// Name or ID; the first 12 characters of an ID are enough
    node: String,
    /// Add or update a label
    #[arg(long, value_name = "KEY=VALUE", value_parser = field::label_value)]
    label_add: Vec<Label>,
    /// Remove a label
    #[arg(long, value_name = "KEY")]
    label_rm: Vec<String>,
    /// Set the availability: active, pause or drain
    #[arg(long, value_parser = availability)]
    availability: Option<Availability>,
    /// Clear the warning that a copy of this manager connected with its old key, once you have found the copy
    /// or identified it as an old backup
    #[arg(long)]
    clear_alarm: bool,
    #[command(flatten)]
    addresses: addresses::NodeAddressArgs,
}

fn availability(text: &str) -> Result<Availability, String> {
    match text {
        "active" => Ok(Availability::Active),
        "pause" => Ok(Availability::Pause),
        "drain" => Ok(Availability::Drain),
        _ => Err("expected one of active, pause, drain".into()),
    }
}

/// The result of `node inspect`.
#[derive(Serialize)]
struct InspectedMachine {
    #[serde(flatten)]
    machine: MachineJson,
    /// The secrets that the machine has held. Only with `--exposure`.
    #[serde(skip_serializing_if = "Option::is_none")]
    exposure: Option<Vec<secret::ExposureJson>>,
    /// The replicated volumes of which the machine has a copy. Only with `--exposure`.
    #[serde(skip_serializing_if = "Option::is_none")]
    volume_copies: Option<Vec<copies::VolumeCopyJson>>,
}

pub(crate) async fn run(command: NodeCommand, app: &mut CliInvocation<'_>) -> Result<(), CliError> {
    match command {
        NodeCommand::Add(options) => Box::pin(ssh::add(options, app)).await,
        NodeCommand::Ls(filters) => ls(app, &filters).await,
        NodeCommand::Ps { nodes, filters } => task::print_for_nodes(app, nodes, &filters).await,
        NodeCommand::Inspect { nodes, exposure } => {
            let mut connection = app.connect()?;
            let status = connection.status().await?;
            let mut found = Vec::new();
            for selector in &nodes {
                let host = ClusterHost::get(&mut connection, selector).await?;
                let machine = host.json(&status);
                let mut volume_copies = None;
                let exposure = if exposure {
                    let volumes: Vec<Volume> = connection.all().await?;
                    let all_nodes: Vec<Node> = connection.all().await?;
                    volume_copies = Some(copies::on_node(&host.node.id, &volumes, &all_nodes));
                    let held = held_secrets(&mut connection, selector).await?;
                    Some(held.iter().map(secret::exposed_json).collect())
                } else {
                    None
                };
                found.push(InspectedMachine {
                    machine,
                    exposure,
                    volume_copies,
                });
            }
            app.inspect(&found)
        }
        NodeCommand::Logs(args) => operations::logs(app, args).await,
        NodeCommand::Doctor { node } => doctor(app, &node, false).await,
        NodeCommand::Reboot(args) => Box::pin(operations::reboot(app, args)).await,
        NodeCommand::Update(update) => {
            if let Some(request) = update.addresses.into_request() {
                return Box::pin(addresses::update(&update.node, request, app)).await;
            }
            let request = UpdateNodeRequest {
                availability: update.availability.unwrap_or_default().into(),
                label_add: update.label_add,
                label_rm: update.label_rm,
                clear_alarm: update.clear_alarm,
                ..Default::default()
            };
            let node = update_node(app, &update.node, request).await?;
            app.show_name(&node)
        }
        NodeCommand::Drain(options) => drain::run(app, options).await,
        NodeCommand::Pause(which) => {
            update_nodes(app, &which.selectors, availability_update(Availability::Pause)).await
        }
        NodeCommand::Activate(which) => {
            update_nodes(app, &which.selectors, availability_update(Availability::Active)).await
        }
        NodeCommand::Quarantine {
            which,
            force,
            worker_only,
        } => quarantine(app, which.selectors, force, worker_only).await,
        NodeCommand::Promote { nodes, ssh } => {
            role::promote(app, nodes.which.selectors, ssh, nodes.waiting).await
        }
        NodeCommand::Demote { node, clean, waiting } => {
            Box::pin(role::demote(app, node, clean, waiting)).await
        }
        NodeCommand::Approve(args) => decide_pending_joins(app, args.nodes, NodeChange::Approve).await,
        NodeCommand::Reject(args) => decide_pending_joins(app, args.nodes, NodeChange::Reject).await,
        NodeCommand::Rm {
            which,
            force,
            clean,
            worker_only,
        } => remove(app, which.selectors, force, clean, worker_only).await,
    }
}

/// Returns the secrets that a node holds or held.
async fn held_secrets(connection: &mut ApiConnection, node: &str) -> Result<Vec<ExposedSecret>, CliError> {
    let subject = format!("node {node}");
    let node = node.to_owned();
    let secret = String::new();
    let request = GetExposureRequest { node, secret };
    let exposure = connection.query(&subject, request, Control::get_exposure).await?;
    Ok(exposure.secrets)
}

/// Prints a security notice after a manager is removed: which secrets the manager could decrypt, which keys
/// the cluster rotates automatically, and which secrets the user must change.
fn report_manager_exposure(secrets: Vec<Secret>, app: &mut CliInvocation<'_>) {
    app.info(
        "the other managers no longer accept the former manager; its host keeps a copy of the \
        cluster state until the host is wiped",
    );
    app.info(
        "the former manager could decrypt every secret and the root key: the cluster rotates the key ring, \
         and then the root CA, unless an external signer holds its key (then block the manager there)",
    );
    app.info(
        "the root CA is not rotated while a manager that missed the last rotation is away; \
         'bulkhead status' and 'bulkhead ca status' show the progress, and what it waits for",
    );
    if !secrets.is_empty() {
        let names = Vec::from_iter(secrets.into_iter().map(|secret| secret.name)).join(", ");
        app.info(&format!(
            "if the host cannot be trusted, change these secrets at their source: {names}"
        ));
    }
}

/// Changes a node's role or membership, and returns its ID.
pub(crate) async fn send_node_change(
    connection: &mut ApiConnection,
    selector: &str,
    change: NodeChange,
    (force, clean): (bool, bool),
) -> Result<String, CliError> {
    let request = NodeRequest {
        request_id: text::new_id().to_vec(),
        change: change.into(),
        selector: selector.to_owned(),
        force,
        clean,
    };
    let subject = format!("node {selector}");
    // Admitting a node issues a certificate.
    let changed = connection.change_within(RequestTimeouts::SIGNING, &subject, request, Control::change_node);
    Ok(text::id(&changed.await?.id))
}

/// Approves or rejects join requests that are waiting for approval.
async fn decide_pending_joins(
    app: &mut CliInvocation<'_>,
    nodes: Vec<String>,
    change: NodeChange,
) -> Result<(), CliError> {
    let mut connection = app.connect()?;
    for selector in nodes {
        let id = send_node_change(&mut connection, &selector, change, (false, false)).await?;
        app.show_item_name(&resource::name_of(&mut connection, Node::ABOUT, &id, &selector).await)?;
    }
    Ok(())
}

/// Removes nodes permanently, and reports which keys they may still have.
async fn remove(
    app: &mut CliInvocation<'_>,
    nodes: Vec<String>,
    force: bool,
    clean: bool,
    worker_only: bool,
) -> Result<(), CliError> {
    app.confirm(&format!("Permanently remove {}?", nodes.join(", ")))?;
    let mut connection = app.connect()?;
    for selector in nodes {
        let subject = format!("node {selector}");
        let machine = ClusterHost::get(&mut connection, &selector)
            .await?
            .narrow(worker_only)?;
        let node = &machine.node;
        let is_demoted = role::leave_quorum(app, &mut connection, &machine, force, clean).await?;
        // The leader may have removed the manager's record during the demotion.
        let current = ClusterHost::get(&mut connection, &text::id(&node.id))
            .await?
            .narrow(worker_only)?;
        let request = RemoveRequest {
            force,
            clean,
            ..removal(Kind::Node, &current.manager().id)
        };
        // The connected manager may be the one to remove, and then answers no further requests.
        let secrets = connection.all().await?;
        let is_manager = current.manager().role().is_raft_member();
        let timeouts = if is_manager {
            MANAGER_REMOVAL_TIMEOUTS
        } else {
            RequestTimeouts::default()
        };
        let removed = connection.change_within(timeouts, &subject, request, Control::remove_object);
        match removed.await {
            Ok(_) => {}
            // The node existed a moment ago, so an earlier attempt has removed it.
            Err(error) if error.code() == Code::NotFound => {}
            Err(error) => {
                if is_manager
                    && [Code::NoQuorum, Code::Unreachable, Code::OutcomeUnknown].contains(&error.code())
                {
                    app.info("the removal may have started: keep the machine running while 'bulkhead node ls' lists it");
                }
                return Err(error);
            }
        }
        connection.reset_endpoint();
        app.show_item_name(&ObjectName::of(node))?;
        match (is_demoted || machine.manager().role().is_raft_member(), clean) {
            (false, _) => {}
            (true, true) => app.info(
                "no keys are rotated: anyone with the manager's disk and key file can still decrypt every \
                 secret and the root key",
            ),
            (true, false) => report_manager_exposure(secrets, app),
        }
    }
    Ok(())
}

/// Revokes the keys of nodes (quarantine), and reports which secrets those nodes held.
async fn quarantine(
    app: &mut CliInvocation<'_>,
    nodes: Vec<String>,
    force: bool,
    worker_only: bool,
) -> Result<(), CliError> {
    app.confirm(&format!("Permanently quarantine {}?", nodes.join(", ")))?;
    for selector in nodes {
        let mut connection = app.connect()?;
        let machine = ClusterHost::get(&mut connection, &selector)
            .await?
            .narrow(worker_only)?;
        let node = &machine.node;
        // Select by id: see [`removal`]. The manager's id selects the whole machine.
        let id = text::id(&machine.manager().id);
        send_node_change(&mut connection, &id, NodeChange::Quarantine, (force, false)).await?;
        app.show_item_name(&ObjectName::of(node))?;
        let held = held_secrets(&mut connection, &selector).await?;
        let (managed, held): (Vec<_>, Vec<_>) =
            held.into_iter().partition(|exposed| exposed.secret_id.is_empty());
        let names: BTreeSet<String> = held.into_iter().map(|exposed| exposed.secret_name).collect();
        app.info(&match Vec::from_iter(names).join(", ").as_str() {
            "" => format!("node {selector} is quarantined; it held no secret, as far as the cluster knows"),
            names => format!(
                "node {selector} is quarantined; it held: {names}\nchange each secret at its source, then \
                 update it here: 'bulkhead secret rotate NAME FILE' also replaces the tasks that use it"
            ),
        });
        let sites = Vec::from_iter(BTreeSet::from_iter(
            managed.into_iter().map(|exposed| exposed.site),
        ));
        if !sites.is_empty() {
            app.info(&format!(
                "the managers replace the site keys that it held: {}",
                sites.join(", ")
            ));
        }
        if machine.companion.is_some() && machine.manager().role().is_raft_member() {
            report_manager_exposure(connection.all().await?, app);
        }
    }
    Ok(())
}

/// Returns an update that sets only the availability.
pub(crate) fn availability_update(availability: Availability) -> UpdateNodeRequest {
    UpdateNodeRequest {
        availability: availability.into(),
        ..Default::default()
    }
}

/// Applies the same update to each of these nodes.
async fn update_nodes(
    app: &mut CliInvocation<'_>,
    nodes: &[String],
    update: UpdateNodeRequest,
) -> Result<(), CliError> {
    for selector in nodes {
        let node = update_node(app, selector, update.clone()).await?;
        app.show_item_name(&node)?;
    }
    Ok(())
}

async fn update_node(
    app: &CliInvocation<'_>,
    selector: &str,
    update: UpdateNodeRequest,
) -> Result<ObjectName, CliError> {
    let mut connection = app.connect()?;
    let id = text::id(&send_update(&mut connection, selector, update).await?);
    Ok(resource::name_of(&mut connection, Node::ABOUT, &id, selector).await)
}

/// Applies an update to one node, and returns its ID.
pub(crate) async fn send_update(
    connection: &mut ApiConnection,
    selector: &str,
    mut update: UpdateNodeRequest,
) -> Result<Vec<u8>, CliError> {
    update.request_id = text::new_id().to_vec();
    update.selector = selector.to_owned();
    let subject = format!("node {selector}");
    Ok(connection
        .change(&subject, update, Control::update_node)
        .await?
        .id)
}

async fn ls(app: &mut CliInvocation<'_>, filters: &FilterArgs) -> Result<(), CliError> {
    let mut connection = app.connect()?;
    let status = connection.status().await?;
    let items = connection.list(ListRequest::of(Kind::Node)).await?;
    let nodes: Vec<Node> = items.iter().filter_map(|item| item.of().cloned()).collect();
    // Join tokens hold the joins that wait for approval, and only administrators may read them.
    let reads_tokens = Kind::JoinToken
        .read_permission()
        .check(&connection.access().await?);
    let join_tokens: Vec<JoinToken> = if reads_tokens.is_ok() {
        connection.all().await?
    } else {
        Vec::new()
    };
    let now = text::now_ms();
    let members = age::members(&items);
    let mut rows: Vec<OutputTableRow> = ClusterHost::all(&items)
        .iter()
        .map(|machine| row(app, machine, &status, &members))
        .collect();
    let waiting = join_tokens.iter().filter(|token| token.expires_at > now);
    let waiting =
        waiting.flat_map(|join_token| join_token.pending_joins.iter().map(move |who| (join_token, who)));
    rows.extend(
        waiting
            .clone()
            .map(|(join_token, who)| pending_join_row(app, join_token, who)),
    );
    let listing = OutputTable {
        headers: age::add_columns(&HEADERS, &mut rows, &members, now),
        keys: &[
            "id",
            "name",
            "role",
            "state",
            "availability",
            "leader",
            "address",
            "version",
        ],
        rows,
    };
    app.list(listing, filters)?;
    if !app.global.quiet
        && app
            .global
            .format
            .is_none_or(|format| format == OutputFormat::Table)
    {
        for node in nodes.iter().filter(|node| node.status() == NodeStatus::NotReady) {
            app.info(&format!(
                "{} cannot start tasks: {}",
                node.name, node.status_reason
            ));
        }
        let degraded = nodes.iter().filter_map(degraded_warning);
        for warning in degraded.chain(nodes.iter().filter_map(clone_warning)) {
            app.info(&warning);
        }
        for (_, who) in waiting {
            let name = &who.name;
            let from = or_unknown(&who.source_address);
            let key = text::hex(&who.key_id);
            app.info(&format!(
                "{name} is waiting for 'bulkhead node approve {name}' or 'node reject {name}': from \
                 {from}, key {key}"
            ));
        }
    }
    Ok(())
}

/// A machine in `node ls`.
#[derive(Serialize)]
struct ListedMachine {
    #[serde(flatten)]
    machine: MachineJson,
    #[serde(flatten)]
    membership: Option<age::MembershipJson>,
}

fn row(
    app: &CliInvocation<'_>,
    machine: &ClusterHost,
    status: &ClusterStatus,
    members: &age::GroupMembers<'_>,
) -> OutputTableRow {
    let node = &machine.node;
    let id = text::id(&node.id);
    let json = machine.json(status);
    let simulated = if is_simulated(node) { ", simulated" } else { "" };
    let cells = vec![
        app.id_cell(&id),
        node.name.clone(),
        machine.roles().join(","),
        format!("{}{simulated}", machine.state()),
        availability_word(node).into(),
        machine.manager().address.clone(),
        if json.node.leader { "leader" } else { "" }.into(),
        format_clock_offset(node),
        text::from_now(issued_at(node)),
        text::from_now(not_after(node)),
        machine.versions().join(","),
    ];
    let json = to_value(ListedMachine {
        machine: json,
        membership: members.get(&id).copied().map(age::json),
    });
    OutputTableRow { id, cells, json }
}

/// Returns the sandbox features that a node's worker reports as unavailable.
#[cfg_attr(target_os = "macos", expect(dead_code, reason = "only `dev` calls it"))]
pub(crate) async fn fallbacks(app: &CliInvocation<'_>, name: &str) -> Result<Vec<String>, CliError> {
    let nodes: Vec<Node> = app.connect()?.all().await?;
    let about = nodes.into_iter().find(|node| node.name == name);
    let features = about
        .and_then(|node| node.description)
        .unwrap_or_default()
        .features;
    let fallbacks = features
        .into_iter()
        .filter(|feature| feature.name == FALLBACK_FEATURE);
    Ok(fallbacks.map(|feature| feature.state).collect())
}

/// Returns a warning if a clone of this node has connected.
pub(crate) fn clone_warning(node: &Node) -> Option<String> {
    let clone = node.clone_alarm.as_ref()?;
    let (name, from) = (&node.name, or_unknown(&clone.address));
    let at = text::date(clone.at);
    let next = match (node.quarantined_at, node.clone_seen_at) {
        (0, 0) => format!(
            "managers are not quarantined automatically: see docs/how-to/lost-and-compromised-nodes.md, \
             then run 'bulkhead node update --clear-alarm {name}'"
        ),
        (0, _) => {
            "the client is rejected; before you choose one, see docs/how-to/lost-and-compromised-nodes.md"
                .to_owned()
        }
        _ => format!(
            "the node is quarantined: 'bulkhead node inspect --exposure {name}' lists the secrets that it held"
        ),
    };
    let evidence = if clone.key_id.is_empty() {
        "a diverged disk"
    } else {
        "an old key"
    };
    Some(format!(
        "a client at {from} connected with {evidence} of {name} at {at}, so the node was cloned or rolled back, and either machine may be the original; {next}"
    ))
}

/// A node in `node ls` that waits for approval.
#[derive(Serialize)]
struct PendingJoinJson<'a> {
    id: &'a str,
    name: &'a str,
    role: &'static str,
    state: &'static str,
    /// The address from which the request came.
    address: &'a str,
    /// The address that the node claims.
    advertised: &'a str,
    key_id: String,
    /// The ID of the join token.
    token: String,
    since: Option<String>,
    until: Option<String>,
}

/// Returns the `node ls` row for a pending join.
fn pending_join_row(
    app: &CliInvocation<'_>,
    join_token: &JoinToken,
    pending: &wire::PendingJoin,
) -> OutputTableRow {
    let id = text::id(&pending.node_id);
    let json = to_value(PendingJoinJson {
        id: &id,
        name: &pending.name,
        role: text::role(join_token.role()),
        state: "waiting",
        address: &pending.source_address,
        advertised: &pending.address,
        key_id: text::hex(&pending.key_id),
        token: text::id(&join_token.id),
        since: text::time(pending.since),
        until: text::time(join_token.expires_at),
    });
    let version = pending
        .description
        .as_ref()
        .map(|description| description.binary_version.clone());
    let cells = vec![
        app.id_cell(&id),
        pending.name.clone(),
        text::role(join_token.role()).into(),
        "waiting".into(),
        "-".into(),
        pending.source_address.clone(),
        String::new(),
        "-".into(),
        "-".into(),
        text::from_now(join_token.expires_at),
        version.unwrap_or_default(),
    ];
    OutputTableRow { id, cells, json }
}

fn or_unknown(address: &str) -> &str {
    text::or(address, "an unknown address")
}

/// Returns when the node's newest certificate expires. An older certificate may expire later if the validity
/// period was shortened in the meantime.
fn not_after(node: &Node) -> i64 {
    node.keys.last().map_or(0, |key| key.not_after)
}

/// Returns when the newest certificate was issued. Its validity is backdated slightly.
fn issued_at(node: &Node) -> i64 {
    let issued = |key: &wire::NodeKey| {
        key.not_before
            .saturating_add(millis(limits::CERTIFICATE_BACKDATE))
    };
    node.keys.last().map_or(0, issued)
}

/// Returns whether the node is a simulated worker.
fn is_simulated(node: &Node) -> bool {
    node.description.as_ref().is_some_and(|about| about.simulated)
}

/// Returns a short description of a node, for events.
pub(crate) fn summary(node: &Node) -> String {
    let clone = node.clone_alarm.as_ref().map_or("", |_| " (clone detected)");
    let role = text::role(node.role());
    format!("{role} {} {}{clone}", state(node), availability_word(node))
}

/// Formats a node's clock offset, as last measured by its manager.
fn format_clock_offset(node: &Node) -> String {
    let apart = Duration::from_millis(node.clock_ahead_ms.unsigned_abs());
    match node.clock_measured_at {
        0 => "-".into(),
        _ if apart < limits::CLOCK_UPDATE_THRESHOLD => "ok".into(),
        _ => {
            let sign = if node.clock_ahead_ms < 0 { '-' } else { '+' };
            let note = if apart > limits::MAX_CLOCK_SKEW { "!" } else { "" };
            format!("{sign}{}{note}", text::rough_duration(apart))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_ls_shows_the_version_of_a_node_that_awaits_approval() {
        let who = wire::PendingJoin {
            description: Some(wire::NodeDescription {
                binary_version: "1.2".into(),
                ..Default::default()
            }),
            ..Default::default()
        };
        let (mut out, mut err) = (Vec::new(), Vec::new());
        let app = CliInvocation::new(Default::default(), &mut out, &mut err);
        let cells = pending_join_row(&app, &JoinToken::default(), &who).cells;
        let cell = HEADERS.iter().zip(cells).find(|pair| *pair.0 == "VERSION");
        assert_eq!(cell.map(|pair| pair.1).as_deref(), Some("1.2"));
    }
}
