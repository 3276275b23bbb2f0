//! `stack history` and `stack rollback`.

use std::num::NonZeroU64;

use bulkhead_client::stack::{Revision, RevisionResult};
use bulkhead_proto::text::printable;
use serde::Serialize;

use super::deploy::follow;
use crate::app::CliInvocation;
use crate::commands::service::WaitOptions;
use crate::error::{CliError, Code, Exit};
use crate::output::{FilterArgs, OutputTable, OutputTableRow, text, to_value};

/// A revision in `stack history`.
#[derive(Serialize)]
struct RevisionJson<'a> {
    revision: u64,
    user: &'a str,
    created_at: Option<String>,
    result: RevisionResult,
    message: &'a str,
}

pub(super) async fn history(
    app: &mut CliInvocation<'_>,
    stack: &str,
    filters: &FilterArgs,
) -> Result<(), CliError> {
    let mut client = app.client()?;
    let revisions = client.history(stack).await?;
    let now = text::now_ms();
    let row = |revision: &Revision| {
        let result = match revision.result {
            RevisionResult::InProgress => "in progress",
            RevisionResult::Succeeded => "succeeded",
            RevisionResult::Superseded => "superseded",
            RevisionResult::Failed => "failed",
            RevisionResult::RolledBack => "rolled back",
        };
        OutputTableRow {
            id: revision.number.to_string(),
            cells: vec![
                revision.number.to_string(),
                revision.user.clone(),
                text::relative_time(revision.created_at, now),
                result.to_owned(),
                format!("{:.200}", printable(&revision.message)),
            ],
            json: to_value(RevisionJson {
                revision: revision.number,
                user: &revision.user,
                created_at: text::time(revision.created_at),
                result: revision.result,
                message: &revision.message,
            }),
        }
    };
    let listing = OutputTable {
        headers: &["REVISION", "USER", "CREATED", "RESULT", "MESSAGE"],
        keys: &["revision", "user", "result"],
        rows: revisions.iter().map(row).collect(),
    };
    app.list(listing, filters)
}

pub(super) async fn rollback(
    app: &mut CliInvocation<'_>,
    stack: &str,
    revision: Option<NonZeroU64>,
    waiting: WaitOptions,
) -> Result<Exit, CliError> {
    let mut client = app.client()?;
    let history = client.history(stack).await?;
    let earlier = history
        .iter()
        .skip(1)
        .find(|earlier| earlier.result == RevisionResult::Succeeded);
    let Some(revision) = revision.or_else(|| NonZeroU64::new(earlier?.number)) else {
        let help = format!("'bulkhead stack history {stack}' lists the revisions");
        return Err(CliError::new(
            Code::NotFound,
            format!("stack {stack}"),
            "no earlier revision has succeeded",
            help,
        ));
    };
    app.info("a rollback does not undo a migration: volumes keep their data, and jobs do not run again");
    app.confirm(&format!("Return stack {stack} to revision {revision}?"))?;
    let deployment = Box::pin(client.roll_back(stack, revision)).await?;
    let why_kept = format!("stays as it is, because it is a job or not part of revision {revision}");
    Box::pin(follow(app, &mut client, &deployment, &why_kept, waiting)).await
}
