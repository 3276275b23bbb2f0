//! `cluster unlock` and `cluster unlock-key`: enter and manage the key that a manager needs to start when
//! autolock is on.

use std::path::{Path, PathBuf};
use std::time::Duration;

use bulkhead_client::connection::{ApiConnection, Control, READ_LOG_HINT, call_once};
use bulkhead_client::error::{CHECK_PATH_HINT, ResultExt as _};
use bulkhead_client::input;
use bulkhead_identity::UnlockKey;
use bulkhead_proto::feature::GatedFeature;
use bulkhead_proto::limits;
use bulkhead_proto::wire::{
    ConfirmUnlockKeyRequest, GetUnlockKeyRequest, GetUnlockKeyResponse, MemberStatus, RotateUnlockKeyRequest,
    UnlockRequest, UnlockResponse,
};
use clap::{Args, Subcommand};
use serde::Serialize;
use tokio::time::{Instant, sleep};
use zeroize::Zeroizing;

use crate::app::{CliInvocation, ObjectName};
use crate::args::input::prompt_without_echo;
use crate::client::daemon;
use crate::client::wait;
use crate::commands::status::is_exempt_from_autolock;
use crate::error::{CliError, Code};
use crate::output::text;

/// Timeout for an unlock. The manager replays its log before it responds.
const UNLOCK_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum time to wait until all managers use a new unlock key. A running manager switches within seconds.
const KEY_ADOPTION_TIMEOUT: Duration = Duration::from_secs(10);

/// The subject of the errors in this module. The CLI prints the subject to identify what failed.
const ERROR_SUBJECT: &str = "unlock key";
/// The notice that is printed with every new unlock key.
pub(super) const STORE_KEY_NOTICE: &str = "store this unlock key separately from the managers; a restarted manager needs it if its host has no \
     TPM, or if the TPM was replaced";

/// Flags of `cluster unlock`.
#[derive(Debug, Args)]
pub(crate) struct UnlockArgs {
    /// File that contains the unlock key, or '-' for stdin [default: prompt for it]
    #[arg(long, value_name = "FILE")]
    key_file: Option<PathBuf>,
}

/// Subcommands of `cluster unlock-key`.
#[derive(Debug, Subcommand)]
pub(crate) enum UnlockKeyCommand {
    /// Print the unlock key. If a new key has not been printed before, the managers start to use it now
    Show {
        /// Print an older key, for a manager that has been down since that key was current [default: the
        /// latest]
        #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u32).range(1..))]
        generation: Option<u32>,
    },
    /// Generate a new unlock key and print it. Running managers switch to it automatically
    Rotate,
}

pub(super) async fn run(command: UnlockKeyCommand, app: &mut CliInvocation<'_>) -> Result<(), CliError> {
    let mut connection = app.connect()?;
    match command {
        UnlockKeyCommand::Show { generation } => {
            let key = fetch_key(&mut connection, generation.unwrap_or_default()).await?;
            show_key(app, &key)?;
            match connection.status().await?.unlock_pending {
                pending if pending == key.generation => confirm(&mut connection, key.generation, app).await,
                _ => Ok(()),
            }
        }
        UnlockKeyCommand::Rotate => {
            let subject = "cluster unlock-key rotate";
            let request_id = text::new_id().to_vec();
            let request = RotateUnlockKeyRequest { request_id };
            connection
                .change(subject, request, Control::rotate_unlock_key)
                .await?;
            let key = fetch_key(&mut connection, 0).await?;
            show_key(app, &key)?;
            confirm(&mut connection, key.generation, app).await
        }
    }
}

fn show_key(app: &mut CliInvocation<'_>, key: &GetUnlockKeyResponse) -> Result<(), CliError> {
    #[derive(Serialize)]
    struct UnlockKeyResult<'a> {
        unlock_key: &'a str,
        generation: u32,
    }
    let (unlock_key, generation) = (&*key.unlock_key, key.generation);
    app.show(
        || format!("{unlock_key}\n"),
        || UnlockKeyResult {
            unlock_key,
            generation,
        },
    )
}

/// Prints the object that a command has changed. If the command has turned autolock on, the text is only the unlock key,
/// so that it can be redirected to a key file.
pub(crate) fn show_with_key(
    app: &mut CliInvocation<'_>,
    object: &ObjectName,
    unlock_key: Option<&str>,
) -> Result<(), CliError> {
    #[derive(Serialize)]
    struct ObjectWithKey<'a> {
        #[serde(flatten)]
        object: &'a ObjectName,
        unlock_key: Option<&'a str>,
    }
    let lines = unlock_key.map_or_else(|| app.name_line(object), |key| format!("{key}\n"));
    app.show(|| lines, || ObjectWithKey { object, unlock_key })
}

async fn fetch_key(
    connection: &mut ApiConnection,
    generation: u32,
) -> Result<GetUnlockKeyResponse, CliError> {
    let request = GetUnlockKeyRequest { generation };
    connection
        .query(ERROR_SUBJECT, request, Control::get_unlock_key)
        .await
}

/// Prints the cluster's latest unlock key, and waits until all running managers use that key.
pub(crate) async fn show_new(
    connection: &mut ApiConnection,
    cluster: &ObjectName,
    app: &mut CliInvocation<'_>,
) -> Result<(), CliError> {
    let key = fetch_key(connection, 0).await?;
    show_with_key(app, cluster, Some(&key.unlock_key))?;
    confirm(connection, key.generation, app).await?;
    if !GatedFeature::WithheldUnlockKeys.is_enabled(connection.status().await?.feature_version) {
        app.info(
            "free blocks of the managers' disks can reveal this unlock key; raise the feature version, and then run \
             'bulkhead cluster unlock-key rotate'",
        );
    }
    app.info(
        "free blocks and snapshots of the managers' disks can keep what was stored before; once every manager is locked, \
         run 'bulkhead cluster key-ring rotate' and 'bulkhead ca rotate', and replace the secrets",
    );
    Ok(())
}

/// Tells the cluster that the user has seen the unlock key of this generation, so that the managers start using it.
async fn confirm(
    connection: &mut ApiConnection,
    generation: u32,
    app: &mut CliInvocation<'_>,
) -> Result<(), CliError> {
    app.info(STORE_KEY_NOTICE);
    if generation > 1 {
        app.info("keep the previous unlock key until no manager requires it");
    }
    let request_id = text::new_id().to_vec();
    let request = ConfirmUnlockKeyRequest {
        request_id,
        generation,
    };
    connection
        .change(ERROR_SUBJECT, request, Control::confirm_unlock_key)
        .await?;
    wait_for_adoption(connection, generation, app).await
}

/// Waits briefly until every manager uses the given generation of the unlock key, and reports the managers
/// that do not. Generation 0 means that autolock is off. Fails unless the others are a majority, because the
/// cluster would not return from a power cut with that key alone.
pub(crate) async fn wait_for_adoption(
    connection: &mut ApiConnection,
    generation: u32,
    app: &mut CliInvocation<'_>,
) -> Result<(), CliError> {
    let until = Instant::now() + KEY_ADOPTION_TIMEOUT;
    loop {
        let status = connection.status().await?;
        if status.unlock_generation != generation {
            let reason = "the autolock setting was changed concurrently";
            let help = "'bulkhead status' shows the current setting";
            return Err(CliError::new(Code::Conflict, "autolock", reason, help));
        }
        let mut lagging = status.members.clone();
        lagging.retain(|member| {
            member.unlock_key_generation != generation && !is_exempt_from_autolock(&status, member)
        });
        if lagging.is_empty() {
            app.info(&match generation {
                0 => "no manager is locked anymore".to_owned(),
                key if status.autolock_only_with_host_key => {
                    format!("every manager with a TPM is locked with unlock key {key}")
                }
                key => format!("every manager is locked with unlock key {key}"),
            });
            return Ok(());
        }
        if Instant::now() >= until {
            check_majority(&status.members, &lagging)?;
            for MemberStatus {
                name,
                unlock_key_generation: locked_with,
                ..
            } in lagging
            {
                app.info(&match locked_with {
                    0 => format!("{name} is not locked yet; it may be down"),
                    key => format!(
                        "{name} is down and still requires unlock key {key}; keep that key until it has been \
                     unlocked and has caught up"
                    ),
                });
            }
            return Ok(());
        }
        sleep(wait::POLL_INTERVAL).await;
    }
}

/// Checks that the managers that are not `lagging` are a majority of the voters.
fn check_majority(members: &[MemberStatus], lagging: &[MemberStatus]) -> Result<(), CliError> {
    let voters = |members: &[MemberStatus]| members.iter().filter(|member| member.voter).count();
    if 2 * voters(lagging) < voters(members) {
        return Ok(());
    }
    let names = Vec::from_iter(lagging.iter().map(|member| member.name.as_str())).join(", ");
    let reason = format!("the change has not taken effect on {names}");
    let help = "keep both the previous and the new unlock key; 'bulkhead status' shows which one each manager requires";
    Err(CliError::new(Code::NotConverged, "autolock", reason, help))
}

pub(super) async fn unlock(options: UnlockArgs, app: &mut CliInvocation<'_>) -> Result<(), CliError> {
    let manager = app.connect_daemon()?;
    let status = daemon::local_status(&manager).await?;
    if status.unlock_key_generation == 0 {
        let reason = format!("the daemon is {}", daemon::phase_name(&status));
        let help = "only a locked manager needs to be unlocked";
        return Err(CliError::new(Code::Invalid, "cluster unlock", reason, help));
    }
    let key = match &options.key_file {
        Some(path) => from_file(path)?,
        None => prompt_for_key(app, status.unlock_key_generation)?,
    };
    let unlocked = match send(&manager, &key).await {
        // The key was rotated after this manager was locked. Another manager can still provide the old one.
        Err(error) if key.generation() != status.unlock_key_generation => {
            let Some(older) = from_cluster(app, status.unlock_key_generation).await else {
                return Err(error);
            };
            let needed = older.generation();
            let given = key.generation();
            app.info(&format!(
                "the manager is locked with unlock key {needed}, not {given}; using key {needed}"
            ));
            send(&manager, &older).await?
        }
        sent => sent?,
    };
    app.show_name(&ObjectName::new(&unlocked.node_id, &unlocked.name))?;
    app.info(&format!("{} is unlocked", unlocked.name));
    Ok(())
}

async fn send(manager: &ApiConnection, key: &UnlockKey) -> Result<UnlockResponse, CliError> {
    let unlock_key = key.to_text().to_string();
    let call = async { manager.local().unlock(UnlockRequest { unlock_key }).await };
    call_once("cluster unlock", UNLOCK_TIMEOUT, READ_LOG_HINT, call).await
}

/// Fetches an older unlock key from the cluster of the selected context. Returns `None` on any failure.
async fn from_cluster(app: &CliInvocation<'_>, generation: u32) -> Option<UnlockKey> {
    let mut connection = app.credential().and_then(ApiConnection::with_credential).ok()?;
    let response = fetch_key(&mut connection, generation).await.ok()?;
    Zeroizing::new(response.unlock_key).parse().ok()
}

fn from_file(path: &Path) -> Result<UnlockKey, CliError> {
    let input = input::read(path, limits::MAX_UNLOCK_KEY_TEXT_BYTES, CHECK_PATH_HINT)?;
    parse(input.text(), &input.source)
}

fn parse(text: &str, subject: &str) -> Result<UnlockKey, CliError> {
    let help = "enter the complete key that you stored, and nothing else; a locked manager cannot show it, but \
         'bulkhead cluster unlock-key show' against an unlocked one can";
    text.parse().or_error(Code::WrongUnlockKey, subject, help)
}

/// Prompts for the key without echo. Without a terminal, reads it from stdin.
fn prompt_for_key(app: &CliInvocation<'_>, generation: u32) -> Result<UnlockKey, CliError> {
    if !app.environment.stdin_terminal {
        return from_file(Path::new("-"));
    }
    let line = prompt_without_echo(
        &format!("unlock key {generation}: "),
        limits::MAX_UNLOCK_KEY_TEXT_BYTES,
    );
    let line = line.or_error(
        Code::Unreadable,
        "the terminal",
        "pass the unlock key with --key-file",
    )?;
    parse(&String::from_utf8_lossy(&line), "the terminal")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn change_of_the_unlock_key_succeeds_only_on_a_majority_of_the_managers() {
        let voter = MemberStatus {
            voter: true,
            ..Default::default()
        };
        for (total, lagging, succeeds) in [(1, 1, false), (2, 1, false), (3, 1, true), (3, 2, false)] {
            let members = vec![voter.clone(); total];
            let checked = check_majority(&members, &members[..lagging]);
            assert_eq!(checked.is_ok(), succeeds, "{lagging} of {total}");
        }
    }

    #[test]
    fn invalid_unlock_key_is_rejected_without_being_echoed() {
        let key = UnlockKey::from_bytes(2, &[5; 32])
            .expect("the key has the right length")
            .to_text();
        let text = format!("{}\n", key.as_str());
        assert_eq!(parse(&text, "stdin").expect("a key").generation(), 2);
        for wrong in [
            &text[..text.len() - 3],
            "",
            "BULKHEAD-1-a-b",
            &"x".repeat(1 << 20),
        ] {
            let error = parse(wrong, "stdin").expect_err("no key");
            assert_eq!(error.code(), Code::WrongUnlockKey);
            assert!(!format!("{error:?}").contains(&text[30..50]));
        }
    }
}
