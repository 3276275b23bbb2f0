//! Tests of user management: which users and tokens an admin may create, and what the removal of a user
//! revokes.

use bulkhead_proto::Code;
use bulkhead_proto::status_error::code;
use bulkhead_proto::wire::{
    CreateJoinTokenRequest, IssuedKind, JoinToken, LoginToken, Node, Role as WireRole, RoleBinding,
    UserCredential, UserRole,
};
use bulkhead_raft::state::IntoObject as _;
use zeroize::Zeroizing;

use super::revocation::RevocationScope;
use super::*;
use crate::api::control::nodes::join_tokens;
use crate::api::control::testing::{apply_plan, state};

const NOW: i64 = 1_000_000;
const MINUTE_MS: u64 = 60_000;
/// The expiry of the admin `visitor`: ten minutes from [`NOW`].
const VISITOR_EXPIRY: i64 = NOW + 600_000;

fn secret(byte: u8) -> JoinTokenSecret {
    JoinTokenSecret::new(Zeroizing::new([byte; 16]))
}

fn ids(bytes: &[u8]) -> Vec<Vec<u8>> {
    bytes.iter().map(|&byte| vec![byte; 16]).collect()
}

fn binding(role: UserRole) -> RoleBinding {
    RoleBinding::new(role, "")
}

fn user(id: u8, name: &str, role: UserRole, expires_at: i64) -> User {
    User {
        id: vec![id; 16],
        name: name.into(),
        bindings: vec![binding(role)],
        expires_at,
        ..Default::default()
    }
}

/// Returns a cluster state with three users: the admin `visitor`, the viewer `brief`, which expires before
/// `visitor`, and the viewer `permanent`.
fn fixture() -> State {
    let users = [
        user(1, "visitor", UserRole::Admin, VISITOR_EXPIRY),
        user(2, "permanent", UserRole::Viewer, 0),
        user(3, "brief", UserRole::Viewer, NOW + 1_000),
    ];
    state(users.map(User::into_object))
}

fn issuer<'a>(state: &'a State, name: &str) -> IssuingUser<'a> {
    IssuingUser::of_user(state, state.named(name).expect(name), &[]).expect("an admin")
}

fn creation(ttl_ms: u64) -> CreateUserRequest {
    CreateUserRequest {
        request_id: vec![8; 16],
        user_id: vec![9; 16],
        name: "new".into(),
        bindings: vec![binding(UserRole::Admin)],
        ttl_ms,
        token_ttl_ms: 0,
    }
}

fn token_request(name: &str, request: u8) -> CreateLoginTokenRequest {
    CreateLoginTokenRequest {
        request_id: vec![request; 16],
        selector: name.into(),
        ttl_ms: 0,
    }
}

fn error_code<T>(result: Result<T, Status>) -> Option<Code> {
    result.err().map(|status| code(&status).expect("an error code"))
}

#[test]
fn new_user_expires_together_with_its_creator_by_default_and_never_later() {
    let mut state = fixture();
    let create = |ttl_ms| {
        plan::create(
            &state,
            &issuer(&state, "visitor"),
            &creation(ttl_ms),
            &secret(1),
            NOW,
        )
    };
    for ttl_ms in [10 * MINUTE_MS + 1, u64::MAX] {
        assert_eq!(error_code(create(ttl_ms)), Some(Code::OutlivesIssuer));
    }
    let planned = create(0).expect("allowed");
    assert_eq!(
        planned.preconditions.len(),
        1,
        "the issuer must still exist at the commit"
    );
    apply_plan(&mut state, &[8; 16], planned);
    let new = state.named::<User>("new").expect("created");
    assert_eq!((new.expires_at, &new.issued_by), (VISITOR_EXPIRY, &ids(&[1])));
    assert_eq!(new.login_tokens[0].expires_at, VISITOR_EXPIRY);
    assert!(secret(1).matches(&new.login_tokens[0].secret_hash));
}

#[test]
fn retried_user_creation_replaces_the_first_login_token() {
    let mut state = fixture();
    for byte in [1, 2] {
        let planned = plan::create(&state, &IssuingUser::default(), &creation(0), &secret(byte), NOW);
        apply_plan(&mut state, &[byte; 16], planned.expect("allowed"));
    }
    let new = state.named::<User>("new").expect("created");
    assert_eq!((new.expires_at, new.login_tokens.len()), (0, 1));
    assert!(secret(2).matches(&new.login_tokens[0].secret_hash));
}

#[test]
fn user_with_invalid_role_bindings_or_token_validity_is_rejected() {
    let state = fixture();
    let check = |edit: fn(&mut CreateUserRequest), expected| {
        let mut request = creation(0);
        edit(&mut request);
        let planned = plan::create(&state, &IssuingUser::default(), &request, &secret(1), NOW);
        assert_eq!(error_code(planned), Some(expected), "{request:?}");
    };
    check(|request| request.bindings.clear(), Code::BadField);
    check(|request| request.bindings[0].role = 77, Code::BadField);
    check(
        |request| request.bindings[0].stack = "shop".into(),
        Code::BadField,
    );
    check(|request| request.name = "No Name".into(), Code::BadField);
    check(|request| request.token_ttl_ms = u64::MAX, Code::OverLimit);
    check(
        |request| {
            let stacks = 0..=limits::MAX_ROLE_BINDINGS;
            request.bindings = stacks
                .map(|n| RoleBinding::new(UserRole::Viewer, &format!("s{n}")))
                .collect();
        },
        Code::OverLimit,
    );
}

#[test]
fn expiring_admin_cannot_grant_access_that_lasts_longer_than_its_own() {
    let state = fixture();
    let update = |name: &str, edit: fn(&mut UpdateUserRequest)| {
        let mut request = UpdateUserRequest {
            request_id: vec![7; 16],
            selector: name.into(),
            ..Default::default()
        };
        edit(&mut request);
        error_code(plan::update(&state, &issuer(&state, "visitor"), &request, NOW))
    };
    let denied = Some(Code::OutlivesIssuer);
    let promote = |request: &mut UpdateUserRequest| request.binding_add.push(binding(UserRole::Admin));
    assert_eq!(
        update("visitor", |request| request.ttl_ms = Some(11 * MINUTE_MS)),
        denied
    );
    assert_eq!(update("visitor", |request| request.ttl_ms = Some(0)), denied);
    assert_eq!(
        update("brief", |request| request.ttl_ms = Some(11 * MINUTE_MS)),
        denied
    );
    assert_eq!(update("permanent", promote), denied);
    assert_eq!(update("brief", promote), denied);
    assert_eq!(
        update("brief", |request| request.ttl_ms = Some(10 * MINUTE_MS)),
        denied
    );
    assert_eq!(
        update("permanent", |request| request.ttl_ms = Some(99 * MINUTE_MS)),
        None
    );
    assert_eq!(
        update("permanent", |request| request
            .binding_rm
            .push(binding(UserRole::Viewer))),
        None
    );
    let missing = Some(Code::NotFound);
    assert_eq!(
        update("permanent", |request| request
            .binding_rm
            .push(binding(UserRole::Exec))),
        missing
    );
    assert_eq!(
        update("permanent", |request| request.credential_rm.push(vec![1; 32])),
        missing
    );
}

#[test]
fn admin_cannot_issue_a_login_token_for_a_user_that_expires_later() {
    let state = fixture();
    let create = |name| {
        let request = token_request(name, 7);
        error_code(plan::create_login_token(
            &state,
            &issuer(&state, "visitor"),
            &request,
            &secret(1),
            NOW,
        ))
    };
    assert_eq!((create("brief"), create("visitor")), (None, None));
    assert_eq!(create("permanent"), Some(Code::OutlivesIssuer));
    let viewer = IssuingUser::of_user(&state, state.named("permanent").expect("exists"), &[]);
    assert_eq!(error_code(viewer), Some(Code::Denied));
}

#[test]
fn unused_login_tokens_count_toward_the_limit_on_credentials_until_they_expire() {
    let mut state = fixture();
    let create = |state: &State, n, now_ms| {
        plan::create_login_token(
            state,
            &IssuingUser::default(),
            &token_request("permanent", n),
            &secret(n),
            now_ms,
        )
    };
    for n in (1..).take(limits::MAX_USER_CREDENTIALS) {
        let planned = create(&state, n, NOW).expect("within the limit");
        apply_plan(&mut state, &[n; 16], planned);
    }
    assert_eq!(error_code(create(&state, 99, NOW)), Some(Code::OverLimit));
    assert_eq!(
        error_code(create(&state, 99, NOW + millis(limits::LOGIN_TOKEN_VALIDITY))),
        None
    );
}

#[test]
fn admin_with_an_expiry_can_create_no_join_token() {
    let state = fixture();
    for role in [WireRole::Worker, WireRole::Manager, WireRole::Standby] {
        let request = CreateJoinTokenRequest {
            join_token_id: vec![5; 16],
            role: role.into(),
            ttl_ms: 1,
            ..Default::default()
        };
        let visitor = issuer(&state, "visitor");
        let planned = join_tokens::create(&state, &request, &secret(1), "user/visitor", &visitor, NOW);
        assert_eq!(error_code(planned), Some(Code::OutlivesIssuer), "{role:?}");
    }
}

#[test]
fn admin_with_an_expiry_cannot_log_in_as_a_provider() {
    let users = [
        user(1, "visitor", UserRole::Admin, VISITOR_EXPIRY),
        user(2, "cloud", UserRole::Provisioner, NOW + 1_000),
    ];
    let state = state(users.map(User::into_object));
    let visitor = issuer(&state, "visitor");
    let new = CreateUserRequest {
        bindings: vec![binding(UserRole::Provisioner)],
        ..creation(0)
    };
    for planned in [
        plan::create(&state, &visitor, &new, &secret(1), NOW),
        plan::create_login_token(&state, &visitor, &token_request("cloud", 7), &secret(1), NOW),
    ] {
        assert_eq!(error_code(planned), Some(Code::OutlivesIssuer));
    }
}

#[test]
fn chain_of_users_who_granted_access_lists_each_user_once() {
    let admin = User {
        issued_by: ids(&[3, 4]),
        ..user(1, "admin", UserRole::Admin, 0)
    };
    let state = state([]);
    let chain = |credential_issuers: &[u8]| {
        IssuingUser::of_user(&state, &admin, &ids(credential_issuers))?.issued_by()
    };
    assert_eq!(chain(&[2, 4]).expect("a short chain"), ids(&[1, 2, 4, 3]));
    let long: Vec<u8> = (10..).take(limits::MAX_ISSUERS).collect();
    assert_eq!(error_code(chain(&long)), Some(Code::OverLimit));
}

#[test]
fn admin_is_limited_by_the_issuer_of_its_credential_but_not_by_its_creator() {
    let state = fixture();
    let extended = User {
        issued_by: ids(&[1, 2]),
        ..user(4, "extended", UserRole::Admin, 0)
    };
    for (credential_issuers, expiry, chain, denial) in [
        (
            ids(&[1]),
            VISITOR_EXPIRY,
            ids(&[4, 1, 2]),
            Some(Code::OutlivesIssuer),
        ),
        (ids(&[]), i64::MAX, ids(&[4, 2]), None),
    ] {
        let issuer = IssuingUser::of_user(&state, &extended, &credential_issuers).expect("an admin");
        assert_eq!(
            (issuer.expiry(), issuer.issued_by().expect("a short chain")),
            (expiry, chain)
        );
        assert_eq!(error_code(issuer.check_permanent(LastingAccess::RootCa)), denial);
    }
}

#[test]
fn user_whose_credentials_others_rely_on_cannot_get_an_expiry() {
    let state = state_with_issued_access();
    for (name, expected) in [("leaver", Some(Code::Unsafe)), ("colleague", None)] {
        let request = UpdateUserRequest {
            request_id: vec![7; 16],
            selector: name.into(),
            ttl_ms: Some(MINUTE_MS),
            ..Default::default()
        };
        let planned = plan::update(&state, &IssuingUser::default(), &request, NOW);
        assert_eq!(error_code(planned), expected, "{name}");
    }
}

#[test]
fn one_login_token_can_be_revoked_by_the_id_that_responses_show() {
    let (mut state, root) = (fixture(), IssuingUser::default());
    for n in [1, 2] {
        let planned =
            plan::create_login_token(&state, &root, &token_request("permanent", n), &secret(n), NOW);
        apply_plan(&mut state, &[n; 16], planned.expect("allowed"));
    }
    let shown = state.named::<User>("permanent").expect("exists").shown();
    let request = UpdateUserRequest {
        request_id: vec![7; 16],
        selector: "permanent".into(),
        credential_rm: vec![shown.login_tokens[0].id.clone()],
        ..Default::default()
    };
    let planned = plan::update(&state, &root, &request, NOW);
    apply_plan(&mut state, &[7; 16], planned.expect("a known id"));
    let left = &state.named::<User>("permanent").expect("exists").login_tokens;
    assert!(left.len() == 1 && secret(2).matches(&left[0].secret_hash));
}

/// Returns a cluster state in which user 1 has created users and tokens, both directly and through user 7,
/// which has since been removed.
fn state_with_issued_access() -> State {
    let credential = |key: u8, issuers: &[u8]| UserCredential {
        key_id: vec![key; 32],
        issued_by: ids(issuers),
        ..Default::default()
    };
    let join_token = |id: u8, issuers: &[u8]| JoinToken {
        id: vec![id; 16],
        issued_by: ids(issuers),
        ..Default::default()
    };
    let grandchild = User {
        issued_by: ids(&[7, 1]),
        ..user(2, "grandchild", UserRole::Admin, 0)
    };
    let colleague = User {
        credentials: vec![credential(1, &[]), credential(2, &[1])],
        login_tokens: vec![LoginToken {
            issued_by: ids(&[1]),
            ..Default::default()
        }],
        ..user(3, "colleague", UserRole::Admin, 0)
    };
    let node = Node {
        id: vec![6; 16],
        name: "worker-1".into(),
        issued_by: ids(&[1]),
        ..Default::default()
    };
    let users = [user(1, "leaver", UserRole::Admin, 0), grandchild, colleague].map(User::into_object);
    let tokens = [
        join_token(3, &[1]),
        join_token(4, &[2, 7, 1]),
        join_token(5, &[3]),
    ]
    .map(JoinToken::into_object);
    state(users.into_iter().chain(tokens).chain([node.into_object()]))
}

#[test]
fn removing_a_user_lists_the_users_and_tokens_it_created_and_can_revoke_them() {
    use IssuedKind as K;
    let kinds = [
        K::User,
        K::Credential,
        K::LoginToken,
        K::JoinToken,
        K::JoinToken,
        K::Node,
    ];
    // (scope, the entries that are revoked, the users, the colleague's credentials and the join tokens that are left)
    for (scope, revoked, left) in [
        (
            RevocationScope::OwnTokens,
            [false, false, true, true, false, false],
            (2, 2, 2),
        ),
        (
            RevocationScope::Credentials,
            [false, true, true, true, true, false],
            (2, 1, 1),
        ),
        (
            RevocationScope::Everything,
            [true, true, true, true, true, false],
            (1, 1, 1),
        ),
    ] {
        let mut state = state_with_issued_access();
        let revocation = UserRevocation {
            user_id: &[1; 16],
            scope,
        };
        let listed: Vec<_> = revocation
            .list(&state)
            .iter()
            .map(|entry| (entry.kind(), entry.revoked))
            .collect();
        assert_eq!(listed, kinds.into_iter().zip(revoked).collect::<Vec<_>>());
        let planned = revocation.plan(&state);
        apply_plan(&mut state, &[9; 16], planned);
        let colleague = state.named::<User>("colleague").expect("kept");
        let counts = (
            state.all::<User>().count(),
            colleague.credentials.len(),
            state.join_tokens().count(),
        );
        assert_eq!(counts, left, "{scope:?}");
        assert!(colleague.login_tokens.is_empty() && revocation.plan(&state).changes.is_empty());
        assert_eq!(state.nodes().count(), 1);
    }
}

#[test]
fn user_that_was_created_years_ahead_is_denied_until_a_permanent_admin_sets_its_expiry_again() {
    const YEARS_MS: i64 = 700 * 86_400_000;
    let mut state = fixture();
    let root = IssuingUser::default();
    let created = plan::create(&state, &root, &creation(MINUTE_MS), &secret(1), NOW + YEARS_MS);
    apply_plan(&mut state, &[8; 16], created.expect("planned"));
    let is_valid = |state: &State, now_ms| {
        let user = state.named::<User>("new").expect("created");
        crate::auth::users::check_not_expired(user, now_ms).is_ok()
    };
    assert!(is_valid(&state, NOW + YEARS_MS) && !is_valid(&state, NOW));

    let request = bulkhead_proto::wire::UpdateUserRequest {
        request_id: vec![7; 16],
        selector: "new".into(),
        ttl_ms: Some(MINUTE_MS),
        ..Default::default()
    };
    assert!(plan::update(&state, &issuer(&state, "visitor"), &request, NOW).is_err());
    let updated = plan::update(&state, &root, &request, NOW).expect("planned");
    apply_plan(&mut state, &request.request_id, updated);
    assert!(is_valid(&state, NOW));
}
