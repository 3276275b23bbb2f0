//! Builds the images of a stack with the user's own `docker` or `buildah`, and loads them into the cluster.
//!
//! The stack file is untrusted. No shell is involved, each of its values is the value of one fixed option, and it
//! sets no environment variable that a builder reads.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::path::Path;
use std::process::Stdio;

use bulkhead_compose::BuildDefinition;
use bulkhead_proto::wire::Image;
use tokio::process::Command;

use super::{LoadedStack, StagedImage};
use crate::Frontend;
use crate::connection::ApiConnection;
use crate::environment::child_command;
use crate::error::{ClientError, Code, ResultExt as _};
use crate::image;
use crate::text;

const TEMPORARY_FILE_HINT: &str = "free disk space in $TMPDIR";

/// A tool that builds images.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ImageBuilder {
    Docker,
    Buildah,
}

impl ImageBuilder {
    /// Returns the tool with which to build images: Docker if its engine responds, and otherwise Buildah.
    async fn find() -> Option<Self> {
        for builder in [Self::Docker, Self::Buildah] {
            let mut command = builder.command();
            command.arg("version").stdout(Stdio::null()).stderr(Stdio::null());
            if command.status().await.is_ok_and(|status| status.success()) {
                return Some(builder);
            }
        }
        None
    }

    fn binary(self) -> &'static str {
        match self {
            Self::Docker => "docker",
            Self::Buildah => "buildah",
        }
    }

    fn command(self) -> Command {
        let mut command = Command::from(child_command(self.binary()));
        command.stdin(Stdio::null()).kill_on_drop(true);
        command
    }

    /// Returns the command that builds an image and writes its id to `id_file`.
    fn build_command(self, name: &str, build: &BuildDefinition, id_file: &Path) -> Command {
        let mut command = self.command();
        command.arg("build").arg(option("--iidfile=", id_file));
        let tags = std::iter::once(name).chain(build.tags.iter().map(String::as_str));
        match self {
            // An attestation contains the time, which would make the image of every build a new one.
            Self::Docker => command
                .env("BUILDX_NO_DEFAULT_ATTESTATIONS", "1")
                .args(tags.map(|tag| option("--tag=", tag))),
            // Buildah uses no cache by default, and its default format has no health checks.
            Self::Buildah => command
                .args(["--layers", "--format=docker"])
                .args(tags.map(|tag| option("--tag=", buildah_tag(tag)))),
        };
        command.args(build.dockerfile.iter().map(|path| option("--file=", path)));
        command.args(&build.options).arg("--").arg(&build.context);
        command
    }

    /// Returns the command that writes the image `id` to an archive.
    fn save_command(self, id: &str, archive: &Path) -> Command {
        let mut command = self.command();
        match self {
            Self::Docker => command
                .arg("save")
                .arg(option("--output=", archive))
                .args(["--", id]),
            Self::Buildah => command
                .args(["push", "--quiet", "--", id])
                .arg(option("docker-archive:", archive)),
        };
        command
    }
}

/// Returns the name under which Buildah stores an image locally. Buildah would read a name such as `dir:x` as
/// a transport and a path to write to. No transport has a dot or a slash in its name.
fn buildah_tag(name: &str) -> String {
    match name
        .split_once(':')
        .filter(|(first, _)| !first.contains(['.', '/']))
    {
        Some((host, port_and_path)) if port_and_path.contains('/') => {
            format!("localhost/{host}-{port_and_path}")
        }
        Some(_) => format!("localhost/{name}"),
        None => name.to_owned(),
    }
}

/// Joins a command-line option and its value into one argument.
fn option(prefix: &str, value: impl AsRef<OsStr>) -> OsString {
    let mut argument = OsString::from(prefix);
    argument.push(value);
    argument
}

impl LoadedStack {
    /// Returns the images that a deployment builds, by name. Several services may share one.
    pub(super) fn builds(&self) -> Vec<(&str, &BuildDefinition)> {
        let mut builds: Vec<(&str, &BuildDefinition)> = Vec::new();
        for service in &self.application.services {
            let name = &*service.spec.image_name;
            if builds.iter().all(|(known, _)| *known != name) {
                builds.extend(service.build.as_ref().map(|build| (name, build)));
            }
        }
        builds
    }

    /// Returns whether a deployment builds the image with this name. The default tag is optional.
    pub(super) fn is_built(&self, image: &str) -> bool {
        let image = image.trim_end_matches(":latest");
        self.builds()
            .iter()
            .any(|(name, _)| name.trim_end_matches(":latest") == image)
    }

    /// Builds the stack's images in the order of the stack file, and uploads them to the cluster if all
    /// builds succeed. Returns the uploaded images.
    ///
    /// An image that the cluster already has is not uploaded again, unless `is_signed` is set: a digest that
    /// will be signed must come from the builder, not from a manager.
    pub(super) async fn build_images(
        &self,
        frontend: &mut dyn Frontend,
        connection: &mut ApiConnection,
        is_signed: bool,
    ) -> Result<Vec<(String, StagedImage)>, ClientError> {
        let builds = self.builds();
        if builds.is_empty() {
            return Ok(Vec::new());
        }
        let builder = ImageBuilder::find().await.ok_or_else(|| {
            let reason =
                "the stack has images to build, but neither 'docker version' nor 'buildah version' succeeds";
            let help =
                "start Docker or install Buildah; or load the images yourself, and deploy with --no-build";
            ClientError::new(Code::BuildFailed, &self.file, reason, help)
        })?;
        let mut ids = BTreeMap::new();
        for (name, build) in builds {
            frontend.info(&format!("building image {name} with {}", builder.binary()));
            ids.insert(name, self.build_image(frontend, builder, name, build).await?);
        }
        let mut staged = Vec::new();
        for (name, id) in ids {
            // An image's id is the digest of its configuration, which covers the layers.
            let stored: Result<Image, ClientError> = image::find(connection, &self.name, name).await;
            if !is_signed && stored.is_ok_and(|image| text::hex(&image.config_digest) == id) {
                frontend.info(&format!("image {name} is unchanged"));
                continue;
            }
            let directory = temporary_directory()?;
            let archive = directory.path().join("image.tar");
            run(builder.save_command(&id, &archive), name, frontend).await?;
            let (id, digest) =
                image::load_as(frontend, connection, &archive, self.staged_image(name)).await?;
            let local_digest = Some(digest);
            staged.push((name.to_owned(), StagedImage { id, local_digest }));
        }
        Ok(staged)
    }

    /// Builds an image, and returns its id in hexadecimal.
    async fn build_image(
        &self,
        frontend: &dyn Frontend,
        builder: ImageBuilder,
        name: &str,
        build: &BuildDefinition,
    ) -> Result<String, ClientError> {
        let directory = temporary_directory()?;
        let write = |file_name: &str, content: &[u8]| {
            let path = directory.path().join(file_name);
            let written = std::fs::write(&path, content);
            written.or_error(Code::Unwritable, path.display(), TEMPORARY_FILE_HINT)?;
            Ok::<_, ClientError>(path)
        };
        let mut build = build.clone();
        if let Some(text) = &build.dockerfile_inline {
            build.dockerfile = Some(write("Dockerfile", text.as_bytes())?);
        }
        for (number, secret) in build.secrets.iter().enumerate() {
            let value = self.values.build_secrets.get(&secret.source);
            // The secret's own path could contain a comma, which would start another field of the option.
            let path = write(
                &format!("secret-{number}"),
                value.map_or(&[][..], |value| value.as_slice()),
            )?;
            build
                .options
                .push(format!("--secret=id={},src={}", secret.id, path.display()));
        }
        let id_file = directory.path().join("id");
        run(builder.build_command(name, &build, &id_file), name, frontend).await?;
        let help = "check that the builder stores its images locally";
        let id = std::fs::read_to_string(&id_file).or_error(
            Code::BuildFailed,
            format!("id of image {name}"),
            help,
        )?;
        Ok(id.trim().trim_start_matches("sha256:").to_owned())
    }
}

/// Creates a directory that only this user can read, and that is removed when it is dropped.
fn temporary_directory() -> Result<tempfile::TempDir, ClientError> {
    use std::os::unix::fs::PermissionsExt as _;
    let private = std::fs::Permissions::from_mode(0o700);
    let created = tempfile::Builder::new().permissions(private).tempdir();
    created.or_error(Code::Unwritable, "temporary directory", TEMPORARY_FILE_HINT)
}

/// Runs a builder's command for the image `name`, and fails unless it succeeds.
async fn run(mut command: Command, name: &str, frontend: &dyn Frontend) -> Result<(), ClientError> {
    command
        .stdout(frontend.builder_output())
        .stderr(frontend.builder_output());
    let binary = command.as_std().get_program().to_string_lossy().into_owned();
    let reason = match command.status().await {
        Ok(status) if status.success() => return Ok(()),
        Ok(status) => format!("{binary} failed ({status})"),
        Err(error) => format!("cannot run {binary}: {error}"),
    };
    let help = "see the builder's output above; nothing was changed";
    Err(ClientError::new(
        Code::BuildFailed,
        format!("image {name}"),
        reason,
        help,
    ))
}

#[cfg(test)]
mod tests {
    use bulkhead_compose::LoadOptions;

    use super::*;

    #[test]
    fn build_arguments_that_start_with_a_dash_are_not_parsed_as_builder_options() {
        let text = r#"
services:
  web:
    image: "dir:x"
    build:
      context: --privileged
      dockerfile: "-"
      tags: ["oci:1/x"]
      target: "a --network=host"
      args: ["--push=$(id)"]
"#;
        let directory = tempfile::tempdir().expect("a directory");
        let context = directory.path().join("--privileged");
        std::fs::create_dir(&context).expect("the directory is writable");
        std::fs::write(directory.path().join("compose.yaml"), text).expect("the directory is writable");
        let stack = LoadedStack::read(&LoadOptions {
            working_directory: directory.path().to_owned(),
            ..LoadOptions::default()
        });
        let [(name, build)] = stack.builds()[..] else {
            panic!("one image is built: {:?}", stack.application.errors)
        };
        let command = ImageBuilder::Buildah.build_command(name, build, Path::new("/id"));
        let context = context.to_str().expect("the path is UTF-8");
        let expected = [
            "build",
            "--iidfile=/id",
            "--layers",
            "--format=docker",
            "--tag=localhost/dir:x",
            "--tag=localhost/oci-1/x",
            &format!("--file={context}/-"),
            "--build-arg=--push=$(id)",
            "--target=a --network=host",
            "--",
            context,
        ];
        assert_eq!(command.as_std().get_args().collect::<Vec<_>>(), expected);
    }
}
