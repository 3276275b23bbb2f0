//! `cluster unlock` and `cluster unlock-key`: enter and manage the key that a manager needs to start when
//! autolock is on.

use std::io::{BufRead as _, Read as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use bulkhead_identity::UnlockKey;
use bulkhead_proto::limits;
use bulkhead_proto::wire::{
    ConfirmUnlockKeyRequest, GetUnlockKeyRequest, GetUnlockKeyResponse, MemberStatus, RotateUnlockKeyRequest,
    UnlockRequest, UnlockResponse,
};
use clap::{Args, Subcommand};
use nix::sys::termios::{self, LocalFlags, SetArg};
use tokio::time::{Instant, sleep};
use zeroize::Zeroizing;

use crate::app::App;
use crate::connection::{Connection, Control, READ_LOG, answer};
use crate::health;
use crate::input::{self, CHECK};
use crate::output::text;
use crate::refusal::{Code, OrRefuse as _, Refusal};
use crate::wait;

/// A manager that is unlocked reads its log before it answers.
const START: Duration = Duration::from_secs(60);
/// A manager that runs takes up a new key within seconds; one that does not is down.
const TAKEN_UP: Duration = Duration::from_secs(10);

/// What a refusal is about.
const KEY: &str = "unlock key";
/// What is said whenever a new unlock key is printed.
pub(super) const KEEP_IT: &str =
    "keep this unlock key away from the managers: without it a restarted manager cannot be unlocked";

/// Flags of `cluster unlock`.
#[derive(Debug, Args)]
pub(crate) struct Unlock {
    /// The file with the unlock key; '-' reads it from stdin [default: asks for it]
    #[arg(long, value_name = "FILE")]
    key_file: Option<PathBuf>,
}

/// What can be done with the unlock key.
#[derive(Debug, Subcommand)]
pub(crate) enum UnlockKeyVerb {
    /// Prints the unlock key; a new key that was never shown takes effect now
    Show {
        /// An older key, for a manager that has been down since it was current [default: the newest]
        #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u32).range(1..))]
        generation: Option<u32>,
    },
    /// Makes a new unlock key and prints it; running managers switch to it automatically
    Rotate,
}

pub(super) async fn run(verb: UnlockKeyVerb, app: &mut App<'_>) -> Result<(), Refusal> {
    let mut connection = app.connect()?;
    match verb {
        UnlockKeyVerb::Show { generation } => {
            let key = show(&mut connection, generation.unwrap_or_default()).await?;
            app.print(&format!("{}\n", key.unlock_key))?;
            match connection.status().await?.unlock_pending {
                pending if pending == key.generation => confirm(&mut connection, key.generation, app).await,
                _ => Ok(()),
            }
        }
        UnlockKeyVerb::Rotate => {
            let place = "cluster unlock-key rotate";
            let request_id = text::new_id().to_vec();
            let request = RotateUnlockKeyRequest { request_id };
            connection
                .change(place, request, Control::rotate_unlock_key)
                .await?;
            show_new(&mut connection, app).await
        }
    }
}

async fn show(connection: &mut Connection, generation: u32) -> Result<GetUnlockKeyResponse, Refusal> {
    let request = GetUnlockKeyRequest { generation };
    connection.ask(KEY, request, Control::get_unlock_key).await
}

/// Prints the newest key, then waits until the managers that run are locked with it.
pub(super) async fn show_new(connection: &mut Connection, app: &mut App<'_>) -> Result<(), Refusal> {
    let key = show(connection, 0).await?;
    app.print(&format!("{}\n", key.unlock_key))?;
    confirm(connection, key.generation, app).await
}

/// Has the managers use a key, now that it was printed.
async fn confirm(connection: &mut Connection, generation: u32, app: &mut App<'_>) -> Result<(), Refusal> {
    app.say(KEEP_IT);
    let request_id = text::new_id().to_vec();
    let request = ConfirmUnlockKeyRequest {
        request_id,
        generation,
    };
    connection
        .change(KEY, request, Control::confirm_unlock_key)
        .await?;
    taken_up(connection, generation, app).await
}

/// Waits a while for every manager to seal its keys so, and says which did not.
pub(super) async fn taken_up(
    connection: &mut Connection,
    generation: u32,
    app: &mut App<'_>,
) -> Result<(), Refusal> {
    let until = Instant::now() + TAKEN_UP;
    loop {
        let status = connection.status().await?;
        if status.unlock_generation != generation {
            let reason = "autolock was changed meanwhile";
            let help = "'bulkhead cluster status' shows the current setting";
            return Err(Refusal::new(Code::Conflict, "autolock", reason, help));
        }
        let mut late = status.members;
        late.retain(|member| member.locked_with != generation);
        if late.is_empty() {
            app.say(&match generation {
                0 => "no manager is locked any more".to_owned(),
                key => format!("every manager is locked with unlock key {key}"),
            });
            return Ok(());
        }
        if Instant::now() >= until {
            for MemberStatus {
                name, locked_with, ..
            } in late
            {
                app.say(&match locked_with {
                    0 => format!("{name} is not locked yet: is it down?"),
                    key => format!("{name} is down; it still waits for unlock key {key}, and catches up by itself after that"),
                });
            }
            return Ok(());
        }
        sleep(wait::POLL).await;
    }
}

pub(super) async fn unlock(options: Unlock, app: &mut App<'_>) -> Result<(), Refusal> {
    let program = app.program()?;
    let status = health::status(&mut program.local()).await?;
    if status.locked_with == 0 {
        let reason = format!("the program is {}", health::phase(&status));
        let help = "there is nothing to unlock";
        return Err(Refusal::new(Code::Invalid, "cluster unlock", reason, help));
    }
    let key = match &options.key_file {
        Some(path) => from_file(path)?,
        None => ask(app, status.locked_with)?,
    };
    let unlocked = match send(&program, &key).await {
        // The key has rotated since this manager was locked: another one still shows what it needs.
        Err(refusal) if key.generation() != status.locked_with => {
            let Some(older) = from_cluster(app, status.locked_with).await else {
                return Err(refusal);
            };
            let needed = older.generation();
            let given = key.generation();
            app.say(&format!(
                "it is locked with unlock key {needed}, not {given}: use the key with that number"
            ));
            send(&program, &older).await?
        }
        sent => sent?,
    };
    app.print_id(&unlocked.node_id)?;
    app.say(&format!("{} is unlocked", unlocked.name));
    Ok(())
}

async fn send(program: &Connection, key: &UnlockKey) -> Result<UnlockResponse, Refusal> {
    let unlock_key = key.to_text().to_string();
    let call = async { program.local().unlock(UnlockRequest { unlock_key }).await };
    answer("cluster unlock", START, READ_LOG, call).await
}

/// A key of before, from the cluster of the context that is selected; nothing where there is none or it does not show one.
async fn from_cluster(app: &App<'_>, generation: u32) -> Option<UnlockKey> {
    let context = app.contexts().find(app.global.context.as_deref()).ok()?;
    let mut connection = Connection::through(context).ok()?;
    let answer = show(&mut connection, generation).await.ok()?;
    Zeroizing::new(answer.unlock_key).parse().ok()
}

fn from_file(path: &Path) -> Result<UnlockKey, Refusal> {
    let input = input::read(path, limits::UNLOCK_KEY_TEXT_BYTES, CHECK)?;
    parse(input.text(), &input.place)
}

fn parse(text: &str, place: &str) -> Result<UnlockKey, Refusal> {
    let help = "copy the whole key; a manager that runs shows it: 'bulkhead cluster unlock-key show'";
    text.parse().or_refuse(Code::WrongUnlockKey, place, help)
}

/// Asks for the key on a terminal, where it does not show; without one it is read from stdin.
fn ask(app: &mut App<'_>, generation: u32) -> Result<UnlockKey, Refusal> {
    if !app.environment.stdin_terminal {
        return from_file(Path::new("-"));
    }
    app.say(&format!("unlock key {generation}:"));
    let text = read_unseen().or_refuse(Code::Unreadable, "the terminal", "give it with --key-file")?;
    parse(&text, "the terminal")
}

/// Reads a line from the terminal while its echo is off.
fn read_unseen() -> std::io::Result<Zeroizing<String>> {
    let stdin = std::io::stdin();
    let before = termios::tcgetattr(&stdin)?;
    let mut silent = before.clone();
    silent.local_flags.remove(LocalFlags::ECHO);
    termios::tcsetattr(&stdin, SetArg::TCSAFLUSH, &silent)?;
    let most = limits::UNLOCK_KEY_TEXT_BYTES + 1;
    let mut text = Zeroizing::new(String::with_capacity(most));
    let line = stdin.lock().take(most as u64).read_line(&mut text);
    termios::tcsetattr(&stdin, SetArg::TCSAFLUSH, &before)?;
    line.map(|_| text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_read_whole_or_refused_without_being_repeated() {
        let key = UnlockKey::from_bytes(2, &[5; 32]).expect("its length").to_text();
        let text = format!("{}\n", key.as_str());
        assert_eq!(parse(&text, "stdin").expect("a key").generation(), 2);
        for wrong in [
            &text[..text.len() - 3],
            "",
            "BULKHEAD-1-a-b",
            &"x".repeat(1 << 20),
        ] {
            let refusal = parse(wrong, "stdin").expect_err("no key");
            assert_eq!(refusal.code(), Code::WrongUnlockKey);
            assert!(!format!("{refusal:?}").contains(&text[30..50]));
        }
    }
}
