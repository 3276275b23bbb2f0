//! The rules for a [`ServiceFault`], which scenario files, managers and workers share.

use std::ops::RangeInclusive;

use crate::limits::MAX_NAME_CHARS;
use crate::wire::{FaultKind, ServiceFault};

/// The range of a fault's duration. Its end limits how long a fault outlives the client that has injected it.
const DURATION_MS: RangeInclusive<u64> = 100..=600_000;
const DELAY_MS: RangeInclusive<u64> = 1..=60_000;
/// Maximum number of concurrent traffic faults on a node.
pub const MAX_TRAFFIC_FAULTS: usize = 64;

impl FaultKind {
    /// Returns whether the fault affects tasks.
    pub const fn affects_tasks(self) -> bool {
        match self {
            Self::Kill | Self::Pause | Self::FillVolumes => true,
            Self::Delay | Self::Reset | Self::Cut | Self::EndAll | Self::Unspecified => false,
        }
    }

    /// Returns whether the fault affects the traffic from one service to another.
    pub const fn affects_traffic(self) -> bool {
        match self {
            Self::Delay | Self::Reset | Self::Cut => true,
            Self::Kill | Self::Pause | Self::FillVolumes | Self::EndAll | Self::Unspecified => false,
        }
    }

    /// Returns whether the fault lasts for a duration.
    pub const fn lasts(self) -> bool {
        match self {
            Self::Pause | Self::FillVolumes | Self::Delay | Self::Reset | Self::Cut => true,
            Self::Kill | Self::EndAll | Self::Unspecified => false,
        }
    }
}

impl ServiceFault {
    /// Checks that the fault has exactly the fields of its kind, within their limits.
    ///
    /// # Errors
    /// Returns the first problem.
    pub fn validate(&self) -> Result<(), &'static str> {
        let kind = self.kind();
        let (has_service, has_destination) = (!self.service.is_empty(), !self.destination.is_empty());
        let (is_end, is_delay) = (kind == FaultKind::EndAll, kind == FaultKind::Delay);
        let rules = [
            (kind == FaultKind::Unspecified, "has an unknown kind"),
            (!is_end && !has_service, "requires a service"),
            (is_end && has_service, "takes no service"),
            (
                self.service.len().max(self.destination.len()) > MAX_NAME_CHARS,
                "names a service whose name is too long",
            ),
            (
                kind.affects_traffic() && !has_destination,
                "requires a destination",
            ),
            (!kind.affects_traffic() && has_destination, "takes no destination"),
            (
                kind.lasts() && !DURATION_MS.contains(&self.duration_ms),
                "must last from 100ms to 10m",
            ),
            (!kind.lasts() && self.duration_ms > 0, "takes no duration"),
            (
                is_delay && !DELAY_MS.contains(&self.delay_ms),
                "requires a delay from 1ms to 1m",
            ),
            (!is_delay && self.delay_ms > 0, "takes no delay"),
            (
                !kind.affects_tasks() && self.replicas > 0,
                "takes no number of replicas",
            ),
        ];
        let broken = rules.into_iter().find(|(is_broken, _)| *is_broken);
        broken.map_or(Ok(()), |(_, problem)| Err(problem))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fault_must_end_and_have_only_the_fields_of_its_kind() {
        let long = "a".repeat(MAX_NAME_CHARS + 1);
        for (kind, service, destination, duration_ms, delay_ms, is_valid) in [
            (FaultKind::Kill, "web", "", 0, 0, true),
            (FaultKind::Kill, "", "", 0, 0, false),
            (FaultKind::Pause, "web", "", 600_000, 0, true),
            (FaultKind::Pause, "web", "", 600_001, 0, false),
            (FaultKind::Pause, "web", "", 0, 0, false),
            (FaultKind::Pause, "web", "db", 1_000, 0, false),
            (FaultKind::Cut, "web", "db", 1_000, 0, true),
            (FaultKind::Cut, "web", long.as_str(), 1_000, 0, false),
            (FaultKind::Cut, "web", "", 1_000, 0, false),
            (FaultKind::Cut, "web", "db", 1_000, 5, false),
            (FaultKind::Delay, "web", "db", 1_000, 5, true),
            (FaultKind::Delay, "web", "db", 1_000, 0, false),
            (FaultKind::EndAll, "", "", 0, 0, true),
            (FaultKind::Unspecified, "web", "", 0, 0, false),
        ] {
            let fault = ServiceFault {
                kind: kind.into(),
                service: service.into(),
                destination: destination.into(),
                duration_ms,
                delay_ms,
                replicas: 0,
                run_id: 1,
            };
            assert_eq!(fault.validate().is_ok(), is_valid, "{fault:?}");
        }
    }
}
