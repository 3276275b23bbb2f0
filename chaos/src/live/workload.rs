//! The workload of a run: its images, secrets and services, and the clients that use them.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use bulkhead_harness::client::{Control, retry_unavailable};
use bulkhead_harness::{nodes, pack_probe};
use bulkhead_proto::NodeId;
use bulkhead_proto::wire::{
    Constraint, Kind, ListItem, ListRequest, PublishedPort, Resources, Secret, SecretReference, ServiceSpec,
    Task, Upstream,
};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::campaign::StopFlag;
use super::canary::{CanarySecret, secret_name};
use super::cluster::LiveCluster;
use super::record::ChaosRunRecorder;
use super::scenario::{ChaosScenario, ScenarioService, ServiceImageSource};
use super::{load, watch};
use crate::client::{ControlApiClient, IMAGE, create_service_request, remove_request};
use crate::settled::{is_running, tasks_of};

/// The time allowed to create or remove an object, or for all tasks to start.
const SETUP_TIMEOUT: Duration = Duration::from_secs(60);
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The time allowed for one page of a list, even on a busy machine.
const LIST_TIMEOUT: Duration = Duration::from_secs(5);
/// The number of clients that compete to update the same objects with conditional writes. One additional
/// client creates new objects.
const CONTENDERS: u64 = 3;
/// The delay between one client's operations.
const OPERATION_INTERVAL: Duration = Duration::from_millis(20);
const CLIENTS_PER_SERVICE: usize = 2;
/// The request timeout in a run that injects network latency, where one request takes several round trips
/// between nodes.
const LATENCY_TIMEOUT: Duration = Duration::from_secs(5);

/// The kinds and names of the objects that a run created. Only these are removed from an existing cluster.
pub(super) type CreatedObjects = Vec<(Kind, String)>;

/// Stores `bulkhead-probe`, the test web server, as an image in the cluster.
pub(super) async fn store_probe(cluster: &LiveCluster, created: &mut CreatedObjects) -> anyhow::Result<()> {
    pack_probe(&cluster.cli_command, &cluster.probe, IMAGE).await?;
    created.push((Kind::Image, IMAGE.to_owned()));
    Ok(())
}

/// Creates the scenario's services, their secrets, and any images that the cluster does not have yet.
pub(super) async fn deploy(
    cluster: &LiveCluster,
    services: &[ScenarioService],
    canaries: &[CanarySecret],
    objects: &mut CreatedObjects,
) -> anyhow::Result<()> {
    let mut control = cluster.control()?;
    for CanarySecret { request, .. } in canaries {
        objects.push((Kind::Secret, request.name.clone()));
        retry_unavailable(SETUP_TIMEOUT, async || {
            control.create_secret(request.clone()).await
        })
        .await?;
    }
    let first = cluster.nodes.get(cluster.managers()).map(|node| &node.name);
    let all = nodes(&mut control).await?;
    let first = all.iter().find(|node| Some(&node.name) == first);
    let first = first.and_then(|node| NodeId::try_from(&node.id[..]).ok());
    for service in services {
        let request = create_service_request(spec(service, image(cluster, service, objects).await?, first))?;
        let created = retry_unavailable(SETUP_TIMEOUT, async || {
            control.create_service(request.clone()).await
        })
        .await;
        created.with_context(|| format!("could not create service {}", service.name))?;
        objects.push((Kind::Service, service.name.clone()));
    }
    Ok(())
}

/// Stores a service's image if necessary, and returns its name.
async fn image(
    cluster: &LiveCluster,
    service: &ScenarioService,
    created: &mut CreatedObjects,
) -> anyhow::Result<String> {
    let (subcommand, path) = match &service.image {
        ServiceImageSource::Probe => return Ok(IMAGE.to_owned()),
        ServiceImageSource::Stored(name) => return Ok(name.clone()),
        ServiceImageSource::Archive(path) => ("load", path.to_string_lossy()),
        ServiceImageSource::Binary(path) => ("pack", path.to_string_lossy()),
    };
    let tag = format!("bulkhead-chaos:{}", service.name);
    cluster
        .bulkhead(&["image", subcommand, &path, "-t", &tag])
        .await?;
    created.push((Kind::Image, tag.clone()));
    Ok(tag)
}

fn spec(service: &ScenarioService, image_name: String, first_worker: Option<NodeId>) -> ServiceSpec {
    let secret = secret_name(service).map(|name| SecretReference {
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
    // Allow all ports of each upstream.
    let upstreams = service.upstreams.iter().map(|upstream| Upstream {
        service: upstream.clone(),
        ..Upstream::default()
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
        upstreams: upstreams.collect(),
        allow_from: service.allow_from.clone(),
        limit: Some(Resources {
            memory_bytes: 64 << 20,
            ..Resources::default()
        }),
        ..ServiceSpec::default()
    }
}

/// Waits until all tasks of the scenario run.
pub(super) async fn wait_until_running(
    cluster: &LiveCluster,
    scenario: &ChaosScenario,
    stop: &StopFlag,
) -> anyhow::Result<()> {
    let names = scenario.service_names();
    let wanted = scenario.replicas();
    let mut control = cluster.control()?;
    let end = Instant::now() + SETUP_TIMEOUT;
    loop {
        let tasks = tasks_of(&mut control, &names).await.unwrap_or_default();
        let running = tasks.iter().filter(|task| is_running(task)).count();
        if running >= wanted {
            return Ok(());
        }
        stop.check()?;
        if Instant::now() > end {
            let message = |task: &ListItem| Some(task.of::<Task>()?.status.as_ref()?.message.clone());
            let why: BTreeSet<String> = tasks
                .iter()
                .filter_map(message)
                .filter(|message| !message.is_empty())
                .collect();
            let why = if why.is_empty() {
                "the cluster reports no reason".to_owned()
            } else {
                Vec::from_iter(why).join("; ")
            };
            let seconds = SETUP_TIMEOUT.as_secs();
            anyhow::bail!("{running} of {wanted} tasks are running after {seconds} s: {why}");
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Starts the clients that call the control API, send requests to the services and monitor the cluster. They
/// run until the returned set is dropped.
pub(super) fn clients(
    cluster: &LiveCluster,
    scenario: &ChaosScenario,
    record: &Arc<ChaosRunRecorder>,
) -> anyhow::Result<JoinSet<()>> {
    let mut clients = JoinSet::new();
    let has_latency = scenario
        .schedule
        .iter()
        .any(|scheduled| scheduled.fault.adds_latency());
    let min_timeout = if has_latency {
        LATENCY_TIMEOUT
    } else {
        Duration::ZERO
    };
    for number in 0..=CONTENDERS {
        let mut client = ControlApiClient::new(number, scenario.seed, cluster.client()?, &record.history);
        client.min_timeout = min_timeout;
        clients.spawn(async move {
            loop {
                match number {
                    0 => drop(client.write().await),
                    _ => Box::pin(client.contend()).await,
                }
                sleep(OPERATION_INTERVAL).await;
            }
        });
    }
    watch::start(cluster, scenario.service_names(), record, &mut clients)?;
    for (service, port) in scenario
        .services
        .iter()
        .filter_map(|service| Some((service, service.publish?)))
    {
        for _ in 0..CLIENTS_PER_SERVICE {
            clients.spawn(load::send_requests(
                service.clone(),
                port.0,
                min_timeout,
                record.clone(),
            ));
        }
    }
    Ok(clients)
}

/// Returns the names of all secrets in the cluster.
pub(super) async fn secrets(cluster: &LiveCluster) -> anyhow::Result<BTreeSet<String>> {
    let listed = list_all(&mut cluster.control()?, Kind::Secret).await?;
    let secrets = listed.iter().filter_map(ListItem::of::<Secret>);
    Ok(secrets.map(|secret| secret.name.clone()).collect())
}

/// Returns all objects of one kind.
pub(super) async fn list_all(control: &mut Control, kind: Kind) -> anyhow::Result<Vec<ListItem>> {
    let mut request = ListRequest::of(kind);
    let mut all = Vec::new();
    loop {
        let page = timeout(LIST_TIMEOUT, control.list_objects(request.clone()))
            .await??
            .into_inner();
        all.extend(page.objects);
        if page.next.is_empty() {
            return Ok(all);
        }
        request.after = page.next;
    }
}

/// Removes the objects that a fault injection run created in an existing cluster. Services are removed first,
/// because their tasks use the other objects until the tasks stop.
pub(super) async fn remove_created(cluster: &LiveCluster, mut created: CreatedObjects) -> anyhow::Result<()> {
    let mut control = cluster.control()?;
    created.sort_by_key(|(kind, _)| *kind != Kind::Service);
    for (kind, name) in created {
        let request = remove_request(kind, &name)?;
        let end = Instant::now() + SETUP_TIMEOUT;
        while let Err(error) = control.remove_object(request.clone()).await
            && error.code() != tonic::Code::NotFound
        {
            if Instant::now() > end {
                return Err(error).with_context(|| format!("could not remove {name} from the cluster"));
            }
            sleep(POLL_INTERVAL).await;
        }
    }
    Ok(())
}
