//! Defaults and parsers for the settings of a service.

use std::collections::BTreeMap;
use std::net::IpAddr;

use bulkhead_proto::egress::EgressDestination;
use bulkhead_proto::wire::{
    self, Constraint, Label, RestartCondition, RestartPolicy, ServiceSpec, UpdatePolicy,
};
use bulkhead_proto::{dns, limits};

use crate::error::ComposeError;
use crate::value::ValueError;
use crate::value::quantity::in_millis;

/// Returns a spec with the default settings.
pub fn defaults() -> ServiceSpec {
    ServiceSpec {
        restart: Some(RestartPolicy {
            condition: RestartCondition::Any.into(),
            delay_ms: in_millis(limits::RESTART_DELAY),
            ..Default::default()
        }),
        update: Some(UpdatePolicy::default()),
        stop_grace_ms: in_millis(limits::STOP_GRACE),
        ..Default::default()
    }
}

/// Converts a map to labels.
pub fn labels(texts: &BTreeMap<String, String>) -> Vec<Label> {
    let label = |(key, value): (&String, &String)| Label {
        key: key.clone(),
        value: value.clone(),
    };
    texts.iter().map(label).collect()
}

/// Parses a placement constraint such as `node.labels.zone==eu`.
pub fn constraint(text: &str) -> Result<Constraint, ComposeError> {
    match text.parse::<bulkhead_proto::constraint::PlacementConstraint>() {
        Ok(constraint) => Ok((&constraint).into()),
        Err(error) => Err(ComposeError::InvalidConstraint {
            reason: error.to_string(),
        }),
    }
}

/// Parses a spread preference, which names the node label used to distribute tasks evenly. Accepts a bare
/// label key, or Docker's `spread=node.labels.zone`.
pub fn spread(text: &str) -> Result<String, ValueError> {
    let key = text.strip_prefix("spread=").unwrap_or(text);
    match key.strip_prefix("node.labels.").unwrap_or(key) {
        "" => Err(ValueError::EmptySpread),
        key if key.starts_with("node.") || key.starts_with("engine.") => Err(ValueError::SpreadAttribute),
        key => Ok(key.to_owned()),
    }
}

/// Parses a ratio from 0 to 1 into thousandths.
pub fn ratio(text: &str) -> Result<u32, ValueError> {
    let share = text
        .parse::<f64>()
        .ok()
        .filter(|ratio| (0.0..=1.0).contains(ratio));
    #[allow(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "the value is between 0 and 1000"
    )]
    share
        .map(|ratio| (ratio * 1_000.0).round() as u32)
        .ok_or(ValueError::Ratio)
}

/// Returns the command that runs `script` in the image's shell.
pub fn shell_command(script: &str) -> Vec<String> {
    ["/bin/sh", "-c", script].map(str::to_owned).to_vec()
}

/// Returns the spec's `command` for an entrypoint that the user specified. As in Docker's API, a single empty
/// word removes the image's entrypoint.
pub fn explicit_entrypoint(words: Vec<String>) -> Vec<String> {
    if words.is_empty() {
        vec![String::new()]
    } else {
        words
    }
}

/// Parses an HTTP health check, like `8080/ready`.
pub fn health_http(text: &str) -> Result<wire::HttpCheck, ValueError> {
    let (port, path) = text.split_once('/').unwrap_or((text, ""));
    let digits = port.bytes().all(|b| b.is_ascii_digit());
    match port.parse::<u16>() {
        Ok(port @ 1..) if digits => Ok(wire::HttpCheck {
            port: port.into(),
            path: format!("/{path}"),
        }),
        _ => Err(ValueError::HttpCheck),
    }
}

/// Normalizes a capability name: `NET_RAW`, `net_raw` or `CAP_NET_RAW`.
pub fn capability_name(text: &str) -> String {
    let name = text.to_uppercase();
    name.strip_prefix("CAP_").unwrap_or(&name).to_owned()
}

/// Parses an egress destination, like `api.example.com:443`.
pub fn egress(text: &str) -> Result<wire::Egress, ValueError> {
    Ok(text
        .parse::<EgressDestination>()
        .map_err(ValueError::Egress)?
        .into())
}

/// Formats an egress destination in the syntax that [`egress`] parses.
pub fn egress_text(destination: &wire::Egress) -> String {
    EgressDestination::try_from(destination)
        .map_or_else(|_| destination.host.clone(), |parsed| parsed.to_string())
}

/// Parses an entry of `/etc/hosts` in Docker's syntax: `NAME:ADDRESS` or `NAME=ADDRESS`.
pub fn extra_host(text: &str) -> Result<wire::ExtraHost, ValueError> {
    let (name, address) = text.split_once(['=', ':']).ok_or(ValueError::ExtraHost)?;
    let address = address.trim().trim_start_matches('[').trim_end_matches(']');
    let is_address = address == dns::HOST_GATEWAY || address.parse::<IpAddr>().is_ok();
    let host = wire::ExtraHost {
        name: name.trim().to_owned(),
        address: address.to_owned(),
    };
    is_address.then_some(host).ok_or(ValueError::ExtraHost)
}

/// Formats an entry of `/etc/hosts` in the syntax that [`extra_host`] parses.
pub fn extra_host_text(host: &wire::ExtraHost) -> String {
    format!("{}={}", host.name, host.address)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn placement_constraint_requires_a_known_key() {
        for (text, key, equal, value) in [
            ("node.role==worker", "node.role", true, "worker"),
            ("node.labels.zone != a", "node.labels.zone", false, "a"),
            ("node.labels.x==a!=b", "node.labels.x", true, "a!=b"),
        ] {
            let want = Constraint {
                key: key.into(),
                equal,
                value: value.into(),
                ..Constraint::default()
            };
            assert_eq!(constraint(text), Ok(want), "{text}");
        }
        for text in [
            "",
            "node.role",
            "node.role=worker",
            "node.labels.==a",
            "node.zone==a",
            "node.role==",
        ] {
            assert!(constraint(text).is_err(), "{text}");
        }
    }
}
