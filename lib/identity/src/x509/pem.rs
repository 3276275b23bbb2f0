//! Reads and writes PEM files (RFC 7468) with certificates, a key or a signing request.

use rustls_pki_types::pem::{Error, PemObject as _};
use rustls_pki_types::{CertificateDer, PrivatePkcs8KeyDer};
use zeroize::Zeroizing;

/// An invalid PEM file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum PemError {
    /// The file has no block with the expected label.
    #[error("the PEM file contains no '{0}' block")]
    Missing(&'static str),
    /// The file has several blocks with the expected label.
    #[error("the PEM file contains more than one '{0}' block")]
    Several(&'static str),
    /// A block cannot be decoded.
    #[error("the file is not valid PEM: a block does not decode")]
    Encoding,
    /// The private key has an unsupported format.
    #[error("the key is encrypted or in an older format than PKCS#8")]
    OtherKey,
}

impl PemError {
    /// Returns a hint on how to fix the error.
    pub fn hint(self) -> &'static str {
        match self {
            PemError::Missing(_) | PemError::Encoding => {
                "pass the path of a PEM file, whose blocks begin with '-----BEGIN'"
            }
            PemError::Several(_) => "pass a file with only that one block",
            PemError::OtherKey => "convert it: openssl pkcs8 -topk8 -nocrypt -in FILE -out KEY.pem",
        }
    }
}

const CERTIFICATE: &str = "CERTIFICATE";
const PRIVATE_KEY: &str = "PRIVATE KEY";

/// Returns the only certificate in a PEM file, in DER.
///
/// # Errors
/// Fails with [`PemError`].
pub fn certificate(text: &[u8]) -> Result<Vec<u8>, PemError> {
    let found = single_block(CertificateDer::pem_slice_iter(text), CERTIFICATE)?;
    Ok(found.as_ref().to_vec())
}

/// Returns the certificates in a PEM file, in DER. There is at least one.
///
/// # Errors
/// Fails with [`PemError`].
pub fn certificates(text: &[u8]) -> Result<Vec<Vec<u8>>, PemError> {
    let blocks = CertificateDer::pem_slice_iter(text).map(|block| block.map(|der| der.to_vec()));
    let found: Vec<Vec<u8>> = blocks.collect::<Result<_, _>>().map_err(|_| PemError::Encoding)?;
    if found.is_empty() {
        return Err(PemError::Missing(CERTIFICATE));
    }
    Ok(found)
}

/// Returns the only private key in a PEM file, as unencrypted PKCS#8 DER.
///
/// # Errors
/// Fails with [`PemError`].
pub fn private_key(text: &[u8]) -> Result<Zeroizing<Vec<u8>>, PemError> {
    match single_block(PrivatePkcs8KeyDer::pem_slice_iter(text), PRIVATE_KEY) {
        Ok(found) => Ok(Zeroizing::new(found.secret_pkcs8_der().to_vec())),
        Err(PemError::Missing(_)) if has_other_key(text) => Err(PemError::OtherKey),
        Err(error) => Err(error),
    }
}

/// Encodes a DER certificate as PEM.
pub fn encode(certificate: &[u8]) -> String {
    encode_block(CERTIFICATE, certificate)
}

/// Encodes a DER certificate signing request as PEM.
pub fn encode_request(request: &[u8]) -> String {
    encode_block("CERTIFICATE REQUEST", request)
}

fn encode_block(label: &str, der: &[u8]) -> String {
    /// Number of characters per line (RFC 7468 §2).
    const LINE_CHARS: usize = 64;
    let text = data_encoding::BASE64.encode(der);
    let mut pem = format!("-----BEGIN {label}-----\n");
    for line in text.as_bytes().chunks(LINE_CHARS) {
        pem.extend(line.iter().copied().map(char::from));
        pem.push('\n');
    }
    pem + "-----END " + label + "-----\n"
}

fn single_block<T>(
    mut found: impl Iterator<Item = Result<T, Error>>,
    label: &'static str,
) -> Result<T, PemError> {
    let first = found.next().ok_or(PemError::Missing(label))?;
    let first = first.map_err(|_| PemError::Encoding)?;
    match found.next() {
        None => Ok(first),
        Some(Ok(_)) => Err(PemError::Several(label)),
        Some(Err(_)) => Err(PemError::Encoding),
    }
}

fn has_other_key(text: &[u8]) -> bool {
    let text = String::from_utf8_lossy(text);
    ["EC PRIVATE KEY", "RSA PRIVATE KEY", "ENCRYPTED PRIVATE KEY"]
        .iter()
        .any(|label| text.contains(&format!("-----BEGIN {label}-----")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn block(label: &str) -> String {
        format!("text around it\n-----BEGIN {label}-----\nAQID\n-----END {label}-----\n")
    }

    #[test]
    fn certificate_round_trips_through_pem() {
        for bytes in [1, 47, 48, 49, 700] {
            let der = vec![0x30; bytes];
            let text = encode(&der);
            assert_eq!(certificate(text.as_bytes()), Ok(der));
            assert!(text.lines().all(|line| line.len() <= 64));
        }
    }

    #[test]
    fn pem_file_must_have_exactly_one_matching_block() {
        let certificate = |text: &str| certificate(text.as_bytes());
        assert_eq!(certificate(&block(CERTIFICATE)), Ok(vec![1, 2, 3]));
        assert_eq!(
            certificate(&(block(PRIVATE_KEY) + &block(CERTIFICATE))),
            Ok(vec![1, 2, 3])
        );
        assert_eq!(
            certificate(&block(CERTIFICATE).repeat(2)),
            Err(PemError::Several(CERTIFICATE))
        );
        for none in ["", "text", &block(PRIVATE_KEY)] {
            assert_eq!(certificate(none), Err(PemError::Missing(CERTIFICATE)), "{none}");
        }
        let corrupted = block(CERTIFICATE).replace("AQID", "A*ID");
        assert_eq!(certificate(&corrupted), Err(PemError::Encoding));
        let key = |text: &str| private_key(text.as_bytes()).map(|der| der.to_vec());
        assert_eq!(key(&block(PRIVATE_KEY)), Ok(vec![1, 2, 3]));
        assert_eq!(
            key(&block(PRIVATE_KEY).repeat(2)),
            Err(PemError::Several(PRIVATE_KEY))
        );
        assert_eq!(key(&block(CERTIFICATE)), Err(PemError::Missing(PRIVATE_KEY)));
        for other in ["EC PRIVATE KEY", "RSA PRIVATE KEY", "ENCRYPTED PRIVATE KEY"] {
            assert_eq!(key(&block(other)), Err(PemError::OtherKey), "{other}");
        }
    }
}
