//! Applies the use of a join token and an administrator's decision on a pending join.

use bulkhead_proto::limits;
use bulkhead_proto::wire::{
    Change, DecidePendingJoin, JoinToken, JoinTokenUse, Kind, Node, Rejection, RejectionCode as Code,
    change::Change as Step,
};

use super::{TransactionApplier, invalid, reject, rejection};
use crate::state::{IntoObject as _, ObjectKey, StateObject as _};

/// Rejection detail for a node that joins without the approval that its join token requires.
const APPROVAL_REQUIRED: &str = "the join token requires an administrator's approval";

impl TransactionApplier<'_> {
    pub(super) fn use_join_token(&mut self, join_token_use: &JoinTokenUse) -> Result<(), Rejection> {
        let (key, mut join_token) = self.join_token(&join_token_use.join_token_id)?;
        if join_token.expires_at <= self.transaction.at {
            return reject(Code::JoinToken, key, "the join token has expired");
        }
        if join_token.uses_left == 0 {
            return reject(Code::JoinToken, key, "the join token is used up");
        }
        join_token.uses_left -= 1;
        match (&join_token_use.pending_join, join_token.approve) {
            (None, false) => {}
            (Some(waiting), true) => {
                let known = |id: &[u8]| id == waiting.key_id;
                let waits = join_token
                    .pending_joins
                    .iter()
                    .any(|pending| known(&pending.key_id));
                if waiting.key_id.len() != 32 || waits || join_token.rejected.iter().any(|id| known(id)) {
                    return reject(
                        Code::JoinToken,
                        key,
                        "this key is already pending approval or was rejected",
                    );
                }
                if join_token.pending_joins.len() >= limits::MAX_PENDING_JOINS {
                    return reject(
                        Code::JoinToken,
                        key,
                        "too many nodes are pending approval with this join token",
                    );
                }
                join_token.pending_joins.push(waiting.clone());
            }
            (None, true) => return reject(Code::JoinToken, key, APPROVAL_REQUIRED),
            (Some(_), false) => return Err(invalid("the join token does not require approval")),
        }
        self.put(key, join_token.into_object())
    }

    /// Applies an administrator's approval or rejection of a pending join. An approved node is created by a
    /// separate change.
    pub(super) fn decide_pending_join(&mut self, decision: &DecidePendingJoin) -> Result<(), Rejection> {
        let (key, mut join_token) = self.join_token(&decision.join_token_id)?;
        let position = join_token
            .pending_joins
            .iter()
            .position(|pending| pending.key_id == decision.key_id);
        let position = position
            .ok_or_else(|| rejection(Code::NotFound, Some(key), "no node with this key awaits approval"))?;
        if decision.admit && join_token.expires_at <= self.transaction.at {
            return reject(Code::JoinToken, key, "the join token has expired");
        }
        let judged = join_token.pending_joins.remove(position);
        if !decision.admit {
            if join_token.rejected.len() >= limits::MAX_PENDING_JOINS {
                join_token.rejected.remove(0);
            }
            join_token.rejected.push(judged.key_id);
        }
        self.put(key, join_token.into_object())
    }

    fn join_token(&self, id: &[u8]) -> Result<(ObjectKey, JoinToken), Rejection> {
        let key = ObjectKey::parse(Kind::JoinToken, id).ok_or_else(|| invalid("malformed join token id"))?;
        let join_token = JoinToken::of(self.existing(key)?).cloned();
        Ok((key, join_token.ok_or_else(|| invalid("not a join token"))?))
    }

    /// Checks that a new node has the name that its join token requires, and an administrator's approval if the
    /// token requires one. If the token no longer exists, this check passes, because a separate check rejects
    /// the use of a missing token.
    pub(super) fn check_join_token(&self, key: ObjectKey, node: &Node) -> Result<(), Rejection> {
        let Ok((_, join_token)) = self.join_token(&node.join_token_id) else {
            return Ok(());
        };
        if !join_token.for_node.is_empty() && join_token.for_node != node.name {
            return reject(
                Code::JoinToken,
                key,
                "the join token is for a node with a different name",
            );
        }
        let approved = |change: &Change| match (&change.change, node.keys.as_slice()) {
            (Some(Step::DecidePendingJoin(decision)), [only]) => {
                decision.admit
                    && decision.join_token_id == node.join_token_id
                    && decision.key_id == only.key_id
            }
            _ => false,
        };
        if join_token.approve && !self.transaction.changes.iter().any(approved) {
            return reject(Code::JoinToken, key, APPROVAL_REQUIRED);
        }
        Ok(())
    }
}
