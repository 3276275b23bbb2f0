//! Applies the filters of a request to objects. As in Docker, all values of a label filter must match, and one of any other.

use bulkhead_proto::wire::Kind;
use regex::bytes::RegexSetBuilder;

use crate::ANONYMOUS_LABEL;
use crate::error::ApiError;
use crate::object::{DockerObject, find_by_selector};
use crate::query::QueryParameters;
use crate::response::Labels;
use crate::server::{ClusterStateReader, not_found};

/// Maximum length of the regular expressions of one filter. Tasks can send them to a proxy.
const MAX_PATTERN_BYTES: usize = 4 << 10;
/// Maximum memory for the compiled form of those expressions.
const MAX_COMPILED_BYTES: usize = 128 << 10;

fn filters_of(kind: Kind) -> &'static [&'static str] {
    match kind {
        Kind::Service => &["id", "name", "label", "mode", "runtime"],
        Kind::Task => &[
            "id",
            "name",
            "label",
            "service",
            "node",
            "desired-state",
            "runtime",
            "_up-to-date",
        ],
        Kind::Node => &["id", "name", "label", "node.label", "role", "membership"],
        Kind::Secret | Kind::Config => &["id", "name", "names", "label"],
        Kind::Network => &["id", "name", "label", "driver", "scope", "type", "dangling"],
        Kind::Volume => &["name", "label", "driver", "dangling"],
        Kind::Image => &["reference", "dangling"],
        _ => &[],
    }
}

fn check_values(key: &str, values: &[String]) -> Result<(), ApiError> {
    let words: &[&str] = match key {
        "mode" => &["replicated", "global", "replicated-job", "global-job"],
        "desired-state" => &["ready", "running", "complete", "shutdown", "remove", "accepted"],
        "role" => &["manager", "worker"],
        "membership" => &["accepted", "pending"],
        "type" => &["custom", "builtin"],
        "dangling" | "all" => &["true", "1", "false", "0"],
        _ => return Ok(()),
    };
    match values
        .iter()
        .all(|value| words.contains(&value.to_ascii_lowercase().as_str()))
    {
        true => Ok(()),
        false => Err(ApiError::filter(key, format!("expected {}", words.join(" or ")))),
    }
}

/// Returns the objects of a kind that match the query's filters.
pub async fn list_filtered(
    cluster: &impl ClusterStateReader,
    kind: Kind,
    query: &QueryParameters,
) -> Result<Vec<DockerObject>, ApiError> {
    query.allow_filters(filters_of(kind))?;
    let mut objects = cluster.list(kind).await?;
    for (key, values) in query.filters.iter().filter(|(_, values)| !values.is_empty()) {
        check_values(key, values)?;
        match (kind, key.as_str()) {
            (_, "service") => {
                let ids = resolve(&cluster.list(Kind::Service).await?, Kind::Service, values)?;
                objects.retain(|object| {
                    object
                        .as_task()
                        .is_some_and(|task| ids.contains(&task.service_id))
                });
            }
            (_, "node") => {
                let ids = resolve(&cluster.list(Kind::Node).await?, Kind::Node, values)?;
                objects.retain(|object| object.as_task().is_some_and(|task| ids.contains(&task.node_id)));
            }
            // The Docker CLI uses this filter to wait for tasks of the newest spec.
            (_, "_up-to-date") => {
                let services = cluster.list(Kind::Service).await?;
                objects.retain(|object| is_up_to_date(object, &services));
            }
            (Kind::Network | Kind::Volume, "name" | "id") | (_, "reference") => {
                retain_matching(&mut objects, key, values)?
            }
            // This filter is for the labels of a node's engine, and there are none.
            (Kind::Node, "label") => objects.clear(),
            (_, "label" | "node.label") => objects.retain(|object| has_labels(object.labels(), values)),
            _ => objects.retain(|object| values.iter().any(|value| matches(object, key, value))),
        }
    }
    Ok(objects)
}

/// Returns the networks or volumes that a request to prune them selects. As from API 1.42, a named volume needs the filter `all`.
pub async fn list_prunable(
    cluster: &impl ClusterStateReader,
    kind: Kind,
    query: &QueryParameters,
) -> Result<Vec<DockerObject>, ApiError> {
    query.allow(&["filters"])?;
    query.allow_filters(if kind == Kind::Volume {
        &["label", "label!", "all"]
    } else {
        &["label", "label!"]
    })?;
    check_values("all", query.filter("all"))?;
    let includes_named = kind != Kind::Volume || query.filter("all").iter().any(|value| is_true(value));
    let excluded = query.filter("label!");
    let mut objects = cluster.list(kind).await?;
    objects.retain(|object| {
        let labels = object.labels();
        matches(object, "dangling", "true")
            && (includes_named || labels.contains_key(ANONYMOUS_LABEL))
            && has_labels(labels, query.filter("label"))
            && (excluded.is_empty() || !has_labels(labels, excluded))
    });
    Ok(objects)
}

fn resolve(objects: &[DockerObject], kind: Kind, selectors: &[String]) -> Result<Vec<String>, ApiError> {
    let id_of = |selector: &String| match find_by_selector(objects, selector) {
        Some(object) => Ok(object.id().to_owned()),
        None => Err(not_found(kind, selector)),
    };
    selectors.iter().map(id_of).collect()
}

fn is_up_to_date(object: &DockerObject, services: &[DockerObject]) -> bool {
    let Some(task) = object.as_task() else {
        return false;
    };
    let mut services = services.iter().filter_map(DockerObject::as_service);
    services.any(|service| service.meta.id == task.service_id && service.spec_version == task.spec_version)
}

/// Applies a filter whose values are regular expressions, or shell patterns for the names of images.
fn retain_matching(objects: &mut Vec<DockerObject>, key: &str, values: &[String]) -> Result<(), ApiError> {
    let invalid = || ApiError::filter(key, "the pattern is invalid or too large");
    if values.iter().map(String::len).sum::<usize>() > MAX_PATTERN_BYTES {
        return Err(invalid());
    }
    let patterns = values.iter().map(|value| match key {
        "reference" => format!(
            "^{}([:@][^/]*)?$",
            value
                .replace('.', r"\.")
                .replace('?', "[^/]")
                .replace('*', "[^/]*")
        ),
        _ => value.clone(),
    });
    let set = RegexSetBuilder::new(patterns)
        .unicode(false)
        .size_limit(MAX_COMPILED_BYTES)
        .build()
        .map_err(|_| invalid())?;
    objects.retain(|object| match (object, key) {
        (DockerObject::Image(image), _) => image
            .repo_tags
            .iter()
            .chain(&image.repo_digests)
            .any(|name| set.is_match(name.as_bytes())),
        (_, "id") => set.is_match(object.id().as_bytes()),
        _ => set.is_match(object.name().as_bytes()),
    });
    Ok(())
}

fn has_labels(labels: &Labels, wanted: &[String]) -> bool {
    wanted.iter().all(|label| match label.split_once('=') {
        Some((key, expected)) => labels.get(key).is_some_and(|actual| actual == expected),
        None => labels.contains_key(label),
    })
}

fn is_true(value: &str) -> bool {
    value == "1" || value.eq_ignore_ascii_case("true")
}

fn matches(object: &DockerObject, key: &str, value: &str) -> bool {
    let is = |field: &str| field.eq_ignore_ascii_case(value);
    match (object, key) {
        (_, "id") => object.id().starts_with(value),
        (_, "name") => object.name().get(..value.len()).is_some_and(is),
        (_, "names") => object.name() == value,
        (_, "runtime") => is("container"),
        (_, "membership") => is("accepted"),
        (_, "type") => is("custom"),
        (DockerObject::Service(service), "mode") => {
            crate::shape::entries(&service.spec["Mode"]).any(|(mode, _)| is(&mode.replace("Job", "-job")))
        }
        (DockerObject::Task(task), "desired-state") => is(task.desired_state),
        (DockerObject::Node(node), "role") => is(node.spec.role),
        (DockerObject::Network(network), "driver") => is(network.driver),
        (DockerObject::Network(network), "scope") => is(network.scope),
        (DockerObject::Network(network), "dangling") => network.is_used != is_true(value),
        (DockerObject::Volume(volume), "driver") => is(volume.driver),
        (DockerObject::Volume(volume), "dangling") => volume.is_used != is_true(value),
        (DockerObject::Image(image), "dangling") => image.repo_tags.is_empty() == is_true(value),
        _ => false,
    }
}

#[cfg(test)]
mod tests;
