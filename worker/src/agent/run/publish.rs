//! Publishes the agent's state to the other components of the worker: the session, the proxy, the log
//! forwarder and the metrics.

use super::target_ports::PortState;
use super::{AgentStateSummary, BlobFetcher, WorkerAgent};
use crate::agent::TaskAssignment;
use crate::agent::health::probe::connect_to_task;
use crate::agent::names::own_names;
use crate::agent::start::{has_allowed_traffic, needs_proxy};
use crate::agent::task_state::State;
use crate::logs::forward::LogSource;
use bulkhead_launcher_protocol::message::{TaskId as LaunchId, TaskState};
use bulkhead_platform::sync::send_if_changed;
use bulkhead_proto::ingress::SITE_PORTS;
use bulkhead_proto::spec::RoutingSpec;
use bulkhead_proto::wire::DesiredState;
use bulkhead_proto::{SecretId, TaskId, wire};
use bulkhead_proxy::PortErrors;
use std::borrow::Cow;
use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

impl<F: BlobFetcher, N: Fn() -> i64> WorkerAgent<F, N> {
    pub(super) fn publish_summary(&self) {
        let known = AgentStateSummary {
            seen: self.world.assignments.seen,
            tasks: self.world.observed.keys().copied().collect(),
            host_shutting_down: self.world.host_shutting_down,
            trust_root_version: self.trust.root_version(),
            trust_root_digest: self.trust.root_digest(),
            is_disk_low: self.summary.borrow().is_disk_low,
        };
        send_if_changed(&self.summary, known);
    }

    /// Publishes whether the disk is nearly full. If that cannot be read, the previous value stays.
    pub(super) fn publish_disk_state(&self) {
        let was_low = self.summary.borrow().is_disk_low;
        if self
            .blobs
            .is_disk_low(was_low)
            .is_ok_and(|is_low| is_low != was_low)
        {
            self.summary.send_modify(|summary| summary.is_disk_low = !was_low);
        }
    }

    /// Publishes the proxy's configuration. A task may open connections as soon as it starts, and receive
    /// them once other nodes learn that it is running.
    pub(super) fn publish_proxy_config(&self) {
        let Some(published) = self
            .published_ports
            .as_ref()
            .filter(|_| self.world.assignments.has_full_set || self.world.assignments.is_restored)
        else {
            return; // the proxy keeps its previous configuration
        };
        let mut published = Cow::Borrowed(published);
        if published.sites.is_some() && self.trust.requires_definitions() {
            published
                .to_mut()
                .sites
                .iter_mut()
                .for_each(|table| self.sites.restrict(table));
        }
        let services = &self.world.assignments.services;
        let secrets = &self.world.assignments.secrets;
        let certificate = |&(secret, port): &(SecretId, u32)| wire::PortCertificate {
            port,
            pem: secrets.get(secret).map(<[u8]>::to_vec).unwrap_or_default(), // if empty, the proxy keeps its current certificate
        };
        let routing_spec = |assignment: &TaskAssignment| {
            let mut spec = RoutingSpec::of(&assignment.spec).to_spec();
            if assignment.is_one_off {
                spec.ports.clear();
            }
            spec
        };
        let local_task = |assignment: &TaskAssignment| wire::ProxyTask {
            certificates: assignment.tls_secrets.iter().map(certificate).collect(),
            task_id: assignment.task.to_wire(),
            service: assignment.service_name.clone(),
            spec: Some(routing_spec(assignment)),
            route_ports: self.sites.ports(assignment.task).into_iter().collect(),
            own_names: own_names(assignment, services),
            ready: self.world.state_of(assignment.task) == State::Running && !assignment.is_one_off,
            stopping: assignment.desired >= DesiredState::Shutdown,
        };
        let running = self.launched_assignments(|state| *state == TaskState::Running);
        let tasks: Vec<_> = running
            .filter(|assignment| {
                needs_proxy(assignment, services, self.mesh) && !self.altered.contains(&assignment.task)
            })
            .map(local_task)
            .collect();
        let restartable = self.world.assignments.tasks().filter(|assignment| {
            assignment.desired == DesiredState::Running && needs_proxy(assignment, services, self.mesh)
        });
        let restartable_task_ids: Vec<_> = restartable.map(|assignment| assignment.task.to_wire()).collect();
        let upstream_services = &self.world.assignments.wire_services;
        let availability = self
            .store
            .as_ref()
            .map(|store| store.availability)
            .unwrap_or_default();
        let host_shutting_down = self.world.host_shutting_down;
        // The lists are long in a large cluster and rarely change, so copy them only after a change.
        let is_unchanged = self.proxy_config.borrow().as_deref().is_some_and(|current| {
            current.tasks == tasks
                && (current.availability(), current.host_shutting_down) == (availability, host_shutting_down)
                && current.restartable_task_ids == restartable_task_ids
                && current.upstreams.as_ref() == Some(upstream_services)
                && current.published.as_ref() == Some(&*published)
                && current.site_certificates.iter().eq(self.sites.certificates())
        });
        if !is_unchanged {
            self.proxy_config.send_replace(Some(Arc::new(wire::ProxyConfig {
                tasks,
                upstreams: Some(upstream_services.clone()),
                published: Some(published.into_owned()),
                site_certificates: self.sites.certificates().cloned().collect(),
                restartable_task_ids,
                availability: availability.into(),
                host_shutting_down,
            })));
        }
    }

    /// Takes the routes and the site keys from the assignments.
    pub(super) fn update_sites(&mut self) {
        let (trust, now_ms) = (&self.trust, (self.now_ms)());
        self.sites.update(
            &mut self.world.assignments,
            |task, routes| trust.check_routes(task, routes, now_ms),
            now_ms,
        );
    }

    /// Probes the target ports of the running tasks' current routes, except those that are denied, and reports the open ones.
    pub(super) fn probe_target_ports(&mut self) -> io::Result<()> {
        let mut targets = BTreeSet::new();
        for assignment in self.world.assignments.tasks() {
            let task = assignment.task;
            if self.world.state_of(task) == State::Running {
                let allowed = self.sites.ports(task);
                let ports = assignment.spec.ingress.iter().map(|route| route.port);
                targets.extend(
                    ports
                        .filter(|port| allowed.contains(port))
                        .map(|port| (task, port)),
                );
            }
        }
        let runtime = self.runtime.clone();
        let accepts = move |task: TaskId, port: u32| {
            let runtime = runtime.clone();
            async move { connect_to_task(&runtime, task, port).await.is_ok() }
        };
        self.target_ports.update(&targets, &accepts);
        for task in BTreeSet::from_iter(targets.iter().map(|(task, _)| *task)) {
            let mut open = BTreeSet::from_iter(self.target_ports.ports(task, PortState::Open));
            // Each report begins the task's monitor period again, so the end of a route causes none.
            let known = self.world.observed.get(&task);
            let outdated = known.filter(|status| open.iter().any(|port| !status.open_ports.contains(port)));
            if let Some(mut status) = outdated.cloned() {
                let routed = self.sites.ports(task);
                open.extend(
                    status
                        .open_ports
                        .iter()
                        .copied()
                        .filter(|port| routed.contains(port)),
                );
                status.open_ports = open.into_iter().collect();
                self.record_status(task, status)?;
            }
        }
        Ok(())
    }

    /// Returns the reasons why clients cannot reach the routes of a task through this node.
    pub(super) fn route_errors(&self, task: &TaskAssignment, port_errors: &PortErrors) -> Vec<String> {
        if task.spec.ingress.is_empty() || task.is_one_off {
            return Vec::new();
        }
        let denial = self
            .sites
            .denial(task.task)
            .map(|denial| format!("a route is {}", denial.message()));
        let closed = self.target_ports.ports(task.task, PortState::Closed);
        let closed = closed.first().map(|port| {
            format!("nothing listens on port {port} yet; if this lasts, route to the application's port")
        });
        SITE_PORTS
            .iter()
            .filter_map(|port| port_errors.get(port))
            .cloned()
            .chain(denial)
            .chain(closed)
            .collect()
    }

    /// Returns the assignments of the launched tasks whose state matches the predicate.
    fn launched_assignments(
        &self,
        predicate: fn(&TaskState) -> bool,
    ) -> impl Iterator<Item = &TaskAssignment> {
        let matching = self
            .world
            .launched
            .iter()
            .filter(move |status| predicate(&status.state));
        matching.filter_map(|status| self.world.assignments.task_by_launcher_id(&status.task))
    }

    pub(super) fn publish_inventory(&self) {
        if self.world.assignments.has_full_set {
            let inventory = self.inventory.borrow().updated(&self.world);
            send_if_changed(&self.inventory, inventory);
        }
    }

    pub(super) fn publish_log_sources(&self) {
        if self.log_sources.is_closed() || !self.world.assignments.has_full_set {
            return;
        }
        let started = self
            .world
            .launched
            .iter()
            .filter(|status| status.state != TaskState::Starting);
        let sources = started.filter_map(|status| {
            let assignment = self.world.assignments.task_by_launcher_id(&status.task)?;
            Some(LogSource {
                task: assignment.task,
                service: assignment.service_name.clone(),
                slot: assignment.slot,
                started_at_ms: status.started_at_ms,
            })
        });
        send_if_changed(&self.log_sources, Arc::new(sources.collect()));
    }

    /// Returns whether the task has a route, or a published port that the sites will take over.
    pub(super) fn serves_sites(&self, task: TaskId) -> bool {
        let has_sites = self
            .published_ports
            .as_ref()
            .is_some_and(|published| published.sites.is_some());
        let site_port = self
            .world
            .assignments
            .task(task)
            .and_then(|assignment| assignment.spec.published_site_port());
        !self.sites.ports(task).is_empty() || (has_sites && site_port.is_some())
    }

    /// Returns whether the task may have just received a connection through the proxy.
    pub(super) fn receives_traffic(&self, id: &LaunchId) -> bool {
        let assignments = &self.world.assignments;
        let assignment = assignments.task_by_launcher_id(id);
        if assignment.is_some_and(|assignment| !has_allowed_traffic(assignment, &assignments.services)) {
            return false;
        }
        let proxy_config = self.proxy_config.borrow();
        let mut tasks = proxy_config.iter().flat_map(|config| &config.tasks);
        let task = id.as_str().parse::<TaskId>();
        task.is_ok_and(|task| tasks.any(|local_task| local_task.task_id == task.as_bytes()))
    }
}
