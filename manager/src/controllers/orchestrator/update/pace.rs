//! How fast a rolling update proceeds.
//!
//! A new task is *ready* when the update may interrupt another replica, and it has *proved* its version when the update
//! may rely on it. A passed health check shows both. Without one, only time can.
//! See `docs/decisions/0113-health-checks-pace-updates.md`.

use bulkhead_platform::environment::millis;
use bulkhead_proto::feature::GatedFeature;
use bulkhead_proto::wire::{HealthCheck, Image, Service, ServiceSpec};
use bulkhead_raft::state::State;

use super::{monitors_responses, parallelism, policy};
use crate::queries::feature_version;
use crate::volumes::anonymous;

/// Number of replicas that may be replaced at a time for each one that has proved the version.
const GROWTH_FACTOR: usize = 4;
/// A growing batch has at most one in this many replicas, so that the others can carry the load.
const BATCH_DIVISOR: usize = 3;
/// Maximum size of a growing batch. It bounds the slots that each pass reads.
const MAX_BATCH: usize = 256;
/// Minimum time that the first new task has to start without a health check, before the last old one stops.
const START_ALLOWANCE_MS: i64 = 4_000;

/// The timing and the batch size of one service's update.
#[derive(Debug, Clone, Copy)]
pub(crate) struct UpdatePace {
    /// See [`is_health_conclusive`].
    pub(crate) is_health_conclusive: bool,
    /// The uptime after which a new task is ready.
    pub(super) ready_after_ms: i64,
    /// The uptime after which a new task has proved its version.
    pub(super) proved_after_ms: i64,
    /// Whether a task's worker must confirm these uptimes.
    pub(super) needs_confirmation: bool,
    pub(super) delay_ms: i64,
    /// The size of every batch, unless the batches grow.
    fixed_batch: Option<usize>,
}

impl UpdatePace {
    /// Returns the pace of an update of `service` to its latest `spec`.
    pub(crate) fn of(state: &State, service: &Service, spec: &ServiceSpec) -> Self {
        let policy = policy(service, spec);
        let is_configured = (policy.parallelism, policy.monitor_ms, policy.delay_ms) != (0, 0, 0);
        let is_fixed = is_configured || may_hold_data(state, spec);
        let is_health_conclusive = is_health_conclusive(state, service, spec);
        let monitor_ms = millis(policy.monitor_period());
        let (ready_after_ms, proved_after_ms) = match spec.replicas {
            _ if is_health_conclusive => (0, 0),
            _ if is_fixed => (monitor_ms, monitor_ms),
            ..=2 => (START_ALLOWANCE_MS, monitor_ms),
            _ => (START_ALLOWANCE_MS / 2, monitor_ms), // at least two batches precede the last one
        };
        Self {
            is_health_conclusive,
            ready_after_ms,
            proved_after_ms,
            needs_confirmation: !is_health_conclusive && policy.has_monitor_period(),
            delay_ms: i64::try_from(policy.delay_ms).unwrap_or(i64::MAX),
            fixed_batch: is_fixed.then(|| parallelism(&policy)),
        }
    }

    /// Returns how many of the `replicas` may be in replacement, once `proved` of them have proved the version.
    pub(super) fn batch_size(&self, replicas: u32, proved: usize) -> usize {
        let grown = (proved * GROWTH_FACTOR).min(replicas as usize / BATCH_DIVISOR);
        self.fixed_batch.unwrap_or(grown.clamp(1, MAX_BATCH))
    }
}

/// Returns whether nothing waits for the monitor period of a task of the latest `spec`, once it has passed its health check.
/// The leader then monitors the task afterward. A comparison of server errors needs the period to collect requests.
pub(crate) fn is_health_conclusive(state: &State, service: &Service, spec: &ServiceSpec) -> bool {
    policy(service, spec).monitor_ms == 0
        && has_health_check(state, spec)
        && !monitors_responses(service)
        && GatedFeature::LateMonitoring.is_enabled(feature_version(state.unrestricted()))
}

/// Returns whether the spec has a health check, or its image has one on every platform.
pub(super) fn has_health_check(state: &State, spec: &ServiceSpec) -> bool {
    let has_probe =
        |check: &HealthCheck| check.http.is_some() || check.tcp_port != 0 || !check.command.is_empty();
    let is_checked = |image: &Image| {
        let check = image.config.as_ref().and_then(|config| config.health.as_ref());
        check.is_some_and(has_probe)
    };
    match &spec.health {
        _ if bulkhead_proto::restart::ignores_image_check(spec) => false,
        Some(check) if has_probe(check) => true,
        Some(_) | None => {
            let image = state.unrestricted().by_id::<Image>(&spec.image_id);
            image.is_some_and(|image| image.platform_images().iter().all(is_checked))
        }
    }
}

/// Returns whether the replicas may be the shards or the voters of a data store, which tolerates the loss of only one.
fn may_hold_data(state: &State, spec: &ServiceSpec) -> bool {
    writes_volume(state, spec)
        || spec.bind_mounts.iter().any(|mount| !mount.read_only)
        || has_slot_identity(spec)
}

/// Returns whether the spec's tasks can write to a volume that outlives them.
pub(crate) fn writes_volume(state: &State, spec: &ServiceSpec) -> bool {
    let mut volumes = spec.volumes.iter();
    volumes.any(|mount| !mount.source.is_empty() && !mount.read_only)
        || !anonymous::mounts(state, spec).is_empty()
}

/// Returns whether the spec may tell each task which replica it is.
pub(crate) fn has_slot_identity(spec: &ServiceSpec) -> bool {
    let mut texts = spec.environment.iter().chain([&spec.hostname]);
    texts.any(|text| text.contains(".Task.Slot") || text.contains(".Task.Name"))
        || spec.configs.iter().any(|config| config.template)
}
