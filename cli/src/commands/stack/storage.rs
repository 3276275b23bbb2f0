//! The storage of a stack: reports where its data lives, and copies local directories to their new volumes.

use std::collections::BTreeSet;

use bulkhead_compose::{LocalDirectory, cluster_name};
use bulkhead_proto::mount::unmounted_image_volumes;
use bulkhead_proto::object::StateObject as _;
use bulkhead_proto::wire::{Image, Kind, ListItem, ServiceSpec, StackChange, StackObjectChange, Volume};

use super::{DeployOptions, LoadedStack};
use crate::app::CliInvocation;
use crate::client::connection::{ApiConnection, removal};
use crate::commands::volume;
use crate::error::{CliError, Code};
use crate::output::text;

/// A local directory that the stack file mounts, and the volume that stores its data in the cluster.
#[derive(Debug)]
pub(super) struct LocalVolume {
    directory: LocalDirectory,
    pub(super) name: String,
    /// The name of the node that stores the volume, or `None` if no task has used the volume yet. It is empty if that
    /// node has left the cluster.
    node: Option<String>,
}

impl LocalVolume {
    /// Describes to the user which volume and node store the local directory's data.
    fn describe(&self) -> String {
        let (name, path) = (&self.name, &self.directory.path);
        match &self.node {
            Some(node) => format!(
                "  volume {name}: keeps the data of {path} on {}; the local directory is neither read nor updated",
                text::or(node, "a node that has left the cluster")
            ),
            None if self.directory.has_content => format!(
                "+ volume {name}: keeps the data of {path} on the node that runs its tasks; it starts as a copy of the \
                 local directory, which is not updated"
            ),
            None => format!(
                "+ volume {name}: keeps the data of {path} on the node that runs its tasks, not in the local directory"
            ),
        }
    }
}

/// Prints which volume stores the data of each local directory in the stack file, and returns those volumes.
/// Fails if a directory whose data is in a volume would now be uploaded instead, unless the file sets
/// `x-persist`.
pub(super) async fn report_local_volumes(
    app: &mut CliInvocation<'_>,
    connection: &mut ApiConnection,
    stack: &LoadedStack,
) -> Result<Vec<LocalVolume>, CliError> {
    let mut volumes = Vec::new();
    for directory in &stack.application.local_directories {
        let name = cluster_name(&stack.name, &directory.volume, &stack.application.volumes);
        let node = find_node(connection, &name).await?;
        if directory.is_persistent {
            let directory = directory.clone();
            volumes.push(LocalVolume {
                directory,
                name,
                node,
            });
        } else if node.is_some() {
            let reason = format!(
                "{} now looks like configuration or code, but an earlier deployment stored its data in this volume",
                directory.path
            );
            let help = "in the mount's long syntax, set x-persist: true to keep using the volume, or x-persist: false to \
                upload the local files instead; nothing was changed";
            return Err(CliError::new(
                Code::Invalid,
                format!("volume {name}"),
                reason,
                help,
            ));
        }
    }
    for volume in &volumes {
        app.print(&format!("{}\n", volume.describe()))?;
    }
    Ok(volumes)
}

/// Returns the name of the node that stores a volume, or `None` if the volume has no data yet.
async fn find_node(connection: &mut ApiConnection, name: &str) -> Result<Option<String>, CliError> {
    let item: ListItem = match connection.one(Volume::ABOUT, name).await {
        Err(error) if error.code() == Code::NotFound => return Ok(None),
        found => found?,
    };
    match item.of::<Volume>() {
        // Its successor would start empty instead of as a copy of the local directory.
        Some(volume) if volume.removing => {
            let help = "wait until 'bulkhead volume ls' no longer lists it; nothing was changed";
            Err(CliError::new(
                Code::InUse,
                format!("volume {name}"),
                "the volume is being removed",
                help,
            ))
        }
        Some(volume) if !volume.node_id.is_empty() => Ok(Some(item.node_name.clone())),
        _ => Ok(None),
    }
}

/// Copies each local directory that has content to its volume, unless the volume already has data. Adds the
/// volumes that it creates to `created`.
pub(super) async fn seed_volumes(
    app: &mut CliInvocation<'_>,
    connection: &mut ApiConnection,
    stack: &LoadedStack,
    options: &DeployOptions,
    volumes: &[LocalVolume],
    created: &mut Vec<String>,
) -> Result<(), CliError> {
    for LocalVolume {
        directory,
        name,
        node,
    } in volumes
    {
        if node.is_some() || !directory.has_content {
            continue;
        }
        // Plan again for each volume, because the previous one restricts where its services can run.
        let plan = stack.send_deploy(connection, options, true).await?;
        if let Some(problem) = plan.problems.first() {
            let code = Code::parse(&problem.code).unwrap_or(Code::Invalid);
            return Err(CliError::new(
                code,
                format!("stack {}", stack.name),
                &problem.message,
                &problem.hint,
            ));
        }
        let path = &directory.path;
        let Some(node) = choose_node(&plan.changes, name) else {
            let reason = format!(
                "cannot copy {path}, because no node was found that can run all services that mount it"
            );
            let help = format!(
                "see 'bulkhead stack plan', or choose a node: tar -C {path} -c . | bulkhead volume import {name} --node NODE"
            );
            return Err(CliError::new(
                Code::Invalid,
                format!("volume {name}"),
                reason,
                help,
            ));
        };
        app.info(&format!("copying {path} to volume {name} on {node}"));
        let is_new = |change: &StackObjectChange| change.kind() == Kind::Volume && change.name == *name;
        if plan.object_changes.iter().any(is_new) {
            created.push(name.clone());
        }
        let wanted = Volume {
            name: name.clone(),
            stack: stack.name.clone(),
            ..Volume::default()
        };
        let file_access = stack.application.file_access.clone();
        let seeded = volume::seed(
            connection,
            &wanted,
            node.clone(),
            file_access,
            stack.directory.join(path),
        );
        Box::pin(seeded).await?.print(app);
    }
    Ok(())
}

/// Removes the volumes that a rejected deployment has created. They hold only copies of local directories, and the
/// managers refuse to remove a volume that a service mounts.
pub(super) async fn remove_volumes(
    app: &mut CliInvocation<'_>,
    connection: &mut ApiConnection,
    names: &[String],
) {
    for name in names {
        let subject = format!("volume {name}");
        let removed = match connection.get::<Volume>(name).await {
            Ok(volume) => {
                connection
                    .remove(&subject, removal(Kind::Volume, &volume.id))
                    .await
            }
            Err(error) => Err(error),
        };
        if let Some(error) = removed.err().filter(|error| error.code() != Code::NotFound) {
            app.print_stderr(&format!(
                "warning: could not remove {subject}, which this deployment created: {}",
                error.reason()
            ));
        }
    }
}

/// Returns a node on which every changed service that mounts `volume` can run.
fn choose_node<'a>(changes: &'a [StackChange], volume: &str) -> Option<&'a String> {
    let mounts_volume = |spec: &ServiceSpec| spec.volumes.iter().any(|mount| mount.source == volume);
    let candidates: Vec<&Vec<String>> = changes
        .iter()
        .filter(|change| change.after.as_ref().is_some_and(mounts_volume))
        .filter_map(|change| Some(&change.placement.as_ref()?.nodes))
        .collect();
    let mut nodes = candidates.iter().copied().flatten();
    nodes.find(|node| candidates.iter().all(|eligible| eligible.contains(node)))
}

/// Reports the anonymous volumes of new and changed services. Docker Compose keeps their data when it replaces a
/// container, and Bulkhead does not.
pub(super) async fn report_anonymous_volumes(
    app: &mut CliInvocation<'_>,
    connection: &mut ApiConnection,
    changes: &[StackChange],
) -> Result<(), CliError> {
    for spec in changes.iter().filter_map(|change| change.after.as_ref()) {
        // A plan does not pull images, so the image may be unknown.
        let mut image = Image::default();
        if !spec.image_id.is_empty() {
            image = connection.get(&text::id(&spec.image_id)).await?;
        }
        for path in anonymous_paths(spec, &image) {
            app.print_stderr(&format!(
                "{}: {path} is an anonymous volume, whose data is lost whenever a task is restarted or replaced; to keep \
                 it, add NAME:{path} to the service's volumes",
                spec.name
            ));
        }
    }
    Ok(())
}

/// Returns the mount points of a service's anonymous volumes, including those that its image declares.
fn anonymous_paths(spec: &ServiceSpec, image: &Image) -> Vec<String> {
    let declared = image
        .config
        .as_ref()
        .map_or(&[][..], |config| &config.volumes[..]);
    let mounts = spec.volumes.iter().filter(|mount| mount.source.is_empty());
    let mounted = mounts.map(|mount| mount.path.clone());
    mounted.chain(unmounted_image_volumes(spec, declared)).collect()
}

/// Reports the volumes of these stacks, which remain after the stacks are removed.
pub(super) async fn report_kept_volumes(
    app: &mut CliInvocation<'_>,
    stacks: &[String],
) -> Result<(), CliError> {
    let volumes: Vec<Volume> = app.connect()?.all().await?;
    let owned = volumes
        .iter()
        .filter(|volume| stacks.contains(&volume.stack) && !volume.removing);
    let names: BTreeSet<&str> = owned.map(|volume| &*volume.name).collect();
    if !names.is_empty() {
        let names = Vec::from_iter(names).join(", ");
        app.info(&format!(
            "these volumes keep their data until 'bulkhead volume rm' removes them: {names}"
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::{ImageConfig, Placement, VolumeMount};

    use super::*;

    fn mounting(source: &str, path: &str) -> ServiceSpec {
        ServiceSpec {
            volumes: vec![VolumeMount {
                source: source.into(),
                path: path.into(),
                read_only: false,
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
}
