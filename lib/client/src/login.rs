//! Exchanges a login token for a credential.

use bulkhead_identity::enrollment::join_token::JoinToken;
use bulkhead_identity::user::{UserLogin, login};
use bulkhead_platform::environment::SystemClock;

use crate::credential::managers_at;
use crate::error::{ClientError, Code};

/// Parses a login token. Errors never include the token.
pub fn parse_token(text: &str) -> Result<JoinToken, ClientError> {
    let help = "copy the whole token from the output of 'bulkhead user create' or 'bulkhead user token'";
    let invalid = |_| {
        ClientError::new(
            Code::LoginTokenRejected,
            "login token",
            "the token is truncated or mistyped",
            help,
        )
    };
    text.parse().map_err(invalid)
}

/// Logs in at `addresses`, or at the addresses in the token if there are none.
pub async fn exchange(token: &JoinToken, addresses: Vec<String>) -> Result<UserLogin, ClientError> {
    let result = Box::pin(login(token, &addresses, &SystemClock::start())).await;
    let mut login =
        result.map_err(|error| ClientError::new(error.code(), "login", error.to_string(), error.hint()))?;
    // Behind NAT, this machine may reach the managers only at the given addresses.
    login
        .managers
        .retain(|manager| !addresses.contains(&manager.address));
    login.managers.splice(..0, managers_at(addresses));
    Ok(login)
}
