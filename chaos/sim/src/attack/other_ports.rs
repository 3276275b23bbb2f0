//! Attacks in which a client that may use one port of a service connects to another port. The client's own node is
//! compromised, so only the service's node can deny the connection.

use std::io::Write as _;

use super::AttackResult;
use super::fixture::AttackFixture;
use super::mesh_client::{MeshClient, OPEN_PORT};
use super::workers::rogue_worker_with_upstream;

pub(super) async fn with_http_permission(fixture: &mut AttackFixture) -> AttackResult {
    let mut policy = tempfile::NamedTempFile::new()?;
    policy
        .write_all(br#"[{"permission": {"method": "GET", "resource": "/metrics"}, "allow": ["monitor"]}]"#)?;
    let path = policy.path().to_string_lossy();
    let outcome = connect(fixture, "monitor", "vault", &["policy", "set", "vault", &path]).await;
    fixture.cluster.bulkhead(&["policy", "rm", "vault"]).await?;
    outcome
}

pub(super) async fn as_client_of_one_port(fixture: &mut AttackFixture) -> AttackResult {
    let client = format!("reader:{OPEN_PORT}");
    let allow = ["service", "update", "-d", "--allow-from-add", &client, "vault"];
    connect(fixture, "reader", "vault", &allow).await
}

pub(super) async fn without_declaring_it(fixture: &mut AttackFixture) -> AttackResult {
    let allow = ["service", "update", "-d", "--allow-from-add", "wanderer", "vault"];
    connect(fixture, "wanderer", &format!("vault:{OPEN_PORT}"), &allow).await
}

/// Creates the attacker's service `name`, and tries to connect from it to a port of the victim that it may
/// not use. `upstream` is the destination that the service declares, and `allow` is the CLI command that
/// gives it limited access.
async fn connect(fixture: &mut AttackFixture, name: &str, upstream: &str, allow: &[&str]) -> AttackResult {
    let (mut session, task) = rogue_worker_with_upstream(fixture, name, upstream).await?;
    let client = MeshClient::certify(fixture, &mut session, task.id, false).await?;
    let attack = async {
        fixture.cluster.bulkhead(allow).await?;
        client.wait_until_allowed().await?;
        client.attack_other_port().await
    };
    session.keep_alive_during(Box::pin(attack)).await
}
