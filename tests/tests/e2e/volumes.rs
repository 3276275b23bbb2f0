//! Tests volumes through the CLI.

use bulkhead_tests::{TestCluster, eventually, may_run, text};

/// Runs the probe once on a volume, and returns its listing of the contents.
fn keep(lab: &TestCluster, service: &str, mount: &str, word: &str) -> String {
    lab.ok(&format!(
        "service create -d --name {service} --restart-condition none --volume {mount} --entrypoint /bin/bulkhead-probe web:1 -- keep /data {word}"
    ));
    eventually("the probe lists the volume", || {
        let log = lab.ok(&format!("service logs {service}"));
        log.contains("kept ").then_some(log.clone()).ok_or(log)
    })
}

#[test]
fn volume_persists_until_removed() {
    if !may_run() {
        return;
    }
    let lab = TestCluster::up(1, 2);
    lab.pack("web:1");
    keep(&lab, "first", "shop_data:/data", "one");
    let created = &lab.list("volume ls")[0];
    let node = text(created, "node");
    assert_eq!(
        (text(created, "name"), text(created, "state")),
        ("shop_data".into(), "ready".into())
    );
    let seen = keep(&lab, "second", "shop_data:/data", "two");
    assert!(seen.contains(" one two"), "{seen}");
    assert_eq!(text(&lab.list("service ps second")[0], "node"), node);

    // Move the data, with its ownership, to a volume on another node. That volume has a size, and therefore
    // its own key.
    let other = if node == "worker-1" {
        "worker-2"
    } else {
        "worker-1"
    };
    let archive = lab.directory().join("shop.tar");
    let mut export = lab.command("volume export shop_data");
    let written = export
        .stdout(std::fs::File::create(&archive).expect("create the archive"))
        .status();
    assert!(written.expect("it runs").success());
    let archive = std::fs::read(archive).expect("just written");
    let sizeless = "volumes cannot have a size limit";
    if !lab.ok(&format!("node inspect {other}")).contains(sizeless) {
        lab.ok(&format!("volume create copied --size 64m --node {other}"));
        let key = text(&lab.list("secret ls")[0], "name");
        lab.run(&format!("secret rm {key}"))
            .assert_error(1, "BH-E0064")
            .assert_contains("volume copied");
    }
    lab.run_with_input(&format!("volume import copied --node {other}"), &archive)
        .success();
    let seen = keep(&lab, "moved", "copied:/data", "three");
    assert!(seen.contains(" one two three"), "{seen}");
    assert_eq!(text(&lab.list("service ps moved")[0], "node"), other);
    lab.ok("service rm moved");

    // While the volume's node is down, a task that needs the volume stays pending and reports why.
    lab.ok(&format!("dev kill {node}"));
    lab.until(&node, "killed");
    lab.ok("service create -d --name third --volume shop_data:/data web:1");
    let why = format!("volume shop_data is on {node}");
    lab.run("service explain third").assert_contains(&why);
    eventually("node removal is rejected because of the volume", || {
        let output = lab.run(&format!("node rm -y {node}")).describe();
        output.contains("shop_data").then_some(()).ok_or(output)
    });
    lab.ok(&format!("dev start {node}"));
    lab.until_running("third", 1);

    lab.run("volume rm shop_data")
        .assert_error(1, "BH-E0064")
        .assert_contains("service first");
    lab.ok("service rm first second third");
    eventually("the volume is pruned once unused", || {
        let gone = lab.run("volume prune -y");
        let left = lab.list("volume ls");
        left.is_empty().then_some(()).ok_or_else(|| gone.describe())
    });
    let directory = lab.data(&node).join("launcher/volumes");
    assert_eq!(
        std::fs::read_dir(directory)
            .expect("list the volumes directory")
            .count(),
        0
    );
    assert!(
        lab.list("secret ls").is_empty(),
        "the key is removed with its volume"
    );
    let fresh = keep(&lab, "fourth", "shop_data:/data", "three");
    assert!(fresh.contains("kept ") && !fresh.contains("two"), "{fresh}");
}

#[test]
fn slot_template_gives_each_replica_its_own_volume() {
    if !may_run() {
        return;
    }
    let lab = TestCluster::up(1, 2);
    lab.pack("web:1");
    lab.ok("service create -d --name db --replicas 2 --volume db-{{.Task.Slot}}:/data web:1");
    lab.until_running("db", 2);
    let placements = |lab: &TestCluster| -> Vec<(String, String)> {
        let volumes = lab.list("volume ls");
        volumes
            .iter()
            .map(|volume| (text(volume, "name"), text(volume, "node")))
            .collect()
    };
    let before = placements(&lab);
    assert_eq!(
        before.iter().map(|entry| &*entry.0).collect::<Vec<_>>(),
        ["db-1", "db-2"]
    );
    assert_ne!(
        before[0].1, before[1].1,
        "replicas are spread, and their volumes with them"
    );
    lab.ok("service update --env-add A=1 db");
    assert_eq!(placements(&lab), before);
    for task in lab.until_running("db", 2) {
        let volume = text(&task, "name").replace('.', "-");
        let placement = before
            .iter()
            .find(|entry| entry.0 == volume)
            .expect("one for each slot");
        assert_eq!(text(&task, "node"), placement.1);
    }
}
