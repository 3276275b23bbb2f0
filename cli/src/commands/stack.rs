//! `bulkhead stack`: deploys, inspects and removes applications that are defined in Compose files.

mod build;
mod inputs;
mod limit;
mod problems;
mod share;
mod signing;
mod storage;
mod uploads;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use bulkhead_compose::value::pull_policy::PullPolicy;
use bulkhead_compose::{
    ComposeApplication, ComposeError, InterpolationVariables, LoadOptions, StackServiceSpecs, export,
};
use bulkhead_proto::grant::HostAccess;
use bulkhead_proto::object::noun;
use bulkhead_proto::text::printable;
use bulkhead_proto::wire::{
    Config, DeployStackRequest, DeployStackResponse, Kind, ListItem, ObjectAction, Placement, Secret,
    Service, ServiceSpec, StackChange, StackObjectChange,
};
use bulkhead_proto::{Digest, limits};
use clap::{Args, Subcommand};
use prost::Message as _;
use serde_json::json;

use crate::app::CliInvocation;
use crate::args::environment;
use crate::client::connection::{ApiConnection, Control};
use crate::commands::image;
use crate::commands::service::signing::ServiceDefinitionSigner;
use crate::commands::service::{self, WaitOptions};
use crate::error::{CliError, Code, Exit};
use crate::output::{FilterArgs, OutputTable, OutputTableRow, text};
use crate::resource;
use crate::view::differences;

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
            credentials_directory: Some(app.environment.config.clone()),
            files: self.files.clone(),
            env_files: self.env_files.clone(),
            profiles: self.profiles.clone(),
            variables: environment::variables(),
            ..LoadOptions::default()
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
    /// Fail if the stack has changed since this Raft log index, which 'stack plan' prints
    #[arg(long, value_name = "INDEX", default_value_t = 0, hide_default_value = true)]
    if_index: u64,
    #[command(flatten)]
    pull: image::PullPolicyArgs,
}

impl DeployOptions {
    fn load_options(&self, app: &CliInvocation<'_>) -> LoadOptions {
        LoadOptions {
            name: self.stack.clone(),
            no_build: self.no_build,
            ..self.source.load_options(app)
        }
    }
}

pub(crate) async fn run(command: StackCommand, app: &mut CliInvocation<'_>) -> Result<Exit, CliError> {
    match command {
        StackCommand::Deploy { wanted, waiting } => return deploy(app, &wanted, waiting).await,
        StackCommand::Plan(wanted) => return plan(app, &wanted).await,
        StackCommand::Config(source) => {
            let application = bulkhead_compose::load(&source.load_options(app)).0.into_config();
            let text = serde_json::to_string_pretty(&application).expect("all keys are strings");
            app.print(&format!("{text}\n"))?;
            if !application.errors.is_empty() {
                return Ok(Exit::Usage);
            }
        }
        StackCommand::Validate(source) => LoadedStack::read(&source.load_options(app)).validate(app)?,
        StackCommand::Ls { filters } => ls(app, &filters).await?,
        StackCommand::Services { stack, filters } => {
            let services = members(&service::all(app).await?, &stack)?;
            resource::list::<Service>(app, &services, &filters)?;
        }
        StackCommand::Ps { stack, filters } => {
            service::ps(app, member_names(app, &[stack]).await?, &filters).await?;
        }
        StackCommand::Export { stack } => export(app, &stack).await?,
        StackCommand::Share(args) => share::run(args, app).await?,
        StackCommand::Limit(args) => limit::run(app, args).await?,
        StackCommand::Logs(logs) => return service::logs::of_stack(logs, app).await,
        StackCommand::Rm { stacks, waiting } => {
            let names = member_names(app, &stacks).await?;
            storage::report_kept_volumes(app, &stacks).await?;
            return service::rm(app, names, waiting).await;
        }
    }
    Ok(Exit::Done)
}

fn count(count: usize, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

/// A parsed stack file.
struct LoadedStack {
    name: String,
    application: ComposeApplication,
    /// The stack file's name, as errors and warnings show it.
    file: String,
    directory: PathBuf,
    variables: InterpolationVariables,
    specs: StackServiceSpecs,
    /// For each service, the layer with its local files, if it has any.
    layers: Vec<Result<Option<Vec<u8>>, ComposeError>>,
    values: inputs::SecretAndConfigValues,
    /// The layers that the cluster does not have yet.
    missing_uploads: Vec<uploads::PendingFileUpload>,
    /// The manifest digest of the image that holds each service's uploaded local files, by the service's
    /// index in the stack.
    files_digests: BTreeMap<usize, Digest>,
    /// The images that were uploaded for this deployment and have no name yet, by their future name without
    /// the default tag.
    staged_images: BTreeMap<String, StagedImage>,
}

/// An image that was uploaded to the cluster without a name. The deployment's transaction assigns the name.
struct StagedImage {
    id: Vec<u8>,
    /// The image's digest, if the image comes from this machine.
    local_digest: Option<Digest>,
}

async fn deploy(
    app: &mut CliInvocation<'_>,
    wanted: &DeployOptions,
    waiting: WaitOptions,
) -> Result<Exit, CliError> {
    let mut stack = LoadedStack::read(&wanted.load_options(app));
    let mut connection = stack.check(app, wanted).await?;
    let volumes = storage::report_local_volumes(app, &mut connection, &stack).await?;
    let signer = ServiceDefinitionSigner::open(app).await?;
    let mut staged = stack.build_images(app, &mut connection, signer.is_some()).await?;
    for (name, policy) in stack.images_to_pull(wanted) {
        let pulled = image::stage(app, &mut connection, &stack.name, &name, policy).await?;
        let local_digest = None;
        staged.extend(pulled.map(|id| (name, StagedImage { id, local_digest })));
    }
    for (name, image) in staged {
        stack
            .staged_images
            .insert(name.trim_end_matches(":latest").to_owned(), image);
    }
    stack.stage_uploads(app).await?;
    if let Some(signer) = signer {
        Box::pin(stack.sign(app, signer)).await?;
    }
    let mut created_volumes = Vec::new();
    let seeded = storage::seed_volumes(
        app,
        &mut connection,
        &stack,
        wanted,
        &volumes,
        &mut created_volumes,
    );
    let response = match Box::pin(seeded).await {
        Ok(()) => stack.send_deploy(&mut connection, wanted, false).await,
        Err(error) => Err(error),
    };
    if response
        .as_ref()
        .is_err_and(|error| error.code() != Code::OutcomeUnknown)
    {
        storage::remove_volumes(app, &mut connection, &created_volumes).await;
    }
    let response = response?;
    image::report_admitted(app, &response.admitted_images);
    print_object_changes(app, &response, &volumes)?;
    for change in &response.changes {
        if change.orphaned {
            app.info(&format!("{}; --prune removes it", format_change(change)))
        } else {
            app.print(&format!("{}\n", format_change(change)))?
        }
        let specs = change.before.as_ref().zip(change.after.as_ref());
        if let Some(message) = specs.and_then(|(old, new)| image::describe_digest_change(old, new)) {
            app.info(&message);
        }
    }
    storage::report_anonymous_volumes(app, &mut connection, &response.changes).await?;
    let names: Vec<String> = stack.specs.services.into_iter().map(|spec| spec.name).collect();
    service::wait_for(app, &mut connection, &names, waiting).await
}

async fn plan(app: &mut CliInvocation<'_>, wanted: &DeployOptions) -> Result<Exit, CliError> {
    let mut stack = LoadedStack::read(&wanted.load_options(app));
    let mut connection = stack.check(app, wanted).await?;
    for line in stack.describe_inputs() {
        app.print(&format!("{line}\n"))?;
    }
    let volumes = storage::report_local_volumes(app, &mut connection, &stack).await?;
    for (name, policy) in stack.images_to_pull(wanted) {
        if let Some(digest) = image::preview(app, &mut connection, &stack.name, &name, policy).await? {
            let users = stack
                .specs
                .services
                .iter_mut()
                .filter(|spec| spec.image_name == name);
            users.for_each(|spec| spec.image_digest.clone_from(&digest));
            app.print(&format!(
                "~ image {name}: pulled again, because its tag has moved\n"
            ))?;
        }
    }
    let response = stack.send_deploy(&mut connection, wanted, true).await?;
    let builds = stack.describe_builds();
    for line in builds.iter().chain(&stack.describe_uploads()) {
        app.print(&format!("{line}\n"))?;
    }
    print_object_changes(app, &response, &volumes)?;
    let signs_definitions = ServiceDefinitionSigner::open(app)
        .await?
        .is_some_and(|signer| signer.signs_definitions());
    for change in &response.changes {
        let signing_line = change
            .after
            .as_ref()
            .and_then(|spec| signing::describe(spec, &response, signs_definitions));
        app.print(&format!("{}\n", format_change(change)))?;
        let placement_lines = change.placement.iter().flat_map(format_placement);
        let is_pulled = |spec: &&ServiceSpec| spec.image_id.is_empty() && !stack.is_built(&spec.image_name);
        let pull_line = change.after.iter().filter(is_pulled);
        let pull_line =
            pull_line.map(|_| "its image would be pulled; the registry has not been asked yet".to_owned());
        for detail in details(change)
            .into_iter()
            .chain(pull_line)
            .chain(signing_line)
            .chain(placement_lines)
        {
            app.print(&format!("    {detail}\n"))?;
        }
    }
    storage::report_anonymous_volumes(app, &mut connection, &response.changes).await?;
    let changed: Vec<_> = response
        .changes
        .iter()
        .filter_map(|change| change.after.as_ref())
        .collect();
    app.print(&differences::of_stack(&changed))?;
    let mut placements = response
        .changes
        .iter()
        .filter_map(|change| change.placement.as_ref());
    if placements.any(|placement| !placement.schedulable_when_empty) {
        app.info("a service that no node can run would still be deployed, and stay pending");
        return Ok(Exit::Unplaceable);
    }
    if !builds.is_empty() {
        app.info("a service also has its tasks replaced if its build produces a new image");
    } else if response.object_changes.is_empty() && response.changes.iter().all(|change| change.orphaned) {
        app.info("nothing would change");
        return Ok(Exit::Done);
    }
    let index = response.index;
    app.info(&format!(
        "'bulkhead stack deploy --if-index {index}' applies exactly this plan"
    ));
    Ok(Exit::Changes)
}

impl LoadedStack {
    fn read(options: &LoadOptions) -> Self {
        let (application, variables) = bulkhead_compose::load(options);
        let directory = application.directory.clone();
        let layer = |service| bulkhead_compose::build_layer(&application, service, &variables);
        let layers = application.services.iter().map(layer).collect();
        let file = application.files.first().unwrap_or(&directory);
        Self {
            name: application.name.clone(),
            file: file.display().to_string(),
            specs: bulkhead_compose::build_specs(&application.name, &application),
            values: inputs::SecretAndConfigValues::read(&application, &variables),
            missing_uploads: Vec::new(),
            files_digests: BTreeMap::new(),
            staged_images: BTreeMap::new(),
            application,
            directory,
            variables,
            layers,
        }
    }

    /// Returns the stack's images that are pulled rather than built, with their pull policies. `--pull`
    /// overrides the policies in the stack file.
    fn images_to_pull(&self, wanted: &DeployOptions) -> BTreeSet<(String, Option<PullPolicy>)> {
        let services = self.specs.services.iter().zip(&self.application.services);
        services
            .filter(|(spec, _)| !self.is_built(&spec.image_name))
            .map(|(spec, service)| {
                (
                    spec.image_name.clone(),
                    wanted.pull.policy().or(service.pull_policy),
                )
            })
            .collect()
    }

    async fn send_deploy(
        &self,
        connection: &mut ApiConnection,
        wanted: &DeployOptions,
        dry_run: bool,
    ) -> Result<DeployStackResponse, CliError> {
        let request = DeployStackRequest {
            request_id: text::new_id().to_vec(),
            stack: self.name.clone(),
            services: self.specs.services.clone(),
            prune: wanted.prune,
            if_index: wanted.if_index,
            dry_run,
            secrets: self.values.secrets.clone(),
            configs: self.values.configs.clone(),
            staged_image_ids: self
                .staged_images
                .values()
                .map(|image| image.id.clone())
                .collect(),
        };
        let subject = format!("stack {}", self.name);
        if request.encoded_len() > limits::MAX_MESSAGE_BYTES {
            let reason = format!(
                "its services, secrets and configs exceed {} bytes",
                limits::MAX_MESSAGE_BYTES
            );
            let help = "store large values with 'bulkhead secret create' or 'bulkhead config create', and declare \
                them with 'external: true'";
            return Err(CliError::new(Code::OverLimit, subject, reason, help));
        }
        connection.change(&subject, request, Control::deploy_stack).await
    }

    /// Returns the destination for uploading an image of this stack. The image gets the name `name` only when
    /// the deployment commits.
    fn staged_image<'a>(&'a self, name: &'a str) -> image::ImageDestination<'a> {
        image::ImageDestination {
            stack: &self.name,
            name,
            is_staged: true,
        }
    }
}

/// Prints the planned changes to objects other than services. Skips the volumes that replace local
/// directories, which are printed separately.
fn print_object_changes(
    app: &mut CliInvocation<'_>,
    response: &DeployStackResponse,
    described: &[storage::LocalVolume],
) -> Result<(), CliError> {
    let is_described = |change: &StackObjectChange| {
        change.kind() == Kind::Volume && described.iter().any(|volume| volume.name == change.name)
    };
    for change in response
        .object_changes
        .iter()
        .filter(|change| !is_described(change))
    {
        app.print(&format!("{}\n", format_object_change(change)))?;
    }
    Ok(())
}

fn format_object_change(change: &StackObjectChange) -> String {
    let subject = format!("{} {}", noun(change.kind()), printable(&change.name));
    let mut text = match change.action() {
        ObjectAction::Create => format!("+ {subject}"),
        ObjectAction::Replace if change.kind() == Kind::Image => {
            format!("~ {subject}: the name moves to a new image")
        }
        ObjectAction::Replace => format!("~ {subject}: has a new value"),
        ObjectAction::Update | ObjectAction::Unspecified => format!("~ {subject}: changed, its value stays"),
        ObjectAction::Remove => format!("- {subject}: removed once no task and no rollback needs it"),
    };
    let mut restarted: Vec<String> = change
        .restarted_services
        .iter()
        .map(|name| printable(name))
        .collect();
    if change.hidden_services > 0 {
        restarted.push(format!(
            "{} of other stacks",
            count(change.hidden_services as usize, "service")
        ));
    }
    if !restarted.is_empty() {
        text += &format!("\n    also replaces the tasks of {}", restarted.join(", "));
    }
    text
}

/// Returns the named volumes that the spec `old` mounts, but `new` does not.
fn dropped_volumes<'a>(old: &'a ServiceSpec, new: &ServiceSpec) -> Vec<&'a str> {
    let is_dropped = |name: &&str| !name.is_empty() && new.volumes.iter().all(|mount| mount.source != *name);
    let names = old.volumes.iter().map(|mount| mount.source.as_str());
    names.filter(is_dropped).collect()
}

/// Formats a change as one line.
fn format_change(change: &StackChange) -> String {
    let replicas = |spec: &ServiceSpec| {
        if spec.global {
            "on every node".to_owned()
        } else {
            format!("{} ×", spec.replicas)
        }
    };
    match (&change.before, &change.after) {
        (None, Some(new)) => format!("+ {}: {} {}", new.name, replicas(new), new.image_name),
        (Some(old), Some(new)) if change.replaces_tasks => match dropped_volumes(old, new).as_slice() {
            [] => format!("~ {}: its tasks are replaced", new.name),
            volumes => format!(
                "~ {}: its tasks are replaced, and no longer have the data in {}; 'bulkhead volume export' still reads it",
                new.name,
                volumes.join(", ")
            ),
        },
        (Some(_), Some(new)) => format!("~ {}: changed, its tasks keep running", new.name),
        (Some(old), None) if change.orphaned => format!("  {}: no longer in the file, but kept", old.name),
        (Some(old), None) => format!("- {}", old.name),
        (None, None) => String::new(),
    }
}

/// Describes where a service's tasks can run. Returns nothing if every node is suitable.
fn format_placement(placement: &Placement) -> Vec<String> {
    if placement.fitting == 0 {
        let first = if placement.schedulable_when_empty {
            "no node has capacity now"
        } else {
            "no current node can ever run it"
        };
        let fix = Some(&placement.nearest_fix).filter(|fix| !fix.is_empty());
        let reasons = placement
            .pending_reasons
            .iter()
            .chain(fix)
            .map(|reason| format!("  {reason}"));
        return std::iter::once(first.to_owned()).chain(reasons).collect();
    }
    let names = placement.nodes.join(", ");
    match u64::from(placement.fitting).saturating_sub(placement.nodes.len() as u64) {
        _ if placement.pending_reasons.is_empty() => Vec::new(),
        0 => vec![format!("would run on {names}")],
        more => vec![format!("would run on {names} or {more} more")],
    }
}

/// Describes a service's changed fields and the permissions that it gains.
fn details(change: &StackChange) -> Vec<String> {
    let Some(new) = &change.after else {
        return Vec::new();
    };
    let old = change.before.clone().unwrap_or_default();
    let mut details = Vec::new();
    if change.before.is_some() {
        details = service::difference::between(&old, new);
    }
    // New files have no id until they are uploaded.
    if old.files_id != new.files_id {
        details.push("the files uploaded with the stack change".to_owned());
    }
    let had_secret = |name: &str| old.secrets.iter().any(|existing| existing.name == name);
    for secret in new
        .secrets
        .iter()
        .filter(|candidate| !had_secret(&candidate.name))
    {
        details.push(format!("may read the secret {} from now on", secret.name));
    }
    if new.allow_exec && !old.allow_exec {
        details.push("allows exec, with which a manager can run unsigned code in it".to_owned());
    }
    if new.cluster_api && !old.cluster_api {
        details.push("may read the cluster's services, tasks, nodes and networks".to_owned());
    }
    let previous_access: Vec<HostAccess<'_>> = HostAccess::of(&old).collect();
    details.extend(
        HostAccess::of(new)
            .filter(|access| !previous_access.contains(access))
            .map(|access| match access {
                HostAccess::Path(directory) if directory.read_only => {
                    format!("may read {access} from now on")
                }
                HostAccess::Path(_) => format!("may write to {access} from now on"),
                HostAccess::Network => "uses the host's network from now on".to_owned(),
            }),
    );
    for name in new.networks.iter().map(|network| &network.name) {
        if !old.networks.iter().any(|network| network.name == *name) {
            details.push(format!(
                "may connect to the services of network {name}, and accept connections from them"
            ));
        }
    }
    details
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
        let running: u32 = services.iter().map(|item| item.running).sum();
        let desired: u32 = services.iter().map(|item| item.desired).sum();
        let tasks = format!("{running}/{desired}");
        OutputTableRow {
            cells: vec![stack.clone(), services.len().to_string(), tasks],
            json: json!({ "name": stack, "services": services.len(), "running": running, "desired": desired }),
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
        .map(|secret| (secret.id, secret.name))
        .collect();
    names.extend(configs.into_iter().map(|config| (config.id, config.name)));
    let (document, lost) = export::document(stack, &specs, &names);
    app.print(&export::yaml(&document))?;
    for what in lost {
        app.info(&format!("not exported: {what}"));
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stack_plan_names_a_volume_that_a_service_no_longer_mounts() {
        let mounting = |source: &str| ServiceSpec {
            volumes: vec![bulkhead_proto::wire::VolumeMount {
                source: source.into(),
                path: "/data".into(),
                ..Default::default()
            }],
            ..ServiceSpec::default()
        };
        let line = |before: &str, after: &str| {
            format_change(&StackChange {
                before: Some(mounting(before)),
                after: Some(mounting(after)),
                replaces_tasks: true,
                ..StackChange::default()
            })
        };
        assert!(line("shop_old", "shop_new").contains("the data in shop_old"));
        assert!(!line("shop_old", "shop_old").contains("the data in"));
        assert!(!line("", "shop_new").contains("the data in"));
    }
}
