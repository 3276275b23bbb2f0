//! `volume resize`: raises the size of a volume, and waits for its node.

use bulkhead_client::connection::Control;
use bulkhead_client::volume::{find, growth};
use bulkhead_proto::wire::ResizeVolumeRequest;
use clap::Args;

use crate::app::{CliInvocation, ObjectName};
use crate::args::quantity::size_value;
use crate::client::wait::{self, WaitOptions};
use crate::error::CliError;
use crate::output::text;

/// Flags of `volume resize`.
#[derive(Debug, Args)]
pub(crate) struct ResizeVolumeArgs {
    /// Name or ID; the first 12 characters of an ID are enough
    volume: String,
    /// The new size, like 20g
    #[arg(value_parser = size_value)]
    size: u64,
    #[command(flatten)]
    waiting: WaitOptions,
}

pub(super) async fn run(app: &mut CliInvocation<'_>, args: ResizeVolumeArgs) -> Result<(), CliError> {
    let mut connection = app.connect()?;
    let volume = find(&mut connection, &args.volume).await?;
    let subject = format!("volume {}", volume.name);
    let request = ResizeVolumeRequest {
        request_id: text::new_id().to_vec(),
        selector: text::id(&volume.id),
        size_bytes: args.size,
    };
    connection
        .change(&subject, request, Control::resize_volume)
        .await?;
    if !args.waiting.detach {
        let grown = growth::wait(
            &mut connection,
            &volume.name,
            args.size,
            args.waiting.patience.limit(),
            app,
        );
        wait::until_interrupted(
            &subject,
            "'bulkhead volume ls' shows the progress",
            Box::pin(grown),
        )
        .await?;
    }
    app.show_name(&ObjectName::new(&volume.id, &volume.name))
}
