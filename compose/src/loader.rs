//! Turns stack files into an application: it merges override files, follows `include` and `extends`, applies profiles, and checks that every
//! name is defined.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use crate::finding::{FindingKind, FindingSeverity, StackFileFindings};
use crate::input::read_text;
use crate::location::{SourceFile, SourceLocation};
use crate::model::{ComposeApplication, ServiceDefinition};
use crate::schema::builder::ServiceBuilder;
use crate::schema::field::SchemaField::{Text, Texts};
use crate::schema::key::SchemaKey;
use crate::schema::reader::StackFileReader;
use crate::schema::resource;
use crate::schema::service::SERVICE;
use crate::syntax::merge::{merge, without_removed};
use crate::syntax::variables::{self, InterpolationVariables};
use crate::syntax::yaml::{self, YamlNode, YamlValue};

/// Maximum depth of `extends` and `include`.
const MAX_NESTING: usize = 16;

/// The inputs of [`load`].
#[derive(Debug, Clone, Default)]
pub struct LoadOptions {
    /// The stack file, followed by the files that override it. The path `-` means stdin.
    pub files: Vec<PathBuf>,
    /// The environment files. If there are none, the `.env` file next to the stack file is used.
    pub env_files: Vec<PathBuf>,
    /// The enabled profiles. `*` enables all profiles.
    pub profiles: Vec<String>,
    /// Variables that take precedence over those in the environment files.
    pub variables: Vec<(String, String)>,
}

pub(crate) const FILE: &[SchemaKey<ComposeApplication>] = &[
    SchemaKey::unread("version").ignored(""),
    SchemaKey::<ComposeApplication>::field("name", Text(|object| object.name.get_or_insert_default()))
        .note("the stack's name, unless the command line gives another"),
    SchemaKey::unread("services networks volumes configs secrets include"),
    SchemaKey::unread("models").unsupported("run the model as a service"),
];

/// An `include` entry.
#[derive(Debug, Default)]
struct IncludeEntry {
    paths: Vec<(SourceLocation, String)>,
    /// The base directory for the included files' relative paths. Defaults to each file's own directory.
    directory: Option<String>,
    env_files: Vec<String>,
}

const INCLUDE: &[SchemaKey<IncludeEntry>] = &[
    SchemaKey::custom("path", |reader, node, to| to.paths = reader.texts(node)),
    SchemaKey::field(
        "project_directory",
        Text(|object| object.directory.get_or_insert_default()),
    ),
    SchemaKey::field("env_file", Texts(|object| &mut object.env_files)),
];

/// Reads stack files. Returns the application that they define, including all errors and warnings, and the
/// variables that were interpolated.
pub fn load(options: &LoadOptions) -> (ComposeApplication, InterpolationVariables) {
    let mut findings = StackFileFindings::default();
    let first = options.files.first().cloned().unwrap_or_default();
    let directory = match first.parent() {
        Some(parent) if parent != Path::new("") => parent,
        _ => Path::new("."),
    };
    // Shell variables take precedence over those from files.
    let variables = InterpolationVariables::new(options.variables.iter().cloned());
    let variables = with_env_files(&variables, &options.env_files, directory, &mut findings);
    let mut files = FileLoader {
        reader: StackFileReader::new(findings, &variables, directory),
        loaded: BTreeMap::new(),
        merged: None,
    };
    for (number, path) in options.files.iter().enumerate() {
        // Findings omit the file name for the main stack file.
        let name = if number == 0 {
            String::new()
        } else {
            relative(path, directory)
        };
        let whole = SourceLocation::of(&SourceFile::of(name, directory));
        if let Some(node) = files.load(path, &whole, &whole, &variables) {
            let node = files.include(node, MAX_NESTING);
            files.merged = Some(match files.merged.take() {
                Some(base) => merge(&base, &node),
                None => node,
            });
        }
    }
    let whole = files.resolve_all_extends();
    let mut application = build_application(files.reader, whole, &options.profiles);
    application.file = first.file_name().unwrap_or_default().display().to_string();
    (application, variables)
}

/// Reads a generated stack file, which has no directory and no local files.
pub(crate) fn read_document(text: &str) -> ComposeApplication {
    let (variables, mut findings) = (InterpolationVariables::new([]), StackFileFindings::default());
    let source = SourceFile::of(String::new(), Path::new(""));
    let whole = yaml::load(text, &source, &variables, &mut findings);
    build_application(
        StackFileReader::new(findings, &variables, Path::new("")),
        whole,
        &[],
    )
}

/// Builds the application model from a parsed stack file, and attaches the errors and warnings. If the stack
/// file is invalid, only its errors are reported, because the other messages could be misleading.
fn build_application(
    mut reader: StackFileReader<'_>,
    whole: Option<YamlNode>,
    profiles: &[String],
) -> ComposeApplication {
    let application = whole.map(|whole| assemble(&mut reader, &whole, profiles));
    let errors = reader.findings.with_severity(FindingSeverity::Error);
    let mut application = application.filter(|_| errors.is_empty()).unwrap_or_default();
    if errors.is_empty() {
        application.denied = reader.findings.with_severity(FindingSeverity::Denied);
        application.warned = reader.findings.with_severity(FindingSeverity::Warned);
    }
    (application.format, application.errors) = (1, errors);
    application
}

/// Formats a path for error messages and warnings. A path inside `directory` is shown relative to
/// `directory`.
fn relative(path: &Path, directory: &Path) -> String {
    path.strip_prefix(directory).unwrap_or(path).display().to_string()
}

/// Returns the variables in `known` plus those in the environment files `files`. If `files` is empty, reads
/// the directory's `.env` file instead. Values in `known` take precedence.
fn with_env_files(
    known: &InterpolationVariables,
    files: &[PathBuf],
    directory: &Path,
    findings: &mut StackFileFindings,
) -> InterpolationVariables {
    let mut variables = known.clone();
    let default_file = [directory.join(".env")];
    let paths = if files.is_empty() { &default_file } else { files };
    // The last file takes precedence, so read it first.
    for path in paths.iter().rev() {
        let location = SourceLocation::of(&SourceFile::of(relative(path, directory), directory));
        match read_text(path) {
            Ok(text) => {
                let entries = variables::read_file(&text, &variables, &location, findings);
                entries
                    .into_iter()
                    .rev()
                    .for_each(|entry| variables.set_default(entry));
            }
            Err(_) if files.is_empty() && !path.exists() => {}
            Err(why) => findings.add(FindingKind::Unreadable, &location, why, "correct the path"),
        }
    }
    variables
}

/// Finds and loads files.
struct FileLoader<'a> {
    reader: StackFileReader<'a>,
    /// Cache of the files that are extended or included.
    loaded: BTreeMap<PathBuf, Option<YamlNode>>,
    /// The stack file, merged with its override files.
    merged: Option<YamlNode>,
}

impl FileLoader<'_> {
    /// Loads a YAML file. Both location parameters are for error messages: `file` identifies the loaded file
    /// itself, and `location` identifies the place that refers to the file.
    fn load(
        &mut self,
        path: &Path,
        file: &SourceLocation,
        location: &SourceLocation,
        variables: &InterpolationVariables,
    ) -> Option<YamlNode> {
        let findings = &mut self.reader.findings;
        let text = read_text(path).map_err(|why| format!("{}: {why}", path.display()));
        let text =
            text.map_err(|what| findings.add(FindingKind::Unreadable, location, what, "correct the path"));
        let node = yaml::load(&text.ok()?, &file.source, variables, findings)?;
        if !matches!(node.value, YamlValue::Map(_)) {
            let what = "the file does not contain a map of services";
            let help = "a stack file begins with 'services:'";
            findings.add(FindingKind::WrongType, &node.location, what, help);
            return None;
        }
        Some(node)
    }

    /// Loads a referenced file, whose relative paths are resolved against the given directory.
    fn load_referenced(
        &mut self,
        path: PathBuf,
        directory: &Path,
        location: &SourceLocation,
        variables: &InterpolationVariables,
    ) -> Option<YamlNode> {
        if let Some(known) = self.loaded.get(&path) {
            return known.clone();
        }
        let file = SourceLocation::of(&SourceFile::of(relative(&path, self.reader.directory), directory));
        let node = self.load(&path, &file, location, variables);
        self.loaded.insert(path, node.clone());
        node
    }

    /// Resolves a stack file's `include` entries and returns the merged result. The including file takes
    /// precedence.
    fn include(&mut self, mut whole: YamlNode, depth: usize) -> YamlNode {
        let Some(included) = whole.get("include").cloned() else {
            return whole;
        };
        for item in self.reader.items(&included, "write include: [other.yml]") {
            if depth == 0 {
                let what = "files include each other in a cycle";
                self.reader.bad_value(
                    &item.location,
                    what,
                    "remove one of the 'include' entries in the cycle",
                );
                return whole;
            }
            let mut include = IncludeEntry::default();
            match item.value {
                YamlValue::Map(_) => include = self.reader.item(item, INCLUDE, include),
                _ => include.paths = self.reader.texts(item),
            }
            let from = &item.location.source.directory;
            for (location, path) in include.paths {
                let path = from.join(path);
                let directory = match &include.directory {
                    Some(directory) => from.join(directory),
                    None => path.parent().unwrap_or(from).to_owned(),
                };
                let files: Vec<PathBuf> = include.env_files.iter().map(|file| from.join(file)).collect();
                let variables = with_env_files(
                    self.reader.variables,
                    &files,
                    &directory,
                    &mut self.reader.findings,
                );
                if let Some(base) = self.load_referenced(path, &directory, &location, &variables) {
                    whole = merge(&self.include(base, depth - 1), &whole);
                }
            }
        }
        whole
    }

    /// Returns the stack file with each service's `extends` resolved.
    fn resolve_all_extends(&mut self) -> Option<YamlNode> {
        let whole = self.merged.clone()?;
        let mut entries = whole.entries().to_vec();
        for (_, services) in entries.iter_mut().filter(|(name, _)| **name == *"services") {
            let all = services.entries().iter();
            let all = all.map(|(name, node)| (name.clone(), self.extended(node, MAX_NESTING)));
            *services = services.with_entries(all.collect());
        }
        Some(without_removed(&whole.with_entries(entries)))
    }

    /// Resolves a service's `extends` key and returns the merged definition. The extending service takes
    /// precedence.
    fn extended(&mut self, node: &YamlNode, depth: usize) -> YamlNode {
        let base = self.base(node, depth);
        base.map_or_else(|| node.clone(), |base| merge(&base, node))
    }

    fn base(&mut self, node: &YamlNode, depth: usize) -> Option<YamlNode> {
        let extends = node.get("extends")?;
        let location = &extends.location;
        let reader = &mut self.reader;
        if depth == 0 {
            let what = "services extend each other in a cycle";
            reader.add(
                FindingKind::DependencyCycle,
                location,
                what,
                "remove one of the 'extends' keys in the cycle",
            );
            return None;
        }
        let Some(name) = extends.get("service").unwrap_or(extends).text() else {
            let what = "'extends' does not name the service to extend";
            reader.add(FindingKind::WrongType, location, what, "write service: NAME");
            return None;
        };
        let file = match extends.get("file").and_then(YamlNode::text) {
            Some(path) => {
                let path = location.source.directory.join(path);
                let directory = path.parent().unwrap_or(reader.directory).to_owned();
                self.load_referenced(path, &directory, location, self.reader.variables)?
            }
            None => {
                // The base is in the same file: either an extended file or the stack file.
                let mut loaded = self.loaded.values().flatten();
                let same_file =
                    loaded.find(|loaded_file| loaded_file.location.source == node.location.source);
                same_file.or(self.merged.as_ref())?.clone()
            }
        };
        let Some(base) = file.get("services").and_then(|services| services.get(name)) else {
            let what = format!("there is no service '{name}' to extend");
            self.reader
                .add(FindingKind::UndefinedService, location, what, "correct the name");
            return None;
        };
        Some(self.extended(base, depth - 1))
    }
}

fn assemble(reader: &mut StackFileReader<'_>, whole: &YamlNode, profiles: &[String]) -> ComposeApplication {
    let mut application = reader.item(whole, FILE, ComposeApplication::default());
    let services = whole.get("services").map_or(&[][..], YamlNode::entries);
    if services.is_empty() {
        let help = "add a 'services:' key with at least one service";
        reader.bad_value(&whole.location, "the file defines no services", help);
    }
    let mut dependencies = DependencyMap::new();
    for (name, node) in services {
        if is_enabled(reader, name, node, profiles) {
            let mut builder = ServiceBuilder::new();
            reader.fields(node, SERVICE, &mut builder);
            dependencies.insert(name, builder.depends_on.clone());
            let service = builder.finish(reader, name);
            check_image(reader, &service, node);
            application.services.push(service);
        }
    }
    application.networks = resource::read(reader, whole.get("networks"), resource::NETWORK);
    application.volumes = resource::read(reader, whole.get("volumes"), resource::VOLUME);
    application.configs = resource::read(reader, whole.get("configs"), resource::CONFIG);
    application.secrets = resource::read(reader, whole.get("secrets"), resource::SECRET);
    let mut members = application
        .services
        .iter()
        .flat_map(|service| &service.spec.networks);
    if members.any(|network| network.name == "default") {
        application.networks.entry("default".to_owned()).or_default();
    }
    crate::local_mount::resolve(reader, &mut application);
    check_references(reader, &application, &dependencies);
    resource::report_host_access(reader, whole, &application);
    check_cycles(reader, &application, &dependencies);
    application
}

/// For each service, the services that it depends on and where each dependency is declared.
type DependencyMap<'a> = BTreeMap<&'a str, Vec<(String, SourceLocation)>>;

/// Reports references to resources that the file does not define.
fn check_references(
    reader: &mut StackFileReader<'_>,
    application: &ComposeApplication,
    dependencies: &DependencyMap<'_>,
) {
    for (kind, name, location) in &reader.references {
        let is_there = match kind {
            FindingKind::UndefinedNetwork => application.networks.contains_key(name),
            FindingKind::UndefinedVolume => application.volumes.contains_key(name),
            FindingKind::UndefinedConfig => application.configs.contains_key(name),
            FindingKind::UndefinedSecret => application.secrets.contains_key(name),
            _ => dependencies.contains_key(&**name),
        };
        if !is_there {
            let help = match kind.noun() {
                "service" => {
                    "correct the name; a service in a profile is included only with --profile".to_owned()
                }
                noun => format!("correct the name, or add it at the end of the file: {noun}s: {{ {name}: }}"),
            };
            let what = format!("there is no {} '{name}' in this file", kind.noun());
            reader.findings.add(*kind, location, what, help);
        }
    }
}

/// Returns whether a service is enabled: it either lists no Compose profiles, or lists a profile that is
/// active.
fn is_enabled(reader: &mut StackFileReader<'_>, name: &str, node: &YamlNode, enabled: &[String]) -> bool {
    let Some(profiles) = node.get("profiles") else {
        return true;
    };
    let service_profiles = reader.plain_texts(profiles);
    if service_profiles.is_empty()
        || service_profiles.iter().any(|one| enabled.contains(one))
        || enabled.iter().any(|profile| profile == "*")
    {
        return true;
    }
    let what = format!("{name} is skipped");
    let help = format!(
        "enable it with --profile {}",
        service_profiles.join(" or --profile ")
    );
    reader.add(FindingKind::Profile, &profiles.location, what, help);
    false
}

fn check_image(reader: &mut StackFileReader<'_>, service: &ServiceDefinition, node: &YamlNode) {
    let (name, image) = (&service.name, &service.spec.image_name);
    let build = node.get("build");
    let written = node.get("image").map_or(&node.location, |value| &value.location);
    if image.is_empty() {
        let help = match build {
            Some(_) => format!(
                "images are built elsewhere: docker build -t {name}:1 …, docker save {name}:1 | bulkhead image load /dev/stdin, then write image: {name}:1"
            ),
            None => "write image: NAME:TAG".to_owned(),
        };
        // Do not report a missing image if the `image` key already has a finding.
        if !reader.findings.has(written) {
            reader.add(
                FindingKind::NoImage,
                &node.location,
                format!("{name} has no image"),
                help,
            );
        }
        return;
    }
    if let Some(build) = build {
        let help = "the image is used as is; build and push it first";
        let what = "build has no effect when image is set";
        reader.add(FindingKind::Ignored, &build.location, what, help);
    }
    let last = image.rsplit('/').next().unwrap_or_default();
    if !image.contains('@') && (!last.contains(':') || last.ends_with(":latest")) {
        let what = format!("{image} has no fixed version, so its content may change");
        reader.add(FindingKind::Latest, written, what, "name a version, like :1.2");
    }
}

/// Reports dependency cycles.
fn check_cycles(
    reader: &mut StackFileReader<'_>,
    application: &ComposeApplication,
    dependencies: &DependencyMap<'_>,
) {
    let names = || application.services.iter().map(|service| &*service.name);
    let mut reported = BTreeSet::new();
    for name in names() {
        let before = transitive_dependencies(name, dependencies);
        if !before.contains(name) || reported.contains(name) {
            continue;
        }
        let is_in_cycle = |other: &&str| {
            before.contains(other) && transitive_dependencies(other, dependencies).contains(name)
        };
        let cycle: Vec<&str> = names().filter(is_in_cycle).collect();
        if let Some((_, location)) = dependencies[name].iter().find(|(on, _)| cycle.contains(&&**on)) {
            let what = format!("{} depend on each other", cycle.join(", "));
            let help = "remove one of these dependencies";
            reader.add(FindingKind::DependencyCycle, location, what, help);
        }
        reported.extend(cycle);
    }
}

/// Returns the transitive dependencies of a service.
fn transitive_dependencies<'a>(name: &'a str, dependencies: &'a DependencyMap<'_>) -> BTreeSet<&'a str> {
    let (mut found, mut next) = (BTreeSet::new(), vec![name]);
    while let Some(name) = next.pop() {
        let on = dependencies.get(name).into_iter().flatten();
        next.extend(on.map(|(on, _)| &**on).filter(|on| found.insert(*on)));
    }
    found
}
