//! Parsers for the values of service flags: labels, ports, constraints and environment variables.
//!
//! Managers validate these again. Checking them here gives the user an immediate error.

pub(crate) use bulkhead_compose::value::keyword::{
    FAILURE_ACTION, OVERLAP, RESTART_CONDITION, SANDBOX, UPDATE_ORDER,
};
use bulkhead_compose::value::port::PublishSpec;
pub(crate) use bulkhead_compose::value::service::constraint;
use bulkhead_proto::label::{self, LabelError};
use bulkhead_proto::limits::{MAX_ENVIRONMENT_ENTRIES, MAX_ENVIRONMENT_ENTRY_BYTES};
use bulkhead_proto::port::HostPort;
use bulkhead_proto::selector;
use bulkhead_proto::text::variable_name;
use bulkhead_proto::wire::{Label, PublishedPort};

use crate::error::{CliError, Code};

/// Maximum size of an environment file. The limits on the number and size of variables would allow a much
/// larger file, but no real file needs that.
pub(crate) const MAX_ENV_FILE_BYTES: usize = 1 << 20;

pub(crate) fn field_error(subject: &str, reason: String, help: &str) -> CliError {
    CliError::new(Code::BadField, subject, reason, help)
}

/// Adapts a parser to the signature of a clap value parser.
pub(crate) fn clap_parser<T: 'static, E: Into<CliError> + 'static>(
    read: fn(&str) -> Result<T, E>,
) -> impl Fn(&str) -> Result<T, String> + Clone + Send + Sync + 'static {
    move |text| read(text).map_err(|error| error.into().one_line())
}

/// Parses `key=value`. A bare `key` has an empty value.
pub(crate) fn label(text: &str) -> Result<Label, CliError> {
    let (key, value) = text.split_once('=').unwrap_or((text, ""));
    let parsed = Label {
        key: key.to_owned(),
        value: value.to_owned(),
    };
    let Some((_, error)) = label::errors(std::slice::from_ref(&parsed)).into_iter().next() else {
        return Ok(parsed);
    };
    let code = match error {
        LabelError::TooLong => Code::OverLimit,
        LabelError::InvalidKey(_) | LabelError::UnprintableValue(_) | LabelError::DuplicateKey(_) => {
            Code::BadField
        }
    };
    Err(CliError::new(code, "label", error.to_string(), error.hint()))
}

/// Wraps [`label()`] as a clap value parser.
pub(crate) fn label_value(text: &str) -> Result<Label, String> {
    clap_parser(label)(text)
}

/// Parses the short or long form of `--publish`.
pub(crate) fn published_ports(text: &str) -> Result<Vec<PublishedPort>, CliError> {
    let read = if text.contains('=') {
        PublishSpec::long(text)
    } else {
        PublishSpec::short(text)
    };
    let ports = read.and_then(|publish| publish.ports());
    let help =
        "write PORT:TASK_PORT, like 8080:80, 127.0.0.1:8080:80 or 53:53/udp, or published=8080,target=80";
    ports.map_err(|error| field_error("publish", error.to_string(), help))
}

/// Parses `53` or `53/udp`.
pub(crate) fn host_port(text: &str) -> Result<HostPort, String> {
    let port = text.strip_suffix("/udp").unwrap_or(text);
    match port.strip_suffix("/tcp").unwrap_or(port).parse() {
        Ok(port @ 1..) => Ok(HostPort::new(port, text.ends_with("/udp"))),
        _ => Err(format!(
            "'{text}' is not a valid port; write one like 80 or 53/udp"
        )),
    }
}

/// Validates a mount path: absolute, with no empty, `.` or `..` components.
pub(crate) fn validate_mount_path(subject: &str, path: &str, help: &str) -> Result<String, CliError> {
    let is_name = |part: &str| !matches!(part, "" | "." | "..") && !part.contains('\0');
    if path.starts_with('/') && path[1..].split('/').all(is_name) {
        return Ok(path.to_owned());
    }
    let reason = format!("'{path}' is not a normalized absolute path");
    Err(field_error(subject, reason, help))
}

/// Validates the name of an existing service. The name may include the prefix of a stack.
pub(crate) fn member_name(text: &str) -> Result<String, String> {
    match selector::validate_member_name(text) {
        Ok(()) => Ok(text.to_owned()),
        Err(error) => Err(format!("{error}; {}", error.hint())),
    }
}

/// Validates the name of an existing network.
pub(crate) fn network_name(text: &str) -> Result<String, String> {
    selector::validate_network_name(text).map_err(|error| format!("{error}; {}", error.hint()))?;
    Ok(text.to_owned())
}

/// Validates the name of a secret or volume.
pub(crate) fn file_name(text: &str) -> Result<String, CliError> {
    match selector::validate_new_file_name(text) {
        Ok(()) => Ok(text.to_owned()),
        Err(error) => Err(field_error("name", error.to_string(), error.hint())),
    }
}

/// Validates `NAME=value`. A bare name is rejected, because it would leak a value from the user's own
/// environment.
pub(crate) fn environment_entry(text: &str) -> Result<String, CliError> {
    let help = "use NAME=value; store sensitive values in a secret";
    let Some(name) = variable_name(text).filter(|_| !text.contains('\0')) else {
        // Do not echo the entry: it may contain a secret.
        return Err(field_error(
            "env",
            "an environment variable is not in the form NAME=value".into(),
            help,
        ));
    };
    if text.len() > MAX_ENVIRONMENT_ENTRY_BYTES {
        let reason = format!("'{name}' exceeds the limit of {MAX_ENVIRONMENT_ENTRY_BYTES} bytes");
        let help = "put large values in a file in the image, or in a secret";
        return Err(CliError::new(Code::OverLimit, "env", reason, help));
    }
    Ok(text.to_owned())
}

/// Parses an environment file: one `NAME=value` per line, `#` comments, and literal values.
pub(crate) fn environment_file(content: &[u8]) -> Result<Vec<String>, CliError> {
    let help = "check that the path names a text file with NAME=value lines";
    let not_utf8 = |_| field_error("env-file", "the file is not UTF-8".into(), help);
    let text = std::str::from_utf8(content).map_err(not_utf8)?;
    let mut entries = Vec::new();
    for (number, line) in text.lines().enumerate() {
        let line = line.trim_start();
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let subject = format!("env-file, line {}", number + 1);
        let on_line =
            |error: CliError| CliError::new(error.code(), subject, error.one_line(), "correct that line");
        entries.push(environment_entry(line).map_err(on_line)?);
    }
    if entries.len() > MAX_ENVIRONMENT_ENTRIES {
        let reason = format!(
            "the file has {} variables; the limit is {MAX_ENVIRONMENT_ENTRIES}",
            entries.len()
        );
        return Err(CliError::new(Code::OverLimit, "env-file", reason, "pass fewer"));
    }
    Ok(entries)
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::port::format_url_host;

    use super::*;

    #[test]
    fn publish_flag_accepts_short_and_long_port_syntax() {
        use bulkhead_proto::wire::PublishMode::Host;
        let read = |text: &str| {
            let one = |port: PublishedPort| {
                let mode = if port.mode() == Host { " here" } else { "" };
                let at = port
                    .listen_address()
                    .map(|at| format_url_host(at) + ":")
                    .unwrap_or_default();
                format!("{at}{}>{}{mode}", port.on_host(), port.target)
            };
            published_ports(text).map(|all| all.into_iter().map(one).collect::<Vec<_>>().join(" "))
        };
        for (text, ports) in [
            ("8080:80", "8080>80"),
            ("80", "0>80"),
            ("0:80", "0>80"),
            ("127.0.0.1::80", "127.0.0.1:0>80"),
            ("8080:80/tcp", "8080>80"),
            ("53:5353/udp", "53/udp>5353"),
            ("127.0.0.1:8080:80", "127.0.0.1:8080>80"),
            ("[2001:db8::7]:8080:80", "[2001:db8::7]:8080>80"),
            ("published=80,target=80,host_ip=::1", "[::1]:80>80"),
            ("0.0.0.0:8080:80", "0.0.0.0:8080>80"),
            ("[::]:8080:80", "[::]:8080>80"),
            ("6000-6002:5000-5002", "6000>5000 6001>5001 6002>5002"),
            ("published=8080,target=80,mode=host", "8080>80 here"),
            ("target=80,mode=ingress", "0>80"),
            (
                "published=53,target=53,protocol=udp,host_ip=10.0.0.1",
                "10.0.0.1:53/udp>53",
            ),
        ] {
            assert_eq!(read(text).as_deref(), Ok(ports), "{text}");
        }
        for text in [
            "",
            "80:0",
            "65536:1",
            "+80",
            "1:2:3",
            "80/sctp",
            "localhost:80:80",
            "1-2:3-5",
            "2-1:2-1",
            "published=1",
            "target=1,target=2",
        ] {
            assert_eq!(
                published_ports(text).map_err(|e| e.code()),
                Err(Code::BadField),
                "{text}"
            );
        }
    }

    #[test]
    fn invalid_environment_variable_is_not_echoed_in_the_error() {
        let error = environment_entry("1hunter2=x").expect_err("names do not start with a digit");
        assert!(!error.to_string().contains("hunter2"));
        assert!(environment_entry("HOME").is_err());
        assert_eq!(environment_entry("A="), Ok("A=".to_owned()));
    }

    #[test]
    fn env_file_error_names_the_line() {
        let entries = environment_file(b"# c\n\nA=1\n  B = \n").expect_err("'B ' is not a name");
        assert!(entries.to_string().contains("line 4"), "{entries}");
        assert_eq!(
            environment_file(b"A=1 # kept\nB=\"q\"\n"),
            Ok(vec!["A=1 # kept".into(), "B=\"q\"".into()])
        );
    }

    #[test]
    fn label_flag_with_an_invalid_key_is_rejected() {
        assert_eq!(
            label("a=b=c"),
            Ok(Label {
                key: "a".into(),
                value: "b=c".into()
            })
        );
        assert!(label("=b").is_err() && label("a b=c").is_err());
        assert_eq!(
            label(&format!("a={}", "x".repeat(256))).map_err(|e| e.code()),
            Err(Code::OverLimit)
        );
    }
}
