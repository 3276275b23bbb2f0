//! The cost of a database's commit on a volume with a size, compared with a volume that is a directory.

use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::process::CommandExt as _;
use std::process::Command;
use std::time::Duration;

use anyhow::Context as _;
use bulkhead_harness::client::{new_id, poll_until};
use bulkhead_proto::VolumeId;
use bulkhead_proto::wire::{CreateVolumeRequest, VolumeMount};
use tokio::time::Instant;

use super::BenchmarkRun;
use super::probe_task::ProbeTask;
use super::work::IMAGE;
use crate::report::{BenchmarkResultRow, MeasurementUnit};
use crate::samples::SampleStatistics;

const VOLUME_BYTES: u64 = 1 << 30;
const RECORD: [u8; 8_192] = [1; 8_192];
const APPENDS_PER_ROUND: usize = 100;
/// The time allowed for the launcher to zero the new volume. On some file systems it never does.
const ZEROING_TIMEOUT: Duration = Duration::from_secs(180);

/// Appends to both volumes of one task, in alternating rounds.
pub(super) async fn measure(bench: &mut BenchmarkRun) -> anyhow::Result<Vec<BenchmarkResultRow>> {
    let rounds = bench.times(30, 3);
    let cluster = bench.production_cluster(1, 1).await?;
    cluster.pack_probe(IMAGE).await?;
    let mut control = cluster.admin()?.control(&cluster.managers[0].address)?;
    let request = CreateVolumeRequest {
        request_id: new_id()?,
        volume_id: new_id()?,
        name: "sized".to_owned(),
        size_bytes: VOLUME_BYTES,
        ..CreateVolumeRequest::default()
    };
    let id = control.create_volume(request).await?.into_inner().id;
    let id = VolumeId::try_from(id.as_slice())?.to_string();
    let mounts = ["directory", "sized"].map(|name| VolumeMount {
        source: name.to_owned(),
        path: format!("/{name}"),
        ..VolumeMount::default()
    });
    let task = ProbeTask::start(&mut control, &cluster.workers[0], "appender", "sleep", |spec| {
        spec.volumes = mounts.into()
    })
    .await?;
    let is_zeroed = poll_until("the volume is zeroed", ZEROING_TIMEOUT, async || {
        uses_direct_io(&id)
    })
    .await
    .is_ok();

    let mut files = [
        create_log(&task.host_path("/directory"))?,
        create_log(&task.host_path("/sized"))?,
    ];
    let mut times = [Vec::new(), Vec::new()];
    for _ in 0..rounds {
        for (file, times) in files.iter_mut().zip(&mut times) {
            for _ in 0..APPENDS_PER_ROUND {
                let start = Instant::now();
                file.write_all(&RECORD)?;
                file.sync_data()?;
                times.push(start.elapsed());
            }
        }
    }
    let [directory, sized] = times.map(|times| SampleStatistics::of_times(&times));
    let (directory, sized) = directory.zip(sized).context("nothing was appended")?;
    let ratio = sized.p50 / directory.p50;
    let row = BenchmarkResultRow {
        what: "flushed 8 KiB append to a volume with a size".into(),
        remark: format!("{ratio:.2} × {}", MeasurementUnit::Millis.format(directory.p50)),
        figures: serde_json::json!({ "directory": directory, "sized": sized, "is_zeroed": is_zeroed }),
        ..BenchmarkResultRow::default()
    };
    Ok(vec![row.with_summary(&sized, MeasurementUnit::Millis)])
}

/// Returns whether the volume's loop device uses direct I/O, which the launcher enables once it has zeroed the volume.
fn uses_direct_io(id: &str) -> bool {
    fs::read_dir("/sys/block")
        .into_iter()
        .flatten()
        .flatten()
        .any(|device| {
            let read = |name: &str| fs::read_to_string(device.path().join(name)).unwrap_or_default();
            read("loop/backing_file").contains(id) && read("loop/dio").trim() == "1"
        })
}

/// Creates a file as the owner of `directory`, because the host's root has no id in a task's volume.
fn create_log(directory: &str) -> anyhow::Result<File> {
    let owner = fs::metadata(directory)?;
    let mut touch = Command::new("touch");
    touch.arg("/proc/self/fd/0/log").stdin(File::open(directory)?);
    let status = touch.uid(owner.uid()).gid(owner.gid()).status()?;
    anyhow::ensure!(status.success(), "could not create a file in {directory}");
    Ok(File::options().append(true).open(format!("{directory}/log"))?)
}
