//! Checks a finished run against the rules and the expectations of its scenario. It does no I/O: the same run gets the same verdict.

use std::collections::BTreeSet;
use std::path::PathBuf;

use bulkhead_lab::capture::Captured;
use serde::Serialize;

use super::cluster::Node;
use super::fault::{Does, Fault, Target};
use super::micros;
use super::record::{Seen, What};
use super::scenario::Expect;
use crate::counts::{Counts, Tried};
use crate::history::Did;
use crate::rules::{Rule, Violation};

/// For so long after a fault of its node a task may still end for its sake: the node is called down, comes back, and
/// hears that another task has taken the place.
const GRACE_US: u64 = 45_000_000;
/// For so long after its disk had room again a manager may still end for its sake.
const FULL_US: u64 = 5_000_000;

/// A panic ends a Rust program with this.
const PANICKED: [&str; 2] = ["exit status: 101", "signal: 6 (SIGABRT)"];

/// A fault as it was done.
#[derive(Clone, Debug, Serialize)]
pub(super) struct Done {
    /// From 1.
    pub(super) number: usize,
    pub(super) fault: Fault,
    /// Whom it was for.
    pub(super) target: Target,
    /// Who that was: names of nodes. Nobody: the cluster.
    pub(super) nodes: Vec<String>,
    /// Who was on its side of a split.
    pub(super) beside: Vec<String>,
    /// Workers that it could reach: their tasks may end.
    pub(super) workers: BTreeSet<String>,
    pub(super) start_us: u64,
    /// When it was done: what it is of was struck between its start and this.
    pub(super) struck_us: u64,
    pub(super) end_us: u64,
    /// Why it was not done; nothing: it was.
    pub(super) skipped: Option<String>,
    /// How it was taken back.
    pub(super) undo: &'static str,
    /// The longest time without an answer to a write, of those that it can have begun: from its start on, until one was answered
    /// after it was done. Nothing: none was.
    pub(super) gap_us: Option<u64>,
}

impl Done {
    /// Its nodes, for people: `manager-1, with worker-2`.
    pub(super) fn whom(&self) -> String {
        let nodes = self.nodes.join(", ");
        match self.beside.is_empty() {
            true => nodes,
            false => format!("{nodes}, with {}", self.beside.join(", ")),
        }
    }
}

/// A run that is over: what was done and seen, and what the rules say of it.
#[derive(Debug, Default)]
pub(super) struct Run {
    pub(super) nodes: Vec<Node>,
    pub(super) elapsed_us: u64,
    pub(super) done: Vec<Done>,
    pub(super) seen: Seen,
    pub(super) counts: Counts,
    /// What passed between the nodes, where that was looked at.
    pub(super) captured: Option<Captured>,
    /// Control groups of the cluster, which must be gone with it.
    pub(super) groups: Vec<PathBuf>,
    pub(super) broken: Vec<Violation>,
    /// Rules that nothing in the run could have broken.
    pub(super) untested: BTreeSet<Rule>,
}

impl Run {
    /// The faults that were not left out.
    pub(super) fn struck(&self) -> impl Iterator<Item = &Done> {
        self.done.iter().filter(|it| it.skipped.is_none())
    }

    /// Notes a broken rule that showed at the end.
    pub(super) fn broke(&mut self, rule: Rule, evidence: String) {
        self.broken.push(Violation::new(rule, self.elapsed_us, evidence));
    }

    pub(super) fn untested_if(&mut self, condition: bool, rules: &[Rule]) {
        self.untested.extend(rules.iter().filter(|_| condition));
    }

    /// Holds what was seen, what clients did, and the names of the secrets that were there in the end against the rules.
    pub(super) fn judge(&mut self, did: &Did, secrets: anyhow::Result<BTreeSet<String>>) {
        let mut answers: Vec<u64> = did.acks.iter().map(|ack| ack.done_us).collect();
        answers.sort_unstable();
        for one in self.done.iter_mut().filter(|one| one.skipped.is_none()) {
            one.gap_us = gap(&answers, one.start_us, one.struck_us);
        }
        self.counts = did.counts.clone();
        let judged = did.contended.judge();
        self.broken
            .extend(did.broken.iter().cloned().chain(judged.broken));
        let mut at_end = Vec::new();
        for (term, leaders) in self.seen.leaders.iter().filter(|(_, it)| it.len() > 1) {
            let evidence = format!("term {term} was led by members {leaders:?}");
            at_end.push((Rule::OneLeaderPerTerm, evidence));
        }
        for (sequence, hashes) in self.seen.audit.iter().filter(|(_, it)| it.len() > 1) {
            let evidence = format!("record {sequence} of the audit log has {} hashes", hashes.len());
            at_end.push((Rule::OneStatePerIndex, evidence));
        }
        match &secrets {
            Ok(secrets) => at_end.extend(did.against(secrets)),
            Err(why) => at_end.push((
                Rule::ServesAgain,
                format!("the secrets cannot be listed: {why:#}"),
            )),
        }
        for (rule, evidence) in at_end {
            self.broke(rule, evidence);
        }
        self.broken.extend([self.ended(), self.restarted()].concat());

        let no_tasks = self.seen.runs.is_empty();
        let no_refusal = did.counts[Tried::Refused] == 0;
        let struck_nobody = self.struck().all(|it| it.nodes.is_empty());
        let rotated = self.struck().any(|it| matches!(it.fault.does, Does::RotatesRoot));
        self.untested_if(judged.checked == 0, &[Rule::Linearizable, Rule::FreshReads]);
        self.untested_if(judged.unclear > 0, &[Rule::Linearizable]);
        self.untested_if(secrets.is_err(), &[Rule::AcknowledgedIsKept]);
        self.untested_if(secrets.is_err() || no_refusal, &[Rule::RefusedNeverAppears]);
        self.untested_if(no_tasks, &[Rule::TasksRunOn, Rule::WhatIsAskedForRuns]);
        self.untested_if(struck_nobody, &[Rule::EveryoneComesBack]);
        self.untested_if(!rotated, &[Rule::RotationEnds]);
    }

    /// Holds the judged run against what its scenario expects.
    pub(super) fn compare(&mut self, expect: &Expect) {
        self.untested_if(*expect == Expect::default(), &[Rule::Expected]);
        if let Some(wanted) = expect.answered {
            let all = self.counts[Tried::Requests];
            let answered = all - self.counts[Tried::Unanswered];
            if all == 0 || (answered as f64 / all as f64) < wanted.share() {
                let evidence = format!("{answered} of {all} requests were answered, {wanted} expected");
                self.broke(Rule::Expected, evidence);
            }
        }
        if let Some(wanted) = expect.recovery {
            for one in self.done.iter().filter(|it| it.skipped.is_none()) {
                let gap = match one.gap_us {
                    Some(gap) if gap <= micros(wanted.0) => continue,
                    Some(gap) => format!("for {} ms", gap / 1_000),
                    None => "any more".to_owned(),
                };
                let evidence = format!("#{} {}: no write was acknowledged {gap}", one.number, one.fault);
                self.broken
                    .push(Violation::new(Rule::Expected, one.start_us, evidence));
            }
        }
        let ended = self.seen.runs.values().filter_map(|run| run.gone_us).count();
        if let Some(wanted) = expect.restarts.filter(|wanted| ended as u64 > *wanted) {
            let evidence = format!("{ended} tasks ended, {wanted} expected at most");
            self.broke(Rule::Expected, evidence);
        }
    }

    /// Programs that panicked, or ended by themselves otherwise, but for managers that could not write their log a moment ago: on a
    /// full disk, or where they could open no new part of it.
    fn ended(&self) -> Vec<Violation> {
        let mut found = Vec::new();
        for event in &self.seen.events {
            let What::Ends { node, how } = &event.what else {
                continue;
            };
            let name = &self.nodes[*node].name;
            let at_us = event.at_us;
            let cannot_write = self.done.iter().any(|it| {
                matches!(it.fault.does, Does::FillsDisk | Does::TakesDescriptors)
                    && it.nodes.contains(name)
                    && (it.start_us..it.end_us.saturating_add(FULL_US)).contains(&at_us)
            });
            if PANICKED.contains(&how.as_str()) {
                let evidence = format!("{name} ended by a panic: its log says more");
                found.push(Violation::new(Rule::NoPanic, at_us, evidence));
            } else if !["killed", "stopped", "exit status: 0"].contains(&how.as_str()) && !cannot_write {
                let evidence = format!("{name} ended by itself: {how}");
                found.push(Violation::new(Rule::StartsAgain, at_us, evidence));
            }
        }
        found
    }

    /// Tasks that ended although nothing that they need was struck.
    fn restarted(&self) -> Vec<Violation> {
        let mut found = Vec::new();
        for run in self.seen.runs.values() {
            let Some(gone) = run.gone_us else { continue };
            let mut at_its_node = self.struck().filter(|it| it.workers.contains(&run.node));
            if !at_its_node.any(|it| it.start_us <= gone && run.seen_us <= it.end_us.saturating_add(GRACE_US))
            {
                let evidence = format!("a task of {} on {} ended", run.service, run.node);
                found.push(Violation::new(Rule::TasksRunOn, gone, evidence));
            }
        }
        found
    }
}

/// A program lives on for a moment after it was decided to kill it, and writes that it answers then say nothing of the fault.
fn gap(answers: &[u64], start_us: u64, struck_us: u64) -> Option<u64> {
    let (mut longest, mut last) = (0, start_us);
    for answer in &answers[answers.partition_point(|at| *at < start_us)..] {
        longest = longest.max(answer - last);
        last = *answer;
        if last > struck_us {
            return Some(longest);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::{Action, Told};
    use crate::live::record::{Event, TaskRun};
    use crate::live::scenario::Time;

    fn done(fault: &str, workers: &[&str], start_us: u64, end_us: u64) -> Done {
        Done {
            number: 1,
            fault: Fault::named(fault).expect("there"),
            target: Target::Leader,
            nodes: Vec::new(),
            beside: Vec::new(),
            workers: workers.iter().map(|it| (*it).to_owned()).collect(),
            start_us,
            struck_us: start_us,
            end_us,
            skipped: None,
            undo: "a start",
            gap_us: None,
        }
    }

    /// The rules that a run has broken.
    fn rules(run: &mut Run, did: &Did, done: &[Done]) -> Vec<Rule> {
        (run.done, run.broken) = (done.to_vec(), Vec::new());
        run.judge(did, Ok(BTreeSet::new()));
        run.broken.iter().map(|it| it.rule).collect()
    }

    #[test]
    fn a_task_may_end_for_a_fault_of_its_own_node_alone() {
        let (mut run, did) = (Run::default(), Did::default());
        let task = TaskRun {
            service: "web".into(),
            node: "worker-1".into(),
            seen_us: 50,
            gone_us: Some(60),
        };
        run.seen.runs.insert(vec![1], task);
        assert_eq!(rules(&mut run, &did, &[]), [Rule::TasksRunOn]);
        let mut killed = |worker, start, end| rules(&mut run, &did, &[done("kill", &[worker], start, end)]);
        assert_eq!(killed("worker-2", 10, 70), [Rule::TasksRunOn]);
        assert_eq!(killed("worker-1", 61, 70), [Rule::TasksRunOn]);
        assert_eq!(killed("worker-1", 55, 70), []);
        assert_eq!(killed("worker-1", 10, 20), []);
        run.seen.runs.values_mut().for_each(|run| run.gone_us = None);
        assert_eq!(rules(&mut run, &did, &[]), []);
    }

    #[test]
    fn a_cluster_that_cannot_be_looked_at_does_not_serve() {
        let mut run = Run::default();
        run.judge(&Did::default(), Err(anyhow::anyhow!("nobody answers")));
        assert_eq!(run.broken[0].rule, Rule::ServesAgain);
        assert!(run.untested.contains(&Rule::AcknowledgedIsKept));
    }

    #[test]
    fn a_program_ends_by_itself_on_a_full_disk_alone() {
        let (mut run, did) = (Run::default(), Did::default());
        for (at_us, how) in [
            (10, "killed"),
            (20, "exit status: 0"),
            (30, "exit status: 74"),
            (31, "exit status: 101"),
        ] {
            let what = What::Ends {
                node: 0,
                how: how.into(),
            };
            run.seen.events.push(Event { at_us, what });
        }
        run.nodes.push(Node {
            name: "manager-1".into(),
            manager: true,
            address: std::net::Ipv4Addr::LOCALHOST,
        });
        for fault in ["disk-full", "no-descriptors"] {
            let mut one = done(fault, &[], 25, 28);
            assert_eq!(
                rules(&mut run, &did, &[one.clone()]),
                [Rule::StartsAgain, Rule::NoPanic]
            );
            one.nodes = vec!["manager-1".into()];
            assert_eq!(
                rules(&mut run, &did, &[one]),
                [Rule::NoPanic],
                "{fault} excuses no panic"
            );
        }
    }

    #[test]
    fn two_leaders_of_a_term_two_states_and_a_stale_read_are_seen() {
        let mut run = Run::default();
        run.seen.leaders.insert(3, BTreeSet::from([1, 2]));
        run.seen.leaders.insert(4, BTreeSet::from([2]));
        run.seen.audit.insert(9, BTreeSet::from([vec![1], vec![2]]));
        let mut did = Did::default();
        for (called, from, to) in [(1, None, 1), (3, Some(1), 2)] {
            let number = did.contended.called(0, called, Action::Swap { from, to });
            let answer = Some((Told::Done, Some(4 + to)));
            did.contended.returned(0, number, called + 1, answer);
        }
        did.contended.looked(0, (5, 6), Some(1), 5);
        let found = BTreeSet::from_iter(rules(&mut run, &did, &[]));
        let wanted = [
            Rule::OneLeaderPerTerm,
            Rule::OneStatePerIndex,
            Rule::FreshReads,
            Rule::Linearizable,
        ];
        assert_eq!(found, BTreeSet::from(wanted));
    }

    #[test]
    fn what_a_scenario_expects_is_held_against_what_was_seen() {
        let mut run = Run::default();
        run.counts.count(Tried::Requests, 1_000);
        run.counts.count(Tried::Unanswered, 11);
        run.done.push(done("kill", &[], 10, 20));
        run.done[0].gap_us = Some(2_000_001);
        let mut broken = |expect| {
            run.compare(&expect);
            std::mem::take(&mut run.broken).len()
        };
        let answered = |text: &str| Expect {
            answered: serde_json::from_str(text).ok(),
            ..Expect::default()
        };
        let recovery = |seconds| Expect {
            recovery: Some(Time(std::time::Duration::from_secs(seconds))),
            ..Expect::default()
        };
        assert_eq!((broken(answered("\"98%\"")), broken(answered("\"99%\""))), (0, 1));
        assert_eq!((broken(recovery(3)), broken(recovery(2))), (0, 1));
        let mut nobody_asked = Run::default();
        nobody_asked.compare(&answered("\"1%\""));
        assert_eq!(nobody_asked.broken.len(), 1, "no request is no success");
    }

    #[test]
    fn a_gap_is_the_longest_silence_that_a_fault_can_have_begun() {
        for (struck, answers, wanted) in [
            (10, &[5, 31, 90][..], Some(21)),
            // Struck after 24: what was answered before is no recovery.
            (25, &[5, 12, 24, 80, 200], Some(56)),
            // Known to be struck at 60; it was after 24, and another one led by then.
            (60, &[5, 12, 24, 50, 61, 200], Some(26)),
            (25, &[5, 12, 24], None),
            (25, &[], None),
        ] {
            assert_eq!(gap(answers, 10, struck), wanted, "{struck} {answers:?}");
        }
    }
}
