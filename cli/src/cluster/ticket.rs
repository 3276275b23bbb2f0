//! `cluster ticket`: creates, lists and revokes the tickets with which nodes and operators join.

use std::ops::RangeInclusive;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;
use std::time::Duration;

use bulkhead_identity::store::replace;
use bulkhead_proto::limits;
use bulkhead_proto::object::Stored as _;
use bulkhead_proto::wire::{
    self, CreateTicketRequest, CreateTicketResponse, Label, Listed, RevokeAllTicketsRequest, Role,
};
use clap::{Args, Subcommand};
use serde_json::{Value, json};
use zeroize::Zeroizing;

use crate::app::App;
use crate::command::duration_in;
use crate::connection::{Connection, Control};
use crate::field;
use crate::noun::{self, Known, Shown};
use crate::output::{Filters, text};
use crate::quantity;
use crate::refusal::{Code, OrRefuse as _, Refusal};

/// A ticket's text, which is a secret.
pub(crate) type Ticket = Zeroizing<String>;

/// What can be done with tickets.
#[derive(Debug, Subcommand)]
pub(crate) enum TicketVerb {
    /// Makes a ticket and prints it, once
    Create(Create),
    /// Lists the tickets, without their secrets
    #[command(visible_alias = "list")]
    Ls(Filters),
    /// Revokes tickets; nodes that already joined with them stay
    #[command(visible_alias = "rm")]
    Revoke {
        /// Ids or unique prefixes of ids
        #[arg(required_unless_present = "all", value_name = "TICKET")]
        tickets: Vec<String>,
        /// Revokes all tickets, in one commit
        #[arg(long, conflicts_with = "tickets")]
        all: bool,
    },
}

/// Flags of `cluster ticket create`.
#[derive(Debug, Args)]
pub(crate) struct Create {
    /// What the holder becomes: worker, manager, standby or operator
    #[arg(long, value_parser = any_role)]
    role: Role,
    /// How long it can be used
    #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = duration_in(VALIDITIES))]
    ttl: Duration,
    /// How many may join with it
    #[arg(long, value_name = "COUNT", default_value_t = limits::TICKET_USES,
          value_parser = clap::value_parser!(u32).range(1..=i64::from(limits::TICKET_USES_MAX)))]
    uses: u32,
    /// A label of the nodes that join with it, key=value
    #[arg(short, long, value_name = "KEY=VALUE", value_parser = field::label_value)]
    label: Vec<Label>,
    /// The name that the joining node gets; no other node may use the ticket
    #[arg(long, value_name = "NAME")]
    for_node: Option<String>,
    /// Adds the role to this existing node, which runs only a worker or only a manager
    #[arg(long, value_name = "NODE", conflicts_with_all = ["for_node", "uses"])]
    add_to_node: Option<String>,
    /// A node that joins with it waits for 'bulkhead node approve'
    #[arg(long)]
    approve: bool,
}

impl Create {
    /// A ticket for so many nodes, with the defaults.
    pub(crate) fn for_uses(role: Role, uses: u32) -> Self {
        Self {
            role,
            ttl: limits::TICKET_VALIDITY,
            uses,
            label: Vec::new(),
            for_node: None,
            add_to_node: None,
            approve: false,
        }
    }

    /// Returns the options for a single-use token that adds a role to the machine of an existing node.
    pub(crate) fn for_node_id(role: Role, node_id: &[u8]) -> Self {
        Self {
            add_to_node: Some(text::id(node_id)),
            ..Self::for_uses(role, 1)
        }
    }
}

/// How long a ticket may be valid.
const VALIDITIES: RangeInclusive<Duration> = Duration::from_secs(1)..=limits::TICKET_VALIDITY_MAX;

/// The role of a node.
pub(crate) fn role(text: &str) -> Result<Role, String> {
    match text {
        "manager" => Ok(Role::Manager),
        "worker" => Ok(Role::Worker),
        _ => Err("one of worker, manager".into()),
    }
}

fn any_role(text: &str) -> Result<Role, String> {
    match text {
        "operator" => Ok(Role::Operator),
        "standby" => Ok(Role::Standby),
        text => role(text).map_err(|_| "one of worker, manager, standby, operator".into()),
    }
}

pub(crate) async fn run(verb: TicketVerb, app: &mut App<'_>) -> Result<(), Refusal> {
    match verb {
        TicketVerb::Create(options) => create(options, app).await,
        TicketVerb::Ls(filters) => noun::ls::<wire::Ticket>(app, &filters).await,
        TicketVerb::Revoke { all: true, .. } => {
            app.confirm("Revoke all tickets?")?;
            let mut connection = app.connect()?;
            let place = "cluster ticket revoke --all";
            let request_id = text::new_id().to_vec();
            let request = RevokeAllTicketsRequest { request_id };
            let revoked = connection.change(place, request, Control::revoke_all_tickets);
            let ids = revoked.await?.ids;
            ids.iter().try_for_each(|id| app.print_id(id))?;
            app.say(&format!("{} tickets were revoked", ids.len()));
            Ok(())
        }
        TicketVerb::Revoke { tickets, .. } => {
            noun::rm(app, wire::Ticket::ABOUT, &tickets, false, Known::ById).await
        }
    }
}

/// Asks the cluster for a ticket.
pub(crate) async fn issue(
    connection: &mut Connection,
    options: &Create,
) -> Result<CreateTicketResponse, Refusal> {
    let request = CreateTicketRequest {
        request_id: text::new_id().to_vec(),
        ticket_id: text::new_id().to_vec(),
        role: options.role.into(),
        ttl_ms: quantity::in_millis(options.ttl),
        uses: options.uses,
        labels: options.label.clone(),
        for_node: options.for_node.clone().unwrap_or_default(),
        approve: options.approve,
        add_to_node: options.add_to_node.clone().unwrap_or_default(),
    };
    connection
        .change("cluster ticket", request, Control::create_ticket)
        .await
}

/// A ticket for so many nodes, with the usual lifetime.
pub(crate) async fn issue_for(connection: &mut Connection, role: Role, uses: u32) -> Result<Ticket, Refusal> {
    let mut answer = issue(connection, &Create::for_uses(role, uses)).await?;
    Ok(Zeroizing::new(std::mem::take(&mut answer.ticket)))
}

/// Creates a single-use token that adds a role to the machine of an existing node.
pub(crate) async fn issue_for_node(
    connection: &mut Connection,
    role: Role,
    node_id: &[u8],
) -> Result<Ticket, Refusal> {
    let options = Create::for_node_id(role, node_id);
    Ok(Zeroizing::new(issue(connection, &options).await?.ticket))
}

pub(crate) async fn create(options: Create, app: &mut App<'_>) -> Result<(), Refusal> {
    let mut answer = issue(&mut app.connect()?, &options).await?;
    let ticket: Ticket = Zeroizing::new(std::mem::take(&mut answer.ticket));
    let managers: Vec<&str> = answer.managers.iter().map(|m| m.address.as_str()).collect();
    let json = || {
        json!({
            "id": text::id(&answer.id), "ticket": ticket.as_str(), "role": text::role(options.role),
            "expires_at": text::time(answer.expires_at), "uses": options.uses, "managers": managers,
            "for_node": options.for_node, "approve": options.approve,
        })
    };
    app.show(|| format!("{}\n", ticket.as_str()), json)?;
    if !app.global.quiet {
        for line in next_steps(&options, answer.expires_at) {
            app.say(&line);
        }
    }
    Ok(())
}

/// What the holder does with a ticket.
fn next_steps(options: &Create, expires_at: i64) -> Vec<String> {
    let (role, uses) = (options.role, options.uses);
    let until = text::time(expires_at);
    let called = options.for_node.as_ref().map(|name| format!(" as '{name}'"));
    let first = format!(
        "this ticket lets {uses} {}{} join{} until {}; it is shown once",
        text::role(role),
        if uses == 1 { "" } else { "s" },
        called.unwrap_or_default(),
        until.as_str().unwrap_or("it is revoked")
    );
    let command = match role {
        Role::Operator => "bulkhead operator join --ticket-file FILE",
        Role::Standby => {
            "bulkhead cluster join --socket DIR/manager.sock --ticket-file FILE --advertise HOST:PORT"
        }
        Role::Manager | Role::Worker | Role::Unspecified => "sudo bulkhead join TOKEN",
    };
    let mut steps = vec![
        first,
        "run this on the joining machine:".into(),
        format!("  {command}"),
    ];
    if options.approve {
        steps.push(
            "a joining node waits for approval: 'bulkhead node ls' shows it, 'bulkhead node approve NAME' lets it in".into(),
        );
    }
    steps
}

impl Shown for wire::Ticket {
    const HEADERS: &'static [&'static str] = &["ID", "ROLE", "USES LEFT", "EXPIRES", "FOR NODE", "APPROVAL"];
    const KEYS: &'static [&'static str] = &["id", "role"];

    fn cells(&self, _: &Listed, app: &App<'_>) -> Vec<String> {
        vec![
            app.id_cell(&text::id(&self.id)),
            text::role(self.role()).into(),
            self.uses_left.to_string(),
            text::from_now(self.expires_at),
            text::or_dash(&self.for_node),
            match self.approve {
                false => "-".into(),
                true => format!("{} wait", self.waiting.len()),
            },
        ]
    }

    fn json(&self, _: &Listed) -> Value {
        json!({
            "id": text::id(&self.id), "role": text::role(self.role()), "uses_left": self.uses_left,
            "expires_at": text::time(self.expires_at), "labels": text::labels(&self.labels),
            "for_node": self.for_node, "approve": self.approve, "waiting": self.waiting.len(),
        })
    }
}

/// Writes `manager/ticket` and `worker/ticket` for machines that join by themselves. Each role's lies in a folder of its
/// own, so that workers can be shown theirs and never the managers'.
pub(super) async fn write_files(
    connection: &mut Connection,
    folder: &Path,
    uses: u32,
) -> Result<(), Refusal> {
    for role in [Role::Manager, Role::Worker] {
        let ticket = issue_for(connection, role, uses).await?;
        write_file(&folder.join(text::role(role)), &ticket)?;
    }
    Ok(())
}

/// Writes a ticket for its owner alone, as `folder/ticket`. The name appears with the whole ticket: someone may wait for
/// it.
fn write_file(folder: &Path, ticket: &str) -> Result<(), Refusal> {
    let path = folder.join("ticket");
    let write = || {
        match std::fs::DirBuilder::new().mode(0o700).create(folder) {
            Err(error) if error.kind() != std::io::ErrorKind::AlreadyExists => return Err(error),
            _ => {} // a folder that is there, as a mounted one, keeps its mode
        }
        replace(&path, format!("{ticket}\n").as_bytes())
    };
    let help = "name a folder that is there and writable";
    write().or_refuse(Code::Unwritable, path.display(), help)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_next_step_is_a_whole_command() {
        let steps = next_steps(&Create::for_uses(Role::Worker, 2), 1_000);
        assert!(
            steps[0].starts_with("this ticket lets 2 workers join until 1970-01-01"),
            "{steps:?}"
        );
        assert_eq!(steps[2], "  sudo bulkhead join TOKEN");
    }

    #[test]
    fn a_ticket_file_is_its_owners_alone() {
        use std::os::unix::fs::PermissionsExt;
        let folder = tempfile::tempdir().expect("a temporary folder");
        let worker = folder.path().join("worker");
        let mode = |path: &Path| {
            let facts = std::fs::metadata(path).expect("it is there");
            facts.permissions().mode() & 0o777
        };
        for text in ["T", "U"] {
            write_file(&worker, text).expect("a writable folder");
            let ticket = worker.join("ticket");
            assert_eq!(
                std::fs::read_to_string(&ticket).expect("it is there"),
                format!("{text}\n")
            );
            assert_eq!((mode(&worker), mode(&ticket)), (0o700, 0o600));
        }
        assert!(write_file(&folder.path().join("none/worker"), "T").is_err());
    }

    #[test]
    fn roles_and_lifetimes_are_bounded() {
        assert!(role("operator").is_err() && any_role("operator").is_ok() && any_role("root").is_err());
        for (text, good) in [
            ("1h", true),
            ("30d", true),
            ("31d", false),
            ("0", false),
            ("10ms", false),
        ] {
            assert_eq!(duration_in(VALIDITIES)(text).is_ok(), good, "{text}");
        }
    }
}
