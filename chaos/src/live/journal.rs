//! The journal records how to undo each fault before it is injected, so that what a killed run left broken can be repaired.
//!
//! A guard process does that as soon as the run has died. `cleanup` does it if the guard was killed too.

use std::collections::BTreeMap;
use std::fmt;
use std::fs;
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::Context as _;
use bulkhead_harness::namespace::NetworkNamespace;
use bulkhead_harness::{clock, descriptors, remove_cgroups, remove_claims, send_signal, system, tool};
use nix::sys::signal::Signal;
use nix::unistd::geteuid;
use serde::{Deserialize, Serialize};

use super::services::ServiceFaultUndo;
use super::{compose, links, temporary};

/// Returns the default directory for the undo logs that record injected faults. For root, a reboot clears
/// this directory, and also ends the faults.
pub(crate) fn default_journal_dir() -> PathBuf {
    if geteuid().is_root() {
        return "/run/bulkhead-chaos".into();
    }
    std::env::temp_dir().join(format!("bulkhead-chaos-{}", geteuid()))
}

/// The name prefix of test cluster directories. Cleanup refuses to remove a directory without this prefix.
pub(super) const PREFIX: &str = "bulkhead-chaos.";

/// An idempotent action that reverts a change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", tag = "undo")]
pub(super) enum UndoAction {
    /// Kills every process of the cluster in this directory, and removes the directory.
    Remove { directory: PathBuf },
    /// Like `Remove`, for a cluster of `bulkhead dev up`. The directory stays if the cluster cannot be removed.
    RemoveDevCluster { directory: PathBuf, cli_binary: PathBuf },
    /// Runs a command that reverts a change. If the command fails with a message that contains `unless`, the
    /// change counts as already reverted.
    Run {
        /// A description of the change that the command reverts.
        what: String,
        words: Vec<String>,
        unless: Option<String>,
    },
    /// Removes this tool's nftables rules from a container.
    Rules { container: String },
    /// Ends the faults of services through the API.
    Service { fault: ServiceFaultUndo },
    /// Restores a process to the state that it had before a fault. `started` is the process's start time,
    /// which guards against PID reuse.
    Process {
        pid: u32,
        started: u64,
        was: ProcessStateBeforeFault,
    },
}

/// The state of a process before a fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum ProcessStateBeforeFault {
    Running,
    /// The process had this open file limit.
    Opening(u64),
    /// The process's wall clock was not skewed.
    OnTime,
}

impl fmt::Display for UndoAction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Remove { directory } | Self::RemoveDevCluster { directory, .. } => {
                write!(f, "the cluster in {}", directory.display())
            }
            Self::Run { what, .. } => f.write_str(what),
            Self::Rules { container } => write!(f, "the network rules of container {container}"),
            Self::Service { .. } => f.write_str("the fault of a service"),
            Self::Process { pid, was, .. } => match was {
                ProcessStateBeforeFault::Running => write!(f, "the pause of process {pid}"),
                ProcessStateBeforeFault::Opening(_) => write!(f, "the open file limit of process {pid}"),
                ProcessStateBeforeFault::OnTime => write!(f, "the clock skew of process {pid}"),
            },
        }
    }
}

impl UndoAction {
    /// Creates an undo log entry that reverts a change by running a command.
    pub(super) fn run(what: impl Into<String>, words: &[&str], unless: Option<&str>) -> Self {
        Self::Run {
            what: what.into(),
            words: words.iter().map(|word| (*word).to_owned()).collect(),
            unless: unless.map(str::to_owned),
        }
    }

    /// Performs this undo action, which reverts the recorded change.
    pub(super) fn perform(&self) -> anyhow::Result<()> {
        match self {
            Self::Remove { directory } => remove(directory),
            Self::RemoveDevCluster {
                directory,
                cli_binary,
            } => temporary::stop(directory, cli_binary).and_then(|()| remove(directory)),
            Self::Run { words, unless, .. } => match tool::run(tool::command(words), "") {
                Err(error)
                    if unless
                        .as_ref()
                        .is_some_and(|text| error.to_string().contains(text)) =>
                {
                    Ok(())
                }
                done => done.map(drop),
            },
            Self::Rules { container } => match compose::pid_of(container)? {
                0 => Ok(()), // the network namespace is gone with the container
                pid => NetworkNamespace::of(pid)?.tool(links::NFT, &links::no_rules()),
            },
            Self::Service { fault } => fault.perform(),
            Self::Process { pid, started, was } => {
                let is_same_process = || system::started(*pid) == Some(*started);
                if !is_same_process() {
                    return Ok(());
                }
                let done = match was {
                    ProcessStateBeforeFault::Running => {
                        send_signal(*pid, Signal::SIGCONT);
                        Ok(())
                    }
                    ProcessStateBeforeFault::Opening(limit) => descriptors::limit(*pid, *limit),
                    ProcessStateBeforeFault::OnTime => clock::set(*pid, 0).map(drop),
                };
                // The process may have exited meanwhile.
                if is_same_process() { done } else { Ok(()) }
            }
        }
    }
}

/// Kills the processes that use a test cluster's directory, releases the cluster's cgroups and user id
/// ranges, and removes the directory.
fn remove(directory: &Path) -> anyhow::Result<()> {
    if !directory.is_dir() {
        return Ok(());
    }
    let name = directory.file_name().unwrap_or_default().to_string_lossy();
    let path = directory.display();
    anyhow::ensure!(
        name.starts_with(PREFIX),
        "{path} was not created by bulkhead-chaos"
    );
    for pid in system::trees(system::processes_with_path(directory).chain(system::supervisors(directory))) {
        send_signal(pid, Signal::SIGKILL);
    }
    // The directory contains clusters, which contain node directories.
    for cluster in fs::read_dir(directory)?.flatten() {
        for node in fs::read_dir(cluster.path()).into_iter().flatten().flatten() {
            remove_cgroups(&node.path());
        }
    }
    remove_claims(directory);
    fs::remove_dir_all(directory).with_context(|| format!("could not remove {path}"))
}

/// One JSON line of a journal, the undo log of a fault injection run.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
enum UndoJournalEntry {
    /// The PID and start time of the process that writes this undo log.
    Driver { pid: u32, started: u64 },
    /// This tool is about to change the system, and `undo` reverts that change.
    Before { number: usize, undo: UndoAction },
    /// The change in the undo log entry with this number was reverted.
    Undone { number: usize },
}

/// The undo log of one fault injection run. Its file is removed once all recorded changes are reverted.
#[derive(Debug)]
pub(super) struct FaultUndoJournal {
    path: PathBuf,
    file: fs::File,
    open: Vec<Option<UndoAction>>,
    /// The process that runs [`guard_journal`]. Only this process can write to its stdin.
    guard: Option<Child>,
}

impl FaultUndoJournal {
    /// Creates an empty undo log in `directory`, and starts the process that reverts its changes if this one dies.
    pub(super) fn begin_guarded(directory: &Path) -> anyhow::Result<Self> {
        let mut journal = Self::begin(directory)?;
        let mut command = Command::new(std::env::current_exe()?);
        // In its own process group, it survives the signals of the terminal.
        command.args(["guard", "--"]).arg(&journal.path).process_group(0);
        command
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        journal.guard = Some(
            command
                .spawn()
                .context("could not start the guard of the undo log")?,
        );
        Ok(journal)
    }

    /// Creates an empty undo log in `directory`.
    fn begin(directory: &Path) -> anyhow::Result<Self> {
        let created = fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(directory);
        created.with_context(|| format!("cannot create the journal directory {}", directory.display()))?;
        ensure_private_dir(directory)?;
        let pid = std::process::id();
        let started =
            system::started(pid).context("could not read the start time of this process from /proc")?;
        // PIDs are reused, so include the start time to avoid a clash with another driver's journal.
        let path = directory.join(format!("{pid}-{started}.jsonl"));
        let file = fs::File::options()
            .create_new(true)
            .write(true)
            .mode(0o600)
            .open(&path)
            .with_context(|| format!("could not create {}", path.display()))?;
        let mut journal = Self {
            path,
            file,
            open: Vec::new(),
            guard: None,
        };
        journal.write(&UndoJournalEntry::Driver { pid, started })?;
        Ok(journal)
    }

    fn write(&mut self, line: &UndoJournalEntry) -> anyhow::Result<()> {
        let text = serde_json::to_string(line)? + "\n";
        let written = self
            .file
            .write_all(text.as_bytes())
            .and_then(|()| self.file.sync_data());
        written.with_context(|| format!("could not write {}", self.path.display()))
    }

    /// Records how to revert a change that is about to be made. Returns the entry's number.
    pub(super) fn record(&mut self, undo: UndoAction) -> anyhow::Result<usize> {
        let number = self.open.len();
        self.write(&UndoJournalEntry::Before {
            number,
            undo: undo.clone(),
        })?;
        self.open.push(Some(undo));
        Ok(number)
    }

    /// Reverts the change with this number.
    pub(super) fn undo(&mut self, number: usize) -> anyhow::Result<()> {
        if let Some(Some(undo)) = self.open.get(number) {
            undo.perform()?; // a failed revert stays in the journal
            self.mark_reverted(number)?;
        }
        Ok(())
    }

    /// Records that a change has been reverted.
    pub(super) fn mark_reverted(&mut self, number: usize) -> anyhow::Result<()> {
        if self.open.get_mut(number).and_then(Option::take).is_some() {
            self.write(&UndoJournalEntry::Undone { number })?;
        }
        Ok(())
    }

    /// Reverts all remaining changes in the undo log, newest first, and removes the log. If a change cannot
    /// be reverted, its entry is kept and the other changes are still reverted.
    pub(super) fn end(mut self) -> anyhow::Result<()> {
        let mut first = Ok(());
        for number in (0..self.open.len()).rev() {
            first = first.and(self.undo(number));
        }
        if let Some(guard) = &mut self.guard {
            let _stopped = guard.kill().and_then(|()| guard.wait()); // otherwise it repeats the remaining entries
        }
        first?;
        fs::remove_file(&self.path).with_context(|| format!("could not remove {}", self.path.display()))
    }
}

/// Checks that only the current user can write to the undo log directory. This matters because the commands
/// in an undo log run as root.
fn ensure_private_dir(directory: &Path) -> anyhow::Result<()> {
    let found =
        fs::symlink_metadata(directory).with_context(|| format!("could not read {}", directory.display()))?;
    anyhow::ensure!(
        found.is_dir() && found.uid() == geteuid().as_raw() && found.mode() & 0o022 == 0,
        "{} must be a directory that only the current user can write to: choose another with --state",
        directory.display()
    );
    Ok(())
}

/// Reverts the changes in the undo logs of fault injection runs that died, and prints one line for each change.
///
/// # Errors
/// Fails if the directory or a journal cannot be read, or if a change cannot be reverted. That journal is
/// then kept.
pub(crate) fn clean_up(directory: &Path, out: &mut impl io::Write) -> anyhow::Result<()> {
    let shown = directory.display();
    let entries = match fs::read_dir(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            return Ok(writeln!(out, "nothing to clean up: {shown} does not exist")?);
        }
        entries => entries.with_context(|| format!("could not read {shown}"))?,
    };
    ensure_private_dir(directory)?;
    let (mut failed, mut cleaned) = (0, 0);
    for path in entries.flatten().map(|entry| entry.path()) {
        if path.extension().is_none_or(|extension| extension != "jsonl") {
            continue;
        }
        let shown = path.display();
        let Some((_lock, text)) = lock_and_read(&path)? else {
            continue;
        };
        let (driver, undos) = parse_journal(&text);
        if let Some((pid, started)) = driver
            && system::started(pid) == Some(started)
        {
            let why = "is still running and will clean up itself";
            writeln!(out, "{shown}: process {pid} {why}")?;
            continue;
        }
        if revert_and_remove(&path, &undos, out)? {
            cleaned += 1;
        } else {
            failed += 1;
        }
    }
    writeln!(out, "{cleaned} journals done")?;
    anyhow::ensure!(
        failed == 0,
        "{failed} journals still have entries: fix the errors above manually and run this command again"
    );
    Ok(())
}

/// Waits until stdin closes, which shows that the run has died, and reverts the changes in its undo log.
///
/// # Errors
/// Fails if the undo log cannot be read, or if a change cannot be reverted. The log is then kept for `cleanup`.
pub(crate) fn guard_journal(path: &Path) -> anyhow::Result<()> {
    io::copy(&mut io::stdin(), &mut io::sink())?;
    if let Some((_lock, text)) = lock_and_read(path)? {
        let (_, undos) = parse_journal(&text);
        let is_reverted = revert_and_remove(path, &undos, &mut io::sink())?;
        anyhow::ensure!(is_reverted, "some changes could not be reverted");
    }
    Ok(())
}

/// Waits until no other process is reverting an undo log. Returns the locked file and its text, or `None` if it is gone.
fn lock_and_read(path: &Path) -> anyhow::Result<Option<(fs::File, String)>> {
    let read = fs::File::open(path).and_then(|file| {
        file.lock()?;
        Ok((file, fs::read_to_string(path)?))
    });
    match read {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        read => read
            .map(Some)
            .with_context(|| format!("could not read {}", path.display())),
    }
}

/// Performs `undos`, newest first, and prints one line for each. If all succeed, removes their undo log and returns true.
fn revert_and_remove(path: &Path, undos: &[UndoAction], out: &mut impl io::Write) -> anyhow::Result<bool> {
    let mut is_reverted = true;
    for undo in undos.iter().rev() {
        match undo.perform() {
            Ok(()) => writeln!(out, "reverted: {undo}")?,
            Err(error) => {
                is_reverted = false;
                writeln!(out, "could not revert {undo}: {error:#}")?;
            }
        }
    }
    if is_reverted {
        fs::remove_file(path).with_context(|| format!("could not remove {}", path.display()))?;
    }
    Ok(is_reverted)
}

/// Parses an undo log. Returns the PID and start time of the process that wrote it, and the entries that are
/// not reverted yet. A truncated last line is ignored, because its change was never made.
fn parse_journal(text: &str) -> (Option<(u32, u64)>, Vec<UndoAction>) {
    let mut driver = None;
    let mut open = BTreeMap::new();
    for line in text.lines().filter_map(|line| serde_json::from_str(line).ok()) {
        match line {
            UndoJournalEntry::Driver { pid, started } => driver = Some((pid, started)),
            UndoJournalEntry::Before { number, undo } => drop(open.insert(number, undo)),
            UndoJournalEntry::Undone { number } => drop(open.remove(&number)),
        }
    }
    (driver, open.into_values().collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn temp_cluster() -> (tempfile::TempDir, PathBuf) {
        let directory = tempfile::tempdir().expect("create a temporary directory");
        let cluster = directory.path().join("bulkhead-chaos.x");
        fs::create_dir_all(cluster.join("worker-1")).expect("create the path");
        (directory, cluster)
    }

    #[test]
    fn cleanup_reverts_each_change_left_by_a_killed_fault_injector_exactly_once() {
        let (directory, cluster) = temp_cluster();
        let state = directory.path().join("state");
        let mut journal = FaultUndoJournal::begin(&state).expect("a journal");
        let done = journal
            .record(UndoAction::Remove {
                directory: directory.path().join("never"),
            })
            .expect("written");
        journal.mark_reverted(done).expect("written");
        journal
            .record(UndoAction::Remove {
                directory: cluster.clone(),
            })
            .expect("written");
        // Simulate a killed driver whose PID has been reused.
        let text = fs::read_to_string(&journal.path).expect("the file exists");
        let start_time_field = format!(
            "\"started\":{}",
            system::started(std::process::id()).expect("runs")
        );
        assert!(text.contains(&start_time_field), "{text}");
        let mut out = Vec::new();
        clean_up(&state, &mut out).expect("skipped");
        assert!(String::from_utf8_lossy(&out).contains("still running") && cluster.is_dir());
        fs::write(
            &journal.path,
            text.replace(&start_time_field, "\"started\":1") + "{\"before\":{\"num",
        )
        .expect("written");
        clean_up(&state, &mut out).expect("cleaned");
        assert!(!cluster.exists() && !journal.path.exists());
        let out = String::from_utf8_lossy(&out).into_owned();
        assert_eq!(out.matches("reverted").count(), 1, "{out}");
    }

    #[test]
    fn fault_injector_reverts_every_recorded_change_when_it_shuts_down() {
        let (directory, cluster) = temp_cluster();
        let mut journal = FaultUndoJournal::begin(&directory.path().join("state")).expect("a journal");
        journal
            .record(UndoAction::Remove {
                directory: cluster.clone(),
            })
            .expect("written");
        let path = journal.path.clone();
        journal.end().expect("ended");
        assert!(!cluster.exists() && !path.exists());
    }

    #[test]
    fn fault_that_cannot_be_reverted_stays_in_the_undo_log_while_others_are_reverted() {
        let (directory, cluster) = temp_cluster();
        let others = directory.path().join("others");
        fs::create_dir(&others).expect("create the path");
        let mut journal = FaultUndoJournal::begin(&directory.path().join("state")).expect("a journal");
        for directory in [&cluster, &others] {
            journal
                .record(UndoAction::Remove {
                    directory: directory.clone(),
                })
                .expect("written");
        }
        let path = journal.path.clone();
        let error = journal
            .end()
            .expect_err("one directory was not created by the harness");
        assert!(
            error.to_string().contains("was not created by bulkhead-chaos"),
            "{error}"
        );
        assert!(!cluster.exists() && others.is_dir());
        let (_, open) = parse_journal(&fs::read_to_string(path).expect("kept"));
        assert_eq!(open, [UndoAction::Remove { directory: others }]);
    }

    #[test]
    fn cleanup_fails_while_a_service_fault_that_it_cannot_end_lasts() {
        for (seconds, has_expired) in [(600, false), (0, true)] {
            let directory = tempfile::tempdir().expect("create a temporary directory");
            let state = directory.path().join("state");
            let lasts = std::time::Duration::from_secs(seconds);
            let fault = ServiceFaultUndo::new(directory.path().join("gone"), Vec::new(), lasts)
                .expect("a valid time");
            let mut journal = FaultUndoJournal::begin(&state).expect("a journal");
            journal.record(UndoAction::Service { fault }).expect("written");
            // Without its first line, the journal belongs to no running process.
            let text = fs::read_to_string(&journal.path).expect("the file exists");
            fs::write(&journal.path, text.split_once('\n').expect("two lines").1).expect("written");
            let mut out = Vec::new();
            assert_eq!(clean_up(&state, &mut out).is_ok(), has_expired);
            let out = String::from_utf8_lossy(&out);
            assert_eq!(out.contains("may last until"), !has_expired, "{out}");
            assert_eq!(journal.path.exists(), !has_expired);
        }
    }

    #[test]
    fn fault_injector_rejects_a_world_writable_directory_for_its_undo_log() {
        let directory = tempfile::tempdir().expect("create a temporary directory");
        let state = directory.path().join("state");
        fs::create_dir(&state).expect("create the path");
        fs::set_permissions(&state, std::os::unix::fs::PermissionsExt::from_mode(0o777))
            .expect("set the permissions");
        assert!(FaultUndoJournal::begin(&state).is_err());
        assert!(clean_up(&state, &mut Vec::new()).is_err());
        let link = directory.path().join("link");
        std::os::unix::fs::symlink("/", &link).expect("create the path");
        assert!(clean_up(&link, &mut Vec::new()).is_err());
    }

    #[test]
    fn reverting_a_pause_fault_resumes_the_stopped_process() {
        let mut child = std::process::Command::new("sleep")
            .arg("60")
            .spawn()
            .expect("a process");
        let pid = child.id();
        send_signal(pid, Signal::SIGSTOP);
        let state = || fs::read_to_string(format!("/proc/{pid}/stat")).expect("runs");
        while !state().contains(") T ") {}
        let started = system::started(pid).expect("runs");
        let undo = |started| UndoAction::Process {
            pid,
            started,
            was: ProcessStateBeforeFault::Running,
        };
        undo(started + 1).perform().expect("a reused PID is ignored");
        assert!(state().contains(") T "));
        undo(started).perform().expect("resume the process");
        while state().contains(") T ") {}
        child.kill().expect("ended");
        child.wait().expect("ended");
    }
}
