//! Brings back a manager whose store is damaged, missing, or restored from a copy. It may have lost entries that it acknowledged, so it
//! must never vote or acknowledge under its old member id again. A leader with a quorum of the other managers gives it a new member
//! id, and it starts with an empty store.

use std::time::Duration;

use bulkhead_identity::introduction::{self, Quorum, judge};
use bulkhead_identity::seam::random;
use bulkhead_identity::store::{KeyFile, ManagerPart};
use bulkhead_identity::{Identity, Known, tls};
use bulkhead_proto::wire::{TakeBackRequest, TakeBackResponse};
use bulkhead_proto::{Code, Exit, MemberId};
use bulkhead_raft::Members;
use futures::future::join_all;
use tokio::time::{Instant, sleep, timeout};
use tonic::Status;

use super::ask::{self, ALONE, Whom};
use super::error::ProgramError;
use super::machine::{Machine, unusable};
use crate::peers;
use crate::refusal::{self, chain};

/// Without an answer of a majority for this long nobody can decide, and somebody has to hear of it. One that answers may be electing a
/// leader, or still count this manager as one that is there: then it is asked for longer.
const PATIENCE: Duration = Duration::from_secs(15);
/// However many answer: another program with this manager's key may be the one that is there.
const AT_MOST: Duration = Duration::from_secs(120);
/// After nobody could help.
const PAUSE: Duration = Duration::from_millis(500);
/// One call.
const CALL: Duration = Duration::from_secs(12);

/// The key file of the new member, saved. What is left of the store is put aside.
///
/// # Errors
/// [`ProgramError::Lost`] where nobody took it back; then nothing was changed, and it can be tried again.
pub(super) async fn take_back(
    machine: &Machine,
    mut keys: KeyFile,
    lost: String,
) -> Result<KeyFile, ProgramError> {
    tracing::error!(
        lost,
        "this manager's store is lost: it asks the others to take it back as a new member"
    );
    let mut part = machine.next_part(keys.manager.as_ref().ok_or_else(|| machine.not_a_manager())?)?;
    part.member = new_member(machine, &mut keys, &part, lost).await?;
    let aside = machine.put_aside(part.epoch);
    let aside = aside.map_err(|error| unusable(&machine.store_folder(part.epoch), error))?;
    let node = keys.subject().node;
    let member = part.member.0;
    keys.manager = Some(part);
    keys.save(&machine.keys())?;
    tracing::warn!(target: "audit", %node, raft.member = member, aside = %aside.display(), "this manager is a new member, with an empty store");
    Ok(keys)
}

/// Asks the others until their leader counts the store of `part` as a new member.
async fn new_member(
    machine: &Machine,
    keys: &mut KeyFile,
    part: &ManagerPart,
    lost: String,
) -> Result<MemberId, ProgramError> {
    let request = TakeBackRequest {
        store: part.store.to_vec(),
        request_id: random::<16>(&*machine.entropy)?.to_vec(),
    };
    let own = keys.subject().node;
    let begun = Instant::now();
    let (mut hoped, mut not_before, mut told) = (begun, begun, String::new());
    loop {
        // First who the managers are: while this one was off, one that it knew may have been removed.
        let known = Known::of(keys.managers.clone());
        let heard = introduction::ask(&keys.credentials, &keys.managers, &known, Quorum::WithOwn).await;
        let (managers, mut said) = match judge(own, &keys.managers, &heard, Quorum::WithOwn) {
            Ok(managers) => (managers, Vec::new()),
            Err(doubt) => (Vec::new(), vec![doubt.to_string()]),
        };
        let others = ask::others(&Members::default(), own, &managers, &Known::of(managers.clone()));
        // All are asked at once: one that is silent holds nobody up.
        let identity = Identity::new(keys.credentials.clone())?;
        let answers = join_all(others.iter().map(|other| ask_one(&identity, other, &request))).await;
        let mut codes = Vec::new();
        match answers.iter().flatten().next() {
            Some(taken) if taken.epoch == part.epoch => return Ok(MemberId(taken.member_id)),
            Some(taken) => said.push(format!("the cluster is in epoch {} by now", taken.epoch)),
            None => {
                for ((address, _), refusal) in others.iter().zip(answers.into_iter().filter_map(Result::err))
                {
                    said.push(format!("{address}: {}", refusal.message()));
                    codes.extend(refusal::code(&refusal));
                }
            }
        }
        let undecided = codes.iter().filter(|code| code.exit() != Exit::Denied);
        if can_decide(undecided.count(), others.len()) {
            hoped = Instant::now();
        }
        let mut why = said.join("; ");
        if hoped.elapsed() > PATIENCE || begun.elapsed() > AT_MOST || keys.managers.len() < 2 {
            if why.is_empty() {
                why = "this manager knows no other manager".to_owned();
            }
            return Err(ProgramError::Lost { lost, why });
        }
        if why != told {
            tracing::warn!(why, "not taken back yet");
            told = why;
        }
        // One that was told that the root of its certificate was rotated away asks by its key at once.
        if (codes.contains(&Code::NotReady) || begun.elapsed() > ALONE) && Instant::now() >= not_before {
            let back = ask::by_key(&keys.credentials, &others, &*machine.entropy).await;
            not_before = ask::next_try(&back);
            if let Ok(new) = back {
                keys.credentials = new.into();
                keys.save(&machine.keys())?;
            }
        }
        sleep(PAUSE).await;
    }
}

/// Whether so many of the others are a majority of all managers, of which this one is one more.
fn can_decide(answering: usize, others: usize) -> bool {
    answering > others.div_ceil(2)
}

async fn ask_one(
    identity: &Identity,
    (address, expect): &Whom,
    request: &TakeBackRequest,
) -> Result<TakeBackResponse, Status> {
    let channel = tls::channel(identity, address, expect.clone());
    let mut client = peers::client(channel.map_err(|error| Status::unavailable(chain(&error)))?);
    let answer = timeout(CALL, client.take_back(request.clone())).await;
    Ok(answer
        .map_err(|_| Status::unavailable("no answer"))??
        .into_inner())
}

#[cfg(test)]
mod tests {
    use super::can_decide;

    #[test]
    fn the_others_decide_with_a_majority_of_all() {
        for (others, needed) in [(2, 2), (3, 3), (4, 3), (5, 4), (6, 4)] {
            assert!(can_decide(needed, others), "{needed} of {others}");
            assert!(!can_decide(needed - 1, others), "{} of {others}", needed - 1);
        }
        assert!(
            !can_decide(1, 1) && !can_decide(0, 0),
            "nobody decides without a half of two"
        );
    }
}
