//! Records which client uses which resources, and chooses the connections to close. It does no I/O.
//!
//! The accounts form a tree, such as port, network and address. To free resources, the ledger descends from the root
//! to the account with the largest share at each level. An account's share is its fraction of the resource that it
//! uses most (Ghodsi et al., "Dominant Resource Fairness", 2011). Admitting, changing or evicting a connection never
//! visits all connections or all clients, so a flood does not make the limiter slow.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use super::{Account, Client, Resources};

/// Among connections that have not received a response, shares below 1/512 of the capacity count as equal, and the oldest
/// client yields. Otherwise a flood from many addresses would evict each new client that uses slightly more than they do.
const SMALL_SHARE_DIVISOR: u128 = 512;

/// A connection's number. Newer connections have higher numbers.
pub(super) type ConnectionId = u64;

/// The resources that one connection uses.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct ConnectionUsage {
    /// The resources that the connection uses for its whole life.
    pub(super) cost: Resources,
    /// The memory for the connection's open requests.
    pub(super) state_bytes: usize,
    /// The memory for data that waits for a reader.
    pub(super) buffered_bytes: usize,
    /// The memory in the connection's sockets and heap buffers at the latest measurement.
    pub(super) measured_bytes: usize,
}

impl ConnectionUsage {
    /// Returns the estimate of the connection's memory, or the measurement if that is larger.
    fn bytes(self) -> usize {
        let estimate = self.cost.bytes + self.state_bytes + self.buffered_bytes;
        estimate.max(self.measured_bytes)
    }

    /// Returns the buffered data, including all memory beyond the estimate.
    fn backlog_bytes(self) -> usize {
        self.bytes() - self.cost.bytes - self.state_bytes
    }
}

#[derive(Debug)]
struct LedgerEntry<T> {
    client: Client,
    usage: ConnectionUsage,
    /// Whether the connection is stalled: it had buffered data at the last call of
    /// [`ConnectionLedger::stalled`], and has delivered none since.
    is_stalled: bool,
    value: T,
}

/// The open connections of one limiter, each with a value of type `T`.
#[derive(Debug)]
pub(super) struct ConnectionLedger<T> {
    capacity: Resources,
    root: AccountTreeNode,
    entries: BTreeMap<ConnectionId, LedgerEntry<T>>,
    /// The connections that may use less memory than their entries state.
    outdated: BTreeSet<ConnectionId>,
    last_id: ConnectionId,
}

impl<T> ConnectionLedger<T> {
    pub(super) fn new(capacity: Resources) -> Self {
        Self {
            capacity,
            root: AccountTreeNode::default(),
            entries: BTreeMap::new(),
            outdated: BTreeSet::new(),
            last_id: 0,
        }
    }

    pub(super) fn used(&self) -> Resources {
        self.root.used
    }

    /// Adds a connection, even if the capacity is then exceeded.
    pub(super) fn insert(&mut self, client: Client, usage: ConnectionUsage, value: T) -> ConnectionId {
        self.last_id += 1;
        let change = ConnectionUsageChange::new(self.last_id, None, Some(usage));
        self.root.apply(&client.0, &change, self.capacity, 0);
        let entry = LedgerEntry {
            client,
            usage,
            is_stalled: false,
            value,
        };
        self.entries.insert(self.last_id, entry);
        self.last_id
    }

    pub(super) fn remove(&mut self, id: ConnectionId) -> Option<(Client, ConnectionUsage, T)> {
        let entry = self.entries.remove(&id)?;
        self.outdated.remove(&id);
        let change = ConnectionUsageChange::new(id, Some(entry.usage), None);
        self.root.apply(&entry.client.0, &change, self.capacity, 0);
        Some((entry.client, entry.usage, entry.value))
    }

    pub(super) fn get(&self, id: ConnectionId) -> Option<&T> {
        self.entries.get(&id).map(|entry| &entry.value)
    }

    pub(super) fn client(&self, id: ConnectionId) -> Option<&Client> {
        self.entries.get(&id).map(|entry| &entry.client)
    }

    /// Returns each connection with its latest measurement and its value.
    pub(super) fn measurements(&self) -> Vec<(ConnectionId, usize, T)>
    where
        T: Clone,
    {
        self.entries
            .iter()
            .map(|(id, entry)| (*id, entry.usage.measured_bytes, entry.value.clone()))
            .collect()
    }

    /// Records that a connection may use less memory than its entry states.
    pub(super) fn mark_outdated(&mut self, id: ConnectionId) {
        if self.entries.contains_key(&id) {
            self.outdated.insert(id);
        }
    }

    pub(super) fn take_outdated(&mut self) -> BTreeSet<ConnectionId> {
        std::mem::take(&mut self.outdated)
    }

    /// Records that a connection has delivered some of its buffered data, and so is not stalled.
    pub(super) fn record_delivery(&mut self, id: ConnectionId) {
        if let Some(entry) = self.entries.get_mut(&id) {
            entry.is_stalled = false;
        }
    }

    /// Changes the usage of a connection, if it is still in the ledger.
    pub(super) fn update(&mut self, id: ConnectionId, update: impl FnOnce(&mut ConnectionUsage)) {
        let Some(entry) = self.entries.get_mut(&id) else {
            return;
        };
        let before = entry.usage;
        update(&mut entry.usage);
        let change = ConnectionUsageChange::new(id, Some(before), Some(entry.usage));
        self.root.apply(&entry.client.0, &change, self.capacity, 0);
    }

    /// Marks a connection as established, so that it no longer counts among the connections that its client's
    /// new ones replace first.
    pub(super) fn establish(&mut self, id: ConnectionId) {
        let Some(LedgerEntry { client, usage, .. }) = self.entries.get_mut(&id) else {
            return;
        };
        let Some(level) = client.replaceable_level() else {
            return;
        };
        let removal = ConnectionUsageChange::new(id, Some(*usage), None);
        self.root.apply(&client.0, &removal, self.capacity, 0);
        client.0[level] = Account::Established;
        let insertion = ConnectionUsageChange::new(id, None, Some(*usage));
        self.root.apply(&client.0, &insertion, self.capacity, 0);
    }

    pub(super) fn is_over_capacity(&self) -> bool {
        let used = self.used();
        used.descriptors > self.capacity.descriptors || used.bytes > self.capacity.bytes
    }

    /// Returns the connection to close next. It belongs to the client that uses the largest share of the
    /// resources.
    ///
    /// If memory is short, it is that client's connection with the most buffered data. Otherwise it is the
    /// client's oldest replaceable connection, or its newest established one.
    pub(super) fn select_victim(&self) -> Option<ConnectionId> {
        let (mut node, mut is_replaceable) = (&self.root, false);
        while let Some((_, _, account)) = node.ranking.last() {
            is_replaceable |= *account == Account::Replaceable;
            node = node.children.get(account)?;
        }
        match node.by_buffered_bytes.last() {
            Some((_, id)) if self.used().bytes > self.capacity.bytes => Some(*id),
            _ if is_replaceable => node.connections.first().copied(),
            _ => node.connections.last().copied(),
        }
    }

    /// Finds the top-level account that uses the most memory in addition to its fixed costs, and returns its connection
    /// that uses the most. In a stack, it first finds the account that uses the most. Returns `None` if no connection uses any.
    pub(super) fn largest_reservation(&self) -> Option<ConnectionId> {
        let id = self.largest_reservation_below(&[])?;
        match self.client(id)?.0.first() {
            Some(stack @ Account::Stack(_)) => self.largest_reservation_below(std::slice::from_ref(stack)),
            _ => Some(id),
        }
    }

    /// Compares the accounts directly below `path`, for [`Self::largest_reservation`].
    fn largest_reservation_below(&self, path: &[Account]) -> Option<ConnectionId> {
        let mut accounts = BTreeMap::<Option<&Account>, (usize, (usize, ConnectionId))>::new();
        for (id, entry) in &self.entries {
            let Some(below) = entry.client.0.strip_prefix(path) else {
                continue;
            };
            let bytes = entry.usage.bytes() - entry.usage.cost.bytes;
            let (total, largest) = accounts.entry(below.first()).or_default();
            *total += bytes;
            *largest = (bytes, *id).max(*largest);
        }
        let (total, (_, id)) = accounts.into_values().max()?;
        (total > 0).then_some(id)
    }

    /// Returns the stalled connections: those that have delivered none of their buffered data since the
    /// previous call. The result omits each client's oldest stalled connections, up to `allowance_bytes` of
    /// buffered data.
    pub(super) fn stalled(&mut self, allowance_bytes: usize) -> Vec<ConnectionId> {
        let mut stalled_bytes = BTreeMap::<&Client, usize>::new();
        let mut excess = Vec::new();
        for (id, entry) in &mut self.entries {
            if std::mem::replace(&mut entry.is_stalled, entry.usage.buffered_bytes > 0) {
                let total = stalled_bytes.entry(&entry.client).or_default();
                *total += entry.usage.buffered_bytes;
                excess.extend((*total > allowance_bytes).then_some(*id));
            }
        }
        excess
    }
}

/// A change in the resources that one connection uses. `None` means that the connection was just added or is
/// being removed.
struct ConnectionUsageChange {
    id: ConnectionId,
    before: Option<ConnectionUsage>,
    after: Option<ConnectionUsage>,
}

impl ConnectionUsageChange {
    fn new(id: ConnectionId, before: Option<ConnectionUsage>, after: Option<ConnectionUsage>) -> Self {
        Self { id, before, after }
    }
}

/// The sort key of a group of connections among its sibling groups, by share of the resources. If two groups
/// have equal shares, the older group is evicted first, so that a new client can always connect.
type Rank = (u128, Reverse<ConnectionId>, Account);

/// A node in the tree of connection groups (accounts). It has either child groups or connections.
#[derive(Debug, Default)]
struct AccountTreeNode {
    used: Resources,
    first_connection: ConnectionId,
    children: BTreeMap<Account, Box<AccountTreeNode>>,
    ranking: BTreeSet<Rank>,
    connections: BTreeSet<ConnectionId>,
    by_buffered_bytes: BTreeSet<(usize, ConnectionId)>,
}

impl AccountTreeNode {
    /// Applies a change in a connection's resource usage to this group of connections, and to its subgroups
    /// on `path`. Subgroups are ranked as if they used at least `min_share`.
    fn apply(
        &mut self,
        path: &[Account],
        change: &ConnectionUsageChange,
        capacity: Resources,
        min_share: u128,
    ) {
        let (before, after) = (
            change.before.unwrap_or_default(),
            change.after.unwrap_or_default(),
        );
        self.used.descriptors = self.used.descriptors + after.cost.descriptors - before.cost.descriptors;
        self.used.bytes = self.used.bytes + after.bytes() - before.bytes();
        let Some((account, rest)) = path.split_first() else {
            self.by_buffered_bytes
                .remove(&(before.backlog_bytes(), change.id));
            if after.backlog_bytes() > 0 {
                self.by_buffered_bytes.insert((after.backlog_bytes(), change.id));
            }
            match change.after {
                Some(_) => self.connections.insert(change.id),
                None => self.connections.remove(&change.id),
            };
            return;
        };
        let child = self.children.entry(account.clone()).or_insert_with(|| {
            Box::new(AccountTreeNode {
                first_connection: change.id,
                ..AccountTreeNode::default()
            })
        });
        self.ranking.remove(&child.rank(account, capacity, min_share));
        let min_share_below = if *account == Account::Replaceable {
            capacity.descriptors as u128 * capacity.bytes as u128 / SMALL_SHARE_DIVISOR
        } else {
            min_share
        };
        child.apply(rest, change, capacity, min_share_below);
        if child.children.is_empty() && child.connections.is_empty() {
            self.children.remove(account);
        } else {
            self.ranking.insert(child.rank(account, capacity, min_share));
        }
    }

    fn rank(&self, account: &Account, capacity: Resources, min_share: u128) -> Rank {
        // Both fractions are multiplied by the product of their denominators.
        let descriptors = self.used.descriptors as u128 * capacity.bytes as u128;
        let bytes = self.used.bytes as u128 * capacity.descriptors as u128;
        (
            descriptors.max(bytes).max(min_share),
            Reverse(self.first_connection),
            account.clone(),
        )
    }
}
