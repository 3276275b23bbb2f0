//! The table of benchmark results, as text and as JSON.

use serde::Serialize;

use crate::samples::SampleStatistics;
use crate::system::BenchmarkMachineInfo;

/// One row of the results table.
#[derive(Debug, Clone, Default, Serialize)]
pub(crate) struct BenchmarkResultRow {
    /// The name of the measurement.
    pub(crate) what: String,
    pub(crate) median: String,
    pub(crate) p99: String,
    pub(crate) n: String,
    /// CPU time, with its unit.
    pub(crate) cpu: String,
    /// etcd's result in the same run.
    pub(crate) etcd: String,
    /// SwarmKit's result from an earlier measurement.
    pub(crate) swarmkit: &'static str,
    pub(crate) goal: &'static str,
    /// Whether the result meets the benchmark's goal. `None` if there is no goal, or no baseline to compare
    /// with.
    pub(crate) reached: Option<bool>,
    /// The comparison that decides whether the goal is met, usually as a ratio to a baseline.
    pub(crate) against: String,
    /// The CPU usage of unrelated processes during the measurement, in percent.
    pub(crate) others_percent: Option<f64>,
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

    /// Fills in the median, p99 and n from `summary`.
    pub(crate) fn with_summary(mut self, summary: &SampleStatistics, unit: MeasurementUnit) -> Self {
        self.median = unit.format(summary.p50);
        self.p99 = unit.format(summary.p99);
        self.n = thousands(summary.n as f64);
        self
    }
}

/// The unit in which a number is displayed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MeasurementUnit {
    Millis,
    Seconds,
    PerSecond,
    Mebibytes,
}

impl MeasurementUnit {
    pub(crate) fn format(self, value: f64) -> String {
        match self {
            Self::Millis if value < 10.0 => format!("{value:.2} ms"),
            Self::Millis => format!("{value:.0} ms"),
            Self::Seconds => format!("{value:.2} s"),
            Self::PerSecond => format!("{}/s", thousands(value)),
            Self::Mebibytes => format!("{value:.1} MiB"),
        }
    }
}

/// Formats a whole number with thousands separators.
fn thousands(value: f64) -> String {
    let digits = format!("{value:.0}");
    let mut out = String::new();
    for (at, digit) in digits.chars().enumerate() {
        if at > 0 && (digits.len() - at).is_multiple_of(3) {
            out.push(',');
        }
        out.push(digit);
    }
    out
}

/// All results, and the machine on which they were measured.
#[derive(Debug, Serialize)]
pub(crate) struct BenchmarkReport {
    machine: BenchmarkMachineInfo,
    rows: Vec<BenchmarkResultRow>,
}

const HEADERS: [&str; 10] = [
    "what",
    "median",
    "p99",
    "n",
    "CPU",
    "etcd, same run",
    "SwarmKit*",
    "to reach",
    "reached",
    "others",
];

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

    /// Formats the results as a Markdown table whose columns also line up as plain text.
    pub(crate) fn table(&self) -> String {
        let mut lines: Vec<[String; 10]> = vec![HEADERS.map(str::to_owned)];
        lines.extend(self.rows.iter().map(cells));
        let width = |column: usize| {
            lines
                .iter()
                .map(|line| line[column].chars().count())
                .max()
                .unwrap_or(0)
        };
        let widths: Vec<usize> = (0..HEADERS.len()).map(width).collect();
        let mut text = format!("\n{}\n\n", self.machine);
        for (at, line) in lines.iter().enumerate() {
            for (cell, width) in line.iter().zip(&widths) {
                text.push_str(&format!("| {cell:width$} "));
            }
            text.push_str("|\n");
            if at == 0 {
                for width in &widths {
                    text.push_str(&format!("|{}", "-".repeat(width + 2)));
                }
                text.push_str("|\n");
            }
        }
        text.push_str(
            "\nmedian, p99: of the n values; for writes, rates of the rounds and latencies of all writes. \
             others: the CPU usage of\nunrelated processes during the measurement.\n* measured on \
             2026-11-23 on a guest with 2 vCPUs (AMD EPYC), Docker Engine 20.10.24; not run here.\n",
        );
        text
    }
}

fn cells(row: &BenchmarkResultRow) -> [String; 10] {
    let reached = match row.reached {
        Some(true) => "yes",
        Some(false) => "no",
        None => "",
    };
    let reached = [reached, row.against.as_str()]
        .into_iter()
        .filter(|part| !part.is_empty())
        .collect::<Vec<_>>()
        .join(", ");
    [
        row.what.clone(),
        row.median.clone(),
        row.p99.clone(),
        row.n.clone(),
        row.cpu.clone(),
        row.etcd.clone(),
        row.swarmkit.to_owned(),
        row.goal.to_owned(),
        reached,
        row.others_percent
            .map_or_else(String::new, |percent| format!("{percent:.0} %")),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn benchmark_results_are_formatted_with_their_unit() {
        for (value, unit, shown) in [
            (1234567.0, MeasurementUnit::PerSecond, "1,234,567/s"),
            (999.6, MeasurementUnit::PerSecond, "1,000/s"),
            (0.954, MeasurementUnit::Millis, "0.95 ms"),
            (412.4, MeasurementUnit::Millis, "412 ms"),
            (3.456, MeasurementUnit::Seconds, "3.46 s"),
            (17.25, MeasurementUnit::Mebibytes, "17.2 MiB"),
        ] {
            assert_eq!(unit.format(value), shown);
        }
    }

    #[test]
    fn benchmark_table_is_aligned_and_explains_missing_etcd_results() {
        let mut report = BenchmarkReport::new(BenchmarkMachineInfo::default());
        report.add(BenchmarkResultRow {
            median: "1.00 ms".into(),
            goal: "≤ 2 ms",
            reached: Some(true),
            against: "0.50 ×".into(),
            etcd: "not run: it is not installed".into(),
            ..BenchmarkResultRow::default()
        });
        report.add(BenchmarkResultRow::failed("theirs", "a line\nand another"));
        let table = report.table();
        let lines: Vec<&str> = table.lines().filter(|line| line.starts_with('|')).collect();
        assert_eq!(lines.len(), 4);
        let widths: Vec<usize> = lines.iter().map(|line| line.chars().count()).collect();
        assert!(widths.windows(2).all(|pair| pair[0] == pair[1]), "{table}");
        assert!(lines[2].contains("| yes, 0.50 × "), "{table}");
        assert!(lines[2].contains("| not run: it is not installed "), "{table}");
        assert!(lines[3].contains("| failed "), "{table}");
        assert!(report.json().contains(r"a line\nand another"));
    }
}
