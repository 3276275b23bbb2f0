//! `audit`: shows and follows the audit log, and verifies that it has not been tampered with.

mod follow;
mod retention;
mod verify;

use bulkhead_platform::log_sink::audit_record_json;
use bulkhead_proto::audit::{AuditChainHead, action_name};
use bulkhead_proto::object;
use bulkhead_proto::wire::{AuditAction, AuditRecord, Kind, ObjectRef};
use clap::Args;

use crate::app::CliInvocation;
use crate::args::quantity::{PointInTime, since};
use crate::error::CliError;
use crate::output::text::hex;
use crate::output::{FilterArgs, OutputTable, OutputTableRow, text};

/// Flags of `audit`.
#[derive(Debug, Args)]
pub(crate) struct AuditOptions {
    /// Show only records since a relative time such as 10m, or a timestamp such as 2026-01-31T12:00:00Z
    #[arg(long, value_name = "WHEN", value_parser = since)]
    since: Option<PointInTime>,
    /// Show only records of this user, node or join token: a name, or a principal such as user/ID
    #[arg(long, value_name = "NAME")]
    actor: Option<String>,
    /// Show only records about this object, such as service/web or user/ci. NAME is a name or ID, and may be omitted
    #[arg(long, value_name = "KIND/NAME", value_parser = parse_object_filter)]
    object: Option<AuditObjectFilter>,
    #[command(flatten)]
    filters: FilterArgs,
    /// Keep printing new records, until Ctrl-C
    #[arg(short, long, conflicts_with = "watch")]
    follow: bool,
    /// Verify the log's hash chain, and that every reachable manager has the same log; with -q, print only
    /// the newest hash (the head)
    #[arg(long, conflicts_with_all = ["since", "actor", "object", "filters", "follow"])]
    verify: bool,
    /// Also verify that no record was rewritten since you saved this head with '--verify -q'. Takes the head,
    /// or a file that contains it
    #[arg(long, value_name = "HEAD|FILE", requires = "verify", value_parser = verify::parse_head)]
    head: Option<AuditChainHead>,
}

pub(crate) async fn run(audit: AuditOptions, app: &mut CliInvocation<'_>) -> Result<(), CliError> {
    let mut connection = app.connect()?;
    if audit.verify {
        return verify::run(&mut connection, audit.head, app).await;
    }
    let since = audit
        .since
        .map_or(i64::MIN, |since| since.resolve(text::now_ms()));
    let log = verify::fetch(&mut connection).await?;
    let mut records = retention::fetch_archive(&mut connection, &log).await?;
    retention::warn_if_short(&log, app);
    let table = |records: &[AuditRecord]| {
        let is_selected = |record: &&AuditRecord| {
            record.at >= since
                && audit
                    .actor
                    .as_ref()
                    .is_none_or(|actor| matches_actor(record, actor))
                && audit.object.as_ref().is_none_or(|object| object.matches(record))
        };
        OutputTable {
            headers: &["TIME", "ACTION", "OBJECT", "BY", "DETAIL"],
            keys: &["action", "actor", "actor_name", "address", "index", "sequence"],
            rows: records.iter().filter(is_selected).map(row).collect(),
        }
    };
    if audit.follow {
        follow::run(&mut connection, records, log, table, &audit.filters, app).await
    } else {
        records.extend(log.records);
        app.list(table(&records), &audit.filters)
    }
}

/// The value of `--object`.
#[derive(Debug, Clone, PartialEq, Eq)]
struct AuditObjectFilter {
    kind: Kind,
    /// A name or ID prefix. Empty matches any object of the kind.
    name: String,
}

fn parse_object_filter(text: &str) -> Result<AuditObjectFilter, String> {
    let (noun, name) = text.split_once('/').unwrap_or((text, ""));
    let kind = super::events::kind(noun)
        .map_err(|kinds| format!("invalid KIND in KIND/NAME: {kinds}"))?
        .kind;
    let name = name.to_owned();
    Ok(AuditObjectFilter { kind, name })
}

impl AuditObjectFilter {
    fn matches(&self, record: &AuditRecord) -> bool {
        let is_match = |reference: &Option<ObjectRef>, name: &str| {
            reference.as_ref().is_some_and(|object| {
                object.kind() == self.kind
                    && (name == self.name || text::id(&object.id).starts_with(&self.name))
            })
        };
        is_match(&record.object, &record.name) || is_match(&record.related, &record.related_name)
    }
}

/// Returns whether the record's actor has this name, principal or ID.
fn matches_actor(record: &AuditRecord, actor: &str) -> bool {
    let id = record.actor.split_once('/').map_or("", |(_, id)| id);
    record.actor == actor || (record.actor_name == actor && !actor.is_empty()) || id == actor
}

/// Formats an object reference for a table cell.
fn format_object(reference: &ObjectRef, name: &str) -> String {
    let noun = object::noun(reference.kind());
    match (reference.kind(), name) {
        (Kind::Cluster, _) => noun.to_owned(),
        (_, "") => format!("{noun}/{}", text::short(&text::id(&reference.id))),
        (_, name) => format!("{noun}/{name}"),
    }
}

/// Formats who caused an audit log record.
pub(crate) fn format_actor(record: &AuditRecord) -> String {
    let (class, id) = record.actor.split_once('/').unwrap_or((&record.actor, ""));
    let who = match (id, record.actor_name.as_str()) {
        ("", _) => class.to_owned(),
        (id, "") => format!("{class}/{}", text::short(id)),
        (_, name) => format!("{class}/{name}"),
    };
    match record.address.as_str() {
        "" => who,
        address => format!("{who} from {address}"),
    }
}

/// Formats the fields of an audit log record that are specific to the recorded action.
pub(crate) fn detail(record: &AuditRecord) -> String {
    // Omit the related object if it is the actor.
    let other = |_: &&ObjectRef| record.related_name.is_empty() || record.related_name != record.actor_name;
    let related = record.related.as_ref().filter(other);
    let related = related.map(|object| format_object(object, &record.related_name));
    let related = related.map(|related| match record.action() {
        AuditAction::Join => format!("by {related}"),
        AuditAction::Deny => format!("reported by {related}"),
        AuditAction::Unlock => format!("of {related}"),
        _ => format!("to {related}"),
    });
    let role = match (record.action(), record.object.as_ref().map(ObjectRef::kind)) {
        (AuditAction::Join, _) | (_, Some(Kind::JoinToken)) => text::role(record.role()),
        _ => "",
    };
    let key = record.key_id.get(..8).map(|start| format!("key {}", hex(start)));
    let until = text::time(record.until).map(|time| format!("until {time}"));
    let count = (record.count > 1).then(|| format!("{} times", record.count));
    let [related, key, until, count] = [related, key, until, count].map(Option::unwrap_or_default);
    text::joined(&[role, &record.detail, &related, &key, &until, &count], "; ")
}

fn row(record: &AuditRecord) -> OutputTableRow {
    let object = record.object.as_ref();
    OutputTableRow {
        id: record.sequence.to_string(),
        cells: vec![
            text::date(record.at),
            action_name(record.action()).to_owned(),
            object.map_or_else(|| "-".to_owned(), |object| format_object(object, &record.name)),
            format_actor(record),
            detail(record),
        ],
        json: audit_record_json(record),
    }
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::Role;
    use serde_json::Value;

    use super::*;

    fn reference(kind: Kind, n: u8) -> Option<ObjectRef> {
        Some(ObjectRef {
            kind: kind.into(),
            id: vec![n; 16],
        })
    }

    fn join() -> AuditRecord {
        AuditRecord {
            sequence: 3,
            at: 1_000,
            action: AuditAction::Join.into(),
            actor: format!("token/{}", text::id(&[7; 16])),
            object: reference(Kind::Node, 1),
            name: "worker-1".into(),
            role: Role::Worker.into(),
            related: reference(Kind::JoinToken, 7),
            key_id: vec![0xAB; 32],
            until: 2_000,
            count: 1,
            ..Default::default()
        }
    }

    fn denial() -> AuditRecord {
        AuditRecord {
            action: AuditAction::Deny.into(),
            actor: "anonymous".into(),
            address: "10.0.0.9".into(),
            related: reference(Kind::Node, 2),
            related_name: "manager-1".into(),
            detail: "join: BH-E0081 join token rejected".into(),
            count: 40,
            ..Default::default()
        }
    }

    #[test]
    fn audit_record_is_formatted_as_table_row() {
        let join_token = text::short(&text::id(&[7; 16]));
        assert_eq!(
            row(&join()).cells,
            [
                "1970-01-01T00:00:01Z",
                "join",
                "node/worker-1",
                &format!("token/{join_token}"),
                &format!("worker; by token/{join_token}; key abababababababab; until 1970-01-01T00:00:02Z"),
            ]
        );
        assert_eq!(
            row(&denial()).cells[1..],
            [
                "deny",
                "-",
                "anonymous from 10.0.0.9",
                "join: BH-E0081 join token rejected; reported by node/manager-1; 40 times",
            ]
        );
        assert_eq!(audit_record_json(&join())["object"]["kind"], "node");
        assert_eq!(audit_record_json(&denial())["object"], Value::Null);
    }

    #[test]
    fn audit_records_are_filtered_by_object_and_actor() {
        let object = |text: &str| parse_object_filter(text).expect("an object");
        for (given, found) in [
            ("node/worker-1", true),
            ("node/worker", false),
            ("node", true),
            (&format!("node/{}", &text::id(&[1; 16])[..8]), true),
            ("token", true),
            ("user/worker-1", false),
            ("secret", false),
        ] {
            assert_eq!(object(given).matches(&join()), found, "{given}");
        }
        assert!(
            object("node/manager-1").matches(&denial()),
            "the reporting manager matches"
        );
        assert!(parse_object_filter("colour/red").is_err());
        let user = AuditRecord {
            actor: format!("user/{}", text::id(&[5; 16])),
            actor_name: "alice".into(),
            ..join()
        };
        for (given, found) in [
            ("alice", true),
            ("bob", false),
            ("", false),
            (user.actor.as_str(), true),
            (&text::id(&[5; 16]), true),
        ] {
            assert_eq!(matches_actor(&user, given), found, "{given}");
        }
        assert!(matches_actor(&denial(), "anonymous"));
    }
}
