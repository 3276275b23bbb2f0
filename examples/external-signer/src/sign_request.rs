//! Parses a manager's JSON request into a certificate template.

use anyhow::{Context as _, ensure};
use bulkhead_identity::CertificateSubject;
use bulkhead_identity::x509::bundle::RootCertificate;
use bulkhead_identity::x509::csr::PublicKey;
use bulkhead_identity::x509::template::{CertificateKind, CertificateTemplate};
use bulkhead_proto::ClusterId;
use data_encoding::{BASE64, HEXLOWER};
use serde::Deserialize;

#[derive(Deserialize)]
struct SignRequest {
    version: u32,
    cluster: String,
    root: String,
    serial: String,
    not_before: i64,
    not_after: i64,
    #[serde(flatten)]
    kind: RequestedCertificateKind,
}

#[derive(Deserialize)]
#[serde(tag = "kind", rename_all = "lowercase")]
enum RequestedCertificateKind {
    Leaf {
        node: String,
        role: String,
        public_key: String,
    },
    Cross {
        next_root: String,
    },
}

/// Parses a request. Returns the ID of the signing root's key, and the certificate template.
pub(crate) fn parse(body: &[u8]) -> anyhow::Result<(String, CertificateTemplate)> {
    let request: SignRequest = serde_json::from_slice(body)?;
    ensure!(request.version == 1, "this signer supports only version 1");
    let cluster: ClusterId = request.cluster.parse().context("'cluster'")?;
    let what = match request.kind {
        RequestedCertificateKind::Leaf {
            node,
            role,
            public_key,
        } => CertificateKind::Leaf {
            subject: CertificateSubject {
                cluster,
                node: node.parse().context("'node'")?,
                role: role.parse().context("'role'")?,
            },
            key: PublicKey::from_spki(&BASE64.decode(public_key.as_bytes())?).context("'public_key'")?,
        },
        RequestedCertificateKind::Cross { next_root } => CertificateKind::Cross(
            RootCertificate::from_der(&BASE64.decode(next_root.as_bytes())?).context("'next_root'")?,
        ),
    };
    let serial = HEXLOWER.decode(request.serial.as_bytes())?;
    let serial: [u8; 16] = serial.try_into().ok().context("'serial' must have 16 bytes")?;
    ensure!(
        (0x40..0x80).contains(&serial[0]),
        "'serial' must begin with a hex digit from 4 to 7"
    );
    let ms = |seconds: i64| seconds.checked_mul(1_000).context("time is out of range");
    let (from, to) = (ms(request.not_before)?, ms(request.not_after)?);
    Ok((
        request.root,
        CertificateTemplate::with_serial(serial, what, from, to),
    ))
}

/// Describes a certificate template in one line.
pub(crate) fn describe(template: &CertificateTemplate) -> String {
    let what = match template.kind() {
        CertificateKind::Leaf { subject, key } => {
            format!("{} {} key {}", subject.role, subject.node, key.key_id())
        }
        CertificateKind::Cross(next) => format!("cross-certificate for root {}", next.key_id()),
    };
    let (serial, until) = (
        HEXLOWER.encode(&template.serial()),
        template.not_after_ms() / 1_000,
    );
    format!("{what} serial {serial} until {until}")
}
