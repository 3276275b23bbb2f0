//! The gRPC service with which users log in and renew their certificates.
//!
//! A user's certificates are not committed, because only the key identifies a user. Each manager caches the
//! certificates that it has signed, so CI jobs that share a credential cost neither commits nor signatures.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Mutex;

use bulkhead_identity::Certificate;
use bulkhead_identity::enrollment::join_token::JoinTokenSecret;
use bulkhead_identity::enrollment::reenroll::{SignaturePurpose, verify_proof};
use bulkhead_identity::x509::bundle::RootCertificate;
use bulkhead_identity::x509::csr::PublicKey;
use bulkhead_platform::environment::millis;
use bulkhead_platform::sync::lock;
use bulkhead_proto::wire::authentication_server::{Authentication, AuthenticationServer};
use bulkhead_proto::wire::{self, Cluster, EnrollResponse, User};
use bulkhead_proto::{KeyId, NodeId, Role, limits};
use bulkhead_raft::state::State;
use tonic::{Request, Response, Status};
use zeroize::Zeroizing;

use super::{
    EnrollmentService, MAX_REQUEST_BYTES, RpcResult, format_ip, not_signed, parse_csr_key, request_id,
    require_found,
};
use crate::auth::authz::Principal;
use crate::auth::users::{self, AuthenticateError};
use crate::ca::login::{self, LoginError};
use crate::ca::{CertificateValidity, manager_addresses, trust};
use crate::context::MAX_CONFLICT_ATTEMPTS;
use crate::status_error::{contention_error, internal};

/// The service that issues users' certificates.
#[derive(Debug)]
pub(crate) struct AuthenticationService {
    enrollment: EnrollmentService,
    /// A cache of the newest certificate that this manager has signed for each user and key.
    certificates: Mutex<BTreeMap<(NodeId, KeyId), Certificate>>,
    /// A lock that is held while a user's certificate is signed, so that concurrent requests for the same key
    /// get the same certificate.
    signing: tokio::sync::Mutex<()>,
}

impl AuthenticationService {
    /// Returns the gRPC server for user logins. It shares the certificate authority and the issuer of
    /// challenges with the service `enrollment`.
    pub(crate) fn server(enrollment: EnrollmentService) -> AuthenticationServer<Self> {
        let service = Self {
            enrollment,
            certificates: Mutex::default(),
            signing: tokio::sync::Mutex::default(),
        };
        AuthenticationServer::new(service)
            .max_decoding_message_size(MAX_REQUEST_BYTES)
            .max_encoding_message_size(limits::MAX_MESSAGE_BYTES)
    }

    async fn register_credential(
        &self,
        request: wire::LoginRequest,
        from: Option<IpAddr>,
    ) -> Result<EnrollResponse, Status> {
        let context = &self.enrollment.context;
        let request_id = request_id(&request.request_id)?;
        let deny = |error: LoginError| {
            self.record_denial("login", &error, from);
            error.status()
        };
        let secret = JoinTokenSecret::from_wire(&Zeroizing::new(request.login_token_secret));
        let secret = secret.map_err(|_| deny(LoginError::Unknown))?;
        // The token is looked up first, so that a guess costs no signature verification.
        login::find_user(&self.enrollment.fresh_state()?, &secret).map_err(deny)?;
        let key = parse_csr_key(&request.csr)?;
        for _ in 0..MAX_CONFLICT_ATTEMPTS {
            let state = self.enrollment.fresh_state()?;
            let (user, step) = login::plan(&state, &secret, key.key_id(), context.now_ms()).map_err(deny)?;
            let id = require_found(NodeId::try_from(user.id.as_slice()).ok())?;
            // Signing comes first, so that a failing external signer does not use up the token.
            let certificate = self.certificate(&state, id, &key).await?;
            let Some(step) = step else {
                return user_response(&state, user, certificate.der().to_vec());
            };
            let actor = format!("login/{id}");
            if let Some(index) = context.proposer.commit(&actor, request_id, step).await? {
                let (address, key) = (format_ip(from), key.key_id());
                tracing::info!(target: "audit", user = user.name, %key, address, index, "user logged in");
            }
        }
        Err(contention_error())
    }

    async fn renew(
        &self,
        request: &wire::RenewCredentialRequest,
        from: Option<IpAddr>,
    ) -> Result<EnrollResponse, Status> {
        let deny = |error: AuthenticateError| {
            self.record_denial("credential renewal", &error, from);
            error.status()
        };
        let state = self.enrollment.fresh_state()?;
        // The certificate needs no verification, because its key must be a credential of the user that it names.
        let is_proved = |presented: &Certificate| {
            let purpose = SignaturePurpose::RenewCredential;
            users::user_of(&state, presented).is_some()
                && self.enrollment.is_valid_challenge(&request.challenge)
                && verify_proof(presented, &request.challenge, purpose, &request.signature)
        };
        let presented = Certificate::from_der(&request.certificate).ok().filter(is_proved);
        let presented = presented.ok_or_else(|| deny(AuthenticateError::Unknown))?;
        let key = presented
            .public_key()
            .map_err(|_| deny(AuthenticateError::Unknown))?;
        let (id, now_ms) = (presented.subject().node, self.enrollment.context.now_ms());
        let (user, _) = users::authenticate(&state, id, key.key_id(), now_ms).map_err(deny)?;
        let certificate = self.certificate(&state, id, &key).await?;
        user_response(&state, user, certificate.der().to_vec())
    }

    /// Returns a certificate for a key of `user` from the current root CA. Reuses a recently signed
    /// certificate if there is one.
    async fn certificate(&self, state: &State, user: NodeId, key: &PublicKey) -> Result<Certificate, Status> {
        let cluster = require_found(state.cluster())?;
        let now_ms = self.enrollment.context.now_ms();
        let cached = || {
            let cached = lock(&self.certificates).get(&(user, key.key_id())).cloned();
            cached.filter(|certificate| is_reusable(certificate, cluster, now_ms))
        };
        if let Some(certificate) = cached() {
            return Ok(certificate);
        }
        let _turn = self.signing.lock().await;
        if let Some(certificate) = cached() {
            return Ok(certificate);
        }
        let validity = CertificateValidity::of_role(Role::User, cluster, now_ms);
        let signed = self
            .enrollment
            .ca
            .issue(cluster, user, Role::User, key, validity)
            .await;
        let certificate = Certificate::from_der(&signed.map_err(not_signed)?.certificate);
        let certificate = certificate.map_err(|error| internal("signed an invalid certificate", &error))?;
        let mut certificates = lock(&self.certificates);
        certificates.retain(|&(user, key), _| users::authenticate(state, user, key, now_ms).is_ok());
        certificates.insert((user, key.key_id()), certificate.clone());
        Ok(certificate)
    }

    fn record_denial(&self, action: &str, reason: &dyn std::error::Error, from: Option<IpAddr>) {
        tracing::warn!(target: "audit", address = format_ip(from), %reason, "{action} denied");
        let notes = &self.enrollment.context.notes;
        notes.record_denial("anonymous", from, format_args!("{action}: {reason}"));
    }
}

/// Returns whether a cached user certificate is recent enough to be returned again. Clients renew after half
/// of the validity period, so its age must be well below that.
fn is_reusable(certificate: &Certificate, cluster: &Cluster, now_ms: i64) -> bool {
    let age_ms = now_ms.saturating_sub(certificate.not_before_ms());
    let issuer = RootCertificate::from_der(trust::issuer(cluster).root);
    (0..millis(limits::USER_CERTIFICATE_VALIDITY) / 4).contains(&age_ms)
        && issuer.is_ok_and(|root| root.is_issuer_of(certificate))
}

/// Builds the response that delivers a certificate to a user.
pub(crate) fn user_response(
    state: &State,
    user: &User,
    certificate: Vec<u8>,
) -> Result<EnrollResponse, Status> {
    let cluster = require_found(state.cluster())?;
    Ok(EnrollResponse {
        certificate,
        roots: trust::roots(cluster),
        chain: trust::chain(cluster),
        cluster_id: cluster.id.clone(),
        node_id: user.id.clone(),
        role: wire::Role::User.into(),
        managers: manager_addresses(state),
        epoch: cluster.epoch,
        index: state.index(),
        name: user.name.clone(),
        ..Default::default()
    })
}

#[tonic::async_trait]
impl Authentication for AuthenticationService {
    async fn login(&self, request: Request<wire::LoginRequest>) -> RpcResult<EnrollResponse> {
        let from = Principal::of(&request)?.ip();
        self.register_credential(request.into_inner(), from)
            .await
            .map(Response::new)
    }

    async fn renew_credential(
        &self,
        request: Request<wire::RenewCredentialRequest>,
    ) -> RpcResult<EnrollResponse> {
        let from = Principal::of(&request)?.ip();
        self.renew(request.get_ref(), from).await.map(Response::new)
    }

    async fn get_root_history(
        &self,
        _: Request<wire::GetRootHistoryRequest>,
    ) -> RpcResult<wire::RootHistory> {
        let state = self.enrollment.context.replica.state();
        let cluster = require_found(state.cluster())?;
        Ok(Response::new(wire::RootHistory {
            roots: trust::roots(cluster),
            cross_certificates: cluster.root_history.clone(),
        }))
    }
}
