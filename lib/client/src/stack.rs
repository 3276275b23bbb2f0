//! Plans and deploys stacks: [`LoadedStack::read`], [`Client::plan`](crate::Client::plan),
//! [`Client::deploy`](crate::Client::deploy) and [`Client::wait`](crate::Client::wait).

mod anonymous;
mod build;
mod change;
mod conflicts;
mod deploy;
mod inputs;
mod pins;
mod plan;
mod ports;
mod problems;
mod project;
mod revisions;
mod signing;
mod storage;
mod uploads;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::PathBuf;

pub use bulkhead_compose::LoadOptions;
pub use bulkhead_compose::value::pull_policy::PullPolicy;
use bulkhead_compose::{ComposeApplication, ComposeError, InterpolationVariables, StackServiceSpecs};
use bulkhead_layer::local::LedgerState;
use bulkhead_proto::feature::GatedFeature;
use bulkhead_proto::wire::{DeployStackRequest, DeployStackResponse, Image};
use bulkhead_proto::{Digest, limits};
use prost::Message as _;
use tempfile::SpooledTempFile;

use crate::connection::{ApiConnection, Control};
use crate::{ClientError, Code, image, text};
pub use change::{ObjectAction, ObjectChange, Placement, ServiceAction, ServiceChange};
pub use conflicts::check_service_rollback;
pub use deploy::Deployment;
pub use pins::PinnedImages;
pub use plan::{ImageAction, InvalidPlanId, Plan, PlanId, PlanMode, PlanOptions, PlannedImage};
pub use revisions::{Revision, RevisionResult};
pub use storage::LocalVolume;

/// A stack whose files have been read. It holds the values of its secrets.
pub struct LoadedStack {
    name: String,
    application: ComposeApplication,
    /// The stack file's name, as errors and warnings show it.
    file: String,
    directory: PathBuf,
    variables: InterpolationVariables,
    specs: StackServiceSpecs,
    /// For each service, the layer with its local files, if it has any.
    layers: Vec<Result<Option<SpooledTempFile>, ComposeError>>,
    values: inputs::SecretAndConfigValues,
    /// The layers that the cluster does not have yet.
    missing_uploads: Vec<uploads::PendingFileUpload>,
    /// The layers for which the cluster has an image, with that image.
    stored_uploads: Vec<(Image, uploads::PendingFileUpload)>,
    /// The manifest digest of the image that holds each service's uploaded local files, by the service's
    /// index in the stack.
    files_digests: BTreeMap<usize, Digest>,
    /// The images that were uploaded for this deployment and have no name yet, by their future name without
    /// the default tag.
    staged_images: BTreeMap<String, StagedImage>,
    /// The digests that the lock file pins for images that are used under their tag, by the image's name.
    pinned_digests: BTreeMap<String, Digest>,
    /// The names in `pinned_digests` whose tag has moved to another image.
    superseded_pins: BTreeSet<String>,
    /// The digests of the signed archives that fill new volumes, by the volume's name.
    archive_digests: BTreeMap<String, Digest>,
    /// The ledgers with which new volumes start, by the volume's name.
    seed_ledgers: BTreeMap<String, LedgerState>,
    /// The index after which a change to the stack makes a deployment fail; 0 makes it unconditional.
    if_index: u64,
}

/// An image that was uploaded to the cluster without a name. The deployment's transaction assigns the name.
struct StagedImage {
    id: Vec<u8>,
    /// The image's digest, if the image comes from this machine.
    local_digest: Option<Digest>,
}

impl LoadedStack {
    /// Reads a stack. Errors in its files are kept for [`Self::validate`] and [`Client::plan`](crate::Client::plan).
    /// [`ClientConfig::load_options`](crate::ClientConfig::load_options) returns the options to start from.
    pub fn read(options: &LoadOptions) -> Self {
        let (application, variables) = bulkhead_compose::load(options);
        let directory = application.directory.clone();
        let layer = |service| bulkhead_compose::build_layer(&application, service, &variables);
        let layers = application.services.iter().map(layer).collect();
        let file = application.files.first().unwrap_or(&directory);
        Self {
            name: application.name.clone(),
            file: file.display().to_string(),
            specs: bulkhead_compose::build_specs(&application.name, &application),
            values: inputs::SecretAndConfigValues::read(&application, &variables),
            missing_uploads: Vec::new(),
            stored_uploads: Vec::new(),
            files_digests: BTreeMap::new(),
            staged_images: BTreeMap::new(),
            pinned_digests: BTreeMap::new(),
            superseded_pins: BTreeSet::new(),
            archive_digests: BTreeMap::new(),
            seed_ledgers: BTreeMap::new(),
            if_index: 0,
            application,
            directory,
            variables,
            layers,
        }
    }

    /// Returns the stack's name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the name of the main stack file, as errors and warnings show it.
    pub fn file(&self) -> &str {
        &self.file
    }

    /// Returns the stack's images that are pulled rather than built, with their pull policies. A policy in
    /// `wanted` overrides the policies in the stack file.
    fn images_to_pull(&self, wanted: &PlanOptions) -> BTreeSet<(String, Option<PullPolicy>)> {
        let services = self.specs.services.iter().zip(&self.application.services);
        services
            .filter(|(spec, _)| !self.is_built(&spec.image_name))
            .filter(|(spec, _)| !self.superseded_pins.contains(&spec.image_name))
            .map(|(spec, service)| (spec.image_name.clone(), wanted.pull.or(service.pull_policy)))
            .collect()
    }

    async fn send_deploy(
        &self,
        connection: &mut ApiConnection,
        wanted: &PlanOptions,
        dry_run: bool,
    ) -> Result<DeployStackResponse, ClientError> {
        let request = DeployStackRequest {
            request_id: text::new_id().to_vec(),
            stack: self.name.clone(),
            services: self.specs.services.clone(),
            prune: wanted.prune,
            if_index: self.if_index,
            dry_run,
            rollback_to: 0,
            secrets: self.values.secrets.clone(),
            configs: self.values.configs.clone(),
            volumes: self.specs.volumes.clone(),
            staged_image_ids: self
                .staged_images
                .values()
                .map(|image| image.id.clone())
                .collect(),
        };
        let subject = format!("stack {}", self.name);
        if request.encoded_len() > limits::MAX_MESSAGE_BYTES {
            let reason = format!(
                "its services, secrets and configs exceed {} bytes",
                limits::MAX_MESSAGE_BYTES
            );
            let help = "store large values with 'bulkhead secret create' or 'bulkhead config create', and declare \
                them with 'external: true'";
            return Err(ClientError::new(Code::OverLimit, subject, reason, help));
        }
        if !request.volumes.is_empty() {
            Box::pin(connection.require_feature(GatedFeature::DiskLimits, &subject)).await?;
        }
        if request.volumes.iter().any(|volume| volume.replicas > 1) {
            Box::pin(connection.require_feature(GatedFeature::ReplicatedVolumes, &subject)).await?;
        }
        crate::service::require_features(connection, &request.services, &subject).await?;
        connection.change(&subject, request, Control::deploy_stack).await
    }

    /// Returns the destination for uploading an image of this stack. The image gets the name `name` only when
    /// the deployment commits.
    fn staged_image<'a>(&'a self, name: &'a str) -> image::ImageDestination<'a> {
        image::ImageDestination {
            stack: &self.name,
            name,
            is_staged: true,
        }
    }
}

impl fmt::Debug for LoadedStack {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "LoadedStack({})", self.name)
    }
}

fn count(count: usize, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}
