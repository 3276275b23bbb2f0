//! One row of the attack catalog.

use futures::future::LocalBoxFuture;

use crate::attack::AttackResult;
use crate::attack::denial::AttackBlockReason;
use crate::attack::fixture::AttackFixture;

/// An attack that the test suite runs against a cluster. All attacks run in order on one cluster, so each
/// attack sees the state that the previous one left.
#[derive(Clone, Debug)]
pub(crate) struct AttackCase {
    /// The name that `--only` selects.
    pub(crate) name: &'static str,
    /// A description of the attack.
    pub(crate) attack: &'static str,
    /// A description of the keys or access that the attacker has.
    pub(crate) capabilities: &'static str,
    /// The rejection that the cluster must respond with. Any other rejection does not count, because the
    /// attack may have failed by accident.
    pub(crate) expected: AttackBlockReason,
    /// Whether the attack takes many seconds even when it is blocked.
    pub(crate) slow: bool,
    pub(in crate::attack) run: fn(&mut AttackFixture) -> LocalBoxFuture<'_, AttackResult>,
}
