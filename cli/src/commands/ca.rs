//! `ca`, which shows and rotates the root CA, and `cluster update`.

mod preview;

use std::path::{Path, PathBuf};
use std::time::Duration;

use bulkhead_client::connection::{ApiConnection, Control, RequestTimeouts};
use bulkhead_client::error::CHECK_PATH_HINT;
use bulkhead_client::input::{self, FileOrStdinContent};
use bulkhead_identity::x509::pem::{self, PemError};
use bulkhead_platform::external_tls::Url;
use bulkhead_proto::feature::GatedFeature;
use bulkhead_proto::limits;
use bulkhead_proto::wire::{
    CaCsrRequest, CancelRotationRequest, ExternalSigner, GetRotationRequest, MoveSignerRequest,
    RotateRootRequest, RotationNode, RotationPhase, RotationStatus, SignerStatus, UpdateClusterRequest,
};
use clap::{Args, Subcommand};
use serde::Serialize;

use super::cluster::webhook::WebhookFlags;
use super::cluster::{TimeoutFlags, lock};
use super::ingress::IngressFlags;
use crate::app::{CliInvocation, ObjectName};
use crate::args::field::clap_parser;
use crate::args::parsers::duration_in;
use crate::args::quantity::{in_millis, millis_or_never, size};
use crate::client::wait::{self, WaitOptions};
use crate::error::{CliError, Code};
use crate::output::{lines, table, text};

/// The command name that is shown in errors about a root CA rotation.
const ROTATE_SUBJECT: &str = "ca rotate";

/// Subcommands of `ca`.
#[derive(Debug, Subcommand)]
pub(crate) enum CaCommand {
    /// Create a new root CA, migrate every node to it, and wait until the old root is removed
    Rotate(RotateCaArgs),
    /// Print a signing request (PEM) with which your company's CA can make the cluster's CA its intermediate
    Csr(CsrArgs),
    /// Show the root CA and the progress of a rotation for each node
    Status,
    /// Cancel a rotation while the old root is still signing. The new root and its key are deleted
    Cancel,
    /// Print the trusted root certificates as PEM, for an external signer or other tools
    Roots,
    /// Change the URL or TLS CA of a root's external signer
    MoveSigner(MoveSignerArgs),
}

/// Flags of `ca csr`.
#[derive(Debug, Args)]
pub(crate) struct CsrArgs {
    /// Subject to request, like '/O=Example/CN=Cluster CA'. Your CA may replace it
    #[arg(long, value_name = "SUBJECT")]
    subject: Option<String>,
}

/// Flags of `ca move-signer`.
#[derive(Debug, Args)]
pub(crate) struct MoveSignerArgs {
    /// URL of the signer: https://HOST:PORT/PATH
    #[arg(long, value_name = "URL")]
    external_signer: Url,
    /// CA certificate (PEM, exactly one) that verifies the signer's TLS certificate
    #[arg(long, value_name = "FILE")]
    external_signer_ca: PathBuf,
}

/// Flags of `ca rotate`.
#[derive(Debug, Args)]
pub(crate) struct RotateCaArgs {
    /// Maximum time to wait for nodes. A node that misses the deadline re-enrolls with its key when it returns
    #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = duration_in(limits::ROTATION_DEADLINE_RANGE))]
    deadline: Duration,
    /// The old root CA's key is compromised. It does not cross-sign the new root CA, so offline nodes must
    /// join again
    #[arg(long)]
    compromised: bool,
    /// Check the rotation, and only list the nodes, users, join tokens and backups that it would affect
    #[arg(long)]
    dry_run: bool,
    /// Use this CA (PEM) instead of generating one: the certificate for the request of `ca csr` with its
    /// parents, or your own P-256 root or intermediate
    #[arg(long, value_name = "FILE")]
    ca_cert: Option<PathBuf>,
    /// Private key for --ca-cert (PEM, unencrypted PKCS#8). It is stored encrypted in the cluster and cannot
    /// be retrieved
    #[arg(long, value_name = "FILE", requires = "ca_cert", group = "holder")]
    ca_key: Option<PathBuf>,
    /// External signer that holds the private key, instead of --ca-key: https://HOST:PORT/PATH
    #[arg(long, value_name = "URL", requires_all = ["ca_cert", "external_signer_ca"], group = "holder")]
    external_signer: Option<Url>,
    /// CA certificate (PEM, exactly one) that verifies the signer's TLS certificate
    #[arg(long, value_name = "FILE", requires = "external_signer")]
    external_signer_ca: Option<PathBuf>,
    #[command(flatten)]
    waiting: WaitOptions,
}

/// Flags of `cluster update`.
#[derive(Debug, Args)]
#[command(group = clap::ArgGroup::new("settings").required(true).multiple(true)
    .args(["cert_expiry", "autolock", "key_rotation", "task_cert_expiry", "pulled_image_retention",
        "loaded_image_retention", "election_timeout", "node_timeout", "lost_after", "default_limit_memory",
        "webhook_file", "webhook_rm", "heartbeat_file", "heartbeat_rm", "acme", "trusted_proxies",
        "default_limit_pids", "feature_version", "ca_rotation"]))]
pub(crate) struct ClusterUpdateArgs {
    /// Validity period of node certificates, from their next renewal: 5m to 365d
    #[arg(long, value_name = "DURATION", value_parser = duration_in(limits::CERTIFICATE_VALIDITY_RANGE))]
    cert_expiry: Option<Duration>,
    /// Age at which the root CA is rotated: 30d to 3653d. With `auto`, it is rotated only before it expires
    /// [initially auto]
    #[arg(long, value_name = "DURATION|auto", value_parser = parse_ca_rotation_ms)]
    ca_rotation: Option<u64>,
    /// Lock the managers' keys, so that a restart needs the host's TPM or the unlock key; `on` prints the key
    #[arg(long, value_name = "on|off", value_parser = parse_on_off)]
    autolock: Option<bool>,
    /// Rotation period of the key ring, which encrypts secrets and the root CA key: 1h to 3653d
    #[arg(long, value_name = "DURATION", value_parser = duration_in(limits::KEY_ROTATION_INTERVAL_RANGE))]
    key_rotation: Option<Duration>,
    /// Validity period of task certificates, which limits how long traffic between nodes continues without a
    /// manager: 1h to 30d [default: 25h]
    #[arg(long, value_name = "DURATION", value_parser = duration_in(limits::TASK_CERTIFICATE_VALIDITY_RANGE))]
    task_cert_expiry: Option<Duration>,
    /// Delete an image that was pulled from a registry once no service has referred to it for this long: 1h to
    /// 3653d [default: 7d]
    #[arg(long, value_name = "DURATION|never", value_parser = parse_retention_ms)]
    pulled_image_retention: Option<u64>,
    /// Delete an image that was loaded or packed once no service has referred to it for this long: 1h to 3653d
    /// [default: never]
    #[arg(long, value_name = "DURATION|never", value_parser = parse_retention_ms)]
    loaded_image_retention: Option<u64>,
    #[command(flatten)]
    timeouts: TimeoutFlags,
    #[command(flatten)]
    webhooks: WebhookFlags,
    #[command(flatten)]
    ingress: IngressFlags,
    /// Time for which a worker must be down before its tasks are replaced, unless their service sets its own [initially 0s]
    #[arg(long, value_name = "DURATION|never", value_parser = clap_parser(millis_or_never))]
    lost_after: Option<u64>,
    /// Memory limit for services that set none, like 512m. With 0, their tasks share the node's memory. An
    /// existing service gets the limit when an update replaces its tasks [initially 0]
    #[arg(long, value_name = "SIZE", value_parser = clap_parser(size))]
    default_limit_memory: Option<u64>,
    /// Process limit for services that set none. With 0, each task may use a quarter of the node's process
    /// IDs for tasks [initially 0]
    #[arg(long, value_name = "COUNT")]
    default_limit_pids: Option<u32>,
    /// Raise the feature version after every node is upgraded. Nodes cannot return to an earlier release afterwards
    #[arg(long, value_name = "VERSION", value_parser = clap::value_parser!(u32).range(1..))]
    feature_version: Option<u32>,
}

fn parse_retention_ms(text: &str) -> Result<u64, String> {
    match text {
        "never" => Ok(limits::KEEP_IMAGES_FOREVER_MS),
        _ => duration_in(limits::IMAGE_RETENTION_RANGE)(text).map(in_millis),
    }
}

fn parse_ca_rotation_ms(text: &str) -> Result<u64, String> {
    match text {
        "auto" => Ok(0),
        _ => duration_in(limits::ROOT_ROTATION_INTERVAL_RANGE)(text).map(in_millis),
    }
}

fn parse_on_off(text: &str) -> Result<bool, String> {
    match text {
        "on" => Ok(true),
        "off" => Ok(false),
        _ => Err("expected on or off".to_owned()),
    }
}

pub(super) async fn update(update: ClusterUpdateArgs, app: &mut CliInvocation<'_>) -> Result<(), CliError> {
    let request = UpdateClusterRequest {
        request_id: text::new_id().to_vec(),
        node_certificate_validity_ms: update.cert_expiry.map_or(0, in_millis),
        root_rotation_ms: update.ca_rotation,
        acme: update.ingress.read_authority()?,
        trusted_proxies: update.ingress.trusted_proxies(),
        autolock: update.autolock,
        webhook: update.webhooks.read_webhook()?,
        heartbeat: update.webhooks.read_heartbeat()?,
        key_rotation_ms: update.key_rotation.map_or(0, in_millis),
        task_certificate_validity_ms: update.task_cert_expiry.map_or(0, in_millis),
        pulled_image_retention_ms: update.pulled_image_retention.unwrap_or(0),
        loaded_image_retention_ms: update.loaded_image_retention.unwrap_or(0),
        election_timeout_ms: update.timeouts.election_timeout.map_or(0, in_millis),
        node_timeout_ms: update.timeouts.node_timeout.map_or(0, in_millis),
        lost_after_ms: update.lost_after,
        default_limit_memory_bytes: update.default_limit_memory,
        default_limit_pids: update.default_limit_pids,
        feature_version: update.feature_version.unwrap_or(0),
    };
    let mut connection = app.connect()?;
    // A manager of release 0.1 would ignore the setting.
    if update.ca_rotation.is_some() {
        let enabled = connection.require_feature(GatedFeature::RootRotationSchedule, "cluster update");
        Box::pin(enabled).await?;
    }
    if request.acme.is_some() || request.trusted_proxies.is_some() {
        Box::pin(connection.require_feature(GatedFeature::SiteCertificates, "cluster update")).await?;
    }
    if request.webhook.is_some() || request.heartbeat.is_some() {
        Box::pin(connection.require_feature(GatedFeature::Webhooks, "cluster update")).await?;
    }
    let updated = connection.change_within(
        RequestTimeouts::SETTINGS,
        "cluster",
        request,
        Control::update_cluster,
    );
    let updated = updated.await?;
    // A manager of release 0.1 ignores the field.
    if let Some(version) = update.feature_version
        && connection.status().await?.feature_version < version
    {
        return Err(CliError::new(
            Code::Unsupported,
            "cluster update",
            format!("the manager's release does not support feature version {version}, so it was not raised"),
            "upgrade every node first; `bulkhead node ls` shows their versions",
        ));
    }
    let cluster = ObjectName::new(&updated.id, "");
    match update.autolock {
        Some(true) => lock::show_new(&mut connection, &cluster, app).await,
        Some(false) => {
            lock::show_with_key(app, &cluster, None)?;
            lock::wait_for_adoption(&mut connection, 0, app).await
        }
        None => lock::show_with_key(app, &cluster, None),
    }
}

/// The result of `ca csr` or `ingress ca`, or one result of `ca roots`.
#[derive(Serialize)]
pub(super) struct PemJson {
    pub(super) pem: String,
}

pub(crate) async fn run(command: CaCommand, app: &mut CliInvocation<'_>) -> Result<(), CliError> {
    match command {
        CaCommand::Rotate(options) => rotate(options, app).await,
        CaCommand::Csr(options) => {
            let request = CaCsrRequest {
                request_id: text::new_id().to_vec(),
                subject: options.subject.unwrap_or_default(),
            };
            let mut connection = app.connect()?;
            let created = connection.change("ca csr", request, Control::create_ca_csr);
            let result = PemJson {
                pem: pem::encode_request(&created.await?.csr),
            };
            app.show(|| result.pem.clone(), || &result)
        }
        CaCommand::Status => show(&mut app.connect()?, app).await,
        CaCommand::Cancel => {
            let request_id = text::new_id().to_vec();
            let mut connection = app.connect()?;
            let request = CancelRotationRequest { request_id };
            let cancelled = connection.change("ca cancel", request, Control::cancel_rotation);
            cancelled.await?;
            show(&mut connection, app).await
        }
        CaCommand::Roots => {
            let roots = app.connect()?.status().await?.roots;
            let roots = Vec::from_iter(roots.iter().map(|root| PemJson {
                pem: pem::encode(root),
            }));
            app.show(|| roots.iter().map(|root| &*root.pem).collect(), || &roots)
        }
        CaCommand::MoveSigner(to) => {
            let request = MoveSignerRequest {
                request_id: text::new_id().to_vec(),
                external_signer: Some(signer(&to.external_signer, &to.external_signer_ca)?),
            };
            let mut connection = app.connect()?;
            let subject = "ca move-signer";
            let moved =
                connection.change_within(RequestTimeouts::SIGNING, subject, request, Control::move_signer);
            moved.await?;
            show(&mut connection, app).await
        }
    }
}

fn signer(url: &Url, ca: &Path) -> Result<ExternalSigner, CliError> {
    Ok(ExternalSigner {
        url: url.to_string(),
        ca: read_pem(ca, pem::certificate)?,
    })
}

/// Reads a PEM file and parses it with `parse`.
pub(super) fn read_pem<T>(
    path: &Path,
    parse: impl FnOnce(&[u8]) -> Result<T, PemError>,
) -> Result<T, CliError> {
    let limit = limits::MAX_PEM_BYTES;
    let FileOrStdinContent {
        source: subject,
        bytes,
    } = input::read(path, limit, CHECK_PATH_HINT)?;
    if bytes.len() > limit {
        let reason =
            format!("the file is too large for a certificate chain or a key (the limit is {limit} bytes)");
        let help = "use a file that contains only the certificate or key";
        return Err(CliError::new(Code::OverLimit, subject, reason, help));
    }
    parse(&bytes).map_err(|e| CliError::new(Code::BadRoot, subject, e.to_string(), e.hint()))
}

async fn rotation_status(connection: &mut ApiConnection) -> Result<RotationStatus, CliError> {
    let request = GetRotationRequest {};
    connection.query("ca", request, Control::get_rotation).await
}

/// Prints the cluster's root CA and the state of the root CA rotation.
async fn show(connection: &mut ApiConnection, app: &mut CliInvocation<'_>) -> Result<(), CliError> {
    let status = rotation_status(connection).await?;
    app.show(|| format_text(&status), || json(&status))
}

async fn rotate(options: RotateCaArgs, app: &mut CliInvocation<'_>) -> Result<(), CliError> {
    if options.compromised && !options.dry_run {
        app.confirm("Rotate without cross-signing by the old root? Nodes that are down now must join again")?;
    }
    let certificates = options.ca_cert.map(|path| read_pem(&path, pem::certificates));
    let mut certificates = certificates.transpose()?.unwrap_or_default().into_iter();
    let root_key = options.ca_key.map(|path| read_pem(&path, pem::private_key));
    let external = options.external_signer.zip(options.external_signer_ca);
    let request = RotateRootRequest {
        request_id: text::new_id().to_vec(),
        deadline_ms: in_millis(options.deadline),
        compromised: options.compromised,
        root: certificates.next().unwrap_or_default(),
        chain: certificates.collect(),
        root_key: root_key.transpose()?.unwrap_or_default().to_vec(),
        external_signer: external.map(|(url, ca)| signer(&url, &ca)).transpose()?,
    };
    let mut connection = app.connect()?;
    if options.dry_run {
        let found = connection.query(ROTATE_SUBJECT, request, Control::get_rotation_preview);
        let found = found.await?;
        return app.show(|| preview::format_text(&found), || preview::json(&found));
    }
    if request.root.is_empty() {
        let subject = rotation_status(&mut connection).await?.intermediate_subject;
        if !subject.is_empty() {
            app.confirm(&format!(
                "Replace the intermediate CA '{subject}' with a self-signed root CA? To return, you need a new certificate from your CA"
            ))?;
        }
    }
    let started = connection.change_within(
        RequestTimeouts::SIGNING,
        ROTATE_SUBJECT,
        request,
        Control::rotate_root,
    );
    started.await?;
    if !options.waiting.detach {
        let help = "run 'bulkhead ca status' to see the progress";
        let finished = watch_rotation(&mut connection, app);
        wait::with_timeout(options.waiting.patience, ROTATE_SUBJECT, help, finished).await?;
        connection = app.connect()?;
    }
    show(&mut connection, app).await
}

/// Shows the progress of a root CA rotation until the rotation finishes.
async fn watch_rotation(connection: &mut ApiConnection, app: &mut CliInvocation<'_>) -> Result<(), CliError> {
    let mut progress = app.progress();
    let mut next = Vec::new();
    loop {
        // Treat each poll as a new command, so that the user's own certificate is renewed during the
        // rotation.
        connection.reset_endpoint();
        let status = rotation_status(connection).await?;
        if status.phase() == RotationPhase::Unspecified {
            if next.is_empty() || status.issuer == next {
                return Ok(());
            }
            let reason = "the rotation was canceled; the old root is still signing";
            let help = "run 'bulkhead ca rotate' to start a new rotation";
            return Err(CliError::new(Code::Conflict, ROTATE_SUBJECT, reason, help));
        }
        next.clone_from(&status.next);
        let left = text::relative_time(status.deadline, status.now);
        progress.set(
            "phase",
            &format!("{}; the deadline is {left}", describe_phase(&status)),
        );
        if !status.paused.is_empty() {
            progress.set("paused", &status.paused);
        }
        for node in &status.nodes {
            progress.set(&node.name, &describe_node(node));
        }
        tokio::time::sleep(wait::POLL_INTERVAL).await;
    }
}

fn describe_phase(status: &RotationStatus) -> &'static str {
    match status.phase() {
        RotationPhase::Unspecified => "no rotation is in progress",
        RotationPhase::Bundle => "distributing the new root to all nodes; the old root is still signing",
        RotationPhase::Issue => "the new root is signing; nodes are renewing their certificates",
    }
}

fn describe_node(node: &RotationNode) -> String {
    let root = if node.trusts { "the new" } else { "the old" };
    let certificate = if node.uses { "a new" } else { "an old" };
    let state = format!("trusts {root} root, has {certificate} certificate");
    text::joined(&[&state, &node.lag_reason], ": ")
}

/// Returns the short ID of a root CA: the first 16 characters of its key ID.
pub(super) fn root(id: &[u8]) -> String {
    bulkhead_proto::KeyId::try_from(id).map_or_else(|_| "-".into(), |id| id.to_string()[..16].to_owned())
}

fn format_text(status: &RotationStatus) -> String {
    let when = |at| text::relative_time(at, status.now);
    let mut out = vec![
        format!("root      {} signs", root(&status.issuer)),
        format!("rotation  {}", describe_phase(status)),
    ];
    if !status.intermediate_subject.is_empty() {
        out.insert(
            1,
            format!("subject   {} (an intermediate CA)", status.intermediate_subject),
        );
    }
    if status.expires_at != 0 {
        let who = if status.is_automatic {
            "the cluster"
        } else {
            "an administrator"
        };
        out.push(format!("expires   {}", when(status.expires_at)));
        out.push(if status.paused.is_empty() {
            format!("next      a rotation by {who} is due {}", when(status.due_at))
        } else {
            "next      a rotation is due, but cannot start".to_owned()
        });
    }
    if status.phase() != RotationPhase::Unspecified {
        out.push(format!("new root  {}", root(&status.next)));
        out.push(format!("deadline  {}", when(status.deadline)));
    }
    if !status.paused.is_empty() {
        out.push(format!("PAUSED    {}", status.paused));
    }
    for signer in &status.signers {
        out.push(format!("signer    {}", format_signer_status(signer, status.now)));
    }
    if status.previous_root_expires_at != 0 {
        out.push(
            "offline   nodes that missed the rotation get a new certificate when they return".to_owned(),
        );
    }
    if status.nodes.is_empty() {
        return lines(&out);
    }
    let row = |node: &RotationNode| {
        let marks = [node.trusts, node.uses, node.waited_for];
        let [trusts, uses, waited] = marks.map(|yes| if yes { "yes" } else { "-" });
        let role = text::role(node.role());
        Vec::from([&node.name, role, trusts, uses, waited, &node.lag_reason].map(str::to_owned))
    };
    let headers = ["NODE", "ROLE", "TRUSTS NEW", "USES NEW", "WAITED FOR", "REASON"];
    lines(&out) + "\n" + &table(&headers, status.nodes.iter().map(row))
}

/// Formats the status of an external signer on one line.
fn format_signer_status(signer: &SignerStatus, now: i64) -> String {
    let of = root(&signer.root);
    let signer_state = match (signer.failing_since, signer.last_success_at) {
        (0, 0) => "has not been used yet".to_owned(),
        (0, at) => format!("signed {}", text::relative_time(at, now)),
        (since, _) => format!(
            "is failing (first failure {}): {}",
            text::relative_time(since, now),
            signer.reason
        ),
    };
    format!("{} of root {of} {signer_state}", signer.url)
}

/// An external signer in the JSON output.
#[derive(Serialize)]
pub(crate) struct SignerJson<'a> {
    root: String,
    url: &'a str,
    failing_since: Option<String>,
    reason: Option<&'a str>,
    last_success_at: Option<String>,
}

pub(crate) fn signer_json(signer: &SignerStatus) -> SignerJson<'_> {
    SignerJson {
        root: root(&signer.root),
        url: &signer.url,
        failing_since: text::time(signer.failing_since),
        reason: (!signer.reason.is_empty()).then_some(signer.reason.as_str()),
        last_success_at: text::time(signer.last_success_at),
    }
}

/// The root CA and the state of its rotation.
#[derive(Serialize)]
struct RotationJson<'a> {
    index: u64,
    /// Null if no rotation is in progress.
    phase: Option<&'static str>,
    issuer: String,
    /// Null for a self-signed root CA.
    intermediate_subject: Option<&'a str>,
    expires_at: Option<String>,
    due_at: Option<String>,
    is_automatic: bool,
    new_root: Option<String>,
    started_at: Option<String>,
    deadline: Option<String>,
    previous_root_expires_at: Option<String>,
    /// The reason why the rotation is paused.
    paused: Option<&'a str>,
    signers: Vec<SignerJson<'a>>,
    nodes: Vec<RotationNodeJson<'a>>,
}

#[derive(Serialize)]
struct RotationNodeJson<'a> {
    id: String,
    name: &'a str,
    role: &'static str,
    trusts: bool,
    uses: bool,
    waited_for: bool,
    lag_reason: &'a str,
}

fn json(status: &RotationStatus) -> RotationJson<'_> {
    let phase = match status.phase() {
        RotationPhase::Unspecified => None,
        RotationPhase::Bundle => Some("bundle"),
        RotationPhase::Issue => Some("issue"),
    };
    RotationJson {
        index: status.index,
        phase,
        issuer: root(&status.issuer),
        intermediate_subject: (!status.intermediate_subject.is_empty())
            .then_some(status.intermediate_subject.as_str()),
        expires_at: text::time(status.expires_at),
        due_at: text::time(status.due_at),
        is_automatic: status.is_automatic,
        new_root: (!status.next.is_empty()).then(|| root(&status.next)),
        started_at: text::time(status.started_at),
        deadline: text::time(status.deadline),
        previous_root_expires_at: text::time(status.previous_root_expires_at),
        paused: (!status.paused.is_empty()).then_some(status.paused.as_str()),
        signers: status.signers.iter().map(signer_json).collect(),
        nodes: status
            .nodes
            .iter()
            .map(|node| RotationNodeJson {
                id: text::id(&node.node_id),
                name: &node.name,
                role: text::role(node.role()),
                trusts: node.trusts,
                uses: node.uses,
                waited_for: node.waited_for,
                lag_reason: &node.lag_reason,
            })
            .collect(),
    }
}
