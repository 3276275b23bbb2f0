//! Sets and removes the webhook and the heartbeat URL. Like a registry's password, a URL is stored as a secret that is never
//! sent to a worker.

use bulkhead_proto::Code;
use bulkhead_proto::feature::GatedFeature;
use bulkhead_proto::wire::{ChangeResponse, Cluster, Kind, UpdateClusterRequest, Webhook, WebhookChange};
use bulkhead_raft::state::State;
use tonic::{Request, Status};
use zeroize::Zeroizing;

use crate::api::control::access::users::LastingAccess;
use crate::api::control::change::{PlannedTransaction, cluster};
use crate::api::control::workloads::secrets::delete_owned_secret;
use crate::api::control::{ControlResult, ControlService, check, ids};
use crate::auth::authz::Principal;
use crate::keys::key_ring::KeyRing;
use crate::keys::secrets::owned_secret;
use crate::status_error::failed_precondition;
use crate::webhook::{WebhookPurpose, WebhookReceiver};

impl ControlService {
    /// Tests the new URLs in `request`, and commits them together with the cluster object that `update` returns.
    pub(crate) async fn change_cluster_and_webhooks(
        &self,
        mut request: Request<UpdateClusterRequest>,
        update: impl Fn(&State, &Cluster, &UpdateClusterRequest) -> Result<Cluster, Status>,
    ) -> ControlResult<ChangeResponse> {
        let changes = UrlChange::take_all(request.get_mut());
        if changes.is_empty() {
            return self.change_cluster(request, update).await;
        }
        self.require_permanent(&Principal::of(&request)?, LastingAccess::Webhook)?;
        let current = cluster(&self.state())?.clone();
        GatedFeature::Webhooks.require(current.feature_version)?;
        if !super::is_retry(&current, &request.get_ref().request_id) {
            for change in &changes {
                Box::pin(change.test(&current.id)).await?;
            }
        }
        let decide = |state: &State, request: &UpdateClusterRequest| {
            let old = cluster(state)?;
            let plan = PlannedTransaction::done(old);
            if super::is_retry(old, &request.request_id) {
                return Ok(plan);
            }
            // The cluster object is written even if it is unchanged, because it remembers the request.
            let plan = plan.unless_changed(old).replace(update(state, old, request)?);
            changes.iter().try_fold(plan, |plan, change| {
                change.add_to(plan, state, &request.request_id, &self.context.key_ring)
            })
        };
        self.change(request, Kind::Cluster, decide).await
    }
}

/// A requested change of one URL.
struct UrlChange {
    purpose: WebhookPurpose,
    /// The new URL, or `None` to remove it.
    url: Option<Zeroizing<Vec<u8>>>,
    ca: Vec<u8>,
}

impl UrlChange {
    fn take_all(request: &mut UpdateClusterRequest) -> Vec<Self> {
        let requested = [
            (WebhookPurpose::Alerts, request.webhook.take()),
            (WebhookPurpose::Heartbeat, request.heartbeat.take()),
        ];
        let changes = requested.into_iter().filter_map(|(purpose, change)| {
            let WebhookChange { url, ca } = change?;
            let url = (!url.is_empty() || !ca.is_empty()).then(|| Zeroizing::new(url));
            Some(Self { purpose, url, ca })
        });
        changes.collect()
    }

    async fn test(&self, cluster_id: &[u8]) -> Result<(), Status> {
        let Some(url) = &self.url else { return Ok(()) };
        let name = self.purpose.name();
        let receiver =
            WebhookReceiver::new(url, &self.ca).map_err(|error| check::invalid(name, &error.to_string()))?;
        receiver.call(self.purpose.test_message(cluster_id)).await.map_err(|error| {
            failed_precondition(
                Code::WebhookFailed,
                format!("the test of the {name} URL failed, so no setting was changed: {error}"),
                "check the URL, the managers' outbound network and their HTTPS_PROXY; for a private CA, add --webhook-ca FILE",
            )
        })
    }

    fn add_to(
        &self,
        mut plan: PlannedTransaction,
        state: &State,
        request: &[u8],
        ring: &KeyRing,
    ) -> Result<PlannedTransaction, Status> {
        let name = self.purpose.name();
        let mut alerts = Vec::new();
        if let Some(old) = state.unrestricted().named::<Webhook>(name) {
            plan = delete_owned_secret(plan.unless_changed(old).delete(old), state, &old.secret_id);
            alerts.clone_from(&old.alerts);
        }
        let Some(url) = &self.url else { return Ok(plan) };
        // The new URL may belong to another receiver.
        for alert in &mut alerts {
            alert.is_announced = false;
        }
        let secret_id = ids::derive(state, request, Kind::Secret, name);
        let secret = owned_secret(
            secret_id,
            (&format!("{name}-url"), "webhook", name),
            url,
            cluster(state)?,
            ring,
        )?;
        Ok(plan.create(secret).create(Webhook {
            id: ids::derive(state, request, Kind::Webhook, name).to_vec(),
            name: name.to_owned(),
            secret_id: secret_id.to_vec(),
            ca: self.ca.clone(),
            alerts,
            ..Default::default()
        }))
    }
}
