//! The `pull_policy` of a service (Compose specification, "pull_policy").

use std::time::Duration;

use super::quantity;

const DAY: Duration = Duration::from_secs(86_400);

/// The condition under which a deployment pulls an image from its registry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum PullPolicy {
    /// Pull at every deployment.
    Always,
    /// Pull the image if the last pull was at least this long ago.
    Every(Duration),
    /// Pull only if the cluster does not have the image.
    Missing,
    /// Never pull. The cluster must have the image.
    Never,
    /// Never pull the image, because the deployment builds it.
    Build,
}

impl PullPolicy {
    /// The valid values of `pull_policy`, for error messages.
    pub const EXPECTED: &str = "always, missing, never, build, daily, weekly or every_DURATION";

    /// Parses a `pull_policy` value of a Compose file.
    pub fn parse(text: &str) -> Option<Self> {
        Some(match text {
            "always" | "refresh" => Self::Always,
            "missing" | "if_not_present" => Self::Missing,
            "never" => Self::Never,
            "build" => Self::Build,
            "daily" => Self::Every(DAY),
            "weekly" => Self::Every(DAY * 7),
            _ => Self::Every(quantity::duration(text.strip_prefix("every_")?).ok()?),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pull_policy_accepts_the_values_of_compose() {
        for (text, expected) in [
            ("if_not_present", Some(PullPolicy::Missing)),
            ("weekly", Some(PullPolicy::Every(DAY * 7))),
            ("every_12h", Some(PullPolicy::Every(DAY / 2))),
            ("every_1w2d", Some(PullPolicy::Every(DAY * 9))),
            ("every_", None),
            ("sometimes", None),
        ] {
            assert_eq!(PullPolicy::parse(text), expected, "{text}");
        }
    }
}
