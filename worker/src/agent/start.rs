//! Translates an assignment and its image into the spec that the launcher is asked to start.

use super::assignment::{self, Assignment, Image};
use crate::calls::address;
use crate::calls::table::{LOOKOUT, Party, Services};
use crate::runtime::launched;
use bulkhead_launcher::message::{
    HostFolder, Limits, MAX_DESTINATIONS, Network, Options, Sandbox, TaskSpec, Tmpfs, Ulimit, Volume,
    WORKLOAD_API,
};
use bulkhead_proto::template::{self, Place};
use bulkhead_proto::{limits, wire};
use std::path::Path;

/// Places that the sandbox fills: what an image declares there has no effect.
const OURS: [&str; 5] = ["/proc", "/sys", "/dev", "/tmp", "/run/secrets"];
/// From SIGTERM to SIGKILL, unless the service says another time.
const STOP_GRACE_MS: u64 = limits::STOP_GRACE.as_secs() * 1_000;

/// Describes the task. `services` are those that tasks of this node call, or are of.
///
/// # Errors
/// Why the task cannot be described; it is rejected with this text.
pub fn task_spec(assignment: &Assignment, image: &Image, services: &Services) -> Result<TaskSpec, String> {
    let spec = &assignment.spec;
    let user = or_default(spec.user.clone(), image.config.user.clone());
    let sandbox = match spec.sandbox() {
        wire::Sandbox::Restricted => Sandbox::Restricted,
        wire::Sandbox::Baseline => Sandbox::Baseline,
        wire::Sandbox::Unspecified if starts_as_root(&user) || !spec.capabilities_added.is_empty() => {
            Sandbox::Baseline
        }
        wire::Sandbox::Unspecified => Sandbox::Restricted,
    };
    Ok(TaskSpec {
        task: launched(assignment.task),
        epoch: assignment.fence,
        layers: image
            .layers
            .iter()
            .map(|it| assignment::diff_id(it.diff))
            .collect(),
        argv: argv(assignment, image)?,
        env: environment(assignment, image)?,
        user,
        sandbox,
        writable: !spec.read_only.unwrap_or(sandbox == Sandbox::Restricted),
        workdir: folder(or_default::<&str>(&spec.working_dir, &image.config.working_dir)),
        hostname: host_name(&assignment.service_name, assignment.slot),
        tmpfs: spec.tmpfs.iter().map(tmpfs).collect(),
        volumes: volumes(assignment, image),
        host_folders: spec.host_folders.iter().map(host_folder).collect(),
        host_network: spec.host_network,
        options: options(spec),
        limits: task_limits(spec),
        secrets: assignment.given.iter().map(|it| it.file.clone()).collect(),
        stop_signal: or_default(spec.stop_signal, image.config.stop_signal),
        stop_grace_ms: or_default(spec.stop_grace_ms, STOP_GRACE_MS),
        network: network(assignment, services),
    })
}

/// Whether a task has more than its loopback: it calls somebody, others call it, or it publishes a port and sees its clients' addresses.
pub(super) fn has_network(assignment: &Assignment, services: &Services) -> bool {
    !assignment.spec.ports.is_empty() || takes_part(assignment, services)
}

fn takes_part(assignment: &Assignment, services: &Services) -> bool {
    let called = services.get(&assignment.service_name);
    let spec = &assignment.spec;
    let inside = !spec.calls.is_empty() || !spec.networks.is_empty();
    let calls = inside || !spec.egress.is_empty() || spec.workload_api || spec.sees_cluster;
    calls || called.is_some_and(|it| it.say.is_any())
}

fn network(assignment: &Assignment, services: &Services) -> Option<Network> {
    let party = Party::new(&assignment.service_name, &assignment.spec, services);
    has_network(assignment, services).then(|| Network {
        address: address::of_task(assignment.task),
        names_at: address::NAMES,
        open: party.open(services),
        // The name server has those for which there is no room.
        names: party.names.into_iter().take(MAX_DESTINATIONS).collect(),
        required: takes_part(assignment, services),
        workload_api: assignment.spec.workload_api,
    })
}

/// As `docker run` does: a command replaces entrypoint and command of the image, arguments replace its command only.
fn argv(assignment: &Assignment, image: &Image) -> Result<Vec<String>, String> {
    let spec = &assignment.spec;
    let (program, arguments) = match (spec.command.is_empty(), spec.arguments.is_empty()) {
        (false, _) => (&spec.command, &spec.arguments),
        (true, false) => (&image.config.entrypoint, &spec.arguments),
        (true, true) => (&image.config.entrypoint, &image.config.command),
    };
    let argv: Vec<String> = program.iter().chain(arguments).cloned().collect();
    match argv.is_empty() {
        true => Err(format!(
            "the image '{}' names no program; give one after `--`",
            image.name
        )),
        false => Ok(argv),
    }
}

/// The image's variables, in place of each the service's of the same name, then the service's others.
fn environment(assignment: &Assignment, image: &Image) -> Result<Vec<(String, String)>, String> {
    let spec = &assignment.spec;
    let api = format!("SPIFFE_ENDPOINT_SOCKET=unix://{WORKLOAD_API}");
    let lookout = format!("DOCKER_HOST=tcp://{}:{}", LOOKOUT.0, LOOKOUT.1);
    let ours = [(spec.workload_api, api), (spec.sees_cluster, lookout)];
    let ours = ours.into_iter().filter_map(|(has, entry)| has.then_some(entry));
    let own = spec.environment.iter().map(|it| filled(it, assignment));
    let mut variables: Vec<(String, String)> = Vec::new();
    for entry in image.config.environment.iter().cloned().chain(ours).chain(own) {
        let parts = entry.split_once('=').filter(|(name, _)| !name.is_empty());
        let Some((name, value)) = parts else {
            let entry: String = entry.chars().take(80).collect();
            return Err(format!("the environment entry '{entry}' has no '='"));
        };
        match variables.iter_mut().find(|(known, _)| known == name) {
            Some((_, old)) => value.clone_into(old),
            None => variables.push((name.to_owned(), value.to_owned())),
        }
    }
    Ok(variables)
}

/// With what container engines fill in for each task of a service.
pub(super) fn filled(text: &str, assignment: &Assignment) -> String {
    let (service, slot) = (&assignment.service_name, assignment.slot);
    let variable = |name: &str| {
        let mut entries = assignment.spec.environment.iter();
        let value = entries.find_map(|it| it.strip_prefix(name)?.strip_prefix('='));
        value.unwrap_or_default().to_owned()
    };
    template::fill(text, |place| {
        Some(match place {
            Place::Name("Service.ID") => assignment.service.to_string(),
            Place::Name("Service.Name") => service.clone(),
            Place::Name("Node.Hostname") => crate::description::host_name(),
            Place::Name("Task.ID") => assignment.task.to_string(),
            Place::Name("Task.Name") => format!("{service}.{slot}"),
            Place::Name("Task.Slot") => slot.to_string(),
            Place::Name(_) => return None,
            Place::Variable(name) => variable(name),
        })
    })
}

fn task_limits(spec: &wire::ServiceSpec) -> Limits {
    let asked = spec.limit.unwrap_or_default();
    Limits {
        memory_bytes: or_default(asked.memory_bytes, limits::TASK_MEMORY_BYTES),
        pids: or_default(asked.pids, limits::TASK_PIDS),
        // More than u32 thousandths is no limit on any machine.
        cpu_millis: u32::try_from(asked.cpu_millis).ok().filter(|millis| *millis > 0),
        log_bytes: limits::TASK_LOG_BYTES,
        ..Limits::default()
    }
}

fn options(spec: &wire::ServiceSpec) -> Options {
    let ulimit = |it: &wire::Ulimit| Ulimit {
        name: it.name.clone(),
        soft: it.soft,
        hard: it.hard,
    };
    let sysctls = spec.sysctls.iter();
    Options {
        capabilities_added: spec.capabilities_added.clone(),
        capabilities_dropped: spec.capabilities_dropped.clone(),
        init: spec.init,
        ulimits: spec.ulimits.iter().map(ulimit).collect(),
        sysctls: sysctls.map(|it| (it.name.clone(), it.value.clone())).collect(),
        shm_bytes: spec.shm_bytes,
    }
}

fn tmpfs(mount: &wire::TmpfsMount) -> Tmpfs {
    Tmpfs {
        path: mount.path.clone(),
        size_bytes: or_default(mount.size_bytes, limits::TASK_TMP_BYTES),
    }
}

fn host_folder(it: &wire::HostFolder) -> HostFolder {
    HostFolder {
        source: it.source.clone(),
        path: it.path.clone(),
        read_only: it.read_only,
    }
}

/// Those of the service, and one that goes with the task for each folder that the image declares and nothing else covers.
fn volumes(assignment: &Assignment, image: &Image) -> Vec<Volume> {
    let spec = &assignment.spec;
    let mut named = assignment.volumes.iter();
    let volumes = spec.volumes.iter().map(|it| {
        let named = if it.source.is_empty() { None } else { named.next() };
        Volume {
            volume: named.map(|it| assignment::volume(it.id)),
            bytes: named.and_then(|it| it.sized).map_or(0, |(bytes, _)| bytes),
            path: it.path.clone(),
            read_only: it.read_only,
        }
    });
    let mut volumes: Vec<Volume> = volumes.collect();
    for declared in &image.config.volumes {
        let path = folder(declared);
        let within = |folder: &str| Path::new(&path).starts_with(folder);
        let covered = OURS.iter().any(|ours| within(ours))
            || volumes.iter().any(|it| it.path == path)
            || spec.tmpfs.iter().any(|it| it.path == path)
            || spec.host_folders.iter().any(|it| within(&it.path));
        if !path.is_empty() && !covered && volumes.len() < limits::TASK_VOLUMES {
            volumes.push(Volume {
                volume: None,
                bytes: 0,
                path,
                read_only: false,
            });
        }
    }
    volumes
}

/// What was said; where nothing was, the default.
pub(crate) fn or_default<T: Default + PartialEq>(said: T, default: T) -> T {
    if said == T::default() { default } else { said }
}

/// Whether a program that starts as this user has to become another one by itself, as images of databases and web servers do.
fn starts_as_root(user: &str) -> bool {
    matches!(user.split(':').next(), Some("" | "0" | "root"))
}

/// A folder as container engines read it: from the root, without detours. Empty for the root itself.
fn folder(said: &str) -> String {
    let mut parts = Vec::new();
    for part in said.split('/') {
        match part {
            "" | "." => {}
            ".." => drop(parts.pop()),
            name => parts.push(name),
        }
    }
    parts.iter().map(|part| format!("/{part}")).collect()
}

/// `service-slot`, within the 63 characters of a label (RFC 1035): of a long name the end goes, not the slot.
fn host_name(service: &str, slot: u32) -> String {
    let slot = format!("-{slot}");
    let plain = service.replace('_', "-"); // some programs take no other host name
    let name: String = plain.chars().take(limits::NAME_CHARS - slot.len()).collect();
    name + &slot
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::agent::assignments::tests::{wire_image, wire_task};
    use bulkhead_launcher::message::SecretFile;

    fn spec_of(service: wire::ServiceSpec, config: wire::ImageConfig) -> Result<TaskSpec, String> {
        let mut task = wire_task(1, wire::DesiredState::Running);
        task.spec = Some(wire::ServiceSpec {
            image_id: vec![7; 16],
            ..service
        });
        let image = wire::Image {
            config: Some(config),
            ..wire_image()
        };
        let assignment = Assignment::try_from(task).expect("assignment");
        let image = Image::try_from(image).expect("image");
        task_spec(&assignment, &image, &Services::default())
    }

    fn words(text: &str) -> Vec<String> {
        text.split_whitespace().map(String::from).collect()
    }

    #[test]
    fn the_program_comes_from() {
        let cases = [
            ("", "", "/entry -e", "cmd", Some("/entry -e cmd")),
            ("", "a b", "/entry", "cmd", Some("/entry a b")),
            ("/other", "a", "/entry", "cmd", Some("/other a")),
            ("/other", "", "/entry", "cmd", Some("/other")),
            ("", "", "", "/cmd", Some("/cmd")),
            ("", "", "", "", None),
        ];
        for (command, arguments, entrypoint, image_command, expected) in cases {
            let service = wire::ServiceSpec {
                command: words(command),
                arguments: words(arguments),
                ..Default::default()
            };
            let config = wire::ImageConfig {
                entrypoint: words(entrypoint),
                command: words(image_command),
                ..Default::default()
            };
            let got = spec_of(service, config).map(|spec| spec.argv.join(" "));
            let none = "the image 'web:1' names no program; give one after `--`";
            let expected = expected.map(String::from).ok_or(none.to_owned());
            assert_eq!(got, expected);
        }
    }

    #[test]
    fn the_services_variables_replace_the_images_in_place() {
        let service = wire::ServiceSpec {
            command: words("/x"),
            environment: words("B=2=3 C="),
            ..Default::default()
        };
        let config = wire::ImageConfig {
            environment: words("B=1 A=1"),
            ..Default::default()
        };
        let spec = spec_of(service.clone(), config).expect("spec");
        let shown: Vec<_> = spec
            .env
            .iter()
            .map(|(name, value)| format!("{name}:{value}"))
            .collect();
        assert_eq!(shown, ["B:2=3", "A:1", "C:"]);
        for bad in ["novalue", "=x"] {
            let config = wire::ImageConfig {
                environment: words(bad),
                ..Default::default()
            };
            assert_eq!(
                spec_of(service.clone(), config),
                Err(format!("the environment entry '{bad}' has no '='"))
            );
        }
    }

    #[test]
    fn absent_limits_are_the_defaults() {
        let service = wire::ServiceSpec {
            command: words("/x"),
            tmpfs: vec![wire::TmpfsMount {
                path: "/data".into(),
                size_bytes: 0,
            }],
            secrets: vec![wire::SecretReference {
                secret_id: vec![5; 16],
                name: "password".into(),
                ..Default::default()
            }],
            ..Default::default()
        };
        let spec = spec_of(
            service,
            wire::ImageConfig {
                user: "app".into(),
                ..Default::default()
            },
        )
        .expect("spec");
        assert_eq!(spec.limits.memory_bytes, limits::TASK_MEMORY_BYTES);
        assert_eq!(
            (spec.limits.pids, spec.limits.cpu_millis),
            (limits::TASK_PIDS, None)
        );
        assert_eq!(spec.tmpfs[0].size_bytes, limits::TASK_TMP_BYTES);
        assert_eq!(
            spec.secrets,
            [SecretFile {
                name: "password".into(),
                ..Default::default()
            }]
        );
        assert_eq!((spec.user.as_str(), spec.hostname.as_str()), ("app", "web-1"));
    }

    #[test]
    fn the_sandbox_follows_from_the_user_unless_it_is_said() {
        use wire::Sandbox::{Baseline, Restricted, Unspecified};
        let cases = [
            ("", "", Unspecified, None, (Sandbox::Baseline, true)),
            ("", "root:root", Unspecified, None, (Sandbox::Baseline, true)),
            ("", "redis", Unspecified, None, (Sandbox::Restricted, false)),
            ("1000", "", Unspecified, None, (Sandbox::Restricted, false)),
            ("", "", Restricted, None, (Sandbox::Restricted, false)),
            ("", "", Unspecified, Some(true), (Sandbox::Baseline, false)),
            ("", "app", Baseline, None, (Sandbox::Baseline, true)),
            ("", "app", Unspecified, Some(false), (Sandbox::Restricted, true)),
        ];
        for (user, image_user, sandbox, read_only, expected) in cases {
            let service = wire::ServiceSpec {
                command: words("/x"),
                user: user.into(),
                sandbox: sandbox.into(),
                read_only,
                ..Default::default()
            };
            let config = wire::ImageConfig {
                user: image_user.into(),
                ..Default::default()
            };
            let spec = spec_of(service, config).expect("spec");
            assert_eq!((spec.sandbox, spec.writable), expected, "{user} {image_user}");
        }
    }

    #[test]
    fn a_folder_that_the_image_declares_goes_with_the_task_unless_something_is_there() {
        let mount = |source: &str, path: &str| wire::VolumeMount {
            source: source.into(),
            path: path.into(),
            read_only: false,
        };
        let service = wire::ServiceSpec {
            command: words("/x"),
            volumes: vec![mount("", "/own"), mount("", "/data")],
            tmpfs: vec![wire::TmpfsMount {
                path: "/fast".into(),
                size_bytes: 0,
            }],
            ..Default::default()
        };
        let config = wire::ImageConfig {
            volumes: words("/data/ /fast /var//log /proc /dev/shm / /tmp"),
            ..Default::default()
        };
        let spec = spec_of(service, config).expect("spec");
        let paths: Vec<&str> = spec.volumes.iter().map(|it| &*it.path).collect();
        assert_eq!(paths, ["/own", "/data", "/var/log"]);
        assert!(spec.volumes.iter().all(|it| it.volume.is_none()));
    }

    #[test]
    fn a_working_folder_is_read_as_container_engines_do() {
        for (said, meant) in [
            ("", ""),
            ("/", ""),
            ("/app/", "/app"),
            ("app", "/app"),
            ("/a/../b//c/.", "/b/c"),
        ] {
            assert_eq!(folder(said), meant, "{said}");
        }
    }

    #[test]
    fn a_host_name_is_one_label() {
        assert_eq!(host_name(&"x".repeat(63), 10_000).len(), 63);
        assert_eq!(host_name("shop_db_2", 1), "shop-db-2-1");
        assert!(host_name(&"x".repeat(63), 10_000).ends_with("x-10000"));
    }
}
