//! The faults that can be injected into a running cluster, and their targets. [`FAULTS`] gives each fault's
//! name, scope and action. The driver injects and reverts them.

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use bulkhead_proto::wire::{FaultKind, ServiceFault};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};
use tokio::time::Instant;

use super::links::{self, FaultTargetAndClusterSize, NetworkFault};
use super::relay::TrafficImpairment;
use super::scenario::{Percent, ScenarioDuration};

/// The nodes to which a kind of fault applies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FaultScope {
    /// The whole cluster. The fault takes no target.
    All,
    /// A service of the stack, on whichever nodes it runs. The fault takes no target.
    Service,
    Node,
    Manager,
    Worker,
}

impl FaultScope {
    /// Returns whether the fault is injected into the nodes that its target selects.
    pub(super) fn has_target(self) -> bool {
        match self {
            Self::All | Self::Service => false,
            Self::Node | Self::Manager | Self::Worker => true,
        }
    }
}

/// The change that a fault makes to the cluster. The change lasts until the fault is reverted, unless the
/// variant says otherwise.
#[derive(Clone, Copy, Debug)]
pub(super) enum FaultAction {
    /// Kills all processes of the node, and restarts the node afterward.
    Kill,
    /// Shuts the daemon down gracefully, and restarts it afterward.
    Stop,
    /// Kills the manager and deletes its Raft store. After the restart, it must rejoin as a new member.
    LoseStore,
    /// Kills only the worker daemon. Its parent process, the launcher, restarts it, so there is nothing to
    /// revert.
    KillAgent,
    /// Pauses all processes of the node.
    Pause,
    /// Disconnects the node from the network, including its clients. A container may get a new address
    /// afterward.
    Disconnect,
    /// Drops or rejects packets between some nodes.
    Partition(fn(&FaultTargetAndClusterSize) -> NetworkFault),
    /// Routes connections to the node through a relay that delays or corrupts them.
    Impair(TrafficImpairment),
    /// Delays all packets between nodes, and loses a few, as between distant regions.
    AddLatency,
    /// Keeps all CPUs of this machine busy.
    SaturateCpus,
    /// Fills the node's disk.
    FillDisk,
    /// Skews the node's wall clock by the number of seconds that the contained function returns. The
    /// function's first argument tells whether the node is a manager. Its second argument is a counter that
    /// increases each time the skew is reapplied.
    SkewClock(fn(bool, u64) -> i32),
    /// Exhausts the node's file descriptors.
    ExhaustDescriptors,
    /// Pauses the node's processes for 90 ms out of every 100 ms.
    Starve,
    /// Starts a root CA rotation, which the cluster completes on its own. There is nothing to revert.
    RotateRoot,
    /// Drains the worker.
    Drain,
    /// Asks the cluster for a fault in a service's tasks or traffic. The workers end it.
    Service(FaultKind),
    /// Starts a rolling update of a service, which the cluster completes on its own. There is nothing to revert.
    Redeploy,
}

/// The worst effect that a fault may have on the nodes that it affects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FaultImpactOnNode {
    /// The node keeps working, although it may be slower.
    Tolerated,
    /// The node keeps running, but other nodes may be unable to reach it.
    Silence,
    /// A manager loses its process, or a worker loses its tasks.
    Crash,
}

impl FaultAction {
    pub(super) fn effect(self) -> FaultImpactOnNode {
        match self {
            Self::AddLatency
            | Self::SaturateCpus
            | Self::Starve
            | Self::RotateRoot
            | Self::Service(_)
            | Self::Redeploy => FaultImpactOnNode::Tolerated,
            // A node with a skewed clock may reject the certificates of other nodes.
            Self::KillAgent
            | Self::Pause
            | Self::Disconnect
            | Self::Partition(_)
            | Self::Impair(_)
            | Self::SkewClock(_) => FaultImpactOnNode::Silence,
            Self::Kill
            | Self::Stop
            | Self::LoseStore
            | Self::FillDisk
            | Self::ExhaustDescriptors
            | Self::Drain => FaultImpactOnNode::Crash,
        }
    }

    /// Describes how the fault is reverted, for reports.
    pub(super) fn revert_description(self) -> &'static str {
        match self {
            Self::Kill | Self::Stop | Self::LoseStore => "a restart",
            Self::KillAgent => "its launcher",
            Self::Pause | Self::Starve => "SIGCONT",
            Self::Disconnect => "reconnecting the network",
            Self::Partition(_) | Self::Impair(_) => "removing the rules",
            Self::AddLatency => "removing the routes",
            Self::SaturateCpus => "stopping the load",
            Self::FillDisk => "freeing disk space",
            Self::SkewClock(_) => "restoring the clock",
            Self::ExhaustDescriptors => "restoring the open file limit",
            Self::RotateRoot => "nothing: the rotation completes",
            Self::Drain => "reactivating the worker",
            Self::Service(_) => "the workers",
            Self::Redeploy => "nothing: the update completes",
        }
    }
}

/// A kind of fault, identified by name in scenarios and reports.
#[derive(Clone, Copy, Debug, Serialize)]
#[serde(transparent)]
pub(crate) struct LiveFault {
    name: &'static str,
    #[serde(skip)]
    pub(super) scope: FaultScope,
    #[serde(skip)]
    pub(super) action: FaultAction,
}

const fn fault(name: &'static str, scope: FaultScope, action: FaultAction) -> LiveFault {
    LiveFault { name, scope, action }
}

const fn service_fault(name: &'static str, kind: FaultKind) -> LiveFault {
    fault(name, FaultScope::Service, FaultAction::Service(kind))
}

const HOUR: i32 = 3_600;
const DAY: i32 = 24 * HOUR;
/// The maximum delay that the slow-connection fault adds to each chunk of forwarded data.
const MAX_DELAY: Duration = Duration::from_millis(120);
/// The corruption fault alters one in this many chunks of forwarded data.
const CORRUPT_ONE_IN: usize = 50;

static FAULTS: &[LiveFault] = &[
    fault("kill", FaultScope::Node, FaultAction::Kill),
    fault("stop", FaultScope::Node, FaultAction::Stop),
    fault("lose-store", FaultScope::Manager, FaultAction::LoseStore),
    fault("kill-agent", FaultScope::Worker, FaultAction::KillAgent),
    fault("pause", FaultScope::Node, FaultAction::Pause),
    fault("disconnect", FaultScope::Worker, FaultAction::Disconnect),
    fault(
        "isolate",
        FaultScope::Node,
        FaultAction::Partition(links::isolate),
    ),
    fault(
        "drop-inbound",
        FaultScope::Node,
        FaultAction::Partition(links::drop_inbound),
    ),
    fault(
        "drop-outbound",
        FaultScope::Node,
        FaultAction::Partition(links::drop_outbound),
    ),
    fault("split", FaultScope::Manager, FaultAction::Partition(links::split)),
    fault(
        "bridge",
        FaultScope::Manager,
        FaultAction::Partition(links::bridge),
    ),
    fault("ring", FaultScope::All, FaultAction::Partition(links::ring)),
    fault("loss", FaultScope::All, FaultAction::Partition(links::lose)),
    fault("reset", FaultScope::Node, FaultAction::Partition(links::reset)),
    fault(
        "delay",
        FaultScope::Manager,
        FaultAction::Impair(TrafficImpairment::Delay(MAX_DELAY)),
    ),
    fault(
        "corrupt",
        FaultScope::Manager,
        FaultAction::Impair(TrafficImpairment::Corrupt(CORRUPT_ONE_IN)),
    ),
    fault("latency", FaultScope::All, FaultAction::AddLatency),
    fault("saturate-cpus", FaultScope::All, FaultAction::SaturateCpus),
    fault("disk-full", FaultScope::Manager, FaultAction::FillDisk),
    fault(
        "clock-ahead",
        FaultScope::Node,
        FaultAction::SkewClock(|manager, _| if manager { HOUR } else { 100 * DAY }),
    ),
    fault(
        "clock-behind",
        FaultScope::Node,
        FaultAction::SkewClock(|_, _| -10 * DAY),
    ),
    fault(
        "clock-jumps",
        FaultScope::Node,
        FaultAction::SkewClock(|_, turn| if turn.is_multiple_of(2) { HOUR } else { -HOUR }),
    ),
    fault(
        "no-descriptors",
        FaultScope::Manager,
        FaultAction::ExhaustDescriptors,
    ),
    fault("starve", FaultScope::Node, FaultAction::Starve),
    fault("rotate-root", FaultScope::All, FaultAction::RotateRoot),
    fault("drain", FaultScope::Worker, FaultAction::Drain),
    service_fault("kill-tasks", FaultKind::Kill),
    service_fault("pause-tasks", FaultKind::Pause),
    service_fault("fill-volumes", FaultKind::FillVolumes),
    service_fault("delay-traffic", FaultKind::Delay),
    service_fault("reset-traffic", FaultKind::Reset),
    service_fault("cut-traffic", FaultKind::Cut),
    fault("redeploy", FaultScope::Service, FaultAction::Redeploy),
];

impl LiveFault {
    /// Looks up a fault by name.
    pub(super) fn named(name: &str) -> Option<Self> {
        FAULTS.iter().find(|fault| fault.name == name).copied()
    }

    /// Returns whether the fault is a one-time event, as opposed to a condition that lasts until it is reverted.
    pub(super) fn is_instantaneous(self) -> bool {
        match self.action {
            FaultAction::KillAgent | FaultAction::RotateRoot | FaultAction::Redeploy => true,
            FaultAction::Service(kind) => !kind.lasts(),
            FaultAction::Kill
            | FaultAction::Stop
            | FaultAction::LoseStore
            | FaultAction::Pause
            | FaultAction::Starve => false,
            FaultAction::Disconnect | FaultAction::Partition(_) | FaultAction::Impair(_) => false,
            FaultAction::AddLatency | FaultAction::SaturateCpus => false,
            FaultAction::FillDisk
            | FaultAction::SkewClock(_)
            | FaultAction::ExhaustDescriptors
            | FaultAction::Drain => false,
        }
    }

    /// Returns whether the fault affects the network between nodes.
    pub(super) fn is_network_fault(self) -> bool {
        matches!(self.action, FaultAction::Partition(_) | FaultAction::Impair(_))
    }

    /// Returns whether the fault delays the packets between all nodes.
    pub(super) fn adds_latency(self) -> bool {
        matches!(self.action, FaultAction::AddLatency)
    }

    /// Returns whether the fault drops a share of the packets between all nodes.
    pub(super) fn loses_packets(self) -> bool {
        self.adds_latency() || self.name == "loss"
    }

    /// Returns whether the fault requires managers with size-limited disks.
    pub(crate) fn fills_disk(self) -> bool {
        matches!(self.action, FaultAction::FillDisk)
    }
}

impl PartialEq for LiveFault {
    fn eq(&self, other: &Self) -> bool {
        self.name == other.name
    }
}

impl fmt::Display for LiveFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name)
    }
}

impl<'de> Deserialize<'de> for LiveFault {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let name = String::deserialize(deserializer)?;
        Self::named(&name).ok_or_else(|| {
            let known = Vec::from_iter(FAULTS.iter().map(|fault| fault.name)).join(", ");
            de::Error::custom(format!("unknown fault '{name}': expected one of {known}"))
        })
    }
}

/// The nodes that a fault should affect, such as the leader. The actual nodes are chosen when the fault is
/// injected.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum FaultTarget {
    /// The fault targets the current Raft leader.
    #[default]
    Leader,
    /// The fault targets any one manager other than the leader.
    Follower,
    /// The fault targets any one manager.
    Manager,
    /// The fault targets any one worker.
    Worker,
    /// The fault targets all managers simultaneously.
    AllManagers,
    /// The fault targets one worker at a time, and the scenario is repeated for each worker.
    EachWorker,
    /// The fault targets one node at a time, and the scenario is repeated for each node.
    EachNode,
    /// The fault targets the node with this name.
    #[serde(untagged)]
    Node(String),
}

/// The valid targets, for error messages.
pub(super) const TARGETS: &str = "leader, follower, manager, worker, all-managers, or a node's name";

/// Checks that every named target is one of `nodes`.
///
/// # Errors
/// Fails with the list of unknown names.
pub(crate) fn validate_targets(schedule: &[ScheduledFault], nodes: &[String]) -> anyhow::Result<()> {
    let unknown: BTreeSet<&str> = schedule
        .iter()
        .filter_map(|scheduled| match &scheduled.target {
            FaultTarget::Node(name) if !nodes.contains(name) => Some(name.as_str()),
            _ => None,
        })
        .collect();
    anyhow::ensure!(
        unknown.is_empty(),
        "unknown target {}: expected {TARGETS}; the nodes are {}",
        Vec::from_iter(unknown).join(", "),
        nodes.join(", ")
    );
    Ok(())
}

impl fmt::Display for FaultTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f) // the same spelling as in scenario files
    }
}

/// The keys of a scenario's fault that only some kinds of faults take.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub(crate) struct FaultSettings {
    /// The affected service, by its name in the stack file.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) service: Option<String>,
    /// The service to which the affected traffic goes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) destination: Option<String>,
    /// The number of affected tasks, or `None` for all.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) replicas: Option<u32>,
    /// The time that is added to each round trip.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) delay: Option<ScenarioDuration>,
    /// The share of the packets that is lost in each direction.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) loss: Option<Percent>,
}

impl FaultSettings {
    /// Formats the affected services, such as `web to db`. Returns `None` for a fault of nodes.
    pub(super) fn describe_services(&self) -> Option<String> {
        let service = self.service.as_ref()?;
        Some(match &self.destination {
            Some(destination) => format!("{service} to {destination}"),
            None => service.clone(),
        })
    }

    /// Returns the fault for the cluster's API, with the names that the services have in `stack`.
    pub(super) fn to_service_fault(&self, kind: FaultKind, lasts: Duration, stack: &str) -> ServiceFault {
        let name = |name: Option<&str>| name.map(|name| service_name(stack, name)).unwrap_or_default();
        ServiceFault {
            kind: kind.into(),
            service: name(self.service.as_deref()),
            destination: name(self.destination.as_deref()),
            duration_ms: whole_millis(lasts),
            delay_ms: self.delay.map_or(0, |delay| whole_millis(delay.0)),
            replicas: self.replicas.unwrap_or_default(),
            ..ServiceFault::default()
        }
    }
}

/// Returns the name in the cluster of a service in a stack file.
pub(super) fn service_name(stack: &str, name: &str) -> String {
    format!("{stack}_{name}")
}

/// A fault with its start time, target and duration.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub(crate) struct ScheduledFault {
    /// The offset from the start of the run.
    #[serde(serialize_with = "millis")]
    pub(crate) at: Duration,
    pub(crate) fault: LiveFault,
    pub(crate) target: FaultTarget,
    /// The duration of the fault.
    #[serde(rename = "for", serialize_with = "millis")]
    pub(crate) lasts: Duration,
    #[serde(flatten)]
    pub(crate) settings: FaultSettings,
}

impl ScheduledFault {
    /// A fault that begins less late than this counts as punctual, so that the jitter of timers does not add up.
    const MAX_DELAY: Duration = Duration::from_secs(1);

    /// Returns the time from which the schedule counts, if it counted from `start` and this fault begins at `now`.
    ///
    /// A late fault postpones the later ones by its delay. Otherwise they would begin all at once, and find their targets
    /// taken by each other.
    pub(super) fn postponed_start(&self, start: Instant, now: Instant) -> Instant {
        let delay = now.saturating_duration_since(start + self.at);
        if delay < Self::MAX_DELAY {
            start
        } else {
            start + delay
        }
    }
}

fn whole_millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

fn millis<S: Serializer>(time: &Duration, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_u64(whole_millis(*time))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn late_fault_postpones_the_rest_of_the_schedule() {
        let scheduled = ScheduledFault {
            at: Duration::from_secs(24),
            fault: LiveFault::named("starve").expect("the fault exists"),
            target: FaultTarget::Leader,
            lasts: Duration::from_secs(10),
            settings: FaultSettings::default(),
        };
        let start = Instant::now();
        let shift = |now_ms| scheduled.postponed_start(start, start + Duration::from_millis(now_ms)) - start;
        assert_eq!(shift(24_300), Duration::ZERO);
        assert_eq!(shift(40_000), Duration::from_secs(16));
    }

    #[test]
    fn fault_that_targets_an_unknown_node_is_rejected() {
        let scheduled = |target| ScheduledFault {
            at: std::time::Duration::ZERO,
            fault: LiveFault::named("kill").expect("the fault exists"),
            target,
            lasts: std::time::Duration::ZERO,
            settings: FaultSettings::default(),
        };
        let nodes = ["manager-1", "worker-1"].map(str::to_owned);
        for target in [
            FaultTarget::Leader,
            FaultTarget::Worker,
            FaultTarget::Node("worker-1".into()),
        ] {
            validate_targets(&[scheduled(target)], &nodes).expect("the target is valid");
        }
        let error = validate_targets(&[scheduled(FaultTarget::Node("boss".into()))], &nodes)
            .expect_err("no such node");
        let text = error.to_string();
        for part in ["unknown target boss", "leader, follower", "manager-1, worker-1"] {
            assert!(text.contains(part), "{text}");
        }
    }

    #[test]
    fn fault_names_are_unique_and_round_trip() {
        let mut names = BTreeSet::new();
        for LiveFault { name, .. } in FAULTS {
            let fault: LiveFault = serde_json::from_str(&format!("\"{name}\"")).expect("a name");
            assert_eq!(serde_json::to_value(fault).expect("text"), *name);
            assert!(names.insert(name), "duplicate name {name}");
        }
        let unknown = serde_json::from_str::<LiveFault>("\"explode\"").expect_err("none");
        assert!(unknown.to_string().contains("rotate-root"), "{unknown}");
    }

    #[test]
    fn fault_target_parses_as_a_role_or_a_node_name() {
        let parse =
            |text: &str| serde_json::from_str::<FaultTarget>(&format!("\"{text}\"")).expect("a valid target");
        assert_eq!(parse("leader"), FaultTarget::Leader);
        assert_eq!(parse("all-managers"), FaultTarget::AllManagers);
        assert_eq!(parse("worker-2"), FaultTarget::Node("worker-2".into()));
        for text in ["leader", "follower", "worker-2"] {
            assert_eq!(parse(text).to_string(), text);
        }
    }
}
