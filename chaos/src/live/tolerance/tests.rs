use std::time::Duration;

use super::*;
use crate::live::cluster::TargetClusterNode;
use crate::live::judge::FaultRecord;
use crate::live::record::ChaosRunEvent;

const TIMEOUTS: HeartbeatTimeouts = HeartbeatTimeouts {
    election: Duration::from_secs(3),
    node: Duration::from_secs(15),
};

/// A fault's name and node, and its start and end in milliseconds.
type Fault = (&'static str, &'static str, u64, u64);

/// Returns a run with three managers and two workers, in which `m1` is the first leader.
fn run_with(faults: &[Fault]) -> ChaosRunResult {
    let node = |name: &str| TargetClusterNode {
        name: name.to_owned(),
        manager: name.starts_with('m'),
        address: std::net::Ipv4Addr::LOCALHOST,
    };
    let record = |(fault, node, start_ms, end_ms): &Fault| {
        FaultRecord::for_test(fault, &[*node], start_ms * 1_000, end_ms * 1_000)
    };
    let mut run = ChaosRunResult {
        nodes: ["m1", "m2", "m3", "w1", "w2"].map(node).to_vec(),
        faults: faults.iter().map(record).collect(),
        ..ChaosRunResult::default()
    };
    elect(&mut run, 0, 1, 0);
    run
}

fn elect(run: &mut ChaosRunResult, node: usize, term: u64, at_ms: u64) {
    let (at_us, what) = (at_ms * 1_000, ChaosRunEventKind::BecameLeader { node, term });
    run.observed.events.push(ChaosRunEvent { at_us, what });
}

fn add_task(run: &mut ChaosRunResult, node: &str, start_ms: u64, gone_ms: Option<u64>) {
    let gone_us = gone_ms.map(|gone_ms| gone_ms * 1_000);
    let task = ObservedTask {
        service: "web".into(),
        node: node.into(),
        absent_us: start_ms * 1_000,
        seen_us: gone_us.unwrap_or(u64::MAX),
        gone_us,
    };
    run.observed.runs.insert(node.into(), task);
}

#[test]
fn chaos_run_tolerates_a_stopped_task_only_if_its_worker_crashed_or_timed_out() {
    let twice = [("pause", "w1", 10_000, 16_000), ("isolate", "w1", 18_000, 24_000)];
    let apart = [("pause", "w1", 1_000, 7_000), ("isolate", "w1", 18_000, 24_000)];
    let cases: [(&[Fault], u64, u64, bool); 12] = [
        (&[], 0, 20_000, false),
        (&[("kill", "w1", 10_000, 11_000)], 0, 12_000, true),
        (&[("kill", "w2", 10_000, 11_000)], 0, 12_000, false),
        (&[("kill", "w1", 10_000, 11_000)], 0, 9_000, false),
        (&[("kill", "w1", 10_000, 11_000)], 13_000, 20_000, false),
        (&[("isolate", "w1", 10_000, 15_000)], 0, 16_000, false),
        (&[("isolate", "w1", 10_000, 30_000)], 0, 26_000, true),
        (&[("isolate", "w1", 10_000, 30_000)], 0, 13_000, false),
        (&[("isolate", "w1", 10_000, 30_000)], 0, 90_000, false),
        (&[("starve", "w1", 10_000, 30_000)], 0, 26_000, false),
        (&twice, 0, 25_000, true),
        (&apart, 0, 25_000, false),
    ];
    for (faults, start_ms, gone_ms, is_required) in cases {
        let mut run = run_with(faults);
        add_task(&mut run, "w1", start_ms, Some(gone_ms));
        let found = ExpectedFaultEffects::of(&run, TIMEOUTS).needless_task_stops();
        assert_eq!(found.is_empty(), is_required, "{faults:?} {start_ms} {gone_ms}");
    }
}

#[test]
fn chaos_run_expects_an_election_only_after_losing_the_leader_or_the_quorum() {
    let both_followers = [("kill", "m2", 20_000, 25_000), ("pause", "m3", 20_000, 25_000)];
    let cases: [(&[Fault], bool); 8] = [
        (&[], false),
        (&[("kill", "m1", 20_000, 20_100)], true),
        (&[("kill", "m1", 1_000, 2_000)], false),
        (&[("kill", "m2", 20_000, 25_000)], false),
        (&[("pause", "m1", 20_000, 20_500)], false),
        (&[("pause", "m1", 20_000, 25_000)], true),
        (&[("starve", "m1", 10_000, 30_000)], false),
        (&both_followers, true),
    ];
    for (faults, is_required) in cases {
        let mut run = run_with(faults);
        elect(&mut run, 1, 2, 23_000);
        let found = ExpectedFaultEffects::of(&run, TIMEOUTS).needless_elections();
        assert_eq!(found.is_empty(), is_required, "{faults:?}");
    }
}

#[test]
fn chaos_run_accepts_a_failed_api_request_only_during_a_manager_outage_or_failover() {
    let request = [FailedApiRequest {
        manager: 1,
        sent_us: 21_000_000,
        done_us: 21_100_000,
        error: "no leader".into(),
    }];
    for (fault, is_required) in [
        (("kill", "m2", 5_000, 30_000), true),
        (("kill", "m3", 20_000, 30_000), false),
        (("kill", "m1", 20_000, 30_000), true),
        (("kill", "m1", 5_000, 30_000), false),
        (("pause", "m1", 20_800, 21_300), false),
        (("kill", "w1", 20_000, 30_000), false),
    ] {
        let run = run_with(&[fault]);
        let found = ExpectedFaultEffects::of(&run, TIMEOUTS).needless_failures(&request, &[]);
        assert_eq!(found.is_empty(), is_required, "{fault:?}");
    }
}

#[test]
fn chaos_run_accepts_failed_service_requests_only_shortly_after_a_worker_fails() {
    let cases: [(Fault, &[&str], bool); 5] = [
        (("disconnect", "w1", 5_000, 30_000), &["w1", "w2"], true),
        (("disconnect", "w2", 20_000, 30_000), &["w1", "w2"], true),
        (("disconnect", "w2", 5_000, 30_000), &["w1", "w2"], false),
        (("disconnect", "w2", 5_000, 30_000), &["w2"], true),
        (("kill", "m1", 20_000, 30_000), &["w1", "w2"], false),
    ];
    for (fault, replicas, is_required) in cases {
        let mut run = run_with(&[fault]);
        replicas.iter().for_each(|node| add_task(&mut run, node, 0, None));
        run.observed.requests.push(ServiceRequestRecord {
            node: Some(3),
            at_us: 21_000_000,
            done_us: 21_100_000,
            answered: false,
        });
        let found =
            ExpectedFaultEffects::of(&run, TIMEOUTS).needless_failures(&[], &[ScenarioService::probe("web")]);
        assert_eq!(found.is_empty(), is_required, "{fault:?} {replicas:?}");
    }
}
