//! Fills in the placeholders in a text that differ from task to task. They are written as for Docker: `{{.Task.Slot}}`, also with blanks inside, and
//! `{{env "NAME"}}`.

use crate::limits;

/// What can stand there, besides variables.
pub const NAMES: [&str; 6] = [
    "{{.Service.ID}}",
    "{{.Service.Name}}",
    "{{.Node.Hostname}}",
    "{{.Task.ID}}",
    "{{.Task.Name}}",
    "{{.Task.Slot}}",
];

/// One of them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Place<'a> {
    /// A word of [`NAMES`], without dot and braces.
    Name(&'a str),
    /// A variable of the task.
    Variable(&'a str),
}

/// Bytes after which no more is filled in: nothing that is filled may be as long, and whoever takes it refuses it.
const MOST: usize = 2 * limits::CONFIG_BYTES;

/// The text with what `value` says in each place. What is no place, or has no value, stays as it is.
pub fn fill(text: &str, value: impl Fn(Place<'_>) -> Option<String>) -> String {
    let mut filled = String::with_capacity(text.len());
    let mut rest = text;
    while let Some((before, written, after)) = next(rest) {
        filled += before;
        match place(written).and_then(&value) {
            Some(value) => filled += &value,
            None => filled += written,
        }
        rest = after;
        if filled.len() > MOST {
            return filled;
        }
    }
    filled + rest
}

/// The first place that stands for nothing.
pub fn unknown(text: &str) -> Option<&str> {
    let mut rest = text;
    while let Some((_, written, after)) = next(rest) {
        if place(written).is_none() {
            return Some(written);
        }
        rest = after;
    }
    None
}

/// What is before the next place, the place, and what is after it.
fn next(text: &str) -> Option<(&str, &str, &str)> {
    let start = text.find("{{")?;
    let end = start + text[start..].find("}}")? + 2;
    Some((&text[..start], &text[start..end], &text[end..]))
}

fn place(written: &str) -> Option<Place<'_>> {
    let inner = written.strip_prefix("{{")?.strip_suffix("}}")?.trim();
    if let Some(name) = inner.strip_prefix('.') {
        let known = NAMES.iter().any(|it| it[3..it.len() - 2] == *name);
        return known.then_some(Place::Name(name));
    }
    let quoted = inner.strip_prefix("env")?.trim();
    let name = quoted.strip_prefix('"')?.strip_suffix('"')?;
    (!name.contains('"')).then_some(Place::Variable(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn places_are_filled_and_everything_else_stays() {
        let value = |place: Place<'_>| match place {
            Place::Name("Task.Slot") => Some("3".to_owned()),
            Place::Variable("A") => Some("{{.Task.Slot}}".to_owned()),
            _ => None,
        };
        for (text, filled) in [
            ("", ""),
            ("n={{.Task.Slot}}{{ .Task.Slot }}.", "n=33."),
            ("{{env \"A\"}}", "{{.Task.Slot}}"),
            ("{{.Task.ID}} {{x}} {{ {", "{{.Task.ID}} {{x}} {{ {"),
            ("ä{{.Task.Slot}}ö", "ä3ö"),
        ] {
            assert_eq!(fill(text, value), filled, "{text}");
        }
        let long = fill(&"{{.Task.ID}}".repeat(90_000), |_| Some("x".repeat(32_000)));
        assert!((MOST..MOST + 32_001).contains(&long.len()));
        assert_eq!(unknown("{{.Task.Slot}} {{.Node.Role}}"), Some("{{.Node.Role}}"));
        assert_eq!(unknown("{{.Task.Slot}} { {{"), None);
    }
}
