//! How a node that was away learns who the managers are now: it asks the managers that it knew, and trusts none of them alone.
//!
//! While the node was off, a manager may have been removed, and an attacker may hold its key. So the node trusts a manager, and
//! each of its keys, only if enough of the *other* managers list it; what a manager says about itself does not count.

use std::collections::BTreeSet;
use std::time::Duration;

use bulkhead_proto::NodeId;
use bulkhead_proto::wire::{IntroduceRequest, ManagerAddress};
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use tokio::time::timeout;

use crate::comeback::{ComebackError, Purpose, challenged};
use crate::{Credentials, Known, tls};

/// One manager's answer.
const CALL: Duration = Duration::from_secs(3);
/// Once enough have answered, the others have this long to contradict them.
const OTHERS: Duration = Duration::from_millis(300);
/// Managers that an answer may name, and that are asked: more than ever vote.
const MANAGERS: usize = 64;

/// How many of the managers that a node knew must answer it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Quorum {
    /// For a manager: as many as make a majority with it.
    WithOwn,
    /// For all others: a majority.
    OfManagers,
}

impl Quorum {
    fn of(self, managers: usize) -> usize {
        match self {
            Quorum::WithOwn => managers / 2,
            Quorum::OfManagers => managers / 2 + 1,
        }
    }
}

/// What came of asking the managers.
#[derive(Debug, Default)]
pub struct Heard {
    /// Of those that know this node.
    pub answers: Vec<Answer>,
    /// Managers that answer, and are so new that they know nothing yet: they count for neither side.
    pub new: usize,
    /// Why one does not know it, in its words.
    pub refusal: Option<String>,
}

/// What one manager says.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Answer {
    /// Who says it.
    pub by: NodeId,
    /// The managers that it lists.
    pub managers: Vec<ManagerAddress>,
    /// Whether it is in touch with a quorum: a manager that is not says what it knew last.
    pub fresh: bool,
}

/// Why a node that was away believes nobody yet.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Doubt {
    /// They do not know this node any more.
    #[error("the managers refuse this node: {0}")]
    Refused(String),
    /// Not enough of them answer.
    #[error(
        "{answered} of the managers that it knew answer, and {needed} are needed to confirm who the managers are"
    )]
    Few {
        /// Those that answered.
        answered: usize,
        /// Those that are needed.
        needed: usize,
    },
    /// They contradict each other.
    #[error("the managers that it knew contradict each other about who the managers are")]
    Disputed,
}

/// Who the managers are, as the node `own` believes after these answers from managers of `known`.
///
/// Whom it did not know, it believes once as many others as are needed name it, and more than do not. Whom it knew, it goes on
/// believing until as many say that it is none. The same holds for each key of a manager.
///
/// # Errors
/// [`Doubt`].
pub fn judge(
    own: NodeId,
    known: &[ManagerAddress],
    said: &Heard,
    quorum: Quorum,
) -> Result<Vec<ManagerAddress>, Doubt> {
    let answers = &said.answers;
    let needed = quorum.of(known.len().saturating_sub(said.new));
    let fresh: Vec<&Answer> = answers.iter().filter(|answer| answer.fresh).collect();
    // One that lost touch itself may not have heard of a removal; where all did, as after a power cut, they are what there is.
    let heard = match fresh.len() >= needed.max(1) {
        true => fresh,
        false => answers.iter().collect(),
    };
    if heard.len() < needed {
        let answered = heard.len();
        return Err(match &said.refusal {
            Some(refusal) => Doubt::Refused(refusal.clone()),
            None => Doubt::Few { answered, needed },
        });
    }
    let count = Count { known, heard, needed };
    let named = count.heard.iter().flat_map(|answer| &answer.managers);
    let mut believed: Vec<ManagerAddress> = Vec::new();
    for manager in known.iter().chain(named) {
        if !believed.iter().any(|it| is_same(it, manager)) {
            believed.extend(count.judged(manager));
        }
    }
    match needed > 0 && !believed.iter().any(|it| it.node_id != own.as_bytes()) {
        true => Err(Doubt::Disputed),
        false => Ok(believed),
    }
}

struct Count<'a> {
    known: &'a [ManagerAddress],
    heard: Vec<&'a Answer>,
    needed: usize,
}

impl Count<'_> {
    /// The manager with those of its keys that are believed, if it is believed at all.
    fn judged(&self, manager: &ManagerAddress) -> Option<ManagerAddress> {
        if !self.believes(manager, |_| true) {
            return None;
        }
        let lists = self.heard.iter().map(|answer| answer.managers.as_slice());
        let said = lists.chain([self.known]).flatten();
        let all = said.filter(|it| is_same(it, manager)).flat_map(|it| &it.keys);
        let all: BTreeSet<&Vec<u8>> = all.collect();
        let keys = all
            .into_iter()
            .filter(|key| self.believes(manager, |it| it.keys.contains(key)));
        let keys: Vec<Vec<u8>> = keys.cloned().collect();
        // To have no key here means to be known without one, never that all were refused.
        let mut known = self.known.iter();
        let keyless = known.any(|it| is_same(it, manager) && it.keys.is_empty());
        (keyless || !keys.is_empty()).then(|| ManagerAddress {
            keys,
            ..manager.clone()
        })
    }

    fn believes(&self, manager: &ManagerAddress, has: impl Fn(&ManagerAddress) -> bool) -> bool {
        let lists = |list: &[ManagerAddress]| list.iter().any(|it| is_same(it, manager) && has(it));
        let is_other = |answer: &&&Answer| answer.by.as_bytes() != manager.node_id.as_slice();
        let others = self.heard.iter().filter(is_other);
        let all = others.clone().count();
        let yes = others.filter(|answer| lists(&answer.managers)).count();
        let (no, needed) = (all - yes, self.needed.max(1));
        match lists(self.known) {
            true => no < needed || no <= yes,
            false => yes >= needed && yes > no,
        }
    }
}

/// Whether both are one member: a manager that lost its store is another one since.
fn is_same(one: &ManagerAddress, other: &ManagerAddress) -> bool {
    (one.member_id, &one.node_id) == (other.member_id, &other.node_id)
}

/// Asks each of these managers but this node itself, all at once; those that do not answer, or refuse, are left out, and once
/// as many as are needed have answered the others are waited for a moment only. `known` decides which key each of them must prove.
pub async fn ask(current: &Credentials, managers: &[ManagerAddress], known: &Known, quorum: Quorum) -> Heard {
    let own = current.certificate.subject().node;
    let mut asked = FuturesUnordered::new();
    for ManagerAddress { node_id, address, .. } in managers.iter().take(MANAGERS) {
        let Some(node) = NodeId::try_from(&node_id[..]).ok().filter(|node| *node != own) else {
            continue;
        };
        asked.push(async move {
            let answer = timeout(CALL, ask_one(current, node, address, known)).await;
            answer.unwrap_or(Err(ComebackError::Late)).inspect_err(|error| {
                let manager = address;
                let error = error as &dyn std::error::Error;
                tracing::debug!(manager, error, "a manager does not say who the managers are");
            })
        });
    }
    let mut heard = Heard::default();
    while heard.answers.len() < quorum.of(managers.len().saturating_sub(heard.new)) {
        match asked.next().await {
            Some(answer) => heard.add(answer),
            None => return heard,
        }
    }
    let others = async {
        while let Some(answer) = asked.next().await {
            heard.add(answer);
        }
    };
    let _late = timeout(OTHERS, others).await;
    heard
}

impl Heard {
    fn add(&mut self, answer: Result<Answer, ComebackError>) {
        match answer {
            Ok(answer) => self.answers.push(answer),
            Err(ComebackError::Refused(status)) => match status.code() {
                tonic::Code::PermissionDenied => self.refusal = Some(status.message().to_owned()),
                tonic::Code::FailedPrecondition => self.new += 1, // there is no cluster there yet
                _ => {}
            },
            Err(_) => {}
        }
    }
}

async fn ask_one(
    current: &Credentials,
    node: NodeId,
    address: &str,
    known: &Known,
) -> Result<Answer, ComebackError> {
    let expect = tls::Expect::Manager(node, known.clone());
    let (mut client, challenge) = challenged(current, address, expect).await?;
    let message = Purpose::Introduction.message(&current.certificate, &challenge);
    let request = IntroduceRequest {
        node_id: current.certificate.subject().node.to_wire(),
        key_id: current.key.key_id().to_wire(),
        signature: current.key.sign(&message)?,
        certificate: current.certificate.der().to_vec(),
        chain: current.chain.clone(),
        challenge,
    };
    let answer = client.introduce(request).await.map_err(Box::new)?.into_inner();
    Ok(Answer {
        by: node,
        managers: answer.managers.into_iter().take(MANAGERS).collect(),
        fresh: answer.fresh,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWN: u8 = 1;

    fn manager((node, key): (u8, u8)) -> ManagerAddress {
        ManagerAddress {
            node_id: vec![node; 16],
            member_id: node.into(),
            keys: vec![vec![key; 32]],
            ..Default::default()
        }
    }

    fn list(managers: &[(u8, u8)]) -> Vec<ManagerAddress> {
        managers.iter().copied().map(manager).collect()
    }

    fn says(by: u8, fresh: bool, managers: &[(u8, u8)]) -> Answer {
        Answer {
            by: NodeId::from_bytes([by; 16]),
            managers: list(managers),
            fresh,
        }
    }

    /// Managers with their keys, as who knew `known` believes them after these answers.
    fn believed(known: &[(u8, u8)], answers: &[Answer]) -> Result<Vec<(u8, u8)>, Doubt> {
        let own = NodeId::from_bytes([OWN; 16]);
        let said = Heard {
            answers: answers.to_vec(),
            ..Heard::default()
        };
        let managers = judge(own, &list(known), &said, Quorum::WithOwn)?;
        let all = managers
            .iter()
            .flat_map(|it| it.keys.iter().map(|key| (it.node_id[0], key[0])));
        Ok(all.collect())
    }

    const FIVE: [(u8, u8); 5] = [(1, 1), (2, 2), (3, 3), (4, 4), (5, 5)];

    #[test]
    fn alone_it_needs_nobody_and_else_as_many_as_elect_a_leader_with_it() {
        assert_eq!(believed(&FIVE[..1], &[]), Ok(vec![(1, 1)]));
        for (known, needed) in [(2, 1), (3, 1), (4, 2), (5, 2)] {
            let known = &FIVE[..known];
            let answers: Vec<Answer> = (2..).take(needed).map(|by| says(by, true, known)).collect();
            let few = Doubt::Few {
                answered: needed - 1,
                needed,
            };
            assert_eq!(believed(known, &answers[1..]), Err(few));
            assert_eq!(believed(known, &answers), Ok(known.to_vec()));
        }
    }

    #[test]
    fn managers_that_are_new_together_need_only_those_that_know_something() {
        let known = list(&FIVE);
        let judged = |new| {
            let said = Heard {
                answers: vec![says(2, true, &FIVE)],
                new,
                refusal: None,
            };
            judge(NodeId::from_bytes([OWN; 16]), &known, &said, Quorum::WithOwn).is_ok()
        };
        assert_eq!([0, 1, 2, 3].map(judged), [false, false, true, true]);
    }

    #[test]
    fn a_removed_manager_is_believed_by_nobody_who_hears_the_others() {
        // 5 was removed, 6 came, and all took new keys; whoever has the key of 5 says that nothing changed, or worse.
        let now = [(1, 1), (2, 12), (3, 13), (4, 14), (6, 16)];
        let truth = [2, 3, 4].map(|by| says(by, true, &now));
        let lie = says(5, true, &[(1, 1), (5, 5), (9, 9)]);
        assert_eq!(believed(&FIVE, &truth), Ok(now.to_vec()));
        let all = [&truth[..], std::slice::from_ref(&lie)].concat();
        assert_eq!(believed(&FIVE, &all), Ok(now.to_vec()));
        let few = Doubt::Few {
            answered: 1,
            needed: 2,
        };
        assert_eq!(believed(&FIVE, &[lie]), Err(few), "the only one that answers");
    }

    #[test]
    fn two_that_deny_each_other_are_both_not_believed() {
        let known = &FIVE[..3];
        let answers = [says(2, true, &[(1, 1), (2, 2)]), says(3, true, &[(1, 1), (3, 3)])];
        assert_eq!(believed(known, &answers), Err(Doubt::Disputed));
    }

    #[test]
    fn who_lost_touch_is_heard_only_where_all_did() {
        let (before, now) = (&FIVE[..3], [(1, 1), (2, 2), (4, 4)]);
        let (fresh, stale) = (says(2, true, &now), says(3, false, before));
        assert_eq!(believed(before, &[fresh, stale.clone()]), Ok(now.to_vec()));
        assert_eq!(
            believed(before, &[stale]),
            Ok(before.to_vec()),
            "after a power cut"
        );
    }

    #[test]
    fn what_a_manager_says_of_itself_counts_for_nothing() {
        let known = &FIVE[..3];
        let answer = says(2, true, &[(1, 1), (2, 9), (3, 3)]);
        assert_eq!(believed(known, &[answer]), Ok(known.to_vec()));
    }

    #[test]
    fn a_manager_whose_keys_are_all_refused_is_not_one_with_any_key() {
        let known = list(&FIVE[..3]);
        let without = |by: u8| Answer {
            managers: known
                .iter()
                .map(|it| ManagerAddress {
                    keys: Vec::new(),
                    ..it.clone()
                })
                .collect(),
            ..says(by, true, &[])
        };
        let own = NodeId::from_bytes([OWN; 16]);
        let said = Heard {
            answers: vec![without(2), without(3)],
            ..Heard::default()
        };
        assert_eq!(judge(own, &known, &said, Quorum::WithOwn), Err(Doubt::Disputed));
    }
}
