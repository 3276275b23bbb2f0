//! Decides which snapshots belong to a job, which one is the latest, and which have expired.

use super::error::BackupError;
use bulkhead_launcher_protocol::backup::{BackupRequest, ORIGIN_TAG, SnapshotSummary};
use serde::Deserialize;
use std::io;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::Path;

const ENTRIES_TAG: &str = "entries:";
const BYTES_TAG: &str = "bytes:";
const HOLES_TAG: &str = "holes:";
/// The length of restic's ids. The permit of a restore relies on every digit.
const ID_DIGITS: usize = 64;
/// How far a snapshot's time may be ahead of this node's clock.
const MAX_SKEW_MS: u64 = 3_600_000;

/// The size of a directory tree or a file, which a snapshot of it carries in its tags.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct TreeSize {
    /// The number of entries, including the root. restic ignores sockets.
    pub entries: u64,
    pub bytes: u64,
    /// The part of `bytes` that takes no space.
    pub hole_bytes: u64,
    /// Whether the target of a symlink is not UTF-8.
    pub has_binary_link: bool,
}

impl TreeSize {
    pub(super) fn of(roots: &[&str]) -> Result<Self, BackupError> {
        let mut size = Self::default();
        roots
            .iter()
            .try_for_each(|root| size.add(Path::new(root)))
            .map_err(|error| BackupError::UnreadableSource(error.to_string()))?;
        Ok(size)
    }

    /// `PATH_MAX` limits the depth of the recursion, as it does for restic.
    fn add(&mut self, path: &Path) -> io::Result<()> {
        let metadata = path.symlink_metadata()?;
        self.entries += u64::from(!metadata.file_type().is_socket());
        if metadata.is_file() {
            self.bytes = self.bytes.saturating_add(metadata.len());
            let holes = metadata
                .len()
                .saturating_sub(metadata.blocks().saturating_mul(512));
            self.hole_bytes = self.hole_bytes.saturating_add(holes);
        } else if metadata.is_symlink() {
            self.has_binary_link |= path.read_link()?.to_str().is_none();
        } else if metadata.is_dir() {
            for entry in path.read_dir()? {
                self.add(&entry?.path())?;
            }
        }
        Ok(())
    }
}

/// Returns the tags of a new snapshot, as restic's `--tag` takes them.
pub(super) fn tags(request: &BackupRequest, size: TreeSize) -> String {
    let BackupRequest { tag, origin, .. } = request;
    let TreeSize {
        entries,
        bytes,
        hole_bytes,
        ..
    } = size;
    format!("{tag},{ORIGIN_TAG}{origin},{ENTRIES_TAG}{entries},{BYTES_TAG}{bytes},{HOLES_TAG}{hole_bytes}")
}

/// An element of the output of `restic snapshots --json`.
#[derive(Deserialize)]
struct ListedSnapshot {
    id: String,
    time: String,
    #[serde(default)]
    hostname: String,
    paths: Option<Vec<String>>,
    #[serde(default)]
    tags: Vec<String>,
}

/// Returns the snapshots in restic's list that a job with `request` has created, oldest first.
pub(super) fn parse(output: &str, request: &BackupRequest) -> Result<Vec<SnapshotSummary>, BackupError> {
    let mut own = Vec::new();
    for listed in serde_json::from_str::<Vec<ListedSnapshot>>(output)? {
        let number = |name: &str| {
            listed
                .tags
                .iter()
                .find_map(|tag| tag.strip_prefix(name)?.parse::<u64>().ok())
        };
        if listed.hostname == request.host
            && listed.tags.contains(&request.tag)
            && listed
                .paths
                .as_ref()
                .is_some_and(|paths| paths.contains(&request.path))
            && let Some(entries) = number(ENTRIES_TAG)
        {
            let id: String = listed.id.chars().take(ID_DIGITS).collect();
            let invalid = || BackupError::UnreadableSnapshot(format!("{id} has an invalid time"));
            let at_ms = parse_time(&listed.time).ok_or_else(invalid)?;
            let size_bytes = number(BYTES_TAG).unwrap_or(0);
            own.push(SnapshotSummary {
                id,
                at_ms,
                size_bytes,
                entries,
                added_bytes: 0,
                hole_bytes: number(HOLES_TAG).unwrap_or(0),
                origin: number(ORIGIN_TAG).unwrap_or(0),
            });
        }
    }
    own.sort_by_key(|snapshot| snapshot.at_ms);
    Ok(own)
}

/// Returns the newest complete snapshot of a sorted list. Fails instead of guessing if a snapshot cannot be checked, or if a wrong
/// clock has made the order unknown.
pub(super) fn latest(
    all: &[SnapshotSummary],
    now_ms: u64,
    is_complete: impl Fn(&SnapshotSummary) -> Result<bool, BackupError>,
) -> Result<SnapshotSummary, BackupError> {
    for snapshot in all.iter().rev() {
        if snapshot.at_ms > now_ms.saturating_add(MAX_SKEW_MS) {
            return Err(BackupError::FutureSnapshot(snapshot.id.clone()));
        }
        if is_complete(snapshot)? {
            return Ok(snapshot.clone());
        }
    }
    Err(BackupError::NoSnapshot)
}

/// Fails if `latest` is from another cluster than that of `origin`, and its data may have diverged from the wanted data: this cluster has
/// its own snapshots, or a third has written since that one began. `all` is sorted.
pub(super) fn check_one_history(
    all: &[SnapshotSummary],
    latest: &SnapshotSummary,
    origin: u64,
) -> Result<(), BackupError> {
    if latest.origin == origin {
        return Ok(());
    }
    let own = all.iter().rfind(|snapshot| snapshot.origin == origin);
    match own.or_else(|| latest.rival_in(all)) {
        Some(rival) => Err(BackupError::TwoHistories(rival.id.clone(), latest.id.clone())),
        None => Ok(()),
    }
}

/// Returns the ids of the snapshots that a complete one has followed more than `keep_ms` before both `newest` and the present. Neither
/// a job that has stopped working, nor a forged snapshot, nor one wrong clock makes a snapshot expire within `keep_ms`. The last one
/// before a long gap stays too, because the next may be that of a new, empty volume. A forged snapshot can be dated into that gap,
/// so only those before the leader's `before_ms` expire.
pub(super) fn expired<'a>(
    all: &'a [SnapshotSummary],
    newest: &SnapshotSummary,
    keep_ms: u64,
    before_ms: u64,
    now_ms: u64,
    is_complete: impl Fn(&SnapshotSummary) -> Result<bool, BackupError>,
) -> Result<Vec<&'a str>, BackupError> {
    let oldest_ms = newest.at_ms.min(now_ms).saturating_sub(keep_ms);
    let old = &all[..all.partition_point(|snapshot| snapshot.at_ms < oldest_ms)];
    let kept = match latest(old, now_ms, is_complete) {
        Err(BackupError::NoSnapshot) => return Ok(Vec::new()),
        found => found?,
    };
    let replaced = old
        .iter()
        .filter(|snapshot| snapshot.at_ms < kept.at_ms.min(before_ms));
    Ok(replaced.map(|snapshot| snapshot.id.as_str()).collect())
}

/// Converts an RFC 3339 time to milliseconds since the Unix epoch.
fn parse_time(text: &str) -> Option<u64> {
    u64::try_from(text.parse::<jiff::Timestamp>().ok()?.as_millisecond()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use bulkhead_launcher_protocol::backup::BackupAction;
    use proptest::prelude::*;

    #[test]
    fn list_has_only_the_snapshots_of_the_job_in_the_order_of_their_times() {
        let request = BackupRequest {
            action: BackupAction::SaveDirectory,
            host: "h".into(),
            tag: "volume:a".into(),
            path: "/data".into(),
            origin: 0,
        };
        let listed = [
            ("2024-03-01T02:00:01.5+02:00", "h", "volume:a", "/data"),
            ("2024-02-29T23:59:59.123456789Z", "h", "volume:a", "/data"),
            ("1970-01-01T00:00:00Z", "h", "volume:a", "/data"),
            ("2025-01-01T00:00:00Z", "h", "volume:ab", "/data"),
            ("2025-01-01T00:00:00Z", "other", "volume:a", "/data"),
            ("2025-01-01T00:00:00Z", "h", "volume:a", "/tmp"),
        ]
        .map(|(time, host, tag, path)| {
            serde_json::json!({"id": "0".repeat(64), "time": time, "hostname": host, "tags": [tag, "entries:1"], "paths": [path]})
        });
        let own = parse(&serde_json::to_string(&listed).expect("JSON"), &request).expect("valid");
        let times = Vec::from_iter(own.iter().map(|snapshot| snapshot.at_ms));
        assert_eq!(times, [0, 1_709_251_199_123, 1_709_251_201_500]);
        assert_eq!(own[0].id.len(), 64);
    }

    #[test]
    fn restore_does_not_choose_between_the_snapshots_of_two_running_clusters() {
        let cases: [(&[u64], u64, bool); 7] = [
            (&[0, 0], 1, true),
            (&[0, 1, 1], 2, true),
            (&[0, 1, 0], 0, true),
            (&[0, 1], 0, false),
            (&[0, 1, 0], 1, false),
            (&[0, 1, 0], 2, false),
            (&[0, 1, 0, 1], 2, false),
        ];
        for (writers, reader, is_clear) in cases {
            let all = Vec::from_iter(writers.iter().map(|&origin| SnapshotSummary {
                origin,
                ..Default::default()
            }));
            let checked = check_one_history(&all, all.last().expect("a snapshot"), reader);
            assert_eq!(checked.is_ok(), is_clear, "{writers:?} for {reader}");
        }
    }

    proptest! {
        #[test]
        fn pruning_keeps_recent_snapshots_and_the_newest_complete_one(
            history in proptest::collection::btree_map(0..10 * MAX_SKEW_MS, any::<bool>(), 0..8),
            keep_ms in 0..5 * MAX_SKEW_MS,
            before_ms in 0..20 * MAX_SKEW_MS,
            now_ms in 0..20 * MAX_SKEW_MS,
        ) {
            let snapshot = |at_ms: &u64| SnapshotSummary { id: at_ms.to_string(), at_ms: *at_ms, ..Default::default() };
            let all = Vec::from_iter(history.keys().map(snapshot));
            if let Ok(found) = latest(&all, now_ms, |snapshot| Ok(history[&snapshot.at_ms])) {
                prop_assert_eq!(history.iter().rfind(|entry| *entry.1), Some((&found.at_ms, &true)));
                let ids = expired(&all, &found, keep_ms, before_ms, now_ms, |snapshot| Ok(history[&snapshot.at_ms])).expect("readable");
                for old in &all {
                    let successor = history.range(old.at_ms + 1..).find(|entry| *entry.1);
                    let is_due = successor.is_some_and(|(at_ms, _)| *at_ms + keep_ms < found.at_ms.min(now_ms));
                    prop_assert_eq!(ids.contains(&old.id.as_str()), is_due && old.at_ms < before_ms);
                }
            }
        }
    }
}
