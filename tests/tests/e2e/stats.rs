//! The resource usage that `stats` reports, compared with a known load.

use bulkhead_tests::{TestCluster, bin_dir, eventually, has_root};
use serde_json::Value;

const HELD_BYTES: u64 = 64 << 20;

fn is_within_a_tenth(reported: u64, actual: u64) -> bool {
    reported.abs_diff(actual) * 10 <= actual
}

/// Returns the CPU time of a process in milliseconds. Its source is independent of the cgroups.
fn own_cpu_ms(pid: u64) -> u64 {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).expect("the process is running");
    let fields = stat.rsplit(')').next().unwrap_or_default().split_whitespace();
    // Fields 14 and 15 of proc_pid_stat(5), in ticks of 10 ms.
    fields.skip(11).take(2).flat_map(str::parse::<u64>).sum::<u64>() * 10
}

/// Returns the time since the host booted, in milliseconds.
fn uptime_ms() -> u64 {
    let uptime = std::fs::read_to_string("/proc/uptime").expect("/proc is mounted");
    let seconds = uptime.split(' ').next().unwrap_or_default();
    seconds
        .replace('.', "")
        .parse::<u64>()
        .expect("two decimal places")
        * 10
}

#[test]
fn stats_agree_with_a_known_load_and_are_hidden_from_the_viewers_of_other_stacks() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::up(1, 1);
    let probe = bin_dir().join("bulkhead-probe");
    cluster.ok(&format!(
        "image pack {} -t probe:1 --entrypoint /bin/bulkhead-probe",
        probe.display()
    ));
    cluster.ok("service create --name busy --limit-cpu 0.2 --limit-memory 128m probe:1 load 64");
    let pid = *cluster.pids("busy").values().next().expect("one task");
    // Returns a sample that is newer than `known`, with the CPU time of the process and the time right afterward.
    let next_sample = |known: &Value| {
        eventually("a new sample", || {
            let row = cluster
                .list("stats busy")
                .pop()
                .filter(|row| row["at"] != known["at"]);
            Ok((row.ok_or("no new sample")?, own_cpu_ms(pid), uptime_ms()))
        })
    };
    let mut previous = next_sample(&Value::Null);
    // On a busy machine, the two measurements of one interval may not line up.
    let row = eventually("the reported usage to agree with the load", || {
        let (row, cpu_ms, at_ms) = next_sample(&previous.0);
        let actual_millis = (cpu_ms - previous.1) * 1_000 / (at_ms - previous.2).max(1);
        previous = (row.clone(), cpu_ms, at_ms);
        let number = |key: &str| row[key].as_u64().expect("a number");
        let agrees = actual_millis > 0
            && is_within_a_tenth(number("cpu_millis"), actual_millis)
            && is_within_a_tenth(number("memory_bytes"), HELD_BYTES);
        let mismatch = format!("the process used {actual_millis} millicores: {row}");
        agrees.then_some(row).ok_or(mismatch)
    });
    assert_eq!((&row["limit_cpu_millis"], &row["pids"]), (&200.into(), &2.into()));
    assert!(cluster.ok("stats worker-1").contains(" / 128MiB"));
    let hosts = cluster.list("stats --nodes");
    assert!(hosts[0]["memory_bytes"].as_u64() > Some(HELD_BYTES), "{hosts:?}");

    cluster.add_user("tenant", "--role viewer --stack shop");
    for selection in ["", "worker-1", "--nodes"] {
        let rows = cluster.list(&format!("--context tenant stats {selection}"));
        assert!(rows.is_empty(), "{rows:?}");
    }
    cluster
        .run("--context tenant stats busy")
        .assert_error(3, "BH-E0060");
}
