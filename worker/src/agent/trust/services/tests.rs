use super::*;
use crate::agent::assignments::tests::{complete, wire_task};
use crate::agent::trust::tests::{NOW, TestRepository};
use bulkhead_proto::NodeId;
use bulkhead_trust::{
    AdmissionDenial, Ed25519Signer, RoleSigners, SignedContent, Signer as _, Target, path, role,
};
use tempfile::{TempDir, tempdir};

const NODE: NodeId = NodeId::from_bytes([4; 16]);
const CONFIG: &[u8] = b"port = 80";

/// Returns a task of the service `name`, which has one config, a volume `NAME-data` and a definition.
fn task(number: u8, name: &str, allow_exec: bool) -> wire::AssignedTask {
    let mut task = wire_task(number, wire::DesiredState::Running);
    let mut spec = wire::ServiceSpec {
        name: name.into(),
        allow_exec,
        image_digest: Digest::of(b"web").as_bytes().to_vec(),
        configs: vec![wire::ConfigReference {
            config_id: vec![6; 16],
            name: "settings".into(),
            ..Default::default()
        }],
        volumes: vec![wire::VolumeMount {
            source: format!("{name}-data"),
            path: "/data".into(),
            ..Default::default()
        }],
        ..task.spec.expect("a spec")
    };
    let content = ContentDigests {
        files: None,
        configs: vec![Digest::of(CONFIG)],
    };
    spec.definition = ServiceDefinition::new(&spec, content, [1; 16])
        .as_bytes()
        .to_vec();
    task.task.as_mut().expect("a task").volumes = vec![vec![number; 16]];
    (task.spec, task.service_name) = (Some(spec), name.into());
    task.volumes = vec![wire::AssignedVolume::default()];
    task
}

fn database() -> wire::AssignedTask {
    task(1, "database", false)
}

fn shell() -> wire::AssignedTask {
    task(2, "shell", true)
}

fn edited(mut task: wire::AssignedTask, edit: impl FnOnce(&mut wire::ServiceSpec)) -> wire::AssignedTask {
    edit(task.spec.as_mut().expect("a spec"));
    task
}

fn parsed(task: wire::AssignedTask) -> TaskAssignment {
    task.try_into().expect("a valid task")
}

fn assigned(task: wire::AssignedTask, config: &[u8]) -> NodeAssignments {
    let mut update = complete(1, vec![task]);
    update.secrets.push(wire::AssignedSecret {
        id: vec![6; 16],
        name: "settings".into(),
        value: config.to_vec(),
    });
    let mut assignments = NodeAssignments::default();
    assignments.apply(update).expect("a valid update");
    assignments
}

/// Returns the trust state of a worker that has started tasks of two signed services, `database` and `shell`.
fn node(level: TrustLevel) -> (TempDir, WorkerTrustStore) {
    let directory = tempdir().expect("a directory");
    let trust = WorkerTrustStore::open(directory.path(), None);
    let mut repository = TestRepository::new(0);
    repository.set_policy(level, &[]);
    for task in [database(), shell()].map(parsed) {
        let definition = definition_of(&task).expect("a definition");
        repository.change(|editor| editor.add_target(role::CLUSTER, &definition.path(), definition.target()));
        trust.record_start(&task).expect("recorded");
    }
    trust.update(repository.wire(), 1);
    (directory, trust)
}

fn admit(trust: &WorkerTrustStore, task: wire::AssignedTask, config: &[u8]) -> Result<(), TrustDenial> {
    trust.check_definition(&parsed(task.clone()), &assigned(task, config), NOW)
}

fn exec(task: wire::AssignedTask, way: Option<Way>) -> wire::ExecRequest {
    let copy = way.is_some().then(|| wire::CopyFiles {
        way,
        ..Default::default()
    });
    wire::ExecRequest {
        task: Some(task),
        command: Some(wire::ExecCommand {
            copy,
            ..Default::default()
        }),
        ..Default::default()
    }
}

fn import(volume: u8, name: &str, service: wire::AssignedTask) -> wire::ExecRequest {
    wire::ExecRequest {
        task: None,
        volume_id: vec![volume; 16],
        volume_name: name.into(),
        volume_definition: parsed(service.clone()).spec.definition,
        ..exec(service, Some(Way::All(true)))
    }
}

#[test]
fn task_is_denied_if_its_spec_or_config_differs_from_what_was_signed() {
    let (_directory, trust) = node(TrustLevel::Services);
    let differs = |field| Err(DefinitionError::Differs { field }.into());
    assert_eq!(
        admit(&trust, edited(database(), |spec| spec.replicas = 9), CONFIG),
        Ok(())
    );
    let command = edited(database(), |spec| spec.command = vec!["sh".into()]);
    assert_eq!(admit(&trust, command, CONFIG), differs("command"));
    assert_eq!(admit(&trust, database(), b"port = 22"), differs("configs"));
    let renamed = wire::AssignedTask {
        service_name: "database".into(),
        ..shell()
    };
    assert_eq!(admit(&trust, renamed, CONFIG), differs("name"));
    let without = edited(database(), |spec| spec.definition.clear());
    assert_eq!(
        admit(&trust, without, CONFIG),
        Err(DefinitionError::Missing.into())
    );
    let unsigned = admit(&trust, task(1, "database", true), CONFIG);
    assert!(matches!(unsigned, Err(TrustDenial::Admission(_))), "{unsigned:?}");
}

#[test]
fn running_task_gets_a_route_only_from_a_signed_definition_of_its_own_spec() {
    let (_directory, trust) = node(TrustLevel::Services);
    let add_route = |spec: &mut wire::ServiceSpec| spec.ingress.push("a.test:80".parse().expect("a route"));
    let forged = parsed(edited(database(), add_route));
    assert_eq!(trust.check_unaltered(&forged), Ok(()));
    assert_eq!(
        trust.check_routes(&forged, &forged.spec, NOW),
        Err(DefinitionError::Differs { field: "ingress" }.into())
    );

    let content = ContentDigests {
        files: None,
        configs: vec![Digest::of(CONFIG)],
    };
    let definition = ServiceDefinition::new(&forged.spec, content, [1; 16]);
    let routes = wire::ServiceSpec {
        definition: definition.as_bytes().to_vec(),
        ..forged.spec
    };
    let unsigned = trust.check_routes(&parsed(database()), &routes, NOW);
    assert!(matches!(unsigned, Err(TrustDenial::Admission(_))), "{unsigned:?}");

    let directory = tempdir().expect("a directory");
    let (trust, mut repository) = (
        WorkerTrustStore::open(directory.path(), None),
        TestRepository::new(0),
    );
    repository.set_policy(TrustLevel::Services, &[]);
    repository.change(|editor| editor.add_target(role::CLUSTER, &definition.path(), definition.target()));
    trust.update(repository.wire(), 1);
    assert_eq!(trust.check_routes(&parsed(database()), &routes, NOW), Ok(()));
    assert!(trust.check_routes(&parsed(shell()), &routes, NOW).is_err());
}

#[test]
fn one_off_task_needs_allow_exec_and_a_replica_cannot_become_one() {
    let (_directory, trust) = node(TrustLevel::Services);
    let one_off = |mut task: wire::AssignedTask| {
        task.task.as_mut().expect("a task").held_until = 1;
        task
    };
    assert_eq!(admit(&trust, one_off(shell()), CONFIG), Ok(()));
    assert_eq!(
        admit(&trust, one_off(database()), CONFIG),
        Err(TrustDenial::ExecNotAllowed)
    );
    assert_eq!(
        trust.check_exec(&exec(one_off(shell()), None), NOW),
        Err(TrustDenial::Altered)
    );
}

#[test]
fn one_off_task_cannot_be_given_the_volume_of_a_replica() {
    let mut task = edited(shell(), |spec| {
        let mut own = spec.volumes[0].clone();
        own.source = "own-{{.Task.Slot}}".into();
        spec.volumes.insert(0, own);
    });
    task.task.as_mut().expect("a task").held_until = 1;
    assert_eq!(parsed(task.clone()).volume_names(), ["shell-data"]);
    task.task.as_mut().expect("a task").volumes.push(vec![3; 16]);
    task.volumes.push(wire::AssignedVolume::default());
    assert!(TaskAssignment::try_from(task).is_err());
}

#[test]
fn unsigned_files_are_denied_even_while_a_config_is_missing() {
    let (_directory, trust) = node(TrustLevel::Services);
    let task = edited(database(), |spec| {
        let content = ContentDigests {
            files: Some(Digest::of(b"signed files")),
            configs: vec![Digest::of(CONFIG)],
        };
        spec.files_id = spec.image_id.clone();
        spec.definition = ServiceDefinition::new(spec, content, [1; 16]).as_bytes().to_vec();
    });
    let mut assignments = NodeAssignments::default();
    assignments
        .apply(complete(1, vec![task.clone()]))
        .expect("a valid update");
    assert_eq!(
        trust.check_definition(&parsed(task), &assignments, NOW),
        Err(DefinitionError::Differs { field: "files_id" }.into())
    );
}

#[test]
fn trust_level_below_services_allows_unsigned_specs_and_exec() {
    let (_directory, trust) = node(TrustLevel::Images);
    let other = edited(database(), |spec| spec.definition.clear());
    assert_eq!(admit(&trust, other.clone(), b""), Ok(()));
    assert_eq!(trust.check_exec(&exec(other, None), NOW), Ok(()));
}

#[test]
fn fault_fills_volumes_only_below_the_level_services() {
    assert!(node(TrustLevel::Images).1.allows_filling_volumes());
    assert!(!node(TrustLevel::Services).1.allows_filling_volumes());
    let directory = tempdir().expect("a directory");
    assert!(!WorkerTrustStore::open(directory.path(), None).allows_filling_volumes());
}

#[test]
fn exec_and_copy_into_a_task_require_a_signed_spec_that_allows_exec() {
    let (_directory, trust) = node(TrustLevel::Services);
    for way in [None, Some(Way::In("/".into()))] {
        assert_eq!(trust.check_exec(&exec(shell(), way.clone()), NOW), Ok(()));
        let denied = trust.check_exec(&exec(database(), way), NOW);
        assert_eq!(denied, Err(TrustDenial::ExecNotAllowed));
    }
    let copy_out = exec(database(), Some(Way::Out("/data".into())));
    assert_eq!(trust.check_exec(&copy_out, NOW), Ok(()));
}

#[test]
fn manager_cannot_swap_the_signed_spec_of_a_running_task_even_after_a_worker_restart() {
    let (directory, _) = node(TrustLevel::Services);
    let trust = WorkerTrustStore::open(directory.path(), None);
    let disguised = task(1, "shell", true);
    let denied = trust.check_exec(&exec(disguised.clone(), None), NOW);
    assert_eq!(denied, Err(TrustDenial::Altered));
    let altered = |task| trust.altered_tasks(&assigned(task, CONFIG), |_| true).len();
    assert_eq!(altered(edited(database(), |spec| spec.replicas = 9)), 0);
    assert_eq!(altered(disguised), 1);
    assert_eq!(
        altered(edited(database(), |spec| spec.health = Some(Default::default()))),
        1
    );
}

#[test]
fn volume_import_requires_a_signed_service_that_mounts_the_volume_and_allows_exec() {
    let (_directory, trust) = node(TrustLevel::Services);
    let check = |request| trust.check_exec(&request, NOW);
    assert_eq!(check(import(2, "shell-data", shell())), Ok(()));
    for service in [database(), shell()] {
        let denied = check(import(1, "database-data", service));
        assert_eq!(denied, Err(TrustDenial::VolumeWriteNotAllowed));
    }
    assert_eq!(
        check(import(1, "shell-data", shell())),
        Err(TrustDenial::OtherVolume)
    );
    // A volume that was filled under one name is not mounted under another.
    assert_eq!(check(import(3, "shell-data", shell())), Ok(()));
    let mounted = trust.record_start(&parsed(task(3, "database", false)));
    assert_eq!(mounted, Err(TrustDenial::OtherVolume));
}

#[test]
fn volume_that_a_copy_creates_below_the_level_services_keeps_its_name_at_that_level() {
    for level in [TrustLevel::Pinned, TrustLevel::Images] {
        for way in [Way::All(true), Way::In("/".into()), Way::Out("/".into())] {
            let directory = tempdir().expect("a directory");
            let trust = WorkerTrustStore::open(directory.path(), None);
            let mut repository = TestRepository::new(0);
            repository.set_policy(level, &[]);
            trust.update(repository.wire(), 1);
            let request = wire::ExecRequest {
                command: exec(database(), Some(way)).command,
                ..import(3, "database-data", database())
            };
            assert!(matches!(trust.authorize(&request, NOW), Ok(None)));

            let restarted = WorkerTrustStore::open(directory.path(), None);
            repository.set_policy(TrustLevel::Services, &[]);
            restarted.update(repository.wire(), 1);
            let mount = |service| restarted.record_start(&parsed(task(3, service, false)));
            assert_eq!(mount("shell"), Err(TrustDenial::OtherVolume));
            assert_eq!(mount("database"), Ok(()));
        }
    }
}

#[test]
fn signed_archive_fills_only_a_new_volume_which_no_task_mounts_unless_the_digest_matches() {
    let directory = tempdir().expect("a directory");
    let trust = WorkerTrustStore::open(directory.path(), None);
    let mut repository = TestRepository::new(0);
    repository.set_policy(TrustLevel::Services, &[]);
    trust.update(repository.wire(), 1);
    trust.expect_node(NODE);
    let target = Target::of(b"rows");
    let path = SignedContent::of_volume_archive("", "database-data", target.digest).path;
    repository.change(|editor| editor.add_target(role::CLUSTER, &path, target));
    let begin = |volume: u8, name: &str, claimed: &[u8]| {
        let mut request = import(volume, name, database());
        request.trust_files = repository.wire();
        let copy = request.command.as_mut().and_then(|command| command.copy.as_mut());
        copy.expect("a copy").signed_archive = Some(wire::SignedArchive {
            stack: String::new(),
            digest: Digest::of(claimed).as_bytes().to_vec(),
            permit: None,
        });
        trust
            .authorize(&request, NOW)
            .map(|started| started.expect("a signed import"))
    };
    let mount = |volume: u8| trust.record_start(&parsed(task(volume, "database", false)));
    let data = |bytes: &[u8]| Input::Data(bytes.to_vec());
    let end = || Input::EndOfInput(wire::EndOfInput {});

    for (name, claimed) in [("database-data", b"evil"), ("shell-data", b"rows")] {
        assert!(matches!(begin(1, name, claimed), Err(TrustDenial::Admission(_))));
    }
    for (volume, messages, is_signed) in [
        (1, vec![data(b"evil"), end()], false),
        (2, vec![data(b"ro"), end(), data(b"ws")], false),
        (3, vec![data(b"ro"), data(b"ws"), end()], true),
    ] {
        let mut started = begin(volume, "database-data", b"rows").expect("signed");
        for message in messages {
            started.receive(&wire::ExecInput {
                message: Some(message),
            });
        }
        assert_eq!(mount(volume), Err(TrustDenial::OtherVolume));
        assert_eq!(trust.finish_import(&started).is_ok(), is_signed, "{volume}");
        assert_eq!(mount(volume).is_ok(), is_signed, "{volume}");
        let again = begin(volume, "database-data", b"rows");
        assert!(matches!(again, Err(TrustDenial::VolumeNotNew)));
    }
}

/// Returns a task of `stack` that mounts the volume `source` and allows exec.
fn stack_task(stack: &str, source: &str, slot: u32) -> wire::AssignedTask {
    let mut task = edited(shell(), |spec| {
        (spec.stack, spec.volumes[0].source) = (stack.into(), source.into());
        let content = ContentDigests {
            files: None,
            configs: vec![Digest::of(CONFIG)],
        };
        spec.definition = ServiceDefinition::new(spec, content, [1; 16]).as_bytes().to_vec();
    });
    task.task.as_mut().expect("a task").slot = slot;
    task
}

/// A worker at the level `services`, in a cluster in which the stacks `blog` and `shop` have their own roles.
struct StackNode {
    directory: TempDir,
    trust: WorkerTrustStore,
    repository: TestRepository,
}

impl StackNode {
    fn new() -> Self {
        let directory = tempdir().expect("a directory");
        let trust = WorkerTrustStore::open(directory.path(), None);
        let mut repository = TestRepository::new(0);
        repository.set_policy(TrustLevel::Services, &[]);
        let signers = RoleSigners::any_of([Ed25519Signer::from_seed(&[0; 32]).public_key().clone()]);
        for stack in ["blog", "shop"] {
            repository.change(|editor| {
                editor.delegate(&role::for_stack(stack), &signers, path::stack_patterns(stack))
            });
        }
        trust.update(repository.wire(), 1);
        trust.expect_node(NODE);
        Self {
            directory,
            trust,
            repository,
        }
    }

    fn sign(&mut self, role: &str, content: &SignedContent) {
        let target = Target {
            digest: content.digest,
            size: 1,
        };
        self.repository
            .change(|editor| editor.add_target(role, &content.path, target));
        self.trust.update(self.repository.wire(), 1);
    }

    fn sign_task(&mut self, role: &str, task: &wire::AssignedTask) -> SignedContent {
        let definition = definition_of(&parsed(task.clone())).expect("a definition");
        let content = SignedContent::of_definition(&definition);
        self.sign(role, &content);
        content
    }

    fn begin_import(
        &self,
        volume: u8,
        name: &str,
        archive: wire::SignedArchive,
        now_ms: i64,
    ) -> Result<SignedImport, TrustDenial> {
        let mut request = import(volume, name, database());
        let copy = request.command.as_mut().and_then(|command| command.copy.as_mut());
        copy.expect("a copy").signed_archive = Some(archive);
        Ok(self.trust.authorize(&request, now_ms)?.expect("a signed import"))
    }
}

fn lacks_access<T>(result: &Result<T, TrustDenial>) -> bool {
    matches!(result, Err(denial) if denial.message().contains("trust sign --volume"))
}

#[test]
fn key_of_a_stack_can_neither_mount_nor_fill_a_volume_without_its_prefix() {
    let mut node = StackNode::new();
    for (number, (role, stack, volume, is_allowed)) in (10..).zip([
        ("stack-blog", "blog", "blog_data", true),
        ("stack-blog", "blog", "shop_data", false),
        ("stack-blog", "blog", "data", false),
        (role::CLUSTER, "blog", "shop_logs", true),
        (role::CLUSTER, "", "shop_data", true),
    ]) {
        let (task, digest) = (stack_task(stack, volume, 1), Digest::of(b"rows"));
        node.sign_task(role, &task);
        node.sign(role, &SignedContent::of_volume_archive(stack, volume, digest));
        let archive = wire::SignedArchive {
            stack: stack.into(),
            digest: digest.as_bytes().to_vec(),
            permit: None,
        };
        for result in [
            admit(&node.trust, task.clone(), CONFIG),
            node.trust.check_exec(&import(number, volume, task), NOW),
            node.begin_import(number + 100, volume, archive, NOW).map(drop),
        ] {
            assert_eq!(
                (result.is_ok(), lacks_access(&result)),
                (is_allowed, !is_allowed),
                "{stack} {volume}: {result:?}"
            );
        }
    }
}

#[test]
fn name_in_signed_content_cannot_stand_for_the_path_of_other_content() {
    let mut node = StackNode::new();
    let thief = stack_task("blog", "shop_data", 1);
    let stolen = node.sign_task("stack-blog", &thief);
    // The first line of this definition's path is the path of the thief.
    let name = format!("shell/@{}\n", stolen.digest);
    let mut spec = stack_task("blog", "blog_data", 1).spec.expect("a spec");
    spec.name = name;
    let content = ContentDigests {
        files: None,
        configs: vec![Digest::of(CONFIG)],
    };
    let carrier = ServiceDefinition::new(&spec, content, [1; 16]);
    assert_eq!(carrier.path().lines().next(), Some(stolen.path.as_str()));
    node.sign("stack-blog", &SignedContent::of_definition(&carrier));
    let mut request = import(10, "blog_data", shell());
    request.volume_definition = carrier.as_bytes().to_vec();
    assert_eq!(
        node.trust.check_exec(&request, NOW),
        Err(TrustDenial::VolumeWriteNotAllowed)
    );
    let restarted = WorkerTrustStore::open(node.directory.path(), None);
    restarted.update(node.repository.wire(), 1);
    assert!(lacks_access(&admit(&restarted, thief, CONFIG)));

    for stack in ["shop/services", "shop\nservices", "shop x"] {
        let denied = admit(&restarted, stack_task(stack, "shop_data", 1), CONFIG);
        assert_eq!(denied, Err(TrustDenial::Definition(DefinitionError::Malformed)));
        let image = wire::Image {
            stack: stack.into(),
            name: "web:1".into(),
            manifest_digest: vec![1; 32],
            ..Default::default()
        };
        assert!(SignedContent::of_image(&image).is_err(), "{stack}");
        let archive = wire::SignedArchive {
            stack: stack.into(),
            ..permit(None)
        };
        assert_eq!(SignedContent::of_volume_import(&archive, "shop_data", NODE), None);
    }
}

#[test]
fn stack_uses_a_volume_of_another_stack_only_while_the_owner_has_signed_its_access() {
    let mut node = StackNode::new();
    let task = |slot| stack_task("blog", "shop_data-{{.Task.Slot}}", slot);
    node.sign_task("stack-blog", &task(1));
    let access = SignedContent::of_volume_access("blog", "shop_data-1");
    node.sign("stack-blog", &access);
    assert!(lacks_access(&admit(&node.trust, task(1), CONFIG)));

    node.sign("stack-shop", &access);
    assert_eq!(admit(&node.trust, task(1), CONFIG), Ok(()));
    assert!(lacks_access(&admit(&node.trust, task(2), CONFIG)));

    node.repository
        .set_policy(TrustLevel::Services, &[access.path.as_bytes()]);
    node.trust.update(node.repository.wire(), 1);
    let revoked = admit(&node.trust, task(1), CONFIG);
    assert!(
        matches!(
            revoked,
            Err(TrustDenial::Admission(AdmissionDenial::Revoked { .. }))
        ),
        "{revoked:?}"
    );
}

#[test]
fn definition_that_an_earlier_release_has_run_restarts_with_its_volume() {
    let mut node = StackNode::new();
    let task = stack_task("blog", "data", 1);
    let content = node.sign_task("stack-blog", &task);
    assert!(lacks_access(&admit(&node.trust, task.clone(), CONFIG)));
    // Release 0.1 checks only this.
    node.trust.check(&content, NOW).expect("signed");
    let upgraded = WorkerTrustStore::open(node.directory.path(), None);
    upgraded.update(node.repository.wire(), 1);
    assert_eq!(admit(&upgraded, task, CONFIG), Ok(()));
}

/// Returns a permit of the stack `shop` that expires at [`NOW`].
fn permit(content: Option<&[u8]>) -> wire::SignedArchive {
    wire::SignedArchive {
        stack: "shop".into(),
        digest: content.map_or_else(Vec::new, |bytes| Digest::of(bytes).as_bytes().to_vec()),
        permit: Some(wire::VolumePermit {
            expires_at: NOW,
            serial: 1,
        }),
    }
}

fn node_with_permit(archive: &wire::SignedArchive) -> StackNode {
    let mut node = StackNode::new();
    let content = SignedContent::of_volume_import(archive, "shop_data", NODE);
    node.sign("stack-shop", &content.expect("a valid permit"));
    node
}

#[test]
fn permit_is_valid_only_for_its_volume_node_content_and_time() {
    let signed = permit(Some(b"rows"));
    let node = node_with_permit(&signed);
    let with_terms = |terms| wire::SignedArchive {
        permit: terms,
        ..signed.clone()
    };
    let terms = |expires_at, serial| Some(wire::VolumePermit { expires_at, serial });
    let is_unsigned = |name: &str, archive| {
        matches!(
            node.begin_import(1, name, archive, NOW),
            Err(TrustDenial::Admission(_))
        )
    };
    assert!(is_unsigned("shop_logs", signed.clone()));
    for other in [
        permit(None),
        permit(Some(b"evil")),
        with_terms(None),
        with_terms(terms(NOW + 1_000, 1)),
        with_terms(terms(NOW, 2)),
    ] {
        assert!(is_unsigned("shop_data", other.clone()), "{other:?}");
    }
    let late = node.begin_import(1, "shop_data", signed.clone(), NOW + 1);
    assert_eq!(late.map(drop), Err(TrustDenial::PermitExpired));
    let empty = node
        .begin_import(2, "shop_data", signed.clone(), NOW)
        .expect("signed");
    assert_eq!(node.trust.finish_import(&empty), Err(TrustDenial::OtherArchive));
    node.trust.expect_node(NodeId::from_bytes([5; 16]));
    assert!(is_unsigned("shop_data", signed));
}

#[test]
fn permit_fills_one_new_volume_even_if_imports_overlap_or_the_worker_restarts() {
    let mut node = node_with_permit(&permit(None));
    let begin = |node: &StackNode, volume| node.begin_import(volume, "shop_data", permit(None), NOW);
    // An interrupted import does not use the permit up.
    let [interrupted, retry] = [1, 2].map(|volume| begin(&node, volume).expect("signed"));
    assert_eq!(begin(&node, 2).map(drop), Err(TrustDenial::VolumeNotNew));
    assert_eq!(node.trust.finish_import(&retry), Ok(()));
    assert_eq!(
        node.trust.finish_import(&interrupted),
        Err(TrustDenial::PermitUsed)
    );
    let mount = |volume| {
        let task = edited(task(volume, "database", false), |spec| {
            spec.volumes[0].source = "shop_data".into()
        });
        node.trust.record_start(&parsed(task))
    };
    assert_eq!([1, 2].map(mount), [Err(TrustDenial::OtherVolume), Ok(())]);

    node.trust = WorkerTrustStore::open(node.directory.path(), None);
    node.trust.expect_node(NODE);
    node.trust.update(node.repository.wire(), 1);
    assert_eq!(begin(&node, 3).map(drop), Err(TrustDenial::PermitUsed));
}

#[test]
fn unreadable_trust_file_or_record_does_not_affect_running_tasks() {
    let (directory, _) = node(TrustLevel::Pinned);
    let invalid_host_file = WorkerTrustStore::open(directory.path(), Some("level = none"));
    std::fs::write(directory.path().join("trust"), b"").expect("written");
    for trust in [invalid_host_file, WorkerTrustStore::open(directory.path(), None)] {
        let altered = |task| trust.altered_tasks(&assigned(task, CONFIG), |_| true).len();
        assert_eq!(altered(database()), 0);
        assert_eq!(altered(task(1, "shell", true)), 1);
    }
}

#[test]
fn volume_keeps_its_name_when_the_worker_joins_again() {
    let (directory, _) = node(TrustLevel::Services);
    WorkerTrustStore::clear_membership(directory.path()).expect("cleared");
    let trust = WorkerTrustStore::open(directory.path(), None);
    assert_eq!(trust.root_version(), 0);
    let mut repository = TestRepository::new(1);
    repository.set_policy(TrustLevel::Services, &[]);
    trust.update(repository.wire(), 1);
    // This task has the volume ID of `database`.
    let thief = parsed(task(1, "shell", true));
    assert_eq!(trust.record_start(&thief), Err(TrustDenial::OtherVolume));
    assert_eq!(trust.record_start(&parsed(database())), Ok(()));
}

#[test]
fn volumes_are_checked_against_the_metadata_that_a_corrected_clock_admits() {
    let mut node = StackNode::new();
    let thief = stack_task("blog", "shop_data", 1);
    node.sign_task("stack-blog", &thief);
    let directory = tempdir().expect("a directory");
    let trust = WorkerTrustStore::open(directory.path(), Some(&node.repository.host_file("services")));
    trust.update_at(node.repository.wire(), 1, 0);
    assert!(lacks_access(&admit(&trust, thief, CONFIG)));
}
