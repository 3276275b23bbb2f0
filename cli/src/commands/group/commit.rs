//! `group plan` and `group commit`: send the groups of a cluster file to the cluster.

use bulkhead_client::connection::{ApiConnection, Control};
use bulkhead_client::environment;
use bulkhead_client::trust::SigningSession;
use bulkhead_proto::wire::{CommitGroupsRequest, Group, GroupDefinition, GroupPlans, Instance};
use bulkhead_providers::trust::os_image::sign_os_images;

use super::{CommitArgs, follow, view};
use crate::app::CliInvocation;
use crate::error::{CliError, Code};
use crate::machines::cluster_file::{ClusterFile, ClusterFileArgs, ClusterFileScope, GroupSection};
use crate::machines::state::ClusterStateDirectory;
use crate::machines::{provider_error, settings_of};
use crate::output::text;

/// Prints the plans, and returns whether they change anything.
pub(super) async fn plan(args: &ClusterFileArgs, app: &mut CliInvocation<'_>) -> Result<bool, CliError> {
    let file = read_and_select_context(args, app)?;
    let mut connection = app.connect()?;
    if let Some(state) = local_state(&file, &mut connection).await? {
        validate_with_providers(&file, &state)?;
        mention_changed_providers(app, &file, &state)?;
    }
    let request = CommitGroupsRequest {
        dry_run: true,
        ..request(&file)
    };
    let plans = connection
        .query("groups", request, Control::commit_groups)
        .await?
        .plans;
    view::print_plans(app, &plans)?;
    mention_other_groups(app, &file, &connection.all().await?);
    Ok(plans.iter().any(view::has_changes))
}

pub(super) async fn run(args: &CommitArgs, app: &mut CliInvocation<'_>) -> Result<(), CliError> {
    let file = read_and_select_context(&args.file, app)?;
    let state = local_state(&file, &mut app.connect()?).await?;
    let lock = state.as_ref().map(ClusterStateDirectory::lock).transpose()?;
    if let Some(state) = &state {
        validate_with_providers(&file, state)?;
        mention_changed_providers(app, &file, state)?;
    }
    let plans = Box::pin(apply(app, &file, state.as_ref(), request(&file))).await?;
    drop(lock);
    Box::pin(follow::plans(app, &plans, args.waiting)).await
}

/// Returns the request that commits the groups of a file.
pub(crate) fn request(file: &ClusterFile) -> CommitGroupsRequest {
    let definition = |group: &GroupSection| GroupDefinition {
        name: group.name.clone(),
        spec: Some(group.spec.clone()),
        adopt_node: String::new(),
    };
    CommitGroupsRequest {
        request_id: text::new_id().to_vec(),
        groups: file.groups.iter().map(definition).collect(),
        dry_run: false,
    }
}

/// Signs and stores the file's images, sends the request, and prints the plans. The caller holds the lock of `state`.
pub(crate) async fn apply(
    app: &mut CliInvocation<'_>,
    file: &ClusterFile,
    state: Option<&ClusterStateDirectory>,
    request: CommitGroupsRequest,
) -> Result<GroupPlans, CliError> {
    let images = Vec::from_iter(file.groups.iter().filter_map(|group| group.image.as_ref()));
    if !images.is_empty() {
        let mut session = Box::pin(SigningSession::open(&app.client()?)).await?;
        Box::pin(sign_os_images(app, &mut session, &images)).await?;
    }
    let mut connection = app.connect()?;
    let groups: Vec<Group> = connection.all().await?;
    if let Some(store) = state.map(ClusterStateDirectory::images) {
        let instances: Vec<Instance> = connection.all().await?;
        let of_groups = groups.iter().flat_map(|group| {
            let current = group.spec.as_ref().and_then(|spec| spec.template.as_ref());
            current.into_iter().chain(&group.previous_template)
        });
        let templates = of_groups
            .chain(instances.iter().filter_map(|instance| instance.template.as_ref()))
            .chain(file.groups.iter().map(GroupSection::template));
        store.retain(&Vec::from_iter(
            templates.filter_map(|template| Some(&*template.image.as_ref()?.digest)),
        ))?;
        images.iter().try_for_each(|image| store.add(image).map(drop))?;
    }
    let plans = connection
        .change("groups", request, Control::commit_groups)
        .await?;
    view::print_plans(app, &plans.plans)?;
    mention_other_groups(app, file, &groups);
    Ok(plans)
}

/// Lets each provider on this host check the settings and the images of its groups.
pub(crate) fn validate_with_providers(
    file: &ClusterFile,
    state: &ClusterStateDirectory,
) -> Result<(), CliError> {
    let Some(record) = state.record()? else {
        return Ok(());
    };
    for group in &file.groups {
        let template = group.template();
        let section = &file.providers[&template.provider];
        if !section.is_remote {
            let driver = state
                .provider(&template.provider)
                .driver(section, record.cluster_id())?;
            let result = driver.validate(&settings_of(template), group.image.as_ref());
            result.map_err(|error| {
                provider_error(&format!("{}, group {}", template.provider, group.name), &error)
            })?;
        }
    }
    Ok(())
}

/// Reads the cluster file. Unless the user has chosen a cluster, selects the context that has the file's name. It
/// never falls back to the current context, because that may belong to another cluster.
fn read_and_select_context(
    args: &ClusterFileArgs,
    app: &mut CliInvocation<'_>,
) -> Result<ClusterFile, CliError> {
    let file = args.read(ClusterFileScope::Everything, app)?;
    let is_chosen =
        app.global.context.is_some() || app.global.socket.is_some() || environment::credential().is_some();
    if is_chosen {
        return Ok(file);
    }
    if app.contexts().names()?.contains(&file.name) {
        app.global.context = Some(file.name.clone());
    } else if let Some(current) = app.contexts().current() {
        return Err(CliError::new(
            Code::NoContext,
            format!("cluster {}", file.name),
            format!("no context has the name in the cluster file, and '{current}' may be another cluster"),
            format!(
                "use --context {current} if the file describes that cluster, or create it with 'bulkhead cluster up'"
            ),
        ));
    }
    Ok(file)
}

/// Returns the state directory, if `cluster up` has created the connected cluster on this host.
async fn local_state(
    file: &ClusterFile,
    connection: &mut ApiConnection,
) -> Result<Option<ClusterStateDirectory>, CliError> {
    let state = ClusterStateDirectory::named(&file.name);
    let Some(record) = state.record()? else {
        return Ok(None);
    };
    Ok((connection.status().await?.cluster_id == record.cluster_id().as_bytes()).then_some(state))
}

/// Names the local providers whose section is new or has changed. A commit sends only the groups.
fn mention_changed_providers(
    app: &mut CliInvocation<'_>,
    file: &ClusterFile,
    state: &ClusterStateDirectory,
) -> Result<(), CliError> {
    for (name, section) in file.providers.iter().filter(|(_, section)| !section.is_remote) {
        if state.provider(name).section()?.as_ref() != Some(section) {
            app.info(&format!(
                "the section of provider {name} is new or has changed; only 'bulkhead cluster up' applies it"
            ));
        }
    }
    Ok(())
}

fn mention_other_groups(app: &mut CliInvocation<'_>, file: &ClusterFile, groups: &[Group]) {
    let is_in_file = |group: &Group| file.groups.iter().any(|section| section.name == group.name);
    for Group { name, .. } in groups
        .iter()
        .filter(|group| !group.removing && !is_in_file(group))
    {
        app.info(&format!(
            "group {name} is not in the file and stays as it is; 'bulkhead group destroy {name}' removes it"
        ));
    }
}
