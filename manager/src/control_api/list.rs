//! Lists of objects: one way for all kinds, page by page.

use bulkhead_proto::limits;
use bulkhead_proto::wire::{Kind, ListRequest, ListResponse, Listed, Service, object::Object as Any};
use bulkhead_raft::state::{IntoObject as _, State};
use prost::Message as _;
use tonic::Status;

use super::object::{all_from, asked, find_any, newest, node_name};
use super::{grants, services, tasks, volumes};

/// Bytes of one page: half of a message, so that one large object more still fits.
const PAGE_BYTES: usize = limits::MESSAGE_BYTES / 2;

/// One page of the objects that a request asks for, or the one that it selects.
pub(super) fn list(state: &State, request: &ListRequest, now_ms: i64) -> Result<ListResponse, Status> {
    let what = asked(request.kind(), request.operators)?;
    let show = |object: &Any| listed(state, object, now_ms);
    let (objects, next) = match (what.kind, &*request.selector) {
        (Kind::Task, "") => page(tasks::wanted(state, request)?, &request.after, show),
        (_, "") => page(all_from(state, what, &request.after), &request.after, show),
        (_, selector) => {
            let object = find_any(state, what, selector)?;
            let mut one = show(object);
            // A config that is asked for by itself comes with its value, which is too long for lists.
            if let Any::Config(_) = object {
                one.object = Some(object.clone().into_object());
            }
            (vec![one], Vec::new())
        }
    };
    Ok(ListResponse {
        index: state.index(),
        objects,
        next,
    })
}

/// The objects after an id, as many as fit one answer. Objects come by id.
pub(super) fn page<'a>(
    objects: impl Iterator<Item = &'a Any>,
    after: &[u8],
    show: impl Fn(&Any) -> Listed,
) -> (Vec<Listed>, Vec<u8>) {
    let mut shown = Vec::new();
    let (mut bytes, mut last) = (0, Vec::new());
    for object in objects.filter(|it| it.id() > after) {
        let message = show(object);
        bytes += message.encoded_len();
        if !shown.is_empty() && (shown.len() >= limits::LIST_ENTRIES || bytes > PAGE_BYTES) {
            return (shown, last);
        }
        last = object.id().to_vec();
        shown.push(message);
    }
    (shown, Vec::new())
}

/// An object as lists show it: with the names of its node and of the services that use it, which follow from what refers to what.
/// Only where they follow from something else, or where there is more to say, has a kind a line here.
pub(super) fn listed(state: &State, object: &Any, now_ms: i64) -> Listed {
    let more = match object {
        Any::Service(it) => services::figures(state, it, now_ms),
        Any::Task(it) => tasks::context(state, it),
        _ => Listed::default(),
    };
    let mut services: Vec<String> = match object {
        Any::Volume(it) => names(volumes::services(state, it)),
        Any::Grant(it) => names(grants::services(state, it)),
        it => names(it.key().into_iter().flat_map(|key| state.users(key))),
    };
    services.sort_unstable();
    let references = object.references();
    let node = references.iter().find(|it| it.kind == Kind::Node);
    Listed {
        object: Some(object.shown().into_object()),
        node_name: node.map_or_else(String::new, |it| node_name(state, it.id)),
        services,
        ..more
    }
}

fn names<'a>(services: impl Iterator<Item = &'a Service>) -> Vec<String> {
    services
        .filter_map(newest)
        .map(|spec| spec.name.clone())
        .collect()
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::{Config, Secret};

    use super::super::testing::{secret, state};
    use super::*;

    #[test]
    fn a_page_ends_before_the_message_is_too_large_and_the_next_goes_on() {
        let large = |n| Secret {
            id: vec![n; 16],
            name: "x".repeat(PAGE_BYTES / 2 - 100),
            ..Default::default()
        };
        let large: Vec<Any> = (1..=9).map(|n| Any::Secret(Box::new(large(n)))).collect();
        let show = |it: &Any| Listed {
            object: Some(it.clone().into_object()),
            ..Default::default()
        };
        let (shown, next) = page(large.iter(), &[], show);
        assert_eq!((shown.len(), next), (2, vec![2; 16]));
        let (shown, next) = page(large.iter(), &[7; 16], show);
        assert_eq!((shown.len(), next), (2, vec![]));
    }

    #[test]
    fn a_list_shows_all_or_the_one_selected() {
        let config = Config {
            id: vec![7; 16],
            name: "site".into(),
            value: b"long".to_vec(),
            ..Default::default()
        };
        let state = state(
            (1..=9)
                .map(|n| secret(n, &format!("s{n}")))
                .chain([config.into_object()]),
        );
        let ask = |kind, selector: &str| {
            let request = ListRequest {
                selector: selector.into(),
                ..ListRequest::of(kind)
            };
            list(&state, &request, 0).expect("listed").objects
        };
        assert_eq!(ask(Kind::Secret, "").len(), 9);
        let one = ask(Kind::Secret, "s4");
        assert_eq!(one[0].of::<Secret>().expect("a secret").name, "s4");
        for (selector, value) in [("", &b""[..]), ("site", b"long")] {
            let found = ask(Kind::Config, selector);
            assert_eq!(found[0].of::<Config>().expect("a config").value, value);
        }
    }
}
