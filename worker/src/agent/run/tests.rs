use super::*;
use crate::agent::assignments::tests::{complete, wire_task};
use crate::agent::trust::tests::TestRepository;
use bulkhead_launcher_client::testing::{FakeLauncher, connected};
use bulkhead_launcher_protocol::message::{
    DiffId, ExitCause, ExitRecord, LauncherError, LauncherErrorCode, LauncherReply, Request, SandboxProfile,
    TaskState, TaskStatus, UnpackedLayerMetadata,
};
use bulkhead_oci::HOST_ARCHITECTURE;
use bulkhead_oci::layout::SingleLayerImage;
use bulkhead_proto::Digest;
use bulkhead_proto::port::HostPort;
use std::collections::BTreeMap;

const BLOB: &[u8] = b"ten bytes!";

fn image() -> SingleLayerImage<'static> {
    SingleLayerImage::new(
        BLOB,
        HOST_ARCHITECTURE,
        &serde_json::json!({ "Entrypoint": ["/web"] }),
    )
}

struct FakeFetcher;

impl BlobFetcher for FakeFetcher {
    async fn fetch(&self, _layer: AssignedImageLayer, mut ingest: BlobWriter) -> io::Result<BlobWriter> {
        ingest.write(BLOB).map_err(io::Error::other)?;
        Ok(ingest)
    }

    async fn fetch_cluster_backup(&self, _task: TaskId, chunks: mpsc::Sender<Vec<u8>>) -> io::Result<()> {
        chunks.send(BLOB.to_vec()).await.map_err(io::Error::other)
    }

    async fn fetch_document(&self, digest: Digest) -> io::Result<Vec<u8>> {
        let documents = [image().manifest, image().config].map(String::into_bytes);
        let found = documents
            .into_iter()
            .find(|document| Digest::of(document) == digest);
        found.ok_or_else(|| io::ErrorKind::NotFound.into())
    }
}

#[derive(Clone, Copy, PartialEq)]
enum LayerFault {
    Hostile,
    /// The first start finds that the unpacked layer has changed.
    Damaged,
}

/// Serves requests as an in-memory launcher. A stopped task exits immediately.
async fn fake_launcher(launcher: &FakeLauncher, mut fault: Option<LayerFault>) {
    let mut layers: BTreeMap<DiffId, UnpackedLayerMetadata> = BTreeMap::new();
    let mut tasks: BTreeMap<LaunchId, TaskStatus> = BTreeMap::new();
    loop {
        let (envelope, _descriptors) = launcher.next().await;
        let result = match envelope.request {
            Request::List { .. } => Ok(LauncherReply::Tasks {
                tasks: tasks.values().cloned().collect(),
                more: false,
            }),
            Request::Layers { .. } => Ok(LauncherReply::Layers {
                layers: layers.values().cloned().collect(),
                more: false,
            }),
            Request::UnpackLayer(_) if fault == Some(LayerFault::Hostile) => Err(LauncherError::new(
                LauncherErrorCode::HostileLayer,
                "a link escapes the layer",
            )),
            Request::UnpackLayer(layer) => {
                let diff_id = layer.diff_id;
                let record = UnpackedLayerMetadata {
                    diff_id: diff_id.clone(),
                    tree_digest: String::new(),
                    entries: 1,
                    bytes: 1,
                    masks: false,
                };
                layers.insert(diff_id, record.clone());
                Ok(LauncherReply::Layer(record))
            }
            Request::Start(_) if fault == Some(LayerFault::Damaged) => {
                fault = None;
                layers.clear();
                Err(LauncherError::new(
                    LauncherErrorCode::UnknownLayer,
                    "changed on disk",
                ))
            }
            Request::Start(spec) => {
                assert!(spec.layers.iter().all(|layer| layers.contains_key(layer)));
                let status = TaskStatus {
                    task: spec.task.clone(),
                    epoch: spec.epoch,
                    pid: 7,
                    started_at_ms: 1,
                    paused_ms: 0,
                    state: TaskState::Running,
                };
                assert!(tasks.insert(spec.task, status.clone()).is_none(), "started twice");
                Ok(LauncherReply::Started(status))
            }
            Request::RemoveVolume { volume: _ } => Ok(LauncherReply::Done),
            Request::RemoveLayer { diff_id } => {
                layers.remove(&diff_id);
                Ok(LauncherReply::Done)
            }
            Request::Inspect { .. } => Ok(LauncherReply::Profile(Box::new(profile()))),
            Request::Signal { task, .. } => {
                let exit = ExitRecord {
                    cause: ExitCause::Signal(15),
                    out_of_memory: false,
                    stopped_by_host: false,
                    ended_at_ms: 2,
                    message: String::new(),
                };
                tasks.get_mut(&task).expect("the task is running").state = TaskState::Exited(exit);
                Ok(LauncherReply::Done)
            }
            Request::Remove { task } => {
                tasks.remove(&task);
                Ok(LauncherReply::Done)
            }
            other => panic!("unexpected request: {other:?}"),
        };
        launcher.reply(envelope.id, result, &[]);
    }
}

fn profile() -> SandboxProfile {
    SandboxProfile {
        status: vec![("CapEff".into(), "0".into())],
        uid_map: vec![],
        gid_map: vec![],
        namespaces: vec![],
        mounts: vec![],
        limits: vec![],
        layers: vec![],
    }
}

fn update(sequence: u64, desired: wire::DesiredState) -> wire::Assignments {
    let manifest = image().manifest.into_bytes();
    let mut repository = TestRepository::new(0);
    repository.sign(&manifest);
    let mut all = complete(sequence, vec![wire_task(1, desired)]);
    all.images[0].manifest_digest = Digest::of(&manifest).as_bytes().to_vec();
    all.put[0].spec.as_mut().expect("a spec").image_digest = all.images[0].manifest_digest.clone();
    wire::Assignments {
        sequence,
        complete: sequence == 1,
        trust_files: repository.wire(),
        ..all
    }
}

/// Waits for a report of the given state, acknowledging all earlier reports.
async fn wait_for_report(
    outputs: &mut mpsc::Receiver<AgentOutput>,
    inputs: &mpsc::Sender<AgentMessage>,
    wanted: wire::TaskState,
) -> wire::TaskStatus {
    loop {
        let batch = match outputs.recv().await.expect("the agent runs") {
            Ok(Up::Status(batch)) => batch,
            Ok(_) => continue,
            Err(error) => panic!("expected a report, got {error}"),
        };
        inputs
            .send(AgentMessage::Acknowledged(batch.sequence))
            .await
            .expect("the agent runs");
        let status = batch.reports[0].status.clone().expect("status");
        if status.state() == wanted {
            return status;
        }
        assert_ne!(status.state(), wire::TaskState::Rejected, "{}", status.message);
    }
}

fn no_ports() -> watch::Receiver<PortErrors> {
    watch::channel(PortErrors::new()).1
}

async fn run_scenario(
    fault: Option<LayerFault>,
    script: impl AsyncFnOnce(mpsc::Sender<AgentMessage>, mpsc::Receiver<AgentOutput>),
) {
    run_scenario_with(no_ports(), fault, script).await;
}

async fn run_scenario_with(
    port_errors: watch::Receiver<PortErrors>,
    fault: Option<LayerFault>,
    script: impl AsyncFnOnce(mpsc::Sender<AgentMessage>, mpsc::Receiver<AgentOutput>),
) {
    let directory = tempfile::tempdir().expect("directory");
    let (runtime, launcher, events, _driver) = connected();
    let blobs = BlobStore::open(&directory.path().join("image"), 1 << 20).expect("blobs");
    let records = TaskRecords::open(&directory.path().join("records")).expect("records");
    let agent = WorkerAgent::new(
        runtime,
        blobs,
        records,
        WorkerTrustStore::open(directory.path(), None),
        FakeFetcher,
        port_errors,
        || 100,
    )
    .expect("agent");
    let (inputs, from_session) = mpsc::channel(16);
    let (to_session, outputs) = mpsc::channel(16);
    tokio::select! {
        ended = async { tokio::join!(agent.run(from_session, to_session, events), script(inputs, outputs)).0 } => ended.expect("agent"),
        () = fake_launcher(&launcher, fault) => unreachable!("the fake launcher never returns"),
    }
}

#[tokio::test]
async fn assigned_task_runs_and_shuts_down() {
    run_scenario(None, async |inputs, mut outputs| {
        let send = async |input| inputs.send(input).await.expect("the agent runs");
        send(AgentMessage::Welcome(EpochAndCommitIndex { epoch: 1, index: 1 })).await;
        send(AgentMessage::Assignments(Box::new(update(
            1,
            wire::DesiredState::Running,
        ))))
        .await;
        let running = wait_for_report(&mut outputs, &inputs, wire::TaskState::Running).await;
        assert_eq!(running.pid, 7);
        assert_eq!(running.profile, serde_json::to_vec(&profile()).expect("JSON"));
        send(AgentMessage::Assignments(Box::new(update(
            2,
            wire::DesiredState::Shutdown,
        ))))
        .await;
        let ended = wait_for_report(&mut outputs, &inputs, wire::TaskState::Shutdown).await;
        assert_eq!(ended.signal, Some(15));
    })
    .await;
}

#[tokio::test]
async fn worker_resends_task_statuses_after_the_cluster_is_recovered_or_restored() {
    run_scenario(None, async |inputs, mut outputs| {
        let send = async |input| inputs.send(input).await.expect("the agent runs");
        send(AgentMessage::Welcome(EpochAndCommitIndex { epoch: 1, index: 1 })).await;
        let running = update(1, wire::DesiredState::Running);
        send(AgentMessage::Assignments(Box::new(running.clone()))).await;
        wait_for_report(&mut outputs, &inputs, wire::TaskState::Running).await;
        // The report was acknowledged, but the next epoch may start from an older state.
        send(AgentMessage::Welcome(EpochAndCommitIndex { epoch: 2, index: 1 })).await;
        send(AgentMessage::Assignments(Box::new(running))).await;
        wait_for_report(&mut outputs, &inputs, wire::TaskState::Running).await;
    })
    .await;
}

#[tokio::test]
async fn task_with_malicious_image_layer_is_rejected_with_a_reason() {
    run_scenario(Some(LayerFault::Hostile), async |inputs, mut outputs| {
        inputs
            .send(AgentMessage::Assignments(Box::new(update(
                1,
                wire::DesiredState::Running,
            ))))
            .await
            .expect("the agent runs");
        let rejected = wait_for_report(&mut outputs, &inputs, wire::TaskState::Rejected).await;
        assert_eq!(rejected.message, "a link escapes the layer");
    })
    .await;
}

#[tokio::test]
async fn task_starts_after_its_damaged_layer_is_unpacked_again() {
    run_scenario(Some(LayerFault::Damaged), async |inputs, mut outputs| {
        let assignments = AgentMessage::Assignments(Box::new(update(1, wire::DesiredState::Running)));
        inputs.send(assignments).await.expect("the agent runs");
        wait_for_report(&mut outputs, &inputs, wire::TaskState::Running).await;
    })
    .await;
}

#[tokio::test]
async fn denied_task_keeps_its_reason_while_the_worker_switches_managers() {
    run_scenario(None, async |inputs, mut outputs| {
        let send = async |input| inputs.send(input).await.expect("the agent runs");
        let mut invalid = update(1, wire::DesiredState::Running);
        invalid.trust_files.retain(|file| file.name != "timestamp");
        send(AgentMessage::Assignments(Box::new(invalid))).await;
        let denied = wait_for_report(&mut outputs, &inputs, wire::TaskState::Preparing).await;
        assert!(denied.message.contains("was rejected"), "{denied:?}");

        // In a new epoch, the worker reports each task again without waiting for its assignments.
        send(AgentMessage::Welcome(EpochAndCommitIndex { epoch: 1, index: 1 })).await;
        let repeated = wait_for_report(&mut outputs, &inputs, wire::TaskState::Preparing).await;
        assert_eq!(repeated.message, denied.message);
    })
    .await;
}

#[tokio::test]
async fn worker_closes_its_session_with_a_manager_whose_state_is_outdated() {
    run_scenario(None, async |inputs, mut outputs| {
        for index in [9, 8] {
            inputs
                .send(AgentMessage::Welcome(EpochAndCommitIndex { epoch: 1, index }))
                .await
                .expect("the agent runs");
        }
        assert!(matches!(
            outputs.recv().await,
            Some(Err(AssignmentError::Stale { .. }))
        ));
    })
    .await;
}

#[tokio::test]
async fn port_bind_error_is_reported_in_task_status() {
    let (proxy, port_errors) = watch::channel(PortErrors::new());
    run_scenario_with(port_errors, None, async |inputs, mut outputs| {
        let mut update = update(1, wire::DesiredState::Running);
        let spec = update.put[0].spec.as_mut().expect("spec");
        spec.ports = vec![wire::PublishedPort {
            host: 8_080,
            target: 80,
            ..Default::default()
        }];
        inputs
            .send(AgentMessage::Assignments(Box::new(update)))
            .await
            .expect("the agent runs");
        let mut status = wait_for_report(&mut outputs, &inputs, wire::TaskState::Running).await;
        for expected in ["in use", ""] {
            let ports = [(8_080, expected), (9_090, "another's")].into_iter();
            let ports = ports.filter(|(_, reason)| !reason.is_empty());
            proxy.send_replace(
                ports
                    .map(|(port, reason)| (HostPort::new(port, false), reason.to_owned()))
                    .collect(),
            );
            while status.message != expected {
                status = wait_for_report(&mut outputs, &inputs, wire::TaskState::Running).await;
            }
        }
    })
    .await;
}

#[tokio::test]
async fn stored_task_statuses_are_reported_after_the_worker_restarts() {
    let directory = tempfile::tempdir().expect("directory");
    let (runtime, launcher, events, _driver) = connected();
    let records = TaskRecords::open(&directory.path().join("records")).expect("records");
    let id = TaskId::from_bytes([1; 16]);
    let running = Observed {
        state: State::Running.into(),
        ..task_state::assigned(5)
    };
    records.put(id, &running).expect("put");
    let blobs = BlobStore::open(&directory.path().join("image"), 1 << 20).expect("blobs");
    let agent = WorkerAgent::new(
        runtime,
        blobs,
        records,
        WorkerTrustStore::open(directory.path(), None),
        FakeFetcher,
        no_ports(),
        || 100,
    )
    .expect("agent");
    assert_eq!(agent.summary.borrow().tasks, [id]);
    let (inputs, from_session) = mpsc::channel(16);
    let (to_session, mut outputs) = mpsc::channel(16);
    tokio::select! {
        ended = agent.run(from_session, to_session, events) => panic!("{ended:?}"),
        () = fake_launcher(&launcher, None) => unreachable!("the fake launcher never returns"),
        status = wait_for_report(&mut outputs, &inputs, wire::TaskState::Running) => assert_eq!(status.at, 5),
    }
}

#[tokio::test]
async fn waiting_health_check_does_not_outlive_the_assignment_of_its_task() {
    let directory = tempfile::tempdir().expect("directory");
    let (runtime, _launcher, _events, _driver) = connected();
    let mut agent = WorkerAgent::new(
        runtime,
        BlobStore::open(&directory.path().join("image"), 1 << 20).expect("blobs"),
        TaskRecords::open(&directory.path().join("records")).expect("records"),
        WorkerTrustStore::open(directory.path(), None),
        FakeFetcher,
        no_ports(),
        || 100,
    )
    .expect("agent");
    let (id, mut task) = (
        TaskId::from_bytes([1; 16]),
        wire_task(1, wire::DesiredState::Running),
    );
    task.spec.as_mut().expect("a spec").health = Some(wire::HealthCheck {
        command: vec!["/check".into()],
        ..Default::default()
    });
    agent
        .world
        .assignments
        .apply(complete(1, vec![task]))
        .expect("a valid update");
    let check = agent.next_health_check(id).expect("the task has a health check");

    let gone = wire::Assignments {
        sequence: 2,
        index: 2,
        remove: vec![vec![1; 16]],
        ..Default::default()
    };
    agent.world.assignments.apply(gone).expect("a valid update");
    agent.prune_state().expect("pruned");
    assert!(matches!(check.now_or_never(), Some(Ok(AgentActionOutcome::Done))));
}

#[tokio::test]
async fn unused_blobs_and_layers_are_deleted_after_grace_period() {
    let directory = tempfile::tempdir().expect("directory");
    let (runtime, launcher, events, _driver) = connected();
    let records = TaskRecords::open(&directory.path().join("records")).expect("records");
    let blobs = BlobStore::open(&directory.path().join("image"), 1 << 20).expect("blobs");
    let clock = std::sync::atomic::AtomicI64::new(100);
    let now = || clock.load(std::sync::atomic::Ordering::Relaxed);
    let agent = WorkerAgent::new(
        runtime.clone(),
        blobs.clone(),
        records,
        WorkerTrustStore::open(directory.path(), None),
        FakeFetcher,
        no_ports(),
        now,
    )
    .expect("agent");
    let (inputs, from_session) = mpsc::channel(16);
    let (to_session, mut outputs) = mpsc::channel(16);
    let script = async {
        let send = async |input| inputs.send(input).await.expect("the agent runs");
        send(AgentMessage::Assignments(Box::new(update(
            1,
            wire::DesiredState::Running,
        ))))
        .await;
        wait_for_report(&mut outputs, &inputs, wire::TaskState::Running).await;
        let gone = wire::Assignments {
            sequence: 2,
            index: 2,
            remove: vec![vec![1; 16]],
            ..Default::default()
        };
        send(AgentMessage::Assignments(Box::new(gone))).await;
        let here = async || {
            (
                blobs.list().expect("list").len(),
                runtime.layers().await.expect("list").len(),
            )
        };
        assert_eq!(here().await, (1, 1));
        let grace = i64::try_from(bulkhead_proto::limits::BLOB_GRACE.as_millis()).expect("small");
        while here().await != (0, 0) {
            clock.fetch_add(grace, std::sync::atomic::Ordering::Relaxed);
            send(AgentMessage::Acknowledged(0)).await; // wakes the agent
        }
    };
    tokio::select! {
        ended = agent.run(from_session, to_session, events) => panic!("{ended:?}"),
        () = fake_launcher(&launcher, None) => unreachable!("the fake launcher never returns"),
        () = script => {}
    }
}
