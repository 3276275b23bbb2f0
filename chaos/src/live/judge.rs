//! Checks a finished run against the invariants and its scenario's expectations. It does no I/O, so the
//! verdict is deterministic.

use std::collections::BTreeSet;
use std::path::PathBuf;

use bulkhead_harness::capture::PacketCaptureSummary;
use bulkhead_proto::timeouts::HeartbeatTimeouts;
use serde::Serialize;

use super::cluster::TargetClusterNode;
use super::fault::{FaultAction, FaultSettings, FaultTarget, LiveFault};
use super::micros;
use super::record::{ChaosRunEventKind, ClusterObservations};
use super::scenario::{ScenarioExpectations, ScenarioService};
use super::tolerance::ExpectedFaultEffects;
use crate::counts::{ChaosEventCounts, ChaosEventKind};
use crate::history::ClientHistoryData;
use crate::rules::{InvariantRule, InvariantViolation};

/// The time after a disk-full fault ends during which the manager is still allowed to exit because of the
/// full disk.
const DISK_FULL_GRACE_US: u64 = 5_000_000;

/// The exit statuses of a Rust process that panicked.
const PANICKED: [&str; 2] = ["exit status: 101", "signal: 6 (SIGABRT)"];

/// The record of an injected or skipped fault.
#[derive(Clone, Debug, Serialize)]
pub(super) struct FaultRecord {
    /// The fault's sequence number in the run, starting at 1.
    pub(super) number: usize,
    pub(super) fault: LiveFault,
    /// The target of the fault as the scenario specifies it, such as `leader`.
    pub(super) target: FaultTarget,
    #[serde(flatten)]
    pub(super) settings: FaultSettings,
    /// The names of the nodes that the target resolved to. Empty for a cluster-wide fault.
    pub(super) nodes: Vec<String>,
    /// The nodes on the target's side of a partition.
    pub(super) same_side: Vec<String>,
    /// The names of the nodes that the fault may make unavailable.
    pub(super) affected: BTreeSet<String>,
    pub(super) start_us: u64,
    /// The time when injection finished. The fault took effect between `start_us` and this time.
    pub(super) injected_us: u64,
    pub(super) end_us: u64,
    /// The reason why the fault was skipped, if it was.
    pub(super) skipped: Option<String>,
    /// Description of how the fault was reverted.
    pub(super) undo: &'static str,
    /// The longest time without an acknowledged write that this fault may have caused. It is measured from
    /// the start of the fault to the first acknowledgment after its injection finished, and is `None` if
    /// there was no such acknowledgment.
    pub(super) gap_us: Option<u64>,
}

impl FaultRecord {
    /// Formats the affected nodes or services, such as `manager-1, with worker-2` or `web to db`.
    pub(super) fn describe_affected(&self) -> String {
        if let Some(services) = self.settings.describe_services() {
            return services;
        }
        let nodes = self.nodes.join(", ");
        if self.same_side.is_empty() {
            nodes
        } else {
            format!("{nodes}, with {}", self.same_side.join(", "))
        }
    }
}

/// A finished run: its faults, observations and violations.
#[derive(Debug, Default)]
pub(super) struct ChaosRunResult {
    pub(super) nodes: Vec<TargetClusterNode>,
    pub(super) elapsed_us: u64,
    pub(super) faults: Vec<FaultRecord>,
    pub(super) observed: ClusterObservations,
    pub(super) counts: ChaosEventCounts,
    /// The result of the packet capture, if there was one.
    pub(super) captured: Option<PacketCaptureSummary>,
    /// The cluster's cgroups, which must be removed with it.
    pub(super) cgroups: Vec<PathBuf>,
    pub(super) violations: Vec<InvariantViolation>,
    /// The invariants that the run did not exercise.
    pub(super) untested: BTreeSet<InvariantRule>,
}

impl ChaosRunResult {
    /// Returns the faults that were not skipped.
    pub(super) fn injected(&self) -> impl Iterator<Item = &FaultRecord> {
        self.faults.iter().filter(|fault| fault.skipped.is_none())
    }

    /// Records a violation found at the end of the run.
    pub(super) fn record_violation(&mut self, rule: InvariantRule, evidence: String) {
        self.violations
            .push(InvariantViolation::new(rule, self.elapsed_us, evidence));
    }

    pub(super) fn untested_if(&mut self, condition: bool, rules: &[InvariantRule]) {
        self.untested.extend(rules.iter().filter(|_| condition));
    }

    /// Checks the invariants at the end of a fault injection run. The inputs are the cluster states observed
    /// during the run, the history of client operations, and the secrets that exist at the end.
    pub(super) fn check_invariants(
        &mut self,
        history: &ClientHistoryData,
        secrets: anyhow::Result<BTreeSet<String>>,
    ) {
        let mut ack_times: Vec<u64> = history.acks.iter().map(|ack| ack.done_us).collect();
        ack_times.sort_unstable();
        for fault in self.faults.iter_mut().filter(|fault| fault.skipped.is_none()) {
            fault.gap_us = longest_write_gap(&ack_times, fault.start_us, fault.injected_us);
        }
        self.counts = history.counts.clone();
        let summary = history.contended.check();
        self.violations
            .extend(history.violations.iter().cloned().chain(summary.violations));
        let mut at_end = Vec::new();
        for (term, leaders) in self
            .observed
            .leaders
            .iter()
            .filter(|(_, members)| members.len() > 1)
        {
            let evidence = format!("term {term} was led by members {leaders:?}");
            at_end.push((InvariantRule::OneLeaderPerTerm, evidence));
        }
        for (sequence, hashes) in self
            .observed
            .audit
            .iter()
            .filter(|(_, distinct)| distinct.len() > 1)
        {
            let evidence = format!("record {sequence} of the audit log has {} hashes", hashes.len());
            at_end.push((InvariantRule::OneStatePerIndex, evidence));
        }
        match &secrets {
            Ok(secrets) => at_end.extend(history.check_final_state(secrets)),
            Err(why) => at_end.push((
                InvariantRule::WritesResume,
                format!("could not list the secrets: {why:#}"),
            )),
        }
        for (rule, evidence) in at_end {
            self.record_violation(rule, evidence);
        }
        self.violations.extend(self.unexpected_exits());

        let no_tasks = self.observed.runs.is_empty();
        let no_rejections = history.counts[ChaosEventKind::RejectedWrites] == 0;
        let no_node_faults = self.injected().all(|fault| fault.nodes.is_empty());
        let rotated = self
            .injected()
            .any(|record| matches!(record.fault.action, FaultAction::RotateRoot));
        self.untested_if(
            summary.checked == 0,
            &[InvariantRule::Linearizable, InvariantRule::NoStaleReads],
        );
        self.untested_if(summary.inconclusive > 0, &[InvariantRule::Linearizable]);
        self.untested_if(secrets.is_err(), &[InvariantRule::NoLostWrites]);
        self.untested_if(
            secrets.is_err() || no_rejections,
            &[InvariantRule::RejectedWritesNotApplied],
        );
        self.untested_if(
            no_tasks,
            &[
                InvariantRule::TasksKeepRunning,
                InvariantRule::DesiredTasksRunning,
            ],
        );
        self.untested_if(no_node_faults, &[InvariantRule::NodesRejoin]);
        self.untested_if(!rotated, &[InvariantRule::RotationCompletes]);
    }

    /// Checks that every stopped task, election and failed request is explained by an injected fault. With
    /// timeouts below the defaults, a busy machine alone causes elections, so only the tasks are checked.
    pub(super) fn check_disruptions(
        &mut self,
        history: &ClientHistoryData,
        timeouts: HeartbeatTimeouts,
        services: &[ScenarioService],
    ) {
        let is_shortened = timeouts.election < HeartbeatTimeouts::DEFAULT.election
            || timeouts.node < HeartbeatTimeouts::DEFAULT.node;
        let required = ExpectedFaultEffects::of(self, timeouts);
        let mut found = required.needless_task_stops();
        if !is_shortened {
            found.extend(required.needless_elections());
            found.extend(required.needless_failures(&history.failures, services));
        }
        self.violations.extend(found);
        self.untested_if(
            is_shortened,
            &[
                InvariantRule::NoNeedlessElection,
                InvariantRule::NoNeedlessFailures,
            ],
        );
    }

    /// Checks the run against its scenario's expectations.
    pub(super) fn check_expectations(&mut self, expect: &ScenarioExpectations) {
        self.untested_if(
            *expect == ScenarioExpectations::default(),
            &[InvariantRule::ExpectationsMet],
        );
        if let Some(expected) = expect.success_rate {
            let all = self.counts[ChaosEventKind::Requests];
            let answered = all - self.counts[ChaosEventKind::FailedRequests];
            if all == 0 || (answered as f64 / all as f64) < expected.share() {
                let evidence = format!("{answered} of {all} requests were answered, {expected} expected");
                self.record_violation(InvariantRule::ExpectationsMet, evidence);
            }
        }
        if let Some(expected) = expect.recovery {
            for record in self.faults.iter().filter(|fault| fault.skipped.is_none()) {
                let gap = match record.gap_us {
                    Some(gap) if gap <= micros(expected.0) => continue,
                    Some(gap) => format!("for {} ms", gap / 1_000),
                    None => "afterward".to_owned(),
                };
                let evidence = format!(
                    "#{} {}: no write was acknowledged {gap}",
                    record.number, record.fault
                );
                self.violations.push(InvariantViolation::new(
                    InvariantRule::ExpectationsMet,
                    record.start_us,
                    evidence,
                ));
            }
        }
        let ended = self.observed.runs.values().filter_map(|run| run.gone_us).count();
        if let Some(expected) = expect.restarts.filter(|expected| ended as u64 > *expected) {
            let evidence = format!("{ended} tasks stopped, expected at most {expected}");
            self.record_violation(InvariantRule::ExpectationsMet, evidence);
        }
    }

    /// Returns a violation for each daemon that panicked or exited on its own. A manager may exit if it
    /// recently could not write its Raft log, because of a full disk or exhausted file descriptors.
    fn unexpected_exits(&self) -> Vec<InvariantViolation> {
        let mut found = Vec::new();
        for event in &self.observed.events {
            let ChaosRunEventKind::Exited { node, reason } = &event.what else {
                continue;
            };
            let name = &self.nodes[*node].name;
            let at_us = event.at_us;
            let cannot_write = self.faults.iter().any(|record| {
                matches!(
                    record.fault.action,
                    FaultAction::FillDisk | FaultAction::ExhaustDescriptors
                ) && record.nodes.contains(name)
                    && (record.start_us..record.end_us.saturating_add(DISK_FULL_GRACE_US)).contains(&at_us)
            });
            if PANICKED.contains(&reason.as_str()) {
                let evidence = format!("{name} panicked: see its log");
                found.push(InvariantViolation::new(InvariantRule::NoPanic, at_us, evidence));
            } else if !["killed", "stopped", "exit status: 0"].contains(&reason.as_str()) && !cannot_write {
                let evidence = format!("{name} exited unexpectedly: {reason}");
                found.push(InvariantViolation::new(
                    InvariantRule::CrashRecovery,
                    at_us,
                    evidence,
                ));
            }
        }
        found
    }
}

/// Returns the longest time without an acknowledged write that a fault may have caused. Writes acknowledged
/// before `injected_us` do not count as recovery, because the target process may still have been running.
fn longest_write_gap(ack_times: &[u64], start_us: u64, injected_us: u64) -> Option<u64> {
    let (mut longest, mut last) = (0, start_us);
    for ack_time in &ack_times[ack_times.partition_point(|at| *at < start_us)..] {
        longest = longest.max(ack_time - last);
        last = *ack_time;
        if last > injected_us {
            return Some(longest);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::{OperationOutcome, ReadOrCompareAndSwap};
    use crate::live::record::ChaosRunEvent;
    use crate::live::scenario::ScenarioDuration;

    impl FaultRecord {
        /// Returns the record of a fault that affected the named nodes.
        pub(in crate::live) fn for_test(fault: &str, affected: &[&str], start_us: u64, end_us: u64) -> Self {
            Self {
                number: 1,
                fault: LiveFault::named(fault).expect("the fault exists"),
                target: FaultTarget::Leader,
                settings: FaultSettings::default(),
                nodes: Vec::new(),
                same_side: Vec::new(),
                affected: affected.iter().map(|name| (*name).to_owned()).collect(),
                start_us,
                injected_us: start_us,
                end_us,
                skipped: None,
                undo: "a start",
                gap_us: None,
            }
        }
    }

    /// Evaluates a finished fault injection run, and returns the violated invariants.
    fn rules(
        run: &mut ChaosRunResult,
        history: &ClientHistoryData,
        done: &[FaultRecord],
    ) -> Vec<InvariantRule> {
        (run.faults, run.violations) = (done.to_vec(), Vec::new());
        run.check_invariants(history, Ok(BTreeSet::new()));
        run.violations.iter().map(|violation| violation.rule).collect()
    }

    #[test]
    fn chaos_run_reports_unexpected_elections_only_with_the_default_timeouts() {
        for (timeouts, is_judged) in [
            (HeartbeatTimeouts::DEFAULT, true),
            (HeartbeatTimeouts::SHORTEST, false),
        ] {
            let mut run = ChaosRunResult::default();
            run.nodes.push(TargetClusterNode {
                name: "manager-1".into(),
                manager: true,
                address: std::net::Ipv4Addr::LOCALHOST,
            });
            for term in [1, 2] {
                let what = ChaosRunEventKind::BecameLeader { node: 0, term };
                run.observed.events.push(ChaosRunEvent { at_us: term, what });
            }
            run.check_disruptions(&ClientHistoryData::default(), timeouts, &[]);
            assert_eq!(run.violations.len(), usize::from(is_judged));
            assert_eq!(
                run.untested.contains(&InvariantRule::NoNeedlessElection),
                !is_judged
            );
        }
    }

    #[test]
    fn chaos_run_fails_if_the_cluster_is_unreachable() {
        let mut run = ChaosRunResult::default();
        run.check_invariants(&ClientHistoryData::default(), Err(anyhow::anyhow!("no response")));
        assert_eq!(run.violations[0].rule, InvariantRule::WritesResume);
        assert!(run.untested.contains(&InvariantRule::NoLostWrites));
    }

    #[test]
    fn unexpected_daemon_exit_fails_the_chaos_run_unless_a_disk_fault_caused_it() {
        let (mut run, history) = (ChaosRunResult::default(), ClientHistoryData::default());
        for (at_us, reason) in [
            (10, "killed"),
            (20, "exit status: 0"),
            (30, "exit status: 74"),
            (31, "exit status: 101"),
        ] {
            let what = ChaosRunEventKind::Exited {
                node: 0,
                reason: reason.into(),
            };
            run.observed.events.push(ChaosRunEvent { at_us, what });
        }
        run.nodes.push(TargetClusterNode {
            name: "manager-1".into(),
            manager: true,
            address: std::net::Ipv4Addr::LOCALHOST,
        });
        for fault in ["disk-full", "no-descriptors"] {
            let mut one = FaultRecord::for_test(fault, &[], 25, 28);
            assert_eq!(
                rules(&mut run, &history, &[one.clone()]),
                [InvariantRule::CrashRecovery, InvariantRule::NoPanic]
            );
            one.nodes = vec!["manager-1".into()];
            assert_eq!(
                rules(&mut run, &history, &[one]),
                [InvariantRule::NoPanic],
                "{fault} does not excuse a panic"
            );
        }
    }

    #[test]
    fn chaos_run_detects_split_brain_diverged_replicas_and_stale_reads() {
        let mut run = ChaosRunResult::default();
        run.observed.leaders.insert(3, BTreeSet::from([1, 2]));
        run.observed.leaders.insert(4, BTreeSet::from([2]));
        run.observed.audit.insert(9, BTreeSet::from([vec![1], vec![2]]));
        let mut history = ClientHistoryData::default();
        for (called, from, to) in [(1, None, 1), (3, Some(1), 2)] {
            let number = history
                .contended
                .record_call(0, called, ReadOrCompareAndSwap::Swap { from, to });
            let answer = Some((OperationOutcome::Done, Some(4 + to)));
            history.contended.record_response(0, number, called + 1, answer);
        }
        history.contended.record_read(0, (5, 6), Some(1), 5);
        let found = BTreeSet::from_iter(rules(&mut run, &history, &[]));
        let wanted = [
            InvariantRule::OneLeaderPerTerm,
            InvariantRule::OneStatePerIndex,
            InvariantRule::NoStaleReads,
            InvariantRule::Linearizable,
        ];
        assert_eq!(found, BTreeSet::from(wanted));
    }

    #[test]
    fn chaos_run_checks_observed_behavior_against_the_expectations_in_the_scenario() {
        let mut run = ChaosRunResult::default();
        run.counts.count(ChaosEventKind::Requests, 1_000);
        run.counts.count(ChaosEventKind::FailedRequests, 11);
        run.faults.push(FaultRecord::for_test("kill", &[], 10, 20));
        run.faults[0].gap_us = Some(2_000_001);
        let mut broken = |expect| {
            run.check_expectations(&expect);
            std::mem::take(&mut run.violations).len()
        };
        let answered = |text: &str| ScenarioExpectations {
            success_rate: serde_json::from_str(text).ok(),
            ..ScenarioExpectations::default()
        };
        let recovery = |seconds| ScenarioExpectations {
            recovery: Some(ScenarioDuration(std::time::Duration::from_secs(seconds))),
            ..ScenarioExpectations::default()
        };
        assert_eq!((broken(answered("\"98%\"")), broken(answered("\"99%\""))), (0, 1));
        assert_eq!((broken(recovery(3)), broken(recovery(2))), (0, 1));
        let mut no_requests = ChaosRunResult::default();
        no_requests.check_expectations(&answered("\"1%\""));
        assert_eq!(
            no_requests.violations.len(),
            1,
            "a run without requests does not meet the expectation"
        );
    }

    #[test]
    fn measured_write_outage_includes_the_time_spent_injecting_the_fault() {
        for (struck, answers, wanted) in [
            (10, &[5, 31, 90][..], Some(21)),
            // Injected at 25: earlier acknowledgments do not count as recovery.
            (25, &[5, 12, 24, 80, 200], Some(56)),
            // Injection finished at 60, but took effect after 24, and there was a new leader by 50.
            (60, &[5, 12, 24, 50, 61, 200], Some(26)),
            (25, &[5, 12, 24], None),
            (25, &[], None),
        ] {
            assert_eq!(
                longest_write_gap(answers, 10, struck),
                wanted,
                "{struck} {answers:?}"
            );
        }
    }
}
