//! The flags of `cluster update` for the webhook and the heartbeat URL. A URL is a secret, so it is never an argument.

use std::path::{Path, PathBuf};

use bulkhead_client::error::CHECK_PATH_HINT;
use bulkhead_client::input;
use bulkhead_identity::x509::pem;
use bulkhead_proto::limits::MAX_WEBHOOK_URL_BYTES;
use bulkhead_proto::wire::WebhookChange;
use clap::{ArgGroup, Args};

use crate::commands::ca::read_pem;
use crate::error::{CliError, Code};

const URL_HINT: &str = "a URL is a secret: write it to a file, or pass - and write it to stdin";

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("urls").multiple(true).args(["webhook_file", "heartbeat_file"]))]
pub(crate) struct WebhookFlags {
    /// File with a URL that receives warnings and critical conditions as JSON, when they begin and end. It must
    /// accept a test message
    #[arg(long, value_name = "FILE|-")]
    webhook_file: Option<PathBuf>,
    /// Remove the webhook, and the events that it has not received
    #[arg(long, conflicts_with = "webhook_file")]
    webhook_rm: bool,
    /// File with a URL that the leader calls every minute while the managers have a quorum
    #[arg(long, value_name = "FILE|-")]
    heartbeat_file: Option<PathBuf>,
    /// Remove the heartbeat URL
    #[arg(long, conflicts_with = "heartbeat_file")]
    heartbeat_rm: bool,
    /// The only CA certificate (PEM) to trust for the URLs that this command sets [default: the managers' system CAs]
    #[arg(long, value_name = "FILE", requires = "urls")]
    webhook_ca: Option<PathBuf>,
}

impl WebhookFlags {
    /// Returns the requested change of the webhook, if any.
    pub(crate) fn read_webhook(&self) -> Result<Option<WebhookChange>, CliError> {
        match &self.webhook_file {
            Some(path) => self.read("--webhook-file", path).map(Some),
            None => Ok(self.webhook_rm.then(WebhookChange::default)),
        }
    }

    /// Returns the requested change of the heartbeat URL, if any.
    pub(crate) fn read_heartbeat(&self) -> Result<Option<WebhookChange>, CliError> {
        match &self.heartbeat_file {
            Some(path) => self.read("--heartbeat-file", path).map(Some),
            None => Ok(self.heartbeat_rm.then(WebhookChange::default)),
        }
    }

    fn read(&self, flag: &str, path: &Path) -> Result<WebhookChange, CliError> {
        // The error for a missing file would print the URL.
        if path.to_string_lossy().contains("://") {
            return Err(CliError::new(
                Code::BadField,
                flag,
                "expected a file, not a URL",
                URL_HINT,
            ));
        }
        let content = input::read(path, MAX_WEBHOOK_URL_BYTES, CHECK_PATH_HINT)?;
        let url = content.bytes.trim_ascii();
        if url.is_empty() || content.bytes.len() > MAX_WEBHOOK_URL_BYTES {
            let reason = format!("expected one URL of at most {MAX_WEBHOOK_URL_BYTES} bytes");
            return Err(CliError::new(Code::BadField, flag, reason, URL_HINT));
        }
        let ca = self
            .webhook_ca
            .as_deref()
            .map(|ca| read_pem(ca, pem::certificate));
        Ok(WebhookChange {
            url: url.to_vec(),
            ca: ca.transpose()?.unwrap_or_default(),
        })
    }
}
