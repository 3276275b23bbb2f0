//! Turns stack files into an application: it finds and merges the files, applies profiles, and checks that every
//! name is defined.

mod discovery;
mod merger;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::rc::Rc;

use bulkhead_proto::wire::Dependency;

use self::merger::ComposeFileMerger;
use crate::finding::{FindingSeverity, StackFileFindingKind, StackFileFindings};
use crate::location::{SourceFile, SourceLocation};
use crate::model::{ComposeApplication, ServiceDefinition};
use crate::schema::builder::ServiceBuilder;
use crate::schema::key::SchemaKey;
use crate::schema::reader::StackFileReader;
use crate::schema::service::SERVICE;
use crate::schema::{build, resource};
use crate::syntax::variables::InterpolationVariables;
use crate::syntax::yaml::YamlNode;
use crate::value::pull_policy::PullPolicy;

/// The environment variable that sets the stack's name. Stack files can always interpolate it to get that
/// name.
const PROJECT_NAME: &str = "COMPOSE_PROJECT_NAME";

/// The inputs of [`load`]. Empty fields default to the `COMPOSE_*` environment variables, and then to Docker
/// Compose's defaults.
#[derive(Debug, Clone, Default)]
pub struct LoadOptions {
    /// The stack file, followed by the files that override it. The path `-` means stdin.
    pub files: Vec<PathBuf>,
    /// The environment files, which replace `.env`.
    pub env_files: Vec<PathBuf>,
    /// The enabled profiles. `*` enables all profiles.
    pub profiles: Vec<String>,
    /// Variables that take precedence over those in the environment files.
    pub variables: Vec<(String, String)>,
    /// The stack's name.
    pub name: Option<String>,
    /// The directory in which the search for a stack file starts. Empty means the current directory.
    pub working_directory: PathBuf,
    /// Whether services with a `build` key use an existing image instead of building one.
    pub no_build: bool,
    /// Whether `x-backup` is left out, so that a copy of the stack does not use the repositories of the original.
    pub no_backups: bool,
    /// Files and directories that the stack may read in addition to its own directory.
    pub allowed_paths: Vec<PathBuf>,
    /// The directory with the user's credentials, which the stack may never read.
    pub credentials_directory: Option<PathBuf>,
}

pub(crate) const FILE: &[SchemaKey<ComposeApplication>] = &[
    SchemaKey::unread("version").ignored_with_warning("it is obsolete"),
    SchemaKey::unread("name")
        .note("the stack's name, unless the command line or COMPOSE_PROJECT_NAME gives another"),
    SchemaKey::unread("services networks volumes configs secrets include"),
    SchemaKey::unread("models").unsupported("run the model as a service"),
];

/// Reads stack files. Returns the application that they define, including all errors and warnings, and the
/// variables that were interpolated. If there are errors, the application is incomplete and must not be deployed.
pub fn load(options: &LoadOptions) -> (ComposeApplication, InterpolationVariables) {
    let mut findings = StackFileFindings::default();
    for path in &options.allowed_paths {
        if let Err(error) = path.canonicalize() {
            let location = SourceLocation::of_file(path.display().to_string());
            findings.add(
                StackFileFindingKind::Unreadable,
                &location,
                error.to_string(),
                "correct --allow-path",
            );
        }
    }
    let discovery::StackSources {
        files,
        are_named_by_user,
        mut variables,
        file_access,
    } = discovery::find_files(options, &mut findings);
    let first = files.first().cloned().unwrap_or_default();
    let directory = discovery::project_directory(&first);
    let mut texts = Vec::new();
    for path in &files {
        // Findings omit the file name for the main stack file.
        let name = if *path == first {
            String::new()
        } else {
            relative(path, directory)
        };
        let text = match are_named_by_user {
            true if *path == first => file_access.read_named_text(path),
            true => discovery::read_named_file(&file_access, path),
            false => file_access.read_text(path),
        };
        match text {
            Ok(text) => texts.push((name, text)),
            Err(error) => error.report_file(&SourceLocation::of_file(name), &mut findings),
        }
    }
    let name = discovery::stack_name(
        options,
        &variables,
        texts.iter().map(|(_, text)| &**text),
        directory,
    );
    let is_named_by_user = options.name.is_some()
        || (variables.is_from_environment(PROJECT_NAME) && variables.get(PROJECT_NAME) != Some(""));
    variables.set(PROJECT_NAME, &name);
    let mut options = LoadOptions {
        name: Some(name),
        ..options.clone()
    };
    if options.profiles.is_empty() {
        options.profiles = variables
            .list("COMPOSE_PROFILES", ",")
            .map(str::to_owned)
            .collect();
    }
    let reader = StackFileReader::new(findings, directory, &file_access);
    let mut application = read_application(reader, texts, &Rc::new(variables.clone()), &options);
    application.file = first.file_name().unwrap_or_default().display().to_string();
    (application.directory, application.files) = (directory.to_owned(), files);
    application.file_access = file_access;
    application.is_named_by_user = is_named_by_user;
    (application, variables)
}

/// Reads a stack file that was generated in memory, and so has no directory and no local files.
#[cfg(test)]
pub(crate) fn read_document(text: &str) -> ComposeApplication {
    let no_access = crate::file_access::LocalFileAccess::default();
    let reader = StackFileReader::new(StackFileFindings::default(), Path::new(""), &no_access);
    let texts = vec![(String::new(), text.to_owned())];
    read_application(reader, texts, &Rc::default(), &LoadOptions::default())
}

/// Merges files, which are given by name and text, and builds the application with its errors and warnings.
fn read_application(
    mut reader: StackFileReader<'_>,
    texts: Vec<(String, String)>,
    variables: &Rc<InterpolationVariables>,
    options: &LoadOptions,
) -> ComposeApplication {
    let directory = reader.directory;
    let (mut merger, mut merged) = (ComposeFileMerger::new(&mut reader), None);
    for (name, text) in texts {
        merger.add_file(&mut merged, &text, &SourceFile::new(name, directory, variables));
    }
    let application = merged.map(|whole| assemble(&mut reader, &whole, options));
    variables.report_reserved(&mut reader.findings);
    if application.is_none() && !reader.findings.has_errors() && !reader.findings.has_denied_path() {
        let (location, help) = (
            SourceLocation::of_file(String::new()),
            "a stack file begins with 'services:'",
        );
        reader.add(
            StackFileFindingKind::WrongType,
            &location,
            "the file is empty",
            help,
        );
    }
    ComposeApplication {
        format: 1,
        name: options.name.clone().unwrap_or_default(),
        errors: reader.findings.with_severity(FindingSeverity::Error),
        denied: reader.findings.with_severity(FindingSeverity::Denied),
        warned: reader.findings.with_severity(FindingSeverity::Warned),
        ..application.unwrap_or_default()
    }
}

/// Formats a path for error messages and warnings. A path inside `directory` is shown relative to
/// `directory`.
fn relative(path: &Path, directory: &Path) -> String {
    path.strip_prefix(directory).unwrap_or(path).display().to_string()
}

fn assemble(reader: &mut StackFileReader<'_>, whole: &YamlNode, options: &LoadOptions) -> ComposeApplication {
    let mut application = reader.item(whole, FILE, ComposeApplication::default());
    let services = whole.get("services").map_or(&[][..], YamlNode::entries);
    if services.is_empty() && !reader.findings.has_denied_path() {
        let help = "add a 'services:' key with at least one service";
        reader.bad_value(&whole.location, "the file defines no services", help);
    }
    let mut dependencies = DependencyMap::new();
    for (name, node) in services {
        if is_enabled(reader, name, node, &options.profiles) {
            let mut builder = ServiceBuilder::new();
            reader.fields(node, SERVICE, &mut builder);
            dependencies.insert(name, builder.depends_on.clone());
            let mut service = builder.finish(reader, name);
            service.has_deploy_section = node.get("deploy").is_some();
            read_build(reader, node, &mut service, options);
            check_image(reader, &service, node);
            application.services.push(service);
        }
    }
    // Only a dependency with `required: false` may be missing. Its dependents must not wait for it.
    for service in &mut application.services {
        let is_enabled = |dependency: &Dependency| dependencies.contains_key(&*dependency.service);
        service.spec.depends_on.retain(is_enabled);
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
    if options.no_backups {
        application
            .volumes
            .values_mut()
            .for_each(|volume| volume.backup = None);
    }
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
            StackFileFindingKind::UndefinedNetwork => application.networks.contains_key(name),
            StackFileFindingKind::UndefinedVolume => application.volumes.contains_key(name),
            StackFileFindingKind::UndefinedConfig => application.configs.contains_key(name),
            StackFileFindingKind::UndefinedSecret => application.secrets.contains_key(name),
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
    reader.add(StackFileFindingKind::Profile, &profiles.location, what, help);
    false
}

/// Decides whether the image of a service is built, and reads its `build` key if so.
fn read_build(
    reader: &mut StackFileReader<'_>,
    node: &YamlNode,
    service: &mut ServiceDefinition,
    options: &LoadOptions,
) {
    let Some(build) = node.get("build") else { return };
    let has_image = !service.spec.image_name.is_empty();
    let stack = options.name.as_deref().unwrap_or_default();
    let default_image = format!("{stack}-{}", service.name.to_lowercase());
    let always_pulls = matches!(
        service.pull_policy,
        Some(PullPolicy::Always | PullPolicy::Every(_))
    );
    if !(options.no_build || (has_image && always_pulls)) {
        build::read(reader, build, service, default_image);
    } else if !has_image {
        service.spec.image_name = default_image;
    }
}

fn check_image(reader: &mut StackFileReader<'_>, service: &ServiceDefinition, node: &YamlNode) {
    let (name, image) = (&service.name, &service.spec.image_name);
    let written = node.get("image").map_or(&node.location, |value| &value.location);
    if image.is_empty() {
        let help = "write image: NAME:TAG, or build: DIRECTORY";
        // Do not report a missing image if the `image` key already has a finding.
        if !reader.findings.has(written) {
            reader.add(
                StackFileFindingKind::NoImage,
                &node.location,
                format!("{name} has no image"),
                help,
            );
        }
        return;
    }
    let last = image.rsplit('/').next().unwrap_or_default();
    if node.get("build").is_none()
        && !image.contains('@')
        && (!last.contains(':') || last.ends_with(":latest"))
    {
        let what = format!("{image} has no fixed version, so its content may change");
        reader.add(
            StackFileFindingKind::Latest,
            written,
            what,
            "name a version, like :1.2",
        );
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
            reader.add(StackFileFindingKind::DependencyCycle, location, what, help);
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
