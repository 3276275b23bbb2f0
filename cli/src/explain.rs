//! `explain`: for each node every filter that refuses, and the nearest fix.

use std::fmt::Write as _;

use bulkhead_proto::text::printable;
use bulkhead_proto::wire::{CallVerdict, ExplainRequest, ExplainResponse, Task};
use serde_json::{Value, json};

use crate::app::App;
use crate::connection::Control;
use crate::noun::Shown as _;
use crate::output::{table, text};
use crate::policy;
use crate::refusal::Refusal;
use crate::service::value::called;
use crate::task;

/// Explains a service or a task; the other is empty.
pub(crate) async fn run(app: &mut App<'_>, service: String, task: String) -> Result<(), Refusal> {
    let place = if service.is_empty() {
        format!("task {task}")
    } else {
        format!("service {service}")
    };
    let request = ExplainRequest { service, task };
    let answer = app.connect()?.ask(&place, request, Control::explain).await?;
    app.show(|| people(&answer), || json(&answer))
}

/// The explanation for people: a verdict, the table, the fix.
pub(crate) fn people(answer: &ExplainResponse) -> String {
    let mut out = String::new();
    let verdict = match (answer.placeable, answer.ever) {
        (true, _) => "one more replica could be placed now",
        (false, true) => "no node can take it now; one could once it is free",
        (false, false) => "no node can ever take it as things stand",
    };
    // Writing to a string cannot fail.
    let _ = writeln!(out, "{}: {verdict}", printable(&answer.subject));
    for pending in &answer.pending {
        let _ = writeln!(
            out,
            "{} is pending: {}",
            task::title(pending),
            printable(&task::reason(pending))
        );
    }
    out.push_str(&grid(answer));
    for call in &answer.calls {
        let place = called(&call.service, call.port);
        let only = permissions(call);
        let _ = match (call.refusal.as_str(), call.fix.as_str()) {
            ("", _) if call.answering == 1 => writeln!(out, "calls {place}: one replica answers{only}"),
            ("", _) => writeln!(out, "calls {place}: {} replicas answer{only}", call.answering),
            (why, "") => writeln!(out, "calls {place}: refused, {}", printable(why)),
            (why, fix) => writeln!(
                out,
                "calls {place}: refused, {}; to let it: {}",
                printable(why),
                printable(fix)
            ),
        };
    }
    if !answer.nearest_fix.is_empty() {
        let _ = writeln!(out, "nearest fix: {}", printable(&answer.nearest_fix));
    }
    out
}

/// What of a service its policy lets the caller ask for; nothing where it may say anything.
fn permissions(call: &CallVerdict) -> String {
    let all = call.permissions.iter();
    let all: Vec<_> = all
        .map(|it| format!("{} {}", it.method, printable(&it.resource)))
        .collect();
    match all.is_empty() {
        true => String::new(),
        false => format!(", to {} only", all.join(", ")),
    }
}

/// Node × reason.
pub(crate) fn grid(answer: &ExplainResponse) -> String {
    let mut rows: Vec<Vec<String>> = Vec::new();
    for node in &answer.nodes {
        if node.refusals.is_empty() {
            rows.push(vec![
                node.node_name.clone(),
                "-".into(),
                "fits".into(),
                String::new(),
            ]);
        }
        for (at, refusal) in node.refusals.iter().enumerate() {
            let name = if at == 0 {
                node.node_name.clone()
            } else {
                String::new()
            };
            rows.push(vec![
                name,
                refusal.filter.clone(),
                refusal.reason.clone(),
                refusal.fix.clone(),
            ]);
        }
    }
    if rows.is_empty() {
        return "there is no worker\n".into();
    }
    table(
        &["NODE", "FILTER", "REASON", "FIX"],
        rows.iter().map(Vec::as_slice),
    )
}

fn json(answer: &ExplainResponse) -> Value {
    json!({
        "subject": answer.subject,
        "placeable": answer.placeable,
        "ever": answer.ever,
        "nearest_fix": answer.nearest_fix,
        "nodes": answer.nodes.iter().map(|node| json!({
            "node_id": text::id(&node.node_id),
            "node": node.node_name,
            "refusals": node.refusals.iter().map(|r| json!({
                "filter": r.filter, "reason": r.reason, "fix": r.fix,
            })).collect::<Vec<_>>(),
        })).collect::<Vec<_>>(),
        "calls": answer.calls.iter().map(|it| json!({
            "service": it.service, "port": it.port, "answering": it.answering, "refusal": it.refusal, "fix": it.fix,
            "permissions": policy::json(&it.permissions),
        })).collect::<Vec<_>>(),
        "pending": answer.pending.iter().filter_map(|it| Some(it.of::<Task>()?.json(it))).collect::<Vec<_>>(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use bulkhead_proto::wire::{NodeVerdict, Refusal as Filtered};

    #[test]
    fn every_refusal_of_every_node_is_shown() {
        let refusal = |filter: &str, reason: &str| Filtered {
            filter: filter.into(),
            reason: reason.into(),
            fix: "ask for less".into(),
        };
        let answer = ExplainResponse {
            subject: "service big".into(),
            nodes: vec![
                NodeVerdict {
                    node_name: "worker-1".into(),
                    refusals: vec![
                        refusal("memory", "900 GiB of 2 GiB"),
                        refusal("ready", "it is down"),
                    ],
                    ..Default::default()
                },
                NodeVerdict {
                    node_name: "worker-2".into(),
                    ..Default::default()
                },
            ],
            nearest_fix: "reserve at most 2 GiB".into(),
            ..Default::default()
        };
        let want = "\
service big: no node can ever take it as things stand
NODE      FILTER  REASON            FIX
worker-1  memory  900 GiB of 2 GiB  ask for less
          ready   it is down        ask for less
worker-2  -       fits
nearest fix: reserve at most 2 GiB
";
        assert_eq!(people(&answer), want);
        assert_eq!(grid(&ExplainResponse::default()), "there is no worker\n");
    }
}
