//! Loads a stack file with and without each key in `examples.txt`, and compares the result with the reference table.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use serde_json::{Value, json};

use super::key_reference;
use crate::{ComposeApplication, LoadOptions, StackFileFinding, YamlDocument, build_specs, load};

/// The stack file to which an example adds its key. Each `NAME` in a key's path becomes `a`, or `b` for a dependency.
const BASE: &str = "
services:
  a: {image: 'a:1'}
  b: {image: 'b:1', networks: [a], volumes: ['a:/a'], configs: [b], secrets: [b]}
networks: {a: {}}
volumes: {a: {}}
configs: {b: {external: true}}
secrets: {b: {environment: VALUE}, d: {external: true}}
";

const FILES: [(&str, &str); 7] = [
    ("Dockerfile", "FROM scratch"),
    ("sub/Dockerfile", "FROM scratch"),
    ("sub/.env", "TAG=2"),
    ("a.env", "TAG='3'"),
    ("a.txt", "text"),
    ("other.yaml", "services: {c: {image: 'c:${TAG:-1}', user: c}}"),
    (".env", "VALUE=1"),
];

fn yaml(text: &str) -> Value {
    YamlDocument::parse("", text).root().expect(text).to_json()
}

/// Returns the value at `path`, and creates it if necessary.
fn value_at<'a>(file: &'a mut Value, path: &str) -> &'a mut Value {
    path.split_terminator('.')
        .fold(file, |map, name| match name.strip_suffix("[0]") {
            None => &mut map[name],
            Some(name) => {
                if map[name].is_null() {
                    map[name] = json!([{}]);
                }
                &mut map[name][0]
            }
        })
}

fn load_file(directory: &Path, file: &Value) -> ComposeApplication {
    let path = directory.join("compose.yaml");
    fs::write(&path, file.to_string()).expect("the file is writable");
    load(&LoadOptions {
        files: vec![path],
        ..LoadOptions::default()
    })
    .0
}

/// Returns what a deployment takes from a file. Findings, notes and the output of `stack config` are not effects.
fn effects(application: &ComposeApplication) -> String {
    let specs = build_specs(&application.name, application);
    let inputs = Vec::from_iter(
        application
            .services
            .iter()
            .map(|service| (&service.build, &service.local_files)),
    );
    let values = (&application.secrets, &application.configs);
    format!(
        "{:?}",
        (
            specs.services,
            specs.volumes,
            inputs,
            values,
            application.errors.is_empty()
        )
    )
}

/// Returns the level of support that a key shows. `context` is the value of an enclosing key, as `KEY: VALUE`.
fn observe(directory: &Path, key: &str, value: &str, context: &str) -> String {
    let path = key
        .replace("depends_on.NAME", "depends_on.b")
        .replace("NAME", "a")
        .replace("[]", "[0]");
    let mut file = yaml(BASE);
    if let Some((outer, value)) = context.split_once(": ") {
        let end = path.find(outer).expect("the context encloses the key") + outer.len();
        *value_at(&mut file, &path[..end]) = yaml(value);
    }
    value_at(&mut file, path.rsplit_once('.').map_or("", |(parent, _)| parent));
    let without = load_file(directory, &file);
    *value_at(&mut file, &path) = yaml(value);
    let with = load_file(directory, &file);
    let names_key = |findings: &[StackFileFinding]| {
        let mut with_hint = findings.iter().filter(|finding| !finding.help.is_empty());
        with_hint.any(|finding| path.starts_with(&finding.key) || finding.key.starts_with(&path))
    };
    let has_effect = effects(&with) != effects(&without);
    if names_key(&with.errors) {
        format!("{} (error)", with.errors[0].kind.name())
    } else if !with.errors.is_empty() {
        format!("{:?}", with.errors)
    } else if names_key(&with.denied) {
        "denied".into()
    } else if has_effect {
        "supported".into()
    } else if names_key(&with.warned) {
        "ignored with a warning".into()
    } else {
        "ignored silently".into()
    }
}

#[test]
fn every_key_has_the_effect_or_the_rejection_that_the_reference_states() {
    let directory = tempfile::tempdir().expect("a directory");
    fs::create_dir(directory.path().join("sub")).expect("a subdirectory");
    for (name, content) in FILES {
        fs::write(directory.path().join(name), content).expect("the file is writable");
    }
    let reference = key_reference();
    let documented = BTreeMap::from_iter(reference.lines().skip(2).map(|row| {
        let cells = Vec::from_iter(row.split('|').map(str::trim));
        (cells[1].trim_matches('`'), cells[2])
    }));
    let mut untested = BTreeSet::from_iter(documented.keys().copied());
    let mut failures = Vec::new();
    for line in include_str!("examples.txt")
        .lines()
        .filter(|line| !line.starts_with('#'))
    {
        let mut cells = line.split('|').map(str::trim);
        let [key, value, context, rejection] = [""; 4].map(|empty| cells.next().unwrap_or(empty));
        untested.remove(key);
        // A key without a row has the support of the closest key above it.
        let mut enclosing = std::iter::successors(Some(key), |&key| Some(key.rsplit_once(['.', '['])?.0));
        let expected = match rejection {
            "" => enclosing
                .find_map(|key| documented.get(key))
                .expect(key)
                .to_string(),
            "ignored" => "ignored with a warning".to_owned(),
            kind => format!("{kind} (error)"),
        };
        let observed = observe(directory.path(), key, value, context);
        if observed != expected {
            failures.push(format!("{line}: {observed}, but should be {expected}"));
        }
    }
    assert!(
        failures.is_empty() && untested.is_empty(),
        "{failures:#?}\nkeys without an example: {untested:?}"
    );
}
