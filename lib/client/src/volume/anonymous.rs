//! Turns anonymous volumes, including the `VOLUME`s of an image, into named volumes for each replica, so that their data
//! outlives a task. This happens before a spec is signed.

use bulkhead_proto::mount::{anonymous_mounts, was_anonymous};
use bulkhead_proto::wire::{Image, ServiceSpec, VolumeMount};

use crate::connection::ApiConnection;
use crate::error::{ClientError, Code};
use crate::{image, text};

/// Names the anonymous volumes of a service whose image the cluster has. Does nothing if the service keeps the image and
/// the volumes of its `current` spec, because new mounts would replace its tasks. Returns whether `spec` has changed.
///
/// # Errors
/// Fails if a global service has an anonymous volume.
pub async fn keep(
    connection: &mut ApiConnection,
    spec: &mut ServiceSpec,
    current: Option<&ServiceSpec>,
) -> Result<bool, ClientError> {
    let is_unchanged =
        |id: &[u8]| current.is_some_and(|old| old.image_id == id && old.volumes == spec.volumes);
    if is_unchanged(&spec.image_id) {
        return Ok(false);
    }
    let found = if spec.image_id.is_empty() {
        image::find_stored(connection, &spec.stack, &spec.image_name).await?
    } else {
        Some(connection.get::<Image>(&text::id(&spec.image_id)).await?)
    };
    // The managers report a missing image.
    match found.filter(|image| !is_unchanged(&image.id)) {
        Some(image) => assign_names(spec, &image.declared_volumes()),
        None => Ok(false),
    }
}

/// Returns one line for each volume of `spec` that was anonymous, which says what keeping its data costs.
pub fn notes(spec: &ServiceSpec) -> Vec<String> {
    let note = |mount: &VolumeMount| {
        format!(
            "{}: {} is kept in the volume {}, which ties each replica to its node and makes updates stop-first; if the \
             data is disposable, mount a tmpfs there",
            spec.name,
            mount.path.escape_debug(),
            mount.source
        )
    };
    named_mounts(spec).map(note).collect()
}

/// Returns the mounts of `spec` that [`assign_names`] has named.
pub(crate) fn named_mounts(spec: &ServiceSpec) -> impl Iterator<Item = &VolumeMount> {
    let mounts = spec.volumes.iter();
    mounts.filter(move |mount| was_anonymous(&spec.name, mount))
}

/// Mounts a named volume at each writable anonymous volume, and at each `declared` path that no mount covers. Returns
/// whether there is such a path.
pub(crate) fn assign_names(spec: &mut ServiceSpec, declared: &[String]) -> Result<bool, ClientError> {
    let mounts = anonymous_mounts(spec, declared);
    let Some(first) = mounts.first() else {
        return Ok(false);
    };
    // A global service's task belongs to a node, so no name would follow its data.
    if spec.global {
        return Err(ClientError::new(
            Code::Invalid,
            format!("service {}", spec.name),
            format!(
                "{} is an anonymous volume or a VOLUME of the image, whose data a global service cannot keep",
                first.path.escape_debug()
            ),
            "mount a tmpfs there if the data is disposable, or else a host path; the service was not changed",
        ));
    }
    for named in mounts {
        let is_unnamed = |mount: &VolumeMount| mount.path == named.path && mount.source.is_empty();
        match spec.volumes.iter().position(is_unnamed) {
            Some(index) => spec.volumes[index] = named,
            None => spec.volumes.push(named),
        }
    }
    Ok(true)
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::mount::{SLOT_PLACEHOLDER, volume_names};
    use bulkhead_proto::wire::TmpfsMount;
    use bulkhead_proto::{limits, selector};

    use super::*;

    fn service() -> ServiceSpec {
        ServiceSpec {
            stack: "shop".into(),
            name: "shop_db".into(),
            ..ServiceSpec::default()
        }
    }

    #[test]
    fn each_replica_gets_a_volume_with_a_stable_name_unless_a_tmpfs_is_mounted() {
        let mut spec = service();
        spec.volumes.push(VolumeMount {
            path: "/cache".into(),
            no_copy: true,
            ..VolumeMount::default()
        });
        spec.tmpfs.push(TmpfsMount {
            path: "/scratch".into(),
            size_bytes: 0,
            ..Default::default()
        });
        let declared = ["/cache", "/data/", "/scratch"].map(String::from);
        assert!(assign_names(&mut spec, &declared).expect("replicated"));
        assert_eq!(
            volume_names(&spec, 2),
            ["shop_db-cache-2a877b5d.2", "shop_db-data-8c8cc69f.2"]
        );
        assert!(spec.volumes[0].no_copy && !spec.volumes[1].no_copy);
        assert_eq!(notes(&spec).len(), 2);
        assert!(!assign_names(&mut spec, &declared).expect("replicated"));
    }

    #[test]
    fn long_paths_get_valid_and_distinct_names() {
        let mut spec = service();
        let declared = ["a", "b"].map(|last| format!("/{}/{last}", "é ".repeat(50)));
        assign_names(&mut spec, &declared).expect("replicated");
        assert_ne!(spec.volumes[0].source, spec.volumes[1].source);
        let slot = limits::MAX_REPLICAS.to_string();
        let name = spec.volumes[0].source.replace(SLOT_PLACEHOLDER, &slot);
        assert!(selector::validate_new_file_name(&name).is_ok(), "{name}");
    }

    #[test]
    fn global_service_with_an_anonymous_volume_is_rejected() {
        let mut spec = ServiceSpec {
            global: true,
            ..service()
        };
        spec.volumes.push(VolumeMount {
            path: "/tmp".into(),
            ..VolumeMount::default()
        });
        assert!(!assign_names(&mut spec, &[]).expect("/tmp is disposable"));
        let error = assign_names(&mut spec, &["/data".into()]).expect_err("global");
        assert!(error.help().contains("tmpfs"));
    }
}
