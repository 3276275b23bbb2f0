//! Grants: each lets a stack or a service use a folder, a device or the network of a host, and records who allowed it, why and until when.

use bulkhead_proto::grant::{OfHost, command, covers, missing};
use bulkhead_proto::text::is_printable;
use bulkhead_proto::wire::{CreateGrantRequest, Grant, Node, Role, Service, ServiceSpec};
use bulkhead_proto::{Code, limits};
use bulkhead_raft::state::State;
use tonic::Status;

use super::change::Plan;
use super::check;
use super::object::{find_if_named, newest};
use crate::validate::is_host_path;

/// The id that the client chose.
pub(super) fn id(request: &CreateGrantRequest) -> &[u8] {
    request.grant.as_ref().map_or(&[], |it| &it.id)
}

/// A new grant. Who asks for it is its owner, as of every object.
pub(super) fn create(state: &State, request: &CreateGrantRequest, now_ms: i64) -> Result<Plan, Status> {
    let asked = request.grant.clone().unwrap_or_default();
    let is_network = asked.host_network && asked.host_folder.is_empty() && !asked.read_only;
    if !is_network && (asked.host_network || !is_host_path(&asked.host_folder)) {
        let why = "this is no plain path of a host, like /srv/media; a grant is either for one such path or for the host's network";
        return Err(check::invalid("host folder", why));
    }
    match (&*asked.stack, &*asked.service) {
        ("", "") => return Err(check::invalid("stack", "a grant is for a stack or a service")),
        (stack, "") => check::name(stack)?,
        ("", service) => super::networks::check_name(service)?,
        _ => {
            return Err(check::invalid(
                "stack",
                "a grant is for a stack or for a service, not for both",
            ));
        }
    }
    if asked.reason.chars().count() > limits::REASON_CHARS || !is_printable(&asked.reason) {
        let why = format!(
            "it must be one line of at most {} characters",
            limits::REASON_CHARS
        );
        return Err(check::invalid("reason", &why));
    }
    let node = find_if_named::<Node>(state, &request.node)?;
    if node.is_some_and(|it| it.role() != Role::Worker) {
        return Err(check::invalid("node", "tasks run on workers only"));
    }
    let ttl = i64::try_from(request.ttl_ms).unwrap_or(i64::MAX);
    let grant = Grant {
        node_id: node.map_or_else(Vec::new, |it| it.id.clone()),
        ends_at: if ttl == 0 { 0 } else { now_ms.saturating_add(ttl) },
        ..asked
    };
    Ok(Plan::about(&grant.id).create(grant.clone()))
}

/// The services that make use of a grant.
pub(super) fn services<'a>(state: &'a State, grant: &'a Grant) -> impl Iterator<Item = &'a Service> {
    let uses = |spec: &ServiceSpec| OfHost::of(spec).any(|it| covers(grant, spec, it));
    state.services().filter(move |it| newest(it).is_some_and(uses))
}

/// Whether a service is granted all that it asks for of its host.
pub(super) fn check(state: &State, spec: &ServiceSpec) -> Result<(), Status> {
    if OfHost::of(spec).next().is_none() {
        return Ok(());
    }
    let grants: Vec<&Grant> = state.all().collect();
    let Some(missing) = missing(&grants, spec) else {
        return Ok(());
    };
    Err(Code::Denied.refuse(
        format!("{} is not granted {missing}", spec.name),
        format!("leave it out, or grant it: `{}`", command(spec, missing)),
    ))
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::HostFolder;

    use super::super::list::listed;
    use super::super::object::Stored as _;
    use super::super::testing::{applied, node, plan, refused, service, state};
    use super::*;

    fn request(edit: impl FnOnce(&mut CreateGrantRequest, &mut Grant)) -> CreateGrantRequest {
        let mut grant = Grant {
            id: vec![3; 16],
            host_folder: "/srv/media".into(),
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
    fn a_service_has_of_its_host_what_it_is_granted() {
        let folder = HostFolder {
            source: "/srv/media/films".into(),
            path: "/films".into(),
            read_only: true,
        };
        let web = service(9, "web", 1, |spec| spec.host_folders = vec![folder]);
        let mut state = state([web, node(1, "nas", Role::Worker)]);
        let spec = newest(state.services().next().expect("web"))
            .expect("a spec")
            .clone();
        let status = check(&state, &spec).expect_err("nobody granted it");
        let command = "`bulkhead grant create host-folder /srv/media/films --service web --read-only`";
        refused(&status, Code::Denied, "films of the host", command);

        let request = request(|request, _| request.node = "nas".into());
        let made = plan(create(&state, &request, 7).expect("planned"));
        applied(&mut state, &request.request_id, made);
        check(&state, &spec).expect("granted");
        let grant = state.all::<Grant>().next().expect("made");
        assert_eq!((grant.ends_at, &grant.node_id[..]), (1_007, &[1; 16][..]));
        let shown = listed(&state, &grant.clone().into_any(), 0);
        assert_eq!(
            (&*shown.node_name, &shown.services[..]),
            ("nas", &["web".to_owned()][..])
        );
    }

    #[test]
    fn what_no_grant_can_say_is_refused() {
        let state = state([node(1, "m1", Role::Manager)]);
        let refuses = |edit: fn(&mut CreateGrantRequest, &mut Grant), message: &str| {
            let status = create(&state, &request(edit), 7).expect_err(message);
            refused(&status, Code::BadField, message, "");
        };
        refuses(|_, it| it.host_folder = "srv".into(), "no plain path");
        refuses(|_, it| it.host_folder = "/srv/../etc".into(), "no plain path");
        refuses(|_, it| it.service.clear(), "for a stack or a service");
        refuses(|_, it| it.stack = "media".into(), "not for both");
        refuses(|_, it| it.reason = "a\nb".into(), "one line");
        refuses(|it, _| it.node = "m1".into(), "workers only");
    }
}
