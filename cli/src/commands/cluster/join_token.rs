//! `cluster join-token`: creates, lists and revokes the tokens with which nodes join.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;
use std::time::Duration;

use bulkhead_client::Client;
use bulkhead_client::connection::{ApiConnection, Control};
use bulkhead_client::error::ResultExt as _;
use bulkhead_client::trust::pin_token;
use bulkhead_client::trust::remote::{TokenKind, newest_trust_pin};
use bulkhead_identity::key_file::replace;
use bulkhead_proto::limits;
use bulkhead_proto::object::StateObject as _;
use bulkhead_proto::wire::{
    self, CreateJoinTokenRequest, CreateJoinTokenResponse, Label, ListItem, RevokeAllJoinTokensRequest, Role,
};
use clap::{Args, Subcommand};
use serde::Serialize;
use zeroize::Zeroizing;

use crate::app::{CliInvocation, ObjectName};
use crate::args::field;
use crate::args::parsers::duration_in;
use crate::args::quantity;
use crate::error::{CliError, Code};
use crate::output::{FilterArgs, text};
use crate::resource::{self, PrintableObject};

/// The text of a join token, which is a secret.
pub(crate) type JoinToken = Zeroizing<String>;

/// Subcommands of `cluster join-token`.
#[derive(Debug, Subcommand)]
pub(crate) enum JoinTokenCommand {
    /// Create a join token and print it. It cannot be shown again
    Create(CreateJoinTokenArgs),
    /// List join tokens, without their secrets
    #[command(visible_alias = "list")]
    Ls(FilterArgs),
    /// Revoke join tokens. Nodes that have already joined with them are not affected
    #[command(visible_alias = "rm")]
    Revoke {
        /// IDs or unique ID prefixes
        #[arg(required_unless_present = "all", value_name = "JOIN_TOKEN")]
        join_tokens: Vec<String>,
        /// Revoke all join tokens atomically
        #[arg(long, conflicts_with = "join_tokens")]
        all: bool,
    },
}

/// Flags of `cluster join-token create`.
#[derive(Debug, Args)]
pub(crate) struct CreateJoinTokenArgs {
    /// Role that the token grants: worker, manager or standby
    #[arg(long, value_parser = parse_any_role)]
    role: Role,
    /// Lifetime of the token [default: 1h]
    #[arg(long, value_name = "DURATION", value_parser = duration_in(TTL_RANGE))]
    ttl: Option<Duration>,
    /// Number of times the token can be used
    #[arg(long, value_name = "COUNT", default_value_t = limits::JOIN_TOKEN_USES,
          value_parser = clap::value_parser!(u32).range(1..=i64::from(limits::JOIN_TOKEN_USES_MAX)))]
    uses: u32,
    /// Label for the nodes that join with the token, as key=value
    #[arg(short, long, value_name = "KEY=VALUE", value_parser = field::label_value)]
    label: Vec<Label>,
    /// Name for the joining node. If a node has this name and role, the joining machine replaces it, and takes over
    /// its labels and volumes
    #[arg(long, value_name = "NAME")]
    for_node: Option<String>,
    /// Add a worker or a manager to this existing node, which so far runs only the other role
    #[arg(long, value_name = "NODE", conflicts_with_all = ["for_node", "uses"])]
    add_to_node: Option<String>,
    /// Require 'bulkhead node approve' for each node that joins with the token
    #[arg(long)]
    approve: bool,
}

impl CreateJoinTokenArgs {
    /// Returns the default options for a token that can be used `uses` times.
    pub(crate) fn for_uses(role: Role, uses: u32) -> Self {
        Self {
            role,
            ttl: None,
            uses,
            label: Vec::new(),
            for_node: None,
            add_to_node: None,
            approve: false,
        }
    }

    /// Returns the options for a single-use join token that replaces the manager or worker of an existing node.
    pub(crate) fn replacing(role: Role, name: &str) -> Self {
        Self {
            for_node: Some(name.to_owned()),
            ..Self::for_uses(role, 1)
        }
    }

    /// Returns the options for a single-use join token that adds a manager or worker to an existing node's machine.
    pub(crate) fn for_node_id(role: Role, node_id: &[u8]) -> Self {
        Self {
            add_to_node: Some(text::id(node_id)),
            ..Self::for_uses(role, 1)
        }
    }
}

/// The allowed range of token lifetimes.
const TTL_RANGE: RangeInclusive<Duration> = Duration::from_secs(1)..=limits::JOIN_TOKEN_VALIDITY_MAX;

/// Parses a node role.
pub(crate) fn parse_node_role(text: &str) -> Result<Role, String> {
    match text {
        "manager" => Ok(Role::Manager),
        "worker" => Ok(Role::Worker),
        _ => Err("expected worker or manager".into()),
    }
}

fn parse_any_role(text: &str) -> Result<Role, String> {
    match text {
        "standby" => Ok(Role::Standby),
        text => parse_node_role(text).map_err(|_| "expected worker, manager or standby".into()),
    }
}

/// Arguments of `cluster join-token`: a role, as in Docker Swarm, or a subcommand.
#[derive(Debug, Args)]
#[command(
    args_conflicts_with_subcommands = true,
    arg_required_else_help = true,
    subcommand_negates_reqs = true
)]
pub(crate) struct JoinTokenArgs {
    /// Create a token with the default options for this role: worker or manager
    #[arg(value_parser = parse_node_role, required = true)]
    role: Option<Role>,
    #[command(subcommand)]
    command: Option<JoinTokenCommand>,
}

pub(crate) async fn run(arguments: JoinTokenArgs, app: &mut CliInvocation<'_>) -> Result<(), CliError> {
    let Some(command) = arguments.command else {
        let role = arguments.role.expect("clap requires a role without a subcommand");
        return create(CreateJoinTokenArgs::for_uses(role, limits::JOIN_TOKEN_USES), app).await;
    };
    match command {
        JoinTokenCommand::Create(options) => create(options, app).await,
        JoinTokenCommand::Ls(filters) => resource::ls::<wire::JoinToken>(app, &filters).await,
        JoinTokenCommand::Revoke { all: true, .. } => {
            app.confirm("Revoke all join tokens?")?;
            let mut connection = app.connect()?;
            let subject = "cluster join-token revoke --all";
            let request_id = text::new_id().to_vec();
            let request = RevokeAllJoinTokensRequest { request_id };
            let revoked = connection.change(subject, request, Control::revoke_all_join_tokens);
            let ids = revoked.await?.ids;
            app.expect_items();
            ids.iter()
                .try_for_each(|id| app.show_item_name(&ObjectName::new(id, "")))?;
            app.info(&format!("revoked {} join tokens", ids.len()));
            Ok(())
        }
        JoinTokenCommand::Revoke { join_tokens, .. } => {
            resource::rm(app, wire::JoinToken::ABOUT, &join_tokens, false).await
        }
    }
}

/// Requests a join token from the cluster. The token gets a pin of the trust metadata that this machine has verified. A
/// host that joins as a manager passes the pin on to its worker.
pub(crate) async fn issue(
    app: &CliInvocation<'_>,
    connection: &mut ApiConnection,
    options: &CreateJoinTokenArgs,
) -> Result<CreateJoinTokenResponse, CliError> {
    if !matches!(options.role, Role::Worker | Role::Manager) {
        return issue_unpinned(connection, options).await;
    }
    let client = Client {
        connection: connection.clone(),
        config: app.environment.client_config(),
    };
    let pin = Box::pin(newest_trust_pin(&client, TokenKind::Join)).await?;
    let mut response = issue_unpinned(connection, options).await?;
    let unpinned = Zeroizing::new(std::mem::take(&mut response.join_token));
    response.join_token.push_str(&pin_token(&unpinned, pin)?);
    Ok(response)
}

/// Requests a join token that pins no trust metadata. A signed cluster admits no worker or manager with it.
pub(crate) async fn issue_unpinned(
    connection: &mut ApiConnection,
    options: &CreateJoinTokenArgs,
) -> Result<CreateJoinTokenResponse, CliError> {
    let request = CreateJoinTokenRequest {
        request_id: text::new_id().to_vec(),
        join_token_id: text::new_id().to_vec(),
        role: options.role.into(),
        ttl_ms: options.ttl.map_or(0, quantity::in_millis),
        uses: options.uses,
        labels: options.label.clone(),
        for_node: options.for_node.clone().unwrap_or_default(),
        approve: options.approve,
        add_to_node: options.add_to_node.clone().unwrap_or_default(),
    };
    connection
        .change("cluster join-token", request, Control::create_join_token)
        .await
}

/// Creates a token for a cluster that this command has just created. It can be used `uses` times, has the default
/// lifetime, and pins no trust metadata.
#[cfg_attr(target_os = "macos", expect(dead_code, reason = "only `dev` calls it"))]
pub(crate) async fn issue_for(
    connection: &mut ApiConnection,
    role: Role,
    uses: u32,
) -> Result<JoinToken, CliError> {
    let mut response = issue_unpinned(connection, &CreateJoinTokenArgs::for_uses(role, uses)).await?;
    Ok(Zeroizing::new(std::mem::take(&mut response.join_token)))
}

/// The result of `cluster join-token create`.
#[derive(Serialize)]
struct IssuedJoinToken<'a> {
    id: String,
    token: &'a str,
    role: &'a str,
    expires_at: Option<String>,
    uses: u32,
    managers: Vec<&'a str>,
    for_node: Option<&'a str>,
    approve: bool,
}

pub(crate) async fn create(
    options: CreateJoinTokenArgs,
    app: &mut CliInvocation<'_>,
) -> Result<(), CliError> {
    let mut response = Box::pin(issue(app, &mut app.connect()?, &options)).await?;
    let join_token: JoinToken = Zeroizing::new(std::mem::take(&mut response.join_token));
    let result = IssuedJoinToken {
        id: text::id(&response.id),
        token: &join_token,
        role: text::role(options.role),
        expires_at: text::time(response.expires_at),
        uses: options.uses,
        managers: response
            .managers
            .iter()
            .map(|manager| &*manager.address)
            .collect(),
        for_node: options.for_node.as_deref(),
        approve: options.approve,
    };
    app.show(|| format!("{}\n", join_token.as_str()), || result)?;
    if let Some(name) = options
        .for_node
        .as_ref()
        .filter(|_| !response.replaces_id.is_empty())
    {
        app.info(&format!(
            "the machine that joins with this token replaces the existing node {name} once that node is down. It takes over the \
             node's labels and volumes, and the old keys are revoked. If a volume's data is not on that machine, its tasks do not start until you restore it"
        ));
    }
    if !app.global.quiet {
        for line in next_steps(&options, response.expires_at) {
            app.info(&line);
        }
        let token = join_token.parse::<bulkhead_identity::enrollment::join_token::JoinToken>();
        if options.role != Role::Standby && token.is_ok_and(|token| token.trust_pin().is_none()) {
            app.info("the token pins no trust root; if key holders have run 'trust init', create it on one of their machines instead");
        }
    }
    Ok(())
}

/// Returns the instructions that are printed with a new token.
fn next_steps(options: &CreateJoinTokenArgs, expires_at: i64) -> Vec<String> {
    let (role, uses) = (options.role, options.uses);
    let until = text::time(expires_at);
    let as_name = options.for_node.as_ref().map(|name| format!(" as '{name}'"));
    let first = format!(
        "this token lets {uses} {}{} join{} until {}; it is shown only once",
        text::role(role),
        if uses == 1 { "" } else { "s" },
        as_name.unwrap_or_default(),
        until.as_deref().unwrap_or("it is revoked")
    );
    let command = match role {
        Role::Standby => "bulkhead join --socket DIR/manager.sock --token-file FILE --advertise HOST:PORT",
        Role::Manager | Role::Worker | Role::User | Role::Unspecified => "sudo bulkhead join TOKEN",
    };
    let mut steps = vec![
        first,
        "run this on the joining machine:".into(),
        format!("  {command}"),
    ];
    if options.approve {
        steps.push(
            "a joining node waits for approval; list it with 'bulkhead node ls' and approve it with \
             'bulkhead node approve NAME'"
                .into(),
        );
    }
    steps
}

/// A join token in the JSON output. It never includes the secret.
#[derive(Serialize)]
pub(crate) struct JoinTokenJson {
    id: String,
    role: &'static str,
    uses_left: u32,
    expires_at: Option<String>,
    labels: BTreeMap<String, String>,
    for_node: String,
    approve: bool,
    pending_joins: usize,
}

impl PrintableObject for wire::JoinToken {
    type Json = JoinTokenJson;

    const HEADERS: &'static [&'static str] = &["ID", "ROLE", "USES LEFT", "EXPIRES", "FOR NODE", "APPROVAL"];
    const KEYS: &'static [&'static str] = &["id", "role"];

    fn cells(&self, _: &ListItem, app: &CliInvocation<'_>) -> Vec<String> {
        vec![
            app.id_cell(&text::id(&self.id)),
            text::role(self.role()).into(),
            self.uses_left.to_string(),
            text::from_now(self.expires_at),
            text::or_dash(&self.for_node),
            if self.approve {
                format!("{} pending", self.pending_joins.len())
            } else {
                "-".into()
            },
        ]
    }

    fn json(&self, _: &ListItem) -> JoinTokenJson {
        JoinTokenJson {
            id: text::id(&self.id),
            role: text::role(self.role()),
            uses_left: self.uses_left,
            expires_at: text::time(self.expires_at),
            labels: text::labels(&self.labels),
            for_node: self.for_node.clone(),
            approve: self.approve,
            pending_joins: self.pending_joins.len(),
        }
    }
}

/// Writes `manager/token` and `worker/token` for nodes that join automatically. Each role has its own
/// directory, so that workers can be given their token without the managers'.
pub(super) async fn write_files(
    app: &CliInvocation<'_>,
    connection: &mut ApiConnection,
    directory: &Path,
    uses: u32,
) -> Result<(), CliError> {
    for role in [Role::Manager, Role::Worker] {
        let options = CreateJoinTokenArgs::for_uses(role, uses);
        let join_token = Zeroizing::new(Box::pin(issue(app, connection, &options)).await?.join_token);
        write_file(&directory.join(text::role(role)), &join_token)?;
    }
    Ok(())
}

/// Writes a token to the file `token` in a directory, readable only by its owner. The file appears
/// atomically, because a daemon may be polling for it.
fn write_file(directory: &Path, join_token: &str) -> Result<(), CliError> {
    let path = directory.join("token");
    let write = || {
        match std::fs::DirBuilder::new().mode(0o700).create(directory) {
            Err(error) if error.kind() != std::io::ErrorKind::AlreadyExists => return Err(error),
            _ => {} // an existing directory, such as a mount point, keeps its mode
        }
        replace(&path, format!("{join_token}\n").as_bytes())
    };
    let help = "specify an existing, writable directory";
    write().or_error(Code::Unwritable, path.display(), help)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn instructions_printed_with_a_join_token_include_the_full_join_command() {
        let steps = next_steps(&CreateJoinTokenArgs::for_uses(Role::Worker, 2), 1_000);
        assert!(
            steps[0].starts_with("this token lets 2 workers join until 1970-01-01"),
            "{steps:?}"
        );
        assert_eq!(steps[2], "  sudo bulkhead join TOKEN");
    }

    #[test]
    fn token_file_is_readable_only_by_owner() {
        use std::os::unix::fs::PermissionsExt;
        let directory = tempfile::tempdir().expect("a temporary directory");
        let worker = directory.path().join("worker");
        let mode = |path: &Path| {
            let metadata = std::fs::metadata(path).expect("it exists");
            metadata.permissions().mode() & 0o777
        };
        for text in ["T", "U"] {
            write_file(&worker, text).expect("a writable directory");
            let join_token = worker.join("token");
            assert_eq!(
                std::fs::read_to_string(&join_token).expect("it exists"),
                format!("{text}\n")
            );
            assert_eq!((mode(&worker), mode(&join_token)), (0o700, 0o600));
        }
        assert!(write_file(&directory.path().join("none/worker"), "T").is_err());
    }

    #[test]
    fn invalid_token_role_or_lifetime_is_rejected() {
        assert!(
            parse_node_role("standby").is_err()
                && parse_any_role("standby").is_ok()
                && parse_any_role("user").is_err()
        );
        for (text, good) in [
            ("1h", true),
            ("30d", true),
            ("31d", false),
            ("0", false),
            ("10ms", false),
        ] {
            assert_eq!(duration_in(TTL_RANGE)(text).is_ok(), good, "{text}");
        }
    }
}
