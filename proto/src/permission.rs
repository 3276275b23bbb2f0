//! Permissions, the built-in roles that grant them, and the decision whether a user's role bindings allow an action.
//!
//! Each function takes the stack as a name. The empty name means the cluster, or an object that belongs to no stack.
//! Only a cluster-wide binding covers it.

use std::fmt;

use tonic::Status;

use crate::Code;
use crate::wire::{RoleBinding, UserRole};

/// A kind of action that a role allows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Permission {
    /// List, inspect and watch objects.
    Read,
    /// Read the output of tasks.
    Logs,
    /// Run commands in tasks, and copy files to and from tasks and volumes.
    Exec,
    /// Create, change and remove the objects of a stack.
    Deploy,
    /// Read the cluster's metrics.
    Metrics,
    /// Read the audit log.
    Audit,
    /// Create encrypted backups.
    Backup,
    /// Create and destroy the machines of the node groups that name the user as their provider.
    Provision,
    /// Manage the cluster, its nodes and its users.
    Admin,
}

impl Permission {
    /// Every permission.
    pub const ALL: [Self; 9] = [
        Self::Read,
        Self::Logs,
        Self::Exec,
        Self::Deploy,
        Self::Metrics,
        Self::Audit,
        Self::Backup,
        Self::Provision,
        Self::Admin,
    ];

    /// Returns the name that the CLI and error messages use.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::Logs => "logs",
            Self::Exec => "exec",
            Self::Deploy => "deploy",
            Self::Metrics => "metrics",
            Self::Audit => "audit",
            Self::Backup => "backup",
            Self::Provision => "provision",
            Self::Admin => "admin",
        }
    }

    /// Returns the permission with this name.
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|permission| permission.name() == name)
    }

    /// Returns the user role with the fewest permissions that includes this permission.
    pub const fn narrowest_role(self) -> UserRole {
        match self {
            Self::Read => UserRole::Viewer,
            Self::Logs => UserRole::Logs,
            Self::Exec => UserRole::Exec,
            Self::Deploy => UserRole::Deployer,
            Self::Metrics => UserRole::Metrics,
            Self::Audit => UserRole::Auditor,
            Self::Backup => UserRole::Backup,
            Self::Provision => UserRole::Provisioner,
            Self::Admin => UserRole::Admin,
        }
    }
}

impl fmt::Display for Permission {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

impl UserRole {
    /// Every role that a user can have.
    pub const ALL: [Self; 9] = [
        Self::Viewer,
        Self::Logs,
        Self::Exec,
        Self::Deployer,
        Self::Metrics,
        Self::Auditor,
        Self::Backup,
        Self::Provisioner,
        Self::Admin,
    ];

    /// Returns the name that the CLI and error messages use.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Unspecified => "unknown",
            Self::Viewer => "viewer",
            Self::Logs => "logs",
            Self::Exec => "exec",
            Self::Deployer => "deployer",
            Self::Metrics => "metrics",
            Self::Auditor => "auditor",
            Self::Backup => "backup",
            Self::Provisioner => "provisioner",
            Self::Admin => "admin",
        }
    }

    /// Returns the role with this name.
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|role| role.name() == name)
    }

    /// Returns the permissions of the role. A role that this release does not know has none.
    pub const fn permissions(self) -> &'static [Permission] {
        use Permission::{Audit, Backup, Deploy, Exec, Logs, Metrics, Provision, Read};
        match self {
            Self::Unspecified => &[],
            Self::Viewer => &[Read],
            Self::Logs => &[Read, Logs],
            Self::Exec => &[Read, Exec],
            Self::Deployer => &[Read, Logs, Exec, Deploy],
            Self::Metrics => &[Metrics],
            Self::Auditor => &[Audit],
            Self::Backup => &[Backup],
            Self::Provisioner => &[Provision],
            Self::Admin => &Permission::ALL,
        }
    }

    /// Returns whether this role can be granted for a single stack. All other roles apply to the whole
    /// cluster.
    pub const fn binds_to_stacks(self) -> bool {
        match self {
            Self::Viewer | Self::Logs | Self::Exec | Self::Deployer => true,
            Self::Unspecified
            | Self::Metrics
            | Self::Auditor
            | Self::Backup
            | Self::Provisioner
            | Self::Admin => false,
        }
    }
}

impl fmt::Display for UserRole {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

impl RoleBinding {
    /// Creates a binding of `role` to `stack`, or to the whole cluster if `stack` is empty.
    pub fn new(role: UserRole, stack: &str) -> Self {
        Self {
            role: role.into(),
            stack: stack.to_owned(),
        }
    }

    /// Returns whether the role binding grants `permission` in the cluster or in any stack. An invalid
    /// binding, such as `admin` for one stack, grants nothing.
    fn grants(&self, permission: Permission) -> bool {
        let is_valid = self.stack.is_empty() || self.role().binds_to_stacks();
        is_valid && self.role().permissions().contains(&permission)
    }
}

/// Formats the role binding as `deployer of shop` or `viewer of the cluster`.
impl fmt::Display for RoleBinding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.stack.as_str() {
            "" => write!(f, "{} of the cluster", self.role()),
            stack => write!(f, "{} of {stack}", self.role()),
        }
    }
}

/// The permissions of one user. The default value allows nothing, and applies to every caller that is not a
/// user.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct UserAccess {
    name: String,
    bindings: Vec<RoleBinding>,
}

impl UserAccess {
    /// Creates the permissions of the user `name` from the user's role bindings.
    pub fn new(name: &str, bindings: &[RoleBinding]) -> Self {
        Self {
            name: name.to_owned(),
            bindings: bindings.to_vec(),
        }
    }

    /// Creates the permissions of an administrator.
    pub fn admin(name: &str) -> Self {
        Self::new(name, &[RoleBinding::new(UserRole::Admin, "")])
    }

    /// Returns the user's name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the user's role bindings.
    pub fn bindings(&self) -> &[RoleBinding] {
        &self.bindings
    }

    /// Returns whether the user has `permission` in `stack`.
    pub fn allows(&self, permission: Permission, stack: &str) -> bool {
        self.scopes(permission)
            .any(|scope| scope.is_empty() || scope == stack)
    }

    /// Returns whether the user has `permission` in the cluster or in at least one stack.
    pub fn allows_anywhere(&self, permission: Permission) -> bool {
        self.scopes(permission).next().is_some()
    }

    /// Returns the stack name of each role binding that grants `permission`. The name is empty for a
    /// cluster-wide binding.
    pub fn scopes(&self, permission: Permission) -> impl Iterator<Item = &str> {
        let granting = self
            .bindings
            .iter()
            .filter(move |binding| binding.grants(permission));
        granting.map(|binding| binding.stack.as_str())
    }

    /// Returns whether the user has every permission that the role bindings in `bindings` grant.
    pub fn includes(&self, bindings: &[RoleBinding]) -> bool {
        bindings.iter().all(|binding| {
            let mut permissions = binding.role().permissions().iter();
            permissions.all(|&permission| self.allows(permission, &binding.stack))
        })
    }

    /// Checks that the user has `permission` in `stack`.
    ///
    /// # Errors
    /// Returns the [`UserAccess::denial`] if not.
    pub fn require(&self, permission: Permission, stack: &str) -> Result<(), Status> {
        if self.allows(permission, stack) {
            Ok(())
        } else {
            Err(self.denial(permission, stack))
        }
    }

    /// Checks that the user has `permission` in the cluster or in at least one stack.
    ///
    /// # Errors
    /// Returns a denial if not. Its hint suggests a stack in which the user already has a role.
    pub fn require_anywhere(&self, permission: Permission) -> Result<(), Status> {
        if self.allows_anywhere(permission) {
            return Ok(());
        }
        let stack = self.scopes(Permission::Read).next().unwrap_or("STACK");
        Err(self.denial_in("in any stack", permission, stack))
    }

    /// Returns the error for a missing permission. It names the user, the permission, and the command with which an
    /// administrator grants it.
    pub fn denial(&self, permission: Permission, stack: &str) -> Status {
        if stack.is_empty() || !permission.narrowest_role().binds_to_stacks() {
            self.denial_in("for the cluster", permission, "")
        } else {
            self.denial_in(&format!("in stack {stack}"), permission, stack)
        }
    }

    fn denial_in(&self, scope: &str, permission: Permission, stack: &str) -> Status {
        let (name, role) = (&self.name, permission.narrowest_role());
        let flag = match stack {
            "" => String::new(),
            stack => format!(" --stack {stack}"),
        };
        Code::Denied.to_status(
            format!("user {name} does not have the permission '{permission}' {scope}"),
            format!(
                "an administrator can grant it with `bulkhead user update {name} --role-add {role}{flag}`"
            ),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{HINT_KEY, status_error};

    fn access(role: UserRole, stack: &str) -> UserAccess {
        UserAccess::new("ci", &[RoleBinding::new(role, stack)])
    }

    #[test]
    fn role_granted_for_one_stack_does_not_apply_to_other_stacks_or_the_cluster() {
        let deployer = access(UserRole::Deployer, "shop");
        assert!(deployer.allows(Permission::Deploy, "shop"));
        for stack in ["", "sho", "shop2", "billing"] {
            assert!(!deployer.allows(Permission::Read, stack), "{stack}");
        }
        assert!(access(UserRole::Deployer, "").allows(Permission::Deploy, "billing"));
    }

    #[test]
    fn cluster_only_role_bound_to_a_stack_grants_no_permission() {
        let unknown = RoleBinding {
            role: 99,
            stack: String::new(),
        };
        let user = UserAccess::new("ci", &[RoleBinding::new(UserRole::Admin, "shop"), unknown]);
        for permission in Permission::ALL {
            assert!(!user.allows_anywhere(permission), "{permission}");
        }
    }

    #[test]
    fn user_cannot_grant_a_role_binding_that_exceeds_its_own_permissions() {
        let deployer = access(UserRole::Deployer, "shop");
        for (role, stack, is_included) in [
            (UserRole::Logs, "shop", true),
            (UserRole::Viewer, "", false),
            (UserRole::Viewer, "billing", false),
            (UserRole::Admin, "shop", false),
        ] {
            let binding = RoleBinding::new(role, stack);
            assert_eq!(deployer.includes(&[binding]), is_included, "{role} {stack}");
        }
    }

    #[test]
    fn permission_denied_error_names_the_user_the_permission_and_the_command_that_grants_it() {
        let denied = access(UserRole::Viewer, "shop").require(Permission::Exec, "shop");
        let status = denied.expect_err("a viewer may not run commands");
        assert_eq!(status_error::code(&status), Some(Code::Denied));
        assert!(status.message().contains("user ci") && status.message().contains("'exec'"));
        let hint = status.metadata().get_bin(HINT_KEY).expect("a hint");
        let hint = hint.to_bytes().expect("base64");
        assert!(hint.ends_with(b"`bulkhead user update ci --role-add exec --stack shop`"));
    }
}
