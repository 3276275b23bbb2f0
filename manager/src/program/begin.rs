//! Starts a cluster on this manager: a new one (init), or one from a backup (restore).
//!
//! After a restore this manager is the only voter of the next epoch. It has new keys, certified by the cluster's root, whose key is in
//! the backup. The person who restores becomes an operator, because the former operators' keys may be lost.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use bulkhead_identity::backup::BackupError;
use bulkhead_identity::csr::PublicKey;
use bulkhead_identity::recovery::RecoveryKey;
use bulkhead_identity::seam::random;
use bulkhead_identity::store::{KeyFile, ManagerPart, StandbyPart};
use bulkhead_identity::{Certificate, Credentials, Key};
use bulkhead_proto::wire::restore_request::Message;
use bulkhead_proto::wire::{EnrolResponse, InitResponse, RestoreRequest, RestoreResponse, Transaction};
use bulkhead_proto::{Code, MemberId, NodeId};
use bulkhead_raft::state::{LEVEL, State};
use tokio::time::timeout;
use tonic::{Status, Streaming};

use super::machine::describe;
use super::member::Member;
use super::stage::{Entering, Stage};
use super::{Program, election_timeout, voting};
use crate::backup::{Backup, ReadError, Reader};
use crate::ca::genesis::{FirstOperator, Founders, Wishes};
use crate::ca::{self, refound, trust};
use crate::refusal::{invalid, malformed};
use crate::{lock, loss, view};

/// A single manager elects itself within one election timeout.
const ELECTION: Duration = Duration::from_secs(20);

/// This manager, with new keys, about to be the only voter of a cluster.
pub(super) struct Beginning {
    program: Arc<Program>,
    founders: Founders,
    key: Key,
    /// Its member id and epoch are known once the first state is.
    part: ManagerPart,
}

impl Beginning {
    /// Draws the manager's node id and keys.
    pub(super) fn new(
        program: &Arc<Program>,
        name: String,
        place: StandbyPart,
        operator: Option<FirstOperator>,
    ) -> anyhow::Result<Self> {
        let machine = &program.machine;
        let key = Key::generate()?;
        let part = machine.new_part(MemberId(0), 0, place)?;
        let founders = Founders {
            ring: machine.key_ring(NodeId::from_bytes(random(&*machine.entropy)?), &part),
            name,
            advertise: part.advertise.clone(),
            key: PublicKey::from_spki(&key.public())?,
            description: describe(),
            operator,
        };
        Ok(Self {
            program: program.clone(),
            founders,
            key,
            part,
        })
    }

    /// Makes a cluster of this one manager.
    pub(super) async fn init(
        self,
        entering: Entering,
        wishes: Wishes,
        actor: &str,
    ) -> anyhow::Result<InitResponse> {
        let (entropy, now) = (
            &*self.program.machine.entropy,
            self.program.machine.clock.now_ms(),
        );
        let transaction = Transaction {
            level: LEVEL,
            at: now,
            actor: actor.to_owned(),
            changes: self.founders.genesis(wishes, now, entropy)?,
            ..Default::default()
        };
        let mut state = State::default();
        loss::apply(&mut state, 1, &transaction)?;
        let (member, operator) = self.start(entering, state).await?;
        let lock = member.keep.file().lock.clone();
        Ok(InitResponse {
            operator,
            node_id: member.node.to_wire(),
            name: member.keep.name(),
            unlock_key: lock.map_or_else(String::new, |key| key.to_text().to_string()),
        })
    }

    /// Raises the cluster of a backup on this manager.
    pub(super) async fn restore(
        mut self,
        entering: Entering,
        backup: Backup,
        forget: &[String],
        actor: &str,
    ) -> anyhow::Result<RestoreResponse> {
        self.founders.ring = self.founders.ring.with_keys(backup.keys);
        let ring = &self.founders.ring;
        let now_ms = self.program.machine.clock.now_ms();
        let before = backup.state.cluster();
        let before = before.context("there is no cluster in the backup")?;
        let mut cluster = refound::refounded(before, ring, now_ms)?;
        cluster.key_ring = ring.enveloped_for(before, ring.node(), &ring.public())?;
        let order = loss::Order {
            keep: None,
            forget,
            cluster: &cluster,
            now_ms,
            actor,
        };
        let founders = |state: &State| self.founders.records(state, &cluster, now_ms);
        let loss::Raised { state, report } = loss::raise(&backup.state, order, founders)?;
        let (member, operator) = self.start(entering, state).await?;
        tracing::warn!(
            target: "audit",
            actor,
            epoch = report.epoch,
            from_index = report.from_index,
            backup_at = backup.header.at,
            forgotten = ?report.forgotten,
            "the cluster was restored from a backup"
        );
        Ok(RestoreResponse {
            operator,
            node_id: member.node.to_wire(),
            name: member.keep.name(),
            raised: Some(report),
        })
    }

    /// Starts as the only voter of this state, and gives what the operator gets. Where that fails, what was written is removed again.
    async fn start(
        mut self,
        entering: Entering,
        state: State,
    ) -> anyhow::Result<(Arc<Member>, Option<EnrolResponse>)> {
        let machine = &self.program.machine;
        let ring = &self.founders.ring;
        let operator = self.founders.operator.as_ref();
        let operator = operator
            .map(|it| ca::hand_out(&state, it.node, &it.key))
            .transpose()?;
        let own = ca::hand_out(&state, ring.node(), &self.founders.key)?;
        let cluster = state.cluster().context("it has no cluster")?;
        let mut keys = KeyFile {
            credentials: Arc::new(Credentials {
                key: self.key,
                certificate: Certificate::from_der(&own.certificate)?,
                chain: own.chain,
                bundle: trust::bundle(cluster)?,
            }),
            name: own.name,
            managers: Vec::new(),
            manager: None,
            lock: lock::wanted(cluster, ring)?,
            standby: None,
        };
        let begun = async {
            election_timeout::store(machine, view::timeouts(&state).election)?;
            machine.plant(&mut self.part, ring.node(), state).await?;
            keys.manager = Some(self.part);
            keys.save(&machine.keys())?;
            let member = self.program.start(keys).await?;
            let mut leadership = member.replica.leadership();
            let elected = timeout(ELECTION, leadership.wait_for(|now| now.leading.is_some()));
            elected.await.context("the manager did not elect itself")??;
            voting::become_voter(&member).await;
            member.until_fresh().await;
            anyhow::Ok(member)
        };
        let member = begun.await.inspect_err(|_| {
            // Nothing was handed out yet, so nothing is lost; what cannot be removed makes the next try say so.
            let _ = std::fs::remove_file(machine.keys());
            let _ = machine.remove_store(own.epoch);
        })?;
        entering.done(Stage::Member(member.clone()));
        Ok((member, operator))
    }
}

/// Reads the backup that follows the order to restore it.
pub(super) async fn receive(
    messages: &mut Streaming<RestoreRequest>,
    key: &RecoveryKey,
) -> Result<Backup, Status> {
    let mut reader = Reader::new(key);
    while let Some(message) = messages.message().await? {
        let Some(Message::Data(data)) = message.message else {
            let why = "after the first message only the backup may follow";
            return Err(invalid(why, "use the command of this version"));
        };
        reader.push(&data).map_err(|error| refused(&error))?;
    }
    reader.finish().map_err(|error| refused(&error))
}

fn refused(error: &ReadError) -> Status {
    let (code, hint) = match error {
        ReadError::File(BackupError::NotBackup | BackupError::Version) => (
            Code::NotBackup,
            "name a file that `bulkhead cluster backup create` wrote",
        ),
        ReadError::File(BackupError::Key { .. }) => (
            Code::WrongRecoveryKey,
            "name the recovery key that was in force when the backup was made",
        ),
        ReadError::File(_) | ReadError::State(_) | ReadError::Manifest | ReadError::Header => (
            Code::DamagedBackup,
            "use another copy of it, or an older backup; `bulkhead cluster backup verify` checks one without a cluster",
        ),
    };
    malformed(code, format!("the backup is refused: {error}"), hint)
}
