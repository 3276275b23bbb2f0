use std::fs;

use tempfile::TempDir;

use crate::{ComposeApplication, LoadOptions, StackFileFindingKind, build_layer, build_specs, load};

/// A loaded stack file. Its directory is `app`, and its services are called `s0`, `s1` and so on.
struct TestStack {
    _root: TempDir,
    application: ComposeApplication,
}

impl TestStack {
    /// Loads services with these `volumes` lists, after creating `files` with some content.
    fn load(files: &[&str], services: &[&str]) -> Self {
        let root = tempfile::tempdir().expect("a directory");
        let directory = root.path().join("app");
        let services = services.iter().enumerate();
        let services =
            services.map(|(number, mounts)| format!("  s{number}: {{image: 'a:1', volumes: [{mounts}]}}\n"));
        let text = format!("services:\n{}", services.collect::<String>());
        for (name, content) in files
            .iter()
            .map(|name| (*name, "content"))
            .chain([("stack.yml", &*text)])
        {
            let path = directory.join(name);
            fs::create_dir_all(path.parent().expect("a parent")).expect("create directories");
            fs::write(path, content).expect("the file is writable");
        }
        let (application, _) = load(&LoadOptions {
            files: vec![directory.join("stack.yml")],
            variables: vec![("HOME".into(), root.path().display().to_string())],
            ..LoadOptions::default()
        });
        Self {
            _root: root,
            application,
        }
    }

    /// Returns the volume mounts of all services in Docker's short syntax.
    fn volumes(&self) -> Vec<String> {
        assert_eq!(self.application.errors, []);
        let specs = build_specs("shop", &self.application).services;
        let mounts = specs.iter().flat_map(|spec| &spec.volumes);
        mounts
            .map(|mount| {
                format!(
                    "{}:{}{}",
                    mount.source,
                    mount.path,
                    if mount.read_only { ":ro" } else { "" }
                )
            })
            .collect()
    }

    /// Returns the paths in the layer that is uploaded for the first service.
    fn uploaded(&self) -> Vec<String> {
        let application = &self.application;
        let layer = build_layer(application, &application.services[0], &Default::default());
        let Some(layer) = layer.expect("the layer is built") else {
            return Vec::new();
        };
        let mut archive = tar::Archive::new(layer);
        let entries = archive.entries().expect("a tar archive");
        entries
            .map(|entry| {
                entry
                    .expect("an entry")
                    .path()
                    .expect("a path")
                    .display()
                    .to_string()
            })
            .collect()
    }
}

#[test]
fn mounted_data_directory_becomes_a_volume_that_starts_with_a_copy_of_its_files() {
    for (files, has_content) in [
        (&[][..], false),
        (&["data/.gitkeep"], false),
        (&["data/table"], true),
    ] {
        let stack = TestStack::load(files, &["'./data:/data'"]);
        assert_eq!(stack.volumes(), ["shop_local.data:/data"]);
        assert_eq!(stack.uploaded().is_empty(), !has_content);
        assert_eq!(stack.application.local_directories[0].has_content, has_content);
    }
}

#[test]
fn services_that_mount_the_same_local_directory_share_one_volume() {
    let stack = TestStack::load(&[], &["'./shared/:/in:ro'", "'../app/shared:/out'"]);
    assert_eq!(
        stack.volumes(),
        ["shop_local.shared:/in:ro", "shop_local.shared:/out"]
    );
}

#[test]
fn uploaded_directory_excludes_subdirectories_that_are_mounted_as_volumes() {
    let files = ["Dockerfile", "node_modules/a/index.js", "data/PG_VERSION"];
    let stack = TestStack::load(
        &files,
        &[
            "'.:/code', /code/node_modules",
            "'./data:/var/lib/postgresql/data'",
        ],
    );
    let uploaded = stack.uploaded();
    let below = Vec::from_iter(
        uploaded
            .iter()
            .filter_map(|path| path.strip_prefix(".bulkhead-local/s0.0/code/")),
    );
    assert_eq!(below, [".wh..wh..opq", "Dockerfile", "stack.yml"]);
    let notes = build_specs("shop", &stack.application).notes;
    assert!(
        notes.iter().any(|note| note.contains(". and ./data overlap")),
        "{notes:?}"
    );
}

#[test]
fn writable_directory_may_be_larger_than_a_read_only_upload() {
    for (mount, size, is_accepted) in [
        ("'./site:/site'", 65 << 20, true),
        ("'./site:/site:ro'", 65 << 20, false),
        ("'./site:/site'", (1 << 30) + 1, false),
    ] {
        let stack = TestStack::load(&["site/video"], &[mount]);
        let application = &stack.application;
        let video = std::fs::File::create(application.directory.join("site/video"));
        video
            .and_then(|video| video.set_len(size))
            .expect("enlarge the file");
        let layer = build_layer(application, &application.services[0], &Default::default());
        assert_eq!(layer.is_ok(), is_accepted, "{mount} with {size} bytes");
    }
}

#[test]
fn uploaded_directory_replaces_the_images_directory_at_the_same_path() {
    let stack = TestStack::load(&["conf/a.conf"], &["'./conf:/etc/app:ro'"]);
    assert_eq!(
        stack.uploaded(),
        ["etc", "etc/app", "etc/app/.wh..wh..opq", "etc/app/a.conf"]
    );
}

#[test]
fn file_inside_a_mounted_data_directory_is_mounted_separately() {
    let stack = TestStack::load(&["a.conf"], &["'./data:/data', './a.conf:/data/a.conf:ro'"]);
    assert_eq!(stack.uploaded(), ["data", "data/a.conf"]);
    let upload = &stack.application.services[0].spec.uploads[0];
    assert_eq!((&*upload.path, upload.read_only), ("/data/a.conf", true));
}

#[test]
fn writable_directory_is_a_volume_whatever_its_name_and_follows_edits_unless_x_persist_is_set() {
    for name in ["html", "conf", "data", "things"] {
        let stack = TestStack::load(&[&format!("{name}/a")], &[&format!("'./{name}:/etc/{name}'")]);
        assert_eq!(stack.volumes(), [format!("shop_local.{name}:/etc/{name}")]);
        let spec = &stack.application.services[0].spec;
        assert!(bulkhead_proto::mount::follows_local_files(spec, &spec.volumes[0]));
    }
    let files = ["things/a"];
    let mount = |persist| format!("{{type: bind, source: ./things, target: /things, x-persist: {persist}}}");
    let copied_once = TestStack::load(&files, &[&mount(true)]);
    assert_eq!(copied_once.volumes(), ["shop_local.things:/things"]);
    assert_eq!(copied_once.uploaded(), [""; 0]);
    let scratch = TestStack::load(&files, &[&mount(false)]);
    assert!(scratch.volumes().is_empty() && scratch.application.warned.is_empty());
}

#[test]
fn path_whose_writes_cannot_be_kept_is_mounted_read_only_with_a_warning() {
    // The second case closes the list of volumes to add a key.
    for mounts in [
        "'./state.json:/state.json'",
        "'./html:/html'], deploy: {replicas: 2}, tmpfs: [/run",
    ] {
        let stack = TestStack::load(&["state.json", "html/a"], &[mounts]);
        assert_eq!(stack.volumes(), [""; 0]);
        assert!(
            stack.application.services[0].spec.uploads[0].read_only,
            "{mounts}"
        );
        assert_eq!(
            stack.application.warned[0].kind,
            StackFileFindingKind::ReadOnlyMount
        );
    }
}

#[test]
fn mount_of_an_unreadable_or_unsupported_local_path_is_an_error() {
    for (files, mounts, expected) in [
        (&[][..], "'./conf:/conf:ro'", StackFileFindingKind::Unreadable),
        (&[], "'./a.conf:/etc/a.conf'", StackFileFindingKind::Unreadable),
        (
            &["app.db"],
            "{type: bind, source: ./app.db, target: /app.db, x-persist: true}",
            StackFileFindingKind::BadValue,
        ),
        (&[], "'./a-b:/one', './a+b:/two'", StackFileFindingKind::BadValue),
    ] {
        let errors = TestStack::load(files, &[mounts]).application.errors;
        let kinds: Vec<StackFileFindingKind> = errors.iter().map(|error| error.kind).collect();
        assert_eq!(kinds, [expected], "{mounts}");
    }
}

#[test]
fn path_outside_the_stack_directory_becomes_a_volume_only_if_it_does_not_exist() {
    let mounts = ["'../data:/one', '~/data:/two'"];
    let expected = ["shop_local.parent.data:/one", "shop_local.home.data:/two"];
    assert_eq!(TestStack::load(&[], &mounts).volumes(), expected);
    let existing = TestStack::load(&["../data/private"], &mounts).application;
    assert_eq!(existing.ungrantable_denials().count(), 2);
    assert!(existing.local_directories.is_empty());
}

#[test]
fn mounting_the_hosts_time_zone_files_is_allowed() {
    let stack = TestStack::load(
        &[],
        &["'/etc/localtime:/etc/localtime:ro', '/etc/timezone:/etc/timezone'"],
    );
    assert_eq!(stack.application.denied, []);
    assert_eq!(stack.application.services[0].spec.bind_mounts.len(), 2);
}

#[test]
fn short_option_without_an_effect_is_reported() {
    for option in ["z", "cached", "nocopy"] {
        let stack = TestStack::load(&["conf/a"], &[&format!("'./conf:/conf:ro,{option}'")]);
        let warned = &stack.application.warned;
        let quoted = format!("'{option}'");
        assert!(
            warned.iter().any(|finding| finding.what.contains(&quoted)),
            "{warned:?}"
        );
    }
}

#[test]
fn upload_that_not_all_users_can_read_is_reported() {
    use std::os::unix::fs::PermissionsExt as _;

    let directory = tempfile::tempdir().expect("a directory");
    let (stack, file) = (
        directory.path().join("stack.yml"),
        directory.path().join("a.conf"),
    );
    let text = "services: {a: {image: 'a:1', volumes: ['./a.conf:/a.conf:ro']}}";
    fs::write(&stack, text).expect("the file is writable");
    fs::write(&file, "content").expect("the file is writable");
    for (mode, is_reported) in [(0o644, false), (0o600, true)] {
        fs::set_permissions(&file, fs::Permissions::from_mode(mode)).expect("the mode is set");
        let (application, _) = load(&LoadOptions {
            files: vec![stack.clone()],
            ..LoadOptions::default()
        });
        let notes = &application.services[0].notes;
        assert_eq!(notes.iter().any(|note| note.contains("chmod")), is_reported);
    }
}
