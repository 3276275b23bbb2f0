//! Keeps a definition that the key of one stack has signed away from the volumes of other stacks.

use super::{TrustDenial, TrustState};
use bulkhead_proto::mount::SLOT_PLACEHOLDER;
use bulkhead_trust::{
    AdmissionDenial, MetadataFreshness, ServiceDefinition, SignedContent, check_volume_access,
    is_foreign_volume,
};

impl TrustState {
    /// Checks that `definition` is signed, and that its signer may use the volumes `used`.
    pub(super) fn check_service(
        &mut self,
        definition: &ServiceDefinition,
        used: &[String],
        now_ms: i64,
    ) -> Result<(), TrustDenial> {
        // The volumes and the definition must be checked against the same metadata.
        self.retry_rejected_update(now_ms);
        let (spec, content) = (definition.spec(), SignedContent::of_definition(definition));
        let sources = spec.volumes.iter().map(|mount| &mount.source);
        let fixed =
            Vec::from_iter(sources.filter(|name| !name.is_empty() && !name.contains(SLOT_PLACEHOLDER)));
        let has_run_before = self.record.has_admitted(&content.path);
        let freshness = if has_run_before {
            MetadataFreshness::Any
        } else {
            MetadataFreshness::WithinGrace(now_ms)
        };
        // Without metadata, the last step denies the definition.
        if let (Some(repository), Some(_)) = (&mut self.repository, self.level) {
            let volumes = fixed.iter().copied().chain(used);
            for volume in volumes.filter(|volume| is_foreign_volume(&spec.stack, volume)) {
                let policy = repository.policy().map_err(AdmissionDenial::from)?;
                SignedContent::of_volume_access(&spec.stack, volume).check_not_revoked(&policy)?;
                // The definition was admitted with this volume, so neither a withheld role nor an upgrade blocks a restart.
                if has_run_before && fixed.contains(&volume) {
                    continue;
                }
                let names = (spec.stack.as_str(), volume.as_str());
                let checked = content
                    .check(repository, &self.offered, freshness)
                    .and_then(|signed| {
                        check_volume_access(repository, &self.offered, &signed, names, freshness)
                    });
                match (checked, &self.rejection) {
                    (Ok(()), _) => {}
                    (Err(denial @ AdmissionDenial::Revoked { .. }), _) | (Err(denial), None) => {
                        return Err(denial.into());
                    }
                    (Err(_), Some(rejection)) => return Err(TrustDenial::Rejected(rejection.clone())),
                }
            }
        }
        self.check(&content, now_ms)
    }
}
