//! Model check of one rotation with three managers and two workers. Every update and report may be delayed or
//! lost, and the leader may crash after each committed step.
//!
//! The transitions use the real code: [`next_step`] decides for the leader, [`next_action`] for a node, and
//! the trust bundles decide whether two nodes can connect. The invariants must hold in every state, and the
//! rotation must be able to finish from every state.

use std::collections::BTreeMap;

use bulkhead_identity::root_rotation::{self, RootRotationAction};
use bulkhead_identity::tls::{ALPN_ENROLL, ALPN_H2};
use bulkhead_identity::x509::authority::CertificateAuthority;
use bulkhead_identity::x509::bundle::RootCertificate;
use bulkhead_identity::x509::csr;
use bulkhead_identity::{Certificate, CertificateSubject, Credentials, PrivateKey, TrustBundle};
use bulkhead_proto::wire::Role;
use bulkhead_proto::{ClusterId, NodeId, Role as NodeRole};
use rustls::pki_types::{CertificateDer, UnixTime};

use super::{DEADLINE, NOW, NodeRotationProgress, TestNode, cluster, id, rotation, state};
use crate::ca::rotation::*;
use crate::wall_clock::ObservedTime;

/// The sets of root CAs that a node can trust in the model: only the old one, both, or only the new one.
const OLD: u8 = 0;
const BOTH: u8 = 1;
const NEW: u8 = 2;
/// The phases of a root CA rotation in the model. The last one means that the rotation has finished.
const BUNDLE: u8 = 0;
const ENDED: u8 = 2;
/// Number of states that a node's credentials can have in the model. A state combines the root CAs that the
/// node trusts with the root CA that issued its certificate.
const CREDENTIAL_STATES: usize = 6;

/// The index of the manager role in the model's lookup tables. The worker role has the index 0.
const MANAGER: usize = 1;

/// A node in the root CA rotation model: its actual progress, and the progress that it has reported. The
/// reported progress never exceeds the actual progress and never decreases.
#[derive(Clone, Copy, Debug)]
struct RootRotationModelNode {
    trusts: u8,
    renewed: bool,
    reported: NodeRotationProgress,
    up: bool,
}

impl RootRotationModelNode {
    fn at(self) -> NodeRotationProgress {
        match (self.renewed, self.trusts) {
            (true, _) => NodeRotationProgress::Uses,
            (false, OLD) => NodeRotationProgress::Old,
            (false, _) => NodeRotationProgress::Trusts,
        }
    }

    fn credential_state(self) -> usize {
        usize::from(self.trusts) * 2 + usize::from(self.renewed)
    }

    fn packed(self) -> u64 {
        (self.credential_state() as u64) << 3 | (self.reported as u64) << 1 | u64::from(self.up)
    }
}

/// One state of the root CA rotation model. The model assumes that the rotation deadline has passed, because
/// the leader can then take every step that it could take before the deadline.
#[derive(Clone, Copy, Debug)]
struct RootRotationModelState {
    phase: u8,
    /// The managers' states. They are sorted, because managers are interchangeable in the model.
    managers: [RootRotationModelNode; 3],
    workers: [RootRotationModelNode; 2],
}

impl RootRotationModelState {
    fn new() -> Self {
        let one = RootRotationModelNode {
            trusts: OLD,
            renewed: false,
            reported: NodeRotationProgress::Old,
            up: true,
        };
        Self {
            phase: BUNDLE,
            managers: [one; 3],
            workers: [one; 2],
        }
    }

    /// Returns a unique encoding of this state.
    fn packed(&self) -> u64 {
        let nodes = self.nodes().fold(0, |sum, (_, one)| sum << 6 | one.packed());
        nodes << 2 | u64::from(self.phase)
    }

    fn nodes(&self) -> impl Iterator<Item = (usize, RootRotationModelNode)> {
        let all = self.managers.iter().chain(&self.workers);
        all.copied().enumerate()
    }

    /// Returns a copy of this model state with one node changed.
    fn with(&self, at: usize, change: impl FnOnce(&mut RootRotationModelNode)) -> Self {
        let mut new = *self;
        match at.checked_sub(3) {
            None => change(&mut new.managers[at]),
            Some(worker) => change(&mut new.workers[worker]),
        }
        new.managers.sort_unstable_by_key(|one| one.packed());
        new.workers.sort_unstable_by_key(|one| one.packed());
        new
    }

    fn is_manager(at: usize) -> bool {
        at < 3
    }

    fn is_final(&self) -> bool {
        let done = |one: RootRotationModelNode| one.up && one.renewed && one.trusts == NEW;
        self.phase == ENDED && self.nodes().all(|(_, one)| done(one))
    }
}

/// The results of the production rotation logic, precomputed for each credential state of the model.
struct RootRotationTransitionTables {
    old: Vec<u8>,
    new: Vec<u8>,
    /// The cluster object in each phase.
    clusters: [Cluster; 3],
    /// The rotation action that a worker or manager takes when it learns of each phase of the root CA
    /// rotation.
    due: [[[Option<RootRotationAction>; 3]; CREDENTIAL_STATES]; 2],
    /// Whether a worker or manager can connect to a manager, separately for enrollment connections and
    /// regular mTLS connections.
    connects: [[[[bool; 2]; CREDENTIAL_STATES]; CREDENTIAL_STATES]; 2],
    /// Whether the leader can advance the root CA rotation, for each phase and each combination of the nodes'
    /// reported progress.
    steps: BTreeMap<(u8, [NodeRotationProgress; 5]), bool>,
}

impl RootRotationTransitionTables {
    fn new() -> Self {
        let cluster_id = ClusterId::from_bytes([9; 16]);
        let authority = || CertificateAuthority::generate(cluster_id, NOW).expect("a root");
        let (old, new) = (authority(), authority());
        let next_root = RootCertificate::from_der(new.root_der()).expect("a root");
        let cross = old.cross_sign(&next_root, NOW).expect("certified");
        let roots = super::tests::OldAndNewRootCertificates {
            old: old.root_der().to_vec(),
            new: new.root_der().to_vec(),
        };
        let ids = (id(&roots.old), id(&roots.new));
        let through = [TestNode {
            role: Role::Manager,
            at: NodeRotationProgress::Uses,
            down: false,
        }];
        let step = |from: &Cluster| {
            let state = state(from.clone(), &through, &ids.1, &ids.0);
            next_step(
                &state,
                from,
                NewRootSigningReadiness::Ready,
                ObservedTime::steady(NOW),
            )
            .expect("all nodes are done")
            .0
        };
        let started = cluster(&roots, Some(rotation(&roots, RotationPhase::Bundle, &cross)));
        let issuing = step(&started);
        let ended = step(&issuing);
        let clusters = [started, issuing, ended];

        let credentials = |role: NodeRole, trusts: u8, renewed: bool| {
            let key = PrivateKey::generate().expect("a key");
            let public = csr::public_key(&key.csr().expect("a request")).expect("generated by this test");
            let subject = CertificateSubject {
                cluster: cluster_id,
                node: NodeId::from_bytes([1; 16]),
                role,
            };
            let issuer = if renewed { &new } else { &old };
            let der = issuer
                .issue(&subject, &public, NOW, NOW + 3_600_000)
                .expect("a certificate");
            let ders = match trusts {
                OLD => vec![roots.old.clone()],
                BOTH => vec![roots.old.clone(), roots.new.clone()],
                _ => vec![roots.new.clone()],
            };
            let previous_root = trust::latest_previous_root(&clusters[usize::from(ENDED)]);
            let previous_root = previous_root.filter(|_| trusts == NEW && role == NodeRole::Manager);
            let bundle =
                TrustBundle::from_ders(ders).and_then(|bundle| bundle.with_previous_root(previous_root));
            Credentials {
                key,
                certificate: Certificate::from_der(&der).expect("generated by this test"),
                chain: if renewed { vec![cross.clone()] } else { Vec::new() },
                bundle: bundle.expect("roots"),
            }
        };
        let all = |role| -> Vec<Credentials> {
            [OLD, BOTH, NEW]
                .into_iter()
                .flat_map(|trusts| [false, true].map(|renewed| credentials(role, trusts, renewed)))
                .collect()
        };
        let (managers, workers) = (all(NodeRole::Manager), all(NodeRole::Worker));
        let mut due = [[[None; 3]; CREDENTIAL_STATES]; 2];
        let mut meets = [[[[false; 2]; CREDENTIAL_STATES]; CREDENTIAL_STATES]; 2];
        for (role, own) in [&workers, &managers].into_iter().enumerate() {
            for (has, credentials) in own.iter().enumerate() {
                for (phase, cluster) in clusters.iter().enumerate() {
                    let action = trust::with_trust_config(cluster, |config| {
                        let previous_root = config.previous_root.filter(|_| role == MANAGER);
                        root_rotation::next_action(
                            credentials,
                            &root_rotation::AnnouncedRootCertificates {
                                previous_root,
                                ..*config
                            },
                        )
                    });
                    due[role][has][phase] = action.expect("a root");
                }
                for (serves, manager) in managers.iter().enumerate() {
                    for ordinary in [false, true] {
                        meets[role][has][serves][usize::from(ordinary)] =
                            handshake_succeeds(credentials, manager, ordinary);
                    }
                }
            }
        }
        Self {
            old: ids.0,
            new: ids.1,
            clusters,
            due,
            connects: meets,
            steps: BTreeMap::new(),
        }
    }

    /// Returns whether the leader can advance the root CA rotation.
    fn step(&mut self, world: &RootRotationModelState) -> bool {
        let mut reports = [NodeRotationProgress::Old; 5];
        for (at, one) in world.nodes() {
            reports[at] = one.reported;
        }
        let key = (world.phase, reports);
        if let Some(known) = self.steps.get(&key) {
            return *known;
        }
        let here = |(at, at_most): (usize, NodeRotationProgress)| TestNode {
            role: if RootRotationModelState::is_manager(at) {
                Role::Manager
            } else {
                Role::Worker
            },
            at: at_most,
            down: false,
        };
        let here: Vec<TestNode> = reports.into_iter().enumerate().map(here).collect();
        let cluster = &self.clusters[usize::from(world.phase)];
        let state = state(cluster.clone(), &here, &self.new, &self.old);
        let next = next_step(
            &state,
            cluster,
            NewRootSigningReadiness::Ready,
            ObservedTime::steady(DEADLINE),
        );
        let found = next.is_some_and(|(next, _)| next.rotation != cluster.rotation);
        self.steps.insert(key, found);
        found
    }

    fn can_connect(
        &self,
        (caller, one): (usize, RootRotationModelNode),
        manager: RootRotationModelNode,
        ordinary: bool,
    ) -> bool {
        let role = usize::from(RootRotationModelState::is_manager(caller));
        self.connects[role][one.credential_state()][manager.credential_state()][usize::from(ordinary)]
    }

    /// Returns all states that the rotation model can reach from this one in one step.
    fn moves(&mut self, world: &RootRotationModelState) -> Vec<RootRotationModelState> {
        let mut moves = Vec::new();
        for (at, one) in world.nodes() {
            let is_manager = RootRotationModelState::is_manager(at);
            if !one.up {
                moves.push(world.with(at, |one| one.up = true));
                continue;
            }
            // At most one manager and one worker are down at a time. More would lose quorum or leave nothing
            // to check.
            let mut others = world
                .nodes()
                .filter(|(other, _)| RootRotationModelState::is_manager(*other) == is_manager);
            if others.all(|(_, other)| other.up) {
                moves.push(world.with(at, |one| one.up = false));
            }
            if one.reported != one.at() {
                moves.push(world.with(at, |one| one.reported = one.at()));
            }
            // The node may learn of this phase or the previous one, because its manager may lag.
            for phase in world.phase.saturating_sub(1)..=world.phase {
                match self.due[usize::from(is_manager)][one.credential_state()][usize::from(phase)] {
                    Some(RootRotationAction::Trust) => {
                        moves.push(world.with(at, |one| one.trusts = trusted(phase)))
                    }
                    // A certificate is only committed if the cluster is unchanged since signing, and
                    // certificates from a retired root cannot renew.
                    Some(RootRotationAction::Renew) if phase == world.phase && phase != ENDED => {
                        if self.reaches(world, at, one, true) {
                            moves.push(world.with(at, |one| one.renewed = true));
                        }
                    }
                    Some(RootRotationAction::Renew) | None => {}
                }
            }
            if world.phase == ENDED && !one.renewed && self.reaches(world, at, one, false) {
                moves.push(world.with(at, |one| {
                    one.renewed = true;
                    one.trusts = NEW;
                }));
            }
        }
        // A step planned earlier, or by a crashed leader, is only committed if the cluster is unchanged. It
        // is then this same step, because reported progress never goes back.
        if world.phase != ENDED && self.step(world) {
            moves.push(RootRotationModelState {
                phase: world.phase + 1,
                ..*world
            });
        }
        moves
    }

    /// Returns whether this node can connect to a running manager. A manager tries itself first.
    fn reaches(
        &self,
        world: &RootRotationModelState,
        at: usize,
        one: RootRotationModelNode,
        ordinary: bool,
    ) -> bool {
        let mut managers = world.managers.iter().enumerate();
        managers.any(|(other, manager)| {
            let own = other == at && ordinary;
            manager.up && (own || other != at && self.can_connect((at, one), *manager, ordinary))
        })
    }

    fn check(&self, world: &RootRotationModelState) {
        for (at, one) in world.nodes() {
            for (other, manager) in world.managers.iter().copied().enumerate() {
                if at == other {
                    continue;
                }
                let who = || format!("{one:?} and {manager:?} in {world:#?}");
                if RootRotationModelState::is_manager(at) {
                    // Managers must always connect to each other, whatever they missed; otherwise quorum
                    // would be lost.
                    assert!(self.can_connect((at, one), manager, false), "Raft: {}", who());
                }
                // The guarantee of the previous phase.
                let needs = [
                    NodeRotationProgress::Old,
                    NodeRotationProgress::Trusts,
                    NodeRotationProgress::Uses,
                ][usize::from(world.phase)];
                if one.reported >= needs && manager.reported >= needs {
                    assert!(
                        self.can_connect((at, one), manager, true),
                        "both have completed the phase: {}",
                        who()
                    );
                }
                let current = |one: RootRotationModelNode| {
                    let known = one.renewed || world.phase != ENDED;
                    one.trusts == trusted(world.phase) && known
                };
                if current(one) && current(manager) {
                    assert!(
                        self.can_connect((at, one), manager, true),
                        "both are current: {}",
                        who()
                    );
                }
            }
        }
    }
}

/// Returns the root CAs that a node trusts after it learns of this phase of the rotation.
fn trusted(phase: u8) -> u8 {
    if phase == ENDED { NEW } else { BOTH }
}

/// Returns whether a client and a manager accept each other's certificates.
fn handshake_succeeds(caller: &Credentials, manager: &Credentials, ordinary: bool) -> bool {
    let protocol = if ordinary { ALPN_H2 } else { ALPN_ENROLL };
    let chain = |of: &Credentials| -> Vec<CertificateDer<'static>> {
        let ders = of.presented(protocol);
        ders.map(|der| CertificateDer::from(der.to_vec())).collect()
    };
    let now = UnixTime::since_unix_epoch(Duration::from_millis(NOW.unsigned_abs() + 60_000));
    let (server_chain, client_chain) = (chain(manager), chain(caller));
    let verified = if ordinary {
        caller
            .bundle
            .verify_manager(&server_chain[0], &server_chain[1..], now)
    } else {
        caller
            .bundle
            .verify_member(&server_chain[0], &server_chain[1..], now)
    };
    let admitted = manager
        .bundle
        .verify_client(&client_chain[0], &client_chain[1..], now);
    // A re-enrolling worker presents no certificate; only managers do with that protocol.
    let anonymous = !ordinary && caller.certificate.subject().role == NodeRole::Worker;
    verified.is_ok() && (anonymous || admitted.is_ok())
}

#[test]
fn root_ca_rotation_finishes_and_keeps_nodes_connected_in_any_order_of_events() {
    let mut tables = RootRotationTransitionTables::new();
    let first = RootRotationModelState::new();
    let mut numbers = BTreeMap::from([(first.packed(), 0_u32)]);
    let mut worlds = vec![first];
    let mut before: Vec<Vec<u32>> = vec![Vec::new()];
    let mut at = 0;
    while let Some(world) = worlds.get(at).copied() {
        tables.check(&world);
        let from = u32::try_from(at).expect("fewer than 4 billion");
        for next in tables.moves(&world) {
            let fresh = u32::try_from(worlds.len()).expect("fewer than 4 billion");
            let number = *numbers.entry(next.packed()).or_insert(fresh);
            if number == fresh {
                worlds.push(next);
                before.push(Vec::new());
            }
            before[number as usize].push(from);
        }
        at += 1;
    }
    // Search backwards from the final states: every state must reach one.
    let finals = (0_u32..).zip(&worlds).filter(|(_, world)| world.is_final());
    let mut ends: Vec<u32> = finals.map(|(number, _)| number).collect();
    assert!(!ends.is_empty());
    let mut good = vec![false; worlds.len()];
    for end in &ends {
        good[*end as usize] = true;
    }
    while let Some(number) = ends.pop() {
        for from in &before[number as usize] {
            if !std::mem::replace(&mut good[*from as usize], true) {
                ends.push(*from);
            }
        }
    }
    let stuck = good.iter().position(|good| !good).map(|at| worlds[at]);
    assert!(stuck.is_none(), "the rotation cannot finish from {stuck:#?}");
    println!("{} states", worlds.len());
    assert!(worlds.len() > 5_000, "{} states", worlds.len());
}
