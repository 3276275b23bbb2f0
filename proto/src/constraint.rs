//! Placement constraints: `node.labels.zone==eu`, `node.role!=manager`, `node.labels.zone in eu,us`, `node.labels.ssd exists`,
//! `node.labels.cores>=8`.
//!
//! Keys are case-sensitive. Ids and label values compare exactly; host names and roles ignore ASCII case, as
//! DNS (RFC 4343) and our CLI do. `!=` also matches if the label is missing.
//!
//! A node reports its own host name and architecture. For a service with secrets, a constraint on `node.hostname` or
//! `node.platform.arch` therefore matches no node, with any operator. Otherwise a worker could obtain a secret by lying.

use std::fmt;
use std::str::FromStr;

use crate::{limits, platform, wire};

/// The node attribute that a constraint tests.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NodeAttribute {
    /// The node's id, written `node.id` in a constraint.
    Id,
    /// `node.hostname` or `node.name`: matches the node's name in the cluster and its self-reported host
    /// name.
    Hostname,
    /// The node's role, written `node.role` in a constraint.
    Role,
    /// `node.platform.arch`: the self-reported CPU architecture, as `amd64` or `x86_64`, `arm64` or `aarch64`.
    Architecture,
    /// `node.platform.os`, which is `linux` for every node.
    OperatingSystem,
    /// `node.labels.<key>`: set only by join tokens and operators.
    Label(String),
}

/// A constraint's comparison operator.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ConstraintOperator {
    /// `==`: the node's attribute equals the value.
    Equal,
    /// `!=`: the node's attribute differs from the value.
    NotEqual,
    /// `in`: the node's attribute equals one of several comma-separated values.
    In,
    /// `exists`: the node has the label. This operator applies only to labels.
    Exists,
    /// `>=`: the node's attribute is a number that is at least the value.
    AtLeast,
    /// `<=`: the node's attribute is a number that is at most the value.
    AtMost,
}

impl ConstraintOperator {
    const ALL: [ConstraintOperator; 6] = [
        ConstraintOperator::Equal,
        ConstraintOperator::NotEqual,
        ConstraintOperator::AtLeast,
        ConstraintOperator::AtMost,
        ConstraintOperator::In,
        ConstraintOperator::Exists,
    ];

    /// Returns the comparison operator's text and its protobuf encoding. Older Bulkhead versions read an
    /// unknown operator as `==`. That fallback is safe, because it never places a task on a node that the
    /// constraint excludes.
    fn encoding(self) -> (&'static str, wire::Relation, bool) {
        match self {
            ConstraintOperator::Equal => ("==", wire::Relation::Unspecified, true),
            ConstraintOperator::NotEqual => ("!=", wire::Relation::Unspecified, false),
            ConstraintOperator::AtLeast => (">=", wire::Relation::AtLeast, true),
            ConstraintOperator::AtMost => ("<=", wire::Relation::AtMost, true),
            ConstraintOperator::In => (" in ", wire::Relation::In, true),
            ConstraintOperator::Exists => (" exists", wire::Relation::Exists, true),
        }
    }
}

/// A placement constraint: one condition that a node must meet to run a task.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PlacementConstraint {
    /// The node attribute to test.
    pub attribute: NodeAttribute,
    /// The comparison operator, such as `==`.
    pub relation: ConstraintOperator,
    /// The value to compare the attribute with.
    pub value: String,
}

/// Whether a task receives secrets. If it does, its placement constraints do not trust the attributes that
/// nodes report about themselves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TaskSecretAccess {
    /// The service has no secrets.
    NoSecrets,
    /// The task's node receives a secret.
    HasSecrets,
}

/// An error from parsing a constraint.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ConstraintError {
    /// The constraint has no comparison operator.
    #[error(
        "'{0}' has no comparison operator; write for example node.labels.zone==eu, or with !=, >=, <=, 'in a,b' or 'exists'"
    )]
    Operator(String),
    /// The attribute is unknown.
    #[error(
        "'{0}' is not an attribute of a node; known: node.id, node.name, node.hostname, node.role, node.platform.arch, node.platform.os, node.labels.<key>"
    )]
    Attribute(String),
    /// The operator requires a number.
    #[error("'{0}' is not a number")]
    Number(String),
    /// `exists` was used on something other than a label.
    #[error("every node has '{0}'; 'exists' applies only to labels")]
    Exists(String),
    /// The constraint has no value after its operator.
    #[error("the value after '{0}' is empty")]
    EmptyValue(String),
    /// The key or value exceeds the label length limit.
    #[error("constraint too long: its key and value are limited to {max} characters each")]
    TooLong {
        /// The limit, in characters.
        max: usize,
    },
}

const LABEL_PREFIX: &str = "node.labels.";

impl PlacementConstraint {
    fn new(key: &str, relation: ConstraintOperator, value: &str) -> Result<Self, ConstraintError> {
        let (key, value) = (key.trim(), value.trim());
        let max = limits::MAX_LABEL_CHARS;
        if key.chars().count() > max + LABEL_PREFIX.len() || value.chars().count() > max {
            return Err(ConstraintError::TooLong { max });
        }
        let attribute = match key {
            "node.id" => NodeAttribute::Id,
            "node.hostname" | "node.name" => NodeAttribute::Hostname,
            "node.role" => NodeAttribute::Role,
            "node.platform.arch" => NodeAttribute::Architecture,
            "node.platform.os" => NodeAttribute::OperatingSystem,
            _ => match key.strip_prefix(LABEL_PREFIX) {
                Some(label) if !label.is_empty() => NodeAttribute::Label(label.to_owned()),
                _ => return Err(ConstraintError::Attribute(key.to_owned())),
            },
        };
        let is_label = matches!(attribute, NodeAttribute::Label(_));
        match relation {
            ConstraintOperator::Exists if !is_label => return Err(ConstraintError::Exists(key.to_owned())),
            ConstraintOperator::Exists if !value.is_empty() => {
                return Err(ConstraintError::Operator(value.to_owned()));
            }
            ConstraintOperator::Exists => {}
            _ if value.is_empty() => return Err(ConstraintError::EmptyValue(key.to_owned())),
            ConstraintOperator::AtLeast | ConstraintOperator::AtMost if value.parse::<f64>().is_err() => {
                return Err(ConstraintError::Number(value.to_owned()));
            }
            _ => {}
        }
        Ok(Self {
            attribute,
            relation,
            value: value.to_owned(),
        })
    }

    /// Returns whether the node satisfies the constraint.
    pub fn is_satisfied_by(&self, node: &wire::Node, guards: TaskSecretAccess) -> bool {
        let is_self_reported = matches!(
            self.attribute,
            NodeAttribute::Hostname | NodeAttribute::Architecture
        );
        if is_self_reported && guards == TaskSecretAccess::HasSecrets {
            return false;
        }
        let has = |value: &str| self.values(node).iter().any(|own| self.is_equal(own, value));
        let number = |compare: fn(&f64, &f64) -> bool| {
            let bound = self.value.parse::<f64>();
            let own = self
                .values(node)
                .into_iter()
                .filter_map(|own| own.parse::<f64>().ok());
            bound.is_ok_and(|bound| own.into_iter().any(|own| compare(&own, &bound)))
        };
        match self.relation {
            ConstraintOperator::Equal => has(&self.value),
            ConstraintOperator::NotEqual => !has(&self.value),
            ConstraintOperator::In => self.value.split(',').any(|value| has(value.trim())),
            ConstraintOperator::Exists => !self.values(node).is_empty(),
            ConstraintOperator::AtLeast => number(f64::ge),
            ConstraintOperator::AtMost => number(f64::le),
        }
    }

    /// Returns the node's values for the attribute that this placement constraint tests.
    fn values(&self, node: &wire::Node) -> Vec<String> {
        match &self.attribute {
            NodeAttribute::Id => {
                let id = crate::ids::NodeId::try_from(&node.id[..]);
                id.into_iter().map(|id| id.to_string()).collect()
            }
            NodeAttribute::Hostname => {
                let hostname = node
                    .description
                    .as_ref()
                    .map(|description| description.hostname.clone());
                hostname.into_iter().chain([node.name.clone()]).collect()
            }
            NodeAttribute::Role => {
                // As in Swarm, a machine that runs tasks is either a manager or a worker.
                let role = match node.machine_role() {
                    wire::Role::Standby => node.role(),
                    role @ (wire::Role::Manager
                    | wire::Role::Worker
                    | wire::Role::User
                    | wire::Role::Unspecified) => role,
                };
                crate::Role::from_wire(role)
                    .iter()
                    .map(ToString::to_string)
                    .collect()
            }
            NodeAttribute::Architecture => vec![node.architecture().to_owned()],
            NodeAttribute::OperatingSystem => vec![platform::OS.to_owned()],
            NodeAttribute::Label(key) => {
                let labels = node.labels.iter().filter(|label| label.key == *key);
                labels.map(|label| label.value.clone()).collect()
            }
        }
    }

    fn is_equal(&self, own: &str, value: &str) -> bool {
        match &self.attribute {
            NodeAttribute::Hostname | NodeAttribute::Role | NodeAttribute::OperatingSystem => {
                own.eq_ignore_ascii_case(value)
            }
            NodeAttribute::Architecture => own == platform::normalize_architecture(value),
            NodeAttribute::Id | NodeAttribute::Label(_) => own == value,
        }
    }
}

impl FromStr for PlacementConstraint {
    type Err = ConstraintError;

    fn from_str(text: &str) -> Result<Self, ConstraintError> {
        let found = ConstraintOperator::ALL
            .into_iter()
            .filter_map(|relation| Some((text.find(relation.encoding().0)?, relation.encoding().0, relation)))
            // Split at the first operator, because the value may contain another one.
            .min_by_key(|(at, ..)| *at);
        match found {
            Some((at, operator, relation)) => Self::new(&text[..at], relation, &text[at + operator.len()..]),
            None => Err(ConstraintError::Operator(text.chars().take(80).collect())),
        }
    }
}

impl TryFrom<&wire::Constraint> for PlacementConstraint {
    type Error = ConstraintError;

    fn try_from(wire: &wire::Constraint) -> Result<Self, ConstraintError> {
        // The pattern names every field, so a new field fails to compile until it is handled here.
        let wire::Constraint {
            key,
            equal,
            value,
            relation,
        } = wire;
        let is_encoded = |candidate: &ConstraintOperator| {
            let (_, candidate_relation, candidate_equal) = candidate.encoding();
            candidate_relation as i32 == *relation && (*relation != 0 || candidate_equal == *equal)
        };
        match ConstraintOperator::ALL.into_iter().find(is_encoded) {
            Some(relation) => Self::new(key, relation, value),
            None => Err(ConstraintError::Operator(key.clone())),
        }
    }
}

/// Formats a constraint in its command-line syntax.
pub fn text(constraint: &wire::Constraint) -> String {
    PlacementConstraint::try_from(constraint)
        .map_or_else(|_| constraint.key.clone(), |constraint| constraint.to_string())
}

impl From<&PlacementConstraint> for wire::Constraint {
    fn from(constraint: &PlacementConstraint) -> Self {
        let (_, relation, equal) = constraint.relation.encoding();
        Self {
            key: constraint.attribute.to_string(),
            equal,
            value: constraint.value.clone(),
            relation: relation.into(),
        }
    }
}

impl fmt::Display for NodeAttribute {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            NodeAttribute::Id => f.write_str("node.id"),
            NodeAttribute::Hostname => f.write_str("node.hostname"),
            NodeAttribute::Role => f.write_str("node.role"),
            NodeAttribute::Architecture => f.write_str("node.platform.arch"),
            NodeAttribute::OperatingSystem => f.write_str("node.platform.os"),
            NodeAttribute::Label(key) => write!(f, "{LABEL_PREFIX}{key}"),
        }
    }
}

impl fmt::Display for PlacementConstraint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (operator, ..) = self.relation.encoding();
        write!(f, "{}{operator}{}", self.attribute, self.value)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node() -> wire::Node {
        wire::Node {
            id: vec![7; 16],
            name: "worker-7".into(),
            role: wire::Role::Worker as i32,
            labels: [("zone", "eu"), ("cores", "16")]
                .map(|(key, value)| wire::Label {
                    key: key.into(),
                    value: value.into(),
                })
                .to_vec(),
            description: Some(wire::NodeDescription {
                hostname: "Box-1".into(),
                architecture: "x86_64".into(),
                ..Default::default()
            }),
            ..Default::default()
        }
    }

    #[track_caller]
    fn check(text: &str, guards: TaskSecretAccess, holds: bool) {
        let constraint: PlacementConstraint = text.parse().expect("a valid constraint");
        assert_eq!(constraint.is_satisfied_by(&node(), guards), holds, "{text}");
    }

    #[test]
    fn constraint_matches_nodes_by_attribute_and_operator() {
        check("node.labels.zone==eu", TaskSecretAccess::HasSecrets, true);
        check("node.labels.zone==EU", TaskSecretAccess::HasSecrets, false);
        check("node.labels.disk!=ssd", TaskSecretAccess::HasSecrets, true);
        check("node.labels.zone!=eu", TaskSecretAccess::HasSecrets, false);
        check("node.role == WORKER", TaskSecretAccess::HasSecrets, true);
        check("node.role!=manager", TaskSecretAccess::HasSecrets, true);
        check("node.hostname==box-1", TaskSecretAccess::NoSecrets, true);
        check("node.name==worker-7", TaskSecretAccess::NoSecrets, true);
        check("node.hostname!=worker-7", TaskSecretAccess::NoSecrets, false);
        check("node.labels.zone in us, eu", TaskSecretAccess::HasSecrets, true);
        check("node.labels.zone in us,asia", TaskSecretAccess::HasSecrets, false);
        check("node.labels.zone exists", TaskSecretAccess::HasSecrets, true);
        check("node.labels.ssd exists", TaskSecretAccess::HasSecrets, false);
        check("node.labels.cores>=8", TaskSecretAccess::HasSecrets, true);
        check("node.labels.cores >= 16.5", TaskSecretAccess::HasSecrets, false);
        check("node.labels.cores<=16", TaskSecretAccess::HasSecrets, true);
        check("node.labels.zone>=1", TaskSecretAccess::HasSecrets, false);
        let id = crate::ids::NodeId::from_bytes([7; 16]);
        check(&format!("node.id=={id}"), TaskSecretAccess::HasSecrets, true);
    }

    #[test]
    fn task_with_secrets_never_matches_a_constraint_on_the_self_reported_hostname() {
        check("node.hostname==box-1", TaskSecretAccess::HasSecrets, false);
        check("node.hostname!=other", TaskSecretAccess::HasSecrets, false);
    }

    #[test]
    fn platform_constraint_accepts_kernel_and_oci_names() {
        check("node.platform.arch==x86_64", TaskSecretAccess::NoSecrets, true);
        check("node.platform.arch==amd64", TaskSecretAccess::NoSecrets, true);
        check("node.platform.arch==aarch64", TaskSecretAccess::NoSecrets, false);
        check("node.platform.arch!=arm64", TaskSecretAccess::NoSecrets, true);
        check("node.platform.os==Linux", TaskSecretAccess::HasSecrets, true);
        check("node.platform.os==windows", TaskSecretAccess::NoSecrets, false);
    }

    #[test]
    fn task_with_secrets_never_matches_a_constraint_on_the_self_reported_architecture() {
        check("node.platform.arch==amd64", TaskSecretAccess::HasSecrets, false);
        check("node.platform.arch!=arm64", TaskSecretAccess::HasSecrets, false);
    }

    #[test]
    fn invalid_constraint_is_rejected() {
        let parse_error = |text: &str| text.parse::<PlacementConstraint>().expect_err("no constraint");
        assert_eq!(
            parse_error("node.role=worker"),
            ConstraintError::Operator("node.role=worker".into())
        );
        assert_eq!(
            parse_error("engine==x"),
            ConstraintError::Attribute("engine".into())
        );
        assert_eq!(
            parse_error("node.labels.==x"),
            ConstraintError::Attribute("node.labels.".into())
        );
        assert_eq!(
            parse_error("node.id=="),
            ConstraintError::EmptyValue("node.id".into())
        );
        assert_eq!(
            parse_error("node.labels.a>=b"),
            ConstraintError::Number("b".into())
        );
        assert_eq!(
            parse_error("node.id exists"),
            ConstraintError::Exists("node.id".into())
        );
        let long = format!("node.id=={}", "x".repeat(limits::MAX_LABEL_CHARS + 1));
        assert_eq!(
            parse_error(&long),
            ConstraintError::TooLong {
                max: limits::MAX_LABEL_CHARS
            }
        );
    }

    #[test]
    fn placement_constraint_is_split_at_its_first_comparison_operator_and_round_trips() {
        for text in [
            "node.labels.a==b!=c",
            "node.labels.a!=b==c",
            "node.role==worker",
            "node.labels.a in b,c",
            "node.labels.a exists",
            "node.labels.a>=5",
        ] {
            let constraint: PlacementConstraint = text.parse().expect("valid");
            assert_eq!(constraint.to_string(), text);
            assert_eq!(
                PlacementConstraint::try_from(&wire::Constraint::from(&constraint)),
                Ok(constraint)
            );
        }
    }
}
