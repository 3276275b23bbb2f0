//! Parses the requests for secrets, configs, networks, volumes and nodes. [`crate::service`] has those for services.

use std::fmt;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bulkhead_proto::wire::{
    Availability, CreateVolumeRequest, DockerNetworkFlags, Label, Network, Node, UpdateNodeRequest,
};
use serde_json::Value;
use zeroize::Zeroizing;

use crate::error::ApiError;
use crate::shape::Shape::{self, Flag, Object, Pairs, Text, Unsupported, Word};
use crate::shape::{flag, labels, text};
use crate::{STACK_LABEL, TEMPLATE_ENGINE, view};

const FINAL_VALUE: Shape = Unsupported("send the final value in Data");
const NO_DRIVER: Shape = Object(&[("Name", FINAL_VALUE), ("Options", FINAL_VALUE)]);
const SECRET: Shape = Object(&[
    ("Name", Text),
    ("Labels", Pairs),
    ("Data", Text),
    ("Driver", NO_DRIVER),
    ("Templating", NO_DRIVER),
]);
const CONFIG: Shape = Object(&[
    ("Name", Text),
    ("Labels", Pairs),
    ("Data", Text),
    (
        "Templating",
        Object(&[
            ("Name", Word(&[TEMPLATE_ENGINE])),
            ("Options", Unsupported("remove them")),
        ]),
    ),
]);

const OWN_ADDRESSES: Shape = Unsupported("the cluster assigns all addresses");
const NETWORK: Shape = Object(&[
    ("Name", Text),
    ("Labels", Pairs),
    ("CheckDuplicate", Flag), // as in Swarm, names are always unique
    ("Driver", Word(&["overlay"])),
    ("Scope", Word(&["swarm"])),
    ("Internal", Flag),
    ("Attachable", Flag),
    ("EnableIPv6", Flag),
    ("Options", Pairs),
    ("Ingress", Unsupported("published ports need no network")),
    (
        "IPAM",
        Object(&[
            ("Driver", Word(&["default"])),
            ("Config", OWN_ADDRESSES),
            ("Options", OWN_ADDRESSES),
        ]),
    ),
    ("ConfigOnly", OWN_ADDRESSES),
    ("ConfigFrom", Object(&[("Network", OWN_ADDRESSES)])),
]);

const VOLUME: Shape = Object(&[
    ("Name", Text),
    ("Labels", Pairs),
    ("Driver", Word(&["local"])),
    (
        "DriverOpts",
        Unsupported("put NFS options into the mount, or use 'bulkhead volume create'"),
    ),
]);

const NODE: Shape = Object(&[
    ("Name", Text),
    ("Labels", Pairs),
    ("Role", Word(&["worker", "manager"])),
    ("Availability", Word(&["active", "pause", "drain"])),
]);

/// Returns the stack that the labels of `body` name, and the other labels.
fn stack_and_labels(body: &Value) -> (String, Vec<Label>) {
    let mut others = labels(&body["Labels"]);
    others.retain(|label| label.key != STACK_LABEL);
    (text(&body["Labels"][STACK_LABEL]).to_owned(), others)
}

/// The body of a request that creates or updates a secret or config. `Debug` prints only its name.
pub struct ValueRequest {
    pub name: String,
    pub stack: String,
    pub labels: Vec<Label>,
    pub data: Option<Zeroizing<Vec<u8>>>,
    pub is_template: bool,
}

impl ValueRequest {
    /// Parses the spec of a secret.
    pub fn secret(body: &Value) -> Result<Self, ApiError> {
        Self::of(&SECRET.normalize("", body)?)
    }

    /// Parses the spec of a config.
    pub fn config(body: &Value) -> Result<Self, ApiError> {
        Self::of(&CONFIG.normalize("", body)?)
    }

    fn of(body: &Value) -> Result<Self, ApiError> {
        let data = body["Data"]
            .as_str()
            .map(|data| STANDARD.decode(data).map(Zeroizing::new));
        let (stack, labels) = stack_and_labels(body);
        Ok(Self {
            name: text(&body["Name"]).to_owned(),
            stack,
            labels,
            data: data
                .transpose()
                .map_err(|_| ApiError::field("Data", "expected base64"))?,
            is_template: body["Templating"]["Name"].is_string(),
        })
    }
}

impl fmt::Debug for ValueRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ValueRequest")
            .field("name", &self.name)
            .finish_non_exhaustive()
    }
}

/// Parses the body of `POST /networks/create`. The caller adds the ID.
pub fn network(body: &Value) -> Result<Network, ApiError> {
    let body = NETWORK.normalize("", body)?;
    Object(&[("encrypted", Text)]).normalize("Options", &body["Options"])?;
    let (stack, own_labels) = stack_and_labels(&body);
    Ok(Network {
        name: text(&body["Name"]).to_owned(),
        labels: own_labels,
        stack,
        keep_unused: true,
        docker: Some(DockerNetworkFlags {
            internal: flag(&body["Internal"]),
            attachable: flag(&body["Attachable"]),
            ipv6: flag(&body["EnableIPv6"]),
            encrypted: labels(&body["Options"]).pop().map(|option| option.value),
        }),
        ..Network::default()
    })
}

/// Parses the body of `POST /volumes/create`. The caller adds the IDs, and a name if there is none.
pub fn volume(body: &Value) -> Result<CreateVolumeRequest, ApiError> {
    let body = VOLUME.normalize("", body)?;
    let (stack, labels) = stack_and_labels(&body);
    Ok(CreateVolumeRequest {
        name: text(&body["Name"]).to_owned(),
        labels,
        stack,
        ..CreateVolumeRequest::default()
    })
}

/// Returns the request that gives `node` the spec in `body`. The caller adds the request ID.
pub fn node_update(body: &Value, node: &Node) -> Result<UpdateNodeRequest, ApiError> {
    let (body, current) = (NODE.normalize("", body)?, view::node_spec(node));
    if body["Role"] != current.role {
        let problem = format!(
            "expected {}; to change it, see 'bulkhead node promote' and 'demote'",
            current.role
        );
        return Err(ApiError::field("Role", problem));
    }
    let availability = match text(&body["Availability"]) {
        same if same == current.availability => Availability::Unspecified,
        "active" => Availability::Active,
        "pause" => Availability::Pause,
        "drain" => Availability::Drain,
        _ => {
            return Err(ApiError::field(
                "Availability",
                "expected active or pause or drain",
            ));
        }
    };
    let name = text(&body["Name"]);
    Ok(UpdateNodeRequest {
        selector: view::id(&node.id),
        availability: availability.into(),
        label_add: labels(&body["Labels"]),
        label_rm: current
            .labels
            .into_keys()
            .filter(|key| body["Labels"][key].is_null())
            .collect(),
        docker_name: (name != node.docker_name).then(|| name.to_owned()),
        ..UpdateNodeRequest::default()
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn field_that_would_be_ignored_is_rejected_by_name() {
        for (shape, body, field) in [
            (SECRET, json!({ "Driver": { "Name": "vault" } }), "Driver.Name"),
            (
                SECRET,
                json!({ "Templating": { "Name": "golang" } }),
                "Templating.Name",
            ),
            (SECRET, json!({ "Data": ["canary"] }), "Data"),
            (
                CONFIG,
                json!({ "Templating": { "name": "jinja" } }),
                "Templating.Name",
            ),
            (CONFIG, json!({ "Templating": ["golang"] }), "Templating"),
            (CONFIG, json!({ "Other": 1 }), "Other"),
            (CONFIG, json!({ "Name": "a", "name": "b" }), "Name"),
            (NETWORK, json!({ "Driver": "bridge" }), "Driver"),
            (NETWORK, json!({ "Scope": "local" }), "Scope"),
            (NETWORK, json!({ "Ingress": true }), "Ingress"),
            (NETWORK, json!({ "IPAM": { "Config": [{}] } }), "IPAM.Config"),
            (VOLUME, json!({ "DriverOpts": { "o": "" } }), "DriverOpts"),
            (NODE, json!({ "Labels": { "a": 1 } }), "Labels"),
            (NODE, json!({ "Availability": "off" }), "Availability"),
        ] {
            let error = shape.normalize("", &body).expect_err(field).to_string();
            assert!(
                error.starts_with(&format!("{field}: ")) && !error.contains("canary"),
                "{error}"
            );
        }
    }

    #[test]
    fn network_reads_back_as_written() {
        let mut body = json!({
            "Name": "shop_front", "Driver": "overlay", "Scope": "swarm", "Internal": false, "Attachable": true,
            "EnableIPv6": false, "Options": { "encrypted": "" }, "Labels": { "a": "", STACK_LABEL: "shop" },
        });
        let reported = json!(view::network(&network(&body).expect("valid")));
        for (key, value) in crate::shape::entries(&body) {
            assert_eq!(&reported[key], value, "{key}");
        }
        body["Options"]["mtu"] = "1400".into();
        assert_eq!(
            network(&body),
            Err(ApiError::field("Options.mtu", "unknown field"))
        );
    }
}
