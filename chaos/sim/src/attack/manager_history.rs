//! Attacks that present a history of managers to a manager without a quorum, to be taken for a new manager.
//!
//! Only such a manager reads a history, so each attack starts its own cluster and ends that cluster's quorum.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use bulkhead_harness::client::{poll_until, retry_unavailable};
use bulkhead_harness::{TestCluster, nodes, status};
use bulkhead_identity::enrollment::reenroll::SignaturePurpose;
use bulkhead_identity::peers::manager_history::{MAX_HISTORY_BYTES, append};
use bulkhead_identity::x509::csr::public_key;
use bulkhead_identity::{Certificate, CertificateAuthority, Credentials, PrivateKey, TrustBundle};
use bulkhead_proto::wire::enrollment_client::EnrollmentClient;
use bulkhead_proto::wire::{
    GetManagersRequest, GetRootRequest, ManagerAddress, ManagerHistory, ManagerListVersion,
};
use rustls::sign::Signer;
use tokio::time::sleep;

use super::client::connect;
use super::fixture::{AttackFixture, STEP_TIMEOUT, demote, key_file, now_ms};
use super::{AttackBlockReason, AttackOutcome, AttackResult};

const DAY_MS: i64 = 86_400_000;
/// Interval between checks whether the manager has noticed the loss of its quorum.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// A Raft log index that is later than that of any state.
const LATEST_INDEX: u64 = u64::MAX;

/// Runs the attack with a certificate from the attacker's own root CA, in the name of the manager that the history adds.
pub(super) async fn from_stranger(fixture: &mut AttackFixture) -> AttackResult {
    let target = Box::pin(StaleManager::up(fixture, 0)).await?;
    let subject = target.removed.certificate.subject();
    let own_root = CertificateAuthority::generate(subject.cluster, now_ms() - DAY_MS)?;
    let key = PrivateKey::generate()?;
    let public = public_key(&key.csr()?)?;
    let certificate = own_root.issue(&subject, &public, now_ms() - DAY_MS, now_ms() + DAY_MS)?;
    let stranger = Credentials {
        key,
        certificate: Certificate::from_der(&certificate)?,
        chain: Vec::new(),
        bundle: TrustBundle::from_ders(vec![own_root.root_der().to_vec()])?,
    };
    Box::pin(target.attack(&stranger, target.genuine(LATEST_INDEX)?)).await
}

/// Runs the attack with the key of a current worker.
pub(super) async fn from_worker(fixture: &mut AttackFixture) -> AttackResult {
    let target = Box::pin(StaleManager::up(fixture, 1)).await?;
    let worker = key_file(&target.cluster.workers[0])?.credentials;
    Box::pin(target.attack(&worker, target.genuine(LATEST_INDEX)?)).await
}

/// Runs the attack with the key of a manager whose removal the target has seen. It replays a list from before its removal.
pub(super) async fn from_removed_manager(fixture: &mut AttackFixture) -> AttackResult {
    let target = Box::pin(StaleManager::up(fixture, 0)).await?;
    Box::pin(target.attack(&target.removed, target.genuine(target.index_before_removal)?)).await
}

/// A cluster whose first manager has seen the removal of another manager, and has then lost its quorum.
struct StaleManager {
    cluster: TestCluster,
    /// The credentials of the first manager, whose signature makes a list genuine.
    signer: Arc<Credentials>,
    /// The last credentials that the removed node had as a manager.
    removed: Arc<Credentials>,
    epoch: u64,
    index_before_removal: u64,
}

impl StaleManager {
    async fn up(fixture: &AttackFixture, workers: u8) -> anyhow::Result<Self> {
        let mut cluster = Box::pin(fixture.separate_cluster_of(4, workers)).await?;
        let mut control = cluster.admin()?.control(&cluster.managers[0].address)?;
        let before = retry_unavailable(STEP_TIMEOUT, async || status(&mut control).await).await?;
        let mut leaving = cluster.managers.pop().context("the cluster has no managers")?;
        let removed = key_file(&leaving)?.credentials;
        // The demotion keeps the root CA, so that the attack is not blocked because of the removed manager's certificate.
        Box::pin(demote(control.clone(), &leaving.name)).await?;
        leaving.kill()?;
        let node = removed.certificate.subject().node;
        cluster
            .bulkhead(&["node", "rm", "-y", "--force", node.to_string().as_str()])
            .await?;
        let remaining = nodes(&mut control).await?;
        ensure!(
            remaining.iter().all(|other| other.id != node.to_wire()),
            "the manager has not seen the removal"
        );
        for manager in &mut cluster.managers[1..] {
            manager.kill()?;
        }
        Ok(Self {
            signer: key_file(&cluster.managers[0])?.credentials,
            cluster,
            removed,
            epoch: before.epoch,
            index_before_removal: before.index,
        })
    }

    /// Presents a history that `attacker` has signed itself, the genuine history `replayed`, and a history that would
    /// admit `attacker` if it were not too large.
    async fn attack(&self, attacker: &Credentials, replayed: ManagerHistory) -> AttackResult {
        let readmission = self.genuine(LATEST_INDEX)?;
        let accepted = poll_until("a genuine history is accepted", STEP_TIMEOUT, async || {
            sleep(POLL_INTERVAL).await;
            self.present(&self.removed, readmission.clone()).await.is_ok()
        });
        accepted.await.context("the attack proves nothing")?;

        let forged = self.history(LATEST_INDEX, attacker, attacker)?;
        let mut oversized = self.history(LATEST_INDEX, attacker, &self.signer)?;
        oversized.notes.push(vec![0; MAX_HISTORY_BYTES]);
        let mut rejections = Vec::new();
        for (kind, history) in [
            ("forged", forged),
            ("replayed", replayed),
            ("oversized", oversized),
        ] {
            match self.present(attacker, history).await {
                Ok(()) => {
                    return Ok(AttackOutcome::Succeeded(format!(
                        "the manager accepted the {kind} history"
                    )));
                }
                Err(rejection) => rejections.push(rejection),
            }
        }
        rejections.dedup();
        ensure!(
            rejections.len() == 1,
            "the histories were rejected for different reasons: {rejections:?}"
        );
        Ok(rejections.pop().into())
    }

    /// Returns a history in which a current manager lists the removed one at `index`.
    fn genuine(&self, index: u64) -> anyhow::Result<ManagerHistory> {
        self.history(index, &self.removed, &self.signer)
    }

    /// Returns a history in which `signer` lists `listed` as a manager at `index`.
    fn history(
        &self,
        index: u64,
        listed: &Credentials,
        signer: &Credentials,
    ) -> anyhow::Result<ManagerHistory> {
        let list = ManagerListVersion {
            epoch: self.epoch,
            index,
            managers: vec![ManagerAddress {
                node_id: listed.certificate.subject().node.to_wire(),
                keys: vec![listed.key.key_id().to_wire()],
                ..Default::default()
            }],
        };
        Ok(append(ManagerHistory::default(), &list, signer)?)
    }

    /// Requests the list of managers as `caller`, with `history`.
    async fn present(&self, caller: &Credentials, history: ManagerHistory) -> Result<(), AttackBlockReason> {
        let channel = Box::pin(connect(&self.cluster.managers[0].address, None)).await?;
        let mut client = EnrollmentClient::new(channel);
        let challenge = client.get_root(GetRootRequest {}).await?.into_inner().challenge;
        let message = SignaturePurpose::Discovery.message(&caller.certificate, &challenge);
        let request = GetManagersRequest {
            node_id: caller.certificate.subject().node.to_wire(),
            // A worker that names its listed key gets the list as a worker, and its history is not read.
            key_id: vec![0; 32],
            signature: Signer::sign(&caller.key, &message).expect("a valid key can sign"),
            certificate: caller.certificate.der().to_vec(),
            chain: caller.chain.clone(),
            advertise: String::new(),
            history: Some(history),
            challenge,
        };
        client.get_managers(request).await?;
        Ok(())
    }
}
