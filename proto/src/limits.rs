//! All limits and defaults, in one place for the code, the CLI and the documentation.

use std::ops::RangeInclusive;
use std::time::Duration;

/// Maximum size of an encoded gRPC message.
pub const MAX_MESSAGE_BYTES: usize = 4 << 20;
/// Maximum size of an encoded transaction. It is a quarter of the gRPC message limit, so that a Raft append
/// with one entry always fits.
pub const MAX_TRANSACTION_BYTES: usize = 1 << 20;
/// Maximum size of a secret.
pub const MAX_SECRET_BYTES: usize = 500 << 10;
/// Maximum size of a config object. A config of this size, with its metadata, just fits into one transaction.
pub const MAX_CONFIG_BYTES: usize = 1_000 << 10;
/// Maximum size of a CSR. A P-256 CSR has about 300 bytes.
pub const MAX_CSR_BYTES: usize = 8 << 10;
/// Maximum length of a join token's text.
pub const MAX_JOIN_TOKEN_BYTES: usize = 1_024;
/// Maximum length of an unlock key's text.
pub const MAX_UNLOCK_KEY_TEXT_BYTES: usize = 128;
/// Maximum length of an object name, which is a DNS label (RFC 1035 §2.3.4).
pub const MAX_NAME_CHARS: usize = 63;
/// Maximum length of an image reference, including repository and tag.
pub const MAX_IMAGE_REFERENCE_CHARS: usize = 255;
/// Largest user or group id in a task. A task's user namespace maps the ids from 0 to this one.
pub const MAX_USER_ID: u32 = 65_534;
/// Maximum number of labels on an object.
pub const MAX_LABELS: usize = 64;
/// Maximum length of a label's key or value.
pub const MAX_LABEL_CHARS: usize = 255;
/// Maximum number of environment variables of a service.
pub const MAX_ENVIRONMENT_ENTRIES: usize = 512;
/// Maximum size of an environment variable, including name and value.
pub const MAX_ENVIRONMENT_ENTRY_BYTES: usize = 32 << 10;
/// Maximum number of arguments of a command.
pub const MAX_ARGUMENTS: usize = 512;
/// Maximum size of one command-line argument of a task.
pub const MAX_ARGUMENT_BYTES: usize = 32 << 10;
/// Default port of a host's SSH server.
pub const SSH_PORT: u16 = 22;
/// Default port on which a manager listens.
pub const MANAGER_PORT: u16 = 7443;
/// Default port on which a worker accepts traffic from tasks on other nodes.
pub const MESH_PORT: u16 = 7444;
/// The port on which the secondary of a replicated volume accepts its primary.
pub const REPLICATION_PORT: u16 = 7442;
/// The port on which a machine with the OS image serves its logs and checks to administrators.
pub const DIAGNOSTICS_PORT: u16 = 7441;
/// Maximum number of administrators' keys that such a machine accepts.
pub const MAX_DIAGNOSTICS_KEYS: usize = 256;
/// The loopback ports between DRBD and the replication tunnel. A listener on every address would block them.
pub const REPLICATION_LOOPBACK_PORTS: [u16; 2] = [290, 291];
/// The port that replaces port 80 for the sites of a local cluster that runs without root.
pub const ROOTLESS_HTTP_PORT: u16 = 8880;
/// The port that replaces port 443 for the sites of a local cluster that runs without root.
pub const ROOTLESS_HTTPS_PORT: u16 = 8443;
/// Maximum number of other nodes that a worker reports as unreachable.
pub const MAX_UNREACHABLE_PEERS: usize = 8;
/// Maximum number of host ports that a worker reports as closed.
pub const MAX_CLOSED_PORTS: usize = 8;
/// Maximum number of volumes that a worker lists when it opens a session.
pub const MAX_HELD_VOLUMES: usize = 4_096;
/// Maximum number of volumes that a worker is told to grow at a time.
pub const MAX_GROWING_VOLUMES: usize = 64;
/// Maximum length of the reason why a volume has not grown.
pub const MAX_GROWTH_ERROR_CHARS: usize = 400;
/// Maximum number of copies of a volume.
pub const MAX_VOLUME_REPLICAS: u32 = 2;
/// Maximum number of copies of replicated volumes on one worker, including former copies.
pub const MAX_COPIES_PER_NODE: usize = 64;
/// Maximum number of volumes that move together.
pub const MAX_MOVED_VOLUMES: usize = 256;
/// Maximum number of one worker's unknown volumes that the managers store.
pub const MAX_UNKNOWN_VOLUMES: usize = 256;
/// Default validity of the certificates with which proxies authenticate tasks and ingress traffic. While no
/// manager is reachable, traffic between nodes continues for at least this long, minus the renewal interval.
pub const TASK_CERTIFICATE_VALIDITY: Duration = Duration::from_secs(25 * 3_600);
/// Allowed range for the validity of task certificates.
pub const TASK_CERTIFICATE_VALIDITY_RANGE: RangeInclusive<Duration> =
    Duration::from_secs(3_600)..=Duration::from_secs(30 * 86_400);
/// Validity of a certificate from the Workload API. It is short because the application holds the key.
pub const APPLICATION_CERTIFICATE_VALIDITY: Duration = Duration::from_secs(3_600);
/// Age at which a proxy renews a task certificate or a certificate from the Workload API.
pub const WORKLOAD_RENEWAL_INTERVAL: Duration = Duration::from_secs(1_800);
/// Maximum number of task keys that a manager certifies per request. A worker with more sends several
/// requests.
pub const MAX_TASK_KEYS: usize = 256;
/// Maximum number of a service's endpoints that are sent to a client node. Each node gets a different subset.
pub const MAX_UPSTREAM_ENDPOINTS: usize = 256;
/// Maximum number of replicas of a service.
pub const MAX_REPLICAS: u32 = 100_000;
/// Maximum number of services in a stack. All of them must fit in one transaction.
pub const MAX_STACK_SERVICES: usize = 256;
/// Number of replicas up to which a stack's deployers can grow it, unless its limits give another number. Each replica is a
/// task in the replicated state, even if no node can run it.
pub const DEFAULT_STACK_REPLICAS: u64 = 1_000;
/// Number of services, network memberships and aliases up to which a stack's deployers can grow it. Each service gets the
/// names of all others in its networks, so the routes of a node grow with the square of this number.
pub const MAX_STACK_NAMES: usize = 1_024;
/// Number of upstreams and allowed clients up to which a stack's deployers can grow it. A manager looks each of them up
/// whenever it computes the routes of a node.
pub const MAX_STACK_CONNECTION_RULES: usize = 8_192;
/// Maximum number of tasks on one node, which is what its launcher accepts.
pub const MAX_NODE_TASKS: usize = 2_000;
/// Maximum size of the specs, secrets, configs and image descriptions of the tasks on one node. Together with the node's
/// routes, they must fit in the 64 MiB that a worker accepts.
pub const MAX_NODE_TASK_BYTES: usize = 44 << 20;
/// Maximum estimated memory that the compiled expressions of all policies on one node may keep.
pub const MAX_NODE_POLICY_BYTES: usize = 64 << 20;
/// Maximum size of the secret and config files of one task.
pub const MAX_TASK_FILE_BYTES: usize = 16 << 20;
/// Maximum length of each of a service's lists of secrets, published ports, constraints and tmpfs paths.
pub const MAX_SPEC_LIST_ENTRIES: usize = 64;
/// Maximum number of permissions in a service's access policy.
pub const MAX_PERMISSIONS: usize = 256;
/// Maximum number of distinct entries in a node's traffic statistics, and in a traffic report that is sent to
/// a user.
pub const MAX_TRAFFIC_ENTRIES_PER_NODE: usize = 2_048;
pub const MAX_TRAFFIC_ENTRIES_PER_RESPONSE: usize = 8_000;
/// Maximum length of the HTTP method and path in an entry of the traffic statistics.
pub const MAX_TRAFFIC_REQUEST_CHARS: usize = 200;
/// Interval between the points of a usage history. Their times are multiples of it, so that the histories of different
/// tasks and nodes can be summed.
pub const USAGE_HISTORY_INTERVAL: Duration = Duration::from_secs(15);
/// Maximum number of points in a usage history, which covers one hour.
pub const MAX_USAGE_HISTORY_POINTS: usize = 240;
/// Maximum number of tasks, of nodes and of volumes in a usage report that is sent to a user.
pub const MAX_USAGE_ENTRIES_PER_RESPONSE: usize = 8_000;
/// Maximum size of a regular expression in a service's access policy.
pub const MAX_RESOURCE_PATTERN_BYTES: usize = 512;
/// Maximum number of volumes of a task, including those that its image declares. Each is a separate mount.
pub const MAX_TASK_VOLUMES: usize = 32;
/// Maximum number of bind mounts of a task.
pub const MAX_BIND_MOUNTS: usize = 16;
/// Maximum number of uploaded files and directories that a task mounts.
pub const MAX_UPLOAD_MOUNTS: usize = 128;
/// Maximum length of the reason that a user gives for granting a service access to a host resource.
pub const MAX_REASON_CHARS: usize = 500;
/// Minimum size of a volume, which leaves space for file system metadata.
pub const VOLUME_BYTES_MIN: u64 = 16 << 20;
/// Maximum size of a volume: 16 TiB, the limit of its file system.
pub const VOLUME_BYTES_MAX: u64 = 16 << 40;
/// Size of the encryption key of a size-limited volume.
pub const VOLUME_KEY_BYTES: usize = 64;
/// Default time limit for pausing tasks while their volume is exported.
pub const VOLUME_PAUSE_TIMEOUT: Duration = Duration::from_secs(60);
/// The allowed time limits for pausing tasks while their volume is exported.
pub const VOLUME_PAUSE_TIMEOUT_RANGE: RangeInclusive<Duration> =
    Duration::from_secs(1)..=Duration::from_secs(3_600);
/// Maximum size of an encoded service spec.
pub const MAX_SPEC_BYTES: usize = 64 << 10;
/// Maximum number of a service's specs that tasks may refer to at once. With [`MAX_SPEC_BYTES`], this ensures
/// that a service fits in a transaction.
pub const MAX_SPEC_VERSIONS: usize = 8;
/// Maximum number of its stack's revisions that a service keeps.
pub const MAX_STACK_REVISIONS: usize = 5;
/// Maximum size of an image manifest or config (the distribution specification allows up to 4 MiB).
pub const MAX_MANIFEST_BYTES: usize = 1 << 20;
/// Maximum nesting depth of OCI image indexes. An index may list another index (image-spec, image-index.md).
/// An ordinary multi-platform image has a depth of one.
pub const MAX_INDEX_DEPTH: usize = 2;
/// Maximum number of layers of an image.
pub const MAX_IMAGE_LAYERS: usize = 128;
/// Maximum size of a blob.
pub const MAX_BLOB_BYTES: u64 = 4 << 30;
/// Size of a streamed chunk of a blob or log.
pub const CHUNK_BYTES: usize = 256 << 10;
/// Maximum number of objects in a list response. Longer lists are paginated.
pub const MAX_LIST_ENTRIES: usize = 1_000;
/// Maximum number of preconditions in a transaction.
pub const MAX_PRECONDITIONS: usize = 4_096;
/// Maximum number of changes in a transaction.
pub const MAX_CHANGES: usize = 4_096;
/// Number of audit records that managers retain; the oldest are pruned first. About 8 MB on each manager and
/// in each snapshot.
pub const MAX_AUDIT_RECORDS: usize = 20_000;
/// Number of older audit records that managers keep in an archive, divided fairly between those who caused them.
pub const ARCHIVED_AUDIT_RECORDS: usize = 10_000;
/// Size at which the archive is reduced to [`ARCHIVED_AUDIT_RECORDS`] again. That visits every record, so it is rare.
pub const MAX_ARCHIVED_AUDIT_RECORDS: usize = 12_000;
/// Number of audit records that a user who is not an admin may cause within [`AUDIT_QUOTA_WINDOW`] by default. It
/// is a quarter of the audit log, so such a user needs days to evict the records of other users.
pub const AUDIT_QUOTA: u32 = 5_000;
/// The period over which [`AUDIT_QUOTA`] applies.
pub const AUDIT_QUOTA_WINDOW: Duration = Duration::from_secs(24 * 3_600);
/// Maximum length of a string in an audit record. Longer strings are truncated.
pub const MAX_AUDIT_TEXT_CHARS: usize = 255;
/// Repeated accesses of one node to one secret within this window produce a single audit record. A longer
/// window reduces the records of a crash-looping service, and hides more detail.
pub const AUDIT_ACCESS_WINDOW: Duration = Duration::from_secs(3_600);
/// Maximum number of secret accesses that get their own audit record in one transaction. Beyond that, up to
/// the same number of secrets each get one summary record with a node count. With a higher limit, scheduling
/// many tasks would evict older audit records sooner.
pub const MAX_AUDITED_ACCESSES: usize = 256;

/// Validity of a node's certificate.
pub const NODE_CERTIFICATE_VALIDITY: Duration = Duration::from_secs(90 * 86_400);
/// Validity of a user's certificate. The user's own expiry is enforced from the cluster state.
pub const USER_CERTIFICATE_VALIDITY: Duration = Duration::from_secs(30 * 86_400);
/// Default validity of a login token.
pub const LOGIN_TOKEN_VALIDITY: Duration = Duration::from_secs(3_600);
/// Maximum validity of a login token.
pub const LOGIN_TOKEN_VALIDITY_MAX: Duration = Duration::from_secs(7 * 86_400);
/// Time before and after a user's expiry during which the CLI warns about it.
pub const USER_EXPIRY_WARNING: Duration = Duration::from_secs(14 * 86_400);
/// Maximum number of users.
pub const MAX_USERS: usize = 4_096;
/// Maximum number of a user's role bindings.
pub const MAX_ROLE_BINDINGS: usize = 128;
/// Maximum number of a user's credentials. Each unused login token counts as one.
pub const MAX_USER_CREDENTIALS: usize = 16;
/// Maximum length of a chain of users in which each user was created by the previous one.
pub const MAX_ISSUERS: usize = 32;
/// Number of root CA rotations that a user or a node may miss and still verify the managers. The cluster keeps a
/// cross-certificate of about 500 bytes for each rotation.
pub const MAX_ROOT_HISTORY: usize = 128;
/// Validity period of the root CA certificate.
pub const ROOT_VALIDITY: Duration = Duration::from_secs(3_653 * 86_400);
/// Certificates are backdated by this much, to tolerate slow clocks.
pub const CERTIFICATE_BACKDATE: Duration = Duration::from_secs(60);
/// Allowed range for the validity period of node certificates.
pub const CERTIFICATE_VALIDITY_RANGE: RangeInclusive<Duration> =
    Duration::from_secs(5 * 60)..=Duration::from_secs(365 * 86_400);
/// Time for which the cluster keeps a retired root CA, or longer while a manager has a certificate from it.
pub const PREVIOUS_ROOT_RETENTION: Duration = Duration::from_secs(30 * 86_400);
/// Maximum number of retired root CAs that the cluster keeps. Each adds a cross-certificate of about 500 bytes to the
/// managers' chains, which nodes of release 0.1 and other TLS clients need because they do not follow the root history.
pub const MAX_PREVIOUS_ROOTS: usize = 4;
/// Maximum number of a node's previous public keys that the cluster remembers. With the default certificate
/// validity, two of them still have unexpired certificates.
pub const MAX_SUPERSEDED_KEYS: usize = 8;
/// Time for which a node's old key may still open connections after its new key was first used. A later connection
/// with the old key is treated as coming from a clone of the node. The period covers 15 s for connecting and
/// 60 s of clock difference between managers. A shorter period could mistake the node itself for a clone.
pub const SUPERSEDED_GRACE: Duration = Duration::from_secs(90);
/// Period after a cluster restore or recovery during which a registered worker may get a new certificate with
/// a key that is missing from the restored cluster state.
pub const RECOVERY_GRACE: Duration = Duration::from_secs(86_400);
/// Maximum size of a backup. It exceeds any state that a manager can hold.
pub const MAX_BACKUP_BYTES: u64 = 2 << 30;
/// Maximum plaintext size of a backup chunk. A chunk is filled with objects until it exceeds [`CHUNK_BYTES`],
/// so the limit leaves room for one more object.
pub const MAX_BACKUP_CHUNK_BYTES: usize = CHUNK_BYTES + MAX_TRANSACTION_BYTES + (64 << 10);
/// Maximum size of a backup's header.
pub const MAX_BACKUP_HEADER_BYTES: usize = 4 << 10;
/// Maximum number of nodes and users that one `backup restore` or `cluster recover` can remove from the
/// state.
pub const MAX_FORGET_ENTRIES: usize = 256;
/// Default time that a root CA rotation waits for all nodes to renew their certificates.
pub const ROTATION_DEADLINE: Duration = Duration::from_secs(3_600);
/// Allowed range for the time that a root CA rotation waits for all nodes.
pub const ROTATION_DEADLINE_RANGE: RangeInclusive<Duration> =
    Duration::from_secs(10)..=Duration::from_secs(30 * 86_400);
/// Default interval at which the cluster generates a new version of the key that encrypts secrets.
pub const KEY_ROTATION_INTERVAL: Duration = Duration::from_secs(90 * 86_400);
/// Allowed range for the key rotation interval.
pub const KEY_ROTATION_INTERVAL_RANGE: RangeInclusive<Duration> =
    Duration::from_secs(3_600)..=Duration::from_secs(3_653 * 86_400);
/// Allowed range for the age at which the root CA is rotated. With the shortest, the root history covers ten years.
pub const ROOT_ROTATION_INTERVAL_RANGE: RangeInclusive<Duration> =
    Duration::from_secs(30 * 86_400)..=ROOT_VALIDITY;
/// Minimum remaining validity of an intermediate CA. Companies often issue them for a year or less.
pub const MIN_INTERMEDIATE_VALIDITY: Duration = Duration::from_secs(30 * 86_400);
/// Minimum remaining validity of an imported root CA, which must outlive every certificate that it signs.
pub const MIN_IMPORTED_ROOT_VALIDITY: Duration = Duration::from_secs(366 * 86_400);
/// Maximum length of an external signer's URL.
pub const MAX_SIGNER_URL_CHARS: usize = 512;
/// Maximum size of an external signer's CA certificate, in DER.
pub const MAX_SIGNER_CA_BYTES: usize = 8 << 10;
/// Maximum size of an external signer's response body. A typical one has about 1 KiB.
pub const MAX_SIGNER_RESPONSE_BYTES: usize = 64 << 10;
/// Timeout of a request to an external signer, from DNS lookup to the last byte. A renewing node waits 10 s.
pub const SIGNER_REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of concurrent requests from a manager to external signers. Time spent queued counts toward
/// the timeout.
pub const MAX_CONCURRENT_SIGNER_REQUESTS: usize = 16;
/// Maximum size of a webhook's URL.
pub const MAX_WEBHOOK_URL_BYTES: usize = 2 << 10;
/// Time limit for a request to a webhook, from the DNS query to the response's headers.
pub const WEBHOOK_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval at which each manager requests a throwaway certificate from an external signer, so that users
/// learn of a failure before nodes need the signer.
pub const SIGNER_CHECK_INTERVAL: Duration = Duration::from_secs(300);
/// Interval between health checks of a failing external signer. It is short, so that operations that need the
/// signer resume soon.
pub const SIGNER_RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum size of a PEM file with a certificate chain or a key, including any surrounding text.
pub const MAX_PEM_BYTES: usize = 64 << 10;
/// Default validity of a join token.
pub const JOIN_TOKEN_VALIDITY: Duration = Duration::from_secs(3_600);
/// Maximum validity of a join token.
pub const JOIN_TOKEN_VALIDITY_MAX: Duration = Duration::from_secs(30 * 86_400);
/// Time for which the cluster keeps an expired join token. During this time, a join with the token fails as
/// expired; afterward it fails as unknown.
pub const JOIN_TOKEN_RETENTION: Duration = Duration::from_secs(86_400);
/// Time after which the leader removes a volume that was filled for a deployment, if nothing has used it.
pub const PROVISIONAL_VOLUME_LIFETIME: Duration = Duration::from_secs(86_400);
/// Default number of uses of a join token.
pub const JOIN_TOKEN_USES: u32 = 1;
/// Maximum number of uses of a join token.
pub const JOIN_TOKEN_USES_MAX: u32 = 1_000;
/// Maximum number of joins that await approval for one join token. The same limit applies to the rejected
/// keys that are stored for the token. Each entry adds about 1 KiB to the stored token object.
pub const MAX_PENDING_JOINS: usize = 64;

/// Time for which a manager keeps its streaming RPCs open after it can no longer confirm that its Raft replica is
/// up to date.
pub const STREAM_GRACE: Duration = Duration::from_secs(1);
/// Interval between a worker's heartbeats.
pub const WORKER_HEARTBEAT_INTERVAL: Duration = Duration::from_millis(500);
/// Extra time before a worker is marked down, granted after a leader change or after the manager that relayed
/// its heartbeats fails.
pub const LIVENESS_EXTENSION: Duration = Duration::from_secs(2);
/// Time that a worker gets to reconnect after all managers were unavailable. It covers the worker's retries.
/// The worker tries each manager in turn, for up to 5 s each, and waits at most [`MAX_WORKER_RETRY_DELAY`]
/// between rounds. If its certificate has expired or is from a previous root CA, it requests a new one after
/// 5 s. It repeats that request after 5 s if no manager could answer, or after 20 s if a manager denied it.
pub const WORKER_RECONNECT_GRACE: Duration = Duration::from_secs(30);
/// Maximum delay between two rounds of a worker's connection attempts.
pub const MAX_WORKER_RETRY_DELAY: Duration = Duration::from_secs(5);
/// Maximum difference between a manager's clock and the median clock. A manager that exceeds it does not act
/// as the leader.
pub const MAX_CLOCK_SKEW: Duration = Duration::from_secs(30);
/// Minimum change in a node's measured clock offset that causes the stored offset to be updated. With a
/// smaller value, a drifting clock would cause more Raft writes.
pub const CLOCK_UPDATE_THRESHOLD: Duration = Duration::from_secs(1);
/// Timeout of a TLS handshake.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// The HTTP/2 flow control window of a stream from a worker, at each manager that it passes. A manager holds this much
/// for a client that has stopped reading.
pub const RELAYED_STREAM_WINDOW_BYTES: u32 = 256 << 10;
/// The flow control window of a connection from a worker. A full window would block heartbeats, so it has room
/// for all streams of a worker: 64 logs, 72 commands and its session.
pub const NODE_WINDOW_BYTES: u32 = 144 * RELAYED_STREAM_WINDOW_BYTES;
/// The flow control window of the connection on which a manager receives relayed streams from another. It has room for all
/// logs and commands that the manager's budgets admit.
pub const RELAY_WINDOW_BYTES: u32 = 2_048 * RELAYED_STREAM_WINDOW_BYTES;
/// Maximum number of commands that all other managers together may relay to a manager. It holds up to 1 MiB of unread
/// input for each.
pub const MAX_RELAYED_EXECS: u16 = 256;
/// The flow control window of a connection from a manager. It has room for the input of all relayed commands, and for
/// other requests.
pub const MANAGER_WINDOW_BYTES: u32 = (MAX_RELAYED_EXECS as u32 + 32) << 20;
/// The flow control window of a stream to a worker. A worker holds this much for a command that does not read its input.
pub const WORKER_STREAM_WINDOW_BYTES: u32 = 2 << 20;
/// The flow control window of the connection on which a worker receives. A full window would block its session, so it has
/// room for the unread input of all 64 commands, and for its downloads.
pub const WORKER_WINDOW_BYTES: u32 = 80 * WORKER_STREAM_WINDOW_BYTES;
/// Maximum number of concurrent TLS handshakes per listener. All connection limits are lowered if the process
/// has few file descriptors.
pub const MAX_CONCURRENT_HANDSHAKES: usize = 256;
/// Maximum number of connections to a manager from clients without a certificate or with an unregistered key.
/// Each connection costs about 50 KiB. A lower limit makes it easier for an attacker to evict a joining node.
pub const MAX_UNAUTHENTICATED_CONNECTIONS: usize = 512;
/// Idle timeout of an unauthenticated connection to a manager. A client that is waiting for a response sends
/// a ping every 2 s.
pub const UNAUTHENTICATED_IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// Lifetime of a connection without a client certificate, even if it is active: twice the time that a join
/// may take.
pub const UNAUTHENTICATED_CONNECTION_LIFETIME: Duration = Duration::from_secs(30);
/// Maximum number of connections to a manager from registered nodes and users. It allows a few connections
/// for each of thousands of nodes.
pub const MAX_NODE_CONNECTIONS: usize = 16_384;

/// Default interval between health checks once a task has passed one.
pub const HEALTH_INTERVAL: Duration = Duration::from_secs(30);
/// The shortest interval between two health checks, in milliseconds.
pub const MIN_HEALTH_INTERVAL_MS: u64 = 100;
/// Default timeout of a health check.
pub const HEALTH_TIMEOUT: Duration = Duration::from_secs(30);
/// Default number of consecutive health check failures after which a task fails.
pub const HEALTH_RETRIES: u32 = 3;
/// Default maximum interval between health checks until a task has passed one.
pub const HEALTH_START_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum size of an exec command, including its arguments and environment.
pub const MAX_EXEC_COMMAND_BYTES: usize = 64 << 10;
/// Maximum number of one-off tasks that a service has at the same time.
pub const MAX_ONE_OFF_TASKS: usize = 16;
/// Delay before a stopped task is restarted.
pub const RESTART_DELAY: Duration = Duration::from_secs(5);
/// Grace period after which a stopping task is killed.
pub const STOP_GRACE: Duration = Duration::from_secs(10);
/// Delay between removing a stopping task from load balancing and signaling it. An application that exits
/// immediately would otherwise lose the requests that it has not read yet.
pub const TRAFFIC_DRAIN_DELAY: Duration = Duration::from_millis(250);
/// Like [`TRAFFIC_DRAIN_DELAY`], for a task with a route. All workers must first learn where its requests go instead.
pub const ROUTE_DRAIN_DELAY: Duration = Duration::from_millis(1_500);
/// Time for which a deployment waits for its routes. Without a health check, a task counts as running while its application
/// is still starting.
pub const ROUTE_TIMEOUT: Duration = Duration::from_secs(60);
/// Default time for which a new replica must stay up, or else its update fails.
pub const UPDATE_MONITOR: Duration = Duration::from_secs(5);
/// Maximum time that an evicted task keeps running while it waits for its replacement on another node.
pub const MOVE_TIMEOUT: Duration = Duration::from_secs(600);
/// Minimum time that the tasks of global services keep running on a drained node, so that load balancers can react.
pub const GLOBAL_DRAIN_DELAY: Duration = Duration::from_secs(10);
/// Default number of replicas that are replaced concurrently, unless the batches of an update grow.
pub const UPDATE_PARALLELISM: u32 = 1;
/// Number of terminated tasks that are kept for each replica of a service.
pub const TASK_HISTORY: usize = 5;
/// Maximum number of a service's scaled-down replicas whose last task is kept, so that its log stays
/// readable.
pub const MAX_RETAINED_SLOTS: usize = 16;
/// Time for which `service create` waits before it fails if no node meets the task's requirements.
pub const UNPLACEABLE_TIMEOUT: Duration = Duration::from_secs(10);
/// Time after which an image blob that no image refers to is deleted.
pub const BLOB_GRACE: Duration = Duration::from_secs(3_600);
/// Default time after which the managers delete a pulled image that no service refers to.
pub const PULLED_IMAGE_RETENTION: Duration = Duration::from_secs(7 * 86_400);
/// Allowed range for the retention of unused images.
pub const IMAGE_RETENTION_RANGE: RangeInclusive<Duration> =
    Duration::from_secs(3_600)..=Duration::from_secs(3_653 * 86_400);
/// The value of the image retention setting, in milliseconds, that stands for "never delete".
pub const KEEP_IMAGES_FOREVER_MS: u64 = u64::MAX;
/// Size of the log that a worker keeps per task, split over two files.
pub const TASK_LOG_BYTES: u64 = 16 << 20;
/// Maximum number of services in a network. Every node that runs one of these services receives the endpoints
/// of all of them. A full network still admits a few services of each stack that it is shared with.
pub const MAX_NETWORK_SERVICES: usize = 256;
/// Maximum size of a log line. Longer lines are split.
pub const MAX_LOG_LINE_BYTES: usize = 1 << 20;
/// Maximum size of the latest log lines that a daemon keeps in memory.
pub const MAX_DAEMON_LOG_BYTES: usize = 256 << 10;
/// Maximum size of the metrics of a worker and its proxy, in the text format.
pub const MAX_NODE_METRICS_BYTES: usize = 2 << 20;
/// Minimum disk space of a manager. With less free space, it stores no image. With less free and preallocated space, it
/// rejects requests that create an object.
pub const DISK_RESERVE_BYTES: u64 = 64 << 20;

/// Maximum size of one TUF metadata file.
pub const MAX_TRUST_METADATA_BYTES: usize = 512 * 1024;
/// Maximum total size of the service definitions that accompany one change to the TUF metadata.
pub const MAX_TRUST_CHANGE_DEFINITIONS_BYTES: usize = 256 * 1024;
/// Maximum number of TUF root rotations that a client follows in one update.
pub const MAX_TRUST_ROOT_VERSIONS: usize = 1024;
/// Maximum number of keys of one TUF role.
pub const MAX_TRUST_KEYS_PER_ROLE: usize = 64;
/// Maximum number of delegated TUF roles that the search for one target visits.
pub const MAX_TRUST_ROLES_PER_SEARCH: usize = 32;
