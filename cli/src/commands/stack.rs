//! `bulkhead stack`: deploys, inspects and removes applications that are defined in Compose files.

mod deploy;
mod limit;
mod revisions;
mod share;

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU64;
use std::path::PathBuf;

use bulkhead_client::stack::{LoadedStack, PlanId};
use bulkhead_client::{Event, Frontend as _};
use bulkhead_compose::{LoadOptions, StackFileFinding, export};
use bulkhead_proto::feature::GatedFeature;
use bulkhead_proto::wire::{Config, Kind, ListItem, Secret, Service, ServiceSpec, Volume};
use clap::{Args, Subcommand};
use serde::Serialize;

use crate::app::CliInvocation;
use crate::commands::service::{self, WaitOptions};
use crate::commands::{image, task};
use crate::error::{CliError, Code, Exit};
use crate::output::{FilterArgs, OutputTable, OutputTableRow, lines, to_value};
use crate::resource;

/// Subcommands of `stack`.
#[derive(Debug, Subcommand)]
pub(crate) enum StackCommand {
    /// Create or update the services, secrets and other objects of a stack file in one step, and wait until they are running
    #[command(visible_alias = "up")]
    Deploy {
        #[command(flatten)]
        wanted: DeployOptions,
        #[command(flatten)]
        waiting: WaitOptions,
    },
    /// Show what 'deploy' would change and where it would run, without changing anything; exits with 11 if
    /// something would change, and 7 if no node can run a service
    #[command(visible_alias = "diff")]
    Plan(DeployOptions),
    /// Pin the stack's images to their current digests, in a lock file next to the stack file. 'deploy' then uses
    /// these digests, and a pipeline can sign them
    Pin {
        #[command(flatten)]
        source: StackFileOptions,
        /// Name of the stack [default: as for 'deploy']
        #[arg(value_parser = crate::args::parsers::name)]
        stack: Option<String>,
        /// Also pin the images of services with a 'build' key, for 'deploy --no-build'
        #[arg(long)]
        no_build: bool,
    },
    /// Print a stack file as the cluster reads it, with all errors, denials and warnings
    Config(StackFileOptions),
    /// Validate a stack file without a cluster
    Validate(StackFileOptions),
    /// List stacks
    #[command(visible_alias = "list")]
    Ls {
        #[command(flatten)]
        filters: FilterArgs,
    },
    /// List the services of a stack
    Services {
        /// Name of the stack
        stack: String,
        #[command(flatten)]
        filters: FilterArgs,
    },
    /// List the tasks of a stack, including stopped tasks
    Ps {
        /// Name of the stack
        stack: String,
        #[command(flatten)]
        filters: FilterArgs,
    },
    /// List the latest deployments of a stack, with their users and results
    History {
        /// Name of the stack
        stack: String,
        #[command(flatten)]
        filters: FilterArgs,
    },
    /// Return the services of a stack, with their images, configs and secrets, to an earlier revision. This does not
    /// undo a migration
    Rollback {
        /// Name of the stack
        stack: String,
        /// A revision from 'stack history' [default: the last one that succeeded before the latest]
        revision: Option<NonZeroU64>,
        #[command(flatten)]
        waiting: WaitOptions,
    },
    /// Print a running stack as a stack file
    Export {
        /// Name of the stack
        stack: String,
    },
    /// Let other stacks use a secret, config, volume, network, image or registry, or stop sharing it
    Share(share::StackShareArgs),
    /// Fetch the logs of a stack, in chronological order
    Logs(service::logs::StackLogsArgs),
    /// Show the limits of a stack, or change them
    Limit(limit::StackLimitArgs),
    /// Remove stacks with their services, their networks, and the secrets and configs that their stack files
    /// provided. Volumes, images and other secrets are kept
    #[command(visible_aliases = ["remove", "down"])]
    Rm {
        /// Names of the stacks
        #[arg(required = true, value_name = "STACK")]
        stacks: Vec<String>,
        /// Kill the tasks after 10 s, even if their stop grace period is longer
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        waiting: WaitOptions,
    },
}

/// Flags that select the files to read.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct StackFileOptions {
    /// Stack file in Compose format; further files override the first [default: $COMPOSE_FILE, or compose.yaml or
    /// docker-compose.yml with its override file, in this directory or a parent]
    #[arg(
        short = 'c',
        long = "compose-file",
        visible_alias = "file",
        value_name = "FILE"
    )]
    files: Vec<PathBuf>,
    /// Environment file to use instead of the .env next to the stack file; shell variables take precedence
    /// [default: $COMPOSE_ENV_FILES]
    #[arg(long = "env-file", value_name = "FILE")]
    env_files: Vec<PathBuf>,
    /// Enable the services of this profile; '*' enables all [default: $COMPOSE_PROFILES]
    #[arg(long = "profile", value_name = "PROFILE")]
    profiles: Vec<String>,
    /// Let the stack read this file or directory, in addition to the directory of its stack file
    #[arg(long = "allow-path", value_name = "PATH")]
    allowed_paths: Vec<PathBuf>,
}

impl StackFileOptions {
    fn load_options(&self, app: &CliInvocation<'_>) -> LoadOptions {
        LoadOptions {
            allowed_paths: self.allowed_paths.clone(),
            files: self.files.clone(),
            env_files: self.env_files.clone(),
            profiles: self.profiles.clone(),
            ..app.environment.client_config().load_options()
        }
    }
}

/// Flags shared by `stack deploy` and `stack plan`.
#[derive(Debug, Args)]
pub(crate) struct DeployOptions {
    #[command(flatten)]
    source: StackFileOptions,
    /// Name of the stack, which prefixes its services' names [default: $COMPOSE_PROJECT_NAME, the name in the
    /// file, or the name of its directory]
    #[arg(value_parser = crate::args::parsers::name)]
    stack: Option<String>,
    /// Remove services that are no longer in the file
    #[arg(long)]
    prune: bool,
    /// Do not build images; services with a 'build' key use the image that the cluster or a registry has
    #[arg(long)]
    no_build: bool,
    /// Deploy as if no volume had x-backup, so that a copy of the stack does not use the original's repositories
    #[arg(long)]
    no_backups: bool,
    /// Fail if the stack or one of its images has changed since 'stack plan' printed this value
    #[arg(long, value_name = "INDEX")]
    if_index: Option<PlanId>,
    #[command(flatten)]
    pull: image::PullPolicyArgs,
}

impl DeployOptions {
    fn load_options(&self, app: &CliInvocation<'_>) -> LoadOptions {
        LoadOptions {
            name: self.stack.clone(),
            no_build: self.no_build,
            no_backups: self.no_backups,
            ..self.source.load_options(app)
        }
    }
}

pub(crate) async fn run(command: StackCommand, app: &mut CliInvocation<'_>) -> Result<Exit, CliError> {
    match command {
        StackCommand::Deploy { wanted, waiting } => {
            return Box::pin(deploy::deploy(app, &wanted, waiting)).await;
        }
        StackCommand::Plan(wanted) => return Box::pin(deploy::plan(app, &wanted)).await,
        StackCommand::Pin {
            source,
            stack,
            no_build,
        } => {
            let options = LoadOptions {
                name: stack,
                no_build,
                ..source.load_options(app)
            };
            Box::pin(pin(app, &options)).await?;
        }
        StackCommand::Config(source) => {
            let application = bulkhead_compose::load(&source.load_options(app)).0.into_config();
            let text = serde_json::to_string_pretty(&application).expect("all keys are strings");
            app.show(|| format!("{text}\n"), || &application)?;
            if !application.errors.is_empty() {
                return Ok(Exit::Usage);
            }
        }
        StackCommand::Validate(source) => validate(app, &source)?,
        StackCommand::Ls { filters } => ls(app, &filters).await?,
        StackCommand::Services { stack, filters } => {
            let services = members(&service::all(app).await?, &stack)?;
            resource::list::<Service>(app, &services, &filters)?;
        }
        StackCommand::Ps { stack, filters } => {
            let services = members(&service::all(app).await?, &stack)?;
            Box::pin(task::print_for_services(app, &services, &filters)).await?;
        }
        StackCommand::History { stack, filters } => {
            Box::pin(revisions::history(app, &stack, &filters)).await?
        }
        StackCommand::Rollback {
            stack,
            revision,
            waiting,
        } => {
            return Box::pin(revisions::rollback(app, &stack, revision, waiting)).await;
        }
        StackCommand::Export { stack } => export(app, &stack).await?,
        StackCommand::Share(args) => share::run(args, app).await?,
        StackCommand::Limit(args) => limit::run(app, args).await?,
        StackCommand::Logs(logs) => return service::logs::of_stack(logs, app).await,
        StackCommand::Rm {
            stacks,
            force,
            waiting,
        } => {
            let names = member_names(app, &stacks).await?;
            report_kept_volumes(app, &stacks).await?;
            return service::rm(app, names, force, waiting).await;
        }
    }
    Ok(Exit::Done)
}

async fn pin(app: &mut CliInvocation<'_>, options: &LoadOptions) -> Result<(), CliError> {
    let (stack, mut client) = (LoadedStack::read(options), app.client()?);
    for finding in stack.findings() {
        app.print_stderr(&finding.render(stack.file()));
    }
    let pinned = client.pin(&stack, app).await?;
    let entries = pinned
        .images
        .iter()
        .map(|(name, digest)| format!("{name}@{digest}"));
    let entries = Vec::from_iter(entries);
    app.show(|| lines(&entries), || &pinned)?;
    app.info(&format!(
        "review {}, and commit it with the stack file",
        pinned.file
    ));
    Ok(())
}

/// The result of `stack validate`.
#[derive(Serialize)]
struct StackValidation<'a> {
    stack: &'a str,
    valid: bool,
    findings: &'a [&'a StackFileFinding],
    problems: &'a [&'a Event],
}

fn validate(app: &mut CliInvocation<'_>, source: &StackFileOptions) -> Result<(), CliError> {
    let stack = LoadedStack::read(&source.load_options(app));
    let findings = stack.findings();
    let mut events = Vec::new();
    let outcome = stack.validate(&mut |event: Event| events.push(event));
    let problems = Vec::from_iter(
        events
            .iter()
            .filter(|event| matches!(event, Event::Problem { .. })),
    );
    app.show(
        || {
            findings
                .iter()
                .map(|finding| finding.render(stack.file()) + "\n")
                .collect()
        },
        || StackValidation {
            stack: stack.name(),
            valid: outcome.is_ok(),
            findings: &findings,
            problems: &problems,
        },
    )?;
    events.into_iter().for_each(|event| app.report(event));
    outcome
}

/// Returns the services of a stack. Fails if it has none.
fn members(all: &[ListItem], stack: &str) -> Result<Vec<ListItem>, CliError> {
    let of_stack = |item: &&ListItem| service::spec_of(item).stack == stack;
    let found: Vec<_> = all.iter().filter(of_stack).cloned().collect();
    if found.is_empty() {
        let (subject, help) = (format!("stack {stack}"), "'bulkhead stack ls' lists the stacks");
        return Err(CliError::new(
            Code::NotFound,
            subject,
            "no stack has this name",
            help,
        ));
    }
    Ok(found)
}

/// A stack in `stack ls`.
#[derive(Serialize)]
struct StackJson<'a> {
    name: &'a str,
    services: usize,
    /// The number of running tasks of all services except backup jobs.
    running: u32,
    desired: u32,
}

async fn ls(app: &mut CliInvocation<'_>, filters: &FilterArgs) -> Result<(), CliError> {
    let mut stacks: BTreeMap<String, Vec<ListItem>> = BTreeMap::new();
    for item in service::all(app).await? {
        stacks
            .entry(service::spec_of(&item).stack)
            .or_default()
            .push(item);
    }
    stacks.remove("");
    let row = |(stack, services): (String, Vec<ListItem>)| {
        let counted = || {
            services
                .iter()
                .filter(|item| service::spec_of(item).backup.is_none())
        };
        let running: u32 = counted().map(|item| item.running).sum();
        let desired: u32 = counted().map(|item| item.desired).sum();
        let tasks = format!("{running}/{desired}");
        OutputTableRow {
            cells: vec![stack.clone(), services.len().to_string(), tasks],
            json: to_value(StackJson {
                name: &stack,
                services: services.len(),
                running,
                desired,
            }),
            id: stack,
        }
    };
    let listing = OutputTable {
        headers: &["NAME", "SERVICES", "TASKS"],
        keys: &["name"],
        rows: stacks.into_iter().map(row).collect(),
    };
    app.list(listing, filters)
}

async fn export(app: &mut CliInvocation<'_>, stack: &str) -> Result<(), CliError> {
    let services = members(&service::all(app).await?, stack)?;
    let specs: Vec<ServiceSpec> = services.iter().map(service::spec_of).collect();
    let mut connection = app.connect()?;
    let secrets: Vec<Secret> = connection.all().await?;
    let configs: Vec<Config> = connection.all().await?;
    let mut names: export::NamesById = secrets
        .into_iter()
        .map(|secret| ((Kind::Secret, secret.id), secret.name))
        .collect();
    names.extend(
        configs
            .into_iter()
            .map(|config| ((Kind::Config, config.id), config.name)),
    );
    let (mut document, lost) = export::document(stack, &specs, &names);
    let volumes: Vec<Volume> = connection.all().await?;
    export::add_volume_sizes(&mut document, stack, &volumes);
    app.show(|| export::yaml(&document), || export::json(&document))?;
    for what in lost {
        app.info(&format!("not exported: {what}"));
    }
    if let Err(error) = GatedFeature::StoredPullPolicy.require(connection.status().await?.feature_version) {
        app.info(&format!(
            "not exported: pull_policy, because {error}; {}, and deploy again",
            error.hint()
        ));
    }
    Ok(())
}

/// Returns the names of the services of these stacks.
async fn member_names(app: &CliInvocation<'_>, stacks: &[String]) -> Result<Vec<String>, CliError> {
    let all = service::all(app).await?;
    let mut names = Vec::new();
    for stack in stacks {
        names.extend(
            members(&all, stack)?
                .iter()
                .map(|item| service::spec_of(item).name),
        );
    }
    Ok(names)
}

/// Reports the volumes of these stacks, which remain after the stacks are removed.
async fn report_kept_volumes(app: &mut CliInvocation<'_>, stacks: &[String]) -> Result<(), CliError> {
    let volumes: Vec<Volume> = app.connect()?.all().await?;
    let owned = volumes
        .iter()
        .filter(|volume| stacks.contains(&volume.stack) && !volume.removing);
    let names: BTreeSet<&str> = owned.map(|volume| &*volume.name).collect();
    if !names.is_empty() {
        let names = Vec::from_iter(names).join(", ");
        app.info(&format!(
            "these volumes keep their data until 'bulkhead volume rm' removes them: {names}"
        ));
    }
    Ok(())
}
