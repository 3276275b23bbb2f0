//! Signs the images and service definitions of a stack before it is deployed.

use std::collections::BTreeMap;

use bulkhead_proto::Digest;
use bulkhead_proto::mount::SLOT_PLACEHOLDER;
use bulkhead_proto::wire::{Service, ServiceSpec, StackProblem, StackVolume};

use super::{LoadedStack, LocalVolume};
use crate::Frontend;
use crate::connection::ApiConnection;
use crate::error::{ClientError, Code};
use crate::service::signing::{LocallyComputedDigests, ServiceDefinitionSigner};
use crate::{service, volume};

impl LoadedStack {
    /// Pins each service of the stack to its image's digest, and signs the images and service definitions
    /// that are not signed yet, the archives that will fill new volumes, and the replication of volumes.
    pub(super) async fn sign(
        &mut self,
        frontend: &mut dyn Frontend,
        connection: &mut ApiConnection,
        mut signer: Box<ServiceDefinitionSigner>,
        volumes: &[LocalVolume],
    ) -> Result<(), ClientError> {
        let deployed: Vec<ServiceSpec> = connection
            .all::<Service>()
            .await?
            .iter()
            .map(service::newest)
            .collect();
        let configs = self.values.configs.iter();
        let configs: BTreeMap<String, Digest> = configs
            .map(|config| (config.name.clone(), Digest::of(&config.value)))
            .collect();
        for (number, spec) in self.specs.services.iter_mut().enumerate() {
            let staged = self
                .staged_images
                .get(spec.image_name.trim_end_matches(":latest"));
            if let Some(staged) = staged {
                spec.image_id.clone_from(&staged.id);
            }
            // A stack file stores only templates as configs.
            for reference in spec
                .configs
                .iter_mut()
                .filter(|reference| configs.contains_key(&reference.name))
            {
                reference.template = true;
            }
            let known = LocallyComputedDigests {
                built_image: staged.and_then(|staged| staged.local_digest),
                pinned_image: self.pinned_digests.get(&spec.image_name).copied(),
                files: self.files_digests.get(&number).copied(),
                configs: configs.clone(),
                current_configs: None,
            };
            let current = deployed.iter().find(|current| current.name == spec.name);
            Box::pin(signer.prepare(spec, current, &known)).await?;
        }
        for local in volumes {
            if signer.signs_definitions() && local.needs_copy() {
                let archive = volume::hash_directory(self.seed_source(&local.name, &local.path)).await?;
                signer.add_volume_archive(&self.name, &local.name, archive);
                self.archive_digests.insert(local.name.clone(), archive.digest);
            }
        }
        for (name, count) in declared_copies(&self.specs.volumes, &self.specs.services) {
            if count > 1 {
                signer.add_replication(&name);
            }
        }
        signer.sign(frontend, &self.name).await
    }
}

/// Returns the number of copies of each mounted volume that declares one. A volume for each replica has one name for each slot.
pub(super) fn declared_copies(volumes: &[StackVolume], services: &[ServiceSpec]) -> BTreeMap<String, u32> {
    let mut names = BTreeMap::new();
    for volume in volumes.iter().filter(|volume| volume.replicas > 0) {
        let users = services
            .iter()
            .filter(|spec| spec.volumes.iter().any(|mount| mount.source == volume.name));
        let slots = users.map(|spec| spec.replicas.max(1)).fold(0, u32::max);
        names.extend((1..=slots).map(|slot| {
            (
                volume.name.replace(SLOT_PLACEHOLDER, &slot.to_string()),
                volume.replicas,
            )
        }));
    }
    names
}

/// Returns whether a problem that a dry run has found is only a missing signature, which the real deployment
/// will add.
pub(super) fn is_missing_signature(problem: &StackProblem) -> bool {
    Code::parse(&problem.code) == Some(Code::NotSigned)
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::VolumeMount;

    use super::*;

    #[test]
    fn copies_are_declared_for_each_slot_and_only_if_the_file_gives_a_number() {
        let volumes = [
            ("unmounted", 2),
            ("logs", 1),
            ("files", 0),
            ("db-{{.Task.Slot}}", 2),
        ]
        .map(|(name, replicas)| StackVolume {
            name: name.into(),
            size_bytes: 1,
            replicas,
        });
        let service = ServiceSpec {
            replicas: 2,
            volumes: Vec::from_iter(volumes[1..].iter().map(|volume| VolumeMount {
                source: volume.name.clone(),
                ..VolumeMount::default()
            })),
            ..ServiceSpec::default()
        };
        assert_eq!(
            Vec::from_iter(declared_copies(&volumes, &[service])),
            [("db-1", 2), ("db-2", 2), ("logs", 1)].map(|(name, count)| (name.to_owned(), count))
        );
    }
}
