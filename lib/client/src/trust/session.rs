//! Prepares a change to the trust metadata, shows it, signs it and publishes it.

use bulkhead_proto::text::printable;
use bulkhead_proto::wire::PendingTrustChange;
use bulkhead_trust::{
    ExpiryCheck, MetadataChange, MetadataFiles, PublicKey, RepositoryEditor, RoleSigners, RootDocument,
    SignatureRequirement, Target, TargetsDocument, TrustError, TrustPolicy, TrustedRepository, role,
};
use bytes::Bytes;

use super::keys::{SigningBasis, SigningKeys};
use super::pin::PinnedTrustMetadata;
use super::remote::{MAX_ATTEMPTS, RemoteTufRepository, change_of, load_pin, send};
use super::review::{SigningReviewScope, TargetNotes, describe, version_of};
use super::{DigestOrigin, TargetToSign};
use crate::environment::SIGNING_KEY_VARIABLE;
use crate::error::{ClientError, Code};
use crate::frontend::{Event, Frontend};
use crate::{Client, ClientConfig, text};

/// The result of submitting a signed change to the TUF metadata.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TrustChangeOutcome {
    /// The change is in effect.
    Published,
    /// The change waits for more signatures, under this ID.
    Pending(String),
}

/// The versions of the two roles that decide which signatures count: the root and `targets`.
type PolicyVersions = [(&'static str, u64); 2];

/// The verified TUF metadata of the selected cluster, and the signing keys that this machine has for it.
///
/// A session signs only under the root and the policy with which it was opened, or that it has published itself. What it has
/// verified under one policy may be revoked, or signed with a removed key, under the next.
#[derive(Debug)]
pub struct SigningSession {
    pub remote: RemoteTufRepository,
    policy: TrustPolicy,
    policy_versions: PolicyVersions,
    config: ClientConfig,
    /// The signing keys. They are loaded on first use, because most commands sign nothing.
    keys: Option<SigningKeys>,
    pub notes: TargetNotes,
    /// Whether a target lookup needed a delegated TUF role that this user may not read.
    pub(crate) has_hidden_roles: bool,
    /// Whether signing is a side effect of the user's command. `--yes` then does not vouch for the managers' word.
    pub(crate) is_deployment: bool,
    /// Whether the change is `trust init`, which needs no pinned root, shows every entry, and never waits for other key holders.
    is_init: bool,
    /// The description of the change that the user has confirmed.
    confirmed: Vec<String>,
}

impl SigningSession {
    /// Fetches the cluster's TUF metadata, and verifies it against the metadata that this machine has pinned.
    pub async fn open(client: &Client) -> Result<Self, ClientError> {
        Self::new(
            Box::pin(RemoteTufRepository::open(client)).await?,
            client.config.clone(),
        )
    }

    /// Like [`Self::open`], for `trust init`. The new root is pinned on this machine even with `BULKHEAD_CREDENTIAL`, so that
    /// the credential which is exported afterward gets it.
    pub async fn open_for_init(client: &Client) -> Result<Self, ClientError> {
        let mut connection = client.connection.clone();
        let mut pin = Box::pin(load_pin(client, &mut connection)).await?;
        if pin.is_empty() {
            pin = PinnedTrustMetadata::load(&client.config.directory, &pin.cluster.to_string())?;
        }
        let remote = Box::pin(RemoteTufRepository::open_with(connection, pin)).await?;
        let mut session = Self::new(remote, client.config.clone())?;
        session.is_init = true;
        // That key would sign the new root as the successor of any root with this key, even in another cluster.
        if session.remote.key_holders_root().is_none() && session.holds_key_of(role::ROOT)? {
            return Err(ClientError::new(
                Code::UnverifiedMetadata,
                "trust metadata",
                "the managers' own trust root lists a signing key of this machine",
                "do not run 'trust init' in this cluster, because a manager is compromised",
            ));
        }
        Ok(session)
    }

    /// Signs a root under which every client accepts `version`, which was signed while the clocks were ahead.
    pub async fn accept_version(
        client: &Client,
        frontend: &mut dyn Frontend,
        version: u64,
    ) -> Result<TrustChangeOutcome, ClientError> {
        let mut connection = client.connection.clone();
        let pin = Box::pin(load_pin(client, &mut connection)).await?;
        let remote = Box::pin(RemoteTufRepository::open_accepting(connection, pin, version)).await?;
        let mut session = Self::new(remote, client.config.clone())?;
        session.require_key_holders()?;
        // A CLI of release 0.1 would drop the offset, and can no longer sign once the metadata names its cluster.
        if session.remote.id_to_name().is_none() {
            let reason = "accepting a version from the future needs feature version 2";
            let help = "finish the upgrade; 'bulkhead status' shows the next step";
            return Err(ClientError::new(Code::Unsupported, "trust renew", reason, help));
        }
        let now_ms = text::now_ms();
        let edit = |editor: &mut RepositoryEditor<'_>| editor.raise_version_offset(version, now_ms);
        Box::pin(session.submit(frontend, "accept a version from the future", edit)).await
    }

    /// Starts a session on a repository that is already verified.
    pub fn new(remote: RemoteTufRepository, config: ClientConfig) -> Result<Self, ClientError> {
        Ok(Self {
            policy: remote.repository().policy()?,
            policy_versions: policy_versions(remote.repository()),
            remote,
            config,
            keys: None,
            notes: TargetNotes::default(),
            has_hidden_roles: false,
            is_deployment: false,
            is_init: false,
            confirmed: Vec::new(),
        })
    }

    /// Returns the trust policy.
    pub fn policy(&self) -> &TrustPolicy {
        &self.policy
    }

    /// Returns the public signing key of the managers, as they report it.
    pub fn manager_key(&self) -> Result<PublicKey, ClientError> {
        self.remote.manager_key()
    }

    /// Returns the TUF root. Fails if the managers' key still signs it, which is the case before
    /// `trust init`.
    pub fn require_key_holders(&self) -> Result<&Bytes, ClientError> {
        self.remote.key_holders_root().ok_or_else(|| {
            let reason = "the managers still hold all signing keys of this cluster";
            ClientError::new(
                Code::NoSigningKey,
                "trust",
                reason,
                "create your own keys with 'bulkhead trust init'",
            )
        })
    }

    /// Returns the keys of the top-level roles and of the roles that `targets` delegates to.
    pub fn roles(&self) -> Result<Vec<(String, RoleSigners)>, ClientError> {
        let files = self.remote.repository().accepted_files();
        let root = RootDocument::parse(&files[role::ROOT])?;
        let top_level = |name: &str| Some((name.to_owned(), root.signers(name)?));
        let delegations = TargetsDocument::parse(role::TARGETS, &files[role::TARGETS])?.delegations();
        let mut roles = Vec::from_iter([role::ROOT, role::TARGETS].into_iter().filter_map(top_level));
        roles.extend(
            delegations
                .into_iter()
                .map(|delegation| (delegation.role, delegation.signers)),
        );
        roles.extend(
            [role::SNAPSHOT, role::TIMESTAMP]
                .into_iter()
                .filter_map(top_level),
        );
        Ok(roles)
    }

    /// Returns the keys that this machine can sign with.
    pub fn keys(&mut self) -> Result<&mut SigningKeys, ClientError> {
        let keys = match self.keys.take() {
            Some(keys) => keys,
            None => SigningKeys::load(&self.config)?,
        };
        Ok(self.keys.insert(keys))
    }

    /// Returns the signed TUF target at `path`. A target in an expired delegated role counts as missing, so
    /// that it is signed again.
    pub async fn find(&mut self, path: &str) -> Result<Option<Target>, ClientError> {
        let found = self
            .remote
            .read(|repository, files| repository.find(path, files, ExpiryCheck::Skip));
        let found = match Box::pin(found).await {
            Err(error) if error.code() == Code::NotFound => return self.find_in_stack_role(path).await,
            found => found?,
        };
        let now = text::now_ms();
        let current = found.filter(|entry| {
            entry.expires_at_ms > now || role::delegator_of(&entry.first_to_expire) == role::ROOT
        });
        Ok(current.and_then(|entry| entry.target()))
    }

    /// Looks up the TUF target `path` only in the delegated role of its stack. A user who is limited to one
    /// stack may not read the other delegated roles.
    async fn find_in_stack_role(&mut self, path: &str) -> Result<Option<Target>, ClientError> {
        self.has_hidden_roles = true;
        let Some((stack, _)) = path.strip_prefix("stacks/").and_then(|rest| rest.split_once('/')) else {
            return Ok(None);
        };
        match Box::pin(self.read_stack_role(stack, path, text::now_ms())).await {
            Err(error) if error.code() == Code::NotFound => Ok(None),
            found => found,
        }
    }

    /// Like [`Self::find`], for a path of `stack` whose absence matters. An expired signature counts, and this fails if a
    /// manager withholds the role of that stack from a holder of its key.
    pub(crate) async fn find_own(&mut self, stack: &str, path: &str) -> Result<Option<Target>, ClientError> {
        let found = self
            .remote
            .read(|repository, files| repository.find(path, files, ExpiryCheck::Skip));
        match Box::pin(found).await {
            Err(error) if error.code() == Code::NotFound => {}
            found => return Ok(found?.and_then(|entry| entry.target())),
        }
        self.has_hidden_roles = true;
        if stack.is_empty() {
            return Ok(None);
        }
        let found = Box::pin(self.read_stack_role(stack, path, i64::MIN)).await;
        let is_hidden = found.as_ref().is_err_and(|error| error.code() == Code::NotFound);
        if is_hidden && !self.holds_key_of(&role::for_stack(stack))? {
            return Ok(None);
        }
        found
    }

    /// Returns the target at `path` in the delegated role of `stack`, unless that role had expired at `at_ms`.
    async fn read_stack_role(
        &mut self,
        stack: &str,
        path: &str,
        at_ms: i64,
    ) -> Result<Option<Target>, ClientError> {
        let name = role::for_stack(stack);
        let found = self.remote.read(|repository, files| {
            let is_current = repository.role_status(&name, files)?.expires_at_ms > at_ms;
            Ok(RepositoryEditor::new(repository, files)
                .target(&name, path)?
                .filter(|_| is_current))
        });
        Box::pin(found).await
    }

    /// Signs the TUF targets that are not signed yet. Signs in the delegated role of `stack` if this machine has one
    /// of its keys, and otherwise in the role `cluster`.
    ///
    /// Fails with [`Code::SignaturesMissing`] if the change needs more signatures from other people.
    pub async fn sign_targets(
        &mut self,
        frontend: &mut dyn Frontend,
        stack: &str,
        targets: &[TargetToSign],
    ) -> Result<(), ClientError> {
        let mut unsigned = self.unsigned(targets).await?;
        if self.has_hidden_roles {
            // What this user cannot sign may be signed in a role that it cannot read. The managers deny it otherwise.
            let has_key = self.holds_key_of(&role::for_stack(stack))?;
            unsigned.retain(|(path, _)| has_key && is_in_stack(path, stack));
            self.notes
                .origins
                .retain(|path, _| has_key && is_in_stack(path, stack));
        }
        if unsigned.is_empty() {
            return Ok(());
        }
        let role = self.role_for(stack, &unsigned)?;
        let add = |editor: &mut RepositoryEditor<'_>| {
            unsigned
                .iter()
                .try_for_each(|(path, target)| editor.add_target(&role, path, *target))
        };
        let description = format!("sign {}", unsigned[0].0);
        match Box::pin(self.submit(frontend, &description, add)).await? {
            TrustChangeOutcome::Published => Ok(()),
            TrustChangeOutcome::Pending(id) => {
                let help = format!(
                    "ask another key holder to run 'bulkhead trust approve {id}'; then repeat this command"
                );
                let reason = format!("role {role} needs more signatures than this machine can make");
                Err(ClientError::new(
                    Code::SignaturesMissing,
                    format!("change {id}"),
                    reason,
                    help,
                ))
            }
        }
    }

    /// Removes the TUF target `path` of `stack`, if it is signed. Fails unless this machine's keys are enough for that.
    pub(crate) async fn withdraw_target(
        &mut self,
        frontend: &mut dyn Frontend,
        stack: &str,
        path: &str,
    ) -> Result<(), ClientError> {
        if self.find_own(stack, path).await?.is_none() {
            return Ok(());
        }
        let mut roles = Vec::new();
        for name in [role::for_stack(stack), role::CLUSTER.to_owned()] {
            if self.holds_key_of(&name)? {
                roles.push(name);
            }
        }
        let remove = |editor: &mut RepositoryEditor<'_>| {
            roles
                .iter()
                .try_for_each(|name| editor.remove_target(name, path).map(drop))
        };
        if !roles.is_empty() {
            Box::pin(self.submit(frontend, &format!("withdraw {path}"), remove)).await?;
        }
        if self.find_own(stack, path).await?.is_none() {
            return Ok(());
        }
        let reason = "this machine's keys are not enough to remove the signature";
        Err(ClientError::new(
            Code::SignaturesMissing,
            path,
            reason,
            "ask another key holder",
        ))
    }

    /// Returns whether [`Self::sign_targets`] skips `path`, because the user of one stack cannot sign it.
    pub(crate) fn leaves_to_others(&mut self, stack: &str, path: &str) -> Result<bool, ClientError> {
        if !self.has_hidden_roles {
            return Ok(false);
        }
        let has_key = self.holds_key_of(&role::for_stack(stack))?;
        Ok(!(has_key && is_in_stack(path, stack)))
    }

    /// Returns the TUF targets that are not signed yet, and remembers where their digests came from for the
    /// signing prompt.
    pub async fn unsigned(&mut self, targets: &[TargetToSign]) -> Result<Vec<(String, Target)>, ClientError> {
        let mut unsigned = Vec::new();
        for (path, target, origin) in targets {
            if self.find(path).await? != Some(*target) {
                self.notes.origins.insert(path.clone(), origin.clone());
                unsigned.push((path.clone(), *target));
            }
        }
        Ok(unsigned)
    }

    pub(crate) fn holds_key_of(&mut self, role: &str) -> Result<bool, ClientError> {
        let (roles, keys) = (self.roles()?, self.keys()?);
        Ok(roles
            .iter()
            .any(|(name, signers)| name == role && keys.count_of(&signers.keys) > 0))
    }

    /// Fails unless this machine's keys confirm `stack`, which a manager has reported as the only stack of the user.
    pub fn check_reported_stack(&mut self, stack: &str) -> Result<(), ClientError> {
        let (roles, keys) = (self.roles()?, self.keys()?);
        let held = roles
            .iter()
            .filter(|(_, signers)| keys.count_of(&signers.keys) > 0);
        if !held.map(|(name, _)| name).any(|name| signs_outside(name, stack)) {
            return Ok(());
        }
        Err(ClientError::new(
            Code::NotSigned,
            format!("stack {stack}"),
            "a manager reports that you may deploy only this stack, but the keys of this machine can also sign for others",
            "name the stack with --stack; if you may deploy other stacks, that manager may be compromised",
        ))
    }

    fn role_for(&mut self, stack: &str, targets: &[(String, Target)]) -> Result<String, ClientError> {
        let own_role = role::for_stack(stack);
        let (has_own_key, has_cluster_key) =
            (self.holds_key_of(&own_role)?, self.holds_key_of(role::CLUSTER)?);
        match targets.iter().find(|(path, _)| !is_in_stack(path, stack)) {
            None if has_own_key => Ok(own_role),
            Some((path, _)) if has_own_key && !has_cluster_key => {
                let reason = format!(
                    "the key of stack {stack} cannot sign {path}, which belongs to no stack or to another"
                );
                let help = format!(
                    "store the image in the stack with 'bulkhead image pull --stack {stack}', or have a holder of the \
                     cluster's key run 'bulkhead trust sign'"
                );
                Err(ClientError::new(
                    Code::NoSigningKey,
                    format!("role {own_role}"),
                    reason,
                    help,
                ))
            }
            _ => Ok(role::CLUSTER.to_owned()),
        }
    }

    /// Applies `edit` to the current TUF metadata, asks the user to confirm the change, and signs and
    /// publishes it. If another change is published first, starts over, and asks again only if the change is
    /// now different. Fails at once with [`Code::Conflict`] if that other change was to the root or the policy.
    pub async fn submit(
        &mut self,
        frontend: &mut dyn Frontend,
        description: &str,
        edit: impl Fn(&mut RepositoryEditor<'_>) -> Result<(), TrustError>,
    ) -> Result<TrustChangeOutcome, ClientError> {
        let mut attempts = 1;
        loop {
            let change = self.prepare(&edit).await?;
            if !self.is_init
                && let Some(id) = Box::pin(self.find_own_pending(&change)).await?
            {
                return Ok(report_pending(frontend, &id));
            }
            match Box::pin(self.sign_and_send(frontend, &text::new_id(), change, description)).await {
                Err(error) if error.code() == Code::Conflict && attempts < MAX_ATTEMPTS => attempts += 1,
                outcome => return outcome,
            }
            self.remote.refresh(Vec::new()).await?;
            check_same_policy(self.remote.repository(), self.policy_versions)?;
        }
    }

    /// Applies `edit` like [`Self::submit`], but has the managers sign it. They do that for an administrator until
    /// `trust init`.
    pub async fn submit_to_managers(
        &mut self,
        frontend: &mut dyn Frontend,
        description: &str,
        edit: impl Fn(&mut RepositoryEditor<'_>) -> Result<(), TrustError>,
    ) -> Result<TrustChangeOutcome, ClientError> {
        let edit = |editor: &mut RepositoryEditor<'_>| {
            editor.use_versions_from(role::managers_version(text::now_ms()));
            edit(editor)
        };
        let change = self.prepare(&edit).await?;
        let (_, review) = self.review(&change).await?;
        show_review(frontend, &review);
        frontend.confirm("Have the managers sign this change?")?;
        self.send(frontend, &text::new_id(), &change, description).await
    }

    async fn prepare(
        &mut self,
        edit: &impl Fn(&mut RepositoryEditor<'_>) -> Result<(), TrustError>,
    ) -> Result<MetadataChange, ClientError> {
        let cluster = self.remote.id_to_name();
        let prepared = self.remote.read(|repository, files| {
            let mut editor = RepositoryEditor::new(repository, files);
            edit(&mut editor)?;
            editor.remove_expired_permits(text::now_ms());
            if let Some(cluster) = cluster {
                editor.name_cluster(cluster)?;
            }
            Ok(editor.finish(text::now_ms()))
        });
        Box::pin(prepared).await
    }

    /// Returns the ID of a pending change that has the same effect as `change`, and that this machine has already
    /// signed with all of its keys.
    async fn find_own_pending(&mut self, change: &MetadataChange) -> Result<Option<Vec<u8>>, ClientError> {
        let all: Vec<PendingTrustChange> = self.remote.connection.all().await?;
        if all.is_empty() {
            return Ok(None);
        }
        let (_, review) = self.review(change).await?;
        for pending in all {
            // Another user's malformed change must not block this one.
            let Ok((requirements, pending_review)) = self.review(&change_of(&pending)).await else {
                continue;
            };
            let keys = self.keys()?;
            let has_signed = requirements
                .iter()
                .any(|requirement| keys.count_of(&requirement.signed_by) > 0);
            if pending_review == review && has_signed && keys.select(&requirements).is_empty() {
                return Ok(Some(pending.id));
            }
        }
        Ok(None)
    }

    /// Shows a change, adds this machine's signatures after a confirmation, and sends it under the ID `id`.
    pub async fn sign_and_send(
        &mut self,
        frontend: &mut dyn Frontend,
        id: &[u8],
        mut change: MetadataChange,
        description: &str,
    ) -> Result<TrustChangeOutcome, ClientError> {
        let (requirements, review) = self.review(&change).await?;
        // No metadata may be fetched between this check and the signature.
        self.check_versions(&change).await?;
        let selected = self.keys()?.select(&requirements);
        if selected.is_empty() {
            return Err(no_key(&requirements, self.manager_key().ok().as_ref()));
        }
        let (pin, verified) = (self.remote.pin().clone(), self.remote.verified_files());
        let basis = if self.is_init {
            SigningBasis::FullReview
        } else {
            pin.check_signable(&verified, &change)?; // to fail before the prompt
            SigningBasis::Pinned(&pin, &verified)
        };
        let is_pipeline = !self.is_init && self.keys()?.includes_pipeline_key(&selected);
        let is_unattended = is_pipeline || (self.is_deployment && frontend.confirms_automatically());
        let unverified = self
            .notes
            .origins
            .iter()
            .find(|(_, origin)| !origin.is_verified());
        if let Some((path, origin)) = unverified.filter(|_| is_unattended) {
            return Err(unverified_error(path, origin));
        }
        if review != self.confirmed {
            show_review(frontend, &review);
            if !is_pipeline {
                frontend.confirm("Sign this change?")?;
            }
            self.confirmed = review;
        }
        let keys = self.keys()?;
        keys.sign(basis, &mut change, &requirements, frontend)?;
        keys.save_generated(frontend)?;
        self.send(frontend, id, &change, description).await
    }

    /// Fails unless this machine would sign `change` itself, if it had the keys.
    pub async fn check_signable(&mut self, change: &MetadataChange) -> Result<(), ClientError> {
        self.check_versions(change).await?;
        self.remote
            .pin()
            .check_signable(&self.remote.verified_files(), change)
    }

    /// Fails if the root or the policy has changed during this session, or if a version in `change` is in the future.
    async fn check_versions(&mut self, change: &MetadataChange) -> Result<(), ClientError> {
        let versions = self.policy_versions;
        let checked = self
            .remote
            .read(|repository, files| check_change(change, repository, files, versions, text::now_ms()));
        Box::pin(checked).await
    }

    /// Returns the signatures that a change needs, and the lines that describe it.
    pub async fn review(
        &mut self,
        change: &MetadataChange,
    ) -> Result<(Vec<SignatureRequirement>, Vec<String>), ClientError> {
        let notes = &self.notes;
        let scope = match self.is_init {
            true => SigningReviewScope::Everything,
            false => SigningReviewScope::Differences,
        };
        let review = self.remote.read(|repository, files| {
            let requirements = change.requirements(repository, files)?;
            let review = describe(change, &requirements, repository, files, scope, notes)?;
            Ok((requirements, review))
        });
        Box::pin(review).await
    }

    /// Sends a change with the signatures that it has, and tells the user the outcome.
    pub async fn send(
        &mut self,
        frontend: &mut dyn Frontend,
        id: &[u8],
        change: &MetadataChange,
        description: &str,
    ) -> Result<TrustChangeOutcome, ClientError> {
        let definitions = self.notes.definitions_to_send();
        if self.is_init {
            self.remote.expect_init(change)?;
        }
        if let Some(id) = send(&mut self.remote.connection, id, change, description, definitions).await? {
            let requirements = self
                .remote
                .read(|repository, files| change.requirements(repository, files));
            let requirements = Box::pin(requirements).await?;
            // `trust init` lacks only the signature of the managers themselves.
            if self.is_init || requirements.iter().all(SignatureRequirement::is_met) {
                return Err(ClientError::new(
                    Code::UnverifiedMetadata,
                    "trust metadata",
                    "a manager reports the change as pending, although it needs no signature of another key holder",
                    "run the command again; if this error remains, that manager may be compromised",
                ));
            }
            return Ok(report_pending(frontend, &id));
        }
        // Pin the new versions, so that a manager cannot take the change back.
        self.remote.refresh(Vec::new()).await?;
        let verified = self
            .remote
            .read(|repository, files| change.check_published(repository, files));
        Box::pin(verified).await?;
        self.policy = self.remote.repository().policy()?;
        for (name, version) in &mut self.policy_versions {
            if let Some(file) = change.files.get(*name) {
                *version = version_of(&file.content);
            }
        }
        frontend.info("the change is signed and published");
        Ok(TrustChangeOutcome::Published)
    }
}

fn policy_versions(repository: &TrustedRepository) -> PolicyVersions {
    [
        (role::ROOT, repository.root_version()),
        (role::TARGETS, repository.policy_version()),
    ]
}

/// Fails if the root or the policy is no longer `verified_under`. Versions never fall, so equal versions show that no other
/// policy was in effect in between.
fn check_same_policy(
    repository: &TrustedRepository,
    verified_under: PolicyVersions,
) -> Result<(), TrustError> {
    let current = policy_versions(repository);
    match verified_under.into_iter().find(|entry| !current.contains(entry)) {
        Some((name, _)) => Err(TrustError::Conflict {
            role: name.to_owned(),
        }),
        None => Ok(()),
    }
}

/// Checks that a session which has verified its inputs under `verified_under` may sign `change`.
fn check_change(
    change: &MetadataChange,
    repository: &mut TrustedRepository,
    files: &MetadataFiles,
    verified_under: PolicyVersions,
    now_ms: i64,
) -> Result<(), TrustError> {
    check_same_policy(repository, verified_under)?;
    change.check_versions(repository, files, now_ms)
}

/// Returns the error for a digest that would be signed on the managers' word, although no person reviews it.
fn unverified_error(path: &str, origin: &DigestOrigin) -> ClientError {
    let reason = format!(
        "nobody reviews this signature, so it cannot cover content that others may have replaced ({origin})"
    );
    let help = "run 'bulkhead stack pin' on your own machine and commit the lock file, or build or upload the content \
        on the machine that signs; or have a key holder run the command without --yes";
    ClientError::new(Code::NotSigned, path, reason, help)
}

pub(super) fn show_review(frontend: &mut dyn Frontend, review: &[String]) {
    let lines = review.iter().map(|line| printable(line)).collect();
    frontend.report(Event::SigningReview { lines });
}

fn report_pending(frontend: &mut dyn Frontend, id: &[u8]) -> TrustChangeOutcome {
    let id = text::short(&text::id(id));
    frontend.warn(&format!(
        "the change is pending, and has no effect until other key holders run 'bulkhead trust approve {id}'"
    ));
    TrustChangeOutcome::Pending(id)
}

/// Returns whether a key of the role `name` signs images and services that do not belong to `stack`.
fn signs_outside(name: &str, stack: &str) -> bool {
    name == role::CLUSTER || role::stack_of(name).is_some_and(|other| other != stack)
}

fn is_in_stack(path: &str, stack: &str) -> bool {
    path.starts_with(&format!("stacks/{stack}/"))
}

/// Returns the error for a change to which this machine can add no signature.
pub fn no_key(requirements: &[SignatureRequirement], manager_key: Option<&PublicKey>) -> ClientError {
    let unmet = Vec::from_iter(requirements.iter().filter(|requirement| !requirement.is_met()));
    let is_managers = |requirement: &&SignatureRequirement| {
        manager_key.is_some_and(|key| requirement.signers.keys.contains(key))
    };
    let Some(needed) = unmet.iter().find(|requirement| !is_managers(requirement)) else {
        let reason = "the managers hold the keys for this change";
        return ClientError::new(
            Code::NoSigningKey,
            "trust",
            reason,
            "create your own keys with 'bulkhead trust init'",
        );
    };
    let missing = needed
        .signers
        .keys
        .iter()
        .filter(|key| !needed.signed_by.contains(key));
    let reason = format!(
        "this machine has none of the keys whose signature is still missing: {}",
        Vec::from_iter(missing.map(PublicKey::to_string)).join(", ")
    );
    let help = format!(
        "copy the key file to ~/.config/bulkhead/signing-keys, add the key to ssh-agent, or set {SIGNING_KEY_VARIABLE}; or \
         ask a key holder to add your key with 'bulkhead trust signer add FILE --role {}'",
        role::without_hash_bin(&needed.role)
    );
    ClientError::new(Code::NoSigningKey, format!("role {}", needed.role), reason, help)
}

#[cfg(test)]
mod tests {
    use bulkhead_trust::testing::{NOW, TestRepository, signer};
    use bulkhead_trust::{Signer as _, path};

    use super::*;

    const MONTH_MS: i64 = 30 * 86_400_000;

    fn only_key(number: u8) -> RoleSigners {
        RoleSigners::any_of([signer(number).public_key().clone()])
    }

    fn give_shop_to(editor: &mut RepositoryEditor<'_>, key: u8) -> Result<(), TrustError> {
        editor.delegate("stack-shop", &only_key(key), path::stack_patterns("shop"))
    }

    /// Returns a repository in which test key 1 signs the root, and test key 2 signs for the stack `shop`.
    fn repository_with_stack() -> TestRepository {
        let mut repository = TestRepository::new();
        let published = repository.change(&[0, 1, 2], |editor| {
            editor.set_top_level_signers(role::ROOT, &only_key(1))?;
            give_shop_to(editor, 2)
        });
        published.expect("published");
        repository
    }

    /// Checks `change` in a session that was opened on `opened`, and has since been refreshed to `current`.
    fn check(
        opened: &TestRepository,
        current: &TestRepository,
        change: &MetadataChange,
    ) -> Result<(), TrustError> {
        let versions = policy_versions(&opened.client());
        check_change(change, &mut current.client(), &current.files, versions, NOW)
    }

    #[test]
    fn session_signs_nothing_under_another_policy_than_it_has_verified_with() {
        let opened = repository_with_stack();
        for (changed, is_signed) in [("stack-shop", true), (role::TARGETS, false), (role::ROOT, false)] {
            let mut current = opened.clone();
            let published = current.change(&[0, 1, 2, 3], |editor| match changed {
                role::TARGETS => give_shop_to(editor, 3),
                _ => editor.renew(changed),
            });
            published.expect("published");
            let change = current.prepare(&[], |editor| editor.renew("stack-shop"));
            assert_eq!(check(&opened, &current, &change).is_ok(), is_signed, "{changed}");
            assert_eq!(check(&current, &current, &change), Ok(()), "{changed}");
        }
    }

    #[test]
    fn manager_does_not_choose_a_future_version_for_a_new_role_or_for_trust_init() {
        for (listed_at_ms, is_signed) in [(NOW, true), (NOW + MONTH_MS, false)] {
            // The snapshot keeps the version of a role that is removed.
            let mut repository = repository_with_stack();
            repository.now_ms = listed_at_ms;
            let renewed = repository.change(&[2], |editor| editor.renew("stack-shop"));
            renewed.expect("published");
            repository.now_ms = NOW;
            let removed = repository.change(&[0], |editor| editor.remove_delegation("stack-shop"));
            removed.expect("published");
            let new_role = repository.prepare(&[], |editor| give_shop_to(editor, 3));
            assert_eq!(check(&repository, &repository, &new_role).is_ok(), is_signed);

            let mut repository = TestRepository::created_at(listed_at_ms);
            repository.now_ms = NOW;
            let init = repository.prepare(&[], |editor| {
                editor.set_top_level_signers(role::ROOT, &only_key(1))?;
                editor.set_top_level_signers(role::TARGETS, &only_key(1))
            });
            assert_eq!(check(&repository, &repository, &init).is_ok(), is_signed);
        }
    }

    #[test]
    fn manager_chooses_no_stack_for_a_machine_that_can_sign_for_several() {
        assert!(!signs_outside(&role::for_stack("shop"), "shop"));
        assert!(signs_outside(&role::for_stack("blog"), "shop"));
        assert!(signs_outside(role::CLUSTER, "shop"));
    }
}
