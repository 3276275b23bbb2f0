//! What must hold after each episode of a life, and at its end.

use std::sync::Arc;

use anyhow::{Context as _, bail, ensure};
use bulkhead_harness::client::{Control, UserCredentials, new_id, secret};
use bulkhead_identity::enrollment::reenroll::{CertificateRenewalError, reenroll};
use bulkhead_identity::enrollment::renewal::CertificateRenewal;
use bulkhead_identity::tls::{self, ExpectedServerIdentity};
use bulkhead_identity::x509::bundle::RootCertificate;
use bulkhead_identity::{Credentials, Identity, user};
use bulkhead_platform::environment::{Clock as _, SystemEntropy};
use bulkhead_proto::TaskId;
use bulkhead_proto::wire::{
    AuditAction, CreateLoginTokenRequest, CreateVolumeRequest, GetCurrentUserRequest, GetRotationRequest,
    JoinToken, Node, NodeStatus, Role, Service, Task, TaskState, User, Volume,
};
use bulkhead_raft::state::State;
use futures::future::try_join_all;
use tonic::transport::Channel;

use super::cluster::{LifeCluster, LifeMachine, once, retry};
use super::commands::{SECRET, SECRET_VALUE, SERVICE, VOLUME};
use super::episode::{ClockErrorScope, DAY_MS, HOUR_MS};
use crate::counts::ChaosEventKind;
use crate::rules::InvariantRule;
use crate::sim::world::SimClock;

/// Waits until every member that is on is healthy, the service runs, and both credentials work.
pub(super) async fn wait_until_healthy(
    cluster: &LifeCluster,
    admin: &Credentials,
    viewer: &Credentials,
) -> anyhow::Result<()> {
    retry("the return of the cluster", async || {
        let running = Vec::from_iter(
            cluster
                .members()
                .into_iter()
                .filter(|machine| machine.is_on.get()),
        );
        // The state may be from before an outage, so the daemons are asked too. That is slower, and comes last.
        check_state(cluster, &running)?;
        for machine in running {
            let status = machine
                .status()
                .await
                .with_context(|| machine.name().to_owned())?;
            if !status.ready || status.name != machine.name() {
                return Err(machine.stuck(format_args!(
                    "is not ready as '{}': {}",
                    status.name, status.detail
                )));
            }
        }
        let mut control = Box::pin(log_in(cluster, admin))
            .await
            .context("the administrator's credential")?;
        control
            .create_secret(secret(b"alive".to_vec())?)
            .await
            .context("a write")?;
        Box::pin(log_in(cluster, viewer))
            .await
            .context("the user's credential")?;
        Ok(())
    })
    .await?;
    cluster.record.note("the cluster is healthy");
    cluster.record.count(ChaosEventKind::AcknowledgedWrites);
    cluster.record.count(ChaosEventKind::ConvergenceChecks);
    Ok(())
}

fn check_state(cluster: &LifeCluster, running: &[&LifeMachine]) -> anyhow::Result<()> {
    let mut replicas = running.iter().filter_map(|machine| machine.daemon.replica());
    if !replicas.any(|replica| replica.leadership().borrow().leading.is_some()) {
        return Err(cluster.stuck("there is no leader"));
    }
    let state = cluster.state()?;
    let (listed, members) = (state.nodes().count(), cluster.members().len());
    ensure!(
        listed == members,
        "the cluster lists {listed} nodes instead of {members}"
    );
    for machine in running {
        check_node(&state, machine).map_err(|error| machine.stuck(error))?;
    }
    let root = RootCertificate::from_der(&cluster.root()?)?;
    if !is_valid_now(root.not_before_ms(), root.not_after_ms()) {
        return Err(cluster.stuck("the root CA has expired or is not valid yet"));
    }
    if state
        .cluster()
        .is_some_and(|record| record.root_exposed || record.key_ring.len() > 1)
    {
        return Err(cluster.stuck("a rotation of the keys is owed or unfinished"));
    }
    for machine in running {
        check_keys(cluster, &state, &root, machine).map_err(|error| machine.stuck(error))?;
    }
    let worker = cluster.workers()[0];
    if worker.is_on.get() {
        check_service(&state, worker).map_err(|error| worker.stuck(error))?;
    }
    Ok(())
}

fn node_of<'a>(state: &'a State, machine: &LifeMachine) -> anyhow::Result<&'a Node> {
    state
        .named::<Node>(machine.name())
        .context("is not listed under its name")
}

fn is_valid_now(not_before_ms: i64, not_after_ms: i64) -> bool {
    (not_before_ms..not_after_ms).contains(&SimClock::Turmoil.now_ms())
}

fn check_node(state: &State, machine: &LifeMachine) -> anyhow::Result<()> {
    let node = node_of(state, machine)?;
    let status = node.status();
    ensure!(
        status == NodeStatus::Ready,
        "is {status:?}: {}",
        node.status_reason
    );
    ensure!(node.labels.contains(&machine.label()), "has lost its label");
    ensure!(
        node.quarantined_at == 0 && node.clone_alarm.is_none(),
        "was taken for a clone"
    );
    Ok(())
}

/// Checks that a machine has stored a current certificate, and that the cluster knows which key it uses.
fn check_keys(
    cluster: &LifeCluster,
    state: &State,
    root: &RootCertificate,
    machine: &LifeMachine,
) -> anyhow::Result<()> {
    let (node, keys) = (node_of(state, machine)?, machine.keys()?);
    let certificate = &keys.credentials.certificate;
    ensure!(
        is_valid_now(certificate.not_before_ms(), certificate.not_after_ms()),
        "has a certificate that has expired or is not valid yet"
    );
    ensure!(
        root.is_issuer_of(certificate),
        "has a certificate from a retired root CA"
    );
    let key_id = certificate.key_id().to_wire();
    let in_use = node.keys.iter().position(|key| key.key_id == key_id);
    for older in &node.keys[..in_use.context("has a key that is not listed")?] {
        let is_superseded = node.superseded.iter().any(|key| key.key_id == older.key_id);
        ensure!(is_superseded, "has an older key that is not superseded");
    }
    let knows_managers = machine.is_manager() || keys.managers.len() == cluster.managers().len();
    ensure!(knows_managers, "has stored an outdated list of managers");
    Ok(())
}

fn check_service(state: &State, worker: &LifeMachine) -> anyhow::Result<()> {
    let node = node_of(state, worker)?;
    let volume = state.named::<Volume>(VOLUME);
    ensure!(
        volume.is_some_and(|volume| volume.node_id == node.id && !volume.removing),
        "has lost its volume"
    );
    let running = worker.daemon.sandbox.running();
    let [task] = running.as_slice() else {
        bail!("runs {} tasks instead of one", running.len());
    };
    let has_secret = worker.daemon.sandbox.has_secret(task, SECRET, SECRET_VALUE);
    ensure!(has_secret, "runs a task without its secret");
    let service = state.named::<Service>(SERVICE).context("has lost its service")?;
    let is_reported = state.users_of::<Task>(service).any(|record| {
        let id = TaskId::try_from(record.id.as_slice()).map(|id| id.to_string());
        record.state() == TaskState::Running && id.is_ok_and(|id| id == task.as_str())
    });
    ensure!(
        is_reported,
        "runs a task that the cluster does not list as running"
    );
    Ok(())
}

/// Renews a user's certificate as the CLI does, and checks that the new one is accepted.
async fn log_in(cluster: &LifeCluster, stored: &Credentials) -> anyhow::Result<Control> {
    let address = &cluster.manager()?.address;
    let login = Box::pin(user::renew(stored, address)).await?;
    let mut control = UserCredentials::new(login)?.control(address)?;
    control.get_current_user(GetCurrentUserRequest {}).await?;
    Ok(control)
}

/// A user, its unused login token, a join token and a provisional volume. All expire if the clock jumps ahead.
pub(super) struct ShortLivedRecords {
    /// The name of the user and of the volume.
    name: String,
    user: Credentials,
    join_token_id: Vec<u8>,
    /// Whether the leader may rotate the root CA in this episode, which deletes the join token.
    may_rotate: bool,
}

impl ShortLivedRecords {
    /// Creates the records before the clocks in `scope` are stepped by `step_ms`.
    pub(super) async fn create(
        cluster: &LifeCluster,
        episode: u32,
        step_ms: i64,
        scope: ClockErrorScope,
    ) -> anyhow::Result<Self> {
        let name = format!("short-lived-{episode}");
        let user = cluster.add_user(&name, 30 * DAY_MS.unsigned_abs()).await?;
        let request = CreateLoginTokenRequest {
            request_id: new_id()?,
            selector: name.clone(),
            ..Default::default()
        };
        retry("user token", async || {
            cluster.control()?.create_login_token(request.clone()).await?;
            Ok(())
        })
        .await?;
        let volume = CreateVolumeRequest {
            name: name.clone(),
            provisional: true,
            ..Default::default()
        };
        cluster.create_volume(volume).await?;
        let may_rotate = Box::pin(may_rotate(cluster, step_ms, scope)).await?;
        let join_token_id = cluster.create_join_token(Role::Worker, "").await?.id;
        Ok(Self {
            name,
            user,
            join_token_id,
            may_rotate,
        })
    }

    /// Checks that all still exist, and that the user has access again.
    pub(super) async fn check(&self, cluster: &LifeCluster) -> anyhow::Result<()> {
        let state = cluster.state()?;
        let (user, volume) = (state.named::<User>(&self.name), state.named::<Volume>(&self.name));
        for (what, exists) in [
            ("user", user.is_some()),
            (
                "login token",
                user.is_some_and(|user| !user.login_tokens.is_empty()),
            ),
            (
                "join token",
                state.by_id::<JoinToken>(&self.join_token_id).is_some()
                    || (self.may_rotate && is_deleted_by_rotation(&state, &self.join_token_id)),
            ),
            (
                "provisional volume",
                volume.is_some_and(|volume| !volume.removing),
            ),
        ] {
            if !exists {
                let why = format!("a {what} was deleted before its time");
                cluster
                    .record
                    .violation(InvariantRule::WrongClockDeletesNothing, why);
            }
        }
        retry("the login of a user that expires", async || {
            Box::pin(log_in(cluster, &self.user)).await?;
            Ok(())
        })
        .await
    }
}

/// Returns whether the root CA is due for a rotation by the right clock, or is invalid by a wrong clock that the leader believes.
/// The error is too short to start a scheduled rotation.
async fn may_rotate(cluster: &LifeCluster, step_ms: i64, scope: ClockErrorScope) -> anyhow::Result<bool> {
    let status = retry("ca status", async || {
        Ok(cluster
            .control()?
            .get_rotation(GetRotationRequest {})
            .await?
            .into_inner())
    })
    .await?;
    let now_ms = SimClock::Turmoil.now_ms();
    // No episode lasts an hour. During a rotation, `due_at` is 0.
    if status.due_at <= now_ms + HOUR_MS {
        return Ok(true);
    }
    let root = RootCertificate::from_der(&cluster.root()?)?;
    let is_outvoted = scope == ClockErrorScope::OneMachine && cluster.managers().len() >= 3;
    let is_valid = (root.not_before_ms()..root.not_after_ms() - HOUR_MS).contains(&(now_ms + step_ms));
    Ok(!is_valid && !is_outvoted)
}

/// Returns whether a step of a root CA rotation has deleted the object `id`, rather than its expiry.
fn is_deleted_by_rotation(state: &State, id: &[u8]) -> bool {
    let records = || state.audit().records();
    let removal = records().find(|record| {
        record.action() == AuditAction::Remove && record.object.as_ref().is_some_and(|object| object.id == id)
    });
    removal.is_some_and(|removal| {
        records().any(|record| record.index == removal.index && record.action() == AuditAction::Rotate)
    })
}

/// Tries the `replaced` keys of removed and current nodes, and the administrator's first certificate if its root CA is
/// retired. Their holder knows the current root CA, so that only the managers can end an attempt.
pub(super) async fn check_old_keys_stay_out(
    cluster: &LifeCluster,
    admin: &Credentials,
    replaced: &[(&str, Arc<Credentials>)],
) -> anyhow::Result<()> {
    let manager = cluster.manager()?;
    let (address, bundle) = (
        manager.address.as_str(),
        manager.keys()?.credentials.bundle.clone(),
    );
    let copies = Vec::from_iter(replaced.iter().map(|(_, copy)| copy.with_bundle(bundle.clone())));
    let attempts = copies
        .iter()
        .map(|copy| Box::pin(gets_certificate(copy, address)));
    let results = try_join_all(attempts).await?;
    for ((name, _), is_accepted) in replaced.iter().zip(results) {
        if is_accepted {
            let why = format!("an old key of {name} got a new certificate");
            cluster.record.violation(InvariantRule::RetiredKeysStayOut, why);
        }
    }
    if bundle.issuer_of(&admin.certificate).is_none() {
        let mut control = Control::new(connect(&admin.with_bundle(bundle), address)?);
        let is_served = once("a request with an old certificate", async {
            anyhow::Ok(control.get_current_user(GetCurrentUserRequest {}).await.is_ok())
        });
        if is_served.await? {
            let why = "a certificate from the first root CA is accepted after its rotation";
            cluster.record.violation(InvariantRule::RetiredKeysStayOut, why);
        }
    }
    Ok(())
}

/// Returns whether a node's key gets a certificate by a renewal or by a re-enrollment. Fails if the manager does not
/// decide on the latter, because that would prove nothing.
async fn gets_certificate(copy: &Credentials, address: &str) -> anyhow::Result<bool> {
    retry("the request with an old key", async || {
        let renewal = CertificateRenewal::new(&SystemEntropy)?;
        if Box::pin(renewal.send(connect(copy, address)?)).await.is_ok() {
            return Ok(true);
        }
        let expect = ExpectedServerIdentity::AnyManager;
        match Box::pin(reenroll(copy, address, expect, &SystemEntropy)).await {
            Ok(_) => Ok(true),
            Err(CertificateRenewalError::Rpc(status)) if status.code() == tonic::Code::PermissionDenied => {
                Ok(false)
            }
            Err(error) => Err(anyhow::Error::from(error)),
        }
    })
    .await
}

fn connect(credentials: &Credentials, address: &str) -> anyhow::Result<Channel> {
    let identity = Identity::new(credentials.clone())?;
    Ok(tls::channel(
        &identity,
        address,
        ExpectedServerIdentity::AnyManager,
    )?)
}
