//! Programs that a manager asked to run beside tasks: each has a stream of its own that this worker opens, and ends with it.

use crate::exec::{self, Input, Program, said};
use crate::runtime::Runtime;
use bulkhead_launcher::message::ExitCause;
use bulkhead_proto::wire;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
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

/// The programs that run for managers. Dropping it ends them.
#[derive(Debug)]
pub(super) struct ExecStreams {
    runtime: Runtime,
    running: JoinSet<()>,
}

impl ExecStreams {
    /// None yet.
    pub(super) fn new(runtime: Runtime) -> Self {
        ExecStreams {
            runtime,
            running: JoinSet::new(),
        }
    }

    /// Runs one, for the manager behind this channel.
    pub(super) fn begin(&mut self, request: wire::ExecRequest, manager: Channel) {
        while self.running.try_join_next().is_some() {}
        let full = self.running.len() >= PROGRAMS;
        let runtime = self.runtime.clone();
        let client = DispatcherClient::new(manager);
        self.running.spawn(async move {
            let stream = request.stream;
            if let Err(error) = serve(request, full, &runtime, client).await {
                tracing::debug!(stream, %error, "a program's stream ended early");
            }
        });
    }
}

async fn serve(
    request: wire::ExecRequest,
    full: bool,
    runtime: &Runtime,
    mut client: DispatcherClient<Channel>,
) -> Result<(), tonic::Status> {
    let (up, parts) = mpsc::channel(PARTS);
    drop(up.try_send(said(Up::Stream(request.stream)))); // the first one has room
    let mut input = client.serve_exec(ReceiverStream::new(parts)).await?.into_inner();
    let started = match (full, exec::asked(request)) {
        (true, _) => Err(format!(
            "{PROGRAMS} programs run beside tasks of this node; try again later"
        )),
        (false, Err(unfit)) => Err(unfit),
        (false, Ok(asked)) => exec::start(runtime, asked)
            .await
            .map_err(|error| error.to_string()),
    };
    let end = match started {
        Ok((to, program)) => carry(to, &program, &up, &mut input).await,
        Err(error) => Some(wire::ExecEnd {
            error,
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
        ExitCause::Lost => end.error = "nobody saw how it ended".into(),
    }
    end
}
