//! Tests volumes through the CLI.

use std::io::Write as _;
use std::process::Stdio;

use bulkhead_tests::{TestCluster, eventually, has_root, text};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

/// Runs `bulkhead-probe` once with a volume mounted, and returns the probe's listing of the volume's
/// contents.
fn append_and_list(cluster: &TestCluster, service: &str, mount: &str, word: &str) -> String {
    cluster.ok(&format!(
        "service create -d --name {service} --restart-condition none --volume {mount} --entrypoint /bin/bulkhead-probe web:1 keep /data {word}"
    ));
    eventually("the probe lists the volume", || {
        let log = cluster.run(&format!("service logs {service}")).out;
        log.contains("kept ").then_some(log.clone()).ok_or(log)
    })
}

#[test]
fn volume_persists_until_removed() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::with_fast_failover(1, 2);
    cluster.pack("web:1");
    append_and_list(&cluster, "first", "shop_data:/data", "one");
    let created = &cluster.list("volume ls")[0];
    let node = text(created, "node");
    assert_eq!(
        (text(created, "name"), text(created, "state")),
        ("shop_data".into(), "ready".into())
    );
    let seen = append_and_list(&cluster, "second", "shop_data:/data", "two");
    assert!(seen.contains(" one two"), "{seen}");
    assert_eq!(text(&cluster.list("service ps second")[0], "node"), node);

    // Move the data, with its ownership, to a volume on another node. That volume has a size, and therefore
    // its own key.
    let other = if node == "worker-1" {
        "worker-2"
    } else {
        "worker-1"
    };
    let archive = cluster.directory().join("shop.tar");
    let mut export = cluster.command("volume export shop_data");
    let written = export
        .stdout(std::fs::File::create(&archive).expect("create the archive"))
        .status();
    assert!(written.expect("it runs").success());
    let archive = std::fs::read(archive).expect("just written");
    let sizeless = "volumes cannot have a size limit";
    if !cluster.ok(&format!("node inspect {other}")).contains(sizeless) {
        cluster.ok(&format!("volume create copied --size 64m --node {other}"));
        let key = text(&cluster.list("secret ls")[0], "name");
        cluster
            .run(&format!("secret rm {key}"))
            .assert_error(1, "BH-E0064")
            .assert_contains("volume copied");
    }
    cluster
        .run_with_input(&format!("volume import copied --node {other}"), &archive)
        .success();
    let seen = append_and_list(&cluster, "moved", "copied:/data", "three");
    assert!(seen.contains(" one two three"), "{seen}");
    assert_eq!(text(&cluster.list("service ps moved")[0], "node"), other);
    cluster.ok("service rm moved");

    // While the volume's node is down, a task that needs the volume stays pending and reports why.
    cluster.ok(&format!("dev kill {node}"));
    cluster.until(&node, "killed");
    cluster.ok("service create -d --name third --volume shop_data:/data web:1");
    let why = format!("volume shop_data is on {node}");
    cluster.run("explain third").assert_contains(&why);
    eventually("node removal is rejected because of the volume", || {
        let output = cluster.run(&format!("node rm -y {node}")).describe();
        output.contains("shop_data").then_some(()).ok_or(output)
    });
    cluster.ok(&format!("dev start {node}"));
    cluster.until_running("third", 1);

    cluster
        .run("volume rm shop_data")
        .assert_error(1, "BH-E0064")
        .assert_contains("service first");
    cluster.ok("service rm first second third");
    eventually("the volume is pruned once unused", || {
        let gone = cluster.run("volume prune -y");
        let left = cluster.list("volume ls");
        left.is_empty().then_some(()).ok_or_else(|| gone.describe())
    });
    let directory = cluster.data(&node).join("launcher/volumes");
    assert_eq!(
        std::fs::read_dir(directory)
            .expect("list the volumes directory")
            .count(),
        0
    );
    assert!(
        cluster.list("secret ls").is_empty(),
        "the key is removed with its volume"
    );
    let fresh = append_and_list(&cluster, "fourth", "shop_data:/data", "three");
    assert!(fresh.contains("kept ") && !fresh.contains("two"), "{fresh}");
}

#[test]
fn volumes_of_replicas_get_the_size_in_their_stack_file_and_grow_with_it() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::up(1, 1);
    if cluster
        .ok("node inspect worker-1")
        .contains("volumes cannot have a size limit")
    {
        return;
    }
    cluster.pack("web:1");
    let write_stack = |size: &str, replicas: &str| {
        let stack = "
name: shop
volumes: {data: {name: 'shop_data{{.Task.Slot}}', x-size: SIZE}}
services:
  db: {image: 'web:1', volumes: ['data:/data'], environment: {VERSION: SIZE}, deploy: {replicas: COUNT, update_config: {monitor: 1s}}}
";
        let file = cluster.directory().join("stack.yml");
        std::fs::write(file, stack.replace("SIZE", size).replace("COUNT", replicas))
            .expect("write the stack file");
    };
    let deploy = |size: &str, replicas: &str| {
        write_stack(size, replicas);
        cluster.run("stack deploy -c stack.yml")
    };
    let stored_mebibytes = || {
        let volumes = std::fs::read_dir(cluster.data("worker-1").join("launcher/volumes"));
        let files = volumes
            .expect("list the volumes")
            .flatten()
            .map(|volume| volume.path().join("disk"));
        Vec::from_iter(files.map(|file| file.metadata().expect("it has a size").len() >> 20))
    };
    deploy("16m", "1").success();
    cluster.ok("service scale shop_db=2");
    assert_eq!(stored_mebibytes(), [16, 16]);

    // Not every host can grow a volume that is in use.
    let resized = cluster.run("volume resize shop_data1 24m --wait-timeout 3s");
    if !stored_mebibytes().contains(&24) {
        resized.assert_error(4, "BH-E0100");
    }
    // On such a host, each volume grows during the first restart after its node has got the request.
    write_stack("28m", "2");
    cluster.ok("stack deploy -d -c stack.yml");
    eventually("the volumes of the running replicas grow", || {
        cluster.ok("service update --force shop_db");
        let sizes = stored_mebibytes();
        (sizes == [28, 28]).then_some(()).ok_or(format!("{sizes:?}"))
    });
    cluster.until_running("shop_db", 2);
    deploy("32m", "0").success();
    assert_eq!(stored_mebibytes(), [32, 32]);
    cluster.ok("stack rollback -y shop");
    cluster.ok("service scale shop_db=0");
    eventually("the worker has confirmed the sizes", || {
        let listed = cluster.ok("volume ls");
        (!listed.contains("pending")).then_some(()).ok_or(listed)
    });
    assert_eq!(stored_mebibytes(), [32, 32]);
    cluster.run("stack export shop").assert_contains("x-size");
    deploy("16m", "1").assert_contains("cannot shrink");

    cluster
        .run("volume resize shop_data1 16t")
        .assert_error(1, "BH-E0451");
    cluster.run("status").assert_contains("has not grown");
    cluster.ok("volume resize shop_data1 32m");
    cluster.ok("stack limit shop --disk 80m");
    cluster
        .run("volume resize shop_data1 64m")
        .assert_contains("the limit is 80 MiB");
    assert_eq!(stored_mebibytes(), [32, 32]);
}

#[test]
fn two_copies_are_refused_if_no_host_allows_replication() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::up(1, 2);
    cluster.pack("web:1");
    let stack = "
volumes: {data: {x-size: 16m, x-replicas: 2}}
services: {db: {image: 'web:1', volumes: ['data:/data']}}
";
    std::fs::write(cluster.directory().join("stack.yml"), stack).expect("write the stack file");
    for command in [
        "stack plan -c stack.yml shop",
        "stack deploy -c stack.yml shop",
        "volume create data --size 16m --replicas 2",
    ] {
        cluster
            .run(command)
            .assert_error(1, "BH-E0452")
            .assert_contains("no worker can store one; worker-1, worker-2: ");
    }
    assert_eq!(cluster.ok("volume ls -q").trim(), "");
    assert_eq!(cluster.ok("service ls -q").trim(), "");
}

#[test]
fn volume_with_lost_data_cannot_be_mounted_or_exported_until_it_is_restored() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::up(1, 1);
    cluster.pack("web:1");
    cluster.ok("volume create unused --node worker-1");
    cluster.ok("volume export unused");
    append_and_list(&cluster, "first", "data:/data", "one");
    eventually("the task has exited", || {
        let state = text(&cluster.list("service ps first")[0], "state");
        (state == "complete").then_some(()).ok_or(state)
    });
    let archive = cluster.command("volume export data").output().expect("it runs");
    assert!(archive.status.success());
    cluster
        .run_with_input("volume import imported --node worker-1", &archive.stdout)
        .success();

    let volumes = cluster.data("worker-1").join("launcher/volumes");
    for volume in std::fs::read_dir(volumes).expect("list the volumes") {
        std::fs::remove_dir_all(volume.expect("a volume").path()).expect("delete the volume");
    }
    let missing = "is missing on this node";
    let export = cluster.command("volume export data").output().expect("it runs");
    let error = String::from_utf8_lossy(&export.stderr);
    assert!(!export.status.success() && error.contains(missing), "{error}");
    cluster.ok("service create -d --name second --restart-condition none --volume data:/data web:1");
    eventually("the task is rejected", || {
        let tasks = cluster.ok("service ps second --no-trunc");
        tasks.contains(missing).then_some(()).ok_or(tasks)
    });

    cluster.run("volume export imported").assert_contains(missing);
    eventually("the volumes with data are reported as lost", || {
        let states = ["data", "imported", "unused"]
            .map(|name| text(&cluster.list(&format!("volume inspect {name}"))[0], "state"));
        (states == ["data-lost", "data-lost", "ready"])
            .then_some(())
            .ok_or(states.join(" "))
    });

    // An import that fails must not leave an empty volume behind.
    let truncated = &archive.stdout[..600];
    cluster
        .run_with_input("volume import data", truncated)
        .assert_contains(missing);
    cluster
        .run_with_input("volume import --replace data", truncated)
        .assert_contains("truncated");
    cluster.run("volume export data").assert_contains(missing);

    cluster
        .run_with_input("volume import --replace data", &archive.stdout)
        .success();
    let seen = append_and_list(&cluster, "third", "data:/data", "two");
    assert!(seen.contains(" one two"), "{seen}");
}

#[test]
fn service_without_restarts_returns_once_its_node_can_start_the_replacement() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::up(1, 1);
    cluster.pack("web:1");
    let services = ["replicated", "global"];
    for mode in services {
        cluster.ok(&format!(
            "service create -d --name {mode} --mode {mode} --restart-condition none --restart-delay 1s --volume {mode}:/data web:1"
        ));
        cluster.until_running(mode, 1);
    }
    let until_each_has_a_task = |state: &str| {
        for service in services {
            eventually(&format!("a task of the {service} service is {state}"), || {
                let tasks = cluster.list(&format!("service ps {service}"));
                let has_task = tasks.iter().any(|task| text(task, "state") == state);
                has_task.then_some(()).ok_or(format!("{tasks:?}"))
            });
        }
    };
    cluster.ok("node update worker-1 --availability drain");
    until_each_has_a_task("shutdown");

    let volumes =
        std::fs::read_dir(cluster.data("worker-1").join("launcher/volumes")).expect("list the volumes");
    let moves = Vec::from_iter(volumes.map(|volume| {
        let volume = volume.expect("a volume");
        (volume.path(), cluster.data("worker-1").join(volume.file_name()))
    }));
    for (directory, hidden) in &moves {
        std::fs::rename(directory, hidden).expect("hide the volume");
    }
    cluster.ok("node update worker-1 --availability active");
    until_each_has_a_task("rejected");
    for (directory, hidden) in &moves {
        std::fs::rename(hidden, directory).expect("bring the volume back");
    }
    for service in services {
        cluster.until_running(service, 1);
    }
}

#[test]
fn replica_number_placeholder_in_a_volume_name_gives_each_replica_its_own_volume() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::up(1, 2);
    cluster.pack("web:1");
    cluster.ok("service create -d --name db --replicas 2 --volume db-{{.Task.Slot}}:/data web:1");
    cluster.until_running("db", 2);
    let placements = |cluster: &TestCluster| -> Vec<(String, String)> {
        let volumes = cluster.list("volume ls");
        volumes
            .iter()
            .map(|volume| (text(volume, "name"), text(volume, "node")))
            .collect()
    };
    let before = placements(&cluster);
    assert_eq!(
        before.iter().map(|entry| &*entry.0).collect::<Vec<_>>(),
        ["db-1", "db-2"]
    );
    assert_ne!(
        before[0].1, before[1].1,
        "replicas are spread, and their volumes with them"
    );
    cluster.ok("service update --env-add A=1 db");
    assert_eq!(placements(&cluster), before);
    for task in cluster.until_running("db", 2) {
        let volume = text(&task, "name").replace('.', "-");
        let placement = before
            .iter()
            .find(|entry| entry.0 == volume)
            .expect("one for each slot");
        assert_eq!(text(&task, "node"), placement.1);
    }
}

#[test]
fn volume_moves_to_another_node_with_its_data_and_is_unchanged_if_the_move_fails() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::with_fast_failover(1, 3);
    cluster.pack("web:1");
    cluster.ok("volume create data --node worker-1");
    append_and_list(&cluster, "first", "data:/data", "one");
    cluster.ok("service create --name db --volume data:/data web:1");
    cluster
        .run("volume move data worker-2")
        .assert_error(1, "BH-E0064");
    cluster.ok("service scale db=0");

    cluster.ok("dev kill worker-3");
    let failed = cluster.run("volume move data worker-3");
    failed.assert_error(1, "BH-E0450").assert_contains("worker-3");
    assert_eq!(text(&cluster.list("volume inspect data")[0], "node"), "worker-1");

    cluster.ok("volume move data worker-2");
    let seen = append_and_list(&cluster, "second", "data:/data", "two");
    assert!(seen.contains(" one two"), "{seen}");
    assert_eq!(text(&cluster.list("service ps second")[0], "node"), "worker-2");
    eventually("the old node deletes the original", || {
        let directory = cluster.data("worker-1").join("launcher/volumes");
        let left = std::fs::read_dir(directory)
            .expect("list the volumes directory")
            .count();
        (left == 0).then_some(()).ok_or_else(|| cluster.ok("volume ls"))
    });
}

#[test]
fn volume_move_survives_its_client_and_the_death_of_the_leader() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::up(3, 2);
    cluster.pack("web:1");
    cluster.ok("volume create data --node worker-1");
    append_and_list(&cluster, "first", "data:/data", "one");
    let volumes = || cluster.list("volume ls");

    // The copy cannot finish while its source is paused.
    let source = Pid::from_raw(cluster.pid("worker-1", "bulkhead-worker"));
    kill(source, Signal::SIGSTOP).expect("it runs");
    cluster.ok("volume move --detach data worker-2");
    eventually("the leader has started the copy", || {
        (volumes().len() > 1)
            .then_some(())
            .ok_or("there is no copy".to_owned())
    });
    cluster.ok("dev kill leader");
    kill(source, Signal::SIGCONT).expect("it is paused");
    eventually(
        "the next leader has moved the volume, and removed all other copies",
        || {
            let volumes = volumes();
            let is_done = volumes.len() == 1 && text(&volumes[0], "node") == "worker-2";
            is_done.then_some(()).ok_or(format!("{volumes:?}"))
        },
    );
    let seen = append_and_list(&cluster, "second", "data:/data", "two");
    assert!(seen.contains(" one two"), "{seen}");
}

#[test]
fn volume_that_is_being_imported_moves_only_with_all_of_its_files() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::up(1, 2);
    let content = "x".repeat(1 << 20);
    std::fs::write(cluster.directory().join("file"), &content).expect("write the file");
    let mut tar = std::process::Command::new("tar");
    let archive = tar.args(["-c", "file"]).current_dir(cluster.directory()).output();
    let archive = archive.expect("tar runs").stdout;
    let (first_half, second_half) = archive.split_at(archive.len() / 2);

    let mut import = cluster.command("volume import data --node worker-1");
    let mut import = import.stdin(Stdio::piped()).spawn().expect("the import starts");
    let mut input = import.stdin.take().expect("a pipe");
    input.write_all(first_half).expect("the import reads");
    let wait_for = |what: &str, line: &str| {
        eventually(what, || {
            let output = cluster.run(line);
            let is_rejected = output.describe().contains("files are being imported");
            is_rejected.then_some(()).ok_or_else(|| output.describe())
        });
    };
    wait_for("the import has reached the worker", "volume export data");
    cluster.ok("volume move --detach data worker-2");
    wait_for("an attempt to move the volume fails", "volume inspect data");
    input.write_all(second_half).expect("the import reads");
    drop(input);
    assert!(import.wait().expect("the import ends").success());

    eventually("the volume has moved", || {
        let node = text(&cluster.list("volume inspect data")[0], "node");
        (node == "worker-2").then_some(()).ok_or(node)
    });
    assert!(
        cluster.ok("volume export data").contains(&content),
        "the file is incomplete"
    );
}
