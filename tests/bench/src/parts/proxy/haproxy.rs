//! HAProxy processes that do the work of the nodes' proxies.
//!
//! Two processes forward TCP over TLS 1.3, and each verifies the other's certificate. They resume TLS sessions,
//! which is HAProxy's default. A third process forwards to a web server, in TCP mode and in HTTP mode with an ACL.

use std::fs;
use std::net::Ipv4Addr;
use std::path::Path;
use std::process::Stdio;

use anyhow::Context as _;
use tokio::process::{Child, Command};

use super::{ALLOWED_PATHS, ProxyRoutes};
use crate::traffic::{
    ECHO_PORT, Endpoint, IPERF_PORT, NetworkPath, TcpServer, WEB_PORT, start_echo_server, start_web_server,
};

const PLAIN_PORT: u16 = 8081;
const POLICY_PORT: u16 = 8082;
/// The settings of all processes. HAProxy starts one thread per CPU, whereas Bulkhead's proxy always has two.
const COMMON_SETTINGS: &str = "
defaults
    mode tcp
    timeout connect 5s
    timeout client 60s
    timeout server 60s
global
    maxconn 1000
";
/// The settings of the two processes that use TLS. The cipher is that of Bulkhead's tunnels, and the larger buffer
/// raises the throughput.
const TLS_SETTINGS: &str = "
    tune.bufsize 262144
    ssl-default-bind-ciphersuites TLS_AES_256_GCM_SHA384
    ssl-default-server-ciphersuites TLS_AES_256_GCM_SHA384
    ssl-default-bind-options ssl-min-ver TLSv1.3
    ssl-default-server-options ssl-min-ver TLSv1.3
";

/// The HAProxy processes and the servers behind them. Dropping it stops them and removes their files.
#[derive(Debug)]
pub(super) struct HaProxyProcesses {
    _processes: Vec<Child>,
    _servers: [TcpServer; 2],
    _directory: tempfile::TempDir,
}

/// Starts the processes on addresses of `subnet` that no node has. They may not be listening yet.
pub(super) fn start(
    binary: &Path,
    parent_dir: &Path,
    subnet: &str,
) -> anyhow::Result<(ProxyRoutes, HaProxyProcesses)> {
    let directory = tempfile::Builder::new()
        .prefix("bulkhead-bench-haproxy.")
        .tempdir_in(parent_dir)?;
    write_certificates(directory.path())?;
    let address = |host: u8| format!("{subnet}.{host}").parse::<Ipv4Addr>();
    let (entry, exit, server) = (address(201)?, address(202)?, address(203)?);
    let mut processes = Vec::new();
    for (name, settings) in configurations(entry, exit, server) {
        fs::write(
            directory.path().join(name),
            format!("{COMMON_SETTINGS}{settings}"),
        )?;
        let mut command = Command::new(binary);
        command.args(["-db", "-f", name]).current_dir(&directory);
        let process = command
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .kill_on_drop(true)
            .spawn();
        processes.push(process.context("could not start HAProxy")?);
    }
    let routes = ProxyRoutes {
        between_nodes: NetworkPath {
            client: Endpoint::on_host(entry)?,
            server: Endpoint::on_host(server)?,
        },
        plain_port: (entry, PLAIN_PORT).into(),
        policy_port: (entry, POLICY_PORT).into(),
    };
    let server = &routes.between_nodes.server;
    let haproxy = HaProxyProcesses {
        _processes: processes,
        _servers: [start_echo_server(server)?, start_web_server(server)?],
        _directory: directory,
    };
    Ok((routes, haproxy))
}

/// Returns the name and the contents of each process's configuration file. A `server` line without a port
/// connects to the port on which the client connected.
fn configurations(entry: Ipv4Addr, exit: Ipv4Addr, server: Ipv4Addr) -> [(&'static str, String); 3] {
    let entry_settings = format!(
        "{TLS_SETTINGS}
listen entry
    bind {entry}:{ECHO_PORT},{entry}:{IPERF_PORT}
    server exit {exit} ssl crt entry.pem ca-file ca.pem verify required verifyhost exit
"
    );
    let exit_settings = format!(
        "{TLS_SETTINGS}
listen exit
    bind {exit}:{ECHO_PORT},{exit}:{IPERF_PORT} ssl crt exit.pem ca-file ca.pem verify required
    server application {server}
"
    );
    let web_settings = format!(
        "
listen plain
    bind {entry}:{PLAIN_PORT}
    server web {server}:{WEB_PORT}
listen guarded
    mode http
    bind {entry}:{POLICY_PORT}
    http-request deny unless {{ method GET }} {{ path_reg '^{ALLOWED_PATHS}$' }}
    server web {server}:{WEB_PORT}
"
    );
    [
        ("entry.cfg", entry_settings),
        ("exit.cfg", exit_settings),
        ("web.cfg", web_settings),
    ]
}

/// Writes the certificate of a new CA, and a P-256 key with a certificate for each end of the TLS connection.
fn write_certificates(directory: &Path) -> anyhow::Result<()> {
    let new_key = || rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256);
    let parameters = |name: &str| {
        let mut parameters = rcgen::CertificateParams::new([name.to_owned()])?;
        parameters
            .distinguished_name
            .push(rcgen::DnType::CommonName, name);
        anyhow::Ok(parameters)
    };
    let mut ca = parameters("ca")?;
    ca.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    let ca = rcgen::CertifiedIssuer::self_signed(ca, new_key()?)?;
    fs::write(directory.join("ca.pem"), ca.pem())?;
    for name in ["entry", "exit"] {
        let key = new_key()?;
        let certificate = parameters(name)?.signed_by(&key, &ca)?;
        fs::write(
            directory.join(format!("{name}.pem")),
            certificate.pem() + &key.serialize_pem(),
        )?;
    }
    Ok(())
}
