//! `cluster ca`: the root of the cluster and its rotation, and `cluster update`.

use std::path::{Path, PathBuf};
use std::time::Duration;

use bulkhead_identity::outside::Url;
use bulkhead_identity::pem::{self, PemError};
use bulkhead_proto::limits;
use bulkhead_proto::wire::{
    CancelRotationRequest, ExternalSigner, GetRotationRequest, MoveSignerRequest, RotateRootRequest,
    RotationNode, RotationPhase, RotationStatus, SignerStatus, UpdateClusterRequest,
};
use clap::{Args, Subcommand};
use serde_json::{Value, json};

use super::lock;
use crate::app::App;
use crate::command::duration_in;
use crate::connection::{Connection, Control, Patience};
use crate::input::{self, CHECK, Input};
use crate::output::{lines, table, text};
use crate::quantity::in_millis;
use crate::refusal::{Code, Refusal};
use crate::wait::{self, Waiting};

/// Where a rotation is refused.
const ROTATE: &str = "cluster ca rotate";

/// What can be done with the root.
#[derive(Debug, Subcommand)]
pub(crate) enum CaVerb {
    /// Makes a new root, moves every node to it, and waits until the old one is dropped
    Rotate(Rotate),
    /// Shows the root and how far a rotation is, node by node
    Status,
    /// Cancels a rotation while the old root still signs; the new root and its key are deleted
    Cancel,
    /// Prints the roots that nodes trust, PEM: for a signer outside, and for other programs
    Roots,
    /// Tells the cluster that a root's external signer has another address or authority
    MoveSigner(MoveSigner),
}

/// Where an external signer is.
#[derive(Debug, Args)]
pub(crate) struct MoveSigner {
    /// Its address: https://HOST:PORT/PATH
    #[arg(long, value_name = "URL")]
    external_signer: Url,
    /// The authority of its TLS certificate, PEM: one certificate
    #[arg(long, value_name = "FILE")]
    external_signer_ca: PathBuf,
}

/// Flags of `cluster ca rotate`.
#[derive(Debug, Args)]
pub(crate) struct Rotate {
    /// How long to wait for nodes; a node that misses the deadline can enrol again with its key for 30 days
    #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = duration_in(limits::ROTATION_DEADLINES))]
    deadline: Duration,
    /// The old root's key is known to others: the new root is not cross-signed, so nodes that are offline must
    /// join again
    #[arg(long)]
    compromised: bool,
    /// A root of your own, PEM, instead of one that the cluster makes: P-256, O=<cluster id>, valid for 366 days at least
    #[arg(long, value_name = "FILE", requires = "holder")]
    ca_cert: Option<PathBuf>,
    /// Its private key, PEM (PKCS#8, not encrypted); sealed in the cluster, and never shown again
    #[arg(long, value_name = "FILE", requires = "ca_cert", group = "holder")]
    ca_key: Option<PathBuf>,
    /// Who signs with its private key, in place of --ca-key: a signer outside of the cluster, https://HOST:PORT/PATH
    #[arg(long, value_name = "URL", requires_all = ["ca_cert", "external_signer_ca"], group = "holder")]
    external_signer: Option<Url>,
    /// The authority of the signer's TLS certificate, PEM: one certificate
    #[arg(long, value_name = "FILE", requires = "external_signer")]
    external_signer_ca: Option<PathBuf>,
    #[command(flatten)]
    waiting: Waiting,
}

/// Flags of `cluster update`.
#[derive(Debug, Args)]
#[command(group = clap::ArgGroup::new("settings").required(true).multiple(true)
    .args(["cert_expiry", "autolock", "key_rotation", "election_timeout", "node_timeout"]))]
pub(crate) struct Update {
    /// How long certificates of nodes are valid, from their next renewal on: 5m to 365d
    #[arg(long, value_name = "DURATION", value_parser = duration_in(limits::CERTIFICATE_VALIDITIES))]
    cert_expiry: Option<Duration>,
    /// Whether managers wait for an unlock key when they start again; `on` prints the key
    #[arg(long, value_name = "on|off", value_parser = switch)]
    autolock: Option<bool>,
    /// The age at which the key ring, which seals secrets and the root's key, is renewed: 1h to 3653d
    #[arg(long, value_name = "DURATION", value_parser = duration_in(limits::KEY_ROTATIONS))]
    key_rotation: Option<Duration>,
    #[command(flatten)]
    timeouts: super::TimeoutFlags,
}

fn switch(text: &str) -> Result<bool, String> {
    match text {
        "on" => Ok(true),
        "off" => Ok(false),
        _ => Err("on or off".to_owned()),
    }
}

pub(super) async fn update(update: Update, app: &mut App<'_>) -> Result<(), Refusal> {
    let request = UpdateClusterRequest {
        request_id: text::new_id().to_vec(),
        node_certificate_validity_ms: update.cert_expiry.map_or(0, in_millis),
        autolock: update.autolock,
        key_rotation_ms: update.key_rotation.map_or(0, in_millis),
        election_timeout_ms: update.timeouts.election_timeout.map_or(0, in_millis),
        node_timeout_ms: update.timeouts.node_timeout.map_or(0, in_millis),
    };
    let mut connection = app.connect()?;
    let updated = connection.change("cluster", request, Control::update_cluster);
    app.print_id(&updated.await?.id)?;
    match update.autolock {
        Some(true) => lock::show_new(&mut connection, app).await,
        Some(false) => lock::taken_up(&mut connection, 0, app).await,
        None => Ok(()),
    }
}

pub(super) async fn run(verb: CaVerb, app: &mut App<'_>) -> Result<(), Refusal> {
    match verb {
        CaVerb::Rotate(options) => rotate(options, app).await,
        CaVerb::Status => show(&mut app.connect()?, app).await,
        CaVerb::Cancel => {
            let request_id = text::new_id().to_vec();
            let mut connection = app.connect()?;
            let request = CancelRotationRequest { request_id };
            let cancelled = connection.change("cluster ca cancel", request, Control::cancel_rotation);
            cancelled.await?;
            show(&mut connection, app).await
        }
        CaVerb::Roots => {
            let roots = app.connect()?.status().await?.roots;
            app.print(&String::from_iter(roots.iter().map(|root| pem::encode(root))))
        }
        CaVerb::MoveSigner(to) => {
            let request = MoveSignerRequest {
                request_id: text::new_id().to_vec(),
                external_signer: Some(signer(&to.external_signer, &to.external_signer_ca)?),
            };
            let mut connection = app.connect()?;
            let place = "cluster ca move-signer";
            let moved = connection.change_within(Patience::SIGNING, place, request, Control::move_signer);
            moved.await?;
            show(&mut connection, app).await
        }
    }
}

fn signer(url: &Url, ca: &Path) -> Result<ExternalSigner, Refusal> {
    Ok(ExternalSigner {
        url: url.to_string(),
        ca: read(ca, pem::certificate)?,
    })
}

/// What `parse` finds in a file.
fn read<T>(path: &Path, parse: impl FnOnce(&[u8]) -> Result<T, PemError>) -> Result<T, Refusal> {
    let most = limits::PEM_BYTES;
    let Input { place, bytes } = input::read(path, most, CHECK)?;
    if bytes.len() > most {
        let why = format!("a file with one certificate or key has at most {most} bytes");
        let help = "name a file that holds nothing else";
        return Err(Refusal::new(Code::OverLimit, place, why, help));
    }
    parse(&bytes).map_err(|e| Refusal::new(Code::BadRoot, place, e.to_string(), e.hint()))
}

async fn ask(connection: &mut Connection) -> Result<RotationStatus, Refusal> {
    let request = GetRotationRequest {};
    connection.ask("cluster ca", request, Control::get_rotation).await
}

/// Prints the root and the state of its rotation.
async fn show(connection: &mut Connection, app: &mut App<'_>) -> Result<(), Refusal> {
    let status = ask(connection).await?;
    app.show(|| people(&status), || json(&status))
}

async fn rotate(options: Rotate, app: &mut App<'_>) -> Result<(), Refusal> {
    if options.compromised {
        app.confirm("Rotate without cross-signing by the old root? Nodes that are down now must join again")?;
    }
    let root = options.ca_cert.map(|path| read(&path, pem::certificate));
    let root_key = options.ca_key.map(|path| read(&path, pem::private_key));
    let external = options.external_signer.zip(options.external_signer_ca);
    let request = RotateRootRequest {
        request_id: text::new_id().to_vec(),
        deadline_ms: in_millis(options.deadline),
        compromised: options.compromised,
        root: root.transpose()?.unwrap_or_default(),
        root_key: root_key.transpose()?.unwrap_or_default().to_vec(),
        external_signer: external.map(|(url, ca)| signer(&url, &ca)).transpose()?,
    };
    let mut connection = app.connect()?;
    let begun = connection.change_within(Patience::SIGNING, ROTATE, request, Control::rotate_root);
    begun.await?;
    if !options.waiting.detach {
        let help = "'bulkhead cluster ca status' shows how far it is";
        let ended = watch_rotation(&mut connection, app);
        wait::bounded(options.waiting.patience, ROTATE, help, ended).await?;
        connection = app.connect()?;
    }
    show(&mut connection, app).await
}

/// Shows the progress of a rotation until it ends.
async fn watch_rotation(connection: &mut Connection, app: &mut App<'_>) -> Result<(), Refusal> {
    let mut progress = app.progress();
    let mut next = Vec::new();
    loop {
        // As a command of its own, so that the operator's certificate follows the rotation, too.
        connection.look_again();
        let status = ask(connection).await?;
        if status.phase() == RotationPhase::Unspecified {
            if next.is_empty() || status.issuer == next {
                return Ok(());
            }
            let reason = "the rotation was cancelled: the old root signs on as before";
            let help = "'bulkhead cluster ca rotate' begins another";
            return Err(Refusal::new(Code::Conflict, ROTATE, reason, help));
        }
        next.clone_from(&status.next);
        let left = text::distance(status.deadline, status.now);
        progress.set("phase", &format!("{}; the deadline is {left}", phase(&status)));
        if !status.paused.is_empty() {
            progress.set("paused", &status.paused);
        }
        for node in &status.nodes {
            progress.set(&node.name, &line(node));
        }
        tokio::time::sleep(wait::POLL).await;
    }
}

fn phase(status: &RotationStatus) -> &'static str {
    match status.phase() {
        RotationPhase::Unspecified => "no rotation is under way",
        RotationPhase::Bundle => "every node learns to trust the new root; the old one signs",
        RotationPhase::Issue => "the new root signs; every node renews its certificate",
    }
}

fn line(node: &RotationNode) -> String {
    let root = if node.trusts { "the new" } else { "the old" };
    let certificate = if node.uses { "a new" } else { "an old" };
    let state = format!("trusts {root} root, has {certificate} certificate");
    text::joined(&[&state, &node.lags], ": ")
}

/// How people tell roots apart: the first of the key's id.
pub(super) fn root(id: &[u8]) -> String {
    bulkhead_proto::KeyId::try_from(id).map_or_else(|_| "-".into(), |id| id.to_string()[..16].to_owned())
}

fn people(status: &RotationStatus) -> String {
    let when = |at| text::distance(at, status.now);
    let mut out = vec![
        format!("root      {} signs", root(&status.issuer)),
        format!("rotation  {}", phase(status)),
    ];
    if status.phase() != RotationPhase::Unspecified {
        out.push(format!("new root  {}", root(&status.next)));
        out.push(format!("deadline  {}", when(status.deadline)));
    }
    if !status.paused.is_empty() {
        out.push(format!("PAUSED    {}", status.paused));
    }
    for signer in &status.signers {
        out.push(format!("signer    {}", said(signer, status.now)));
    }
    if status.former_until != 0 {
        let who = "a node that knows only the former root may come back by its key";
        out.push(format!(
            "away      {who}; that ends {}",
            when(status.former_until)
        ));
    }
    if status.nodes.is_empty() {
        return lines(&out);
    }
    let row = |node: &RotationNode| {
        let marks = [node.trusts, node.uses, node.waited_for];
        let [trusts, uses, waited] = marks.map(|yes| if yes { "yes" } else { "-" });
        let role = text::role(node.role());
        Vec::from([&node.name, role, trusts, uses, waited, &node.lags].map(str::to_owned))
    };
    let headers = [
        "NODE",
        "ROLE",
        "TRUSTS NEW",
        "USES NEW",
        "WAITED FOR",
        "WHY NOT YET",
    ];
    lines(&out) + "\n" + &table(&headers, status.nodes.iter().map(row))
}

/// How an external signer fares, on one line.
pub(super) fn said(signer: &SignerStatus, now: i64) -> String {
    let of = root(&signer.root);
    let how = match (signer.failing_since, signer.worked_at) {
        (0, 0) => "was not asked yet".to_owned(),
        (0, at) => format!("signed {}", text::distance(at, now)),
        (since, _) => format!("fails, first {}: {}", text::distance(since, now), signer.reason),
    };
    format!("{} of root {of} {how}", signer.url)
}

pub(super) fn signers(signers: &[SignerStatus]) -> Value {
    let of = |signer: &SignerStatus| {
        json!({
            "root": root(&signer.root),
            "url": signer.url,
            "failing_since": text::time(signer.failing_since),
            "reason": (!signer.reason.is_empty()).then_some(&signer.reason),
            "worked_at": text::time(signer.worked_at),
        })
    };
    signers.iter().map(of).collect()
}

fn json(status: &RotationStatus) -> Value {
    let phase = match status.phase() {
        RotationPhase::Unspecified => Value::Null,
        RotationPhase::Bundle => "bundle".into(),
        RotationPhase::Issue => "issue".into(),
    };
    json!({
        "index": status.index,
        "phase": phase,
        "issuer": root(&status.issuer),
        "new_root": (!status.next.is_empty()).then(|| root(&status.next)),
        "started_at": text::time(status.started_at),
        "deadline": text::time(status.deadline),
        "former_until": text::time(status.former_until),
        "paused": (!status.paused.is_empty()).then_some(&status.paused),
        "signers": signers(&status.signers),
        "nodes": status.nodes.iter().map(|node| json!({
            "id": text::id(&node.node_id), "name": node.name, "role": text::role(node.role()),
            "trusts": node.trusts, "uses": node.uses, "waited_for": node.waited_for, "lags": node.lags,
        })).collect::<Vec<_>>(),
    })
}
