//! Attacks with a worker's key or ticket.

use std::time::Duration;

use anyhow::Context as _;
use bulkhead_identity::Key;
use bulkhead_identity::workload::{self, Issuers, Svid, Workload};
use bulkhead_lab::client::{new_id, patiently};
use bulkhead_lab::nodes;
use bulkhead_proto::wire::session_down::Message as Down;
use bulkhead_proto::wire::session_up::Message as Up;
use bulkhead_proto::wire::{
    Availability, LogLine, LogUp, LogsRequest, NodeDescription, StatusBatch, Task, TaskReport, TaskState,
    TaskStatus, UpdateNodeRequest,
};
use bulkhead_proto::{NodeId, TaskId, limits};
use tokio::time::{Instant, timeout};

use super::client::Stolen;
use super::ground::{Ground, MAY_CALL, WAIT, key_file, now_ms};
use super::pose::{Recruit, Session};
use super::refusal::Refusal;
use super::{Outcome, Played};

/// Who has a copy of a worker's key opens sessions beside the worker's own, and waits for the secrets of its tasks.
pub(super) async fn copied_key_gets_secrets(ground: &mut Ground) -> Played {
    ground.vault().await?;
    let copy = Stolen::of(&key_file(&ground.lab.workers[0])?.credentials);
    let mut said = Vec::new();
    for manager in &ground.lab.managers {
        let secrets = secrets(&manager.address, &copy).await;
        if secrets.is_ok_and(|count| count > 0) {
            let told = format!("{} sent it the secret of a task of that worker", manager.name);
            return Ok(Outcome::GotThrough(told));
        }
        said.push(secrets.map(drop));
    }
    Ok(Outcome::of_each(said))
}

/// How many secrets a manager sends to whoever opens a session with this key.
async fn secrets(address: &str, copy: &Stolen) -> Result<usize, Refusal> {
    let mut session = Session::open(address, copy, NodeDescription::default()).await?;
    let count = |message| match message {
        Down::Assignments(given) => Some(given.secrets.len()),
        _ => None,
    };
    session.until(count).await
}

/// A worker joins under the id of another one; what an operator does to that id must not be done to it.
pub(super) async fn name_is_an_id(ground: &mut Ground) -> Played {
    let victim = key_file(&ground.lab.workers[0])?.subject().node;
    let joined = Recruit::join(ground, &victim.to_string(), NodeDescription::default()).await?;
    let recruit = match joined {
        Ok(recruit) => recruit,
        Err(said) => return Ok(Outcome::Refused(said)),
    };
    let mut control = ground.control(0)?;
    for availability in [Availability::Pause, Availability::Active] {
        let request = UpdateNodeRequest {
            request_id: new_id()?,
            selector: victim.to_string(),
            availability: availability.into(),
            ..UpdateNodeRequest::default()
        };
        patiently(WAIT, async || control.update_node(request.clone()).await).await?;
        let mut changed = nodes(&mut control).await?;
        changed.retain(|it| it.availability() == availability);
        let hit = |id: &[u8]| changed.iter().any(|it| it.id == id);
        if !hit(victim.as_bytes()) {
            anyhow::ensure!(hit(&recruit.id), "neither of the two nodes was changed");
            let name = recruit.name;
            return Ok(Outcome::GotThrough(format!(
                "an order for node {victim} was carried out on node '{name}'"
            )));
        }
    }
    Ok(Outcome::Refused(Refusal::Ignored))
}

/// A worker sends lines of its own under the task of another one.
pub(super) async fn foreign_log_lines(ground: &mut Ground) -> Played {
    let victim = ground.vault().await?;
    let (mut session, own) = employed(ground, "liar").await?;
    let mut control = ground.control(0)?;
    let asked = LogsRequest {
        task: TaskId::try_from(&*own.id)?.to_string(),
        follow: true,
        ..LogsRequest::default()
    };
    let mut log = control.logs(asked).await?.into_inner();
    let stream = session.until(|message| match message {
        Down::Logs(asked) => Some(asked.stream),
        _ => None,
    });
    let stream = stream.await.context("its log was not asked for")?;
    let line = |task: &Task, text: &str| LogUp {
        stream,
        lines: vec![LogLine {
            task_id: task.id.clone(),
            at: now_ms(),
            stderr: false,
            text: text.into(),
        }],
        ..Default::default()
    };
    let said = session.push_logs(line(&victim, "forged")).await;
    let shown = timeout(WAIT / 12, log.message()).await;
    let lines = match shown {
        Ok(Ok(Some(shown))) => shown.lines,
        _ => Vec::new(),
    };
    Ok(match lines.iter().any(|it| it.task_id == victim.id) {
        true => Outcome::GotThrough("an operator was shown its line as that of another worker's task".into()),
        false => said.err().into(),
    })
}

/// A worker asks for a certificate by which it would be another worker's task to everybody that this one may call.
pub(super) async fn foreign_task(ground: &mut Ground) -> Played {
    let victim = ground.vault().await?;
    let (mut session, _) = employed(ground, "impersonator").await?;
    let certificate = session.certify(victim.id, false, &Key::generate()?).await;
    Ok(match certificate {
        Ok((der, _)) if der.is_empty() => Outcome::Refused(Refusal::Ignored),
        Ok(_) => Outcome::GotThrough("a manager vouched that it is another worker's task".into()),
        Err(said) => Outcome::Refused(said),
    })
}

/// Who has a task's key shows it to a manager, as if it were a node's.
pub(super) async fn task_is_a_node(ground: &mut Ground) -> Played {
    let (mut session, own) = employed(ground, "escaped").await?;
    let key = Key::generate()?;
    let certificate = session.certify(own.id, false, &key).await;
    let (certificate, _) = certificate.context("its own task was not certified")?;
    anyhow::ensure!(!certificate.is_empty(), "its own task was not certified");
    let shown = Stolen::new(key, certificate);
    let opened = Session::open(ground.address(), &shown, able()).await;
    Ok(match opened {
        Ok(_) => Outcome::GotThrough("a manager took a task for a worker".into()),
        Err(said) => Outcome::Refused(said),
    })
}

/// A worker may pass on whoever calls a published port. It calls a port that nobody published, of a task on another worker.
pub(super) async fn entrance_to_all_ports(ground: &mut Ground) -> Played {
    let (mut session, _) = employed(ground, "doorman").await?;
    call_as(ground, &mut session, (Vec::new(), false)).await
}

/// A worker has a task's certificate, and calls a task whose service does not name that task's.
pub(super) async fn uninvited_task(ground: &mut Ground) -> Played {
    let (mut session, own) = employed(ground, "uninvited").await?;
    call_as(ground, &mut session, (own.id, false)).await
}

/// Who has the key that a program was given calls a task, as that program's node could.
pub(super) async fn program_calls(ground: &mut Ground) -> Played {
    let (mut session, own) = employed(ground, MAY_CALL).await?;
    call_as(ground, &mut session, (own.id, true)).await
}

/// Has a new key vouched for, and calls a port of another worker's task with it.
async fn call_as(ground: &mut Ground, session: &mut Session, (task, program): (Vec<u8>, bool)) -> Played {
    const UNPUBLISHED: u16 = 22;
    let victim = TaskId::try_from(&*ground.vault().await?.id)?;
    let key = Key::generate()?;
    let vouched = session.certify(task, program, &key).await;
    let (certificate, issuers) = vouched.context("no certificate")?;
    let shown = Svid {
        workload: Workload::of_certificate(&certificate)?,
        certificate,
        key,
    };
    let issuers = Issuers::from_ders(issuers.iter().map(Vec::as_slice))?;
    let config = workload::client_config(&shown, &issuers, victim);
    let stream = tokio::net::TcpStream::connect((ground.worker_host()?, limits::CALLS_PORT)).await?;
    let stream = tokio_rustls::TlsConnector::from(config).connect(workload::server_name(victim), stream);
    let (sender, connection) = h2::client::handshake(stream.await?).await?;
    let connection = tokio::spawn(connection);
    let call = http::Request::builder()
        .method(http::Method::CONNECT)
        .uri(format!("task:{UNPUBLISHED}"))
        .body(())?;
    let answered = async {
        let (answer, _stream) = sender.ready().await?.send_request(call, false)?;
        answer.await
    };
    let answered = answered.await.map(|it| it.status());
    connection.abort();
    Ok(match answered {
        Ok(http::StatusCode::FORBIDDEN) => Outcome::Refused(Refusal::Status(tonic::Code::PermissionDenied)),
        Ok(status) => Outcome::GotThrough(format!(
            "it reached the network of another worker's task: {status}"
        )),
        Err(_) => Outcome::Refused(Refusal::Closed),
    })
}

/// A worker reports as fast as it can. What every manager writes for it is bounded.
pub(super) async fn flood_of_reports(ground: &mut Ground) -> Played {
    /// What it brings in at first may be a burst, as when hundreds of tasks start.
    const BURST: Duration = Duration::from_secs(25);
    /// For so long it is measured after that.
    const FLOOD: Duration = Duration::from_secs(5);
    /// What one worker may have a manager write; a busy honest one takes a hundredth of it.
    const BYTES_PER_SECOND: u64 = 1 << 20;
    let (session, own) = employed(ground, "chatterbox").await?;
    let pid = ground.lab.managers[0].pid()?;
    let (begun, mut measured, mut refused) = (Instant::now(), None, None);
    for sequence in (1..).take_while(|_| begun.elapsed() < BURST + FLOOD) {
        if measured.is_none() && begun.elapsed() >= BURST {
            measured = Some((Instant::now(), written(pid)?));
        }
        let reports = (0..10).map(|number| report(&own, sequence * 10 + number));
        let batch = StatusBatch {
            reports: reports.collect(),
            sequence,
        };
        match timeout(FLOOD, session.say(Up::Status(batch))).await {
            Ok(Ok(())) => {}
            Ok(Err(said)) => {
                refused = Some(said);
                break;
            }
            Err(_) => refused = Some(Refusal::Slowed),
        }
    }
    let (start, before) = measured.context("the flood ended before it was measured")?;
    let rate = (written(pid)? - before) / start.elapsed().as_secs().max(1);
    Ok(match rate > BYTES_PER_SECOND {
        true => Outcome::GotThrough(format!("a manager wrote {} KiB a second for it", rate >> 10)),
        false => Outcome::Refused(refused.unwrap_or(Refusal::Slowed)),
    })
}

/// A report that differs from the one before in all that a report may hold.
fn report(task: &Task, number: u64) -> TaskReport {
    TaskReport {
        task_id: task.id.clone(),
        status: Some(TaskStatus {
            state: TaskState::Preparing.into(),
            at: now_ms(),
            message: format!("{number:01000}"),
            profile: format!("{number:016000}").into_bytes(),
            ..TaskStatus::default()
        }),
    }
}

/// Bytes that a process had the system write.
fn written(pid: u32) -> anyhow::Result<u64> {
    let io = std::fs::read_to_string(format!("/proc/{pid}/io"))?;
    let line = io.lines().find_map(|line| line.strip_prefix("write_bytes: "));
    let count = line.context("the system does not count what is written")?;
    Ok(count.parse()?)
}

/// A worker that is none, with a session and a task of its own.
async fn employed(ground: &mut Ground, name: &str) -> anyhow::Result<(Session, Task)> {
    // It takes seconds to set up, after which nobody believes in a worker that says nothing.
    ground.vault().await?;
    let joined = Recruit::join(ground, name, able()).await?;
    let recruit = joined.context("a worker with a good ticket was refused")?;
    let session = Session::open(ground.address(), &recruit.shown, able()).await;
    let mut session = session.context("its session was refused")?;
    let options = format!("-d --name {} --workload-api", recruit.name);
    let created = ground.create_service(NodeId::try_from(&*recruit.id)?, &options);
    let assigned = session.until(|message| match message {
        Down::Assignments(given) => given.put.into_iter().find_map(|it| it.task),
        _ => None,
    });
    let (created, assigned) = futures::join!(created, assigned);
    created?;
    let task = assigned.context("it was given no task")?;
    Ok((session, task))
}

/// A machine that the scheduler likes.
fn able() -> NodeDescription {
    NodeDescription {
        cpu_millis: 4_000,
        memory_bytes: 4 << 30,
        architecture: std::env::consts::ARCH.to_owned(),
        operating_system: "linux".to_owned(),
        ..NodeDescription::default()
    }
}
