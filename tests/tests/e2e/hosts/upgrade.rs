//! Upgrades three machines under load, one after another, rolls one back and upgrades it again, and raises the feature
//! version. Each machine runs a manager and a worker. The test fails if a task restarts, or if a request fails or reaches
//! the wrong service, or if the data of an anonymous volume is lost.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, Ipv6Addr};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

use bulkhead_harness::BareHost;
use bulkhead_proto::feature::FEATURE_VERSION;
use bulkhead_tests::{CommandOutput, eventually, has_root, has_tool};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;

use super::{Cli, curl, log_of, on_lan, socket_flag, until_contains, until_equal};

const ADDRESSES: [&str; 3] = ["192.0.2.10", "192.0.2.11", "192.0.2.12"];
/// The time for which a request may be delayed.
const MAX_REQUEST_SECONDS: u32 = 40;
/// The pause between two rounds of a client's requests.
const REQUEST_INTERVAL: Duration = Duration::from_millis(50);
/// The word that `store` writes to its volumes before the upgrade.
const STORED_WORD: &str = "written-before-the-upgrade";

/// The addresses of `db`, `cache` and their slots by name, as the old release resolves them.
type CachedAddresses = BTreeMap<String, Ipv4Addr>;

#[test]
#[ignore = "runs in `make test-full ONLY=upgrade`"]
fn upgrade_and_rollback_restart_no_task_and_fail_no_request() {
    if !has_root() || !has_tool("curl") {
        return;
    }
    let from =
        std::env::var_os("BULKHEAD_OLD_BIN").expect("BULKHEAD_OLD_BIN is the directory of the old binaries");
    let from = std::fs::canonicalize(from).expect("the directory exists");
    on_lan(|new, lan| {
        assert_ne!(from, new.bin_dir.canonicalize().expect("the directory exists"));
        let old = &Cli {
            cluster: new.cluster,
            bin_dir: from,
        };
        let mut hosts = [("a", 10), ("b", 11), ("c", 12)].map(|(name, octet)| old.add_host(name, lan, octet));
        let cached = deploy(old, &mut hosts);
        deploy_store(old, &hosts[1]);
        let mut upgrade = Upgrade {
            old,
            new,
            tasks: tasks(old),
            secrets: 0,
        };
        let old_version = feature_version(old).expect("the status has the feature version");
        let needs_raise = old_version != FEATURE_VERSION.to_string();

        under_load(&cached, || {
            upgrade.install(&mut hosts[0], new);
            if old_version == "1" {
                check_lossy_export(new);
            }
            for host in &mut hosts[1..] {
                upgrade.install(host, new);
            }
            if old_version == "1" {
                check_missing_job_mode(new);
            }
            upgrade.install(&mut hosts[2], old);
            check_data_survives(new, |pid| kill(pid, Signal::SIGKILL).expect("the task runs"));
            // Both releases must also start new tasks.
            new.ok("service create --name everywhere --mode global probe:1 serve");
            upgrade.tasks = tasks(new);
            if needs_raise {
                upgrade.raise_feature_version(&mut hosts[2], &old_version);
            }
            check_addresses(new, &cached);
        });

        // A task that replaces one of the old release has the same address.
        new.ok("service restart db");
        for address in [cached["db"], cached["db-1"]] {
            let what = format!("the new task of db responds at {address}");
            until_equal(&what, "hello from db-1", || call(address));
        }
        until_contains("the anonymous volume is listed", "store-data-", || {
            new.output("volume ls")
        });
        check_data_survives(new, |_| {
            // A change of the volumes converts the service.
            new.ok("service update --volume-add extra:/extra store");
            let spec = new.ok("service inspect store");
            assert!(spec.contains("store-data-"), "the volume has no name: {spec}");
        });
        if needs_raise {
            upgrade.check_late_rollback(&mut hosts[2]);
        }
    });
}

/// Forms the cluster, and waits until its services respond.
fn deploy(cli: &Cli<'_>, hosts: &mut [BareHost]) -> CachedAddresses {
    cli.init(&mut hosts[0], ADDRESSES[0]);
    for host in &mut hosts[1..] {
        cli.join_manager(host);
    }
    for host in hosts {
        cli.join_worker(host, "");
    }
    cli.pack_probe();
    // With one replica of `api` and two of `web`, some requests always cross nodes and have no other replica to use.
    cli.ok("service create --name api --priority 5 --allow-from web probe:1 serve");
    cli.ok("service create --name web --replicas 2 --upstream api --publish 8080:80 probe:1 serve");
    cli.ok("network create front");
    cli.ok("service create --name db --network front probe:1 serve");
    cli.ok("service create --name cache --network front probe:1 serve");
    cli.ok("service create --name client --network front --publish 8081:80 probe:1 serve");
    let mut cached = CachedAddresses::new();
    for service in ["db", "cache"] {
        for name in [service.to_owned(), format!("{service}-1")] {
            until_equal(&format!("the client reaches {name}"), &greeting(service), || {
                call(&name)
            });
            let address = resolve(&name).expect("the client resolves the name");
            cached.insert(name, address);
        }
    }
    for address in ADDRESSES {
        until_equal(&format!("{address} serves requests"), "ok", || {
            curl(&relay_url(address), 5)
        });
    }
    cached
}

/// Starts `store` on `host`, and writes to its anonymous volume and its named volume.
fn deploy_store(cli: &Cli<'_>, host: &BareHost) {
    let node = &host.worker.name;
    cli.ok(&format!(
        "service create --name store --constraint node.name=={node} --volume /data --volume named:/named probe:1 serve"
    ));
    for path in ["/data", "/named"] {
        cli.ok(&format!(
            "exec store -- /bin/bulkhead-probe keep {path} {STORED_WORD}"
        ));
    }
}

/// Checks that no command succeeds because feature version 1 cannot store that a service is a server.
fn check_missing_job_mode(cli: &Cli<'_>) {
    cli.ok("service create --name once --replicas 0 --restart-condition none --at-most-once --publish 8082:80 probe:1 serve");
    let denied = cli.run("service update --mode replicated once");
    assert_ne!(denied.code, 0, "{}", denied.describe());
    denied.assert_contains("--feature-version 2");
    cli.ok("service update --mode replicated --force --args inspect once");
    let exited = cli.run("service scale once=1");
    assert_eq!(exited.code, 4, "{}", exited.describe());
    cli.ok("service rm once");
}

/// Checks that an export needs `--allow-lossy`. The worker of `store` must run release 0.1.
fn check_lossy_export(cli: &Cli<'_>) {
    let denied = cli.run("volume export named").assert_contains("--allow-lossy");
    assert_ne!(denied.code, 0, "{}", denied.describe());
    let archive = cli.ok("volume export --allow-lossy named");
    assert!(archive.contains(STORED_WORD), "the archive lacks the data");
}

/// Calls `replace` with the process of `store`, and checks that the next task has the data of the anonymous volume.
fn check_data_survives(cli: &Cli<'_>, replace: impl FnOnce(Pid)) {
    let running_pid = || -> Result<Pid, String> {
        let tasks = cli.run("task ls --service store --format json").json();
        let mut listed = tasks.as_array().expect("a list").iter();
        let running = listed.find(|task| task["state"] == "running");
        let pid = running
            .and_then(|task| task["pid"].as_u64())
            .ok_or_else(|| tasks.to_string())?;
        Ok(Pid::from_raw(i32::try_from(pid).expect("a process id")))
    };
    let before = eventually("store runs", running_pid);
    replace(before);
    eventually("another task of store runs", || {
        let pid = running_pid()?;
        (pid != before).then_some(()).ok_or(pid.to_string())
    });
    until_contains("the new task has the data", STORED_WORD, || {
        cli.output("exec store -- /bin/bulkhead-probe show /data/kept")
    });
}

/// The state of an upgrade that is in progress.
struct Upgrade<'a> {
    old: &'a Cli<'a>,
    new: &'a Cli<'a>,
    /// The tasks that must keep running.
    tasks: BTreeSet<String>,
    /// The number of secrets that [`Upgrade::check_writes`] has created.
    secrets: usize,
}

impl Upgrade<'_> {
    /// Does what installing the package of `release` does, and waits as docs/how-to/upgrade.md says.
    fn install(&mut self, host: &mut BareHost, release: &Cli<'_>) {
        let handovers = |host: &BareHost| {
            log_of(&host.worker)
                .matches("took over the listening sockets")
                .count()
        };
        let expected_handovers = (handovers(host) + 1).to_string();
        let mut manager = Command::new(release.bin_dir.join("bulkhead-manager"));
        let version = CommandOutput::run(manager.arg("--version"), b"").success();
        let version = version.split_whitespace().nth(1).expect("a version");
        println!(
            "Installing {version} from {} in {}.",
            release.bin_dir.display(),
            host.directory.display()
        );
        replace_binaries(host, release);
        start_daemons(host);
        for daemon in [&host.manager, &host.worker] {
            let health = format!("{} health", socket_flag(daemon));
            eventually(&format!("{} is healthy", daemon.name), || release.output(&health));
        }
        until_equal("the new proxy takes over", &expected_handovers, || {
            Ok(handovers(host).to_string())
        });
        until_all_ready(release);
        until_equal("the worker reports its version", version, || {
            release.node_field(&host.worker.name, "Description.binary_version")
        });
        self.check_writes(release);
    }

    /// Checks that `release` can write, that both releases can read, and that no task was restarted.
    fn check_writes(&mut self, release: &Cli<'_>) {
        self.secrets += 1;
        let create = format!("secret create after-{} -", self.secrets);
        release.run_with_input(&create, b"value\n").success();
        assert_eq!(
            count(self.old, "secret ls -q"),
            Ok(self.secrets.to_string()),
            "the old CLI lists the secrets"
        );
        let status = self.new.ok("cluster status");
        assert!(status.lines().any(|line| line.starts_with("version")), "{status}");
        assert_eq!(tasks(release), self.tasks, "a task was restarted");
    }

    /// Raises the feature version. `host` must be the only one that runs the old release.
    fn raise_feature_version(&mut self, host: &mut BareHost, old_version: &str) {
        let (old, new) = (self.old, self.new);
        let flag = format!("--feature-version {FEATURE_VERSION}");
        let raise = format!("cluster update {flag}");
        assert_ne!(
            new.run(&raise).code,
            0,
            "the feature version was raised although a host runs the old release"
        );
        assert_eq!(
            feature_version(old).as_deref(),
            Ok(old_version),
            "the denied raise changed the feature version"
        );
        let export = export_pull_policy(new);
        assert!(
            export.contains(&flag),
            "the export does not name the command: {export}"
        );
        assert!(
            !export.contains("pull_policy: never"),
            "the pull policy was stored too early: {export}"
        );

        self.install(host, new);
        until_contains("the status advises to raise the feature version", &flag, || {
            Ok(new.run("status").out)
        });
        new.ok(&raise);
        until_equal(
            "the feature version is raised",
            &FEATURE_VERSION.to_string(),
            || feature_version(old),
        );
        let export = export_pull_policy(new);
        assert!(
            export.contains("pull_policy: never"),
            "the pull policy was not stored: {export}"
        );
        new.ok("service update --priority 7 api");
        self.check_writes(new);
    }

    /// Starts the old release on `host` after the raise. It must say why it cannot run, and leave its data usable.
    fn check_late_rollback(&self, host: &mut BareHost) {
        replace_binaries(host, self.old);
        host.manager.start().expect("start the manager");
        let status = host.manager.wait_for_exit().expect("the old manager exits");
        assert!(!status.success(), "the old manager exited successfully");
        let log = log_of(&host.manager);
        let is_reason = |line: &str| line.contains("needs feature version") || line.contains("newer release");
        assert!(
            log.lines().rev().take(5).any(is_reason),
            "the old manager did not exit with the reason"
        );
        host.start_worker(&[]).expect("start the worker");
        until_contains(
            "the old worker is told the reason",
            "uses feature version",
            || Ok(log_of(&host.worker)),
        );
        let problem = format!("{} does not support", host.worker.name);
        until_contains("the status names the old worker", &problem, || {
            Ok(self.new.run("status").out)
        });

        replace_binaries(host, self.new);
        start_daemons(host);
        until_all_ready(self.new);
        let list = format!("{} secret ls -q", socket_flag(&host.manager));
        until_equal("the manager has its data", &self.secrets.to_string(), || {
            count(self.new, &list)
        });
        assert!(
            !log_of(&host.manager).contains("lost its Raft data"),
            "the old manager damaged its store"
        );
    }
}

/// Stops the worker and the manager, but not the tasks, and installs the binaries of `release`.
fn replace_binaries(host: &mut BareHost, release: &Cli<'_>) {
    host.worker.terminate().expect("stop the worker");
    host.manager.terminate().expect("stop the manager");
    host.install(&release.bin_dir);
}

fn start_daemons(host: &mut BareHost) {
    host.start_manager().expect("start the manager");
    host.start_worker(&[]).expect("start the worker");
}

fn until_all_ready(cli: &Cli<'_>) {
    until_contains("all managers are reachable", "3 of 3 reachable", || {
        cli.output("cluster status")
    });
    until_equal("all nodes are ready", "6", || {
        count(cli, "node ls -q --filter state=ready")
    });
}

/// Returns the number of lines that a command prints.
fn count(cli: &Cli<'_>, line: &str) -> Result<String, String> {
    Ok(cli.output(line)?.lines().count().to_string())
}

/// Returns the ID, the state and the process ID of each task.
fn tasks(cli: &Cli<'_>) -> BTreeSet<String> {
    let tasks = cli.run("task ls --format json").json();
    let describe = |task: &Value| format!("{} {} {}", task["id"], task["state"], task["pid"]);
    tasks.as_array().expect("a list").iter().map(describe).collect()
}

fn feature_version(cli: &Cli<'_>) -> Result<String, String> {
    let status = cli.output("cluster status --format json")?;
    let (_, rest) = status
        .split_once("\"feature_version\":")
        .ok_or_else(|| status.clone())?;
    Ok(rest
        .trim_start()
        .chars()
        .take_while(char::is_ascii_digit)
        .collect())
}

/// Deploys a stack with a pull policy, which only feature version 2 stores. Returns its export and the notes on it.
fn export_pull_policy(cli: &Cli<'_>) -> String {
    let stack = "services: {idle: {image: \"probe:1\", pull_policy: never, deploy: {replicas: 0}}}\n";
    std::fs::write(cli.directory().join("gated.yml"), stack).expect("write the stack file");
    cli.ok("stack deploy -c gated.yml gated");
    cli.output("stack export gated").expect("export the stack")
}

/// Checks that the services have allocated addresses, that their slots have kept theirs, and that a new service cannot
/// take a cached address. Release 0.1 gives the alias a308094 the address of the name db.
fn check_addresses(cli: &Cli<'_>, cached: &CachedAddresses) {
    for service in ["db", "cache"] {
        let allocated = eventually(&format!("{service} has an allocated address"), || {
            let address = resolve(service)?;
            let is_allocated = matches!(address.octets(), [10, 64..=71, _, _]);
            is_allocated.then_some(address).ok_or(address.to_string())
        });
        until_equal(&format!("{service} responds there"), &greeting(service), || {
            call(allocated)
        });
        let slot = format!("{service}-1");
        assert_eq!(resolve(&slot), Ok(cached[&slot]), "{slot} has another address");
    }
    cli.ok("service create --name intruder --network front,alias=a308094 probe:1 serve");
    until_equal("the alias reaches its service", &greeting("intruder"), || {
        call("a308094")
    });
    assert_eq!(
        call(cached["db"]),
        Ok(greeting("db")),
        "the alias has taken the cached address of db"
    );
}

/// Runs `steps` while clients send requests, all of which must succeed. One client uses the published port of each host.
/// Another makes `client` use the addresses that it resolved before the upgrade, and the names in the /etc/hosts that
/// the old release wrote.
fn under_load(cached: &CachedAddresses, steps: impl FnOnce()) {
    let mut clients = Vec::from(ADDRESSES.map(|address| vec![(relay_url(address), "ok".to_owned())]));
    let mut cached_requests = Vec::new();
    for service in ["db", "cache"] {
        let slot = format!("{service}-1");
        for target in [
            service.to_owned(),
            cached[service].to_string(),
            cached[&slot].to_string(),
        ] {
            cached_requests.push((call_url(target), greeting(service)));
        }
    }
    clients.push(cached_requests);

    let is_done = AtomicBool::new(false);
    let failures: Vec<String> = std::thread::scope(|scope| {
        let (is_done, mut threads) = (&is_done, Vec::new());
        let guard = SetOnDrop(is_done);
        for requests in &clients {
            threads.push(scope.spawn(move || send_requests(requests, is_done)));
        }
        steps();
        drop(guard);
        threads
            .into_iter()
            .flat_map(|thread| thread.join().expect("the client ends"))
            .collect()
    });
    assert!(failures.is_empty(), "these requests failed: {failures:#?}");
}

/// A guard that ends the clients, also if the test panics.
struct SetOnDrop<'a>(&'a AtomicBool);

impl Drop for SetOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Requests each URL at least once, and repeats that until `is_done`. Returns the responses that were not as expected.
fn send_requests(requests: &[(String, String)], is_done: &AtomicBool) -> Vec<String> {
    let mut failures = Vec::new();
    loop {
        for (url, expected) in requests {
            let response = curl(url, MAX_REQUEST_SECONDS);
            if response.as_ref() != Ok(expected) {
                failures.push(format!("{url} at {:?}: {response:?}", SystemTime::now()));
            }
        }
        if is_done.load(Ordering::Relaxed) {
            return failures;
        }
        std::thread::sleep(REQUEST_INTERVAL);
    }
}

/// Returns the URL at which a task of `web` calls `api`, on the host with this address.
fn relay_url(address: &str) -> String {
    format!("{address}:8080/relay/api:80/health")
}

/// Returns the URL at which the task of `client` calls `target`.
fn call_url(target: impl std::fmt::Display) -> String {
    format!("{}:8081/call/{target}:80/", ADDRESSES[0])
}

fn call(target: impl std::fmt::Display) -> Result<String, String> {
    curl(&call_url(target), MAX_REQUEST_SECONDS)
}

/// Returns the response of the only task of a service.
fn greeting(service: &str) -> String {
    format!("hello from {service}-1")
}

/// Returns the IPv4 address to which `client` resolves a name. The probe prints its IPv6 counterpart.
fn resolve(name: &str) -> Result<Ipv4Addr, String> {
    let response = curl(&format!("{}:8081/ask/{name}", ADDRESSES[0]), MAX_REQUEST_SECONDS)?;
    match response.parse::<Ipv6Addr>().map(|address| address.segments()) {
        Ok([0xfd62, 0x756c, 0x6b68, 0, 0, 0, high, low]) => {
            Ok(Ipv4Addr::from_bits((u32::from(high) << 16) | u32::from(low)))
        }
        _ => Err(response),
    }
}
