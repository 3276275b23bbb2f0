//! Reads the system's CA store: a bundle file, and directories of PEM files. As in Go, `SSL_CERT_FILE` replaces the default
//! file, and `SSL_CERT_DIR` replaces the default directories.

use std::collections::BTreeSet;
use std::env;
use std::fs::{self, File};
use std::io::Read as _;
use std::path::{Path, PathBuf};

use rustls::RootCertStore;
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject as _;

/// The bundles of Debian, RHEL, openSUSE and Alpine. The first one that exists is used.
const DEFAULT_FILES: [&str; 4] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
];
const DEFAULT_DIRECTORIES: &str = "/etc/ssl/certs:/etc/pki/tls/certs";
/// Maximum number of bytes that are read of one file. A bundle has about 200 KiB.
const MAX_FILE_BYTES: u64 = 16 << 20;
/// Maximum number of entries that are read of one directory.
const MAX_DIRECTORY_ENTRIES: usize = 10_000;

/// Returns the CAs of this host, or `None` if it has no CA store. A store that a variable names is returned even if it is
/// empty, so that a mistake never makes other CAs trusted.
pub(super) fn load() -> Option<RootCertStore> {
    let variable = |name: &str| env::var_os(name).filter(|value| !value.is_empty());
    let (file, directories) = (variable("SSL_CERT_FILE"), variable("SSL_CERT_DIR"));
    let is_configured = file.is_some() || directories.is_some();

    let default_file = || {
        DEFAULT_FILES
            .into_iter()
            .map(PathBuf::from)
            .find(|path| path.exists())
    };
    let file = file.map(PathBuf::from).or_else(default_file);
    if let Some(path) = &file
        && let Err(error) = File::open(path)
    {
        tracing::warn!(path = %path.display(), %error, "cannot read the system's CA certificates; check SSL_CERT_FILE");
    }
    let directories = directories.unwrap_or_else(|| DEFAULT_DIRECTORIES.into());
    let store = read_store(file, env::split_paths(&directories));
    (is_configured || !store.is_empty()).then_some(store)
}

/// Returns each usable certificate in the file and in the directories once.
fn read_store(file: Option<PathBuf>, directories: impl IntoIterator<Item = PathBuf>) -> RootCertStore {
    let mut paths: Vec<PathBuf> = file.into_iter().collect();
    for entries in directories.into_iter().flat_map(fs::read_dir) {
        paths.extend(
            entries
                .take(MAX_DIRECTORY_ENTRIES)
                .flatten()
                .map(|entry| entry.path()),
        );
    }
    let certificates: BTreeSet<Vec<u8>> = paths.iter().flat_map(|path| read_certificates(path)).collect();
    let mut store = RootCertStore::empty();
    store.add_parsable_certificates(certificates.into_iter().map(CertificateDer::from));
    store
}

/// Returns the certificates of a PEM file, in DER.
fn read_certificates(path: &Path) -> Vec<Vec<u8>> {
    // Opening a FIFO would block.
    let Some(Ok(file)) = path.is_file().then(|| File::open(path)) else {
        return Vec::new();
    };
    let certificates = CertificateDer::pem_reader_iter(file.take(MAX_FILE_BYTES));
    certificates
        .flatten()
        .map(|certificate| certificate.to_vec())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn new_certificate() -> String {
        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key");
        rcgen::CertificateParams::default()
            .self_signed(&key)
            .expect("signed")
            .pem()
    }

    #[test]
    fn system_ca_store_has_each_certificate_of_the_bundle_and_the_directories_once() {
        let root = tempfile::tempdir().expect("a temporary directory");
        let (bundle, directory) = (root.path().join("bundle.pem"), root.path().join("certs"));
        let [first, second, company] = [(); 3].map(|()| new_certificate());
        let damaged = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n";
        fs::write(&bundle, format!("# comment\n{first}{damaged}{second}")).expect("written");
        fs::create_dir_all(directory.join("java")).expect("created");
        fs::write(directory.join("first.pem"), first).expect("written");
        fs::write(directory.join("company.crt"), company).expect("written");

        assert_eq!(read_store(Some(bundle.clone()), Vec::new()).len(), 2);
        assert_eq!(
            read_store(Some(bundle), [root.path().join("missing"), directory]).len(),
            3
        );
        assert!(read_store(Some(root.path().join("missing")), Vec::new()).is_empty());
    }
}
