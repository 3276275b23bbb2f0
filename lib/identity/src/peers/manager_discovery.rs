//! Manager discovery for a node that was offline. It queries the managers that it knew and trusts no single
//! response.
//!
//! While the node was offline, a manager may have been removed, and an attacker may hold its key. So the node
//! trusts a manager, and each of its keys, only if enough of the *other* managers list it. What a manager
//! reports about itself does not count.

use std::collections::BTreeSet;
use std::time::Duration;

use bulkhead_proto::wire::{GetManagersRequest, GetManagersResponse, ManagerAddress, ManagerHistory};
use bulkhead_proto::{Code, NodeId, status_error};
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use tokio::time::timeout;

use crate::enrollment::reenroll::{
    CertificateRenewalError, RejoiningDaemon, SignaturePurpose, fetch_challenge, rejoin_hint,
};
use crate::{Credentials, PinnedKeys, tls};

/// Timeout of the query to one manager.
pub(super) const QUERY_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout of a manager's query to another manager. A manager accepts no Raft message until it has the responses, and each
/// attempt starts with a new handshake, so a timeout that a slow host misses prevents every election. The query to a host
/// that is down fails much earlier, by the timeouts of its connection.
const PEER_QUERY_TIMEOUT: Duration = Duration::from_secs(15);
/// Time for which manager discovery waits for slow managers once a quorum has responded. It waits because a late
/// response can contradict the earlier ones.
const STRAGGLER_TIMEOUT: Duration = Duration::from_millis(300);
/// Maximum number of managers that a node queries, or accepts from one response. It exceeds the number of
/// Raft voters in any cluster.
const MAX_MANAGERS: usize = 64;

/// The number of known managers that must respond when a node asks them for the current list of managers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ManagerDiscoveryQuorum {
    /// The querying node is a manager, and needs enough responses to form a majority together with itself.
    IncludingSelf,
    /// The querying node is not a manager, and needs responses from a majority of the known managers.
    Majority,
}

impl ManagerDiscoveryQuorum {
    fn query_timeout(self) -> Duration {
        match self {
            ManagerDiscoveryQuorum::IncludingSelf => PEER_QUERY_TIMEOUT,
            ManagerDiscoveryQuorum::Majority => QUERY_TIMEOUT,
        }
    }

    fn size(self, managers: usize) -> usize {
        match self {
            ManagerDiscoveryQuorum::IncludingSelf => managers / 2,
            ManagerDiscoveryQuorum::Majority => managers / 2 + 1,
        }
    }
}

/// The collected responses of the managers to a query for the current list of managers.
#[derive(Debug, Default)]
pub struct ManagerDiscoveryResponses {
    /// The responses of managers that know this node.
    pub lists: Vec<ManagerList>,
    /// Number of managers that responded but have no cluster state yet. Their responses do not affect which
    /// managers are trusted.
    pub uninitialized: usize,
    /// Number of managers that denied the request.
    pub denials: usize,
    /// Whether one of them has seen this node use a newer key.
    pub is_superseded: bool,
    /// The message of a manager that denied the request.
    pub denial: Option<String>,
    /// Whether a server responded whose root CA this node cannot verify.
    pub has_untrusted_root: bool,
}

/// One manager's response to a query for the current list of managers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ManagerList {
    /// The responding manager.
    pub responder: NodeId,
    /// The managers listed in the response.
    pub managers: Vec<ManagerAddress>,
    /// Whether the responding manager is in contact with a Raft quorum. If it is not, its list of managers
    /// may be out of date.
    pub fresh: bool,
}

/// The reason why a node could not determine which managers to trust.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DiscoveryError {
    /// The managers no longer know this node.
    #[error("the managers denied this node's request for the list of managers: {0}")]
    Denied(String),
    /// This machine is a clone: the managers have seen the node use a newer key.
    #[error("a newer key of this node is in use, so this machine is a copy of the node")]
    Superseded,
    /// Too few managers responded.
    #[error(
        "{answered} of the known managers responded, but {needed} are needed to confirm the list of \
         managers"
    )]
    TooFewResponses {
        /// The number of responses.
        answered: usize,
        /// The required number of responses.
        needed: usize,
    },
    /// Too few managers responded, and a server had a root CA that this node cannot verify.
    #[error(
        "this node cannot verify the managers' root CA: the root was rotated as compromised while the node was offline, \
         the cluster was restored from a backup from before a rotation, or the managers belong to another cluster"
    )]
    UntrustedRoot,
    /// The managers' lists of current managers contradict each other.
    #[error("the known managers disagree about the list of managers")]
    Disputed,
}

impl DiscoveryError {
    /// Returns what to do on the worker or standby `name`.
    pub fn hint(&self, daemon: RejoiningDaemon<'_>, name: &str) -> String {
        if matches!(self, Self::TooFewResponses { .. } | Self::Disputed) {
            format!(
                "start the managers that are down; if they were moved, replaced or restored, run on this host: \
                 sudo bulkhead node update {name} --manager ADDRESS"
            )
        } else {
            rejoin_hint(daemon, name)
        }
    }
}

/// Decides which managers the node `own` trusts, based on the lists of managers that it received from the
/// managers in `known`.
///
/// A new manager is trusted once a quorum of other managers lists it, and more list it than omit it. A known
/// manager stays trusted until the same holds for omitting it. The same rules apply to each key of a manager.
///
/// # Errors
/// Fails with [`DiscoveryError`].
pub fn select_trusted(
    own: NodeId,
    known: &[ManagerAddress],
    responses: &ManagerDiscoveryResponses,
    quorum: ManagerDiscoveryQuorum,
) -> Result<Vec<ManagerAddress>, DiscoveryError> {
    let answers = &responses.lists;
    let needed = quorum.size(known.len().saturating_sub(responses.uninitialized));
    let fresh: Vec<&ManagerList> = answers.iter().filter(|answer| answer.fresh).collect();
    // A stale manager may have missed a removal. Stale responses are used only if too few are fresh, as after
    // a power outage.
    let usable = if fresh.len() >= needed.max(1) {
        fresh
    } else {
        answers.iter().collect()
    };
    if usable.len() < needed {
        // A worker stops its tasks for this error, so one removed manager must not be able to cause it.
        if responses.is_superseded && responses.denials >= needed {
            return Err(DiscoveryError::Superseded);
        }
        let answered = usable.len();
        return Err(match &responses.denial {
            Some(reason) => DiscoveryError::Denied(reason.clone()),
            None if responses.has_untrusted_root => DiscoveryError::UntrustedRoot,
            None => DiscoveryError::TooFewResponses { answered, needed },
        });
    }
    let count = ManagerListVoteTally {
        known,
        responses: usable,
        needed,
    };
    // Member ids only increase. If a stale response names an earlier member that this manager does not list, this
    // manager has seen its removal.
    let newest_known = known.iter().map(|manager| manager.member_id).max();
    let named = count.responses.iter().flat_map(|answer| {
        let is_any_accepted = answer.fresh || quorum == ManagerDiscoveryQuorum::Majority;
        let managers = answer.managers.iter();
        managers.filter(move |manager| is_any_accepted || Some(manager.member_id) > newest_known)
    });
    let mut trusted: Vec<ManagerAddress> = Vec::new();
    for manager in known.iter().chain(named) {
        if !trusted.iter().any(|other| is_same(other, manager)) {
            trusted.extend(count.trusted_entry(manager));
        }
    }
    if needed > 0 && !trusted.iter().any(|manager| manager.node_id != own.as_bytes()) {
        Err(DiscoveryError::Disputed)
    } else {
        Ok(trusted)
    }
}

struct ManagerListVoteTally<'a> {
    known: &'a [ManagerAddress],
    responses: Vec<&'a ManagerList>,
    needed: usize,
}

impl ManagerListVoteTally<'_> {
    /// Returns `manager` with only its trusted keys, or `None` if it is not trusted.
    fn trusted_entry(&self, manager: &ManagerAddress) -> Option<ManagerAddress> {
        if !self.is_confirmed(manager, |_| true) {
            return None;
        }
        let lists = self.responses.iter().map(|answer| answer.managers.as_slice());
        let entries = lists.chain([self.known]).flatten();
        let all = entries
            .filter(|entry| is_same(entry, manager))
            .flat_map(|entry| &entry.keys);
        let all: BTreeSet<&Vec<u8>> = all.collect();
        let keys = all
            .into_iter()
            .filter(|key| self.is_confirmed(manager, |entry| entry.keys.contains(key)));
        let keys: Vec<Vec<u8>> = keys.cloned().collect();
        (!keys.is_empty()).then(|| ManagerAddress {
            keys,
            ..manager.clone()
        })
    }

    fn is_confirmed(&self, manager: &ManagerAddress, has: impl Fn(&ManagerAddress) -> bool) -> bool {
        let lists = |list: &[ManagerAddress]| list.iter().any(|entry| is_same(entry, manager) && has(entry));
        let is_other = |answer: &&&ManagerList| answer.responder.as_bytes() != manager.node_id.as_slice();
        let others = self.responses.iter().filter(is_other);
        let all = others.clone().count();
        let votes_for = others.filter(|answer| lists(&answer.managers)).count();
        let (votes_against, needed) = (all - votes_for, self.needed.max(1));
        if lists(self.known) {
            votes_against < needed || votes_against <= votes_for
        } else {
            votes_for >= needed && votes_for > votes_against
        }
    }
}

/// Returns whether two entries in a list of managers describe the same Raft member. A manager that lost its
/// Raft store is a new member.
fn is_same(one: &ManagerAddress, other: &ManagerAddress) -> bool {
    (one.member_id, &one.node_id) == (other.member_id, &other.node_id)
}

/// Asks all `managers` except this node for their list of managers, concurrently. A manager that fails or
/// denies the request is left out of the result. Once a quorum has responded, the others are awaited only
/// briefly. Each manager must authenticate with a key that is pinned in `known`.
pub async fn query_managers(
    current: &Credentials,
    managers: &[ManagerAddress],
    known: &PinnedKeys,
    quorum: ManagerDiscoveryQuorum,
) -> ManagerDiscoveryResponses {
    query_each(current, managers, known, quorum, None).await
}

/// Like [`query_managers`], for a manager that asks its peers. It presents `history` to those that do not know it yet.
pub async fn query_peers(
    current: &Credentials,
    managers: &[ManagerAddress],
    history: Option<&ManagerHistory>,
) -> ManagerDiscoveryResponses {
    let known = PinnedKeys::from_list(managers.to_vec());
    query_each(
        current,
        managers,
        &known,
        ManagerDiscoveryQuorum::IncludingSelf,
        history,
    )
    .await
}

async fn query_each(
    current: &Credentials,
    managers: &[ManagerAddress],
    known: &PinnedKeys,
    quorum: ManagerDiscoveryQuorum,
    history: Option<&ManagerHistory>,
) -> ManagerDiscoveryResponses {
    let own = current.certificate.subject().node;
    let mut queries = Vec::new();
    for ManagerAddress { node_id, address, .. } in managers.iter().take(MAX_MANAGERS) {
        let Some(node) = NodeId::try_from(&node_id[..]).ok().filter(|node| *node != own) else {
            continue;
        };
        queries.push(async move {
            query_manager(current, node, address, known, history)
                .await
                .inspect_err(|error| {
                    let manager = address;
                    let error = error as &dyn std::error::Error;
                    tracing::debug!(
                        manager,
                        error,
                        "failed to query a manager for the list of managers"
                    );
                })
        });
    }
    collect_responses(queries, managers.len(), quorum).await
}

/// Runs the queries concurrently, until a quorum of the `managers` known managers has responded or all queries have ended.
async fn collect_responses<F: Future<Output = Result<ManagerList, CertificateRenewalError>>>(
    unsent: Vec<F>,
    managers: usize,
    quorum: ManagerDiscoveryQuorum,
) -> ManagerDiscoveryResponses {
    let mut queries = FuturesUnordered::new();
    for query in unsent {
        queries.push(timeout(quorum.query_timeout(), query));
    }
    let mut responses = ManagerDiscoveryResponses::default();
    while responses.lists.len() < quorum.size(managers.saturating_sub(responses.uninitialized)) {
        match queries.next().await {
            Some(answer) => responses.add(answer.unwrap_or(Err(CertificateRenewalError::Timeout))),
            None => return responses,
        }
    }
    let others = async {
        while let Some(answer) = queries.next().await {
            responses.add(answer.unwrap_or(Err(CertificateRenewalError::Timeout)));
        }
    };
    let _late = timeout(STRAGGLER_TIMEOUT, others).await;
    responses
}

impl ManagerDiscoveryResponses {
    fn add(&mut self, answer: Result<ManagerList, CertificateRenewalError>) {
        match answer {
            Ok(answer) => self.lists.push(answer),
            Err(CertificateRenewalError::Rpc(status)) => match status.code() {
                tonic::Code::PermissionDenied => {
                    self.denials += 1;
                    self.is_superseded |= status_error::code(&status) == Some(Code::SupersededKey);
                    self.denial = Some(status.message().to_owned());
                }
                tonic::Code::FailedPrecondition => self.uninitialized += 1, // it has no cluster state yet
                _ => {}
            },
            Err(CertificateRenewalError::UntrustedRoot) => self.has_untrusted_root = true,
            Err(_) => {}
        }
    }
}

async fn query_manager(
    current: &Credentials,
    node: NodeId,
    address: &str,
    known: &PinnedKeys,
    history: Option<&ManagerHistory>,
) -> Result<ManagerList, CertificateRenewalError> {
    let expect = tls::ExpectedServerIdentity::Manager(node, known.clone());
    let GetManagersResponse { managers, fresh } =
        request_managers(current, address, expect, "", history).await?;
    Ok(ManagerList {
        responder: node,
        managers,
        fresh,
    })
}

/// Requests the list of managers from the manager at `address`. A manager that has moved passes its new address
/// as `advertise`.
pub(super) async fn request_managers(
    current: &Credentials,
    address: &str,
    expect: tls::ExpectedServerIdentity,
    advertise: &str,
    history: Option<&ManagerHistory>,
) -> Result<GetManagersResponse, CertificateRenewalError> {
    let (mut client, challenge) = fetch_challenge(current, address, expect).await?;
    let message = SignaturePurpose::Discovery.message(&current.certificate, &challenge);
    let request = GetManagersRequest {
        node_id: current.certificate.subject().node.to_wire(),
        key_id: current.key.key_id().to_wire(),
        signature: current.key.sign(&message)?,
        certificate: current.certificate.der().to_vec(),
        chain: current.chain.clone(),
        advertise: advertise.to_owned(),
        history: history.cloned(),
        challenge,
    };
    let mut response = client.get_managers(request).await.map_err(Box::new)?.into_inner();
    response.managers.truncate(MAX_MANAGERS);
    Ok(response)
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWN: u8 = 1;

    #[tokio::test(start_paused = true)]
    async fn manager_waits_for_a_peer_whose_handshake_is_slow_but_within_its_timeout() {
        let slow_peer = async {
            tokio::time::sleep(bulkhead_proto::limits::HANDSHAKE_TIMEOUT + QUERY_TIMEOUT).await;
            Ok::<_, CertificateRenewalError>(ManagerList {
                responder: NodeId::from_bytes([2; 16]),
                managers: Vec::new(),
                fresh: false,
            })
        };
        let responses = collect_responses(vec![slow_peer], 3, ManagerDiscoveryQuorum::IncludingSelf).await;
        assert_eq!(responses.lists.len(), 1);
    }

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

    fn response_from(by: u8, fresh: bool, managers: &[(u8, u8)]) -> ManagerList {
        ManagerList {
            responder: NodeId::from_bytes([by; 16]),
            managers: list(managers),
            fresh,
        }
    }

    /// Returns the (manager, key) pairs that a node trusts after it receives `answers`. `known` holds the
    /// pairs that it trusted before.
    fn trusted(known: &[(u8, u8)], answers: &[ManagerList]) -> Result<Vec<(u8, u8)>, DiscoveryError> {
        let own = NodeId::from_bytes([OWN; 16]);
        let responses = ManagerDiscoveryResponses {
            lists: answers.to_vec(),
            ..ManagerDiscoveryResponses::default()
        };
        let managers = select_trusted(
            own,
            &list(known),
            &responses,
            ManagerDiscoveryQuorum::IncludingSelf,
        )?;
        let all = managers
            .iter()
            .flat_map(|manager| manager.keys.iter().map(|key| (manager.node_id[0], key[0])));
        Ok(all.collect())
    }

    const FIVE: [(u8, u8); 5] = [(1, 1), (2, 2), (3, 3), (4, 4), (5, 5)];

    #[test]
    fn manager_discovery_counts_the_local_manager_toward_the_majority() {
        assert_eq!(trusted(&FIVE[..1], &[]), Ok(vec![(1, 1)]));
        for (known, needed) in [(2, 1), (3, 1), (4, 2), (5, 2)] {
            let known = &FIVE[..known];
            let answers: Vec<ManagerList> = (2..)
                .take(needed)
                .map(|by| response_from(by, true, known))
                .collect();
            let few = DiscoveryError::TooFewResponses {
                answered: needed - 1,
                needed,
            };
            assert_eq!(trusted(known, &answers[1..]), Err(few));
            assert_eq!(trusted(known, &answers), Ok(known.to_vec()));
        }
    }

    #[test]
    fn worker_needs_responses_from_more_than_half_of_the_managers() {
        let worker = NodeId::from_bytes([9; 16]);
        for (known, needed) in [(1, 1), (2, 2), (3, 2), (4, 3), (5, 3)] {
            let known = &FIVE[..known];
            let is_enough = |count: u8| {
                let responses = ManagerDiscoveryResponses {
                    lists: (1..=count).map(|by| response_from(by, true, known)).collect(),
                    ..ManagerDiscoveryResponses::default()
                };
                select_trusted(worker, &list(known), &responses, ManagerDiscoveryQuorum::Majority).is_ok()
            };
            assert_eq!([needed - 1, needed].map(is_enough), [false, true], "{known:?}");
        }
    }

    #[test]
    fn minority_of_managers_cannot_declare_a_node_a_clone() {
        let mut responses = ManagerDiscoveryResponses::default();
        let is_clone = [Code::SupersededKey, Code::SupersededKey, Code::Denied].map(|code| {
            let status = status_error::error_status(code, tonic::Code::PermissionDenied, "denied", "");
            responses.add(Err(CertificateRenewalError::Rpc(Box::new(status))));
            let worker = NodeId::from_bytes([9; 16]);
            select_trusted(worker, &list(&FIVE), &responses, ManagerDiscoveryQuorum::Majority)
                == Err(DiscoveryError::Superseded)
        });
        assert_eq!(is_clone, [false, false, true]);
    }

    #[test]
    fn managers_without_cluster_state_do_not_count_toward_the_majority_in_manager_discovery() {
        let known = list(&FIVE);
        let judged = |new| {
            let responses = ManagerDiscoveryResponses {
                lists: vec![response_from(2, true, &FIVE)],
                uninitialized: new,
                ..ManagerDiscoveryResponses::default()
            };
            select_trusted(
                NodeId::from_bytes([OWN; 16]),
                &known,
                &responses,
                ManagerDiscoveryQuorum::IncludingSelf,
            )
            .is_ok()
        };
        assert_eq!([0, 1, 2, 3].map(judged), [false, false, true, true]);
    }

    #[test]
    fn node_that_cannot_return_by_itself_is_told_the_command_that_keeps_its_volumes() {
        let hint = |answer| {
            let mut responses = ManagerDiscoveryResponses::default();
            responses.add(Err(answer));
            let (worker, known) = (NodeId::from_bytes([9; 16]), list(&FIVE[..1]));
            let selected = select_trusted(worker, &known, &responses, ManagerDiscoveryQuorum::Majority);
            selected
                .expect_err("no list")
                .hint(RejoiningDaemon::Worker, "db-1")
        };
        let denied = CertificateRenewalError::Rpc(Box::new(tonic::Status::permission_denied("")));
        for answer in [denied, CertificateRenewalError::UntrustedRoot] {
            assert!(hint(answer).contains("--role worker --for-node db-1"));
        }
        assert!(hint(CertificateRenewalError::Timeout).contains("node update db-1 --manager"));
    }

    #[test]
    fn manager_discovery_does_not_trust_manager_that_majority_reports_as_removed() {
        // 5 was removed, 6 joined, and all rotated their keys. An attacker with the key of 5 sends a forged
        // list.
        let now = [(1, 1), (2, 12), (3, 13), (4, 14), (6, 16)];
        let truth = [2, 3, 4].map(|by| response_from(by, true, &now));
        let lie = response_from(5, true, &[(1, 1), (5, 5), (9, 9)]);
        assert_eq!(trusted(&FIVE, &truth), Ok(now.to_vec()));
        let all = [&truth[..], std::slice::from_ref(&lie)].concat();
        assert_eq!(trusted(&FIVE, &all), Ok(now.to_vec()));
        let few = DiscoveryError::TooFewResponses {
            answered: 1,
            needed: 2,
        };
        assert_eq!(trusted(&FIVE, &[lie]), Err(few), "the only one that answers");
    }

    #[test]
    fn manager_discovery_does_not_trust_managers_that_do_not_list_each_other() {
        let known = &FIVE[..3];
        let answers = [
            response_from(2, true, &[(1, 1), (2, 2)]),
            response_from(3, true, &[(1, 1), (3, 3)]),
        ];
        assert_eq!(trusted(known, &answers), Err(DiscoveryError::Disputed));
    }

    #[test]
    fn manager_discovery_prefers_up_to_date_manager_lists_and_falls_back_to_stale_ones() {
        let (before, now) = (&FIVE[..3], [(1, 1), (2, 2), (4, 4)]);
        let (fresh, stale) = (response_from(2, true, &now), response_from(3, false, before));
        assert_eq!(trusted(before, &[fresh, stale.clone()]), Ok(now.to_vec()));
        assert_eq!(
            trusted(before, &[stale]),
            Ok(before.to_vec()),
            "after a power cut"
        );
    }

    #[test]
    fn stale_response_does_not_bring_back_a_manager_whose_removal_this_manager_has_seen() {
        let known = [(1, 1), (3, 3), (4, 4)];
        let stale = response_from(3, false, &[(1, 1), (2, 2), (3, 3), (4, 4)]);
        assert_eq!(trusted(&known, &[stale]), Ok(known.to_vec()));
    }

    #[test]
    fn manager_discovery_ignores_a_managers_key_unless_another_manager_confirms_it() {
        let known = &FIVE[..3];
        let answer = response_from(2, true, &[(1, 1), (2, 9), (3, 3)]);
        assert_eq!(trusted(known, &[answer]), Ok(known.to_vec()));
    }

    #[test]
    fn manager_discovery_fails_if_no_response_contains_a_known_manager_key() {
        let known = list(&FIVE[..3]);
        let without = |by: u8| ManagerList {
            managers: known
                .iter()
                .map(|manager| ManagerAddress {
                    keys: Vec::new(),
                    ..manager.clone()
                })
                .collect(),
            ..response_from(by, true, &[])
        };
        let own = NodeId::from_bytes([OWN; 16]);
        let responses = ManagerDiscoveryResponses {
            lists: vec![without(2), without(3)],
            ..ManagerDiscoveryResponses::default()
        };
        assert_eq!(
            select_trusted(own, &known, &responses, ManagerDiscoveryQuorum::IncludingSelf),
            Err(DiscoveryError::Disputed)
        );
    }
}
