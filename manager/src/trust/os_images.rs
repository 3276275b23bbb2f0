//! Decides which OS images groups may use and nodes may report, and signs them at the trust level `pinned`.
//!
//! Providers verify the same metadata again. These checks make a request fail at once, and not when a machine is created.

use std::collections::BTreeMap;

use bulkhead_proto::text::printable;
use bulkhead_proto::wire::{Change, Group, Instance, InstanceTemplate, JoinToken, NodeDescription, OsImage};
use bulkhead_proto::{Code, Digest};
use bulkhead_raft::state::State;
use bulkhead_trust::{
    AdmissionDenial, MetadataFreshness, SignedContent, Target, TrustLevel, check_os_image, role,
};
use tonic::Status;

use super::{ManagerSigningKeys, StoredTufMetadata, open, stored_policy, trust_error_status};
use crate::keys::key_ring::KeyRing;
use crate::plan::{AtomicChangeSet, written};
use crate::status_error::{denied, internal};

/// A group that is about to create machines from another template.
struct GroupImageUse<'a> {
    group: &'a str,
    image: Option<&'a OsImage>,
    /// Whether neither the group's current nor its previous template has the image.
    is_new: bool,
}

/// Returns whether `changes` give a group another template, so that [`admit_groups`] must check them.
pub(crate) fn changes_templates(state: &State, changes: &[Change]) -> bool {
    !image_uses(state.unrestricted(), changes).is_empty()
}

/// Checks the OS image of each group that gets another template in `changes`. Returns the new TUF metadata to commit with
/// them, which is empty unless the managers sign an image. Scaling or removing a group is never denied.
pub(crate) fn admit_groups(
    state: &State,
    changes: &[Change],
    ring: &KeyRing,
    now_ms: i64,
) -> Result<AtomicChangeSet, Status> {
    let state = state.unrestricted();
    let uses = image_uses(state, changes);
    if uses.is_empty() {
        return Ok(AtomicChangeSet::default());
    }
    let failed = |error| trust_error_status(&error);
    // The leader signs the images in use when it creates the repository.
    let Some(mut repository) = open(state).map_err(failed)? else {
        return Ok(AtomicChangeSet::default());
    };
    let is_pinned = repository.policy().map_err(failed)?.level == TrustLevel::Pinned;
    let mut unsigned = Vec::new();
    for image_use in uses {
        let deny = |denial| denial_status(&format!("group {}", image_use.group), &denial);
        let content = image_use
            .image
            .map(SignedContent::of_os_image)
            .transpose()
            .map_err(deny)?;
        // At `pinned`, the leader renews whatever has expired.
        let freshness = if image_use.is_new && !is_pinned {
            MetadataFreshness::Current(now_ms)
        } else {
            MetadataFreshness::Any
        };
        let source = StoredTufMetadata(state);
        match check_os_image(&mut repository, &source, content.as_ref(), None, freshness) {
            Err(AdmissionDenial::Unsigned { .. }) if is_pinned => unsigned.extend(content),
            decision => decision.map_err(deny)?,
        }
    }
    if unsigned.is_empty() {
        return Ok(AtomicChangeSet::default());
    }
    let keys = ManagerSigningKeys::open(state, ring)
        .map_err(|error| internal("cannot decrypt its signing key", &error))?;
    let signing = keys.sign_edit(state, &mut repository, now_ms, |editor| {
        unsigned.iter().try_for_each(|content| {
            editor.add_target(role::CLUSTER, &content.path, Target::of_digest(content.digest))
        })
    });
    signing.map_err(failed)
}

/// The reason why a node may not join with the OS image that it reports.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NodeImageError {
    /// The node of an instance reports another image than the instance's template, or none.
    #[error("this machine must run the OS image {expected}, but it reports {reported}")]
    Unexpected {
        /// The name and the digest of the template's image.
        expected: String,
        /// The name and the digest of the reported image.
        reported: String,
    },
    /// The trust policy revokes the image, or cannot be read.
    #[error(transparent)]
    Denied(#[from] AdmissionDenial),
}

impl NodeImageError {
    /// Returns a hint that tells an administrator how to resolve the denial.
    pub(crate) fn hint(&self) -> String {
        match self {
            Self::Unexpected { .. } => {
                "check that the provider boots the image of the instance's template".to_owned()
            }
            Self::Denied(denial) => denial.hint(),
        }
    }
}

/// Checks the OS image that a node reports when it joins with `join_token`. Without attestation, the report is the node's own
/// claim, so this stops a mistake or an outdated machine, but not a machine that lies.
pub(crate) fn check_joining_node(
    state: &State,
    join_token: &JoinToken,
    description: Option<&NodeDescription>,
) -> Result<(), NodeImageError> {
    let reported = description.and_then(|description| description.os.as_ref()?.image.as_ref());
    let instance = state.by_id::<Instance>(&join_token.instance_id);
    if let Some(expected) = instance.and_then(image_of)
        && reported != Some(expected)
    {
        return Err(NodeImageError::Unexpected {
            expected: describe(expected),
            reported: reported.map_or_else(|| "none".to_owned(), describe),
        });
    }
    Ok(reported.map_or(Ok(()), |image| check_not_revoked(state, image))?)
}

/// Checks that the image of an instance is not revoked, before its provider gets a join token.
pub(crate) fn check_instance(state: &State, instance: &Instance) -> Result<(), Status> {
    let checked = image_of(instance).map_or(Ok(()), |image| check_not_revoked(state, image));
    checked.map_err(|denial| denial_status(&format!("instance {}", instance.name), &denial))
}

fn check_not_revoked(state: &State, image: &OsImage) -> Result<(), AdmissionDenial> {
    match (digest_of(image), stored_policy(state)?) {
        (Some(digest), Some(policy)) if policy.revoked.contains(&digest.to_string()) => {
            Err(AdmissionDenial::Revoked {
                subject: format!("OS image {}", printable(&image.name)),
                digest,
            })
        }
        (Some(_) | None, _) => Ok(()),
    }
}

fn image_of(instance: &Instance) -> Option<&OsImage> {
    instance.template.as_ref()?.image.as_ref()
}

fn digest_of(image: &OsImage) -> Option<Digest> {
    image.digest[..].try_into().ok().map(Digest::from_bytes)
}

fn describe(image: &OsImage) -> String {
    let digest = digest_of(image).map_or_else(|| "no valid digest".to_owned(), |digest| digest.to_string());
    format!("{} ({digest})", printable(&image.name))
}

/// Converts the denial of an OS image to a gRPC status. `user` names the group or the instance that needs the image.
fn denial_status(user: &str, denial: &AdmissionDenial) -> Status {
    denied(Code::OsImageDenied, format!("{user}: {denial}"), denial.hint())
}

/// Returns the TUF targets of the OS images that a group, its previous template or an instance uses.
pub(super) fn targets_in_use(state: &State) -> BTreeMap<String, Target> {
    let of_instances = state
        .all::<Instance>()
        .filter_map(|instance| instance.template.as_ref());
    let templates = state
        .all::<Group>()
        .flat_map(retained_templates)
        .chain(of_instances);
    templates
        .filter_map(|template| SignedContent::of_os_image(template.image.as_ref()?).ok())
        .map(|content| (content.path, Target::of_digest(content.digest)))
        .collect()
}

fn image_uses<'a>(state: &'a State, changes: &'a [Change]) -> Vec<GroupImageUse<'a>> {
    let image_use = |group: &'a Group| {
        let old = state.by_id::<Group>(&group.id);
        let template = current_template(group);
        if old.is_some_and(|old| current_template(old) == template) {
            return None;
        }
        let image = template.and_then(|template| template.image.as_ref());
        let mut retained = old.into_iter().flat_map(retained_templates);
        Some(GroupImageUse {
            group: &group.name,
            image,
            is_new: retained.all(|older| older.image.as_ref() != image),
        })
    };
    written(changes).filter_map(image_use).collect()
}

fn current_template(group: &Group) -> Option<&InstanceTemplate> {
    group.spec.as_ref()?.template.as_ref()
}

fn retained_templates(group: &Group) -> impl Iterator<Item = &InstanceTemplate> {
    current_template(group)
        .into_iter()
        .chain(&group.previous_template)
}
