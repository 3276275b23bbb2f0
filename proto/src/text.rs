//! Escapes untrusted text for display: names, labels, log lines and server errors. The result cannot move a
//! terminal's cursor, change colors, clear the screen, reverse a line or hide characters.
//!
//! Such characters are written as `\u{202e}`. Letters of every language, combining marks and emoji are
//! preserved. Escaping is idempotent.

/// Escapes `text` for use within one line. Line breaks are escaped; tabs are kept.
pub fn printable(text: &str) -> String {
    escape_with(text, |shown, c| shown.extend(c.escape_default()))
}

/// Truncates and escapes `text` for use in an error message.
pub(crate) fn quoted(text: &str) -> String {
    printable(&text.chars().take(80).collect::<String>())
}

/// Escapes `text` but keeps its line breaks.
pub fn printable_lines(text: &str) -> String {
    let lines: Vec<String> = text.split('\n').map(printable).collect();
    lines.join("\n")
}

/// Escapes the control and invisible characters in a JSON document. They can occur only inside strings, so
/// replacing them with JSON escapes keeps the document's meaning.
pub fn printable_json(document: &str) -> String {
    let escape = |shown: &mut String, c: char| {
        let mut units = [0; 2];
        for unit in c.encode_utf16(&mut units) {
            shown.push_str(&format!("\\u{unit:04x}"));
        }
    };
    let lines: Vec<String> = document
        .split('\n')
        .map(|line| escape_with(line, escape))
        .collect();
    lines.join("\n")
}

fn escape_with(text: &str, write_out: impl Fn(&mut String, char)) -> String {
    let mut shown = String::with_capacity(text.len());
    let mut before = None;
    let mut rest = text.chars().peekable();
    while let Some(c) = rest.next() {
        if c == '\t' || !is_hidden(c) || is_meaningful_in_context(before, c, rest.peek().copied()) {
            shown.push(c);
        } else {
            write_out(&mut shown, c);
        }
        before = Some(c);
    }
    shown
}

/// Returns whether `text` needs no escaping and has no tabs, as required for names and labels.
pub fn is_printable(text: &str) -> bool {
    !text.contains('\t') && printable(text) == text
}

/// Returns whether `text` contains only ASCII letters, digits and characters from `signs`. Returns `true` for
/// empty text.
pub fn is_alphanumeric_or(text: &str, signs: &str) -> bool {
    text.chars()
        .all(|c| c.is_ascii_alphanumeric() || signs.contains(c))
}

/// Returns the name in `NAME=value`, if it is a valid environment variable name.
pub fn variable_name(entry: &str) -> Option<&str> {
    let (name, _) = entry.split_once('=')?;
    let starts_well = name.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_');
    (starts_well && is_alphanumeric_or(name, "_.-")).then_some(name)
}

/// Returns whether `c` is a control character, a line or paragraph separator, a
/// `Default_Ignorable_Code_Point` of Unicode 16, or a format character used as markup.
fn is_hidden(c: char) -> bool {
    c.is_control()
        || matches!(c,
            '\u{ad}' | '\u{34f}' | '\u{61c}' | '\u{115f}'..='\u{1160}' | '\u{17b4}'..='\u{17b5}' | '\u{180b}'..='\u{180f}'
            | '\u{200b}'..='\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2060}'..='\u{206f}' | '\u{3164}'
            | '\u{fe00}'..='\u{fe0f}' | '\u{feff}' | '\u{ffa0}' | '\u{fff0}'..='\u{fffb}'
            | '\u{13430}'..='\u{1345f}' | '\u{1bca0}'..='\u{1bca3}' | '\u{1d173}'..='\u{1d17a}' | '\u{e0000}'..='\u{e0fff}')
}

/// Returns whether the invisible character `c` has a legitimate use between its neighbors. Persian, Indic
/// scripts and emoji sequences need joiners, and emoji need variation selectors. Next to other characters,
/// joiners and selectors can only hide text.
fn is_meaningful_in_context(before: Option<char>, c: char, after: Option<char>) -> bool {
    let takes_joiners = |c: char| c >= '\u{590}' && !matches!(c, '\u{1e00}'..='\u{1fff}');
    let shown = |c: char| !is_hidden(c) && takes_joiners(c);
    match c {
        '\u{200c}' | '\u{200d}' => {
            before.is_some_and(|previous| shown(previous) || previous == '\u{fe0f}')
                && after.is_some_and(shown)
        }
        // © and ® are emoji too, and digits form keycap sequences.
        '\u{fe0e}' | '\u{fe0f}' => {
            before.is_some_and(|previous| shown(previous) || matches!(previous, '©' | '®'))
                || (before.is_some_and(|previous| previous.is_ascii_digit() || matches!(previous, '#' | '*'))
                    && after == Some('\u{20e3}'))
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_bidi_and_invisible_characters_are_escaped() {
        for (text, shown) in [
            ("a\u{1b}[2J\u{7}b", "a\\u{1b}[2J\\u{7}b"),
            ("\u{9b}31m\u{7f}\0", "\\u{9b}31m\\u{7f}\\u{0}"),
            ("gpj.\u{202e}exe", "gpj.\\u{202e}exe"),
            (
                "a\u{2066}b\u{2069}\u{200e}\u{200f}\u{61c}",
                "a\\u{2066}b\\u{2069}\\u{200e}\\u{200f}\\u{61c}",
            ),
            (
                "w\u{200b}e\u{200d}b\u{feff}\u{ad}",
                "w\\u{200b}e\\u{200d}b\\u{feff}\\u{ad}",
            ),
            ("we\u{fe0f}b", "we\\u{fe0f}b"),
            (
                "one\ntwo\r\u{2028}\u{2029}\u{85}",
                "one\\ntwo\\r\\u{2028}\\u{2029}\\u{85}",
            ),
            ("tag\u{e0041}", "tag\\u{e0041}"),
            (
                "\u{645}\u{200c}\u{200c}\u{645}",
                "\u{645}\\u{200c}\\u{200c}\u{645}",
            ),
        ] {
            assert_eq!(printable(text), shown);
            assert_eq!(printable(shown), shown, "escaping is idempotent");
            assert!(!is_printable(text) && is_printable(shown));
        }
    }

    #[test]
    fn non_latin_text_is_not_escaped() {
        for text in [
            "plain text, 100 % of it: \\n 'quoted' \"twice\"",
            "Ünïcode – naïve, Zürich, cafe\u{301}",
            "Привет Ελλάδα שלום مرحبا 日本語 한국어",
            "می\u{200c}خواهم", // Persian: one word, two parts
            "क्\u{200d}ष ශ්\u{200d}රී",
            "👩\u{200d}👩\u{200d}👧 ❤\u{fe0f}\u{200d}🔥 👍🏽 1\u{fe0f}\u{20e3} 🇨🇭 ©\u{fe0f}",
        ] {
            assert_eq!(printable(text), text);
            assert!(is_printable(text), "{text}");
        }
        assert_eq!(printable("a\tb"), "a\tb");
        assert!(!is_printable("a\tb"));
    }

    #[test]
    fn escaping_hidden_characters_does_not_change_parsed_json() {
        let document = "{\n  \"a\": \"x\u{202e}\u{7f}\u{e0041}ä\"\n}";
        assert_eq!(
            printable_json(document),
            "{\n  \"a\": \"x\\u202e\\u007f\\udb40\\udc41ä\"\n}"
        );
    }

    #[test]
    fn escaping_multiline_text_for_the_terminal_keeps_its_line_breaks() {
        assert_eq!(printable_lines("a\n\tb\u{1b}c\r\n"), "a\n\tb\\u{1b}c\\r\n");
    }
}
