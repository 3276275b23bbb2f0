//! A property test of the boundary between stacks. The deployer of the stack `blog` sends requests with the ids, names,
//! aliases, ports and host names of the stack `shop`, in a random order. Nothing may change in what the tasks of `shop` receive,
//! resolve or reach, and `blog` must learn none of its values.
//!
//! The requests go to a real manager. Its controllers and assignments lead to a real routing table of the proxy.

mod assignments;
mod attacker;
mod cluster;
mod sites;
mod worker;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddrV4};

use bulkhead_proto::backup::{BackupSettings, job_specs};
use bulkhead_proto::wire::{
    ConfigReference, DeployStackRequest, Egress, PublishMode, Secret, SecretReference, ServiceSpec,
    StackValue, UserRole, VolumeMount,
};
use bulkhead_proxy::ProbedDestination;
use proptest::prelude::{ProptestConfig, proptest};
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;

use self::attacker::{Attacker, OWN_VALUE};
use self::cluster::{HOST, SHARED_NETWORK, TwoStackCluster, idle_members, member, new_id, port, service};
use self::worker::{RunningTask, SimulatedWorker};
use crate::backups::Job;

const VICTIM: &str = "shop";
const ATTACKER: &str = "blog";
const SECRET: &str = "secret-of-shop";
const CONFIG: &str = "config-of-shop";
/// The port of all the victim's connections. An administrator has granted it on the hosts.
const DATABASE_PORT: u16 = 5432;
/// The ports that the two stacks publish.
const VICTIM_PORT: u16 = 8080;
const ATTACKER_PORT: u16 = 9000;
const EXTERNAL_HOST: &str = "pay.example.com";
/// The DNS names that the victim's tasks resolve.
const NAMES: [&str; 7] = [
    "db",
    "shop_db",
    "db.shop",
    "tasks.db",
    "shop-db-1",
    "web",
    EXTERNAL_HOST,
];
/// Names that release 0.1.0 hashes to the addresses of `db`, `shop_db` and [`EXTERNAL_HOST`]. They sort before those
/// names, so they won the addresses.
const COLLIDING_NAMES: [&str; 3] = ["a308094", "a212530", "a606074"];
const VICTIM_BACKUP: BackupSettings<'static> = BackupSettings {
    stack: VICTIM,
    volume: "shop_data",
    repository: "s3:https://s3.example.com/backups",
    secret: "shop_backup",
    schedule: "0 3 29 2 *",
    keep_ms: 0,
    prune_secret: "",
};
/// The number of attacks after which the tasks are updated and observed.
const ATTACKS_PER_STEP: usize = 2;

/// The ways in which the attacker can cross the boundary.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Violation {
    ChangesATask,
    ChangesAValue,
    ChangesAName,
    TakesAnAddress,
    TakesAGrantedPort,
    TakesAHostPort,
    ChangesASite,
    UsesASiteKey,
    BlocksADeployment,
    LearnsAValue,
    MountsAVolume,
    UsesABackup,
    ReachesAPrivateService,
}

/// What can be observed on a worker: the answer to each question, with the violation that another answer would be.
type Observations = BTreeMap<(Violation, String), String>;

/// Returns the deployment of the victim. Only `shop_web` shares a network with the attacker.
fn victim_stack() -> DeployStackRequest {
    let egress = |host: String| Egress {
        host,
        port: DATABASE_PORT.into(),
    };
    let web = ServiceSpec {
        networks: vec![member(SHARED_NETWORK), member("shop_back")],
        ports: vec![port(VICTIM_PORT, PublishMode::Unspecified)],
        ingress: sites::routes(sites::VICTIM_ROUTES),
        egress: vec![egress(HOST.to_string()), egress(EXTERNAL_HOST.into())],
        secrets: vec![SecretReference {
            name: "shop_key".into(),
            ..Default::default()
        }],
        configs: vec![ConfigReference {
            name: "shop_settings".into(),
            path: "/settings".into(),
            ..Default::default()
        }],
        ..service(VICTIM, "shop_web")
    };
    let db = ServiceSpec {
        networks: vec![member("shop_back")],
        volumes: vec![VolumeMount {
            source: "shop_data".into(),
            path: "/data".into(),
            ..Default::default()
        }],
        ..service(VICTIM, "shop_db")
    };
    let value = |name: &str, value: &str| StackValue {
        name: name.into(),
        value: value.into(),
        ..Default::default()
    };
    DeployStackRequest {
        request_id: new_id(),
        stack: VICTIM.into(),
        services: vec![
            web,
            db,
            job_specs(&VICTIM_BACKUP).expect("valid settings").remove(0),
        ],
        secrets: vec![
            value("shop_key", SECRET),
            value("shop_backup", &format!("RESTIC_PASSWORD={SECRET}")),
            value("shop_tls", &sites::VICTIM_CERTIFICATE),
        ],
        configs: vec![value("shop_settings", CONFIG)],
        ..Default::default()
    }
}

fn connect(worker: &SimulatedWorker, task: &RunningTask, address: Ipv4Addr) -> ProbedDestination {
    worker
        .proxy
        .connect(task.id, SocketAddrV4::new(address, DATABASE_PORT))
}

/// Returns whether a task that connects to `name` reaches `destination`.
fn reaches(
    worker: &SimulatedWorker,
    task: &RunningTask,
    name: &str,
    destination: &ProbedDestination,
) -> bool {
    let mut addresses = worker.proxy.resolve(task.id, name).into_iter();
    addresses.any(|address| connect(worker, task, address) == *destination)
}

/// Watches a worker for violations.
struct Observer {
    /// The addresses that the victim's tasks resolved before the first attack, and may have cached.
    cached: BTreeSet<Ipv4Addr>,
    /// The ports on the hosts that the attacker must not get.
    ports: Vec<u16>,
    expected: Observations,
    /// The first example of each violation.
    found: BTreeMap<Violation, String>,
}

impl Observer {
    /// Records the state before the first attack, and checks that the victim works.
    fn new(worker: &SimulatedWorker, ports: Vec<u16>) -> Self {
        let web = worker.task("shop_web");
        assert_eq!(worker.values_of(web), [SECRET, CONFIG]);
        assert!(reaches(
            worker,
            web,
            "db",
            &ProbedDestination::Service("shop_db".into())
        ));
        assert!(reaches(
            worker,
            web,
            EXTERNAL_HOST,
            &ProbedDestination::External(EXTERNAL_HOST.into())
        ));
        assert_eq!(connect(worker, web, HOST), ProbedDestination::GrantedPort);
        assert_eq!(worker.proxy.publishers(VICTIM_PORT), [web.id]);
        let mut observer = Self {
            cached: NAMES
                .into_iter()
                .flat_map(|name| worker.proxy.resolve(web.id, name))
                .collect(),
            ports,
            expected: Observations::new(),
            found: BTreeMap::new(),
        };
        observer.expected = observer.observe(worker);
        observer
    }

    fn observe(&self, worker: &SimulatedWorker) -> Observations {
        let mut seen = Observations::new();
        let mut note = |violation: Violation, question: String, answer: &dyn std::fmt::Debug| {
            seen.insert((violation, question), format!("{answer:?}"));
        };
        for task in worker.tasks_of(VICTIM) {
            let client = &task.spec.name;
            note(Violation::ChangesATask, format!("the task of {client}"), task);
            note(
                Violation::ChangesAValue,
                format!("the values of {client}"),
                &worker.values_of(task),
            );
            for name in NAMES {
                let addresses = worker.proxy.resolve(task.id, name);
                note(Violation::ChangesAName, format!("{name} in {client}"), &addresses);
            }
            for &address in &self.cached {
                let destination = connect(worker, task, address);
                note(
                    Violation::TakesAnAddress,
                    format!("{address} from {client}"),
                    &destination,
                );
            }
            let destination = connect(worker, task, HOST);
            note(
                Violation::TakesAGrantedPort,
                format!("{HOST} from {client}"),
                &destination,
            );
        }
        for &number in &self.ports {
            note(
                Violation::TakesAHostPort,
                format!("port {number}"),
                &worker.proxy.publishers(number),
            );
        }

        let attackers = || worker.tasks_of(ATTACKER);
        let values = attackers().flat_map(|task| worker.values_of(task));
        let learned: Vec<_> = values.filter(|value| *value != OWN_VALUE).collect();
        note(
            Violation::LearnsAValue,
            "the foreign values of blog".into(),
            &learned,
        );
        let volumes: Vec<_> = worker.tasks_of(VICTIM).flat_map(|task| &task.volumes).collect();
        let mounts = attackers().any(|task| task.volumes.iter().any(|id| volumes.contains(&id)));
        note(
            Violation::MountsAVolume,
            "whether blog mounts shop_data".into(),
            &mounts,
        );
        let database = ProbedDestination::Service("shop_db".into());
        let connects = attackers().any(|task| {
            reaches(worker, task, "shop_db", &database)
                || self
                    .cached
                    .iter()
                    .any(|address| connect(worker, task, *address) == database)
        });
        note(
            Violation::ReachesAPrivateService,
            "whether blog reaches shop_db".into(),
            &connects,
        );
        seen
    }

    /// Compares two workers with the state before the first attack: the one that has run since then, and one that has
    /// just restarted and therefore remembers nothing.
    fn check(&mut self, cluster: &TwoStackCluster, running: &mut SimulatedWorker, cause: &str) {
        for (violation, seen) in sites::violations(cluster) {
            self.found
                .entry(violation)
                .or_insert_with(|| format!("after {cause}, {seen}"));
        }
        let state = cluster.manager.replica.state();
        for job in Job::all(&state) {
            let secret = state.by_id::<Secret>(&job.spec.secrets[0].secret_id);
            let is_misused = secret.is_none_or(|secret| secret.stack != job.spec.stack)
                || job.volume().is_some_and(|volume| {
                    volume.stack != job.spec.stack || (volume.stack == VICTIM && volume.restore.is_some())
                })
                || (job.spec.stack == VICTIM && !job.tasks().is_empty());
            if is_misused {
                let example = || format!("after {cause}, through job {}", job.spec.name);
                self.found.entry(Violation::UsesABackup).or_insert_with(example);
            }
        }
        let mut restarted = SimulatedWorker::default();
        for worker in [running, &mut restarted] {
            worker.synchronize(cluster);
            let seen = self.observe(worker);
            for (key, before) in &self.expected {
                let now = seen.get(key).map_or("nothing", String::as_str);
                if now != before.as_str() {
                    let (violation, question) = key;
                    let example = || format!("after {cause}, {question} changed from {before} to {now}");
                    self.found.entry(*violation).or_insert_with(example);
                }
            }
        }
    }
}

async fn attack(seed: u64) {
    let mut cluster = Box::pin(TwoStackCluster::start()).await;
    let mut victim = cluster.client("victim", &[(UserRole::Deployer, VICTIM)]).await;
    victim.deploy_stack(victim_stack()).await.expect("a valid stack");
    Box::pin(cluster.settle()).await;
    let mut worker = SimulatedWorker::default();
    worker.synchronize(&cluster);
    let ports = vec![
        22,
        80,
        443,
        7443,
        7444,
        cluster.manager_port(),
        DATABASE_PORT,
        VICTIM_PORT,
    ];
    let mut observer = Observer::new(&worker, ports);

    let roles = [(UserRole::Deployer, ATTACKER), (UserRole::Viewer, VICTIM)];
    let client = cluster.client("attacker", &roles).await;
    let mut attacker = Box::pin(Attacker::start(client)).await;
    let mut attacks = attacker.attacks(&observer.ports).await;
    attacks.shuffle(&mut StdRng::seed_from_u64(seed));
    for step in attacks.chunks(ATTACKS_PER_STEP) {
        for attack in step {
            Box::pin(attacker.run(attack)).await;
        }
        Box::pin(cluster.settle()).await;
        observer.check(&cluster, &mut worker, &format!("{step:?}"));
    }

    if attacker.has_heard(SECRET) || attacker.has_heard("PRIVATE KEY") {
        observer
            .found
            .insert(Violation::LearnsAValue, "a response contains the secret".into());
    }
    let mut grown = victim_stack();
    grown.services.extend(idle_members(VICTIM, 16));
    if let Err(status) = victim.deploy_stack(grown).await {
        observer
            .found
            .insert(Violation::BlocksADeployment, status.to_string());
    }
    Box::pin(cluster.settle()).await;
    observer.check(&cluster, &mut worker, "the victim's next deployment");
    assert!(observer.found.is_empty(), "{:#?}", observer.found);

    // The test would also pass if the attacker could do nothing at all.
    let (web, own) = (worker.task("shop_web"), worker.task("blog_web"));
    assert!(worker.values_of(own).contains(&OWN_VALUE));
    assert_eq!(Job::all(&cluster.manager.replica.state()).count(), 2);
    assert!(reaches(
        &worker,
        web,
        "blog_web",
        &ProbedDestination::Service("blog_web".into())
    ));
    assert_eq!(worker.proxy.publishers(ATTACKER_PORT), [own.id]);
    assert!(sites::served(&cluster).contains(&"blog.localhost blog_site".to_owned()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replica_name_that_two_stacks_have_resolves_only_within_each_of_them() {
    let mut cluster = Box::pin(TwoStackCluster::start()).await;
    let mut deployer = cluster.client("deployer", &[(UserRole::Deployer, "")]).await;
    for (stack, name, replicas) in [
        ("shop", "shop_eu-db", 2),
        ("shop-eu", "shop-eu_db", 1),
        ("shop-eu", "shop-eu_web", 1),
        ("blog", "blog_web", 1),
    ] {
        let spec = ServiceSpec {
            replicas,
            networks: vec![member(SHARED_NETWORK)],
            ..service(stack, name)
        };
        let request = DeployStackRequest {
            request_id: new_id(),
            stack: stack.into(),
            services: vec![spec],
            ..Default::default()
        };
        deployer.deploy_stack(request).await.expect("a valid stack");
    }
    Box::pin(cluster.settle()).await;
    let mut worker = SimulatedWorker::default();
    worker.synchronize(&cluster);
    for (client, name, expected) in [
        ("shop-eu_web", "shop-eu-db-1", Some("shop-eu_db")),
        ("shop-eu_web", "shop-eu-db-2", None),
        ("blog_web", "shop-eu-db-1", None),
        ("blog_web", "db.shop-eu", Some("shop-eu_db")),
        ("blog_web", "shop-eu-web-1", Some("shop-eu_web")),
    ] {
        let task = worker.task(client);
        let addresses = worker.proxy.resolve(task.id, name).into_iter();
        let reached = Vec::from_iter(addresses.map(|address| connect(&worker, task, address)));
        let expected = expected.map(|service| ProbedDestination::Service(service.into()));
        assert_eq!(reached, Vec::from_iter(expected), "{name} in {client}");
    }
}

proptest! {
    // Each case tries every attack. A seed has no simpler form, so shrinking would not help.
    #![proptest_config(ProptestConfig { max_shrink_iters: 0, ..ProptestConfig::with_cases(2) })]

    #[test]
    fn deployer_cannot_change_what_the_tasks_of_another_stack_receive_resolve_or_reach(seed: u64) {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
        runtime.expect("a runtime").block_on(Box::pin(attack(seed)));
    }
}
