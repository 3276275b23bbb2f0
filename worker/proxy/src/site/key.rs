//! The key of a site, and its removal from memory.

use crate::threads::ForwardingThreads;
use bulkhead_identity::tls::ingress_cert::{IngressCertificate, IngressCertificateError};
use bulkhead_proto::limits::HANDSHAKE_TIMEOUT;
use rustls::ServerConfig;
use rustls::crypto::aws_lc_rs::Ticketer;
use rustls::server::NoServerSessionStorage;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;
use zeroize::Zeroize as _;

pub(super) const ALPN_HTTP2: &[u8] = b"h2";
/// The ALPN protocols (RFC 7301) in order of preference.
const ALPN_PROTOCOLS: [&[u8]; 3] = [ALPN_HTTP2, b"http/1.1", b"http/1.0"];
/// The part of a thread's stack that is overwritten. It is more than a handshake uses, and a quarter of the stack.
const ERASED_STACK_BYTES: usize = 512 << 10;

/// A site's certificate and private key, as a TLS configuration.
pub(super) struct SiteKey {
    pub(super) config: Arc<ServerConfig>,
    pem: Vec<u8>,
}

impl SiteKey {
    /// Parses a certificate chain and its key.
    ///
    /// Each call creates its own key for session tickets, so no session can be resumed at another site, or after the
    /// certificate has been replaced.
    pub(super) fn from_pem(pem: &[u8]) -> Result<Self, IngressCertificateError> {
        let certificate = IngressCertificate::from_pem(pem)?;
        let mut config = ServerConfig::clone(&certificate.config(std::iter::empty()));
        config.alpn_protocols = ALPN_PROTOCOLS.map(<[u8]>::to_vec).into();
        // All suites are strong, but TLS scanners report a server without its own order as a finding.
        config.ignore_client_order = true;
        config.session_storage = Arc::new(NoServerSessionStorage {});
        // Without tickets, every handshake is a full one.
        if let Ok(ticketer) = Ticketer::new() {
            config.ticketer = ticketer;
        }
        Ok(Self {
            config: Arc::new(config),
            pem: pem.to_vec(),
        })
    }

    pub(super) fn matches_pem(&self, pem: &[u8]) -> bool {
        self.pem == pem
    }
}

impl fmt::Debug for SiteKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SiteKey(…)")
    }
}

/// Overwrites the copies that parsing and signing have left on the threads' stacks. The allocator zeroizes only the heap.
pub(crate) fn erase_stack_copies(threads: &ForwardingThreads) {
    erase_unused_stack();
    for runtime in threads.runtimes() {
        runtime.spawn(async {
            // The second pass follows the last connection that can still wait for its hello, and then sign.
            for delay in [Duration::ZERO, 2 * HANDSHAKE_TIMEOUT] {
                tokio::time::sleep(delay).await;
                erase_unused_stack();
            }
        });
    }
}

#[inline(never)]
fn erase_unused_stack() {
    let mut stack = [0_u64; ERASED_STACK_BYTES / size_of::<u64>()];
    stack.zeroize();
}
