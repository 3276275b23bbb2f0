//! `cluster`: making, joining, leaving and looking at the cluster itself.

mod backup;
mod ca;
pub(crate) mod join;
mod key_ring;
mod lock;
mod loss;
mod recovery_key;
mod status;
pub(crate) mod ticket;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use bulkhead_identity::Key;
use bulkhead_proto::limits;
use bulkhead_proto::timeouts::{ELECTION_TIMEOUTS, NODE_TIMEOUTS, Timeouts, as_millis};
use bulkhead_proto::wire::{
    EnrolResponse, InitRequest, InitResponse, LeaveRequest, LeaveResponse, Phase, Role,
};
use clap::{Args, Subcommand};

use crate::app::App;
use crate::command::duration_in;
use crate::connection::{Connection, READ_LOG, answer};
use crate::health;
use crate::host::{self, Daemon};
use crate::output::text;
use crate::refusal::{Code, OrRefuse as _, Refusal};

pub(crate) use join::{Admission, Checklist, read_ticket};
pub(crate) use ticket::Ticket;

/// Making a cluster takes two keys, one commit and a listener; a slow disk is the longest of it.
const INIT: Duration = Duration::from_secs(30);
/// What to do if no key can be made.
const NO_ENTROPY: &str = "is /dev/urandom there?";
/// Leaving hands over what the node holds.
const LEAVE: Duration = Duration::from_secs(60);

/// What can be done with the cluster.
#[derive(Debug, Subcommand)]
pub(crate) enum ClusterVerb {
    /// Creates a new cluster, with the manager behind --socket as its first node
    Init(Init),
    /// Adds the program behind --socket to a cluster
    Join(join::Join),
    /// Takes this server, or the daemon behind --socket, out of its cluster
    Leave {
        /// Leaves even if the cluster cannot be told, or loses its quorum
        #[arg(long)]
        force: bool,
    },
    /// Shows the cluster on one screen
    Status,
    /// Changes settings of the cluster
    Update(ca::Update),
    /// Renews the key ring, which seals secrets and the root's key
    #[command(subcommand)]
    KeyRing(key_ring::KeyRingVerb),
    /// Gives the manager program behind --socket the unlock key that it waits for
    Unlock(lock::Unlock),
    /// Shows and rotates the key that managers wait for where autolock is on
    #[command(subcommand)]
    UnlockKey(lock::UnlockKeyVerb),
    /// Shows and rotates the root of all certificates
    #[command(subcommand)]
    Ca(ca::CaVerb),
    /// Makes and shows the key that opens backups
    #[command(subcommand)]
    RecoveryKey(recovery_key::RecoveryKeyVerb),
    /// Makes backups, and looks at them without a cluster
    #[command(subcommand)]
    Backup(backup::BackupVerb),
    /// Restores a backup on the empty manager behind --socket. Workers look for it at the old managers' addresses
    Restore(loss::Restore),
    /// Continues the cluster from the manager behind --socket alone, when the quorum is lost for good
    Recover(loss::Recover),
    /// Makes, lists and revokes tickets, which let others join
    #[command(subcommand)]
    Ticket(ticket::TicketVerb),
    /// Makes a ticket for one worker or manager, as 'ticket create' does
    JoinToken {
        /// worker or manager
        #[arg(value_parser = ticket::role)]
        role: Role,
    },
}

/// Where a manager listens, and where the others reach it.
#[derive(Debug, Default, Args)]
struct Addresses {
    /// IP:PORT that this manager listens on [default: 0.0.0.0:7443]
    #[arg(long, value_name = "ADDRESS", value_parser = listen)]
    listen: Option<String>,
    /// HOST:PORT at which the others reach this manager; needed if --listen names no single address
    #[arg(long, value_name = "ADDRESS", value_parser = advertise)]
    advertise: Option<String>,
}

/// The timeouts of failure detection.
#[derive(Debug, Default, Clone, Copy, Args)]
pub(crate) struct TimeoutFlags {
    /// Time without a heartbeat from the leader after which the managers elect a new one: 450ms to 10s [initially 3s]
    #[arg(long, value_name = "DURATION", value_parser = duration_in(ELECTION_TIMEOUTS))]
    pub(crate) election_timeout: Option<Duration>,
    /// Time without a heartbeat after which a worker is down and its tasks are replaced: 2500ms to 10m [initially 15s]
    #[arg(long, value_name = "DURATION", value_parser = duration_in(NODE_TIMEOUTS))]
    pub(crate) node_timeout: Option<Duration>,
}

/// Flags of `cluster init`.
#[derive(Debug, Default, Args)]
pub(crate) struct Init {
    #[command(flatten)]
    addresses: Addresses,
    #[command(flatten)]
    timeouts: TimeoutFlags,
    /// Allows faults to be injected, and starts with the shortest timeouts: for testing, never for production
    #[arg(long)]
    lab: bool,
    /// Managers wait for an unlock key when they start again; it is printed after the node's id
    #[arg(long)]
    autolock: bool,
    /// This node's name [default: the host's]
    #[arg(long)]
    name: Option<String>,
    /// Name of the first operator [default: the user's]
    #[arg(long, value_name = "NAME")]
    operator: Option<String>,
    /// Does not fail where the manager is in a cluster already; with --tickets-to it writes tickets all the same
    #[arg(long)]
    if_needed: bool,
    /// Also writes manager/ticket and worker/ticket below this folder
    #[arg(long, value_name = "FOLDER")]
    tickets_to: Option<PathBuf>,
    /// Joins that each of those tickets admits
    #[arg(long, value_name = "COUNT", default_value_t = limits::TICKET_USES, requires = "tickets_to",
          value_parser = clap::value_parser!(u32).range(1..=i64::from(limits::TICKET_USES_MAX)))]
    ticket_uses: u32,
}

pub(crate) async fn run(verb: ClusterVerb, app: &mut App<'_>) -> Result<(), Refusal> {
    match verb {
        ClusterVerb::Init(options) => init(options, app).await,
        ClusterVerb::Join(options) => join::run(options, app).await,
        ClusterVerb::Leave { force } => leave(force, app).await,
        ClusterVerb::Status => status::run(app).await,
        ClusterVerb::Update(options) => ca::update(options, app).await,
        ClusterVerb::KeyRing(verb) => key_ring::run(verb, app).await,
        ClusterVerb::Unlock(options) => lock::unlock(options, app).await,
        ClusterVerb::UnlockKey(verb) => lock::run(verb, app).await,
        ClusterVerb::Ca(verb) => ca::run(verb, app).await,
        ClusterVerb::RecoveryKey(verb) => recovery_key::run(verb, app).await,
        ClusterVerb::Backup(verb) => backup::run(verb, app).await,
        ClusterVerb::Restore(options) => loss::restore(options, app).await,
        ClusterVerb::Recover(options) => loss::recover(options, app).await,
        ClusterVerb::Ticket(verb) => ticket::run(verb, app).await,
        ClusterVerb::JoinToken { role } => {
            ticket::create(ticket::Create::for_uses(role, limits::TICKET_USES), app).await
        }
    }
}

impl Init {
    /// For a trial on this machine.
    pub(crate) fn local(address: String, name: String, timeouts: Timeouts) -> Self {
        let listen = Some(address);
        let advertise = None;
        Self {
            addresses: Addresses { listen, advertise },
            timeouts: TimeoutFlags {
                election_timeout: Some(timeouts.election),
                node_timeout: Some(timeouts.node),
            },
            lab: true,
            name: Some(name),
            ..Self::default()
        }
    }
}

async fn init(options: Init, app: &mut App<'_>) -> Result<(), Refusal> {
    if options.if_needed {
        let status = health::status(&mut app.program()?.local()).await?;
        if status.phase() == Phase::Member {
            let name = status.name;
            app.say(&format!("{name} is in a cluster already; nothing was made"));
            return write_tickets(&options, app).await;
        }
    }
    let made = found(&options, app).await?;
    app.print_id(&made.node_id)?;
    if !made.unlock_key.is_empty() {
        app.print(&format!("{}\n", made.unlock_key))?;
        app.say(lock::KEEP_IT);
    }
    app.say(&format!("the cluster is up; its first manager is {}", made.name));
    say_context(app);
    app.say("next: 'bulkhead cluster ticket create --role worker' prints how a worker joins;");
    app.say("      'bulkhead cluster status' shows the cluster");
    write_tickets(&options, app).await
}

/// Last of all: what failed here is made up for by `--if-needed`.
async fn write_tickets(options: &Init, app: &App<'_>) -> Result<(), Refusal> {
    if let Some(folder) = &options.tickets_to {
        // A connection of its own: one that was made before the cluster knows no more than how to make one.
        ticket::write_files(&mut app.program()?, folder, options.ticket_uses).await?;
    }
    Ok(())
}

/// The name of an operator who says none.
fn operator_name(given: Option<&str>, app: &App<'_>) -> String {
    let user = Some(&*app.environment.user).filter(|it| !it.is_empty());
    given.or(user).unwrap_or("operator").to_owned()
}

/// Makes a cluster of the program behind the socket, and a context that is selected.
pub(crate) async fn found(options: &Init, app: &mut App<'_>) -> Result<InitResponse, Refusal> {
    let (listen, advertise) = options.addresses.complete()?;
    let help = "a program belongs to its cluster for ever; start another with an empty --data folder";
    let program = empty_manager(app, "cluster init", help).await?;
    let init = async |operator_csr| {
        let request = InitRequest {
            listen,
            advertise,
            lab: options.lab,
            autolock: options.autolock,
            election_timeout_ms: options.timeouts.election_timeout.map_or(0, as_millis),
            node_timeout_ms: options.timeouts.node_timeout.map_or(0, as_millis),
            operator_csr,
            operator_id: text::new_id().to_vec(),
            operator_name: operator_name(options.operator.as_deref(), app),
            name: options.name.clone().unwrap_or_default(),
        };
        answer("cluster init", INIT, READ_LOG, program.local().init(request)).await
    };
    become_operator(app, init, |made| made.operator.clone()).await
}

/// The manager behind `--socket`, which must not be in a cluster yet.
async fn empty_manager(app: &App<'_>, place: &str, help: &str) -> Result<Connection, Refusal> {
    let program = app.program()?;
    let before = health::status(&mut program.local()).await?;
    if before.phase() != Phase::Uninitialised {
        let reason = format!("the program is {}", health::phase(&before));
        return Err(Refusal::new(Code::AlreadyMember, place, reason, help));
    }
    Ok(program)
}

/// Has `start` bring up a cluster with the certificate request of a new operator key, and keeps that key in a new, selected context.
async fn become_operator<T>(
    app: &App<'_>,
    start: impl AsyncFnOnce(Vec<u8>) -> Result<T, Refusal>,
    certificate: fn(&T) -> Option<EnrolResponse>,
) -> Result<T, Refusal> {
    let (key, csr) = new_key()?;
    let contexts = app.contexts();
    // Before the start, so that no cluster comes to be whose only key has nowhere to stay.
    let context = contexts.create(&app.new_context_name())?;
    let started = start(csr).await.inspect_err(|_| contexts.discard(&context))?;
    context.keep(key, &certificate(&started).unwrap_or_default())?;
    contexts.select(&context.name)?;
    Ok(started)
}

fn say_context(app: &mut App<'_>) {
    let name = app.new_context_name();
    app.say(&format!(
        "your key is in the context '{name}', which is selected now"
    ));
}

/// A fresh key and the request for its certificate.
pub(crate) fn new_key() -> Result<(Key, Vec<u8>), Refusal> {
    let key = Key::generate().or_refuse(Code::Internal, "key", NO_ENTROPY)?;
    let csr = key.csr().or_refuse(Code::Internal, "key", NO_ENTROPY)?;
    Ok((key, csr))
}

async fn leave(force: bool, app: &mut App<'_>) -> Result<(), Refusal> {
    app.confirm("Take this node out of its cluster for ever?")?;
    let mut daemons = Vec::new();
    if app.global.socket.is_none() && app.global.context.is_none() {
        if !force {
            host::check_may_leave().await?;
        }
        // The worker leaves first, because it may need the local manager to tell the cluster.
        for daemon in [Daemon::Worker, Daemon::Manager] {
            daemons.extend(daemon.membership().await.map(|_| daemon.connect()));
        }
    }
    if daemons.is_empty() {
        daemons.push(app.program()?);
    }
    for daemon in daemons {
        leave_with(&daemon, force, app).await?;
    }
    Ok(())
}

async fn leave_with(daemon: &Connection, force: bool, app: &mut App<'_>) -> Result<(), Refusal> {
    let mut program = daemon.local();
    let help = "'bulkhead node ls' shows whether it left";
    let call = program.leave(LeaveRequest { force });
    let LeaveResponse { name, told, .. } = answer("cluster leave", LEAVE, help, call).await?;
    app.say(&match told {
        true => format!("{name} has left the cluster, which lists it no more"),
        false => {
            format!("{name} has left, but the cluster was not told: run 'bulkhead node rm {name}' there")
        }
    });
    Ok(())
}

/// Checks IP:PORT to listen on.
pub(crate) fn listen(text: &str) -> Result<String, String> {
    match text.parse::<SocketAddr>() {
        Ok(address) => Ok(address.to_string()),
        Err(_) => Err(format!("write IP:PORT, like 0.0.0.0:{}", limits::MANAGER_PORT)),
    }
}

/// Checks HOST:PORT; without a port it is a manager's usual one.
pub(crate) fn advertise(text: &str) -> Result<String, String> {
    let complaint = || format!("write HOST:PORT, like manager-1.example:{}", limits::MANAGER_PORT);
    if let Ok(ip) = text.parse::<std::net::IpAddr>() {
        return Ok(SocketAddr::new(ip, limits::MANAGER_PORT).to_string());
    }
    if text.parse::<SocketAddr>().is_ok() {
        return Ok(text.to_owned());
    }
    let (host, port) = match text.rsplit_once(':') {
        Some((host, port)) => (host, port.parse::<u16>().map_err(|_| complaint())?),
        None => (text, limits::MANAGER_PORT),
    };
    let plain = |c: char| c.is_ascii_alphanumeric() || ".-_".contains(c);
    if host.is_empty() || host.len() > 253 || port == 0 || !host.chars().all(plain) {
        return Err(complaint());
    }
    Ok(format!("{host}:{port}"))
}

impl Addresses {
    /// Where to listen, and what to tell the others. An address that means "all" tells nobody anything.
    fn complete(&self) -> Result<(String, String), Refusal> {
        let everywhere = || format!("0.0.0.0:{}", limits::MANAGER_PORT);
        let listen = self.listen.clone().unwrap_or_else(everywhere);
        let is_all = listen
            .parse()
            .is_ok_and(|it: SocketAddr| it.ip().is_unspecified());
        if is_all && self.advertise.is_none() {
            let reason = format!("it listens on {listen}, which other nodes cannot use as its address");
            let help = "add --advertise HOST:PORT; 'ip address' lists this machine's addresses";
            return Err(Refusal::new(Code::BadField, "--advertise", reason, help));
        }
        Ok((listen.clone(), self.advertise.clone().unwrap_or(listen)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_complete_or_refused() {
        for (text, want) in [
            ("10.0.0.1", Some("10.0.0.1:7443")),
            ("10.0.0.1:99", Some("10.0.0.1:99")),
            ("manager-1", Some("manager-1:7443")),
            ("[::1]:5", Some("[::1]:5")),
            ("a:0", None),
            ("a:b", None),
            ("", None),
            ("a b:1", None),
        ] {
            assert_eq!(advertise(text).ok().as_deref(), want, "{text}");
        }
        assert!(listen("localhost:1").is_err() && listen("127.0.0.1:1").is_ok());
    }

    #[test]
    fn listening_everywhere_needs_an_address_to_tell() {
        let some = |text: &str| Some(text.to_owned());
        let addresses = |listen, advertise| Addresses { listen, advertise }.complete();
        assert_eq!(addresses(None, None).map_err(|e| e.code()), Err(Code::BadField));
        assert_eq!(
            addresses(some("10.0.0.1:1"), None),
            Ok(("10.0.0.1:1".into(), "10.0.0.1:1".into()))
        );
        assert_eq!(
            addresses(None, some("a:1")),
            Ok(("0.0.0.0:7443".into(), "a:1".into()))
        );
    }
}
