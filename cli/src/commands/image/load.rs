//! `image load`: uploads the images of an archive or an OCI layout to the cluster.

use std::fs::File;
use std::os::fd::AsFd as _;
use std::path::Path;
use std::sync::Arc;

use bulkhead_client::error::ResultExt as _;
use bulkhead_client::image::{ImageDestination, find_as, layout_error, upload};
use bulkhead_client::trust::uploads::{UploadName, UploadRecord};
use bulkhead_oci::layout::{ImageInLayout, ImageLayout};
use bulkhead_proto::platform;

use crate::app::{CliInvocation, ObjectName};
use crate::args::parsers::image_name;
use crate::commands::owner::OwnerStackArgs;
use crate::error::{CliError, Code};

/// Opens an archive or a layout directory. Reads stdin if `path` is `-` or absent.
pub(super) fn open(app: &CliInvocation<'_>, path: Option<&Path>) -> Result<ImageLayout, CliError> {
    if let Some(path) = path.filter(|path| path.as_os_str() != "-") {
        return ImageLayout::open(path).map_err(layout_error);
    }
    let help = "specify a file, or use a pipe: docker save IMAGE | bulkhead image load";
    if app.environment.stdin_terminal {
        return Err(CliError::new(
            Code::BadField,
            "stdin",
            "an archive cannot be read from a terminal",
            help,
        ));
    }
    let stdin = std::io::stdin().as_fd().try_clone_to_owned();
    let stdin = stdin.or_error(Code::Unreadable, "stdin", help)?;
    ImageLayout::from_archive("stdin".to_owned(), File::from(stdin)).map_err(layout_error)
}

/// Stores each image of a layout under its own name, or one image under the name `tag`. Prints their names.
pub(super) async fn load(
    app: &mut CliInvocation<'_>,
    layout: ImageLayout,
    tag: Option<&str>,
    owner: &OwnerStackArgs,
) -> Result<(), CliError> {
    // Find all images first, so that an invalid archive changes nothing.
    let images = match tag {
        Some(tag) => vec![(tag.to_owned(), find_as(&layout, tag)?)],
        None => find_all(&layout)?,
    };
    let mut connection = app.connect()?;
    let stack = owner.image_stack(&mut connection).await?;
    let layout = Arc::new(layout);
    for (name, image) in images {
        let platforms: Vec<String> = image
            .platforms
            .iter()
            .map(|image| platform::linux(&image.architecture))
            .collect();
        let destination = ImageDestination {
            stack: &stack,
            name: &name,
            is_staged: false,
        };
        let digest = image.root.digest;
        let id = upload(app, &mut connection, &layout, image, destination).await?;
        let uploaded = UploadName::Image {
            stack: &stack,
            name: &name,
        };
        let config = app.environment.client_config();
        Box::pin(UploadRecord::add(&config, &mut connection, uploaded, digest)).await;
        app.info(&format!("loaded image {name} for {}", platforms.join(" and ")));
        app.show_item_name(&ObjectName::new(&id, name))?;
    }
    Ok(())
}

/// Finds all images of a layout, with their names.
fn find_all(layout: &ImageLayout) -> Result<Vec<(String, ImageInLayout)>, CliError> {
    let help = "specify the image name with -t, or save the image by its name instead of its id";
    let unnamed = |reason: &str| CliError::new(Code::AmbiguousImage, layout.name(), reason, help);
    let mut images = Vec::new();
    for name in layout.image_names() {
        let name = name.ok_or_else(|| unnamed("the archive contains an image without a name"))?;
        let valid_name = image_name(name).or_error(Code::BadField, format!("name '{name}'"), help)?;
        images.push((valid_name, layout.find(Some(name)).map_err(layout_error)?));
    }
    if images.is_empty() {
        return Err(unnamed("the archive contains no image"));
    }
    Ok(images)
}
