use super::*;
use crate::testing::connected;
use bulkhead_launcher_protocol::message::{
    ExitCause, ExitRecord, LauncherErrorCode, SecretFile, TaskResourceLimits, TaskSignal, TaskState,
};
use std::io::Read;

fn task(name: &str) -> TaskId {
    TaskId::try_from(name.to_owned()).expect("id")
}

fn spec(argument: &str) -> TaskSpec {
    TaskSpec {
        task: task("web"),
        epoch: 1,
        owner: String::new(),
        layers: vec![],
        argv: vec![argument.into()],
        env: vec![],
        user: String::new(),
        workdir: String::new(),
        hostname: "web".into(),
        sandbox: bulkhead_launcher_protocol::message::SandboxMode::Restricted,
        writable: false,
        volumes: Vec::new(),
        bind_mounts: Vec::new(),
        image_mounts: Vec::new(),
        host_network: false,
        options: Default::default(),
        tmpfs: vec![],
        limits: TaskResourceLimits::default(),
        secrets: vec![
            SecretFile {
                name: "a".into(),
                size: 3,
                ..Default::default()
            },
            SecretFile {
                name: "b".into(),
                size: 2,
                ..Default::default()
            },
        ],
        stop_signal: 0,
        stop_grace_ms: 1,
        network: None,
    }
}

#[tokio::test]
async fn out_of_order_launcher_responses_match_their_requests() {
    let (runtime, far, _events, _driver) = connected();
    let (first, second, ()) = tokio::join!(
        runtime.execute(Request::Remove { task: task("a") }),
        runtime.execute(Request::Signal {
            task: task("b"),
            signal: TaskSignal::Kill
        }),
        async {
            let (one, _) = far.next().await;
            let (two, _) = far.next().await;
            far.reply(
                two.id,
                Err(LauncherError::new(LauncherErrorCode::UnknownTask, "no task b")),
                &[],
            );
            far.reply(one.id, Ok(LauncherReply::Done), &[]);
        }
    );
    first.expect("the removal");
    assert_eq!(second.expect_err("the signal").to_string(), "no task b");
}

#[tokio::test]
async fn task_secrets_are_sent_to_the_launcher_over_a_separate_socket() {
    let (runtime, far, _events, _driver) = connected();
    let status = TaskStatus {
        task: task("web"),
        epoch: 1,
        pid: 9,
        started_at_ms: 0,
        paused_ms: 0,
        state: TaskState::Running,
    };
    let reply = status.clone();
    let values = ["one", "2!"].map(|value| Zeroizing::new(value.into()));
    let (started, ()) = tokio::join!(runtime.start(spec("/web"), &values), async {
        let (envelope, mut descriptors) = far.next().await;
        let shown = serde_json::to_string(&envelope).expect("text");
        assert!(!shown.contains("one"), "no value is in the message");
        let stream = descriptors.pop().expect("the stream");
        let values = tokio::task::spawn_blocking(move || {
            let mut values = String::new();
            std::os::unix::net::UnixStream::from(stream)
                .read_to_string(&mut values)
                .map(|_| values)
        });
        assert_eq!(values.await.expect("reader").expect("values"), "one2!");
        far.reply(envelope.id, Ok(LauncherReply::Started(reply)), &[]);
    });
    assert_eq!(started.expect("started"), status);
}

#[tokio::test]
async fn launcher_client_returns_the_rejection_of_a_task_whose_secrets_are_still_being_sent() {
    let (runtime, far, _events, _driver) = connected();
    let secrets = [Zeroizing::new(vec![0; 4 << 20])];
    let (started, ()) = tokio::join!(runtime.start(spec("/web"), &secrets), async {
        let (envelope, descriptors) = far.next().await;
        drop(descriptors);
        far.reply(
            envelope.id,
            Err(LauncherError::new(LauncherErrorCode::TaskExists, "it exists")),
            &[],
        );
    });
    assert!(
        matches!(started, Err(RuntimeError::Rejected(rejection)) if rejection.code == LauncherErrorCode::TaskExists)
    );
}

#[tokio::test]
async fn oversized_launcher_request_does_not_affect_other_requests() {
    let (runtime, far, _events, _driver) = connected();
    let error = runtime
        .start(spec(&"x".repeat(200 << 10)), &[])
        .await
        .expect_err("too large");
    assert!(
        matches!(error, RuntimeError::Rejected(rejection) if rejection.code == LauncherErrorCode::Invalid)
    );
    let (removed, ()) = tokio::join!(runtime.execute(Request::Remove { task: task("a") }), async {
        let (envelope, _) = far.next().await;
        far.reply(envelope.id, Ok(LauncherReply::Done), &[]);
    });
    removed.expect("the next request works");
}

#[tokio::test]
async fn launcher_client_reads_all_pages_of_the_task_list() {
    let (runtime, far, _events, _driver) = connected();
    let status = |name: &str| TaskStatus {
        task: task(name),
        epoch: 1,
        pid: 1,
        started_at_ms: 0,
        paused_ms: 0,
        state: TaskState::Running,
    };
    let (tasks, ()) = tokio::join!(runtime.tasks(), async {
        let (envelope, _) = far.next().await;
        assert_eq!(envelope.request, Request::List { after: None });
        far.reply(
            envelope.id,
            Ok(LauncherReply::Tasks {
                tasks: vec![status("a")],
                more: true,
            }),
            &[],
        );
        let (envelope, _) = far.next().await;
        assert_eq!(
            envelope.request,
            Request::List {
                after: Some(task("a"))
            }
        );
        far.reply(
            envelope.id,
            Ok(LauncherReply::Tasks {
                tasks: vec![status("b")],
                more: false,
            }),
            &[],
        );
    });
    let names: Vec<_> = tasks
        .expect("tasks")
        .into_iter()
        .map(|status| status.task)
        .collect();
    assert_eq!(names, [task("a"), task("b")]);
}

#[tokio::test]
async fn task_that_is_just_starting_has_no_log_files() {
    let (runtime, far, _events, _driver) = connected();
    let (files, ()) = tokio::join!(runtime.logs(task("a")), async {
        let (envelope, _) = far.next().await;
        far.reply(envelope.id, Ok(LauncherReply::Logs), &[]);
    });
    assert!(files.expect("not an error").is_empty());
}

#[tokio::test]
async fn launcher_response_of_the_wrong_type_is_an_error() {
    let (runtime, far, _events, _driver) = connected();
    let (socket, ()) = tokio::join!(runtime.sockets(task("a"), 1, false), async {
        let (envelope, _) = far.next().await;
        far.reply(envelope.id, Ok(LauncherReply::Sockets), &[]); // without the descriptor
    });
    assert!(matches!(socket, Err(RuntimeError::UnexpectedResponse)));
}

#[tokio::test]
async fn launcher_events_are_delivered_and_disconnect_fails_pending_requests() {
    let (runtime, far, mut events, driver) = connected();
    let exit = ExitRecord {
        cause: ExitCause::Code(0),
        out_of_memory: false,
        stopped_by_host: false,
        ended_at_ms: 1,
        message: String::new(),
    };
    let event = LauncherEvent::Exited {
        task: task("a"),
        epoch: 1,
        exit,
    };
    far.0
        .get_ref()
        .send(&LauncherMessage::Event(event.clone()), &[])
        .expect("event");
    assert_eq!(events.recv().await, Some(event));
    let (probed, ()) = tokio::join!(runtime.probe(), async {
        far.next().await;
        drop(far);
    });
    assert!(matches!(probed, Err(RuntimeError::Closed)));
    driver.await.expect("driver").expect("a clean shutdown");
}
