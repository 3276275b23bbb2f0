//! The image and the task that the tests run, and the steps that start them.

use bulkhead_oci::HOST_ARCHITECTURE;
use bulkhead_oci::layout::SingleLayerImage;
use bulkhead_trust::{
    Ed25519Signer, ExpiryCheck, RepositoryEditor, RollbackCheck, SignedContent, Target, TrustedRepository,
    create_repository, publish, role,
};

use super::*;

pub(crate) const SECRET: &[u8] = b"correct horse battery staple";

pub(crate) const TASK: [u8; 16] = [1; 16];

const PASSWORD: [u8; 16] = [5; 16];

/// Builds an image layer that contains only the test workload `bulkhead-probe`.
fn layer() -> Vec<u8> {
    let probe = fs::read(binary_path("bulkhead-probe")).unwrap();
    let mut tar = tar::Builder::new(Vec::new());
    let mut header = tar::Header::new_ustar();
    header.set_mode(0o755);
    header.set_size(probe.len() as u64);
    tar.append_data(&mut header, "probe", probe.as_slice()).unwrap();
    tar.into_inner().unwrap()
}

pub(crate) fn image(manager: &FakeManager) -> wire::Image {
    let tar = layer();
    let image = SingleLayerImage::new(
        &tar,
        HOST_ARCHITECTURE,
        &serde_json::json!({ "Entrypoint": ["/probe"] }),
    );
    let (manifest, config) = (image.manifest.as_bytes(), image.config.as_bytes());
    manager.add_blob(&tar);
    manager.add_blob(config);
    wire::Image {
        id: vec![7; 16],
        name: "web:1".into(),
        ..bulkhead_oci::image::describe(manager.add_blob(manifest), manifest, config).unwrap()
    }
}

/// Returns the metadata files of a TUF repository that allows `image`, at the default trust level.
fn trust_files(image: &wire::Image) -> Vec<wire::TrustMetadataFile> {
    let (key, now_ms) = (Ed25519Signer::from_seed(&[1; 32]), support::now_ms());
    let mut files = create_repository(&key, now_ms).unwrap();
    let mut repository =
        TrustedRepository::from_root(files.0["1.root"].clone(), RollbackCheck::EveryRole).unwrap();
    repository.refresh(&files, ExpiryCheck::Skip).unwrap();
    let SignedContent { path, digest, .. } = SignedContent::of_image(image).unwrap();
    let size = image.manifest_size;
    let mut editor = RepositoryEditor::new(&mut repository, &files);
    editor
        .add_target(role::CLUSTER, &path, Target { digest, size })
        .unwrap();
    let mut change = editor.finish(now_ms);
    let requirements = change.requirements(&mut repository, &files).unwrap();
    change.sign(&requirements, &key).unwrap();
    let published = publish(&repository, &files, &change, &key, now_ms).unwrap();
    files.0.extend(published.0);
    let file = |(name, content): (String, bytes::Bytes)| wire::TrustMetadataFile {
        name,
        content: content.into(),
    };
    files.0.into_iter().map(file).collect()
}

pub(crate) fn assignments(image: &wire::Image, port: u16, desired: wire::DesiredState) -> wire::Assignments {
    let task = wire::Task {
        id: TASK.into(),
        service_id: vec![9; 16],
        slot: 1,
        fence: 4,
        desired: desired.into(),
        ..Default::default()
    };
    let spec = wire::ServiceSpec {
        image_id: image.id.clone(),
        image_digest: image.manifest_digest.clone(),
        sandbox: wire::Sandbox::Restricted.into(),
        arguments: vec!["serve".into(), "--port".into(), "80".into()],
        secrets: vec![wire::SecretReference {
            secret_id: PASSWORD.into(),
            name: "password".into(),
            ..Default::default()
        }],
        ports: vec![wire::PublishedPort {
            host: port.into(),
            target: 80,
            ..Default::default()
        }],
        ..Default::default()
    };
    wire::Assignments {
        complete: true,
        sequence: 1,
        index: 2,
        put: vec![wire::AssignedTask {
            task: Some(task),
            spec: Some(spec),
            service_name: "web".into(),
            volumes: Vec::new(),
            has_disk_limit: false,
            has_short_grace: false,
            previous: None,
        }],
        secrets: vec![wire::AssignedSecret {
            id: PASSWORD.into(),
            name: "password".into(),
            value: SECRET.to_vec(),
        }],
        images: vec![image.clone()],
        trust_files: trust_files(image),
        ..Default::default()
    }
}

pub(crate) async fn join(node: &TestNode, manager: &mut FakeManager) -> (Vec<String>, FakeManagerSession) {
    let mut client = node.local().await;
    let request = wire::JoinRequest {
        join_token: manager.join_token(),
        addresses: vec![manager.address.to_string()],
        name: "worker-1".into(),
        ..Default::default()
    };
    let mut steps = with_timeout(client.join(request)).await.unwrap().into_inner();
    let collected = async {
        let mut done = Vec::new();
        while let Some(step) = steps.message().await.unwrap() {
            assert_ne!(step.state(), wire::StepState::Failed, "{step:?}");
            if step.state() == wire::StepState::Done {
                done.push(step.step);
            }
        }
        done
    };
    let began = async {
        let session = manager.session().await;
        session.welcome(1, 1).await;
        session.send(Down::Published(wire::Published::default())).await;
        session.start_heartbeats();
        session
    };
    let both = async { tokio::join!(collected, began) };
    Box::pin(with_timeout(both)).await
}

/// Accepts the session of a restarted worker and sends it the assignments.
pub(crate) async fn resume_session(
    manager: &mut FakeManager,
    assignments: &wire::Assignments,
) -> FakeManagerSession {
    let session = manager.session().await;
    session.welcome(1, 2).await;
    session.send(Down::Published(wire::Published::default())).await;
    session.start_heartbeats();
    session.send(Down::Assignments(assignments.clone())).await;
    session
}

/// Joins the cluster and starts a task with a published port.
pub(crate) async fn start_web_task(
    node: &TestNode,
    manager: &mut FakeManager,
) -> (wire::Assignments, FakeManagerSession) {
    let (_, mut session) = Box::pin(join(node, manager)).await;
    let running = assignments(&image(manager), node.port, wire::DesiredState::Running);
    session.send(Down::Assignments(running.clone())).await;
    session.wait_for_state(&TASK, wire::TaskState::Running).await;
    node.get("/health").await;
    (running, session)
}
