//! Reads a secret from the terminal. The client library reads files and stdin.

use std::fs::File;
use std::io::{Read as _, Result as IoResult, Write as _};

use nix::sys::termios::{self, LocalFlags, SetArg};
use zeroize::Zeroizing;

/// Asks a question on the controlling terminal, and reads one line with echo disabled. Reads at most `limit` + 1 bytes.
pub(crate) fn prompt_without_echo(question: &str, limit: usize) -> IoResult<Zeroizing<Vec<u8>>> {
    let mut terminal = File::options().read(true).write(true).open("/dev/tty")?;
    let before = termios::tcgetattr(&terminal)?;
    let mut without_echo = before.clone();
    without_echo.local_flags.remove(LocalFlags::ECHO);
    without_echo
        .local_flags
        .insert(LocalFlags::ECHONL | LocalFlags::ICANON);
    termios::tcsetattr(&terminal, SetArg::TCSAFLUSH, &without_echo)?;
    let mut line = Zeroizing::new(vec![0; limit + 1]);
    // In canonical mode, one read returns one line.
    let length = terminal
        .write_all(question.as_bytes())
        .and_then(|()| terminal.read(&mut line));
    termios::tcsetattr(&terminal, SetArg::TCSAFLUSH, &before)?;
    line.truncate(length?);
    Ok(line)
}
