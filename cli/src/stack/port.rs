//! Published ports: `8080:80`, `127.0.0.1:8080:80/udp`, `6000-6002:5000-5002`, and the long form.

use bulkhead_proto::wire::{PublishMode, PublishedPort};
use serde_json::{Value, json};

use super::field::Field::Text;
use super::finding::Kind;
use super::key::{Key, Reader, without_empty};
use super::service::Draft;
use super::yaml::Node;
use crate::field::Publish;
use crate::quantity::above_0;

const HELP: &str =
    "write it like \"8080:80\", \"127.0.0.1:8080:80\", \"53:53/udp\" or \"6000-6002:5000-5002\"";

const PORT: &[Key<Publish>] = &[
    Key::field("target", Text(|it| it.target.get_or_insert_default())),
    Key::field("published", Text(|it| it.host.get_or_insert_default())),
    Key::custom("protocol", |it, node, to| {
        to.udp = it.word(node, &["tcp", "udp"]) == Some("udp");
    }),
    Key::custom("mode", |it, node, to| {
        if it.word(node, &["ingress", "host"]) == Some("host") {
            to.mode = PublishMode::Host;
        }
    }),
    Key::field("host_ip", Text(|it| it.address.get_or_insert_default())),
    Key::unread("name app_protocol").accepted(""),
];

/// `ports` of a service.
pub(super) fn read(it: &mut Reader<'_>, node: &Node, to: &mut Draft) {
    for item in it.items(node, "write each port on a line that begins with '- '") {
        let written = match item.text() {
            Some(text) => Publish::short(text),
            None => Ok(it.item(item, PORT, Publish::default())),
        };
        let ports = written.and_then(|mut it| {
            it.host = it.host.filter(|it| !it.is_empty());
            it.address = it.address.filter(|it| !matches!(&**it, "::" | "[::]")); // every address, as without one
            it.ports()
        });
        let Ok(ports) = ports.map_err(|what| it.bad(&item.place, what, HELP)) else {
            continue;
        };
        if ports.iter().any(|it| it.at().is_some_and(|at| at.is_loopback())) {
            let what = "this port is on a loopback address, so only programs on the node itself can reach it";
            let help = "other services need no published port: they call it by its name";
            it.add(Kind::LoopbackPort, &item.place, what, help);
        }
        for port in ports {
            if port.host == 0 {
                let (target, protocol) = (port.target, if port.udp { "/udp" } else { "" });
                let why = format!("port {target}{protocol} has no host port to be published on");
                it.mistake(format!("{why}; write \"{target}:{target}\""));
            }
            // A file that goes over another one says the same again.
            if !to.spec.ports.contains(&port) {
                to.spec.ports.push(port);
            }
        }
    }
    it.show("ports", to.spec.ports.iter().map(shown).collect::<Value>());
}

fn shown(port: &PublishedPort) -> Value {
    without_empty(json!({
        "published": above_0(port.host),
        "target": port.target,
        "protocol": port.protocol(),
        "mode": port.docker_mode(),
        "address": port.at(),
    }))
}

/// The long form, without what is the default.
pub(super) fn exported(port: &PublishedPort) -> Value {
    without_empty(json!({
        "target": port.target,
        "published": port.host.to_string(),
        "protocol": port.udp.then_some("udp"),
        "mode": (port.mode() == PublishMode::Host).then_some("host"),
        "host_ip": port.at(),
    }))
}
