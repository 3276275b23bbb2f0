//! The small grammars of a service's flags: labels, ports, constraints and environment.
//!
//! Managers check again; a mistake found here is found while the operator still looks at the line.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};

use bulkhead_proto::limits::{ENVIRONMENT_ENTRIES, ENVIRONMENT_ENTRY_BYTES, LABEL_CHARS};
use bulkhead_proto::port::HostPort;
use bulkhead_proto::selector;
use bulkhead_proto::text::{is_made_of, variable_name};
use bulkhead_proto::wire::{
    Constraint, FailureAction, Label, Overlap, PublishMode, PublishedPort, RestartCondition, Sandbox,
};

use crate::refusal::{Code, Refusal};

/// Bytes of an environment file: every entry at its limit would be an accident, not a configuration.
pub(crate) const ENVIRONMENT_FILE_BYTES: usize = 1 << 20;

pub(crate) fn refuse(place: &str, reason: String, help: &str) -> Refusal {
    Refusal::new(Code::BadField, place, reason, help)
}

/// What reads a text, as clap wants it.
pub(crate) fn flag<T: 'static>(
    read: fn(&str) -> Result<T, Refusal>,
) -> impl Fn(&str) -> Result<T, String> + Clone + Send + Sync + 'static {
    move |text| read(text).map_err(|refusal| refusal.one_line())
}

/// The words for what a message has as a number. Where none is for 0, which is the default, it is the last one.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Words(&'static [(&'static str, i32)]);

pub(crate) const RESTART_CONDITION: Words = Words(&[
    ("none", RestartCondition::None as i32),
    ("on-failure", RestartCondition::OnFailure as i32),
    ("any", RestartCondition::Any as i32),
]);
pub(crate) const FAILURE_ACTION: Words = Words(&[
    ("pause", FailureAction::Unspecified as i32),
    ("continue", FailureAction::Continue as i32),
    ("rollback", FailureAction::Rollback as i32),
]);
/// Whether the new task comes first.
pub(crate) const UPDATE_ORDER: Words = Words(&[("stop-first", 0), ("start-first", 1)]);
pub(crate) const OVERLAP: Words = Words(&[
    ("skip", Overlap::Unspecified as i32),
    ("wait", Overlap::Wait as i32),
    ("replace", Overlap::Replace as i32),
]);
pub(crate) const SANDBOX: Words = Words(&[
    ("restricted", Sandbox::Restricted as i32),
    ("baseline", Sandbox::Baseline as i32),
]);

impl Words {
    /// What is due where one of them is.
    pub(crate) fn due(self) -> String {
        let words: Vec<&str> = self.0.iter().map(|(word, _)| *word).collect();
        format!("one of {}", words.join(", "))
    }

    pub(crate) fn number(self, text: &str) -> Result<i32, String> {
        let known = self.0.iter().find(|(word, _)| *word == text);
        known.map(|(_, number)| *number).ok_or_else(|| self.due())
    }

    pub(crate) fn word(self, number: i32) -> &'static str {
        let of = |number: i32| self.0.iter().find(|(_, it)| *it == number);
        let known = of(number).or(of(0)).or(self.0.last());
        known.map_or("", |(word, _)| word)
    }

    /// [`Words::number`] as clap wants it.
    pub(crate) fn parser(self) -> impl Fn(&str) -> Result<i32, String> + Clone + Send + Sync + 'static {
        move |text| self.number(text)
    }
}

/// Reads `key=value`; `key` alone has an empty value.
pub(crate) fn label(text: &str) -> Result<Label, Refusal> {
    let (key, value) = text.split_once('=').unwrap_or((text, ""));
    if key.is_empty() || !is_made_of(key, "._-/") {
        let help = "write key=value, the key of letters, digits, '.', '_', '-' and '/'";
        return Err(refuse("label", format!("'{key}' is not a label's key"), help));
    }
    if key.len() > LABEL_CHARS || value.chars().count() > LABEL_CHARS {
        let reason = format!("key and value have at most {LABEL_CHARS} characters each");
        return Err(Refusal::new(Code::OverLimit, "label", reason, "shorten it"));
    }
    Ok(Label {
        key: key.to_owned(),
        value: value.to_owned(),
    })
}

/// Labels from names with texts.
pub(crate) fn labels(texts: &BTreeMap<String, String>) -> Vec<Label> {
    let label = |(key, value): (&String, &String)| Label {
        key: key.clone(),
        value: value.clone(),
    };
    texts.iter().map(label).collect()
}

/// [`label`] as clap wants it.
pub(crate) fn label_value(text: &str) -> Result<Label, String> {
    flag(label)(text)
}

/// Published ports as somebody wrote them: one, or several in a row.
#[derive(Debug, Default)]
pub(crate) struct Publish {
    /// Of the workers; nothing where none is said.
    pub(crate) host: Option<String>,
    /// Of the tasks.
    pub(crate) target: Option<String>,
    /// Of the workers, the one at which it answers.
    pub(crate) address: Option<String>,
    pub(crate) udp: bool,
    pub(crate) mode: PublishMode,
}

impl Publish {
    /// Reads `8080:80`, `127.0.0.1:8080:80`, `53:53/udp` or `6000-6002:5000-5002`.
    pub(crate) fn short(text: &str) -> Result<Self, String> {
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

    /// Reads `published=8080,target=80,mode=host`.
    fn long(text: &str) -> Result<Self, String> {
        let mut all = Self::default();
        for part in text.split(',') {
            let once = |slot: &mut Option<String>, value: &str| match slot.replace(value.to_owned()) {
                Some(_) => Err(format!("'{part}' repeats a key")),
                None => Ok(()),
            };
            match part.split_once('=') {
                Some(("published", value)) => once(&mut all.host, value)?,
                Some(("target", value)) => once(&mut all.target, value)?,
                Some(("host_ip", value)) => once(&mut all.address, value)?,
                Some(("mode", "ingress")) => all.mode = PublishMode::Unspecified,
                Some(("mode", "host")) => all.mode = PublishMode::Host,
                Some(("protocol", protocol)) => all.udp = is_udp(protocol)?,
                _ => return Err(format!("'{part}' is not understood")),
            }
        }
        Ok(all)
    }

    /// Each port of the workers with that of the tasks to which it leads; 0 where none is said.
    pub(crate) fn ports(&self) -> Result<Vec<PublishedPort>, String> {
        let targets = range(self.target.as_deref().ok_or("target is missing")?)?;
        let hosts = self.host.as_deref().map(range).transpose()?;
        if hosts.as_ref().is_some_and(|it| it.len() != targets.len()) {
            return Err("the two port ranges differ in length".to_owned());
        }
        let mut like = PublishedPort {
            udp: self.udp,
            mode: self.mode.into(),
            ..PublishedPort::default()
        };
        if let Some(text) = &self.address {
            like = like.on(address(text)?);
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

fn is_udp(protocol: &str) -> Result<bool, String> {
    match protocol {
        "tcp" => Ok(false),
        "udp" => Ok(true),
        other => Err(format!("'{other}' is neither tcp nor udp")),
    }
}

/// Reads a port as `--publish` has it, in its short or long form. Of the workers it is the same one unless said.
pub(crate) fn published_ports(text: &str) -> Result<Vec<PublishedPort>, Refusal> {
    let read = match text.contains('=') {
        true => Publish::long(text),
        false => Publish::short(text),
    };
    let ports = read.and_then(|mut it| {
        it.host = it.host.or_else(|| it.target.clone());
        it.ports()
    });
    let help =
        "write PORT:TASK_PORT, like 8080:80, 127.0.0.1:8080:80 or 53:53/udp, or published=8080,target=80";
    ports.map_err(|reason| refuse("publish", reason, help))
}

/// An address, of IPv6 with brackets or without.
fn address(text: &str) -> Result<IpAddr, String> {
    let bare = text.strip_prefix('[').and_then(|it| it.strip_suffix(']'));
    let address = bare.unwrap_or(text).parse();
    match address.map_err(|_| format!("'{text}' is not an IP address"))? {
        IpAddr::V6(Ipv6Addr::UNSPECIFIED) => Err(format!(
            "'{text}' is not one address: leave it out, and have the workers publish on it with --publish-address"
        )),
        address => Ok(address),
    }
}

/// One port, or several in a row like `6000-6002`.
fn range(text: &str) -> Result<std::ops::Range<u32>, String> {
    let port = |number: &str| match number.parse::<u16>() {
        Ok(port) if port > 0 && number.bytes().all(|b| b.is_ascii_digit()) => Ok(u32::from(port)),
        _ => Err(format!("'{number}' is not a port from 1 to 65535")),
    };
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let (first, last) = (port(first)?, port(last)?);
    match first <= last {
        true => Ok(first..last + 1),
        false => Err(format!("'{text}' is a range whose end is below its start")),
    }
}

/// Reads `53` or `53/udp`.
pub(crate) fn host_port(text: &str) -> Result<HostPort, String> {
    let port = text.strip_suffix("/udp").unwrap_or(text);
    match port.strip_suffix("/tcp").unwrap_or(port).parse() {
        Ok(port @ 1..) => Ok(HostPort::new(port, text.ends_with("/udp"))),
        _ => Err(format!(
            "'{text}' is not a valid port; write one like 80 or 53/udp"
        )),
    }
}

/// Reads what a node must meet, like `node.labels.zone==eu`.
pub(crate) fn constraint(text: &str) -> Result<Constraint, Refusal> {
    let help = "keys: node.id, node.name, node.hostname, node.role, node.labels.NAME";
    let read = text.parse::<bulkhead_proto::constraint::Constraint>();
    let read = read.map_err(|error| refuse("constraint", error.to_string(), help))?;
    Ok((&read).into())
}

/// A path from `/`, without detours, as something can be mounted there.
pub(crate) fn plain_path(place: &str, path: &str, help: &str) -> Result<String, Refusal> {
    let is_name = |part: &str| !matches!(part, "" | "." | "..") && !part.contains('\0');
    if path.starts_with('/') && path[1..].split('/').all(is_name) {
        return Ok(path.to_owned());
    }
    let reason = format!("'{path}' is not a plain absolute path");
    Err(refuse(place, reason, help))
}

/// The name of a service or network that is there, those of applications included.
pub(crate) fn member_name(text: &str) -> Result<String, String> {
    match selector::member_name(text) {
        Ok(()) => Ok(text.to_owned()),
        Err(error) => Err(format!("{error}; {}", error.hint())),
    }
}

/// The name of a secret or volume.
pub(crate) fn file_name(text: &str) -> Result<String, Refusal> {
    match selector::new_file_name(text) {
        Ok(()) => Ok(text.to_owned()),
        Err(error) => Err(refuse("name", error.to_string(), error.hint())),
    }
}

/// Checks `NAME=value`. A bare name is refused: what it takes from the operator's own environment is a leak.
pub(crate) fn environment_entry(text: &str) -> Result<String, Refusal> {
    let help = "write NAME=value; for what must stay secret use a secret";
    let Some(name) = variable_name(text).filter(|_| !text.contains('\0')) else {
        // The value may be what the operator should not have typed; it is not repeated.
        return Err(refuse("env", "an entry is not NAME=value".into(), help));
    };
    if text.len() > ENVIRONMENT_ENTRY_BYTES {
        let reason = format!("'{name}' is over {ENVIRONMENT_ENTRY_BYTES} bytes");
        let help = "pass a file in the image, or a secret";
        return Err(Refusal::new(Code::OverLimit, "env", reason, help));
    }
    Ok(text.to_owned())
}

/// Reads an environment file: one `NAME=value` on a line, `#` comments, values taken as they stand.
pub(crate) fn environment_file(content: &[u8]) -> Result<Vec<String>, Refusal> {
    let help = "is it the right file?";
    let binary = |_| refuse("env-file", "the file is not UTF-8".into(), help);
    let text = std::str::from_utf8(content).map_err(binary)?;
    let mut entries = Vec::new();
    for (number, line) in text.lines().enumerate() {
        let line = line.trim_start();
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let place = format!("env-file, line {}", number + 1);
        let on_line = |it: Refusal| Refusal::new(it.code(), place, it.one_line(), "correct that line");
        entries.push(environment_entry(line).map_err(on_line)?);
    }
    if entries.len() > ENVIRONMENT_ENTRIES {
        let reason = format!("{} entries; the limit is {ENVIRONMENT_ENTRIES}", entries.len());
        return Err(Refusal::new(Code::OverLimit, "env-file", reason, "pass fewer"));
    }
    Ok(entries)
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::port::before_port;

    use super::*;

    #[test]
    fn ports_have_a_short_and_a_long_form() {
        use PublishMode::Host;
        let read = |text: &str| {
            let one = |it: PublishedPort| {
                let mode = if it.mode() == Host { " here" } else { "" };
                let at = it.at().map(|at| before_port(at) + ":").unwrap_or_default();
                format!("{at}{}>{}{mode}", it.on_host(), it.target)
            };
            published_ports(text).map(|all| all.into_iter().map(one).collect::<Vec<_>>().join(" "))
        };
        for (text, ports) in [
            ("8080:80", "8080>80"),
            ("80", "80>80"),
            ("8080:80/tcp", "8080>80"),
            ("53:5353/udp", "53/udp>5353"),
            ("127.0.0.1:8080:80", "127.0.0.1:8080>80"),
            ("[2001:db8::7]:8080:80", "[2001:db8::7]:8080>80"),
            ("published=80,target=80,host_ip=::1", "[::1]:80>80"),
            ("0.0.0.0:8080:80", "8080>80"),
            ("6000-6002:5000-5002", "6000>5000 6001>5001 6002>5002"),
            ("published=8080,target=80,mode=host", "8080>80 here"),
            ("target=80,mode=ingress", "80>80"),
            (
                "published=53,target=53,protocol=udp,host_ip=10.0.0.1",
                "10.0.0.1:53/udp>53",
            ),
        ] {
            assert_eq!(read(text).as_deref(), Ok(ports), "{text}");
        }
        for text in [
            "",
            "0:80",
            "80:0",
            "65536:1",
            "+80",
            "1:2:3",
            "80/sctp",
            "localhost:80:80",
            "[::]:8080:80",
            "1-2:3",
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
    fn constraints_compare_known_keys() {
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

    #[test]
    fn a_refused_variable_is_not_repeated() {
        let refusal = environment_entry("1hunter2=x").expect_err("names do not start with a digit");
        assert!(!refusal.to_string().contains("hunter2"));
        assert!(environment_entry("HOME").is_err());
        assert_eq!(environment_entry("A="), Ok("A=".to_owned()));
    }

    #[test]
    fn an_environment_file_names_the_wrong_line() {
        let entries = environment_file(b"# c\n\nA=1\n  B = \n").expect_err("'B ' is not a name");
        assert!(entries.to_string().contains("line 4"), "{entries}");
        assert_eq!(
            environment_file(b"A=1 # kept\nB=\"q\"\n"),
            Ok(vec!["A=1 # kept".into(), "B=\"q\"".into()])
        );
    }

    #[test]
    fn labels_have_keys() {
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
