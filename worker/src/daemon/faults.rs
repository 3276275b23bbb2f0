//! Passes an injected fault to the launcher or the proxy. They end it after its duration, even if the worker exits.

use crate::agent::trust::WorkerTrustStore;
use crate::daemon::member::JoinedWorker;
use crate::daemon::proxy_client;
use bulkhead_launcher_client::{RuntimeError, launcher_task_id};
use bulkhead_launcher_protocol::message::{LauncherErrorCode, Request, TaskFault, TaskSignal};
use bulkhead_platform::sync::lock;
use bulkhead_proto::TaskId;
use bulkhead_proto::fault::MAX_TRAFFIC_FAULTS;
use bulkhead_proto::wire::node_query::Query;
use bulkhead_proto::wire::node_report::Report;
use bulkhead_proto::wire::{FaultKind, FaultOrder, FaultReport, ServiceFault};
use std::sync::Mutex;
use std::time::Duration;
use tokio::time::Instant;

/// The traffic faults of this node, each with its end, for a proxy that starts while they last.
#[derive(Debug, Default)]
pub(crate) struct ActiveTrafficFaults(Mutex<Vec<(Instant, ServiceFault)>>);

impl ActiveTrafficFaults {
    fn add(&self, fault: ServiceFault, now: Instant) {
        let mut faults = lock(&self.0);
        faults.retain(|(until, _)| *until > now);
        if faults.len() < MAX_TRAFFIC_FAULTS {
            faults.push((now + Duration::from_millis(fault.duration_ms), fault));
        }
    }

    /// Returns the queries that inject the faults for the rest of their durations.
    pub(super) fn remaining(&self, now: Instant) -> Vec<Query> {
        let rest = |(until, fault): &(Instant, ServiceFault)| {
            let fault = ServiceFault {
                duration_ms: u64::try_from(until.checked_duration_since(now)?.as_millis()).ok()?,
                ..fault.clone()
            };
            Some(Query::Fault(FaultOrder {
                fault: Some(fault),
                task_ids: Vec::new(),
            }))
        };
        lock(&self.0).iter().filter_map(rest).collect()
    }
}

/// Injects this node's part of a fault.
///
/// # Errors
/// Fails if the order is malformed, or if the launcher or the proxy does not respond. The report has their rejections.
pub(super) async fn inject(
    member: &JoinedWorker,
    trust: &WorkerTrustStore,
    order: FaultOrder,
    needs_proxy: bool,
) -> Result<FaultReport, String> {
    let fault = order.fault.clone().unwrap_or_default();
    fault
        .validate()
        .map_err(|problem| format!("the fault {problem}"))?;
    let lasting = match fault.kind() {
        FaultKind::Kill => None,
        FaultKind::Pause => Some(TaskFault::Pause),
        FaultKind::FillVolumes if !trust.allows_filling_volumes() => {
            return Ok(FaultReport {
                is_applied: false,
                error: "a worker fills volumes only below the trust level 'services'".to_owned(),
            });
        }
        FaultKind::FillVolumes => Some(TaskFault::FillVolumes),
        FaultKind::Delay | FaultKind::Reset | FaultKind::Cut => {
            member.traffic_faults.add(fault, Instant::now());
            return send_to_proxy(member, order, needs_proxy).await;
        }
        FaultKind::EndAll | FaultKind::Unspecified => {
            let run_id = fault.run_id;
            lock(&member.traffic_faults.0).retain(|(_, other)| other.run_id != run_id);
            let ended = member.node.runtime.execute(Request::EndFaults { run_id }).await;
            ended.map_err(|error| error.to_string())?;
            let mut report = send_to_proxy(member, order, needs_proxy).await?;
            report.is_applied = true; // also on a node without a proxy
            return Ok(report);
        }
    };
    let has_exited = |code| {
        matches!(
            code,
            LauncherErrorCode::UnknownTask | LauncherErrorCode::WrongState
        )
    };
    let mut report = FaultReport::default();
    for id in &order.task_ids {
        let task = launcher_task_id(TaskId::try_from(&id[..]).map_err(|error| error.to_string())?);
        let request = match lasting {
            Some(lasting) => Request::InjectFault {
                task,
                fault: lasting,
                duration_ms: fault.duration_ms,
                run_id: fault.run_id,
            },
            None => Request::Signal {
                task,
                signal: TaskSignal::Kill,
            },
        };
        match member.node.runtime.execute(request).await {
            Ok(()) => report.is_applied = true,
            Err(RuntimeError::Rejected(error)) if has_exited(error.code) => {}
            Err(RuntimeError::Rejected(error)) => report.error = error.to_string(),
            Err(error) => return Err(error.to_string()),
        }
    }
    Ok(report)
}

async fn send_to_proxy(
    member: &JoinedWorker,
    order: FaultOrder,
    needs_proxy: bool,
) -> Result<FaultReport, String> {
    match proxy_client::query(member, Query::Fault(order)).await {
        Some(Report::Fault(report)) => Ok(report),
        None if !needs_proxy => Ok(FaultReport::default()),
        Some(
            Report::Usage(_)
            | Report::Metrics(_)
            | Report::DaemonLogs(_)
            | Report::Sites(_)
            | Report::Uptime(_),
        )
        | None => Err("the proxy did not respond".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn later_proxy_receives_a_traffic_fault_only_for_the_rest_of_its_duration() {
        let cut = |duration_ms| ServiceFault {
            kind: FaultKind::Cut.into(),
            duration_ms,
            ..Default::default()
        };
        let (faults, start) = (ActiveTrafficFaults::default(), Instant::now());
        faults.add(cut(1_000), start);
        faults.add(cut(5_000), start);
        let order = FaultOrder {
            fault: Some(cut(3_000)),
            task_ids: Vec::new(),
        };
        assert_eq!(
            faults.remaining(start + Duration::from_secs(2)),
            [Query::Fault(order)]
        );
    }
}
