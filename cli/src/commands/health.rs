//! `health`: checks whether a local daemon is ready, for health checks of containers and systemd units.

use bulkhead_proto::text::printable;
use bulkhead_proto::wire::{LocalStatus, Phase};
use clap::Args;
use nix::unistd::{Gid, Uid, setgroups, setresgid, setresuid};
use serde::Serialize;

use crate::app::CliInvocation;
use crate::client::daemon::{local_status, phase_name};
use crate::error::{CliError, Code, Exit};
use crate::output::text;

/// Flags of `health`.
#[derive(Debug, Args)]
pub(crate) struct HealthArgs {
    /// Switch to this user (the daemon's) first; root in a container may be unable to open another user's
    /// socket
    #[arg(long, value_name = "ID", value_parser = clap::value_parser!(u32).range(1..))]
    user: Option<u32>,
}

/// The result of `health`.
#[derive(Serialize)]
struct DaemonHealth<'a> {
    phase: &'a str,
    role: &'a str,
    ready: bool,
    leader: bool,
    detail: &'a str,
    name: &'a str,
    node_id: String,
    cluster_id: String,
    certificate_not_after: Option<String>,
}

pub(crate) async fn run(options: HealthArgs, app: &mut CliInvocation<'_>) -> Result<Exit, CliError> {
    options.user.map_or(Ok(()), become_user)?;
    let status = local_status(&app.connect_daemon()?).await?;
    app.show(
        || format!("{}\n", printable(&verdict(&status))),
        || DaemonHealth {
            phase: phase_name(&status),
            role: text::role(status.role()),
            ready: status.ready,
            leader: status.leader,
            detail: &status.detail,
            name: &status.name,
            node_id: text::id(&status.node_id),
            cluster_id: text::id(&status.cluster_id),
            certificate_not_after: text::time(status.certificate_not_after),
        },
    )?;
    if status.ready {
        return Ok(Exit::Done);
    }
    let (code, help) = match status.phase() {
        Phase::Locked => (
            Code::Locked,
            "unlock it with 'bulkhead cluster unlock --socket PATH', with the same socket",
        ),
        _ => (
            Code::NotReady,
            "wait, or check the daemon's log; a daemon without a cluster needs 'bulkhead init' or \
             'join'",
        ),
    };
    Err(CliError::new(code, "health", verdict(&status), help))
}

/// Permanently switches to user and group `id` and drops the supplementary groups. Called before any request
/// is sent.
fn become_user(id: u32) -> Result<(), CliError> {
    let (user, group) = (Uid::from_raw(id), Gid::from_raw(id));
    setgroups(&[])
        .and_then(|()| setresgid(group, group, group))
        .and_then(|()| setresuid(user, user, user))
        .map_err(|e| {
            let help = "only root can switch users: run the command as that user, without --user";
            CliError::new(Code::BadField, "--user", e.to_string(), help)
        })
}

fn verdict(status: &LocalStatus) -> String {
    let ready = if status.ready { "ready" } else { "not ready" };
    let detail = match status.detail.as_str() {
        "" => String::new(),
        detail => format!(": {detail}"),
    };
    format!(
        "{ready} ({} {}){detail}",
        text::role(status.role()),
        phase_name(status)
    )
}
