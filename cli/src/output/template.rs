//! `--format '{{.Name}} {{.State}}'`: prints one line per object, in Docker's template syntax.

use bulkhead_proto::text::{printable, printable_json};
use serde_json::Value;

use super::{OutputTableRow, json_line, table};
use crate::error::{CliError, Code};

/// Prefix of a template that is printed as an aligned table with headers.
const TABLE_PREFIX: &str = "table ";
/// Expression that prints the whole object.
const JSON: &str = "json .";

/// Renders the template for each row.
pub(super) fn rows(template: &str, headers: &[&str], rows: &[OutputTableRow]) -> Result<String, CliError> {
    let template = unescaped(template);
    let filled = |template: &str, row: &OutputTableRow| line(template, &row.json, headers, &row.cells);
    let Some(columns) = template.strip_prefix(TABLE_PREFIX) else {
        return rows.iter().map(|row| filled(&template, row)).collect();
    };
    let cells = |row: &OutputTableRow| -> Result<Vec<String>, CliError> {
        let cell = |column| Ok(filled(column, row)?.trim_end().to_owned());
        columns.split('\t').map(cell).collect()
    };
    let cells: Vec<Vec<String>> = rows.iter().map(cells).collect::<Result<_, _>>()?;
    Ok(table(&Vec::from_iter(columns.split('\t').map(header)), cells))
}

/// Renders the template for each inspected object.
pub(crate) fn objects(template: &str, values: &[Value]) -> Result<String, CliError> {
    let template = unescaped(template);
    values
        .iter()
        .map(|json| line(&template, json, &[], &[]))
        .collect()
}

/// Expands `\t` and `\n`, which a shell passes as two characters.
fn unescaped(template: &str) -> String {
    template.replace("\\t", "\t").replace("\\n", "\n")
}

/// Returns a column's header: the name of its first field.
fn header(column: &str) -> String {
    let name = column.split("{{").nth(1).and_then(|rest| rest.split("}}").next());
    let name = name.unwrap_or(column).trim();
    name.trim_start_matches('.').to_uppercase()
}

/// Fills in the template with one object's fields and the cells of its row.
fn line(template: &str, json: &Value, headers: &[&str], cells: &[String]) -> Result<String, CliError> {
    let mut line = String::new();
    let mut rest = template;
    while let Some((before, after)) = rest.split_once("{{") {
        let Some((field, after)) = after.split_once("}}") else {
            return Err(template_error("a '{{' is not closed by '}}'", json));
        };
        let field = field.trim();
        let value = value(field, json, headers, cells);
        line += before;
        line += &value.ok_or_else(|| template_error(&format!("unknown field '{field}'"), json))?;
        rest = after;
    }
    Ok(format!("{line}{rest}\n"))
}

/// Looks up a field by its column or its JSON name: `.Name`, `.CreatedAt`, `.Spec.User`.
fn value(field: &str, json: &Value, headers: &[&str], cells: &[String]) -> Option<String> {
    if field == JSON {
        return Some(json_line(json).trim_end().to_owned());
    }
    let field = field.strip_prefix('.')?;
    let column = headers.iter().position(|header| fold(header) == fold(field));
    if let Some(cell) = column.and_then(|at| cells.get(at)) {
        return Some(printable(cell));
    }
    let mut found = json;
    for part in field.split('.') {
        let mut fields = found.as_object()?.iter();
        found = fields.find(|(key, _)| fold(key) == fold(part))?.1;
    }
    Some(match found {
        Value::String(text) => printable(text),
        Value::Null => String::new(),
        other => printable_json(&other.to_string()),
    })
}

/// Normalizes a name, so that `CREATED AT`, `created_at` and `CreatedAt` are equal.
fn fold(name: &str) -> String {
    let letters = name.chars().filter(char::is_ascii_alphanumeric);
    letters.map(|letter| letter.to_ascii_lowercase()).collect()
}

fn template_error(what: &str, json: &Value) -> CliError {
    let fields = json.as_object().into_iter().flatten();
    let known: Vec<&str> = fields.map(|(key, _)| &**key).collect();
    let help = format!(
        "use a template like '{{{{.Name}}}}'; available fields: {}",
        known.join(", ")
    );
    CliError::new(Code::BadField, "--format", what, help)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn format_template_resolves_table_columns_and_json_fields() {
        let row = OutputTableRow {
            id: "a".into(),
            cells: vec!["web".into(), "2/3".into()],
            json: json!({ "name": "web", "created_at": "today", "spec": { "user": "me" } }),
        };
        let shown = |template: &str| rows(template, &["NAME", "REPLICAS"], std::slice::from_ref(&row));
        for (template, expected) in [
            ("{{.Name}}: {{ .Replicas }}", "web: 2/3\n"),
            ("{{.CreatedAt}}\\t{{.Spec.User}}", "today\tme\n"),
            ("table {{.Name}}\\t{{.Replicas}}", "NAME  REPLICAS\nweb   2/3\n"),
            (
                "{{json .}}",
                "{\"created_at\":\"today\",\"name\":\"web\",\"spec\":{\"user\":\"me\"}}\n",
            ),
        ] {
            assert_eq!(shown(template).as_deref(), Ok(expected), "{template}");
        }
        let whole = objects("{{.Spec.User}}", std::slice::from_ref(&row.json));
        assert_eq!(whole.as_deref(), Ok("me\n"));
        let error = shown("{{.Colour}}").expect_err("no such field").to_string();
        assert!(
            error.contains("unknown field '.Colour'") && error.contains("created_at"),
            "{error}"
        );
        assert!(shown("{{.Name").is_err());
    }
}
