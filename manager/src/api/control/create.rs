//! Creates objects that are validated and then stored as they were sent, except for their id. A kind that needs more,
//! such as a secret that is encrypted, has its own method.

use bulkhead_proto::feature::GatedFeature;
use bulkhead_proto::object::noun;
use bulkhead_proto::wire::Network;
use bulkhead_proto::wire::object::Object as Any;
use bulkhead_raft::state::State;
use tonic::Status;

use super::change::{PlannedTransaction, malformed};
use super::workloads::networks;

/// Plans the creation of an object with the assigned `id`. The state machine later checks that the name is free and
/// that the referenced objects exist.
pub(super) fn create(state: &State, object: &Any, id: Vec<u8>) -> Result<PlannedTransaction, Status> {
    let plan = PlannedTransaction::about(&id);
    match object {
        Any::Network(network) => {
            networks::check(network)?;
            let keeps_flags = GatedFeature::DockerSettings.is_enabled(crate::queries::feature_version(state));
            Ok(plan.create(Network {
                id,
                docker: network.docker.clone().filter(|_| keeps_flags),
                ..Network::clone(network)
            }))
        }
        other => Err(malformed(&format!(
            "a {} cannot be created with this method",
            noun(other.kind())
        ))),
    }
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::Code;
    use bulkhead_proto::object::StateObject as _;
    use bulkhead_proto::wire::{Cluster, Group, Instance, Node, Secret};

    use super::super::testing::assert_error;
    use super::*;

    #[test]
    fn generic_create_rpc_rejects_unsupported_object_kinds() {
        let network = |name: &str| Network {
            name: name.into(),
            ..Default::default()
        };
        assert!(create(&State::default(), &network("front").into_any(), vec![1; 16]).is_ok());
        let status =
            create(&State::default(), &network("front/").into_any(), vec![1; 16]).expect_err("no name");
        assert_error(&status, Code::BadField, "'front/'", "letters");
        for other in [
            Cluster::default().into_any(),
            Node::default().into_any(),
            Group::default().into_any(),
            Instance::default().into_any(),
            Secret::default().into_any(),
        ] {
            assert_error(
                &create(&State::default(), &other, vec![1; 16]).expect_err("an unsupported kind"),
                Code::Invalid,
                "cannot be created with this method",
                "",
            );
        }
    }
}
