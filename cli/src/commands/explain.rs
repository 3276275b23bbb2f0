//! `explain`: shows which scheduler filters reject each node, suggests the smallest fix, and says why the last task failed.

use bulkhead_client::connection::Control;
use bulkhead_client::policy_file::PolicyFileEntry;
use bulkhead_client::spec::format_service_port;
use bulkhead_client::traffic::fetch_denial_hints;
use bulkhead_compose::value::service::egress_text;
use bulkhead_proto::text::printable;
use bulkhead_proto::wire::{Egress, ExplainRequest, ExplainResponse, Task, UpstreamCheck};
use clap::Args;
use serde::Serialize;

use crate::app::CliInvocation;
use crate::commands::status::conditions::{self, ConditionJson};
use crate::error::{CliError, Code};
use crate::output::{lines, table, text};
use crate::resource::PrintableObject as _;
use crate::view::task::{self, TaskJson};

/// Arguments of `explain`.
#[derive(Debug, Args)]
pub(crate) struct ExplainArgs {
    /// Name or ID of a service, or ID or unique prefix of a task. A service takes precedence
    #[arg(value_name = "SERVICE|TASK")]
    target: String,
}

pub(crate) async fn run(args: ExplainArgs, app: &mut CliInvocation<'_>) -> Result<(), CliError> {
    let no_service = match show(app, args.target.clone(), String::new()).await {
        Err(error) if error.code() == Code::NotFound => error,
        shown => return shown,
    };
    match show(app, String::new(), args.target).await {
        // The error about the service suggests similar names.
        Err(error) if error.code() == Code::NotFound => Err(no_service),
        shown => shown,
    }
}

/// Explains the scheduling of a service or a task. Exactly one of `service` and `task` is non-empty.
pub(crate) async fn show(app: &mut CliInvocation<'_>, service: String, task: String) -> Result<(), CliError> {
    let subject = if service.is_empty() {
        format!("task {task}")
    } else {
        format!("service {service}")
    };
    let request = ExplainRequest {
        service: service.clone(),
        task,
    };
    let mut connection = app.connect()?;
    let response = connection.query(&subject, request, Control::explain).await?;
    let mut traffic = Vec::new();
    if !service.is_empty() {
        traffic.push(format_egress(&response.egress));
        traffic.extend(fetch_denial_hints(&mut connection, &service).await);
    }
    app.show(
        || format_explanation(&response) + &lines(&traffic),
        || json(&response),
    )
}

fn format_egress(rules: &[Egress]) -> String {
    if rules.is_empty() {
        return "egress: blocked; to allow a destination, add `x-egress: [HOST:PORT]` to the stack file, or use --egress".into();
    }
    format!(
        "egress: {}",
        Vec::from_iter(rules.iter().map(egress_text)).join(", ")
    )
}

/// Formats a scheduling explanation as text: whether the task can be placed, a table of nodes, and a
/// suggested fix.
pub(crate) fn format_explanation(response: &ExplainResponse) -> String {
    let verdict = match (response.placeable, response.schedulable_when_empty) {
        (true, _) => "one more replica could be placed now",
        (false, true) => {
            "no node can run the task now; it can be placed once a node is available or resources are freed"
        }
        (false, false) => "no current node can ever run it",
    };
    let mut above = vec![format!("{}: {verdict}", response.subject)];
    for pending in &response.pending {
        above.push(format!(
            "{} is pending: {}",
            task::title(pending),
            task::reason(pending)
        ));
    }
    if let Some(failed) = &response.last_failure {
        above.push(format!(
            "last failure: {}: {}",
            task::title(failed),
            task::reason(failed)
        ));
    }
    let mut below: Vec<String> = response.upstreams.iter().map(format_upstream).collect();
    for condition in &response.conditions {
        below.push(format!(
            "network: {}",
            printable(&conditions::sentence(condition))
        ));
    }
    if !response.nearest_fix.is_empty() {
        below.push(format!("nearest fix: {}", response.nearest_fix));
    }
    lines(&above) + &format_node_table(response) + &lines(&below)
}

/// Describes whether a service can reach one of its upstreams (a service that it connects to), and which
/// requests the upstream's policy allows.
fn format_upstream(upstream: &UpstreamCheck) -> String {
    let destination = format_service_port(&upstream.service, upstream.port);
    let omitted = upstream.omitted_permissions;
    let all = upstream.permissions.iter();
    let all: Vec<_> = all
        .map(|permission| match permission.port {
            0 => format!("{} {}", permission.method, permission.resource),
            port => format!("{} {} on port {port}", permission.method, permission.resource),
        })
        .chain(upstream.ports.iter().map(|port| format!("port {port}")))
        .chain((omitted > 0).then(|| format!("unlisted permissions ({omitted})")))
        .collect();
    let only = if all.is_empty() {
        String::new()
    } else {
        format!(", to {} only", all.join(", "))
    };
    match (upstream.denial_reason.as_str(), upstream.fix.as_str()) {
        ("", _) if upstream.ready_tasks == 1 => format!("upstream {destination}: 1 replica available{only}"),
        ("", _) => format!(
            "upstream {destination}: {} replicas available{only}",
            upstream.ready_tasks
        ),
        (why, "") => format!("upstream {destination}: denied, {why}"),
        (why, fix) => format!("upstream {destination}: denied, {why}; to allow it: {fix}"),
    }
}

/// Formats a table with one row per node and rejection reason.
pub(crate) fn format_node_table(response: &ExplainResponse) -> String {
    let mut rows = Vec::new();
    let mut add = |cells: [&str; 4]| rows.push(cells.map(str::to_owned).to_vec());
    for node in &response.nodes {
        if node.failures.is_empty() {
            add([&node.node_name, "-", "fits", ""]);
        }
        for (at, failure) in node.failures.iter().enumerate() {
            let name = if at == 0 { &node.node_name } else { "" };
            add([name, &failure.filter, &failure.reason, &failure.fix]);
        }
    }
    if rows.is_empty() {
        return "the cluster has no workers\n".into();
    }
    table(&["NODE", "FILTER", "REASON", "FIX"], rows)
}

/// The result of `explain`.
#[derive(Serialize)]
struct Explanation<'a> {
    subject: &'a str,
    schedulable: bool,
    schedulable_when_empty: bool,
    nearest_fix: &'a str,
    nodes: Vec<NodeVerdictJson<'a>>,
    upstreams: Vec<UpstreamCheckJson<'a>>,
    egress: Vec<String>,
    conditions: Vec<ConditionJson<'a>>,
    pending: Vec<TaskJson>,
    last_failure: Option<TaskJson>,
}

#[derive(Serialize)]
struct NodeVerdictJson<'a> {
    node_id: String,
    node: &'a str,
    /// The scheduler's filters that reject the node.
    failures: Vec<FilterFailureJson<'a>>,
}

#[derive(Serialize)]
struct FilterFailureJson<'a> {
    filter: &'a str,
    reason: &'a str,
    fix: &'a str,
}

#[derive(Serialize)]
struct UpstreamCheckJson<'a> {
    service: &'a str,
    port: u32,
    ready_tasks: u32,
    denial_reason: &'a str,
    fix: &'a str,
    permissions: Vec<PolicyFileEntry>,
    /// The number of further permissions, which did not fit in the response.
    omitted_permissions: u32,
    allowed_ports: &'a [u32],
}

fn json(response: &ExplainResponse) -> Explanation<'_> {
    Explanation {
        subject: &response.subject,
        schedulable: response.placeable,
        schedulable_when_empty: response.schedulable_when_empty,
        nearest_fix: &response.nearest_fix,
        nodes: response
            .nodes
            .iter()
            .map(|node| NodeVerdictJson {
                node_id: text::id(&node.node_id),
                node: &node.node_name,
                failures: node
                    .failures
                    .iter()
                    .map(|failure| FilterFailureJson {
                        filter: &failure.filter,
                        reason: &failure.reason,
                        fix: &failure.fix,
                    })
                    .collect(),
            })
            .collect(),
        upstreams: response
            .upstreams
            .iter()
            .map(|check| UpstreamCheckJson {
                service: &check.service,
                port: check.port,
                ready_tasks: check.ready_tasks,
                denial_reason: &check.denial_reason,
                fix: &check.fix,
                permissions: check.permissions.iter().map(PolicyFileEntry::of).collect(),
                omitted_permissions: check.omitted_permissions,
                allowed_ports: &check.ports,
            })
            .collect(),
        egress: response.egress.iter().map(egress_text).collect(),
        conditions: response.conditions.iter().map(ConditionJson::from).collect(),
        last_failure: response
            .last_failure
            .as_ref()
            .and_then(|item| Some(item.of::<Task>()?.json(item))),
        pending: response
            .pending
            .iter()
            .filter_map(|item| Some(item.of::<Task>()?.json(item)))
            .collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bulkhead_proto::wire::{FilterFailure as Filtered, NodeVerdict};

    #[test]
    fn scheduling_explanation_shows_every_rejection_reason_of_every_node() {
        let failure = |filter: &str, reason: &str| Filtered {
            filter: filter.into(),
            reason: reason.into(),
            fix: "ask for less".into(),
        };
        let answer = ExplainResponse {
            subject: "service big".into(),
            nodes: vec![
                NodeVerdict {
                    node_name: "worker-1".into(),
                    failures: vec![
                        failure("memory", "900 GiB of 2 GiB"),
                        failure("ready", "it is down"),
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
service big: no current node can ever run it
NODE      FILTER  REASON            FIX
worker-1  memory  900 GiB of 2 GiB  ask for less
          ready   it is down        ask for less
worker-2  -       fits
nearest fix: reserve at most 2 GiB
";
        assert_eq!(format_explanation(&answer), want);
        assert_eq!(
            format_node_table(&ExplainResponse::default()),
            "the cluster has no workers\n"
        );
    }
}
