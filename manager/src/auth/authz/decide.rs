//! The authorization decision: a pure function of the method table and the Raft replica's knowledge of the
//! caller's key.
//!
//! It runs after the TLS handshake has authenticated the key and `identity` has parsed the certificate, and
//! repeats neither.

use bulkhead_proto::{CallerClass, CallerKeyCheck, Method};

/// The status of the caller's public key among the keys that the cluster state lists for the caller's node
/// and role.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CallerKeyStatus {
    /// The cluster state lists the key for the caller's node.
    Listed,
    /// The cluster state does not list the key. The key was never registered, was removed, or has not been
    /// replicated to this manager yet.
    Unknown,
    /// The node was already using a newer key when this connection was opened. The caller is therefore a copy
    /// of the node, or was restored from an old backup.
    Superseded,
}

/// Whether this manager's Raft replica is up to date enough to authorize requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RaftReplicaFreshness {
    /// The Raft replica is up to date; see [`crate::ReplicaFreshnessTracker`].
    Fresh,
    /// The Raft replica may have missed the removal or admission of a node.
    Stale,
}

/// The result of authorizing an RPC.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AuthzDecision {
    /// The request may reach the handler.
    Allowed,
    /// This kind of caller may not call the method, even with a valid key.
    Denied,
    /// The request is denied, because the cluster state does not list the caller's key.
    Unlisted,
    /// Denied because the node has replaced this key with a newer one, which means that the caller is a copy of the
    /// node.
    Clone,
    /// This manager's Raft replica is too out of date to authorize the request. Another manager may be able
    /// to.
    Unavailable,
}

/// Authorizes one RPC. A caller on the local socket has no key, because the kernel authenticates it.
pub fn decide(
    method: Method,
    caller: CallerClass,
    key: CallerKeyStatus,
    age: RaftReplicaFreshness,
) -> AuthzDecision {
    if !method.callers().contains(caller) {
        return AuthzDecision::Denied;
    }
    let keyless = caller == CallerClass::Local;
    match (method.key_check(), key, age) {
        (CallerKeyCheck::None | CallerKeyCheck::Member, _, _) => AuthzDecision::Allowed,
        (CallerKeyCheck::Listed, _, RaftReplicaFreshness::Stale) => AuthzDecision::Unavailable,
        (CallerKeyCheck::ListedMaybeStale, _, _) | (CallerKeyCheck::Listed, _, _) if keyless => {
            AuthzDecision::Allowed
        }
        // A key that a stale replica considers superseded may have been certified again since.
        (
            CallerKeyCheck::ListedMaybeStale,
            CallerKeyStatus::Unknown | CallerKeyStatus::Superseded,
            RaftReplicaFreshness::Stale,
        ) => AuthzDecision::Unavailable,
        (CallerKeyCheck::ListedMaybeStale | CallerKeyCheck::Listed, CallerKeyStatus::Superseded, _) => {
            AuthzDecision::Clone
        }
        (CallerKeyCheck::ListedMaybeStale | CallerKeyCheck::Listed, CallerKeyStatus::Listed, _) => {
            AuthzDecision::Allowed
        }
        (CallerKeyCheck::ListedMaybeStale | CallerKeyCheck::Listed, _, _) => AuthzDecision::Unlisted,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEYS: [CallerKeyStatus; 3] = [
        CallerKeyStatus::Listed,
        CallerKeyStatus::Unknown,
        CallerKeyStatus::Superseded,
    ];
    const AGES: [RaftReplicaFreshness; 2] = [RaftReplicaFreshness::Fresh, RaftReplicaFreshness::Stale];

    fn each(
        mut check: impl FnMut(Method, CallerClass, CallerKeyStatus, RaftReplicaFreshness, AuthzDecision),
    ) {
        for &method in Method::ALL {
            for caller in CallerClass::ALL {
                for key in KEYS {
                    for age in AGES {
                        check(method, caller, key, age, decide(method, caller, key, age));
                    }
                }
            }
        }
    }

    #[test]
    fn caller_without_permission_for_rpc_method_is_denied_even_with_valid_key() {
        each(|method, caller, key, age, got| {
            if !method.callers().contains(caller) {
                assert_eq!(
                    got,
                    AuthzDecision::Denied,
                    "{} {caller} {key:?} {age:?}",
                    method.path()
                );
            }
        });
    }

    #[test]
    fn caller_with_an_unregistered_key_is_denied_by_every_rpc_that_requires_registration() {
        each(|method, caller, key, age, got| {
            let listed = matches!(
                method.key_check(),
                CallerKeyCheck::Listed | CallerKeyCheck::ListedMaybeStale
            );
            if listed && caller != CallerClass::Local && key != CallerKeyStatus::Listed {
                assert_ne!(
                    got,
                    AuthzDecision::Allowed,
                    "{} {caller} {key:?} {age:?}",
                    method.path()
                );
            }
        });
    }

    #[test]
    fn manager_with_stale_state_does_not_use_its_list_of_node_keys_to_authorize_callers() {
        each(|method, caller, key, age, got| {
            let applies = method.callers().contains(caller) && method.key_check() == CallerKeyCheck::Listed;
            if applies && age == RaftReplicaFreshness::Stale {
                assert_eq!(
                    got,
                    AuthzDecision::Unavailable,
                    "{} {caller} {key:?}",
                    method.path()
                );
            }
        });
    }

    #[test]
    fn manager_reports_a_copied_node_key_only_if_its_state_is_up_to_date() {
        each(|method, caller, key, age, got| {
            let listed = matches!(
                method.key_check(),
                CallerKeyCheck::Listed | CallerKeyCheck::ListedMaybeStale
            );
            let applies = method.callers().contains(caller) && listed && caller != CallerClass::Local;
            let known = key == CallerKeyStatus::Superseded && age == RaftReplicaFreshness::Fresh;
            assert_eq!(
                got == AuthzDecision::Clone,
                applies && known,
                "{} {caller} {key:?}",
                method.path()
            );
        });
    }

    #[test]
    fn request_from_a_registered_key_with_a_permitted_role_is_allowed() {
        each(|method, caller, key, age, got| {
            let called_rightly = method.callers().contains(caller);
            let proven = key == CallerKeyStatus::Listed || caller == CallerClass::Local;
            if called_rightly && proven && age == RaftReplicaFreshness::Fresh {
                assert_eq!(got, AuthzDecision::Allowed, "{} {caller} {key:?}", method.path());
            }
        });
    }

    #[test]
    fn cluster_status_is_served_by_stale_replica() {
        let decide_stale = |caller, key| {
            decide(
                Method::ControlGetClusterStatus,
                caller,
                key,
                RaftReplicaFreshness::Stale,
            )
        };
        assert_eq!(
            decide_stale(CallerClass::User, CallerKeyStatus::Listed),
            AuthzDecision::Allowed
        );
        assert_eq!(
            decide_stale(CallerClass::User, CallerKeyStatus::Unknown),
            AuthzDecision::Unavailable
        );
        assert_eq!(
            decide_stale(CallerClass::Local, CallerKeyStatus::Unknown),
            AuthzDecision::Allowed
        );
    }
}
