//! The image and the task that the tests run, and the steps that start them.

use super::*;

pub(crate) const SECRET: &[u8] = b"correct horse battery staple";

pub(crate) const TASK: [u8; 16] = [1; 16];

const PASSWORD: [u8; 16] = [5; 16];

/// Builds a layer that contains only the probe binary.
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
    let digest = manager.add_blob(&tar).as_bytes().to_vec();
    wire::Image {
        id: vec![7; 16],
        name: "web:1".into(),
        layers: vec![wire::ImageLayer {
            digest: digest.clone(),
            size: tar.len() as u64,
            media_type: bulkhead_oci::media_type::LAYER.into(),
            diff_id: digest,
        }],
        config: Some(wire::ImageConfig {
            entrypoint: vec!["/probe".into()],
            ..Default::default()
        }),
        ..Default::default()
    }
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
        }],
        secrets: vec![wire::AssignedSecret {
            id: PASSWORD.into(),
            name: "password".into(),
            value: SECRET.to_vec(),
        }],
        images: vec![image.clone()],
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
