//! `user can-i`: tells whether the current user has a permission.

use bulkhead_client::error::from_status;
use bulkhead_proto::permission::{Permission, UserAccess};
use bulkhead_proto::wire::{RoleBinding, UserRole};
use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::{Args, Subcommand};
use serde::Serialize;

use crate::app::CliInvocation;
use crate::args::parsers;
use crate::error::{CliError, Exit};
use crate::output::text;

/// Subcommands of `auth`, the old spelling of `user can-i`.
#[derive(Debug, Subcommand)]
pub(crate) enum AuthCommand {
    /// Old spelling of 'user can-i'
    #[command(name = "can-i")]
    CanI(CanIArgs),
}

/// Arguments of `user can-i`.
#[derive(Debug, Args)]
pub(crate) struct CanIArgs {
    /// The permission to check
    #[arg(value_parser = permission())]
    permission: Permission,
    /// Check the permission in this stack [default: in the whole cluster]
    #[arg(long, value_name = "STACK", value_parser = parsers::name)]
    stack: Option<String>,
}

fn permission() -> impl TypedValueParser<Value = Permission> {
    PossibleValuesParser::new(Permission::ALL.map(Permission::name))
        .try_map(|name| Permission::from_name(&name).ok_or("unknown permission"))
}

/// The result of `user can-i`.
#[derive(Serialize)]
struct PermissionCheck<'a> {
    allowed: bool,
    user: &'a str,
    permission: &'a str,
    stack: Option<&'a str>,
}

pub(crate) async fn can_i(args: CanIArgs, app: &mut CliInvocation<'_>) -> Result<Exit, CliError> {
    let CanIArgs { permission, stack } = args;
    let access = app.connect()?.access().await?;
    let scope = stack.as_deref().unwrap_or_default();
    let allowed = access.allows(permission, scope);
    app.show(
        || format!("{}\n", answer(&access, permission, scope)),
        || PermissionCheck {
            allowed,
            user: access.name(),
            permission: permission.name(),
            stack: stack.as_deref(),
        },
    )?;
    if allowed {
        return Ok(Exit::Done);
    }
    app.info(from_status(&access.denial(permission, scope), "").help());
    Ok(Exit::Denied)
}

/// Returns the output of `user can-i`: `yes`, or `no` followed by the user's roles.
fn answer(access: &UserAccess, permission: Permission, stack: &str) -> String {
    if access.allows(permission, stack) {
        return "yes".to_owned();
    }
    let describe = |binding: &RoleBinding| {
        let holder = match binding.role() {
            UserRole::Viewer => "a viewer",
            UserRole::Logs => "a log reader",
            UserRole::Exec => "an exec user",
            UserRole::Deployer => "a deployer",
            UserRole::Admin => "an admin",
            UserRole::Metrics => "a metrics reader",
            UserRole::Auditor => "an auditor",
            UserRole::Backup => "a backup user",
            UserRole::Provisioner => "a provisioner",
            UserRole::Unspecified => "an unknown kind of user",
        };
        format!("{holder} of {}", text::or(&binding.stack, "the cluster"))
    };
    match Vec::from_iter(access.bindings().iter().map(describe))
        .join(" and ")
        .as_str()
    {
        "" => format!("no: {} has no roles", access.name()),
        roles => format!("no: {} is {roles} only", access.name()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn can_i_explains_a_denial_by_listing_the_users_roles() {
        let ci = UserAccess::new("ci", &[RoleBinding::new(UserRole::Deployer, "shop")]);
        assert_eq!(answer(&ci, Permission::Exec, "shop"), "yes");
        for stack in ["billing", ""] {
            assert_eq!(
                answer(&ci, Permission::Exec, stack),
                "no: ci is a deployer of shop only"
            );
        }
        let without_roles = UserAccess::new("bob", &[]);
        assert_eq!(
            answer(&without_roles, Permission::Read, ""),
            "no: bob has no roles"
        );
    }
}
