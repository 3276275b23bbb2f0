//! The driver that runs each machine as a container, through the `docker` CLI.
//!
//! A machine's data volume is its record: the driver creates it first, removes it last, and keeps the machine's labels and
//! address on it. An interrupted call therefore always leaves a machine that `list` shows.

mod id_share;

use std::fs::{self, File};
use std::net::Ipv4Addr;
use std::time::Duration;

use bulkhead_os_builder::OsImageDirectory;
use bulkhead_os_protocol::image::ROOTFS_FILE;
use bulkhead_os_protocol::instance::{InstanceConfig, MachineRole};
use bulkhead_platform::secret_variables::child_command;
use zeroize::Zeroizing;

use crate::address::AddressPool;
use crate::command::{BoundedCommand, memory_file};
use crate::error::{IoErrorContext, excerpt, if_exists};
use crate::machine::{SHUTDOWN_TIMEOUT, console_tail, user_data};
use crate::scope::{ADDRESS_LABEL, EPOCH_LABEL, Labels, NAME_LABEL, ProviderScope, create_private_directory};
use crate::settings::MachineResources;
use crate::{
    CreateRequest, DockerConfig, GroupSettings, Machine, MachineName, MachineState, Provider, ProviderError,
    image,
};
use id_share::{CLAIMS_PATH, IdShare};

const DOCKER_TIMEOUT: Duration = Duration::from_secs(300);
const SETTINGS: &[&str] = &["memory", "cpus"];
const DEFAULT_MEMORY_BYTES: u64 = 1 << 30;
/// The private copy of an image that is being imported, in the state directory.
const IMPORT_DIRECTORY: &str = "import";
/// The mount point of the data volume.
const VOLUME_PATH: &str = "/data";
/// The machine's configuration, in the data volume.
const CONFIG_FILE: &str = ".config.json";

/// The options of every container.
const CONTAINER_OPTIONS: &[&str] = &[
    "--pull=never",
    "--restart=no", // the group decides whether a machine is started again or replaced
    "--read-only",
    "--tmpfs=/run:mode=0755",
    "--log-driver=json-file",
    "--log-opt=max-size=10m",
    "--log-opt=max-file=2",
    "--security-opt=no-new-privileges",
    "--cap-drop=ALL",
    "--cap-add=SETUID",       // starts the daemons as their own users
    "--cap-add=SETGID",       // and groups
    "--cap-add=CHOWN",        // gives them their directories and the join token
    "--cap-add=DAC_OVERRIDE", // looks into those directories
    "--cap-add=KILL",         // stops them
];
/// The further options of a worker, whose launcher creates sandboxes.
const WORKER_OPTIONS: &[&str] = &[
    "--cap-add=SYS_ADMIN",                // mounts, namespaces and cgroups of tasks
    "--cap-add=NET_ADMIN",                // the eth0 of each task
    "--cap-add=SYS_PTRACE",               // `exec` joins the namespaces of a task whose PID 1 is not dumpable
    "--cap-add=SYS_CHROOT",               // and its mount namespace, which belongs to another user
    "--security-opt=seccomp=unconfined",  // Docker's profile denies pivot_root
    "--security-opt=apparmor=unconfined", // Docker's profile denies all mounts
];

/// A provider whose machines are containers.
#[derive(Debug)]
pub(crate) struct DockerDriver {
    config: DockerConfig,
    scope: ProviderScope,
    addresses: AddressPool,
}

/// The labels of a machine's volume.
#[derive(Debug)]
struct MachineVolume {
    name: MachineName,
    epoch: u64,
    address: Ipv4Addr,
}

impl MachineVolume {
    fn parse(line: &str) -> Option<Self> {
        let mut fields = line.split(' ');
        Some(Self {
            name: fields.next()?.parse().ok()?,
            epoch: fields.next()?.parse().ok()?,
            address: fields.next()?.parse().ok()?,
        })
    }

    fn into_machine(self, state: MachineState) -> Machine {
        Machine {
            name: self.name,
            epoch: self.epoch,
            state,
            address: Some(self.address.into()),
        }
    }
}

impl DockerDriver {
    pub(crate) fn new(config: DockerConfig, scope: ProviderScope) -> Self {
        let addresses = AddressPool::new(config.subnet, &scope);
        Self {
            config,
            scope,
            addresses,
        }
    }

    /// Returns the name of a machine's container and of its volume.
    fn object_name(&self, name: &MachineName) -> String {
        format!("{}-{name}", self.scope.resource_name())
    }

    /// Runs a listing command for the objects with this scope's labels, and returns its lines.
    fn find(&self, arguments: &[&str]) -> Result<Vec<String>, ProviderError> {
        let filters = label_options("--filter=label", &self.scope.labels());
        let output = docker(arguments, &filters).run()?;
        Ok(String::from_utf8_lossy(&output)
            .lines()
            .map(str::to_owned)
            .collect())
    }

    fn volumes(&self) -> Result<Vec<MachineVolume>, ProviderError> {
        let labels = [NAME_LABEL, EPOCH_LABEL, ADDRESS_LABEL].map(|key| format!("{{{{.Label \"{key}\"}}}}"));
        let parse = |line: &String| {
            MachineVolume::parse(line).ok_or_else(|| ProviderError::InvalidOutput {
                command: "docker volume ls".to_owned(),
                reason: format!(
                    "expected the name, epoch and address of a machine, got '{}'",
                    excerpt(line)
                ),
            })
        };
        self.find(&["volume", "ls", "--format", &labels.join(" ")])?
            .iter()
            .map(parse)
            .collect()
    }

    fn running_containers(&self) -> Result<Vec<String>, ProviderError> {
        self.find(&["container", "ls", "--format={{.Names}}"])
    }

    fn has_container(&self, container: &String) -> Result<bool, ProviderError> {
        Ok(self
            .find(&["container", "ls", "--all", "--format={{.Names}}"])?
            .contains(container))
    }

    fn images(&self) -> Result<Vec<String>, ProviderError> {
        self.find(&["image", "ls", "--format={{.Repository}}:{{.Tag}}"])
    }

    fn networks(&self) -> Result<Vec<String>, ProviderError> {
        self.find(&["network", "ls", "--quiet"])
    }

    fn create_volume(
        &self,
        request: &CreateRequest<'_>,
        others: &[MachineVolume],
    ) -> Result<MachineVolume, ProviderError> {
        let used: Vec<_> = others.iter().map(|volume| volume.address).collect();
        let address = self.addresses.allocate(&used)?;
        let mut labels = self.scope.machine_labels(&request.name, request.epoch);
        labels.insert(ADDRESS_LABEL.to_owned(), address.to_string());
        let name = self.object_name(&request.name);
        docker(&["volume", "create", &name], &label_options("--label", &labels)).run()?;
        Ok(MachineVolume {
            name: request.name.clone(),
            epoch: request.epoch,
            address,
        })
    }

    fn create_network(&self) -> Result<(), ProviderError> {
        if self.networks()?.is_empty() {
            let mut options = label_options("--label", &self.scope.labels());
            options.push(format!("--subnet={}", self.config.subnet));
            options.push(format!("--gateway={}", self.addresses.host_address()));
            docker(&["network", "create", &self.scope.resource_name()], &options).run()?;
        }
        Ok(())
    }

    /// Imports the image's root file system unless Docker has it, and returns its reference.
    fn import(&self, image: &OsImageDirectory) -> Result<String, ProviderError> {
        let reference = format!("{}:{}", self.scope.resource_name(), image.digest().hex());
        if !self.images()?.contains(&reference) {
            self.remove_image_copy()?;
            let directory = self.scope.directory.join(IMPORT_DIRECTORY);
            create_private_directory(&directory)?;
            let path = image::copy_verified(image, &directory.join("image"))?.path(ROOTFS_FILE);
            let rootfs = File::open(&path).context("open", &path)?;
            self.remove_image_copy()?;
            let labels = self.scope.labels().into_iter();
            let changes: Vec<_> = labels
                .map(|(key, value)| format!("--change=LABEL {key}={value}"))
                .collect();
            docker(&["image", "import", "-", &reference], &changes)
                .input(rootfs)
                .run()?;
        }
        Ok(reference)
    }

    fn remove_image_copy(&self) -> Result<(), ProviderError> {
        let path = self.scope.directory.join(IMPORT_DIRECTORY);
        if_exists(fs::remove_dir_all(&path))
            .map(drop)
            .context("remove", &path)
    }

    /// Returns the arguments of `docker container create`.
    fn container_arguments(
        &self,
        volume: &MachineVolume,
        role: MachineRole,
        resources: MachineResources,
        image: String,
    ) -> Vec<String> {
        let MachineVolume { name, epoch, address } = volume;
        let object = self.object_name(name);
        let role_options = match role {
            MachineRole::Manager => &[],
            MachineRole::Worker | MachineRole::Both => WORKER_OPTIONS,
        };
        let default_memory = DEFAULT_MEMORY_BYTES.min(self.config.limits.memory_bytes);
        let mut arguments = label_options("--label", &self.scope.machine_labels(name, *epoch));
        arguments.extend(
            CONTAINER_OPTIONS
                .iter()
                .chain(role_options)
                .map(|&option| option.to_owned()),
        );
        // Unlike `--cpus`, a quota may exceed the host's CPUs. The period is 100,000 microseconds.
        let millicpus = resources.millicpus.unwrap_or(self.config.limits.millicpus);
        arguments.extend([
            format!("--name={object}"),
            format!("--hostname={name}"),
            format!("--network={}", self.scope.resource_name()),
            format!("--ip={address}"),
            format!("--volume={object}:{VOLUME_PATH}"),
            format!("--memory={}", resources.memory_bytes.unwrap_or(default_memory)),
            format!("--cpu-quota={}", millicpus.saturating_mul(100)),
            format!("--stop-timeout={}", SHUTDOWN_TIMEOUT.as_secs()),
            image,
            "/init".to_owned(),
            "--config".to_owned(),
            format!("{VOLUME_PATH}/{CONFIG_FILE}"),
            "--data".to_owned(),
            format!("{VOLUME_PATH}/{name}"),
            "--advertise".to_owned(),
            address.to_string(),
        ]);
        arguments
    }

    /// Creates what a stopped machine lacks, and replaces its configuration.
    fn prepare(
        &self,
        volume: &MachineVolume,
        request: &CreateRequest<'_>,
        config: &InstanceConfig,
    ) -> Result<(), ProviderError> {
        let container = self.object_name(&volume.name);
        let image = image::require(request.image)?;
        if !self.has_container(&container)? {
            let resources = MachineResources::parse(request.settings, SETTINGS, &self.config.limits)?;
            self.create_network()?;
            let mut arguments = match config.role {
                MachineRole::Manager => Vec::new(),
                MachineRole::Worker | MachineRole::Both => vec![format!(
                    "--volume={}:{CLAIMS_PATH}",
                    IdShare::reserve(&container)?.volume()
                )],
            };
            arguments.extend(self.container_arguments(volume, config.role, resources, self.import(image)?));
            docker(&["container", "create"], &arguments).run()?;
        }
        if let Some(share) = IdShare::find(&container)? {
            share.confine(&container)?;
        }
        let document = user_data(config, Some(image), None)?;
        let archive = archive([(CONFIG_FILE.to_owned(), document.as_str())])?;
        let target = format!("{container}:{VOLUME_PATH}");
        docker(&["container", "cp", "-", &target], &[])
            .input(archive)
            .run()
            .map(drop)
    }

    /// Removes the images that no container uses.
    fn prune_images(&self) -> Result<(), ProviderError> {
        self.find(&["image", "prune", "--all", "--force"]).map(drop)
    }

    fn remove_shared_resources(&self) -> Result<(), ProviderError> {
        for network in self.networks()? {
            docker(&["network", "rm", &network], &[]).run()?;
        }
        self.remove_image_copy()?;
        self.addresses.remove()
    }
}

impl Provider for DockerDriver {
    fn validate(
        &self,
        settings: &GroupSettings,
        image: Option<&OsImageDirectory>,
    ) -> Result<(), ProviderError> {
        MachineResources::parse(settings, SETTINGS, &self.config.limits)?;
        if image::require(image)?.descriptor().debian.is_some() {
            let reason = "it is for stock Debian, which needs a provider of virtual machines";
            return Err(ProviderError::UnusableImage(reason.to_owned()));
        }
        self.networks().map(drop) // fails if the daemon is unreachable
    }

    fn create(&self, request: &CreateRequest<'_>) -> Result<Machine, ProviderError> {
        if request.config.is_some() {
            self.validate(request.settings, request.image)?;
        }
        let _lock = self.scope.lock()?;
        let container = self.object_name(&request.name);
        if request.config.is_none() && !self.has_container(&container)? {
            return Err(ProviderError::NotFound(request.name.clone()));
        }
        let mut volumes = self.volumes()?;
        let volume = match volumes.iter().position(|volume| volume.name == request.name) {
            Some(index) => volumes.swap_remove(index),
            None => self.create_volume(request, &volumes)?,
        };
        if !self.running_containers()?.contains(&container) {
            if let Some(config) = request.config {
                self.prepare(&volume, request, config)?;
            }
            docker(&["container", "start", &container], &[]).run()?;
        }
        Ok(volume.into_machine(MachineState::Running))
    }

    fn stop(&self, name: &MachineName) -> Result<(), ProviderError> {
        let container = self.object_name(name);
        if self.running_containers()?.contains(&container) {
            docker(&["container", "stop", &container], &[]).run()?;
        }
        Ok(())
    }

    fn destroy(&self, name: &MachineName) -> Result<(), ProviderError> {
        let object = self.object_name(name);
        // The shutdown is slow, so it happens without the lock. If it fails, the removal kills the container or reports why not.
        if let Err(error) = self.stop(name) {
            tracing::warn!(machine = %name, %error, "could not shut the machine down");
        }
        let _lock = self.scope.lock()?;
        if self.has_container(&object)? {
            docker(&["container", "rm", "--force", &object], &[]).run()?;
        }
        if let Some(share) = IdShare::find(&object)? {
            docker(&["volume", "rm", &share.volume()], &[]).run()?;
        }
        self.prune_images()?;
        let volumes = self.volumes()?;
        if volumes.iter().all(|volume| volume.name == *name) {
            self.remove_shared_resources()?;
        }
        if volumes.iter().any(|volume| volume.name == *name) {
            docker(&["volume", "rm", &object], &[]).run()?;
        }
        Ok(())
    }

    fn list(&self) -> Result<Vec<Machine>, ProviderError> {
        let mut volumes = self.volumes()?;
        volumes.sort_by(|a, b| a.name.cmp(&b.name));
        let running = self.running_containers()?;
        let describe = |volume: MachineVolume| {
            let is_running = running.contains(&self.object_name(&volume.name));
            volume.into_machine(if is_running {
                MachineState::Running
            } else {
                MachineState::Stopped
            })
        };
        Ok(volumes.into_iter().map(describe).collect())
    }

    fn console(&self, name: &MachineName) -> Result<String, ProviderError> {
        let container = self.object_name(name);
        if !self.has_container(&container)? {
            return Ok(String::new());
        }
        let logs = docker(&["container", "logs", "--tail=200", &container], &[]);
        Ok(console_tail(&logs.output_is_log().run()?))
    }
}

fn docker(arguments: &[&str], further: &[String]) -> BoundedCommand {
    let mut command = child_command("docker");
    command.args(arguments).args(further);
    BoundedCommand::new(command, DOCKER_TIMEOUT)
}

fn label_options(option: &str, labels: &Labels) -> Vec<String> {
    labels
        .iter()
        .map(|(key, value)| format!("{option}={key}={value}"))
        .collect()
}

/// Returns a tar archive of files that only root can read, from their names and contents.
fn archive<'a>(files: impl IntoIterator<Item = (String, &'a str)>) -> Result<File, ProviderError> {
    let mut header = tar::Header::new_ustar();
    header.set_mode(0o400);
    header.set_uid(0);
    header.set_gid(0);
    let mut archive = tar::Builder::new(Vec::new());
    for (name, content) in files {
        header.set_size(content.len() as u64);
        archive
            .append_data(&mut header, &name, content.as_bytes())
            .context("archive", &name)?;
    }
    memory_file(&Zeroizing::new(
        archive.into_inner().context("finish", "an archive")?,
    ))
}
