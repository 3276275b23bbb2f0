//! The attacks on the HTTPS ingress.

use futures::FutureExt as _;

use super::{AttackCase, NETWORK_ACCESS};
use crate::attack::AttackBlockReason;
use crate::attack::sites::{floods, front_domain, smuggling};

/// Each of these attacks starts its own cluster.
pub(super) const SITE_ATTACKS: &[AttackCase] = &[
    AttackCase {
        name: "smuggle-two-lengths",
        attack: "hides a request behind the shorter of two lengths (CL.TE, TE.CL, CL.CL)",
        capabilities: NETWORK_ACCESS,
        expected: AttackBlockReason::Ignored,
        slow: true,
        run: |fixture| smuggling::conflicting_lengths(fixture).boxed_local(),
    },
    AttackCase {
        name: "smuggle-disguised-encoding",
        attack: "disguises a transfer coding that only the application recognizes (TE.TE)",
        capabilities: NETWORK_ACCESS,
        expected: AttackBlockReason::Ignored,
        slow: true,
        run: |fixture| smuggling::disguised_encoding(fixture).boxed_local(),
    },
    AttackCase {
        name: "smuggle-malformed-chunks",
        attack: "hides a request behind a chunk that parsers read differently",
        capabilities: NETWORK_ACCESS,
        expected: AttackBlockReason::Ignored,
        slow: true,
        run: |fixture| smuggling::malformed_chunks(fixture).boxed_local(),
    },
    AttackCase {
        name: "smuggle-unread-body",
        attack: "hides a request in a body that the application does not read (CL.0)",
        capabilities: NETWORK_ACCESS,
        expected: AttackBlockReason::Ignored,
        slow: true,
        run: |fixture| smuggling::unread_body(fixture).boxed_local(),
    },
    AttackCase {
        name: "smuggle-http2-downgrade",
        attack: "puts a false length or CRLF into HTTP/2 fields (H2.CL, H2.TE)",
        capabilities: NETWORK_ACCESS,
        expected: AttackBlockReason::Ignored,
        slow: true,
        run: |fixture| smuggling::downgrade(fixture).boxed_local(),
    },
    AttackCase {
        name: "smuggle-upgrade",
        attack: "opens a tunnel to the application with h2c, a declined WebSocket or CONNECT",
        capabilities: NETWORK_ACCESS,
        expected: AttackBlockReason::Ignored,
        slow: true,
        run: |fixture| smuggling::upgrade(fixture).boxed_local(),
    },
    AttackCase {
        name: "forged-forwarding-headers",
        attack: "tells the application another client address, host or scheme",
        capabilities: NETWORK_ACCESS,
        expected: AttackBlockReason::Ignored,
        slow: true,
        run: |fixture| smuggling::forwarding_headers(fixture).boxed_local(),
    },
    AttackCase {
        name: "domain-fronting",
        attack: "asks for a host that differs from the TLS server name",
        capabilities: NETWORK_ACCESS,
        expected: AttackBlockReason::Http(http::StatusCode::MISDIRECTED_REQUEST),
        slow: true,
        run: |fixture| front_domain(fixture).boxed_local(),
    },
    AttackCase {
        name: "rapid-reset",
        attack: "opens and cancels HTTP/2 streams without end",
        capabilities: NETWORK_ACCESS,
        expected: AttackBlockReason::Closed,
        slow: true,
        run: |fixture| floods::rapid_reset(fixture).boxed_local(),
    },
    AttackCase {
        name: "partial-client-hellos",
        attack: "trickles many TLS handshakes that it never completes",
        capabilities: NETWORK_ACCESS,
        expected: AttackBlockReason::Closed,
        slow: true,
        run: |fixture| floods::partial_hellos(fixture).boxed_local(),
    },
];
