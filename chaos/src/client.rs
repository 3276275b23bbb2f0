//! A control API client for simulated and real clusters. It creates secrets, competes with other clients for
//! conditional updates, and records every response in the history.

use std::collections::VecDeque;
use std::time::Duration;

use bulkhead_harness::client::{Control, ManagerClients, new_id, secret};
use bulkhead_proto::wire::{
    Availability, ChangeResponse, CreateServiceRequest, Kind, Label, ListRequest, RemoveRequest,
    RotateRootRequest, Service, ServiceSpec, UpdateNodeRequest, UpdateServiceRequest,
};
use bulkhead_proto::{CODE_KEY, Code};
use tokio::time::{Instant, sleep, timeout};
use tonic::{Response, Status};

use crate::check::{OperationOutcome, ReadOrCompareAndSwap};
use crate::counts::ChaosEventKind;
use crate::history::{PREFIX, SharedClientHistory, WriteOutcome};
use crate::rng::SimRng;
use crate::rules::InvariantRule;

/// The image of the services that clients create.
pub const IMAGE: &str = "bulkhead-chaos:probe";
/// The number of objects that all clients compete to update. Each object acts as a register: it is a service
/// with no replicas, and one of its labels holds the register's value.
pub const REGISTERS: usize = 4;
const LABEL: &str = "value";
/// Timeout for one RPC; much longer than a manager takes to respond, unless it waits for a leader.
pub const RPC_TIMEOUT: Duration = Duration::from_secs(2);
/// The time after which a writing client gives up on one manager and tries the next. This way the client
/// measures the availability of the cluster, not of one stalled manager.
const FAILOVER_TIMEOUT: Duration = Duration::from_millis(400);
/// Time limit for retrying a write before its outcome is recorded as unknown.
const RETRY_TIMEOUT: Duration = Duration::from_secs(10);
/// The delay between attempts of a request. It prevents a busy loop when managers return errors immediately.
const RETRY_DELAY: Duration = Duration::from_millis(5);
/// Maximum number of secrets per client. Older ones are removed, so that a long run does not fill the store.
const MAX_SECRETS: usize = 200;

/// The outcome of a write request.
#[derive(Debug)]
pub enum WriteRequestOutcome<T> {
    /// The write was applied. Holds the response.
    Done(T),
    Rejected,
    Unknown,
}

impl<T> WriteRequestOutcome<T> {
    pub fn is_done(&self) -> bool {
        matches!(self, Self::Done(..))
    }
}

/// A client with its own connection to each manager.
#[derive(Debug)]
pub struct ControlApiClient {
    pub managers: ManagerClients,
    pub history: SharedClientHistory,
    pub rng: SimRng,
    /// The minimum timeout of each attempt of a request. A slow network needs this lower limit.
    pub min_timeout: Duration,
    number: u64,
    serial: u64,
    created_secrets: VecDeque<String>,
}

impl ControlApiClient {
    /// Creates a client. `number` must be unique within the run.
    pub fn new(number: u64, seed: u64, managers: ManagerClients, history: &SharedClientHistory) -> Self {
        Self {
            managers,
            history: history.clone(),
            rng: SimRng::new(seed, 100 + number),
            min_timeout: Duration::ZERO,
            number,
            serial: 0,
            created_secrets: VecDeque::new(),
        }
    }

    /// Returns the index of a random manager.
    pub fn random_manager(&self) -> usize {
        self.rng.below(self.managers.count())
    }

    /// Sends a write to each manager in turn until one responds. `attempt_timeout` is the timeout of one attempt.
    pub async fn send_with_retry<R: Clone, T, F>(
        &mut self,
        attempt_timeout: Duration,
        request: R,
        send: impl Fn(Control, R) -> F,
    ) -> WriteRequestOutcome<T>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let (first, end) = (self.random_manager(), Instant::now() + RETRY_TIMEOUT);
        let attempt_timeout = attempt_timeout.max(self.min_timeout);
        let (first_sent_us, mut sent) = (self.history.now_us(), false);
        for turn in 0.. {
            let (manager, sent_us) = ((first + turn) % self.managers.count(), self.history.now_us());
            let Ok(control) = self.managers.control(manager) else {
                break;
            };
            if sent {
                self.history.count(ChaosEventKind::RetriedWrites);
            }
            match timeout(attempt_timeout, send(control, request.clone())).await {
                Ok(Ok(done)) => return WriteRequestOutcome::Done(done.into_inner()),
                // An earlier attempt may have been applied, and other clients may have changed the object
                // since.
                Ok(Err(status)) if is_definite_failure(&status) && sent => {
                    return WriteRequestOutcome::Unknown;
                }
                Ok(Err(status)) if is_definite_failure(&status) => return WriteRequestOutcome::Rejected,
                Ok(Err(status)) => self.history.record_failure(manager, sent_us, status.message()),
                Err(_) => {} // the next manager gets the request
            }
            sent = true;
            if Instant::now() > end {
                let error = "no manager acknowledged the write in time";
                self.history.record_failure(manager, first_sent_us, error);
                break;
            }
            sleep(RETRY_DELAY).await;
        }
        WriteRequestOutcome::Unknown
    }

    /// Creates a secret. Returns whether the write was acknowledged.
    pub async fn write(&mut self) -> bool {
        self.serial += 1;
        let name = format!("{PREFIX}{}-{}", self.number, self.serial);
        let Ok(mut request) = secret(name.clone().into_bytes()) else {
            return false;
        };
        request.name.clone_from(&name);
        let sent_us = self.history.record_send(&name);
        let send = |mut control: Control, request| async move { control.create_secret(request).await };
        match self.send_with_retry(FAILOVER_TIMEOUT, request, send).await {
            WriteRequestOutcome::Done(change) => {
                self.history
                    .record_ack(&name, WriteOutcome::Created, sent_us, change.index);
                self.created_secrets.push_back(name);
            }
            WriteRequestOutcome::Rejected => {
                self.history.record_rejection(&name);
                return false;
            }
            WriteRequestOutcome::Unknown => {
                self.history.count(ChaosEventKind::IndeterminateWrites);
                return false;
            }
        }
        if self.created_secrets.len() > MAX_SECRETS
            && let Some(oldest) = self.created_secrets.pop_front()
        {
            self.remove(&oldest).await;
        }
        true
    }

    async fn remove(&mut self, name: &str) {
        let Ok(request) = remove_request(Kind::Secret, name) else {
            return;
        };
        let sent_us = self.history.record_send(name);
        let send = |mut control: Control, request| async move { control.remove_object(request).await };
        match self.send_with_retry(FAILOVER_TIMEOUT, request, send).await {
            WriteRequestOutcome::Done(change) => {
                self.history
                    .record_ack(name, WriteOutcome::Removed, sent_us, change.index);
            }
            // "Not found" is also the response if an earlier attempt removed the secret.
            WriteRequestOutcome::Rejected | WriteRequestOutcome::Unknown => {
                self.history.count(ChaosEventKind::IndeterminateWrites)
            }
        }
    }

    /// Reads a service from a random manager. Returns its spec, its version and the log index of the read.
    pub async fn read_service(&mut self, name: &str) -> Option<(ServiceSpec, u64, u64)> {
        let (manager, sent_us) = (self.random_manager(), self.history.now_us());
        let mut control = self.managers.control(manager).ok()?;
        let newest = self.history.lock().last_acked_index;
        let request = ListRequest {
            selector: name.to_owned(),
            ..ListRequest::of(Kind::Service)
        };
        let result = timeout(RPC_TIMEOUT.max(self.min_timeout), control.list_objects(request)).await;
        if let Ok(Err(status)) = &result {
            self.history.record_failure(manager, sent_us, status.message());
        }
        let Ok(Ok(response)) = result else {
            self.history.count(ChaosEventKind::FailedReads);
            return None;
        };
        let response = response.into_inner();
        self.history.count(ChaosEventKind::Reads);
        if response.index < newest {
            let index = response.index;
            let evidence = format!("a read with index {index} missed the write acknowledged at {newest}");
            self.history
                .record_violation(InvariantRule::NoStaleReads, evidence);
        }
        let service = response.objects.first()?.of::<Service>()?;
        let version = service.meta.as_ref()?.version;
        Some((service.versions.last()?.spec.clone()?, version, response.index))
    }

    /// Updates a service's spec if the service still has `version`.
    pub async fn update(&mut self, spec: ServiceSpec, version: u64) -> WriteRequestOutcome<ChangeResponse> {
        let Ok(request_id) = new_id() else {
            return WriteRequestOutcome::Unknown;
        };
        let request = UpdateServiceRequest {
            request_id,
            selector: spec.name.clone(),
            spec: Some(spec),
            version,
            raise_version: false,
            is_rollback: false,
        };
        let send = |mut control: Control, request| async move { control.update_service(request).await };
        Box::pin(self.send_with_retry(RPC_TIMEOUT, request, send)).await
    }

    /// Reads a random register (an object that all clients compete to update), and usually tries to update it.
    pub async fn contend(&mut self) {
        let register = self.rng.below(REGISTERS);
        let called = self.history.now_us();
        let Some((spec, version, index)) = self.read_service(&register_name(register)).await else {
            return;
        };
        let label = spec.labels.iter().find(|label| label.key == LABEL);
        let Some(from) = label.and_then(|label| label.value.parse().ok()) else {
            return;
        };
        let history = &self.history;
        let times = (called, history.now_us());
        history
            .lock()
            .contended
            .record_read(register, times, Some(from), index);
        if self.rng.percent(60) {
            Box::pin(self.swap(register, spec, version, from)).await;
        }
    }

    async fn swap(&mut self, register: usize, mut spec: ServiceSpec, version: u64, from: u64) {
        self.serial += 1;
        let to = self.number << 40 | self.serial;
        spec.labels = vec![value_label(to)];
        let history = self.history.clone();
        let (called, action) = (
            history.now_us(),
            ReadOrCompareAndSwap::Swap { from: Some(from), to },
        );
        let number = history.lock().contended.record_call(register, called, action);
        let response = match Box::pin(self.update(spec, version)).await {
            WriteRequestOutcome::Done(change) => {
                history.count(ChaosEventKind::AcknowledgedWrites);
                history.count(ChaosEventKind::ConditionalWrites);
                // If this client or a manager has retried the write, the index in the response is later than
                // that of the write. It is exact only if the object has changed at that index.
                let index = (change.version == change.index).then_some(change.index);
                Some((OperationOutcome::Done, index))
            }
            // A stale version does not imply a different value, so the rejection proves nothing about the
            // value.
            WriteRequestOutcome::Rejected => {
                history.count(ChaosEventKind::RejectedWrites);
                None
            }
            WriteRequestOutcome::Unknown => {
                history.count(ChaosEventKind::IndeterminateWrites);
                Some((OperationOutcome::Unknown, None))
            }
        };
        let now = history.now_us();
        history
            .lock()
            .contended
            .record_response(register, number, now, response);
    }

    /// Sets a node's availability. Returns whether the update was acknowledged.
    pub async fn set_availability(&mut self, node: &str, availability: Availability) -> bool {
        let Ok(request) = update_node_request(node, availability) else {
            return false;
        };
        let send = |mut control: Control, request| async move { control.update_node(request).await };
        self.send_with_retry(RPC_TIMEOUT, request, send).await.is_done()
    }

    /// Starts a root CA rotation. Returns whether the request was acknowledged.
    pub async fn rotate(&mut self) -> bool {
        let Ok(request) = rotate_root_request() else {
            return false;
        };
        let send = |mut control: Control, request| async move { control.rotate_root(request).await };
        self.send_with_retry(RPC_TIMEOUT, request, send).await.is_done()
    }
}

/// Creates the registers: services without tasks whose label all clients compete to update.
pub async fn create_registers(control: &mut Control, history: &SharedClientHistory) -> anyhow::Result<()> {
    for register in 0..REGISTERS {
        let to = register as u64 + 1;
        let request = create_service_request(ServiceSpec {
            name: register_name(register),
            image_name: IMAGE.to_owned(),
            labels: vec![value_label(to)],
            ..ServiceSpec::default()
        })?;
        let (called, action) = (history.now_us(), ReadOrCompareAndSwap::Swap { from: None, to });
        let number = history.lock().contended.record_call(register, called, action);
        let change = control.create_service(request).await?.into_inner();
        let now = history.now_us();
        let response = Some((OperationOutcome::Done, Some(change.index)));
        history
            .lock()
            .contended
            .record_response(register, number, now, response);
    }
    Ok(())
}

/// Builds a request to create a service. The request has a new request ID, so it is safe to retry.
pub fn create_service_request(spec: ServiceSpec) -> anyhow::Result<CreateServiceRequest> {
    Ok(CreateServiceRequest {
        request_id: new_id()?,
        service_id: new_id()?,
        spec: Some(spec),
    })
}

/// Builds a request to remove the named object.
pub fn remove_request(kind: Kind, name: &str) -> anyhow::Result<RemoveRequest> {
    Ok(RemoveRequest {
        request_id: new_id()?,
        kind: kind.into(),
        selector: name.to_owned(),
        ..RemoveRequest::default()
    })
}

/// Builds a request to set a node's availability.
pub fn update_node_request(node: &str, availability: Availability) -> anyhow::Result<UpdateNodeRequest> {
    Ok(UpdateNodeRequest {
        request_id: new_id()?,
        selector: node.to_owned(),
        availability: availability.into(),
        ..UpdateNodeRequest::default()
    })
}

/// Builds a request to rotate the root CA.
pub fn rotate_root_request() -> anyhow::Result<RotateRootRequest> {
    Ok(RotateRootRequest {
        request_id: new_id()?,
        ..RotateRootRequest::default()
    })
}

pub fn register_name(register: usize) -> String {
    format!("{PREFIX}register-{register}")
}

fn value_label(of: u64) -> Label {
    Label {
        key: LABEL.to_owned(),
        value: of.to_string(),
    }
}

/// Returns whether a write was definitely not applied, because it lost a race or its object does not exist.
/// After any other error, the write may have been applied.
fn is_definite_failure(status: &Status) -> bool {
    let code = status
        .metadata()
        .get(CODE_KEY)
        .and_then(|value| value.to_str().ok());
    let definite_codes = [Code::Conflict, Code::NotFound, Code::NameTaken];
    code.is_some_and(|code| definite_codes.iter().any(|known| known.as_str() == code))
}
