//! The fields of a service spec: which ones replace tasks, which ones are signed, which components receive them, and
//! which values are valid.
//!
//! `table.rs` declares each field once. A component reads a narrow view, such as [`RoutingSpec`], and destructures it
//! without `..`. A new field then fails to compile in the components that receive it, and touches no other.

mod generate;
mod table;
pub mod validate;

pub use table::{
    InboundSpec, PublishedSpec, RoutingSpec, SandboxSpec, first_signed_difference, with_task_template,
    with_unsigned_fields,
};

use crate::wire::{NetworkMember, ServiceSpec};

/// Returns the part of `spec` that defines a task.
pub fn task_template(spec: &ServiceSpec) -> ServiceSpec {
    // Only whether the task has a network namespace matters; network membership can change while it runs.
    let network = spec.networks.first().map(|_| NetworkMember::default());
    ServiceSpec {
        networks: network.into_iter().collect(),
        ..table::replacing_fields(spec)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proxy_receives_the_routing_fields_but_not_the_environment() {
        let routed = ServiceSpec {
            dns: vec!["192.0.2.1".into()],
            cluster_api: true,
            ..Default::default()
        };
        let spec = ServiceSpec {
            environment: vec!["PASSWORD=secret".into()],
            ..routed.clone()
        };
        assert_eq!(RoutingSpec::of(&spec).to_spec(), routed);
    }
}
