//! `node update --advertise`, `--listen` and `--manager`: changes the addresses of the daemons on this host.
//!
//! The command uses the daemons' local sockets, because a node with outdated addresses cannot be reached through the
//! cluster.

use std::net::SocketAddr;

use bulkhead_client::connection::ApiConnection;
use bulkhead_proto::selector::ObjectSelector;
use bulkhead_proto::wire::{LocalStatus, SetAddressesRequest};
use clap::Args;

use crate::app::{CliInvocation, ObjectName};
use crate::client::addresses;
use crate::client::daemon::{DaemonKind, local_status};
use crate::commands::cluster::{parse_advertise_address, parse_listen_address};
use crate::error::{CliError, Code};

/// The flags of `node update` that change addresses.
#[derive(Debug, Args)]
#[group(multiple = true, conflicts_with_all = ["label_add", "label_rm", "availability", "clear_alarm"])]
pub(super) struct NodeAddressArgs {
    /// New address at which other nodes reach this node, HOST or HOST:PORT. Run this on the node's machine
    #[arg(long, value_name = "ADDRESS", value_parser = parse_advertise_address)]
    advertise: Option<String>,
    /// New IP:PORT on which this manager listens [default: follows --advertise]. Run this on the node's machine
    #[arg(long, value_name = "ADDRESS", value_parser = parse_listen_address)]
    listen: Option<String>,
    /// New address of a manager that this node no longer finds; may be repeated. Run this on the node's machine
    #[arg(long, value_name = "ADDRESS", value_parser = parse_advertise_address)]
    manager: Vec<String>,
}

impl NodeAddressArgs {
    /// Returns the request that sets the node addresses given in these flags, or `None` if no flag is set.
    pub(super) fn into_request(self) -> Option<SetAddressesRequest> {
        let request = SetAddressesRequest {
            listen: self.listen.unwrap_or_default(),
            advertise: self.advertise.unwrap_or_default(),
            managers: self.manager,
            known_managers_only: false,
        };
        (request != SetAddressesRequest::default()).then_some(request)
    }
}

/// Sends the addresses to the daemons of the node `selector`, which must run on this host.
pub(super) async fn update(
    selector: &str,
    mut request: SetAddressesRequest,
    app: &mut CliInvocation<'_>,
) -> Result<(), CliError> {
    let daemons = local_daemons(app).await?;
    let parsed = ObjectSelector::parse(selector);
    let named = daemons
        .iter()
        .find(|(_, status)| parsed.matches(&status.node_id, Some(&status.name)));
    let Some((_, named)) = named else {
        let reason = "addresses can only be changed on the node's own machine, and no running daemon here is this node";
        let help = "run the command there with sudo, or with the --socket of the node's daemon";
        return Err(CliError::new(
            Code::NotMember,
            format!("node {selector}"),
            reason,
            help,
        ));
    };
    let names_managers = !request.managers.is_empty();
    for (daemon, status) in &daemons {
        if status.role().runs_tasks() {
            // A worker with a session need not reach the address of this host's manager right now.
            request.known_managers_only = status.ready && !names_managers;
            update_worker(daemon, &request, daemons.len() > 1, app).await?;
            continue;
        }
        let response = addresses::set(daemon, request.clone()).await?;
        app.info(&format!(
            "the manager listens on {} and advertises {}",
            response.listen, response.advertise
        ));
        // The worker on this host can use this manager, and has no listen address.
        request.listen.clear();
        if status.role().is_raft_member() {
            request.managers.push(response.advertise);
        }
    }
    app.info("the node is ready once it reaches a majority of the managers; check with 'bulkhead node ls'");
    app.show_name(&ObjectName::new(&named.node_id, &named.name))
}

/// Sends a worker its new advertise address, which restarts it, and then the managers' addresses. If
/// `has_manager` is set, the advertise address may be a host name, which applies only to the host's manager.
async fn update_worker(
    worker: &ApiConnection,
    request: &SetAddressesRequest,
    has_manager: bool,
    app: &mut CliInvocation<'_>,
) -> Result<(), CliError> {
    let advertise = match request.advertise.parse::<SocketAddr>() {
        Ok(address) => address.ip().to_string(),
        Err(_) if has_manager => String::new(),
        Err(_) => request.advertise.clone(),
    };
    if !advertise.is_empty() || !request.listen.is_empty() {
        let own = SetAddressesRequest {
            listen: request.listen.clone(),
            advertise: advertise.clone(),
            ..Default::default()
        };
        addresses::set(worker, own).await?;
        app.info(&format!("the worker advertises {advertise}"));
    }
    if !request.managers.is_empty() {
        let managers = SetAddressesRequest {
            managers: request.managers.clone(),
            known_managers_only: request.known_managers_only,
            ..Default::default()
        };
        addresses::set(worker, managers).await?;
        app.info(&format!(
            "the worker looks for its managers at {}",
            request.managers.join(", ")
        ));
    }
    Ok(())
}

/// Returns the daemon at `--socket`. Without that flag, returns the daemons that the Bulkhead package runs on
/// this host and that are in a cluster, the manager first.
async fn local_daemons(app: &CliInvocation<'_>) -> Result<Vec<(ApiConnection, LocalStatus)>, CliError> {
    if let Some(path) = &app.global.socket {
        let daemon = ApiConnection::to_socket(path);
        let status = local_status(&daemon).await?;
        return Ok(vec![(daemon, status)]);
    }
    let mut daemons = Vec::new();
    for kind in DaemonKind::ALL {
        if kind.is_unresponsive().await {
            return Err(kind.not_ready("the daemon does not respond, or this command does not run as root"));
        }
        daemons.extend(kind.membership().await.map(|status| (kind.connect(), status)));
    }
    Ok(daemons)
}
