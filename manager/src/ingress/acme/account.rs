//! Registers ACME accounts, and replaces their keys (RFC 8555, section 7.3).

use std::sync::Arc;
use std::time::Duration;

use bulkhead_proto::wire::{AcmeAccount, AcmeAuthority, CertificateFailureKind as Kind, Cluster};
use http::Uri;
use instant_acme::{Account, AccountCredentials, Error, Key, NewAccount};
use rustls::pki_types::PrivateKeyDer;
use zeroize::Zeroizing;

use super::client::{AcmeClient, MAX_URL_BYTES, is_problem};
use super::{AcmeError, AcmeNetwork, within};
use crate::context::ManagerContext;
use crate::ingress::controller::CertificateLeader;
use crate::ingress::{account_at, directory_of, exposure, retry, x509};
use crate::keys::key_ring::{KeyRing, KeyRingError, cluster_object_key};
use crate::plan::AtomicChangeSet;

/// Ends before the timeout of `cluster update`, so that the user gets the reason.
const REGISTRATION_TIMEOUT: Duration = Duration::from_secs(12);
/// Number of authorities whose accounts are kept, so that their certificates can be revoked.
const MAX_ACCOUNTS: usize = 8;

type Pkcs8 = Zeroizing<Vec<u8>>;

/// An account that its authority has just confirmed.
pub(crate) struct Registration {
    authority: AcmeAuthority,
    caa_identity: String,
    account: Account,
    /// The account's key, unless it is the stored one.
    new_key: Option<AccountCredentials>,
}

impl Registration {
    /// Confirms the cluster's account at `authority`, or creates one, which accepts the authority's terms.
    pub(crate) async fn obtain(
        context: &ManagerContext,
        network: Arc<dyn AcmeNetwork>,
        authority: &AcmeAuthority,
    ) -> Result<Self, AcmeError> {
        let is_https = |url: Uri| {
            url.scheme_str() == Some("https")
                && url
                    .authority()
                    .is_some_and(|server| !server.as_str().contains('@'))
        };
        if authority.directory_url.len() > MAX_URL_BYTES
            || !authority.directory_url.parse().is_ok_and(is_https)
        {
            let why = format!(
                "the URL must begin with https://, and have no password and at most {MAX_URL_BYTES} bytes"
            );
            return Err(AcmeError::new(Kind::Rejected, why));
        }
        within(
            REGISTRATION_TIMEOUT,
            Self::request(context, network, authority, KeyAction::Keep),
        )
        .await
    }

    async fn request(
        context: &ManagerContext,
        network: Arc<dyn AcmeNetwork>,
        authority: &AcmeAuthority,
        action: KeyAction,
    ) -> Result<Self, AcmeError> {
        let stored_key = load(context, &authority.directory_url)?.map(|(_, pkcs8)| pkcs8);
        let client = AcmeClient::new(context, network, authority.clone());
        let found = Box::pin(find_or_create(&client, stored_key, action)).await;
        let (account, new_key) = found.map_err(|error| client.explain(&error))?;
        Ok(Self {
            authority: authority.clone(),
            caa_identity: client.caa_identity(),
            account,
            new_key,
        })
    }

    /// Makes this the account that orders certificates.
    pub(crate) fn select(&self, cluster: &mut Cluster, ring: &KeyRing) -> Result<(), KeyRingError> {
        let accounts = &mut cluster.ingress.get_or_insert_default().accounts;
        let position = accounts
            .iter()
            .position(|account| directory_of(account) == self.authority.directory_url);
        let mut account = position
            .map(|position| accounts.remove(position))
            .unwrap_or_default();
        if accounts.len() >= MAX_ACCOUNTS {
            accounts.remove(0);
        }
        account.authority = Some(self.authority.clone());
        self.update(&mut account, cluster, ring)?;
        cluster.ingress.get_or_insert_default().accounts.push(account);
        Ok(())
    }

    fn update(
        &self,
        stored: &mut AcmeAccount,
        cluster: &Cluster,
        ring: &KeyRing,
    ) -> Result<(), KeyRingError> {
        if let Some(credentials) = &self.new_key {
            let pkcs8 = credentials.private_key().secret_pkcs8_der();
            stored.key = Some(x509::seal_key(
                ring,
                cluster,
                cluster_object_key(cluster)?,
                pkcs8,
            )?);
            stored.url = self.account.id().to_owned();
            stored.thumbprint = self.account.key_thumbprint().to_owned();
        }
        stored.caa_identity.clone_from(&self.caa_identity);
        (stored.is_rejected, stored.failure) = (false, None);
        Ok(())
    }
}

#[derive(Clone, Copy)]
enum KeyAction {
    Keep,
    /// Keeps the account's URL, which CAA records name.
    Change,
}

async fn find_or_create(
    client: &AcmeClient,
    stored_key: Option<Pkcs8>,
    action: KeyAction,
) -> Result<(Account, Option<AccountCredentials>), Error> {
    if let Some(pkcs8) = stored_key {
        let key = (
            Key::from_pkcs8_der(pkcs8.as_slice().into())?,
            PrivateKeyDer::Pkcs8(pkcs8.to_vec().into()),
        );
        match (
            client.builder().from_key(key, client.directory_url()).await,
            action,
        ) {
            (Ok((account, _)), KeyAction::Keep) => return Ok((account, None)),
            (Ok((mut account, _)), KeyAction::Change) => {
                let credentials = account.update_key().await?;
                return Ok((account, Some(credentials)));
            }
            // The account was deactivated, or has a key that this state lacks, as after the restore of an old backup.
            (Err(error), _) if is_problem(&error, &["accountDoesNotExist", "unauthorized"]) => {}
            (Err(error), _) => return Err(error),
        }
    }
    let request = NewAccount {
        contact: &[],
        terms_of_service_agreed: true,
        only_return_existing: false,
    };
    let (account, credentials) = client
        .builder()
        .create(&request, client.directory_url(), None)
        .await?;
    Ok((account, Some(credentials)))
}

/// Returns the stored account at an authority, with its key.
pub(super) fn load(
    context: &ManagerContext,
    directory_url: &str,
) -> Result<Option<(AcmeAccount, Pkcs8)>, AcmeError> {
    let state = context.replica.state();
    let Some((cluster, account)) = state.cluster().zip(account_at(&state, directory_url)) else {
        return Ok(None);
    };
    let pkcs8 = x509::open_key(
        &context.key_ring,
        cluster,
        cluster_object_key(cluster)?,
        account.key.as_ref(),
    )?;
    Ok(Some((account.clone(), pkcs8)))
}

/// Replaces a key that a former manager knows, or an account that the authority no longer accepts.
pub(in crate::ingress) async fn repair(
    leader: CertificateLeader,
    account: AcmeAccount,
) -> Result<(), AcmeError> {
    let context = &leader.context;
    let is_exposed = context
        .replica
        .state()
        .cluster()
        .is_some_and(|cluster| exposure::is_known_to_former_manager(cluster, account.key.as_ref()));
    let action = if is_exposed {
        KeyAction::Change
    } else {
        KeyAction::Keep
    };
    let authority = account.authority.clone().unwrap_or_default();
    let outcome = Registration::request(context, leader.network.clone(), &authority, action).await;
    let stored = edit(&leader, &account, |stored, cluster| match &outcome {
        Ok(registration) => registration.update(stored, cluster, &context.key_ring),
        Err(error) => {
            stored.failure = Some(retry::next_failure(
                stored.failure.as_ref(),
                error,
                context.now_ms(),
            ));
            Ok(())
        }
    });
    stored.await
}

/// Commits an edit of `account`, unless its key has changed.
pub(super) async fn edit(
    leader: &CertificateLeader,
    account: &AcmeAccount,
    edit: impl Fn(&mut AcmeAccount, &Cluster) -> Result<(), KeyRingError>,
) -> Result<(), AcmeError> {
    let committed = leader.commit(|state| {
        let old = state.cluster().ok_or_else(AcmeError::obsolete)?;
        let mut new = old.clone();
        let mut accounts = new.ingress.get_or_insert_default().accounts.iter_mut();
        let stored = accounts.find(|stored| stored.thumbprint == account.thumbprint);
        edit(stored.ok_or_else(AcmeError::obsolete)?, old)?;
        Ok(AtomicChangeSet::replacing(old, new))
    });
    committed.await
}
