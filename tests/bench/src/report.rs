//! The table of benchmark results, as text and as JSON.

use std::collections::BTreeSet;

use serde::Serialize;

pub(crate) use crate::measurement::MeasurementUnit;
use crate::measurement::{Measurement, thousands};
use crate::peer::Peer;
use crate::samples::SampleStatistics;
use crate::system::BenchmarkMachineInfo;

/// One row of the results table.
#[derive(Debug, Clone, Default, Serialize)]
pub(crate) struct BenchmarkResultRow {
    /// The name of the measurement, which identifies the row across runs.
    pub(crate) what: String,
    pub(crate) median: String,
    pub(crate) p99: String,
    pub(crate) n: String,
    /// CPU time, with its unit.
    pub(crate) cpu: String,
    /// Related figures, such as the maximum or the number of retries.
    pub(crate) remark: String,
    /// The CPU usage of unrelated processes during the measurement, in percent.
    pub(crate) others_percent: Option<f64>,
    /// The median as a number. Only rows that have one are charted and compared between builds.
    pub(crate) measurement: Option<Measurement>,
    /// The raw numbers behind the row.
    pub(crate) figures: serde_json::Value,
}

impl BenchmarkResultRow {
    /// Creates the report table's row for a failed benchmark. The full error appears only in the JSON report,
    /// because a table cell fits only a few words.
    pub(crate) fn failed(what: impl Into<String>, why: &str) -> Self {
        Self {
            what: what.into(),
            median: "failed".to_owned(),
            figures: serde_json::json!({ "error": why }),
            ..Self::default()
        }
    }

    /// Creates the row for a benchmark that lacks a tool.
    pub(crate) fn skipped(what: &str, tool: &str) -> Self {
        Self {
            what: what.to_owned(),
            median: "skipped".to_owned(),
            remark: format!("needs {tool}"),
            ..Self::default()
        }
    }

    /// Sets Bulkhead's result.
    pub(crate) fn with_value(mut self, median: f64, unit: MeasurementUnit) -> Self {
        self.median = unit.format(median);
        self.measurement = Some(Measurement::new(median, unit));
        self
    }

    /// Sets Bulkhead's result, the p99 and n from `summary`.
    pub(crate) fn with_summary(mut self, summary: &SampleStatistics, unit: MeasurementUnit) -> Self {
        self.p99 = unit.format(summary.p99);
        self.n = thousands(summary.n as f64);
        self.with_value(summary.p50, unit)
    }

    /// Adds a peer's median, in the unit of Bulkhead's result. `None` marks the peer as skipped.
    ///
    /// Panics if Bulkhead's result has not been set.
    pub(crate) fn with_peer(mut self, peer: Peer, median: Option<f64>) -> Self {
        let measurement = self.measurement.as_mut();
        let measurement = measurement.expect("a benchmark sets its own result before those of its peers");
        measurement.peers.insert(peer, median);
        self
    }

    /// Returns the row's cells, with one for each of `peers`.
    fn cells(&self, peers: &BTreeSet<Peer>) -> Vec<String> {
        let mut cells =
            Vec::from([&self.what, &self.median, &self.p99, &self.n, &self.cpu].map(String::clone));
        cells.extend(peers.iter().map(|peer| self.peer_cell(*peer).unwrap_or_default()));
        cells.push(self.remark.clone());
        cells.push(
            self.others_percent
                .map_or_else(String::new, |percent| format!("{percent:.0}%")),
        );
        cells
    }

    fn peer_cell(&self, peer: Peer) -> Option<String> {
        let measurement = self.measurement.as_ref()?;
        let theirs = measurement.unit.format((*measurement.peers.get(&peer)?)?);
        if measurement.unit == MeasurementUnit::Count {
            return Some(theirs);
        }
        Some(format!(
            "{theirs} ({:.2} ×)",
            measurement.speed_relative_to(peer)?
        ))
    }
}

/// All results, and the machine on which they were measured.
#[derive(Debug, Serialize)]
pub(crate) struct BenchmarkReport {
    machine: BenchmarkMachineInfo,
    rows: Vec<BenchmarkResultRow>,
}

const LEGEND: &str = "median, p99: of the n values; for writes, rates of the rounds and latencies of all writes.\n\
    A peer's column has its median, and how many times as fast Bulkhead was.\n\
    others: the CPU usage of unrelated processes during the measurement.\n";

impl BenchmarkReport {
    pub(crate) fn new(machine: BenchmarkMachineInfo) -> Self {
        Self {
            machine,
            rows: Vec::new(),
        }
    }

    pub(crate) fn add(&mut self, row: BenchmarkResultRow) {
        self.rows.push(row);
    }

    pub(crate) fn json(&self) -> String {
        let mut text = serde_json::to_string_pretty(self).unwrap_or_default(); // plain data always encodes
        text.push('\n');
        text
    }

    /// Formats the results as a table with a column for each measured peer, and lists the skipped peers.
    pub(crate) fn table(&self) -> String {
        let measured = self.peers(Option::is_some);
        let mut headers = Vec::from(["what", "median", "p99", "n", "CPU"].map(str::to_owned));
        headers.extend(measured.iter().map(Peer::to_string));
        headers.extend(["remark", "others"].map(str::to_owned));
        let rows: Vec<Vec<String>> = self.rows.iter().map(|row| row.cells(&measured)).collect();
        let mut text = format!(
            "\n{}\n\n{}\n{LEGEND}",
            self.machine,
            format_table(&headers, &rows)
        );
        for peer in self.peers(Option::is_none) {
            let reason = if peer == Peer::Compose {
                "it needs a running Docker, and Compose v2 as `docker compose` or in COMPOSE".to_owned()
            } else {
                format!("`{}` is not available", peer.executable())
            };
            text.push_str(&format!("Skipped {peer}: {reason}.\n"));
        }
        text
    }

    /// Returns the peers that have a result for which `filter` returns true.
    fn peers(&self, filter: fn(&Option<f64>) -> bool) -> BTreeSet<Peer> {
        let measurements = self.rows.iter().filter_map(|row| row.measurement.as_ref());
        let results = measurements.flat_map(|measurement| &measurement.peers);
        results
            .filter(|(_, result)| filter(result))
            .map(|(peer, _)| *peer)
            .collect()
    }
}

/// Formats a Markdown table whose columns also line up as plain text.
pub(crate) fn format_table(headers: &[String], rows: &[Vec<String>]) -> String {
    let width = |(column, header): (usize, &String)| {
        let cells = rows.iter().map(|row| &row[column]).chain([header]);
        cells.map(|cell| cell.chars().count()).max().unwrap_or(0)
    };
    let widths: Vec<usize> = headers.iter().enumerate().map(width).collect();
    let format_line = |cells: &[String]| {
        let padded = cells
            .iter()
            .zip(&widths)
            .map(|(cell, width)| format!("{cell:width$}"));
        format!("| {} |\n", padded.collect::<Vec<_>>().join(" | "))
    };
    let rule: Vec<String> = widths.iter().map(|width| "-".repeat(*width)).collect();
    let lines = [headers, &rule].into_iter().chain(rows.iter().map(Vec::as_slice));
    lines.map(format_line).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write_rate(rate: f64) -> BenchmarkResultRow {
        BenchmarkResultRow::default().with_value(rate, MeasurementUnit::PerSecond)
    }

    #[test]
    fn table_has_a_column_for_each_measured_peer_and_names_the_skipped_ones() {
        let mut report = BenchmarkReport::new(BenchmarkMachineInfo::default());
        let row = write_rate(3000.0).with_peer(Peer::Etcd, Some(2000.0));
        report.add(row.with_peer(Peer::Nomad, None));
        report.add(BenchmarkResultRow::failed("theirs", "a line\nand another"));
        let table = report.table();
        let lines: Vec<&str> = table.lines().filter(|line| line.starts_with('|')).collect();
        assert_eq!(lines.len(), 4);
        let widths: Vec<usize> = lines.iter().map(|line| line.chars().count()).collect();
        assert!(widths.windows(2).all(|pair| pair[0] == pair[1]), "{table}");
        assert!(
            lines[0].contains("etcd without TLS") && !lines[0].contains("Nomad"),
            "{table}"
        );
        assert!(lines[2].contains("| 2,000/s (1.50 ×) |"), "{table}");
        assert!(lines[3].contains("| failed "), "{table}");
        assert!(
            table.contains("Skipped Nomad: `nomad` is not available."),
            "{table}"
        );
        assert!(report.json().contains(r"a line\nand another"));
    }
}
