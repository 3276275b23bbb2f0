use std::collections::BTreeSet;

use bulkhead_proto::ServiceId;
use bulkhead_proto::wire::{Cluster, DesiredState};
use bulkhead_raft::state::{create, delete, replace};
use proptest::prelude::*;

use super::*;
use crate::controllers::leader::{WorkQueue, pack};
use crate::controllers::orchestrator::revision;
use crate::testing::commit;
use crate::testing::objects::{apply_changes, state_at_version};

/// A cluster without nodes, whose tasks therefore stay pending. The clock stands still, so a freed address is the first to
/// be allocated again.
struct TestCluster {
    state: State,
    queue: WorkQueue,
    services: u128,
}

impl TestCluster {
    fn new(feature_version: u32) -> Self {
        Self {
            state: state_at_version(feature_version, []),
            queue: WorkQueue::default(),
            services: 0,
        }
    }

    fn apply(&mut self, step: AtomicChangeSet) {
        let request = u128::from(self.state.index()).to_be_bytes();
        apply_changes(&mut self.state, &request, step);
    }

    /// Runs the leader's planning until nothing is left to do.
    fn settle(&mut self) {
        loop {
            self.queue.follow(&self.state);
            let steps = pack(self.queue.plan(0).steps);
            if steps.is_empty() {
                return;
            }
            steps.into_iter().for_each(|step| self.apply(step));
        }
    }

    /// Commits one plan for the leases, and creates no task.
    fn allocate(&mut self) {
        self.queue.follow(&self.state);
        for step in pack(plan(self.queue.cache(), 0).steps) {
            self.apply(step);
        }
    }

    /// Creates or scales the service `STACK_NAME`.
    fn scale(&mut self, name: &str, replicas: u32) {
        let spec = ServiceSpec {
            name: name.into(),
            stack: name.split_once('_').expect("a service of a stack").0.into(),
            replicas,
            ..Default::default()
        };
        self.services += 1;
        let change = match self.state.named::<Service>(name) {
            Some(service) => replace(revision::revise(service, spec, 0).expect("a valid change")),
            None => create(revision::create(
                ServiceId::from_bytes(self.services.to_be_bytes()),
                spec,
                0,
            )),
        };
        commit(&mut self.state, vec![change]);
    }

    fn remove(&mut self, name: &str) {
        let Some(service) = self.state.named::<Service>(name) else {
            return;
        };
        let tasks = self.state.users_of::<Task>(service).map(delete);
        let changes: Vec<Change> = tasks.chain([delete(service)]).collect();
        commit(&mut self.state, changes);
    }

    /// Adds a live task with this key, and returns it.
    fn add_task(&mut self, name: &str, slot: u32, key: ReplicaSlotKey) -> Task {
        let service = self.state.named::<Service>(name).expect("the service exists");
        let unique = *service.id.last_chunk().expect("an id has 16 bytes");
        let task = Task {
            id: key.task_id(unique).to_wire(),
            service_id: service.id.clone(),
            slot,
            attempt: 1,
            spec_version: 1,
            desired: DesiredState::Running.into(),
            ..Default::default()
        };
        commit(&mut self.state, vec![create(task.clone())]);
        task
    }

    fn offsets(&self, name: &str) -> Vec<u32> {
        let lease = self.state.named::<AddressLease>(name);
        lease.map(|lease| lease.offsets.clone()).unwrap_or_default()
    }

    fn addresses_of_stack(&self, stack: &str) -> usize {
        let leases = self.state.all::<AddressLease>();
        let of_stack = leases.filter(|lease| lease.stack == stack);
        of_stack.map(|lease| lease.offsets.len()).sum()
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    /// The task of `edge_proxy` runs throughout, and may have cached any address.
    #[test]
    fn address_never_changes_its_owner_while_a_client_may_have_cached_it(
        steps in prop::collection::vec((0..4_usize, prop::option::of(0..5_u32)), 1..16),
    ) {
        let mut cluster = TestCluster::new(2);
        cluster.scale("edge_proxy", 1);
        cluster.settle();
        let mut owners = BTreeMap::new();
        let mut addresses = BTreeMap::new();
        for (service, replicas) in steps {
            let name = ["shop_web", "shop_db", "blog_web", "blog_db"][service];
            match replicas {
                Some(replicas) => cluster.scale(name, replicas),
                None => cluster.remove(name),
            }
            cluster.settle();
            if let Some(replicas) = replicas {
                let service = cluster.state.named::<Service>(name).expect("the service exists");
                let live = cluster.state.users_of::<Task>(service).filter(|task| task.is_live());
                prop_assert_eq!(live.count(), replicas as usize);
                prop_assert!(cluster.offsets(name).len() > replicas as usize);
            }
            for lease in cluster.state.all::<AddressLease>() {
                for (slot, &offset) in lease.offsets.iter().enumerate() {
                    let owner = (lease.service.clone(), slot);
                    prop_assert_eq!(&*owners.entry(offset).or_insert(owner.clone()), &owner);
                    prop_assert_eq!(*addresses.entry(owner).or_insert(offset), offset);
                }
            }
            for task in cluster.state.tasks() {
                let spec = crate::queries::newest_spec_of(&cluster.state, task).expect("a spec");
                let offset = key_of(task).filter(|key| key.is_leased()).map(ReplicaSlotKey::offset);
                prop_assert_eq!(offset, addresses.get(&(spec.name.clone(), task.slot as usize)).copied());
            }
        }
    }
}

#[test]
fn addresses_of_a_removed_service_are_freed_once_the_older_tasks_have_ended() {
    let mut cluster = TestCluster::new(2);
    cluster.scale("edge_proxy", 1);
    cluster.scale("shop_db", 1);
    cluster.settle();
    cluster.remove("shop_db");
    cluster.settle();
    cluster.scale("blog_web", 1);
    cluster.settle();
    assert_eq!(cluster.offsets("shop_db").len(), 2);
    cluster.remove("edge_proxy");
    cluster.settle();
    assert!(cluster.offsets("shop_db").is_empty());
    assert_eq!(
        cluster.offsets("edge_proxy").len(),
        2,
        "the task of blog_web is older"
    );
}

#[test]
fn stack_can_neither_use_up_the_addresses_nor_free_those_of_another_stack() {
    let mut cluster = TestCluster::new(2);
    cluster.scale("edge_proxy", 1);
    cluster.scale("shop_db", 1);
    cluster.settle();
    let retired = cluster.offsets("shop_db");
    cluster.remove("shop_db");
    for round in 0..12 {
        let name = format!("blog_churn{round}");
        cluster.scale(&name, 1_000);
        cluster.allocate();
        assert_eq!(
            cluster.offsets(&name).len(),
            1_001,
            "churn does not block the stack"
        );
        cluster.remove(&name);
    }
    cluster.allocate();
    assert_eq!(cluster.addresses_of_stack("blog"), MAX_STACK_RETIRED_ADDRESSES);

    // A task that does not stop keeps all lower slots of its service in use.
    for round in 0..12 {
        let name = format!("blog_slow{round}");
        cluster.scale(&name, 0);
        cluster.add_task(&name, 1_000, ReplicaSlotKey(100_000 + round));
        cluster.allocate();
    }
    assert!(cluster.addresses_of_stack("blog") <= MAX_STACK_SPARE_ADDRESSES);
    assert_eq!(cluster.offsets("shop_db"), retired);
    cluster.scale("shop_web", 3);
    cluster.allocate();
    assert_eq!(cluster.offsets("shop_web").len(), 4);
}

#[test]
fn raising_the_feature_version_keeps_the_tasks_and_the_addresses_of_their_slots() {
    let mut cluster = TestCluster::new(1);
    let mut tasks = Vec::new();
    // A search for a free address starts at 0.
    for (name, key) in [("shop_db", 0), ("blog_web", 0), ("shop_web", 1)] {
        cluster.scale(name, 1);
        tasks.push(cluster.add_task(name, 1, ReplicaSlotKey(key)).id);
    }
    cluster.settle();
    assert_eq!(cluster.state.all::<AddressLease>().count(), 0);

    let raised = Cluster {
        feature_version: 2,
        ..cluster.state.cluster().expect("a cluster").clone()
    };
    cluster.apply(AtomicChangeSet {
        changes: vec![replace(raised)],
        ..Default::default()
    });
    cluster.settle();
    let [db, blog, web] = ["shop_db", "blog_web", "shop_web"].map(|name| cluster.offsets(name));
    assert_eq!(
        (db[1], web[1]),
        (0, 1),
        "the older service keeps a shared address"
    );
    assert_eq!(BTreeSet::from_iter([db, blog, web].concat()).len(), 6);
    let running = cluster
        .state
        .tasks()
        .filter(|task| task.desired() == DesiredState::Running);
    assert_eq!(Vec::from_iter(running.map(|task| task.id.clone())), tasks);
}
