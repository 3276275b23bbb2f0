//! Syntax checks for the names and paths in requests and in the allowlist.

/// Returns whether `text` consists of 1 to `max_len` letters, digits, `.`, `_` or `-`.
pub(crate) fn is_name(text: &str, max_len: usize) -> bool {
    let plain = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'.' | b'_' | b'-');
    (1..=max_len).contains(&text.len()) && text.bytes().all(plain)
}

/// Returns whether `path` is absolute, has no empty, `.` or `..` components, and is not too long.
pub(crate) fn is_clean_path(path: &str) -> bool {
    let part = |part: &str| !part.is_empty() && part != "." && part != ".." && part.len() <= 255;
    let clean = !path.contains(['\0', '\n']) && path.len() < 4_096;
    let rest = path.strip_prefix('/');
    path == "/" || clean && rest.is_some_and(|rest| rest.split('/').all(part))
}
