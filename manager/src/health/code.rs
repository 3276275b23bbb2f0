//! The table of conditions. Monitors match on their codes, so a published code never changes its meaning.

use bulkhead_proto::wire::Kind;

/// Who may see a condition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Audience {
    /// Every user. The condition is either public, or its rule reads only what the caller may read.
    Anyone,
    /// Users who may read the whole cluster, or its metrics.
    Operators,
    /// Administrators. Users who may read the metrics learn only the number of objects.
    Administrators,
}

macro_rules! conditions {
    ($($code:ident: $kind:ident, $audience:ident;)*) => {
        /// What a condition is about. Conditions of equal severity are listed in this order.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub(super) enum ConditionCode { $($code,)* }

        impl ConditionCode {
            #[cfg(test)]
            pub(super) const ALL: &[Self] = &[$(Self::$code,)*];

            pub(super) const fn name(self) -> &'static str {
                match self { $(Self::$code => stringify!($code),)* }
            }

            /// Returns the kind of the objects that can have this condition.
            pub(super) const fn kind(self) -> Kind {
                match self { $(Self::$code => Kind::$kind,)* }
            }

            pub(super) const fn audience(self) -> Audience {
                match self { $(Self::$code => Audience::$audience,)* }
            }
        }
    };
}

conditions! {
    QuorumLost: Cluster, Anyone;
    NoFailureTolerance: Cluster, Anyone;
    ManagerUnreachable: Node, Anyone;
    ManagerRolledBack: Cluster, Operators;
    ManagerCount: Cluster, Operators;
    ManagersRunTasks: Cluster, Operators;
    VersionSkew: Cluster, Operators;
    NodeTooOld: Node, Operators;
    FeatureVersionRaisable: Cluster, Operators;
    ReenrollmentOpen: Cluster, Operators;

    NodeCloned: Node, Operators;
    NodeDown: Node, Operators;
    NodeNotReady: Node, Operators;
    NodeBootCheckFailed: Node, Operators;
    NodeDiskLow: Node, Operators;
    NodeHealthPortClosed: Node, Operators;
    NodePortClosed: Node, Operators;
    NodeClockSkewed: Node, Operators;
    NodeAddressRejected: Node, Operators;
    NodePortUnreachable: Node, Operators;
    NodeCertificateExpiring: Node, Operators;
    JoinPending: Node, Administrators;
    GroupUpdatePaused: Group, Operators;
    GroupFailing: Group, Operators;
    GroupWaiting: Group, Operators;
    ProviderUnreachable: User, Operators;
    ProviderFailing: User, Operators;
    MachineUnknown: User, Operators;

    ServiceCrashLooping: Service, Anyone;
    ServiceFailed: Service, Anyone;
    ServiceUnschedulable: Service, Anyone;
    ServiceBelowReplicas: Service, Anyone;
    ServiceUpdatePaused: Service, Anyone;
    ServiceRolledBack: Service, Anyone;
    ServicePortNotAllowed: Service, Anyone;
    ServiceSettingNotApplied: Service, Anyone;
    ServiceRouteFailing: Service, Anyone;
    ServiceOnOneNode: Service, Anyone;
    JobFailed: Service, Anyone;
    JobOverrunning: Service, Anyone;
    JobMissedRun: Service, Anyone;
    BackupFailed: Service, Anyone;
    BackupLate: Service, Anyone;
    BackupVerificationFailed: Service, Anyone;

    StackOverShare: Stack, Anyone;

    SiteNameUnresolved: HostCertificate, Anyone;
    SiteValidationFailed: HostCertificate, Anyone;
    SiteCertificateMissing: HostCertificate, Anyone;
    SiteRenewalOverdue: HostCertificate, Anyone;
    SiteCertificateExpiring: HostCertificate, Anyone;
    SiteCertificateExpired: HostCertificate, Anyone;
    SiteKeyExposed: HostCertificate, Anyone;
    AcmeAccountFailing: Cluster, Operators;
    LocalCaReplaced: Cluster, Operators;

    VolumeDegraded: Volume, Anyone;
    VolumeLost: Volume, Anyone;
    VolumeMoveFailed: Volume, Anyone;
    VolumeNotGrown: Volume, Anyone;
    VolumeRestoreFailed: Volume, Anyone;
    VolumeRestoring: Volume, Anyone;
    VolumeUnavailable: Volume, Anyone;
    VolumeUnknown: Volume, Operators;

    RootCertificateExpiring: Cluster, Operators;
    RootRotationBlocked: Cluster, Operators;
    IntermediateCaReplaced: Cluster, Operators;
    RootRotating: Cluster, Operators;
    SignerFailing: Cluster, Operators;
    KeyRingRotating: Cluster, Operators;
    StoreReencrypting: Cluster, Operators;
    AutolockOff: Cluster, Operators;
    AutolockIncomplete: Cluster, Operators;
    NoBackup: Cluster, Operators;
    BackupTooOld: Cluster, Operators;
    BackupOutdated: Cluster, Operators;
    BackupNotAuthenticated: Cluster, Operators;
    AuditForwardingFailing: Node, Operators;
    WebhookFailing: Cluster, Operators;
    HeartbeatFailing: Cluster, Operators;
    TrustMetadataExpiring: TrustFile, Anyone;
    TrustKeyExposed: Cluster, Operators;
    TrustRootOutdated: Node, Operators;
    TrustChangePending: PendingTrustChange, Operators;
    UserExpiring: User, Administrators;
    CredentialOutlivesIssuer: User, Administrators;
}
