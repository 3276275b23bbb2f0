//! How results are printed: tables, JSON, ids. Written once, so that every noun prints alike.
//!
//! Only ids in tables are ever shortened, and only to a length that is still a unique prefix in practice.

mod progress;
pub(crate) mod template;
pub(crate) mod text;

use bulkhead_proto::text::{printable, printable_json};
use clap::Args;
use serde_json::Value;

use crate::app::Global;
use crate::refusal::{Code, Refusal};

pub(crate) use progress::{Progress, ProgressKind};

/// How results are printed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Format {
    /// For people
    Table,
    /// One document
    Json,
    /// One object on each line
    Jsonl,
    /// Fields of each object, as `{{.Name}}`; results that are no objects of the cluster are JSON on a line
    Template(&'static str),
}

/// Reads `--format`.
pub(crate) fn format(text: &str) -> Result<Format, String> {
    match text {
        "table" => Ok(Format::Table),
        "json" => Ok(Format::Json),
        "jsonl" => Ok(Format::Jsonl),
        // There is one, and it is needed until the command ends.
        text if text.contains("{{") => Ok(Format::Template(Box::leak(text.into()))),
        _ => Err("write table, json, jsonl, or a template for each line, like '{{.Name}}'".into()),
    }
}

/// Which rows of a list are shown.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct Filters {
    /// Shows only rows that have this value; with several filters, all must match
    #[arg(long = "filter", value_name = "KEY=VALUE", value_parser = filter)]
    filters: Vec<(String, String)>,
    /// Prints the list again each second, until Ctrl-C
    #[arg(long)]
    pub(crate) watch: bool,
}

impl Filters {
    /// Whether all rows are shown.
    pub(crate) fn is_empty(&self) -> bool {
        self.filters.is_empty()
    }
}

fn filter(text: &str) -> Result<(String, String), String> {
    let (key, value) = text.split_once('=').ok_or("write KEY=VALUE, like name=web")?;
    Ok((key.to_owned(), value.to_owned()))
}

/// One object of a list.
#[derive(Debug, Clone)]
pub(crate) struct Row {
    /// What `-q` prints.
    pub(crate) id: String,
    /// What the table shows.
    pub(crate) cells: Vec<String>,
    /// What JSON shows; its scalar fields can be filtered by.
    pub(crate) json: Value,
}

/// A list to print.
#[derive(Debug)]
pub(crate) struct Listing {
    /// The table's columns.
    pub(crate) headers: &'static [&'static str],
    /// The fields that a filter may name, beside `label`.
    pub(crate) keys: &'static [&'static str],
    /// The rows.
    pub(crate) rows: Vec<Row>,
}

/// A list as text.
pub(crate) fn listing(listing: Listing, filters: &Filters, style: &Global) -> Result<String, Refusal> {
    for (key, _) in &filters.filters {
        if key != "label" && !listing.keys.contains(&key.as_str()) {
            let reason = format!("'{key}' is not a key");
            let help = format!("keys: {}, label", listing.keys.join(", "));
            return Err(Refusal::new(Code::BadField, "--filter", reason, help));
        }
    }
    let fits = |row: &Row| {
        let mut wanted = filters.filters.iter();
        wanted.all(|(key, value)| holds(&row.json, key, value))
    };
    let mut rows: Vec<Row> = listing.rows.into_iter().filter(fits).collect();
    rows.sort_by_cached_key(|row| natural(row.json["name"].as_str().unwrap_or_default()));
    if style.quiet {
        return Ok(rows.iter().map(|row| format!("{}\n", row.id)).collect());
    }
    Ok(match style.format.unwrap_or(Format::Table) {
        Format::Table => table(listing.headers, rows.into_iter().map(|row| row.cells)),
        Format::Json => document(&rows.into_iter().map(|row| row.json).collect(), Format::Json),
        Format::Jsonl => rows.iter().map(|row| json_line(&row.json)).collect(),
        Format::Template(template) => template::rows(template, listing.headers, &rows)?,
    })
}

/// A name by which others are sorted as people count: `web.2` before `web.10`.
fn natural(name: &str) -> Vec<(String, u64)> {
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

/// Whether an object has a value: ids by prefix, names by part, labels by key or pair, the rest exactly.
fn holds(json: &Value, key: &str, value: &str) -> bool {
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
        _ => text(&json[key]) == value,
    }
}

/// Inspected objects as text: a tree for people on a terminal, JSON otherwise.
pub(crate) fn inspected(values: &[Value], style: &Global, terminal: bool) -> Result<String, Refusal> {
    let people = style.pretty || terminal;
    let default = if people { Format::Table } else { Format::Json };
    Ok(match style.format.unwrap_or(default) {
        Format::Table => Vec::from_iter(values.iter().map(|value| tree(value, 0))).join("\n"),
        Format::Json => document(&values.into(), Format::Json),
        Format::Jsonl => values.iter().map(json_line).collect(),
        Format::Template(template) => template::objects(template, values)?,
    })
}

/// One object that is no list: a table for people is the caller's.
pub(crate) fn document(value: &Value, format: Format) -> String {
    match format {
        Format::Json => printable_json(&format!("{value:#}\n")),
        Format::Table | Format::Jsonl | Format::Template(_) => json_line(value),
    }
}

/// One object on a line of its own.
pub(crate) fn json_line(value: &Value) -> String {
    printable_json(&format!("{value}\n"))
}

/// Columns as wide as their widest cell, two spaces between, nothing after the last.
pub(crate) fn table(headers: &[impl ToString], rows: impl IntoIterator<Item = Vec<String>>) -> String {
    let mut rows: Vec<Vec<String>> = rows.into_iter().collect();
    for cell in rows.iter_mut().flatten() {
        *cell = printable(cell).replace('\t', " ");
    }
    rows.insert(0, headers.iter().map(ToString::to_string).collect());
    let mut widths = vec![0; headers.len()];
    for row in &rows {
        for (width, cell) in widths.iter_mut().zip(row) {
            *width = (*width).max(cell.chars().count());
        }
    }
    let line = |row: &Vec<String>| {
        let cells = widths.iter().zip(row);
        let padded: String = cells.map(|(width, cell)| format!("{cell:<width$}  ")).collect();
        format!("{}\n", padded.trim_end())
    };
    rows.iter().map(line).collect()
}

/// Lines for people. Text from elsewhere cannot break one of them in two.
pub(crate) fn lines(lines: &[String]) -> String {
    lines.iter().map(|line| printable(line) + "\n").collect()
}

/// An object as indented `key: value` lines; what is empty is left out.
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

    fn plain() -> Global {
        Global::default()
    }

    fn nodes() -> Listing {
        let row = |id: &str, name: &str, zone: &str| Row {
            id: id.into(),
            cells: vec![id[..2].into(), name.into(), "ready".into()],
            json: json!({ "id": id, "name": name, "state": "ready", "labels": { "zone": zone } }),
        };
        Listing {
            headers: &["ID", "NAME", "STATE"],
            keys: &["id", "name", "state"],
            rows: vec![row("aaaa", "server-1", "a"), row("abbb", "w2", "b")],
        }
    }

    fn shown(filters: &[&str], style: &Global) -> Result<String, Code> {
        let filters = filters.iter().map(|f| filter(f).expect("a pair")).collect();
        let filters = Filters {
            filters,
            ..Filters::default()
        };
        listing(nodes(), &filters, style).map_err(|e| e.code())
    }

    #[test]
    fn a_table_aligns_and_has_no_trailing_space() {
        let want = "ID  NAME      STATE\naa  server-1  ready\nab  w2        ready\n";
        assert_eq!(shown(&[], &plain()).as_deref(), Ok(want));
    }

    #[test]
    fn names_are_sorted_as_people_count() {
        let mut names = ["web.10", "web.2", "api.1", "web", "web.2b"];
        names.sort_by_cached_key(|name| natural(name));
        assert_eq!(names, ["api.1", "web", "web.2", "web.2b", "web.10"]);
    }

    #[test]
    fn filters_choose_rows_and_unknown_keys_are_refused() {
        let quiet = &Global {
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
            assert_eq!(shown(filters, quiet).as_deref(), Ok(want), "{filters:?}");
        }
        assert_eq!(shown(&["colour=red"], quiet), Err(Code::BadField));
    }

    #[test]
    fn json_is_one_document_and_jsonl_a_line_each() {
        let json = &Global {
            format: Some(Format::Json),
            ..plain()
        };
        let parsed: Value = serde_json::from_str(&shown(&[], json).expect("rows")).expect("one document");
        assert_eq!(parsed[1]["name"], "w2");
        let lines = &Global {
            format: Some(Format::Jsonl),
            ..plain()
        };
        let text = shown(&[], lines).expect("rows");
        assert_eq!(text.lines().count(), 2);
        assert!(
            text.lines()
                .all(|line| serde_json::from_str::<Value>(line).is_ok())
        );
    }

    #[test]
    fn an_inspected_object_is_json_unless_a_person_looks() {
        let value = [
            json!({ "id": "x", "none": null, "list": [{ "a": 1, "b": 2 }, "s"], "map": { "k": "v\u{1b}" } }),
        ];
        let shown = |terminal| inspected(&value, &plain(), terminal).expect("no template");
        assert!(shown(false).starts_with("[\n"));
        let want = "id: x\nlist:\n  - a: 1\n    b: 2\n  - s\nmap:\n  k: v\\u{1b}\n";
        assert_eq!(shown(true), want);
    }
}
