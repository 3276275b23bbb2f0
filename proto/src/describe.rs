//! Describes wire values in words, so that the command line and the dashboard use the same ones.

use std::time::Duration;

use crate::ids::base32_lower;
use crate::text::printable;
use crate::wire::{
    Availability, DesiredState, Node, NodeStatus, Role, Severity, Task, TaskState, TaskStatus,
};

/// The eviction reason of a task that the leader moves off a node that runs most replicas of its service.
pub const SPREAD_EVICTION_REASON: &str = "evicted to spread the replicas over more nodes";

/// Formats an object ID. An empty ID gives an empty string.
pub fn id(bytes: &[u8]) -> String {
    base32_lower().encode(bytes)
}

/// Formats `at` relative to `now`, in the largest unit that fits: `3m ago`, `in 89d`.
pub fn relative_time(at: i64, now: i64) -> String {
    if at == 0 {
        return "-".into();
    }
    let span = rough_duration(Duration::from_millis(at.abs_diff(now)));
    if at > now {
        format!("in {span}")
    } else {
        format!("{span} ago")
    }
}

/// Formats a duration in its largest unit.
pub fn rough_duration(duration: Duration) -> String {
    let seconds = duration.as_secs();
    match seconds {
        0..60 => format!("{seconds}s"),
        60..3_600 => format!("{}m", seconds / 60),
        3_600..172_800 => format!("{}h", seconds / 3_600),
        _ => format!("{}d", seconds / 86_400),
    }
}

/// Formats a size in binary units that Docker's syntax accepts.
pub fn bytes(bytes: u64) -> String {
    const UNITS: [(&str, u64); 4] = [("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10), ("B", 1)];
    let fitting = UNITS.into_iter().find(|(_, scale)| bytes >= *scale);
    let (unit, scale) = fitting.unwrap_or(("B", 1));
    match bytes % scale * 10 / scale {
        0 => format!("{}{unit}", bytes / scale),
        tenth => format!("{}.{tenth}{unit}", bytes / scale),
    }
}

/// Returns a role's name.
pub fn role(role: Role) -> &'static str {
    match role {
        Role::Unspecified => "unknown",
        Role::Manager => "manager",
        Role::Worker => "worker",
        Role::User => "user",
        Role::Standby => "standby",
    }
}

/// Returns the name of a condition's severity.
pub fn severity(severity: Severity) -> &'static str {
    match severity {
        Severity::Unspecified => "unknown",
        Severity::Advice => "advice",
        Severity::Notice => "notice",
        Severity::Warning => "warning",
        Severity::Critical => "critical",
    }
}

/// Returns the name of a node's state.
pub fn node_state(node: &Node) -> &'static str {
    match node.status() {
        NodeStatus::Unspecified | NodeStatus::Unknown => "unknown",
        NodeStatus::Ready => "ready",
        NodeStatus::NotReady => "not-ready",
        NodeStatus::Suspect => "suspect",
        NodeStatus::Down => "down",
    }
}

/// Returns the name of a node's availability, or `quarantine` if the node is quarantined.
pub fn availability(node: &Node) -> &'static str {
    match node.availability() {
        _ if node.quarantined_at != 0 => "quarantine",
        Availability::Unspecified | Availability::Active => "active",
        Availability::Pause => "pause",
        Availability::Drain => "drain",
    }
}

/// Returns the name of a task's state.
pub fn task_state(status: Option<&TaskStatus>) -> &'static str {
    match status.map(TaskStatus::state).unwrap_or_default() {
        TaskState::Unspecified | TaskState::Pending => "pending",
        TaskState::Assigned => "assigned",
        TaskState::Preparing => "preparing",
        TaskState::Ready => "ready",
        TaskState::Starting => "starting",
        TaskState::Running => "running",
        TaskState::Complete => "complete",
        TaskState::Shutdown => "shutdown",
        TaskState::Failed => "failed",
        TaskState::Rejected => "rejected",
        TaskState::Lost => "lost",
    }
}

/// Returns the name of a task's desired state.
pub fn desired_state(desired: DesiredState) -> &'static str {
    match desired {
        DesiredState::Unspecified => "-",
        DesiredState::Ready => "ready",
        DesiredState::Running => "running",
        DesiredState::Shutdown => "shutdown",
        DesiredState::Remove => "remove",
    }
}

/// Returns the reason for a task's state: why it cannot be scheduled, or how it exited.
pub fn task_reason(task: &Task, node_is_down: bool) -> String {
    let status = task.status.clone().unwrap_or_default();
    let state = status.state();
    if state <= TaskState::Pending {
        return task.pending_reasons.join("; ");
    }
    if node_is_down && task.is_live() {
        return "its node is down, so this is the last known state".to_owned();
    }
    // For a task that exited on its own, the eviction reason would hide the real cause.
    if !task.eviction_reason.is_empty() && state <= TaskState::Shutdown && state != TaskState::Complete {
        return task.eviction_reason.clone();
    }
    if !task.preempted_task_ids.is_empty() && state <= TaskState::Running {
        return format!(
            "waiting for {} preempted tasks to stop",
            task.preempted_task_ids.len()
        );
    }
    if !status.message.is_empty() {
        return printable(&status.message); // a line break would let a worker forge a line of output
    }
    if status.out_of_memory {
        return "out of memory".to_owned();
    }
    match (status.signal, status.exit_code) {
        (Some(signal), _) => format!("killed by signal {signal}"),
        (None, Some(code)) if state >= TaskState::Complete => format!("exit code {code}"),
        (None, _) => String::new(),
    }
}

/// Formats an upstream's service and port: `db:5432`.
pub fn service_port(service: &str, port: u32) -> String {
    match port {
        0 => service.to_owned(),
        port => format!("{service}:{port}"),
    }
}
