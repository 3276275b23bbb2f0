//! A client of `ssh-agent` (draft-miller-ssh-agent), for its Ed25519 and P-256 keys. An agent also gives access to
//! hardware tokens, whose PKCS#11 modules a static binary cannot load.

use std::io::{self, Read as _, Write as _};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bulkhead_trust::{PublicKey, Signer, TrustError};

const REQUEST_IDENTITIES: u8 = 11;
const IDENTITIES_ANSWER: u8 = 12;
const SIGN_REQUEST: u8 = 13;
const SIGN_RESPONSE: u8 = 14;
/// The maximum message size of OpenSSH's `ssh-agent`.
const MAX_MESSAGE_BYTES: u32 = 256 << 10;
/// Timeout of a request to `ssh-agent`, which may wait for the user to enter a PIN or to touch a hardware
/// token.
const TIMEOUT: Duration = Duration::from_secs(120);
const ED25519: &[u8] = b"ssh-ed25519";
const P256: &[u8] = b"ecdsa-sha2-nistp256";

/// A signing key that `ssh-agent` holds.
#[derive(Debug)]
pub(super) struct SshAgentKey {
    socket: PathBuf,
    /// The public key in the SSH wire format.
    blob: Vec<u8>,
    public: PublicKey,
}

/// Returns the Ed25519 and P-256 keys of the agent at `socket`.
pub(super) fn list_keys(socket: &Path) -> io::Result<Vec<SshAgentKey>> {
    let response = call(socket, &[REQUEST_IDENTITIES], IDENTITIES_ANSWER)?;
    let mut rest = response.get(4..).unwrap_or_default(); // skips the number of keys
    let mut keys = Vec::new();
    while let (Some(blob), Some(_comment)) = (take_string(&mut rest), take_string(&mut rest)) {
        keys.extend(parse_public_key(blob).map(|public| SshAgentKey {
            socket: socket.to_owned(),
            blob: blob.to_vec(),
            public,
        }));
    }
    Ok(keys)
}

/// Parses a public key in the SSH wire format (RFC 8709, section 4, and RFC 5656, section 3.1).
pub(super) fn parse_public_key(mut blob: &[u8]) -> Option<PublicKey> {
    match take_string(&mut blob)? {
        ED25519 => PublicKey::from_ed25519(take_string(&mut blob)?).ok(),
        P256 => {
            let _curve = take_string(&mut blob)?;
            PublicKey::from_p256_point(take_string(&mut blob)?).ok()
        }
        _ => None,
    }
}

impl Signer for SshAgentKey {
    fn public_key(&self) -> &PublicKey {
        &self.public
    }

    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, TrustError> {
        let failed = |reason: &str| TrustError::Signing(format!("ssh-agent, key {}: {reason}", self.public));
        let flags = [0; 4];
        let request = [&[SIGN_REQUEST][..], &string(&self.blob), &string(message), &flags].concat();
        let response =
            call(&self.socket, &request, SIGN_RESPONSE).map_err(|error| failed(&error.to_string()))?;
        let signature =
            parse_signature(&response).filter(|signature| self.public.verifies(message, signature));
        signature.ok_or_else(|| failed("the signature is invalid"))
    }
}

/// Converts an SSH signature to the encoding that TUF uses.
fn parse_signature(mut response: &[u8]) -> Option<Vec<u8>> {
    const DER_INTEGER: u8 = 0x02;
    const DER_SEQUENCE: u8 = 0x30;
    // A P-256 signature is shorter than 128 bytes, so each length fits into one byte.
    let der =
        |tag: u8, content: &[u8]| Some([&[tag, u8::try_from(content.len()).ok()?][..], content].concat());
    let mut signature = take_string(&mut response)?;
    let (algorithm, mut blob) = (take_string(&mut signature)?, take_string(&mut signature)?);
    if algorithm != P256 {
        return Some(blob.to_vec());
    }
    // An SSH `mpint` has the same bytes as the content of a DER integer.
    let (r, s) = (take_string(&mut blob)?, take_string(&mut blob)?);
    der(
        DER_SEQUENCE,
        &[der(DER_INTEGER, r)?, der(DER_INTEGER, s)?].concat(),
    )
}

/// Sends one message, and returns the body of the response, which must have the type `expected`.
fn call(socket: &Path, request: &[u8], expected: u8) -> io::Result<Vec<u8>> {
    let mut stream = UnixStream::connect(socket)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.set_write_timeout(Some(TIMEOUT))?;
    stream.write_all(&string(request))?;
    let mut length = [0; 4];
    stream.read_exact(&mut length)?;
    let mut response = vec![0; u32::from_be_bytes(length).min(MAX_MESSAGE_BYTES) as usize];
    stream.read_exact(&mut response)?;
    match response.split_first() {
        Some((&kind, body)) if kind == expected => Ok(body.to_vec()),
        _ => Err(io::Error::other("the agent denied the request")),
    }
}

/// Encodes bytes with their length (RFC 4251, section 5).
fn string(bytes: &[u8]) -> Vec<u8> {
    [
        &u32::try_from(bytes.len()).unwrap_or(u32::MAX).to_be_bytes()[..],
        bytes,
    ]
    .concat()
}

fn take_string<'a>(input: &mut &'a [u8]) -> Option<&'a [u8]> {
    let (length, rest) = input.split_first_chunk()?;
    let (string, rest) = rest.split_at_checked(u32::from_be_bytes(*length) as usize)?;
    *input = rest;
    Some(string)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ecdsa_signature_from_an_agent_is_converted_to_der_and_a_truncated_one_is_rejected() {
        let integers = [string(&[0x00, 0x80]), string(&[0x01])].concat();
        let response = string(&[string(P256), string(&integers)].concat());
        assert_eq!(
            parse_signature(&response),
            Some(vec![0x30, 7, 0x02, 2, 0x00, 0x80, 0x02, 1, 0x01])
        );
        for length in 0..response.len() {
            assert_eq!(parse_signature(&response[..length]), None);
        }
    }
}
