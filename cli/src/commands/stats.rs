//! `stats`: shows the live resource usage of tasks or nodes against their limits.

use bulkhead_client::connection::{ApiConnection, Control};
use bulkhead_proto::wire::{GetUsageRequest, GetUsageResponse, NodeUsage, TaskUsage};
use clap::Args;
use serde::Serialize;

use crate::app::CliInvocation;
use crate::error::{CliError, Code};
use crate::output::{FilterArgs, OutputTable, OutputTableRow, text, to_value};

/// Flags of `stats`.
#[derive(Debug, Args)]
pub(crate) struct StatsArgs {
    /// Show only the tasks of this service, or else those on this node
    #[arg(value_name = "SERVICE|NODE")]
    target: Option<String>,
    /// Show the usage of the workers' hosts instead of tasks
    #[arg(long)]
    nodes: bool,
    /// Print the usage once and exit; this is the default if stdout is not a terminal
    #[arg(long, conflicts_with = "watch")]
    no_stream: bool,
    #[command(flatten)]
    filters: FilterArgs,
}

pub(crate) async fn run(mut options: StatsArgs, app: &mut CliInvocation<'_>) -> Result<(), CliError> {
    let target = options.target.unwrap_or_default();
    let response = fetch(&mut app.connect()?, &target, options.nodes).await?;
    let table = if options.nodes {
        OutputTable {
            headers: &[
                "NAME",
                "CPU %",
                "CPUS",
                "MEM USAGE / TOTAL",
                "MEM %",
                "DISK USAGE / TOTAL",
                "DISK %",
                "PIDS",
            ],
            keys: &["id", "name"],
            rows: response.nodes.iter().map(node_row).collect(),
        }
    } else {
        OutputTable {
            headers: &[
                "ID",
                "NAME",
                "NODE",
                "CPU % / LIMIT",
                "THROTTLED",
                "MEM USAGE / LIMIT",
                "MEM %",
                "PIDS",
            ],
            keys: &["id", "name", "service", "node"],
            rows: response
                .tasks
                .iter()
                .map(|task| task_row(task, app.id_cell(&text::id(&task.task_id))))
                .collect(),
        }
    };
    let has_result = !table.rows.is_empty() || !response.missing.is_empty();
    options.filters.watch |= app.environment.stdout_terminal && !options.no_stream;
    app.list(table, &options.filters)?;
    for missing in &response.missing {
        app.info(&format!("no usage from {missing}"));
    }
    if let omitted @ 1.. = response.omitted {
        app.info(&format!(
            "the {omitted} least busy tasks are omitted; specify a service or a node"
        ));
    }
    if options.nodes && !has_result {
        app.info("the cluster has no workers, or you may read only some of its stacks");
    }
    Ok(())
}

/// Fetches the usage of `target`, which is a service, a node or empty.
async fn fetch(
    connection: &mut ApiConnection,
    target: &str,
    hosts_only: bool,
) -> Result<GetUsageResponse, CliError> {
    if !hosts_only {
        let request = GetUsageRequest {
            service: target.to_owned(),
            ..Default::default()
        };
        match connection.query("stats", request, Control::get_usage).await {
            Err(error) if error.code() == Code::NotFound => {}
            response => return response,
        }
    }
    let request = GetUsageRequest {
        nodes: Vec::from_iter((!target.is_empty()).then(|| target.to_owned())),
        hosts_only,
        ..Default::default()
    };
    match connection.query("stats", request, Control::get_usage).await {
        Err(error) if error.code() == Code::NotFound && !hosts_only => Err(CliError::new(
            Code::NotFound,
            "stats",
            format!("there is no service or node '{target}'"),
            "`bulkhead service ls` and `bulkhead node ls` list the existing ones",
        )),
        response => response,
    }
}

/// A task's resource usage. A limit is null if the task has none.
#[derive(Serialize)]
struct TaskUsageJson<'a> {
    id: &'a str,
    name: &'a str,
    service: &'a str,
    slot: u32,
    node: &'a str,
    at: Option<String>,
    /// Thousandths of a CPU.
    cpu_millis: u64,
    limit_cpu_millis: Option<u64>,
    throttled_percent: u32,
    memory_bytes: u64,
    limit_memory_bytes: Option<u64>,
    pids: u64,
    limit_pids: Option<u64>,
    oom_kills: u64,
}

fn task_row(task: &TaskUsage, id_cell: String) -> OutputTableRow {
    let usage = task.usage.unwrap_or_default();
    let (id, name) = (
        text::id(&task.task_id),
        format!("{}.{}", task.service_name, task.slot),
    );
    let limit = |value: u64| (value > 0).then_some(value);
    OutputTableRow {
        cells: vec![
            id_cell,
            name.clone(),
            task.node_name.clone(),
            against(usage.cpu_millis, task.limit_cpu_millis, cpu_percent),
            limit(task.limit_cpu_millis)
                .map_or_else(|| "-".into(), |_| format!("{}%", usage.throttled_percent)),
            against(usage.memory_bytes, task.limit_memory_bytes, text::bytes),
            percent(usage.memory_bytes, task.limit_memory_bytes),
            against(usage.pids, task.limit_pids, |count| count.to_string()),
        ],
        json: to_value(TaskUsageJson {
            id: &id,
            name: &name,
            service: &task.service_name,
            slot: task.slot,
            node: &task.node_name,
            at: text::time(usage.at),
            cpu_millis: usage.cpu_millis,
            limit_cpu_millis: limit(task.limit_cpu_millis),
            throttled_percent: usage.throttled_percent,
            memory_bytes: usage.memory_bytes,
            limit_memory_bytes: limit(task.limit_memory_bytes),
            pids: usage.pids,
            limit_pids: limit(task.limit_pids),
            oom_kills: task.oom_kills,
        }),
        id,
    }
}

/// A node's resource usage.
#[derive(Serialize)]
struct NodeUsageJson<'a> {
    id: &'a str,
    name: &'a str,
    at: Option<String>,
    /// Thousandths of a CPU.
    cpu_millis: u64,
    capacity_cpu_millis: u64,
    memory_bytes: u64,
    capacity_memory_bytes: u64,
    disk_used_bytes: u64,
    disk_capacity_bytes: u64,
    pids: u64,
}

fn node_row(node: &NodeUsage) -> OutputTableRow {
    let (id, usage) = (text::id(&node.node_id), node.usage.unwrap_or_default());
    OutputTableRow {
        cells: vec![
            node.node_name.clone(),
            cpu_percent(usage.cpu_millis),
            (node.capacity_cpu_millis / 1_000).to_string(),
            against(usage.memory_bytes, node.capacity_memory_bytes, text::bytes),
            percent(usage.memory_bytes, node.capacity_memory_bytes),
            against(node.disk_used_bytes, node.disk_capacity_bytes, text::bytes),
            percent(node.disk_used_bytes, node.disk_capacity_bytes),
            usage.pids.to_string(),
        ],
        json: to_value(NodeUsageJson {
            id: &id,
            name: &node.node_name,
            at: text::time(usage.at),
            cpu_millis: usage.cpu_millis,
            capacity_cpu_millis: node.capacity_cpu_millis,
            memory_bytes: usage.memory_bytes,
            capacity_memory_bytes: node.capacity_memory_bytes,
            disk_used_bytes: node.disk_used_bytes,
            disk_capacity_bytes: node.disk_capacity_bytes,
            pids: usage.pids,
        }),
        id,
    }
}

/// Formats an amount, and its limit unless that is 0.
fn against(used: u64, limit: u64, format: fn(u64) -> String) -> String {
    match limit {
        0 => format(used),
        _ => format!("{} / {}", format(used), format(limit)),
    }
}

/// Formats CPU use as `docker stats` does: 100% is one CPU.
fn cpu_percent(cpu_millis: u64) -> String {
    percent(cpu_millis, 1_000)
}

/// Formats `part` as a percentage of `whole`, or as a dash if `whole` is 0.
fn percent(part: u64, whole: u64) -> String {
    let tenths = (u128::from(part) * 1_000).checked_div(whole.into());
    tenths.map_or_else(
        || "-".into(),
        |tenths| format!("{}.{}%", tenths / 10, tenths % 10),
    )
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::Usage;

    use super::*;

    #[test]
    fn stats_row_shows_usage_against_the_limits_that_are_set() {
        let unlimited = TaskUsage {
            service_name: "web".into(),
            slot: 2,
            node_name: "w1".into(),
            usage: Some(Usage {
                cpu_millis: 1_205,
                memory_bytes: 64 << 20,
                pids: 3,
                throttled_percent: 7,
                at: 0,
            }),
            ..Default::default()
        };
        let row = task_row(&unlimited, "id".into());
        assert_eq!(row.cells, ["id", "web.2", "w1", "120.5%", "-", "64MiB", "-", "3"]);
        assert!(row.json["limit_memory_bytes"].is_null());
        let limited = TaskUsage {
            limit_cpu_millis: 1_500,
            limit_memory_bytes: 256 << 20,
            limit_pids: 50,
            ..unlimited
        };
        let cells = task_row(&limited, "id".into()).cells;
        assert_eq!(
            cells[3..],
            ["120.5% / 150.0%", "7%", "64MiB / 256MiB", "25.0%", "3 / 50"]
        );
    }
}
