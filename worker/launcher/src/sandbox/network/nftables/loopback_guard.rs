//! The nftables rules that keep local users away from the loopback addresses of DRBD and the replication tunnel.
//!
//! DRBD uses only the host's network namespace, and accepts any client. The table is owned by a socket that the launcher and
//! the tunnel share, so no other program can remove it. When both have exited, the module `routing_guard` still protects DRBD.

use super::{
    Expressions, IPPROTO_TCP, NFPROTO_IPV4, NFT_CMP_EQ, NFT_CMP_NEQ, NFT_META_L4PROTO,
    NFT_PAYLOAD_TRANSPORT_HEADER, accept, commit, compare, destination, load_meta, load_payload, meta,
    new_table, opens_connection, verdict,
};
use crate::clock;
use bulkhead_launcher_protocol::tunnel::{DRBD_PORT, LOOPBACK_PREFIX};
use std::io;
use std::os::fd::OwnedFd;

const NFT_META_SKUID: u32 = 10;
const NFT_TABLE_F_OWNER: u32 = 2;
const NF_INET_LOCAL_OUT: u32 = 3;
const NF_DROP: u32 = 0;

/// Creates a table that exists until the returned socket is closed. Using the socket requires `CAP_NET_ADMIN`.
pub(crate) fn install_owned(tunnel_uid: u32) -> io::Result<OwnedFd> {
    // The table of a killed tunnel may still exist.
    let name = format!("bulkhead-tunnel-{}\0", clock::monotonic().as_millis());
    commit(new_table(
        name.as_bytes(),
        NFT_TABLE_F_OWNER,
        NF_INET_LOCAL_OUT,
        &rules(tunnel_uid),
    ))
}

fn rules(tunnel_uid: u32) -> Vec<Vec<Expressions>> {
    const TCP_DESTINATION_OFFSET: u32 = 2;
    let guarded = || destination(NFPROTO_IPV4, NFT_CMP_EQ, &LOOPBACK_PREFIX);
    let user =
        |operator, uid: u32| [load_meta(NFT_META_SKUID), compare(operator, &uid.to_ne_bytes())].concat();
    let to_drbd = [
        meta(NFT_META_L4PROTO, NFT_CMP_EQ, IPPROTO_TCP),
        load_payload(NFT_PAYLOAD_TRANSPORT_HEADER, TCP_DESTINATION_OFFSET, 2),
        compare(NFT_CMP_EQ, &DRBD_PORT.to_be_bytes()),
    ];
    vec![
        vec![guarded(), user(NFT_CMP_EQ, tunnel_uid), accept()],
        vec![guarded(), to_drbd.concat(), opens_connection(), verdict(NF_DROP)],
        // DRBD's sockets belong to no user, so they match no comparison.
        vec![guarded(), user(NFT_CMP_NEQ, 0), verdict(NF_DROP)],
    ]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::safe_fs::FilesystemUidGuard;
    use crate::sandbox::network::netlink::{self, NLM_F_ACK};
    use crate::sandbox::network::nftables::command;
    use bulkhead_launcher_protocol::tunnel::{drbd_address, tunnel_address};
    use nix::sched::{CloneFlags, unshare};
    use std::net::{SocketAddr, TcpListener, TcpStream};
    use std::time::Duration;

    const NFT_MSG_DELTABLE: u8 = 2;
    const TUNNEL: u32 = 1_001;
    const USER: u32 = 1_002;

    #[test]
    fn local_users_reach_neither_drbd_nor_the_tunnel_even_after_a_flush() {
        if !bulkhead_test_requirements::has_root() {
            return;
        }
        let in_own_namespace = || -> io::Result<()> {
            unshare(CloneFlags::CLONE_NEWNET)?;
            netlink::set_flags(1, libc::IFF_UP)?;
            let addresses: [SocketAddr; 3] = [
                drbd_address(300).into(),
                tunnel_address(300).into(),
                ([127, 0, 0, 1], DRBD_PORT).into(),
            ];
            let _listeners = addresses.map(|address| TcpListener::bind(address).expect("a free port"));
            let reached_by = |uid| {
                let _user = FilesystemUidGuard::become_id(uid);
                addresses
                    .map(|address| TcpStream::connect_timeout(&address, Duration::from_millis(200)).is_ok())
            };
            assert_eq!(reached_by(USER), [true; 3]);
            let _owner = install_owned(TUNNEL)?;
            commit(command(NFT_MSG_DELTABLE, NLM_F_ACK, Vec::new()))?; // `flush ruleset`
            assert_eq!(reached_by(USER), [false, false, true]);
            assert_eq!(reached_by(TUNNEL), [true; 3]);
            Ok(())
        };
        std::thread::spawn(in_own_namespace)
            .join()
            .expect("the assertions hold")
            .expect("the kernel accepts the rules");
    }
}
