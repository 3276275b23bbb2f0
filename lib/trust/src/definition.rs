//! Service definitions: the encoded service specs that must be signed if the cluster's trust level is
//! `services`.
//!
//! A definition has every field of a service's spec, except for the *unsigned* fields, which may change without a
//! signature. It refers to the image, the uploaded files and the configs by their digests. It has the file
//! names of secrets and the names of volumes, but not their contents. A worker builds a task from the
//! definition, and takes only the unsigned fields from the manager's spec.

#[cfg(test)]
mod tests;

use bulkhead_proto::mutants::{Bug, is_injected};
use bulkhead_proto::spec::{first_signed_difference, with_unsigned_fields};
use bulkhead_proto::wire::{self, ConfigReference, Sandbox, SecretReference, ServiceSpec};
use bulkhead_proto::{Digest, limits, stack_name};
use prost::Message as _;

use crate::document::Target;
use crate::path;

/// A random salt in each signed service definition. Without it, a reader of the TUF metadata could use the
/// definition's digest to test guesses of the service's environment variables.
pub type DefinitionSalt = [u8; 16];

/// The digests of a service's uploaded files and configs, which its spec refers to only by id.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ContentDigests {
    /// The manifest digest of the image with the service's uploaded files.
    pub files: Option<Digest>,
    /// The digest of each config's value, in the order in which the service spec lists the configs.
    pub configs: Vec<Digest>,
}

/// The part of a service spec that must be signed, in parsed form. This type does not imply that a signature
/// has been verified.
#[derive(Debug, Clone, PartialEq)]
pub struct ServiceDefinition {
    bytes: Vec<u8>,
    spec: ServiceSpec,
    content: ContentDigests,
}

/// The reason why a signed service definition does not match a service.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DefinitionError {
    /// The service spec includes no definition to verify.
    #[error("the service has no signed definition")]
    Missing,
    /// The bytes are not a valid service definition, or have a field that this release does not know.
    #[error("the service's signed definition is malformed, or was written by a newer release")]
    Malformed,
    /// The service spec, its uploaded files or its configs differ from the signed definition.
    #[error("the service's field '{field}' differs from its signed definition")]
    Differs {
        /// The name of the `ServiceSpec` field that differs.
        field: &'static str,
    },
}

impl ServiceDefinition {
    /// Creates the service definition, which is the part of a spec that gets signed, from `spec`. Its
    /// `image_digest` must be set, unless it is a backup job.
    pub fn new(spec: &ServiceSpec, content: ContentDigests, salt: DefinitionSalt) -> Self {
        let spec = signed_fields(spec);
        let digest_bytes = |digest: &Digest| digest.as_bytes().to_vec();
        let message = wire::ServiceDefinition {
            salt: salt.to_vec(),
            spec: Some(spec.clone()),
            files_digest: content.files.as_ref().map(digest_bytes).unwrap_or_default(),
            config_digests: content.configs.iter().map(digest_bytes).collect(),
        };
        let bytes = message.encode_to_vec();
        Self { bytes, spec, content }
    }

    /// Parses an encoded service definition.
    ///
    /// # Errors
    /// Fails if the input is empty, or contains anything that this release would not enforce.
    pub fn parse(bytes: &[u8]) -> Result<Self, DefinitionError> {
        if bytes.is_empty() {
            return Err(DefinitionError::Missing);
        }
        let decode = || {
            let message = wire::ServiceDefinition::decode(bytes).ok()?;
            let digest = |bytes: &[u8]| bytes.try_into().ok().map(Digest::from_bytes);
            let content = ContentDigests {
                files: match &message.files_digest[..] {
                    [] => None,
                    bytes => Some(digest(bytes)?),
                },
                configs: message
                    .config_digests
                    .iter()
                    .map(|bytes| digest(bytes))
                    .collect::<Option<_>>()?,
            };
            let spec = message.spec.as_ref()?;
            let names_program = digest(&spec.image_digest).is_some() || spec.backup.is_some();
            let is_complete = names_program && spec.configs.len() == content.configs.len();
            let has_plain_path = path::is_one_segment(&spec.stack) && path::is_one_segment(&spec.name);
            let salt = message.salt[..].try_into().ok()?;
            (is_complete && has_plain_path).then(|| Self::new(spec, content, salt))
        };
        // Decoding drops unknown fields, so encoding the result again gives the same bytes only if there were none.
        let decoded = (bytes.len() <= limits::MAX_SPEC_BYTES).then(decode).flatten();
        decoded
            .filter(|definition| definition.bytes == bytes)
            .ok_or(DefinitionError::Malformed)
    }

    /// Returns the service definition that is embedded in `spec`, after checking that it matches the spec.
    ///
    /// # Errors
    /// Fails if the spec has no definition, or differs from it. The caller still has to check the
    /// [content](Self::content).
    pub fn of_spec(spec: &ServiceSpec) -> Result<Self, DefinitionError> {
        let definition = Self::parse(&spec.definition)?;
        definition.check_spec(spec)?;
        Ok(definition)
    }

    /// Checks that `spec` equals this service definition in every field that must be signed.
    ///
    /// # Errors
    /// The error names the first field that differs.
    pub fn check_spec(&self, spec: &ServiceSpec) -> Result<(), DefinitionError> {
        // A spec refers to its files by an id, which is not signed.
        if spec.files_id.is_empty() != self.content.files.is_none() {
            return Err(DefinitionError::Differs { field: "files_id" });
        }
        let mut actual = signed_fields(spec);
        if self.is_tightened_by(spec) {
            actual.sandbox = self.spec.sandbox;
        }
        first_signed_difference(&self.spec, &actual)
            .map_or(Ok(()), |field| Err(DefinitionError::Differs { field }))
    }

    /// Builds a service spec from the signed fields of this definition. Only the fields that may change
    /// without a signature are taken from `unsigned`.
    pub fn build_spec(&self, unsigned: &ServiceSpec) -> ServiceSpec {
        let mut spec = with_unsigned_fields(&self.spec, unsigned);
        for (secret, unsigned) in spec.secrets.iter_mut().zip(&unsigned.secrets) {
            secret.secret_id.clone_from(&unsigned.secret_id);
            secret.source.clone_from(&unsigned.source);
        }
        for (config, unsigned) in spec.configs.iter_mut().zip(&unsigned.configs) {
            config.config_id.clone_from(&unsigned.config_id);
        }
        for (route, unsigned) in spec.ingress.iter_mut().zip(&unsigned.ingress) {
            route.certificate_id.clone_from(&unsigned.certificate_id);
        }
        for (port, unsigned) in spec.ports.iter_mut().zip(&unsigned.ports) {
            if port.host == 0 && port.assignable_range().contains(unsigned.host) {
                (port.host, port.assigned) = (unsigned.host, true);
            }
        }
        if self.content.files.is_none() {
            spec.files_id.clear();
        }
        if self.is_tightened_by(unsigned) {
            spec.set_sandbox(Sandbox::Restricted);
        }
        spec
    }

    /// Returns whether `spec` uses the stricter sandbox profile while the signed definition specifies no
    /// profile. This happens if the stack's limits require that profile.
    fn is_tightened_by(&self, spec: &ServiceSpec) -> bool {
        self.spec.sandbox() == Sandbox::Unspecified && spec.sandbox() == Sandbox::Restricted
    }

    /// Checks that a service's uploaded files and configs have the digests that its signed definition lists.
    ///
    /// # Errors
    /// The error names the field whose content differs.
    pub fn check_content(&self, actual: &ContentDigests) -> Result<(), DefinitionError> {
        if actual.files != self.content.files {
            Err(DefinitionError::Differs { field: "files_id" })
        } else if actual.configs != self.content.configs {
            Err(DefinitionError::Differs { field: "configs" })
        } else {
            Ok(())
        }
    }

    /// Returns the signed fields of the service's spec. Fields that may change without a signature are empty.
    pub fn spec(&self) -> &ServiceSpec {
        &self.spec
    }

    /// Returns whether the service belongs to a stack, but its name lacks that stack's prefix. A signature by the key of
    /// that stack then does not show which service the name stands for.
    pub fn has_foreign_name(&self) -> bool {
        !self.spec.stack.is_empty() && stack_name::prefix(&self.spec.name) != Some(self.spec.stack.as_str())
    }

    /// Returns the digests of the service's files and configs.
    pub fn content(&self) -> &ContentDigests {
        &self.content
    }

    /// Returns the bytes that are signed, for `ServiceSpec.definition`.
    pub fn as_bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Returns the size and digest of the service definition, as TUF metadata lists them.
    pub fn target(&self) -> Target {
        Target::of(&self.bytes)
    }

    /// Returns the TUF target path under which the service definition is listed.
    pub fn path(&self) -> String {
        path::service_definition(&self.spec.stack, &self.spec.name, self.target().digest)
    }
}

/// Returns the fields of `spec` that a signed service definition covers.
fn signed_fields(spec: &ServiceSpec) -> ServiceSpec {
    let mut signed = with_unsigned_fields(spec, &ServiceSpec::default());
    if is_injected(Bug::SkipsSignedField) {
        signed.environment.clear();
    }
    // The managers assign a port after the definition is signed.
    for port in &mut signed.ports {
        *port = port.as_requested();
    }
    // A secret gets a new id when it is rotated.
    for SecretReference {
        secret_id, source, ..
    } in &mut signed.secrets
    {
        secret_id.clear();
        source.clear();
    }
    for route in &mut signed.ingress {
        route.certificate_id.clear();
    }
    for ConfigReference { config_id, .. } in &mut signed.configs {
        config_id.clear();
    }
    signed
}
