//! A shell that prints one line for each input line, for tests that modify a running process.

use std::io::{BufRead as _, BufReader, Write as _};
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};

pub(crate) struct ShellProcess {
    child: Child,
    stdin: Option<ChildStdin>,
    stdout: BufReader<ChildStdout>,
}

impl ShellProcess {
    /// Spawns a bash process that runs `script` for each input line.
    pub(crate) fn spawn(script: &str) -> Self {
        let mut child = Command::new("bash")
            .args(["-c", &format!("while read -r _; do {script}; done 2>/dev/null")])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("bash");
        let stdin = child.stdin.take();
        let stdout = BufReader::new(child.stdout.take().expect("piped"));
        Self { child, stdin, stdout }
    }

    pub(crate) fn pid(&self) -> u32 {
        self.child.id()
    }

    pub(crate) fn run_once(&mut self) -> String {
        let stdin = self.stdin.as_mut().expect("stdin is open");
        stdin.write_all(b"\n").expect("write to the shell");
        let mut line = String::new();
        self.stdout.read_line(&mut line).expect("read from the shell");
        line.trim().to_owned()
    }
}

impl Drop for ShellProcess {
    fn drop(&mut self) {
        drop(self.stdin.take()); // the shell exits at EOF
        let _status = self.child.wait();
    }
}
