//! The errors of a backup job's task. restic 0.14 has one exit code for nearly all failures, so they are recognized by their text.

use std::io;

/// How the REST and S3 backends say that a repository has no configuration.
const MISSING_TEXTS: [&str; 3] = [
    "<config/> does not exist",
    "specified key does not exist",
    "specified bucket does not exist",
];
/// What `restic check` says about intact packs, such as those of an interrupted backup or prune.
const HARMLESS_PACK_TEXTS: [&str; 3] = [
    "not referenced in any index",
    "contained in several indexes",
    "contains a mix of tree and data blobs",
];
const LOST_LOCK_TEXT: &str = "unable to refresh lock";
const CHECK_CREDENTIALS: &str = "check the credentials in the job's secret, and their permissions";
const CHECK_ADDRESS: &str = "check the repository's address, and that this node can reach it";
/// Lowercase parts of restic's errors, and what to do about them.
const HINTS: [(&str, &str); 12] = [
    (
        "index is not complete",
        "an older snapshot has lost data; remove it with `restic forget`, or wait until it expires",
    ),
    (
        "wrong password",
        "set RESTIC_PASSWORD in the job's secret to the password with which the repository was created",
    ),
    (
        "already locked",
        "the lock of a process that has crashed expires after 30 minutes",
    ),
    (
        "x509:",
        "if the server has a private CA, add that CA's certificate to the job's secret",
    ),
    (
        "no space left",
        "the volume or its node is too small, or the job's memory limit, which bounds /tmp and /cache",
    ),
    ("access denied", CHECK_CREDENTIALS),
    ("access key", CHECK_CREDENTIALS),
    ("signature", CHECK_CREDENTIALS),
    ("unauthorized", CHECK_CREDENTIALS),
    ("forbidden", CHECK_CREDENTIALS),
    ("dial tcp", CHECK_ADDRESS),
    (
        LOST_LOCK_TEXT,
        "the job's credentials must be able to create and delete files under locks/",
    ),
];

/// The reason why an action has failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum BackupError {
    #[error("the repository does not exist; check its address, or run the first backup, which creates it")]
    NoRepository,
    #[error("the repository has no complete snapshot of this job; check its address and the volume's name")]
    NoSnapshot,
    #[error("the repository has no such snapshot of this job; `bulkhead backup ls` lists them")]
    UnknownSnapshot,
    #[error("snapshot {0} lacks files that its source had; use another one")]
    Incomplete(String),
    #[error(
        "snapshot {0} is dated in the future; correct the nodes' clocks, or remove it with `restic forget`"
    )]
    FutureSnapshot(String),
    #[error("a snapshot is unreadable ({0}); run `restic check`, or select another snapshot by its id")]
    UnreadableSnapshot(String),
    #[error(
        "a recovered cluster and its original have both written to the repository, last the snapshots {0} and {1}; shut one \
         cluster down, and choose with --snapshot"
    )]
    TwoHistories(String, String),
    #[error(
        "the repository has lost data, or its server has failed to list it ({0}); unless the job's log shows the latter, run \
         `restic rebuild-index` and back up again"
    )]
    LostData(String),
    #[error("could not read the volume: {0}")]
    UnreadableSource(String),
    #[error(
        "the target of a symlink is not UTF-8, and this restic would change it; install restic 0.16.1 or newer in /usr/local/bin"
    )]
    BinaryLink,
    #[error("a snapshot can be restored only into an empty volume")]
    NotEmpty,
    #[error(
        "the server has not removed the old snapshots; pruning needs credentials that may delete, in `prune_secret`"
    )]
    NotRemoved,
    #[error("the cluster's backup did not arrive completely: {0}")]
    CutStream(io::Error),
    #[error("no data was transferred for {0} s; {CHECK_ADDRESS}")]
    Stalled(u64),
    #[error("the task was stopped")]
    Stopped,
    #[error("restic: {}; {}", .0, hint(.0))]
    Restic(String),
    #[error("restic's output is invalid: {0}")]
    Output(#[from] serde_json::Error),
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl BackupError {
    /// Returns the error for a line on restic's stderr after which `command` must not continue, although restic would.
    pub(super) fn of_warning(command: &str, line: &str) -> Option<Self> {
        let is_skipped = line.starts_with("Ignoring ") || line.starts_with("could not load snapshot");
        match command {
            "backup" if line.starts_with(r#"{"message_type":"error""#) => {
                Some(Self::UnreadableSource(line.to_owned()))
            }
            "snapshots" | "stats" if line.contains("no matching ID") => Some(Self::UnknownSnapshot),
            // An older snapshot would pass for the latest.
            "snapshots" | "stats" if is_skipped => Some(Self::UnreadableSnapshot(line.to_owned())),
            "check"
                if line.starts_with("pack ")
                    && !HARMLESS_PACK_TEXTS.iter().any(|text| line.contains(text)) =>
            {
                Some(Self::LostData(line.to_owned()))
            }
            "stats" if line.starts_with("blob ") => Some(Self::LostData(line.to_owned())),
            // restic 0.14 would outlive its lock, and a prune could then delete the data of a running backup.
            _ if line.starts_with(LOST_LOCK_TEXT) => Some(Self::Restic(line.to_owned())),
            _ => None,
        }
    }

    /// Returns the error that the last `lines` on the stderr of a failed command describe.
    pub(super) fn of_output(lines: &[String]) -> Option<Self> {
        // The count at the end of a restore names no cause.
        let causes = || lines.iter().rev().filter(|line| !line.contains("There were "));
        let fatal = causes().find(|line| line.contains("Fatal: ") || line.contains("already locked"));
        let line = fatal.or_else(|| causes().next())?;
        if line.contains("unable to open config file") && MISSING_TEXTS.iter().any(|text| line.contains(text))
        {
            return Some(Self::NoRepository);
        }
        let cause = line.rsplit("Fatal: ").next().unwrap_or_default();
        // With `--json`, newer versions put the message into an object.
        let cause = cause
            .split("\\n")
            .next()
            .unwrap_or_default()
            .trim_end_matches("\"}");
        Some(Self::Restic(cause.to_owned()))
    }
}

fn hint(message: &str) -> &'static str {
    let message = message.to_ascii_lowercase();
    let known = HINTS.into_iter().find(|(text, _)| message.contains(text));
    known.map_or("see the job's log", |(_, hint)| hint)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repository_counts_as_missing_only_if_its_server_says_so() {
        for (cause, expected) in [
            ("<config/> does not exist", "the repository does not exist"),
            (
                "Stat: The specified key does not exist.",
                "the repository does not exist",
            ),
            (
                "Stat: The AWS Access Key Id you provided does not exist in our records.",
                CHECK_CREDENTIALS,
            ),
            ("unexpected HTTP response (503): 503 Service Unavailable", "(503)"),
            (
                "dial tcp 192.0.2.1:80: connect: connection refused",
                CHECK_ADDRESS,
            ),
        ] {
            let lines = [
                format!("Fatal: unable to open config file: {cause}"),
                "Is there a repository at the following location?".to_owned(),
            ];
            let message = BackupError::of_output(&lines).expect("an error").to_string();
            assert!(message.contains(expected), "{message}");
        }
    }

    #[test]
    fn lost_lock_or_skipped_data_ends_a_command_but_a_retry_does_not() {
        for (command, line, ends) in [
            ("check", "pack 16280c9b: does not exist", true),
            (
                "check",
                "pack 16280c9b: unexpected file size: got 10, expected 747475",
                true,
            ),
            ("check", "pack 16280c9b: not referenced in any index", false),
            (
                "check",
                "pack 16280c9b contained in several indexes: {4e1c2b7a 9f03d5c1}",
                false,
            ),
            ("stats", "blob <data/7b12c166> not found", true),
            ("prune", "unable to refresh lock: client.Do: EOF", true),
            (
                "backup",
                r#"{"message_type":"error","error":{"Op":"read","Path":"/data/a","Err":5}}"#,
                true,
            ),
            (
                "backup",
                "Save(<data/9b8a8664b7>) returned error, retrying after 552ms: EOF",
                false,
            ),
            (
                "snapshots",
                "could not load snapshot 2c79ce6b: invalid data returned",
                true,
            ),
            (
                "snapshots",
                r#"Ignoring "7c2d8b8a": failed to load snapshot 7c2d8b8a"#,
                true,
            ),
        ] {
            assert_eq!(BackupError::of_warning(command, line).is_some(), ends, "{line}");
        }
    }
}
