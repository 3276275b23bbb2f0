//! Faults that are injected into the traffic from one service to another. The client's proxy applies them to the client's
//! socket, so they work alike for local and remote replicas, and for open and new connections.
//!
//! A fault exists only in this process, and expires. While there is none, a read or a write checks one flag and takes no lock.

mod datagrams;
mod stream;

pub(crate) use datagrams::FaultableDatagrams;
pub(crate) use stream::FaultableStream;

use crate::stats::ServiceGraphEdge;
use bulkhead_platform::sync::lock;
use bulkhead_proto::fault::MAX_TRAFFIC_FAULTS;
use bulkhead_proto::wire::{FaultKind, FaultReport, ServiceFault};
use std::collections::BTreeMap;
use std::io;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::Waker;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Maximum number of delayed chunks or datagrams per connection.
const MAX_DELAYED: usize = 64;
/// The interval at which a new connection checks whether a cut has ended.
const CUT_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// What a fault does to traffic. Of several effects, the greatest applies.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum TrafficEffect {
    Delay(Duration),
    /// Nothing passes until this time. Data is held back and not lost, as TCP does during a partition.
    Cut(Instant),
    Reset,
}

#[derive(Debug)]
struct TrafficFault {
    run_id: u64,
    source: String,
    destination: String,
    effect: TrafficEffect,
    until: Instant,
}

/// The traffic faults of this node.
#[derive(Debug, Default)]
pub(crate) struct TrafficFaults {
    /// Whether `faults` has an entry. It is written only while `faults` is locked.
    is_any_set: AtomicBool,
    faults: Mutex<Vec<TrafficFault>>,
    /// The open connections between services. They are woken when the faults change, so that idle ones are affected too.
    wakers: Mutex<BTreeMap<u64, Waker>>,
    next_waker_key: AtomicU64,
}

impl TrafficFaults {
    /// Starts a traffic fault, or ends all of them.
    pub(crate) fn inject(&self, fault: &ServiceFault) -> FaultReport {
        let error = self.change(fault).err();
        lock(&self.wakers).values().for_each(Waker::wake_by_ref);
        FaultReport {
            is_applied: error.is_none(),
            error: error
                .map(|problem| format!("the fault {problem}"))
                .unwrap_or_default(),
        }
    }

    fn change(&self, fault: &ServiceFault) -> Result<(), &'static str> {
        fault.validate()?;
        let now = Instant::now();
        let until = now + Duration::from_millis(fault.duration_ms);
        let mut faults = lock(&self.faults);
        let effect = match fault.kind() {
            FaultKind::Delay => TrafficEffect::Delay(Duration::from_millis(fault.delay_ms)),
            FaultKind::Cut => TrafficEffect::Cut(until),
            FaultKind::Reset => TrafficEffect::Reset,
            FaultKind::EndAll => {
                faults.retain(|other| other.run_id != fault.run_id);
                self.is_any_set.store(!faults.is_empty(), Ordering::Relaxed);
                return Ok(());
            }
            FaultKind::Kill | FaultKind::Pause | FaultKind::FillVolumes | FaultKind::Unspecified => {
                return Err("does not affect traffic");
            }
        };
        faults.retain(|other| other.until > now);
        if faults.len() >= MAX_TRAFFIC_FAULTS {
            return Err("exceeds the limit of 64 concurrent traffic faults");
        }
        let (source, destination) = (fault.service.clone(), fault.destination.clone());
        tracing::warn!(?source, ?destination, kind = ?fault.kind(), duration_ms = fault.duration_ms, "injecting a fault");
        faults.push(TrafficFault {
            run_id: fault.run_id,
            source,
            destination,
            effect,
            until,
        });
        self.is_any_set.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// Returns the current effect on the traffic of `edge`.
    fn effect(&self, edge: &ServiceGraphEdge) -> Option<TrafficEffect> {
        if !self.is_any_set.load(Ordering::Relaxed) {
            return None;
        }
        let (mut faults, now) = (lock(&self.faults), Instant::now());
        faults.retain(|fault| fault.until > now);
        self.is_any_set.store(!faults.is_empty(), Ordering::Relaxed);
        let on_edge = faults
            .iter()
            .filter(|fault| fault.source == edge.source && fault.destination == edge.destination);
        on_edge.map(|fault| fault.effect).max()
    }

    /// Waits until a new connection may proceed. Fails if it must be refused.
    pub(crate) async fn hold_connection(&self, edge: &ServiceGraphEdge) -> Result<(), io::ErrorKind> {
        loop {
            match self.effect(edge) {
                None => return Ok(()),
                Some(TrafficEffect::Delay(delay)) => {
                    sleep(delay).await;
                    return Ok(());
                }
                Some(TrafficEffect::Cut(_)) => sleep(CUT_POLL_INTERVAL).await,
                Some(TrafficEffect::Reset) => return Err(io::ErrorKind::ConnectionRefused),
            }
        }
    }
}

#[cfg(test)]
mod tests;
