//! Components for text: sentences, numbers, times, commands, diffs and log lines.

use bulkhead_proto::describe::relative_time;
use bulkhead_proto::object::plural;
use bulkhead_proto::text::{is_alphanumeric_or, printable};
use bulkhead_proto::wire::LogLine;
use jiff::Timestamp;
use maud::{Markup, html};

use super::icon::{self, icon};
use super::state::Tone;

/// Renders untrusted text. Control and invisible characters are shown as escape sequences.
pub(crate) fn text(untrusted: &str) -> Markup {
    html! { (printable(untrusted)) }
}

/// Renders a message of the CLI or the API, and shows the commands that it quotes as code.
pub(crate) fn sentence(message: &str) -> Markup {
    html! {
        @for (prose, command) in split_code(message) {
            (text(prose))
            @if let Some(command) = command { code { (text(command)) } }
        }
    }
}

/// Renders a hint of the CLI or a manager, and offers its command for copying. Do not pass text that a node or another
/// user has chosen, because they could then choose the command.
pub(crate) fn advice(hint: &str) -> Markup {
    let (prose, line) = split_advice(hint);
    html! {
        @if !hint.is_empty() { .rows {
            @if !prose.is_empty() { p.message { (sentence(prose)) } }
            @if let Some(line) = line { (command(line)) }
        } }
    }
}

/// Splits a hint into its prose and its last command. A command at the end is removed from the prose, together with the
/// word that introduces it. A command with characters that a shell would interpret stays in the prose only.
fn split_advice(hint: &str) -> (&str, Option<&str>) {
    let mut quoted = split_code(hint).into_iter().filter_map(|(_, code)| code);
    let last_quoted = quoted.rfind(|code| code.starts_with("bulkhead "));
    let unquoted = || hint.rfind("bulkhead ").map(|start| &hint[start..]);
    split_at_command(hint, last_quoted.or_else(unquoted))
}

fn split_at_command<'a>(hint: &'a str, command: Option<&'a str>) -> (&'a str, Option<&'a str>) {
    let Some(command) = command.filter(|line| is_alphanumeric_or(line, " -_.:=/@")) else {
        return (hint, None);
    };
    let Some(before) = hint.trim_end_matches(['\'', '`']).strip_suffix(command) else {
        return (hint, Some(command));
    };
    let before = before.trim_end_matches(['\'', '`', ' ']);
    let introduced = ["; see", ": see", "; run"]
        .iter()
        .find_map(|word| before.strip_suffix(word));
    (introduced.unwrap_or(before), Some(command))
}

/// Splits a message into pieces of prose, each with the code that follows it. Code is any text in backticks, or a
/// command in single quotes.
fn split_code(mut message: &str) -> Vec<(&str, Option<&str>)> {
    let mut pieces = Vec::new();
    while let Some(start) = ["'bulkhead ", "`"]
        .iter()
        .filter_map(|opening| message.find(opening))
        .min()
        && let Some((command, rest)) = message[start + 1..].split_once(&message[start..=start])
    {
        pieces.push((&message[..start], Some(command)));
        message = rest;
    }
    pieces.push((message, None));
    pieces
}

/// Formats a number with thousands separators: `30,000`.
pub(crate) fn number(value: impl TryInto<u64>) -> String {
    let mut digits = value.try_into().unwrap_or(u64::MAX).to_string();
    for position in (1..digits.len()).rev().skip(2).step_by(3) {
        digits.insert(position, ',');
    }
    digits
}

/// Formats a number with its noun: `1 task`, `1,200 tasks`.
pub(crate) fn count(value: impl TryInto<u64>, noun: &str) -> String {
    match number(value).as_str() {
        "1" => format!("1 {noun}"),
        value if noun.ends_with("ey") => format!("{value} {noun}s"),
        value => format!("{value} {}", plural(noun)),
    }
}

/// Renders a time relative to `now`, with the exact time as its tooltip. Both are in milliseconds since the Unix epoch.
/// An unset time gives no markup.
pub(crate) fn time(at: i64, now: i64) -> Markup {
    html! {
        @if let Ok(exact) = Timestamp::from_millisecond(at) {
            @if at != 0 {
                time datetime=(exact) title=(exact.strftime("%F %T UTC")) { (relative_time(at, now)) }
            }
        }
    }
}

/// Renders short values such as labels and ports.
pub(crate) fn tags(values: impl IntoIterator<Item = impl AsRef<str>>) -> Markup {
    let tags = html! { @for value in values { span.tag { (text(value.as_ref())) } } };
    html! { @if !tags.0.is_empty() { span.tags { (tags) } } }
}

/// Renders a shell command with a button that copies it. The button copies exactly the text that is shown.
pub(crate) fn command(line: &str) -> Markup {
    let line = printable(line);
    html! {
        .command {
            code { (line) }
            button type="button" data-copy=(line) aria-label="Copy the command" title="Copy" { (icon(icon::COPY)) }
        }
    }
}

/// Renders the lines of `bulkhead service diff`: `FIELD: OLD → NEW`, `FIELD: + ITEM`, `FIELD: - ITEM` or `FIELD: NOTE`.
pub(crate) fn diff(lines: &[String]) -> Markup {
    let row = |tone: Tone, sign: &str, field: &str, value: &str| {
        html! { li.(tone.class()) { span { (sign) } span { (text(field)) ": " (text(value)) } } }
    };
    html! {
        ul.diff {
            @for line in lines {
                @let (field, change) = line.split_once(": ").unwrap_or((line, ""));
                @if let Some(item) = change.strip_prefix("+ ") {
                    (row(Tone::Good, "+", field, item))
                } @else if let Some(item) = change.strip_prefix("- ") {
                    (row(Tone::Bad, "−", field, item))
                } @else if let Some((old, new)) = change.split_once(" → ") {
                    (row(Tone::Bad, "−", field, old))
                    (row(Tone::Good, "+", field, new))
                } @else {
                    (row(Tone::Neutral, "~", field, change))
                }
            }
        }
    }
}

/// Renders numbered log lines in a container that stays scrolled to the end. `source_of` names the task that wrote a line.
pub(crate) fn log<'a>(
    lines: impl IntoIterator<Item = &'a (u64, LogLine)>,
    source_of: impl Fn(&LogLine) -> String,
) -> Markup {
    html! {
        #log .log data-follow role="log" aria-live="off" aria-label="Log" tabindex="0" {
            @for (number, line) in lines { (log_line(*number, &source_of(line), line)) }
        }
    }
}

fn log_line(number: u64, source: &str, line: &LogLine) -> Markup {
    let content = String::from_utf8_lossy(&line.text);
    html! {
        .log-line id={ "line-" (number) } {
            @if let Ok(at) = Timestamp::from_millisecond(line.at) { time datetime=(at) { (at.strftime("%T")) } }
            span.log-source { (text(source)) }
            @if line.stderr { span.log-stream { "stderr" } }
            span.log-text { (text(content.trim_end_matches(['\r', '\n']))) }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_have_thousands_separators() {
        for (value, want) in [
            (0, "0"),
            (999, "999"),
            (1_000, "1,000"),
            (123_456, "123,456"),
            (1_234_567, "1,234,567"),
        ] {
            assert_eq!(number(value), want);
        }
        assert_eq!([count(1, "task"), count(2, "task")], ["1 task", "2 tasks"]);
        assert_eq!([count(0, "key"), count(2, "entry")], ["0 keys", "2 entries"]);
    }

    #[test]
    fn only_quoted_bulkhead_commands_are_shown_as_code() {
        let message = "the managers' key; run 'bulkhead trust renew' or 'bulkhead <b>";
        assert_eq!(
            sentence(message).0,
            "the managers' key; run <code>bulkhead trust renew</code> or 'bulkhead &lt;b&gt;"
        );
    }

    #[test]
    fn command_of_a_hint_is_offered_only_if_it_is_safe_to_paste() {
        let command = Some("bulkhead node ls");
        for (hint, want) in [
            (
                "a node is late; see 'bulkhead node ls'",
                ("a node is late", command),
            ),
            ("to list them: bulkhead node ls", ("to list them:", command)),
            ("bulkhead node ls", ("", command)),
            (
                "run `bulkhead node ls` first",
                ("run `bulkhead node ls` first", command),
            ),
            ("bulkhead node ls; reboot", ("bulkhead node ls; reboot", None)),
            ("run 'bulkhead $(reboot)'", ("run 'bulkhead $(reboot)'", None)),
        ] {
            assert_eq!(split_advice(hint), want);
        }
    }

    #[test]
    fn log_line_cannot_add_markup_or_reverse_the_text() {
        let line = LogLine {
            text: "<script>alert(1)</script>\u{202e}\n".into(),
            ..Default::default()
        };
        let markup = log_line(1, "web.1", &line).0;
        assert!(
            markup.contains("&lt;script&gt;alert(1)&lt;/script&gt;\\u{202e}</span>"),
            "{markup}"
        );
    }

    #[test]
    fn copied_command_cannot_contain_a_line_break() {
        assert!(
            command("bulkhead node ls\nreboot")
                .0
                .contains(r#"data-copy="bulkhead node ls\nreboot""#)
        );
    }

    #[test]
    fn changed_value_is_shown_as_a_removed_and_an_added_line() {
        let markup = diff(&["image: web:1 → web:2".into()]).0;
        assert!(
            markup.contains("<span>−</span><span>image: web:1</span>"),
            "{markup}"
        );
        assert!(
            markup.contains("<span>+</span><span>image: web:2</span>"),
            "{markup}"
        );
    }
}
