//! `calls`: who called whom, and what was refused.

use std::collections::BTreeMap;
use std::time::Duration;

use bulkhead_proto::wire::{ListCallsRequest, ListCallsResponse, SeenCall};
use clap::Args;
use serde_json::{Value, json};

use crate::app::App;
use crate::connection::Control;
use crate::output::{Filters, Listing, Row, text};
use crate::refusal::{Exit, Refusal};

/// With `--live`, the workers are asked this often.
const LOOK: Duration = Duration::from_secs(2);
/// Whoever is outside of the cluster, as people read it.
const OUTSIDE: &str = "(outside)";

/// Flags of `calls`.
#[derive(Debug, Args)]
pub(crate) struct Calls {
    /// Only calls of this service and to it
    service: Option<String>,
    /// Only calls that were refused, or would be if their policy were enforced
    #[arg(long)]
    refused: bool,
    /// Keeps printing new calls, every two seconds
    #[arg(long)]
    live: bool,
    /// Prints a picture for Graphviz: 'bulkhead calls --dot | dot -Tsvg > calls.svg'
    #[arg(long, conflicts_with = "live")]
    dot: bool,
    #[command(flatten)]
    filters: Filters,
}

pub(crate) async fn run(options: Calls, app: &mut App<'_>) -> Result<Exit, Refusal> {
    let service = options.service.unwrap_or_default();
    let mut before = BTreeMap::new();
    loop {
        let mut answer = ask(app, service.clone()).await?;
        for missing in &answer.missing {
            app.say(&format!("no answer from: {missing}"));
        }
        if let left_out @ 1.. = answer.left_out {
            app.say(&format!("{left_out} kinds of calls are left out; name a service"));
        }
        if options.refused {
            answer.calls.retain(|it| it.refused + it.unlisted > 0);
        }
        if options.dot {
            app.print(&dot(&answer.calls))?;
            return Ok(Exit::Done);
        }
        let counts = |it: &SeenCall| (place(it), [it.passed, it.refused, it.unlisted]);
        let now = answer.calls.iter().map(counts).collect();
        if options.live && !before.is_empty() {
            let new = answer.calls.into_iter().filter_map(|it| since(&before, it));
            answer.calls = new.collect();
        }
        if !options.live || !answer.calls.is_empty() {
            let listing = Listing {
                headers: &[
                    "FROM", "TO", "REQUEST", "CALLS", "OPEN", "REFUSED", "TOOK", "LAST",
                ],
                keys: &["from", "to", "port"],
                rows: answer.calls.iter().map(row).collect(),
            };
            app.list(listing, &options.filters)?;
        }
        if !options.live {
            return Ok(Exit::Done);
        }
        before = now;
        tokio::select! {
            biased;
            _ = tokio::signal::ctrl_c() => return Ok(Exit::Interrupted),
            () = tokio::time::sleep(LOOK) => {}
        }
    }
}

/// What the workers have counted.
pub(crate) async fn ask(app: &App<'_>, service: String) -> Result<ListCallsResponse, Refusal> {
    let request = ListCallsRequest { service };
    let mut connection = app.connect()?;
    connection.ask("calls", request, Control::list_calls).await
}

type Place = (String, String, u32, String);

fn place(it: &SeenCall) -> Place {
    (it.caller.clone(), it.called.clone(), it.port, it.request.clone())
}

/// What came to a kind of calls since they were counted before; nothing if nothing did.
fn since(before: &BTreeMap<Place, [u64; 3]>, mut it: SeenCall) -> Option<SeenCall> {
    let known = before.get(&place(&it)).copied().unwrap_or_default();
    let counts = [&mut it.passed, &mut it.refused, &mut it.unlisted];
    for (count, known) in counts.into_iter().zip(known) {
        // Where a node's proxy began anew, so did its counts.
        *count = count.checked_sub(known).unwrap_or(*count);
    }
    (it.passed + it.refused > 0).then_some(it)
}

fn caller(it: &SeenCall) -> &str {
    text::or(&it.caller, OUTSIDE)
}

fn row(it: &SeenCall) -> Row {
    let refused = match (it.refused, it.unlisted) {
        (refused, 0) => refused.to_string(),
        (0, unlisted) => format!("{unlisted} would be"),
        (refused, unlisted) => format!("{refused}, {unlisted} would be"),
    };
    let took = mean(it).map_or_else(|| "-".into(), |millis| format!("{millis} ms"));
    Row {
        id: format!("{} {}:{}", caller(it), it.called, it.port),
        cells: vec![
            caller(it).to_owned(),
            format!("{}:{}", it.called, it.port),
            text::or_dash(&it.request),
            it.passed.to_string(),
            it.open.to_string(),
            refused,
            took,
            format!("{} ago", text::rough(Duration::from_millis(it.last_ms_ago))),
        ],
        json: json(it),
    }
}

/// How long those that ended took.
fn mean(it: &SeenCall) -> Option<u64> {
    let ended = it.passed.saturating_sub(it.open.into());
    it.lasted_ms.checked_div(ended)
}

fn json(it: &SeenCall) -> Value {
    json!({
        "from": caller(it), "to": it.called, "port": it.port, "request": it.request,
        "passed": it.passed, "refused": it.refused, "would_be_refused": it.unlisted, "open": it.open,
        "mean_ms": mean(it), "last_ms_ago": it.last_ms_ago, "reference": it.reference,
    })
}

/// The picture of an application: an arrow for each pair, red where something was refused.
fn dot(calls: &[SeenCall]) -> String {
    let mut arrows: BTreeMap<(&str, &str), (u64, u64)> = BTreeMap::new();
    for it in calls {
        let (passed, refused) = arrows.entry((caller(it), &it.called)).or_default();
        *passed += it.passed;
        *refused += it.refused;
    }
    let quoted = |text: &str| format!("\"{}\"", text.replace(['"', '\\'], "'"));
    let mut picture = "digraph calls {\n  rankdir=LR;\n  node [shape=box];\n".to_owned();
    for ((from, to), counts) in arrows {
        let (label, color) = match counts {
            (passed, 0) => (passed.to_string(), "black"),
            (0, refused) => (format!("{refused} refused"), "red"),
            (passed, refused) => (format!("{passed}, {refused} refused"), "red"),
        };
        let from = quoted(from);
        let to = quoted(to);
        picture += &format!("  {from} -> {to} [label=\"{label}\", color={color}];\n");
    }
    picture + "}\n"
}

#[cfg(test)]
mod tests {
    use super::*;

    fn call(caller: &str, called: &str, passed: u64, refused: u64) -> SeenCall {
        SeenCall {
            caller: caller.into(),
            called: called.into(),
            port: 80,
            passed,
            refused,
            lasted_ms: 30,
            ..Default::default()
        }
    }

    #[test]
    fn the_picture_has_an_arrow_for_each_pair() {
        let calls = [
            call("", "web", 7, 0),
            call("web", "api", 3, 0),
            call("web", "api", 0, 2),
            call("web", "8.8.8.8", 0, 1),
        ];
        let want = "\
digraph calls {
  rankdir=LR;
  node [shape=box];
  \"(outside)\" -> \"web\" [label=\"7\", color=black];
  \"web\" -> \"8.8.8.8\" [label=\"1 refused\", color=red];
  \"web\" -> \"api\" [label=\"3, 2 refused\", color=red];
}
";
        assert_eq!(dot(&calls), want);
    }

    #[test]
    fn live_shows_what_came_since() {
        let before = [(place(&call("", "web", 0, 0)), [7, 1, 0])].into();
        assert_eq!(since(&before, call("", "web", 7, 1)), None);
        assert_eq!(since(&before, call("", "web", 9, 1)).map(|it| it.passed), Some(2));
        assert_eq!(
            since(&before, call("", "web", 3, 0)).map(|it| it.passed),
            Some(3),
            "counted anew"
        );
    }

    #[test]
    fn a_row_says_how_long_calls_take() {
        let row = row(&SeenCall {
            unlisted: 2,
            open: 1,
            ..call("web", "api", 4, 0)
        });
        assert_eq!(
            row.cells[..7],
            ["web", "api:80", "-", "4", "1", "2 would be", "10 ms"]
        );
    }
}
