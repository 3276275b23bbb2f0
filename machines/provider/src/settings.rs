//! Parses the settings of a group, and checks them against the limits of the provider's host.

use std::collections::BTreeMap;

use bulkhead_compose::value::quantity;

use crate::error::excerpt;
use crate::{MachineLimits, ProviderError};

/// The settings of a group, such as `memory`. Each driver defines its own.
pub type GroupSettings = BTreeMap<String, String>;

const MIN_MEMORY_BYTES: u64 = 64 << 20;
const MIN_DISK_BYTES: u64 = 64 << 20;
/// Docker's minimum, in thousandths of a CPU.
const MIN_MILLICPUS: u64 = 10;

/// The resources that a group asks for. The driver chooses the defaults.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(crate) struct MachineResources {
    pub(crate) memory_bytes: Option<u64>,
    pub(crate) millicpus: Option<u64>,
    pub(crate) disk_bytes: Option<u64>,
}

impl MachineResources {
    /// Parses `settings`, which may contain only the keys in `known`, and reports all errors.
    pub(crate) fn parse(
        settings: &GroupSettings,
        known: &[&str],
        limits: &MachineLimits,
    ) -> Result<Self, ProviderError> {
        let mut resources = Self::default();
        let mut problems = Vec::new();
        for (key, text) in settings {
            let (field, value, minimum, maximum) = match known.iter().copied().find(|known| known == key) {
                Some("memory") => {
                    let field = &mut resources.memory_bytes;
                    (field, quantity::size(text), MIN_MEMORY_BYTES, limits.memory_bytes)
                }
                Some("cpus") => {
                    let field = &mut resources.millicpus;
                    (field, quantity::cpus(text), MIN_MILLICPUS, limits.millicpus)
                }
                Some("disk") => {
                    let field = &mut resources.disk_bytes;
                    (field, quantity::size(text), MIN_DISK_BYTES, limits.disk_bytes)
                }
                _ => {
                    let known = known.join(", ");
                    problems.push(format!(
                        "unknown setting '{}': expected one of {known}",
                        excerpt(key)
                    ));
                    continue;
                }
            };
            let text = excerpt(text);
            match value {
                Err(error) => problems.push(format!("setting {key}: {}", excerpt(&error.to_string()))),
                Ok(value) if value < minimum => {
                    problems.push(format!("setting {key}: {text} is too small for a machine"));
                }
                Ok(value) if value > maximum => {
                    problems.push(format!(
                        "setting {key}: {text} is more than the provider's max_{key}"
                    ));
                }
                Ok(value) => *field = Some(value),
            }
        }
        if problems.is_empty() {
            Ok(resources)
        } else {
            Err(ProviderError::InvalidSettings(problems))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(settings: &[(&str, &str)]) -> Result<MachineResources, ProviderError> {
        let settings = settings
            .iter()
            .map(|&(key, value)| (key.into(), value.into()))
            .collect();
        MachineResources::parse(&settings, &["memory", "cpus"], &MachineLimits::default())
    }

    #[test]
    fn valid_settings_become_numbers() {
        let resources = parse(&[("memory", "512M"), ("cpus", "1.5")]).expect("valid");
        assert_eq!(
            (resources.memory_bytes, resources.millicpus),
            (Some(512 << 20), Some(1500))
        );
    }

    #[test]
    fn setting_with_an_injected_option_or_beyond_a_limit_is_rejected() {
        for setting in [
            ("memory", "512M,maxmem=1T"),
            ("memory", "1T"),
            ("memory", "0"),
            ("cpus", "1 --privileged"),
            ("cpus", "1000"),
            ("cpus", "0"),
            ("disk", "1G"),
            ("privileged", "true"),
        ] {
            assert!(parse(&[setting]).is_err(), "{setting:?}");
        }
    }

    #[test]
    fn all_invalid_settings_are_reported() {
        let error = parse(&[("memory", "1T"), ("cpu", "1")]).expect_err("invalid");
        assert_eq!(
            error.to_string(),
            "unknown setting 'cpu': expected one of memory, cpus; setting memory: 1T is more than the provider's max_memory"
        );
    }
}
