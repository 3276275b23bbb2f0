//! `status`: shows the state of the cluster on one screen. The managers decide what is healthy.

pub(crate) mod conditions;
mod versions;

use bulkhead_client::connection::{ApiConnection, Control};
use bulkhead_client::machine::ClusterHost;
use bulkhead_identity::keys::recovery_key::fingerprint;
use bulkhead_proto::permission::Permission;
use bulkhead_proto::wire::{ClusterHealth, ClusterStatus, GetHealthRequest, Kind, ListRequest, MemberStatus};
use serde::Serialize;

use self::conditions::{ConditionJson, UNKNOWN_HEALTH};
use self::versions::ClusterVersions;
use crate::app::CliInvocation;
use crate::args::quantity::millis_or_never_text;
use crate::commands::ca;
use crate::error::{CliError, Code, Exit};
use crate::output::{lines, table, text};

/// Prints the status, and returns the exit code for the most urgent condition.
pub(crate) async fn run(app: &mut CliInvocation<'_>) -> Result<Exit, CliError> {
    let help =
        "upgrade the managers; until then, 'bulkhead node ls' and 'bulkhead service ls' show what runs";
    let health = show(app).await?;
    let health = health.ok_or_else(|| CliError::new(Code::Unsupported, "status", UNKNOWN_HEALTH, help))?;
    Ok(conditions::verdict(&health).1)
}

/// Returns the cluster's health, or `None` if the release of the manager that has sent `status` does not report it.
pub(crate) async fn fetch_health(
    connection: &mut ApiConnection,
    status: &ClusterStatus,
) -> Result<Option<ClusterHealth>, CliError> {
    if !status.reports_health {
        return Ok(None);
    }
    let health = connection.query("health", GetHealthRequest {}, Control::get_health);
    health.await.map(Some)
}

/// Prints the status, and returns the cluster's health if it is known.
pub(crate) async fn show(app: &mut CliInvocation<'_>) -> Result<Option<ClusterHealth>, CliError> {
    match show_once(app).await {
        // The quorum was lost between two requests. By now, the manager reports that in its status.
        Err(error) if error.code() == Code::NoQuorum => {}
        result => return result,
    }
    show_once(app).await
}

async fn show_once(app: &mut CliInvocation<'_>) -> Result<Option<ClusterHealth>, CliError> {
    let mut connection = app.connect()?;
    let status = connection.status().await?;
    let health = fetch_health(&mut connection, &status).await?;
    // A stale manager lists no objects, and a user with a role such as `metrics` may not list nodes.
    let access = if status.stale {
        None
    } else {
        Some(connection.access().await?)
    };
    let lists_nodes = access
        .as_ref()
        .is_some_and(|access| access.allows_anywhere(Permission::Read));
    // A manager counts only the tasks that the user may see.
    let counts_tasks = lists_nodes || access.is_none_or(|access| access.allows_anywhere(Permission::Metrics));
    let tasks = counts_tasks.then(|| format_tasks(&status));
    let nodes = if lists_nodes {
        connection.list(ListRequest::of(Kind::Node)).await?
    } else {
        Vec::new()
    };
    let machines = ClusterHost::all(&nodes);
    app.show(
        || format_text(&status, &machines, tasks, health.as_ref(), text::now_ms()),
        || {
            let versions = ClusterVersions::of(&machines);
            StatusReport {
                cluster: json(&status, health.as_ref()),
                nodes: lists_nodes.then_some(machines.len()),
                nodes_ready: lists_nodes.then_some(count_ready(&machines)),
                pending_tasks: counts_tasks.then_some(status.pending_tasks),
                running_tasks: counts_tasks.then_some(status.running_tasks),
                upgrade_in_progress: lists_nodes.then_some(versions.is_upgrade_in_progress()),
                versions,
            }
        },
    )?;
    Ok(health)
}

fn format_tasks(status: &ClusterStatus) -> String {
    format!(
        "{} running, {} pending",
        status.running_tasks, status.pending_tasks
    )
}

fn format_text(
    status: &ClusterStatus,
    machines: &[ClusterHost],
    tasks: Option<String>,
    health: Option<&ClusterHealth>,
    now: i64,
) -> String {
    let fault_injection_note = status
        .allow_fault_injection
        .then_some(" (fault injection is allowed)");
    let id = text::id(&status.cluster_id);
    let mut out = vec![format!(
        "cluster    {id}{}",
        fault_injection_note.unwrap_or_default()
    )];
    let headline = health.map_or_else(|| format!("unknown: {UNKNOWN_HEALTH}"), conditions::headline);
    out.push(format!("health     {headline}"));
    if status.stale {
        out.push("managers   NO QUORUM: the responding manager has no contact with a majority; its data may be outdated".into());
    } else {
        out.push(format!("managers   {}", managers(status)));
    }
    if !machines.is_empty() {
        out.push(format!(
            "nodes      {} of {} ready",
            count_ready(machines),
            machines.len()
        ));
    }
    if let Some(summary) = ClusterVersions::of(machines).summary() {
        out.push(format!("version    {summary}"));
    }
    out.extend(tasks.map(|tasks| format!("tasks      {tasks}")));
    if status.unlock_generation != 0 {
        out.push(format!("autolock   {}", autolock(status)));
    }
    out.extend(health.iter().flat_map(|health| conditions::sections(health, now)));
    let rows = status.members.iter().map(|member| row(member, status));
    lines(&out) + "\n" + &table(&["MANAGER", "ADDRESS", "STATE"], rows)
}

fn managers(status: &ClusterStatus) -> String {
    let reachable = status.members.iter().filter(|member| member.reachable).count();
    let margin = match status.failure_tolerance {
        0 => "can lose none".to_owned(),
        more => format!("can lose {more} more"),
    };
    format!("{reachable} of {} reachable; {margin}", status.members.len())
}

fn count_ready(machines: &[ClusterHost]) -> usize {
    machines.iter().filter(|machine| machine.is_ready()).count()
}

/// Returns whether a manager stays unlocked although autolock is on, because it has no TPM.
pub(crate) fn is_exempt_from_autolock(status: &ClusterStatus, member: &MemberStatus) -> bool {
    status.autolock_only_with_host_key && !member.has_host_key && member.unlock_key_generation == 0
}

/// Describes the unlock key in use, which managers wait for it after a restart, and which still need an older one.
fn autolock(status: &ClusterStatus) -> String {
    let generation = status.unlock_generation;
    let without_host_key = status
        .members
        .iter()
        .filter(|member| !member.has_host_key && !is_exempt_from_autolock(status, member));
    let waiting = Vec::from_iter(without_host_key.map(|member| member.name.as_str()));
    let mut text = match waiting.len() {
        count if count == status.members.len() => {
            format!("on: a restarted manager waits for unlock key {generation}")
        }
        0 => format!("on: unlock key {generation} is sealed to each manager's TPM"),
        _ => format!(
            "on: a restart of {} waits for unlock key {generation}; the other managers have a TPM",
            waiting.join(", ")
        ),
    };
    if let key @ 1.. = status.unlock_pending {
        text += &format!("; key {key} has not been shown yet: run 'bulkhead cluster unlock-key show'");
    }
    for member in &status.members {
        match member.unlock_key_generation {
            key if key == status.unlock_generation => {}
            0 if is_exempt_from_autolock(status, member) => {
                text += &format!("; {} has no TPM, and is not locked", member.name);
            }
            0 => text += &format!("; {} is not locked yet", member.name),
            key => text += &format!("; {} still waits for key {key}", member.name),
        }
    }
    text
}

fn row(member: &MemberStatus, status: &ClusterStatus) -> Vec<String> {
    let state = match member {
        MemberStatus { reachable: false, .. } if status.stale => "unknown",
        MemberStatus { reachable: false, .. } => "unreachable",
        MemberStatus { voter: false, .. } => "joining",
        MemberStatus { leader: true, .. } if !status.stale => "leader",
        MemberStatus { .. } => "reachable",
    };
    vec![member.name.clone(), member.address.clone(), state.into()]
}

/// The result of `status`. A count is null if the user may not read what it counts.
#[derive(Serialize)]
struct StatusReport<'a> {
    #[serde(flatten)]
    cluster: ClusterStatusJson<'a>,
    nodes: Option<usize>,
    nodes_ready: Option<usize>,
    pending_tasks: Option<u64>,
    running_tasks: Option<u64>,
    upgrade_in_progress: Option<bool>,
    versions: ClusterVersions<'a>,
}

/// One manager's view of the cluster.
#[derive(Serialize)]
struct ClusterStatusJson<'a> {
    health: &'static str,
    /// Null if the health is unknown.
    conditions: Option<Vec<ConditionJson<'a>>>,
    partial: Option<bool>,
    /// One sentence for each condition. Scripts for release 0.1.0 read this field.
    attention: Vec<String>,
    cluster_id: String,
    index: u64,
    applied: u64,
    stale: bool,
    term: u64,
    leader_member: Option<u64>,
    /// The leader's name.
    leader: Option<&'a str>,
    failure_tolerance: u32,
    allow_fault_injection: bool,
    autolock: bool,
    key_ring_epochs: u32,
    key_ring_stale_values: u32,
    reseal: u32,
    unlock_key_pending: Option<u32>,
    /// The generation of the unlock key.
    unlock_key: Option<u32>,
    key_ring: &'a str,
    epoch: u64,
    /// The fingerprint of the recovery key.
    recovery_key: Option<String>,
    reenroll_until: Option<String>,
    feature_version: u32,
    election_timeout_ms: u64,
    node_timeout_ms: u64,
    /// A duration as text, or `never`.
    lost_after: String,
    /// The digests of the root CA certificates.
    roots: Vec<String>,
    signers: Vec<ca::SignerJson<'a>>,
    node_certificate_validity_ms: u64,
    oldest_certificate_not_after: Option<String>,
    node_id: String,
    members: Vec<MemberJson<'a>>,
}

/// A member of the Raft group.
#[derive(Serialize)]
struct MemberJson<'a> {
    member_id: u64,
    node_id: String,
    name: &'a str,
    address: &'a str,
    voter: bool,
    reachable: bool,
    leader: bool,
    /// The index of the last log entry that the member is known to have.
    matched: u64,
    resealed: u32,
    unlock_key_generation: Option<u32>,
    has_host_key: bool,
}

fn json<'a>(status: &'a ClusterStatus, health: Option<&'a ClusterHealth>) -> ClusterStatusJson<'a> {
    let attention = match health {
        Some(health) => health.conditions.iter().map(conditions::sentence).collect(),
        None => vec![UNKNOWN_HEALTH.to_owned()],
    };
    ClusterStatusJson {
        health: health.map_or("unknown", |health| conditions::verdict(health).0),
        conditions: health.map(|health| health.conditions.iter().map(ConditionJson::from).collect()),
        partial: health.map(|health| health.partial),
        attention,
        cluster_id: text::id(&status.cluster_id),
        index: status.index,
        applied: status.applied,
        stale: status.stale,
        term: status.term,
        leader_member: (status.leader_member != 0).then_some(status.leader_member),
        leader: status.members.iter().find(|m| m.leader).map(|m| m.name.as_str()),
        failure_tolerance: status.failure_tolerance,
        allow_fault_injection: status.allow_fault_injection,
        autolock: status.autolock,
        key_ring_epochs: status.key_ring_epochs,
        key_ring_stale_values: status.key_ring_stale_values,
        reseal: status.reseal,
        unlock_key_pending: (status.unlock_pending != 0).then_some(status.unlock_pending),
        unlock_key: (status.unlock_generation != 0).then_some(status.unlock_generation),
        key_ring: &status.key_ring,
        epoch: status.epoch,
        recovery_key: status.recovery_key.as_ref().map(|key| fingerprint(&key.public)),
        reenroll_until: text::time(status.reenroll_until),
        feature_version: status.feature_version,
        election_timeout_ms: status.election_timeout_ms,
        node_timeout_ms: status.node_timeout_ms,
        lost_after: millis_or_never_text(status.lost_after_ms),
        roots: status
            .roots
            .iter()
            .map(|der| bulkhead_proto::Digest::of(der).to_string())
            .collect(),
        signers: status.signers.iter().map(ca::signer_json).collect(),
        node_certificate_validity_ms: status.node_certificate_validity_ms,
        oldest_certificate_not_after: text::time(status.oldest_certificate_not_after),
        node_id: text::id(&status.node_id),
        members: status
            .members
            .iter()
            .map(|member| MemberJson {
                member_id: member.member_id,
                node_id: text::id(&member.node_id),
                name: &member.name,
                address: &member.address,
                voter: member.voter,
                reachable: member.reachable,
                leader: member.leader,
                matched: member.matched,
                resealed: member.resealed,
                unlock_key_generation: (member.unlock_key_generation != 0)
                    .then_some(member.unlock_key_generation),
                has_host_key: member.has_host_key,
            })
            .collect(),
    }
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::{Condition, Severity};
    use serde_json::{Value, json};

    use super::*;
    use crate::output::to_value;

    #[test]
    fn health_is_unknown_if_the_manager_does_not_report_it() {
        let status = ClusterStatus::default();
        assert!(format_text(&status, &[], None, None, 0).contains("\nhealth     unknown: "));
        let json = to_value(json(&status, None));
        assert_eq!(
            (&json["health"], &json["conditions"]),
            (&json!("unknown"), &Value::Null)
        );
        assert_eq!(json["attention"], json!([UNKNOWN_HEALTH]));
    }

    #[test]
    fn status_names_unreachable_managers_and_omits_details_of_healthy_components() {
        let member = |id: u64, leader| MemberStatus {
            member_id: id,
            node_id: vec![u8::try_from(id).expect("the number fits"); 16],
            name: format!("manager-{id}"),
            address: format!("127.77.0.{id}:7443"),
            voter: true,
            matched: if leader { 9 } else { 0 },
            leader,
            reachable: id != 3,
            ..Default::default()
        };
        let status = ClusterStatus {
            index: 9,
            applied: 9,
            cluster_id: vec![0; 16],
            term: 2,
            members: vec![member(1, true), member(2, false), member(3, false)],
            recovery_key: Some(Default::default()),
            roots: vec![vec![1]],
            node_certificate_validity_ms: 90 * 86_400_000,
            oldest_certificate_not_after: 90 * 86_400_000,
            running_tasks: 3,
            node_id: vec![2; 16],
            key_ring: "epoch 1, decrypted by 2 of 2".into(),
            ..Default::default()
        };
        let want = "\
cluster    aaaaaaaaaaaaaaaaaaaaaaaaaa
health     warning: 1 problem
managers   2 of 3 reachable; can lose none
tasks      3 running, 0 pending

Needs attention:
  - warning: manager manager-3 is unreachable (ManagerUnreachable)

MANAGER    ADDRESS          STATE
manager-1  127.77.0.1:7443  leader
manager-2  127.77.0.2:7443  reachable
manager-3  127.77.0.3:7443  unreachable
";
        let health = ClusterHealth {
            conditions: vec![Condition {
                code: "ManagerUnreachable".into(),
                severity: Severity::Warning.into(),
                summary: "manager manager-3 is unreachable".into(),
                ..Default::default()
            }],
            ..Default::default()
        };
        assert_eq!(
            format_text(&status, &[], Some(format_tasks(&status)), Some(&health), 0),
            want
        );
        let mut locked = ClusterStatus {
            autolock: true,
            unlock_generation: 3,
            ..status
        };
        locked.members.pop();
        locked.members[0].unlock_key_generation = 3;
        let describe = |locked: &ClusterStatus| autolock(locked);
        assert_eq!(
            describe(&locked),
            "on: a restarted manager waits for unlock key 3; manager-2 is not locked yet"
        );
        locked.members[1].unlock_key_generation = 2;
        assert_eq!(
            describe(&locked),
            "on: a restarted manager waits for unlock key 3; manager-2 still waits for key 2"
        );
        locked.members[1].unlock_key_generation = 3;
        locked.members[0].has_host_key = true;
        assert_eq!(
            describe(&locked),
            "on: a restart of manager-2 waits for unlock key 3; the other managers have a TPM"
        );
        locked.members[1].has_host_key = true;
        assert_eq!(
            describe(&locked),
            "on: unlock key 3 is sealed to each manager's TPM"
        );
        locked.autolock_only_with_host_key = true;
        locked.members[1].has_host_key = false;
        locked.members[1].unlock_key_generation = 0;
        assert_eq!(
            describe(&locked),
            "on: unlock key 3 is sealed to each manager's TPM; manager-2 has no TPM, and is not locked"
        );
        let stale = ClusterStatus {
            stale: true,
            ..ClusterStatus::default()
        };
        assert!(format_text(&stale, &[], None, None, 0).contains("NO QUORUM"));
    }
}
