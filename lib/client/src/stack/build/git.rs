//! Clones the repository of a build context. The stack file chooses the URL, and the repository chooses its submodules.

use std::ffi::OsStr;
use std::io;
use std::path::Path;

use bulkhead_compose::GitRepository;
use tokio::process::Command;

use super::{run, tool};
use crate::Frontend;

/// Writes the files of a revision and of its submodules to the new directory `directory`.
pub(super) async fn clone(
    repository: &GitRepository,
    directory: &Path,
    frontend: &dyn Frontend,
) -> io::Result<()> {
    std::fs::create_dir(directory)?;
    let steps: [&[&str]; 5] = [
        &["init", "--quiet"],
        &["remote", "add", "--", "origin", &repository.url],
        &[
            "fetch",
            "--quiet",
            "--depth=1",
            "--",
            "origin",
            &repository.reference,
        ],
        &["checkout", "--quiet", "--detach", "FETCH_HEAD"],
        &[
            "submodule",
            "--quiet",
            "update",
            "--init",
            "--recursive",
            "--depth=1",
        ],
    ];
    for arguments in steps {
        let mut command = git(directory);
        command.args(arguments);
        run(command, "git", frontend).await?;
    }
    // The metadata differs between two clones of a commit, which would defeat the builder's cache.
    std::fs::remove_dir_all(directory.join(".git"))
}

/// Returns a Git command that reads no local repository, runs no hook, and has none of the user's credentials.
fn git(directory: &Path) -> Command {
    let mut command = tool("git");
    // In a Git hook, variables such as GIT_DIR name the user's own repository.
    let is_removed = |name: &OsStr| {
        let name = name.as_encoded_bytes();
        name.starts_with(b"GIT_") && !name.starts_with(b"GIT_SSL_")
    };
    for (name, _) in std::env::vars_os().filter(|(name, _)| is_removed(name)) {
        command.env_remove(name);
    }
    command
        .envs([
            ("GIT_ALLOW_PROTOCOL", "https:http:git"),
            ("GIT_ASKPASS", ""),
            ("GIT_CONFIG_NOSYSTEM", "1"),
            ("GIT_TERMINAL_PROMPT", "0"),
            ("HOME", "/dev/null"),
            ("XDG_CONFIG_HOME", "/dev/null"),
        ])
        .args(["-c", "core.hooksPath=/dev/null"])
        .current_dir(directory);
    command
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::fd::OwnedFd;
    use std::os::unix::fs::symlink;
    use std::process::Stdio;

    use bulkhead_compose::{BuildContext, BuildDefinition, LocalFileAccess};
    use bulkhead_test_requirements::has_tool;

    use super::*;
    use crate::stack::build::files::BuildFiles;
    use crate::{ClientError, Code, Unattended};

    /// Runs a Git command that may use local repositories. The arguments are separated by spaces.
    async fn prepare(directory: &Path, line: &str) {
        let mut command = git(directory);
        command.env("GIT_ALLOW_PROTOCOL", "file");
        command.args(["-c", "user.name=a", "-c", "user.email=a@example.com"]);
        let output = command.args(line.split(' ')).output().await.expect("git runs");
        assert!(output.status.success(), "{line}: {output:?}");
    }

    /// Serves the repositories below `root` until the test ends, and returns the server's URL.
    fn serve(root: &Path) -> String {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a free port");
        let url = format!("git://{}", listener.local_addr().expect("an address"));
        let base = format!("--base-path={}", root.display());
        std::thread::spawn(move || {
            for stream in listener.incoming().map_while(Result::ok) {
                let input = OwnedFd::from(stream.try_clone().expect("a descriptor"));
                let mut daemon = std::process::Command::new("git");
                daemon.args([
                    "daemon",
                    "--inetd",
                    "--export-all",
                    "--log-destination=none",
                    &base,
                ]);
                daemon
                    .stdin(input)
                    .stdout(OwnedFd::from(stream))
                    .stderr(Stdio::null());
                daemon.status().expect("git runs");
            }
        });
        url
    }

    async fn collect(url: &str, directory: &str) -> Result<BuildFiles, ClientError> {
        let (url, reference) = (url.to_owned(), "HEAD".to_owned());
        let context = BuildContext {
            repository: Some(GitRepository { url, reference }),
            directory: directory.into(),
        };
        let mut build = BuildDefinition::default();
        build.context = context;
        let (access, secrets) = (LocalFileAccess::default(), std::collections::BTreeMap::new());
        BuildFiles::collect(&build, &access, &secrets, &Unattended).await
    }

    #[tokio::test]
    async fn git_context_cannot_reach_local_files_through_a_link_or_a_submodule() {
        if !has_tool("git") {
            return;
        }
        let root = tempfile::tempdir().expect("a directory");
        let (app, private) = (root.path().join("app"), root.path().join("private"));
        for directory in [&app.join("web"), &app.join("linked"), &private] {
            fs::create_dir_all(directory).expect("create the directory");
        }
        fs::write(app.join("web/Dockerfile"), "FROM scratch").expect("the file is writable");
        fs::write(private.join("Dockerfile"), "private").expect("the file is writable");
        symlink(&private, app.join("outside")).expect("create the link");
        symlink(private.join("Dockerfile"), app.join("linked/Dockerfile")).expect("create the link");
        for directory in [&app, &private] {
            for line in ["init", "add .", "commit -m first"] {
                prepare(directory, line).await;
            }
        }
        let url = format!("{}/app", serve(root.path()));

        let files = collect(&url, "web")
            .await
            .expect("the directory is in the repository");
        assert!(files.inputs()[0].join("Dockerfile").is_file());
        for directory in ["outside", "linked", "../.."] {
            let error = collect(&url, directory).await.expect_err(directory);
            assert_eq!(error.code(), Code::Denied, "{directory}");
        }

        prepare(
            &app,
            &format!("submodule add file://{} web/module", private.display()),
        )
        .await;
        prepare(&app, "commit -m second").await;
        let error = collect(&url, "web").await.expect_err("a local submodule");
        assert_eq!(error.code(), Code::BuildFailed);
    }
}
