//! A local three-member etcd cluster, and a client for the two RPCs that the benchmark uses.
//!
//! Peer and client traffic is plaintext, which is etcd's default. The messages are the needed subset of
//! etcd's `rpc.proto`.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, bail};
use http::uri::PathAndQuery;
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Status};
use tonic_prost::ProstCodec;

use crate::load::RequestSender;
use bulkhead_harness::client::{new_id, poll_until};

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct PutRequest {
    #[prost(bytes = "vec", tag = "1")]
    key: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    value: Vec<u8>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct PutResponse {
    #[prost(message, optional, tag = "1")]
    header: Option<EtcdResponseHeader>,
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
struct EtcdResponseHeader {
    #[prost(uint64, tag = "2")]
    member: u64,
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
struct StatusRequest {}

#[derive(Clone, PartialEq, prost::Message)]
struct StatusResponse {
    #[prost(message, optional, tag = "1")]
    header: Option<EtcdResponseHeader>,
    #[prost(string, tag = "2")]
    version: String,
    #[prost(uint64, tag = "4")]
    leader: u64,
}

/// A connection to one etcd member.
#[derive(Debug, Clone)]
pub(crate) struct EtcdClient {
    channel: Channel,
    value: Vec<u8>,
}

impl EtcdClient {
    fn new(address: &str, value: Vec<u8>) -> anyhow::Result<Self> {
        let endpoint = Endpoint::from_shared(format!("http://{address}"))?.tcp_nodelay(true);
        Ok(Self {
            channel: endpoint.connect_lazy(),
            value,
        })
    }

    async fn call<Q, A>(&self, path: &'static str, request: Q) -> Result<A, Status>
    where
        Q: prost::Message + 'static,
        A: prost::Message + Default + 'static,
    {
        let mut grpc = tonic::client::Grpc::new(self.channel.clone());
        grpc.ready()
            .await
            .map_err(|error| Status::unavailable(error.to_string()))?;
        let codec: ProstCodec<Q, A> = ProstCodec::default();
        let path = PathAndQuery::from_static(path);
        Ok(grpc.unary(Request::new(request), path, codec).await?.into_inner())
    }

    async fn status(&self) -> Result<StatusResponse, Status> {
        self.call("/etcdserverpb.Maintenance/Status", StatusRequest {})
            .await
    }
}

impl RequestSender for EtcdClient {
    type Request = PutRequest;

    /// Returns an etcd put request that stores the benchmark's value under a new key.
    fn next(&self) -> anyhow::Result<PutRequest> {
        Ok(PutRequest {
            key: new_id()?,
            value: self.value.clone(),
        })
    }

    async fn send(&mut self, put: PutRequest) -> Result<(), Status> {
        let _done: PutResponse = self.call("/etcdserverpb.KV/Put", put).await?;
        Ok(())
    }
}

/// A three-member etcd cluster. Dropping it stops the members and removes their data.
#[derive(Debug)]
pub(crate) struct EtcdCluster {
    members: Vec<Child>,
    addresses: Vec<String>,
    pub(crate) version: String,
    _directory: tempfile::TempDir,
}

/// Returns the path of the etcd binary: `named`, or else the first match in `PATH`.
pub(crate) fn find(named: Option<&Path>) -> anyhow::Result<PathBuf> {
    let found = match named {
        Some(path) => path.is_file().then(|| path.to_owned()),
        None => {
            #[expect(
                clippy::disallowed_methods,
                reason = "PATH is the standard way to locate a binary"
            )]
            let path = std::env::var("PATH").unwrap_or_default();
            std::env::split_paths(&path)
                .map(|directory| directory.join("etcd"))
                .find(|binary| binary.is_file())
        }
    };
    found.context("etcd is not installed; install it with `apt-get install etcd-server`")
}

impl EtcdCluster {
    /// Starts a three-member etcd cluster on the first three addresses of `subnet`. The members store their
    /// data in `parent_dir`.
    pub(crate) async fn start(binary: &Path, parent_dir: &Path, subnet: &str) -> anyhow::Result<Self> {
        let directory = tempfile::Builder::new()
            .prefix("bulkhead-bench-etcd.")
            .tempdir_in(parent_dir)?;
        let names: Vec<(String, String)> = (1..=3)
            .map(|number| (format!("e{number}"), format!("{subnet}.{number}")))
            .collect();
        let all: Vec<String> = names
            .iter()
            .map(|(name, ip)| format!("{name}=http://{ip}:2380"))
            .collect();
        let mut etcd = Self {
            members: Vec::new(),
            addresses: names.iter().map(|(_, ip)| format!("{ip}:2379")).collect(),
            version: String::new(),
            _directory: directory,
        };
        for (name, ip) in &names {
            let directory = etcd._directory.path();
            let log = fs::File::create(directory.join(format!("{name}.log")))?;
            let member = Command::new(binary)
                .args(["--name", name, "--data-dir"])
                .arg(directory.join(name))
                .args(["--listen-client-urls", &format!("http://{ip}:2379")])
                .args(["--advertise-client-urls", &format!("http://{ip}:2379")])
                .args(["--listen-peer-urls", &format!("http://{ip}:2380")])
                .args(["--initial-advertise-peer-urls", &format!("http://{ip}:2380")])
                .args(["--initial-cluster", &all.join(",")])
                .args(["--initial-cluster-state", "new", "--log-level", "error"])
                // Raise the default quota, so that it does not limit the benchmark's writes.
                .args(["--quota-backend-bytes", "8589934592"])
                .env(
                    "ETCD_UNSUPPORTED_ARCH",
                    std::env::consts::ARCH.replace("aarch64", "arm64"),
                )
                .stdin(Stdio::null())
                .stdout(log.try_clone()?)
                .stderr(log)
                .spawn()
                .with_context(|| format!("could not start {}", binary.display()))?;
            etcd.members.push(member);
        }
        let mut probe = EtcdClient::new(&etcd.addresses[0], b"x".to_vec())?;
        poll_until(
            "etcd accepts a write",
            Duration::from_secs(30),
            async || match probe.next() {
                Ok(put) => probe.send(put).await.is_ok(),
                Err(_) => false,
            },
        )
        .await?;
        etcd.version = probe.status().await?.version;
        Ok(etcd)
    }

    /// Opens `count` connections to the leader.
    pub(crate) async fn connect_to_leader(
        &self,
        count: usize,
        value: &[u8],
    ) -> anyhow::Result<Vec<EtcdClient>> {
        for address in &self.addresses {
            let client = EtcdClient::new(address, Vec::new())?;
            let status = client.status().await?;
            if status.header.is_some_and(|header| header.member == status.leader) {
                let mut clients = Vec::with_capacity(count);
                for _ in 0..count {
                    let client = EtcdClient::new(address, value.to_vec())?;
                    client.status().await?;
                    clients.push(client);
                }
                return Ok(clients);
            }
        }
        bail!("etcd has no leader")
    }

    pub(crate) fn pids(&self) -> Vec<u32> {
        self.members.iter().map(Child::id).collect()
    }
}

impl Drop for EtcdCluster {
    fn drop(&mut self) {
        for member in &mut self.members {
            // The member may have exited already.
            let _ = member.kill();
            let _ = member.wait();
        }
    }
}
