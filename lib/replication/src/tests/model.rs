//! Explores every order of events, up to a number of faults.
//!
//! Safety: no acknowledged write is lost, and two primaries never both acknowledge. Liveness: from each state, events other
//! than faults lead back to a writable primary with two copies, unless a restored cluster cannot rule out a newer copy.

use std::collections::HashMap;
use std::rc::Rc;

use bulkhead_proto::wire::CopyLink;

use super::cluster::{CALM, Cluster, Event};
use crate::leader::Situation;

#[test]
fn any_two_faults_lose_no_write_and_heal() {
    check(2);
}

#[test]
#[ignore = "takes about a minute; part of `make test-full`"]
fn any_three_faults_lose_no_write_and_heal() {
    check(3);
}

fn normal_events(cluster: &Cluster) -> Vec<Event> {
    let mut events = vec![Event::Deliver, Event::Arbitrate(CALM)];
    for node in 0..3 {
        events.extend(cluster.is_lagging[node].then_some(Event::Learn(node)));
        events.extend(cluster.orders[node].is_some().then_some(Event::Act(node)));
        match cluster.hosts.0[node].link {
            CopyLink::Connecting => events.push(Event::Handshake(node)),
            CopyLink::SyncSource | CopyLink::Syncing => events.push(Event::FinishSync(node)),
            CopyLink::Sealed | CopyLink::Spent | CopyLink::Connected => {}
        }
    }
    events
}

fn faults(cluster: &Cluster) -> Vec<Event> {
    let pair = [cluster.primary, cluster.secondary()];
    let mut events = vec![
        Event::Arbitrate(Situation {
            is_primary_up: false,
            ..CALM
        }),
        Event::Arbitrate(Situation {
            is_secondary_up: false,
            ..CALM
        }),
        Event::Arbitrate(Situation {
            may_fail_over: false,
            ..CALM
        }),
        Event::Arbitrate(Situation {
            wants_handover: true,
            ..CALM
        }),
        Event::SetSecondary(3 - pair[0] - pair[1]),
    ];
    for node in pair {
        events.extend([Event::PowerCut, Event::DiskError, Event::Delay, Event::Lag].map(|event| event(node)));
        if cluster.hosts.0[node].peer.is_some() {
            events.extend([Event::LinkLoss(node), Event::ActAfterLinkLoss(node)]);
        } else if cluster.hosts.0[node].link == CopyLink::Connecting && node == cluster.primary {
            events.push(Event::Timeout(node));
        }
        // With a single copy, a restored volume waits for a person.
        if cluster.former_copies.is_empty() && pair.iter().all(|&node| cluster.hosts.0[node].has_metadata) {
            events.push(Event::Restore(node));
        }
    }
    events
}

struct Vertex {
    cluster: Rc<Cluster>,
    /// The edge through which the search has found it.
    origin: Option<(usize, Event)>,
    /// The states that lead to it without a fault.
    predecessors: Vec<usize>,
}

#[derive(Default)]
struct Graph {
    vertices: Vec<Vertex>,
    indexes: HashMap<Rc<Cluster>, usize>,
}

impl Graph {
    fn insert(&mut self, mut cluster: Cluster, origin: Option<(usize, Event)>) -> usize {
        for node in 0..3 {
            if !cluster.is_lagging[node] {
                cluster.apply(Event::Learn(node));
            }
        }
        cluster.renumber();
        *self
            .indexes
            .entry(Rc::new(cluster))
            .or_insert_with_key(|cluster| {
                self.vertices.push(Vertex {
                    cluster: cluster.clone(),
                    origin,
                    predecessors: Vec::new(),
                });
                self.vertices.len() - 1
            })
    }

    /// Returns the state after `event`, unless it changes nothing. Panics if that state is unsafe.
    fn follow(&mut self, from: usize, event: Event) -> Option<usize> {
        let before = &*self.vertices[from].cluster;
        let mut cluster = before.clone();
        cluster.apply(event);
        if cluster == *before {
            return None;
        }
        if let Err(violation) = cluster.hosts.write() {
            panic!("{violation} at {event:?}, after:\n{}", self.trace(from));
        }
        Some(self.insert(cluster, Some((from, event))))
    }

    fn trace(&self, mut index: usize) -> String {
        let mut lines = vec![format!("{:?}", self.vertices[index].cluster)];
        while let Some((from, event)) = self.vertices[index].origin {
            lines.push(match event {
                Event::Act(node) | Event::Delay(node) => {
                    format!("{event:?}: {:?}", self.vertices[from].cluster.plan(node))
                }
                _ => format!("{event:?}"),
            });
            index = from;
        }
        lines.reverse();
        lines.join("\n")
    }

    fn first_stuck_state(&self) -> Option<usize> {
        let mut heals = Vec::from_iter(
            self.vertices
                .iter()
                .map(|vertex| vertex.cluster.is_healthy() || vertex.cluster.awaits_administrator()),
        );
        let mut pending = Vec::from_iter((0..heals.len()).filter(|&index| heals[index]));
        while let Some(index) = pending.pop() {
            let predecessors = self.vertices[index].predecessors.iter().copied();
            pending.extend(predecessors.filter(|&from| !std::mem::replace(&mut heals[from], true)));
        }
        heals.iter().position(|heals| !heals)
    }
}

/// Searches breadth first, in one round for each fault.
fn check(max_faults: usize) {
    let mut graph = Graph::default();
    let mut next = graph.insert(Cluster::new(), None);
    let mut round = 0..0;
    for fault_count in 0..=max_faults {
        for from in round {
            for event in faults(&graph.vertices[from].cluster) {
                graph.follow(from, event);
            }
        }
        let first = next;
        while next < graph.vertices.len() {
            for event in normal_events(&graph.vertices[next].cluster) {
                if let Some(to) = graph.follow(next, event) {
                    graph.vertices[to].predecessors.push(next);
                }
            }
            next += 1;
        }
        round = first..next;
        println!("{next} states with up to {fault_count} faults");
        if let Some(stuck) = graph.first_stuck_state() {
            panic!("the volume never heals after:\n{}", graph.trace(stuck));
        }
    }
}
