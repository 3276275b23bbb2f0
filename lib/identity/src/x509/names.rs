//! Copies names into a certificate byte by byte.
//!
//! Verifiers compare the DER of names, and rcgen cannot write every name that a company's CA assigns: it keeps only one
//! attribute of each type, so it would shorten `DC=com, DC=example`.

use crate::PrivateKey;
use crate::x509::authority::IssueCertificateError;

const SEQUENCE: u8 = 0x30;
const BIT_STRING: u8 = 0x03;
/// The positions of the fields of a version 3 `TBSCertificate` (RFC 5280 §4.1).
const ALGORITHM: usize = 2;
const ISSUER: usize = 3;
const SUBJECT: usize = 5;

/// Returns the certificate `der`, which `key` has signed, with these DER names. Without `subject`, the subject is kept.
pub(crate) fn with_names(
    der: Vec<u8>,
    issuer: &[u8],
    subject: Option<&[u8]>,
    key: &PrivateKey,
) -> Result<Vec<u8>, IssueCertificateError> {
    let mut fields = signed_fields(&der).expect("rcgen writes a version 3 certificate in DER");
    let subject = subject.unwrap_or(fields[SUBJECT]);
    if fields[ISSUER] == issuer && fields[SUBJECT] == subject {
        return Ok(der);
    }
    fields[ISSUER] = issuer;
    fields[SUBJECT] = subject;
    let signed = encode(SEQUENCE, &fields);
    let signature = key.sign(&signed).map_err(|_| IssueCertificateError::Entropy)?;
    let unused_bits = [0_u8];
    let signature = encode(BIT_STRING, &[unused_bits.as_slice(), signature.as_slice()]);
    Ok(encode(
        SEQUENCE,
        &[signed.as_slice(), fields[ALGORITHM], signature.as_slice()],
    ))
}

/// Returns the encoded fields of a certificate's `TBSCertificate`.
fn signed_fields(der: &[u8]) -> Option<Vec<&[u8]>> {
    let (certificate, _) = split(der)?;
    let (mut rest, _) = split(certificate)?;
    let mut fields = Vec::new();
    while !rest.is_empty() {
        let (_, after) = split(rest)?;
        fields.push(&rest[..rest.len() - after.len()]);
        rest = after;
    }
    (fields.len() > SUBJECT).then_some(fields)
}

/// Returns the content of the first element of `der`, and the bytes that follow it (X.690 §8.1.3).
fn split(der: &[u8]) -> Option<(&[u8], &[u8])> {
    let (&first, rest) = der.get(1..)?.split_first()?;
    if first < 0x80 {
        return rest.split_at_checked(usize::from(first));
    }
    let (digits, rest) = rest.split_at_checked(usize::from(first & 0x7f))?;
    let length = digits
        .iter()
        .fold(0_usize, |length, &digit| (length << 8) | usize::from(digit));
    rest.split_at_checked(length)
}

/// Encodes an element whose content is the concatenation of `parts`.
fn encode(tag: u8, parts: &[&[u8]]) -> Vec<u8> {
    let content = parts.concat();
    let length = content.len().to_be_bytes();
    let zeros = length.iter().take_while(|&&digit| digit == 0).count();
    let mut der = vec![tag];
    match &length[zeros..] {
        [] => der.push(0),
        &[short] if short < 0x80 => der.push(short),
        digits => {
            der.push(0x80 | u8::try_from(digits.len()).expect("a length has at most eight bytes"));
            der.extend_from_slice(digits);
        }
    }
    der.extend(content);
    der
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn element_of_any_length_has_the_shortest_header_and_round_trips() {
        for (length, header) in [(0, 2), (127, 2), (128, 3), (255, 3), (256, 4), (65_536, 5)] {
            let content = vec![7_u8; length];
            let der = encode(SEQUENCE, &[content.as_slice()]);
            assert_eq!(der.len(), header + length);
            let (found, rest) = split(&der).expect("an element");
            assert!(found == content && rest.is_empty());
        }
    }
}
