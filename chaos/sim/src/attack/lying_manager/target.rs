//! A real worker whose only manager has been replaced by a malicious one.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;

use bulkhead_harness::{TestCluster, TestClusterConfig};
use bulkhead_identity::Identity;
use bulkhead_proto::timeouts::HeartbeatTimeouts;
use bulkhead_proto::wire::session_down::Message as Down;
use bulkhead_proto::wire::{
    AssignedTask, AssignedVolume, Assignments, DesiredState, ExecRequest, ServiceSpec, Task, TaskState,
    Welcome,
};
use bytes::Bytes;
use tokio_util::task::AbortOnDropHandle;

use super::content::{self, AttackTufRepository, TestImage, signed_service};
use super::server::{LyingManager, NODE_TIMEOUT_MS, ScriptedManagerMessages};
use crate::attack::fixture::{AttackFixture, key_file, now_ms};
use crate::attack::{AttackBlockReason, AttackOutcome, AttackResult};

/// The last octet of the IP address of this attack's manager. The nodes that the other attacks share have
/// lower addresses.
const FIRST_HOST: u8 = 201;
/// A cluster epoch (the number of restores) above the real manager's. The worker concludes that the cluster
/// was restored from a backup, and therefore accepts the TUF root of the attack's repository.
const FIRST_EPOCH: u64 = 100;

/// A real worker that is connected to a malicious manager. The public fields hold the data that this manager
/// sends with the next task.
pub(super) struct TargetWorker {
    pub(super) manager: LyingManager,
    pub(super) repository: AttackTufRepository,
    pub(super) assignments: Assignments,
    pub(super) epoch: u64,
    /// An image that has a legitimate signature.
    pub(super) image: TestImage,
    pub(super) signed_spec: ServiceSpec,
    blobs: BTreeMap<Vec<u8>, Bytes>,
    pub(super) node_id: Vec<u8>,
    _server: AbortOnDropHandle<()>,
    cluster: TestCluster,
}

impl TargetWorker {
    /// Starts a cluster of one manager and one worker, and replaces the manager with a malicious one.
    /// `signed_at_ms` is the time of the legitimate signatures.
    pub(super) async fn start(fixture: &AttackFixture, signed_at_ms: i64) -> anyhow::Result<Self> {
        let config = TestClusterConfig {
            prefix: "t",
            timeouts: HeartbeatTimeouts::SHORTEST,
            ..fixture.cluster.config().clone()
        };
        let (mut cluster, _) = TestCluster::up_from_host(&config, 1, 1, FIRST_HOST).await?;
        let identity = Identity::new(key_file(&cluster.managers[0])?.credentials.clone())?;
        cluster.managers[0].stop().await?;
        let (manager, server) = LyingManager::listen(&cluster.managers[0].address, identity).await?;
        let image = TestImage::new(1, "web:1", &fs::read(cluster.binary("bulkhead-probe")?)?)?;
        let (signed_spec, definition) = signed_service("web", &image);
        let mut repository = AttackTufRepository::new(&image, signed_at_ms)?;
        repository.sign_definition(&definition)?;
        Ok(Self {
            manager,
            repository,
            assignments: Assignments {
                complete: true,
                sequence: 1,
                index: 1,
                images: vec![image.message.clone()],
                secrets: vec![content::config()],
                ..Assignments::default()
            },
            epoch: FIRST_EPOCH,
            blobs: image.blobs.clone(),
            image,
            signed_spec,
            node_id: key_file(&cluster.workers[0])?.subject().node.to_wire(),
            _server: server,
            cluster,
        })
    }

    /// Like [`TargetWorker::start`], and also runs the signed service, to prove that the worker accepts tasks
    /// from the malicious manager.
    pub(super) async fn with_signed_task(fixture: &AttackFixture) -> anyhow::Result<Self> {
        let mut target = Self::start(fixture, now_ms()).await?;
        target.run_signed_task().await?;
        Ok(target)
    }

    pub(super) async fn run_signed_task(&mut self) -> anyhow::Result<()> {
        let task = self.assign(self.signed_spec.clone());
        let status = self.manager.settled_status(&task).await?;
        anyhow::ensure!(
            status.state() == TaskState::Running,
            "the signed task did not start: {}",
            status.message
        );
        Ok(())
    }

    /// Adds an unsigned image to those that the malicious manager serves.
    pub(super) fn add_unsigned_image(&mut self) -> anyhow::Result<TestImage> {
        let image = TestImage::new(2, "miner:1", &fs::read(self.cluster.binary("bulkhead-probe")?)?)?;
        self.assignments.images.push(image.message.clone());
        self.blobs.extend(image.blobs.clone());
        Ok(image)
    }

    /// Writes the file that pins `root` as the TUF root on the worker's host. The file takes effect when the
    /// worker restarts.
    pub(super) fn pin_root(&mut self, root: &str) -> anyhow::Result<()> {
        let path = self.cluster.path().join("trust");
        fs::write(&path, serde_json::json!({ "root": root }).to_string())?;
        fs::set_permissions(&path, fs::Permissions::from_mode(0o644))?;
        self.cluster.workers[0].launcher_arguments = vec!["--trust-file".into(), path.into()];
        Ok(())
    }

    /// Restarts the worker's daemons.
    pub(super) async fn restart(&mut self) -> anyhow::Result<()> {
        self.cluster.workers[0].stop().await?;
        self.cluster.workers[0].start()
    }

    /// Assigns one more task to the worker, in a new session.
    pub(super) fn assign(&mut self, spec: ServiceSpec) -> AssignedTask {
        let number = u8::try_from(self.assignments.put.len() + 1).unwrap_or(u8::MAX);
        let volume_count = spec.volumes.len();
        let task = AssignedTask {
            task: Some(Task {
                id: vec![number; 16],
                service_id: vec![number; 16],
                node_id: self.node_id.clone(),
                slot: 1,
                fence: number.into(),
                desired: DesiredState::Running.into(),
                volumes: vec![vec![number; 16]; volume_count],
                ..Task::default()
            }),
            service_name: spec.name.clone(),
            spec: Some(spec),
            volumes: vec![AssignedVolume::default(); volume_count],
            has_disk_limit: false,
            has_short_grace: false,
            previous: None,
        };
        self.assignments.put.push(task.clone());
        self.manager.replace_session(self.session(None));
        task
    }

    /// Returns the messages for a worker that connects: its tasks, the TUF metadata, and then the `exec`
    /// request, if any.
    pub(super) fn session(&self, exec: Option<ExecRequest>) -> ScriptedManagerMessages {
        let welcome = Welcome {
            epoch: self.epoch,
            index: self.assignments.index,
            node_id: self.node_id.clone(),
            name: self.cluster.workers[0].name.clone(),
            heartbeat_ms: 500,
            node_timeout_ms: NODE_TIMEOUT_MS,
        };
        let assignments = Assignments {
            trust_files: self.repository.to_wire(),
            ..self.assignments.clone()
        };
        let mut messages = vec![Down::Welcome(welcome), Down::Assignments(assignments)];
        messages.extend(exec.map(Down::Exec));
        ScriptedManagerMessages {
            messages,
            blobs: self.blobs.clone(),
        }
    }

    /// Assigns a task, and checks that the worker refuses to start it with a message that contains `reason`.
    pub(super) async fn expect_denial(&mut self, spec: ServiceSpec, reason: &str) -> AttackResult {
        let task = self.assign(spec);
        let status = self.manager.settled_status(&task).await?;
        if status.state() == TaskState::Running {
            return Ok(AttackOutcome::Succeeded("the worker started the task".into()));
        }
        denial(&status.message, reason)
    }

    /// Sends an `exec` or `cp` request, and checks that the worker denies it with a message that contains
    /// `reason`.
    pub(super) async fn expect_exec_denial(&mut self, request: ExecRequest, reason: &str) -> AttackResult {
        self.manager.replace_session(self.session(Some(request)));
        let end = self.manager.exec_end().await?;
        if end.error.is_empty() {
            return Ok(AttackOutcome::Succeeded("the worker executed the request".into()));
        }
        denial(&end.error, reason)
    }
}

fn denial(message: &str, reason: &str) -> AttackResult {
    anyhow::ensure!(
        message.starts_with("denied") && message.contains(reason),
        "expected a denial with '{reason}', but the worker reported: {message}"
    );
    Ok(AttackOutcome::Blocked(AttackBlockReason::NotSigned))
}
