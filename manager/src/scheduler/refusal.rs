//! Why a node cannot take a task. Each reason is one entry of the table below, with everything that people read about it.
//!
//! A refusal holds numbers and names only: a pass makes many thousands, and puts few of them into words.

use std::fmt;
use std::sync::Arc;

use bulkhead_proto::constraint::{Attribute, Constraint, Relation};
use bulkhead_proto::port::HostPort;

/// What people read about one refusal.
pub(super) struct Words {
    /// The name of the filter, in the table of `service explain`.
    pub(super) filter: &'static str,
    /// Why the node refuses.
    pub(super) reason: String,
    /// What helps on this node, in the same table.
    pub(super) advice: String,
    /// The same as a part of the sentence "would fit if …, after …"; none where nothing simple helps.
    pub(super) fix: Option<Fix>,
}

/// Declares [`Refusal`], and the [`Words`] of each of its variants. They may use the variant's fields, and the name of the node.
macro_rules! refusals {
    (on $node:ident; $(
        $name:ident $({ $($field:ident: $type:ty),* })? in $filter:literal {
            reason: $reason:expr, advice: $advice:expr, fix: $fix:expr,
        }
    )*) => {
        /// Why a node cannot take a task.
        #[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
        pub(super) enum Refusal { $($name $({ $($field: $type),* })?,)* }

        impl Refusal {
            /// What people read about it on the node of this name.
            pub(super) fn words(&self, $node: &str) -> Words {
                match self {$(
                    Self::$name $({ $($field),* })? => {
                        Words { filter: $filter, reason: $reason.into(), advice: $advice.into(), fix: $fix }
                    }
                )*}
            }
        }
    };
}

refusals! {
    on node;
    NotReady in "ready" {
        reason: "not ready",
        advice: format!("start the worker on {node}"),
        fix: done(8, format!("the worker of {node} is started")),
    }
    Paused in "availability" {
        reason: "paused",
        advice: format!("bulkhead node activate {node}"),
        fix: done(2, format!("bulkhead node activate {node}")),
    }
    Draining in "availability" {
        reason: "draining",
        advice: format!("bulkhead node activate {node}"),
        fix: done(2, format!("bulkhead node activate {node}")),
    }
    // In thousandths of a processor.
    Cpu { wanted: u64, free: u64 } in "cpu" {
        reason: format!("cpu: {wanted}m wanted, {free}m free"),
        advice: format!("--reserve-cpu {free}m or less"),
        fix: less(*free, format!("--reserve-cpu <= {free}m")),
    }
    // In bytes. The wish rounds up and the offer down: a refusal never reads as if it fitted.
    Memory { wanted: u64, free: u64 } in "memory" {
        reason: format!("memory: {}MiB wanted, {}MiB free", wanted.div_ceil(1 << 20), free >> 20),
        advice: format!("--reserve-memory {}MiB or less", free >> 20),
        fix: less(free >> 20, format!("--reserve-memory <= {}MiB", free >> 20)),
    }
    Constraint { text: Arc<str> } in "constraint" {
        reason: format!("{text} does not hold"),
        advice: "change the --constraint or the node's labels",
        fix: match label_command(text, node) {
            Some(command) => done(3, command),
            None => asked(format!("the constraint {text} is dropped")),
        },
    }
    // A constraint on what the node says of itself cannot place a secret.
    SelfReported { text: Arc<str> } in "constraint" {
        reason: format!("{text} is the node's own word and cannot place a secret; use node.id or node.labels"),
        advice: "use node.id or node.labels",
        fix: asked(format!("the constraint {text} names the node by node.id or a label")),
    }
    // The service has as many replicas there as it may.
    Enough { most: u32 } in "replicas" {
        reason: match most {
            1 => "it has a replica, and one is the most for a node".to_owned(),
            most => format!("it has {most} replicas, the most allowed for a node"),
        },
        advice: "add a node, or allow more on each",
        fix: asked(format!("more than {most} of it may run on a node")),
    }
    HostPort { port: HostPort } in "port" {
        reason: format!("host port {port} is taken by another service"),
        advice: "publish another host port",
        fix: asked(format!("another host port than {port} is published")),
    }
    // The node's worker was not started as root, and the port is one of root's.
    LowPort { port: u32, first: u32 } in "port" {
        reason: format!("port {port}: without root it can publish ports from {first} only"),
        advice: format!("publish a port from {first}, or start the launcher of {node} as root"),
        fix: asked(format!("a host port from {first} is published")),
    }
    // The service has a limit that the node cannot hold it to.
    NoLimit { limited: &'static str } in "limit" {
        reason: format!("nothing enforces a limit of {limited} there"),
        advice: format!("--limit-{limited} 0, or start the launcher of {node} as root"),
        fix: asked(format!("it has no limit of {limited}")),
    }
    // The service calls others or is called, for which the node's kernel or its worker's rights do not suffice.
    NoCalls in "calls" {
        reason: "calls between services need root and BPF there",
        advice: format!("start the launcher of {node} as root, on a kernel with BPF"),
        fix: done(9, format!("the launcher of {node} is started as root")),
    }
    VolumeElsewhere { volume: String, home: String } in "volume" {
        reason: format!("volume {volume} is on {home}"),
        advice: format!("its tasks run on {home}"),
        fix: None, // it stays where it is; what stands against that node is what can be mended
    }
    NoVolumeSize { volume: String } in "volume" {
        reason: format!("volume {volume} has a size, which that node does not support"),
        advice: format!("install e2fsprogs on {node}, and start its launcher as root"),
        fix: done(9, format!("volume {volume} is removed, and made again without --size")),
    }
    VolumeLost { volume: String } in "volume" {
        reason: format!("volume {volume} was on a node that is no longer in the cluster"),
        advice: format!("bulkhead volume rm {volume}; a new one is made, without the content"),
        fix: done(9, format!("bulkhead volume rm {volume}, which begins anew without its content")),
    }
    VolumeLeaves { volume: String } in "volume" {
        reason: format!("volume {volume} is being removed"),
        advice: "wait until it is gone",
        fix: done(0, format!("volume {volume} is removed")),
    }
    // `what` is a folder, a device or the network of the host.
    NotGranted { what: String } in "grant" {
        reason: format!("no grant lets it have {what} there"),
        advice: "bulkhead grant create",
        fix: done(5, format!("'bulkhead grant create' lets it have {what}")),
    }
    // The host does not offer it, or only to be read.
    NotOffered { what: String } in "offer" {
        reason: format!("its host does not offer {what}, or not in this way"),
        advice: offer(what, node),
        fix: done(6, offer(what, node)),
    }
    // Something that the node counts, like graphics cards.
    Resource { name: String, wanted: u64, free: u64 } in "resource" {
        reason: format!("{name}: {wanted} wanted, {free} free"),
        advice: match free {
            0 => format!("end another task that has {name}, or declare more in /etc/bulkhead/offers"),
            free => format!("--resource {name}={free}, or less"),
        },
        fix: less(*free, format!("--resource {name}={free}"))
            .or_else(|| done(7, format!("another task ends that has {name}"))),
    }
}

impl Refusal {
    /// Whether it is for want of what other tasks have reserved.
    pub(super) fn is_room(&self) -> bool {
        matches!(
            self,
            Self::Cpu { .. } | Self::Memory { .. } | Self::Resource { .. }
        )
    }

    /// Whether it may end without a change of the spec or of what the node is: waiting is not in vain.
    pub(super) fn is_passing(&self) -> bool {
        match self {
            Self::NotReady | Self::Paused | Self::Draining | Self::VolumeLeaves { .. } => true,
            Self::Cpu { .. } | Self::Memory { .. } | Self::Resource { .. } => false,
            Self::Constraint { .. } | Self::SelfReported { .. } | Self::Enough { .. } => false,
            Self::HostPort { .. } | Self::LowPort { .. } | Self::NoLimit { .. } | Self::NoCalls => false,
            Self::VolumeElsewhere { .. } | Self::NoVolumeSize { .. } | Self::VolumeLost { .. } => false,
            Self::NotGranted { .. } | Self::NotOffered { .. } => false,
        }
    }

    /// The same without what is free at the moment.
    pub(super) fn kind(&self) -> Self {
        let mut kind = self.clone();
        if let Self::Cpu { free, .. } | Self::Memory { free, .. } | Self::Resource { free, .. } = &mut kind {
            *free = 0;
        }
        kind
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.words("").reason)
    }
}

/// What lifts one refusal.
pub(super) struct Fix {
    /// The service asks for something else, and this much is free where it is to ask for less. None: something is done to the node.
    pub(super) asks: Option<u64>,
    /// From 0 to 9; the fix with the least effort is suggested. Waiting is 0, asking for less 1, one command 2 or 3, another
    /// spec 4, a grant 5, and work on the node's machine 6 or more.
    pub(super) effort: u32,
    pub(super) text: String,
}

/// The service asks for something else.
fn asked(text: String) -> Option<Fix> {
    let asks = Some(0);
    let effort = 4;
    Some(Fix { asks, effort, text })
}

/// The service asks for less. Where nothing is left no number helps.
fn less(left: u64, text: String) -> Option<Fix> {
    let asks = Some(left);
    let effort = 1;
    (left > 0).then_some(Fix { asks, effort, text })
}

/// Something is done to the node.
fn done(effort: u32, text: String) -> Option<Fix> {
    let asks = None;
    Some(Fix { asks, effort, text })
}

/// What a host's administrator does to offer something.
fn offer(what: &str, node: &str) -> String {
    format!("{what} is offered in /etc/bulkhead/offers on {node}, and its launcher started again")
}

/// The command that makes a node satisfy a constraint on a label.
fn label_command(constraint: &str, node: &str) -> Option<String> {
    let constraint: Constraint = constraint.parse().ok()?;
    let Attribute::Label(key) = &constraint.attribute else {
        return None;
    };
    let first = constraint.value.split(',').next().unwrap_or_default().trim();
    let flag = match constraint.relation {
        Relation::NotEqual => format!("--label-rm {key}"),
        Relation::Exists => format!("--label-add {key}=yes"),
        Relation::Equal | Relation::AtLeast | Relation::AtMost => {
            format!("--label-add {key}={}", constraint.value)
        }
        Relation::In => format!("--label-add {key}={first}"),
    };
    Some(format!("bulkhead node update {node} {flag}"))
}
