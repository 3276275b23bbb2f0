//! Says what a root CA rotation would do to each node, user, join token and backup.

use bulkhead_identity::x509::bundle::RootCertificate;
use bulkhead_proto::describe::{self, relative_time};
use bulkhead_proto::wire::{Cluster, JoinToken, Node, NodeStatus, RotationEffect, RotationPreview, User};
use bulkhead_raft::state::State;

use super::rotation::{NewRootCa, RotationOptions};
use super::trust;
use crate::auth::users;
use crate::queries;
use crate::wall_clock::Lifetime;

/// Returns the effects of a rotation to `next` that starts now.
pub(crate) fn preview(
    state: &State,
    cluster: &Cluster,
    next: &NewRootCa,
    options: RotationOptions,
    now_ms: i64,
) -> RotationPreview {
    let active_users = state
        .all::<User>()
        .filter(|user| now_ms < users::expiry_at(user, now_ms));
    let tokens = state
        .all::<JoinToken>()
        .filter(|token| Lifetime::of_join_token(token).contains(now_ms) && token.uses_left > 0);
    RotationPreview {
        new_root: describe_root(cluster, next, now_ms),
        nodes: queries::machines(state)
            .map(|node| on_node(node, options))
            .collect(),
        users: active_users
            .flat_map(|user| on_user(user, options, now_ms))
            .collect(),
        join_tokens: tokens.map(on_join_token).collect(),
        backups: Vec::from_iter(on_backups(cluster, options, now_ms)),
    }
}

fn effect(name: &str, needs_action: bool, effect: &str) -> RotationEffect {
    RotationEffect {
        name: name.to_owned(),
        effect: effect.to_owned(),
        needs_action,
    }
}

fn describe_root(cluster: &Cluster, next: &NewRootCa, now_ms: i64) -> String {
    let expires_at = RootCertificate::from_der(next.root()).map_or(0, |root| root.not_after_ms());
    let kind = match (
        trust::intermediate_subject(next.root()),
        trust::intermediate_subject(&cluster.root_certificate),
    ) {
        (Some(subject), _) => format!("the intermediate CA '{subject}'"),
        (None, Some(_)) => "a self-signed root CA that does not chain to your company's CA".to_owned(),
        (None, None) => "a self-signed root CA".to_owned(),
    };
    format!("{kind}, which expires {}", relative_time(expires_at, now_ms))
}

fn on_node(node: &Node, options: RotationOptions) -> RotationEffect {
    let is_absent = matches!(node.status(), NodeStatus::Down | NodeStatus::Suspect);
    let (needs_action, outcome) = match (is_absent, options.compromised) {
        _ if node.quarantined_at != 0 => (true, "is in quarantine, and gets no new certificate"),
        (true, true) => (
            true,
            "is not connected; unless it returns in time, it must join again",
        ),
        (true, false) => (
            false,
            "is not connected, and gets a new certificate when it returns",
        ),
        (false, _) => (false, "gets a new certificate"),
    };
    effect(
        &node.name,
        needs_action,
        &format!("the {} {outcome}", describe::role(node.role())),
    )
}

fn on_user(user: &User, options: RotationOptions, now_ms: i64) -> Vec<RotationEffect> {
    let mut effects = Vec::new();
    if !user.credentials.is_empty() {
        let outcome = match options.compromised {
            true => {
                "must log in again, unless it runs a command during the rotation; export its CI credentials again"
            }
            false => "gets a new certificate with its next command",
        };
        effects.push(effect(&user.name, options.compromised, outcome));
    }
    if user
        .login_tokens
        .iter()
        .any(|token| Lifetime::of_login_token(token).contains(now_ms))
    {
        effects.push(effect(
            &user.name,
            true,
            "its unused login tokens stop working; create new ones",
        ));
    }
    effects
}

fn on_join_token(token: &JoinToken) -> RotationEffect {
    let outcome = format!(
        "no longer admits a {}; create a new token",
        describe::role(token.role())
    );
    effect(&describe::id(&token.id), true, &outcome)
}

/// The cluster records only the time of its latest backup, so one effect stands for all of them.
fn on_backups(cluster: &Cluster, options: RotationOptions, now_ms: i64) -> Option<RotationEffect> {
    let outcome = match options.compromised {
        true => "would restore the compromised root CA; create a new backup, and delete these",
        false => {
            "have the old root CA, so each worker would have to join again after a restore; create a new backup after the rotation"
        }
    };
    (cluster.last_backup_at != 0).then(|| {
        let created = relative_time(cluster.last_backup_at, now_ms);
        effect(
            "latest",
            true,
            &format!("it was created {created}; it and all earlier backups {outcome}"),
        )
    })
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::limits;
    use bulkhead_proto::wire::{Role, UserCredential};
    use bulkhead_raft::state::create;

    use super::*;
    use crate::testing::{InitialCluster, commit};

    const NOW: i64 = 1_700_000_000_000;

    #[test]
    fn preview_names_what_needs_action_after_a_normal_and_a_compromised_rotation() {
        let mut state = InitialCluster::new(NOW).state;
        let away = Node {
            id: vec![50; 16],
            name: "away".into(),
            role: Role::Worker.into(),
            status: NodeStatus::Down.into(),
            ..Default::default()
        };
        let ana = User {
            id: vec![51; 16],
            name: "ana".into(),
            credentials: vec![UserCredential {
                key_id: vec![1; 32],
                ..Default::default()
            }],
            ..Default::default()
        };
        let token = |id: u8, expires_at: i64| JoinToken {
            id: vec![id; 16],
            role: Role::Worker.into(),
            secret_hash: vec![id; 32],
            expires_at,
            uses_left: 1,
            ..Default::default()
        };
        let changes = vec![
            create(away),
            create(ana),
            create(token(52, i64::MAX)),
            create(token(53, NOW)),
        ];
        commit(&mut state, changes);
        let cluster = Cluster {
            last_backup_at: NOW - 1,
            ..state.cluster().expect("initialized").clone()
        };
        let next = NewRootCa::generate(&cluster, NOW).expect("a root");
        for compromised in [false, true] {
            let options = RotationOptions {
                deadline: limits::ROTATION_DEADLINE,
                compromised,
            };
            let found = preview(&state, &cluster, &next, options, NOW);
            let needs_action = |effects: &[RotationEffect], name: &str| {
                let named = effects.iter().find(|effect| effect.name == name);
                named.map(|effect| effect.needs_action)
            };
            assert_eq!(needs_action(&found.nodes, "away"), Some(compromised));
            assert_eq!(needs_action(&found.users, "ana"), Some(compromised));
            assert_eq!(
                needs_action(&found.join_tokens, &describe::id(&[52; 16])),
                Some(true)
            );
            assert_eq!(needs_action(&found.join_tokens, &describe::id(&[53; 16])), None);
            assert_eq!(needs_action(&found.backups, "latest"), Some(true));
        }
    }
}
