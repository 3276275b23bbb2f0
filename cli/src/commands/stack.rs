//! `stack`: an application in one file, as `docker stack deploy` and Compose read it.
//!
//! Reading is pure except for the files that the stack file refers to. [`read`] returns the file's whole
//! content together with all its findings.

mod deploy;
mod environment;
mod export;
mod field;
mod files;
mod finding;
mod key;
mod merge;
mod model;
mod mount;
mod port;
mod project;
mod resource;
mod service;
mod spec;
mod table;
#[cfg(test)]
mod tests;
mod variables;
mod verb;
mod yaml;

use std::path::Path;

use bulkhead_proto::wire::ServiceSpec;
use serde_json::Value;

pub(crate) use key::without_empty;
use project::{Options, read};
pub(crate) use table::keys;
pub(crate) use verb::{StackCommand, run};

use crate::args::input;
use finding::{Finding, Kind};
use key::Reader;
use yaml::SourceLocation;

/// Maximum size of a stack file or an environment file.
const MAX_FILE_BYTES: usize = 1 << 20;

/// Returns the spec of the only service in a generated stack file, with notes on settings that were not
/// applied as requested.
pub(crate) fn service_of(document: &Value) -> Result<(ServiceSpec, Vec<String>), String> {
    let application = project::read_document(&document.to_string().replace('$', "$$"));
    let describe = |finding: &Finding| format!("{} ({})", finding.what, finding.help);
    let specs = spec::specs("", &application);
    let wrong = application.errors.iter().chain(application.never_granted());
    let wrong: Vec<String> = wrong.map(describe).chain(specs.errors).collect();
    let notes = application
        .warned
        .iter()
        .map(describe)
        .chain(specs.notes)
        .collect();
    match specs.services.into_iter().next().filter(|_| wrong.is_empty()) {
        Some(spec) => Ok((spec, notes)),
        None => Err(wrong.join("; ")),
    }
}

/// Reads a text file. The error is the reason for the failure.
fn read_text(path: &Path) -> Result<String, String> {
    let content = input::content(path, MAX_FILE_BYTES).map_err(|error| error.to_string())?;
    String::from_utf8(content).map_err(|_| "it is not UTF-8".to_owned())
}

/// Reports that a service requests the host's network.
fn report_host_network(reader: &mut Reader<'_>, place: &SourceLocation) {
    let what =
        "a task on the host's network can listen and connect like a host process, which requires a grant";
    let help = "omit it if possible: other services connect by name, and external clients through 'ports' (with \
     mode: host for the node itself). Otherwise add it to the host's allowlist and run 'bulkhead grant \
     create host-network'";
    reader.add(Kind::HostNetwork, place, what, help);
    reader.findings.mark_grantable(Kind::HostNetwork, place);
}
