//! The decisions that depend on a node's role.
//!
//! Each predicate holds one exhaustive `match`, so a new role does not compile until it has been considered here. Use a
//! predicate or match in place instead of comparing a role with a constant.

use crate::{Role, wire};

impl Role {
    /// Returns whether a node with this role runs tasks, and so can have volumes, grants and published ports.
    pub const fn runs_tasks(self) -> bool {
        match self {
            Self::Worker => true,
            Self::Manager | Self::User | Self::Standby => false,
        }
    }

    /// Returns whether a node with this role holds a replica of the cluster state and the key ring.
    pub const fn is_raft_member(self) -> bool {
        match self {
            Self::Manager => true,
            Self::Worker | Self::User | Self::Standby => false,
        }
    }

    /// Returns whether a node with this role serves the cluster API, and so has a certificate that is valid for TLS servers.
    pub const fn serves_api(self) -> bool {
        match self {
            Self::Manager => true,
            Self::Worker | Self::User | Self::Standby => false,
        }
    }

    /// Returns whether a node with this role sends heartbeats to a manager. The leader uses the heartbeats to
    /// determine whether the node is up.
    pub const fn sends_heartbeats(self) -> bool {
        match self {
            Self::Worker | Self::Standby => true,
            Self::Manager | Self::User => false,
        }
    }

    /// Returns whether a node with this role runs the manager daemon, whether or not it is a Raft member.
    pub const fn runs_manager_daemon(self) -> bool {
        match self {
            Self::Manager | Self::Standby => true,
            Self::Worker | Self::User => false,
        }
    }

    /// Returns whether a node with this role is outside the Raft membership and can be promoted into it.
    pub const fn is_promotable(self) -> bool {
        match self {
            Self::Standby => true,
            Self::Manager | Self::Worker | Self::User => false,
        }
    }

    /// Returns whether this is the role in the certificates of users, which no node has.
    pub const fn is_user(self) -> bool {
        match self {
            Self::User => true,
            Self::Manager | Self::Worker | Self::Standby => false,
        }
    }
}

/// Implements the role predicates for the protobuf enum. All of them are false for an unspecified role.
impl wire::Role {
    /// Returns whether the role is set.
    pub fn is_specified(self) -> bool {
        Role::from_wire(self).is_some()
    }

    /// Returns whether a node with this role runs tasks; see [`Role::runs_tasks`].
    pub fn runs_tasks(self) -> bool {
        Role::from_wire(self).is_some_and(Role::runs_tasks)
    }

    /// Returns whether a node with this role is a Raft member; see [`Role::is_raft_member`].
    pub fn is_raft_member(self) -> bool {
        Role::from_wire(self).is_some_and(Role::is_raft_member)
    }

    /// Returns whether a node with this role sends heartbeats; see [`Role::sends_heartbeats`].
    pub fn sends_heartbeats(self) -> bool {
        Role::from_wire(self).is_some_and(Role::sends_heartbeats)
    }

    /// Returns whether a node with this role runs the manager daemon; see [`Role::runs_manager_daemon`].
    pub fn runs_manager_daemon(self) -> bool {
        Role::from_wire(self).is_some_and(Role::runs_manager_daemon)
    }

    /// Returns whether a node with this role can be promoted; see [`Role::is_promotable`].
    pub fn is_promotable(self) -> bool {
        Role::from_wire(self).is_some_and(Role::is_promotable)
    }
}

impl wire::Node {
    /// Returns whether an administrator has requested that this node become a manager.
    pub fn is_promotion_requested(&self) -> bool {
        self.wanted_role().is_raft_member()
    }

    /// Returns whether an administrator has requested that this node become a standby.
    pub fn is_demotion_requested(&self) -> bool {
        self.wanted_role().is_promotable()
    }
}
