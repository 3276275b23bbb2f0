//! `stack share`: lets the services of other stacks use an object, or stops sharing it.

use bulkhead_client::connection::Control;
use bulkhead_proto::object::StateObject as _;
use bulkhead_proto::wire::{Config, Image, Network, Registry, Secret, ShareObjectRequest, Volume};
use clap::{ArgGroup, Args, ValueEnum};

use crate::app::CliInvocation;
use crate::args::parsers::name;
use crate::error::CliError;
use crate::output::text;
use crate::resource;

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
    let what = match args.kind {
        ShareableObjectKind::Secret => Secret::ABOUT,
        ShareableObjectKind::Config => Config::ABOUT,
        ShareableObjectKind::Volume => Volume::ABOUT,
        ShareableObjectKind::Network => Network::ABOUT,
        ShareableObjectKind::Image => Image::ABOUT,
        ShareableObjectKind::Registry => Registry::ABOUT,
    };
    let subject = format!("{} {}", what.noun, args.object);
    let request = ShareObjectRequest {
        request_id: text::new_id().to_vec(),
        kind: what.kind.into(),
        selector: args.object.clone(),
        stack_add: args.with,
        stack_rm: args.withdraw,
        force: args.force,
    };
    let mut connection = app.connect()?;
    let changed = connection
        .change(&subject, request, Control::share_object)
        .await?;
    app.show_name(&resource::name_of(&mut connection, what, &text::id(&changed.id), &args.object).await)
}
