//! Merges stack files into one document: override files, `include` and `extends`.
//!
//! As in Compose, each document resolves its own `include` and `extends` before it overrides the earlier ones.

use std::path::{Path, PathBuf};
use std::rc::Rc;

use super::discovery::{project_directory, with_default_env_file, with_env_files};
use super::relative;
use crate::finding::StackFileFindingKind;
use crate::input::MAX_TEXT_BYTES;
use crate::location::{SourceFile, SourceLocation};
use crate::schema::field::ComposeSchemaField::{Text, Texts};
use crate::schema::key::SchemaKey;
use crate::schema::reader::StackFileReader;
use crate::syntax::merge::{merge, without_removed};
use crate::syntax::yaml::{self, YamlNode, YamlValue};
use crate::value::is_remote;

/// Maximum length of a chain of `extends`.
const MAX_EXTENDS_DEPTH: usize = 16;
/// Maximum number of files that `include` and `extends` read for one stack.
const MAX_REFERENCED_FILES: usize = 256;

/// An `include` entry.
#[derive(Debug, Default)]
struct ComposeIncludeEntry {
    /// The included file, followed by the files that override it.
    paths: Vec<(SourceLocation, String)>,
    /// The base directory for the included files' relative paths. Defaults to the first file's directory.
    directory: Option<String>,
    env_files: Vec<String>,
}

const INCLUDE: &[SchemaKey<ComposeIncludeEntry>] = &[
    SchemaKey::custom("path", |reader, node, to| to.paths = reader.texts(node)),
    SchemaKey::field(
        "project_directory",
        Text(|object| object.directory.get_or_insert_default()),
    ),
    SchemaKey::field("env_file", Texts(|object| &mut object.env_files)),
];

/// Parses and merges the files of one stack.
pub(super) struct ComposeFileMerger<'r, 'a> {
    reader: &'r mut StackFileReader<'a>,
    /// The number of files that `include` and `extends` have read.
    referenced_files: usize,
    /// The canonical paths of the files that are being included, outermost first.
    including: Vec<PathBuf>,
    /// A cache of the files that `extends` has read.
    extended_files: Vec<(PathBuf, YamlNode)>,
}

impl<'r, 'a> ComposeFileMerger<'r, 'a> {
    pub(super) fn new(reader: &'r mut StackFileReader<'a>) -> Self {
        Self {
            reader,
            referenced_files: 0,
            including: Vec::new(),
            extended_files: Vec::new(),
        }
    }

    /// Merges the YAML documents of a stack file into `merged`.
    pub(super) fn add_file(&mut self, merged: &mut Option<YamlNode>, text: &str, source: &Rc<SourceFile>) {
        for document in self.parse(text, source) {
            let document = self.with_includes(document);
            let document = self.with_extends(&document);
            self.add_document(merged, document);
        }
    }

    /// Merges a document into `merged`, unless the stack is too large.
    fn add_document(&mut self, merged: &mut Option<YamlNode>, document: YamlNode) {
        let copied_bytes = || merged.as_ref().map_or(0, YamlNode::expanded_bytes);
        if self
            .reader
            .count_expansion(&document.location, copied_bytes)
            .is_some()
        {
            *merged = Some(overridden(merged.take(), document));
        }
    }

    /// Parses a stack file, and returns those of its YAML documents that are not empty.
    fn parse(&mut self, text: &str, source: &Rc<SourceFile>) -> Vec<YamlNode> {
        let mut documents = yaml::load(text, source, &mut self.reader.findings);
        let bytes = || documents.iter().map(YamlNode::expanded_bytes).sum::<usize>();
        if self
            .reader
            .count_expansion(&SourceLocation::of(source), bytes)
            .is_none()
        {
            return Vec::new();
        }
        documents.retain(|document| match document.value {
            YamlValue::Map(_) => true,
            YamlValue::Null => false,
            YamlValue::Text(_) | YamlValue::List(_) => {
                let what = "the file does not contain a map of services";
                let help = "a stack file begins with 'services:'";
                self.reader
                    .add(StackFileFindingKind::WrongType, &document.location, what, help);
                false
            }
        });
        documents
    }

    /// Reads the file that the stack refers to at `location`, and returns its path and its text.
    fn read(&mut self, written: &str, location: &SourceLocation) -> Option<(PathBuf, String)> {
        let path = location.source.directory.join(written);
        self.referenced_files += 1;
        let (kind, what, help) = if is_remote(written) {
            let what = "remote stack files are not supported".to_owned();
            (
                StackFileFindingKind::Unsupported,
                what,
                "download the file, and write its path",
            )
        } else if self.referenced_files > MAX_REFERENCED_FILES {
            let what = format!("the stack refers to more than {MAX_REFERENCED_FILES} files");
            (
                StackFileFindingKind::BadValue,
                what,
                "split it into several stacks",
            )
        } else {
            let text = self.reader.file_access.read_text(&path);
            let text = text.map_err(|error| error.report(written, location, &mut self.reader.findings));
            return Some((path, text.ok()?));
        };
        self.reader.add(kind, location, what, help);
        None
    }

    /// Merges the files in a Compose document's `include` key into that document. The document's own values
    /// take precedence.
    fn with_includes(&mut self, document: YamlNode) -> YamlNode {
        let Some(list) = document.get("include").cloned() else {
            return document;
        };
        let items = self.reader.items(&list, "write include: [other.yml]");
        let included = items.iter().filter_map(|item| self.include(item));
        match included.reduce(|first, second| merge(&first, &second)) {
            Some(included) => merge(&included, &document),
            None => document,
        }
    }

    /// Loads an `include` entry, which has its own project directory and its own variables.
    fn include(&mut self, item: &YamlNode) -> Option<YamlNode> {
        let mut entry = ComposeIncludeEntry::default();
        match item.value {
            YamlValue::Map(_) => entry = self.reader.item(item, INCLUDE, entry),
            _ => entry.paths = self.reader.texts(item),
        }
        let outer = &item.location.source;
        // The files are read together, so those after the first count with their maximum size.
        let env_bytes = MAX_TEXT_BYTES * entry.env_files.len().saturating_sub(1);
        self.reader.count_expansion(&item.location, || env_bytes)?;
        if entry.paths.is_empty() || self.referenced_files > MAX_REFERENCED_FILES {
            return None;
        }
        let directory = match &entry.directory {
            Some(directory) => outer.directory.join(directory),
            None => project_directory(&outer.directory.join(&entry.paths.first()?.1)).to_owned(),
        };
        let env_files = entry.env_files.iter().map(|file| outer.directory.join(file));
        let env_files: Vec<PathBuf> = env_files.collect();
        let (file_access, findings) = (self.reader.file_access, &mut self.reader.findings);
        let variables = Rc::new(if env_files.is_empty() {
            with_default_env_file(&outer.variables, &directory, file_access, findings)
        } else {
            let read = |path: &Path| file_access.read_text(path);
            with_env_files(
                &outer.variables,
                &env_files,
                self.reader.directory,
                read,
                findings,
            )
        });
        self.reader
            .count_expansion(&item.location, || variables.defined_bytes())?;
        let mut merged = None;
        for (location, written) in &entry.paths {
            let (path, text) = self.read(written, location)?;
            let source = SourceFile::new(relative(&path, self.reader.directory), &directory, &variables);
            let canonical = path.canonicalize().unwrap_or(path);
            if self.including.contains(&canonical) {
                let help = "remove one of the 'include' entries in the cycle";
                self.reader
                    .bad_value(location, "files include each other in a cycle", help);
                return None;
            }
            self.including.push(canonical);
            self.add_file(&mut merged, &text, &source);
            self.including.pop();
        }
        merged
    }

    /// Resolves the `extends` key of each service in a document.
    fn with_extends(&mut self, document: &YamlNode) -> YamlNode {
        let mut entries = document.entries().to_vec();
        for (key, services) in &mut entries {
            if **key == *"services" && !services.entries().is_empty() {
                let all = services.entries().iter();
                let all =
                    all.map(|(name, node)| (name.clone(), self.extend(node, document, MAX_EXTENDS_DEPTH)));
                *services = services.with_entries(all.collect());
            }
        }
        document.with_entries(entries)
    }

    /// Merges a service of `document` into the service that it extends.
    fn extend(&mut self, service: &YamlNode, document: &YamlNode, depth: usize) -> YamlNode {
        let base = service
            .get("extends")
            .and_then(|extends| self.base(extends, document, depth));
        base.map_or_else(|| service.clone(), |base| merge(&without_removed(&base), service))
    }

    /// Returns the service that an `extends` key refers to.
    fn base(&mut self, extends: &YamlNode, document: &YamlNode, depth: usize) -> Option<YamlNode> {
        let location = &extends.location;
        if self.reader.is_too_large() {
            return None;
        }
        if depth == 0 {
            let what = "services extend each other in a cycle";
            let help = "remove one of the 'extends' keys in the cycle";
            self.reader
                .add(StackFileFindingKind::DependencyCycle, location, what, help);
            return None;
        }
        let Some(name) = extends.get("service").unwrap_or(extends).text() else {
            let what = "'extends' does not name the service to extend";
            self.reader.add(
                StackFileFindingKind::WrongType,
                location,
                what,
                "write service: NAME",
            );
            return None;
        };
        let document = match extends.get("file").and_then(YamlNode::text) {
            Some(written) => self.extended_file(written, location)?,
            None => document.clone(),
        };
        let Some(base) = document.get("services").and_then(|services| services.get(name)) else {
            let what = format!("there is no service '{name}' to extend");
            let help = "correct the name; for a service in another file, add file: PATH";
            self.reader
                .add(StackFileFindingKind::UndefinedService, location, what, help);
            return None;
        };
        let base = self.extend(base, &document, depth - 1);
        self.reader.count_expansion(location, || base.expanded_bytes())?;
        Some(base)
    }

    /// Loads a file for `extends`. It has its own directory, and the variables of the file that refers to it.
    fn extended_file(&mut self, written: &str, location: &SourceLocation) -> Option<YamlNode> {
        let variables = &location.source.variables;
        let wanted: &Path = &location.source.directory.join(written);
        let known = self.extended_files.iter().find(|(path, document)| {
            path == wanted && Rc::ptr_eq(&document.location.source.variables, variables)
        });
        if let Some((_, document)) = known {
            return Some(document.clone());
        }
        let (path, text) = self.read(written, location)?;
        let name = relative(&path, self.reader.directory);
        let source = SourceFile::new(name, project_directory(&path), variables);
        let mut documents = self.parse(&text, &source).into_iter();
        // The first document keeps its `!reset` tags.
        let mut document = documents.next();
        for later in documents {
            self.add_document(&mut document, later);
        }
        let document = document.unwrap_or_else(|| YamlNode::null(SourceLocation::of(&source)));
        self.extended_files.push((path, document.clone()));
        Some(document)
    }
}

/// Merges a document over the result of the earlier documents, so that its values override theirs.
fn overridden(earlier: Option<YamlNode>, document: YamlNode) -> YamlNode {
    without_removed(&match earlier {
        Some(earlier) => merge(&earlier, &document),
        None => document,
    })
}
