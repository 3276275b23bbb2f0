//! `chaos`: tests a stack or a cluster against failures. `bulkhead-chaos` replaces this process and parses the
//! arguments, so that the CLI contains no code that injects faults.

use std::ffi::OsString;
use std::os::unix::process::CommandExt as _;

use bulkhead_client::environment::child_command;
use bulkhead_client::error::ResultExt as _;
use clap::{Args, Subcommand};

use crate::app::CliInvocation;
use crate::error::{CliError, Code};

const CHAOS_BINARY: &str = "bulkhead-chaos";
const CONTEXT_VARIABLE: &str = "BULKHEAD_CONTEXT";

/// Subcommands of `chaos`.
#[derive(Debug, Subcommand)]
pub(crate) enum ChaosCommand {
    /// Inject faults into a test cluster, with or without your stack, and write a report
    ///
    /// The command uses the selected context. Without one, or with --driver, it starts a temporary cluster and removes it
    /// afterward. 'bulkhead chaos run --help' lists the flags and the scenarios.
    #[command(disable_help_flag = true)]
    Run(ForwardedArgs),
    /// Revert the faults of a run that was killed, and remove its temporary cluster
    #[command(disable_help_flag = true)]
    Cleanup(ForwardedArgs),
}

#[derive(Debug, Args)]
pub(crate) struct ForwardedArgs {
    /// Flags and arguments, which --help lists
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    arguments: Vec<OsString>,
}

/// Replaces this process with `bulkhead-chaos`. Returns only if that fails.
pub(crate) fn run(command: ChaosCommand, app: &mut CliInvocation<'_>) -> Result<(), CliError> {
    let (subcommand, forwarded) = match command {
        ChaosCommand::Run(forwarded) => ("run", forwarded),
        ChaosCommand::Cleanup(forwarded) => ("cleanup", forwarded),
    };
    app.raw_output("a report")?;
    if subcommand == "run" && app.global.socket.is_some() {
        let (reason, help) = (
            "'chaos run' cannot use a daemon's socket",
            "remove --socket and BULKHEAD_SOCKET",
        );
        return Err(CliError::new(Code::BadField, "--socket", reason, help));
    }
    let executable = std::env::current_exe().or_error(Code::NotFound, CHAOS_BINARY, "is /proc mounted?")?;
    let binary = executable.with_file_name(CHAOS_BINARY);
    let mut chaos = child_command(&binary);
    chaos.arg(subcommand).args(forwarded.arguments);
    match &app.global.context {
        Some(context) => chaos.env(CONTEXT_VARIABLE, context),
        None => chaos.env_remove(CONTEXT_VARIABLE),
    };
    let help = "keep bulkhead-chaos in the same directory as bulkhead; 'make' builds both";
    Err(chaos.exec()).or_error(Code::NotFound, binary.display(), help)
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;
    use crate::command::CommandLine;

    #[test]
    fn arguments_of_chaos_run_are_forwarded_unchanged() {
        for line in [
            "-c a.yml --check true failover",
            "--help",
            "failover --context test -h",
        ] {
            let words = ["bulkhead", "chaos", "run"].into_iter().chain(line.split(' '));
            let matches = CommandLine::command().try_get_matches_from(words).expect(line);
            let (_, chaos) = matches.subcommand().expect("chaos");
            let (_, run) = chaos.subcommand().expect("run");
            let forwarded = Vec::from_iter(run.get_many::<OsString>("arguments").expect(line).cloned());
            assert_eq!(forwarded, Vec::from_iter(line.split(' ').map(OsString::from)));
        }
    }
}
