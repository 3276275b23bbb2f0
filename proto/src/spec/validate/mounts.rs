//! Validates what a service mounts: tmpfs mounts, volumes, host paths, configs and secrets.

use std::collections::BTreeSet;

use super::{
    CLEAN_PATH_HINT, FieldValidator, MAX_LIST_ENTRIES, TMPFS_BYTES, is_clean_path, is_host_path, is_word,
    quoted,
};
use crate::grant::{is_device, is_valid_device_target};
use crate::mount::{SHM_PATH, SLOT_PLACEHOLDER};
use crate::wire::{self, ServiceSpec};
use crate::{limits, nfs, selector};

const MAX_TMPFS_MOUNTS: usize = 16;
/// Mount points that the sandbox reserves in every task.
const RESERVED_PATHS: [&str; 5] = ["/proc", "/sys", "/dev", "/run/secrets", "/workload-api.sock"];

impl FieldValidator {
    /// Checks tmpfs mounts, volumes and bind mounts, and returns their mount points.
    pub(super) fn check_mounts<'a>(&mut self, spec: &'a ServiceSpec) -> BTreeSet<&'a String> {
        let mut paths = BTreeSet::new();
        for (field, mount) in self.checked_entries("tmpfs", &spec.tmpfs, MAX_TMPFS_MOUNTS) {
            self.check_tmpfs(&field, mount, spec);
            self.check_unique(paths.insert(&mount.path), &field, &mount.path);
        }
        let mut mounted_once = |check: &mut Self, field: &str, path: &'a String| {
            if !paths.insert(path) {
                check.add(
                    field,
                    format!("{} is mounted twice", quoted(path)),
                    "remove the duplicate",
                );
            }
        };
        for (field, mount) in self.checked_entries("volumes", &spec.volumes, limits::MAX_TASK_VOLUMES) {
            self.check_mount_point(&field, &mount.path);
            mounted_once(self, &field, &mount.path);
            let longest = mount
                .source
                .replacen(SLOT_PLACEHOLDER, &limits::MAX_REPLICAS.to_string(), 1);
            if !longest.is_empty() && selector::validate_new_file_name(&longest).is_err() {
                let problem = format!("{} is not a valid volume name", quoted(&mount.source));
                let hint = "use at most 63 letters, digits, '_', '.' and '-', and optionally one {{.Task.Slot}} for \
                 the replica's number";
                self.add(&field, problem, hint);
            }
        }
        for (field, directory) in
            self.checked_entries("bind_mounts", &spec.bind_mounts, limits::MAX_BIND_MOUNTS)
        {
            if !is_device(&directory.source) {
                self.check_mount_point(&field, &directory.path);
            } else if !is_clean_path(&directory.path) || !is_valid_device_target(&directory.path) {
                let problem = format!("{} is not a valid path for a device", quoted(&directory.path));
                let hint = "choose a path in /dev, such as the device's path on the host, other than the standard devices of a task";
                self.add(&field, problem, hint);
            }
            if nfs::is_nfs(&directory.source) {
                if let Err(error) = nfs::validate(&directory.source) {
                    self.add(&field, error.to_string(), error.hint());
                }
            } else if !is_host_path(&directory.source) {
                let problem = format!(
                    "{} is not a normalized absolute host path",
                    quoted(&directory.source)
                );
                self.add(&field, problem, CLEAN_PATH_HINT);
            }
            mounted_once(self, &field, &directory.path);
        }
        for (field, mount) in self.checked_entries("uploads", &spec.uploads, limits::MAX_UPLOAD_MOUNTS) {
            self.check_mount_point(&field, &mount.path);
            mounted_once(self, &field, &mount.path);
        }
        paths
    }

    fn check_tmpfs(&mut self, field: &str, mount: &wire::TmpfsMount, spec: &ServiceSpec) {
        if mount.path != SHM_PATH {
            self.check_mount_point(field, &mount.path);
        } else if spec.shm_bytes != 0 {
            let problem = format!("a tmpfs at {SHM_PATH} conflicts with shm_size");
            self.add(field, problem, "remove shm_size, and give the tmpfs a size");
        }
        if mount.size_bytes != 0 && !TMPFS_BYTES.contains(&mount.size_bytes) {
            let problem = format!("size of {} bytes is out of range", mount.size_bytes);
            self.add(field, problem, "use 4 KiB to 64 GiB");
        }
        if let Some(mode) = mount.mode.filter(|mode| *mode > wire::TmpfsMount::MAX_MODE) {
            self.add(
                field,
                format!("mode {mode:o} is out of range"),
                "use a mode up to 7777 in octal",
            );
        }
        if mount.uid.max(mount.gid) > limits::MAX_USER_ID {
            let problem = format!("uid {} or gid {} is out of range", mount.uid, mount.gid);
            self.add(field, problem, "use ids from 0 to 65534");
        }
    }

    /// Checks configs and secrets. `paths` holds the mount points that are already in use.
    pub(super) fn check_files<'a>(&mut self, spec: &'a ServiceSpec, mut paths: BTreeSet<&'a String>) {
        let secrets = self.checked_entries("secrets", &spec.secrets, MAX_LIST_ENTRIES);
        for (field, config) in self.checked_entries("configs", &spec.configs, MAX_LIST_ENTRIES) {
            self.check_mount_point(&field, &config.path);
            self.check_unique(paths.insert(&config.path), &field, &config.path);
            self.check_owner(&field, config.owner);
        }
        let mut names = BTreeSet::new();
        let mut tls_ports = BTreeSet::new();
        for (field, secret) in secrets {
            let name = &secret.name;
            let port = secret.tls_port;
            if !is_word(name, limits::MAX_LABEL_CHARS) || name == "." || name == ".." {
                let problem = format!("{} is not a valid file name for a secret", quoted(name));
                self.add(&field, problem, "use letters, digits, '.', '_' and '-'");
            }
            if !secret.path.is_empty() {
                self.check_mount_point(&field, &secret.path);
                self.check_unique(paths.insert(&secret.path), &field, &secret.path);
            }
            self.check_owner(&field, secret.owner);
            if port == 0 && secret.path.is_empty() && !names.insert(name) {
                let problem = format!("two secrets would be mounted at /run/secrets/{name}");
                self.add(&field, problem, "give one of them another name");
            }
            if port != 0
                && !spec
                    .ports
                    .iter()
                    .any(|published| published.host == port && !published.udp && !published.assigned)
            {
                let problem = format!(
                    "cannot terminate TLS on port {port}, which the service does not publish as a fixed port"
                );
                let hint = "use the published port, such as tls=443 with --publish 443:8080, or remove the \
                 certificate with --secret-rm";
                self.add(&field, problem, hint);
            }
            if port != 0 && !tls_ports.insert(port) {
                let problem = format!("port {port} has two certificates");
                self.add(
                    &field,
                    problem,
                    "remove one; a certificate can cover several hostnames",
                );
            }
        }
    }

    fn check_owner(&mut self, field: &str, owner: Option<wire::FileOwner>) {
        let wire::FileOwner { uid, gid, mode } = owner.unwrap_or_default();
        if uid.max(gid) > limits::MAX_USER_ID || mode > 0o777 {
            let problem = format!("uid {uid}, gid {gid} or mode {mode:o} is out of range");
            self.add(field, problem, "use ids from 0 to 65534, and a mode up to 0777");
        }
    }

    /// Checks that a path is a valid mount point.
    fn check_mount_point(&mut self, field: &str, path: &str) {
        self.check_clean_path(field, path);
        if RESERVED_PATHS.iter().any(|directory| is_within(path, directory)) {
            let problem = format!("{} is reserved by the sandbox", quoted(path));
            let hint = "choose a path outside of /proc, /sys, /dev, /run/secrets and /workload-api.sock";
            self.add(field, problem, hint);
        }
    }
}

fn is_within(path: &str, directory: &str) -> bool {
    path.strip_prefix(directory)
        .is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}
