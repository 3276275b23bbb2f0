//! Decides whether a join token may replace the membership of a node that has lost its managers.
//!
//! A restored cluster and a removed manager look alike to such a node: both have an old state and the key of an old root
//! CA. A join token tells them apart, because it comes from the host's administrator and names one root CA by its digest.
//! A restored cluster creates a new root CA, whereas an old token names one that the node has trusted before. See
//! `docs/decisions/0080-a-new-token-proves-a-restore.md`.
//!
//! Release 0.1 has kept no record of its root CAs. The token must therefore be for a named worker, which that release cannot
//! have created or used.
//!
//! A node that its managers deny, or that cannot use its key, can also use any other token of its cluster. A majority
//! of the managers that it knows must then confirm the new membership ([`confirm`]), which a removed manager cannot make them do.

use std::time::Duration;

use bulkhead_platform::net::dial::{self, DialError};
use bulkhead_proto::KeyId;
use bulkhead_proto::wire::{ManagerAddress, RootHistory};

use super::join::MAX_JOIN_ADDRESSES;
use super::join_token::JoinToken;
use super::reenroll::fetch_root_history;
use crate::peers::manager_discovery::{
    DiscoveryError, ManagerDiscoveryQuorum, ManagerDiscoveryResponses, query_managers, select_trusted,
};
use crate::x509::bundle::RootCertificate;
use crate::x509::root_history::verify_roots;
use crate::{Credentials, PinnedKeys, TrustBundle, tls};

/// Number of times that [`confirm`] asks again, because a follower may not have applied the join yet.
const CONFIRM_RETRIES: usize = 10;
const CONFIRM_RETRY_DELAY: Duration = Duration::from_millis(500);

/// The reason why a join token cannot replace a node's membership.
#[derive(Debug, thiserror::Error)]
pub enum RejoinError {
    /// Neither the request nor the token has a manager's address.
    #[error("no manager address was given")]
    NoAddress,
    /// No manager has presented the token's root CA.
    #[error(transparent)]
    Dial(#[from] DialError),
    /// The token belongs to another cluster.
    #[error("the join token is for another cluster")]
    OtherCluster,
    /// A removed manager may have the key of the token's root CA.
    #[error(
        "the join token names a root CA that this node has trusted before, so it may lead to a removed manager"
    )]
    OldRoot,
    /// The token may be from release 0.1, and name a root CA that the node has trusted without a record.
    #[error(
        "the join token was not created with --for-node at feature version 2 or later, so it may lead to a removed manager"
    )]
    NotForNamedWorker,
}

/// Checks that `token` is for a named worker, and names a root CA of the node's cluster that the node has never trusted. `bundle`
/// and `chain` are from its key file, and `former_roots` has its earlier root CAs. Fetches the token's root CA from one
/// of `addresses`, and sends no part of the token.
///
/// # Errors
/// See [`RejoinError`].
pub async fn check_token(
    bundle: &TrustBundle,
    chain: &[Vec<u8>],
    former_roots: &[RootCertificate],
    token: &JoinToken,
    addresses: &[String],
) -> Result<(), RejoinError> {
    let mut last = RejoinError::NoAddress;
    for address in addresses.iter().take(MAX_JOIN_ADDRESSES) {
        match Box::pin(fetch_root(token, address)).await {
            Ok(named) => {
                check_root(bundle, chain, former_roots, &named)?;
                let is_for_named_worker = token.hints().is_some_and(|hints| hints.is_for_named_worker);
                return is_for_named_worker
                    .then_some(())
                    .ok_or(RejoinError::NotForNamedWorker);
            }
            Err(error) => last = error.into(),
        }
    }
    Err(last)
}

/// Returns whether a server at one of `addresses` proves that the root CA of `token` is, or descends from, one that the node has
/// trusted. Anybody can create a root CA with the cluster's id, but this proof needs a key of the cluster. Sends no part of the token.
pub async fn is_successor(
    bundle: &TrustBundle,
    former_roots: &[RootCertificate],
    token: &JoinToken,
    addresses: &[String],
) -> bool {
    for address in addresses.iter().take(MAX_JOIN_ADDRESSES) {
        if let Ok(history) = Box::pin(fetch_root_history(address)).await
            && find_successors(bundle, former_roots, &history)
                .iter()
                .any(|root| token.matches_root(root))
        {
            return true;
        }
    }
    false
}

/// Returns whether a majority of the managers in `known` denies the node's `current` key.
pub async fn is_denied(current: &Credentials, known: &[ManagerAddress]) -> bool {
    query_known(current, known).await.denials > known.len() / 2
}

/// Checks that a majority of the managers in `known` lists the node's `new` key, and returns their list of managers. That list
/// must replace the one from the join, which a removed manager may have relayed.
///
/// # Errors
/// See [`DiscoveryError`].
pub async fn confirm(
    new: &Credentials,
    known: &[ManagerAddress],
) -> Result<Vec<ManagerAddress>, DiscoveryError> {
    let own = new.certificate.subject().node;
    let mut retries = 0;
    loop {
        let responses = query_known(new, known).await;
        match select_trusted(own, known, &responses, ManagerDiscoveryQuorum::Majority) {
            Err(_) if retries < CONFIRM_RETRIES => retries += 1,
            decided => return decided,
        }
        tokio::time::sleep(CONFIRM_RETRY_DELAY).await;
    }
}

async fn query_known(credentials: &Credentials, known: &[ManagerAddress]) -> ManagerDiscoveryResponses {
    let pinned = PinnedKeys::from_list(known.to_vec());
    Box::pin(query_managers(
        credentials,
        known,
        &pinned,
        ManagerDiscoveryQuorum::Majority,
    ))
    .await
}

async fn fetch_root(token: &JoinToken, address: &str) -> Result<TrustBundle, DialError> {
    let stream = dial::connect_tcp(address).await?;
    let (named, _) = tls::fetch_roots(address, stream, |root| token.matches_root(root)).await?;
    Ok(named)
}

/// Returns the root CAs in `history` that descend from `bundle` or from `former_roots`.
fn find_successors(
    bundle: &TrustBundle,
    former_roots: &[RootCertificate],
    history: &RootHistory,
) -> Vec<Vec<u8>> {
    former_roots
        .iter()
        .filter_map(|root| TrustBundle::from_ders(vec![root.der().to_vec()]).ok())
        .chain([bundle.clone()])
        .filter_map(|trusted| verify_roots(&trusted, history))
        .flat_map(|verified| verified.ders())
        .collect()
}

fn check_root(
    bundle: &TrustBundle,
    chain: &[Vec<u8>],
    former_roots: &[RootCertificate],
    named: &TrustBundle,
) -> Result<(), RejoinError> {
    let is_named = |key: KeyId| named.roots().iter().any(|root| root.key_id() == key);
    let mut trusted = bundle.roots().iter().chain(former_roots);
    // The cross-certificates also name root CAs from before the node has joined, or has started to keep a record.
    let is_old = trusted.any(|root| is_named(root.key_id())) || chain.iter().any(|cross| named.issued(cross));
    if named.cluster() != bundle.cluster() {
        Err(RejoinError::OtherCluster)
    } else if is_old {
        Err(RejoinError::OldRoot)
    } else {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::{ClusterId, Role};

    use super::*;
    use crate::CertificateAuthority;
    use crate::testing::{CLUSTER, HOUR_MS, credentials, now_ms};

    #[test]
    fn only_a_root_that_the_node_has_never_trusted_can_replace_a_membership_whatever_its_date() {
        let now = now_ms();
        let created = |cluster, at_ms| CertificateAuthority::generate(cluster, at_ms).expect("a root");
        let bundle = |authority: &CertificateAuthority| {
            TrustBundle::from_ders(vec![authority.root_der().to_vec()]).expect("a root")
        };
        let [own, predecessor, former] = [now, now, now + HOUR_MS].map(|at_ms| created(CLUSTER, at_ms));
        let cross = predecessor.cross_sign(&bundle(&own).roots()[0], now);
        let current = Credentials {
            chain: vec![cross.expect("signed")],
            ..credentials(&own, Role::Worker, 1)
        };
        let former_roots = bundle(&former).roots().to_vec();
        let check = |authority: &CertificateAuthority| {
            check_root(&current.bundle, &current.chain, &former_roots, &bundle(authority))
        };
        for at_ms in [now - HOUR_MS, now + HOUR_MS] {
            assert!(check(&created(CLUSTER, at_ms)).is_ok(), "a restored cluster");
        }
        for old in [&own, &predecessor, &former] {
            assert!(matches!(check(old), Err(RejoinError::OldRoot)));
        }
        let foreign = created(ClusterId::from_bytes([8; 16]), now);
        assert!(matches!(check(&foreign), Err(RejoinError::OtherCluster)));
    }

    #[test]
    fn root_with_the_id_of_the_cluster_is_a_successor_only_if_a_trusted_root_has_signed_it() {
        let bundle = crate::testing::bundle;
        let [own, former, attacker, new] =
            [(); 4].map(|()| CertificateAuthority::generate(CLUSTER, now_ms()).expect("a root"));
        let former_roots = bundle(&former).roots().to_vec();
        for (case, signer, expected) in [
            ("replaced managers", &own, 1),
            ("a restore from before a rotation", &former, 1),
            ("another history", &attacker, 0),
        ] {
            let cross = signer.cross_sign(&bundle(&new).roots()[0], now_ms());
            let history = RootHistory {
                roots: bundle(&new).ders(),
                cross_certificates: vec![cross.expect("signed")],
            };
            let found = find_successors(&bundle(&own), &former_roots, &history);
            assert_eq!(found.len(), expected, "{case}");
        }
    }

    #[test]
    fn restored_cluster_is_a_successor_after_it_has_forgotten_the_root_of_its_backup() {
        let bundle = crate::testing::bundle;
        let generate = || CertificateAuthority::generate(CLUSTER, now_ms()).expect("a root");
        let mut current = generate();
        let (former, mut history) = (bundle(&current), RootHistory::default());
        for _ in 0..=bulkhead_proto::limits::MAX_PREVIOUS_ROOTS {
            let next = generate();
            let cross = current.cross_sign(&bundle(&next).roots()[0], now_ms());
            history.cross_certificates.push(cross.expect("signed"));
            current = next;
        }
        history.roots = bundle(&current).ders();
        assert_eq!(
            find_successors(&bundle(&generate()), former.roots(), &history),
            history.roots
        );
    }
}
