//! Warns if a revocation leaves the cluster without an administrator who can connect.

use bulkhead_proto::permission::{Permission, UserAccess};
use bulkhead_proto::wire::User;

use crate::app::CliInvocation;
use crate::output::text;

/// Prints a warning if the last administrator is revoked. `is_revoked` takes a user ID or the key ID of a credential.
pub(super) fn warn(app: &mut CliInvocation<'_>, users: &[User], is_revoked: impl Fn(&[u8]) -> bool) {
    if revokes_last_admin(users, is_revoked, text::now_ms()) {
        app.print_stderr(
            "warning: this leaves no administrator; root on a manager can add one with 'bulkhead user create NAME --role admin'",
        );
    }
}

fn revokes_last_admin(users: &[User], is_revoked: impl Fn(&[u8]) -> bool, now_ms: i64) -> bool {
    let is_active_admin = |user: &&User| {
        let is_expired = user.expires_at != 0 && user.expires_at <= now_ms;
        !is_expired && UserAccess::new(&user.name, &user.bindings).allows(Permission::Admin, "")
    };
    let mut credentials = users
        .iter()
        .filter(is_active_admin)
        .flat_map(|user| user.credentials.iter().map(move |credential| (user, credential)))
        .peekable();
    credentials.peek().is_some()
        && credentials.all(|(user, credential)| is_revoked(&user.id) || is_revoked(&credential.key_id))
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::{RoleBinding, UserCredential, UserRole};

    use super::*;

    #[test]
    fn revocation_is_a_lockout_only_if_no_unexpired_admin_keeps_a_credential() {
        let user = |id: u8, role, expires_at| User {
            id: vec![id],
            bindings: vec![RoleBinding::new(role, "")],
            credentials: vec![UserCredential {
                key_id: vec![id + 10],
                ..Default::default()
            }],
            expires_at,
            ..Default::default()
        };
        let users = [
            user(1, UserRole::Admin, 0),
            user(2, UserRole::Admin, 200),
            user(3, UserRole::Deployer, 0),
        ];
        for (revoked, now_ms, is_lockout) in [
            (vec![1], 100, false),
            (vec![1], 200, true),
            (vec![1, 2], 100, true),
            (vec![1, 12], 100, true),
            (vec![3], 200, false),
        ] {
            let is_revoked = |id: &[u8]| revoked.contains(&id[0]);
            assert_eq!(
                revokes_last_admin(&users, is_revoked, now_ms),
                is_lockout,
                "{revoked:?} at {now_ms}"
            );
        }
        assert!(!revokes_last_admin(&users[2..], |_| true, 100));
    }
}
