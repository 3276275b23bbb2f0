//! `bulkhead-chaos`: injects faults into clusters and checks their invariants.

fn main() -> std::process::ExitCode {
    bulkhead_chaos::command::main()
}
