//! Ensures that an admin cannot create a user or token with more permissions or a longer lifetime than its
//! own.

use bulkhead_proto::permission::Permission;
use bulkhead_proto::wire::{User, UserCredential};
use bulkhead_proto::{CallerClass, Code, limits};
use bulkhead_raft::state::State;
use tonic::Status;

use crate::api::control::change::PlannedTransaction;
use crate::auth::authz::Principal;
use crate::auth::users;

/// An admin that creates a user, a login token or a join token, or extends a user's expiry. An admin has
/// every permission, so only the lifetime of the new access needs checking. The default value stands for root
/// on a manager's local socket.
#[derive(Debug, Default)]
pub(crate) struct IssuingUser<'a> {
    /// The calling user, or `None` on the local socket.
    user: Option<&'a User>,
    /// The ids of the calling user and of all users from which it got its access.
    chain: Vec<Vec<u8>>,
}

impl<'a> IssuingUser<'a> {
    /// Looks up the caller in `state`, which may be newer than the state that authorized the request.
    ///
    /// # Errors
    /// Fails if the caller is no longer an admin.
    pub(crate) fn of(state: &'a State, caller: &Principal, now_ms: i64) -> Result<Self, Status> {
        if caller.caller == CallerClass::Local {
            return Ok(Self::default());
        }
        let (user, credential) = authenticate(state, caller, now_ms)?;
        Self::of_user(user, &credential.issued_by)
    }

    /// Looks up a provider, which issues the join tokens of its instances.
    ///
    /// # Errors
    /// Fails if the caller is not a user, or no longer has the permission.
    pub(crate) fn of_provider(state: &'a State, caller: &Principal, now_ms: i64) -> Result<Self, Status> {
        let (user, credential) = authenticate(state, caller, now_ms)?;
        users::access(user).require(Permission::Provision, "")?;
        Ok(Self::new(user, &credential.issued_by))
    }

    /// Returns `user` as the creator of new users and tokens. `credential_issuers` lists the users from which
    /// its current credential came.
    pub(crate) fn of_user(user: &'a User, credential_issuers: &[Vec<u8>]) -> Result<Self, Status> {
        users::access(user).require(Permission::Admin, "")?;
        Ok(Self::new(user, credential_issuers))
    }

    fn new(user: &'a User, credential_issuers: &[Vec<u8>]) -> Self {
        let mut chain = vec![user.id.clone()];
        for id in credential_issuers.iter().chain(&user.issued_by) {
            if !chain.contains(id) {
                chain.push(id.clone());
            }
        }
        Self {
            user: Some(user),
            chain,
        }
    }

    /// Returns the calling user, or `None` on the local socket.
    pub(crate) fn user(&self) -> Option<&'a User> {
        self.user
    }

    /// Returns the chain of user ids to store as `issued_by` in a user or token that this caller creates.
    pub(crate) fn issued_by(&self) -> Result<Vec<Vec<u8>>, Status> {
        if self.chain.len() > limits::MAX_ISSUERS {
            return Err(Code::OverLimit.to_status(
                format!(
                    "you cannot create users or tokens: your own access came through a chain of {} users, which is the limit",
                    limits::MAX_ISSUERS
                ),
                "run this command as root on a manager",
            ));
        }
        Ok(self.chain.clone())
    }

    /// Returns the time at which the caller expires, or `i64::MAX` if it never does.
    pub(crate) fn expiry(&self) -> i64 {
        self.user.map_or(i64::MAX, users::expiry)
    }

    /// Checks that a new user or token, which lasts until `expiry`, does not outlive the calling user. `what`
    /// is used in the error message.
    pub(crate) fn check_expiry(&self, what: &str, expiry: i64) -> Result<(), Status> {
        match self.user {
            Some(user) if expiry > users::expiry(user) => Err(Code::OutlivesIssuer.to_status(
                format!("user {} cannot issue access that lasts longer than its own: {what}", user.name),
                format!(
                    "ask an administrator who expires later, or run this command as root on a manager; if the command \
                     has --expires, you can also choose a time before your own expiry (`bulkhead user inspect {}`)",
                    user.name
                ),
            )),
            Some(_) | None => Ok(()),
        }
    }

    /// Adds a precondition that the calling user is unchanged, so that a concurrently removed user cannot
    /// create users or tokens.
    pub(crate) fn guard(&self, plan: PlannedTransaction) -> PlannedTransaction {
        self.user
            .into_iter()
            .fold(plan, PlannedTransaction::unless_changed)
    }
}

fn authenticate<'a>(
    state: &'a State,
    caller: &Principal,
    now_ms: i64,
) -> Result<(&'a User, &'a UserCredential), Status> {
    let (subject, key) = caller.node_and_key()?;
    users::authenticate(state, subject.node, key, now_ms).map_err(|error| error.status())
}
