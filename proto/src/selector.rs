//! Rules for selecting an object by name or id, and for valid names, so that a name is never mistaken for an
//! id or the reverse.
//!
//! - A text of the shape of a whole id is an id, whatever anything is called, and no new object gets such a name.
//! - Any other text is a name. From [`SHORT_ID_CHARS`] characters on, which is what tables show of an id, it may be the start of
//!   an id as well. Where it is one object's name and the start of another one's id it means both: whoever typed it has to say
//!   more, and nothing is chosen for him.
//! - Tasks and tickets have no names, so any start of their ids will do.
//!
//! Nobody can make an id that begins like a name of twelve characters: that takes 2^60 tries. And a node that names itself never
//! gets a name that begins an id which the cluster knows, or knew.

use data_encoding::HEXLOWER_PERMISSIVE;

use crate::ids::{ID_BYTES, ID_CHARS, base32_lower};
use crate::limits::NAME_CHARS;
use crate::text::quoted;

/// Characters that tables show of an id, and the fewest that stand for it where names could be meant.
pub const SHORT_ID_CHARS: usize = 12;

/// What somebody typed to name an object.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Selector<'a> {
    /// The one id; none where the text has the shape of an id, and is none.
    Id(Option<[u8; ID_BYTES]>),
    /// A name, or the start of an id.
    NameOrStart(&'a str),
}

impl<'a> Selector<'a> {
    /// Reads what was typed.
    pub fn parse(text: &'a str) -> Self {
        let decoded = match is_id(text) {
            false => return Self::NameOrStart(text),
            true if text.len() == ID_CHARS => base32_lower().decode(text.as_bytes()),
            true => HEXLOWER_PERMISSIVE.decode(text.as_bytes()),
        };
        Self::Id(decoded.ok().and_then(|id| id.try_into().ok()))
    }

    /// Whether the object of this id, and of this name if its kind has names, is meant.
    pub fn means(&self, id: &[u8], name: Option<&str>) -> bool {
        let written = || base32_lower().encode(id);
        match (*self, name) {
            (Self::Id(meant), _) => meant.is_some_and(|meant| meant == id),
            (Self::NameOrStart(text), None) => !text.is_empty() && written().starts_with(text),
            (Self::NameOrStart(text), Some(name)) => text == name || starts_id(text, &written()),
        }
    }
}

/// Whether the text has the shape of a whole id: 26 characters of base32, or 32 of hex.
pub fn is_id(text: &str) -> bool {
    match text.len() {
        ID_CHARS => text.bytes().all(|b| matches!(b, b'a'..=b'z' | b'2'..=b'7')),
        length => length == 2 * ID_BYTES && text.bytes().all(|b| b.is_ascii_hexdigit()),
    }
}

/// Whether the text is long enough to stand for an id, or for a key's fingerprint, and begins like this one.
pub fn starts_id(text: &str, id: &str) -> bool {
    text.len() >= SHORT_ID_CHARS && id.starts_with(text)
}

/// A text that no object is called.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NameError {
    /// Other characters, too many of them, or none.
    #[error("'{0}' is not a name")]
    Characters(String),
    /// Other characters than what becomes a file's name may have, too many of them, or none.
    #[error("'{0}' is not a name")]
    File(String),
    /// It would be taken for an id.
    #[error("'{0}' has the shape of an id, so it cannot be a name")]
    Id(String),
}

impl NameError {
    /// What to do instead.
    pub fn hint(&self) -> &'static str {
        match self {
            Self::Characters(_) => {
                "use a-z, 0-9 and '-', start with a letter, end without '-', at most 63 characters"
            }
            Self::File(_) => {
                "use letters, digits, '_', '.' and '-', start with a letter or digit, at most 63 characters"
            }
            Self::Id(_) => "make it shorter, or put a '-' into it",
        }
    }
}

/// Checks what an object is called: a DNS label (RFC 1035 §2.3.1), since it becomes part of host names. An object may have had
/// its name for longer than there is [`new_name`].
///
/// # Errors
/// [`NameError::Characters`].
pub fn name(text: &str) -> Result<(), NameError> {
    let inner = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
    let good = text.len() <= NAME_CHARS
        && text.starts_with(|c: char| c.is_ascii_lowercase())
        && !text.ends_with('-')
        && text.chars().all(inner);
    match good {
        true => Ok(()),
        false => Err(NameError::Characters(quoted(text))),
    }
}

/// Checks what a service or network is called: [`name`], or that of an application, `_`, and what its file calls it.
///
/// # Errors
/// [`NameError::Characters`].
pub fn member_name(text: &str) -> Result<(), NameError> {
    let Some((stack, own)) = text.split_once('_') else {
        return name(text);
    };
    let inner = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || "_-".contains(c);
    let good = text.len() <= NAME_CHARS
        && name(stack).is_ok()
        && own.starts_with(|c: char| c.is_ascii_alphanumeric())
        && own.chars().all(inner);
    match good {
        true => Ok(()),
        false => Err(NameError::Characters(quoted(text))),
    }
}

/// Checks the name of a new object that becomes no host's name, but a file's or folder's: container engines allow the same.
///
/// # Errors
/// [`NameError`].
pub fn new_file_name(text: &str) -> Result<(), NameError> {
    let inner = |c: char| c.is_ascii_alphanumeric() || "_.-".contains(c);
    let starts = text.starts_with(|c: char| c.is_ascii_alphanumeric());
    match starts && text.len() <= NAME_CHARS && text.chars().all(inner) {
        false => Err(NameError::File(quoted(text))),
        true if is_id(text) => Err(NameError::Id(quoted(text))),
        true => Ok(()),
    }
}

/// Checks the name that an object is to get.
///
/// # Errors
/// [`NameError`].
pub fn new_name(text: &str) -> Result<(), NameError> {
    name(text)?;
    match is_id(text) {
        true => Err(NameError::Id(quoted(text))),
        false => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::NodeId;

    const VICTIM: [u8; ID_BYTES] = [0xA5; ID_BYTES];

    fn means(text: &str, id: u8, name: &str) -> bool {
        Selector::parse(text).means(&[id; ID_BYTES], Some(name))
    }

    #[test]
    fn no_name_takes_an_id_that_is_typed_or_copied() {
        let (whole, other) = (NodeId::from_bytes(VICTIM).to_string(), 7);
        let hex = "a5".repeat(ID_BYTES);
        for text in [&whole, &hex, &hex.to_uppercase()] {
            assert!(means(text, 0xA5, "web"), "{text}");
            assert!(
                !means(text, other, text),
                "{text} is the id, whatever another one is called"
            );
        }
        for length in SHORT_ID_CHARS..ID_CHARS {
            let start = &whole[..length];
            assert!(
                means(start, 0xA5, "web"),
                "so a name like it makes two that are meant: {start}"
            );
        }
    }

    #[test]
    fn a_short_text_is_a_name_where_there_are_names() {
        let whole = NodeId::from_bytes(VICTIM).to_string();
        let short = &whole[..SHORT_ID_CHARS - 1];
        assert!(!means(short, 0xA5, "web") && means(short, 7, short));
        let task = |text: &str| Selector::parse(text).means(&VICTIM, None);
        assert!(task(short) && task(&whole[..1]) && !task("") && !task("web"));
    }

    #[test]
    fn what_looks_like_an_id_and_is_none_means_nothing() {
        let mut twin = NodeId::from_bytes([0; ID_BYTES]).to_string();
        twin.pop();
        twin.push('b'); // differs only in bits that decode to nothing
        assert!(!means(&twin, 0, &twin));
    }

    #[test]
    fn names_of_files_are_those_that_container_engines_allow() {
        for good in ["db_password", "TLS.key", "1a", "a-", &"a".repeat(63)] {
            assert_eq!(new_file_name(good), Ok(()), "{good}");
        }
        for bad in ["", ".", "..", "_a", "-a", "a/b", "a b", "é", &"a".repeat(64)] {
            assert!(matches!(new_file_name(bad), Err(NameError::File(_))), "{bad}");
        }
        assert!(matches!(
            new_file_name(&"a5".repeat(ID_BYTES)),
            Err(NameError::Id(_))
        ));
    }

    #[test]
    fn a_service_of_an_application_begins_with_its_name() {
        for good in ["web", "shop_web", "shop_db_2", "shop_1a", "my-shop_nightly-copy"] {
            assert_eq!(member_name(good), Ok(()), "{good}");
        }
        for bad in [
            "",
            "_web",
            "shop_",
            "Shop_web",
            "shop__web",
            "shop_Web",
            "shop_a.b",
            "shop.web",
        ] {
            assert!(member_name(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn names_are_dns_labels_and_no_ids() {
        for good in [
            "web",
            "db1",
            "cafe",
            "node-3",
            "loadbalancer",
            "elasticsearch",
            &"a".repeat(63),
        ] {
            assert_eq!(new_name(good), Ok(()), "{good}");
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
            assert!(matches!(new_name(bad), Err(NameError::Characters(_))), "{bad}");
        }
        for id in [&"a".repeat(ID_CHARS), &"a5".repeat(ID_BYTES)] {
            assert!(matches!(new_name(id), Err(NameError::Id(_))), "{id}");
            assert_eq!(name(id), Ok(()), "one that has it keeps it");
        }
    }
}
