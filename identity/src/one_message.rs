//! Refuses a call that sends more than one message, or none, to a method that takes exactly one.
//!
//! By itself the gRPC server reads the first message of such a call and ignores all that follow. A caller that sent two would
//! believe that both were handled, and could keep one call open for ever.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bulkhead_proto::refusal::refuse;
use bulkhead_proto::{Code, Method};
use http_body::Frame;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::{Bytes, http::Request};
use tower::Layer;
use tower::util::MapRequest;

/// Bytes before a message: whether it is compressed, and its length.
const PREFIX_BYTES: u64 = 5;

/// The layer that enforces this for every service of a server. What is no method of ours takes one message, too.
#[derive(Debug, Clone, Copy)]
pub struct OneMessage;

impl<S> Layer<S> for OneMessage {
    type Service = MapRequest<S, fn(Request<Body>) -> Request<Body>>;

    fn layer(&self, inner: S) -> Self::Service {
        MapRequest::new(inner, limit)
    }
}

fn limit(request: Request<Body>) -> Request<Body> {
    if Method::from_path(request.uri().path()).is_some_and(Method::takes_stream) {
        return request;
    }
    let read = Read::default();
    request.map(|body| Body::new(Single { body, read }))
}

/// A body that ends with a refusal where a second message begins, or where none came.
struct Single {
    body: Body,
    read: Read,
}

/// What was read of the first message.
#[derive(Debug, Default)]
struct Read {
    prefix: [u8; 5],
    bytes: u64,
}

impl Read {
    /// Whether there is more than one message, with these bytes.
    fn goes_past(&mut self, bytes: &[u8]) -> bool {
        let begun = usize::try_from(self.bytes).unwrap_or(usize::MAX);
        for (place, byte) in self.prefix.iter_mut().skip(begun).zip(bytes) {
            *place = *byte;
        }
        self.bytes = self.bytes.saturating_add(bytes.len() as u64);
        let [_compressed, length @ ..] = self.prefix;
        self.bytes > PREFIX_BYTES + u64::from(u32::from_be_bytes(length))
    }
}

impl http_body::Body for Single {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
        let data = match &frame {
            Some(Ok(frame)) => frame.data_ref(),
            Some(Err(_)) => return Poll::Ready(frame),
            None => None,
        };
        Poll::Ready(match data {
            Some(data) if self.read.goes_past(data) => Some(Err(wrong("more than one came"))),
            None if self.read.bytes == 0 => Some(Err(wrong("none came"))),
            Some(_) | None => frame,
        })
    }
}

fn wrong(what: &str) -> Status {
    refuse(
        Code::Invalid,
        tonic::Code::InvalidArgument,
        format!("this method takes one message, and {what}; nothing was done"),
        "make a call of its own for each message",
    )
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::refusal::code;
    use bulkhead_proto::wire::enrolment_server::{Enrolment, EnrolmentServer};
    use bulkhead_proto::wire::{EnrolRequest, EnrolResponse, GetRootRequest, GetRootResponse, ReturnRequest};
    use tokio_util::task::AbortOnDropHandle;
    use tonic::client::Grpc;
    use tonic::{Request, Response};
    use tonic_prost::ProstCodec;

    use super::*;
    use crate::local;

    struct Heard;

    #[tonic::async_trait]
    impl Enrolment for Heard {
        async fn get_root(&self, _: Request<GetRootRequest>) -> Result<Response<GetRootResponse>, Status> {
            Err(Status::unimplemented(""))
        }

        async fn enrol(&self, request: Request<EnrolRequest>) -> Result<Response<EnrolResponse>, Status> {
            Ok(Response::new(EnrolResponse {
                name: request.into_inner().name,
                ..Default::default()
            }))
        }

        async fn introduce(
            &self,
            _: Request<bulkhead_proto::wire::IntroduceRequest>,
        ) -> Result<Response<bulkhead_proto::wire::IntroduceResponse>, Status> {
            Err(Status::unimplemented(""))
        }

        async fn r#return(&self, _: Request<ReturnRequest>) -> Result<Response<EnrolResponse>, Status> {
            Err(Status::unimplemented(""))
        }
    }

    #[tokio::test]
    async fn a_second_message_is_refused_and_so_is_none() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("manager.sock");
        let incoming = local::listen(&path, crate::process::Program::Manager).expect("a socket");
        let server = tonic::transport::Server::builder()
            .layer(OneMessage)
            .add_service(EnrolmentServer::new(Heard));
        let _server = AbortOnDropHandle::new(tokio::spawn(server.serve_with_incoming(incoming)));
        let call = async |names: &[&str]| {
            let messages: Vec<EnrolRequest> = names
                .iter()
                .map(|name| EnrolRequest {
                    name: (*name).to_owned(),
                    ..Default::default()
                })
                .collect();
            let mut client = Grpc::new(local::connect(&path));
            client.ready().await.expect("a server");
            let codec = ProstCodec::<EnrolRequest, EnrolResponse>::default();
            let messages = Request::new(futures::stream::iter(messages));
            let method = Method::EnrolmentEnrol.path().parse().expect("a path");
            let answer = client.client_streaming(messages, method, codec).await;
            answer.map(|answer| answer.into_inner().name)
        };
        let long = "x".repeat(100_000);
        assert_eq!(call(&["one"]).await.expect("an answer"), "one");
        assert_eq!(
            call(&[long.as_str()]).await.expect("an answer"),
            long,
            "in several frames"
        );
        for (messages, said) in [
            (vec!["one", "two"], "more than one"),
            (vec![long.as_str(), ""], "more than one"),
            (vec![], "none came"),
        ] {
            let status = call(&messages).await.expect_err(said);
            assert_eq!(code(&status), Some(Code::Invalid), "{status:?}");
            assert!(status.message().contains(said), "{status:?}");
        }
    }

    #[test]
    fn a_message_ends_where_it_says_however_it_is_cut() {
        let message = [0, 0, 0, 1, 2].into_iter().chain([7; 258]).collect::<Vec<u8>>();
        for cut in 0..message.len() {
            let mut read = Read::default();
            assert!(
                !read.goes_past(&message[..cut]) && !read.goes_past(&message[cut..]),
                "{cut}"
            );
            assert!(read.goes_past(&[0]));
        }
    }
}
