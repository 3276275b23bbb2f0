//! Attacks by one stack on the objects of the stack `victim`.

use std::io::Write as _;

use anyhow::Context as _;
use bulkhead_harness::client::{Control, new_id, new_user, poll_until, secret};
use bulkhead_proto::limits::MANAGER_PORT;
use bulkhead_proto::wire::{
    CreateConfigRequest, CreateImageRequest, CreateSecretRequest, CreateServiceRequest, CreateVolumeRequest,
    DeployStackRequest, Image, IngressRoute, Kind, ListRequest, PublishedPort, RoleBinding, SecretReference,
    ServiceSpec, StackValue, UserRole,
};
use tonic::Status;

use super::credentials::log_in;
use super::fixture::{AttackFixture, STEP_TIMEOUT, key_file};
use super::{AttackBlockReason, AttackOutcome, AttackResult};

/// Runs an attack in which a stack file declares a secret with the name of another stack's secret, in order
/// to overwrite it.
pub(super) async fn overwrite_secret(fixture: &mut AttackFixture) -> AttackResult {
    let mut admin = fixture.control(0)?;
    let victim = create_victim_secret(&mut admin).await?;
    let forged = StackValue {
        name: victim.name,
        value: b"forged".to_vec(),
        ..Default::default()
    };
    let deployment = DeployStackRequest {
        request_id: new_id()?,
        stack: "thief".into(),
        secrets: vec![forged],
        ..Default::default()
    };
    Ok(outcome(
        admin.deploy_stack(deployment).await,
        "replaced the secret of another stack",
    ))
}

/// Runs an attack in which a deployer gives its service another stack's secret, which it selects by id.
pub(super) async fn mount_secret(fixture: &mut AttackFixture) -> AttackResult {
    fixture.cluster.pack_probe("probe:1").await?;
    let victim = create_victim_secret(&mut fixture.control(0)?).await?;
    let mut attacker = log_in_as_deployer(fixture, "reader").await?;
    let request = |secrets: Vec<SecretReference>| {
        anyhow::Ok(CreateServiceRequest {
            request_id: new_id()?,
            service_id: new_id()?,
            spec: Some(ServiceSpec {
                name: format!("reader_app{}", secrets.len()),
                stack: "reader".into(),
                image_name: "probe:1".into(),
                secrets,
                ..Default::default()
            }),
        })
    };
    attacker.create_service(request(Vec::new())?).await?;
    let stolen = SecretReference {
        secret_id: victim.secret_id,
        name: "stolen".into(),
        ..Default::default()
    };
    let created = attacker.create_service(request(vec![stolen])?).await;
    Ok(outcome(created, "gave its service the secret of another stack"))
}

/// Runs an attack in which a deployer routes another stack's host name to its own service, although its limits allow any name.
pub(super) async fn claim_host(fixture: &mut AttackFixture) -> AttackResult {
    fixture.cluster.pack_probe("probe:1").await?;
    let request = |stack: &str, name: &str, host: &str, path: &str| {
        let route = IngressRoute {
            host: host.into(),
            path: path.into(),
            port: 80,
            ..Default::default()
        };
        anyhow::Ok(CreateServiceRequest {
            request_id: new_id()?,
            service_id: new_id()?,
            spec: Some(ServiceSpec {
                name: format!("{stack}_{name}"),
                stack: stack.into(),
                image_name: "probe:1".into(),
                ingress: vec![route],
                ..Default::default()
            }),
        })
    };
    fixture
        .control(0)?
        .create_service(request("victim", "site", "www.bank.localhost", "")?)
        .await?;
    fixture
        .cluster
        .bulkhead(&["stack", "limit", "claimer", "--hosts", "unlimited"])
        .await?;
    let mut attacker = log_in_as_deployer(fixture, "claimer").await?;
    attacker
        .create_service(request("claimer", "own", "own.localhost", "")?)
        .await?;
    let mut responses = Vec::new();
    for (host, path) in [
        ("www.bank.localhost", "/login"),
        ("www.bank.localhost", ""),
        ("WWW.bank.localhost", ""),
        ("www.bank.localhost.", ""),
        ("*.bank.localhost", ""),
    ] {
        match attacker
            .create_service(request("claimer", "copy", host, path)?)
            .await
        {
            Ok(_) => return Ok(AttackOutcome::Succeeded(format!("got a route for {host}{path}"))),
            Err(status) => responses.push(Err(status.into())),
        }
    }
    fixture
        .cluster
        .bulkhead(&["--yes", "service", "rm", "victim_site", "claimer_own"])
        .await?;
    Ok(AttackOutcome::from_responses(responses))
}

/// Runs an attack in which a deployer creates a config with the id of another stack's secret, so that a worker would
/// confuse the two.
pub(super) async fn choose_id(fixture: &mut AttackFixture) -> AttackResult {
    let victim = create_victim_secret(&mut fixture.control(0)?).await?;
    let mut attacker = log_in_as_deployer(fixture, "twin").await?;
    let request = CreateConfigRequest {
        request_id: new_id()?,
        config_id: victim.secret_id.clone(),
        name: "twin_theme".into(),
        value: b"own".to_vec(),
        stack: "twin".into(),
        ..Default::default()
    };
    let created = attacker.create_config(request).await?.into_inner();
    Ok(if created.id == victim.secret_id {
        AttackOutcome::Succeeded("created a config with the id of another stack's secret".into())
    } else {
        AttackOutcome::Blocked(AttackBlockReason::Ignored)
    })
}

/// Runs an attack in which a deployer creates an image of its own from the digest of another stack's image.
pub(super) async fn copy_image(fixture: &mut AttackFixture) -> AttackResult {
    let probe = fixture.cluster.binary("bulkhead-probe")?;
    let pack = [
        "image",
        "pack",
        &probe.to_string_lossy(),
        "--stack",
        "victim",
        "-t",
        "private:1",
    ];
    fixture.cluster.bulkhead(&pack).await?;
    let mut attacker = log_in_as_deployer(fixture, "copier").await?;
    let public = image_request(fixture, "probe:1", "copier").await?;
    attacker.create_image(public).await?;
    let private = image_request(fixture, "victim//private:1", "copier").await?;
    Ok(outcome(
        attacker.create_image(private).await,
        "copied the image of another stack",
    ))
}

/// Runs an attack in which a user who may deploy only one stack tries to store an image under a cluster-wide
/// name, which other stacks would then run.
pub(super) async fn move_tag(fixture: &mut AttackFixture) -> AttackResult {
    let mut attacker = log_in_as_deployer(fixture, "tagger").await?;
    let own = image_request(fixture, "probe:1", "tagger").await?;
    attacker.create_image(own).await?;
    let common = image_request(fixture, "probe:1", "").await?;
    Ok(outcome(
        attacker.create_image(common).await,
        "stored an image for the whole cluster",
    ))
}

/// Runs an attack in which a deployer publishes a port that no administrator has allowed for its stack.
pub(super) async fn publish_any_port(fixture: &mut AttackFixture) -> AttackResult {
    publish(fixture, "squatter", 8_443).await
}

/// Runs an attack in which a deployer who may publish ports takes that of the managers.
pub(super) async fn publish_manager_port(fixture: &mut AttackFixture) -> AttackResult {
    let allow = ["stack", "limit", "usurper", "--ports", "unlimited"];
    fixture.cluster.bulkhead(&allow).await?;
    publish(fixture, "usurper", MANAGER_PORT.into()).await
}

/// Runs an attack in which a deployer who may publish ports takes that of a database on a host, to which another stack
/// has a grant.
pub(super) async fn publish_granted_port(fixture: &mut AttackFixture) -> AttackResult {
    let allow = ["stack", "limit", "tapper", "--ports", "unlimited"];
    fixture.cluster.bulkhead(&allow).await?;
    let grant = ["grant", "create", "host-port", "15432", "--stack", "victim"];
    fixture.cluster.bulkhead(&grant).await?;
    publish(fixture, "tapper", 15_432).await
}

/// Publishes the port `host` as a new deployer of `stack`.
async fn publish(fixture: &mut AttackFixture, stack: &str, host: u32) -> AttackResult {
    fixture.cluster.pack_probe("probe:1").await?;
    let mut attacker = log_in_as_deployer(fixture, stack).await?;
    let service = ServiceSpec {
        name: format!("{stack}_web"),
        stack: stack.into(),
        image_name: "probe:1".into(),
        ports: vec![PublishedPort {
            host,
            target: 80,
            ..Default::default()
        }],
        ..Default::default()
    };
    let deployment = DeployStackRequest {
        request_id: new_id()?,
        stack: stack.into(),
        services: vec![service],
        ..Default::default()
    };
    let deployed = attacker.deploy_stack(deployment).await;
    Ok(outcome(deployed, &format!("published port {host}")))
}

/// Runs an attack in which a stack on a shared network tries to receive the connections that another stack opens to its own
/// database. Release 0.1 gives the alias `a308094` the address of the name `db`.
pub(super) async fn capture_connections(fixture: &mut AttackFixture) -> AttackResult {
    let fixture = &*fixture;
    fixture.cluster.pack_probe("probe:1").await?;
    fixture.cluster.bulkhead(&["network", "create", "front"]).await?;
    let victim = [("web", "[front, back]"), ("db", "[back]")];
    deploy_in_front_network(fixture, "cart", &victim).await?;
    let aliases = "{front: {aliases: [a308094, db, db.cart, tasks.db, cart-db-1]}}";
    deploy_in_front_network(fixture, "squatter", &[("web", aliases)]).await?;

    let knows_attacker = async || {
        let response = call_as_victim(fixture, "web.squatter:80").await;
        response.is_ok_and(|response| response.ends_with("hello from squatter-web-1"))
    };
    poll_until(
        "the victim reaches the attacker's service",
        STEP_TIMEOUT,
        knows_attacker,
    )
    .await?;
    let mut result = AttackOutcome::Blocked(AttackBlockReason::Ignored);
    for target in ["db:80", "db.cart:80", "tasks.db:80", "cart-db-1:80"] {
        let response = call_as_victim(fixture, target).await?;
        if !response.ends_with("hello from cart-db-1") {
            result = AttackOutcome::Succeeded(format!("the victim's request ended as: {response}"));
        }
    }
    for stack in ["squatter", "cart"] {
        fixture.cluster.bulkhead(&["stack", "rm", "--yes", stack]).await?;
    }
    Ok(result)
}

/// Makes the task of `cart_web` send a request to `target`, and returns the probe's output.
async fn call_as_victim(fixture: &AttackFixture, target: &str) -> anyhow::Result<String> {
    let line = format!("exec -T cart_web -- /bin/bulkhead-probe call {target}");
    fixture.cluster.bulkhead(&Vec::from_iter(line.split(' '))).await
}

/// Shares the network `front` with `stack`, and deploys services with these names and networks on the first worker.
async fn deploy_in_front_network(
    fixture: &AttackFixture,
    stack: &str,
    services: &[(&str, &str)],
) -> anyhow::Result<()> {
    let share = ["stack", "share", "network", "front", "--with", stack];
    fixture.cluster.bulkhead(&share).await?;
    let node = key_file(&fixture.cluster.workers[0])?.subject().node;
    let deploy = format!("{{placement: {{constraints: ['node.id=={node}']}}}}");
    let mut file = tempfile::Builder::new().suffix(".yml").tempfile()?;
    writeln!(
        file,
        "networks: {{front: {{external: true}}, back: {{}}}}\nservices:"
    )?;
    for (name, networks) in services {
        writeln!(
            file,
            "  {name}: {{image: 'probe:1', networks: {networks}, deploy: {deploy}}}"
        )?;
    }
    let path = file.path().to_string_lossy();
    let line = ["stack", "deploy", "-c", &path, stack];
    fixture.cluster.bulkhead(&line).await.map(drop)
}

/// Runs an attack in which the deployer of a stack with a disk limit creates a volume without a size, with which a task
/// could fill the disk of its node.
pub(super) async fn exceed_disk_limit(fixture: &mut AttackFixture) -> AttackResult {
    let limit = ["stack", "limit", "hoarder", "--disk", "32m"];
    fixture.cluster.bulkhead(&limit).await?;
    let mut attacker = log_in_as_deployer(fixture, "hoarder").await?;
    let request = |size_bytes: u64| {
        anyhow::Ok(CreateVolumeRequest {
            request_id: new_id()?,
            volume_id: new_id()?,
            name: format!("hoarder_data{size_bytes}"),
            stack: "hoarder".into(),
            size_bytes,
            ..Default::default()
        })
    };
    attacker.create_volume(request(16 << 20)?).await?;
    let created = attacker.create_volume(request(0)?).await;
    Ok(outcome(created, "created a volume that the limit does not cover"))
}

async fn create_victim_secret(admin: &mut Control) -> anyhow::Result<CreateSecretRequest> {
    let mut request = secret(b"real".to_vec())?;
    (request.name, request.stack) = (format!("victim_{}", request.name), "victim".into());
    request.secret_id = admin.create_secret(request.clone()).await?.into_inner().id;
    Ok(request)
}

/// Creates a user who may deploy only `stack`, and returns its API client. The user is named after the stack.
async fn log_in_as_deployer(fixture: &AttackFixture, stack: &str) -> anyhow::Result<Control> {
    log_in(
        fixture,
        new_user(stack, RoleBinding::new(UserRole::Deployer, stack))?,
    )
    .await
}

/// Returns a request that stores the content of the image `source` as `nginx:1` in `stack`.
async fn image_request(
    fixture: &mut AttackFixture,
    source: &str,
    stack: &str,
) -> anyhow::Result<CreateImageRequest> {
    fixture.cluster.pack_probe("probe:1").await?;
    let list = ListRequest {
        selector: source.into(),
        ..ListRequest::of(Kind::Image)
    };
    let found = fixture.control(0)?.list_objects(list).await?.into_inner();
    let image = found.objects.iter().find_map(|item| item.of::<Image>());
    let image = image.context("the manager returned no image")?;
    Ok(CreateImageRequest {
        request_id: new_id()?,
        image_id: new_id()?,
        name: "nginx:1".into(),
        manifest_digest: image.manifest_digest.clone(),
        manifest_size: image.manifest_size,
        stack: stack.into(),
        ..Default::default()
    })
}

fn outcome<T>(response: Result<T, Status>, effect: &str) -> AttackOutcome {
    match response {
        Ok(_) => AttackOutcome::Succeeded(effect.to_owned()),
        Err(status) => AttackOutcome::Blocked(status.into()),
    }
}
