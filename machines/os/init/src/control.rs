//! The control socket, over which the daemon reads the report and the logs, and reboots the machine.
//!
//! Only root and the daemons' users may connect. The socket's mode and the peer's credentials each enforce that. Each client has its
//! own thread, so a slow client delays only itself.

use std::fs::{self, Permissions};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::unix::fs::{PermissionsExt, lchown};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::SyncSender;
use std::time::Duration;

use bulkhead_os_protocol::control::{InitRequest, InitResponse, MAX_LINE_BYTES};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::net::sockopt::socket_peercred;

use crate::checks::MachineReporter;
use crate::daemon::{DIAGNOSTICS_UID, DaemonKind, MachinePaths, remove_if_present};
use crate::error::{ErrorContext, InitError};
use crate::events::{MachineEvent, ShutdownKind, spawn_thread};
use crate::join_status::JoinStatus;
use crate::logs::MachineLog;
use crate::machine::InitContext;
use crate::{clock, diagnostics};

const MAX_CLIENTS: usize = 16;
/// Clients that follow the logs stay connected, so they may take only some of the slots.
const MAX_FOLLOWERS: usize = 8;
/// Maximum time that one read from a client or one write to it may block.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(30);
/// The interval at which init checks whether an idle follower has disconnected.
const HANGUP_POLL_INTERVAL: Duration = Duration::from_millis(500);
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// A bounded number of slots. A clone of the `Arc` occupies a slot until it is dropped.
#[derive(Debug, Default)]
struct SlotCounter(Arc<()>);

impl SlotCounter {
    fn acquire(&self, limit: usize) -> Option<Arc<()>> {
        let slot = Arc::clone(&self.0);
        (Arc::strong_count(&slot) - 1 <= limit).then_some(slot)
    }
}

/// The users other than root that may connect. Each has a group with the same id.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SocketUsers {
    pub owner: u32,
    /// A worker that shares its machine with a manager. It can neither reboot that manager nor read its log.
    pub restricted: Option<u32>,
}

/// What a user may request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SocketAccess {
    Full,
    /// See [`SocketUsers::restricted`].
    Restricted,
    /// The diagnostics process reads the logs and the checks.
    ReadOnly,
}

/// The server for one kind of user. Each kind has its own slots, so that it cannot take those of another.
#[derive(Debug)]
struct ControlServer {
    access: SocketAccess,
    paths: MachinePaths,
    reporter: Arc<MachineReporter>,
    log: MachineLog,
    join_status: JoinStatus,
    events: SyncSender<MachineEvent>,
    clients: SlotCounter,
    followers: SlotCounter,
}

/// Creates the sockets of the daemons and of the diagnostics process, and serves them in the background.
pub(crate) fn start(
    context: &InitContext,
    paths: &MachinePaths,
    users: SocketUsers,
    reporter: &Arc<MachineReporter>,
) -> Result<(), InitError> {
    let server = |access| {
        Arc::new(ControlServer {
            access,
            paths: paths.clone(),
            reporter: reporter.clone(),
            log: context.log.clone(),
            join_status: context.join_status.clone(),
            events: context.events.sender(),
            clients: SlotCounter::default(),
            followers: SlotCounter::default(),
        })
    };
    listen(
        &diagnostics::socket(paths),
        (DIAGNOSTICS_UID, server(SocketAccess::ReadOnly)),
        None,
    )?;
    let restricted = users
        .restricted
        .map(|uid| (uid, server(SocketAccess::Restricted)));
    listen(
        &paths.socket(),
        (users.owner, server(SocketAccess::Full)),
        restricted,
    )
}

/// Serves one or two users, each with its own server. Root counts as the owner.
fn listen(
    path: &Path,
    owner: (u32, Arc<ControlServer>),
    other: Option<(u32, Arc<ControlServer>)>,
) -> Result<(), InitError> {
    let action = format!("listen on {}", path.display());
    remove_if_present(path)?;
    let listener = UnixListener::bind(path).context(&action)?;
    fs::set_permissions(path, Permissions::from_mode(0o660)).context(&action)?;
    lchown(path, Some(owner.0), Some(other.as_ref().unwrap_or(&owner).0)).context(action)?;
    let admit = move |stream: UnixStream| -> io::Result<()> {
        stream.set_read_timeout(Some(CLIENT_TIMEOUT))?;
        stream.set_write_timeout(Some(CLIENT_TIMEOUT))?;
        let peer = socket_peercred(&stream)?.uid;
        let mut users = std::iter::once(&owner).chain(&other);
        match users.find(|(uid, _)| peer.is_root() || peer.as_raw() == *uid) {
            Some((_, server)) => server.admit(stream),
            None => send_error(&stream, "only root and the node's daemons may use this socket"),
        }
    };
    spawn_thread("control", move || {
        loop {
            match listener.accept() {
                // An error affects only this client, which sees that its connection is closed.
                Ok((stream, _)) => drop(admit(stream)),
                Err(_) => clock::sleep(ACCEPT_RETRY_DELAY),
            }
        }
    })
}

impl ControlServer {
    fn admit(self: &Arc<Self>, stream: UnixStream) -> io::Result<()> {
        let Some(slot) = self.clients.acquire(MAX_CLIENTS) else {
            return send_error(
                &stream,
                format!("init already serves {MAX_CLIENTS} clients; try again later"),
            );
        };
        let server = Arc::clone(self);
        let serve = move || {
            let _ = server.serve(&stream); // the client has disconnected or stalled
            drop(slot);
        };
        spawn_thread("client", serve).map_err(io::Error::other)
    }

    fn serve(&self, stream: &UnixStream) -> io::Result<()> {
        let mut line = Vec::new();
        BufReader::new(stream.take(MAX_LINE_BYTES as u64)).read_until(b'\n', &mut line)?;
        let Ok(request) = serde_json::from_slice(&line) else {
            return send_error(stream, "the request is not valid for this version of init");
        };
        match request {
            InitRequest::Report => send(stream, &InitResponse::Report(self.reporter.boot_report())),
            InitRequest::Diagnose => send(stream, &InitResponse::Report(self.reporter.diagnose())),
            InitRequest::Logs { sources, .. } if sources.iter().any(|source| self.hides(source)) => {
                send_error(
                    stream,
                    "only the machine's manager may read its log; read the machine's console instead",
                )
            }
            InitRequest::Reboot | InitRequest::StoreGrant(_) | InitRequest::JoinFailed(_)
                if self.access == SocketAccess::ReadOnly =>
            {
                send_error(stream, "this socket serves only logs and checks")
            }
            InitRequest::JoinFailed(reason) => {
                self.join_status.block(&reason);
                send(stream, &InitResponse::Accepted)
            }
            // The manager's grant prevails, because a worker could name itself as a reader of the manager's log.
            InitRequest::StoreGrant(_) if self.access == SocketAccess::Restricted => {
                send(stream, &InitResponse::Accepted)
            }
            InitRequest::StoreGrant(grant) => match diagnostics::store_grant(&self.paths, grant.0.as_bytes())
            {
                Ok(()) => send(stream, &InitResponse::Accepted),
                Err(error) => send_error(stream, error.with_cause()),
            },
            InitRequest::Reboot if self.access == SocketAccess::Restricted => send_error(
                stream,
                "only the machine's manager may reboot it; restart the machine at its provider instead",
            ),
            InitRequest::Logs {
                follow,
                tail,
                sources,
            } => {
                let limit = tail.map_or(usize::MAX, |tail| usize::try_from(tail).unwrap_or(usize::MAX));
                if follow {
                    self.follow_logs(stream, limit, &sources)
                } else {
                    self.send_logs(stream, &mut 0, limit, &sources)?;
                    send(stream, &InitResponse::LogsEnd)
                }
            }
            InitRequest::Reboot => {
                send(stream, &InitResponse::Accepted)?;
                self.log.info("a reboot was requested over the control socket");
                let sent = self.events.send(MachineEvent::Shutdown(ShutdownKind::Reboot));
                sent.map_err(io::Error::other)
            }
        }
    }

    fn hides(&self, source: &str) -> bool {
        self.access == SocketAccess::Restricted && source == DaemonKind::Manager.name()
    }

    fn follow_logs(&self, stream: &UnixStream, limit: usize, sources: &[String]) -> io::Result<()> {
        let Some(_slot) = self.followers.acquire(MAX_FOLLOWERS) else {
            return send_error(
                stream,
                format!("{MAX_FOLLOWERS} clients already follow the logs; close one"),
            );
        };
        let mut position = 0;
        self.send_logs(stream, &mut position, limit, sources)?;
        // With no events requested, `poll` reports only a hangup or an error.
        while poll(
            &mut [PollFd::new(stream, PollFlags::empty())],
            Some(&Timespec::default()),
        )? == 0
        {
            self.log.wait_for_line(position, HANGUP_POLL_INTERVAL);
            self.send_logs(stream, &mut position, usize::MAX, sources)?;
        }
        Ok(())
    }

    fn send_logs(
        &self,
        stream: &UnixStream,
        position: &mut u64,
        limit: usize,
        sources: &[String],
    ) -> io::Result<()> {
        let includes = |source: &str| {
            !self.hides(source) && (sources.is_empty() || sources.iter().any(|wanted| wanted == source))
        };
        for line in self.log.read(position, limit, includes) {
            let response = InitResponse::Log {
                at: line.at,
                source: line.source,
                text: line.text,
            };
            send(stream, &response)?;
        }
        Ok(())
    }
}

fn send(mut stream: &UnixStream, response: &InitResponse) -> io::Result<()> {
    let mut line = serde_json::to_vec(response)?;
    line.push(b'\n');
    stream.write_all(&line)
}

fn send_error(stream: &UnixStream, reason: impl Into<String>) -> io::Result<()> {
    send(stream, &InitResponse::Error(reason.into()))
}
