//! Keywords for the values of protobuf enums.

use bulkhead_proto::wire::{FailureAction, Overlap, RestartCondition, Sandbox};

use super::ValueError;

/// A table that maps keywords to the values of a protobuf enum. The default keyword is the one that maps to
/// 0, or the last one if none does.
#[derive(Debug, Clone, Copy)]
pub struct KeywordToEnumMap(&'static [(&'static str, i32)]);

/// The conditions under which a task is restarted.
pub const RESTART_CONDITION: KeywordToEnumMap = KeywordToEnumMap(&[
    ("none", RestartCondition::None as i32),
    ("on-failure", RestartCondition::OnFailure as i32),
    ("any", RestartCondition::Any as i32),
]);
/// The keywords for what to do when a rolling update fails.
pub const FAILURE_ACTION: KeywordToEnumMap = KeywordToEnumMap(&[
    ("pause", FailureAction::Unspecified as i32),
    ("continue", FailureAction::Continue as i32),
    ("rollback", FailureAction::Rollback as i32),
]);
/// Whether an update stops the old task or starts the new task first.
pub const UPDATE_ORDER: KeywordToEnumMap = KeywordToEnumMap(&[("stop-first", 0), ("start-first", 1)]);
/// The keywords for what to do when a scheduled job is due while its previous run is still active.
pub const OVERLAP: KeywordToEnumMap = KeywordToEnumMap(&[
    ("skip", Overlap::Unspecified as i32),
    ("wait", Overlap::Wait as i32),
    ("replace", Overlap::Replace as i32),
]);
/// The sandbox profiles.
pub const SANDBOX: KeywordToEnumMap = KeywordToEnumMap(&[
    ("restricted", Sandbox::Restricted as i32),
    ("baseline", Sandbox::Baseline as i32),
]);

impl KeywordToEnumMap {
    /// Describes the accepted keywords, for error messages.
    pub(crate) fn expected(self) -> String {
        let words: Vec<&str> = self.0.iter().map(|(word, _)| *word).collect();
        format!("one of {}", words.join(", "))
    }

    /// Returns the value of a keyword. The error lists the accepted keywords.
    pub fn number(self, text: &str) -> Result<i32, ValueError> {
        let known = self.0.iter().find(|(word, _)| *word == text);
        known
            .map(|(_, number)| *number)
            .ok_or_else(|| ValueError::Keyword {
                expected: self.expected(),
            })
    }

    /// Returns the keyword of a value, or the default keyword if the value is unknown.
    pub fn word(self, number: i32) -> &'static str {
        let of = |number: i32| self.0.iter().find(|(_, value)| *value == number);
        let known = of(number).or(of(0)).or(self.0.last());
        known.map_or("", |(word, _)| word)
    }

    /// Returns [`KeywordToEnumMap::number`] as a closure, for command-line parsers.
    pub fn parser(self) -> impl Fn(&str) -> Result<i32, ValueError> + Clone + Send + Sync + 'static {
        move |text| self.number(text)
    }
}
