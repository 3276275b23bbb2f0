//! Signs the images and service definitions of a stack before it is deployed.

use std::collections::BTreeMap;

use bulkhead_proto::Digest;
use bulkhead_proto::wire::{Service, ServiceSpec, StackProblem};

use super::LoadedStack;
use crate::Frontend;
use crate::connection::ApiConnection;
use crate::error::{ClientError, Code};
use crate::service;
use crate::service::signing::{LocallyComputedDigests, ServiceDefinitionSigner};

impl LoadedStack {
    /// Pins each service of the stack to its image's digest, and signs the images and service definitions
    /// that are not signed yet.
    pub(super) async fn sign(
        &mut self,
        frontend: &mut dyn Frontend,
        connection: &mut ApiConnection,
        mut signer: Box<ServiceDefinitionSigner>,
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
                signer.staged_image_ids.insert(staged.id.clone());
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
                image: staged.and_then(|staged| staged.local_digest),
                files: self.files_digests.get(&number).copied(),
                configs: configs.clone(),
            };
            let current = deployed.iter().find(|current| current.name == spec.name);
            Box::pin(signer.prepare(spec, current, &known)).await?;
        }
        signer.sign(frontend, &self.name).await
    }
}

/// Returns whether a problem that a dry run has found is only a missing signature, which the real deployment
/// will add.
pub(super) fn is_missing_signature(problem: &StackProblem) -> bool {
    Code::parse(&problem.code) == Some(Code::NotSigned)
}
