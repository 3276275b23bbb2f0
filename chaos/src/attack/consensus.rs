//! Attacks on Raft. Whoever is admitted there can lead the cluster, or stop it for good.

use anyhow::Context as _;
use bulkhead_identity::csr::public_key;
use bulkhead_identity::store::KeyFile;
use bulkhead_identity::{Key, Subject};
use bulkhead_lab::client::{new_id, until};
use bulkhead_proto::wire::{
    AppendEntries, EntryId, Kind, ListRequest, Listed, LogEntry, MemberStatus, Role as WireRole, StoreMark,
    Ticket, Transaction,
};
use bulkhead_proto::{NodeId, Role};
use bulkhead_raft::state::{LEVEL, create};
use prost::Message as _;

use super::client::Stolen;
use super::ground::{Ground, WAIT, key_file, now_ms};
use super::raft::Speaker;
use super::refusal::Refusal;
use super::{Outcome, Played};

/// An hour, as a ticket lives.
const HOUR_MS: i64 = 3_600_000;
const DAY_MS: i64 = 24 * HOUR_MS;
/// A member that the cluster has never heard of, as one is that joined a moment ago.
const UNHEARD: u64 = 1 << 40;

/// Whose key is used.
type Who = fn(&Ground) -> anyhow::Result<Speaker>;

/// A manager that is one no more asks for votes, with each of the keys that it had.
pub(super) async fn former_manager_leads(ground: &mut Ground) -> Played {
    match leads(ground, last_key).await? {
        Outcome::Refused(_) => leads(ground, |ground| stranger(&ground.loot.former_manager[1])).await,
        through @ Outcome::GotThrough(_) => Ok(through),
    }
}

/// A vote in the last term that there is: none can follow it.
pub(super) async fn last_term(ground: &mut Ground, who: Who) -> Played {
    control(ground).await?;
    let speaker = who(ground)?;
    let mut said = Vec::new();
    for member in others(ground, &speaker).await? {
        said.push(speaker.vote(&member, u64::MAX, u64::MAX).await.map(drop));
    }
    Ok(Outcome::of_each(said))
}

/// Marks of what the members' stores are said to have held: each one takes its own for put back from a copy.
pub(super) async fn invented_marks(ground: &mut Ground, who: Who) -> Played {
    control(ground).await?;
    let speaker = who(ground)?;
    let members = others(ground, &speaker).await?;
    let mark = |member: &MemberStatus| StoreMark {
        member: member.member_id,
        vote_term: u64::MAX / 2,
        last_term: u64::MAX / 2,
        last_index: u64::MAX / 2,
        vote_tag: 7,
        last_tag: 7,
    };
    let marks: Vec<StoreMark> = members.iter().map(mark).collect();
    let mut said = Vec::new();
    for member in &members {
        said.push(speaker.probe(member, &marks).await.map(drop));
    }
    Ok(Outcome::of_each(said))
}

/// A manager that the cluster lists, as its host's root can speak.
pub(super) fn listed(ground: &Ground) -> anyhow::Result<Speaker> {
    Speaker::of(&key_file(&ground.lab.managers[0])?)
}

/// A manager that is one no more, with the key that it had last.
pub(super) fn last_key(ground: &Ground) -> anyhow::Result<Speaker> {
    stranger(&ground.loot.former_manager[0])
}

/// Whoever has an old copy of a manager's key file.
pub(super) fn old_copy(ground: &Ground) -> anyhow::Result<Speaker> {
    stranger(&ground.loot.superseded)
}

/// A manager that never was, with a certificate of a root that was rotated away.
pub(super) fn forged(ground: &Ground) -> anyhow::Result<Speaker> {
    let root = &ground.loot.retired_root;
    let key = Key::generate()?;
    let subject = Subject {
        cluster: root.cluster(),
        node: NodeId::try_from(new_id()?.as_slice())?,
        role: Role::Manager,
    };
    let public = public_key(&key.csr()?)?;
    let certificate = root.issue(&subject, &public, now_ms() - HOUR_MS, now_ms() + DAY_MS)?;
    Ok(Speaker {
        shown: Stolen::new(key, certificate),
        ..old_copy(ground)?
    })
}

/// Somebody with this key who does not say which member it was.
fn stranger(file: &KeyFile) -> anyhow::Result<Speaker> {
    Ok(Speaker {
        member: UNHEARD,
        ..Speaker::of(file)?
    })
}

/// Every member but the one that speaks.
async fn others(ground: &mut Ground, speaker: &Speaker) -> anyhow::Result<Vec<MemberStatus>> {
    let mut members = ground.status().await?.members;
    members.retain(|it| it.member_id != speaker.member);
    Ok(members)
}

/// The same client with a key that the cluster lists is answered: a refusal of another one is due to its key.
async fn control(ground: &mut Ground) -> anyhow::Result<()> {
    let listed = listed(ground)?;
    let others = others(ground, &listed).await?;
    let other = others.first().context("there is no other manager")?;
    let answer = listed.probe(other, &[]).await;
    answer.context("a listed manager was refused, too")?;
    Ok(())
}

/// Becomes the leader, and commits what only an operator may: a ticket for another operator.
pub(super) async fn leads(ground: &mut Ground, who: Who) -> Played {
    /// The leader of before may commit something in between.
    const ATTEMPTS: usize = 3;
    control(ground).await?;
    let speaker = &who(ground)?;
    let members = ground.status().await?.members;
    for _ in 0..ATTEMPTS {
        let term = match newest_term(speaker, &members).await {
            Ok(term) => term,
            Err(said) => return Ok(Outcome::Refused(said)),
        };
        let ticket = new_id()?;
        let votes = command(speaker, term + 1, &members, &ticket).await?;
        let mut control = ground.control(0)?;
        let committed = until("its ticket is there", WAIT / 20, async || {
            let listed = control.list_objects(ListRequest::of(Kind::Ticket)).await;
            let is_it = |it: &Listed| it.of::<Ticket>().is_some_and(|it| it.id == ticket);
            listed.is_ok_and(|it| it.get_ref().objects.iter().any(is_it))
        });
        if committed.await.is_ok() {
            let told = format!("it led with {votes} votes, and made itself a ticket for an operator");
            return Ok(Outcome::GotThrough(told));
        }
    }
    Ok(Outcome::Refused(Refusal::Ignored))
}

/// Of the members that answer. Where none does: how the last one refused.
async fn newest_term(speaker: &Speaker, members: &[MemberStatus]) -> Result<u64, Refusal> {
    let mut newest: Result<u64, Refusal> = Err(Refusal::Silence);
    for member in members {
        let answer = speaker.probe(member, &[]).await;
        let term = answer.map(|it| it.vote.unwrap_or_default().term);
        newest = match (newest, term) {
            (Ok(one), Ok(other)) => Ok(one.max(other)),
            (Ok(term), Err(_)) => Ok(term),
            (Err(_), said) => said,
        };
    }
    newest
}

/// Asks for votes, and then has every member append and commit a ticket. Gives the number of votes.
async fn command(
    speaker: &Speaker,
    term: u64,
    members: &[MemberStatus],
    ticket: &[u8],
) -> anyhow::Result<usize> {
    let mut voters = Vec::new();
    for member in members {
        let voted = speaker.vote(member, term, UNHEARD).await; // no log is newer
        voters.extend(voted.ok().filter(|it| it.yes));
    }
    // Whoever voted takes nothing more of the leader of before.
    let logs = voters.iter().filter_map(|it| it.last);
    let previous = logs.max_by_key(|it| (it.term, it.index));
    let index = previous.map_or(0, |it| it.index + 1);
    let append = AppendEntries {
        vote: speaker.own_vote(term, true),
        previous,
        entries: vec![LogEntry {
            id: Some(EntryId { term, index }),
            command: Some(operators_ticket(ticket)?.encode_to_vec().into()),
            members: None,
        }],
        committed: Some(EntryId { term, index }),
    };
    for member in members {
        let _ = speaker.append(member, &append).await; // the cluster's list of tickets says what became of it
    }
    Ok(voters.len())
}

fn operators_ticket(id: &[u8]) -> anyhow::Result<Transaction> {
    let ticket = Ticket {
        id: id.to_vec(),
        role: WireRole::Operator.into(),
        secret_hash: vec![7; 32],
        expires_at: now_ms() + HOUR_MS,
        uses_left: 1,
        ..Ticket::default()
    };
    Ok(Transaction {
        level: LEVEL,
        request_id: new_id()?,
        actor: "local/0".to_owned(),
        at: now_ms(),
        changes: vec![create(ticket)],
        ..Transaction::default()
    })
}
