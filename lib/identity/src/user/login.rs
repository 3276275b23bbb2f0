//! Exchanges a login token for a credential.
//!
//! A login token has the format of a join token, and its secret is protected in the same way: it is sent only
//! over a connection that chains to the root CA that the token names.

use std::time::Duration;

use bulkhead_platform::environment::{Clock, SystemEntropy, random};
use bulkhead_platform::error::error_chain;
use bulkhead_platform::net::dial::{self, DialError};
use bulkhead_proto::wire::LoginRequest;
use bulkhead_proto::wire::authentication_client::AuthenticationClient;
use bulkhead_proto::{Code, Role, status_error};
use tokio::time::{sleep, timeout};
use tonic::Status;

use super::{MAX_RESPONSE_BYTES, REQUEST_TIMEOUT, UserLogin};
use crate::enrollment::join::{
    JoinError, MAX_JOIN_ADDRESSES, compare_clocks, failure, hint_of, no_entropy, quoted,
};
use crate::enrollment::join_token::JoinToken;
use crate::{PrivateKey, tls};

/// Number of times that a login tries each manager, and the pause between these rounds. Together they outlast a
/// leader election.
const ROUNDS: usize = 4;
const ROUND_INTERVAL: Duration = Duration::from_secs(1);

const NEW_TOKEN_HINT: &str = "an administrator can create a new login token with `bulkhead user token NAME`";

/// Generates a key and registers it as a credential of the token's user. Tries the managers at `addresses`, or
/// those in the token if `addresses` is empty. Every attempt sends the same key, so a lost response does not use
/// up the token.
///
/// # Errors
/// Fails with the first rejection, or with the error of the last manager that was tried.
pub async fn login(
    token: &JoinToken,
    addresses: &[String],
    clock: &dyn Clock,
) -> Result<UserLogin, JoinError> {
    let Some(hints) = token.hints().filter(|hints| hints.role == Role::User) else {
        let message = "this is a join token for a node, not a login token";
        return Err(JoinError::Final(failure(
            Code::JoinTokenRole,
            message,
            NEW_TOKEN_HINT,
        )));
    };
    let addresses = if addresses.is_empty() {
        hints.managers.as_slice()
    } else {
        addresses
    };
    let key = PrivateKey::generate().map_err(|_| no_entropy())?;
    let request = LoginRequest {
        request_id: random::<16>(&SystemEntropy).map_err(|_| no_entropy())?.to_vec(),
        login_token_secret: token.secret().expose().to_vec(),
        csr: key.csr().map_err(|_| no_entropy())?,
    };
    let message = "the login token contains no manager address";
    let mut last_error = JoinError::Final(failure(Code::Invalid, message, "pass the address of a manager"));
    for round in 1..=ROUNDS {
        let mut may_succeed_later = false;
        for address in addresses.iter().take(MAX_JOIN_ADDRESSES) {
            match Box::pin(login_at(address, token, &key, request.clone(), clock)).await {
                decided @ (Ok(_) | Err(JoinError::Final(_))) => return decided,
                Err(error) => last_error = error,
            }
            may_succeed_later |= last_error.code() == Code::NoQuorum;
        }
        if !may_succeed_later || round == ROUNDS {
            break;
        }
        sleep(ROUND_INTERVAL).await;
    }
    Err(last_error)
}

async fn login_at(
    address: &str,
    token: &JoinToken,
    key: &PrivateKey,
    request: LoginRequest,
    clock: &dyn Clock,
) -> Result<UserLogin, JoinError> {
    let stream = dial::connect_tcp(address).await?;
    let sent_at_ms = clock.now_ms();
    let fetched = Box::pin(tls::fetch_roots(address, stream, |root| token.matches_root(root))).await;
    let (roots, manager_time_ms) = fetched.map_err(root_error)?;
    compare_clocks(sent_at_ms.midpoint(clock.now_ms()), manager_time_ms)?;
    let channel = Box::pin(tls::connect_without_certificate(&roots, address)).await?;
    let mut client = AuthenticationClient::new(channel).max_decoding_message_size(MAX_RESPONSE_BYTES);
    let response = timeout(REQUEST_TIMEOUT, client.login(request)).await;
    let response = response.unwrap_or_else(|_| Err(Status::deadline_exceeded("the request timed out")));
    let response = response.map_err(|status| rpc_error(address, &status))?;
    UserLogin::from_response(key, &roots, response.into_inner()).map_err(|error| {
        let message = format!(
            "the manager at {address} returned an unusable response: {}",
            error_chain(&error)
        );
        JoinError::Final(failure(Code::WrongPeer, message, NEW_TOKEN_HINT))
    })
}

/// Converts a connection error to a login error. Errors about the root CA get a message that mentions the
/// login token, and allow a retry at another manager.
fn root_error(error: DialError) -> JoinError {
    match error {
        DialError::WrongRoot { address } => {
            let message =
                format!("the root certificate of the server at {address} does not match the login token");
            let hint = "the server belongs to another cluster or is an impostor: check the address";
            JoinError::Unavailable(failure(Code::RootMismatch, message, hint))
        }
        DialError::RetiredRoot { .. } => {
            let message = "the cluster has rotated its root CA since the login token was created";
            JoinError::Unavailable(failure(Code::LoginTokenRejected, message, NEW_TOKEN_HINT))
        }
        other => other.into(),
    }
}

/// Distinguishes a manager's rejection from a failure after which the login can be retried.
fn rpc_error(address: &str, status: &Status) -> JoinError {
    let reason = quoted(status.message());
    match status_error::code(status) {
        None | Some(Code::NoQuorum | Code::OutcomeUnknown | Code::NotReady | Code::Busy) => {
            let message = format!("the manager at {address} did not complete the login: {reason}");
            JoinError::Unavailable(failure(
                Code::NoQuorum,
                message,
                "check the managers, and try again",
            ))
        }
        Some(code) => JoinError::Final(failure(code, reason, &hint_of(status))),
    }
}
