//! `cp`, `volume export` and `volume import`: copy files between this machine and a task or volume, as a tar
//! archive.
//!
//! What comes from a task is not trusted: it is unpacked into a new folder, and nothing in it leads out of there.

use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};

use bulkhead_proto::wire::copy_files::Way;
use bulkhead_proto::wire::exec_input::Message as Up;
use bulkhead_proto::wire::exec_output::Message as Down;
use bulkhead_proto::wire::{CopyFiles, EndOfInput, ExecCommand, ExecEnd, ExecInput, ExecStart};
use clap::Args;
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;

use crate::app::App;
use crate::connection::Connection;
use crate::exec::{Stream, next, open, said};
use crate::new_file::folder_of;
use crate::refusal::{Code, OrRefuse as _, Refusal};

const PART_BYTES: usize = 32 << 10;
const PARTS: usize = 8;

/// Flags of `cp`.
#[derive(Debug, Args)]
pub(crate) struct Cp {
    /// A local path, or TASK:PATH; TASK is named as for 'exec'
    #[arg(value_name = "[TASK:]SOURCE")]
    source: String,
    /// A local path, or TASK:PATH: a folder to copy into, or a new name
    #[arg(value_name = "[TASK:]TARGET")]
    target: String,
}

/// A place in a task, if it names one: as with other engines, a path here with a colon is written with a slash before it.
fn inside(text: &str) -> Option<(&str, &str)> {
    let (task, path) = text.split_once(':')?;
    (!task.is_empty() && !task.contains('/')).then_some((task, path))
}

pub(crate) async fn run(cp: Cp, app: &mut App<'_>) -> Result<(), Refusal> {
    let mut connection = app.connect()?;
    match (inside(&cp.source), inside(&cp.target)) {
        (Some((task, path)), None) => {
            let start = start(task.to_owned(), String::new(), Way::Out(path.to_owned()));
            let target = PathBuf::from(&cp.target);
            receive(app, &mut connection, start, move |it| unpack(it, &target)).await
        }
        (None, Some((task, path))) => {
            let source = PathBuf::from(&cp.source);
            std::fs::metadata(&source).or_unreadable(&source)?;
            let start = start(task.to_owned(), String::new(), Way::In(path.to_owned()));
            send(app, &mut connection, start, move |archive| pack(archive, &source)).await
        }
        _ => {
            let help = "write one of them as TASK:PATH, like web:/var/log";
            let reason = "exactly one of source and target must be in a task";
            Err(Refusal::new(Code::BadField, "cp", reason, help))
        }
    }
}

/// The message that begins a copy to or from a task or a volume; the other name is empty.
pub(crate) fn start(task: String, volume: String, way: Way) -> ExecStart {
    let command = Some(ExecCommand {
        copy: Some(CopyFiles { way: Some(way) }),
        ..Default::default()
    });
    ExecStart {
        task,
        volume,
        command,
    }
}

/// Has `take` read the archive that comes.
pub(crate) async fn receive(
    app: &mut App<'_>,
    connection: &mut Connection,
    start: ExecStart,
    take: impl FnOnce(Incoming) -> io::Result<()> + Send + 'static,
) -> Result<(), Refusal> {
    let place = place(&start);
    let (_up, mut outputs) = open(connection, &place, start).await?;
    let (to, parts) = mpsc::channel(PARTS);
    let part = Vec::new();
    let taken = spawn_blocking(|| take(Incoming { parts, part }));
    let end = follow(app, &mut outputs, &place, Some(to)).await?;
    let taken = taken.await.or_refuse(Code::Internal, &place, "try again")?;
    finish(&end, &place)?;
    taken.or_refuse(Code::Unwritable, &place, "choose another local path")
}

/// Has `give` write the archive that goes.
pub(crate) async fn send(
    app: &mut App<'_>,
    connection: &mut Connection,
    start: ExecStart,
    give: impl FnOnce(Outgoing) -> io::Result<()> + Send + 'static,
) -> Result<(), Refusal> {
    let place = place(&start);
    let (whole, mut outputs) = open(connection, &place, start).await?;
    let up = whole.clone(); // its end is the copy's, so it stays open until there is an answer
    let given = spawn_blocking(move || {
        let given = give(Outgoing(up.clone()));
        // Without its end, half an archive is none.
        if given.is_ok() {
            drop(up.blocking_send(said(Up::EndOfInput(EndOfInput {}))));
        }
        given
    });
    let end = follow(app, &mut outputs, &place, None).await?;
    drop(whole);
    let given = given.await.or_refuse(Code::Internal, &place, "try again")?;
    finish(&end, &place)?;
    match given {
        // The reader stops at the end of the archive, and some tools write padding after it.
        Err(e) if e.kind() == io::ErrorKind::BrokenPipe => Ok(()),
        given => given.or_refuse(Code::Unreadable, &place, "check what is to be copied"),
    }
}

fn place(start: &ExecStart) -> String {
    match start.volume.is_empty() {
        true => format!("task {}", start.task),
        false => format!("volume {}", start.volume),
    }
}

/// Hands on what is written, and says what is said, to the end.
async fn follow(
    app: &mut App<'_>,
    outputs: &mut Stream,
    place: &str,
    mut parts: Option<mpsc::Sender<Vec<u8>>>,
) -> Result<ExecEnd, Refusal> {
    loop {
        match next(outputs.message().await, place)? {
            Some(Down::Output(bytes)) => {
                if let Some(to) = &parts
                    && to.send(bytes).await.is_err()
                {
                    parts = None; // who reads has given up, and says why
                }
            }
            Some(Down::ErrorOutput(bytes)) => app.say(String::from_utf8_lossy(&bytes).trim_end()),
            Some(Down::End(end)) => {
                if let Some(to) = &parts {
                    let _ = to.send(Vec::new()).await; // who reads has had enough
                }
                return Ok(end);
            }
            Some(Down::Stream(_)) => {}
            None => return Ok(ExecEnd::default()),
        }
    }
}

fn finish(end: &ExecEnd, place: &str) -> Result<(), Refusal> {
    if crate::exec::code(end, place)? == 0 {
        return Ok(());
    }
    let reason = "not everything was copied; the messages above say what was left out";
    let help = "name a path that the task's user may read or write";
    Err(Refusal::new(Code::Unreadable, place, reason, help))
}

/// An archive that comes. An empty part is its end: without one it was cut, and nothing is made of the half that came.
pub(crate) struct Incoming {
    parts: mpsc::Receiver<Vec<u8>>,
    part: Vec<u8>,
}

impl Read for Incoming {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.part.is_empty() {
            let why = "the connection ended before the copy did";
            let cut = || io::Error::new(io::ErrorKind::UnexpectedEof, why);
            self.part = self.parts.blocking_recv().ok_or_else(cut)?;
        }
        let read = buffer.len().min(self.part.len());
        buffer[..read].copy_from_slice(&self.part[..read]);
        self.part.drain(..read);
        Ok(read)
    }
}

/// An archive that goes.
pub(crate) struct Outgoing(mpsc::Sender<ExecInput>);

impl Write for Outgoing {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let part = &bytes[..bytes.len().min(PART_BYTES)];
        let sent = self.0.blocking_send(said(Up::Data(part.to_vec())));
        sent.map_err(|_| io::Error::from(io::ErrorKind::BrokenPipe))?;
        Ok(part.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Writes a file or folder under its own name.
fn pack(archive: Outgoing, source: &Path) -> io::Result<()> {
    let whole = std::fs::canonicalize(source)?;
    let name = whole.file_name().ok_or(io::ErrorKind::InvalidInput)?;
    let mut archive = tar::Builder::new(io::BufWriter::with_capacity(PART_BYTES, archive));
    archive.follow_symlinks(false);
    match whole.is_dir() {
        true => archive.append_dir_all(name, &whole)?,
        false => archive.append_path_with_name(&whole, name)?,
    }
    archive.into_inner()?.flush()
}

/// Unpacks one file or folder into the folder `target`, or as `target`. Nothing that is there is changed.
fn unpack(incoming: Incoming, target: &Path) -> io::Result<()> {
    let into = target.is_dir();
    let parent = if into { target } else { folder_of(target) };
    let draft = tempfile::TempDir::with_prefix_in(".bulkhead-cp", parent)?;
    let mut archive = tar::Archive::new(incoming);
    for entry in archive.entries()? {
        let mut entry = entry?;
        let kind = entry.header().entry_type();
        // Anything else has no use here, and a task could mean harm by it.
        if (kind.is_dir() || kind.is_file() || kind.is_symlink()) && !entry.unpack_in(draft.path())? {
            return Err(io::Error::other(
                "the task sent a path that points outside the copy's destination",
            ));
        }
    }
    for item in std::fs::read_dir(draft.path())? {
        let item = item?;
        let to = match into {
            true => target.join(item.file_name()),
            false => target.to_owned(),
        };
        if std::fs::symlink_metadata(&to).is_ok() {
            let why = format!("{} is there already", to.display());
            return Err(io::Error::new(io::ErrorKind::AlreadyExists, why));
        }
        std::fs::rename(item.path(), to)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_place_in_a_task_has_a_colon_and_no_slash_before_it() {
        for (text, expected) in [
            ("web:/a", Some(("web", "/a"))),
            ("web.2:b", Some(("web.2", "b"))),
            ("./a:b", None),
            ("/a:b", None),
            ("a", None),
            (":a", None),
        ] {
            assert_eq!(inside(text), expected, "{text}");
        }
    }

    fn sent(archive: Vec<u8>) -> Incoming {
        let (to, parts) = mpsc::channel(2);
        to.try_send(archive).expect("room");
        to.try_send(Vec::new()).expect("room");
        Incoming {
            parts,
            part: Vec::new(),
        }
    }

    #[test]
    fn what_comes_from_a_task_stays_where_it_was_meant_to_go() {
        let folder = tempfile::tempdir().expect("a folder");
        let target = folder.path().join("in");
        std::fs::create_dir(&target).expect("its own");
        let mut header = tar::Header::new_gnu();
        header.set_size(4);
        header.set_mode(0o644);
        let mut good = tar::Builder::new(Vec::new());
        good.append_data(&mut header.clone(), "a/b", &b"good"[..])
            .expect("memory");
        let good = good.into_inner().expect("memory");
        unpack(sent(good.clone()), &target).expect("it is new");
        assert_eq!(std::fs::read(target.join("a/b")).expect("there"), b"good");
        assert!(
            unpack(sent(good.clone()), &target).is_err(),
            "it is there already"
        );
        // All of its entries, and then the connection breaks.
        let (to, parts) = mpsc::channel(1);
        to.try_send(good[..good.len() - 1_024].to_vec()).expect("room");
        drop(to);
        let cut = Incoming {
            parts,
            part: Vec::new(),
        };
        let elsewhere = folder.path().join("cut");
        assert!(unpack(cut, &elsewhere).is_err() && !elsewhere.exists());

        // A link out, and a file through it.
        let mut hostile = tar::Builder::new(Vec::new());
        let mut link = tar::Header::new_gnu();
        link.set_entry_type(tar::EntryType::Symlink);
        link.set_size(0);
        hostile
            .append_link(&mut link, "x", folder.path())
            .expect("memory");
        hostile
            .append_data(&mut header, "x/evil", &b"evil"[..])
            .expect("memory");
        let hostile = hostile.into_inner().expect("memory");
        assert!(unpack(sent(hostile), &target).is_err());
        assert!(!folder.path().join("evil").exists());
        let left = std::fs::read_dir(&target).expect("a folder").count();
        assert_eq!(left, 1, "nothing half is left");
    }
}
