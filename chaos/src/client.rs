//! A client of the managers' API, for simulations and for real clusters. It creates secrets, competes with other clients for
//! conditional updates, and records every answer in the history.

use std::collections::VecDeque;
use std::time::Duration;

use bulkhead_lab::client::{Control, Managers, new_id, secret};
use bulkhead_proto::wire::{
    Availability, ChangeResponse, CreateServiceRequest, Kind, Label, ListRequest, RemoveRequest,
    RotateRootRequest, Service, ServiceSpec, UpdateNodeRequest, UpdateServiceRequest,
};
use bulkhead_proto::{CODE_KEY, Code};
use tokio::time::{Instant, sleep, timeout};
use tonic::{Response, Status};

use crate::check::{Action, Told};
use crate::counts::Tried;
use crate::history::{Fate, History, PREFIX};
use crate::rules::Rule;
use crate::sim::dice::Dice;

/// The image of what clients make.
pub(crate) const IMAGE: &str = "bulkhead-chaos:probe";
/// Objects that clients contend for: services without replicas, whose label is the value.
pub(crate) const REGISTERS: usize = 4;
const LABEL: &str = "value";
/// A manager answers far sooner, even to say that nobody leads.
pub(crate) const CALL: Duration = Duration::from_secs(2);
/// Who makes an object goes to the next manager after this: what it waits for is the cluster, not one manager that stands still.
const HASTE: Duration = Duration::from_millis(400);
/// A change is sent again for so long; what became of it is unknown then.
const PATIENCE: Duration = Duration::from_secs(10);
/// Between two tries at managers that refuse at once.
const PAUSE: Duration = Duration::from_millis(5);
/// Secrets that stay; older ones are removed, so that a long run does not fill the store.
const KEPT: usize = 200;

/// What a request came to.
#[derive(Debug)]
pub(crate) enum Outcome<T> {
    /// It was made; whether this is the answer to the only try.
    Done(T, bool),
    Refused,
    Unknown,
}

impl<T> Outcome<T> {
    pub(crate) fn is_done(&self) -> bool {
        matches!(self, Self::Done(..))
    }
}

/// One client, with connections of its own to each manager.
#[derive(Debug)]
pub(crate) struct Client {
    pub(crate) managers: Managers,
    pub(crate) history: History,
    pub(crate) dice: Dice,
    number: u64,
    serial: u64,
    kept: VecDeque<String>,
}

impl Client {
    /// One with a number of its own.
    pub(crate) fn new(number: u64, seed: u64, managers: Managers, history: &History) -> Self {
        Self {
            managers,
            history: history.clone(),
            dice: Dice::new(seed, 100 + number),
            number,
            serial: 0,
            kept: VecDeque::new(),
        }
    }

    /// Some manager, by number.
    pub(crate) fn any(&self) -> usize {
        self.dice.below(self.managers.count())
    }

    /// Sends a request for a change to one manager after the other until it is answered. Each try may take `each`.
    pub(crate) async fn change<R: Clone, T, F>(
        &mut self,
        each: Duration,
        request: R,
        send: impl Fn(Control, R) -> F,
    ) -> Outcome<T>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let (first, end) = (self.any(), Instant::now() + PATIENCE);
        let mut sent = false;
        for turn in 0.. {
            let Ok(control) = self.managers.control((first + turn) % self.managers.count()) else {
                break;
            };
            if sent {
                self.history.count(Tried::Repeats);
            }
            match timeout(each, send(control, request.clone())).await {
                Ok(Ok(done)) => return Outcome::Done(done.into_inner(), !sent),
                // What was sent before may have been made, and others may have changed it since.
                Ok(Err(status)) if is_refusal(&status) && sent => return Outcome::Unknown,
                Ok(Err(status)) if is_refusal(&status) => return Outcome::Refused,
                Ok(Err(_)) | Err(_) => sent = true,
            }
            if Instant::now() > end {
                break;
            }
            sleep(PAUSE).await;
        }
        Outcome::Unknown
    }

    /// Makes a secret; whether that was acknowledged.
    pub(crate) async fn write(&mut self) -> bool {
        self.serial += 1;
        let name = format!("{PREFIX}{}-{}", self.number, self.serial);
        let Ok(mut request) = secret(name.clone().into_bytes()) else {
            return false;
        };
        request.name.clone_from(&name);
        let sent_us = self.history.sends(&name);
        let send = |mut control: Control, request| async move { control.create_secret(request).await };
        match self.change(HASTE, request, send).await {
            Outcome::Done(change, _) => {
                self.history
                    .acknowledged(&name, Fate::Made, sent_us, change.index);
                self.kept.push_back(name);
            }
            Outcome::Refused => {
                self.history.refused(&name);
                return false;
            }
            Outcome::Unknown => {
                self.history.count(Tried::Unknown);
                return false;
            }
        }
        if self.kept.len() > KEPT
            && let Some(oldest) = self.kept.pop_front()
        {
            self.remove(&oldest).await;
        }
        true
    }

    async fn remove(&mut self, name: &str) {
        let Ok(request) = removal(Kind::Secret, name) else {
            return;
        };
        let sent_us = self.history.sends(name);
        let send = |mut control: Control, request| async move { control.remove_object(request).await };
        match self.change(HASTE, request, send).await {
            Outcome::Done(change, _) => {
                self.history
                    .acknowledged(name, Fate::Removed, sent_us, change.index);
            }
            // That it is not there is said of one that a request before removed, too.
            Outcome::Refused | Outcome::Unknown => self.history.count(Tried::Unknown),
        }
    }

    /// A service as some manager tells it: spec, version, and the index of what it tells.
    pub(crate) async fn service(&mut self, name: &str) -> Option<(ServiceSpec, u64, u64)> {
        let mut control = self.managers.control(self.any()).ok()?;
        let newest = self.history.did().newest;
        let request = ListRequest {
            selector: name.to_owned(),
            ..ListRequest::of(Kind::Service)
        };
        let Ok(Ok(answer)) = timeout(CALL, control.list_objects(request)).await else {
            self.history.count(Tried::Unread);
            return None;
        };
        let answer = answer.into_inner();
        self.history.count(Tried::Reads);
        if answer.index < newest {
            let index = answer.index;
            let evidence = format!("a read with index {index} missed the write acknowledged at {newest}");
            self.history.broke(Rule::FreshReads, evidence);
        }
        let service = answer.objects.first()?.of::<Service>()?;
        let version = service.meta.as_ref()?.version;
        Some((service.versions.last()?.spec.clone()?, version, answer.index))
    }

    /// Gives a service another spec, on the condition that it still has this version.
    pub(crate) async fn update(&mut self, spec: ServiceSpec, version: u64) -> Outcome<ChangeResponse> {
        let Ok(request_id) = new_id() else {
            return Outcome::Unknown;
        };
        let request = UpdateServiceRequest {
            request_id,
            selector: spec.name.clone(),
            spec: Some(spec),
            version,
        };
        let send = |mut control: Control, request| async move { control.update_service(request).await };
        self.change(CALL, request, send).await
    }

    /// Reads a register, and mostly changes it.
    pub(crate) async fn contend(&mut self) {
        let register = self.dice.below(REGISTERS);
        let called = self.history.now_us();
        let Some((spec, version, index)) = self.service(&register_name(register)).await else {
            return;
        };
        let label = spec.labels.iter().find(|it| it.key == LABEL);
        let Some(from) = label.and_then(|it| it.value.parse().ok()) else {
            return;
        };
        let history = &self.history;
        let times = (called, history.now_us());
        history.did().contended.looked(register, times, Some(from), index);
        if self.dice.percent(60) {
            Box::pin(self.swap(register, spec, version, from)).await;
        }
    }

    async fn swap(&mut self, register: usize, mut spec: ServiceSpec, version: u64, from: u64) {
        self.serial += 1;
        let to = self.number << 40 | self.serial;
        spec.labels = vec![value(to)];
        let history = self.history.clone();
        let (called, action) = (history.now_us(), Action::Swap { from: Some(from), to });
        let number = history.did().contended.called(register, called, action);
        let answer = match self.update(spec, version).await {
            Outcome::Done(change, only) => {
                history.count(Tried::Accepted);
                history.count(Tried::Swaps);
                // Which of several tries made it is not said: the answer's index may be a later one.
                Some((Told::Done, only.then_some(change.index)))
            }
            // A version can be old without the value being another one: it says nothing about the value.
            Outcome::Refused => {
                history.count(Tried::Refused);
                None
            }
            Outcome::Unknown => {
                history.count(Tried::Unknown);
                Some((Told::Unknown, None))
            }
        };
        let now = history.now_us();
        history.did().contended.returned(register, number, now, answer);
    }

    /// Has a node take tasks, or none; whether that was acknowledged.
    pub(crate) async fn set(&mut self, node: &str, availability: Availability) -> bool {
        let Ok(request) = node_update(node, availability) else {
            return false;
        };
        let send = |mut control: Control, request| async move { control.update_node(request).await };
        self.change(CALL, request, send).await.is_done()
    }

    /// Has the root rotated; whether that was acknowledged.
    pub(crate) async fn rotate(&mut self) -> bool {
        let Ok(request) = rotation() else { return false };
        let send = |mut control: Control, request| async move { control.rotate_root(request).await };
        self.change(CALL, request, send).await.is_done()
    }
}

/// Makes the objects that clients contend for.
pub(crate) async fn make_registers(control: &mut Control, history: &History) -> anyhow::Result<()> {
    for register in 0..REGISTERS {
        let to = register as u64 + 1;
        let request = creation(ServiceSpec {
            name: register_name(register),
            image_name: IMAGE.to_owned(),
            labels: vec![value(to)],
            ..ServiceSpec::default()
        })?;
        let (called, action) = (history.now_us(), Action::Swap { from: None, to });
        let number = history.did().contended.called(register, called, action);
        let change = control.create_service(request).await?.into_inner();
        let now = history.now_us();
        let answer = Some((Told::Done, Some(change.index)));
        history.did().contended.returned(register, number, now, answer);
    }
    Ok(())
}

/// A request that creates a service. Like those below it has a new id, so it may be sent again.
pub(crate) fn creation(spec: ServiceSpec) -> anyhow::Result<CreateServiceRequest> {
    Ok(CreateServiceRequest {
        request_id: new_id()?,
        service_id: new_id()?,
        spec: Some(spec),
    })
}

/// A request that removes the object of this name.
pub(crate) fn removal(kind: Kind, name: &str) -> anyhow::Result<RemoveRequest> {
    Ok(RemoveRequest {
        request_id: new_id()?,
        kind: kind.into(),
        selector: name.to_owned(),
        ..RemoveRequest::default()
    })
}

/// A request that drains a node, or makes it active.
pub(crate) fn node_update(node: &str, availability: Availability) -> anyhow::Result<UpdateNodeRequest> {
    Ok(UpdateNodeRequest {
        request_id: new_id()?,
        selector: node.to_owned(),
        availability: availability.into(),
        ..UpdateNodeRequest::default()
    })
}

/// A request that rotates the root.
pub(crate) fn rotation() -> anyhow::Result<RotateRootRequest> {
    Ok(RotateRootRequest {
        request_id: new_id()?,
        ..RotateRootRequest::default()
    })
}

pub(crate) fn register_name(register: usize) -> String {
    format!("{PREFIX}register-{register}")
}

fn value(of: u64) -> Label {
    Label {
        key: LABEL.to_owned(),
        value: of.to_string(),
    }
}

/// Whether a change surely was not made: another one came first, or what it is about is not there. Of everything else it
/// may have been.
fn is_refusal(status: &Status) -> bool {
    let code = status.metadata().get(CODE_KEY).and_then(|it| it.to_str().ok());
    let refusals = [Code::Conflict, Code::NotFound, Code::NameTaken];
    code.is_some_and(|code| refusals.iter().any(|it| it.as_str() == code))
}
