//! `bulkhead-tuf-client`: a wrapper around `bulkhead-trust` with the command line that the [TUF conformance
//! suite] requires.
//!
//! This binary only downloads and stores files. The library makes every decision about metadata.
//!
//! [TUF conformance suite]: https://github.com/theupdateframework/tuf-conformance/blob/main/CLIENT-CLI.md

mod http;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use bulkhead_trust::{
    ExpiryCheck, MetadataRequest, MetadataSource, RollbackCheck, TrustError, TrustedRepository,
    VerifiedTarget, role,
};
use bytes::Bytes;
use clap::{Parser, Subcommand};
use data_encoding::HEXLOWER;
use ring::digest;
use serde_json::Value;

use self::http::{decode_segment, encode_segment};

#[derive(Parser)]
struct ClientArgs {
    /// The current time, in seconds since the Unix epoch. `faketime` cannot change the clock of a static binary
    #[arg(long)]
    now: i64,
    /// The directory of the trusted metadata
    #[arg(long)]
    metadata_dir: PathBuf,
    #[arg(long, default_value = "")]
    metadata_url: String,
    /// A target to download; may be repeated
    #[arg(long)]
    target_name: Vec<String>,
    #[arg(long, default_value = "")]
    target_base_url: String,
    #[arg(long, default_value = ".")]
    target_dir: PathBuf,
    #[command(subcommand)]
    command: ClientCommand,
}

#[derive(Subcommand)]
enum ClientCommand {
    /// Trust this TUF root metadata file
    Init { root: PathBuf },
    /// Update the top-level metadata
    Refresh,
    /// Update the metadata, and download the targets
    Download,
}

/// A source of TUF metadata that downloads files from a base URL.
struct HttpMetadataSource<'a>(&'a str);

impl MetadataSource for HttpMetadataSource<'_> {
    fn read(&self, request: MetadataRequest<'_>) -> Result<Option<Bytes>, TrustError> {
        let version = request
            .version
            .filter(|_| request.consistent_snapshot || request.role == role::ROOT);
        let prefix = version.map_or_else(String::new, |version| format!("{version}."));
        let url = format!(
            "{}/{prefix}{}.json",
            self.0.trim_end_matches('/'),
            encode_segment(request.role)
        );
        let file = http::get(&url, request.max_bytes as u64 + 1).map_err(|error| TrustError::Unreadable {
            role: request.role.to_owned(),
            reason: format!("{error:#}"),
        })?;
        Ok(file.map(Bytes::from))
    }
}

fn main() -> anyhow::Result<()> {
    let args = ClientArgs::parse();
    if let ClientCommand::Init { root } = &args.command {
        fs::copy(root, role_path(&args.metadata_dir, role::ROOT))?;
        return Ok(());
    }
    let stored = load(&args.metadata_dir)?;
    let mut repository = TrustedRepository::from_accepted_files(stored.clone(), RollbackCheck::Snapshot)?;
    let updated = update(&mut repository, &args);
    // The files that were verified before a failure stay trusted.
    let accepted = repository.accepted_files();
    for role in stored.keys().filter(|role| !accepted.contains_key(*role)) {
        fs::remove_file(role_path(&args.metadata_dir, role))?;
    }
    for (role, file) in accepted {
        fs::write(role_path(&args.metadata_dir, role), file)?;
    }
    updated
}

fn role_path(directory: &Path, role: &str) -> PathBuf {
    directory.join(format!("{}.json", encode_segment(role)))
}

/// Reads the trusted metadata, by the name of the role.
fn load(directory: &Path) -> anyhow::Result<BTreeMap<String, Bytes>> {
    let mut files = BTreeMap::new();
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let name = entry.file_name();
        if let Some(role) = name
            .to_str()
            .and_then(|name| decode_segment(name.strip_suffix(".json")?))
        {
            files.insert(role, fs::read(entry.path())?.into());
        }
    }
    Ok(files)
}

fn update(repository: &mut TrustedRepository, args: &ClientArgs) -> anyhow::Result<()> {
    let (source, expiry) = (
        HttpMetadataSource(&args.metadata_url),
        ExpiryCheck::At(args.now * 1_000),
    );
    repository.refresh(&source, expiry)?;
    let root: Value = serde_json::from_slice(&repository.accepted_files()[role::ROOT])?;
    let has_digest_in_name = root["signed"]["consistent_snapshot"] == true;
    for path in &args.target_name {
        let target = repository.find(path, &source, expiry)?;
        let target = target.with_context(|| format!("no role has signed {path}"))?;
        let file = args.target_dir.join(format!("{}.target", encode_segment(path)));
        if fs::read(&file).is_ok_and(|cached| matches(&target, &cached)) {
            continue;
        }
        let mut segments: Vec<String> = path.split('/').map(encode_segment).collect();
        if let (true, Some(name), Some(hash)) = (
            has_digest_in_name,
            segments.last_mut(),
            target.hashes.values().next(),
        ) {
            *name = format!("{}.{name}", encode_segment(hash));
        }
        let url = format!(
            "{}/{}",
            args.target_base_url.trim_end_matches('/'),
            segments.join("/")
        );
        let content = http::get(&url, target.size.saturating_add(1))?;
        let content = content.with_context(|| format!("{url} does not exist"))?;
        ensure!(
            matches(&target, &content),
            "{path} does not have the signed size and digests"
        );
        fs::write(file, content)?;
    }
    Ok(())
}

/// Returns whether `content` has the signed size and every signed digest.
fn matches(target: &VerifiedTarget, content: &[u8]) -> bool {
    let is_match = |(algorithm, hash): (&String, &String)| {
        let algorithm = match algorithm.as_str() {
            "sha256" => &digest::SHA256,
            "sha512" => &digest::SHA512,
            _ => return false,
        };
        HEXLOWER.encode(digest::digest(algorithm, content).as_ref()) == *hash
    };
    content.len() as u64 == target.size && !target.hashes.is_empty() && target.hashes.iter().all(is_match)
}
