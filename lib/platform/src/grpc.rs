//! The gRPC server of the daemons. It gives each RPC a tracing span, and rejects an RPC that sends more than one
//! message, or none, to a method that takes exactly one.
//!
//! By default, a gRPC server reads the first message and ignores the rest. A client that sent two would
//! assume that both were handled, and could keep the call open forever.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bulkhead_proto::status_error::error_status;
use bulkhead_proto::{Code, Method};
use http_body::Frame;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::{Bytes, http::Request};
use tonic::transport::{Endpoint, Server};
use tower::Layer;
use tower::util::MapRequest;

use crate::logging;

/// Size of a gRPC message prefix: the compression flag and the length.
const PREFIX_BYTES: u64 = 5;

/// Returns a server that runs each RPC, including its layers, in a [`logging::rpc_span`].
pub fn traced_server() -> Server {
    Server::builder().trace_fn(|request| logging::rpc_span(request.uri().path()))
}

/// Returns `endpoint` unchanged, except in a simulation. There, its connections never forget a stream that they have reset:
/// `h2` does that after a second of real time, and then answers each late frame of the stream.
pub fn without_real_time(endpoint: Endpoint) -> Endpoint {
    #[cfg(feature = "simulated")]
    if crate::simulated::world().is_some() {
        return endpoint.http2_reset_stream_duration(std::time::Duration::MAX);
    }
    endpoint
}

/// A tower layer that rejects a gRPC request unless it has exactly one message. The check applies to all
/// methods, including unknown ones, except for client-streaming methods.
#[derive(Debug, Clone, Copy)]
pub struct UnaryRequestCheckLayer;

impl<S> Layer<S> for UnaryRequestCheckLayer {
    type Service = MapRequest<S, fn(Request<Body>) -> Request<Body>>;

    fn layer(&self, inner: S) -> Self::Service {
        MapRequest::new(inner, limit)
    }
}

fn limit(request: Request<Body>) -> Request<Body> {
    if Method::from_path(request.uri().path()).is_some_and(Method::takes_stream) {
        return request;
    }
    let read = GrpcMessageReadState::default();
    request.map(|body| Body::new(UnaryRequestBody { body, read }))
}

/// A gRPC request body that returns an error if the client sends a second message, or no message at all.
struct UnaryRequestBody {
    body: Body,
    read: GrpcMessageReadState,
}

/// The length prefix of a request's first gRPC message, and the number of bytes read so far.
#[derive(Debug, Default)]
struct GrpcMessageReadState {
    prefix: [u8; 5],
    bytes: u64,
}

impl GrpcMessageReadState {
    /// Consumes the next `bytes` of a gRPC request body, and returns whether they extend past the body's
    /// first message.
    fn goes_past(&mut self, bytes: &[u8]) -> bool {
        let bytes_read = usize::try_from(self.bytes).unwrap_or(usize::MAX);
        for (slot, byte) in self.prefix.iter_mut().skip(bytes_read).zip(bytes) {
            *slot = *byte;
        }
        self.bytes = self.bytes.saturating_add(bytes.len() as u64);
        let [_compressed, length @ ..] = self.prefix;
        self.bytes > PREFIX_BYTES + u64::from(u32::from_be_bytes(length))
    }
}

impl http_body::Body for UnaryRequestBody {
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
            Some(data) if self.read.goes_past(data) => {
                Some(Err(message_count_error("more than one was sent")))
            }
            None if self.read.bytes == 0 => Some(Err(message_count_error("none was sent"))),
            Some(_) | None => frame,
        })
    }
}

fn message_count_error(what: &str) -> Status {
    error_status(
        Code::Invalid,
        tonic::Code::InvalidArgument,
        format!("this method takes exactly one message, but {what}; nothing was done"),
        "send each message in a separate call",
    )
}

#[cfg(test)]
mod tests {
    use std::io;
    use std::time::Duration;

    use bulkhead_proto::status_error::code;
    use bulkhead_proto::wire::control_client::ControlClient;
    use bulkhead_proto::wire::dispatcher_client::DispatcherClient;
    use bulkhead_proto::wire::enrollment_server::{Enrollment, EnrollmentServer};
    use bulkhead_proto::wire::{
        EnrollRequest, EnrollResponse, ExecInput, ExecOutput, GetRootRequest, GetRootResponse, LogUp,
        ReenrollRequest,
    };
    use futures::{Stream, StreamExt as _, future, stream};
    use hyper_util::rt::TokioIo;
    use tokio_util::task::AbortOnDropHandle;
    use tonic::client::Grpc;
    use tonic::{Request, Response};
    use tonic_prost::ProstCodec;

    use super::*;
    use crate::unix_socket;

    struct TestEchoService;

    #[tonic::async_trait]
    impl Enrollment for TestEchoService {
        async fn get_root(&self, _: Request<GetRootRequest>) -> Result<Response<GetRootResponse>, Status> {
            Err(Status::unimplemented(""))
        }

        async fn enroll(&self, request: Request<EnrollRequest>) -> Result<Response<EnrollResponse>, Status> {
            Ok(Response::new(EnrollResponse {
                name: request.into_inner().name,
                ..Default::default()
            }))
        }

        async fn get_managers(
            &self,
            _: Request<bulkhead_proto::wire::GetManagersRequest>,
        ) -> Result<Response<bulkhead_proto::wire::GetManagersResponse>, Status> {
            Err(Status::unimplemented(""))
        }

        async fn reenroll(&self, _: Request<ReenrollRequest>) -> Result<Response<EnrollResponse>, Status> {
            Err(Status::unimplemented(""))
        }
    }

    #[tokio::test]
    async fn grpc_request_with_extra_or_missing_message_is_rejected() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("manager.sock");
        let incoming = unix_socket::listen(&path, crate::hardening::DaemonKind::Manager).expect("a socket");
        let server = tonic::transport::Server::builder()
            .layer(UnaryRequestCheckLayer)
            .add_service(EnrollmentServer::new(TestEchoService));
        let _server = AbortOnDropHandle::new(tokio::spawn(server.serve_with_incoming(incoming)));
        let call = async |names: &[&str]| {
            let messages: Vec<EnrollRequest> = names
                .iter()
                .map(|name| EnrollRequest {
                    name: (*name).to_owned(),
                    ..Default::default()
                })
                .collect();
            let mut client = Grpc::new(unix_socket::connect(&path));
            client.ready().await.expect("a server");
            let codec = ProstCodec::<EnrollRequest, EnrollResponse>::default();
            let messages = Request::new(futures::stream::iter(messages));
            let method = Method::EnrollmentEnroll.path().parse().expect("a path");
            let response = client.client_streaming(messages, method, codec).await;
            response.map(|response| response.into_inner().name)
        };
        let long = "x".repeat(100_000);
        assert_eq!(call(&["one"]).await.expect("an answer"), "one");
        assert_eq!(
            call(&[long.as_str()]).await.expect("an answer"),
            long,
            "in several frames"
        );
        for (messages, expected) in [
            (vec!["one", "two"], "more than one"),
            (vec![long.as_str(), ""], "more than one"),
            (vec![], "none was sent"),
        ] {
            let status = call(&messages).await.expect_err(expected);
            assert_eq!(code(&status), Some(Code::Invalid), "{status:?}");
            assert!(status.message().contains(expected), "{status:?}");
        }
    }

    /// Returns an endless stream of empty messages. The pauses give each its own HTTP/2 frame.
    fn tiny_messages<T: Default + Send + 'static>() -> impl Stream<Item = T> + Send + 'static {
        stream::repeat(()).then(|()| async {
            tokio::time::sleep(Duration::from_millis(1)).await;
            T::default()
        })
    }

    #[tokio::test(start_paused = true)]
    async fn unread_tiny_messages_of_commands_and_logs_do_not_close_their_connection() {
        const STREAM_WINDOW_BYTES: u32 = 64 << 10;
        let (near, far) = tokio::io::duplex(4 << 10);
        let never_reads = tower::service_fn(|request: http::Request<Body>| async move {
            let _unread = request;
            future::pending::<io::Result<http::Response<Body>>>().await
        });
        let incoming = stream::iter([io::Result::Ok(far)]).chain(stream::pending());
        let server = Server::builder()
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(4 * STREAM_WINDOW_BYTES)
            .serve_with_incoming(never_reads, incoming);
        let _server = AbortOnDropHandle::new(tokio::spawn(server));
        let mut near = Some(TokioIo::new(near));
        let connector = tower::service_fn(move |_: http::Uri| {
            future::ready(
                near.take()
                    .ok_or_else(|| io::Error::other("the connection was closed")),
            )
        });
        let channel = Endpoint::from_static("http://local").connect_with_connector_lazy(connector);
        let mut input = ControlClient::new(channel.clone());
        let mut output = DispatcherClient::new(channel.clone());
        let mut logs = DispatcherClient::new(channel);
        tokio::select! {
            ended = input.exec(tiny_messages::<ExecInput>()) => panic!("{ended:?}"),
            ended = output.serve_exec(tiny_messages::<ExecOutput>()) => panic!("{ended:?}"),
            ended = logs.push_logs(tiny_messages::<LogUp>()) => panic!("{ended:?}"),
            () = tokio::time::sleep(Duration::from_secs(60)) => {}
        }
    }

    #[test]
    fn end_of_a_grpc_message_is_detected_however_it_is_split_across_http2_frames() {
        let message = [0, 0, 0, 1, 2].into_iter().chain([7; 258]).collect::<Vec<u8>>();
        for cut in 0..message.len() {
            let mut read = GrpcMessageReadState::default();
            assert!(
                !read.goes_past(&message[..cut]) && !read.goes_past(&message[cut..]),
                "{cut}"
            );
            assert!(read.goes_past(&[0]));
        }
    }
}
