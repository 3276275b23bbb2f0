//! Shows resource usage as charts and meters.

use bulkhead_proto::permission::Permission;
use bulkhead_proto::wire::{GetUsageRequest, GetUsageResponse, NodeUsage, Usage};
use maud::{Markup, html};

use crate::context::PageContext;
use crate::health::Host;
use crate::query::Fetched;
use crate::ui::{self, Chart, Unit};

/// What the history in a response is the sum of.
#[derive(Debug, Clone, Copy)]
pub(super) enum Scope {
    Hosts,
    Tasks,
}

impl Scope {
    /// Returns whether the history continues. It ends when the last task stops.
    fn is_measured(self, response: &GetUsageResponse) -> bool {
        match self {
            Self::Hosts => !response.nodes.is_empty(),
            Self::Tasks => !response.tasks.is_empty(),
        }
    }

    /// Returns the name of the upper bound, and its values for CPU and for memory. A value of 0 means that there is none.
    fn limits(self, response: &GetUsageResponse) -> (&'static str, u64, u64) {
        let (nodes, tasks) = (response.nodes.iter(), response.tasks.iter());
        match self {
            Self::Hosts => (
                "capacity",
                total_limit(nodes.clone().map(|node| node.capacity_cpu_millis)),
                total_limit(nodes.map(|node| node.capacity_memory_bytes)),
            ),
            // The history includes the omitted tasks, whose limits are unknown.
            Self::Tasks if response.omitted > 0 => ("known limit", 0, 0),
            Self::Tasks => (
                "limit",
                total_limit(tasks.clone().map(|task| task.limit_cpu_millis)),
                total_limit(tasks.map(|task| task.limit_memory_bytes)),
            ),
        }
    }
}

/// Adds up limits. If one of them is 0, which means unlimited, so is the total.
fn total_limit(mut limits: impl Iterator<Item = u64>) -> u64 {
    limits
        .try_fold(0_u64, |total, limit| {
            (limit > 0).then(|| total.saturating_add(limit))
        })
        .unwrap_or(0)
}

/// Renders the charts of CPU and memory use, and names the nodes that are missing from them.
pub(super) fn charts(cx: &PageContext<'_>, usage: &Fetched<'_, GetUsageResponse>, scope: Scope) -> Markup {
    let missing = usage.ready().map_or(&[][..], |response| &response.missing);
    let body = ui::fetched(usage, |response| {
        let (limit_name, cpu_limit, memory_limit) = scope.limits(response);
        // The newest point of a history that continues counts as the present, whatever this machine's clock says.
        let newest = response.history.last().filter(|_| scope.is_measured(response));
        let now = newest.map_or(cx.now, |sample| sample.at);
        let chart = |name, unit, limit, value: fn(&Usage) -> u64| {
            let samples = Vec::from_iter(response.history.iter().map(|sample| (sample.at, value(sample))));
            ui::chart(&Chart {
                name,
                unit,
                samples: &samples,
                now,
                limit: (limit_name, limit),
            })
        };
        html! {
            @if response.history.is_empty() {
                p.muted { "There are no samples yet. Workers measure tasks while they run." }
            } @else {
                .charts {
                    (chart("CPU", Unit::CpuMillis, cpu_limit, |sample| sample.cpu_millis))
                    (chart("Memory", Unit::Bytes, memory_limit, |sample| sample.memory_bytes))
                }
            }
            (ui::missing_sources(missing))
        }
    });
    ui::card("Resource usage", body)
}

/// Requests the current load of the workers among `hosts`. Only a user who may read the whole cluster gets it.
pub(super) fn of_hosts<'a>(cx: &PageContext<'a>, hosts: &[Host<'_>]) -> &'a [NodeUsage] {
    let workers = hosts.iter().filter(|host| host.node.role().runs_tasks());
    let nodes = Vec::from_iter(workers.map(|host| host.node.name.clone()));
    if nodes.is_empty() || !cx.cluster.access.allows(Permission::Read, "") {
        return &[];
    }
    let request = GetUsageRequest {
        nodes,
        hosts_only: true,
        ..Default::default()
    };
    cx.usage(request).ready().map_or(&[], |response| &response.nodes)
}

/// Renders the meters of a host's CPU and memory, if `all` has a sample of it.
pub(super) fn host_meters(all: &[NodeUsage], host: &Host<'_>) -> Option<[Markup; 2]> {
    let node = all.iter().find(|node| node.node_id == host.node.id)?;
    Some(meters(
        node.usage.as_ref()?,
        node.capacity_cpu_millis,
        node.capacity_memory_bytes,
    ))
}

/// Renders the meters of CPU and memory. A limit of 0 means that there is none.
pub(super) fn meters(sample: &Usage, cpu_limit: u64, memory_limit: u64) -> [Markup; 2] {
    [
        ui::meter(
            &Unit::CpuMillis.format(sample.cpu_millis),
            sample.cpu_millis,
            cpu_limit,
        ),
        ui::meter(
            &Unit::Bytes.format(sample.memory_bytes),
            sample.memory_bytes,
            memory_limit,
        ),
    ]
}

/// Renders a meter that names its limit: `2GiB of 10GiB`.
pub(super) fn share(unit: Unit, used: u64, limit: u64) -> Markup {
    let label = match limit {
        0 => unit.format(used),
        limit => format!("{} of {}", unit.format(used), unit.format(limit)),
    };
    ui::meter(&label, used, limit)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_task_without_a_limit_makes_the_total_unlimited() {
        for (limits, want) in [
            (&[1, 2][..], 3),
            (&[1, 0, 2], 0),
            (&[], 0),
            (&[u64::MAX, 1], u64::MAX),
        ] {
            assert_eq!(total_limit(limits.iter().copied()), want, "{limits:?}");
        }
    }
}
