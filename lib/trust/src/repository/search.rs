//! The search for a target through the delegations (TUF specification, section 5.6.7).

use std::collections::BTreeMap;

use bulkhead_proto::limits;
use sigstore_tuf::{Key, Metadata, RoleKeys, Targets};

use super::{ExpiryCheck, RollbackCheck, TrustedRepository, check_keys, check_role_version, tuf_error};
use crate::{MetadataSource, Target, TrustError, role};

/// A TUF target that was found in the verified metadata of a role.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VerifiedTarget {
    /// The size of the TUF target in bytes.
    pub size: u64,
    /// The hexadecimal digests of the TUF target, keyed by hash algorithm.
    pub hashes: BTreeMap<String, String>,
    /// The TUF role that lists the target.
    pub role: String,
    /// The metadata version of the TUF role that lists the target.
    pub version: u64,
    /// The earliest expiry time of the TUF metadata that the target depends on, in milliseconds since the
    /// Unix epoch. This covers the top-level roles and the chain of delegations to `role`.
    pub expires_at_ms: i64,
    /// The TUF role whose metadata expires at `expires_at_ms`.
    pub first_to_expire: String,
}

impl VerifiedTarget {
    /// Returns the size and SHA-256 digest of the TUF target, or `None` if it has no SHA-256 digest.
    pub fn target(&self) -> Option<Target> {
        Target::from_hashes(self.size, &self.hashes)
    }
}

/// The delegations in a TUF targets file whose signatures have not been verified. A manager uses them only to
/// choose the metadata files to send to a client, which verifies those files itself.
#[derive(Debug, Clone, Default)]
pub struct UnverifiedDelegations(Vec<sigstore_tuf::DelegatedRole>);

impl UnverifiedDelegations {
    /// Parses the delegations in a TUF targets file. Returns no delegations if the file is malformed.
    pub fn parse(file: &[u8]) -> Self {
        let targets = Metadata::<Targets>::from_slice(file).ok();
        let delegations = targets.and_then(|targets| targets.into_signed().delegations);
        Self(delegations.map_or_else(Vec::new, |list| list.roles))
    }

    /// Returns the TUF roles to which the target path `path` is delegated.
    pub fn roles_for<'a>(&'a self, path: &'a str) -> impl Iterator<Item = &'a str> {
        let matching = self
            .0
            .iter()
            .filter(move |role| role.matches_path(path).unwrap_or(false));
        matching.map(|role| role.name.as_str())
    }

    /// Returns a role with a malformed path pattern, which would fail every search that reaches it.
    pub(crate) fn find_malformed(self) -> Option<String> {
        self.0.into_iter().find_map(|mut role| {
            // A role stops at its first match, so it gets one pattern at a time.
            let is_malformed = role.paths.take()?.into_iter().any(|pattern| {
                role.paths = Some(vec![pattern]);
                role.matches_path("").is_err()
            });
            is_malformed.then_some(role.name)
        })
    }
}

/// A delegated TUF role that the search for a target has yet to visit.
struct DelegationSearchStep {
    role: String,
    delegator: String,
    /// The earliest expiry time among the roles that delegate to this one, and the name of the role that
    /// expires then.
    expiry: (i64, String),
    /// The keys that the delegator lists for the role. Set only if the client keeps its own version of the delegator, or
    /// of a role above it.
    signers: Option<(BTreeMap<String, Key>, RoleKeys)>,
}

impl TrustedRepository {
    /// Searches the TUF delegations for the target at `path`. Returns `None` if no role that may sign the
    /// path lists it. Call `refresh` first. The metadata of delegated roles is read from `source` as needed.
    pub fn find(
        &mut self,
        path: &str,
        source: &dyn MetadataSource,
        expiry: ExpiryCheck,
    ) -> Result<Option<VerifiedTarget>, TrustError> {
        let first = DelegationSearchStep {
            role: role::TARGETS.to_owned(),
            delegator: role::ROOT.to_owned(),
            expiry: self.top_level_expiry(expiry)?,
            signers: None,
        };
        let mut pending = vec![first];
        let mut visited = Vec::new();
        while let Some(step) = pending.pop() {
            if visited.contains(&step.role) {
                continue;
            }
            if visited.len() == limits::MAX_TRUST_ROLES_PER_SEARCH {
                return Err(TrustError::limit(
                    role::TARGETS,
                    visited.len(),
                    "delegations for one path",
                ));
            }
            let newer = if self.kept_targets.is_some() || step.signers.is_some() {
                Some(self.load_kept_role(&step, source, expiry)?)
            } else {
                match self.load_role(&step.role, &step.delegator, source, expiry.time()) {
                    Ok(()) => None,
                    Err(error) => Some(
                        self.newer_accepted_role(&step.role, &step.delegator, expiry)
                            .ok_or(error)?,
                    ),
                }
            };
            let targets = newer.as_ref().or_else(|| self.verified.targets_role(&step.role));
            let targets = targets.ok_or_else(|| TrustError::missing(&step.role))?;
            let expiry = step
                .expiry
                .min((targets.expires.as_millisecond(), step.role.clone()));
            if let Some(entry) = targets.target(path) {
                return Ok(Some(VerifiedTarget {
                    size: entry.length,
                    hashes: entry.hashes.clone(),
                    role: step.role,
                    version: targets.version,
                    expires_at_ms: expiry.0,
                    first_to_expire: expiry.1,
                }));
            }
            let mut delegates = Vec::new();
            let kept_delegations = newer.as_ref().and_then(|kept| kept.delegations.as_ref());
            for delegation in targets.delegations.iter().flat_map(|list| &list.roles) {
                if delegation.matches_path(path).map_err(tuf_error(&step.role))? {
                    delegates.push(DelegationSearchStep {
                        role: delegation.name.clone(),
                        delegator: step.role.clone(),
                        expiry: expiry.clone(),
                        signers: kept_delegations.map(|list| (list.keys.clone(), delegation.role_keys())),
                    });
                    if delegation.terminating {
                        pending.clear();
                        break;
                    }
                }
            }
            pending.extend(delegates.into_iter().rev());
            visited.push(step.role);
        }
        Ok(None)
    }

    /// Returns the kept role `targets`, or a role below a kept one, whose delegations then decide the keys. The result is
    /// what a snapshot would give that listed the higher of each role's accepted and offered versions.
    fn load_kept_role(
        &mut self,
        step: &DelegationSearchStep,
        source: &dyn MetadataSource,
        expiry: ExpiryCheck,
    ) -> Result<Targets, TrustError> {
        let name = step.role.as_str();
        let targets = match &step.signers {
            None => self
                .kept_targets
                .as_deref()
                .cloned()
                .ok_or_else(|| TrustError::missing(name))?,
            Some((keys, role_keys)) => {
                let is_top_level =
                    [role::ROOT, role::TARGETS, role::SNAPSHOT, role::TIMESTAMP].contains(&name);
                if is_top_level || role::delegator_of(name) != step.delegator {
                    let reason = format!("it may not delegate to {name}");
                    return Err(TrustError::malformed(&step.delegator, reason));
                }
                self.load_with_keys(name, keys, role_keys, source)?
            }
        };
        if targets.expires < expiry.time() {
            return Err(TrustError::Expired {
                role: name.to_owned(),
                expired_at_ms: targets.expires.as_millisecond(),
            });
        }
        Ok(targets)
    }

    /// Returns the accepted metadata of a delegated role, or accepts the newer version that the snapshot lists.
    fn load_with_keys(
        &mut self,
        name: &str,
        keys: &BTreeMap<String, Key>,
        role_keys: &RoleKeys,
        source: &dyn MetadataSource,
    ) -> Result<Targets, TrustError> {
        check_keys(name, keys, role_keys)?;
        let verify = |file: &[u8]| -> Result<Targets, TrustError> {
            self.check_scope(name, file)?;
            let metadata = Metadata::<Targets>::from_slice(file).map_err(tuf_error(name))?;
            metadata
                .verify_threshold(keys, role_keys, name)
                .map_err(tuf_error(name))?;
            Ok(metadata.into_signed())
        };
        let (listed, previous) = (self.listed_version(name), self.accepted.get(name));
        let own = previous.and_then(|file| verify(file).ok());
        if let Some(own) = own.filter(|own| Some(own.version) >= listed) {
            return Ok(own);
        }
        let version = listed.ok_or_else(|| TrustError::missing(name))?;
        self.check_version_lead(name, version)?;
        let file = self.read_required(source, name, Some(version))?;
        if let Some(previous) = previous {
            check_role_version(name, previous, &file)?;
        }
        let targets = verify(&file)?;
        if targets.version != version {
            return Err(TrustError::malformed(
                name,
                "it is not the version that the snapshot lists",
            ));
        }
        self.accept(name, file);
        Ok(targets)
    }

    /// Returns the metadata file of a TUF role that was accepted earlier, if it is still valid and newer than
    /// the version that the TUF snapshot lists.
    pub(super) fn newer_accepted_role(
        &self,
        name: &str,
        delegator: &str,
        expiry: ExpiryCheck,
    ) -> Option<Targets> {
        if self.rollback_check != RollbackCheck::KeepNewerRole || role::delegator_of(name) != delegator {
            return None;
        }
        let accepted = self.accepted.get(name)?;
        self.check_scope(name, accepted).ok()?;
        let file = Metadata::<Targets>::from_slice(accepted).ok()?;
        let (keys, role_keys) = self.role_keys(name, delegator).ok()?;
        check_keys(name, &keys, &role_keys).ok()?;
        file.verify_threshold(&keys, &role_keys, name).ok()?;
        let targets = file.into_signed();
        (targets.version > self.listed_version(name)? && targets.expires >= expiry.time()).then_some(targets)
    }

    /// Returns the earliest expiry time of the TUF root, timestamp and snapshot, and the name of the role
    /// that expires then.
    fn top_level_expiry(&self, check: ExpiryCheck) -> Result<(i64, String), TrustError> {
        let timestamp = self
            .verified
            .timestamp()
            .ok_or_else(|| TrustError::missing(role::TIMESTAMP))?;
        // After a refresh that failed halfway, the snapshot is not the one that the timestamp names.
        let is_current = |version| {
            timestamp
                .snapshot_meta()
                .is_some_and(|listed| listed.version == version)
        };
        let snapshot = self
            .verified
            .snapshot()
            .filter(|snapshot| is_current(snapshot.version));
        let snapshot = snapshot.ok_or_else(|| TrustError::missing(role::SNAPSHOT))?;
        let (expires, role) = (self.verified.root().expires, role::ROOT)
            .min((timestamp.expires, role::TIMESTAMP))
            .min((snapshot.expires, role::SNAPSHOT));
        if expires < check.time() {
            return Err(TrustError::Expired {
                role: role.to_owned(),
                expired_at_ms: expires.as_millisecond(),
            });
        }
        Ok((expires.as_millisecond(), role.to_owned()))
    }
}
