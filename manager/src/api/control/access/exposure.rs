//! Reports which nodes hold which secrets, and why. A node receives a secret when a task that uses it is
//! assigned there, and discards it when the task stops. Managers hold all secrets, encrypted.

use std::collections::BTreeMap;

use bulkhead_proto::wire::{
    AuditAction, AuditRecord, ExposedSecret, Exposure, GetExposureRequest, Node, ObjectRef, Secret,
    SecretUse, ServiceSpec, Task,
};
use bulkhead_raft::state::State;
use tonic::Status;

use crate::api::control::check;
use crate::api::control::object::{StateObject, current_spec, find_if_named, node_name};
use crate::workers::assignments::may_still_run;
use crate::{ingress, queries, sites};

/// Reports which nodes received a secret, or which secrets a node received. The report is based on each
/// service's task history, so it omits tasks that were deleted from that history.
pub(crate) fn exposure(state: &State, request: &GetExposureRequest) -> Result<Exposure, Status> {
    let secret = find_if_named::<Secret>(state, &request.secret)?;
    let node = find_if_named::<Node>(state, &request.node)?;
    if secret.is_none() && node.is_none() {
        return Err(check::invalid("secret", "specify a secret or a node"));
    }
    let mut secrets: Vec<ExposedSecret> = state
        .tasks()
        .filter(|task| !task.node_id.is_empty() && node.is_none_or(|node| node.id == task.node_id))
        .flat_map(|task| of_task(state, task))
        .chain(site_keys(state, node))
        .filter(|exposed| secret.is_none_or(|secret| secret.id == exposed.secret_id))
        .collect();
    let sort_key = |exposed: &ExposedSecret| {
        (
            exposed.until != 0,
            exposed.secret_name.clone(),
            exposed.node_name.clone(),
            exposed.since,
        )
    };
    secrets.sort_by_key(sort_key);
    Ok(Exposure {
        index: state.index(),
        secrets,
        uses: secret.map_or_else(Vec::new, |secret| uses(state, &secret.id)),
    })
}

/// Returns the services that may read a secret, each with the audit record of the change that gave it access.
fn uses(state: &State, secret: &[u8]) -> Vec<SecretUse> {
    let uses = |spec: &&ServiceSpec| {
        spec.secrets.iter().any(|reference| reference.secret_id == secret)
            || spec.certificate_ids().contains(secret)
    };
    let services = state.services().filter_map(|service| {
        let spec = current_spec(service).filter(uses)?;
        Some(SecretUse {
            service_id: service.id.clone(),
            service_name: spec.name.clone(),
            image_name: spec.image_name.clone(),
            grant: grant(state, secret, &service.id),
        })
    });
    services.collect()
}

/// Returns the latest audit record of a change that gave the service access to the secret.
fn grant(state: &State, secret: &[u8], service: &[u8]) -> Option<AuditRecord> {
    let is = |of: &Option<ObjectRef>, id: &[u8]| of.as_ref().is_some_and(|reference| reference.id == id);
    let mut records = state.audit().archived().chain(state.audit().records()).rev();
    let found = records.find(|record| {
        record.action() == AuditAction::Grant && is(&record.object, secret) && is(&record.related, service)
    });
    found.map(|record| AuditRecord::clone(record))
}

fn of_task<'a>(state: &'a State, task: &'a Task) -> impl Iterator<Item = ExposedSecret> + 'a {
    let secrets = queries::spec_of(state, task).map_or(&[][..], |spec| &spec.secrets);
    secrets
        .iter()
        .map(move |reference| exposed(state, task, &reference.secret_id, may_still_run(task)))
}

/// Returns one entry for each site key that a node has received, with a task that needs it, or else needed it.
fn site_keys(state: &State, node: Option<&Node>) -> Vec<ExposedSecret> {
    let mut found = BTreeMap::new();
    for service in state.services().filter(|service| sites::has_routes(service)) {
        let versions = sites::routes_by_version(service);
        let is_listed = |task: &&Task| {
            !task.node_id.is_empty() && !task.is_one_off() && node.is_none_or(|node| node.id == task.node_id)
        };
        let mut tasks: Vec<&Task> = state.users_of::<Task>(service).filter(is_listed).collect();
        tasks.retain(|task| versions.contains_key(&task.spec_version));
        tasks.sort_by_key(|task| (&task.node_id, !task.is_live()));
        tasks.dedup_by_key(|task| &task.node_id);
        // A node gets the keys of all sites of the service, even for a task of another version.
        for route in versions.values().flat_map(|routes| routes.values().copied()) {
            // The report of a secret needs only one of the host names that share it.
            let host = node.map(|_| &route.host);
            let fallback = current_spec(service)
                .filter(|_| route.certificate_id.is_empty())
                .and_then(|spec| ingress::record(state, &spec.stack, &route.host))
                .and_then(|record| ingress::fallback_secret(state, record));
            let secret_id = fallback.map_or(&route.certificate_id, |secret| &secret.id);
            let secret = state.by_id::<Secret>(secret_id);
            let created = secret.and_then(Secret::meta).map_or(0, |meta| meta.created_index);
            for &task in tasks
                .iter()
                .filter(|task| task.is_live() || task.version() >= created)
            {
                found
                    .entry((&task.id, host, secret_id))
                    .or_insert_with(|| ExposedSecret {
                        site: route.host.clone(),
                        ..exposed(state, task, secret_id, task.is_live())
                    });
            }
        }
    }
    found.into_values().collect()
}

fn exposed(state: &State, task: &Task, secret_id: &[u8], is_held: bool) -> ExposedSecret {
    let service = queries::newest_spec_of(state, task);
    let stopped = task
        .status
        .as_ref()
        .map_or(task.desired_since, |status| status.at);
    let until = if is_held { 0 } else { stopped };
    ExposedSecret {
        secret_id: secret_id.to_vec(),
        secret_name: state
            .by_id::<Secret>(secret_id)
            .map_or_else(String::new, |secret| secret.name.clone()),
        node_id: task.node_id.clone(),
        node_name: node_name(state, &task.node_id),
        service_name: service.map_or_else(String::new, |spec| spec.name.clone()),
        task_id: task.id.clone(),
        slot: task.slot,
        since: task.meta().map_or(0, |meta| meta.created_at),
        until,
        site: String::new(),
    }
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::Code;
    use bulkhead_proto::wire::{DesiredState, Role, SecretReference, TaskState, TaskStatus};

    use super::*;
    use crate::api::control::testing::{assert_error, node, secret, service, state, task};

    fn assigned_task(
        id: u8,
        service: u8,
        slot: u32,
        node: u8,
        stopped: bool,
    ) -> bulkhead_proto::wire::Object {
        task(id, service, |task| {
            task.node_id = vec![node; 16];
            task.slot = slot;
            task.spec_version = 1;
            task.set_desired(if stopped {
                DesiredState::Shutdown
            } else {
                DesiredState::Running
            });
            let mut status = TaskStatus {
                at: 77,
                ..Default::default()
            };
            status.set_state(if stopped {
                TaskState::Shutdown
            } else {
                TaskState::Running
            });
            task.status = Some(status);
        })
    }

    #[test]
    fn secret_exposure_report_lists_nodes_whose_tasks_use_the_secret() {
        let uses = |secrets: &'static [u8]| {
            move |spec: &mut bulkhead_proto::wire::ServiceSpec| {
                spec.secrets = secrets
                    .iter()
                    .map(|id| SecretReference {
                        secret_id: vec![*id; 16],
                        ..Default::default()
                    })
                    .collect();
            }
        };
        let state = state([
            node(1, "one", Role::Worker),
            node(2, "two", Role::Worker),
            secret(11, "password"),
            secret(12, "other"),
            service(21, "web", 2, uses(&[11])),
            service(22, "db", 1, uses(&[11, 12])),
            assigned_task(31, 21, 1, 1, false),
            assigned_task(32, 21, 2, 2, true),
            assigned_task(33, 22, 1, 2, false),
            task(34, 22, |task| task.spec_version = 1),
        ]);
        let query = |secret: &str, node: &str| {
            let request = GetExposureRequest {
                secret: secret.into(),
                node: node.into(),
            };
            let found = exposure(&state, &request).expect("found").secrets;
            found
                .into_iter()
                .map(|row| {
                    (
                        row.secret_name,
                        row.node_name,
                        row.service_name,
                        row.slot,
                        row.until,
                    )
                })
                .collect::<Vec<_>>()
        };
        let line = |secret: &str, node: &str, service: &str, slot, until| {
            (
                secret.to_owned(),
                node.to_owned(),
                service.to_owned(),
                slot,
                until,
            )
        };
        assert_eq!(
            query("password", ""),
            [
                line("password", "one", "web", 1, 0),
                line("password", "two", "db", 1, 0),
                line("password", "two", "web", 2, 77),
            ]
        );
        let used = |secret: &str| {
            let request = GetExposureRequest {
                secret: secret.into(),
                ..Default::default()
            };
            let uses = exposure(&state, &request).expect("found").uses;
            let granted = |usage: &SecretUse| usage.grant.as_ref().map(|record| record.related_name.clone());
            uses.iter()
                .map(|usage| (usage.service_name.clone(), granted(usage)))
                .collect::<Vec<_>>()
        };
        let by = |service: &str| (service.to_owned(), Some(service.to_owned()));
        assert_eq!(used("password"), [by("web"), by("db")]);
        assert_eq!(used("other"), [by("db")]);
        assert_eq!(query("other", "one"), []);
        assert_eq!(
            query("", "two"),
            [
                line("other", "two", "db", 1, 0),
                line("password", "two", "db", 1, 0),
                line("password", "two", "web", 2, 77),
            ]
        );
        let nothing = exposure(&state, &GetExposureRequest::default()).expect_err("of nothing");
        assert_error(&nothing, Code::BadField, "specify a secret or a node", "");
    }
}
