//! Remembers what the addresses that a task has resolved stand for, for as long as the task runs.
//!
//! A task caches addresses, and outlives the proxy. Its supervisor therefore holds a file in memory, which only proxies
//! read and write. The file has a section for each [`AddressBook`]. A section is an array of records: an address, the
//! length of its value, and the value as text. The first empty record ends it. The format must stay compatible between releases.

use bulkhead_platform::fair_share::{BudgetLease, SharedBudget};
use rustix::fs::{FallocateFlags, fallocate};
use std::collections::{BTreeMap, VecDeque};
use std::fs::File;
use std::net::Ipv4Addr;
use std::os::unix::fs::FileExt as _;
use std::str::FromStr;
use std::sync::Arc;

/// Maximum number of entries in a book. The entry that was not inserted again for the longest time is evicted first.
pub(super) const MAX_ENTRIES: usize = 4_096;
/// The number of entries that a book may have whatever its stack uses. Their records fill one page.
const GUARANTEED_ENTRIES: usize = 15;
/// The size of a record, which has room for a DNS name.
const RECORD_BYTES: usize = 4 + 1 + 255;

/// The file of one task.
#[derive(Debug)]
pub(super) struct AddressFile {
    pub(super) file: Arc<File>,
    /// The entries that the books of all tasks may have beyond [`GUARANTEED_ENTRIES`].
    pub(super) budget: SharedBudget,
    /// The task's stack, to which they are charged.
    pub(super) owner: String,
}

/// The part of the file that a book uses.
#[derive(Debug, Clone, Copy)]
pub(super) enum Section {
    ExternalHosts = 0,
    SingleReplicas = 1,
    ReplicaClients = 2,
}

impl Section {
    fn offset(self, record: usize) -> u64 {
        ((self as usize * MAX_ENTRIES + record) * RECORD_BYTES) as u64
    }
}

/// A bounded map from addresses to values.
#[derive(Debug)]
pub(super) struct AddressBook<V> {
    /// Each value, with the number of its record.
    entries: BTreeMap<Ipv4Addr, (usize, V)>,
    oldest_first: VecDeque<Ipv4Addr>,
    /// `None` for a task that release 0.1 has started.
    storage: Option<(Arc<File>, Section)>,
    lease: Option<BudgetLease>,
}

impl<V> Default for AddressBook<V> {
    fn default() -> Self {
        Self {
            entries: BTreeMap::new(),
            oldest_first: VecDeque::new(),
            storage: None,
            lease: None,
        }
    }
}

impl<V: FromStr + ToString + PartialEq> AddressBook<V> {
    /// Reads a book, which then writes its changes to the same place.
    pub(super) fn load(AddressFile { file, budget, owner }: &AddressFile, section: Section) -> Self {
        let read = |record: usize| -> Option<(Ipv4Addr, V)> {
            let mut bytes = [0_u8; RECORD_BYTES];
            file.read_exact_at(&mut bytes, section.offset(record)).ok()?;
            let [a, b, c, d, length, text @ ..] = bytes;
            let text = str::from_utf8(&text[..usize::from(length)])
                .ok()
                .filter(|text| !text.is_empty())?;
            Some((Ipv4Addr::new(a, b, c, d), text.parse().ok()?))
        };
        let mut book = Self {
            lease: Some(budget.empty_lease(owner)),
            ..Self::default()
        };
        for (at, value) in (0..MAX_ENTRIES).map_while(read) {
            if !book.try_grow() {
                let (start, end) = (section.offset(book.entries.len()), section.offset(MAX_ENTRIES));
                let hole = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
                if let Err(error) = fallocate(file, hole, start, end - start) {
                    tracing::warn!(%error, "could not free the addresses that exceed the share of a task's stack");
                }
                break;
            }
            book.insert(at, value);
        }
        book.storage = Some((file.clone(), section));
        book
    }

    pub(super) fn get(&self, at: Ipv4Addr) -> Option<&V> {
        self.entries.get(&at).map(|(_, value)| value)
    }

    /// Sets the value of an address, and makes it the last to be evicted.
    pub(super) fn insert(&mut self, at: Ipv4Addr, value: V) {
        let is_unchanged = self.get(at) == Some(&value);
        let replaced = match self.oldest_first.iter().rposition(|other| *other == at) {
            Some(position) => self.oldest_first.remove(position),
            None if self.try_grow() => None,
            None => self.oldest_first.pop_front(),
        };
        let replaced = replaced.and_then(|replaced| self.entries.remove(&replaced));
        let record = replaced.map_or(self.entries.len(), |(record, _)| record);
        if !is_unchanged {
            self.write(record, at, &value.to_string());
        }
        self.entries.insert(at, (record, value));
        self.oldest_first.push_back(at);
    }

    /// Reserves room for one more entry, and returns whether there is any.
    fn try_grow(&mut self) -> bool {
        let charged = (self.entries.len() + 1).saturating_sub(GUARANTEED_ENTRIES);
        self.entries.len() < MAX_ENTRIES && self.lease.as_mut().is_none_or(|lease| lease.try_grow_to(charged))
    }

    fn write(&self, record: usize, at: Ipv4Addr, text: &str) {
        let (Some((file, section)), Ok(length)) = (&self.storage, u8::try_from(text.len())) else {
            return;
        };
        let mut bytes = [&at.octets()[..], &[length][..], text.as_bytes()].concat();
        bytes.resize(RECORD_BYTES, 0);
        if let Err(error) = file.write_all_at(&bytes, section.offset(record)) {
            tracing::warn!(%error, "could not record an address that a task has resolved; the next proxy will not know it");
        }
    }
}

impl AddressBook<String> {
    /// Returns the addresses that stand for a name.
    pub(super) fn addresses_of(&self, name: &str) -> impl Iterator<Item = Ipv4Addr> {
        let matching = self.entries.iter().filter(move |(_, (_, known))| known == name);
        matching.map(|(at, _)| *at)
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub(in crate::outbound) fn empty_file() -> AddressFile {
        AddressFile {
            file: Arc::new(tempfile::tempfile().expect("a file")),
            budget: SharedBudget::new(crate::budget::RESOLVED_ADDRESSES),
            owner: "shop".into(),
        }
    }

    #[test]
    fn stack_with_many_tasks_stays_within_its_share_of_entries() {
        let budget = SharedBudget::new(1_000);
        let filled = |owner: &str| {
            let file = AddressFile {
                budget: budget.clone(),
                owner: owner.into(),
                ..empty_file()
            };
            let mut book = AddressBook::load(&file, Section::ReplicaClients);
            (0..100).for_each(|bits| book.insert(Ipv4Addr::from_bits(bits), true));
            assert!(book.get(Ipv4Addr::from_bits(99)).is_some());
            book
        };
        let greedy = Vec::from_iter((0..20).map(|_| filled("greedy")));
        let charged: usize = greedy
            .iter()
            .map(|book| book.entries.len() - GUARANTEED_ENTRIES)
            .sum();
        assert!(charged < 400, "{charged}");
        assert_eq!(filled("other").entries.len(), 100);
    }

    #[test]
    fn next_proxy_loads_the_same_entries_also_after_evictions() {
        let file = empty_file();
        let load = |section| AddressBook::<String>::load(&file, section);
        load(Section::SingleReplicas).insert(Ipv4Addr::BROADCAST, "other".into());
        let mut addresses = (0_u32..).map(Ipv4Addr::from_bits);
        for (added, expected) in [(0, 0), (3, 3), (MAX_ENTRIES, MAX_ENTRIES), (5, MAX_ENTRIES)] {
            let mut book = load(Section::ExternalHosts);
            for at in addresses.by_ref().take(added) {
                book.insert(at, "x".repeat(253));
                book.insert(at, format!("{at}.example.com"));
            }
            assert_eq!(
                (book.entries.len(), book.oldest_first.len()),
                (expected, expected)
            );
            assert!(load(Section::ExternalHosts).entries == book.entries);
        }
        assert_eq!(load(Section::SingleReplicas).addresses_of("other").count(), 1);
    }
}
