//! Serves a manager's requests to run programs in tasks. The worker opens a separate stream for each program,
//! and the program ends when its stream does.

use crate::exec::{self, Input, Program, said};
use crate::runtime::Runtime;
use anyhow::ensure;
use bulkhead_launcher::message::ExitCause;
use bulkhead_proto::wire;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;
use tonic::transport::Channel;
use wire::dispatcher_client::DispatcherClient;
use wire::exec_input::Message as Down;
use wire::exec_output::Message as Up;

/// Programs beside tasks of one node at once.
const PROGRAMS: usize = 64;
/// Parts that wait to be sent. Who reads slowly slows the program's writing, nothing else.
const PARTS: usize = 4;

/// Runs a program for the manager behind this channel, while so many `others` run.
pub(super) async fn serve(
    request: wire::ExecRequest,
    others: usize,
    runtime: Runtime,
    manager: Channel,
) -> Result<(), tonic::Status> {
    let mut client = DispatcherClient::new(manager);
    let (up, parts) = mpsc::channel(PARTS);
    drop(up.try_send(said(Up::Stream(request.stream)))); // the first one has room
    let mut input = client.serve_exec(ReceiverStream::new(parts)).await?.into_inner();
    let started = async {
        ensure!(
            others < PROGRAMS,
            "{PROGRAMS} exec commands are already running on this node; try again later"
        );
        Ok(exec::start(&runtime, exec::asked(request)?).await?)
    };
    let end = match started.await {
        Ok((to, program)) => carry(to, &program, &up, &mut input).await,
        Err(error) => Some(wire::ExecEnd {
            error: error.to_string(),
            ..Default::default()
        }),
    };
    if let Some(end) = end {
        drop(up.send(said(Up::End(end))).await); // whoever asked may have left
    }
    drop(up);
    // Who gives up the answer before the other side has read everything takes the rest away.
    while let Ok(Some(_)) = input.message().await {}
    Ok(())
}

/// Moves what the program reads and writes until it ended, or nobody listens any more.
async fn carry(
    mut to: Input,
    program: &Program,
    up: &mpsc::Sender<wire::ExecOutput>,
    input: &mut Streaming<wire::ExecInput>,
) -> Option<wire::ExecEnd> {
    let fed = async {
        while let Ok(Some(message)) = input.message().await {
            match message.message {
                Some(Down::Data(bytes)) => to.write(&bytes).await,
                Some(Down::EndOfInput(_)) => to.end(),
                Some(Down::Resize(size)) => to.resize(&size),
                Some(Down::Start(_)) | None => {}
            }
        }
    };
    tokio::select! {
        biased;
        () = up.closed() => None,
        cause = program.written(up) => Some(end(&cause)),
        () = fed => None,
    }
}

fn end(cause: &ExitCause) -> wire::ExecEnd {
    let mut end = wire::ExecEnd::default();
    match cause {
        ExitCause::Code(code) => end.exit_code = Some(*code),
        ExitCause::Signal(signal) => end.signal = Some(*signal),
        ExitCause::Lost => end.error = "its exit status is unknown".into(),
    }
    end
}
