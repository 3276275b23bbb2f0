//! `bulkhead-provider`: creates and destroys the machines of node groups.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use bulkhead_client::error::ResultExt as _;
use bulkhead_client::{ClientError, Code, Event, context, text};
use bulkhead_platform::logging;
use bulkhead_platform::net::dial;
use bulkhead_proto::ClusterId;
use bulkhead_proto::text::printable_lines;
use bulkhead_providers::daemon::process::ProviderProcess;
use bulkhead_providers::daemon::{self, supervisor};
use bulkhead_providers::host::cluster_file::{
    ClusterFile, ClusterFileArgs, ClusterFileScope, ProviderSection,
};
use bulkhead_providers::host::state::ClusterStateDirectory;
use bulkhead_providers::host::{provider_error, settings_of};
use bulkhead_providers::patient::PatientDriver;
use bulkhead_providers::{ConformanceCheck, MachineName, MachineState, control};
use clap::{Args, Parser};
use tracing_subscriber::EnvFilter;

/// Zeroizes memory when it is freed, because join tokens pass through buffers that we do not own.
#[global_allocator]
static ALLOCATOR: zeroizing_alloc::ZeroAlloc<std::alloc::System> =
    zeroizing_alloc::ZeroAlloc(std::alloc::System);

/// The `bulkhead-provider` command line.
#[derive(Debug, Parser)]
#[command(
    name = "bulkhead-provider",
    version,
    about = "Create and destroy the machines of Bulkhead's node groups"
)]
enum ProviderCommand {
    /// Serve the groups that name this provider, until SIGTERM. The machines keep running afterward
    Run {
        #[command(flatten)]
        provider: ProviderArgs,
        /// File with a login token of the provider's user. It is read only if the provider has no credential yet
        #[arg(long, value_name = "FILE")]
        token_file: Option<PathBuf>,
        /// Further address of a manager, such as a DNS name that outlives the managers; may be repeated
        #[arg(long, value_name = "HOST:PORT", value_parser = parse_address)]
        manager: Vec<String>,
    },
    /// Check that the provider follows the rules of the protocol, by creating and destroying three machines
    Check(ProviderArgs),
    /// Destroy a stopped machine that the cluster does not know, with its data. Run it on the provider's host, as the provider's user
    Destroy {
        #[command(flatten)]
        provider: ProviderArgs,
        /// Name of the machine
        #[arg(long)]
        machine: MachineName,
    },
    /// Execute the requests of 'bulkhead cluster up' from the standard input
    #[command(hide = true)]
    Control {
        #[arg(value_parser = context::name)]
        cluster_name: String,
        #[arg(value_parser = context::name)]
        name: String,
        cluster: ClusterId,
    },
    /// Serve a provider that 'bulkhead cluster up' has set up
    #[command(hide = true)]
    Serve { state: PathBuf, name: String },
    /// Run 'serve', and restart it after a crash
    #[command(hide = true)]
    Supervise { state: PathBuf, name: String },
}

/// Arguments that select a provider.
#[derive(Debug, Args)]
struct ProviderArgs {
    #[command(flatten)]
    file: ClusterFileArgs,
    /// Name of the provider [default: the only provider in the file]
    name: Option<String>,
}

fn main() -> ExitCode {
    run_command().map_or_else(
        |error| {
            eprintln!("{error}");
            error.exit().into()
        },
        |()| ExitCode::SUCCESS,
    )
}

fn run_command() -> Result<(), ClientError> {
    let command = ProviderCommand::parse();
    match command {
        ProviderCommand::Run {
            provider,
            token_file,
            manager,
        } => {
            let file = provider
                .file
                .read(ClusterFileScope::Providers, &mut print_warning)?;
            let (name, section) = provider.select(&file)?;
            run(
                &ClusterStateDirectory::named(&file.name),
                name,
                section,
                token_file.as_deref(),
                &manager,
            )
        }
        ProviderCommand::Check(provider) => check(&provider),
        ProviderCommand::Destroy { provider, machine } => destroy(&provider, &machine),
        ProviderCommand::Control {
            cluster_name,
            name,
            cluster,
        } => {
            let state = ClusterStateDirectory::named(&cluster_name);
            start_runtime("warn")?.block_on(Box::pin(control::serve(state, &name, cluster)))
        }
        ProviderCommand::Serve { state, name } => {
            let state = ClusterStateDirectory::at(state);
            let provider = state.provider(&name);
            provider.environment()?.unwrap_or_default().add_to_process()?;
            run(
                &state,
                &name,
                &provider.required_section()?,
                Some(&provider.path.join("token")),
                &[],
            )
        }
        ProviderCommand::Supervise { state, name } => {
            start_runtime("info")?.block_on(supervisor::supervise(&ClusterStateDirectory::at(state), &name))
        }
    }
}

fn parse_address(text: &str) -> Result<String, String> {
    dial::split(text).map_err(|_| "expected HOST:PORT, for example cluster.example:7443")?;
    Ok(text.to_owned())
}

/// Starts logging, and returns the runtime.
fn start_runtime(log_level: &str) -> Result<tokio::runtime::Runtime, ClientError> {
    let suppressed =
        logging::start(EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new(log_level)));
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.or_error(Code::Internal, "runtime", "check the limit on open files")?;
    runtime.spawn(suppressed.report_suppressed());
    Ok(runtime)
}

fn run(
    state: &ClusterStateDirectory,
    name: &str,
    section: &ProviderSection,
    token_file: Option<&Path>,
    managers: &[String],
) -> Result<(), ClientError> {
    // The lock outlives the runtime, which waits for the driver's running calls when it is dropped.
    let _lock = ProviderProcess::Daemon.lock(&state.provider(name))?;
    let runtime = start_runtime("info")?;
    runtime.block_on(Box::pin(daemon::run(state, name, section, token_file, managers)))
}

fn destroy(args: &ProviderArgs, machine: &MachineName) -> Result<(), ClientError> {
    let file = args.file.read(ClusterFileScope::Providers, &mut print_warning)?;
    let (name, section) = args.select(&file)?;
    let provider = ClusterStateDirectory::named(&file.name).provider(name);
    provider.environment()?.unwrap_or_default().add_to_process()?;
    let cluster = provider.context().summary()?.subject.cluster;
    let driver = PatientDriver::open(&provider, section, cluster)?;
    let failed = |error| provider_error(name, &error);
    let mut found = driver.list().map_err(failed)?;
    found.retain(|listed| listed.name == *machine);
    // A provider cannot ask whether the cluster uses a machine, but the cluster keeps those running.
    if found.iter().any(|listed| listed.state == MachineState::Running) {
        return Err(ClientError::new(
            Code::InUse,
            format!("machine {machine}"),
            "the machine is running, so the cluster may be using it",
            "check that 'bulkhead status' names it as unknown, and stop it with your platform's tools",
        ));
    }
    if found.is_empty() {
        let (subject, help) = (
            format!("machine {machine}"),
            "'bulkhead status' names the unknown machines",
        );
        return Err(ClientError::new(
            Code::NotFound,
            subject,
            "the provider does not list this machine",
            help,
        ));
    }
    driver.destroy(machine).map_err(failed)?;
    println!("{machine}");
    Ok(())
}

/// Runs the conformance check with the settings and the image of the provider's first group.
fn check(args: &ProviderArgs) -> Result<(), ClientError> {
    let file = args.file.read(ClusterFileScope::Everything, &mut print_warning)?;
    let (name, section) = args.select(&file)?;
    let group = file.groups.iter().find(|group| group.template().provider == name);
    let scratch = tempfile::tempdir().or_error(Code::Unwritable, "temporary directory", "check TMPDIR")?;
    let check = ConformanceCheck {
        config: &section.config,
        cluster: ClusterId::from_bytes(text::new_id()),
        state_directory: scratch.path(),
        settings: &group
            .map(|group| settings_of(group.template()))
            .unwrap_or_default(),
        image: group.and_then(|group| group.image.as_ref()),
    };
    let results = check.run().map_err(|error| provider_error(name, &error))?;
    for result in &results {
        match &result.failure {
            None => println!("ok      {}", result.rule),
            Some(failure) => println!("FAILED  {}: {}", result.rule, printable_lines(failure)),
        }
    }
    let Some(failed) = results.iter().find(|result| result.failure.is_some()) else {
        return Ok(());
    };
    let reason = format!("the provider breaks the rule '{}'", failed.rule);
    let help = "docs/reference/providers.md describes the protocol";
    Err(ClientError::new(
        Code::ProviderFailed,
        format!("provider {name}"),
        reason,
        help,
    ))
}

impl ProviderArgs {
    fn select<'a>(&self, file: &'a ClusterFile) -> Result<(&'a str, &'a ProviderSection), ClientError> {
        let found = match &self.name {
            Some(name) => file.providers.get_key_value(name),
            None => file
                .providers
                .first_key_value()
                .filter(|_| file.providers.len() == 1),
        };
        found
            .map(|(name, section)| (name.as_str(), section))
            .ok_or_else(|| {
                let names = Vec::from_iter(file.providers.keys().map(String::as_str)).join(", ");
                let reason = format!("the file has these providers: {names}");
                ClientError::new(Code::NotFound, "provider", reason, "pass one of these names")
            })
    }
}

/// Prints an error in the cluster file.
fn print_warning(event: Event) {
    if let Event::Warning { message } = event {
        eprintln!("{}", printable_lines(&message));
    }
}
