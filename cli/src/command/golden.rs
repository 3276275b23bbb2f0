//! Compares the help of every visible command with `tests/golden/help.txt`, so that changes to it are reviewed.
//!
//! `UPDATE_GOLDEN=1 cargo test -p bulkhead-cli golden` rewrites the file.

use clap::{Command, CommandFactory as _};

use super::CommandLine;

const GOLDEN_FILE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/golden/help.txt");
const HELP_WIDTH: usize = 110;

/// Makes a command's help text independent of the terminal and of the environment, for the golden test.
fn reproducible(command: Command) -> Command {
    command
        .term_width(HELP_WIDTH)
        .mut_args(|arg| arg.hide_env_values(true))
        .mut_subcommands(reproducible)
}

/// Appends the `--help` text of a command and of its subcommands. The global options are included only for
/// the top-level command.
fn render(path: &str, command: &mut Command, text: &mut String) {
    text.push_str(&format!("==== {path} ====\n"));
    let mut is_skipping = false;
    for line in command.render_long_help().to_string().lines() {
        let starts_section = line.starts_with(|first: char| first != ' ');
        if starts_section {
            is_skipping = line == "Global options:" && path != "bulkhead";
        }
        if !is_skipping {
            text.push_str(line.trim_end());
            text.push('\n');
        }
    }
    text.push('\n');
    for subcommand in command
        .get_subcommands_mut()
        .filter(|command| !command.is_hide_set())
    {
        let path = format!("{path} {}", subcommand.get_name());
        render(&path, subcommand, text);
    }
}

#[test]
fn help_of_every_command_matches_the_golden_file() {
    let mut root = reproducible(CommandLine::command());
    root.build();
    let mut actual = String::new();
    render("bulkhead", &mut root, &mut actual);
    if std::env::var_os("UPDATE_GOLDEN").is_some_and(|value| value == "1") {
        std::fs::write(GOLDEN_FILE, &actual).expect("the golden file is writable");
    }
    let expected = std::fs::read_to_string(GOLDEN_FILE).expect("the golden file exists");
    let first_difference = expected.lines().zip(actual.lines()).find(|(old, new)| old != new);
    assert!(
        expected == actual,
        "the help changed; rerun with UPDATE_GOLDEN=1 and review the diff. First difference: {first_difference:?}"
    );
}
