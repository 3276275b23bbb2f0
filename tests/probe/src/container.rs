//! Does what ordinary programs expect to work in a container.

use std::fs::{self, File};
use std::io::{IsTerminal, Write};
use std::process::Command;
use std::time::Duration;

/// Prints whether stdin is a terminal, and whether reading it would wait.
pub fn describe_stdin() {
    let mut input = libc::pollfd {
        fd: 0,
        events: libc::POLLIN,
        revents: 0,
    };
    // SAFETY: the kernel reads and writes one pollfd.
    let waits = unsafe { libc::poll(&mut input, 1, 0) } == 0;
    println!("terminal={} waits={waits}", std::io::stdin().is_terminal());
}

/// Closes the standard streams, as `getty` does, and then writes to the terminal by each of its names.
pub fn reopen_terminal() {
    for stream in 0..3 {
        // SAFETY: nothing uses the standard streams afterward.
        unsafe { libc::close(stream) };
    }
    // A reader that takes this for the end of the output gets the time to do so.
    std::thread::sleep(Duration::from_millis(100));
    for path in ["/dev/tty", "/dev/console", "/dev/pts/0"] {
        let mut terminal = File::options().write(true).open(path).expect("open the terminal");
        writeln!(terminal, "{path}").expect("write to the terminal");
    }
}

/// Switches from root to another user, and opens stdout by its path.
pub fn reopen_as_user() {
    // SAFETY: both calls take only integers. A process is dumpable again after `execve`, which this imitates.
    assert_eq!(
        unsafe { libc::setuid(1_000) | libc::prctl(libc::PR_SET_DUMPABLE, 1_u64) },
        0
    );
    fs::write("/dev/stdout", "reopened\n").expect("write to /dev/stdout");
}

/// Copies this binary to `path`, and prints whether the copy runs.
pub fn run_copy(path: &str) {
    fs::copy("/proc/self/exe", path).expect("copy the binary");
    let status = Command::new(path).arg("exit").status();
    println!("runs={}", status.is_ok_and(|status| status.success()));
}

/// Prints the content of each file, or its error.
pub fn print_files(paths: &[String]) {
    for path in paths {
        // A numeric sysctl must be read with one call.
        let mut text = String::with_capacity(4_096);
        match File::open(path).and_then(|mut file| std::io::Read::read_to_string(&mut file, &mut text)) {
            Ok(_) => print!("{text}"),
            Err(error) => println!("{:?}", error.kind()),
        }
    }
}
