//! Lists the calls between services: asks every worker for its counts, and adds them up.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::time::Duration;

use bulkhead_proto::wire::{ListCallsResponse, LogRequest, SeenCall, Service, ServiceSpec};
use bulkhead_proto::{limits, policy};
use bulkhead_raft::state::State;
use futures::{FutureExt as _, StreamExt as _, stream};
use tokio::time::timeout;
use tonic::Status;

use super::Control;
use super::logs::{OUT_OF_REACH, Question, Workers as _};
use super::object::{Stored, find_if_named};
use crate::view;

/// Workers that are asked at the same time.
const AT_ONCE: usize = 64;
/// A worker answers within this time.
const ANSWER: Duration = Duration::from_secs(5);

/// Whether something about its calls can be counted.
fn calls(spec: &ServiceSpec) -> bool {
    let declared = !spec.calls.is_empty() || !spec.egress.is_empty() || !spec.ports.is_empty();
    declared || policy::callers(spec).next().is_some()
}

/// A question to each node that carries calls, by way of one of its tasks.
fn questions(state: &State) -> Vec<Question> {
    let carried = state.tasks().filter(|task| {
        let is_known = task.is_live() && view::spec_of(state, task).is_some();
        is_known && view::newest_of(state, task).is_some_and(calls)
    });
    let by_node: BTreeMap<_, _> = carried.map(|task| (&task.node_id, task)).collect();
    let request = LogRequest {
        calls: true,
        ..Default::default()
    };
    let question = |task| Question::about(state, task, request.clone());
    by_node.into_values().filter_map(question).collect()
}

/// What a node has counted, or why that is not known.
async fn ask(question: Question, workers: &Control) -> Result<Vec<SeenCall>, String> {
    let answer = async {
        let parts = workers.open(question.node, &question.request).await;
        match parts.ok_or(OUT_OF_REACH)?.next().await {
            Some(Ok(part)) if part.error.is_empty() => Ok(part.calls),
            Some(Ok(part)) => Err(part.error),
            Some(Err(_)) | None => Err("the connection with its worker ended".to_owned()),
        }
    };
    let answer = timeout(ANSWER, answer).await;
    let answer = answer.unwrap_or_else(|_| Err("its worker did not answer in time".into()));
    answer.map_err(|why| format!("node {}: {why}", question.node_name))
}

/// All that was counted, of one service if one is named.
pub(super) async fn list(
    state: &State,
    service: &str,
    workers: &Control,
) -> Result<ListCallsResponse, Status> {
    let only = find_if_named::<Service>(state, service)?.and_then(Stored::name);
    let answers = questions(state).into_iter().map(|it| ask(it, workers).boxed());
    let mut answers = stream::iter(answers).buffer_unordered(AT_ONCE);
    let (mut all, mut missing) = (Counts::new(), Vec::new());
    while let Some(answer) = answers.next().await {
        match answer {
            Ok(calls) => calls.into_iter().for_each(|call| add(&mut all, call, only)),
            Err(why) => missing.push(why),
        }
    }
    let mut calls: Vec<_> = all.into_values().collect();
    let left_out = calls.len().saturating_sub(limits::LISTED_CALLS);
    if left_out > 0 {
        // What was refused comes first, then what is called most.
        calls.sort_by_key(|it| std::cmp::Reverse((it.refused > 0, it.passed)));
        calls.truncate(limits::LISTED_CALLS);
    }
    Ok(ListCallsResponse {
        index: state.index(),
        calls,
        missing,
        left_out: u32::try_from(left_out).unwrap_or(u32::MAX),
    })
}

type Counts = BTreeMap<(String, String, u32, String), SeenCall>;

/// Adds what one worker counted to what others did.
fn add(all: &mut Counts, call: SeenCall, only: Option<&str>) {
    if only.is_some_and(|only| only != call.caller && only != call.called) {
        return;
    }
    let caller = call.caller.clone();
    let called = call.called.clone();
    match all.entry((caller, called, call.port, call.request.clone())) {
        Entry::Vacant(free) => drop(free.insert(call)),
        Entry::Occupied(mut known) => {
            let known = known.get_mut();
            known.passed = known.passed.saturating_add(call.passed);
            known.refused = known.refused.saturating_add(call.refused);
            known.unlisted = known.unlisted.saturating_add(call.unlisted);
            known.open = known.open.saturating_add(call.open);
            known.lasted_ms = known.lasted_ms.saturating_add(call.lasted_ms);
            if call.last_ms_ago < known.last_ms_ago {
                known.last_ms_ago = call.last_ms_ago;
                known.reference = call.reference;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_several_workers_counted_is_one_number() {
        let call = |caller: &str, passed, last_ms_ago, reference: &str| SeenCall {
            caller: caller.into(),
            called: "api".into(),
            port: 80,
            passed,
            last_ms_ago,
            reference: reference.into(),
            ..Default::default()
        };
        let mut all = Counts::new();
        for one in [
            call("web", 3, 90, "old"),
            call("web", 4, 10, "new"),
            call("db", 1, 5, ""),
        ] {
            add(&mut all, one, Some("web"));
        }
        let all: Vec<_> = all.into_values().collect();
        assert_eq!(all, [call("web", 7, 10, "new")]);
    }
}
