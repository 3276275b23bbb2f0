//! Limits the share of the replicated state that the deployers of one stack can fill. Every manager keeps the whole state
//! in memory.

use std::collections::BTreeMap;

use bulkhead_proto::wire::change::Change as Step;
use bulkhead_proto::wire::{Change, Object};
use bulkhead_raft::state::State;
use prost::Message as _;

use crate::ownership::{OWNED_KINDS, owner_stack};

/// Maximum encoded size of all objects of a stack, except for its tasks.
pub(crate) const MAX_STACK_BYTES: usize = 64 << 20;
/// The number of bytes by which a stack may always grow, even at its size limit. This is needed because
/// marking a service or a volume for removal adds a few bytes to it.
const FREE_GROWTH_BYTES: usize = 256;

/// Returns a stack whose objects would exceed [`MAX_STACK_BYTES`] because of `changes`, if there is one.
/// `state` must be the unfiltered cluster state.
pub(crate) fn oversized_stack<'a>(state: &'a State, changes: &'a [Change]) -> Option<&'a str> {
    let owner = |object: &'a Object| owner_stack(state, object.object.as_ref()?);
    let mut growth: BTreeMap<&str, usize> = BTreeMap::new();
    for change in changes {
        if let Some(Step::Create(new) | Step::Replace(new)) = &change.change
            && let Some(stack) = owner(new)
        {
            let old = new.object.as_ref().and_then(|new| state.get(new.key()?));
            let old_bytes = old.map_or(0, |old| old.encoded_len());
            *growth.entry(stack).or_default() += new.encoded_len().saturating_sub(old_bytes);
        }
    }
    let stored_bytes = |stack: &str| -> usize {
        let objects = OWNED_KINDS
            .into_iter()
            .flat_map(|kind| state.list(kind))
            .map(|stored| &**stored);
        let owned = objects.filter(|&object| owner(object) == Some(stack));
        owned.map(|object| object.encoded_len()).sum()
    };
    let is_oversized = |&(stack, bytes): &(&str, usize)| {
        bytes > FREE_GROWTH_BYTES && stored_bytes(stack) + bytes > MAX_STACK_BYTES
    };
    growth.into_iter().find(is_oversized).map(|(stack, _)| stack)
}
