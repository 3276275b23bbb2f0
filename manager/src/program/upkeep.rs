//! The loops with which a member looks after its own certificate, roots and keys.
//!
//! It renews its certificate long before that expires. It trusts the roots that the cluster trusts, gets a certificate of the root
//! that signs, and seals its key file with the unlock key in use. It takes a new data key when the cluster asks for that. It reports
//! all this in its node record, and comes back by its key when the other managers refuse its certificate.

use std::sync::Arc;
use std::time::Duration;

use bulkhead_identity::UnlockKey;
use bulkhead_identity::follow::{Due, Renewal, due};
use bulkhead_identity::store::ManagerPart;
use bulkhead_proto::wire::Cluster;
use bulkhead_raft::state::Stored;
use tokio::time::{Instant, timeout};

use super::ask::{self, ALONE, RENEWAL, first_of};
use super::error::ProgramError;
use super::member::Member;
use crate::ca::{self, trust};
use crate::lock;
use crate::looks::Looks;
use crate::refusal::chain;

/// The clock may jump: the certificate's end is looked at this often. A failed renewal is tried again then.
const CERTIFICATE_LOOK: Duration = Duration::from_secs(10);
/// Roots and lock are looked at with each change of the cluster object, and this often for what failed before.
const TRUST_LOOK: Duration = Duration::from_secs(2);
/// How often it looks whether a new data key is asked for, and tries again.
const RESEAL_LOOK: Duration = Duration::from_secs(1);
/// One try to seal the store anew. Without a quorum nothing old can be let go of; the next try finds it then.
const RESEAL_TRY: Duration = Duration::from_secs(60);
/// What the others said of their stores is written down this often.
const REMEMBERED: Duration = Duration::from_secs(1);

/// Writes down what the others said of their stores, and once more at the end.
pub(super) async fn remember_stores(member: Arc<Member>) {
    let mut looks = Looks::each(REMEMBERED, &member.stop);
    let mut goes_on = true;
    while goes_on {
        goes_on = looks.next().await;
        let witness = member.witness.clone();
        if let Err(error) = member.machine.blocking.run(move || witness.keep()).await {
            tracing::warn!(%error, "the other managers' store marks could not be saved");
        }
    }
}

/// Renews this manager's certificate whenever that is due.
pub(super) async fn renew_in_time(member: Arc<Member>) {
    let mut looks = Looks::each(CERTIFICATE_LOOK, &member.stop);
    while looks.next().await {
        if member.keep.is_due(member.now_ms()) {
            renew(&member).await;
        }
    }
}

/// Takes up a new certificate from whichever manager answers; whether there is one.
async fn renew(member: &Member) -> bool {
    let keep = &member.keep;
    let _turn = keep.turn.lock().await;
    let renewed = async {
        let renewal = Renewal::new(&*member.entropy)?;
        let new = first_of(member.signers(), RENEWAL, |manager| renewal.ask(manager)).await?;
        let current = keep.identity.current();
        // By the former root it goes on meeting managers that are not back yet.
        let bundle = new.bundle.clone().with_former(current.bundle.former())?;
        anyhow::Ok(keep.renew(new.with_bundle(bundle).succeeding(&current)?)?)
    };
    let renewed = renewed.await;
    match &renewed {
        Ok(()) => tracing::info!(target: "audit", node = %member.node, "certificate renewed"),
        Err(error) => tracing::warn!(error = chain(&**error), "the certificate was not renewed"),
    }
    renewed.is_ok()
}

/// Follows the cluster's roots and its lock.
pub(super) async fn follow_trust(member: Arc<Member>) {
    let mut looks = Looks::each(TRUST_LOOK, &member.stop);
    let mut applied = member.replica.applied();
    let (mut seen, mut not_before) = (None, Instant::now());
    loop {
        // Behind: this manager's certificate opens nothing any more. Raft's methods it still opens: such a manager may lead.
        let (mut behind, is_due) = tokio::select! {
            biased;
            () = member.fresh.root_dropped() => (true, false),
            look = looks.next_or(&mut applied) => match look {
                Some(look) => (false, look.is_due),
                None => return,
            },
        };
        let state = member.replica.state();
        let version = state.cluster().map(Stored::version);
        // What a replica that is catching up shows is the past: roots that were dropped since are not to be trusted.
        if member.fresh.is_fresh() && (is_due || version != seen) {
            seen = version;
            member.turned_away.send_replace(None);
            if let Err(error) = member.keep.remember(&ca::manager_addresses(&state)) {
                tracing::warn!(error = chain(&error), "the managers' addresses could not be kept");
            }
            if let Some(cluster) = state.cluster() {
                match follow(&member, cluster).await {
                    Ok(left) => behind = left,
                    Err(error) => tracing::warn!(
                        error = chain(&*error),
                        "roots, certificate or lock could not be changed"
                    ),
                }
            }
        }
        let ended = member.now_ms() > member.keep.identity.current().certificate.not_after_ms();
        let alone = is_due && (ended || member.fresh.stale_for() > ALONE);
        if (alone || behind) && Instant::now() >= not_before {
            let back = ask::come_back(&member.keep, &member.others(), &*member.entropy).await;
            not_before = ask::next_try(&back);
            if let Err(not) = back {
                member.turned_away.send_replace(Some(not.why));
            }
        }
    }
}

/// Does once what the cluster object asks for. Says whether this manager was left behind: it needs a certificate of the root that
/// signs, and every manager refuses the one it has.
async fn follow(member: &Member, cluster: &Cluster) -> anyhow::Result<bool> {
    let due = || trust::told(cluster, |told| due(&member.keep.identity.current(), told));
    if due()? == Some(Due::Trust) {
        member.keep.trust(trust::bundle(cluster)?)?;
        tracing::info!(target: "audit", "this manager trusts other roots now");
    }
    let before = locked_with(member);
    let wanted = lock::generation(cluster);
    if before != wanted {
        let lock = lock::wanted(cluster, &member.key_ring)?;
        member.keep.update(|file| file.lock = lock)?;
        tracing::info!(target: "audit", unlock_key = wanted, "this manager's key file is sealed anew");
        if before == 0 {
            // Said at once: whoever turned autolock on waits for it.
            report(member, cluster).await;
            // The key in use stood in the clear. The first renewal takes another, the second makes the cluster forget it.
            let _later = renew(member).await && renew(member).await;
        }
    }
    let behind = due()? == Some(Due::Renew) && !renew(member).await;
    report(member, cluster).await;
    Ok(behind)
}

/// The unlock key that this manager's key file is sealed with; 0: none.
fn locked_with(member: &Member) -> u32 {
    member.keep.file().lock.as_ref().map_or(0, UnlockKey::generation)
}

/// Keeps what this manager trusts, uses, opens and is locked with in its record.
async fn report(member: &Member, cluster: &Cluster) {
    let said = member.say(|node| {
        *node = trust::said(cluster, node, &member.keep.identity.current(), member.now_ms());
        node.locked_with = locked_with(member);
        // One that has no envelope yet says so by what it said before.
        node.opened_epoch = member.key_ring.newest(cluster).unwrap_or(node.opened_epoch);
    });
    said.await;
}

/// Renews what protects this manager's disk whenever the cluster asks for it: a new data key, and nothing left that the one before
/// opens, nor any older entry.
pub(super) async fn reseal_when_asked(member: Arc<Member>) {
    let mut looks = Looks::each(RESEAL_LOOK, &member.stop);
    while looks.next().await {
        let Some(asked) = reseal_asked(&member) else {
            continue;
        };
        // A key that was taken before may have lain under an older unlock key: it is finished, and another one is taken.
        let resumed = has_former_data_key(&member);
        // Dropping it leaves the former key in its place, and the whole is done again.
        let done = timeout(RESEAL_TRY, reseal(&member));
        match member.stop.run_until_cancelled(done).await {
            None => return,
            Some(Ok(Ok(()))) if resumed => {}
            Some(Ok(Ok(()))) => {
                tracing::info!(target: "audit", asked, "the store is sealed anew; nothing older is left");
                member.say(|node| node.resealed = asked).await;
            }
            Some(Ok(Err(error))) => tracing::warn!(error = chain(&*error), "the store was not sealed anew"),
            Some(Err(_)) => tracing::info!("the store is not sealed anew yet"),
        }
    }
}

/// What the cluster asks for, where this manager has not done it yet.
fn reseal_asked(member: &Member) -> Option<u32> {
    // What a replica that is catching up shows may lie before what is asked for.
    let state = member.fresh.is_fresh().then(|| member.replica.state())?;
    let cluster = state.cluster()?;
    let done = state.node(member.node)?.resealed;
    // First the lock: a new data key is never written under the unlock key of before, or in the clear.
    let is_locked = locked_with(member) == lock::generation(cluster);
    (is_locked && (done < cluster.reseal || has_former_data_key(member))).then_some(cluster.reseal)
}

/// Takes a new data key: first on disk, beside the one before, then for all that is written. One that was taken before and is not
/// done yet stays. The one before is forgotten once nothing on disk needs it.
async fn reseal(member: &Member) -> anyhow::Result<()> {
    if !has_former_data_key(member) {
        let key = member.machine.new_key()?;
        update_part(member, |part| {
            part.former_data_key = Some(std::mem::replace(&mut part.data_key, key.clone()));
        })?;
        let renewed = member.data_keys.renew(&key);
        debug_assert!(renewed, "the store's keys are those of the key file");
    }
    member.replica.reseal().await?;
    member.data_keys.forget_former();
    Ok(update_part(member, |part| part.former_data_key = None)?)
}

fn has_former_data_key(member: &Member) -> bool {
    let file = member.keep.file();
    file.manager
        .as_ref()
        .is_some_and(|it| it.former_data_key.is_some())
}

fn update_part(member: &Member, change: impl FnMut(&mut ManagerPart)) -> Result<(), ProgramError> {
    member
        .keep
        .update(|file| file.manager.iter_mut().for_each(change))
}
