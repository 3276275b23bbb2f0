//! The cluster under attack, and the keys that the attacker has stolen from it.
//!
//! The cluster has a past, so that there are keys which were once valid: its root was rotated twice, and one manager was made a
//! standby. One worker was switched off during the second rotation.

use std::time::Duration;

use anyhow::Context as _;
use bulkhead_identity::Authority;
use bulkhead_identity::store::KeyFile;
use bulkhead_lab::client::{Control, Managers, create, new_id, patiently, secret, until};
use bulkhead_lab::{Lab, Machine, Place, nodes, status};
use bulkhead_proto::wire::{
    ClusterStatus, GetRotationRequest, Kind, ListRequest, Node, NodeChange, NodeRequest, Role,
    RotateRootRequest, RotationPhase, Task,
};
use bulkhead_proto::{ClusterId, NodeId};
use tokio::time::{Instant, sleep};

/// Longer than anything takes that goes well, on a busy machine, too.
pub(super) const WAIT: Duration = Duration::from_secs(60);
/// Within this time every manager has to take a write after an attack. An election takes less than one of them.
const WRITES: Duration = Duration::from_secs(10);
/// The service that may call the vault, once there is one.
pub(super) const MAY_CALL: &str = "leaky";
/// What the secret of the vault is, and where its task can be asked for it.
pub(super) const VAULT_SECRET: &str = "of the vault";
pub(super) const VAULT_PORT: u16 = 18_077;
/// An operator whom nobody answers for this long asks whether its certificate is the reason.
const SILENT: Duration = Duration::from_secs(2);
/// Between two looks, or two attempts to write.
const PAUSE: Duration = Duration::from_millis(50);
/// Managers in the end; one more was a manager before.
const MANAGERS: u8 = 3;
const WORKERS: u8 = 2;

/// A cluster of real programs with a past.
#[derive(Debug)]
pub(super) struct Ground {
    pub(super) lab: Lab,
    pub(super) loot: Loot,
    managers: Managers,
    vault: Option<Task>,
    /// The name of that task's secret, once there is one.
    pub(super) vault_secret: String,
}

/// What the attacker found in the folders of the cluster's programs, and on what is no part of it any more.
#[derive(Debug)]
pub(super) struct Loot {
    /// A root that was rotated away, with its key.
    pub(super) retired_root: Authority,
    /// Of a manager that was made a standby since: its last key, and one of before the last rotation.
    pub(super) former_manager: [KeyFile; 2],
    /// Of a manager that has a newer one, of before the last rotation.
    pub(super) superseded: KeyFile,
    /// That host, whose program was ended.
    pub(super) former_host: Machine,
}

impl Ground {
    /// Starts the cluster, and has its past happen.
    pub(super) async fn up(place: &Place) -> anyhow::Result<Self> {
        let (mut lab, _) = Lab::up(place, MANAGERS + 1, WORKERS).await?;
        let mut managers = connect(&lab)?;
        let mut control = managers.control(0)?;
        let status = patiently(WAIT, async || status(&mut control).await).await?;
        let cluster = ClusterId::try_from(status.cluster_id.as_slice())?;
        let retired_root = Authority::generate(cluster, now_ms())?;
        let given = RotateRootRequest {
            root: retired_root.root_der().to_vec(),
            root_key: retired_root.key_pkcs8().to_vec(),
            ..RotateRootRequest::default()
        };
        rotate(&mut managers, given).await?;
        let superseded = key_file(&lab.managers[0])?;
        let before = key_file(lab.managers.last().context("there are four")?)?;
        lab.workers.last_mut().context("there are two")?.kill()?;
        rotate(&mut managers, RotateRootRequest::default()).await?;
        let last = lab.managers.last().context("there are four")?;
        let (last, name) = (key_file(last)?, last.name.clone());
        demote(managers.control(0)?, &name).await?;
        let mut former_host = lab.managers.pop().context("there are four")?;
        former_host.kill()?;
        Ok(Self {
            managers: connect(&lab)?,
            loot: Loot {
                retired_root,
                former_manager: [last, before],
                superseded,
                former_host,
            },
            lab,
            vault: None,
            vault_secret: String::new(),
        })
    }

    /// The operator's way to a manager.
    pub(super) fn control(&mut self, manager: usize) -> anyhow::Result<Control> {
        self.managers.control(manager)
    }

    /// What the first manager that answers says of the cluster.
    pub(super) async fn status(&mut self) -> anyhow::Result<ClusterStatus> {
        for at in 0..self.managers.count() {
            if let Ok(status) = status(&mut self.control(at)?).await {
                return Ok(status);
            }
        }
        anyhow::bail!("no manager says anything of the cluster")
    }

    /// Where the first manager listens.
    pub(super) fn address(&self) -> &str {
        &self.lab.managers[0].address
    }

    /// The host of the worker that was never switched off, which has the vault.
    pub(super) fn worker_host(&self) -> anyhow::Result<&str> {
        let host = self.lab.workers[0].address.split(':').next();
        host.context("an address has a host")
    }

    /// Creates a service of the probe on this node. No word of `options` has a space in it.
    pub(super) async fn create_service(&self, node: NodeId, options: &str) -> anyhow::Result<()> {
        self.lab.pack_probe("probe:1").await?;
        let line = format!("service create {options} --constraint node.id=={node} probe:1");
        self.lab
            .bulkhead(&Vec::from_iter(line.split(' ')))
            .await
            .map(drop)
    }

    /// Ends a manager that is to be none any more.
    pub(super) async fn dismiss(&mut self, at: usize) -> anyhow::Result<()> {
        self.lab.managers[at].stop().await?;
        self.lab.managers.remove(at);
        self.managers = connect(&self.lab)?;
        Ok(())
    }

    /// A task with a secret, on the one worker that was never switched off.
    pub(super) async fn vault(&mut self) -> anyhow::Result<Task> {
        if self.vault.is_none() {
            let secret = secret(VAULT_SECRET.into())?;
            let name = secret.name.clone();
            self.vault_secret.clone_from(&name);
            let mut control = self.control(0)?;
            patiently(WAIT, async || create(&mut control, secret.clone()).await).await?;
            let options = format!("--name vault --secret {name} -p {VAULT_PORT}:80 --allow-from {MAY_CALL}");
            let node = key_file(&self.lab.workers[0])?.subject().node;
            self.create_service(node, &options).await?;
            let listed = ListRequest {
                service: "vault".to_owned(),
                ..ListRequest::of(Kind::Task)
            };
            let listed = patiently(WAIT, async || control.list_objects(listed.clone()).await).await?;
            self.vault = listed.get_ref().objects.iter().find_map(|it| it.of().cloned());
        }
        self.vault.clone().context("the service has no task")
    }

    /// What an attack did to the cluster as a whole: nothing, where every manager runs and takes a write.
    pub(super) async fn harm(&mut self) -> anyhow::Result<Option<String>> {
        for at in 0..self.managers.count() {
            let mut control = self.control(at)?;
            let end = Instant::now() + WRITES;
            while create(&mut control, secret(b"still served".into())?)
                .await
                .is_err()
            {
                let manager = &mut self.lab.managers[at];
                if let Some(ended) = manager.ended()? {
                    return Ok(Some(format!("{} ended with {ended}", manager.name)));
                }
                if Instant::now() >= end {
                    return Ok(Some(format!("{} takes no write any more", manager.name)));
                }
                sleep(PAUSE).await; // an election may be under way
            }
        }
        Ok(None)
    }
}

/// The place of a manager that is not this one.
pub(super) fn follower(leader: usize) -> usize {
    if leader == 0 { 1 } else { 0 }
}

/// The key file of a node's program, which its host's root can read.
pub(super) fn key_file(machine: &Machine) -> anyhow::Result<KeyFile> {
    let path = machine.folder.join(match machine.role {
        Role::Manager => "keys",
        _ => "worker/node.key",
    });
    let bytes = std::fs::read(&path).with_context(|| format!("could not read {}", path.display()))?;
    Ok(KeyFile::parse(&bytes, &path, None)?)
}

/// The operator's connections to the managers that the lab has now.
fn connect(lab: &Lab) -> anyhow::Result<Managers> {
    let endpoints = lab.managers.iter().map(|it| it.address.clone());
    Managers::new(lab.operator()?.clone(), endpoints.collect())
}

/// Rotates the root, and waits until the new one is the only one.
async fn rotate(managers: &mut Managers, request: RotateRootRequest) -> anyhow::Result<()> {
    let mut control = managers.control(0)?;
    let before = patiently(WAIT, async || status(&mut control).await).await?.issuer;
    let request = RotateRootRequest {
        request_id: new_id()?,
        ..request
    };
    patiently(WAIT, async || control.rotate_root(request.clone()).await).await?;
    let mut answered = Instant::now();
    until("the root is rotated", WAIT, async || {
        sleep(PAUSE).await; // each look asks a quorum, which has enough to do
        let ended = ended(managers, &before, &mut answered).await;
        ended.unwrap_or(false) // asked again: the operator's own certificate changes meanwhile
    })
    .await
}

/// Whether another root signs than before, and no other one is left. The operator follows meanwhile.
async fn ended(managers: &mut Managers, before: &[u8], answered: &mut Instant) -> anyhow::Result<bool> {
    let mut control = managers.control(0)?;
    let endpoint = managers.endpoint(0).to_owned();
    let Ok(now) = status(&mut control).await else {
        // It may be the operator's own certificate, whose root was dropped.
        if answered.elapsed() > SILENT {
            *answered = Instant::now();
            managers.operator().come_back(&endpoint).await?;
        }
        return Ok(false);
    };
    *answered = Instant::now();
    managers.operator().follow(&endpoint, &now).await?;
    let rotation = managers.control(0)?.get_rotation(GetRotationRequest {}).await?;
    Ok(now.issuer != before && rotation.get_ref().phase() == RotationPhase::Unspecified)
}

/// Asks to make a manager a standby.
pub(super) fn demotion(name: &str) -> anyhow::Result<NodeRequest> {
    Ok(NodeRequest {
        request_id: new_id()?,
        change: NodeChange::Demote.into(),
        selector: name.to_owned(),
        clean: true, // else the root is rotated once more
        ..NodeRequest::default()
    })
}

/// Makes a manager a standby, and waits until it is one.
async fn demote(mut control: Control, name: &str) -> anyhow::Result<()> {
    let request = demotion(name)?;
    patiently(WAIT, async || control.change_node(request.clone()).await).await?;
    let is_standby = |node: &Node| node.name == name && node.role() == Role::Standby;
    let done = async || {
        nodes(&mut control)
            .await
            .is_ok_and(|all| all.iter().any(is_standby))
    };
    until(&format!("{name} is a standby"), WAIT, done).await
}

/// Milliseconds since 1970.
pub(super) fn now_ms() -> i64 {
    jiff::Timestamp::now().as_millisecond()
}
