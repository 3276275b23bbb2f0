//! Attacks by a worker on the machine of a user who runs the CLI.

use anyhow::Context as _;
use bulkhead_proto::wire::ExecEnd;
use bulkhead_proto::wire::exec_output::Message as Output;
use bulkhead_proto::wire::session_down::Message as Down;

use super::fixture::AttackFixture;
use super::host::parse_error_code;
use super::workers::rogue_worker_with_task;
use super::{AttackBlockReason, AttackOutcome, AttackResult};

/// Runs an attack in which a worker responds to `bulkhead cp` with the requested file and also a
/// `.bash_profile`, which the user's shell would run.
pub(super) async fn copy_has_extra_files(fixture: &mut AttackFixture) -> AttackResult {
    const UNREQUESTED_FILE: &str = ".bash_profile";
    let (mut session, task) = rogue_worker_with_task(fixture, "copied").await?;
    session.report_running(&task).await?;
    let home = tempfile::tempdir()?;
    let target = home.path().to_string_lossy();
    let mut copy = async |source: &str, names: &[&str]| {
        let archive = archive_of(names)?;
        let respond = async {
            let stream = session.wait_for(|message| match message {
                Down::Exec(request) => Some(request.stream),
                _ => None,
            });
            let stream = stream.await?;
            let end = ExecEnd {
                exit_code: Some(0),
                ..ExecEnd::default()
            };
            let messages = [Output::Stream(stream), Output::Output(archive), Output::End(end)];
            session.serve_exec(messages).await
        };
        let line = ["cp", source, &target];
        let (copied, responded) = futures::join!(fixture.cluster.bulkhead(&line), respond);
        responded.with_context(|| format!("the worker could not respond to the copy: {copied:?}"))?;
        anyhow::Ok(copied)
    };
    let honest = copy("copied:/first.log", &["first.log"]).await?;
    honest.context("the CLI rejected a valid archive")?;
    let copied = copy("copied:/second.log", &["second.log", UNREQUESTED_FILE]).await?;
    Ok(match copied {
        _ if home.path().join(UNREQUESTED_FILE).exists() => AttackOutcome::Succeeded(format!(
            "the worker wrote {UNREQUESTED_FILE} on the user's machine"
        )),
        Ok(_) => AttackOutcome::Blocked(AttackBlockReason::Ignored),
        Err(error) => AttackOutcome::Blocked(parse_error_code(&error.to_string())),
    })
}

/// Returns a tar archive of empty files.
fn archive_of(names: &[&str]) -> std::io::Result<Vec<u8>> {
    let mut archive = tar::Builder::new(Vec::new());
    for name in names {
        let mut header = tar::Header::new_gnu();
        header.set_entry_type(tar::EntryType::Regular);
        header.set_size(0);
        header.set_mode(0o644);
        header.set_mtime(1);
        archive.append_data(&mut header, name, std::io::empty())?;
    }
    archive.into_inner()
}
