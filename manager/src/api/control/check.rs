//! Validation of the fields that many requests share, and the errors for invalid fields.

use bulkhead_proto::selector::{self, NameError};
use bulkhead_proto::spec::validate::{self, FieldError};
use bulkhead_proto::wire::{Label, ServiceSpec};
use bulkhead_proto::{Code, limits};
use tonic::Status;

/// Returns the error for a field with an invalid value.
pub(crate) fn invalid(field: &str, why: &str) -> Status {
    Code::BadField.to_status(
        format!("{field}: {why}"),
        "correct the field and send the request again",
    )
}

/// Returns the error for a field that exceeds a limit.
pub(crate) fn over_limit(field: &str, why: &str) -> Status {
    Code::OverLimit.to_status(format!("{field}: {why}"), "stay within the limit")
}

/// Combines all validation errors of a request into one status.
pub(crate) fn validation_error(errors: &[FieldError]) -> Status {
    let each = errors
        .iter()
        .map(|error| format!("{}: {}", error.field, error.problem));
    let each: Vec<String> = each.collect();
    let mut hints: Vec<&str> = errors.iter().map(|error| error.hint).collect();
    hints.dedup();
    Code::BadField.to_status(each.join("; "), hints.join("; "))
}

/// Validates the name of a new object.
pub(crate) fn name(text: &str) -> Result<(), Status> {
    selector::validate_new_name(text).map_err(|error| bad_name(&error))
}

/// Validates the name of a new object that is never used as a hostname.
pub(crate) fn file_name(text: &str) -> Result<(), Status> {
    selector::validate_new_file_name(text).map_err(|error| bad_name(&error))
}

/// Returns the error for an invalid name.
pub(crate) fn bad_name(error: &NameError) -> Status {
    validation_error(&[validate::invalid_name("name", error)])
}

/// Validates the labels of an object.
pub(crate) fn labels(labels: &[Label]) -> Result<(), Status> {
    match &validate::validate_labels("labels", labels)[..] {
        [] => Ok(()),
        errors => Err(validation_error(errors)),
    }
}

/// Runs the checks on a service spec that do not need the cluster state.
pub(crate) fn spec(spec: &ServiceSpec, current: Option<&ServiceSpec>) -> Result<(), Status> {
    validate::validate_change(spec, current).map_err(|errors| validation_error(&errors))
}

/// Validates an image name and returns it as `repository:tag`. The default tag is `latest`.
pub(crate) fn image_name(text: &str) -> Result<String, Status> {
    let plain = |c: char| c.is_ascii_alphanumeric() || "._-/:@".contains(c);
    let ends = |c: char| c.is_ascii_alphanumeric();
    let most = limits::MAX_IMAGE_REFERENCE_CHARS - ":latest".len();
    let is_plain = text.chars().all(plain) && !text.contains("//");
    if text.len() > most || !is_plain || !text.starts_with(ends) || !text.ends_with(ends) {
        let why =
            format!("'{text:.80}' is not a valid image name: use REPOSITORY:TAG, at most {most} characters");
        return Err(invalid("name", &why));
    }
    let last = text.rsplit('/').next().unwrap_or(text);
    let tag = if last.contains(':') { "" } else { ":latest" };
    Ok(format!("{text}{tag}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn image_name_without_tag_defaults_to_latest() {
        for (given, kept) in [
            ("web", "web:latest"),
            ("web:1", "web:1"),
            ("host:5000/team/web", "host:5000/team/web:latest"),
        ] {
            assert_eq!(image_name(given).expect(given), kept);
        }
        for bad in ["", "a b", "/a", "a//b", "a:", "a\n", &"x".repeat(255)] {
            assert!(image_name(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn all_errors_in_a_policy_file_are_reported_together() {
        let invalid_spec = ServiceSpec {
            name: "Not A Name".into(),
            replicas: limits::MAX_REPLICAS + 1,
            ..Default::default()
        };
        let status = spec(&invalid_spec, None).expect_err("two validation errors");
        super::super::testing::assert_error(&status, Code::BadField, "name: ", "a-z");
        super::super::testing::assert_error(&status, Code::BadField, "replicas: ", "");
    }
}
