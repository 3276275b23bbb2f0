//! The keys and certificates of this node's tasks, and the one for calls that enter by published ports. The proxy makes the keys, a manager
//! signs them, and each is renewed after half of its life.

use crate::link::Worker;
use crate::lock;
use anyhow::{Context as _, anyhow, bail};
use bulkhead_identity::Key;
use bulkhead_identity::workload::{Issuers, Party, Svid, Tasks, Workload, WorkloadError};
use bulkhead_proto::limits::{TASK_KEYS, WORKLOAD_CERTIFICATE};
use bulkhead_proto::wire::from_proxy::Message as FromProxy;
use bulkhead_proto::wire::to_proxy::Message as ToProxy;
use bulkhead_proto::wire::{CertifyTasksRequest, TaskKey};
use bulkhead_proto::{ClusterId, TaskId};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::time::Instant;

/// Other nodes hear of a new issuer a little later, and show certificates of the former one until then.
const FORMER: Duration = Duration::from_secs(60);

/// Whose turn it is to ask managers. It ends with their answer, also where nobody waits for that any more: however often somebody asks,
/// managers have one question of each kind to answer.
type Turn = Arc<tokio::sync::Mutex<()>>;

/// Who calls: a task of this node, or nobody of the cluster, by one of its published ports.
pub(super) type Caller = Option<TaskId>;

#[derive(Debug, Clone)]
struct Held {
    svid: Arc<Svid>,
    renew_at: Instant,
}

#[derive(Debug, Default)]
struct Inner {
    held: BTreeMap<Caller, Held>,
    /// DER, and until when each counts that managers no longer name.
    issuers: Vec<(Vec<u8>, Option<Instant>)>,
    verifier: Option<Issuers>,
}

/// All of them. It is shared by everything that calls or is called.
#[derive(Debug)]
pub(super) struct Identities {
    /// The trust domain.
    pub(super) cluster: ClusterId,
    /// The certificates that other nodes are shown.
    pub(super) tasks: Tasks,
    worker: Worker,
    own: Turn,
    /// Apart, so that no program holds the node's own questions up.
    programs: Turn,
    inner: Mutex<Inner>,
}

impl Identities {
    pub(super) fn new(cluster: ClusterId, worker: Worker) -> Self {
        Self {
            cluster,
            worker,
            tasks: Tasks::default(),
            own: Turn::default(),
            programs: Turn::default(),
            inner: Mutex::default(),
        }
    }

    pub(super) fn svid(&self, caller: Caller) -> Option<Arc<Svid>> {
        lock(&self.inner).held.get(&caller).map(|it| it.svid.clone())
    }

    pub(super) fn issuers(&self) -> Option<Issuers> {
        lock(&self.inner).verifier.clone()
    }

    /// Every certificate is to be renewed: managers have another issuer.
    pub(super) fn outdate(&self) {
        let now = Instant::now();
        lock(&self.inner)
            .held
            .values_mut()
            .for_each(|it| it.renew_at = now);
    }

    /// When the next one is to be renewed.
    pub(super) fn due(&self) -> Option<Instant> {
        lock(&self.inner).held.values().map(|it| it.renew_at).min()
    }

    /// Has certificates for these and no others. Whether all have one.
    pub(super) async fn keep(&self, wanted: BTreeMap<Caller, Party>) -> anyhow::Result<bool> {
        let now = Instant::now();
        let wanted_count = wanted.len();
        let missing: Vec<(Caller, Party)> = {
            let mut inner = lock(&self.inner);
            inner.held.retain(|caller, _| wanted.contains_key(caller));
            let fresh = |caller: &Caller| inner.held.get(caller).is_some_and(|it| it.renew_at > now);
            wanted.into_iter().filter(|(caller, _)| !fresh(caller)).collect()
        };
        for part in missing.chunks(TASK_KEYS) {
            let made = self.certify(part, &self.own).await?;
            let renew_at = Instant::now() + WORKLOAD_CERTIFICATE / 2;
            let callers = part.iter().map(|(caller, _)| *caller);
            let made = callers.zip(made).filter_map(|(caller, svid)| {
                let svid = Arc::new(svid?);
                Some((caller, Held { svid, renew_at }))
            });
            lock(&self.inner).held.extend(made);
            self.tasks
                .set(lock(&self.inner).held.values().map(|it| &*it.svid));
        }
        Ok(lock(&self.inner).held.len() == wanted_count)
    }

    /// New keys, each with its certificate; nothing for tasks that the managers do not know here.
    async fn certify(&self, parties: &[(Caller, Party)], turn: &Turn) -> anyhow::Result<Vec<Option<Svid>>> {
        let keys: Result<Vec<Key>, _> = parties.iter().map(|_| Key::generate()).collect();
        let keys = keys.context("a key could not be made")?;
        let asked = parties.iter().zip(&keys).map(|((task, party), key)| TaskKey {
            task_id: task.map_or_else(Vec::new, TaskId::to_wire),
            public_key: key.public(),
            program: matches!(party, Party::Program { .. }),
        });
        let tasks = asked.collect();
        let question = FromProxy::Certify(CertifyTasksRequest { tasks });
        let turn = turn.clone().lock_owned().await;
        let worker = self.worker.clone();
        let asked = tokio::spawn(async move {
            let _turn = turn;
            worker.ask(question).await
        });
        let answer = asked
            .await?
            .map_err(|why| anyhow!("no manager vouches for them: {why}"))?;
        let ToProxy::Certified(answer) = answer else {
            bail!("no manager vouches for them: the worker's answer does not match the question");
        };
        self.trust(answer.issuers)?;
        let made = parties.iter().zip(keys).zip(answer.certificates);
        let made = made.map(|(((_, party), key), certificate)| {
            let workload = Workload {
                cluster: self.cluster,
                party: party.clone(),
            };
            (!certificate.is_empty()).then_some(Svid {
                workload,
                certificate,
                key,
            })
        });
        Ok(made.collect())
    }

    /// A key for a program of this task itself, with its certificate.
    pub(super) async fn for_program(&self, service: String, task: TaskId) -> anyhow::Result<Svid> {
        let party = (Some(task), Party::Program { service });
        let made = self.certify(&[party], &self.programs).await?.pop().flatten();
        made.context("the managers know no such task here, or its service did not ask for keys")
    }

    /// Whose certificates count, DER.
    pub(super) fn issuer_ders(&self) -> Vec<Vec<u8>> {
        lock(&self.inner)
            .issuers
            .iter()
            .map(|(der, _)| der.clone())
            .collect()
    }

    /// These issuers count, and for a while those that counted before.
    fn trust(&self, named: Vec<Vec<u8>>) -> Result<(), WorkloadError> {
        let now = Instant::now();
        let mut inner = lock(&self.inner);
        let former = std::mem::take(&mut inner.issuers).into_iter();
        let former = former.filter(|(der, _)| !named.contains(der));
        let former = former.map(|(der, until)| (der, Some(until.unwrap_or(now + FORMER))));
        let former: Vec<_> = former.filter(|(_, until)| *until > Some(now)).collect();
        inner.issuers = named.into_iter().map(|der| (der, None)).chain(former).collect();
        inner.verifier = Some(Issuers::from_ders(inner.issuers.iter().map(|(der, _)| &der[..]))?);
        Ok(())
    }
}
