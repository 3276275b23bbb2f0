//! Feature versions, which keep a release from storing or sending what a node of the previous release cannot read.
//!
//! A cluster has one active feature version. A new cluster starts at [`FEATURE_VERSION`]. An upgraded cluster keeps its
//! version until an administrator raises it, and the version never decreases, so a check that has passed stays true.
//! See `docs/decisions/0037-compatibility-between-releases.md`.

use tonic::Status;

use crate::Code;
use crate::wire::{Node, NodeDescription};

/// The highest feature version that this release supports.
pub const FEATURE_VERSION: u32 = 2;

/// A feature that stores fields or sends messages that an earlier release does not know.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GatedFeature {
    /// The field `ServiceSpec.pull_policy`.
    StoredPullPolicy,
    /// `ServiceSpec.job`, `container_labels`, `discard_logs` and `docker_notation`, `Network.docker`, `Node.docker_name`, named
    /// generic resources, and less than 0.01 CPUs.
    DockerSettings,
    /// The names of services and networks that only Docker allowed before. Release 0.1 takes each prefix for a stack.
    DockerNames,
    /// Relying on the field `LogUp.complete`, which release 0.1 neither sends nor relays.
    CompleteLogs,
    /// More than 16 key rollover notes in a manager's chain. Release 0.1 would reject its handshakes and its key file.
    LongKeyHistory,
    /// The fields `Cluster.manager_history` and `GetManagersRequest.history`.
    ManagerHistory,
    /// A root CA with a subject of a company's choice, which release 0.1 would reject, and the fields of `Cluster` for it.
    IntermediateCa,
    /// The field `ClusterSettings.root_rotation_ms`.
    RootRotationSchedule,
    /// The field `Node.reboot`.
    ManagerReboots,
    /// The field `Node.former_worker_availability`.
    FormerWorkerAvailability,
    /// The method `Peer.QueryManager`.
    ManagerRelay,
    /// The fields `StackLimits.disk_bytes` and `DeployStackRequest.volumes`. Release 0.1 would ignore them.
    DiskLimits,
    /// The field `Volume.expires_at`.
    ProvisionalVolumes,
    /// An upload below `mount::LOCAL_FILES_PREFIX`, which a launcher of release 0.1 would not apply to its volume, and the
    /// field `CopyFiles.compare`.
    LocalEdits,
    /// Claiming an instance again derives no audit record, because managers aggregate these claims.
    AggregatedClaims,
    /// The field `User.provider_status`.
    ProviderStatus,
    /// The fields `x-bulkhead-cluster` and `x-bulkhead-version-offset-days` of the trust metadata. Release 0.1 would drop them
    /// when it signs a role again.
    NamedTrustMetadata,
    /// The field `Node.trust_root_outdated_since`.
    TrustRootTracking,
    /// The field `KeyRingEpoch.kept_issuers`.
    KeptTaskIssuers,
    /// The field `Node.disk_low_since`.
    LowDiskReports,
    /// The field `Node.health_port_closed_since`.
    HealthPortReports,
    /// The fields `Node.disk_generation` and `clone_seen_at`. A worker of release 0.1 has no generation.
    DiskGenerations,
    /// The field `Node.lost_state_epoch`.
    ManagerRollbacks,
    /// The field `Node.stacks_over_share`.
    StackShareReports,
    /// The field `Node.unreachable_peers`, and a request for traffic statistics that names no task.
    PathReports,
    /// A join token that has both `instance_id` and `replaces_id`, and the order `MachineAction::Rejoin`.
    GroupRejoins,
    /// The fields `GroupSpec.with_worker`, `Instance.with_worker` and `Instance.worker_node_id`.
    GroupsWithBothRoles,
    /// The fields `Node.unknown_volumes`, `Node.volumes_reported_epoch` and `Instance.must_report_volumes`.
    UnknownVolumes,
    /// The field `Volume.is_lost`.
    LostVolumes,
    /// The field `Volume.growth`, and the leader's creation of the volumes of further replicas.
    VolumeSizes,
    /// The fields `Volume.replicas`, `replication`, `replication_error` and `former_copies`, `NodeDescription.can_replicate` and
    /// `replication_error`, and the message `CopyOrders`.
    ReplicatedVolumes,
    /// Changing the priority of a spec version. The scheduler of release 0.1 relies on it being constant.
    PriorityInPlace,
    /// Keeping a `Volume.move` that the leader has given up. Release 0.1 would take it for a pending move.
    AbandonedMoves,
    /// The field `MoveVolumeRequest.others`.
    JointMoves,
    /// A copy of a volume that keeps extended attributes, hard links and holes. It depends on the two workers' versions only.
    FaithfulCopies,
    /// Relying on a node to keep the data of an anonymous volume, and rejecting a new one, which a CLI of release 0.1 creates.
    KeptAnonymousVolumes,
    /// An NFS export as `BindMount.source` or `Grant.host_path`. Release 0.1 would reject the task.
    NfsVolumes,
    /// The field `VolumeMount.no_copy`.
    NoCopyMounts,
    /// The fields `TmpfsMount.mode`, `uid`, `gid` and `exec`, and a tmpfs at `/dev/shm`.
    TmpfsOptions,
    /// The fields `ServiceSpec.tty` and `open_stdin`.
    TaskTerminals,
    /// The field `ServiceSpec.exact_ulimits`.
    ExactUlimits,
    /// The field `VolumeMove.permit`.
    VolumePermits,
    /// A task of the old spec next to an update's waiting replacement. A leader of release 0.1 could start both.
    InterimTasks,
    /// The method `Peer.GetSigners`.
    SharedSignerHealth,
    /// The wildcard addresses in `PublishedPort.address_v6`. Release 0.1 would reject them, or open the port for both families.
    SingleFamilyPorts,
    /// The fields `PublishedPort.assigned` and `host_range`.
    AssignedPorts,
    /// The fields `ServiceSpec.ingress`, `StackLimits.hosts`, `TaskStatus.open_ports`, `Node.closed_ports` and
    /// `Node.ports_closed_since`.
    IngressRoutes,
    /// The field `NetworkMember.create`.
    NamedNetworks,
    /// The query `NodeQuery.fault`, and the audit action `FAULT`.
    ServiceFaults,
    /// The field `Node.listen_ports`.
    ManagerPorts,
    /// The object kind `AddressLease`, and the task IDs and routes that are derived from it.
    AddressLeases,
    /// The field `ServiceSpec.dns_round_robin`.
    DnsRoundRobin,
    /// The fields `Task.held_until` and `ExecStart.one_off_service`.
    OneOffTasks,
    /// The field `ExecCommand.port`.
    PortForwarding,
    /// The object kind `StackLock`.
    StackLocks,
    /// The field `Cluster.ingress`, and the object kinds `HostCertificate` and `DistrustedNode`.
    SiteCertificates,
    /// The fields `Service.revisions`, `Service.stored_specs` and `DeployStackRequest.rollback_to`.
    StackRevisions,
    /// The fields `UpdateStatus.is_requested_rollback` and `started_at`.
    UpdateOrigins,
    /// The fields `UpdateStatus.monitored_until`, `has_failed_late` and `StackRevision.monitored_until`, and the query
    /// `NodeQuery.uptime`.
    LateMonitoring,
    /// The field `AuditRecord.origin`, and the archive of the audit log.
    AuditArchive,
    /// The fields `User.expiry_set_at`, `Grant.expired`, `Cluster.clock_recorded_at` and `Cluster.clock_steady_since`, and
    /// that audit records from the future count toward no quota.
    ClockSteps,
    /// The field `User.audit_quota`.
    UserAuditQuota,
    /// The method `Peer.GetAuditForwarding`.
    SharedForwardingHealth,
    /// The object kind `Webhook`.
    Webhooks,
    /// The field `Cluster.backup_authentication_key`.
    AuthenticatedBackups,
    /// The field `Cluster.last_backup_root`.
    BackupRoots,
    /// The fields named `backup` in services and tasks, `Volume.restore` and `Cluster.disaster_recovery`.
    BackupJobs,
    /// The field `Cluster.denies_unlisted_keys`.
    ForgottenManagers,
    /// A credential ends when one of its issuers expires. In release 0.1 it does not, and users may rely on that.
    IssuerExpiry,
    /// The field `Node.has_host_key`, and `Autolock.only_with_host_key`, which only a new cluster sets.
    HostKeyReports,
    /// A worker encrypts its key file with its host key. Release 0.1 could not read that file after a rollback.
    SealedWorkerKeys,
    /// The fields `SealedUnlockKey.digest` and `copies`, and the method `Peer.GetWithheldUnlockKey`.
    WithheldUnlockKeys,
    /// Deleting an object that only the services of stacks refer to with which it is no longer shared, and
    /// `AssignedTask.has_short_grace`.
    WithdrawnReferences,
    /// `Assignments.upstreams` in several messages of one update. Release 0.1 would keep only the last.
    SplitRoutes,
    /// The field `Service.removal_forced`.
    ForcedRemoval,
    /// The mark in the text of a join token for a named worker. Release 0.1 would reject the token.
    MarkedJoinTokens,
    /// The field `RestartPolicy.is_job`.
    JobModes,
    /// The field `TaskObserved.session_id`.
    FencedReports,
    /// The field `Task.resumes`.
    ResumingTasks,
}

impl GatedFeature {
    /// Returns the feature version that introduced the feature, and its name in error messages.
    const fn row(self) -> (u32, &'static str) {
        match self {
            Self::StoredPullPolicy => (2, "storing a service's pull policy"),
            Self::DockerNames => (2, "a service or network with such a name"),
            Self::DockerSettings => (2, "this setting of Docker's API"),
            Self::CompleteLogs => (2, "detecting a truncated log"),
            Self::LongKeyHistory => (2, "keeping a long history of a manager's keys"),
            Self::ManagerHistory => (2, "keeping a signed history of the managers"),
            Self::IntermediateCa => (2, "using an intermediate CA"),
            Self::RootRotationSchedule => (2, "rotating the root CA on a schedule"),
            Self::ManagerReboots => (2, "storing a manager's reboot"),
            Self::FormerWorkerAvailability => (2, "keeping the availability of a machine's removed worker"),
            Self::ManagerRelay => (2, "relaying a request to another manager"),
            Self::DiskLimits => (2, "limiting the disk space of a stack or of its volumes"),
            Self::LocalEdits => (2, "a writable local directory with files and without x-persist"),
            Self::ProvisionalVolumes => (2, "the expiry of volumes"),
            Self::AggregatedClaims => (2, "aggregating a provider's audit records"),
            Self::ProviderStatus => (2, "storing a provider's last contact"),
            Self::NamedTrustMetadata => (2, "naming the cluster in its trust metadata"),
            Self::TrustRootTracking => (2, "tracking the trust root of each worker"),
            Self::KeptTaskIssuers => (2, "keeping the previous CA for task certificates"),
            Self::LowDiskReports => (2, "storing which workers have a nearly full disk"),
            Self::HealthPortReports => (2, "storing which workers cannot serve their health check"),
            Self::DiskGenerations => (2, "telling a node from its clones"),
            Self::ManagerRollbacks => (2, "storing which workers have seen a lost state"),
            Self::StackShareReports => (2, "storing which stacks exceed their share of a worker"),
            Self::PathReports => (2, "storing which nodes a worker cannot reach"),
            Self::GroupRejoins => (2, "rejoining the workers of a node group"),
            Self::GroupsWithBothRoles => (2, "a node group with both roles"),
            Self::UnknownVolumes => (2, "storing the volumes that a restored cluster does not know"),
            Self::LostVolumes => (2, "storing which volumes have lost their data"),
            Self::VolumeSizes => (2, "resizing a volume, or sizing a volume for each replica"),
            Self::ReplicatedVolumes => (2, "replicating a volume"),
            Self::PriorityInPlace => (2, "changing a priority within a spec version"),
            Self::AbandonedMoves => (2, "storing why a volume's move was given up"),
            Self::JointMoves => (2, "moving several volumes together"),
            Self::FaithfulCopies => (2, "copying a volume without loss"),
            Self::KeptAnonymousVolumes => (2, "keeping the data of an anonymous volume"),
            Self::NfsVolumes => (2, "using an NFS volume"),
            Self::NoCopyMounts => (2, "the mount option nocopy"),
            Self::TmpfsOptions => (2, "a tmpfs with mode, uid, gid or exec, or at /dev/shm"),
            Self::TaskTerminals => (2, "giving a service a terminal or an open stdin"),
            Self::ExactUlimits => (2, "placing tasks by their ulimits"),
            Self::VolumePermits => (2, "moving a volume with a signed permit"),
            Self::InterimTasks => (2, "running the old spec while an update waits"),
            Self::SharedSignerHealth => (2, "asking all managers about an external signer"),
            Self::SingleFamilyPorts => (
                2,
                "limiting a published port to IPv4 or IPv6 with the address 0.0.0.0 or [::]",
            ),
            Self::AssignedPorts => (2, "assigning a host port"),
            Self::IngressRoutes => (2, "routing a host name to a service"),
            Self::NamedNetworks => (2, "storing which named networks a stack creates"),
            Self::ServiceFaults => (2, "injecting a fault into a service"),
            Self::ManagerPorts => (2, "storing the ports of a manager"),
            Self::AddressLeases => (2, "allocating virtual addresses"),
            Self::DnsRoundRobin => (2, "the endpoint mode dnsrr"),
            Self::OneOffTasks => (2, "running a one-off task"),
            Self::PortForwarding => (2, "forwarding a port"),
            Self::StackLocks => (2, "locking a stack without rewriting its limits"),
            Self::SiteCertificates => (2, "configuring the ingress"),
            Self::UpdateOrigins => (2, "storing when and why an update has started"),
            Self::LateMonitoring => (2, "monitoring an update after it has completed"),
            Self::StackRevisions => (2, "keeping the revisions of a stack"),
            Self::AuditArchive => (2, "archiving audit records"),
            Self::ClockSteps => (2, "recovering from a wrong clock"),
            Self::UserAuditQuota => (2, "changing a user's audit quota"),
            Self::SharedForwardingHealth => (2, "asking all managers about audit log forwarding"),
            Self::Webhooks => (2, "a webhook or a heartbeat URL"),
            Self::AuthenticatedBackups => (2, "authenticating backups"),
            Self::BackupRoots => (2, "storing the root CA of the latest backup"),
            Self::BackupJobs => (2, "a scheduled backup"),
            Self::ForgottenManagers => (2, "denying the certificates of a forgotten manager"),
            Self::IssuerExpiry => (2, "ending credentials with their issuers"),
            Self::HostKeyReports => (2, "storing which managers unlock themselves"),
            Self::SealedWorkerKeys => (2, "sealing a worker's key"),
            Self::WithheldUnlockKeys => (2, "keeping a new unlock key out of the Raft log"),
            Self::WithdrawnReferences => (2, "removing an object that was withdrawn from another stack"),
            Self::SplitRoutes => (2, "splitting the routes of a node into several messages"),
            Self::ForcedRemoval => (2, "forcing the removal of a service"),
            Self::MarkedJoinTokens => (2, "proving a restore with a join token"),
            Self::JobModes => (2, "storing whether a service has a job mode"),
            Self::FencedReports => (2, "ordering a worker's reports across its sessions"),
            Self::ResumingTasks => (2, "retrying the rejected replacement of a task"),
        }
    }

    /// Returns whether a cluster with the feature version `active` may use the feature.
    pub const fn is_enabled(self, active: u32) -> bool {
        active >= self.row().0
    }

    /// Checks that a cluster with the feature version `active` may use the feature.
    ///
    /// # Errors
    /// Returns an error whose hint names the command that raises the version. It converts to a gRPC status.
    pub fn require(self, active: u32) -> Result<(), FeatureDisabledError> {
        let (needed, feature) = self.row();
        if self.is_enabled(active) {
            Ok(())
        } else {
            Err(FeatureDisabledError {
                feature,
                needed,
                active,
            })
        }
    }
}

/// A feature needs a higher feature version than the cluster uses.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{feature} needs feature version {needed}, but the cluster uses version {active}")]
pub struct FeatureDisabledError {
    feature: &'static str,
    needed: u32,
    active: u32,
}

impl FeatureDisabledError {
    /// Returns a hint with the command that enables the feature.
    pub fn hint(&self) -> String {
        format!("upgrade every node, then run `{}`", raise_command(self.needed))
    }
}

impl From<FeatureDisabledError> for Status {
    fn from(error: FeatureDisabledError) -> Self {
        Code::Unsupported.to_status(error.to_string(), error.hint())
    }
}

/// Returns the command that raises a cluster's feature version to `version`.
pub fn raise_command(version: u32) -> String {
    format!("bulkhead cluster update --feature-version {version}")
}

impl NodeDescription {
    /// Returns a description that has only the version and the feature version of this release.
    pub fn of_this_release() -> Self {
        Self {
            binary_version: env!("CARGO_PKG_VERSION").to_owned(),
            feature_version: FEATURE_VERSION,
            ..Self::default()
        }
    }
}

impl Node {
    /// Returns whether the node is too old for the feature version `version`, according to its last report. A
    /// quarantined node never is, because it receives nothing.
    pub fn lacks_feature_version(&self, version: u32) -> bool {
        let supported = self.description.as_ref().map_or(0, |about| about.feature_version);
        self.quarantined_at == 0 && supported < version
    }

    /// Returns whether the node last reported a release that drops a part of the files that it exports or imports.
    pub fn makes_lossy_copies(&self) -> bool {
        let description = self.description.as_ref();
        description.is_some_and(|about| !GatedFeature::FaithfulCopies.is_enabled(about.feature_version))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn feature_of_a_later_version_is_rejected_with_the_command_that_raises_the_version() {
        let feature = GatedFeature::StoredPullPolicy;
        assert_eq!(feature.require(FEATURE_VERSION), Ok(()));
        let error = feature.require(1).expect_err("not in version 1");
        assert!(
            error
                .hint()
                .contains("`bulkhead cluster update --feature-version 2`")
        );
        assert_eq!(crate::status_error::code(&error.into()), Some(Code::Unsupported));
    }
}
