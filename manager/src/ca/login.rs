//! Decides, without I/O, whether a login token is valid and for which user it registers a key.
//!
//! A login uses up its token. The exception is the bootstrap token of `cluster up`: nobody could issue another one
//! if the client were interrupted before it had stored its key. A further login with it replaces the credential.

use bulkhead_identity::enrollment::join_token::JoinTokenSecret;
use bulkhead_identity::user::bootstrap_proof;
use bulkhead_proto::permission::Permission;
use bulkhead_proto::wire::{Cluster, User, UserCredential};
use bulkhead_proto::{Code, KeyId};
use bulkhead_raft::state::State;
use tonic::Status;

use super::trust;
use crate::auth::users::{self, AuthenticateError};
use crate::plan::AtomicChangeSet;
use crate::wall_clock::Lifetime;

/// The reason why a login is denied.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum LoginError {
    /// No login token has this secret. The error does not reveal whether such a token ever existed.
    #[error("unknown login token: it is mistyped, was revoked, or has expired")]
    Unknown,
    /// The login token has already been used to register a different key.
    #[error("the login token has already been used")]
    Used,
    /// The login token has expired.
    #[error("the login token has expired")]
    Expired,
    /// The login token was created by a clock that was far ahead of this manager's.
    #[error("the login token was created at a time that is in the future by the manager's clock")]
    InTheFuture,
    /// The user that the login token was created for has expired.
    #[error(transparent)]
    User(#[from] AuthenticateError),
}

impl LoginError {
    /// Converts the error to a gRPC status with its stable code and a hint.
    pub(crate) fn status(&self) -> Status {
        let hint = match self {
            Self::User(error) => return error.status(),
            Self::Unknown | Self::Expired | Self::InTheFuture => {
                "an administrator can create a new login token with `bulkhead user token NAME`"
            }
            Self::Used => {
                "if you did not use it, tell an administrator: `bulkhead user inspect NAME` shows the credential \
                 that it registered. `bulkhead user token NAME` creates a new login token"
            }
        };
        Code::LoginTokenRejected.to_status(self.to_string(), hint)
    }
}

/// Returns the user that the login token with this secret was created for, whether or not the token was used.
pub(crate) fn find_user<'a>(state: &'a State, secret: &JoinTokenSecret) -> Result<&'a User, LoginError> {
    // The comparisons need not take constant time, because a part of a hash does not help to guess a secret.
    let hash = secret.hash();
    let has_token = |user: &&User| {
        user.login_tokens.iter().any(|token| token.secret_hash == hash)
            || user
                .credentials
                .iter()
                .any(|credential| credential.login_token_hash == hash)
    };
    state.all::<User>().find(has_token).ok_or(LoginError::Unknown)
}

/// Decides whether the login token may register `key`. Returns the token's user and the changes to commit, or no
/// changes if the token has already registered this key.
///
/// # Errors
/// See [`LoginError`].
pub(crate) fn plan<'a>(
    state: &'a State,
    secret: &JoinTokenSecret,
    key: KeyId,
    now_ms: i64,
) -> Result<(&'a User, Option<AtomicChangeSet>), LoginError> {
    let user = find_user(state, secret)?;
    users::check_not_expired(user, now_ms)?;
    let hash = secret.hash();
    let is_retry =
        |listed: &UserCredential| listed.login_token_hash == hash && listed.key_id == key.as_bytes();
    if user.credentials.iter().any(is_retry) {
        return Ok((user, None));
    }
    let token = user.login_tokens.iter().find(|token| token.secret_hash == hash);
    let token = token.ok_or(LoginError::Used)?;
    if now_ms >= token.expires_at {
        return Err(LoginError::Expired);
    }
    if Lifetime::of_login_token(token).is_in_the_future(now_ms) {
        return Err(LoginError::InTheFuture);
    }
    if !users::is_issuer_still_allowed(state, &token.issued_by, Permission::Admin, now_ms) {
        return Err(LoginError::Unknown);
    }
    // The user must be unchanged at the commit, so only one of several concurrent logins uses the token.
    let step = AtomicChangeSet::editing(user, |user| {
        user.login_tokens
            .retain(|other| other.bootstrap || other.secret_hash != hash);
        user.credentials
            .retain(|listed| listed.key_id != key.as_bytes() && listed.login_token_hash != hash);
        user.credentials.push(UserCredential {
            key_id: key.to_wire(),
            created_at: now_ms,
            issued_by: token.issued_by.clone(),
            login_token_hash: hash.to_vec(),
        });
    });
    Ok((user, Some(step)))
}

/// Returns the proof with which the holder of the bootstrap token verifies the root CAs, or no bytes if the cluster has
/// no valid bootstrap token.
pub(crate) fn prove_roots(state: &State, cluster: &Cluster, now_ms: i64) -> Vec<u8> {
    let mut tokens = state.all::<User>().flat_map(|user| &user.login_tokens);
    let token = tokens.find(|token| token.bootstrap && Lifetime::of_login_token(token).contains(now_ms));
    token.map_or_else(Vec::new, |token| {
        bootstrap_proof(&token.secret_hash, &cluster.id, &trust::roots(cluster))
    })
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::LoginToken;
    use bulkhead_raft::state::create;
    use zeroize::Zeroizing;

    use super::*;
    use crate::testing::{commit, state};

    fn secret(byte: u8) -> JoinTokenSecret {
        JoinTokenSecret::new(Zeroizing::new([byte; 16]))
    }

    /// Returns a cluster state with a user that expires at the time 2,000, and a login token for it that
    /// expires at 1,000.
    fn state_with_token(issued_by: Vec<Vec<u8>>) -> State {
        state([create(User {
            id: vec![1; 16],
            name: "ci".into(),
            expires_at: 2_000,
            login_tokens: vec![LoginToken {
                secret_hash: secret(1).hash().to_vec(),
                expires_at: 1_000,
                issued_by,
                ..Default::default()
            }],
            ..Default::default()
        })])
    }

    fn log_in(state: &State, token: u8, key: u8, now_ms: i64) -> Result<Option<AtomicChangeSet>, LoginError> {
        plan(state, &secret(token), KeyId::from_bytes([key; 32]), now_ms).map(|(_, step)| step)
    }

    #[test]
    fn login_token_registers_one_key_and_only_that_key_can_repeat_the_login() {
        let mut state = state_with_token(Vec::new());
        let step = log_in(&state, 1, 7, 0)
            .expect("allowed")
            .expect("a new credential");
        assert_eq!(step.preconditions.len(), 1);
        commit(&mut state, step.changes);
        assert_eq!(log_in(&state, 1, 7, 0), Ok(None));
        assert_eq!(log_in(&state, 1, 8, 0), Err(LoginError::Used));
    }

    #[test]
    fn second_login_with_the_bootstrap_token_replaces_the_credential_until_the_token_expires() {
        let mut state = state_with_token(Vec::new());
        let user = state.named::<User>("ci").expect("created");
        let step = AtomicChangeSet::editing(user, |user| user.login_tokens[0].bootstrap = true);
        assert!(prove_roots(&state, &Cluster::default(), 0).is_empty());
        commit(&mut state, step.changes);
        for key in [7, 8] {
            let step = log_in(&state, 1, key, 0).expect("allowed");
            commit(&mut state, step.expect("a new credential").changes);
            let credentials = &state.named::<User>("ci").expect("created").credentials;
            assert!(matches!(&credentials[..], [only] if only.key_id == [key; 32]));
        }
        assert_eq!(log_in(&state, 1, 9, 1_000), Err(LoginError::Expired));
        assert!(!prove_roots(&state, &Cluster::default(), 999).is_empty());
        assert!(prove_roots(&state, &Cluster::default(), 1_000).is_empty());
    }

    #[test]
    fn login_is_denied_if_the_token_is_unknown_or_expired_or_its_issuer_was_removed() {
        let state = state_with_token(Vec::new());
        assert_eq!(log_in(&state, 2, 7, 0), Err(LoginError::Unknown));
        assert_eq!(log_in(&state, 1, 7, 1_000), Err(LoginError::Expired));
        assert_eq!(
            log_in(&state, 1, 7, 2_000),
            Err(AuthenticateError::Expired("ci".into()).into())
        );
        let orphaned = state_with_token(vec![vec![9; 16]]);
        assert_eq!(log_in(&orphaned, 1, 7, 0), Err(LoginError::Unknown));
    }

    #[test]
    fn login_token_from_a_clock_that_was_years_ahead_is_rejected() {
        let years_earlier = -700 * 86_400_000;
        let state = state([create(User {
            id: vec![1; 16],
            name: "ci".into(),
            login_tokens: vec![LoginToken {
                secret_hash: secret(1).hash().to_vec(),
                expires_at: 1_000,
                ..Default::default()
            }],
            ..Default::default()
        })]);
        assert_eq!(log_in(&state, 1, 1, years_earlier), Err(LoginError::InTheFuture));
        assert!(log_in(&state, 1, 1, 0).is_ok());
    }
}
