//! Passes an administrator's request for the logs, the checks or a reboot of a node to the `bulkhead-init` of that node.
//!
//! The audit log has a record of the request before the node receives it. The output comes from the node, and is untrusted.

use bulkhead_proto::text::is_alphanumeric_or;
use bulkhead_proto::wire::node_operation::Operation;
use bulkhead_proto::wire::{AuditAction, Node, NodeOperation, OperateNodeRequest, RelayNodeOperationRequest};
use bulkhead_proto::{Code, NodeId, RequestId};
use bulkhead_raft::state::State;
use futures::{FutureExt as _, StreamExt as _};
use tonic::Status;

use crate::api::control::change::request_id;
use crate::api::control::object::{StateObject as _, find};
use crate::api::control::{ControlService, check};
use crate::auth::authz::Principal;
use crate::context::ManagerContext;
use crate::status_error::failed_precondition;
use crate::workers::execs::ExecOutputStream;
use crate::workers::routing::{ServingManager, serving_manager};

/// Maximum number of log sources in a request.
const MAX_SOURCES: usize = 8;
/// Maximum length of the name of a log source.
const MAX_SOURCE_CHARS: usize = 64;

impl ControlService {
    /// Audits an operation, and runs it through the manager that can reach the node.
    pub(crate) async fn run_node_operation(
        &self,
        caller: &Principal,
        request: OperateNodeRequest,
    ) -> Result<ExecOutputStream, Status> {
        let id = request_id(&request.request_id)?;
        let operation = parse_operation(request.operation)?;
        let state = self.view(caller);
        let node = find_node_with_init(&state, &request.selector)?;
        let (action, detail) = audit_entry(&operation);
        let is_reboot = matches!(operation, Operation::Reboot(_));
        if is_reboot && is_audited(&state, id) {
            return Err(reboot_outcome_unknown(
                "this request has already been sent to the node",
            ));
        }
        let manager = serving_manager(&self.context, &self.peers, node).ok_or_else(node_unreachable)?;
        self.record_request(caller, id, action, Some(node.reference()), detail)
            .await?;
        let output = match manager {
            ServingManager::Local => run_locally(&self.context, &node.id, operation).await,
            ServingManager::Remote(mut manager) => {
                let relayed = manager.relay_node_operation(RelayNodeOperationRequest {
                    node_id: node.id.clone(),
                    operation: Some(NodeOperation {
                        operation: Some(operation),
                    }),
                });
                relayed
                    .boxed()
                    .await
                    .map(|response| response.into_inner().boxed())
            }
        };
        match output {
            // Clients retry other errors, but the node may have received the request.
            Err(error) if is_reboot => Err(reboot_outcome_unknown(error.message())),
            output => output,
        }
    }
}

/// Runs an operation on this manager's machine, or on a worker that has its session with this manager.
pub(crate) async fn run_locally(
    context: &ManagerContext,
    node_id: &[u8],
    operation: Operation,
) -> Result<ExecOutputStream, Status> {
    let node = NodeId::try_from(node_id).map_err(|_| node_unreachable())?;
    if node != context.node {
        let output = context.sessions.operate_node(node, operation).await;
        return output.ok_or_else(node_unreachable);
    }
    let init = context.init.as_ref().ok_or_else(|| no_init("this manager"))?;
    Ok(init.execute(operation).await.map(Ok).boxed())
}

/// Validates the operation of a request.
pub(crate) fn parse_operation(operation: Option<NodeOperation>) -> Result<Operation, Status> {
    let operation = operation.and_then(|wrapper| wrapper.operation);
    let operation = operation.ok_or_else(|| check::invalid("operation", "this field is required"))?;
    let is_name = |source: &String| {
        (1..=MAX_SOURCE_CHARS).contains(&source.len()) && is_alphanumeric_or(source, "._-/")
    };
    if let Operation::Logs(logs) = &operation
        && (logs.sources.len() > MAX_SOURCES || !logs.sources.iter().all(is_name))
    {
        let reason = format!("specify at most {MAX_SOURCES} names, such as kernel, init, manager or worker");
        return Err(check::invalid("source", &reason));
    }
    Ok(operation)
}

fn find_node_with_init<'a>(state: &'a State, selector: &str) -> Result<&'a Node, Status> {
    let node = find::<Node>(state, selector)?;
    let has_init = node
        .description
        .as_ref()
        .is_some_and(|description| description.os.is_some());
    has_init
        .then_some(node)
        .ok_or_else(|| no_init(&format!("node {}", node.name)))
}

fn audit_entry(operation: &Operation) -> (AuditAction, String) {
    match operation {
        Operation::Logs(logs) if logs.sources.is_empty() => (AuditAction::Read, "logs".to_owned()),
        Operation::Logs(logs) => (AuditAction::Read, format!("logs of {}", logs.sources.join(", "))),
        Operation::Diagnose(_) => (AuditAction::Read, "checks".to_owned()),
        Operation::Reboot(_) => (AuditAction::Exec, "reboot".to_owned()),
    }
}

/// Returns whether the audit log has a record of this request.
fn is_audited(state: &State, request: RequestId) -> bool {
    state
        .audit()
        .records()
        .any(|record| record.request_id == request.as_bytes())
}

fn no_init(subject: &str) -> Status {
    Code::NoOsImage.to_status(
        format!("{subject} does not run under bulkhead-init"),
        "log in to its machine with ssh, and use `journalctl -u 'bulkhead-*'`, `reboot` or `bulkhead doctor` there",
    )
}

fn node_unreachable() -> Status {
    failed_precondition(
        Code::NotReady,
        "no manager can reach the node",
        "try again when `bulkhead node ls` shows it as ready, or read the console of its machine",
    )
}

fn reboot_outcome_unknown(reason: &str) -> Status {
    Code::OutcomeUnknown.to_status(
        format!("it is unknown whether the node reboots: {reason}"),
        "`bulkhead node inspect` shows when the node has booted",
    )
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::{AuditNote, NodeLogsOptions, Role, change::Change, object::Object as Any};

    use super::*;
    use crate::api::control::change::PlannedTransaction;
    use crate::api::control::testing::{apply_plan, assert_error, node, state, viewer_of};

    fn state_with_report() -> State {
        let mut state = state([node(4, "image", Role::Worker), node(5, "debian", Role::Worker)]);
        let reported = PlannedTransaction::edit(find::<Node>(&state, "image").expect("it exists"), |node| {
            node.description.get_or_insert_default().os = Some(Default::default());
        });
        apply_plan(&mut state, &[1; 16], reported);
        state
    }

    #[test]
    fn operation_on_a_node_without_init_is_rejected() {
        let state = state_with_report();
        assert!(find_node_with_init(&state, "image").is_ok());
        let error = find_node_with_init(&state, "debian").expect_err("it has no report");
        assert_error(&error, Code::NoOsImage, "node debian", "journalctl");
    }

    #[test]
    fn boot_report_is_hidden_from_the_users_of_one_stack() {
        let state = state_with_report();
        let sees_report = |stack| {
            let mut node = Any::Node(Box::new(
                find::<Node>(&state, "image").expect("it exists").clone(),
            ));
            viewer_of(stack, &state).redact(&mut node);
            Node::of_any(&node)
                .and_then(|node| node.description.as_ref()?.os.as_ref())
                .is_some()
        };
        assert!(sees_report("") && !sees_report("shop"));
    }

    #[test]
    fn log_sources_must_be_few_short_names() {
        let is_valid = |sources: &[&str]| {
            let operation = Some(Operation::Logs(NodeLogsOptions {
                sources: sources.iter().map(|source| (*source).to_owned()).collect(),
                ..Default::default()
            }));
            parse_operation(Some(NodeOperation { operation })).is_ok()
        };
        assert!(is_valid(&[]) && is_valid(&["kernel", "worker"]));
        for sources in [
            &[""][..],
            &["a\nb"],
            &[&"a".repeat(MAX_SOURCE_CHARS + 1)],
            &["a"; MAX_SOURCES + 1],
        ] {
            assert!(!is_valid(sources), "{sources:?}");
        }
        assert!(parse_operation(Some(NodeOperation::default())).is_err());
    }

    #[test]
    fn repeated_reboot_request_is_recognized_by_its_audit_record() {
        let mut state = state([]);
        let request = RequestId::from_bytes([3; 16]);
        assert!(!is_audited(&state, request));
        let note = Change::Note(AuditNote {
            action: audit_entry(&Operation::Reboot(Default::default())).0.into(),
            actor: "local".into(),
            count: 1,
            ..Default::default()
        });
        apply_plan(&mut state, &[3; 16], PlannedTransaction::default().with(note));
        assert!(is_audited(&state, request));
    }
}
