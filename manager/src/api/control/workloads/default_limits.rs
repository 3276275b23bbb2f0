//! The cluster's default limits, for services that set no memory or process limit.
//!
//! The defaults are copied into a service's spec, so that `stack plan` and `service inspect` show the values that
//! apply, and all tasks of one spec get the same limits.

use bulkhead_proto::spec::task_template;
use bulkhead_proto::spec::validate::{MAX_PIDS, MEMORY_BYTES};
use bulkhead_proto::wire::{Cluster, ClusterSettings, Resources, ServiceSpec, UpdateClusterRequest};
use tonic::Status;

use crate::api::control::check;

/// Copies the default resource limits for tasks from a request into the cluster's settings.
pub(crate) fn update(cluster: &mut Cluster, request: &UpdateClusterRequest) -> Result<(), Status> {
    if let Some(bytes) = request.default_limit_memory_bytes {
        if bytes != 0 && !MEMORY_BYTES.contains(&bytes) {
            let why = "the default memory limit must be 4 MiB to 256 TiB, or 0 for none";
            return Err(check::invalid("default_limit_memory_bytes", why));
        }
        cluster
            .settings
            .get_or_insert_default()
            .default_limit_memory_bytes = bytes;
    }
    if let Some(pids) = request.default_limit_pids {
        if pids > MAX_PIDS {
            let why = format!("the default process limit must be at most {MAX_PIDS}, or 0 for none");
            return Err(check::invalid("default_limit_pids", &why));
        }
        cluster.settings.get_or_insert_default().default_limit_pids = pids;
    }
    Ok(())
}

/// Sets the cluster's default resource limits in a service spec, replacing any that the client sent. A
/// service keeps the defaults of its `current` spec until its tasks are replaced for another reason, so that
/// scaling it never restarts them.
pub(crate) fn apply(spec: &mut ServiceSpec, current: Option<&ServiceSpec>, settings: &ClusterSettings) {
    spec.default_limit = current.and_then(|current| current.default_limit);
    if current.is_some_and(|current| task_template(current) == task_template(spec)) {
        return;
    }
    let (limit, reserved) = (
        spec.limit.unwrap_or_default(),
        spec.reservation.unwrap_or_default(),
    );
    let mut default = Resources::default();
    if limit.memory_bytes == 0 && settings.default_limit_memory_bytes > 0 {
        default.memory_bytes = settings.default_limit_memory_bytes.max(reserved.memory_bytes);
    }
    if limit.pids == 0 {
        default.pids = settings.default_limit_pids;
    }
    spec.default_limit = (default != Resources::default()).then_some(default);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn memory(memory_bytes: u64) -> Resources {
        Resources {
            memory_bytes,
            ..Resources::default()
        }
    }

    fn default_limit(mut spec: ServiceSpec, current: Option<&ServiceSpec>) -> Option<Resources> {
        let settings = ClusterSettings {
            default_limit_memory_bytes: 100,
            ..ClusterSettings::default()
        };
        apply(&mut spec, current, &settings);
        spec.default_limit
    }

    #[test]
    fn cluster_default_memory_limit_applies_only_to_services_without_their_own_limit() {
        for (limit, reserved, expected) in [(0, 0, Some(100)), (0, 300, Some(300)), (500, 0, None)] {
            let spec = ServiceSpec {
                limit: Some(memory(limit)),
                reservation: Some(memory(reserved)),
                default_limit: Some(memory(999)),
                ..ServiceSpec::default()
            };
            assert_eq!(default_limit(spec, None), expected.map(memory));
        }
    }

    #[test]
    fn changed_default_limit_applies_only_when_tasks_are_replaced() {
        let current = ServiceSpec {
            default_limit: Some(memory(50)),
            ..ServiceSpec::default()
        };
        let scaled = ServiceSpec {
            replicas: 3,
            ..ServiceSpec::default()
        };
        let restarted = ServiceSpec {
            force_update: 1,
            ..current.clone()
        };
        assert_eq!(default_limit(scaled, Some(&current)), Some(memory(50)));
        assert_eq!(default_limit(restarted, Some(&current)), Some(memory(100)));
    }

    #[test]
    fn default_limit_out_of_range_is_rejected() {
        for (bytes, pids, is_valid) in [
            (0, 0, true),
            (4 << 20, MAX_PIDS, true),
            (1, 0, false),
            (0, MAX_PIDS + 1, false),
        ] {
            let request = UpdateClusterRequest {
                default_limit_memory_bytes: Some(bytes),
                default_limit_pids: Some(pids),
                ..UpdateClusterRequest::default()
            };
            assert_eq!(
                update(&mut Cluster::default(), &request).is_ok(),
                is_valid,
                "{bytes} {pids}"
            );
        }
    }
}
