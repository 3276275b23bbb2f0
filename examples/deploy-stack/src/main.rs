//! Deploys a stack with the client library, as `docs/how-to/deploy-from-a-program.md` describes.
//!
//! `bulkhead-example-deploy FILE STACK` prints the plan and the deployment to stdout, and the events to stderr, each as a
//! line of JSON.

use std::process::ExitCode;
use std::time::Duration;

use bulkhead_client::stack::{LoadOptions, LoadedStack, PlanOptions};
use bulkhead_client::{Client, ClientConfig, ClientError, Event, Exit};
use serde_json::json;

/// The time for which the services may make no progress.
const PATIENCE: Duration = Duration::from_secs(300);

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    let Ok([file, name]) = <[String; 2]>::try_from(Vec::from_iter(std::env::args().skip(1))) else {
        eprintln!("usage: bulkhead-example-deploy FILE STACK");
        return Exit::Usage.into();
    };
    match Box::pin(deploy(file, name)).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{error}");
            error.exit().into()
        }
    }
}

async fn deploy(file: String, name: String) -> Result<(), ClientError> {
    // The library never prints. It reports its progress to a frontend, which can be a closure.
    let frontend = &mut |event: Event| eprintln!("{}", json!(event));
    let config = ClientConfig::from_environment();
    let stack = LoadedStack::read(&LoadOptions {
        files: vec![file.into()],
        name: Some(name),
        ..config.load_options()
    });
    let mut client = Client::new(config, None, frontend)?;

    let plan = client.plan(stack, PlanOptions::default(), frontend).await?;
    println!("{}", json!(plan));
    let deployment = client.deploy(plan, frontend).await?;
    println!("{}", json!(deployment));
    client.wait(&deployment, Some(PATIENCE), frontend).await
}
