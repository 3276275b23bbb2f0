//! Which managers a worker or a standby trusts now.
//!
//! While the node is in touch with a manager, that manager tells it the list. After a silence the node asks a majority of the
//! managers that it knew ([`introduction`]), because one of them may have been removed meanwhile.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bulkhead_proto::wire::ManagerAddress;
use tokio::time::Instant;

use crate::introduction::{self, Doubt, Quorum};
use crate::tls::Expect;
use crate::{Credentials, Known};

/// For how long the managers are believed whom the last session told of. One that moves to another manager needs less. Longer, and a
/// worker comes back late to a cluster that was restored, and its tasks are started elsewhere meanwhile.
const TOLD_FOR: Duration = Duration::from_secs(2);
/// For how long those are believed whom the others named. Half of it, and a cluster without a quorum is asked twice as often.
const NAMED_FOR: Duration = Duration::from_secs(30);

/// Whom to call, and whom to believe there.
#[derive(Debug, Clone)]
pub struct Believed {
    /// The managers.
    pub managers: Vec<ManagerAddress>,
    /// What they must prove.
    pub expect: Expect,
}

impl Believed {
    /// For who cannot tell whom to believe.
    pub fn nobody() -> Self {
        Self::of(Vec::new())
    }

    /// These, by the keys that they have in the list.
    pub fn of(managers: Vec<ManagerAddress>) -> Self {
        Self {
            expect: Expect::Known(Known::of(managers.clone())),
            managers,
        }
    }
}

/// What a node remembers of its last contact, in this life of its program.
#[derive(Debug, Default)]
pub struct Acquaintance(Mutex<Memory>);

#[derive(Debug, Default)]
struct Memory {
    touched: Option<Instant>,
    introduced: Option<(Instant, Vec<ManagerAddress>)>,
}

impl Acquaintance {
    /// A manager that was believed serves this node now.
    pub fn in_touch(&self) {
        *self.memory() = Memory {
            touched: Some(Instant::now()),
            // What the others named before is of before.
            introduced: None,
        };
    }

    /// Whom this node believes, which knew `managers` last.
    ///
    /// Where too few answer, and it was in touch since its program started, it believes whoever has a manager's certificate of the
    /// roots that it was told to trust then: those who were there are gone, and the cluster was recovered or restored. A root that
    /// was rotated away before does not help an impostor. One that was switched off cannot tell that from a trap.
    ///
    /// # Errors
    /// [`Doubt`].
    pub async fn believed(
        &self,
        current: &Credentials,
        managers: &[ManagerAddress],
    ) -> Result<Believed, Doubt> {
        let any_manager = || Believed {
            managers: managers.to_vec(),
            expect: Expect::AnyManager,
        };
        // Kept by a version that knew no keys: the first contact brings them.
        if managers.iter().all(|manager| manager.keys.is_empty()) {
            return Ok(any_manager());
        }
        let in_touch_before = {
            let memory = self.memory();
            if memory.touched.is_some_and(|at| at.elapsed() < TOLD_FOR) {
                return Ok(Believed::of(managers.to_vec()));
            }
            if let Some((at, introduced)) = &memory.introduced
                && at.elapsed() < NAMED_FOR
            {
                return Ok(Believed::of(introduced.clone()));
            }
            memory.touched.is_some()
        };
        let known = Known::of(managers.to_vec());
        let heard = introduction::ask(current, managers, &known, Quorum::OfManagers).await;
        let own = current.certificate.subject().node;
        match introduction::judge(own, managers, &heard, Quorum::OfManagers) {
            Ok(introduced) => {
                self.memory().introduced = Some((Instant::now(), introduced.clone()));
                Ok(Believed::of(introduced))
            }
            Err(Doubt::Few { .. }) if in_touch_before => Ok(any_manager()),
            Err(doubt) => Err(doubt),
        }
    }

    fn memory(&self) -> MutexGuard<'_, Memory> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
