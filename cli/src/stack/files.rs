//! Packs a stack's configs, and the local files that it mounts, into an extra layer of the service's tasks.
//! The layer is named by its content, so it is uploaded only once.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use bulkhead_proto::wire::FileOwner;

use super::model::{Application, Resource, Service};
use super::variables::Variables;
use crate::image::{self, of_root};
use crate::input::content;
use crate::refusal::{Code, Refusal};

/// Bytes of all files of one service.
const BYTES: usize = 64 << 20;
const ENTRIES: usize = 10_000;

/// Something in the layer, by its path without the first '/'. Without a content it is a folder.
type Entries = BTreeMap<String, (Option<Vec<u8>>, FileOwner)>;

/// The layer of a service's files, as a tar; nothing where it has none. Paths go out from the stack file's `folder`.
pub(super) fn layer(
    folder: &Path,
    application: &Application,
    service: &Service,
    variables: &Variables,
) -> Result<Option<Vec<u8>>, Refusal> {
    let mut entries = Entries::new();
    let place = |target: &str| format!("{}: {target}", service.name);
    let unreadable = |target: &str, reason: String| {
        let help = "put what is large into the image, or onto a volume with 'bulkhead volume import'";
        Refusal::new(Code::Unreadable, place(target), reason, help)
    };
    for it in &service.beside {
        let added = beside(&folder.join(&it.source), &it.target, &mut entries);
        added.map_err(|reason| unreadable(&it.target, reason))?;
    }
    let spec = &service.spec;
    let mut targets: Vec<&String> = service.beside.iter().map(|it| &it.target).collect();
    for config in spec
        .configs
        .iter()
        .filter(|it| !application.keeps_config(&it.name))
    {
        let owner = config.owner.unwrap_or(of_root(0o444));
        let content = match application.configs.get(&config.name) {
            Some(said) => config_content(folder, said, variables),
            None => Err("the config is gone".to_owned()),
        };
        let added = content.and_then(|content| add(&mut entries, &config.path, Some(content), owner));
        added.map_err(|reason| unreadable(&config.path, reason))?;
        targets.push(&config.path);
    }
    for target in targets {
        let volumes = spec.volumes.iter().map(|it| &it.path);
        let mut mounted = volumes.chain(spec.tmpfs.iter().map(|it| &it.path));
        if let Some(over) = mounted.find(|path| Path::new(target).starts_with(path)) {
            let reason = format!("it would be below what is mounted at {over}, and not seen");
            let help = "mount it somewhere else, and have the program read it there";
            return Err(Refusal::new(Code::BadField, place(target), reason, help));
        }
    }
    if entries.is_empty() {
        return Ok(None);
    }
    // The folders on the way to each file.
    for path in entries.keys().cloned().collect::<Vec<_>>() {
        for (end, _) in path.match_indices('/') {
            let folder = entries.entry(path[..end].to_owned());
            folder.or_insert((None, of_root(0o755)));
        }
    }
    let entries = entries.iter();
    let entries = entries.map(|(path, (content, owner))| (&**path, content.as_deref(), *owner));
    Ok(Some(image::tar(entries).expect("memory takes everything")))
}

/// What a config of the stack file has in it.
pub(super) fn config_content(
    folder: &Path,
    config: &Resource,
    variables: &Variables,
) -> Result<Vec<u8>, String> {
    match (&config.file, &config.content, &config.environment) {
        (Some(path), ..) => read(&folder.join(path)),
        (_, Some(text), _) => Ok(text.clone().into()),
        (.., Some(name)) => {
            let value = variables.get(name).map(Vec::from);
            value.ok_or_else(|| format!("the variable {name} has no value"))
        }
        _ => Err("its content is not specified: write file: PATH".to_owned()),
    }
}

/// Adds a file, or a folder with all that is in it.
fn beside(path: &Path, target: &str, entries: &mut Entries) -> Result<(), String> {
    use std::os::unix::fs::PermissionsExt as _;
    let said = |error: std::io::Error| format!("{}: {error}", path.display());
    // Of a link it is what that leads to: it was looked at when the file was read, and inside of folders none is followed.
    let about = fs::metadata(path).map_err(said)?;
    if about.is_file() {
        let runs = about.permissions().mode() & 0o100 > 0;
        let owner = of_root(if runs { 0o755 } else { 0o644 });
        return add(entries, target, Some(read(path)?), owner);
    }
    if !about.is_dir() {
        return Err(format!("{}: it is neither a file nor a folder", path.display()));
    }
    add(entries, target, None, of_root(0o755))?;
    for inner in fs::read_dir(path).map_err(said)? {
        let inner = inner.map_err(said)?;
        let name = inner.file_name().into_string();
        let name = name.map_err(|_| "a file's name is not UTF-8".to_owned())?;
        if inner.file_type().map_err(said)?.is_symlink() {
            let why = "symbolic links are not uploaded; put the file itself there";
            return Err(format!("{}: {why}", inner.path().display()));
        }
        beside(&inner.path(), &format!("{target}/{name}"), entries)?;
    }
    Ok(())
}

fn read(path: &Path) -> Result<Vec<u8>, String> {
    content(path, BYTES).map_err(|error| format!("{}: {error}", path.display()))
}

fn add(entries: &mut Entries, path: &str, content: Option<Vec<u8>>, owner: FileOwner) -> Result<(), String> {
    entries.insert(path.trim_start_matches('/').to_owned(), (content, owner));
    let contents = entries.values().flat_map(|(content, _)| content);
    if contents.map(Vec::len).sum::<usize>() > BYTES || entries.len() > ENTRIES {
        let most = format!("{} MiB and {ENTRIES} entries", BYTES >> 20);
        return Err(format!("files uploaded with a stack are limited to {most}"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::{ConfigReference, VolumeMount};

    use super::super::model::Beside;
    use super::*;

    #[test]
    fn files_keep_their_place_owner_and_mode_whoever_sends_them() {
        let folder = tempfile::tempdir().expect("a folder");
        fs::create_dir_all(folder.path().join("conf/d")).expect("made");
        fs::write(folder.path().join("conf/d/a.ini"), "a").expect("written");
        let config = ConfigReference {
            name: "c".into(),
            path: "/etc/c.conf".into(),
            owner: Some(FileOwner {
                uid: 33,
                gid: 34,
                mode: 0o440,
            }),
            ..Default::default()
        };
        let beside = Beside {
            source: "conf".into(),
            target: "/conf".into(),
        };
        let mut service = Service {
            name: "web".into(),
            beside: vec![beside],
            ..Default::default()
        };
        service.spec.configs.push(config);
        let mut application = Application::default();
        let text = Resource {
            content: Some("text".into()),
            ..Default::default()
        };
        application.configs.insert("c".into(), text);
        let none = Variables::default();
        let made = layer(folder.path(), &application, &service, &none)
            .expect("good")
            .expect("some");
        let mut tar = tar::Archive::new(&made[..]);
        let said: Vec<String> = tar
            .entries()
            .expect("a tar")
            .map(|entry| {
                let entry = entry.expect("one");
                let header = entry.header();
                let path = entry.path().expect("a path").display().to_string();
                let number = |it: std::io::Result<u64>| it.expect("a number");
                let (uid, gid) = (number(header.uid()), number(header.gid()));
                format!(
                    "{path} {:o} {uid}:{gid} {}",
                    header.mode().expect("a mode"),
                    entry.size()
                )
            })
            .collect();
        let expected = [
            "conf 755 0:0 0",
            "conf/d 755 0:0 0",
            "conf/d/a.ini 644 0:0 1",
            "etc 755 0:0 0",
            "etc/c.conf 440 33:34 4",
        ];
        assert_eq!(said, expected);

        service.spec.volumes.push(VolumeMount {
            path: "/etc".into(),
            ..Default::default()
        });
        let refused = layer(folder.path(), &application, &service, &none).expect_err("hidden");
        assert!(refused.to_string().contains("not seen"), "{refused}");
        std::os::unix::fs::symlink("/etc/passwd", folder.path().join("conf/link")).expect("linked");
        service.spec.volumes.pop();
        assert!(layer(folder.path(), &application, &service, &none).is_err());
    }
}
