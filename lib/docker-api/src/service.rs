//! Translates between Docker's service spec and Bulkhead's.
//!
//! Each of Docker's fields is one row of a table, with its shape and the functions that read and write it. A write changes only
//! what its field can express.
//!
//! Many values have several notations, such as `SIGQUIT` and `3`. A spec records the client's notation if it differs from ours.
//! That record is never trusted: it is reported only if writing it again would change nothing.

mod container;
mod endpoint;
mod files;
mod mounts;
mod rollback;
mod scheduling;

use bulkhead_proto::spec::validate::validate_change;
use bulkhead_proto::wire::{DockerNotation, ServiceSpec};
use serde_json::{Value, json};

use crate::error::ApiError;
use crate::shape::{Shape, amount, normalize_object, text};
pub(crate) use endpoint::published_ports;
pub use files::{Catalog, name_secrets};
pub use rollback::{note_update, previous_spec};
pub(crate) use scheduling::insert_defaults;

const NANOS_PER_MILLI: u64 = 1_000_000;

/// The result of a write. The error says what is wrong, without the name of the field.
type Written = Result<(), String>;

/// A field of Docker's service spec.
struct Field {
    path: &'static str,
    shape: Shape,
    /// The fields of Bulkhead's spec whose validation errors are about this field.
    reports: &'static [&'static str],
    /// Whether Docker reports the field even if a client has omitted it.
    is_always_reported: bool,
    read: fn(&ServiceSpec) -> Value,
    write: fn(&Value, &mut ServiceSpec) -> Written,
}

impl Field {
    const fn new(
        path: &'static str,
        shape: Shape,
        reports: &'static [&'static str],
        read: fn(&ServiceSpec) -> Value,
        write: fn(&Value, &mut ServiceSpec) -> Written,
    ) -> Self {
        Self {
            path,
            shape,
            reports,
            is_always_reported: false,
            read,
            write,
        }
    }

    /// Returns a field whose shape accepts only what is true of every task.
    const fn fixed(path: &'static str, shape: Shape) -> Self {
        Self::new(path, shape, &[], |_| Value::Null, |_, _| Ok(()))
    }

    const fn always_reported(self) -> Self {
        Self {
            is_always_reported: true,
            ..self
        }
    }

    /// Returns `spec` with `value`, or `None` if that is only another notation for what `spec` has.
    fn changed(&self, value: &Value, spec: &ServiceSpec) -> Result<Option<ServiceSpec>, ApiError> {
        let mut changed = spec.clone();
        (self.write)(value, &mut changed).map_err(|problem| ApiError::field(self.path, problem))?;
        Ok(((self.read)(&changed) != (self.read)(spec)).then_some(changed))
    }

    fn report(&self, spec: &ServiceSpec) -> Value {
        let recorded = spec
            .docker_notation
            .iter()
            .find(|notation| notation.field == self.path);
        recorded
            .filter(|_| !self.is_always_reported)
            .and_then(|notation| serde_json::from_str(&notation.json).ok())
            .and_then(|value| self.shape.normalize(self.path, &value).ok())
            .filter(|value| matches!(self.changed(value, spec), Ok(None)))
            .unwrap_or_else(|| (self.read)(spec))
    }
}

/// Returns all fields, in the order in which they are written.
fn fields() -> impl Iterator<Item = &'static Field> {
    [
        scheduling::FIELDS,
        container::FIELDS,
        mounts::FIELDS,
        files::FIELDS,
        endpoint::FIELDS,
    ]
    .into_iter()
    .flatten()
}

fn at<'a>(document: &'a Value, path: &str) -> &'a Value {
    path.split('.').fold(document, |parent, key| &parent[key])
}

fn at_mut<'a>(document: &'a mut Value, path: &str) -> &'a mut Value {
    path.split('.').fold(document, |parent, key| &mut parent[key])
}

/// Converts billionths, of a second or a CPU, to thousandths. It rounds up, so that a small value does not become the default.
fn millis(nanos: &Value) -> u64 {
    amount(nanos).div_ceil(NANOS_PER_MILLI)
}

fn nanos(millis: u64) -> u64 {
    millis.saturating_mul(NANOS_PER_MILLI)
}

/// Completes a write that cannot fail.
fn set<T>(field: &mut T, value: T) -> Written {
    *field = value;
    Ok(())
}

/// Returns `spec` in Docker's format.
pub(crate) fn report(spec: &ServiceSpec) -> Value {
    let mut document = json!({});
    for field in fields() {
        let value = field.report(spec);
        if !value.is_null() {
            *at_mut(&mut document, field.path) = value;
        }
    }
    document
}

/// Normalizes a field, or an object that contains fields.
fn normalize(path: &str, value: &Value) -> Result<Value, ApiError> {
    if let Some(field) = fields().find(|field| field.path == path) {
        return field.shape.normalize(path, value);
    }
    let prefix = if path.is_empty() {
        String::new()
    } else {
        format!("{path}.")
    };
    let keys = fields().filter_map(|field| field.path.strip_prefix(&prefix)?.split('.').next());
    let mut keys: Vec<(&str, ())> = keys.map(|key| (key, ())).collect();
    keys.sort_unstable();
    keys.dedup();
    normalize_object(path, value, &keys, |path, (), value| normalize(path, value))
}

/// The body of a request that creates or updates a service.
#[derive(Debug)]
pub struct ServiceRequest(Value);

impl ServiceRequest {
    /// Checks the shape of `body`, and looks up the objects that it refers to. A body without a name gets `default_name`.
    pub fn parse(body: &Value, default_name: &str, catalog: &Catalog) -> Result<Self, ApiError> {
        let mut document = normalize("", body)?;
        if document["Name"].is_null() {
            document["Name"] = default_name.into();
        }
        endpoint::resolve_networks(&mut document, &catalog.networks)?;
        files::resolve(&mut document, catalog)?;
        Ok(Self(document))
    }

    /// Returns the spec of a new service.
    pub fn to_spec(&self) -> Result<ServiceSpec, ApiError> {
        let mut spec = ServiceSpec::default();
        for field in fields() {
            (field.write)(at(&self.0, field.path), &mut spec)
                .map_err(|problem| ApiError::field(field.path, problem))?;
        }
        validate(spec, None)
    }

    /// Returns `current` with the fields of this request. It keeps everything that Docker's API cannot express.
    pub fn apply_to(&self, current: &ServiceSpec) -> Result<ServiceSpec, ApiError> {
        let reported = report(current);
        let is_edited = |path: &str| at(&self.0, path) != at(&reported, path);
        let mut spec = current.clone();
        scheduling::adopt_reported_parallelism(&mut spec);
        mounts::remove_anonymous(&reported, &self.0, &mut spec);
        for field in fields().filter(|field| is_edited(field.path)) {
            spec = field.changed(at(&self.0, field.path), &spec)?.unwrap_or(spec);
        }
        if (spec.global, spec.job.is_some()) != (current.global, current.job.is_some()) {
            return Err(ApiError::field(
                "Mode",
                "service mode change is not allowed; create another service",
            ));
        }
        if is_edited(container::IMAGE) && !text(at(&self.0, container::IMAGE)).contains('@') {
            container::unpin_image(&mut spec);
        }
        // As in Docker, every update runs a job again.
        if let Some(job) = &mut spec.job {
            job.iteration = job.iteration.wrapping_add(1);
        }
        validate(spec, Some(current))
    }

    /// Records the request's notation in `spec`, once the caller has pinned its image and named its anonymous volumes.
    pub fn record_notation(&self, spec: &mut ServiceSpec) {
        let differing = fields()
            .filter(|field| !field.is_always_reported && *at(&self.0, field.path) != (field.read)(spec));
        let notation = differing.map(|field| DockerNotation {
            field: field.path.to_owned(),
            json: at(&self.0, field.path).to_string(),
        });
        spec.docker_notation = notation.collect();
    }

    /// Returns a warning for each value that has no effect in Swarm either.
    pub fn warnings(&self) -> Vec<String> {
        scheduling::warnings(&self.0)
            .chain(endpoint::warnings(&self.0))
            .collect()
    }
}

/// Applies the managers' rules, so that their errors name Docker's fields.
fn validate(spec: ServiceSpec, current: Option<&ServiceSpec>) -> Result<ServiceSpec, ApiError> {
    let Err(errors) = validate_change(&spec, current) else {
        return Ok(spec);
    };
    let messages = errors.iter().map(|error| {
        let name = error.field.split(['.', '[', ':']).next().unwrap_or_default();
        match fields().find(|field| field.reports.contains(&name)) {
            Some(field) => format!("{}: {error}", field.path),
            None => error.to_string(),
        }
    });
    Err(ApiError::BadRequest(Vec::from_iter(messages).join("; ")))
}

#[cfg(test)]
mod tests;
