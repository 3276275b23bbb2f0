//! The rules by which the name of an object refers to its stack.
//!
//! A stack's name contains no `_`, so the prefix of a name such as `shop_db` identifies exactly one stack. An image
//! of a stack is stored as `shop//web:1`. No image reference contains `//`, so a stack's image can never take the
//! name of another image.

use crate::object::noun;
use crate::selector::validate_name;
use crate::wire::Kind;

const IMAGE_SEPARATOR: &str = "//";

/// Returns the stack that the prefix of `name` refers to, such as `shop` for `shop_db`. That stack need not exist.
pub fn prefix(name: &str) -> Option<&str> {
    let (stack, _) = name.split_once('_')?;
    validate_name(stack).is_ok().then_some(stack)
}

/// Returns the key under which `service` is charged for a shared resource: `shop_` for `shop_db`, or its own name if it has
/// no prefix. A deployer that is limited to one stack cannot create a service with another key.
pub fn owner(service: &str) -> &str {
    prefix(service).map_or(service, |stack| &service[..=stack.len()])
}

/// Adds the prefix of `stack` to `name`, unless the name already has it or `stack` is empty.
pub fn with_prefix(stack: &str, name: &str) -> String {
    if stack.is_empty() || prefix(name) == Some(stack) {
        name.to_owned()
    } else {
        format!("{stack}_{name}")
    }
}

/// Returns the name under which the cluster stores the image that the services of `stack` call `reference`.
pub fn stored_image_name(stack: &str, reference: &str) -> String {
    if stack.is_empty() {
        reference.to_owned()
    } else {
        format!("{stack}{IMAGE_SEPARATOR}{reference}")
    }
}

/// Splits the name of a stored image into its stack, which is empty if it has none, and its reference.
pub fn split_image_name(name: &str) -> (&str, &str) {
    name.split_once(IMAGE_SEPARATOR).unwrap_or(("", name))
}

/// Returns the CLI command with which the owner of an object shares it with `stack`.
pub fn share_command(kind: Kind, name: &str, stack: &str) -> String {
    // The names come from a stack file, and a user pastes the command into a shell.
    let [name, stack] = [name, stack].map(|text| shlex::try_quote(text).unwrap_or("NAME".into()));
    format!("bulkhead stack share {} {name} --with {stack}", noun(kind))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stack_prefix_of_an_object_name_ends_at_the_first_underscore() {
        for (name, stack) in [
            ("a_b_db", Some("a")),
            ("a-b_db", Some("a-b")),
            ("db", None),
            ("_db", None),
            ("DB_PASSWORD", None),
            ("a{{.Task.Slot}}_data", None),
        ] {
            assert_eq!(prefix(name), stack, "{name}");
        }
    }

    #[test]
    fn suggested_stack_share_command_quotes_names_with_shell_metacharacters() {
        let command = share_command(Kind::Secret, "a; reboot", "shop");
        assert_eq!(command, "bulkhead stack share secret 'a; reboot' --with shop");
    }

    #[test]
    fn services_of_a_stack_have_one_owner_that_no_other_service_has() {
        assert_eq!(
            ["shop_db", "shop_a_b", "shop"].map(owner),
            ["shop_", "shop_", "shop"]
        );
    }

    #[test]
    fn stack_prefix_is_added_only_once() {
        for (name, expected) in [("db", "a_db"), ("a_db", "a_db"), ("ab_db", "a_ab_db")] {
            assert_eq!(with_prefix("a", name), expected);
        }
    }
}
