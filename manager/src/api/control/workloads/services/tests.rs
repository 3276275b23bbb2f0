use bulkhead_proto::wire::{
    DesiredState, PublishMode, PublishedPort, Role, SecretReference, TaskState, TaskStatus,
};

use bulkhead_raft::state::IntoObject as _;

use super::*;
use crate::api::control::testing::{
    apply_plan, assert_error, image, node, plan, secret, service, state, task,
};

fn spec() -> ServiceSpec {
    ServiceSpec {
        name: "shop".into(),
        replicas: 2,
        image_name: "web:1".into(),
        secrets: vec![SecretReference {
            name: "db".into(),
            ..Default::default()
        }],
        ..Default::default()
    }
}

fn creation(spec: ServiceSpec) -> CreateServiceRequest {
    CreateServiceRequest {
        request_id: vec![5; 16],
        service_id: vec![9; 16],
        spec: Some(spec),
    }
}

fn update_of(state: &State, spec: ServiceSpec, request: u8) -> UpdateServiceRequest {
    UpdateServiceRequest {
        request_id: vec![request; 16],
        selector: "shop".into(),
        spec: Some(spec),
        version: find::<Service>(state, "shop").expect("there").version(),
        raise_version: false,
        is_rollback: false,
    }
}

#[test]
fn priority_changes_within_a_spec_version_only_from_feature_version_2() {
    for (feature_version, priorities) in [(1, &[0, 7][..]), (2, &[7])] {
        let state = crate::testing::objects::state_at_version(feature_version, []);
        let old = revision::create(ServiceId::from_bytes([9; 16]), spec(), 0);
        let urgent = ServiceSpec {
            priority: 7,
            ..spec()
        };
        let new = revised(&state, &old, urgent, 1).expect("revised");
        let specs = new.versions.iter().flat_map(|version| &version.spec);
        assert_eq!(Vec::from_iter(specs.map(|spec| spec.priority)), priorities);
    }
}

#[test]
fn port_for_one_address_family_is_rejected_until_every_node_can_keep_it_closed_for_the_other() {
    let port = PublishedPort {
        host: 80,
        target: 80,
        ..Default::default()
    };
    let request = creation(ServiceSpec {
        ports: vec![port.with_listen_address(std::net::Ipv4Addr::UNSPECIFIED.into())],
        ..spec()
    });
    let create_at = |version| {
        let objects = [image(1, "web:1"), secret(2, "db")];
        create(
            &crate::testing::objects::state_at_version(version, objects),
            &request,
            7,
        )
    };
    let status = create_at(1).expect_err("release 0.1 may still run");
    assert_error(&status, Code::Unsupported, "0.0.0.0", "--feature-version 2");
    create_at(2).expect("all nodes are upgraded");
}

#[test]
fn tmpfs_needs_feature_version_2_unless_it_has_the_defaults() {
    let old = crate::testing::objects::state_at_version(1, [image(1, "web:1"), secret(2, "db")]);
    let error = |path: &str, mode| {
        let mut spec = spec();
        spec.tmpfs = vec![bulkhead_proto::wire::TmpfsMount {
            path: path.into(),
            ..Default::default()
        }];
        spec.tmpfs[0].set_mode(mode);
        create(&old, &creation(spec), 7).err()
    };
    assert!(error("/run", 0o1777).is_none());
    for (path, mode) in [("/run", 0o700), ("/dev/shm", 0o1777)] {
        assert_error(
            &error(path, mode).expect(path),
            Code::Unsupported,
            "tmpfs",
            "--feature-version 2",
        );
    }
}

#[test]
fn rollback_is_marked_only_if_it_starts_an_update_at_feature_version_2() {
    let forced = |force_update| ServiceSpec {
        force_update,
        ..spec()
    };
    for (feature_version, to, expected) in [(2, 0, true), (2, 1, false), (1, 0, false)] {
        let state = crate::testing::objects::state_at_version(feature_version, []);
        let first = revision::create(ServiceId::from_bytes([9; 16]), spec(), 0);
        let old = revised(&state, &first, forced(1), 1).expect("revised");
        let mut new = revised(&state, &old, forced(to), 2).expect("revised");
        mark_rollback(&state, &old, &mut new);
        assert_eq!(new.update.expect("an update").is_requested_rollback, expected);
    }
}

#[test]
fn nocopy_needs_feature_version_2() {
    let mut spec = spec();
    spec.volumes.push(bulkhead_proto::wire::VolumeMount {
        source: "data".into(),
        path: "/data".into(),
        read_only: false,
        no_copy: true,
    });
    let old = crate::testing::objects::state_at_version(1, [image(1, "web:1"), secret(2, "db")]);
    let status = create(&old, &creation(spec), 7).expect_err("release 0.1 would copy");
    assert_error(&status, Code::Unsupported, "nocopy", "--feature-version 2");
}

#[test]
fn service_creation_resolves_image_and_secret_names_to_ids() {
    let mut state = state([image(1, "web:1"), secret(2, "db")]);
    let request = creation(spec());
    let decided = plan(create(&state, &request, 7).expect("planned"));
    apply_plan(&mut state, &request.request_id, decided);
    let created = find::<Service>(&state, "shop").expect("there").clone();
    let kept = current_spec(&created).expect("a spec");
    assert_eq!(
        (&kept.image_id[..], &kept.image_digest[..]),
        (&[1; 16][..], &[1; 32][..])
    );
    assert_eq!(kept.secrets[0].secret_id, [2; 16]);
}

#[test]
fn image_name_with_a_digest_never_resolves_to_other_content() {
    let name = |id: u8| format!("web:1@{}", bulkhead_proto::Digest::from_bytes([id; 32]));
    let state = state([image(1, &name(1)), image(3, &name(4)), secret(2, "db")]);
    for (named, image_id, is_resolved) in [(1, vec![], true), (4, vec![], false), (4, vec![3; 16], false)] {
        let requested = ServiceSpec {
            image_name: name(named),
            image_id,
            ..spec()
        };
        let resolved = resolve(&state, &requested, None, &ServiceSpecResolutionContext::default());
        assert_eq!(resolved.is_ok(), is_resolved, "{resolved:?}");
    }
}

#[test]
fn scaling_service_adds_no_spec_version_but_image_change_does() {
    let mut state = state([image(1, "web:1"), image(3, "web:2"), secret(2, "db")]);
    let decided = plan(create(&state, &creation(spec()), 7).expect("planned"));
    apply_plan(&mut state, &[5; 16], decided);
    let kept = current_spec(find::<Service>(&state, "shop").expect("there"))
        .expect("a spec")
        .clone();

    let mut scaled = kept.clone();
    scaled.replicas = 5;
    let request = update_of(&state, scaled, 6);
    let decided = plan(update(&state, &request, 8).expect("planned"));
    apply_plan(&mut state, &request.request_id, decided);
    assert_eq!(find::<Service>(&state, "shop").expect("there").versions.len(), 1);

    let mut moved = kept.clone();
    moved.image_name = "web:2".into();
    let request = update_of(&state, moved, 7);
    let decided = plan(update(&state, &request, 9).expect("planned"));
    apply_plan(&mut state, &request.request_id, decided);
    let now = find::<Service>(&state, "shop").expect("there");
    assert_eq!(
        (
            now.versions.len(),
            &current_spec(now).expect("a spec").image_id[..]
        ),
        (2, &[3; 16][..])
    );

    let mut stale = update_of(&state, kept, 8);
    stale.version -= 1;
    let status = update(&state, &stale, 9).expect_err("overtaken");
    assert_error(&status, Code::Conflict, "service shop", "inspect it again");
}

#[test]
fn moving_an_image_tag_does_not_affect_services_pinned_to_a_digest() {
    let mut old = Image::of(&image(1, "web:1")).expect("an image").clone();
    old.superseded = true;
    let state = state([old.into_object(), image(3, "web:1"), secret(2, "db")]);
    let with = ServiceSpecResolutionContext::default();
    let deployed = resolve(&state, &spec(), None, &with).expect("a valid spec");
    assert_eq!(deployed.image_digest, [3; 32]);

    let previous = ServiceSpec {
        image_id: vec![1; 16],
        ..deployed.clone()
    };
    let rolled_back = resolve(&state, &previous, Some(&deployed), &with).expect("a valid spec");
    assert_eq!(
        (rolled_back.image_id, rolled_back.image_digest),
        (vec![1; 16], vec![1; 32])
    );
}

#[test]
fn spec_versions_used_only_by_stopped_tasks_are_pruned() {
    let mut state = state([image(1, "web:1"), secret(2, "db")]);
    let decided = plan(create(&state, &creation(spec()), 7).expect("planned"));
    apply_plan(&mut state, &[5; 16], decided);
    for number in 1..=20 {
        let service = find::<Service>(&state, "shop").expect("there");
        let newest = service.versions.last().expect("a version");
        let ended = Task {
            id: vec![100 + number; 16],
            service_id: service.id.clone(),
            spec_version: newest.number,
            status: Some(TaskStatus {
                state: TaskState::Shutdown.into(),
                ..Default::default()
            }),
            ..Default::default()
        };
        let mut next = newest.spec.clone().expect("a spec");
        next.environment = vec![format!("V={number}")];
        let request = update_of(&state, next, number + 5);
        let decided = update(&state, &request, 8).unwrap_or_else(|why| panic!("{number}: {why}"));
        apply_plan(&mut state, &request.request_id, plan(decided).create(ended));
    }
}

#[test]
fn service_spec_with_missing_or_forbidden_reference_is_rejected() {
    let state = state([image(1, "web:1"), secret(2, "db")]);
    let check = |edit: fn(&mut ServiceSpec), code, message: &str, hint: &str| {
        let mut spec = spec();
        edit(&mut spec);
        let status = create(&state, &creation(spec), 7).expect_err(message);
        assert_error(&status, code, message, hint);
    };
    check(
        |spec| spec.image_name = "web:9".into(),
        Code::UnknownReference,
        "no image 'web:9'",
        "image load",
    );
    check(
        |spec| spec.secrets[0].name = "nope".into(),
        Code::UnknownReference,
        "no secret 'nope'",
        "secret create",
    );
    // A registry's password is never sent to a worker, whether it is selected by name or by id.
    let registry = Registry {
        id: vec![6; 16],
        name: "r.example".into(),
        secret_id: vec![2; 16],
        ..Default::default()
    };
    let login =
        crate::api::control::testing::state([image(1, "web:1"), secret(2, "db"), registry.into_object()]);
    let mut by_id = spec();
    by_id.secrets[0].secret_id = vec![2; 16];
    for spec in [spec(), by_id] {
        let status = create(&login, &creation(spec), 7).expect_err("a login");
        assert_error(&status, Code::Denied, "registry login", "a separate secret");
    }
    let request = CreateServiceRequest {
        spec: None,
        ..creation(spec())
    };
    assert_error(
        &create(&state, &request, 7).expect_err("none"),
        Code::BadField,
        "spec: this field is required",
        "",
    );
}

#[test]
fn removing_a_service_only_marks_it_for_deletion_and_can_be_repeated() {
    let mut state = state([
        image(1, "web:1"),
        service(9, "shop", 2, |spec| spec.image_id = vec![1; 16]),
    ]);
    let shop = find(&state, "shop").expect("there");
    let decided = plan(remove(shop));
    apply_plan(&mut state, &[4; 16], decided);
    let marked = find::<Service>(&state, "shop").expect("still there");
    assert!(marked.removing);
    assert_eq!(summarize(&state, marked, 0).desired, 0);
    assert!(remove(marked).changes.is_empty());
}

#[test]
fn removal_in_progress_can_be_forced_and_stays_forced() {
    let mut state = state([service(9, "shop", 2, |_| {})]);
    let removal = plan(remove(find(&state, "shop").expect("there")));
    apply_plan(&mut state, &[4; 16], removal);
    let forced = remove_by_force(&state, find(&state, "shop").expect("there")).expect("enabled");
    apply_plan(&mut state, &[5; 16], plan(forced));
    let marked = find::<Service>(&state, "shop").expect("still there");
    assert!(marked.removal_forced && remove(marked).changes.is_empty());
    let not_upgraded = crate::testing::objects::state_at_version(1, []);
    assert!(remove_by_force(&not_upgraded, marked).is_err());
}

#[test]
fn service_urls_point_to_nodes_that_run_a_replica() {
    let mut here = node(4, "here", Role::Worker);
    let mut six = node(5, "six", Role::Worker);
    for (object, address) in [(&mut here, "127.77.0.4:555"), (&mut six, "::1")] {
        if let Some(bulkhead_proto::wire::object::Object::Node(node)) = &mut object.object {
            node.address = address.into();
            node.set_availability(Availability::Active);
        }
    }
    let running = |id: u8, node: u8, run: TaskState| {
        task(id, 9, |task| {
            task.node_id = vec![node; 16];
            task.set_desired(DesiredState::Running);
            task.status = Some(TaskStatus {
                state: run.into(),
                ..Default::default()
            });
        })
    };
    let state = state([
        here,
        six,
        image(1, "web:1"),
        service(9, "shop", 3, |spec| {
            spec.image_id = vec![1; 16];
            spec.ports = vec![PublishedPort {
                host: 8080,
                target: 80,
                ..Default::default()
            }];
        }),
        running(20, 4, TaskState::Running),
        running(21, 4, TaskState::Running),
        running(22, 5, TaskState::Running),
        running(23, 5, TaskState::Starting),
    ]);
    let summary = summarize(&state, find::<Service>(&state, "shop").expect("there"), 0);
    assert_eq!((summary.running, summary.desired), (3, 3));
    assert_eq!(summary.urls, ["http://127.77.0.4:8080", "http://[::1]:8080"]);
}

#[test]
fn two_services_cannot_publish_the_same_cluster_wide_port() {
    let port = |mode: PublishMode| PublishedPort {
        host: 80,
        target: 80,
        mode: mode.into(),
        ..Default::default()
    };
    let (all, own_ports) = (PublishMode::Unspecified, PublishMode::Host);
    for (taken, requested, free) in [
        (all, all, false),
        (all, own_ports, false),
        (own_ports, all, false),
        (own_ports, own_ports, true),
    ] {
        let shop = service(9, "shop", 1, |spec| spec.ports = vec![port(taken)]);
        let state = state([image(1, "web:1"), shop]);
        let mut spec = ServiceSpec {
            ports: vec![port(requested)],
            ..Default::default()
        };
        let others = || state.services().filter_map(current_spec);
        let own_ports = [port(requested)];
        assert!(
            check_port_conflicts(&state, others(), &spec, &own_ports).is_ok(),
            "the service already has the port"
        );
        spec.name = "other".into();
        assert_eq!(check_port_conflicts(&state, others(), &spec, &[]).is_ok(), free);
    }
}
