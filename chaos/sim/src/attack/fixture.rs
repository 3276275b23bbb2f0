//! The cluster under attack, and the keys that the attacker has stolen from it.
//!
//! The cluster has a history, so that there are keys that were once valid: its root was rotated twice, and
//! one manager was demoted to a standby. One worker was offline during the second rotation.

use std::time::Duration;

use anyhow::Context as _;
use bulkhead_harness::client::{
    Control, ManagerClients, create, new_id, poll_until, retry_unavailable, secret,
};
use bulkhead_harness::{TestCluster, TestClusterConfig, TestMachine, nodes, status};
use bulkhead_identity::CertificateAuthority;
use bulkhead_identity::key_file::KeyFile;
use bulkhead_proto::timeouts::HeartbeatTimeouts;
use bulkhead_proto::wire::{
    ClusterStatus, GetRotationRequest, Kind, ListRequest, Node, NodeChange, NodeRequest, Role,
    RotateRootRequest, RotationPhase, Task,
};
use bulkhead_proto::{ClusterId, NodeId};
use tokio::time::{Instant, sleep};

/// Timeout for any step; longer than a successful one takes, even on a busy machine.
pub(super) const STEP_TIMEOUT: Duration = Duration::from_secs(60);
/// Time within which every manager must accept a write after an attack. It covers several elections.
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);
/// The timeouts during the attacks. An attack sends each request once and compares the exact error, so a busy machine must not
/// cause an election, a stale replica or the end of a session.
const TIMEOUTS: HeartbeatTimeouts = HeartbeatTimeouts {
    election: Duration::from_secs(4),
    node: Duration::from_secs(60),
};
/// The only service that may connect to `vault`, the victim service that holds a secret.
pub(super) const ALLOWED_CLIENT: &str = "leaky";
/// The secret value of the victim service `vault`, which the attacks try to obtain.
pub(super) const VAULT_SECRET: &str = "of the vault";
/// The port on which the victim service serves its secret.
pub(super) const VAULT_PORT: u16 = 18_077;
/// If no manager responds for this long, the test administrator assumes that its certificate is no longer trusted
/// and enrolls again.
const RENEW_AFTER: Duration = Duration::from_secs(2);
/// Delay between polls or write attempts.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// The number of managers in the attacked cluster. Setup starts one additional manager and demotes it.
const MANAGERS: u8 = 3;
const WORKERS: u8 = 2;
/// The last octet of the first address of a separate cluster. The nodes that the attacks share have lower addresses.
const SEPARATE_FIRST_HOST: u8 = 211;

/// The target of the attacks: a cluster of real daemons that has rotated its root CA and demoted a manager.
#[derive(Debug)]
pub(super) struct AttackFixture {
    pub(super) cluster: TestCluster,
    /// `None` in a small cluster.
    stolen_keys: Option<StolenKeys>,
    managers: ManagerClients,
    /// The victim task, which holds a secret. Created on first use.
    vault: Option<Task>,
    /// The name of the victim task's secret. Empty until that task is created.
    pub(super) vault_secret: String,
}

/// The keys that the attacker found in the daemons' data directories and on decommissioned hosts.
#[derive(Debug)]
pub(super) struct StolenKeys {
    /// A root CA that the cluster has rotated away from, with its private key.
    pub(super) retired_root: CertificateAuthority,
    /// Two key files of the demoted manager: its last one, and one from before the last rotation.
    pub(super) former_manager: [KeyFile; 2],
    /// A key file of a current manager from before the last root CA rotation. The manager has replaced that
    /// key since.
    pub(super) superseded: KeyFile,
    /// The demoted manager's host, whose daemon was killed.
    pub(super) former_host: TestMachine,
}

impl AttackFixture {
    /// Starts the cluster, rotates its root CA twice and demotes one manager. Keeps the old keys for the attacks.
    pub(super) async fn up(config: &TestClusterConfig) -> anyhow::Result<Self> {
        let mut config = config.clone();
        // The node timeout stays short at first, because the second rotation waits until the killed worker is down.
        config.timeouts.election = TIMEOUTS.election;
        let (mut cluster, _) = TestCluster::up(&config, MANAGERS + 1, WORKERS).await?;
        let mut managers = connect(&cluster)?;
        let mut control = managers.control(0)?;
        let status = retry_unavailable(STEP_TIMEOUT, async || status(&mut control).await).await?;
        let cluster_id = ClusterId::try_from(status.cluster_id.as_slice())?;
        let retired_root = CertificateAuthority::generate(cluster_id, now_ms())?;
        let given = RotateRootRequest {
            root: retired_root.root_der().to_vec(),
            root_key: retired_root.key_pkcs8().to_vec(),
            ..RotateRootRequest::default()
        };
        rotate(&mut managers, given).await?;
        let superseded = key_file(&cluster.managers[0])?;
        let before = key_file(cluster.managers.last().context("the cluster has no managers")?)?;
        cluster
            .workers
            .last_mut()
            .context("the cluster has no workers")?
            .kill()?;
        rotate(&mut managers, RotateRootRequest::default()).await?;
        let last = cluster.managers.last().context("the cluster has no managers")?;
        let (last, name) = (key_file(last)?, last.name.clone());
        demote(managers.control(0)?, &name).await?;
        let mut former_host = cluster.managers.pop().context("the cluster has no managers")?;
        former_host.kill()?;
        let mut fixture = Self {
            managers: connect(&cluster)?,
            stolen_keys: Some(StolenKeys {
                retired_root,
                former_manager: [last, before],
                superseded,
                former_host,
            }),
            cluster,
            vault: None,
            vault_secret: String::new(),
        };
        Box::pin(fixture.settle()).await?;
        Ok(fixture)
    }

    /// Raises the node timeout, and waits until every running node has applied the cluster's history.
    async fn settle(&mut self) -> anyhow::Result<()> {
        let node_timeout = format!("--node-timeout={}s", TIMEOUTS.node.as_secs());
        self.cluster
            .bulkhead(&["cluster", "update", &node_timeout])
            .await?;
        let retired = self.stolen_keys()?.retired_root.root_der().to_vec();
        let is_current = async || {
            let roots = |machine| key_file(machine).map(|keys| keys.credentials.bundle.ders());
            matches!(
                (roots(&self.cluster.workers[0]), roots(&self.cluster.managers[0])),
                (Ok(worker), Ok(manager)) if worker == manager && !worker.contains(&retired)
            )
        };
        poll_until(
            "the worker trusts only the current root",
            STEP_TIMEOUT,
            is_current,
        )
        .await?;
        // A manager responds to a write once it has applied it, and thus everything before it.
        match self.check_damage().await? {
            Some(damage) => anyhow::bail!("before any attack, {damage}"),
            None => Ok(()),
        }
    }

    /// Starts a cluster of one manager and one worker, with the default timeouts and without a history.
    pub(super) async fn up_small(config: &TestClusterConfig) -> anyhow::Result<Self> {
        let config = TestClusterConfig {
            timeouts: HeartbeatTimeouts::DEFAULT,
            ..config.clone()
        };
        let (cluster, _) = TestCluster::up(&config, 1, 1).await?;
        Ok(Self {
            managers: connect(&cluster)?,
            stolen_keys: None,
            cluster,
            vault: None,
            vault_secret: String::new(),
        })
    }

    pub(super) fn stolen_keys(&self) -> anyhow::Result<&StolenKeys> {
        self.stolen_keys
            .as_ref()
            .context("a small cluster has no former keys")
    }

    /// Starts a cluster with one manager and the image `probe:1`, for an attack whose effects would disturb the later ones.
    pub(super) async fn separate_cluster(&self, workers: u8) -> anyhow::Result<TestCluster> {
        let cluster = Box::pin(self.separate_cluster_of(1, workers)).await?;
        cluster.pack_probe("probe:1").await?;
        Ok(cluster)
    }

    /// Like [`Self::separate_cluster`], with several managers and without an image.
    pub(super) async fn separate_cluster_of(&self, managers: u8, workers: u8) -> anyhow::Result<TestCluster> {
        let config = TestClusterConfig {
            prefix: "s",
            timeouts: HeartbeatTimeouts::DEFAULT,
            ..self.cluster.config().clone()
        };
        let (cluster, _) = TestCluster::up_from_host(&config, managers, workers, SEPARATE_FIRST_HOST).await?;
        Ok(cluster)
    }

    /// Returns the administrator's client for a manager.
    pub(super) fn control(&mut self, manager: usize) -> anyhow::Result<Control> {
        self.managers.control(manager)
    }

    /// Returns the cluster status from the first manager that responds.
    pub(super) async fn status(&mut self) -> anyhow::Result<ClusterStatus> {
        let end = Instant::now() + STEP_TIMEOUT;
        for at in (0..self.managers.count())
            .cycle()
            .take_while(|_| Instant::now() < end)
        {
            if let Ok(status) = status(&mut self.control(at)?).await {
                return Ok(status);
            }
            sleep(RETRY_DELAY).await;
        }
        anyhow::bail!("no manager returned the cluster status")
    }

    /// Returns the first manager's address.
    pub(super) fn address(&self) -> &str {
        &self.cluster.managers[0].address
    }

    /// Returns the host address of the worker that stayed online during setup. That worker runs `vault`, the
    /// service that the attacks target.
    pub(super) fn worker_host(&self) -> anyhow::Result<&str> {
        let host = self.cluster.workers[0].address.split(':').next();
        host.context("the worker's address has no host")
    }

    /// Creates a service that runs `bulkhead-probe`, the test web server, on `node`. `options` holds
    /// additional CLI flags, separated by spaces.
    pub(super) async fn create_service(&self, node: NodeId, options: &str) -> anyhow::Result<()> {
        self.cluster.pack_probe("probe:1").await?;
        let line = format!("service create {options} --constraint node.id=={node} probe:1");
        self.cluster
            .bulkhead(&Vec::from_iter(line.split(' ')))
            .await
            .map(drop)
    }

    /// Stops a manager and removes it from the fixture.
    pub(super) async fn remove_manager(&mut self, at: usize) -> anyhow::Result<()> {
        self.cluster.managers[at].stop().await?;
        self.cluster.managers.remove(at);
        self.managers = connect(&self.cluster)?;
        Ok(())
    }

    /// Returns the victim task, which holds a secret and is created on first use.
    pub(super) async fn vault(&mut self) -> anyhow::Result<Task> {
        if self.vault.is_none() {
            let secret = secret(VAULT_SECRET.into())?;
            let name = secret.name.clone();
            self.vault_secret.clone_from(&name);
            let mut control = self.control(0)?;
            retry_unavailable(STEP_TIMEOUT, async || create(&mut control, secret.clone()).await).await?;
            // The attacks address the task by its ID, so it must not be replaced if a busy worker misses its heartbeats.
            let options = format!(
                "--name vault --secret {name} -p {VAULT_PORT}:80 --allow-from {ALLOWED_CLIENT} --lost-after never"
            );
            let node = key_file(&self.cluster.workers[0])?.subject().node;
            self.create_service(node, &options).await?;
            let listed = ListRequest {
                service: "vault".to_owned(),
                ..ListRequest::of(Kind::Task)
            };
            let listed =
                retry_unavailable(STEP_TIMEOUT, async || control.list_objects(listed.clone()).await).await?;
            self.vault = listed
                .get_ref()
                .objects
                .iter()
                .find_map(|item| item.of::<Task>().filter(|task| task.is_live()).cloned());
        }
        self.vault.clone().context("the service has no task")
    }

    /// Checks the cluster's health after an attack. Returns a description of the damage, or `None` if every
    /// manager is running and accepts a write.
    pub(super) async fn check_damage(&mut self) -> anyhow::Result<Option<String>> {
        for at in 0..self.managers.count() {
            let mut control = self.control(at)?;
            let end = Instant::now() + WRITE_TIMEOUT;
            while create(&mut control, secret(b"still served".into())?)
                .await
                .is_err()
            {
                let manager = &mut self.cluster.managers[at];
                if let Some(ended) = manager.try_wait()? {
                    return Ok(Some(format!("{} exited with {ended}", manager.name)));
                }
                if Instant::now() >= end {
                    return Ok(Some(format!("{} no longer accepts writes", manager.name)));
                }
                sleep(RETRY_DELAY).await; // an election may be under way
            }
        }
        Ok(None)
    }
}

/// Returns the index of a manager other than `leader`.
pub(super) fn follower(leader: usize) -> usize {
    if leader == 0 { 1 } else { 0 }
}

/// Reads a node's key file directly, as the root user on the node's host could.
pub(super) fn key_file(machine: &TestMachine) -> anyhow::Result<KeyFile> {
    let path = machine.directory.join(match machine.role {
        Role::Manager => "keys",
        _ => "worker/node.key",
    });
    let bytes = std::fs::read(&path).with_context(|| format!("could not read {}", path.display()))?;
    Ok(KeyFile::parse(&bytes, &path, None)?)
}

/// Returns the administrator's connections to the test cluster's current managers.
fn connect(cluster: &TestCluster) -> anyhow::Result<ManagerClients> {
    let endpoints = cluster.managers.iter().map(|manager| manager.address.clone());
    ManagerClients::new(cluster.admin()?.clone(), endpoints.collect())
}

/// Rotates the root CA, and waits until the cluster trusts only the new root CA.
async fn rotate(managers: &mut ManagerClients, request: RotateRootRequest) -> anyhow::Result<()> {
    let mut control = managers.control(0)?;
    let before = retry_unavailable(STEP_TIMEOUT, async || status(&mut control).await)
        .await?
        .issuer;
    let request = RotateRootRequest {
        request_id: new_id()?,
        ..request
    };
    retry_unavailable(STEP_TIMEOUT, async || control.rotate_root(request.clone()).await).await?;
    let mut last_response = Instant::now();
    poll_until("the root is rotated", STEP_TIMEOUT, async || {
        sleep(RETRY_DELAY).await; // each poll needs a quorum, which is already busy
        let ended = is_rotation_done(managers, &before, &mut last_response).await;
        ended.unwrap_or(false) // retry: the administrator's own certificate changes during the rotation
    })
    .await
}

/// Returns whether the root CA rotation is complete: the new root CA signs certificates and is the only
/// trusted one. Also refreshes the administrator's credentials.
async fn is_rotation_done(
    managers: &mut ManagerClients,
    before: &[u8],
    last_response: &mut Instant,
) -> anyhow::Result<bool> {
    let mut control = managers.control(0)?;
    let endpoint = managers.endpoint(0).to_owned();
    let Ok(now) = status(&mut control).await else {
        // The root of the administrator's own certificate may have been dropped.
        if last_response.elapsed() > RENEW_AFTER {
            *last_response = Instant::now();
            managers.user().renew(&endpoint).await?;
        }
        return Ok(false);
    };
    *last_response = Instant::now();
    managers.user().refresh_credentials(&endpoint, &now).await?;
    let rotation = managers.control(0)?.get_rotation(GetRotationRequest {}).await?;
    Ok(now.issuer != before && rotation.get_ref().phase() == RotationPhase::Unspecified)
}

/// Returns a request to demote a manager.
pub(super) fn demotion(name: &str) -> anyhow::Result<NodeRequest> {
    Ok(NodeRequest {
        request_id: new_id()?,
        change: NodeChange::Demote.into(),
        selector: name.to_owned(),
        clean: true, // otherwise the root is rotated again
        ..NodeRequest::default()
    })
}

/// Demotes a manager, and waits until it is a standby (a manager node that is no longer a Raft member).
pub(super) async fn demote(mut control: Control, name: &str) -> anyhow::Result<()> {
    let request = demotion(name)?;
    retry_unavailable(STEP_TIMEOUT, async || control.change_node(request.clone()).await).await?;
    let is_standby = |node: &Node| node.name == name && node.role() == Role::Standby;
    let done = async || {
        nodes(&mut control)
            .await
            .is_ok_and(|all| all.iter().any(is_standby))
    };
    poll_until(&format!("{name} is a standby"), STEP_TIMEOUT, done).await
}

/// Returns the current Unix time in milliseconds.
pub(super) fn now_ms() -> i64 {
    jiff::Timestamp::now().as_millisecond()
}
