//! A load test: clients write to three in-process replicas in real time, as fast as the CPUs allow.
//!
//! It shows what a paused clock cannot: how consensus, apply, snapshots and purges compete for CPU over
//! minutes. It found openraft#2116, in which a purge overtakes entries that are not yet applied.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bulkhead_proto::wire::{Sealed, Secret};
use bulkhead_raft::RaftTiming;
use bulkhead_raft::log_store::RaftStoreOptions;
use bulkhead_raft::state::{create, replace};
use openraft::async_runtime::WatchReceiver as _;
use tokio::runtime::Builder;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::SimulationPlan;
use super::client::{id, secret, transaction, value_of};
use super::cluster::SimRaftCluster;
use crate::rules::InvariantRule;

/// The number of clients, each of which sends one write at a time. The number is below a Raft replica's limit
/// on concurrent proposals.
const CLIENTS: u64 = 1_000;
/// The payload size of one write.
const VALUE_BYTES: usize = 1_024;
/// The delay after a failed write.
const RETRY_DELAY: Duration = Duration::from_millis(5);
/// Interval between polls for snapshots. Much shorter than the time between snapshots.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The result of a flood test, which puts a cluster under sustained write load.
#[derive(Clone, Debug)]
pub(crate) struct WriteFloodTestResult {
    /// The duration of the write load.
    pub(crate) took: Duration,
    /// The latency of each acknowledged write, in microseconds, sorted.
    pub(crate) latencies: Vec<u32>,
    /// The number of writes that were not acknowledged.
    pub(crate) failed: u64,
    /// The number of leader changes after the first election.
    pub(crate) leader_changes: usize,
    /// The number of snapshots that the members took.
    pub(crate) snapshots: usize,
    /// The invariant violations found during the write load.
    pub(crate) violations: Vec<String>,
}

/// Puts three managers under sustained write load. The managers take a snapshot every `snapshot_every`
/// entries. `enough` is called with the elapsed time and the number of snapshots, and stops the load by
/// returning true.
///
/// # Panics
/// Panics if the runtime cannot start its threads.
pub(crate) fn run(snapshot_every: u64, enough: impl Fn(Duration, usize) -> bool) -> WriteFloodTestResult {
    let plan = SimulationPlan {
        members: 3,
        faults: false,
        snapshot_every,
        keep: RaftTiming::default().retained_entries,
        events: RaftTiming::default().events,
        flush_micros: 500,
        segment_bytes: RaftStoreOptions::default().segment_bytes,
        ..SimulationPlan::for_core(0)
    };
    let runtime = Builder::new_multi_thread().enable_time().build();
    let runtime = runtime.expect("the runtime can start its threads");
    runtime.block_on(async { flood(SimRaftCluster::bootstrap(plan).await, enough).await })
}

async fn flood(
    cluster: Arc<SimRaftCluster>,
    enough: impl Fn(Duration, usize) -> bool,
) -> WriteFloodTestResult {
    let record = &cluster.record;
    let stop = Arc::new(AtomicBool::new(false));
    let start = Instant::now();
    let clients = (1..=CLIENTS).map(|number| write(number, cluster.clone(), stop.clone()));
    let mut clients = JoinSet::from_iter(clients);
    let mut snapshots = BTreeSet::new();
    while !enough(start.elapsed(), snapshots.len()) && !record.violated() {
        sleep(POLL_INTERVAL).await;
        for process in cluster.processes() {
            let last = process.replica.raft().metrics().borrow_watched().snapshot;
            snapshots.extend(last.map(|snapshot| (process.incarnation.member, snapshot.index)));
        }
    }
    stop.store(true, Ordering::Relaxed);
    let took = start.elapsed();
    let mut writers = Vec::new();
    while let Some(ended) = clients.join_next().await {
        match ended {
            Ok(writer) => writers.push(writer),
            Err(_) => record.violation(InvariantRule::NoPanic, "a client panicked"),
        }
    }
    if cluster.processes().len() < cluster.ids().len() {
        record.violation(InvariantRule::CrashRecovery, "a replica stopped unexpectedly");
    }
    cluster.wait_for_convergence().await;
    for process in cluster.processes() {
        let member = process.incarnation.member;
        let state = process.replica.state();
        for writer in &writers {
            let number = writer.number;
            let acknowledged = writer.acknowledged;
            // The stored value must be the last acknowledged one or a later one.
            let stored = value_of(&state, id(number, 0)).unwrap_or(0);
            if !(u64::from(acknowledged)..=u64::from(writer.sent)).contains(&stored) {
                let why = format!("m{member} has value {stored} of client {number}, not {acknowledged}");
                record.violation(InvariantRule::NoLostWrites, why);
            }
        }
    }
    let report = cluster.finish().await;
    let sent: u64 = writers.iter().map(|writer| u64::from(writer.sent)).sum();
    let mut latencies: Vec<u32> = writers.into_iter().flat_map(|writer| writer.latencies).collect();
    latencies.sort_unstable();
    WriteFloodTestResult {
        took,
        failed: sent - latencies.len() as u64,
        latencies,
        leader_changes: report.leaders_after(0).saturating_sub(1),
        snapshots: snapshots.len(),
        violations: report.violations.iter().map(ToString::to_string).collect(),
    }
}

/// The state of one client in the write flood test. Each client writes only to its own object.
#[derive(Default)]
struct WriteFloodClient {
    number: u64,
    /// The last value sent and the last value acknowledged. Values start at 1.
    sent: u32,
    acknowledged: u32,
    latencies: Vec<u32>,
}

async fn write(number: u64, cluster: Arc<SimRaftCluster>, stop: Arc<AtomicBool>) -> WriteFloodClient {
    let mut writer = WriteFloodClient::default();
    while !stop.load(Ordering::Relaxed) {
        let Some(leader) = cluster.leader() else {
            sleep(RETRY_DELAY).await;
            continue;
        };
        writer.sent += 1;
        let object = Secret {
            value: Some(Sealed {
                ciphertext: vec![0xA5; VALUE_BYTES],
                ..Sealed::default()
            }),
            ..secret(id(number, 0), writer.sent)
        };
        let exists = value_of(&leader.replica.state(), id(number, 0)).is_some();
        let change = if exists { replace(object) } else { create(object) };
        let bytes = transaction(id(number, writer.sent.into()), Vec::new(), change);
        let started = Instant::now();
        match leader.replica.propose(bytes).await {
            Ok(outcome) if outcome.rejection.is_none() => {
                writer.acknowledged = writer.sent;
                let took = u32::try_from(started.elapsed().as_micros());
                writer.latencies.push(took.unwrap_or(u32::MAX));
            }
            _ => sleep(RETRY_DELAY).await,
        }
    }
    WriteFloodClient { number, ..writer }
}
