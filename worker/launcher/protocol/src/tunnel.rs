//! The messages between the launcher and the replication tunnel, and the loopback addresses between the tunnel and DRBD.
//!
//! The launcher sends the complete [`TunnelConfig`] whenever it changes. The tunnel responds with its [`TunnelStatus`],
//! and sends that again whenever it changes.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};

/// The flag with which `bulkhead-proxy` runs as the tunnel.
pub const TUNNEL_FLAG: &str = "--replication-tunnel";
/// Maximum number of routes of one tunnel.
pub const MAX_ROUTES: usize = crate::replica::MAX_REPLICAS as usize;
/// The first two bytes of the loopback addresses. The other two are the minor number of the DRBD device.
pub const LOOPBACK_PREFIX: [u8; 2] = [127, 147];
/// The loopback port of DRBD. It is privileged, unassigned, and below the ports that NFS clients bind.
pub const DRBD_PORT: u16 = 290;
const TUNNEL_PORT: u16 = 291;

/// Returns the address on which DRBD listens for the device `minor`, which must be below 65,536.
pub fn drbd_address(minor: u32) -> SocketAddrV4 {
    let ([first, second], [_, _, high, low]) = (LOOPBACK_PREFIX, minor.to_be_bytes());
    SocketAddrV4::new(Ipv4Addr::new(first, second, high, low), DRBD_PORT)
}

/// Returns the address that DRBD takes for its peer. Only a tunnel that dials listens there.
pub fn tunnel_address(minor: u32) -> SocketAddrV4 {
    SocketAddrV4::new(*drbd_address(minor).ip(), TUNNEL_PORT)
}

/// The permission to carry one session of one volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TunnelRoute {
    /// The minor number of the local DRBD device.
    pub minor: u32,
    /// The session's id, which is the same on both nodes and unique among all volumes.
    pub session: String,
    /// The [`TunnelStatus::key_digest`] of the other node.
    pub peer_key: [u8; 32],
    pub side: TunnelSide,
    /// Whether the side that dials may carry another connection after one has ended. A change closes no connection.
    pub may_reconnect: bool,
}

/// The part of a node in opening a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum TunnelSide {
    /// The primary connects to this address of the secondary.
    Dial(SocketAddr),
    /// The secondary listens on this local address. `::` is every IPv4 and IPv6 address.
    Listen(SocketAddr),
}

/// The tunnel's private Ed25519 key. It lasts until the host reboots.
#[derive(Clone, Serialize, Deserialize)]
pub struct TunnelKey(pub [u8; 32]);

impl fmt::Debug for TunnelKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("TunnelKey(redacted)")
    }
}

/// Everything that the tunnel may do. The tunnel keeps the descriptors of this message open until it exits.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct TunnelConfig {
    pub key: TunnelKey,
    /// At most [`MAX_ROUTES`] routes. The connections of all other sessions are closed.
    pub routes: Vec<TunnelRoute>,
}

/// The state of the tunnel.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TunnelStatus {
    /// The SHA-256 digest of the tunnel's public key, as a DER `SubjectPublicKeyInfo`.
    pub key_digest: [u8; 32],
    /// The state of each route, by its session.
    pub sessions: BTreeMap<String, SessionStatus>,
}

/// The state of one route.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionStatus {
    /// Whether a connection that this process dialed has carried DRBD's traffic, and has ended.
    pub has_ended: bool,
    /// The reason why the last attempt to listen or to connect failed.
    pub error: Option<String>,
}
