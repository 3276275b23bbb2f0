//! Locations of values in stack files and environment files.

use std::path::{Path, PathBuf};
use std::rc::Rc;

use crate::syntax::variables::InterpolationVariables;

/// A file that the loader reads, such as a stack file or an environment file.
#[derive(Debug, Default)]
pub(crate) struct SourceFile {
    /// The file's name as it is shown in errors and warnings.
    pub(crate) name: String,
    /// The base directory for relative paths in the file.
    pub(crate) directory: PathBuf,
    /// The variables that the file can use. An included file has its own.
    pub(crate) variables: Rc<InterpolationVariables>,
    /// Whether scalars are taken as written, without Compose's variables and file modes.
    pub(crate) is_literal: bool,
}

impl SourceFile {
    pub(crate) fn new(name: String, directory: &Path, variables: &Rc<InterpolationVariables>) -> Rc<Self> {
        Rc::new(Self {
            name,
            directory: directory.to_owned(),
            variables: variables.clone(),
            is_literal: false,
        })
    }
}

/// The location of a value: file, line and key path.
#[derive(Debug, Clone)]
pub(crate) struct SourceLocation {
    pub(crate) source: Rc<SourceFile>,
    /// The 1-based line.
    pub(crate) line: usize,
    path: Option<Rc<YamlPathSegment>>,
}

#[derive(Debug)]
struct YamlPathSegment {
    parent: Option<Rc<YamlPathSegment>>,
    name: YamlKeyOrIndex,
}

#[derive(Debug)]
pub(crate) enum YamlKeyOrIndex {
    Key(Rc<str>),
    Item(usize),
}

impl SourceLocation {
    /// Returns the source location that stands for a whole file.
    pub(crate) fn of(source: &Rc<SourceFile>) -> Self {
        Self {
            source: source.clone(),
            line: 0,
            path: None,
        }
    }

    /// Returns the source location for a whole file, such as an environment file, that cannot refer to other
    /// files.
    pub(crate) fn of_file(name: String) -> Self {
        Self::of(&Rc::new(SourceFile {
            name,
            ..SourceFile::default()
        }))
    }

    pub(crate) fn step(&self, name: YamlKeyOrIndex, line: usize) -> Self {
        let before = self.path.clone();
        Self {
            source: self.source.clone(),
            line,
            path: Some(Rc::new(YamlPathSegment { parent: before, name })),
        }
    }

    /// Returns a copy of this location with a different line number.
    pub(crate) fn on_line(&self, line: usize) -> Self {
        Self { line, ..self.clone() }
    }

    /// Returns the source location of a key that is nested below this location.
    pub(crate) fn at(&self, key: &str, line: usize) -> Self {
        self.step(YamlKeyOrIndex::Key(key.into()), line)
    }

    /// Returns the key path, like `services.web.ports[0]`.
    pub(crate) fn key(&self) -> String {
        self.path.as_deref().map(YamlPathSegment::key).unwrap_or_default()
    }

    /// Returns the last key in this location's key path, such as `ports` in `services.web.ports`.
    pub(crate) fn name(&self) -> &str {
        match self.path.as_ref().map(|segment| &segment.name) {
            Some(YamlKeyOrIndex::Key(name)) => name,
            _ => "",
        }
    }
}

impl YamlPathSegment {
    fn key(&self) -> String {
        let before = self.parent.as_deref().map(Self::key).unwrap_or_default();
        match &self.name {
            YamlKeyOrIndex::Key(name) if before.is_empty() => name.to_string(),
            YamlKeyOrIndex::Key(name) => before + "." + name,
            YamlKeyOrIndex::Item(number) => before + &format!("[{number}]"),
        }
    }
}
