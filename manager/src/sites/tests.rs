use bulkhead_proto::wire::{
    DesiredState, HostCertificate, IssuedCertificate, PublishedPort, StackRevision, TaskState,
};
use bulkhead_proto::{NodeId, ServiceId, limits};
use bulkhead_raft::state::create;
use prost::Message as _;

use super::*;
use crate::api::control::workloads::routes::MAX_CLUSTER_ROUTES;
use crate::controllers::orchestrator::{deployment, revision};
use crate::ownership::hosts::{SiteConflict, find_conflict};
use crate::plan::ControllerPlan;
use crate::workers::endpoints::testing::{commit, node, task};
use crate::workers::site_keys::SiteKeyTable;
use crate::workers::sites::table;

fn spec(name: &str, image: &str, routes: &str) -> ServiceSpec {
    ServiceSpec {
        name: name.into(),
        image_name: image.into(),
        ingress: routes
            .split_whitespace()
            .map(|route| route.parse().expect("a route"))
            .collect(),
        ..Default::default()
    }
}

/// Returns a service that has had these images and routes, in order.
fn service(id: u8, name: &str, history: &[(&str, &str)]) -> Service {
    let mut specs = history.iter().map(|(image, routes)| spec(name, image, routes));
    let first = revision::create(ServiceId::from_bytes([id; 16]), specs.next().expect("a spec"), 0);
    specs.fold(first, |service, spec| {
        revision::revise(&service, spec, 0).expect("a valid change")
    })
}

fn deployed(mut service: Service, state: RevisionState, previous: Option<ServiceSpec>) -> Service {
    service.revisions.push(StackRevision {
        state: state.into(),
        previous,
        ..Default::default()
    });
    service
}

/// Returns a running task on the node with the same id. It listens on the ports 80 and 90.
fn running(id: u8, service: u8, spec_version: u64) -> Task {
    let mut task = task(id, service, id, TaskState::Running);
    task.status.get_or_insert_default().open_ports = vec![80, 90];
    Task { spec_version, ..task }
}

fn cluster(services: Vec<Service>, tasks: Vec<Task>) -> State {
    let mut state = State::default();
    let nodes = (1..=6).map(|id| {
        create(Node {
            quarantined_at: i64::from(id == 6),
            ..node(id)
        })
    });
    for change in nodes
        .chain(services.into_iter().map(create))
        .chain(tasks.into_iter().map(create))
    {
        commit(&mut state, vec![change]);
    }
    state
}

/// Describes each route that the workers receive, with its backends as `TASK:PORT`.
fn routes(state: &State) -> Vec<String> {
    let table = table(state).unwrap_or_default();
    let mut lines = Vec::new();
    for site in &table.sites {
        for route in &site.routes {
            let service = table
                .services
                .iter()
                .find(|service| service.name == route.service);
            let backends = service.expect("the service is listed").backends(route);
            let backends =
                Vec::from_iter(backends.map(|to| format!(" {}:{}", to.endpoint.task_id[0], to.port)));
            lines.push(format!(
                "{}{} {}{}",
                site.host,
                route.path,
                route.service,
                backends.concat()
            ));
        }
    }
    lines
}

fn key_holders(state: &State) -> Vec<u8> {
    let mut certified = state.clone();
    for site in effective(state).values() {
        let record = HostCertificate {
            id: crate::ingress::record_key(site.stack, site.host).id().to_vec(),
            host: site.host.into(),
            stack: site.stack.into(),
            current: Some(IssuedCertificate::default()),
            ..Default::default()
        };
        commit(&mut certified, vec![create(record)]);
    }
    let keys = SiteKeyTable::of(&certified);
    Vec::from_iter((1..=6).filter(|id| !keys.hosts_of(NodeId::from_bytes([*id; 16])).is_empty()))
}

#[test]
fn each_task_serves_the_routes_of_its_own_template() {
    let history = [("v1", "a.test:80 old.test:80"), ("v2", "a.test:90 new.test:90")];
    let tasks = || vec![running(1, 11, 1), running(2, 11, 2)];
    let updating = cluster(vec![service(11, "web", &history)], tasks());
    assert_eq!(
        routes(&updating),
        ["a.test web 1:80 2:90", "new.test web 2:90", "old.test web 1:80"]
    );

    let mut returned = service(11, "web", &[history[0], history[1], ("v1", "a.test:81")]);
    returned.update.get_or_insert_default().is_rollback = true;
    assert_eq!(
        routes(&cluster(vec![returned], tasks())),
        ["a.test web 1:81 2:90"]
    );
}

#[test]
fn route_change_replaces_no_task_and_a_rollback_restores_the_routes_of_the_old_image() {
    let changed = service(11, "web", &[("v1", ""), ("v1", "a.test:80")]);
    assert_eq!((changed.versions.len(), &changed.update), (1, &None));
    assert_eq!(
        routes(&cluster(vec![changed], vec![running(1, 11, 1)])),
        ["a.test web 1:80"]
    );
    let old = spec("web", "v1", "a.test:80");
    assert_eq!(
        bulkhead_proto::spec::with_task_template(&spec("web", "v2", "a.test:90"), &old),
        old
    );
}

#[test]
fn route_moves_to_another_service_only_when_the_deployment_has_succeeded() {
    use RevisionState::{Failed, RolledBack, Succeeded, Unspecified as Open};
    let before = spec("old", "v1", "a.test:80");
    for (states, old_routes, is_new_ready, expected, holders) in [
        ((Open, Open), "", false, &["a.test old 1:80"][..], &[1, 2][..]),
        (
            (Open, Open),
            "",
            true,
            &["a.test old 1:80", "a.test/api new 2:90"],
            &[1, 2],
        ),
        (
            (Succeeded, Succeeded),
            "",
            true,
            &["a.test new 2:90", "a.test/api new 2:90"],
            &[2],
        ),
        ((Open, Failed), "", false, &["a.test old 1:80"], &[1, 2]),
        (
            (RolledBack, Failed),
            "a.test:80",
            false,
            &["a.test old 1:80"],
            &[1, 2],
        ),
        (
            (RolledBack, Failed),
            "a.test:80",
            true,
            &["a.test old 1:80", "a.test/api new 2:90"],
            &[1, 2],
        ),
    ] {
        let previous = (states.0 == Open).then(|| before.clone());
        let old = deployed(service(11, "old", &[("v1", old_routes)]), states.0, previous);
        let new = deployed(
            service(12, "new", &[("v1", "a.test:90 a.test/api:90")]),
            states.1,
            None,
        );
        let new_task = if is_new_ready {
            running(2, 12, 1)
        } else {
            task(2, 12, 2, TaskState::Starting)
        };
        let state = cluster(vec![new, old], vec![running(1, 11, 1), new_task]);
        assert_eq!(routes(&state), expected, "{states:?}");
        assert_eq!(key_holders(&state), holders, "{states:?}");
    }
}

#[test]
fn established_path_without_a_healthy_task_does_not_fall_back_to_a_shorter_one() {
    let services = vec![
        service(11, "web", &[("v1", "a.test:80")]),
        service(12, "api", &[("v1", "a.test/api:80")]),
    ];
    assert_eq!(
        routes(&cluster(services, vec![running(1, 11, 1)])),
        ["a.test web 1:80", "a.test/api api"]
    );
}

#[test]
fn only_trusted_nodes_with_a_replica_that_has_not_ended_get_the_key() {
    let tasks = vec![
        task(1, 11, 1, TaskState::Starting),
        Task {
            desired: DesiredState::Shutdown.into(),
            ..running(2, 11, 1)
        },
        task(3, 11, 3, TaskState::Shutdown),
        Task {
            held_until: 1,
            ..running(4, 11, 1)
        },
        running(5, 12, 1),
        running(6, 11, 1),
    ];
    let state = cluster(
        vec![
            service(11, "web", &[("v1", "a.test:80")]),
            service(12, "db", &[("v1", "")]),
        ],
        tasks,
    );
    assert_eq!(key_holders(&state), [1, 2]);
    assert_eq!(routes(&state), ["a.test web 2:80"]);
}

#[test]
fn stack_keeps_a_host_name_while_a_task_has_it_or_a_rollback_may_restore_it() {
    let routed = "a.test:80";
    let updating = service(11, "web", &[("v1", routed), ("v2", "")]);
    let updated = Service {
        update: None,
        ..updating.clone()
    };
    let deploying = deployed(
        service(11, "web", &[("v1", "")]),
        RevisionState::Unspecified,
        Some(spec("web", "v1", routed)),
    );
    for (owner, tasks, is_kept) in [
        (updating, vec![], true),
        (deploying, vec![], true),
        (updated.clone(), vec![running(1, 11, 1)], true),
        (updated, vec![], false),
    ] {
        let rival = ServiceSpec {
            stack: "blog".into(),
            ..spec("blog_web", "v1", "a.test/blog:80")
        };
        let conflict = find_conflict(&cluster(vec![owner], tasks), &rival, None);
        assert_eq!(conflict, is_kept.then(|| SiteConflict::Host("a.test".into())));
    }
}

#[test]
fn table_of_the_most_and_the_longest_routes_leaves_room_in_a_message() {
    let (label, path) = ("a".repeat(61), "p".repeat(127));
    let services = (0..32).map(|id| {
        let route = |number| format!("{id:030}{number:031}.{label}.{label}.{label}.tests/{path}:65535 ");
        let routes: String = (0..MAX_CLUSTER_ROUTES / 32).map(route).collect();
        service(id, &format!("{label}{id}"), &[("v1", routes.as_str())])
    });
    let table = table(&cluster(services.collect(), Vec::new())).expect("sites");
    assert_eq!(table.sites.len(), MAX_CLUSTER_ROUTES);
    assert!(table.encoded_len() < limits::MAX_MESSAGE_BYTES / 2);
}

#[test]
fn failed_deployment_returns_port_443_from_its_new_service_to_the_restored_routes() {
    let open = RevisionState::Unspecified;
    let web = deployed(
        service(11, "web", &[("v1", "")]),
        open,
        Some(spec("web", "v1", "a.test:80")),
    );
    let ports = vec![PublishedPort {
        host: 443,
        ..Default::default()
    }];
    let publishing = ServiceSpec {
        replicas: 1,
        ports,
        ..spec("proxy", "v1", "")
    };
    let mut proxy = deployed(
        revision::create(ServiceId::from_bytes([12; 16]), publishing, 0),
        open,
        None,
    );
    proxy.revisions[0].message = "it has failed".into();
    let mut state = cluster(vec![web, proxy], vec![running(1, 11, 1)]);
    for step in deployment::plan(&state, &ControllerPlan::default(), &Default::default(), 0).steps {
        commit(&mut state, step.changes);
    }
    assert_eq!(routes(&state), ["a.test web 1:80"]);
    assert_eq!(
        state
            .named("proxy")
            .and_then(current_spec)
            .map(|spec| spec.replicas),
        Some(0)
    );
}

#[test]
fn deployment_with_a_closed_port_takes_no_requests_and_fails_after_the_timeout() {
    let old = service(11, "old", &[("v1", "a.test:80")]);
    let mut new = deployed(
        service(12, "new", &[("v1", "a.test/api:81")]),
        RevisionState::Unspecified,
        None,
    );
    new.versions[0].spec.get_or_insert_default().replicas = 1;
    let new_task = Task {
        slot: 1,
        ..running(2, 12, 1)
    };
    let mut state = cluster(vec![old, new], vec![running(1, 11, 1), new_task]);
    let closed = target_ports::find_closed(&state, state.named("new").expect("it exists"));
    let deadline_ms = closed.expect("port 81").deadline_ms;
    for (now_ms, expected) in [
        (deadline_ms - 1, RevisionState::Unspecified),
        (deadline_ms, RevisionState::Failed),
    ] {
        for step in deployment::plan(&state, &ControllerPlan::default(), &Default::default(), now_ms).steps {
            commit(&mut state, step.changes);
        }
        let new: &Service = state.named("new").expect("it exists");
        assert_eq!(new.revisions[0].state(), expected);
        assert_eq!(routes(&state), ["a.test old 1:80"]);
    }
}

#[test]
fn application_may_take_its_whole_monitor_period_to_open_its_port() {
    let [default, short, long] = [0, 1_000, 300_000].map(|monitor_ms| {
        let mut web = service(11, "web", &[("v1", "a.test:81")]);
        let spec = web.versions[0].spec.get_or_insert_default();
        spec.update.get_or_insert_default().monitor_ms = monitor_ms;
        let state = cluster(vec![web], vec![running(1, 11, 1)]);
        let closed = target_ports::find_closed(&state, state.named("web").expect("it exists"));
        closed.expect("port 81").deadline_ms
    });
    assert_eq!((short - default, long - default), (0, 240_000));
}

#[test]
fn port_is_probed_in_advance_if_running_tasks_would_get_requests_of_an_existing_site_on_it() {
    let before = ("v1", "a.test:80");
    let state = cluster(vec![service(11, "web", &[before])], vec![running(1, 11, 1)]);
    for (after, is_probed) in [
        (("v1", "a.test:81"), true),
        (("v1", "a.test:80 a.test/api:81"), true),
        (("v1", "a.test:90"), false),
        (("v1", "a.test:80 b.test:81"), false),
        (("v2", "a.test:81"), false),
    ] {
        let changed = service(11, "web", &[before, after]);
        assert_eq!(
            target_ports::find_new(&state, &changed).is_some(),
            is_probed,
            "{after:?}"
        );
    }
}
