//! The highest ulimits that a worker can give to its tasks.
//!
//! A worker lists them in `NodeDescription.features`, which every release stores and shows. It omits the unlimited ones.

use std::fmt;

use crate::wire::{Feature, NodeDescription, Ulimit};

const FEATURE_PREFIX: &str = "max-ulimit-";

/// A requested ulimit that is above a node's maximum.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct ExceededUlimit {
    /// The name, such as `nofile`.
    pub name: String,
    /// The requested hard limit. `u64::MAX` means unlimited.
    pub requested: u64,
    /// The node's maximum.
    pub max: u64,
}

impl fmt::Display for ExceededUlimit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (name, max) = (&self.name, self.max);
        match self.requested {
            u64::MAX => write!(f, "ulimit {name}: unlimited requested, at most {max} allowed"),
            requested => write!(f, "ulimit {name}: {requested} requested, at most {max} allowed"),
        }
    }
}

impl Feature {
    /// Returns the entry with which a worker reports its maximum for the ulimit `name`.
    pub fn max_ulimit(name: &str, max: u64) -> Self {
        Self {
            name: format!("{FEATURE_PREFIX}{name}"),
            state: max.to_string(),
        }
    }
}

impl NodeDescription {
    /// Returns the `ulimits` that the node cannot grant. Of two entries with one name, the later one applies.
    pub fn exceeded_ulimits<'a>(
        &'a self,
        ulimits: &'a [Ulimit],
    ) -> impl Iterator<Item = ExceededUlimit> + 'a {
        self.features.iter().filter_map(move |feature| {
            let name = feature.name.strip_prefix(FEATURE_PREFIX)?;
            let requested = ulimits.iter().rfind(|ulimit| ulimit.name == name)?.hard;
            let max: u64 = feature.state.parse().ok()?;
            (requested > max).then(|| ExceededUlimit {
                name: name.to_owned(),
                requested,
                max,
            })
        })
    }
}
