//! Users, their login tokens and their removal. A login token is returned only once, when it is created. The state
//! stores only the hash of its secret.

mod issuer;
mod plan;
mod revocation;
#[cfg(test)]
mod rpc_tests;
#[cfg(test)]
mod tests;

use bulkhead_identity::enrollment::join_token::JoinTokenSecret;
use bulkhead_platform::environment::millis;
use bulkhead_proto::permission::Permission;
use bulkhead_proto::wire::{
    ChangeResponse, ClusterStatus, CreateLoginTokenRequest, CreateUserRequest, Kind, LoginTokenResponse,
    RemoveUserRequest, RemoveUserResponse, UpdateUserRequest, User, UserExpiry,
};
use bulkhead_proto::{Role, limits};
use bulkhead_raft::state::State;
use tonic::Status;

pub(crate) use self::issuer::{IssuingUser, LastingAccess};
pub(crate) use self::revocation::UserRevocation;
use crate::api::control::change::{MAX_PLAN_ATTEMPTS, PlannedTransaction, conflict_error, request_id};
use crate::api::control::nodes::join_tokens::token_text;
use crate::api::control::object::{StateObject as _, find};
use crate::api::control::{ControlService, ids};
use crate::auth::authz::Principal;
use crate::auth::users::{self, AuthenticateError};

/// Maximum number of transactions for revoking the users and tokens that a removed user created, if they do
/// not fit into one.
const MAX_REVOCATION_PASSES: usize = 64;
/// Maximum number of entries in the list of users, tokens and nodes that a removed user created, so that the
/// response stays within its size limit.
const MAX_LISTED_ISSUED: usize = 16_384;
/// Maximum number of users whose expiry the cluster status reports.
const MAX_EXPIRING_USERS: usize = 100;

impl ControlService {
    pub(crate) async fn add_user(
        &self,
        caller: &Principal,
        request: &CreateUserRequest,
    ) -> Result<LoginTokenResponse, Status> {
        self.issue_login_token(caller, &request.request_id, |state, issuer, secret| {
            let request = CreateUserRequest {
                user_id: ids::assign(state, &request.request_id, Kind::User)?,
                ..request.clone()
            };
            plan::create(state, issuer, &request, secret, self.now())
        })
        .await
    }

    pub(crate) async fn add_login_token(
        &self,
        caller: &Principal,
        request: &CreateLoginTokenRequest,
    ) -> Result<LoginTokenResponse, Status> {
        self.issue_login_token(caller, &request.request_id, |state, issuer, secret| {
            plan::create_login_token(state, issuer, request, secret, self.now())
        })
        .await
    }

    /// Generates the secret of a login token, commits the plan that stores its hash in a user, and returns
    /// the token.
    async fn issue_login_token(
        &self,
        caller: &Principal,
        request: &[u8],
        decide: impl Fn(&State, &IssuingUser<'_>, &JoinTokenSecret) -> Result<PlannedTransaction, Status>,
    ) -> Result<LoginTokenResponse, Status> {
        let client_request = request_id(request)?;
        for attempt in 0..MAX_PLAN_ATTEMPTS {
            let (state, secret) = (self.state(), self.new_token_secret()?);
            let plan = decide(&state, &IssuingUser::of(&state, caller, self.now())?, &secret)?;
            let id = plan.id.clone();
            let request = self.request_for_token(client_request, attempt, &plan)?;
            self.commit(caller, request, Kind::User, plan).await?;
            let state = self.state();
            let has_token = |user: &User| {
                let token = user
                    .login_tokens
                    .iter()
                    .find(|token| secret.matches(&token.secret_hash))?;
                Some((user.shown(), token.expires_at))
            };
            if let Some((user, expires_at)) = state.by_id::<User>(&id).and_then(has_token) {
                return Ok(LoginTokenResponse {
                    index: state.index(),
                    user: Some(user),
                    login_token: token_text(&state, Role::User, secret)?,
                    expires_at,
                });
            }
            // The plan had a conflict, or it was deduplicated against an earlier commit whose secret is lost.
        }
        Err(conflict_error("the user"))
    }

    pub(crate) async fn change_user(
        &self,
        caller: &Principal,
        request: &UpdateUserRequest,
    ) -> Result<ChangeResponse, Status> {
        let update = |state: &State| {
            plan::update(
                state,
                &IssuingUser::of(state, caller, self.now())?,
                request,
                self.now(),
            )
        };
        let decide = |state| std::future::ready(update(&state));
        self.plan_and_commit(caller, &request.request_id, Kind::User, decide)
            .await
    }

    /// Removes a user and revokes the access that it gave to others, normally in one transaction.
    pub(crate) async fn revoke_user(
        &self,
        caller: &Principal,
        request: &RemoveUserRequest,
    ) -> Result<RemoveUserResponse, Status> {
        let state = self.state();
        let user = find::<User>(&state, &request.selector)?;
        let revocation = UserRevocation::of(user, request.revoke_issued);
        let mut issued = revocation.list(&state);
        issued.truncate(MAX_LISTED_ISSUED);
        if request.dry_run {
            return Ok(RemoveUserResponse {
                index: state.index(),
                issued,
            });
        }
        let id = request_id(&request.request_id)?;
        if self
            .commit(caller, id, Kind::User, revocation.plan(&state))
            .await?
            .is_none()
        {
            // The user could cause such conflicts on purpose, so locking it out must not depend on other objects.
            let lockout = PlannedTransaction::about(&user.id).with(revocation::lock_out(user));
            self.commit(caller, self.own_request()?, Kind::User, lockout)
                .await?;
        }
        // Revoke what did not fit into the transaction, and what was issued while it was being committed.
        for _ in 0..MAX_REVOCATION_PASSES {
            let state = self.state();
            let rest = revocation.plan(&state);
            if rest.changes.is_empty() {
                return Ok(RemoveUserResponse {
                    index: state.index(),
                    issued,
                });
            }
            self.commit(caller, self.own_request()?, Kind::User, rest).await?;
        }
        Err(conflict_error("the access that the removed user issued"))
    }
}

/// Returns the calling user. Root on a manager's local socket is reported as an admin without an id.
pub(crate) fn current_user(state: &State, caller: &Principal) -> Result<User, Status> {
    let Some(certificate) = &caller.certificate else {
        return Ok(User {
            name: caller.access.name().to_owned(),
            bindings: caller.access.bindings().to_vec(),
            ..Default::default()
        });
    };
    let user = users::user_of(state, certificate);
    user.map(User::shown)
        .ok_or_else(|| AuthenticateError::Unknown.status())
}

/// Adds the expiry of the caller's credential to the cluster status. For an admin, also adds the users that expire
/// soon or expired recently.
pub(crate) fn with_expiries(
    status: ClusterStatus,
    state: &State,
    caller: &Principal,
    now_ms: i64,
) -> ClusterStatus {
    let expiry_of = |user: &User| UserExpiry {
        name: user.name.clone(),
        expires_at: user.expires_at,
    };
    let window_ms = millis(limits::USER_EXPIRY_WARNING).unsigned_abs();
    let is_near_expiry = |user: &&User| users::expiry(user).abs_diff(now_ms) <= window_ms;
    let mut expiring_users = Vec::new();
    if caller.access.allows(Permission::Admin, "") {
        expiring_users.extend(state.all::<User>().filter(is_near_expiry).map(expiry_of));
        expiring_users.sort_by_key(|user: &UserExpiry| user.expires_at);
        expiring_users.truncate(MAX_EXPIRING_USERS);
    }
    let certificate = caller.certificate.as_ref();
    ClusterStatus {
        caller: certificate
            .and_then(|certificate| users::limiting_user(state, certificate))
            .map(expiry_of),
        expiring_users,
        ..status
    }
}
