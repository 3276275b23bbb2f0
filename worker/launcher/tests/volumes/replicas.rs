//! Tests of replicated volumes that need no DRBD.

use super::growth::{create, launcher};
use super::support::LayerArchiveBuilder;
use super::{at, volume};
use bulkhead_launcher_protocol::message::{LauncherErrorCode, Request, TaskVolumeMount};
use bulkhead_launcher_protocol::replica::{ReplicaChange, ReplicaOperation};

const BYTES: u64 = 32 << 20;

#[test]
fn worker_can_neither_replicate_without_the_allowlist_nor_use_a_copy_that_is_not_promoted() {
    let Some(mut node) = launcher(&[]) else { return };
    create(&mut node);
    let directory = node.data().join("launcher/volumes/data");
    std::fs::write(directory.join("disk.drbd"), "").unwrap();
    for operation in [
        ReplicaOperation::Adopt {
            bytes: BYTES,
            must_exist: true,
        },
        ReplicaOperation::Up,
        ReplicaOperation::Offer {
            bytes: BYTES,
            is_full_copy: true,
        },
    ] {
        let change = ReplicaChange {
            volume: volume("data"),
            epoch: 1,
            operation,
        };
        let error = node.request(Request::ChangeReplica(change)).unwrap_err();
        assert!(error.message.contains("allowlist"), "{error}");
    }

    let mut spec = node.spec("stale", vec![LayerArchiveBuilder::scratch()], &["sleep"]);
    spec.volumes = vec![TaskVolumeMount {
        bytes: BYTES,
        ..at(Some("data"), "/data")
    }];
    assert_eq!(node.start_task(&spec).unwrap_err().code, LauncherErrorCode::Busy);
    let grown = node.request(Request::GrowVolume {
        volume: volume("data"),
        bytes: 2 * BYTES,
    });
    assert_eq!(grown.unwrap_err().code, LauncherErrorCode::Busy);

    node.request(Request::RemoveVolume {
        volume: volume("data"),
    })
    .unwrap();
    assert!(!directory.exists());
}
