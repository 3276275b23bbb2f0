//! The address that a worker advertises to the other nodes. It need not be an address of this host.

use crate::daemon::config::WorkerConfig;
use bulkhead_identity::key_file::replace;
use bulkhead_platform::fs::remove_if_exists;
use std::net::IpAddr;
use std::{fs, io};

/// Parses an advertise address, which must identify one host.
pub(crate) fn parse(text: &str) -> Result<IpAddr, String> {
    match text.parse::<IpAddr>().map(|address| address.to_canonical()) {
        Ok(address) if !address.is_unspecified() && !address.is_multicast() => Ok(address),
        Ok(_) | Err(_) => Err(format!("'{text}' is not the IP address of a host")),
    }
}

/// Parses the advertise address of a join request, which is empty if the request has none.
pub(super) fn parse_requested(config: &WorkerConfig, text: &str) -> Result<Option<IpAddr>, String> {
    let requested = (!text.is_empty()).then(|| parse(text)).transpose()?;
    match (config.advertise, requested) {
        (Some(flag), Some(requested)) if flag != requested => Err(format!(
            "the worker was started with --advertise {flag}, so it cannot advertise {requested}"
        )),
        _ => Ok(requested),
    }
}

/// Stores the advertise address of a successful join, or removes that of an earlier join.
pub(super) fn save(config: &WorkerConfig, requested: Option<IpAddr>) -> io::Result<()> {
    match requested {
        Some(address) => replace(&config.advertise_file(), format!("{address}\n").as_bytes()),
        None => remove_if_exists(&config.advertise_file()),
    }
}

/// Returns the address to advertise, or `None` if the managers should use the source address of the worker's
/// connection.
pub(super) fn load(config: &WorkerConfig) -> io::Result<Option<IpAddr>> {
    if config.advertise.is_some() {
        return Ok(config.advertise);
    }
    match fs::read_to_string(config.advertise_file()) {
        Ok(text) => parse(text.trim()).map(Some).map_err(io::Error::other),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            Ok(Some(config.publish_address).filter(|address| !address.is_unspecified()))
        }
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser as _;

    fn config(data: &tempfile::TempDir, flags: &str) -> WorkerConfig {
        let line = format!("bulkhead-worker --data {} {flags}", data.path().display());
        WorkerConfig::parse_from(line.split_whitespace())
    }

    #[test]
    fn advertise_address_precedence_is_flag_then_join_request_then_publish_address() {
        let data = tempfile::tempdir().expect("a temporary directory");
        for (flags, joined_with, expected) in [
            ("", "", ""),
            ("--publish-address 10.0.0.1", "192.0.2.1", "192.0.2.1"),
            ("--advertise 192.0.2.2", "192.0.2.1", "192.0.2.2"),
            ("--publish-address 10.0.0.1", "", "10.0.0.1"),
        ] {
            let config = config(&data, flags);
            save(&config, joined_with.parse().ok()).expect("the directory is writable");
            let loaded = load(&config).expect("the file is valid");
            assert_eq!(loaded, expected.parse().ok(), "{flags}");
        }
    }

    #[test]
    fn join_is_rejected_if_its_advertise_address_is_invalid_or_contradicts_the_flag() {
        let data = tempfile::tempdir().expect("a temporary directory");
        let config = config(&data, "--advertise 192.0.2.1");
        for valid in ["", "192.0.2.1"] {
            assert_eq!(parse_requested(&config, valid), Ok(valid.parse().ok()));
        }
        for invalid in ["192.0.2.2", "0.0.0.0", "host.example", "192.0.2.1:7444"] {
            assert!(parse_requested(&config, invalid).is_err(), "{invalid}");
        }
    }
}
