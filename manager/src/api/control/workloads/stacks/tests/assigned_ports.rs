use bulkhead_proto::wire::{Grant, PortRange, PortRanges, PublishMode, Transaction};

use super::*;
use crate::ownership::assigned_ports::is_outdated;

fn publishing(name: &str, targets: &[u32], range: Option<(u32, u32)>) -> ServiceSpec {
    let host_range = range.map(|(first, last)| PortRange { first, last });
    let port = |&target: &u32| PublishedPort {
        target,
        host_range,
        ..Default::default()
    };
    ServiceSpec {
        ports: targets.iter().map(port).collect(),
        ..spec(name, &[])
    }
}

fn stored(state: &State, name: &str) -> ServiceSpec {
    let service = state.named::<Service>(name).expect("the service exists");
    current_spec(service).expect("it has a spec").clone()
}

fn hosts(state: &State, name: &str) -> Vec<u32> {
    stored(state, name).ports.iter().map(|port| port.host).collect()
}

#[test]
fn assigned_port_survives_every_change_of_its_service() {
    let mut state = state([image(1, "web:1"), image(2, "web:2")]);
    let web = publishing("web", &[80, 81], None);
    commit(&mut state, &request(5, vec![web.clone()]));
    let (first, numbers) = (stored(&state, "shop_web"), hosts(&state, "shop_web"));
    assert!(numbers[0] != numbers[1] && numbers.iter().all(|port| (30_000..32_768).contains(port)));
    assert_eq!(deploy(&state, &request(6, vec![web])).expect("valid").changes, []);

    let mut edited = publishing("web", &[79, 81, 80], None);
    edited.image_name = "web:2".into();
    edited.ports[1].set_mode(PublishMode::Host);
    commit(&mut state, &request(7, vec![edited]));
    assert_eq!(hosts(&state, "shop_web")[1..], [numbers[1], numbers[0]]);

    // A rollback submits a stored spec.
    let second = stored(&state, "shop_web");
    for (id, old) in [(8, first), (9, second)] {
        commit(&mut state, &request(id, vec![old.clone()]));
        assert_eq!(stored(&state, "shop_web").ports, old.ports);
    }
}

#[test]
fn assigned_port_never_has_another_owner() {
    let grant = Grant {
        id: vec![3; 16],
        host_port: 7445,
        ..Default::default()
    };
    let mut state = state([image(1, "web:1"), grant.into_object()]);
    let mut fixed = publishing("fixed", &[80], None);
    fixed.ports[0].host = 7446;
    // The range begins with the ports of the daemons.
    let ranged = |name| publishing(name, &[80], Some((7443, 7448)));
    commit(&mut state, &request(5, vec![ranged("a"), ranged("b"), fixed]));
    assert_eq!(
        [hosts(&state, "shop_a"), hosts(&state, "shop_b")],
        [[7447], [7448]]
    );

    let mut forged = ranged("c");
    (forged.ports[0].host, forged.ports[0].assigned) = (7447, true);
    let error = deploy(&state, &request(6, vec![forged])).expect_err("the range is full");
    assert_error(
        &error,
        Code::InUse,
        "no host port in 7443-7448",
        "another host port",
    );
}

#[test]
fn assigned_port_is_unprivileged_and_within_the_limit_of_its_stack() {
    let ranges = [443, 8000]
        .map(|port| PortRange {
            first: port,
            last: port,
        })
        .to_vec();
    let stack = Stack {
        meta: None,
        id: vec![3; 16],
        name: "shop".into(),
        limits: Some(StackLimits {
            ports: Some(PortRanges { ranges }),
            ..Default::default()
        }),
    };
    let one = request(5, vec![publishing("web", &[80], None)]);
    let unlimited = state([image(1, "web:1")]);
    let plan = deploy_as(&user(UserRole::Deployer), &unlimited, &dry_run(one.clone())).expect("a dry run");
    assert!(
        plan.problems
            .iter()
            .any(|problem| problem.code == Code::StackLimit.as_str())
    );

    let mut state = state([image(1, "web:1"), stack.into_object()]);
    commit(&mut state, &one);
    assert_eq!(hosts(&state, "shop_web"), [8000]);
    let error =
        deploy(&state, &request(6, vec![publishing("web", &[80, 81], None)])).expect_err("none is left");
    assert_error(&error, Code::StackLimit, "limit 'ports'", "stack limit");
}

#[test]
fn second_of_two_concurrent_assignments_of_a_port_is_planned_again() {
    let mut state = state([image(1, "web:1")]);
    let [first, second] = [(5, "a"), (6, "b")].map(|(id, name)| {
        let request = request(id, vec![publishing(name, &[80], Some((9000, 9001)))]);
        let plan = deploy(&state, &request).expect("valid").plan;
        stack_limits::enforce(&state, &UserAccess::admin("root"), plan).expect("no limits")
    });
    assert!(!is_outdated(&state, &second.changes));
    apply_plan(&mut state, &[5; 16], first);
    assert!(is_outdated(&state, &second.changes));
    let transaction = Transaction {
        feature_version: FEATURE_VERSION,
        preconditions: second.preconditions,
        changes: second.changes,
        ..Default::default()
    };
    let applied = state.apply(state.index() + 1, 1, &transaction.encode_to_vec());
    let rejection = applied
        .expect("a supported version")
        .outcome
        .rejection
        .expect("a conflict");
    assert_eq!(rejection.code(), bulkhead_proto::wire::RejectionCode::Stale);
}
