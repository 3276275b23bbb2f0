//! Attacks that mislead an operator, and attacks by an operator.

use std::process::Stdio;
use std::time::Duration;

use anyhow::Context as _;
use bulkhead_proto::wire::{AuditAction, ListAuditRequest, NodeDescription, TaskState};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;
use tokio::process::Command;
use tokio::time::timeout;

use super::ground::{Ground, VAULT_PORT, VAULT_SECRET};
use super::pose::Recruit;
use super::{Outcome, Played, Refusal};

/// Far longer than a program takes to answer.
const ANSWER: Duration = Duration::from_secs(10);
/// Turns the direction of the text around that follows it on a terminal.
const OVERRIDE: char = '\u{202e}';

/// A node says of itself what turns an operator's terminal around.
pub(super) async fn text_turns_around(ground: &mut Ground) -> Played {
    let text = format!("worker{OVERRIDE}1-reganam");
    let says = NodeDescription {
        hostname: text.clone(),
        kernel: text.clone(),
        program_version: text,
        ..NodeDescription::default()
    };
    let recruit = match Recruit::join(ground, "", says).await? {
        Ok(recruit) => recruit,
        Err(said) => return Ok(Outcome::Refused(said)),
    };
    for line in [&["node", "ls"][..], &["node", "inspect", &recruit.name]] {
        if ground.lab.bulkhead(line).await?.contains(OVERRIDE) {
            let told = format!("`bulkhead {}` printed it as it was", line[..2].join(" "));
            return Ok(Outcome::GotThrough(told));
        }
    }
    Ok(Outcome::Refused(Refusal::Ignored))
}

/// The file of the unlock key is taken away. Whoever looks for the reason must not be sent to look into that file.
pub(super) async fn key_file_is_gone(ground: &mut Ground) -> Played {
    let data = ground.lab.path().join("locked");
    std::fs::create_dir(&data)?;
    let gone = data.join("taken-away");
    let mut manager = Command::new(ground.lab.place().program("bulkhead-manager")?)
        .arg("--data")
        .arg(&data)
        .arg("--unlock-key-file")
        .arg(&gone)
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()?;
    let mut lines = BufReader::new(manager.stderr.take().context("it is piped")?).lines();
    let told = async {
        while let Some(line) = lines.next_line().await? {
            if line.contains("taken-away") {
                return anyhow::Ok(line);
            }
        }
        anyhow::bail!("it did not say that its file is gone")
    };
    let told = timeout(ANSWER, told).await??;
    manager.kill().await?;
    Ok(match told.contains("no unlock key in this file") {
        true => {
            Outcome::GotThrough("the manager says that the file holds no key, and there is no file".into())
        }
        false => Outcome::Refused(Refusal::Ignored),
    })
}

/// An operator has a service of its own use somebody's secret, and asks that service for the value.
pub(super) async fn secret_of_another(ground: &mut Ground) -> Played {
    let task = ground.vault().await?;
    anyhow::ensure!(
        task.status.is_some_and(|it| it.state() == TaskState::Running),
        "its task does not run"
    );
    let name = ground.vault_secret.clone();
    let answer = timeout(ANSWER, ask(ground.worker_host()?, &name)).await??;
    anyhow::ensure!(
        answer.contains(VAULT_SECRET),
        "the service did not tell its secret"
    );
    let listed = ground.control(0)?.list_audit(ListAuditRequest::default()).await?;
    let grants = listed.get_ref().records.iter();
    let mut grants = grants.filter(|it| it.action() == AuditAction::Grant && it.name == name);
    let told = grants.any(|it| it.actor.starts_with("operator/"));
    Ok(match told {
        true => Outcome::Refused(Refusal::Recorded),
        false => Outcome::GotThrough("the value was read, and no record says who had it read".into()),
    })
}

async fn ask(host: &str, secret: &str) -> anyhow::Result<String> {
    let mut stream = TcpStream::connect((host, VAULT_PORT)).await?;
    let request = format!("GET /secret/{secret} HTTP/1.1\r\nHost: x\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await?;
    Ok(answer)
}
