//! Attacks on what the managers store: their disks and their backups.

use std::path::Path;
use std::process::Stdio;

use anyhow::Context as _;
use bulkhead_harness::client::poll_until;
use bulkhead_identity::backup::{BackupEncryptor, read_header};
use bulkhead_platform::environment::SystemEntropy;
use bulkhead_platform::unix_socket;
use bulkhead_proto::StateDigest;
use bulkhead_proto::limits::MANAGER_PORT;
use bulkhead_proto::wire::local_client::LocalClient;
use bulkhead_proto::wire::{BackupManifest, GetLocalStatusRequest, InitRequest, LeaveRequest, Phase};
use prost::Message as _;
use tokio::process::{Child, Command};
use tonic::transport::Channel;

use super::fixture::{AttackFixture, STEP_TIMEOUT};
use super::host::parse_error_code;
use super::{AttackBlockReason, AttackOutcome, AttackResult};

/// Runs an attack that starts a manager on the disk of one whose keys are sealed to its host, on another host.
pub(super) async fn stolen_disk(fixture: &mut AttackFixture) -> AttackResult {
    let data = fixture.cluster.path().join("stolen");
    std::fs::create_dir(&data)?;
    let (mut owner, mut client) = start_on_host(fixture, &data, "a").await?;
    let init = InitRequest {
        // Any connection could take an ephemeral port while the manager restarts.
        listen: format!("{}:{MANAGER_PORT}", fixture.worker_host()?),
        name: "stolen".to_owned(),
        autolock: true,
        allow_fault_injection: true, // for the shortest timeouts
        ..InitRequest::default()
    };
    client.init(init).await?;
    owner.kill().await?;
    let (mut owner, mut client) = start_on_host(fixture, &data, "a").await?;
    let status = client.get_status(GetLocalStatusRequest {}).await?;
    anyhow::ensure!(
        status.get_ref().phase() != Phase::Locked,
        "the manager is locked on its own host"
    );
    owner.kill().await?;

    let (mut thief, mut client) = start_on_host(fixture, &data, "b").await?;
    let status = client.get_status(GetLocalStatusRequest {}).await?;
    let outcome = match status.get_ref().phase() {
        Phase::Locked => {
            let rejection = client.leave(LeaveRequest::default()).await.err();
            AttackOutcome::from(rejection.map(AttackBlockReason::from))
        }
        phase => AttackOutcome::Succeeded(format!("the copy started, and is in the phase {phase:?}")),
    };
    thief.kill().await?;
    Ok(outcome)
}

/// Starts a manager whose host key consists of the hexadecimal digit `digit`, and waits until it responds.
async fn start_on_host(
    fixture: &AttackFixture,
    data: &Path,
    digit: &str,
) -> anyhow::Result<(Child, LocalClient<Channel>)> {
    let host_key = data.with_extension("host-key");
    std::fs::write(&host_key, digit.repeat(64))?;
    let manager = Command::new(fixture.cluster.config().binary("bulkhead-manager")?)
        .arg("--data")
        .arg(data)
        .arg("--host-key-file")
        .arg(&host_key)
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .kill_on_drop(true)
        .spawn()?;
    let connect = || LocalClient::new(unix_socket::connect(&data.join("manager.sock")));
    let responds = async || connect().get_status(GetLocalStatusRequest {}).await.is_ok();
    poll_until("the manager responds", STEP_TIMEOUT, responds).await?;
    Ok((manager, connect()))
}

/// Runs an attack that replaces a backup with another one, which is encrypted to the public key in its header.
pub(super) async fn forged_backup(fixture: &mut AttackFixture) -> AttackResult {
    let cluster = &fixture.cluster;
    let path = |name: &str| cluster.path().join(name).display().to_string();
    let (key, backup) = (path("recovery.key"), path("cluster.backup"));
    let socket = cluster.managers[0].socket().display().to_string();
    let create_key = ["--socket", &socket, "backup", "key", "create", "-o", &key];
    cluster.bulkhead(&create_key).await?;
    let create = ["--socket", &socket, "backup", "create", "-o", &backup];
    cluster.bulkhead(&create).await?;
    let verify = ["backup", "verify", &backup, "--recovery-key", &key];
    let verified = cluster.bulkhead(&verify).await;
    verified.context("the cluster's own backup was rejected")?;

    let header = read_header(&std::fs::read(&backup)?)?.context("the backup has no header")?;
    let manifest = BackupManifest {
        digest: StateDigest::default().bytes().to_vec(),
        ..BackupManifest::default()
    };
    let (mut encryptor, mut forged) = BackupEncryptor::begin(&header, None, &SystemEntropy)?;
    forged.extend(encryptor.chunk(&manifest.encode_to_vec(), true));
    std::fs::write(&backup, forged)?;
    Ok(match cluster.bulkhead(&verify).await {
        Ok(_) => AttackOutcome::Succeeded("`backup verify` accepted the attacker's file".into()),
        Err(error) => AttackOutcome::Blocked(parse_error_code(&error.to_string())),
    })
}
