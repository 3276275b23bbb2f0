//! Decides which workers get the key of which site, and decrypts it for them.
//!
//! A node gets a key from the assignment of a task with one of the site's routes until that task has ended.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bulkhead_proto::NodeId;
use bulkhead_proto::wire::{Kind, Service, SiteCertificate, SiteHosts};
use bulkhead_raft::state::{ObjectKey, State, StateObject as _};

use super::lost_access::has_consent;
use super::secrets;
use crate::ingress;
use crate::keys::key_ring::KeyRing;
use crate::sites::{self, Site};

/// The version of a site's certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
enum KeySource {
    Managed { key_id: Vec<u8> },
    Secret(ObjectKey),
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct SiteKey {
    host: String,
    stack: String,
    source: KeySource,
}

impl SiteKey {
    /// Returns `None` if the site has no certificate, or its stack may no longer use its secret.
    fn of(state: &State, site: &Site<'_>) -> Option<Self> {
        let source = if site.is_managed() {
            let record = ingress::record(state, site.stack, site.host)?;
            match &record.current {
                Some(issued) => KeySource::Managed {
                    key_id: issued.key_id.clone(),
                },
                None => KeySource::Secret(ingress::fallback_secret(state, record)?.key()?),
            }
        } else {
            let secret = ObjectKey::parse(Kind::Secret, site.certificate_id);
            KeySource::Secret(secret.filter(|secret| has_consent(state, *secret, site.stack))?)
        };
        Some(Self {
            host: site.host.to_owned(),
            stack: site.stack.to_owned(),
            source,
        })
    }

    fn decrypt(&self, state: &State, ring: &KeyRing) -> Option<SiteCertificate> {
        let pem = match self.source {
            KeySource::Managed { .. } => std::mem::take(&mut *ingress::certificate_pem(
                state,
                ring,
                &self.stack,
                &self.host,
            )?),
            KeySource::Secret(secret) => secrets::load_value(state, ring, secret)?.value,
        };
        Some(SiteCertificate {
            host: self.host.clone(),
            pem,
        })
    }
}

/// The keys of one service's sites, and the nodes that get them.
#[derive(Debug, PartialEq, Eq)]
struct ServiceKeys {
    keys: Vec<Arc<SiteKey>>,
    nodes: BTreeSet<NodeId>,
}

/// The site keys of all nodes in one state, by service id. The sessions share it.
#[derive(Debug, Default)]
pub(crate) struct SiteKeyTable(BTreeMap<Vec<u8>, ServiceKeys>);

impl SiteKeyTable {
    pub(crate) fn of(state: &State) -> Self {
        let mut table = BTreeMap::new();
        for site in sites::effective(state).values() {
            let Some(key) = SiteKey::of(state, site).map(Arc::new) else {
                continue;
            };
            for service in &site.services {
                let new = || ServiceKeys {
                    keys: Vec::new(),
                    nodes: holders(state, service).collect(),
                };
                table
                    .entry(service.id.clone())
                    .or_insert_with(new)
                    .keys
                    .push(key.clone());
            }
        }
        Self(table)
    }

    /// Returns the nodes that may have a key in this table that they lack in `other`.
    pub(super) fn nodes_beyond(&self, other: &Self) -> BTreeSet<NodeId> {
        let mut nodes = BTreeSet::new();
        for (id, own) in &self.0 {
            match other.0.get(id).filter(|other| other.keys == own.keys) {
                Some(other) => nodes.extend(own.nodes.difference(&other.nodes).copied()),
                None => nodes.extend(own.nodes.iter().copied()),
            }
        }
        nodes
    }

    fn services_on(&self, node: NodeId) -> impl Iterator<Item = (&Vec<u8>, &ServiceKeys)> {
        self.0
            .iter()
            .filter(move |(_, service)| service.nodes.contains(&node))
    }

    /// Returns the host names whose keys `node` gets.
    pub(crate) fn hosts_of(&self, node: NodeId) -> BTreeSet<&str> {
        let keys = self.services_on(node).flat_map(|(_, service)| &service.keys);
        keys.map(|key| key.host.as_str()).collect()
    }
}

fn holders<'a>(state: &'a State, service: &'a Service) -> impl Iterator<Item = NodeId> {
    sites::routed_tasks(state, service).filter_map(|task| NodeId::try_from(&task.node_id[..]).ok())
}

/// The changes of a node's site keys.
#[derive(Debug, Default, PartialEq)]
pub struct SiteKeyUpdate {
    /// All host names whose keys the node may hold, if they have changed.
    pub(crate) hosts: Option<SiteHosts>,
    pub(crate) certificates: Vec<SiteCertificate>,
}

/// The host names that a session has sent, each with its key if that was sent too.
#[derive(Debug, Default)]
pub(crate) struct SentSiteKeys(BTreeMap<String, Option<Arc<SiteKey>>>);

impl SentSiteKeys {
    /// Returns what `node` has not been sent, and records it as sent. Also returns `false` if a key must be tried again.
    pub(crate) fn next_update(
        &mut self,
        table: &SiteKeyTable,
        node: NodeId,
        state: &State,
        ring: &KeyRing,
    ) -> (SiteKeyUpdate, bool) {
        let (mut update, mut is_complete) = (SiteKeyUpdate::default(), true);
        let hosts = table.hosts_of(node);
        if !self.0.keys().map(String::as_str).eq(hosts.iter().copied()) {
            self.0.retain(|host, _| hosts.contains(host.as_str()));
            update.hosts = Some(SiteHosts {
                hosts: hosts.into_iter().map(str::to_owned).collect(),
            });
        }
        for (id, service) in table.services_on(node) {
            // The table can be older than `state`, whose keys may be those that replace the keys of this very node.
            let is_holder = std::cell::LazyCell::new(|| {
                state
                    .by_id::<Service>(id)
                    .is_some_and(|service| holders(state, service).any(|holder| holder == node))
            });
            for key in &service.keys {
                let sent = self.0.entry(key.host.clone()).or_default();
                if sent.as_ref() == Some(key) {
                    continue;
                }
                if *is_holder && let Some(certificate) = key.decrypt(state, ring) {
                    update.certificates.push(certificate);
                    *sent = Some(key.clone());
                } else {
                    is_complete = false;
                }
            }
        }
        (update, is_complete)
    }
}
