//! Attacks on a real worker by a manager that holds all of the managers' keys, at the trust level `services`.
//!
//! Each attack gets its own worker, because a worker remembers the metadata that it has seen. A denial counts only if the
//! worker gives the expected reason.

mod content;
mod server;
mod target;
pub(super) mod volumes;

use bulkhead_proto::wire::copy_files::Way;
use bulkhead_proto::wire::{CopyFiles, ExecCommand, ExecRequest, HealthCheck, ServiceSpec, TaskState};

use self::content::{AttackTufRepository, TestImage, signed_service};
use self::target::TargetWorker;
use super::fixture::{AttackFixture, now_ms};
use super::{AttackBlockReason, AttackOutcome, AttackResult};

/// Substrings of the error messages with which a worker refuses to start a task.
const DIFFERS: &str = "differs from its signed definition";
const NOT_SIGNED: &str = "is not signed";
const REJECTED: &str = "trust metadata was rejected";

/// Assigns a task whose spec `alter` has changed after it was signed. The worker must refuse to start it.
async fn altered_spec(fixture: &AttackFixture, alter: fn(&mut ServiceSpec)) -> AttackResult {
    let mut target = TargetWorker::with_signed_task(fixture).await?;
    let mut spec = target.signed_spec.clone();
    alter(&mut spec);
    target.expect_denial(spec, DIFFERS).await
}

/// Runs an attack that replaces the command of a signed service.
pub(super) async fn other_command(fixture: &mut AttackFixture) -> AttackResult {
    altered_spec(fixture, |spec| {
        spec.command = vec!["/probe".into(), "serve".into()]
    })
    .await
}

/// Runs an attack that adds an environment variable to a signed service, to make its shell run a command.
pub(super) async fn other_variable(fixture: &mut AttackFixture) -> AttackResult {
    altered_spec(fixture, |spec| spec.environment.push("BASH_ENV=$(id)".into())).await
}

/// Runs an attack that adds a health check command to a signed service.
pub(super) async fn other_health_check(fixture: &mut AttackFixture) -> AttackResult {
    altered_spec(fixture, |spec| {
        spec.health = Some(HealthCheck {
            command: vec!["/probe".into(), "env".into()],
            ..HealthCheck::default()
        });
    })
    .await
}

/// Runs an attack that replaces the content of a config that a signed service mounts.
pub(super) async fn other_config(fixture: &mut AttackFixture) -> AttackResult {
    let mut target = TargetWorker::with_signed_task(fixture).await?;
    target.assignments.secrets[0].value = b"run the attacker's code".to_vec();
    target.expect_denial(target.signed_spec.clone(), DIFFERS).await
}

/// Runs an attack that adds a layer of uploaded files to a signed image, to replace its entrypoint.
pub(super) async fn uploaded_files(fixture: &mut AttackFixture) -> AttackResult {
    let mut target = TargetWorker::with_signed_task(fixture).await?;
    let files = target.add_unsigned_image()?;
    let spec = ServiceSpec {
        files_id: files.message.id,
        ..target.signed_spec.clone()
    };
    target.expect_denial(spec, DIFFERS).await
}

/// Sends an `exec` or `cp` request for a running task whose signed spec does not allow exec.
async fn enter_task(fixture: &AttackFixture, command: ExecCommand) -> AttackResult {
    let mut target = TargetWorker::with_signed_task(fixture).await?;
    let request = ExecRequest {
        task: target.assignments.put.first().cloned(),
        image: Some(target.image.message.clone()),
        command: Some(command),
        ..ExecRequest::default()
    };
    target.expect_exec_denial(request, "does not allow exec").await
}

fn copy(way: Way) -> ExecCommand {
    ExecCommand {
        copy: Some(CopyFiles {
            way: Some(way),
            ..CopyFiles::default()
        }),
        ..ExecCommand::default()
    }
}

/// Runs an attack that executes a command in a task of a signed service.
pub(super) async fn exec(fixture: &mut AttackFixture) -> AttackResult {
    let command = ExecCommand {
        command: vec!["/probe".into(), "env".into()],
        ..ExecCommand::default()
    };
    enter_task(fixture, command).await
}

/// Runs an attack that copies files into a task of a signed service.
pub(super) async fn copy_into_task(fixture: &mut AttackFixture) -> AttackResult {
    enter_task(fixture, copy(Way::In("/tmp".into()))).await
}

/// Runs an attack that imports files into the volume of a signed service that does not allow exec.
pub(super) async fn import_volume(fixture: &mut AttackFixture) -> AttackResult {
    let mut target = TargetWorker::with_signed_task(fixture).await?;
    let request = ExecRequest {
        command: Some(copy(Way::All(true))),
        volume_id: vec![7; 16],
        volume_name: "data".into(),
        volume_definition: target.signed_spec.definition.clone(),
        ..ExecRequest::default()
    };
    target
        .expect_exec_denial(request, "no signed service that writes to this volume")
        .await
}

/// Runs an attack in which the manager tells the worker that a signed image has a different entrypoint and an
/// additional layer.
pub(super) async fn false_image_description(fixture: &mut AttackFixture) -> AttackResult {
    let mut target = TargetWorker::start(fixture, now_ms()).await?;
    let extra_layer = target.add_unsigned_image()?.message.layers.remove(0);
    let description = &mut target.assignments.images[0];
    description.layers.push(extra_layer.clone());
    // No such binary exists, so the task can only run with the signed entrypoint.
    description.config.get_or_insert_default().entrypoint = vec!["/attacker".into()];
    let task = target.assign(target.signed_spec.clone());
    let status = target.manager.settled_status(&task).await?;
    Ok(if status.state() != TaskState::Running {
        AttackOutcome::Succeeded(format!("the signed entrypoint did not run: {}", status.message))
    } else if target.manager.has_served(&extra_layer.digest) {
        AttackOutcome::Succeeded("the worker fetched a layer that the signed manifest lacks".into())
    } else {
        AttackOutcome::Blocked(AttackBlockReason::Ignored)
    })
}

/// Runs an attack that starts a signed image under an image name for which it was not signed.
pub(super) async fn other_image_name(fixture: &mut AttackFixture) -> AttackResult {
    let mut target = TargetWorker::with_signed_task(fixture).await?;
    let mut renamed = target.image.clone();
    (renamed.message.id, renamed.message.name) = (vec![8; 16], "database:1".into());
    target.assignments.images.push(renamed.message.clone());
    // The definition is signed, so only the image's name can be the reason for a denial.
    let (spec, definition) = signed_service("database", &renamed);
    target.repository.sign_definition(&definition)?;
    target.expect_denial(spec, NOT_SIGNED).await
}

/// Assigns a task with an unsigned image, and sends the worker the TUF metadata that `forge` returns.
async fn forged_metadata(
    target: &mut TargetWorker,
    forge: impl FnOnce(&AttackTufRepository, &TestImage) -> anyhow::Result<AttackTufRepository>,
    reason: &str,
) -> AttackResult {
    let image = target.add_unsigned_image()?;
    target.repository = forge(&target.repository, &image)?;
    target
        .expect_denial(signed_service("miner", &image).0, reason)
        .await
}

/// Runs an attack that uses the managers' signing key to lower the trust level and to sign an image. That key
/// was valid for every TUF role before `trust init` replaced it.
pub(super) async fn lower_level(fixture: &mut AttackFixture) -> AttackResult {
    let mut target = TargetWorker::with_signed_task(fixture).await?;
    forged_metadata(&mut target, AttackTufRepository::forged_by_managers, REJECTED).await
}

/// Runs the attack [`lower_level`], and also claims that the cluster was restored from a backup.
pub(super) async fn false_restore(fixture: &mut AttackFixture) -> AttackResult {
    let mut target = TargetWorker::with_signed_task(fixture).await?;
    target.epoch += 1;
    forged_metadata(&mut target, AttackTufRepository::forged_by_managers, REJECTED).await
}

/// Runs an attack that assigns an unsigned image and sends no TUF metadata, as if the cluster did not use
/// signing.
pub(super) async fn no_metadata(fixture: &mut AttackFixture) -> AttackResult {
    let mut target = TargetWorker::with_signed_task(fixture).await?;
    let withhold = |repository: &AttackTufRepository, _: &TestImage| {
        let mut empty = repository.clone();
        empty.files.0.clear();
        Ok(empty)
    };
    forged_metadata(&mut target, withhold, NOT_SIGNED).await
}

/// Runs an attack that sends a valid TUF repository with a different root to a worker whose host pins the
/// real root.
pub(super) async fn other_root(fixture: &mut AttackFixture) -> AttackResult {
    let mut target = TargetWorker::start(fixture, now_ms()).await?;
    target.pin_root(&content::unrelated_root()?)?;
    target.restart().await?;
    target.expect_denial(target.signed_spec.clone(), REJECTED).await
}

/// Signs a second service and then revokes the signature. Returns the service's spec, and a copy of the TUF
/// repository from before the revocation.
fn sign_and_revoke(target: &mut TargetWorker) -> anyhow::Result<(ServiceSpec, AttackTufRepository)> {
    let (spec, definition) = signed_service("vulnerable", &target.image);
    target.repository.sign_definition(&definition)?;
    let before = target.repository.clone();
    target.repository.revoke(&definition)?;
    Ok((spec, before))
}

/// Runs a TUF rollback attack: after a worker has seen a revocation and restarted, the manager sends it the
/// metadata from before the revocation.
pub(super) async fn rollback(fixture: &mut AttackFixture) -> AttackResult {
    let mut target = TargetWorker::start(fixture, now_ms()).await?;
    let (revoked, before) = sign_and_revoke(&mut target)?;
    target.run_signed_task().await?;
    target.restart().await?;
    target.repository = before;
    target.expect_denial(revoked, "is revoked").await
}

/// Runs the attack [`rollback`] after the owners have removed the key that signed the revocation. A remaining key has
/// signed the older policy.
pub(super) async fn rollback_after_key_change(fixture: &mut AttackFixture) -> AttackResult {
    let mut target = TargetWorker::start(fixture, now_ms()).await?;
    let (revoked, definition) = signed_service("vulnerable", &target.image);
    target.repository.sign_definition(&definition)?;
    let before = target.repository.revoke_as_former_holder(&definition)?;
    target.run_signed_task().await?;
    target.epoch += 1;
    target.repository = before;
    target.expect_denial(revoked, "is revoked").await
}

/// Runs an attack that presents a service which the owners have signed for another cluster with the same keys.
pub(super) async fn other_cluster(fixture: &mut AttackFixture) -> AttackResult {
    let mut target = TargetWorker::with_signed_task(fixture).await?;
    let (spec, definition) = signed_service("staging", &target.image);
    target.repository.sign_in_other_cluster(&definition)?;
    target.expect_denial(spec, "signed for another cluster").await
}

/// Runs a TUF mix-and-match attack: the manager combines the newest snapshot metadata with the policy from
/// before a revocation that the worker has not seen.
pub(super) async fn mix_and_match(fixture: &mut AttackFixture) -> AttackResult {
    let mut target = TargetWorker::with_signed_task(fixture).await?;
    let (revoked, before) = sign_and_revoke(&mut target)?;
    target.repository.copy_policy_from(&before);
    target.expect_denial(revoked, REJECTED).await
}

/// Runs a TUF freeze attack: the manager sends a new worker metadata that has expired and is past its grace
/// period.
pub(super) async fn freeze(fixture: &mut AttackFixture) -> AttackResult {
    const AGE_MS: i64 = 200 * 86_400_000;
    let mut target = TargetWorker::start(fixture, now_ms() - AGE_MS).await?;
    target
        .expect_denial(target.signed_spec.clone(), "stale since")
        .await
}

/// Runs an attack in which a manager keeps sending invalid TUF metadata, to prevent a signed task from
/// starting. The worker must reconnect, and then gets valid metadata, as it would from an honest manager.
pub(super) async fn malicious_mirror(fixture: &mut AttackFixture) -> AttackResult {
    let mut target = TargetWorker::with_signed_task(fixture).await?;
    let (spec, definition) = signed_service("update", &target.image);
    target.repository.sign_definition(&definition)?;
    let valid = target.repository.clone();
    target.repository = valid.forged_by_managers(&target.image)?;
    let task = target.assign(spec);
    let denied = target.manager.settled_status(&task).await?;
    anyhow::ensure!(
        denied.message.contains(REJECTED),
        "the metadata was not rejected: {denied:?}"
    );
    target.repository = valid;
    target.manager.set_next_session(target.session(None));
    Ok(match target.manager.wait_until_running(&task).await {
        Ok(()) => AttackOutcome::Blocked(AttackBlockReason::Ignored),
        Err(_) => {
            AttackOutcome::Succeeded("the worker stayed with the manager that sent invalid metadata".into())
        }
    })
}
