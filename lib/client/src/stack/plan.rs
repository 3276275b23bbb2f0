//! Finds out what a deployment would change, without changing anything.

use std::fmt;
use std::path::Path;
use std::str::FromStr;
use std::time::Duration;

use bulkhead_proto::object::{StateObject as _, current_spec};
use bulkhead_proto::stack_name::stored_image_name;
use bulkhead_proto::wire::Service;
use bulkhead_proto::{Digest, limits};
use serde::{Serialize, Serializer};
use tokio::time::{Instant, sleep};

use super::{
    LoadedStack, LocalVolume, ObjectChange, PullPolicy, ServiceAction, ServiceChange, conflicts, storage,
};
use crate::connection::ApiConnection;
use crate::image::{self, ResolvedImage};
use crate::service::signing::ServiceDefinitionSigner;
use crate::{Client, ClientError, Code, Frontend, text};

/// The size of the hash in a [`PlanId`].
const IMAGES_HASH_BYTES: usize = 16;
/// Interval at which a plan checks whether the leader still monitors the previous deployment.
const MONITORING_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The options of a plan, and of the deployment that applies it.
#[derive(Debug, Clone, Default)]
pub struct PlanOptions {
    /// Whether services that are no longer in the stack file are removed.
    pub prune: bool,
    /// The pull policy that overrides those in the stack file.
    pub pull: Option<PullPolicy>,
    /// What a deployment does about changes since the plan.
    pub mode: PlanMode,
}

/// What a deployment does about changes since its plan.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum PlanMode {
    /// The plan resolves each tag to a digest. The deployment fails if the stack has changed or a tag has moved since.
    #[default]
    Exact,
    /// Like `Exact`, and planning already fails if that has happened since the earlier plan with this ID.
    Reviewed(PlanId),
    /// The plan asks no registry and lists no pulled images. The deployment takes the images that the tags have then, and
    /// overwrites other changes to the stack.
    Latest,
}

/// The state that a plan is based on: a Raft log index, and a hash of the digests of the images that it does not build.
///
/// Its text form is `INDEX-HASH`. A bare `INDEX` stands for the images that the cluster has held unchanged since then.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PlanId {
    index: u64,
    images_hash: Option<String>,
}

impl fmt::Display for PlanId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.index)?;
        self.images_hash.iter().try_for_each(|hash| write!(f, "-{hash}"))
    }
}

impl FromStr for PlanId {
    type Err = InvalidPlanId;

    fn from_str(text: &str) -> Result<Self, InvalidPlanId> {
        let (index, hash) = text
            .split_once('-')
            .map_or((text, None), |(index, hash)| (index, Some(hash)));
        let is_hash = |hash: &str| {
            hash.len() == 2 * IMAGES_HASH_BYTES && hash.bytes().all(|byte| byte.is_ascii_hexdigit())
        };
        match index.parse() {
            Ok(index @ 1..) if hash.is_none_or(is_hash) => Ok(Self {
                index,
                images_hash: hash.map(str::to_ascii_lowercase),
            }),
            _ => Err(InvalidPlanId),
        }
    }
}

impl Serialize for PlanId {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

/// The error for a text that is not a [`PlanId`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("expected the whole value that 'bulkhead stack plan' prints")]
pub struct InvalidPlanId;

/// Where an image of the stack comes from.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(tag = "action", rename_all = "snake_case")]
pub enum ImageAction {
    /// The cluster has the image.
    Keep,
    /// The image is pulled, because the cluster does not have it.
    Pull,
    /// The image is pulled again, because its tag has moved.
    Update,
    /// The image is built on this machine from the directory `context`. The build may read `secrets`.
    Build { context: String, secrets: Vec<String> },
    /// The image holds the local files of `service`, which the cluster does not have yet.
    Upload { service: String },
}

/// An image that a deployment needs.
#[derive(Debug, Clone, Serialize)]
pub struct PlannedImage {
    /// The image's name.
    pub name: String,
    /// The digest as `sha256:HEX`. It is `None` for a build, and for a missing image whose registry has failed.
    pub digest: Option<String>,
    /// Where the image comes from.
    #[serde(flatten)]
    pub action: ImageAction,
}

/// What a deployment would change. [`Client::deploy`] applies it. The public fields only describe it.
///
/// A plan holds the stack's files and secrets as they were read, but its serialized form has neither. Builds and the
/// directories that fill new volumes are read by the deployment.
#[derive(Debug, Serialize)]
pub struct Plan {
    /// The stack's name.
    pub stack: String,
    /// The value for [`PlanMode::Reviewed`] and `--if-index`, or `None` with [`PlanMode::Latest`].
    pub id: Option<PlanId>,
    /// Whether anything would change. A build counts as a change, because its result is unknown.
    pub has_changes: bool,
    /// Whether a current node could run each changed service. A deployment does not require that.
    pub is_placeable: bool,
    /// The local files that the stack reads. A path in the stack's directory starts with `./`.
    pub files: Vec<String>,
    /// The local directories that the stack reads, in the same form.
    pub directories: Vec<String>,
    /// The names of the environment variables that the stack reads.
    pub variables: Vec<String>,
    /// The volumes that store the data of local directories.
    pub volumes: Vec<LocalVolume>,
    /// The stack's images.
    pub images: Vec<PlannedImage>,
    /// The changes to objects other than services.
    pub objects: Vec<ObjectChange>,
    /// The changes to services.
    pub services: Vec<ServiceChange>,
    #[serde(skip)]
    pub(super) steps: Box<PlanSteps>,
}

/// The inputs of the deployment that applies a plan.
#[derive(Debug)]
pub(super) struct PlanSteps {
    pub(super) stack: LoadedStack,
    pub(super) options: PlanOptions,
    pub(super) volumes: Vec<LocalVolume>,
    pub(super) pulls: Vec<PlannedPull>,
    pub(super) signer: Option<Box<ServiceDefinitionSigner>>,
}

/// An image that is not built, with its pull policy.
#[derive(Debug)]
pub(super) struct PlannedPull {
    pub(super) name: String,
    pub(super) policy: Option<PullPolicy>,
    /// The image that the plan has found, or `None` with [`PlanMode::Latest`].
    pub(super) planned: Option<ResolvedImage>,
}

impl PlannedPull {
    fn describe(&self) -> Option<PlannedImage> {
        let planned = self.planned.as_ref()?;
        let digest = planned.identity().map(|(_, digest)| digest);
        Some(PlannedImage {
            name: self.name.clone(),
            digest: digest.map(image::digest),
            action: match &planned.stored {
                None => ImageAction::Pull,
                Some(stored) if digest == Some(&stored.manifest_digest) => ImageAction::Keep,
                Some(_) => ImageAction::Update,
            },
        })
    }

    /// Returns whether the image is one that the cluster has held unchanged since `index`.
    fn is_stored_since(&self, index: u64) -> bool {
        let meta = self
            .planned
            .as_ref()
            .and_then(|planned| planned.stored.as_ref()?.meta.as_ref());
        meta.is_some_and(|meta| meta.version <= index)
            && self
                .describe()
                .is_some_and(|image| image.action == ImageAction::Keep)
    }
}

impl Client {
    /// Checks a stack, and returns what deploying it would change. Changes and builds nothing.
    ///
    /// # Errors
    /// If the stack cannot be deployed, reports an [`Event::Problem`](crate::Event::Problem) for each reason, and fails with
    /// the code that summarizes them. Fails with [`Code::Conflict`] if a [`PlanMode::Reviewed`] plan is out of date. Fails with
    /// [`Code::OtherOwner`] if the options name no stack, and the files name one that is in use by another project.
    /// Fails with [`Code::Invalid`] if a local edit conflicts with what a task has written to a volume.
    pub async fn plan(
        &mut self,
        stack: LoadedStack,
        options: PlanOptions,
        frontend: &mut dyn Frontend,
    ) -> Result<Plan, ClientError> {
        let mut steps = Box::new(PlanSteps {
            stack,
            options,
            volumes: Vec::new(),
            pulls: Vec::new(),
            signer: None,
        });
        let PlanSteps {
            stack,
            options,
            volumes,
            pulls,
            signer,
        } = &mut *steps;
        let connection = &mut self.connection;
        if let PlanMode::Reviewed(reviewed) = &options.mode {
            stack.if_index = reviewed.index;
        }
        Box::pin(stack.apply_pins(connection)).await?;
        let uploads = Box::pin(stack.volume_uploads()).await?;
        let mut response = Box::pin(stack.check(frontend, connection, options)).await?;
        Box::pin(stack.check_project(connection, &self.config)).await?;
        *volumes = storage::find_local_volumes(connection, stack).await?;
        stack.seed_ledgers = conflicts::seed_ledgers(&uploads, volumes);
        let is_exact = options.mode != PlanMode::Latest;
        for (name, policy) in stack.images_to_pull(options) {
            let mut planned = None;
            if is_exact {
                planned =
                    Some(Box::pin(image::preview(frontend, connection, &stack.name, &name, policy)).await?);
            }
            pulls.push(PlannedPull {
                name,
                policy,
                planned,
            });
        }
        if let PlanMode::Reviewed(reviewed) = &options.mode
            && !reviewed.covers(pulls)
        {
            return Err(image_conflict(
                format!("stack {}", stack.name),
                "its images are not those of the plan",
            ));
        }
        let is_outdated = options.mode == PlanMode::Exact
            && Box::pin(wait_until_final(connection, &stack.name)).await? > response.index;
        if stack.set_moved_digests(pulls) || is_outdated {
            response = stack.send_deploy(connection, options, true).await?;
        }
        response = Box::pin(stack.plan_anonymous_volumes(connection, options, response)).await?;
        let id = is_exact.then(|| PlanId::new(response.index, pulls));
        stack.if_index = id.as_ref().map_or(0, |id| id.index);
        *signer = ServiceDefinitionSigner::open(self).await?;
        let signs_definitions = signer.as_ref().is_some_and(|signer| signer.signs_definitions());
        let services = Box::pin(ServiceChange::all(
            &mut self.connection,
            &response,
            signs_definitions,
        ))
        .await?;
        Box::pin(conflicts::check(
            &mut self.connection,
            &uploads,
            volumes,
            &services,
        ))
        .await?;
        let (directories, files) = stack.paths_read();
        Ok(Plan {
            stack: stack.name.clone(),
            id,
            has_changes: !stack.builds().is_empty()
                || !response.object_changes.is_empty()
                || services.iter().any(|change| change.action != ServiceAction::Keep),
            is_placeable: services
                .iter()
                .flat_map(|change| &change.placement)
                .all(|placement| placement.schedulable_when_empty),
            files,
            directories,
            variables: stack.variables.names_read().into_iter().collect(),
            volumes: volumes.clone(),
            images: pulls
                .iter()
                .filter_map(PlannedPull::describe)
                .chain(stack.local_images())
                .collect(),
            objects: response.object_changes.iter().map(ObjectChange::of).collect(),
            services,
            steps,
        })
    }
}

impl PlanId {
    fn new(index: u64, pulls: &[PlannedPull]) -> Self {
        let images = pulls.iter().filter_map(PlannedPull::describe);
        let digests = Vec::from_iter(images.map(|image| (image.name, image.digest)));
        let hash = Digest::of(serde_json::json!(digests).to_string().as_bytes());
        Self {
            index,
            images_hash: Some(text::hex(&hash.as_bytes()[..IMAGES_HASH_BYTES])),
        }
    }

    /// Returns whether the plan with this ID had the images of `pulls`.
    fn covers(&self, pulls: &[PlannedPull]) -> bool {
        match self.images_hash {
            Some(_) => *self == Self::new(self.index, pulls),
            None => pulls.iter().all(|pull| pull.is_stored_since(self.index)),
        }
    }
}

/// Returns the error for an image that differs from the planned one.
pub(super) fn image_conflict(subject: String, reason: &str) -> ClientError {
    let help =
        "a tag may have moved since the plan; review a new plan, and deploy that; the stack was not changed";
    ClientError::new(Code::Conflict, subject, reason, help)
}

impl LoadedStack {
    /// Gives each service whose tag has moved, or whose image will be pulled by its digest, that digest for a dry run.
    /// Returns whether there is such a service.
    fn set_moved_digests(&mut self, pulls: &[PlannedPull]) -> bool {
        let mut has_moved = false;
        for pull in pulls {
            let is_moved = pull.describe().is_some_and(|image| {
                image.action == ImageAction::Update
                    || (image.action == ImageAction::Pull && image.name.contains('@'))
            });
            if is_moved && let Some((_, digest)) = pull.planned.as_ref().and_then(ResolvedImage::identity) {
                let users = self
                    .specs
                    .services
                    .iter_mut()
                    .filter(|spec| spec.image_name == pull.name);
                users.for_each(|spec| spec.image_digest = digest.to_vec());
                has_moved = true;
            }
        }
        has_moved
    }

    /// Returns the images that come from this machine: the builds, and the local files that the cluster does not have.
    fn local_images(&self) -> impl Iterator<Item = PlannedImage> {
        let builds = self.builds().into_iter().map(|(name, build)| PlannedImage {
            name: name.to_owned(),
            digest: None,
            action: ImageAction::Build {
                context: build.context.to_string(),
                secrets: build.secrets.iter().map(|secret| secret.source.clone()).collect(),
            },
        });
        builds.chain(self.missing_uploads.iter().map(|upload| PlannedImage {
            name: stored_image_name(&self.name, &upload.name),
            digest: Some(upload.image.manifest.to_string()),
            action: ImageAction::Upload {
                service: self.specs.services[upload.service].name.clone(),
            },
        }))
    }

    /// Returns the local directories and the local files that the stack has read.
    fn paths_read(&self) -> (Vec<String>, Vec<String>) {
        let directory = self.directory.canonicalize().unwrap_or_default();
        let (mut directories, mut files) = (Vec::new(), Vec::new());
        for path in self.application.file_access.paths_read() {
            let shown = match path.strip_prefix(&directory) {
                Ok(relative) => Path::new(".").join(relative),
                Err(_) => path.clone(),
            };
            let list = if path.is_dir() {
                &mut directories
            } else {
                &mut files
            };
            list.push(shown.to_string_lossy().into_owned());
        }
        (directories, files)
    }
}

/// Waits while the leader monitors a finished update or deployment of `stack`, because its result would invalidate a plan.
/// Returns the index of the last change to the stack's services.
async fn wait_until_final(connection: &mut ApiConnection, stack: &str) -> Result<u64, ClientError> {
    let deadline = Instant::now() + 2 * limits::UPDATE_MONITOR;
    loop {
        let mut services: Vec<Service> = connection.all().await?;
        services.retain(|service| {
            !service.removing && current_spec(service).is_some_and(|spec| spec.stack == stack)
        });
        let is_monitored = services.iter().any(|service| {
            service.is_monitored_after_update()
                || service.revisions.iter().any(|part| part.monitored_until != 0)
        });
        if !is_monitored || deadline <= Instant::now() {
            return Ok(services.iter().map(Service::version).max().unwrap_or(0));
        }
        sleep(MONITORING_POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plan_id_round_trips_and_a_truncated_one_is_rejected() {
        let id = PlanId::new(31, &[]).to_string();
        for valid in [&id, "31"] {
            assert_eq!(
                valid.parse::<PlanId>().map(|id| id.to_string()).as_deref(),
                Ok(valid)
            );
        }
        for invalid in ["", "0", "x", "31-", &id[..id.len() - 1]] {
            assert_eq!(invalid.parse::<PlanId>(), Err(InvalidPlanId), "{invalid}");
        }
    }
}
