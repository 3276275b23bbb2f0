//! Finds the images, secrets, configs and networks that a service spec refers to.
//!
//! A spec can refer to the objects that the caller may read, including those that are shared with its stacks.
//! Any other object is reported exactly like one that does not exist.

use bulkhead_proto::selector::ObjectSelector;
use bulkhead_proto::wire::Image;
use bulkhead_proto::wire::object::Object as Any;
use bulkhead_proto::{Code, stack_name};
use bulkhead_raft::state::{ObjectKey, State};
use tonic::Status;

use crate::api::control::object::{StateObject, find_any, id_text, untagged};
use crate::ownership::{check_consent, owner_stack};

/// Finds the object that a service of `stack` refers to by its name, its id or a prefix of its id. Fails with
/// [`Code::UnknownReference`] if there is none, and with [`Code::NotShared`] if its owner has not shared it
/// with `stack`.
pub(crate) fn find<T: StateObject>(state: &State, stack: &str, selector: &str) -> Result<T, Status> {
    let found = match find_exactly::<T>(state, selector) {
        Some(found) => found,
        None => {
            let found = find_any(state, T::ABOUT, selector).map_err(|status| match status.code() {
                tonic::Code::NotFound => missing_error::<T>(stack, selector),
                _ => status,
            })?;
            // Under release 0.1, another stack could choose an id that starts with a name.
            if owner_stack(state, found).is_some_and(|owner| !owner.is_empty() && owner != stack) {
                return Err(missing_error::<T>(stack, selector));
            }
            found
        }
    };
    check_consent(found, stack)?;
    T::of_any(found)
        .cloned()
        .ok_or_else(|| missing_error::<T>(stack, selector))
}

/// Finds an object that a service refers to, like [`find`], but by its exact id.
pub(crate) fn find_by_id<T: StateObject>(state: &State, stack: &str, id: &[u8]) -> Result<T, Status> {
    find(state, stack, &id_text(id))
}

/// Finds the image that a service refers to, like [`find`]. The stack's own image takes precedence over a
/// cluster-wide image of the same name.
pub(crate) fn find_image(state: &State, stack: &str, reference: &str) -> Result<Image, Status> {
    let own_name = stack_name::stored_image_name(stack, reference);
    match find_exactly::<Image>(state, &own_name).and_then(Image::of_any) {
        Some(own) if own.stack == stack => Ok(own.clone()),
        _ => find(state, stack, reference),
    }
}

/// Returns whether the image reference in a service spec is the name of `image`, with or without the prefix
/// of the image's stack.
pub(crate) fn is_image_name(image: &Image, reference: &str) -> bool {
    let names = [image.name.as_str(), stack_name::split_image_name(&image.name).1];
    names
        .map(|name| untagged(Image::KIND, name))
        .contains(&untagged(Image::KIND, reference))
}

/// Returns the object with exactly this name or id.
fn find_exactly<'a, T: StateObject>(state: &'a State, selector: &str) -> Option<&'a Any> {
    let stored = match ObjectSelector::parse(selector) {
        ObjectSelector::Id(id) => state.get(ObjectKey::new(T::KIND, id?)),
        ObjectSelector::NameOrPrefix(name) => state
            .by_name(T::KIND, name)
            .or_else(|| state.by_name(T::KIND, &format!("{name}:latest"))),
    };
    stored?.object.as_ref()
}

/// Returns the error for a missing object that a spec refers to. With [`Code::NotFound`], clients would conclude that
/// the service itself was not found.
fn missing_error<T: StateObject>(stack: &str, selector: &str) -> Status {
    let noun = T::ABOUT.noun;
    let verb = if T::KIND == Image::KIND { "load" } else { "create" };
    let mut hint = format!("create the {noun} first with `bulkhead {noun} {verb}`, or correct its name");
    if !stack.is_empty() {
        let command = stack_name::share_command(T::KIND, selector, stack);
        hint += &format!("; if it belongs to someone else, its owner must run `{command}`");
    }
    Code::UnknownReference.to_status(
        format!("the service refers to an object that does not exist: there is no {noun} '{selector}'"),
        hint,
    )
}
