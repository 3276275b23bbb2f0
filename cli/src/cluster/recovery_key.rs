//! `cluster recovery-key`: manages the key that decrypts backups. The private key is made here, and is only
//! ever sent to a manager that restores a backup.

use std::io::Write as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use bulkhead_identity::recovery::{self, RECOVERY_FILE_BYTES, RecoveryKey};
use bulkhead_identity::seam::SystemEntropy;
use bulkhead_proto::wire::SetRecoveryKeyRequest;
use clap::Subcommand;
use serde_json::json;
use zeroize::Zeroizing;

use super::NO_ENTROPY;
use crate::app::App;
use crate::connection::Control;
use crate::input;
use crate::new_file::{claim, give_up, unwritable};
use crate::output::text;
use crate::refusal::{Code, OrRefuse as _, Refusal};

/// What a refusal is about.
const KEY: &str = "recovery key";

/// What can be done with the recovery key.
#[derive(Debug, Subcommand)]
pub(crate) enum RecoveryKeyVerb {
    /// Makes the key, at a manager's --socket: its private half in a file of yours, its public half in the cluster
    Create {
        /// The new file; keep it away from the managers, in more than one copy
        #[arg(short, long, value_name = "FILE")]
        output: PathBuf,
        /// Replaces an existing key; older backups still need the old one
        #[arg(long)]
        replace: bool,
    },
    /// Shows which key backups are sealed to
    Show,
}

pub(super) async fn run(verb: RecoveryKeyVerb, app: &mut App<'_>) -> Result<(), Refusal> {
    match verb {
        RecoveryKeyVerb::Create { output, replace } => create(&output, replace, app).await,
        RecoveryKeyVerb::Show => show(app).await,
    }
}

async fn create(path: &Path, replace: bool, app: &mut App<'_>) -> Result<(), Refusal> {
    if app.global.socket.is_none() {
        let reason =
            "whoever sets the recovery key can read every secret in the next backup, which no operator may";
        let help = "set it on a manager's own machine: --socket DIR/manager.sock";
        return Err(Refusal::new(Code::BadField, "--socket", reason, help));
    }
    let mut connection = app.program()?;
    let mut file = claim(path)?;
    let made = async {
        let key = RecoveryKey::generate(&SystemEntropy).or_refuse(Code::Internal, KEY, NO_ENTROPY)?;
        let cluster = text::id(&connection.status().await?.cluster_id);
        let content = Zeroizing::new(format!(
            "# Recovery key {} of the Bulkhead cluster {cluster}.\n\
             # Whoever has it can read every secret in every backup: keep it away from the managers.\n{}\n",
            key.fingerprint(),
            key.to_text().as_str()
        ));
        // On the disk first: a cluster whose backups nobody can open would be worse than one without.
        file.write_all(content.as_bytes())
            .and_then(|()| file.sync_all())
            .map_err(|error| unwritable(path, &error))?;
        let request = SetRecoveryKeyRequest {
            request_id: text::new_id().to_vec(),
            public_key: key.public().to_vec(),
            replace,
        };
        connection.change(KEY, request, Control::set_recovery_key).await?;
        Ok(key.fingerprint())
    };
    let fingerprint = made.await.inspect_err(|refusal: &Refusal| {
        // The cluster may have it: then this file is the only one that opens its backups.
        if refusal.code() != Code::OutcomeUnknown {
            give_up(path);
        }
    })?;
    let path = path.display();
    app.say(&format!(
        "the private half is in {path}: copy it to a safe place, away from the managers, and more than once"
    ));
    app.say("next: 'bulkhead cluster backup create -o FILE'");
    app.print(&format!("{fingerprint}\n"))
}

async fn show(app: &mut App<'_>) -> Result<(), Refusal> {
    let Some(key) = app.connect()?.status().await?.recovery_key else {
        let reason = "the cluster has no recovery key, so no backup can be made";
        let help = "make one on a manager's machine: bulkhead --socket DIR/manager.sock cluster recovery-key create -o FILE";
        return Err(Refusal::new(Code::NoRecoveryKey, "cluster", reason, help));
    };
    let fingerprint = recovery::fingerprint(&key.public);
    app.show(
        || format!("{fingerprint}, in force since {}\n", text::from_now(key.since)),
        || json!({ "fingerprint": fingerprint, "since": text::time(key.since) }),
    )
}

/// Reads the private half from its file; '-' is stdin.
pub(super) fn read(path: &Path, app: &mut App<'_>) -> Result<RecoveryKey, Refusal> {
    let help = "name the file that 'bulkhead cluster recovery-key create' wrote";
    let input = input::read(path, RECOVERY_FILE_BYTES, help)?;
    let mode = std::fs::metadata(path).map_or(0, |it| it.mode() & 0o777);
    if mode & 0o077 != 0 && input.place != "stdin" {
        app.say(&format!(
            "others can read {} (mode {mode:o}): whoever did can open every backup that is sealed to it",
            input.place
        ));
    }
    // What is no text or too long is no key, and is refused as such.
    let content = match input.bytes.len() <= RECOVERY_FILE_BYTES {
        true => input.text(),
        false => "",
    };
    let help = "copy the file whole; the line that begins with BULKHEAD-RECOVERY-1 is the key";
    RecoveryKey::parse(content).or_refuse(Code::BadField, &input.place, help)
}
