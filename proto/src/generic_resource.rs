//! Generic resources: things such as GPUs or licenses, which a node declares and tasks reserve.
//!
//! As in Docker, `gpu=2` stands for any two units of a kind, and `gpu=left` for one named unit. A named unit also counts
//! toward its kind, so a node with `gpu=left` and `gpu=right` can run a task that reserves `gpu=2`.

use std::collections::BTreeMap;

use crate::wire::GenericResource;

impl GenericResource {
    /// Returns the unit of `kind` that has the name `unit`.
    pub fn named(kind: &str, unit: &str) -> Self {
        Self {
            name: format!("{kind}={unit}"),
            amount: 1,
        }
    }

    /// Returns the kind and the name of a named unit, or `None` for a count.
    pub fn as_named(&self) -> Option<(&str, &str)> {
        self.name.split_once('=')
    }
}

/// Returns the amount of each kind and each named unit in `resources`, by [`GenericResource::name`].
pub fn amounts(resources: &[GenericResource]) -> BTreeMap<&str, u64> {
    let mut amounts = BTreeMap::<&str, u64>::new();
    for resource in resources {
        let kind = resource.as_named().map(|(kind, _)| kind);
        for name in kind.into_iter().chain([resource.name.as_str()]) {
            let amount = amounts.entry(name).or_default();
            *amount = amount.saturating_add(resource.amount);
        }
    }
    amounts
}
