//! Limits the memory that the requests of users and nodes take before a handler can validate them, and that of the
//! responses that they have not read.
//!
//! The limit on the size of a message is not enough. An empty entry of a list has two bytes on the wire, and up to a
//! kilobyte once it is decoded. A caller can also keep thousands of incomplete messages open.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::{Arc, LazyLock, Mutex};
use std::task::{Context, Poll, ready};

use bulkhead_platform::fair_share::{BudgetLease, SharedBudget};
use bulkhead_platform::sync::lock;
use bulkhead_proto::method::Service as ApiService;
use bulkhead_proto::permission::Permission;
use bulkhead_proto::{CallerClass, Code, Method, wire};
use bytes::{Buf as _, Bytes, BytesMut};
use http_body::{Body as HttpBody, Frame};
use prost::Message as _;
use prost::encoding::{WireType, decode_key, decode_varint};
use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{FieldDescriptorProto, FileDescriptorSet};
use tonic::Status;
use tonic::body::Body;

use super::Principal;

/// The size of each budget of [`RequestMemory`].
const BUDGET_BYTES: usize = 384 << 20;
/// The unread responses that a node may always have. This covers the image downloads of an honest worker.
const MIN_NODE_RESPONSE_BYTES: usize = 8 << 20;
/// The size of the smallest part of a response that is counted. A smaller one takes about as much as its stream.
const MIN_COUNTED_RESPONSE_BYTES: usize = 4 << 10;
/// hyper's HTTP/2 flow control window: the data that a client can send while the handler does not read.
const STREAM_WINDOW_BYTES: usize = 1 << 20;
/// The estimated memory of a decoded list entry.
const ENTRY_BYTES: usize = 512;
/// The same in a stream, whose entries are small, such as log lines.
const STREAM_ENTRY_BYTES: usize = 64;
/// Maximum number of entries in all repeated fields of one request message. This allows 256 entries for each
/// service of the largest stack.
const MAX_LIST_ENTRIES: usize = 1 << 16;
/// Maximum nesting depth of the protobuf messages in a request.
const MAX_DEPTH: usize = 32;
/// Size of the prefix of a gRPC message: a compression flag and a big-endian length.
const PREFIX_BYTES: usize = 5;

static SCHEMA: LazyLock<ApiSchema> = LazyLock::new(ApiSchema::load);

/// The part of a budget that one request holds. It covers the most memory that the request has needed, because its
/// receive buffer does not shrink.
pub(super) type RequestLease = Arc<Mutex<BudgetLease>>;

/// The memory for requests, in bytes. Each kind of caller has its own budget, so that users can lock out neither the
/// administrators nor the workers. Sessions are separate because users can make workers open other streams.
#[derive(Debug)]
pub(crate) struct RequestMemory {
    administrators: SharedBudget,
    users: SharedBudget,
    sessions: SharedBudget,
    nodes: SharedBudget,
    node_responses: SharedBudget,
}

impl Default for RequestMemory {
    fn default() -> Self {
        Self {
            administrators: SharedBudget::new(BUDGET_BYTES),
            users: SharedBudget::new(BUDGET_BYTES),
            sessions: SharedBudget::new(BUDGET_BYTES),
            nodes: SharedBudget::new(BUDGET_BYTES),
            node_responses: SharedBudget::with_minimum(BUDGET_BYTES, MIN_NODE_RESPONSE_BYTES),
        }
    }
}

impl RequestMemory {
    /// Returns an empty lease for a request, if it has a budget.
    pub(super) fn lease(&self, method: Method, caller: &Principal) -> Option<RequestLease> {
        let lease = self.budget(method, caller)?.empty_lease(&caller.actor);
        Some(Arc::new(Mutex::new(lease)))
    }

    /// Returns the share that pays for the response to a request, if the request has a budget.
    pub(super) fn response_share(&self, method: Method, caller: &Principal) -> Option<ResponseShare> {
        let mut budget = self.budget(method, caller)?;
        if caller.caller != CallerClass::User {
            budget = &self.node_responses;
        }
        Some(ResponseShare {
            budget: budget.clone(),
            owner: caller.actor.clone(),
            method,
        })
    }

    /// Returns the budget of a request. Managers and the local socket have none, and neither do the services that accept
    /// only small messages.
    fn budget(&self, method: Method, caller: &Principal) -> Option<&SharedBudget> {
        let accepts_large_messages = matches!(
            method.service(),
            ApiService::Control | ApiService::Dispatcher | ApiService::Discovery
        );
        match caller.caller {
            _ if !accepts_large_messages => None,
            CallerClass::Manager | CallerClass::Local | CallerClass::Anonymous => None,
            CallerClass::User if caller.access.allows(Permission::Admin, "") => Some(&self.administrators),
            CallerClass::User => Some(&self.users),
            CallerClass::Worker if method == Method::DispatcherSession => Some(&self.sessions),
            CallerClass::Worker | CallerClass::Standby => Some(&self.nodes),
        }
    }
}

/// Charges a request for the data that can arrive while it waits. Returns `false` if that exceeds its caller's share.
pub(super) fn try_reserve_window(lease: &RequestLease) -> bool {
    lock(lease).try_grow_to(STREAM_WINDOW_BYTES)
}

/// A caller's share of the memory for unread responses.
///
/// The limit on open requests is not enough, because a request ends as soon as HTTP/2 has queued its response.
pub(super) struct ResponseShare {
    budget: SharedBudget,
    owner: String,
    method: Method,
}

impl ResponseShare {
    /// Counts the data of `frame` until it is sent or its stream is reset. Fails if that exceeds the share.
    pub(super) fn charge(&self, frame: Frame<Bytes>) -> Result<Frame<Bytes>, Status> {
        let bytes = frame.data_ref().map_or(0, Bytes::len);
        if bytes < MIN_COUNTED_RESPONSE_BYTES {
            return Ok(frame);
        }
        let mut lease = self.budget.empty_lease(&self.owner);
        if !lease.try_grow_to(bytes) {
            return Err(super::over_budget_error(self.method.path()));
        }
        Ok(frame.map_data(|data| Bytes::from_owner(ChargedData { data, _lease: lease })))
    }
}

/// A part of a response, with the lease that pays for it.
struct ChargedData {
    data: Bytes,
    _lease: BudgetLease,
}

impl AsRef<[u8]> for ChargedData {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

/// A gRPC request body that returns an error if a message has too many list entries, or if its caller exceeds
/// its share of the memory for requests.
pub(super) struct SizeLimitedRequestBody {
    body: Body,
    method: Method,
    /// The bytes of the next gRPC message that have been received so far.
    incomplete: BytesMut,
    lease: RequestLease,
}

impl SizeLimitedRequestBody {
    pub(super) fn new(body: Body, method: Method, lease: RequestLease) -> Self {
        Self {
            body,
            method,
            incomplete: BytesMut::new(),
            lease,
        }
    }

    fn receive(&mut self, data: &[u8]) -> Result<(), Status> {
        let buffered_bytes = self.incomplete.len() + data.len();
        self.charge(buffered_bytes)?;
        self.incomplete.extend_from_slice(data);
        let entry_bytes = if self.method.takes_stream() {
            STREAM_ENTRY_BYTES
        } else {
            ENTRY_BYTES
        };
        while let Some((&[_, length @ ..], rest)) = self.incomplete.split_first_chunk::<PREFIX_BYTES>()
            && let Some(message) = rest.get(..u32::from_be_bytes(length) as usize)
        {
            let entries = SCHEMA.check_request(self.method, message)?;
            self.charge(buffered_bytes + entries * entry_bytes)?;
            let checked_bytes = PREFIX_BYTES + message.len();
            self.incomplete.advance(checked_bytes);
        }
        Ok(())
    }

    fn charge(&self, bytes: usize) -> Result<(), Status> {
        if lock(&self.lease).try_grow_to(bytes) {
            Ok(())
        } else {
            Err(super::over_budget_error(self.method.path()))
        }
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

    /// Returns the number of list entries in a request message. Fails if it is malformed or has too many.
    fn check_request(&self, method: Method, message: &[u8]) -> Result<usize, Status> {
        let request_type = self.requests.get(method.path());
        match request_type.and_then(|name| self.count_entries(name, message, MAX_DEPTH)) {
            Some(entries @ 0..=MAX_LIST_ENTRIES) => Ok(entries),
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
    use bulkhead_proto::permission::UserAccess;
    use bulkhead_proto::status_error;

    use super::*;

    fn body(budget: &SharedBudget, owner: &str) -> SizeLimitedRequestBody {
        let lease = Arc::new(Mutex::new(budget.empty_lease(owner)));
        SizeLimitedRequestBody::new(Body::empty(), Method::ControlDeployStack, lease)
    }

    fn principal(caller: CallerClass, number: usize) -> Principal {
        Principal {
            caller,
            certificate: None,
            actor: format!("{caller}/{number}"),
            access: UserAccess::default(),
            address: None,
            opened_ms: 0,
        }
    }

    fn code<T>(result: Result<T, Status>) -> Option<Code> {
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
            let mut body = body(&SharedBudget::new(BUDGET_BYTES), "alice");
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
        let budget = SharedBudget::new(200);
        let incomplete = [0x0f; 60];
        let mut first = body(&budget, "alice");
        assert_eq!(code(first.receive(&incomplete)), None);
        assert_eq!(
            code(body(&budget, "alice").receive(&incomplete)),
            Some(Code::Busy)
        );
        assert_eq!(code(body(&budget, "bob").receive(&incomplete)), None);
        drop(first);
        assert_eq!(code(body(&budget, "alice").receive(&incomplete)), None);
    }

    #[test]
    fn unread_responses_count_against_their_caller_until_they_are_sent() {
        let memory = RequestMemory::default();
        let data = Bytes::from(vec![0_u8; 4 << 20]);
        for (method, caller) in [
            (Method::ControlListObjects, CallerClass::User),
            (Method::DispatcherFetchBlob, CallerClass::Worker),
        ] {
            let respond = |number: usize| {
                let share = memory.response_share(method, &principal(caller, number));
                share.expect("a budget").charge(Frame::data(data.clone()))
            };
            let mut unread = Vec::from_iter((0..1_000).filter_map(|_| respond(1).ok()));
            assert!(unread.len() * data.len() <= BUDGET_BYTES / 2, "{method:?}");
            assert_eq!((code(respond(1)), code(respond(2))), (Some(Code::Busy), None));
            unread.clear();
            assert_eq!(code(respond(1)), None);
        }
    }

    #[test]
    fn requests_of_many_users_or_workers_have_one_total_and_leave_memory_for_other_callers() {
        const MESSAGE_BYTES: usize = 4 << 20;
        let memory = RequestMemory::default();
        let request = |method: Method, caller: CallerClass, number: usize, bytes: usize| {
            let lease = memory.lease(method, &principal(caller, number));
            let lease = lease.expect("the method has a budget");
            let is_admitted = lock(&lease).try_grow_to(bytes);
            is_admitted.then_some(lease)
        };
        let mut held = Vec::new();
        for (method, caller) in [
            (Method::ControlDeployStack, CallerClass::User),
            (Method::DispatcherPushLogs, CallerClass::Worker),
            (Method::DispatcherSession, CallerClass::Worker),
        ] {
            let flood = (0..2_000).filter_map(|number| request(method, caller, number / 100, MESSAGE_BYTES));
            let flood = Vec::from_iter(flood);
            assert!(
                (1..=BUDGET_BYTES / MESSAGE_BYTES).contains(&flood.len()),
                "{method:?}"
            );
            assert!(request(method, caller, 1_000, 1 << 20).is_some(), "{method:?}");
            held.extend(flood);
        }
        assert!(!held.is_empty());
    }
}
