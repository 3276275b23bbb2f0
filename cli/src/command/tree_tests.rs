//! Checks the command tree against the previous release, the documentation and the hints in messages.

use std::fs;
use std::path::{Path, PathBuf};

use clap::{Command, CommandFactory as _, Parser as _};

use super::{CommandLine, complete, help, manual, run};
use crate::error::Code;

const RELEASED_COMMANDS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/golden/commands.txt");
/// The hidden commands that scripts and units use, and that the documentation may therefore name.
const PLUMBING: [&str; 3] = ["health", "man", "dev unit"];
/// The files that may name old spellings: the history, and the tests, some of which drive release 0.1.0.
const UNCHECKED: [&str; 6] = [
    "CHANGELOG.md",
    "tests",
    "tests.rs",
    "tree_tests.rs",
    "patches",
    "target",
];
const CHECKED_EXTENSIONS: [&str; 9] = ["md", "rs", "sh", "yml", "yaml", "service", "conf", "txt", "8"];
/// The texts after which the word `bulkhead` starts a command line.
const COMMAND_PREFIXES: [&str; 10] = ["`", "'", "\"", "(", "$ ", "| ", ": ", "& ", "sudo ", "/bin/"];

fn tree() -> Command {
    let mut root = CommandLine::command();
    root.build();
    root
}

fn accepted_arguments(command: &Command) -> Vec<String> {
    let mut accepted = Vec::new();
    for argument in command.get_arguments() {
        let value = if argument.get_action().takes_values() {
            "="
        } else {
            ""
        };
        let longs = argument
            .get_long()
            .into_iter()
            .chain(argument.get_all_aliases().unwrap_or_default());
        accepted.extend(longs.map(|long| format!("--{long}{value}")));
        accepted.extend(argument.get_short().map(|short| format!("-{short}{value}")));
        accepted.extend(argument.is_positional().then(|| "ARG".to_owned()));
    }
    accepted
}

/// Returns the lines of [`RELEASED_COMMANDS`] for a command and its subcommands.
fn describe(path: &str, command: &Command) -> Vec<String> {
    let mut lines = vec![
        [vec![format!("{path}:")], accepted_arguments(command)]
            .concat()
            .join(" "),
    ];
    for subcommand in command.get_subcommands() {
        for name in subcommand.get_all_aliases().chain([subcommand.get_name()]) {
            lines.extend(describe(&format!("{path} {name}"), subcommand));
        }
    }
    lines
}

#[test]
fn every_released_command_and_flag_is_still_accepted() {
    let root = tree();
    let released = fs::read_to_string(RELEASED_COMMANDS).expect("the golden file exists");
    let (header, lines) = released.split_once('\n').expect("a header");
    let mut missing = Vec::new();
    for line in lines.lines() {
        let (path, arguments) = line.split_once(':').expect("a command and its arguments");
        let mut words = path.split(' ').skip(1);
        let Some(command) = words.try_fold(&root, |command, word| command.find_subcommand(word)) else {
            missing.push(path.to_owned());
            continue;
        };
        if path == "bulkhead chaos run" {
            continue; // it forwards its arguments, and the tests of `bulkhead-chaos` check them
        }
        let mut accepted = accepted_arguments(command);
        for argument in arguments.split_whitespace() {
            match accepted.iter().position(|known| known == argument) {
                Some(at) => drop(accepted.swap_remove(at)),
                None => missing.push(format!("{path} {argument}")),
            }
        }
    }
    assert_eq!(missing, [""; 0]);
    // The update comes after the check, so that it cannot remove a released flag.
    if std::env::var_os("UPDATE_GOLDEN").is_some_and(|value| value == "1") {
        let lines = describe("bulkhead", &root).join("\n");
        fs::write(RELEASED_COMMANDS, format!("{header}\n{lines}\n")).expect("the golden file is writable");
    }
}

#[test]
fn hidden_commands_appear_in_no_help_man_page_or_completion() {
    fn check(path: &[String], command: &Command) -> usize {
        let mut hidden = 0;
        for subcommand in command.get_subcommands() {
            let name = subcommand.get_name();
            let full_path = [path, &[name.to_owned()]].concat();
            let is_visible = !subcommand.is_hide_set();

            let listed = help(path).expect("a command").contains(&format!("\n  {name} "));
            assert_eq!(listed, is_visible, "{full_path:?} in the help");
            let page = manual(path).expect("a command").replace("\\-", "-");
            let reference = format!("\nbulkhead-{}(1)\n", full_path.join("-"));
            assert_eq!(
                page.contains(&reference),
                is_visible,
                "{full_path:?} in the man page"
            );
            let words = ["bulkhead"]
                .into_iter()
                .chain(full_path.iter().map(String::as_str));
            let words = words.map(Into::into).collect();
            let offered = clap_complete::engine::complete(
                &mut complete::completed_commands(),
                words,
                full_path.len(),
                None,
            );
            let is_offered = offered
                .expect("completes")
                .iter()
                .any(|word| word.get_value() == name);
            assert_eq!(is_offered, is_visible, "{full_path:?} in the completion");

            let has_hidden = subcommand.get_subcommands().any(Command::is_hide_set);
            hidden += usize::from(!is_visible);
            if is_visible && has_hidden {
                hidden += check(&full_path, subcommand);
            }
        }
        hidden
    }
    assert!(check(&[], &tree()) > PLUMBING.len());
}

#[test]
fn merged_commands_reject_the_flags_of_their_other_form() {
    for (line, subject) in [
        ("init --autolock", "--autolock"),
        ("backup create -o b --volume data", "backup create"),
        ("backup create -o b --keep 7", "backup create"),
        ("backup restore --volume data --recovery-key k", "--recovery-key"),
        ("init --listen 127.0.0.1:7443", "--listen"),
        ("--socket /nonexistent init --no-worker", "--no-worker"),
        ("init --socket /nonexistent --ssh server1", "--ssh"),
        ("join --token-file /nonexistent 127.0.0.1", "ADDRESS"),
        (
            "join --token-file /nonexistent --socket /nonexistent --no-worker",
            "--no-worker",
        ),
    ] {
        let parse = || {
            let mut parsed = CommandLine::parse_from(format!("bulkhead {line}").split(' '));
            parsed.global.socket.take_if(|_| !line.contains("--socket")); // from the environment
            parsed
        };
        let error = run(&parse, &mut Vec::new(), &mut Vec::new()).expect_err(line);
        assert_eq!(
            (error.code(), error.subject()),
            (Code::BadField, subject),
            "{line}"
        );
    }
    for line in [
        "backup restore b --recovery-key k --volume data --forget server2",
        "backup restore b --recovery-key k --volume data --all-volumes",
        "backup restore b --recovery-key k --node server2",
        "backup restore b --recovery-key k --node server2 --name server1",
        "backup restore b --recovery-key k --detach",
        "backup restore --volume data --repository r --credentials c",
        "backup verify --volume data --recovery-key k",
        "backup create --cluster --volume data",
        "backup create -o b --cancel",
        "backup prune",
        "doctor server2 --token-file token",
        "policy check web GET /",
        "policy check --service api --file policy.json web GET /",
    ] {
        let parsed = CommandLine::try_parse_from(format!("bulkhead {line}").split(' '));
        assert!(parsed.is_err(), "{line}");
    }
}

/// What the words at the start of a text refer to.
#[derive(Debug, PartialEq)]
enum Mention {
    Current,
    OldSpelling(String),
    Unknown(String),
}

/// Follows the words of `text` down the tree, until they reach a command without subcommands or end.
fn resolve(root: &Command, text: &str) -> Mention {
    let (mut command, mut path) = (root, Vec::new());
    let mut words = text.split_whitespace().filter(|word| *word != "\\");
    while let Some(word) = words.next().filter(|_| command.has_subcommands()) {
        if let Some(flag) = word.strip_prefix("--") {
            match root
                .get_arguments()
                .find(|argument| argument.get_long() == Some(flag))
            {
                Some(argument) if argument.get_action().takes_values() => drop(words.next()),
                Some(_) => {}
                None => break,
            }
            continue;
        }
        let name = word
            .split(|c: char| !c.is_ascii_lowercase() && c != '-')
            .next()
            .unwrap_or_default();
        if name.is_empty() || name.starts_with('-') {
            break;
        }
        if path.is_empty() && word == "help" {
            continue;
        }
        path.push(name);
        command = match command.find_subcommand(name) {
            Some(found) if !found.is_hide_set() || PLUMBING.contains(&&*path.join(" ")) => found,
            Some(_) => return Mention::OldSpelling(path.join(" ")),
            None if command.get_positionals().next().is_some() => break,
            None if text.starts_with("help ") && help(&[path.join(" ")]).is_ok() => break,
            None => return Mention::Unknown(path.join(" ")),
        };
        if name != word {
            break; // a closing quote or a punctuation mark
        }
    }
    Mention::Current
}

fn checked_files(path: &Path) -> Vec<PathBuf> {
    let name = path
        .file_name()
        .and_then(|name| name.to_str())
        .unwrap_or_default();
    if name.starts_with('.') || UNCHECKED.contains(&name) || path.is_symlink() {
        Vec::new()
    } else if path.is_dir() {
        let entries = fs::read_dir(path).expect("the directory is readable");
        entries
            .flat_map(|entry| checked_files(&entry.expect("the entry is readable").path()))
            .collect()
    } else {
        let extension = name.rsplit('.').next().unwrap_or_default();
        Vec::from_iter(CHECKED_EXTENSIONS.contains(&extension).then(|| path.to_owned()))
    }
}

#[test]
fn mentions_of_old_and_unknown_commands_are_detected() {
    let root = tree();
    for (text, expected) in [
        ("ca rotate' and", Mention::Current),
        ("cluster` init", Mention::Current),
        ("cluster join-token worker", Mention::Current),
        ("help exit-codes", Mention::Current),
        (
            "--socket S cluster \\\n ca",
            Mention::OldSpelling("cluster ca".into()),
        ),
        ("help node doctor'", Mention::OldSpelling("node doctor".into())),
        ("node lst", Mention::Unknown("node lst".into())),
    ] {
        assert_eq!(resolve(&root, text), expected, "{text}");
    }
}

#[test]
fn documentation_and_hints_name_only_visible_commands() {
    let root = tree();
    let repository = Path::new(env!("CARGO_MANIFEST_DIR"))
        .parent()
        .expect("the workspace");
    let entries = fs::read_dir(repository).expect("the repository is readable");
    let (mut count, mut problems) = (0, Vec::new());
    for file in entries.flat_map(|entry| checked_files(&entry.expect("the entry is readable").path())) {
        let text = fs::read_to_string(&file).expect("the file is text");
        let text = text.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
        let has_extension = |wanted| file.extension().is_some_and(|extension| extension == wanted);
        for (at, word) in text.match_indices("bulkhead ") {
            let before = &text[..at];
            let starts_line = before.trim_end_matches([' ', '\t']).ends_with('\n');
            if !starts_line && !COMMAND_PREFIXES.iter().any(|prefix| before.ends_with(prefix)) {
                continue;
            }
            count += 1;
            match resolve(&root, &text[at + word.len()..]) {
                Mention::Current => {}
                // Labels of keys and signatures, and lists of binaries, also start with the word.
                Mention::Unknown(_)
                    if before.ends_with('"') || file.ends_with("identity.md") || has_extension("sh") => {}
                problem => problems.push(format!("{}: {problem:?}", file.display())),
            }
        }
        // Pages also name commands without `bulkhead`. One word may be anything, such as the name of a field.
        if has_extension("md") {
            // A line may name an old spelling if it says so.
            let text = Vec::from_iter(text.lines().filter(|line| !line.contains("old spelling"))).join("\n");
            let spans = text
                .split('`')
                .skip(1)
                .step_by(2)
                .filter(|span| span.contains(' '));
            for mention in spans.map(|span| resolve(&root, span)) {
                if let Mention::OldSpelling(_) = mention {
                    problems.push(format!("{}: {mention:?}", file.display()));
                }
            }
        }
    }
    assert!(count > 500, "only {count} commands were found");
    assert!(problems.is_empty(), "{}", problems.join("\n"));
}
