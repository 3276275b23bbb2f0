use bulkhead_proto::ServiceId;
use bulkhead_proto::constraint::PlacementConstraint;
use bulkhead_proto::egress::EgressDestination;
use bulkhead_proto::wire::{
    Change, Constraint, DesiredState, Node, PortRange, PortRanges, PublishedPort, Resources, Role, Task,
};
use bulkhead_raft::state::create;

use super::*;
use crate::controllers::orchestrator::revision;
use crate::testing;

const MIB: u64 = 1 << 20;

/// Returns the spec of a service of the stack `shop` whose tasks may each use `memory_mib` and one CPU.
fn spec(name: &str, replicas: u32, memory_mib: u64) -> ServiceSpec {
    ServiceSpec {
        name: format!("shop_{name}"),
        stack: "shop".into(),
        replicas,
        limit: Some(Resources {
            memory_bytes: memory_mib * MIB,
            cpu_millis: 1_000,
            pids: 0,
        }),
        ..ServiceSpec::default()
    }
}

fn service(id: u8, spec: ServiceSpec) -> Service {
    revision::create(ServiceId::from_bytes([id; 16]), spec, 0)
}

/// Returns a state with three workers, `objects`, and `limits` for the stack `shop`.
fn state(limits: StackLimits, objects: impl IntoIterator<Item = Change>) -> State {
    let worker = |id: u8| Node {
        id: vec![id; 16],
        name: format!("worker-{id}"),
        role: Role::Worker.into(),
        ..Node::default()
    };
    let stack = Stack {
        id: vec![9; 16],
        name: "shop".into(),
        limits: Some(limits),
        meta: None,
    };
    let workers = [1, 2, 3].map(worker).map(create);
    testing::state(workers.into_iter().chain([create(stack)]).chain(objects))
}

fn limits(edit: impl FnOnce(&mut StackLimits)) -> StackLimits {
    let mut limits = StackLimits::default();
    edit(&mut limits);
    limits
}

fn memory_limit(mib: u64) -> StackLimits {
    limits(|limits| limits.memory_bytes = Some(mib * MIB))
}

fn constraint(text: &str) -> Constraint {
    (&text.parse::<PlacementConstraint>().expect("a valid constraint")).into()
}

/// Returns the stack limits that a user with the deployer role would violate by deploying `specs`.
fn violated(state: &State, specs: &[ServiceSpec]) -> Vec<StackLimitRule> {
    let changes = specs.iter().map(|spec| (&*spec.name, Some(spec))).collect();
    let violations = check(state, "shop", &changes, DeployPermissionScope::Stack);
    violations.iter().map(|violation| violation.rule).collect()
}

#[test]
fn volumes_that_the_scheduler_would_create_count_toward_the_size_of_the_stack() {
    let with_volumes = |prefix: &str| {
        let mount = |number: usize| bulkhead_proto::wire::VolumeMount {
            source: format!(
                "shop_{prefix}{number}-{}",
                bulkhead_proto::mount::SLOT_PLACEHOLDER
            ),
            path: format!("/{number}"),
            read_only: false,
            no_copy: false,
        };
        let volumes = (0..32).map(mount).collect();
        service(
            1,
            ServiceSpec {
                volumes,
                ..spec("db", 10_000, 1)
            },
        )
    };
    let state = state(StackLimits::default(), [create(with_volumes("a"))]);
    for (prefix, expected) in [("a", None), ("b", Some("shop"))] {
        let changes = [bulkhead_raft::state::replace(with_volumes(prefix))];
        assert_eq!(oversized_stack(&state, &changes), expected);
    }
}

#[test]
fn empty_arguments_count_with_their_memory_toward_the_size_of_the_stack() {
    let spec = ServiceSpec {
        arguments: vec![String::new(); MAX_STACK_BYTES / 48],
        ..spec("web", 1, 1)
    };
    assert_eq!(
        oversized_stack(&State::default(), &[create(service(1, spec))]),
        Some("shop")
    );
}

#[test]
fn stack_may_reach_each_resource_limit_but_not_exceed_it() {
    let limits = limits(|limits| {
        (limits.memory_bytes, limits.cpu_millis, limits.replicas) = (Some(400 * MIB), Some(4_000), Some(4));
    });
    let state = state(limits, [create(service(1, spec("db", 2, 100)))]);
    assert_eq!(violated(&state, &[spec("web", 2, 100)]), []);
    assert_eq!(violated(&state, &[spec("web", 2, 101)]), [StackLimitRule::Memory]);
    assert_eq!(
        violated(&state, &[spec("web", 3, 10)]),
        [StackLimitRule::Cpus, StackLimitRule::Replicas]
    );
    assert_eq!(violated(&state, &[spec("db", 1, 100), spec("web", 3, 100)]), []);
}

#[test]
fn integer_overflow_in_a_resource_total_counts_as_exceeding_the_limit() {
    let huge = |name| spec(name, 1 << 15, 1 << 28);
    let only_memory = StackLimits {
        replicas: Some(u64::MAX),
        ..memory_limit(100)
    };
    let state = state(only_memory, []);
    assert_eq!(
        violated(&state, &[huge("a"), huge("b")]),
        [StackLimitRule::Memory]
    );
}

#[test]
fn stack_memory_limit_requires_each_service_to_have_a_memory_limit() {
    let state = state(memory_limit(100), []);
    assert_eq!(violated(&state, &[spec("web", 1, 0)]), [StackLimitRule::Memory]);
    for (default_mib, expected) in [(100, &[][..]), (101, &[StackLimitRule::Memory][..])] {
        let with_default = ServiceSpec {
            default_limit: spec("web", 1, default_mib).limit,
            ..spec("web", 1, 0)
        };
        assert_eq!(violated(&state, &[with_default]), expected);
    }
}

#[test]
fn global_service_counts_one_replica_for_each_eligible_worker() {
    let state = state(limits(|limits| limits.replicas = Some(2)), []);
    let mut global = spec("agent", 0, 10);
    global.global = true;
    assert_eq!(violated(&state, &[global.clone()]), [StackLimitRule::Replicas]);
    global.constraints.push(constraint("node.name!=worker-1"));
    assert_eq!(violated(&state, &[global]), []);
}

#[test]
fn tasks_of_a_paused_update_still_count_toward_the_stack_limit() {
    let shrunk = revision::revise(&service(1, spec("db", 1, 100)), spec("db", 1, 10), 0).expect("revised");
    let old_task = Task {
        id: vec![7; 16],
        service_id: shrunk.id.clone(),
        node_id: vec![1; 16],
        slot: 1,
        spec_version: 1,
        ..Task::default()
    };
    let stopped = state(memory_limit(100), [create(shrunk.clone())]);
    assert_eq!(violated(&stopped, &[spec("web", 1, 90)]), []);
    let paused = state(memory_limit(100), [create(shrunk), create(old_task)]);
    assert_eq!(violated(&paused, &[spec("web", 1, 90)]), [StackLimitRule::Memory]);
    assert_eq!(violated(&paused, &[spec("db", 1, 100)]), [], "it may roll back");
}

#[test]
fn stack_above_its_limits_may_scale_down_but_not_grow() {
    let running = |replicas| ServiceSpec {
        priority: 5,
        ..spec("db", replicas, 100)
    };
    let lowered = StackLimits {
        max_priority: Some(1),
        ..memory_limit(100)
    };
    let state = state(lowered, [create(service(1, running(5)))]);
    assert_eq!(violated(&state, &[running(4)]), []);
    assert_eq!(
        violated(&state, &[running(6)]),
        [StackLimitRule::MaxPriority, StackLimitRule::Memory]
    );
    assert_eq!(
        violated(&state, &[running(3), spec("web", 1, 10)]),
        [StackLimitRule::Memory]
    );
    let (usage, violations) = report(&state, state.named("shop").expect("the stack has limits"));
    assert_eq!(
        (usage.memory_bytes, usage.replicas, violations.len()),
        (500 * MIB, 5, 2)
    );
}

#[test]
fn published_port_must_be_in_a_range_that_the_stack_limits_allow() {
    let ranges = vec![PortRange {
        first: 8000,
        last: 8099,
    }];
    let state = state(limits(|limits| limits.ports = Some(PortRanges { ranges })), []);
    for (host, is_allowed) in [(7999, false), (8000, true), (8099, true), (8100, false)] {
        let mut web = spec("web", 1, 10);
        web.ports.push(PublishedPort {
            host,
            ..PublishedPort::default()
        });
        assert_eq!(violated(&state, &[web]).is_empty(), is_allowed, "{host}");
    }
    let mut on_host = spec("web", 1, 10);
    on_host.host_network = true;
    assert_eq!(violated(&state, &[on_host]), [StackLimitRule::Ports]);
}

#[test]
fn deployer_of_a_stack_without_a_port_limit_keeps_its_ports_and_gets_no_others() {
    let publishing = |name: &str, host| ServiceSpec {
        ports: vec![PublishedPort {
            host,
            ..PublishedPort::default()
        }],
        ..spec(name, 1, 10)
    };
    let state = state(
        StackLimits::default(),
        [create(service(1, publishing("web", 80)))],
    );
    let updated = ServiceSpec {
        force_update: 1,
        ..publishing("web", 80)
    };
    assert_eq!(violated(&state, &[updated]), []);
    assert_eq!(violated(&state, &[publishing("renamed", 80)]), []);
    assert_eq!(
        violated(&state, &[publishing("web", 81)]),
        [StackLimitRule::Ports]
    );
    let api = publishing("api", 81);
    let changes = SpecChanges::from([("shop_api", Some(&api))]);
    assert_eq!(
        check(&state, "shop", &changes, DeployPermissionScope::Cluster),
        []
    );
}

#[test]
fn host_network_needs_only_its_grant_unless_the_limits_exclude_a_port() {
    for ports in [None, Some(PortRanges::all())] {
        let mut on_host = spec("web", 1, 10);
        on_host.host_network = true;
        let state = state(limits(|limits| limits.ports = ports), []);
        assert_eq!(violated(&state, &[on_host]), []);
    }
}

#[test]
fn restricted_egress_denies_rules_that_would_allow_nearly_all_destinations() {
    let state = state(limits(|limits| limits.deny_unrestricted_egress = true), []);
    for (rules, dns, is_allowed) in [
        ("api.example.com:443 192.0.2.0/24:443 10.0.0.0/8:5432", "", true),
        ("198.18.0.0/16:80 198.18.0.0/16:443", "", true),
        ("any", "", false),
        ("*:443", "", false),
        ("*.com:443", "", false),
        ("*.example.com:443", "", false),
        ("0.0.0.0/1:443", "", false),
        ("10.0.0.0/1:443", "", false),
        ("198.18.0.0/16:443 198.19.0.0/16:443", "", false),
        ("api.example.com:443 192.0.2.53:53", "192.0.2.53", false),
    ] {
        let mut web = spec("web", 1, 10);
        let parse = |rule: &str| rule.parse::<EgressDestination>().expect("a valid rule").into();
        web.egress = rules.split(' ').map(parse).collect();
        web.dns = dns.split_terminator(' ').map(String::from).collect();
        assert_eq!(violated(&state, &[web]).is_empty(), is_allowed, "{rules}");
    }
}

#[test]
fn deployer_can_raise_a_service_priority_only_if_the_stack_limits_allow_it() {
    let mut urgent = spec("web", 1, 10);
    urgent.priority = 1;
    let unlimited = state(StackLimits::default(), []);
    assert_eq!(
        violated(&unlimited, &[urgent.clone()]),
        [StackLimitRule::MaxPriority]
    );
    let changes = SpecChanges::from([("shop_web", Some(&urgent))]);
    assert_eq!(
        check(&unlimited, "shop", &changes, DeployPermissionScope::Cluster),
        []
    );
    let raised = state(limits(|limits| limits.max_priority = Some(1)), []);
    assert_eq!(violated(&raised, &[urgent]), []);
}

#[test]
fn stack_limits_add_required_constraints_and_sandbox_profile_to_updated_services() {
    let required = limits(|limits| {
        limits.constraints.push(constraint("node.labels.team==shop"));
        limits.set_sandbox(Sandbox::Restricted);
    });
    let (state, current) = (state(required, []), spec("web", 2, 10));
    assert_eq!(
        violated(&state, &[spec("web", 1, 10)]),
        [StackLimitRule::Sandbox, StackLimitRule::Constraint]
    );
    let completed = |mut spec: ServiceSpec| {
        add_required_settings(&state, &mut spec, Some(&current));
        spec
    };
    assert_eq!(violated(&state, &[completed(spec("web", 3, 10))]), []);
    assert_eq!(completed(spec("web", 1, 10)), spec("web", 1, 10));
    let mut baseline = spec("web", 3, 10);
    baseline.set_sandbox(Sandbox::Baseline);
    assert_eq!(
        violated(&state, &[completed(baseline)]),
        [StackLimitRule::Sandbox]
    );
}

#[test]
fn automatic_rollback_cannot_exceed_the_limits_of_the_stack() {
    let older = ServiceSpec {
        priority: 100,
        ..spec("db", 1, 100)
    };
    for (replicas, expected) in [(1, &[][..]), (10, &[StackLimitRule::Memory][..])] {
        let failing = revision::revise(&service(1, older.clone()), spec("db", replicas, 10), 0);
        let state = state(memory_limit(100), [create(failing.expect("revised"))]);
        let rollback = bulkhead_proto::spec::with_task_template(&spec("db", replicas, 10), &older);
        assert_eq!(
            rollback.priority, 0,
            "the older priority was not approved for more replicas"
        );
        let violations = check_rollback(&state, &rollback, &ReturningSpecs::new());
        assert_eq!(
            Vec::from_iter(violations.iter().map(|violation| violation.rule)),
            expected
        );
    }
}

#[test]
fn pending_task_of_an_older_spec_counts_toward_the_stack_limit() {
    let shrunk = revision::revise(&service(1, spec("db", 1, 100)), spec("db", 1, 10), 0).expect("revised");
    for (desired, expected) in [
        (DesiredState::Running, &[StackLimitRule::Memory][..]),
        (DesiredState::Shutdown, &[][..]),
    ] {
        let pending = Task {
            id: vec![7; 16],
            service_id: shrunk.id.clone(),
            slot: 1,
            spec_version: 1,
            desired: desired.into(),
            ..Task::default()
        };
        let state = state(memory_limit(100), [create(shrunk.clone()), create(pending)]);
        assert_eq!(violated(&state, &[spec("web", 1, 90)]), expected);
    }
}

#[test]
fn deployer_cannot_create_more_than_the_default_number_of_replicas_unless_the_limits_allow_it() {
    let many = [spec("web", 600, 10), spec("api", 401, 10)];
    let unlimited = state(StackLimits::default(), []);
    assert_eq!(violated(&unlimited, &many[..1]), []);
    assert_eq!(violated(&unlimited, &many), [StackLimitRule::Replicas]);
    let raised = state(limits(|limits| limits.replicas = Some(2_000)), []);
    assert_eq!(violated(&raised, &many), []);
}

#[test]
fn deployer_can_lower_a_priority_but_not_raise_it_above_the_limit() {
    let with_priority = |priority| ServiceSpec {
        priority,
        ..spec("db", 1, 100)
    };
    let state = state(StackLimits::default(), [create(service(1, with_priority(5)))]);
    assert_eq!(
        violated(&state, &[with_priority(6)]),
        [StackLimitRule::MaxPriority]
    );
    assert_eq!(violated(&state, &[with_priority(4)]), []);
}

#[test]
fn stack_that_is_full_of_tasks_of_removed_replicas_can_scale_down_but_not_up() {
    let web = |replicas| service(1, spec("web", replicas, 100));
    let retained = Task {
        id: vec![2; 16],
        service_id: vec![1; 16],
        slot: 9,
        spec_version: 1,
        desired: DesiredState::Remove.into(),
        status: Some(bulkhead_proto::wire::TaskStatus {
            state: bulkhead_proto::wire::TaskState::Failed.into(),
            message: "x".repeat(MAX_STACK_BYTES),
            ..Default::default()
        }),
        ..Task::default()
    };
    let state = state(StackLimits::default(), [create(web(2)), create(retained)]);
    for (replicas, expected) in [(1, None), (3, Some("shop"))] {
        let changes = [bulkhead_raft::state::replace(web(replicas))];
        assert_eq!(oversized_stack(&state, &changes), expected);
    }
}
