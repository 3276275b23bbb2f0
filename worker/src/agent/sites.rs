//! The routes of this node's tasks and the keys of their sites, as the proxy gets them.
//!
//! Workers learn of a change at different times, so the others still send connections and requests here for a moment after a
//! route has left. Routes and keys therefore stay for [`HANDOVER_MS`]. Keys are never stored, and are zeroized when dropped.

use std::collections::{BTreeMap, BTreeSet};

use bulkhead_proto::{TaskId, wire};

use super::trust::TrustDenial;
use super::{NodeAssignments, TaskAssignment};

/// How long a route or a key outlasts its assignment.
const HANDOVER_MS: i64 = 3_000;

/// The host name, the path and the target port of a route.
type RouteKey = (String, String, u32);

/// The time at which the managers have withdrawn something, if they have.
type WithdrawnAt = Option<i64>;

#[derive(Debug, Default)]
pub(super) struct LocalSites {
    routes: BTreeMap<TaskId, BTreeMap<RouteKey, WithdrawnAt>>,
    /// Why a task lacks some of its assigned routes.
    denials: BTreeMap<TaskId, TrustDenial>,
    /// A certificate is empty until a manager has sent it. The proxy then keeps the one from an earlier worker process.
    keys: BTreeMap<String, (wire::SiteCertificate, WithdrawnAt)>,
}

impl LocalSites {
    /// Takes the routes and the keys from `assignments`. `verify` checks the signature of a spec's routes. It is asked only about
    /// new routes, because metadata that fails verification must not interrupt a running task.
    pub(super) fn update(
        &mut self,
        assignments: &mut NodeAssignments,
        verify: impl Fn(&TaskAssignment, &wire::ServiceSpec) -> Result<(), TrustDenial>,
        now_ms: i64,
    ) {
        self.update_keys(assignments, now_ms);
        self.denials.clear();
        let mut known = std::mem::take(&mut self.routes);
        for task in assignments.tasks().filter(|task| !task.is_one_off) {
            let mut routes = known.remove(&task.task).unwrap_or_default();
            for withdrawn_at in routes.values_mut() {
                withdrawn_at.get_or_insert(now_ms);
            }
            for spec in task.previous.as_deref().into_iter().chain([&task.spec]) {
                let keys = spec
                    .ingress
                    .iter()
                    .map(|route| (route.host.clone(), route.path.clone(), route.port));
                let (old, mut new): (Vec<_>, Vec<_>) = keys.partition(|key| routes.contains_key(key));
                if !new.is_empty()
                    && let Err(denial) = verify(task, spec)
                {
                    self.denials.insert(task.task, denial);
                    new.clear();
                }
                routes.extend(old.into_iter().chain(new).map(|key| (key, None)));
            }
            self.routes.insert(task.task, routes);
        }
    }

    fn update_keys(&mut self, assignments: &mut NodeAssignments, now_ms: i64) {
        for (host, (_, withdrawn_at)) in &mut self.keys {
            if !assignments.site_hosts.contains(host) {
                withdrawn_at.get_or_insert(now_ms);
            }
        }
        for host in &assignments.site_hosts {
            let unknown = || {
                (
                    wire::SiteCertificate {
                        host: host.clone(),
                        pem: Vec::new(),
                    },
                    None,
                )
            };
            self.keys.entry(host.clone()).or_insert_with(unknown);
        }
        for certificate in assignments.site_certificates.drain(..) {
            if let Some(entry) = self.keys.get_mut(&certificate.host) {
                *entry = (certificate, None);
            }
        }
    }

    /// Forgets the routes of a task that starts. A manager could have assigned them together with another spec.
    pub(super) fn forget(&mut self, task: TaskId) {
        self.routes.remove(&task);
    }

    /// Drops what was withdrawn long enough ago, or before the clock was set back. Returns when to call this again.
    pub(super) fn expire(&mut self, now_ms: i64) -> Option<i64> {
        let mut deadlines = BTreeSet::new();
        let mut is_kept = |withdrawn_at: WithdrawnAt| {
            let Some(at) = withdrawn_at else { return true };
            let handover = at..at.saturating_add(HANDOVER_MS);
            deadlines.extend(handover.contains(&now_ms).then_some(handover.end));
            handover.contains(&now_ms)
        };
        self.keys.retain(|_, (_, withdrawn_at)| is_kept(*withdrawn_at));
        for routes in self.routes.values_mut() {
            routes.retain(|_, withdrawn_at| is_kept(*withdrawn_at));
        }
        deadlines.pop_first()
    }

    /// Returns the target ports of a task's routes.
    pub(super) fn ports(&self, task: TaskId) -> BTreeSet<u32> {
        let routes = self.routes.get(&task).into_iter().flat_map(BTreeMap::keys);
        routes.map(|(_, _, port)| *port).collect()
    }

    pub(super) fn denial(&self, task: TaskId) -> Option<&TrustDenial> {
        self.denials.get(&task)
    }

    pub(super) fn certificates(&self) -> impl Iterator<Item = &wire::SiteCertificate> {
        self.keys.values().map(|(certificate, _)| certificate)
    }

    /// Removes this node's tasks from each route in the managers' `table` that they do not have.
    pub(super) fn restrict(&self, table: &mut wire::Sites) {
        let services: BTreeMap<_, _> = table
            .services
            .iter()
            .map(|service| (&service.name, service))
            .collect();
        for site in &mut table.sites {
            for route in &mut site.routes {
                let backends = services
                    .get(&route.service)
                    .into_iter()
                    .flat_map(|service| service.backends(route));
                let denied = backends.filter(|backend| {
                    let task = TaskId::try_from(&backend.endpoint.task_id[..]).ok();
                    let own = task.and_then(|task| self.routes.get(&task));
                    own.is_some_and(|own| {
                        !own.contains_key(&(site.host.clone(), route.path.clone(), backend.port.into()))
                    })
                });
                let versions: BTreeSet<u64> = denied.map(|backend| backend.spec_version).collect();
                for spec_version in versions {
                    route.exceptions.insert(
                        0,
                        wire::VersionTarget {
                            spec_version,
                            ..Default::default()
                        },
                    );
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::agent::assignments::tests::{complete, wire_task};

    const TASK: TaskId = TaskId::from_bytes([1; 16]);

    /// Returns the assignments of one task with these routes, and with the keys of their sites.
    fn assigned(routes: &[&str]) -> NodeAssignments {
        let routes: Vec<wire::IngressRoute> = routes
            .iter()
            .map(|route| route.parse().expect("a route"))
            .collect();
        let hosts = Vec::from_iter(routes.iter().map(|route| route.host.clone()));
        let mut task = wire_task(1, wire::DesiredState::Running);
        task.spec.get_or_insert_default().ingress = routes;
        let key = |host: &String| wire::SiteCertificate {
            host: host.clone(),
            pem: b"key".to_vec(),
        };
        let mut assignments = NodeAssignments::default();
        let update = wire::Assignments {
            site_certificates: hosts.iter().map(key).collect(),
            site_hosts: Some(wire::SiteHosts { hosts }),
            ..complete(1, vec![task])
        };
        assignments.apply(update).expect("a valid update");
        assignments
    }

    #[test]
    fn withdrawn_route_and_key_last_until_the_end_of_the_handover() {
        let mut sites = LocalSites::default();
        sites.update(&mut assigned(&["a.test:80"]), |_, _| Ok(()), 0);
        for now_ms in [10, 20] {
            sites.update(&mut assigned(&["b.test:90"]), |_, _| Ok(()), now_ms);
            assert_eq!(sites.expire(now_ms), Some(10 + HANDOVER_MS));
            assert_eq!(
                (sites.ports(TASK), sites.certificates().count()),
                ([80, 90].into(), 2)
            );
        }
        assert_eq!(sites.expire(10 + HANDOVER_MS), None);
        assert_eq!(
            (sites.ports(TASK), sites.certificates().count()),
            ([90].into(), 1)
        );
    }

    #[test]
    fn stored_assignments_have_no_key_but_let_the_proxy_keep_its_own() {
        let stored = assigned(&["a.test:80"]).to_stored();
        assert!(stored.site_certificates.is_empty());
        let (mut restored, mut sites) = (NodeAssignments::default(), LocalSites::default());
        restored.restore(stored, |_| true).expect("valid assignments");
        sites.update(&mut restored, |_, _| Ok(()), 0);
        assert_eq!(
            Vec::from_iter(sites.certificates().map(|key| (&*key.host, key.pem.len()))),
            [("a.test", 0)]
        );
    }

    #[test]
    fn unsigned_route_opens_no_port_and_gets_no_local_task_while_verified_routes_stay() {
        let mut sites = LocalSites::default();
        sites.update(&mut assigned(&["a.test/public:80"]), |_, _| Ok(()), 0);
        let mut forged = assigned(&["a.test/public:80", "a.test/admin:80", "a.test/debug:9000"]);
        sites.update(&mut forged, |_, _| Err(TrustDenial::Altered), 0);
        sites.expire(HANDOVER_MS);
        assert_eq!(
            (sites.ports(TASK), sites.denial(TASK)),
            ([80].into(), Some(&TrustDenial::Altered))
        );

        let routes = ["/public", "/admin"].map(|path| wire::SiteRoute {
            path: path.into(),
            port: 80,
            ..Default::default()
        });
        let tasks = vec![wire::TaskEndpoint {
            task_id: TASK.to_wire(),
            ..Default::default()
        }];
        let mut table = wire::Sites {
            sites: vec![wire::Site {
                host: "a.test".into(),
                routes: routes.into(),
                ..Default::default()
            }],
            services: vec![wire::SiteService {
                tasks,
                ..Default::default()
            }],
            ..Default::default()
        };
        sites.restrict(&mut table);
        let backends = table.sites[0]
            .routes
            .iter()
            .map(|route| table.services[0].backends(route).count());
        assert_eq!(Vec::from_iter(backends), [1, 0]);
    }
}
