//! Stable error codes, and the CLI exit code for each.
//!
//! Managers and the CLI share them: a manager returns an error as a gRPC status with the code and a hint in
//! the metadata. Both are public interfaces, so a published code never changes its meaning.

/// The metadata key under which a status carries its [`Code`].
pub const CODE_KEY: &str = "bulkhead-code";
/// The metadata key under which a status carries its hint, as UTF-8.
pub const HINT_KEY: &str = "bulkhead-hint-bin";

macro_rules! exits {
    ($($(#[$doc:meta])* $name:ident = $number:literal, $meaning:literal;)*) => {
        /// The exit code of a command.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        #[repr(u8)]
        pub enum Exit { $($(#[$doc])* $name = $number,)* }

        impl Exit {
            /// Every exit code, in order.
            pub const ALL: &[Exit] = &[$(Exit::$name,)*];

            /// Returns the description shown in the help topic.
            pub const fn meaning(self) -> &'static str {
                match self { $(Exit::$name => $meaning,)* }
            }
        }
    };
}

exits! {
    /// The command succeeded.
    Done = 0, "done, and converged if the command waits";
    /// An error that has no more specific code.
    Failed = 1, "any other error";
    /// The command line is invalid.
    Usage = 2, "wrong usage";
    /// No object matches the given name or id, or several objects do.
    NotFound = 3, "not found, or ambiguous";
    /// The wait timed out; the operation continues in the cluster.
    NotConverged = 4, "accepted, but not converged before the timeout, or a task has failed";
    /// A service's rolling update was paused.
    Paused = 5, "update paused";
    /// An update was rolled back automatically.
    RolledBack = 6, "update rolled back";
    /// No current node can run the task.
    Unplaceable = 7, "cannot be placed: no node can ever fit as things stand";
    /// The caller is not authorized.
    Denied = 8, "denied: authentication, authorization or policy";
    /// The cluster cannot commit changes right now.
    NoQuorum = 9, "no quorum, no leader, or the cluster is locked";
    /// The object was modified concurrently.
    Conflict = 10, "conflict: the object was modified concurrently";
    /// `plan --exit-code` found changes.
    Changes = 11, "the plan found changes";
    /// `status` found a warning, and no critical condition.
    Warning = 12, "the status has a warning";
    /// `status` found a critical condition.
    Critical = 13, "the status has a critical condition";
    /// The user interrupted the command with Ctrl-C.
    Interrupted = 130, "interrupted; the operation continues in the cluster";
}

impl From<Exit> for std::process::ExitCode {
    fn from(exit: Exit) -> Self {
        Self::from(exit as u8)
    }
}

macro_rules! codes {
    ($($(#[$doc:meta])* $name:ident = $number:literal, $exit:ident, $title:literal;)*) => {
        /// A stable error code.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum Code { $($(#[$doc])* $name,)* }

        impl Code {
            /// Every code, in order.
            pub const ALL: &[Code] = &[$(Code::$name,)*];

            /// Returns the code as it is printed and documented.
            pub const fn as_str(self) -> &'static str {
                match self { $(Code::$name => $number,)* }
            }

            /// Parses a printed code. Returns `None` if this version does not know it.
            pub fn parse(text: &str) -> Option<Self> {
                Self::ALL.iter().copied().find(|code| code.as_str() == text)
            }

            /// Returns a short summary of the error.
            pub const fn title(self) -> &'static str {
                match self { $(Code::$name => $title,)* }
            }

            /// Returns the exit code of a command that fails with this error.
            pub const fn exit(self) -> Exit {
                match self { $(Code::$name => Exit::$exit,)* }
            }
        }
    };
}

codes! {
    /// An invalid duration, size or number of CPUs.
    BadQuantity = "BH-E0001", Usage, "invalid quantity";
    /// An invalid name, label, port, constraint, tmpfs or variable.
    BadField = "BH-E0002", Usage, "invalid value";
    /// A limit was exceeded.
    OverLimit = "BH-E0003", Usage, "limit exceeded";
    /// A file could not be read.
    Unreadable = "BH-E0010", Failed, "cannot read";
    /// A file could not be written.
    Unwritable = "BH-E0011", Failed, "cannot write";
    /// `image pack` accepts only static binaries.
    NotStaticBinary = "BH-E0020", Failed, "not a static binary";
    /// The archive or directory is not an OCI layout.
    NotOciLayout = "BH-E0021", Failed, "not an OCI image layout";
    /// The content does not match its digest or size.
    CorruptBlob = "BH-E0022", Failed, "content does not match its descriptor";
    /// An image that this cluster cannot run.
    UnsupportedImage = "BH-E0023", Failed, "image not supported";
    /// The OCI layout has several images and none was selected.
    AmbiguousImage = "BH-E0024", NotFound, "ambiguous image";
    /// The image of a stack's service cannot be built.
    BuildFailed = "BH-E0029", Failed, "build failed";
    /// A help topic or command that does not exist.
    UnknownTopic = "BH-E0030", NotFound, "no such help topic";
    /// No context is selected or specified.
    NoContext = "BH-E0040", NotFound, "no cluster is selected";
    /// A context with this name already exists.
    ContextExists = "BH-E0041", Conflict, "context exists";
    /// Neither a manager nor the local socket could be reached.
    Unreachable = "BH-E0042", NoQuorum, "no manager is reachable";
    /// A change was sent but no response arrived, so it may have been applied.
    OutcomeUnknown = "BH-E0043", NoQuorum, "outcome unknown";
    /// The server is not the expected peer.
    WrongPeer = "BH-E0044", Denied, "unexpected peer identity";
    /// The caller is authenticated but not authorized.
    Denied = "BH-E0045", Denied, "denied";
    /// The caller presented no key, or one that is not registered in the cluster.
    UnknownCaller = "BH-E0046", Denied, "unknown client";
    /// A certificate has expired or is not yet valid.
    CertificateTime = "BH-E0047", Denied, "certificate expired or not yet valid";
    /// The managers cannot commit changes right now; nothing was changed.
    NoQuorum = "BH-E0049", NoQuorum, "no quorum or no leader";
    /// The daemon is not a member of a cluster.
    NotMember = "BH-E0050", Failed, "not in a cluster";
    /// The daemon is already a member of a cluster.
    AlreadyMember = "BH-E0051", Failed, "already in a cluster";
    /// The server's release or the cluster's feature version does not allow this request.
    Unsupported = "BH-E0052", Failed, "not supported by the server";
    /// Too many requests are in progress; nothing was changed.
    Busy = "BH-E0053", NoQuorum, "too busy";
    /// No object has this name, id or prefix.
    NotFound = "BH-E0060", NotFound, "not found";
    /// The id prefix is ambiguous: it matches several objects.
    Ambiguous = "BH-E0061", NotFound, "ambiguous";
    /// Another object already has the requested name.
    NameTaken = "BH-E0062", Conflict, "name taken";
    /// The object changed after the version that the request is based on.
    Conflict = "BH-E0063", Conflict, "modified concurrently";
    /// The object cannot be removed, because another object still refers to it.
    InUse = "BH-E0064", Failed, "still in use";
    /// The request refers to an object that does not exist.
    UnknownReference = "BH-E0065", NotFound, "referenced object not found";
    /// The managers rejected the request as invalid.
    Invalid = "BH-E0066", Usage, "invalid request";
    /// The disk under the cluster's log or image store is nearly full.
    StorageFull = "BH-E0067", Failed, "storage full";
    /// The operation would break the quorum or remove the last way to access the cluster.
    Unsafe = "BH-E0068", Failed, "would break the cluster";
    /// The requested events are too old: the manager no longer keeps them.
    Compacted = "BH-E0069", Failed, "history is no longer kept";
    /// An external registry did not return the image.
    RegistryFailed = "BH-E0070", Failed, "registry request failed";
    /// The registry requires credentials, or rejected them.
    RegistryLogin = "BH-E0071", Denied, "registry login required";
    /// The join token is malformed or mistyped.
    BadJoinToken = "BH-E0080", Denied, "malformed join token";
    /// The join token is unknown, or its secret is wrong.
    JoinTokenRejected = "BH-E0081", Denied, "join token rejected";
    /// The join token has expired.
    JoinTokenExpired = "BH-E0082", Denied, "join token expired";
    /// The join token has no uses left.
    JoinTokenUsed = "BH-E0083", Denied, "join token used up";
    /// The join token is for another role.
    JoinTokenRole = "BH-E0084", Denied, "join token for another role";
    /// The server's root CA is not the one that the join token refers to.
    RootMismatch = "BH-E0085", Denied, "wrong root certificate";
    /// The clocks are too far apart.
    ClockSkew = "BH-E0086", Failed, "clocks differ";
    /// The CSR is corrupt or requests something that is never granted.
    BadCertificateRequest = "BH-E0087", Denied, "certificate request rejected";
    /// Joining the cluster failed for a reason that has no more specific error code.
    JoinFailed = "BH-E0088", Failed, "could not join";
    /// The address could not be listened on.
    CannotListen = "BH-E0089", Failed, "cannot listen";
    /// The daemon is waiting for its unlock key.
    Locked = "BH-E0090", NoQuorum, "locked";
    /// The unlock key is wrong or mistyped.
    WrongUnlockKey = "BH-E0091", Denied, "wrong unlock key";
    /// An imported certificate or its key is not usable as the cluster's root CA.
    BadRoot = "BH-E0092", Failed, "root certificate rejected";
    /// The root CA that the join token refers to has been retired.
    JoinTokenOutdated = "BH-E0093", Denied, "join token predates the current root";
    /// The join token is for another node name, or that name is taken.
    JoinTokenName = "BH-E0094", Denied, "join token for another name";
    /// An administrator rejected the join.
    JoinRejected = "BH-E0095", Denied, "join rejected by an administrator";
    /// The external signer failed, or returned a certificate other than the requested one.
    SignerFailed = "BH-E0096", Failed, "external signer failed";
    /// The caller presented an old key of a node that has since switched to a newer key, so the caller is
    /// probably a clone of that node.
    SupersededKey = "BH-E0097", Denied, "superseded key";
    /// The caller's disk has diverged from the one with which the worker last connected.
    OutdatedDisk = "BH-E0459", Denied, "diverged disk of a node";
    /// The user's expiry time has passed.
    UserExpired = "BH-E0200", Denied, "user expired";
    /// The login token is unknown, used or expired.
    LoginTokenRejected = "BH-E0201", Denied, "login token rejected";
    /// The request would create a user or token whose access lasts longer than the caller's own access.
    OutlivesIssuer = "BH-E0202", Denied, "access would outlive its issuer";
    /// The file is not a backup, or has an unsupported version.
    NotBackup = "BH-E0110", Failed, "not a backup";
    /// The backup is truncated, modified or incomplete.
    CorruptBackup = "BH-E0111", Failed, "corrupt backup";
    /// The backup is encrypted to a different key.
    WrongRecoveryKey = "BH-E0112", Denied, "wrong recovery key";
    /// The cluster has no recovery key, so a backup could not be decrypted.
    NoRecoveryKey = "BH-E0113", Failed, "no recovery key";
    /// The wait timed out; the operation continues in the cluster.
    NotConverged = "BH-E0100", NotConverged, "not converged in time";
    /// A service's rolling update was paused.
    UpdatePaused = "BH-E0101", Paused, "update paused";
    /// An update failed, and the service reverted to its previous spec.
    RolledBack = "BH-E0108", RolledBack, "update rolled back";
    /// A global service runs its current spec everywhere except on nodes that are down or paused.
    UpdateIncomplete = "BH-E0109", NotConverged, "update incomplete";
    /// No node meets the task's requirements, and waiting will not change that.
    Unplaceable = "BH-E0102", Unplaceable, "cannot be placed";
    /// The user interrupted the command while it was waiting.
    Interrupted = "BH-E0103", Interrupted, "interrupted";
    /// A replica of the service has failed and is not restarted, or keeps exiting.
    CrashLoop = "BH-E0105", NotConverged, "task failed";
    /// The selected task is not running.
    NotRunning = "BH-E0106", Failed, "not running";
    /// A command could not be executed in a task.
    NotExecuted = "BH-E0107", Failed, "command not executed";
    /// The daemon is running but not ready.
    NotReady = "BH-E0104", Failed, "not ready";
    /// A local development cluster with this directory or subnet is already running.
    DevRunning = "BH-E0120", Conflict, "a local cluster is already running";
    /// No local development cluster is running.
    DevAbsent = "BH-E0121", NotFound, "no local cluster";
    /// The local development cluster needs host privileges that are not available.
    DevPrivilege = "BH-E0122", Denied, "insufficient privileges";
    /// A process of the local development cluster failed.
    DevFailed = "BH-E0123", Failed, "the local cluster failed";
    /// A host check of `bulkhead doctor` failed, or a systemd unit did not start.
    HostCheckFailed = "BH-E0124", Failed, "host check failed";
    /// `ssh`, or the command that it ran on a server, failed.
    RemoteFailed = "BH-E0125", Failed, "remote command failed";
    /// A destructive operation needs confirmation.
    NotConfirmed = "BH-E0130", Usage, "not confirmed";
    /// A worker sent something other than what the CLI requested.
    UnexpectedResponse = "BH-E0210", Failed, "response does not match the request";
    /// A service uses an object that its owner has not shared with the service's stack.
    NotShared = "BH-E0230", Denied, "not shared with this stack";
    /// A request would create or replace an object under a name that does not belong to its stack.
    OtherOwner = "BH-E0231", Denied, "name belongs to another owner";
    /// A change would exceed a limit that an administrator has set for the stack.
    StackLimit = "BH-E0240", Denied, "stack limit exceeded";
    /// The value of `BULKHEAD_CREDENTIAL` is not a credential.
    BadCredential = "BH-E0211", Denied, "invalid credential";
    /// The passphrase of a key file is missing, invalid or wrong.
    Passphrase = "BH-E0212", Denied, "missing or wrong passphrase";
    /// The TUF metadata from a manager does not verify against the TUF root that the CLI has pinned.
    UnverifiedMetadata = "BH-E0310", Denied, "trust metadata does not verify";
    /// This machine has no key that can sign the change to the TUF metadata.
    NoSigningKey = "BH-E0311", Denied, "no signing key";
    /// A change to the TUF metadata is pending until other key holders sign it.
    SignaturesMissing = "BH-E0312", NotConverged, "waiting for more signatures";
    /// The audit log failed verification.
    AuditBroken = "BH-E0140", Failed, "audit log does not verify";
    /// The user has caused too many audit records; nothing was changed.
    AuditQuota = "BH-E0270", Denied, "audit quota exceeded";
    /// A change to the TUF metadata is malformed, has expired, or would leave a role that clients cannot
    /// verify.
    TrustChangeRejected = "BH-E0300", Failed, "trust change rejected";
    /// The cluster's signing policy requires a signature that an image or a service definition does not have.
    NotSigned = "BH-E0330", Denied, "not signed";
    /// An image or a service definition is revoked, or the TUF metadata that lists it is stale or invalid.
    TrustDenied = "BH-E0331", Denied, "denied by the trust policy";
    /// A cluster file cannot be read, or has validation errors.
    ClusterFile = "BH-E0400", Failed, "invalid cluster file";
    /// A provider could not create, list or destroy machines.
    ProviderFailed = "BH-E0401", Failed, "provider failed";
    /// A node group cannot continue without an administrator.
    GroupBlocked = "BH-E0402", Paused, "group cannot continue";
    /// An OS definition is invalid, or one of its parts does not match its digest.
    OsBuild = "BH-E0410", Failed, "OS image cannot be built";
    /// The files of an OS image are missing, or do not match its descriptor.
    OsImageCorrupt = "BH-E0411", Failed, "OS image does not verify";
    /// A node or a group has an OS image that is not signed, has been revoked, or is not the expected one.
    OsImageDenied = "BH-E0412", Denied, "OS image not allowed";
    /// An operation needs `bulkhead-init`, which does not run on the node.
    NoOsImage = "BH-E0413", Failed, "node does not run the OS image";
    /// The leader could not move a volume, which is unchanged.
    VolumeNotMoved = "BH-E0450", Failed, "volume not moved";
    /// A node could not grow a volume, which keeps its data.
    VolumeNotGrown = "BH-E0451", Failed, "volume not grown";
    /// The cluster cannot keep two copies of a volume, or its service could not fail over.
    VolumeNotReplicable = "BH-E0452", Failed, "volume cannot be replicated";
    /// The receiver of a new webhook or heartbeat URL has not accepted the test request.
    WebhookFailed = "BH-E0510", Failed, "webhook failed";
    /// A bug in this binary or in the cluster.
    Internal = "BH-E0150", Failed, "internal error";
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_error_code_and_exit_code_is_documented_once() {
        let errors = include_str!("../../docs/reference/errors.md");
        for code in Code::ALL {
            let row = format!(
                "| `{}` | {} | {} |",
                code.as_str(),
                code.exit() as u8,
                code.title()
            );
            assert_eq!(errors.matches(&row).count(), 1, "{row}");
            assert_eq!(
                Code::parse(code.as_str()),
                Some(*code),
                "two codes share a number"
            );
        }
        let exits = include_str!("../../docs/reference/exit-codes.md");
        for exit in Exit::ALL {
            let row = format!("| {} | {} |", *exit as u8, exit.meaning());
            assert_eq!(exits.matches(&row).count(), 1, "{row}");
        }
        assert_eq!(Code::parse("BH-E9999"), None);
    }
}
