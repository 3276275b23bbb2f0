//! Clients and servers that measure a network path, whichever system forwards its traffic.
//!
//! The host has no route to a task. The clients and servers therefore run in the network namespaces of
//! tasks, so that the same code measures Bulkhead and its peers.

mod iperf;
mod round_trip;
mod web;

use std::net::Ipv4Addr;
use std::process::Stdio;

use anyhow::{Context as _, ensure};
use bulkhead_harness::namespace::NetworkNamespace;
use tokio::net::{TcpListener, TcpStream};
use tokio::process::{Child, Command};
use tokio::task::JoinSet;

pub(crate) use iperf::{IPERF_PORT, measure_throughput, parse_gigabits};
pub(crate) use round_trip::{ECHO_PORT, measure_round_trips, start_echo_server, wait_for_echo_server};
pub(crate) use web::{WEB_PORT, measure_request_rate, response_status, start_web_server};

/// An IP address as it is seen in one network namespace.
#[derive(Debug)]
pub(crate) struct Endpoint {
    namespace: NetworkNamespace,
    ip: Ipv4Addr,
}

impl Endpoint {
    /// Returns `ip` in the network namespace of the process `pid`.
    pub(crate) fn of_process(pid: u32, ip: Ipv4Addr) -> anyhow::Result<Self> {
        let namespace = NetworkNamespace::of(pid)
            .with_context(|| format!("could not open the network namespace of process {pid}"))?;
        Ok(Self { namespace, ip })
    }

    /// Returns `ip` in the network namespace of this process.
    pub(crate) fn on_host(ip: Ipv4Addr) -> anyhow::Result<Self> {
        Self::of_process(std::process::id(), ip)
    }

    /// Starts a command in the namespace, with its output piped. Dropping the child kills it.
    fn spawn(&self, command: &mut Command) -> anyhow::Result<Child> {
        command.stdin(Stdio::null()).kill_on_drop(true);
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        let runtime = tokio::runtime::Handle::current();
        let child = self.namespace.run(|| {
            let _context = runtime.enter();
            command.spawn()
        });
        child.with_context(|| format!("could not start {:?}", command.as_std()))
    }

    /// Runs a command in the namespace, and returns what it printed.
    async fn run(&self, command: &mut Command) -> anyhow::Result<String> {
        let output = self.spawn(command)?.wait_with_output().await?;
        let [stdout, stderr] = [&output.stdout, &output.stderr].map(|text| String::from_utf8_lossy(text));
        ensure!(
            output.status.success(),
            "{:?} failed: {stderr}{stdout}",
            command.as_std()
        );
        Ok(stdout.into_owned())
    }
}

/// The two ends of a network path.
#[derive(Debug)]
pub(crate) struct NetworkPath {
    /// The address to which the client connects.
    pub(crate) client: Endpoint,
    /// The address on which the server listens.
    pub(crate) server: Endpoint,
}

/// A TCP server in this process. Dropping it closes its listener and its connections.
#[derive(Debug)]
pub(crate) struct TcpServer(JoinSet<std::io::Result<()>>);

impl TcpServer {
    fn start<F>(endpoint: &Endpoint, port: u16, serve: fn(TcpStream) -> F) -> anyhow::Result<Self>
    where
        F: Future<Output = std::io::Result<()>> + Send + 'static,
    {
        let bind = || std::net::TcpListener::bind((endpoint.ip, port));
        let listener = endpoint.namespace.run(bind);
        let listener = listener.with_context(|| format!("could not listen on {}:{port}", endpoint.ip))?;
        listener.set_nonblocking(true)?;
        let listener = TcpListener::from_std(listener)?;
        let mut server = Self(JoinSet::new());
        server.0.spawn(async move {
            let mut connections = JoinSet::new();
            loop {
                let (stream, _) = listener.accept().await?;
                stream.set_nodelay(true)?;
                connections.spawn(serve(stream));
                // The clients report failed connections.
                while connections.try_join_next().is_some() {}
            }
        });
        Ok(server)
    }
}
