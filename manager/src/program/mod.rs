//! The manager program. It waits on its local socket until it is told to create or join a cluster. From then on it is a member or a
//! standby of that cluster, also after each restart: its key file says which.

mod acquaintances;
mod ask;
mod begin;
pub(crate) mod common;
mod demotion;
mod election_timeout;
mod error;
mod join;
mod keep;
mod local;
mod machine;
mod member;
mod recover;
mod stage;
mod standby;
mod take_back;
pub(crate) mod tasks;
mod upkeep;
mod voting;

use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bulkhead_identity::join::Attempts;
use bulkhead_identity::local::{self as socket, LocalConnection};
use bulkhead_identity::one_message::OneMessage;
use bulkhead_identity::store::{KeyFile, StoreError};
use bulkhead_identity::{UnlockKey, UnlockKeyError, process};
use bulkhead_proto::Role;
use bulkhead_raft::transport::RolledBack;
use futures::future::BoxFuture;
use futures::{FutureExt as _, Stream, StreamExt as _};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::transport::Server;
use zeroize::Zeroizing;

use self::machine::unusable;
use self::member::Member;
use self::stage::Stage;
use self::standby::Standby;
use self::tasks::Tasks;
use crate::refusal::chain;

pub use self::error::ProgramError;
pub use self::join::Join;
pub use self::machine::{Machine, Started};

/// How a manager is started.
#[derive(Debug, Clone)]
pub struct Config {
    /// Its data folder, for this program alone.
    pub data: PathBuf,
    /// Its local socket.
    pub socket: PathBuf,
    /// Join by itself, where it is in no cluster yet.
    pub join: Option<Join>,
    /// Where the unlock key is, for a manager that is to start by itself although autolock is on.
    pub unlock_key_file: Option<PathBuf>,
    /// What it joins as. A program that is in a cluster is what its key file says.
    pub role: Role,
}

/// Local connections that wait to be served.
const BACKLOG: usize = 64;
/// How long a manager that ends waits for the answers to what was proposed here; after a hand-over it takes milliseconds.
const SETTLE: Duration = Duration::from_secs(1);
/// Bytes of a file with a ticket or an unlock key.
const TEXT_FILE_BYTES: u64 = 4_096;

/// What one program is made of.
pub(crate) struct Program {
    machine: Machine,
    /// What it joins as: a manager or a standby.
    role: Role,
    stage: Mutex<Stage>,
    attempts: Attempts,
    /// Work that the program owns, and waits for when it ends.
    work: TaskTracker,
    stop: CancellationToken,
    /// Why the program must end.
    failed: mpsc::Sender<ProgramError>,
}

/// Runs a manager until `stop`.
///
/// # Errors
/// [`ProgramError`], with its exit code.
pub async fn run(config: Config, stop: CancellationToken) -> Result<(), ProgramError> {
    run_on(Machine::real(config.data.clone()), config, stop).await
}

/// Runs a manager on this machine until `stop`.
///
/// # Errors
/// [`ProgramError`], with its exit code.
pub async fn run_on(machine: Machine, config: Config, stop: CancellationToken) -> Result<(), ProgramError> {
    let incoming = socket::listen(&config.socket, process::Program::Manager).map_err(|error| {
        let what = format!("cannot listen on the local socket {}", config.socket.display());
        match error.kind() {
            io::ErrorKind::AddrInUse => ProgramError::InUse(config.data.clone()),
            _ => ProgramError::Configuration(anyhow::Error::new(error).context(what)),
        }
    })?;
    let (failed, mut failures) = mpsc::channel(4);
    let attempts = Attempts::kept(&machine.joining(), config.role);
    let program = Arc::new(Program {
        machine,
        role: config.role,
        stage: Mutex::new(Stage::Empty(String::new())),
        attempts,
        work: TaskTracker::new(),
        stop: stop.clone(),
        failed,
    });
    resume(&program, config.unlock_key_file.as_deref()).await?;
    if matches!(program.stage(), Stage::Empty(_)) {
        program.work.spawn(join::by_itself(program.clone(), config.join));
    } else {
        // It ended between the key file and the end of its wait.
        program.attempts.forget();
    }
    program.work.spawn(serve_local(program.clone(), incoming));
    tracing::info!(socket = %config.socket.display(), "waiting on the local socket");
    // Readiness does not wait for a quorum: after a power cut, the other managers may start much later.
    if let Err(error) = sd_notify::notify(&[sd_notify::NotifyState::Ready]) {
        tracing::warn!(%error, "cannot notify the service manager");
    }
    let ended = tokio::select! {
        biased;
        () = stop.cancelled() => Ok(()),
        error = failures.recv() => error.map_or(Ok(()), Err),
    };
    stop.cancel();
    program.work.close();
    program.work.wait().await;
    ended
}

/// Goes on as the member that the key file says, if there is one. A locked one that no key at hand opens waits.
async fn resume(program: &Arc<Program>, unlock_key_file: Option<&Path>) -> Result<(), ProgramError> {
    let path = program.machine.keys();
    let unlock = unlock_key_file.and_then(|file| {
        let read = read_unlock_key(file);
        read.inspect_err(
            |why| tracing::error!(file = %file.display(), why, "no unlock key was read from this file"),
        )
        .ok()
    });
    let keys = match KeyFile::open(&path, unlock.as_ref()) {
        Err(error @ StoreError::WrongUnlockKey { .. }) => {
            tracing::error!(%error, "the key in the unlock key file does not unlock this manager");
            KeyFile::load(&path)
        }
        opened => opened,
    };
    match keys {
        Ok(keys) => program.clone().go_on_as(keys).await,
        Err(StoreError::Missing(_)) => Ok(()),
        Err(StoreError::Locked(locked)) => {
            tracing::warn!(
                node = locked.name,
                unlock_key = locked.generation,
                "locked: `bulkhead cluster unlock`"
            );
            *program.stage_mut() = Stage::Locked(locked);
            Ok(())
        }
        Err(error) => Err(error.into()),
    }
}

fn read_unlock_key(path: &Path) -> Result<UnlockKey, String> {
    let text = read_text(path).map_err(|error| match error.kind() {
        io::ErrorKind::NotFound => "the file is missing".to_owned(),
        _ => format!("the file cannot be read: {error}"),
    })?;
    match text.trim() {
        "" => Err("the file is empty".to_owned()),
        key => key.parse().map_err(|error: UnlockKeyError| error.to_string()),
    }
}

/// The text of a file with a secret in it.
fn read_text(path: &Path) -> io::Result<Zeroizing<String>> {
    let mut text = Zeroizing::new(String::new());
    let file = std::fs::File::open(path)?;
    file.take(TEXT_FILE_BYTES).read_to_string(&mut text)?;
    Ok(text)
}

/// Why a member ends.
#[derive(Debug)]
enum End {
    Stop,
    Left,
    Demoted,
    /// The replica starts again with a new election timeout.
    Restart,
    Recover(recover::Order),
    /// Its store is older than what others remember of it.
    RolledBack(RolledBack),
    Failure(ProgramError),
}

impl Program {
    /// The program ends with this, unless it was asked to stop before.
    fn fail(&self, error: ProgramError) {
        let _ending = self.failed.try_send(error); // a full queue has a reason to end already
    }

    /// Removes all that is of its cluster: the program may enter one again.
    fn forget_cluster(&self) {
        let detail = self.machine.forget();
        *self.stage_mut() = Stage::Empty(detail);
    }

    /// Goes on as the member or standby that the key file says.
    fn go_on_as(self: Arc<Self>, keys: KeyFile) -> BoxFuture<'static, Result<(), ProgramError>> {
        async move {
            let stage = match keys.subject().role {
                Role::Standby => Stage::Standby(self.stand_by(keys)?),
                Role::Manager | Role::Worker | Role::Operator => Stage::Member(self.go_on(keys).await?),
            };
            *self.stage_mut() = stage;
            Ok(())
        }
        .boxed()
    }

    /// Starts as a member that was one before, and becomes a voter again if it is none. One whose store is lost comes
    /// back as a new member.
    async fn go_on(self: &Arc<Self>, keys: KeyFile) -> Result<Arc<Member>, ProgramError> {
        let lock = keys.lock.clone();
        let member = match self.start(keys).await {
            Err(ProgramError::Replica(lost)) if lost.is_loss() => {
                let keys = KeyFile::open(&self.machine.keys(), lock.as_ref())?;
                let keys = take_back::take_back(&self.machine, keys, chain(&lost)).await?;
                self.start(keys).await?
            }
            started => started?,
        };
        let joining = member.clone();
        self.work
            .spawn(async move { voting::become_voter(&joining).await });
        Ok(member)
    }

    /// Starts as a member and looks after it until the program ends.
    async fn start(self: &Arc<Self>, keys: KeyFile) -> Result<Arc<Member>, ProgramError> {
        let (end, ends) = mpsc::channel(1);
        let (member, mut tasks) = Member::start(self, keys, end).await?;
        tracing::info!(node.id = %member.node, raft.member = member.replica.member(), "a member of the cluster");
        let own = || member.clone();
        tasks.spawn("the memory of the others' stores", upkeep::remember_stores(own()));
        tasks.spawn("renewal", upkeep::renew_in_time(own()));
        tasks.spawn("trust", upkeep::follow_trust(own()));
        tasks.spawn("resealing", upkeep::reseal_when_asked(own()));
        tasks.spawn("demotion", demotion::follow(own()));
        tasks.spawn("election timeout", election_timeout::follow(self.clone(), own()));
        self.work.spawn(self.clone().look_after(own(), tasks, ends));
        Ok(member)
    }

    /// Waits until this member is to end, ends it, and does what comes then.
    async fn look_after(
        self: Arc<Self>,
        member: Arc<Member>,
        mut tasks: Tasks,
        mut ends: mpsc::Receiver<End>,
    ) {
        let end = tokio::select! {
            biased;
            () = self.stop.cancelled() => End::Stop,
            Some(asked) = ends.recv() => asked,
            found = member.witness.rolled_back() => End::RolledBack(found),
            fatal = member.replica.stopped() => End::Failure(ProgramError::Stopped(fatal)),
            name = tasks.ended_early() => End::Failure(ProgramError::Piece(name)),
        };
        if let End::RolledBack(_) = end {
            let detail = "its store was put back from a copy: it asks to be taken back".to_owned();
            *self.stage_mut() = Stage::Entering(detail);
        }
        if let End::Restart = end {
            *self.stage_mut() = Stage::Entering("applies a new election timeout".to_owned());
        }
        if !matches!(end, End::Left | End::Demoted) && member.leading().is_some() {
            member.replica.hand_over(None).await;
            // Before the others are not heard any more: a caller would otherwise wait for as long as the end takes.
            member.replica.settled(SETTLE).await;
        }
        tasks.end().await;
        member.replica.shutdown().await;
        let lock = member.keep.file().lock.clone();
        drop(member); // its store is let go
        if let Err(error) = self.clone().after(end, lock.as_ref()).await {
            self.fail(error);
        }
    }

    /// What this program does once its member ended.
    async fn after(self: Arc<Self>, end: End, lock: Option<&UnlockKey>) -> Result<(), ProgramError> {
        let machine = &self.machine;
        let keys = || KeyFile::open(&machine.keys(), lock);
        let keys = match end {
            End::Stop => return Ok(()),
            End::Failure(error) => return Err(error),
            End::Left => {
                self.forget_cluster();
                return Ok(());
            }
            // The manager's key file gives way to the standby's; its store goes with the first step as one.
            End::Demoted => {
                let keys = KeyFile::load(&machine.next_keys())?;
                let renamed = std::fs::rename(machine.next_keys(), machine.keys());
                renamed.map_err(|error| unusable(&machine.data, error))?;
                keys
            }
            End::Restart => keys()?,
            End::Recover(order) => {
                if let Err(error) = recover::rebuild(machine, &order, keys()?).await {
                    tracing::error!(
                        error = chain(&*error),
                        "the recovery failed; this manager keeps its state"
                    );
                }
                keys()?
            }
            End::RolledBack(found) => take_back::take_back(machine, keys()?, found.to_string()).await?,
        };
        self.go_on_as(keys).await
    }

    /// Waits as a standby until the program ends, it is promoted, or it left.
    fn stand_by(self: &Arc<Self>, keys: KeyFile) -> Result<Arc<Standby>, ProgramError> {
        let standby = Arc::new(Standby::new(self.machine.clone(), keys)?);
        tracing::info!(node.id = %standby.keep.identity.subject().node, "a standby of the cluster");
        let (program, waiting) = (self.clone(), standby.clone());
        self.work.spawn(async move {
            match program.stop.run_until_cancelled(Box::pin(waiting.run())).await {
                None => {}
                Some(None) => program.forget_cluster(),
                Some(Some(promoted)) => {
                    if let Err(error) = program.clone().go_on_as(promoted).await {
                        program.fail(error);
                    }
                }
            }
        });
        Ok(standby)
    }
}

/// Hands each local connection to whoever serves it now: the member with its whole API, or the program alone.
async fn serve_local(
    program: Arc<Program>,
    mut incoming: impl Stream<Item = io::Result<LocalConnection>> + Unpin + Send + 'static,
) {
    let (waiting, connections) = mpsc::channel(BACKLOG);
    let server = Server::builder()
        .layer(OneMessage)
        .add_service(local::server(&program))
        .serve_with_incoming_shutdown(
            ReceiverStream::new(connections).map(Ok::<_, io::Error>),
            program.stop.clone().cancelled_owned(),
        );
    program.work.spawn(async move {
        if let Err(error) = server.await {
            tracing::error!(error = chain(&error), "the local server failed");
        }
    });
    while let Some(Some(Ok(connection))) = program.stop.run_until_cancelled(incoming.next()).await {
        let server = match program.stage() {
            Stage::Member(member) => member.local.clone(),
            Stage::Empty(_) | Stage::Entering(_) | Stage::Locked(_) | Stage::Standby(_) => waiting.clone(),
        };
        // A caller that finds the queue full is turned away; it tries again.
        let _full = server.try_send(connection);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_without_an_unlock_key_is_told_from_one_that_is_missing() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("key");
        let why = |text: Option<&str>| {
            if let Some(text) = text {
                std::fs::write(&path, text).expect("writable");
            }
            read_unlock_key(&path).map(|key| key.generation())
        };
        assert_eq!(why(None), Err("the file is missing".into()));
        assert_eq!(why(Some(" \n")), Err("the file is empty".into()));
        assert!(
            why(Some("hunter2"))
                .is_err_and(|why| why.contains("an unlock key reads") && !why.contains("hunter2"))
        );
        let key = UnlockKey::from_bytes(2, &[5; 32]).expect("its length").to_text();
        assert_eq!(why(Some(&format!("{}\n", key.as_str()))), Ok(2));
        let unreadable = read_unlock_key(folder.path()).map(|key| key.generation());
        assert!(unreadable.is_err_and(|why| why.contains("cannot be read")));
    }
}
