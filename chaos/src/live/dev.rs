//! An existing cluster, named by a context.
//!
//! If it is the local cluster of `bulkhead dev`, its programs run on this machine and can be killed and paused. Any other cluster
//! is reached only through its API, so the only faults are rotating the root and draining workers.

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use bulkhead_lab::client::Operator;
use bulkhead_lab::{nodes, system, tool};
use bulkhead_proto::wire::{self, Role};
use serde_json::Value;

use super::cluster::{Backend, Cluster, Node};
use super::journal::Undo;
use crate::settled::is_machine;

/// What there is of its programs here.
#[derive(Debug)]
pub(super) struct Dev {
    context: String,
    /// Where the managers' control services are.
    pub(super) endpoints: Vec<String>,
    /// Of a local cluster.
    folder: Option<PathBuf>,
}

/// The cluster of the context in this folder.
pub(super) async fn at(folder: &Path, program: &Path) -> anyhow::Result<Cluster> {
    let context = folder.file_name().unwrap_or_default();
    let context = context.to_string_lossy().into_owned();
    let managers = std::fs::read_to_string(folder.join("managers"))
        .with_context(|| format!("there is no context '{context}': `bulkhead context ls` lists them"))?;
    let operator = Operator::load(&folder.join("key"))?;
    let mut answer = Err(anyhow::anyhow!("no manager of context '{context}' answers"));
    for address in managers.lines() {
        match nodes(&mut operator.control(address)?).await {
            Ok(all) => {
                answer = Ok(all);
                break;
            }
            Err(error) => answer = answer.context(format!("{address}: {}", error.message())),
        }
    }
    let mut all = answer?;
    all.retain(is_machine);
    all.sort_by_key(|node| (node.role() != Role::Manager, node.name.clone()));
    let managers = all.iter().filter(|node| node.role() == Role::Manager);
    let endpoints = managers.map(|node| node.address.clone()).collect();
    let nodes: Vec<Node> = all.iter().map(node).collect::<anyhow::Result<_>>()?;
    let words = vec![program.display().to_string(), "--context".into(), context.clone()];
    // It is local where the local cluster has the same managers at the same addresses.
    let local = tool::output(&words, &["--format", "json", "dev", "status"]).await;
    let local: Vec<Value> = serde_json::from_str(&local.unwrap_or_default()).unwrap_or_default();
    let is_local = |node: &Node| {
        let its = local.iter().find(|it| it["name"] == node.name.as_str());
        let address = its.and_then(|it| it["address"].as_str());
        address.is_some_and(|at| at.starts_with(&node.address.to_string()))
    };
    let is_local = nodes.iter().filter(|node| node.manager).all(is_local);
    let folder = std::env::var_os("BULKHEAD_DEV_DIR").unwrap_or_else(|| "/var/lib/bulkhead-dev".into());
    let folder = is_local.then(|| folder.into());
    Ok(Cluster {
        nodes,
        operator,
        words,
        probe: program.with_file_name("bulkhead-probe").display().to_string(),
        backend: Backend::Dev(Dev {
            context,
            endpoints,
            folder,
        }),
    })
}

fn node(node: &wire::Node) -> anyhow::Result<Node> {
    let manager = node.role() == Role::Manager;
    let published = node.description.as_ref().map(|it| it.publish_address.as_str());
    let host = match published.filter(|it| !manager && !it.is_empty()) {
        Some(published) => published,
        None => node.address.rsplit_once(':').map_or(&*node.address, |it| it.0),
    };
    Ok(Node {
        name: node.name.clone(),
        manager,
        address: match host.parse() {
            Ok(address) => address,
            Err(_) if manager => Ipv4Addr::UNSPECIFIED, // it is asked by its name
            Err(_) => bail!("worker {} is at {host}, which is no IPv4 address", node.name),
        },
    })
}

impl Dev {
    /// The folder of a local cluster.
    pub(super) fn folder(&self) -> anyhow::Result<&Path> {
        self.folder.as_deref().with_context(|| {
            format!(
                "the nodes of context '{}' are not on this machine: only rotate-root and drain can be done to it from here",
                self.context
            )
        })
    }

    /// What starts a node again, with the command line's program.
    pub(super) fn start(&self, program: &str, name: &str) -> anyhow::Result<Undo> {
        let folder = format!("BULKHEAD_DEV_DIR={}", self.folder()?.display());
        let words = ["env", &folder, program, "dev", "start", name];
        Ok(Undo::run(format!("the end of {name}"), &words, None))
    }

    /// The processes of a node, by its folder.
    pub(super) fn processes(&self, name: &str) -> anyhow::Result<Vec<u32>> {
        Ok(system::trees(system::naming(&self.folder()?.join(name))))
    }
}
