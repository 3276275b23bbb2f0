//! Signs and verifies names in a large TUF repository, in this process. The times include no network and no disk.

use std::time::Duration;

use anyhow::Context as _;
use bulkhead_trust::{
    Ed25519Signer, ExpiryCheck, MetadataChange, MetadataFiles, RepositoryEditor, RollbackCheck, Target,
    TrustedRepository, create_repository, publish, role,
};
use tokio::time::Instant;

use crate::report::{BenchmarkResultRow, MeasurementUnit};
use crate::samples::SampleStatistics;

const NAMES: usize = 10_000;
const SAMPLES: usize = 50;
/// A fixed time in 2026, in milliseconds since 1970.
const NOW_MS: i64 = 1_795_000_000_000;
const HOUR_MS: i64 = 3_600_000;

fn path(number: usize) -> String {
    format!(
        "images/registry.example/acme+app{number}/@{}",
        Target::of(&number.to_le_bytes()).digest
    )
}

/// Returns a TUF client that has verified the top-level roles, and no delegated role.
fn new_client(files: &MetadataFiles) -> anyhow::Result<TrustedRepository> {
    let root = files.0[&MetadataFiles::root_name(1)].clone();
    let mut client = TrustedRepository::from_root(root, RollbackCheck::EveryRole)?;
    client.refresh(files, ExpiryCheck::At(NOW_MS))?;
    Ok(client)
}

/// Signs and publishes the TUF targets with these numbers, as the CLI and a manager would together.
fn sign(
    files: &mut MetadataFiles,
    key: &Ed25519Signer,
    numbers: std::ops::Range<usize>,
) -> anyhow::Result<()> {
    let mut client = new_client(files)?;
    let mut editor = RepositoryEditor::new(&mut client, &*files);
    for number in numbers {
        editor.add_target(role::CLUSTER, &path(number), Target::of(&number.to_le_bytes()))?;
    }
    let mut change = editor.finish(NOW_MS);
    let requirements = change.requirements(&mut client, &*files)?;
    change.sign(&requirements, key)?;
    let published = publish(&new_client(files)?, &*files, &change, key, NOW_MS)?;
    files.0.extend(published.0);
    Ok(())
}

pub(super) fn measure() -> anyhow::Result<Vec<BenchmarkResultRow>> {
    let key = Ed25519Signer::from_seed(&[1; 32]);
    let mut files = create_repository(&key, NOW_MS)?;
    sign(&mut files, &key, 0..NAMES)?;

    let (mut first, mut again, mut signing) = (Vec::new(), Vec::new(), Vec::new());
    for number in 0..SAMPLES {
        let start = Instant::now();
        sign(&mut files, &key, NAMES + number..NAMES + number + 1)?;
        signing.push(start.elapsed());
        let start = Instant::now();
        let mut client = new_client(&files)?;
        let mut find = || {
            client
                .find(&path(number), &files, ExpiryCheck::At(NOW_MS))?
                .context("a signed name is missing")
        };
        find()?;
        first.push(start.elapsed());
        let start = Instant::now();
        find()?;
        again.push(start.elapsed());
    }
    let renewed = publish(
        &new_client(&files)?,
        &files,
        &MetadataChange::default(),
        &key,
        NOW_MS + 6 * HOUR_MS,
    )?;
    let bytes: usize = renewed.0.values().map(|file| file.len()).sum();
    Ok(vec![
        time_row("verify an image's name from the root, 10,000 names", &first)?,
        time_row("verify the same name again", &again)?,
        time_row("sign one more of 10,000 names", &signing)?,
        BenchmarkResultRow {
            what: "metadata that a timestamp renewal changes for each worker".into(),
            figures: serde_json::json!({ "bytes": bytes }),
            ..BenchmarkResultRow::default()
        }
        .with_value(bytes as f64 / 1024.0, MeasurementUnit::Kibibytes),
    ])
}

fn time_row(what: &str, times: &[Duration]) -> anyhow::Result<BenchmarkResultRow> {
    let summary = SampleStatistics::of_times(times).context("the benchmark collected no samples")?;
    let row = BenchmarkResultRow {
        what: what.into(),
        figures: serde_json::json!({ "milliseconds": summary }),
        ..BenchmarkResultRow::default()
    };
    Ok(row.with_summary(&summary, MeasurementUnit::Millis))
}
