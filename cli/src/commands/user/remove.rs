//! `user rm`: revokes a user, and offers to revoke the access that the user issued.

use bulkhead_client::connection::Control;
use bulkhead_proto::wire::{IssuedAccess, IssuedKind, RemoveUserRequest, User};
use clap::Args;
use serde::Serialize;

use super::lockout;
use crate::app::CliInvocation;
use crate::error::CliError;
use crate::output::{table, text};

/// Flags of `user rm`.
#[derive(Debug, Args)]
pub(crate) struct RemoveUserArgs {
    /// Names or IDs; the first 12 characters of an ID are enough
    #[arg(required = true, value_name = "USER")]
    users: Vec<String>,
    /// Also revoke the users, credentials and tokens that the removed users created, directly or indirectly.
    /// Without this flag, the command asks; with --yes, it keeps them, except for the credentials and tokens from a user that expires
    #[arg(long)]
    revoke_issued: bool,
    /// Only list the users, credentials and tokens that these users created
    #[arg(long)]
    dry_run: bool,
}

/// One result of `user rm`.
#[derive(Serialize)]
struct RemovedUser<'a> {
    name: &'a str,
    issued: Vec<IssuedEntry<'a>>,
}

pub(super) async fn run(app: &mut CliInvocation<'_>, args: RemoveUserArgs) -> Result<(), CliError> {
    let mut connection = app.connect()?;
    for selector in &args.users {
        let user: User = connection.get(selector).await?;
        let subject = format!("user {}", user.name);
        let users: Vec<User> = connection.all().await?;
        let warn_of_lockout = |app: &mut CliInvocation<'_>, issued: &[IssuedAccess], revoke_issued: bool| {
            // The ID of a login token is that of its user, who is not revoked with the token.
            let kinds = [IssuedKind::User, IssuedKind::Credential];
            let is_revoked = |id: &[u8]| {
                issued.iter().any(|access| {
                    (revoke_issued || access.revoked) && kinds.contains(&access.kind()) && access.id == id
                })
            };
            lockout::warn(app, &users, |id| user.id == id || is_revoked(id));
        };
        let mut remove = async |revoke_issued, dry_run| {
            let request = RemoveUserRequest {
                request_id: text::new_id().to_vec(),
                selector: text::id(&user.id),
                revoke_issued,
                dry_run,
            };
            let response = connection.change(&subject, request, Control::remove_user).await;
            response.map(|response| response.issued)
        };
        let mut revoke_issued = args.revoke_issued;
        if !args.dry_run && !app.global.yes {
            let issued = remove(revoke_issued, true).await?;
            if !issued.is_empty() {
                app.print_stderr(&format!("{subject} issued:\n{}", format_issued(&issued, true)));
            }
            warn_of_lockout(app, &issued, revoke_issued);
            app.confirm(&format!("Revoke {subject}?"))?;
            let is_revocable = |access: &IssuedAccess| !access.revoked && access.kind() != IssuedKind::Node;
            if issued.iter().any(is_revocable) {
                warn_of_lockout(app, &issued, true);
                let question = "Also revoke the users, credentials and tokens in the list?";
                revoke_issued = app.confirm(question).is_ok();
            }
        }
        let issued = remove(revoke_issued, args.dry_run).await?;
        if args.dry_run || app.global.yes {
            warn_of_lockout(app, &issued, revoke_issued);
        }
        let result = RemovedUser {
            name: &user.name,
            issued: issued.iter().map(IssuedEntry::of).collect(),
        };
        let human = || {
            if args.dry_run {
                format_issued(&issued, true)
            } else {
                format!("{}\n", user.name)
            }
        };
        // Since release 0.1.0, the result for one user is an object.
        if args.users.len() == 1 {
            app.show(human, || result)?;
        } else {
            app.show_item(human, || result)?;
        }
        if !args.dry_run && !issued.is_empty() {
            app.print_stderr(&format!("{subject} issued:\n{}", format_issued(&issued, false)));
        }
    }
    Ok(())
}

/// Formats a table of the users, credentials, tokens and nodes that a user created. After the user's removal,
/// each one that still exists is shown with the command that revokes it.
fn format_issued(issued: &[IssuedAccess], is_preview: bool) -> String {
    let row = |access: &IssuedAccess| {
        let state = match (access.revoked, is_preview) {
            (true, true) => "will be revoked".to_owned(),
            (true, false) => "revoked".to_owned(),
            (false, true) => "valid".to_owned(),
            (false, false) => format!("still valid; {}", revocation_hint(access)),
        };
        let id = text::short(&id(access));
        vec![
            kind_name(access.kind()).to_owned(),
            access.name.clone(),
            id,
            state,
        ]
    };
    table(&["KIND", "NAME", "ID", "STATE"], issued.iter().map(row))
}

fn revocation_hint(access: &IssuedAccess) -> String {
    let (name, id) = (&access.name, text::short(&id(access)));
    let command = match access.kind() {
        IssuedKind::User => format!("user rm {name}"),
        IssuedKind::Credential => format!("user update {name} --credential-rm {id}"),
        IssuedKind::JoinToken => format!("cluster join-token revoke {id}"),
        IssuedKind::Node => format!("node quarantine {name}"),
        IssuedKind::LoginToken => {
            return format!("'bulkhead user inspect {name}' shows its ID for --credential-rm");
        }
        IssuedKind::Unspecified => return "a newer CLI can describe it".to_owned(),
    };
    format!("revoke it with 'bulkhead {command}'")
}

/// A user, credential, token or node that a removed user has created.
#[derive(Serialize)]
struct IssuedEntry<'a> {
    kind: &'static str,
    id: String,
    name: &'a str,
    revoked: bool,
}

impl<'a> IssuedEntry<'a> {
    fn of(access: &'a IssuedAccess) -> Self {
        Self {
            kind: kind_name(access.kind()),
            id: id(access),
            name: &access.name,
            revoked: access.revoked,
        }
    }
}

fn id(access: &IssuedAccess) -> String {
    match access.kind() {
        IssuedKind::Credential => text::hex(&access.id),
        IssuedKind::User
        | IssuedKind::LoginToken
        | IssuedKind::JoinToken
        | IssuedKind::Node
        | IssuedKind::Unspecified => text::id(&access.id),
    }
}

fn kind_name(kind: IssuedKind) -> &'static str {
    match kind {
        IssuedKind::User => "user",
        IssuedKind::Credential => "credential",
        IssuedKind::LoginToken => "login token",
        IssuedKind::JoinToken => "join token",
        IssuedKind::Node => "node",
        IssuedKind::Unspecified => "unknown",
    }
}
