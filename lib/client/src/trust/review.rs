//! Describes a change to the trust metadata for the person who signs it.
//!
//! The description comes from the files themselves, never from the text that their author attached.

use std::collections::{BTreeMap, BTreeSet};

use bulkhead_proto::{Digest, limits};
use bulkhead_trust::{
    MetadataChange, MetadataScope, MetadataSource, PublicKey, RoleSigners, RootDocument, ServiceDefinition,
    SignatureRequirement, TargetsDocument, TrustError, TrustedRepository, path, role,
};
use serde_json::Value;

use super::DigestOrigin;
use super::settings::{self, VariableValues};

/// The start of the line with the trust level. The prompt shows it even if it does not change, because a manager can
/// present an older policy as the current one.
const LEVEL_STATEMENT: &str = "the level is";
const UNKNOWN_SETTINGS: &str =
    "warning: the change does not include this definition, so its settings cannot be shown";

/// Whether the signing prompt lists only the differences, or also the unchanged entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SigningReviewScope {
    /// List only the differences. A role whose keys change is listed completely, because the new keys sign
    /// all of its entries.
    Differences,
    /// List every entry of the new metadata. This is for `trust init` and for an offline machine, which cannot
    /// verify the current metadata.
    Everything,
}

/// The details that the signing prompt shows about TUF targets, in addition to their paths and digests.
#[derive(Debug, Default)]
pub struct TargetNotes {
    /// The source of the digest of each new target, by the target's path.
    pub(super) origins: BTreeMap<String, DigestOrigin>,
    /// Service definitions, by their paths. A path includes the digest, so a definition from an untrusted source
    /// appears only under the target that signs it.
    definitions: BTreeMap<String, (ServiceDefinition, VariableValues)>,
}

impl TargetNotes {
    /// Makes the signing prompt list the settings of `definition`.
    pub fn add_definition(&mut self, definition: ServiceDefinition, values: VariableValues) {
        self.definitions
            .entry(definition.path())
            .or_insert((definition, values));
    }

    /// Adds the encoded service definitions that came with another user's change, except malformed ones.
    pub fn add_received_definitions(&mut self, encoded: &[Vec<u8>]) {
        for definition in encoded
            .iter()
            .filter_map(|bytes| ServiceDefinition::parse(bytes).ok())
        {
            self.add_definition(definition, VariableValues::Shown);
        }
    }

    /// Returns the encoded service definitions of the new targets, as many as one change may have.
    pub(super) fn definitions_to_send(&self) -> Vec<Vec<u8>> {
        let new = self.origins.keys().filter_map(|path| self.definitions.get(path));
        let mut total_bytes = 0;
        new.map(|(definition, _)| definition.as_bytes().to_vec())
            .take_while(|bytes| {
                total_bytes += bytes.len();
                total_bytes <= limits::MAX_TRUST_CHANGE_DEFINITIONS_BYTES
            })
            .collect()
    }

    /// Returns the lines of the signing prompt for one key, policy setting or target that a change adds.
    fn describe_added(&self, statement: &str) -> Vec<String> {
        let path = statement.split(' ').next().unwrap_or_default();
        let mut lines = vec![match self.origins.get(path) {
            Some(origin) => format!("  + {statement} ({origin})"),
            None => format!("  + {statement}"),
        }];
        let details = match self.definitions.get(path) {
            Some((definition, values)) => settings::describe(definition, *values),
            None if is_definition_path(path) => vec![UNKNOWN_SETTINGS.to_owned()],
            None => Vec::new(),
        };
        lines.extend(details.iter().map(|line| format!("      {line}")));
        lines
    }

    /// Like [`Self::describe_added`], for an unchanged entry. A manager cannot hide the settings of a definition by listing
    /// it in advance.
    fn describe_kept(&self, statement: &str) -> Vec<String> {
        let mut lines = vec![format!("  = {statement}")];
        if self.definitions.contains_key(statement) {
            lines.extend(self.describe_added(statement).into_iter().skip(1));
        }
        lines
    }
}

fn is_definition_path(path: &str) -> bool {
    let segments = Vec::from_iter(path.split('/'));
    matches!(segments[..], ["services", ..] | ["stacks", _, "services", ..])
}

/// The entries of one TUF role and its hash-bin delegations, before and after a change.
#[derive(Default)]
struct TrustRoleDiff {
    before: BTreeSet<String>,
    after: BTreeSet<String>,
    expires: String,
    has_other_keys: bool,
}

/// Returns the lines that describe a TUF metadata change in the signing prompt.
pub fn describe(
    change: &MetadataChange,
    requirements: &[SignatureRequirement],
    repository: &mut TrustedRepository,
    source: &dyn MetadataSource,
    scope: SigningReviewScope,
    notes: &TargetNotes,
) -> Result<Vec<String>, TrustError> {
    let mut roles: BTreeMap<&str, TrustRoleDiff> = BTreeMap::new();
    for (name, file) in &change.files {
        let comparison = roles.entry(heading_of(name)).or_default();
        comparison.after.extend(statements(name, &file.content)?);
        let expires = signed_field(&file.content, "expires");
        let day = expires
            .as_str()
            .unwrap_or_default()
            .split('T')
            .next()
            .unwrap_or_default();
        comparison.expires = comparison.expires.clone().max(day.to_owned());
        match repository.role_status(name, source) {
            Err(TrustError::NotDelegated { .. }) => {} // the role is new
            status => {
                let signers = status?.signers;
                let mut required = requirements
                    .iter()
                    .filter(|requirement| requirement.role == *name);
                comparison.has_other_keys |= required.any(|requirement| requirement.signers != signers);
                comparison
                    .before
                    .extend(statements(name, &repository.role_file(name, source)?)?);
            }
        }
    }
    let mut lines = Vec::new();
    for (name, role) in roles {
        lines.push(format!("role {name}, valid until {}:", role.expires));
        let lists_everything = role.has_other_keys || scope == SigningReviewScope::Everything;
        let kept = role.before.intersection(&role.after);
        let shown = kept.filter(|kept| lists_everything || kept.starts_with(LEVEL_STATEMENT));
        lines.extend(shown.flat_map(|kept| notes.describe_kept(kept)));
        lines.extend(
            role.before
                .difference(&role.after)
                .map(|removed| format!("  - {removed}")),
        );
        let added = role.after.difference(&role.before);
        lines.extend(added.flat_map(|added| notes.describe_added(added)));
    }
    Ok(lines)
}

/// Returns the role under which the prompt lists the file `name`. Top-level roles have no hash bins, so a file with such
/// a name must not supply the lines that a change removes from them.
fn heading_of(name: &str) -> &str {
    let without_bin = role::without_hash_bin(name);
    match role::delegator_of(without_bin) {
        role::ROOT => name,
        _ => without_bin,
    }
}

/// Returns one line of text for each key, policy setting and target in a TUF metadata file. The line of a
/// target starts with its path.
fn statements(name: &str, file: &[u8]) -> Result<Vec<String>, TrustError> {
    let cluster = MetadataScope::parse(name, file)?.cluster;
    let mut lines = Vec::from_iter(cluster.map(|id| format!("it is valid only in the cluster {id}")));
    if name == role::ROOT {
        let root = RootDocument::parse(file)?;
        let keys_of = |name: &str| {
            root.signers(name)
                .map(|signers| signer_statements(name, &signers))
        };
        let roles = [role::ROOT, role::TARGETS, role::SNAPSHOT, role::TIMESTAMP];
        lines.extend(roles.into_iter().filter_map(keys_of).flatten());
        let offset = root.version_offset_days();
        lines.extend(offset.map(|days| format!("versions are {days} days ahead of the time")));
        return Ok(lines);
    }
    let document = TargetsDocument::parse(name, file)?;
    let hash_prefix: String = name.split('.').skip(1).collect();
    for (path, target) in document.targets().filter(|(listed, _)| *listed != path::POLICY) {
        let names_its_digest = path.ends_with(&format!("/@{}", target.digest));
        let line = if names_its_digest {
            path.to_owned()
        } else {
            format!("{path} is {}", target.digest)
        };
        // The lines of all hash bins are compared together, so a move to another bin would not show.
        let is_in_its_bin = Digest::of(path.as_bytes()).hex().starts_with(&hash_prefix);
        lines.push(if is_in_its_bin {
            line
        } else {
            format!("{line} in {name}, which is not its hash bin")
        });
    }
    let blocked = document.paths_without_digest();
    lines.extend(blocked.map(|path| format!("{path} is blocked by an entry without a SHA-256 digest")));
    let delegations = document.delegations();
    if delegations.len() > 1 {
        let order = Vec::from_iter(delegations.iter().map(|delegation| delegation.role.as_str()));
        lines.push(format!("{name} delegates in the order {}", order.join(", ")));
    }
    let terminating = document.terminating_roles();
    lines.extend(
        terminating.map(|role| format!("{role} is terminating, so no later role can sign its paths")),
    );
    for delegation in delegations {
        lines.extend(signer_statements(&delegation.role, &delegation.signers));
        // A client ignores the paths of a delegation that has hash prefixes.
        let paths = match &delegation.path_hash_prefixes[..] {
            [] => delegation.paths.join(" "),
            prefixes => format!("every path whose hash starts with one of {prefixes:?}"),
        };
        lines.push(format!("{} may sign {paths}", delegation.role));
    }
    if name == role::TARGETS {
        let policy = document.policy()?;
        lines.push(format!("{LEVEL_STATEMENT} {}", policy.level));
        lines.push(format!("the grace period is {} s", policy.grace_period_seconds));
        lines.extend(policy.revoked.iter().map(|digest| format!("{digest} is revoked")));
        for rule in &policy.publishers {
            lines.push(format!(
                "the publisher of {} has key {}",
                rule.repositories,
                rule.key.id()
            ));
        }
    }
    Ok(lines)
}

fn signer_statements(role: &str, signers: &RoleSigners) -> Vec<String> {
    let keys = signers
        .keys
        .iter()
        .map(|key: &PublicKey| format!("{role} has key {}", key.id()));
    keys.chain([format!("{role} has the threshold {}", signers.threshold)])
        .collect()
}

/// Returns the version of a metadata file without verifying it, or 0 if the file is malformed.
pub fn version_of(file: &[u8]) -> u64 {
    signed_field(file, "version").as_u64().unwrap_or(0)
}

fn signed_field(file: &[u8], name: &str) -> Value {
    serde_json::from_slice::<Value>(file).unwrap_or_default()["signed"][name].clone()
}

#[cfg(test)]
mod tests {
    use bulkhead_trust::{
        Ed25519Signer, ExpiryCheck, RepositoryEditor, RollbackCheck, Signer as _, Target, TrustLevel,
        TrustPolicy, create_repository,
    };

    use super::*;

    const NOW: i64 = 1_800_000_000_000;

    fn review(
        scope: SigningReviewScope,
        edit: impl Fn(&mut RepositoryEditor<'_>) -> Result<(), TrustError>,
    ) -> Vec<String> {
        let files = create_repository(&Ed25519Signer::from_seed(&[0; 32]), NOW).expect("a repository");
        let root = files.0["1.root"].clone();
        let mut repository = TrustedRepository::from_root(root, RollbackCheck::EveryRole).expect("a root");
        repository
            .refresh(&files, ExpiryCheck::Skip)
            .expect("valid metadata");
        let mut editor = RepositoryEditor::new(&mut repository, &files);
        edit(&mut editor).expect("a valid edit");
        let change = editor.finish(NOW);
        let requirements = change.requirements(&mut repository, &files).expect("known roles");
        let origins = [("images/a/b/1".to_owned(), DigestOrigin::Verified("from you"))].into();
        let notes = TargetNotes {
            origins,
            ..TargetNotes::default()
        };
        describe(&change, &requirements, &mut repository, &files, scope, &notes).expect("a valid change")
    }

    #[test]
    fn signing_prompt_shows_new_entries_and_policy_changes() {
        let target = Target::of(b"image");
        let lines = review(SigningReviewScope::Differences, |editor| {
            editor.add_target(role::CLUSTER, "images/a/b/1", target)?;
            editor.set_policy(&TrustPolicy {
                level: TrustLevel::Images,
                ..TrustPolicy::default()
            })
        });
        let added = format!("  + images/a/b/1 is {} (from you)", target.digest);
        let expected = [
            "role cluster, valid until 2027-04-15:",
            &added,
            "role targets, valid until 2028-01-15:",
            "  - the level is pinned",
            "  + the level is images",
        ];
        assert_eq!(lines, expected);
    }

    #[test]
    fn signing_prompt_lists_unchanged_tuf_targets_only_when_signing_offline_or_changing_keys() {
        let kept = "  = cluster has the threshold 1".to_owned();
        let renew = |editor: &mut RepositoryEditor<'_>| editor.renew(role::TARGETS);
        assert!(!review(SigningReviewScope::Differences, renew).contains(&kept));
        assert!(review(SigningReviewScope::Everything, renew).contains(&kept));
        let signers = RoleSigners::any_of([Ed25519Signer::from_seed(&[1; 32]).public_key().clone()]);
        let lines = review(SigningReviewScope::Differences, |editor| {
            editor.set_top_level_signers(role::TARGETS, &signers)
        });
        assert!(lines.contains(&kept));
        assert!(lines.contains(&format!("  + targets has key {}", signers.keys[0].id())));
    }

    #[test]
    fn signing_prompt_shows_a_received_definition_only_under_its_own_digest() {
        let [harmless, other] = ["serve", "mine"].map(|command| {
            let spec = bulkhead_proto::wire::ServiceSpec {
                name: "web".into(),
                image_digest: vec![1; 32],
                command: vec![command.into()],
                ..Default::default()
            };
            ServiceDefinition::new(&spec, Default::default(), [0; 16])
        });
        let mut notes = TargetNotes::default();
        notes.add_received_definitions(&[harmless.as_bytes().to_vec()]);
        let command = r#"      command: ["serve"]"#.to_owned();
        assert!(notes.describe_kept(&harmless.path()).contains(&command));
        assert!(notes.describe_added(&harmless.path()).contains(&command));
        assert_eq!(
            notes.describe_added(&other.path())[1..],
            [format!("      {UNKNOWN_SETTINGS}")]
        );
    }

    #[test]
    fn signing_prompt_for_the_policy_always_shows_the_level() {
        let lines = review(SigningReviewScope::Differences, |editor| {
            editor.renew(role::TARGETS)
        });
        assert_eq!(lines[1..], ["  = the level is pinned"]);
    }

    #[test]
    fn signing_prompt_shows_that_an_empty_hash_prefix_delegates_every_path() {
        let files = create_repository(&Ed25519Signer::from_seed(&[0; 32]), NOW).expect("a repository");
        let mut file: Value = serde_json::from_slice(&files.0[role::TARGETS]).expect("JSON");
        file["signed"]["delegations"]["roles"][0]["path_hash_prefixes"] = serde_json::json!([""]);
        let lines = statements(role::TARGETS, file.to_string().as_bytes()).expect("a valid file");
        let expected = r#"cluster may sign every path whose hash starts with one of [""]"#;
        assert!(lines.iter().any(|line| line == expected), "{lines:?}");
    }

    #[test]
    fn signing_prompt_shows_every_change_that_keeps_a_client_from_finding_a_signature() {
        let files = create_repository(&Ed25519Signer::from_seed(&[0; 32]), NOW).expect("a repository");
        let mut file: Value = serde_json::from_slice(&files.0[role::TARGETS]).expect("JSON");
        let mut second = file["signed"]["delegations"]["roles"][0].clone();
        second["name"] = "stack-shop".into();
        let roles = file["signed"]["delegations"]["roles"].as_array_mut();
        roles.expect("a list").push(second);
        let lines_of = |name: &str, file: &Value| {
            BTreeSet::from_iter(statements(name, file.to_string().as_bytes()).expect("a valid file"))
        };
        let added_by = |edit: fn(&mut Value)| {
            let mut edited = file.clone();
            edit(&mut edited["signed"]);
            Vec::from_iter(&lines_of(role::TARGETS, &edited) - &lines_of(role::TARGETS, &file))
        };
        assert_eq!(
            added_by(|signed| signed["delegations"]["roles"]
                .as_array_mut()
                .expect("a list")
                .reverse()),
            ["targets delegates in the order stack-shop, cluster"]
        );
        assert_eq!(
            added_by(|signed| signed["delegations"]["roles"][0]["terminating"] = true.into()),
            ["cluster is terminating, so no later role can sign its paths"]
        );
        assert_eq!(
            added_by(|signed| signed["targets"]["a/b/c"] = serde_json::json!({ "length": 0, "hashes": {} })),
            ["a/b/c is blocked by an entry without a SHA-256 digest"]
        );

        let digest = Digest::of(b"a/b/c");
        file["signed"]["targets"]["a/b/c"] =
            serde_json::json!({ "length": 0, "hashes": { "sha256": digest.hex() } });
        let line = format!("a/b/c is {digest}");
        let bins = (0..16).filter(|digit| lines_of(&format!("cluster.{digit:x}"), &file).contains(&line));
        assert_eq!(bins.count(), 1);
        assert_eq!(["cluster.3", "root.3"].map(heading_of), ["cluster", "root.3"]);
    }
}
