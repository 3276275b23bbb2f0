//! Infers whether a writable local path holds data that tasks write, or files that the stack's author maintains.
//!
//! Under Docker the difference does not matter, because the container uses the path itself. In a cluster, data must
//! stay in a volume, and configuration and code must be uploaded with each deployment.

use std::path::Path;

/// Words in a directory's name which suggest that it holds data. So does any word that ends in `data`, such
/// as `pgdata`.
const DATA_WORDS: &str =
    "acme backup backups cache database db downloads files letsencrypt log logs media pihole
    state storage store upload uploads volume volumes";
/// Words in a directory's name which suggest that it holds configuration, code or static content.
const SOURCE_WORDS: &str =
    "app assets bin cfg code conf config configs configuration dashboards dist etc htdocs
    html project provisioning public rules scripts site src static templates www";
/// The directories below which images keep configuration.
const CONFIGURATION_ROOTS: [&str; 2] = ["/etc", "/usr/local/etc"];
/// The directories in which each application has a subdirectory for its data.
const DATA_ROOTS: [&str; 3] = ["/var/lib", "/var/log", "/var/opt"];
/// The directory from which database images read initialization scripts. The local directory that is mounted
/// there often has a name such as `db`, although it holds no data.
const INIT_SCRIPTS: &str = "/docker-entrypoint-initdb.d";
/// A mount point that is ambiguous: some images only read configuration from it, and many others keep all
/// their state in it.
const CONFIG_OR_STATE: &str = "/config";
/// File names which suggest that a directory holds data that an application writes.
const DATA_FILES: &str = "PG_VERSION WiredTiger acme.json ibdata1";
const DATA_EXTENSIONS: &str = "aof db mdb rdb sqlite sqlite3";
/// File names which suggest that a directory is the top of a source tree.
const SOURCE_FILES: &str =
    "Cargo.toml Containerfile Dockerfile Gemfile composer.json go.mod package.json pom.xml
    pyproject.toml requirements.txt";

/// The purpose of a local path that a stack file mounts, which decides whether it becomes a volume or is
/// uploaded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LocalMountPurpose {
    /// The path holds data: tasks write the files, and the files must outlive the tasks.
    Data,
    /// The path holds files that the stack's author maintains: configuration, code or static content.
    Source,
}

/// The content of a local path.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum LocalPathContent {
    /// The path does not exist.
    Missing,
    /// A directory that is empty, apart from placeholders such as `.gitkeep`.
    EmptyDirectory,
    /// A directory with these entries.
    Directory(Vec<String>),
    /// A directory that the user cannot list, for example because a database container has changed its owner.
    UnreadableDirectory,
    /// A file without content.
    EmptyFile,
    /// Any other file.
    File,
}

/// Infers whether the local path `source`, which tasks can write to at `targets`, holds data or source files.
/// Returns `None` if there is no evidence, or if the evidence is contradictory.
pub(super) fn infer(source: &str, content: &LocalPathContent, targets: &[&str]) -> Option<LocalMountPurpose> {
    match content {
        LocalPathContent::Missing
        | LocalPathContent::EmptyDirectory
        | LocalPathContent::UnreadableDirectory => Some(LocalMountPurpose::Data),
        // An empty file is usually created for the application to fill.
        LocalPathContent::EmptyFile => None,
        LocalPathContent::File => {
            let is_data =
                is_data_file(file_name(source)) || targets.iter().any(|path| is_data_file(file_name(path)));
            (!is_data).then_some(LocalMountPurpose::Source)
        }
        LocalPathContent::Directory(_) if targets.iter().all(|target| *target == INIT_SCRIPTS) => {
            Some(LocalMountPurpose::Source)
        }
        LocalPathContent::Directory(entries) => {
            let mut evidence: Vec<LocalMountPurpose> =
                entries.iter().filter_map(|name| purpose_of_entry(name)).collect();
            evidence.extend(purpose_of_name(file_name(source)));
            evidence.extend(targets.iter().flat_map(|target| purposes_of_target(target)));
            let first = *evidence.first()?;
            evidence.iter().all(|purpose| *purpose == first).then_some(first)
        }
    }
}

fn purposes_of_target(target: &str) -> impl Iterator<Item = LocalMountPurpose> {
    let path = Path::new(target);
    let is_configuration = CONFIGURATION_ROOTS.iter().any(|root| path.starts_with(root));
    let is_data = DATA_ROOTS
        .iter()
        .any(|root| path.parent() == Some(Path::new(root)));
    let by_location = [
        is_configuration.then_some(LocalMountPurpose::Source),
        (is_data || target == CONFIG_OR_STATE).then_some(LocalMountPurpose::Data),
    ];
    by_location
        .into_iter()
        .flatten()
        .chain(purpose_of_name(file_name(target)))
}

/// Returns whether a directory's name suggests data or source files. The last known word decides, as in
/// `app-data` or `db_config`.
fn purpose_of_name(name: &str) -> Option<LocalMountPurpose> {
    let name = name.to_lowercase();
    name.rsplit(|letter: char| !letter.is_ascii_alphabetic())
        .find_map(|word| {
            if word.ends_with("data") || is_listed(DATA_WORDS, word) {
                Some(LocalMountPurpose::Data)
            } else {
                is_listed(SOURCE_WORDS, word).then_some(LocalMountPurpose::Source)
            }
        })
}

fn purpose_of_entry(name: &str) -> Option<LocalMountPurpose> {
    if is_data_file(name) {
        Some(LocalMountPurpose::Data)
    } else {
        is_listed(SOURCE_FILES, name).then_some(LocalMountPurpose::Source)
    }
}

fn is_data_file(name: &str) -> bool {
    let extension = name.rsplit_once('.').map_or("", |(_, extension)| extension);
    is_listed(DATA_FILES, name) || is_listed(DATA_EXTENSIONS, extension)
}

fn is_listed(list: &str, word: &str) -> bool {
    list.split_whitespace().any(|listed| listed == word)
}

fn file_name(path: &str) -> &str {
    path.rsplit_once('/').map_or(path, |(_, name)| name)
}

#[cfg(test)]
mod tests {
    use super::LocalMountPurpose::{Data, Source};
    use super::*;

    #[test]
    fn mounted_directory_is_classified_as_data_or_configuration_only_if_all_heuristics_agree() {
        for (source, entries, target, expected) in [
            ("data", "seed.txt", "/data", Some(Data)),
            ("pg", "PG_VERSION base", "/x", Some(Data)),
            ("mysql", "a", "/var/lib/mysql", Some(Data)),
            ("uploads", "a.png", "/app/uploads", Some(Data)),
            ("app-data", "a", "/srv", Some(Data)),
            ("prometheus", "prometheus.yml", "/etc/prometheus", Some(Source)),
            ("mosquitto", "mosquitto.conf", "/mosquitto/config", Some(Source)),
            (
                "dashboards",
                "a.json",
                "/var/lib/grafana/dashboards",
                Some(Source),
            ),
            ("db", "schema.sql", "/docker-entrypoint-initdb.d", Some(Source)),
            (".", "Dockerfile app.py", "/code", Some(Source)),
            ("backend", "package.json db logs", "/usr/src/app", Some(Source)),
            ("frontend", "index.html", "/usr/share/nginx/html", Some(Source)),
            ("things", "a", "/things", None),
            ("data", "a", "/etc/todos", None),
            ("certbot", "live", "/etc/letsencrypt", None),
            ("config", "configuration.yaml", "/config", None),
            (".", "Dockerfile db.sqlite3", "/code", None),
        ] {
            let content = LocalPathContent::Directory(entries.split(' ').map(String::from).collect());
            assert_eq!(infer(source, &content, &[target]), expected, "{source}:{target}");
        }
    }

    #[test]
    fn mounted_file_that_the_application_writes_is_not_classified_as_configuration() {
        for (source, content, expected) in [
            ("nginx.conf", LocalPathContent::File, Some(Source)),
            ("app.sqlite", LocalPathContent::File, None),
            ("acme.json", LocalPathContent::File, None),
            ("state.json", LocalPathContent::EmptyFile, None),
        ] {
            assert_eq!(infer(source, &content, &["/file"]), expected, "{source}");
        }
    }
}
