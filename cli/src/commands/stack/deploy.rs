//! `stack plan` and `stack deploy`: print the plan and the deployment that the client library returns.

use bulkhead_client::stack::{
    Deployment, ImageAction, LoadedStack, LocalVolume, ObjectAction, ObjectChange, Placement, Plan, PlanMode,
    PlanOptions, PlannedImage, ServiceAction, ServiceChange,
};
use bulkhead_client::volume::anonymous;
use bulkhead_client::{Client, backup};
use bulkhead_proto::mount::size_argument;
use bulkhead_proto::text::printable;
use bulkhead_proto::wire::IngressRoute;

use super::DeployOptions;
use crate::app::CliInvocation;
use crate::commands::image;
use crate::commands::service::{self, WaitOptions};
use crate::error::{CliError, Exit};
use crate::output::{lines, text};
use crate::view::{differences, ports};

pub(super) async fn plan(app: &mut CliInvocation<'_>, wanted: &DeployOptions) -> Result<Exit, CliError> {
    let (_, plan) = make_plan(app, wanted, PlanMode::Exact).await?;
    app.show(|| format_plan(&plan), || &plan)?;
    warn_about_anonymous_volumes(app, &plan.services);
    if !plan.is_placeable {
        app.info("a service that no node can run would still be deployed, and stay pending");
        return Ok(Exit::Unplaceable);
    }
    if !plan.has_changes {
        app.info("nothing would change");
        return Ok(Exit::Done);
    }
    if plan
        .images
        .iter()
        .any(|image| matches!(image.action, ImageAction::Build { .. }))
    {
        app.info("a service also has its tasks replaced if its build produces a new image");
    }
    if let Some(id) = &plan.id {
        app.info(&format!(
            "'bulkhead stack deploy --if-index {id}' applies exactly this plan"
        ));
    }
    Ok(Exit::Changes)
}

pub(super) async fn deploy(
    app: &mut CliInvocation<'_>,
    wanted: &DeployOptions,
    waiting: WaitOptions,
) -> Result<Exit, CliError> {
    let (mut client, plan) = make_plan(app, wanted, PlanMode::Latest).await?;
    let deployment = Box::pin(client.deploy(plan, app)).await?;
    let why_kept = "no longer in the file, but kept; --prune removes it";
    Box::pin(follow(app, &mut client, &deployment, why_kept, waiting)).await
}

/// Prints a committed deployment, and waits for its result. `why_kept` describes a service that it leaves alone.
pub(super) async fn follow(
    app: &mut CliInvocation<'_>,
    client: &mut Client,
    deployment: &Deployment,
    why_kept: &str,
    waiting: WaitOptions,
) -> Result<Exit, CliError> {
    // Print the result first, so that a user who interrupts the wait still has it.
    app.show(|| format_deployment(deployment), || deployment)?;
    for change in &deployment.services {
        if change.action == ServiceAction::Keep {
            app.info(&format!("  {}: {why_kept}", change.name));
        }
        let specs = change.before.as_ref().zip(change.after.as_ref());
        if let Some(message) = specs.and_then(|(old, new)| image::describe_digest_change(old, new)) {
            app.info(&message);
        }
    }
    warn_about_anonymous_volumes(app, &deployment.services);
    let names = [deployment.service_names.clone(), deployment.pruned_names()].concat();
    let converged = client.wait(deployment, waiting.patience.limit(), app);
    Box::pin(service::unless_detached(&names, waiting, converged)).await
}

/// Reads and plans the stack. `--if-index` overrides `mode`.
async fn make_plan(
    app: &mut CliInvocation<'_>,
    wanted: &DeployOptions,
    mode: PlanMode,
) -> Result<(Client, Plan), CliError> {
    let stack = LoadedStack::read(&wanted.load_options(app));
    let mut client = app
        .client()
        .map_err(|error| stack.check_without_cluster(error, app))?;
    let options = PlanOptions {
        prune: wanted.prune,
        pull: wanted.pull.policy(),
        mode: wanted.if_index.clone().map_or(mode, PlanMode::Reviewed),
    };
    let plan = Box::pin(client.plan(stack, options, app)).await?;
    Ok((client, plan))
}

/// Says where the data of anonymous volumes is kept. Those of a service from release 0.1 have no name until its tasks are replaced.
fn warn_about_anonymous_volumes(app: &mut CliInvocation<'_>, changes: &[ServiceChange]) {
    for change in changes {
        for note in change.after.iter().flat_map(anonymous::notes) {
            app.info(&note);
        }
        for path in &change.anonymous_volumes {
            app.print_stderr(&format!(
                "{}: {path} is an anonymous volume, which cannot be moved or restored; the next deployment that replaces its \
                 tasks names it",
                change.name
            ));
        }
    }
}

fn format_plan(plan: &Plan) -> String {
    let mut all = Vec::from_iter(plan.files.iter().map(|path| format!("reads the file {path}")));
    all.extend(
        plan.directories
            .iter()
            .map(|path| format!("reads the directory {path}")),
    );
    if !plan.variables.is_empty() {
        all.push(format!(
            "reads the environment variables {}",
            plan.variables.join(", ")
        ));
    }
    all.extend(plan.volumes.iter().map(format_volume));
    all.extend(plan.images.iter().flat_map(format_image));
    all.extend(format_objects(&plan.objects, &plan.volumes));
    for change in &plan.services {
        all.push(format_service(change));
        let signed = match (change.signs_image, change.signs_definition) {
            (true, true) => Some("its image and its definition"),
            (true, false) => Some("its image"),
            (false, true) => Some("its definition"),
            (false, false) => None,
        };
        let details = change.differences.iter().chain(&change.new_access).cloned();
        let details = details
            .chain(change.after.iter().flat_map(ports::assigned))
            .chain(signed.map(|what| format!("{what} would be signed, which needs a signing key")))
            .chain(change.placement.iter().flat_map(Placement::describe));
        all.extend(details.map(|detail| format!("    {detail}")));
    }
    let changed = Vec::from_iter(
        plan.services
            .iter()
            .filter_map(|change| change.after.as_ref())
            .filter(|spec| spec.backup.is_none()),
    );
    lines(&all) + &differences::of_stack(&changed)
}

fn format_deployment(deployment: &Deployment) -> String {
    let mut all = Vec::from_iter(deployment.volumes.iter().map(format_volume));
    all.extend(format_objects(&deployment.objects, &deployment.volumes));
    let changed = deployment
        .services
        .iter()
        .filter(|change| change.action != ServiceAction::Keep);
    for change in changed {
        all.push(format_service(change));
        all.extend(
            change
                .after
                .iter()
                .flat_map(|spec| ports::assigned(spec).chain(ports::routes(spec)))
                .map(|line| format!("    {line}")),
        );
        if let Some((old, new)) = change.before.as_ref().zip(change.after.as_ref()) {
            let kept = Vec::from_iter(new.ingress.iter().map(IngressRoute::url));
            let removed = old
                .ingress
                .iter()
                .map(IngressRoute::url)
                .filter(|url| !kept.contains(url));
            all.extend(removed.map(|url| format!("    {url} is no longer routed to it")));
        }
    }
    lines(&all)
}

fn format_volume(volume: &LocalVolume) -> String {
    let (name, path) = (&volume.name, &volume.path);
    match &volume.node {
        Some(node) if volume.follows_edits => format!(
            "  volume {name}: keeps the data of {path} on {}; local edits are applied to it when a task starts",
            text::or(node, "a node that has left the cluster")
        ),
        None if volume.follows_edits => format!(
            "+ volume {name}: keeps the data of {path} on the node that runs its tasks; it starts as a copy of the \
             local directory, and later deployments apply local edits to it"
        ),
        Some(node) => format!(
            "  volume {name}: keeps the data of {path} on {}; the local directory is neither read nor updated",
            text::or(node, "a node that has left the cluster")
        ),
        None if volume.has_content => format!(
            "+ volume {name}: keeps the data of {path} on the node that runs its tasks; it starts as a copy of the \
             local directory, which is not updated"
        ),
        None => format!(
            "+ volume {name}: keeps the data of {path} on the node that runs its tasks, not in the local directory"
        ),
    }
}

fn format_image(image: &PlannedImage) -> Vec<String> {
    let name = &image.name;
    match (&image.action, &image.digest) {
        (ImageAction::Keep, _) => Vec::new(),
        (ImageAction::Pull, Some(digest)) => vec![format!("+ image {name}: pulled as {digest}")],
        (ImageAction::Pull, None) => vec![format!(
            "+ image {name}: must be pulled or loaded; its digest is unknown"
        )],
        (ImageAction::Update, _) => vec![format!("~ image {name}: pulled again, because its tag has moved")],
        (ImageAction::Upload { service }, _) => vec![format!("+ image {name}: the local files of {service}")],
        (ImageAction::Build { context, secrets }, _) => {
            let mut all = vec![format!("* image {name}: built on this machine from {context}")];
            all.extend(
                secrets
                    .iter()
                    .map(|secret| format!("    the build may read the secret {secret}")),
            );
            all
        }
    }
}

/// Formats the changes to objects other than services. Skips the volumes in `described`.
fn format_objects(changes: &[ObjectChange], described: &[LocalVolume]) -> Vec<String> {
    let mut all = Vec::new();
    for change in changes {
        if change.kind == "volume" && described.iter().any(|volume| volume.name == change.name) {
            continue;
        }
        let subject = format!("{} {}", change.kind, printable(&change.name));
        let size = change
            .size_bytes
            .map(|bytes| format!("a size of {}", size_argument(bytes)));
        let copies = change
            .replicas
            .map(|count| if count > 1 { "two copies" } else { "only one copy" });
        let storage = Vec::from_iter(size.as_deref().into_iter().chain(copies)).join(" and ");
        all.push(match change.action {
            ObjectAction::Create if !storage.is_empty() => format!("+ {subject}: has {storage}"),
            ObjectAction::Update if !storage.is_empty() => format!("~ {subject}: gets {storage}"),
            ObjectAction::Create => format!("+ {subject}"),
            ObjectAction::Replace if change.kind == "image" => {
                format!("~ {subject}: the name moves to a new image")
            }
            ObjectAction::Replace => format!("~ {subject}: has a new value"),
            ObjectAction::Update => format!("~ {subject}: changed, its value stays"),
            ObjectAction::Remove => format!("- {subject}: removed once no task and no rollback needs it"),
        });
        if change.action == ObjectAction::Update && change.replicas.is_some() {
            all.push("    the tasks that use it restart".to_owned());
        }
        let mut restarted = change.restarted_services.clone();
        match change.hidden_services {
            0 => {}
            1 => restarted.push("1 service of other stacks".to_owned()),
            count => restarted.push(format!("{count} services of other stacks")),
        }
        if !restarted.is_empty() {
            all.push(format!("    also replaces the tasks of {}", restarted.join(", ")));
        }
    }
    all
}

fn format_service(change: &ServiceChange) -> String {
    let name = &change.name;
    let spec = change.after.as_ref().or(change.before.as_ref());
    if let Some(job) = spec.and_then(|spec| spec.backup.as_ref()).map(backup::describe) {
        return match change.action {
            ServiceAction::Create => format!("+ {name}: {job}"),
            ServiceAction::Replace | ServiceAction::Update => format!("~ {name}: {job}"),
            ServiceAction::Keep => format!("  {name}: no longer in the file, but still {job}"),
            ServiceAction::Remove => format!("- {name}: no longer {job}"),
        };
    }
    match change.action {
        ServiceAction::Create => match change.replicas {
            Some(replicas) => format!("+ {name}: {replicas} × {}", change.image),
            None => format!("+ {name}: on every node {}", change.image),
        },
        ServiceAction::Replace if change.dropped_volumes.is_empty() => {
            format!("~ {name}: its tasks are replaced")
        }
        ServiceAction::Replace => format!(
            "~ {name}: its tasks are replaced, and no longer have the data in {}; 'bulkhead volume export' still reads it",
            change.dropped_volumes.join(", ")
        ),
        ServiceAction::Update => format!("~ {name}: changed, its tasks keep running"),
        ServiceAction::Keep => format!("  {name}: no longer in the file, but kept"),
        ServiceAction::Remove => format!("- {name}"),
    }
}
