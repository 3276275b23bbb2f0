//! Lists the defaults with which a service behaves differently than under Docker Compose, for `stack plan` and
//! `service inspect`. `docs/reference/defaults.md` gives the reasons.

use bulkhead_proto::wire::{RestartCondition, ServiceSpec};
use bulkhead_proto::{limits, restart};

use crate::output::text;

/// Returns one line for each way in which a service behaves differently than under Docker Compose. A line
/// starts with the stack file key that changes the behavior, or with `always` if there is none.
pub(crate) fn of_service(spec: &ServiceSpec) -> Vec<String> {
    if spec.backup.is_some() {
        return Vec::new();
    }
    let (limit, default_limit) = (
        spec.limit.unwrap_or_default(),
        spec.default_limit.unwrap_or_default(),
    );
    let policy = spec.restart.unwrap_or_default();
    let restarts = restart::condition(&policy) != RestartCondition::None;
    let allows_all_egress = spec.egress.iter().any(|rule| rule.host == "*" && rule.port == 0);
    let volumes = spec.volumes.iter().map(|mount| &mount.path);
    let mut disk_mounts = volumes.chain(spec.bind_mounts.iter().map(|mount| &mount.path));
    let memory = format!(
        "mem_limit: the cluster's default memory limit is {}",
        text::bytes(default_limit.memory_bytes)
    );
    let pids = match default_limit.pids {
        0 => "pids_limit: a task gets a quarter of its node's processes".to_owned(),
        pids => format!("pids_limit: the cluster's default process limit is {pids}"),
    };
    let delay = format!(
        "deploy.restart_policy.delay: a restart waits {}",
        text::rough_duration(limits::RESTART_DELAY)
    );
    let fixed = format!(
        "always: an unhealthy task is replaced; \
         logs are limited to {}; no swap, core dumps, setuid binaries or raw sockets",
        text::bytes(limits::TASK_LOG_BYTES)
    );
    let differences = [
        (
            !spec.host_network && !allows_all_egress,
            "x-egress: connections to external hosts are denied unless they are listed",
        ),
        (
            spec.read_only.is_none(),
            "read_only: the root file system is read-only; if the image starts as root, only its system directories are",
        ),
        (
            !disk_mounts.any(|path| path == "/tmp"),
            "volumes: files outside of volumes use the task's memory",
        ),
        (default_limit.memory_bytes > 0, &memory),
        (limit.pids == 0, &pids),
        (
            restarts && u128::from(policy.delay_ms) == limits::RESTART_DELAY.as_millis(),
            &delay,
        ),
        (
            !restarts,
            "restart: a job that has succeeded does not run again in another deploy; one whose node fails is replaced",
        ),
        (true, &fixed),
    ];
    let applicable = differences.into_iter().filter(|(applies, _)| *applies);
    applicable.map(|(_, line)| line.to_owned()).collect()
}

/// Formats the ways in which a stack's services behave differently than under Docker Compose. Each difference
/// is listed once, with the names of its services unless it applies to all of them.
pub(crate) fn of_stack(specs: &[&ServiceSpec]) -> String {
    let mut differences: Vec<(String, Vec<&str>)> = Vec::new();
    for spec in specs {
        for line in of_service(spec) {
            match differences.iter_mut().find(|(known, _)| *known == line) {
                Some((_, services)) => services.push(&spec.name),
                None => differences.push((line, vec![&spec.name])),
            }
        }
    }
    differences.sort_by_key(|(line, _)| line.starts_with("always:"));
    let format = |(line, services): &(String, Vec<&str>)| {
        if services.len() == specs.len() {
            format!("    {line}\n")
        } else {
            format!("    {line} ({})\n", services.join(", "))
        }
    };
    match differences.iter().map(format).collect::<String>().as_str() {
        "" => String::new(),
        lines => format!("differences from Docker Compose, by the key that changes them:\n{lines}"),
    }
}

#[cfg(test)]
mod tests {
    use bulkhead_compose::value::service::{defaults, egress};
    use bulkhead_proto::wire::{Resources, RestartPolicy, VolumeMount};

    use super::*;

    fn keys(spec: &ServiceSpec) -> Vec<String> {
        let key = |line: &String| line.split(':').next().unwrap_or_default().to_owned();
        of_service(spec).iter().map(key).collect()
    }

    #[test]
    fn default_that_differs_from_docker_is_reported_unless_the_service_sets_it_explicitly() {
        assert_eq!(
            keys(&defaults()),
            [
                "x-egress",
                "read_only",
                "volumes",
                "pids_limit",
                "deploy.restart_policy.delay",
                "always"
            ]
        );
        let explicit = ServiceSpec {
            egress: vec![egress("any").expect("a destination")],
            read_only: Some(false),
            volumes: vec![VolumeMount {
                path: "/tmp".into(),
                ..VolumeMount::default()
            }],
            limit: Some(Resources {
                pids: 10,
                ..Resources::default()
            }),
            restart: Some(RestartPolicy::default()),
            ..defaults()
        };
        assert_eq!(keys(&explicit), ["always"]);
    }

    #[test]
    fn defaults_that_differ_from_docker_are_reported_once_per_stack_with_the_affected_services() {
        let db = ServiceSpec {
            name: "db".into(),
            default_limit: Some(Resources {
                memory_bytes: 512 << 20,
                ..Resources::default()
            }),
            ..defaults()
        };
        let report = of_stack(&[&defaults(), &db]);
        assert_eq!(report.matches("x-egress").count(), 1, "{report}");
        let named: Vec<&str> = report.lines().filter(|line| line.ends_with("(db)")).collect();
        assert!(
            named.len() == 1 && named[0].contains("memory limit is 512"),
            "{report}"
        );
        assert_eq!(of_stack(&[]), "");
    }
}
