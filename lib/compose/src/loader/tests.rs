//! Tests of how files are found and merged. The expected values are those of `docker compose config`.

use std::fs;
use std::path::PathBuf;

use serde_json::{Value, json};
use tempfile::TempDir;

use crate::{ComposeApplication, LoadOptions, StackFileFindingKind, build_specs, load, render_warnings};

/// A project directory with the name `My_App`.
struct TestComposeProject(TempDir);

impl TestComposeProject {
    fn new(files: &[(&str, &str)]) -> Self {
        let project = Self(tempfile::tempdir().expect("a directory"));
        for (name, content) in files {
            let path = project.path(name);
            fs::create_dir_all(path.parent().expect("below the directory")).expect("create directories");
            fs::write(path, content).expect("the file is writable");
        }
        project
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join("My_App").join(name)
    }

    /// Returns the loader options for a CLI command that runs in `directory` with these environment
    /// variables.
    fn options(&self, directory: &str, variables: &[(&str, &str)]) -> LoadOptions {
        let owned = |(name, value): &(&str, &str)| ((*name).to_owned(), (*value).to_owned());
        LoadOptions {
            working_directory: self.path(directory),
            variables: variables.iter().map(owned).collect(),
            ..LoadOptions::default()
        }
    }

    fn load(&self) -> ComposeApplication {
        load(&self.options("", &[])).0
    }
}

/// Returns the `stack config` output of a service in a valid application.
#[track_caller]
fn service(application: &ComposeApplication, name: &str) -> Value {
    assert_eq!(application.errors, []);
    json!(application.services.iter().find(|service| service.name == name))
}

#[test]
fn default_compose_file_is_found_in_a_parent_directory_and_merged_with_its_override_file() {
    let project = TestComposeProject::new(&[
        ("compose.yaml", "services: {web: {image: 'a:1', user: base}}"),
        ("docker-compose.yml", "services: {web: {image: 'old:1'}}"),
        ("docker-compose.override.yml", "services: {web: {user: override}}"),
        ("src/deep/main.rs", ""),
    ]);
    let (application, _) = load(&project.options("src/deep", &[]));
    let web = service(&application, "web");
    assert_eq!((&web["image"], &web["user"]), (&json!("a:1"), &json!("override")));
    let [unused] = &application.warned[..] else {
        panic!("one warning: {:?}", application.warned)
    };
    assert_eq!(
        (unused.kind, &*unused.file),
        (StackFileFindingKind::UnusedFile, "docker-compose.yml")
    );

    let explicit = LoadOptions {
        files: vec![project.path("compose.yaml")],
        ..project.options("", &[])
    };
    assert_eq!(service(&load(&explicit).0, "web")["user"], "base");
}

#[test]
fn compose_variables_select_files_environment_files_and_profiles() {
    let project = TestComposeProject::new(&[
        (
            ".env",
            "COMPOSE_FILE=a.yml:b.yml\nCOMPOSE_PROFILES=x, tools\nTAG=dot",
        ),
        ("a.yml", "services: {web: {image: 'a:${TAG:-none}', user: a}}"),
        (
            "b.yml",
            "services: {web: {user: b}, tool: {image: 't:1', profiles: [tools]}}",
        ),
        ("one.env", "TAG=one"),
        ("two.env", "TAG=${TAG}-two"),
    ]);
    let only_a = ("COMPOSE_FILE", "a.yml");
    let cases: [(&[(&str, &str)], _); 6] = [
        (&[], ("a:dot", "b", 2)),
        (&[("COMPOSE_PROFILES", ""), ("TAG", "shell")], ("a:shell", "b", 1)),
        (&[only_a], ("a:dot", "a", 1)),
        (
            &[("COMPOSE_FILE", "b.yml;a.yml"), ("COMPOSE_PATH_SEPARATOR", ";")],
            ("a:dot", "a", 2),
        ),
        (
            &[only_a, ("COMPOSE_ENV_FILES", "one.env,two.env")],
            ("a:one-two", "a", 1),
        ),
        (
            &[only_a, ("COMPOSE_DISABLE_ENV_FILE", "true")],
            ("a:none", "a", 1),
        ),
    ];
    for (variables, (image, user, services)) in cases {
        let (application, _) = load(&project.options("", variables));
        let web = service(&application, "web");
        let found = (&web["image"], &web["user"], application.services.len());
        assert_eq!(found, (&json!(image), &json!(user), services), "{variables:?}");
    }
}

#[test]
fn stack_name_precedence_is_argument_then_environment_then_stack_file_then_directory() {
    let text = "services: {web: {image: 'a:1', user: $COMPOSE_PROJECT_NAME}}\n";
    for (argument, variable, key, expected) in [
        (Some("given"), "shell", "name: file", "given"),
        (None, "shell", "name: file", "shell"),
        (None, "", "name: ${UNSET:-file}", "file"),
        (None, "", "name: 2048", "stack-2048"),
        (None, "", "", "my-app"),
    ] {
        let project = TestComposeProject::new(&[("compose.yaml", &format!("{text}{key}"))]);
        let (application, _) = load(&LoadOptions {
            name: argument.map(str::to_owned),
            ..project.options("", &[("COMPOSE_PROJECT_NAME", variable)])
        });
        assert_eq!(application.name, expected);
        assert_eq!(service(&application, "web")["user"], expected);
        assert_eq!(application.is_named_by_user, !variable.is_empty(), "{expected}");
    }
}

#[test]
fn stack_name_in_an_env_file_is_not_the_users_choice() {
    let project = TestComposeProject::new(&[
        ("compose.yaml", "services: {web: {image: 'a:1'}}"),
        (".env", "COMPOSE_PROJECT_NAME=billing"),
    ]);
    let application = project.load();
    assert_eq!(
        (&*application.name, application.is_named_by_user),
        ("billing", false)
    );
}

#[test]
fn later_yaml_document_overrides_earlier_keys_as_in_docker_compose() {
    for (base, over, pointer, expected) in [
        (
            "environment: {A: base, B: b}",
            "environment: [A]",
            "/environment",
            json!({ "A": "shell", "B": "b" }),
        ),
        (
            "environment: {dns: a}",
            "environment: {dns: b}",
            "/environment",
            json!({ "dns": "b" }),
        ),
        (
            "extra_hosts: ['a:192.0.2.1']",
            "extra_hosts: {a: '::1'}",
            "/extra_hosts",
            json!({ "a": "192.0.2.1 ::1" }),
        ),
        ("command: [a]", "command: null", "/command", Value::Null),
        (
            "cap_drop: [A, B]",
            "cap_drop: [B, C]",
            "/cap_drop",
            json!(["A", "B", "C"]),
        ),
        (
            "cap_drop: [A]",
            "cap_drop: !override [B]",
            "/cap_drop",
            json!(["B"]),
        ),
        ("cap_drop: [A]", "cap_drop: !reset [B]", "/cap_drop", Value::Null),
        ("cap_drop: [!reset A, B]", "user: x", "/cap_drop", json!(["B"])),
        (
            "build: .",
            "build: {target: x}",
            "/build/options",
            json!(["--target=x"]),
        ),
        (
            "build: {args: [A=1, B=2]}",
            "build: {args: {B: 3}}",
            "/build/options",
            json!(["--build-arg=A=1", "--build-arg=B=3"]),
        ),
    ] {
        let text =
            format!("services: {{web: {{image: 'a:1', {base}}}}}\n---\nservices: {{web: {{{over}}}}}\n");
        let project =
            TestComposeProject::new(&[("compose.yaml", &text), ("compose.override.yaml", "# empty\n")]);
        let web = service(&load(&project.options("", &[("A", "shell")])).0, "web");
        assert_eq!(
            web.pointer(pointer).unwrap_or(&Value::Null),
            &expected,
            "{base} + {over}"
        );
    }
}

#[test]
fn override_of_a_service_does_not_reach_the_services_that_extend_it() {
    let project = TestComposeProject::new(&[
        (
            "compose.yaml",
            "services: {web: {image: 'a:1', user: base}, job: {extends: web}}",
        ),
        ("compose.override.yaml", "services: {web: {user: override}}"),
    ]);
    assert_eq!(service(&project.load(), "job")["user"], "base");
}

#[test]
fn included_compose_file_uses_its_own_variables_and_cannot_change_the_stack_name() {
    let project = TestComposeProject::new(&[
        ("compose.yaml", "include: [{path: [db/compose.yaml, local.yaml]}]"),
        (
            "db/compose.yaml",
            "name: db\nservices: {db: {extends: {file: base.yaml, service: base}, user: first}}",
        ),
        (
            "db/base.yaml",
            "services: {base: {image: 'db:$TAG', environment: [TAG]}}",
        ),
        ("local.yaml", "services: {db: {user: second, env_file: db.env}}"),
        ("db/db.env", "COPY=$TAG"),
        ("db/.env", "TAG=7"),
    ]);
    let application = project.load();
    let db = service(&application, "db");
    assert_eq!((&db["image"], &db["user"]), (&json!("db:7"), &json!("second")));
    assert_eq!(db["environment"], json!({ "COPY": "7", "TAG": "7" }));
    assert_eq!(application.name, "my-app");
}

#[test]
fn loader_accepts_the_same_syntax_variants_as_docker_compose() {
    let text = "\
x-key: &key user
services:
  web:
    image: !custom a:1
    *key : nobody
    init: Yes
    runtime: runc
    command: [sh, -c, 'echo $(date) $1 a$']
    mem_limit: 1 GB
    cpus: 0.3333
    ports: ['8000-9000:80', '53:53/UDP', {target: 81, published: 81, protocol: TCP}]
    secrets: [{source: key, mode: 256}]
    depends_on: {tool: {condition: service_started, required: false}}
  tool: {image: 't:1', profiles: [tools]}
secrets: {key: {external: true}}
";
    let application = TestComposeProject::new(&[("compose.yaml", text), (".env/pyvenv.cfg", "")]).load();
    let web = service(&application, "web");
    assert_eq!(
        (&web["user"], &web["command"][2]),
        (&json!("nobody"), &json!("echo $(date) $1 a$"))
    );
    assert_eq!(
        (&web["ports"][0]["published_range"], &web["mounts"][0]["mode"]),
        (&json!("8000-9000"), &json!("0400"))
    );
    assert_eq!(application.services[0].spec.depends_on, []);
}

#[test]
fn compose_names_with_uppercase_letters_or_dots_are_converted_to_valid_object_names() {
    let text = "\
services:
  App.test: {image: 'a:1', networks: [BackEnd]}
  web: {image: 'a:1', networks: [BackEnd], depends_on: [App.test]}
networks: {BackEnd: }
";
    let specs = build_specs("shop", &TestComposeProject::new(&[("compose.yaml", text)]).load());
    assert_eq!(specs.errors, [""; 0]);
    let (app, web) = (&specs.services[0], &specs.services[1]);
    assert_eq!([&app.name, &web.depends_on[0].service], ["shop_app-test"; 2]);
    assert_eq!(app.networks[0].name, "shop_backend");
    assert_eq!(app.networks[0].aliases, ["app.test"]);
}

#[test]
fn stack_file_that_expands_beyond_the_size_limit_is_rejected() {
    let doubling = "A=aaaaaaaaaaaaaaaa\n".to_owned() + &"A=$A$A\n".repeat(60);
    let maps = (1..40).fold("x-0: &a0 {}\n".to_owned(), |text, n| {
        text + &format!("x-{n}: &a{n} {{a: *a{0}, b: *a{0}}}\n", n - 1)
    });
    let includes = |name: &str| format!("include: [{}]", [name; 100].join(", "));
    let valid = "services: {web: {image: 'a:1'}}";
    let cases: [(&[(&str, &str)], _); 4] = [
        (
            &[("compose.yaml", valid), (".env", &doubling)],
            "expand to more than",
        ),
        (&[("compose.yaml", &maps)], "more than 100000 values"),
        (
            &[
                ("compose.yaml", &includes("a")),
                ("a", &includes("b")),
                ("b", valid),
            ],
            "more than 256 files",
        ),
        (&[("compose.yaml", "include: [compose.yaml]")], "in a cycle"),
    ];
    for (files, expected) in cases {
        let errors = TestComposeProject::new(files).load().errors;
        assert!(
            errors.iter().any(|error| error.what.contains(expected)),
            "{expected}: {errors:?}"
        );
    }
}

#[test]
fn stack_file_with_errors_still_reports_its_forbidden_settings() {
    let text = "services: {web: {image: 'a:1', usre: x, volumes: ['/srv:/srv', '/run/docker.sock:/s']}}";
    let application = TestComposeProject::new(&[("compose.yaml", text)]).load();
    assert_eq!((application.errors.len(), application.denied.len()), (1, 2));
    assert_eq!(build_specs("shop", &application).services[0].bind_mounts.len(), 1);
}

#[test]
fn informational_warnings_are_summarized_in_one_line() {
    let text = "services: {a: {image: a, expose: [1], logging: {}}, b: {image: b, user: $UNSET}}";
    let lines = render_warnings(
        &TestComposeProject::new(&[("compose.yaml", text)]).load().warned,
        "compose.yaml",
    );
    let [unset, folded] = &lines[..] else {
        panic!("two warnings: {lines:?}")
    };
    assert!(unset.contains("UNSET"), "{unset}");
    assert!(
        folded.contains("fixed version (2), keys without effect (2)"),
        "{folded}"
    );
}

#[test]
fn service_with_a_build_section_is_built_unless_the_pull_policy_or_a_flag_prevents_it() {
    for (keys, no_build, image, is_built) in [
        ("build: app", false, "my-app-web", true),
        ("build: app", true, "my-app-web", false),
        ("build: app, image: 'a:1'", false, "a:1", true),
        (
            "build: app, image: 'a:1', pull_policy: always",
            false,
            "a:1",
            false,
        ),
        ("build: missing, image: 'a:1'", false, "a:1", false),
    ] {
        let text = format!("services: {{web: {{{keys}}}}}");
        let project = TestComposeProject::new(&[("compose.yaml", &text), ("app/Dockerfile", "")]);
        let (application, _) = load(&LoadOptions {
            no_build,
            ..project.options("", &[])
        });
        let web = &application.services[0];
        assert_eq!(
            (&*web.spec.image_name, web.build.is_some()),
            (image, is_built),
            "{keys}"
        );
        assert_eq!(build_specs("shop", &application).errors, [""; 0], "{keys}");
    }
}

#[test]
fn data_directories_of_included_projects_get_separate_volumes() {
    let project = TestComposeProject::new(&[
        ("compose.yaml", "include: [../a/compose.yaml, ../b/compose.yaml]"),
        (
            "../a/compose.yaml",
            "services: {a: {image: 'a:1', volumes: ['./data:/data']}}",
        ),
        (
            "../b/compose.yaml",
            "services: {b: {image: 'a:1', volumes: ['./data:/data']}}",
        ),
    ]);
    let (application, _) = load(&LoadOptions {
        allowed_paths: vec![project.path("..")],
        ..project.options("", &[])
    });
    for (name, volume) in [("a", "local.parent.a.data"), ("b", "local.parent.b.data")] {
        assert_eq!(service(&application, name)["mounts"][0]["volume"], volume);
    }
}

#[test]
fn build_section_that_requests_host_privileges_is_rejected() {
    for (keys, expected) in [
        ("network: host", StackFileFindingKind::HostNetwork),
        ("network: 'ns:/proc/1/ns/net'", StackFileFindingKind::HostNetwork),
        ("privileged: true", StackFileFindingKind::Privileged),
        (
            "entitlements: [security.insecure]",
            StackFileFindingKind::Privileged,
        ),
        ("ssh: [default]", StackFileFindingKind::Privileged),
        (
            "context: 'git@localhost:app.git'",
            StackFileFindingKind::Privileged,
        ),
        (
            "additional_contexts: {lib: 'ssh://localhost/lib.git'}",
            StackFileFindingKind::Privileged,
        ),
        (
            "secrets: [{source: key, target: 'a,src=/etc/shadow'}]",
            StackFileFindingKind::BadValue,
        ),
        (
            "secrets: [{source: key, target: 'a/../../b'}]",
            StackFileFindingKind::BadValue,
        ),
        (
            "tags: ['docker-archive:/etc/passwd']",
            StackFileFindingKind::BadValue,
        ),
    ] {
        let text =
            format!("services: {{web: {{build: {{{keys}}}}}}}\nsecrets: {{key: {{environment: KEY}}}}");
        let application = TestComposeProject::new(&[("compose.yaml", &text), ("Dockerfile", "")]).load();
        let blocking = application.errors.iter().chain(application.ungrantable_denials());
        assert_eq!(
            blocking.map(|finding| finding.kind).collect::<Vec<_>>(),
            [expected],
            "{keys}"
        );
    }
}

#[test]
fn git_build_context_is_split_into_url_reference_and_directory() {
    for (fragment, expected) in [
        ("", "#HEAD:./"),
        ("#v1", "#v1:./"),
        ("#:/src/app", "#HEAD:./src/app"),
    ] {
        let text = format!("services: {{web: {{build: 'https://localhost/app.git{fragment}'}}}}");
        let application = TestComposeProject::new(&[("compose.yaml", &text)]).load();
        assert_eq!(application.denied, []);
        assert_eq!(
            service(&application, "web")["build"]["context"],
            format!("https://localhost/app.git{expected}")
        );
    }
}

#[test]
fn stack_that_repeats_a_large_part_is_rejected() {
    let large = "x".repeat(512 << 10);
    let base = format!("services:\n  base: {{image: 'a:1', x-large: {large}}}\n");
    let repeated = |text: &str| -> String {
        (0..200)
            .map(|number: u32| text.replace('#', &number.to_string()))
            .collect()
    };
    for stack in [
        format!("{base}{}", repeated("  s#: {extends: base}\n")),
        format!("{base}{}", repeated("---\nx-#: 1\n")),
        format!(
            "services: {{web: {{image: 'a:1', env_file: [{}]}}}}",
            repeated("large.env, ")
        ),
        format!(
            "include: [{{path: small.yaml, env_file: [{}]}}]",
            repeated("large.env, ")
        ),
    ] {
        let project = TestComposeProject::new(&[
            ("compose.yaml", stack.as_str()),
            ("small.yaml", "services: {web: {image: 'a:1'}}"),
            ("large.env", format!("# {large}").as_str()),
        ]);
        let errors = project.load().errors;
        assert!(
            errors
                .iter()
                .any(|error| error.what.contains("the stack expands")),
            "{errors:?}"
        );
    }
}

#[test]
fn idioms_of_public_compose_files_equal_their_plain_forms() {
    let specs = |keys: &str| {
        let application = super::read_document(&format!("services: {{web: {{image: 'a:1', {keys}}}}}"));
        assert_eq!(application.errors, [], "{keys}");
        build_specs("shop", &application).services
    };
    for (idiom, plain) in [
        ("deploy: {restart_policy: {condition: always}}", "restart: always"),
        ("deploy: {restart_policy: {condition: 'no'}}", "restart: 'no'"),
        ("volumes: ['/dev/urandom:/dev/random:ro']", "volumes: []"),
        ("working_dir: /app/", "working_dir: /app"),
    ] {
        assert_eq!(specs(idiom), specs(plain), "{idiom}");
    }
}

#[test]
fn empty_driver_options_of_a_volume_are_accepted() {
    let text =
        "{services: {web: {image: 'a:1'}}, volumes: {v: {driver_opts: {type: '', o: '', device: ''}}}}";
    assert_eq!(super::read_document(text).errors, []);
}
