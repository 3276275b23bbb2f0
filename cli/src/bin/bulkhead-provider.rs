//! `bulkhead-provider`: creates and destroys the machines of node groups.

use std::process::ExitCode;

/// Zeroizes memory when it is freed, because join tokens pass through buffers that we do not own.
#[global_allocator]
static ALLOCATOR: zeroizing_alloc::ZeroAlloc<std::alloc::System> =
    zeroizing_alloc::ZeroAlloc(std::alloc::System);

fn main() -> ExitCode {
    bulkhead_cli::run_provider().map_or_else(
        |error| {
            eprintln!("{error}");
            error.exit().into()
        },
        |()| ExitCode::SUCCESS,
    )
}
