//! The JSON file of a benchmark run, from which the chart is drawn.

pub(crate) mod chart;

use std::path::Path;

use anyhow::Context as _;
use serde::Deserialize;

use crate::measurement::Measurement;
use crate::system::BenchmarkMachineInfo;

/// The numeric results of a run.
#[derive(Debug, Default, Deserialize)]
pub(crate) struct SavedRun {
    machine: BenchmarkMachineInfo,
    rows: Vec<SavedRow>,
}

#[derive(Debug, Deserialize)]
struct SavedRow {
    what: String,
    measurement: Option<Measurement>,
}

impl SavedRun {
    /// Reads a file that `bulkhead-bench --out` wrote.
    pub(crate) fn read(path: &Path) -> anyhow::Result<Self> {
        let json =
            std::fs::read_to_string(path).with_context(|| format!("could not read {}", path.display()))?;
        Self::parse(&json).with_context(|| format!("{} is not a saved benchmark run", path.display()))
    }

    /// Parses the JSON of a run. Fails if the run has no numeric result.
    pub(crate) fn parse(json: &str) -> anyhow::Result<Self> {
        let run: Self = serde_json::from_str(json)?;
        anyhow::ensure!(
            run.measurements().next().is_some(),
            "the run has no numeric results"
        );
        Ok(run)
    }

    /// Returns the name and result of each row that has a numeric result.
    pub(crate) fn measurements(&self) -> impl Iterator<Item = (&str, &Measurement)> {
        let rows = self.rows.iter();
        rows.filter_map(|row| Some((row.what.as_str(), row.measurement.as_ref()?)))
    }

    #[cfg(test)]
    fn with_one_row(what: &str, measurement: Measurement) -> Self {
        let row = SavedRow {
            what: what.to_owned(),
            measurement: Some(measurement),
        };
        Self {
            rows: vec![row],
            ..Self::default()
        }
    }
}
