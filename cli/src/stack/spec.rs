//! From the services of a stack file to their specs in the cluster: this adds what depends on the stack's name, on its networks and volumes, and on the
//! other services. Where the cluster deviates from the file, it adds a note.

use bulkhead_proto::selector;
use bulkhead_proto::wire::{DependencyState, RestartCondition, ServiceSpec, TmpfsMount};

use super::model::{Application, Resource, Resources, Service};
use crate::mount::SLOT;

/// The services of a stack, and what to know about them.
#[derive(Debug, Default)]
pub(super) struct Specs {
    pub(super) services: Vec<ServiceSpec>,
    /// What is not as the file has it.
    pub(super) notes: Vec<String>,
    /// What cannot be deployed.
    pub(super) mistakes: Vec<String>,
}

/// The name in the cluster of what the file calls so.
pub(super) fn named(stack: &str, name: &str, resources: &Resources) -> String {
    match resources.get(name).map(|it| &*it.name) {
        None | Some("") => of_stack(stack, name),
        Some(name) => name.to_owned(),
    }
}

/// The name of what is a stack's own; of no stack it is as it is.
fn of_stack(stack: &str, name: &str) -> String {
    match stack {
        "" => name.to_owned(),
        stack => format!("{stack}_{name}"),
    }
}

/// The specs of a stack of this name. Files are given to them afterwards.
pub(super) fn specs(stack: &str, application: &Application) -> Specs {
    let mut all = Specs::default();
    for service in &application.services {
        let (mut notes, mut mistakes) = (service.notes.clone(), service.mistakes.clone());
        let spec = spec(stack, application, service, &mut notes);
        if let Err(error) = selector::member_name(&spec.name) {
            mistakes.push(format!("{error} of a service; {}", error.hint()));
        }
        let of_service = |what: String| format!("{}: {what}", service.name);
        all.notes.extend(notes.into_iter().map(of_service));
        all.mistakes.extend(mistakes.into_iter().map(of_service));
        all.services.push(spec);
    }
    all
}

fn spec(stack: &str, application: &Application, service: &Service, notes: &mut Vec<String>) -> ServiceSpec {
    let mut spec = service.spec.clone();
    spec.name = of_stack(stack, &service.name);
    spec.stack = stack.to_owned();
    for dependency in &mut spec.depends_on {
        dependency.service = of_stack(stack, &dependency.service);
    }
    networks(stack, application, service, &mut spec);
    if spec.host_network && !spec.ports.is_empty() {
        let note =
            "it is in the network of its host, and has every port that it opens there: 'ports' has no effect";
        notes.push(note.to_owned());
        spec.ports.clear();
    }
    volumes(stack, application, &mut spec, notes);
    spec.configs.retain(|it| application.keeps_config(&it.name));
    for config in &mut spec.configs {
        config.name = named(stack, &config.name, &application.configs);
    }
    for secret in &mut spec.secrets {
        secret.source = named(stack, &secret.source, &application.secrets);
    }
    let said = |name: &str, field: &str| service.shown.get(name).and_then(|it| it.get(field)).is_some();
    if !said("restart", "condition") && (is_job(service) || is_awaited(application, service)) {
        spec.restart.get_or_insert_default().condition = RestartCondition::OnFailure.into();
    }
    spec
}

/// Whether its tasks are to end.
fn is_job(service: &Service) -> bool {
    let mode = service.shown.get("mode").and_then(|it| it.as_str());
    service.spec.schedule.is_some() || mode.is_some_and(|it| it.ends_with("-job"))
}

/// Whether others wait for its end.
fn is_awaited(application: &Application, service: &Service) -> bool {
    let mut dependencies = application.services.iter().flat_map(|it| &it.spec.depends_on);
    dependencies.any(|it| it.service == service.name && it.state() == DependencyState::Completed)
}

/// A network that nobody else is in needs none. Docker has one that is called host on each host.
fn networks(stack: &str, application: &Application, service: &Service, spec: &mut ServiceSpec) {
    let known = |name: &str| application.networks.get(name);
    let mut joined = spec.networks.iter().filter_map(|it| known(&it.name));
    spec.host_network |= joined.any(Resource::is_of_host);
    if spec.host_network {
        return spec.networks.clear();
    }
    let others = application.services.iter().filter(|it| it.name != service.name);
    let others: Vec<_> = others.flat_map(|it| &it.spec.networks).collect();
    spec.networks.retain(|it| {
        known(&it.name).is_some_and(|it| it.external) || others.iter().any(|other| other.name == it.name)
    });
    for network in &mut spec.networks {
        network.name = named(stack, &network.name, &application.networks);
    }
}

/// Names the volumes. Of one that is to be in memory each task has its own.
fn volumes(stack: &str, application: &Application, spec: &mut ServiceSpec, notes: &mut Vec<String>) {
    let is_shared = spec.global || spec.replicas > 1;
    for mut volume in std::mem::take(&mut spec.volumes) {
        let known = application.volumes.get(&volume.source);
        if let Some(memory) = known.filter(|it| it.option("type") == "tmpfs") {
            let mut said = memory.option("o").split(',');
            let size = said.find_map(|it| crate::quantity::size(it.strip_prefix("size=")?).ok());
            spec.tmpfs.push(TmpfsMount {
                path: volume.path,
                size_bytes: size.unwrap_or(0),
            });
            continue;
        }
        if !volume.source.is_empty() {
            volume.source = named(stack, &volume.source, &application.volumes);
            let name = &volume.source;
            if is_shared && !name.contains(SLOT) {
                notes.push(format!(
                    "its replicas share the volume {name}, and run on the node that has it; for one each, write name: {name}-{SLOT} at the volume"
                ));
            }
        }
        spec.volumes.push(volume);
    }
}
