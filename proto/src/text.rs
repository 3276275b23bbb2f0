//! Escapes untrusted text for display: names, labels, log lines and the errors of servers. The result cannot
//! move a terminal's cursor, change colours, clear the screen, reverse a line or hide characters.
//!
//! What would do so is written as `\u{202e}`. Letters of every language, their marks and emoji stay as they are. What has been
//! shown once may be shown again: nothing in it changes.

/// The text as a part of one line: a line break is written out, too. Tabs stay.
pub fn printable(text: &str) -> String {
    shown(text, |shown, c| shown.extend(c.escape_default()))
}

/// What of it a refusal repeats.
pub(crate) fn quoted(text: &str) -> String {
    printable(&text.chars().take(80).collect::<String>())
}

/// The text as lines of its own: line breaks stay.
pub fn printable_lines(text: &str) -> String {
    let lines: Vec<String> = text.split('\n').map(printable).collect();
    lines.join("\n")
}

/// A JSON document, which means the same to whoever parses it: what is hidden stands only in its strings, and is escaped there.
pub fn printable_json(document: &str) -> String {
    let escape = |shown: &mut String, c: char| {
        let mut units = [0; 2];
        for unit in c.encode_utf16(&mut units) {
            shown.push_str(&format!("\\u{unit:04x}"));
        }
    };
    let lines: Vec<String> = document.split('\n').map(|line| shown(line, escape)).collect();
    lines.join("\n")
}

fn shown(text: &str, write_out: impl Fn(&mut String, char)) -> String {
    let mut shown = String::with_capacity(text.len());
    let mut before = None;
    let mut rest = text.chars().peekable();
    while let Some(c) = rest.next() {
        match c == '\t' || !is_hidden(c) || joins(before, c, rest.peek().copied()) {
            true => shown.push(c),
            false => write_out(&mut shown, c),
        }
        before = Some(c);
    }
    shown
}

/// Whether the text can be shown on one line as it is, and has no tab either: what may be kept as a name or a label.
pub fn is_printable(text: &str) -> bool {
    !text.contains('\t') && printable(text) == text
}

/// Whether the text consists of ASCII letters, digits and these signs only. An empty text does.
pub fn is_made_of(text: &str, signs: &str) -> bool {
    text.chars()
        .all(|c| c.is_ascii_alphanumeric() || signs.contains(c))
}

/// The name in `NAME=value`, if an environment variable can have that name.
pub fn variable_name(entry: &str) -> Option<&str> {
    let (name, _) = entry.split_once('=')?;
    let starts_well = name.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_');
    (starts_well && is_made_of(name, "_.-")).then_some(name)
}

/// Control characters, line and paragraph separators, and what Unicode gives no shape of its own: the property
/// `Default_Ignorable_Code_Point` of its version 16, and the format characters that stand for markup.
fn is_hidden(c: char) -> bool {
    c.is_control()
        || matches!(c,
            '\u{ad}' | '\u{34f}' | '\u{61c}' | '\u{115f}'..='\u{1160}' | '\u{17b4}'..='\u{17b5}' | '\u{180b}'..='\u{180f}'
            | '\u{200b}'..='\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2060}'..='\u{206f}' | '\u{3164}'
            | '\u{fe00}'..='\u{fe0f}' | '\u{feff}' | '\u{ffa0}' | '\u{fff0}'..='\u{fffb}'
            | '\u{13430}'..='\u{1345f}' | '\u{1bca0}'..='\u{1bca3}' | '\u{1d173}'..='\u{1d17a}' | '\u{e0000}'..='\u{e0fff}')
}

/// Whether a hidden character does its work between its neighbours. Words of Persian and of the languages of India are written
/// with joiners, families of emoji too; and a selector says that a sign is an emoji. Beside other letters they only hide.
fn joins(before: Option<char>, c: char, after: Option<char>) -> bool {
    let takes_joiners = |c: char| c >= '\u{590}' && !matches!(c, '\u{1e00}'..='\u{1fff}');
    let shown = |c: char| !is_hidden(c) && takes_joiners(c);
    match c {
        '\u{200c}' | '\u{200d}' => {
            before.is_some_and(|it| shown(it) || it == '\u{fe0f}') && after.is_some_and(shown)
        }
        // The signs © and ® are emoji, too; of digits it makes keys.
        '\u{fe0e}' | '\u{fe0f}' => {
            before.is_some_and(|it| shown(it) || matches!(it, '©' | '®'))
                || (before.is_some_and(|it| it.is_ascii_digit() || matches!(it, '#' | '*'))
                    && after == Some('\u{20e3}'))
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_moves_colours_turns_or_hides_is_written_out() {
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
            assert_eq!(printable(shown), shown, "shown again, it stays");
            assert!(!is_printable(text) && is_printable(shown));
        }
    }

    #[test]
    fn every_language_stays_readable() {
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
    fn json_means_the_same() {
        let document = "{\n  \"a\": \"x\u{202e}\u{7f}\u{e0041}ä\"\n}";
        assert_eq!(
            printable_json(document),
            "{\n  \"a\": \"x\\u202e\\u007f\\udb40\\udc41ä\"\n}"
        );
    }

    #[test]
    fn lines_stay_lines() {
        assert_eq!(printable_lines("a\n\tb\u{1b}c\r\n"), "a\n\tb\\u{1b}c\\r\n");
    }
}
