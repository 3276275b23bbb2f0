//! `bulkhead service`: creates, changes, shows and removes services.

mod convergence;
pub(crate) mod difference;
mod ends;
pub(crate) mod given;
pub(crate) mod logs;
mod rebalance;
mod settings;
mod spec;
pub(crate) mod value;

use bulkhead_proto::object::{self, Stored as _, before, with_tasks_of};
use bulkhead_proto::wire::{
    CreateServiceRequest, Kind, ListRequest, Listed, Service, ServiceSpec, ServiceVersion,
    UpdateServiceRequest, UpdateState,
};
use clap::{Args, Subcommand};
use serde_json::{Value, json};

use crate::app::App;
use crate::connection::{Connection, Control, removal};
use crate::noun::{self, Shown};
use crate::output::{Filters, Listing, Row, text};
use crate::refusal::{Code, Exit, Refusal};
use crate::{explain, image, task, wait};

pub(crate) use crate::wait::Waiting;
pub(crate) use settings::{health_json, json as spec_json};
pub(crate) use spec::{defaults, set_image};

/// Times that an update is made again on top of what the cluster itself changed meanwhile.
const REBASES: usize = 5;

/// What can be done with services.
#[derive(Debug, Subcommand)]
pub(crate) enum ServiceVerb {
    /// Creates a service and waits until it runs
    Create(Box<spec::Create>),
    /// Changes a service, one replica after the other. Without any change, it resumes a paused update
    Update(Box<Update>),
    /// Rolls a service back to an earlier spec
    Rollback {
        /// The service's name or id; the first 12 characters of an id are enough
        service: String,
        /// A number that 'bulkhead service history' shows [default: the previous spec]
        #[arg(long, value_name = "NUMBER")]
        to: Option<u64>,
        #[command(flatten)]
        waiting: Waiting,
    },
    /// Lists the specs that a service can go back to
    History {
        /// The service's name or id; the first 12 characters of an id are enough
        service: String,
        #[command(flatten)]
        filters: Filters,
    },
    /// Shows what changed from one spec of a service to another
    Diff {
        /// The service's name or id; the first 12 characters of an id are enough
        service: String,
        /// A number that 'bulkhead service history' shows [default: the previous spec]
        #[arg(long, value_name = "NUMBER")]
        from: Option<u64>,
        /// The number to compare it with [default: the newest spec]
        #[arg(long, value_name = "NUMBER")]
        to: Option<u64>,
    },
    /// Moves tasks to nodes that run fewer tasks, for example after nodes came back. The cluster never does this by itself, since a move restarts the task
    Rebalance(rebalance::Rebalance),
    /// Replaces the tasks of services, under their own rules for updates
    Restart {
        /// Names or ids of services; the first 12 characters of an id are enough
        #[arg(required = true, value_name = "SERVICE")]
        services: Vec<String>,
        #[command(flatten)]
        waiting: Waiting,
    },
    /// Sets how many replicas services have
    Scale {
        /// SERVICE=REPLICAS
        #[arg(required = true, value_name = "SERVICE=REPLICAS", value_parser = value::scale)]
        targets: Vec<(String, u32)>,
        #[command(flatten)]
        waiting: Waiting,
    },
    /// Lists the services
    #[command(visible_alias = "list")]
    Ls {
        #[command(flatten)]
        filters: Filters,
    },
    /// Lists the tasks of services, ended ones too
    Ps {
        /// Names or ids of services; the first 12 characters of an id are enough
        #[arg(required = true, value_name = "SERVICE")]
        services: Vec<String>,
        #[command(flatten)]
        filters: Filters,
    },
    /// Shows all details of services
    Inspect {
        /// Names or ids of services; the first 12 characters of an id are enough
        #[arg(required = true, value_name = "SERVICE")]
        services: Vec<String>,
    },
    /// Prints what the tasks of a service wrote
    Logs(logs::Logs),
    /// Runs a program in a running task, as 'bulkhead exec' does
    Exec(crate::exec::Exec),
    /// Removes services and their tasks, and waits until they are gone
    #[command(visible_alias = "remove")]
    Rm {
        /// Names or ids of services; the first 12 characters of an id are enough
        #[arg(required = true, value_name = "SERVICE")]
        services: Vec<String>,
        #[command(flatten)]
        waiting: Waiting,
    },
    /// Explains for each node whether it can take a replica, and why
    Explain {
        /// The service's name or id; the first 12 characters of an id are enough
        service: String,
    },
}

/// Flags of `service update`.
#[derive(Debug, Args)]
pub(crate) struct Update {
    /// The service's name or id; the first 12 characters of an id are enough
    service: String,
    #[command(flatten)]
    changes: spec::Changes,
    #[command(flatten)]
    waiting: Waiting,
}

pub(crate) async fn run(verb: ServiceVerb, app: &mut App<'_>) -> Result<Exit, Refusal> {
    match verb {
        ServiceVerb::Create(flags) => return create(*flags, app).await,
        ServiceVerb::Update(flags) => return Box::pin(update(*flags, app)).await,
        ServiceVerb::Rollback { service, to, waiting } => {
            let service: Service = app.connect()?.get(&service).await?;
            let older = back(&service, to)?;
            let change = |spec: &mut ServiceSpec, ()| *spec = with_tasks_of(spec, &older);
            return change_each(app, vec![(text::id(&service.id), ())], change, waiting).await;
        }
        ServiceVerb::History { service, filters } => history(app, &service, &filters).await?,
        ServiceVerb::Diff { service, from, to } => {
            let service: Service = app.connect()?.get(&service).await?;
            return difference::print(app, &service, from, to);
        }
        ServiceVerb::Rebalance(options) => return rebalance::run(options, app).await,
        ServiceVerb::Restart { services, waiting } => {
            let services = services.into_iter().map(|service| (service, ())).collect();
            return change_each(app, services, |spec, ()| spec.forced += 1, waiting).await;
        }
        ServiceVerb::Scale { targets, waiting } => {
            return change_each(app, targets, |spec, replicas| spec.replicas = replicas, waiting).await;
        }
        ServiceVerb::Ls { filters } => noun::ls::<Service>(app, &filters).await?,
        ServiceVerb::Ps { services, filters } => ps(app, services, &filters).await?,
        ServiceVerb::Inspect { services } => noun::inspect::<Service>(app, &services).await?,
        ServiceVerb::Logs(logs) => return logs::run(logs, app).await,
        ServiceVerb::Exec(exec) => return crate::exec::run(exec, app).await,
        ServiceVerb::Rm { services, waiting } => return rm(app, services, waiting).await,
        ServiceVerb::Explain { service } => explain::run(app, service, String::new()).await?,
    }
    Ok(Exit::Done)
}

async fn create(create: spec::Create, app: &mut App<'_>) -> Result<Exit, Refusal> {
    let waiting = create.waiting;
    let spec = create.spec()?;
    let mut connection = app.connect()?;
    image::provide(&mut app.progress(), &mut connection, &spec.image_name).await?;
    let id = send_new(&mut connection, &spec).await?;
    // Before the wait: who stops waiting has the id.
    app.print(&format!("{}\n", text::id(&id)))?;
    wait_for(app, &mut connection, &[spec.name], waiting).await
}

async fn update(update: Update, app: &mut App<'_>) -> Result<Exit, Refusal> {
    let mut connection = app.connect()?;
    if let Some(image) = &update.changes.image {
        image::provide(&mut app.progress(), &mut connection, image).await?;
    }
    let spec = apply(&mut connection, &update.service, |it| update.changes.apply(it)).await?;
    for caller in update.changes.still_named(&spec) {
        let command = format!("bulkhead policy show {}", spec.name);
        app.say(&format!(
            "'{caller}' can still call: '{command}' has permissions for it"
        ));
    }
    app.print(&format!("{}\n", spec.name))?;
    wait_for(app, &mut connection, &[spec.name], update.waiting).await
}

/// Changes services one after the other, prints their names, and waits for all of them.
async fn change_each<T: Copy>(
    app: &mut App<'_>,
    services: Vec<(String, T)>,
    change: impl Fn(&mut ServiceSpec, T),
    waiting: Waiting,
) -> Result<Exit, Refusal> {
    let mut connection = app.connect()?;
    let mut names = Vec::new();
    for (selector, to) in &services {
        let change = |spec: &mut ServiceSpec| {
            change(spec, *to);
            Ok(())
        };
        names.push(apply(&mut connection, selector, change).await?.name);
    }
    app.print(&format!("{}\n", names.join("\n")))?;
    wait_for(app, &mut connection, &names, waiting).await
}

/// Prints the id of a secret or config that took the place of another one, and waits until the services that use it have moved on.
pub(crate) async fn moved_on(
    app: &mut App<'_>,
    connection: &mut Connection,
    (old, new): (&[u8], &[u8]),
    waiting: Waiting,
) -> Result<Exit, Refusal> {
    app.print(&format!("{}\n", text::id(new)))?;
    if old == new {
        app.say("the value is the same as before, so nothing changes");
        return Ok(Exit::Done);
    }
    let uses = |id: &[u8], spec: &ServiceSpec| {
        spec.secrets.iter().any(|it| it.secret_id == id) || spec.configs.iter().any(|it| it.config_id == id)
    };
    let moved = async {
        loop {
            let all = connection.list(ListRequest::of(Kind::Service)).await?;
            if !all.iter().any(|it| uses(old, &spec_of(it))) {
                break Ok(all);
            }
            tokio::time::sleep(wait::POLL).await;
        }
    };
    if waiting.detach {
        return Ok(Exit::Done);
    }
    let help = "the cluster goes on: 'bulkhead service ls' shows how far it is";
    let all: Vec<Listed> = wait::bounded(waiting.patience, "the services", help, moved).await?;
    let users = all.iter().map(spec_of).filter(|it| uses(new, it));
    let names: Vec<String> = users.map(|it| it.name).collect();
    wait_for(app, connection, &names, waiting).await
}

/// Waits until services run.
pub(crate) async fn wait_for(
    app: &mut App<'_>,
    connection: &mut Connection,
    names: &[String],
    waiting: Waiting,
) -> Result<Exit, Refusal> {
    let Some(first) = names.first().filter(|_| !waiting.detach) else {
        return Ok(Exit::Done);
    };
    let place = format!("service {}", names.join(", "));
    let help =
        format!("the cluster goes on: 'bulkhead service ps {first}' shows how far it is, 'explain' why");
    let mut progress = app.progress();
    let all = convergence::wait(connection, names, &mut progress);
    wait::bounded(waiting.patience, &place, &help, all).await
}

/// Creates a service, and returns its id.
pub(crate) async fn send_new(connection: &mut Connection, spec: &ServiceSpec) -> Result<Vec<u8>, Refusal> {
    let request = CreateServiceRequest {
        request_id: text::new_id().to_vec(),
        service_id: text::new_id().to_vec(),
        spec: Some(spec.clone()),
    };
    let place = format!("service {}", spec.name);
    let created = connection.change(&place, request, Control::create_service);
    Ok(created.await?.id)
}

/// Changes the newest spec of a service, and returns the changed spec. The cluster itself writes to a service while it updates,
/// so a change that lost the race is made again on top.
pub(crate) async fn apply(
    connection: &mut Connection,
    selector: &str,
    change: impl Fn(&mut ServiceSpec) -> Result<(), Refusal>,
) -> Result<ServiceSpec, Refusal> {
    let place = format!("service {selector}");
    let mut tries = 1;
    loop {
        let service: Service = connection.get(selector).await?;
        let mut spec = newest(&service);
        change(&mut spec)?;
        let request = UpdateServiceRequest {
            request_id: text::new_id().to_vec(),
            selector: text::id(&service.id),
            spec: Some(spec.clone()),
            version: service.meta.as_ref().map_or(0, |m| m.version),
        };
        match connection.change(&place, request, Control::update_service).await {
            Err(refusal) if refusal.code() == Code::Conflict && tries < REBASES => tries += 1,
            answer => return answer.map(|_| spec),
        }
    }
}

/// The spec with this number, or the one before the newest.
fn back(service: &Service, to: Option<u64>) -> Result<ServiceSpec, Refusal> {
    let place = format!("service {}", newest(service).name);
    let state = service.update.as_ref().map(|it| it.state());
    if to.is_none() && state == Some(UpdateState::RolledBack) {
        let why = "the service has rolled back by itself already, because its previous spec failed";
        let help = "'bulkhead service history' lists what it can go back to, with --to NUMBER";
        return Err(Refusal::new(Code::BadField, place, why, help));
    }
    let found = match to {
        Some(to) => service.versions.iter().rev().skip(1).find(|it| it.number == to),
        None => before(service),
    };
    found.and_then(|it| it.spec.clone()).ok_or_else(|| {
        let reason = match to {
            Some(number) => format!("the service has no older spec with the number {number}"),
            None => "the service has no older spec".to_owned(),
        };
        let help = "'bulkhead service history' lists those that are kept";
        Refusal::new(Code::NotFound, place, reason, help)
    })
}

/// Specs are kept while tasks point to them, and the one before the newest.
async fn history(app: &mut App<'_>, selector: &str, filters: &Filters) -> Result<(), Refusal> {
    let service: Service = app.connect()?.get(selector).await?;
    let now = text::now_ms();
    let row = |version: &ServiceVersion| {
        let spec = version.spec.clone().unwrap_or_default();
        Row {
            id: version.number.to_string(),
            cells: vec![
                version.number.to_string(),
                text::distance(version.created_at, now),
                spec.image_name.clone(),
            ],
            json: json!({ "number": version.number, "created_at": text::time(version.created_at), "image": spec.image_name, "spec": spec_json(&spec) }),
        }
    };
    let listing = Listing {
        headers: &["NUMBER", "CREATED", "IMAGE"],
        keys: &["number", "image"],
        rows: service.versions.iter().rev().map(row).collect(),
    };
    app.list(listing, filters)
}

/// The spec that a service should have now.
pub(crate) fn newest(service: &Service) -> ServiceSpec {
    object::newest(service).cloned().unwrap_or_default()
}

/// Asks for the tasks of a service, ended ones too; for those of all services if the name is empty.
pub(crate) fn tasks(service: &str) -> ListRequest {
    ListRequest {
        service: service.to_owned(),
        all: true,
        ..ListRequest::of(Kind::Task)
    }
}

/// Lists the tasks of services.
pub(crate) async fn ps(app: &mut App<'_>, services: Vec<String>, filters: &Filters) -> Result<(), Refusal> {
    task::print(app, services.iter().map(|it| tasks(it)), filters).await
}

/// Removes services. Their names are free once their tasks have ended.
pub(crate) async fn rm(app: &mut App<'_>, services: Vec<String>, waiting: Waiting) -> Result<Exit, Refusal> {
    let mut connection = app.connect()?;
    let mut ids = Vec::new();
    for selector in services {
        let place = format!("service {selector}");
        let service: Service = connection.get(&selector).await?;
        let request = removal(Kind::Service, &service.id);
        connection.remove(&place, request).await?;
        ids.push(text::id(&service.id));
        app.print(&format!("{}\n", text::id(&service.id)))?;
    }
    if waiting.detach {
        return Ok(Exit::Done);
    }
    let is_gone = |it: Refusal| it.code() == Code::NotFound;
    let gone = async {
        for id in &ids {
            while !connection.one(Service::ABOUT, id).await.is_err_and(is_gone) {
                tokio::time::sleep(wait::POLL).await;
            }
        }
        Ok(Exit::Done)
    };
    let help = "the cluster goes on: 'bulkhead service ls' shows what is left";
    wait::bounded(waiting.patience, "the removal", help, gone).await
}

/// All services.
pub(crate) async fn all(app: &App<'_>) -> Result<Vec<Listed>, Refusal> {
    app.connect()?.list(ListRequest::of(Kind::Service)).await
}

/// [`newest`] of a service in a list.
pub(crate) fn spec_of(summary: &Listed) -> ServiceSpec {
    summary.of().map(newest).unwrap_or_default()
}

impl Shown for Service {
    const HEADERS: &[&str] = &["ID", "NAME", "REPLICAS", "IMAGE", "UPDATE", "URLS"];
    const KEYS: &[&str] = &["id", "name", "image", "update"];

    fn cells(&self, more: &Listed, app: &App<'_>) -> Vec<String> {
        let spec = newest(self);
        let replicas = match more.done {
            0 => format!("{}/{}", more.running, more.desired),
            done => format!("{}/{}, {done} done", more.running, more.desired),
        };
        let update = match more.next_run {
            0 => update_state(self).into(),
            at => format!("runs {}", text::distance(at, text::now_ms())),
        };
        let id = app.id_cell(&text::id(&self.id));
        vec![
            id,
            spec.name,
            replicas,
            spec.image_name,
            update,
            more.urls.join(" "),
        ]
    }

    fn title(&self, _: &Listed) -> Value {
        newest(self).name.into()
    }

    fn json(&self, more: &Listed) -> Value {
        let meta = self.meta.clone().unwrap_or_default();
        let spec = newest(self);
        let update = self.update.clone().unwrap_or_default();
        json!({
            "id": text::id(&self.id),
            "name": spec.name,
            "image": spec.image_name,
            "running": more.running,
            "desired": more.desired,
            "done": more.done,
            "urls": more.urls,
            "labels": text::labels(&spec.labels),
            "update": update_state(self),
            "update_message": update.message,
            "update_since": text::time(update.since),
            "version": meta.version,
            "spec_version": self.versions.last().map_or(0, |v| v.number),
            "spec": spec_json(&spec),
            "created_at": text::time(meta.created_at),
            "updated_at": text::time(meta.updated_at),
            "updated_by": meta.last_actor,
            "next_run": text::time(more.next_run),
        })
    }
}

fn update_state(service: &Service) -> &'static str {
    match service.update.as_ref().map(|it| it.state()).unwrap_or_default() {
        UpdateState::Unspecified => "-",
        UpdateState::Updating => "updating",
        UpdateState::Paused => "paused",
        UpdateState::Completed => "completed",
        UpdateState::RolledBack => "rolled back",
    }
}
