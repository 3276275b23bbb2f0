//! The authorization table: the callers, the permission and the rate limit of each method, and the permissions for each
//! kind of object.
//!
//! The table has no default row, so a new method or kind does not compile until it has one.

use tonic::Status;

use super::CallerClass::{self, Anonymous, Local, Manager, Standby, User, Worker};
use super::{CallerKeyCheck, Method, RpcRateLimit};
use crate::permission::{Permission, UserAccess};
use crate::wire::Kind;

/// The permission that a user needs for a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RequiredPermission {
    /// The request needs no permission. Every caller that may call the method is allowed.
    None,
    /// The user needs the permission in the stack that the request is about.
    InStack(Permission),
    /// The user needs the permission for the whole cluster.
    InCluster(Permission),
    /// The user needs either the `read` permission in the stack that the request is about, or the `metrics`
    /// permission.
    ReadOrMetrics,
    /// The user needs either the `read` permission in any stack, or the `provision` permission.
    ReadOrProvision,
}

impl RequiredPermission {
    /// Checks that a user has the required permission, as far as that is possible without knowing which stack
    /// the request is about. The RPC handler checks the stack later.
    ///
    /// # Errors
    /// Returns a denial that names the missing permission.
    pub fn check(self, access: &UserAccess) -> Result<(), Status> {
        match self {
            Self::None => Ok(()),
            Self::InStack(permission) => access.require_anywhere(permission),
            Self::InCluster(permission) => access.require(permission, ""),
            Self::ReadOrMetrics if access.allows(Permission::Metrics, "") => Ok(()),
            Self::ReadOrProvision if access.allows(Permission::Provision, "") => Ok(()),
            Self::ReadOrMetrics | Self::ReadOrProvision => access.require_anywhere(Permission::Read),
        }
    }
}

const READ: RequiredPermission = RequiredPermission::InStack(Permission::Read);
const DEPLOY: RequiredPermission = RequiredPermission::InStack(Permission::Deploy);
const ADMIN: RequiredPermission = RequiredPermission::InCluster(Permission::Admin);

impl Kind {
    /// Returns the permission that is needed to list and to watch objects of this kind.
    pub const fn read_permission(self) -> RequiredPermission {
        self.permissions().0
    }

    /// Returns the permission that is needed to create and to remove objects of this kind.
    pub const fn write_permission(self) -> RequiredPermission {
        self.permissions().1
    }

    const fn permissions(self) -> (RequiredPermission, RequiredPermission) {
        match self {
            Kind::Service | Kind::Task | Kind::Image | Kind::Network => (READ, DEPLOY),
            Kind::Secret | Kind::Config | Kind::Volume | Kind::PendingTrustChange => (READ, DEPLOY),
            Kind::Cluster | Kind::Node | Kind::Registry | Kind::Grant | Kind::Stack | Kind::TrustFile => {
                (READ, ADMIN)
            }
            Kind::Group | Kind::Instance => (RequiredPermission::InCluster(Permission::Read), ADMIN),
            Kind::JoinToken
            | Kind::User
            | Kind::AddressLease
            | Kind::StackLock
            | Kind::Webhook
            | Kind::HostCertificate
            | Kind::DistrustedNode
            | Kind::Unspecified => (ADMIN, ADMIN),
        }
    }
}

/// A row of the authorization table.
pub(super) struct RpcAuthorizationRule {
    pub(super) callers: &'static [CallerClass],
    pub(super) key_check: CallerKeyCheck,
    pub(super) permission: RequiredPermission,
    pub(super) budget: RpcRateLimit,
}

/// Returns the authorization rule for a method of the control API.
const fn users(permission: RequiredPermission, budget: RpcRateLimit) -> RpcAuthorizationRule {
    RpcAuthorizationRule {
        permission,
        ..only(&[User, Local], budget)
    }
}

/// Returns the authorization rule for a method that requires the caller's key to be registered in the cluster
/// state.
const fn only(callers: &'static [CallerClass], budget: RpcRateLimit) -> RpcAuthorizationRule {
    RpcAuthorizationRule {
        callers,
        key_check: CallerKeyCheck::Listed,
        permission: RequiredPermission::None,
        budget,
    }
}

/// Returns the authorization rule for a method that needs no client certificate, because the request itself
/// authenticates the caller.
const fn anyone(budget: RpcRateLimit) -> RpcAuthorizationRule {
    RpcAuthorizationRule {
        key_check: CallerKeyCheck::None,
        ..only(&[Anonymous, Worker, Manager, User, Standby], budget)
    }
}

const fn raft_members(budget: RpcRateLimit) -> RpcAuthorizationRule {
    RpcAuthorizationRule {
        key_check: CallerKeyCheck::Member,
        ..only(&[Manager], budget)
    }
}

impl Method {
    /// Returns the method's row in the authorization table.
    #[rustfmt::skip]
    pub(super) const fn rule(self) -> RpcAuthorizationRule {
        use RequiredPermission::{InCluster, InStack, ReadOrMetrics, ReadOrProvision};
        use {RpcRateLimit as B, Method as M};
        match self {
            // A client needs the status to find a manager and to follow a root rotation.
            M::ControlGetClusterStatus => RpcAuthorizationRule {
                key_check: CallerKeyCheck::ListedMaybeStale,
                ..users(RequiredPermission::None, B::READ)
            },
            // The response contains only what the caller may see.
            M::ControlGetHealth => RpcAuthorizationRule {
                key_check: CallerKeyCheck::ListedMaybeStale,
                ..users(RequiredPermission::None, B::SCAN)
            },
            M::ControlGetCurrentUser => users(RequiredPermission::None, B::READ),
            M::ControlListObjects | M::ControlGetServiceProgress => users(READ, B::READ),
            // A provider verifies an OS image before it boots it.
            M::ControlGetTrustMetadata => users(ReadOrProvision, B::READ),
            M::ControlChangeTrust => users(DEPLOY, B::SCAN),
            M::ControlWatch => users(READ, B::STREAM),
            M::ControlExplain | M::ControlCheckRoutes | M::ControlGetExposure => users(READ, B::SCAN),
            M::ControlGetTrafficStats | M::ControlGetRouteStats => users(ReadOrMetrics, B::SCAN),
            M::ControlGetUsage => users(ReadOrMetrics, B::SCAN),
            // Monitoring and diagnosis must continue when the cluster has lost its quorum.
            M::ControlGetMetrics | M::ControlListMetricsTargets => RpcAuthorizationRule {
                key_check: CallerKeyCheck::ListedMaybeStale,
                ..users(InCluster(Permission::Metrics), B::READ)
            },
            M::ControlGetDaemonLogs => RpcAuthorizationRule {
                key_check: CallerKeyCheck::ListedMaybeStale,
                ..users(ADMIN, B::SCAN)
            },
            M::ControlListSites => users(READ, B::SCAN),
            M::ControlRetryCertificate => users(DEPLOY, B::SCAN),
            M::ControlGetRotation => users(InCluster(Permission::Read), B::READ),
            M::ControlLogs => users(InStack(Permission::Logs), B::STREAM),
            M::ControlExec => users(InStack(Permission::Exec), B::STREAM),
            M::ControlListAudit => users(InCluster(Permission::Audit), B::READ),
            M::ControlCreateBackup | M::ControlConfirmBackup => users(InCluster(Permission::Backup), B::BACKUP),

            M::ControlCreateObject | M::ControlRemoveObject
            | M::ControlCreateService | M::ControlUpdateService
            | M::ControlCreateSecret | M::ControlCreateConfig
            | M::ControlCreateVolume | M::ControlReplaceVolume | M::ControlMoveVolume | M::ControlResizeVolume
            | M::ControlCreateImage | M::ControlShareObject => users(DEPLOY, B::WRITE),
            M::ControlDeployStack | M::ControlRebalanceServices => users(DEPLOY, B::SCAN),
            // The handler requires an administrator for the cluster's own job.
            M::ControlRunBackup => users(DEPLOY, B::SCAN),
            M::ControlPushBlob | M::ControlPullImage => users(DEPLOY, B::STREAM),
            // A push uses the cluster's registry logins, and changes a registry that all stacks pull from.
            M::ControlPushImage => users(InCluster(Permission::Deploy), B::STREAM),

            M::ControlUpdateCluster | M::ControlSetStackLimits | M::ControlCreateGrant | M::ControlSetRegistry
            | M::ControlRotateRoot | M::ControlCancelRotation | M::ControlMoveSigner | M::ControlRotateKeyRing
            | M::ControlGetRotationPreview | M::ControlCreateCaCsr
            | M::ControlGetUnlockKey | M::ControlRotateUnlockKey | M::ControlConfirmUnlockKey
            | M::ControlUpdateNode | M::ControlChangeNode
            | M::ControlCreateJoinToken | M::ControlRevokeAllJoinTokens
            | M::ControlCreateUser | M::ControlUpdateUser | M::ControlRemoveUser
            | M::ControlCreateLoginToken => users(ADMIN, B::MANAGE),
            M::ControlCommitGroups | M::ControlUpdateGroup => users(ADMIN, B::MANAGE),
            M::ControlInjectFault => users(ADMIN, B::SCAN),
            M::ControlOperateNode | M::ControlRebootNode => users(ADMIN, B::STREAM),
            M::ControlSyncMachines | M::ControlClaimInstance => users(InCluster(Permission::Provision), B::SCAN),
            // The holder of the recovery key can read every secret in the next backup, so the handler denies most administrators too.
            M::ControlSetRecoveryKey => users(ADMIN, B::MANAGE),
            // Otherwise an administrator's credential would be enough to discard the key holders' decisions.
            M::ControlResetTrust => only(&[Local], B::MANAGE),

            M::EnrollmentGetRoot | M::EnrollmentEnroll
            | M::EnrollmentReenroll | M::EnrollmentGetManagers => anyone(B::JOIN),
            M::AuthenticationLogin | M::AuthenticationRenewCredential
            | M::AuthenticationGetRootHistory => anyone(B::LOGIN),

            M::DispatcherSession => only(&[Worker], B::NODE),
            M::DispatcherFetchBlob | M::DispatcherCertifyTasks
            | M::DispatcherPushLogs | M::DispatcherServeExec => only(&[Worker], B::BULK),
            M::DispatcherFetchBackup => only(&[Worker], B::BACKUP),
            // The handler also charges each announcement to the worker's limit on writes to the Raft log.
            M::DispatcherAnnounceRestart => only(&[Worker], B::BULK),
            M::DispatcherDeregister => only(&[Worker, Standby], B::NODE),
            M::DispatcherStandbyHeartbeat => only(&[Standby], B::NODE),
            M::DispatcherRenew => only(&[Worker, Manager, Standby], B::NODE),
            M::DiscoveryStatus | M::DiscoveryList => only(&[Worker], B::DISCOVERY),

            M::RaftAppend => raft_members(B::REPLICATION),
            M::RaftVote | M::RaftPreVote | M::RaftInstallSnapshot | M::RaftTransferLeader => raft_members(B::BULK),
            M::PeerForward | M::PeerReadIndex | M::PeerHasSession | M::PeerGetSigners | M::PeerGetAuditForwarding
            | M::PeerRelayLogs | M::PeerRelayExec | M::PeerRelayNodeOperation => only(&[Manager], B::REPLICATION),
            M::PeerQueryManager => RpcAuthorizationRule {
                key_check: CallerKeyCheck::ListedMaybeStale,
                ..only(&[Manager], B::SCAN)
            },
            M::PeerReportLiveness | M::PeerReplicateBlob | M::PeerPullBlob => only(&[Manager], B::BULK),
            M::PeerRegisterEnvelopeKey | M::PeerGetWithheldUnlockKey | M::PeerJoinRaft | M::PeerLeaveRaft
            | M::PeerPrepareRemoval | M::PeerReadmit => only(&[Manager], B::NODE),

            M::LocalGetStatus | M::LocalInit | M::LocalJoin | M::LocalLeave | M::LocalSetAddresses
            | M::LocalUnlock | M::LocalRestore | M::LocalRecover => RpcAuthorizationRule {
                key_check: CallerKeyCheck::None,
                ..only(&[Local], B::MANAGE)
            },
        }
    }
}
