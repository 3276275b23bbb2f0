//! Expands per-task placeholders in a text. The syntax is Docker's: `{{.Task.Slot}}`, optionally with spaces
//! inside, and `{{env "NAME"}}`.

use std::cell::LazyCell;
use std::collections::BTreeMap;

use crate::{NodeId, ServiceId, TaskId, limits};

/// The supported placeholders, other than environment variables.
pub const NAMES: [&str; 7] = [
    "{{.Service.ID}}",
    "{{.Service.Name}}",
    "{{.Node.ID}}",
    "{{.Node.Hostname}}",
    "{{.Task.ID}}",
    "{{.Task.Name}}",
    "{{.Task.Slot}}",
];

/// Returns the number of a slot as Docker has it, which counts the slots of a replicated job from 0.
pub fn docker_slot(spec: &crate::wire::ServiceSpec, slot: u32) -> u32 {
    slot.saturating_sub((spec.job.is_some() && !spec.global).into())
}

/// The values of the placeholders for one task. A placeholder whose value is `None` is left unchanged.
#[derive(Debug, Clone, Default)]
pub struct TemplateValues<'a> {
    pub service_id: Option<ServiceId>,
    pub service_name: &'a str,
    pub slot: u32,
    pub task_id: Option<TaskId>,
    pub node_id: Option<NodeId>,
    pub node_hostname: Option<&'a str>,
    /// The service's environment, as `NAME=value`.
    pub environment: &'a [String],
}

impl TemplateValues<'_> {
    /// Replaces the placeholders in `text`.
    pub fn expand(&self, text: &str) -> String {
        // A config can have a hundred thousand placeholders, so they must not each search the environment.
        let variables = LazyCell::new(|| {
            let entries = self.environment.iter().rev();
            BTreeMap::from_iter(entries.filter_map(|entry| entry.split_once('=')))
        });
        expand(text, |placeholder| match placeholder {
            TemplatePlaceholder::Name("Service.ID") => self.service_id.map(|id| id.to_string()),
            TemplatePlaceholder::Name("Service.Name") => Some(self.service_name.to_owned()),
            TemplatePlaceholder::Name("Node.ID") => self.node_id.map(|id| id.to_string()),
            TemplatePlaceholder::Name("Node.Hostname") => self.node_hostname.map(str::to_owned),
            TemplatePlaceholder::Name("Task.ID") => self.task_id.map(|id| id.to_string()),
            TemplatePlaceholder::Name("Task.Name") => Some(format!("{}.{}", self.service_name, self.slot)),
            TemplatePlaceholder::Name("Task.Slot") => Some(self.slot.to_string()),
            TemplatePlaceholder::Name(_) => None,
            TemplatePlaceholder::Variable(name) => {
                Some(variables.get(name).copied().unwrap_or_default().to_owned())
            }
        })
    }
}

/// A parsed placeholder of a config template.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum TemplatePlaceholder<'a> {
    /// One of the built-in placeholders in [`NAMES`], without the leading dot and the braces.
    Name(&'a str),
    /// An environment variable of the task.
    Variable(&'a str),
}

/// The output size at which placeholder expansion stops. It is larger than any valid value, so the caller's
/// size check rejects a truncated result.
const MAX_EXPANDED_BYTES: usize = 2 * limits::MAX_CONFIG_BYTES;

/// Replaces each placeholder with the result of `value`. Unknown placeholders and those without a value are
/// left unchanged.
fn expand(text: &str, value: impl Fn(TemplatePlaceholder<'_>) -> Option<String>) -> String {
    let mut filled = String::with_capacity(text.len());
    let mut rest = text;
    while let Some((before, written, after)) = split_at_placeholder(rest) {
        filled += before;
        match parse_placeholder(written).and_then(&value) {
            Some(value) => filled += &value,
            None => filled += written,
        }
        rest = after;
        if filled.len() > MAX_EXPANDED_BYTES {
            return filled;
        }
    }
    filled + rest
}

/// Returns whether `text` has a placeholder that a worker would replace.
pub fn has_placeholder(text: &str) -> bool {
    let mut rest = text;
    while let Some((_, written, after)) = split_at_placeholder(rest) {
        if parse_placeholder(written).is_some() {
            return true;
        }
        rest = after;
    }
    false
}

/// Returns the first unknown placeholder.
pub fn find_unknown(text: &str) -> Option<&str> {
    let mut rest = text;
    while let Some((_, written, after)) = split_at_placeholder(rest) {
        if parse_placeholder(written).is_none() {
            return Some(written);
        }
        rest = after;
    }
    None
}

/// Returns the template actions in `text` that use Swarm's data or functions. Others, such as `{{.Level}}`, are meant for
/// the application.
pub fn swarm_placeholders(text: &str) -> impl Iterator<Item = &str> {
    let first = split_at_placeholder(text);
    let actions = std::iter::successors(first, |&(_, _, after)| split_at_placeholder(after));
    actions.map(|(_, written, _)| written).filter(|written| {
        let mut words = written.split(|c: char| !c.is_ascii_alphanumeric() && !"._".contains(c));
        let is_swarm_field = |word: &str| {
            let root = word.strip_prefix('.').and_then(|path| path.split('.').next());
            matches!(root, Some("Service" | "Node" | "Task"))
        };
        parse_placeholder(written).is_some() || words.any(is_swarm_field)
    })
}

/// Splits `text` into the part before the next placeholder, the placeholder, and the rest.
fn split_at_placeholder(text: &str) -> Option<(&str, &str, &str)> {
    let start = text.find("{{")?;
    let end = start + text[start..].find("}}")? + 2;
    Some((&text[..start], &text[start..end], &text[end..]))
}

fn parse_placeholder(written: &str) -> Option<TemplatePlaceholder<'_>> {
    let inner = written.strip_prefix("{{")?.strip_suffix("}}")?.trim();
    if let Some(name) = inner.strip_prefix('.') {
        let known = NAMES.iter().any(|known| known[3..known.len() - 2] == *name);
        return known.then_some(TemplatePlaceholder::Name(name));
    }
    let quoted = inner.strip_prefix("env")?.trim();
    let name = quoted.strip_prefix('"')?.strip_suffix('"')?;
    (!name.contains('"')).then_some(TemplatePlaceholder::Variable(name))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::{Job, ServiceSpec};

    #[test]
    fn only_a_replicated_job_counts_its_slots_from_0() {
        for (is_job, global, first) in [(true, false, 0), (true, true, 1), (false, false, 1)] {
            let spec = ServiceSpec {
                job: is_job.then(Job::default),
                global,
                ..Default::default()
            };
            assert_eq!(docker_slot(&spec, 1), first);
        }
    }

    #[test]
    fn config_template_expands_only_known_placeholders() {
        let value = |place: TemplatePlaceholder<'_>| match place {
            TemplatePlaceholder::Name("Task.Slot") => Some("3".to_owned()),
            TemplatePlaceholder::Variable("A") => Some("{{.Task.Slot}}".to_owned()),
            _ => None,
        };
        for (text, filled) in [
            ("", ""),
            ("n={{.Task.Slot}}{{ .Task.Slot }}.", "n=33."),
            ("{{env \"A\"}}", "{{.Task.Slot}}"),
            ("{{.Task.ID}} {{x}} {{ {", "{{.Task.ID}} {{x}} {{ {"),
            ("ä{{.Task.Slot}}ö", "ä3ö"),
        ] {
            assert_eq!(expand(text, value), filled, "{text}");
        }
        let long = expand(&"{{.Task.ID}}".repeat(90_000), |_| Some("x".repeat(32_000)));
        assert!((MAX_EXPANDED_BYTES..MAX_EXPANDED_BYTES + 32_001).contains(&long.len()));
        assert_eq!(
            find_unknown("{{.Task.Slot}} {{.Node.Role}}"),
            Some("{{.Node.Role}}")
        );
        assert_eq!(find_unknown("{{.Task.Slot}} { {{"), None);
    }
}
