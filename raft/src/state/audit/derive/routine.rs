//! The only changes that the audit log omits: the frequent, routine changes that nodes make. The same change
//! is recorded if a user makes it.

use bulkhead_proto::wire::{Kind, object::Object as Any};

use super::FieldNames;

/// Returns whether the actor of a transaction is a node. A node that is re-enrolling appears as `return/ID`.
pub(super) fn is_node(actor: &str) -> bool {
    let class = actor.split_once('/').map(|(class, _)| class);
    matches!(class, Some("manager" | "standby" | "worker" | "return"))
}

/// Returns whether nodes routinely create, change and remove objects of this kind, so that the audit log
/// omits those changes.
pub(super) fn is_routine_kind(kind: Kind) -> bool {
    matches!(kind, Kind::Task | Kind::AddressLease)
}

/// Returns whether nodes routinely create objects of this kind, so that the audit log omits the creation. For
/// example, each replica of a service may get its own volume.
pub(super) fn is_routine_creation(kind: Kind) -> bool {
    kind == Kind::Volume
}

/// Returns whether the audit log omits changes to this TUF metadata file. The managers rewrite `snapshot` and
/// `timestamp` whenever another file changes, and that other change has its own audit record.
pub(super) fn is_routine_trust_file(name: &str) -> bool {
    matches!(name, "snapshot" | "timestamp")
}

/// Returns the fields of `object` that nodes change routinely, and that the audit log therefore omits.
pub(super) fn routine_fields(object: &Any) -> impl Iterator<Item = FieldNames> {
    let common: FieldNames = match object {
        // Heartbeats, and what a node reports about itself.
        Any::Node(_) => &[
            "session",
            "status",
            "status_reason",
            "status_since",
            "description",
            "listen_ports",
            "clock_ahead_ms",
            "clock_measured_at",
            "trusts",
            "trust_root_outdated_since",
            "disk_low_since",
            "health_port_closed_since",
            "closed_ports",
            "ports_closed_since",
            "stacks_over_share",
            "unreachable_peers",
            "unknown_volumes",
            "volumes_reported_epoch",
            "issuer",
            "superseded",
            "disk_generation",
            "clone_seen_at",
            "verified_address",
        ],
        // The progress of an update, the pruning of old specs, the size of a global service, and the outcomes of backups.
        Any::Service(_) => &[
            "update",
            "attempt_floor",
            "versions",
            "replicas",
            "revisions",
            "backup",
        ],
        // The placement of tasks, what a node reports about its disk, and the progress of a restore or of replication.
        // A new primary or secondary is recorded with a note.
        Any::Volume(_) => &[
            "node_id",
            "has_data",
            "is_lost",
            "growth",
            "restore",
            "replication",
            "former_copies",
        ],
        // The progress of an update, and the backoff after a failure.
        Any::Group(_) => &["update", "failures", "retry_at", "last_error", "waiting_for"],
        // The progress of deliveries.
        Any::Webhook(_) => &["alerts", "failing_since", "failure"],
        // The progress of orders, the backoff, and the placement of tasks.
        Any::HostCertificate(_) => &["issuance", "holders"],
        Any::Image(_) => &["unused_since"],
        Any::Cluster(_) => &["clock_recorded_at", "clock_steady_since"],
        // Renewals, and the pruning of the entries of removed images.
        Any::TrustFile(_) => &["content", "expires_at"],
        _ => &[],
    };
    // Only a manager's address is configured. Another node's address comes from its connection.
    let follows_connection = matches!(object, Any::Node(node) if !node.role().is_raft_member());
    let address: FieldNames = if follows_connection { &["address"] } else { &[] };
    [common, address].into_iter()
}
