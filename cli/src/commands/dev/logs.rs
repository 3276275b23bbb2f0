//! `dev logs`: prints the logs of a node's daemons.

use std::io::{Read, Seek, SeekFrom};
use std::os::unix::process::CommandExt as _;
use std::time::Duration;

use bulkhead_local_cluster::compose::ComposeCluster;
use bulkhead_local_cluster::layout::{ClusterDir, io_error, path_error};
use clap::Args;

use crate::app::CliInvocation;
use crate::error::{CliError, Code, Exit};

/// Poll interval for `--follow`.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Number of bytes at the end of the log that `--tail` searches.
const TAIL_BYTES: u64 = 4 << 20;
/// Maximum number of bytes that are printed at a time.
const CHUNK_BYTES: u64 = 1 << 20;

/// Flags of `dev logs`.
#[derive(Debug, Args)]
pub(super) struct DevLogsArgs {
    /// Name of the node
    node: String,
    /// Keep printing new lines until Ctrl-C
    #[arg(short, long)]
    follow: bool,
    /// Print only this many lines from the end
    #[arg(short = 'n', long, value_name = "LINES")]
    tail: Option<usize>,
}

pub(super) async fn run(
    directory: &ClusterDir,
    options: DevLogsArgs,
    app: &mut CliInvocation<'_>,
) -> Result<Exit, CliError> {
    let mut output = app.raw_output("a daemon's log")?;
    let cluster = directory.cluster()?;
    let node = cluster.node(&options.node)?;
    if let Some(containers) = ComposeCluster::of(directory, &cluster) {
        let mut logs = containers.logs_command().await;
        logs.args(options.follow.then_some("--follow"));
        logs.args(options.tail.map(|lines| format!("--tail={lines}")));
        logs.arg(&node.name);
        let help = "check that Docker Compose is installed";
        return Err(path_error(&containers.file(), Code::DevFailed, logs.exec(), help));
    }
    let path = directory.log(node);
    let failed = |e: std::io::Error| io_error(&path, &e);
    let mut file = std::fs::File::open(&path).map_err(failed)?;
    let length = file.metadata().map_err(failed)?.len();
    if let Some(lines) = options.tail {
        file.seek(SeekFrom::Start(length.saturating_sub(TAIL_BYTES)))
            .map_err(failed)?;
        let text = read(&mut file, TAIL_BYTES).map_err(failed)?;
        output.print(last_lines(&text, lines))?;
    }
    loop {
        let text = read(&mut file, CHUNK_BYTES).map_err(failed)?;
        if !text.is_empty() {
            output.print(&text)?;
            continue;
        }
        if !options.follow {
            return Ok(Exit::Done);
        }
        tokio::select! {
            biased;
            _ = tokio::signal::ctrl_c() => return Ok(Exit::Done),
            () = tokio::time::sleep(POLL_INTERVAL) => {}
        }
    }
}

/// Reads up to `bytes` bytes as text.
fn read(file: &mut std::fs::File, bytes: u64) -> std::io::Result<String> {
    let mut raw = Vec::new();
    file.take(bytes).read_to_end(&mut raw)?;
    Ok(String::from_utf8_lossy(&raw).into_owned())
}

fn last_lines(text: &str, count: usize) -> &str {
    let body = text.strip_suffix('\n').unwrap_or(text);
    let start = body
        .rmatch_indices('\n')
        .nth(count.saturating_sub(1))
        .map_or(0, |(at, _)| at + 1);
    if count == 0 { "" } else { &text[start..] }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tail_of_dev_node_log_contains_only_complete_lines() {
        for (text, count, want) in [
            ("a\nb\nc\n", 2, "b\nc\n"),
            ("a\nb\nc", 1, "c"),
            ("a\n", 5, "a\n"),
            ("", 3, ""),
            ("a\nb\n", 0, ""),
        ] {
            assert_eq!(last_lines(text, count), want, "{text:?} {count}");
        }
    }
}
