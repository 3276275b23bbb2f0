//! The captured output and exit code of a command.

use std::io::{Read, Write};
use std::os::unix::process::ExitStatusExt;
use std::process::{Command, Stdio};

use serde_json::Value;

/// The captured output and exit code of a command.
#[derive(Debug)]
pub struct CommandOutput {
    /// The command line, for failure messages.
    pub line: String,
    /// The exit code, or 128 plus the signal number.
    pub code: i32,
    /// Standard output.
    pub out: String,
    /// Standard error.
    pub err: String,
}

impl CommandOutput {
    /// Runs a command to completion with `input` on its standard input.
    pub fn run(command: &mut Command, input: &[u8]) -> Self {
        Self::run_with_cleanup(command, input, |_| {})
    }

    /// Like [`CommandOutput::run`], but calls `after` with the process ID once the process has exited and
    /// before its output is collected.
    ///
    /// Children that it left running could otherwise hold the output pipes open forever.
    pub fn run_with_cleanup(command: &mut Command, input: &[u8], after: impl FnOnce(u32)) -> Self {
        let line = format!("{command:?}");
        let mut child = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap_or_else(|e| panic!("{line}: {e}"));
        let mut stdin = child.stdin.take().expect("piped");
        let (out, err) = (child.stdout.take(), child.stderr.take());
        std::thread::scope(|scope| {
            scope.spawn(move || {
                // If the process exits without reading all input, its exit code explains why.
                let _ = stdin.write_all(input);
            });
            let out = scope.spawn(|| text_of(out));
            let err = scope.spawn(|| text_of(err));
            let status = child.wait().unwrap_or_else(|e| panic!("{line}: {e}"));
            after(child.id());
            Self {
                code: status
                    .code()
                    .unwrap_or_else(|| 128 + status.signal().unwrap_or_default()),
                out: out.join().expect("a reader"),
                err: err.join().expect("a reader"),
                line,
            }
        })
    }

    /// Formats the command line, exit code and output for failure messages.
    pub fn describe(&self) -> String {
        format!("{}\nexit code {}\n{}{}", self.line, self.code, self.out, self.err)
    }

    /// Asserts success, and returns standard output without trailing whitespace.
    pub fn success(self) -> String {
        assert_eq!(self.code, 0, "{}", self.describe());
        self.out.trim_end().to_owned()
    }

    /// Asserts success, and parses standard output as JSON.
    pub fn json(self) -> Value {
        let line = self.line.clone();
        let text = self.success();
        serde_json::from_str(&text).unwrap_or_else(|e| panic!("{line}: {e}\n{text}"))
    }

    /// Asserts that the command failed with this exit code and error code, and that the error has `where:`,
    /// `why:` and `help:` lines.
    pub fn assert_error(self, exit: i32, code: &str) -> Self {
        assert_eq!(self.code, exit, "{}", self.describe());
        for part in [&format!("error[{code}]"), "where:", "why:", "help:"] {
            assert!(self.err.contains(part), "no '{part}' in {}", self.describe());
        }
        self
    }

    /// Asserts that the command-line parser rejected `argument`. Parser errors have exit code 2 and no error code.
    pub fn assert_usage_error(self, argument: &str) -> Self {
        assert_eq!(self.code, 2, "{}", self.describe());
        self.assert_contains(argument)
    }

    /// Asserts that standard output or standard error contains `text`.
    pub fn assert_contains(self, text: &str) -> Self {
        let everything = format!("{}{}", self.out, self.err);
        assert!(everything.contains(text), "no '{text}' in {}", self.describe());
        self
    }
}

fn text_of(from: Option<impl Read>) -> String {
    let mut bytes = Vec::new();
    let read = from.expect("piped").read_to_end(&mut bytes);
    read.expect("a pipe");
    String::from_utf8_lossy(&bytes).into_owned()
}
