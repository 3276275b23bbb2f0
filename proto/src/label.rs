//! The rules for labels, which apply to every kind of object.

use std::collections::BTreeSet;

use crate::limits::{MAX_LABEL_CHARS, MAX_LABELS};
use crate::text::{is_alphanumeric_or, is_printable, quoted};
use crate::wire::Label;

/// The reason why a label is invalid. The texts are truncated and escaped.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LabelError {
    /// The key is empty, or has a character that is not allowed.
    #[error("'{0}' is not a valid label key")]
    InvalidKey(String),
    /// The key or the value exceeds [`MAX_LABEL_CHARS`].
    #[error("label key or value is too long (the limit is {MAX_LABEL_CHARS} characters each)")]
    TooLong,
    /// The value has a control character or an invisible character.
    #[error("the value '{0}' has an unprintable character")]
    UnprintableValue(String),
    /// An earlier label has the same key.
    #[error("'{0}' is listed twice")]
    DuplicateKey(String),
}

impl LabelError {
    /// Returns a suggested correction.
    pub fn hint(&self) -> &'static str {
        match self {
            Self::InvalidKey(_) => {
                "use key=value, where the key consists of letters, digits, '.', '_', '-', '/', '[' and ']'"
            }
            Self::TooLong => "shorten the value to fit the limit",
            Self::UnprintableValue(_) => "remove that character",
            Self::DuplicateKey(_) => "remove the duplicate",
        }
    }
}

/// Returns the errors of the first [`MAX_LABELS`] labels, each with the position of its label. The caller checks the
/// number of labels.
pub fn errors(labels: &[Label]) -> Vec<(usize, LabelError)> {
    let mut keys = BTreeSet::new();
    let mut errors = Vec::new();
    for (position, Label { key, value }) in labels.iter().take(MAX_LABELS).enumerate() {
        if key.is_empty() || !is_alphanumeric_or(key, "._-/[]") {
            errors.push((position, LabelError::InvalidKey(quoted(key))));
        }
        if key.len().max(value.chars().count()) > MAX_LABEL_CHARS {
            errors.push((position, LabelError::TooLong));
        }
        if !is_printable(value) {
            errors.push((position, LabelError::UnprintableValue(quoted(value))));
        }
        if !keys.insert(key) {
            errors.push((position, LabelError::DuplicateKey(quoted(key))));
        }
    }
    errors
}
