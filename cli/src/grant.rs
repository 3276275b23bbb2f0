//! `grant`: gives services access to folders, devices or the network of their hosts.

use std::time::Duration;

use bulkhead_proto::grant::is_device;
use bulkhead_proto::object::Stored as _;
use bulkhead_proto::wire::{CreateGrantRequest, Grant, Listed};
use clap::{Args, Subcommand, ValueEnum};
use serde_json::{Value, json};

use crate::app::App;
use crate::connection::Control;
use crate::noun::{self, Known, Shown};
use crate::output::{Filters, text};
use crate::quantity;
use crate::refusal::{Code, Refusal};

/// What can be done with grants.
#[derive(Debug, Subcommand)]
#[command(
    after_help = "Access to a host needs two permissions: the host offers it in the file /etc/bulkhead/offers of its launcher, which nothing from the network \
                        can change; and a grant lets a service have it. When the grant ends or is removed, the service's tasks end, and start again only \
                        with another one."
)]
pub(crate) enum GrantVerb {
    /// Grants something to the services of a stack, or to one
    Create(Create),
    /// Lists the grants, and who makes use of them
    #[command(visible_alias = "list")]
    Ls(Filters),
    /// Shows grants in detail
    Inspect {
        /// Ids; their first 12 characters are enough
        #[arg(required = true, value_name = "GRANT")]
        grants: Vec<String>,
    },
    /// Takes grants back: tasks that make use of them end
    #[command(visible_aliases = ["remove", "revoke"])]
    Rm {
        /// Ids; their first 12 characters are enough
        #[arg(required = true, value_name = "GRANT")]
        grants: Vec<String>,
    },
}

/// What can be granted.
#[derive(Debug, Clone, Copy, ValueEnum)]
enum What {
    /// A folder or file of the host, with all that is below it
    HostFolder,
    /// A device of the host, or a folder of them
    Device,
    /// The network of the host
    HostNetwork,
}

/// Flags of `grant create`.
#[derive(Debug, Args)]
pub(crate) struct Create {
    /// What is granted
    #[arg(value_name = "host-folder|device|host-network")]
    what: What,
    /// The whole path of a folder or device on the host, like /srv/media
    path: Option<String>,
    /// The stack whose services may have it
    #[arg(long, required_unless_present = "service", conflicts_with = "service")]
    stack: Option<String>,
    /// The single service that may have it
    #[arg(long)]
    service: Option<String>,
    /// Grants read access only
    #[arg(long)]
    read_only: bool,
    /// On this node alone; otherwise wherever it is offered
    #[arg(long)]
    node: Option<String>,
    /// The reason, kept for later readers
    #[arg(long, default_value = "", hide_default_value = true)]
    reason: String,
    /// How long it lasts, like 30d; otherwise until it is removed
    #[arg(long, value_name = "DURATION", value_parser = lifetime)]
    ttl: Option<Duration>,
}

fn lifetime(text: &str) -> Result<Duration, String> {
    match quantity::duration(text) {
        Ok(Duration::ZERO) => Err("a grant needs a duration greater than zero".into()),
        read => read.map_err(|refusal| refusal.one_line()),
    }
}

pub(crate) async fn run(verb: GrantVerb, app: &mut App<'_>) -> Result<(), Refusal> {
    match verb {
        GrantVerb::Create(asked) => create(asked, app).await,
        GrantVerb::Ls(filters) => noun::ls::<Grant>(app, &filters).await,
        GrantVerb::Inspect { grants } => noun::inspect::<Grant>(app, &grants).await,
        GrantVerb::Rm { grants } => noun::rm(app, Grant::ABOUT, &grants, false, Known::ById).await,
    }
}

async fn create(asked: Create, app: &mut App<'_>) -> Result<(), Refusal> {
    let host_network = matches!(asked.what, What::HostNetwork);
    let path = asked.path.unwrap_or_default();
    if path.is_empty() != host_network || matches!(asked.what, What::Device) != is_device(&path) {
        let reason = "a folder needs a path, a device needs one under /dev/, and host-network takes no path";
        let help = "write host-folder /srv/media, device /dev/ttyUSB0, or host-network";
        return Err(Refusal::new(Code::BadField, "grant", reason, help));
    }
    let request = CreateGrantRequest {
        request_id: text::new_id().to_vec(),
        node: asked.node.unwrap_or_default(),
        ttl_ms: asked.ttl.map_or(0, quantity::in_millis),
        grant: Some(Grant {
            id: text::new_id().to_vec(),
            host_folder: path,
            host_network,
            read_only: asked.read_only,
            stack: asked.stack.unwrap_or_default(),
            service: asked.service.unwrap_or_default(),
            reason: asked.reason,
            ..Grant::default()
        }),
    };
    let mut connection = app.connect()?;
    let answer = connection.change("grant", request, Control::create_grant).await?;
    app.print_id(&answer.id)
}

impl Shown for Grant {
    const HEADERS: &'static [&'static str] = &["ID", "GRANTS", "TO", "ON", "ENDS", "USED BY", "REASON"];
    const KEYS: &'static [&'static str] = &["id", "host_folder", "stack", "service", "node"];

    fn cells(&self, more: &Listed, app: &App<'_>) -> Vec<String> {
        let read_only = if self.read_only { ", read-only" } else { "" };
        vec![
            app.id_cell(&text::id(&self.id)),
            match (self.host_network, is_device(&self.host_folder)) {
                (true, _) => "host-network".to_owned(),
                (false, true) => format!("device {}{read_only}", self.host_folder),
                (false, false) => format!("host-folder {}{read_only}", self.host_folder),
            },
            match self.stack.is_empty() {
                true => format!("service {}", self.service),
                false => format!("stack {}", self.stack),
            },
            match (self.node_id.is_empty(), more.node_name.is_empty()) {
                (true, _) => "every node".to_owned(),
                (false, true) => "a node that is gone".to_owned(),
                (false, false) => more.node_name.clone(),
            },
            text::from_now(self.ends_at),
            text::or_dash(&more.services.join(" ")),
            text::or_dash(&self.reason),
        ]
    }

    fn json(&self, more: &Listed) -> Value {
        json!({
            "id": text::id(&self.id),
            "host_folder": self.host_folder,
            "host_network": self.host_network,
            "read_only": self.read_only,
            "stack": self.stack,
            "service": self.service,
            "node": more.node_name,
            "reason": self.reason,
            "ends_at": text::time(self.ends_at),
            "services": more.services,
            "created_at": text::time(noun::created_at(self)),
            "created_by": noun::updated_by(self),
        })
    }
}
