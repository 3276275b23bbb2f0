//! The launcher's requests, which an unprivileged worker sends to a process that runs as root.
//!
//! Whatever the launcher accepts must be safe to act on. The assertions here state that independently of the
//! launcher's own checks.

use std::collections::BTreeSet;
use std::path::{Component, Path};

use bulkhead_launcher::spec::validate;
use bulkhead_launcher_protocol::message::{LauncherMessage, Request, RequestEnvelope, TaskSpec};
use serde_json::{Value, json};

/// Test strings for the fields of a launcher request, both malicious and valid.
const STRINGS: &[&str] = &[
    "",
    ".",
    "..",
    "/",
    "//",
    "/.",
    "/..",
    "/a",
    "/a/",
    "/a/../b",
    "/a/./b",
    "a",
    "a/b",
    "../a",
    "-a",
    "a b",
    "a\nb",
    "/a\nb",
    "a\0b",
    "/a\0b",
    "a=b",
    "a:b",
    "é",
    "#",
    "/proc",
    "/proc/self/fd/3",
    "/procs",
    "//proc",
    "/sys/fs",
    "/dev",
    "/dev/null",
    "/dev/fuse",
    "/dev/../etc",
    "/run/secrets",
    "/run/secrets/a",
    "/workload-api.sock",
    "/data",
    "0",
    "-1",
    "+1",
    "65536",
    "4294967296",
    "0:0",
    ":",
    "127.0.0.1",
    "0.0.0.0",
    "::1",
    "SYS_ADMIN",
    "NET_RAW",
    "ALL",
    "nofile",
    "net.",
    "net..a",
    "net.a/../../kernel",
    "kernel.core_pattern",
    "kernel.semx",
    "vm.swappiness",
    "Baseline",
];
/// Boundary values for the numeric fields of a launcher request.
const NUMBERS: &[u64] = &[
    0,
    1,
    64,
    65,
    0o777,
    0o4755,
    4_096,
    65_534,
    65_535,
    65_536,
    100_001,
    4 << 20,
    (1 << 32) - 1,
    1 << 32,
    1 << 37,
    u64::MAX,
];

/// Decodes a request, and validates it as the launcher does.
pub(crate) fn request(bytes: &[u8]) {
    let _result = serde_json::from_slice::<LauncherMessage>(bytes);
    let Ok(envelope) = serde_json::from_slice::<RequestEnvelope>(bytes) else {
        return;
    };
    let encoded = serde_json::to_value(&envelope).expect("the request was decoded");
    assert_ids_are_file_names(&encoded);
    assert_eq!(
        serde_json::from_value::<RequestEnvelope>(encoded).ok().as_ref(),
        Some(&envelope)
    );
    let spec = match &envelope.request {
        Request::Start(spec) => &**spec,
        Request::Exec(exec) => &exec.process,
        _ => return,
    };
    if validate(spec).is_ok() {
        assert_process_is_safe(spec);
        assert_mounts_are_safe(spec);
        assert_names_are_single_words(spec);
    }
}

pub(crate) fn requests() -> Vec<Vec<u8>> {
    seed_requests()
        .iter()
        .map(|request| request.to_string().into_bytes())
        .collect()
}

/// Edits the fields of a valid request. Unlike a change to its text, this keeps the JSON well-formed, so most
/// inputs reach the validation. The first byte selects the request. Each further pair of bytes selects a field and
/// its new value.
pub(crate) fn edited_request(bytes: &[u8]) {
    let Some((seed, edits)) = bytes.split_first() else {
        return;
    };
    let mut edited = pick(&seed_requests(), *seed).clone();
    let mut pointers = Vec::new();
    collect_pointers(&edited, "", &mut pointers);
    for edit in edits.chunks_exact(2).take(8) {
        let choice = edit[1];
        match edited.pointer_mut(pick(&pointers, edit[0]).as_str()) {
            Some(Value::String(text)) => *text = (*pick(STRINGS, choice)).to_owned(),
            Some(Value::Number(number)) => *number = (*pick(NUMBERS, choice)).into(),
            Some(Value::Bool(flag)) => *flag = !*flag,
            Some(Value::Array(items)) if choice.is_multiple_of(2) => items.clear(),
            Some(Value::Array(items)) => items.extend(items.first().cloned()),
            Some(other) => *other = Value::Null,
            None => {} // an earlier edit removed the field
        }
    }
    request(edited.to_string().as_bytes());
}

pub(crate) fn edits() -> Vec<Vec<u8>> {
    vec![vec![0], vec![1], vec![0, 0, 0], vec![1, 0, 0], vec![2, 0, 0]]
}

fn pick<T>(choices: &[T], byte: u8) -> &T {
    &choices[usize::from(byte) % choices.len()]
}

/// Collects the JSON pointer (RFC 6901) of every value inside `value`.
fn collect_pointers(value: &Value, pointer: &str, all: &mut Vec<String>) {
    let fields = value.as_object().into_iter().flatten();
    let fields = fields.map(|(name, field)| (format!("{pointer}/{name}"), field));
    let items = value.as_array().into_iter().flatten().enumerate();
    for (pointer, inner) in fields.chain(items.map(|(at, item)| (format!("{pointer}/{at}"), item))) {
        collect_pointers(inner, &pointer, all);
        all.push(pointer);
    }
}

fn seed_requests() -> Vec<Value> {
    let layer = format!("sha256:{}", "0".repeat(64));
    let options = json!({
        "capabilities_added": ["NET_RAW"], "capabilities_dropped": ["CHOWN"], "init": true,
        "ulimits": [{ "name": "nofile", "soft": 1, "hard": 64 }],
        "sysctls": [["net.core.somaxconn", "1024"]], "groups": ["100"], "shm_bytes": 0,
        "resolver": {
            "qualified_name": "web.example", "own_names": ["web"], "extra_hosts": [["db", "192.0.2.1"]],
            "servers": ["192.0.2.53"], "search": ["example"], "options": ["ndots:2"],
        },
        "writable_system_directories": false, "image_volumes": ["/data/a"],
    });
    let network = json!({
        "address": "192.0.2.2", "dns_server": "192.0.2.3", "names": [["api", "192.0.2.4"]],
        "open": [{ "address": "192.0.2.4", "port": 53 }], "required": true, "workload_api": false,
    });
    let limits = json!({
        "memory_bytes": 0, "reserved_memory_bytes": 0, "pids": 0, "cpu_millis": 500, "cpu_weight": 100,
        "log_bytes": 1_048_576,
    });
    let secrets = json!([
        { "name": "key", "size": 1, "path": "", "owner": { "uid": 0, "gid": 0, "mode": 256 } },
        { "name": "config", "size": 1, "path": "/etc/app", "owner": null },
    ]);
    let bind_mounts = json!([
        { "source": "/srv", "path": "/host", "read_only": true },
        { "source": "/dev/fuse", "path": "/dev/fuse", "read_only": false },
    ]);
    let spec = json!({
        "task": "t", "epoch": 1, "layers": [layer], "argv": ["/app", "-v"], "env": [["A", "b"]],
        "user": "1000:1000", "workdir": "/srv", "hostname": "web-1",
        "tmpfs": [{ "path": "/cache", "size_bytes": 4_096 }],
        "volumes": [{ "volume": "v", "bytes": 0, "must_exist": false, "path": "/data", "read_only": false }],
        "bind_mounts": bind_mounts, "image_mounts": [{ "path": "/data/seed", "read_only": true }],
        "host_network": false, "sandbox": "Restricted", "writable": false, "options": options, "limits": limits,
        "secrets": secrets, "stop_signal": 15, "stop_grace_ms": 1_000, "network": network,
    });
    let typed = serde_json::from_value(spec.clone()).expect("the seed is a task spec");
    validate(&typed).expect("the launcher accepts the seed");
    let copy = json!({ "Out": { "path": "/" } });
    let requests = [
        json!({ "Start": spec }),
        json!({ "Exec": { "process": spec, "terminal": { "rows": 24, "columns": 80 }, "copy": null } }),
        json!({ "CopyVolume": { "volume": "v", "bytes": 0, "must_exist": true, "copy": copy, "pause_timeout_ms": 1 } }),
        json!({ "ChangeReplica": { "volume": "v", "epoch": 1, "operation": "Up" } }),
        json!({ "RemoveLayer": { "diff_id": layer } }),
        json!({ "Signal": { "task": "t", "signal": "Kill" } }),
        json!({ "InjectFault": { "task": "t", "fault": "Pause", "duration_ms": 1, "run_id": 1 } }),
        json!({ "AppendLog": { "task": "t", "text": "a\n" } }),
        json!({ "List": { "after": "t" } }),
    ];
    Vec::from(requests.map(|request| json!({ "id": 1, "request": request })))
}

/// Checks every id in a decoded request. The launcher uses ids as the names of directories and cgroups.
fn assert_ids_are_file_names(value: &Value) {
    for (name, field) in value.as_object().into_iter().flatten() {
        if let ("task" | "volume" | "diff_id" | "after", Some(id)) = (name.as_str(), field.as_str()) {
            assert!(
                is_word(id) && !id.contains('/') && !id.starts_with(['.', '-']),
                "{id:?}"
            );
        }
        assert_ids_are_file_names(field);
    }
    value
        .as_array()
        .into_iter()
        .flatten()
        .for_each(assert_ids_are_file_names);
}

fn assert_process_is_safe(spec: &TaskSpec) {
    assert!(!spec.layers.is_empty() && !spec.argv.is_empty());
    let variables = spec.env.iter().flat_map(|(name, value)| [name, value]);
    assert!(spec.argv.iter().chain(variables).all(|text| !text.contains('\0')));
    assert!(spec.env.iter().all(|(name, _)| !name.contains('=')));
    assert!(spec.workdir.is_empty() || is_normalized(&spec.workdir));
    assert!(!Path::new(&spec.workdir).starts_with("/proc"));
    let accounts = spec
        .user
        .split(':')
        .chain(spec.options.groups.iter().map(String::as_str));
    for id in accounts.filter_map(|account| account.parse::<i128>().ok()) {
        assert!((0..=65_535).contains(&id), "user or group {id}");
    }
    for capability in &spec.options.capabilities_added {
        assert!(
            !capability.contains("ADMIN") && capability != "ALL",
            "{capability}"
        );
    }
    for (name, _) in &spec.options.sysctls {
        let namespaced = ["net.", "fs.mqueue.", "kernel.msg", "kernel.sem", "kernel.shm"];
        assert!(
            namespaced.iter().any(|prefix| name.starts_with(prefix)),
            "{name:?}"
        );
        assert!(is_normalized(&format!("/{}", name.replace('.', "/"))), "{name:?}");
        assert!(!(spec.host_network && name.starts_with("net.")), "{name:?}");
    }
    assert!(!(spec.host_network && spec.network.is_some()));
}

fn assert_mounts_are_safe(spec: &TaskSpec) {
    let files = spec.secrets.iter().map(|file| file.path.as_str());
    let mut seen = BTreeSet::new();
    for path in spec.mount_points().chain(files.filter(|path| !path.is_empty())) {
        assert!(
            is_normalized(path) && path != "/" && seen.insert(path),
            "{path:?}"
        );
        for reserved in ["/proc", "/sys", "/dev", "/run/secrets"] {
            assert!(!Path::new(path).starts_with(reserved), "{path:?}");
        }
    }
    for mount in &spec.bind_mounts {
        assert!(
            (mount.is_nfs() || is_normalized(&mount.source)) && is_normalized(&mount.path),
            "{mount:?}"
        );
        assert_eq!(
            mount.is_device(),
            Path::new(&mount.path).starts_with("/dev"),
            "{mount:?}"
        );
        assert_ne!(mount.path, "/dev/null");
    }
    for file in &spec.secrets {
        assert!(
            Path::new(&file.name)
                .file_name()
                .is_some_and(|name| name == file.name.as_str()),
            "{file:?}"
        );
        let owner = file.owner.iter();
        assert!(
            owner
                .copied()
                .all(|owner| owner.mode <= 0o777 && owner.uid.max(owner.gid) <= 65_535),
            "{file:?}"
        );
    }
}

/// Checks the names that the launcher writes to `/etc/hosts` and `/etc/resolv.conf`.
fn assert_names_are_single_words(spec: &TaskSpec) {
    let resolver = &spec.options.resolver;
    let upstreams = spec.network.iter().flat_map(|network| &network.names);
    let names = (upstreams.map(|(name, _)| name))
        .chain(resolver.extra_hosts.iter().map(|(name, _)| name))
        .chain(&resolver.qualified_name)
        .chain(&resolver.own_names)
        .chain(&resolver.search)
        .chain(&resolver.options)
        .chain([&spec.hostname]);
    for name in names {
        assert!(is_word(name) && !name.contains('#'), "{name:?}");
    }
}

fn is_word(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_graphic())
}

/// Returns whether `path` is absolute and already in its shortest form.
fn is_normalized(path: &str) -> bool {
    let components = Path::new(path).components();
    let shortest: std::path::PathBuf = components.filter(|part| *part != Component::ParentDir).collect();
    path.starts_with('/') && !path.contains('\0') && shortest.as_os_str() == path
}
