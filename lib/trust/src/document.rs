//! The TUF metadata that Bulkhead writes (TUF specification, section 4). Nothing here verifies a signature.

use std::collections::BTreeMap;

use bulkhead_proto::Digest;
use bytes::Bytes;
use data_encoding::{HEXLOWER, HEXLOWER_PERMISSIVE};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use sigstore_tuf::canonical_json::to_canonical_bytes;

use crate::{PublicKey, RoleSigners, Signer, TrustError, TrustPolicy, path, role};

const SPEC_VERSION: &str = "1.0.34";
/// The field in which a root or a targets role names its cluster.
pub(crate) const CLUSTER_FIELD: &str = "x-bulkhead-cluster";

/// The largest offset of versions from the time: a thousand years. Versions then stay far below the largest exact JSON number.
pub(crate) const MAX_VERSION_OFFSET_DAYS: u32 = 365_000;
pub(crate) const DAY_MS: i64 = 86_400_000;

/// Formats milliseconds since the Unix epoch as TUF does: RFC 3339 in UTC, in whole seconds.
pub(crate) fn format_time(time_ms: i64) -> String {
    let time = tuf_jiff::Timestamp::from_second(time_ms.div_euclid(1000));
    time.unwrap_or(tuf_jiff::Timestamp::MAX)
        .strftime("%Y-%m-%dT%H:%M:%SZ")
        .to_string()
}

/// The fields that the metadata of every TUF role has.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MetadataHeader {
    #[serde(rename = "_type")]
    kind: String,
    spec_version: String,
    pub(crate) version: u64,
    pub(crate) expires: String,
}

impl MetadataHeader {
    /// Returns the metadata's expiry time in milliseconds since the Unix epoch.
    pub(crate) fn expires_at_ms(&self, role: &str) -> Result<i64, TrustError> {
        let expires = self.expires.parse::<tuf_jiff::Timestamp>();
        Ok(expires
            .map_err(|error| TrustError::malformed(role, error))?
            .as_millisecond())
    }

    /// Returns the header for the next version of a TUF role's metadata.
    ///
    /// For every role except the TUF root, the version is the current time in milliseconds. Versions
    /// therefore keep increasing after a restore from a backup.
    pub(crate) fn next(role: &str, previous_version: u64, now_ms: i64) -> Self {
        let (kind, lowest_version) = match role {
            role::ROOT => (role, 0),
            role::SNAPSHOT | role::TIMESTAMP => (role, now_ms),
            _ => (role::TARGETS, now_ms),
        };
        let lifetime_ms = i64::try_from(role::lifetime(role).as_millis()).unwrap_or(i64::MAX);
        Self {
            kind: kind.to_owned(),
            spec_version: SPEC_VERSION.to_owned(),
            version: previous_version
                .saturating_add(1)
                .max(lowest_version.try_into().unwrap_or(0)),
            expires: format_time(now_ms.saturating_add(lifetime_ms)),
        }
    }
}

/// A TUF metadata file: the signed JSON document and its signatures.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct SignedEnvelope {
    signatures: Vec<MetadataSignature>,
    signed: Value,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
struct MetadataSignature {
    keyid: String,
    sig: String,
}

impl SignedEnvelope {
    pub(crate) fn unsigned(document: &impl Serialize) -> Self {
        let signed = serde_json::to_value(document).expect("all map keys of a document are strings");
        Self {
            signatures: Vec::new(),
            signed,
        }
    }

    pub(crate) fn parse(role: &str, file: &[u8]) -> Result<Self, TrustError> {
        serde_json::from_slice(file).map_err(|error| TrustError::malformed(role, error))
    }

    pub(crate) fn document<T: DeserializeOwned>(&self, role: &str) -> Result<T, TrustError> {
        T::deserialize(&self.signed).map_err(|error| TrustError::malformed(role, error))
    }

    /// Returns whether two TUF metadata files hold the same document, regardless of their signatures.
    pub(crate) fn has_same_document(&self, other: &Self) -> bool {
        self.signed == other.signed
    }

    /// Checks that a TUF metadata file belongs to `role`, and has no content that its parsed form omits. A
    /// signer reviews the parsed form. Otherwise the author of a pending change could pass off a root as the
    /// renewal of another role.
    pub(crate) fn check_reviewable(&self, role: &str) -> Result<(), TrustError> {
        let (parsed, header, is_for_role) = if role == role::ROOT {
            let root: RootDocument = self.document(role)?;
            let is_root = root.header.kind == role::ROOT;
            (Self::unsigned(&root), root.header, is_root)
        } else {
            let targets: TargetsDocument = self.document(role)?;
            let is_for_role = targets.header.kind == role::TARGETS && targets.role.as_deref() == Some(role);
            (Self::unsigned(&targets), targets.header, is_for_role)
        };
        let has_plain_expiry = format_time(header.expires_at_ms(role)?) == header.expires;
        if is_for_role && has_plain_expiry && self.has_same_document(&parsed) {
            return Ok(());
        }
        Err(TrustError::malformed(
            role,
            "it was not written for this role, or has fields that a signer cannot review",
        ))
    }

    /// Signs this TUF metadata file, replacing any earlier signature by the same key.
    pub(crate) fn sign(&mut self, role: &str, signer: &dyn Signer) -> Result<(), TrustError> {
        let sig = HEXLOWER.encode(&signer.sign(&self.signed_bytes(role)?)?);
        let keyid = signer.public_key().id().to_owned();
        self.signatures.retain(|signature| signature.keyid != keyid);
        self.signatures.push(MetadataSignature { keyid, sig });
        Ok(())
    }

    /// Copies the signature by `key` from the metadata file `other`, replacing any earlier signature by the
    /// same key.
    pub(crate) fn copy_signature(&mut self, other: &Self, key: &PublicKey) {
        if let Some(copied) = other
            .signatures
            .iter()
            .find(|signature| signature.keyid == key.id())
        {
            self.signatures.retain(|signature| signature.keyid != key.id());
            self.signatures.push(copied.clone());
            self.signatures.sort_by(|a, b| a.keyid.cmp(&b.keyid));
        }
    }

    /// Returns the keys among `keys` that have a valid signature on this metadata file.
    pub(crate) fn signed_by(&self, role: &str, keys: &[PublicKey]) -> Result<Vec<PublicKey>, TrustError> {
        let message = self.signed_bytes(role)?;
        let has_signed = |key: &&PublicKey| {
            let signature = self
                .signatures
                .iter()
                .find(|signature| signature.keyid == key.id());
            let signature =
                signature.and_then(|signature| HEXLOWER_PERMISSIVE.decode(signature.sig.as_bytes()).ok());
            signature.is_some_and(|signature| key.verifies(&message, &signature))
        };
        Ok(keys.iter().filter(has_signed).cloned().collect())
    }

    fn signed_bytes(&self, role: &str) -> Result<Vec<u8>, TrustError> {
        to_canonical_bytes(&self.signed).map_err(|error| TrustError::from_tuf(role, error))
    }

    pub(crate) fn to_bytes(&self) -> Bytes {
        serde_json::to_vec(self)
            .expect("a JSON value can be serialized")
            .into()
    }
}

/// Parses the signed part of a TUF metadata file without verifying its signatures.
pub(crate) fn parse_document<T: DeserializeOwned>(role: &str, file: &[u8]) -> Result<T, TrustError> {
    SignedEnvelope::parse(role, file)?.document(role)
}

/// Returns the expiry time of a TUF metadata file in milliseconds since the Unix epoch, without verifying the
/// file.
pub fn parse_expiry(role: &str, file: &[u8]) -> Result<i64, TrustError> {
    parse_document::<MetadataHeader>(role, file)?.expires_at_ms(role)
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct RoleKeyIds {
    keyids: Vec<String>,
    threshold: usize,
}

impl RoleKeyIds {
    /// Adds the public keys of `signers` to a TUF metadata file's key table `keys`, and returns their key
    /// ids.
    fn register(signers: &RoleSigners, keys: &mut BTreeMap<String, PublicKey>) -> Self {
        keys.extend(signers.keys.iter().map(|key| (key.id().to_owned(), key.clone())));
        let keyids = signers.keys.iter().map(|key| key.id().to_owned()).collect();
        Self {
            keyids,
            threshold: signers.threshold,
        }
    }

    fn resolve(&self, keys: &BTreeMap<String, PublicKey>) -> RoleSigners {
        let mut distinct = Vec::new();
        for key in self.keyids.iter().filter_map(|id| keys.get(id)) {
            if !distinct.contains(key) {
                distinct.push(key.clone());
            }
        }
        RoleSigners {
            keys: distinct,
            threshold: self.threshold,
        }
    }
}

/// The metadata of the TUF root role, which lists the keys of the four top-level roles.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RootDocument {
    #[serde(flatten)]
    pub(crate) header: MetadataHeader,
    #[serde(default)]
    consistent_snapshot: bool,
    /// The only cluster in which this root is valid. All targets roles must then name that cluster too.
    #[serde(
        rename = "x-bulkhead-cluster",
        default,
        skip_serializing_if = "Option::is_none"
    )]
    pub(crate) cluster: Option<String>,
    /// See [`Self::version_offset_days`].
    #[serde(
        rename = "x-bulkhead-version-offset-days",
        default,
        skip_serializing_if = "Option::is_none"
    )]
    pub(crate) offset_days: Option<u32>,
    keys: BTreeMap<String, PublicKey>,
    roles: BTreeMap<String, RoleKeyIds>,
}

impl RootDocument {
    /// Parses a TUF root metadata file without verifying its signatures.
    pub fn parse(file: &[u8]) -> Result<Self, TrustError> {
        parse_document(role::ROOT, file)
    }

    /// Returns the digest of the document in a TUF root metadata file. It does not depend on the signatures.
    pub fn digest_of(file: &[u8]) -> Result<Digest, TrustError> {
        let signed = SignedEnvelope::parse(role::ROOT, file)?.signed_bytes(role::ROOT)?;
        Ok(Digest::of(&signed))
    }

    /// Returns whether users' keys sign this root. The managers can replace any other root at any time.
    pub fn has_key_holders(&self) -> bool {
        self.signers(role::ROOT) != self.signers(role::TIMESTAMP)
    }

    /// Returns the number of days that signers and clients add to their clocks wherever they take a version for a time. Only key
    /// holders can set it, because the managers must not choose the versions of `trust init`.
    pub fn version_offset_days(&self) -> Option<u32> {
        let days = self.offset_days.filter(|_| self.has_key_holders())?;
        Some(days.min(MAX_VERSION_OFFSET_DAYS))
    }

    /// Returns the [offset](Self::version_offset_days) of a TUF root metadata file in milliseconds, or 0 if it has none.
    pub(crate) fn version_offset_ms_of(file: &[u8]) -> i64 {
        let days = Self::parse(file).ok().and_then(|root| root.version_offset_days());
        i64::from(days.unwrap_or(0)) * DAY_MS
    }

    /// Returns the version of this TUF root metadata.
    pub fn version(&self) -> u64 {
        self.header.version
    }

    /// Returns the keys and the signature threshold of a top-level TUF role.
    pub fn signers(&self, role: &str) -> Option<RoleSigners> {
        Some(self.roles.get(role)?.resolve(&self.keys))
    }

    pub(crate) fn set_signers(&mut self, role: &str, signers: &RoleSigners) {
        self.roles
            .insert(role.to_owned(), RoleKeyIds::register(signers, &mut self.keys));
        self.keys
            .retain(|id, _| self.roles.values().any(|role| role.keyids.contains(id)));
    }
}

/// A TUF target: the size and digest of a signed item, such as an image manifest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Target {
    /// The SHA-256 digest.
    pub digest: Digest,
    /// The size in bytes.
    pub size: u64,
}

impl Target {
    /// Returns the size and digest of `content`.
    pub fn of(content: &[u8]) -> Self {
        Self {
            digest: Digest::of(content),
            size: content.len() as u64,
        }
    }

    /// Returns a target with the size 0, for content that the cluster knows only by its digest, such as an OS image.
    pub fn of_digest(digest: Digest) -> Self {
        Self { digest, size: 0 }
    }

    /// Creates a TUF target from its size and its map of hashes. Returns `None` if the map has no valid
    /// SHA-256 digest.
    pub(crate) fn from_hashes(size: u64, hashes: &BTreeMap<String, String>) -> Option<Self> {
        let digest = format!("sha256:{}", hashes.get("sha256")?).parse().ok()?;
        Some(Self { digest, size })
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TargetEntry {
    length: u64,
    hashes: BTreeMap<String, String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    custom: Option<Value>,
}

impl From<Target> for TargetEntry {
    fn from(target: Target) -> Self {
        let hashes = [("sha256".to_owned(), target.digest.hex())].into();
        Self {
            length: target.size,
            hashes,
            custom: None,
        }
    }
}

/// A TUF delegation, which allows a role to sign the targets under certain paths.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Delegation {
    /// The name of the delegated role.
    pub role: String,
    /// The keys of the delegated role.
    pub signers: RoleSigners,
    /// The patterns of the target paths that the delegated role may sign. Empty if the role is a TUF hash
    /// bin, which is selected by `path_hash_prefixes` instead.
    pub paths: Vec<String>,
    /// If the delegated role is a TUF hash bin, it may sign the target paths whose hexadecimal SHA-256 starts
    /// with one of these prefixes.
    pub path_hash_prefixes: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct DelegationEntry {
    name: String,
    #[serde(flatten)]
    signers: RoleKeyIds,
    terminating: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    paths: Option<Vec<String>>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    path_hash_prefixes: Vec<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct DelegationList {
    keys: BTreeMap<String, PublicKey>,
    roles: Vec<DelegationEntry>,
}

/// The metadata of the TUF `targets` role or of a delegated role. It lists signed targets and further
/// delegations.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TargetsDocument {
    #[serde(flatten)]
    pub(crate) header: MetadataHeader,
    /// The TUF role for which this metadata was written. See [`MetadataScope`].
    #[serde(rename = "x-bulkhead-role", default, skip_serializing_if = "Option::is_none")]
    pub(crate) role: Option<String>,
    /// The only cluster in which this metadata is valid.
    #[serde(
        rename = "x-bulkhead-cluster",
        default,
        skip_serializing_if = "Option::is_none"
    )]
    pub(crate) cluster: Option<String>,
    pub(crate) targets: BTreeMap<String, TargetEntry>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    delegations: Option<DelegationList>,
}

impl TargetsDocument {
    /// Parses the TUF targets metadata of `role` without verifying its signatures.
    pub fn parse(role: &str, file: &[u8]) -> Result<Self, TrustError> {
        parse_document(role, file)
    }

    /// Returns the TUF targets in this metadata, with their paths. Targets without a SHA-256 digest are
    /// skipped, because they allow nothing to run.
    pub fn targets(&self) -> impl Iterator<Item = (&str, Target)> {
        self.targets.iter().filter_map(|(path, entry)| {
            Some((path.as_str(), Target::from_hashes(entry.length, &entry.hashes)?))
        })
    }

    /// Returns the TUF delegations in the order in which a client searches them.
    pub fn delegations(&self) -> Vec<Delegation> {
        let Some(list) = &self.delegations else {
            return Vec::new();
        };
        let delegation = |entry: &DelegationEntry| Delegation {
            role: entry.name.clone(),
            signers: entry.signers.resolve(&list.keys),
            paths: entry.paths.clone().unwrap_or_default(),
            path_hash_prefixes: entry.path_hash_prefixes.clone(),
        };
        list.roles.iter().map(delegation).collect()
    }

    /// Returns the delegated roles after which a client ends its search for a path that is delegated to them.
    pub fn terminating_roles(&self) -> impl Iterator<Item = &str> {
        let entries = self.delegations.iter().flat_map(|list| &list.roles);
        entries
            .filter(|entry| entry.terminating)
            .map(|entry| entry.name.as_str())
    }

    /// Returns the paths that [`Self::targets`] skips. A client's search for such a path ends in this role.
    pub fn paths_without_digest(&self) -> impl Iterator<Item = &str> {
        self.targets
            .iter()
            .filter(|(_, entry)| Target::from_hashes(entry.length, &entry.hashes).is_none())
            .map(|(path, _)| path.as_str())
    }

    /// Returns the cluster's trust policy. Only the metadata of the TUF `targets` role contains it.
    pub fn policy(&self) -> Result<TrustPolicy, TrustError> {
        parse_policy(
            self.targets
                .get(path::POLICY)
                .and_then(|entry| entry.custom.as_ref()),
        )
    }

    /// Returns the trust policy encoded as the TUF target file `policy.json`.
    pub fn policy_file(&self) -> Option<Vec<u8>> {
        Some(
            self.targets
                .get(path::POLICY)?
                .custom
                .as_ref()?
                .to_string()
                .into_bytes(),
        )
    }

    /// Stores the trust policy in the `custom` field of its own TUF target, so that a client can read it
    /// without fetching a second file.
    pub(crate) fn set_policy(&mut self, policy: &TrustPolicy) {
        let value = serde_json::to_value(policy).expect("a policy can be serialized");
        let entry = TargetEntry::from(Target::of(value.to_string().as_bytes()));
        self.targets.insert(
            path::POLICY.to_owned(),
            TargetEntry {
                custom: Some(value),
                ..entry
            },
        );
    }

    pub(crate) fn set_delegations(&mut self, delegations: &[Delegation]) {
        let mut list = DelegationList::default();
        for delegation in delegations {
            list.roles.push(DelegationEntry {
                name: delegation.role.clone(),
                signers: RoleKeyIds::register(&delegation.signers, &mut list.keys),
                terminating: false,
                paths: delegation
                    .path_hash_prefixes
                    .is_empty()
                    .then(|| delegation.paths.clone()),
                path_hash_prefixes: delegation.path_hash_prefixes.clone(),
            });
        }
        self.delegations = (!list.roles.is_empty()).then_some(list);
    }
}

/// The role and the cluster for which a TUF metadata file was written. In plain TUF, a file is valid wherever its keys
/// are: in a role and its hash bins, or in two clusters that share a key.
#[derive(Debug, Deserialize)]
pub struct MetadataScope {
    /// A root, and a file from another TUF tool, name no role.
    #[serde(rename = "x-bulkhead-role")]
    pub(crate) role: Option<String>,
    /// The ID of the cluster. Metadata from before feature version 2 names none.
    #[serde(rename = "x-bulkhead-cluster")]
    pub cluster: Option<String>,
}

impl MetadataScope {
    /// Reads the scope of the metadata file of `role`, without verifying its signatures.
    pub fn parse(role: &str, file: &[u8]) -> Result<Self, TrustError> {
        #[derive(Deserialize)]
        struct ScopedEnvelope {
            signed: MetadataScope,
        }
        let envelope: ScopedEnvelope =
            serde_json::from_slice(file).map_err(|error| TrustError::malformed(role, error))?;
        Ok(envelope.signed)
    }
}

/// Parses the trust policy from the `custom` field of its TUF target.
pub(crate) fn parse_policy(custom: Option<&Value>) -> Result<TrustPolicy, TrustError> {
    let policy = custom.ok_or_else(|| TrustError::malformed(role::TARGETS, "it has no policy"))?;
    TrustPolicy::deserialize(policy).map_err(|error| TrustError::malformed(role::TARGETS, error))
}

/// The metadata of the TUF snapshot or timestamp role, which lists the versions of other metadata files.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct SnapshotOrTimestampDocument {
    #[serde(flatten)]
    pub(crate) header: MetadataHeader,
    meta: BTreeMap<String, MetadataFileVersion>,
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
struct MetadataFileVersion {
    version: u64,
}

impl SnapshotOrTimestampDocument {
    pub(crate) fn set_version(&mut self, role: &str, version: u64) {
        self.meta
            .insert(format!("{role}.json"), MetadataFileVersion { version });
    }
}
