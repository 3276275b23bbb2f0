mod assigned_ports;
mod jobs;
mod named_networks;
mod replicated_volumes;
mod revisions;

use bulkhead_proto::wire::change::Change as Step;
use bulkhead_proto::wire::{
    BindMount, Cluster, Image, Network, NetworkMember, Object, ObjectAction, PublishedPort, RoleBinding,
    SecretReference, Stack, StackLimits, StackValue, UserRole, Volume, VolumeMount,
};
use bulkhead_raft::state::{FEATURE_VERSION, IntoObject as _, delete};

use super::*;
use crate::api::control::object::find;
use crate::api::control::testing::{apply_plan, assert_error, image, service};
use crate::auth::visibility;
use crate::controllers::orchestrator::delete_unused_values;
use crate::testing::{self, cluster_of, ring};

/// Returns a state with `objects`, in a cluster that can encrypt secrets.
fn state(objects: impl IntoIterator<Item = Object>) -> State {
    let cluster = Cluster {
        root_certificate: b"a root".to_vec(),
        feature_version: FEATURE_VERSION,
        ..cluster_of(&ring(1), [0xC1; 16], 0)
    };
    let objects = [cluster.into_object()].into_iter().chain(objects);
    testing::state(objects.map(|object| Step::Create(object).into()))
}

fn deploy_as(
    access: &UserAccess,
    state: &State,
    request: &DeployStackRequest,
) -> Result<StackDeploymentPlan, Status> {
    let context = DeployContext {
        access,
        ring: &ring(1),
        now_ms: 7,
    };
    plan_deployment(&visibility::view(state.clone(), access), request, &context)
}

fn deploy(state: &State, request: &DeployStackRequest) -> Result<StackDeploymentPlan, Status> {
    deploy_as(&UserAccess::admin("root"), state, request)
}

/// Commits a deployment, and returns its changes to objects other than services.
fn commit(state: &mut State, request: &DeployStackRequest) -> Vec<String> {
    let deployment = deploy(state, request).expect("the stack is valid");
    let describe =
        |change: &StackObjectChange| format!("{:?} {:?} {}", change.action(), change.kind(), change.name);
    let changes = deployment.object_changes.iter().map(describe).collect();
    apply_plan(state, &request.request_id, deployment.plan);
    changes
}

fn user(role: UserRole) -> UserAccess {
    UserAccess::new("ci", &[RoleBinding::new(role, "shop")])
}

/// Returns a request for one service that uses the secret `name`, whose value the stack file provides.
fn with_secret(id: u8, name: &str, value: &[u8]) -> DeployStackRequest {
    let mut web = spec("web", &[]);
    web.secrets.push(SecretReference {
        name: "key".into(),
        source: name.into(),
        ..Default::default()
    });
    let secret = StackValue {
        name: name.into(),
        value: value.to_vec(),
        ..Default::default()
    };
    DeployStackRequest {
        secrets: vec![secret],
        ..request(id, vec![web])
    }
}

fn dry_run(request: DeployStackRequest) -> DeployStackRequest {
    DeployStackRequest {
        dry_run: true,
        ..request
    }
}

fn spec(name: &str, networks: &[&str]) -> ServiceSpec {
    let network = |name: &&str| NetworkMember {
        name: (*name).into(),
        ..Default::default()
    };
    ServiceSpec {
        name: format!("shop_{name}"),
        stack: "shop".into(),
        replicas: 1,
        image_name: "web:1".into(),
        networks: networks.iter().map(network).collect(),
        ..Default::default()
    }
}

fn request(id: u8, services: Vec<ServiceSpec>) -> DeployStackRequest {
    DeployStackRequest {
        request_id: vec![id; 16],
        stack: "shop".into(),
        services,
        ..Default::default()
    }
}

/// Returns a short description of each change of a deployment: the service name and the action.
fn summarize(deployment: &StackDeploymentPlan) -> Vec<String> {
    let one = |change: &StackChange| {
        let spec = change
            .after
            .as_ref()
            .or(change.before.as_ref())
            .expect("a change has an old or a new spec");
        let word = match (&change.before, &change.after) {
            (None, _) => "new",
            (_, None) if change.orphaned => "stays",
            (_, None) => "goes",
            _ if change.replaces_tasks => "replaced",
            _ => "changed",
        };
        format!("{} {word}", spec.name.trim_start_matches("shop_"))
    };
    deployment.changes.iter().map(one).collect()
}

#[test]
fn redeploying_an_unchanged_stack_does_not_repeat_an_earlier_forced_restart() {
    let mut state = state([image(1, "web:1")]);
    let restarted = ServiceSpec {
        force_update: 1,
        ..spec("web", &[])
    };
    let first = request(5, vec![restarted]);
    let deployment = deploy(&state, &first).expect("the stack is valid");
    apply_plan(&mut state, &first.request_id, deployment.plan);
    let again = deploy(&state, &request(6, vec![spec("web", &[])])).expect("the stack is valid");
    assert!(again.changes.is_empty());
}

#[test]
fn stack_deploy_applies_changes_and_is_idempotent() {
    let mut state = state([image(1, "web:1"), image(2, "web:2")]);
    let first = request(
        5,
        vec![spec("web", &["shop_default"]), spec("db", &["shop_default"])],
    );
    let deployment = deploy(&state, &first).expect("a good stack");
    assert_eq!(summarize(&deployment), ["web new", "db new"]);
    apply_plan(&mut state, &first.request_id, deployment.plan);
    assert_eq!(
        find::<Network>(&state, "shop_default").expect("created").stack,
        "shop"
    );
    let again = deploy(&state, &request(6, first.services.clone())).expect("the same");
    assert!(again.plan.changes.is_empty() && again.changes.is_empty());

    let mut scaled = first.services.clone();
    scaled[0].replicas = 3;
    scaled[1].image_name = "web:2".into();
    assert_eq!(
        summarize(&deploy(&state, &request(6, scaled)).expect("good")),
        ["web changed", "db replaced"]
    );
    let fewer = request(6, vec![first.services[0].clone()]);
    assert_eq!(summarize(&deploy(&state, &fewer).expect("good")), ["db stays"]);
    let prune = DeployStackRequest { prune: true, ..fewer };
    assert_eq!(summarize(&deploy(&state, &prune).expect("good")), ["db goes"]);
    let retried = DeployStackRequest {
        if_index: 1,
        ..first.clone()
    };
    assert!(
        deploy(&state, &retried).is_ok(),
        "a retry does not conflict with its own changes"
    );
    let late = DeployStackRequest { if_index: 1, ..prune };
    assert_error(
        &deploy(&state, &late).expect_err("it changed"),
        Code::Conflict,
        "stack shop",
        "inspect it again",
    );
}

#[test]
fn dry_run_reports_every_problem_of_every_service() {
    let ports = vec![PublishedPort {
        host: 80,
        target: 80,
        ..Default::default()
    }];
    let directory = |path: &str| BindMount {
        source: path.into(),
        path: path.into(),
        read_only: true,
    };
    let services = vec![
        ServiceSpec {
            replicas: limits::MAX_REPLICAS + 1,
            ports: ports.clone(),
            bind_mounts: vec![directory("/srv/a"), directory("/srv/b")],
            ..spec("a", &["nowhere"])
        },
        ServiceSpec {
            ports,
            ..spec("b", &[])
        },
        spec("c", &[]),
    ];
    let dry_run = dry_run(request(5, services));
    let deployment = deploy(&state([]), &dry_run).expect("problems are part of the result");
    let problems = deployment.problems.iter();
    let found: Vec<_> = problems
        .map(|problem| (&*problem.service, &*problem.code))
        .collect();
    let expected = [
        ("shop_a", Code::BadField),
        ("shop_a", Code::UnknownReference),
        ("shop_a", Code::Denied),
        ("shop_a", Code::Denied),
        ("shop_b", Code::InUse),
    ];
    assert_eq!(found, expected.map(|(service, code)| (service, code.as_str())));
    assert_eq!(
        deployment.problems[3].hint,
        "bulkhead grant create bind-mount /srv/b --stack shop --read-only"
    );
    assert_eq!(summarize(&deployment), ["c new"]);
}

#[test]
fn stack_deploy_is_rejected_entirely_if_one_service_is_invalid() {
    let state = state([
        image(1, "web:1"),
        service(9, "other", 1, |spec| {
            spec.ports = vec![PublishedPort {
                host: 80,
                target: 80,
                ..Default::default()
            }];
            spec.image_id = vec![1; 16];
        }),
    ]);
    let port = |name: &str, host| ServiceSpec {
        ports: vec![PublishedPort {
            host,
            target: 80,
            ..Default::default()
        }],
        ..spec(name, &[])
    };
    for (services, code, part) in [
        (
            vec![port("a", 81), port("b", 81)],
            Code::InUse,
            "shop_a already publishes port 81",
        ),
        (
            vec![port("a", 80)],
            Code::InUse,
            "other already publishes port 80",
        ),
        (
            vec![spec("a", &["nowhere"])],
            Code::UnknownReference,
            "no network 'nowhere'",
        ),
        (vec![spec("a", &[]), spec("a", &[])], Code::BadField, "twice"),
        (
            vec![ServiceSpec {
                stack: "x".into(),
                ..spec("a", &[])
            }],
            Code::BadField,
            "does not belong to this stack",
        ),
    ] {
        let status = deploy(&state, &request(5, services)).expect_err(part);
        assert_error(&status, code, part, "");
    }
}

#[test]
fn stack_deploy_creates_secrets_and_services_in_one_transaction() {
    let staged = Image {
        superseded: true,
        ..Image::of(&image(2, "web:1")).expect("an image").clone()
    };
    let mut state = state([image(1, "web:1"), staged.into_object()]);
    let mut request = with_secret(5, "shop_key", b"one");
    request.staged_image_ids.push(vec![2; 16]);
    request.services[0].networks = spec("web", &["shop_default"]).networks;
    request.services[0].volumes.push(VolumeMount {
        source: "shop_data".into(),
        path: "/data".into(),
        read_only: false,
        no_copy: false,
    });
    let expected = [
        "Create Secret shop_key",
        "Create Network shop_default",
        "Create Volume shop_data",
        "Replace Image web:1",
    ];
    assert_eq!(commit(&mut state, &request), expected);
    let web = current_spec(find::<Service>(&state, "shop_web").expect("created")).expect("a spec");
    assert_eq!(web.image_id, [2; 16]);
    assert_eq!(
        web.secrets[0].secret_id,
        find::<Secret>(&state, "shop_key").expect("created").id
    );
    assert_eq!(
        find::<Volume>(&state, "shop_data").expect("created").stack,
        "shop"
    );
    request.request_id = vec![6; 16];
    assert!(
        deploy(&state, &request)
            .expect("the same")
            .plan
            .changes
            .is_empty()
    );
}

#[test]
fn stack_deploy_neither_replaces_nor_reveals_another_stacks_secret() {
    let mut state = state([image(1, "web:1")]);
    let mut billing = with_secret(5, "billing_key", b"real");
    billing.stack = "billing".into();
    (billing.services[0].name, billing.services[0].stack) = ("billing_web".into(), "billing".into());
    commit(&mut state, &billing);
    for access in [UserAccess::admin("root"), user(UserRole::Deployer)] {
        let guess = |value: &[u8]| deploy_as(&access, &state, &dry_run(with_secret(6, "billing_key", value)));
        let (right, wrong) = (guess(b"real").expect("a plan"), guess(b"fake").expect("a plan"));
        assert_eq!(right.problems[0].code, Code::OtherOwner.as_str());
        assert_eq!(
            (right.problems, right.object_changes),
            (wrong.problems, wrong.object_changes)
        );
        let status = deploy_as(&access, &state, &with_secret(6, "billing_key", b"fake")).expect_err("denied");
        assert_error(&status, Code::OtherOwner, "billing_key", "");
    }
}

#[test]
fn viewer_cannot_guess_a_secret_value_with_a_dry_run() {
    let mut state = state([image(1, "web:1")]);
    commit(&mut state, &with_secret(5, "shop_key", b"real"));
    let guess = dry_run(with_secret(6, "shop_key", b"real"));
    let status = deploy_as(&user(UserRole::Viewer), &state, &guess).expect_err("denied");
    assert_error(&status, Code::Denied, "'deploy'", "");
}

#[test]
fn plan_lists_the_services_of_other_stacks_that_a_new_secret_value_restarts() {
    let mut state = state([image(1, "web:1")]);
    commit(&mut state, &with_secret(5, "shop_key", b"one"));
    let secret_id = find::<Secret>(&state, "shop_key").expect("created").id.clone();
    let reader = service(9, "blog_web", 1, |spec| {
        spec.stack = "blog".into();
        spec.secrets.push(SecretReference {
            secret_id,
            ..Default::default()
        });
    });
    testing::commit(
        &mut state,
        vec![create(Service::of(&reader).expect("a service").clone())],
    );
    let request = dry_run(with_secret(6, "shop_key", b"two"));
    let restarts = |access: &UserAccess| {
        let deployment = deploy_as(access, &state, &request).expect("a plan");
        assert_eq!(summarize(&deployment), ["web replaced"]);
        let change = &deployment.object_changes[0];
        assert_eq!(change.action(), ObjectAction::Replace);
        (change.restarted_services.join(" "), change.hidden_services)
    };
    assert_eq!(restarts(&UserAccess::admin("root")), ("blog_web".to_owned(), 0));
    assert_eq!(restarts(&user(UserRole::Deployer)), (String::new(), 1));
}

#[test]
fn stack_secret_is_removed_with_its_last_service_unless_it_is_marked_external() {
    for is_external in [false, true] {
        let mut state = state([image(1, "web:1")]);
        commit(&mut state, &with_secret(5, "shop_key", b"one"));
        if is_external {
            let mut request = with_secret(6, "shop_key", b"");
            request.secrets.clear();
            assert_eq!(commit(&mut state, &request), ["Update Secret shop_key"]);
        }
        assert!(delete_unused_values(&state).steps.is_empty());
        let prune = DeployStackRequest {
            prune: true,
            ..request(7, Vec::new())
        };
        let removals = commit(&mut state, &prune);
        assert_eq!(
            removals == ["Remove Secret shop_key"],
            !is_external,
            "{removals:?}"
        );
        let gone = delete(find::<Service>(&state, "shop_web").expect("being removed"));
        testing::commit(&mut state, vec![gone]);
        assert_eq!(delete_unused_values(&state).steps.is_empty(), is_external);
    }
}

#[test]
fn deployment_that_does_not_fit_in_one_transaction_is_rejected() {
    let value = vec![1; limits::MAX_SECRET_BYTES];
    let mut request = with_secret(5, "shop_a", &value);
    for name in ["shop_b", "shop_c"] {
        request.secrets.extend(with_secret(5, name, &value).secrets);
    }
    let status = deploy(&state([image(1, "web:1")]), &request).expect_err("too large");
    assert_error(&status, Code::OverLimit, "one deployment", "external");
}

#[test]
fn stack_deploy_dry_run_reports_each_violated_stack_limit() {
    let limits = StackLimits {
        replicas: Some(1),
        ..Default::default()
    };
    let stack = Stack {
        meta: None,
        id: vec![9; 16],
        name: "shop".into(),
        limits: Some(limits),
    };
    let state = state([image(1, "web:1"), stack.into_object()]);
    let mut web = spec("web", &[]);
    (web.replicas, web.priority) = (2, 1);
    let deployment = deploy_as(&user(UserRole::Deployer), &state, &dry_run(request(5, vec![web])));
    let problems = deployment.expect("a plan").problems;
    assert_eq!(problems.len(), 2);
    for (problem, rule) in problems.iter().zip(["'max-priority'", "'replicas'"]) {
        assert_eq!(problem.code, Code::StackLimit.as_str());
        assert!(problem.message.contains(rule), "{problem:?}");
    }
}

#[test]
fn pull_policy_is_stored_from_feature_version_2_without_replacing_tasks() {
    for (feature_version, stored) in [(1, ""), (2, "daily")] {
        let cluster = Cluster {
            root_certificate: b"a root".to_vec(),
            feature_version,
            ..cluster_of(&ring(1), [0xC1; 16], 0)
        };
        let objects = [cluster.into_object(), image(1, "web:1")];
        let mut state = testing::state(objects.map(|object| Step::Create(object).into()));
        commit(&mut state, &request(5, vec![spec("web", &[])]));
        let daily = ServiceSpec {
            pull_policy: "daily".into(),
            ..spec("web", &[])
        };
        commit(&mut state, &request(6, vec![daily]));
        let service = find::<Service>(&state, "shop_web").expect("deployed");
        assert_eq!(service.versions.len(), 1);
        assert_eq!(current_spec(service).expect("a spec").pull_policy, stored);
    }
}

#[test]
fn size_in_a_stack_file_is_given_to_new_and_existing_volumes() {
    let sized = |id: u8, name: &str, size_bytes: u64| {
        let mut db = spec("db", &[]);
        db.volumes.push(VolumeMount {
            source: name.into(),
            path: "/data".into(),
            read_only: false,
            no_copy: false,
        });
        let name = name.to_owned();
        DeployStackRequest {
            volumes: vec![bulkhead_proto::wire::StackVolume {
                name,
                size_bytes,
                replicas: 0,
            }],
            ..request(id, vec![db])
        }
    };
    let mut state = state([image(1, "web:1")]);
    let request = sized(1, "shop_data", 1 << 30);
    let deployment = deploy_as(&user(UserRole::Deployer), &state, &request).expect("the stack is valid");
    apply_plan(&mut state, &request.request_id, deployment.plan);
    let volume = find::<Volume>(&state, "shop_data").expect("created");
    assert_eq!(volume.size_bytes, 1 << 30);
    assert!(state.by_id::<Secret>(&volume.secret_id).is_some());
    assert!(deploy(&state, &sized(2, "shop_data", 1 << 30)).is_ok());
    let status = deploy(&state, &sized(3, "shop_new", 1)).expect_err("too small");
    assert_error(&status, Code::OverLimit, "16 MiB", "");
    for (id, source, name) in [
        (4, "shop_data", "shop_data"),
        (5, "shop_{{.Task.Slot}}", "shop_1"),
    ] {
        let request = sized(id, source, 2 << 30);
        let deployment = deploy_as(&user(UserRole::Deployer), &state, &request).expect(source);
        apply_plan(&mut state, &request.request_id, deployment.plan);
        assert_eq!(find::<Volume>(&state, name).expect(name).size_bytes, 2 << 30);
    }
}
