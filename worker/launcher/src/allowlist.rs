//! Reads the host's allowlist: the directories, files, devices, host network and generic resources (such as
//! GPUs) that tasks may use, and whether the host may hold copies of replicated volumes.
//!
//! Only root can write the file, and no request changes it. An attacker who controls the cluster therefore
//! gets no more access to a host than its allowlist permits.

use crate::error::{HostOperationError, HostOperationErrorContext};
use crate::safe_fs::ignore_not_found;
use crate::sandbox::{child, sys};
use crate::syntax::{is_clean_path, is_name};
use bulkhead_launcher_protocol::message::{
    AllowedPath, GenericHostResource, MAX_ALLOWLIST_ENTRIES, MAX_ALLOWLIST_PATH_BYTES,
};
use bulkhead_launcher_protocol::nfs::NfsSource;
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::fd::BorrowedFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Maximum size of the host's allowlist file, and of the file that pins its TUF root.
const MAX_FILE_BYTES: u64 = 64 << 10;
/// Maximum time for resolving the symlinks in the allowlist's paths.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(10);
/// The suffix that marks a path in the host's allowlist file as read-only.
const READ_ONLY: &str = "read-only";
/// The line in the host's allowlist file that lets tasks use the host network.
const NETWORK: &str = "network";
/// The line in the host's allowlist file that lets the host hold copies of replicated volumes. Its kernel then parses what
/// another node sends.
const REPLICATION: &str = "replication";

/// The parsed allowlist of a host.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct HostAllowlist {
    pub(crate) paths: Vec<AllowedPath>,
    pub(crate) network: bool,
    pub(crate) replication: bool,
    pub(crate) resources: Vec<GenericHostResource>,
}

/// An error in reading the host's allowlist file, or the file that pins its TUF root.
#[derive(Debug, thiserror::Error)]
pub enum AllowlistError {
    #[error(transparent)]
    Read(#[from] HostOperationError),
    #[error(transparent)]
    Metadata(#[from] io::Error),
    #[error("{0} must be writable only by root: chown root {0}; chmod 644 {0}")]
    NotRootOnly(PathBuf),
    #[error("{0} is larger than {MAX_FILE_BYTES} bytes")]
    TooLarge(PathBuf),
    #[error("could not parse {0}")]
    Parse(PathBuf, #[source] AllowlistParseError),
    #[error("{0} has overlapping paths")]
    Overlap(PathBuf, #[source] PathOverlapError),
}

/// An error in the content of the host's allowlist file.
#[derive(Debug, thiserror::Error)]
pub enum AllowlistParseError {
    #[error("line {line}: {name} is listed twice; remove the duplicate")]
    DuplicateResource { line: usize, name: String },
    #[error(
        "line {line}: '{path}' is not a normalized absolute path; valid lines are, for example: \
         /srv/media {READ_ONLY}, or nfs://nas/uploads, or {NETWORK}, or {REPLICATION}, or gpu=2"
    )]
    InvalidPath { line: usize, path: String },
    #[error(
        "too many or too long entries: the limits are {MAX_ALLOWLIST_ENTRIES} lines of each kind and \
         {MAX_ALLOWLIST_PATH_BYTES} bytes per path"
    )]
    TooManyEntries,
}

/// A path in the host's allowlist is listed twice, or lies inside another path that is writable.
#[derive(Debug, thiserror::Error)]
#[error(
    "{inner} is inside the writable path {outer}, or is the same path: list only one of them, or make \
     the outer one {READ_ONLY}"
)]
pub struct PathOverlapError {
    inner: String,
    outer: String,
}

/// Reads the allowlist. Each line is a path or an NFS export with an optional `read-only` suffix, the word
/// `network` or `replication`, or a generic resource such as `gpu=2`. A missing file allows nothing.
pub(crate) fn read(path: &Path) -> Result<HostAllowlist, AllowlistError> {
    let text = read_root_owned(path)?.unwrap_or_default();
    let allowlist = parse(&text).map_err(|source| AllowlistError::Parse(path.to_owned(), source))?;
    let resolve = |path: &str| fs::canonicalize(path).unwrap_or_else(|_| path.into());
    let resolve_all = |report: BorrowedFd<'_>| {
        // A child that cannot be killed must not keep the lock of the data directory.
        let _ = sys::close_all_but(report);
        for entry in &allowlist.paths {
            resolve(&entry.path);
        }
        Ok(())
    };
    // A path on a file server that is down must not keep the node from starting.
    let checked = if allowlist.paths.is_empty()
        || matches!(child::run_within(RESOLVE_TIMEOUT, resolve_all), Ok(true))
    {
        check_no_overlap(&allowlist.paths, resolve)
    } else {
        tracing::warn!(
            "a path in the host's allowlist does not respond; comparing the paths as they are written"
        );
        check_no_overlap(&allowlist.paths, |path| path.into())
    };
    checked.map_err(|source| AllowlistError::Overlap(path.to_owned(), source))?;
    Ok(allowlist)
}

/// Reads a file that only root can change. Returns `None` if it does not exist.
pub(crate) fn read_root_owned(path: &Path) -> Result<Option<String>, AllowlistError> {
    let shown_path = path.display();
    let Some(file) =
        ignore_not_found(File::open(path)).with_context(|| format!("could not open {shown_path}"))?
    else {
        return Ok(None);
    };
    let metadata = file.metadata()?;
    if metadata.uid() != 0 || metadata.mode() & 0o022 != 0 {
        return Err(AllowlistError::NotRootOnly(path.to_owned()));
    }
    let mut text = String::new();
    let read = file.take(MAX_FILE_BYTES + 1).read_to_string(&mut text);
    if read.with_context(|| format!("could not read {shown_path}"))? as u64 > MAX_FILE_BYTES {
        return Err(AllowlistError::TooLarge(path.to_owned()));
    }
    Ok(Some(text))
}

fn parse(text: &str) -> Result<HostAllowlist, AllowlistParseError> {
    let mut allowlist = HostAllowlist::default();
    for (number, line) in (1..).zip(text.lines()) {
        let line = line.trim();
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        if line == NETWORK {
            allowlist.network = true;
            continue;
        }
        if line == REPLICATION {
            allowlist.replication = true;
            continue;
        }
        if let Some(resource) = parse_resource(line) {
            if allowlist
                .resources
                .iter()
                .any(|existing| existing.name == resource.name)
            {
                return Err(AllowlistParseError::DuplicateResource {
                    line: number,
                    name: resource.name,
                });
            }
            allowlist.resources.push(resource);
            continue;
        }
        let short = line
            .strip_suffix(READ_ONLY)
            .filter(|rest| rest.ends_with([' ', '\t']));
        let path = short.unwrap_or(line).trim_end();
        let export = NfsSource::parse(path).filter(|source| source.options.is_empty());
        if !is_clean_path(export.map_or(path, |export| export.path)) {
            return Err(AllowlistParseError::InvalidPath {
                line: number,
                path: path.to_owned(),
            });
        }
        allowlist.paths.push(AllowedPath {
            path: path.to_owned(),
            read_only: short.is_some(),
        });
    }
    let is_long = allowlist
        .paths
        .iter()
        .any(|entry| entry.path.len() > MAX_ALLOWLIST_PATH_BYTES);
    if allowlist.paths.len().max(allowlist.resources.len()) > MAX_ALLOWLIST_ENTRIES || is_long {
        return Err(AllowlistParseError::TooManyEntries);
    }
    Ok(allowlist)
}

/// Parses a generic resource: a count such as `gpu=2`, or a named unit such as `gpu=left`, whose name is the whole line.
fn parse_resource(line: &str) -> Option<GenericHostResource> {
    let (kind, value) = line
        .split_once('=')
        .filter(|(kind, value)| is_name(kind, 63) && is_name(value, 63))?;
    let (name, amount) = if value.starts_with(char::is_alphabetic) {
        (line, 1)
    } else {
        (kind, value.parse().ok().filter(|count| *count > 0)?)
    };
    let name = name.to_owned();
    Some(GenericHostResource { name, amount })
}

/// Rejects duplicate paths and paths inside a writable path. A task that can write to the parent could
/// replace the inner directory with a symlink to anywhere.
fn check_no_overlap(
    allowed_paths: &[AllowedPath],
    resolve: impl Fn(&str) -> PathBuf,
) -> Result<(), PathOverlapError> {
    let real: Vec<(PathBuf, &AllowedPath)> = allowed_paths
        .iter()
        .map(|entry| (resolve(&entry.path), entry))
        .collect();
    for (number, (path, allowed_path)) in real.iter().enumerate() {
        let others = real.iter().enumerate().filter(|(other, _)| *other != number);
        let mut others = others.map(|(_, other)| other);
        if let Some((_, outer)) =
            others.find(|(outer, entry)| path == outer || !entry.read_only && path.starts_with(outer))
        {
            return Err(PathOverlapError {
                inner: allowed_path.path.clone(),
                outer: outer.path.clone(),
            });
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn allowed_path(path: &str, read_only: bool) -> AllowedPath {
        AllowedPath {
            path: path.to_owned(),
            read_only,
        }
    }

    #[test]
    fn host_allowlist_file_is_parsed_and_validated() {
        let text = "# of this host\n/srv/media read-only\n\n  /srv/my data\t\n/read-only\n/srv/a b\tread-only\nnetwork\ngpu=2\n";
        let parsed = parse(text).expect("the lines are valid");
        let gpus = GenericHostResource {
            name: "gpu".into(),
            amount: 2,
        };
        assert_eq!((parsed.network, &parsed.resources[..]), (true, &[gpus][..]));
        assert!(!parsed.replication && parse("replication\n").expect("valid").replication);
        let unit = parse_resource("gpu=GPU-45cb").expect("a named unit");
        assert_eq!((unit.name.as_str(), unit.amount), ("gpu=GPU-45cb", 1));
        let expected = [
            allowed_path("/srv/media", true),
            allowed_path("/srv/my data", false),
            allowed_path("/read-only", false),
            allowed_path("/srv/a b", true),
        ];
        assert_eq!(parsed.paths, expected);
        let many = "/a\n".repeat(MAX_ALLOWLIST_ENTRIES + 1);
        for bad in [
            "srv",
            "/srv/",
            "/srv/../etc",
            "read-only",
            "/a//b read-only",
            "gpu=0",
            "gpu=2x",
            "gpu=left\ngpu=left",
            "gpu=1\ngpu=2",
            "networks",
            "replication read-only",
            "nfs://nas",
            "nfs://nas/a/",
            "nfs://nas/a?soft",
            &many,
        ] {
            assert!(parse(bad).is_err(), "{bad}");
        }
        for (text, are_disjoint) in [
            ("/srv read-only\n/srv/m", true),
            ("/srv/m\n/srv/m2", true),
            ("nfs://nas/a read-only\nnfs://nas/a/b\nnfs://other/a\n/", true),
            ("nfs://nas/a\nnfs://nas/a/b", false),
            ("/srv/m\n/srv/m/films read-only", false),
            ("/srv/m\n/srv/m read-only", false),
        ] {
            let parsed = parse(text).expect("the lines are valid");
            assert_eq!(
                check_no_overlap(&parsed.paths, |path| path.into()).is_ok(),
                are_disjoint,
                "{text}"
            );
        }
    }
}
