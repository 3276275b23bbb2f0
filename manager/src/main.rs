//! `bulkhead-manager`: one manager of a cluster.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Context as _;
use bulkhead_identity::log;
use bulkhead_identity::process::{self, Program};
use bulkhead_identity::store::own_folder;
use bulkhead_manager::program::{self, Config, Join};
use bulkhead_manager::refusal::chain;
use bulkhead_proto::Role;
use bulkhead_proto::text::printable;
use bulkhead_proto::wire::JoinRequest;
use clap::Parser;
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;
use tracing_subscriber::EnvFilter;

/// Memory is wiped when it is freed: a secret passes through buffers of TLS, HTTP/2 and protobuf that no type of ours owns.
#[global_allocator]
static ALLOCATOR: zeroizing_alloc::ZeroAlloc<mimalloc::MiMalloc> =
    zeroizing_alloc::ZeroAlloc(mimalloc::MiMalloc);

/// A manager: replicates the cluster's state, issues certificates, schedules tasks.
///
/// It waits on its local socket until `bulkhead cluster init` or `bulkhead cluster join` tells it what to do.
#[derive(Parser)]
#[command(name = "bulkhead-manager", version)]
struct Arguments {
    /// The data folder, which no other program may use; it is created if it is missing
    #[arg(long, value_name = "DIR")]
    data: PathBuf,
    /// The local socket [default: DIR/manager.sock]
    #[arg(long, value_name = "PATH")]
    socket: Option<PathBuf>,
    /// Join as a standby, which holds none of the cluster's state until `bulkhead node promote`
    #[arg(long)]
    standby: bool,
    /// Join a cluster without `bulkhead cluster join`, through the manager at HOST:PORT; may be repeated
    #[arg(long, value_name = "ADDR", requires = "ticket_file")]
    join: Vec<String>,
    /// With --join: the file with the ticket; the manager waits until it is there
    #[arg(long, value_name = "FILE", requires = "join")]
    ticket_file: Option<PathBuf>,
    /// With --join: the address to listen on, IP:PORT
    #[arg(long, value_name = "ADDR", requires = "join", default_value = "")]
    listen: String,
    /// With --join: the address at which other nodes reach this manager, HOST:PORT
    #[arg(long, value_name = "ADDR", requires = "join", default_value = "")]
    advertise: String,
    /// With --join: the node name to ask for; without it, the host's name
    #[arg(long, requires = "join", default_value = "")]
    name: String,
    /// The file with the unlock key, for an unattended start when autolock is on [default: the systemd credential
    /// bulkhead.unlock-key, where there is one]
    #[arg(long, value_name = "FILE")]
    unlock_key_file: Option<PathBuf>,
    /// What to log, as in `info,bulkhead_raft=debug`
    #[arg(long, value_name = "FILTER", default_value = "info,openraft=warn")]
    log: String,
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let filter = EnvFilter::try_new(&arguments.log).unwrap_or_else(|_| EnvFilter::new("info,openraft=warn"));
    let left_out = log::start(filter);
    let runtime = match confine(&arguments.data) {
        Ok(runtime) => runtime,
        Err(error) => {
            eprintln!("bulkhead-manager: cannot start: {}", printable(&chain(&*error)));
            return ExitCode::FAILURE;
        }
    };
    let stop = CancellationToken::new();
    runtime.spawn(left_out.tell());
    runtime.spawn(stop_at_signal(stop.clone()));
    match runtime.block_on(program::run(config(arguments), stop)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("bulkhead-manager: {}", printable(&chain(&error)));
            ExitCode::from(error.exit_code())
        }
    }
}

/// Gives up every privilege, and only then starts threads.
fn confine(data: &Path) -> anyhow::Result<tokio::runtime::Runtime> {
    process::harden()?;
    own_folder(data).with_context(|| format!("the data folder {} cannot be used", data.display()))?;
    process::confine(Program::Manager)?;
    Ok(tokio::runtime::Builder::new_multi_thread().enable_all().build()?)
}

/// The unlock key that systemd hands over (systemd.exec(5), `LoadCredential=`).
fn credential() -> Option<PathBuf> {
    let folder = std::env::var_os("CREDENTIALS_DIRECTORY")?;
    let path = PathBuf::from(folder).join("bulkhead.unlock-key");
    path.exists().then_some(path)
}

async fn stop_at_signal(stop: CancellationToken) -> std::io::Result<()> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    tokio::select! {
        _ = terminate.recv() => stop.cancel(),
        _ = interrupt.recv() => stop.cancel(),
    }
    Ok(())
}

fn config(arguments: Arguments) -> Config {
    let socket = arguments.data.join("manager.sock");
    let join = arguments.ticket_file.map(|ticket_file| Join {
        ticket_file,
        request: JoinRequest {
            addresses: arguments.join,
            listen: arguments.listen,
            advertise: arguments.advertise,
            name: arguments.name,
            ..Default::default()
        },
    });
    Config {
        data: arguments.data,
        socket: arguments.socket.unwrap_or(socket),
        join,
        unlock_key_file: arguments.unlock_key_file.or_else(credential),
        role: match arguments.standby {
            true => Role::Standby,
            false => Role::Manager,
        },
    }
}
