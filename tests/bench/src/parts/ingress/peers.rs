//! Caddy, Traefik and HAProxy as reverse proxies for one site.
//!
//! Each matches the host name, sets the forwarding headers, and keeps more idle connections to the backend than the load
//! needs. None writes an access log, collects metrics or contacts another host.

use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::process::Stdio;

use anyhow::Context as _;
use bulkhead_proto::ingress::HTTPS_PORT;
use tokio::process::{Child, Command};

use super::HOST;
use crate::parts::BenchmarkRun;
use crate::peer::Peer;
use crate::traffic::{Endpoint, TcpServer, WEB_PORT, start_web_server};

const IDLE_CONNECTIONS: usize = 256;
/// With its default of 100, Go would collect the garbage of these small heaps four times as often.
const GO_GC_PERCENT: &str = "400";

/// The installed peers and their backend. Dropping it stops them and removes their files.
#[derive(Debug)]
pub(super) struct PeerProxies {
    processes: Vec<(Peer, SocketAddr, Child)>,
    _backend: TcpServer,
    _directory: tempfile::TempDir,
}

impl PeerProxies {
    /// Starts the peers on addresses of the run's subnet that no node has. They may not be listening yet.
    pub(super) fn start(bench: &BenchmarkRun) -> anyhow::Result<Self> {
        let directory = tempfile::Builder::new()
            .prefix("bulkhead-bench-ingress.")
            .tempdir_in(bench.directory())?;
        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        let certificate = rcgen::CertificateParams::new([HOST.to_owned()])?.self_signed(&key)?;
        fs::write(
            directory.path().join("site.pem"),
            certificate.pem() + &key.serialize_pem(),
        )?;
        let ip = |host: u8| format!("{}.{host}", bench.options.subnet).parse::<Ipv4Addr>();
        let backend_ip = ip(210)?;
        let backend = SocketAddr::from((backend_ip, WEB_PORT));
        let mut processes = Vec::new();
        for setup in [
            caddy(ip(211)?, backend),
            traefik(ip(212)?, backend),
            haproxy(ip(213)?, backend),
        ] {
            let Some(binary) = bench.find_peer(setup.peer) else {
                continue;
            };
            fs::write(directory.path().join(setup.file_name), setup.configuration)?;
            let process = Command::new(binary)
                .args(setup.arguments.split_whitespace())
                .arg(setup.file_name)
                .current_dir(&directory)
                .env_clear()
                .env("HOME", directory.path())
                .env("GOGC", GO_GC_PERCENT)
                .stdin(Stdio::null())
                .stdout(Stdio::null())
                .stderr(Stdio::null())
                .kill_on_drop(true)
                .spawn()
                .with_context(|| format!("could not start {}", setup.peer))?;
            processes.push((setup.peer, SocketAddr::from((setup.ip, HTTPS_PORT)), process));
        }
        Ok(Self {
            processes,
            _backend: start_web_server(&Endpoint::on_host(backend_ip)?)?,
            _directory: directory,
        })
    }

    pub(super) fn addresses(&self) -> impl Iterator<Item = (Peer, SocketAddr)> {
        self.processes.iter().map(|(peer, address, _)| (*peer, *address))
    }
}

struct PeerSetup {
    peer: Peer,
    ip: Ipv4Addr,
    /// The arguments before the name of the configuration file.
    arguments: String,
    file_name: &'static str,
    configuration: String,
}

fn caddy(ip: Ipv4Addr, backend: SocketAddr) -> PeerSetup {
    let configuration = format!(
        "{{
    admin off
    auto_https off
    servers {{
        protocols h1 h2
    }}
}}
https://{HOST} {{
    bind {ip}
    tls site.pem site.pem
    reverse_proxy {backend} {{
        transport http {{
            compression off
            keepalive_idle_conns_per_host {IDLE_CONNECTIONS}
        }}
    }}
}}
"
    );
    PeerSetup {
        peer: Peer::Caddy,
        ip,
        arguments: "run --config".to_owned(),
        file_name: "Caddyfile",
        configuration,
    }
}

fn traefik(ip: Ipv4Addr, backend: SocketAddr) -> PeerSetup {
    let arguments = format!(
        "--global.checkNewVersion=false --global.sendAnonymousUsage=false --entryPoints.https.address={ip}:{HTTPS_PORT}
        --serversTransport.maxIdleConnsPerHost={IDLE_CONNECTIONS} --providers.file.watch=false --providers.file.filename"
    );
    let configuration = format!(
        "
http:
  routers:
    site: {{rule: 'Host(`{HOST}`)', service: site, tls: {{}}}}
  services:
    site:
      loadBalancer:
        servers:
          - url: http://{backend}
tls:
  certificates:
    - {{certFile: site.pem, keyFile: site.pem}}
"
    );
    PeerSetup {
        peer: Peer::Traefik,
        ip,
        arguments,
        file_name: "routes.yml",
        configuration,
    }
}

fn haproxy(ip: Ipv4Addr, backend: SocketAddr) -> PeerSetup {
    let configuration = format!(
        "
global
    maxconn 1000
defaults
    mode http
    timeout connect 5s
    timeout client 60s
    timeout server 60s
frontend https
    bind {ip}:{HTTPS_PORT} ssl crt site.pem alpn h2,http/1.1
    http-request set-header X-Forwarded-For %[src]
    http-request set-header X-Forwarded-Host %[req.hdr(host)]
    http-request set-header X-Forwarded-Proto https
    use_backend site if {{ req.hdr(host) -i {HOST} }}
backend site
    http-reuse always
    server web {backend} pool-max-conn {IDLE_CONNECTIONS}
"
    );
    PeerSetup {
        peer: Peer::HaProxy,
        ip,
        arguments: "-db -f".to_owned(),
        file_name: "haproxy.cfg",
        configuration,
    }
}
