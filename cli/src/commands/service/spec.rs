//! Builds a spec from the flags of `service create` and `service update`. The list-valued fields are handled
//! here, because each command has different flags for them. The shared flags are in `settings`.

use std::path::PathBuf;

use bulkhead_client::input;
use bulkhead_client::spec::{format_service_port, upstream_text};
use bulkhead_compose::value::service::defaults;
use bulkhead_proto::port::HostPort;
use bulkhead_proto::wire::{
    ConfigReference, Constraint, Egress, IngressRoute, Label, NetworkMember, PublishedPort, RestartCondition,
    SecretReference, ServiceSpec, Upstream,
};
use bulkhead_proto::{constraint, limits, policy, restart};
use clap::{Args, Command};

use super::docker_flags::UnsupportedDockerFlags;
use super::names::{CreateServiceDnsFlags, UpdateServiceDnsFlags};
use super::settings::ServiceSettingsArgs;
use super::{WaitOptions, file_refs, value};
use crate::args::field::{self, clap_parser};
use crate::args::mount::{self, ServiceMount};
use crate::args::parsers::member_name;
use crate::args::parsers::{image_name, variable};
use crate::commands::image::PullPolicyArgs;
use crate::commands::owner::OwnerStackArgs;
use crate::error::{CliError, Code};

/// Flags of `service create`.
#[derive(Debug, Args)]
pub(crate) struct CreateServiceArgs {
    /// The image to run, and arguments for its entrypoint, which replace the image's command. Everything after
    /// IMAGE belongs to the command. The service is pinned to the digest that the tag has now
    // This is one argument, because clap would look for flags between two positional arguments.
    #[arg(required = true, trailing_var_arg = true, num_args = 1.., value_names = ["IMAGE", "COMMAND"])]
    image_and_command: Vec<String>,
    /// Name of the service
    #[arg(long, value_parser = member_name)]
    name: String,
    #[command(flatten)]
    pub(super) owner: OwnerStackArgs,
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
    /// Serve a host name over HTTPS on every worker, with a certificate that the cluster obtains: shop.example.com:8080 or
    /// shop.example.com/api:3000. Append ',protocol=h2c' for gRPC, or ',certificate=SECRET' to use your own certificate
    #[arg(long, value_name = "HOST[/PATH]:TASK_PORT", value_parser = value::route)]
    ingress: Vec<IngressRoute>,
    /// Allow connections to another service: 'api' (any port), 'db:5432' (one port) or 'database=db:5432'
    /// (with a DNS alias). That service must list this one in --allow-from
    #[arg(long = "upstream", value_name = "[ALIAS=]SERVICE[:PORT]", value_delimiter = ',', value_parser = value::upstream)]
    upstreams: Vec<Upstream>,
    /// Allow connections from these services: 'web' (to any port) or 'web:5432' (to one port). This does not restrict published ports, which are open to any
    /// client that can reach a worker
    #[arg(long, value_name = "SERVICE[:PORT]", value_delimiter = ',', value_parser = value::allowed_client)]
    allow_from: Vec<String>,
    /// Expose the SPIFFE Workload API at $SPIFFE_ENDPOINT_SOCKET, so that the application can do its own mTLS
    #[arg(long)]
    workload_api: bool,
    /// Expose a read-only Docker API at http://cluster.internal:2375 ($DOCKER_HOST) that lists the cluster's
    /// services, tasks, nodes and networks. For reverse proxies and monitoring
    #[arg(long)]
    cluster_api: bool,
    /// Allow 'exec', 'cp' into tasks and 'volume import' even if the cluster requires signed services. A
    /// compromised manager can then run unsigned code in this service
    #[arg(long)]
    allow_exec: bool,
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
    mode: Option<ServiceModeArg>,
    /// Set a label
    #[arg(short, long, value_name = "KEY=VALUE", value_parser = field::label_value, alias = "container-label")]
    label: Vec<Label>,
    #[command(flatten)]
    settings: ServiceSettingsArgs,
    /// Mount a volume, which outlives its tasks: NAME:/path, or NAME:/path:ro for read-only. It is created if
    /// it does not exist; with {{.Task.Slot}} in its name, each replica gets its own. /srv/media:/media is a
    /// bind mount, which requires an entry in the host's allowlist and a grant ('bulkhead grant --help')
    #[arg(short, long, value_name = "NAME:/PATH", value_parser = clap_parser(mount::volume))]
    volume: Vec<ServiceMount>,
    /// Add a mount in long syntax: type=volume,source=NAME,target=/path[,readonly][,volume-nocopy],
    /// type=tmpfs,target=/path[,tmpfs-size=64m][,tmpfs-mode=770] or type=bind,source=/path,target=/path[,readonly]
    #[arg(long, value_name = "type=…,target=…", value_parser = clap_parser(mount::mount))]
    mount: Vec<ServiceMount>,
    /// Add a host device, like /dev/ttyUSB0, or a directory of devices; ':PATH' sets another path in /dev,
    /// ':r' makes it read-only. Like a bind mount, it requires an allowlist entry and a grant
    #[arg(long, value_name = "DEVICE[:PATH][:r]", value_parser = mount::device)]
    device: Vec<ServiceMount>,
    /// Mount a tmpfs: PATH, or PATH:OPTIONS with any of size=64m,mode=770,uid=1000,gid=1000,exec
    #[arg(long, value_name = "PATH", value_parser = clap_parser(mount::tmpfs))]
    tmpfs: Vec<ServiceMount>,
    #[command(flatten)]
    pub(super) pull: PullPolicyArgs,
    #[command(flatten)]
    pub(super) waiting: WaitOptions,
    #[command(flatten)]
    docker: UnsupportedDockerFlags,
    #[command(flatten)]
    names: CreateServiceDnsFlags,
}

/// Flags of `service update` that change the spec.
#[derive(Debug, Args)]
pub(crate) struct ServiceSpecUpdateFlags {
    /// Change the image, or update it if its tag has moved
    #[arg(long, value_parser = image_name)]
    pub(super) image: Option<String>,
    /// Change the arguments of the entrypoint, like '--port 80'. An empty value restores the image's command
    #[arg(long, value_name = "COMMAND", value_parser = value::words, allow_hyphen_values = true)]
    args: Option<value::Command>,
    /// Number of replicas
    #[arg(long, value_parser = clap::value_parser!(u32).range(..=i64::from(limits::MAX_REPLICAS)))]
    replicas: Option<u32>,
    /// Make the service a job, which is not restarted once it has succeeded, or a server. It stays replicated or global
    #[arg(long, value_name = "replicated|global|job|global-job", value_parser = mode)]
    mode: Option<ServiceModeArg>,
    /// Add or update an environment variable
    #[arg(long, value_name = "NAME=VALUE", value_parser = variable)]
    env_add: Vec<String>,
    /// Remove an environment variable
    #[arg(long, value_name = "NAME")]
    env_rm: Vec<String>,
    /// Add or update a label
    #[arg(long, value_name = "KEY=VALUE", value_parser = field::label_value, alias = "container-label-add")]
    label_add: Vec<Label>,
    /// Remove a label
    #[arg(long, value_name = "KEY", alias = "container-label-rm")]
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
    /// Add a mount, replacing any mount at that path; see --mount of 'service create'
    #[arg(long, value_name = "type=…,target=…", value_parser = clap_parser(mount::mount))]
    mount_add: Vec<ServiceMount>,
    /// Remove the mount or device at this path; the data of a volume is kept
    #[arg(long, value_name = "PATH", visible_aliases = ["volume-rm", "device-rm", "tmpfs-rm"])]
    mount_rm: Vec<String>,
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
    /// Attach to a network without restarting the tasks; see --network of 'service create'
    #[arg(long, value_name = "NAME[,alias=NAME]", value_parser = value::network)]
    network_add: Vec<NetworkMember>,
    /// Detach from a network
    #[arg(long, value_name = "NAME")]
    network_rm: Vec<String>,
    /// Also spread replicas over the values of this node label
    #[arg(long, value_name = "LABEL", value_parser = value::spread)]
    placement_pref_add: Vec<String>,
    /// Stop spreading replicas over the values of this node label
    #[arg(long, value_name = "LABEL", value_parser = value::spread)]
    placement_pref_rm: Vec<String>,
    /// Remove a generic resource
    #[arg(long, value_name = "NAME")]
    generic_resource_rm: Vec<String>,
    /// Remove a ulimit
    #[arg(long, value_name = "NAME")]
    ulimit_rm: Vec<String>,
    /// Remove a kernel parameter
    #[arg(long, value_name = "NAME")]
    sysctl_rm: Vec<String>,
    /// Replace the tasks even if nothing else changes
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    settings: ServiceSettingsArgs,
    /// Publish a port, replacing the previous target of that host port; see --publish of 'service create'
    #[arg(long, value_name = "PORT:TASK_PORT", value_parser = clap_parser(field::published_ports))]
    publish_add: Vec<value::Ports>,
    /// Stop publishing a host port, like 80 or 53/udp. If the service has no such host port, this is a task port
    #[arg(long, value_name = "PORT", value_parser = field::host_port)]
    publish_rm: Vec<HostPort>,
    /// Add or change a route, without restarting the tasks; see --ingress of 'service create'
    #[arg(long, value_name = "HOST[/PATH]:TASK_PORT", value_parser = value::route)]
    ingress_add: Vec<IngressRoute>,
    /// Remove a route, without restarting the tasks
    #[arg(long, value_name = "HOST[/PATH]", value_parser = value::route_location)]
    ingress_rm: Vec<(String, String)>,
    /// Allow connections to a service; see --upstream of 'service create'
    #[arg(long, value_name = "[ALIAS=]SERVICE[:PORT]", value_delimiter = ',', value_parser = value::upstream)]
    upstream_add: Vec<Upstream>,
    /// Remove a service, or one of its ports, from --upstream
    #[arg(long, value_name = "[ALIAS=]SERVICE[:PORT]", value_delimiter = ',')]
    upstream_rm: Vec<String>,
    /// Allow connections from a service, without restarting the tasks
    #[arg(long, value_name = "SERVICE[:PORT]", value_delimiter = ',', value_parser = value::allowed_client)]
    allow_from_add: Vec<String>,
    /// Remove a service, or one of its ports, from --allow-from, and close its connections. If the policy has a permission for that
    /// service, it can still send the requests that the permission allows
    #[arg(long, value_name = "SERVICE[:PORT]", value_delimiter = ',')]
    allow_from_rm: Vec<String>,
    /// Expose the SPIFFE Workload API; see --workload-api of 'service create'
    #[arg(long, value_name = "true|false", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    workload_api: Option<bool>,
    /// Expose the read-only Docker API; see --cluster-api of 'service create'
    #[arg(long, value_name = "true|false", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    cluster_api: Option<bool>,
    /// Allow 'exec' even if the cluster requires signed services; see --allow-exec of 'service create'
    #[arg(long, value_name = "true|false", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    allow_exec: Option<bool>,
    /// Allow connections to an external destination
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',', value_parser = value::egress)]
    egress_add: Vec<Egress>,
    /// Remove a destination from --egress
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',', value_parser = value::egress)]
    egress_rm: Vec<Egress>,
    #[command(flatten)]
    docker: UnsupportedDockerFlags,
    #[command(flatten)]
    names: UpdateServiceDnsFlags,
}

/// A service mode: replicated or global, long-running or a job.
#[derive(Debug, Clone, Copy, Default)]
struct ServiceModeArg {
    global: bool,
    job: bool,
}

impl ServiceModeArg {
    /// Stores in `spec` whether it is a job. Call it once the restart condition is set.
    fn apply(self, spec: &mut ServiceSpec) {
        let policy = spec.restart.get_or_insert_default();
        if self.job && restart::condition(policy) == RestartCondition::Any {
            policy.set_condition(RestartCondition::OnFailure);
        }
        policy.is_job = (restart::condition(policy) != RestartCondition::Any).then_some(self.job);
    }

    /// Returns a note if the mode overrides the restart condition in `settings`.
    fn note(self, settings: &ServiceSettingsArgs) -> Option<String> {
        (self.job && settings.restarts_always()).then(|| {
            "a job that has succeeded is not restarted, so its restart condition is on-failure".to_owned()
        })
    }
}

fn mode(text: &str) -> Result<ServiceModeArg, String> {
    let (global, job) = match text {
        "replicated" => (false, false),
        "global" => (true, false),
        "job" | "replicated-job" => (false, true),
        "global-job" => (true, true),
        _ => return Err("expected replicated, global, job or global-job".into()),
    };
    Ok(ServiceModeArg { global, job })
}

impl CreateServiceArgs {
    /// Returns notes about flags that will not have the effect that the user may expect.
    pub(super) fn notes(&self) -> Vec<String> {
        let flags = Self::augment_args(Command::new("create"));
        let is_own_flag = |word: &&String| {
            let name = word.strip_prefix("--").and_then(|rest| rest.split('=').next());
            name.is_some() && flags.get_arguments().any(|flag| flag.get_long() == name)
        };
        let misplaced = self.image_and_command.get(1).filter(is_own_flag).map(|word| {
            let flag = word.split('=').next().unwrap_or(word);
            format!("{flag} follows the image, so it is passed to the task; put flags for the service before the image")
        });
        let overridden = self.mode.and_then(|mode| mode.note(&self.settings));
        misplaced
            .into_iter()
            .chain(overridden)
            .chain(self.docker.notes())
            .collect()
    }

    /// Builds a spec from the flags. Unset values are left to the cluster's defaults.
    pub(super) fn spec(self) -> Result<ServiceSpec, CliError> {
        let mode = self.mode.unwrap_or_default();
        let mut words = self.image_and_command.into_iter().peekable();
        let image = image_name(&words.next().unwrap_or_default())
            .map_err(|help| field::field_error("IMAGE", "not a valid image name".into(), &help))?;
        words.next_if(|word| word == "--");
        let mut spec = ServiceSpec {
            name: self.name,
            labels: self.label,
            // The cluster computes the replica count of a global service.
            replicas: if mode.global { 0 } else { self.replicas },
            global: mode.global,
            image_name: image,
            arguments: words.collect(),
            secrets: self.secret,
            configs: self.config,
            constraints: self.constraint,
            networks: self.network,
            ports: self.publish.concat(),
            ingress: self.ingress.clone(),
            upstreams: self.upstreams,
            allow_from: self.allow_from,
            egress: self.egress,
            workload_api: self.workload_api,
            cluster_api: self.cluster_api,
            allow_exec: self.allow_exec,
            ..defaults()
        };
        for path in &self.env_file {
            let content = input::read_required(path, field::MAX_ENV_FILE_BYTES)?;
            set_variables(&mut spec, &field::environment_file(&content)?);
        }
        set_variables(&mut spec, &self.env);
        self.settings.apply(&mut spec);
        if mode.job {
            mode.apply(&mut spec);
        }
        self.names.apply(&mut spec);
        for mount in [self.volume, self.tmpfs, self.mount, self.device].concat() {
            mount.add_to(&mut spec);
        }
        Ok(spec)
    }
}

impl ServiceSpecUpdateFlags {
    /// Returns notes about flags that will not have the effect that the user may expect.
    pub(super) fn notes(&self) -> Vec<String> {
        let overridden = self.mode.and_then(|mode| mode.note(&self.settings));
        overridden.into_iter().chain(self.docker.notes()).collect()
    }

    /// Returns whether `--mode` takes effect only if the cluster stores it. An update with `--force` runs a server all the same.
    pub(super) fn needs_stored_mode(&self) -> bool {
        self.mode.is_some_and(|mode| mode.job || !self.force)
    }

    fn change_mode(&self, spec: &mut ServiceSpec) -> Result<(), CliError> {
        let Some(mode) = self.mode else { return Ok(()) };
        let (reason, help) = match (spec.global, mode.global) {
            (true, false) => ("the service is global", "use global or global-job"),
            (false, true) => ("the service is replicated", "use replicated or job"),
            _ if !mode.job && spec.job.is_some() => (
                "a job from Docker's API stays a job",
                "remove it, and create a server",
            ),
            _ if !mode.job && spec.schedule.is_some() => (
                "a service with a schedule is a job",
                "remove the schedule with --schedule ''",
            ),
            _ => {
                mode.apply(spec);
                return Ok(());
            }
        };
        Err(CliError::new(Code::BadField, "--mode", reason, help))
    }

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
        if let Some(arguments) = &self.args {
            spec.arguments.clone_from(arguments);
        }
        spec.replicas = self.replicas.unwrap_or(spec.replicas);
        spec.force_update += u64::from(self.force);
        spec.workload_api = self.workload_api.unwrap_or(spec.workload_api);
        spec.cluster_api = self.cluster_api.unwrap_or(spec.cluster_api);
        spec.allow_exec = self.allow_exec.unwrap_or(spec.allow_exec);
        self.remove_settings(spec)?;
        self.settings.apply(spec);
        self.change_mode(spec)?;
        add(&mut spec.spread, &self.placement_pref_add);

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
        for path in self.mount_rm.chunks(1) {
            remove(&mut spec.bind_mounts, path, |mount, path| mount.path == *path)
                .or_else(|_| remove(&mut spec.volumes, path, |mount, path| mount.path == *path))
                .or_else(|_| remove(&mut spec.tmpfs, path, |mount, path| mount.path == *path))
                .map_err(|path| missing("--mount-rm", format!("has no mount at '{path}'")))?;
        }
        let mounts = [
            &self.volume_add,
            &self.device_add,
            &self.tmpfs_add,
            &self.mount_add,
        ];
        for mount in mounts.into_iter().flatten() {
            mount.clone().add_to(spec);
        }
        remove(&mut spec.constraints, &self.constraint_rm, Constraint::eq)
            .map_err(constraint::text)
            .map_err(|text| missing("--constraint-rm", format!("has no constraint {text}")))?;
        replace(&mut spec.constraints, &self.constraint_add, Constraint::clone);
        remove(&mut spec.networks, &self.network_rm, |network, name| {
            network.name == *name
        })
        .map_err(|name| missing("--network-rm", format!("is not in the network '{name}'")))?;
        replace(&mut spec.networks, &self.network_add, |network| {
            network.name.clone()
        });

        for port in self.publish_rm.chunks(1) {
            remove(&mut spec.ports, port, |port, at| port.on_host() == *at)
                .or_else(|_| remove(&mut spec.ports, port, has_target))
                .map_err(|port| missing("--publish-rm", format!("does not publish port {port}")))?;
        }
        for port in self.publish_add.concat() {
            spec.ports.retain(|existing| !existing.overlaps(&port));
            spec.ports.push(port);
        }
        let location = |route: &IngressRoute| (route.host.clone(), route.path.clone());
        remove(&mut spec.ingress, &self.ingress_rm, |route, removed| {
            location(route) == *removed
        })
        .map_err(|(host, path)| missing("--ingress-rm", format!("has no route for {host}{path}")))?;
        replace(&mut spec.ingress, &self.ingress_add, location);
        remove(&mut spec.upstreams, &self.upstream_rm, matches_upstream)
            .map_err(|name| missing("--upstream-rm", format!("has no upstream '{name}'")))?;
        let destination = |upstream: &Upstream| (upstream.service.clone(), upstream.port);
        replace(&mut spec.upstreams, &self.upstream_add, destination);
        let is_named = |entry: &String, text: &String| entry == text || policy::client_name(entry) == text;
        remove(&mut spec.allow_from, &self.allow_from_rm, is_named).map_err(|name| {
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
        self.names.apply(spec)
    }

    /// Applies the `-rm` flags for list settings such as placement preferences, generic resources, ulimits
    /// and sysctls.
    fn remove_settings(&self, spec: &mut ServiceSpec) -> Result<(), CliError> {
        remove(&mut spec.spread, &self.placement_pref_rm, String::eq)
            .map_err(|label| missing("--placement-pref-rm", format!("is not spread over '{label}'")))?;
        remove(
            &mut spec.resources,
            &self.generic_resource_rm,
            |resource, name| resource.name == *name,
        )
        .map_err(|name| missing("--generic-resource-rm", format!("has no resource '{name}'")))?;
        remove(&mut spec.ulimits, &self.ulimit_rm, |ulimit, name| {
            ulimit.name == *name
        })
        .map_err(|name| missing("--ulimit-rm", format!("has no ulimit '{name}'")))?;
        remove(&mut spec.sysctls, &self.sysctl_rm, |sysctl, name| {
            sysctl.name == *name
        })
        .map_err(|name| missing("--sysctl-rm", format!("has no kernel parameter '{name}'")))
    }
}

/// Returns whether a published port forwards to the task port `target`.
fn has_target(port: &PublishedPort, target: &HostPort) -> bool {
    u16::try_from(port.target).is_ok_and(|number| HostPort::new(number, port.udp) == *target)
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
pub(super) fn add<T: Clone + PartialEq>(list: &mut Vec<T>, new: &[T]) {
    for entry in new {
        if !list.contains(entry) {
            list.push(entry.clone());
        }
    }
}

/// Appends entries, and removes older ones that have the same key.
pub(super) fn replace<T: Clone, K: PartialEq>(list: &mut Vec<T>, new: &[T], key: impl Fn(&T) -> K) {
    for entry in new {
        list.retain(|known| key(known) != key(entry));
        list.push(entry.clone());
    }
}

/// Removes the entries that match `names`. Returns the first name that matches nothing as an error, since it
/// is probably a typo.
pub(super) fn remove<'a, T, N>(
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

pub(super) fn missing(flag: &str, what: String) -> CliError {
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
mod tests;
