//! `init --ssh`, `node add` and `node promote --ssh`: run `init` or `join` on a server through the system's `ssh`.
//!
//! Tokens travel on stdin and stdout, never in arguments. The user's key is generated here and is never sent.

use std::path::{Path, PathBuf};
use std::process::Stdio;

use bulkhead_client::connection::{ApiConnection, removal};
use bulkhead_client::environment::child_command;
use bulkhead_client::error::ResultExt as _;
use bulkhead_client::login::parse_token;
use bulkhead_proto::limits::{MANAGER_PORT, MAX_JOIN_TOKEN_BYTES};
use bulkhead_proto::wire::{Kind, Node, Role};
use clap::Args;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::process::Command;
use zeroize::Zeroizing;

use super::setup::{NodeSetupArgs, token_hints};
use crate::app::CliInvocation;
use crate::client::daemon::DaemonKind;
use crate::commands::cluster::{admin_name, join_token};
use crate::commands::login;
use crate::error::{CliError, Code};
use crate::output::text;

/// Maximum number of bytes kept from a remote command's stdout.
const MAX_OUTPUT_BYTES: u64 = 4 * MAX_JOIN_TOKEN_BYTES as u64;
/// Maximum number of bytes of a remote command's stderr that are printed as one line.
const MAX_LINE_BYTES: u64 = 4_096;
/// Maximum number of retries of a join. A root CA rotation changes the set of trusted root CAs twice, and each change
/// can invalidate a join token.
const MAX_JOIN_RETRIES: usize = 2;
/// Shell snippet that sets `$root` to the prefix that runs a command as root.
const AS_ROOT: &str = r#"root=; [ "$(id -u)" = 0 ] || root='sudo -n';"#;
/// Shell script that installs the Debian package that it reads from stdin.
const INSTALL: &str = r#"file=$(mktemp) && trap 'rm -f "$file"' EXIT && cat >"$file" && $root dpkg --force-confold -i "$file" >&2"#;

/// Flags of `node add`.
#[derive(Debug, Args)]
#[command(after_help = "Example:\n  bulkhead node add root@server2 --package bulkhead_0.2.0_amd64.deb")]
pub(crate) struct AddNodeArgs {
    /// SSH destination of the server. A user other than root needs passwordless sudo
    #[arg(value_name = "[USER@]HOST", value_parser = destination)]
    destination: String,
    /// Role of the new node: manager (which also runs tasks) or worker
    #[arg(long, default_value = "manager", value_parser = join_token::parse_node_role)]
    role: Role,
    /// Debian package to install on the server first
    #[arg(long, value_name = "FILE")]
    package: Option<PathBuf>,
    #[command(flatten)]
    node: NodeSetupArgs,
}

/// Validates an ssh destination. One that starts with a dash would be an option of `ssh`.
pub(crate) fn destination(text: &str) -> Result<String, String> {
    if !crate::machines::cluster_file::is_ssh_destination(text) {
        return Err("expected [USER@]HOST, like root@server1".into());
    }
    Ok(text.to_owned())
}

pub(super) async fn init(
    destination: &str,
    package: Option<&Path>,
    node: &NodeSetupArgs,
    app: &mut CliInvocation<'_>,
) -> Result<(), CliError> {
    install(destination, package, app).await?;
    // With --quiet, the server prints the cluster's id and creates no manager token.
    let command = bulkhead_command(&["init", "--quiet"], Some(node))?;
    let cluster_id = run(destination, &command, b"", app).await?;

    let (contexts, name) = (app.contexts(), app.new_context_name());
    let existing = contexts.find(Some(&name)).ok();
    let is_current = existing.is_some_and(|context| {
        context
            .summary()
            .is_ok_and(|key| key.subject.cluster.to_string() == cluster_id.trim())
    });
    if !is_current {
        let token = admin_login_token(destination, app).await?;
        // Behind NAT, this machine may reach the server only by the name that ssh used.
        let host = destination.rsplit('@').next().unwrap_or(destination);
        let mut addresses = token_hints(&token)?.managers;
        addresses.truncate(1);
        addresses.push(format!("{host}:{MANAGER_PORT}"));
        Box::pin(login::create_context(app, &parse_token(&token)?, addresses, None)).await?;
    }
    contexts.select(&name)?;
    app.info(&format!("The cluster is ready, and the context '{name}' is selected. Add servers with 'bulkhead node add USER@HOST'."));
    Ok(())
}

/// Makes the user an administrator of the server's cluster, and returns a login token. If an earlier run has created
/// the user, only the token is new.
async fn admin_login_token(
    destination: &str,
    app: &mut CliInvocation<'_>,
) -> Result<Zeroizing<String>, CliError> {
    let (socket, user) = (
        DaemonKind::Manager.socket().display().to_string(),
        admin_name(None, app),
    );
    let user_command =
        |words: &[&str]| bulkhead_command(&[&["--socket", &socket, "user"][..], words].concat(), None);
    let list = user_command(&["ls", "--filter", &format!("name={user}"), "--format", "{{.Name}}"])?;
    let names = run(destination, &list, b"", app).await?;
    let command = if names.lines().any(|name| name == user) {
        user_command(&["token", &user, "--ttl", "10m", "-q"])?
    } else {
        user_command(&["create", &user, "--role", "admin", "--token-ttl", "10m", "-q"])?
    };
    run(destination, &command, b"", app).await
}

pub(crate) async fn add(options: AddNodeArgs, app: &mut CliInvocation<'_>) -> Result<(), CliError> {
    let mut connection = app.connect()?;
    // Fails before anything is installed if the cluster is unreachable.
    connection.all::<Node>().await?;
    install(&options.destination, options.package.as_deref(), app).await?;
    let token_options = join_token::CreateJoinTokenArgs::for_uses(options.role, 1);
    join(
        &options.destination,
        &token_options,
        Some(&options.node),
        &mut connection,
        app,
    )
    .await
}

/// Starts a manager on a machine that runs only a worker, and adds it to that worker's node.
pub(crate) async fn add_manager(
    destination: &str,
    worker: &Node,
    connection: &mut ApiConnection,
    app: &mut CliInvocation<'_>,
) -> Result<(), CliError> {
    // On any other machine, the token would give this node the manager role without a manager on it.
    let socket = DaemonKind::Worker.socket().display().to_string();
    let health = bulkhead_command(&["--socket", &socket, "health", "--format", "json"], None)?;
    let status = run(destination, &health, b"", app).await?;
    let status: serde_json::Value = serde_json::from_str(&status).unwrap_or_default();
    if status["node_id"] != text::id(&worker.id) {
        let reason = format!("this server does not run the worker of node {}", worker.name);
        let help = "pass the address of that node's machine to --ssh";
        return Err(CliError::new(Code::BadField, destination, reason, help));
    }
    let token_options = join_token::CreateJoinTokenArgs::for_node_id(Role::Manager, &worker.id);
    join(destination, &token_options, None, connection, app).await
}

/// Runs `join` on the server, and repeats it if a root CA rotation may have invalidated the join token.
///
/// The removal of a manager starts a rotation, so this is common when a server is replaced.
async fn join(
    destination: &str,
    token_options: &join_token::CreateJoinTokenArgs,
    node: Option<&NodeSetupArgs>,
    connection: &mut ApiConnection,
    app: &mut CliInvocation<'_>,
) -> Result<(), CliError> {
    for _ in 0..MAX_JOIN_RETRIES {
        let roots = connection.status().await?.roots;
        let result = join_once(destination, token_options, node, connection, app).await;
        if result.is_ok() || connection.status().await?.roots == roots {
            return result;
        }
        app.info("The root CA was rotated during the join. Retrying with a new token.");
    }
    join_once(destination, token_options, node, connection, app).await
}

/// Runs `join` on the server with a new single-use token.
async fn join_once(
    destination: &str,
    token_options: &join_token::CreateJoinTokenArgs,
    node: Option<&NodeSetupArgs>,
    connection: &mut ApiConnection,
    app: &mut CliInvocation<'_>,
) -> Result<(), CliError> {
    let mut issued = Box::pin(join_token::issue(app, connection, token_options)).await?;
    let token = Zeroizing::new(std::mem::take(&mut issued.join_token));
    let command = bulkhead_command(&["join", "--token-file", "-"], node)?;
    let joined = run(destination, &command, token.as_bytes(), app).await;
    // The token is still valid if the join failed, or if the server was already a member.
    let revoked = connection
        .remove("join token", removal(Kind::JoinToken, &issued.id))
        .await;
    joined.and(revoked)
}

async fn install(
    destination: &str,
    package: Option<&Path>,
    app: &mut CliInvocation<'_>,
) -> Result<(), CliError> {
    let Some(package) = package else { return Ok(()) };
    let content = std::fs::read(package).or_unreadable(package)?;
    app.info(&format!("Installing {} on {destination}", package.display()));
    run(destination, INSTALL, &content, app).await.map(drop)
}

/// Returns the shell command that runs `bulkhead` as root with these arguments and the node's flags.
fn bulkhead_command(arguments: &[&str], node: Option<&NodeSetupArgs>) -> Result<String, CliError> {
    let mut words: Vec<String> = arguments.iter().map(|&word| word.to_owned()).collect();
    if let Some(node) = node {
        words.extend(
            node.advertise
                .iter()
                .map(|address| format!("--advertise={address}")),
        );
        words.extend(node.name.iter().map(|name| format!("--name={name}")));
        words.extend(node.no_worker.then(|| "--no-worker".to_owned()));
    }
    Ok(format!(
        "$root bulkhead {}",
        quote(words.iter().map(String::as_str))?
    ))
}

fn quote<'a>(words: impl IntoIterator<Item = &'a str>) -> Result<String, CliError> {
    shlex::try_join(words).or_error(
        Code::BadField,
        "ssh",
        "remove the control characters from the arguments",
    )
}

/// Runs a shell script on the server, shows its stderr escaped, and returns the start of its stdout.
async fn run(
    destination: &str,
    script: &str,
    input: &[u8],
    app: &mut CliInvocation<'_>,
) -> Result<Zeroizing<String>, CliError> {
    // The login shell may not be a POSIX shell.
    let remote = quote(["sh", "-c", &format!("{AS_ROOT} {script}")])?;
    let mut command = Command::from(child_command("ssh"));
    command
        .args(["-T", "--", destination, &remote])
        .kill_on_drop(true);
    let child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn();
    let mut child = child.or_error(Code::RemoteFailed, "ssh", "install an OpenSSH client")?;
    let mut stdin = child.stdin.take().expect("stdin is piped");
    let mut stdout = child.stdout.take().expect("stdout is piped");
    let mut stderr = BufReader::new(child.stderr.take().expect("stderr is piped"));
    // If a pipe fails, the exit status of ssh reports it.
    let send = async move { drop(stdin.write_all(input).await) };
    let receive = async {
        let mut output = Zeroizing::new(String::new());
        let _ = (&mut stdout)
            .take(MAX_OUTPUT_BYTES)
            .read_to_string(&mut output)
            .await;
        let _ = tokio::io::copy(&mut stdout, &mut tokio::io::sink()).await;
        output
    };
    let show = async {
        let mut line = Vec::new();
        while let Ok(1..) = (&mut stderr)
            .take(MAX_LINE_BYTES)
            .read_until(b'\n', &mut line)
            .await
        {
            app.print_stderr(&format!(
                "{destination}: {}",
                String::from_utf8_lossy(&line).trim_end()
            ));
            line.clear();
        }
    };
    let ((), output, ()) = tokio::join!(send, receive, show);
    let help = "fix the error above and run the command again; if bulkhead is not installed there, add --package FILE";
    let status = child
        .wait()
        .await
        .or_error(Code::RemoteFailed, destination, help)?;
    if !status.success() {
        return Err(CliError::new(
            Code::RemoteFailed,
            destination,
            format!("ssh failed ({status})"),
            help,
        ));
    }
    Ok(output)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ssh_destination_that_starts_with_a_dash_is_rejected() {
        assert!(destination("root@server1").is_ok());
        for text in ["", "-oProxyCommand=id", "a b", "a\n"] {
            assert!(destination(text).is_err(), "{text:?}");
        }
    }

    #[test]
    fn node_name_cannot_inject_a_shell_command() {
        let node = NodeSetupArgs {
            accepts_restores: false,
            advertise: None,
            name: Some("a'; reboot; $(id)".into()),
            no_worker: true,
        };
        let command = bulkhead_command(&["init"], Some(&node)).expect("quotable");
        let words = shlex::split(&command).expect("valid");
        assert_eq!(words[2..], ["init", "--name=a'; reboot; $(id)", "--no-worker"]);
    }
}
