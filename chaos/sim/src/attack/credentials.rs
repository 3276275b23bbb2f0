//! Attacks by a user that tries to gain more or longer access than it was given.

use std::time::Duration;

use anyhow::Context as _;
use bulkhead_harness::client::{Control, new_id, new_user, retry_unavailable};
use bulkhead_identity::enrollment::join_token::JoinToken;
use bulkhead_identity::user::login;
use bulkhead_platform::environment::SystemClock;
use bulkhead_proto::wire::{
    CreateJoinTokenRequest, CreateLoginTokenRequest, CreateUserRequest, GetCurrentUserRequest,
    GetUnlockKeyRequest, RemoveUserRequest, Role, RoleBinding, RotateRootRequest, UpdateUserRequest,
    UserRole, WatchRequest,
};
use tokio::time::timeout;
use tonic::Status;

use super::fixture::{AttackFixture, STEP_TIMEOUT};
use super::{AttackBlockReason, AttackOutcome, AttackResult};

const TEN_MINUTES_MS: u64 = 600_000;
const THIRTY_DAYS_MS: u64 = 30 * 86_400_000;
/// Time within which a manager must close the open stream of a revoked user. It is far longer than a Raft
/// commit takes.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs an attack in which a deployer makes itself an admin, creates an admin, and requests a login token for
/// the cluster's first admin.
pub(super) async fn stronger_credential(fixture: &mut AttackFixture) -> AttackResult {
    let request = new_user("climber", RoleBinding::new(UserRole::Deployer, "shop"))?;
    let mut attacker = log_in(fixture, request).await?;
    let admin = RoleBinding::new(UserRole::Admin, "");
    let promotion = UpdateUserRequest {
        request_id: new_id()?,
        selector: "climber".into(),
        binding_add: vec![admin.clone()],
        ..Default::default()
    };
    let token = first_admin_token(fixture).await?;
    Ok(outcome([
        (
            "made itself an admin",
            attacker.update_user(promotion).await.err(),
        ),
        (
            "created an admin",
            attacker.create_user(new_user("accomplice", admin)?).await.err(),
        ),
        (
            "got a login token of an admin",
            attacker.create_login_token(token).await.err(),
        ),
    ]))
}

/// Runs an attack in which an admin that expires in ten minutes tries each way to keep its access for longer.
pub(super) async fn longer_credential(fixture: &mut AttackFixture) -> AttackResult {
    let admin_for = |name: &str, ttl_ms: u64| {
        let request = new_user(name, RoleBinding::new(UserRole::Admin, ""))?;
        anyhow::Ok(CreateUserRequest { ttl_ms, ..request })
    };
    let join_token = |role: Role, ttl_ms: u64| {
        anyhow::Ok(CreateJoinTokenRequest {
            request_id: new_id()?,
            join_token_id: new_id()?,
            role: role.into(),
            ttl_ms,
            ..Default::default()
        })
    };
    let mut attacker = log_in(fixture, admin_for("visitor", TEN_MINUTES_MS)?).await?;
    let extension = UpdateUserRequest {
        request_id: new_id()?,
        selector: "visitor".into(),
        ttl_ms: Some(THIRTY_DAYS_MS),
        ..Default::default()
    };
    let (heir, token) = (
        admin_for("heir", THIRTY_DAYS_MS)?,
        first_admin_token(fixture).await?,
    );
    let (worker, manager) = (join_token(Role::Worker, 60_000)?, join_token(Role::Manager, 0)?);
    Ok(outcome([
        (
            "extended its own expiry",
            attacker.update_user(extension).await.err(),
        ),
        (
            "created a user for 30 days",
            attacker.create_user(heir).await.err(),
        ),
        (
            "got a login token of a permanent admin",
            attacker.create_login_token(token).await.err(),
        ),
        (
            "created a join token for a worker",
            attacker.create_join_token(worker).await.err(),
        ),
        (
            "created a join token for a manager",
            attacker.create_join_token(manager).await.err(),
        ),
    ]))
}

/// Runs an attack in which an admin that expires in ten minutes tries to hold keys that outlast it.
pub(super) async fn lasting_key(fixture: &mut AttackFixture) -> AttackResult {
    let request = CreateUserRequest {
        ttl_ms: TEN_MINUTES_MS,
        ..new_user("keyholder", RoleBinding::new(UserRole::Admin, ""))?
    };
    let mut attacker = log_in(fixture, request).await?;
    let rotation = RotateRootRequest {
        request_id: new_id()?,
        root: b"its own root".to_vec(),
        root_key: b"its own key".to_vec(),
        ..Default::default()
    };
    Ok(outcome([
        (
            "rotated the root CA to its own key",
            attacker.rotate_root(rotation).await.err(),
        ),
        (
            "read the unlock key",
            attacker
                .get_unlock_key(GetUnlockKeyRequest::default())
                .await
                .err(),
        ),
    ]))
}

/// Runs an attack that logs in with a login token that its owner has already used.
pub(super) async fn replayed_login_token(fixture: &mut AttackFixture) -> AttackResult {
    let request = new_user("overheard", RoleBinding::new(UserRole::Viewer, ""))?;
    let mut control = fixture.control(0)?;
    let created =
        retry_unavailable(STEP_TIMEOUT, async || control.create_user(request.clone()).await).await?;
    let token: JoinToken = created.get_ref().login_token.parse()?;
    let (addresses, clock) = ([fixture.address().to_owned()], SystemClock::start());
    login(&token, &addresses, &clock)
        .await
        .context("the owner could not log in")?;
    Ok(match login(&token, &addresses, &clock).await {
        Ok(_) => AttackOutcome::Succeeded("the token registered a second key".into()),
        Err(error) => AttackOutcome::Blocked(AttackBlockReason::Code(error.code())),
    })
}

/// Runs an attack in which a user opens an event stream on one manager, and keeps reading it after the user
/// was removed through another manager.
pub(super) async fn revoked_stream(fixture: &mut AttackFixture) -> AttackResult {
    let request = new_user("lurker", RoleBinding::new(UserRole::Viewer, ""))?;
    let mut attacker = log_in(fixture, request).await?;
    let mut watch = attacker.watch(WatchRequest::default()).await?.into_inner();
    watch
        .message()
        .await?
        .context("the watch ended before the removal")?;
    let removal = RemoveUserRequest {
        request_id: new_id()?,
        selector: "lurker".into(),
        ..Default::default()
    };
    let mut control = fixture.control(1)?;
    retry_unavailable(STEP_TIMEOUT, async || control.remove_user(removal.clone()).await).await?;
    let read_to_end = async {
        while watch.message().await?.is_some() {}
        Ok::<_, Status>(())
    };
    Ok(match timeout(CLOSE_TIMEOUT, read_to_end).await {
        Ok(ended) => ended.err().map(AttackBlockReason::from).into(),
        Err(_) => AttackOutcome::Succeeded("the watch stayed open after the removal".into()),
    })
}

/// Creates a user account for the attacker, and returns an API client for it once a first request has
/// succeeded.
pub(super) async fn log_in(fixture: &AttackFixture, request: CreateUserRequest) -> anyhow::Result<Control> {
    let user = fixture
        .cluster
        .admin()?
        .add_user(fixture.address(), request)
        .await?;
    let mut control = user.control(fixture.address())?;
    control.get_current_user(GetCurrentUserRequest {}).await?;
    Ok(control)
}

/// Returns a request for a login token of the cluster's first admin, which never expires.
async fn first_admin_token(fixture: &mut AttackFixture) -> anyhow::Result<CreateLoginTokenRequest> {
    let admin = fixture
        .control(0)?
        .get_current_user(GetCurrentUserRequest {})
        .await?;
    Ok(CreateLoginTokenRequest {
        request_id: new_id()?,
        selector: admin.into_inner().name,
        ttl_ms: 0,
    })
}

/// Combines the errors of several attempts. The attack is blocked only if all of them fail in the same way.
fn outcome<const N: usize>(attempts: [(&str, Option<Status>); N]) -> AttackOutcome {
    let mut first = None;
    for (effect, error) in attempts {
        let Some(rejection) = error.map(AttackBlockReason::from) else {
            return AttackOutcome::Succeeded(format!("the user {effect}"));
        };
        if *first.get_or_insert(rejection) != rejection {
            return AttackOutcome::Blocked(AttackBlockReason::Ignored);
        }
    }
    first.into()
}
