//! Calls from this node to the managers: whom to call, how to try one after another, and how to get a new certificate by key alone
//! when they refuse the present one.

use std::future::Future;
use std::time::Duration;

use bulkhead_identity::acquaintance::Believed;
use bulkhead_identity::comeback::{self, ComebackError};
use bulkhead_identity::seam::Entropy;
use bulkhead_identity::tls::{self, Expect};
use bulkhead_identity::{Credentials, Identity, Known};
use bulkhead_proto::NodeId;
use bulkhead_proto::wire::ManagerAddress;
use bulkhead_raft::Members;
use tokio::time::{Instant, timeout};
use tonic::transport::Channel;

use super::keep::Keep;
use crate::refusal::chain;

/// How long one manager may take to renew a certificate.
pub(super) const RENEWAL: Duration = Duration::from_secs(15);
/// A node that no manager takes for this long asks them whether its certificate is the reason.
pub(super) const ALONE: Duration = Duration::from_secs(5);
/// It asks again after this time where none of them could decide,
const UNDECIDED: Duration = Duration::from_secs(2);
/// or after this where one refused it: only an operator changes that.
const REFUSED: Duration = Duration::from_secs(15);

/// Where a manager is, and what it must prove.
pub(super) type Whom = (String, Expect);

/// The other managers, as Raft knows them. A new member whose store is still empty knows none, and nobody fills it while they refuse its
/// certificate: it knows those that are `kept` beside its key.
pub(super) fn others(members: &Members, own: NodeId, kept: &[ManagerAddress], known: &Known) -> Vec<Whom> {
    let mut all: Vec<(NodeId, &String)> = members.nodes.values().map(|it| (it.node, &it.address)).collect();
    if all.is_empty() {
        let node = |manager: &ManagerAddress| NodeId::try_from(manager.node_id.as_slice()).ok();
        all.extend(kept.iter().filter_map(|it| Some((node(it)?, &it.address))));
    }
    all.retain(|(node, _)| *node != own);
    let whom = |(node, address): (NodeId, &String)| (address.clone(), Expect::Manager(node, known.clone()));
    all.into_iter().map(whom).collect()
}

/// The managers that a standby believes.
pub(super) fn believed(Believed { managers, expect }: Believed) -> Vec<Whom> {
    let managers = managers.into_iter();
    managers.map(|it| (it.address, expect.clone())).collect()
}

/// Connections to these managers, as this node.
pub(super) fn channels(identity: &Identity, managers: Vec<Whom>) -> Vec<Channel> {
    let channel = |(address, expect): Whom| tls::channel(identity, &address, expect).ok();
    managers.into_iter().filter_map(channel).collect()
}

/// The answer of the first manager that gives one in time, or what the last one said.
pub(super) async fn first_of<T, E: Into<anyhow::Error>, F: Future<Output = Result<T, E>>>(
    managers: Vec<Channel>,
    patience: Duration,
    ask: impl Fn(Channel) -> F,
) -> anyhow::Result<T> {
    let mut last = anyhow::anyhow!("no manager answers");
    for manager in managers {
        match timeout(patience, ask(manager)).await {
            Ok(Ok(answer)) => return Ok(answer),
            Ok(Err(error)) => last = error.into(),
            Err(_) => {}
        }
    }
    Err(last)
}

/// Nobody gave credentials.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct NotBack {
    /// For how long nobody is to be asked again.
    wait: Duration,
    /// What was said, or stood in the way, at the last one that was asked.
    pub(super) why: String,
}

/// When the managers may be asked by key again, after this came of it.
pub(super) fn next_try<T>(back: &Result<T, NotBack>) -> Instant {
    Instant::now() + back.as_ref().map_or_else(|not| not.wait, |_| UNDECIDED)
}

/// Takes up the credentials that [`by_key`] gets.
pub(super) async fn come_back(keep: &Keep, managers: &[Whom], entropy: &dyn Entropy) -> Result<(), NotBack> {
    let _turn = keep.turn.lock().await;
    match keep.renew(by_key(&keep.identity.current(), managers, entropy).await?) {
        Ok(()) => tracing::info!(target: "audit", "this node came back by its committed key"),
        Err(error) => tracing::error!(error = chain(&error), "new credentials could not be kept"),
    }
    Ok(())
}

/// New credentials, from the first manager that gives some, for a node whose certificate ended or is of a root that was rotated
/// away: its committed key proves who it is.
pub(super) async fn by_key(
    current: &Credentials,
    managers: &[Whom],
    entropy: &dyn Entropy,
) -> Result<Credentials, NotBack> {
    let (mut wait, mut why) = (UNDECIDED, "it knows no other manager".to_owned());
    for (manager, expect) in managers {
        let error = match comeback::come_back(current, manager, expect.clone(), entropy).await {
            Ok(new) => return Ok(new),
            Err(error) => error,
        };
        let said = match &error {
            ComebackError::Refused(status) => status.message().to_owned(),
            error => chain(error),
        };
        tracing::debug!(manager, said, "this node was not taken back by its key");
        // That one refused says more than that another one was not reached.
        if !error.is_undecided() {
            wait = REFUSED;
        }
        if !error.is_undecided() || wait == UNDECIDED {
            why = format!("{manager}: {said}");
        }
    }
    Err(NotBack { wait, why })
}

#[cfg(test)]
mod tests {
    use bulkhead_identity::seam::SystemEntropy;
    use bulkhead_proto::Role;

    use super::*;
    use crate::testing::Manager;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn it_asks_again_soon_where_nobody_could_decide_and_late_where_one_refused() {
        let manager = Manager::start().await;
        let node = manager.admitted(Role::Worker, "worker-1").await;
        let gone = std::net::TcpListener::bind("127.0.0.1:0").and_then(|it| it.local_addr());
        let at = |address: String| (address, Expect::AnyManager);
        let (gone, here) = (at(gone.expect("a port").to_string()), at(manager.address.clone()));
        let ask = async |whom: &[Whom]| {
            let new = by_key(&node.current(), whom, &SystemEntropy).await;
            let new = new.map(|new| new.certificate.subject());
            new.map_err(|not| (not.wait, not.why.contains("does not list this node")))
        };
        assert_eq!(ask(std::slice::from_ref(&gone)).await, Err((UNDECIDED, false)));
        assert_eq!(ask(&[gone.clone(), here.clone()]).await, Ok(node.subject()));
        manager.remove(node.subject().node).await;
        assert_eq!(ask(&[gone, here]).await, Err((REFUSED, true)));
    }

    #[test]
    fn a_new_member_with_an_empty_store_knows_those_beside_its_key() {
        let node = |n: u8| NodeId::from_bytes([n; 16]);
        let address = |n: u8| format!("10.0.0.{n}:7443");
        let member = |n: u8| bulkhead_raft::Member {
            node: node(n),
            address: address(n),
        };
        let kept = [1, 9].map(|n| ManagerAddress {
            node_id: node(n).to_wire(),
            address: address(n),
            ..Default::default()
        });
        let known = |nodes: &[u8]| {
            let members = Members {
                nodes: nodes.iter().map(|n| (u64::from(*n), member(*n))).collect(),
                ..Members::default()
            };
            let others = others(&members, node(1), &kept, &Known::of(Vec::new()));
            others.into_iter().map(|(address, _)| address).collect::<Vec<_>>()
        };
        assert_eq!(known(&[1, 2, 3]), [address(2), address(3)]);
        assert!(known(&[1]).is_empty());
        assert_eq!(known(&[]), [address(9)]);
    }
}
