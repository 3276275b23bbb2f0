//! Parses the values of service flags. Parsers that other commands share are in `crate::args::field`.

use std::num::{NonZeroU16, ParseIntError};

use bulkhead_compose::value::service::{capability_name, explicit_entrypoint, shell_command};
pub(super) use bulkhead_compose::value::service::{egress, egress_text, health_http, ratio, spread};
use bulkhead_proto::ingress::{RouteError, parse_location};
use bulkhead_proto::wire::{
    GenericResource, IngressRoute, NetworkMember, PublishedPort, Sysctl, Ulimit, Upstream,
};
use bulkhead_proto::{limits, signal};

use crate::args::field::{clap_parser, member_name};
use crate::args::quantity::millis_or_never;

// Clap treats a `Vec` field as a repeatable flag, so a flag whose single value is a list needs a type alias.
pub(super) type Command = Vec<String>;
pub(super) type Ports = Vec<PublishedPort>;

/// The value of `--lost-after` in milliseconds, or `None` for the cluster's setting.
pub(super) type LostAfter = Option<u64>;

pub(super) fn lost_after(text: &str) -> Result<LostAfter, String> {
    let given = Some(text).filter(|text| !text.is_empty());
    given.map(clap_parser(millis_or_never)).transpose()
}

pub(super) fn scale(text: &str) -> Result<(String, u32), String> {
    let (service, count) = text
        .split_once('=')
        .ok_or("expected SERVICE=REPLICAS, like web=3")?;
    match count.parse::<u32>() {
        Ok(count) if count <= limits::MAX_REPLICAS && !service.is_empty() => Ok((service.to_owned(), count)),
        _ => Err(format!(
            "expected SERVICE=REPLICAS with at most {} replicas",
            limits::MAX_REPLICAS
        )),
    }
}

/// Splits a command line into words, as a shell does.
pub(super) fn words(text: &str) -> Result<Command, &'static str> {
    shlex::split(text).ok_or("a quote is never closed")
}

pub(super) fn entrypoint(text: &str) -> Result<Command, &'static str> {
    words(text).map(explicit_entrypoint)
}

/// Parses the number of replicas that are replaced simultaneously. 0 stands for all of them.
pub(super) fn parallelism(text: &str) -> Result<u32, ParseIntError> {
    let count = text.parse()?;
    Ok(if count == 0 { limits::MAX_REPLICAS } else { count })
}

/// Parses a network name with optional aliases: `edge`, `edge,alias=api` or `name=edge,alias=api`.
pub(super) fn network(text: &str) -> Result<NetworkMember, String> {
    let mut parts = text.split(',');
    let name = parts.next().unwrap_or_default();
    let alias = |part: &str| part.strip_prefix("alias=").map(str::to_owned);
    let aliases = parts.map(alias).collect::<Option<Vec<_>>>();
    Ok(NetworkMember {
        name: crate::args::field::network_name(name.strip_prefix("name=").unwrap_or(name))?,
        aliases: aliases.ok_or("expected alias=NAME after the name, like edge,alias=api")?,
        ..NetworkMember::default()
    })
}

/// Parses a health check command as in a Dockerfile. A list is executed directly, and a string is run by the
/// image's shell.
pub(super) fn health_command(text: &str) -> Result<Command, String> {
    if text.trim_start().starts_with('[') {
        return serde_json::from_str(text).map_err(|_| "expected a list like [\"/app\", \"check\"]".into());
    }
    match text.trim() {
        "" => Err("expected a command; use --no-healthcheck to disable the check".into()),
        _ => Ok(shell_command(text)),
    }
}

pub(super) fn resource(text: &str) -> Result<GenericResource, &'static str> {
    let (name, amount) = text.split_once('=').unwrap_or((text, "1"));
    if amount.starts_with(char::is_alphabetic) {
        return Ok(GenericResource::named(name, amount));
    }
    let (name, amount) = (name.to_owned(), amount.parse().ok().filter(|_| !name.is_empty()));
    let amount = amount.ok_or("expected NAME=COUNT, like gpu=1")?;
    Ok(GenericResource { name, amount })
}

pub(super) fn stop_signal(text: &str) -> Result<u32, &'static str> {
    signal::number(text).ok_or("expected a signal like SIGINT, or its number")
}

pub(super) fn ulimit(text: &str) -> Result<Ulimit, &'static str> {
    const HELP: &str = "expected NAME=SOFT or NAME=SOFT:HARD, like nofile=1024:2048; -1 for no limit";
    let number = |text: &str| match text {
        "-1" | "unlimited" => Ok(u64::MAX),
        number => number.parse().or(Err(HELP)),
    };
    let (name, limits) = text.split_once('=').ok_or(HELP)?;
    let (soft, hard) = limits.split_once(':').unwrap_or((limits, limits));
    Ok(Ulimit {
        name: name.to_owned(),
        soft: number(soft)?,
        hard: number(hard)?,
    })
}

pub(super) fn sysctl(text: &str) -> Result<Sysctl, &'static str> {
    let help = "expected NAME=VALUE, like net.core.somaxconn=1024";
    let (name, value) = text.split_once('=').ok_or(help)?;
    let name = name.to_owned();
    let value = value.to_owned();
    Ok(Sysctl { name, value })
}

pub(super) fn capability(text: &str) -> Result<String, String> {
    let name = capability_name(text);
    if !name.is_empty() && name.bytes().all(|b| b.is_ascii_uppercase() || b == b'_') {
        Ok(name)
    } else {
        Err("expected the name of a capability, like NET_RAW".into())
    }
}

/// Parses an upstream, which is a service that this service connects to: `db`, `db:5432` or `database=db:5432`.
pub(super) fn upstream(text: &str) -> Result<Upstream, String> {
    let (alias, text) = text.split_once('=').unwrap_or(("", text));
    let mut upstream = Upstream::default();
    let mut parts = text.splitn(2, ':');
    let service = parts.next().unwrap_or_default();
    if let Some(port) = parts.next() {
        let invalid = |_| format!("'{port}' is not a port; expected SERVICE or SERVICE:PORT, like db:5432");
        upstream.port = port.parse::<NonZeroU16>().map_err(invalid)?.get().into();
    }
    upstream.service = member_name(service)?;
    if !alias.is_empty() {
        upstream.alias = member_name(alias)?;
    }
    Ok(upstream)
}

/// Parses an allowed client: `SERVICE` or `SERVICE:PORT`.
pub(super) fn allowed_client(text: &str) -> Result<String, String> {
    let parsed = bulkhead_proto::policy::parse_client(text);
    let (service, _) =
        parsed.map_err(|why| format!("{why}; expected SERVICE or SERVICE:PORT, like web:5432"))?;
    member_name(service)?;
    Ok(text.to_owned())
}

/// Parses `HOST[/PATH]:PORT[,OPTION=VALUE]`.
pub(super) fn route(text: &str) -> Result<IngressRoute, String> {
    text.parse()
        .map_err(|error: RouteError| format!("{error}; {}", error.hint()))
}

/// Parses `HOST[/PATH]`, or a whole route, into its host name and its path.
pub(super) fn route_location(text: &str) -> Result<(String, String), String> {
    if text.contains(':') {
        return route(text).map(|route| (route.host, route.path));
    }
    parse_location(text).map_err(|error| format!("{error}; {}", error.hint()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ulimits_sysctls_and_capabilities_are_parsed() {
        let limit = |soft, hard| Ulimit {
            name: "nofile".into(),
            soft,
            hard,
        };
        assert_eq!(ulimit("nofile=1024"), Ok(limit(1024, 1024)));
        assert_eq!(ulimit("nofile=1024:-1"), Ok(limit(1024, u64::MAX)));
        assert_eq!(capability("cap_net_raw"), Ok("NET_RAW".into()));
        assert_eq!(stop_signal("SIGQUIT"), Ok(3));
        for bad in ["nofile", "nofile=", "nofile=a", "nofile=1:2:3"] {
            assert!(ulimit(bad).is_err(), "{bad}");
        }
        assert!(sysctl("net.core.somaxconn").is_err() && capability("NET RAW").is_err());
    }

    #[test]
    fn health_check_command_is_parsed_in_shell_form_or_exec_form() {
        assert_eq!(
            health_command("a b"),
            Ok(vec!["/bin/sh".into(), "-c".into(), "a b".into()])
        );
        assert_eq!(
            health_command(r#"["/a", "b c"]"#),
            Ok(vec!["/a".into(), "b c".into()])
        );
        for bad in ["", " ", "[1]", "[\"a\""] {
            assert!(health_command(bad).is_err(), "{bad}");
        }
        for bad in ["", "0/x", "x", "+80", "80000"] {
            assert!(health_http(bad).is_err(), "{bad}");
        }
        assert_eq!(health_http("80").expect("a port").path, "/");
    }

    #[test]
    fn scale_argument_must_contain_a_service_name_and_a_replica_count() {
        assert_eq!(scale("web=3"), Ok(("web".into(), 3)));
        for bad in ["web", "=3", "web=-1", "web=x", "web=100001"] {
            assert!(scale(bad).is_err(), "{bad}");
        }
    }
}
