//! Keeps a service's history out of the transactions that replace it. The proposer omits each spec that the stored
//! service already has, and the state machine puts it back.

use crate::wire::{Service, ServiceSpec};

impl Service {
    /// Replaces each spec that `stored` has with a reference to it. The transaction must require that `stored` is unchanged.
    pub fn omit_stored_specs(&mut self, stored: &Self) {
        let omit = |spec: &mut ServiceSpec| {
            let mut known = (1..).zip(stored.retained_specs());
            let Some((position, _)) = known.find(|(_, known)| **known == *spec) else {
                return 0;
            };
            *spec = ServiceSpec::default();
            position
        };
        let positions: Vec<u32> = self.retained_specs_mut().map(omit).collect();
        self.stored_specs = positions;
    }

    /// Reverses [`Self::omit_stored_specs`]. Returns `None` if `stored` lacks one of the specs.
    pub fn restore_stored_specs(&mut self, stored: &Self) -> Option<()> {
        let positions = std::mem::take(&mut self.stored_specs);
        for (spec, position) in self.retained_specs_mut().zip(positions) {
            if let Some(index) = position.checked_sub(1) {
                spec.clone_from(stored.retained_specs().nth(index as usize)?);
            }
        }
        Some(())
    }

    fn retained_specs_mut(&mut self) -> impl Iterator<Item = &mut ServiceSpec> {
        let of_versions = self.versions.iter_mut().flat_map(|version| &mut version.spec);
        let revisions = self.revisions.iter_mut();
        of_versions.chain(revisions.flat_map(|part| part.spec.iter_mut().chain(&mut part.previous)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::{ServiceVersion, StackRevision};

    /// Returns a service whose specs have these replica counts.
    fn service(versions: &[u32], deployed: u32, previous: u32) -> Service {
        let spec = |replicas| {
            Some(ServiceSpec {
                replicas,
                ..Default::default()
            })
        };
        let version = |replicas: &u32| ServiceVersion {
            spec: spec(*replicas),
            ..Default::default()
        };
        Service {
            versions: versions.iter().map(version).collect(),
            revisions: vec![StackRevision {
                spec: spec(deployed),
                previous: spec(previous),
                ..Default::default()
            }],
            ..Default::default()
        }
    }

    #[test]
    fn only_new_specs_are_sent_and_the_others_are_restored() {
        let (stored, new) = (service(&[1, 2], 3, 4), service(&[2, 5], 4, 2));
        let mut sent = new.clone();
        sent.omit_stored_specs(&stored);
        let replicas = Vec::from_iter(sent.retained_specs().map(|spec| spec.replicas));
        assert_eq!(replicas, [0, 5, 0, 0]);
        assert_eq!(sent.clone().restore_stored_specs(&Service::default()), None);
        assert_eq!(sent.restore_stored_specs(&stored), Some(()));
        assert_eq!(sent, new);
    }
}
