//! Finds the local edits that would displace what tasks have written, before a deployment or rollback changes anything.
//!
//! The comparison counts as a read of the volume, so it needs the same permission as an export, and no signature.

use std::collections::BTreeSet;
use std::io::{BufReader, Seek as _};

use bulkhead_compose::value::mount::mount_points;
use bulkhead_layer::local::{Candidate, Comparison, MAX_NAMED_CONFLICTS, Upload, parse_upload_path};
use bulkhead_proto::mount::follows_local_files;
use bulkhead_proto::wire::copy_files::Way;
use bulkhead_proto::wire::{
    CopyFiles, DependencyState, Image, RevisionState, Service, ServiceSpec, StackChange,
};

use super::uploads::on_temporary_files;
use super::{LoadedStack, LocalVolume, ServiceAction, ServiceChange, count};
use crate::connection::ApiConnection;
use crate::copy::{self, CopyRequest};
use crate::error::{ClientError, Code, ResultExt as _};
use crate::{service, text};

/// Maximum size of a worker's response. It fits the longest paths.
const MAX_COMPARISON_BYTES: usize = 1 << 20;

/// The files that the service `service` uploads for the volume with the name `volume`.
pub(super) struct VolumeUpload {
    service: String,
    volume: String,
    files: Candidate,
    /// Whether other services wait for the service to complete, so that it runs only when it changes.
    is_job: bool,
}

/// The comparison of one service's files with a volume.
#[derive(Debug)]
struct Finding {
    comparison: Comparison,
    /// Whether another task of the service will start.
    will_start: bool,
}

/// A volume, and the words for the errors about it.
struct Subject<'a> {
    volume: &'a str,
    /// The files that it is compared with.
    files: &'a str,
    /// How to proceed without the comparison, or if no task would apply the files.
    alternative: String,
    /// How to resolve a conflict.
    resolution: String,
}

impl LoadedStack {
    /// Returns the files that the services apply to volumes. It must be called before the uploads are looked up.
    pub(super) async fn volume_uploads(&mut self) -> Result<Vec<VolumeUpload>, ClientError> {
        let mut found = Vec::new();
        for (spec, built) in self.specs.services.iter().zip(&mut self.layers) {
            let Ok(built) = built else { continue };
            for staged in &spec.uploads {
                let Some((service, mount_point)) = parse_upload_path(&staged.path) else {
                    continue;
                };
                let Some(mount) = spec.volumes.iter().find(|mount| mount.path == mount_point) else {
                    continue;
                };
                let Some(mut layer) = built.take() else { continue };
                let mut upload = empty_upload(spec, service, mount_point);
                let path = staged.path.clone();
                let (layer, upload) = on_temporary_files(move || {
                    upload.add_layer(BufReader::new(&mut layer), &path)?;
                    layer.rewind()?;
                    Ok((layer, upload))
                })
                .await?;
                *built = Some(layer);
                let mut dependencies = self.specs.services.iter().flat_map(|other| &other.depends_on);
                found.push(VolumeUpload {
                    service: spec.name.clone(),
                    volume: mount.source.clone(),
                    files: Candidate::New(upload),
                    is_job: dependencies.any(|dependency| {
                        dependency.service == spec.name && dependency.state() == DependencyState::Completed
                    }),
                });
            }
        }
        Ok(found)
    }
}

/// Returns an upload without files for the volume that `spec` mounts at `mount_point`.
fn empty_upload(spec: &ServiceSpec, service: &str, mount_point: &str) -> Upload {
    let secrets = spec.secrets.iter().map(|secret| secret.path.as_str());
    let configs = spec.configs.iter().map(|config| config.path.as_str());
    Upload::new(
        service,
        mount_point,
        mount_points(spec).chain(secrets).chain(configs),
    )
}

/// Fails if the `changes` would not bring the `uploads` into their volumes, or only in the place of a task's write.
pub(super) async fn check(
    connection: &mut ApiConnection,
    uploads: &[VolumeUpload],
    volumes: &[LocalVolume],
    changes: &[ServiceChange],
) -> Result<(), ClientError> {
    for LocalVolume { name, path, .. } in volumes.iter().filter(|volume| volume.node.is_some()) {
        let subject = Subject {
            volume: name,
            files: path,
            alternative: "set x-persist: true on the mount to deploy without the local edits".to_owned(),
            resolution: format!(
                "to keep the tasks' version, copy it from 'bulkhead volume export {name}' to {path}. To use yours, deploy \
                 theirs first, or delete theirs with 'bulkhead exec'"
            ),
        };
        let is_edited = changes.iter().any(|change| edits(change, name));
        let mut findings = Vec::new();
        for upload in uploads.iter().filter(|upload| upload.volume == *name) {
            let is_replaced = changes.iter().any(|change| {
                change.name == upload.service
                    && [ServiceAction::Create, ServiceAction::Replace].contains(&change.action)
            });
            match Box::pin(compare(connection, &subject, &upload.files)).await {
                Ok(comparison) => findings.push(Finding {
                    comparison,
                    will_start: is_replaced || !upload.is_job,
                }),
                Err(error) if is_edited => return Err(error),
                // The volume's node may be down, which must not block a deployment without local edits.
                Err(_) => {
                    findings.clear();
                    break;
                }
            }
        }
        judge(&subject, &findings, is_edited)?;
    }
    Ok(())
}

/// Like [`check`], for the `changes` that restore `revision` of a stack with the given `services`.
pub(super) async fn check_rollback(
    connection: &mut ApiConnection,
    services: &[Service],
    revision: u64,
    changes: &[StackChange],
) -> Result<(), ClientError> {
    let mut restored: Vec<&ServiceSpec> = Vec::new();
    let mut edited: BTreeSet<&str> = BTreeSet::new();
    for found in services {
        let mut parts = found.revisions.iter();
        let part = parts.rfind(|part| part.number <= revision && part.state() == RevisionState::Succeeded);
        let Some(spec) = part.and_then(|part| part.spec.as_ref()) else {
            continue;
        };
        if spec.files_id != service::newest(found).files_id {
            edited.extend(followed_volumes(spec));
        }
        restored.push(spec);
    }
    let files = format!("the local files of revision {revision}");
    let followed: BTreeSet<&str> = restored.iter().copied().flat_map(followed_volumes).collect();
    for volume in followed {
        let is_edited = edited.contains(volume);
        let subject = Subject {
            volume,
            files: &files,
            alternative: "use 'bulkhead stack deploy' with the files of that revision".to_owned(),
            resolution: format!(
                "save the tasks' version with 'bulkhead volume export {volume}', delete it with 'bulkhead exec', and try again"
            ),
        };
        let mut findings = Vec::new();
        for spec in &restored {
            if !followed_volumes(spec).contains(&volume) {
                continue;
            }
            let id = text::id(&spec.files_id);
            let layers = Box::pin(connection.get::<Image>(&id)).await?.layers;
            let diff_id = layers.last().map_or(&[][..], |layer| &layer.diff_id[..]);
            let digits: Vec<String> = diff_id.iter().map(|byte| format!("{byte:02x}")).collect();
            let candidate = Candidate::Earlier(digits.concat());
            // A rollback leaves jobs as they are.
            let is_kept = changes.iter().any(|change| {
                change.orphaned && change.before.as_ref().is_some_and(|kept| kept.name == spec.name)
            });
            match Box::pin(compare(connection, &subject, &candidate)).await {
                Ok(comparison) => findings.push(Finding {
                    comparison,
                    will_start: !is_kept,
                }),
                Err(error) if is_edited => return Err(error),
                Err(_) => {
                    findings.clear();
                    break;
                }
            }
        }
        judge(&subject, &findings, is_edited)?;
    }
    Ok(())
}

/// Returns the names of the volumes to which the tasks of `spec` apply local files.
fn followed_volumes(spec: &ServiceSpec) -> Vec<&str> {
    let mounts = spec
        .volumes
        .iter()
        .filter(|mount| follows_local_files(spec, mount));
    mounts.map(|mount| mount.source.as_str()).collect()
}

/// Returns whether a change gives other local files to a service that applies them to `volume`.
fn edits(change: &ServiceChange, volume: &str) -> bool {
    let Some(after) = &change.after else {
        return false;
    };
    let has_same_files = |before: &ServiceSpec| {
        before.files_id == after.files_id && followed_volumes(before).contains(&volume)
    };
    followed_volumes(after).contains(&volume) && !change.before.as_ref().is_some_and(has_same_files)
}

async fn compare(
    connection: &mut ApiConnection,
    subject: &Subject<'_>,
    candidate: &Candidate,
) -> Result<Comparison, ClientError> {
    let files = CopyFiles {
        way: Some(Way::Out("/".into())),
        compare: true,
        ..CopyFiles::default()
    };
    let request = CopyRequest::for_volume(subject.volume, subject.volume.to_owned(), files);
    let name = request.subject.clone();
    let input = serde_json::to_vec(candidate).or_error(Code::Internal, &name, "try again")?;
    let output = Box::pin(copy::exchange(connection, request, &input, MAX_COMPARISON_BYTES)).await;
    let output = output.map_err(|error| {
        let reason = format!("cannot compare it with {}: {}", subject.files, error.reason());
        let help = format!(
            "'bulkhead volume ls' shows its node, which must be ready. Or {}; nothing was changed",
            subject.alternative
        );
        ClientError::new(error.code(), &name, reason, help)
    })?;
    serde_json::from_slice(&output).or_error(Code::UnexpectedResponse, &name, "try again")
}

/// Returns the error for the findings about a volume, if there is one. `is_edited` tells whether the files are to change.
fn judge(subject: &Subject<'_>, findings: &[Finding], is_edited: bool) -> Result<(), ClientError> {
    let Subject { volume, files, .. } = subject;
    let error = |reason: String, help: String| {
        let help = format!("{help}. Or {}; nothing was changed", subject.alternative);
        ClientError::new(Code::Invalid, format!("volume {volume}"), reason, help)
    };
    if is_edited && findings.iter().any(|found| found.comparison.has_lost_manifest) {
        return Err(error(
            "a task has deleted the record of its local files, so deleted files would stay".to_owned(),
            "restart the service with the files that it had last, which restores the record, and try again"
                .to_owned(),
        ));
    }
    let starting = findings.iter().filter(|found| found.will_start);
    let applied = Vec::from_iter(
        starting
            .map(|found| &found.comparison)
            .filter(|found| found.is_new),
    );
    if is_edited && let Some(found) = applied.iter().find(|found| found.conflict_count > 0) {
        let named = Vec::from_iter(found.conflicts.iter().take(MAX_NAMED_CONFLICTS));
        let paths = count(found.conflict_count, "path");
        return Err(error(
            format!("tasks have changed {paths} that also changed in {files}: {named:?}"),
            subject.resolution.clone(),
        ));
    }
    let is_stale = !findings.is_empty() && findings.iter().all(|found| found.comparison.differs);
    if is_stale && applied.is_empty() {
        return Err(error(
            format!(
                "a job or another service has applied other files, and no task would apply {files} again"
            ),
            "change any file in the local directory, and deploy".to_owned(),
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plan_fails_for_a_conflict_and_for_files_that_no_task_would_apply() {
        let subject = Subject {
            volume: "data",
            files: "./data",
            alternative: String::new(),
            resolution: String::new(),
        };
        let found = |differs, is_new, conflict_count| Finding {
            comparison: Comparison {
                differs,
                is_new,
                conflict_count,
                ..Comparison::default()
            },
            will_start: true,
        };
        let job = || Finding {
            will_start: false,
            ..found(true, true, 0)
        };
        let mut lost = found(true, true, 0);
        lost.comparison.has_lost_manifest = true;
        for (findings, passes_with_edits, passes_without) in [
            (vec![], true, true),
            (vec![found(false, false, 0)], true, true),
            (vec![found(true, false, 0), found(true, true, 0)], true, true),
            (vec![found(true, false, 0)], false, false),
            (vec![found(true, true, 0), found(true, true, 1)], false, true),
            (vec![job()], false, false),
            (vec![job(), found(true, false, 0)], false, false),
            (vec![job(), found(true, true, 0)], true, true),
            (vec![lost], false, true),
        ] {
            let passes = [true, false].map(|is_edited| judge(&subject, &findings, is_edited).is_ok());
            assert_eq!(passes, [passes_with_edits, passes_without], "{findings:?}");
        }
    }
}
