//! A load test: three replicas in this process, on real time, are written to as fast as the processors allow.
//!
//! It shows what a paused clock cannot: how consensus, apply, snapshots and purges compete for processors over minutes. It found
//! openraft#2116, in which a purge overtakes entries that are still to be applied.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bulkhead_proto::wire::{Sealed, Secret};
use bulkhead_raft::Timing;
use bulkhead_raft::log_store::Options;
use bulkhead_raft::state::{create, replace};
use openraft::async_runtime::WatchReceiver as _;
use tokio::runtime::Builder;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::Plan;
use super::client::{id, secret, transaction, value_of};
use super::cluster::Cluster;
use crate::rules::Rule;

/// Clients, each of which writes its next value once the last one was acknowledged. Fewer than a replica takes at once.
const CLIENTS: u64 = 1_000;
/// What one write carries.
const VALUE_BYTES: usize = 1_024;
/// A write that was not acknowledged is followed by another one after this time.
const AGAIN: Duration = Duration::from_millis(5);
/// Between two looks at the snapshots: far less than one takes to come.
const LOOK: Duration = Duration::from_millis(100);

/// What came of it.
#[derive(Clone, Debug)]
pub(crate) struct Course {
    /// For how long clients wrote.
    pub(crate) took: Duration,
    /// What each acknowledged write took, in microseconds, sorted.
    pub(crate) latencies: Vec<u32>,
    /// Writes that were not acknowledged.
    pub(crate) failed: u64,
    /// Terms that had a leader after the first one.
    pub(crate) leader_changes: usize,
    /// Snapshots that the members made.
    pub(crate) snapshots: usize,
    /// Rules that broke.
    pub(crate) violations: Vec<String>,
}

/// Three managers that make a snapshot after so many entries, written to until `enough` says so of the time that went by and
/// the snapshots that were made.
///
/// # Panics
/// Where the system has no threads for it.
pub(crate) fn run(snapshot_every: u64, enough: impl Fn(Duration, usize) -> bool) -> Course {
    let plan = Plan {
        members: 3,
        faults: false,
        snapshot_every,
        keep: Timing::default().keep,
        events: Timing::default().events,
        flush_micros: 500,
        segment_bytes: Options::default().segment_bytes,
        ..Plan::of_replicas(0)
    };
    let runtime = Builder::new_multi_thread().enable_time().build();
    let runtime = runtime.expect("threads for the cluster");
    runtime.block_on(async { flood(Cluster::found(plan).await, enough).await })
}

async fn flood(cluster: Arc<Cluster>, enough: impl Fn(Duration, usize) -> bool) -> Course {
    let record = &cluster.record;
    let stop = Arc::new(AtomicBool::new(false));
    let start = Instant::now();
    let clients = (1..=CLIENTS).map(|number| write(number, cluster.clone(), stop.clone()));
    let mut clients = JoinSet::from_iter(clients);
    let mut snapshots = BTreeSet::new();
    while !enough(start.elapsed(), snapshots.len()) && !record.violated() {
        sleep(LOOK).await;
        for program in cluster.programs() {
            let last = program.replica.raft().metrics().borrow_watched().snapshot;
            snapshots.extend(last.map(|it| (program.life.member, it.index)));
        }
    }
    stop.store(true, Ordering::Relaxed);
    let took = start.elapsed();
    let mut writers = Vec::new();
    while let Some(ended) = clients.join_next().await {
        match ended {
            Ok(writer) => writers.push(writer),
            Err(_) => record.violation(Rule::NoPanic, "a client panicked"),
        }
    }
    if cluster.programs().len() < cluster.ids().len() {
        record.violation(Rule::StartsAgain, "a replica stopped by itself");
    }
    cluster.agree().await;
    for program in cluster.programs() {
        let member = program.life.member;
        let state = program.replica.state();
        for writer in &writers {
            let number = writer.number;
            let acknowledged = writer.acknowledged;
            // What was acknowledged last is there, or what was sent after it.
            let there = value_of(&state, id(number, 0)).unwrap_or(0);
            if !(u64::from(acknowledged)..=u64::from(writer.sent)).contains(&there) {
                let why = format!("m{member} has value {there} of client {number}, not {acknowledged}");
                record.violation(Rule::AcknowledgedIsKept, why);
            }
        }
    }
    let report = cluster.finish().await;
    let sent: u64 = writers.iter().map(|it| u64::from(it.sent)).sum();
    let mut latencies: Vec<u32> = writers.into_iter().flat_map(|it| it.latencies).collect();
    latencies.sort_unstable();
    Course {
        took,
        failed: sent - latencies.len() as u64,
        latencies,
        leader_changes: report.leaders_after(0).saturating_sub(1),
        snapshots: snapshots.len(),
        violations: report.violations.iter().map(ToString::to_string).collect(),
    }
}

/// What one client did with the object that it alone writes.
#[derive(Default)]
struct Writer {
    number: u64,
    /// The last value that was sent, and the last one that was acknowledged. Values count from 1.
    sent: u32,
    acknowledged: u32,
    latencies: Vec<u32>,
}

async fn write(number: u64, cluster: Arc<Cluster>, stop: Arc<AtomicBool>) -> Writer {
    let mut did = Writer::default();
    while !stop.load(Ordering::Relaxed) {
        let Some(leader) = cluster.leader() else {
            sleep(AGAIN).await;
            continue;
        };
        did.sent += 1;
        let object = Secret {
            value: Some(Sealed {
                ciphertext: vec![0xA5; VALUE_BYTES],
                ..Sealed::default()
            }),
            ..secret(id(number, 0), did.sent)
        };
        let exists = value_of(&leader.replica.state(), id(number, 0)).is_some();
        let change = if exists { replace(object) } else { create(object) };
        let bytes = transaction(id(number, did.sent.into()), Vec::new(), change);
        let begun = Instant::now();
        match leader.replica.propose(bytes).await {
            Ok(outcome) if outcome.rejection.is_none() => {
                did.acknowledged = did.sent;
                let took = u32::try_from(begun.elapsed().as_micros());
                did.latencies.push(took.unwrap_or(u32::MAX));
            }
            _ => sleep(AGAIN).await,
        }
    }
    Writer { number, ..did }
}
