//! `bulkhead-chaos`: injects faults into clusters and checks their invariants.

/// In a flood, three replicas and a thousand clients share one heap across all CPUs.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> std::process::ExitCode {
    bulkhead_chaos::command::main()
}
