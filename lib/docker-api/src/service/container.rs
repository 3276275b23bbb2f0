//! The fields that describe a task's process and sandbox.

use bulkhead_proto::signal;
use bulkhead_proto::wire::{ExtraHost, HealthCheck, ServiceSpec, Sysctl, Ulimit};
use serde_json::{Value, json};

use super::{Field, Written, millis, nanos, set};
use crate::shape::Shape::{self, Amount, Count, Flag, Limit, List, Object, Pairs, Text, Unsupported, Word};
use crate::shape::{count, flag, items, labels, nonzero, sparse, text, texts};
use crate::{STACK_LABEL, view};

pub(super) const IMAGE: &str = "TaskTemplate.ContainerSpec.Image";

/// Defines a field of the container that is stored as it is. `$parse` reads its JSON value.
macro_rules! verbatim {
    ($key:literal, $shape:expr, $field:ident, $parse:ident) => {
        Field::new(
            concat!("TaskTemplate.ContainerSpec.", $key),
            $shape,
            &[stringify!($field)],
            |spec| nonzero(json!(spec.$field)),
            |value, spec| set(&mut spec.$field, $parse(value).into()),
        )
    };
}

pub(super) const FIELDS: &[Field] = &[
    Field::new(
        IMAGE,
        Text,
        &["image"],
        |spec| json!(spec.image_name),
        write_image,
    ),
    verbatim!("Command", List(&Text), command, texts),
    verbatim!("Args", List(&Text), arguments, texts),
    verbatim!("Env", List(&Text), environment, texts),
    verbatim!("Dir", Text, working_dir, text),
    verbatim!("User", Text, user, text),
    verbatim!("Groups", List(&Text), groups, texts),
    verbatim!("Hostname", Text, hostname, text),
    verbatim!("Init", Flag, init, flag),
    verbatim!("TTY", Flag, tty, flag),
    verbatim!("OpenStdin", Flag, open_stdin, flag),
    verbatim!("DNSConfig.Nameservers", List(&Text), dns, texts),
    verbatim!("DNSConfig.Search", List(&Text), dns_search, texts),
    verbatim!("DNSConfig.Options", List(&Text), dns_options, texts),
    Field::new(
        "TaskTemplate.ContainerSpec.Labels",
        Pairs,
        &["container_labels"],
        |spec| nonzero(json!(view::labels(&spec.container_labels, &spec.stack))),
        write_labels,
    ),
    Field::new(
        "TaskTemplate.ContainerSpec.ReadOnly",
        Flag,
        &[],
        |spec| spec.read_only.into(),
        write_read_only,
    ),
    Field::new(
        "TaskTemplate.ContainerSpec.StopSignal",
        Text,
        &["stop_signal"],
        |spec| {
            (spec.stop_signal > 0)
                .then(|| spec.stop_signal.to_string())
                .into()
        },
        write_stop_signal,
    ),
    Field::new(
        "TaskTemplate.ContainerSpec.StopGracePeriod",
        Amount,
        &["stop_grace"],
        |spec| nonzero(nanos(spec.stop_grace_ms)),
        // In a spec, 0 is the default.
        |value, spec| {
            set(
                &mut spec.stop_grace_ms,
                if value.is_null() { 0 } else { millis(value).max(1) },
            )
        },
    ),
    Field::new(
        "TaskTemplate.ContainerSpec.Healthcheck",
        HEALTH,
        &["health"],
        read_health,
        write_health,
    ),
    Field::new(
        "TaskTemplate.ContainerSpec.Hosts",
        List(&Text),
        &["extra_hosts"],
        read_hosts,
        write_hosts,
    ),
    Field::new(
        "TaskTemplate.ContainerSpec.Sysctls",
        Pairs,
        &["sysctls"],
        read_sysctls,
        write_sysctls,
    ),
    Field::new(
        "TaskTemplate.ContainerSpec.Ulimits",
        List(&Object(&[("Name", Text), ("Soft", Limit), ("Hard", Limit)])),
        &["ulimits"],
        read_ulimits,
        write_ulimits,
    ),
    Field::new(
        "TaskTemplate.ContainerSpec.CapabilityAdd",
        List(&Text),
        &["capabilities"],
        |spec| read_capabilities(&spec.capabilities_added),
        |value, spec| set(&mut spec.capabilities_added, capabilities(value)),
    ),
    Field::new(
        "TaskTemplate.ContainerSpec.CapabilityDrop",
        List(&Text),
        &[],
        |spec| read_capabilities(&spec.capabilities_dropped),
        |value, spec| set(&mut spec.capabilities_dropped, capabilities(value)),
    ),
    Field::new(
        "TaskTemplate.LogDriver",
        LOG_DRIVER,
        &[],
        |spec| spec.discard_logs.then(|| json!({ "Name": "none" })).into(),
        |value, spec| set(&mut spec.discard_logs, value["Name"] == "none"),
    ),
    Field::fixed("TaskTemplate.ContainerSpec.Privileges", PRIVILEGES),
    Field::fixed("TaskTemplate.ContainerSpec.Isolation", Word(&["default"])),
    Field::fixed(
        "TaskTemplate.ContainerSpec.OomScoreAdj",
        Unsupported("reserve memory instead"),
    ),
    Field::fixed("TaskTemplate.PluginSpec", Unsupported("use ContainerSpec")),
    Field::fixed(
        "TaskTemplate.NetworkAttachmentSpec",
        Unsupported("use ContainerSpec"),
    ),
    Field::new(
        "TaskTemplate.Runtime",
        Word(&["container"]),
        &[],
        |_| "container".into(),
        |_, _| Ok(()),
    )
    .always_reported(),
];

const HEALTH: Shape = Object(&[
    ("Test", List(&Text)),
    ("Interval", Amount),
    ("Timeout", Amount),
    ("StartPeriod", Amount),
    ("StartInterval", Amount),
    ("Retries", Count),
]);

const LOG_DRIVER: Shape = Object(&[
    ("Name", Word(&["none", "local", "json-file"])),
    (
        "Options",
        Unsupported("each node limits and rotates the logs itself"),
    ),
]);

const OWN_SANDBOX: Shape = Unsupported("every task has the cluster's own sandbox");
const PRIVILEGES: Shape = Object(&[
    ("CredentialSpec", Unsupported("it is for Windows")),
    // No task gets an SELinux label of its own, and every task has `no_new_privs`.
    (
        "SELinuxContext",
        Object(&[
            ("Disable", Flag),
            ("User", OWN_SANDBOX),
            ("Role", OWN_SANDBOX),
            ("Type", OWN_SANDBOX),
            ("Level", OWN_SANDBOX),
        ]),
    ),
    ("NoNewPrivileges", Flag),
    (
        "Seccomp",
        Object(&[("Mode", Word(&["default"])), ("Profile", OWN_SANDBOX)]),
    ),
    ("AppArmor", Object(&[("Mode", Word(&["default"]))])),
]);

fn write_image(value: &Value, spec: &mut ServiceSpec) -> Written {
    let pinned = format!("{}@{}", spec.image_name, view::digest(&spec.image_digest));
    if text(value) != pinned {
        text(value).clone_into(&mut spec.image_name);
        unpin_image(spec);
    }
    Ok(())
}

/// Lets the caller resolve the digest in the image's name, or the managers its tag.
pub(super) fn unpin_image(spec: &mut ServiceSpec) {
    spec.image_id.clear();
    spec.image_digest.clear();
}

fn write_labels(value: &Value, spec: &mut ServiceSpec) -> Written {
    if value[STACK_LABEL]
        .as_str()
        .is_some_and(|stack| stack != spec.stack)
    {
        return Err(format!(
            "{STACK_LABEL} must be the same as in the service's labels"
        ));
    }
    spec.container_labels = labels(value);
    spec.container_labels.retain(|label| label.key != STACK_LABEL);
    Ok(())
}

fn write_read_only(value: &Value, spec: &mut ServiceSpec) -> Written {
    // Clients in Go omit `false` when they send a spec back.
    spec.read_only = value
        .as_bool()
        .or(spec.read_only.filter(|is_read_only| !is_read_only));
    Ok(())
}

fn write_stop_signal(value: &Value, spec: &mut ServiceSpec) -> Written {
    let number = value
        .as_str()
        .map_or(Some(0), |name| signal::number(&name.to_uppercase()));
    set(
        &mut spec.stop_signal,
        number.ok_or("expected a signal such as SIGINT")?,
    )
}

fn read_health(spec: &ServiceSpec) -> Value {
    let Some(check) = &spec.health else {
        return Value::Null;
    };
    sparse(json!({
        "Test": check.docker_test(),
        "Interval": nanos(check.interval_ms),
        "Timeout": nanos(check.timeout_ms),
        "StartPeriod": nanos(check.start_period_ms),
        "StartInterval": nanos(check.start_interval_ms),
        "Retries": check.retries,
    }))
}

/// Writes a health check. An HTTP or TCP probe has no `Test`, like a check that is inherited from the image.
fn write_health(value: &Value, spec: &mut ServiceSpec) -> Written {
    let HealthCheck { http, tcp_port, .. } = spec.health.take().unwrap_or_default();
    let test: Vec<&str> = items(&value["Test"]).map(text).collect();
    if !test.is_empty() && (http.is_some() || tcp_port != 0) {
        return Err(
            "Test would erase the service's HTTP or TCP probe; change that with 'bulkhead service update'"
                .to_owned(),
        );
    }
    let command = match test[..] {
        [] | ["NONE"] => Vec::new(),
        ["CMD", _, ..] => test[1..].to_vec(),
        ["CMD-SHELL", _, ..] => [&["/bin/sh", "-c"], &test[1..]].concat(),
        _ => return Err("Test must be NONE, or CMD or CMD-SHELL followed by a command".to_owned()),
    };
    let check = HealthCheck {
        none: test == ["NONE"],
        command: command.into_iter().map(str::to_owned).collect(),
        http,
        tcp_port,
        interval_ms: millis(&value["Interval"]),
        timeout_ms: millis(&value["Timeout"]),
        retries: count(&value["Retries"]),
        start_period_ms: millis(&value["StartPeriod"]),
        start_interval_ms: millis(&value["StartInterval"]),
    };
    set(
        &mut spec.health,
        (check != HealthCheck::default()).then_some(check),
    )
}

fn read_hosts(spec: &ServiceSpec) -> Value {
    let lines = spec
        .extra_hosts
        .iter()
        .map(|ExtraHost { name, address }| format!("{address} {name}"));
    nonzero(Value::from_iter(lines))
}

fn write_hosts(value: &Value, spec: &mut ServiceSpec) -> Written {
    spec.extra_hosts.clear();
    for line in items(value) {
        let (address, names) = text(line)
            .trim()
            .split_once(char::is_whitespace)
            .ok_or("expected an address, followed by names")?;
        let hosts = names.split_whitespace().map(|name| ExtraHost {
            name: name.to_owned(),
            address: address.to_owned(),
        });
        spec.extra_hosts.extend(hosts);
    }
    Ok(())
}

fn read_sysctls(spec: &ServiceSpec) -> Value {
    let pairs = spec
        .sysctls
        .iter()
        .map(|Sysctl { name, value }| (name.as_str(), value.as_str()));
    nonzero(Value::from_iter(pairs))
}

fn write_sysctls(value: &Value, spec: &mut ServiceSpec) -> Written {
    let sysctls = labels(value).into_iter().map(|pair| Sysctl {
        name: pair.key,
        value: pair.value,
    });
    set(&mut spec.sysctls, sysctls.collect())
}

fn read_ulimits(spec: &ServiceSpec) -> Value {
    let mut sorted = Vec::from_iter(&spec.ulimits);
    sorted.sort_by_key(|limit| &limit.name);
    let limits = sorted.into_iter().map(|Ulimit { name, soft, hard }| {
        json!({ "Name": name, "Soft": Ulimit::docker_value(*soft), "Hard": Ulimit::docker_value(*hard) })
    });
    nonzero(Value::from_iter(limits))
}

fn write_ulimits(value: &Value, spec: &mut ServiceSpec) -> Written {
    let number = |limit: &Value| {
        if limit.is_null() {
            0
        } else {
            limit.as_u64().unwrap_or(u64::MAX)
        }
    };
    let limits = items(value).map(|limit| Ulimit {
        name: text(&limit["Name"]).to_owned(),
        soft: number(&limit["Soft"]),
        hard: number(&limit["Hard"]),
    });
    set(&mut spec.ulimits, limits.collect())
}

fn read_capabilities(names: &[String]) -> Value {
    let prefixed = |name: &String| {
        if name == "ALL" {
            name.clone()
        } else {
            format!("CAP_{name}")
        }
    };
    let mut names: Vec<String> = names.iter().map(prefixed).collect();
    names.sort_unstable();
    nonzero(names)
}

fn capabilities(value: &Value) -> Vec<String> {
    items(value)
        .map(|name| text(name).to_uppercase().trim_start_matches("CAP_").to_owned())
        .collect()
}
