//! `service diff`.

use bulkhead_client::spec::difference::between;
use bulkhead_proto::wire::{Service, ServiceVersion};
use serde::Serialize;

use crate::app::CliInvocation;
use crate::error::{CliError, Code, Exit};

/// The result of `service diff`.
#[derive(Serialize)]
struct SpecDifference<'a> {
    from: u64,
    to: u64,
    changes: &'a [String],
}

/// Prints the differences between two specs of a service. The exit code is 11 if there are any.
pub(super) fn print(
    app: &mut CliInvocation<'_>,
    service: &Service,
    from: Option<u64>,
    to: Option<u64>,
) -> Result<Exit, CliError> {
    let versions = &service.versions;
    let numbered = |number: u64| versions.iter().find(|version| version.number == number);
    let to = to.map_or_else(|| versions.last(), numbered);
    let before = |to: &ServiceVersion| versions.iter().rev().find(|version| version.number < to.number);
    let from = match from {
        Some(from) => numbered(from),
        None => to.and_then(before),
    };
    let Some((from, to)) = from.zip(to) else {
        let subject = format!("service {}", super::newest(service).name);
        let help = "'bulkhead service history' lists the retained specs";
        let reason = "one of the two specs to compare is not in the service's history";
        return Err(CliError::new(Code::NotFound, subject, reason, help));
    };
    let spec = |version: &ServiceVersion| version.spec.clone().unwrap_or_default();
    let lines = between(&spec(from), &spec(to));
    app.info(&format!("from {} to {}:", from.number, to.number));
    let result = SpecDifference {
        from: from.number,
        to: to.number,
        changes: &lines,
    };
    app.show(
        || lines.iter().map(|line| format!("{line}\n")).collect(),
        || result,
    )?;
    if lines.is_empty() {
        Ok(Exit::Done)
    } else {
        Ok(Exit::Changes)
    }
}
