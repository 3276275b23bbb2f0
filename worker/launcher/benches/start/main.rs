//! Measures the latency of a task start, from the request to `execve`, and its CPU cost. Prints one line of
//! JSON.
//!
//! Run `cargo bench -p bulkhead-launcher --bench start -- [ROUNDS] [--crun=PATH]` as root. Each round starts a
//! task, a task with a mesh network, and a container with crun. The image contains only the probe, which exits
//! immediately. It is removed before the next start, so the figures are those of an otherwise idle node.
#![allow(clippy::unwrap_used, reason = "a benchmark panics on any error")]
#![allow(
    clippy::disallowed_methods,
    reason = "the benchmark times real processes with the system clock"
)]

mod crun;
#[path = "../../tests/support/mod.rs"]
mod support;

use bulkhead_launcher_protocol::message::{NetworkDestination, TaskNetworkConfig, TaskSpec};
use bulkhead_test_requirements::has_root;
use crun::Crun;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::thread;
use std::time::{Duration, Instant};
use support::{LayerArchiveBuilder, TestLauncher, cargo_build, task};

/// The number of unmeasured rounds, which fill the page cache and crun's cache of seccomp filters, and verify the
/// layer.
const WARM_UP_ROUNDS: usize = 5;
/// The pause before each start, in which the kernel destroys the namespaces and cgroups of the previous one.
const PAUSE: Duration = Duration::from_millis(50);

/// The durations of the starts in one round.
struct Round {
    task: Duration,
    task_with_network: Duration,
    crun: Option<Duration>,
}

fn main() {
    if !has_root() {
        return;
    }
    let count = std::env::args().find_map(|n| n.parse().ok()).unwrap_or(100);
    let crun = std::env::args().find_map(|argument| argument.strip_prefix("--crun=").map(PathBuf::from));
    // `cargo bench` does not build examples. This one takes the place of the worker.
    cargo_build(&["-p", "bulkhead-launcher", "--example", "hand_over"]);
    let mut node = TestLauncher::start();
    // The measurement has its own thread, because it may change its mount namespace.
    let (rounds, cpu) =
        thread::scope(|scope| scope.spawn(|| measure(&mut node, crun, count)).join()).unwrap();
    let task = |percent| percentile(rounds.iter().map(|round| round.task), percent);
    let with_network = percentile(rounds.iter().map(|round| round.task_with_network), 50);
    println!(
        "{}",
        serde_json::json!({
            "bench": "task-start",
            "what": "request to the launcher until the task's binary was executed",
            "n": count,
            "p50_ms": task(50),
            "p99_ms": task(99),
            "max_ms": task(100),
            "with_network_p50_ms": with_network,
            "crun_p50_ms": percentile(rounds.iter().filter_map(|round| round.crun), 50),
            "cpu_ms_per_task": millis(cpu),
            "cpu_what": "launcher and supervisor, start to removal",
        })
    );
}

/// Runs `count` rounds. Also returns the CPU time for one task.
fn measure(node: &mut TestLauncher, crun: Option<PathBuf>, count: usize) -> (Vec<Round>, Duration) {
    let mut spec = node.spec("warm-up", vec![LayerArchiveBuilder::scratch()], &["exit"]);
    let crun = crun.map(|executable| Crun::new(executable, &spec.limits));
    let launcher = node.launcher_pid();
    let mut run_round = |number: usize| {
        let mut time_task = |name: &str, network| {
            (spec.task, spec.network) = (task(&format!("{name}{number}")), network);
            thread::sleep(PAUSE);
            time_start(node, &spec)
        };
        Round {
            task: time_task("plain", None),
            task_with_network: time_task("connected", Some(network())),
            crun: crun.as_ref().map(|crun| {
                thread::sleep(PAUSE);
                crun.time_start()
            }),
        }
    };
    for number in 0..WARM_UP_ROUNDS {
        run_round(count + number);
    }
    let before = cpu_time(launcher);
    let rounds = (0..count).map(run_round).collect();
    let cpu = cpu_time(launcher) - before;
    (rounds, cpu / u32::try_from(2 * count).unwrap())
}

/// Starts a task and removes it. Returns the duration of the start alone.
fn time_start(node: &mut TestLauncher, spec: &TaskSpec) -> Duration {
    let start = Instant::now();
    node.start_task(spec).unwrap();
    let took = start.elapsed();
    node.wait_exit(&spec.task);
    node.remove(&spec.task).unwrap();
    took
}

/// Returns a percentile in milliseconds, or `None` if there are no `times`.
fn percentile(times: impl Iterator<Item = Duration>, percent: usize) -> Option<f64> {
    let mut times = Vec::from_iter(times);
    times.sort();
    let time = times.get(times.len() * percent / 100).or(times.last());
    time.copied().map(millis)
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
