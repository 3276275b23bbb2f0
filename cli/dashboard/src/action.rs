//! The changes that a user can make in the dashboard.

use bulkhead_proto::{Code, limits};

use crate::problem::Problem;
use crate::route::{ActionKind, Parameters};

/// A change to the cluster that the user has confirmed. Each object is given by the text form of its ID.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// `service scale`.
    Scale { service: String, replicas: u32 },
    /// `service restart`.
    Restart { service: String },
    /// `service rollback --to`.
    RollBack { service: String, to: u64 },
    /// `node drain`.
    Drain { node: String },
    /// `node activate`.
    Activate { node: String },
    /// `node approve`.
    Approve { node: String },
    /// `node reject`.
    Reject { node: String },
}

impl Action {
    /// Builds an action from the form of its confirmation page.
    pub(crate) fn parse(kind: ActionKind, target: &str, form: &Parameters) -> Result<Self, Problem> {
        let invalid =
            |message: &str| Problem::new(Code::BadField, message, "correct the value and try again");
        let target = target.to_owned();
        Ok(match kind {
            ActionKind::Scale => {
                let replicas = form.get("replicas").parse().ok();
                let replicas = replicas.filter(|replicas| *replicas <= limits::MAX_REPLICAS);
                let message = format!("replicas must be a number from 0 to {}", limits::MAX_REPLICAS);
                Self::Scale {
                    service: target,
                    replicas: replicas.ok_or_else(|| invalid(&message))?,
                }
            }
            ActionKind::Restart => Self::Restart { service: target },
            ActionKind::RollBack => Self::RollBack {
                service: target,
                to: form
                    .get("to")
                    .parse()
                    .map_err(|_| invalid("the version must be a number"))?,
            },
            ActionKind::Drain => Self::Drain { node: target },
            ActionKind::Activate => Self::Activate { node: target },
            ActionKind::Approve => Self::Approve { node: target },
            ActionKind::Reject => Self::Reject { node: target },
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scale_needs_a_number_of_replicas_within_the_limit() {
        let parse = |form: &str| Action::parse(ActionKind::Scale, "id", &Parameters::parse(form.as_bytes()));
        let service = "id".to_owned();
        assert_eq!(parse("replicas=0"), Ok(Action::Scale { service, replicas: 0 }));
        for form in ["", "replicas=", "replicas=-1", "replicas=two", "replicas=100001"] {
            assert_eq!(
                parse(form).map_err(|problem| problem.code),
                Err(Code::BadField),
                "{form}"
            );
        }
    }
}
