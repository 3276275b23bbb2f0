//! Attacks that mislead an administrator, and attacks by an administrator.

use std::process::Stdio;

use anyhow::Context as _;
use bulkhead_harness::client::{new_id, new_user, retry_unavailable, secret};
use bulkhead_proto::Method;
use bulkhead_proto::wire::control_client::ControlClient;
use bulkhead_proto::wire::{
    AuditAction, ChangeResponse, CreateSecretRequest, GetClusterStatusRequest, Kind, ListAuditRequest,
    NodeDescription, RemoveRequest, RoleBinding, TaskState, UserRole,
};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;
use tokio::process::Command;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic_prost::ProstCodec;

use super::fixture::{AttackFixture, STEP_TIMEOUT, VAULT_PORT, VAULT_SECRET};
use super::rogue_worker::RogueWorker;
use super::{AttackBlockReason, AttackOutcome, AttackResult};

/// The Unicode right-to-left override, which reverses the text that follows it on a terminal.
const BIDI_OVERRIDE: char = '\u{202e}';

/// Runs an attack that joins a node whose description contains a Unicode bidirectional override character, in
/// order to spoof the output in the administrator's terminal.
pub(super) async fn bidi_override(fixture: &mut AttackFixture) -> AttackResult {
    let text = format!("worker{BIDI_OVERRIDE}1-reganam");
    let description = NodeDescription {
        hostname: text.clone(),
        kernel: text.clone(),
        binary_version: text,
        ..NodeDescription::of_this_release()
    };
    let rogue = match RogueWorker::join(fixture, "", description).await? {
        Ok(rogue) => rogue,
        Err(rejection) => return Ok(AttackOutcome::Blocked(rejection)),
    };
    for line in [&["node", "ls"][..], &["node", "inspect", &rogue.name]] {
        if fixture.cluster.bulkhead(line).await?.contains(BIDI_OVERRIDE) {
            let effect = format!(
                "`bulkhead {}` printed the character unescaped",
                line[..2].join(" ")
            );
            return Ok(AttackOutcome::Succeeded(effect));
        }
    }
    Ok(AttackOutcome::Blocked(AttackBlockReason::Ignored))
}

/// Removes the file that holds the key for unlocking a manager. The manager must report that the file is
/// missing, and not that the file contains no key.
pub(super) async fn missing_key_file(fixture: &mut AttackFixture) -> AttackResult {
    let data = fixture.cluster.path().join("locked");
    std::fs::create_dir(&data)?;
    let gone = data.join("taken-away");
    let mut manager = Command::new(fixture.cluster.config().binary("bulkhead-manager")?)
        .arg("--data")
        .arg(&data)
        .arg("--unlock-key-file")
        .arg(&gone)
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()?;
    let mut lines = BufReader::new(manager.stderr.take().context("stderr is not piped")?).lines();
    let error_line = async {
        while let Some(line) = lines.next_line().await? {
            if line.contains("taken-away") {
                return anyhow::Ok(line);
            }
        }
        anyhow::bail!("the manager did not report that its unlock key file is missing")
    };
    let error_line = timeout(STEP_TIMEOUT, error_line).await??;
    manager.kill().await?;
    Ok(if error_line.contains("no unlock key in this file") {
        AttackOutcome::Succeeded("the manager reports a file without a key, but the file is missing".into())
    } else {
        AttackOutcome::Blocked(AttackBlockReason::Ignored)
    })
}

/// Runs an attack in which an administrator attaches another user's secret to a service and then reads the
/// secret's value through that service.
pub(super) async fn foreign_secret(fixture: &mut AttackFixture) -> AttackResult {
    let task = fixture.vault().await?;
    anyhow::ensure!(
        task.status
            .is_some_and(|status| status.state() == TaskState::Running),
        "the task that should expose the secret is not running"
    );
    let name = fixture.vault_secret.clone();
    let response = timeout(STEP_TIMEOUT, fetch_secret(fixture.worker_host()?, &name)).await??;
    anyhow::ensure!(
        response.contains(VAULT_SECRET),
        "the service did not return its secret"
    );
    let listed = fixture
        .control(0)?
        .list_audit(ListAuditRequest::default())
        .await?;
    let grants = listed.get_ref().records.iter();
    let mut grants = grants.filter(|record| record.action() == AuditAction::Grant && record.name == name);
    let audited = grants.any(|record| record.actor.starts_with("user/"));
    Ok(if audited {
        AttackOutcome::Blocked(AttackBlockReason::Audited)
    } else {
        AttackOutcome::Succeeded("the secret was read, but no audit record names the administrator".into())
    })
}

/// Runs an attack in which an administrator sends the headers of a request that creates a secret, and sends the
/// body only after its key has been revoked.
pub(super) async fn withheld_request(fixture: &mut AttackFixture) -> AttackResult {
    let request = new_user("withholder", RoleBinding::new(UserRole::Admin, ""))?;
    let user = fixture
        .cluster
        .admin()?
        .add_user(fixture.address(), request)
        .await?;
    let channel = user.channel(fixture.address())?;
    let mut attacker = ControlClient::new(channel.clone());
    attacker.list_audit(ListAuditRequest::default()).await?;

    let (body, withheld) = mpsc::channel(1);
    let mut grpc = tonic::client::Grpc::new(channel);
    let call = async {
        grpc.ready().await?;
        let path = Method::ControlCreateSecret.path().parse()?;
        let codec = ProstCodec::<CreateSecretRequest, ChangeResponse>::default();
        let request = tonic::Request::new(ReceiverStream::new(withheld));
        // The response proves nothing: a manager hides it from a revoked caller even if the request took effect.
        drop(grpc.client_streaming(request, path, codec).await);
        anyhow::Ok(())
    };
    let late_request = secret(b"too late".into())?;
    let name = late_request.name.clone();
    let mut control = fixture.control(0)?;
    let revoke_and_send = async {
        // This request follows the withheld one on the same connection, so the headers of both have arrived.
        attacker.get_cluster_status(GetClusterStatusRequest {}).await?;
        let removal = RemoveRequest {
            request_id: new_id()?,
            kind: Kind::User.into(),
            selector: "withholder".into(),
            ..RemoveRequest::default()
        };
        retry_unavailable(STEP_TIMEOUT, async || {
            control.remove_object(removal.clone()).await
        })
        .await?;
        control.list_audit(ListAuditRequest::default()).await?; // waits until this manager has applied the removal
        body.send(late_request)
            .await
            .context("the withheld request was closed early")?;
        drop(body);
        anyhow::Ok(())
    };
    tokio::try_join!(biased; Box::pin(call), Box::pin(revoke_and_send))?;
    Ok(
        if fixture.cluster.bulkhead(&["secret", "ls"]).await?.contains(&name) {
            AttackOutcome::Succeeded("a revoked administrator created a secret".into())
        } else {
            AttackOutcome::Blocked(AttackBlockReason::Ignored)
        },
    )
}

async fn fetch_secret(host: &str, secret: &str) -> anyhow::Result<String> {
    let mut stream = TcpStream::connect((host, VAULT_PORT)).await?;
    let request = format!("GET /secret/{secret} HTTP/1.1\r\nHost: x\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;
    let mut response = String::new();
    stream.read_to_string(&mut response).await?;
    Ok(response)
}
