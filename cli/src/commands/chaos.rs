//! `chaos`: tests a stack against failures. The work is done by `bulkhead-chaos`, which replaces this process, so
//! that the CLI contains no code that injects faults.

use std::os::unix::process::CommandExt as _;

use bulkhead_client::environment::child_command;
use bulkhead_client::error::ResultExt as _;
use clap::{Args, Subcommand};

use crate::app::CliInvocation;
use crate::error::{CliError, Code};

const CHAOS_BINARY: &str = "bulkhead-chaos";

const RUN_HELP: &str = "\
Scenarios:
  failover        Kill the leader and then a worker; repeated for each worker
  lose-leader     Kill the leader for 10 s
  lose-worker     Kill each worker in turn for 25 s
  partition       Isolate the leader and then a worker; repeated for each worker (Compose cluster only)
  slow-network    Add a 300 ms round trip and 1% packet loss between nodes (Compose cluster only)
  rotate-root     Rotate the root CA
  rolling-reboot  Shut down each node in turn for 10 s

Exit codes:
  0  The stack passed
  1  A threshold was exceeded, the stack did not recover, or the check failed
  Any other code means that the test did not run to its end";

/// Subcommands of `chaos`.
#[derive(Debug, Subcommand)]
pub(crate) enum ChaosCommand {
    /// Deploy a stack on a test cluster, inject faults while sending requests, and write an HTML report
    #[command(after_help = RUN_HELP)]
    Run(ChaosRunArgs),
}

/// Flags of `chaos run`. `bulkhead-chaos stack` has the same flags, and validates their values.
#[derive(Debug, Args)]
pub(crate) struct ChaosRunArgs {
    /// Name of a built-in scenario, or path of a scenario file
    scenario: String,
    /// Stack file in Compose format; further files override the first [default: as for 'stack deploy']
    #[arg(short = 'c', long, value_name = "FILE")]
    compose_file: Vec<String>,
    /// Environment file to use instead of the .env next to the stack file
    #[arg(long, value_name = "FILE")]
    env_file: Vec<String>,
    /// Enable the services of this profile
    #[arg(long)]
    profile: Vec<String>,
    /// Let the stack read this file or directory, as for 'stack deploy'
    #[arg(long, value_name = "PATH")]
    allow_path: Vec<String>,
    /// Name of the stack [default: as for 'stack deploy']
    #[arg(long, value_name = "NAME", value_parser = crate::args::parsers::name)]
    stack: Option<String>,
    /// URL that receives ten GET requests per second; may be repeated. A published port on localhost reaches any
    /// healthy worker
    #[arg(long, value_name = "URL", required_unless_present = "check")]
    probe: Vec<String>,
    /// Time after which a request counts as failed
    #[arg(long, value_name = "DURATION", default_value = "5s")]
    probe_timeout: String,
    /// Shell command that verifies the application after the faults; it must exit with 0
    #[arg(long, value_name = "COMMAND")]
    check: Option<String>,
    /// Fail if requests fail for longer than this after any one fault [default: 5s, unless another threshold is set]
    #[arg(long, value_name = "DURATION")]
    max_downtime: Option<String>,
    /// Fail if the 99th percentile of the response times exceeds this
    #[arg(long, value_name = "DURATION")]
    max_latency: Option<String>,
    /// Fail if fewer requests succeed, for example 99.5%
    #[arg(long, value_name = "PERCENT")]
    min_success_rate: Option<String>,
    /// File for the report
    #[arg(long, value_name = "FILE", default_value = "chaos-report.html")]
    report: String,
}

/// Replaces this process with `bulkhead-chaos`. Returns only if that fails.
pub(crate) async fn run(command: ChaosCommand, app: &mut CliInvocation<'_>) -> Result<(), CliError> {
    let ChaosCommand::Run(options) = command;
    app.raw_output("a report")?;
    if app.global.socket.is_some() {
        let (reason, help) = (
            "'chaos run' needs a context",
            "remove --socket and BULKHEAD_SOCKET",
        );
        return Err(CliError::new(Code::BadField, "--socket", reason, help));
    }
    let context = app.contexts().find(app.global.context.as_deref())?.name;
    app.global.context = Some(context.clone()); // the test never uses BULKHEAD_CREDENTIAL
    // This also refreshes the context's certificate and its list of managers.
    if !app.connect()?.status().await?.allow_fault_injection {
        let reason = "the cluster was not created with --allow-fault-injection";
        let help = "select a test cluster, such as one from 'bulkhead dev up'; nothing was changed";
        return Err(CliError::new(
            Code::Denied,
            format!("context {context}"),
            reason,
            help,
        ));
    }
    let executable = std::env::current_exe().or_error(Code::NotFound, CHAOS_BINARY, "is /proc mounted?")?;
    let binary = executable.with_file_name(CHAOS_BINARY);
    let error = child_command(&binary)
        .arg("stack")
        .args(options.arguments(&context))
        .env("BULKHEAD_CONTEXT", &context) // for the user's check
        .exec();
    let help = "keep bulkhead-chaos in the same directory as bulkhead; 'make' builds both";
    Err(error).or_error(Code::NotFound, binary.display(), help)
}

impl ChaosRunArgs {
    /// Returns the arguments of `bulkhead-chaos stack`.
    fn arguments(&self, context: &str) -> Vec<String> {
        let flags: [(&str, &[String]); 12] = [
            ("--compose-file", self.compose_file.as_slice()),
            ("--env-file", self.env_file.as_slice()),
            ("--profile", self.profile.as_slice()),
            ("--allow-path", self.allow_path.as_slice()),
            ("--stack", self.stack.as_slice()),
            ("--probe", self.probe.as_slice()),
            ("--probe-timeout", std::slice::from_ref(&self.probe_timeout)),
            ("--check", self.check.as_slice()),
            ("--max-downtime", self.max_downtime.as_slice()),
            ("--max-latency", self.max_latency.as_slice()),
            ("--min-success-rate", self.min_success_rate.as_slice()),
            ("--report", std::slice::from_ref(&self.report)),
        ];
        let mut arguments = vec!["--context".to_owned(), context.to_owned()];
        for (flag, values) in flags {
            arguments.extend(values.iter().flat_map(|value| [flag.to_owned(), value.clone()]));
        }
        arguments.push(self.scenario.clone());
        arguments
    }
}
