//! Creates objects that are checked and then stored as they were sent. A kind that needs more, like a secret that is sealed, has a
//! method of its own.

use bulkhead_proto::object::noun;
use bulkhead_proto::wire::object::Object as Any;
use bulkhead_raft::state::create as creation;
use tonic::Status;

use super::change::{Plan, malformed};
use super::networks;

/// A new object, of which `apply` sees to it that its name is free and that what it refers to is there.
pub(super) fn create(object: &Any) -> Result<Plan, Status> {
    match object {
        Any::Network(it) => networks::check(it)?,
        other => {
            return Err(malformed(&format!(
                "a {} is made in another way",
                noun(other.kind())
            )));
        }
    }
    Ok(Plan::about(object.id()).with(creation(object.clone())))
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::Code;
    use bulkhead_proto::object::Stored as _;
    use bulkhead_proto::wire::{Cluster, Network, Node, Secret};

    use super::super::testing::refused;
    use super::*;

    #[test]
    fn only_what_has_rules_here_is_made_so() {
        let network = |name: &str| Network {
            name: name.into(),
            ..Default::default()
        };
        assert!(create(&network("front").into_any()).is_ok());
        let status = create(&network("Front").into_any()).expect_err("no name");
        refused(&status, Code::BadField, "'Front'", "a-z");
        for other in [
            Cluster::default().into_any(),
            Node::default().into_any(),
            Secret::default().into_any(),
        ] {
            refused(
                &create(&other).expect_err("made otherwise"),
                Code::Invalid,
                "another way",
                "",
            );
        }
    }
}
