//! `stack`: an application in one file, as `docker stack deploy` and Compose read it.
//!
//! Reading is pure but for the files that the stack file names: [`read`] answers with everything that the file says, and with everything
//! that is wrong with it, at once.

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
pub(crate) use verb::{StackVerb, run};

use crate::input;
use finding::{Finding, Kind};
use key::Reader;
use yaml::Place;

/// Bytes of a stack file, and of each file of variables.
const FILE_BYTES: usize = 1 << 20;

/// The spec of the one service of a stack file that a program wrote, and what in it is not as it asks for.
pub(crate) fn service_of(document: &Value) -> Result<(ServiceSpec, Vec<String>), String> {
    let application = project::read_document(&document.to_string().replace('$', "$$"));
    let said = |it: &Finding| format!("{} ({})", it.what, it.help);
    let specs = spec::specs("", &application);
    let wrong = application.errors.iter().chain(application.never_granted());
    let wrong: Vec<String> = wrong.map(said).chain(specs.mistakes).collect();
    let notes = application.warned.iter().map(said).chain(specs.notes).collect();
    match specs.services.into_iter().next().filter(|_| wrong.is_empty()) {
        Some(spec) => Ok((spec, notes)),
        None => Err(wrong.join("; ")),
    }
}

/// Reads a text file, and why it could not.
fn read_text(path: &Path) -> Result<String, String> {
    let content = input::content(path, FILE_BYTES).map_err(|error| error.to_string())?;
    String::from_utf8(content).map_err(|_| "it is not UTF-8".to_owned())
}

/// The host's network is asked for.
fn host_network(it: &mut Reader<'_>, place: &Place) {
    let what =
        "in the host's network a task listens and calls as a program of the host, which has to be granted";
    let help = "leave it out where you can: other services call it by its name, and whoever is outside by 'ports', with mode: host on the node itself. Otherwise let the host offer it, and 'bulkhead grant create host-network'";
    it.add(Kind::HostNetwork, place, what, help);
    it.findings.grantable(Kind::HostNetwork, place);
}
