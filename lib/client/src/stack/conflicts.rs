//! Finds the local edits that would displace what tasks have written, before a deployment or rollback changes anything.
//!
//! The comparison counts as a read of the volume, so it needs the same permission as an export, and no signature.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufReader, Seek as _};

use bulkhead_compose::value::mount::mount_points;
use bulkhead_layer::local::{
    Candidate, Comparison, LedgerState, MAX_NAMED_CONFLICTS, Upload, parse_upload_path,
};
use bulkhead_proto::mount::follows_local_files;
use bulkhead_proto::object::current_spec;
use bulkhead_proto::wire::copy_files::Way;
use bulkhead_proto::wire::{
    CopyFiles, Image, Kind, ListItem, ListRequest, RevisionState, Service, ServiceSpec, StackChange,
    UpdateState,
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
    /// When a task of the service starts, unless it is a job that has already run.
    next_start: NextStart,
}

/// When a service that has not applied its files to a volume does so.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum NextStart {
    /// Before the deployment succeeds.
    Now,
    /// At its next scheduled run, or when it is scaled up.
    Later,
    /// It is a job that does not run again.
    Never,
}

impl NextStart {
    fn of(spec: &ServiceSpec) -> Self {
        if spec.schedule.is_some() || (spec.replicas == 0 && !spec.global) {
            Self::Later
        } else {
            Self::Now
        }
    }
}

/// The comparison of one service's files with a volume.
#[derive(Debug)]
struct Finding {
    comparison: Comparison,
    next_start: NextStart,
}

/// A volume, and the words for the errors about it.
struct Subject<'a> {
    volume: &'a str,
    /// The files that it is compared with.
    files: &'a str,
    /// Whether these differ from the files of the deployed services.
    is_edited: bool,
    /// The result of [`failed_revision`].
    failed_revision: Option<u64>,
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
                found.push(VolumeUpload {
                    service: spec.name.clone(),
                    volume: mount.source.clone(),
                    files: Candidate::New(upload),
                    next_start: NextStart::of(spec),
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

/// Returns the ledger of each volume that starts as a copy of uploaded files, by the volume's name. If the deployment fails
/// before a task has started, the next one still knows which files are local.
pub(super) fn seed_ledgers(
    uploads: &[VolumeUpload],
    volumes: &[LocalVolume],
) -> BTreeMap<String, LedgerState> {
    let mut ledgers: BTreeMap<String, LedgerState> = BTreeMap::new();
    for VolumeUpload { volume, files, .. } in uploads {
        if let Candidate::New(upload) = files
            && volumes
                .iter()
                .any(|local| local.name == *volume && local.needs_copy())
        {
            let state = ledgers.entry(volume.clone()).or_default();
            for (path, entry) in &upload.files {
                state.add_possible_version(path, Some(entry.clone()));
            }
        }
    }
    ledgers
}

/// Fails if the `changes` would not bring the `uploads` into their volumes, or only in the place of a task's write.
pub(super) async fn check(
    connection: &mut ApiConnection,
    uploads: &[VolumeUpload],
    volumes: &[LocalVolume],
    changes: &[ServiceChange],
) -> Result<(), ClientError> {
    if uploads.is_empty() {
        return Ok(());
    }
    let listed = connection.list(ListRequest::of(Kind::Service)).await?;
    let services = Vec::from_iter(listed.iter().filter_map(|item| item.of::<Service>().cloned()));
    let finished = Vec::from_iter(listed.iter().filter_map(finished_job));
    for LocalVolume { name, path, .. } in volumes.iter().filter(|volume| volume.node.is_some()) {
        let subject = Subject {
            volume: name,
            files: path,
            is_edited: changes.iter().any(|change| edits(change, name)),
            failed_revision: failed_revision(&services, name),
            alternative: "set x-persist: true on the mount to deploy without the local edits".to_owned(),
            resolution: format!(
                "to keep the tasks' version, copy it from 'bulkhead volume export {name}' to {path}. To use yours, deploy \
                 theirs first, or delete theirs with 'bulkhead exec'"
            ),
        };
        let mut candidates = Vec::new();
        for upload in uploads.iter().filter(|upload| upload.volume == *name) {
            let is_replaced = changes.iter().any(|change| {
                change.name == upload.service
                    && [ServiceAction::Create, ServiceAction::Replace].contains(&change.action)
            });
            let has_run = !is_replaced && finished.contains(&upload.service.as_str());
            candidates.push((
                upload.files.clone(),
                if has_run {
                    NextStart::Never
                } else {
                    upload.next_start
                },
            ));
        }
        Box::pin(check_volume(connection, &subject, candidates)).await?;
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
        let subject = Subject {
            volume,
            files: &files,
            is_edited: edited.contains(volume),
            failed_revision: failed_revision(services, volume),
            alternative: "use 'bulkhead stack deploy' with the files of that revision".to_owned(),
            resolution: rollback_resolution(volume),
        };
        let mut candidates = Vec::new();
        for spec in &restored {
            if !followed_volumes(spec).contains(&volume) {
                continue;
            }
            let candidate = earlier_files(connection, spec).await?;
            // A rollback leaves jobs as they are.
            let is_kept = changes.iter().any(|change| {
                change.orphaned && change.before.as_ref().is_some_and(|kept| kept.name == spec.name)
            });
            candidates.push((
                candidate,
                if is_kept {
                    NextStart::Never
                } else {
                    NextStart::of(spec)
                },
            ));
        }
        Box::pin(check_volume(connection, &subject, candidates)).await?;
    }
    Ok(())
}

/// Checks that `service` can return to the local files of its earlier spec `restored`.
///
/// # Errors
/// [`Code::Invalid`] if they would displace what a task has written. It also fails if a volume's node cannot tell.
pub async fn check_service_rollback(
    connection: &mut ApiConnection,
    service: &Service,
    restored: &ServiceSpec,
) -> Result<(), ClientError> {
    for volume in followed_volumes(restored) {
        if current_spec(service).is_some_and(|current| applies_same_files(current, restored, volume)) {
            continue;
        }
        let subject = Subject {
            volume,
            files: "the local files of the earlier spec",
            is_edited: true,
            failed_revision: None,
            alternative: "use 'bulkhead stack deploy' with the earlier files".to_owned(),
            resolution: rollback_resolution(volume),
        };
        let candidates = vec![(
            earlier_files(connection, restored).await?,
            NextStart::of(restored),
        )];
        Box::pin(check_volume(connection, &subject, candidates)).await?;
    }
    Ok(())
}

fn rollback_resolution(volume: &str) -> String {
    format!(
        "save the tasks' version with 'bulkhead volume export {volume}', delete it with 'bulkhead exec', and try again"
    )
}

/// Returns the files that were uploaded with `spec`.
async fn earlier_files(connection: &mut ApiConnection, spec: &ServiceSpec) -> Result<Candidate, ClientError> {
    let id = text::id(&spec.files_id);
    let layers = Box::pin(connection.get::<Image>(&id)).await?.layers;
    let diff_id = layers.last().map_or(&[][..], |layer| &layer.diff_id[..]);
    Ok(Candidate::Earlier(text::hex(diff_id)))
}

/// Compares a volume with the files of each service that mounts it, and judges the result.
async fn check_volume(
    connection: &mut ApiConnection,
    subject: &Subject<'_>,
    candidates: Vec<(Candidate, NextStart)>,
) -> Result<(), ClientError> {
    let mut findings = Vec::new();
    for (candidate, next_start) in candidates {
        match Box::pin(compare(connection, subject, &candidate)).await {
            Ok(comparison) => findings.push(Finding {
                comparison,
                next_start,
            }),
            // The last deployment has left these files in the volume, so a node that is down need not block this one.
            Err(_) if !subject.is_edited && subject.failed_revision.is_none() => return Ok(()),
            Err(error) => return Err(error),
        }
    }
    judge(subject, &findings)
}

/// Returns the name of a service if all its replicas have completed, and nothing is about to run them again.
fn finished_job(item: &ListItem) -> Option<&str> {
    let service = item.of::<Service>()?;
    let spec = current_spec(service)?;
    let is_due =
        spec.schedule.is_some() || service.is_held() || service.update_state() == UpdateState::Updating;
    (item.done >= item.desired.max(1) && !is_due).then_some(spec.name.as_str())
}

/// Returns the latest revision that involves the local files of `volume`, if it has ended without success. Its tasks may
/// have left their files there.
fn failed_revision(services: &[Service], volume: &str) -> Option<u64> {
    let follows = |service: &&Service| {
        let mut specs = service
            .versions
            .iter()
            .filter_map(|version| version.spec.as_ref());
        specs.any(|spec| followed_volumes(spec).contains(&volume))
    };
    let parts = services
        .iter()
        .filter(follows)
        .filter_map(|service| service.revisions.last());
    let latest = parts.max_by_key(|part| part.number)?;
    match latest.state() {
        RevisionState::Succeeded | RevisionState::Unspecified => None,
        RevisionState::Failed | RevisionState::RolledBack | RevisionState::Superseded => Some(latest.number),
    }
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
    let has_same_files = |before: &ServiceSpec| applies_same_files(before, after, volume);
    followed_volumes(after).contains(&volume) && !change.before.as_ref().is_some_and(has_same_files)
}

/// Returns whether `before` already applies the files of `after` to `volume`.
fn applies_same_files(before: &ServiceSpec, after: &ServiceSpec, volume: &str) -> bool {
    before.files_id == after.files_id && followed_volumes(before).contains(&volume)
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
        let occasion = subject
            .failed_revision
            .map(|number| format!(" after revision {number}, which did not succeed"))
            .unwrap_or_default();
        let reason = format!(
            "cannot compare it with {}{occasion}: {}",
            subject.files,
            error.reason()
        );
        let help = format!(
            "'bulkhead volume ls' shows its node, which must be ready. Or {}; nothing was changed",
            subject.alternative
        );
        ClientError::new(error.code(), &name, reason, help)
    })?;
    serde_json::from_slice(&output).or_error(Code::UnexpectedResponse, &name, "try again")
}

/// Returns the error for the findings about a volume, if there is one.
fn judge(subject: &Subject<'_>, findings: &[Finding]) -> Result<(), ClientError> {
    let Subject { volume, files, .. } = subject;
    let error = |reason: String, help: String| {
        let help = format!("{help}. Or {}; nothing was changed", subject.alternative);
        ClientError::new(Code::Invalid, format!("volume {volume}"), reason, help)
    };
    let will_apply = |found: &&Finding| found.comparison.is_new && found.next_start != NextStart::Never;
    let applied = Vec::from_iter(findings.iter().filter(will_apply));
    let mut comparisons = applied.iter().map(|found| &found.comparison);
    if subject.is_edited
        && let Some(found) = comparisons.find(|found| found.conflict_count > 0)
    {
        let named = Vec::from_iter(found.conflicts.iter().take(MAX_NAMED_CONFLICTS));
        let paths = count(found.conflict_count, "path");
        return Err(error(
            format!("tasks have changed {paths} that also changed in {files}: {named:?}"),
            subject.resolution.clone(),
        ));
    }
    let is_stale = !findings.is_empty() && findings.iter().all(|found| found.comparison.differs);
    // A service that runs must not see the wrong files until another one starts.
    let is_in_use = findings.iter().any(|found| found.next_start == NextStart::Now);
    let is_corrected = applied
        .iter()
        .any(|found| found.next_start == NextStart::Now || !is_in_use);
    if is_stale && !is_corrected {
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
        let subject = |is_edited| Subject {
            volume: "data",
            is_edited,
            failed_revision: None,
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
            next_start: NextStart::Now,
        };
        let job = || Finding {
            next_start: NextStart::Never,
            ..found(true, true, 0)
        };
        let scheduled = || Finding {
            next_start: NextStart::Later,
            ..job()
        };
        for (findings, passes_with_edits, passes_without) in [
            (vec![], true, true),
            (vec![found(false, false, 0)], true, true),
            (vec![found(true, false, 0), found(true, true, 0)], true, true),
            (vec![found(true, false, 0)], false, false),
            (vec![found(true, true, 0), found(true, true, 1)], false, true),
            (vec![job()], false, false),
            (vec![job(), found(true, false, 0)], false, false),
            (vec![job(), found(true, true, 0)], true, true),
            (vec![scheduled()], true, true),
            (vec![scheduled(), found(true, false, 0)], false, false),
        ] {
            let passes = [true, false].map(|is_edited| judge(&subject(is_edited), &findings).is_ok());
            assert_eq!(passes, [passes_with_edits, passes_without], "{findings:?}");
        }
    }
}
