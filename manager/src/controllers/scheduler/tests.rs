mod platforms;
mod priorities;
mod reference;
mod retiring_nodes;

use bulkhead_proto::wire::{self, change, object};
use bulkhead_raft::state::{FEATURE_VERSION, State, create};
use prost::Message as _;

use super::explain::PendingTaskExplanation;
use super::filter_reason::NodeRejectionReason;
use super::placement::PLACEMENTS_PER_PASS;
use super::*;

const MIB: u64 = 1 << 20;

pub(super) fn node(id: u8, memory_mib: u64) -> wire::Node {
    wire::Node {
        id: vec![id; 16],
        name: format!("n{id}"),
        role: wire::Role::Worker as i32,
        status: wire::NodeStatus::Ready as i32,
        availability: wire::Availability::Active as i32,
        description: Some(wire::NodeDescription {
            cpu_millis: 4_000,
            memory_bytes: memory_mib * MIB,
            ..Default::default()
        }),
        ..Default::default()
    }
}

pub(super) fn service(id: u8, memory_mib: u64, ports: &[u32]) -> wire::Service {
    let spec = wire::ServiceSpec {
        name: format!("s{id}"),
        reservation: Some(wire::Resources {
            memory_bytes: memory_mib * MIB,
            ..Default::default()
        }),
        ports: ports
            .iter()
            .map(|&host| wire::PublishedPort {
                host,
                target: 80,
                ..Default::default()
            })
            .collect(),
        ..Default::default()
    };
    let version = wire::ServiceVersion {
        number: 1,
        spec: Some(spec),
        created_at: 0,
    };
    wire::Service {
        id: vec![id; 16],
        versions: vec![version],
        ..Default::default()
    }
}

pub(super) fn pending(service: u8, slot: u8) -> wire::Task {
    let mut id = vec![service; 16];
    id[15] = slot;
    wire::Task {
        id,
        service_id: vec![service; 16],
        slot: slot.into(),
        spec_version: 1,
        desired: wire::DesiredState::Running as i32,
        ..Default::default()
    }
}

/// Checks that a rootless node is rejected only if the service requests a feature that the node lacks.
#[test]
fn scheduler_skips_rootless_nodes_for_tasks_that_need_privileged_ports_or_resource_limits() {
    let mut rootless = node(1, 1_000);
    let description = rootless.description.as_mut().expect("a description");
    (
        description.min_published_port,
        description.no_memory_limit,
        description.no_pids_limit,
    ) = (1_024, true, true);
    let explained = |service: &wire::Service| {
        let cluster = ClusterFixture {
            nodes: vec![rootless.clone()],
            services: vec![service.clone()],
            tasks: vec![],
        };
        let explanation = cluster.explain();
        let reasons = explanation.groups[0].0.iter().map(ToString::to_string);
        (
            reasons.collect::<Vec<_>>().join("; "),
            explanation.schedulable_when_empty,
        )
    };
    assert_eq!(explained(&service(1, 1, &[8080])), (String::new(), true));
    let mut demanding = service(1, 1, &[80]);
    demanding.versions[0].spec.as_mut().expect("a spec").limit = Some(wire::Resources {
        memory_bytes: MIB,
        cpu_millis: 100,
        pids: 0,
    });
    assert_eq!(
        explained(&demanding),
        (
            "port 80: a rootless node can only publish ports 1024 and above; the node cannot enforce a \
             memory limit"
                .to_owned(),
            false
        )
    );
}

#[test]
fn replicas_that_share_a_network_avoid_rootless_workers_if_another_worker_can_connect_them() {
    let mut rootless = node(1, 1_000);
    rootless.description.as_mut().expect("a description").no_mesh = true;
    for (replicas, has_other_worker, suits) in [(2, true, false), (1, true, true), (2, false, true)] {
        let mut nodes = vec![rootless.clone()];
        nodes.extend(has_other_worker.then(|| node(2, 1_000)));
        let cache = ClusterFixture {
            nodes,
            services: vec![],
            tasks: vec![],
        }
        .cache();
        let spec = wire::ServiceSpec {
            replicas,
            networks: vec![wire::NetworkMember {
                optional: true,
                ..Default::default()
            }],
            ..Default::default()
        };
        let request =
            super::filter::PlacementRequest::new(cache.state(), &[9; 16], &spec).expect("a valid id");
        assert_eq!(request.suits(&rootless), suits, "{replicas} {has_other_worker}");
    }
}

pub(super) struct ClusterFixture {
    pub(super) nodes: Vec<wire::Node>,
    pub(super) services: Vec<wire::Service>,
    pub(super) tasks: Vec<wire::Task>,
}

impl ClusterFixture {
    /// Builds the scheduler cache. Each object is written at the time in its metadata.
    pub(super) fn cache(&self) -> SchedulerCache {
        let specs = self.services.iter().flat_map(|service| &service.versions[0].spec);
        let secrets = specs
            .flat_map(|spec| &spec.secrets)
            .map(|reference| wire::Secret {
                id: reference.secret_id.clone(),
                name: reference.name.clone(),
                ..Default::default()
            });
        let secrets = secrets.map(|secret| (0, create(secret)));
        let nodes = self.nodes.iter().map(|node| (0, create(node.clone())));
        let services = self.services.iter().map(|service| (0, create(service.clone())));
        let tasks = self.tasks.iter().map(|task| {
            let at = task.meta.as_ref().map_or(0, |meta| meta.updated_at);
            (at, create(task.clone()))
        });
        let mut state = State::default();
        for (at, change) in secrets.chain(nodes).chain(services).chain(tasks) {
            let transaction = wire::Transaction {
                feature_version: FEATURE_VERSION,
                at,
                changes: vec![change],
                ..Default::default()
            };
            let applied = state.apply(state.index() + 1, 1, &transaction.encode_to_vec());
            assert_eq!(
                applied.expect("a supported feature version").outcome.rejection,
                None
            );
        }
        SchedulerCache::of(state)
    }

    /// Explains where the first service's next task could run.
    fn explain(&self) -> PendingTaskExplanation {
        let service = &self.services[0];
        let spec = service.versions[0].spec.as_ref().expect("a spec");
        let cache = self.cache();
        explain(&cache, &service.id, spec, None).expect("an id")
    }

    /// Applies one scheduling pass and returns the number of changed tasks.
    fn run_pass(&mut self) -> usize {
        let cache = self.cache();
        let (mut state, steps) = (cache.state().clone(), plan(&cache, 1).steps);
        for step in &steps {
            let transaction = wire::Transaction {
                feature_version: FEATURE_VERSION,
                preconditions: step.preconditions.clone(),
                changes: step.changes.clone(),
                ..Default::default()
            };
            let applied = state.apply(state.index() + 1, 1, &transaction.encode_to_vec());
            assert_eq!(
                applied.expect("a supported feature version").outcome.rejection,
                None
            );
        }
        let changes: Vec<_> = steps.into_iter().flat_map(|step| step.changes).collect();
        for change in &changes {
            let Some(change::Change::Replace(wire::Object {
                object: Some(object::Object::Task(new)),
            })) = &change.change
            else {
                panic!("the scheduler only replaces tasks: {change:?}");
            };
            let old = self
                .tasks
                .iter_mut()
                .find(|task| task.id == new.id)
                .expect("a known task");
            *old = (**new).clone();
        }
        changes.len()
    }

    fn nodes_of_tasks(&self) -> Vec<Option<u8>> {
        self.tasks
            .iter()
            .map(|task| task.node_id.first().copied())
            .collect()
    }
}

#[track_caller]
fn check(mut cluster: ClusterFixture, expected: &[Option<u8>]) -> ClusterFixture {
    cluster.run_pass();
    assert_eq!(cluster.nodes_of_tasks(), expected);
    assert_eq!(cluster.run_pass(), 0, "a second pass finds nothing to do");
    cluster
}

#[test]
fn replicas_spread_over_nodes_and_ties_go_to_the_smaller_node_id() {
    let tasks = (1..=4).map(|slot| pending(9, slot)).collect();
    let cluster = ClusterFixture {
        nodes: vec![node(2, 1024), node(1, 1024)],
        services: vec![service(9, 10, &[])],
        tasks,
    };
    check(cluster, &[Some(1), Some(2), Some(1), Some(2)]);
}

#[test]
fn replicas_are_spread_over_zones_first_and_then_over_nodes() {
    let in_zone = |id: u8, zone: &str, rack: &str| {
        let label = |key: &str, value: &str| wire::Label {
            key: key.into(),
            value: value.into(),
        };
        wire::Node {
            labels: vec![label("zone", zone), label("rack", rack)],
            ..node(id, 1024)
        }
    };
    let mut spread = service(9, 10, &[]);
    spread.versions[0].spec.as_mut().expect("a spec").spread = vec!["zone".into(), "rack".into()];
    let cluster = ClusterFixture {
        nodes: vec![
            in_zone(1, "a", "1"),
            in_zone(2, "a", "1"),
            in_zone(3, "a", "2"),
            in_zone(4, "b", "1"),
        ],
        services: vec![spread],
        tasks: (1..=6).map(|slot| pending(9, slot)).collect(),
    };
    let expected_nodes = [Some(1), Some(4), Some(3), Some(4), Some(2), Some(4)];
    check(cluster, &expected_nodes);
}

#[test]
fn task_stays_pending_with_a_reason_if_no_node_has_enough_free_memory() {
    let tasks = (1..=3).map(|slot| pending(9, slot)).collect();
    let cluster = ClusterFixture {
        nodes: vec![node(1, 700)],
        services: vec![service(9, 300, &[])],
        tasks,
    };
    let cluster = check(cluster, &[Some(1), Some(1), None]);
    assert_eq!(
        cluster.tasks[2].pending_reasons,
        ["1 node: memory: 300MiB requested, 100MiB free"]
    );
}

#[test]
fn task_stays_pending_with_a_reason_if_its_stack_has_used_its_share_of_the_node() {
    let of_stack = |id: u8, stack: &str| {
        let mut service = service(id, 0, &[]);
        service.versions[0].spec.as_mut().expect("a spec").stack = stack.into();
        service
    };
    let of_blog = (1..=5).flat_map(|id| (1..=241).map(move |slot| pending(id, slot)));
    let mut cluster = ClusterFixture {
        nodes: vec![node(1, 1_000)],
        services: (1..=6)
            .map(|id| of_stack(id, if id == 6 { "shop" } else { "blog" }))
            .collect(),
        tasks: of_blog.chain([pending(6, 1)]).collect(),
    };
    cluster.run_pass();
    let waiting = Vec::from_iter(cluster.tasks.iter().filter(|task| task.node_id.is_empty()));
    assert_eq!(waiting.len(), 5);
    for task in waiting {
        assert_eq!(task.service_id, [5; 16]);
        assert_eq!(
            task.pending_reasons,
            ["1 node: the stack has used its share of the node's tasks"]
        );
    }
}

#[test]
fn stopping_task_keeps_its_reservation_until_it_exits() {
    let mut stopping = pending(9, 1);
    stopping.node_id = vec![1; 16];
    stopping.desired = wire::DesiredState::Shutdown as i32;
    stopping.status = Some(wire::TaskStatus {
        state: wire::TaskState::Running as i32,
        ..Default::default()
    });
    let mut ended = stopping.clone();
    ended.status = Some(wire::TaskStatus {
        state: wire::TaskState::Shutdown as i32,
        ..Default::default()
    });
    let cluster = |first| ClusterFixture {
        nodes: vec![node(1, 400)],
        services: vec![service(9, 300, &[])],
        tasks: vec![first, pending(9, 2)],
    };
    check(cluster(stopping), &[Some(1), None]);
    check(cluster(ended), &[Some(1), Some(1)]);
}

#[test]
fn replicas_of_one_service_can_share_a_host_port_but_different_services_cannot() {
    let cluster = ClusterFixture {
        nodes: vec![node(1, 400)],
        services: vec![service(8, 1, &[80]), service(9, 1, &[80])],
        tasks: vec![pending(8, 1), pending(8, 2), pending(9, 1)],
    };
    let cluster = check(cluster, &[Some(1), Some(1), None]);
    assert_eq!(
        cluster.tasks[2].pending_reasons,
        ["1 node: host port 80 is in use by another service"]
    );
}

#[test]
fn tasks_are_not_scheduled_on_managers_or_on_unavailable_workers() {
    let mut down = node(1, 400);
    down.status = wire::NodeStatus::Down as i32;
    let mut paused = node(2, 400);
    paused.availability = wire::Availability::Pause as i32;
    let mut draining = node(3, 400);
    draining.availability = wire::Availability::Drain as i32;
    let mut manager = node(4, 400);
    manager.role = wire::Role::Manager as i32;
    let nodes = vec![down, paused, draining, manager];
    let cluster = check(
        ClusterFixture {
            nodes,
            services: vec![service(9, 1, &[])],
            tasks: vec![pending(9, 1)],
        },
        &[None],
    );
    let explanation = cluster.explain();
    let reasons: Vec<_> = explanation
        .groups
        .iter()
        .map(|(reasons, _)| reasons.clone())
        .collect();
    assert_eq!(
        reasons,
        [
            [NodeRejectionReason::NotReady],
            [NodeRejectionReason::Paused],
            [NodeRejectionReason::Draining]
        ]
    );
    assert!(explanation.schedulable_when_empty);
}

#[test]
fn ready_node_that_reports_a_shutdown_gets_no_task() {
    let mut stopping = node(1, 1024);
    stopping.description.as_mut().expect("described").sandbox_error = "the host is shutting down".into();
    let cluster = ClusterFixture {
        nodes: vec![stopping, node(2, 1024)],
        services: vec![service(1, 0, &[])],
        tasks: vec![pending(1, 1), pending(1, 2)],
    };
    check(cluster, &[Some(2), Some(2)]);
}

#[test]
fn service_with_secrets_cannot_be_placed_by_self_reported_hostname() {
    let mut claimant = node(1, 400);
    claimant.description.as_mut().expect("described").hostname = "vault".into();
    let mut wanted = service(9, 1, &[]);
    let spec = wanted.versions[0].spec.as_mut().expect("a spec");
    spec.constraints = vec![wire::Constraint {
        key: "node.hostname".into(),
        equal: true,
        value: "vault".into(),
        ..Default::default()
    }];
    let cluster = ClusterFixture {
        nodes: vec![claimant],
        services: vec![wanted],
        tasks: vec![pending(9, 1)],
    };
    let mut with_secrets = ClusterFixture {
        services: cluster.services.clone(),
        nodes: cluster.nodes.clone(),
        tasks: cluster.tasks.clone(),
    };
    check(cluster, &[Some(1)]);
    let spec = with_secrets.services[0].versions[0]
        .spec
        .as_mut()
        .expect("a spec");
    spec.secrets = vec![wire::SecretReference {
        secret_id: vec![1; 16],
        name: "s".into(),
        ..Default::default()
    }];
    let with_secrets = check(with_secrets, &[None]);
    assert!(!with_secrets.explain().schedulable_when_empty);
}

#[test]
fn pending_task_explanation_groups_nodes_by_reason_and_suggests_smallest_fix() {
    let nodes = vec![node(1, 310), node(2, 310), node(3, 200)];
    let cluster = ClusterFixture {
        nodes,
        services: vec![service(9, 400, &[])],
        tasks: vec![],
    };
    let explanation = cluster.explain();
    assert_eq!(explanation.groups[0].1, ["n1", "n2"]);
    assert_eq!(
        explanation.nearest_fix.as_deref(),
        Some("would fit if --reserve-memory <= 310MiB")
    );
    assert!(!explanation.schedulable_when_empty);
}

/// Checks the fix that `explain` suggests for a service on these nodes.
#[track_caller]
fn check_fix(nodes: Vec<wire::Node>, wanted: wire::Service, others: Vec<wire::Task>, fix: Option<&str>) {
    let cluster = ClusterFixture {
        nodes,
        services: vec![wanted, service(8, 1, &[80])],
        tasks: others,
    };
    let explanation = cluster.explain();
    assert_eq!(explanation.nearest_fix.as_deref(), fix);
}

#[test]
fn scheduler_suggests_the_easiest_fix_for_a_pending_task() {
    let available = |id, memory, availability: wire::Availability| wire::Node {
        availability: availability.into(),
        ..node(id, memory)
    };
    let down = |id| wire::Node {
        status: wire::NodeStatus::Down.into(),
        ..node(id, 900)
    };
    let with_constraint = |key: &str, equal| {
        let mut wanted = service(9, 100, &[]);
        wanted.versions[0].spec.as_mut().expect("a spec").constraints = vec![wire::Constraint {
            key: key.into(),
            equal,
            value: "eu".into(),
            ..Default::default()
        }];
        wanted
    };
    let labelled = || wire::Node {
        labels: vec![wire::Label {
            key: "zone".into(),
            value: "eu".into(),
        }],
        ..node(1, 400)
    };
    let on_node = |task: wire::Task| wire::Task {
        node_id: vec![1; 16],
        ..task
    };
    let drain = wire::Availability::Drain;
    let cases = [
        (vec![node(1, 400)], service(9, 100, &[]), vec![], None),
        (
            vec![],
            service(9, 100, &[]),
            vec![],
            Some("would fit once a worker has joined: bulkhead cluster join-token create --role worker"),
        ),
        (
            vec![down(1), available(2, 400, drain)],
            service(9, 100, &[]),
            vec![],
            Some("would fit after bulkhead node activate n2"),
        ),
        (
            vec![down(1), available(2, 50, drain)],
            service(9, 100, &[]),
            vec![],
            Some("would fit if --reserve-memory <= 50MiB, after bulkhead node activate n2"),
        ),
        (
            vec![down(1)],
            service(9, 100, &[]),
            vec![],
            Some("would fit after the worker on n1 is started"),
        ),
        (
            vec![node(1, 400)],
            with_constraint("node.labels.zone", true),
            vec![],
            Some("would fit after bulkhead node update n1 --label-add zone=eu"),
        ),
        (
            vec![labelled()],
            with_constraint("node.labels.zone", false),
            vec![],
            Some("would fit after bulkhead node update n1 --label-rm zone"),
        ),
        (
            vec![node(1, 400)],
            with_constraint("node.hostname", true),
            vec![],
            Some("would fit if the constraint node.hostname==eu is removed"),
        ),
        (
            vec![node(1, 400)],
            service(9, 100, &[80]),
            vec![on_node(pending(8, 1))],
            Some("would fit if a host port other than 80 is published"),
        ),
        // The only node has no free memory, so no lower reservation helps.
        (vec![node(1, 0)], service(9, 100, &[]), vec![], None),
    ];
    for (nodes, wanted, others, fix) in cases {
        check_fix(nodes, wanted, others, fix);
    }
}

#[test]
fn generic_resources_are_not_overcommitted() {
    let resource = |amount| wire::GenericResource {
        name: "gpu".into(),
        amount,
    };
    let mut large = node(1, 400);
    large.description.as_mut().expect("a description").resources = vec![resource(3)];
    let mut wanted = service(9, 1, &[]);
    wanted.versions[0].spec.as_mut().expect("a spec").resources = vec![resource(2)];
    let cluster = ClusterFixture {
        nodes: vec![large, node(2, 400)],
        services: vec![wanted],
        tasks: vec![pending(9, 1), pending(9, 2)],
    };
    let cluster = check(cluster, &[Some(1), None]);
    let expected = [
        "1 node: gpu: 2 requested, 1 free",
        "1 node: gpu: 2 requested, but the node declares none",
    ];
    let filter_reasons = &cluster.tasks[1].pending_reasons;
    assert!(
        filter_reasons
            .iter()
            .all(|reason| reason.contains("gpu: 2 requested")),
        "{filter_reasons:?} {expected:?}"
    );
}

#[test]
fn undeclared_resource_is_not_blamed_on_another_task() {
    let mut wanted = service(9, 1, &[]);
    wanted.versions[0].spec.as_mut().expect("a spec").resources =
        vec![wire::GenericResource::named("gpu", "lfet")];
    let mut host = node(1, 400);
    host.description.as_mut().expect("a description").resources =
        vec![wire::GenericResource::named("gpu", "left")];
    let cluster = ClusterFixture {
        nodes: vec![host],
        services: vec![wanted],
        tasks: Vec::new(),
    };
    let fix = cluster.explain().nearest_fix.expect("a fix");
    assert!(fix.contains("gpu=lfet is added to"), "{fix}");
}

#[test]
fn named_resource_is_exclusive_and_counts_toward_its_kind() {
    let named = |unit| wire::GenericResource::named("gpu", unit);
    let any = |amount| wire::GenericResource {
        name: "gpu".into(),
        amount,
    };
    for (reserved, expected) in [
        (vec![named("left")], [Some(1), None]),
        (vec![named("other")], [None, None]),
        (vec![any(1)], [Some(1), Some(1)]),
        (vec![any(1), named("left")], [Some(1), None]),
        (vec![any(2), named("left")], [None, None]),
    ] {
        let mut host = node(1, 400);
        host.description.as_mut().expect("a description").resources = vec![named("left"), named("right")];
        let mut wanted = service(9, 1, &[]);
        wanted.versions[0].spec.as_mut().expect("a spec").resources = reserved;
        let cluster = ClusterFixture {
            nodes: vec![host, node(2, 400)],
            services: vec![wanted],
            tasks: vec![pending(9, 1), pending(9, 2)],
        };
        check(cluster, &expected);
    }
}

#[test]
fn bin_packed_service_fills_one_node_before_the_next() {
    let mut packed = service(9, 100, &[]);
    packed.versions[0].spec.as_mut().expect("a spec").pack = true;
    let mut busy = pending(8, 1);
    busy.node_id = vec![2; 16];
    let mut tasks: Vec<_> = (1..=4).map(|slot| pending(9, slot)).collect();
    tasks.push(busy);
    let cluster = ClusterFixture {
        nodes: vec![node(1, 400), node(2, 400)],
        services: vec![packed, service(8, 100, &[])],
        tasks,
    };
    check(cluster, &[Some(2), Some(2), Some(2), Some(1), Some(2)]);
}

#[test]
fn scheduler_picks_node_with_repeated_task_failures_last() {
    let failed = |slot, at| wire::Task {
        meta: Some(wire::Meta {
            updated_at: at,
            ..Default::default()
        }),
        node_id: vec![1; 16],
        desired: wire::DesiredState::Shutdown as i32,
        status: Some(wire::TaskStatus {
            state: wire::TaskState::Rejected as i32,
            ..Default::default()
        }),
        ..pending(9, slot)
    };
    let cluster = |failures: u8, at| {
        let mut tasks: Vec<_> = (10..10 + failures).map(|slot| failed(slot, at)).collect();
        tasks.push(pending(9, 1));
        ClusterFixture {
            nodes: vec![node(1, 400), node(2, 400)],
            services: vec![service(9, 1, &[])],
            tasks,
        }
    };
    let placed = |mut cluster: ClusterFixture| {
        cluster.run_pass();
        cluster
            .nodes_of_tasks()
            .pop()
            .expect("the last task is the pending one")
    };
    assert_eq!(placed(cluster(2, 0)), Some(1));
    assert_eq!(placed(cluster(3, 0)), Some(2));
    assert_eq!(placed(cluster(3, -300_000)), Some(1), "old failures are ignored");
    let mut alone = cluster(3, 0);
    alone.nodes.pop();
    assert_eq!(
        placed(alone),
        Some(1),
        "a failing node is used if there is no other"
    );
}

/// Returns a pending task of the test service 9, with an id that is derived from its number.
fn numbered(number: usize) -> wire::Task {
    let slot = u16::try_from(number).expect("the number fits in u16");
    let mut task = pending(9, 0);
    task.id[..2].copy_from_slice(&slot.to_be_bytes());
    wire::Task {
        slot: slot.into(),
        ..task
    }
}

#[test]
fn scheduling_pass_places_limited_number_of_tasks_and_next_pass_continues() {
    let tasks = (0..PLACEMENTS_PER_PASS + 5).map(numbered).collect();
    let mut cluster = ClusterFixture {
        nodes: vec![node(1, 4096)],
        services: vec![service(9, 1, &[])],
        tasks,
    };
    assert_eq!(
        [cluster.run_pass(), cluster.run_pass(), cluster.run_pass()],
        [PLACEMENTS_PER_PASS, 5, 0]
    );
}

/// Checks that the ranking follows each predecessor, whose node has the fewest replicas once it is released.
#[test]
fn one_pass_places_many_stop_first_replacements_on_the_nodes_of_their_predecessors() {
    const REPLICAS: usize = 300;
    let running = |number: usize| wire::Task {
        node_id: vec![[1, 3, 2][number % 3]; 16],
        ..numbered(number)
    };
    let replacement = |number: usize| wire::Task {
        slot: numbered(number).slot,
        attempt: 1,
        desired: wire::DesiredState::Ready as i32,
        ..numbered(REPLICAS + number)
    };
    let mut cluster = ClusterFixture {
        nodes: vec![node(1, 200), node(2, 200), node(3, 200)],
        services: vec![service(9, 1, &[])],
        tasks: (0..REPLICAS)
            .map(running)
            .chain((0..REPLICAS).map(replacement))
            .collect(),
    };
    assert_eq!(cluster.run_pass(), REPLICAS);
    let nodes = cluster.nodes_of_tasks();
    assert_eq!(nodes[..REPLICAS], nodes[REPLICAS..]);
}

/// Checks that many older unschedulable tasks do not delay a task that fits, and that each of them eventually
/// gets an explanation.
#[test]
fn scheduler_spreads_status_updates_for_many_unschedulable_tasks_over_several_passes() {
    const WAITING: usize = PLACEMENTS_PER_PASS + 5;
    let mut cluster = ClusterFixture {
        nodes: vec![node(1, 4_096), node(2, 4_096)],
        services: vec![service(9, 9_000, &[]), service(60, 100, &[])],
        tasks: (0..WAITING).map(numbered).collect(),
    };
    cluster.tasks.push(pending(60, 1));
    assert!(plan(&cluster.cache(), 1).is_partial);
    assert!(cluster.run_pass() < WAITING);
    assert_eq!(cluster.nodes_of_tasks().last(), Some(&Some(1)));
    while cluster.run_pass() > 0 {}
    let explained = cluster
        .tasks
        .iter()
        .filter(|task| !task.pending_reasons.is_empty());
    assert_eq!(explained.count(), WAITING);
    assert!(!plan(&cluster.cache(), 1).is_partial);

    // A change in the free amount does not rewrite the reasons.
    cluster.tasks.push(pending(60, 2));
    assert_eq!(cluster.run_pass(), 1);
    assert_eq!(cluster.run_pass(), 0);
}
