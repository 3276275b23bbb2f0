//! Decides which of a service's configs the client can sign without a person's review.

use bulkhead_proto::wire::{Config, ConfigReference, ServiceSpec};
use bulkhead_proto::{Digest, template};
use bulkhead_trust::ServiceDefinition;

use crate::error::{ClientError, Code};
use crate::trust::uploads::{UploadName, UploadRecord, config_kind_digest};

/// A config as a manager has returned it.
#[derive(Debug)]
pub(super) struct ReportedConfig {
    /// The name in the review.
    pub(super) name: String,
    pub(super) digest: Digest,
    is_template: bool,
    /// Whether the template flag changes the file that a task gets.
    has_placeholder: bool,
}

/// What the signed definition of a service can confirm about a reported config.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DefinitionVouchesFor {
    ValueAndKind,
    /// The user has added the config to get its current value. A manager could answer with the one that it replaces.
    KindOnly,
}

impl ReportedConfig {
    /// Describes the response `config` to a request for the config `requested`.
    pub(super) fn new(requested: &str, config: &Config) -> Self {
        Self {
            // The name may decide where the file is mounted, so a config with another name is never a known one.
            name: match config.name == requested {
                true => config.name.clone(),
                false => format!("{requested} with the name {}", config.name),
            },
            digest: Digest::of(&config.value),
            is_template: config.template,
            has_placeholder: std::str::from_utf8(&config.value).is_ok_and(template::has_placeholder),
        }
    }

    /// Returns whether this machine's uploads or the service's `signed` definition confirm the value and the template flag.
    pub(super) fn is_verified(
        &self,
        uploads: &UploadRecord,
        signed: Option<&ServiceDefinition>,
        vouches_for: DefinitionVouchesFor,
    ) -> bool {
        let signed_values = Vec::from_iter(
            signed
                .into_iter()
                .flat_map(|signed| signed.spec().configs.iter().zip(&signed.content().configs))
                .filter(|(config, _)| config.name == self.name && config.template == self.is_template)
                .map(|(_, digest)| *digest),
        );
        if vouches_for == DefinitionVouchesFor::ValueAndKind && signed_values.contains(&self.digest) {
            return true;
        }
        let has_known_kind = match uploads.digest_of(UploadName::ConfigKind(&self.name)) {
            Some(created) => created == config_kind_digest(self.is_template),
            None => !signed_values.is_empty(),
        };
        uploads.contains(UploadName::Config(&self.name), self.digest)
            && (has_known_kind || !self.has_placeholder)
    }
}

/// Fails if a config of `current` has no ID. Only a missing ID tells a config that the user adds from one that is kept.
pub(super) fn check_ids(current: &ServiceSpec) -> Result<(), ClientError> {
    let has_no_id = |config: &&ConfigReference| config.config_id.is_empty();
    let Some(config) = current.configs.iter().find(has_no_id) else {
        return Ok(());
    };
    Err(ClientError::new(
        Code::UnexpectedResponse,
        format!("service {}", current.name),
        format!("a manager returned its config {} without an ID", config.name),
        "run the command again; if this error remains, that manager may be compromised",
    ))
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::ClusterId;
    use bulkhead_trust::ContentDigests;

    use super::DefinitionVouchesFor::{KindOnly, ValueAndKind};
    use super::*;

    const OLD: &str = "old {{.Task.Slot}}";
    const NEW: &str = "new {{.Task.Slot}}";
    const PLAIN: &str = "new {{ .Labels.name }}";

    fn reported(value: &str, template: bool) -> ReportedConfig {
        let config = Config {
            name: "site".into(),
            value: value.as_bytes().to_vec(),
            template,
            ..Config::default()
        };
        ReportedConfig::new("site", &config)
    }

    /// Returns a definition with the template `site`, whose value is [`OLD`].
    fn signed() -> ServiceDefinition {
        let spec = ServiceSpec {
            configs: vec![ConfigReference {
                name: "site".into(),
                template: true,
                ..ConfigReference::default()
            }],
            ..ServiceSpec::default()
        };
        let content = ContentDigests {
            files: None,
            configs: vec![Digest::of(OLD.as_bytes())],
        };
        ServiceDefinition::new(&spec, content, [7; 16])
    }

    #[test]
    fn manager_cannot_choose_whether_a_signed_config_is_a_template() {
        let directory = tempfile::tempdir().expect("a directory");
        let uploads = UploadRecord::of_cluster(directory.path(), ClusterId::from_bytes([1; 16]));
        let signed = signed();
        let accepted = |value: &str, signed: Option<&ServiceDefinition>| {
            [false, true].map(|flag| reported(value, flag).is_verified(&uploads, signed, ValueAndKind))
        };
        assert_eq!(accepted(OLD, Some(&signed)), [false, true]);

        uploads.store(UploadName::Config("site"), Digest::of(PLAIN.as_bytes()));
        assert_eq!(accepted(PLAIN, None), [true, true], "the flag has no effect");

        uploads.store(UploadName::Config("site"), Digest::of(NEW.as_bytes()));
        assert_eq!(accepted(NEW, None), [false, false]);
        assert_eq!(accepted(NEW, Some(&signed)), [false, true]);

        uploads.store(UploadName::ConfigKind("site"), config_kind_digest(false));
        assert_eq!(accepted(NEW, Some(&signed)), [true, false]);
    }

    #[test]
    fn config_that_an_update_adds_does_not_keep_the_signed_value() {
        let directory = tempfile::tempdir().expect("a directory");
        let uploads = UploadRecord::of_cluster(directory.path(), ClusterId::from_bytes([1; 16]));
        uploads.store(UploadName::Config("site"), Digest::of(NEW.as_bytes()));
        let signed = signed();
        let accepted =
            [OLD, NEW].map(|value| reported(value, true).is_verified(&uploads, Some(&signed), KindOnly));
        assert_eq!(accepted, [false, true]);

        let mut current = signed.spec().clone();
        assert!(check_ids(&current).is_err());
        current.configs[0].config_id = vec![1; 16];
        assert!(check_ids(&current).is_ok());
    }
}
