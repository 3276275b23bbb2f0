//! Join tokens. A token is returned only once, when it is created. The state stores only the hash of its
//! secret.

use bulkhead_identity::enrollment::join_token::{
    JOIN_TOKEN_SECRET_BYTES, JoinToken as JoinTokenText, JoinTokenMetadata, JoinTokenSecret,
};
use bulkhead_platform::environment::millis;
use bulkhead_proto::feature::GatedFeature;
use bulkhead_proto::wire::{
    CreateJoinTokenRequest, CreateJoinTokenResponse, Instance, JoinToken, Kind, Node, Role,
};
use bulkhead_proto::{ClusterId, Code, limits};
use bulkhead_raft::state::State;
use tonic::Status;
use zeroize::Zeroizing;

use crate::api::control::access::users::{IssuingUser, LastingAccess};
use crate::api::control::change::{
    MAX_PLAN_ATTEMPTS, PlannedTransaction, conflict_error, new_id, request_id,
};
use crate::api::control::object::{StateObject, find_if_named};
use crate::api::control::{ControlService, check, cluster, ids};
use crate::auth::authz::Principal;
use crate::ca;
use crate::status_error::internal;

/// Plans the creation of a join token with the given secret.
///
/// If the same actor already created the token, this is a retry. The first response was lost, so no client
/// knows the old secret, and it is replaced.
pub(crate) fn create(
    state: &State,
    request: &CreateJoinTokenRequest,
    secret: &JoinTokenSecret,
    actor: &str,
    issuer: &IssuingUser<'_>,
    now_ms: i64,
) -> Result<PlannedTransaction, Status> {
    let id = new_id(&request.join_token_id)?;
    let own = |token: &&JoinToken| {
        // Rejecting a pending join also makes an administrator the last actor of a token.
        let is_issuer = token.issued_by.first() == issuer.user().map(|user| &user.id);
        is_issuer && token.meta().is_some_and(|meta| meta.last_actor == actor)
    };
    if let Some(existing) = state.by_id::<JoinToken>(&id).filter(own) {
        let mut updated = existing.clone();
        updated.secret_hash = secret.hash().to_vec();
        return Ok(issuer.guard(PlannedTransaction::change(existing, updated)));
    }
    let role = Role::try_from(request.role).unwrap_or_default();
    match role {
        Role::Worker => issuer.check_permanent(LastingAccess::Worker)?,
        Role::Manager | Role::Standby => issuer.check_permanent(LastingAccess::Manager)?,
        Role::User | Role::Unspecified => {
            let why = "the role must be manager, standby or worker; `bulkhead user create` adds a user";
            return Err(check::invalid("role", why));
        }
    }
    let longest = millis(limits::JOIN_TOKEN_VALIDITY_MAX);
    let ttl = match request.ttl_ms {
        0 => millis(limits::JOIN_TOKEN_VALIDITY),
        requested => i64::try_from(requested).unwrap_or(i64::MAX),
    };
    if ttl > longest {
        let days = limits::JOIN_TOKEN_VALIDITY_MAX.as_secs() / 86_400;
        return Err(check::over_limit(
            "ttl",
            &format!("a join token can be valid for at most {days} days"),
        ));
    }
    let expires_at = now_ms.saturating_add(ttl);
    let uses = match request.uses {
        0 => limits::JOIN_TOKEN_USES,
        requested => requested,
    };
    if uses > limits::JOIN_TOKEN_USES_MAX {
        let most = limits::JOIN_TOKEN_USES_MAX;
        return Err(check::over_limit(
            "uses",
            &format!("a join token can admit at most {most} nodes"),
        ));
    }
    check::labels(&request.labels)?;
    if !request.for_node.is_empty() {
        check::name(&request.for_node)?;
        if uses != 1 {
            return Err(check::invalid(
                "uses",
                "a join token for a named node must have exactly one use",
            ));
        }
    }
    let machine = find_if_named::<Node>(state, &request.add_to_node)?;
    if machine.is_some_and(|node| !node.accepts_companion(role) || uses != 1 || !request.for_node.is_empty())
    {
        let why = "the node must not have this role already and must not be in quarantine; the join \
                   token must have exactly one use and must not be combined with --for-node";
        return Err(check::invalid("add_to_node", why));
    }
    let replaced = ca::takeover::node_to_replace(state, &request.for_node, role);
    if let Some(node) = machine.or(replaced) {
        check_not_in_group(state, node)?;
    }
    Ok(issuer.guard(PlannedTransaction::about(&id)).create(JoinToken {
        replaces_id: replaced.map(|node| node.id.clone()).unwrap_or_default(),
        companion_id: machine.map(|node| node.id.clone()).unwrap_or_default(),
        id: id.to_vec(),
        role: role.into(),
        secret_hash: secret.hash().to_vec(),
        expires_at,
        issued_by: issuer.issued_by()?,
        uses_left: uses,
        labels: request.labels.clone(),
        for_node: machine.map_or(&request.for_node, |node| &node.name).clone(),
        approve: request.approve,
        ..Default::default()
    }))
}

/// Fails if a node group owns the node's machine. The group knows only the node that it has admitted, so it would destroy
/// the machine with the volumes or the Raft vote of any other node on it.
fn check_not_in_group(state: &State, node: &Node) -> Result<(), Status> {
    if state.users_of::<Instance>(node).next().is_none() {
        return Ok(());
    }
    Err(Code::InUse.to_status(
        format!(
            "node {} belongs to a node group, so no other node can replace it or share its machine",
            node.name
        ),
        "`bulkhead group rejoin GROUP` brings back its workers; for another node, use a machine outside the groups, or add \
         one with `bulkhead group scale`",
    ))
}

/// Returns a plan that revokes all join tokens, and the ids of those tokens. If there are more tokens than
/// one transaction can change, only that many are revoked.
pub(crate) fn revoke_all(state: &State) -> (PlannedTransaction, Vec<Vec<u8>>) {
    let all = || state.join_tokens().take(limits::MAX_CHANGES);
    (
        all().fold(PlannedTransaction::default(), PlannedTransaction::delete),
        all().map(|token| token.id.clone()).collect(),
    )
}

/// Returns the text of a join token, or of a login token if `role` is the user role. Besides the secret, the
/// text holds the digest of the root CA, the cluster id, the role and the managers' addresses.
pub(crate) fn token_text(
    state: &State,
    role: bulkhead_proto::Role,
    secret: JoinTokenSecret,
) -> Result<String, Status> {
    token_text_for_node(state, role, "", secret)
}

/// Returns [`token_text`] for a token that is bound to the node name `for_node`, unless that is empty.
pub(super) fn token_text_for_node(
    state: &State,
    role: bulkhead_proto::Role,
    for_node: &str,
    secret: JoinTokenSecret,
) -> Result<String, Status> {
    let cluster = cluster(state)?;
    let id = ClusterId::try_from(&*cluster.id);
    let id = id.map_err(|error| internal("has a malformed cluster id", &error))?;
    let managers = ca::manager_addresses(state).into_iter();
    let hints = JoinTokenMetadata {
        is_for_named_worker: needs_mark(role, for_node, cluster.feature_version),
        ..JoinTokenMetadata::new(id, role, managers.map(|manager| manager.address))
    };
    let token = JoinTokenText::new(ca::trust::join_token_root(cluster), secret).with_hints(hints);
    Ok(token.to_text().to_string())
}

/// Returns whether a token gets the mark with which it can prove a restore to a worker.
///
/// Before the feature version is raised, a worker may run release 0.1 or return to it. It could not read the token, and would
/// keep no record of the token's root CA.
fn needs_mark(role: bulkhead_proto::Role, for_node: &str, feature_version: u32) -> bool {
    role.runs_tasks() && !for_node.is_empty() && GatedFeature::MarkedJoinTokens.is_enabled(feature_version)
}

impl ControlService {
    /// Generates the secret of a join token or a login token.
    pub(crate) fn new_token_secret(&self) -> Result<JoinTokenSecret, Status> {
        let mut bytes = Zeroizing::new([0; JOIN_TOKEN_SECRET_BYTES]);
        let filled = self.context.entropy.fill(bytes.as_mut());
        filled.map_err(|error| internal("cannot get random bytes", &error))?;
        Ok(JoinTokenSecret::new(bytes))
    }

    pub(crate) async fn create_join_token_with_retry(
        &self,
        caller: &Principal,
        mut request: CreateJoinTokenRequest,
    ) -> Result<CreateJoinTokenResponse, Status> {
        let client_request_id = request_id(&request.request_id)?;
        for attempt in 0..MAX_PLAN_ATTEMPTS {
            let (state, secret, now_ms) = (self.state(), self.new_token_secret()?, self.now());
            let issuer = IssuingUser::of(&state, caller, now_ms)?;
            request.join_token_id = ids::assign(&state, &request.request_id, Kind::JoinToken)?;
            let plan = create(&state, &request, &secret, &caller.actor, &issuer, now_ms)?;
            let own = self.request_for_token(client_request_id, attempt, &plan)?;
            let Some(index) = self.commit(caller, own, Kind::JoinToken, plan).await? else {
                continue;
            };
            let state = self.state();
            let created = state.by_id::<JoinToken>(&request.join_token_id);
            // A retry may have been deduplicated against its earlier commit, whose secret is lost. If so, try
            // again.
            if let Some(created) = created.filter(|token| secret.matches(&token.secret_hash)) {
                let role = bulkhead_proto::Role::from_wire(created.role());
                let role = role.ok_or_else(|| check::invalid("role", "the join token has no role"))?;
                return Ok(CreateJoinTokenResponse {
                    index,
                    id: request.join_token_id,
                    join_token: token_text_for_node(&state, role, &request.for_node, secret)?,
                    expires_at: created.expires_at,
                    replaces_id: created.replaces_id.clone(),
                    managers: ca::manager_addresses(&state),
                });
            }
        }
        Err(conflict_error("the join token"))
    }
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::Group;
    use zeroize::Zeroizing;

    use super::*;
    use crate::api::control::testing::{apply_plan, assert_error, state};

    fn secret(byte: u8) -> JoinTokenSecret {
        JoinTokenSecret::new(Zeroizing::new([byte; 16]))
    }

    fn request() -> CreateJoinTokenRequest {
        CreateJoinTokenRequest {
            request_id: vec![5; 16],
            join_token_id: vec![1; 16],
            role: Role::Worker.into(),
            ..Default::default()
        }
    }

    #[test]
    fn only_a_token_for_a_named_worker_is_marked_and_only_from_feature_version_2() {
        use bulkhead_proto::Role::{Manager, Worker};
        assert!(needs_mark(Worker, "db-1", 2));
        assert!(!needs_mark(Worker, "db-1", 1));
        assert!(!needs_mark(Worker, "", 2));
        assert!(!needs_mark(Manager, "db-1", 2));
    }

    #[test]
    fn new_join_token_gets_default_settings_and_only_the_hash_of_its_secret_is_stored() {
        let mut state = state([]);
        let plan =
            create(&state, &request(), &secret(1), "", &IssuingUser::default(), 1_000).expect("planned");
        apply_plan(&mut state, &request().request_id, plan);
        let join_token = state.by_id::<JoinToken>(&[1; 16]).expect("there");
        assert_eq!((join_token.expires_at, join_token.uses_left), (3_601_000, 1));
        assert!(secret(1).matches(&join_token.secret_hash));
    }

    #[test]
    fn retried_join_token_creation_replaces_secret_without_creating_second_token() {
        let mut state = state([]);
        let first =
            create(&state, &request(), &secret(1), "", &IssuingUser::default(), 1_000).expect("planned");
        apply_plan(&mut state, &request().request_id, first);
        let again =
            create(&state, &request(), &secret(2), "", &IssuingUser::default(), 2_000).expect("planned");
        apply_plan(&mut state, &[7; 16], again);
        assert_eq!(state.join_tokens().count(), 1);
        let join_token = state.by_id::<JoinToken>(&[1; 16]).expect("there");
        assert!(secret(2).matches(&join_token.secret_hash));
        assert_eq!(
            join_token.expires_at, 3_601_000,
            "a retry does not extend the expiry"
        );
        let other = create(
            &state,
            &request(),
            &secret(3),
            "user/x",
            &IssuingUser::default(),
            3_000,
        )
        .expect("planned");
        let creates = |plan: &PlannedTransaction| format!("{:?}", plan.changes).contains("Create(");
        assert!(
            creates(&other),
            "another actor cannot replace the secret; apply rejects the duplicate id"
        );
    }

    #[test]
    fn join_token_cannot_replace_or_share_the_machine_of_a_node_group() {
        let group = Group {
            id: vec![2; 16],
            name: "workers".into(),
            ..Default::default()
        };
        let node = Node {
            id: vec![3; 16],
            name: "workers-a".into(),
            role: Role::Worker.into(),
            ..Default::default()
        };
        let instance = Instance {
            id: vec![4; 16],
            name: node.name.clone(),
            group_id: group.id.clone(),
            node_id: node.id.clone(),
            ..Default::default()
        };
        let state = crate::testing::state([
            bulkhead_raft::state::create(group),
            bulkhead_raft::state::create(node),
            bulkhead_raft::state::create(instance),
        ]);
        let takeover = CreateJoinTokenRequest {
            for_node: "workers-a".into(),
            ..request()
        };
        let second_role = CreateJoinTokenRequest {
            add_to_node: "workers-a".into(),
            role: Role::Manager.into(),
            ..request()
        };
        for denied in [takeover, second_role] {
            let status =
                create(&state, &denied, &secret(1), "", &IssuingUser::default(), 0).expect_err("in a group");
            assert_error(&status, Code::InUse, "belongs to a node group", "group scale");
        }
    }

    #[test]
    fn invalid_join_token_request_is_rejected() {
        let state = state([]);
        let check = |edit: fn(&mut CreateJoinTokenRequest), code, message: &str| {
            let mut invalid = request();
            edit(&mut invalid);
            let status =
                create(&state, &invalid, &secret(1), "", &IssuingUser::default(), 0).expect_err(message);
            assert_error(&status, code, message, "");
        };
        check(|request| request.role = 0, Code::BadField, "role");
        check(
            |request| request.set_role(Role::User),
            Code::BadField,
            "user create",
        );
        check(|request| request.role = 77, Code::BadField, "role");
        check(
            |request| request.ttl_ms = 31 * 86_400_000,
            Code::OverLimit,
            "at most 30 days",
        );
        check(
            |request| request.ttl_ms = u64::MAX,
            Code::OverLimit,
            "at most 30 days",
        );
        check(
            |request| request.uses = limits::JOIN_TOKEN_USES_MAX + 1,
            Code::OverLimit,
            "at most 1000",
        );
        check(
            |request| request.join_token_id = vec![1],
            Code::Invalid,
            "expected 16",
        );
    }
}
