//! Ensures that an admin that expires keeps no access afterwards. What it issues must end with it, and it is denied
//! what cannot end ([`LastingAccess`]).

use bulkhead_proto::permission::Permission;
use bulkhead_proto::wire::{RoleBinding, User, UserCredential, UserRole};
use bulkhead_proto::{CallerClass, Code, limits};
use bulkhead_raft::state::State;
use tonic::Status;

use crate::api::control::ControlService;
use crate::api::control::change::PlannedTransaction;
use crate::auth::authz::Principal;
use crate::auth::users;

/// Access that does not depend on a credential, so that neither the expiry nor the removal of a user ends it.
#[derive(Debug, Clone, Copy)]
pub(crate) enum LastingAccess {
    /// Adding a manager or a standby.
    Manager,
    /// Adding a worker, or choosing what the machines of a node group run.
    Worker,
    /// Granting access to a host.
    Grant,
    /// Giving an existing user a role or a later expiry. Its credentials may have come from someone else.
    Promotion,
    /// Choosing the key of a root CA, or the signer that holds it.
    RootCa,
    /// Reading or changing the key that unlocks the managers' disks.
    UnlockKey,
    /// Choosing the key that decrypts backups.
    RecoveryKey,
    /// Having the managers sign new top-level TUF metadata.
    TrustRoot,
    /// Choosing how managers authenticate a registry.
    RegistryCa,
    /// Changing the webhook or the heartbeat URL.
    Webhook,
}

impl LastingAccess {
    fn reason(self) -> &'static str {
        match self {
            Self::Manager => "root on a manager is an administrator that never expires",
            Self::Worker => "whoever controls a worker keeps receiving the secrets of its tasks",
            Self::Grant => "a grant lets a service keep its access to a host",
            Self::Promotion => "an existing user would keep the role or the later expiry",
            Self::RootCa => "whoever holds the key of the root CA can pose as a manager",
            Self::UnlockKey => "the unlock key decrypts the disks of the managers",
            Self::RecoveryKey => "the recovery key decrypts every later backup",
            Self::TrustRoot => "whoever holds the top-level signing keys decides what may run",
            Self::RegistryCa => "the CA or plain HTTP would let it pose as the registry",
            Self::Webhook => "the webhook decides who keeps hearing of the cluster's problems",
        }
    }
}

impl ControlService {
    /// Checks that the caller is an admin that never expires.
    pub(crate) fn require_permanent(&self, caller: &Principal, access: LastingAccess) -> Result<(), Status> {
        IssuingUser::of(&self.state(), caller, self.now())?.check_permanent(access)
    }
}

/// An admin that creates a user, a login token or a join token, or extends a user's expiry. An admin has
/// every permission, so only the lifetime of the new access needs checking. The default value stands for root
/// on a manager's local socket.
#[derive(Debug, Default)]
pub(crate) struct IssuingUser<'a> {
    /// The calling user, or `None` on the local socket.
    user: Option<&'a User>,
    /// The user at whose expiry the caller's credential stops working, or `None` if it never does.
    limiting_user: Option<&'a User>,
    /// The ids of the calling user and of all users from which it got its access.
    chain: Vec<Vec<u8>>,
}

impl<'a> IssuingUser<'a> {
    /// Looks up the caller in `state`, which may be newer than the state that authorized the request.
    ///
    /// # Errors
    /// Fails if the caller is no longer an admin.
    pub(crate) fn of(state: &'a State, caller: &Principal, now_ms: i64) -> Result<Self, Status> {
        if caller.caller == CallerClass::Local {
            return Ok(Self::default());
        }
        let (user, credential) = authenticate(state, caller, now_ms)?;
        Self::of_user(state, user, &credential.issued_by)
    }

    /// Looks up a provider, which issues the join tokens of its instances.
    ///
    /// # Errors
    /// Fails if the caller is not a user, or no longer has the permission.
    pub(crate) fn of_provider(state: &'a State, caller: &Principal, now_ms: i64) -> Result<Self, Status> {
        let (user, credential) = authenticate(state, caller, now_ms)?;
        users::access(user).require(Permission::Provision, "")?;
        Ok(Self::new(state, user, &credential.issued_by))
    }

    /// Returns `user` as the creator of new users and tokens. `credential_issuers` lists the users from which
    /// its current credential came.
    pub(crate) fn of_user(
        state: &'a State,
        user: &'a User,
        credential_issuers: &[Vec<u8>],
    ) -> Result<Self, Status> {
        users::access(user).require(Permission::Admin, "")?;
        Ok(Self::new(state, user, credential_issuers))
    }

    fn new(state: &'a State, user: &'a User, credential_issuers: &[Vec<u8>]) -> Self {
        // A creator that expires must not limit a user that has got its credential from someone else.
        let is_unlimited = |id: &&Vec<u8>| {
            state
                .by_id::<User>(id)
                .is_none_or(|creator| creator.expires_at == 0)
        };
        let creators = user.issued_by.iter().filter(is_unlimited);
        let mut chain = vec![user.id.clone()];
        for id in credential_issuers.iter().chain(creators) {
            if !chain.contains(id) {
                chain.push(id.clone());
            }
        }
        let first = users::first_to_expire(state, user, credential_issuers);
        Self {
            user: Some(user),
            limiting_user: (first.expires_at != 0).then_some(first),
            chain,
        }
    }

    /// Returns the calling user, or `None` on the local socket.
    pub(crate) fn user(&self) -> Option<&'a User> {
        self.user
    }

    /// Returns the chain of user ids to store as `issued_by` in a user or token that this caller creates.
    pub(crate) fn issued_by(&self) -> Result<Vec<Vec<u8>>, Status> {
        if self.chain.len() > limits::MAX_ISSUERS {
            return Err(Code::OverLimit.to_status(
                format!(
                    "you cannot create users or tokens: your own access came through a chain of {} users, which is the limit",
                    limits::MAX_ISSUERS
                ),
                "run this command as root on a manager",
            ));
        }
        Ok(self.chain.clone())
    }

    /// Returns the time at which the caller's access ends, or `i64::MAX` if it never does.
    pub(crate) fn expiry(&self) -> i64 {
        self.limiting_user.map_or(i64::MAX, users::expiry)
    }

    /// Checks that a new user or token, which lasts until `expiry`, does not outlive the calling user. `what`
    /// is used in the error message.
    pub(crate) fn check_expiry(&self, what: &str, expiry: i64) -> Result<(), Status> {
        match self.limiting_user {
            Some(limit) if expiry > users::expiry(limit) => Err(self.outlives_error(
                what,
                format!(
                    "ask an administrator who expires later, or run this command as root on a manager; if the command \
                     has --expires, you can also choose a time before your own expiry (`bulkhead user inspect {}`)",
                    limit.name
                ),
            )),
            Some(_) | None => Ok(()),
        }
    }

    /// Checks that the caller's access never ends, so that it gains nothing from `access`.
    pub(crate) fn check_permanent(&self, access: LastingAccess) -> Result<(), Status> {
        let Some(limit) = self.limiting_user else {
            return Ok(());
        };
        let hint = format!(
            "your access ends when user {} expires; ask an administrator who never expires, or run this command as \
             root on a manager",
            limit.name
        );
        Err(self.outlives_error(access.reason(), hint))
    }

    /// Checks that the caller may get a login token of `user`, which adds workers if it is a provider.
    pub(crate) fn check_login_as(&self, user: &User) -> Result<(), Status> {
        let is_provisioner = |binding: &RoleBinding| binding.role() == UserRole::Provisioner;
        if user.bindings.iter().any(is_provisioner) {
            self.check_permanent(LastingAccess::Worker)?;
        }
        Ok(())
    }

    fn outlives_error(&self, what: &str, hint: String) -> Status {
        let name = self.user.map_or("", |user| &user.name);
        Code::OutlivesIssuer.to_status(
            format!("user {name} cannot issue access that lasts longer than its own: {what}"),
            hint,
        )
    }

    /// Adds a precondition that the calling user is unchanged, so that a concurrently removed user cannot
    /// create users or tokens.
    pub(crate) fn guard(&self, plan: PlannedTransaction) -> PlannedTransaction {
        self.user
            .into_iter()
            .fold(plan, PlannedTransaction::unless_changed)
    }
}

fn authenticate<'a>(
    state: &'a State,
    caller: &Principal,
    now_ms: i64,
) -> Result<(&'a User, &'a UserCredential), Status> {
    let (subject, key) = caller.node_and_key()?;
    users::authenticate(state, subject.node, key, now_ms).map_err(|error| error.status())
}
