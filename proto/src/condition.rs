//! Reads a condition, which may come from a manager of a later release.

use crate::object::kind_info;
use crate::wire::{Condition, Severity};

impl Condition {
    /// Returns the severity. One that this release does not know counts as a warning, so that it is not overlooked.
    pub fn urgency(&self) -> Severity {
        match self.severity() {
            Severity::Unspecified => Severity::Warning,
            known => known,
        }
    }

    /// Returns whether the condition needs action.
    pub fn is_problem(&self) -> bool {
        self.urgency() >= Severity::Warning
    }

    /// Returns the number of objects that the entry stands for.
    pub fn objects(&self) -> u32 {
        self.omitted.max(1)
    }

    /// Returns the name of the object's kind, such as `service`.
    pub fn kind_name(&self) -> &'static str {
        kind_info(self.kind()).map_or("unknown", |info| info.noun)
    }
}
