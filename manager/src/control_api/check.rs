//! Checks of the fields that many requests have, and the refusals of a field that fails one.

use bulkhead_proto::selector::{self, NameError};
use bulkhead_proto::wire::{Label, ServiceSpec};
use bulkhead_proto::{Code, limits};
use tonic::Status;

use crate::validate::{self, Mistake};

/// A field that says what it must not.
pub(super) fn invalid(field: &str, why: &str) -> Status {
    Code::BadField.refuse(
        format!("{field}: {why}"),
        "correct the field and send the request again",
    )
}

/// More than a limit allows.
pub(super) fn over(field: &str, why: &str) -> Status {
    Code::OverLimit.refuse(format!("{field}: {why}"), "stay within the limit")
}

/// All mistakes of a request in one refusal.
fn mistaken(mistakes: &[Mistake]) -> Status {
    let each = mistakes.iter().map(|it| format!("{}: {}", it.field, it.what));
    let each: Vec<String> = each.collect();
    let mut hints: Vec<&str> = mistakes.iter().map(|it| it.hint).collect();
    hints.dedup();
    Code::BadField.refuse(each.join("; "), hints.join("; "))
}

/// The name that an object is to get.
pub(super) fn name(text: &str) -> Result<(), Status> {
    selector::new_name(text).map_err(|error| bad_name(&error))
}

/// The name of a new object that becomes no host's name.
pub(super) fn file_name(text: &str) -> Result<(), Status> {
    selector::new_file_name(text).map_err(|error| bad_name(&error))
}

/// A text that no object is called.
pub(super) fn bad_name(error: &NameError) -> Status {
    mistaken(&[validate::misnamed("name", error)])
}

/// The labels of one object.
pub(super) fn labels(labels: &[Label]) -> Result<(), Status> {
    match &validate::labels("labels", labels)[..] {
        [] => Ok(()),
        mistakes => Err(mistaken(mistakes)),
    }
}

/// A service's spec, as far as it can be judged without the state.
pub(super) fn spec(spec: &ServiceSpec) -> Result<(), Status> {
    validate::spec(spec).map_err(|mistakes| mistaken(&mistakes))
}

/// An image's name as `repository:tag`; without a tag it is `latest`.
pub(super) fn image_name(text: &str) -> Result<String, Status> {
    let plain = |c: char| c.is_ascii_alphanumeric() || "._-/:@".contains(c);
    let ends = |c: char| c.is_ascii_alphanumeric();
    let most = limits::IMAGE_REFERENCE_CHARS - ":latest".len();
    let is_plain = text.chars().all(plain) && !text.contains("//");
    if text.len() > most || !is_plain || !text.starts_with(ends) || !text.ends_with(ends) {
        let why =
            format!("'{text:.80}' is not an image's name: write REPOSITORY:TAG, at most {most} characters");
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
    fn image_names_get_a_tag() {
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
    fn all_mistakes_are_told_at_once() {
        let wrong = ServiceSpec {
            name: "Not A Name".into(),
            replicas: limits::REPLICAS + 1,
            ..Default::default()
        };
        let status = spec(&wrong).expect_err("two mistakes");
        super::super::testing::refused(&status, Code::BadField, "name: ", "a-z");
        super::super::testing::refused(&status, Code::BadField, "replicas: ", "");
    }
}
