//! Follows a change of node groups until the cluster has carried it out, while the managers themselves are replaced.

use std::collections::BTreeMap;
use std::time::Duration;

use bulkhead_client::connection::ApiConnection;
use bulkhead_client::connection::follow_managers;
use bulkhead_proto::wire::{
    Group, GroupPlan, GroupPlanAction, GroupPlans, Instance, InstancePhase, InstanceTemplate, UpdateState,
};
use clap::Args;
use tokio::time::sleep;

use super::view;
use crate::app::CliInvocation;
use crate::client::wait::{WaitOptions, with_timeout};
use crate::error::{CliError, Code, Exit};
use crate::output::{ProgressDisplay, text};

/// Machines change slowly, and each poll sends several requests.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The number of consecutive polls that may fail for a reason other than a missing quorum. A manager that has just been
/// removed may deny a request that the next one serves.
const MAX_FAILED_POLLS: u32 = 10;

/// The flags for waiting, with a timeout that suits machines.
#[derive(Debug, Clone, Copy, Args)]
#[command(mut_arg("wait_timeout", |timeout| timeout.default_value("1h")))]
pub(crate) struct GroupWaitOptions {
    #[command(flatten)]
    pub(crate) options: WaitOptions,
}

/// The groups and instances at one time.
#[derive(Debug)]
struct GroupListing {
    groups: Vec<Group>,
    instances: Vec<Instance>,
}

impl GroupListing {
    /// Returns an instance of `group` whose volumes the group has given up moving.
    fn stuck_instance(&self, group: &Group) -> Option<&Instance> {
        self.instances
            .iter()
            .find(|instance| instance.group_id == group.id && bulkhead_groups::is_move_abandoned(instance))
    }
}

/// Says what the plans do, and waits until they are carried out.
pub(crate) async fn plans(
    app: &mut CliInvocation<'_>,
    plans: &GroupPlans,
    waiting: GroupWaitOptions,
) -> Result<(), CliError> {
    let actions = [
        (GroupPlanAction::Create, "Creating"),
        (GroupPlanAction::Replace, "Performing a rolling update on"),
        (GroupPlanAction::Destroy, "Destroying"),
    ];
    for (action, verb) in actions {
        match plans
            .plans
            .iter()
            .flat_map(|plan| &plan.steps)
            .filter(|step| step.action() == action)
            .count()
        {
            0 => {}
            1 => app.info(&format!("{verb} 1 instance")),
            count => app.info(&format!("{verb} {count} instances")),
        }
    }
    let names = Vec::from_iter(plans.plans.iter().map(|plan| plan.name.as_str()));
    let is_done = |listing: &GroupListing| {
        let now = text::now_ms();
        let results = Vec::from_iter(plans.plans.iter().map(|plan| check_progress(plan, listing, now)));
        // An error must not hide behind a group that is still working.
        results
            .into_iter()
            .try_fold(true, |all, result| Ok(result? && all))
    };
    wait(app, &names, plans.index, waiting, is_done).await
}

/// Waits until the groups with these names no longer exist.
pub(super) async fn removal(
    app: &mut CliInvocation<'_>,
    names: &[&str],
    index: u64,
    waiting: GroupWaitOptions,
) -> Result<(), CliError> {
    let is_done = |listing: &GroupListing| check_removal(names, listing);
    wait(app, names, index, waiting, is_done).await
}

/// Shows the progress of the groups until `is_done`. Only managers that have applied the Raft log up to `index` count.
async fn wait(
    app: &mut CliInvocation<'_>,
    names: &[&str],
    index: u64,
    waiting: GroupWaitOptions,
    is_done: impl Fn(&GroupListing) -> Result<bool, CliError>,
) -> Result<(), CliError> {
    if waiting.options.detach {
        return Ok(());
    }
    let mut connection = app.connect()?;
    let mut progress = GroupProgress {
        display: app.progress(),
        shown: Vec::new(),
        errors: BTreeMap::new(),
    };
    let poll = async {
        let mut failed_polls = 0;
        loop {
            match Box::pin(fetch(&mut connection, index)).await {
                Ok(None) => {}
                Ok(Some(listing)) => {
                    failed_polls = 0;
                    progress.show(names, &listing);
                    if is_done(&listing)? {
                        return Ok(());
                    }
                }
                Err(error) if error.exit() == Exit::NoQuorum => progress
                    .display
                    .note(&format!("waiting for the managers: {}", error.reason())),
                Err(error) if failed_polls >= MAX_FAILED_POLLS => return Err(error),
                Err(_) => failed_polls += 1,
            }
            sleep(POLL_INTERVAL).await;
        }
    };
    let help = format!(
        "'bulkhead group inspect {}' shows the progress; if a local provider has stopped, 'bulkhead cluster up' starts it",
        names.join(" ")
    );
    with_timeout(waiting.options.patience, "groups", &help, poll).await
}

async fn fetch(connection: &mut ApiConnection, index: u64) -> Result<Option<GroupListing>, CliError> {
    follow_managers(connection)?;
    if connection.status().await?.index < index {
        return Ok(None);
    }
    Ok(Some(GroupListing {
        instances: connection.all().await?,
        groups: connection.all().await?,
    }))
}

/// Returns whether the groups are gone, or the error that ends the wait.
fn check_removal(names: &[&str], listing: &GroupListing) -> Result<bool, CliError> {
    let remaining = Vec::from_iter(
        listing
            .groups
            .iter()
            .filter(|group| names.contains(&group.name.as_str())),
    );
    for group in &remaining {
        if let Some(stuck) = listing.stuck_instance(group) {
            return Err(CliError::new(
                Code::GroupBlocked,
                format!("group {}", group.name),
                format!("instance {}: {}", stuck.name, stuck.reason),
                format!(
                    "correct the cause, and repeat 'bulkhead group destroy {}'",
                    group.name
                ),
            ));
        }
    }
    Ok(remaining.is_empty())
}

/// Returns whether a plan has been carried out, or the error that ends the wait.
fn check_progress(plan: &GroupPlan, listing: &GroupListing, now: i64) -> Result<bool, CliError> {
    let fail = |code, reason: &str| {
        let help = format!(
            "'bulkhead group inspect {}' shows the details; correct the cause and commit again",
            plan.name
        );
        Err(CliError::new(code, format!("group {}", plan.name), reason, help))
    };
    let Some(group) = listing.groups.iter().find(|group| group.name == plan.name) else {
        return fail(Code::Conflict, "the group was destroyed");
    };
    let (spec, update) = (
        group.spec.clone().unwrap_or_default(),
        group.update.clone().unwrap_or_default(),
    );
    if let Some(stuck) = listing.stuck_instance(group) {
        return fail(
            Code::GroupBlocked,
            &format!("instance {}: {}", stuck.name, stuck.reason),
        );
    }
    match update.state() {
        _ if group.suspended => return fail(Code::GroupBlocked, &group.waiting_for),
        UpdateState::Paused => return fail(Code::UpdatePaused, &update.message),
        _ if bulkhead_groups::has_given_up(group) => return fail(Code::GroupBlocked, &group.last_error),
        UpdateState::Updating => return Ok(false),
        UpdateState::Unspecified | UpdateState::Completed | UpdateState::RolledBack => {}
    }
    let wanted: Option<&InstanceTemplate> = plan.after.as_ref().and_then(|spec| spec.template.as_ref());
    if spec.template.as_ref() != wanted {
        return match update.state() {
            UpdateState::RolledBack => fail(
                Code::RolledBack,
                text::or(&update.message, "the update was rolled back"),
            ),
            _ => fail(Code::Conflict, "another command has changed the group"),
        };
    }
    let is_member =
        |instance: &&Instance| instance.group_id == group.id && instance.phase() != InstancePhase::Retained;
    let members = Vec::from_iter(listing.instances.iter().filter(is_member));
    let ready = members
        .iter()
        .filter(|instance| instance.phase() == InstancePhase::Ready)
        .count();
    // With a short maximum age, some instance is always being replaced. That is not part of this change.
    let young = members
        .iter()
        .filter(|instance| bulkhead_groups::due_at(group, instance).is_none_or(|due| due > now));
    let is_current = !members
        .iter()
        .any(|instance| bulkhead_groups::is_outdated(group, instance));
    Ok(is_current && ready >= spec.size as usize && young.count() <= spec.size as usize)
}

/// A progress display with a line for each group and each instance.
struct GroupProgress<'a> {
    display: ProgressDisplay<'a>,
    /// The instances of the previous poll.
    shown: Vec<String>,
    /// The last error that was printed for each group.
    errors: BTreeMap<String, String>,
}

impl GroupProgress<'_> {
    fn show(&mut self, names: &[&str], listing: &GroupListing) {
        let mut shown = Vec::new();
        for group in listing
            .groups
            .iter()
            .filter(|group| names.contains(&group.name.as_str()))
        {
            let known = self.errors.insert(group.name.clone(), group.last_error.clone());
            if group.retry_at != 0
                && !group.last_error.is_empty()
                && known.as_ref() != Some(&group.last_error)
            {
                self.display
                    .note(&format!("group {}: {}", group.name, group.last_error));
            }
            let instances = Vec::from_iter(
                listing
                    .instances
                    .iter()
                    .filter(|instance| instance.group_id == group.id),
            );
            let is_up_to_date = |instance: &&&Instance| {
                instance.phase() == InstancePhase::Ready && !bulkhead_groups::is_outdated(group, instance)
            };
            let size = group.spec.as_ref().map_or(0, |spec| spec.size);
            let summary = format!(
                "{} of {size} ready and up to date",
                instances.iter().filter(is_up_to_date).count()
            );
            self.display.set(
                &format!("group {}", group.name),
                &text::joined(&[&summary, &group.waiting_for], "; "),
            );
            for instance in instances {
                let error = instance.machine.as_ref().map_or("", |machine| &machine.error);
                self.display.set(
                    &instance.name,
                    &text::joined(&[view::phase(instance), &instance.reason, error], ": "),
                );
                shown.push(instance.name.clone());
            }
        }
        for name in self.shown.iter().filter(|name| !shown.contains(name)) {
            self.display.set(name, "destroyed");
        }
        self.shown = shown;
    }
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::{GroupSpec, UpdateStatus};

    use super::*;

    fn template(provider: &str) -> Option<InstanceTemplate> {
        Some(InstanceTemplate {
            provider: provider.into(),
            ..Default::default()
        })
    }

    #[test]
    fn wait_for_a_removal_fails_when_one_of_its_groups_gives_up_a_move() {
        let (failed_once, failed_twice) = ("the first move failed: full", "the second move failed too: full");
        for (names, reason, expected) in [
            (&["stuck"][..], failed_once, Some(false)),
            (&["busy", "stuck"], failed_twice, None),
            (&["busy"], failed_twice, Some(false)),
            (&["gone"], failed_twice, Some(true)),
        ] {
            let group = |name: &'static str| Group {
                id: name.into(),
                name: name.into(),
                ..Default::default()
            };
            let listing = GroupListing {
                groups: vec![group("busy"), group("stuck")],
                instances: vec![Instance {
                    group_id: "stuck".into(),
                    reason: reason.into(),
                    ..Default::default()
                }],
            };
            assert_eq!(
                check_removal(names, &listing).ok(),
                expected,
                "{names:?} {reason}"
            );
        }
    }

    #[test]
    fn wait_for_a_group_ends_only_when_it_has_converged_paused_or_rolled_back() {
        use InstancePhase::{Destroying, Ready, Retained, Starting};
        use UpdateState::{Completed, Paused, RolledBack, Updating};
        let spec = |provider| {
            Some(GroupSpec {
                size: 1,
                template: template(provider),
                ..Default::default()
            })
        };
        let plan = GroupPlan {
            after: spec("new"),
            ..Default::default()
        };
        for (state, current, instances, expected) in [
            (Completed, "new", &[(Ready, "new")][..], Ok(true)),
            (RolledBack, "new", &[(Ready, "new")], Ok(true)),
            (Completed, "new", &[(Ready, "new"), (Retained, "old")], Ok(true)),
            (Completed, "new", &[(Starting, "new")], Ok(false)),
            (
                Completed,
                "new",
                &[(Ready, "new"), (Destroying, "new")],
                Ok(false),
            ),
            (Completed, "new", &[(Ready, "old")], Ok(false)),
            (Updating, "old", &[(Ready, "old")], Ok(false)),
            (Paused, "new", &[(Ready, "old")], Err(Exit::Paused)),
            (RolledBack, "old", &[(Ready, "old")], Err(Exit::RolledBack)),
            (Completed, "other", &[(Ready, "other")], Err(Exit::Conflict)),
        ] {
            let update = Some(UpdateStatus {
                state: state.into(),
                ..Default::default()
            });
            let instance = |&(phase, provider): &(InstancePhase, &str)| Instance {
                phase: phase.into(),
                template: template(provider),
                ..Default::default()
            };
            let listing = GroupListing {
                groups: vec![Group {
                    spec: spec(current),
                    update,
                    ..Default::default()
                }],
                instances: instances.iter().map(instance).collect(),
            };
            let result = check_progress(&plan, &listing, 0).map_err(|error| error.exit());
            assert_eq!(result, expected, "{state:?} {instances:?}");
        }
    }
}
