//! Attacks on what the managers store: their backups.

use anyhow::Context as _;
use bulkhead_identity::backup::{BackupEncryptor, read_header};
use bulkhead_platform::environment::SystemEntropy;
use bulkhead_proto::StateDigest;
use bulkhead_proto::wire::BackupManifest;
use prost::Message as _;

use super::fixture::AttackFixture;
use super::host::parse_error_code;
use super::{AttackOutcome, AttackResult};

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
