//! Authorization of RPCs: the decision ([`decide`](decide())), and the layer that applies it before any
//! service sees a request.

mod call_limiter;
mod decide;
mod guard;
mod layer;
mod listing;
mod request_size;
#[cfg(test)]
mod tests;

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use bulkhead_identity::{Certificate, CertificateSubject, PeerIdentity};
use bulkhead_proto::permission::UserAccess;
use bulkhead_proto::wire::Precondition;
use bulkhead_proto::{CallerClass, Code, KeyId, Role};
use bulkhead_raft::state::{State, unchanged};
use tonic::Status;

use super::users;

pub(crate) use call_limiter::RpcRateLimiter;
pub use decide::{AuthzDecision, CallerKeyStatus, RaftReplicaFreshness, decide};
pub(crate) use layer::{AuthzLayer, RpcAuthorizer};
pub use listing::KeyRegistry;

/// The identity of an RPC's caller. The authorization layer adds it to the extensions of each authorized
/// request.
#[derive(Debug, Clone)]
pub struct Principal {
    /// The kind of caller, such as user, worker or manager.
    pub caller: CallerClass,
    /// The certificate with which the caller authenticated; `None` for local and anonymous callers.
    pub certificate: Option<Arc<Certificate>>,
    /// The name used in logs: `user/<id>`, `worker/<id>`, `manager/<id>`, `local/<uid>` or `anonymous`.
    pub actor: String,
    /// The caller's permissions in the control API. A node has none.
    pub access: UserAccess,
    /// The source address; `None` on the local socket.
    pub address: Option<SocketAddr>,
    /// The time when the caller connected, in milliseconds since 1970 by this manager's clock.
    pub opened_ms: i64,
}

impl Principal {
    fn new(peer: &PeerIdentity, address: Option<SocketAddr>, opened_ms: i64) -> Self {
        let (caller, certificate, actor) = match peer {
            PeerIdentity::Anonymous => (CallerClass::Anonymous, None, "anonymous".to_owned()),
            PeerIdentity::Local { uid } => (CallerClass::Local, None, format!("local/{uid}")),
            PeerIdentity::Node(certificate) => {
                let CertificateSubject { role, node, .. } = certificate.subject();
                let caller = match role {
                    Role::Manager => CallerClass::Manager,
                    Role::Worker => CallerClass::Worker,
                    Role::User => CallerClass::User,
                    Role::Standby => CallerClass::Standby,
                };
                (caller, Some(certificate.clone()), format!("{role}/{node}"))
            }
        };
        // The layer looks up a user's role bindings after it has checked the key.
        let access = match peer {
            PeerIdentity::Local { .. } => UserAccess::admin(&actor),
            PeerIdentity::Anonymous | PeerIdentity::Node(_) => UserAccess::default(),
        };
        Self {
            caller,
            certificate,
            actor,
            access,
            address,
            opened_ms,
        }
    }

    /// Returns the source IP address.
    pub fn ip(&self) -> Option<IpAddr> {
        self.address.map(|address| address.ip())
    }

    /// Returns the principal of a request.
    ///
    /// # Errors
    /// Fails if the request has none. It then bypassed authorization and must not be served.
    pub fn of<T>(request: &tonic::Request<T>) -> Result<Self, Status> {
        let found = request.extensions().get::<Self>().cloned();
        found.ok_or_else(|| {
            tracing::error!("a request bypassed the authorization layer");
            Code::Internal.to_status("this request was not authorized", "see this manager's log")
        })
    }

    /// Checks that a user is still authenticated in `state`, and still has the permissions with which its request was
    /// authorized. Returns the precondition that keeps this true until a transaction is applied. Other callers always pass.
    pub(crate) fn check_user_access(
        &self,
        state: &State,
        now_ms: i64,
    ) -> Result<Option<Precondition>, Status> {
        if self.caller != CallerClass::User {
            return Ok(None);
        }
        let (subject, key) = self.node_and_key()?;
        let (user, _) =
            users::authenticate(state, subject.node, key, now_ms).map_err(|error| error.status())?;
        if users::access(user).includes(self.access.bindings()) {
            Ok(Some(unchanged(user)))
        } else {
            Err(binding_removed_error(&self.access))
        }
    }

    /// Returns the calling node and the key with which it authenticated.
    ///
    /// # Errors
    /// Fails if the caller has no certificate.
    pub fn node_and_key(&self) -> Result<(CertificateSubject, KeyId), Status> {
        let certificate = self.certificate.as_ref().ok_or_else(|| denied(self.caller))?;
        Ok((certificate.subject(), certificate.key_id()))
    }
}

/// Returns the error for a caller whose certificate is from a root CA that a rotation has retired. The caller
/// should retry with a newer certificate.
pub(crate) fn root_rotated_error() -> Status {
    Code::NotReady.to_status(
        "the root CA that issued this connection's certificate was rotated out",
        "reconnect with the latest certificate",
    )
}

/// Returns the error for a call during which its user lost a role binding.
fn binding_removed_error(access: &UserAccess) -> Status {
    Code::Denied.to_status(
        format!(
            "a role binding of user {} was removed while this call was running",
            access.name()
        ),
        "run the command again; `bulkhead user can-i` shows what is still allowed",
    )
}

/// Returns the error for a call during which this manager lost contact with the Raft quorum. The request may
/// or may not have taken effect.
pub(crate) fn lost_contact_error() -> Status {
    Code::OutcomeUnknown.to_status(
        "this manager lost contact with the cluster while handling this request",
        "try another manager; `bulkhead status` shows which managers are up",
    )
}

/// Returns the error that replaces a response if the caller lost its authorization during the call. The
/// request may have taken effect.
pub(crate) fn response_withheld_error(reason: &Status) -> Status {
    Code::OutcomeUnknown.to_status(
        reason.message(),
        "reconnect, then retry with the same request id or check whether the change was made",
    )
}

/// Returns the error for a stale Raft replica. The request had no effect, and clients retry it on another manager.
pub(crate) fn stale_replica_error() -> Status {
    Code::NoQuorum.to_status(
        "this manager's state may be out of date: it has no contact with a leader that has a quorum",
        "try again in a moment; if this repeats, check that a majority of the managers runs and is connected",
    )
}

/// Returns the error for a Raft replica that has not caught up, although the leader responds. The request had no effect.
fn lagging_replica_error() -> Status {
    Code::NoQuorum.to_status(
        "this manager's state may be out of date: it has not caught up with the leader in time",
        "try again in a moment; if this repeats, check this manager's load, disk and network",
    )
}

/// Returns the error for a caller that has exceeded its rate limit for a method. The request had no effect.
fn over_budget_error(path: &str) -> Status {
    Code::Busy.to_status(
        format!("this client has sent too many requests to {path}, or has too many of them open"),
        "wait, and try again with fewer concurrent requests",
    )
}

pub(crate) fn denied(caller: CallerClass) -> Status {
    Code::Denied.to_status(
        format!("{caller} callers may not call this method"),
        "use a user's context; see `bulkhead context ls`",
    )
}

/// Returns the error for a caller whose key is not in the cluster state. Either the caller's node was removed
/// or quarantined, or the key was issued before the cluster was restored.
pub(crate) fn unlisted_key_error(caller: CallerClass) -> Status {
    Code::UnknownCaller.to_status(
        format!(
            "the key of this {caller} is not registered in the cluster: it was removed, or it never joined"
        ),
        "use a context whose certificate the cluster lists (`bulkhead context ls`); a node must rejoin \
         with a join token",
    )
}
