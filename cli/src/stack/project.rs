//! Turns stack files into an application: it merges override files, follows `include` and `extends`, applies profiles, and checks that every
//! name is defined.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use clap::Args;

use super::field::Field::{Text, Texts};
use super::finding::{Findings, Kind, Weight};
use super::key::{Key, Reader};
use super::merge::{merge, settled};
use super::model::{Application, Service};
use super::resource;
use super::service::{Draft, SERVICE};
use super::variables::{self, Variables};
use super::yaml::{self, Node, Place, Source, Value};

/// Files that extend or include one another.
const CHAIN: usize = 16;

/// What is read.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct Options {
    /// The stack file, as Docker has it; further ones override the first [default: compose.yaml, docker-compose.yml, docker-stack.yml or
    /// stack.yml, here]
    #[arg(
        short = 'c',
        long = "compose-file",
        visible_alias = "file",
        value_name = "FILE"
    )]
    pub(crate) files: Vec<PathBuf>,
    /// A file of variables to use in place of the .env beside the stack file; variables of the shell take precedence
    #[arg(long = "env-file", value_name = "FILE")]
    pub(crate) env_files: Vec<PathBuf>,
    /// Includes the services of this profile; '*' includes all
    #[arg(long = "profile", value_name = "PROFILE")]
    pub(crate) profiles: Vec<String>,
    /// The shell's variables.
    #[arg(skip)]
    pub(crate) variables: Vec<(String, String)>,
}

pub(super) const FILE: &[Key<Application>] = &[
    Key::unread("version").accepted(""),
    Key::<Application>::field("name", Text(|it| it.name.get_or_insert_default()))
        .note("the stack's name, unless the command says another"),
    Key::unread("services networks volumes configs secrets include"),
    Key::unread("models").unsupported("run the model as a service"),
];

/// Other files that one includes.
#[derive(Debug, Default)]
struct Include {
    paths: Vec<(Place, String)>,
    /// From which their own paths go out, unless from their own.
    folder: Option<String>,
    env_files: Vec<String>,
}

const INCLUDE: &[Key<Include>] = &[
    Key::custom("path", |it, node, to| to.paths = it.texts(node)),
    Key::field("project_directory", Text(|it| it.folder.get_or_insert_default())),
    Key::field("env_file", Texts(|it| &mut it.env_files)),
];

/// Reads stack files, with the variables that were known. What is wrong with the files is part of the answer.
pub(crate) fn read(options: &Options) -> (Application, Variables) {
    let mut findings = Findings::default();
    let first = options.files.first().cloned().unwrap_or_default();
    let folder = match first.parent() {
        Some(parent) if parent != Path::new("") => parent,
        _ => Path::new("."),
    };
    // The shell's variables win over those of files.
    let variables = Variables::new(options.variables.iter().cloned());
    let variables = extended_by(&variables, &options.env_files, folder, &mut findings);
    let mut files = Files {
        reader: Reader::new(findings, &variables, folder),
        loaded: BTreeMap::new(),
        whole: None,
    };
    for (number, path) in options.files.iter().enumerate() {
        // Findings name only the other files.
        let name = if number == 0 {
            String::new()
        } else {
            relative(path, folder)
        };
        let whole = Place::of(&Source::of(name, folder));
        if let Some(node) = files.load(path, &whole, &whole, &variables) {
            let node = files.include(node, CHAIN);
            files.whole = Some(match files.whole.take() {
                Some(base) => merge(&base, &node),
                None => node,
            });
        }
    }
    let whole = files.extended_whole();
    let mut application = judged(files.reader, whole, &options.profiles);
    application.file = first.file_name().unwrap_or_default().display().to_string();
    (application, variables)
}

/// Reads a stack file that a program wrote. Nothing is beside it.
pub(super) fn read_document(text: &str) -> Application {
    let (variables, mut findings) = (Variables::new([]), Findings::default());
    let source = Source::of(String::new(), Path::new(""));
    let whole = yaml::load(text, &source, &variables, &mut findings);
    judged(Reader::new(findings, &variables, Path::new("")), whole, &[])
}

/// The application of a stack file with its findings. A wrong file has nothing but its errors: nobody knows what its author meant.
fn judged(mut reader: Reader<'_>, whole: Option<Node>, profiles: &[String]) -> Application {
    let application = whole.map(|whole| assemble(&mut reader, &whole, profiles));
    let errors = reader.findings.of(Weight::Error);
    let mut application = application.filter(|_| errors.is_empty()).unwrap_or_default();
    if errors.is_empty() {
        application.refused = reader.findings.of(Weight::Refused);
        application.warned = reader.findings.of(Weight::Warned);
    }
    (application.format, application.errors) = (1, errors);
    application
}

/// A path as findings name it: from this folder, if it is in there.
fn relative(path: &Path, folder: &Path) -> String {
    path.strip_prefix(folder).unwrap_or(path).display().to_string()
}

/// The variables with those of files besides, which they win over; without any it is `.env` of this folder.
fn extended_by(known: &Variables, files: &[PathBuf], folder: &Path, findings: &mut Findings) -> Variables {
    let mut variables = known.clone();
    let beside = [folder.join(".env")];
    let paths = if files.is_empty() { &beside } else { files };
    // Of several files the last one counts, so that is asked first.
    for path in paths.iter().rev() {
        let place = Place::of(&Source::of(relative(path, folder), folder));
        match super::read_text(path) {
            Ok(text) => {
                let entries = variables::read_file(&text, &variables, &place, findings);
                entries.into_iter().rev().for_each(|it| variables.or(it));
            }
            Err(_) if files.is_empty() && !path.exists() => {}
            Err(why) => findings.add(Kind::Unreadable, &place, why, "correct the path"),
        }
    }
    variables
}

/// Finds and loads files.
struct Files<'a> {
    reader: Reader<'a>,
    /// Those that services extend, each read once.
    loaded: BTreeMap<PathBuf, Option<Node>>,
    /// The stack file with those that go over it.
    whole: Option<Node>,
}

impl Files<'_> {
    /// Reads the file whose place as a whole is `file`, and which is named at `place`.
    fn load(&mut self, path: &Path, file: &Place, place: &Place, variables: &Variables) -> Option<Node> {
        let findings = &mut self.reader.findings;
        let text = super::read_text(path).map_err(|why| format!("{}: {why}", path.display()));
        let text = text.map_err(|what| findings.add(Kind::Unreadable, place, what, "correct the path"));
        let node = yaml::load(&text.ok()?, &file.source, variables, findings)?;
        if !matches!(node.value, Value::Map(_)) {
            let what = "there is no map of services in it";
            let help = "a stack file begins with 'services:'";
            findings.add(Kind::WrongType, &node.place, what, help);
            return None;
        }
        Some(node)
    }

    /// Another file, whose own paths go out from this folder.
    fn other(&mut self, path: PathBuf, folder: &Path, place: &Place, variables: &Variables) -> Option<Node> {
        if let Some(known) = self.loaded.get(&path) {
            return known.clone();
        }
        let file = Place::of(&Source::of(relative(&path, self.reader.folder), folder));
        let node = self.load(&path, &file, place, variables);
        self.loaded.insert(path, node.clone());
        node
    }

    /// The file over those that it includes.
    fn include(&mut self, mut whole: Node, chain: usize) -> Node {
        let Some(included) = whole.get("include").cloned() else {
            return whole;
        };
        for item in self.reader.items(&included, "write include: [other.yml]") {
            if chain == 0 {
                let what = "files include each other in a cycle";
                self.reader.bad(&item.place, what, "remove one of them");
                return whole;
            }
            let mut include = Include::default();
            match item.value {
                Value::Map(_) => include = self.reader.item(item, INCLUDE, include),
                _ => include.paths = self.reader.texts(item),
            }
            let from = &item.place.source.folder;
            for (place, path) in include.paths {
                let path = from.join(path);
                let folder = match &include.folder {
                    Some(folder) => from.join(folder),
                    None => path.parent().unwrap_or(from).to_owned(),
                };
                let files: Vec<PathBuf> = include.env_files.iter().map(|it| from.join(it)).collect();
                let variables =
                    extended_by(self.reader.variables, &files, &folder, &mut self.reader.findings);
                if let Some(base) = self.other(path, &folder, &place, &variables) {
                    whole = merge(&self.include(base, chain - 1), &whole);
                }
            }
        }
        whole
    }

    /// The stack file, with each service over the one that it extends.
    fn extended_whole(&mut self) -> Option<Node> {
        let whole = self.whole.clone()?;
        let mut entries = whole.entries().to_vec();
        for (_, services) in entries.iter_mut().filter(|(name, _)| **name == *"services") {
            let all = services.entries().iter();
            let all = all.map(|(name, node)| (name.clone(), self.extended(node, CHAIN)));
            *services = services.with_entries(all.collect());
        }
        Some(settled(&whole.with_entries(entries)))
    }

    /// The service over the one that it extends.
    fn extended(&mut self, node: &Node, chain: usize) -> Node {
        let base = self.base(node, chain);
        base.map_or_else(|| node.clone(), |base| merge(&base, node))
    }

    fn base(&mut self, node: &Node, chain: usize) -> Option<Node> {
        let extends = node.get("extends")?;
        let place = &extends.place;
        let it = &mut self.reader;
        if chain == 0 {
            let what = "services extend each other in a cycle";
            it.add(Kind::DependencyCycle, place, what, "remove one of them");
            return None;
        }
        let Some(name) = extends.get("service").unwrap_or(extends).text() else {
            let what = "the name of a service is expected here";
            it.add(Kind::WrongType, place, what, "write service: NAME");
            return None;
        };
        let file = match extends.get("file").and_then(Node::text) {
            Some(path) => {
                let path = place.source.folder.join(path);
                let folder = path.parent().unwrap_or(it.folder).to_owned();
                self.other(path, &folder, place, self.reader.variables)?
            }
            None => {
                // In the same file: one that was extended itself, or the stack file.
                let mut loaded = self.loaded.values().flatten();
                let own = loaded.find(|it| it.place.source == node.place.source);
                own.or(self.whole.as_ref())?.clone()
            }
        };
        let Some(base) = file.get("services").and_then(|it| it.get(name)) else {
            let what = format!("there is no service '{name}' to extend");
            self.reader
                .add(Kind::UndefinedService, place, what, "correct the name");
            return None;
        };
        Some(self.extended(base, chain - 1))
    }
}

fn assemble(it: &mut Reader<'_>, whole: &Node, profiles: &[String]) -> Application {
    let mut application = it.item(whole, FILE, Application::default());
    let services = whole.get("services").map_or(&[][..], Node::entries);
    if services.is_empty() {
        let help = "write services: with a service below";
        it.bad(&whole.place, "it has no services", help);
    }
    let mut waits = Waits::new();
    for (name, node) in services {
        if is_chosen(it, name, node, profiles) {
            let mut draft = Draft::new();
            it.fields(node, SERVICE, &mut draft);
            waits.insert(name, draft.depends_on.clone());
            let service = draft.finish(it, name);
            check_image(it, &service, node);
            application.services.push(service);
        }
    }
    application.networks = resource::read(it, whole.get("networks"), resource::NETWORK);
    application.volumes = resource::read(it, whole.get("volumes"), resource::VOLUME);
    application.configs = resource::read(it, whole.get("configs"), resource::CONFIG);
    application.secrets = resource::read(it, whole.get("secrets"), resource::SECRET);
    let mut members = application.services.iter().flat_map(|it| &it.spec.networks);
    if members.any(|it| it.name == "default") {
        application.networks.entry("default".to_owned()).or_default();
    }
    check_references(it, &application, &waits);
    resource::refuse(it, whole, &application);
    check_cycles(it, &application, &waits);
    application
}

/// For each service, the services that it depends on, and where the file says so.
type Waits<'a> = BTreeMap<&'a str, Vec<(String, Place)>>;

/// Finds what services refer to and the file does not have.
fn check_references(it: &mut Reader<'_>, application: &Application, waits: &Waits<'_>) {
    for (kind, name, place) in &it.references {
        let is_there = match kind {
            Kind::UndefinedNetwork => application.networks.contains_key(name),
            Kind::UndefinedVolume => application.volumes.contains_key(name),
            Kind::UndefinedConfig => application.configs.contains_key(name),
            Kind::UndefinedSecret => application.secrets.contains_key(name),
            _ => waits.contains_key(&**name),
        };
        if !is_there {
            let help = match kind.noun() {
                "service" => {
                    "correct the name; a service in a profile is included only with --profile".to_owned()
                }
                noun => format!("correct the name, or add it at the end of the file: {noun}s: {{ {name}: }}"),
            };
            let what = format!("there is no {} '{name}' in this file", kind.noun());
            it.findings.add(*kind, place, what, help);
        }
    }
}

/// Whether the service is of no profile, or of one that was asked for.
fn is_chosen(it: &mut Reader<'_>, name: &str, node: &Node, asked: &[String]) -> bool {
    let Some(profiles) = node.get("profiles") else {
        return true;
    };
    let own = it.plain_texts(profiles);
    if own.is_empty() || own.iter().any(|one| asked.contains(one)) || asked.iter().any(|it| it == "*") {
        return true;
    }
    let what = format!("{name} is left out");
    let help = format!("it is there with --profile {}", own.join(" or --profile "));
    it.add(Kind::Profile, &profiles.place, what, help);
    false
}

fn check_image(it: &mut Reader<'_>, service: &Service, node: &Node) {
    let (name, image) = (&service.name, &service.spec.image_name);
    let build = node.get("build");
    let written = node.get("image").map_or(&node.place, |it| &it.place);
    if image.is_empty() {
        let help = match build {
            Some(_) => format!(
                "images are built elsewhere: docker build -t {name}:1 …, docker save {name}:1 | bulkhead image load /dev/stdin, then write image: {name}:1"
            ),
            None => "write image: NAME:TAG".to_owned(),
        };
        // Unless it was said what is wrong with it.
        if !it.findings.has(written) {
            it.add(Kind::NoImage, &node.place, format!("{name} has no image"), help);
        }
        return;
    }
    if let Some(build) = build {
        let help = "the image is taken as it is; build and push it before";
        let what = "build has no effect beside an image";
        it.add(Kind::Ignored, &build.place, what, help);
    }
    let last = image.rsplit('/').next().unwrap_or_default();
    if !image.contains('@') && (!last.contains(':') || last.ends_with(":latest")) {
        let what = format!("{image} has no fixed version, so it may be another image tomorrow");
        it.add(Kind::Latest, written, what, "name a version, like :1.2");
    }
}

/// Finds services that wait for each other.
fn check_cycles(it: &mut Reader<'_>, application: &Application, waits: &Waits<'_>) {
    let names = || application.services.iter().map(|it| &*it.name);
    let mut told = BTreeSet::new();
    for name in names() {
        let before = needed_by(name, waits);
        if !before.contains(name) || told.contains(name) {
            continue;
        }
        let is_in_circle = |it: &&str| before.contains(it) && needed_by(it, waits).contains(name);
        let circle: Vec<&str> = names().filter(is_in_circle).collect();
        if let Some((_, place)) = waits[name].iter().find(|(on, _)| circle.contains(&&**on)) {
            let what = format!("{} wait for each other", circle.join(", "));
            let help = "remove one of these dependencies";
            it.add(Kind::DependencyCycle, place, what, help);
        }
        told.extend(circle);
    }
}

/// Everything that has to be there before a service.
fn needed_by<'a>(name: &'a str, waits: &'a Waits<'_>) -> BTreeSet<&'a str> {
    let (mut found, mut next) = (BTreeSet::new(), vec![name]);
    while let Some(name) = next.pop() {
        let on = waits.get(name).into_iter().flatten();
        next.extend(on.map(|(on, _)| &**on).filter(|on| found.insert(*on)));
    }
    found
}
