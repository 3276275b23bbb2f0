//! Saves the nodes' logs next to the report, and extracts the failed TLS handshakes between nodes.

use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;

use super::cluster::{LiveCluster, TargetClusterNode};
use super::micros;
use super::record::{ChaosRunEvent, ChaosRunEventKind};

/// Only this many bytes at the end of a log are saved.
const MAX_LOG_BYTES: usize = 16 << 20;
/// The maximum number of bytes of error lines that are saved from one log. The earliest errors are kept.
const MAX_ERROR_BYTES: usize = 1 << 20;

/// Saves each node's log in `directory`. Returns the failed TLS handshakes that the logs report, with times
/// relative to `began`.
pub(super) async fn save(
    cluster: &LiveCluster,
    nodes: &[TargetClusterNode],
    directory: &Path,
    began: jiff::Timestamp,
) -> anyhow::Result<Vec<ChaosRunEvent>> {
    fs::create_dir_all(directory).with_context(|| format!("could not create {}", directory.display()))?;
    let mut events = Vec::new();
    for (node, TargetClusterNode { name, .. }) in nodes.iter().enumerate() {
        // Logs of remote nodes are not available.
        let Ok(log) = cluster.log(node).await else {
            continue;
        };
        let tail = &log[log.len().saturating_sub(MAX_LOG_BYTES)..];
        fs::write(directory.join(format!("{name}.log")), tail)?;
        // The reason for an exit is logged once and may precede the saved tail.
        let errors = errors(&String::from_utf8_lossy(&log), MAX_ERROR_BYTES);
        fs::write(directory.join(format!("{name}.errors.log")), errors)?;
        for (at, address) in failed_handshakes(&String::from_utf8_lossy(tail)) {
            // Ignore clients that are not nodes.
            if let Some(other) = nodes.iter().find(|peer| peer.address.to_string() == address) {
                let at_us = micros(Duration::try_from(at.duration_since(began)).unwrap_or_default());
                let with = other.name.clone();
                let what = ChaosRunEventKind::HandshakeFailed { node, with };
                events.push(ChaosRunEvent { at_us, what });
            }
        }
    }
    Ok(events)
}

/// Returns the error lines of a log and the lines without a level, up to `max_bytes` bytes.
fn errors(log: &str, max_bytes: usize) -> String {
    let ordinary = [" INFO ", " WARN ", " DEBUG ", " TRACE "];
    let mut errors = String::new();
    for line in log.lines() {
        let level: String = line
            .chars()
            .skip_while(|character| *character != ' ')
            .take(8)
            .collect();
        let is_ordinary = ordinary.iter().any(|marker| level.contains(marker));
        if !is_ordinary && errors.len() + line.len() < max_bytes {
            errors.push_str(line);
            errors.push('\n');
        }
    }
    errors
}

/// Returns the time and peer address of each handshake that failed because of a certificate.
fn failed_handshakes(log: &str) -> Vec<(jiff::Timestamp, String)> {
    let of_line = |line: &str| {
        let rest = line.split_once("handshake rejected address=")?.1;
        let certificate = ["UnknownCA", "UnknownIssuer", "certificate"]
            .iter()
            .any(|marker| rest.contains(marker));
        let at = line.split(' ').next()?.parse().ok()?;
        let address = rest.split(' ').next()?.rsplit_once(':')?.0;
        certificate.then(|| (at, address.to_owned()))
    };
    log.lines().filter_map(of_line).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_lines_are_extracted_from_daemon_log() {
        let log = "2026-11-29T02:47:16.8Z  INFO audit: an ERROR that is none\n\
                   2026-11-29T02:47:17.8Z ERROR raft: it stopped\n\
                   2026-11-29T02:47:18.8Z  WARN raft: late\n\
                   bulkhead-manager: the replica stopped\n";
        let wanted = "2026-11-29T02:47:17.8Z ERROR raft: it stopped\nbulkhead-manager: the replica stopped\n";
        assert_eq!(errors(log, 1_000), wanted);
        assert_eq!(
            errors(log, 60),
            wanted.lines().next().unwrap_or_default().to_owned() + "\n"
        );
    }

    #[test]
    fn failed_handshake_is_parsed_from_log() {
        let log = "2026-11-29T02:47:16.8Z  INFO audit: handshake rejected address=10.77.0.6:41030 error=received fatal alert: UnknownCA\n\
                   2026-11-29T02:47:17.8Z  INFO audit: handshake rejected address=10.77.0.6:41030 error=connection reset\n\
                   2026-11-29T02:47:18.8Z  INFO other: UnknownCA\n";
        let found = failed_handshakes(log);
        assert_eq!(found.len(), 1);
        assert_eq!(
            (found[0].0.to_string().as_str(), found[0].1.as_str()),
            ("2026-11-29T02:47:16.8Z", "10.77.0.6")
        );
    }
}
