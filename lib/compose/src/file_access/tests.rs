//! Tests of the local files and environment variables that a hostile stack file can read.

use std::os::unix::fs::{lchown, symlink};

use bulkhead_test_requirements::has_root;
use rustix::fs::{CWD, FileType, mknodat};
use tempfile::TempDir;

use super::*;
use crate::{ComposeApplication, InterpolationVariables, build_layer, load};

/// The content of every private file in these tests. It is valid both as a stack file and as an environment
/// file.
const PRIVATE: &str = "services: {canary: {image: 'canary:1'}}\n";
const OTHER_USER: u32 = 4242;

/// A home directory with private files, and a stack in its subdirectory `app` with symbolic links to them.
struct TestHomeDirectory(TempDir);

impl TestHomeDirectory {
    fn new() -> Self {
        let home = Self(tempfile::tempdir().expect("a directory"));
        for name in [
            "outside/key",
            "outside/.env",
            ".ssh/key",
            "Library/key",
            "bulkhead/key",
            "app/own/key",
        ] {
            home.write(name, PRIVATE);
        }
        home.write("app/Dockerfile", "");
        home.link("app/file-link", "../outside/key");
        home.link("app/directory-link", "../outside");
        home
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().canonicalize().expect("it exists").join(name)
    }

    fn write(&self, name: &str, content: &str) {
        let path = self.path(name);
        fs::create_dir_all(path.parent().expect("a parent")).expect("create directories");
        fs::write(path, content).expect("the file is writable");
    }

    fn link(&self, name: &str, target: &str) {
        symlink(target, self.path(name)).expect("create the link");
    }

    fn give_to_other_user(&self, name: &str) {
        lchown(self.path(name), Some(OTHER_USER), None).expect("root can change the owner");
    }

    /// Returns the loader options for a CLI command that runs in `directory`.
    fn options(&self, directory: &str) -> LoadOptions {
        let home = self.path("").display().to_string();
        let variables = [("HOME", &*home), ("TAG", "1"), ("BULKHEAD_CREDENTIAL", "canary")];
        LoadOptions {
            working_directory: self.path(directory),
            variables: Vec::from(variables.map(|(name, value)| (name.to_owned(), value.to_owned()))),
            credentials_directory: Some(self.path("bulkhead")),
            ..LoadOptions::default()
        }
    }

    /// Loads a test stack in `directory`. `service` is the YAML of its only service, and `rest` is appended
    /// to the stack file.
    fn load(
        &self,
        directory: &str,
        (service, rest): (&str, &str),
        allowed: &[&str],
    ) -> (ComposeApplication, InterpolationVariables) {
        let text = format!("services:\n  web:\n    image: a:1\n    {service}\n{rest}\n");
        self.write(&format!("{directory}/compose.yaml"), &text);
        load(&LoadOptions {
            allowed_paths: allowed.iter().map(|name| self.path(name)).collect(),
            ..self.options(directory)
        })
    }
}

fn is_denied(application: &ComposeApplication) -> bool {
    application.ungrantable_denials().next().is_some()
}

/// Each Compose key that names a local file, as a pair of YAML snippets: one for the service and one for the
/// top level.
const FILE_KEYS: [(&str, &str); 10] = [
    ("configs: [x]", "configs: {x: {file: PATH}}"),
    ("secrets: [x]", "secrets: {x: {file: PATH}}"),
    ("env_file: PATH", ""),
    ("env_file: [{path: PATH, required: false}]", ""),
    ("label_file: PATH", ""),
    ("extends: {file: PATH, service: canary}", ""),
    ("build: {dockerfile: PATH}", ""),
    ("build: {secrets: [x]}", "secrets: {x: {file: PATH}}"),
    ("", "include: [PATH]"),
    ("", "include: [{path: own/key, env_file: PATH}]"),
];

/// Each Compose key that names a local directory.
const DIRECTORY_KEYS: [(&str, &str); 5] = [
    ("build: {context: PATH, dockerfile_inline: FROM scratch}", ""),
    ("build: {additional_contexts: {x: PATH}}", ""),
    ("volumes: ['PATH:/x:ro']", ""),
    (
        "volumes: [{type: bind, source: PATH, target: /x, x-persist: true}]",
        "",
    ),
    ("", "include: [{path: own/key, project_directory: PATH}]"),
];

#[test]
fn path_outside_the_stack_directory_is_denied_unless_the_user_allows_it() {
    let home = TestHomeDirectory::new();
    let absolute = home.path("outside/key").display().to_string();
    let files = [
        &*absolute,
        "../outside/key",
        "./file-link",
        "./directory-link/key",
    ];
    let directories = ["../outside", "./directory-link"];
    for (keys, paths) in [
        (&FILE_KEYS[..], &files[..]),
        (&DIRECTORY_KEYS[..], &directories[..]),
    ] {
        for (service, rest) in keys {
            for path in paths {
                let (service, rest) = (service.replace("PATH", path), rest.replace("PATH", path));
                let (denied, _) = home.load("app", (&service, &rest), &[]);
                assert!(is_denied(&denied), "{service} {rest}");
                let read = denied.file_access.paths_read();
                assert!(
                    read.iter().all(|path| path.starts_with(home.path("app"))),
                    "{read:?}"
                );
                let (allowed, _) = home.load("app", (&service, &rest), &["outside"]);
                assert_eq!(allowed.denied, [], "{service} {rest}");
            }
        }
    }
}

#[test]
fn default_compose_file_that_is_a_symlink_out_of_the_stack_directory_is_denied() {
    for name in ["app/.env", "app/compose.override.yaml"] {
        let home = TestHomeDirectory::new();
        home.link(name, "../outside/key");
        assert!(is_denied(&home.load("app", ("", ""), &[]).0), "{name}");
    }
}

#[test]
fn file_of_another_user_does_not_define_the_stack_unless_the_user_allows_it() {
    if !has_root() {
        return;
    }
    let stack =
        "include: [included]\nservices: {web: {image: 'a:1', env_file: [{path: optional, required: false}]}}";
    for name in [
        "compose.yaml",
        "compose.override.yaml",
        ".env",
        "included",
        "optional",
    ] {
        for is_link in [false, true] {
            let (home, name) = (TestHomeDirectory::new(), format!("app/{name}"));
            home.write("app/compose.yaml", stack);
            home.write("app/included", PRIVATE);
            if !home.path(&name).exists() {
                home.write(&name, "# empty\n");
            }
            if is_link {
                fs::rename(home.path(&name), home.path("app/target")).expect("move the file");
                home.link(&name, "target");
            }
            // The command runs in a subdirectory that has no stack file.
            let options = home.options("app/own");
            assert!(!is_denied(&load(&options).0), "{name}");
            home.give_to_other_user(&name);
            assert!(is_denied(&load(&options).0), "{name}");
            let allowed = LoadOptions {
                allowed_paths: vec![home.path(&name)],
                ..options
            };
            assert!(!is_denied(&load(&allowed).0), "{name}");
        }
    }
}

#[test]
fn missing_stack_file_is_named_once_and_without_a_line() {
    let home = TestHomeDirectory::new();
    let (application, _) = load(&LoadOptions {
        files: vec![home.path("app/missing.yaml")],
        ..home.options("app")
    });
    let text = application.errors[0].render("missing.yaml");
    assert!(text.starts_with("missing.yaml: No such file"), "{text}");
    assert!(!text.contains("relative to the stack file"), "{text}");
}

#[test]
fn file_of_another_user_is_named_once_and_without_a_line() {
    if !has_root() {
        return;
    }
    for name in ["compose.yaml", ".env"] {
        let home = TestHomeDirectory::new();
        home.write("app/compose.yaml", PRIVATE);
        home.write("app/.env", "TAG=2");
        home.give_to_other_user(&format!("app/{name}"));
        let text = load(&home.options("app")).0.denied[0].render("compose.yaml");
        let expected = format!("{name}: the file belongs to another user (uid {OTHER_USER})\n");
        assert!(text.starts_with(&expected), "{text}");
    }
}

#[test]
fn owner_of_a_named_stack_file_and_the_user_of_sudo_are_trusted() {
    if !has_root() {
        return;
    }
    let home = TestHomeDirectory::new();
    home.write("app/compose.yaml", PRIVATE);
    home.write("app/.env", "TAG=2");
    let named = LoadOptions {
        files: vec![home.path("app/compose.yaml")],
        ..home.options("app")
    };
    home.give_to_other_user("app/.env");
    assert!(is_denied(&load(&named).0));
    home.give_to_other_user("app/compose.yaml");
    assert!(!is_denied(&load(&named).0));

    let mut searched = home.options("app");
    assert!(is_denied(&load(&searched).0));
    let sudo = ("SUDO_UID".to_owned(), OTHER_USER.to_string());
    searched.variables.push(sudo);
    assert!(!is_denied(&load(&searched).0));
}

#[test]
fn env_file_flag_may_name_any_path_but_a_stacks_env_file_must_stay_in_its_directory() {
    let home = TestHomeDirectory::new();
    home.write("app/compose.yaml", PRIVATE);
    for (name, expected) in [
        ("outside/key", false),
        ("app/../outside/key", false),
        ("app/file-link", true),
    ] {
        let (application, _) = load(&LoadOptions {
            env_files: vec![home.path(name)],
            ..home.options("app")
        });
        assert_eq!(is_denied(&application), expected, "{name}");
    }
}

#[test]
fn compose_file_variable_in_an_env_file_does_not_widen_the_stack_directory() {
    let home = TestHomeDirectory::new();
    home.write("app/.env", "COMPOSE_FILE=../outside/key:compose.yaml");
    let (application, _) = home.load("app", ("env_file: key", ""), &[]);
    assert!(is_denied(&application));
    assert!(
        !application
            .file_access
            .paths_read()
            .contains(&home.path("outside/key"))
    );
}

#[test]
fn stack_in_the_home_directory_cannot_read_hidden_files_or_credentials() {
    let home = TestHomeDirectory::new();
    let cases: [(_, &[&str], _); 8] = [
        ("env_file: outside/key", &[], false),
        ("env_file: Library/key", &[], true),
        ("env_file: .ssh/key", &[], true),
        ("env_file: .ssh/key", &[".ssh/key"], false),
        ("env_file: bulkhead/key", &[], true),
        ("env_file: bulkhead/key", &["bulkhead/key"], true),
        ("build: {dockerfile_inline: FROM scratch}", &[], true),
        ("build: app", &[], false),
    ];
    for (service, allowed, expected) in cases {
        let (application, _) = home.load(".", (service, ""), allowed);
        assert_eq!(is_denied(&application), expected, "{service} {allowed:?}");
    }
}

#[test]
fn stack_in_the_root_directory_cannot_read_the_private_files_of_linux_or_macos() {
    let access = LocalFileAccess::default().for_directory(Path::new("/"), &LoadOptions::default());
    assert!(access.check(Path::new("/app/key")).is_ok());
    for path in [
        "/etc/shadow",
        "/private/etc/sudoers",
        "/Users/a/key",
        "/System/Volumes/Data/Users/a/key",
    ] {
        assert!(
            matches!(access.check(Path::new(path)), Err(LocalFileError::Private(_))),
            "{path}"
        );
    }
}

#[test]
fn stack_cannot_upload_a_directory_that_contains_the_cli_credentials() {
    let home = TestHomeDirectory::new();
    home.write("app/own/bulkhead/key", PRIVATE);
    home.write(
        "app/compose.yaml",
        "services: {web: {image: 'a:1', volumes: ['./own:/x:ro']}}",
    );
    let (application, variables) = load(&LoadOptions {
        credentials_directory: Some(home.path("app/own/bulkhead")),
        ..home.options("app")
    });
    let error = build_layer(&application, &application.services[0], &variables).expect_err("denied");
    assert_eq!(error.code(), bulkhead_proto::Code::Denied);
}

#[test]
fn fifo_is_rejected_without_waiting_for_a_writer() {
    let home = TestHomeDirectory::new();
    mknodat(CWD, home.path("app/fifo"), FileType::Fifo, Mode::RWXU, 0).expect("create the FIFO");
    for keys in [
        ("env_file: fifo", ""),
        ("", "secrets: {x: {file: fifo}}"),
        ("", "include: [fifo]"),
    ] {
        let errors = home.load("app", keys, &[]).0.errors;
        assert_eq!(errors[0].kind, StackFileFindingKind::Unreadable, "{keys:?}");
    }
}

#[test]
fn symlink_that_replaces_a_directory_after_the_access_check_is_not_followed() {
    let home = TestHomeDirectory::new();
    let access = home.load("app", ("", ""), &[]).0.file_access;
    let checked = access
        .resolve(&home.path("app/own/key"))
        .expect("inside the directory");
    fs::remove_dir_all(home.path("app/own")).expect("remove the directory");
    home.link("app/own", "../outside");
    assert!(checked.is_file() && open_entry(&checked).is_err());
}

#[test]
fn build_url_that_could_name_a_local_path_is_rejected() {
    let home = TestHomeDirectory::new();
    for build in [
        "context: 'file:///etc'",
        "context: 'HTTPS://../../outside'",
        "context: 'https://localhost/a.git', dockerfile: /etc/passwd",
        "context: 'git://localhost/a.git#main:a/../../../etc'",
        "additional_contexts: {x: 'https://localhost/a.git#:..'}",
        "additional_contexts: {x: 'oci-layout:///etc'}",
        "additional_contexts: {x: missing/../../outside}",
        "additional_contexts: {'x=/a': 'https://../../etc'}",
    ] {
        let (application, _) = home.load("app", (&format!("build: {{{build}}}"), ""), &[]);
        assert!(
            is_denied(&application) || !application.errors.is_empty(),
            "{build}"
        );
    }
}

#[test]
fn stack_file_cannot_read_the_environment_variable_that_holds_the_cli_credentials() {
    let home = TestHomeDirectory::new();
    for keys in [
        ("command: [$BULKHEAD_CREDENTIAL]", ""),
        ("environment: [BULKHEAD_CREDENTIAL]", ""),
        ("build: {args: [BULKHEAD_CREDENTIAL]}", ""),
        ("secrets: [x]", "secrets: {x: {environment: BULKHEAD_CREDENTIAL}}"),
    ] {
        let (application, variables) = home.load("app", keys, &[]);
        assert_eq!(
            application.denied[0].kind,
            StackFileFindingKind::ReservedVariable,
            "{keys:?}"
        );
        assert_eq!(variables.get("BULKHEAD_CREDENTIAL"), None);
    }
}

#[test]
fn loader_records_every_file_and_environment_variable_that_a_stack_reads() {
    let home = TestHomeDirectory::new();
    home.write("app/.env", "LOCAL=1\nHOME=/");
    let keys = ("volumes: ['./own:/$TAG/$LOCAL:ro']", "");
    let (application, variables) = home.load("app", keys, &[]);
    build_layer(&application, &application.services[0], &variables).expect("the layer is built");
    let expected = ["app/.env", "app/compose.yaml", "app/own/key"].map(|name| home.path(name));
    assert_eq!(application.file_access.paths_read(), expected.into());
    assert_eq!(Vec::from_iter(variables.names_read()), ["TAG"]);
}
