//! The launcher's measurements of tasks and volumes.
#![allow(clippy::unwrap_used, reason = "a test fails when a step fails")]

mod support;

use bulkhead_launcher_protocol::message::{
    LauncherError, LauncherErrorCode, LauncherReply, Request, ResourceCounters, TaskSignal, TaskVolumeMount,
    VolumeId, VolumeSpace,
};
use bulkhead_test_requirements::has_root;
use support::{LayerArchiveBuilder, TestLauncher, rootless, wait_until};

const MIB: u64 = 1 << 20;

/// Returns the counters of the only running task.
fn counters(node: &mut TestLauncher) -> Result<ResourceCounters, String> {
    match node.request(Request::MeasureTasks { after: None }).unwrap().0 {
        LauncherReply::Measurements {
            mut tasks,
            more: false,
        } if tasks.len() == 1 => tasks.remove(0).counters,
        other => panic!("{other:?}"),
    }
}

fn space(node: &mut TestLauncher, volume: &VolumeId) -> Result<VolumeSpace, LauncherError> {
    let volume = volume.clone();
    match node.request(Request::MeasureVolume { volume })?.0 {
        LauncherReply::VolumeSpace(space) => Ok(space),
        other => panic!("{other:?}"),
    }
}

#[test]
fn tests_in_this_file_also_pass_with_a_rootless_launcher() {
    rootless::repeat(&[
        "task_counters_agree_with_its_load_or_name_the_missing_controller",
        "volume_is_measured_only_while_a_task_uses_it",
    ]);
}

#[test]
fn task_counters_agree_with_its_load_or_name_the_missing_controller() {
    if !has_root() {
        return;
    }
    let mut node = TestLauncher::start();
    let has_cgroups = node.host_info().controllers.iter().any(|name| name == "memory");
    let mut spec = node.spec("busy", vec![LayerArchiveBuilder::scratch()], &["load", "40"]);
    spec.limits.cpu_millis = has_cgroups.then_some(200);
    let pid = node.start_task(&spec).unwrap().pid;
    if !has_cgroups {
        assert!(
            counters(&mut node)
                .unwrap_err()
                .contains("no memory cgroup controller")
        );
        return;
    }
    let own_cpu_micros = || {
        let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap();
        let fields = stat.rsplit(')').next().unwrap().split_whitespace();
        fields.skip(11).take(2).flat_map(str::parse::<u64>).sum::<u64>() * 10_000
    };
    wait_until("the task has used the CPU", || {
        !node.log(&spec.task).0.is_empty() && own_cpu_micros() >= 500_000
    });
    let (before, measured, after) = (own_cpu_micros(), counters(&mut node).unwrap(), own_cpu_micros());
    let expected_cpu = before * 9 / 10..after * 11 / 10;
    assert!(
        expected_cpu.contains(&measured.cpu_micros),
        "{expected_cpu:?} {measured:?}"
    );
    assert!(
        (40 * MIB..44 * MIB).contains(&measured.memory_bytes),
        "{measured:?}"
    );
    assert_eq!((measured.pids, measured.oom_kills), (2, 0));
    wait_until("the task is throttled", || {
        counters(&mut node).unwrap().throttled_periods > 0
    });
}

#[test]
fn volume_is_measured_only_while_a_task_uses_it() {
    if !has_root() {
        return;
    }
    let mut node = TestLauncher::start();
    let sizes = [Some(0), node.host_info().volume_sizes.then_some(32 * MIB)];
    for bytes in sizes.into_iter().flatten() {
        let content = vec![1; 4 << 20];
        let image = LayerArchiveBuilder::scratch().file("data/inner/file", &content, 0o600);
        let mut spec = node.spec(&format!("user{bytes}"), vec![image], &["sleep"]);
        let volume = VolumeId::try_from(format!("volume{bytes}")).unwrap();
        spec.volumes.push(TaskVolumeMount {
            volume: Some(volume.clone()),
            bytes,
            must_exist: false,
            path: "/data".into(),
            read_only: false,
            no_copy: false,
            snapshot: false,
        });
        node.start_with_values(&spec, &[]).unwrap();
        let measured = space(&mut node, &volume).unwrap();
        assert!((4 * MIB..5 * MIB).contains(&measured.used_bytes), "{measured:?}");
        assert!((bytes / 2..=bytes).contains(&measured.size_bytes), "{measured:?}");
        node.signal(&spec.task, TaskSignal::Kill).unwrap();
        node.wait_exit(&spec.task);
        assert_eq!(
            space(&mut node, &volume).unwrap_err().code,
            LauncherErrorCode::WrongState
        );
    }
}
