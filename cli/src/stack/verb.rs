//! The commands of `bulkhead stack`.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use bulkhead_proto::grant::{OfHost, command, covers};
use bulkhead_proto::wire::{
    Config, CreateConfigRequest, DeployStackRequest, DeployStackResponse, Grant, Image, Listed, Placement,
    Secret, Service, ServiceSpec, StackChange,
};
use clap::{Args, Subcommand};
use serde_json::json;
use zeroize::Zeroizing;

use super::model::{Application, Resource};
use super::spec::{Specs, named, specs};
use super::variables::Variables;
use super::{Options, export, files, read};
use crate::app::App;
use crate::connection::{Connection, Control};
use crate::output::{Filters, Listing, Row, text};
use crate::refusal::{Code, Exit, Refusal};
use crate::service::{self, Waiting};
use crate::{config, environment, field, image, noun, secret};

/// Where a stack file is looked for unless said, in this order.
const FILES: &[&str] = &[
    "compose.yaml",
    "compose.yml",
    "docker-compose.yml",
    "docker-compose.yaml",
    "docker-stack.yml",
    "stack.yml",
];

/// What can be done with stacks.
#[derive(Debug, Subcommand)]
pub(crate) enum StackVerb {
    /// Creates or updates all services of a stack file in one step, and waits until they run
    #[command(visible_alias = "up")]
    Deploy {
        #[command(flatten)]
        wanted: Wanted,
        #[command(flatten)]
        waiting: Waiting,
    },
    /// Shows what 'deploy' would change and where it would run, and changes nothing; the exit code is 11 if something would change, and 7 if no
    /// node can take a service
    #[command(visible_alias = "diff")]
    Plan(Wanted),
    /// Prints a stack file as the cluster reads it, with all errors, refusals and warnings
    Config(Options),
    /// Says what is wrong with a stack file, without a cluster
    Validate(Options),
    /// Lists the stacks
    #[command(visible_alias = "list")]
    Ls {
        #[command(flatten)]
        filters: Filters,
    },
    /// Lists the services of a stack
    Services {
        /// Its name
        stack: String,
        #[command(flatten)]
        filters: Filters,
    },
    /// Lists the tasks of a stack, ended ones too
    Ps {
        /// Its name
        stack: String,
        #[command(flatten)]
        filters: Filters,
    },
    /// Prints a running stack as a stack file
    Export {
        /// Its name
        stack: String,
    },
    /// Prints what the tasks of a stack wrote, in the order of time
    Logs(service::logs::OfStack),
    /// Removes stacks: their services and networks. Volumes and secrets stay
    #[command(visible_aliases = ["remove", "down"])]
    Rm {
        /// Their names
        #[arg(required = true, value_name = "STACK")]
        stacks: Vec<String>,
        #[command(flatten)]
        waiting: Waiting,
    },
}

/// What a stack is to be, and under which conditions it is changed.
#[derive(Debug, Args)]
pub(crate) struct Wanted {
    #[command(flatten)]
    source: Options,
    /// The stack's name, with which those of its services begin [default: as the file says]
    #[arg(value_parser = secret::name)]
    stack: Option<String>,
    /// Removes services that the file does not have any more
    #[arg(long)]
    prune: bool,
    /// Refuses if something of the stack changed after this index, which 'plan' printed
    #[arg(long, value_name = "INDEX", default_value_t = 0, hide_default_value = true)]
    if_index: u64,
}

pub(crate) async fn run(verb: StackVerb, app: &mut App<'_>) -> Result<Exit, Refusal> {
    match verb {
        StackVerb::Deploy { wanted, waiting } => return deploy(app, &wanted, waiting).await,
        StackVerb::Plan(wanted) => return plan(app, &wanted).await,
        StackVerb::Config(source) => {
            let application = Stack::read(&source)?.application;
            let text = serde_json::to_string_pretty(&application).expect("it has plain keys");
            app.print(&format!("{text}\n"))?;
            if !application.errors.is_empty() {
                return Ok(Exit::Usage);
            }
        }
        StackVerb::Validate(source) => {
            let mut stack = Stack::read(&source)?;
            let said = &stack.application;
            for finding in said.errors.iter().chain(&said.refused).chain(&said.warned) {
                app.print(&format!("{}\n", finding.shown(&stack.file)))?;
            }
            stack.check()?;
            stack.name = "stack".to_owned();
            stack.make_specs(app)?;
            if stack.application.refused.iter().any(|it| it.is_grantable) {
                app.say("the stack needs grants for the folders, devices or networks of hosts that it uses");
            }
        }
        StackVerb::Ls { filters } => ls(app, &filters).await?,
        StackVerb::Services { stack, filters } => {
            let services = members(&service::all(app).await?, &stack)?;
            noun::list::<Service>(app, &services, &filters)?;
        }
        StackVerb::Ps { stack, filters } => {
            service::ps(app, member_names(app, &[stack]).await?, &filters).await?;
        }
        StackVerb::Export { stack } => export(app, &stack).await?,
        StackVerb::Logs(logs) => return service::logs::of_stack(logs, app).await,
        StackVerb::Rm { stacks, waiting } => {
            return service::rm(app, member_names(app, &stacks).await?, waiting).await;
        }
    }
    Ok(Exit::Done)
}

fn count(count: usize, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

/// A stack file that was read.
struct Stack {
    name: String,
    application: Application,
    /// The file's name, as findings show it.
    file: String,
    folder: PathBuf,
    variables: Variables,
    specs: Specs,
}

async fn deploy(app: &mut App<'_>, wanted: &Wanted, waiting: Waiting) -> Result<Exit, Refusal> {
    let mut stack = Stack::prepare(app, wanted)?;
    let mut connection = app.connect()?;
    stack.check_grants(app, &mut connection).await?;
    let images: BTreeSet<&String> = stack.specs.services.iter().map(|it| &it.image_name).collect();
    for image in images {
        image::provide(&mut app.progress(), &mut connection, image).await?;
    }
    stack.give_secrets(app, &mut connection).await?;
    stack.give_configs(&mut connection).await?;
    stack.give_files(app, &mut connection, true).await?;
    let answer = stack.ask(&mut connection, wanted, false).await?;
    for change in &answer.changes {
        match change.stays {
            true => app.say(&format!("{}; --prune removes it", line(change))),
            false => app.print(&format!("{}\n", line(change)))?,
        }
    }
    let names: Vec<String> = stack.specs.services.into_iter().map(|it| it.name).collect();
    service::wait_for(app, &mut connection, &names, waiting).await
}

async fn plan(app: &mut App<'_>, wanted: &Wanted) -> Result<Exit, Refusal> {
    let mut stack = Stack::prepare(app, wanted)?;
    let mut connection = app.connect()?;
    stack.check_grants(app, &mut connection).await?;
    stack.give_files(app, &mut connection, false).await?;
    let answer = stack.ask(&mut connection, wanted, true).await?;
    for change in &answer.changes {
        app.print(&format!("{}\n", line(change)))?;
        let places = change.placement.iter().flat_map(places);
        for detail in details(change).into_iter().chain(places) {
            app.print(&format!("    {detail}\n"))?;
        }
    }
    let mut placements = answer.changes.iter().filter_map(|it| it.placement.as_ref());
    if placements.any(|it| !it.ever) {
        app.say("a service that no node can take would still be deployed, and wait for a node");
        return Ok(Exit::Unplaceable);
    }
    if answer.changes.iter().all(|it| it.stays) {
        app.say("nothing would change");
        return Ok(Exit::Done);
    }
    let index = answer.index;
    app.say(&format!(
        "'bulkhead stack deploy --if-index {index}' does this, and nothing else"
    ));
    Ok(Exit::Changes)
}

impl Stack {
    fn read(source: &Options) -> Result<Self, Refusal> {
        let mut source = source.clone();
        if source.files.is_empty() {
            let usual = FILES.iter().map(PathBuf::from).find(|path| path.exists());
            let help = "name it with -c FILE";
            let none = || Refusal::new(Code::Unreadable, ".", "there is no stack file here", help);
            source.files.push(usual.ok_or_else(none)?);
        }
        source.variables = environment::variables();
        let (application, variables) = read(&source);
        Ok(Self {
            name: application.name.clone().unwrap_or_default(),
            application,
            file: source.files[0].display().to_string(),
            folder: source.files[0].parent().unwrap_or(Path::new("")).to_owned(),
            variables,
            specs: Specs::default(),
        })
    }

    /// Reads the stack file, and says what there is to know about it. One that cannot be deployed is refused.
    fn prepare(app: &mut App<'_>, wanted: &Wanted) -> Result<Self, Refusal> {
        let mut stack = Self::read(&wanted.source)?;
        if let Some(name) = &wanted.stack {
            stack.name.clone_from(name);
        }
        let application = &stack.application;
        for finding in application.errors.iter().chain(application.never_granted()) {
            app.tell(&finding.shown(&stack.file));
        }
        for finding in &application.warned {
            app.say(&finding.shown(&stack.file));
        }
        stack.check()?;
        let refuse = |why: &str, help| Refusal::new(Code::BadField, "STACK", why, help);
        if stack.name.is_empty() {
            let help = "give the name after the file, like: -c FILE shop";
            return Err(refuse("the stack has no name", help));
        }
        secret::name(&stack.name).map_err(|why| refuse(&why, "choose another name"))?;
        stack.make_specs(app)?;
        Ok(stack)
    }

    /// Refuses a file that is wrong, or asks for what nobody can grant. What it is has been said before.
    fn check(&self) -> Result<(), Refusal> {
        let mistakes = self.application.errors.len();
        let refused = self.application.never_granted().count();
        if mistakes > 0 {
            return Err(self.invalid(count(mistakes, "mistake")));
        }
        if refused > 0 {
            let reason = format!(
                "it asks {} for what no task may have here",
                count(refused, "time")
            );
            let help = "take it out, or those services; nothing was changed";
            return Err(Refusal::new(Code::Denied, &self.file, reason, help));
        }
        Ok(())
    }

    fn invalid(&self, reason: impl Into<String>) -> Refusal {
        let help = "correct the file; nothing was changed";
        Refusal::new(Code::Invalid, &self.file, reason, help)
    }

    /// Makes the specs of its services. What the cluster cannot do of it, or does otherwise, is said.
    fn make_specs(&mut self, app: &mut App<'_>) -> Result<(), Refusal> {
        self.specs = specs(&self.name, &self.application);
        self.specs.mistakes.iter().for_each(|mistake| app.tell(mistake));
        if !self.specs.mistakes.is_empty() {
            return Err(self.invalid("this version cannot deploy it"));
        }
        self.specs.notes.iter().for_each(|note| app.say(note));
        let services = count(self.specs.services.len(), "service");
        app.say(&format!("{}: {services} can be deployed", self.file));
        Ok(())
    }

    async fn ask(
        &self,
        connection: &mut Connection,
        wanted: &Wanted,
        dry_run: bool,
    ) -> Result<DeployStackResponse, Refusal> {
        let request = DeployStackRequest {
            request_id: text::new_id().to_vec(),
            stack: self.name.clone(),
            services: self.specs.services.clone(),
            prune: wanted.prune,
            if_index: wanted.if_index,
            dry_run,
        };
        let place = format!("stack {}", self.name);
        connection.change(&place, request, Control::deploy_stack).await
    }

    /// Says all that is the hosts' and not granted, with the command that does so, before anything is changed.
    async fn check_grants(&self, app: &mut App<'_>, connection: &mut Connection) -> Result<(), Refusal> {
        let services = &self.specs.services;
        if services.iter().flat_map(OfHost::of).next().is_none() {
            return Ok(());
        }
        let grants: Vec<Grant> = connection.all().await?;
        let mut commands = BTreeSet::new();
        for spec in services {
            for asked in OfHost::of(spec).filter(|it| !grants.iter().any(|grant| covers(grant, spec, *it))) {
                let command = command(spec, asked);
                app.tell(&format!("{}: {asked} is not granted\n    {command}", spec.name));
                commands.insert(command);
            }
        }
        if commands.is_empty() {
            return Ok(());
        }
        let reason = format!("it lacks {}", count(commands.len(), "grant"));
        let help = "use volumes, or grant what it needs; nothing was changed";
        let place = format!("stack {}", self.name);
        Err(Refusal::new(Code::Denied, place, reason, help))
    }

    /// Stores the secrets whose values the file says. Services that use one which has another value by now are given that.
    async fn give_secrets(&self, app: &mut App<'_>, connection: &mut Connection) -> Result<(), Refusal> {
        let used = self.application.services.iter().flat_map(|it| &it.spec.secrets);
        let used: BTreeSet<&String> = used.map(|it| &it.source).collect();
        for source in used {
            let Some(resource) = self.application.secrets.get(source).filter(|it| !it.external) else {
                continue; // it is there, or the cluster says that it is not
            };
            let called = named(&self.name, source, &self.application.secrets);
            let value = self.value(resource, &called)?;
            let labels = field::labels(&resource.labels);
            let before: Result<Secret, Refusal> = connection.get(&called).await;
            let id = secret::store(connection, (&called, &labels), &value, true).await?;
            if before.is_ok_and(|it| it.id != id) {
                app.say(&format!("secret {called} has a new value"));
            }
        }
        Ok(())
    }

    /// Stores the configs that the cluster is to fill in for each task.
    async fn give_configs(&self, connection: &mut Connection) -> Result<(), Refusal> {
        let configs = self.application.configs.iter();
        for (source, config) in configs.filter(|(_, it)| it.template && !it.external) {
            let name = named(&self.name, source, &self.application.configs);
            let value = files::config_content(&self.folder, config, &self.variables).map_err(|reason| {
                let place = format!("config {name}");
                Refusal::new(Code::Unreadable, place, reason, "correct the stack file")
            })?;
            let request = CreateConfigRequest {
                name,
                value,
                labels: field::labels(&config.labels),
                template: true,
                replace: true,
                ..Default::default()
            };
            config::store(connection, request).await?;
        }
        Ok(())
    }

    fn value(&self, resource: &Resource, name: &str) -> Result<Zeroizing<Vec<u8>>, Refusal> {
        if let Some(path) = &resource.file {
            return secret::value_of(&self.folder.join(path));
        }
        let variable = resource.environment.as_deref().unwrap_or_default();
        let value = self.variables.get(variable).ok_or_else(|| {
            let reason = format!("no value is given for it in the file, nor in the variable '{variable}'");
            let help = "write file: PATH, or external: true for one that is there";
            Refusal::new(Code::BadField, format!("secret {name}"), reason, help)
        })?;
        Ok(Zeroizing::new(value.as_bytes().to_vec()))
    }

    /// Gives the services the files that travel along.
    async fn give_files(
        &mut self,
        app: &mut App<'_>,
        connection: &mut Connection,
        make: bool,
    ) -> Result<(), Refusal> {
        for (spec, service) in self.specs.services.iter_mut().zip(&self.application.services) {
            let layer = files::layer(&self.folder, &self.application, service, &self.variables)?;
            let Some(layer) = layer else { continue };
            let packed = image::pack_layer(&layer)?;
            let digest: String = packed.manifest.hex().chars().take(12).collect();
            let called = format!("{}-files:{digest}", spec.name.replace('_', "/"));
            let found: Result<Image, Refusal> = connection.get(&called).await;
            spec.files_id = match found {
                Ok(image) => image.id,
                Err(refusal) if refusal.code() != Code::NotFound => return Err(refusal),
                Err(_) if make => image::store(app, &packed, &called).await?,
                Err(_) => Vec::new(),
            };
        }
        Ok(())
    }
}

/// A change in a line.
fn line(change: &StackChange) -> String {
    let replicas = |spec: &ServiceSpec| match spec.global {
        true => "on every node".to_owned(),
        false => format!("{} ×", spec.replicas),
    };
    match (&change.before, &change.after) {
        (None, Some(new)) => format!("+ {}: {} {}", new.name, replicas(new), new.image_name),
        (Some(_), Some(new)) if change.replaces_tasks => format!("~ {}: its tasks are replaced", new.name),
        (Some(_), Some(new)) => format!("~ {}: changed, its tasks run on", new.name),
        (Some(old), None) if change.stays => format!("  {}: not in the file any more, and stays", old.name),
        (Some(old), None) => format!("- {}", old.name),
        (None, None) => String::new(),
    }
}

/// Where its tasks can go, if that is not anywhere.
fn places(it: &Placement) -> Vec<String> {
    if it.fitting == 0 {
        let first = match it.ever {
            true => "no node can take it now",
            false => "no node can ever take it as things stand",
        };
        let fix = Some(&it.nearest_fix).filter(|fix| !fix.is_empty());
        let reasons = it.refusals.iter().chain(fix).map(|it| format!("  {it}"));
        return std::iter::once(first.to_owned()).chain(reasons).collect();
    }
    let names = it.nodes.join(", ");
    match u64::from(it.fitting).saturating_sub(it.nodes.len() as u64) {
        _ if it.refusals.is_empty() => Vec::new(),
        0 => vec![format!("would run on {names}")],
        more => vec![format!("would run on {names} or {more} more")],
    }
}

/// What of a service changes, and what it may do that it could not before.
fn details(change: &StackChange) -> Vec<String> {
    let Some(new) = &change.after else {
        return Vec::new();
    };
    let old = change.before.clone().unwrap_or_default();
    let mut details = Vec::new();
    if change.before.is_some() {
        details = service::difference::between(&old, new);
    }
    // New ones have no id before they are sent.
    if old.files_id != new.files_id {
        details.push("the files uploaded with the stack change".to_owned());
    }
    let had = |name: &str| old.secrets.iter().any(|it| it.name == name);
    for secret in new.secrets.iter().filter(|it| !had(&it.name)) {
        details.push(format!("may read the secret {} from now on", secret.name));
    }
    if new.sees_cluster && !old.sees_cluster {
        details.push("may look at the cluster's services, tasks, nodes and networks".to_owned());
    }
    let had: Vec<OfHost<'_>> = OfHost::of(&old).collect();
    details.extend(OfHost::of(new).filter(|it| !had.contains(it)).map(|it| match it {
        OfHost::Path(folder) if folder.read_only => format!("may read {it} from now on"),
        OfHost::Path(_) => format!("may write to {it} from now on"),
        OfHost::Network => "listens and calls as a program of its host from now on".to_owned(),
    }));
    for name in new.networks.iter().map(|it| &it.name) {
        if !old.networks.iter().any(|it| it.name == *name) {
            details.push(format!(
                "may call the services of network {name}, and be called by them"
            ));
        }
    }
    details
}

/// The services of a stack.
fn members(all: &[Listed], stack: &str) -> Result<Vec<Listed>, Refusal> {
    let of_stack = |it: &&Listed| service::spec_of(it).stack == stack;
    let found: Vec<_> = all.iter().filter(of_stack).cloned().collect();
    if found.is_empty() {
        let (place, help) = (
            format!("stack {stack}"),
            "'bulkhead stack ls' shows what there is",
        );
        return Err(Refusal::new(
            Code::NotFound,
            place,
            "no stack has this name",
            help,
        ));
    }
    Ok(found)
}

async fn ls(app: &mut App<'_>, filters: &Filters) -> Result<(), Refusal> {
    let mut stacks: BTreeMap<String, Vec<Listed>> = BTreeMap::new();
    for it in service::all(app).await? {
        stacks.entry(service::spec_of(&it).stack).or_default().push(it);
    }
    stacks.remove("");
    let row = |(stack, services): (String, Vec<Listed>)| {
        let running: u32 = services.iter().map(|it| it.running).sum();
        let desired: u32 = services.iter().map(|it| it.desired).sum();
        let tasks = format!("{running}/{desired}");
        Row {
            cells: vec![stack.clone(), services.len().to_string(), tasks],
            json: json!({ "name": stack, "services": services.len(), "running": running, "desired": desired }),
            id: stack,
        }
    };
    let listing = Listing {
        headers: &["NAME", "SERVICES", "TASKS"],
        keys: &["name"],
        rows: stacks.into_iter().map(row).collect(),
    };
    app.list(listing, filters)
}

async fn export(app: &mut App<'_>, stack: &str) -> Result<(), Refusal> {
    let services = members(&service::all(app).await?, stack)?;
    let specs: Vec<ServiceSpec> = services.iter().map(service::spec_of).collect();
    let mut connection = app.connect()?;
    let secrets: Vec<Secret> = connection.all().await?;
    let configs: Vec<Config> = connection.all().await?;
    let mut names: export::Names = secrets.into_iter().map(|it| (it.id, it.name)).collect();
    names.extend(configs.into_iter().map(|it| (it.id, it.name)));
    let (document, lost) = export::document(stack, &specs, &names);
    app.print(&export::yaml(&document))?;
    for what in lost {
        app.say(&format!("not in the file: {what}"));
    }
    Ok(())
}

/// The names of the services of these stacks.
async fn member_names(app: &App<'_>, stacks: &[String]) -> Result<Vec<String>, Refusal> {
    let all = service::all(app).await?;
    let mut names = Vec::new();
    for stack in stacks {
        names.extend(members(&all, stack)?.iter().map(|it| service::spec_of(it).name));
    }
    Ok(names)
}
