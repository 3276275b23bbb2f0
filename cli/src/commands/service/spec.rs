//! Builds a spec from the flags of `service create` and `service update`. The list-valued fields are handled
//! here, because each command has different flags for them. The shared flags are in `settings`.

use std::path::PathBuf;

use bulkhead_compose::value::service::defaults;
use bulkhead_proto::port::HostPort;
use bulkhead_proto::wire::{
    ConfigReference, Constraint, Egress, Label, NetworkMember, RestartCondition, SecretReference,
    ServiceSpec, Upstream,
};
use bulkhead_proto::{constraint, limits, policy};
use clap::Args;

use super::settings::ServiceSettingsArgs;
use super::{WaitOptions, file_refs, value};
use crate::args::field::{self, clap_parser};
use crate::args::input;
use crate::args::mount::{self, ServiceMount};
use crate::args::parsers::name;
use crate::args::parsers::{image_name, variable};
use crate::error::{CliError, Code};
use crate::view::spec::{format_service_port, upstream_text};

/// Flags of `service create`.
#[derive(Debug, Args)]
pub(crate) struct CreateServiceArgs {
    /// The image to run. It is pulled from its registry unless 'bulkhead image ls' lists it
    #[arg(value_parser = image_name)]
    image: String,
    /// Name of the service
    #[arg(long, value_parser = name)]
    name: String,
    /// Number of replicas
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(..=i64::from(limits::MAX_REPLICAS)))]
    replicas: u32,
    /// Set an environment variable
    #[arg(short, long, value_name = "NAME=VALUE", value_parser = variable)]
    env: Vec<String>,
    /// Read environment variables from a file of NAME=value lines; --env takes precedence
    #[arg(long, value_name = "FILE")]
    env_file: Vec<PathBuf>,
    /// Mount a secret at /run/secrets/NAME. ',target=/PATH' sets another path, and ',uid=33,gid=33,mode=0440'
    /// another owner and mode. With ',tls=443' the secret is a certificate and key (PEM) that the cluster
    /// uses to terminate TLS on published port 443: the application receives plaintext and never sees the key
    #[arg(long, value_name = "NAME[,target=PATH][,tls=PORT]", value_parser = file_refs::secret)]
    secret: Vec<SecretReference>,
    /// Mount a config at /NAME. ',target=/PATH' sets another path
    #[arg(long, value_name = "NAME[,target=PATH]", value_parser = file_refs::config)]
    config: Vec<ConfigReference>,
    /// Publish a port on every worker, and forward it to the replicas on any node: 80:8080, 53:53/udp,
    /// 6000-6002:5000-5002, or 127.0.0.1:8080:80 for local clients only. With
    /// published=PORT,target=TASK_PORT,mode=host, only workers that run a replica open the port, and forward
    /// to that replica
    #[arg(short, long, value_name = "PORT:TASK_PORT", value_parser = clap_parser(field::published_ports))]
    publish: Vec<value::Ports>,
    /// Allow connections to another service: 'api' (any port), 'db:5432' (one port) or 'database=db:5432'
    /// (with a DNS alias). That service must list this one in --allow-from
    #[arg(long = "upstream", value_name = "[ALIAS=]SERVICE[:PORT]", value_delimiter = ',', value_parser = value::upstream)]
    upstreams: Vec<Upstream>,
    /// Allow connections from these services. This does not restrict published ports, which are open to any
    /// client that can reach a worker
    #[arg(long, value_name = "SERVICE", value_delimiter = ',', value_parser = field::member_name)]
    allow_from: Vec<String>,
    /// Expose the SPIFFE Workload API at $SPIFFE_ENDPOINT_SOCKET, so that the application can do its own mTLS
    #[arg(long)]
    workload_api: bool,
    /// Expose a read-only Docker API at http://cluster.internal:2375 ($DOCKER_HOST) that lists the cluster's
    /// services, tasks, nodes and networks. For reverse proxies and monitoring
    #[arg(long)]
    cluster_api: bool,
    /// Allow connections to external hosts: api.example.com:443, '*.debian.org:443', 10.1.2.0/24:5432, or
    /// 'any'. All others are denied
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',', value_parser = value::egress)]
    egress: Vec<Egress>,
    /// A placement constraint that a node must meet: node.labels.zone==eu, !=, 'node.labels.zone in eu,us', 'node.labels.ssd exists', node.labels.cores>=8
    #[arg(long, value_name = "KEY==VALUE", value_parser = clap_parser(field::constraint))]
    constraint: Vec<Constraint>,
    /// Attach to a network from 'bulkhead network ls', whose services may connect to each other.
    /// ',alias=NAME' adds a DNS alias in that network
    #[arg(long, value_name = "NAME[,alias=NAME]", value_parser = value::network)]
    network: Vec<NetworkMember>,
    /// Service mode: 'replicated' runs --replicas replicas, 'global' one on each node. A job is not restarted
    /// once it has succeeded
    #[arg(long, value_name = "replicated|global|job|global-job", value_parser = mode)]
    mode: Option<ServiceModeChoice>,
    /// Set a label
    #[arg(short, long, value_name = "KEY=VALUE", value_parser = field::label_value)]
    label: Vec<Label>,
    #[command(flatten)]
    settings: ServiceSettingsArgs,
    /// Mount a volume, which outlives its tasks: NAME:/path, or NAME:/path:ro for read-only. It is created if
    /// it does not exist; with {{.Task.Slot}} in its name, each replica gets its own. /srv/media:/media is a
    /// bind mount, which requires an entry in the host's allowlist and a grant ('bulkhead grant --help')
    #[arg(short, long, value_name = "NAME:/PATH", value_parser = clap_parser(mount::volume))]
    volume: Vec<ServiceMount>,
    /// Add a mount in long syntax: type=volume,source=NAME,target=/path[,readonly],
    /// type=tmpfs,target=/path[,tmpfs-size=64m] or type=bind,source=/path,target=/path[,readonly]
    #[arg(long, value_name = "type=…,target=…", value_parser = clap_parser(mount::mount))]
    mount: Vec<ServiceMount>,
    /// Add a host device, like /dev/ttyUSB0, or a directory of devices; ':PATH' sets another path in /dev,
    /// ':r' makes it read-only. Like a bind mount, it requires an allowlist entry and a grant
    #[arg(long, value_name = "DEVICE[:PATH][:r]", value_parser = mount::device)]
    device: Vec<ServiceMount>,
    /// Mount a tmpfs: PATH or PATH:size=64m
    #[arg(long, value_name = "PATH", value_parser = clap_parser(mount::tmpfs))]
    tmpfs: Vec<ServiceMount>,
    #[command(flatten)]
    pub(super) waiting: WaitOptions,
    /// Command to run instead of the image's entrypoint and command. If it starts with an option, like -c
    /// fast=on, it is passed to the entrypoint
    #[arg(last = true, value_name = "COMMAND")]
    command: Vec<String>,
}

/// Flags of `service update` that change the spec.
#[derive(Debug, Args)]
pub(crate) struct SpecChangeArgs {
    /// Change the image
    #[arg(long, value_parser = image_name)]
    pub(super) image: Option<String>,
    /// Number of replicas
    #[arg(long, value_parser = clap::value_parser!(u32).range(..=i64::from(limits::MAX_REPLICAS)))]
    replicas: Option<u32>,
    /// Add or update an environment variable
    #[arg(long, value_name = "NAME=VALUE", value_parser = variable)]
    env_add: Vec<String>,
    /// Remove an environment variable
    #[arg(long, value_name = "NAME")]
    env_rm: Vec<String>,
    /// Add or update a label
    #[arg(long, value_name = "KEY=VALUE", value_parser = field::label_value)]
    label_add: Vec<Label>,
    /// Remove a label
    #[arg(long, value_name = "KEY")]
    label_rm: Vec<String>,
    /// Add a secret; see --secret of 'service create'
    #[arg(long, value_name = "NAME[,target=PATH][,tls=PORT]", value_parser = file_refs::secret)]
    secret_add: Vec<SecretReference>,
    /// Remove a secret
    #[arg(long, value_name = "NAME")]
    secret_rm: Vec<String>,
    /// Add a config; see --config of 'service create'
    #[arg(long, value_name = "NAME[,target=PATH]", value_parser = file_refs::config)]
    config_add: Vec<ConfigReference>,
    /// Remove a config
    #[arg(long, value_name = "NAME")]
    config_rm: Vec<String>,
    /// Add a volume or bind mount, replacing any mount at that path; see --volume of 'service create'
    #[arg(long, value_name = "NAME:/PATH", value_parser = clap_parser(mount::volume))]
    volume_add: Vec<ServiceMount>,
    /// Remove the volume or bind mount at this path; its data is kept
    #[arg(long, value_name = "PATH", visible_alias = "device-rm")]
    volume_rm: Vec<String>,
    /// Add a device; see --device of 'service create'
    #[arg(long, value_name = "DEVICE[:PATH][:r]", value_parser = mount::device)]
    device_add: Vec<ServiceMount>,
    /// Add a constraint; see --constraint of 'service create'
    #[arg(long, value_name = "KEY==VALUE", value_parser = clap_parser(field::constraint))]
    constraint_add: Vec<Constraint>,
    /// Remove a constraint
    #[arg(long, value_name = "KEY==VALUE", value_parser = clap_parser(field::constraint))]
    constraint_rm: Vec<Constraint>,
    /// Add a tmpfs mount, replacing any mount at that path
    #[arg(long, value_name = "PATH", value_parser = clap_parser(mount::tmpfs))]
    tmpfs_add: Vec<ServiceMount>,
    /// Remove the tmpfs mount at this path
    #[arg(long, value_name = "PATH")]
    tmpfs_rm: Vec<String>,
    /// Attach to a network without restarting the tasks; see --network of 'service create'
    #[arg(long, value_name = "NAME[,alias=NAME]", value_parser = value::network)]
    network_add: Vec<NetworkMember>,
    /// Detach from a network
    #[arg(long, value_name = "NAME")]
    network_rm: Vec<String>,
    /// Replace the tasks even if nothing else changes
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    settings: ServiceSettingsArgs,
    /// Publish a port, replacing the previous target of that host port; see --publish of 'service create'
    #[arg(long, value_name = "PORT:TASK_PORT", value_parser = clap_parser(field::published_ports))]
    publish_add: Vec<value::Ports>,
    /// Stop publishing a host port, like 80 or 53/udp
    #[arg(long, value_name = "PORT", value_parser = field::host_port)]
    publish_rm: Vec<HostPort>,
    /// Allow connections to a service; see --upstream of 'service create'
    #[arg(long, value_name = "[ALIAS=]SERVICE[:PORT]", value_delimiter = ',', value_parser = value::upstream)]
    upstream_add: Vec<Upstream>,
    /// Remove a service, or one of its ports, from --upstream
    #[arg(long, value_name = "[ALIAS=]SERVICE[:PORT]", value_delimiter = ',')]
    upstream_rm: Vec<String>,
    /// Allow connections from a service, without restarting the tasks
    #[arg(long, value_name = "SERVICE", value_delimiter = ',', value_parser = field::member_name)]
    allow_from_add: Vec<String>,
    /// Remove a service from --allow-from, and close its connections. If the policy has a permission for that
    /// service, it can still send the requests that the permission allows
    #[arg(long, value_name = "SERVICE", value_delimiter = ',')]
    allow_from_rm: Vec<String>,
    /// Expose the SPIFFE Workload API; see --workload-api of 'service create'
    #[arg(long, value_name = "true|false", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    workload_api: Option<bool>,
    /// Expose the read-only Docker API; see --cluster-api of 'service create'
    #[arg(long, value_name = "true|false", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    cluster_api: Option<bool>,
    /// Allow connections to an external destination
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',', value_parser = value::egress)]
    egress_add: Vec<Egress>,
    /// Remove a destination from --egress
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',', value_parser = value::egress)]
    egress_rm: Vec<Egress>,
}

/// A service mode: replicated or global, long-running or a job.
#[derive(Debug, Clone, Copy, Default)]
struct ServiceModeChoice {
    global: bool,
    job: bool,
}

fn mode(text: &str) -> Result<ServiceModeChoice, String> {
    let (global, job) = match text {
        "replicated" => (false, false),
        "global" => (true, false),
        "job" | "replicated-job" => (false, true),
        "global-job" => (true, true),
        _ => return Err("expected replicated, global, job or global-job".into()),
    };
    Ok(ServiceModeChoice { global, job })
}

impl CreateServiceArgs {
    /// Builds a spec from the flags. Unset values are left to the cluster's defaults.
    pub(super) fn spec(self) -> Result<ServiceSpec, CliError> {
        let mode = self.mode.unwrap_or_default();
        let mut spec = ServiceSpec {
            name: self.name,
            labels: self.label,
            // The cluster computes the replica count of a global service.
            replicas: if mode.global { 0 } else { self.replicas },
            global: mode.global,
            image_name: self.image,
            arguments: self.command,
            secrets: self.secret,
            configs: self.config,
            constraints: self.constraint,
            networks: self.network,
            ports: self.publish.concat(),
            upstreams: self.upstreams,
            allow_from: self.allow_from,
            egress: self.egress,
            workload_api: self.workload_api,
            cluster_api: self.cluster_api,
            ..defaults()
        };
        for path in &self.env_file {
            let content = input::read_required(path, field::MAX_ENV_FILE_BYTES)?;
            set_variables(&mut spec, &field::environment_file(&content)?);
        }
        set_variables(&mut spec, &self.env);
        if mode.job {
            spec.restart.get_or_insert_default().condition = RestartCondition::OnFailure.into();
        }
        self.settings.apply(&mut spec);
        // A command never starts with '-', so such arguments are for the image's entrypoint.
        let starts_with_command = spec
            .arguments
            .first()
            .is_some_and(|first| !first.starts_with('-'));
        if starts_with_command && spec.command.is_empty() {
            spec.command = std::mem::take(&mut spec.arguments);
        }
        for mount in [self.volume, self.tmpfs, self.mount, self.device].concat() {
            mount.add_to(&mut spec);
        }
        Ok(spec)
    }
}

impl SpecChangeArgs {
    /// Returns the client services that were removed from `--allow-from` but can still connect, because the
    /// service's policy has a permission for them.
    pub(super) fn still_permitted(&self, spec: &ServiceSpec) -> impl Iterator<Item = &String> {
        let is_named = |name: &&String| policy::callers(spec).any(|client| client == *name);
        self.allow_from_rm.iter().filter(is_named)
    }

    /// Applies the flags to a spec. Each `-rm` flag is applied before its `-add` counterpart.
    pub(super) fn apply(&self, spec: &mut ServiceSpec) -> Result<(), CliError> {
        if let Some(image) = &self.image {
            set_image(spec, image);
        }
        spec.replicas = self.replicas.unwrap_or(spec.replicas);
        spec.force_update += u64::from(self.force);
        spec.workload_api = self.workload_api.unwrap_or(spec.workload_api);
        spec.cluster_api = self.cluster_api.unwrap_or(spec.cluster_api);
        self.settings.apply(spec);

        let is_variable = |entry: &String, name: &String| variable_name(entry) == name;
        remove(&mut spec.environment, &self.env_rm, is_variable)
            .map_err(|name| missing("--env-rm", format!("has no variable '{name}'")))?;
        set_variables(spec, &self.env_add);
        spec.labels.retain(|label| !self.label_rm.contains(&label.key));
        replace(&mut spec.labels, &self.label_add, |label| label.key.clone());
        remove(&mut spec.secrets, &self.secret_rm, |secret, name| {
            secret.name == *name
        })
        .map_err(|name| missing("--secret-rm", format!("has no secret '{name}'")))?;
        let secret_key =
            |secret: &SecretReference| (secret.name.clone(), secret.path.clone(), secret.tls_port);
        replace(&mut spec.secrets, &self.secret_add, secret_key);
        remove(&mut spec.configs, &self.config_rm, |config, name| {
            config.name == *name
        })
        .map_err(|name| missing("--config-rm", format!("has no config '{name}'")))?;
        replace(&mut spec.configs, &self.config_add, |config| config.path.clone());
        for path in self.volume_rm.chunks(1) {
            remove(&mut spec.bind_mounts, path, |mount, path| mount.path == *path)
                .or_else(|_| remove(&mut spec.volumes, path, |mount, path| mount.path == *path))
                .map_err(|path| missing("--volume-rm", format!("has no volume at '{path}'")))?;
        }
        for volume in self.volume_add.iter().chain(&self.device_add) {
            volume.clone().add_to(spec);
        }
        remove(&mut spec.constraints, &self.constraint_rm, Constraint::eq)
            .map_err(constraint::text)
            .map_err(|text| missing("--constraint-rm", format!("has no constraint {text}")))?;
        replace(&mut spec.constraints, &self.constraint_add, Constraint::clone);
        remove(&mut spec.tmpfs, &self.tmpfs_rm, |mount, path| mount.path == *path)
            .map_err(|path| missing("--tmpfs-rm", format!("has no tmpfs mount at '{path}'")))?;
        self.tmpfs_add.iter().for_each(|mount| mount.clone().add_to(spec));
        remove(&mut spec.networks, &self.network_rm, |network, name| {
            network.name == *name
        })
        .map_err(|name| missing("--network-rm", format!("is not in the network '{name}'")))?;
        replace(&mut spec.networks, &self.network_add, |network| {
            network.name.clone()
        });

        remove(&mut spec.ports, &self.publish_rm, |port, at| {
            port.on_host() == *at
        })
        .map_err(|port| missing("--publish-rm", format!("does not publish port {port}")))?;
        for port in self.publish_add.concat() {
            spec.ports.retain(|existing| !existing.overlaps(&port));
            spec.ports.push(port);
        }
        remove(&mut spec.upstreams, &self.upstream_rm, matches_upstream)
            .map_err(|name| missing("--upstream-rm", format!("has no upstream '{name}'")))?;
        let destination = |upstream: &Upstream| (upstream.service.clone(), upstream.port);
        replace(&mut spec.upstreams, &self.upstream_add, destination);
        remove(&mut spec.allow_from, &self.allow_from_rm, String::eq).map_err(|name| {
            missing(
                "--allow-from-rm",
                format!("does not have '{name}' in --allow-from"),
            )
        })?;
        add(&mut spec.allow_from, &self.allow_from_add);
        remove(&mut spec.egress, &self.egress_rm, Egress::eq)
            .map_err(value::egress_text)
            .map_err(|name| missing("--egress-rm", format!("has no egress destination '{name}'")))?;
        add(&mut spec.egress, &self.egress_add);
        Ok(())
    }
}

/// Changes a spec's image. Clears the digest, which would otherwise pin the old image, so that the manager
/// resolves the name again.
fn set_image(spec: &mut ServiceSpec, name: &str) {
    name.clone_into(&mut spec.image_name);
    spec.image_id.clear();
    spec.image_digest.clear();
}

/// Returns whether `text` identifies this upstream: by service, by service and port, or in full with its
/// alias.
fn matches_upstream(upstream: &Upstream, text: &String) -> bool {
    upstream.service == *text
        || format_service_port(&upstream.service, upstream.port) == *text
        || upstream_text(upstream) == *text
}

/// Appends the entries that the list does not have yet.
fn add<T: Clone + PartialEq>(list: &mut Vec<T>, new: &[T]) {
    for entry in new {
        if !list.contains(entry) {
            list.push(entry.clone());
        }
    }
}

/// Appends entries, and removes older ones that have the same key.
fn replace<T: Clone, K: PartialEq>(list: &mut Vec<T>, new: &[T], key: impl Fn(&T) -> K) {
    for entry in new {
        list.retain(|known| key(known) != key(entry));
        list.push(entry.clone());
    }
}

/// Removes the entries that match `names`. Returns the first name that matches nothing as an error, since it
/// is probably a typo.
fn remove<'a, T, N>(
    list: &mut Vec<T>,
    names: &'a [N],
    is_match: impl Fn(&T, &N) -> bool,
) -> Result<(), &'a N> {
    for name in names {
        if list.extract_if(.., |entry| is_match(entry, name)).count() == 0 {
            return Err(name);
        }
    }
    Ok(())
}

fn missing(flag: &str, what: String) -> CliError {
    let help = "'bulkhead service inspect' shows the current spec";
    CliError::new(Code::NotFound, flag, format!("the service {what}"), help)
}

fn variable_name(entry: &str) -> &str {
    entry.split_once('=').map_or(entry, |(name, _)| name)
}

/// Updates each variable in place, or appends it.
fn set_variables(spec: &mut ServiceSpec, entries: &[String]) {
    for entry in entries {
        let mut known = spec.environment.iter_mut();
        match known.find(|existing| variable_name(existing) == variable_name(entry)) {
            Some(known) => known.clone_from(entry),
            None => spec.environment.push(entry.clone()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::view::spec::spec_json;
    use clap::Parser;
    use serde_json::json;

    #[derive(Debug, Parser)]
    struct CreateCommandLine {
        #[command(flatten)]
        create: CreateServiceArgs,
    }

    #[derive(Debug, Parser)]
    struct UpdateCommandLine {
        #[command(flatten)]
        changes: SpecChangeArgs,
    }

    fn created(line: &str) -> Result<ServiceSpec, String> {
        let words = std::iter::once("create").chain(line.split_whitespace());
        let line = CreateCommandLine::try_parse_from(words).map_err(|e| e.to_string())?;
        line.create.spec().map_err(|e| e.to_string())
    }

    #[test]
    fn every_create_flag_is_applied_to_the_spec() {
        let spec = created(
            "--name web web:1 --replicas 3 --env A=1 -e A=2 --secret db-password --secret site,tls=8080 --publish 8080:80 \
             --constraint node.role==worker --reserve-cpu 0.5 --reserve-memory 64m --limit-cpu 1 --limit-memory 128m \
             --limit-pids 9 --restart-condition on-failure --restart-delay 1s --restart-max-attempts 3 --label a=b \
             --upstream api,db:5432 --allow-from proxy --egress *.A.org:443,any --user 1000 --tmpfs /cache --stop-grace-period 3s -- /bin/x --flag -d",
        )
        .expect("the command line is valid");
        let json = spec_json(&spec);
        for (pointer, want) in [
            ("/name", json!("web")),
            ("/image", json!("web:1")),
            ("/replicas", json!(3)),
            ("/environment", json!(["A=2"])),
            ("/secrets/0/name", json!("db-password")),
            ("/secrets/0/tls_port", json!(null)),
            ("/secrets/1/name", json!("site")),
            ("/secrets/1/tls_port", json!(8080)),
            (
                "/ports/0",
                json!({ "host": 8080, "target": 80, "mode": "every-worker", "protocol": "tcp", "address": null }),
            ),
            ("/egress", json!(["*.a.org:443", "any"])),
            ("/constraints/0", json!("node.role==worker")),
            (
                "/reservation",
                json!({ "cpu_millis": 500, "memory_bytes": 64 << 20 }),
            ),
            ("/limit/cpu_millis", json!(1000)),
            ("/limit/memory_bytes/value", json!(128 << 20)),
            ("/limit/pids/value", json!(9)),
            ("/restart/condition", json!("on-failure")),
            ("/restart/delay_ms", json!(1000)),
            ("/restart/max_attempts", json!(3)),
            ("/labels/a", json!("b")),
            ("/user", json!("1000")),
            ("/upstreams", json!(["api", "db:5432"])),
            ("/allow_from", json!(["proxy"])),
            ("/tmpfs/0/path", json!("/cache")),
            ("/stop_grace_ms", json!(3000)),
            ("/command", json!(["/bin/x", "--flag", "-d"])),
        ] {
            assert_eq!(json.pointer(pointer), Some(&want), "{pointer}");
        }
    }

    #[test]
    fn duration_flag_set_to_zero_is_not_replaced_by_its_default() {
        let spec = created("--name web web:1 --stop-grace-period 0s --update-monitor 0s")
            .expect("the command line is valid");
        assert_eq!(
            (spec.stop_grace_ms, spec.update.map(|update| update.monitor_ms)),
            (1, Some(1))
        );
    }

    #[test]
    fn arguments_after_the_image_are_parsed_as_a_command_or_as_entrypoint_options() {
        for (line, command, arguments) in [
            ("-- /bin/sh -c x", "/bin/sh -c x", ""),
            ("-- -c fast=on", "", "-c fast=on"),
            ("--entrypoint /a --entrypoint b -- c", "/a b", "c"),
            ("", "", ""),
        ] {
            let spec = created(&format!("--name web web:1 {line}")).expect(line);
            assert_eq!(
                (spec.command.join(" "), spec.arguments.join(" ")),
                (command.into(), arguments.into())
            );
        }
    }

    #[test]
    fn omitted_service_create_flags_use_safe_defaults() {
        let spec = spec_json(&created("--name web web:1").expect("the command line is valid"));
        assert_eq!(
            spec["limit"]["memory_bytes"],
            json!({ "value": 256 << 20, "default": true })
        );
        assert_eq!(spec["limit"]["pids"], json!({ "value": 512, "default": true }));
        assert_eq!(spec["restart"]["condition"], "any");
        assert_eq!(spec["replicas"], 1);
    }

    #[test]
    fn invalid_flags_are_named_in_the_error() {
        for (line, part) in [
            ("web:1", "--name"),
            ("--name Web web:1", "BH-E0002"),
            ("--name web web:1 --replicas 100001", "100001"),
            ("--name web web:1 --publish 80:0", "not a port"),
            ("--name web web:1 --limit-memory lots", "BH-E0001"),
            ("--name web web:1 --upstream db:x", "not a port"),
            ("--name web web:1 --egress a.org", "has no port"),
            (
                "--name web web:1 --egress 127.0.0.1:80",
                "not a valid egress destination",
            ),
            ("--name web web:1 --restart-condition sometimes", "on-failure"),
            ("--name web web:1 command", "unexpected"),
            ("--name web web:1 --privileged", "--privileged"),
            ("--name web web:1 --env-file /nonexistent", "BH-E0010"),
        ] {
            let error = created(line).expect_err(line);
            assert!(error.contains(part), "{line}: {error}");
        }
    }

    #[test]
    fn service_update_changes_only_the_given_fields() {
        let before = ServiceSpec {
            image_id: vec![1],
            image_digest: vec![2],
            ..created("--name web web:1 -e A=1 -e B=2 --label x=1 --limit-memory 64m")
                .expect("the command line is valid")
        };
        let update = |line: &str| {
            let words = std::iter::once("update").chain(line.split_whitespace());
            let line = UpdateCommandLine::try_parse_from(words).map_err(|e| e.to_string())?;
            let mut spec = before.clone();
            line.changes.apply(&mut spec).map_err(|e| e.to_string())?;
            Ok::<_, String>(spec)
        };
        let replicas = update("--replicas 5").expect("the command line is valid");
        assert_eq!((replicas.replicas, &replicas.image_id), (5, &vec![1]));
        let image = update("--image web:2").expect("the command line is valid");
        assert_eq!(
            (
                image.image_name.as_str(),
                image.image_id.len(),
                image.image_digest.len()
            ),
            ("web:2", 0, 0)
        );
        let env = update("--env-add B=3 --env-add C=4 --env-rm A").expect("the command line is valid");
        assert_eq!(env.environment, ["B=3", "C=4"]);
        let secrets = update("--secret-add a --secret-add b").expect("the command line is valid");
        let names: Vec<&str> = secrets.secrets.iter().map(|secret| &*secret.name).collect();
        assert_eq!(names, ["a", "b"]);
        assert!(update("--secret-rm a").is_err());
        for wrong in ["a,443", "a,tls=0", "a,tls=70000", "a,", ",tls=443"] {
            assert!(update(&format!("--secret-add {wrong}")).is_err(), "{wrong}");
        }
        let limits = update("--limit-pids 7 --label-add x=2")
            .expect("the command line is valid")
            .limit
            .unwrap_or_default();
        assert_eq!((limits.pids, limits.memory_bytes), (7, 64 << 20));
        assert!(update("--env-rm Z").is_err());
        let updated =
            update("--upstream-add api,db:5432 --allow-from-add a,b").expect("the command line is valid");
        assert_eq!((updated.upstreams.len(), updated.allow_from.len()), (2, 2));
        assert!(update("--upstream-rm api").is_err() && update("--allow-from-rm a").is_err());
        let reach = update("--egress-add a.org:1,any --publish-add 80:1 --publish-add 80:2")
            .expect("the command line is valid");
        assert_eq!(
            (reach.egress.len(), reach.ports.len(), reach.ports[0].target),
            (2, 1, 2)
        );
        assert!(update("--egress-rm any").is_err() && update("--publish-rm 80").is_err());
        assert_eq!(
            update("").as_ref(),
            Ok(&before),
            "an empty update keeps the spec, which resumes a paused update"
        );
    }
}
