//! `port-forward`: listens on 127.0.0.1, and relays each connection to a port of a task over its own exec stream.

use std::net::Ipv4Addr;
use std::time::Duration;

use bulkhead_client::connection::ApiConnection;
use bulkhead_client::error::ResultExt as _;
use bulkhead_client::exec::{input_message, open, shell_exit_code, unwrap_output};
use bulkhead_proto::wire::exec_input::Message as Up;
use bulkhead_proto::wire::exec_output::Message as Down;
use bulkhead_proto::wire::{EndOfInput, ExecCommand, ExecEnd, ExecStart};
use clap::Args;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::timeout;

use crate::app::CliInvocation;
use crate::error::{CliError, Code, Exit};

/// Maximum number of connections that are relayed at once. Further ones wait to be accepted.
const MAX_CONNECTIONS: usize = 64;
/// How long the command waits for the result of its first, empty connection.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// Size of one chunk of a connection's data.
const CHUNK_BYTES: usize = 32 << 10;
/// Maximum length of the reason that the relay gives for a failure.
const MAX_REASON_BYTES: usize = 256;

/// Flags of `port-forward`.
#[derive(Debug, Args)]
pub(crate) struct PortForwardArgs {
    /// A service (any of its running tasks), a specific task (web.2), or a task ID
    target: String,
    /// The task's TCP port, and the port on 127.0.0.1 if it differs; 0 selects a free local port
    #[arg(value_name = "[LOCAL:]PORT", value_parser = parse_ports)]
    ports: ForwardedPorts,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct ForwardedPorts {
    local: u16,
    remote: u16,
}

fn parse_ports(text: &str) -> Result<ForwardedPorts, String> {
    let (local, remote) = text.split_once(':').unwrap_or((text, text));
    match (local.parse(), remote.parse()) {
        (Ok(local), Ok(remote @ 1..)) => Ok(ForwardedPorts { local, remote }),
        _ => Err("expected a port such as 5432, or a local and a remote port such as 15432:5432".to_owned()),
    }
}

/// Forwards connections until the user interrupts the command.
pub(crate) async fn run(forward: PortForwardArgs, app: &mut CliInvocation<'_>) -> Result<Exit, CliError> {
    let PortForwardArgs { target, ports } = forward;
    let subject = format!("port {} of {target}", ports.remote);
    let local = format!("127.0.0.1:{}", ports.local);
    let help = "choose another local port with LOCAL:PORT";
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, ports.local)).await;
    let listener = listener.or_error(Code::BadField, &local, help)?;
    let address = listener.local_addr().or_error(Code::Internal, &local, help)?;
    let start = ExecStart {
        task: target,
        command: Some(ExecCommand {
            port: ports.remote.into(),
            ..ExecCommand::default()
        }),
        ..ExecStart::default()
    };
    let connection = app.connect()?;
    connection.connect_to_any().await?;
    // An empty connection makes the command fail at once if it is denied, or if nothing listens.
    let probe = Box::pin(relay(
        connection.clone(),
        &subject,
        &start,
        tokio::io::empty(),
        tokio::io::sink(),
    ));
    timeout(PROBE_TIMEOUT, probe).await.unwrap_or(Ok(()))?; // a server may keep the connection open
    let mut interrupted = signal(SignalKind::interrupt()).or_error(Code::Internal, "signal", "try again")?;
    app.print_stderr(&format!(
        "Forwarding {address} to {subject}. Press Ctrl-C to stop."
    ));
    let mut relays = FuturesUnordered::new();
    loop {
        tokio::select! {
            biased;
            _ = interrupted.recv() => return Ok(Exit::Done),
            Some(ended) = relays.next() => {
                if let Err(error) = ended {
                    app.print_stderr(&CliError::to_string(&error));
                }
            }
            accepted = listener.accept(), if relays.len() < MAX_CONNECTIONS => {
                let (client, _) = accepted.or_error(Code::Internal, address, "check the limit on open files")?;
                let _ = client.set_nodelay(true); // it affects only the latency
                let (from, to) = client.into_split();
                relays.push(Box::pin(relay(connection.clone(), &subject, &start, from, to)));
            }
        }
    }
}

/// Relays one connection until the task or the client closes it.
async fn relay(
    mut connection: ApiConnection,
    subject: &str,
    start: &ExecStart,
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
) -> Result<(), CliError> {
    let (up, mut outputs) = open(&mut connection, subject, start.clone()).await?;
    let send = async {
        let mut buffer = vec![0; CHUNK_BYTES];
        loop {
            let message = match from.read(&mut buffer).await {
                Ok(0) => Up::EndOfInput(EndOfInput {}),
                Ok(read) => Up::Data(buffer[..read].to_vec()),
                Err(_) => return, // the client has reset the connection
            };
            let is_last = matches!(message, Up::EndOfInput(_));
            if up.send(input_message(message)).await.is_err() || is_last {
                std::future::pending::<()>().await; // the rest of the response is still to come
            }
        }
    };
    let receive = async {
        let mut reason: Vec<u8> = Vec::new();
        let end = loop {
            match unwrap_output(outputs.message().await, subject)? {
                Some(Down::Output(bytes)) => {
                    if to.write_all(&bytes).await.is_err() {
                        return Ok(()); // the client has left
                    }
                }
                Some(Down::ErrorOutput(bytes)) => {
                    reason.extend(bytes);
                    reason.truncate(MAX_REASON_BYTES);
                }
                Some(Down::Stream(_)) => {}
                Some(Down::End(end)) => break end,
                None => break ExecEnd::default(),
            }
        };
        if shell_exit_code(&end, subject)? == 0 {
            return Ok(());
        }
        let reason = format!("the connection failed. {}", String::from_utf8_lossy(&reason));
        let help = "check that the task runs and listens on this port";
        Err::<(), CliError>(CliError::new(Code::NotRunning, subject, reason.trim_end(), help))
    };
    tokio::select! {
        biased;
        result = receive => result,
        () = send => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn local_port_defaults_to_the_port_of_the_task() {
        let ports = |local, remote| Ok(ForwardedPorts { local, remote });
        assert_eq!(parse_ports("5432"), ports(5432, 5432));
        assert_eq!(parse_ports("0:80"), ports(0, 80));
        for invalid in ["0", "80:0", "65536", "1:2:3", ":80", "http"] {
            assert!(parse_ports(invalid).is_err(), "{invalid}");
        }
    }
}
