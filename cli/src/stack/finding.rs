//! Findings are the errors, refusals and warnings of a stack file. Each has its place in the file, and all are reported together.

use bulkhead_proto::text::printable;
use serde::{Serialize, Serializer};

use super::yaml::Place;

/// Findings of each weight that one answer has. More are one kind of mistake, made often.
const MOST: usize = 200;

/// What follows from a finding.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Weight {
    /// The file is wrong: nothing is deployed.
    Error,
    /// Nothing is deployed unless an operator grants it.
    Refused,
    /// It is deployed, and said.
    Warned,
}

macro_rules! kinds {
    ($($(#[$doc:meta])* $name:ident = $text:literal, $weight:ident;)*) => {
        /// Kinds of findings, as scripts read them.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub(crate) enum Kind { $($(#[$doc])* $name,)* }

        impl Kind {
            /// Its stable name.
            pub(crate) const fn name(self) -> &'static str {
                match self { $(Kind::$name => $text,)* }
            }

            /// What follows from it.
            pub(crate) const fn weight(self) -> Weight {
                match self { $(Kind::$name => Weight::$weight,)* }
            }
        }
    };
}

kinds! {
    /// It is not YAML, or over a limit.
    Syntax = "syntax", Error;
    /// A key stands twice in one map.
    DuplicateKey = "duplicate-key", Error;
    /// No such key is known there.
    UnknownKey = "unknown-key", Error;
    /// The key is known, and this cluster has nothing like it.
    Unsupported = "unsupported", Error;
    /// A list where a text is due, and the like.
    WrongType = "wrong-type", Error;
    /// A value that means nothing there.
    BadValue = "bad-value", Error;
    /// A file that the stack file names cannot be read.
    Unreadable = "unreadable-file", Error;
    /// A variable that has to be set.
    RequiredVariable = "required-variable", Error;
    /// A `$` that begins no variable.
    BadVariable = "bad-variable", Error;
    /// A service without an image.
    NoImage = "no-image", Error;
    /// A service that the file does not have.
    UndefinedService = "undefined-service", Error;
    /// The same of a network.
    UndefinedNetwork = "undefined-network", Error;
    /// The same of a volume.
    UndefinedVolume = "undefined-volume", Error;
    /// The same of a config.
    UndefinedConfig = "undefined-config", Error;
    /// The same of a secret.
    UndefinedSecret = "undefined-secret", Error;
    /// Services that wait for each other.
    DependencyCycle = "dependency-cycle", Error;
    /// Everything that a sandbox keeps away.
    Privileged = "privileged", Refused;
    /// A capability of the kernel's.
    Capability = "capability", Refused;
    /// A device of the host's.
    Device = "device", Refused;
    /// A filter that is turned off.
    Unconfined = "unconfined", Refused;
    /// The host's network.
    HostNetwork = "host-network", Refused;
    /// Another namespace of the host's, or of another service.
    HostNamespace = "host-namespace", Refused;
    /// The network of another service.
    SharedNetwork = "shared-network", Refused;
    /// The socket that commands a host's container engine.
    DockerSocket = "docker-socket", Refused;
    /// What the kernel says of the host.
    HostFigures = "host-figures", Refused;
    /// A folder or file of the host's.
    HostFolder = "host-folder", Refused;
    /// A file system that root would mount from the network.
    NetworkFileSystem = "network-file-system", Refused;
    /// A constraint that no worker meets.
    ManagerOnly = "manager-only", Warned;
    /// A password that everybody can read who may look at the service.
    PasswordInEnvironment = "password-in-environment", Warned;
    /// An image that is another one tomorrow.
    Latest = "latest", Warned;
    /// A port that only programs on the task's own node reach.
    LoopbackPort = "loopback-port", Warned;
    /// Files beside the stack file that tasks write into copies of.
    WritableCopy = "writable-copy", Warned;
    /// A service of a profile that was not asked for.
    Profile = "profile", Warned;
    /// A variable without a value.
    UnsetVariable = "unset-variable", Warned;
    /// A key that has no effect here, and whose absence does no harm.
    Ignored = "ignored", Warned;
}

impl Kind {
    /// What is undefined, for the kinds that say so: "volume", "secret" and so on.
    pub(super) fn noun(self) -> &'static str {
        self.name().trim_start_matches("undefined-")
    }
}

impl Serialize for Kind {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_str(self.name())
    }
}

/// One of them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct Finding {
    /// The file, if it is not the stack file itself.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) file: String,
    /// From 1; 0: the file as a whole.
    pub(crate) line: usize,
    /// The path of the key, like `services.web.ports[0]`.
    pub(crate) key: String,
    pub(crate) kind: Kind,
    /// What is wrong.
    pub(crate) what: String,
    /// What to write instead.
    pub(crate) help: String,
    /// Whether a grant of the cluster's allows it.
    #[serde(skip)]
    pub(crate) is_grantable: bool,
}

impl Finding {
    /// As people read it. `stack_file` is the name of the stack file itself.
    pub(super) fn shown(&self, stack_file: &str) -> String {
        let file = if self.file.is_empty() {
            stack_file
        } else {
            &self.file
        };
        let key = match self.key.as_str() {
            "" => String::new(),
            key => format!(" {}:", printable(key)),
        };
        let first = format!(
            "{}:{}:{key} {}",
            printable(file),
            self.line,
            printable(&self.what)
        );
        match self.help.as_str() {
            "" => first,
            help => format!("{first}\n    {}", printable(help)),
        }
    }

    fn place(&self) -> (&str, usize, &str) {
        (&self.file, self.line, &self.key)
    }
}

/// All of them, each place and kind once.
#[derive(Debug, Default)]
pub(crate) struct Findings(Vec<Finding>);

impl Findings {
    /// Adds one.
    pub(super) fn add(
        &mut self,
        kind: Kind,
        place: &Place,
        what: impl Into<String>,
        help: impl Into<String>,
    ) {
        let new = Finding {
            file: place.source.name.clone(),
            line: place.line,
            key: place.key(),
            kind,
            what: what.into(),
            help: help.into(),
            is_grantable: false,
        };
        let is_known = |it: &Finding| it.kind == kind && it.place() == new.place();
        let as_heavy = self.0.iter().filter(|it| it.kind.weight() == kind.weight());
        if as_heavy.count() < MOST && !self.0.iter().any(is_known) {
            self.0.push(new);
        }
    }

    /// Marks the finding of this kind and place as one that a grant of the cluster can allow.
    pub(super) fn grantable(&mut self, kind: Kind, place: &Place) {
        let place = (&*place.source.name, place.line, &*place.key());
        let mut all = self.0.iter_mut();
        if let Some(found) = all.find(|it| it.kind == kind && it.place() == place) {
            found.is_grantable = true;
        }
    }

    /// Whether something was said of this place.
    pub(super) fn has(&self, place: &Place) -> bool {
        let place = (&*place.source.name, place.line, &*place.key());
        self.0.iter().any(|it| it.place() == place)
    }

    /// Those of one weight, in the order of files and lines.
    pub(super) fn of(&self, weight: Weight) -> Vec<Finding> {
        let mut all = self.0.clone();
        all.retain(|it| it.kind.weight() == weight);
        all.sort_by(|one, other| one.place().cmp(&other.place()));
        all
    }
}
