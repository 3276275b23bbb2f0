//! Finds and revokes the access that a user has issued.
//!
//! Each user, credential, token and node records its whole chain of issuers. A user that is removed in the middle
//! of a chain therefore does not hide what was issued through it.

use bulkhead_proto::wire::{Change, IssuedAccess, IssuedKind, User};
use bulkhead_proto::{Role, limits};
use bulkhead_raft::state::{State, delete, replace};
use prost::Message as _;

use crate::api::control::change::PlannedTransaction;

/// Maximum size of the changes in one transaction that revokes a user's access. The rest of the transaction
/// size limit is reserved for preconditions.
const MAX_PLAN_BYTES: usize = limits::MAX_TRANSACTION_BYTES / 2;

/// The extent to which removing a user also revokes the users and tokens that it created.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RevocationScope {
    /// Revoke only the unused tokens that the removed user created itself.
    OwnTokens,
    /// Revoke all credentials and tokens that came from the removed user, which would have ended at its expiry.
    Credentials,
    /// Revoke all users, credentials and tokens that the removed user created, directly or through other
    /// users.
    Everything,
}

/// The removal of a user, together with the revocation of the access that it gave to others.
#[derive(Debug, Clone, Copy)]
pub(crate) struct UserRevocation<'a> {
    pub(super) user_id: &'a [u8],
    pub(super) scope: RevocationScope,
}

/// Returns the change that ends a user's own access before the rest is revoked. A user that expires is not deleted yet,
/// because the credentials that came from it would lose their expiry.
pub(super) fn lock_out(user: &User) -> Change {
    match user.expires_at {
        0 => delete(user),
        _ => replace(User {
            expires_at: 1,
            ..user.clone()
        }),
    }
}

impl<'a> UserRevocation<'a> {
    /// Returns the removal of `user`. With `revoke_issued`, it includes the users that came from it.
    pub(crate) fn of(user: &'a User, revoke_issued: bool) -> Self {
        let scope = match (revoke_issued, user.expires_at) {
            (true, _) => RevocationScope::Everything,
            (false, 0) => RevocationScope::OwnTokens,
            (false, _) => RevocationScope::Credentials,
        };
        Self {
            user_id: &user.id,
            scope,
        }
    }

    /// Returns the users, credentials, tokens and nodes that got their access from the removed user, and
    /// whether each is revoked.
    pub(crate) fn list(self, state: &State) -> Vec<IssuedAccess> {
        let mut issued = Vec::new();
        let mut add = |kind: IssuedKind, id: &[u8], name: &str, issued_by: &[Vec<u8>]| {
            if self.is_issuer(state, issued_by) {
                issued.push(IssuedAccess {
                    kind: kind.into(),
                    id: id.to_vec(),
                    name: name.to_owned(),
                    revoked: self.revokes(state, kind, issued_by),
                });
            }
        };
        for user in state.all::<User>().filter(|user| user.id != self.user_id) {
            add(IssuedKind::User, &user.id, &user.name, &user.issued_by);
            // The entry of a user stands for its credentials too, unless they are revoked without it.
            let is_covered =
                self.scope != RevocationScope::Credentials && self.is_issuer(state, &user.issued_by);
            for credential in user.credentials.iter().filter(|_| !is_covered) {
                add(
                    IssuedKind::Credential,
                    &credential.key_id,
                    &user.name,
                    &credential.issued_by,
                );
            }
            for token in &user.login_tokens {
                add(IssuedKind::LoginToken, &user.id, &user.name, &token.issued_by);
            }
        }
        for token in state.join_tokens() {
            let role = Role::from_wire(token.role()).map_or("", Role::as_str);
            add(IssuedKind::JoinToken, &token.id, role, &token.issued_by);
        }
        for node in state.nodes() {
            add(IssuedKind::Node, &node.id, &node.name, &node.issued_by);
        }
        issued
    }

    /// Plans the removal of the user, and as many revocations as fit into the same transaction. The plan is empty
    /// once nothing is left to revoke.
    pub(crate) fn plan(self, state: &State) -> PlannedTransaction {
        let others = state.all::<User>().filter(|user| user.id != self.user_id);
        let join_tokens = state.join_tokens();
        let join_tokens =
            join_tokens.filter(|token| self.revokes(state, IssuedKind::JoinToken, &token.issued_by));
        let changes = others
            .filter_map(|user| self.revoke_from(state, user))
            .chain(join_tokens.map(|token| (delete(token), None)));
        let mut plan = PlannedTransaction::about(self.user_id);
        let (mut bytes, mut is_complete) = (0, true);
        for (change, read) in changes {
            bytes += change.encoded_len();
            if bytes > MAX_PLAN_BYTES || plan.changes.len() == limits::MAX_CHANGES - 1 {
                is_complete = false;
                break;
            }
            plan = read
                .into_iter()
                .fold(plan.with(change), PlannedTransaction::unless_changed);
        }
        match state.by_id::<User>(self.user_id) {
            Some(user) if is_complete => plan.delete(user),
            Some(user) => plan.with(lock_out(user)),
            None => plan,
        }
    }

    /// Returns the change that removes another user, or some of its credentials and tokens, because they came
    /// from the removed user. Also returns the object that must be unchanged when the change is committed.
    fn revoke_from<'u>(self, state: &State, user: &'u User) -> Option<(Change, Option<&'u User>)> {
        if self.revokes(state, IssuedKind::User, &user.issued_by) {
            return Some((delete(user), None));
        }
        let mut new = user.clone();
        new.credentials
            .retain(|held| !self.revokes(state, IssuedKind::Credential, &held.issued_by));
        new.login_tokens
            .retain(|token| !self.revokes(state, IssuedKind::LoginToken, &token.issued_by));
        (new != *user).then(|| (replace(new), Some(user)))
    }

    fn is_in(self, issued_by: &[Vec<u8>]) -> bool {
        issued_by.iter().any(|id| id == self.user_id)
    }

    /// Returns whether the removed user is in the chain, or has created a user in it. A chain omits a creator that
    /// expires.
    fn is_issuer(self, state: &State, issued_by: &[Vec<u8>]) -> bool {
        let mut issuers = issued_by.iter().filter_map(|id| state.by_id::<User>(id));
        self.is_in(issued_by) || issuers.any(|issuer| self.is_in(&issuer.issued_by))
    }

    fn revokes(self, state: &State, kind: IssuedKind, issued_by: &[Vec<u8>]) -> bool {
        match (kind, self.scope) {
            // Removing a node stops its tasks or shrinks the quorum, so an admin decides about each one.
            (IssuedKind::Node | IssuedKind::Unspecified, _)
            | (IssuedKind::User, RevocationScope::OwnTokens | RevocationScope::Credentials)
            | (IssuedKind::Credential, RevocationScope::OwnTokens) => false,
            (IssuedKind::LoginToken | IssuedKind::JoinToken, RevocationScope::OwnTokens) => {
                issued_by.first().is_some_and(|id| id == self.user_id)
            }
            (
                IssuedKind::Credential | IssuedKind::LoginToken | IssuedKind::JoinToken,
                RevocationScope::Credentials,
            ) => self.is_in(issued_by),
            (
                IssuedKind::User | IssuedKind::Credential | IssuedKind::LoginToken | IssuedKind::JoinToken,
                RevocationScope::Everything,
            ) => self.is_issuer(state, issued_by),
        }
    }
}
