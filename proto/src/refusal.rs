//! How a server says no: a gRPC status whose metadata names the refusal and the next step.

use tonic::Status;
use tonic::metadata::{AsciiMetadataValue, BinaryMetadataValue};

use crate::code::{CODE_KEY, Code, HINT_KEY};

/// Characters of a message or hint. Both travel as HTTP/2 headers, whose list is bounded by the receiver.
const TEXT_CHARS: usize = 1_024;

/// A refusal for the wire: `message` says what, where and why, `hint` what to do next.
pub fn refuse(code: Code, grpc: tonic::Code, message: impl AsRef<str>, hint: impl AsRef<str>) -> Status {
    let mut status = Status::new(grpc, bounded(message.as_ref()));
    let metadata = status.metadata_mut();
    metadata.insert(CODE_KEY, AsciiMetadataValue::from_static(code.as_str()));
    metadata.insert_bin(
        HINT_KEY,
        BinaryMetadataValue::from_bytes(bounded(hint.as_ref()).as_bytes()),
    );
    status
}

impl Code {
    /// A refusal with the gRPC code that usually goes with this one. [`refuse`] takes any other.
    pub fn refuse(self, message: impl AsRef<str>, hint: impl AsRef<str>) -> Status {
        let grpc = match self {
            Code::BadField | Code::OverLimit | Code::Invalid => tonic::Code::InvalidArgument,
            Code::BadRoot | Code::BadCertificateRequest => tonic::Code::InvalidArgument,
            Code::Denied | Code::UnknownCaller | Code::CertificateTime => tonic::Code::PermissionDenied,
            Code::NoQuorum | Code::OutcomeUnknown | Code::NotReady => tonic::Code::Unavailable,
            Code::Unreachable | Code::SignerFails => tonic::Code::Unavailable,
            Code::Busy | Code::StorageFull => tonic::Code::ResourceExhausted,
            Code::NotFound => tonic::Code::NotFound,
            Code::NameTaken => tonic::Code::AlreadyExists,
            Code::Conflict => tonic::Code::Aborted,
            Code::Internal => tonic::Code::Internal,
            _ => tonic::Code::FailedPrecondition,
        };
        refuse(self, grpc, message, hint)
    }
}

/// Which refusal an answer is; none where it is no refusal of ours.
pub fn code(status: &Status) -> Option<Code> {
    let named = status.metadata().get(CODE_KEY)?.to_str().ok()?;
    Code::parse(named)
}

/// Names from requests end up in messages, so a long one must not push out the reason's own headers.
fn bounded(text: &str) -> String {
    match text.char_indices().nth(TEXT_CHARS) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_carries_its_code_and_next_step() {
        let status = refuse(
            Code::NotFound,
            tonic::Code::NotFound,
            "no node 'ä'",
            "`bulkhead node ls` – all",
        );
        assert_eq!(status.code(), tonic::Code::NotFound);
        assert_eq!(status.message(), "no node 'ä'");
        let code = status.metadata().get(CODE_KEY).expect("a code");
        assert_eq!(code.as_bytes(), Code::NotFound.as_str().as_bytes());
        let hint = status.metadata().get_bin(HINT_KEY).expect("a hint");
        assert_eq!(
            hint.to_bytes().expect("base64"),
            "`bulkhead node ls` – all".as_bytes()
        );
    }

    #[test]
    fn a_foreign_name_cannot_make_it_long() {
        let status = refuse(
            Code::NotFound,
            tonic::Code::NotFound,
            "x".repeat(1 << 20),
            "é".repeat(1 << 20),
        );
        assert_eq!(status.message().chars().count(), TEXT_CHARS + 1);
    }
}
