//! The time from an archive (200 MiB, ten layers) to a running task, on one worker and on ten, compared with
//! `docker load`.

use std::fs::File;
use std::io;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::Context as _;
use sha2::{Digest as _, Sha256};
use tokio::process::Command;
use tokio::time::Instant;

use super::BenchmarkRun;
use super::work::{TaskChangeStream, remove, service};
use crate::peer::Peer;
use crate::report::{BenchmarkResultRow, MeasurementUnit};
use crate::samples::SampleStatistics;
use crate::system::peak_memory;
use bulkhead_harness::TestCluster;

const LAYERS: usize = 10;
const FILES: usize = 200;
const FILE_BYTES: usize = 100 << 10;
const WORKERS: u8 = 10;

/// Measures the time from loading an image archive until a task runs that image. Each round uses a new image,
/// so that no layer is cached.
pub(super) async fn measure(bench: &mut BenchmarkRun) -> anyhow::Result<Vec<BenchmarkResultRow>> {
    bench.end().await;
    let rounds = bench.times(3, 1);
    let (mut ours, mut docker, mut peak) = (Vec::new(), Vec::new(), 0);
    let cluster = TestCluster::up(&bench.cluster_config(), 1, 1).await?.0;
    for round in 0..rounds {
        let archive = cluster.path().join("image.tar");
        let name = format!("bench:{round}");
        write(
            &archive,
            &name,
            &cluster.config().binary("bulkhead-probe")?,
            round as u64,
        )?;
        ours.push(run(&cluster, &archive, &name, 1).await?.as_secs_f64());
        docker.extend(docker_load(&archive, &name).await.map(|took| took.as_secs_f64()));
    }
    for pid in [
        cluster.managers[0].pid()?,
        cluster.workers[0].pid()?,
        cluster.workers[0].pid_of("bulkhead-worker")?,
    ] {
        peak = peak.max(peak_memory(pid)?);
    }
    drop(cluster);

    let cluster = TestCluster::up(&bench.cluster_config(), 1, WORKERS).await?.0;
    let archive = cluster.path().join("image.tar");
    write(
        &archive,
        "bench:all",
        &cluster.config().binary("bulkhead-probe")?,
        1_000,
    )?;
    let all = run(&cluster, &archive, "bench:all", WORKERS.into()).await?;

    let ours =
        SampleStatistics::of(ours).context("the benchmark completed no rounds, so there is no result")?;
    let docker = SampleStatistics::of(docker);
    let one = BenchmarkResultRow {
        what: "load and run a 200 MiB image".into(),
        figures: serde_json::json!({ "seconds": ours, "docker_load_seconds": docker }),
        ..BenchmarkResultRow::default()
    };
    let mebibytes = peak as f64 / f64::from(1 << 20);
    Ok(vec![
        one.with_summary(&ours, MeasurementUnit::Seconds)
            .with_peer(Peer::Docker, docker.map(|docker| docker.p50)),
        BenchmarkResultRow {
            what: "peak memory of a manager, launcher or worker during an image load".into(),
            n: "1".into(),
            ..BenchmarkResultRow::default()
        }
        .with_value(mebibytes, MeasurementUnit::Mebibytes),
        BenchmarkResultRow {
            what: format!("load and run a 200 MiB image on {WORKERS} workers of this machine"),
            n: "1".into(),
            ..BenchmarkResultRow::default()
        }
        .with_value(all.as_secs_f64(), MeasurementUnit::Seconds),
    ])
}

/// Loads the image and waits until `replicas` tasks are running. The scheduler spreads them over the workers.
async fn run(cluster: &TestCluster, archive: &Path, name: &str, replicas: u32) -> anyhow::Result<Duration> {
    let mut control = cluster.admin()?.control(&cluster.managers[0].address)?;
    let mut watch = TaskChangeStream::begin(&mut control).await?;
    let start = Instant::now();
    cluster
        .bulkhead(&["image", "load", &archive.to_string_lossy()])
        .await?;
    let mut request = service("image", replicas, None)?;
    if let Some(spec) = &mut request.spec {
        spec.image_name = name.to_owned();
    }
    control.create_service(request).await?;
    watch.wait_for_running(replicas as usize, |_| true).await?;
    let took = start.elapsed();
    remove(&mut control, "image").await?;
    Ok(took)
}

/// Returns the time that Docker takes to load and unpack the same archive, or `None` if Docker is
/// unavailable.
async fn docker_load(archive: &Path, name: &str) -> Option<Duration> {
    let docker = async |line: &[&str]| {
        let mut command = Command::new("docker");
        let quiet = command.args(line).stdout(Stdio::null()).stderr(Stdio::null());
        quiet.status().await.is_ok_and(|status| status.success())
    };
    let start = Instant::now();
    let loaded = docker(&["load", "-q", "-i", &archive.to_string_lossy()]).await;
    let took = start.elapsed();
    docker(&["rmi", "-f", name]).await;
    loaded.then_some(took)
}

/// Writes an image archive in the format of `docker save`. The image's files contain pseudorandom data that
/// is generated from the seed and is nearly incompressible.
fn write(path: &Path, name: &str, probe: &Path, seed: u64) -> anyhow::Result<()> {
    let mut archive = tar::Builder::new(File::create(path)?);
    let (mut layers, mut digests) = (Vec::new(), Vec::new());
    let mut state = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
    for number in 0..LAYERS {
        let mut layer = tar::Builder::new(Vec::new());
        if number == 0 {
            layer.append_path_with_name(probe, "bin/bulkhead-probe")?;
        }
        for file in 0..FILES {
            let content: Vec<u8> = (0..FILE_BYTES / 8)
                .flat_map(|_| next(&mut state).to_le_bytes())
                .collect();
            append(&mut layer, &format!("srv/{number}/{file}"), &content)?;
        }
        let bytes = layer.into_inner()?;
        digests.push(format!("sha256:{}", hex(&Sha256::digest(&bytes))));
        layers.push(format!("{number}/layer.tar"));
        append(&mut archive, &layers[number], &bytes)?;
    }
    let config = serde_json::json!({
        "architecture": match std::env::consts::ARCH { "aarch64" => "arm64", _ => "amd64" },
        "os": "linux",
        "config": { "Entrypoint": ["/bin/bulkhead-probe", "serve"], "User": "1000" },
        "rootfs": { "type": "layers", "diff_ids": digests },
    });
    let manifest = serde_json::json!([{ "Config": "config.json", "RepoTags": [name], "Layers": layers }]);
    append(&mut archive, "config.json", config.to_string().as_bytes())?;
    append(&mut archive, "manifest.json", manifest.to_string().as_bytes())?;
    archive.into_inner()?;
    Ok(())
}

fn append<W: io::Write>(archive: &mut tar::Builder<W>, path: &str, content: &[u8]) -> io::Result<()> {
    let mut header = tar::Header::new_gnu();
    header.set_size(content.len() as u64);
    header.set_mode(0o644);
    archive.append_data(&mut header, path, content)
}

/// Returns the next pseudorandom number (xorshift64).
fn next(state: &mut u64) -> u64 {
    *state ^= *state << 13;
    *state ^= *state >> 7;
    *state ^= *state << 17;
    *state
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}
