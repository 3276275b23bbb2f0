//! The simulated operator. It creates the cluster, uses it while faults are injected, and checks that it recovers afterwards.
//!
//! Every call goes over the real API with an operator's certificate, except `init`, which goes over the local socket.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use anyhow::Context as _;
use bulkhead_identity::{Bundle, Certificate, Credentials, Identity, Key, local};
use bulkhead_lab::client::{Control, Managers, Operator, new_id};
use bulkhead_lab::{nodes, status};
use bulkhead_proto::timeouts::Timeouts;
use bulkhead_proto::wire::local_client::LocalClient;
use bulkhead_proto::wire::push_blob_request::Message as Part;
use bulkhead_proto::wire::{
    Availability, BlobHeader, Constraint, CreateImageRequest, CreateSecretRequest, CreateServiceRequest,
    CreateTicketRequest, EnrolResponse, GetClusterStatusRequest, InitRequest, IssueOperatorRequest, Kind,
    ListRequest, Listed, PushBlobRequest, RemoveRequest, Resources, SecretReference, ServiceSpec, Task,
};
use bulkhead_proto::{Digest, NodeId, TaskId};
use tokio::task::spawn_local;
use tokio::time::{Instant, sleep, timeout};

use super::machines::Machine;
use super::{PORT, image};
use crate::client::{CALL, Client, IMAGE, Outcome, make_registers};
use crate::counts::Tried;
use crate::rules::Rule;
use crate::settled::{self, SERVES, SETTLES, runs, tasks_of};
use crate::sim::record::Record;

/// The services that run in the cluster: as many tasks as an operator asks for, each with a secret, and one that the first worker
/// alone may have.
const SERVICE: &str = "work";
const PINNED: &str = "pinned";
const SECRET: &str = "password";
const VALUE: &[u8] = b"what no file may hold";
/// What each task reserves: a quarter of a worker.
const MEMORY: u64 = 4 << 30;
/// The operator who is revoked.
const GUEST: &str = "guest";
/// A manager that is cut off may take a revoked key for so long; a moment more for what is under way.
const SHUT_OUT: Duration =
    Timeouts::freshness(Timeouts::SHORTEST.election).saturating_add(Duration::from_millis(100));
/// The cluster comes up within this time, while nothing goes wrong.
const UP: Duration = Duration::from_secs(60);
/// After so many vain questions in a row an operator asks to come back by its key.
const VAIN: u32 = 4;

/// How far a run is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Phase {
    /// The cluster comes up.
    Rising,
    /// Things go wrong.
    Trouble,
    /// Every fault was taken back.
    Well,
    /// The operator has seen enough.
    Over,
}

/// What the operator shares with whoever drives the run.
pub(super) struct Course {
    pub(super) record: Record,
    /// Where managers are reached.
    pub(super) addresses: Rc<[String]>,
    /// Managers first.
    pub(super) machines: Vec<Rc<Machine>>,
    pub(super) phase: Cell<Phase>,
    /// The root that signed when the cluster was up.
    pub(super) first_root: RefCell<Vec<u8>>,
    /// When the guest's revocation was acknowledged.
    pub(super) revoked: Cell<Option<Instant>>,
}

impl Course {
    fn client(&self, number: u64, operator: &Operator) -> Client {
        let managers = Managers::new(operator.clone(), self.addresses.to_vec());
        let managers = managers.expect("they have addresses");
        Client::new(number, self.record.plan.seed, managers, &self.record.history)
    }

    /// Waits for some time within the first half of the trouble.
    async fn some_time(&self, client: &Client) {
        let trouble = u64::try_from(self.record.plan.trouble.as_micros()).unwrap_or(u64::MAX);
        sleep(client.dice.micros(0, trouble / 2)).await;
    }

    fn workers(&self) -> impl Iterator<Item = &Rc<Machine>> + Clone {
        self.machines.iter().filter(|it| !it.manages())
    }
}

/// The operator's whole part.
pub(super) async fn run(course: Rc<Course>) -> turmoil::Result {
    match timeout(UP, rise(&course)).await.context("not in time").flatten() {
        Ok((operator, guest)) => operate(&course, &operator, &guest).await,
        Err(why) => {
            let why = format!("the cluster did not come up: {why:#}");
            course.record.violation(Rule::ServesAgain, why);
        }
    }
    course.phase.set(Phase::Over);
    Ok(())
}

/// Uses the cluster while things go wrong, and then holds it to what it must give.
async fn operate(course: &Rc<Course>, operator: &Operator, guest: &Operator) {
    course.record.note("the cluster is up");
    course.phase.set(Phase::Trouble);
    let client = |number| course.client(number, operator);
    let users = (1..=course.record.plan.clients).map(|number| use_it(course.clone(), client(number)));
    let mut clients: Vec<_> = users.map(spawn_local).collect();
    clients.push(spawn_local(revoke(course.clone(), client(2_000))));
    clients.push(spawn_local(rotate(course.clone(), client(2_002))));
    clients.push(spawn_local(knock(course.clone(), course.client(2_001, guest))));
    let following = spawn_local(follow(client(2_003)));
    while course.phase.get() == Phase::Trouble {
        sleep(Duration::from_millis(20)).await;
    }
    let mut client = client(1_000);
    serves(course, &mut client).await;
    for client in clients {
        client.abort();
        let _cancelled = client.await;
    }
    settles(course, &mut client).await;
    following.abort();
    let _cancelled = following.await;
}

/// Makes the cluster: the first manager by `init`, everybody else with tickets; then an image, a secret and services, and
/// a second operator, who will be revoked.
async fn rise(course: &Course) -> anyhow::Result<(Operator, Operator)> {
    let (first, others) = course.machines.split_first().context("no manager")?;
    let key = Key::generate()?;
    let request = InitRequest {
        listen: format!("0.0.0.0:{PORT}"),
        advertise: course.addresses[0].clone(),
        lab: true,
        election_timeout_ms: 0,
        node_timeout_ms: 0,
        operator_csr: key.csr()?,
        operator_id: new_id()?,
        operator_name: "admin".into(),
        name: first.name.clone(),
        autolock: false,
    };
    let made = loop {
        let mut local = LocalClient::new(local::connect(&first.socket()));
        match local.init(request.clone()).await {
            // The program may not have opened its socket yet.
            Err(status) if status.code() == tonic::Code::Unavailable => {
                sleep(Duration::from_millis(10)).await
            }
            made => break made?.into_inner(),
        }
    };
    let answer = made.operator.context("no certificate for the operator")?;
    let admin = operator(key, answer)?;
    let mut control = admin.control(&course.addresses[0])?;
    for machine in others {
        let request = CreateTicketRequest {
            request_id: new_id()?,
            ticket_id: new_id()?,
            role: machine.role.into(),
            ..Default::default()
        };
        machine.give_ticket(&control.create_ticket(request).await?.into_inner().ticket)?;
    }
    until(async || {
        let status = control.get_cluster_status(GetClusterStatusRequest {}).await;
        status.is_ok_and(|status| {
            let voters = status.get_ref().members.iter().filter(|member| member.voter);
            voters.count() == course.addresses.len()
        })
    })
    .await;
    course.record.note("all managers vote");
    course.first_root.replace(status(&mut control).await?.issuer);
    furnish(&mut control, course).await?;
    let (services, replicas) = ([SERVICE, PINNED].map(str::to_owned), course.workers().count());
    until(async || {
        let tasks = tasks_of(&mut control, &services).await.unwrap_or_default();
        tasks.iter().filter(|it| runs(it)).count() > replicas
    })
    .await;
    let key = Key::generate()?;
    let answer = control.issue_operator(another(GUEST, &key)?).await?.into_inner();
    Ok((admin, operator(key, answer)?))
}

fn operator(key: Key, answer: EnrolResponse) -> anyhow::Result<Operator> {
    Ok(Operator::new(Identity::new(Credentials {
        key,
        certificate: Certificate::from_der(&answer.certificate)?,
        chain: answer.chain,
        bundle: Bundle::from_ders(answer.roots)?,
    })?))
}

/// Asks for the certificate of another operator.
fn another(name: &str, key: &Key) -> anyhow::Result<IssueOperatorRequest> {
    Ok(IssueOperatorRequest {
        request_id: new_id()?,
        node_id: new_id()?,
        name: name.to_owned(),
        csr: key.csr()?,
        validity_ms: 0,
    })
}

/// An image, a secret, the objects that clients contend for, and the services, one of them with as many replicas as there are workers.
async fn furnish(control: &mut Control, course: &Course) -> anyhow::Result<()> {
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
    };
    // A manager that has just become one may not take copies yet.
    until(async || control.create_image(request.clone()).await.is_ok()).await;
    let request = CreateSecretRequest {
        request_id: new_id()?,
        secret_id: new_id()?,
        name: SECRET.into(),
        value: VALUE.to_vec(),
        ..Default::default()
    };
    control.create_secret(request).await?;
    make_registers(control, &course.record.history).await?;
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
    until(async || {
        let listed = nodes(control).await.unwrap_or_default();
        first = listed.into_iter().find(|node| node.name == "w1");
        first.is_some()
    })
    .await;
    let here = Constraint {
        key: "node.id".into(),
        equal: true,
        value: NodeId::try_from(first.unwrap_or_default().id.as_slice())?.to_string(),
        ..Constraint::default()
    };
    let pinned = ServiceSpec {
        constraints: vec![here],
        ..spec(PINNED, 1)
    };
    let replicas = u32::try_from(course.workers().count())?;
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

async fn until(mut holds: impl AsyncFnMut() -> bool) {
    while !holds().await {
        sleep(Duration::from_millis(100)).await;
    }
}

/// Uses the cluster as operators do.
async fn use_it(course: Rc<Course>, mut client: Client) {
    for turn in 1.. {
        sleep(client.dice.micros(20_000, 400_000)).await;
        match client.dice.below(20) {
            0..=7 => {
                let made = client.write().await;
                course.record.note(format_args!("secret {turn} is made: {made}"));
            }
            8 => scale(&course, &mut client).await,
            9 => drain(&course, &mut client).await,
            _ => Box::pin(client.contend()).await,
        }
    }
}

/// Asks for another number of replicas; they fit on two workers, wherever they are.
async fn scale(course: &Course, client: &mut Client) {
    let Some((mut spec, version, _)) = client.service(SERVICE).await else {
        return;
    };
    spec.replicas = u32::try_from(client.dice.below(4)).unwrap_or(1);
    let replicas = spec.replicas;
    if client.update(spec, version).await.is_done() {
        course.record.note(format!("{replicas} replicas are asked for"));
    }
}

/// Has a worker take no tasks, until all is well.
async fn drain(course: &Course, client: &mut Client) {
    let workers: Vec<&str> = course.workers().map(|it| it.name.as_str()).collect();
    if let Some(worker) = client.dice.pick(&workers)
        && client.set(worker, Availability::Drain).await
    {
        course.record.count(Tried::WorkerFaults);
        course.record.note(format_args!("{worker} takes no tasks"));
    }
}

/// Has the root rotated at some time, or not.
async fn rotate(course: Rc<Course>, mut client: Client) {
    for _ in 0..client.dice.below(3) {
        course.some_time(&client).await;
        if client.rotate().await {
            course.record.note("the root is rotated");
            course.record.count(Tried::Rotations);
        }
    }
}

/// Takes up new roots and certificates for all clients, as a context does; where it was late it comes back by its key.
async fn follow(mut client: Client) {
    let mut vain = 0;
    loop {
        sleep(client.dice.micros(100_000, 300_000)).await;
        let at = client.any();
        let Ok(mut control) = client.managers.control(at) else {
            return;
        };
        let operator = client.managers.operator();
        let endpoint = client.managers.endpoint(at);
        // What fails now is tried again.
        let _followed = match timeout(CALL, status(&mut control)).await {
            Ok(Ok(status)) => {
                vain = 0;
                operator.follow(endpoint, &status).await
            }
            Ok(Err(_)) | Err(_) => {
                vain += 1;
                match vain % VAIN {
                    0 => operator.come_back(endpoint).await,
                    _ => Ok(()),
                }
            }
        };
    }
}

/// Revokes the guest at some time.
async fn revoke(course: Rc<Course>, mut client: Client) {
    course.some_time(&client).await;
    let Ok(request_id) = new_id() else { return };
    let request = RemoveRequest {
        request_id,
        kind: Kind::Node.into(),
        operators: true,
        selector: GUEST.into(),
        ..RemoveRequest::default()
    };
    let send = |mut control: Control, request| async move { control.remove_object(request).await };
    while !matches!(
        client.change(CALL, request.clone(), send).await,
        Outcome::Done(..)
    ) {}
    course.record.note("the guest is revoked");
    course.revoked.set(Some(Instant::now()));
}

/// Asks some manager again and again, as the guest.
async fn knock(course: Rc<Course>, mut client: Client) {
    let mut refused = false;
    loop {
        sleep(client.dice.micros(20_000, 200_000)).await;
        let at = client.any();
        let Ok(mut control) = client.managers.control(at) else {
            return;
        };
        let out = course
            .revoked
            .get()
            .is_some_and(|since| since.elapsed() > SHUT_OUT);
        let served = timeout(CALL, control.list_objects(ListRequest::of(Kind::Secret))).await;
        match (out, served) {
            (true, Ok(Ok(_))) => course.record.violation(
                Rule::NobodyRevokedIsServed,
                format_args!("m{} served an operator who was revoked before", at + 1),
            ),
            (true, Ok(Err(_))) if !refused => {
                refused = true;
                course.record.note("the guest is refused");
            }
            _ => {}
        }
    }
}

/// A write must be served soon.
async fn serves(course: &Course, client: &mut Client) {
    let served = timeout(SERVES, async {
        while !client.write().await {
            sleep(Duration::from_millis(20)).await;
        }
    });
    match served.await {
        Ok(()) => course.record.note("a write is served"),
        Err(_) => course
            .record
            .violation(Rule::ServesAgain, "no write was served after everything healed"),
    }
}

/// What runs on the machines becomes what was asked for, every task has its secret, everybody is back, and one root is left.
async fn settles(course: &Course, client: &mut Client) {
    let mut last = Err((Rule::ServesAgain, "nobody answers".to_owned()));
    let settled = timeout(SETTLES, async {
        sleep(Duration::from_secs(1)).await; // what was on its way comes first
        for worker in course.workers() {
            while !client.set(&worker.name, Availability::Active).await {}
        }
        until(async || {
            last = gap(course, client).await;
            last.is_ok()
        })
        .await;
    });
    let _late = settled.await; // the last look says what is missing then
    match last {
        Ok(()) => {
            course.record.note("what was asked for runs");
            course.record.count(Tried::Settled);
        }
        Err((rule, why)) => course
            .record
            .violation(rule, why + ", long after everything healed"),
    }
}

/// How the cluster differs from what it should be.
async fn gap(course: &Course, client: &mut Client) -> Result<(), (Rule, String)> {
    let differs = |why: String| Err((Rule::WhatIsAskedForRuns, why));
    let Some((spec, ..)) = client.service(SERVICE).await else {
        return differs("the service cannot be read".into());
    };
    let services = [SERVICE, PINNED].map(str::to_owned);
    let replicas = spec.replicas as usize + 1;
    let tasks = settled::look(&mut client.managers, &services, replicas).await?;
    let rotated = course.record.history.did().counts[Tried::Rotations] > 0;
    if let Ok(mut control) = client.managers.control(0)
        && let Ok(status) = status(&mut control).await
        && rotated
        && *course.first_root.borrow() == status.issuer
    {
        return Err((Rule::RotationEnds, "the root of before the rotation signs".into()));
    }
    let tasks = tasks.iter().filter_map(Listed::of::<Task>);
    let ids = tasks.filter_map(|task| Some(TaskId::try_from(task.id.as_slice()).ok()?.to_string()));
    let mut wanted = Vec::from_iter(ids);
    let mut running = Vec::new();
    for worker in course.workers() {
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
        return differs(format!("{running:?} run and {wanted:?} should"));
    }
    for at in 0..client.managers.count() {
        signs(client, at).await.map_err(|error| {
            let why = format!("m{} signs nothing: {error:#}", at + 1);
            (Rule::RootKeyOpens, why)
        })?;
    }
    Ok(())
}

/// The key of the root that signs opens at a manager.
async fn signs(client: &mut Client, at: usize) -> anyhow::Result<()> {
    let name = format!("operator-{}", client.history.now_us());
    let request = another(&name, &Key::generate()?)?;
    client.managers.control(at)?.issue_operator(request).await?;
    Ok(())
}
