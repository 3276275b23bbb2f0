//! Follows the output of a long-running command.

use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};

use crate::wait::DEFAULT_TIMEOUT;

/// A running command whose output is read line by line. Dropping it kills the command.
#[derive(Debug)]
pub struct CommandOutputReader {
    child: Child,
    lines: Receiver<String>,
    seen: Vec<String>,
}

impl CommandOutputReader {
    /// Starts the command.
    pub fn start(command: &mut Command) -> Self {
        let mut child = command
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .spawn()
            .expect("start the command");
        let out = BufReader::new(child.stdout.take().expect("piped"));
        let (sender, lines) = channel();
        std::thread::spawn(move || {
            for line in out.lines().map_while(Result::ok) {
                if sender.send(line).is_err() {
                    return;
                }
            }
        });
        Self {
            child,
            lines,
            seen: Vec::new(),
        }
    }

    /// Returns whether an unread line contains `words`.
    pub fn saw(&mut self, words: &str) -> bool {
        self.lines.try_iter().any(|line| line.contains(words))
    }

    /// Waits for a line that contains `words`.
    pub fn wait_for_line(&mut self, words: &str) -> String {
        let deadline = Instant::now() + DEFAULT_TIMEOUT;
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            match self.lines.recv_timeout(left.max(Duration::from_millis(1))) {
                Ok(line) if line.contains(words) => return line,
                Ok(line) => self.seen.push(line),
                Err(_) => panic!("no line contains '{words}': {:#?}", self.seen),
            }
        }
    }

    /// Kills the command and returns its unread lines.
    pub fn finish(&mut self) -> Vec<String> {
        let _ = self.child.kill(); // it may have exited already
        self.lines.iter().collect()
    }
}

impl Drop for CommandOutputReader {
    fn drop(&mut self) {
        // The process may have exited already. Reap it in any case.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
