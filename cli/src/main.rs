//! `bulkhead`: parses the command line, runs the command, and turns its result into an exit code.

use std::io::Write as _;
use std::process::ExitCode;

use bulkhead_cli::command::{CommandLine, run};

/// Zeroizes memory when it is freed, because secrets pass through TLS, HTTP/2 and protobuf buffers that we do
/// not own.
#[global_allocator]
static ALLOCATOR: zeroizing_alloc::ZeroAlloc<std::alloc::System> =
    zeroizing_alloc::ZeroAlloc(std::alloc::System);

fn main() -> ExitCode {
    bulkhead_cli::command::complete::complete_if_requested();
    if let Err(error) = bulkhead_cli::args::redact::hide_token(std::env::args_os()) {
        eprintln!(
            "bulkhead: cannot re-execute to hide the token from the command line: {error}; pass \
             it on stdin instead"
        );
        return ExitCode::FAILURE;
    }
    let (mut out, mut err) = (std::io::stdout().lock(), std::io::stderr().lock());
    match run(&CommandLine::from_process, &mut out, &mut err) {
        Ok(code) => code,
        Err(error) => {
            // The exit code must be the error's even if stderr is a closed pipe.
            let _ = writeln!(err, "{error}");
            error.exit().into()
        }
    }
}
