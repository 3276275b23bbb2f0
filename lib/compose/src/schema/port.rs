//! Published ports: `8080:80`, `127.0.0.1:8080:80/udp`, `6000-6002:5000-5002`, and the long form.

use bulkhead_proto::wire::{PublishMode, PublishedPort};
use serde_json::{Value, json};

use crate::finding::StackFileFindingKind;
use crate::json::without_empty;
use crate::schema::builder::ServiceBuilder;
use crate::schema::field::ComposeSchemaField::Text;
use crate::schema::key::SchemaKey;
use crate::schema::reader::StackFileReader;
use crate::syntax::yaml::YamlNode;
use crate::value::port::PublishSpec;
use crate::value::quantity::nonzero;

const HELP: &str =
    "write it like \"8080:80\", \"127.0.0.1:8080:80\", \"53:53/udp\" or \"6000-6002:5000-5002\"";

pub(crate) const PORT: &[SchemaKey<PublishSpec>] = &[
    SchemaKey::field("target", Text(|object| object.target.get_or_insert_default())),
    SchemaKey::field("published", Text(|object| object.host.get_or_insert_default())),
    SchemaKey::custom("protocol", |reader, node, to| {
        let protocol = reader.text(node).unwrap_or_default();
        to.udp = protocol.eq_ignore_ascii_case("udp");
        if protocol.eq_ignore_ascii_case("sctp") {
            report_sctp(reader, node);
        } else if !(to.udp || protocol.is_empty() || protocol.eq_ignore_ascii_case("tcp")) {
            reader.bad_value(
                &node.location,
                format!("'{protocol}' is not a protocol"),
                "write tcp or udp",
            );
        }
    }),
    SchemaKey::custom("mode", |reader, node, to| {
        if reader.word(node, &["ingress", "host"]) == Some("host") {
            to.mode = PublishMode::Host;
        }
    }),
    SchemaKey::field("host_ip", Text(|object| object.address.get_or_insert_default())),
    SchemaKey::unread("name app_protocol").ignored_with_warning("it only documents the port"),
];

/// Reads a service's `ports`.
pub(crate) fn read(reader: &mut StackFileReader<'_>, node: &YamlNode, to: &mut ServiceBuilder) {
    for item in reader.items(node, "write each port on a line that begins with '- '") {
        let written = match item.text() {
            Some(text) if text.ends_with("/sctp") => {
                report_sctp(reader, item);
                continue;
            }
            Some(text) => PublishSpec::short(text),
            None => Ok(reader.item(item, PORT, PublishSpec::default())),
        };
        let ports = written.and_then(|publish| publish.ports());
        let Ok(ports) = ports.map_err(|error| reader.bad_value(&item.location, error.to_string(), HELP))
        else {
            continue;
        };
        if ports
            .iter()
            .any(|port| port.listen_address().is_some_and(|at| at.is_loopback()))
        {
            let what =
                "this port is on a loopback address, so only processes on the node itself can reach it";
            let help = "other services need no published port: they connect by name";
            reader.add(StackFileFindingKind::LoopbackPort, &item.location, what, help);
        }
        for port in ports {
            add(&mut to.spec.ports, port);
        }
    }
    reader.show("ports", to.spec.ports.iter().map(port_json).collect::<Value>());
}

/// Adds a port, unless an override file only repeats it. A port on both `0.0.0.0` and `::` is a port on all addresses.
fn add(ports: &mut Vec<PublishedPort>, port: PublishedPort) {
    if ports.contains(&port) {
        return;
    }
    let widened = |port: &PublishedPort| {
        let is_wildcard = port.listen_address().is_none_or(|at| at.is_unspecified());
        is_wildcard.then(|| PublishedPort {
            address_v6: Vec::new(),
            ..port.clone()
        })
    };
    let on_all = widened(&port);
    let index = ports.iter().position(|known| widened(known) == on_all);
    match index.zip(on_all) {
        Some((index, on_all)) => ports[index] = on_all,
        None => ports.push(port),
    }
}

fn report_sctp(reader: &mut StackFileReader<'_>, node: &YamlNode) {
    reader.add(
        StackFileFindingKind::Unsupported,
        &node.location,
        "SCTP is not supported",
        "publish TCP or UDP ports",
    );
}

fn port_json(port: &PublishedPort) -> Value {
    without_empty(json!({
        "published": nonzero(port.host),
    "published_range": port.host_range.map(|range| range.to_string()),
        "target": port.target,
        "protocol": port.protocol(),
        "mode": port.docker_mode(),
        "address": port.listen_address(),
    }))
}

/// Exports a port in the long form, omitting defaults.
pub(crate) fn exported(port: &PublishedPort) -> Value {
    let published = match port.is_assigned() {
        true => port.host_range.map(|range| range.to_string()),
        false => Some(port.host.to_string()),
    };
    without_empty(json!({
        "target": port.target,
        "published": published,
        "protocol": port.udp.then_some("udp"),
        "mode": (port.mode() == PublishMode::Host).then_some("host"),
        "host_ip": port.listen_address(),
    }))
}
