//! `traffic`: shows the traffic between services, including what was denied and what failed.

use std::collections::BTreeMap;
use std::time::Duration;

use bulkhead_client::connection::Control;
use bulkhead_client::traffic::{destination_label, format_hints};
use bulkhead_proto::wire::{GetTrafficStatsRequest, GetTrafficStatsResponse, TrafficStats};
use clap::Args;
use serde::Serialize;

use crate::app::CliInvocation;
use crate::error::{CliError, Exit};
use crate::output::{FilterArgs, OutputTable, OutputTableRow, text, to_value};

/// Poll interval for `--live`.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The label that is shown as the source of traffic from external clients.
const OUTSIDE: &str = "(outside)";

/// Flags of `traffic`.
#[derive(Debug, Args)]
pub(crate) struct TrafficOptions {
    /// Show only traffic from or to this service
    service: Option<String>,
    /// Show only traffic that was denied, or would be if its policy were enforced
    #[arg(long)]
    denied: bool,
    /// Keep printing new traffic, every two seconds
    #[arg(long)]
    live: bool,
    /// Print a Graphviz graph: 'bulkhead traffic --dot | dot -Tsvg > traffic.svg'
    #[arg(long, conflicts_with = "live")]
    dot: bool,
    #[command(flatten)]
    filters: FilterArgs,
}

pub(crate) async fn run(options: TrafficOptions, app: &mut CliInvocation<'_>) -> Result<Exit, CliError> {
    let service = options.service.unwrap_or_default();
    let mut before = BTreeMap::new();
    loop {
        let mut response = fetch_stats(app, service.clone()).await?;
        for missing in &response.missing {
            app.info(&format!("no response from: {missing}"));
        }
        if let omitted @ 1.. = response.omitted {
            app.info(&format!(
                "{omitted} entries are omitted; specify a service to narrow the list"
            ));
        }
        if options.denied {
            response.stats.retain(|stats| stats.denied + stats.unlisted > 0);
        }
        if options.dot {
            app.raw_output("a Graphviz graph")?.print(&dot(&response.stats))?;
            return Ok(Exit::Done);
        }
        let counts = |stats: &TrafficStats| {
            (
                stats_key(stats),
                [stats.allowed, stats.denied, stats.failed, stats.unlisted],
            )
        };
        let now = response.stats.iter().map(counts).collect();
        if options.live && !before.is_empty() {
            let new = response
                .stats
                .into_iter()
                .filter_map(|stats| delta_since(&before, stats));
            response.stats = new.collect();
        }
        if !options.live || !response.stats.is_empty() {
            let listing = OutputTable {
                headers: &[
                    "FROM",
                    "TO",
                    "REQUEST",
                    "ALLOWED",
                    "OPEN",
                    "DENIED",
                    "FAILED",
                    "DURATION",
                    "LAST SEEN",
                ],
                keys: &["from", "to", "port"],
                rows: response.stats.iter().map(row).collect(),
            };
            app.list(listing, &options.filters)?;
            for hint in format_hints(response.stats) {
                app.info(&hint);
            }
        }
        if !options.live {
            return Ok(Exit::Done);
        }
        before = now;
        tokio::select! {
            biased;
            _ = tokio::signal::ctrl_c() => return Ok(Exit::Interrupted),
            () = tokio::time::sleep(POLL_INTERVAL) => {}
        }
    }
}

/// Fetches the traffic statistics of all workers.
pub(crate) async fn fetch_stats(
    app: &CliInvocation<'_>,
    service: String,
) -> Result<GetTrafficStatsResponse, CliError> {
    let request = GetTrafficStatsRequest { service };
    let mut connection = app.connect()?;
    connection
        .query("traffic", request, Control::get_traffic_stats)
        .await
}

type StatsKey = (String, String, u32, String);

fn stats_key(stats: &TrafficStats) -> StatsKey {
    (
        stats.source.clone(),
        stats.destination.clone(),
        stats.port,
        stats.request.clone(),
    )
}

/// Returns the increase of an entry's counters since the previous poll, or `None` if there was no new
/// traffic.
fn delta_since(before: &BTreeMap<StatsKey, [u64; 4]>, mut stats: TrafficStats) -> Option<TrafficStats> {
    let known = before.get(&stats_key(&stats)).copied().unwrap_or_default();
    let counts = [
        &mut stats.allowed,
        &mut stats.denied,
        &mut stats.failed,
        &mut stats.unlisted,
    ];
    for (count, known) in counts.into_iter().zip(known) {
        // A proxy restart resets its counters.
        *count = count.checked_sub(known).unwrap_or(*count);
    }
    (stats.allowed > 0 || stats.denied > 0 || stats.failed > 0).then_some(stats)
}

fn source_label(stats: &TrafficStats) -> &str {
    text::or(&stats.source, OUTSIDE)
}

fn row(stats: &TrafficStats) -> OutputTableRow {
    let denied = match (stats.denied, stats.unlisted) {
        (denied, 0) => denied.to_string(),
        (denied, unlisted) => format!("{denied} ({unlisted} if enforced)"),
    };
    let duration = mean_duration_ms(stats).map_or_else(|| "-".into(), |millis| format!("{millis} ms"));
    OutputTableRow {
        id: format!("{} {}", source_label(stats), destination_label(stats)),
        cells: vec![
            source_label(stats).to_owned(),
            destination_label(stats),
            text::or_dash(&stats.request),
            stats.allowed.to_string(),
            stats.open.to_string(),
            denied,
            stats.failed.to_string(),
            duration,
            format!(
                "{} ago",
                text::rough_duration(Duration::from_millis(stats.last_ms_ago))
            ),
        ],
        json: to_value(json(stats)),
    }
}

/// Returns the mean duration of the completed connections or requests, in milliseconds.
fn mean_duration_ms(stats: &TrafficStats) -> Option<u64> {
    let completed = stats.allowed.saturating_sub(stats.open.into());
    stats.total_duration_ms.checked_div(completed)
}

/// The traffic from one client to one destination.
#[derive(Serialize)]
struct TrafficJson<'a> {
    from: &'a str,
    to: &'a str,
    port: u32,
    request: &'a str,
    allowed: u64,
    denied: u64,
    failed: u64,
    /// What the policy would deny if it were enforced.
    would_be_denied: u64,
    open: u32,
    mean_ms: Option<u64>,
    last_ms_ago: u64,
    reference: &'a str,
    hint: &'a str,
}

fn json(stats: &TrafficStats) -> TrafficJson<'_> {
    TrafficJson {
        from: source_label(stats),
        to: &stats.destination,
        port: stats.port,
        request: &stats.request,
        allowed: stats.allowed,
        denied: stats.denied,
        failed: stats.failed,
        would_be_denied: stats.unlisted,
        open: stats.open,
        mean_ms: mean_duration_ms(stats),
        last_ms_ago: stats.last_ms_ago,
        reference: &stats.reference,
        hint: &stats.hint,
    }
}

/// Renders the service graph in DOT format: one edge per pair, red if any traffic was denied.
fn dot(entries: &[TrafficStats]) -> String {
    let mut edges: BTreeMap<(&str, &str), (u64, u64)> = BTreeMap::new();
    for stats in entries {
        let (allowed, denied) = edges
            .entry((source_label(stats), &stats.destination))
            .or_default();
        *allowed += stats.allowed;
        *denied += stats.denied;
    }
    let quoted = |text: &str| format!("\"{}\"", text.replace(['"', '\\'], "'"));
    let mut graph = "digraph traffic {\n  rankdir=LR;\n  node [shape=box];\n".to_owned();
    for ((from, to), counts) in edges {
        let (label, color) = match counts {
            (allowed, 0) => (allowed.to_string(), "black"),
            (0, denied) => (format!("{denied} denied"), "red"),
            (allowed, denied) => (format!("{allowed}, {denied} denied"), "red"),
        };
        let from = quoted(from);
        let to = quoted(to);
        graph += &format!("  {from} -> {to} [label=\"{label}\", color={color}];\n");
    }
    graph + "}\n"
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(source: &str, destination: &str, allowed: u64, denied: u64) -> TrafficStats {
        TrafficStats {
            source: source.into(),
            destination: destination.into(),
            port: 80,
            allowed,
            denied,
            total_duration_ms: 30,
            ..Default::default()
        }
    }

    #[test]
    fn traffic_graph_has_one_edge_per_pair_of_services() {
        let entries = [
            entry("", "web", 7, 0),
            entry("web", "api", 3, 0),
            entry("web", "api", 0, 2),
            entry("web", "8.8.8.8", 0, 1),
        ];
        let want = "\
digraph traffic {
  rankdir=LR;
  node [shape=box];
  \"(outside)\" -> \"web\" [label=\"7\", color=black];
  \"web\" -> \"8.8.8.8\" [label=\"1 denied\", color=red];
  \"web\" -> \"api\" [label=\"3, 2 denied\", color=red];
}
";
        assert_eq!(dot(&entries), want);
    }

    #[test]
    fn live_traffic_view_shows_counter_increases_since_previous_poll() {
        let before = [(stats_key(&entry("", "web", 0, 0)), [7, 1, 0, 0])].into();
        assert_eq!(delta_since(&before, entry("", "web", 7, 1)), None);
        assert_eq!(
            delta_since(&before, entry("", "web", 9, 1)).map(|stats| stats.allowed),
            Some(2)
        );
        assert_eq!(
            delta_since(&before, entry("", "web", 3, 0)).map(|stats| stats.allowed),
            Some(3),
            "the counters were reset"
        );
    }

    #[test]
    fn traffic_table_row_shows_mean_duration() {
        let row = row(&TrafficStats {
            unlisted: 2,
            failed: 5,
            open: 1,
            ..entry("web", "api", 4, 0)
        });
        assert_eq!(
            row.cells[..8],
            ["web", "api:80", "-", "4", "1", "0 (2 if enforced)", "5", "10 ms"]
        );
    }
}
