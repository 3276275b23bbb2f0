//! Chooses the replica for the next connection: the replica with the fewest open connections. In a tie,
//! replicas on this node are preferred and take turns.

use bulkhead_proto::TaskId;
use std::net::SocketAddr;

/// A port inside a task.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Backend {
    /// Which task.
    pub task: TaskId,
    /// Its port.
    pub port: u16,
    /// Where its node takes calls; none: it runs here.
    pub at: Option<SocketAddr>,
}

#[derive(Debug)]
struct Replica {
    backend: Backend,
    open: usize,
    /// When it last took a connection, or failed to, counted in picks.
    last: u64,
    /// Until then others are asked first, counted in the same way.
    left_alone: u64,
}

/// For so many picks a replica that did not answer is left alone: its node may be cut off, and each try takes seconds.
const LEFT_ALONE: u64 = 16;

/// Counts the open connections of each replica.
#[derive(Debug, Default)]
pub(crate) struct Balancer {
    replicas: Vec<Replica>,
    picks: u64,
}

impl Balancer {
    /// These are the replicas now. Those that stay keep their counts.
    pub(crate) fn set(&mut self, backends: &[Backend]) {
        self.replicas
            .retain(|replica| backends.contains(&replica.backend));
        for &backend in backends {
            if self.find(backend).is_none() {
                self.replicas.push(Replica {
                    backend,
                    open: 0,
                    last: 0,
                    left_alone: 0,
                });
            }
        }
    }

    /// How many there are.
    pub(crate) fn len(&self) -> usize {
        self.replicas.len()
    }

    /// Takes the next replica for one connection, and one that it `tried` only if there is no other.
    pub(crate) fn take(&mut self, tried: &[Backend]) -> Option<Backend> {
        self.picks += 1;
        let picks = self.picks;
        let next = self.replicas.iter_mut().min_by_key(|replica| {
            let was_tried = tried.contains(&replica.backend);
            let failed = replica.left_alone > picks;
            let far = replica.backend.at.is_some();
            (was_tried, failed, replica.open, far, replica.last)
        })?;
        next.open += 1;
        next.last = self.picks;
        Some(next.backend)
    }

    /// A connection ended. One of a replica that has left meanwhile counts for nothing.
    pub(crate) fn give_back(&mut self, backend: Backend) {
        if let Some(replica) = self.find(backend) {
            replica.open = replica.open.saturating_sub(1);
        }
    }

    /// The replica did not take the connection: others are asked first for a while.
    pub(crate) fn failed(&mut self, backend: Backend) {
        self.picks += 1;
        let now = self.picks;
        if let Some(replica) = self.find(backend) {
            (replica.last, replica.left_alone) = (now, now + LEFT_ALONE);
        }
    }

    fn find(&mut self, backend: Backend) -> Option<&mut Replica> {
        self.replicas
            .iter_mut()
            .find(|replica| replica.backend == backend)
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
            at: None,
        }
    }

    #[test]
    fn equals_take_turns_and_the_idle_comes_first() {
        let mut balancer = Balancer::default();
        assert_eq!(balancer.take(&[]), None);
        balancer.set(&[backend(1), backend(2), backend(3)]);
        let mut three: Vec<_> = (0..3).filter_map(|_| balancer.take(&[])).collect();
        three.sort();
        assert_eq!(three, [backend(1), backend(2), backend(3)]);
        balancer.give_back(backend(2));
        assert_eq!(balancer.take(&[]), Some(backend(2)));
    }

    #[test]
    fn among_equals_one_on_this_node_comes_first() {
        let far = Backend {
            at: Some(([192, 0, 2, 1], 7_444).into()),
            ..backend(1)
        };
        let mut balancer = Balancer::default();
        balancer.set(&[far, backend(2)]);
        assert_eq!(
            [balancer.take(&[]), balancer.take(&[])],
            [Some(backend(2)), Some(far)]
        );
    }

    #[test]
    fn the_idle_one_that_does_not_answer_is_not_tried_twice() {
        let mut balancer = Balancer::default();
        balancer.set(&[backend(1), backend(2)]);
        let busy = balancer.take(&[]).expect("one");
        let idle = balancer.take(&[busy]).expect("the other");
        balancer.give_back(idle);
        assert_eq!(balancer.take(&[idle]), Some(busy));
        balancer.set(&[idle]);
        assert_eq!(balancer.take(&[idle]), Some(idle), "there is no other");
    }

    #[test]
    fn one_that_did_not_answer_is_left_alone_for_a_while() {
        let mut balancer = Balancer::default();
        balancer.set(&[backend(1), backend(2)]);
        let lost = balancer.take(&[]).expect("one");
        balancer.failed(lost);
        balancer.give_back(lost);
        let mut picks = (0..2 * LEFT_ALONE).map(|_| balancer.take(&[]));
        let again = picks.position(|it| it == Some(lost)).expect("it is asked again");
        assert_eq!(
            u64::try_from(again),
            Ok(LEFT_ALONE - 1),
            "though the other one is busier each time"
        );
    }

    #[test]
    fn a_replica_that_stays_keeps_its_count() {
        let mut balancer = Balancer::default();
        balancer.set(&[backend(1)]);
        balancer.take(&[]);
        balancer.set(&[backend(1), backend(2)]);
        assert_eq!(balancer.take(&[]), Some(backend(2)));
        balancer.set(&[backend(2)]);
        balancer.give_back(backend(1));
        assert_eq!(balancer.len(), 1);
    }

    proptest! {
        /// While connections only come, no two replicas differ by more than one.
        #[test]
        fn load_is_even(replicas in 1..6u8, connections in 0..50usize) {
            let mut balancer = Balancer::default();
            balancer.set(&(0..replicas).map(backend).collect::<Vec<_>>());
            for _ in 0..connections {
                balancer.take(&[]);
            }
            let open: Vec<_> = balancer.replicas.iter().map(|replica| replica.open).collect();
            let spread = open.iter().max().expect("one") - open.iter().min().expect("one");
            prop_assert!(spread <= 1);
        }
    }
}
