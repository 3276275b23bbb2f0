//! The fields for a service's networks and published ports.

use bulkhead_proto::wire::{Network, NetworkMember, PublishMode, PublishedPort, ServiceSpec};
use serde_json::{Value, json};

use super::files::decode_id;
use super::{Field, Written, at, at_mut, set};
use crate::error::ApiError;
use crate::object::find;
use crate::shape::Shape::{self, Choice, Count, List, Object, Pairs, Text, Word};
use crate::shape::{count, entries, items, nonzero, sparse, text};
use crate::view::id;

const NETWORKS: &str = "TaskTemplate.Networks";
/// Docker's predefined network for the host's own interfaces.
const HOST: &str = "host";

pub(super) const FIELDS: &[Field] = &[
    Field::new(
        NETWORKS,
        List(&ATTACHMENT),
        &["networks", "host_network"],
        read_networks,
        write_networks,
    ),
    // The deprecated place of that list. `resolve_networks` moves it.
    Field::fixed("Networks", List(&ATTACHMENT)).always_reported(),
    Field::new(
        "EndpointSpec.Mode",
        Word(&["vip", "dnsrr"]),
        &[],
        |spec| if spec.dns_round_robin { "dnsrr" } else { "vip" }.into(),
        |value, spec| set(&mut spec.dns_round_robin, value == "dnsrr"),
    )
    .always_reported(),
    Field::new(
        "EndpointSpec.Ports",
        List(&PORT),
        &["ports"],
        read_ports,
        write_ports,
    ),
];

const ATTACHMENT: Shape = Object(&[("Target", Text), ("Aliases", List(&Text)), ("DriverOpts", Pairs)]);
const PORT: Shape = Object(&[
    ("Name", Text),
    ("Protocol", Choice(&["tcp", "udp"])),
    ("TargetPort", Count),
    ("PublishedPort", Count),
    ("PublishMode", Choice(&["ingress", "host"])),
]);

/// Replaces the name of each network with its ID, as Docker does.
pub(super) fn resolve_networks(document: &mut Value, networks: &[Network]) -> Result<(), ApiError> {
    let deprecated = document["Networks"].take();
    let attachments = at_mut(document, NETWORKS);
    if attachments.is_null() {
        *attachments = deprecated;
    } else if !deprecated.is_null() && deprecated != *attachments {
        return Err(ApiError::field(
            "Networks",
            format!("differs from {NETWORKS}; send only that"),
        ));
    }
    for attachment in attachments.as_array_mut().into_iter().flatten() {
        let target = text(&attachment["Target"]);
        match find(
            networks,
            target,
            |network| id(&network.id),
            |network| network.name == target,
        ) {
            Some(network) => attachment["Target"] = id(&network.id).into(),
            None if target == HOST => {}
            None => {
                return Err(ApiError::NotFound(format!(
                    "{NETWORKS}: network {target:.80} not found"
                )));
            }
        }
    }
    Ok(())
}

fn read_networks(spec: &ServiceSpec) -> Value {
    let members = spec
        .networks
        .iter()
        .map(|member| sparse(json!({ "Target": id(&member.network_id), "Aliases": member.aliases })));
    let host = spec.host_network.then(|| json!({ "Target": HOST }));
    nonzero(Value::from_iter(members.chain(host)))
}

fn driver_options(attachments: &Value) -> impl Iterator<Item = &String> {
    items(attachments)
        .flat_map(|attachment| entries(&attachment["DriverOpts"]))
        .map(|(key, _)| key)
}

fn write_networks(value: &Value, spec: &mut ServiceSpec) -> Written {
    // Docker's overlay driver interprets no other keys.
    if let Some(key) = driver_options(value).find(|key| key.starts_with("com.docker.")) {
        return Err(format!("DriverOpts: {key:.80} is not supported"));
    }
    let current = std::mem::take(&mut spec.networks);
    spec.host_network = false;
    for attachment in items(value) {
        let target = &attachment["Target"];
        let aliases: Vec<String> = items(&attachment["Aliases"])
            .map(|alias| text(alias).to_ascii_lowercase())
            .collect();
        if target == HOST {
            if !aliases.is_empty() {
                return Err("the network host has no Aliases".to_owned());
            }
            spec.host_network = true;
            continue;
        }
        let network_id = decode_id(target)?;
        let known = current
            .iter()
            .find(|member| member.network_id == network_id)
            .cloned();
        // The managers replace an ID with the name.
        let member = known.unwrap_or_else(|| NetworkMember {
            network_id,
            name: text(target).to_owned(),
            ..NetworkMember::default()
        });
        spec.networks.push(NetworkMember { aliases, ..member });
    }
    Ok(())
}

pub(super) fn warnings(document: &Value) -> impl Iterator<Item = String> {
    driver_options(at(document, NETWORKS))
        .map(|key| format!("{NETWORKS}: as in Swarm, the overlay driver does not use the option {key:?}"))
}

fn read_port(port: &PublishedPort) -> Value {
    sparse(json!({
        "Protocol": port.protocol(),
        "TargetPort": port.target,
        "PublishedPort": port.host,
        "PublishMode": port.docker_mode(),
    }))
}

fn read_ports(spec: &ServiceSpec) -> Value {
    nonzero(Value::from_iter(
        spec.ports.iter().map(|port| read_port(&port.as_requested())),
    ))
}

/// Returns the ports of a service, with the numbers that the managers have assigned.
pub(crate) fn published_ports(spec: &ServiceSpec) -> Vec<Value> {
    spec.ports.iter().map(read_port).collect()
}

/// Writes the ports. A port keeps its listen address if either of its numbers stays, so that an edit does not expose it.
fn write_ports(value: &Value, spec: &mut ServiceSpec) -> Written {
    let mut current = std::mem::take(&mut spec.ports);
    let is_kept = |old: &PublishedPort| items(value).any(|port| has_same_request(old, port));
    for port in items(value) {
        let (host, target, udp) = (
            count(&port["PublishedPort"]),
            count(&port["TargetPort"]),
            port["Protocol"] == "udp",
        );
        let is_edited = |old: &PublishedPort| !is_kept(old) && (old.host == host || old.target == target);
        let mut new = match current.iter().position(|old| has_same_request(old, port)) {
            Some(index) => current.remove(index),
            None => {
                let new = PublishedPort {
                    host,
                    target,
                    udp,
                    ..PublishedPort::default()
                };
                let index = current.iter().position(is_edited);
                match index.and_then(|index| current.remove(index).listen_address()) {
                    Some(address) => new.with_listen_address(address),
                    None => new,
                }
            }
        };
        new.set_mode(if port["PublishMode"] == "host" {
            PublishMode::Host
        } else {
            PublishMode::Unspecified
        });
        spec.ports.push(new);
    }
    Ok(())
}

fn has_same_request(old: &PublishedPort, port: &Value) -> bool {
    old.as_requested().host == count(&port["PublishedPort"])
        && old.target == count(&port["TargetPort"])
        && port["Protocol"] == old.protocol()
}
