//! `grant`: gives services access to directories, devices, the network or single ports of the cluster's hosts.

use std::num::NonZeroU16;
use std::time::Duration;

use bulkhead_client::connection::Control;
use bulkhead_proto::grant::is_device;
use bulkhead_proto::nfs;
use bulkhead_proto::object::StateObject as _;
use bulkhead_proto::wire::{CreateGrantRequest, Grant, ListItem};
use clap::{Args, Subcommand, ValueEnum};
use serde::Serialize;

use crate::app::{CliInvocation, ObjectName};
use crate::args::quantity;
use crate::error::{CliError, Code};
use crate::output::{FilterArgs, text};
use crate::resource::{self, PrintableObject};

/// Subcommands of `grant`.
#[derive(Debug, Subcommand)]
#[command(
    after_help = "Host access requires two permissions: an entry in the host's /etc/bulkhead/allowlist, which the \
     launcher reads and which cannot be changed remotely, and a grant for the service. When a grant \
     expires or is revoked, the service's tasks are stopped and do not restart without a new grant.\n\n\
     A host port needs the grant and an egress rule, but no allowlist entry. When its grant ends, the \
     connections are closed and the tasks keep running."
)]
pub(crate) enum GrantCommand {
    /// Grant host access to a service or to all services of a stack
    Create(CreateGrantArgs),
    /// List grants and the services that use them
    #[command(visible_alias = "list")]
    Ls(FilterArgs),
    /// Show detailed information on grants
    Inspect {
        /// Grant IDs; the first 12 characters are enough
        #[arg(required = true, value_name = "GRANT")]
        grants: Vec<String>,
    },
    /// Revoke grants and stop the tasks that use them
    #[command(visible_aliases = ["remove", "revoke"])]
    Rm {
        /// Grant IDs; the first 12 characters are enough
        #[arg(required = true, value_name = "GRANT")]
        grants: Vec<String>,
    },
}

/// The kinds of host access that can be granted.
#[derive(Debug, Clone, Copy, ValueEnum)]
enum GrantKind {
    /// A host file, or a host directory with everything below it
    BindMount,
    /// A host device, or a directory of devices
    Device,
    /// An export of an NFS server, like nfs://nas/uploads
    Nfs,
    /// The host's network
    HostNetwork,
    /// A TCP and UDP port on a host of the cluster, which the service's egress rules may then reach
    HostPort,
}

/// Flags of `grant create`.
#[derive(Debug, Args)]
pub(crate) struct CreateGrantArgs {
    /// Kind of access to grant
    #[arg(value_name = "bind-mount|device|nfs|host-network|host-port")]
    what: GrantKind,
    /// Absolute path of a directory or device on the host, like /srv/media, an NFS export, or a port, like 5432
    #[arg(value_name = "PATH|PORT")]
    resource: Option<String>,
    /// Grant access to all services of this stack
    #[arg(long, required_unless_present = "service", conflicts_with = "service")]
    stack: Option<String>,
    /// Grant access to this service
    #[arg(long)]
    service: Option<String>,
    /// Grant read-only access
    #[arg(long)]
    read_only: bool,
    /// Limit the grant to the host of this node [default: every node whose allowlist permits it]
    #[arg(long)]
    node: Option<String>,
    /// Reason for the grant, stored with it
    #[arg(long, default_value = "", hide_default_value = true)]
    reason: String,
    /// Expire the grant after this time, like 30d [default: never]
    #[arg(long, value_name = "DURATION", value_parser = lifetime)]
    ttl: Option<Duration>,
}

fn lifetime(text: &str) -> Result<Duration, String> {
    match quantity::duration(text) {
        Ok(Duration::ZERO) => Err("a grant needs a duration greater than zero".into()),
        read => read.map_err(|error| error.one_line()),
    }
}

pub(crate) async fn run(command: GrantCommand, app: &mut CliInvocation<'_>) -> Result<(), CliError> {
    match command {
        GrantCommand::Create(args) => create(args, app).await,
        GrantCommand::Ls(filters) => resource::ls::<Grant>(app, &filters).await,
        GrantCommand::Inspect { grants } => resource::inspect::<Grant>(app, &grants).await,
        GrantCommand::Rm { grants } => resource::rm(app, Grant::ABOUT, &grants, false).await,
    }
}

/// Parses the argument that names a host resource, and returns a grant in which only that resource is set.
/// Returns `None` if the argument is invalid for the kind of grant.
fn parse_resource(kind: GrantKind, argument: Option<String>) -> Option<Grant> {
    let mut grant = Grant::default();
    match kind {
        GrantKind::BindMount => {
            grant.host_path =
                argument.filter(|path| !path.is_empty() && !is_device(path) && !nfs::is_nfs(path))?
        }
        GrantKind::Device => grant.host_path = argument.filter(|path| is_device(path))?,
        GrantKind::Nfs => grant.host_path = argument.filter(|export| nfs::is_export(export))?,
        GrantKind::HostNetwork => grant.host_network = argument.is_none().then_some(true)?,
        GrantKind::HostPort => grant.host_port = argument?.parse::<NonZeroU16>().ok()?.get().into(),
    }
    Some(grant)
}

async fn create(args: CreateGrantArgs, app: &mut CliInvocation<'_>) -> Result<(), CliError> {
    let Some(resource) = parse_resource(args.what, args.resource) else {
        let reason = "bind-mount needs a path, device needs a path under /dev/, nfs needs an export, \
             host-port needs a port, and host-network takes no path";
        let help = "use 'bind-mount /srv/media', 'device /dev/ttyUSB0', 'nfs nfs://nas/uploads', 'host-port 5432' or 'host-network'";
        return Err(CliError::new(Code::BadField, "grant", reason, help));
    };
    let request = CreateGrantRequest {
        request_id: text::new_id().to_vec(),
        node: args.node.unwrap_or_default(),
        ttl_ms: args.ttl.map_or(0, quantity::in_millis),
        grant: Some(Grant {
            id: text::new_id().to_vec(),
            read_only: args.read_only,
            stack: args.stack.unwrap_or_default(),
            service: args.service.unwrap_or_default(),
            reason: args.reason,
            ..resource
        }),
    };
    let mut connection = app.connect()?;
    let response = connection.change("grant", request, Control::create_grant).await?;
    app.show_name(&ObjectName::new(&response.id, ""))
}

/// Formats the host resource that a grant allows.
pub(crate) fn format_resource(grant: &Grant) -> String {
    let read_only = if grant.read_only { ", read-only" } else { "" };
    match (grant.host_network, is_device(&grant.host_path)) {
        _ if grant.host_port != 0 => format!("host-port {}", grant.host_port),
        _ if nfs::is_nfs(&grant.host_path) => format!("nfs {}{read_only}", grant.host_path),
        (true, _) => "host-network".to_owned(),
        (false, true) => format!("device {}{read_only}", grant.host_path),
        (false, false) => format!("bind-mount {}{read_only}", grant.host_path),
    }
}

/// A grant in the JSON output.
#[derive(Serialize)]
pub(crate) struct GrantJson {
    id: String,
    host_path: String,
    host_network: bool,
    host_port: Option<u32>,
    read_only: bool,
    stack: String,
    service: String,
    node: String,
    reason: String,
    expires_at: Option<String>,
    /// The services that use the grant.
    services: Vec<String>,
    created_at: Option<String>,
    created_by: String,
}

impl PrintableObject for Grant {
    type Json = GrantJson;

    const HEADERS: &'static [&'static str] =
        &["ID", "ACCESS", "GRANTEE", "NODE", "EXPIRES", "USED BY", "REASON"];
    const KEYS: &'static [&'static str] = &["id", "host_path", "stack", "service", "node"];

    fn cells(&self, list_item: &ListItem, app: &CliInvocation<'_>) -> Vec<String> {
        vec![
            app.id_cell(&text::id(&self.id)),
            format_resource(self),
            if self.stack.is_empty() {
                format!("service {}", self.service)
            } else {
                format!("stack {}", self.stack)
            },
            match (self.node_id.is_empty(), list_item.node_name.is_empty()) {
                (true, _) => "every node".to_owned(),
                (false, true) => "removed node".to_owned(),
                (false, false) => list_item.node_name.clone(),
            },
            text::from_now(self.expires_at),
            text::or_dash(&list_item.services.join(" ")),
            text::or_dash(&self.reason),
        ]
    }

    fn json(&self, list_item: &ListItem) -> GrantJson {
        GrantJson {
            id: text::id(&self.id),
            host_path: self.host_path.clone(),
            host_network: self.host_network,
            host_port: (self.host_port != 0).then_some(self.host_port),
            read_only: self.read_only,
            stack: self.stack.clone(),
            service: self.service.clone(),
            node: list_item.node_name.clone(),
            reason: self.reason.clone(),
            expires_at: text::time(self.expires_at),
            services: list_item.services.clone(),
            created_at: text::time(resource::created_at(self)),
            created_by: resource::updated_by(self).to_owned(),
        }
    }
}
