//! A local three-member etcd cluster, and a client for the two RPCs that the benchmark uses.
//!
//! The messages are the needed subset of etcd's `rpc.proto`.

mod tls;

use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail};
use http::uri::PathAndQuery;
use rustls::ClientConfig;
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Status};
use tonic_prost::ProstCodec;

use crate::load::RequestSender;
use bulkhead_harness::client::{new_id, poll_until};

const CLIENT_PORT: u16 = 2379;
const PEER_PORT: u16 = 2380;

/// The protection of an etcd cluster's client and peer connections.
#[derive(Debug, Clone, Copy)]
pub(crate) enum EtcdSecurity {
    /// No TLS, which is etcd's default.
    Plaintext,
    MutualTls,
}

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
    addresses: Vec<SocketAddr>,
    /// The clients' TLS configuration, if the cluster uses TLS.
    tls: Option<Arc<ClientConfig>>,
    pub(crate) version: String,
    directory: tempfile::TempDir,
}

impl EtcdCluster {
    /// Starts a three-member etcd cluster on the first three addresses of `subnet`. The members store their
    /// data in `parent_dir`.
    pub(crate) async fn start(
        binary: &Path,
        parent_dir: &Path,
        subnet: &str,
        security: EtcdSecurity,
    ) -> anyhow::Result<Self> {
        let directory = tempfile::Builder::new()
            .prefix("bulkhead-bench-etcd.")
            .tempdir_in(parent_dir)?;
        let addresses = (1..=3).map(|host| format!("{subnet}.{host}:{CLIENT_PORT}").parse());
        let addresses: Vec<SocketAddr> = addresses.collect::<Result<_, _>>()?;
        let tls = match security {
            EtcdSecurity::Plaintext => None,
            EtcdSecurity::MutualTls => Some(Arc::new(tls::write_certificates(directory.path(), &addresses)?)),
        };
        let mut etcd = Self {
            members: Vec::new(),
            addresses,
            tls,
            version: String::new(),
            directory,
        };
        for address in &etcd.addresses {
            let member = etcd.spawn_member(binary, *address);
            let member = member.with_context(|| format!("could not start {}", binary.display()))?;
            etcd.members.push(member);
        }
        let mut probe = etcd.client(etcd.addresses[0], b"x")?;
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

    /// Starts the member that serves clients at `address`. The member is named after its IP address.
    fn spawn_member(&self, binary: &Path, address: SocketAddr) -> std::io::Result<Child> {
        let (scheme, tls_flags) = match self.tls {
            Some(_) => ("https", &tls::MEMBER_FLAGS[..]),
            None => ("http", &[][..]),
        };
        let peer_url = |member: &SocketAddr| format!("{scheme}://{}:{PEER_PORT}", member.ip());
        let members = self.addresses.iter();
        let members: Vec<String> = members
            .map(|member| format!("{}={}", member.ip(), peer_url(member)))
            .collect();
        let (name, client_url) = (address.ip().to_string(), format!("{scheme}://{address}"));
        let log = fs::File::create(self.directory.path().join(format!("{name}.log")))?;
        Command::new(binary)
            .current_dir(&self.directory)
            .args(["--name", &name, "--data-dir", &name])
            .args(["--listen-client-urls", &client_url])
            .args(["--advertise-client-urls", &client_url])
            .args(["--listen-peer-urls", &peer_url(&address)])
            .args(["--initial-advertise-peer-urls", &peer_url(&address)])
            .args(["--initial-cluster", &members.join(",")])
            .args(["--initial-cluster-state", "new", "--log-level", "error"])
            // Raise the default quota, so that it does not limit the benchmark's writes.
            .args(["--quota-backend-bytes", "8589934592"])
            .args(tls_flags)
            .env(
                "ETCD_UNSUPPORTED_ARCH",
                std::env::consts::ARCH.replace("aarch64", "arm64"),
            )
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .spawn()
    }

    /// Returns a client that writes `value` through the member at `address`.
    fn client(&self, address: SocketAddr, value: &[u8]) -> anyhow::Result<EtcdClient> {
        let endpoint = Endpoint::from_shared(format!("http://{address}"))?.tcp_nodelay(true);
        let channel = match &self.tls {
            Some(config) => tls::connect(&endpoint, address, config.clone()),
            None => endpoint.connect_lazy(),
        };
        let value = value.to_vec();
        Ok(EtcdClient { channel, value })
    }

    /// Opens `count` connections to the leader.
    pub(crate) async fn connect_to_leader(
        &self,
        count: usize,
        value: &[u8],
    ) -> anyhow::Result<Vec<EtcdClient>> {
        for &address in &self.addresses {
            let status = self.client(address, value)?.status().await?;
            if status.header.is_some_and(|header| header.member == status.leader) {
                let mut clients = Vec::with_capacity(count);
                for _ in 0..count {
                    let client = self.client(address, value)?;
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
