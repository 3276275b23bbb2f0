//! Plans the objects that a deployment stores along with its services: secrets, configs, networks, volumes and the
//! names of images.

use std::collections::{BTreeMap, BTreeSet};

use bulkhead_proto::feature::GatedFeature;
use bulkhead_proto::permission::UserAccess;
use bulkhead_proto::wire::change::Change as Step;
use bulkhead_proto::wire::object::Object as Any;
use bulkhead_proto::wire::{
    Config, CreateConfigRequest, CreateSecretRequest, DeployStackRequest, Image, Kind, Network, ObjectAction,
    Secret, Service, StackObjectChange, StackValue, StackVolume, Transaction, Volume, VolumeMove,
};
use bulkhead_proto::{Code, stack_name};
use bulkhead_raft::state::{FEATURE_VERSION, ObjectKey, State, unchanged};
use prost::Message as _;
use tonic::Status;

use super::super::services::ServiceSpecResolutionContext;
use super::super::{configs, networks, secrets};
use super::DeployContext;
use crate::api::control::change::{PlannedTransaction, cluster, rejected};
use crate::api::control::object::{StateObject, id_text};
use crate::api::control::storage::replicas;
use crate::api::control::storage::volumes::check_size;
use crate::api::control::{check, ids, images};
use crate::auth::visibility;
use crate::controllers::scheduler::SLOT_PLACEHOLDER;
use crate::keys::key_ring::KeyRing;
use crate::ownership;
use crate::plan::written;
use crate::queries;
use crate::stack_limits::desired_spec;
use crate::status_error::{about, internal};
use crate::volumes::{NewVolumeEncryptionKey, growth};

/// Maximum number of objects other than services that one deployment stores.
const MAX_STACK_OBJECTS: usize = 1_024;

/// The planned changes to the objects of a stack other than its services.
pub(super) struct PlannedStackObjects<'a> {
    /// The part of the cluster state that the caller may read, with these changes applied. The references in
    /// the stack's services are resolved against it.
    pub(super) state: State,
    pub(super) plan: PlannedTransaction,
    /// A description of each change, for the response.
    pub(super) changes: Vec<StackObjectChange>,
    request: &'a DeployStackRequest,
    access: &'a UserAccess,
}

/// Plans the secrets, configs, networks, volumes and image tags of a stack deployment. In a dry run, errors
/// are collected in the context `with`.
pub(super) fn plan<'a>(
    state: &State,
    request: &'a DeployStackRequest,
    context: &DeployContext<'a>,
    with: &ServiceSpecResolutionContext,
) -> Result<PlannedStackObjects<'a>, Status> {
    let (networks, mut volumes) = (missing_networks(state, request), missing_volumes(state, request));
    let declared = declared_volumes(state, request);
    volumes.extend(declared.keys().map(String::as_str));
    let listed = request.secrets.len() + request.configs.len() + request.staged_image_ids.len();
    if listed + networks.len() + volumes.len().max(request.volumes.len()) > MAX_STACK_OBJECTS {
        let why = format!("a deployment can store at most {MAX_STACK_OBJECTS} objects besides its services");
        return Err(check::over_limit("stack", &why));
    }
    check_unique("secrets", &request.secrets)?;
    check_unique("configs", &request.configs)?;
    let mut objects = PlannedStackObjects {
        state: state.clone(),
        plan: PlannedTransaction::default(),
        changes: Vec::new(),
        request,
        access: context.access,
    };
    for secret in &request.secrets {
        let create_request = CreateSecretRequest {
            secret_id: objects.new_id(Kind::Secret, &secret.name),
            name: secret.name.clone(),
            labels: secret.labels.clone(),
            stack: request.stack.clone(),
            replace: true,
            ..CreateSecretRequest::default()
        };
        let step = secrets::create(&objects.state, &create_request, &secret.value, context.ring);
        with.collect(objects.add::<Secret>(&secret.name, step.map(mark_as_from_stack_file)))?;
    }
    for config in &request.configs {
        let create_request = CreateConfigRequest {
            config_id: objects.new_id(Kind::Config, &config.name),
            name: config.name.clone(),
            value: config.value.clone(),
            labels: config.labels.clone(),
            template: config.template,
            stack: request.stack.clone(),
            replace: true,
            ..CreateConfigRequest::default()
        };
        let step = configs::create(&objects.state, &create_request);
        with.collect(objects.add::<Config>(&config.name, step.map(mark_as_from_stack_file)))?;
    }
    with.collect(objects.keep_external_values(state))?;
    for name in networks {
        let network = Network {
            id: objects.new_id(Kind::Network, name),
            name: name.to_owned(),
            stack: request.stack.clone(),
            ..Network::default()
        };
        let step = networks::check_deployed_name(&request.stack, name)
            .map(|()| PlannedTransaction::about(&network.id).create(network));
        with.collect(objects.add::<Network>(name, step))?;
    }
    if request
        .volumes
        .iter()
        .any(|volume| volume.name.contains(SLOT_PLACEHOLDER))
    {
        let required = GatedFeature::VolumeSizes.require(queries::feature_version(state));
        with.collect(required.map_err(Status::from))?;
    }
    for name in volumes {
        let volume = Volume {
            size_bytes: declared.get(name).map_or(0, |volume| volume.size_bytes),
            replicas: declared.get(name).map_or(0, |volume| volume.replicas),
            id: objects.new_id(Kind::Volume, name),
            name: name.to_owned(),
            stack: request.stack.clone(),
            ..Volume::default()
        };
        let step = plan_volume(&objects.state, volume, context.ring, context.now_ms);
        with.collect(objects.add::<Volume>(name, step))?;
    }
    for id in &request.staged_image_ids {
        with.collect(objects.name_image(id, context.now_ms))?;
    }
    Ok(objects)
}

impl PlannedStackObjects<'_> {
    fn new_id(&self, kind: Kind, name: &str) -> Vec<u8> {
        ids::derive(&self.state, &self.request.request_id, kind, name).to_vec()
    }

    /// Adds `step`, the changes that store the object `name`, to the deployment. Fails if the caller may not
    /// make these changes, or if the state machine would reject them.
    fn add<T: StateObject>(
        &mut self,
        name: &str,
        step: Result<PlannedTransaction, Status>,
    ) -> Result<(), Status> {
        let old = self.state.named::<T>(name).cloned();
        let with_subject = |status: Status| about(&format!("{} {name:.100}", T::ABOUT.noun), &status);
        let step = step.map_err(with_subject)?;
        if step.changes.is_empty() {
            // The leader deletes an unused object, and the services are about to use this one.
            self.plan.preconditions.extend(old.iter().map(unchanged));
            return Ok(());
        }
        let mut change = StackObjectChange {
            kind: T::KIND.into(),
            name: name.to_owned(),
            ..StackObjectChange::default()
        };
        change.set_action(match &old {
            None => ObjectAction::Create,
            Some(old) if old.id() == step.id => ObjectAction::Update,
            Some(_) => ObjectAction::Replace,
        });
        if let Some(new) = written::<Volume>(&step.changes).next() {
            let stored = self.state.named::<Volume>(name);
            if new.growth.is_some() || stored.is_none_or(|stored| stored.size_bytes != new.size_bytes) {
                change.size_bytes = new.size_bytes;
            }
            let is_retried = stored.is_some_and(|stored| stored.replication_error != new.replication_error);
            if is_retried || stored.map_or(0, |stored| stored.replicas) != new.replicas {
                change.replicas = new.replicas.max(1);
            }
        }
        self.apply(step).map_err(with_subject)?;
        // A service follows a replaced secret or config, but stays pinned to its image.
        if change.action() == ObjectAction::Replace && T::KIND != Kind::Image {
            self.list_restarts(old.and_then(|old| old.key()), &mut change);
        }
        self.changes.push(change);
        Ok(())
    }

    /// Applies the changes in `step` to the deployment's working copy of the cluster state, and appends them
    /// to the plan.
    fn apply(&mut self, step: PlannedTransaction) -> Result<(), Status> {
        ownership::check_changes(&self.state, self.access, &step.changes)?;
        let transaction = Transaction {
            feature_version: FEATURE_VERSION,
            changes: step.changes,
            ..Transaction::default()
        };
        let mut state = self.state.unrestricted().clone();
        let applied = state.apply(state.index() + 1, 0, &transaction.encode_to_vec());
        let applied = applied.map_err(|error| internal("cannot plan the deployment", &error))?;
        if let Some(rejection) = &applied.outcome.rejection {
            return Err(rejected(&self.state, rejection));
        }
        self.state = visibility::view(state, self.access);
        self.plan.preconditions.extend(step.preconditions);
        self.plan.changes.extend(transaction.changes);
        Ok(())
    }

    /// Adds to `change` the services that will restart because the secret or config `replaced` gets a new
    /// value. Services in the deployment itself are omitted.
    fn list_restarts(&self, replaced: Option<ObjectKey>, change: &mut StackObjectChange) {
        let Some(replaced) = replaced else { return };
        for service in self.state.unrestricted().users::<Service>(replaced) {
            let Some(spec) = desired_spec(service) else {
                continue;
            };
            let is_requested = self
                .request
                .services
                .iter()
                .any(|requested| requested.name == spec.name);
            let keeps_value = replaced.kind() == Kind::Config && !spec.definition.is_empty();
            if is_requested || keeps_value || !super::effects::tasks_use(spec, replaced) {
                continue;
            }
            if self.state.contains(service) {
                change.restarted_services.push(spec.name.clone());
            } else {
                change.hidden_services += 1;
            }
        }
    }

    /// Moves an image's tag to the image that was uploaded for this deployment.
    fn name_image(&mut self, id: &[u8], now_ms: i64) -> Result<(), Status> {
        let is_for_stack = |image: &&Image| image.stack.is_empty() || image.stack == self.request.stack;
        let Some(image) = self.state.by_id::<Image>(id).filter(is_for_stack).cloned() else {
            let why = format!(
                "the image {} that was uploaded for this deployment does not exist",
                id_text(id)
            );
            return Err(Code::UnknownReference.to_status(why, "deploy the stack again"));
        };
        if !image.superseded {
            return Ok(());
        }
        let step = images::plan_naming(&self.state, &image, now_ms);
        self.add::<Image>(&image.name, step)
    }

    /// Protects secrets and configs from automatic deletion if an earlier stack file provided them and the
    /// current one declares them `external`. No file holds their values anymore, so they must outlive the
    /// stack.
    fn keep_external_values(&mut self, state: &State) -> Result<(), Status> {
        let request = self.request;
        let is_external =
            |name: &str, provided: &[StackValue]| provided.iter().all(|value| value.name != name);
        for secret in state
            .all::<Secret>()
            .filter(|secret| secret.from_stack_file && secret.stack == request.stack)
        {
            let mut used = request.services.iter().flat_map(|spec| &spec.secrets);
            let mut routes = request.services.iter().flat_map(|spec| &spec.ingress);
            if (used.any(|used| Some(&*used.source) == secret.name())
                || routes.any(|route| Some(&*route.certificate) == secret.name()))
                && is_external(&secret.name, &request.secrets)
            {
                let step = PlannedTransaction::edit(secret, |secret| secret.from_stack_file = false);
                self.add::<Secret>(&secret.name, Ok(step))?;
            }
        }
        for config in state
            .all::<Config>()
            .filter(|config| config.from_stack_file && config.stack == request.stack)
        {
            let mut used = request.services.iter().flat_map(|spec| &spec.configs);
            if used.any(|used| Some(&*used.name) == config.name())
                && is_external(&config.name, &request.configs)
            {
                let step = PlannedTransaction::edit(config, |config| config.from_stack_file = false);
                self.add::<Config>(&config.name, Ok(step))?;
            }
        }
        Ok(())
    }
}

/// Plans the creation of a volume, with its key if it has a size. If the name exists, plans to give that volume the size, and
/// the number of copies unless that is 0.
fn plan_volume(
    state: &State,
    mut volume: Volume,
    ring: &KeyRing,
    now_ms: i64,
) -> Result<PlannedTransaction, Status> {
    check::file_name(&volume.name)?;
    check_size(volume.size_bytes)?;
    let sets_replicas = volume.replicas != 0;
    volume.replicas = replicas::stored_count(state, volume.replicas, volume.size_bytes)?;
    if let Some(stored) = state.named::<Volume>(&volume.name) {
        let resized = growth::request(state, stored, volume.size_bytes, now_ms)?;
        let resized = PlannedTransaction::about(&stored.id).with_all(resized);
        if !sets_replicas || (stored.replicas == volume.replicas && stored.replication_error.is_empty()) {
            return Ok(resized);
        }
        if stored.r#move.as_ref().is_some_and(VolumeMove::is_active)
            || crate::volumes::existing(state, &stored.replacement).is_ok()
        {
            return Err(Code::InUse.to_status(
                "it is being moved or restored",
                "repeat the command when that has ended",
            ));
        }
        let grown = written::<Volume>(&resized.changes).next().unwrap_or(stored);
        return Ok(PlannedTransaction::edit(stored, |new| {
            new.clone_from(grown);
            new.replicas = volume.replicas;
            new.replication_error.clear();
        }));
    }
    let (plan, name) = (PlannedTransaction::about(&volume.id), volume.name.clone());
    let key = || NewVolumeEncryptionKey::generate(ring.entropy())?.seal(&name, cluster(state)?, ring);
    Ok(plan.with_all(crate::volumes::create(state, volume, key)?))
}

/// Returns what the stack file declares for each volume that its services mount. That includes the volumes of replicas
/// that a scale-down has removed. Stops once there are more than a deployment can store.
fn declared_volumes<'a>(state: &State, request: &'a DeployStackRequest) -> BTreeMap<String, &'a StackVolume> {
    let declared = request
        .volumes
        .iter()
        .map(|volume| (volume.name.as_str(), volume));
    let declared: BTreeMap<&str, &StackVolume> = declared.collect();
    let mut by_name = BTreeMap::new();
    for spec in &request.services {
        for mount in &spec.volumes {
            let Some(&volume) = declared.get(mount.source.as_str()) else {
                continue;
            };
            let last_slot = if mount.source.contains(SLOT_PLACEHOLDER) {
                u32::MAX
            } else {
                1
            };
            for slot in 1..=last_slot {
                let name = mount.source.replace(SLOT_PLACEHOLDER, &slot.to_string());
                let is_wanted = slot <= spec.replicas.max(1) || state.named::<Volume>(&name).is_some();
                if !is_wanted || by_name.len() > MAX_STACK_OBJECTS {
                    break;
                }
                by_name.insert(name, volume);
            }
        }
    }
    by_name
}

fn check_unique(field: &str, values: &[StackValue]) -> Result<(), Status> {
    let mut names = BTreeSet::new();
    match values.iter().find(|value| !names.insert(&value.name)) {
        Some(twice) => Err(check::invalid(
            field,
            &format!("'{:.100}' is listed twice", twice.name),
        )),
        None => Ok(()),
    }
}

/// Marks the secret or config that `step` creates as coming from a stack file, so that the leader deletes it
/// once no service uses it.
fn mark_as_from_stack_file(mut step: PlannedTransaction) -> PlannedTransaction {
    for change in &mut step.changes {
        if let Some(Step::Create(object)) = &mut change.change {
            match &mut object.object {
                Some(Any::Secret(secret)) => secret.from_stack_file = true,
                Some(Any::Config(config)) => config.from_stack_file = true,
                _ => {}
            }
        }
    }
    step
}

/// Returns the networks to create: those that the stack's services use, that have its prefix or are defined by its file, and
/// that do not exist yet.
fn missing_networks<'a>(state: &State, request: &'a DeployStackRequest) -> BTreeSet<&'a str> {
    let members = request.services.iter().flat_map(|spec| &spec.networks);
    members
        .filter(|member| member.create || stack_name::prefix(&member.name) == Some(request.stack.as_str()))
        .map(|member| member.name.as_str())
        .filter(|name| state.named::<Network>(name).is_none())
        .collect()
}

/// Returns the named volumes that a deployment must create. Per-replica volumes are omitted, because the
/// scheduler creates them. Invalid names are omitted too, because the validation of the service reports them.
fn missing_volumes<'a>(state: &State, request: &'a DeployStackRequest) -> BTreeSet<&'a str> {
    let mounts = request.services.iter().flat_map(|spec| &spec.volumes);
    let is_missing = |name: &&str| {
        !name.contains(SLOT_PLACEHOLDER)
            && check::file_name(name).is_ok()
            && state.named::<Volume>(name).is_none()
    };
    mounts
        .map(|mount| mount.source.as_str())
        .filter(is_missing)
        .collect()
}
