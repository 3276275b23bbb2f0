//! `bulkhead-init`: PID 1 of a virtual machine, or the supervisor of a machine that is a container.

fn main() -> std::process::ExitCode {
    bulkhead_init::run()
}
