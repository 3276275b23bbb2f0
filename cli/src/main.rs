//! `bulkhead`: parses the command line, runs the command, and turns its result into an exit code.

use std::process::ExitCode;

use bulkhead_cli::command::{CommandLine, run};
use clap::Parser;

/// Memory is wiped when it is freed: a secret passes through buffers of TLS, HTTP/2 and protobuf that no type of ours owns.
#[global_allocator]
static ALLOCATOR: zeroizing_alloc::ZeroAlloc<std::alloc::System> =
    zeroizing_alloc::ZeroAlloc(std::alloc::System);

fn main() -> ExitCode {
    bulkhead_cli::complete::answer();
    if let Err(error) = bulkhead_cli::scrub::ticket(std::env::args_os()) {
        eprintln!(
            "bulkhead: cannot restart itself to hide the ticket from its command line: {error}; use --ticket-file"
        );
        return ExitCode::FAILURE;
    }
    let (mut out, mut err) = (std::io::stdout().lock(), std::io::stderr().lock());
    match run(&CommandLine::parse, &mut out, &mut err) {
        Ok(code) => code,
        Err(refusal) => {
            drop(err);
            eprintln!("{refusal}");
            refusal.exit().into()
        }
    }
}
