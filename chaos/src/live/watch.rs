//! Watches the cluster during a run: which manager leads, which root signs, which tasks run, and what resources the processes use.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bulkhead_lab::client::Managers;
use bulkhead_lab::{status, system};
use bulkhead_proto::wire::{ClusterStatus, Listed, Task};
use data_encoding::HEXLOWER;
use tokio::time::sleep;

use super::record::{Event, Record, Sample, Seen, TaskRun, What};
use crate::settled::{runs, tasks_of};

/// Between two looks at one manager.
const LOOK: Duration = Duration::from_millis(150);
/// No manager answers for so long only in a cluster that is down, or to an operator whom it does not know.
const SILENT_US: u64 = 2_000_000;

/// Looks at a manager until it is dropped, and has the operator follow the roots.
pub(super) async fn manager(at: usize, mut managers: Managers, record: Arc<Record>) {
    let mut led = None;
    let (operator, endpoint) = (managers.operator().clone(), managers.endpoint(at).to_owned());
    while let Ok(mut control) = managers.control(at) {
        let mut leads = None;
        if let Ok(status) = status(&mut control).await {
            leads = note(&status, at, &record);
            // What fails now is tried at the next look.
            let _followed = operator.follow(&endpoint, &status).await;
        } else if record.now_us().saturating_sub(record.seen().answered_us) > SILENT_US {
            // Where nobody answers, it may be this operator whose certificate is of a root that was dropped.
            let _back = operator.come_back(&endpoint).await; // or at the next look
        }
        if leads != led {
            record.event(match leads {
                Some(term) => What::Leads { node: at, term },
                None => What::Follows { node: at },
            });
            let leader = &mut record.seen().leader;
            match leads {
                Some(term) if leader.is_none_or(|(_, known)| known <= term) => *leader = Some((at, term)),
                None if leader.is_some_and(|(known, _)| known == at) => *leader = None,
                _ => {}
            }
            led = leads;
        }
        sleep(LOOK).await;
    }
}

/// Keeps what a manager says; its term, if it says that it leads.
fn note(status: &ClusterStatus, at: usize, record: &Record) -> Option<u64> {
    let mut seen = record.seen();
    let at_us = record.now_us();
    seen.answered_us = at_us;
    if status.leader_member != 0 {
        let leaders = seen.leaders.entry(status.term).or_default();
        leaders.insert(status.leader_member);
    }
    if let Some(head) = &status.audit {
        let hashes = seen.audit.entry(head.sequence).or_default();
        hashes.insert(head.hash.clone());
    }
    if status.stale {
        return None;
    }
    let root = HEXLOWER.encode(&status.issuer[..status.issuer.len().min(6)]);
    let what = What::Issuer { root };
    // Each root is noted once: a manager that was away may name the one before for a moment.
    if !status.issuer.is_empty() && seen.events.iter().all(|it| it.what != what) {
        seen.events.push(Event { at_us, what });
    }
    let own = status.members.iter().find(|it| it.node_id == status.node_id)?;
    (own.leader && own.name == record.nodes[at].name).then_some(status.term)
}

/// Looks at the tasks until it is dropped, at whichever manager answers.
pub(super) async fn tasks(mut managers: Managers, services: Vec<String>, record: Arc<Record>) {
    let node_of = |task: &Listed| record.nodes.iter().position(|node| node.name == task.node_name);
    let mut counts = vec![0; record.nodes.len()];
    for turn in 0.. {
        let Ok(mut control) = managers.control(turn % managers.count()) else {
            return;
        };
        if let Some(mut tasks) = tasks_of(&mut control, &services).await {
            tasks.retain(runs);
            keep(&mut record.seen(), &tasks, record.now_us());
            for service in &services {
                let of_it = tasks.iter().filter(|it| it.service_name == *service);
                let places: BTreeSet<usize> = of_it.filter_map(node_of).collect();
                let places = Vec::from_iter(places);
                record.seen().places.insert(service.clone(), places);
            }
            for (node, before) in counts.iter_mut().enumerate() {
                let count = tasks.iter().filter(|it| node_of(it) == Some(node)).count();
                if std::mem::replace(before, count) != count {
                    record.event(What::Tasks { node, count });
                }
            }
        }
        sleep(2 * LOOK).await;
    }
}

/// Notes that these tasks run now, and that all others are gone.
fn keep(seen: &mut Seen, tasks: &[Listed], now: u64) {
    for (listed, task) in tasks.iter().filter_map(|it| Some((it, it.of::<Task>()?))) {
        let run = TaskRun {
            service: listed.service_name.clone(),
            node: listed.node_name.clone(),
            seen_us: now,
            gone_us: None,
        };
        seen.runs.insert(task.id.clone(), run);
    }
    for run in seen.runs.values_mut().filter(|run| run.seen_us < now) {
        run.gone_us.get_or_insert(now);
    }
}

/// What these processes take together now; those that ended count nothing.
pub(super) fn sample(pids: &[u32], at_us: u64) -> Option<Sample> {
    let sum = |of: fn(u32) -> Option<u64>| pids.iter().copied().filter_map(of).sum();
    let sample = Sample {
        at_us,
        resident_kib: sum(|pid| system::status_field(pid, "VmRSS:")),
        descriptors: sum(|pid| system::open_descriptors(pid).ok()),
        threads: sum(|pid| system::status_field(pid, "Threads:")),
    };
    (sample.resident_kib > 0).then_some(sample)
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::object::IntoObject as _;

    use super::*;

    fn summary(id: u8) -> Listed {
        let task = Task {
            id: vec![id; 16],
            ..Task::default()
        };
        Listed {
            object: Some(task.into_object()),
            node_name: "worker-1".into(),
            ..Listed::default()
        }
    }

    #[test]
    fn a_task_runs_from_when_it_is_seen_until_it_is_not() {
        let mut seen = Seen::default();
        keep(&mut seen, &[summary(1), summary(2)], 10);
        keep(&mut seen, &[summary(2)], 20);
        keep(&mut seen, &[summary(2)], 30);
        let one = &seen.runs[&vec![1; 16]];
        assert_eq!((one.seen_us, one.gone_us), (10, Some(20)));
        let other = &seen.runs[&vec![2; 16]];
        assert_eq!((other.seen_us, other.gone_us), (30, None));
    }

    #[test]
    fn this_process_takes_something() {
        let sample = sample(&[std::process::id()], 7).expect("it runs");
        assert!(
            sample.resident_kib > 100 && sample.descriptors > 2 && sample.threads > 0,
            "{sample:?}"
        );
        assert_eq!(super::sample(&[u32::MAX], 7), None);
    }
}
