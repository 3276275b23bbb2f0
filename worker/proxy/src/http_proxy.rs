//! The proxy's HTTP path, which policies (`inbound::http`) and routes (`site::requests`) share.
//!
//! [`server`] serves a client's connection, and [`upstream`] sends requests to an application. [`message`] has the rules
//! for framing and hop-by-hop headers, and [`meter`] counts the memory of both sides against the client. The callers
//! decide where each request goes.
//!
//! A connection to an application belongs to one client connection. An application that misreads a request can
//! therefore never send its response to another client.

mod batched_writes;
pub(crate) mod early_response;
pub(crate) mod message;
pub(crate) mod meter;
pub(crate) mod server;
pub(crate) mod upstream;

/// Maximum size of the head of a request or of an HTTP/2 response.
const MAX_HEADER_BYTES: u32 = 64 << 10;
/// Maximum number of concurrent requests per HTTP/2 connection.
pub(crate) const MAX_STREAMS: u32 = 256;

/// The major HTTP version of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum HttpVersion {
    Http1,
    Http2,
}

/// The spelling of the header names in HTTP/1 messages. Some legacy applications are case-sensitive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum HeaderCase {
    /// The sender's spelling, which costs several allocations per message.
    Original,
    /// The usual spelling, such as `Content-Type`.
    Title,
}
