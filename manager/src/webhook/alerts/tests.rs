use bulkhead_proto::wire::Severity::{Critical, Notice, Warning};
use bulkhead_raft::state::create;
use proptest::collection::{btree_map, vec};
use proptest::prelude::*;
use serde_json::Value;

use super::*;
use crate::webhook::message;
use crate::workers::endpoints::testing::commit;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    None,
    CommitFails,
    ReceiverIsDown,
    AcknowledgmentIsLost,
}

/// A leader, the replicated alerts, and a receiver that drops the events whose IDs it knows.
#[derive(Default)]
struct Model {
    planner: AlertPlanner,
    alerts: Vec<Alert>,
    index: u64,
    ids: BTreeSet<String>,
    duplicates: usize,
    /// Each event as `begin NodeDown/w1`.
    events: Vec<String>,
    open: BTreeSet<String>,
}

impl Model {
    fn run(&mut self, checks: u32, conditions: &[Condition], fault: Fault) {
        for _ in 0..checks {
            self.index += 1;
            let mut planned = self.alerts.clone();
            self.planner.update(&mut planned, conditions, self.index, 1);
            if fault == Fault::CommitFails {
                continue;
            }
            self.alerts.clone_from(&planned);
            let batch = next_batch(&planned);
            if fault != Fault::ReceiverIsDown && !batch.is_empty() {
                self.receive(&message::events(&[1; 16], &batch));
            }
            if fault == Fault::None {
                acknowledge(&mut self.alerts, &batch);
            }
        }
    }

    fn receive(&mut self, body: &str) {
        let message: Value = serde_json::from_str(body).expect("JSON");
        for event in message["events"].as_array().expect("a list") {
            let field = |name: &str| event[name].as_str().unwrap_or_default();
            if !self.ids.insert(field("id").to_owned()) {
                self.duplicates += 1;
                continue;
            }
            let subject = format!("{}/{}", field("code"), field("name"));
            self.events.push(format!("{} {subject}", field("event")));
            if field("event") == "begin" {
                self.open.insert(subject);
            } else {
                assert!(self.open.remove(&subject), "{subject} ends without a beginning");
            }
        }
    }

    fn has_heard_of(&self, code: &str, name: &str) -> bool {
        self.events.contains(&format!("begin {code}/{name}"))
    }
}

fn condition(code: &str, name: &str, severity: Severity) -> Condition {
    let kind = if code.starts_with("Node") {
        Kind::Node
    } else {
        Kind::Service
    };
    Condition {
        code: code.to_owned(),
        kind: kind.into(),
        name: name.to_owned(),
        severity: severity.into(),
        ..Default::default()
    }
}

/// Generates problems of three nodes, and of more services than one stack has room for.
fn problems() -> impl Strategy<Value = Vec<Condition>> {
    let severity = prop::sample::select(vec![Warning, Critical]);
    btree_map(0..30, severity, 0..20).prop_map(|objects| {
        Vec::from_iter(objects.into_iter().map(|(n, severity)| match n {
            0..3 => condition("NodeDown", &format!("w{n}"), severity),
            _ => condition("ServiceFailed", &format!("shop_{n}"), severity),
        }))
    })
}

fn faults() -> impl Strategy<Value = Fault> {
    prop::sample::select(vec![
        Fault::None,
        Fault::CommitFails,
        Fault::ReceiverIsDown,
        Fault::AcknowledgmentIsLost,
    ])
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn every_lasting_problem_begins_and_ends_despite_faults_and_new_leaders(
        phases in vec((problems(), 1..8u32, faults(), any::<bool>()), 1..12),
    ) {
        let mut model = Model::default();
        let mut owed = Vec::new();
        for (problems, checks, fault, has_new_leader) in &phases {
            if *has_new_leader {
                model.planner = AlertPlanner::default();
            }
            let before = model.alerts.clone();
            model.run(*checks, problems, *fault);
            for old in before.iter().filter(|old| old.ended_at == 0) {
                let holds = problems.iter().any(|problem| problem.name == old.name);
                if holds || (*has_new_leader && *checks < CHECKS_TO_END) {
                    let is_open = model.alerts.iter().any(|new| is_same(old, new) && new.ended_at == 0);
                    prop_assert!(is_open, "{:?} has ended", old);
                }
            }
            prop_assert!(model.alerts.len() <= 3 + MAX_ALERTS_PER_OWNER + 1);
            if *checks >= CHECKS_TO_BEGIN && *fault != Fault::CommitFails {
                owed.extend(problems);
            }
        }
        model.run(2 * FLAPPING_CHECKS, &[], Fault::None);
        for Condition { code, name, .. } in owed {
            let is_counted = code == "ServiceFailed" && model.has_heard_of(code, "");
            prop_assert!(model.has_heard_of(code, name) || is_counted, "{} is lost", name);
        }
        prop_assert!(model.open.is_empty() && model.alerts.is_empty() && model.planner.history.is_empty());
        if phases.iter().all(|phase| phase.2 != Fault::AcknowledgmentIsLost) {
            prop_assert_eq!(model.duplicates, 0);
        }
    }
}

#[test]
fn problem_is_repeated_only_when_it_becomes_critical() {
    let mut model = Model::default();
    for (severity, events) in [
        (Notice, 0),
        (Warning, 1),
        (Warning, 1),
        (Critical, 2),
        (Notice, 2),
        (Critical, 2),
    ] {
        model.planner = AlertPlanner::default();
        model.run(10, &[condition("ServiceFailed", "web", severity)], Fault::None);
        assert_eq!(model.events, vec!["begin ServiceFailed/web"; events]);
    }
}

#[test]
fn flapping_condition_stays_open_from_its_second_beginning() {
    let (mut model, down) = (Model::default(), [condition("NodeDown", "w1", Warning)]);
    model.run(1, &down, Fault::None);
    assert!(model.events.is_empty());
    for _ in 0..20 {
        model.run(1, &down, Fault::None);
        model.run(FLAPPING_CHECKS - 1, &[], Fault::None);
    }
    assert_eq!(
        model.events,
        ["begin NodeDown/w1", "end NodeDown/w1", "begin NodeDown/w1"]
    );
    model.run(1, &[], Fault::None);
    assert!(model.open.is_empty());
}

#[test]
fn condition_of_a_node_does_not_end_while_the_node_is_down() {
    let mut model = Model::default();
    model.run(10, &[condition("NodeDiskLow", "w1", Warning)], Fault::None);
    model.run(100, &[condition("NodeDown", "w1", Warning)], Fault::None);
    assert_eq!(model.events, ["begin NodeDiskLow/w1", "begin NodeDown/w1"]);
}

#[test]
fn one_stack_leaves_room_for_the_others_and_all_stacks_for_the_nodes() {
    let failed = |name: String| condition("ServiceFailed", &name, Critical);
    let mut model = Model::default();
    let mut problems = Vec::from_iter((0..200).map(|n| failed(format!("noisy_{n}"))));
    problems.extend((0..200).map(|n| failed(format!("stack{n}_web"))));
    model.run(CHECKS_TO_BEGIN, &problems, Fault::ReceiverIsDown);
    assert_eq!(model.alerts.len(), MAX_ALERTS_PER_CLASS + 1);
    assert_eq!(
        model.alerts.iter().map(|alert| alert.omitted.max(1)).sum::<u32>(),
        400
    );

    problems.push(condition("NodeDown", "noisy_1", Warning));
    model.run(CHECKS_TO_BEGIN, &problems, Fault::ReceiverIsDown);
    model.run(1, &problems, Fault::None);
    assert_eq!(model.events[0], "begin NodeDown/noisy_1");
    assert_eq!(model.events.len(), MAX_ALERTS_PER_REQUEST);
    assert!(model.has_heard_of("ServiceFailed", "stack0_web"));
}

#[test]
fn sites_are_charged_to_their_stack_even_after_their_removal() {
    let mut model = Model::default();
    for (stack, code, numbers) in [
        ("noisy", "SiteNameUnresolved", 0..20),
        ("noisy", "SiteValidationFailed", 20..40),
        ("shop", "SiteNameUnresolved", 40..41),
    ] {
        let (mut state, mut problems) = (State::default(), Vec::new());
        for number in numbers {
            let host = format!("site{number}.test");
            problems.push(Condition {
                kind: Kind::HostCertificate.into(),
                ..condition(code, &host, Warning)
            });
            let record = HostCertificate {
                id: crate::ingress::record_key(stack, &host).id().to_vec(),
                host,
                stack: stack.into(),
                ..Default::default()
            };
            commit(&mut state, vec![create(record)]);
        }
        model.planner.observe_sites(&state, &model.alerts);
        model.run(CHECKS_TO_BEGIN, &problems, Fault::ReceiverIsDown);
    }
    let named = model.alerts.iter().filter(|alert| alert.omitted == 0);
    assert_eq!(named.count(), MAX_ALERTS_PER_OWNER + 1);
    assert!(model.alerts.iter().any(|alert| alert.name == "site40.test"));
}
