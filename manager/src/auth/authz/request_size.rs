//! Limits the memory that a user's requests take before a handler can validate them.
//!
//! The limit on the size of a message is not enough. An empty entry of a list has two bytes on the wire, and up to a
//! kilobyte once it is decoded. A user can also keep thousands of incomplete messages open.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::{Arc, LazyLock};
use std::task::{Context, Poll, ready};

use bulkhead_proto::{Code, Method, wire};
use bytes::{Buf as _, Bytes, BytesMut};
use http_body::{Body as HttpBody, Frame};
use prost::Message as _;
use prost::encoding::{WireType, decode_key, decode_varint};
use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{FieldDescriptorProto, FileDescriptorSet};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tonic::Status;
use tonic::body::Body;

/// Maximum total size of the receive buffers of one user's requests.
pub(super) const MAX_BUFFERED_BYTES: usize = 128 << 20;
/// Maximum number of entries in all repeated fields of one request message. This allows 256 entries for each
/// service of the largest stack.
const MAX_LIST_ENTRIES: usize = 1 << 16;
/// Maximum nesting depth of the protobuf messages in a request.
const MAX_DEPTH: usize = 32;
/// Size of the prefix of a gRPC message: a compression flag and a big-endian length.
const PREFIX_BYTES: usize = 5;

static SCHEMA: LazyLock<ApiSchema> = LazyLock::new(ApiSchema::load);

/// A gRPC request body that returns an error if a message has too many list entries, or if its user exceeds
/// the memory budget for requests.
pub(super) struct SizeLimitedRequestBody {
    body: Body,
    method: Method,
    /// The bytes of the next gRPC message that have been received so far.
    incomplete: BytesMut,
    /// The user's memory budget for requests, as a semaphore with one permit for each byte.
    budget: Arc<Semaphore>,
    /// The part of the user's memory budget that this request holds. It covers the largest size that the
    /// receive buffer has had, because the buffer does not shrink.
    charged: Option<OwnedSemaphorePermit>,
}

impl SizeLimitedRequestBody {
    pub(super) fn new(body: Body, method: Method, budget: Arc<Semaphore>) -> Self {
        Self {
            body,
            method,
            incomplete: BytesMut::new(),
            budget,
            charged: None,
        }
    }

    fn receive(&mut self, data: &[u8]) -> Result<(), Status> {
        self.charge(self.incomplete.len() + data.len())?;
        self.incomplete.extend_from_slice(data);
        while let Some((&[_, length @ ..], rest)) = self.incomplete.split_first_chunk::<PREFIX_BYTES>()
            && let Some(message) = rest.get(..u32::from_be_bytes(length) as usize)
        {
            SCHEMA.check_request(self.method, message)?;
            let checked_bytes = PREFIX_BYTES + message.len();
            self.incomplete.advance(checked_bytes);
        }
        Ok(())
    }

    fn charge(&mut self, bytes: usize) -> Result<(), Status> {
        let charged = self.charged.as_ref().map_or(0, OwnedSemaphorePermit::num_permits);
        let missing = u32::try_from(bytes.saturating_sub(charged)).unwrap_or(u32::MAX);
        let permit = self.budget.clone().try_acquire_many_owned(missing);
        let permit = permit.map_err(|_| super::over_budget_error(self.method.path()))?;
        match &mut self.charged {
            Some(charged) => charged.merge(permit),
            None => self.charged = Some(permit),
        }
        Ok(())
    }
}

impl HttpBody for SizeLimitedRequestBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
        if let Some(Ok(frame)) = &frame
            && let Some(data) = frame.data_ref()
            && let Err(status) = self.receive(data)
        {
            self.body = Body::empty();
            return Poll::Ready(Some(Err(status)));
        }
        Poll::Ready(frame)
    }
}

/// The parts of the protobuf descriptors that are needed to find the lists in a request.
#[derive(Default)]
struct ApiSchema {
    /// The fields of each message type, by the type's full name.
    messages: BTreeMap<String, Vec<FieldDescriptorProto>>,
    /// The name of each method's request type, by the method's path.
    requests: BTreeMap<String, String>,
}

impl ApiSchema {
    fn load() -> Self {
        let descriptors = FileDescriptorSet::decode(wire::DESCRIPTORS).expect("the build script wrote them");
        let mut schema = Self::default();
        for file in &descriptors.file {
            for message in &file.message_type {
                let name = format!(".{}.{}", file.package(), message.name());
                schema.messages.insert(name, message.field.clone());
            }
            for service in &file.service {
                for method in &service.method {
                    let path = format!("/{}.{}/{}", file.package(), service.name(), method.name());
                    schema.requests.insert(path, method.input_type().to_owned());
                }
            }
        }
        schema
    }

    fn check_request(&self, method: Method, message: &[u8]) -> Result<(), Status> {
        let request_type = self.requests.get(method.path());
        match request_type.and_then(|name| self.count_entries(name, message, MAX_DEPTH)) {
            Some(0..=MAX_LIST_ENTRIES) => Ok(()),
            Some(entries) => Err(Code::OverLimit.to_status(
                format!("the lists in the request have {entries} entries (the limit is {MAX_LIST_ENTRIES})"),
                "split the request, or the stack, into smaller ones",
            )),
            None => Err(Code::Invalid.to_status(
                "the request is not a valid protobuf message",
                "use a client of the same version as the cluster",
            )),
        }
    }

    /// Returns an upper bound of the number of list entries in an encoded message, or `None` if it is malformed.
    fn count_entries(&self, message_type: &str, mut encoded: &[u8], depth: usize) -> Option<usize> {
        let fields = self.messages.get(message_type)?;
        let mut entries = 0;
        while !encoded.is_empty() {
            let (number, wire_type) = decode_key(&mut encoded).ok()?;
            let length = match wire_type {
                WireType::Varint => decode_varint(&mut encoded).ok().map(|_| 0)?,
                WireType::ThirtyTwoBit => 4,
                WireType::SixtyFourBit => 8,
                WireType::LengthDelimited => usize::try_from(decode_varint(&mut encoded).ok()?).ok()?,
                WireType::StartGroup | WireType::EndGroup => return None,
            };
            let value;
            (value, encoded) = encoded.split_at_checked(length)?;
            let Some(field) = fields
                .iter()
                .find(|field| field.number().cast_unsigned() == number)
            else {
                continue; // the decoder skips unknown fields
            };
            if field.label() == Label::Repeated {
                let may_be_packed = !matches!(field.r#type(), Type::Message | Type::String | Type::Bytes);
                entries += if may_be_packed { length.max(1) } else { 1 };
            }
            if field.r#type() == Type::Message {
                entries += self.count_entries(field.type_name(), value, depth.checked_sub(1)?)?;
            }
        }
        Some(entries)
    }
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::status_error;

    use super::*;

    fn body(budget: &Arc<Semaphore>) -> SizeLimitedRequestBody {
        SizeLimitedRequestBody::new(Body::empty(), Method::ControlDeployStack, budget.clone())
    }

    fn code(result: Result<(), Status>) -> Option<Code> {
        status_error::code(&result.err()?)
    }

    #[test]
    fn list_entries_of_a_request_are_counted_at_any_depth_and_across_http2_frames() {
        for (arguments, expected) in [
            (MAX_LIST_ENTRIES - 1, None),
            (MAX_LIST_ENTRIES, Some(Code::OverLimit)),
        ] {
            let spec = wire::ServiceSpec {
                arguments: vec![String::new(); arguments],
                ..Default::default()
            };
            let request = wire::DeployStackRequest {
                services: vec![spec],
                ..Default::default()
            };
            let message = request.encode_to_vec();
            let length = u32::try_from(message.len()).expect("a small message");
            let stream = [&[0; PREFIX_BYTES][..], &[0], &length.to_be_bytes(), &message].concat();
            let mut body = body(&Arc::new(Semaphore::new(MAX_BUFFERED_BYTES)));
            assert_eq!(
                code(stream.chunks(7).try_for_each(|frame| body.receive(frame))),
                expected
            );
        }
    }

    #[test]
    fn request_whose_list_entries_cannot_be_counted_is_rejected() {
        let (group, truncated_service) = ([0x7b, 0x7c], [0x1a, 2]);
        for message in [group, truncated_service] {
            let checked = SCHEMA.check_request(Method::ControlDeployStack, &message);
            assert_eq!(code(checked), Some(Code::Invalid));
        }
    }

    #[test]
    fn incomplete_requests_of_a_user_share_one_memory_budget() {
        let budget = Arc::new(Semaphore::new(100));
        let incomplete = [0x0f; 60];
        let mut first = body(&budget);
        assert_eq!(code(first.receive(&incomplete)), None);
        assert_eq!(code(body(&budget).receive(&incomplete)), Some(Code::Busy));
        drop(first);
        assert_eq!(code(body(&budget).receive(&incomplete)), None);
    }
}
