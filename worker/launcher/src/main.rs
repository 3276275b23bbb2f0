//! `bulkhead-launcher`: the root program of a worker node. It also executes itself under other names, to act
//! as a task's supervisor, the unpacker of layers, the watcher of an exec, or the first stage of worker and
//! proxy.

use bulkhead_launcher::forget::forget;
use bulkhead_launcher::launcher::{Options, run};
use bulkhead_launcher::{role, task_cgroup};
use clap::Parser;
use std::process::ExitCode;
use tracing_subscriber::EnvFilter;

fn main() -> ExitCode {
    let name = std::env::args_os().next().unwrap_or_default();
    let (name, result) = match role::play(&name) {
        Some(played) => (name.to_string_lossy(), played.map_err(Into::into)),
        None => ("bulkhead-launcher".into(), launcher()),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{name}: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn launcher() -> anyhow::Result<()> {
    let options = Options::parse();
    tracing_subscriber::fmt()
        .with_writer(std::io::stderr)
        .with_env_filter(EnvFilter::try_from_default_env().unwrap_or_else(|_| "info".into()))
        .init();
    if let Some(cgroup_file) = &options.hold_cgroup {
        return task_cgroup::hold(&options.data, cgroup_file);
    }
    match options.forget || options.delete {
        true => forget(&options.data, options.worker_uid, options.delete),
        false => run(&options),
    }
}
