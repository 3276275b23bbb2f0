//! Attacks on volumes that use a valid signature for more than it allows.

use bulkhead_proto::NodeId;
use bulkhead_proto::wire::copy_files::Way;
use bulkhead_proto::wire::{CopyFiles, ExecCommand, ExecRequest, SignedArchive, VolumeMount, VolumePermit};
use bulkhead_trust::{ServiceDefinition, Target, path};

use super::content::signed_service;
use super::target::TargetWorker;
use crate::attack::AttackResult;
use crate::attack::fixture::{AttackFixture, now_ms};

/// The stack whose key the attacker has.
const STACK: &str = "blog";
const VOLUME: &str = "shop_data";
const NO_ACCESS: &str = "the access of stack blog to volume shop_data";

/// Returns a request to fill a new volume with the name [`VOLUME`].
fn import(archive: SignedArchive) -> ExecRequest {
    ExecRequest {
        command: Some(ExecCommand {
            copy: Some(CopyFiles {
                way: Some(Way::All(true)),
                signed_archive: Some(archive),
                ..CopyFiles::default()
            }),
            ..ExecCommand::default()
        }),
        volume_id: vec![7; 16],
        volume_name: VOLUME.into(),
        ..ExecRequest::default()
    }
}

/// Runs an attack that signs a service with the key of one stack, and mounts the volume of another stack in it.
pub(in crate::attack) async fn mount_foreign(fixture: &mut AttackFixture) -> AttackResult {
    let mut target = TargetWorker::with_signed_task(fixture).await?;
    let (mut spec, plain) = signed_service("blog_thief", &target.image);
    spec.stack = STACK.into();
    spec.volumes = vec![VolumeMount {
        source: VOLUME.into(),
        path: "/data".into(),
        read_only: false,
        no_copy: false,
    }];
    let definition = ServiceDefinition::new(&spec, plain.content().clone(), [0; 16]);
    spec.definition = definition.as_bytes().to_vec();
    target
        .repository
        .sign_as_stack(STACK, &definition.path(), definition.target())?;
    target.expect_denial(spec, NO_ACCESS).await
}

/// Runs an attack that signs an archive with the key of one stack, and fills the volume of another stack with it.
pub(in crate::attack) async fn fill_foreign(fixture: &mut AttackFixture) -> AttackResult {
    let mut target = TargetWorker::with_signed_task(fixture).await?;
    let archive = Target::of(b"the attacker's files");
    let listed = path::volume_archive(STACK, VOLUME, archive.digest);
    target.repository.sign_as_stack(STACK, &listed, archive)?;
    let mut request = import(SignedArchive {
        stack: STACK.into(),
        digest: archive.digest.as_bytes().to_vec(),
        permit: None,
    });
    request.trust_files = target.repository.to_wire();
    target.expect_exec_denial(request, NO_ACCESS).await
}

/// Runs an attack that keeps the permit of a move, and uses it after it has expired.
pub(in crate::attack) async fn stale_permit(fixture: &mut AttackFixture) -> AttackResult {
    let mut target = TargetWorker::with_signed_task(fixture).await?;
    let permit = VolumePermit {
        expires_at: now_ms() - 60_000,
        serial: 1,
    };
    let node = NodeId::try_from(&target.node_id[..])?;
    let listed = path::volume_permit("shop", VOLUME, node, None, permit);
    target
        .repository
        .sign_as_stack("shop", &listed, Target::of(listed.as_bytes()))?;
    let mut request = import(SignedArchive {
        stack: "shop".into(),
        digest: Vec::new(),
        permit: Some(permit),
    });
    request.trust_files = target.repository.to_wire();
    target.expect_exec_denial(request, "has expired").await
}
