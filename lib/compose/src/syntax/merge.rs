//! Merges one part of a stack file into another, for override files, `extends` and `include`.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use crate::syntax::yaml::{Map, YamlMergeMode, YamlNode, YamlValue};

/// The stack file keys whose lists an override file replaces instead of extending, because concatenating two
/// commands makes no sense.
const REPLACED_LISTS: &[&str] = &["command", "entrypoint", "test"];
/// The stack file keys whose value can be written as either a list or a map.
const MAP_LIKE_LISTS: &[&str] = &[
    "environment",
    "labels",
    "annotations",
    "sysctls",
    "depends_on",
    "networks",
    "additional_contexts",
];

/// The stack file keys whose list may be written as a single item.
const SCALAR_OR_LIST_KEYS: &[&str] = &["env_file", "label_file", "tmpfs", "dns", "dns_search", "dns_opt"];

/// Merges `over` into `base`: maps are merged, lists are concatenated, and otherwise `over` takes precedence.
pub(crate) fn merge(base: &YamlNode, over: &YamlNode) -> YamlNode {
    let name = over.location.name();
    let is_list = |node: &YamlNode| matches!(node.value, YamlValue::List(_));
    let is_map = |node: &YamlNode| matches!(node.value, YamlValue::Map(_));
    if over.merge != YamlMergeMode::Add || (REPLACED_LISTS.contains(&name) && !is_map(base)) {
        return over.clone();
    }
    // Here a name without a value replaces the earlier value: it stands for the shell's variable, or for the
    // default condition.
    let has_variables = matches!(name, "environment" | "args") && !is_service(over);
    if (has_variables && is_map(over)) || ((has_variables || name == "depends_on") && is_list(over)) {
        return merge_maps(&keyed(base), &keyed(over), |_, over| over.clone());
    }
    if MAP_LIKE_LISTS.contains(&name) && (is_list(base) || is_list(over)) {
        return merge_maps(&keyed(base), &keyed(over), merge);
    }
    if name == "extra_hosts" && !is_service(over) && (is_map(base) || is_map(over)) {
        return merge(&host_list(base), &host_list(over));
    }
    if name == "build" && base.text().or(over.text()).is_some() && (is_map(base) || is_map(over)) {
        return merge(&with_context_key(base), &with_context_key(over));
    }
    if SCALAR_OR_LIST_KEYS.contains(&name) && base.text().or(over.text()).is_some() {
        return merge(&listed(base), &listed(over));
    }
    match (&base.value, &over.value) {
        (YamlValue::Map(_), YamlValue::Map(_)) => merge_maps(base, over, merge),
        (YamlValue::List(_), YamlValue::List(_)) => {
            let known: BTreeSet<&str> = over.items().iter().filter_map(YamlNode::text).collect();
            let is_repeated = |item: &&YamlNode| item.text().is_some_and(|text| known.contains(text));
            let items = base
                .items()
                .iter()
                .filter(|item| !is_repeated(item))
                .chain(over.items());
            over.with(YamlValue::List(Rc::new(items.cloned().collect())))
        }
        // A bare `web:` overrides nothing.
        (_, YamlValue::Null) => base.clone(),
        _ => over.clone(),
    }
}

/// Returns whether a YAML node is the definition of a service. The check is needed because a service's name
/// may equal a key such as `command`.
fn is_service(node: &YamlNode) -> bool {
    node.location.key().strip_prefix("services.") == Some(node.location.name())
}

/// Converts a single string to a list with that item.
fn listed(node: &YamlNode) -> YamlNode {
    match &node.value {
        YamlValue::Text(_) => node.with(YamlValue::List(Rc::new(vec![node.clone()]))),
        _ => node.clone(),
    }
}

/// Converts a map of `extra_hosts` to a list of `NAME=ADDRESS`. A host can have several addresses, so an
/// override file adds addresses instead of replacing them.
fn host_list(node: &YamlNode) -> YamlNode {
    let YamlValue::Map(hosts) = &node.value else {
        return node.clone();
    };
    let mut items = Vec::new();
    for (name, addresses) in hosts.iter() {
        for address in addresses.one_or_more() {
            let entry = format!("{name}={}", address.text().unwrap_or_default());
            items.push(address.with(YamlValue::Text(entry.into())));
        }
    }
    node.with(YamlValue::List(Rc::new(items)))
}

/// Converts `build: PATH` to `build: {context: PATH}`.
fn with_context_key(node: &YamlNode) -> YamlNode {
    if node.text().is_none() {
        return node.clone();
    }
    let location = node.location.at("context", node.location.line);
    node.with_entries(vec![(
        "context".into(),
        YamlNode::null(location).with(node.value.clone()),
    )])
}

/// Merges two maps, and uses `combine` for the values of keys that both have.
fn merge_maps(base: &YamlNode, over: &YamlNode, combine: fn(&YamlNode, &YamlNode) -> YamlNode) -> YamlNode {
    let mut entries: Map = base.entries().to_vec();
    let positions: BTreeMap<&str, usize> = base.entries().iter().map(|(key, _)| &**key).zip(0..).collect();
    for (key, node) in over.entries() {
        match positions.get(&**key).and_then(|&index| entries.get_mut(index)) {
            Some((_, known)) => *known = combine(known, node),
            None => entries.push((key.clone(), node.clone())),
        }
    }
    over.with_entries(entries)
}

/// Drops the YAML values that are tagged `!reset`. Until this function runs, such a value stays in the tree,
/// so that it also removes the key from each earlier file that is merged.
pub(crate) fn without_removed(node: &YamlNode) -> YamlNode {
    let is_kept = |node: &YamlNode| node.merge != YamlMergeMode::Remove;
    let value = match &node.value {
        YamlValue::Map(map) => {
            let kept = map.iter().filter(|(_, node)| is_kept(node));
            YamlValue::Map(Rc::new(
                kept.map(|(key, node)| (key.clone(), without_removed(node)))
                    .collect(),
            ))
        }
        YamlValue::List(items) => {
            let kept = items.iter().filter(|item| is_kept(item));
            YamlValue::List(Rc::new(kept.map(without_removed).collect()))
        }
        YamlValue::Null | YamlValue::Text(_) => node.value.clone(),
    };
    YamlNode::null(node.location.clone()).with(value)
}

/// Converts a list of `NAME=value` items, or of names, to the equivalent map. The source location of each
/// entry then uses its name instead of its list index.
pub(crate) fn keyed(node: &YamlNode) -> YamlNode {
    let YamlValue::List(items) = &node.value else {
        return node.clone();
    };
    let by_name = !matches!(node.location.name(), "depends_on" | "networks");
    let one = |item: &YamlNode| {
        let text = item.text()?;
        let (name, value) = match text.split_once('=') {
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
    // The last entry with a name wins.
    let mut entries: Map = items.iter().rev().filter_map(one).collect();
    let mut names = BTreeSet::new();
    entries.retain(|(name, _)| names.insert(name.clone()));
    entries.reverse();
    node.with_entries(entries)
}
