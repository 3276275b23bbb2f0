//! Tests of clusters whose nodes have different architectures.

use bulkhead_proto::{Digest, NodeId, wire};
use bulkhead_raft::state::{State, create};

use super::{node, pending, service};
use crate::controllers::scheduler::{SchedulerCache, explain};
use crate::testing::state;
use crate::workers::assignments::{self, SentAssignments};
use crate::workers::node_tasks::NodeTasks;

/// The nodes' ids and the architectures that they report.
const NODES: [(u8, &str); 2] = [(1, "x86_64"), (2, "aarch64")];

/// Returns a cluster with a service whose image has these architectures, and a task of it on each of `task_nodes`. The
/// only layer of each platform contains the name of its architecture.
fn cluster(architectures: &[&str], platform: &str, task_nodes: &[u8]) -> State {
    let record = wire::Image {
        id: vec![7; 16],
        name: "web:1".into(),
        ..Default::default()
    };
    let manifests = architectures.iter().map(|architecture| wire::Image {
        architecture: (*architecture).to_owned(),
        layers: vec![wire::ImageLayer {
            digest: Digest::of(architecture.as_bytes()).as_bytes().to_vec(),
            ..Default::default()
        }],
        ..record.clone()
    });
    let image = wire::Image {
        manifests: manifests.collect(),
        ..record.clone()
    };
    let mut service = service(3, 1, &[]);
    let spec = service.versions[0].spec.as_mut().expect("a spec");
    (spec.image_id, spec.platform) = (record.id, platform.to_owned());
    let nodes = NODES.map(|(id, architecture)| {
        let mut node = node(id, 1_000);
        node.description.as_mut().expect("a description").architecture = architecture.into();
        create(node)
    });
    let tasks = task_nodes.iter().map(|&id| {
        create(wire::Task {
            node_id: vec![id; 16],
            ..pending(3, id)
        })
    });
    state(
        [create(image), create(service)]
            .into_iter()
            .chain(nodes)
            .chain(tasks),
    )
}

fn placement(architectures: &[&str], platform: &str) -> wire::Placement {
    let cache = SchedulerCache::of(cluster(architectures, platform, &[]));
    let service = cache.state().services().next().expect("a service");
    let spec = service.spec(1).expect("a spec");
    explain(&cache, &service.id, spec, None)
        .expect("a valid id")
        .placement()
}

#[test]
fn task_is_placed_only_on_nodes_that_match_the_image_and_the_requested_platform() {
    assert_eq!(placement(&["amd64", "arm64"], "").nodes, ["n1", "n2"]);
    assert_eq!(placement(&["arm64"], "").nodes, ["n2"]);
    assert_eq!(placement(&["amd64", "arm64"], "linux/amd64").nodes, ["n1"]);
}

#[test]
fn pending_task_explains_that_the_image_does_not_support_a_nodes_platform() {
    let placement = placement(&["arm64"], "linux/amd64");
    assert!(!placement.schedulable_when_empty);
    let reasons = placement.pending_reasons.join("\n");
    for reason in [
        "the image is built for linux/arm64, but the node is linux/amd64",
        "the service needs the platform linux/amd64, but the node is linux/arm64",
    ] {
        assert!(reasons.contains(reason), "{reasons}");
    }
}

#[test]
fn worker_can_download_a_multi_platform_image_only_for_its_own_architecture() {
    let state = cluster(&["amd64", "arm64"], "", &[1, 2]);
    for (id, own, other) in [(1, "amd64", "arm64"), (2, "arm64", "amd64")] {
        let node = NodeId::from_bytes([id; 16]);
        let images = assignments::plan(&NodeTasks::read(&state, node), &SentAssignments::default()).images;
        let architectures: Vec<&str> = images.iter().map(|image| &*image.architecture).collect();
        assert_eq!(architectures, [own]);
        assert!(assignments::needs_blob(&state, node, &Digest::of(own.as_bytes())));
        assert!(!assignments::needs_blob(
            &state,
            node,
            &Digest::of(other.as_bytes())
        ));
    }
}
