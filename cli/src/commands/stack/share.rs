//! `stack share`: lets the services of other stacks use an object, or stops sharing it.

use bulkhead_proto::object::noun;
use bulkhead_proto::wire::{Kind, ShareObjectRequest};
use clap::{ArgGroup, Args, ValueEnum};

use crate::app::CliInvocation;
use crate::args::parsers::name;
use crate::client::connection::Control;
use crate::error::CliError;
use crate::output::text;

/// Arguments of `stack share`.
#[derive(Debug, Args)]
#[command(group(ArgGroup::new("stacks").args(["with", "withdraw"]).required(true).multiple(true)))]
pub(crate) struct StackShareArgs {
    /// Kind of the object
    kind: ShareableObjectKind,
    /// Name or ID; the first 12 characters of an ID are enough
    object: String,
    /// Let the services of this stack use the object
    #[arg(long, value_name = "STACK", value_delimiter = ',', value_parser = name)]
    with: Vec<String>,
    /// Stop sharing the object with this stack; fails if one of its services uses the object
    #[arg(long, value_name = "STACK", value_delimiter = ',', value_parser = name)]
    withdraw: Vec<String>,
    /// Stop sharing even if the other stack uses the object, and stop the tasks that use it
    #[arg(short, long, requires = "withdraw")]
    force: bool,
}

/// The kinds of objects that can be shared.
#[derive(Debug, Clone, Copy, ValueEnum)]
enum ShareableObjectKind {
    Secret,
    Config,
    Volume,
    Network,
    Image,
    Registry,
}

pub(super) async fn run(args: StackShareArgs, app: &mut CliInvocation<'_>) -> Result<(), CliError> {
    let kind = match args.kind {
        ShareableObjectKind::Secret => Kind::Secret,
        ShareableObjectKind::Config => Kind::Config,
        ShareableObjectKind::Volume => Kind::Volume,
        ShareableObjectKind::Network => Kind::Network,
        ShareableObjectKind::Image => Kind::Image,
        ShareableObjectKind::Registry => Kind::Registry,
    };
    let subject = format!("{} {}", noun(kind), args.object);
    let request = ShareObjectRequest {
        request_id: text::new_id().to_vec(),
        kind: kind.into(),
        selector: args.object,
        stack_add: args.with,
        stack_rm: args.withdraw,
        force: args.force,
    };
    let changed = app
        .connect()?
        .change(&subject, request, Control::share_object)
        .await?;
    app.print_id(&changed.id)
}
