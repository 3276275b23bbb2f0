//! Rules for selecting an object by name or id, and for valid names, so that a name is never mistaken for an
//! id or the reverse.
//!
//! - A string with the format of a full id is always an id, and no new object can have such a name.
//! - Any other string is a name. With at least [`SHORT_ID_CHARS`] characters, the length that tables show, it
//!   may also be an id prefix. If it is one object's name and another's id prefix, it is ambiguous and the
//!   user must be more specific. The exception is the id of a stack's object, to which the managers prefer the name.
//! - Tasks and join tokens have no names, so any id prefix selects them.
//!
//! Finding an id that starts with a given 12-character name takes 2^60 attempts. A node that chooses its own
//! name never gets one that is a prefix of a current or past id.

use data_encoding::HEXLOWER_PERMISSIVE;

pub use crate::ids::SHORT_ID_CHARS;
use crate::ids::{ID_BYTES, ID_CHARS, base32_lower};
use crate::limits::MAX_NAME_CHARS;
use crate::text::quoted;

/// The name, id or id prefix by which a user refers to an object.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ObjectSelector<'a> {
    /// A full id, or `None` if the text has the format of an id but does not decode.
    Id(Option<[u8; ID_BYTES]>),
    /// A name or an id prefix.
    NameOrPrefix(&'a str),
}

impl<'a> ObjectSelector<'a> {
    /// Parses the name, id or id prefix by which a user refers to an object.
    pub fn parse(text: &'a str) -> Self {
        let decoded = match is_id(text) {
            false => return Self::NameOrPrefix(text),
            true if text.len() == ID_CHARS => base32_lower().decode(text.as_bytes()),
            true => HEXLOWER_PERMISSIVE.decode(text.as_bytes()),
        };
        Self::Id(decoded.ok().and_then(|id| id.try_into().ok()))
    }

    /// Returns whether the selector matches an object. `name` is `None` for kinds without names.
    pub fn matches(&self, id: &[u8], name: Option<&str>) -> bool {
        let written = || base32_lower().encode(id);
        match (*self, name) {
            (Self::Id(meant), _) => meant.is_some_and(|meant| meant == id),
            (Self::NameOrPrefix(text), None) => !text.is_empty() && written().starts_with(text),
            (Self::NameOrPrefix(text), Some(name)) => text == name || is_id_prefix(text, &written()),
        }
    }
}

/// Returns whether `text` has the format of a full id: 26 base32 or 32 hex characters.
pub fn is_id(text: &str) -> bool {
    match text.len() {
        ID_CHARS => text.bytes().all(|b| matches!(b, b'a'..=b'z' | b'2'..=b'7')),
        length => length == 2 * ID_BYTES && text.bytes().all(|b| b.is_ascii_hexdigit()),
    }
}

/// Returns whether `text` is a long enough prefix of `id`, which may also be a key fingerprint.
pub fn is_id_prefix(text: &str, id: &str) -> bool {
    text.len() >= SHORT_ID_CHARS && id.starts_with(text)
}

/// An invalid object name.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NameError {
    /// The name is empty, too long or has invalid characters.
    #[error("'{0}' is not a valid name")]
    Characters(String),
    /// The name, which is used as a file name, is empty, too long or has invalid characters.
    #[error("'{0}' is not a valid name")]
    File(String),
    /// The name of a service is empty, too long or has invalid characters.
    #[error("'{0}' is not a valid name")]
    Service(String),
    /// The name would be mistaken for an id.
    #[error("'{0}' is not a valid name: it has the format of an id")]
    Id(String),
}

impl NameError {
    /// Returns a hint on how to fix the error.
    pub fn hint(&self) -> &'static str {
        match self {
            Self::Characters(_) => {
                "use a-z, 0-9 and '-', start with a letter, end without '-', at most 63 characters"
            }
            Self::File(_) => {
                "use letters, digits, '_', '.' and '-', start with a letter or digit, at most 63 characters"
            }
            Self::Service(_) => {
                "use a-z, 0-9, '-' and '_', start and end with a letter or digit, at most 63 characters"
            }
            Self::Id(_) => "shorten the name, or add a '-'",
        }
    }
}

/// Validates an object name: a DNS label (RFC 1035 §2.3.1), since it becomes part of host names. Existing
/// names may predate the stricter [`validate_new_name`].
///
/// # Errors
/// Fails with [`NameError::Characters`].
pub fn validate_name(text: &str) -> Result<(), NameError> {
    let inner = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
    let good = text.len() <= MAX_NAME_CHARS
        && text.starts_with(|c: char| c.is_ascii_lowercase())
        && !text.ends_with('-')
        && text.chars().all(inner);
    if good {
        Ok(())
    } else {
        Err(NameError::Characters(quoted(text)))
    }
}

/// Validates the name of a service. It can be any name that Swarm allows, in lowercase.
///
/// # Errors
/// Fails with [`NameError::Service`].
pub fn validate_member_name(text: &str) -> Result<(), NameError> {
    let is_swarm_name = has_member_characters(text) && !text.ends_with(['_', '-']);
    if is_swarm_name || is_basic_member_name(text) {
        Ok(())
    } else {
        Err(NameError::Service(quoted(text)))
    }
}

/// Returns whether every feature version allows this name for a service or network: a plain name ([`validate_name`]), or a
/// stack's name and a name from its stack file, joined by an underscore.
pub fn is_basic_member_name(text: &str) -> bool {
    match text.split_once('_') {
        Some((stack, own)) => {
            text.len() <= MAX_NAME_CHARS && validate_name(stack).is_ok() && has_member_characters(own)
        }
        None => validate_name(text).is_ok(),
    }
}

fn has_member_characters(text: &str) -> bool {
    let inner = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || "_-".contains(c);
    text.len() <= MAX_NAME_CHARS
        && text.starts_with(|c: char| c.is_ascii_alphanumeric())
        && text.chars().all(inner)
}

/// Validates the name of a network, which is in no host name. As in Docker, it can have several words.
///
/// # Errors
/// Fails with [`NameError::File`].
pub fn validate_network_name(text: &str) -> Result<(), NameError> {
    if text.len() <= MAX_NAME_CHARS && text.split(' ').all(is_file_name) {
        Ok(())
    } else {
        Err(NameError::File(quoted(text)))
    }
}

fn is_file_name(text: &str) -> bool {
    let inner = |c: char| c.is_ascii_alphanumeric() || "_.-".contains(c);
    text.len() <= MAX_NAME_CHARS
        && text.starts_with(|c: char| c.is_ascii_alphanumeric())
        && text.chars().all(inner)
}

/// Validates the name of a new object whose name becomes a file or directory name rather than a host name.
/// Container engines allow the same names.
///
/// # Errors
/// Fails with [`NameError`].
pub fn validate_new_file_name(text: &str) -> Result<(), NameError> {
    if !is_file_name(text) {
        return Err(NameError::File(quoted(text)));
    }
    reject_id(text)
}

/// Validates the name of a new object.
///
/// # Errors
/// Fails with [`NameError`].
pub fn validate_new_name(text: &str) -> Result<(), NameError> {
    validate_name(text)?;
    reject_id(text)
}

/// Checks that the name of a new object cannot be mistaken for an id.
///
/// # Errors
/// Fails with [`NameError::Id`].
pub fn reject_id(text: &str) -> Result<(), NameError> {
    if is_id(text) {
        Err(NameError::Id(quoted(text)))
    } else {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::NodeId;

    const VICTIM: [u8; ID_BYTES] = [0xA5; ID_BYTES];

    fn selects(text: &str, id: u8, name: &str) -> bool {
        ObjectSelector::parse(text).matches(&[id; ID_BYTES], Some(name))
    }

    #[test]
    fn lookup_by_full_id_does_not_match_an_object_whose_name_equals_that_id() {
        let (whole, other) = (NodeId::from_bytes(VICTIM).to_string(), 7);
        let hex = "a5".repeat(ID_BYTES);
        for text in [&whole, &hex, &hex.to_uppercase()] {
            assert!(selects(text, 0xA5, "web"), "{text}");
            assert!(
                !selects(text, other, text),
                "{text} is an id, even if another object has that name"
            );
        }
        for length in SHORT_ID_CHARS..ID_CHARS {
            let start = &whole[..length];
            assert!(
                selects(start, 0xA5, "web"),
                "an id prefix matches, so an equal name is ambiguous: {start}"
            );
        }
    }

    #[test]
    fn short_id_prefix_matches_only_unnamed_objects_such_as_tasks() {
        let whole = NodeId::from_bytes(VICTIM).to_string();
        let short = &whole[..SHORT_ID_CHARS - 1];
        assert!(!selects(short, 0xA5, "web") && selects(short, 7, short));
        let task = |text: &str| ObjectSelector::parse(text).matches(&VICTIM, None);
        assert!(task(short) && task(&whole[..1]) && !task("") && !task("web"));
    }

    #[test]
    fn lookup_by_an_id_in_non_canonical_form_matches_no_object() {
        let mut twin = NodeId::from_bytes([0; ID_BYTES]).to_string();
        twin.pop();
        twin.push('b'); // differs only in the trailing bits
        assert!(!selects(&twin, 0, &twin));
    }

    #[test]
    fn object_names_used_as_file_names_follow_docker_naming_rules() {
        for good in ["db_password", "TLS.key", "1a", "a-", &"a".repeat(63)] {
            assert_eq!(validate_new_file_name(good), Ok(()), "{good}");
        }
        for bad in ["", ".", "..", "_a", "-a", "a/b", "a b", "é", &"a".repeat(64)] {
            assert!(
                matches!(validate_new_file_name(bad), Err(NameError::File(_))),
                "{bad}"
            );
        }
        assert!(matches!(
            validate_new_file_name(&"a5".repeat(ID_BYTES)),
            Err(NameError::Id(_))
        ));
    }

    #[test]
    fn name_of_an_object_in_a_stack_may_have_the_stack_prefix() {
        for good in [
            "web",
            "shop_web",
            "shop_db_2",
            "shop_1a",
            "my-shop_nightly-copy",
            "shop__web",
            "3proxy",
        ] {
            assert_eq!(validate_member_name(good), Ok(()), "{good}");
        }
        for bad in [
            "", "_web", "shop_", "Shop_web", "shop_Web", "shop_a.b", "shop.web",
        ] {
            assert!(validate_member_name(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn network_name_can_have_words_but_no_flags_or_control_characters() {
        for good in ["shop_front", "My.Net", "test 01"] {
            assert_eq!(validate_network_name(good), Ok(()), "{good}");
        }
        for bad in [
            "",
            " a",
            "a ",
            "a  b",
            "a --force",
            "a\nb",
            "a/b",
            &"a".repeat(64),
        ] {
            assert!(validate_network_name(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn object_name_must_be_a_dns_label_and_must_not_look_like_an_id() {
        for good in [
            "web",
            "db1",
            "cafe",
            "node-3",
            "loadbalancer",
            "elasticsearch",
            &"a".repeat(63),
        ] {
            assert_eq!(validate_new_name(good), Ok(()), "{good}");
        }
        for bad in [
            "",
            "Web",
            "-a",
            "a-",
            "1a",
            "a_b",
            "a.b",
            "../x",
            "w\u{202e}eb",
            &"a".repeat(64),
        ] {
            assert!(
                matches!(validate_new_name(bad), Err(NameError::Characters(_))),
                "{bad}"
            );
        }
        for id in [&"a".repeat(ID_CHARS), &"a5".repeat(ID_BYTES)] {
            assert!(matches!(validate_new_name(id), Err(NameError::Id(_))), "{id}");
            assert_eq!(validate_name(id), Ok(()), "an existing name stays valid");
        }
    }
}
