//! Validates what a service's tasks run: the image, the command, the environment, the user and the sandbox.

use std::collections::BTreeSet;

use super::{FieldValidator, MAX_LIST_ENTRIES, TMPFS_BYTES, is_word, quoted, with_field_paths};
use crate::limits;
use crate::text::{is_printable, variable_name};
use crate::wire::{self, ServiceSpec};

/// The names of the resource limits, separated by whitespace.
pub const ULIMIT_NAMES: &str =
    "as core cpu data fsize locks memlock msgqueue nice nofile nproc rss rtprio rttime sigpending stack";
/// The sysctls that belong to a task's own namespaces, separated by whitespace. An entry that ends with a dot is a prefix.
pub const NAMESPACED_SYSCTLS: &str =
    "net. fs.mqueue. kernel.msgmax kernel.msgmnb kernel.msgmni kernel.sem kernel.shmall kernel.shmmax
    kernel.shmmni kernel.shm_rmid_forced";

impl FieldValidator {
    pub(super) fn check_image(&mut self, name: &str) {
        if name.is_empty() || name.contains(char::is_whitespace) || !is_printable(name) {
            let problem = format!("{} is not a valid image name", quoted(name));
            self.add("image", problem, "use NAME:TAG, as shown by `image ls`");
        }
        self.at_most("image", name.chars().count(), limits::MAX_IMAGE_REFERENCE_CHARS);
    }

    pub(super) fn check_platform(&mut self, name: &str) {
        if !name.is_empty() && crate::platform::parse(name).as_deref() != Ok(name) {
            let problem = format!("{} is not a valid platform", quoted(name));
            self.add("platform", problem, "use linux/amd64 or linux/arm64");
        }
    }

    /// Checks that the pull policy is safe to store and to print. Only clients interpret it.
    pub(super) fn check_pull_policy(&mut self, policy: &str) {
        if policy.len() > limits::MAX_NAME_CHARS || !is_printable(policy) {
            let problem = format!("{} is not a valid pull policy", quoted(policy));
            self.add(
                "pull_policy",
                problem,
                "use a policy such as always, missing or daily",
            );
        }
    }

    pub(super) fn check_command(&mut self, field: &str, words: &[String]) {
        self.check_arguments(field, words);
        if words.first().is_some_and(String::is_empty) {
            let hint = "specify an executable, or omit the command to use the image's default";
            self.add(field, "the executable name is empty", hint);
        }
    }

    pub(super) fn check_arguments(&mut self, field: &str, words: &[String]) {
        for (field, word) in self.checked_entries(field, words, limits::MAX_ARGUMENTS) {
            self.check_exec_string(&field, word, limits::MAX_ARGUMENT_BYTES);
        }
    }

    pub(super) fn check_environment(&mut self, entries: &[String]) {
        let mut names = BTreeSet::new();
        for (field, entry) in self.checked_entries("environment", entries, limits::MAX_ENVIRONMENT_ENTRIES) {
            let name = variable_name(entry);
            if name.is_none() {
                let hint = "use NAME=value; pass confidential values as secrets";
                self.add(&field, "not in the form NAME=value", hint);
            }
            self.check_exec_string(&field, entry, limits::MAX_ENVIRONMENT_ENTRY_BYTES);
            if let Some(name) = name {
                self.check_unique(names.insert(name), &field, name);
            }
        }
    }

    /// Checks `user` or `user:group`. Each part is a numeric id or a name defined in the image.
    pub(super) fn check_user(&mut self, user: &str) {
        if !user.is_empty() && !user.splitn(2, ':').all(is_account) {
            let hint = "use USER or USER:GROUP, each a name defined in the image or an id from 0 to 65534";
            self.add("user", format!("{} is not a valid user", quoted(user)), hint);
        }
    }

    pub(super) fn check_groups(&mut self, groups: &[String]) {
        for (field, group) in self.checked_entries("groups", groups, MAX_LIST_ENTRIES) {
            if !is_account(group) {
                let hint = "use a name defined in the image, or an id from 0 to 65534";
                self.add(&field, format!("{} is not a valid group", quoted(group)), hint);
            }
        }
    }

    /// Checks the process settings.
    pub(super) fn check_process(&mut self, spec: &ServiceSpec) {
        if !matches!(&*spec.working_dir, "" | "/") {
            self.check_clean_path("working_dir", &spec.working_dir);
        }
        if spec.stop_signal > 64 {
            let problem = format!("{} is not a valid signal", spec.stop_signal);
            self.add("stop_signal", problem, "use 1 to 64");
        }
        if spec.sandbox() == wire::Sandbox::Restricted && !spec.capabilities_added.is_empty() {
            let hint = "use the sandbox 'baseline', or do not add capabilities";
            self.add(
                "capabilities",
                "the sandbox 'restricted' does not allow capabilities",
                hint,
            );
        }
        self.at_most("shm_size", spec.shm_bytes, *TMPFS_BYTES.end());
        self.check_len("ulimits", &spec.ulimits, MAX_LIST_ENTRIES);
        self.check_len("sysctls", &spec.sysctls, MAX_LIST_ENTRIES);
        self.check_len("capabilities", &spec.capabilities_added, MAX_LIST_ENTRIES);
        self.check_len("capabilities", &spec.capabilities_dropped, MAX_LIST_ENTRIES);
    }

    pub(super) fn check_ulimits(&mut self, ulimits: &[wire::Ulimit]) {
        for (field, limit) in with_field_paths("ulimits", ulimits, MAX_LIST_ENTRIES) {
            if !ULIMIT_NAMES.split_whitespace().any(|name| name == limit.name) {
                let problem = format!("{} is not a resource limit", quoted(&limit.name));
                self.add(&field, problem, "use a name such as nofile, nproc or memlock");
            } else if limit.soft > limit.hard {
                self.add(
                    &field,
                    "the soft limit exceeds the hard limit",
                    "raise the hard limit",
                );
            }
        }
    }

    pub(super) fn check_sysctls(&mut self, spec: &ServiceSpec) {
        for (field, sysctl) in with_field_paths("sysctls", &spec.sysctls, MAX_LIST_ENTRIES) {
            let name = sysctl.name.as_str();
            let covers = |entry: &str| name == entry || entry.ends_with('.') && name.starts_with(entry);
            if !NAMESPACED_SYSCTLS.split_whitespace().any(covers)
                || name
                    .split('.')
                    .any(|part| part.is_empty() || !crate::text::is_alphanumeric_or(part, "_-"))
                || spec.host_network && name.starts_with("net.")
            {
                let problem = format!("{} is not a sysctl of the task's own namespaces", quoted(name));
                self.add(
                    &field,
                    problem,
                    "remove it, and set it on the hosts of the workers",
                );
            }
        }
    }

    /// Checks a string that is passed to `execve`: an argument or an environment variable.
    fn check_exec_string(&mut self, field: &str, text: &str, max_bytes: usize) {
        self.at_most(field, text.len(), max_bytes);
        if text.contains('\0') {
            self.add(
                field,
                "contains a NUL byte",
                "remove it: the kernel does not accept NUL bytes",
            );
        }
    }
}

/// Returns whether `text` is the name or the numeric id of a user or group.
fn is_account(text: &str) -> bool {
    let is_number = text.bytes().all(|b| b.is_ascii_digit());
    is_word(text, limits::MAX_NAME_CHARS)
        && (!is_number || text.parse::<u32>().is_ok_and(|id| id <= limits::MAX_USER_ID))
}
