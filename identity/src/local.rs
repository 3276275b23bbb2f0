//! The local socket of a program: for root and the program's own user, and nobody else.
//!
//! Two locks: the file's mode, and the kernel's word on who connects. The other way round a client asks the kernel who
//! serves the socket ([`dial`]). A socket's name says which program is meant, and before the first request each side says
//! that, too: the server who it is, the client whom it means.

mod dial;

use std::fs;
use std::io;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::{self, BoxStream, FuturesUnordered};
use futures::{FutureExt as _, StreamExt as _};
use hyper_util::rt::TokioIo;
use rustix::fs::Mode;
use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{UnixListener, UnixStream};
use tonic::transport::{Channel, Endpoint};

pub use self::dial::{DialError, Refused};
use crate::net::Stream;
use crate::peer::{ConnectInfo, Connection, Peer};
use crate::process::Program;
use crate::store;

/// Both sides have said a name within this time; it takes microseconds.
const GREETING: Duration = Duration::from_secs(2);
/// Connections that have said nothing yet. More wait in the kernel's queue.
const GREETED_AT_ONCE: usize = 64;
/// Connections that wait to be accepted.
const BACKLOG: i32 = 128;
/// The programs that have a local socket.
const SERVING: [Program; 2] = [Program::Manager, Program::Worker];

/// The program that a socket is of, by its name: `manager.sock` or `worker.sock`, with anything before it.
fn named(path: &Path) -> Option<Program> {
    let name = path.file_name()?.to_str()?;
    let is_named = |program: &Program| name.ends_with(&format!("{program}.sock"));
    SERVING.into_iter().find(is_named)
}

/// A connection of a process that may.
pub type LocalConnection = Connection<Stream>;

/// Listens on a socket of mode 0600, or 0660 in a folder that gives its files to its own group (set-group-ID): there somebody of that
/// group is meant to come in, as the user of a worker that was not started as root. A socket that a dead program left there is replaced; it is removed when the stream
/// is dropped. The stream yields no errors and never ends. Who means another program than `own` is not served.
///
/// # Errors
/// `AddrInUse` where a program answers there; otherwise what the system says, as of a folder that is not there.
pub fn listen(path: &Path, own: Program) -> io::Result<BoxStream<'static, io::Result<LocalConnection>>> {
    #[cfg(feature = "simulated")]
    if let Some(world) = crate::simulated::world() {
        let mut accepted = world.listen_local(path)?;
        let uid = rustix::process::geteuid().as_raw();
        let accepted = stream::poll_fn(move |cx| accepted.poll_recv(cx));
        return Ok(accepted.map(move |stream| Ok(local(stream, uid))).boxed());
    }
    if named(path) != Some(own) {
        let why = format!(
            "the name of a {own}'s socket must end with {own}.sock: clients tell the programs apart by that name"
        );
        return Err(io::Error::new(io::ErrorKind::InvalidInput, why));
    }
    match fs::symlink_metadata(path) {
        Ok(found) if !found.file_type().is_socket() => {
            let why = "a file that is not a socket is in the way";
            return Err(io::Error::new(io::ErrorKind::AlreadyExists, why));
        }
        Ok(_) if std::os::unix::net::UnixStream::connect(path).is_ok() => {
            let why = "another program serves this data folder";
            return Err(io::Error::new(io::ErrorKind::AddrInUse, why));
        }
        Ok(_) | Err(_) => {} // stale, or not there: the bind says what else is wrong
    }
    // It comes into being under its name with its mode: at no time can others open it there.
    let fresh = path.with_extension("new");
    store::remove_if_there(&fresh)?;
    let listener = bind(&fresh)?;
    fs::rename(&fresh, path)?;
    let socket = Socket {
        listener,
        path: path.to_owned(),
        own,
        greeted: FuturesUnordered::new(),
    };
    let next = |mut socket: Socket| async { Some((Ok(socket.next().await), socket)) };
    Ok(stream::unfold(socket, next).boxed())
}

/// A socket of mode 0600. The kernel makes the file with the mode that the socket itself has, so it never has a wider one, and no other
/// thread's files are touched as by a umask. Where the folder's group is meant, it is let in after.
fn bind(path: &Path) -> io::Result<UnixListener> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket = rustix::net::socket_with(AddressFamily::UNIX, SocketType::STREAM, flags, None)?;
    rustix::fs::fchmod(&socket, Mode::from_raw_mode(0o600))?;
    rustix::net::bind(&socket, &SocketAddrUnix::new(path)?)?;
    let folder = fs::metadata(store::folder(path).ok_or(io::ErrorKind::InvalidInput)?)?;
    if folder.mode() & 0o2000 != 0 {
        fs::set_permissions(path, fs::Permissions::from_mode(0o660))?;
    }
    rustix::net::listen(&socket, BACKLOG)?;
    UnixListener::from_std(socket.into())
}

/// What a program is called before the first request.
fn greeting(program: Program) -> &'static [u8; 16] {
    match program {
        Program::Manager => b"bulkhead-manager",
        Program::Worker => b"bulkhead-worker\n",
        Program::Proxy => b"bulkhead-proxy\n\n", // it has no local socket
    }
}

/// Says this program's name, and gives what the other side says.
async fn greet(stream: &mut UnixStream, program: Program) -> io::Result<[u8; 16]> {
    let mut answer = [0; 16];
    let both = async {
        stream.write_all(greeting(program)).await?;
        stream.read_exact(&mut answer).await
    };
    tokio::time::timeout(GREETING, both).await??;
    Ok(answer)
}

/// A connection of this user.
fn local(stream: Stream, uid: u32) -> LocalConnection {
    let info = ConnectInfo {
        keys: [].into(),
        peer: Peer::Local { uid },
        address: None,
        opened_ms: 0,
    };
    Connection { stream, info }
}

struct Socket {
    listener: UnixListener,
    path: PathBuf,
    own: Program,
    greeted: FuturesUnordered<BoxFuture<'static, Option<LocalConnection>>>,
}

impl Socket {
    async fn next(&mut self) -> LocalConnection {
        loop {
            // Both are cancel-safe: a connection is in the kernel's queue or in the set.
            let accepted = tokio::select! {
                Some(greeted) = self.greeted.next() => match greeted {
                    Some(connection) => return connection,
                    None => continue,
                },
                accepted = self.listener.accept(), if self.greeted.len() < GREETED_AT_ONCE => accepted,
            };
            match accepted {
                Ok((stream, _)) => match stream.peer_cred().map(|credentials| credentials.uid()) {
                    Ok(uid) if may_connect(uid, rustix::process::geteuid().as_raw()) => {
                        self.greeted.push(welcome(stream, uid, self.own).boxed());
                    }
                    Ok(uid) => tracing::warn!(target: "audit", uid, "local connection refused"),
                    Err(error) => {
                        tracing::warn!(%error, "local connection refused: the kernel does not name its user")
                    }
                },
                Err(error) => {
                    tracing::debug!(%error, "accept failed");
                    tokio::time::sleep(Duration::from_millis(20)).await; // out of descriptors: wait for some to close
                }
            }
        }
    }
}

/// A connection of somebody who means this program.
async fn welcome(mut stream: UnixStream, uid: u32, own: Program) -> Option<LocalConnection> {
    match greet(&mut stream, own).await {
        Ok(wanted) if wanted == *greeting(own) => return Some(local(Box::new(stream), uid)),
        Ok(_) => tracing::warn!(target: "audit", uid, "local connection refused: another program was meant"),
        Err(error) => tracing::debug!(%error, "a local client sent no greeting"),
    }
    None
}

impl Drop for Socket {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.path); // the next start replaces it in any case
    }
}

/// Root, and the program's own user.
fn may_connect(uid: u32, own: u32) -> bool {
    uid == 0 || uid == own
}

/// A channel to the program that the socket's name says. It connects at the first call, which fails with a [`DialError`] as
/// its cause where something else is there.
pub fn connect(path: &Path) -> Channel {
    let path = path.to_owned();
    Endpoint::from_static("http://local").connect_with_connector_lazy(tower::service_fn(move |_| {
        let path = path.clone();
        async move {
            let stream = dial::dial(&path).await;
            stream.map(TokioIo::new).map_err(|why| DialError { path, why })
        }
    }))
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::enrolment_client::EnrolmentClient;
    use bulkhead_proto::wire::enrolment_server::{Enrolment, EnrolmentServer};
    use bulkhead_proto::wire::{EnrolRequest, EnrolResponse, GetRootRequest, GetRootResponse};
    use tokio_util::task::AbortOnDropHandle;
    use tonic::{Request, Response, Status};

    use std::os::unix::fs::symlink;

    use super::*;

    struct SaysWho;

    #[tonic::async_trait]
    impl Enrolment for SaysWho {
        async fn get_root(
            &self,
            request: Request<GetRootRequest>,
        ) -> Result<Response<GetRootResponse>, Status> {
            match request
                .extensions()
                .get::<ConnectInfo>()
                .map(|info| info.peer.clone())
            {
                Some(Peer::Local { uid }) => Ok(Response::new(GetRootResponse {
                    now: uid.into(),
                    ..Default::default()
                })),
                other => Err(Status::internal(format!("{other:?}"))),
            }
        }

        async fn enrol(&self, _: Request<EnrolRequest>) -> Result<Response<EnrolResponse>, Status> {
            Err(Status::unimplemented(""))
        }

        async fn introduce(
            &self,
            _: Request<bulkhead_proto::wire::IntroduceRequest>,
        ) -> Result<Response<bulkhead_proto::wire::IntroduceResponse>, Status> {
            Err(Status::unimplemented(""))
        }

        async fn r#return(
            &self,
            _: Request<bulkhead_proto::wire::ReturnRequest>,
        ) -> Result<Response<EnrolResponse>, Status> {
            Err(Status::unimplemented(""))
        }
    }

    fn serve(
        connections: impl futures::Stream<Item = io::Result<LocalConnection>> + Send + Unpin + 'static,
    ) -> AbortOnDropHandle<()> {
        let server = tonic::transport::Server::builder().add_service(EnrolmentServer::new(SaysWho));
        AbortOnDropHandle::new(tokio::spawn(async move {
            server.serve_with_incoming(connections).await.expect("a server");
        }))
    }

    /// Whom the program there takes the caller for.
    async fn ask(path: &Path) -> Result<i64, Status> {
        let mut client = EnrolmentClient::new(connect(path));
        let answer = client.get_root(GetRootRequest {}).await?;
        Ok(answer.into_inner().now)
    }

    /// Why the client did not ask at all.
    async fn refused(path: &Path) -> String {
        let status = ask(path).await.expect_err("refused");
        DialError::of(&status)
            .unwrap_or_else(|| panic!("{status:?}"))
            .why
            .to_string()
    }

    #[tokio::test]
    async fn a_program_is_asked_only_by_who_means_it_and_never_through_a_link() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("manager.sock");
        let _server = serve(listen(&path, Program::Manager).expect("a socket"));
        assert!(ask(&path).await.is_ok());
        let link = folder.path().join("worker.sock");
        symlink(&path, &link).expect("a link");
        assert_eq!(refused(&link).await, "this is a link, and no socket");
        fs::remove_file(&link).expect("ours");
        assert_eq!(refused(&link).await, "there is no such socket");
        fs::hard_link(&path, &link).expect("root may, and the owner");
        assert_eq!(
            refused(&link).await,
            "a manager answers here, and a worker was meant"
        );
        assert!(
            refused(&folder.path().join("x.sock"))
                .await
                .contains("name does not say")
        );
    }

    /// Anybody can make a socket in a folder like `/tmp`, in the name of any program.
    #[tokio::test]
    async fn a_stranger_is_told_nothing() {
        if !rustix::process::geteuid().is_root() {
            eprintln!("skipped: it needs root");
            return;
        }
        let folder = tempfile::tempdir().expect("a folder");
        fs::set_permissions(folder.path(), fs::Permissions::from_mode(0o1777)).expect("its owner may");
        let path = folder.path().join("manager.sock");
        let theirs = path.clone();
        let listener = std::thread::spawn(move || {
            let stranger = rustix::thread::Uid::from_raw(77_100);
            rustix::thread::set_thread_res_uid(stranger, stranger, stranger).expect("root may");
            std::os::unix::net::UnixListener::bind(theirs).expect("anybody may")
        });
        let _listener = listener.join().expect("no panic");
        assert_eq!(
            refused(&path).await,
            "a program of user 77100 answers here, in a folder of user 0"
        );
    }

    #[tokio::test]
    async fn a_socket_comes_into_being_with_its_mode() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("new");
        let _listener = bind(&path).expect("a socket");
        let mode = |path: &Path| fs::metadata(path).expect("it is there").permissions().mode() & 0o7777;
        assert_eq!(mode(&path), 0o600);
        fs::set_permissions(folder.path(), fs::Permissions::from_mode(0o2710)).expect("ours");
        let path = folder.path().join("newer");
        let _listener = bind(&path).expect("a socket");
        assert_eq!(mode(&path), 0o660);
    }

    #[tokio::test]
    async fn the_kernel_says_who_connects_and_others_cannot_open_it() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("manager.sock");
        drop(std::os::unix::net::UnixListener::bind(&path).expect("a socket that a dead program leaves"));
        let stream = listen(&path, Program::Manager).expect("a socket");
        assert_eq!(
            fs::metadata(&path).expect("it is there").permissions().mode() & 0o777,
            0o600
        );
        let server = serve(stream);
        let own = i64::from(rustix::process::geteuid().as_raw());
        assert_eq!(ask(&path).await.expect("an answer"), own);
        let second = listen(&path, Program::Manager).err().expect("a program is there");
        assert_eq!(second.kind(), io::ErrorKind::AddrInUse);
        server.abort();
        let _ = server.await;
        assert!(!path.exists());
    }

    #[tokio::test]
    async fn what_is_no_socket_is_not_replaced() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("worker.sock");
        fs::write(&path, "precious").expect("a file");
        let refused = |own| listen(&path, own).err().map(|error| error.kind());
        assert_eq!(refused(Program::Worker), Some(io::ErrorKind::AlreadyExists));
        assert_eq!(refused(Program::Manager), Some(io::ErrorKind::InvalidInput));
        assert_eq!(fs::read(&path).expect("it is there"), b"precious");
    }

    #[test]
    fn root_and_the_own_user_may_connect_and_nobody_else() {
        for (uid, own, may) in [
            (0, 0, true),
            (0, 1000, true),
            (1000, 1000, true),
            (1000, 0, false),
            (1001, 1000, false),
        ] {
            assert_eq!(may_connect(uid, own), may, "{uid} to {own}");
        }
    }
}
