//! Translates a task's limits into the files and values of cgroups v1 and v2. It does no I/O.

use super::CgroupVersion;
use bulkhead_launcher_protocol::message::TaskResourceLimits;

/// The CFS bandwidth period, which is the kernel's default. A shorter period smooths latency but costs more
/// context switches.
const PERIOD_US: u64 = 100_000;
/// The period for less than 0.01 CPUs, because the kernel accepts no quota below 1 ms.
const LONG_PERIOD_US: u64 = 1_000_000;

#[derive(Debug, PartialEq, Eq)]
pub(super) struct CgroupSetting {
    pub(super) file: &'static str,
    pub(super) value: String,
    pub(super) optional: bool,
}

pub(super) fn settings(
    version: CgroupVersion,
    controllers: &[String],
    limits: &TaskResourceLimits,
) -> Vec<CgroupSetting> {
    let set = |file, value, optional| CgroupSetting {
        file,
        value,
        optional,
    };
    let memory = limits.memory_bytes.to_string();
    let period_us = match limits.cpu_millis {
        Some(0..10) => LONG_PERIOD_US,
        _ => PERIOD_US,
    };
    let quota = limits
        .cpu_millis
        .map(|millis| u64::from(millis) * period_us / 1_000);
    let mut all = Vec::new();
    for controller in controllers {
        match (version, controller.as_str()) {
            // Set memory before memory plus swap: the kernel requires that the first does not exceed the
            // second.
            (CgroupVersion::V1, "memory") => all.extend([
                set("memory.limit_in_bytes", memory.clone(), false),
                set("memory.memsw.limit_in_bytes", memory.clone(), true),
            ]),
            (CgroupVersion::V2, "memory") => all.extend([
                set("memory.max", memory.clone(), false),
                set("memory.swap.max", "0".to_owned(), true),
                set("memory.oom.group", "1".to_owned(), false),
            ]),
            (_, "pids") => all.push(set("pids.max", limits.pids.to_string(), false)),
            (CgroupVersion::V1, "cpu") => {
                let shares = u64::from(limits.cpu_weight) * 1_024 / 100;
                let limit = quota.map_or("-1".to_owned(), |quota| quota.to_string());
                all.extend([
                    set("cpu.shares", shares.max(2).to_string(), false),
                    set("cpu.cfs_period_us", period_us.to_string(), true),
                    set("cpu.cfs_quota_us", limit, quota.is_none()),
                ]);
            }
            (CgroupVersion::V2, "cpu") => {
                let limit = quota.map_or("max".to_owned(), |quota| quota.to_string());
                all.extend([
                    set("cpu.weight", limits.cpu_weight.to_string(), false),
                    set("cpu.max", format!("{limit} {period_us}"), false),
                ]);
            }
            _ => {}
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    const WANTED: [&str; 3] = ["memory", "pids", "cpu"];

    fn values(version: CgroupVersion, limits: &TaskResourceLimits) -> Vec<String> {
        let controllers = WANTED.map(str::to_owned);
        settings(version, &controllers, limits)
            .iter()
            .map(|s| format!("{}={}", s.file, s.value))
            .collect()
    }

    #[test]
    fn resource_limits_translate_to_cgroup_v1_and_v2_settings() {
        let limits = TaskResourceLimits {
            memory_bytes: 256 << 20,
            pids: 512,
            cpu_millis: Some(1_500),
            cpu_weight: 200,
            ..TaskResourceLimits::default()
        };
        assert_eq!(
            values(CgroupVersion::V1, &limits),
            [
                "memory.limit_in_bytes=268435456",
                "memory.memsw.limit_in_bytes=268435456",
                "pids.max=512",
                "cpu.shares=2048",
                "cpu.cfs_period_us=100000",
                "cpu.cfs_quota_us=150000"
            ]
        );
        assert_eq!(
            values(CgroupVersion::V2, &limits),
            [
                "memory.max=268435456",
                "memory.swap.max=0",
                "memory.oom.group=1",
                "pids.max=512",
                "cpu.weight=200",
                "cpu.max=150000 100000"
            ]
        );
    }
}
