//! Finds the object that a request names, by its name, its id or a prefix of its id.

use bulkhead_proto::object::{ObjectKindInfo, kind_info};
use bulkhead_proto::selector::{ObjectSelector, SHORT_ID_CHARS};
use bulkhead_proto::wire::{Kind, Node, object::Object as Any};
use bulkhead_proto::{Code, limits};
use bulkhead_raft::state::{ObjectKey, State};
pub(crate) use bulkhead_raft::state::{StateObject, current_spec};
use tonic::Status;

use super::check;
use crate::ownership::owner_stack;
pub(super) use crate::queries::{id_text, node_name};

/// Maximum number of objects that an error message lists when a name or id is unknown or ambiguous.
const MAX_CANDIDATES: usize = 5;
/// Maximum length of a selector, which is the name or id that a user gives for an object. Image references
/// are the longest names.
const MAX_SELECTOR_CHARS: usize = limits::MAX_IMAGE_REFERENCE_CHARS;

/// Resolves the kind of object that a request is about.
pub(crate) fn resolve_kind(kind: Kind) -> Result<ObjectKindInfo, Status> {
    kind_info(kind).ok_or_else(|| check::invalid("kind", "unknown object kind"))
}

/// Returns all objects of this kind, ordered by id and starting at `id`.
pub(crate) fn all_from<'a>(
    state: &'a State,
    what: ObjectKindInfo,
    id: &[u8],
) -> impl Iterator<Item = &'a Any> + use<'a> {
    let first = ObjectKey::parse(what.kind, id).unwrap_or(ObjectKey::first(what.kind));
    state.list_from(first).filter_map(|stored| stored.object.as_ref())
}

/// Returns the other node on the same machine as `node`, if that machine has two roles.
pub(crate) fn companion<'a>(state: &'a State, node: &Node) -> Option<&'a Node> {
    state.by_id(&node.companion_id)
}

/// Finds the object of kind `T` that `selector` names, by the rules of [`ObjectSelector`].
pub(crate) fn find<'a, T: StateObject>(state: &'a State, selector: &str) -> Result<&'a T, Status> {
    let found = find_any(state, T::ABOUT, selector)?;
    Ok(T::of_any(found).expect("only objects of this kind were searched"))
}

/// Like [`find`], for an optional filter: returns `None` if `selector` is empty.
pub(crate) fn find_if_named<'a, T: StateObject>(
    state: &'a State,
    selector: &str,
) -> Result<Option<&'a T>, Status> {
    (!selector.is_empty()).then(|| find(state, selector)).transpose()
}

/// Finds the object that `selector` names, for a kind that is only known at run time.
pub(crate) fn find_any<'a>(
    state: &'a State,
    what: ObjectKindInfo,
    selector: &str,
) -> Result<&'a Any, Status> {
    let ObjectKindInfo {
        noun,
        list_command: listing,
        ..
    } = what;
    if selector.is_empty() || selector.len() > MAX_SELECTOR_CHARS {
        return Err(Code::Invalid.to_status(
            format!("a {noun} name or id must have 1 to {MAX_SELECTOR_CHARS} characters"),
            format!("use the name or id that `bulkhead {listing}` shows"),
        ));
    }
    let text = untagged(what.kind, selector);
    let parsed = ObjectSelector::parse(text);
    let mut found: Vec<&Any> = all_from(state, what, &[])
        .filter(|object| {
            parsed.matches(
                object.id(),
                selectable_name(object).map(|name| untagged(what.kind, name)),
            )
        })
        .collect();
    // The id of a stack's object never makes a name ambiguous. Under release 0.1, its deployer could choose it.
    let has_name = |object: &Any| {
        object
            .name()
            .is_some_and(|name| untagged(what.kind, name) == text)
    };
    if found.iter().copied().any(has_name) {
        found.retain(|&object| has_name(object) || owner_stack(state, object).is_none_or(str::is_empty));
    }
    match found[..] {
        [found] => Ok(found),
        [] => Err(Code::NotFound.to_status(
            format!("there is no {noun} '{selector}'"),
            not_found_hint(state, what, selector),
        )),
        [..] => {
            let each = found.iter().map(|object| labelled(object.id(), object.name()));
            Err(ambiguous(noun, selector, each))
        }
    }
}

/// Returns the hint for a "not found" error, which suggests objects with similar names.
fn not_found_hint(state: &State, what: ObjectKindInfo, selector: &str) -> String {
    let listing = what.list_command;
    let all = || all_from(state, what, &[]);
    if let Some(named) =
        all().find(|object| object.name().map(|name| untagged(what.kind, name)) == Some(selector))
    {
        let id = id_text(named.id());
        return format!(
            "a string in this format is always treated as an id; the object with this name has the id {id}"
        );
    }
    if all().any(|object| id_text(object.id()).starts_with(selector)) {
        return format!(
            "use at least the first {SHORT_ID_CHARS} characters of an id, as `bulkhead {listing}` shows them"
        );
    }
    let names = all()
        .filter_map(Any::name)
        .filter(|name| is_similar(name, selector));
    let mut near: Vec<&str> = names.take(MAX_CANDIDATES).collect();
    near.sort_unstable();
    let all = format!("`bulkhead {listing}` lists the existing ones");
    if near.is_empty() {
        all
    } else {
        format!("did you mean {}? {all}", near.join(", "))
    }
}

/// Returns an object's name, or `None` if objects of this kind have no names. Returns an empty name if the
/// object was replaced by a newer object with the same name.
fn selectable_name(object: &Any) -> Option<&str> {
    match (object.name(), object.kind()) {
        (None, Kind::Secret | Kind::Config | Kind::Image | Kind::Node) => Some(""),
        (name, _) => name,
    }
}

/// Returns a name as users type it: an image's name without `:latest`.
pub(crate) fn untagged(kind: Kind, name: &str) -> &str {
    if kind == Kind::Image {
        name.strip_suffix(":latest").unwrap_or(name)
    } else {
        name
    }
}

/// Returns the error for a selector that matches several objects.
pub(crate) fn ambiguous(
    noun: &str,
    selector: &str,
    candidates: impl ExactSizeIterator<Item = String>,
) -> Status {
    let count = candidates.len();
    let mut listed: Vec<String> = candidates.take(MAX_CANDIDATES).collect();
    if count > MAX_CANDIDATES {
        listed.push("…".into());
    }
    Code::Ambiguous.to_status(
        format!("'{selector}' matches {count} {noun}s: {}", listed.join(", ")),
        "use the whole id; `--no-trunc` shows it",
    )
}

/// Formats an object's name and short id for an error message.
pub(crate) fn label<T: StateObject>(object: &T) -> String {
    labelled(object.id(), object.name())
}

/// Formats an object's kind, name and short id for an error message. If the object is hidden from the calling
/// user, the text only gives its kind.
pub(crate) fn describe<T: StateObject>(state: &State, object: &T) -> String {
    if state.contains(object) {
        format!("{} {}", T::ABOUT.noun, label(object))
    } else {
        format!("a {} of another stack", T::ABOUT.noun)
    }
}

/// Formats an id and an optional name for an error message, like [`label`].
pub(crate) fn labelled(id: &[u8], name: Option<&str>) -> String {
    let id = id_text(id);
    let short = id.get(..SHORT_ID_CHARS).unwrap_or(&id);
    match name {
        None => short.to_owned(),
        Some(name) => format!("{name} ({short})"),
    }
}

/// Returns whether two names are similar: one contains the other, or they are at most two edits apart.
fn is_similar(name: &str, typed: &str) -> bool {
    const EDITS: usize = 2;
    let holds = typed.len() >= 3 && (name.contains(typed) || typed.contains(name));
    let comparable = (EDITS + 1..=limits::MAX_NAME_CHARS).contains(&typed.chars().count())
        && name.len().abs_diff(typed.len()) <= EDITS;
    holds || comparable && strsim::levenshtein(name, typed) <= EDITS
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::NodeId;
    use bulkhead_proto::object::IntoObject as _;
    use bulkhead_proto::wire::{Role, Secret};

    use super::super::testing::{assert_error, node, secret, state};
    use super::*;

    #[test]
    fn object_is_found_by_name_id_and_prefix() {
        let state = state([node(0xAA, "one", Role::Worker), node(0xAB, "two", Role::Manager)]);
        let base32 = NodeId::from_bytes([0xAA; 16]).to_string();
        let hex = "aa".repeat(16);
        for selector in [
            "one",
            &base32,
            &hex,
            &hex.to_uppercase(),
            &base32[..SHORT_ID_CHARS],
        ] {
            assert_eq!(
                find::<Node>(&state, selector).expect(selector).name,
                "one",
                "{selector}"
            );
        }
    }

    #[test]
    fn unknown_object_name_is_rejected_with_suggestions() {
        let state = state([
            node(0xAA, "worker-1", Role::Worker),
            node(0xAB, "worker-2", Role::Worker),
        ]);
        let check = |selector: &str, code, message: &str, hint: &str| {
            let status = find::<Node>(&state, selector).expect_err(selector);
            assert_error(&status, code, message, hint);
        };
        check(
            "",
            Code::Invalid,
            "a node name or id must have",
            "bulkhead node ls",
        );
        check(
            &"x".repeat(300),
            Code::Invalid,
            "a node name or id must have",
            "bulkhead node ls",
        );
        check(
            "worker-3",
            Code::NotFound,
            "there is no node 'worker-3'",
            "did you mean worker-1, worker-2?",
        );
        check(
            "zzzzzz",
            Code::NotFound,
            "there is no node 'zzzzzz'",
            "`bulkhead node ls` lists",
        );
        let start = &NodeId::from_bytes([0xAA; 16]).to_string()[..SHORT_ID_CHARS - 1];
        check(
            start,
            Code::NotFound,
            "there is no node",
            "at least the first 12 characters of an id",
        );
    }

    #[test]
    fn lookup_by_node_id_is_not_shadowed_by_another_node_with_that_id_as_its_name() {
        let id = NodeId::from_bytes([0xAA; 16]).to_string();
        let short = &id[..SHORT_ID_CHARS];
        let named = |name: &str| state([node(0xAA, "victim", Role::Worker), node(1, name, Role::Worker)]);
        for name in [&id, &"aa".repeat(16)] {
            assert_eq!(find::<Node>(&named(name), name).expect("an id").name, "victim");
        }
        let both = find::<Node>(&named(short), short).expect_err("either may be meant");
        let each = format!("'{short}' matches 2 nodes: {short} (aeaqcaibaeaq), victim ({short})");
        assert_error(&both, Code::Ambiguous, &each, "whole id");
    }

    #[test]
    fn object_whose_name_looks_like_an_id_is_still_found_by_its_real_id() {
        let name = "a".repeat(26);
        let state = state([node(1, &name, Role::Worker)]);
        let own = NodeId::from_bytes([1; 16]).to_string();
        assert_eq!(find::<Node>(&state, &own).expect("by id").name, name);
        let status = find::<Node>(&state, &name).expect_err("no node has this id");
        assert_error(&status, Code::NotFound, "there is no node", &own);
    }

    #[test]
    fn id_of_a_stacks_object_does_not_make_a_name_ambiguous() {
        let name = &id_text(&[0xAA; 16])[..SHORT_ID_CHARS];
        let chosen = Secret {
            id: vec![0xAA; 16],
            name: "blog_key".into(),
            stack: "blog".into(),
            ..Default::default()
        };
        let state = state([chosen.into_object(), secret(1, name)]);
        assert_eq!(find::<Secret>(&state, name).expect("a name").id, [1; 16]);
    }
}
