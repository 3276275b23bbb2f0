//! `bulkhead service`: creates, changes, shows and removes services.

pub(crate) mod difference;
mod docker_flags;
pub(crate) mod file_refs;
pub(crate) mod logs;
mod names;
mod rebalance;
mod settings;
mod spec;
pub(crate) mod value;

use std::collections::BTreeMap;

use bulkhead_client::connection::{ApiConnection, removal};
use bulkhead_client::spec::{SpecJson, spec_json};
use bulkhead_proto::feature::GatedFeature;
use bulkhead_proto::wire::{
    Config, Kind, ListItem, ListRequest, RemoveRequest, Secret, Service, ServiceSpec, ServiceVersion,
    UpdateState,
};
use clap::{Args, Subcommand};
use serde::Serialize;

use self::signing::{LocallyComputedDigests, ServiceDefinitionSigner};
use crate::app::{CliInvocation, ObjectName};
use crate::client::wait;
use crate::commands::{explain, image, task};
use crate::error::{CliError, Code, Exit};
use crate::output::{FilterArgs, OutputTable, OutputTableRow, text, to_value};
use crate::resource::{self, PrintableObject};
use crate::view::{differences, ports};

pub(crate) use crate::client::wait::WaitOptions;
use bulkhead_client::service::{KnownChange, WaitTarget, newest_number, wait_until_removed};
pub(crate) use bulkhead_client::service::{
    apply, newest, send_create, send_rollback, send_update, signing, spec_of,
};
use bulkhead_client::volume::anonymous;

/// Subcommands of `service`.
#[derive(Debug, Subcommand)]
pub(crate) enum ServiceCommand {
    /// Create a service and wait until it is running
    Create(Box<spec::CreateServiceArgs>),
    /// Perform a rolling update of a service. Without any change, resume a paused update
    Update(Box<UpdateServiceArgs>),
    /// Roll a service back to an earlier spec
    Rollback {
        /// The service's name or ID; the first 12 characters of an ID are enough
        service: String,
        /// A number that 'bulkhead service history' shows [default: the previous spec]
        #[arg(long, value_name = "NUMBER")]
        to: Option<u64>,
        #[command(flatten)]
        waiting: WaitOptions,
    },
    /// List the specs that a service can roll back to
    History {
        /// The service's name or ID; the first 12 characters of an ID are enough
        service: String,
        #[command(flatten)]
        filters: FilterArgs,
    },
    /// Show the differences between two specs of a service
    Diff {
        /// The service's name or ID; the first 12 characters of an ID are enough
        service: String,
        /// A number that 'bulkhead service history' shows [default: the previous spec]
        #[arg(long, value_name = "NUMBER")]
        from: Option<u64>,
        /// The number to compare it with [default: the newest spec]
        #[arg(long, value_name = "NUMBER")]
        to: Option<u64>,
    },
    /// Move tasks to less loaded nodes, for example after nodes rejoin. The cluster does this by
    /// itself only if one node runs most replicas of a service
    Rebalance(rebalance::RebalanceArgs),
    /// Restart the tasks of services, following their update policies
    Restart {
        /// Names or IDs of services; the first 12 characters of an ID are enough
        #[arg(required = true, value_name = "SERVICE")]
        services: Vec<String>,
        #[command(flatten)]
        waiting: WaitOptions,
    },
    /// Set the number of replicas of services
    Scale {
        /// Service and its new number of replicas, like web=3
        #[arg(required = true, value_name = "SERVICE=REPLICAS", value_parser = value::scale)]
        targets: Vec<(String, u32)>,
        #[command(flatten)]
        waiting: WaitOptions,
    },
    /// List services
    #[command(visible_alias = "list")]
    Ls {
        #[command(flatten)]
        filters: FilterArgs,
    },
    /// List the tasks of services, including stopped tasks
    Ps {
        /// Names or IDs of services; the first 12 characters of an ID are enough
        #[arg(required = true, value_name = "SERVICE")]
        services: Vec<String>,
        #[command(flatten)]
        filters: FilterArgs,
    },
    /// Show detailed information on services
    Inspect {
        /// Names or IDs of services; the first 12 characters of an ID are enough
        #[arg(required = true, value_name = "SERVICE")]
        services: Vec<String>,
    },
    /// Fetch the logs of a service
    Logs(logs::ServiceLogsArgs),
    /// Run a command in a running task, like 'bulkhead exec'
    Exec(crate::commands::exec::ExecArgs),
    /// Remove services and their tasks, and wait until they are gone
    #[command(visible_alias = "remove")]
    Rm {
        /// Names or IDs of services; the first 12 characters of an ID are enough
        #[arg(required = true, value_name = "SERVICE")]
        services: Vec<String>,
        /// Kill the tasks after 10 s, even if their stop grace period is longer
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        waiting: WaitOptions,
    },
    /// Old spelling of 'explain'
    #[command(hide = true)]
    Explain {
        /// The service's name or ID; the first 12 characters of an ID are enough
        service: String,
    },
}

/// Flags of `service update`.
#[derive(Debug, Args)]
pub(crate) struct UpdateServiceArgs {
    /// The service's name or ID; the first 12 characters of an ID are enough
    service: String,
    /// Roll back to the previous spec, like 'service rollback'
    #[arg(long)]
    rollback: bool,
    #[command(flatten)]
    changes: spec::ServiceSpecUpdateFlags,
    #[command(flatten)]
    pull: image::PullPolicyArgs,
    #[command(flatten)]
    waiting: WaitOptions,
}

pub(crate) async fn run(command: ServiceCommand, app: &mut CliInvocation<'_>) -> Result<Exit, CliError> {
    match command {
        ServiceCommand::Create(flags) => return Box::pin(create(*flags, app)).await,
        ServiceCommand::Update(flags) => return Box::pin(update(*flags, app)).await,
        ServiceCommand::Rollback { service, to, waiting } => {
            let service: Service = app.connect()?.get(&service).await?;
            return Box::pin(roll_back(app, &service, to, waiting)).await;
        }
        ServiceCommand::History { service, filters } => history(app, &service, &filters).await?,
        ServiceCommand::Diff { service, from, to } => {
            let service: Service = app.connect()?.get(&service).await?;
            return difference::print(app, &service, from, to);
        }
        ServiceCommand::Rebalance(options) => return rebalance::run(options, app).await,
        ServiceCommand::Restart { services, waiting } => {
            let services = services.into_iter().map(|service| (service, ())).collect();
            return change_each(app, services, |spec, ()| spec.force_update += 1, waiting).await;
        }
        ServiceCommand::Scale { targets, waiting } => {
            return change_each(app, targets, |spec, replicas| spec.replicas = replicas, waiting).await;
        }
        ServiceCommand::Ls { filters } => resource::ls::<Service>(app, &filters).await?,
        ServiceCommand::Ps { services, filters } => ps(app, services, &filters).await?,
        ServiceCommand::Inspect { services } => resource::inspect::<Service>(app, &services).await?,
        ServiceCommand::Logs(logs) => return logs::run(logs, app).await,
        ServiceCommand::Exec(exec) => return crate::commands::exec::run(exec, app).await,
        ServiceCommand::Rm {
            services,
            force,
            waiting,
        } => return rm(app, services, force, waiting).await,
        ServiceCommand::Explain { service } => explain::show(app, service, String::new()).await?,
    }
    Ok(Exit::Done)
}

async fn create(create: spec::CreateServiceArgs, app: &mut CliInvocation<'_>) -> Result<Exit, CliError> {
    let waiting = create.waiting;
    for note in create.notes() {
        app.info(&note);
    }
    let pull_policy = create.pull.policy();
    let owner = create.owner.clone();
    let mut spec = create.spec()?;
    let mut connection = app.connect()?;
    let owned = owner.qualify(app, &mut connection, &spec.name).await?;
    let is_stack_reported = !owner.is_given() && owned.name != spec.name;
    (spec.stack, spec.name) = (owned.prefix(), owned.name);
    image::resolve(app, &mut connection, &spec.stack, &spec.image_name, pull_policy).await?;
    Box::pin(anonymous::keep(&mut connection, &mut spec, None)).await?;
    for note in anonymous::notes(&spec) {
        app.info(&note);
    }
    if let Some(mut signer) = ServiceDefinitionSigner::open(&app.client()?).await? {
        if is_stack_reported {
            signer.check_reported_stack(&spec.stack)?;
        }
        Box::pin(signer.prepare(&mut spec, None, &LocallyComputedDigests::default())).await?;
        signer.sign(app, &spec.stack).await?;
    }
    let created = send_create(&mut connection, &spec).await?;
    image::report_admitted(app, &created.admitted_images);
    // Print the id first, so that a user who interrupts the wait still has it.
    app.show_id(&ObjectName::new(&created.id, &spec.name))?;
    Box::pin(report_addresses(app, &mut connection, &spec)).await;
    let target = WaitTarget {
        name: spec.name,
        change: KnownChange::NoUpdate,
    };
    wait_for(app, &mut connection, &[target], waiting).await
}

/// Prints the URLs of `requested`, and the host ports that it has left to the managers. The change is committed, so this does not fail.
async fn report_addresses(
    app: &mut CliInvocation<'_>,
    connection: &mut ApiConnection,
    requested: &ServiceSpec,
) {
    ports::routes(requested).for_each(|line| app.info(&line));
    if requested.ports.iter().all(|port| port.host != 0) {
        return;
    }
    match connection.get(&requested.name).await {
        Ok(service) => ports::assigned(&newest(&service)).for_each(|line| app.info(&line)),
        Err(_) => app.info("'bulkhead service ls' shows the assigned ports"),
    }
}

async fn update(update: UpdateServiceArgs, app: &mut CliInvocation<'_>) -> Result<Exit, CliError> {
    for note in update.changes.notes() {
        app.info(&note);
    }
    let mut connection = app.connect()?;
    if update.rollback {
        let service: Service = connection.get(&update.service).await?;
        let mut changed = newest(&service);
        update.changes.apply(&mut changed)?;
        if spec_json(&changed) != spec_json(&newest(&service)) {
            let reason = "a rollback cannot be combined with other changes";
            let help = "roll back first, and then update the service";
            return Err(CliError::new(Code::BadField, "--rollback", reason, help));
        }
        return Box::pin(roll_back(app, &service, None, update.waiting)).await;
    }
    if update.changes.needs_stored_mode() {
        Box::pin(connection.require_feature(GatedFeature::JobModes, "--mode")).await?;
    }
    let before = newest(&connection.get(&update.service).await?);
    if let Some(image) = &update.changes.image {
        image::resolve(app, &mut connection, &before.stack, image, update.pull.policy()).await?;
    }
    let mut spec = Box::new(before.clone());
    update.changes.apply(&mut spec)?;
    let mut volumes = None;
    if Box::pin(anonymous::keep(&mut connection, &mut spec, Some(&before))).await? {
        for note in anonymous::notes(&spec) {
            app.info(&note);
        }
        volumes = Some(spec.volumes.clone());
    }
    let mut prepared = None;
    if let Some(mut signer) = ServiceDefinitionSigner::open(&app.client()?).await? {
        Box::pin(signer.prepare_update(&update.service, &mut spec, &before)).await?;
        signer.sign(app, &before.stack).await?;
        prepared = Some(spec);
    }
    let updated = Box::pin(send_update(&mut connection, &update.service, |spec| {
        update.changes.apply(spec)?;
        if let Some(volumes) = &volumes {
            spec.volumes.clone_from(volumes);
        }
        if let Some(prepared) = &prepared {
            signing::copy_prepared(spec, prepared);
        }
        Ok(())
    }))
    .await?;
    image::report_admitted(app, &updated.response.admitted_images);
    if update.changes.image.is_some() {
        let after = newest(&connection.get(&update.service).await?);
        if let Some(message) = image::describe_digest_change(&before, &after) {
            app.info(&message);
        }
    }
    Box::pin(report_addresses(app, &mut connection, &updated.spec)).await;
    for caller in update.changes.still_permitted(&updated.spec) {
        let command = format!("bulkhead policy show {}", updated.spec.name);
        app.info(&format!(
            "'{caller}' can still connect: '{command}' lists permissions for it"
        ));
    }
    app.show_name(&ObjectName::new(&updated.response.id, &updated.spec.name))?;
    wait_for(app, &mut connection, &[updated.wait_target()], update.waiting).await
}

/// Rolls a service back to the spec with the version number `to`, or else to its previous spec.
async fn roll_back(
    app: &mut CliInvocation<'_>,
    service: &Service,
    to: Option<u64>,
    waiting: WaitOptions,
) -> Result<Exit, CliError> {
    let mut connection = app.connect()?;
    let updated = Box::pin(send_rollback(&mut connection, service, to)).await?;
    for line in bulkhead_client::spec::difference::between(&newest(service), &updated.spec) {
        app.info(&format!("rolling back: {line}"));
    }
    app.show_name(&ObjectName::new(&service.id, &updated.spec.name))?;
    wait_for(app, &mut connection, &[updated.wait_target()], waiting).await
}

/// Changes services one after the other, prints their names, and waits until all of them have converged.
async fn change_each<T: Copy>(
    app: &mut CliInvocation<'_>,
    services: Vec<(String, T)>,
    change: impl Fn(&mut ServiceSpec, T),
    waiting: WaitOptions,
) -> Result<Exit, CliError> {
    let mut connection = app.connect()?;
    let mut targets = Vec::new();
    for (selector, to) in &services {
        let change = |spec: &mut ServiceSpec| {
            change(spec, *to);
            Ok(())
        };
        let updated = Box::pin(send_update(&mut connection, selector, change)).await?;
        app.show_item_name(&ObjectName::new(&updated.response.id, &updated.spec.name))?;
        targets.push(updated.wait_target());
    }
    wait_for(app, &mut connection, &targets, waiting).await
}

/// The earlier values of a secret or config that the cluster still stores.
#[derive(Debug, Default)]
struct EarlierValues {
    kind: Kind,
    ids: Vec<Vec<u8>>,
    /// When the last of them was replaced, in Unix milliseconds on the leader's clock.
    replaced_at: i64,
}

impl EarlierValues {
    /// Fetches the values whose chain of successors ends at `current`. `kind` is that of a secret or of a config.
    async fn fetch(connection: &mut ApiConnection, kind: Kind, current: &[u8]) -> Result<Self, CliError> {
        let items = connection.list(ListRequest::of(kind)).await?;
        let secrets = items.iter().filter_map(ListItem::of::<Secret>);
        let configs = items.iter().filter_map(ListItem::of::<Config>);
        let mut by_successor: BTreeMap<_, _> = secrets
            .map(|secret| (secret.successor.as_slice(), (&secret.id, &secret.meta)))
            .chain(configs.map(|config| (config.successor.as_slice(), (&config.id, &config.meta))))
            .collect();
        let mut earlier = Self {
            kind,
            ..Self::default()
        };
        let mut successor = current;
        while let Some((id, meta)) = by_successor.remove(successor) {
            if earlier.ids.is_empty() {
                earlier.replaced_at = meta.as_ref().map_or(0, |meta| meta.updated_at);
            }
            earlier.ids.push(id.clone());
            successor = id;
        }
        Ok(earlier)
    }

    /// Returns whether `spec` has one of these configs for good. The content of a config is part of a signed definition, so
    /// the managers do not replace it.
    fn are_signed_into(&self, spec: &ServiceSpec) -> bool {
        self.kind == Kind::Config && !spec.definition.is_empty() && self.are_used_in(spec)
    }

    fn are_used_in(&self, spec: &ServiceSpec) -> bool {
        self.ids.iter().any(|id| uses_value(spec, self.kind, id))
    }

    /// Returns whether the service uses one of these values, and could use the current one.
    fn are_left_in(&self, service: &Service) -> bool {
        let spec = newest(service);
        self.are_used_in(&spec) && !self.are_signed_into(&spec)
    }

    /// Returns whether the service has rolled back since the current value was stored. The managers then do not try that
    /// value again.
    fn were_restored_in(&self, service: &Service) -> bool {
        let update = service.update.as_ref();
        update.is_some_and(|update| update.is_rollback && update.since >= self.replaced_at)
    }
}

/// Returns whether `spec` refers to the secret or config `id`.
fn uses_value(spec: &ServiceSpec, kind: Kind, id: &[u8]) -> bool {
    if kind == Kind::Config {
        spec.configs.iter().any(|config| config.config_id == id)
    } else {
        spec.secrets.iter().any(|secret| secret.secret_id == id) || spec.certificate_ids().contains(id)
    }
}

/// Prints the name of a rotated secret or config, and waits until the services that use it run with the value `new`. It also
/// waits if `old` is the same value, so that a command that has failed does not succeed by being repeated.
pub(crate) async fn wait_for_rotation(
    app: &mut CliInvocation<'_>,
    connection: &mut ApiConnection,
    (kind, name): (Kind, &str),
    (old, new): (&[u8], &[u8]),
    waiting: WaitOptions,
) -> Result<Exit, CliError> {
    app.show_name(&ObjectName::new(new, name))?;
    if old == new {
        app.info("the new value is the same as the current value, so nothing was rotated");
    }
    let earlier = EarlierValues::fetch(connection, kind, new).await?;
    let services = connection.all::<Service>().await?;
    for spec in services
        .iter()
        .map(newest)
        .filter(|spec| earlier.are_signed_into(spec))
    {
        app.print_stderr(&format!(
            "service {0} is signed with the old value, and keeps it; deploy its stack again, or add the config again with \
             'bulkhead service update --config-add CONFIG {0}'",
            spec.name
        ));
    }
    if waiting.detach {
        return Ok(Exit::Done);
    }
    let moved = async {
        loop {
            let all = connection.all::<Service>().await?;
            let is_decided = |service| !earlier.are_left_in(service) || earlier.were_restored_in(service);
            if all.iter().all(is_decided) {
                break Ok(all);
            }
            tokio::time::sleep(wait::POLL_INTERVAL).await;
        }
    };
    let help = "the rotation continues: 'bulkhead service ls' shows its progress";
    let all: Vec<Service> = wait::with_timeout(waiting.patience, "the services", help, moved).await?;
    let target = |service: &Service| {
        let spec = newest(service);
        let change = if earlier.are_left_in(service) {
            KnownChange::StartedUpdate
        } else if uses_value(&spec, kind, new) {
            KnownChange::AfterSpec(newest_number(service))
        } else {
            return None;
        };
        Some(WaitTarget {
            name: spec.name,
            change,
        })
    };
    let targets = Vec::from_iter(all.iter().filter_map(target));
    wait_for(app, connection, &targets, waiting).await
}

/// Waits until the services have converged.
pub(crate) async fn wait_for(
    app: &mut CliInvocation<'_>,
    connection: &mut ApiConnection,
    targets: &[WaitTarget],
    waiting: WaitOptions,
) -> Result<Exit, CliError> {
    let names = Vec::from_iter(targets.iter().map(|target| target.name.clone()));
    let converged = bulkhead_client::service::wait(connection, targets, waiting.patience.limit(), app);
    Box::pin(unless_detached(&names, waiting, converged)).await
}

/// Waits for `converged`, which is about the services `names`, until the user interrupts it.
pub(crate) async fn unless_detached(
    names: &[String],
    waiting: WaitOptions,
    converged: impl Future<Output = Result<(), CliError>>,
) -> Result<Exit, CliError> {
    let Some(first) = names.first().filter(|_| !waiting.detach) else {
        return Ok(Exit::Done);
    };
    let subject = format!("service {}", names.join(", "));
    let help = format!("'bulkhead service ps {first}' shows the progress");
    wait::until_interrupted(&subject, &help, converged).await?;
    Ok(Exit::Done)
}

/// A spec in `service history`.
#[derive(Serialize)]
struct ServiceVersionJson<'a> {
    number: u64,
    created_at: Option<String>,
    image: &'a str,
    spec: SpecJson,
}

/// Lists the specs that the cluster keeps for a service, including the previous spec and any spec that a task
/// still uses.
async fn history(app: &mut CliInvocation<'_>, selector: &str, filters: &FilterArgs) -> Result<(), CliError> {
    let service: Service = app.connect()?.get(selector).await?;
    let now = text::now_ms();
    let row = |version: &ServiceVersion| {
        let spec = version.spec.clone().unwrap_or_default();
        OutputTableRow {
            id: version.number.to_string(),
            cells: vec![
                version.number.to_string(),
                text::relative_time(version.created_at, now),
                spec.image_name.clone(),
                format!("sha256:{:.12}", text::hex(&spec.image_digest)),
            ],
            json: to_value(ServiceVersionJson {
                number: version.number,
                created_at: text::time(version.created_at),
                image: &spec.image_name,
                spec: SpecJson::from(&spec),
            }),
        }
    };
    let listing = OutputTable {
        headers: &["NUMBER", "CREATED", "IMAGE", "DIGEST"],
        keys: &["number", "image"],
        rows: service.versions.iter().rev().map(row).collect(),
    };
    app.list(listing, filters)
}

/// Returns a request for all tasks of a service, including stopped ones. An empty name selects all services.
pub(crate) fn tasks(service: &str) -> ListRequest {
    ListRequest {
        service: service.to_owned(),
        all: true,
        ..ListRequest::of(Kind::Task)
    }
}

/// Lists the tasks of services.
async fn ps(
    app: &mut CliInvocation<'_>,
    services: Vec<String>,
    filters: &FilterArgs,
) -> Result<(), CliError> {
    task::print(app, services.iter().map(|service| tasks(service)), filters).await
}

/// Removes services. Their names become available once their tasks have stopped.
pub(crate) async fn rm(
    app: &mut CliInvocation<'_>,
    services: Vec<String>,
    force: bool,
    waiting: WaitOptions,
) -> Result<Exit, CliError> {
    let mut connection = app.connect()?;
    if force {
        // An older manager would ignore the flag.
        Box::pin(connection.require_feature(GatedFeature::ForcedRemoval, "--force")).await?;
    }
    let mut ids = Vec::new();
    for selector in services {
        let subject = format!("service {selector}");
        let service: Service = connection.get(&selector).await?;
        let request = RemoveRequest {
            force,
            ..removal(Kind::Service, &service.id)
        };
        connection.remove(&subject, request).await?;
        ids.push(text::id(&service.id));
        app.show_item_name(&ObjectName::new(&service.id, newest(&service).name))?;
    }
    if waiting.detach {
        return Ok(Exit::Done);
    }
    let gone = async {
        for id in &ids {
            wait_until_removed(&mut connection, id).await?;
        }
        Ok(Exit::Done)
    };
    let help = "the removal continues: 'bulkhead service ls' shows what is left";
    wait::with_timeout(waiting.patience, "the removal", help, gone).await
}

/// Lists all services.
pub(crate) async fn all(app: &CliInvocation<'_>) -> Result<Vec<ListItem>, CliError> {
    app.connect()?.list(ListRequest::of(Kind::Service)).await
}

/// A service in the JSON output.
#[derive(Serialize)]
pub(crate) struct ServiceJson {
    id: String,
    name: String,
    image: String,
    running: u32,
    desired: u32,
    done: u32,
    urls: Vec<String>,
    labels: BTreeMap<String, String>,
    update: &'static str,
    update_message: String,
    update_since: Option<String>,
    /// The version of the stored object.
    version: u64,
    /// The number of the newest spec in `service history`.
    spec_version: u64,
    spec: SpecJson,
    differences_from_compose: Vec<String>,
    created_at: Option<String>,
    updated_at: Option<String>,
    updated_by: String,
    next_run: Option<String>,
}

impl PrintableObject for Service {
    type Json = ServiceJson;

    const HEADERS: &[&str] = &["ID", "NAME", "REPLICAS", "IMAGE", "UPDATE", "URLS"];
    const KEYS: &[&str] = &["id", "name", "image", "update"];

    fn cells(&self, list_item: &ListItem, app: &CliInvocation<'_>) -> Vec<String> {
        let spec = newest(self);
        let replicas = match list_item.done {
            0 => format!("{}/{}", list_item.running, list_item.desired),
            done => format!("{}/{}, {done} done", list_item.running, list_item.desired),
        };
        let update = match list_item.next_run {
            0 => update_state(self, list_item).into(),
            at => format!("runs {}", text::relative_time(at, text::now_ms())),
        };
        let id = app.id_cell(&text::id(&self.id));
        vec![
            id,
            spec.name.clone(),
            replicas,
            bulkhead_client::backup::image_label(&spec).to_owned(),
            update,
            list_item.urls.join(" "),
        ]
    }

    fn title(&self, _: &ListItem) -> String {
        newest(self).name
    }

    fn json(&self, list_item: &ListItem) -> ServiceJson {
        let meta = self.meta.clone().unwrap_or_default();
        let spec = newest(self);
        let update = self.update.clone().unwrap_or_default();
        ServiceJson {
            id: text::id(&self.id),
            name: spec.name.clone(),
            image: spec.image_name.clone(),
            running: list_item.running,
            desired: list_item.desired,
            done: list_item.done,
            urls: list_item.urls.clone(),
            labels: text::labels(&spec.labels),
            update: update_state(self, list_item),
            update_message: update.message,
            update_since: text::time(update.since),
            version: meta.version,
            spec_version: newest_number(self),
            spec: SpecJson::from(&spec),
            differences_from_compose: differences::of_service(&spec),
            created_at: text::time(meta.created_at),
            updated_at: text::time(meta.updated_at),
            updated_by: meta.last_actor,
            next_run: text::time(list_item.next_run),
        }
    }
}

fn update_state(service: &Service, list_item: &ListItem) -> &'static str {
    match service
        .update
        .as_ref()
        .map(|update| update.state())
        .unwrap_or_default()
    {
        UpdateState::Unspecified => "-",
        UpdateState::Updating => "updating",
        UpdateState::Paused => "paused",
        UpdateState::Completed | UpdateState::RolledBack if list_item.outdated > 0 => "incomplete",
        UpdateState::Completed => "completed",
        UpdateState::RolledBack => "rolled back",
    }
}
