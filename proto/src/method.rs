//! The gRPC methods, and who may call each of them how often.

#[cfg(test)]
mod api_reference;
mod budget;
#[cfg(test)]
mod reference;
mod table;

include!(concat!(env!("OUT_DIR"), "/methods.rs"));

use std::fmt;

pub use budget::RpcRateLimit;
pub use table::RequiredPermission;

/// The authenticated class of a caller, determined before the request is read.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum CallerClass {
    /// A client without a certificate. This includes a joining node, which sends its join token in the
    /// request instead.
    Anonymous,
    /// A registered worker.
    Worker,
    /// A registered manager.
    Manager,
    /// A registered user.
    User,
    /// A registered standby: a manager daemon that is not a Raft member and waits to be promoted.
    Standby,
    /// Root or the daemon's own user, on the local socket.
    Local,
}

impl CallerClass {
    /// Every class of RPC callers.
    pub const ALL: [CallerClass; 6] = [
        CallerClass::Anonymous,
        CallerClass::Worker,
        CallerClass::Manager,
        CallerClass::User,
        CallerClass::Standby,
        CallerClass::Local,
    ];
}

impl fmt::Display for CallerClass {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            CallerClass::Anonymous => "anonymous",
            CallerClass::Worker => "worker",
            CallerClass::Manager => "manager",
            CallerClass::User => "user",
            CallerClass::Standby => "standby",
            CallerClass::Local => "local",
        })
    }
}

/// A set of caller classes, such as workers and users, that may call an RPC method.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CallerClassSet(&'static [CallerClass]);

impl CallerClassSet {
    /// Returns whether the set contains `caller`.
    pub fn contains(self, caller: CallerClass) -> bool {
        self.0.contains(&caller)
    }
}

/// The check of the caller's key that a method requires in addition to the role.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CallerKeyCheck {
    /// The caller's key must belong to the Raft member that each message names as its sender. The Raft
    /// service checks this itself for every message. It accepts messages even if its replica is out of date
    /// or the caller's certificate has expired, because otherwise the managers could never elect a leader
    /// again.
    Member,
    /// The caller's key must be listed for its node and role in the cluster state. Only a manager whose Raft replica is
    /// up to date may decide this.
    Listed,
    /// Like [`CallerKeyCheck::Listed`], but a manager whose Raft replica may be out of date also responds,
    /// and marks the response as stale.
    ListedMaybeStale,
    /// The caller's key is not checked.
    None,
}

impl Method {
    /// Returns the method with this HTTP/2 path, or `None` if the path is unknown.
    pub fn from_path(path: &str) -> Option<Method> {
        Method::ALL.iter().copied().find(|method| method.path() == path)
    }

    /// Returns the classes of callers that may call the method.
    pub const fn callers(self) -> CallerClassSet {
        CallerClassSet(self.rule().callers)
    }

    /// Returns the check that the caller's key must pass.
    pub const fn key_check(self) -> CallerKeyCheck {
        self.rule().key_check
    }

    /// Returns the permission that a user needs to call the method.
    pub const fn permission(self) -> RequiredPermission {
        self.rule().permission
    }

    /// Returns the limits on the calls of one caller.
    pub const fn budget(self) -> RpcRateLimit {
        self.rule().budget
    }

    /// Returns whether the method is a linearizable read: on any manager, its response reflects everything
    /// committed before the call. Such a read fails if the cluster has no Raft quorum.
    pub const fn is_linearizable_read(self) -> bool {
        matches!(
            self,
            Method::ControlGetRotation
                | Method::ControlGetRotationPreview
                | Method::ControlGetCurrentUser
                | Method::ControlGetUnlockKey
                | Method::ControlCreateBackup
                | Method::ControlListObjects
                | Method::ControlGetServiceProgress
                | Method::ControlGetExposure
                | Method::ControlListSites
                | Method::ControlGetTrustMetadata
                | Method::ControlExplain
                | Method::ControlGetTrafficStats
                | Method::ControlGetRouteStats
                | Method::ControlCheckRoutes
                | Method::ControlGetUsage
                | Method::ControlLogs
                | Method::ControlExec
                | Method::ControlWatch
                | Method::ControlListAudit
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use prost::Message as _;

    #[test]
    fn every_protobuf_method_is_found_by_its_path() {
        let set =
            prost_types::FileDescriptorSet::decode(crate::wire::DESCRIPTORS).expect("compiled at build time");
        let mut described = 0;
        for file in &set.file {
            for service in &file.service {
                for method in &service.method {
                    let path = format!("/{}.{}/{}", file.package(), service.name(), method.name());
                    let found = Method::from_path(&path).unwrap_or_else(|| panic!("{path} has no variant"));
                    assert_eq!(found.path(), path);
                    described += 1;
                }
            }
        }
        assert_eq!(described, Method::ALL.len());
    }

    #[test]
    fn worker_may_not_call_raft_peer_or_control_methods() {
        for &method in Method::ALL {
            let path = method.path();
            let managers_only = ["/bulkhead.v1.Raft/", "/bulkhead.v1.Peer/"]
                .iter()
                .any(|p| path.starts_with(p));
            for caller in CallerClass::ALL {
                if managers_only {
                    assert_eq!(
                        method.callers().contains(caller),
                        caller == CallerClass::Manager,
                        "{path} {caller}"
                    );
                }
                if path.starts_with("/bulkhead.v1.Control/") {
                    let may = match method {
                        Method::ControlResetTrust => caller == CallerClass::Local,
                        _ => matches!(caller, CallerClass::User | CallerClass::Local),
                    };
                    assert_eq!(method.callers().contains(caller), may, "{path} {caller}");
                }
            }
        }
    }

    #[test]
    fn standby_manager_may_only_send_heartbeats_renew_certificate_and_leave() {
        let may: Vec<_> = Method::ALL
            .iter()
            .filter(|m| {
                m.callers().contains(CallerClass::Standby) && !m.callers().contains(CallerClass::Anonymous)
            })
            .collect();
        let own = [
            &Method::DispatcherStandbyHeartbeat,
            &Method::DispatcherRenew,
            &Method::DispatcherDeregister,
        ];
        assert_eq!(may, own);
    }

    #[test]
    fn all_read_rpcs_for_users_are_linearizable_except_status_and_monitoring() {
        let reads = [
            "Get",
            "List",
            "Explain",
            "CheckRoutes",
            "Logs",
            "Exec",
            "Watch",
            "CreateBackup",
        ];
        for &method in Method::ALL {
            let called = method.path().strip_prefix("/bulkhead.v1.Control/");
            let reads = called.is_some_and(|name| reads.iter().any(|read| name.starts_with(read)));
            let may_be_old = matches!(
                method,
                Method::ControlGetClusterStatus
                    | Method::ControlGetHealth
                    | Method::ControlGetMetrics
                    | Method::ControlListMetricsTargets
                    | Method::ControlGetDaemonLogs
            );
            assert_eq!(
                method.is_linearizable_read(),
                reads && !may_be_old,
                "{}",
                method.path()
            );
        }
    }

    #[test]
    fn only_the_enrollment_and_authentication_rpcs_allow_callers_without_a_certificate() {
        let open: Vec<_> = Method::ALL
            .iter()
            .filter(|m| m.callers().contains(CallerClass::Anonymous))
            .collect();
        assert_eq!(
            open,
            [
                &Method::EnrollmentGetRoot,
                &Method::EnrollmentEnroll,
                &Method::EnrollmentReenroll,
                &Method::EnrollmentGetManagers,
                &Method::AuthenticationLogin,
                &Method::AuthenticationRenewCredential,
                &Method::AuthenticationGetRootHistory,
            ]
        );
    }
}
