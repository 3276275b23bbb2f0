//! The simulated administrator. It creates the cluster, uses it while faults are injected, and checks that it recovers afterwards.
//!
//! Every call goes over the real API with a user's certificate, except `init`, which goes over the local socket.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use anyhow::Context as _;
use bulkhead_harness::client::{Control, ManagerClients, UserCredentials, new_id, new_user, secret};
use bulkhead_harness::{nodes, status};
use bulkhead_identity::user::UserLogin;
use bulkhead_identity::{Certificate, Credentials, PrivateKey, TrustBundle};
use bulkhead_platform::unix_socket;
use bulkhead_proto::timeouts::{HeartbeatTimeouts, as_millis};
use bulkhead_proto::wire::local_client::LocalClient;
use bulkhead_proto::wire::push_blob_request::Message as Part;
use bulkhead_proto::wire::{
    Availability, BlobHeader, Constraint, CreateImageRequest, CreateJoinTokenRequest, CreateSecretRequest,
    CreateServiceRequest, EnrollResponse, GetClusterStatusRequest, InitRequest, Kind, ListItem, ListRequest,
    PushBlobRequest, RemoveRequest, Resources, RoleBinding, SecretReference, ServiceSpec, Task, UserRole,
};
use bulkhead_proto::{Digest, NodeId, TaskId};
use futures::future::{join, join3};
use tokio::task::spawn_local;
use tokio::time::{Instant, sleep, timeout};

use super::machines::SimDaemonMachine;
use super::outage::WorkerOutage;
use super::{PORT, image};
use crate::client::{
    ControlApiClient, IMAGE, RPC_TIMEOUT, WriteRequestOutcome, create_registers, remove_request,
};
use crate::counts::ChaosEventKind;
use crate::rules::InvariantRule;
use crate::settled::{self, CONVERGENCE_TIMEOUT, WRITE_RECOVERY_TIMEOUT, is_running, tasks_of};
use crate::sim::record::SimRecorder;

/// The name of the service that the simulated administrator scales. A second service is pinned to the first
/// worker. Both services use a secret.
const SERVICE: &str = "work";
pub(super) const PINNED: &str = "pinned";
const SECRET: &str = "password";
const VALUE: &[u8] = b"what no file may hold";
/// The memory that each task reserves, in bytes. It is a quarter of a simulated worker's memory.
const MEMORY: u64 = 4 << 30;
/// The name of a second user, whose access is revoked during the simulation.
const GUEST: &str = "guest";
/// Maximum time for which a manager that is cut off from the cluster may still accept a revoked key. It
/// includes a margin for requests in flight.
const REVOCATION_GRACE: Duration = HeartbeatTimeouts::freshness(HeartbeatTimeouts::SHORTEST.election)
    .saturating_add(Duration::from_millis(100));
/// The time after which a follower that is cut off from the leader has become stale.
const STALE_AFTER: Duration = HeartbeatTimeouts::freshness(HeartbeatTimeouts::SHORTEST.election);
/// The time for which requests to a stale follower have to wait until its messages are delivered again.
const FOLLOWER_WAIT: Duration = Duration::from_millis(300);
/// The time allowed for the cluster to start, without faults.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(60);
/// The number of consecutive failed requests after which the administrator renews its certificate.
const FAILURES_BEFORE_RENEWAL: u32 = 4;

/// The phase that a simulation run is in.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum SimulationPhase {
    /// The first phase of a run, in which the cluster starts.
    Starting,
    /// The phase of a run in which the administrator changes nothing, while a worker may be cut off.
    Quiet,
    /// The phase of a run in which faults are injected.
    Faults,
    /// The phase of a run after all faults have been reverted.
    Healed,
    /// The last phase of a run, after the simulated administrator has finished its checks.
    Finished,
}

/// The state shared between the administrator and the simulation driver.
pub(super) struct SimAdminContext {
    pub(super) record: SimRecorder,
    /// The managers' addresses.
    pub(super) addresses: Rc<[String]>,
    /// All machines, with the managers first.
    pub(super) machines: Vec<Rc<SimDaemonMachine>>,
    pub(super) phase: Cell<SimulationPhase>,
    /// The root CA that issued certificates at the end of startup.
    pub(super) first_root: RefCell<Vec<u8>>,
    /// The time at which the revocation of the user [`GUEST`] was acknowledged.
    pub(super) revoked: Cell<Option<Instant>>,
}

impl SimAdminContext {
    fn client(&self, number: u64, admin: &UserCredentials) -> ControlApiClient {
        let managers = ManagerClients::new(admin.clone(), self.addresses.to_vec());
        let managers = managers.expect("the managers have addresses");
        ControlApiClient::new(number, self.record.plan.seed, managers, &self.record.history)
    }

    /// Sleeps for a random time of up to half the fault phase.
    async fn random_delay(&self, client: &ControlApiClient) {
        let fault_phase = u64::try_from(self.record.plan.fault_phase.as_micros()).unwrap_or(u64::MAX);
        sleep(client.rng.micros(0, fault_phase / 2)).await;
    }

    fn workers(&self) -> impl Iterator<Item = &Rc<SimDaemonMachine>> + Clone {
        self.machines.iter().filter(|machine| !machine.is_manager())
    }
}

/// Runs the simulated administrator, which uses the cluster and checks the results.
pub(super) async fn run(context: Rc<SimAdminContext>) -> turmoil::Result {
    match Box::pin(timeout(STARTUP_TIMEOUT, bootstrap_cluster(&context)))
        .await
        .context("timed out")
        .flatten()
    {
        Ok((admin, guest)) => operate(&context, &admin, &guest).await,
        Err(why) => {
            let why = format!("the cluster did not start: {why:#}");
            context.record.violation(InvariantRule::WritesResume, why);
        }
    }
    context.phase.set(SimulationPhase::Finished);
    Ok(())
}

/// Uses the cluster during the fault phase, and then checks that it recovers.
async fn operate(context: &Rc<SimAdminContext>, admin: &UserCredentials, guest: &UserCredentials) {
    context.record.note("the cluster is up");
    context.phase.set(SimulationPhase::Quiet);
    while context.phase.get() == SimulationPhase::Quiet {
        sleep(Duration::from_millis(20)).await;
    }
    let client = |number| context.client(number, admin);
    let workloads =
        (1..=context.record.plan.clients).map(|number| run_workload(context.clone(), client(number)));
    let mut clients: Vec<_> = workloads.map(spawn_local).collect();
    clients.push(spawn_local(revoke(context.clone(), client(2_000))));
    clients.push(spawn_local(rotate(context.clone(), client(2_002))));
    clients.push(spawn_local(probe_as_guest(
        context.clone(),
        context.client(2_001, guest),
    )));
    let refresher = spawn_local(refresh_credentials(client(2_003)));
    while context.phase.get() == SimulationPhase::Faults {
        sleep(Duration::from_millis(20)).await;
    }
    let mut client = client(1_000);
    check_write_recovery(context, &mut client).await;
    for client in clients {
        client.abort();
        let _cancelled = client.await;
    }
    check_convergence(context, &mut client).await;
    if let Err(error) = Box::pin(check_stale_follower_waits(context, &mut client)).await {
        let why = format!("a follower that was briefly cut off failed a request: {error:#}");
        context.record.violation(InvariantRule::NoNeedlessFailures, why);
    }
    refresher.abort();
    let _cancelled = refresher.await;
}

/// Creates the simulated cluster: runs `init` on the first manager and creates join tokens for the other
/// nodes. Then creates an image, a secret, the services and a second user. That user is revoked later
/// in the run.
async fn bootstrap_cluster(context: &SimAdminContext) -> anyhow::Result<(UserCredentials, UserCredentials)> {
    let (first, others) = context
        .machines
        .split_first()
        .context("the simulated cluster has no managers")?;
    let key = PrivateKey::generate()?;
    let request = InitRequest {
        listen: format!("0.0.0.0:{PORT}"),
        advertise: context.addresses[0].clone(),
        allow_fault_injection: true,
        election_timeout_ms: 0,
        node_timeout_ms: WorkerOutage::of(&context.record.plan)
            .map_or(0, |outage| as_millis(outage.node_timeout())),
        user_csr: key.csr()?,
        user_id: new_id()?,
        user_name: "admin".into(),
        name: first.name.clone(),
        autolock: false,
    };
    let initialized = loop {
        let mut local = LocalClient::new(unix_socket::connect(&first.socket()));
        match local.init(request.clone()).await {
            // The daemon may not have opened its socket yet.
            Err(status) if status.code() == tonic::Code::Unavailable => {
                sleep(Duration::from_millis(10)).await
            }
            initialized => break initialized?.into_inner(),
        }
    };
    let enrollment = initialized
        .user
        .context("the simulated administrator did not receive a certificate")?;
    let admin = UserCredentials::new(admin_login(key, enrollment)?)?;
    let mut control = admin.control(&context.addresses[0])?;
    for machine in others {
        let request = CreateJoinTokenRequest {
            request_id: new_id()?,
            join_token_id: new_id()?,
            role: machine.role.into(),
            ..Default::default()
        };
        machine.give_join_token(&control.create_join_token(request).await?.into_inner().join_token)?;
    }
    wait_until(async || {
        let status = control.get_cluster_status(GetClusterStatusRequest {}).await;
        status.is_ok_and(|status| {
            let voters = status.get_ref().members.iter().filter(|member| member.voter);
            voters.count() == context.addresses.len()
        })
    })
    .await;
    context.record.note("all managers are voters");
    context.first_root.replace(status(&mut control).await?.issuer);
    Box::pin(create_workload(&mut control, context)).await?;
    let (services, replicas) = ([SERVICE, PINNED].map(str::to_owned), context.workers().count());
    wait_until(async || {
        let tasks = tasks_of(&mut control, &services).await.unwrap_or_default();
        tasks.iter().filter(|task| is_running(task)).count() > replicas
    })
    .await;
    // The daemons handle tasks in the order of their IDs, so these belong in the run's digest.
    let tasks = tasks_of(&mut control, &services)
        .await
        .context("cannot list the tasks")?;
    for task in tasks.iter().filter_map(ListItem::of::<Task>) {
        let id = TaskId::try_from(task.id.as_slice())?;
        context.record.note(format_args!("task {id} is running"));
    }
    let guest = new_user(GUEST, RoleBinding::new(UserRole::Viewer, ""))?;
    let guest = admin.add_user(&context.addresses[0], guest).await?;
    Ok((admin, guest))
}

/// Returns the login of the administrator that `init` has created for `key`.
pub(super) fn admin_login(key: PrivateKey, enrollment: EnrollResponse) -> anyhow::Result<UserLogin> {
    let credentials = Credentials {
        key,
        certificate: Certificate::from_der(&enrollment.certificate)?,
        chain: enrollment.chain,
        bundle: TrustBundle::from_ders(enrollment.roots)?,
    };
    Ok(UserLogin {
        credentials,
        name: enrollment.name,
        managers: enrollment.managers,
    })
}

/// Uploads the test image. Only the caller's timeout limits the wait for the managers to store it.
pub(super) async fn push_image(control: &mut Control) -> anyhow::Result<()> {
    let blobs = image::blobs();
    for blob in &blobs {
        let header = BlobHeader {
            digest: Digest::of(blob).as_bytes().to_vec(),
            size: blob.len() as u64,
        };
        let parts = [Part::Header(header), Part::Data(blob.clone())]
            .map(|part| PushBlobRequest { message: Some(part) });
        control.push_blob(tokio_stream::iter(parts)).await?;
    }
    let manifest = &blobs[2];
    let request = CreateImageRequest {
        request_id: new_id()?,
        image_id: new_id()?,
        name: IMAGE.into(),
        manifest_digest: Digest::of(manifest).as_bytes().to_vec(),
        manifest_size: manifest.len() as u64,
        ..Default::default()
    };
    // A manager that has just joined may not accept blob replicas yet.
    wait_until(async || control.create_image(request.clone()).await.is_ok()).await;
    Ok(())
}

/// Creates an image, a secret, the objects that clients compete to update, and the services. The service that
/// is scaled later starts with one replica per worker.
async fn create_workload(control: &mut Control, context: &SimAdminContext) -> anyhow::Result<()> {
    push_image(control).await?;
    let request = CreateSecretRequest {
        request_id: new_id()?,
        secret_id: new_id()?,
        name: SECRET.into(),
        value: VALUE.to_vec(),
        ..Default::default()
    };
    control.create_secret(request).await?;
    create_registers(control, &context.record.history).await?;
    let spec = |name: &str, replicas| ServiceSpec {
        name: name.into(),
        image_name: IMAGE.into(),
        replicas,
        secrets: vec![SecretReference {
            name: SECRET.into(),
            ..Default::default()
        }],
        reservation: Some(Resources {
            memory_bytes: MEMORY,
            ..Default::default()
        }),
        ..ServiceSpec::default()
    };
    let mut first = None;
    wait_until(async || {
        let listed = nodes(control).await.unwrap_or_default();
        first = listed.into_iter().find(|node| node.name == "w1");
        first.is_some()
    })
    .await;
    let on_first_worker = Constraint {
        key: "node.id".into(),
        equal: true,
        value: NodeId::try_from(first.unwrap_or_default().id.as_slice())?.to_string(),
        ..Constraint::default()
    };
    let pinned = ServiceSpec {
        constraints: vec![on_first_worker],
        ..spec(PINNED, 1)
    };
    let replicas = u32::try_from(context.workers().count())?;
    for spec in [spec(SERVICE, replicas), pinned] {
        let request = CreateServiceRequest {
            request_id: new_id()?,
            service_id: new_id()?,
            spec: Some(spec),
        };
        control.create_service(request).await?;
    }
    Ok(())
}

/// Polls until the condition holds. Only the caller's timeout limits the wait.
async fn wait_until(mut holds: impl AsyncFnMut() -> bool) {
    while !holds().await {
        sleep(Duration::from_millis(100)).await;
    }
}

/// Runs a random mix of administrator actions.
async fn run_workload(context: Rc<SimAdminContext>, mut client: ControlApiClient) {
    for turn in 1.. {
        sleep(client.rng.micros(20_000, 400_000)).await;
        match client.rng.below(20) {
            0..=7 => {
                let created = client.write().await;
                context
                    .record
                    .note(format_args!("secret {turn} created: {created}"));
            }
            8 => scale(&context, &mut client).await,
            9 => drain(&context, &mut client).await,
            _ => Box::pin(client.contend()).await,
        }
    }
}

/// Sets a random replica count that always fits on two workers. Sometimes also starts a rolling update.
async fn scale(context: &SimAdminContext, client: &mut ControlApiClient) {
    let Some((mut spec, version, _)) = client.read_service(SERVICE).await else {
        return;
    };
    spec.replicas = u32::try_from(client.rng.below(4)).unwrap_or(1);
    spec.force_update += u64::from(client.rng.percent(40));
    let (replicas, updates) = (spec.replicas, spec.force_update);
    if Box::pin(client.update(spec, version)).await.is_done() {
        context.record.note(format!(
            "scaled to {replicas} replicas, with {updates} updates so far"
        ));
    }
}

/// Drains a random worker until the end of the fault phase.
async fn drain(context: &SimAdminContext, client: &mut ControlApiClient) {
    let workers: Vec<&str> = context.workers().map(|machine| machine.name.as_str()).collect();
    if let Some(worker) = client.rng.pick(&workers)
        && client.set_availability(worker, Availability::Drain).await
    {
        context.record.count(ChaosEventKind::WorkerFaults);
        context.record.note(format_args!("{worker} is drained"));
    }
}

/// Rotates the root CA up to twice, at random times.
async fn rotate(context: Rc<SimAdminContext>, mut client: ControlApiClient) {
    for _ in 0..client.rng.below(3) {
        context.random_delay(&client).await;
        if client.rotate().await {
            context.record.note("the root is rotated");
            context.record.count(ChaosEventKind::Rotations);
        }
    }
}

/// Keeps the administrator's trust bundle and certificate up to date for all clients, as the CLI does. Also recovers
/// from a missed root CA rotation.
async fn refresh_credentials(mut client: ControlApiClient) {
    let mut failures = 0;
    loop {
        sleep(client.rng.micros(100_000, 300_000)).await;
        let at = client.random_manager();
        let Ok(mut control) = client.managers.control(at) else {
            return;
        };
        let admin = client.managers.user();
        let endpoint = client.managers.endpoint(at);
        // A failure is retried in the next iteration.
        let _refreshed = match timeout(RPC_TIMEOUT, status(&mut control)).await {
            Ok(Ok(status)) => {
                failures = 0;
                admin.refresh_credentials(endpoint, &status).await
            }
            Ok(Err(_)) | Err(_) => {
                failures += 1;
                match failures % FAILURES_BEFORE_RENEWAL {
                    0 => admin.renew(endpoint).await,
                    _ => Ok(()),
                }
            }
        };
    }
}

/// Revokes the second user, [`GUEST`], at a random time.
async fn revoke(context: Rc<SimAdminContext>, mut client: ControlApiClient) {
    context.random_delay(&client).await;
    let Ok(request_id) = new_id() else { return };
    let request = RemoveRequest {
        request_id,
        kind: Kind::User.into(),
        selector: GUEST.into(),
        ..RemoveRequest::default()
    };
    let send = |mut control: Control, request| async move { control.remove_object(request).await };
    while !matches!(
        client.send_with_retry(RPC_TIMEOUT, request.clone(), send).await,
        WriteRequestOutcome::Done(..)
    ) {}
    context.record.note("the guest is revoked");
    context.revoked.set(Some(Instant::now()));
}

/// Repeatedly sends requests as the user [`GUEST`], whose key is revoked during the simulation. Checks
/// that the requests are denied after the revocation.
async fn probe_as_guest(context: Rc<SimAdminContext>, mut client: ControlApiClient) {
    let mut denied = false;
    loop {
        sleep(client.rng.micros(20_000, 200_000)).await;
        let at = client.random_manager();
        let Ok(mut control) = client.managers.control(at) else {
            return;
        };
        let is_revoked = context
            .revoked
            .get()
            .is_some_and(|since| since.elapsed() > REVOCATION_GRACE);
        let served = timeout(RPC_TIMEOUT, control.list_objects(ListRequest::of(Kind::Secret))).await;
        match (is_revoked, served) {
            (true, Ok(Ok(_))) => context.record.violation(
                InvariantRule::RevokedClientsDenied,
                format_args!("m{} served a removed user", at + 1),
            ),
            (true, Ok(Err(_))) if !denied => {
                denied = true;
                context.record.note("the guest is denied");
            }
            _ => {}
        }
    }
}

/// Checks that a write succeeds soon after all faults are reverted.
async fn check_write_recovery(context: &SimAdminContext, client: &mut ControlApiClient) {
    let served = timeout(WRITE_RECOVERY_TIMEOUT, async {
        while !client.write().await {
            sleep(Duration::from_millis(20)).await;
        }
    });
    match served.await {
        Ok(()) => context.record.note("a write succeeded"),
        Err(_) => context.record.violation(
            InvariantRule::WritesResume,
            "no write succeeded after all faults were reverted",
        ),
    }
}

/// Checks that the simulated cluster has converged. The running tasks must match the desired state, every
/// task must have its secret, all nodes must have rejoined, and only one root CA may remain.
async fn check_convergence(context: &SimAdminContext, client: &mut ControlApiClient) {
    let mut last = Err((InvariantRule::WritesResume, "no manager responds".to_owned()));
    let settled = timeout(CONVERGENCE_TIMEOUT, async {
        sleep(Duration::from_secs(1)).await; // let in-flight requests finish first
        for worker in context.workers() {
            while !client.set_availability(&worker.name, Availability::Active).await {}
        }
        wait_until(async || {
            last = check_desired_state(context, client).await;
            last.is_ok()
        })
        .await;
    });
    let _late = settled.await; // on timeout, `last` holds the remaining difference
    match last {
        Ok(()) => {
            context.record.note("the desired tasks are running");
            context.record.count(ChaosEventKind::ConvergenceChecks);
        }
        Err((rule, why)) => context
            .record
            .violation(rule, why + ", long after all faults were reverted"),
    }
}

/// Delays all messages between a follower and the other managers until the follower is stale. Checks that a read and a
/// write that it receives in that state succeed, and so does the removal of an object that it does not know yet.
async fn check_stale_follower_waits(
    context: &SimAdminContext,
    client: &mut ControlApiClient,
) -> anyhow::Result<()> {
    let managers = &context.machines[..context.addresses.len()];
    let is_follower = |machine: &Rc<SimDaemonMachine>| {
        machine.replica().is_some_and(|replica| {
            let leader = replica.leadership().borrow().leader;
            leader.is_some_and(|leader| leader != replica.member())
        })
    };
    // A manager whose disk has failed may still exit.
    let is_healthy = !context.record.violated() && managers.iter().all(|machine| !machine.failing.get());
    let Some(at) = managers.iter().position(is_follower).filter(|_| is_healthy) else {
        return Ok(());
    };
    let mut reader = client.managers.control(at)?;
    let (mut writer, request) = (reader.clone(), secret(b"delayed".to_vec())?);
    let (mut creator, mut remover) = (
        client.managers.control((at + 1) % managers.len())?,
        reader.clone(),
    );
    let missed = secret(b"missed".to_vec())?;
    let removal = remove_request(Kind::Secret, &missed.name)?;
    let follower = managers[at].name.as_str();
    let others = managers.iter().map(|machine| machine.name.as_str());
    let others = Vec::from_iter(others.filter(|name| *name != follower));
    for other in &others {
        turmoil::hold(follower, *other);
    }
    let early = async {
        creator
            .create_secret(missed)
            .await
            .context("the write elsewhere")?;
        remover.remove_object(removal).await.context("the removal")
    };
    let late = async {
        sleep(STALE_AFTER).await;
        let read = Box::pin(reader.list_objects(ListRequest::of(Kind::Service)));
        let (read, written) = join(read, Box::pin(writer.create_secret(request))).await;
        read.context("the read")?;
        written.context("the write")
    };
    let release = async {
        sleep(STALE_AFTER + FOLLOWER_WAIT).await;
        for other in &others {
            turmoil::release(follower, *other);
        }
    };
    let requests = join3(Box::pin(early), Box::pin(late), release);
    let (early, late, ()) = timeout(WRITE_RECOVERY_TIMEOUT, requests).await?;
    early?;
    late?;
    Ok(())
}

/// Returns the first difference between the actual and the desired state as an error.
async fn check_desired_state(
    context: &SimAdminContext,
    client: &mut ControlApiClient,
) -> Result<(), (InvariantRule, String)> {
    let differs = |why: String| Err((InvariantRule::DesiredTasksRunning, why));
    let Some((spec, ..)) = client.read_service(SERVICE).await else {
        return differs("could not read the service".into());
    };
    let services = [SERVICE, PINNED].map(str::to_owned);
    let replicas = spec.replicas as usize + 1;
    let tasks = settled::check_converged(&mut client.managers, &services, replicas).await?;
    let rotated = context.record.history.lock().counts[ChaosEventKind::Rotations] > 0;
    if let Ok(mut control) = client.managers.control(0)
        && let Ok(status) = status(&mut control).await
        && rotated
        && *context.first_root.borrow() == status.issuer
    {
        return Err((
            InvariantRule::RotationCompletes,
            "the previous root CA still issues certificates after the rotation".into(),
        ));
    }
    let tasks = tasks.iter().filter_map(ListItem::of::<Task>);
    let ids = tasks.filter_map(|task| Some(TaskId::try_from(task.id.as_slice()).ok()?.to_string()));
    let mut wanted = Vec::from_iter(ids);
    let mut running = Vec::new();
    for worker in context.workers() {
        for task in worker.sandbox.running() {
            if !worker.sandbox.has_secret(&task, SECRET, VALUE) {
                return differs(format!("task {} does not have its secret", task.as_str()));
            }
            running.push(task.as_str().to_owned());
        }
    }
    running.sort_unstable();
    wanted.sort_unstable();
    if running != wanted {
        return differs(format!("running tasks are {running:?}, expected {wanted:?}"));
    }
    for at in 0..client.managers.count() {
        check_can_sign(client, at).await.map_err(|error| {
            let why = format!("m{} cannot issue certificates: {error:#}", at + 1);
            (InvariantRule::RootKeyDecryptable, why)
        })?;
    }
    Ok(())
}

/// Checks that a manager can decrypt the private key of the current root CA, by requesting a certificate.
async fn check_can_sign(client: &mut ControlApiClient, at: usize) -> anyhow::Result<()> {
    let name = format!("user-{}", client.history.now_us());
    let request = new_user(&name, RoleBinding::new(UserRole::Viewer, ""))?;
    client
        .managers
        .user()
        .add_user(client.managers.endpoint(at), request)
        .await?;
    Ok(())
}
