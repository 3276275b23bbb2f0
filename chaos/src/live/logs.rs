//! Keeps the nodes' logs beside the report, and reads off them which handshakes between nodes failed.

use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;

use super::cluster::{Cluster, Node};
use super::micros;
use super::record::{Event, What};

/// Of a log so many bytes are kept, the last ones.
const LOG_BYTES: usize = 16 << 20;
/// Of all errors in it these many bytes, the first ones.
const ERROR_BYTES: usize = 1 << 20;

/// Writes the log of each node into a folder, and returns the failed handshakes that they tell of, with times since `began`.
pub(super) async fn keep(
    cluster: &Cluster,
    nodes: &[Node],
    folder: &Path,
    began: jiff::Timestamp,
) -> anyhow::Result<Vec<Event>> {
    fs::create_dir_all(folder).with_context(|| format!("could not make {}", folder.display()))?;
    let mut events = Vec::new();
    for (node, Node { name, .. }) in nodes.iter().enumerate() {
        // Of a cluster on other machines there is none to be had.
        let Ok(log) = cluster.log(node).await else {
            continue;
        };
        let tail = &log[log.len().saturating_sub(LOG_BYTES)..];
        fs::write(folder.join(format!("{name}.log")), tail)?;
        // Why a program ended is said once, and may be far back.
        let errors = errors(&String::from_utf8_lossy(&log), ERROR_BYTES);
        fs::write(folder.join(format!("{name}.errors.log")), errors)?;
        for (at, address) in refused(&String::from_utf8_lossy(tail)) {
            // Clients come and go as they like.
            if let Some(other) = nodes.iter().find(|it| it.address.to_string() == address) {
                let at_us = micros(Duration::try_from(at.duration_since(began)).unwrap_or_default());
                let with = other.name.clone();
                let what = What::HandshakeFailed { node, with };
                events.push(Event { at_us, what });
            }
        }
    }
    Ok(events)
}

/// The lines of a log that are errors, or said before or after it was one, up to so many bytes.
fn errors(log: &str, most: usize) -> String {
    let ordinary = [" INFO ", " WARN ", " DEBUG ", " TRACE "];
    let mut errors = String::new();
    for line in log.lines() {
        let level: String = line.chars().skip_while(|it| *it != ' ').take(8).collect();
        let is_ordinary = ordinary.iter().any(|it| level.contains(it));
        if !is_ordinary && errors.len() + line.len() < most {
            errors.push_str(line);
            errors.push('\n');
        }
    }
    errors
}

/// Handshakes that a node refused, or was refused, for a certificate's sake: when, and who was at the other end.
fn refused(log: &str) -> Vec<(jiff::Timestamp, String)> {
    let of_line = |line: &str| {
        let rest = line.split_once("handshake refused address=")?.1;
        let certificate = ["UnknownCA", "UnknownIssuer", "certificate"]
            .iter()
            .any(|it| rest.contains(it));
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
    fn errors_are_told_from_what_is_ordinary() {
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
    fn a_refused_handshake_is_read_off_a_log() {
        let log = "2026-11-29T02:47:16.8Z  INFO audit: handshake refused address=10.77.0.6:41030 error=received fatal alert: UnknownCA\n\
                   2026-11-29T02:47:17.8Z  INFO audit: handshake refused address=10.77.0.6:41030 error=connection reset\n\
                   2026-11-29T02:47:18.8Z  INFO other: UnknownCA\n";
        let found = refused(log);
        assert_eq!(found.len(), 1);
        assert_eq!(
            (found[0].0.to_string().as_str(), found[0].1.as_str()),
            ("2026-11-29T02:47:16.8Z", "10.77.0.6")
        );
    }
}
