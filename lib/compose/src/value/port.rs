//! Docker's syntax for published ports.

use std::net::IpAddr;

use bulkhead_proto::wire::{PortRange, PublishMode, PublishedPort};

/// A published port or port range, as the user wrote it.
#[derive(Debug, Default)]
pub struct PublishSpec {
    /// The port on the workers, if specified.
    pub host: Option<String>,
    /// The port in the tasks.
    pub target: Option<String>,
    /// The worker address to listen on.
    pub address: Option<String>,
    pub udp: bool,
    pub mode: PublishMode,
}

/// The reason why a published port is invalid. A variant holds the part of the text that is wrong.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PublishError {
    #[error("'{0}' repeats a key")]
    RepeatedKey(String),
    #[error("unknown option '{0}'")]
    UnknownOption(String),
    #[error("the target port is missing")]
    MissingTarget,
    #[error("the two port ranges differ in length")]
    RangeLengths,
    #[error("'{0}' is neither tcp nor udp")]
    Protocol(String),
    #[error("'{0}' is not an IP address")]
    Address(String),
    #[error("'{0}' is not a port from 1 to 65535")]
    Port(String),
    #[error("'{0}' is a range whose end is below its start")]
    ReversedRange(String),
}

impl PublishSpec {
    /// Parses `8080:80`, `127.0.0.1:8080:80`, `53:53/udp` or `6000-6002:5000-5002`.
    pub fn short(text: &str) -> Result<Self, PublishError> {
        let (ports, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
        let mut parts = ports.rsplitn(3, ':').map(str::to_owned);
        Ok(Self {
            target: parts.next(),
            host: parts.next(),
            address: parts.next(),
            udp: is_udp(protocol)?,
            mode: PublishMode::Unspecified,
        })
    }

    /// Parses `published=8080,target=80,mode=host`.
    pub fn long(text: &str) -> Result<Self, PublishError> {
        let mut all = Self::default();
        for part in text.split(',') {
            let once = |slot: &mut Option<String>, value: &str| match slot.replace(value.to_owned()) {
                Some(_) => Err(PublishError::RepeatedKey(part.to_owned())),
                None => Ok(()),
            };
            match part.split_once('=') {
                Some(("published", value)) => once(&mut all.host, value)?,
                Some(("target", value)) => once(&mut all.target, value)?,
                Some(("host_ip", value)) => once(&mut all.address, value)?,
                Some(("mode", "ingress")) => all.mode = PublishMode::Unspecified,
                Some(("mode", "host")) => all.mode = PublishMode::Host,
                Some(("protocol", protocol)) => all.udp = is_udp(protocol)?,
                _ => return Err(PublishError::UnknownOption(part.to_owned())),
            }
        }
        Ok(all)
    }

    /// Pairs each host port with its target port. The managers assign a host port that is unspecified, or that is a
    /// range for a single target.
    pub fn ports(&self) -> Result<Vec<PublishedPort>, PublishError> {
        let targets = range(self.target.as_deref().ok_or(PublishError::MissingTarget)?)?;
        let host = self.host.as_deref().filter(|host| !matches!(*host, "" | "0"));
        let mut hosts = host.map(range).transpose()?;
        let choices = hosts.take_if(|hosts| hosts.len() > 1 && targets.len() == 1);
        if hosts.as_ref().is_some_and(|hosts| hosts.len() != targets.len()) {
            return Err(PublishError::RangeLengths);
        }
        let mut like = PublishedPort {
            udp: self.udp,
            host_range: choices.map(|hosts| PortRange {
                first: hosts.start,
                last: hosts.end - 1,
            }),
            mode: self.mode.into(),
            ..PublishedPort::default()
        };
        if let Some(text) = self.address.as_ref().filter(|text| !text.is_empty()) {
            like = like.with_listen_address(address(text)?);
        }
        let one = |(host, target)| PublishedPort {
            host,
            target,
            ..like.clone()
        };
        let hosts = hosts.into_iter().flatten().chain(std::iter::repeat(0));
        Ok(hosts.zip(targets).map(one).collect())
    }
}

fn is_udp(protocol: &str) -> Result<bool, PublishError> {
    match &*protocol.to_lowercase() {
        "tcp" => Ok(false),
        "udp" => Ok(true),
        other => Err(PublishError::Protocol(other.to_owned())),
    }
}

/// Parses an IP address. Brackets around an IPv6 address are optional.
fn address(text: &str) -> Result<IpAddr, PublishError> {
    let bare = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']'));
    let address = bare.unwrap_or(text).parse::<IpAddr>();
    address.map_err(|_| PublishError::Address(text.to_owned()))
}

/// Parses a port or a range such as `6000-6002`.
fn range(text: &str) -> Result<std::ops::Range<u32>, PublishError> {
    let port = |number: &str| match number.parse::<u16>() {
        Ok(port) if port > 0 && number.bytes().all(|b| b.is_ascii_digit()) => Ok(u32::from(port)),
        _ => Err(PublishError::Port(number.to_owned())),
    };
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let (first, last) = (port(first)?, port(last)?);
    if first <= last {
        Ok(first..last + 1)
    } else {
        Err(PublishError::ReversedRange(text.to_owned()))
    }
}
