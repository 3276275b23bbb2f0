//! `cluster join`: joins a cluster, and prints each step as a line of a checklist.

use std::path::{Path, PathBuf};
use std::str::FromStr as _;

use bulkhead_identity::enrollment::join_token::JoinToken;
use bulkhead_proto::limits;
use bulkhead_proto::wire::{JoinProgress, JoinRequest, Role, StepState};
use clap::Args;
use zeroize::Zeroizing;

use crate::app::App;
use crate::args::input::{self, CHECK_PATH_HINT};
use crate::client::connection::Connection;
use crate::commands::health;
use crate::error::{CliError, CliResultExt as _, Code, from_status};
use crate::output::text;

/// The prefix of a failed step's line.
pub(crate) const FAILED: &str = "FAILED";
/// The prefix of the line of a step that waits for an operator.
pub(crate) const WAITING: &str = "waiting";

/// The arguments that every node or operator needs to join.
#[derive(Debug, Args)]
pub(crate) struct JoinTokenArgs {
    /// File that contains the join token, or '-' for stdin. Passing the token itself on the command line
    /// works with a warning, because other users can read it there
    #[arg(long, value_name = "FILE")]
    pub(crate) token_file: PathBuf,
    /// Addresses of the cluster's managers, as HOST:PORT [default: the addresses in the join token]
    #[arg(value_name = "ADDRESS", value_parser = super::parse_advertise_address)]
    pub(crate) addresses: Vec<String>,
}

/// Flags of `cluster join`.
#[derive(Debug, Args)]
pub(crate) struct ClusterJoinArgs {
    #[command(flatten)]
    admission: JoinTokenArgs,
    #[command(flatten)]
    manager: super::Addresses,
    /// Name of this node [default: the host name]
    #[arg(long)]
    name: Option<String>,
}

pub(super) async fn run(options: ClusterJoinArgs, app: &mut App<'_>) -> Result<(), CliError> {
    let join_token = read_join_token(&options.admission.token_file)?;
    let daemon = app.connect_daemon()?;
    let before = health::status(&mut daemon.local()).await?;
    let (listen, advertise) = match before.role() {
        Role::Manager | Role::Standby => options.manager.resolve()?,
        Role::Worker | Role::Operator | Role::Unspecified => (String::new(), String::new()),
    };
    let request = JoinRequest {
        join_token: join_token.to_string(),
        addresses: options.admission.addresses,
        listen,
        advertise,
        name: options.name.unwrap_or_default(),
        require_name: false,
    };
    let mut progress = app.progress();
    let node = join_with_progress(&daemon, request, |step, line| progress.set(step, line)).await?;
    app.print(&format!("{node}\n"))
}

/// Makes a daemon join a cluster, shows each step, and returns the new node's ID.
pub(crate) async fn join_with_progress(
    daemon: &Connection,
    request: JoinRequest,
    mut show: impl FnMut(&str, &str),
) -> Result<String, CliError> {
    let to_error = |status| from_status(&status, "cluster join");
    let mut stream = daemon.local().join(request).await.map_err(to_error)?.into_inner();
    let mut checklist = JoinChecklist::default();
    loop {
        let step = tokio::select! {
            biased;
            _ = tokio::signal::ctrl_c() => {
                let help = "run 'bulkhead health --socket' to check whether the daemon has joined";
                return Err(CliError::new(Code::Interrupted, "cluster join", "interrupted; the daemon continues to join", help));
            }
            step = stream.message() => step.map_err(to_error)?,
        };
        let Some(step) = step else { break };
        checklist.record(&step, &mut show);
    }
    checklist.into_result()
}

/// Reads a join token from a file or stdin, and validates its format before anything is sent.
pub(crate) fn read_join_token(path: &Path) -> Result<Zeroizing<String>, CliError> {
    let input = input::read(path, limits::MAX_JOIN_TOKEN_BYTES, CHECK_PATH_HINT)?;
    let text = input.text().trim();
    let help = "copy the complete token from the output of 'bulkhead cluster join-token create'";
    // A token on the command line also arrives as `-`.
    let location = if path == Path::new("-") {
        "join token"
    } else {
        &input.source
    };
    JoinToken::from_str(text).or_cli_error(Code::BadJoinToken, location, help)?;
    Ok(Zeroizing::new(text.to_owned()))
}

/// The state of a join, accumulated from its progress updates.
#[derive(Debug, Default)]
pub(crate) struct JoinChecklist {
    failed: Option<JoinProgress>,
    is_waiting: bool,
    node: Vec<u8>,
}

impl JoinChecklist {
    /// Records a step and shows its line.
    pub(crate) fn record(&mut self, step: &JoinProgress, show: &mut impl FnMut(&str, &str)) {
        let detail = match step.detail.as_str() {
            "" => String::new(),
            detail => format!(" ({detail})"),
        };
        let line = match step.state() {
            StepState::Unspecified => return,
            StepState::Started => "...".to_owned(),
            StepState::Done => format!("ok{detail}"),
            StepState::Failed => format!("{FAILED}{detail}"),
            StepState::Waiting => format!("{WAITING} {}", step.detail),
        };
        show(&step.step, &line);
        self.is_waiting = step.state() == StepState::Waiting;
        if step.state() == StepState::Failed {
            self.failed = Some(step.clone());
        }
        if !step.node_id.is_empty() {
            self.node.clone_from(&step.node_id);
            self.failed = None;
        }
    }

    /// Returns the ID of the node that joined, or the last failure. A step that failed at one address and
    /// succeeded at the next is not a failure.
    pub(crate) fn into_result(self) -> Result<String, CliError> {
        if !self.node.is_empty() {
            return Ok(text::id(&self.node));
        }
        if self.is_waiting {
            let help = "it resumes waiting automatically when it is restarted; check with 'bulkhead health --socket'";
            let reason = "the daemon exited while waiting for approval";
            let place = "cluster join, step 'approval'";
            return Err(CliError::new(Code::JoinFailed, place, reason, help));
        }
        let failed = self.failed.unwrap_or_default();
        let place = match failed.step.as_str() {
            "" => "cluster join".to_owned(),
            step => format!("cluster join, step '{step}'"),
        };
        let code = Code::parse(&failed.code).unwrap_or(Code::JoinFailed);
        let reason = text::or(&failed.detail, "the daemon aborted the join");
        let help = text::or(&failed.hint, "see the daemon's log for details");
        Err(CliError::new(code, place, reason, help))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::output::{Progress, ProgressKind};

    fn step(step: &str, state: StepState, detail: &str, node: &[u8]) -> JoinProgress {
        JoinProgress {
            step: step.into(),
            state: state.into(),
            detail: detail.into(),
            hint: "create a new join token".into(),
            node_id: node.to_vec(),
            code: match state {
                StepState::Failed => Code::JoinTokenExpired.as_str().into(),
                _ => String::new(),
            },
        }
    }

    fn joined(steps: &[JoinProgress]) -> (String, Result<String, Code>) {
        let mut out = Vec::new();
        let mut progress = Progress::new(ProgressKind::Plain, false, &mut out);
        let mut checklist = JoinChecklist::default();
        for step in steps {
            checklist.record(step, &mut |step: &str, line: &str| progress.set(step, line));
        }
        let end = checklist.into_result().map_err(|e| e.code());
        (String::from_utf8(out).expect("text"), end)
    }

    #[test]
    fn each_step_is_printed_as_a_line() {
        use StepState::{Done, Failed, Started};
        let (text, end) = joined(&[
            step("tcp", Started, "", &[]),
            step("tcp", Done, "2 ms", &[]),
            step("token", Failed, "it expired", &[]),
        ]);
        assert_eq!(text, "tcp: ...\ntcp: ok (2 ms)\ntoken: FAILED (it expired)\n");
        assert_eq!(end, Err(Code::JoinTokenExpired), "the error has the step's code");
        let (_, end) = joined(&[
            step("tcp", Failed, "refused", &[]),
            step("stream", Done, "", &[0; 16]),
        ]);
        assert_eq!(end, Ok("a".repeat(26)));
        let (text, end) = joined(&[step(
            "approval",
            StepState::Waiting,
            "for 'bulkhead node approve n'",
            &[],
        )]);
        assert_eq!(text, "approval: waiting for 'bulkhead node approve n'\n");
        assert_eq!(end, Err(Code::JoinFailed));
        assert_eq!(
            joined(&[]).1,
            Err(Code::JoinFailed),
            "a stream that closes early is a failure"
        );
    }

    #[test]
    fn invalid_join_token_is_rejected_locally() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let path = directory.path().join("t");
        std::fs::write(&path, "BULKHEAD-1-hunter2").expect("writable");
        let error = read_join_token(&path).expect_err("too short");
        assert_eq!(error.code(), Code::BadJoinToken);
        assert!(
            !error.to_string().contains("hunter2"),
            "a mistyped token is still mostly secret"
        );
        std::fs::write(&path, vec![b'x'; 4096]).expect("writable");
        assert!(read_join_token(&path).is_err());
        assert_eq!(
            read_join_token(Path::new("/nonexistent"))
                .expect_err("absent")
                .code(),
            Code::Unreadable
        );
    }
}
