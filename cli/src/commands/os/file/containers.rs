//! Reads the `onboot` and `services` sections of `os.yml`.

use std::collections::BTreeSet;
use std::time::Duration;

use bulkhead_compose::YamlField;
use bulkhead_compose::value::quantity;
use bulkhead_os_builder::{ContainerDefinition, ContainerKind, MAX_CONTAINERS, is_valid_container_name};
use bulkhead_os_protocol::container::ContainerMount;

use super::{OsFileReader, items, read_image_path};

const DEFAULT_STEP_TIMEOUT: Duration = Duration::from_secs(60);
/// The keys of a step. A service has all but the first.
const STEP_KEYS: [&str; 8] = [
    "timeout",
    "name",
    "image",
    "command",
    "environment",
    "user",
    "mounts",
    "host_network",
];

impl<'a> OsFileReader<'a> {
    /// Reads the steps and then the services of the file's top-level map.
    pub(super) fn read_containers(&mut self, root: YamlField<'a>) -> Vec<ContainerDefinition> {
        let steps = items(root.get("onboot")).map(|step| {
            let timeout = step.with_keys(&STEP_KEYS).get("timeout");
            let timeout = timeout.and_then(|timeout| timeout.quantity(quantity::duration));
            (
                step,
                ContainerKind::Onboot {
                    timeout: timeout.unwrap_or(DEFAULT_STEP_TIMEOUT),
                },
            )
        });
        let services = items(root.get("services"))
            .map(|service| (service.with_keys(&STEP_KEYS[1..]), ContainerKind::Service));
        let (mut containers, mut names) = (Vec::new(), BTreeSet::new());
        for (number, (field, kind)) in steps.chain(services).enumerate() {
            if number == MAX_CONTAINERS {
                field.report(
                    format!("an image has at most {MAX_CONTAINERS} containers"),
                    "remove or combine some",
                );
            }
            let name = field
                .require("name")
                .and_then(|field| read_name(field, &mut names));
            containers.extend(self.read_container(field, name, kind));
        }
        containers
    }

    fn read_container(
        &mut self,
        field: YamlField<'a>,
        name: Option<String>,
        kind: ContainerKind,
    ) -> Option<ContainerDefinition> {
        let image = self.read_plain_part(field.require("image"));
        let variables = field.get("environment").into_iter().flat_map(YamlField::entries);
        Some(ContainerDefinition {
            kind,
            command: items(field.get("command"))
                .filter_map(YamlField::text)
                .map(str::to_owned)
                .collect(),
            environment: variables
                .filter_map(|(name, value)| Some((name.to_owned(), value.text()?.to_owned())))
                .collect(),
            user: field.get("user").and_then(YamlField::text).map(str::to_owned),
            mounts: items(field.get("mounts")).filter_map(read_mount).collect(),
            host_network: read_flag(field, "host_network"),
            name: name?,
            image: image?,
        })
    }
}

fn read_name(field: YamlField<'_>, taken: &mut BTreeSet<String>) -> Option<String> {
    let expected = "a lowercase DNS label other than init, kernel, manager and worker";
    let name = field.parse(expected, |text| {
        is_valid_container_name(text).then(|| text.to_owned())
    })?;
    if !taken.insert(name.clone()) {
        field.report("another step or service has this name", "rename one of them");
    }
    Some(name)
}

fn read_mount(field: YamlField<'_>) -> Option<ContainerMount> {
    field.with_keys(&["source", "target", "writable"]);
    let [source, target] = ["source", "target"].map(|key| field.require(key).and_then(read_image_path));
    Some(ContainerMount {
        writable: read_flag(field, "writable"),
        source: source?.to_string(),
        target: target?.to_string(),
    })
}

fn read_flag(map: YamlField<'_>, key: &str) -> bool {
    map.get(key).and_then(YamlField::boolean).unwrap_or(false)
}
