//! The checks of the level `services`, at which a manager may run only what a signed definition describes.
//!
//! A manager has four ways to run something: it can start a task, change the assignment of a running task, execute a
//! command or copy files into a task, and write to a volume. Each has its check here.

#[cfg(test)]
mod tests;

use super::bindings::TaskAndVolumeIdBindings;
use super::{TrustDenial, WorkerTrustStore};
use crate::agent::{NodeAssignments, TaskAssignment};
use bulkhead_platform::sync::lock;
use bulkhead_proto::mount::may_use;
use bulkhead_proto::wire::copy_files::Way;
use bulkhead_proto::wire::exec_input::Message as Input;
use bulkhead_proto::{Digest, SecretId, TaskId, VolumeId, wire};
use bulkhead_trust::{
    ContentDigests, DefinitionError, ServiceDefinition, SignedContent, TargetHasher, TrustLevel,
};
use std::collections::BTreeSet;

/// The recorded name of a volume from the start of a signed import until its archive is verified. It is not a valid
/// name, so no task can mount the volume, even after a restart of the worker.
pub(super) const UNVERIFIED_VOLUME: &str = "/unverified";

/// An import that a key holder has signed.
#[derive(Debug)]
pub(crate) struct SignedImport {
    volume: VolumeId,
    name: String,
    /// The digest that the archive must have, or `None` if a permit allows any archive.
    digest: Option<Digest>,
    /// The permit that the import uses up if it succeeds.
    permit: Option<Digest>,
    received: TargetHasher,
    has_ended: bool,
}

impl SignedImport {
    /// Accounts for a message of the input stream. What follows the end of the input is not extracted, and does not count.
    pub(crate) fn receive(&mut self, input: &wire::ExecInput) {
        match &input.message {
            Some(Input::Data(bytes)) if !self.has_ended => self.received.update(bytes),
            Some(Input::EndOfInput(_)) => self.has_ended = true,
            Some(Input::Data(_) | Input::Resize(_) | Input::Start(_)) | None => {}
        }
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.has_ended
    }
}

impl WorkerTrustStore {
    /// Checks that the spec of a task that is about to start matches a signed service definition.
    pub(crate) fn check_definition(
        &self,
        task: &TaskAssignment,
        assignments: &NodeAssignments,
        now_ms: i64,
    ) -> Result<(), TrustDenial> {
        if !self.requires_definitions() {
            return Ok(());
        }
        let definition = definition_of(task)?;
        if task.is_one_off && !definition.spec().allow_exec {
            return Err(TrustDenial::ExecNotAllowed);
        }
        // The layers of the files are unpacked even while a config is missing.
        let files = task.files.and_then(|id| assignments.image(id));
        if files.is_some_and(|files| Some(files.digest) != definition.content().files) {
            return Err(DefinitionError::Differs { field: "files_id" }.into());
        }
        // A task does not start before all of its content has arrived, and is checked again then.
        if let Some(content) = content_of(task, assignments) {
            definition.check_content(&content)?;
        }
        self.check_service(&definition, &task.volume_names(), now_ms)
    }

    /// Checks that a signed definition gives the routes in `source` to a task with exactly the spec of `task`.
    pub(crate) fn check_routes(
        &self,
        task: &TaskAssignment,
        source: &wire::ServiceSpec,
        now_ms: i64,
    ) -> Result<(), TrustDenial> {
        if !self.requires_definitions() {
            return Ok(());
        }
        let mut routed = task.clone();
        routed.spec.ingress.clone_from(&source.ingress);
        routed.spec.definition.clone_from(&source.definition);
        self.check(&SignedContent::of_definition(&definition_of(&routed)?), now_ms)
    }

    /// Records the spec and the volume names with which a task starts. This happens even if signed specs are
    /// not required, because they may become required while the task runs.
    pub(crate) fn record_start(&self, task: &TaskAssignment) -> Result<(), TrustDenial> {
        self.abandon_restore(task.task)?;
        for (name, volume) in task.volume_names().iter().zip(&task.volumes) {
            self.bind_volume(volume.id, name)?;
        }
        self.with_bindings(|bindings| bindings.set_task(task.task, fingerprint(task)))
    }

    /// Returns the running tasks whose spec differs from the one with which they started. An honest manager
    /// never changes a signed field of a running task. Also deletes the records of tasks that are no longer
    /// assigned.
    pub(crate) fn altered_tasks(
        &self,
        assignments: &NodeAssignments,
        has_started: impl Fn(TaskId) -> bool,
    ) -> BTreeSet<TaskId> {
        let started = assignments.tasks().filter(|task| has_started(task.task));
        if assignments.has_full_set {
            let is_assigned = |task| assignments.task(task).is_some();
            let _ = self.with_bindings(|bindings| bindings.retain_tasks(is_assigned));
        }
        if !self.requires_definitions() {
            // An earlier release may have started the task. `bind_volume` logs a failure.
            started.for_each(|task| drop(self.record_start(task)));
            return BTreeSet::new();
        }
        let has_other_image = |task: &TaskAssignment| {
            let digest = assignments.main_image(task).map(|image| image.digest);
            digest.is_some_and(|digest| task.spec.image_digest != digest.as_bytes())
        };
        let altered = started.filter(|task| self.check_unaltered(task).is_err() || has_other_image(task));
        altered.map(|task| task.task).collect()
    }

    /// Checks that an `exec` or `cp` request may start. For an import of a signed archive, the caller must pass the
    /// input to the result, and then call [`Self::finish_import`].
    pub(crate) fn authorize(
        &self,
        request: &wire::ExecRequest,
        now_ms: i64,
    ) -> Result<Option<SignedImport>, TrustDenial> {
        let copy = request.command.as_ref().and_then(|command| command.copy.as_ref());
        let import = copy.filter(|copy| matches!(copy.way, Some(Way::All(_))) && self.requires_definitions());
        let Some(archive) = import.and_then(|copy| copy.signed_archive.as_ref()) else {
            return self.check_exec(request, now_ms).map(|()| None);
        };
        let Ok(volume) = VolumeId::try_from(&request.volume_id[..]) else {
            return Err(TrustDenial::VolumeWriteNotAllowed);
        };
        let name = request.volume_name.clone();
        let content_for = |node| SignedContent::of_volume_import(archive, &name, node);
        let signed = self.check_import((&archive.stack, &name), content_for, &request.trust_files, now_ms)?;
        if let Some(permit) = archive.permit {
            self.check_permit(permit, signed, now_ms)?;
        }
        // The files are extracted before their digest is known, so nothing may use the volume meanwhile.
        self.with_bindings(|bindings| match bindings.volume_name(volume) {
            Some(_) => Err(TrustDenial::VolumeNotNew),
            None => bindings
                .set_volume(volume, UNVERIFIED_VOLUME)
                .map_err(unrecorded_volume),
        })??;
        Ok(Some(SignedImport {
            volume,
            name,
            // Only a signed permit passes the check above without a valid digest.
            digest: archive.digest[..].try_into().ok().map(Digest::from_bytes),
            permit: archive.permit.is_some().then_some(signed),
            received: TargetHasher::default(),
            has_ended: false,
        }))
    }

    /// Checks that the permit with the digest `signed` has neither expired nor been used.
    pub(super) fn check_permit(
        &self,
        permit: wire::VolumePermit,
        signed: Digest,
        now_ms: i64,
    ) -> Result<(), TrustDenial> {
        if now_ms > permit.expires_at {
            return Err(TrustDenial::PermitExpired);
        }
        if self.with_bindings(|bindings| bindings.is_permit_used(signed))? {
            return Err(TrustDenial::PermitUsed);
        }
        Ok(())
    }

    /// Lets tasks mount the volume of an import that has succeeded, if its archive was the signed one, and no other
    /// import has used its permit meanwhile.
    pub(crate) fn finish_import(&self, import: &SignedImport) -> Result<(), TrustDenial> {
        if import
            .digest
            .is_some_and(|digest| digest != import.received.target().digest)
        {
            return Err(TrustDenial::OtherArchive);
        }
        self.with_bindings(|bindings| {
            if let Some(permit) = import.permit {
                if bindings.is_permit_used(permit) {
                    return Err(TrustDenial::PermitUsed);
                }
                bindings.use_permit(permit).map_err(unrecorded_volume)?;
            }
            bindings
                .set_volume(import.volume, &import.name)
                .map_err(unrecorded_volume)
        })?
    }

    /// Checks that the service's signed definition allows an `exec` or `cp` request. Copying files out of a
    /// task runs no code, and is always allowed. Also records the name of a volume that the request fills.
    pub(crate) fn check_exec(&self, request: &wire::ExecRequest, now_ms: i64) -> Result<(), TrustDenial> {
        let copy = request.command.as_ref().and_then(|command| command.copy.as_ref());
        let level = self.level();
        // Any copy can create its volume, and signed specs may become required before a task mounts it.
        if level.is_some_and(|level| level < TrustLevel::Services)
            && !request.volume_name.is_empty()
            && let Ok(volume) = VolumeId::try_from(&request.volume_id[..])
            && let Err(denial) = self.bind_volume(volume, &request.volume_name)
        {
            tracing::warn!(%volume, %denial, "could not record a volume's name");
        }
        if copy.is_some_and(|copy| matches!(copy.way, Some(Way::Out(_)))) {
            return Ok(());
        }
        if level.ok_or(TrustDenial::NoMetadata)? < TrustLevel::Services {
            return Ok(());
        }
        if !request.volume_id.is_empty() {
            return self.check_volume_write(request, now_ms);
        }
        let task = request.task.clone().and_then(|task| task.try_into().ok());
        let task: TaskAssignment = task.ok_or(TrustDenial::Altered)?;
        self.check_unaltered(&task)?;
        let definition = definition_of(&task)?;
        if !definition.spec().allow_exec {
            return Err(TrustDenial::ExecNotAllowed);
        }
        self.check_service(&definition, &task.volume_names(), now_ms)
    }

    /// Checks a request to write to a volume. It is allowed only if a signed service mounts the volume for
    /// writing and allows `exec`, because a command in that service could make the same write.
    fn check_volume_write(&self, request: &wire::ExecRequest, now_ms: i64) -> Result<(), TrustDenial> {
        let writes = |mount: &wire::VolumeMount| {
            !mount.source.is_empty() && !mount.read_only && may_use(mount, &request.volume_name)
        };
        let definition = ServiceDefinition::parse(&request.volume_definition)
            .ok()
            .filter(|definition| {
                definition.spec().allow_exec && definition.spec().volumes.iter().any(writes)
            });
        let (Some(definition), Ok(volume)) = (definition, VolumeId::try_from(&request.volume_id[..])) else {
            return Err(TrustDenial::VolumeWriteNotAllowed);
        };
        self.check_service(&definition, std::slice::from_ref(&request.volume_name), now_ms)?;
        self.bind_volume(volume, &request.volume_name)
    }

    /// Returns whether a manager may use up the free space of volumes. That can truncate the files of a signed service, and
    /// nothing signed tells a worker that its cluster allows fault injection.
    pub(crate) fn allows_filling_volumes(&self) -> bool {
        self.level().is_some_and(|level| level < TrustLevel::Services)
    }

    fn check_unaltered(&self, task: &TaskAssignment) -> Result<(), TrustDenial> {
        let is_same = self.with_bindings(|bindings| bindings.has_started_as(task.task, fingerprint(task)))?;
        is_same.then_some(()).ok_or(TrustDenial::Altered)
    }

    /// Records a volume's name. If the cluster requires signed specs, fails if the volume was used under
    /// another name before, or if its files are not verified.
    pub(crate) fn bind_volume(&self, volume: VolumeId, name: &str) -> Result<(), TrustDenial> {
        let is_enforced = self.requires_definitions();
        self.with_bindings(|bindings| {
            let known = bindings.volume_name(volume);
            if is_enforced && known.is_some_and(|known| known != name.as_bytes() || known.starts_with(b"/")) {
                return Err(TrustDenial::OtherVolume);
            }
            match bindings.set_volume(volume, name) {
                Err(error) if is_enforced => Err(unrecorded_volume(error)),
                Err(error) => {
                    tracing::warn!(%volume, %error, "could not record a volume's name");
                    Ok(())
                }
                Ok(()) => Ok(()),
            }
        })?
    }

    pub(crate) fn requires_definitions(&self) -> bool {
        self.level() == Some(TrustLevel::Services)
    }

    pub(super) fn with_bindings<T>(
        &self,
        action: impl FnOnce(&mut TaskAndVolumeIdBindings) -> T,
    ) -> Result<T, TrustDenial> {
        match &mut *lock(&self.bindings) {
            Ok(bindings) => Ok(action(bindings)),
            Err(reason) => Err(TrustDenial::Unusable(reason.clone())),
        }
    }
}

pub(super) fn unrecorded_volume(error: std::io::Error) -> TrustDenial {
    TrustDenial::Unusable(format!("it cannot record a volume's name: {error}"))
}

/// Returns the service definition (the signed form of a spec) from which a task's spec was built.
fn definition_of(task: &TaskAssignment) -> Result<ServiceDefinition, DefinitionError> {
    let definition = ServiceDefinition::of_spec(&task.spec)?;
    // This name selects the task's identity in the mesh.
    if task.service_name != definition.spec().name {
        return Err(DefinitionError::Differs { field: "name" });
    }
    Ok(definition)
}

/// Returns the digests of a task's uploaded files and configs, or `None` if one of them has not arrived.
fn content_of(task: &TaskAssignment, assignments: &NodeAssignments) -> Option<ContentDigests> {
    let files = match task.files {
        Some(image) => Some(assignments.image(image)?.digest),
        None => None,
    };
    let digest = |config: &wire::ConfigReference| {
        let id = SecretId::try_from(&config.config_id[..]).ok()?;
        assignments.secrets.get(id).map(Digest::of)
    };
    let configs = task.spec.configs.iter().map(digest).collect::<Option<_>>()?;
    Some(ContentDigests { files, configs })
}

/// Returns the digest of a task's service name, of the signed fields of its spec, and of whether it is a one-off task.
pub(super) fn fingerprint(task: &TaskAssignment) -> Digest {
    // Routes change while the task runs. `check_routes` verifies them.
    let spec = wire::ServiceSpec {
        ingress: Vec::new(),
        ..task.spec.clone()
    };
    let fields = ServiceDefinition::new(&spec, ContentDigests::default(), *task.task.as_bytes());
    let name = Digest::of(task.service_name.as_bytes());
    let kind = if task.is_one_off { "one-off" } else { "" };
    Digest::of(&[kind.as_bytes(), &name.as_bytes()[..], fields.as_bytes()].concat())
}
