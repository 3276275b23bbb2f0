//! The flags of `docker service create` and `docker service update` that have no equivalent here.
//!
//! The help does not list them. A flag that a service can do without is accepted with a note, so that existing
//! scripts keep working. The other flags are rejected with an explanation.

use std::convert::Infallible;

use clap::Args;

/// Flags that only Docker implements.
#[derive(Debug, Args)]
pub(super) struct UnsupportedDockerFlags {
    #[arg(long, hide = true)]
    log_opt: Vec<String>,
    #[arg(long, hide = true)]
    with_registry_auth: bool,
    #[arg(long = "isolation", alias = "credential-spec", value_name = "VALUE", hide = true,
        value_parser = reject("--isolation and --credential-spec are for Windows; remove the flag"))]
    _windows: Option<Infallible>,
    #[arg(long = "max-concurrent", value_name = "COUNT", hide = true,
        value_parser = reject("all replicas of a job run concurrently; set their number with --replicas"))]
    _max_concurrent: Option<Infallible>,
}

impl UnsupportedDockerFlags {
    /// Returns a note for the user about each given Docker flag that has no effect in Bulkhead.
    pub(super) fn notes(&self) -> impl Iterator<Item = String> {
        let flags = [
            (
                !self.log_opt.is_empty(),
                "--log-opt",
                "use 'bulkhead service logs', or forward all logs of a worker with its --send-logs flag",
            ),
            (
                self.with_registry_auth,
                "--with-registry-auth",
                "the managers pull images with the credentials from 'bulkhead registry login'",
            ),
        ];
        let set = flags.into_iter().filter(|(is_set, ..)| *is_set);
        set.map(|(_, flag, reason)| format!("{flag} has no effect: {reason}"))
    }
}

/// Returns a clap value parser that rejects every value, for a Docker flag that Bulkhead does not support.
fn reject(reason: &'static str) -> impl Fn(&str) -> Result<Infallible, &'static str> + Clone {
    move |_| Err(reason)
}
