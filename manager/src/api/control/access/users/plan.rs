//! Plans the creation and the update of users and their login tokens.

use bulkhead_identity::enrollment::join_token::JoinTokenSecret;
use bulkhead_platform::environment::millis;
use bulkhead_proto::feature::GatedFeature;
use bulkhead_proto::wire::{
    CreateLoginTokenRequest, CreateUserRequest, LoginToken, RoleBinding, UpdateUserRequest, User, UserRole,
};
use bulkhead_proto::{Code, limits, selector};
use bulkhead_raft::state::State;
use data_encoding::HEXLOWER;
use tonic::Status;

use super::{IssuingUser, LastingAccess};
use crate::api::control::change::{PlannedTransaction, new_id};
use crate::api::control::check;
use crate::api::control::nodes::providers;
use crate::api::control::object::{StateObject as _, find};
use crate::auth::users::{self, expiry};
use crate::queries;

/// Plans the creation of a user with a first login token. A retry replaces that token, whose secret was lost with
/// the first response.
pub(super) fn create(
    state: &State,
    issuer: &IssuingUser<'_>,
    request: &CreateUserRequest,
    secret: &JoinTokenSecret,
    now_ms: i64,
) -> Result<PlannedTransaction, Status> {
    let id = new_id(&request.user_id)?;
    let token = new_login_token(issuer, &request.request_id, request.token_ttl_ms, secret, now_ms)?;
    let is_retry = |user: &&User| {
        user.login_tokens
            .iter()
            .any(|first| first.request_id == request.request_id)
    };
    if let Some(user) = state.by_id::<User>(&id).filter(is_retry) {
        return add_login_token(user, issuer, token, now_ms);
    }
    check::name(&request.name)?;
    if state.all::<User>().count() >= limits::MAX_USERS {
        let why = format!("a cluster can have at most {} users", limits::MAX_USERS);
        return Err(check::over_limit("users", &why));
    }
    if request.bindings.is_empty() {
        return Err(check::invalid("role", "a new user needs at least one role"));
    }
    let expiry = match request.ttl_ms {
        0 => issuer.expiry(),
        ttl_ms => now_ms.saturating_add_unsigned(ttl_ms),
    };
    issuer.check_expiry(&format!("user {} would expire later", request.name), expiry)?;
    let mut user = User {
        id: id.to_vec(),
        name: request.name.clone(),
        expires_at: stored_expiry(expiry),
        expiry_set_at: expiry_set_at(state, stored_expiry(expiry), now_ms),
        issued_by: issuer.issued_by()?,
        ..Default::default()
    };
    add_bindings(&mut user, &request.bindings)?;
    issuer.check_login_as(&user)?;
    let user = with_login_token(&user, token, now_ms)?;
    let plan = PlannedTransaction::about(&id).create(user);
    Ok(issuer.guard(plan.with_all(providers::suspend_groups_of(state, &request.name))))
}

/// Plans the creation of an additional login token for an existing user.
pub(super) fn create_login_token(
    state: &State,
    issuer: &IssuingUser<'_>,
    request: &CreateLoginTokenRequest,
    secret: &JoinTokenSecret,
    now_ms: i64,
) -> Result<PlannedTransaction, Status> {
    let user = find::<User>(state, &request.selector)?;
    let token = new_login_token(issuer, &request.request_id, request.ttl_ms, secret, now_ms)?;
    add_login_token(user, issuer, token, now_ms)
}

/// Plans a change of a user's role bindings, expiry or credentials. Any admin may reduce the user's access.
/// Only an admin that never expires may increase it.
pub(super) fn update(
    state: &State,
    issuer: &IssuingUser<'_>,
    request: &UpdateUserRequest,
    now_ms: i64,
) -> Result<PlannedTransaction, Status> {
    let old = find::<User>(state, &request.selector)?;
    if old.was_last_changed_by(&request.request_id) {
        return Ok(PlannedTransaction::done(old));
    }
    let mut new = old.clone();
    for binding in &request.binding_rm {
        let position = new.bindings.iter().position(|held| held == binding);
        let missing = || not_found(old, &format!("role binding '{:.200}'", binding.to_string()));
        new.bindings.remove(position.ok_or_else(missing)?);
    }
    add_bindings(&mut new, &request.binding_add)?;
    for key_id in &request.credential_rm {
        let is_named = |token: &LoginToken| token.derived_id() == *key_id;
        if old.login_tokens.iter().any(is_named) {
            new.login_tokens.retain(|token| !is_named(token));
            continue;
        }
        let position = new.credentials.iter().position(|held| held.key_id == *key_id);
        let missing = || {
            not_found(
                old,
                &format!("credential or login token {:.64}", HEXLOWER.encode(key_id)),
            )
        };
        new.credentials.remove(position.ok_or_else(missing)?);
        // An attacker with the credential may have used it to create a login token for the same user.
        new.login_tokens
            .retain(|token| token.issued_by.first() != Some(&old.id));
    }
    if let Some(audit_quota) = request.audit_quota {
        GatedFeature::UserAuditQuota.require(queries::feature_version(state))?;
        new.audit_quota = audit_quota;
    }
    new.expires_at = match request.ttl_ms {
        None => old.expires_at,
        Some(0) => 0,
        Some(ttl_ms) => stored_expiry(now_ms.saturating_add_unsigned(ttl_ms)),
    };
    if request.ttl_ms.is_some() {
        new.expiry_set_at = expiry_set_at(state, new.expires_at, now_ms);
    }
    if users::expiry_at(&new, now_ms) > users::expiry_at(old, now_ms)
        || !users::access(old).includes(&new.bindings)
    {
        issuer.check_permanent(LastingAccess::Promotion)?;
    }
    if old.expires_at == 0 && new.expires_at != 0 {
        check_has_issued_nothing(state, old)?;
    }
    Ok(issuer.guard(PlannedTransaction::change(old, new)))
}

/// Fails if another user has a credential or login token that came from `user`. It was meant to last, but would end
/// when `user` expires.
fn check_has_issued_nothing(state: &State, user: &User) -> Result<(), Status> {
    let depends_on_user = |other: &&User| {
        let mut chains = other.credentials.iter().map(|held| &held.issued_by);
        let mut token_chains = other.login_tokens.iter().map(|token| &token.issued_by);
        let has_user = |chain: &Vec<Vec<u8>>| chain.contains(&user.id);
        other.id != user.id && (chains.any(has_user) || token_chains.any(has_user))
    };
    let Some(other) = state.all::<User>().find(depends_on_user) else {
        return Ok(());
    };
    let name = &user.name;
    Err(Code::Unsafe.to_status(
        format!("user {name} cannot get an expiry: the credentials that it has issued, such as one of user {}, would expire with it", other.name),
        format!("when its access should end, run `bulkhead user rm {name}`, which keeps these credentials"),
    ))
}

fn add_bindings(user: &mut User, bindings: &[RoleBinding]) -> Result<(), Status> {
    for binding in bindings {
        let role = binding.role();
        if role == UserRole::Unspecified {
            return Err(check::invalid("role", "unknown role"));
        }
        if !binding.stack.is_empty() {
            selector::validate_name(&binding.stack).map_err(|error| check::bad_name(&error))?;
            if !role.binds_to_stacks() {
                let why =
                    format!("the role {role} applies to the whole cluster and cannot be limited to a stack");
                return Err(check::invalid("stack", &why));
            }
        }
        if !user.bindings.contains(binding) {
            user.bindings.push(binding.clone());
        }
        if user.bindings.len() > limits::MAX_ROLE_BINDINGS {
            let why = format!(
                "a user can have at most {} role bindings",
                limits::MAX_ROLE_BINDINGS
            );
            return Err(check::over_limit("role", &why));
        }
    }
    Ok(())
}

fn new_login_token(
    issuer: &IssuingUser<'_>,
    request_id: &[u8],
    ttl_ms: u64,
    secret: &JoinTokenSecret,
    now_ms: i64,
) -> Result<LoginToken, Status> {
    let ttl_ms = match ttl_ms {
        0 => millis(limits::LOGIN_TOKEN_VALIDITY),
        requested => i64::try_from(requested).unwrap_or(i64::MAX),
    };
    if ttl_ms > millis(limits::LOGIN_TOKEN_VALIDITY_MAX) {
        let days = limits::LOGIN_TOKEN_VALIDITY_MAX.as_secs() / 86_400;
        return Err(check::over_limit(
            "ttl",
            &format!("a login token can be valid for at most {days} days"),
        ));
    }
    Ok(LoginToken {
        id: Vec::new(),
        bootstrap: false,
        secret_hash: secret.hash().to_vec(),
        expires_at: now_ms.saturating_add(ttl_ms),
        issued_by: issuer.issued_by()?,
        request_id: request_id.to_vec(),
    })
}

/// Plans to add a login token to an existing user. The calling admin could log in with the token itself, so
/// the user must not expire later than that admin.
fn add_login_token(
    user: &User,
    issuer: &IssuingUser<'_>,
    token: LoginToken,
    now_ms: i64,
) -> Result<PlannedTransaction, Status> {
    issuer.check_expiry(&format!("user {} expires later", user.name), expiry(user))?;
    issuer.check_login_as(user)?;
    users::check_not_expired(user, now_ms).map_err(|error| error.status())?;
    Ok(issuer.guard(PlannedTransaction::change(
        user,
        with_login_token(user, token, now_ms)?,
    )))
}

/// Returns a copy of the user with the login token `token` added. Expired tokens, and any token from an
/// earlier attempt of the same request, are removed.
fn with_login_token(user: &User, mut token: LoginToken, now_ms: i64) -> Result<User, Status> {
    let mut user = user.clone();
    user.login_tokens
        .retain(|other| other.expires_at > now_ms && other.request_id != token.request_id);
    if user.credentials.len() + user.login_tokens.len() >= limits::MAX_USER_CREDENTIALS {
        let (name, limit) = (&user.name, limits::MAX_USER_CREDENTIALS);
        return Err(Code::OverLimit.to_status(
            format!("user {name} has {limit} credentials and unused login tokens, which is the limit"),
            format!("revoke a credential with `bulkhead user update {name} --credential-rm ID`"),
        ));
    }
    token.expires_at = token.expires_at.min(expiry(&user));
    user.login_tokens.push(token);
    Ok(user)
}

/// Converts an expiry time from [`expiry`], where `i64::MAX` means never, to the value stored in
/// `User.expires_at`.
fn stored_expiry(expiry: i64) -> i64 {
    if expiry == i64::MAX { 0 } else { expiry }
}

/// Returns the value of `User.expiry_set_at` for the new value `expires_at`.
fn expiry_set_at(state: &State, expires_at: i64, now_ms: i64) -> i64 {
    let is_stored = GatedFeature::ClockSteps.is_enabled(queries::feature_version(state));
    if is_stored && expires_at != 0 { now_ms } else { 0 }
}

fn not_found(user: &User, what: &str) -> Status {
    Code::NotFound.to_status(
        format!("user {} has no {what}", user.name),
        format!(
            "`bulkhead user inspect {}` lists its role bindings and credentials",
            user.name
        ),
    )
}
