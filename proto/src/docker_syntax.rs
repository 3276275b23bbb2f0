//! Converts values of a service spec to the syntax that Docker's API and Compose files share.

use crate::wire::{HealthCheck, Ulimit};

impl HealthCheck {
    /// Returns the health check as Docker's `test` list, such as `["CMD", "/ok"]`. The list is empty for HTTP
    /// and TCP checks, which Docker does not support.
    pub fn docker_test(&self) -> Vec<String> {
        match (self.none, &self.command[..]) {
            (true, _) => vec!["NONE".to_owned()],
            (false, []) => Vec::new(),
            (false, command) => [&["CMD".to_owned()], command].concat(),
        }
    }
}

impl Ulimit {
    /// Converts a soft or hard limit to Docker's syntax, in which -1 means unlimited.
    pub fn docker_value(limit: u64) -> i64 {
        i64::try_from(limit).unwrap_or(-1)
    }
}
