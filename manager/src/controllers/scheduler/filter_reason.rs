//! Reasons why a filter rejects a node for a task. Each reason is one entry in the table below, together with
//! its user-facing text.
//!
//! A reason holds only numbers and names, because a pass creates many thousands of them and formats few.

use std::fmt;
use std::sync::Arc;

use bulkhead_proto::constraint::{ConstraintOperator, NodeAttribute, PlacementConstraint};
use bulkhead_proto::port::HostPort;
use bulkhead_proto::text::is_alphanumeric_or;
use bulkhead_proto::ulimit::ExceededUlimit;

/// The text that tells the user why the scheduler rejected a node for a task.
pub(super) struct NodeRejectionMessage {
    /// The name of the filter in the output of `explain`.
    pub(super) filter: &'static str,
    /// The reason why the node is rejected.
    pub(super) reason: String,
    /// The suggested fix for this node in the output of `explain`.
    pub(super) advice: String,
    /// A suggested change that would let the task be scheduled, worded to complete the sentence "would fit if
    /// …, after …". `None` if there is no simple fix.
    pub(super) fix: Option<SuggestedPlacementFix>,
}

/// Declares [`NodeRejectionReason`] and the [`NodeRejectionMessage`] of each variant. The texts may use the variant's
/// fields and the node's name.
macro_rules! filter_reasons {
    (on $node:ident; $(
        $name:ident $({ $($field:ident: $type:ty),* })? in $filter:literal {
            reason: $reason:expr, advice: $advice:expr, fix: $fix:expr,
        }
    )*) => {
        /// The reason why a filter rejects a node for a task.
        #[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
        pub(super) enum NodeRejectionReason { $($name $({ $($field: $type),* })?,)* }

        impl NodeRejectionReason {
            /// Returns the user-facing text of this reason for the named node.
            pub(super) fn describe(&self, $node: &str) -> NodeRejectionMessage {
                match self {$(
                    Self::$name $({ $($field),* })? => {
                        NodeRejectionMessage { filter: $filter, reason: $reason.into(), advice: $advice.into(), fix: $fix }
                    }
                )*}
            }
        }
    };
}

filter_reasons! {
    on node;
    NotReady in "ready" {
        reason: "not ready",
        advice: format!("start the worker on {node}"),
        fix: node_action(8, format!("the worker on {node} is started")),
    }
    Paused in "availability" {
        reason: "paused",
        advice: format!("bulkhead node activate {node}"),
        fix: node_action(2, format!("bulkhead node activate {node}")),
    }
    Draining in "availability" {
        reason: "draining",
        advice: format!("bulkhead node activate {node}"),
        fix: node_action(2, format!("bulkhead node activate {node}")),
    }
    // In millicores.
    Cpu { wanted: u64, free: u64 } in "cpu" {
        reason: format!("cpu: {wanted}m requested, {free}m free"),
        advice: format!("--reserve-cpu {free}m or less"),
        fix: reserve_less(*free, format!("--reserve-cpu <= {free}m")),
    }
    // In bytes. The request is rounded up and the free amount down, so the message never suggests that the
    // task fits.
    Memory { wanted: u64, free: u64 } in "memory" {
        reason: format!("memory: {}MiB requested, {}MiB free", wanted.div_ceil(1 << 20), free >> 20),
        advice: format!("--reserve-memory {}MiB or less", free >> 20),
        fix: reserve_less(free >> 20, format!("--reserve-memory <= {}MiB", free >> 20)),
    }
    Constraint { text: Arc<str> } in "constraint" {
        reason: format!("constraint {text} is not satisfied"),
        advice: "change the --constraint or the node's labels",
        fix: match label_command(text, node) {
            Some(command) => node_action(3, command),
            None => change_spec(format!("the constraint {text} is removed")),
        },
    }
    // A constraint on a self-reported node attribute must not decide where a secret goes.
    SelfReported { text: Arc<str> } in "constraint" {
        reason: format!("{text} is self-reported by the node and cannot place a service with secrets; use node.id or \
         node.labels"),
        advice: "use node.id or node.labels; to select an architecture, use --platform or the key 'platform'",
        fix: change_spec(format!("the constraint {text} selects the node by node.id or a label")),
    }
    Platform { wanted: String, actual: String } in "platform" {
        reason: format!("the service needs the platform {wanted}, but the node is {actual}"),
        advice: format!("add a {wanted} node, or change --platform or the key 'platform'"),
        fix: change_spec(format!("the service's platform is {actual}")),
    }
    ImagePlatform { available: Arc<[String]>, actual: String } in "platform" {
        reason: format!("the image is built for {}, but the node is {actual}", available.join(" and ")),
        advice: format!("add a {} node, or use an image for {actual}", available.join(" or ")),
        fix: change_spec(format!("the image is built for {actual}")),
    }
    // The service has reached its maximum number of replicas on the node.
    ReplicaLimit { max_replicas: u32 } in "replicas" {
        reason: match max_replicas {
            1 => "limit of 1 replica per node reached".to_owned(),
            max_replicas => format!("limit of {max_replicas} replicas per node reached"),
        },
        advice: "add a node, or raise the limit of replicas per node",
        fix: change_spec(format!("the limit of replicas per node is raised above {max_replicas}")),
    }
    TaskShare in "tasks" {
        reason: "the stack has used its share of the node's tasks",
        advice: format!("add a node, or run fewer tasks on {node}"),
        fix: node_action(7, format!("other tasks on {node} stop")),
    }
    HostPort { port: HostPort } in "port" {
        reason: format!("host port {port} is in use by another service"),
        advice: "publish another host port",
        fix: change_spec(format!("a host port other than {port} is published")),
    }
    // The port is privileged, and the node is rootless.
    LowPort { port: u32, first: u32 } in "port" {
        reason: format!("port {port}: a rootless node can only publish ports {first} and above"),
        advice: format!("publish port {first} or above, or start the launcher on {node} as root"),
        fix: change_spec(format!("host port {first} or above is published")),
    }
    // The service has a resource limit that the node cannot enforce.
    NoLimit { resource_name: &'static str } in "limit" {
        reason: format!("the node cannot enforce a {resource_name} limit"),
        advice: format!("--limit-{resource_name} 0, or start the launcher on {node} as root"),
        fix: change_spec(format!("the {resource_name} limit is removed")),
    }
    Ulimit { limit: ExceededUlimit } in "ulimit" {
        reason: limit.to_string(),
        advice: match (limit.name.as_str(), limit.max) {
            ("core", 0) => format!("remove the ulimit, or let kernel.core_pattern on {node} name a file and restart its launcher"),
            ("nofile", max) if limit.requested == u64::MAX => format!("--ulimit nofile={max} or less; Linux always limits open files"),
            (name, max) => format!("--ulimit {name}={max} or less, or raise the hard limit of the launcher on {node}"),
        },
        fix: change_spec(format!("the ulimit {} is at most {}", limit.name, limit.max)),
    }
    // The service uses the mesh, but the node lacks the kernel support for it.
    NoMesh in "mesh" {
        reason: "the node supports no traffic between tasks",
        advice: format!("'bulkhead node inspect {node}' shows why; a service that needs only its published ports can set \
         'network_mode: none'"),
        fix: node_action(9, format!("{node} supports that traffic ('bulkhead node inspect {node}' shows what it lacks)")),
    }
    NoRestic in "restic" {
        reason: "restic is not installed",
        advice: format!("install restic on {node}, and restart its launcher and worker"),
        fix: node_action(6, format!("restic is installed on {node}, and its launcher and worker are restarted")),
    }
    VolumeReplicating { volume: String } in "volume" {
        reason: format!("volume {volume} waits for its copies"),
        advice: "bulkhead volume ls shows the state of the copies",
        fix: node_action(0, format!("the copies of volume {volume} are ready")),
    }
    VolumeRestoring { volume: String } in "volume" {
        reason: format!("volume {volume} waits for its restore"),
        advice: "bulkhead status shows the state of the restore",
        fix: node_action(0, format!("volume {volume} is restored")),
    }
    VolumeElsewhere { volume: String, volume_node_name: String } in "volume" {
        reason: format!("volume {volume} is on {volume_node_name}"),
        advice: format!("tasks that use the volume run on {volume_node_name}"),
        fix: None, // the volume cannot move; only the reasons against its own node can be fixed
    }
    NoVolumeSize { volume: String } in "volume" {
        reason: format!("volume {volume} has a size limit, which the node does not support"),
        advice: format!("install e2fsprogs on {node}, and start its launcher as root"),
        fix: node_action(9, format!("volume {volume} is removed and recreated without --size")),
    }
    VolumeLost { volume: String } in "volume" {
        reason: format!("volume {volume} was on a node that is no longer in the cluster"),
        advice: format!("restore it from a backup, or start empty: bulkhead volume create {volume} --replace-lost"),
        fix: node_action(9, format!("bulkhead volume create {volume} --replace-lost (it is recreated empty)")),
    }
    VolumeUnknown { volume: String, holder: String } in "volume" {
        reason: format!("{holder} has data of volume {volume} that the restored cluster does not know"),
        advice: "bulkhead status shows an administrator how to recover or remove it",
        fix: node_action(3, format!("an administrator recovers volume {volume}, as 'bulkhead status' shows")),
    }
    VolumeMissing { volume: String } in "volume" {
        reason: format!("volume {volume} needs a size, and does not exist yet"),
        advice: "wait; in a stack with a disk limit, bulkhead volume create --size",
        fix: node_action(0, format!("volume {volume} is created")),
    }
    VolumeRemoving { volume: String } in "volume" {
        reason: format!("volume {volume} is being removed"),
        advice: "wait until the volume is removed",
        fix: node_action(0, format!("volume {volume} is removed")),
    }
    // `what` is a host directory, a host device or the host network.
    NotGranted { what: String } in "grant" {
        reason: format!("no grant allows access to {what} on the node"),
        advice: "bulkhead grant create",
        fix: node_action(5, format!("'bulkhead grant create' allows access to {what}")),
    }
    // `what` is an object of another stack, and `command` gives its owner's consent.
    NotShared { what: String, command: String } in "sharing" {
        reason: format!("{what} is not shared with the service's stack"),
        advice: format!("ask its owner to run '{command}'"),
        fix: node_action(5, format!("the owner runs '{command}'")),
    }
    // The resource is not in the host's allowlist, or only as read-only.
    NotAllowlisted { what: String } in "allowlist" {
        reason: format!("the node's allowlist does not allow {what}, or not in this mode"),
        advice: allowlist_advice(what, node),
        fix: node_action(6, allowlist_advice(what, node)),
    }
    // A countable generic resource, such as GPUs.
    Resource { name: String, wanted: u64, free: u64 } in "resource" {
        reason: format!("{name}: {wanted} requested, {free} free"),
        advice: match free {
            0 => format!("stop another task that reserves {name}, or declare more in /etc/bulkhead/allowlist"),
            free => format!("--resource {name}={free}, or less"),
        },
        fix: reserve_less(*free, format!("--resource {name}={free}"))
            .or_else(|| node_action(7, format!("another task that reserves {name} stops"))),
    }
    NoResource { name: String, wanted: u64 } in "resource" {
        reason: format!("{name}: {wanted} requested, but the node declares none"),
        advice: format!("correct the name, or declare {name} in /etc/bulkhead/allowlist on {node}"),
        fix: node_action(9, allowlist_advice(name, node)),
    }
}

impl NodeRejectionReason {
    /// Returns whether the node lacks a resource that other tasks may have reserved.
    pub(super) fn is_capacity_shortage(&self) -> bool {
        matches!(
            self,
            Self::Cpu { .. } | Self::Memory { .. } | Self::Resource { .. } | Self::TaskShare
        )
    }

    /// Returns whether the reason can go away without a change to the spec or to the node's properties, so
    /// that waiting may help.
    pub(super) fn is_transient(&self) -> bool {
        match self {
            Self::NotReady | Self::Paused | Self::Draining | Self::VolumeRemoving { .. } => true,
            Self::VolumeMissing { .. } => true,
            Self::VolumeRestoring { .. } | Self::VolumeReplicating { .. } => true,
            Self::Cpu { .. } | Self::Memory { .. } | Self::Resource { .. } | Self::TaskShare => false,
            Self::Constraint { .. } | Self::SelfReported { .. } | Self::ReplicaLimit { .. } => false,
            Self::HostPort { .. } | Self::LowPort { .. } | Self::NoLimit { .. } | Self::NoMesh => false,
            Self::VolumeElsewhere { .. } | Self::NoVolumeSize { .. } | Self::VolumeLost { .. } => false,
            Self::VolumeUnknown { .. } | Self::Ulimit { .. } | Self::NoResource { .. } => false,
            Self::NotGranted { .. } | Self::NotAllowlisted { .. } | Self::NotShared { .. } => false,
            Self::Platform { .. } | Self::ImagePlatform { .. } | Self::NoRestic => false,
        }
    }

    /// Returns this rejection reason with its free resource amount set to zero, so that reasons that differ only in
    /// that amount compare equal.
    pub(super) fn kind(&self) -> Self {
        let mut kind = self.clone();
        if let Self::Cpu { free, .. } | Self::Memory { free, .. } | Self::Resource { free, .. } = &mut kind {
            *free = 0;
        }
        kind
    }
}

impl fmt::Display for NodeRejectionReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.describe("").reason)
    }
}

/// A suggested change that removes one reason why the scheduler rejects a node for a task.
pub(super) struct SuggestedPlacementFix {
    /// `Some` if the suggested fix changes the service spec, and `None` if it changes the node. If the fix
    /// lowers a resource reservation, the value is the amount that is free on the node.
    pub(super) spec_change: Option<u64>,
    /// The effort that the fix takes, from 0 to 9. The fix with the least effort is suggested. Waiting is 0,
    /// and lowering a reservation is 1. Running one command is 2 or 3, any other spec change is 4, and
    /// creating a grant is 5. Work on the node's host is 6 or more.
    pub(super) effort: u32,
    pub(super) text: String,
}

/// Returns a suggestion to make a pending task schedulable by changing the service's spec.
fn change_spec(text: String) -> Option<SuggestedPlacementFix> {
    let spec_change = Some(0);
    let effort = 4;
    Some(SuggestedPlacementFix {
        spec_change,
        effort,
        text,
    })
}

/// Returns the suggestion to lower the service's resource reservation, or `None` if the node has none of that resource
/// free.
fn reserve_less(free: u64, text: String) -> Option<SuggestedPlacementFix> {
    let spec_change = Some(free);
    let effort = 1;
    (free > 0).then_some(SuggestedPlacementFix {
        spec_change,
        effort,
        text,
    })
}

/// Returns a suggested fix for a pending task that changes the node rather than the service's spec.
fn node_action(effort: u32, text: String) -> Option<SuggestedPlacementFix> {
    let spec_change = None;
    Some(SuggestedPlacementFix {
        spec_change,
        effort,
        text,
    })
}

/// Describes how an administrator adds a resource to the host's allowlist.
fn allowlist_advice(what: &str, node: &str) -> String {
    format!("{what} is added to /etc/bulkhead/allowlist on {node} and the launcher is restarted")
}

/// Returns the command that makes a node satisfy a label constraint. A deployer chooses the label and an administrator
/// runs the command, so there is none for a label with characters that a shell would interpret.
fn label_command(constraint: &str, node: &str) -> Option<String> {
    let constraint: PlacementConstraint = constraint.parse().ok()?;
    let NodeAttribute::Label(key) = &constraint.attribute else {
        return None;
    };
    let first = constraint.value.split(',').next().unwrap_or_default().trim();
    let (flag, label) = match constraint.relation {
        ConstraintOperator::NotEqual => ("--label-rm", key.clone()),
        ConstraintOperator::Exists => ("--label-add", format!("{key}=yes")),
        ConstraintOperator::Equal | ConstraintOperator::AtLeast | ConstraintOperator::AtMost => {
            ("--label-add", format!("{key}={}", constraint.value))
        }
        ConstraintOperator::In => ("--label-add", format!("{key}={first}")),
    };
    is_alphanumeric_or(&label, "-_.:=/@+").then(|| format!("bulkhead node update {node} {flag} {label}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn constraint_cannot_add_arguments_or_shell_syntax_to_the_suggested_command() {
        assert_eq!(
            label_command("node.labels.zone==eu-1", "w1").as_deref(),
            Some("bulkhead node update w1 --label-add zone=eu-1")
        );
        for value in ["eu;reboot", "$(reboot)", "eu --label-add pci=yes"] {
            let constraint = format!("node.labels.zone=={value}");
            assert!(constraint.parse::<PlacementConstraint>().is_ok(), "{value}");
            assert_eq!(label_command(&constraint, "w1"), None);
        }
    }
}
