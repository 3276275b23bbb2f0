//! `trust status`: shows what the cluster's signatures guarantee, and what needs attention.

use std::collections::BTreeSet;

use bulkhead_client::trust::SigningSession;
use bulkhead_client::trust::remote::change_of;
use bulkhead_proto::wire::{Condition, Kind, PendingTrustChange};
use bulkhead_providers::trust::os_image::{image_of, readable_groups};
use bulkhead_trust::{RepositoryEditor, RoleSigners, SignedContent, TrustLevel, role};
use serde::Serialize;

use crate::app::CliInvocation;
use crate::commands::status::{conditions, fetch_health};
use crate::error::{CliError, Code};
use crate::output::{lines, table, text};
use crate::resource;

/// Returns a description of what a trust level guarantees.
pub(super) fn guarantee(level: TrustLevel) -> &'static str {
    match level {
        TrustLevel::Pinned => {
            "no registry, mirror or network changes the image of a service until it is deployed or updated, and workers \
             verify every byte against the signed digest"
        }
        TrustLevel::Images => {
            "registry access or a user's login is not enough to bring in an image; where people's keys sign, a manager is \
             not enough either"
        }
        TrustLevel::Services => {
            "a compromised manager cannot make a worker start a program, or give it arguments, variables or files (other \
             than secret values), that the key holders did not sign"
        }
    }
}

/// Returns a description of what a trust level does not guarantee.
fn limitation(level: TrustLevel) -> &'static str {
    match level {
        TrustLevel::Pinned => {
            "what a tag points to when a service is created or deployed, and attacks by a user or a manager; \
             'bulkhead trust init' raises the level"
        }
        TrustLevel::Images => {
            "that only signed code runs: a command, a variable or a config can bring in other code"
        }
        TrustLevel::Services => {
            "a compromised manager can still read and choose secrets, stop, move or rerun signed services, impersonate any \
             service, and withhold a revocation until the signatures expire"
        }
    }
}

struct TrustRoleSummary {
    name: String,
    signers: RoleSigners,
    /// The earliest expiry of the TUF role and its hash-bin delegations, or 0 if this user may not read the
    /// role.
    expires_at: i64,
    holder: &'static str,
}

/// The result of `trust status`.
#[derive(Serialize)]
struct TrustStatus<'a> {
    level: &'static str,
    guarantee: &'static str,
    root_version: u64,
    grace_period_seconds: u32,
    /// The revoked digests.
    revoked: &'a BTreeSet<String>,
    attention: &'a [String],
    /// The earliest expiry of a role that the managers do not renew.
    next_expiry: Option<String>,
    roles: Vec<TrustRoleJson<'a>>,
    os_images: Vec<OsImageTrustJson<'a>>,
    pending: Vec<PendingChangeJson<'a>>,
}

#[derive(Serialize)]
struct TrustRoleJson<'a> {
    name: &'a str,
    threshold: usize,
    expires_at: Option<String>,
    /// The IDs of the keys.
    keys: Vec<&'a str>,
}

#[derive(Serialize)]
struct OsImageTrustJson<'a> {
    group: &'a str,
    path: &'a str,
    state: &'a str,
}

#[derive(Serialize)]
struct PendingChangeJson<'a> {
    id: &'a str,
    state: &'a str,
}

pub(super) async fn show(app: &mut CliInvocation<'_>) -> Result<(), CliError> {
    let mut session = SigningSession::open(&app.client()?).await?;
    let all = session.roles()?;
    let manager_keys = all
        .iter()
        .find(|(name, _)| name == role::TIMESTAMP)
        .map(|(_, signers)| signers.clone());
    let mut roles = Vec::new();
    for (name, signers) in all {
        let holder = match session.keys()?.count_of(&signers.keys) {
            _ if manager_keys.as_ref() == Some(&signers) => "the managers",
            0 => "elsewhere",
            held if held == signers.keys.len() => "this machine",
            _ => "this machine and elsewhere",
        };
        let expires_at = expiry(&mut session, &name).await?;
        roles.push(TrustRoleSummary {
            name,
            signers,
            expires_at,
            holder,
        });
    }
    let pending = pending_changes(&mut session).await?;
    let os_images = os_images(&mut session).await?;
    let status = session.remote.connection.status().await?;
    let attention = match fetch_health(&mut session.remote.connection, &status).await? {
        Some(health) => {
            // Pending changes have their own lines.
            let is_shown = |found: &&Condition| {
                found.code.starts_with("Trust") && found.kind() != Kind::PendingTrustChange
            };
            health
                .conditions
                .iter()
                .filter(is_shown)
                .map(conditions::sentence)
                .collect()
        }
        None => vec![conditions::UNKNOWN_HEALTH.to_owned()],
    };
    let (policy, root_version) = (session.policy(), session.remote.repository().root_version());
    // The managers renew their own roles.
    let manual = roles
        .iter()
        .filter(|role| role.expires_at != 0 && manager_keys.as_ref() != Some(&role.signers));
    let next = manual.min_by_key(|role| role.expires_at);
    let human = || {
        let mut out = vec![
            format!("level        {}", policy.level),
            format!("guarantee    {}", guarantee(policy.level)),
            format!("not covered  {}", limitation(policy.level)),
            match next {
                Some(role) => format!(
                    "next expiry  role {}, {}; 'bulkhead trust renew' extends it",
                    role.name,
                    text::from_now(role.expires_at)
                ),
                None => "next expiry  none: the managers renew every role".to_owned(),
            },
        ];
        out.extend(
            policy
                .publishers
                .iter()
                .map(|rule| format!("publisher    {}, key {}", rule.repositories, rule.key)),
        );
        out.extend(
            policy
                .revoked
                .iter()
                .map(|digest| format!("revoked      {digest}")),
        );
        out.extend(
            pending
                .iter()
                .map(|(id, state)| format!("pending      {}: {state}", text::short(id))),
        );
        out.extend(
            os_images
                .iter()
                .map(|(group, path, state)| format!("os image     group {group}: {path} is {state}")),
        );
        out.extend(attention.iter().map(|item| format!("attention    {item}")));
        let row = |role: &TrustRoleSummary| {
            let threshold = format!("{} of {}", role.signers.threshold, role.signers.keys.len());
            vec![
                role.name.clone(),
                threshold,
                role.holder.to_owned(),
                text::from_now(role.expires_at),
            ]
        };
        lines(&out) + "\n" + &table(&["ROLE", "THRESHOLD", "KEYS", "EXPIRES"], roles.iter().map(row))
    };
    let json = || TrustStatus {
        level: policy.level.name(),
        guarantee: guarantee(policy.level),
        root_version,
        grace_period_seconds: policy.grace_period_seconds,
        revoked: &policy.revoked,
        attention: &attention,
        next_expiry: text::time(next.map_or(0, |role| role.expires_at)),
        roles: roles
            .iter()
            .map(|role| TrustRoleJson {
                name: &role.name,
                threshold: role.signers.threshold,
                expires_at: text::time(role.expires_at),
                keys: role.signers.keys.iter().map(|key| key.id()).collect(),
            })
            .collect(),
        os_images: os_images
            .iter()
            .map(|(group, path, state)| OsImageTrustJson { group, path, state })
            .collect(),
        pending: pending
            .iter()
            .map(|(id, state)| PendingChangeJson { id, state })
            .collect(),
    };
    app.show(human, json)
}

async fn expiry(session: &mut SigningSession, name: &str) -> Result<i64, CliError> {
    let earliest = session.remote.read(|repository, files| {
        let names = match role::delegator_of(name) {
            role::ROOT => vec![name.to_owned()],
            _ => RepositoryEditor::new(repository, files).role_tree(name)?,
        };
        names.iter().try_fold(i64::MAX, |earliest, name| {
            Ok(earliest.min(repository.role_status(name, files)?.expires_at_ms))
        })
    });
    match Box::pin(earliest).await {
        Err(error) if error.code() == Code::NotFound => Ok(0),
        earliest => earliest,
    }
}

/// Returns the name of each group with an OS image, the image's TUF target path, and whether the image is signed.
async fn os_images(session: &mut SigningSession) -> Result<Vec<(String, String, &'static str)>, CliError> {
    let mut all = Vec::new();
    for group in readable_groups(&mut session.remote.connection).await? {
        let Some(Ok(content)) = image_of(&group).map(SignedContent::of_os_image) else {
            continue;
        };
        let state = match session.find(&content.path).await? {
            _ if content.check_not_revoked(session.policy()).is_err() => "revoked",
            Some(target) if target.digest == content.digest => "signed",
            _ => "not signed",
        };
        all.push((group.name, content.path, state));
    }
    Ok(all)
}

/// Returns the ID of each change that is waiting for signatures, and a description of the missing signatures.
async fn pending_changes(session: &mut SigningSession) -> Result<Vec<(String, String)>, CliError> {
    let mut all = Vec::new();
    for pending in session.remote.connection.all::<PendingTrustChange>().await? {
        let state = match session.review(&change_of(&pending)).await {
            Ok((requirements, _)) => {
                let unmet = requirements
                    .iter()
                    .filter(|requirement| !requirement.is_met())
                    .map(|unmet| {
                        format!(
                            "{} has {} of {} signatures",
                            unmet.role,
                            unmet.signed_by.len(),
                            unmet.signers.threshold
                        )
                    });
                Vec::from_iter(unmet).join(", ")
            }
            Err(error) => error.reason().to_owned(),
        };
        let created = text::from_now(resource::created_at(&pending));
        all.push((
            text::id(&pending.id),
            format!("{} ({created}); {state}", pending.description),
        ));
    }
    Ok(all)
}
