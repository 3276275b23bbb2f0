//! Prints results as tables, JSON or ids, in the same way for every resource.
//!
//! Only ids in tables are ever shortened, and only to a length that is still a unique prefix in practice.
//!
//! The JSON of a result is defined by a type that derives `Serialize`. It is converted to a `Value` before it is printed, so
//! that filters and templates can look up its fields, and its keys are always sorted. Times are RFC 3339, or null if unset.

pub(crate) mod free_space;
pub(crate) mod new_file;
mod progress;
pub(crate) mod template;

use bulkhead_proto::text::{printable, printable_json};
use clap::Args;
use serde::Serialize;
use serde_json::Value;
use unicode_width::UnicodeWidthStr as _;

use crate::error::{CliError, Code};

pub(crate) use bulkhead_client::text;
pub(crate) use progress::{ProgressDisplay, ProgressKind, ProgressLines};

/// The output format.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OutputFormat {
    /// Human-readable text
    Table,
    /// One JSON document
    Json,
    /// One JSON object per line
    Jsonl,
    /// A template such as `{{.Name}}`, which is filled in for each object
    Template(&'static str),
}

/// The global flags that select how lists and objects are printed.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct OutputStyleArgs {
    /// The value of `--format`.
    pub(crate) format: Option<OutputFormat>,
    /// Whether only IDs are printed.
    pub(crate) quiet: bool,
    /// Whether inspected objects are printed as indented text.
    pub(crate) pretty: bool,
}

/// Parses `--format`.
pub(crate) fn format(text: &str) -> Result<OutputFormat, String> {
    match text {
        "table" => Ok(OutputFormat::Table),
        "json" => Ok(OutputFormat::Json),
        "jsonl" => Ok(OutputFormat::Jsonl),
        // Leaking is fine: there is one template, and it is needed until the process exits.
        text if text.contains("{{") => Ok(OutputFormat::Template(Box::leak(text.into()))),
        _ => Err("expected table, json, jsonl, or a template for each line, like '{{.Name}}'".into()),
    }
}

/// Flags that select the rows of a list.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct FilterArgs {
    /// Show only rows with this value; if repeated, all filters must match
    #[arg(long = "filter", value_name = "KEY=VALUE", value_parser = filter)]
    filters: Vec<(String, String)>,
    /// Refresh the list every second, until Ctrl-C
    #[arg(long)]
    pub(crate) watch: bool,
}

impl FilterArgs {
    /// Returns whether the user gave no filter.
    pub(crate) fn is_empty(&self) -> bool {
        self.filters.is_empty()
    }
}

fn filter(text: &str) -> Result<(String, String), String> {
    let (key, value) = text.split_once('=').ok_or("expected KEY=VALUE, like name=web")?;
    Ok((key.to_owned(), value.to_owned()))
}

/// One row in the output of a list command such as `node ls`.
#[derive(Debug, Clone)]
pub(crate) struct OutputTableRow {
    /// The ID that `-q` prints.
    pub(crate) id: String,
    /// The table cells.
    pub(crate) cells: Vec<String>,
    /// The JSON representation, from [`to_value`]. Filters match its scalar fields.
    pub(crate) json: Value,
}

/// The columns and rows that a list command such as `node ls` prints.
#[derive(Debug)]
pub(crate) struct OutputTable {
    /// The table's columns.
    pub(crate) headers: &'static [&'static str],
    /// The fields that a filter may use, in addition to `label`.
    pub(crate) keys: &'static [&'static str],
    /// The rows.
    pub(crate) rows: Vec<OutputTableRow>,
}

/// Converts a result to the form that filters, templates and the JSON printers read.
///
/// # Panics
/// Panics if `result` has no JSON form, which requires a field such as a path or a map whose keys are not strings.
pub(crate) fn to_value(result: impl Serialize) -> Value {
    serde_json::to_value(result).expect("strings, numbers and maps with string keys can be serialized")
}

/// Filters, sorts and formats a list.
pub(crate) fn listing(
    listing: OutputTable,
    filters: &FilterArgs,
    style: OutputStyleArgs,
) -> Result<String, CliError> {
    for (key, _) in &filters.filters {
        if key != "label" && !listing.keys.contains(&key.as_str()) {
            let reason = format!("unknown filter key '{key}'");
            let help = format!("keys: {}, label", listing.keys.join(", "));
            return Err(CliError::new(Code::BadField, "--filter", reason, help));
        }
    }
    let fits = |row: &OutputTableRow| {
        let mut wanted = filters.filters.iter();
        wanted.all(|(key, value)| matches_filter(&row.json, key, value))
    };
    let mut rows: Vec<OutputTableRow> = listing.rows.into_iter().filter(fits).collect();
    rows.sort_by_cached_key(|row| natural_sort_key(row.json["name"].as_str().unwrap_or_default()));
    if style.quiet {
        return Ok(rows.iter().map(|row| format!("{}\n", row.id)).collect());
    }
    Ok(match style.format.unwrap_or(OutputFormat::Table) {
        OutputFormat::Table => table(listing.headers, rows.into_iter().map(|row| row.cells)),
        OutputFormat::Json => document(
            &rows.into_iter().map(|row| row.json).collect(),
            OutputFormat::Json,
        ),
        OutputFormat::Jsonl => rows.iter().map(|row| json_line(&row.json)).collect(),
        OutputFormat::Template(template) => template::rows(template, listing.headers, &rows)?,
    })
}

/// Returns a key for natural sort order: `web.2` before `web.10`.
fn natural_sort_key(name: &str) -> Vec<(String, u64)> {
    let mut parts = Vec::new();
    let mut rest = name;
    while !rest.is_empty() {
        let digits = rest.find(|c: char| c.is_ascii_digit()).unwrap_or(rest.len());
        let (word, after) = rest.split_at(digits);
        let end = after.find(|c: char| !c.is_ascii_digit()).unwrap_or(after.len());
        let (number, after) = after.split_at(end);
        parts.push((word.to_owned(), number.parse().unwrap_or(0)));
        rest = after;
    }
    parts
}

/// Returns whether an object matches a filter: IDs by prefix, names by substring, labels by key or pair,
/// a role by any of the object's roles, other fields exactly.
fn matches_filter(json: &Value, key: &str, value: &str) -> bool {
    let text = |v: &Value| match v {
        Value::String(text) => text.clone(),
        Value::Null => String::new(),
        other => other.to_string(),
    };
    match key {
        "id" => text(&json["id"]).starts_with(value),
        "name" => text(&json["name"]).contains(value),
        "label" => match value.split_once('=') {
            Some((name, wanted)) => json["labels"].get(name).is_some_and(|v| text(v) == wanted),
            None => json["labels"].get(value).is_some(),
        },
        "role" => match json["roles"].as_array() {
            Some(roles) => roles.iter().any(|role| text(role) == value),
            None => text(&json["role"]) == value,
        },
        _ => text(&json[key]) == value,
    }
}

/// Formats inspected objects: as a tree on a terminal, and as JSON otherwise.
pub(crate) fn format_inspected(
    values: &[Value],
    style: OutputStyleArgs,
    terminal: bool,
) -> Result<String, CliError> {
    let human_readable = style.pretty || terminal;
    let default = if human_readable {
        OutputFormat::Table
    } else {
        OutputFormat::Json
    };
    Ok(match style.format.unwrap_or(default) {
        OutputFormat::Table => Vec::from_iter(values.iter().map(|value| tree(value, 0))).join("\n"),
        OutputFormat::Json => document(&values.into(), OutputFormat::Json),
        OutputFormat::Jsonl => values.iter().map(json_line).collect(),
        OutputFormat::Template(template) => template::objects(template, values)?,
    })
}

/// Formats a single object as JSON. The caller handles human-readable output.
pub(crate) fn document(value: &Value, format: OutputFormat) -> String {
    match format {
        OutputFormat::Json => printable_json(&format!("{value:#}\n")),
        OutputFormat::Table | OutputFormat::Jsonl | OutputFormat::Template(_) => json_line(value),
    }
}

/// Formats an object as one line of JSON.
pub(crate) fn json_line(value: &Value) -> String {
    printable_json(&format!("{value}\n"))
}

/// Formats a table. Columns are as wide as their widest cell, measured in terminal columns. They are
/// separated by two spaces, with no trailing space.
pub(crate) fn table(headers: &[impl ToString], rows: impl IntoIterator<Item = Vec<String>>) -> String {
    let mut rows: Vec<Vec<String>> = rows.into_iter().collect();
    for cell in rows.iter_mut().flatten() {
        *cell = printable(cell).replace('\t', " ");
    }
    rows.insert(0, headers.iter().map(ToString::to_string).collect());
    let mut widths = vec![0; headers.len()];
    for row in &rows {
        for (width, cell) in widths.iter_mut().zip(row) {
            *width = (*width).max(cell.width());
        }
    }
    let line = |row: &Vec<String>| {
        let cells = widths.iter().zip(row);
        let pad = |(width, cell): (&usize, &String)| format!("{cell}{}  ", " ".repeat(width - cell.width()));
        let padded: String = cells.map(pad).collect();
        format!("{}\n", padded.trim_end())
    };
    rows.iter().map(line).collect()
}

/// Joins lines of text, escaping them so that untrusted text cannot inject a line break.
pub(crate) fn lines(lines: &[String]) -> String {
    lines.iter().map(|line| printable(line) + "\n").collect()
}

/// Formats an object as indented `key: value` lines, omitting empty values.
fn tree(value: &Value, depth: usize) -> String {
    let indent = "  ".repeat(depth);
    let scalar = |v: &Value| match v {
        Value::String(text) => printable(text),
        other => other.to_string(),
    };
    let empty = |v: &Value| match v {
        Value::Null => true,
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => fields.is_empty(),
        Value::Bool(_) | Value::Number(_) => false,
    };
    match value {
        Value::Object(fields) => fields
            .iter()
            .filter(|(_, v)| !empty(v))
            .map(|(key, v)| (printable(key), v))
            .map(|(key, v)| match v {
                Value::Object(_) | Value::Array(_) => format!("{indent}{key}:\n{}", tree(v, depth + 1)),
                v => format!("{indent}{key}: {}\n", scalar(v)),
            })
            .collect(),
        Value::Array(items) => items
            .iter()
            .map(|item| match item {
                Value::Object(_) | Value::Array(_) => {
                    format!("{indent}- {}", tree(item, depth + 1).trim_start())
                }
                item => format!("{indent}- {}\n", scalar(item)),
            })
            .collect(),
        other => format!("{indent}{}\n", scalar(other)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn plain() -> OutputStyleArgs {
        OutputStyleArgs::default()
    }

    fn nodes() -> OutputTable {
        let row = |id: &str, name: &str, zone: &str| OutputTableRow {
            id: id.into(),
            cells: vec![id[..2].into(), name.into(), "ready".into()],
            json: json!({ "id": id, "name": name, "state": "ready", "labels": { "zone": zone } }),
        };
        OutputTable {
            headers: &["ID", "NAME", "STATE"],
            keys: &["id", "name", "state"],
            rows: vec![row("aaaa", "server-1", "a"), row("abbb", "w2", "b")],
        }
    }

    fn render(filters: &[&str], style: OutputStyleArgs) -> Result<String, Code> {
        let filters = filters.iter().map(|f| filter(f).expect("a pair")).collect();
        let filters = FilterArgs {
            filters,
            ..FilterArgs::default()
        };
        listing(nodes(), &filters, style).map_err(|e| e.code())
    }

    #[test]
    fn table_is_aligned_without_trailing_space() {
        let want = "ID  NAME      STATE\naa  server-1  ready\nab  w2        ready\n";
        assert_eq!(render(&[], plain()).as_deref(), Ok(want));
    }

    #[test]
    fn table_aligns_wide_and_combining_characters() {
        let rows = [["東京", "a"], ["cafe\u{301}", "b"], ["paris", "c"]];
        let shown = table(&["ZONE", "NODE"], rows.map(|row| row.map(String::from).to_vec()));
        assert_eq!(shown, "ZONE   NODE\n東京   a\ncafe\u{301}   b\nparis  c\n");
    }

    #[test]
    fn listed_names_are_sorted_in_natural_order() {
        let mut names = ["web.10", "web.2", "api.1", "web", "web.2b"];
        names.sort_by_cached_key(|name| natural_sort_key(name));
        assert_eq!(names, ["api.1", "web", "web.2", "web.2b", "web.10"]);
    }

    #[test]
    fn filters_select_rows_and_reject_unknown_keys() {
        let quiet = OutputStyleArgs {
            quiet: true,
            ..plain()
        };
        for (filters, want) in [
            (&["id=aa"][..], "aaaa\n"),
            (&["name=w2"], "abbb\n"),
            (&["label=zone"], "aaaa\nabbb\n"),
            (&["label=zone=b"], "abbb\n"),
            (&["state=ready", "id=ab"], "abbb\n"),
            (&["state=down"], ""),
        ] {
            assert_eq!(render(filters, quiet).as_deref(), Ok(want), "{filters:?}");
        }
        assert_eq!(render(&["colour=red"], quiet), Err(Code::BadField));
    }

    #[test]
    fn role_filter_matches_each_role_of_a_machine() {
        let both = serde_json::json!({ "role": "manager", "roles": ["manager", "worker"] });
        let joining = serde_json::json!({ "role": "worker" });
        for (row, expected) in [(both, [true, true, false]), (joining, [false, true, false])] {
            let matched = ["manager", "worker", "standby"].map(|role| matches_filter(&row, "role", role));
            assert_eq!(matched, expected, "{row}");
        }
    }

    #[test]
    fn json_prints_one_document_and_jsonl_one_line_per_row() {
        let json = OutputStyleArgs {
            format: Some(OutputFormat::Json),
            ..plain()
        };
        let parsed: Value = serde_json::from_str(&render(&[], json).expect("rows")).expect("one document");
        assert_eq!(parsed[1]["name"], "w2");
        let lines = OutputStyleArgs {
            format: Some(OutputFormat::Jsonl),
            ..plain()
        };
        let text = render(&[], lines).expect("rows");
        assert_eq!(text.lines().count(), 2);
        assert!(
            text.lines()
                .all(|line| serde_json::from_str::<Value>(line).is_ok())
        );
    }

    #[test]
    fn inspect_prints_json_when_stdout_is_not_a_terminal() {
        let value = [
            json!({ "id": "x", "none": null, "list": [{ "a": 1, "b": 2 }, "s"], "map": { "k\n": "v\u{1b}" } }),
        ];
        let shown = |terminal| format_inspected(&value, plain(), terminal).expect("no template");
        assert!(shown(false).starts_with("[\n"));
        let want = "id: x\nlist:\n  - a: 1\n    b: 2\n  - s\nmap:\n  k\\n: v\\u{1b}\n";
        assert_eq!(shown(true), want);
    }
}
