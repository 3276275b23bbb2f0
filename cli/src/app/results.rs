//! Writes the results of a command to stdout, in the format that the user selected.
//!
//! Every method takes a result in both forms, as text and as a serializable value, so no command can ignore `--format`.
//! The exception is [`RawOutput`], which fails if the user has selected a format.
//!
//! With `--format json`, a command that succeeds prints exactly one document, unless it prints a stream.

use std::fs::File;
use std::io;

use bulkhead_client::error::ResultExt as _;
use bulkhead_proto::object::StateObject;
use bulkhead_proto::text::printable_lines;
use serde::Serialize;
use serde_json::{Map, Value};

use super::CliInvocation;
use crate::error::{CliError, Code};
use crate::output::{self, FilterArgs, OutputFormat, OutputTable, ProgressLines, new_file, template, text};

/// The object that a command has created, changed or removed.
#[derive(Debug, Serialize)]
pub(crate) struct ObjectName {
    /// Empty for an object that is not stored in the cluster, such as a context.
    #[serde(skip_serializing_if = "String::is_empty")]
    id: String,
    /// Empty for a kind without names, such as a grant.
    #[serde(skip_serializing_if = "String::is_empty")]
    name: String,
}

impl ObjectName {
    pub(crate) fn new(id: &[u8], name: impl Into<String>) -> Self {
        Self::with_text_id(text::id(id), name)
    }

    pub(crate) fn with_text_id(id: impl Into<String>, name: impl Into<String>) -> Self {
        Self {
            id: id.into(),
            name: name.into(),
        }
    }

    pub(crate) fn of(object: &impl StateObject) -> Self {
        Self::new(object.id(), object.name().unwrap_or_default())
    }

    /// Names an object that has no ID.
    pub(crate) fn local(name: impl Into<String>) -> Self {
        Self::with_text_id("", name)
    }
}

/// What a command has written to stdout so far.
#[derive(Debug, Default)]
pub(super) enum ResultState {
    #[default]
    Nothing,
    /// The elements of the JSON array that is printed when the command ends.
    Items(Vec<Value>),
    Printed,
}

impl<'a> CliInvocation<'a> {
    /// Prints the result of a command, or the next entry of a stream.
    pub(crate) fn show<T: Serialize>(
        &mut self,
        human: impl FnOnce() -> String,
        value: impl FnOnce() -> T,
    ) -> Result<(), CliError> {
        let text = match self.format() {
            OutputFormat::Table => human(),
            OutputFormat::Template(template) => match to_json(value())? {
                Value::Array(values) => template::objects(template, &values)?,
                value => template::objects(template, &[value])?,
            },
            format @ (OutputFormat::Json | OutputFormat::Jsonl) => {
                output::document(&to_json(value())?, format)
            }
        };
        self.print(&text)
    }

    /// Prints one of several results. With `--format json` they form one array, which is printed even if the command then
    /// fails, so that a script learns what was done.
    pub(crate) fn show_item<T: Serialize>(
        &mut self,
        human: impl FnOnce() -> String,
        value: impl FnOnce() -> T,
    ) -> Result<(), CliError> {
        self.expect_items();
        match &mut self.results {
            ResultState::Items(items) => items.push(to_json(value())?),
            ResultState::Nothing | ResultState::Printed => self.show(human, value)?,
        }
        Ok(())
    }

    /// Declares that the result is an array, even if [`Self::show_item`] is never called.
    pub(crate) fn expect_items(&mut self) {
        if self.format() == OutputFormat::Json && matches!(self.results, ResultState::Nothing) {
            self.results = ResultState::Items(Vec::new());
        }
    }

    /// Declares that the results are a stream. `--format json` then prints one line for each entry, because a single
    /// document would never end.
    pub(crate) fn start_stream(&mut self) {
        self.results = ResultState::Printed;
        if self.format() == OutputFormat::Json {
            self.global.format = Some(OutputFormat::Jsonl);
        }
    }

    /// Prints the name of the object that the command has changed.
    pub(crate) fn show_name(&mut self, object: &ObjectName) -> Result<(), CliError> {
        let line = self.name_line(object);
        self.show(|| line, || object)
    }

    /// Prints the name of one of the objects that the command has changed; see [`Self::show_item`].
    pub(crate) fn show_item_name(&mut self, object: &ObjectName) -> Result<(), CliError> {
        let line = self.name_line(object);
        self.show_item(|| line, || object)
    }

    /// Prints the ID of a new object, for the commands whose counterparts in Docker do.
    pub(crate) fn show_id(&mut self, object: &ObjectName) -> Result<(), CliError> {
        self.show(|| format!("{}\n", object.id), || object)
    }

    /// Returns a line with an object's name, or with its ID if it has no name or the user has asked for IDs.
    pub(crate) fn name_line(&self, ObjectName { id, name }: &ObjectName) -> String {
        let wants_id = self.global.quiet || self.global.no_resolve;
        let shown = if wants_id {
            text::or(id, name)
        } else {
            text::or(name, id)
        };
        output::lines(&[shown.to_owned()])
    }

    /// Prints the content of a file, which is written unchanged unless stdout is a terminal.
    pub(crate) fn show_file<T: Serialize>(
        &mut self,
        content: &[u8],
        value: impl FnOnce() -> T,
    ) -> Result<(), CliError> {
        if self.environment.stdout_terminal || self.format() != OutputFormat::Table {
            return self.show(|| String::from_utf8_lossy(content).into_owned(), value);
        }
        let help = "check whether the disk is full or the pipe is closed";
        self.write(content).or_error(Code::Unwritable, "output", help)
    }

    /// Prints the rows of `listing` that match `filters`.
    pub(crate) fn list(&mut self, listing: OutputTable, filters: &FilterArgs) -> Result<(), CliError> {
        let text = output::listing(listing, filters, self.global.style())?;
        self.is_watching = filters.watch;
        if self.is_watching && self.environment.stdout_terminal {
            // Move the cursor home and clear the screen.
            let _ = self.out.write_all(b"\x1b[H\x1b[J"); // a write error also affects the next print
        }
        self.print(&text)
    }

    /// Prints further rows of a stream that [`Self::list`] has started, without the table's header.
    pub(crate) fn continue_list(
        &mut self,
        listing: OutputTable,
        filters: &FilterArgs,
    ) -> Result<(), CliError> {
        let text = output::listing(listing, filters, self.global.style())?;
        let has_header = !self.global.quiet && self.format() == OutputFormat::Table;
        self.print(&String::from_iter(
            text.split_inclusive('\n').skip(has_header.into()),
        ))
    }

    /// Returns whether a list will be printed as a plain table. If so, the caller only needs to fetch the
    /// data for the table's columns.
    pub(crate) fn prints_table(&self, filters: &FilterArgs) -> bool {
        (self.format() == OutputFormat::Table || self.global.quiet) && filters.is_empty()
    }

    /// Prints the result of an `inspect` command.
    pub(crate) fn inspect(&mut self, results: &[impl Serialize]) -> Result<(), CliError> {
        let values = results.iter().map(to_json).collect::<Result<Vec<_>, _>>()?;
        let terminal = self.environment.stdout_terminal;
        self.print(&output::format_inspected(&values, self.global.style(), terminal)?)
    }

    /// Returns stdout for output that has no JSON form, such as an archive. `what` names that output in the error.
    ///
    /// # Errors
    /// Fails if the user has selected a format. Call this before the command changes anything.
    pub(crate) fn raw_output(&mut self, what: &str) -> Result<RawOutput<'_, 'a>, CliError> {
        if self.format() != OutputFormat::Table {
            let reason = format!("the output of this command is {what}, which has no other format");
            return Err(CliError::new(Code::BadField, "--format", reason, "omit --format"));
        }
        Ok(RawOutput(self))
    }

    /// Completes the JSON document when the command has ended. A command that has succeeded without a result prints `{}`.
    pub(crate) fn finish_results(&mut self, has_succeeded: bool) -> Result<(), CliError> {
        match std::mem::take(&mut self.results) {
            ResultState::Items(items) if has_succeeded || !items.is_empty() => {
                self.show(String::new, || items)
            }
            ResultState::Nothing if has_succeeded && self.format() == OutputFormat::Json => {
                self.show(String::new, Map::new)
            }
            ResultState::Nothing | ResultState::Items(_) | ResultState::Printed => Ok(()),
        }
    }

    fn format(&self) -> OutputFormat {
        self.global.format.unwrap_or(OutputFormat::Table)
    }

    /// Prints text with its control characters escaped. A closed pipe, as with `| head`, is not an error.
    fn print(&mut self, text: &str) -> Result<(), CliError> {
        self.results = ResultState::Printed;
        self.progress_lines = ProgressLines::default();
        match self.write(printable_lines(text).as_bytes()) {
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
            written => written.or_error(Code::Unwritable, "stdout", "check the destination of the output"),
        }
    }

    fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.out.write_all(bytes).and_then(|()| self.out.flush())
    }
}

/// Stdout of a command whose output has no JSON form.
pub(crate) struct RawOutput<'b, 'a>(&'b mut CliInvocation<'a>);

impl RawOutput<'_, '_> {
    /// Prints text with its control characters escaped.
    pub(crate) fn print(&mut self, text: &str) -> Result<(), CliError> {
        self.0.print(text)
    }

    /// Writes bytes unchanged.
    pub(crate) fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.0.write(bytes)
    }

    /// Opens stdout for an archive, or fails if it is a terminal. `help` shows how to redirect it.
    pub(crate) fn into_file(self, help: &str) -> Result<File, CliError> {
        new_file::binary_stdout(self.0.environment.stdout_terminal, help)
    }
}

fn to_json(value: impl Serialize) -> Result<Value, CliError> {
    serde_json::to_value(value).or_error(Code::Internal, "output", "omit --format")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::app::GlobalOptions;

    type Command = fn(&mut CliInvocation<'_>) -> Result<(), CliError>;

    fn stdout_of(global: GlobalOptions, command: Command) -> String {
        let (mut out, mut err) = (Vec::new(), Vec::new());
        let mut app = CliInvocation::new(global, &mut out, &mut err);
        let result = command(&mut app);
        app.finish_results(result.is_ok()).expect("writable");
        String::from_utf8(out).expect("text")
    }

    fn with_format(format: &str) -> GlobalOptions {
        GlobalOptions {
            format: output::format(format).ok(),
            ..GlobalOptions::default()
        }
    }

    fn remove_two(app: &mut CliInvocation<'_>) -> Result<(), CliError> {
        app.show_item_name(&ObjectName::local("a"))?;
        app.show_item_name(&ObjectName::local("b"))
    }

    #[test]
    fn results_are_printed_in_the_selected_format() {
        let fail_after_two: Command = |app| remove_two(app).and(app.raw_output("an archive").map(drop));
        let stream: Command = |app| {
            app.start_stream();
            remove_two(app)
        };
        let array = "[\n  {\n    \"name\": \"a\"\n  },\n  {\n    \"name\": \"b\"\n  }\n]\n";
        let json_lines = "{\"name\":\"a\"}\n{\"name\":\"b\"}\n";
        let cases: [(&str, Command, &str); 11] = [
            ("table", remove_two, "a\nb\n"),
            ("json", remove_two, array),
            ("jsonl", remove_two, json_lines),
            ("<{{.Name}}>", remove_two, "<a>\n<b>\n"),
            ("json", fail_after_two, array),
            ("json", stream, json_lines),
            (
                "json",
                |app| {
                    app.start_stream();
                    Ok(())
                },
                "",
            ),
            (
                "json",
                |app| {
                    app.expect_items();
                    Ok(())
                },
                "[]\n",
            ),
            ("json", |_| Ok(()), "{}\n"),
            ("table", |app| app.raw_output("a script")?.print("text"), "text"),
            ("json", |app| app.raw_output("a script")?.print("text"), ""),
        ];
        for (number, (format, command, expected)) in cases.into_iter().enumerate() {
            assert_eq!(stdout_of(with_format(format), command), expected, "case {number}");
        }
    }

    #[test]
    fn object_is_printed_by_name_unless_it_has_none_or_ids_are_requested() {
        let id = format!("{}\n", text::id(&[0; 16]));
        let quiet = GlobalOptions {
            quiet: true,
            ..GlobalOptions::default()
        };
        let named: Command = |app| app.show_name(&ObjectName::new(&[0; 16], "web"));
        let unnamed: Command = |app| app.show_name(&ObjectName::new(&[0; 16], ""));
        assert_eq!(stdout_of(GlobalOptions::default(), named), "web\n");
        assert_eq!(stdout_of(GlobalOptions::default(), unnamed), id);
        assert_eq!(stdout_of(quiet.clone(), named), id);
        assert_eq!(stdout_of(quiet, remove_two), "a\nb\n");
    }
}
