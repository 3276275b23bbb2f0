//! Generates the `docker-compose.yml` of a cluster.

use bulkhead_proto::limits::MANAGER_PORT;
use bulkhead_proto::timeouts::{HeartbeatTimeouts, as_millis};

use super::DAEMON_UID;
use crate::layout::{DevCluster, DevNode, DevNodeKind, HEALTH_PORT};

const TEMPLATE: &str = include_str!("template.yml");

/// Returns the Compose file that runs the managers and workers of `cluster` from `image`. The cluster has a manager.
pub(super) fn render(cluster: &DevCluster, image: &str, timeouts: HeartbeatTimeouts) -> String {
    let managers: Vec<&DevNode> = cluster.of(DevNodeKind::Manager).collect();
    let workers: Vec<&DevNode> = cluster.of(DevNodeKind::Worker).collect();
    let (first, others) = managers.split_first().expect("a cluster has a manager");
    let mut services = vec![first_manager(first)];
    services.extend(others.iter().map(|node| joining_manager(node)));
    services.extend(workers.iter().map(|node| worker(node, workers.len())));
    let nodes = managers.iter().chain(&workers);
    let names: Vec<&str> = nodes.map(|node| node.name.as_str()).collect();
    let volumes: Vec<String> = names.iter().map(|name| format!("  {name}:")).collect();
    let [a, b, c, _] = first.address.octets();
    let values = [
        ("@IMAGE@", image.to_owned()),
        ("@UID@", DAEMON_UID.to_string()),
        ("@NODES@", services.join("\n")),
        ("@NAMES@", names.join(", ")),
        ("@VOLUMES@", volumes.join("\n")),
        ("@PORT@", MANAGER_PORT.to_string()),
        ("@FIRST_MANAGER@", first.listen()),
        ("@TOKEN_USES@", others.len().max(workers.len()).max(1).to_string()),
        ("@ELECTION_TIMEOUT@", as_millis(timeouts.election).to_string()),
        ("@NODE_TIMEOUT@", as_millis(timeouts.node).to_string()),
        ("@SUBNET@", format!("{a}.{b}.{c}")),
    ];
    let mut text = TEMPLATE.to_owned();
    for (placeholder, value) in values {
        text = text.replace(placeholder, &value);
    }
    text
}

/// Returns the first lines of a node's service, which extends the anchor of its role.
fn header(node: &DevNode) -> String {
    let (name, role, address) = (&node.name, node.kind.as_str(), node.address);
    format!(
        r#"  {name}:
    <<: *{role}
    hostname: {name}
    networks: {{default: {{ipv4_address: "{address}"}}}}"#
    )
}

fn first_manager(node: &DevNode) -> String {
    let (header, name) = (header(node), &node.name);
    format!(
        r#"{header}
    command: [bulkhead-manager, --data, /data/manager, --socket, /run/bulkhead/manager.sock]
    volumes: ["{name}:/data/manager", "socket:/run/bulkhead"]
"#
    )
}

fn joining_manager(node: &DevNode) -> String {
    let (header, name, advertise) = (header(node), &node.name, node.listen());
    format!(
        r#"{header}
    command: [bulkhead-manager, --data, /data/manager, --socket, /run/bulkhead/manager.sock, --join, "manager-1:{MANAGER_PORT}",
              --token-file, /tokens/token, --listen, "0.0.0.0:{MANAGER_PORT}", --advertise, "{advertise}", --name, {name}]
    volumes: ["{name}:/data/manager", "manager-token:/tokens:ro"]
    tmpfs: ["/run/bulkhead:uid={DAEMON_UID},mode=0700"]
"#
    )
}

/// Returns a worker's service. Each data directory has another name, which determines where its ID ranges start.
fn worker(node: &DevNode, workers: usize) -> String {
    let (header, name) = (header(node), &node.name);
    format!(
        r#"{header}
    environment: {{BULKHEAD_SOCKET: /data/{name}/worker/worker.sock}}
    command: [bulkhead-launcher, --data, /data/{name}, --worker-uid, "{DAEMON_UID}", --workers-on-host, "{workers}", --,
              --join, "manager-1:{MANAGER_PORT}", --token-file, /tokens/token, --name, {name}, --health-address, "0.0.0.0:{HEALTH_PORT}"]
    volumes: ["{name}:/data/{name}", "worker-token:/tokens:ro"]
"#
    )
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn compose_file_has_a_service_a_volume_and_a_join_token_use_for_each_node() {
        for (managers, workers, uses) in [(1, 0, "1"), (3, 2, "2"), (5, 1, "4"), (9, 50, "50")] {
            let counts = [
                (DevNodeKind::Manager, managers),
                (DevNodeKind::Worker, workers),
                (DevNodeKind::Standby, 0),
            ];
            let mut cluster = DevCluster::plan(counts, 0, [10, 86, 0], "dev".into(), None, nix::unistd::ROOT);
            cluster.place_in_containers("test".into());
            let text = render(&cluster, "localhost/test", HeartbeatTimeouts::DEFAULT);
            assert!(!text.contains(['@', '$']), "{text}");

            let file: Value = serde_saphyr::from_str(&text).expect("the file is YAML");
            let services = &file["services"];
            for node in &cluster.nodes {
                let address = &services[&node.name]["networks"]["default"]["ipv4_address"];
                assert_eq!(*address, json!(node.address.to_string()));
                assert!(file["volumes"].get(&node.name).is_some(), "{}", node.name);
            }
            let names: Vec<&String> = cluster.nodes.iter().map(|node| &node.name).collect();
            assert_eq!(services["init"]["depends_on"], json!(names));
            assert!(text.contains(&format!("--token-uses, \"{uses}\"")), "{text}");
            assert!(text.contains("--advertise, \"10.86.0.101:7443\""), "{text}");
        }
    }
}
