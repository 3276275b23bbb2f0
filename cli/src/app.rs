//! The state of one CLI invocation: its global flags, its environment and its output streams.

mod results;

use std::cell::RefCell;
use std::io::Write;
use std::path::PathBuf;
use std::sync::Arc;

use bulkhead_client::{Client, Event, Frontend, environment};
use bulkhead_proto::text::{printable, printable_lines};
use clap::Args;

pub(crate) use self::results::ObjectName;
use self::results::ResultState;
use crate::args::environment::ProcessEnvironment;
use crate::args::input::prompt_without_echo;
use crate::client::daemon::DaemonKind;
use crate::commands::explain::format_node_table;
use crate::error::{CliError, Code};
use crate::output::{self, OutputFormat, OutputStyleArgs, ProgressDisplay, ProgressKind, ProgressLines};
use bulkhead_client::connection::ApiConnection;
use bulkhead_client::context::{ContextStore, DEFAULT, name as context_name};
use bulkhead_client::credential::ClientCredential;
use bulkhead_client::error::ResultExt as _;
use bulkhead_client::passphrase::{self, MAX_PASSPHRASE_BYTES, Passphrase};

/// Flags that every command accepts, at any position.
#[derive(Debug, Clone, Default, Args)]
#[command(next_help_heading = "Global options")]
pub(crate) struct GlobalOptions {
    /// Context (cluster) to use; see 'bulkhead context ls'
    #[arg(long, global = true, value_name = "NAME", env = "BULKHEAD_CONTEXT", value_parser = context_name)]
    pub(crate) context: Option<String>,
    /// Connect to the local socket of a manager or worker instead of using a context
    #[arg(long, global = true, value_name = "PATH", env = "BULKHEAD_SOCKET")]
    pub(crate) socket: Option<PathBuf>,
    /// Output format: table, json, jsonl, or a per-line template such as '{{.Name}} {{.State}}'. By default
    /// lists are tables, and inspected objects are JSON unless stdout is a terminal
    #[arg(long, global = true, value_name = "FORMAT", value_parser = output::format)]
    pub(crate) format: Option<OutputFormat>,
    /// Print only IDs
    #[arg(short, long, global = true)]
    pub(crate) quiet: bool,
    /// Do not prompt for confirmation
    #[arg(short, long, global = true)]
    pub(crate) yes: bool,
    /// Style of the progress output on stderr
    #[arg(long, global = true, value_enum, default_value_t)]
    pub(crate) progress: ProgressKind,
    /// Do not truncate IDs (nothing else is ever truncated)
    #[arg(long, global = true)]
    pub(crate) no_trunc: bool,
    /// Show IDs instead of names
    #[arg(long, global = true)]
    pub(crate) no_resolve: bool,
    /// Show inspected objects as indented text instead of JSON
    #[arg(long, global = true)]
    pub(crate) pretty: bool,
}

impl GlobalOptions {
    pub(crate) fn style(&self) -> OutputStyleArgs {
        OutputStyleArgs {
            format: self.format,
            quiet: self.quiet,
            pretty: self.pretty,
        }
    }
}

/// One invocation of the CLI.
pub(crate) struct CliInvocation<'a> {
    /// The global flags.
    pub(crate) global: GlobalOptions,
    /// The process environment.
    pub(crate) environment: ProcessEnvironment,
    /// The stream for results. Only the module `results` writes to it.
    out: &'a mut dyn Write,
    results: ResultState,
    /// The stream for progress and errors.
    pub(crate) err: &'a mut dyn Write,
    /// The exit code of the remote command that was run inside a task's container. The CLI exits with the
    /// same code.
    pub(crate) remote_exit_code: Option<u8>,
    /// Whether the list is printed repeatedly (`--watch`).
    pub(crate) is_watching: bool,
    /// The credential that was read last. It is kept so that a command prompts for a passphrase only once.
    credential: RefCell<Option<Arc<ClientCredential>>>,
    /// The progress lines of the library's events, since the last other output.
    progress_lines: ProgressLines,
}

impl<'a> CliInvocation<'a> {
    /// Creates an invocation that writes results to `out` and everything else to `err`.
    pub(crate) fn new(global: GlobalOptions, out: &'a mut dyn Write, err: &'a mut dyn Write) -> Self {
        Self {
            global,
            environment: ProcessEnvironment::from_process(),
            out,
            results: ResultState::default(),
            err,
            remote_exit_code: None,
            is_watching: false,
            credential: RefCell::default(),
            progress_lines: ProgressLines::default(),
        }
    }

    /// Returns the name to use if this command creates a CLI context.
    pub(crate) fn new_context_name(&self) -> String {
        self.global.context.as_deref().unwrap_or(DEFAULT).to_owned()
    }

    /// Returns the store of CLI contexts, which hold the user's saved cluster connections.
    pub(crate) fn contexts(&self) -> ContextStore {
        ContextStore::under(&self.environment.config)
    }

    /// Connects to the selected cluster.
    pub(crate) fn connect(&self) -> Result<ApiConnection, CliError> {
        match &self.global.socket {
            Some(path) => Ok(ApiConnection::to_socket(path)),
            None if self.uses_local_manager() => Ok(DaemonKind::Manager.connect()),
            None => ApiConnection::with_credential(self.credential()?),
        }
    }

    /// Returns a client of the selected cluster.
    pub(crate) fn client(&self) -> Result<Client, CliError> {
        Ok(Client {
            connection: self.connect()?,
            config: self.environment.client_config(),
        })
    }

    /// Returns the credential for this command. In order of precedence, it comes from `--context`, from
    /// `BULKHEAD_CREDENTIAL`, or from the current context.
    pub(crate) fn credential(&self) -> Result<Arc<ClientCredential>, CliError> {
        let named = self.global.context.as_deref();
        let cached = self.credential.borrow().clone();
        if let Some(cached) = cached.filter(|cached| named.is_none() || cached.context_name() == named) {
            return Ok(cached);
        }
        let credential = Arc::new(self.environment.client_config().credential(named, self)?);
        self.credential.replace(Some(credential.clone()));
        Ok(credential)
    }

    /// Prints the warnings about the credential that the command used, such as its expiry.
    pub(crate) fn print_credential_warnings(&mut self) {
        let credential = self.credential.borrow().clone();
        for warning in credential
            .iter()
            .flat_map(|credential| credential.take_warnings())
        {
            self.print_stderr(&format!("warning: {}", printable(&warning)));
        }
    }

    /// Returns whether the CLI falls back to this host's own manager: no credential is selected, and the host has a
    /// manager installed from the package. Only the root user may use that manager's socket.
    fn uses_local_manager(&self) -> bool {
        self.global.context.is_none()
            && environment::credential().is_none()
            && self.contexts().current().is_none()
            && DaemonKind::Manager.socket().exists()
    }

    /// Connects to the daemon at `--socket`, or else to the manager that the Bulkhead package installed on
    /// this host.
    pub(crate) fn connect_daemon(&self) -> Result<ApiConnection, CliError> {
        let packaged = Some(DaemonKind::Manager.socket())
            .filter(|socket| self.global.context.is_none() && socket.exists());
        let Some(path) = self.global.socket.as_ref().or(packaged.as_ref()) else {
            let reason = "this command needs the socket of a local daemon";
            let help = "use --socket DIR/manager.sock for a manager, or --socket DIR/worker/worker.sock for a worker";
            return Err(CliError::new(Code::BadField, "--socket", reason, help));
        };
        Ok(ApiConnection::to_socket(path))
    }

    /// Returns a progress reporter that writes to stderr.
    pub(crate) fn progress(&mut self) -> ProgressDisplay<'_> {
        self.progress_lines = ProgressLines::default();
        ProgressDisplay::new(self.global.progress, self.environment.stderr_terminal, self.err)
    }

    /// Prints an informational message to stderr, unless progress output is disabled.
    pub(crate) fn info(&mut self, text: &str) {
        if self.global.progress != ProgressKind::None {
            self.print_stderr(text);
        }
    }

    /// Prints a message to stderr unconditionally, for example the details that precede an error.
    pub(crate) fn print_stderr(&mut self, text: &str) {
        self.progress_lines = ProgressLines::default();
        let _ = writeln!(self.err, "{}", printable_lines(text)); // if stderr is closed, the exit code still reports the result
    }

    /// Formats an ID for a table cell.
    pub(crate) fn id_cell(&self, id: &str) -> String {
        if self.global.no_trunc {
            id.to_owned()
        } else {
            output::text::short(id)
        }
    }

    /// Prompts for confirmation of a destructive action. Without a terminal, `--yes` is required.
    pub(crate) fn confirm(&mut self, question: &str) -> Result<(), CliError> {
        if self.global.yes {
            return Ok(());
        }
        let not_confirmed = |reason: &str| {
            let reason = format!("{reason}: {question}");
            Err(CliError::new(
                Code::NotConfirmed,
                "confirmation prompt",
                reason,
                "add --yes",
            ))
        };
        if !self.environment.stdin_terminal {
            return not_confirmed("cannot prompt for confirmation, because stdin is not a terminal");
        }
        let _ = write!(self.err, "{} [y/N] ", printable(question)).and_then(|()| self.err.flush());
        let mut answer = String::new();
        match std::io::stdin().read_line(&mut answer) {
            Ok(_) if matches!(answer.trim(), "y" | "yes") => Ok(()),
            _ => not_confirmed("canceled at the prompt"),
        }
    }
}

impl Frontend for CliInvocation<'_> {
    fn report(&mut self, event: Event) {
        match event {
            Event::Progress { subject, state } => {
                let lines = std::mem::take(&mut self.progress_lines);
                let mut progress = self.progress().resume(lines);
                progress.set(&subject, &state);
                self.progress_lines = progress.suspend();
            }
            Event::Info { message } => self.progress().note(&message),
            Event::Unplaceable { explanation } => {
                self.progress().note(format_node_table(&explanation).trim_end())
            }
            Event::Warning { message } if self.global.progress == ProgressKind::Json => {
                self.progress().note(&message)
            }
            Event::Warning { message } | Event::Problem { message, .. } => self.print_stderr(&message),
            Event::SigningReview { lines } => self.print_stderr(&lines.join("\n")),
        }
    }

    fn builder_output(&self, line: &str) {
        let _ = writeln!(std::io::stderr(), "{line}"); // stdout is reserved for the result
    }

    fn confirm(&mut self, question: &str) -> Result<(), CliError> {
        CliInvocation::confirm(self, question)
    }

    fn confirms_automatically(&self) -> bool {
        self.global.yes
    }

    fn passphrase(&self, key: &str) -> Result<Passphrase, CliError> {
        if !self.environment.may_prompt {
            return Err(passphrase::missing());
        }
        prompt_for_passphrase(&format!("Passphrase of {key}: "))
    }

    fn new_passphrase(&self) -> Result<Passphrase, CliError> {
        let first = prompt_for_passphrase("New passphrase: ")?;
        first.confirm(&prompt_for_passphrase("Repeat the new passphrase: ")?)
    }
}

fn prompt_for_passphrase(question: &str) -> Result<Passphrase, CliError> {
    let line = prompt_without_echo(question, MAX_PASSPHRASE_BYTES);
    Passphrase::new(&line.map_err(|_| passphrase::missing())?)
}

/// Builds the runtime for a command. The command runs on the caller's thread, where it can block on a pager or a prompt.
/// Its connections run on another thread, because a manager closes a connection that does not respond to pings.
pub(crate) fn runtime() -> Result<tokio::runtime::Runtime, CliError> {
    let built = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build();
    built.or_error(Code::Internal, "runtime", "check the limit on open files")
}
