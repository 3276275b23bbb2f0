//! The commands with which a user of Bulkhead or of Docker Compose runs the application.

use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;
use bulkhead_harness::{TestCluster, tool};
use tokio::time::{Instant, sleep, timeout};

use super::application::Application;

/// The time allowed for a command. Release 0.1.0 needs over five minutes to change 60 replicas.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(600);
/// The pause after a deployment or a removal, so that its remaining work does not slow the next measurement.
const SETTLE_TIME: Duration = Duration::from_secs(1);

type CommandLine = Vec<String>;

/// A system that has loaded the application's image.
pub(super) struct ComposeEngine {
    file: String,
    deploy: CommandLine,
    exec: CommandLine,
    remove: CommandLine,
    /// The commands that run when this is dropped.
    cleanup: Vec<CommandLine>,
}

impl ComposeEngine {
    pub(super) async fn bulkhead(cluster: &TestCluster, archive: &Path) -> anyhow::Result<Self> {
        cluster
            .bulkhead(&["image", "load", &archive.to_string_lossy()])
            .await?;
        let (cli, project) = (cluster.cli_command()?, project_name());
        let file = archive.with_file_name("compose.yaml").display().to_string();
        let wait = format!("--wait-timeout={}s", COMMAND_TIMEOUT.as_secs());
        Ok(Self {
            deploy: line(&cli, &["stack", "deploy", &wait, "-c", &file, &project]),
            exec: line(&cli, &["exec", &format!("{project}_client"), "--"]),
            remove: line(&cli, &["stack", "rm", "--yes", &project]),
            cleanup: Vec::new(),
            file,
        })
    }

    /// Returns `None`, and prints the reason, unless `compose` is Compose v2 or newer and reaches Docker's daemon.
    pub(super) async fn docker(compose: &str, archive: &Path) -> anyhow::Result<Option<Self>> {
        let compose = Vec::from_iter(compose.split_whitespace().map(str::to_owned));
        // Compose v1 has neither this command nor `up --wait`.
        if let Err(error) = run(&compose, &["ls"]).await {
            eprintln!("bulkhead-bench: skipping Docker Compose: {error:#}");
            return Ok(None);
        }
        let (docker, project) = (["docker".to_owned()], project_name());
        run(&docker, &["load", "--input", &archive.to_string_lossy()]).await?;
        let file = archive.with_file_name("compose.yaml").display().to_string();
        let compose = line(&compose, &["--project-name", &project]);
        Ok(Some(Self {
            deploy: line(&compose, &["--file", &file, "up", "--wait"]),
            exec: line(&docker, &["exec", &format!("{project}-client-1")]),
            remove: line(&compose, &["down"]),
            cleanup: vec![line(&compose, &["down"]), line(&docker, &["rmi", &image_name()])],
            file,
        }))
    }

    /// Deploys the application, and returns the seconds that the command took.
    pub(super) async fn deploy(&self, application: Application) -> anyhow::Result<f64> {
        fs::write(&self.file, application.compose_file(&image_name()))?;
        time(&self.deploy).await
    }

    /// Removes the application, and returns the seconds that the command took.
    pub(super) async fn remove(&self) -> anyhow::Result<f64> {
        time(&self.remove).await
    }

    /// Runs a command in the client's container, and returns its output.
    pub(super) async fn exec(&self, command: &[&str]) -> anyhow::Result<String> {
        run(&self.exec, command).await
    }
}

impl Drop for ComposeEngine {
    fn drop(&mut self) {
        for command in &self.cleanup {
            if let Err(error) = tool::run(tool::command(command), "") {
                eprintln!("bulkhead-bench: {error:#}");
            }
        }
    }
}

/// Returns a name that no other project on this machine's Docker has.
fn project_name() -> String {
    format!("bench{}", std::process::id())
}

pub(super) fn image_name() -> String {
    format!("{}:1", project_name())
}

fn line(command: &[String], arguments: &[&str]) -> CommandLine {
    command
        .iter()
        .cloned()
        .chain(arguments.iter().copied().map(str::to_owned))
        .collect()
}

async fn run(command: &[String], arguments: &[&str]) -> anyhow::Result<String> {
    let output = timeout(COMMAND_TIMEOUT, Box::pin(tool::output(command, arguments))).await;
    output.with_context(|| format!("`{}` did not finish", line(command, arguments).join(" ")))?
}

async fn time(command: &[String]) -> anyhow::Result<f64> {
    let start = Instant::now();
    run(command, &[]).await?;
    let seconds = start.elapsed().as_secs_f64();
    sleep(SETTLE_TIME).await;
    Ok(seconds)
}
