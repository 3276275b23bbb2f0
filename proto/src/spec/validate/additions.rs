//! Rejects the settings that a service cannot add. Release 0.1 has stored them, and such a service must stay editable.

use super::{FieldValidator, MAX_LIST_ENTRIES, quoted, with_field_paths};
use crate::wire::ServiceSpec;
use crate::{limits, template};

/// The capabilities that root has in the baseline sandbox. The launcher has the same list.
pub const DEFAULT_CAPABILITIES: &[&str] = &[
    "CHOWN",
    "DAC_OVERRIDE",
    "FOWNER",
    "FSETID",
    "KILL",
    "SETGID",
    "SETUID",
    "SETPCAP",
    "AUDIT_WRITE",
    "MKNOD",
    "NET_BIND_SERVICE",
    "SYS_CHROOT",
];

/// Returns whether a task can have a capability.
pub fn is_available_capability(name: &str) -> bool {
    name == "NET_RAW" || DEFAULT_CAPABILITIES.contains(&name)
}

/// Returns whether a host path names the socket of a container engine, which gives root access to the host.
pub fn is_engine_socket(path: &str) -> bool {
    let sockets = ["/docker.sock", "/podman.sock", "/containerd.sock"];
    sockets.iter().any(|socket| path.ends_with(socket))
}

impl FieldValidator {
    pub(super) fn check_additions(&mut self, spec: &ServiceSpec, current: &ServiceSpec) {
        for (field, name) in with_field_paths("capabilities", &spec.capabilities_added, MAX_LIST_ENTRIES) {
            if !is_available_capability(name) && !current.capabilities_added.contains(name) {
                let problem = format!("no sandbox allows the capability {}", quoted(name));
                self.add(
                    &field,
                    problem,
                    "remove it; only NET_RAW can be added to the defaults",
                );
            }
        }
        for (field, mount) in with_field_paths("bind_mounts", &spec.bind_mounts, limits::MAX_BIND_MOUNTS) {
            if is_engine_socket(&mount.source) && !current.bind_mounts.contains(mount) {
                let problem = "access to the engine's socket is root access to its host";
                self.add(
                    &field,
                    problem,
                    "to read the cluster's state, use x-cluster-api or --cluster-api",
                );
            }
        }
        if spec.ulimits != current.ulimits {
            self.check_ulimits(&spec.ulimits);
        }
        if spec.sysctls != current.sysctls || spec.host_network != current.host_network {
            self.check_sysctls(spec);
        }
        self.check_placeholders(spec, current);
    }

    /// Rejects the placeholders that Swarm would expand and a worker would not. Host names and volume names have their own rules.
    fn check_placeholders(&mut self, spec: &ServiceSpec, current: &ServiceSpec) {
        for (field, entry) in
            with_field_paths("environment", &spec.environment, limits::MAX_ENVIRONMENT_ENTRIES)
        {
            if let Some((name, value)) = entry.split_once('=')
                && !template::swarm_placeholders(value).all(template::has_placeholder)
                && !current.environment.contains(entry)
            {
                let known = template::NAMES.join(", ");
                let problem = format!("{} has a placeholder that is not one of {known}", quoted(name));
                self.add(&field, problem, "correct the placeholder, or write its value");
            }
        }
        for path in mount_paths(spec) {
            if template::swarm_placeholders(path).next().is_some()
                && mount_paths(current).all(|old| old != path)
            {
                let problem = format!(
                    "the path {} has a placeholder, which is not expanded in paths",
                    quoted(path)
                );
                self.add(
                    "mounts",
                    problem,
                    "for a directory per replica, use a volume with {{.Task.Slot}} in its name",
                );
                return;
            }
        }
    }
}

fn mount_paths(spec: &ServiceSpec) -> impl Iterator<Item = &String> {
    let binds = spec
        .bind_mounts
        .iter()
        .flat_map(|mount| [&mount.source, &mount.path]);
    binds
        .chain(spec.volumes.iter().map(|mount| &mount.path))
        .chain(spec.tmpfs.iter().map(|mount| &mount.path))
        .chain(spec.uploads.iter().map(|mount| &mount.path))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec::validate::{validate_change, validate_spec};
    use crate::template::TemplateValues;
    use crate::wire::{BindMount, Sysctl, Ulimit, VolumeMount};
    use crate::{NodeId, ServiceId, TaskId};

    fn edited(edit: impl FnOnce(&mut ServiceSpec)) -> ServiceSpec {
        let mut spec = ServiceSpec {
            name: "web".into(),
            image_name: "web:1".into(),
            ..ServiceSpec::default()
        };
        edit(&mut spec);
        spec
    }

    fn bind(source: &str, path: &str) -> ServiceSpec {
        edited(|spec| {
            spec.bind_mounts.push(BindMount {
                source: source.into(),
                path: path.into(),
                read_only: false,
            })
        })
    }

    #[test]
    fn every_swarm_placeholder_is_expanded_or_rejected() {
        let values = TemplateValues {
            service_id: Some(ServiceId::from_bytes([1; 16])),
            task_id: Some(TaskId::from_bytes([2; 16])),
            node_id: Some(NodeId::from_bytes([3; 16])),
            node_hostname: Some("node"),
            ..TemplateValues::default()
        };
        let others = [
            "{{ .Task.Slot }}",
            "{{- .Task.Slot -}}",
            "{{$.Task.Slot}}",
            "{{{.Task.Slot}}}",
            "{{.Service.Labels}}",
            "{{.Service.Labels.tier}}",
            "{{index .Service.Labels \"tier\"}}",
            "{{.Node.Platform.OS}}",
            "{{.Node.Platform.Architecture}}",
            "{{.Task.Slot | printf \"%2s\"}}",
            "{{with .Task}}{{.Slot}}{{end}}",
        ];
        for placeholder in template::NAMES.into_iter().chain(others) {
            let (name, path) = (format!("a{placeholder}"), format!("/{placeholder}"));
            let is_expanded = !values.expand(placeholder).contains("{{");
            let volume = VolumeMount {
                source: name.clone(),
                path: "/a".into(),
                ..VolumeMount::default()
            };
            for (spec, is_valid) in [
                (
                    edited(|spec| spec.environment.push(format!("A={name}"))),
                    is_expanded,
                ),
                (edited(|spec| spec.hostname.clone_from(&name)), is_expanded),
                (
                    edited(|spec| spec.volumes.push(volume)),
                    placeholder == crate::mount::SLOT_PLACEHOLDER,
                ),
                (bind(&path, "/a"), false),
                (bind("/a", &path), false),
            ] {
                assert_eq!(validate_spec(&spec).is_ok(), is_valid, "{spec:?}");
            }
        }
    }

    #[test]
    fn template_of_an_application_is_not_a_placeholder() {
        let spec = edited(|spec| spec.environment.push("A={{ .NodeID }}/{{.Event.Task}}".into()));
        assert_eq!(validate_spec(&spec), Ok(()));
    }

    #[test]
    fn service_keeps_a_setting_that_it_could_not_add() {
        for spec in [
            edited(|spec| spec.environment.push("A={{.Node.Role}}".into())),
            edited(|spec| spec.capabilities_added.push("SYS_ADMIN".into())),
            edited(|spec| {
                spec.ulimits.push(Ulimit {
                    name: "files".into(),
                    soft: 1,
                    hard: 1,
                })
            }),
            edited(|spec| {
                spec.ulimits.push(Ulimit {
                    name: "nofile".into(),
                    soft: 2,
                    hard: 1,
                })
            }),
            edited(|spec| {
                spec.sysctls.push(Sysctl {
                    name: "vm.swappiness".into(),
                    value: "1".into(),
                })
            }),
            edited(|spec| {
                spec.sysctls.push(Sysctl {
                    name: "fs.mqueue./../x".into(),
                    value: "1".into(),
                })
            }),
            bind("/run/docker.sock", "/a"),
            bind("/{{.Task.Slot}}", "/a"),
        ] {
            assert!(validate_change(&spec, Some(&edited(|_| ()))).is_err(), "{spec:?}");
            assert_eq!(validate_change(&spec, Some(&spec)), Ok(()));
        }
    }
}
