//! Reads the resources that a task uses from its cgroups.

use super::{CgroupSet, CgroupVersion, counter};
use crate::clock;
use bulkhead_launcher_protocol::message::ResourceCounters;
use std::fs::File;
use std::io::{self, Read as _};
use std::path::Path;

/// A buffer size that holds `memory.stat`, the largest file that is read.
const FILE_BYTES: usize = 4_096;

impl CgroupSet {
    /// Reads the counters of a task. Fails if the host accounts for no memory or no CPU time.
    pub(crate) fn counters(&self) -> io::Result<ResourceCounters> {
        let memory = self
            .find_by_controller("memory")
            .ok_or_else(|| no_controller("memory"))?;
        let (total_file, inactive_cache) = match memory.version {
            CgroupVersion::V1 => ("memory.usage_in_bytes", "total_inactive_file "),
            CgroupVersion::V2 => ("memory.current", "inactive_file "),
        };
        let total_bytes = read_number(&memory.directory.join(total_file))?;
        let cache_bytes = counter(&read(&memory.directory.join("memory.stat"))?, inactive_cache);
        let events = self.memory_events().map(|file| read(&file)).transpose()?;
        let pids = self.find_by_controller("pids");
        let pids = pids.map(|group| read_number(&group.directory.join("pids.current")));
        Ok(ResourceCounters {
            memory_bytes: total_bytes.saturating_sub(cache_bytes),
            pids: pids.transpose()?.unwrap_or(0),
            oom_kills: counter(&events.unwrap_or_default(), "oom_kill "),
            ..self.cpu_counters()?
        })
    }

    fn cpu_counters(&self) -> io::Result<ResourceCounters> {
        // A v2 cgroup accounts for CPU time even if it has no cpu controller.
        let unified = || self.0.iter().find(|group| group.version == CgroupVersion::V2);
        let scheduler = self.find_by_controller("cpu").or_else(unified);
        let statistics = match scheduler.map(|group| read(&group.directory.join("cpu.stat"))) {
            Some(Ok(text)) => text,
            Some(Err(error)) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            // In cgroup v1, the file exists only if the kernel supports CPU limits.
            Some(Err(_)) | None => String::new(),
        };
        let cpu_micros = match self.find_by_controller("cpuacct") {
            Some(group) => read_number(&group.directory.join("cpuacct.usage"))? / 1_000,
            None if statistics.contains("usage_usec ") => counter(&statistics, "usage_usec "),
            None => return Err(no_controller("cpuacct")),
        };
        Ok(ResourceCounters {
            monotonic_micros: u64::try_from(clock::monotonic().as_micros()).unwrap_or(u64::MAX),
            cpu_micros,
            cpu_periods: counter(&statistics, "nr_periods "),
            throttled_periods: counter(&statistics, "nr_throttled "),
            ..ResourceCounters::default()
        })
    }
}

fn no_controller(name: &str) -> io::Error {
    io::Error::other(format!(
        "the launcher has no {name} cgroup controller; start it as root, or delegate the controller to its user"
    ))
}

/// Reads a cgroup file. These files report a size of 0, so `fs::read_to_string` would need more system calls.
fn read(file: &Path) -> io::Result<String> {
    let mut text = String::with_capacity(FILE_BYTES);
    File::open(file)?.take(u64::MAX).read_to_string(&mut text)?;
    Ok(text)
}

fn read_number(file: &Path) -> io::Result<u64> {
    read(file)?.trim().parse().map_err(io::Error::other)
}

#[cfg(test)]
mod tests {
    use super::super::Cgroup;
    use super::*;

    const V1_FILES: [(&str, &str); 6] = [
        ("memory.usage_in_bytes", "73400320\n"),
        (
            "memory.stat",
            "cache 20971520\nrss 50331648\nrss_huge 0\nshmem 0\nmapped_file 1081344\ninactive_anon 50331648\n\
             active_anon 4096\ninactive_file 4096\nactive_file 4194304\nhierarchical_memory_limit 268435456\n\
             total_cache 20971520\ntotal_rss 50331648\ntotal_inactive_anon 50331648\n\
             total_inactive_file 16777216\ntotal_active_file 4194304\ntotal_unevictable 0\n",
        ),
        (
            "memory.oom_control",
            "oom_kill_disable 0\nunder_oom 0\noom_kill 2\n",
        ),
        ("pids.current", "5\n"),
        ("cpuacct.usage", "1500000999\n"),
        (
            "cpu.stat",
            "nr_periods 40\nnr_throttled 10\nthrottled_time 812345678\nnr_bursts 0\nburst_time 0\n",
        ),
    ];
    const V2_FILES: [(&str, &str); 5] = [
        ("memory.current", "73400320\n"),
        (
            "memory.stat",
            "anon 50331648\nfile 20971520\nkernel 2097152\nkernel_stack 81920\nshmem 0\nfile_mapped 1081344\n\
             inactive_anon 50331648\nactive_anon 4096\ninactive_file 16777216\nactive_file 4194304\nunevictable 0\n",
        ),
        (
            "memory.events",
            "low 0\nhigh 0\nmax 31\noom 1\noom_kill 2\noom_group_kill 1\n",
        ),
        ("pids.current", "5\n"),
        (
            "cpu.stat",
            "usage_usec 1500000\nuser_usec 1400000\nsystem_usec 100000\ncore_sched.force_idle_usec 0\n\
             nr_periods 40\nnr_throttled 10\nthrottled_usec 812345\nnr_bursts 0\nburst_usec 0\n",
        ),
    ];

    fn counters(
        version: CgroupVersion,
        controllers: &[&str],
        files: &[(&str, &str)],
    ) -> Result<[u64; 6], String> {
        let directory = tempfile::tempdir().expect("a temporary directory");
        for (name, content) in files {
            std::fs::write(directory.path().join(name), content).expect("writable");
        }
        let groups = CgroupSet(vec![Cgroup {
            version,
            controllers: controllers.iter().map(|name| (*name).to_owned()).collect(),
            directory: directory.path().to_owned(),
        }]);
        let read = groups.counters().map_err(|error| error.to_string())?;
        Ok([
            read.cpu_micros,
            read.cpu_periods,
            read.throttled_periods,
            read.memory_bytes,
            read.pids,
            read.oom_kills,
        ])
    }

    #[test]
    fn task_counters_are_the_same_in_both_cgroup_versions() {
        let expected = Ok([1_500_000, 40, 10, 54 << 20, 5, 2]);
        assert_eq!(
            counters(
                CgroupVersion::V1,
                &["memory", "pids", "cpu", "cpuacct"],
                &V1_FILES
            ),
            expected
        );
        assert_eq!(
            counters(CgroupVersion::V2, &["memory", "pids", "cpu"], &V2_FILES),
            expected
        );
    }

    #[test]
    fn task_counters_need_memory_and_cpu_accounting_but_no_other_controller() {
        let mut files = V2_FILES;
        files[4].1 = "usage_usec 1500000\nuser_usec 1400000\nsystem_usec 100000\n";
        assert_eq!(
            counters(CgroupVersion::V2, &["memory"], &files),
            Ok([1_500_000, 0, 0, 54 << 20, 0, 2])
        );
        for (controllers, missing) in [
            (&["cpu", "cpuacct"], "no memory "),
            (&["cpu", "memory"], "no cpuacct "),
        ] {
            let error = counters(CgroupVersion::V1, controllers, &V1_FILES).expect_err("unknown usage");
            assert!(error.contains(missing), "{error}");
        }
    }
}
