//! Connects the translation of Docker service specs to the Compose loader, and tests the two together.

use bulkhead_docker_api::DockerObject;
use bulkhead_docker_api::translate::{DockerServiceSpecTranslator, TranslateError, TranslatedServiceSpec};
use bulkhead_proto::stack_name::stored_image_name;
use bulkhead_proto::wire::{Image, ServiceSpec};
use serde_json::Value;

use crate::output::text;

/// Returns a translator for a cluster with these networks.
pub(super) fn translator(networks: &[DockerObject]) -> DockerServiceSpecTranslator<'_> {
    DockerServiceSpecTranslator {
        networks,
        load_compose,
    }
}

/// Pins a spec whose image is `NAME@DIGEST` to the one of `images` that has this digest, even if the tag in `NAME` has moved
/// since. Returns whether there is such an image.
///
/// Docker's clients add a digest to every tag. An image that was stored under that tag keeps its name in the spec, because
/// a loaded image cannot be pulled by its digest.
pub(super) fn pin_digest(spec: &mut ServiceSpec, images: &[Image]) -> bool {
    let requested = spec.image_name.clone();
    let Some((tagged, digest)) = requested.split_once('@') else {
        return false;
    };
    for name in [tagged, requested.as_str()] {
        for stored_name in [stored_image_name(&spec.stack, name), name.to_owned()] {
            let is_requested = |image: &&Image| {
                image.name == stored_name && digest == format!("sha256:{}", text::hex(&image.manifest_digest))
            };
            if let Some(image) = images.iter().find(is_requested) {
                name.clone_into(&mut spec.image_name);
                spec.image_id.clone_from(&image.id);
                spec.image_digest.clone_from(&image.manifest_digest);
                return true;
            }
        }
    }
    false
}

fn load_compose(file: &Value) -> Result<TranslatedServiceSpec, TranslateError> {
    let (spec, warnings) =
        bulkhead_compose::service_of(file).map_err(|error| TranslateError::Invalid(error.to_string()))?;
    Ok(TranslatedServiceSpec { spec, warnings })
}

#[cfg(test)]
mod tests {
    use bulkhead_docker_api::response;
    use bulkhead_docker_api::view::{self, NoReachableAddresses};
    use bulkhead_proto::object::IntoObject as _;
    use bulkhead_proto::wire::{ListItem, PublishedPort, Secret, SecretReference, Service, ServiceVersion};
    use serde_json::json;

    use super::*;

    fn reported_spec(spec: &ServiceSpec) -> response::ServiceSpec {
        let version = ServiceVersion {
            number: 1,
            spec: Some(spec.clone()),
            created_at: 0,
        };
        let service = Service {
            versions: vec![version],
            ..Default::default()
        };
        let summary = ListItem {
            object: Some(service.into_object()),
            ..Default::default()
        };
        view::service(&summary, &NoReachableAddresses).spec
    }

    fn front_network() -> DockerObject {
        DockerObject::Network(response::DockerNetwork {
            id: "n1".into(),
            name: "front".into(),
            ..Default::default()
        })
    }

    fn web_service_request() -> Value {
        json!({
            "Name": "shop_web",
            "Labels": { "com.docker.stack.namespace": "shop", "a": "$b" },
            "Mode": { "Replicated": { "Replicas": 2 } },
            "TaskTemplate": {
                "ContainerSpec": {
                    "Image": "web:1@sha256:ab",
                    "Args": ["serve", "$HOME"],
                    "Env": ["A=1=2"],
                    "Mounts": [{ "Type": "volume", "Source": "data", "Target": "/data" }],
                    "Secrets": [{ "File": { "Name": "key", "UID": "0", "GID": "0", "Mode": 292 }, "SecretID": "abc" }],
                    "Healthcheck": { "Test": ["CMD", "/ok"], "Interval": 2_000_000_000_u64 },
                },
                "Resources": { "Limits": { "NanoCPUs": 500_000_000 } },
                "Networks": [{ "Target": "n1", "Aliases": ["web"] }],
            },
            "EndpointSpec": { "Ports": [{ "Protocol": "tcp", "TargetPort": 80, "PublishedPort": 8080 }] },
        })
    }

    #[test]
    fn docker_service_is_translated_to_a_spec() {
        let networks = [front_network()];
        let spec = translator(&networks)
            .translate(&web_service_request())
            .expect("the spec is valid")
            .spec;
        assert_eq!(
            (&*spec.name, &*spec.stack, &*spec.image_name, spec.replicas),
            ("shop_web", "shop", "web:1@sha256:ab", 2)
        );
        assert_eq!(
            (&spec.arguments[1], &spec.labels[0].value),
            (&"$HOME".to_owned(), &"$b".to_owned())
        );
        assert_eq!(spec.environment, ["A=1=2"]);
        assert_eq!((&*spec.volumes[0].source, spec.ports[0].host), ("data", 8080));
        assert_eq!(
            (
                &*spec.secrets[0].source,
                &*spec.secrets[0].name,
                spec.secrets[0].owner
            ),
            ("abc", "key", None)
        );
        assert_eq!(spec.limit.expect("limit is set").cpu_millis, 500);
        assert_eq!(spec.health.expect("health check is set").interval_ms, 2_000);
        assert_eq!(
            (&*spec.networks[0].name, &spec.networks[0].aliases[..]),
            ("front", &["web".to_owned()][..])
        );
    }

    #[test]
    fn docker_placement_is_applied_or_rejected() {
        let translate = |key: &str, placement: Value| {
            let mut request = web_service_request();
            request["TaskTemplate"][key] = placement;
            translator(&[front_network()]).translate(&request)
        };
        for key in ["Placement", "placement"] {
            let placement =
                json!({ "Constraints": ["node.role == manager"], "Preferences": null, "Platforms": [] });
            let spec = translate(key, placement).expect("the spec is valid").spec;
            let texts = spec.constraints.iter().map(bulkhead_proto::constraint::text);
            assert_eq!(Vec::from_iter(texts), ["node.role==manager"]);
        }
        for placement in [
            json!("node.role==manager"),
            json!({ "constraints": ["node.role==manager"] }),
            json!({ "Platforms": [{ "Architecture": "arm64", "OS": "linux" }] }),
            json!({ "Preferences": { "Spread": { "SpreadDescriptor": "node.labels.zone" } } }),
            json!({ "Preferences": [{ "Spread": {} }] }),
        ] {
            assert!(translate("Placement", placement.clone()).is_err(), "{placement}");
        }
    }

    #[test]
    fn docker_api_rejects_mounting_the_docker_socket_with_the_same_error_as_a_stack_file() {
        let mut spec = web_service_request();
        spec["TaskTemplate"]["ContainerSpec"]["Mounts"] =
            json!([{ "Type": "bind", "Source": "/var/run/docker.sock", "Target": "/x" }]);
        let error = translator(&[])
            .translate(&spec)
            .expect_err("the mount is rejected")
            .to_string();
        assert!(error.contains("root access to its host"), "{error}");
    }

    #[test]
    fn volume_of_the_image_is_not_reported_and_stays_until_another_mount_takes_its_path() {
        let mut body = json!({ "Name": "shop_db", "TaskTemplate": { "ContainerSpec": { "Image": "db:1" } } });
        let mut current = translator(&[]).translate(&body).expect("valid").spec;
        current.volumes.push(bulkhead_proto::wire::VolumeMount {
            source: "shop_db-data-8c8cc69f.{{.Task.Slot}}".into(),
            path: "/data".into(),
            read_only: false,
            no_copy: false,
        });
        let reported = reported_spec(&current);
        assert!(reported.task_template.container_spec.mounts.is_empty());
        let mut volumes_with = |mount: Value| {
            body["TaskTemplate"]["ContainerSpec"]["Mounts"] = json!([mount]);
            let updated = translator(&[]).translate_update(&current, &reported, &body);
            updated.expect("valid").spec.volumes
        };
        let added = volumes_with(json!({ "Type": "volume", "Source": "logs", "Target": "/logs" }));
        assert_eq!(added[1..], current.volumes[..]);
        assert!(volumes_with(json!({ "Type": "tmpfs", "Target": "/data" })).is_empty());
    }

    #[test]
    fn docker_service_update_applies_only_fields_that_the_client_changed() {
        let networks = [front_network()];
        let mut current = ServiceSpec {
            allow_from: vec!["proxy".into()],
            capabilities_added: vec!["NET_RAW".into()],
            workload_api: true,
            ..translator(&networks)
                .translate(&web_service_request())
                .expect("the spec is valid")
                .spec
        };
        // Published on loopback only, with TLS termination.
        current.ports[0] = current.ports[0]
            .clone()
            .with_listen_address(std::net::Ipv4Addr::LOCALHOST.into());
        current.secrets.push(SecretReference {
            name: "site".into(),
            tls_port: 8080,
            ..Default::default()
        });
        let reported = reported_spec(&current);
        let mut requested = json!(reported);
        let unchanged = translator(&networks)
            .translate_update(&current, &reported, &requested)
            .expect("the spec is valid");
        assert_eq!(unchanged.spec, current);
        requested["Mode"]["Replicated"]["Replicas"] = 5.into();
        let port =
            json!({ "Protocol": "tcp", "TargetPort": 81, "PublishedPort": 8081, "PublishMode": "ingress" });
        let ports = requested["EndpointSpec"]["Ports"]
            .as_array_mut()
            .expect("ports are set");
        ports.push(port);
        requested["TaskTemplate"]["ContainerSpec"]["Image"] = "web:2".into();
        let spec = translator(&networks)
            .translate_update(&current, &reported, &requested)
            .expect("the spec is valid")
            .spec;
        let mut expected = ServiceSpec {
            replicas: 5,
            image_name: "web:2".into(),
            ..current
        };
        expected.ports.push(PublishedPort {
            host: 8081,
            target: 81,
            ..Default::default()
        });
        assert_eq!(spec, expected);
    }

    #[test]
    fn docker_api_service_update_changes_the_pinned_image_only_if_the_client_sends_a_new_digest() {
        let current = ServiceSpec {
            name: "web".into(),
            image_name: "web:1".into(),
            image_id: vec![1; 16],
            ..Default::default()
        };
        let reported = reported_spec(&current);
        for (image, is_pinned) in [("web:1", true), ("web:1@sha256:ab", false)] {
            let mut requested = serde_json::to_value(&reported).expect("all keys are strings");
            requested["TaskTemplate"]["ContainerSpec"]["Image"] = image.into();
            let translated = translator(&[]).translate_update(&current, &reported, &requested);
            let spec = translated.expect("the spec is valid").spec;
            assert_eq!((&*spec.image_name, !spec.image_id.is_empty()), (image, is_pinned));
        }
    }

    #[test]
    fn digest_in_an_image_name_selects_that_content_even_if_the_tag_has_moved() {
        let image = |id: u8, name: &str, superseded: bool| Image {
            id: vec![id; 16],
            name: name.into(),
            manifest_digest: vec![id],
            superseded,
            ..Default::default()
        };
        let images = [
            image(1, "web:1", true),
            image(2, "web:1", false),
            image(3, "shop//web:1", false),
            image(4, "web:1@sha256:04", false),
            image(5, "web:1@sha256:06", false),
            image(7, "billing//web:1", false),
        ];
        for (requested, expected) in [
            ("web:1@sha256:01", Some(("web:1", 1))),
            ("web:1@sha256:03", Some(("web:1", 3))),
            ("web:1@sha256:04", Some(("web:1@sha256:04", 4))),
            ("web:1@sha256:06", None),
            ("web:1@sha256:07", None),
        ] {
            let mut spec = ServiceSpec {
                stack: "shop".into(),
                image_name: requested.into(),
                ..Default::default()
            };
            let is_pinned = pin_digest(&mut spec, &images);
            let pinned = is_pinned.then(|| (spec.image_name.as_str(), spec.image_id[0]));
            assert_eq!(pinned, expected, "{requested}");
        }
    }

    #[test]
    fn docker_client_removes_a_secret_by_its_name_and_cannot_swap_it_by_its_name_alone() {
        let current = ServiceSpec {
            name: "web".into(),
            image_name: "web:1".into(),
            secrets: vec![SecretReference {
                secret_id: vec![1; 16],
                name: "key".into(),
                ..Default::default()
            }],
            ..Default::default()
        };
        let secret = Secret {
            id: vec![1; 16],
            name: "web-key".into(),
            ..Default::default()
        };
        let mut reported = reported_spec(&current);
        view::name_secrets(&mut reported, &[secret]);
        let mut requested = json!(reported);
        let update = |requested: &Value| translator(&[]).translate_update(&current, &reported, requested);

        let listed = &mut requested["TaskTemplate"]["ContainerSpec"]["Secrets"][0];
        assert_eq!(listed["SecretName"], "web-key");
        assert_eq!(listed["File"]["Name"], "key");
        listed["SecretName"] = "other-key".into();
        let error = update(&requested).expect_err("the ID is that of the old secret");
        assert!(error.to_string().contains("'other-key'"), "{error}");

        requested["TaskTemplate"]["ContainerSpec"]["Secrets"] = Value::Null;
        let spec = update(&requested).expect("the spec is valid").spec;
        assert!(spec.secrets.is_empty());
    }

    #[test]
    fn docker_api_service_update_keeps_settings_that_docker_clients_do_not_send() {
        let mut current = ServiceSpec {
            name: "web".into(),
            image_name: "web:1".into(),
            spread: vec!["zone".into()],
            ..Default::default()
        };
        current.restart.get_or_insert_default().window_ms = 60_000;
        let reported = reported_spec(&current);
        let mut requested = serde_json::to_value(&reported).expect("all keys are strings");
        let template = &mut requested["TaskTemplate"];
        template["RestartPolicy"]["MaxAttempts"] = 3.into();
        let preferences = template["Placement"]["Preferences"]
            .as_array_mut()
            .expect("a list");
        preferences.push(json!({ "Spread": { "SpreadDescriptor": "node.labels.rack" } }));
        let translated = translator(&[]).translate_update(&current, &reported, &requested);
        let spec = translated.expect("the spec is valid").spec;
        let restart = spec.restart.expect("a restart policy");
        assert_eq!((restart.max_attempts, restart.window_ms), (3, 60_000));
        assert_eq!(spec.spread, ["zone", "rack"]);
    }
}
