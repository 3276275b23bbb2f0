//! Removes a join token or a login token from the command line before anything else happens.
//!
//! Every user of the machine can read a running process's command line. A process cannot change its own
//! command line without unsafe code, so the CLI re-executes itself with the token on stdin instead. This
//! cannot clear the shell's history or undo an earlier read of the process list, hence the warning.

use std::ffi::{OsStr, OsString};
use std::io::{self, Write as _};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::process::CommandExt as _;
use std::process::{Command, Stdio};

use bulkhead_proto::limits;

/// Prefix of a join token.
const TOKEN_PREFIX: &[u8] = b"BULKHEAD-";
/// The command-line flag that passes a join token. Without this flag, a join token is recognized by its
/// prefix.
const FLAG: &str = "--token";

/// The warning that is printed when the user passes a join token on the command line.
const WARNING: &str = "warning: a join token on the command line can be read by every user of this machine and stays in the \
 shell's history; use --token-file FILE, or '-' and a pipe. It has now been removed from the process \
 list.";

/// If the command line contains a join token or a login token, re-executes the CLI without it, so that the token does not
/// appear in process listings. Returns if there is no token.
///
/// # Errors
/// Fails if the CLI cannot be re-executed. The token is then still on the command line, and the caller must
/// not continue.
pub fn hide_token(line: impl Iterator<Item = OsString>) -> io::Result<()> {
    let line: Vec<OsString> = line.collect();
    let redacted = if let Some(redacted) = without_token_argument(&line) {
        // Remove the token even if the warning cannot be written.
        let _ = writeln!(io::stderr(), "{WARNING}");
        redacted
    } else if let Some(redacted) = without_positional_token(&line) {
        redacted
    } else {
        return Ok(());
    };
    // A pipe's buffer is far larger than a token, so this write cannot block.
    let (reader, mut writer) = io::pipe()?;
    let join_token = redacted.join_token.as_bytes();
    writer.write_all(&join_token[..join_token.len().min(limits::MAX_JOIN_TOKEN_BYTES + 1)])?;
    drop(writer);
    let mut again = Command::new(std::env::current_exe()?);
    again.args(redacted.rest).stdin(Stdio::from(reader));
    if let Some(name) = line.first() {
        again.arg0(name);
    }
    Err(again.exec())
}

#[derive(Debug, PartialEq)]
struct RedactedCommandLine<'a> {
    join_token: &'a OsStr,
    rest: Vec<OsString>,
}

/// Removes the token from the command line of `cluster join`, if it has one.
fn without_token_argument(line: &[OsString]) -> Option<RedactedCommandLine<'_>> {
    let options_end = line.iter().position(|word| word == "--").unwrap_or(line.len());
    let noun = line[..options_end].iter().position(|word| word == "cluster")?;
    if line[..noun]
        .windows(2)
        .any(|words| words == ["service", "create"])
    {
        return None; // the words belong to a task's command
    }
    line[noun..options_end].iter().find(|word| *word == "join")?;
    let (at, words, join_token) = (1..options_end).find_map(|at| {
        let word = line[at].as_os_str();
        if word == FLAG
            || (word == "--token-file" && line.get(at + 1).is_some_and(|next| is_join_token(next)))
        {
            return Some((at, 2, line.get(at + 1)?.as_os_str()));
        }
        if let Some(join_token) = word.as_bytes().strip_prefix(b"--token=") {
            return Some((at, 1, OsStr::from_bytes(join_token)));
        }
        is_join_token(word).then_some((at, 1, word))
    })?;
    let mut rest: Vec<OsString> = line[1..at].to_vec();
    rest.extend(["--token-file".into(), "-".into()]);
    rest.extend_from_slice(&line[at + words..]);
    Some(RedactedCommandLine { join_token, rest })
}

/// Removes the token from the command lines `bulkhead join TOKEN` and `bulkhead login TOKEN`. The CLI prints no
/// warning for these forms, because they are documented ways to pass a token.
///
/// Any word with a token's prefix counts, in any case, so that a usage error does not print a mistyped token.
fn without_positional_token(line: &[OsString]) -> Option<RedactedCommandLine<'_>> {
    let is_flag = |word: &OsString| word.as_bytes().starts_with(b"-");
    // Only flags, or the values of flags, may precede the command.
    let takes_token = |word: &OsString| word == "join" || word == "login";
    let command = (1..line.len())
        .find(|&at| takes_token(&line[at]) || !(is_flag(&line[at]) || is_flag(&line[at - 1])))?;
    let is_token = |word: &OsString| word.as_bytes().to_ascii_uppercase().starts_with(b"BULKHEAD-1-");
    let at = (command..line.len()).find(|&at| is_token(&line[at]) && line[at - 1] != "--name")?;
    let start = if line[at - 1] == "--token-file" {
        at - 1
    } else {
        at
    };
    let replacement: Vec<OsString> = if line[command] == "login" {
        vec!["-".into()]
    } else {
        vec!["--token-file".into(), "-".into()]
    };
    let rest = [&line[1..start], &replacement[..], &line[at + 1..]].concat();
    let join_token = &line[at];
    takes_token(&line[command]).then_some(RedactedCommandLine { join_token, rest })
}

fn is_join_token(word: &OsStr) -> bool {
    word.as_bytes().starts_with(TOKEN_PREFIX)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(line: &str, want: Option<(&str, &str)>) {
        let words = |text: &str| text.split_whitespace().map(OsString::from).collect::<Vec<_>>();
        let line = words(line);
        let want = want.map(|(join_token, rest)| (OsString::from(join_token), words(rest)));
        let got =
            without_token_argument(&line).map(|redacted| (redacted.join_token.to_owned(), redacted.rest));
        assert_eq!(got, want);
    }

    #[test]
    fn join_token_is_removed_from_cluster_join_command_lines() {
        const BARE: &str = "cluster join --token-file - m:1";
        check("b cluster join --token T m:1", Some(("T", BARE)));
        check("b cluster join --token=T m:1", Some(("T", BARE)));
        check(
            "b cluster join BULKHEAD-1-a-b m:1",
            Some(("BULKHEAD-1-a-b", BARE)),
        );
        check(
            "b cluster join --token-file BULKHEAD-1-a-b m:1",
            Some(("BULKHEAD-1-a-b", BARE)),
        );
        check(
            "b --context x cluster -q join --token BULKHEAD-9 m:1 --name n",
            Some((
                "BULKHEAD-9",
                "--context x cluster -q join --token-file - m:1 --name n",
            )),
        );
    }

    #[test]
    fn positional_token_is_redacted_only_for_the_join_and_login_commands() {
        let rest = |line: &str| {
            let line: Vec<OsString> = line.split(' ').map(OsString::from).collect();
            without_positional_token(&line).map(|redacted| redacted.rest.join(OsStr::new(" ")))
        };
        let expected = "--progress none join --name n --token-file -";
        assert_eq!(
            rest("b --progress none join --name n BULKHEAD-1-a-b"),
            Some(expected.into())
        );
        assert_eq!(
            rest("b -q login BULKHEAD-1-a-b --export"),
            Some("-q login - --export".into())
        );
        assert_eq!(rest("b registry login BULKHEAD-1-a-b"), None);
        assert_eq!(rest("b join --token-file bulkhead-token"), None);
        assert_eq!(rest("b secret create join BULKHEAD-1-a-b"), None);
    }

    #[test]
    fn join_token_redaction_leaves_other_command_lines_unchanged() {
        for line in [
            "b",
            "b cluster join --token-file token m:1",
            "b cluster join --token",
            "b service create --name s image -- cluster join --token T",
            "b service create --name s image cluster join --token T",
            "b secret create BULKHEAD-1-a-b -",
        ] {
            check(line, None);
        }
    }
}
