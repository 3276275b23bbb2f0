//! The routing rules that keep local users away from DRBD, which keeps listening when all daemons have died.
//!
//! They belong to no process, and a firewall's `flush ruleset` does not affect them. For all users but root and the tunnel,
//! they make DRBD's loopback network a broadcast network, to which TCP cannot connect. `prohibit` would not be enough,
//! because a socket that is bound to a device needs no route. The constants are from `linux/fib_rules.h`.

use super::interface::LOOPBACK_INDEX;
use super::netlink::{NLM_F_CREATE, attribute, encode, request};
use bulkhead_launcher_protocol::tunnel::{LOOPBACK_PREFIX, drbd_address};
use libc::{
    RT_SCOPE_LINK, RT_TABLE_LOCAL, RTA_DST, RTA_OIF, RTA_TABLE, RTM_DELROUTE, RTM_DELRULE, RTM_NEWROUTE,
    RTM_NEWRULE, RTN_BROADCAST, RTPROT_KERNEL,
};
use std::io;
use std::net::{Ipv4Addr, UdpSocket};
use std::os::unix::fs::fchown;

/// The routing table with the broadcast route. Its number is arbitrary.
const TABLE: u32 = 127_147;
const NETWORK: Ipv4Addr = Ipv4Addr::new(LOOPBACK_PREFIX[0], LOOPBACK_PREFIX[1], 0, 0);
const PREFIX_LENGTH: u8 = 16;
/// systemd-networkd deletes the rules and routes that it does not know, unless they have this protocol.
const PROTOCOL: u8 = RTPROT_KERNEL;

const NLM_F_EXCL: u16 = 0x200;
const FR_ACT_TO_TBL: u8 = 1;
const FRA_DST: u16 = 1;
const FRA_PRIORITY: u16 = 6;
const FRA_TABLE: u16 = 15;
const FRA_UID_RANGE: u16 = 20;
const FRA_PROTOCOL: u16 = 21;

/// Adds whatever is missing of the guard, and verifies its effect.
pub(crate) fn install(tunnel_uid: u32) -> io::Result<()> {
    if is_effective(tunnel_uid)? {
        return Ok(());
    }
    create(RTM_NEWROUTE, &route())?;
    for users in denied_users(tunnel_uid) {
        create(RTM_NEWRULE, &rule_for(users))?;
    }
    // The kernel's rule for local addresses has priority 0 too, and the older rule comes first. This adds a duplicate and
    // deletes the original, so the host never lacks that rule.
    let local = rule(RT_TABLE_LOCAL.into(), 0);
    request(RTM_NEWRULE, NLM_F_CREATE, &local)?;
    request(RTM_DELRULE, 0, &local)?;
    if !is_effective(tunnel_uid)? {
        return Err(io::Error::other(
            "another rule with priority 0 overrides them; see 'ip rule'",
        ));
    }
    Ok(())
}

/// Removes the guard. DRBD must be down.
pub(crate) fn remove(tunnel_uid: u32) -> io::Result<()> {
    for users in denied_users(tunnel_uid) {
        request(RTM_DELRULE, 0, &rule_for(users))?;
    }
    request(RTM_DELROUTE, 0, &route())
}

/// Returns the first and the last uid of each range. DRBD's own sockets count as root's.
fn denied_users(tunnel_uid: u32) -> [[u32; 2]; 2] {
    [[1, tunnel_uid - 1], [tunnel_uid + 1, u32::MAX - 1]]
}

/// Returns whether the denied users get the broadcast route, for which `connect` fails with `EACCES`. It sends nothing.
fn is_effective(tunnel_uid: u32) -> io::Result<bool> {
    for [uid, _] in denied_users(tunnel_uid) {
        let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0))?;
        fchown(&socket, Some(uid), None)?;
        match socket.connect(drbd_address(0)) {
            Err(error) if error.raw_os_error() == Some(libc::EACCES) => {}
            result => return result.map(|()| false),
        }
    }
    Ok(true)
}

fn create(kind: u16, parts: &[Vec<u8>]) -> io::Result<()> {
    match request(kind, NLM_F_CREATE | NLM_F_EXCL, parts) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        result => result,
    }
}

/// Encodes `broadcast NETWORK dev lo table TABLE`.
fn route() -> Vec<Vec<u8>> {
    let (family, octets) = encode(NETWORK.into());
    // struct rtmsg: family, destination and source prefix lengths, TOS; table, protocol, scope, type; flags.
    let header = [
        [family, PREFIX_LENGTH, 0, 0],
        [0, PROTOCOL, RT_SCOPE_LINK, RTN_BROADCAST],
        [0; 4],
    ];
    vec![
        header.concat(),
        attribute(RTA_DST, &octets),
        attribute(RTA_OIF, &LOOPBACK_INDEX.to_ne_bytes()),
        attribute(RTA_TABLE, &TABLE.to_ne_bytes()),
    ]
}

/// Encodes `priority 0 to NETWORK uidrange USERS lookup TABLE`.
fn rule_for(users: [u32; 2]) -> Vec<Vec<u8>> {
    let mut parts = rule(TABLE, PREFIX_LENGTH);
    parts.push(attribute(FRA_DST, &NETWORK.octets()));
    parts.push(attribute(FRA_UID_RANGE, &users.map(u32::to_ne_bytes).concat()));
    parts
}

/// Encodes `priority 0 lookup TABLE`. `ip rule flush` keeps the rules with that priority.
fn rule(table: u32, prefix_length: u8) -> Vec<Vec<u8>> {
    let (family, _) = encode(NETWORK.into());
    // struct fib_rule_hdr: family, destination and source prefix lengths, TOS; table, two reserved bytes, action; flags.
    let header = [[family, prefix_length, 0, 0], [0, 0, 0, FR_ACT_TO_TBL], [0; 4]];
    vec![
        header.concat(),
        attribute(FRA_PRIORITY, &0_u32.to_ne_bytes()),
        attribute(FRA_TABLE, &table.to_ne_bytes()),
        attribute(FRA_PROTOCOL, &[PROTOCOL]),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sandbox::network::bring_up_loopback;
    use nix::sched::{CloneFlags, unshare};
    use socket2::{Domain, Socket, Type};
    use std::net::{SocketAddrV4, TcpListener};

    const TUNNEL: u32 = 1_001;

    /// Returns whether a user can connect with an ordinary socket, and with one that is bound to the device.
    fn connects(uid: u32, address: SocketAddrV4) -> [bool; 2] {
        [None, Some(&b"lo"[..])].map(|device| {
            let socket = Socket::new(Domain::IPV4, Type::STREAM, None).expect("a socket");
            fchown(&socket, Some(uid), None).expect("the test runs as root");
            socket.bind_device(device).expect("the device exists");
            socket.connect(&address.into()).is_ok()
        })
    }

    #[test]
    fn local_users_cannot_reach_drbd_without_any_daemon_or_nftables_rule() {
        if !bulkhead_test_requirements::has_root() {
            return;
        }
        let in_own_namespace = || -> io::Result<()> {
            unshare(CloneFlags::CLONE_NEWNET)?;
            bring_up_loopback()?;
            install(TUNNEL)?;
            request(RTM_DELROUTE, 0, &route())?;
            install(TUNNEL)?;
            let (drbd, other) = (drbd_address(300), SocketAddrV4::new(Ipv4Addr::LOCALHOST, 80));
            let _listeners = (TcpListener::bind(drbd)?, TcpListener::bind(other)?);
            for (uid, is_allowed) in [
                (0, true),
                (TUNNEL - 1, false),
                (TUNNEL, true),
                (TUNNEL + 1, false),
            ] {
                assert_eq!(connects(uid, drbd), [is_allowed; 2], "{uid}");
                assert_eq!(connects(uid, other), [true; 2], "{uid}");
            }
            remove(TUNNEL)?;
            assert_eq!(connects(TUNNEL + 1, drbd), [true; 2]);
            Ok(())
        };
        std::thread::spawn(in_own_namespace)
            .join()
            .expect("the assertions hold")
            .expect("the kernel accepts the rules");
    }
}
