//! A standby: a manager program that waits to be promoted. It has a key of its own, and none of the cluster's state.
//!
//! It sends a heartbeat every half second, follows the trusted roots, renews its certificate, and comes back by its key as every node
//! does. Once an operator has promoted it, it gets a manager's certificate for a new key and starts as a manager.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bulkhead_identity::acquaintance::Acquaintance;
use bulkhead_identity::follow::{Due, Renewal, Told, due};
use bulkhead_identity::seam::random;
use bulkhead_identity::store::{KeyFile, StandbyPart};
use bulkhead_identity::{Bundle, UnlockKey};
use bulkhead_proto::wire::dispatcher_client::DispatcherClient;
use bulkhead_proto::wire::{AttendRequest, AttendResponse, Role, WithdrawRequest};
use bulkhead_proto::{KeyId, MemberId, limits};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::transport::Channel;

use super::ask::{self, ALONE, RENEWAL, Whom, first_of};
use super::error::ProgramError;
use super::keep::Keep;
use super::machine::{Machine, unusable};
use crate::refusal::chain;

/// One call. A manager that says nothing is left for the next one.
const CALL: Duration = Duration::from_secs(3);
/// What the cluster wants, and could not be done, is tried again after this.
const RETRY: Duration = Duration::from_secs(2);

/// A running standby.
#[derive(Debug)]
pub(super) struct Standby {
    machine: Machine,
    pub(super) keep: Keep,
    place: StandbyPart,
    heard: AtomicBool,
    acquaintance: Acquaintance,
    /// Cancelled once the cluster lists it no more: then it ends, and is forgotten.
    pub(super) left: CancellationToken,
}

impl Standby {
    /// A standby of this key file. What an earlier life as a manager left goes first.
    pub(super) fn new(machine: Machine, keys: KeyFile) -> Result<Self, ProgramError> {
        let place = keys.standby.clone().ok_or_else(|| machine.not_a_manager())?;
        machine.clear().map_err(|error| unusable(&machine.data, error))?;
        Ok(Standby {
            keep: Keep::new(machine.keys(), keys)?,
            place,
            heard: AtomicBool::new(false),
            acquaintance: Acquaintance::default(),
            left: CancellationToken::new(),
            machine,
        })
    }

    /// Whether a manager answered the last time.
    pub(super) fn is_heard(&self) -> bool {
        self.heard.load(Ordering::Relaxed)
    }

    /// Waits until it is promoted, and gives the key file of the manager that it is then; nothing once it has left.
    pub(super) async fn run(&self) -> Option<KeyFile> {
        let now = Instant::now();
        let (mut last, mut not_before, mut tries_from) = (now, now, now);
        let mut line = None;
        loop {
            let answer = self.attend(&mut line).await;
            self.heard.store(answer.is_some(), Ordering::Relaxed);
            let now = Instant::now();
            match answer {
                Some(answer) => {
                    self.acquaintance.in_touch();
                    last = now;
                    match self.follow(&answer, now >= tries_from).await {
                        Ok(None) => {}
                        Ok(promoted) => return promoted,
                        Err(error) => {
                            tries_from = now + RETRY;
                            tracing::warn!(
                                error = chain(&*error),
                                "this standby could not follow the cluster's roots, renew, or be promoted"
                            );
                        }
                    }
                }
                None if last.elapsed() > ALONE && now >= not_before => {
                    let managers = self.believed().await;
                    let back = ask::come_back(&self.keep, &managers, &*self.machine.entropy).await;
                    not_before = ask::next_try(&back);
                }
                None => {}
            }
            self.left
                .run_until_cancelled(sleep(limits::WORKER_HEARTBEAT))
                .await?;
        }
    }

    /// Asks the cluster to list this node no more.
    pub(super) async fn withdraw(&self) -> Result<(), Status> {
        let mut last = Status::unavailable("no manager answers");
        for (asked_before, manager) in self.managers().await.into_iter().enumerate() {
            let random = random::<16>(&*self.machine.entropy);
            let request_id = random.map_err(|_| Status::internal("no random bytes"))?.to_vec();
            match timeout(CALL, client(manager).withdraw(WithdrawRequest { request_id })).await {
                Ok(Ok(_)) => return Ok(()),
                // Listed no more: the one before did it, and its answer was lost.
                Ok(Err(status)) if asked_before > 0 && status.code() == tonic::Code::PermissionDenied => {
                    return Ok(());
                }
                Ok(Err(status)) => last = status,
                Err(_) => {}
            }
        }
        Err(last)
    }

    /// The answer of the manager of the line that stands, or of the first one that takes this node; that line is kept.
    async fn attend(&self, line: &mut Option<(KeyId, Channel)>) -> Option<AttendResponse> {
        let current = self.keep.identity.current();
        let key = current.key.key_id();
        let ask = |manager: Channel| async {
            let trusts = current.bundle.key_ids();
            let answer = client(manager.clone()).attend(AttendRequest { trusts }).await;
            answer.map(|answer| (manager, answer.into_inner()))
        };
        // A new certificate is seen with a new connection.
        let standing = line
            .take()
            .and_then(|(of, manager)| (of == key).then_some(manager));
        let mut answered = first_of(standing.into_iter().collect(), CALL, ask).await;
        if answered.is_err() {
            answered = first_of(self.managers().await, CALL, ask).await;
        }
        let answered =
            answered.inspect_err(|error| tracing::debug!(%error, "no manager admits this standby"));
        let (manager, answer) = answered.ok()?;
        *line = Some((key, manager));
        Some(answer)
    }

    /// Does what the cluster wants, for which it may ask a manager if it `may_ask`. Gives the key file of the manager that it is by that.
    async fn follow(&self, answer: &AttendResponse, may_ask: bool) -> anyhow::Result<Option<KeyFile>> {
        let keep = &self.keep;
        let node = self.keep.identity.subject().node;
        let managers = &answer.managers;
        if !managers.is_empty() {
            keep.remember(managers)?;
        }
        let told = Told {
            roots: &answer.roots,
            former: None,
            issuer: &answer.issuer,
        };
        if due(&keep.identity.current(), &told) == Some(Due::Trust) {
            keep.trust(Bundle::from_ders(answer.roots.clone())?)?;
            tracing::info!(target: "audit", "this standby trusts other roots now");
        }
        // A promotion whose certificate got lost on the way is asked for again: then the record says manager already.
        let promoted = [answer.wanted_role(), answer.role()].contains(&Role::Manager);
        let renews =
            keep.is_due(self.machine.clock.now_ms()) || due(&keep.identity.current(), &told).is_some();
        if !may_ask || !(promoted || renews) {
            return Ok(None);
        }
        let role = if promoted { Role::Manager } else { Role::Standby };
        let question = Renewal::new(&*self.machine.entropy)?.of_role(role);
        let ask = |manager| question.ask_whole(manager);
        let (credentials, answer) = first_of(self.managers().await, RENEWAL, ask).await?;
        if !promoted {
            keep.renew(credentials)?;
            tracing::info!(target: "audit", %node, "certificate renewed");
            return Ok(None);
        }
        let (member, place) = (MemberId(answer.member_id), self.place.clone());
        let keys = KeyFile {
            credentials: credentials.into(),
            name: keep.name(),
            managers: managers.clone(),
            manager: Some(self.machine.new_part(member, answer.epoch, place)?),
            standby: None,
            // Under autolock nothing of a manager is ever on its disk in the clear.
            lock: UnlockKey::from_bytes(answer.unlock_generation, &answer.unlock_key),
        };
        keys.save(&self.machine.keys())?;
        tracing::info!(target: "audit", %node, raft.member = member.0, "promoted to manager");
        Ok(Some(keys))
    }

    async fn managers(&self) -> Vec<Channel> {
        ask::channels(&self.keep.identity, self.believed().await)
    }

    /// The managers that may be called; none where it was off, and too few say who they are.
    async fn believed(&self) -> Vec<Whom> {
        let current = self.keep.identity.current();
        let file = self.keep.file();
        let believed = self.acquaintance.believed(&current, &file.managers).await;
        believed.map(ask::believed).unwrap_or_else(|doubt| {
            tracing::warn!(
                %doubt,
                "this standby was offline, and needs more than one manager to confirm who the managers are: start the others, or join again if they are gone for ever"
            );
            Vec::new()
        })
    }
}

/// What nodes ask of a manager.
pub(super) fn client(manager: Channel) -> DispatcherClient<Channel> {
    DispatcherClient::new(manager).max_decoding_message_size(limits::MESSAGE_BYTES)
}
