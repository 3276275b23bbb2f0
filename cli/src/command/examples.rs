//! Adds the command lines in `examples.txt` to the help of their commands.

use clap::Command;

/// The example command lines, one per line. A command that needs a longer explanation writes its own examples instead.
const EXAMPLES: &str = include_str!("examples.txt");

/// Adds examples to a top-level command, or to each of its subcommands.
pub(super) fn add(command: Command) -> Command {
    add_below("bulkhead", command)
}

fn add_below(parent: &str, command: Command) -> Command {
    let path = format!("{parent} {}", command.get_name());
    if command.has_subcommands() {
        return command.mut_subcommands(|subcommand| add_below(&path, subcommand));
    }
    let is_example = |line: &&str| {
        let rest = line.strip_prefix(&path);
        rest.is_some_and(|rest| rest.is_empty() || rest.starts_with(' '))
    };
    let examples: Vec<&str> = EXAMPLES.lines().filter(is_example).collect();
    if examples.is_empty() {
        return command;
    }
    let existing = command.get_after_help().map(|text| format!("{text}\n\n"));
    let heading = if examples.len() == 1 {
        "Example"
    } else {
        "Examples"
    };
    let text = format!(
        "{}{heading}:\n  {}",
        existing.unwrap_or_default(),
        examples.join("\n  ")
    );
    command.after_help(text)
}

#[cfg(test)]
mod tests {
    use clap::{CommandFactory as _, Parser as _};

    use super::*;
    use crate::command::CommandLine;

    fn commands_without_example(parent: &str, command: &Command) -> Vec<String> {
        let path = format!("{parent} {}", command.get_name());
        let has_example = command
            .get_after_help()
            .is_some_and(|text| text.to_string().contains("Example"));
        if !command.has_subcommands() && !has_example {
            return vec![path];
        }
        let subcommands = command.get_subcommands().filter(|command| !command.is_hide_set());
        subcommands
            .flat_map(|subcommand| commands_without_example(&path, subcommand))
            .collect()
    }

    #[test]
    fn every_visible_command_has_an_example() {
        assert_eq!(commands_without_example("", &CommandLine::command()), [""; 0]);
    }

    #[test]
    fn every_help_example_is_accepted_by_the_command_line_parser() {
        let parse_error = |line: &str| {
            let words = shlex::split(line).expect("balanced quotes");
            let error = CommandLine::try_parse_from(words).err()?;
            Some(format!("{line}: {error}"))
        };
        let examples = EXAMPLES.lines().filter(|line| !line.is_empty());
        assert_eq!(examples.filter_map(parse_error).collect::<Vec<_>>(), [""; 0]);
    }
}
