//! Keeps this node a member: stores the managers' addresses and the cluster's roots, and renews the certificate long before it expires. If the
//! certificate expired, or its root was rotated away while the node was off, the node enrols again with its key.

use crate::chain;
use crate::keep::Keep;
use crate::member::Member;
use crate::session::Connected;
use bulkhead_identity::acquaintance::{Acquaintance, Believed};
use bulkhead_identity::comeback::{ComebackError, come_back};
use bulkhead_identity::follow::{self, Due, Renewal, Told};
use bulkhead_identity::seam::random;
use bulkhead_identity::{Identity, renewal};
use bulkhead_proto::wire::Managers;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

/// A node without a session for this long asks the managers whether its certificate is the reason.
const ALONE: Duration = Duration::from_secs(5);
/// And asks again at most this often, once one has decided; where none could, as soon as it was alone for so long again.
const AGAIN: Duration = Duration::from_secs(15);
/// The clock is asked again at least this often: it may have been set.
const LOOK: Duration = Duration::from_secs(600);
/// One attempt to renew.
const ATTEMPT: Duration = Duration::from_secs(15);
/// Between attempts: a rotation of the root waits for this node.
const RETRY: Duration = Duration::from_secs(2);

/// What this node has to do next about what managers told it.
pub(crate) fn due(identity: &Identity, told: &Managers) -> Option<Due> {
    let told = Told {
        roots: &told.roots,
        former: None,
        issuer: &told.issuer,
    };
    follow::due(&identity.current(), &told)
}

/// Does all of it, for as long as the program runs.
pub(crate) async fn run(member: Arc<Member>) {
    let following = follow(&member.keep, member.told.subscribe());
    tokio::join!(following, renew(&member), come_back_when_alone(&member));
}

/// Keeps what managers tell.
async fn follow(keep: &Keep, mut told: watch::Receiver<Managers>) {
    loop {
        let now = told.borrow_and_update().clone();
        if let Err(error) = keep.follow(&now) {
            tracing::error!(error = %chain(&*error), "could not store the managers' addresses and roots");
            sleep(RETRY).await;
        } else if told.changed().await.is_err() {
            return;
        }
    }
}

/// Renews the certificate whenever that is due.
async fn renew(member: &Member) {
    loop {
        until_due(member).await;
        let mut renewal = None;
        while let Err(error) = attempt(&mut renewal, member).await {
            tracing::warn!(error = %chain(&*error), "the certificate could not be renewed; will be tried again");
            sleep(RETRY).await;
        }
        tracing::info!(target: "audit", "this node has a new certificate");
    }
}

/// Waits until the certificate has had most of its life, or another root signs than the one that issued it.
async fn until_due(member: &Member) {
    // Spreads renewals; without randomness they merely come at the same time.
    let jitter = random(&*member.node.entropy).map_or(0, u64::from_le_bytes);
    let identity = &member.keep.identity;
    let mut told = member.told.subscribe();
    let mut changed = identity.changed();
    loop {
        let current = identity.current();
        let certificate = &current.certificate;
        let at = renewal::due_at(certificate.not_before_ms(), certificate.not_after_ms(), jitter);
        let left = u64::try_from(at.saturating_sub(member.node.clock.now_ms())).unwrap_or(0);
        // Roots that this node does not trust yet are waited for.
        if left == 0 || due(identity, &told.borrow_and_update()) == Some(Due::Renew) {
            return;
        }
        tokio::select! {
            Ok(()) = told.changed() => {}
            Ok(()) = changed.changed() => {}
            () = sleep(Duration::from_millis(left).min(LOOK)) => {}
        }
    }
}

/// All attempts have the key in common.
async fn attempt(renewal: &mut Option<Renewal>, member: &Member) -> anyhow::Result<()> {
    let renewal = match renewal {
        Some(begun) => begun,
        None => renewal.insert(Renewal::new(&*member.node.entropy)?),
    };
    let asked = async {
        let session = Connected::wait(member.connected.subscribe()).await;
        // Not while there is no session: then it is coming back by its key that helps.
        let turn = member.keep.turn.lock().await;
        (turn, renewal.ask(session.channel).await)
    };
    let (_turn, credentials) = timeout(ATTEMPT, asked).await.map_err(|_| ComebackError::Late)?;
    member.keep.renew(credentials?)
}

/// Comes back by the key after a while without a session.
async fn come_back_when_alone(member: &Member) {
    let mut connected = member.connected.subscribe();
    let acquaintance = Acquaintance::default();
    loop {
        let mut served = false;
        let is_over = |session: &Option<Connected>| {
            served |= session.is_some();
            if served {
                acquaintance.in_touch();
            }
            session.is_none()
        };
        let _ = connected.wait_for(is_over).await; // the member has the other end
        let is_alone = timeout(ALONE, Connected::wait(connected.clone())).await.is_err();
        if is_alone && by_key(member, &acquaintance).await {
            sleep(AGAIN).await;
        }
    }
}

/// Asks every manager to take this node back. Whether one decided: it is back, or one of them said no.
async fn by_key(member: &Member, acquaintance: &Acquaintance) -> bool {
    let keep = &member.keep;
    let entropy = &*member.node.entropy;
    let mut is_decided = false;
    let _turn = keep.turn.lock().await;
    let current = keep.identity.current();
    let believed = acquaintance.believed(&current, &keep.managers()).await;
    let Believed { managers, expect } = believed.unwrap_or_else(|_| Believed::nobody()); // the session says why
    for manager in managers {
        match come_back(&current, &manager.address, expect.clone(), entropy).await {
            Ok(credentials) => match keep.renew(credentials) {
                Ok(()) => {
                    tracing::info!(target: "audit", "this node came back by its committed key");
                    return true;
                }
                Err(error) => tracing::error!(error = %chain(&*error), "new credentials could not be kept"),
            },
            Err(error) => {
                is_decided |= !error.is_undecided();
                tracing::info!(manager = manager.address, error = %chain(&error), "this manager did not take the node back");
            }
        }
    }
    is_decided
}

#[cfg(test)]
mod tests {
    use bulkhead_identity::seam::{Clock as _, SystemClock};
    use bulkhead_identity::store::KeyFile;
    use bulkhead_identity::{Authority, Bundle, Certificate, Credentials, Key, Subject, csr};
    use bulkhead_proto::{ClusterId, NodeId, Role};

    use super::*;

    const CLUSTER: ClusterId = ClusterId::from_bytes([7; 16]);

    fn authority() -> Authority {
        Authority::generate(CLUSTER, now_ms() - 60_000).expect("a root")
    }

    fn now_ms() -> i64 {
        i64::try_from(SystemClock::start().wall_millis()).expect("a date")
    }

    fn credentials(authority: &Authority) -> Credentials {
        let key = Key::generate().expect("a key");
        let public = csr::public_key(&key.csr().expect("a request")).expect("our own");
        let subject = Subject {
            cluster: CLUSTER,
            node: NodeId::from_bytes([1; 16]),
            role: Role::Worker,
        };
        let der = authority
            .issue(&subject, &public, now_ms() - 60_000, now_ms() + 3_600_000)
            .expect("a certificate");
        Credentials {
            key,
            certificate: Certificate::from_der(&der).expect("our own"),
            chain: Vec::new(),
            bundle: Bundle::from_ders(vec![authority.root_der().to_vec()]).expect("our own"),
        }
    }

    /// A full disk, or a folder that cannot be written for a while: the rotation must not wait for its deadline then.
    #[tokio::test]
    async fn roots_that_could_not_be_kept_are_tried_again() {
        let folder = tempfile::tempdir().expect("a folder");
        let (there, gone) = (folder.path().join("there"), folder.path().join("gone"));
        std::fs::create_dir(&there).expect("a folder");
        let (old, new) = (authority(), authority());
        let path = there.join("node.key");
        let file = KeyFile {
            credentials: credentials(&old).into(),
            name: "worker".into(),
            managers: Vec::new(),
            manager: None,
            lock: None,
            standby: None,
        };
        file.save(&path).expect("written");
        let keep = Keep::open(&path).expect("ours").expect("there");
        let (tell, told) = watch::channel(Managers::default());
        let roots = vec![old.root_der().to_vec(), new.root_der().to_vec()];
        let mut changed = keep.identity.changed();

        std::fs::rename(&there, &gone).expect("its own");
        tell.send_replace(Managers {
            roots: roots.clone(),
            ..Default::default()
        });
        let followed = follow(&keep, told);
        tokio::pin!(followed);
        tokio::select! {
            biased;
            () = &mut followed => panic!("it ended"),
            () = tokio::task::yield_now() => {} // it has tried
        }
        assert_eq!(keep.identity.current().bundle.roots().len(), 1);
        std::fs::rename(&gone, &there).expect("its own");
        tokio::select! {
            biased;
            () = &mut followed => panic!("it ended"),
            changed = timeout(10 * RETRY, changed.changed()) => changed.expect("tried again").expect("it lives"),
        }
        assert_eq!(keep.identity.current().bundle.ders(), roots);
    }
}
