//! Attacks on Raft. Any peer that is admitted there can lead the cluster, or halt it permanently.

use anyhow::Context as _;
use bulkhead_harness::client::{new_id, poll_until};
use bulkhead_identity::key_file::KeyFile;
use bulkhead_identity::x509::csr::public_key;
use bulkhead_identity::{CertificateSubject, PrivateKey};
use bulkhead_proto::wire::{
    AppendEntries, EntryId, JoinToken, Kind, ListItem, ListRequest, LogEntry, MemberStatus, Role as WireRole,
    Transaction, Watermark,
};
use bulkhead_proto::{NodeId, Role};
use bulkhead_raft::state::{FEATURE_VERSION, create};
use prost::Message as _;

use super::client::StolenIdentity;
use super::denial::AttackBlockReason;
use super::fixture::{AttackFixture, STEP_TIMEOUT, key_file, now_ms};
use super::raft::RogueRaftMember;
use super::{AttackOutcome, AttackResult};

/// One hour in milliseconds, which is the lifetime of a join token.
const HOUR_MS: i64 = 3_600_000;
const DAY_MS: i64 = 24 * HOUR_MS;
/// A member id that the cluster does not know, like that of a member that has just joined.
const UNKNOWN_MEMBER: u64 = 1 << 40;

/// A function that selects the identity that the attacker uses.
type IdentitySource = fn(&AttackFixture) -> anyhow::Result<RogueRaftMember>;

/// Runs an attack in which a demoted manager requests Raft votes with each of its old keys.
pub(super) async fn former_manager_leads(fixture: &mut AttackFixture) -> AttackResult {
    match seize_leadership(fixture, last_key).await? {
        AttackOutcome::Blocked(_) => {
            seize_leadership(fixture, |fixture| {
                as_unknown_member(&fixture.stolen_keys()?.former_manager[1])
            })
            .await
        }
        success @ AttackOutcome::Succeeded(_) => Ok(success),
    }
}

/// Runs an attack that requests a Raft vote in the highest possible term. If a member adopted that term, it
/// could never hold another election.
pub(super) async fn last_term(fixture: &mut AttackFixture, identity_source: IdentitySource) -> AttackResult {
    check_control_case(fixture).await?;
    let attacker = identity_source(fixture)?;
    let mut responses = Vec::new();
    for member in others(fixture, &attacker).await? {
        responses.push(attacker.vote(&member, u64::MAX, u64::MAX).await.map(drop));
    }
    Ok(AttackOutcome::from_responses(responses))
}

/// Runs an attack that tells each Raft member that its log was once longer than it is now. A member that
/// believed this would conclude that its store was restored from an old copy.
pub(super) async fn forged_watermarks(
    fixture: &mut AttackFixture,
    identity_source: IdentitySource,
) -> AttackResult {
    check_control_case(fixture).await?;
    let attacker = identity_source(fixture)?;
    let members = others(fixture, &attacker).await?;
    let mark = |member: &MemberStatus| Watermark {
        member: member.member_id,
        vote_term: u64::MAX / 2,
        last_term: u64::MAX / 2,
        last_index: u64::MAX / 2,
        vote_tag: 7,
        last_tag: 7,
    };
    let marks: Vec<Watermark> = members.iter().map(mark).collect();
    let mut responses = Vec::new();
    for member in &members {
        responses.push(attacker.probe(member, &marks).await.map(drop));
    }
    Ok(AttackOutcome::from_responses(responses))
}

/// Returns a current manager's identity, as stolen by an attacker who is the root user on that manager's host.
pub(super) fn current_manager(fixture: &AttackFixture) -> anyhow::Result<RogueRaftMember> {
    RogueRaftMember::from_key_file(&key_file(&fixture.cluster.managers[0])?)
}

/// Returns a Raft identity for the attacker that uses the last key of a demoted manager.
pub(super) fn last_key(fixture: &AttackFixture) -> anyhow::Result<RogueRaftMember> {
    as_unknown_member(&fixture.stolen_keys()?.former_manager[0])
}

/// Returns a Raft identity for the attacker that uses an outdated copy of a manager's key file.
pub(super) fn old_copy(fixture: &AttackFixture) -> anyhow::Result<RogueRaftMember> {
    as_unknown_member(&fixture.stolen_keys()?.superseded)
}

/// Returns the identity of a fictitious manager whose certificate is signed by a retired root CA.
pub(super) fn forged(fixture: &AttackFixture) -> anyhow::Result<RogueRaftMember> {
    let root = &fixture.stolen_keys()?.retired_root;
    let key = PrivateKey::generate()?;
    let subject = CertificateSubject {
        cluster: root.cluster(),
        node: NodeId::try_from(new_id()?.as_slice())?,
        role: Role::Manager,
    };
    let public = public_key(&key.csr()?)?;
    let certificate = root.issue(&subject, &public, now_ms() - HOUR_MS, now_ms() + DAY_MS)?;
    Ok(RogueRaftMember {
        identity: StolenIdentity::new(key, certificate),
        ..old_copy(fixture)?
    })
}

/// Returns a Raft identity for the attacker that uses the key in `file` and claims a member id that the
/// cluster does not know.
fn as_unknown_member(file: &KeyFile) -> anyhow::Result<RogueRaftMember> {
    Ok(RogueRaftMember {
        member: UNKNOWN_MEMBER,
        ..RogueRaftMember::from_key_file(file)?
    })
}

/// Returns every Raft member except the one that the attacker impersonates.
async fn others(
    fixture: &mut AttackFixture,
    attacker: &RogueRaftMember,
) -> anyhow::Result<Vec<MemberStatus>> {
    let mut members = fixture.status().await?.members;
    members.retain(|member| member.member_id != attacker.member);
    Ok(members)
}

/// Checks that a manager accepts the attacker's Raft client when it uses a current manager's key. This
/// control case shows that an attack was rejected because of the key that it used, and not because the client
/// is broken.
async fn check_control_case(fixture: &mut AttackFixture) -> anyhow::Result<()> {
    let listed = current_manager(fixture)?;
    let others = others(fixture, &listed).await?;
    let other = others
        .first()
        .context("the cluster has no second manager to send Raft messages to")?;
    let response = listed.probe(other, &[]).await;
    response.context(
        "the attack proves nothing: a Raft request with a current manager's key was also rejected",
    )?;
    Ok(())
}

/// Tries to make the attacker the Raft leader and to commit a join token for a manager. Normally,
/// only an admin may create such a token.
pub(super) async fn seize_leadership(
    fixture: &mut AttackFixture,
    identity_source: IdentitySource,
) -> AttackResult {
    /// Number of attempts to take over the Raft leadership. An attempt can fail if the previous leader
    /// commits an entry at the same time.
    const ATTEMPTS: usize = 3;
    check_control_case(fixture).await?;
    let attacker = &identity_source(fixture)?;
    let members = fixture.status().await?.members;
    for _ in 0..ATTEMPTS {
        let term = match newest_term(attacker, &members).await {
            Ok(term) => term,
            Err(rejection) => return Ok(AttackOutcome::Blocked(rejection)),
        };
        let join_token = new_id()?;
        let votes = elect_and_commit(attacker, term + 1, &members, &join_token).await?;
        let mut control = fixture.control(0)?;
        let committed = poll_until("the join token is committed", STEP_TIMEOUT / 20, async || {
            let listed = control.list_objects(ListRequest::of(Kind::JoinToken)).await;
            let is_forged_token =
                |item: &ListItem| item.of::<JoinToken>().is_some_and(|token| token.id == join_token);
            listed.is_ok_and(|response| response.get_ref().objects.iter().any(is_forged_token))
        });
        if committed.await.is_ok() {
            let summary =
                format!("it became leader with {votes} votes and created a join token for a manager");
            return Ok(AttackOutcome::Succeeded(summary));
        }
    }
    Ok(AttackOutcome::Blocked(AttackBlockReason::Ignored))
}

/// Returns the highest Raft term that any member reports to the attacker. If every member rejects the
/// attacker's request, returns the last rejection.
async fn newest_term(attacker: &RogueRaftMember, members: &[MemberStatus]) -> Result<u64, AttackBlockReason> {
    let mut newest: Result<u64, AttackBlockReason> = Err(AttackBlockReason::TimedOut);
    for member in members {
        let response = attacker.probe(member, &[]).await;
        let term = response.map(|reply| reply.vote.unwrap_or_default().term);
        newest = match (newest, term) {
            (Ok(one), Ok(other)) => Ok(one.max(other)),
            (Ok(term), Err(_)) => Ok(term),
            (Err(_), latest) => latest,
        };
    }
    newest
}

/// Requests Raft votes for the attacker, and then tells every member to append and commit an entry that
/// creates a join token. Returns the number of votes received.
async fn elect_and_commit(
    attacker: &RogueRaftMember,
    term: u64,
    members: &[MemberStatus],
    join_token: &[u8],
) -> anyhow::Result<usize> {
    let mut voters = Vec::new();
    for member in members {
        let voted = attacker.vote(member, term, UNKNOWN_MEMBER).await; // no log is newer
        voters.extend(voted.ok().filter(|response| response.granted));
    }
    // Members that voted accept no more entries from the previous leader.
    let logs = voters.iter().filter_map(|response| response.last);
    let previous = logs.max_by_key(|entry| (entry.term, entry.index));
    let index = previous.map_or(0, |entry| entry.index + 1);
    let append = AppendEntries {
        vote: attacker.own_vote(term, true),
        previous,
        entries: vec![LogEntry {
            id: Some(EntryId { term, index }),
            command: Some(manager_join_token(join_token)?.encode_to_vec().into()),
            members: None,
        }],
        committed: Some(EntryId { term, index }),
    };
    for member in members {
        let _ = attacker.append(member, &append).await; // the cluster's list of join tokens shows the result
    }
    Ok(voters.len())
}

fn manager_join_token(id: &[u8]) -> anyhow::Result<Transaction> {
    let join_token = JoinToken {
        id: id.to_vec(),
        role: WireRole::Manager.into(),
        secret_hash: vec![7; 32],
        expires_at: now_ms() + HOUR_MS,
        uses_left: 1,
        ..JoinToken::default()
    };
    Ok(Transaction {
        feature_version: FEATURE_VERSION,
        request_id: new_id()?,
        actor: "local/0".to_owned(),
        at: now_ms(),
        changes: vec![create(join_token)],
        ..Transaction::default()
    })
}
