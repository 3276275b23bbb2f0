//! The changes that a deployment makes, or would make, to the services and the other objects of a stack.

use std::collections::BTreeMap;

use bulkhead_proto::grant::HostAccess;
use bulkhead_proto::object::noun;
use bulkhead_proto::wire::{self, DeployStackResponse, Image, ServiceSpec, StackChange, StackObjectChange};
use serde::Serialize;

use super::signing::is_missing_signature;
use super::storage::anonymous_paths;
use crate::connection::ApiConnection;
use crate::spec::difference;
use crate::{ClientError, image, text};

/// What happens to a service.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum ServiceAction {
    /// The service is new.
    Create,
    /// The service changes, and its tasks are replaced.
    Replace,
    /// The service changes, and its tasks keep running.
    Update,
    /// The service is removed.
    Remove,
    /// The service is no longer in the stack file, but is kept because the deployment does not prune.
    Keep,
}

/// A change to a service. Its serialized form has no values of environment variables.
#[derive(Debug, Clone, Serialize)]
pub struct ServiceChange {
    /// The service's name, with the prefix of its stack.
    pub name: String,
    /// What happens to the service.
    pub action: ServiceAction,
    /// The name of the service's image. It is empty for a backup job.
    pub image: String,
    /// The image's digest as `sha256:HEX`, or `None` if the cluster does not have the image yet.
    pub image_digest: Option<String>,
    /// The number of replicas, or `None` for a global service.
    pub replicas: Option<u32>,
    /// One line for each setting that changes.
    pub differences: Vec<String>,
    /// One line for each secret, host resource or network that the service gains access to.
    pub new_access: Vec<String>,
    /// The named volumes that the service no longer mounts.
    pub dropped_volumes: Vec<String>,
    /// The mount points of the anonymous volumes that have no name yet.
    pub anonymous_volumes: Vec<String>,
    /// Whether the deployment has to sign the image. Only a plan sets it.
    pub signs_image: bool,
    /// Whether the deployment has to sign the service's definition. Only a plan sets it.
    pub signs_definition: bool,
    /// Where new tasks would run. Only a plan sets it, for a service that gets new tasks.
    pub placement: Option<Placement>,
    /// The spec before the change, or `None` for a new service.
    #[serde(skip)]
    pub before: Option<ServiceSpec>,
    /// The spec after the change, or `None` for a service that is no longer in the stack file.
    #[serde(skip)]
    pub after: Option<ServiceSpec>,
}

impl ServiceChange {
    /// Returns the changes to services in `response`. Looks up their images for the volumes that these declare.
    pub(super) async fn all(
        connection: &mut ApiConnection,
        response: &DeployStackResponse,
        signs_definitions: bool,
    ) -> Result<Vec<Self>, ClientError> {
        // A plan does not pull images, so a spec may have none.
        let mut images = BTreeMap::from([(&[][..], Image::default())]);
        let mut all = Vec::new();
        for change in &response.changes {
            let mut described = Box::new(Self::of(change));
            if let Some(spec) = &change.after {
                let id = &spec.image_id[..];
                if !images.contains_key(id) {
                    images.insert(id, connection.get(&text::id(id)).await?);
                }
                described.anonymous_volumes = anonymous_paths(spec, &images[id]);
                let mut problems = response.problems.iter();
                described.signs_image = spec.backup.is_none()
                    && problems.any(|problem| problem.service == spec.name && is_missing_signature(problem));
                described.signs_definition = signs_definitions && spec.definition.is_empty();
            }
            all.push(*described);
        }
        Ok(all)
    }

    /// Describes a change without what only its image can tell.
    pub(super) fn of(change: &StackChange) -> Self {
        let empty = ServiceSpec::default();
        let (before, after) = (change.before.as_ref(), change.after.as_ref());
        let spec = after.or(before).unwrap_or(&empty);
        let old = before.unwrap_or(&empty);
        let mut differences = before.map_or_else(Vec::new, |old| difference::between(old, spec));
        // New files have no id until they are uploaded.
        if old.files_id != spec.files_id {
            differences.push("the files uploaded with the stack change".to_owned());
        }
        Self {
            name: spec.name.clone(),
            action: match (before, after) {
                (None, _) => ServiceAction::Create,
                (Some(_), Some(_)) if change.replaces_tasks => ServiceAction::Replace,
                (Some(_), Some(_)) => ServiceAction::Update,
                (Some(_), None) if change.orphaned => ServiceAction::Keep,
                (Some(_), None) => ServiceAction::Remove,
            },
            image: spec.image_name.clone(),
            image_digest: (!spec.image_digest.is_empty()).then(|| image::digest(&spec.image_digest)),
            replicas: (!spec.global).then_some(spec.replicas),
            differences,
            new_access: new_access(old, spec),
            dropped_volumes: dropped_volumes(old, spec),
            anonymous_volumes: Vec::new(),
            signs_image: false,
            signs_definition: false,
            placement: change.placement.as_ref().map(Placement::of),
            before: change.before.clone(),
            after: change.after.clone(),
        }
    }
}

/// Returns the named volumes that the spec `old` mounts, but `new` does not.
fn dropped_volumes(old: &ServiceSpec, new: &ServiceSpec) -> Vec<String> {
    let is_dropped =
        |name: &&String| !name.is_empty() && new.volumes.iter().all(|mount| mount.source != **name);
    let names = old.volumes.iter().map(|mount| &mount.source);
    names.filter(is_dropped).cloned().collect()
}

/// Describes the permissions that a service gains.
fn new_access(old: &ServiceSpec, new: &ServiceSpec) -> Vec<String> {
    let mut lines = Vec::new();
    let had_secret = |name: &str| old.secrets.iter().any(|existing| existing.name == name);
    for secret in new
        .secrets
        .iter()
        .filter(|candidate| !had_secret(&candidate.name))
    {
        // The file name of a backup job's secret is a constant, and says nothing.
        lines.push(match new.backup {
            Some(_) => "may read the secret with the repository's credentials from now on".to_owned(),
            None => format!("may read the secret {} from now on", secret.name),
        });
    }
    let had_routes: std::collections::BTreeSet<String> =
        old.ingress.iter().map(ToString::to_string).collect();
    for route in new
        .ingress
        .iter()
        .filter(|route| !had_routes.contains(&route.to_string()))
    {
        let key = match route.certificate.as_str() {
            "" => "the site's key".to_owned(),
            secret => format!("the secret {secret}"),
        };
        lines.push(format!(
            "receives the requests for {} on port {}, and its nodes get {key}",
            route.url(),
            route.port
        ));
    }
    if new.allow_exec && !old.allow_exec {
        lines.push("allows exec, with which a manager can run unsigned code in it".to_owned());
    }
    if new.cluster_api && !old.cluster_api {
        lines.push("may read the cluster's services, tasks, nodes and networks".to_owned());
    }
    let previous_access: Vec<HostAccess<'_>> = HostAccess::of(old).collect();
    let gained = HostAccess::of(new).filter(|access| !previous_access.contains(access));
    lines.extend(gained.map(|access| match access {
        HostAccess::Path(directory) if directory.read_only => format!("may read {access} from now on"),
        HostAccess::Path(_) => format!("may write to {access} from now on"),
        HostAccess::Network => "uses the host's network from now on".to_owned(),
    }));
    for name in new.networks.iter().map(|network| &network.name) {
        if !old.networks.iter().any(|network| network.name == *name) {
            lines.push(format!(
                "may connect to the services of network {name}, and accept connections from them"
            ));
        }
    }
    lines
}

/// The nodes on which another task of a service could run now.
#[derive(Debug, Clone, Serialize)]
pub struct Placement {
    /// The names of the first eligible nodes.
    pub nodes: Vec<String>,
    /// The number of all eligible nodes.
    pub fitting: u32,
    /// A few lines on why the other nodes are not eligible.
    pub pending_reasons: Vec<String>,
    /// The smallest change that would make a node eligible, or an empty string.
    pub nearest_fix: String,
    /// Whether any node could run the task if it were ready and empty.
    pub schedulable_when_empty: bool,
}

impl Placement {
    pub(super) fn of(placement: &wire::Placement) -> Self {
        Self {
            nodes: placement.nodes.clone(),
            fitting: placement.fitting,
            pending_reasons: placement.pending_reasons.clone(),
            nearest_fix: placement.nearest_fix.clone(),
            schedulable_when_empty: placement.schedulable_when_empty,
        }
    }

    /// Describes where the tasks can run. Returns nothing if every node is suitable.
    pub fn describe(&self) -> Vec<String> {
        if self.fitting == 0 {
            let first = if self.schedulable_when_empty {
                "its tasks would wait"
            } else {
                "no current node can ever run it"
            };
            let fix = Some(&self.nearest_fix).filter(|fix| !fix.is_empty());
            let reasons = self
                .pending_reasons
                .iter()
                .chain(fix)
                .map(|reason| format!("  {reason}"));
            return std::iter::once(first.to_owned()).chain(reasons).collect();
        }
        let names = self.nodes.join(", ");
        match u64::from(self.fitting).saturating_sub(self.nodes.len() as u64) {
            _ if self.pending_reasons.is_empty() => Vec::new(),
            0 => vec![format!("would run on {names}")],
            more => vec![format!("would run on {names} or {more} more")],
        }
    }
}

/// What happens to an object other than a service.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum ObjectAction {
    /// The object is new.
    Create,
    /// The name gets a new value or image.
    Replace,
    /// The object changes, and its value stays.
    Update,
    /// The object is removed once no task and no rollback needs it.
    Remove,
}

/// A change to a secret, config, network, volume or image.
#[derive(Debug, Clone, Serialize)]
pub struct ObjectChange {
    /// The kind of object, such as `secret`.
    pub kind: &'static str,
    /// The object's name.
    pub name: String,
    /// What happens to the object.
    pub action: ObjectAction,
    /// The services that get new tasks because they use the object.
    pub restarted_services: Vec<String>,
    /// The number of further such services, which the user may not read.
    pub hidden_services: u32,
    /// The size of a volume after the change, if it gets one or grows.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub size_bytes: Option<u64>,
    /// The number of copies of a volume, if it changes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replicas: Option<u32>,
}

impl ObjectChange {
    pub(super) fn of(change: &StackObjectChange) -> Self {
        Self {
            kind: noun(change.kind()),
            name: change.name.clone(),
            action: match change.action() {
                wire::ObjectAction::Create => ObjectAction::Create,
                wire::ObjectAction::Replace => ObjectAction::Replace,
                wire::ObjectAction::Update | wire::ObjectAction::Unspecified => ObjectAction::Update,
                wire::ObjectAction::Remove => ObjectAction::Remove,
            },
            restarted_services: change.restarted_services.clone(),
            hidden_services: change.hidden_services,
            size_bytes: Some(change.size_bytes).filter(|bytes| *bytes > 0),
            replicas: Some(change.replicas).filter(|count| *count > 0),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn change(before: ServiceSpec, after: ServiceSpec) -> ServiceChange {
        ServiceChange::of(&StackChange {
            before: Some(before),
            after: Some(after),
            replaces_tasks: true,
            ..StackChange::default()
        })
    }

    #[test]
    fn placement_that_waits_for_a_volume_reports_no_lack_of_capacity() {
        let placement = Placement::of(&wire::Placement {
            pending_reasons: vec!["3 nodes: volume data waits for its copies".to_owned()],
            schedulable_when_empty: true,
            ..wire::Placement::default()
        });
        assert_eq!(
            placement.describe(),
            [
                "its tasks would wait",
                "  3 nodes: volume data waits for its copies"
            ]
        );
    }

    #[test]
    fn stack_plan_names_a_volume_that_a_service_no_longer_mounts() {
        let mounting = |source: &str| ServiceSpec {
            volumes: vec![wire::VolumeMount {
                source: source.into(),
                path: "/data".into(),
                ..Default::default()
            }],
            ..ServiceSpec::default()
        };
        let dropped = |before, after| change(mounting(before), mounting(after)).dropped_volumes;
        assert_eq!(dropped("shop_old", "shop_new"), ["shop_old"]);
        assert!(dropped("shop_old", "shop_old").is_empty());
        assert!(dropped("", "shop_new").is_empty());
    }

    #[test]
    fn serialized_change_names_a_variable_but_not_its_value() {
        let with = |variable: &str| ServiceSpec {
            environment: vec![variable.into()],
            ..ServiceSpec::default()
        };
        let json = serde_json::json!(change(with("TOKEN=sesame"), with("TOKEN=barley"))).to_string();
        assert!(
            json.contains("TOKEN") && !json.contains("sesame") && !json.contains("barley"),
            "{json}"
        );
    }
}
