//! The commands that run in a finished sandbox without a program from the image.

use bulkhead_launcher_protocol::message::BuiltinCommand;

/// Runs `command` in this process, which is confined like the task, and returns its exit code.
pub(super) fn run(command: BuiltinCommand) -> i32 {
    match command {
        BuiltinCommand::Idle => loop {
            nix::unistd::pause();
        },
    }
}
