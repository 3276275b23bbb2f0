//! `cluster status`: shows the state of the cluster on one screen.

mod versions;

use bulkhead_identity::keys::recovery_key::fingerprint;
use bulkhead_proto::permission::Permission;
use bulkhead_proto::wire::{ClusterStatus, Group, MemberStatus, Node, NodeStatus, TrustWarnings};
use bulkhead_web::Finding;
use bulkhead_web::FindingKind::{Advice, InProgress, NoQuorum, NodeUnavailable, PendingTasks, Warning};
use serde_json::{Value, json};

use self::versions::ClusterVersions;
use crate::app::CliInvocation;
use crate::args::quantity::millis_or_never_text;
use crate::client::credential::expiry_warning;
use crate::commands::cluster::ca;
use crate::commands::group;
use crate::commands::node::{ClusterHost, clone_warning, degraded_warning};
use crate::error::CliError;
use crate::output::{lines, table, text};
use crate::trust::os_image::readable_groups;

/// The divisor that determines when a node certificate's renewal is overdue: less than `validity / divisor`
/// remains. Nodes normally renew before four fifths of the validity period have passed.
const OVERDUE_CERTIFICATE_DIVISOR: u64 = 6;
/// Maximum number of nodes or users that are listed by name under "Needs attention".
const MAX_LISTED_NAMES: usize = 10;

pub(crate) async fn run(app: &mut CliInvocation<'_>) -> Result<(), CliError> {
    let mut connection = app.connect()?;
    let status = connection.status().await?;
    // A stale manager serves no other request, and a user with a role such as `metrics` may not list nodes.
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
    let nodes: Vec<Node> = if lists_nodes {
        connection.all().await?
    } else {
        Vec::new()
    };
    let groups = if lists_nodes {
        readable_groups(&mut connection).await?
    } else {
        Vec::new()
    };
    let machines = ClusterHost::group(&nodes);
    let findings = findings(&status, &nodes, &groups, text::now_ms());
    let items = Vec::from_iter(findings.into_iter().map(|finding| finding.message));
    app.show(
        || format_text(&status, &machines, tasks, &items),
        || {
            let mut json = json(&status);
            json["nodes"] = json!(lists_nodes.then_some(machines.len()));
            json["nodes_ready"] = json!(lists_nodes.then_some(count_ready(&machines)));
            json["pending_tasks"] = json!(counts_tasks.then_some(status.pending_tasks));
            json["running_tasks"] = json!(counts_tasks.then_some(status.running_tasks));
            let versions = ClusterVersions::of(&machines);
            json["versions"] = versions.json();
            json["upgrade_in_progress"] = json!(lists_nodes.then_some(versions.is_upgrade_in_progress()));
            json["attention"] = items.clone().into();
            json
        },
    )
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
    items: &[String],
) -> String {
    let fault_injection_note = status
        .allow_fault_injection
        .then_some(" (fault injection is allowed)");
    let id = text::id(&status.cluster_id);
    let mut out = vec![format!(
        "cluster    {id}{}",
        fault_injection_note.unwrap_or_default()
    )];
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
    if !items.is_empty() {
        out.extend([String::new(), "Needs attention:".into()]);
        out.extend(items.iter().map(|item| format!("  - {item}")));
    }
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
    machines
        .iter()
        .filter(|machine| machine.state() == "ready")
        .count()
}

/// Returns what needs attention in the cluster and in its groups.
pub(crate) fn findings(status: &ClusterStatus, nodes: &[Node], groups: &[Group], now: i64) -> Vec<Finding> {
    let mut items = attention_items(status, &ClusterHost::group(nodes), now);
    let clones = nodes.iter().filter_map(clone_warning).take(MAX_LISTED_NAMES);
    let groups = groups
        .iter()
        .filter_map(group::attention_item)
        .take(MAX_LISTED_NAMES);
    items.extend(clones.chain(groups).map(|message| Warning.with(message)));
    items
}

/// Returns one sentence for each condition that an administrator should know about or act on.
fn attention_items(status: &ClusterStatus, machines: &[ClusterHost], now: i64) -> Vec<Finding> {
    let mut items = Vec::new();
    let warning = |message: String| Warning.with(message);
    if status.stale {
        items.push(NoQuorum.with(
            "start the other managers, or restore the network between them; running tasks are not affected",
        ));
    }
    for member in status
        .members
        .iter()
        .filter(|member| !member.reachable && !status.stale)
    {
        items.push(NodeUnavailable(member.name.clone()).with(format!(
            "manager {} ({}) is unreachable",
            member.name, member.address
        )));
    }
    let records = machines.iter().flat_map(ClusterHost::records);
    let unready = records.filter(|node| !node.role().is_raft_member() && node.status() != NodeStatus::Ready);
    let unready: Vec<&Node> = unready.collect();
    for node in unready.iter().take(MAX_LISTED_NAMES) {
        let reason = text::or(&node.status_reason, "it has not connected yet");
        items.push(NodeUnavailable(node.name.clone()).with(format!(
            "{} {} is not ready: {reason}",
            text::role(node.role()),
            node.name
        )));
    }
    if let more @ 1.. = unready.len().saturating_sub(MAX_LISTED_NAMES) {
        items.push(Warning.with(format!("{more} more nodes are not ready; see 'bulkhead node ls'")));
    }
    let degraded = machines
        .iter()
        .filter_map(|machine| degraded_warning(&machine.node));
    items.extend(degraded.take(MAX_LISTED_NAMES).map(warning));
    let rejected = machines
        .iter()
        .filter_map(|machine| rejected_address(&machine.node));
    items.extend(rejected.take(MAX_LISTED_NAMES).map(warning));
    items.extend(ClusterVersions::of(machines).skew_warning().map(warning));
    let voters = status.members.iter().filter(|member| member.voter).count();
    items.extend(quorum_advice(voters).map(|advice| Advice.with(advice)));
    if status.pending_tasks > 0 {
        items.push(
            PendingTasks.with(
                "some tasks are not scheduled on any node; 'bulkhead service explain SERVICE' shows why",
            ),
        );
    }
    let expires = status.oldest_certificate_not_after;
    let overdue = status.node_certificate_validity_ms / OVERDUE_CERTIFICATE_DIVISOR;
    if expires != 0 && expires < now.saturating_add_unsigned(overdue) {
        items.push(Warning.with(format!(
            "a node certificate is close to its expiry ({}); see 'bulkhead node ls'",
            text::relative_time(expires, now)
        )));
    }
    items.extend(
        status
            .trust
            .iter()
            .flat_map(|trust| trust_warnings(trust, now))
            .map(warning),
    );
    // Only an administrator gets the list of all users that expire soon.
    let users = match &status.expiring_users[..] {
        [] => status.caller.as_slice(),
        users => users,
    };
    items.extend(
        users
            .iter()
            .filter_map(|user| expiry_warning(user, now))
            .take(MAX_LISTED_NAMES)
            .map(warning),
    );
    if let more @ 1.. = users.len().saturating_sub(MAX_LISTED_NAMES) {
        items.push(Warning.with(format!(
            "{more} more users expire soon or have expired; see 'bulkhead user ls'"
        )));
    }
    if status.roots.len() > 1 {
        items.push(InProgress.with("a root CA rotation is in progress; see 'bulkhead cluster ca status'"));
    }
    let failing = status.signers.iter().filter(|signer| signer.failing_since != 0);
    items.extend(failing.map(|signer| {
        warning(format!(
            "external signer {}; see 'bulkhead cluster ca status'",
            ca::format_signer_status(signer, now)
        ))
    }));
    if status.key_ring_epochs > 1 {
        items.push(InProgress.with(format!("the key ring is being rotated: {}", key_ring(status))));
    }
    if status
        .members
        .iter()
        .any(|member| member.resealed < status.reseal)
    {
        items.push(InProgress.with(describe_reencryption(status)));
    }
    if status.unlock_generation == 0
        && (status.unlock_pending != 0
            || status
                .members
                .iter()
                .any(|member| member.unlock_key_generation != 0))
    {
        items.push(Warning.with(format!("autolock is {}", autolock(status))));
    }
    if status.reenroll_until > now {
        items.push(InProgress.with(format!("epoch {}", epoch(status, now))));
    }
    if status.recovery_key.is_none() {
        items.push(
            Advice.with("backups need a recovery key: see 'bulkhead help cluster recovery-key create'"),
        );
    }
    if machines.iter().any(|machine| {
        machine
            .companion
            .as_ref()
            .is_some_and(|node| node.role().is_raft_member())
    }) {
        items.push(Advice.with("managers also run tasks, and root on a manager controls the cluster; 'bulkhead node drain' moves the tasks"));
    }
    items
}

/// Returns warnings about the cluster's signed TUF metadata, such as signatures that expire soon.
pub(crate) fn trust_warnings(trust: &TrustWarnings, now: i64) -> Vec<String> {
    let mut items = Vec::new();
    for role in trust.expiring.iter().take(MAX_LISTED_NAMES) {
        let verb = if role.expires_at > now {
            "expires"
        } else {
            "expired"
        };
        let when = text::relative_time(role.expires_at, now);
        items.push(format!(
            "the trust metadata of role {} {verb} {when}; run 'bulkhead trust renew'",
            role.role
        ));
    }
    if trust.manager_key_exposed {
        items.push(
            "a former manager knows the managers' signing key; run 'bulkhead trust rotate managers'".into(),
        );
    }
    for name in trust.workers_behind.iter().take(MAX_LISTED_NAMES) {
        items.push(format!(
            "worker {name} has not accepted the newest trust root; see its log"
        ));
    }
    items
}

/// Returns a warning if the managers use a different address for a worker than the one that it advertises.
fn rejected_address(node: &Node) -> Option<String> {
    let advertised = &node.description.as_ref()?.advertise;
    (!advertised.is_empty() && *advertised != node.address).then(|| {
        format!(
            "worker {} is listed at {}, because its advertised address {advertised} belongs to another node or is \
             not routable; correct the address or remove the other node, and restart the worker",
            node.name, node.address
        )
    })
}

fn epoch(status: &ClusterStatus, now: i64) -> String {
    let epoch = format!("{}: this cluster was restored or recovered", status.epoch);
    let end = text::relative_time(status.reenroll_until, now);
    format!(
        "{epoch}; workers can re-enroll with a key that is newer than the restored state; this window \
         closes {end}"
    )
}

fn key_ring(status: &ClusterStatus) -> String {
    let ring = &status.key_ring;
    let left = status.key_ring_stale_values;
    let epochs = status.key_ring_epochs;
    format!("{ring}; {epochs} epochs are retained, {left} values are still encrypted with an older one")
}

/// Describes which managers still have data on disk that has not been re-encrypted.
pub(crate) fn describe_reencryption(status: &ClusterStatus) -> String {
    let lagging = status.members.iter().filter(|m| m.resealed < status.reseal);
    match Vec::from_iter(lagging.map(|m| &*m.name)).join(", ").as_str() {
        "" => "no old keys or entries remain on any manager's disk".to_owned(),
        lagging => format!("older keys and entries are still on the disk of {lagging}"),
    }
}

/// Describes the autolock setting, and lists the managers that can only be unlocked with an older unlock key.
fn autolock(status: &ClusterStatus) -> String {
    let mut text = match status.unlock_generation {
        0 => "off: a restarted manager needs no unlock key".to_owned(),
        key => format!("on: a restarted manager waits for unlock key {key}"),
    };
    if let key @ 1.. = status.unlock_pending {
        text += &format!("; key {key} has not been shown yet: run 'bulkhead cluster unlock-key show'");
    }
    for member in &status.members {
        match member.unlock_key_generation {
            key if key == status.unlock_generation => {}
            0 => text += &format!("; {} is not locked yet", member.name),
            key => text += &format!("; {} still waits for key {key}", member.name),
        }
    }
    text
}

/// Returns a warning if the cluster has only one voting manager, or an even number of them.
fn quorum_advice(voters: usize) -> Option<String> {
    const ADD_MANAGER_HINT: &str =
        "add a manager with 'bulkhead cluster join-token manager' or 'bulkhead node promote'";
    match voters {
        0 => None,
        1 => Some(format!(
            "1 manager: if it fails, the cluster cannot be changed; 3 managers tolerate one failure; {ADD_MANAGER_HINT}"
        )),
        even if even % 2 == 0 => {
            let (quorum, spare) = (even / 2 + 1, even / 2 - 1);
            let spare = match spare {
                0 => "so the failure of either one stops the cluster".to_owned(),
                spare => format!("so {spare} may fail, the same as with {}", even - 1),
            };
            Some(format!(
                "{even} managers: a quorum is {quorum}, {spare}; {ADD_MANAGER_HINT}"
            ))
        }
        _ => None,
    }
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

fn json(status: &ClusterStatus) -> Value {
    json!({
        "cluster_id": text::id(&status.cluster_id),
        "index": status.index,
        "applied": status.applied,
        "stale": status.stale,
        "term": status.term,
        "leader_member": (status.leader_member != 0).then_some(status.leader_member),
        "leader": status.members.iter().find(|m| m.leader).map(|m| m.name.clone()),
        "failure_tolerance": status.failure_tolerance,
        "allow_fault_injection": status.allow_fault_injection,
        "autolock": status.autolock,
        "key_ring_epochs": status.key_ring_epochs,
        "key_ring_stale_values": status.key_ring_stale_values,
        "reseal": status.reseal,
        "unlock_key_pending": (status.unlock_pending != 0).then_some(status.unlock_pending),
        "unlock_key": (status.unlock_generation != 0).then_some(status.unlock_generation),
        "key_ring": status.key_ring,
        "epoch": status.epoch,
        "recovery_key": status.recovery_key.as_ref().map(|key| fingerprint(&key.public)),
        "reenroll_until": text::time(status.reenroll_until),
        "feature_version": status.feature_version,
        "election_timeout_ms": status.election_timeout_ms,
        "node_timeout_ms": status.node_timeout_ms,
        "lost_after": millis_or_never_text(status.lost_after_ms),
        "roots": status.roots.iter()
            .map(|der| bulkhead_proto::Digest::of(der).to_string()).collect::<Vec<_>>(),
        "signers": ca::signers_json(&status.signers),
        "node_certificate_validity_ms": status.node_certificate_validity_ms,
        "oldest_certificate_not_after": text::time(status.oldest_certificate_not_after),
        "node_id": text::id(&status.node_id),
        "members": status.members.iter().map(|m| json!({
            "member_id": m.member_id, "node_id": text::id(&m.node_id), "name": m.name, "address": m.address,
            "voter": m.voter, "reachable": m.reachable, "leader": m.leader, "matched": m.matched,
            "resealed": m.resealed,
            "unlock_key_generation": (m.unlock_key_generation != 0).then_some(m.unlock_key_generation),
        })).collect::<Vec<_>>(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text_of(status: &ClusterStatus, tasks: Option<String>) -> String {
        let items = findings(status, &[], &[], 0)
            .into_iter()
            .map(|finding| finding.message);
        format_text(status, &[], tasks, &Vec::from_iter(items))
    }

    #[test]
    fn cluster_status_warns_about_a_single_manager_or_an_even_number_of_managers() {
        for (voters, want) in [
            (1, Some("1 manager: if it fails, the cluster cannot be changed")),
            (2, Some("2 managers: a quorum is 2, so the failure of either")),
            (
                4,
                Some("4 managers: a quorum is 3, so 1 may fail, the same as with 3"),
            ),
            (3, None),
            (5, None),
        ] {
            let got = quorum_advice(voters);
            match want {
                None => assert_eq!(got, None, "{voters}"),
                Some(want) => assert!(
                    got.as_ref().is_some_and(|text| text.starts_with(want)),
                    "{voters}: {got:?}"
                ),
            }
        }
    }

    #[test]
    fn cluster_status_names_unreachable_managers_and_omits_details_of_healthy_components() {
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
managers   2 of 3 reachable; can lose none
tasks      3 running, 0 pending

Needs attention:
  - manager manager-3 (127.77.0.3:7443) is unreachable

MANAGER    ADDRESS          STATE
manager-1  127.77.0.1:7443  leader
manager-2  127.77.0.2:7443  reachable
manager-3  127.77.0.3:7443  unreachable
";
        assert_eq!(text_of(&status, Some(format_tasks(&status))), want);
        let renewed = ClusterStatus {
            reseal: 2,
            key_ring_epochs: 2,
            key_ring_stale_values: 7,
            ..status.clone()
        };
        assert!(text_of(&renewed, None).contains("on the disk of manager-1, manager-2"));
        assert!(text_of(&renewed, None).contains("7 values are still encrypted with an older one"));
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
        let stale = ClusterStatus {
            stale: true,
            ..ClusterStatus::default()
        };
        assert!(text_of(&stale, None).contains("NO QUORUM"));
    }
}
