//! Merges one part of a stack file into another, for override files, `extends` and `include`.

use std::rc::Rc;

use crate::syntax::yaml::{Map, MergeMode, YamlNode, YamlValue};

/// Lists that are replaced as a whole, because concatenating two commands makes no sense.
const REPLACED_LISTS: &[&str] = &["command", "entrypoint", "test"];
/// The stack file keys whose value can be written as either a list or a map.
const MAP_LIKE_LISTS: &[&str] = &[
    "environment",
    "labels",
    "annotations",
    "sysctls",
    "extra_hosts",
    "depends_on",
    "networks",
];

/// Lists that may be written as a single item.
const SCALAR_OR_LIST_KEYS: &[&str] = &["env_file", "label_file", "tmpfs", "dns", "dns_search", "dns_opt"];

/// Merges `over` into `base`: maps are merged, lists are concatenated, and otherwise `over` takes precedence.
pub(crate) fn merge(base: &YamlNode, over: &YamlNode) -> YamlNode {
    if over.merge == MergeMode::Replace {
        return over.clone();
    }
    let name = over.location.name();
    let is_list = |node: &YamlNode| matches!(node.value, YamlValue::List(_));
    if MAP_LIKE_LISTS.contains(&name) && (is_list(base) || is_list(over)) {
        return merge_maps(&keyed(base), &keyed(over));
    }
    if SCALAR_OR_LIST_KEYS.contains(&name) && base.text().or(over.text()).is_some() {
        return merge(&listed(base), &listed(over));
    }
    match (&base.value, &over.value) {
        (YamlValue::Map(_), YamlValue::Map(_)) => merge_maps(base, over),
        (YamlValue::List(_), YamlValue::List(_)) if !REPLACED_LISTS.contains(&name) => {
            over.with(YamlValue::List(Rc::new([base.items(), over.items()].concat())))
        }
        // A bare `web:` overrides nothing.
        (_, YamlValue::Null) => base.clone(),
        _ => over.clone(),
    }
}

/// Converts a single string to a list with that item.
fn listed(node: &YamlNode) -> YamlNode {
    match &node.value {
        YamlValue::Text(_) => node.with(YamlValue::List(Rc::new(vec![node.clone()]))),
        _ => node.clone(),
    }
}

fn merge_maps(base: &YamlNode, over: &YamlNode) -> YamlNode {
    let mut entries: Map = base.entries().to_vec();
    for (key, node) in over.entries() {
        let at = entries.iter().position(|(name, _)| name == key);
        match (at, node.merge) {
            // Keep the removal marker, so that a later merge with a lower layer does not restore the key.
            (Some(at), MergeMode::Remove) => entries[at].1 = node.clone(),
            (Some(at), _) => entries[at].1 = merge(&entries[at].1, node),
            (None, _) => entries.push((key.clone(), node.clone())),
        }
    }
    over.with_entries(entries)
}

/// Drops the entries that are marked as removed. Called once all merging is done.
pub(crate) fn without_removed(node: &YamlNode) -> YamlNode {
    let YamlValue::Map(map) = &node.value else {
        return node.clone();
    };
    let left = map.iter().filter(|(_, node)| node.merge != MergeMode::Remove);
    node.with_entries(
        left.map(|(key, node)| (key.clone(), without_removed(node)))
            .collect(),
    )
}

/// Converts a list of `NAME=value` items, or of names, to the equivalent map. The source location of each
/// entry then uses its name instead of its list index.
pub(crate) fn keyed(node: &YamlNode) -> YamlNode {
    let YamlValue::List(items) = &node.value else {
        return node.clone();
    };
    let by_name = !matches!(node.location.name(), "depends_on" | "networks");
    let is_separator = |c: char| c == '=' || (c == ':' && node.location.name() == "extra_hosts");
    let one = |item: &YamlNode| {
        let text = item.text()?;
        let (name, value) = match text.split_once(is_separator) {
            Some((name, value)) => (name, YamlValue::Text(value.into())),
            None => (text, YamlValue::Null),
        };
        let location = if by_name {
            node.location.at(name, item.location.line)
        } else {
            item.location.clone()
        };
        let merge = item.merge;
        Some((
            name.into(),
            YamlNode {
                location,
                value,
                merge,
            },
        ))
    };
    let mut entries: Map = Vec::new();
    for (name, value) in items.iter().filter_map(one) {
        entries.retain(|(known, _)| *known != name); // the last one wins
        entries.push((name, value));
    }
    node.with_entries(entries)
}
