//! Follows the steps of a join, and turns them into progress lines and a result.

use bulkhead_client::connection::ApiConnection;
use bulkhead_client::error::from_status;
use bulkhead_proto::wire::{JoinProgress, JoinRequest, StepState};

use crate::error::{CliError, Code};
use crate::output::text;

/// Makes a daemon join a cluster, shows each step, and returns the new node's ID.
pub(crate) async fn join_with_progress(
    daemon: &ApiConnection,
    request: JoinRequest,
    mut show: impl FnMut(&JoinProgress, &str),
) -> Result<String, CliError> {
    let to_error = |status| from_status(&status, "join");
    let mut stream = daemon.local().join(request).await.map_err(to_error)?.into_inner();
    let mut checklist = JoinProgressState::default();
    loop {
        let step = tokio::select! {
            biased;
            _ = tokio::signal::ctrl_c() => {
                let help = "run 'bulkhead health --socket' to check whether the daemon has joined";
                return Err(CliError::new(Code::Interrupted, "join", "the command was interrupted, but the daemon continues to join the cluster in the \
                     background", help));
            }
            step = stream.message() => step.map_err(to_error)?,
        };
        let Some(step) = step else { break };
        checklist.record(&step, &mut show);
    }
    checklist.into_result()
}

/// The state of a join, accumulated from its progress updates.
#[derive(Debug, Default)]
pub(crate) struct JoinProgressState {
    failed: Option<JoinProgress>,
    is_waiting: bool,
    node: Vec<u8>,
}

impl JoinProgressState {
    /// Records one step of a join, and passes the step's progress line to `show`.
    pub(crate) fn record(&mut self, step: &JoinProgress, show: &mut impl FnMut(&JoinProgress, &str)) {
        let detail = match step.detail.as_str() {
            "" => String::new(),
            detail => format!(" ({detail})"),
        };
        let line = match step.state() {
            StepState::Unspecified => return,
            StepState::Started => "...".to_owned(),
            StepState::Done => format!("ok{detail}"),
            StepState::Failed => format!("FAILED{detail}"),
            StepState::Waiting => format!("waiting {}", step.detail),
        };
        show(step, &line);
        self.is_waiting = step.state() == StepState::Waiting;
        if step.state() == StepState::Failed {
            self.failed = Some(step.clone());
        }
        if step.state() == StepState::Done && !step.node_id.is_empty() {
            self.node.clone_from(&step.node_id);
            self.failed = None;
        }
    }

    /// Returns the ID of the node that joined, or the last error of the join. An error at one manager address
    /// is ignored if the same step then succeeded at another address.
    pub(crate) fn into_result(self) -> Result<String, CliError> {
        if !self.node.is_empty() {
            return Ok(text::id(&self.node));
        }
        if self.is_waiting {
            let help = "restart the daemon, and it will continue to wait for approval; check with \
                'bulkhead health --socket'";
            let reason = "the daemon exited while waiting for approval";
            let subject = "join, step 'approval'";
            return Err(CliError::new(Code::JoinFailed, subject, reason, help));
        }
        let failed = self.failed.unwrap_or_default();
        let subject = match failed.step.as_str() {
            "" => "join".to_owned(),
            step => format!("join, step '{step}'"),
        };
        let code = Code::parse(&failed.code).unwrap_or(Code::JoinFailed);
        let reason = text::or(&failed.detail, "the daemon aborted the join");
        let help = text::or(&failed.hint, "see the daemon's log for details");
        Err(CliError::new(code, subject, reason, help))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::output::{ProgressDisplay, ProgressKind};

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
        let mut progress = ProgressDisplay::new(ProgressKind::Plain, false, &mut out);
        let mut checklist = JoinProgressState::default();
        for step in steps {
            checklist.record(step, &mut |step: &JoinProgress, line: &str| {
                progress.set(&step.step, line)
            });
        }
        let end = checklist.into_result().map_err(|e| e.code());
        (String::from_utf8(out).expect("text"), end)
    }

    #[test]
    fn join_fails_unless_its_last_step_is_done() {
        let last = |state| step("stream", state, "", &[0; 16]);
        assert_eq!(joined(&[last(StepState::Started)]).1, Err(Code::JoinFailed));
        assert!(
            joined(&[last(StepState::Started), last(StepState::Failed)])
                .1
                .is_err()
        );
        assert!(
            joined(&[last(StepState::Started), last(StepState::Done)])
                .1
                .is_ok()
        );
    }

    #[test]
    fn each_join_progress_step_is_printed_as_a_line() {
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
}
