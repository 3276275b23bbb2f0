//! The client's side of a local socket: before a request is sent, it checks who owns the socket and which program answers.
//!
//! A service user owns the folder of its program's socket, and can put anything in the socket's place: a link to another
//! program's socket, or a program of its own. Root may open every socket, and must not be misled by that.

use std::error::Error;
use std::io;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::path::{Path, PathBuf};

use rustix::fs::{CWD, FileType, Mode, OFlags, fstat, openat};
use rustix::io::Errno;
use tokio::net::UnixStream;

use super::{SERVING, greet, greeting, named};
use crate::net::Stream;
use crate::process::Program;

/// A local socket at which the program that is meant cannot be spoken to.
#[derive(Debug, thiserror::Error)]
#[error("{}: {why}", path.display())]
pub struct DialError {
    /// The socket.
    pub path: PathBuf,
    /// Why.
    pub why: Refused,
}

impl DialError {
    /// The one because of which a call failed, where it was one.
    pub fn of<'a>(failed: &'a (dyn Error + 'static)) -> Option<&'a DialError> {
        match failed.downcast_ref() {
            Some(found) => Some(found),
            None => Self::of(failed.source()?),
        }
    }
}

/// Why a program at a local socket is not spoken to.
#[derive(Debug, thiserror::Error)]
pub enum Refused {
    /// Nothing is there.
    #[error("there is no such socket")]
    Missing,
    /// Its name is not that of a manager's or worker's socket.
    #[error("its name does not say whose socket it is")]
    Unnamed,
    /// Something else is in its place.
    #[error("this is {0}, and no socket")]
    NoSocket(&'static str),
    /// Neither root, nor the caller, nor who owns the folder.
    #[error("a program of user {uid} answers here, in a folder of user {owner}")]
    Stranger {
        /// Whose program it is.
        uid: u32,
        /// Whose folder the socket is in.
        owner: u32,
    },
    /// The other kind of program.
    #[error("a {answered} answers here, and a {wanted} was meant")]
    Other {
        /// Which program was meant.
        wanted: Program,
        /// Which one is there.
        answered: Program,
    },
    /// It does not say what it is.
    #[error("the program on this socket does not identify itself as a {0}")]
    Unknown(Program),
    /// Nobody answers, or the caller may not ask.
    #[error("cannot connect: {0}")]
    Io(#[from] io::Error),
}

impl Refused {
    /// What to do about it.
    pub fn hint(&self) -> &'static str {
        match self {
            Self::Unnamed => "name a socket that a program made: they end with manager.sock or worker.sock",
            Self::Missing => "check the path, and that the program runs",
            Self::NoSocket(_) => {
                "name the socket itself; if the program made one here, its user replaced it: find out why before anything else"
            }
            Self::Stranger { .. } => {
                "keep a program's socket in a folder of its own user; if this is that folder, somebody else answers in the program's name"
            }
            Self::Other { .. } => {
                "somebody put another program's socket in this place: find out who, and name the socket of the program that you mean"
            }
            Self::Unknown(_) => "use the program and the command line of the same version",
            Self::Io(_) => "check that the program runs, and call this as root or as the program's user",
        }
    }
}

/// Connects to the program that serves this very socket.
pub(super) async fn dial(path: &Path) -> Result<Stream, Refused> {
    #[cfg(feature = "simulated")]
    if let Some(world) = crate::simulated::world() {
        return Ok(world.connect_local(path)?);
    }
    let wanted = named(path).ok_or(Refused::Unnamed)?;
    let (socket, owner) = find(path)?;
    // By its descriptor: what is put in its place meanwhile is not connected to.
    let through = PathBuf::from(format!("/proc/self/fd/{}", socket.as_raw_fd()));
    let mut stream = UnixStream::connect(through).await?;
    let uid = stream.peer_cred()?.uid();
    if !may_serve(uid, owner, rustix::process::geteuid().as_raw()) {
        return Err(Refused::Stranger { uid, owner });
    }
    let answered = greet(&mut stream, wanted).await?;
    match SERVING.into_iter().find(|it| *greeting(*it) == answered) {
        Some(answered) if answered == wanted => Ok(Box::new(stream)),
        Some(answered) => Err(Refused::Other { wanted, answered }),
        None => Err(Refused::Unknown(wanted)),
    }
}

/// The socket at a path, and the owner of its folder. The last part of the path is not followed if it is a link.
fn find(path: &Path) -> Result<(OwnedFd, u32), Refused> {
    let name = path.file_name().ok_or(Refused::NoSocket("a folder"))?;
    let folder = crate::store::folder(path).ok_or(Refused::NoSocket("a folder"))?;
    let missing = |error| match error {
        Errno::NOENT => Refused::Missing,
        other => Refused::Io(other.into()),
    };
    let only_name = OFlags::PATH | OFlags::CLOEXEC;
    let folder = openat(CWD, folder, only_name | OFlags::DIRECTORY, Mode::empty()).map_err(missing)?;
    let socket = openat(&folder, name, only_name | OFlags::NOFOLLOW, Mode::empty()).map_err(missing)?;
    let owner = fstat(&folder).map_err(missing)?.st_uid;
    match FileType::from_raw_mode(fstat(&socket).map_err(missing)?.st_mode) {
        FileType::Socket => Ok((socket, owner)),
        FileType::Symlink => Err(Refused::NoSocket("a link")),
        FileType::Directory => Err(Refused::NoSocket("a folder")),
        _ => Err(Refused::NoSocket("a file")),
    }
}

/// Root, the caller, and the owner of the folder: a socket in a folder that everybody may write to is nobody's.
fn may_serve(uid: u32, owner: u32, own: u32) -> bool {
    uid == 0 || uid == own || uid == owner
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn root_the_caller_and_the_folders_owner_may_serve_and_nobody_else() {
        for (uid, owner, own, may) in [
            (0, 1000, 1001, true),
            (1000, 1000, 0, true),
            (1001, 1000, 1001, true),
            (1001, 1000, 0, false),
            (1001, 0, 0, false),
        ] {
            assert_eq!(
                may_serve(uid, owner, own),
                may,
                "{uid} in a folder of {owner}, to {own}"
            );
        }
    }
}
