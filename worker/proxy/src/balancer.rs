//! Least-connections load balancing. Ties go to replicas on this node, and then round-robin.

use bulkhead_platform::sync::lock;
use bulkhead_proto::TaskId;
use std::borrow::Borrow;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Mutex;

/// A port of a task, as a load balancing target.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Backend {
    /// The ID of the task that receives the connections.
    pub task: TaskId,
    /// The port in the task.
    pub port: u16,
    /// The address at which the task's node accepts traffic from other nodes, or `None` if the task is on
    /// this node.
    pub node_address: Option<SocketAddr>,
}

impl Backend {
    /// Takes (is avoided, backend) pairs, and returns the backends that are not avoided, or all if there are none.
    pub(crate) fn preferred(all: Vec<(bool, Self)>) -> Vec<Self> {
        let all_avoided = all.iter().all(|(avoided, _)| *avoided);
        let chosen = all.into_iter().filter(|(avoided, _)| all_avoided || !avoided);
        chosen.map(|(_, backend)| backend).collect()
    }
}

#[derive(Debug)]
struct BackendReplica {
    backend: Backend,
    open: usize,
    /// The sequence number of the load balancing decision at which this backend was last chosen or last
    /// failed. Among equally loaded backends, the one with the lowest number is chosen.
    last_picked: u64,
    /// After a failed connection, the load balancer avoids this backend until its counter of load balancing
    /// decisions reaches this value.
    penalized_until: u64,
}

/// Number of load balancing decisions for which a service replica is avoided after a failed connection. Its node may be
/// unreachable, and each attempt takes seconds.
const FAILURE_PENALTY_PICKS: u64 = 16;

/// A load balancer that counts the open connections of each replica.
#[derive(Debug, Default)]
pub(crate) struct LoadBalancer {
    replicas: Vec<BackendReplica>,
    picks: u64,
    /// Whether a replica on this node has no advantage in a tie.
    pub(crate) ignores_locality: bool,
}

impl LoadBalancer {
    /// Replaces the balancer's backends. Those that remain keep their counts of open connections.
    pub(crate) fn set(&mut self, backends: &[Backend]) {
        self.replicas
            .retain(|replica| backends.contains(&replica.backend));
        for &backend in backends {
            if self.find(backend).is_none() {
                self.replicas.push(BackendReplica {
                    backend,
                    open: 0,
                    last_picked: 0,
                    penalized_until: 0,
                });
            }
        }
    }

    /// Returns whether there is a backend besides `failed` and those in `tried`.
    pub(crate) fn has_untried(&self, failed: Backend, tried: &[Backend]) -> bool {
        let mut backends = self.replicas.iter().map(|replica| replica.backend);
        backends.any(|backend| backend != failed && !tried.contains(&backend))
    }

    /// Picks the replica for one connection. A replica in `tried` is picked only if there is no other. Among the
    /// rest, the same holds for a replica on a node in `avoided`.
    pub(crate) fn acquire(&mut self, tried: &[Backend], avoided: &BTreeSet<SocketAddr>) -> Option<Backend> {
        self.picks += 1;
        let picks = self.picks;
        let next = self.replicas.iter_mut().min_by_key(|replica| {
            let was_tried = tried.contains(&replica.backend);
            let failed = replica.penalized_until > picks;
            let is_remote = replica.backend.node_address.is_some() && !self.ignores_locality;
            let is_avoided = replica
                .backend
                .node_address
                .is_some_and(|at| avoided.contains(&at));
            (
                was_tried,
                is_avoided,
                failed,
                replica.open,
                is_remote,
                replica.last_picked,
            )
        })?;
        next.open += 1;
        next.last_picked = self.picks;
        Some(next.backend)
    }

    /// Returns the replica that is most likely to be reachable, without counting a connection.
    pub(crate) fn nearest(&self, avoided: &BTreeSet<SocketAddr>) -> Option<Backend> {
        let backends = self.replicas.iter().map(|replica| replica.backend);
        backends.min_by_key(|backend| backend.node_address.map(|at| avoided.contains(&at)))
    }

    /// Records that a connection has closed. Does nothing if the replica has been removed.
    pub(crate) fn release(&mut self, backend: Backend) {
        if let Some(replica) = self.find(backend) {
            replica.open = replica.open.saturating_sub(1);
        }
    }

    /// Records a failed connection attempt, so that other replicas are preferred for a while.
    pub(crate) fn record_failure(&mut self, backend: Backend) {
        self.picks += 1;
        let now = self.picks;
        if let Some(replica) = self.find(backend) {
            (replica.last_picked, replica.penalized_until) = (now, now + FAILURE_PENALTY_PICKS);
        }
    }

    fn find(&mut self, backend: Backend) -> Option<&mut BackendReplica> {
        self.replicas
            .iter_mut()
            .find(|replica| replica.backend == backend)
    }
}

/// A guard that counts one connection or request toward a replica's load until it is dropped.
pub(crate) struct BackendLoadGuard<B: Borrow<Mutex<LoadBalancer>>> {
    balancer: B,
    pub(crate) backend: Backend,
}

impl<B: Borrow<Mutex<LoadBalancer>>> BackendLoadGuard<B> {
    /// Picks a replica like [`LoadBalancer::acquire`].
    pub(crate) fn acquire(balancer: B, tried: &[Backend], avoided: &BTreeSet<SocketAddr>) -> Option<Self> {
        let backend = lock(balancer.borrow()).acquire(tried, avoided)?;
        Some(Self { balancer, backend })
    }
}

impl<B: Borrow<Mutex<LoadBalancer>>> Drop for BackendLoadGuard<B> {
    fn drop(&mut self) {
        lock(self.balancer.borrow()).release(self.backend);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn backend(n: u8) -> Backend {
        Backend {
            task: TaskId::from_bytes([n; 16]),
            port: 80,
            node_address: None,
        }
    }

    #[test]
    fn load_balancer_picks_the_least_loaded_replica_and_breaks_ties_round_robin() {
        let mut balancer = LoadBalancer::default();
        assert_eq!(balancer.acquire(&[], &BTreeSet::new()), None);
        balancer.set(&[backend(1), backend(2), backend(3)]);
        let mut three: Vec<_> = (0..3)
            .filter_map(|_| balancer.acquire(&[], &BTreeSet::new()))
            .collect();
        three.sort();
        assert_eq!(three, [backend(1), backend(2), backend(3)]);
        balancer.release(backend(2));
        assert_eq!(balancer.acquire(&[], &BTreeSet::new()), Some(backend(2)));
    }

    #[test]
    fn balancer_prefers_replica_on_this_node_when_loads_are_equal() {
        let remote = Backend {
            node_address: Some(([192, 0, 2, 1], 7_444).into()),
            ..backend(1)
        };
        let mut balancer = LoadBalancer::default();
        balancer.set(&[remote, backend(2)]);
        assert_eq!(
            [
                balancer.acquire(&[], &BTreeSet::new()),
                balancer.acquire(&[], &BTreeSet::new())
            ],
            [Some(backend(2)), Some(remote)]
        );
    }

    #[test]
    fn replica_behind_a_broken_path_is_the_last_resort_until_the_path_heals() {
        let at = SocketAddr::from(([192, 0, 2, 1], 7_444));
        let remote = Backend {
            node_address: Some(at),
            ..backend(1)
        };
        let (mut balancer, avoided) = (LoadBalancer::default(), BTreeSet::from([at]));
        balancer.set(&[remote, backend(2)]);
        for _ in 0..4 * FAILURE_PENALTY_PICKS {
            assert_eq!(balancer.acquire(&[], &avoided), Some(backend(2)));
        }
        assert_eq!(balancer.acquire(&[backend(2)], &avoided), Some(remote));
        assert_eq!(balancer.acquire(&[], &BTreeSet::new()), Some(remote));
    }

    #[test]
    fn balancer_picks_an_already_tried_replica_last() {
        let mut balancer = LoadBalancer::default();
        balancer.set(&[backend(1), backend(2)]);
        let busy = balancer.acquire(&[], &BTreeSet::new()).expect("one");
        let idle = balancer.acquire(&[busy], &BTreeSet::new()).expect("the other");
        balancer.release(idle);
        assert_eq!(balancer.acquire(&[idle], &BTreeSet::new()), Some(busy));
        balancer.set(&[idle]);
        assert_eq!(
            balancer.acquire(&[idle], &BTreeSet::new()),
            Some(idle),
            "there is no other"
        );
    }

    #[test]
    fn balancer_temporarily_avoids_replica_after_failed_connection() {
        let mut balancer = LoadBalancer::default();
        balancer.set(&[backend(1), backend(2)]);
        let lost = balancer.acquire(&[], &BTreeSet::new()).expect("one");
        balancer.record_failure(lost);
        balancer.release(lost);
        let mut picks = (0..2 * FAILURE_PENALTY_PICKS).map(|_| balancer.acquire(&[], &BTreeSet::new()));
        let again = picks
            .position(|pick| pick == Some(lost))
            .expect("the replica is retried");
        assert_eq!(
            u64::try_from(again),
            Ok(FAILURE_PENALTY_PICKS - 1),
            "even though the other replica has more connections"
        );
    }

    #[test]
    fn replica_keeps_its_connection_count_when_the_backend_list_changes() {
        let mut balancer = LoadBalancer::default();
        balancer.set(&[backend(1)]);
        balancer.acquire(&[], &BTreeSet::new());
        balancer.set(&[backend(1), backend(2)]);
        assert_eq!(balancer.acquire(&[], &BTreeSet::new()), Some(backend(2)));
        balancer.set(&[backend(2)]);
        balancer.release(backend(1));
        assert_eq!(balancer.replicas.len(), 1);
    }

    proptest! {
        /// If no connection closes, the loads of any two replicas differ by at most one.
        #[test]
        fn balancer_spreads_connections_evenly_across_replicas(replicas in 1..6u8, connections in 0..50usize) {
            let mut balancer = LoadBalancer::default();
            balancer.set(&(0..replicas).map(backend).collect::<Vec<_>>());
            for _ in 0..connections {
                balancer.acquire(&[], &BTreeSet::new());
            }
            let open: Vec<_> = balancer.replicas.iter().map(|replica| replica.open).collect();
            let spread = open.iter().max().expect("one") - open.iter().min().expect("one");
            prop_assert!(spread <= 1);
        }
    }
}
