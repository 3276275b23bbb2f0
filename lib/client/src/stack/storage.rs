//! The storage of a stack: finds where its data lives, and copies local directories to their new volumes.

use std::path::Path;
use std::time::Duration;

use bulkhead_compose::cluster_name;
use bulkhead_compose::value::mount::mount_points;
use bulkhead_proto::feature::GatedFeature;
use bulkhead_proto::mount::{anonymous_mounts, follows_local_files};
use bulkhead_proto::object::StateObject as _;
use bulkhead_proto::wire::{
    DeployStackResponse, Image, Kind, ListItem, ServiceSpec, StackChange, StackObjectChange, Volume,
    VolumeMount,
};
use tokio::time::{Instant, sleep};

use super::{LoadedStack, PlanOptions, ServiceChange};
use crate::Frontend;
use crate::connection::{ApiConnection, removal};
use crate::error::{ClientError, Code};
use crate::volume;
use serde::Serialize;

/// Maximum time that the copy of a local directory waits for a node. A worker that has just joined is not ready yet.
const NODE_TIMEOUT: Duration = Duration::from_secs(10);
const NODE_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// A local directory that the stack file mounts, and the volume that stores its data in the cluster.
#[derive(Debug, Clone, Serialize)]
pub struct LocalVolume {
    /// The volume's name.
    pub name: String,
    /// The directory, as the stack file names it.
    pub path: String,
    /// Whether the directory has files, with which a new volume starts.
    pub has_content: bool,
    /// Whether each deployment applies the local edits to the volume.
    pub follows_edits: bool,
    /// The name of the node that stores the volume, or `None` if no task has used the volume yet. It is empty if that
    /// node has left the cluster.
    pub node: Option<String>,
}

impl LocalVolume {
    /// Returns whether a deployment copies the directory to the volume.
    pub(super) fn needs_copy(&self) -> bool {
        self.node.is_none() && self.has_content
    }
}

/// Returns the volume that stores the data of each local directory in the stack file.
/// Fails if a directory whose data is in a volume would now be uploaded instead, unless the file sets
/// `x-persist`.
pub(super) async fn find_local_volumes(
    connection: &mut ApiConnection,
    stack: &LoadedStack,
) -> Result<Vec<LocalVolume>, ClientError> {
    let mut volumes = Vec::new();
    for directory in &stack.application.local_directories {
        let name = cluster_name(&stack.name, &directory.volume, &stack.application.volumes);
        let node = find_node(connection, &name).await?;
        if directory.follows_edits {
            let subject = format!("volume {name}");
            Box::pin(connection.require_feature(GatedFeature::LocalEdits, &subject)).await?;
        }
        if directory.is_persistent {
            volumes.push(LocalVolume {
                path: directory.path.clone(),
                has_content: directory.has_content,
                follows_edits: directory.follows_edits,
                name,
                node,
            });
        } else if node.is_some() {
            let reason = format!(
                "{} would be read-only, because its service has several replicas, but an earlier deployment stored its data in this volume",
                directory.path
            );
            let help = "in the mount's long syntax, set x-persist: true to keep using the volume, or add :ro to \
                upload the local files instead; nothing was changed";
            return Err(ClientError::new(
                Code::Invalid,
                format!("volume {name}"),
                reason,
                help,
            ));
        }
    }
    Ok(volumes)
}

/// Asks the user about each change that could separate a service from its data, or mix old local files into it.
pub(super) fn confirm_changes(
    frontend: &mut dyn Frontend,
    services: &[ServiceChange],
    volumes: &[LocalVolume],
) -> Result<(), ClientError> {
    let specs = services
        .iter()
        .filter_map(|change| change.before.as_ref().zip(change.after.as_ref()));
    for (old, new) in specs {
        for mount in &new.volumes {
            if let Some(question) = question_about(mount, old, new, volumes) {
                frontend.confirm(&question)?;
            }
        }
        for question in questions_about_nesting(old, new, volumes) {
            frontend.confirm(&question)?;
        }
    }
    Ok(())
}

/// Returns the targets of all kinds of mounts in `spec`.
fn targets(spec: &ServiceSpec) -> impl Iterator<Item = &str> {
    mount_points(spec)
        .chain(spec.uploads.iter().map(|upload| upload.path.as_str()))
        .chain(spec.secrets.iter().map(|secret| secret.path.as_str()))
        .chain(spec.configs.iter().map(|config| config.path.as_str()))
}

/// Returns the volume that stores `path` in a task of `spec`, unless `path` is itself the target of a mount.
fn enclosing_volume<'a>(spec: &'a ServiceSpec, path: &str) -> Option<&'a str> {
    let enclosing = targets(spec).filter(|target| Path::new(path).starts_with(target));
    let innermost = enclosing.max_by_key(|target| target.len())?;
    let mount = spec.volumes.iter().find(|mount| mount.path == innermost)?;
    (innermost != path).then_some(mount.source.as_str())
}

/// Returns a question for each mount that `new` adds inside a volume, and for each volume that it removes from inside another.
fn questions_about_nesting(old: &ServiceSpec, new: &ServiceSpec, volumes: &[LocalVolume]) -> Vec<String> {
    let service = &new.name;
    let may_have_data = |name: &str| {
        !name.is_empty()
            && volumes
                .iter()
                .all(|local| local.name != name || local.node.is_some())
    };
    let mut questions = Vec::new();
    for path in targets(new) {
        if let Some(volume) = enclosing_volume(old, path)
            && may_have_data(volume)
        {
            questions.push(format!(
                "The new mount at {path} hides any files that {service} has there in the volume {volume}. To carry them over, \
                 first copy them from 'bulkhead volume export {volume}' to the mount's source. Add the mount?"
            ));
        }
    }
    for VolumeMount { source, path, .. } in &old.volumes {
        if let Some(outer) = enclosing_volume(new, path)
            && may_have_data(source)
        {
            questions.push(format!(
                "{service} keeps the data of {path} in the volume {source}, and would use {outer} instead. To carry the files \
                 over, copy them from 'bulkhead volume export {source}'. Remove the mount?"
            ));
        }
    }
    questions
}

/// Returns what the user must confirm before the spec `new`, which has `mount`, replaces `old`.
fn question_about(
    mount: &VolumeMount,
    old: &ServiceSpec,
    new: &ServiceSpec,
    volumes: &[LocalVolume],
) -> Option<String> {
    let local = volumes.iter().find(|local| local.name == mount.source)?;
    let previous = old.volumes.iter().find(|previous| previous.path == mount.path)?;
    let (service, path, volume) = (&new.name, &local.path, &previous.source);
    if *volume != mount.source {
        return (!volume.is_empty()).then(|| {
            format!(
                "{service} keeps the data of {} in the volume {volume}, which {path} does not have. Start it without that data?",
                mount.path
            )
        });
    }
    let starts_to_follow = follows_local_files(new, mount) && !follows_local_files(old, previous);
    (starts_to_follow && local.node.is_some()).then(|| {
        format!(
            "The volume {volume} already has data; x-persist: true on the mount leaves it as it is. Copy the files in \
             {path} to it, and delete those from earlier deployments that {path} no longer has?"
        )
    })
}

/// Returns the name of the node that stores a volume, or `None` if the volume has no data yet.
async fn find_node(connection: &mut ApiConnection, name: &str) -> Result<Option<String>, ClientError> {
    let item: ListItem = match connection.one(Volume::ABOUT, name).await {
        Err(error) if error.code() == Code::NotFound => return Ok(None),
        found => found?,
    };
    match item.of::<Volume>() {
        // Its successor would start empty instead of as a copy of the local directory.
        Some(volume) if volume.removing => {
            let help = "wait until 'bulkhead volume ls' no longer lists it; nothing was changed";
            Err(ClientError::new(
                Code::InUse,
                format!("volume {name}"),
                "the volume is being removed",
                help,
            ))
        }
        Some(volume) if volume.may_have_data() => Ok(Some(item.node_name.clone())),
        _ => Ok(None),
    }
}

/// A volume that a deployment has created.
pub(super) struct CreatedVolume {
    name: String,
    /// The volume as it was after the deployment had filled it.
    filled: Option<Volume>,
}

impl CreatedVolume {
    /// Returns whether `current`, which has this name, holds nothing but the deployment's copy. Replacing its content
    /// changes its ID, and any other use ends its expiry.
    fn is_disposable(&self, current: &Volume) -> bool {
        let is_same = |filled: &Volume| filled.id == current.id && filled.expires_at == current.expires_at;
        current.node_id.is_empty() || self.filled.as_ref().is_some_and(is_same)
    }
}

impl LoadedStack {
    /// Returns what the new volume `name` for the local directory `path` starts with.
    pub(super) fn seed_source(&self, name: &str, path: &str) -> volume::SeedSource {
        volume::SeedSource {
            file_access: self.application.file_access.clone(),
            directory: self.directory.join(path),
            ledger: self.seed_ledgers.get(name).cloned(),
        }
    }
}

/// Copies each local directory that has content to its volume, unless the volume already has data. Adds the
/// volumes that it creates to `created`.
pub(super) async fn seed_volumes(
    frontend: &mut dyn Frontend,
    connection: &mut ApiConnection,
    stack: &LoadedStack,
    options: &PlanOptions,
    volumes: &[LocalVolume],
    created: &mut Vec<CreatedVolume>,
) -> Result<(), ClientError> {
    for LocalVolume { name, path, .. } in volumes.iter().filter(|local| local.needs_copy()) {
        // Plan again for each volume, because the previous one restricts where its services can run.
        let (plan, node) = wait_for_node(frontend, connection, stack, options, name, path).await?;
        frontend.info(&format!("copying {path} to volume {name} on {node}"));
        let is_new = |change: &StackObjectChange| change.kind() == Kind::Volume && change.name == *name;
        let declared = stack.specs.volumes.iter().find(|volume| volume.name == *name);
        let wanted = Volume {
            name: name.clone(),
            size_bytes: declared.map_or(0, |volume| volume.size_bytes),
            stack: stack.name.clone(),
            ..Volume::default()
        };
        let seeded = volume::seed(
            connection,
            &wanted,
            node,
            stack.seed_source(name, path),
            stack.archive_digests.get(name).copied(),
        );
        let seeded = Box::pin(seeded).await;
        if plan.object_changes.iter().any(is_new) {
            let filled = match seeded {
                Ok(_) => connection.get::<Volume>(name).await.ok(),
                Err(_) => None,
            };
            let name = name.clone();
            created.push(CreatedVolume { name, filled });
        }
        seeded?.report(frontend);
    }
    Ok(())
}

/// Returns a node for the volume `name`, to which the local directory `path` is copied, and the dry run that has shown it.
/// Waits up to [`NODE_TIMEOUT`] for one.
async fn wait_for_node(
    frontend: &mut dyn Frontend,
    connection: &mut ApiConnection,
    stack: &LoadedStack,
    options: &PlanOptions,
    name: &str,
    path: &str,
) -> Result<(DeployStackResponse, String), ClientError> {
    let mut deadline = None;
    loop {
        let plan = stack.send_deploy(connection, options, true).await?;
        if let Some(problem) = plan.problems.first() {
            let code = Code::parse(&problem.code).unwrap_or(Code::Invalid);
            return Err(ClientError::new(
                code,
                format!("stack {}", stack.name),
                &problem.message,
                &problem.hint,
            ));
        }
        if let Some(node) = choose_node(&plan.changes, name).cloned() {
            return Ok((plan, node));
        }
        let deadline = *deadline.get_or_insert_with(|| {
            frontend.info(&format!("waiting for a node to copy {path} to"));
            Instant::now() + NODE_TIMEOUT
        });
        if Instant::now() >= deadline {
            let reason = format!(
                "cannot copy {path}, because no node was found that can run all services that mount it"
            );
            let help = format!(
                "see 'bulkhead stack plan', or choose a node: tar -C {path} -c . | bulkhead volume import {name} --node NODE"
            );
            return Err(ClientError::new(
                Code::Invalid,
                format!("volume {name}"),
                reason,
                help,
            ));
        }
        sleep(NODE_POLL_INTERVAL).await;
    }
}

/// Removes the volumes that a rejected deployment has created, unless another command has put data into them. The
/// managers refuse to remove a volume that a service mounts.
pub(super) async fn remove_volumes(
    frontend: &mut dyn Frontend,
    connection: &mut ApiConnection,
    volumes: &[CreatedVolume],
) {
    for created in volumes {
        let name = &created.name;
        let subject = format!("volume {name}");
        let removed = match connection.get::<Volume>(name).await {
            Ok(volume) if !created.is_disposable(&volume) => continue,
            Ok(volume) => {
                connection
                    .remove(&subject, removal(Kind::Volume, &volume.id))
                    .await
            }
            Err(error) => Err(error),
        };
        if let Some(error) = removed.err().filter(|error| error.code() != Code::NotFound) {
            frontend.warn(&format!(
                "warning: could not remove {subject}, which this deployment created: {}",
                error.reason()
            ));
        }
    }
}

/// Returns a node on which every changed service that mounts `volume` can run.
fn choose_node<'a>(changes: &'a [StackChange], volume: &str) -> Option<&'a String> {
    let mounts_volume =
        |spec: &ServiceSpec| spec.backup.is_none() && spec.volumes.iter().any(|mount| mount.source == volume);
    let candidates: Vec<&Vec<String>> = changes
        .iter()
        .filter(|change| change.after.as_ref().is_some_and(mounts_volume))
        .filter_map(|change| Some(&change.placement.as_ref()?.nodes))
        .collect();
    let mut nodes = candidates.iter().copied().flatten();
    nodes.find(|node| candidates.iter().all(|eligible| eligible.contains(node)))
}

/// Returns the mount points of a service's anonymous volumes, including those that its image declares.
pub(super) fn anonymous_paths(spec: &ServiceSpec, image: &Image) -> Vec<String> {
    let mounts = anonymous_mounts(spec, &image.declared_volumes());
    mounts.into_iter().map(|mount| mount.path).collect()
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::{ImageConfig, Placement, TmpfsMount, UploadMount};

    use super::*;

    fn mounting(source: &str, path: &str) -> ServiceSpec {
        ServiceSpec {
            volumes: vec![VolumeMount {
                source: source.into(),
                path: path.into(),
                read_only: false,
                no_copy: false,
            }],
            ..Default::default()
        }
    }

    #[test]
    fn volume_initialized_from_a_local_directory_is_created_on_a_node_that_all_its_services_can_use() {
        let change = |volume: &str, nodes: &str| StackChange {
            after: Some(mounting(volume, "/data")),
            placement: Some(Placement {
                nodes: nodes.split(' ').map(String::from).collect(),
                ..Default::default()
            }),
            ..Default::default()
        };
        let changes = [
            change("one", "a b"),
            change("one", "b c"),
            change("two", "a"),
            change("two", "c"),
        ];
        assert_eq!(choose_node(&changes, "one").map(String::as_str), Some("b"));
        assert_eq!(choose_node(&changes, "two"), None);
    }

    #[test]
    fn renamed_directory_and_first_merge_into_existing_data_need_confirmation() {
        let volumes = [LocalVolume {
            name: "new".into(),
            path: "./new".into(),
            has_content: true,
            follows_edits: true,
            node: Some("a".into()),
        }];
        let (renamed, plain) = (mounting("old", "/data"), mounting("new", "/data"));
        let mut following = plain.clone();
        following.uploads.push(UploadMount {
            path: "/.bulkhead-local/web.0/data".into(),
            read_only: true,
        });
        for (old, new, asks) in [
            (&renamed, &plain, true),
            (&plain, &following, true),
            (&plain, &plain, false),
            (&following, &following, false),
        ] {
            assert_eq!(
                question_about(&new.volumes[0], old, new, &volumes).is_some(),
                asks
            );
        }
        let question = question_about(&following.volumes[0], &plain, &following, &volumes);
        assert!(question.is_some_and(|text| text.contains("delete those from earlier deployments")));
    }

    #[test]
    fn mount_that_moves_a_part_of_a_volume_needs_confirmation() {
        let outer = mounting("outer", "/data");
        let asked = |old: &ServiceSpec, new: &ServiceSpec| questions_about_nesting(old, new, &[]).len();
        for (path, expected) in [("/data/sub", 1), ("/data/a/b", 1), ("/database", 0)] {
            let (mut volume, mut tmpfs, mut upload) = (outer.clone(), outer.clone(), outer.clone());
            volume.volumes.extend(mounting("inner", path).volumes);
            tmpfs.tmpfs.push(TmpfsMount {
                path: path.into(),
                ..Default::default()
            });
            upload.uploads.push(UploadMount {
                path: path.into(),
                read_only: true,
            });
            for nested in [&volume, &tmpfs, &upload] {
                assert_eq!(asked(&outer, nested), expected, "{path}");
                assert_eq!(asked(nested, nested), 0, "{path}");
            }
            assert_eq!(asked(&volume, &outer), expected, "{path}");
            assert_eq!(asked(&tmpfs, &outer), 0, "{path}");
        }
    }

    #[test]
    fn volumes_declared_by_the_image_are_listed_as_anonymous_volumes() {
        let image = Image {
            config: Some(ImageConfig {
                volumes: vec!["/data".into()],
                ..Default::default()
            }),
            ..Default::default()
        };
        assert_eq!(
            anonymous_paths(&mounting("", "/cache"), &image),
            ["/cache", "/data"]
        );
        assert_eq!(anonymous_paths(&mounting("kept", "/data"), &image), [""; 0]);
    }

    #[test]
    fn failed_deployment_removes_no_volume_that_another_command_has_filled() {
        let volume = |id: u8, node_id: &[u8], expires_at| Volume {
            id: vec![id],
            node_id: node_id.to_vec(),
            expires_at,
            ..Volume::default()
        };
        let created = |filled| CreatedVolume {
            name: "data".into(),
            filled,
        };
        let own = created(Some(volume(1, b"node", 9)));
        assert!(own.is_disposable(&volume(1, b"node", 9)));
        assert!(
            !own.is_disposable(&volume(1, b"node", 0)),
            "an import has added files"
        );
        assert!(!own.is_disposable(&volume(2, b"node", 9)), "it was replaced");
        assert!(created(None).is_disposable(&volume(1, b"", 9)));
        assert!(!created(None).is_disposable(&volume(1, b"node", 0)));
    }
}
