//! Validates a service spec without the cluster's state, for the managers and for `stack validate`. All errors are
//! reported together, each with its field and a suggested correction.
//!
//! Anything that the launcher would reject later is rejected here, while the user is still waiting for
//! the result. Zero and empty values mean the default. Defaults are filled in when a task starts, so that a
//! spec records what was requested. Errors never contain the values of environment variables, which may be
//! misplaced secrets.

mod additions;
mod lifecycle;
mod mounts;
mod names;
mod network;
mod placement;
mod process;
mod routes;

pub use process::{NAMESPACED_SYSCTLS, ULIMIT_NAMES};
pub use routes::validate_route_neighbors;

use std::fmt;
use std::ops::RangeInclusive;

use prost::Message as _;

pub use self::additions::{DEFAULT_CAPABILITIES, is_available_capability, is_engine_socket};
use crate::port::find_port_conflict;
use crate::selector::{self, NameError};
use crate::text::{is_alphanumeric_or, is_printable, printable};
use crate::wire::{self, ServiceSpec};
use crate::{label, limits};

/// Maximum number of errors in one response. Further errors are usually repetitions.
const MAX_ERRORS: usize = 64;
// The launcher has the same bounds.
const TMPFS_BYTES: RangeInclusive<u64> = 4_096..=1 << 36;
/// The range of a memory limit or reservation.
pub const MEMORY_BYTES: RangeInclusive<u64> = 4 << 20..=1 << 48;
/// Maximum limit on a task's processes.
pub const MAX_PIDS: u32 = 100_000;
/// Maximum length of a list that has no limit of its own.
const MAX_LIST_ENTRIES: usize = limits::MAX_SPEC_LIST_ENTRIES;
const MAX_PATH_BYTES: usize = 4_096;
/// The range of a service's priority.
pub const PRIORITY_RANGE: RangeInclusive<i32> = -1_000..=1_000;
const CLEAN_PATH_HINT: &str = "use an absolute path without '.', '..' or '//'";

/// A validation error in one field of a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FieldError {
    /// The path of the field, such as `ports[1].host`.
    pub field: String,
    /// A description of the problem.
    pub problem: String,
    /// A suggested correction.
    pub hint: &'static str,
}

impl fmt::Display for FieldError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}; {}", self.field, self.problem, self.hint)
    }
}

/// Converts a [`NameError`] to a validation error for `field`.
pub fn invalid_name(field: &str, error: &NameError) -> FieldError {
    FieldError {
        field: field.to_owned(),
        problem: error.to_string(),
        hint: error.hint(),
    }
}

/// Validates the labels of one object.
pub fn validate_labels(field: &str, labels: &[wire::Label]) -> Vec<FieldError> {
    let mut check = FieldValidator::default();
    check.check_labels(field, labels);
    check.0
}

/// Validates a service spec. The caller resolves references to images and secrets.
///
/// # Errors
/// Returns all validation errors, up to a fixed limit.
pub fn validate_spec(spec: &ServiceSpec) -> Result<(), Vec<FieldError>> {
    validate_change(spec, None)
}

/// Validates a spec that replaces `current`, like [`validate_spec`]. It may keep the settings that only release 0.1 accepted.
///
/// # Errors
/// Returns all validation errors, up to a fixed limit.
pub fn validate_change(spec: &ServiceSpec, current: Option<&ServiceSpec>) -> Result<(), Vec<FieldError>> {
    let mut check = FieldValidator::default();
    check.check_name("name", &spec.name);
    check.check_labels("labels", &spec.labels);
    check.check_labels("container_labels", &spec.container_labels);
    check.check_len("docker_notation", &spec.docker_notation, MAX_LIST_ENTRIES);
    check.at_most("replicas", spec.replicas, limits::MAX_REPLICAS);
    if spec.backup.is_none() {
        check.check_image(&spec.image_name);
    } else if let Err(error) = crate::backup::check_spec(spec) {
        check.add("backup", error.to_string(), error.hint());
    }
    check.check_platform(&spec.platform);
    check.check_pull_policy(&spec.pull_policy);
    // A single empty word removes the image's entrypoint.
    if spec.command != [""] {
        check.check_command("command", &spec.command);
    }
    check.check_arguments("arguments", &spec.arguments);
    check.check_environment(&spec.environment);
    check.check_user(&spec.user);
    check.check_groups(&spec.groups);
    check.check_enum::<wire::Sandbox>("sandbox", spec.sandbox);
    let mounted = check.check_mounts(spec);
    check.check_host_network(spec);
    check.check_files(spec, mounted);
    check.check_ports(&spec.ports);
    check.check_routes(spec);
    check.check_upstreams(spec);
    check.check_networks(spec);
    check.check_names(spec);
    check.check_policy(spec);
    check.check_egress(spec);
    check.check_constraints(spec);
    check.check_resources(spec);
    check.check_placement(spec);
    check.check_lifecycle(spec);
    check.check_health(spec.health.as_ref());
    check.check_process(spec);
    check.check_additions(spec, current.unwrap_or(&ServiceSpec::default()));
    let bytes = spec.encoded_len();
    if bytes > limits::MAX_SPEC_BYTES {
        let problem = format!("{bytes} bytes; the limit is {}", limits::MAX_SPEC_BYTES);
        check.add("spec", problem, "move large data into the image or a secret");
    }
    if check.0.is_empty() { Ok(()) } else { Err(check.0) }
}

/// Validates the services of a stack, each by itself and against the others. Returns each error with the name of its
/// service, or of the stack.
pub fn validate_stack(services: &[ServiceSpec]) -> Vec<(&str, FieldError)> {
    if let [first, ..] = services
        && services.len() > limits::MAX_STACK_SERVICES
    {
        let mut check = FieldValidator::default();
        check.check_len("services", services, limits::MAX_STACK_SERVICES);
        return check
            .0
            .into_iter()
            .map(|error| (first.stack.as_str(), error))
            .collect();
    }
    let mut errors = Vec::new();
    for (position, spec) in services.iter().enumerate() {
        let mut check = FieldValidator(validate_spec(spec).err().unwrap_or_default());
        if check.0.is_empty()
            && let Some((other, port)) = find_port_conflict(services[..position].iter(), spec, &[])
        {
            let problem = format!("service {} already publishes port {port}", other.name);
            check.add(
                "ports",
                problem,
                "publish another port, or use mode=host in both services",
            );
        }
        if check.0.is_empty() {
            check.0 = validate_route_neighbors(spec, None, &services[..position]);
        }
        errors.extend(check.0.into_iter().map(|error| (spec.name.as_str(), error)));
    }
    errors
}

/// Collects validation errors.
#[derive(Default)]
struct FieldValidator(Vec<FieldError>);

/// Validation rules that apply to many fields.
impl FieldValidator {
    fn add(&mut self, field: &str, what: impl Into<String>, hint: &'static str) {
        if self.0.len() < MAX_ERRORS {
            let field = field.to_owned();
            let what = what.into();
            self.0.push(FieldError {
                field,
                problem: what,
                hint,
            });
        }
    }

    fn at_most<N: PartialOrd + fmt::Display>(&mut self, field: &str, value: N, limit: N) {
        if value > limit {
            self.add(
                field,
                format!("{value}; the limit is {limit}"),
                "use a smaller value",
            );
        }
    }

    /// Checks the length of a list.
    fn check_len<T>(&mut self, field: &str, list: &[T], limit: usize) {
        self.at_most(&format!("{field}: entries"), list.len(), limit);
    }

    /// Checks the length of a list, and returns its entries up to the limit, with their field paths.
    fn checked_entries<'a, T>(
        &mut self,
        field: &'a str,
        list: &'a [T],
        limit: usize,
    ) -> impl Iterator<Item = (String, &'a T)> + use<'a, T> {
        self.check_len(field, list, limit);
        with_field_paths(field, list, limit)
    }

    /// Reports `text` as a duplicate unless `is_new` is set.
    fn check_unique(&mut self, is_new: bool, field: &str, text: &str) {
        if !is_new {
            self.add(
                field,
                format!("{} is listed twice", quoted(text)),
                "remove the duplicate",
            );
        }
    }

    /// Checks that a number is a variant of the enum `E`.
    fn check_enum<E: TryFrom<i32>>(&mut self, field: &str, number: i32) {
        if E::try_from(number).is_err() {
            let what = format!("unknown value {number}");
            self.add(field, what, "use the same version for the CLI and the managers");
        }
    }

    /// Checks the name of a service, which need not exist yet.
    fn check_name(&mut self, field: &str, name: &str) {
        if let Err(error) = selector::validate_member_name(name) {
            self.add(field, error.to_string(), error.hint());
        }
    }

    fn check_clean_path(&mut self, field: &str, path: &str) {
        if !is_clean_path(path) {
            let problem = format!("{} is not a normalized absolute path", quoted(path));
            self.add(field, problem, CLEAN_PATH_HINT);
        }
    }

    fn check_labels(&mut self, field: &str, labels: &[wire::Label]) {
        self.check_len(field, labels, limits::MAX_LABELS);
        for (position, error) in label::errors(labels) {
            self.add(&format!("{field}[{position}]"), error.to_string(), error.hint());
        }
    }
}

/// Returns the first `limit` entries of a list, each with its field path, such as `ports[1]`. Further entries are not
/// checked, because some checks take quadratic time.
fn with_field_paths<'a, T>(
    field: &'a str,
    list: &'a [T],
    limit: usize,
) -> impl Iterator<Item = (String, &'a T)> {
    let with_field = move |(number, entry)| (format!("{field}[{number}]"), entry);
    list.iter().take(limit).enumerate().map(with_field)
}

/// Returns whether `text` consists of 1 to `max_len` letters, digits, '.', '_' and '-'.
fn is_word(text: &str, max_len: usize) -> bool {
    (1..=max_len).contains(&text.len()) && is_alphanumeric_or(text, "._-")
}

/// Truncates, escapes and quotes untrusted text for an error message.
fn quoted(text: &str) -> String {
    let prefix: String = text.chars().take(80).collect();
    format!("'{}'", printable(&prefix))
}

/// Returns whether `path` is a host path that can be granted. This includes `/`.
pub fn is_host_path(path: &str) -> bool {
    path == "/" || is_clean_path(path)
}

fn is_clean_path(path: &str) -> bool {
    let is_name = |part: &str| !matches!(part, "" | "." | "..") && part.len() <= 255;
    path.len() < MAX_PATH_BYTES
        && is_printable(path)
        && path.starts_with('/')
        && path[1..].split('/').all(is_name)
}

#[cfg(test)]
mod tests;
