//! Validates what decides where a service runs: its constraints, resources and priority.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use super::{FieldValidator, MAX_LIST_ENTRIES, MAX_PIDS, MEMORY_BYTES, PRIORITY_RANGE, is_word, quoted};
use crate::constraint::{NodeAttribute, PlacementConstraint};
use crate::limits;
use crate::wire::ServiceSpec;

const CPU_MILLIS: RangeInclusive<u64> = 1..=10_000_000;

impl FieldValidator {
    pub(super) fn check_constraints(&mut self, spec: &ServiceSpec) {
        for (field, constraint) in self.checked_entries("constraints", &spec.constraints, MAX_LIST_ENTRIES) {
            match PlacementConstraint::try_from(constraint) {
                Ok(parsed) if parsed.attribute == NodeAttribute::Hostname && !spec.secrets.is_empty() => {
                    let problem = "a node reports its own hostname, so a hostname constraint cannot place a service with secrets";
                    self.add(&field, problem, "use node.id or node.labels.<key>");
                }
                Ok(parsed) if parsed.attribute == NodeAttribute::Hostname && !spec.ingress.is_empty() => {
                    let problem = "a node reports its own hostname, so a hostname constraint cannot place the key of a site";
                    self.add(&field, problem, "use node.id or node.labels.<key>");
                }
                Ok(_) => {}
                Err(error) => self.add(&field, error.to_string(), "use KEY==VALUE or KEY!=VALUE"),
            }
        }
    }

    /// Checks reservations and limits.
    pub(super) fn check_resources(&mut self, spec: &ServiceSpec) {
        let reserved = spec.reservation.unwrap_or_default();
        let limit = spec.limit.unwrap_or_default();
        for (of, amounts) in [("reservation", reserved), ("limit", limit)] {
            if amounts.cpu_millis != 0 && !CPU_MILLIS.contains(&amounts.cpu_millis) {
                let problem = format!("{} millicores is out of range", amounts.cpu_millis);
                self.add(&format!("{of}.cpu"), problem, "use 0.001 to 10000 CPUs");
            }
            if amounts.memory_bytes != 0 && !MEMORY_BYTES.contains(&amounts.memory_bytes) {
                let problem = format!("{} bytes is out of range", amounts.memory_bytes);
                self.add(&format!("{of}.memory"), problem, "use 4 MiB to 256 TiB");
            }
        }
        if limit.pids > MAX_PIDS {
            let problem = format!("{} processes is out of range", limit.pids);
            self.add("limit.pids", problem, "use 1 to 100000");
        }
        if reserved.pids != 0 {
            self.add(
                "reservation.pids",
                "processes cannot be reserved",
                "set limit.pids",
            );
        }
        for (field, reserved, limit) in [
            ("limit.cpu", reserved.cpu_millis, limit.cpu_millis),
            ("limit.memory", reserved.memory_bytes, limit.memory_bytes),
        ] {
            if limit != 0 && reserved > limit {
                let problem = format!("the limit {limit} is below the reservation {reserved}");
                self.add(field, problem, "raise the limit or lower the reservation");
            }
        }
    }

    /// Checks generic resources, the priority, and whether replicas are packed or spread.
    pub(super) fn check_placement(&mut self, spec: &ServiceSpec) {
        let mut names = BTreeSet::new();
        for (field, resource) in self.checked_entries("resources", &spec.resources, MAX_LIST_ENTRIES) {
            let is_name = |name: &str| is_word(name, limits::MAX_NAME_CHARS);
            let is_valid = match resource.as_named() {
                Some((kind, unit)) => {
                    is_name(kind)
                        && is_name(unit)
                        && unit.starts_with(char::is_alphabetic)
                        && resource.amount == 1
                }
                None => is_name(&resource.name),
            };
            if !is_valid || !names.insert(&resource.name) {
                let name = quoted(&resource.name);
                let problem = format!("{name} is not a valid generic resource name, or is listed twice");
                let hint =
                    "use letters, digits, '.', '_' and '-', as declared on the nodes: gpu=1, or gpu=left";
                self.add(&field, problem, hint);
            }
            if resource.amount == 0 {
                self.add(
                    &field,
                    "the count is 0",
                    "request at least 1, or remove the resource",
                );
            }
        }
        if !PRIORITY_RANGE.contains(&spec.priority) {
            let problem = format!("{} is out of range", spec.priority);
            self.add("priority", problem, "use -1000 to 1000");
        }
        if spec.pack && !spec.spread.is_empty() {
            let problem = "replicas cannot be both packed and spread";
            self.add("spread", problem, "choose one of them");
        }
    }
}
