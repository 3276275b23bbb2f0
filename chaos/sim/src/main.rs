//! `bulkhead-sim`: simulates and attacks clusters, and checks their invariants.

/// The memory allocator. It must scale across CPUs, because the write flood test runs three Raft replicas and
/// a thousand clients in this process.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> std::process::ExitCode {
    bulkhead_sim::command::main()
}
