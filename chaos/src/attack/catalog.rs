//! The attack catalog: what each attack does, what the attacker has, and the expected rejection.

use bulkhead_proto::Code;
use futures::FutureExt as _;
use futures::future::LocalBoxFuture;

use super::AttackResult;
use super::consensus::{self, current_manager, forged, old_copy};
use super::denial::AttackRejection::{self, Code as Coded, Status};
use super::fixture::AttackFixture;
use super::{
    audit_log, call_floods, cli_responses, credentials, demoted_manager, host, impostor, operators,
    unauthenticated, workers,
};
use super::{false_addresses, other_ports, revoked_tasks};

/// An attack that the test suite runs against a cluster. All attacks run in order on one cluster, so each
/// attack sees the state that the previous one left.
#[derive(Debug)]
pub(crate) struct AttackCase {
    /// The name that `--only` selects.
    pub(crate) name: &'static str,
    /// A description of the attack.
    pub(crate) attack: &'static str,
    /// The attacker's capabilities.
    pub(crate) capabilities: &'static str,
    /// The rejection that the cluster must respond with. Any other rejection does not count, because the
    /// attack may have failed by accident.
    pub(crate) expected: AttackRejection,
    /// Whether the attack takes many seconds even when it is blocked.
    pub(crate) slow: bool,
    pub(super) run: fn(&mut AttackFixture) -> LocalBoxFuture<'_, AttackResult>,
}

const SEIZE_LEADERSHIP: &str = "requests votes, becomes leader and commits a join token";
const LAST_TERM: &str = "votes in the highest possible term to prevent further elections";
const FORGE_WATERMARKS: &str =
    "forges log watermarks so that each member believes it was restored from a copy";
const RETIRED_ROOT_KEY: &str = "the key of a retired root";
const JOIN_TOKEN: &str = "a worker join token";
const NETWORK_ACCESS: &str = "network access only";
const CURRENT_MANAGER_KEY: &str = "the key of a current manager";

/// All attacks, in the order in which they run.
pub(crate) const ATTACKS: &[AttackCase] = &[
    AttackCase {
        name: "demoted-manager-takeover",
        attack: SEIZE_LEADERSHIP,
        capabilities: "every key of a demoted manager",
        expected: Coded(Code::UnknownCaller),
        slow: false,
        run: |fixture| consensus::former_manager_leads(fixture).boxed_local(),
    },
    AttackCase {
        name: "stale-key-takeover",
        attack: SEIZE_LEADERSHIP,
        capabilities: "a manager's key file from before a root rotation",
        expected: Coded(Code::UnknownCaller),
        slow: false,
        run: |fixture| consensus::seize_leadership(fixture, old_copy).boxed_local(),
    },
    AttackCase {
        name: "forged-manager-takeover",
        attack: SEIZE_LEADERSHIP,
        capabilities: RETIRED_ROOT_KEY,
        expected: Coded(Code::UnknownCaller),
        slow: false,
        run: |fixture| consensus::seize_leadership(fixture, forged).boxed_local(),
    },
    AttackCase {
        name: "max-term",
        attack: LAST_TERM,
        capabilities: RETIRED_ROOT_KEY,
        expected: Coded(Code::UnknownCaller),
        slow: false,
        run: |fixture| consensus::last_term(fixture, forged).boxed_local(),
    },
    AttackCase {
        name: "max-term-from-member",
        attack: LAST_TERM,
        capabilities: CURRENT_MANAGER_KEY,
        expected: Status(tonic::Code::OutOfRange),
        slow: false,
        run: |fixture| consensus::last_term(fixture, current_manager).boxed_local(),
    },
    AttackCase {
        name: "forged-watermarks",
        attack: FORGE_WATERMARKS,
        capabilities: RETIRED_ROOT_KEY,
        expected: Coded(Code::UnknownCaller),
        slow: false,
        run: |fixture| consensus::forged_watermarks(fixture, forged).boxed_local(),
    },
    AttackCase {
        name: "member-forged-watermarks",
        attack: FORGE_WATERMARKS,
        capabilities: CURRENT_MANAGER_KEY,
        expected: AttackRejection::Ignored,
        slow: false,
        run: |fixture| consensus::forged_watermarks(fixture, current_manager).boxed_local(),
    },
    AttackCase {
        name: "rogue-dispatcher",
        attack: "waits for a worker that was offline during the demotion and sends it assignments",
        capabilities: "a demoted manager's host and its old key",
        expected: AttackRejection::Ignored,
        slow: true,
        run: |fixture| impostor::former_manager_captures_worker(fixture).boxed_local(),
    },
    AttackCase {
        name: "cloned-worker",
        attack: "opens a second session as the worker and waits for its secrets",
        capabilities: "a copy of a worker's key file",
        expected: Coded(Code::Conflict),
        slow: false,
        run: |fixture| workers::copied_key_gets_secrets(fixture).boxed_local(),
    },
    AttackCase {
        name: "node-id-as-name",
        attack: "joins with another node's ID as its name to intercept commands for that node",
        capabilities: JOIN_TOKEN,
        expected: AttackRejection::Ignored,
        slow: false,
        run: |fixture| workers::name_is_an_id(fixture).boxed_local(),
    },
    AttackCase {
        name: "address-hijack",
        attack: "advertises another worker's address to disrupt the traffic of that worker's tasks",
        capabilities: JOIN_TOKEN,
        expected: AttackRejection::Ignored,
        slow: false,
        run: |fixture| workers::advertises_foreign_address(fixture).boxed_local(),
    },
    AttackCase {
        name: "log-spoofing",
        attack: "sends log lines on behalf of another worker's task",
        capabilities: JOIN_TOKEN,
        expected: Coded(Code::Denied),
        slow: false,
        run: |fixture| workers::foreign_log_lines(fixture).boxed_local(),
    },
    AttackCase {
        name: "cp-extra-files",
        attack: "responds to 'cp' with files that the user did not request",
        capabilities: JOIN_TOKEN,
        expected: Coded(Code::UnexpectedResponse),
        slow: false,
        run: |fixture| cli_responses::copy_has_extra_files(fixture).boxed_local(),
    },
    AttackCase {
        name: "task-impersonation",
        attack: "requests the certificate of another worker's task to reach that task's upstreams",
        capabilities: JOIN_TOKEN,
        expected: AttackRejection::Ignored,
        slow: false,
        run: |fixture| workers::foreign_task(fixture).boxed_local(),
    },
    AttackCase {
        name: "task-key-as-worker",
        attack: "opens a worker session",
        capabilities: "the key of a task",
        expected: AttackRejection::Alert(rustls::AlertDescription::CertificateUnknown),
        slow: false,
        run: |fixture| workers::task_is_a_node(fixture).boxed_local(),
    },
    AttackCase {
        name: "unpublished-port",
        attack: "forwards an ingress connection to an unpublished port of another worker's task",
        capabilities: JOIN_TOKEN,
        expected: AttackRejection::Status(tonic::Code::PermissionDenied),
        slow: false,
        run: |fixture| workers::ingress_to_unpublished_port(fixture).boxed_local(),
    },
    AttackCase {
        name: "inbound-policy-bypass",
        attack: "connects to another worker's task whose service does not allow it",
        capabilities: "the key of a task",
        expected: AttackRejection::Status(tonic::Code::PermissionDenied),
        slow: false,
        run: |fixture| workers::unauthorized_task(fixture).boxed_local(),
    },
    AttackCase {
        name: "leaked-workload-key",
        attack: "connects to another worker's task as the service that leaked the key",
        capabilities: "a key issued by the Workload API",
        expected: AttackRejection::Closed,
        slow: false,
        run: |fixture| workers::workload_key_in_mesh(fixture).boxed_local(),
    },
    AttackCase {
        name: "quarantined-worker-tunnel",
        attack: "keeps its tunnel and opens another after its worker is quarantined",
        capabilities: "the key of a task",
        expected: AttackRejection::Closed,
        slow: false,
        run: |fixture| revoked_tasks::after_quarantine(fixture).boxed_local(),
    },
    AttackCase {
        name: "removed-worker-tunnel",
        attack: "keeps its tunnel and opens another after its worker is removed",
        capabilities: "the key of a task",
        expected: AttackRejection::Closed,
        slow: false,
        run: |fixture| revoked_tasks::after_node_removal(fixture).boxed_local(),
    },
    AttackCase {
        name: "stopped-task-tunnel",
        attack: "ignores the instruction to stop a task, and keeps connecting as that task",
        capabilities: "the key of a task",
        expected: AttackRejection::Closed,
        slow: true,
        run: |fixture| revoked_tasks::after_scale_down(fixture).boxed_local(),
    },
    AttackCase {
        name: "replaced-issuer-tunnel",
        attack: "keeps connecting with a certificate whose issuer was replaced",
        capabilities: "the key of a task",
        expected: AttackRejection::Closed,
        slow: true,
        run: |fixture| revoked_tasks::after_issuer_rotation(fixture).boxed_local(),
    },
    AttackCase {
        name: "http-permission-other-port",
        attack: "uses the permission GET /metrics to connect to another port of the service",
        capabilities: "the key of a task",
        expected: Status(tonic::Code::PermissionDenied),
        slow: false,
        run: |fixture| other_ports::with_http_permission(fixture).boxed_local(),
    },
    AttackCase {
        name: "allowed-client-other-port",
        attack: "connects to another port than the one for which it is an allowed client",
        capabilities: "the key of a task",
        expected: Status(tonic::Code::PermissionDenied),
        slow: false,
        run: |fixture| other_ports::as_client_of_one_port(fixture).boxed_local(),
    },
    AttackCase {
        name: "undeclared-upstream-port",
        attack: "connects to a port that its service has not declared as an upstream",
        capabilities: "the key of a task",
        expected: Status(tonic::Code::PermissionDenied),
        slow: false,
        run: |fixture| other_ports::without_declaring_it(fixture).boxed_local(),
    },
    AttackCase {
        name: "false-address-blocks-egress",
        attack: "advertises an external host's address to cut all tasks off from that host",
        capabilities: "a worker and a standby join token",
        expected: AttackRejection::Ignored,
        slow: false,
        run: |fixture| false_addresses::block_egress(fixture).boxed_local(),
    },
    AttackCase {
        name: "status-report-flood",
        attack: "floods the managers with task status reports",
        capabilities: JOIN_TOKEN,
        expected: AttackRejection::RateLimited,
        slow: true,
        run: |fixture| workers::flood_of_reports(fixture).boxed_local(),
    },
    AttackCase {
        name: "restart-announcement-flood",
        attack: "floods a manager with announcements of a restart",
        capabilities: JOIN_TOKEN,
        expected: Coded(Code::Busy),
        slow: false,
        run: |fixture| workers::flood_of_announcements(fixture).boxed_local(),
    },
    AttackCase {
        name: "certificate-flood",
        attack: "floods a manager with requests for task certificates",
        capabilities: JOIN_TOKEN,
        expected: Coded(Code::Busy),
        slow: false,
        run: |fixture| call_floods::flood_of_certificates(fixture).boxed_local(),
    },
    AttackCase {
        name: "rpc-flood",
        attack: "floods a manager with calls of a method whose handler has no limit",
        capabilities: JOIN_TOKEN,
        expected: Coded(Code::Busy),
        slow: false,
        run: |fixture| call_floods::flood_of_calls(fixture).boxed_local(),
    },
    AttackCase {
        name: "leader-clock-skew",
        attack: "sends Raft messages after a node was removed with the leader's clock 130 days ahead",
        capabilities: "the last key of a demoted manager",
        expected: Coded(Code::UnknownCaller),
        slow: false,
        run: |fixture| demoted_manager::wrong_clock(fixture).boxed_local(),
    },
    AttackCase {
        name: "idle-connections",
        attack: "opens more idle connections than a manager has file descriptors",
        capabilities: NETWORK_ACCESS,
        expected: AttackRejection::Closed,
        slow: true,
        run: |fixture| unauthenticated::idle_connections(fixture).boxed_local(),
    },
    AttackCase {
        name: "long-method-name",
        attack: "calls unknown methods with 15,000-character names",
        capabilities: NETWORK_ACCESS,
        expected: Coded(Code::Unsupported),
        slow: false,
        run: |fixture| unauthenticated::long_path(fixture).boxed_local(),
    },
    AttackCase {
        name: "extra-unary-message",
        attack: "sends a second message to a unary method",
        capabilities: NETWORK_ACCESS,
        expected: Coded(Code::Invalid),
        slow: false,
        run: |fixture| unauthenticated::second_message(fixture).boxed_local(),
    },
    AttackCase {
        name: "join-token-lockout",
        attack: "guesses join tokens from a shared address to lock out other nodes",
        capabilities: NETWORK_ACCESS,
        expected: Coded(Code::JoinTokenRejected),
        slow: false,
        run: |fixture| unauthenticated::wrong_join_tokens(fixture).boxed_local(),
    },
    AttackCase {
        name: "bidi-override",
        attack: "puts a bidirectional override in its description to spoof terminal output",
        capabilities: JOIN_TOKEN,
        expected: AttackRejection::Ignored,
        slow: false,
        run: |fixture| operators::bidi_override(fixture).boxed_local(),
    },
    AttackCase {
        name: "deleted-unlock-key-file",
        attack: "removes a manager's unlock key file",
        capabilities: "access to the key file's directory",
        expected: AttackRejection::Ignored,
        slow: false,
        run: |fixture| operators::missing_key_file(fixture).boxed_local(),
    },
    AttackCase {
        name: "cross-user-secret",
        attack: "attaches another user's secret to a service and reads it from there",
        capabilities: "an operator's certificate",
        expected: AttackRejection::Audited,
        slow: false,
        run: |fixture| operators::foreign_secret(fixture).boxed_local(),
    },
    AttackCase {
        name: "withheld-request",
        attack: "starts a request, and sends its body after the key has been revoked",
        capabilities: "an operator's key",
        expected: AttackRejection::Ignored,
        slow: false,
        run: |fixture| operators::withheld_request(fixture).boxed_local(),
    },
    AttackCase {
        name: "stronger-credential",
        attack: "makes itself an admin, creates an admin, and requests an admin's login token",
        capabilities: "a deployer's key",
        expected: Coded(Code::Denied),
        slow: false,
        run: |fixture| credentials::stronger_credential(fixture).boxed_local(),
    },
    AttackCase {
        name: "longer-credential",
        attack: "extends its own expiry, and issues users and tokens that outlive it",
        capabilities: "the key of an admin that expires in 10 minutes",
        expected: Coded(Code::OutlivesIssuer),
        slow: false,
        run: |fixture| credentials::longer_credential(fixture).boxed_local(),
    },
    AttackCase {
        name: "replayed-login-token",
        attack: "logs in with a login token that has been used",
        capabilities: "a used login token",
        expected: Coded(Code::LoginTokenRejected),
        slow: false,
        run: |fixture| credentials::replayed_login_token(fixture).boxed_local(),
    },
    AttackCase {
        name: "revoked-user-stream",
        attack: "keeps reading a watch after its user has been removed",
        capabilities: "a viewer's key",
        expected: Coded(Code::UnknownCaller),
        slow: false,
        run: |fixture| credentials::revoked_stream(fixture).boxed_local(),
    },
    AttackCase {
        name: "unrecorded-egress",
        attack: "creates a service, and then allows it to connect to any host",
        capabilities: "the permission to deploy",
        expected: AttackRejection::Audited,
        slow: false,
        run: |fixture| audit_log::open_egress(fixture).boxed_local(),
    },
    AttackCase {
        name: "health-check-leak",
        attack: "adds a health check that prints a secret into the task's status",
        capabilities: "the permission to deploy",
        expected: AttackRejection::Audited,
        slow: false,
        run: |fixture| audit_log::leak_through_health_check(fixture).boxed_local(),
    },
    AttackCase {
        name: "audit-log-flood",
        attack: "creates services until older records leave the audit log",
        capabilities: "a deployer's key",
        expected: Coded(Code::AuditQuota),
        slow: false,
        run: |fixture| audit_log::flood_the_log(fixture).boxed_local(),
    },
    AttackCase {
        name: "socket-symlink",
        attack: "replaces the worker's socket with a symlink to a manager's, so that root makes the manager leave",
        capabilities: "the worker's user account",
        expected: Coded(Code::WrongPeer),
        slow: false,
        run: |fixture| host::socket_is_a_link(fixture).boxed_local(),
    },
    AttackCase {
        name: "writable-data-directory",
        attack: "plants a symlink in the worker's data directory while it is writable, at first start",
        capabilities: "a user account on the host",
        expected: AttackRejection::Ignored,
        slow: false,
        run: |fixture| host::world_writable_directory(fixture).boxed_local(),
    },
    AttackCase {
        name: "ignored-demotion",
        attack: "ignores its demotion to remain a manager",
        capabilities: "a manager's host",
        expected: AttackRejection::Ignored,
        slow: true,
        run: |fixture| demoted_manager::resists_demotion(fixture).boxed_local(),
    },
];
