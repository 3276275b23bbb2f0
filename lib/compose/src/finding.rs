//! Findings are the errors, denials and warnings for a stack file. Each has a location in the file, and all
//! are reported together.

use std::collections::BTreeMap;

use bulkhead_proto::text::printable;
use serde::{Serialize, Serializer};

use crate::location::SourceLocation;

/// Maximum number of messages of each severity that are reported for a stack file. Further messages usually
/// repeat the same problem.
const MAX_FINDINGS_PER_SEVERITY: usize = 200;

/// The severity of a problem that was found in a stack file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FindingSeverity {
    /// The file is invalid, and nothing is deployed.
    Error,
    /// The setting is denied. Nothing is deployed unless it is removed or an administrator grants it.
    Denied,
    /// The stack is deployed with a warning.
    Warned,
}

macro_rules! kinds {
    ($($(#[$doc:meta])* $name:ident = $text:literal, $severity:ident;)*) => {
        /// The kinds of problems that can be found in a stack file, with stable names for scripts.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub enum StackFileFindingKind { $($(#[$doc])* $name,)* }

        impl StackFileFindingKind {
            /// Returns the stable name of this kind of stack file problem, for scripts.
            pub(crate) const fn name(self) -> &'static str {
                match self { $(StackFileFindingKind::$name => $text,)* }
            }

            /// Returns the severity of this kind of stack file problem.
            pub(crate) const fn severity(self) -> FindingSeverity {
                match self { $(StackFileFindingKind::$name => FindingSeverity::$severity,)* }
            }
        }
    };
}

kinds! {
    /// The file is not valid YAML, or exceeds a limit.
    Syntax = "syntax", Error;
    /// A key occurs twice in one map.
    DuplicateKey = "duplicate-key", Error;
    /// An unknown key.
    UnknownKey = "unknown-key", Error;
    /// A known key that Bulkhead does not support.
    Unsupported = "unsupported", Error;
    /// A value of the wrong type, such as a list instead of a string.
    WrongType = "wrong-type", Error;
    /// An invalid value.
    BadValue = "bad-value", Error;
    /// A referenced file cannot be read.
    Unreadable = "unreadable-file", Error;
    /// A required variable is not set.
    RequiredVariable = "required-variable", Error;
    /// A `$` that does not start a valid variable.
    BadVariable = "bad-variable", Error;
    /// A service without an image.
    NoImage = "no-image", Error;
    /// A reference to an undefined service.
    UndefinedService = "undefined-service", Error;
    /// A reference to an undefined network.
    UndefinedNetwork = "undefined-network", Error;
    /// A reference to an undefined volume.
    UndefinedVolume = "undefined-volume", Error;
    /// A reference to an undefined config.
    UndefinedConfig = "undefined-config", Error;
    /// A reference to an undefined secret.
    UndefinedSecret = "undefined-secret", Error;
    /// Services that depend on each other in a cycle.
    DependencyCycle = "dependency-cycle", Error;
    /// A privileged container.
    Privileged = "privileged", Denied;
    /// An additional Linux capability.
    Capability = "capability", Denied;
    /// A host device.
    Device = "device", Denied;
    /// A security option that disables part of the sandbox.
    Unconfined = "unconfined", Denied;
    /// The service requests the host's network.
    HostNetwork = "host-network", Denied;
    /// The service requests a non-network namespace of the host or of another service.
    HostNamespace = "host-namespace", Denied;
    /// The service requests the network namespace of another service.
    SharedNetwork = "shared-network", Denied;
    /// The socket of the host's container engine.
    DockerSocket = "docker-socket", Denied;
    /// The service mounts the host's /proc or /sys.
    HostFigures = "host-figures", Denied;
    /// A bind mount of a host directory or file.
    BindMount = "bind-mount", Denied;
    /// The stack file refers to a local path that it may not read, such as one outside its directory.
    LocalPath = "local-path", Denied;
    /// The stack file reads an environment variable of the Bulkhead CLI, which may hold a credential.
    ReservedVariable = "reserved-variable", Denied;
    /// A network file system, which root would have to mount.
    NetworkFileSystem = "network-file-system", Denied;
    /// A password that anyone who can inspect the service can read.
    PasswordInEnvironment = "password-in-environment", Warned;
    /// An image without a fixed tag.
    Latest = "latest", Warned;
    /// A port that is reachable only from the task's own node.
    LoopbackPort = "loopback-port", Warned;
    /// A local path without `:ro` that is mounted read-only, because writes to it could not be kept.
    ReadOnlyMount = "read-only-mount", Warned;
    /// A service in a profile that is not enabled.
    Profile = "profile", Warned;
    /// A variable without a value.
    UnsetVariable = "unset-variable", Warned;
    /// A stack file with a default name is not read, because another file takes precedence.
    UnusedFile = "unused-file", Warned;
    /// A key that has no effect and is safe to ignore.
    Ignored = "ignored", Warned;
}

impl StackFileFindingKind {
    /// Returns the type of resource, such as "volume" or "secret", that a diagnostic about an undefined
    /// resource refers to.
    pub(crate) fn noun(self) -> &'static str {
        self.name().trim_start_matches("undefined-")
    }
}

impl Serialize for StackFileFindingKind {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_str(self.name())
    }
}

/// An error, a denied setting or a warning at one location in a stack file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct StackFileFinding {
    /// The name of the file that has the problem, if it is not the main stack file.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub file: String,
    /// The 1-based line, or 0 for the file as a whole.
    pub line: usize,
    /// The path of the key, like `services.web.ports[0]`.
    pub key: String,
    pub kind: StackFileFindingKind,
    /// The description of the problem.
    pub what: String,
    /// The suggested fix.
    pub help: String,
    /// Whether an administrator can allow the denied setting by creating a grant.
    #[serde(skip)]
    pub is_grantable: bool,
}

impl StackFileFinding {
    /// Formats this error or warning for display. `stack_file` is the name of the main stack file.
    pub fn render(&self, stack_file: &str) -> String {
        let file = if self.file.is_empty() {
            stack_file
        } else {
            &self.file
        };
        let key = match self.key.as_str() {
            "" => String::new(),
            key => format!(" {}:", printable(key)),
        };
        let line = match self.line {
            0 => String::new(),
            line => format!("{line}:"),
        };
        let first = format!("{}:{line}{key} {}", printable(file), printable(&self.what));
        match self.help.as_str() {
            "" => first,
            help => format!("{first}\n    {}", printable(help)),
        }
    }

    fn location(&self) -> (&str, usize, &str) {
        (&self.file, self.line, &self.key)
    }
}

/// Formats a stack file's warnings for display. Those that need no action are summarized in one line at the
/// end.
pub fn render_warnings(warnings: &[StackFileFinding], stack_file: &str) -> Vec<String> {
    let mut lines = Vec::new();
    let mut folded: BTreeMap<&str, usize> = BTreeMap::new();
    for warning in warnings {
        let topic = match warning.kind {
            StackFileFindingKind::Ignored => "keys without effect",
            StackFileFindingKind::Latest => "images without a fixed version",
            StackFileFindingKind::Profile => "services in other profiles",
            _ => {
                lines.push(warning.render(stack_file));
                continue;
            }
        };
        *folded.entry(topic).or_default() += 1;
    }
    if !folded.is_empty() {
        let topics: Vec<String> = folded
            .iter()
            .map(|(topic, count)| format!("{topic} ({count})"))
            .collect();
        let topics = topics.join(", ");
        lines.push(format!(
            "no action needed: {topics}; 'bulkhead stack validate' lists them"
        ));
    }
    lines
}

/// The problems that were found in a stack file, with at most one per location and kind.
#[derive(Debug, Default)]
pub(crate) struct StackFileFindings(Vec<StackFileFinding>);

impl StackFileFindings {
    /// Adds an error, warning or note about the stack file. Skips it if it is a duplicate, or if the limit
    /// for its severity has been reached.
    pub(crate) fn add(
        &mut self,
        kind: StackFileFindingKind,
        location: &SourceLocation,
        what: impl Into<String>,
        help: impl Into<String>,
    ) {
        let new = StackFileFinding {
            file: location.source.name.clone(),
            line: location.line,
            key: location.key(),
            kind,
            what: what.into(),
            help: help.into(),
            is_grantable: false,
        };
        let is_known =
            |finding: &StackFileFinding| finding.kind == kind && finding.location() == new.location();
        let same_severity = self
            .0
            .iter()
            .filter(|finding| finding.kind.severity() == kind.severity());
        if same_severity.count() < MAX_FINDINGS_PER_SEVERITY && !self.0.iter().any(is_known) {
            self.0.push(new);
        }
    }

    /// Marks the denied setting of this kind at this location as one that an administrator can allow with a grant.
    pub(crate) fn mark_grantable(&mut self, kind: StackFileFindingKind, location: &SourceLocation) {
        let location = (&*location.source.name, location.line, &*location.key());
        let mut all = self.0.iter_mut();
        if let Some(found) = all.find(|finding| finding.kind == kind && finding.location() == location) {
            found.is_grantable = true;
        }
    }

    /// Returns whether any problem in the stack file is an error.
    pub(crate) fn has_errors(&self) -> bool {
        self.0
            .iter()
            .any(|finding| finding.kind.severity() == FindingSeverity::Error)
    }

    /// Returns whether the stack was denied access to a local path, so that parts of the stack may not have
    /// been loaded.
    pub(crate) fn has_denied_path(&self) -> bool {
        self.0
            .iter()
            .any(|finding| finding.kind == StackFileFindingKind::LocalPath)
    }

    /// Returns whether a problem has already been reported at this location in the stack file.
    pub(crate) fn has(&self, location: &SourceLocation) -> bool {
        let location = (&*location.source.name, location.line, &*location.key());
        self.0.iter().any(|finding| finding.location() == location)
    }

    /// Returns the stack file's problems of one severity, sorted by file and line.
    pub(crate) fn with_severity(&self, severity: FindingSeverity) -> Vec<StackFileFinding> {
        let mut all = self.0.clone();
        all.retain(|finding| finding.kind.severity() == severity);
        all.sort_by(|one, other| one.location().cmp(&other.location()));
        all
    }
}
