//! `cp`, `volume export` and `volume import`: copy files between this machine and a task or volume, as a tar
//! archive.
//!
//! An archive from a worker is untrusted. [`archive`] checks it against the request.

mod archive;
mod unpack;

use std::io::{self, Write};
use std::path::{Path, PathBuf};

use bulkhead_client::connection::ApiConnection;
use bulkhead_client::copy::{
    ArchiveWriter, CHUNK_BYTES, CopyRequest, CopyWarnings, LOCAL_PATH_HINT, receive, send,
};
use bulkhead_client::error::ResultExt as _;
use bulkhead_proto::wire::copy_files::Way;
use clap::Args;

use crate::app::CliInvocation;
use crate::error::{CliError, Code};
pub(crate) use archive::copy_volume_archive;

/// Flags of `cp`.
#[derive(Debug, Args)]
pub(crate) struct CopyArgs {
    /// Local path, or TASK:PATH with TASK specified as for 'exec'
    #[arg(value_name = "[TASK:]SOURCE")]
    source: String,
    /// Local path or TASK:PATH: a directory to copy into, or a new name
    #[arg(value_name = "[TASK:]TARGET")]
    target: String,
}

/// Splits `TASK:PATH`. As in Docker, a local path that contains a colon needs a slash before the colon.
fn parse_task_path(text: &str) -> Option<(&str, &str)> {
    let (task, path) = text.split_once(':')?;
    (!task.is_empty() && !task.contains('/')).then_some((task, path))
}

/// Returns the reason and the hint if `docker cp` gives the arguments a meaning that this command does not have.
fn unsupported_form(source: &str, target: &str) -> Option<(&'static str, &'static str)> {
    if source == "-" || target == "-" {
        Some((
            "'-' for a tar archive on stdin or stdout is not supported",
            "name a local path, such as ./- for a file of that name",
        ))
    } else if source == "." || source.ends_with("/.") {
        Some((
            "copying only the content of a directory with '.' is not supported",
            "name the directory itself; it is copied into the target, or becomes the target if that does not exist",
        ))
    } else {
        None
    }
}

pub(crate) async fn run(cp: CopyArgs, app: &mut CliInvocation<'_>) -> Result<(), CliError> {
    if let Some((reason, help)) = unsupported_form(&cp.source, &cp.target) {
        return Err(CliError::new(Code::BadField, "cp", reason, help));
    }
    let mut connection = app.connect()?;
    let warnings = match (parse_task_path(&cp.source), parse_task_path(&cp.target)) {
        (Some((task, path)), None) => {
            let start = CopyRequest::for_task(task, Way::Out(path.to_owned()));
            download(&mut connection, start, Path::new(path), Path::new(&cp.target)).await
        }
        (None, Some((task, path))) => {
            let source = PathBuf::from(&cp.source);
            std::fs::metadata(&source).or_unreadable(&source)?;
            let start = CopyRequest::for_task(task, Way::In(path.to_owned()));
            send(&mut connection, start, move |archive| pack(archive, &source)).await
        }
        _ => {
            let help = "specify one of them as TASK:PATH, for example web:/var/log";
            let reason = "either the source or the target must be a path in a task, but not both";
            Err(CliError::new(Code::BadField, "cp", reason, help))
        }
    }?;
    warnings.report(app);
    Ok(())
}

/// Copies the task's path `source` to the local path `target`.
async fn download(
    connection: &mut ApiConnection,
    request: CopyRequest,
    source: &Path,
    target: &Path,
) -> Result<CopyWarnings, CliError> {
    let destination = unpack::destination(source, target);
    let destination = destination.or_error(Code::Unwritable, &request.subject, LOCAL_PATH_HINT)?;
    let root = source.file_name().map(ToOwned::to_owned);
    let (report, skipped_links) = std::sync::mpsc::sync_channel(1);
    let consume = move |archive| {
        let skipped = unpack::unpack(archive, root.as_deref(), &destination)?;
        report.send(skipped).map_err(io::Error::other)
    };
    let mut warnings = receive(connection, request, consume).await?;
    if let Ok(count @ 1..) = skipped_links.try_recv() {
        warnings.0.push(format!(
            "skipped symbolic links that point outside the copy: {count}"
        ));
    }
    Ok(warnings)
}

/// Archives a file or directory under its base name.
fn pack(archive: ArchiveWriter, source: &Path) -> io::Result<()> {
    let whole = std::fs::canonicalize(source)?;
    let name = whole.file_name().ok_or(io::ErrorKind::InvalidInput)?;
    let mut archive = tar::Builder::new(io::BufWriter::with_capacity(CHUNK_BYTES, archive));
    archive.follow_symlinks(false);
    if whole.is_dir() {
        archive.append_dir_all(name, &whole)?
    } else {
        archive.append_path_with_name(&whole, name)?
    }
    archive.into_inner()?.flush()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cp_rejects_the_forms_that_docker_would_copy_elsewhere() {
        for (source, target, is_rejected) in [
            ("web:/a", "-", true),
            ("-", "web:/a", true),
            ("site/.", "web:/a", true),
            (".", "web:/a", true),
            ("web:/a/.", "b", true),
            ("web:/a", ".", false),
            ("web:/a", "./-", false),
            ("./site", "web:/a/.", false),
        ] {
            let found = unsupported_form(source, target);
            assert_eq!(found.is_some(), is_rejected, "{source} {target}");
        }
    }

    #[test]
    fn cp_argument_with_a_slash_before_the_colon_is_a_local_path() {
        for (text, expected) in [
            ("web:/a", Some(("web", "/a"))),
            ("web.2:b", Some(("web.2", "b"))),
            ("./a:b", None),
            ("/a:b", None),
            ("a", None),
            (":a", None),
        ] {
            assert_eq!(parse_task_path(text), expected, "{text}");
        }
    }
}
