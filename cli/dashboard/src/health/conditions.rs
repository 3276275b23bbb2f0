//! The conditions that a manager has reported. Nothing in the dashboard depends on a condition's code.

use std::collections::HashMap;

use bulkhead_proto::wire::{ClusterHealth, Condition, Kind, Severity};

use crate::ui::{Tone, count};

/// A manager's report on the cluster's health, indexed by object.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Conditions {
    /// `None` if the manager's release does not report it.
    health: Option<ClusterHealth>,
    /// The positions of each object's conditions in `health`.
    by_object: HashMap<(Kind, String), Vec<usize>>,
}

impl Conditions {
    pub(crate) fn new(health: Option<ClusterHealth>) -> Self {
        // The index changes with each commit, and would make every report differ from the previous one.
        let health = health.map(|health| ClusterHealth { index: 0, ..health });
        let mut by_object: HashMap<(Kind, String), Vec<usize>> = HashMap::new();
        for (position, condition) in health.iter().flat_map(|health| &health.conditions).enumerate() {
            by_object
                .entry((condition.kind(), condition.name.clone()))
                .or_default()
                .push(position);
        }
        Self { health, by_object }
    }

    /// Returns all conditions, the most urgent first.
    pub(crate) fn all(&self) -> &[Condition] {
        self.health.as_ref().map_or(&[], |health| &health.conditions)
    }

    /// Returns the conditions of one object, the most urgent first.
    pub(crate) fn of<'a>(&'a self, kind: Kind, name: &str) -> impl Iterator<Item = &'a Condition> + use<'a> {
        let positions = self.by_object.get(&(kind, name.to_owned())).into_iter().flatten();
        positions.map(|position| &self.all()[*position])
    }

    pub(crate) fn are_known(&self) -> bool {
        self.health.is_some()
    }

    /// Returns the answer to "is everything fine?", with its tone.
    pub(crate) fn verdict(&self) -> (Tone, String) {
        let Some(health) = &self.health else {
            return (
                Tone::Neutral,
                "The health is unknown, because the manager does not report it.".into(),
            );
        };
        let problems = || {
            health
                .conditions
                .iter()
                .filter(|condition| condition.is_problem())
        };
        let sentence = match problems().map(Condition::objects).sum::<u32>() {
            _ if health.stale => {
                "The managers have lost the quorum. Tasks keep running, but nothing can be changed.".into()
            }
            0 if health.partial => "Everything that you may read is healthy.".into(),
            0 => "The cluster is healthy.".into(),
            1 => "1 problem needs attention.".into(),
            amount => format!("{} need attention.", count(amount, "problem")),
        };
        (problems().map(tone_of).max().unwrap_or(Tone::Good), sentence)
    }
}

/// Returns the tone for a condition's severity.
pub(crate) fn tone_of(condition: &Condition) -> Tone {
    match condition.urgency() {
        Severity::Advice => Tone::Neutral,
        Severity::Notice => Tone::Active,
        Severity::Warning | Severity::Unspecified => Tone::Warning,
        Severity::Critical => Tone::Bad,
    }
}

#[cfg(test)]
mod tests {
    use Severity::{Advice, Critical, Notice, Warning};

    use super::super::fixtures::{condition, conditions};
    use super::*;

    #[test]
    fn only_problems_make_the_cluster_unhealthy() {
        for (severities, expected) in [
            (&[Notice, Advice][..], (Tone::Good, "The cluster is healthy.")),
            (&[Warning, Advice], (Tone::Warning, "1 problem needs attention.")),
            (&[Critical, Warning], (Tone::Bad, "2 problems need attention.")),
        ] {
            let (tone, sentence) =
                conditions(severities.iter().map(|severity| condition("web", *severity))).verdict();
            assert_eq!((tone, &*sentence), expected);
        }
    }

    #[test]
    fn cluster_is_not_called_healthy_without_a_report_or_a_quorum() {
        assert!(Conditions::new(None).verdict().1.contains("unknown"));
        let stale = ClusterHealth {
            stale: true,
            ..Default::default()
        };
        assert!(
            Conditions::new(Some(stale))
                .verdict()
                .1
                .contains("lost the quorum")
        );
    }
}
