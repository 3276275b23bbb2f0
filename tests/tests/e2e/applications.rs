//! Three typical applications, with the probe as every image: a voting app with a queue and a database, sites
//! behind a reverse proxy that discovers them, and monitoring with an agent on each node.

use bulkhead_tests::{TestCluster, eventually, has_root};
use serde_json::Value;

const VOTE: &str = r#"
x-app: &app {image: "web:1", deploy: {update_config: {monitor: 100ms}}}
services:
  vote: {<<: *app, ports: ["5000:80"], networks: [frontend], depends_on: [redis]}
  result: {<<: *app, ports: ["5001:80"], networks: [backend], depends_on: [db]}
  worker: {<<: *app, ports: ["5002:80"], networks: [frontend, backend], depends_on: [db, redis]}
  redis: {<<: *app, networks: [frontend]}
  db: {<<: *app, networks: [backend], volumes: ["db-data:/var/lib/postgresql/data"]}
networks: {frontend: {}, backend: {}}
volumes: {db-data: {}}
"#;

const REVERSE_PROXY: &str = include_str!("../../../examples/reverse-proxy/docker-compose.yml");
const MONITORING: &str = include_str!("../../../examples/monitoring/docker-compose.yml");

/// A stack file override that sets a password for the web sites of an example stack. The reverse proxy in
/// that stack must not be able to read the password.
const SITE_PASSWORDS: &str = r#"
services:
  shop: {environment: ["PASSWORD=canary-7a11"]}
  blog: {environment: ["PASSWORD=canary-7a11"]}
  status: {environment: ["PASSWORD=canary-7a11"]}
"#;

/// Makes the service at a published port send a request to `target`, and returns the result.
fn fetch_via(cluster: &TestCluster, port: u16, target: &str) -> String {
    let response = cluster.get("worker-1", port, &format!("/call/{target}"));
    response.unwrap_or_else(|error| error).trim().to_owned()
}

fn wait_for_response(cluster: &TestCluster, port: u16, target: &str, expected: &str) {
    eventually(&format!("port {port} gets '{expected}' from {target}"), || {
        let response = fetch_via(cluster, port, target);
        (response == expected).then_some(()).ok_or(response)
    });
}

/// Returns a Docker API listing, as seen by the service at a published port.
fn list_via(cluster: &TestCluster, port: u16, list: &str) -> Vec<Value> {
    let response = fetch_via(cluster, port, &format!("cluster.internal:2375/{list}"));
    let seen = serde_json::from_str(&response);
    seen.unwrap_or_else(|error| panic!("{error}: {response}"))
}

#[test]
fn example_stacks_run_as_specified() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::up(1, 2);
    cluster.pack("web:1");
    for (name, content) in [
        ("voting-app.yml", VOTE),
        ("reverse-proxy.yml", REVERSE_PROXY),
        ("passwords.yml", SITE_PASSWORDS),
        ("monitoring.yml", MONITORING),
    ] {
        std::fs::write(cluster.directory().join(name), content).expect("written");
    }
    cluster.ok("stack deploy -c voting-app.yml vote");
    cluster.ok("stack deploy -c reverse-proxy.yml -c passwords.yml sites");
    cluster.ok("stack deploy -c monitoring.yml mon");

    // Each service of the voting app reaches only the services on its networks.
    for (port, target, expected) in [
        (5000, "redis:80/health", "ok"),
        (5001, "db:80/health", "ok"),
        (5002, "redis:80/health", "ok"),
        (5002, "db:80/health", "ok"),
        (5000, "db:80/health", "no such name"),
        (5001, "redis:80/health", "no such name"),
    ] {
        wait_for_response(&cluster, port, target, expected);
    }

    // The proxy discovers the sites by label, along with their tasks' addresses.
    let services = list_via(&cluster, 8080, "services");
    let labelled = services
        .iter()
        .filter(|service| service["Spec"]["Labels"]["site"].is_string());
    let sites: Vec<&Value> = labelled.collect();
    assert_eq!(sites.len(), 3, "{services:?}");
    let tasks = list_via(&cluster, 8080, "tasks");
    for site in &sites {
        let own = tasks.iter().filter(|task| task["ServiceID"] == site["ID"]);
        let addresses: Vec<&str> = own
            .filter_map(|task| task["NetworksAttachments"][0]["Addresses"][0].as_str())
            .collect();
        let replicas = site["Spec"]["Mode"]["Replicated"]["Replicas"].as_u64();
        assert_eq!(u64::try_from(addresses.len()).ok(), replicas, "{site}");
        for target in addresses {
            wait_for_response(
                &cluster,
                8080,
                &format!("{}:80/health", target.trim_end_matches("/32")),
                "ok",
            );
        }
    }
    // The proxy sees no environment variables, and a site has no API access at all.
    assert!(!format!("{services:?}{tasks:?}").contains("canary-7a11"));
    assert!(
        fetch_via(&cluster, 8080, "cluster.internal:2375/secrets")
            .contains("tasks may only list services, tasks, nodes and networks")
    );
    assert_eq!(
        fetch_via(&cluster, 8081, "cluster.internal:2375/services"),
        "no such name"
    );

    // There is an agent on each node, and the monitor discovers all of them.
    let agents = list_via(&cluster, 9090, "tasks");
    let agents = agents.iter().filter(|task| task["ServiceName"] == "mon_agent");
    assert_eq!(agents.count(), 2);
}
