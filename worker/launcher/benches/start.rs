//! Measures the latency of a task start, from the request to `execve`, and its CPU cost. Prints one line of
//! JSON.
//!
//! Run `cargo bench -p bulkhead-launcher --bench start -- [COUNT]` as root. The image contains only the
//! probe. Each task exits immediately and is removed before the next start, so the figures are those of an
//! otherwise idle node. Every second task has a mesh network, which shows the overhead of that.
#![allow(clippy::unwrap_used, reason = "a benchmark panics on any error")]
#![allow(
    clippy::disallowed_methods,
    reason = "the benchmark times real processes with the system clock"
)]

#[path = "../tests/support/mod.rs"]
mod support;

use bulkhead_launcher_protocol::message::{NetworkDestination, TaskNetworkConfig};
use std::net::Ipv4Addr;
use std::time::{Duration, Instant};
use support::{LayerArchiveBuilder, TestLauncher, cargo_build, is_root, task};

/// The number of unmeasured starts, which fill the page cache and verify the layer.
const WARM_UP_STARTS: usize = 10;

fn main() {
    if !is_root() {
        return;
    }
    let count = std::env::args().find_map(|n| n.parse().ok()).unwrap_or(200);
    // `cargo bench` does not build examples. This one takes the place of the worker.
    cargo_build(&["-p", "bulkhead-launcher", "--example", "hand_over"]);
    let mut node = TestLauncher::start();
    let mut spec = node.spec("warm-up", vec![LayerArchiveBuilder::scratch()], &["exit"]);
    let (mut times, mut connected) = (Vec::with_capacity(count), Vec::with_capacity(count));
    let mut cpu = Duration::ZERO;
    for n in 0..WARM_UP_STARTS + 2 * count {
        if n == WARM_UP_STARTS {
            cpu = cpu_time(node.launcher_pid());
        }
        spec.task = task(&format!("t{n}"));
        spec.network = (n % 2 == 1).then(network);
        let start = Instant::now();
        node.start_task(&spec).unwrap();
        let took = start.elapsed();
        node.wait_exit(&spec.task);
        node.remove(&spec.task).unwrap();
        if n >= WARM_UP_STARTS {
            let times = if spec.network.is_some() {
                &mut connected
            } else {
                &mut times
            };
            times.push(took);
        }
    }
    let cpu = (cpu_time(node.launcher_pid()) - cpu) / u32::try_from(2 * count).unwrap();
    times.sort();
    connected.sort();
    let at = |part: usize| millis(times[(times.len() * part / 100).min(times.len() - 1)]);
    // Compare the 10th percentiles: a start waits for kernel grace periods, which vary by more than the
    // network setup costs.
    let added = millis(connected[count / 10]) - millis(times[count / 10]);
    println!(
        "{}",
        serde_json::json!({
            "bench": "task-start",
            "what": "request to the launcher until the task's binary was executed",
            "n": count,
            "p50_ms": at(50),
            "p99_ms": at(99),
            "max_ms": at(100),
            "network_adds_ms": added,
            "cpu_ms_per_task": millis(cpu),
            "cpu_what": "launcher and supervisor, start to removal",
        })
    );
}

/// Returns the mesh network settings for a task that connects to one other service on one port.
fn network() -> TaskNetworkConfig {
    let api = Ipv4Addr::new(10, 72, 0, 1);
    TaskNetworkConfig {
        address: Ipv4Addr::new(10, 64, 0, 7),
        dns_server: Ipv4Addr::new(10, 64, 0, 1),
        names: vec![("api".to_owned(), api)],
        open: vec![NetworkDestination {
            address: api,
            port: 80,
        }],
        required: true,
        workload_api: false,
    }
}

fn millis(time: Duration) -> f64 {
    (time.as_secs_f64() * 1e6).round() / 1e3
}

/// Returns the CPU time of a process and its reaped children (`proc_pid_stat(5)`, fields 14 to 17, in
/// hundredths of a second).
fn cpu_time(pid: u32) -> Duration {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap();
    let after_name = stat.rsplit(')').next().unwrap();
    let ticks: u64 = after_name
        .split_whitespace()
        .skip(11)
        .take(4)
        .map(|field| field.parse::<u64>().unwrap())
        .sum();
    Duration::from_millis(ticks * 10)
}
