use std::pin::pin;
use std::task::{Context, Poll, Waker};

use bulkhead_proto::object::IntoObject as _;
use bulkhead_proto::wire::{self, ClusterStatus, Label, ListItem, ServiceSpec, ServiceVersion};

use super::*;
use crate::response::SystemInfo;
use crate::{handle_get, view};

/// A cluster with one object of each kind. All have the name `shop_web`, the label `a=b`, and an ID of zeros.
struct Cluster;

impl ClusterStateReader for Cluster {
    async fn list(&self, kind: Kind) -> Result<Vec<DockerObject>, ApiError> {
        let (id, name) = (vec![0; 16], "shop_web".to_owned());
        let labels = vec![Label {
            key: "a".into(),
            value: "b".into(),
        }];
        let spec = Some(ServiceSpec {
            name: name.clone(),
            labels: labels.clone(),
            ..Default::default()
        });
        let versions = vec![ServiceVersion {
            spec: spec.clone(),
            ..Default::default()
        }];
        macro_rules! object {
            ($kind:ident { $($fields:tt)* }) => {
                wire::$kind { $($fields)*, id, ..Default::default() }.into_object()
            };
        }
        let object = match kind {
            Kind::Service => object!(Service { versions }),
            Kind::Task => object!(Task {
                service_id: id.clone(),
                node_id: id.clone()
            }),
            Kind::Node => object!(Node { name, labels }),
            Kind::Secret => object!(Secret { name, labels }),
            Kind::Config => object!(Config { name, labels }),
            Kind::Network => object!(Network { name, labels }),
            Kind::Volume => object!(Volume { name, labels }),
            _ => object!(Image {
                name,
                superseded: true
            }),
        };
        let item = ListItem {
            object: Some(object),
            spec,
            service_name: "shop_web".into(),
            ..Default::default()
        };
        Ok(Vec::from_iter(view::object(
            &item,
            &ClusterStatus::default(),
            &view::NoReachableAddresses,
        )))
    }

    async fn info(&self) -> Result<SystemInfo, ApiError> {
        Ok(SystemInfo::default())
    }
}

fn now<T>(future: impl Future<Output = T>) -> T {
    match pin!(future).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(result) => result,
        Poll::Pending => panic!("the cluster does no I/O"),
    }
}

fn listed(kind: Kind, filters: &str) -> Result<usize, ApiError> {
    let query = QueryParameters::parse(&format!("filters={filters}"))?;
    Ok(now(list_filtered(&Cluster, kind, &query))?.len())
}

#[test]
fn every_filter_tells_objects_apart_or_is_rejected_by_name() {
    for kind in [
        Kind::Service,
        Kind::Task,
        Kind::Node,
        Kind::Secret,
        Kind::Config,
        Kind::Network,
        Kind::Volume,
        Kind::Image,
    ] {
        let driver = if kind == Kind::Volume { "local" } else { "overlay" };
        for (key, matching, other) in [
            ("id", "aaa", "b"),
            ("name", "shop", "other"),
            ("names", "shop_web", "shop"),
            ("label", "a=b", "a=c"),
            ("node.label", "a", "b"),
            ("mode", "replicated", "replicated-job"),
            ("runtime", "container", "plugin"),
            ("service", "shop_web", "shop"),
            ("node", "shop_web", "shop"),
            ("desired-state", "running", "shutdown"),
            ("role", "worker", "manager"),
            ("membership", "accepted", "pending"),
            ("driver", driver, "bridge"),
            ("scope", "swarm", "local"),
            ("type", "custom", "builtin"),
            ("dangling", "true", "0"),
            ("reference", "sh*", "sh"),
            ("color", "red", "blue"),
        ] {
            let with = |value: &str| listed(kind, &format!(r#"{{"{key}":["{value}"]}}"#));
            if filters_of(kind).contains(&key) {
                let is_engine_label = (kind, key) == (Kind::Node, "label");
                assert_eq!(
                    with(matching),
                    Ok(usize::from(!is_engine_label)),
                    "{kind:?} {key}"
                );
                assert!(
                    matches!(with(other), Ok(0) | Err(ApiError::NotFound(_))),
                    "{kind:?} {key}"
                );
            } else {
                assert!(
                    with(matching)
                        .expect_err(key)
                        .to_string()
                        .contains(&format!("'{key}'"))
                );
            }
        }
    }
}

#[test]
fn filter_values_are_combined_as_in_docker() {
    for (kind, filters, expected) in [
        (Kind::Service, "%7B%22name%22%3A%7B%22shop%22%3Atrue%7D%7D", 1),
        (Kind::Service, r#"{"name":["other","shop_web"]}"#, 1),
        (Kind::Service, r#"{"name":["web"]}"#, 0),
        (Kind::Network, r#"{"name":["web$"]}"#, 1),
        (Kind::Service, r#"{"label":["a=b","a"]}"#, 1),
        (Kind::Service, r#"{"label":["a=b","other"]}"#, 0),
        (Kind::Service, r#"{"label":["a"],"mode":["global"]}"#, 0),
    ] {
        assert_eq!(listed(kind, filters), Ok(expected), "{filters}");
    }
}

#[test]
fn parameter_that_would_be_ignored_is_rejected_by_name() {
    let paths = [
        "/version",
        "/info",
        "/swarm",
        "/services",
        "/tasks",
        "/volumes",
        "/images/json",
        "/nodes/shop_web",
    ];
    let unknown = paths.map(|path| (path, "color=red", "'color'"));
    for (path, query, name) in unknown.into_iter().chain([
        ("/services", "filters=name", "'filters'"),
        ("/services", r#"filters={"name":"web"}"#, "'filters'"),
        ("/services", r#"filters={"mode":["all"]}"#, "'mode'"),
        ("/networks", r#"filters={"name":["(a{999}){999}"]}"#, "'name'"),
        ("/networks/shop_web", "verbose=1", "'verbose'"),
        ("/tasks", "status=1", "'status'"),
    ]) {
        let response =
            QueryParameters::parse(query).and_then(|query| now(handle_get(&Cluster, path, &query)));
        assert!(
            response.expect_err(query).to_string().contains(name),
            "{path}?{query}"
        );
    }
}

#[test]
fn named_volume_is_pruned_only_on_request() {
    for (filters, expected) in [
        ("{}", 0),
        (r#"{"all":["true"]}"#, 1),
        (r#"{"all":["true"],"label!":["a"]}"#, 0),
        (r#"{"all":["true"],"label":["b"]}"#, 0),
    ] {
        let query = QueryParameters::parse(&format!("filters={filters}")).expect("valid");
        assert_eq!(
            now(list_prunable(&Cluster, Kind::Volume, &query))
                .expect("valid")
                .len(),
            expected,
            "{filters}"
        );
    }
}

#[test]
fn object_is_found_by_its_name_or_a_unique_prefix_of_its_id() {
    let objects = [("abcd", "web"), ("abff", "db")];
    let find = |selector: &str| {
        crate::object::find(
            &objects,
            selector,
            |object| object.0.to_owned(),
            |object| object.1 == selector,
        )
    };
    assert_eq!(
        ["", "ab", "abc", "db"].map(find),
        [None, None, objects.first(), objects.last()]
    );
}
