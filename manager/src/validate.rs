//! Validates an operator's request before it changes the state. All mistakes are reported together, each with
//! its field and a suggested correction.
//!
//! What the launcher would refuse later is refused here, where the operator still looks. Zero and empty mean the
//! default; defaults are filled in when a task is started, so that a spec keeps saying what was asked for. Values of
//! environment variables are never repeated: one may be what should have been a secret.

use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;
use std::ops::RangeInclusive;

use bulkhead_proto::constraint::{Attribute, Constraint};
use bulkhead_proto::egress::Egress;
use bulkhead_proto::grant::{is_device, is_device_place};
use bulkhead_proto::selector::{self, NameError};
use bulkhead_proto::text::{is_made_of, is_printable, printable, variable_name};
use bulkhead_proto::wire::{self, ServiceSpec};
use bulkhead_proto::{limits, policy};
use prost::Message as _;

use crate::orchestrator::schedule;
use crate::scheduler::SLOT;

/// Mistakes that one answer lists. More are one kind of mistake, made often.
const MISTAKES: usize = 64;
// The launcher has the same bounds.
const TMPFS_BYTES: RangeInclusive<u64> = 4_096..=1 << 36;
const MEMORY_BYTES: RangeInclusive<u64> = 4 << 20..=1 << 48;
const CPU_MILLIS: RangeInclusive<u64> = 10..=10_000_000;
const PIDS: u32 = 100_000;
/// Entries of a list that has no limit of its own.
const LIST: usize = limits::SPEC_LIST_ENTRIES;
const TMPFS: usize = 16;
const PATH_BYTES: usize = 4_096;
const PRIORITIES: RangeInclusive<i32> = -1_000..=1_000;
/// The shortest time between two health checks.
const HEALTH_INTERVAL_MS: u64 = 100;
const HEALTH_RETRIES: u32 = 1_000;
/// The longest delay, grace or monitor period.
const DAY_MS: u64 = 86_400_000;
/// Where a task's own mounts are.
const RESERVED: [&str; 5] = ["/proc", "/sys", "/dev", "/run/secrets", "/workload-api.sock"];
const PLAIN_PATH: &str = "write an absolute path, without '.', '..' or '//'";

/// One thing that is wrong with a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Mistake {
    /// Path of the field, as `ports[1].host`.
    pub field: String,
    /// What is wrong.
    pub what: String,
    /// What to do instead.
    pub hint: &'static str,
}

impl fmt::Display for Mistake {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}; {}", self.field, self.what, self.hint)
    }
}

/// A name that cannot be one.
pub fn misnamed(field: &str, error: &NameError) -> Mistake {
    Mistake {
        field: field.to_owned(),
        what: error.to_string(),
        hint: error.hint(),
    }
}

/// Checks the labels of one object.
pub fn labels(field: &str, labels: &[wire::Label]) -> Vec<Mistake> {
    let mut check = Check::default();
    check.labels(field, labels);
    check.0
}

/// Checks a spec. References to images and secrets are for the caller to resolve.
///
/// # Errors
/// Every mistake, up to a bound.
pub fn spec(spec: &ServiceSpec) -> Result<(), Vec<Mistake>> {
    let mut check = Check::default();
    check.name("name", &spec.name);
    check.labels("labels", &spec.labels);
    check.at_most("replicas", spec.replicas, limits::REPLICAS);
    check.image(&spec.image_name);
    check.command("command", &spec.command);
    check.arguments("arguments", &spec.arguments);
    check.environment(&spec.environment);
    check.user(&spec.user);
    check.known::<wire::Sandbox>("sandbox", spec.sandbox);
    let mounted = check.mounts(spec);
    check.host_network(spec);
    check.files(spec, mounted);
    check.ports(&spec.ports);
    check.calls(spec);
    check.networks(spec);
    check.policy(spec);
    check.egress(spec);
    check.constraints(spec);
    check.amounts(spec);
    check.placement(spec);
    check.rollout(spec);
    check.health(spec.health.as_ref());
    check.process(spec);
    let bytes = spec.encoded_len();
    if bytes > limits::SPEC_BYTES {
        let what = format!("{bytes} bytes; the limit is {}", limits::SPEC_BYTES);
        check.add("spec", what, "put what is large into the image or a secret");
    }
    if check.0.is_empty() { Ok(()) } else { Err(check.0) }
}

/// The mistakes that were found so far.
#[derive(Default)]
struct Check(Vec<Mistake>);

/// Rules that hold for many fields.
impl Check {
    fn add(&mut self, field: &str, what: impl Into<String>, hint: &'static str) {
        if self.0.len() < MISTAKES {
            let field = field.to_owned();
            let what = what.into();
            self.0.push(Mistake { field, what, hint });
        }
    }

    fn at_most<N: PartialOrd + fmt::Display>(&mut self, field: &str, value: N, limit: N) {
        if value > limit {
            self.add(field, format!("{value}; the limit is {limit}"), "ask for less");
        }
    }

    /// Checks the length of a list.
    fn entries<T>(&mut self, field: &str, list: &[T], limit: usize) {
        self.at_most(&format!("{field}: entries"), list.len(), limit);
    }

    /// Checks the length of a list, and returns its entries with their fields.
    fn each<'a, T>(
        &mut self,
        field: &'a str,
        list: &'a [T],
        limit: usize,
    ) -> impl Iterator<Item = (String, &'a T)> + use<'a, T> {
        self.entries(field, list, limit);
        numbered(field, list)
    }

    /// Checks that a list has an entry only once.
    fn once(&mut self, is_new: bool, field: &str, text: &str) {
        if !is_new {
            self.add(field, format!("{} is there twice", quoted(text)), "keep one");
        }
    }

    /// Checks that a number is a variant of the enum `E`.
    fn known<E: TryFrom<i32>>(&mut self, field: &str, number: i32) {
        if E::try_from(number).is_err() {
            let what = format!("this version does not know {number}");
            self.add(field, what, "use managers and a command line of one version");
        }
    }

    /// Checks the name of a service or network, which need not exist yet.
    fn name(&mut self, field: &str, name: &str) {
        if let Err(error) = selector::member_name(name) {
            self.add(field, error.to_string(), error.hint());
        }
    }

    /// Checks a text that the kernel is given: an argument or a variable.
    fn kernel_text(&mut self, field: &str, text: &str, most_bytes: usize) {
        self.at_most(field, text.len(), most_bytes);
        if text.contains('\0') {
            self.add(
                field,
                "it has a zero byte",
                "the kernel does not accept zero bytes; remove it",
            );
        }
    }

    /// Checks a path at which something is mounted.
    fn mount_point(&mut self, field: &str, path: &str) {
        self.plain_path(field, path);
        if RESERVED.iter().any(|folder| is_within(path, folder)) {
            let what = format!("{} is reserved by the sandbox", quoted(path));
            let hint = "choose a path outside of /proc, /sys, /dev, /run/secrets and /workload-api.sock";
            self.add(field, what, hint);
        }
    }

    fn plain_path(&mut self, field: &str, path: &str) {
        if !is_plain_path(path) {
            let what = format!("{} is not a plain absolute path", quoted(path));
            self.add(field, what, PLAIN_PATH);
        }
    }
}

/// The rules of each part of a spec.
impl Check {
    fn labels(&mut self, field: &str, labels: &[wire::Label]) {
        let mut keys = BTreeSet::new();
        for (field, wire::Label { key, value }) in self.each(field, labels, limits::LABELS) {
            if key.is_empty() || !is_made_of(key, "._-/") {
                let what = format!("{} is not a label's key", quoted(key));
                self.add(&field, what, "use letters, digits, '.', '_', '-' and '/'");
            }
            self.at_most(&field, key.len().max(value.chars().count()), limits::LABEL_CHARS);
            if !is_printable(value) {
                let what = format!("the value {} has an unprintable character", quoted(value));
                self.add(&field, what, "remove that character");
            }
            self.once(keys.insert(key), &field, key);
        }
    }

    fn image(&mut self, name: &str) {
        if name.is_empty() || name.contains(char::is_whitespace) || !is_printable(name) {
            let what = format!("{} is not the name of an image", quoted(name));
            self.add("image", what, "write NAME:TAG, as `image ls` shows it");
        }
        self.at_most("image", name.chars().count(), limits::IMAGE_REFERENCE_CHARS);
    }

    fn command(&mut self, field: &str, words: &[String]) {
        self.arguments(field, words);
        if words.first().is_some_and(String::is_empty) {
            let hint = "name a program, or none for the image's own";
            self.add(field, "the program is empty", hint);
        }
    }

    fn arguments(&mut self, field: &str, words: &[String]) {
        for (field, word) in self.each(field, words, limits::ARGUMENTS) {
            self.kernel_text(&field, word, limits::ARGUMENT_BYTES);
        }
    }

    fn environment(&mut self, entries: &[String]) {
        let mut names = BTreeSet::new();
        for (field, entry) in self.each("environment", entries, limits::ENVIRONMENT_ENTRIES) {
            let name = variable_name(entry);
            if name.is_none() {
                let hint = "write NAME=value; for what must stay secret use a secret";
                self.add(&field, "it is not NAME=value", hint);
            }
            self.kernel_text(&field, entry, limits::ENVIRONMENT_ENTRY_BYTES);
            if let Some(name) = name {
                self.once(names.insert(name), &field, name);
            }
        }
    }

    /// `user` or `user:group`, each an id or a name of the image.
    fn user(&mut self, user: &str) {
        let is_good = |part: &str| {
            let digits = part.bytes().all(|b| b.is_ascii_digit());
            is_word(part, limits::NAME_CHARS)
                && (!digits || part.parse::<u16>().is_ok_and(|id| id < u16::MAX))
        };
        if !user.is_empty() && !user.splitn(2, ':').all(is_good) {
            let hint = "write USER or USER:GROUP, each a name of the image or an id from 0 to 65534";
            self.add("user", format!("{} is not a valid user", quoted(user)), hint);
        }
    }

    /// Checks tmpfs mounts, volumes and folders of the host, and returns the paths at which they are mounted.
    fn mounts<'a>(&mut self, spec: &'a ServiceSpec) -> BTreeSet<&'a String> {
        let mut paths = BTreeSet::new();
        for (field, mount) in self.each("tmpfs", &spec.tmpfs, TMPFS) {
            self.mount_point(&field, &mount.path);
            if mount.size_bytes != 0 && !TMPFS_BYTES.contains(&mount.size_bytes) {
                let what = format!("a size of {} bytes", mount.size_bytes);
                self.add(&field, what, "ask for 4 KiB to 64 GiB");
            }
            self.once(paths.insert(&mount.path), &field, &mount.path);
        }
        let mut mounted_once = |check: &mut Self, field: &str, path: &'a String| {
            if !paths.insert(path) {
                check.add(field, format!("{} is mounted twice", quoted(path)), "keep one");
            }
        };
        for (field, mount) in self.each("volumes", &spec.volumes, limits::TASK_VOLUMES) {
            self.mount_point(&field, &mount.path);
            mounted_once(self, &field, &mount.path);
            let longest = mount.source.replacen(SLOT, &limits::REPLICAS.to_string(), 1);
            if !longest.is_empty() && selector::new_file_name(&longest).is_err() {
                let what = format!("{} is not the name of a volume", quoted(&mount.source));
                let hint = "use letters, digits, '_', '.' and '-', at most 63, and once {{.Task.Slot}} for the replica's number";
                self.add(&field, what, hint);
            }
        }
        for (field, folder) in self.each("host_folders", &spec.host_folders, limits::HOST_FOLDERS) {
            if !is_device(&folder.source) {
                self.mount_point(&field, &folder.path);
            } else if !is_plain_path(&folder.path) || !is_device_place(&folder.path) {
                let what = format!("{} is not a valid path for a device", quoted(&folder.path));
                let hint = "choose a path in /dev, such as the device's path on the host, other than the standard devices of a task";
                self.add(&field, what, hint);
            }
            if !is_host_path(&folder.source) {
                let what = format!("{} is no plain path of a host", quoted(&folder.source));
                self.add(&field, what, PLAIN_PATH);
            }
            mounted_once(self, &field, &folder.path);
        }
        paths
    }

    fn host_network(&mut self, spec: &ServiceSpec) {
        let is_inside = !spec.ports.is_empty()
            || !spec.calls.is_empty()
            || !spec.callers.is_empty()
            || !spec.networks.is_empty()
            || !spec.egress.is_empty()
            || spec.policy.is_some()
            || spec.workload_api
            || spec.sees_cluster;
        if spec.host_network && is_inside {
            let what = "a service in the network of its host cannot use the cluster's network";
            let hint = "leave out ports, networks, calls, egress and certificates: its programs listen and call as those of the host do";
            self.add("host_network", what, hint);
        }
    }

    /// Checks configs and secrets. `paths` are taken by mounts already.
    fn files<'a>(&mut self, spec: &'a ServiceSpec, mut paths: BTreeSet<&'a String>) {
        let secrets = self.each("secrets", &spec.secrets, LIST);
        for (field, config) in self.each("configs", &spec.configs, LIST) {
            self.mount_point(&field, &config.path);
            self.once(paths.insert(&config.path), &field, &config.path);
            self.owner(&field, config.owner);
        }
        let mut names = BTreeSet::new();
        let mut tls_ports = BTreeSet::new();
        for (field, secret) in secrets {
            let name = &secret.name;
            let port = secret.tls_port;
            if !is_word(name, limits::LABEL_CHARS) || name == "." || name == ".." {
                let what = format!("{} is not a file name for a secret", quoted(name));
                self.add(&field, what, "use letters, digits, '.', '_' and '-'");
            }
            if !secret.path.is_empty() {
                self.mount_point(&field, &secret.path);
                self.once(paths.insert(&secret.path), &field, &secret.path);
            }
            self.owner(&field, secret.owner);
            if port == 0 && secret.path.is_empty() && !names.insert(name) {
                let what = format!("two secrets would be /run/secrets/{name}");
                self.add(&field, what, "give one of them another name");
            }
            if port != 0 && !spec.ports.iter().any(|it| it.host == port && !it.udp) {
                let what = format!("TLS is to end at port {port}, which the service does not publish");
                let hint = "name the port of the nodes, as tls=443 with --publish 443:8080; without that port take the certificate out with --secret-rm";
                self.add(&field, what, hint);
            }
            if port != 0 && !tls_ports.insert(port) {
                let what = format!("two certificates are for port {port}");
                self.add(
                    &field,
                    what,
                    "leave one out; a certificate can name several sites",
                );
            }
        }
    }

    fn owner(&mut self, field: &str, owner: Option<wire::FileOwner>) {
        let wire::FileOwner { uid, gid, mode } = owner.unwrap_or_default();
        if uid.max(gid) >= u16::MAX.into() || mode > 0o777 {
            let what = format!("uid {uid}, gid {gid} or mode {mode:o} is out of range");
            self.add(field, what, "use ids from 0 to 65534, and a mode up to 0777");
        }
    }

    fn ports(&mut self, ports: &[wire::PublishedPort]) {
        for (number, (field, port)) in self.each("ports", ports, LIST).enumerate() {
            for (side, value) in [("host", port.host), ("target", port.target)] {
                if !(1..=u16::MAX.into()).contains(&value) {
                    let what = format!("{value} is not a port");
                    self.add(&format!("{field}.{side}"), what, "use 1 to 65535");
                }
            }
            self.known::<wire::PublishMode>(&format!("{field}.mode"), port.mode);
            let is_canonical = |at: IpAddr| !at.is_unspecified() && port.clone().on(at) == *port;
            if !port.at().is_none_or(is_canonical) || !matches!(port.address_v6.len(), 0 | 16) {
                let hint = "name one address of IPv4 or of IPv6";
                self.add(&format!("{field}.address"), "it is not one IP address", hint);
            }
            if ports[..number].iter().any(|it| it.overlaps(port)) {
                let what = format!("the host port {} is there twice", port.on_host());
                self.add(&format!("{field}.host"), what, "publish each host port once");
            }
        }
    }

    /// Checks the services that it calls and that may call it. They need not exist yet.
    fn calls(&mut self, spec: &ServiceSpec) {
        let aliases = spec.calls.iter().map(|it| &it.alias).filter(|it| !it.is_empty());
        let called: Vec<_> = spec.calls.iter().map(|it| &it.service).chain(aliases).collect();
        for (field, names) in [("calls", called), ("callers", spec.callers.iter().collect())] {
            for (field, name) in self.each(field, &names, LIST) {
                self.name(&field, name);
            }
        }
        let mut known = BTreeSet::new();
        for (field, call) in numbered("calls", &spec.calls) {
            self.at_most(&field, call.port, u16::MAX.into());
            self.once(known.insert((&call.service, call.port)), &field, &call.service);
            let means = |it: &wire::Call| {
                it.service == call.alias || (it.alias == call.alias && it.service != call.service)
            };
            if !call.alias.is_empty() && spec.calls.iter().any(means) {
                let what = format!("{} would refer to two services", quoted(&call.alias));
                self.add(&field, what, "choose another alias");
            }
        }
    }

    /// Checks its stack, its networks, and the services that have to run first.
    fn networks(&mut self, spec: &ServiceSpec) {
        if !spec.stack.is_empty() && !spec.name.starts_with(&format!("{}_", spec.stack)) {
            let what = format!("the service is not called {}_…", printable(&spec.stack));
            self.add("stack", what, "change it with the stack's file");
        }
        let mut known = BTreeSet::new();
        for (field, network) in numbered("networks", &spec.networks) {
            self.name(&field, &network.name);
            self.once(known.insert(&network.name), &field, &network.name);
            for alias in &network.aliases {
                let is_lower = !alias.contains(|c: char| c.is_ascii_uppercase());
                if !is_word(alias, limits::NAME_CHARS) || !is_lower || alias.split('.').any(str::is_empty) {
                    let what = format!("{} is not a valid alias", quoted(alias));
                    self.add(&field, what, "use a-z, 0-9, '-', '_' and '.'");
                }
            }
        }
        for (field, dependency) in numbered("depends_on", &spec.depends_on) {
            self.name(&field, &dependency.service);
        }
        self.entries("networks", &spec.networks, LIST);
        let aliases = spec.networks.iter().map(|it| it.aliases.len());
        self.at_most("networks: aliases", aliases.sum(), LIST);
        self.entries("depends_on", &spec.depends_on, LIST);
    }

    fn policy(&mut self, spec: &ServiceSpec) {
        let permissions = spec.policy.as_ref().map_or(&[][..], |it| &it.permissions);
        for (field, permission) in self.each("policy.permissions", permissions, limits::PERMISSIONS) {
            if let Err(error) = policy::check(&permission.method, &permission.resource) {
                self.add(&field, error.to_string(), error.hint());
            }
            let allow = format!("{field}.allow");
            self.entries(&allow, &permission.allow, LIST);
            for name in permission.allow.iter().filter(|it| *it != policy::OUTSIDE) {
                self.name(&allow, name);
            }
        }
    }

    fn egress(&mut self, spec: &ServiceSpec) {
        for (number, (field, place)) in self.each("egress", &spec.egress, LIST).enumerate() {
            let is_called_so = |it: &wire::Call| it.service == place.host || it.alias == place.host;
            if let Err(error) = Egress::try_from(place) {
                self.add(&field, error.to_string(), error.hint());
            } else if spec.egress[..number].contains(place) || spec.calls.iter().any(is_called_so) {
                let hint = "keep one; a service and a host outside cannot have one name";
                self.add(&field, format!("{} is there twice", quoted(&place.host)), hint);
            }
        }
    }

    fn constraints(&mut self, spec: &ServiceSpec) {
        for (field, constraint) in self.each("constraints", &spec.constraints, LIST) {
            match Constraint::try_from(constraint) {
                Ok(parsed) if parsed.attribute == Attribute::Hostname && !spec.secrets.is_empty() => {
                    let what = "a node chooses its own host name, so a constraint on it cannot place a service with secrets";
                    self.add(&field, what, "use node.id or node.labels.<key>");
                }
                Ok(_) => {}
                Err(error) => self.add(&field, error.to_string(), "write KEY==VALUE or KEY!=VALUE"),
            }
        }
    }

    /// Checks reservations and limits.
    fn amounts(&mut self, spec: &ServiceSpec) {
        let reserved = spec.reservation.unwrap_or_default();
        let limit = spec.limit.unwrap_or_default();
        for (of, amounts) in [("reservation", reserved), ("limit", limit)] {
            if amounts.cpu_millis != 0 && !CPU_MILLIS.contains(&amounts.cpu_millis) {
                let what = format!("{} thousandths of a processor", amounts.cpu_millis);
                self.add(&format!("{of}.cpu"), what, "ask for 0.01 to 10000 processors");
            }
            if amounts.memory_bytes != 0 && !MEMORY_BYTES.contains(&amounts.memory_bytes) {
                let what = format!("{} bytes", amounts.memory_bytes);
                self.add(&format!("{of}.memory"), what, "ask for 4 MiB or more");
            }
        }
        if limit.pids > PIDS {
            let what = format!("{} processes", limit.pids);
            self.add("limit.pids", what, "allow 1 to 100000");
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
                let what = format!("the limit {limit} is below the reservation {reserved}");
                self.add(field, what, "a task may use at least what is reserved for it");
            }
        }
    }

    /// Checks generic resources, the priority, and whether replicas are packed or spread.
    fn placement(&mut self, spec: &ServiceSpec) {
        let mut names = BTreeSet::new();
        for (field, resource) in self.each("resources", &spec.resources, LIST) {
            if !is_word(&resource.name, limits::NAME_CHARS) || !names.insert(&resource.name) {
                let name = quoted(&resource.name);
                let what = format!("{name} is not the name of a generic resource, or is there twice");
                let hint = "use letters, digits, '.', '_' and '-', as in the nodes' own files: gpu=1";
                self.add(&field, what, hint);
            }
            if resource.amount == 0 {
                self.add(&field, "the count is 0", "ask for one or more, or leave it out");
            }
        }
        if !PRIORITIES.contains(&spec.priority) {
            let what = format!("{} is out of range", spec.priority);
            self.add("priority", what, "use -1000 to 1000");
        }
        if spec.pack && !spec.spread.is_empty() {
            let what = "replicas cannot be both packed and spread";
            self.add("spread", what, "choose one of them");
        }
    }

    /// Checks when its tasks are started, restarted, replaced and stopped.
    fn rollout(&mut self, spec: &ServiceSpec) {
        let restart = spec.restart.unwrap_or_default();
        if wire::RestartCondition::try_from(restart.condition).is_err() {
            let what = format!("{} is not a valid condition", restart.condition);
            self.add("restart.condition", what, "use none, on-failure or any");
        }
        self.at_most("restart.delay", restart.delay_ms, DAY_MS);
        self.update("update", spec.update.unwrap_or_default());
        self.update("rollback", spec.rollback.unwrap_or_default());
        self.at_most("stop_grace", spec.stop_grace_ms, DAY_MS);
        if let Some(times) = &spec.schedule {
            if let Err(why) = schedule::parse(&times.cron) {
                let hint = "write minute, hour, day, month, day of the week and a time zone, like '0 3 * * * Europe/Berlin'";
                self.add("schedule", format!("{}: {why}", quoted(&times.cron)), hint);
            }
            self.at_most("schedule.deadline", times.deadline_ms, 7 * DAY_MS);
            self.known::<wire::Overlap>("schedule.overlap", times.overlap);
        }
        for (field, key) in self.each("spread", &spec.spread, 4) {
            if key.is_empty() || key.len() > limits::LABEL_CHARS {
                let hint = "write the key of a label that nodes have, like zone";
                self.add(&field, format!("{} is not a valid label key", quoted(key)), hint);
            }
        }
        self.at_most("restart.window", restart.window_ms, DAY_MS);
    }

    fn update(&mut self, field: &str, policy: wire::UpdatePolicy) {
        let field = |part: &str| format!("{field}.{part}");
        self.at_most(&field("monitor"), policy.monitor_ms, DAY_MS);
        self.at_most(&field("delay"), policy.delay_ms, DAY_MS);
        self.at_most(&field("parallelism"), policy.parallelism, limits::REPLICAS);
        self.at_most(&field("max_failure_ratio (of 1000)"), policy.tolerated, 1_000);
        self.known::<wire::FailureAction>(&field("failure_action"), policy.failure_action);
    }

    fn health(&mut self, health: Option<&wire::HealthCheck>) {
        let Some(health) = health else { return };
        self.command("health.command", &health.command);
        let http = health.http.as_ref();
        let ways = [!health.command.is_empty(), http.is_some(), health.tcp_port > 0];
        if ways.into_iter().filter(|is_said| *is_said).count() > usize::from(!health.none) {
            let what = "the health check has more than one kind of test, or a test although it is turned off";
            self.add("health", what, "choose a command, HTTP, TCP or none");
        }
        for port in http.map(|it| it.port).into_iter().chain([health.tcp_port]) {
            self.at_most("health.port", port, u16::MAX.into());
        }
        if http.is_some_and(|it| it.port == 0 || !is_request_path(&it.path)) {
            let hint = "write a port from 1 to 65535 and a path from '/', without blanks";
            self.add("health.http", "it is not a port and a path", hint);
        }
        self.at_most("health.interval", health.interval_ms, DAY_MS);
        self.at_most("health.timeout", health.timeout_ms, DAY_MS);
        self.at_most("health.start_period", health.start_period_ms, DAY_MS);
        self.at_most("health.start_interval", health.start_interval_ms, DAY_MS);
        let too_short = 1..HEALTH_INTERVAL_MS;
        if too_short.contains(&health.interval_ms) || too_short.contains(&health.start_interval_ms) {
            let hint = "check less often: each check costs the node some work";
            self.add(
                "health.interval",
                format!("less than {HEALTH_INTERVAL_MS} ms"),
                hint,
            );
        }
        self.at_most("health.retries", health.retries, HEALTH_RETRIES);
    }

    /// Checks how the program is run. The node's launcher decides which ulimits, sysctls and capabilities exist.
    fn process(&mut self, spec: &ServiceSpec) {
        if !matches!(&*spec.working_dir, "" | "/") {
            self.plain_path("working_dir", &spec.working_dir);
        }
        if spec.stop_signal > 64 {
            let what = format!("{} is not a valid signal", spec.stop_signal);
            self.add("stop_signal", what, "use 1 to 64");
        }
        if spec.sandbox() == wire::Sandbox::Restricted && !spec.capabilities_added.is_empty() {
            let hint = "choose the sandbox 'baseline', or add none";
            self.add(
                "capabilities",
                "the sandbox 'restricted' has no capabilities",
                hint,
            );
        }
        self.at_most("shm_size", spec.shm_bytes, *TMPFS_BYTES.end());
        self.entries("ulimits", &spec.ulimits, LIST);
        self.entries("sysctls", &spec.sysctls, LIST);
        self.entries("capabilities", &spec.capabilities_added, LIST);
        self.entries("capabilities", &spec.capabilities_dropped, LIST);
    }
}

/// The entries of a list, each with its field, like `ports[1]`.
fn numbered<'a, T>(field: &'a str, list: &'a [T]) -> impl Iterator<Item = (String, &'a T)> {
    let with_field = move |(number, entry)| (format!("{field}[{number}]"), entry);
    list.iter().enumerate().map(with_field)
}

/// Whether the text has 1 to `most` letters, digits, '.', '_' and '-'.
fn is_word(text: &str, most: usize) -> bool {
    (1..=most).contains(&text.len()) && is_made_of(text, "._-")
}

/// Whether the path can stand in the first line of an HTTP request without ending it.
fn is_request_path(path: &str) -> bool {
    path.starts_with('/') && path.len() < PATH_BYTES && path.bytes().all(|b| b.is_ascii_graphic())
}

/// The beginning of a text in quotes, safe to print.
fn quoted(text: &str) -> String {
    let shown: String = text.chars().take(80).collect();
    format!("'{}'", printable(&shown))
}

/// Whether a path of a host can be granted. The root folder can.
pub(crate) fn is_host_path(path: &str) -> bool {
    path == "/" || is_plain_path(path)
}

fn is_plain_path(path: &str) -> bool {
    let is_name = |part: &str| !matches!(part, "" | "." | "..") && part.len() <= 255;
    path.len() < PATH_BYTES
        && is_printable(path)
        && path.starts_with('/')
        && path[1..].split('/').all(is_name)
}

fn is_within(path: &str, folder: &str) -> bool {
    path.strip_prefix(folder)
        .is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

#[cfg(test)]
mod tests;
