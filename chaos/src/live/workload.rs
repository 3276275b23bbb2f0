//! What a run puts into the cluster: images, secrets and services, and the clients that use them meanwhile.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use bulkhead_lab::client::patiently;
use bulkhead_lab::{nodes, pack_probe};
use bulkhead_proto::NodeId;
use bulkhead_proto::wire::{
    Call, Constraint, Kind, ListRequest, Listed, PublishedPort, Resources, Secret, SecretReference,
    ServiceSpec, Task,
};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::campaign::Stop;
use super::canary::{Canary, secret_of};
use super::cluster::Cluster;
use super::record::Record;
use super::scenario::{Image, Scenario, Service};
use super::{load, watch};
use crate::client::{Client, IMAGE, creation, removal};
use crate::settled::{runs, tasks_of};

/// An object is made or removed, and all tasks run, within this time.
const PREPARES: Duration = Duration::from_secs(60);
/// Between two looks at what is waited for.
pub(super) const PAUSE: Duration = Duration::from_millis(100);
/// A manager answers with a page of a list within this time, also on a busy machine.
const LISTS: Duration = Duration::from_secs(5);
/// One client makes objects, and so many change some that others change, too.
const CONTENDERS: u64 = 3;
/// Of each of them, between two operations.
const BETWEEN: Duration = Duration::from_millis(20);
/// Clients of each service.
const ASKERS: usize = 2;

/// What a run made in a cluster, by kinds and names; a cluster that stays gets rid of these and of nothing else.
pub(super) type Made = Vec<(Kind, String)>;

/// Stores the probe as an image.
pub(super) async fn store_probe(cluster: &Cluster, made: &mut Made) -> anyhow::Result<()> {
    pack_probe(&cluster.words, &cluster.probe, IMAGE).await?;
    made.push((Kind::Image, IMAGE.to_owned()));
    Ok(())
}

/// Stores the secrets and the other images of these services, and creates them.
pub(super) async fn deploy(
    cluster: &Cluster,
    services: &[Service],
    canaries: &[Canary],
    made: &mut Made,
) -> anyhow::Result<()> {
    let mut control = cluster.control()?;
    for Canary { request, .. } in canaries {
        made.push((Kind::Secret, request.name.clone()));
        patiently(PREPARES, async || control.create_secret(request.clone()).await).await?;
    }
    let first = cluster.nodes.get(cluster.managers()).map(|it| &it.name);
    let all = nodes(&mut control).await?;
    let first = all.iter().find(|node| Some(&node.name) == first);
    let first = first.and_then(|node| NodeId::try_from(&node.id[..]).ok());
    for service in services {
        let request = creation(spec(service, image(cluster, service, made).await?, first))?;
        let created = patiently(PREPARES, async || control.create_service(request.clone()).await).await;
        created.with_context(|| format!("service {} cannot be made", service.name))?;
        made.push((Kind::Service, service.name.clone()));
    }
    Ok(())
}

/// The name of a service's image, once it is stored.
async fn image(cluster: &Cluster, service: &Service, made: &mut Made) -> anyhow::Result<String> {
    let (verb, path) = match &service.image {
        Image::Probe => return Ok(IMAGE.to_owned()),
        Image::Stored(name) => return Ok(name.clone()),
        Image::Archive(path) => ("load", path.to_string_lossy()),
        Image::Program(path) => ("pack", path.to_string_lossy()),
    };
    let tag = format!("bulkhead-chaos:{}", service.name);
    cluster.bulkhead(&["image", verb, &path, "-t", &tag]).await?;
    made.push((Kind::Image, tag.clone()));
    Ok(tag)
}

fn spec(service: &Service, image_name: String, first_worker: Option<NodeId>) -> ServiceSpec {
    let secret = secret_of(service).map(|name| SecretReference {
        name,
        ..SecretReference::default()
    });
    let constraint = first_worker.filter(|_| service.pinned).map(|id| Constraint {
        key: "node.id".to_owned(),
        equal: true,
        value: id.to_string(),
        ..Constraint::default()
    });
    let port = service.publish.map(|host| PublishedPort {
        host: host.0.into(),
        target: service.port.0.into(),
        ..PublishedPort::default()
    });
    // On any of its ports.
    let calls = service.calls.iter().map(|called| Call {
        service: called.clone(),
        ..Call::default()
    });
    ServiceSpec {
        name: service.name.clone(),
        replicas: service.replicas,
        image_name,
        environment: service.environment.clone(),
        command: service.command.clone(),
        secrets: secret.into_iter().collect(),
        constraints: constraint.into_iter().collect(),
        ports: port.into_iter().collect(),
        calls: calls.collect(),
        callers: service.allow_from.clone(),
        limit: Some(Resources {
            memory_bytes: 64 << 20,
            ..Resources::default()
        }),
        ..ServiceSpec::default()
    }
}

/// Waits until all tasks of the scenario run.
pub(super) async fn until_running(cluster: &Cluster, scenario: &Scenario, stop: &Stop) -> anyhow::Result<()> {
    let names = scenario.service_names();
    let wanted = scenario.replicas();
    let mut control = cluster.control()?;
    let end = Instant::now() + PREPARES;
    loop {
        let tasks = tasks_of(&mut control, &names).await.unwrap_or_default();
        let running = tasks.iter().filter(|it| runs(it)).count();
        if running >= wanted {
            return Ok(());
        }
        stop.check()?;
        if Instant::now() > end {
            let message = |it: &Listed| Some(it.of::<Task>()?.status.as_ref()?.message.clone());
            let why: BTreeSet<String> = tasks
                .iter()
                .filter_map(message)
                .filter(|it| !it.is_empty())
                .collect();
            let why = match why.is_empty() {
                true => "the cluster does not say why".to_owned(),
                false => Vec::from_iter(why).join("; "),
            };
            let seconds = PREPARES.as_secs();
            anyhow::bail!("{running} of {wanted} tasks run after {seconds} s: {why}");
        }
        sleep(PAUSE).await;
    }
}

/// Starts the clients of the cluster and of its services, and those that watch it. They run until the set is dropped.
pub(super) fn clients(
    cluster: &Cluster,
    scenario: &Scenario,
    record: &Arc<Record>,
) -> anyhow::Result<JoinSet<()>> {
    let mut clients = JoinSet::new();
    for number in 0..=CONTENDERS {
        let mut client = Client::new(number, scenario.seed, cluster.client()?, &record.history);
        clients.spawn(async move {
            loop {
                match number {
                    0 => drop(client.write().await),
                    _ => Box::pin(client.contend()).await,
                }
                sleep(BETWEEN).await;
            }
        });
    }
    for at in 0..cluster.managers() {
        clients.spawn(watch::manager(at, cluster.client()?, record.clone()));
    }
    let names = scenario.service_names();
    clients.spawn(watch::tasks(cluster.client()?, names, record.clone()));
    for (service, port) in scenario.services.iter().filter_map(|it| Some((it, it.publish?))) {
        for _ in 0..ASKERS {
            clients.spawn(load::ask(service.clone(), port.0, record.clone()));
        }
    }
    Ok(clients)
}

/// The names of all secrets in the cluster.
pub(super) async fn secrets(cluster: &Cluster) -> anyhow::Result<BTreeSet<String>> {
    let mut control = cluster.control()?;
    let mut request = ListRequest::of(Kind::Secret);
    let mut secrets = BTreeSet::new();
    loop {
        let page = timeout(LISTS, control.list_objects(request.clone()))
            .await??
            .into_inner();
        let found = page.objects.iter().filter_map(Listed::of::<Secret>);
        secrets.extend(found.map(|it| it.name.clone()));
        if page.next.is_empty() {
            return Ok(secrets);
        }
        request.after = page.next;
    }
}

/// Takes what this run made out of a cluster that stays: services first, whose tasks use the rest until they ended.
pub(super) async fn tidy(cluster: &Cluster, mut made: Made) -> anyhow::Result<()> {
    let mut control = cluster.control()?;
    made.sort_by_key(|(kind, _)| *kind != Kind::Service);
    for (kind, name) in made {
        let request = removal(kind, &name)?;
        let end = Instant::now() + PREPARES;
        while let Err(error) = control.remove_object(request.clone()).await
            && error.code() != tonic::Code::NotFound
        {
            if Instant::now() > end {
                return Err(error).with_context(|| format!("{name} is left in the cluster"));
            }
            sleep(PAUSE).await;
        }
    }
    Ok(())
}
