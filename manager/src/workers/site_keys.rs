//! Decides which workers get the key of which site, and decrypts it for them.
//!
//! A node may hold a key from the assignment of a task with one of the site's routes until that task has ended. It receives the
//! key only once the site's record lists it as a holder, so that a quarantine finds every key that the node has had.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bulkhead_proto::NodeId;
use bulkhead_proto::wire::{Kind, Service, SiteCertificate, SiteHosts};
use bulkhead_raft::state::{ObjectKey, State, StateObject as _};

use super::lost_access::has_consent;
use super::secrets;
use crate::ingress;
use crate::ingress::exposure::holders_of;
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

    /// Returns the sorted IDs of this key's recorded holders. There are none unless the site's record describes this key.
    fn recorded_holders<'a>(&self, state: &'a State) -> &'a [Vec<u8>] {
        let Some(record) = ingress::record(state, &self.stack, &self.host) else {
            return &[];
        };
        let issued = match &self.source {
            KeySource::Managed { key_id } => {
                record.current.as_ref().filter(|issued| issued.key_id == *key_id)
            }
            KeySource::Secret(secret) => record
                .supplied
                .as_ref()
                .filter(|_| record.secret_id == secret.id() && record.secret_error.is_empty()),
        };
        issued.map_or(&[], |issued| holders_of(record, issued))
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
    /// Each node with the number of these keys for which it is a recorded holder.
    nodes: BTreeMap<NodeId, usize>,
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
            let recorded_holders = key.recorded_holders(state);
            for service in &site.services {
                let new = || ServiceKeys {
                    keys: Vec::new(),
                    nodes: holders(state, service).map(|node| (node, 0)).collect(),
                };
                let entry = table.entry(service.id.clone()).or_insert_with(new);
                entry.keys.push(key.clone());
                for (node, recorded) in &mut entry.nodes {
                    *recorded += usize::from(is_listed(recorded_holders, *node));
                }
            }
        }
        Self(table)
    }

    /// Returns the nodes that may have a key in this table that they lack in `other`.
    pub(crate) fn nodes_beyond(&self, other: &Self) -> BTreeSet<NodeId> {
        let mut nodes = BTreeSet::new();
        for (id, own) in &self.0 {
            let other = other.0.get(id).filter(|other| other.keys == own.keys);
            for (node, recorded) in &own.nodes {
                if other.and_then(|other| other.nodes.get(node)) != Some(recorded) {
                    nodes.insert(*node);
                }
            }
        }
        nodes
    }

    fn services_on(&self, node: NodeId) -> impl Iterator<Item = (&Vec<u8>, &ServiceKeys)> {
        self.0
            .iter()
            .filter(move |(_, service)| service.nodes.contains_key(&node))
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

fn is_listed(sorted_ids: &[Vec<u8>], node: NodeId) -> bool {
    sorted_ids
        .binary_search_by(|id| id.as_slice().cmp(node.as_bytes().as_slice()))
        .is_ok()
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
                if *is_holder
                    && is_listed(key.recorded_holders(state), node)
                    && let Some(certificate) = key.decrypt(state, ring)
                {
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
