//! The state of one command: its global flags, its environment, and where it writes.

use std::io::Write;
use std::path::PathBuf;

use bulkhead_proto::text::{printable, printable_lines};
use clap::Args;
use serde_json::Value;

use crate::connection::Connection;
use crate::context::{Contexts, DEFAULT, name as context_name};
use crate::environment::Environment;
use crate::host::Daemon;
use crate::output::{self, Filters, Format, Listing, Progress, ProgressKind};
use crate::refusal::{Code, OrRefuse as _, Refusal};

/// Flags that every verb takes, anywhere on the line.
#[derive(Debug, Clone, Default, Args)]
#[command(next_help_heading = "Options of every command")]
pub(crate) struct Global {
    /// The cluster to talk to; 'bulkhead context ls' lists them
    #[arg(long, global = true, value_name = "NAME", env = "BULKHEAD_CONTEXT", value_parser = context_name)]
    pub(crate) context: Option<String>,
    /// The local socket of a manager or worker program, instead of a context
    #[arg(long, global = true, value_name = "PATH", env = "BULKHEAD_SOCKET")]
    pub(crate) socket: Option<PathBuf>,
    /// How results are printed: table, json, jsonl, or a template for each line, like '{{.Name}} {{.State}}'. Lists are tables, inspected
    /// objects JSON unless on a terminal
    #[arg(long, global = true, value_name = "FORMAT", value_parser = output::format)]
    pub(crate) format: Option<Format>,
    /// Prints only ids
    #[arg(short, long, global = true)]
    pub(crate) quiet: bool,
    /// Answers yes to a question
    #[arg(short, long, global = true)]
    pub(crate) yes: bool,
    /// How progress is shown on stderr
    #[arg(long, global = true, value_enum, default_value_t)]
    pub(crate) progress: ProgressKind,
    /// Shows full ids (nothing else is ever shortened)
    #[arg(long, global = true)]
    pub(crate) no_trunc: bool,
    /// Shows ids instead of names
    #[arg(long, global = true)]
    pub(crate) no_resolve: bool,
    /// Shows inspected objects as indented text instead of JSON
    #[arg(long, global = true)]
    pub(crate) pretty: bool,
}

/// One run of the command.
pub(crate) struct App<'a> {
    /// The choices on the line.
    pub(crate) global: Global,
    /// The surroundings.
    pub(crate) environment: Environment,
    /// Results.
    pub(crate) out: &'a mut dyn Write,
    /// Progress and refusals.
    pub(crate) err: &'a mut dyn Write,
    /// The exit code of a program that ran in a task: the command ends with it.
    pub(crate) program_ended: Option<u8>,
    /// The list is to be printed again, over and over.
    pub(crate) watches: bool,
}

impl<'a> App<'a> {
    /// A run that writes results to `out` and everything else to `err`.
    pub(crate) fn new(global: Global, out: &'a mut dyn Write, err: &'a mut dyn Write) -> Self {
        Self {
            global,
            environment: Environment::of_process(),
            out,
            err,
            program_ended: None,
            watches: false,
        }
    }

    /// The name of the context that a command creates.
    pub(crate) fn new_context_name(&self) -> String {
        self.global.context.as_deref().unwrap_or(DEFAULT).to_owned()
    }

    /// The operator's contexts.
    pub(crate) fn contexts(&self) -> Contexts {
        Contexts::under(&self.environment.config)
    }

    /// A conversation with the cluster that is meant.
    pub(crate) fn connect(&self) -> Result<Connection, Refusal> {
        match &self.global.socket {
            Some(path) => Ok(Connection::to_socket(path)),
            None if self.uses_local_manager() => Ok(Daemon::Manager.connect()),
            None => Connection::through(self.contexts().find(self.global.context.as_deref())?),
        }
    }

    /// Returns whether no context is selected and this host has a packaged manager, which root may then use.
    fn uses_local_manager(&self) -> bool {
        self.global.context.is_none()
            && self.contexts().current().is_none()
            && Daemon::Manager.socket().exists()
    }

    /// A conversation with the program behind `--socket`.
    pub(crate) fn program(&self) -> Result<Connection, Refusal> {
        let packaged =
            Some(Daemon::Manager.socket()).filter(|socket| self.global.context.is_none() && socket.exists());
        let Some(path) = self.global.socket.as_ref().or(packaged.as_ref()) else {
            let reason = "this command talks to one program";
            let help = "name the socket of a program on this machine: --socket DIR/manager.sock, \
                        or DIR/worker/worker.sock of a worker";
            return Err(Refusal::new(Code::BadField, "--socket", reason, help));
        };
        Ok(Connection::to_socket(path))
    }

    /// Progress to stderr.
    pub(crate) fn progress(&mut self) -> Progress<'_> {
        Progress::new(self.global.progress, self.environment.stderr_terminal, self.err)
    }

    /// Prints a result. Only printable text reaches the terminal or pipe. A reader that stops early, as `| head` does, is not an error.
    pub(crate) fn print(&mut self, text: &str) -> Result<(), Refusal> {
        let written = self.out.write_all(printable_lines(text).as_bytes());
        match written.and_then(|()| self.out.flush()) {
            Err(error) if error.kind() == std::io::ErrorKind::BrokenPipe => Ok(()),
            written => written.or_refuse(Code::Unwritable, "stdout", "check where the output goes"),
        }
    }

    /// Prints the id of an object on a line of its own.
    pub(crate) fn print_id(&mut self, id: &[u8]) -> Result<(), Refusal> {
        self.print(&format!("{}\n", output::text::id(id)))
    }

    /// Prints one result, for people or as JSON.
    pub(crate) fn show(
        &mut self,
        people: impl FnOnce() -> String,
        json: impl FnOnce() -> Value,
    ) -> Result<(), Refusal> {
        let text = match self.global.format.unwrap_or(Format::Table) {
            Format::Table => people(),
            format => output::document(&json(), format),
        };
        self.print(&text)
    }

    /// Says something beside the result.
    pub(crate) fn say(&mut self, text: &str) {
        if self.global.progress != ProgressKind::None {
            self.tell(text);
        }
    }

    /// Says why something is refused, before the refusal itself.
    pub(crate) fn tell(&mut self, text: &str) {
        let _ = writeln!(self.err, "{}", printable_lines(text)); // who does not listen hears the exit code
    }

    /// Prints a list.
    pub(crate) fn list(&mut self, listing: Listing, filters: &Filters) -> Result<(), Refusal> {
        let text = output::listing(listing, filters, &self.global)?;
        self.watches = filters.watch;
        if self.watches && self.environment.stdout_terminal {
            // Back to the first line, and everything below it goes.
            let _ = self.out.write_all(b"\x1b[H\x1b[J"); // who does not see it sees what follows
        }
        self.print(&text)
    }

    /// Whether a list shows no more than its columns.
    pub(crate) fn prints_table(&self, filters: &Filters) -> bool {
        let is_table = matches!(self.global.format, None | Some(Format::Table));
        (is_table || self.global.quiet) && filters.is_empty()
    }

    /// Prints inspected objects.
    pub(crate) fn inspect(&mut self, values: &[Value]) -> Result<(), Refusal> {
        let terminal = self.environment.stdout_terminal;
        self.print(&output::inspected(values, &self.global, terminal)?)
    }

    /// An id as a table shows it.
    pub(crate) fn id_cell(&self, id: &str) -> String {
        if self.global.no_trunc {
            id.to_owned()
        } else {
            output::text::short(id)
        }
    }

    /// Asks before something is destroyed; without a terminal only `--yes` is a yes.
    pub(crate) fn confirm(&mut self, question: &str) -> Result<(), Refusal> {
        if self.global.yes {
            return Ok(());
        }
        let refuse = |reason: &str| Err(Refusal::new(Code::NotConfirmed, question, reason, "add --yes"));
        if !self.environment.stdin_terminal {
            return refuse("there is no terminal to ask for confirmation");
        }
        let _ = write!(self.err, "{} [y/N] ", printable(question)).and_then(|()| self.err.flush());
        let mut answer = String::new();
        match std::io::stdin().read_line(&mut answer) {
            Ok(_) if matches!(answer.trim(), "y" | "yes") => Ok(()),
            _ => refuse("the answer was not yes"),
        }
    }
}
