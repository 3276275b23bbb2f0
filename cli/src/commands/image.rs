//! OCI images as files: packs a static binary into an image, and reads layouts written by any tool.

mod command;
mod elf;
mod load;
mod pack;
mod registry;

use bulkhead_compose::value::pull_policy::PullPolicy;
use clap::Args;

pub(crate) use bulkhead_client::image::{
    describe_digest_change, find, report_admitted, resolve, resolve_quietly,
};
pub(crate) use command::{ImageCommand, run};

/// Flags that decide whether images are pulled.
#[derive(Debug, Clone, Copy, Args)]
pub(crate) struct PullPolicyArgs {
    /// When to pull an image: always, missing or never [default: check whether the tag of a pulled image has moved, and
    /// warn if its registry fails]
    #[arg(long, value_name = "POLICY", value_parser = parse_policy)]
    pull: Option<PullPolicy>,
    /// The same as --pull missing
    #[arg(long, conflicts_with = "pull")]
    no_resolve_image: bool,
}

impl PullPolicyArgs {
    /// Returns the image pull policy that the flags specify.
    pub(crate) fn policy(self) -> Option<PullPolicy> {
        self.pull.or(self.no_resolve_image.then_some(PullPolicy::Missing))
    }
}

fn parse_policy(text: &str) -> Result<PullPolicy, String> {
    PullPolicy::parse(text).ok_or_else(|| format!("expected {}", PullPolicy::EXPECTED))
}
