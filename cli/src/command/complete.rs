//! Shell completion of commands, flags and the names of cluster objects.
//!
//! The completion script runs this binary with the partial command line. If the cluster does not respond
//! quickly, no names are completed, so that the shell never hangs.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::time::Duration;

use bulkhead_client::error::ResultExt as _;
use bulkhead_proto::object::{KINDS, StateObject as _, current_spec};
use bulkhead_proto::wire::{ListItem, ListRequest, Service};
use clap::{Arg, Command, CommandFactory, Parser};
pub(crate) use clap_complete::Shell;
use clap_complete::env::Shells;
use clap_complete::{ArgValueCompleter, CompleteEnv, CompletionCandidate};

use super::CommandLine;
use crate::app::{CliInvocation, runtime};
use crate::error::{CliError, Code};
use crate::output::text;
use crate::resource::any;

/// The environment variable with which the shell requests completions.
const COMPLETE_ENV_VAR: &str = "BULKHEAD_COMPLETE";
/// Maximum time to wait for the cluster's object names.
const LOOKUP_TIMEOUT: Duration = Duration::from_millis(1_500);

/// The placeholder that the help text uses for a stack name argument. Stack names need their own completion
/// logic, because the cluster does not store stacks as objects.
const STACK: &str = "STACK";

/// Prints completions and exits the process, if a shell requested them.
pub fn complete_if_requested() {
    CompleteEnv::with_factory(completed_commands)
        .var(COMPLETE_ENV_VAR)
        .complete();
}

/// Returns the command tree that the shell completes.
pub(super) fn completed_commands() -> Command {
    with_names(without_hidden(CommandLine::command()))
}

/// Renames the hidden commands so that no prefix matches them. Clap cannot remove a command, and offers a hidden one if
/// no other command matches.
fn without_hidden(command: Command) -> Command {
    if command.is_hide_set() {
        let name = format!(" {}", command.get_name());
        return command.name(&*name.leak());
    }
    command.mut_subcommands(without_hidden)
}

/// Returns the completion script for a shell.
pub(crate) fn script(shell: Shell) -> Result<String, CliError> {
    let shells = Shells::builtins();
    let completer = shells.completer(&shell.to_string()).expect("it is built in");
    let mut script = Vec::new();
    let written =
        completer.write_registration(COMPLETE_ENV_VAR, "bulkhead", "bulkhead", "bulkhead", &mut script);
    written.or_error(Code::Internal, "completion", "try again")?;
    Ok(String::from_utf8_lossy(&script).into_owned())
}

/// Adds shell completion of object names, such as service names, to the arguments of a command and its
/// subcommands.
fn with_names(command: Command) -> Command {
    let command = command.mut_args(|arg| match object_kind(&arg) {
        Some(noun) => arg.add(ArgValueCompleter::new(move |typed: &OsStr| {
            candidates(noun, typed)
        })),
        None => arg,
    });
    command.mut_subcommands(with_names)
}

/// Returns the kind of object that an argument names, based on its value name in the help. Of alternatives such as
/// `SERVICE|TASK`, the first one is completed.
fn object_kind(arg: &Arg) -> Option<&'static str> {
    let value_name = arg.get_value_names()?.first()?.split('|').next()?;
    let nouns = KINDS.iter().map(|kind| kind.noun).chain([STACK]);
    let is_match = |noun: &&str| {
        value_name.bytes().all(|byte| byte.is_ascii_uppercase()) && noun.eq_ignore_ascii_case(value_name)
    };
    nouns.into_iter().find(is_match)
}

fn candidates(noun: &str, typed: &OsStr) -> Vec<CompletionCandidate> {
    let typed = typed.to_string_lossy();
    let names = names(noun).unwrap_or_default();
    let matching = names.into_iter().filter(|name| name.starts_with(&*typed));
    matching.map(CompletionCandidate::new).collect()
}

fn names(noun: &str) -> Option<BTreeSet<String>> {
    // The context and socket come from the environment.
    let global = CommandLine::try_parse_from(["bulkhead", "version"]).ok()?.global;
    let (mut out, mut err) = (std::io::sink(), std::io::sink());
    let mut app = CliInvocation::new(global, &mut out, &mut err);
    app.environment.may_prompt = false;
    let lookup = async { tokio::time::timeout(LOOKUP_TIMEOUT, fetch_names(noun, &app)).await };
    runtime().ok()?.block_on(lookup).ok()?.ok()
}

async fn fetch_names(noun: &str, app: &CliInvocation<'_>) -> Result<BTreeSet<String>, CliError> {
    let known = KINDS.iter();
    let kind_info = known.copied().find(|kind| kind.noun.eq_ignore_ascii_case(noun));
    // Stack names are derived from the services.
    let kind_info = kind_info.unwrap_or(Service::ABOUT);
    let all = app.connect()?.list(ListRequest::of(kind_info.kind)).await?;
    let name = |listed: &ListItem| match listed.of::<Service>().and_then(current_spec) {
        Some(spec) if noun == STACK => Some(spec.stack.clone()),
        _ => any(listed).map(|object| object.name().map_or_else(|| text::id(object.id()), str::to_owned)),
    };
    Ok(all
        .iter()
        .filter_map(name)
        .filter(|name| !name.is_empty())
        .collect())
}
