//! Explains a certificate that is expired or not yet valid, if the clocks of the client and a manager differ.

use std::time::Duration;

use bulkhead_identity::tls;
use bulkhead_proto::{Code, limits};
use tokio::time::timeout;

use super::{ApiConnection, PROBE_TIMEOUT};
use crate::error::ClientError;
use crate::text;

impl ApiConnection {
    /// Returns a clock skew error if skew explains why a certificate failed its validity check.
    pub(super) async fn diagnose_clock_skew(&self, reason: &str) -> Option<ClientError> {
        for endpoint in self.endpoints.iter().filter(|_| self.credential.is_some()) {
            let sent_at = text::now_ms();
            if let Ok(Ok(theirs)) = timeout(PROBE_TIMEOUT, tls::fetch_clock(&endpoint.address)).await {
                let ours = sent_at.midpoint(text::now_ms());
                return clock_skew_error(ours, theirs, &endpoint.address, reason);
            }
        }
        None
    }
}

/// Returns whether a connection failed because a certificate is expired or not yet valid, according to the
/// clock of the client or of the server.
pub(super) fn is_validity_error(reason: &str) -> bool {
    let words = reason.to_lowercase();
    words.contains("expired") || words.contains("not valid yet")
}

/// Returns an error that shows this machine's clock and the manager's clock, if they differ by more than the
/// allowed clock skew.
fn clock_skew_error(ours: i64, theirs: i64, address: &str, reason: &str) -> Option<ClientError> {
    let apart = Duration::from_millis(ours.abs_diff(theirs));
    if apart <= limits::MAX_CLOCK_SKEW {
        return None;
    }
    let ours = text::date(ours);
    let theirs = text::date(theirs);
    let apart = text::rough_duration(apart);
    let reason = format!(
        "this machine's clock reads {ours} and the clock at {address} reads {theirs}: they are {apart} \
         apart; {reason}"
    );
    let help = "synchronize both clocks, preferably with NTP, and try again; 'bulkhead node ls' shows the clocks \
         of all nodes";
    Some(ClientError::new(Code::ClockSkew, "managers", reason, help))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn certificate_validity_error_reports_clock_skew() {
        let expired = "m1: invalid peer certificate: certificate expired: verification time 1 (UNIX)";
        for (reason, about) in [
            (expired, true),
            ("received fatal alert: CertificateExpired", true),
            (
                "invalid peer certificate: certificate not valid yet: verification time 1",
                true,
            ),
            ("invalid peer certificate: UnknownIssuer", false),
            ("no response within 3 s", false),
        ] {
            assert_eq!(is_validity_error(reason), about, "{reason}");
        }
        assert_eq!(clock_skew_error(30_000, 0, "m1", expired), None);
        let error = clock_skew_error(1_000, 7_201_000, "m1", expired).expect("the clocks differ");
        assert_eq!(error.code(), Code::ClockSkew);
        for part in [
            "1970-01-01T00:00:01Z",
            "m1 reads 1970-01-01T02:00:01Z",
            "2h apart",
            expired,
        ] {
            assert!(error.reason().contains(part), "{error}");
        }
    }
}
