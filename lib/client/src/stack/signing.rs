//! Signs the images and service definitions of a stack before it is deployed.

use std::collections::BTreeMap;

use bulkhead_proto::Digest;
use bulkhead_proto::wire::{Service, ServiceSpec, StackProblem};

use super::{LoadedStack, LocalVolume};
use crate::Frontend;
use crate::connection::ApiConnection;
use crate::error::{ClientError, Code};
use crate::service::signing::{LocallyComputedDigests, ServiceDefinitionSigner};
use crate::{service, volume};

impl LoadedStack {
    /// Pins each service of the stack to its image's digest, and signs the images and service definitions
    /// that are not signed yet, and the archives that will fill new volumes.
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
        signer.sign(frontend, &self.name).await
    }
}

/// Returns whether a problem that a dry run has found is only a missing signature, which the real deployment
/// will add.
pub(super) fn is_missing_signature(problem: &StackProblem) -> bool {
    Code::parse(&problem.code) == Some(Code::NotSigned)
}
