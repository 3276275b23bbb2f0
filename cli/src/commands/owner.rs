//! Decides which stack owns an object that a command creates.

use bulkhead_client::connection::ApiConnection;
use bulkhead_proto::permission::{Permission, UserAccess};
use bulkhead_proto::stack_name;
use clap::Args;

use crate::app::CliInvocation;
use crate::args::parsers;
use crate::error::CliError;

/// The `--stack` flag, which names the stack that owns a new object.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct OwnerStackArgs {
    /// Stack that owns the new object; its name is prefixed with STACK_ [default: the stack in the name's
    /// prefix, or the only stack that you may deploy to]
    #[arg(long, value_parser = parsers::name)]
    stack: Option<String>,
}

/// The full name of a new object, and the stack that will own it.
pub(crate) struct StackScopedName {
    pub(crate) name: String,
    /// The owning stack. Empty if the object belongs to no stack, or if the managers derive the owner from
    /// the name's prefix.
    pub(crate) stack: String,
}

impl StackScopedName {
    /// Returns the stack in the prefix of the object's name, or an empty string. For a service or network,
    /// that stack is always the owner.
    pub(crate) fn prefix(&self) -> String {
        stack_name::prefix(&self.name).unwrap_or_default().to_owned()
    }
}

impl OwnerStackArgs {
    /// Returns whether the user has named the stack.
    pub(crate) fn is_given(&self) -> bool {
        self.stack.is_some()
    }

    /// Returns the stack that will own a new image, or an empty string for a cluster-wide image.
    pub(crate) async fn image_stack(&self, connection: &mut ApiConnection) -> Result<String, CliError> {
        match &self.stack {
            Some(stack) => Ok(stack.clone()),
            None => Ok(only_stack(&connection.access().await?)),
        }
    }

    /// Returns the full name of a new object and the stack that will own it. Prints a note if the stack's
    /// prefix is added to the name.
    pub(crate) async fn qualify(
        &self,
        app: &mut CliInvocation<'_>,
        connection: &mut ApiConnection,
        name: &str,
    ) -> Result<StackScopedName, CliError> {
        let stack = match (&self.stack, stack_name::prefix(name)) {
            (None, Some(_)) => String::new(),
            _ => self.image_stack(connection).await?,
        };
        let full_name = stack_name::with_prefix(&stack, name);
        if full_name != name {
            app.info(&format!("in stack {stack}, {name} is named {full_name}"));
        }
        Ok(StackScopedName {
            name: full_name,
            stack,
        })
    }
}

/// Returns the stack that a user may deploy to, if there is exactly one. Otherwise returns an empty name.
fn only_stack(access: &UserAccess) -> String {
    let mut stacks = access.scopes(Permission::Deploy);
    let first = stacks.next().unwrap_or_default();
    let is_only = stacks.all(|stack| stack == first);
    if is_only { first } else { "" }.to_owned()
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::{RoleBinding, UserRole};

    use super::*;

    #[test]
    fn stack_flag_has_a_default_only_if_the_user_may_deploy_exactly_one_stack() {
        use UserRole::{Admin, Deployer, Viewer};
        for (bindings, expected) in [
            (&[(Deployer, "shop"), (Viewer, "billing")][..], "shop"),
            (&[(Deployer, "shop"), (Deployer, "billing")], ""),
            (&[(Deployer, "shop"), (Admin, "")], ""),
            (&[(Viewer, "shop")], ""),
        ] {
            let bindings: Vec<_> = bindings
                .iter()
                .map(|(role, stack)| RoleBinding::new(*role, stack))
                .collect();
            assert_eq!(
                only_stack(&UserAccess::new("ci", &bindings)),
                expected,
                "{bindings:?}"
            );
        }
    }
}
