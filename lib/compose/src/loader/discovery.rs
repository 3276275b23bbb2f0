//! Finds the stack files, the variables and the stack's name, by the rules of Docker Compose.

use std::path::{Path, PathBuf};
use std::rc::Rc;

use super::{LoadOptions, relative};
use crate::file_access::{LocalFileAccess, LocalFileError};
use crate::finding::{StackFileFindingKind, StackFileFindings};
use crate::input;
use crate::location::{SourceFile, SourceLocation};
use crate::syntax::variables::{self, InterpolationVariables};

/// The default names of the stack file. The first file that exists is used.
const DEFAULT_NAMES: &[&str] = &[
    "compose.yaml",
    "compose.yml",
    "docker-compose.yml",
    "docker-compose.yaml",
];
/// The default names of the override file. The first file that exists is used.
const OVERRIDE_NAMES: &[&str] = &[
    "compose.override.yml",
    "compose.override.yaml",
    "docker-compose.override.yml",
    "docker-compose.override.yaml",
];
/// File names that are common for Swarm stacks. They are searched for only in the working directory, and have
/// no override file.
const SWARM_NAMES: &[&str] = &["docker-stack.yml", "stack.yml"];

/// The variable that lists the stack files.
const FILE_VARIABLE: &str = "COMPOSE_FILE";

/// The files and variables that a stack is loaded from.
pub(super) struct StackSources {
    /// The stack files in the order in which they are merged. There are none if the search fails.
    pub(super) files: Vec<PathBuf>,
    /// Whether the user chose the stack files, on the command line or in the environment. Otherwise the
    /// stack's author chose them, and they are less trusted.
    pub(super) are_named_by_user: bool,
    pub(super) variables: InterpolationVariables,
    pub(super) file_access: LocalFileAccess,
}

/// Finds the stack files and reads the environment files.
pub(super) fn find_files(options: &LoadOptions, findings: &mut StackFileFindings) -> StackSources {
    let working_directory = &*options.working_directory;
    let start = options.files.first();
    let start = start.map_or(working_directory, |first| project_directory(first));
    let mut file_access = LocalFileAccess::default().for_directory(start, options);
    let in_working_directory = |path: &str| match path {
        "-" => PathBuf::from(path),
        path => working_directory.join(path),
    };
    let mut variables = InterpolationVariables::new(options.variables.iter().cloned());
    let mut env_files = options.env_files.clone();
    if env_files.is_empty() {
        let paths = variables.list("COMPOSE_ENV_FILES", ",");
        env_files = paths.map(in_working_directory).collect();
    }
    let disables_default = variables.get("COMPOSE_DISABLE_ENV_FILE").unwrap_or_default();
    let reads_default =
        env_files.is_empty() && !matches!(&*disables_default.to_lowercase(), "1" | "t" | "true");
    let read = |path: &Path| read_named_file(&file_access, path);
    variables = with_env_files(&variables, &env_files, working_directory, read, findings);

    let mut files = options.files.clone();
    let are_named_by_user = !files.is_empty() || variables.is_from_environment(FILE_VARIABLE);
    if files.is_empty() {
        // The working directory's `.env` may set COMPOSE_FILE, and takes precedence over the project's.
        if reads_default {
            variables = with_default_env_file(&variables, working_directory, &file_access, findings);
        }
        let separator = variables
            .get("COMPOSE_PATH_SEPARATOR")
            .filter(|text| !text.is_empty());
        let paths = variables.list(FILE_VARIABLE, separator.unwrap_or(":"));
        files = paths.map(in_working_directory).collect();
    }
    let is_searched = files.is_empty();
    if is_searched {
        files = search(working_directory, findings);
    }
    if let Some(first) = files.first() {
        // An environment file comes with the stack, so the files that it lists must not move the allowed directory.
        if are_named_by_user || is_searched {
            file_access = file_access.for_directory(project_directory(first), options);
        }
        if are_named_by_user && !is_searched {
            file_access.trust_owner_of(first);
        }
        if reads_default {
            variables = with_default_env_file(&variables, project_directory(first), &file_access, findings);
        }
    }
    StackSources {
        files,
        are_named_by_user: are_named_by_user && !is_searched,
        variables,
        file_access,
    }
}

/// Reads an override file or an environment file that the user has named. A file in the stack's directory comes from
/// the stack's author, so it must not be a symbolic link that leaves the directory.
pub(super) fn read_named_file(file_access: &LocalFileAccess, path: &Path) -> Result<String, LocalFileError> {
    if path.is_file() && file_access.is_in_allowed_directory(path) {
        Ok(input::into_text(file_access.read(path, input::MAX_TEXT_BYTES)?)?)
    } else {
        file_access.read_named_text(path)
    }
}

/// Returns the directory that the relative paths of a stack file and its override files refer to.
pub(super) fn project_directory(first_file: &Path) -> &Path {
    let parent = first_file.parent().filter(|parent| *parent != Path::new(""));
    parent.unwrap_or(Path::new("."))
}

/// Searches a directory and then its parents for a stack file, and returns it with its override file.
fn search(start: &Path, findings: &mut StackFileFindings) -> Vec<PathBuf> {
    let absolute = start.join(".").canonicalize().unwrap_or_default();
    for directory in std::iter::once(start).chain(absolute.ancestors().skip(1)) {
        if let Some(file) = first_existing(directory, DEFAULT_NAMES, findings) {
            let override_file = first_existing(directory, OVERRIDE_NAMES, findings);
            return std::iter::once(file).chain(override_file).collect();
        }
        if directory == start
            && let Some(file) = first_existing(directory, SWARM_NAMES, findings)
        {
            return vec![file];
        }
    }
    findings.add(
        StackFileFindingKind::Unreadable,
        &SourceLocation::of_file(".".to_owned()),
        "no stack file found in this directory or its parents",
        "create compose.yaml, or specify the file with -c FILE",
    );
    Vec::new()
}

/// Returns the first of the named files that exists, and warns about the others.
fn first_existing(directory: &Path, names: &[&str], findings: &mut StackFileFindings) -> Option<PathBuf> {
    let mut existing = names.iter().filter(|name| directory.join(name).exists());
    let first = existing.next()?;
    for name in existing {
        findings.add(
            StackFileFindingKind::UnusedFile,
            &SourceLocation::of_file((*name).to_owned()),
            format!("this file is not read, because {first} exists"),
            "remove one of the files, or list the files with -c",
        );
    }
    Some(directory.join(first))
}

/// Adds the variables from a directory's `.env` file, if it has one. See [`with_env_files`].
pub(super) fn with_default_env_file(
    known: &InterpolationVariables,
    directory: &Path,
    file_access: &LocalFileAccess,
    findings: &mut StackFileFindings,
) -> InterpolationVariables {
    // Python's virtual environments are often directories with this name.
    let path = Some(directory.join(".env")).filter(|path| path.exists() && !path.is_dir());
    let read = |path: &Path| file_access.read_text(path);
    with_env_files(known, path.as_slice(), directory, read, findings)
}

/// Returns the variables in `known` and those in the environment files. `known` takes precedence, followed by
/// the last file. Error messages name the files relative to `directory`.
pub(super) fn with_env_files(
    known: &InterpolationVariables,
    files: &[PathBuf],
    directory: &Path,
    read: impl Fn(&Path) -> Result<String, LocalFileError>,
    findings: &mut StackFileFindings,
) -> InterpolationVariables {
    let mut all = known.clone();
    for path in files {
        let location = SourceLocation::of_file(relative(path, directory));
        match read(path) {
            Ok(text) => drop(variables::read_file(&text, known, &mut all, &location, findings)),
            Err(error) => error.report_file(&location, findings),
        }
    }
    all
}

/// Returns the stack's name. The command line takes precedence, then COMPOSE_PROJECT_NAME, then the last `name`
/// key in `texts`, and then the name of the project directory.
pub(super) fn stack_name<'a>(
    options: &LoadOptions,
    variables: &InterpolationVariables,
    texts: impl Iterator<Item = &'a str>,
    directory: &Path,
) -> String {
    if let Some(name) = &options.name {
        return name.clone();
    }
    let from_variable = variables.get(super::PROJECT_NAME).map(str::to_owned);
    let from_files = || {
        // The files may use the name as a variable, so the loader parses them again and reports errors then.
        let source = SourceFile::new(String::new(), directory, &Rc::new(variables.clone()));
        let parse = |text| crate::syntax::yaml::load(text, &source, &mut StackFileFindings::default());
        let documents = texts.flat_map(parse);
        let names = documents.filter_map(|document| Some(document.get("name")?.text()?.to_owned()));
        names.filter(|name| !name.is_empty()).last()
    };
    let from_directory = || {
        // A symbolic link keeps its own name. Only `..` has to be resolved.
        let name = |path: PathBuf| Some(path.file_name()?.to_string_lossy().into_owned());
        name(std::path::absolute(directory).ok()?).or_else(|| name(directory.canonicalize().ok()?))
    };
    let name = from_variable.filter(|name| !name.is_empty());
    normalize_name(
        &name
            .or_else(from_files)
            .or_else(from_directory)
            .unwrap_or_default(),
    )
}

/// Converts the name of a Compose project to a stack name, which must be a DNS label that starts with a letter.
fn normalize_name(project: &str) -> String {
    let mut name = project.to_lowercase().replace('_', "-");
    name.retain(|c| c.is_ascii_alphanumeric() || c == '-');
    let name = name.trim_matches('-');
    if name.starts_with(|c: char| c.is_ascii_digit()) {
        format!("stack-{name}")
    } else {
        name.to_owned()
    }
}
