//! `debug bundle`: writes one archive with everything that is needed to diagnose a cluster, and with no secret.
//!
//! A cluster that needs a diagnosis is often partly broken. The command collects what it can, and lists the rest.

mod archive;
mod redaction;

use std::path::{Path, PathBuf};
use std::time::Duration;

use bulkhead_client::connection::{ApiConnection, Control};
use bulkhead_client::error::from_status;
use bulkhead_proto::object::{ObjectKindInfo, kind_info, plural};
use bulkhead_proto::text::printable;
use bulkhead_proto::wire::{
    ClusterStatus, DaemonLog, GetRotationRequest, Kind, ListItem, ListRequest, MetricsTarget, Role,
    WatchRequest,
};
use clap::Args;
use futures::future::join_all;
use futures::{StreamExt as _, stream};
use serde::Serialize;
use tokio::time::{Instant, timeout, timeout_at};

use self::archive::{BundleArchive, BundleFile};
use self::redaction::redacted_json;
use crate::app::CliInvocation;
use crate::commands::events::EventEntry;
use crate::error::{CliError, Code};
use crate::output::{OutputFormat, document, json_line, new_file, text, to_value};

/// The kinds of objects in a bundle. Secrets, configs, registries, users and tokens are never requested.
const KINDS: [Kind; 9] = [
    Kind::Cluster,
    Kind::Node,
    Kind::Service,
    Kind::Task,
    Kind::Stack,
    Kind::Network,
    Kind::Volume,
    Kind::Group,
    Kind::Instance,
];
/// The number of nodes that are queried at a time.
const CONCURRENT_NODES: usize = 16;
/// The time after which the remaining nodes are skipped.
const NODES_TIMEOUT: Duration = Duration::from_secs(300);
const EVENTS_TIMEOUT: Duration = Duration::from_secs(30);
/// The number of missing files that the command prints. The archive lists all of them.
const MAX_PRINTED_FAILURES: usize = 10;

/// Flags of `debug bundle`.
#[derive(Debug, Args)]
pub(crate) struct SupportBundleArgs {
    /// Archive to create, with mode 0600 [default: bulkhead-support-TIME.tar.gz]
    #[arg(short, long, value_name = "FILE")]
    output: Option<PathBuf>,
}

pub(crate) async fn run(args: SupportBundleArgs, app: &mut CliInvocation<'_>) -> Result<(), CliError> {
    let mut connection = app.connect()?;
    let status = connection.status().await?;
    let name = format!(
        "bulkhead-support-{}",
        jiff::Timestamp::now().strftime("%Y%m%dT%H%M%SZ")
    );
    let path = args.output.unwrap_or_else(|| format!("{name}.tar.gz").into());
    let archive = BundleArchive::new(new_file::create_private(&path)?, name);
    let written = tokio::select! {
        written = Box::pin(write(archive, &connection, &status)) => {
            written.map_err(|error| new_file::unwritable(&path, &error))
        }
        _ = tokio::signal::ctrl_c() => {
            Err(CliError::new(Code::Interrupted, "support bundle", "no archive was written", "run the command again"))
        }
    };
    let failures = written.inspect_err(|_| new_file::discard(&path))?;
    report(app, &path, &failures)
}

/// The result of `support-bundle`.
#[derive(Serialize)]
struct WrittenBundle<'a> {
    path: &'a str,
    /// What could not be collected.
    missing: &'a [String],
}

fn report(app: &mut CliInvocation<'_>, path: &Path, failures: &[String]) -> Result<(), CliError> {
    if !failures.is_empty() {
        let count = failures.len();
        app.print_stderr(&format!(
            "warning: the bundle is incomplete; missing.txt lists what is missing ({count}):"
        ));
        for failure in failures.iter().take(MAX_PRINTED_FAILURES) {
            app.print_stderr(&format!("  {failure}"));
        }
    }
    let path = path.display().to_string();
    app.show(
        || format!("{path}\n"),
        || WrittenBundle {
            path: &path,
            missing: failures,
        },
    )
}

/// Writes the archive, and returns a line for each file that is missing from it.
async fn write(
    mut archive: BundleArchive<std::fs::File>,
    connection: &ApiConnection,
    status: &ClusterStatus,
) -> std::io::Result<Vec<String>> {
    // Without a quorum, most of these requests take their whole timeout, so they run concurrently.
    let (mut for_daemons, kinds) = (connection.clone(), KINDS.into_iter().filter_map(kind_info));
    let (daemons, statuses, rotation, events, objects) = tokio::join!(
        for_daemons.list_daemons(),
        manager_statuses(connection.clone()),
        rotation(connection.clone()),
        past_events(connection.clone(), status.index),
        join_all(kinds.map(|kind| objects(connection.clone(), kind))),
    );
    for file in [summary(status), rotation, events]
        .into_iter()
        .chain(statuses)
        .chain(objects)
    {
        archive.add(file)?;
    }
    match daemons {
        Ok(listed) => add_daemons(&mut archive, connection, listed.targets).await?,
        Err(error) => archive.add(BundleFile::new("managers/, workers/", Err(error)))?,
    }
    archive.finish()
}

/// The content of `bundle.json`.
#[derive(Serialize)]
struct BundleSummary {
    created_at: Option<String>,
    cli_version: &'static str,
    cluster_id: String,
    feature_version: u32,
    stale: bool,
}

fn summary(status: &ClusterStatus) -> BundleFile {
    let summary = to_value(BundleSummary {
        created_at: text::time(text::now_ms()),
        cli_version: env!("CARGO_PKG_VERSION"),
        cluster_id: text::id(&status.cluster_id),
        feature_version: status.feature_version,
        stale: status.stale,
    });
    BundleFile::new("bundle.json", Ok(document(&summary, OutputFormat::Json)))
}

/// Returns the status of the cluster as each manager sees it.
async fn manager_statuses(mut connection: ApiConnection) -> Vec<BundleFile> {
    let results = match connection.each_status().await {
        Ok(results) => results,
        Err(error) => return vec![BundleFile::new("managers/*/status.json", Err(error))],
    };
    let files = results.into_iter().map(|result| BundleFile {
        path: format!("managers/{}/status.json", result.who),
        content: result
            .status
            .map(|status| document(&redacted_json("ClusterStatus", &status), OutputFormat::Json)),
    });
    files.collect()
}

async fn rotation(mut connection: ApiConnection) -> BundleFile {
    let status = connection
        .query("root rotation", GetRotationRequest {}, Control::get_rotation)
        .await;
    let content =
        status.map(|status| document(&redacted_json("RotationStatus", &status), OutputFormat::Json));
    BundleFile::new("rotation.json", content)
}

async fn objects(mut connection: ApiConnection, kind: ObjectKindInfo) -> BundleFile {
    let request = ListRequest {
        all: true,
        ..ListRequest::of(kind.kind)
    };
    // The spec of a task is one of its service's versions.
    let line = |item| {
        json_line(&redacted_json(
            "ListItem",
            &ListItem {
                spec: None,
                machine: None,
                ..item
            },
        ))
    };
    let content = connection
        .list(request)
        .await
        .map(|items| items.into_iter().map(line).collect());
    BundleFile::new(format!("objects/{}.jsonl", plural(kind.noun)), content)
}

/// Returns the events that the cluster retains up to the index `end`, in the format of `bulkhead events`.
async fn past_events(mut connection: ApiConnection, end: u64) -> BundleFile {
    let read = async {
        let request = WatchRequest {
            oldest: true,
            ..WatchRequest::default()
        };
        let mut stream = connection.query("events", request, Control::watch).await?;
        let mut lines = String::new();
        while let Some(response) = stream
            .message()
            .await
            .map_err(|status| from_status(&status, "events"))?
        {
            lines.extend(
                response
                    .events
                    .iter()
                    .filter_map(EventEntry::of)
                    .map(|entry| json_line(&to_value(entry))),
            );
            if response.index >= end {
                return Ok(Some(lines));
            }
        }
        Ok::<_, CliError>(None)
    };
    let content = match timeout(EVENTS_TIMEOUT, Box::pin(read)).await {
        Ok(Ok(lines)) => lines.ok_or_else(|| "the manager closed the stream".to_owned()),
        Ok(Err(error)) => Err(error.one_line()),
        Err(_) => Err(format!(
            "no complete response within {} s",
            EVENTS_TIMEOUT.as_secs()
        )),
    };
    BundleFile {
        path: "events.jsonl".to_owned(),
        content,
    }
}

/// Adds the metrics and the logs of every daemon. The managers come first, in case the time or the size runs out.
async fn add_daemons(
    archive: &mut BundleArchive<std::fs::File>,
    connection: &ApiConnection,
    mut daemons: Vec<MetricsTarget>,
) -> std::io::Result<()> {
    daemons.sort_by_key(|daemon| daemon.role() != Role::Manager);
    let deadline = Instant::now() + NODES_TIMEOUT;
    let mut results = stream::iter(&daemons)
        .map(|daemon| daemon_files(connection, daemon, deadline))
        .buffer_unordered(CONCURRENT_NODES);
    while let Some(files) = results.next().await {
        files.into_iter().try_for_each(|file| archive.add(file))?;
    }
    Ok(())
}

async fn daemon_files(
    connection: &ApiConnection,
    daemon: &MetricsTarget,
    deadline: Instant,
) -> Vec<BundleFile> {
    let directory = format!("{}s/{}", text::role(daemon.role()), daemon.node_name);
    let queries = async { tokio::join!(connection.daemon_metrics(daemon), connection.daemon_logs(daemon)) };
    let Ok((metrics, logs)) = timeout_at(deadline, Box::pin(queries)).await else {
        let reason = format!(
            "skipped, because the nodes took more than {} s",
            NODES_TIMEOUT.as_secs()
        );
        return vec![BundleFile {
            path: format!("{directory}/"),
            content: Err(reason),
        }];
    };
    vec![
        BundleFile::new(format!("{directory}/metrics.txt"), metrics),
        BundleFile::new(
            format!("{directory}/daemons.log"),
            logs.map(|logs| join_logs(&logs)),
        ),
    ]
}

/// Joins the logs of a node into one file, so that a node chooses neither the names nor the number of files.
fn join_logs(logs: &[DaemonLog]) -> String {
    let section = |log: &DaemonLog| format!("==> {} <==\n{}\n", printable(&log.daemon), log.text.trim_end());
    logs.iter().map(section).collect()
}
