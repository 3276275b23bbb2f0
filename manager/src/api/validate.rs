//! Validates a user's request before it changes the state. All errors are reported together, each with
//! its field and a suggested correction.
//!
//! Anything that the launcher would reject later is rejected here, while the user is still waiting for
//! the result. Zero and empty values mean the default. Defaults are filled in when a task starts, so that a
//! spec records what was requested. Errors never contain the values of environment variables, which may be
//! misplaced secrets.

mod names;

use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;
use std::ops::RangeInclusive;

use bulkhead_proto::constraint::{NodeAttribute, PlacementConstraint};
use bulkhead_proto::egress::EgressDestination;
use bulkhead_proto::grant::{is_device, is_valid_device_target};
use bulkhead_proto::selector::{self, NameError};
use bulkhead_proto::text::{is_alphanumeric_or, is_printable, printable, variable_name};
use bulkhead_proto::wire::{self, ServiceSpec};
use bulkhead_proto::{limits, policy};
use prost::Message as _;

use crate::controllers::orchestrator::cron;
use crate::controllers::scheduler::SLOT_PLACEHOLDER;

/// Maximum number of errors in one response. Further errors are usually repetitions.
const MAX_ERRORS: usize = 64;
// The launcher has the same bounds.
const TMPFS_BYTES: RangeInclusive<u64> = 4_096..=1 << 36;
pub(super) const MEMORY_BYTES: RangeInclusive<u64> = 4 << 20..=1 << 48;
const CPU_MILLIS: RangeInclusive<u64> = 10..=10_000_000;
pub(super) const MAX_PIDS: u32 = 100_000;
/// Maximum length of a list that has no limit of its own.
const MAX_LIST_ENTRIES: usize = limits::MAX_SPEC_LIST_ENTRIES;
const MAX_TMPFS_MOUNTS: usize = 16;
const MAX_PATH_BYTES: usize = 4_096;
pub(super) const PRIORITY_RANGE: RangeInclusive<i32> = -1_000..=1_000;
/// The shortest time between two health checks.
const MIN_HEALTH_INTERVAL_MS: u64 = 100;
const MAX_HEALTH_RETRIES: u32 = 1_000;
/// One day in milliseconds: the upper limit for a delay, grace period or monitor period in a service spec.
const DAY_MS: u64 = 86_400_000;
/// Mount points that the sandbox reserves in every task.
const RESERVED_PATHS: [&str; 5] = ["/proc", "/sys", "/dev", "/run/secrets", "/workload-api.sock"];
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
    let mut check = FieldValidator::default();
    check.check_name("name", &spec.name);
    check.check_labels("labels", &spec.labels);
    check.at_most("replicas", spec.replicas, limits::MAX_REPLICAS);
    check.check_image(&spec.image_name);
    check.check_platform(&spec.platform);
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
    let bytes = spec.encoded_len();
    if bytes > limits::MAX_SPEC_BYTES {
        let problem = format!("{bytes} bytes; the limit is {}", limits::MAX_SPEC_BYTES);
        check.add("spec", problem, "move large data into the image or a secret");
    }
    if check.0.is_empty() { Ok(()) } else { Err(check.0) }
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

    /// Checks the name of a service or network, which need not exist yet.
    fn check_name(&mut self, field: &str, name: &str) {
        if let Err(error) = selector::validate_member_name(name) {
            self.add(field, error.to_string(), error.hint());
        }
    }

    /// Checks a string that is passed to `execve`: an argument or an environment variable.
    fn check_exec_string(&mut self, field: &str, text: &str, max_bytes: usize) {
        self.at_most(field, text.len(), max_bytes);
        if text.contains('\0') {
            self.add(
                field,
                "contains a NUL byte",
                "remove it: the kernel does not accept NUL bytes",
            );
        }
    }

    /// Checks that a path is a valid mount point.
    fn check_mount_point(&mut self, field: &str, path: &str) {
        self.check_clean_path(field, path);
        if RESERVED_PATHS.iter().any(|directory| is_within(path, directory)) {
            let problem = format!("{} is reserved by the sandbox", quoted(path));
            let hint = "choose a path outside of /proc, /sys, /dev, /run/secrets and /workload-api.sock";
            self.add(field, problem, hint);
        }
    }

    fn check_clean_path(&mut self, field: &str, path: &str) {
        if !is_clean_path(path) {
            let problem = format!("{} is not a normalized absolute path", quoted(path));
            self.add(field, problem, CLEAN_PATH_HINT);
        }
    }
}

/// Validation rules for each part of a service spec.
impl FieldValidator {
    fn check_labels(&mut self, field: &str, labels: &[wire::Label]) {
        let mut keys = BTreeSet::new();
        for (field, wire::Label { key, value }) in self.checked_entries(field, labels, limits::MAX_LABELS) {
            if key.is_empty() || !is_alphanumeric_or(key, "._-/") {
                let problem = format!("{} is not a valid label key", quoted(key));
                self.add(&field, problem, "use letters, digits, '.', '_', '-' and '/'");
            }
            self.at_most(
                &field,
                key.len().max(value.chars().count()),
                limits::MAX_LABEL_CHARS,
            );
            if !is_printable(value) {
                let problem = format!("the value {} has an unprintable character", quoted(value));
                self.add(&field, problem, "remove that character");
            }
            self.check_unique(keys.insert(key), &field, key);
        }
    }

    fn check_image(&mut self, name: &str) {
        if name.is_empty() || name.contains(char::is_whitespace) || !is_printable(name) {
            let problem = format!("{} is not a valid image name", quoted(name));
            self.add("image", problem, "use NAME:TAG, as shown by `image ls`");
        }
        self.at_most("image", name.chars().count(), limits::MAX_IMAGE_REFERENCE_CHARS);
    }

    fn check_platform(&mut self, name: &str) {
        if !name.is_empty() && bulkhead_proto::platform::parse(name).as_deref() != Ok(name) {
            let problem = format!("{} is not a valid platform", quoted(name));
            self.add("platform", problem, "use linux/amd64 or linux/arm64");
        }
    }

    fn check_command(&mut self, field: &str, words: &[String]) {
        self.check_arguments(field, words);
        if words.first().is_some_and(String::is_empty) {
            let hint = "specify an executable, or omit the command to use the image's default";
            self.add(field, "the executable name is empty", hint);
        }
    }

    fn check_arguments(&mut self, field: &str, words: &[String]) {
        for (field, word) in self.checked_entries(field, words, limits::MAX_ARGUMENTS) {
            self.check_exec_string(&field, word, limits::MAX_ARGUMENT_BYTES);
        }
    }

    fn check_environment(&mut self, entries: &[String]) {
        let mut names = BTreeSet::new();
        for (field, entry) in self.checked_entries("environment", entries, limits::MAX_ENVIRONMENT_ENTRIES) {
            let name = variable_name(entry);
            if name.is_none() {
                let hint = "use NAME=value; pass confidential values as secrets";
                self.add(&field, "not in the form NAME=value", hint);
            }
            self.check_exec_string(&field, entry, limits::MAX_ENVIRONMENT_ENTRY_BYTES);
            if let Some(name) = name {
                self.check_unique(names.insert(name), &field, name);
            }
        }
    }

    /// Checks `user` or `user:group`. Each part is a numeric id or a name defined in the image.
    fn check_user(&mut self, user: &str) {
        if !user.is_empty() && !user.splitn(2, ':').all(is_account) {
            let hint = "use USER or USER:GROUP, each a name defined in the image or an id from 0 to 65534";
            self.add("user", format!("{} is not a valid user", quoted(user)), hint);
        }
    }

    fn check_groups(&mut self, groups: &[String]) {
        for (field, group) in self.checked_entries("groups", groups, MAX_LIST_ENTRIES) {
            if !is_account(group) {
                let hint = "use a name defined in the image, or an id from 0 to 65534";
                self.add(&field, format!("{} is not a valid group", quoted(group)), hint);
            }
        }
    }

    /// Checks tmpfs mounts, volumes and bind mounts, and returns their mount points.
    fn check_mounts<'a>(&mut self, spec: &'a ServiceSpec) -> BTreeSet<&'a String> {
        let mut paths = BTreeSet::new();
        for (field, mount) in self.checked_entries("tmpfs", &spec.tmpfs, MAX_TMPFS_MOUNTS) {
            self.check_mount_point(&field, &mount.path);
            if mount.size_bytes != 0 && !TMPFS_BYTES.contains(&mount.size_bytes) {
                let problem = format!("size of {} bytes is out of range", mount.size_bytes);
                self.add(&field, problem, "use 4 KiB to 64 GiB");
            }
            self.check_unique(paths.insert(&mount.path), &field, &mount.path);
        }
        let mut mounted_once = |check: &mut Self, field: &str, path: &'a String| {
            if !paths.insert(path) {
                check.add(
                    field,
                    format!("{} is mounted twice", quoted(path)),
                    "remove the duplicate",
                );
            }
        };
        for (field, mount) in self.checked_entries("volumes", &spec.volumes, limits::MAX_TASK_VOLUMES) {
            self.check_mount_point(&field, &mount.path);
            mounted_once(self, &field, &mount.path);
            let longest = mount
                .source
                .replacen(SLOT_PLACEHOLDER, &limits::MAX_REPLICAS.to_string(), 1);
            if !longest.is_empty() && selector::validate_new_file_name(&longest).is_err() {
                let problem = format!("{} is not a valid volume name", quoted(&mount.source));
                let hint = "use at most 63 letters, digits, '_', '.' and '-', and optionally one {{.Task.Slot}} for \
                 the replica's number";
                self.add(&field, problem, hint);
            }
        }
        for (field, directory) in
            self.checked_entries("bind_mounts", &spec.bind_mounts, limits::MAX_BIND_MOUNTS)
        {
            if !is_device(&directory.source) {
                self.check_mount_point(&field, &directory.path);
            } else if !is_clean_path(&directory.path) || !is_valid_device_target(&directory.path) {
                let problem = format!("{} is not a valid path for a device", quoted(&directory.path));
                let hint = "choose a path in /dev, such as the device's path on the host, other than the standard devices of a task";
                self.add(&field, problem, hint);
            }
            if !is_host_path(&directory.source) {
                let problem = format!(
                    "{} is not a normalized absolute host path",
                    quoted(&directory.source)
                );
                self.add(&field, problem, CLEAN_PATH_HINT);
            }
            mounted_once(self, &field, &directory.path);
        }
        for (field, mount) in self.checked_entries("uploads", &spec.uploads, limits::MAX_UPLOAD_MOUNTS) {
            self.check_mount_point(&field, &mount.path);
            mounted_once(self, &field, &mount.path);
        }
        paths
    }

    fn check_host_network(&mut self, spec: &ServiceSpec) {
        let uses_cluster_network = !spec.ports.is_empty()
            || !spec.upstreams.is_empty()
            || !spec.allow_from.is_empty()
            || !spec.networks.is_empty()
            || !spec.egress.is_empty()
            || spec.policy.is_some()
            || spec.workload_api
            || spec.cluster_api;
        if spec.host_network && uses_cluster_network {
            let problem = "a service on the host network cannot use the cluster network";
            let hint = "remove ports, networks, upstreams, egress and certificates: its tasks listen and connect \
             like host processes";
            self.add("host_network", problem, hint);
        }
    }

    /// Checks configs and secrets. `paths` holds the mount points that are already in use.
    fn check_files<'a>(&mut self, spec: &'a ServiceSpec, mut paths: BTreeSet<&'a String>) {
        let secrets = self.checked_entries("secrets", &spec.secrets, MAX_LIST_ENTRIES);
        for (field, config) in self.checked_entries("configs", &spec.configs, MAX_LIST_ENTRIES) {
            self.check_mount_point(&field, &config.path);
            self.check_unique(paths.insert(&config.path), &field, &config.path);
            self.check_owner(&field, config.owner);
        }
        let mut names = BTreeSet::new();
        let mut tls_ports = BTreeSet::new();
        for (field, secret) in secrets {
            let name = &secret.name;
            let port = secret.tls_port;
            if !is_word(name, limits::MAX_LABEL_CHARS) || name == "." || name == ".." {
                let problem = format!("{} is not a valid file name for a secret", quoted(name));
                self.add(&field, problem, "use letters, digits, '.', '_' and '-'");
            }
            if !secret.path.is_empty() {
                self.check_mount_point(&field, &secret.path);
                self.check_unique(paths.insert(&secret.path), &field, &secret.path);
            }
            self.check_owner(&field, secret.owner);
            if port == 0 && secret.path.is_empty() && !names.insert(name) {
                let problem = format!("two secrets would be mounted at /run/secrets/{name}");
                self.add(&field, problem, "give one of them another name");
            }
            if port != 0
                && !spec
                    .ports
                    .iter()
                    .any(|published| published.host == port && !published.udp)
            {
                let problem =
                    format!("cannot terminate TLS on port {port}, which the service does not publish");
                let hint = "use the published port, such as tls=443 with --publish 443:8080, or remove the \
                 certificate with --secret-rm";
                self.add(&field, problem, hint);
            }
            if port != 0 && !tls_ports.insert(port) {
                let problem = format!("port {port} has two certificates");
                self.add(
                    &field,
                    problem,
                    "remove one; a certificate can cover several hostnames",
                );
            }
        }
    }

    fn check_owner(&mut self, field: &str, owner: Option<wire::FileOwner>) {
        let wire::FileOwner { uid, gid, mode } = owner.unwrap_or_default();
        if uid.max(gid) > limits::MAX_USER_ID || mode > 0o777 {
            let problem = format!("uid {uid}, gid {gid} or mode {mode:o} is out of range");
            self.add(field, problem, "use ids from 0 to 65534, and a mode up to 0777");
        }
    }

    fn check_ports(&mut self, ports: &[wire::PublishedPort]) {
        for (number, (field, port)) in self.checked_entries("ports", ports, MAX_LIST_ENTRIES).enumerate() {
            for (side, value) in [("host", port.host), ("target", port.target)] {
                if !(1..=u16::MAX.into()).contains(&value) {
                    let problem = format!("{value} is not a port");
                    self.add(&format!("{field}.{side}"), problem, "use 1 to 65535");
                }
            }
            self.check_enum::<wire::PublishMode>(&format!("{field}.mode"), port.mode);
            let is_canonical =
                |at: IpAddr| !at.is_unspecified() && port.clone().with_listen_address(at) == *port;
            if !port.listen_address().is_none_or(is_canonical) || !matches!(port.address_v6.len(), 0 | 16) {
                let hint = "specify one IPv4 or IPv6 address";
                self.add(&format!("{field}.address"), "not a single IP address", hint);
            }
            if ports[..number].iter().any(|earlier| earlier.overlaps(port)) {
                let problem = format!("host port {} is published twice", port.on_host());
                self.add(&format!("{field}.host"), problem, "publish each host port once");
            }
        }
    }

    /// Checks the service's upstreams and allowed clients. Those services need not exist yet.
    fn check_upstreams(&mut self, spec: &ServiceSpec) {
        let called: Vec<_> = spec.upstreams.iter().map(|upstream| &*upstream.service).collect();
        for (field, entry) in with_field_paths("allow_from", &spec.allow_from, MAX_LIST_ENTRIES) {
            if let Err(problem) = policy::parse_client(entry) {
                self.add(&field, problem, "write SERVICE or SERVICE:PORT, like web:5432");
            }
        }
        for (field, names) in [
            ("upstreams", called),
            (
                "allow_from",
                spec.allow_from
                    .iter()
                    .map(|entry| policy::client_name(entry))
                    .collect(),
            ),
        ] {
            for (field, name) in self.checked_entries(field, &names, MAX_LIST_ENTRIES) {
                self.check_name(&field, name);
            }
        }
        let mut known = BTreeSet::new();
        for (field, call) in with_field_paths("upstreams", &spec.upstreams, MAX_LIST_ENTRIES) {
            self.at_most(&field, call.port, u16::MAX.into());
            self.check_unique(
                known.insert((&call.service, call.port, &call.alias)),
                &field,
                &call.service,
            );
            if !call.alias.is_empty() {
                self.check_alias(&field, &call.alias);
            }
            let conflicts = |other: &wire::Upstream| {
                other.service == call.alias || (other.alias == call.alias && other.service != call.service)
            };
            if !call.alias.is_empty() && spec.upstreams.iter().any(conflicts) {
                let problem = format!("{} would refer to two services", quoted(&call.alias));
                self.add(&field, problem, "choose another alias");
            }
        }
    }

    /// Checks the service's stack, networks and dependencies.
    fn check_networks(&mut self, spec: &ServiceSpec) {
        if !spec.stack.is_empty() && !spec.name.starts_with(&format!("{}_", spec.stack)) {
            let problem = format!("the service name does not start with {}_", printable(&spec.stack));
            self.add("stack", problem, "change the service through its stack file");
        }
        let mut known = BTreeSet::new();
        for (field, network) in with_field_paths("networks", &spec.networks, MAX_LIST_ENTRIES) {
            self.check_name(&field, &network.name);
            self.check_unique(known.insert(&network.name), &field, &network.name);
            for alias in &network.aliases {
                self.check_alias(&field, alias);
            }
        }
        for (field, dependency) in with_field_paths("depends_on", &spec.depends_on, MAX_LIST_ENTRIES) {
            self.check_name(&field, &dependency.service);
        }
        self.check_len("networks", &spec.networks, MAX_LIST_ENTRIES);
        let aliases = spec.networks.iter().map(|network| network.aliases.len());
        self.at_most("networks: aliases", aliases.sum(), MAX_LIST_ENTRIES);
        self.check_len("depends_on", &spec.depends_on, MAX_LIST_ENTRIES);
    }

    fn check_policy(&mut self, spec: &ServiceSpec) {
        let permissions = spec.policy.as_ref().map_or(&[][..], |rules| &rules.permissions);
        for (field, permission) in
            self.checked_entries("policy.permissions", permissions, limits::MAX_PERMISSIONS)
        {
            let checked = policy::check(&permission.method, &permission.resource);
            if let Err(error) = checked.and(policy::check_port(&permission.method, permission.port)) {
                self.add(&field, error.to_string(), error.hint());
            }
            let allow = format!("{field}.allow");
            self.check_len(&allow, &permission.allow, MAX_LIST_ENTRIES);
            for name in permission
                .allow
                .iter()
                .filter(|client| *client != policy::EXTERNAL_CLIENT)
            {
                self.check_name(&allow, name);
            }
        }
    }

    fn check_egress(&mut self, spec: &ServiceSpec) {
        for (number, (field, destination)) in self
            .checked_entries("egress", &spec.egress, MAX_LIST_ENTRIES)
            .enumerate()
        {
            let has_same_name = |upstream: &wire::Upstream| {
                upstream.service == destination.host || upstream.alias == destination.host
            };
            if let Err(error) = EgressDestination::try_from(destination) {
                self.add(&field, error.to_string(), error.hint());
            } else if spec.egress[..number].contains(destination) || spec.upstreams.iter().any(has_same_name)
            {
                let hint =
                    "remove the duplicate; an upstream service and an egress host cannot have the same name";
                self.add(
                    &field,
                    format!("{} is listed twice", quoted(&destination.host)),
                    hint,
                );
            }
        }
    }

    fn check_constraints(&mut self, spec: &ServiceSpec) {
        for (field, constraint) in self.checked_entries("constraints", &spec.constraints, MAX_LIST_ENTRIES) {
            match PlacementConstraint::try_from(constraint) {
                Ok(parsed) if parsed.attribute == NodeAttribute::Hostname && !spec.secrets.is_empty() => {
                    let problem = "a node reports its own hostname, so a hostname constraint cannot place a service with secrets";
                    self.add(&field, problem, "use node.id or node.labels.<key>");
                }
                Ok(_) => {}
                Err(error) => self.add(&field, error.to_string(), "use KEY==VALUE or KEY!=VALUE"),
            }
        }
    }

    /// Checks reservations and limits.
    fn check_resources(&mut self, spec: &ServiceSpec) {
        let reserved = spec.reservation.unwrap_or_default();
        let limit = spec.limit.unwrap_or_default();
        for (of, amounts) in [("reservation", reserved), ("limit", limit)] {
            if amounts.cpu_millis != 0 && !CPU_MILLIS.contains(&amounts.cpu_millis) {
                let problem = format!("{} millicores is out of range", amounts.cpu_millis);
                self.add(&format!("{of}.cpu"), problem, "use 0.01 to 10000 CPUs");
            }
            if amounts.memory_bytes != 0 && !MEMORY_BYTES.contains(&amounts.memory_bytes) {
                let problem = format!("{} bytes is out of range", amounts.memory_bytes);
                self.add(&format!("{of}.memory"), problem, "use 4 MiB to 256 TiB");
            }
        }
        if limit.pids > MAX_PIDS {
            let problem = format!("{} processes is out of range", limit.pids);
            self.add("limit.pids", problem, "use 1 to 100000");
        }
        if reserved.pids != 0 {
            self.add(
                "reservation.pids",
                "processes cannot be reserved",
                "set limit.pids",
            );
        }
        for (field, reserved, limit) in [
            ("limit.cpu", reserved.cpu_millis, limit.cpu_millis),
            ("limit.memory", reserved.memory_bytes, limit.memory_bytes),
        ] {
            if limit != 0 && reserved > limit {
                let problem = format!("the limit {limit} is below the reservation {reserved}");
                self.add(field, problem, "raise the limit or lower the reservation");
            }
        }
    }

    /// Checks generic resources, the priority, and whether replicas are packed or spread.
    fn check_placement(&mut self, spec: &ServiceSpec) {
        let mut names = BTreeSet::new();
        for (field, resource) in self.checked_entries("resources", &spec.resources, MAX_LIST_ENTRIES) {
            if !is_word(&resource.name, limits::MAX_NAME_CHARS) || !names.insert(&resource.name) {
                let name = quoted(&resource.name);
                let problem = format!("{name} is not a valid generic resource name, or is listed twice");
                let hint = "use letters, digits, '.', '_' and '-', as declared on the nodes: gpu=1";
                self.add(&field, problem, hint);
            }
            if resource.amount == 0 {
                self.add(
                    &field,
                    "the count is 0",
                    "request at least 1, or remove the resource",
                );
            }
        }
        if !PRIORITY_RANGE.contains(&spec.priority) {
            let problem = format!("{} is out of range", spec.priority);
            self.add("priority", problem, "use -1000 to 1000");
        }
        if spec.pack && !spec.spread.is_empty() {
            let problem = "replicas cannot be both packed and spread";
            self.add("spread", problem, "choose one of them");
        }
    }

    /// Checks the restart, update, rollback, stop and schedule settings.
    fn check_lifecycle(&mut self, spec: &ServiceSpec) {
        let restart = spec.restart.unwrap_or_default();
        if wire::RestartCondition::try_from(restart.condition).is_err() {
            let problem = format!("{} is not a valid condition", restart.condition);
            self.add("restart.condition", problem, "use none, on-failure or any");
        }
        self.at_most("restart.delay", restart.delay_ms, DAY_MS);
        self.check_update_policy("update", spec.update.unwrap_or_default());
        self.check_update_policy("rollback", spec.rollback.unwrap_or_default());
        self.at_most("stop_grace", spec.stop_grace_ms, DAY_MS);
        if let Some(times) = &spec.schedule {
            if let Err(why) = cron::parse(&times.cron) {
                let hint = "use minute, hour, day, month, day of the week and a time zone, such as '0 3 * * * Europe/Berlin'";
                self.add("schedule", format!("{}: {why}", quoted(&times.cron)), hint);
            }
            self.at_most("schedule.deadline", times.deadline_ms, 7 * DAY_MS);
            self.check_enum::<wire::Overlap>("schedule.overlap", times.overlap);
        }
        for (field, key) in self.checked_entries("spread", &spec.spread, 4) {
            if key.is_empty() || key.len() > limits::MAX_LABEL_CHARS {
                let hint = "use the key of a node label, such as zone";
                self.add(&field, format!("{} is not a valid label key", quoted(key)), hint);
            }
        }
        self.at_most("restart.window", restart.window_ms, DAY_MS);
    }

    fn check_update_policy(&mut self, field: &str, policy: wire::UpdatePolicy) {
        let field = |part: &str| format!("{field}.{part}");
        self.at_most(&field("monitor"), policy.monitor_ms, DAY_MS);
        self.at_most(&field("delay"), policy.delay_ms, DAY_MS);
        self.at_most(&field("parallelism"), policy.parallelism, limits::MAX_REPLICAS);
        self.at_most(
            &field("max_failure_ratio (of 1000)"),
            policy.max_failure_permille,
            1_000,
        );
        self.check_enum::<wire::FailureAction>(&field("failure_action"), policy.failure_action);
    }

    fn check_health(&mut self, health: Option<&wire::HealthCheck>) {
        let Some(health) = health else { return };
        self.check_command("health.command", &health.command);
        let http = health.http.as_ref();
        let kinds = [!health.command.is_empty(), http.is_some(), health.tcp_port > 0];
        if kinds.into_iter().filter(|is_set| *is_set).count() > usize::from(!health.none) {
            let problem = "the health check has more than one kind of test, or has a test but is disabled";
            self.add("health", problem, "choose a command, HTTP, TCP or none");
        }
        for port in http.map(|probe| probe.port).into_iter().chain([health.tcp_port]) {
            self.at_most("health.port", port, u16::MAX.into());
        }
        if http.is_some_and(|probe| probe.port == 0 || !is_request_path(&probe.path)) {
            let hint = "use a port from 1 to 65535 and a path that starts with '/' and has no spaces";
            self.add("health.http", "invalid port or path", hint);
        }
        self.at_most("health.interval", health.interval_ms, DAY_MS);
        self.at_most("health.timeout", health.timeout_ms, DAY_MS);
        self.at_most("health.start_period", health.start_period_ms, DAY_MS);
        self.at_most("health.start_interval", health.start_interval_ms, DAY_MS);
        let too_short = 1..MIN_HEALTH_INTERVAL_MS;
        if too_short.contains(&health.interval_ms) || too_short.contains(&health.start_interval_ms) {
            let hint = "use a longer interval: each check adds load on the node";
            self.add(
                "health.interval",
                format!("less than {MIN_HEALTH_INTERVAL_MS} ms"),
                hint,
            );
        }
        self.at_most("health.retries", health.retries, MAX_HEALTH_RETRIES);
    }

    /// Checks the process settings. The node's launcher validates the names of ulimits, sysctls and
    /// capabilities.
    fn check_process(&mut self, spec: &ServiceSpec) {
        if !matches!(&*spec.working_dir, "" | "/") {
            self.check_clean_path("working_dir", &spec.working_dir);
        }
        if spec.stop_signal > 64 {
            let problem = format!("{} is not a valid signal", spec.stop_signal);
            self.add("stop_signal", problem, "use 1 to 64");
        }
        if spec.sandbox() == wire::Sandbox::Restricted && !spec.capabilities_added.is_empty() {
            let hint = "use the sandbox 'baseline', or do not add capabilities";
            self.add(
                "capabilities",
                "the sandbox 'restricted' does not allow capabilities",
                hint,
            );
        }
        self.at_most("shm_size", spec.shm_bytes, *TMPFS_BYTES.end());
        self.check_len("ulimits", &spec.ulimits, MAX_LIST_ENTRIES);
        self.check_len("sysctls", &spec.sysctls, MAX_LIST_ENTRIES);
        self.check_len("capabilities", &spec.capabilities_added, MAX_LIST_ENTRIES);
        self.check_len("capabilities", &spec.capabilities_dropped, MAX_LIST_ENTRIES);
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

/// Returns whether `text` is the name or the numeric id of a user or group.
fn is_account(text: &str) -> bool {
    let is_number = text.bytes().all(|b| b.is_ascii_digit());
    is_word(text, limits::MAX_NAME_CHARS)
        && (!is_number || text.parse::<u32>().is_ok_and(|id| id <= limits::MAX_USER_ID))
}

/// Returns whether `path` can be used safely in an HTTP request line.
fn is_request_path(path: &str) -> bool {
    path.starts_with('/') && path.len() < MAX_PATH_BYTES && path.bytes().all(|b| b.is_ascii_graphic())
}

/// Truncates, escapes and quotes untrusted text for an error message.
fn quoted(text: &str) -> String {
    let prefix: String = text.chars().take(80).collect();
    format!("'{}'", printable(&prefix))
}

/// Returns whether `path` is a host path that can be granted. This includes `/`.
pub(crate) fn is_host_path(path: &str) -> bool {
    path == "/" || is_clean_path(path)
}

fn is_clean_path(path: &str) -> bool {
    let is_name = |part: &str| !matches!(part, "" | "." | "..") && part.len() <= 255;
    path.len() < MAX_PATH_BYTES
        && is_printable(path)
        && path.starts_with('/')
        && path[1..].split('/').all(is_name)
}

fn is_within(path: &str, directory: &str) -> bool {
    path.strip_prefix(directory)
        .is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

#[cfg(test)]
mod tests;
