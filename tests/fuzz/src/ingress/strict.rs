//! A reader for the subset of HTTP/1.1 on which all servers agree. It shares no code with the proxy, and panics on anything else.

use super::HOST;

/// Returns what follows the first request, or `None` if that is incomplete.
pub(super) fn skip_request(mut input: &[u8]) -> Option<&[u8]> {
    let first = line(&mut input)?;
    let words = Vec::from_iter(first.split(' '));
    let is_valid = matches!(words[..], [method, path, "HTTP/1.1"] if is_token(method) && (path.starts_with('/') || path == "*"));
    assert!(is_valid && !first.contains('\t'), "{first:?}");
    let headers = fields(&mut input)?;
    let values = |wanted: &str| {
        Vec::from_iter(
            headers
                .iter()
                .filter(|(name, _)| name == wanted)
                .map(|(_, value)| value.as_str()),
        )
    };
    let hosts = values("host")
        .into_iter()
        .filter_map(|host| host.split(':').next());
    assert!(
        hosts.map(|host| host.trim_end_matches('.')).eq([HOST]),
        "{headers:?}"
    );
    for name in ["x-forwarded-for", "x-real-ip"] {
        assert_eq!(values(name), ["127.0.0.9"], "{headers:?}");
    }
    assert!(matches!(values("upgrade")[..], [] | ["websocket"]), "{headers:?}");
    match (&values("content-length")[..], &values("transfer-encoding")[..]) {
        ([], []) => Some(input),
        ([length], []) => input.get(number(length, 10)..),
        ([], ["chunked"]) => skip_chunks(input),
        _ => panic!("the length is ambiguous: {headers:?}"),
    }
}

fn skip_chunks(mut input: &[u8]) -> Option<&[u8]> {
    while let size @ 1.. = number(&line(&mut input)?, 16) {
        input = input.get(size..)?;
        assert_eq!(line(&mut input)?, "", "a chunk exceeds its size");
    }
    for (name, _) in fields(&mut input)? {
        let reserved = [
            "host",
            "content-length",
            "transfer-encoding",
            "x-forwarded-for",
            "x-real-ip",
        ];
        assert!(!reserved.contains(&name.as_str()), "{name} is a trailer");
    }
    Some(input)
}

/// Reads headers or trailers in lower case. Like CGI, it does not tell `_` from `-` in a name.
fn fields(input: &mut &[u8]) -> Option<Vec<(String, String)>> {
    let mut fields = Vec::new();
    loop {
        let text = line(input)?.to_ascii_lowercase();
        match text.split_once(':') {
            Some((name, value)) if is_token(name) => {
                fields.push((name.replace('_', "-"), value.trim().to_owned()))
            }
            None if text.is_empty() => return Some(fields),
            _ => panic!("{text:?} is not a field"),
        }
    }
}

fn line(input: &mut &[u8]) -> Option<String> {
    let end = input.windows(2).position(|pair| pair == b"\r\n")?;
    let text = String::from_utf8_lossy(&input[..end]).into_owned();
    assert!(
        !text.bytes().any(|byte| byte.is_ascii_control() && byte != b'\t'),
        "{text:?}"
    );
    *input = &input[end + 2..];
    Some(text)
}

fn number(text: &str, radix: u32) -> usize {
    assert!(text.chars().all(|digit| digit.is_digit(radix)), "{text:?}");
    usize::from_str_radix(text, radix).expect("a length")
}

/// RFC 9110, section 5.6.2.
fn is_token(text: &str) -> bool {
    !text.is_empty()
        && text
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&byte))
}
