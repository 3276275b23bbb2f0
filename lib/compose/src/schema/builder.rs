//! The state of a service while its keys are read.

use bulkhead_proto::wire::{Resources, ServiceSpec};
use serde_json::Value as Json;

use crate::local_mount::LocalMount;
use crate::location::SourceLocation;
use crate::model;
use crate::schema::reader::KeyValueEntry;
use crate::value::service::defaults;

/// The state of a service while its stack file keys are being read: the partial spec, and the values that are
/// added to the spec after the last key.
#[derive(Debug, Default)]
pub(crate) struct ServiceBuilder {
    /// The partial service spec. It still refers to networks, volumes, secrets and configs by their keys in
    /// the stack file, not by their cluster names.
    pub(crate) spec: ServiceSpec,
    pub(crate) labels: model::StringMap,
    pub(crate) sysctls: model::StringMap,
    pub(crate) container_name: String,
    /// The period that `cpu_quota` refers to.
    pub(crate) cpu_period_us: Option<u64>,
    /// The environment variables. If a name occurs twice, the later variable wins.
    pub(crate) environment: Vec<KeyValueEntry>,
    /// The `stack config` output for all mounts.
    pub(crate) mounts: Vec<Json>,
    pub(crate) local_mounts: Vec<LocalMount>,
    pub(crate) depends_on: Vec<(String, SourceLocation)>,
}

impl ServiceBuilder {
    /// Creates a builder with the default settings.
    pub(crate) fn new() -> Self {
        Self::from_spec(ServiceSpec {
            replicas: 1,
            // Match 'service create', so that the tasks are identical however the service was created.
            limit: Some(Resources::default()),
            reservation: Some(Resources::default()),
            ..defaults()
        })
    }

    /// Creates a builder from an existing spec.
    pub(crate) fn from_spec(spec: ServiceSpec) -> Self {
        let (labels, sysctls) = (spec.labels.iter(), spec.sysctls.iter());
        Self {
            labels: labels
                .map(|label| (label.key.clone(), label.value.clone()))
                .collect(),
            sysctls: sysctls
                .map(|sysctl| (sysctl.name.clone(), sysctl.value.clone()))
                .collect(),
            spec,
            ..Self::default()
        }
    }
}
