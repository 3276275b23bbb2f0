//! `explain`: shows which scheduler filters refuse each node, and suggests the smallest fix.

use bulkhead_proto::wire::{CallVerdict, ExplainRequest, ExplainResponse, Task};
use serde_json::{Value, json};

use crate::app::App;
use crate::connection::Control;
use crate::noun::Shown as _;
use crate::output::{lines, table, text};
use crate::policy;
use crate::refusal::Refusal;
use crate::service::value::called;
use crate::task;

/// Explains a service or a task; the other is empty.
pub(crate) async fn run(app: &mut App<'_>, service: String, task: String) -> Result<(), Refusal> {
    let place = match service.is_empty() {
        true => format!("task {task}"),
        false => format!("service {service}"),
    };
    let request = ExplainRequest { service, task };
    let answer = app.connect()?.ask(&place, request, Control::explain).await?;
    app.show(|| people(&answer), || json(&answer))
}

/// The explanation for people: a verdict, the table, the fix.
pub(crate) fn people(answer: &ExplainResponse) -> String {
    let verdict = match (answer.placeable, answer.ever) {
        (true, _) => "one more replica could be placed now",
        (false, true) => "no node can take it now; one could once it is free",
        (false, false) => "no node can ever take it as things stand",
    };
    let mut above = vec![format!("{}: {verdict}", answer.subject)];
    for it in &answer.pending {
        above.push(format!("{} is pending: {}", task::title(it), task::reason(it)));
    }
    let mut below: Vec<String> = answer.calls.iter().map(call).collect();
    if !answer.nearest_fix.is_empty() {
        below.push(format!("nearest fix: {}", answer.nearest_fix));
    }
    lines(&above) + &grid(answer) + &lines(&below)
}

/// Whether the service can call another one, and what the policy there lets it ask for.
fn call(call: &CallVerdict) -> String {
    let place = called(&call.service, call.port);
    let all = call.permissions.iter();
    let all: Vec<_> = all.map(|it| format!("{} {}", it.method, it.resource)).collect();
    let only = match all.is_empty() {
        true => String::new(),
        false => format!(", to {} only", all.join(", ")),
    };
    match (call.refusal.as_str(), call.fix.as_str()) {
        ("", _) if call.answering == 1 => format!("calls {place}: one replica answers{only}"),
        ("", _) => format!("calls {place}: {} replicas answer{only}", call.answering),
        (why, "") => format!("calls {place}: refused, {why}"),
        (why, fix) => format!("calls {place}: refused, {why}; to allow it: {fix}"),
    }
}

/// Node × reason.
pub(crate) fn grid(answer: &ExplainResponse) -> String {
    let mut rows = Vec::new();
    let mut add = |cells: [&str; 4]| rows.push(cells.map(str::to_owned).to_vec());
    for node in &answer.nodes {
        if node.refusals.is_empty() {
            add([&node.node_name, "-", "fits", ""]);
        }
        for (at, refusal) in node.refusals.iter().enumerate() {
            let name = if at == 0 { &node.node_name } else { "" };
            add([name, &refusal.filter, &refusal.reason, &refusal.fix]);
        }
    }
    if rows.is_empty() {
        return "there is no worker\n".into();
    }
    table(&["NODE", "FILTER", "REASON", "FIX"], rows)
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
