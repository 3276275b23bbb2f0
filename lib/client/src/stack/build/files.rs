//! Collects the files of a build, so that the builder gets only local paths that have been checked.
//!
//! A builder never receives a URL as a context, because builders follow `..` and symbolic links out of what they download.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};

use bulkhead_compose::{BuildContext, BuildDefinition, LocalFileAccess, LocalFileError};
use tempfile::TempDir;
use zeroize::Zeroizing;

use super::{TEMPORARY_FILE_HINT, git, option, temporary_directory};
use crate::Frontend;
use crate::error::{ClientError, Code, ResultExt as _};
use crate::input::parent_directory;

/// The files in a context that exclude other files. Appended to a Dockerfile's name, they apply to that Dockerfile.
const IGNORE_FILES: [&str; 2] = [".dockerignore", ".containerignore"];
/// Maximum size of an ignore file, and of the file with the image's id.
const MAX_FILE_BYTES: usize = 1 << 20;
/// The file to which the builder writes the image's id.
const ID_FILE: &str = "id";
/// The copy of the Dockerfile. It is alone in its directory, all of which Docker offers to a frontend that the Dockerfile
/// chooses. Its name is fixed, because Buildah runs a file whose name ends with `.in` through the C preprocessor.
const DOCKERFILE: &str = "dockerfile/Dockerfile";

/// The files of one build. Dropping it removes the temporary ones.
#[derive(Debug)]
pub(super) struct BuildFiles {
    directory: TempDir,
    /// The resolved directories of the contexts, starting with the main one.
    contexts: Vec<PathBuf>,
    /// The resolved paths of the contexts' ignore files, which may be links to other files of the stack.
    ignore_files: Vec<PathBuf>,
    /// The builder's options that name the files.
    options: Vec<OsString>,
}

impl BuildFiles {
    /// Clones the remote contexts, and copies the Dockerfile and the secrets. Checks the local paths again, because an
    /// earlier build may have changed them.
    pub(super) async fn collect(
        build: &BuildDefinition,
        stack_access: &LocalFileAccess,
        secrets: &BTreeMap<String, Zeroizing<Vec<u8>>>,
        frontend: &dyn Frontend,
    ) -> Result<Self, ClientError> {
        let directory = temporary_directory()?;
        let mut files = Self {
            options: vec![option("--iidfile=", directory.path().join(ID_FILE))],
            contexts: Vec::new(),
            ignore_files: Vec::new(),
            directory,
        };
        let (context, access) = files.add_context(&build.context, stack_access, frontend).await?;
        files.add_dockerfile(build, &context, &access)?;
        for (name, context) in &build.additional_contexts {
            let (path, _) = files.add_context(context, stack_access, frontend).await?;
            files
                .options
                .push(option(&format!("--build-context={name}="), path));
        }
        for (number, secret) in build.secrets.iter().enumerate() {
            let value = secrets
                .get(&secret.source)
                .map_or(&[][..], |value| value.as_slice());
            // The secret's own path could contain a comma, which would start another field of the option.
            let path = files.write(&format!("secret-{number}"), value)?;
            files
                .options
                .push(option(&format!("--secret=id={},src=", secret.id), path));
        }
        Ok(files)
    }

    /// Returns the private directory with the temporary files.
    pub(super) fn directory(&self) -> &Path {
        self.directory.path()
    }

    /// Returns the directories of the contexts.
    pub(super) fn contexts(&self) -> &[PathBuf] {
        &self.contexts
    }

    /// Returns the other paths that the builder reads, starting with the main context.
    pub(super) fn inputs(&self) -> Vec<PathBuf> {
        self.contexts.iter().chain(&self.ignore_files).cloned().collect()
    }

    /// Returns the last arguments of the builder: the options that name files, and the main context.
    pub(super) fn arguments(&self) -> Vec<OsString> {
        let mut arguments = self.options.clone();
        arguments.push("--".into());
        arguments.extend(self.contexts.first().cloned().map(PathBuf::into_os_string));
        arguments
    }

    /// Returns the id of the image that the builder has built, in hexadecimal.
    pub(super) fn image_id(&self) -> Result<String, LocalFileError> {
        let access = LocalFileAccess::confined_to(self.directory());
        let content = access.read(&self.directory().join(ID_FILE), MAX_FILE_BYTES)?;
        let id = String::from_utf8_lossy(&content);
        Ok(id.trim().trim_start_matches("sha256:").to_owned())
    }

    /// Adds a context, and returns its directory and the rules for reading from it.
    async fn add_context(
        &mut self,
        context: &BuildContext,
        stack_access: &LocalFileAccess,
        frontend: &dyn Frontend,
    ) -> Result<(PathBuf, LocalFileAccess), ClientError> {
        let (path, access) = match &context.repository {
            None => (context.directory.clone(), stack_access.clone()),
            Some(repository) => {
                let clone = self.directory().join(format!("context-{}", self.contexts.len()));
                let cloned = Box::pin(git::clone(repository, &clone, frontend)).await;
                let help = "name a Git repository that needs none of your credentials; or download the context \
                    yourself, and use its directory";
                cloned.or_error(Code::BuildFailed, "build context", help)?;
                (
                    clone.join(&context.directory),
                    LocalFileAccess::confined_to(&clone),
                )
            }
        };
        let directory = access.resolve_for_builder(&path);
        let directory = directory.map_err(|error| file_error(&path, &error))?;
        // The builder reads these files itself, and follows symbolic links.
        for name in IGNORE_FILES {
            let file = directory.join(name);
            if read_ignore_file(&access, &file)?.is_some() {
                self.ignore_files.extend(file.canonicalize().ok());
            }
        }
        self.contexts.push(directory.clone());
        Ok((directory, access))
    }

    fn add_dockerfile(
        &mut self,
        build: &BuildDefinition,
        context: &Path,
        access: &LocalFileAccess,
    ) -> Result<(), ClientError> {
        let content = match &build.dockerfile_inline {
            Some(text) => text.clone().into_bytes(),
            None => {
                let path = context.join(build.dockerfile.as_deref().unwrap_or(Path::new("Dockerfile")));
                for suffix in IGNORE_FILES {
                    if let Some(patterns) =
                        read_ignore_file(access, &path.with_added_extension(&suffix[1..]))?
                    {
                        self.write(&format!("{DOCKERFILE}{suffix}"), &patterns)?;
                    }
                }
                let content = access.read_definition(&path);
                content.map_err(|error| file_error(&path, &error))?
            }
        };
        let copy = self.write(DOCKERFILE, &content)?;
        self.options.push(option("--file=", copy));
        Ok(())
    }

    /// Creates a temporary file, and returns its path.
    fn write(&self, name: &str, content: &[u8]) -> Result<PathBuf, ClientError> {
        let path = self.directory().join(name);
        let write = || -> io::Result<()> {
            std::fs::create_dir_all(parent_directory(&path))?;
            std::fs::write(&path, content)
        };
        write().or_error(Code::Unwritable, path.display(), TEMPORARY_FILE_HINT)?;
        Ok(path)
    }
}

/// Reads an ignore file, if it exists.
fn read_ignore_file(access: &LocalFileAccess, path: &Path) -> Result<Option<Vec<u8>>, ClientError> {
    if path.symlink_metadata().is_err() {
        return Ok(None);
    }
    let content = access.read(path, MAX_FILE_BYTES);
    content.map(Some).map_err(|error| file_error(path, &error))
}

fn file_error(path: &Path, error: &LocalFileError) -> ClientError {
    let code = if error.is_denial() {
        Code::Denied
    } else {
        Code::BuildFailed
    };
    // The loader has checked the paths that the stack file names, and `--allow-path` does not apply to a clone.
    let help = match error {
        LocalFileError::Outside(_) => "replace the symbolic link that leads there with a copy",
        other => other.hint(),
    };
    ClientError::new(code, path.display().to_string(), error.to_string(), help)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use super::*;
    use crate::Unattended;

    /// Collects a build from `stack/app`, whose file `link` has become a link to the same file in `private`.
    async fn collect(link: Option<&str>) -> Result<BuildFiles, ClientError> {
        let root = tempfile::tempdir().expect("a directory");
        let (stack, private) = (root.path().join("stack"), root.path().join("private"));
        for directory in [&stack, &private] {
            fs::create_dir_all(directory.join("app")).expect("create the context");
            fs::create_dir(directory.join("lib")).expect("create the context");
            for name in [
                "app/Dockerfile.in",
                "app/Dockerfile.in.dockerignore",
                "app/.containerignore",
            ] {
                fs::write(directory.join(name), name).expect("the file is writable");
            }
        }
        if let Some(name) = link {
            fs::rename(stack.join(name), stack.join("replaced")).expect("move the file");
            symlink(private.join(name), stack.join(name)).expect("create the link");
        }
        let local = |name: &str| BuildContext {
            repository: None,
            directory: stack.join(name),
        };
        let mut build = BuildDefinition::default();
        (build.context, build.dockerfile) = (local("app"), Some("Dockerfile.in".into()));
        build.additional_contexts.insert("lib".to_owned(), local("lib"));
        let (access, secrets) = (LocalFileAccess::confined_to(&stack), BTreeMap::new());
        BuildFiles::collect(&build, &access, &secrets, &Unattended).await
    }

    #[tokio::test]
    async fn builder_gets_a_copy_of_the_dockerfile_under_a_name_that_is_not_preprocessed() {
        let files = collect(None).await.expect("the files are in the stack");
        let copy = files.directory().join("dockerfile/Dockerfile");
        assert!(files.arguments().contains(&option("--file=", &copy)));
        let inputs = files.inputs();
        assert!(
            inputs
                .iter()
                .any(|path| path.ends_with("stack/app/.containerignore"))
        );
        let read = |path: PathBuf| fs::read_to_string(path).expect("the file was copied");
        assert_eq!(
            read(copy.with_extension("dockerignore")),
            "app/Dockerfile.in.dockerignore"
        );
        assert_eq!(read(copy), "app/Dockerfile.in");
    }

    #[tokio::test]
    async fn context_dockerfile_or_ignore_file_that_links_out_of_its_directory_is_denied() {
        for link in [
            "app",
            "lib",
            "app/Dockerfile.in",
            "app/Dockerfile.in.dockerignore",
            "app/.containerignore",
        ] {
            let error = collect(Some(link)).await.expect_err(link);
            assert_eq!(error.code(), Code::Denied, "{link}");
        }
    }
}
