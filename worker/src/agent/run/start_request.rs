//! Builds the request that starts a task, and records what the task will use.

use super::{BlobFetcher, WorkerAgent};
use crate::agent::start::{file_contents, task_spec};
use crate::agent::trust::VolumeNameGuard;
use crate::agent::{TaskAssignment, backup};
use bulkhead_identity::tls::ingress_cert::IngressCertificate;
use bulkhead_launcher_protocol::message::TaskSpec;
use bulkhead_platform::environment::{SystemEntropy, random};
use bulkhead_platform::error::error_chain;
use bulkhead_proto::{SecretId, TaskId};
use zeroize::Zeroizing;

/// The length of the key of an encrypted volume.
const VOLUME_KEY_BYTES: usize = 64;

type StartRequest = (TaskSpec, Vec<Zeroizing<Vec<u8>>>);

impl<F: BlobFetcher, N: Fn() -> i64> WorkerAgent<F, N> {
    /// Builds the launcher's spec for a task, and the values sent with it: volume keys, secrets and configs.
    /// Records the spec with which the task starts. The caller must hold the guards until the launcher has responded.
    pub(super) fn start_request(&self, task: TaskId) -> Result<(StartRequest, Vec<VolumeNameGuard>), String> {
        let assignment = self
            .world
            .assignments
            .task(task)
            .ok_or("the task is no longer assigned")?;
        let volumes = assignment.volumes.iter();
        let mut guards = Vec::from_iter(volumes.map(|volume| self.trust.guard_volume_name(volume.id)));
        if assignment.backup.is_some() {
            return Ok((self.backup_start_request(assignment)?, guards));
        }
        let image = self.world.assignments.merged_image(assignment);
        let image = image.ok_or("the task's image is no longer available")?;
        let value = |id| self.secret_value(id);
        for (secret, port) in &assignment.tls_secrets {
            IngressCertificate::from_pem(value(*secret)?)
                .map_err(|error| format!("invalid TLS secret for port {port}: {}", error_chain(&error)))?;
        }
        if assignment.spec.exact_ulimits && self.launcher_lowers_ulimits {
            return Err("the node's launcher is too old to guarantee ulimits; restart it".into());
        }
        let mut spec = task_spec(assignment, &image, &self.world.assignments.services)?;
        let keys = assignment.volume_keys().map(|id| value(id).map(<[u8]>::to_vec));
        let mut values: Vec<_> = keys
            .map(|key| key.map(Zeroizing::new))
            .collect::<Result<_, _>>()?;
        let stored = assignment.file_mounts.iter().map(|mount| value(mount.id));
        let contents = file_contents(assignment, &stored.collect::<Result<Vec<_>, _>>()?)?;
        for (file, content) in spec.secrets.iter_mut().zip(&contents) {
            file.size = u32::try_from(content.len()).unwrap_or(u32::MAX);
        }
        values.extend(contents);
        let (used, epoch) = (self.records.used_volumes(), self.world.assignments.seen.epoch);
        let names = assignment.volume_names();
        for (name, assigned) in names.iter().zip(&assignment.volumes) {
            used.claim(assigned, name, epoch)?;
        }
        guards.extend(self.claim_anonymous_volumes(assignment, &image)?);
        self.trust
            .record_start(assignment)
            .map_err(|denial| denial.message())?;
        Ok(((spec, values), guards))
    }

    fn backup_start_request(&self, assignment: &TaskAssignment) -> Result<StartRequest, String> {
        let secret = assignment
            .file_mounts
            .first()
            .ok_or("the backup job has no secret")?;
        let (spec, contents) = backup::task_spec(
            assignment,
            self.secret_value(secret.id)?,
            &self.world.assignments.services,
        )?;
        let mut values = Vec::new();
        for key in assignment.volume_keys() {
            values.push(Zeroizing::new(self.secret_value(key)?.to_vec()));
        }
        // Nothing reads the scratch volume after its task, so nobody keeps its key.
        if spec
            .volumes
            .iter()
            .any(|mount| mount.volume.is_none() && mount.bytes > 0)
        {
            let key = Zeroizing::new(
                random::<VOLUME_KEY_BYTES>(&SystemEntropy).map_err(|error| error.to_string())?,
            );
            values.push(Zeroizing::new(key.to_vec()));
        }
        values.extend(contents);
        self.trust
            .record_backup_start(assignment, self.world.now_ms)
            .map_err(|denial| denial.message())?;
        Ok((spec, values))
    }

    fn secret_value(&self, id: SecretId) -> Result<&[u8], &'static str> {
        self.world
            .assignments
            .secrets
            .get(id)
            .ok_or("a secret of the task is no longer available")
    }
}
