//! Completion in shells: commands and flags, and the names of what there is in the cluster.
//!
//! The script that a shell reads calls this program with what was typed so far. A cluster that does not answer at once has no names: nobody waits
//! for a completion.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::time::Duration;

use bulkhead_proto::object::{KINDS, OPERATOR, Stored as _, newest};
use bulkhead_proto::wire::{Listed, Service};
use clap::{Arg, Command, CommandFactory, Parser};
pub(crate) use clap_complete::Shell;
use clap_complete::env::Shells;
use clap_complete::{ArgValueCompleter, CompleteEnv, CompletionCandidate};

use crate::app::App;
use crate::command::{CommandLine, runtime};
use crate::connection::listing_of;
use crate::noun::any;
use crate::output::text;
use crate::refusal::{Code, OrRefuse as _, Refusal};

/// The variable by which a shell asks.
const ASKS: &str = "BULKHEAD_COMPLETE";
/// How long a cluster may take to say its names.
const PATIENCE: Duration = Duration::from_millis(1_500);

/// What is no object of its own, and has names all the same.
const STACK: &str = "STACK";

/// Answers a shell that asks, and ends the program then.
pub fn answer() {
    CompleteEnv::with_factory(|| with_names(CommandLine::command()))
        .var(ASKS)
        .complete();
}

/// The script that a shell reads once.
pub(crate) fn script(shell: Shell) -> Result<String, Refusal> {
    let shells = Shells::builtins();
    let completer = shells.completer(&shell.to_string()).expect("it is built in");
    let mut script = Vec::new();
    let written = completer.write_registration(ASKS, "bulkhead", "bulkhead", "bulkhead", &mut script);
    written.or_refuse(Code::Internal, "completion", "try again")?;
    Ok(String::from_utf8_lossy(&script).into_owned())
}

/// The command whose values are completed with names.
fn with_names(command: Command) -> Command {
    let command = command.mut_args(|arg| match noun(&arg) {
        Some(noun) => arg.add(ArgValueCompleter::new(move |it: &OsStr| candidates(noun, it))),
        None => arg,
    });
    command.mut_subcommands(with_names)
}

/// What each value of a command stands for, by its name in the help.
fn noun(arg: &Arg) -> Option<&'static str> {
    let said = arg.get_value_names()?.first()?.as_str();
    let nouns = KINDS.iter().chain([&OPERATOR]).map(|it| it.noun).chain([STACK]);
    let is_said =
        |noun: &&str| said.bytes().all(|it| it.is_ascii_uppercase()) && noun.eq_ignore_ascii_case(said);
    nouns.into_iter().find(is_said)
}

fn candidates(noun: &str, typed: &OsStr) -> Vec<CompletionCandidate> {
    let typed = typed.to_string_lossy();
    let names = names(noun).unwrap_or_default();
    let fitting = names.into_iter().filter(|name| name.starts_with(&*typed));
    fitting.map(CompletionCandidate::new).collect()
}

fn names(noun: &str) -> Option<BTreeSet<String>> {
    // Context and socket are what the environment says.
    let global = CommandLine::try_parse_from(["bulkhead", "version"]).ok()?.global;
    let (mut out, mut err) = (std::io::sink(), std::io::sink());
    let app = App::new(global, &mut out, &mut err);
    let asked = async { tokio::time::timeout(PATIENCE, ask(noun, &app)).await };
    runtime().ok()?.block_on(asked).ok()?.ok()
}

async fn ask(noun: &str, app: &App<'_>) -> Result<BTreeSet<String>, Refusal> {
    let known = KINDS.iter().chain([&OPERATOR]);
    let what = known.copied().find(|it| it.noun.eq_ignore_ascii_case(noun));
    // Stacks are there by their services.
    let what = what.unwrap_or(Service::ABOUT);
    let all = app.connect()?.list(listing_of(what)).await?;
    let name = |it: &Listed| match it.of::<Service>().and_then(newest) {
        Some(spec) if noun == STACK => Some(spec.stack.clone()),
        _ => any(it).map(|it| it.name().map_or_else(|| text::id(it.id()), str::to_owned)),
    };
    Ok(all.iter().filter_map(name).filter(|it| !it.is_empty()).collect())
}
