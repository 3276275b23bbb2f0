//! The managers' checks of signed service definitions. Workers verify the signatures again and do not rely on
//! these checks. The checks exist so that an update is denied before it stops a running task for a
//! replacement that no worker would start.

use bulkhead_proto::mount::SLOT_PLACEHOLDER;
use bulkhead_proto::spec::task_template;
use bulkhead_proto::wire::change::Change as Step;
use bulkhead_proto::wire::{Change, Config, Image, Kind, Service, ServiceSpec, Volume};
use bulkhead_proto::{Code, Digest};
use bulkhead_raft::state::State;
use bulkhead_trust::{
    AdmissionDenial, ContentDigests, DefinitionError, MetadataFreshness, ServiceDefinition, SignedContent,
    TrustLevel, TrustedRepository, VerifiedTarget, check_volume_access,
};
use tonic::Status;

use super::admission::denial_status;
use crate::api::control::object::{StateObject as _, current_spec};
use crate::plan::written;
use crate::stack_limits::desired_spec;
use crate::trust::{self, StoredTufMetadata, trust_error_status};
use crate::volumes::per_replica;

/// Ensures that the signed definition in a service spec matches the spec, or that the spec has no definition.
/// A spec without a new definition keeps that of `current` if no signed field has changed. Any client can
/// therefore scale a service without a signing key.
pub(crate) fn keep_valid(
    state: &State,
    spec: &mut ServiceSpec,
    current: Option<&ServiceSpec>,
) -> Result<(), Status> {
    let old = current.map_or(&[][..], |current| &current.definition);
    let is_new = !spec.definition.is_empty() && spec.definition != old;
    if !is_new {
        spec.definition = old.to_vec();
    }
    match check_description(state, spec) {
        Ok(()) => {}
        Err(error) if is_new => return Err(unsigned_error(spec, &error)),
        Err(_) => spec.definition.clear(),
    }
    Ok(())
}

fn check_description(state: &State, spec: &ServiceSpec) -> Result<(), DefinitionError> {
    let definition = ServiceDefinition::of_spec(spec)?;
    let files = state.by_id::<Image>(&spec.files_id);
    let configs = spec
        .configs
        .iter()
        .filter_map(|used| state.by_id::<Config>(&used.config_id));
    definition.check_content(&ContentDigests {
        files: files.and_then(|image| image.manifest_digest[..].try_into().ok().map(Digest::from_bytes)),
        configs: configs.map(|config| Digest::of(&config.value)).collect(),
    })
}

/// If the trust policy requires signed services, checks the signature of each service for which `changes`
/// could start a task, and of each volume that they make replicated.
pub(crate) fn check_signed(state: &State, changes: &[Change], now_ms: i64) -> Result<(), Status> {
    let updates = written::<Service>(changes)
        .filter_map(|new| Some((state.by_id::<Service>(&new.id), desired_spec(new)?)));
    let mut updates = updates
        .filter(|(old, new)| needs_signature(old.and_then(current_spec), new))
        .peekable();
    let replicated = newly_replicated(state, changes);
    if updates.peek().is_none() && replicated.is_empty() {
        return Ok(());
    }
    let Some(mut repository) = trust::open(state).map_err(|error| trust_error_status(&error))? else {
        return Ok(());
    };
    if repository
        .policy()
        .map_err(|error| trust_error_status(&error))?
        .level
        < TrustLevel::Services
    {
        return Ok(());
    }
    for statement in replicated {
        let checked = statement.check(
            &mut repository,
            &StoredTufMetadata(state),
            MetadataFreshness::Current(now_ms),
        );
        checked.map_err(|denial| match denial {
            AdmissionDenial::Unsigned { .. } => Code::NotSigned.to_status(
                denial.to_string(),
                "ask for two copies with `bulkhead stack deploy` or `volume create`, and with the cluster's key or \
                 the key of the stack in the prefix of the volume's name",
            ),
            denial => denial_status(&denial),
        })?;
    }
    for (old, spec) in updates {
        let definition = ServiceDefinition::of_spec(spec).map_err(|error| unsigned_error(spec, &error))?;
        // Expired metadata denies only new definitions, and never scaling or a rollback.
        let mut retained = old.into_iter().flat_map(Service::retained_specs);
        let is_retained = retained.any(|retained| retained.definition == spec.definition);
        let freshness = match is_retained {
            true => MetadataFreshness::Any,
            false => MetadataFreshness::Current(now_ms),
        };
        let checked = SignedContent::of_definition(&definition).check(
            &mut repository,
            &StoredTufMetadata(state),
            freshness,
        );
        let is_current = old
            .and_then(current_spec)
            .is_some_and(|current| current.definition == spec.definition);
        let signed = checked.map_err(|denial| match denial {
            // The usual hint, `trust sign --running`, signs only the definitions that services already have.
            AdmissionDenial::Unsigned { .. } if !is_current => Code::NotSigned.to_status(
                denial.to_string(),
                "deploy this version with a key that may sign the service; `bulkhead trust signer ls` lists the keys; to add \
                 yours, send a key holder the output of `bulkhead trust keygen`, for `bulkhead trust signer add FILE --stack STACK`",
            ),
            denial => denial_status(&denial),
        })?;
        check_volumes(state, &mut repository, spec, &signed, freshness, is_retained)
            .map_err(|denial| denial_status(&denial))?;
    }
    Ok(())
}

/// Returns the statements that `changes` need for the volumes that get a second copy. A replacement inherits that of its original.
fn newly_replicated(state: &State, changes: &[Change]) -> Vec<SignedContent> {
    let was_replicated = |name: &str| state.named::<Volume>(name).is_some_and(is_replicated);
    // The leader creates the volumes of added replicas later.
    let mut inherited = Vec::new();
    for service in written::<Service>(changes) {
        let old = state.by_id::<Service>(&service.id).and_then(desired_spec);
        if let Some(spec) = desired_spec(service) {
            let added = old.map_or(0, |old| old.replicas) + 1..=spec.replicas;
            inherited.extend(added.flat_map(|slot| per_replica::missing(state, spec, slot)));
        }
    }
    inherited.retain(|volume| written::<Volume>(changes).all(|new| new.name != volume.name));
    written::<Volume>(changes)
        .chain(&inherited)
        .filter(|new| is_replicated(new) && !was_replicated(&new.name))
        .filter_map(|new| SignedContent::of_volume_replication(&new.name))
        .collect()
}

/// Fails if `changes` remove a replicated volume or its second copy while its name is signed for replication. A manager that is
/// compromised later could use that signature. This applies at every trust level, because the level can be raised again.
pub(crate) fn check_replication_withdrawn(state: &State, changes: &[Change]) -> Result<(), Status> {
    let changed = changes.iter().filter_map(|change| match change.change.as_ref()? {
        Step::Replace(object) => state.by_id::<Volume>(&Volume::of(object)?.id),
        Step::Delete(key) if key.kind() == Kind::Volume => state.by_id::<Volume>(&key.id),
        _ => None,
    });
    let stays_replicated =
        |name: &str| written::<Volume>(changes).any(|new| new.name == name && is_replicated(new));
    let ended = changed.filter(|old| is_replicated(old) && !stays_replicated(&old.name));
    for statement in ended.filter_map(|old| SignedContent::of_volume_replication(&old.name)) {
        let Some(mut repository) = trust::open(state).map_err(|error| trust_error_status(&error))? else {
            return Ok(());
        };
        match statement.check(&mut repository, &StoredTufMetadata(state), MetadataFreshness::Any) {
            Err(AdmissionDenial::Unsigned { .. } | AdmissionDenial::Revoked { .. }) => {}
            Err(denial) => return Err(denial_status(&denial)),
            Ok(signed) => {
                return Err(Code::TrustDenied.to_status(
                    format!("{} is still signed in role {}", statement.subject, signed.role),
                    "have a holder of that role's key run `bulkhead volume rm`, or `bulkhead stack deploy` with x-replicas: 1, \
                     which remove the signature",
                ));
            }
        }
    }
    Ok(())
}

fn is_replicated(volume: &Volume) -> bool {
    volume.replicas > 1 && !volume.removing && volume.replaces.is_empty()
}

/// Checks that the key that has signed the definition of `spec` may use the volumes of all replicas.
fn check_volumes(
    state: &State,
    repository: &mut TrustedRepository,
    spec: &ServiceSpec,
    signed: &VerifiedTarget,
    freshness: MetadataFreshness,
    is_retained: bool,
) -> Result<(), AdmissionDenial> {
    for mount in spec.volumes.iter().filter(|mount| !mount.source.is_empty()) {
        let is_per_slot = mount.source.contains(SLOT_PLACEHOLDER);
        let slots = if is_per_slot { spec.replicas } else { 1 };
        for slot in 1..=slots {
            let volume = mount.source.replace(SLOT_PLACEHOLDER, &slot.to_string());
            let names = (spec.stack.as_str(), volume.as_str());
            match check_volume_access(repository, &StoredTufMetadata(state), signed, names, freshness) {
                // A worker that has run this definition before restarts it without that signature.
                Err(AdmissionDenial::Unsigned { .. }) if is_retained && !is_per_slot => {}
                checked => checked?,
            }
        }
    }
    Ok(())
}

/// Returns whether a change to a service needs a signed definition: it could start a task, adds a route, or removes the
/// service's definition. Adding a first definition needs no signature, so that an already running service can
/// be signed afterward.
fn needs_signature(old: Option<&ServiceSpec>, new: &ServiceSpec) -> bool {
    old.is_none_or(|old| {
        let keeps_definition = old.definition.is_empty() || old.definition == new.definition;
        let adds_tasks = new.replicas > old.replicas || (new.global && !old.global);
        let adds_route = new.ingress.iter().any(|route| !old.ingress.contains(route));
        !keeps_definition || adds_tasks || adds_route || task_template(old) != task_template(new)
    })
}

fn unsigned_error(spec: &ServiceSpec, error: &DefinitionError) -> Status {
    Code::NotSigned.to_status(
        format!("service {} cannot run at the trust level 'services': {error}", spec.name),
        "have a key holder make this change with `bulkhead stack deploy`, `service create` or `service update`, which sign \
         it; the Docker API cannot sign; to sign yourself, send a key holder the output of `bulkhead trust keygen`, for \
         `bulkhead trust signer add FILE --stack STACK`",
    )
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::ServiceId;
    use bulkhead_proto::wire::{
        ConfigReference, DesiredState, FailureAction, RevisionState, StackRevision, Task, TaskState,
        TaskStatus, UpdatePolicy, UpdateState, UpdateStatus, VolumeMount,
    };
    use bulkhead_raft::state::{create, delete, replace};
    use bulkhead_trust::{RepositoryEditor, Target, TrustError, TrustPolicy, path, role};

    use super::*;
    use crate::api::control::testing::assert_error;
    use crate::controllers::orchestrator::{self, ReplicaSlotsToReconcile, deployment, revision};
    use crate::controllers::scheduler::SchedulerCache;
    use crate::plan::ControllerPlan;
    use crate::testing::{self, InitialCluster};
    use crate::trust::ManagerSigningKeys;
    use crate::wall_clock::ObservedTime;

    const NOW: i64 = 1_700_000_000_000;
    const YEAR: i64 = 365 * 86_400_000;

    /// Returns a service spec that runs `command`, with its service definition embedded.
    fn spec(command: &str) -> ServiceSpec {
        let mut spec = ServiceSpec {
            name: "web".into(),
            replicas: 2,
            image_digest: vec![1; 32],
            command: vec![command.into()],
            ..ServiceSpec::default()
        };
        spec.definition = ServiceDefinition::new(&spec, ContentDigests::default(), [7; 16])
            .as_bytes()
            .to_vec();
        spec
    }

    /// Returns a cluster that requires signed services. The specs with the commands `old`, `current` and
    /// `next` are signed, and the service was updated from `old` to `current`.
    fn cluster() -> (State, Service) {
        let InitialCluster { mut state, ring, .. } = InitialCluster::new(NOW);
        let keys = ManagerSigningKeys::open(&state, &ring).expect("the keys can be decrypted");
        let mut repository = trust::open(&state)
            .expect("valid metadata")
            .expect("a repository");
        let edit = |editor: &mut RepositoryEditor<'_>| -> Result<(), TrustError> {
            for command in ["old", "current", "next"] {
                let definition = ServiceDefinition::of_spec(&spec(command)).expect("a definition");
                editor.add_target(role::CLUSTER, &definition.path(), definition.target())?;
            }
            let replication = path::volume_replication("signed");
            editor.add_target(role::CLUSTER, &replication, Target::of(replication.as_bytes()))?;
            editor.set_policy(&TrustPolicy {
                level: TrustLevel::Services,
                ..TrustPolicy::default()
            })
        };
        let signed = keys
            .sign_edit(&state, &mut repository, NOW, edit)
            .expect("the managers hold all keys");
        testing::commit(&mut state, signed.changes);
        let first = revision::create(ServiceId::from_bytes([5; 16]), spec("old"), 0);
        let service = revision::revise(&first, spec("current"), 0).expect("revised");
        testing::commit(&mut state, vec![create(service.clone())]);
        (state, service)
    }

    /// Runs the signature checks for an update of the service, as the control API does.
    fn update(mut spec: ServiceSpec, now_ms: i64) -> Result<(), Status> {
        let (state, service) = cluster();
        keep_valid(&state, &mut spec, current_spec(&service))?;
        let updated = revision::revise(&service, spec, 0).expect("revised");
        check_signed(&state, &[replace(updated)], now_ms)
    }

    #[test]
    fn second_copy_of_a_volume_is_denied_unless_it_is_signed() {
        let (state, _) = cluster();
        let check = |name: &str, replicas| {
            let volume = Volume {
                id: vec![8; 16],
                name: name.into(),
                replicas,
                ..Volume::default()
            };
            check_signed(&state, &[create(volume)], NOW)
        };
        check("signed", 2).expect("it is signed");
        check("other", 1).expect("one copy needs no signature");
        let status = check("other", 2).expect_err("it is not signed");
        assert_error(
            &status,
            Code::NotSigned,
            "replication of volume other",
            "the cluster's key",
        );
    }

    fn replicated_volume(id: u8, name: &str) -> Volume {
        Volume {
            id: vec![id; 16],
            name: name.into(),
            size_bytes: 1 << 30,
            replicas: 2,
            ..Volume::default()
        }
    }

    #[test]
    fn added_replica_needs_the_signature_for_the_replication_of_its_volume() {
        let (mut state, _) = cluster();
        let scaled = |replicas| {
            let mut spec = ServiceSpec {
                name: "db".into(),
                replicas,
                ..ServiceSpec::default()
            };
            spec.volumes.push(VolumeMount {
                source: format!("db-{SLOT_PLACEHOLDER}"),
                ..VolumeMount::default()
            });
            revision::create(ServiceId::from_bytes([6; 16]), spec, 0)
        };
        testing::commit(
            &mut state,
            vec![create(replicated_volume(8, "db-1")), create(scaled(1))],
        );
        check_signed(&state, &[replace(scaled(1))], NOW).expect("no replica is added");
        let status = check_signed(&state, &[replace(scaled(2))], NOW).expect_err("it is not signed");
        assert_error(
            &status,
            Code::NotSigned,
            "replication of volume db-2",
            "stack deploy",
        );
    }

    #[test]
    fn replication_cannot_end_while_it_is_signed() {
        for (name, is_signed) in [("signed", true), ("withdrawn", false)] {
            let (mut state, _) = cluster();
            let volume = replicated_volume(8, name);
            testing::commit(&mut state, vec![create(volume.clone())]);
            let edited = |edit: fn(&mut Volume)| {
                let mut new = volume.clone();
                edit(&mut new);
                vec![replace(new)]
            };
            for (changes, ends) in [
                (edited(|new| new.replicas = 0), true),
                (edited(|new| new.removing = true), true),
                (vec![delete(&volume)], true),
                (edited(|new| new.size_bytes *= 2), false),
                (vec![delete(&volume), create(replicated_volume(9, name))], false),
            ] {
                let checked = check_replication_withdrawn(&state, &changes);
                assert_eq!(checked.is_err(), is_signed && ends, "{changes:?}");
                if let Err(status) = checked {
                    assert_error(&status, Code::TrustDenied, "still signed", "volume rm");
                }
            }
        }
    }

    #[test]
    fn service_update_is_denied_unless_the_new_definition_is_signed() {
        update(spec("next"), NOW).expect("it is signed");
        let status = update(spec("evil"), NOW).expect_err("it is not signed");
        assert_error(&status, Code::NotSigned, "is not signed", "trust signer ls");
        for (signed, why) in [("current", "no signed definition"), ("next", "'command' differs")] {
            let forged = ServiceSpec {
                command: vec!["evil".into()],
                ..spec(signed)
            };
            assert_error(
                &update(forged, NOW).expect_err(why),
                Code::NotSigned,
                why,
                "stack deploy",
            );
        }
    }

    #[test]
    fn failed_deployment_starts_tasks_only_from_a_signed_definition() {
        let unsigned = |global| ServiceSpec {
            replicas: 0,
            global,
            definition: Vec::new(),
            ..spec("stopped")
        };
        for (previous, result, runs) in [
            (spec("old"), RevisionState::RolledBack, "old"),
            (spec("revoked"), RevisionState::Failed, "current"),
            (unsigned(false), RevisionState::RolledBack, "stopped"),
            (unsigned(true), RevisionState::Failed, "current"),
        ] {
            let (mut state, Service { id, .. }) = cluster();
            let mut service = state.by_id::<Service>(&id).expect("stored").clone();
            service.revisions.push(StackRevision {
                number: 1,
                previous: Some(previous),
                ..StackRevision::default()
            });
            service.update = Some(UpdateStatus {
                state: UpdateState::Paused.into(),
                ..UpdateStatus::default()
            });
            testing::commit(&mut state, vec![replace(service)]);
            for step in deployment::plan(&state, &ControllerPlan::default(), &Default::default(), NOW).steps {
                testing::commit(&mut state, step.changes);
            }
            let service = state.by_id::<Service>(&id).expect("stored");
            assert_eq!(service.revisions[0].state(), result);
            assert_eq!(current_spec(service).expect("a spec").command, [runs]);
        }
    }

    #[test]
    fn failed_update_returns_only_to_a_signed_definition() {
        for (previous, result, runs) in [
            ("old", UpdateState::Updating, "old"),
            ("revoked", UpdateState::Paused, "current"),
        ] {
            let (mut state, Service { id, .. }) = cluster();
            let mut service = state.by_id::<Service>(&id).expect("stored").clone();
            service.versions[0].spec = Some(spec(previous));
            service.versions[1].spec.as_mut().expect("a spec").update = Some(UpdatePolicy {
                failure_action: FailureAction::Rollback.into(),
                ..UpdatePolicy::default()
            });
            let failed = Task {
                id: vec![6; 16],
                service_id: id.clone(),
                slot: 1,
                attempt: 1,
                spec_version: 2,
                desired: DesiredState::Running.into(),
                status: Some(TaskStatus {
                    state: TaskState::Failed.into(),
                    ..TaskStatus::default()
                }),
                ..Task::default()
            };
            testing::commit(&mut state, vec![replace(service), create(failed)]);
            let plan = orchestrator::plan(
                &SchedulerCache::of(state.clone()),
                state.by_id::<Service>(&id).expect("stored"),
                &mut ReplicaSlotsToReconcile::all(),
                &mut None,
                None,
                &Default::default(),
                ObservedTime::steady(NOW),
            );
            let mut services = plan
                .steps
                .iter()
                .flat_map(|step| written::<Service>(&step.changes));
            let service = services.next().expect("the update has failed");
            assert_eq!(service.update_state(), result);
            assert_eq!(current_spec(service).expect("a spec").command, [runs]);
        }
    }

    #[test]
    fn definition_that_a_stack_has_signed_is_denied_without_access_to_each_foreign_volume() {
        const PER_SLOT: &str = "shop_data-{{.Task.Slot}}";
        let mounting = |source: &str, replicas| {
            let mut spec = ServiceSpec {
                name: "blog_web".into(),
                stack: "blog".into(),
                replicas,
                volumes: vec![VolumeMount {
                    source: source.into(),
                    path: "/data".into(),
                    read_only: false,
                    no_copy: false,
                }],
                ..spec("serve")
            };
            let definition = ServiceDefinition::new(&spec, ContentDigests::default(), [7; 16]);
            spec.definition = definition.as_bytes().to_vec();
            spec
        };
        let InitialCluster { mut state, ring, .. } = InitialCluster::new(NOW);
        let keys = ManagerSigningKeys::open(&state, &ring).expect("the keys can be decrypted");
        let mut repository = trust::open(&state)
            .expect("valid metadata")
            .expect("a repository");
        let edit = |editor: &mut RepositoryEditor<'_>| -> Result<(), TrustError> {
            let signers = editor.signers(role::CLUSTER)?.expect("the role exists");
            editor.delegate("stack-blog", &signers, path::stack_patterns("blog"))?;
            for source in ["blog_data", "data", PER_SLOT] {
                let definition = ServiceDefinition::of_spec(&mounting(source, 1)).expect("a definition");
                editor.add_target("stack-blog", &definition.path(), definition.target())?;
            }
            let access = path::volume_access("blog", "shop_data-1");
            editor.add_target(role::CLUSTER, &access, Target::of(access.as_bytes()))?;
            editor.set_policy(&TrustPolicy {
                level: TrustLevel::Services,
                ..TrustPolicy::default()
            })
        };
        let signed = keys
            .sign_edit(&state, &mut repository, NOW, edit)
            .expect("the managers hold all keys");
        testing::commit(&mut state, signed.changes);
        let service = |spec| revision::create(ServiceId::from_bytes([5; 16]), spec, 0);
        let check =
            |source, replicas| check_signed(&state, &[create(service(mounting(source, replicas)))], NOW);
        check("blog_data", 1).expect("its own volume");
        check(PER_SLOT, 1).expect("the access is signed");
        for (source, volume) in [("data", "data"), (PER_SLOT, "shop_data-2")] {
            let status = check(source, 2).expect_err(volume);
            let command = format!("trust sign --volume {volume} --stack blog");
            assert_error(&status, Code::NotSigned, "is not signed", &command);
        }

        // Release 0.1 has accepted such a service.
        let existing = service(mounting("data", 1));
        testing::commit(&mut state, vec![create(existing.clone())]);
        let scaled = revision::revise(&existing, mounting("data", 2), 0).expect("revised");
        check_signed(&state, &[replace(scaled)], NOW).expect("the definition is unchanged");
    }

    #[test]
    fn expired_tuf_metadata_blocks_service_changes_except_scaling_restarting_and_rollback() {
        let status = update(spec("next"), NOW + YEAR).expect_err("the metadata is stale");
        assert_error(&status, Code::TrustDenied, "stale since", "trust renew");
        let scaled_and_restarted = ServiceSpec {
            replicas: 9,
            force_update: 1,
            definition: Vec::new(),
            ..spec("current")
        };
        update(scaled_and_restarted, NOW + YEAR).expect("no signed field changes");
        update(spec("old"), NOW + YEAR).expect("a rollback");
    }

    #[test]
    fn signed_service_definition_is_invalid_if_a_config_has_different_content() {
        let config = |id: u8, value: &str| Config {
            id: vec![id; 16],
            name: format!("page-{id}"),
            value: value.into(),
            ..Config::default()
        };
        let state = testing::state([config(1, "signed"), config(2, "other")].map(create));
        let mut current = spec("current");
        current.configs.push(ConfigReference::default());
        let content = ContentDigests {
            files: None,
            configs: vec![Digest::of(b"signed")],
        };
        current.definition = ServiceDefinition::new(&current, content, [7; 16])
            .as_bytes()
            .to_vec();
        for (id, is_kept) in [(1, true), (2, false)] {
            let mut requested = current.clone();
            requested.configs[0].config_id = vec![id; 16];
            keep_valid(&state, &mut requested, Some(&current)).expect("the request has no new definition");
            assert_eq!(!requested.definition.is_empty(), is_kept);
        }
    }
}
