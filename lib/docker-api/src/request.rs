//! The request bodies of the Docker Engine API, with the type and field names of Docker's API reference.
//!
//! Unknown fields are ignored. A field that is `null` or has the wrong JSON type is treated as absent, except in a
//! service's placement.

mod lenient;
pub(crate) mod service;

use std::fmt;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bulkhead_proto::wire::{Availability, Label};
use serde::Deserialize;
use serde_json::Value;
use zeroize::Zeroizing;

use crate::TEMPLATE_ENGINE;
use crate::error::ApiError;
pub use lenient::{JsonObject, parse};

/// The name and labels of an object to create or update.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct NameAndLabels {
    #[serde(deserialize_with = "lenient::or_default")]
    name: String,
    #[serde(deserialize_with = "lenient::or_default")]
    labels: JsonObject,
}

impl NameAndLabels {
    /// Returns the name, or an error if it is absent or empty.
    pub fn name(&self) -> Result<&str, ApiError> {
        if self.name.is_empty() {
            return Err(ApiError::BadRequest(
                "the request's 'Name' field is missing or empty".to_owned(),
            ));
        }
        Ok(&self.name)
    }

    /// Returns the labels, sorted by key. A value that is not a string becomes an empty string.
    pub fn labels(&self) -> Vec<Label> {
        let to_label = |(key, value): (&String, &Value)| Label {
            key: key.clone(),
            value: value.as_str().unwrap_or_default().to_owned(),
        };
        self.labels.iter().map(to_label).collect()
    }
}

/// The base64-encoded value of a secret or config. `Debug` does not print it.
#[derive(Default, Deserialize)]
#[serde(transparent)]
pub struct Base64Data(Value);

impl Base64Data {
    /// Returns whether the field was absent or `null`.
    pub fn is_absent(&self) -> bool {
        self.0.is_null()
    }

    /// Decodes the value. The result is empty if the field was not a string.
    pub fn decode(&self) -> Result<Zeroizing<Vec<u8>>, ApiError> {
        STANDARD
            .decode(self.0.as_str().unwrap_or_default())
            .map(Zeroizing::new)
            .map_err(|_| ApiError::BadRequest("the request's 'Data' field is not valid base64".to_owned()))
    }
}

impl fmt::Debug for Base64Data {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Base64Data(redacted)")
    }
}

/// The body of a request that creates or updates a secret.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct SecretSpec {
    #[serde(flatten)]
    pub annotations: NameAndLabels,
    pub data: Base64Data,
    #[serde(deserialize_with = "lenient::object")]
    driver: DriverSpec,
    #[serde(deserialize_with = "lenient::object")]
    templating: DriverSpec,
}

impl SecretSpec {
    /// Returns the value, or an error if the request asks for a driver or a template to produce another one.
    pub fn value(&self) -> Result<Zeroizing<Vec<u8>>, ApiError> {
        if self.driver.name.is_empty() && self.templating.name.is_empty() {
            return self.data.decode();
        }
        let message =
            "a secret's 'Driver' and 'Templating' are not supported; send the final value in 'Data'";
        Err(ApiError::BadRequest(message.to_owned()))
    }
}

/// The body of a request that creates or updates a config.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct ConfigSpec {
    #[serde(flatten)]
    pub annotations: NameAndLabels,
    pub data: Base64Data,
    #[serde(deserialize_with = "lenient::object")]
    templating: DriverSpec,
}

impl ConfigSpec {
    /// Returns whether the config is a template, or an error if the request names an unknown template engine.
    pub fn is_template(&self) -> Result<bool, ApiError> {
        match self.templating.name.as_str() {
            "" => Ok(false),
            TEMPLATE_ENGINE => Ok(true),
            _ => Err(ApiError::BadRequest(format!(
                "a config's 'Templating' supports only the name '{TEMPLATE_ENGINE}'"
            ))),
        }
    }
}

/// A template engine or a secret driver.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct DriverSpec {
    #[serde(deserialize_with = "lenient::or_default")]
    name: String,
}

/// The body of `POST /networks/create`.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct NetworkCreateRequest {
    #[serde(flatten)]
    pub annotations: NameAndLabels,
}

/// The body of `POST /volumes/create`.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct VolumeCreateOptions {
    #[serde(flatten)]
    pub annotations: NameAndLabels,
    #[serde(deserialize_with = "lenient::or_default")]
    pub driver_opts: JsonObject,
}

/// The body of `POST /nodes/{id}/update`.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct NodeSpec {
    #[serde(flatten)]
    pub annotations: NameAndLabels,
    #[serde(deserialize_with = "lenient::or_default")]
    pub role: Option<String>,
    #[serde(deserialize_with = "lenient::or_default")]
    pub availability: String,
}

impl NodeSpec {
    /// Returns the requested availability, or `Unspecified` if it is absent or unknown.
    pub fn availability(&self) -> Availability {
        match self.availability.as_str() {
            "active" => Availability::Active,
            "pause" => Availability::Pause,
            "drain" => Availability::Drain,
            _ => Availability::Unspecified,
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn malformed_field_in_docker_api_request_does_not_affect_other_fields() {
        let body =
            json!({ "Name": "site", "Labels": null, "Data": "aGk=", "Templating": ["golang"], "Other": 1 });
        let config: ConfigSpec = parse(&body);
        assert_eq!(config.annotations.name(), Ok("site"));
        assert!(config.annotations.labels().is_empty());
        assert_eq!(config.data.decode().expect("data is base64").as_slice(), b"hi");
        assert_eq!(config.templating.name, "");
    }

    #[test]
    fn secret_or_config_with_a_driver_that_would_be_ignored_is_rejected() {
        let with = |key: &str, name: &str| json!({ "Name": "site", "Data": "aGk=", key: { "Name": name } });
        let is_valid_secret = |body: Value| parse::<SecretSpec>(&body).value().is_ok();
        assert!(is_valid_secret(with("Driver", "")));
        assert!(!is_valid_secret(with("Driver", "vault")));
        assert!(!is_valid_secret(with("Templating", "golang")));
        let is_template = |name: &str| parse::<ConfigSpec>(&with("Templating", name)).is_template().ok();
        assert_eq!(
            ["", "golang", "jinja"].map(is_template),
            [Some(false), Some(true), None]
        );
    }
}
