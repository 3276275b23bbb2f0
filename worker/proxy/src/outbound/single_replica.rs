//! Keeps the address of a service's only replica useful after the service has been scaled up. See
//! `docs/decisions/0090-a-task-has-one-address.md`.
//!
//! That address has two meanings. For a task that has it from the service's name, it stands for the service, so its
//! connections are balanced. For a task that has ever addressed a single replica of the service, it stands for the replica.

use super::address_book::{AddressBook, AddressFile, Section};
use crate::routing_table::{ReplicaSelection, RoutingTable};
use bulkhead_proto::TaskId;
use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddrV4};

/// How one task has learned the addresses of replicas.
#[derive(Debug, Default)]
pub(super) struct LearnedReplicas {
    /// The address of the service, for each replica's address to which the service's name has resolved.
    services: AddressBook<Ipv4Addr>,
    /// The addresses of the services whose replicas the task tells apart.
    by_replica: AddressBook<bool>,
}

impl LearnedReplicas {
    /// Loads what earlier proxies have recorded in `file`, and records changes there.
    pub(super) fn load(file: &AddressFile) -> Self {
        Self {
            services: AddressBook::load(file, Section::SingleReplicas),
            by_replica: AddressBook::load(file, Section::ReplicaClients),
        }
    }

    /// Records that the task has resolved a name in the cluster to `addresses`.
    pub(super) fn record_lookup(
        &mut self,
        table: &RoutingTable,
        task: TaskId,
        name: &str,
        addresses: &[Ipv4Addr],
    ) {
        let Some(routes) = table.local_tasks.get(&task) else {
            return;
        };
        let is_service_name = routes.upstream_named(name).is_some();
        let addresses: BTreeSet<Ipv4Addr> = addresses.iter().copied().collect();
        for (_, peer) in table.reachable_services(routes) {
            let Some(service) = peer.address else { continue };
            if is_service_name && !peer.dns_round_robin {
                if let Some(replica) = peer.only_replica.filter(|at| addresses.contains(at)) {
                    self.services.insert(replica, service);
                }
            } else if peer.slots.keys().any(|at| addresses.contains(at)) {
                self.by_replica.insert(service, true);
            }
        }
    }

    /// Records that the task connects to `to`, and returns the destination that it means.
    pub(super) fn record_connection(
        &mut self,
        table: &RoutingTable,
        task: TaskId,
        to: SocketAddrV4,
    ) -> SocketAddrV4 {
        let owner = match table.resolve_target(task, to) {
            Some(target) => match target.replicas {
                ReplicaSelection::All => return to,
                ReplicaSelection::Slot(_) => table.services.get(target.service).and_then(|peer| peer.address),
            },
            None => None,
        };
        // The address of a removed service can pass to another one.
        let learned = self.services.get(*to.ip()).copied();
        match (
            learned.filter(|service| owner.is_none_or(|owner| owner == *service)),
            owner,
        ) {
            (Some(service), _) if self.by_replica.get(service).is_none() => {
                SocketAddrV4::new(service, to.port())
            }
            (None, Some(owner)) => {
                self.by_replica.insert(owner, true);
                to
            }
            (Some(_), _) | (None, None) => to,
        }
    }
}

#[cfg(test)]
mod tests;
