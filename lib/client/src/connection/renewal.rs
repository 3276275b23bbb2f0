//! Decides whether a client that cannot use any manager should renew its certificate.

use bulkhead_proto::Code;
use bulkhead_proto::wire::ClusterStatus;
use tonic::Status;

/// Returns the managers to ask for a new certificate, given each manager's response to a status request.
///
/// The certificate may have expired, or either side may no longer trust the other's root CA. A stale response does not
/// rule that out: a removed manager still trusts the root CA that the others have retired.
pub(super) fn managers_to_ask(results: &[(usize, Result<ClusterStatus, Status>)]) -> Vec<usize> {
    let responses = || results.iter().map(|(_, result)| result.as_ref());
    let has_current_manager = responses().any(|result| result.is_ok_and(|status| !status.stale));
    if has_current_manager || !responses().any(|result| result.is_err_and(may_need_new_certificate)) {
        return Vec::new();
    }
    let failed = results.iter().filter(|(_, result)| result.is_err());
    failed.map(|(at, _)| *at).collect()
}

/// Returns whether a new client certificate could fix this error. Every transport error counts, because a
/// client whose certificate is rejected in a TLS 1.3 handshake may see only a closed connection.
pub(super) fn may_need_new_certificate(status: &Status) -> bool {
    match bulkhead_proto::status_error::code(status) {
        // A manager is "not ready" for a connection whose certificate is from a root CA that it has just retired.
        Some(code) => matches!(code, Code::CertificateTime | Code::NotReady),
        None => status.code() != tonic::Code::DeadlineExceeded,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stale_response_of_a_removed_manager_does_not_prevent_a_renewal() {
        let status = |stale| {
            Ok(ClusterStatus {
                stale,
                ..Default::default()
            })
        };
        let rejected = || Err(Status::unavailable("invalid peer certificate"));
        assert_eq!(managers_to_ask(&[(0, status(true)), (1, rejected())]), [1]);
        assert_eq!(managers_to_ask(&[(0, rejected()), (1, rejected())]), [0, 1]);
        assert!(managers_to_ask(&[(0, rejected()), (1, status(false))]).is_empty());
        let silent = Err(Status::deadline_exceeded("no response"));
        assert!(managers_to_ask(&[(0, status(true)), (1, silent)]).is_empty());
    }
}
