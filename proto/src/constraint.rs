//! Placement constraints: `node.labels.zone==eu`, `node.role!=manager`, `node.labels.zone in eu,us`, `node.labels.ssd exists`,
//! `node.labels.cores>=8`.
//!
//! Keys are case-sensitive. Ids and label values compare exactly; host names and roles ignore ASCII case, as DNS
//! (RFC 4343) and our own command line do. `!=` also holds where a label is missing.
//!
//! A node chooses its own host name. So for a service with secrets `node.hostname` holds on no node, in either
//! direction: otherwise a worker could rename itself into a secret.

use std::fmt;
use std::str::FromStr;

use crate::{limits, wire};

/// What a constraint looks at.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Attribute {
    /// `node.id`
    Id,
    /// `node.hostname`, or `node.name`: what the node is called here, and what it says of itself.
    Hostname,
    /// `node.role`
    Role,
    /// `node.labels.<key>`: set by tickets and operators only.
    Label(String),
}

/// How the attribute must relate to the value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Relation {
    /// `==`
    Equal,
    /// `!=`
    NotEqual,
    /// `in`: one of several, with commas between.
    In,
    /// `exists`, of a label.
    Exists,
    /// `>=`, of numbers.
    AtLeast,
    /// `<=`
    AtMost,
}

impl Relation {
    const ALL: [Relation; 6] = [
        Relation::Equal,
        Relation::NotEqual,
        Relation::AtLeast,
        Relation::AtMost,
        Relation::In,
        Relation::Exists,
    ];

    /// How it is written, and stands in messages. Who does not know the newer ones reads `==`, which holds on no node that it
    /// should not.
    fn written(self) -> (&'static str, wire::Relation, bool) {
        match self {
            Relation::Equal => ("==", wire::Relation::Unspecified, true),
            Relation::NotEqual => ("!=", wire::Relation::Unspecified, false),
            Relation::AtLeast => (">=", wire::Relation::AtLeast, true),
            Relation::AtMost => ("<=", wire::Relation::AtMost, true),
            Relation::In => (" in ", wire::Relation::In, true),
            Relation::Exists => (" exists", wire::Relation::Exists, true),
        }
    }
}

/// One condition on a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Constraint {
    /// Left side.
    pub attribute: Attribute,
    /// How both relate.
    pub relation: Relation,
    /// Right side.
    pub value: String,
}

/// Whether the task receives secrets, and so whether what a node says of itself may count.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Guards {
    /// The service has no secrets.
    Nothing,
    /// A secret goes where the task goes.
    Secret,
}

/// A text that is no constraint.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ConstraintError {
    /// Nothing that compares.
    #[error(
        "'{0}' has no comparison operator; write for example node.labels.zone==eu, or with !=, >=, <=, 'in a,b' or 'exists'"
    )]
    Operator(String),
    /// The left side names nothing we know.
    #[error(
        "'{0}' is not an attribute of a node; known: node.id, node.name, node.hostname, node.role, node.labels.<key>"
    )]
    Attribute(String),
    /// A number is due.
    #[error("'{0}' is not a number")]
    Number(String),
    /// Only a label may be there or not.
    #[error("every node has '{0}'; 'exists' applies only to labels")]
    Exists(String),
    /// The right side is empty.
    #[error("the value after '{0}' is empty")]
    EmptyValue(String),
    /// A side is longer than a label may be.
    #[error("a constraint's key and value have at most {max} characters each")]
    TooLong {
        /// The bound.
        max: usize,
    },
}

const LABEL_PREFIX: &str = "node.labels.";

impl Constraint {
    fn new(key: &str, relation: Relation, value: &str) -> Result<Self, ConstraintError> {
        let (key, value) = (key.trim(), value.trim());
        let max = limits::LABEL_CHARS;
        if key.chars().count() > max + LABEL_PREFIX.len() || value.chars().count() > max {
            return Err(ConstraintError::TooLong { max });
        }
        let attribute = match key {
            "node.id" => Attribute::Id,
            "node.hostname" | "node.name" => Attribute::Hostname,
            "node.role" => Attribute::Role,
            _ => match key.strip_prefix(LABEL_PREFIX) {
                Some(label) if !label.is_empty() => Attribute::Label(label.to_owned()),
                _ => return Err(ConstraintError::Attribute(key.to_owned())),
            },
        };
        let is_label = matches!(attribute, Attribute::Label(_));
        match relation {
            Relation::Exists if !is_label => return Err(ConstraintError::Exists(key.to_owned())),
            Relation::Exists if !value.is_empty() => return Err(ConstraintError::Operator(value.to_owned())),
            Relation::Exists => {}
            _ if value.is_empty() => return Err(ConstraintError::EmptyValue(key.to_owned())),
            Relation::AtLeast | Relation::AtMost if value.parse::<f64>().is_err() => {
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

    /// Whether the node satisfies the constraint.
    pub fn holds(&self, node: &wire::Node, guards: Guards) -> bool {
        if self.attribute == Attribute::Hostname && guards == Guards::Secret {
            return false;
        }
        let has = |value: &str| self.values(node).iter().any(|own| self.is_equal(own, value));
        let number = |compare: fn(&f64, &f64) -> bool| {
            let asked = self.value.parse::<f64>();
            let own = self
                .values(node)
                .into_iter()
                .filter_map(|own| own.parse::<f64>().ok());
            asked.is_ok_and(|asked| own.into_iter().any(|own| compare(&own, &asked)))
        };
        match self.relation {
            Relation::Equal => has(&self.value),
            Relation::NotEqual => !has(&self.value),
            Relation::In => self.value.split(',').any(|value| has(value.trim())),
            Relation::Exists => !self.values(node).is_empty(),
            Relation::AtLeast => number(f64::ge),
            Relation::AtMost => number(f64::le),
        }
    }

    /// What the node has there.
    fn values(&self, node: &wire::Node) -> Vec<String> {
        match &self.attribute {
            Attribute::Id => {
                let id = crate::ids::NodeId::try_from(&node.id[..]);
                id.into_iter().map(|id| id.to_string()).collect()
            }
            Attribute::Hostname => {
                let said = node.description.as_ref().map(|said| said.hostname.clone());
                said.into_iter().chain([node.name.clone()]).collect()
            }
            Attribute::Role => {
                // As in Swarm, a machine that runs tasks is either a manager or a worker.
                let role = match node.machine_role() {
                    wire::Role::Standby => node.role(),
                    role => role,
                };
                crate::Role::from_wire(role)
                    .iter()
                    .map(ToString::to_string)
                    .collect()
            }
            Attribute::Label(key) => {
                let labels = node.labels.iter().filter(|label| label.key == *key);
                labels.map(|label| label.value.clone()).collect()
            }
        }
    }

    fn is_equal(&self, own: &str, value: &str) -> bool {
        match &self.attribute {
            Attribute::Hostname | Attribute::Role => own.eq_ignore_ascii_case(value),
            Attribute::Id | Attribute::Label(_) => own == value,
        }
    }
}

impl FromStr for Constraint {
    type Err = ConstraintError;

    fn from_str(text: &str) -> Result<Self, ConstraintError> {
        let found = Relation::ALL
            .into_iter()
            .filter_map(|it| Some((text.find(it.written().0)?, it.written().0, it)))
            // The first operator divides: a value may contain another one.
            .min_by_key(|(at, ..)| *at);
        match found {
            Some((at, operator, relation)) => Self::new(&text[..at], relation, &text[at + operator.len()..]),
            None => Err(ConstraintError::Operator(text.chars().take(80).collect())),
        }
    }
}

impl TryFrom<&wire::Constraint> for Constraint {
    type Error = ConstraintError;

    fn try_from(wire: &wire::Constraint) -> Result<Self, ConstraintError> {
        let said = |it: &Relation| {
            let (_, relation, equal) = it.written();
            relation as i32 == wire.relation && (wire.relation != 0 || equal == wire.equal)
        };
        match Relation::ALL.into_iter().find(said) {
            Some(relation) => Self::new(&wire.key, relation, &wire.value),
            None => Err(ConstraintError::Operator(wire.key.clone())),
        }
    }
}

/// A constraint as people write it.
pub fn text(it: &wire::Constraint) -> String {
    Constraint::try_from(it).map_or_else(|_| it.key.clone(), |it| it.to_string())
}

impl From<&Constraint> for wire::Constraint {
    fn from(it: &Constraint) -> Self {
        let (_, relation, equal) = it.relation.written();
        Self {
            key: it.attribute.to_string(),
            equal,
            value: it.value.clone(),
            relation: relation.into(),
        }
    }
}

impl fmt::Display for Attribute {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Attribute::Id => f.write_str("node.id"),
            Attribute::Hostname => f.write_str("node.hostname"),
            Attribute::Role => f.write_str("node.role"),
            Attribute::Label(key) => write!(f, "{LABEL_PREFIX}{key}"),
        }
    }
}

impl fmt::Display for Constraint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (operator, ..) = self.relation.written();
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
                ..Default::default()
            }),
            ..Default::default()
        }
    }

    #[track_caller]
    fn check(text: &str, guards: Guards, holds: bool) {
        let constraint: Constraint = text.parse().expect("a valid constraint");
        assert_eq!(constraint.holds(&node(), guards), holds, "{text}");
    }

    #[test]
    fn constraints_compare_by_their_rules() {
        check("node.labels.zone==eu", Guards::Secret, true);
        check("node.labels.zone==EU", Guards::Secret, false);
        check("node.labels.disk!=ssd", Guards::Secret, true);
        check("node.labels.zone!=eu", Guards::Secret, false);
        check("node.role == WORKER", Guards::Secret, true);
        check("node.role!=manager", Guards::Secret, true);
        check("node.hostname==box-1", Guards::Nothing, true);
        check("node.name==worker-7", Guards::Nothing, true);
        check("node.hostname!=worker-7", Guards::Nothing, false);
        check("node.labels.zone in us, eu", Guards::Secret, true);
        check("node.labels.zone in us,asia", Guards::Secret, false);
        check("node.labels.zone exists", Guards::Secret, true);
        check("node.labels.ssd exists", Guards::Secret, false);
        check("node.labels.cores>=8", Guards::Secret, true);
        check("node.labels.cores >= 16.5", Guards::Secret, false);
        check("node.labels.cores<=16", Guards::Secret, true);
        check("node.labels.zone>=1", Guards::Secret, false);
        let id = crate::ids::NodeId::from_bytes([7; 16]);
        check(&format!("node.id=={id}"), Guards::Secret, true);
    }

    #[test]
    fn a_host_name_never_guards_a_secret() {
        check("node.hostname==box-1", Guards::Secret, false);
        check("node.hostname!=other", Guards::Secret, false);
    }

    #[test]
    fn what_is_no_constraint_is_refused() {
        let refused = |text: &str| text.parse::<Constraint>().expect_err("no constraint");
        assert_eq!(
            refused("node.role=worker"),
            ConstraintError::Operator("node.role=worker".into())
        );
        assert_eq!(refused("engine==x"), ConstraintError::Attribute("engine".into()));
        assert_eq!(
            refused("node.labels.==x"),
            ConstraintError::Attribute("node.labels.".into())
        );
        assert_eq!(
            refused("node.id=="),
            ConstraintError::EmptyValue("node.id".into())
        );
        assert_eq!(refused("node.labels.a>=b"), ConstraintError::Number("b".into()));
        assert_eq!(
            refused("node.id exists"),
            ConstraintError::Exists("node.id".into())
        );
        let long = format!("node.id=={}", "x".repeat(limits::LABEL_CHARS + 1));
        assert_eq!(
            refused(&long),
            ConstraintError::TooLong {
                max: limits::LABEL_CHARS
            }
        );
    }

    #[test]
    fn the_first_operator_divides_and_the_text_survives() {
        for text in [
            "node.labels.a==b!=c",
            "node.labels.a!=b==c",
            "node.role==worker",
            "node.labels.a in b,c",
            "node.labels.a exists",
            "node.labels.a>=5",
        ] {
            let constraint: Constraint = text.parse().expect("valid");
            assert_eq!(constraint.to_string(), text);
            assert_eq!(
                Constraint::try_from(&wire::Constraint::from(&constraint)),
                Ok(constraint)
            );
        }
    }
}
