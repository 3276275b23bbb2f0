//! Grants: each lets a stack or a service use a host path, a device, the host network or a host port, and records who
//! allowed it, why and until when.

use bulkhead_proto::feature::GatedFeature;
use bulkhead_proto::grant::{HostAccess, command, covers, covers_egress, missing};
use bulkhead_proto::spec::validate::is_host_path;
use bulkhead_proto::text::is_printable;
use bulkhead_proto::wire::{CreateGrantRequest, Grant, Node, Service, ServiceSpec};
use bulkhead_proto::{Code, limits, nfs};
use bulkhead_raft::state::State;
use tonic::Status;

use crate::api::control::change::PlannedTransaction;
use crate::api::control::check;
use crate::api::control::object::{current_spec, find_if_named};

/// Returns the field of a request that holds the id of the new grant.
pub(crate) fn id(request: &mut CreateGrantRequest) -> &mut Vec<u8> {
    &mut request.grant.get_or_insert_default().id
}

/// Plans the creation of a grant, which permits access to a host path, the host network or a host port. The caller becomes
/// the owner of the grant.
pub(crate) fn create(
    state: &State,
    request: &CreateGrantRequest,
    now_ms: i64,
) -> Result<PlannedTransaction, Status> {
    let requested = request.grant.clone().unwrap_or_default();
    check_resource(&requested)?;
    if nfs::is_nfs(&requested.host_path) {
        GatedFeature::NfsVolumes.require(state.cluster().map_or(0, |cluster| cluster.feature_version))?;
    }
    match (&*requested.stack, &*requested.service) {
        ("", "") => {
            return Err(check::invalid(
                "stack",
                "a grant must be for a stack or a service",
            ));
        }
        (stack, "") => check::name(stack)?,
        ("", service) => crate::api::control::workloads::networks::check_name(service)?,
        _ => {
            return Err(check::invalid(
                "stack",
                "a grant must be for a stack or for a service, not for both",
            ));
        }
    }
    if requested.reason.chars().count() > limits::MAX_REASON_CHARS || !is_printable(&requested.reason) {
        let why = format!(
            "must be one line of at most {} characters",
            limits::MAX_REASON_CHARS
        );
        return Err(check::invalid("reason", &why));
    }
    let node = find_if_named::<Node>(state, &request.node)?;
    if requested.host_port == 0 && node.is_some_and(|node| !node.role().runs_tasks()) {
        return Err(check::invalid("node", "tasks run on workers only"));
    }
    let ttl = i64::try_from(request.ttl_ms).unwrap_or(i64::MAX);
    let grant = Grant {
        node_id: node.map_or_else(Vec::new, |node| node.id.clone()),
        expires_at: if ttl == 0 { 0 } else { now_ms.saturating_add(ttl) },
        expired: false,
        ..requested
    };
    Ok(PlannedTransaction::about(&grant.id).create(grant.clone()))
}

/// Checks that a grant names exactly one valid host resource: a path, the host network or a port.
fn check_resource(grant: &Grant) -> Result<(), Status> {
    let has_path = !grant.host_path.is_empty() || grant.read_only;
    match (has_path, grant.host_network, grant.host_port) {
        (false, true, 0) | (false, false, 1..=65_535) => Ok(()),
        (false, false, 65_536..) => Err(check::invalid("host port", "not a port from 1 to 65535")),
        (_, false, 0) if is_host_path(&grant.host_path) || nfs::is_export(&grant.host_path) => Ok(()),
        _ => {
            let why = "not a normalized absolute path such as /srv/media; a grant is for one host path, one host \
             port or the host network";
            Err(check::invalid("host path", why))
        }
    }
}

/// Returns the services that use a grant of host access.
pub(crate) fn services<'a>(state: &'a State, grant: &'a Grant) -> impl Iterator<Item = &'a Service> {
    let uses = |spec: &ServiceSpec| {
        covers_egress(grant, spec) || HostAccess::of(spec).any(|resource| covers(grant, spec, resource))
    };
    state
        .services()
        .filter(move |service| current_spec(service).is_some_and(uses))
}

/// Checks that a service has grants for all host resources that it requests.
pub(crate) fn check(state: &State, spec: &ServiceSpec) -> Result<(), Status> {
    if HostAccess::of(spec).next().is_none() {
        return Ok(());
    }
    let grants: Vec<&Grant> = state.unrestricted().all().collect();
    let Some(missing) = missing(&grants, spec) else {
        return Ok(());
    };
    Err(Code::Denied.to_status(
        format!(
            "service {} needs host access that no administrator has granted: {missing}",
            spec.name
        ),
        format!(
            "remove it from the service, or grant it: `{}`",
            command(spec, missing)
        ),
    ))
}

/// Describes each host resource of a service that has no grant, with the command that creates the grant.
pub(crate) fn all_missing(state: &State, spec: &ServiceSpec) -> Vec<(String, String)> {
    let is_granted = |access: &HostAccess<'_>| {
        state
            .unrestricted()
            .all::<Grant>()
            .any(|grant| covers(grant, spec, *access))
    };
    HostAccess::of(spec)
        .filter(|access| !is_granted(access))
        .map(|access| (access.to_string(), command(spec, access)))
        .collect()
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::BindMount;
    use bulkhead_proto::wire::Role;

    use super::*;
    use crate::api::control::list::to_list_item;
    use crate::api::control::object::StateObject as _;
    use crate::api::control::testing::{apply_plan, assert_error, node, plan, service, state};

    fn request(edit: impl FnOnce(&mut CreateGrantRequest, &mut Grant)) -> CreateGrantRequest {
        let mut grant = Grant {
            id: vec![3; 16],
            host_path: "/srv/media".into(),
            read_only: true,
            service: "web".into(),
            ..Default::default()
        };
        let mut request = CreateGrantRequest {
            request_id: vec![5; 16],
            ttl_ms: 1_000,
            ..Default::default()
        };
        edit(&mut request, &mut grant);
        CreateGrantRequest {
            grant: Some(grant),
            ..request
        }
    }

    #[test]
    fn service_that_accesses_host_resources_is_rejected_unless_an_administrator_granted_access() {
        let directory = BindMount {
            source: "/srv/media/films".into(),
            path: "/films".into(),
            read_only: true,
        };
        let web = service(9, "web", 1, |spec| spec.bind_mounts = vec![directory]);
        let mut state = state([web, node(1, "nas", Role::Worker)]);
        let spec = current_spec(state.services().next().expect("web"))
            .expect("a spec")
            .clone();
        let status = check(&state, &spec).expect_err("there is no grant");
        let command = "`bulkhead grant create bind-mount /srv/media/films --service web --read-only`";
        assert_error(&status, Code::Denied, "host path /srv/media/films", command);

        let request = request(|request, _| request.node = "nas".into());
        let planned = plan(create(&state, &request, 7).expect("planned"));
        apply_plan(&mut state, &request.request_id, planned);
        check(&state, &spec).expect("granted");
        let grant = state.all::<Grant>().next().expect("made");
        assert_eq!((grant.expires_at, &grant.node_id[..]), (1_007, &[1; 16][..]));
        let item = to_list_item(&state, &grant.clone().into_any(), 0);
        assert_eq!(
            (&*item.node_name, &item.services[..]),
            ("nas", &["web".to_owned()][..])
        );
    }

    #[test]
    fn invalid_host_access_grants_are_rejected() {
        let state = state([node(1, "m1", Role::Manager)]);
        let assert_rejected = |edit: fn(&mut CreateGrantRequest, &mut Grant), message: &str| {
            let status = create(&state, &request(edit), 7).expect_err(message);
            assert_error(&status, Code::BadField, message, "");
        };
        assert_rejected(
            |_, grant| grant.host_path = "srv".into(),
            "not a normalized absolute path",
        );
        assert_rejected(
            |_, grant| grant.host_path = "/srv/../etc".into(),
            "not a normalized absolute path",
        );
        assert_rejected(|_, grant| grant.host_port = 5432, "one host path, one host port");
        assert_rejected(
            |_, grant| (grant.host_path, grant.read_only, grant.host_port) = (String::new(), false, 65_536),
            "not a port",
        );
        assert_rejected(
            |_, grant| grant.host_path = "nfs://nas/a?soft".into(),
            "not a normalized",
        );
        assert_rejected(|_, grant| grant.service.clear(), "for a stack or a service");
        assert_rejected(|_, grant| grant.stack = "media".into(), "not for both");
        assert_rejected(|_, grant| grant.reason = "a\nb".into(), "one line");
        assert_rejected(|request, _| request.node = "m1".into(), "workers only");
    }
}
