//! Statistics of the calls that this node carried or refused since the proxy started: who called whom, how
//! often and for how long.

use super::table::Party;
use crate::lock;
use bulkhead_launcher::message::{Destination, RefusedCall};
use bulkhead_proto::wire::SeenCall;
use bulkhead_proto::{TaskId, limits, policy};
use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::time::Instant;

/// Requests of one caller on one port that are told apart. Programs whose paths have no shape in common would fill all room.
const SHAPES: usize = 64;
/// In place of further ones.
const OTHERS: &str = "…";

/// Who calls whom: an arrow in the picture of an application.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Edge {
    /// A service; empty: whoever is outside of the cluster.
    pub(super) caller: String,
    /// A service, or a place outside.
    pub(super) called: String,
    pub(super) port: u16,
    /// Method and shape of the path; empty for connections.
    pub(super) request: String,
}

impl Edge {
    /// Connections of a service, or of nobody of the cluster, to a port of somebody.
    pub(super) fn new(caller: &str, called: &str, port: u16) -> Self {
        Self {
            caller: caller.to_owned(),
            called: called.to_owned(),
            port,
            request: String::new(),
        }
    }

    /// The part of it that such requests have.
    pub(super) fn of(&self, request: String) -> Self {
        Self {
            request,
            ..self.clone()
        }
    }
}

#[derive(Debug, Default)]
struct Count {
    /// The counters, as managers are told them.
    calls: SeenCall,
    lasted: Duration,
    last: Option<Instant>,
}

/// How many calls of one task the kernel refused, by where they went and whether they were datagrams.
type InVain = BTreeMap<(Destination, bool), u64>;

/// All of it. Clones share it.
#[derive(Debug, Clone, Default)]
pub(super) struct Seen {
    edges: Arc<Mutex<BTreeMap<Edge, Count>>>,
    in_vain: Arc<Mutex<BTreeMap<TaskId, InVain>>>,
}

/// A call under way. It has ended when this is dropped.
#[derive(Debug)]
pub(super) struct Open {
    seen: Seen,
    edge: Edge,
    since: Instant,
}

impl Drop for Open {
    fn drop(&mut self) {
        let lasted = self.since.elapsed();
        self.seen.change(&self.edge, |count| {
            count.calls.open = count.calls.open.saturating_sub(1);
            count.lasted += lasted;
        });
    }
}

impl Seen {
    fn change(&self, edge: &Edge, change: impl FnOnce(&mut Count)) {
        let mut edges = lock(&self.edges);
        if let Some(count) = edges.get_mut(edge) {
            return change(count);
        }
        let mut edge = edge.clone();
        let first = edge.of(String::new());
        let is_alike =
            |it: &Edge| (&it.caller, &it.called, it.port) == (&edge.caller, &edge.called, edge.port);
        let alike = edges.range(first..).take_while(|(known, _)| is_alike(known));
        if !edge.request.is_empty() && alike.count() > SHAPES {
            edge.request = OTHERS.into();
        }
        if edges.len() >= limits::SEEN_CALLS && !edges.contains_key(&edge) {
            // Whoever calls many places must not hide what others do.
            let over = edges.iter().filter(|(_, it)| it.calls.open == 0);
            let oldest = over.min_by_key(|(_, it)| it.last).map(|(edge, _)| edge.clone());
            if let Some(oldest) = oldest {
                edges.remove(&oldest);
            }
        }
        change(edges.entry(edge).or_default());
    }

    /// A call is let through. `listed`: by a permission, or since nothing judges it.
    pub(super) fn begin(&self, edge: Edge, listed: bool) -> Open {
        self.change(&edge, |count| {
            count.calls.passed += 1;
            count.calls.unlisted += u64::from(!listed);
            count.calls.open += 1;
            count.last = Some(Instant::now());
        });
        let (seen, since) = (self.clone(), Instant::now());
        Open { seen, edge, since }
    }

    /// The policy of a service is another one: what the one before would have refused says nothing of it.
    pub(super) fn judged_anew(&self, service: &str) {
        let mut edges = lock(&self.edges);
        let of_it = edges.iter_mut().filter(|(edge, _)| edge.called == service);
        of_it.for_each(|(_, count)| count.calls.unlisted = 0);
    }

    /// Calls were refused. `reference`: what the caller was told, to find it by.
    pub(super) fn refused(&self, edge: &Edge, calls: u64, reference: &str) {
        self.change(edge, |count| {
            count.calls.refused += calls;
            count.last = Some(Instant::now());
            reference.clone_into(&mut count.calls.reference);
        });
    }

    /// What the kernel refused to a task since it began.
    pub(super) fn in_vain(&self, task: TaskId, party: &Party, refused: &[RefusedCall]) {
        let now = refused.iter().map(|it| ((it.place, it.datagrams), it.count));
        let before = lock(&self.in_vain)
            .insert(task, now.collect())
            .unwrap_or_default();
        for it in refused {
            let known = before.get(&(it.place, it.datagrams)).copied().unwrap_or(0);
            let new = it.count.checked_sub(known).unwrap_or(it.count);
            if new > 0 {
                let name = party.name_at(it.place.address).cloned();
                let edge = Edge {
                    caller: party.service.clone(),
                    called: name.unwrap_or_else(|| shown(it.place.address)),
                    port: it.place.port,
                    request: if it.datagrams { "UDP".into() } else { String::new() },
                };
                self.refused(&edge, new, "");
            }
        }
    }

    /// Forgets the tasks that are gone, not what they did.
    pub(super) fn retain(&self, is_there: impl Fn(TaskId) -> bool) {
        lock(&self.in_vain).retain(|task, _| is_there(*task));
    }

    /// As managers are told.
    pub(super) fn told(&self) -> Vec<SeenCall> {
        let millis = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        let one = |(edge, count): (&Edge, &Count)| SeenCall {
            caller: edge.caller.clone(),
            called: edge.called.clone(),
            port: edge.port.into(),
            request: edge.request.clone(),
            lasted_ms: millis(count.lasted),
            last_ms_ago: millis(count.last.map(|it| it.elapsed()).unwrap_or_default()),
            ..count.calls.clone()
        };
        lock(&self.edges).iter().map(one).collect()
    }
}

/// An address that was called in vain. Of those of IPv6 the kernel's program keeps none.
fn shown(address: Ipv4Addr) -> String {
    match address.is_unspecified() {
        true => "(IPv6)".to_owned(),
        false => address.to_string(),
    }
}

/// A request as it is counted with others of its kind. Whoever calls chooses it: it is cut to what a line of a table holds.
pub(super) fn request(method: &str, resource: &[u8]) -> String {
    let whole = format!("{method} {}", policy::shape(resource));
    whole.chars().take(limits::SEEN_REQUEST_CHARS).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use bulkhead_proto::wire::ServiceSpec;

    fn edge(request: &str) -> Edge {
        Edge {
            caller: "web".into(),
            called: "api".into(),
            port: 80,
            request: request.into(),
        }
    }

    #[test]
    fn calls_are_counted_while_they_last_and_afterwards() {
        let seen = Seen::default();
        let one = seen.begin(edge(""), true);
        drop(seen.begin(edge(""), true));
        seen.refused(&edge("DELETE /user/*"), 1, "4f2a");
        let told = seen.told();
        let shown: Vec<_> = told
            .iter()
            .map(|it| (&*it.request, it.passed, it.open, it.refused))
            .collect();
        assert_eq!(shown, [("", 2, 1, 0), ("DELETE /user/*", 0, 0, 1)]);
        assert_eq!(told[1].reference, "4f2a");
        drop(one);
        assert_eq!(seen.told()[0].open, 0);
        drop(seen.begin(edge(""), false));
        assert_eq!(seen.told()[0].unlisted, 1);
        seen.judged_anew("api");
        assert_eq!((seen.told()[0].unlisted, seen.told()[0].passed), (0, 3));
    }

    #[test]
    fn a_caller_cannot_fill_the_memory_with_different_requests() {
        let seen = Seen::default();
        for n in 0..10 * SHAPES {
            let path = format!("/x{}", "y".repeat(n));
            drop(seen.begin(edge(&request("GET", path.as_bytes())), true));
        }
        let told = seen.told();
        assert!(told.len() <= SHAPES + 2, "{}", told.len());
        assert_eq!(told.iter().map(|it| it.passed).sum::<u64>(), 10 * SHAPES as u64);
    }

    #[test]
    fn what_the_kernel_refused_is_counted_once() {
        let seen = Seen::default();
        let party = Party::new("web", &ServiceSpec::default(), &Default::default());
        let refused = |count| RefusedCall {
            place: Destination {
                address: [8, 8, 8, 8].into(),
                port: 443,
            },
            datagrams: false,
            count,
        };
        let task = TaskId::from_bytes([1; 16]);
        seen.in_vain(task, &party, &[refused(2)]);
        seen.in_vain(task, &party, &[refused(3)]);
        let told = seen.told();
        assert_eq!(
            (&*told[0].called, told[0].port, told[0].refused),
            ("8.8.8.8", 443, 3)
        );
    }
}
