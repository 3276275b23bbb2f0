//! The table that classifies each field of [`ServiceSpec`]. A field without a row fails to compile.
//!
//! A row gives the field's type, what a change does to running tasks, whether a signed definition covers it, and the
//! views that contain it. The views must be listed in the order `sandbox routing inbound published`.
//!
//! Take care when you change the row of a released field. Existing signatures cover the `Signed` fields, and audit
//! records, which every manager must derive alike, name the `ReplacesTasks` fields.

use super::generate::spec_table;
use crate::wire::{
    AccessPolicy, BackupJob, BindMount, ConfigReference, Constraint, Dependency, DockerNotation, Egress,
    ExtraHost, GenericResource, HealthCheck, IngressRoute, Job, Label, NetworkMember, PublishedPort,
    Resources, RestartPolicy, Schedule, SecretReference, ServiceSpec, Sysctl, TmpfsMount, Ulimit,
    UpdatePolicy, UploadMount, Upstream, VolumeMount,
};

spec_table! {
    // What a task runs.
    name: String                            = ReplacesTasks, Signed,   [published];
    stack: String                           = ReplacesTasks, Signed,   [];
    image_name: String                      = ReplacesTasks, Signed,   [];
    image_digest: Vec<u8>                   = ReplacesTasks, Signed,   [];
    platform: String                        = ReplacesTasks, Signed,   [];
    backup: Option<BackupJob>               = ReplacesTasks, Signed,   [];
    command: Vec<String>                    = ReplacesTasks, Signed,   [sandbox];
    arguments: Vec<String>                  = ReplacesTasks, Signed,   [sandbox];
    environment: Vec<String>                = ReplacesTasks, Signed,   [sandbox];
    user: String                            = ReplacesTasks, Signed,   [sandbox];
    groups: Vec<String>                     = ReplacesTasks, Signed,   [sandbox];
    working_dir: String                     = ReplacesTasks, Signed,   [sandbox];
    init: bool                              = ReplacesTasks, Signed,   [sandbox];
    tty: bool                               = ReplacesTasks, Signed,   [sandbox];
    open_stdin: bool                        = ReplacesTasks, Signed,   [sandbox];
    health: Option<HealthCheck>             = ReplacesTasks, Signed,   [];
    discard_logs: bool                      = ReplacesTasks, Signed,   [sandbox];
    stop_signal: u32                        = ReplacesTasks, Signed,   [sandbox];
    stop_grace_ms: u64                      = ReplacesTasks, Signed,   [sandbox];

    // Its files and its sandbox.
    secrets: Vec<SecretReference>           = ReplacesTasks, Signed,   [];
    configs: Vec<ConfigReference>           = ReplacesTasks, Signed,   [];
    uploads: Vec<UploadMount>               = ReplacesTasks, Signed,   [sandbox];
    volumes: Vec<VolumeMount>               = ReplacesTasks, Signed,   [sandbox];
    tmpfs: Vec<TmpfsMount>                  = ReplacesTasks, Signed,   [sandbox];
    bind_mounts: Vec<BindMount>             = ReplacesTasks, Signed,   [sandbox];
    shm_bytes: u64                          = ReplacesTasks, Signed,   [sandbox];
    sandbox: i32                            = ReplacesTasks, Signed,   [sandbox];
    read_only: Option<bool>                 = ReplacesTasks, Signed,   [sandbox];
    capabilities_added: Vec<String>         = ReplacesTasks, Signed,   [sandbox];
    capabilities_dropped: Vec<String>       = ReplacesTasks, Signed,   [sandbox];
    ulimits: Vec<Ulimit>                    = ReplacesTasks, Signed,   [sandbox];
    sysctls: Vec<Sysctl>                    = ReplacesTasks, Signed,   [sandbox];
    limit: Option<Resources>                = ReplacesTasks, Signed,   [sandbox];
    allow_exec: bool                        = ReplacesTasks, Signed,   [];

    // Its names, and what it connects to.
    hostname: String                        = ReplacesTasks, Signed,   [inbound];
    domainname: String                      = ReplacesTasks, Signed,   [inbound];
    extra_hosts: Vec<ExtraHost>             = ReplacesTasks, Signed,   [];
    dns: Vec<String>                        = ReplacesTasks, Signed,   [routing];
    dns_search: Vec<String>                 = ReplacesTasks, Signed,   [routing];
    dns_options: Vec<String>                = ReplacesTasks, Signed,   [];
    ports: Vec<PublishedPort>               = ReplacesTasks, Signed,   [routing published];
    ingress: Vec<IngressRoute>              = PerTemplate,   Signed,   [published];
    upstreams: Vec<Upstream>                = ReplacesTasks, Signed,   [routing];
    egress: Vec<Egress>                     = ReplacesTasks, Signed,   [routing published];
    host_network: bool                      = ReplacesTasks, Signed,   [sandbox];
    workload_api: bool                      = ReplacesTasks, Signed,   [routing];
    cluster_api: bool                       = ReplacesTasks, Signed,   [routing];

    // How many tasks run, where and when. A manager can stop, move and rerun a signed service in any case.
    replicas: u32                           = KeepsTasks,    Unsigned, [inbound];
    global: bool                            = KeepsTasks,    Unsigned, [];
    max_replicas_per_node: u32              = KeepsTasks,    Unsigned, [];
    constraints: Vec<Constraint>            = ReplacesTasks, Unsigned, [];
    spread: Vec<String>                     = KeepsTasks,    Unsigned, [];
    pack: bool                              = ReplacesTasks, Unsigned, [];
    priority: i32                           = KeepsTasks,    Unsigned, [];
    reservation: Option<Resources>          = ReplacesTasks, Unsigned, [sandbox];
    resources: Vec<GenericResource>         = ReplacesTasks, Unsigned, [];
    restart: Option<RestartPolicy>          = KeepsTasks,    Unsigned, [];
    update: Option<UpdatePolicy>            = KeepsTasks,    Unsigned, [];
    rollback: Option<UpdatePolicy>          = KeepsTasks,    Unsigned, [];
    force_update: u64                       = ReplacesTasks, Unsigned, [];
    depends_on: Vec<Dependency>             = KeepsTasks,    Unsigned, [];
    schedule: Option<Schedule>              = KeepsTasks,    Unsigned, [];
    job: Option<Job>                        = ReplacesTasks, Unsigned, [];
    container_labels: Vec<Label>            = ReplacesTasks, Unsigned, [];
    labels: Vec<Label>                      = KeepsTasks,    Unsigned, [];

    // Who may connect, and to which addresses. A manager is the CA, so it can pose as any client in any case.
    networks: Vec<NetworkMember>            = KeepsTasks,    Unsigned, [inbound];
    dns_round_robin: bool                   = KeepsTasks,    Unsigned, [inbound];
    allow_from: Vec<String>                 = KeepsTasks,    Unsigned, [inbound];
    policy: Option<AccessPolicy>            = KeepsTasks,    Unsigned, [inbound];

    // Only a record of the stack file. The digest that the policy led to is signed.
    pull_policy: String                     = KeepsTasks,    Unsigned, [];

    // Only a record of a request, which is checked against the other fields whenever it is read.
    docker_notation: Vec<DockerNotation>    = KeepsTasks,    Unsigned, [];

    // The managers set these. The definition has the digests of the content that the ids refer to.
    image_id: Vec<u8>                       = ReplacesTasks, Unsigned, [];
    files_id: Vec<u8>                       = ReplacesTasks, Unsigned, [];
    default_limit: Option<Resources>        = ReplacesTasks, Unsigned, [sandbox];
    exact_ulimits: bool                     = ReplacesTasks, Unsigned, [sandbox];
    definition: Vec<u8>                     = PerTemplate,   Unsigned, [];
}
