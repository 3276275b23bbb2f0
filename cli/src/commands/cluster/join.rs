//! `join --socket`: joins one daemon to a cluster, and prints each step as a line of a checklist.

use std::path::{Path, PathBuf};
use std::str::FromStr as _;

use bulkhead_client::error::{CHECK_PATH_HINT, ResultExt as _};
use bulkhead_client::input;
use bulkhead_identity::enrollment::join_token::JoinToken;
use bulkhead_proto::limits;
use bulkhead_proto::wire::{JoinProgress, JoinRequest, Role};
use clap::Args;
use zeroize::Zeroizing;

use crate::app::{CliInvocation, ObjectName};
use crate::client::addresses::RepeatedJoin;
use crate::client::join::join_with_progress;
use crate::client::{addresses, daemon};
use crate::error::{CliError, Code};

/// The join token, and the settings of the daemon that joins.
#[derive(Debug, Args)]
pub(crate) struct ClusterJoinArgs {
    /// File that contains the join token, or '-' for stdin. Passing the token itself on the command line
    /// works with a warning, because other users can read it there
    #[arg(long, value_name = "FILE")]
    pub(crate) token_file: PathBuf,
    /// Addresses of the cluster's managers, as HOST:PORT [default: the addresses in the join token]
    #[arg(value_name = "ADDRESS", value_parser = super::parse_advertise_address)]
    pub(crate) addresses: Vec<String>,
    #[command(flatten)]
    pub(crate) manager: super::ManagerAddressArgs,
    /// Name of this node [default: the host name]
    #[arg(long)]
    pub(crate) name: Option<String>,
    /// The flag `--restore` of `bulkhead join`.
    #[arg(skip)]
    pub(crate) accepts_restores: bool,
}

pub(crate) async fn run(options: ClusterJoinArgs, app: &mut CliInvocation<'_>) -> Result<(), CliError> {
    let join_token = read_join_token(&options.token_file)?;
    let daemon = app.connect_daemon()?;
    let before = daemon::local_status(&daemon).await?;
    if options.accepts_restores && !(before.role().runs_tasks() && before.cluster_id.is_empty()) {
        let reason = "this flag applies only to a worker that is in no cluster";
        return Err(CliError::new(
            Code::BadField,
            "--restore",
            reason,
            "omit the flag",
        ));
    }
    let token = JoinToken::from_str(&join_token).ok();
    if let Some(hints) = token.as_ref().and_then(JoinToken::hints) {
        let given = &options.addresses;
        let managers = if given.is_empty() { &hints.managers } else { given };
        if addresses::needs_addresses(&before, &hints.cluster.to_wire(), managers) {
            let repeated = {
                let mut progress = app.progress();
                let show = |step: &JoinProgress, line: &str| progress.set(&step.step, line);
                Box::pin(addresses::repeat_join(&daemon, &join_token, managers, show)).await?
            };
            return match repeated {
                RepeatedJoin::Reconnected => {
                    app.info("this worker has already joined the cluster and now has the managers' addresses; the token was not used");
                    app.show_name(&ObjectName::new(&before.node_id, &before.name))
                }
                RepeatedJoin::Replaced(node) => app.show_name(&ObjectName::with_text_id(node, before.name)),
                RepeatedJoin::Unchanged(error) => Err(error),
            };
        }
    }
    let (listen, advertise) = match before.role() {
        Role::Manager | Role::Standby => options.manager.resolve()?,
        Role::Worker | Role::User | Role::Unspecified => (
            String::new(),
            super::worker_advertise_address(options.manager.advertise.as_deref())?,
        ),
    };
    let request = JoinRequest {
        join_token: join_token.to_string(),
        addresses: options.addresses,
        listen,
        advertise,
        name: options.name.unwrap_or_default(),
        require_name: false,
        accepts_restores: options.accepts_restores,
    };
    let mut progress = app.progress();
    let node = join_with_progress(&daemon, request, |step, line| progress.set(&step.step, line)).await?;
    // The join has succeeded, so a daemon that does not respond now is only shown by its ID.
    let name = daemon::local_status(&daemon).await.map(|status| status.name);
    app.show_name(&ObjectName::with_text_id(node, name.unwrap_or_default()))
}

/// Reads a join token from a file or stdin, and validates its format before anything is sent.
pub(crate) fn read_join_token(path: &Path) -> Result<Zeroizing<String>, CliError> {
    let input = input::read(path, limits::MAX_JOIN_TOKEN_BYTES, CHECK_PATH_HINT)?;
    let text = input.text().trim();
    let help = "copy the complete token from the output of 'bulkhead cluster join-token create'";
    // A token on the command line also arrives as `-`.
    let location = if path == Path::new("-") {
        "join token"
    } else {
        &input.source
    };
    JoinToken::from_str(text).or_error(Code::BadJoinToken, location, help)?;
    Ok(Zeroizing::new(text.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cli_rejects_a_malformed_join_token_without_contacting_a_manager() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let path = directory.path().join("t");
        std::fs::write(&path, "BULKHEAD-1-hunter2").expect("writable");
        let error = read_join_token(&path).expect_err("too short");
        assert_eq!(error.code(), Code::BadJoinToken);
        assert!(
            !error.to_string().contains("hunter2"),
            "a mistyped token is still mostly secret"
        );
        std::fs::write(&path, vec![b'x'; 4096]).expect("writable");
        assert!(read_join_token(&path).is_err());
        assert_eq!(
            read_join_token(Path::new("/nonexistent"))
                .expect_err("absent")
                .code(),
            Code::Unreadable
        );
    }
}
