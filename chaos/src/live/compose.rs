//! The docker-compose backend. Containers need no extra privileges, because the driver enters their network
//! namespaces from the host.

use std::cell::Cell;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use bulkhead_harness::tool;
use serde_json::Value;

use super::cluster::TargetClusterNode;
use super::journal::UndoAction;

const PROJECT_LABEL: &str = "com.docker.compose.project";
const SERVICE_LABEL: &str = "com.docker.compose.service";

/// A Docker Compose project that runs the cluster under test, with its containers.
#[derive(Debug)]
pub(super) struct ComposeProject {
    pub(super) project: String,
    /// One container per node.
    containers: Vec<NodeContainer>,
    pub(super) network: String,
    /// The host's address on the project's network.
    pub(super) gateway: Option<Ipv4Addr>,
}

/// The Docker container that runs one node, as last reported by `docker inspect`.
#[derive(Debug)]
struct NodeContainer {
    id: String,
    /// The Compose service name, which is also the node name.
    name: String,
    project: String,
    /// The host PID of the container's init process, or 0 if it is not running.
    pid: Cell<u32>,
    /// The host path of the volume that holds `--data`.
    data: Option<PathBuf>,
    /// The container's networks from `docker inspect`. Maps each network name to its `IPAddress` and
    /// `Gateway`.
    networks: Value,
}

impl NodeContainer {
    /// Parses the output of `docker inspect`. Returns `None` for containers that are not nodes, such as the
    /// load balancer.
    fn parse(inspected: &Value) -> Option<Self> {
        let config = &inspected["Config"];
        let state = &inspected["State"];
        let command: Vec<&str> = config["Cmd"]
            .as_array()?
            .iter()
            .filter_map(Value::as_str)
            .collect();
        let binary = command.first()?.rsplit('/').next()?;
        if !["bulkhead-manager", "bulkhead-launcher"].contains(&binary) {
            return None;
        }
        let data = command
            .iter()
            .skip_while(|argument| **argument != "--data")
            .nth(1);
        let holds_data = |mount: &&Value| mount["Destination"].as_str().map(Path::new) == data.map(Path::new);
        let volume = inspected["Mounts"]
            .as_array()
            .into_iter()
            .flatten()
            .find(holds_data);
        let service = &config["Labels"][SERVICE_LABEL];
        Some(Self {
            id: inspected["Id"].as_str()?.to_owned(),
            name: service.as_str().unwrap_or_default().to_owned(),
            project: config["Labels"][PROJECT_LABEL]
                .as_str()
                .unwrap_or_default()
                .to_owned(),
            pid: Cell::new(state["Pid"].as_u64()?.try_into().ok()?),
            data: volume
                .and_then(|mount| mount["Source"].as_str())
                .map(PathBuf::from),
            networks: inspected["NetworkSettings"]["Networks"].clone(),
        })
    }

    /// Returns the container's address or gateway on `network`, depending on `field`.
    fn address(&self, network: &str, field: &str) -> anyhow::Result<Ipv4Addr> {
        let address = self.networks[network][field]
            .as_str()
            .and_then(|text| text.parse().ok());
        address.with_context(|| format!("container {} has no address in {network}", self.id))
    }
}

/// Returns the Compose project on this machine that runs `nodes`, if there is one. A container belongs to the
/// cluster if it has the name and the address of one of its managers.
pub(super) async fn find(nodes: &[TargetClusterNode]) -> anyhow::Result<Option<ComposeProject>> {
    for manager in nodes.iter().filter(|node| node.manager) {
        // Docker need not be installed.
        for container in inspect(SERVICE_LABEL, &manager.name).await.unwrap_or_default() {
            let mut networks = container.networks.as_object().into_iter().flatten();
            let address = manager.address.to_string();
            if let Some((network, _)) =
                networks.find(|(_, settings)| settings["IPAddress"] == address.as_str())
            {
                return ComposeProject::attach(&container, network, nodes).await.map(Some);
            }
        }
    }
    Ok(None)
}

impl ComposeProject {
    /// Returns the project to which `member` belongs, with its containers in the order of `nodes`.
    async fn attach(
        member: &NodeContainer,
        network: &str,
        nodes: &[TargetClusterNode],
    ) -> anyhow::Result<Self> {
        let project = member.project.clone();
        let mut all = inspect(PROJECT_LABEL, &project).await?;
        let mut containers = Vec::new();
        for TargetClusterNode { name, .. } in nodes {
            let at = all.iter().position(|container| container.name == *name);
            let at = at.with_context(|| {
                format!("node {name} has no container in the Compose project {project}: run `bulkhead node rm {name}`")
            })?;
            containers.push(all.swap_remove(at));
        }
        Ok(Self {
            project,
            containers,
            network: network.to_owned(),
            gateway: member.address(network, "Gateway").ok(),
        })
    }

    /// Returns the host PID of a container's init process. Fails if the container is not running.
    pub(super) fn pid(&self, at: usize) -> anyhow::Result<u32> {
        let NodeContainer { id, pid, .. } = &self.containers[at];
        if pid.get() == 0 || !Path::new(&format!("/proc/{}", pid.get())).exists() {
            pid.set(pid_of(id)?);
        }
        anyhow::ensure!(pid.get() > 0, "the container is not running");
        Ok(pid.get())
    }

    /// Returns the undo log entries that remove this test tool's nftables rules from each container.
    pub(super) fn rules(&self) -> impl Iterator<Item = UndoAction> {
        self.containers.iter().map(|container| UndoAction::Rules {
            container: container.id.clone(),
        })
    }

    /// Returns the undo log entry that restarts a container.
    pub(super) fn start(&self, at: usize) -> UndoAction {
        let id = &self.containers[at].id;
        UndoAction::run(
            format!("the shutdown of container {id}"),
            &["docker", "start", id],
            None,
        )
    }

    /// Returns the undo log entry that reconnects a container to its network.
    pub(super) fn connect(&self, at: usize) -> UndoAction {
        let (NodeContainer { id, name, .. }, network) = (&self.containers[at], &self.network);
        let mut connect = vec!["docker", "network", "connect", "--alias", name.as_str()];
        // A manager advertises its address, so it must get the same one again.
        let address = self.containers[at].address(network, "IPAddress");
        let address = address.ok().map(|address| format!("--ip={address}"));
        connect.extend(address.as_deref());
        connect.extend([network.as_str(), id.as_str()]);
        let what = format!("container {id} without network {network}");
        UndoAction::run(what, &connect, Some("already exists"))
    }

    /// Runs a docker command with a container as its last argument.
    pub(super) async fn docker(&self, arguments: &[&str], at: usize) -> anyhow::Result<()> {
        docker(arguments, &self.containers[at].id).await.map(drop)
    }

    /// Inspects a container again and returns its address, which may have changed after a restart.
    pub(super) async fn refresh(&mut self, at: usize) -> anyhow::Result<Ipv4Addr> {
        let mut all = inspect(PROJECT_LABEL, &self.project).await?.into_iter();
        let again = all.find(|container| container.id == self.containers[at].id);
        self.containers[at] = again.context("the container no longer exists")?;
        self.containers[at].address(&self.network, "IPAddress")
    }

    pub(super) async fn log(&self, at: usize) -> anyhow::Result<Vec<u8>> {
        let mut logs = tokio::process::Command::new("docker");
        let output = logs.args(["logs", &self.containers[at].id]).output().await?;
        Ok([output.stdout, output.stderr].concat())
    }

    /// Returns the host path of a node's data directory.
    pub(super) fn data(&self, at: usize) -> anyhow::Result<PathBuf> {
        let NodeContainer { id, data, .. } = &self.containers[at];
        let data = data.clone();
        data.with_context(|| format!("container {id} has no volume for its --data"))
    }
}

/// Returns the host PID of a container's init process, or 0 if it is not running.
pub(super) fn pid_of(container: &str) -> anyhow::Result<u32> {
    let command = tool::command(&["docker", "inspect", "-f", "{{.State.Pid}}", container]);
    let pid = tool::run(command, "").with_context(|| format!("there is no container {container}"))?;
    Ok(pid.trim().parse()?)
}

/// Returns the containers that are nodes and whose `label` has this value.
async fn inspect(label: &str, value: &str) -> anyhow::Result<Vec<NodeContainer>> {
    let filter = format!("label={label}={value}");
    let ids = tool::output(&["docker", "ps", "-aq", "--no-trunc"], &["--filter", &filter]).await?;
    anyhow::ensure!(!ids.trim().is_empty(), "no container has the {filter}");
    let all: Vec<Value> = serde_json::from_str(&docker(&["inspect"], &ids).await?)
        .context("could not parse the output of docker inspect")?;
    Ok(all.iter().filter_map(NodeContainer::parse).collect())
}

/// Returns the host paths of the project's volumes. Fails if there are none.
pub(super) async fn volumes(project: &str) -> anyhow::Result<Vec<PathBuf>> {
    let filter = format!("label={PROJECT_LABEL}={project}");
    let names = tool::output(&["docker", "volume", "ls", "-q"], &["--filter", &filter]).await?;
    let mount_points = docker(&["volume", "inspect", "-f", "{{.Mountpoint}}"], &names).await?;
    Ok(mount_points.lines().map(PathBuf::from).collect())
}

/// Runs a docker command on a whitespace-separated list of objects, as docker prints them.
async fn docker(arguments: &[&str], objects: &str) -> anyhow::Result<String> {
    let objects: Vec<&str> = objects.split_whitespace().collect();
    tool::output(&["docker"], &[arguments, &objects].concat()).await
}

#[cfg(test)]
mod tests {
    use super::*;

    fn container(command: &str) -> Option<NodeContainer> {
        NodeContainer::parse(&serde_json::json!({
            "Id": "c0ffee",
            "Config": {
                "Cmd": Vec::from_iter(command.split(' ')),
                "Labels": { "com.docker.compose.service": "manager-1" },
            },
            "State": { "Pid": 42 },
            "Mounts": [
                { "Source": "/volumes/run", "Destination": "/run" },
                { "Source": "/volumes/data", "Destination": "/data/manager" },
            ],
            "NetworkSettings": { "Networks": { "cluster": { "IPAddress": "172.18.0.2", "Gateway": "" } } },
        }))
    }

    #[test]
    fn compose_container_is_a_node_if_it_runs_a_manager_or_a_launcher() {
        let manager = container("bulkhead-manager --data /data/manager").expect("a node");
        assert_eq!(
            (&*manager.id, &*manager.name, manager.pid.get()),
            ("c0ffee", "manager-1", 42)
        );
        assert_eq!(manager.data, Some("/volumes/data".into()));
        assert_eq!(
            manager.address("cluster", "IPAddress").ok(),
            Some([172, 18, 0, 2].into())
        );
        assert!(
            manager.address("cluster", "Gateway").is_err() && manager.address("other", "IPAddress").is_err()
        );
        assert_eq!(container("bulkhead-manager --data").expect("a node").data, None);
        assert!(container("/bin/bulkhead-launcher --data /d").is_some());
        assert!(container("bulkhead init").is_none());
    }
}
