//! Variable interpolation in stack files, and parsing of environment files such as `.env`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError};

use crate::finding::{StackFileFindingKind, StackFileFindings};
use crate::location::SourceLocation;
use crate::syntax::yaml::VALUE_OVERHEAD_BYTES;

/// Maximum nesting of expressions such as `${A:-${B:-${C}}}`.
const MAX_DEPTH: usize = 16;
/// Maximum size of a value after interpolation, and of all values of an environment file. Without a limit, a few
/// lines that each double a variable would fill the memory.
const MAX_EXPANDED_BYTES: usize = 4 << 20;

/// The prefix of the CLI's own environment variables. Stack files cannot read them, because they hold credentials.
const RESERVED_PREFIX: &str = "BULKHEAD_";

/// The variables that a stack file can interpolate, and a log of those that it has read from the user's
/// environment. Clones share the log.
#[derive(Debug, Clone, Default)]
pub struct InterpolationVariables {
    environment: Arc<BTreeMap<String, String>>,
    /// The variables from environment files and from the loader. They take precedence over those in
    /// `environment`.
    defined: BTreeMap<String, String>,
    names_read: Arc<Mutex<BTreeSet<String>>>,
}

/// A variable reference that cannot be interpolated.
#[derive(Debug, PartialEq, Eq)]
enum InterpolationError {
    /// An unset variable, which expands to an empty string.
    Unset(String),
    /// A required variable that is unset, with the message from the file.
    Required(String, String),
    /// A `${` that does not start a valid variable.
    Malformed,
    /// The value exceeds [`MAX_EXPANDED_BYTES`].
    TooLong,
}

impl InterpolationError {
    fn report(self, location: &SourceLocation, findings: &mut StackFileFindings, escape_hint: &str) {
        match self {
            InterpolationError::Unset(name) => {
                let what = format!("the variable {name} is not set, so it is empty");
                let help = format!(
                    "set it in .env, or write ${{{name}:-default}}; for a literal '$', {escape_hint}"
                );
                findings.add(StackFileFindingKind::UnsetVariable, location, what, help);
            }
            InterpolationError::Required(name, why) => {
                let colon = if why.is_empty() { "" } else { ": " };
                let what = format!("the variable {name} must be set{colon}{why}");
                let help = format!("write {name}=VALUE into .env, or set it in the shell");
                findings.add(StackFileFindingKind::RequiredVariable, location, what, help);
            }
            InterpolationError::Malformed => findings.add(
                StackFileFindingKind::BadVariable,
                location,
                "a '$' is not followed by a valid variable",
                escape_hint,
            ),
            InterpolationError::TooLong => {
                let what = format!("the value expands to more than {MAX_EXPANDED_BYTES} bytes");
                findings.add(
                    StackFileFindingKind::BadVariable,
                    location,
                    what,
                    "put large data into a file",
                );
            }
        }
    }
}

impl InterpolationVariables {
    /// Creates the set of interpolation variables from the user's environment.
    pub(crate) fn new(environment: impl IntoIterator<Item = (String, String)>) -> Self {
        Self {
            environment: Arc::new(environment.into_iter().collect()),
            ..Self::default()
        }
    }

    /// Returns a variable's value. The Bulkhead CLI's own environment variables appear unset, because they
    /// may hold credentials.
    pub fn get(&self, name: &str) -> Option<&str> {
        if let Some(value) = self.defined.get(name) {
            return Some(value.as_str());
        }
        let value = self.environment.get(name)?;
        let mut names_read = self.names_read.lock().unwrap_or_else(PoisonError::into_inner);
        names_read.insert(name.to_owned());
        (!name.starts_with(RESERVED_PREFIX)).then_some(value.as_str())
    }

    /// Returns whether a variable is set, without logging it as read.
    fn contains(&self, name: &str) -> bool {
        self.defined.contains_key(name) || self.environment.contains_key(name)
    }

    /// Returns whether a variable has its value from the user's environment, and not from a file.
    pub(crate) fn is_from_environment(&self, name: &str) -> bool {
        self.environment.contains_key(name) && !self.defined.contains_key(name)
    }

    /// Returns the names of the user's environment variables that have been read.
    pub fn names_read(&self) -> BTreeSet<String> {
        let names = self.names_read.lock();
        names.unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Reports each environment variable of the Bulkhead CLI that the stack file has tried to read.
    pub(crate) fn report_reserved(&self, findings: &mut StackFileFindings) {
        let mut names = Vec::from_iter(self.names_read());
        names.retain(|name| name.starts_with(RESERVED_PREFIX));
        if !names.is_empty() {
            findings.add(
                StackFileFindingKind::ReservedVariable,
                &SourceLocation::of_file(String::new()),
                format!(
                    "the stack reads {}, which may hold your credentials",
                    names.join(", ")
                ),
                format!("use a variable whose name does not start with {RESERVED_PREFIX}"),
            );
        }
    }

    /// Returns the items of a variable that holds a list, without empty items.
    pub(crate) fn list<'a>(
        &'a self,
        name: &str,
        separator: &'a str,
    ) -> impl Iterator<Item = &'a str> + use<'a> {
        let items = self.get(name).unwrap_or_default().split(separator);
        items.map(str::trim).filter(|item| !item.is_empty())
    }

    /// Estimates the work of cloning these variables.
    pub(crate) fn defined_bytes(&self) -> usize {
        let defined = self.defined.iter();
        defined
            .map(|(name, value)| VALUE_OVERHEAD_BYTES + name.len() + value.len())
            .sum()
    }

    /// Sets a variable.
    pub(crate) fn set(&mut self, name: &str, value: &str) {
        self.defined.insert(name.to_owned(), value.to_owned());
    }

    /// Interpolates variables in `text`, and reports errors as findings.
    pub(crate) fn interpolate(
        &self,
        text: &str,
        location: &SourceLocation,
        findings: &mut StackFileFindings,
    ) -> String {
        let mut errors = Vec::new();
        let expanded = self.expand(text, MAX_DEPTH, &mut errors);
        for error in errors {
            error.report(location, findings, "write $$; for a variable, write ${NAME}");
        }
        expanded
    }

    fn expand(&self, text: &str, depth: usize, errors: &mut Vec<InterpolationError>) -> String {
        let mut expanded = String::with_capacity(text.len());
        let mut rest = text;
        while let Some((before, after)) = rest.split_once('$') {
            if expanded.len() > MAX_EXPANDED_BYTES {
                errors.push(InterpolationError::TooLong);
                return String::new();
            }
            expanded.push_str(before);
            rest = after;
            if let Some(after) = rest.strip_prefix('$') {
                expanded.push('$');
                rest = after;
            } else if let Some(inside) = rest.strip_prefix('{') {
                let Some(end) = closing(inside) else {
                    errors.push(InterpolationError::Malformed);
                    break; // searching for each later closing brace would take quadratic time
                };
                expanded.push_str(&self.expression(&inside[..end], depth, errors));
                rest = &inside[end + 1..];
            } else if name(rest).is_empty() {
                expanded.push('$'); // as in `$(date)`, `$1` or a regular expression
            } else {
                // `$NAME` is `${NAME}` at any nesting depth.
                let name = name(rest);
                expanded.push_str(&self.expression(name, MAX_DEPTH, errors));
                rest = &rest[name.len()..];
            }
        }
        expanded + rest
    }

    /// Evaluates the text between `${` and `}`. The text is a variable name, optionally followed by a default
    /// (`-`), an error message (`?`) or a replacement (`+`). If a colon precedes the operator, an empty
    /// variable counts as unset.
    fn expression(&self, text: &str, depth: usize, errors: &mut Vec<InterpolationError>) -> String {
        let name = name(text);
        let rest = &text[name.len()..];
        let (empty_counts, rest) = rest.strip_prefix(':').map_or((true, rest), |rest| (false, rest));
        let value = self.get(name).filter(|value| empty_counts || !value.is_empty());
        let mut operators = rest.chars();
        let operator = operators.next();
        let word = operators.as_str();
        let error = match (operator, value) {
            _ if name.is_empty() || depth == 0 || (operator.is_none() && !empty_counts) => {
                InterpolationError::Malformed
            }
            (None | Some('-' | '?'), Some(value)) => return value.to_owned(),
            (Some('-'), None) | (Some('+'), Some(_)) => return self.expand(word, depth - 1, errors),
            (Some('+'), None) => return String::new(),
            (None, None) => InterpolationError::Unset(name.to_owned()),
            (Some('?'), None) => {
                InterpolationError::Required(name.to_owned(), self.expand(word, depth - 1, errors))
            }
            _ => InterpolationError::Malformed,
        };
        errors.push(error);
        String::new()
    }
}

/// Returns the variable name at the start of `text`.
fn name(text: &str) -> &str {
    let is_part = |c: char| c.is_ascii_alphanumeric() || c == '_';
    let end = text.find(|c| !is_part(c)).unwrap_or(text.len());
    if text.starts_with(|c: char| c.is_ascii_digit()) {
        ""
    } else {
        &text[..end]
    }
}

/// Returns the position of the brace that closes a `${…}` expression. Pairs of braces in a default value are
/// skipped. If the braces are not balanced, the last one closes the expression.
fn closing(text: &str) -> Option<usize> {
    let mut open = 0;
    for (at, c) in text.char_indices() {
        match c {
            '{' => open += 1,
            '}' if open == 0 => return Some(at),
            '}' => open -= 1,
            _ => {}
        }
    }
    text.rfind('}')
}

/// A variable from an environment file: line number, name and value. If the value is `None`, it is taken from
/// the process environment.
pub(crate) type Entry = (usize, String, Option<String>);

/// Parses an environment file as Docker documents it: values are unquoted, literal in `'…'`, or with escapes
/// such as `\n` in `"…"`. Outside `'…'`, variables are interpolated, including those from earlier lines.
/// Errors are reported as findings.
///
/// `known` holds the variables that the file can use. It receives those of the file, unless `outside` sets them.
pub(crate) fn read_file(
    text: &str,
    outside: &InterpolationVariables,
    known: &mut InterpolationVariables,
    file: &SourceLocation,
    findings: &mut StackFileFindings,
) -> Vec<Entry> {
    let mut errors = Vec::new();
    let entries = entries(text, outside, known, &mut errors);
    for (line, error) in errors {
        error.report(&file.on_line(line), findings, "put the value in single quotes");
    }
    entries.unwrap_or_else(|(line, what)| {
        findings.add(
            StackFileFindingKind::BadValue,
            &file.on_line(line),
            what,
            "write NAME=value",
        );
        Vec::new()
    })
}

/// Parses an environment file whose values are literal, including any quotes.
pub(crate) fn read_raw(text: &str) -> Vec<Entry> {
    let lines = text.lines().zip(1..);
    let lines = lines.filter(|(line, _)| !line.trim().is_empty() && !line.trim_start().starts_with('#'));
    let one = |(line, number): (&str, usize)| match line.split_once('=') {
        Some((name, value)) => (number, name.trim().to_owned(), Some(value.to_owned())),
        None => (number, line.trim().to_owned(), None),
    };
    lines.map(one).collect()
}

/// Parses the entries of an environment file, collecting interpolation errors by line. Fails with the line
/// and reason of a syntax error.
fn entries(
    text: &str,
    outside: &InterpolationVariables,
    known: &mut InterpolationVariables,
    errors: &mut Vec<(usize, InterpolationError)>,
) -> Result<Vec<Entry>, (usize, String)> {
    let (mut entries, mut total_bytes) = (Vec::new(), 0);
    let text = text.replace("\r\n", "\n");
    let mut rest = text.strip_prefix('\u{feff}').unwrap_or(&text);
    let mut line = 1;
    while !rest.is_empty() {
        let first = rest.split('\n').next().unwrap_or_default();
        let content = first.trim_start();
        let content = content.strip_prefix("export ").map_or(content, str::trim_start);
        let end = content.find(['=', ':', '#']).unwrap_or(content.len());
        let (name, after) = (content[..end].trim_end(), &content[end..]);
        let mut used = first.len();
        match after.chars().next() {
            _ if content.trim().is_empty() || content.starts_with('#') => {}
            _ if name.is_empty() || !name.chars().all(|c| c.is_alphanumeric() || "_.-[]".contains(c)) => {
                return Err((line, "expected NAME=value".to_owned()));
            }
            None | Some('#') => entries.push((line, name.to_owned(), None)),
            Some(_) => {
                let start = first.len() - after.len() + 1;
                let mut missing = Vec::new();
                let read = value(&rest[start..], known, &mut missing);
                let (value, length) = read.map_err(|what| (line, what))?;
                errors.extend(missing.into_iter().map(|error| (line, error)));
                used = start + length;
                total_bytes += value.len();
                if total_bytes > MAX_EXPANDED_BYTES {
                    return Err((
                        line,
                        format!("the values expand to more than {MAX_EXPANDED_BYTES} bytes"),
                    ));
                }
                if !outside.contains(name) {
                    known.set(name, &value);
                }
                entries.push((line, name.to_owned(), Some(value)));
            }
        }
        line += 1 + rest[..used].matches('\n').count();
        rest = rest[used..].strip_prefix('\n').unwrap_or("");
    }
    Ok(entries)
}

/// Parses the value of one variable in an environment file. A quoted value may span several lines. Returns
/// the value and the number of bytes consumed, which extends to the end of the value's last line.
fn value(
    text: &str,
    known: &InterpolationVariables,
    errors: &mut Vec<InterpolationError>,
) -> Result<(String, usize), String> {
    let indent = text.len() - text.trim_start_matches([' ', '\t']).len();
    let body = &text[indent..];
    let Some(quote) = body.chars().next().filter(|c| matches!(c, '\'' | '"')) else {
        let line = body.split('\n').next().unwrap_or_default();
        let comment = line.find(" #").or(line.starts_with('#').then_some(0));
        let value = line[..comment.unwrap_or(line.len())].trim_end();
        return Ok((known.expand(value, MAX_DEPTH, errors), indent + line.len()));
    };
    let mut value = String::new();
    let mut chars = body.char_indices().skip(1);
    while let Some((at, c)) = chars.next() {
        match c {
            '\\' => match (quote, chars.next().map(|(_, escaped)| escaped)) {
                (_, None) => break,
                ('"', Some('n')) => value.push('\n'),
                ('"', Some('r')) => value.push('\r'),
                ('"', Some('t')) => value.push('\t'),
                ('"', Some('$')) => value.push_str("$$"),
                ('"', Some(c @ ('\\' | '"'))) | ('\'', Some(c @ '\'')) => value.push(c),
                (_, Some(c)) => value.extend(['\\', c]),
            },
            c if c == quote => {
                let line = body[at + 1..].split('\n').next().unwrap_or_default();
                if !(line.trim().is_empty() || line.trim_start().starts_with('#')) {
                    return Err("unexpected text follows the closing quote".to_owned());
                }
                let expanded = match quote {
                    '"' => known.expand(&value, MAX_DEPTH, errors),
                    _ => value,
                };
                return Ok((expanded, indent + at + 1 + line.len()));
            }
            c => value.push(c),
        }
    }
    Err("unterminated quote".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn known() -> InterpolationVariables {
        let all = [("A", "one"), ("EMPTY", "")];
        InterpolationVariables::new(all.map(|(name, value)| (name.to_owned(), value.to_owned())))
    }

    #[test]
    fn stack_file_supports_every_form_of_variable_interpolation() {
        for (text, expanded, errors) in [
            ("$A ${A} $$A", "one one $A", 0),
            ("${A:-x} ${EMPTY:-x} ${EMPTY-x} ${NONE-x}", "one x  x", 0),
            ("${A:+x} ${EMPTY:+x} ${EMPTY+x} ${NONE+x}", "x  x ", 0),
            ("${NONE:-${EMPTY:-${A}}}!", "one!", 0),
            ("${NONE:-a}b}", "ab}", 0),
            ("$NONE-", "-", 1),
            ("${NONE?why} ${EMPTY:?}", " ", 2),
            ("${} $(date) ${A $A", " $(date) {A $A", 2),
            ("^a$ $1 $", "^a$ $1 $", 0),
            ("${A:-{{.x}}} ${NONE:-{a}b}z ${NONE:-{}", "one {a}bz {", 0),
            ("${A:}", "", 1),
            ("${A!x}", "", 1),
            ("Grüße $A", "Grüße one", 0),
        ] {
            let mut found = Vec::new();
            assert_eq!(known().expand(text, MAX_DEPTH, &mut found), expanded, "{text}");
            assert_eq!(found.len(), errors, "{text}: {found:?}");
        }
        let deep = "${N:-".repeat(100_000) + &"}".repeat(100_000);
        let mut errors = Vec::new();
        known().expand(&deep, MAX_DEPTH, &mut errors);
        assert_eq!(errors, [InterpolationError::Malformed]);
    }

    #[test]
    fn env_file_is_parsed_as_in_docker() {
        let text = "\u{feff}# first\r\n\r\nPLAIN= a b  # said\r\nHASH=a#b\nexport X=1\nLITERAL='$A # \\'it\\''\nDOUBLE=\"$A\\n\\$A \\\"x\\\"\" # more\n\
                    LINES='one\ntwo'\nAFTER=$X${X}\nSHELL_ONE\nCOLON: yes\nNOTHING=\nQ=\"a\\qb\"";
        let read = entries(text, &known(), &mut known(), &mut Vec::new()).expect("all entries are valid");
        let values: Vec<_> = read
            .iter()
            .map(|(line, name, value)| (*line, &**name, value.as_deref()))
            .collect();
        assert_eq!(
            values,
            [
                (3, "PLAIN", Some("a b")),
                (4, "HASH", Some("a#b")),
                (5, "X", Some("1")),
                (6, "LITERAL", Some("$A # 'it'")),
                (7, "DOUBLE", Some("one\n$A \"x\"")),
                (8, "LINES", Some("one\ntwo")),
                (10, "AFTER", Some("11")),
                (11, "SHELL_ONE", None),
                (12, "COLON", Some("yes")),
                (13, "NOTHING", Some("")),
                (14, "Q", Some("a\\qb")),
            ]
        );
        for (text, line) in [
            ("A=1\n=2", 2),
            ("A='x", 1),
            ("A='x' y", 1),
            ("a b=1", 1),
            ("\n\nA=\"\n\n", 3),
        ] {
            assert_eq!(
                entries(text, &known(), &mut known(), &mut Vec::new()).map_err(|error| error.0),
                Err(line),
                "{text}"
            );
        }
    }
}
