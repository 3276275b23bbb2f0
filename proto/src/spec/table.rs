//! The table that classifies each field of [`ServiceSpec`]. A field without a row fails to compile.
//!
//! A row gives the field's type, what a change does to running tasks, whether a signed definition covers it, and the
//! views that contain it. The views must be listed in the order `sandbox routing inbound published docker`.
//!
//! Take care when you change the row of a released field. Existing signatures cover the `Signed` fields, and audit
//! records, which every manager must derive alike, name the `ReplacesTasks` fields.

use super::generate::spec_table;
use crate::wire::{
    AccessPolicy, BindMount, ConfigReference, Constraint, Dependency, DockerNotation, Egress, ExtraHost,
    GenericResource, HealthCheck, Job, Label, NetworkMember, PublishedPort, Resources, RestartPolicy,
    Schedule, SecretReference, ServiceSpec, Sysctl, TmpfsMount, Ulimit, UpdatePolicy, UploadMount, Upstream,
    VolumeMount,
};

spec_table! {
    // What a task runs.
    name: String                            = ReplacesTasks, Signed,   [published];
    stack: String                           = ReplacesTasks, Signed,   [];
    image_name: String                      = ReplacesTasks, Signed,   [];
    image_digest: Vec<u8>                   = ReplacesTasks, Signed,   [];
    platform: String                        = ReplacesTasks, Signed,   [];
    command: Vec<String>                    = ReplacesTasks, Signed,   [sandbox docker];
    arguments: Vec<String>                  = ReplacesTasks, Signed,   [sandbox docker];
    environment: Vec<String>                = ReplacesTasks, Signed,   [sandbox docker];
    user: String                            = ReplacesTasks, Signed,   [sandbox docker];
    groups: Vec<String>                     = ReplacesTasks, Signed,   [sandbox docker];
    working_dir: String                     = ReplacesTasks, Signed,   [sandbox docker];
    init: bool                              = ReplacesTasks, Signed,   [sandbox docker];
    tty: bool                               = ReplacesTasks, Signed,   [sandbox];
    open_stdin: bool                        = ReplacesTasks, Signed,   [sandbox];
    health: Option<HealthCheck>             = ReplacesTasks, Signed,   [docker];
    discard_logs: bool                      = ReplacesTasks, Signed,   [sandbox docker];
    stop_signal: u32                        = ReplacesTasks, Signed,   [sandbox docker];
    stop_grace_ms: u64                      = ReplacesTasks, Signed,   [sandbox docker];

    // Its files and its sandbox.
    secrets: Vec<SecretReference>           = ReplacesTasks, Signed,   [docker];
    configs: Vec<ConfigReference>           = ReplacesTasks, Signed,   [docker];
    uploads: Vec<UploadMount>               = ReplacesTasks, Signed,   [sandbox];
    volumes: Vec<VolumeMount>               = ReplacesTasks, Signed,   [sandbox docker];
    tmpfs: Vec<TmpfsMount>                  = ReplacesTasks, Signed,   [sandbox docker];
    bind_mounts: Vec<BindMount>             = ReplacesTasks, Signed,   [sandbox docker];
    shm_bytes: u64                          = ReplacesTasks, Signed,   [sandbox docker];
    sandbox: i32                            = ReplacesTasks, Signed,   [sandbox];
    read_only: Option<bool>                 = ReplacesTasks, Signed,   [sandbox docker];
    capabilities_added: Vec<String>         = ReplacesTasks, Signed,   [sandbox docker];
    capabilities_dropped: Vec<String>       = ReplacesTasks, Signed,   [sandbox docker];
    ulimits: Vec<Ulimit>                    = ReplacesTasks, Signed,   [sandbox docker];
    sysctls: Vec<Sysctl>                    = ReplacesTasks, Signed,   [sandbox docker];
    limit: Option<Resources>                = ReplacesTasks, Signed,   [sandbox docker];
    allow_exec: bool                        = ReplacesTasks, Signed,   [];

    // Its names, and what it connects to.
    hostname: String                        = ReplacesTasks, Signed,   [inbound docker];
    domainname: String                      = ReplacesTasks, Signed,   [inbound];
    extra_hosts: Vec<ExtraHost>             = ReplacesTasks, Signed,   [docker];
    dns: Vec<String>                        = ReplacesTasks, Signed,   [routing docker];
    dns_search: Vec<String>                 = ReplacesTasks, Signed,   [routing docker];
    dns_options: Vec<String>                = ReplacesTasks, Signed,   [docker];
    ports: Vec<PublishedPort>               = ReplacesTasks, Signed,   [routing published docker];
    upstreams: Vec<Upstream>                = ReplacesTasks, Signed,   [routing];
    egress: Vec<Egress>                     = ReplacesTasks, Signed,   [routing published];
    host_network: bool                      = ReplacesTasks, Signed,   [sandbox docker];
    workload_api: bool                      = ReplacesTasks, Signed,   [routing];
    cluster_api: bool                       = ReplacesTasks, Signed,   [routing];

    // How many tasks run, where and when. A manager can stop, move and rerun a signed service in any case.
    replicas: u32                           = KeepsTasks,    Unsigned, [inbound docker];
    global: bool                            = KeepsTasks,    Unsigned, [docker];
    max_replicas_per_node: u32              = KeepsTasks,    Unsigned, [docker];
    constraints: Vec<Constraint>            = ReplacesTasks, Unsigned, [docker];
    spread: Vec<String>                     = KeepsTasks,    Unsigned, [docker];
    pack: bool                              = ReplacesTasks, Unsigned, [];
    priority: i32                           = KeepsTasks,    Unsigned, [];
    reservation: Option<Resources>          = ReplacesTasks, Unsigned, [sandbox docker];
    resources: Vec<GenericResource>         = ReplacesTasks, Unsigned, [docker];
    restart: Option<RestartPolicy>          = KeepsTasks,    Unsigned, [docker];
    update: Option<UpdatePolicy>            = KeepsTasks,    Unsigned, [docker];
    rollback: Option<UpdatePolicy>          = KeepsTasks,    Unsigned, [docker];
    force_update: u64                       = ReplacesTasks, Unsigned, [docker];
    depends_on: Vec<Dependency>             = KeepsTasks,    Unsigned, [];
    schedule: Option<Schedule>              = KeepsTasks,    Unsigned, [];
    job: Option<Job>                        = ReplacesTasks, Unsigned, [docker];
    container_labels: Vec<Label>            = ReplacesTasks, Unsigned, [docker];
    labels: Vec<Label>                      = KeepsTasks,    Unsigned, [docker];

    // Who may connect, and to which addresses. A manager is the CA, so it can pose as any client in any case.
    networks: Vec<NetworkMember>            = KeepsTasks,    Unsigned, [inbound docker];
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
    definition: Vec<u8>                     = ReplacesTasks, Unsigned, [];
}
