//! Configures the loopback interface, and the first network interface with IPv4.

mod dhcp;
mod dhcp_message;
mod dhcp_socket;
mod netlink;

use std::fs::{self, File};
use std::io::{self, Read};
use std::net::IpAddr;
use std::sync::mpsc::SyncSender;
use std::time::Duration;

use bulkhead_os_protocol::instance::StaticNetwork;

use self::dhcp::DhcpClient;
use self::dhcp_message::MacAddress;
use self::dhcp_socket::DhcpSocket;
use super::mounts::RESOLV_CONF_PATH;
use super::time_sync::NtpServerList;
use super::{list_hardware, read_attribute, wait_for_device};
use crate::checks::{CheckBoard, check};
use crate::clock;
use crate::error::{ErrorContext, InitError};
use crate::events::{MachineEvent, spawn_thread};
use crate::logs::MachineLog;
use crate::machine::InitContext;

const LOOPBACK_INDEX: u32 = 1;
/// The pause after a system call of the DHCP client has failed.
const DHCP_ERROR_DELAY: Duration = Duration::from_secs(1);

struct NetworkInterface {
    name: String,
    index: u32,
    mac: MacAddress,
    /// The configuration that the kernel has.
    applied: Option<StaticNetwork>,
    ntp_servers: NtpServerList,
    log: MachineLog,
}

/// Applies a static configuration and returns its address. Without one, starts a DHCP client, which sends its address as an event.
pub(super) fn start(
    context: &InitContext,
    config: Option<&StaticNetwork>,
    ntp_servers: &NtpServerList,
) -> Result<Option<IpAddr>, InitError> {
    netlink::set_link_up(LOOPBACK_INDEX).context("start the loopback interface")?;
    let (name, index, mac) = wait_for_device(find_interface)?;
    netlink::set_link_up(index).context(format!("start the interface {name}"))?;
    let mut interface = NetworkInterface {
        name,
        index,
        mac,
        applied: None,
        ntp_servers: ntp_servers.clone(),
        log: context.log.clone(),
    };
    if let Some(config) = config {
        interface.apply(Some(config))?;
        return Ok(Some(config.address.addr().into()));
    }
    context
        .log
        .info(format!("waiting for a DHCP lease on {}", interface.name));
    let mut socket = DhcpSocket::open(&interface.name).context("open the DHCP socket")?;
    let (checks, events) = (context.checks.clone(), context.events.sender());
    spawn_thread("dhcp", move || {
        let mut client = DhcpClient::new(interface.mac);
        loop {
            let exchanged = exchange(&mut client, &mut socket).context("exchange DHCP messages");
            if let Err(error) = exchanged.and(interface.follow_lease(&client, &checks, &events)) {
                interface.log.info(error.with_cause());
                clock::sleep(DHCP_ERROR_DELAY);
            }
        }
    })?;
    Ok(None)
}

/// Returns the name, the index and the address of the first Ethernet interface.
fn find_interface() -> Result<(String, u32, MacAddress), InitError> {
    let describe = |name: String| {
        let attribute = |file: &str| read_attribute(format!("/sys/class/net/{name}/{file}"));
        let (index, address) = (attribute("ifindex")?.parse().ok()?, attribute("address")?);
        let mac: Option<Vec<u8>> = address
            .split(':')
            .map(|byte| u8::from_str_radix(byte, 16).ok())
            .collect();
        Some((name, index, mac?.try_into().ok()?))
    };
    list_hardware("/sys/class/net")?
        .into_iter()
        .find_map(describe)
        .ok_or(InitError::NoInterface)
}

/// Sends the message that is due, or else waits for one reply.
fn exchange(client: &mut DhcpClient, socket: &mut DhcpSocket) -> io::Result<()> {
    let now = clock::monotonic();
    if now >= client.deadline() {
        let mut random = [0; 4];
        File::open("/dev/urandom")?.read_exact(&mut random)?;
        let (request, destination) = client.handle_timeout(now, u32::from_ne_bytes(random));
        socket.set_has_address(client.lease().is_some())?;
        return socket.send(&request.encode()?, destination);
    }
    socket.set_has_address(client.lease().is_some())?;
    if let Some(reply) = socket.receive(client.deadline() - now)? {
        client.handle_reply(clock::monotonic(), &reply);
    }
    Ok(())
}

impl NetworkInterface {
    fn follow_lease(
        &mut self,
        client: &DhcpClient,
        checks: &CheckBoard,
        events: &SyncSender<MachineEvent>,
    ) -> Result<(), InitError> {
        let lease = client.lease();
        let actual = lease.map_or("no lease".to_owned(), |lease| {
            format!(
                "{} from {} for {} seconds",
                lease.network.address,
                lease.server,
                lease.duration.as_secs()
            )
        });
        checks.set(check("dhcp", "a lease", actual, lease.is_some()));
        let network = lease.map(|lease| &lease.network);
        if network != self.applied.as_ref() {
            self.apply(network)?;
            if let Some(network) = network {
                let _ = events.send(MachineEvent::AddressAssigned(network.address.addr().into())); // fails only during a shutdown
            }
        }
        Ok(())
    }

    fn apply(&mut self, config: Option<&StaticNetwork>) -> Result<(), InitError> {
        let (name, index) = (&self.name, self.index);
        let routing = |network: &StaticNetwork| (network.address, network.gateway);
        if let Some(old) = &self.applied
            && config.map(routing) != Some(routing(old))
        {
            // The kernel removes the routes together with the address.
            netlink::remove_address(index, old.address)
                .context(format!("remove {} from {name}", old.address))?;
            self.log
                .info(format!("{name} no longer has the address {}", old.address));
            self.applied = None;
        }
        let Some(config) = config else { return Ok(()) };
        netlink::add_address(index, config.address).context(format!("add {} to {name}", config.address))?;
        if let Some(gateway) = config.gateway {
            netlink::set_default_route(index, gateway).context(format!("use {gateway} as the gateway"))?;
        }
        let lines: Vec<String> = config
            .dns
            .iter()
            .map(|server| format!("nameserver {server}\n"))
            .collect();
        let temporary = format!("{RESOLV_CONF_PATH}.tmp");
        let written =
            fs::write(&temporary, lines.concat()).and_then(|()| fs::rename(&temporary, RESOLV_CONF_PATH));
        written.context(format!("write {RESOLV_CONF_PATH}"))?;
        self.ntp_servers.set(&config.ntp);
        self.log
            .info(format!("{name} has the address {}", config.address));
        self.applied = Some(config.clone());
        Ok(())
    }
}
