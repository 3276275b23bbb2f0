//! The parsers of TUF metadata, service definitions and cosign signatures.

use std::sync::LazyLock;

use bulkhead_proto::wire::ServiceSpec;
use bulkhead_trust::cosign::{self, SignatureLayer};
use bulkhead_trust::{
    ChangedMetadataFile, ContentDigests, Ed25519Signer, ExpiryCheck, MetadataChange, MetadataFiles,
    MetadataSource, PublicKey, RepositoryEditor, RollbackCheck, RootDocument, ServiceDefinition, Target,
    TargetsDocument, TrustError, TrustedRepository, create_repository, publish, role,
};

/// A fixed time in 2026, in milliseconds since 1970.
const NOW_MS: i64 = 1_795_000_000_000;
const PATH: &str = "images/docker.io/library+nginx/latest";
const EDITED_ROLES: [&str; 3] = [role::ROOT, role::TARGETS, role::CLUSTER];

/// A TUF repository in which one key signs every role. It has one target, at [`PATH`], whose content is
/// `signed`.
struct FuzzTufRepository {
    key: Ed25519Signer,
    files: MetadataFiles,
    /// A TUF client that has verified the repository's current metadata.
    client: TrustedRepository,
}

static REPOSITORY: LazyLock<FuzzTufRepository> = LazyLock::new(|| {
    let key = Ed25519Signer::from_seed(&[1; 32]);
    let files = create_repository(&key, NOW_MS).expect("a repository");
    let client = new_client(&files, &files).expect("valid metadata");
    let mut repository = FuzzTufRepository { key, files, client };
    let change = repository.prepare(|editor| editor.add_target(role::CLUSTER, PATH, Target::of(b"signed")));
    let published = repository.sign_and_publish(change).expect("a valid change");
    repository.files.0.extend(published.0);
    repository.client = new_client(&repository.files, &repository.files).expect("valid metadata");
    repository
});

impl FuzzTufRepository {
    fn prepare(
        &self,
        edit: impl FnOnce(&mut RepositoryEditor<'_>) -> Result<(), TrustError>,
    ) -> MetadataChange {
        let mut client = self.client.clone();
        let mut editor = RepositoryEditor::new(&mut client, &self.files);
        edit(&mut editor).expect("a valid edit");
        editor.finish(NOW_MS)
    }

    fn sign_and_publish(&self, mut change: MetadataChange) -> Result<MetadataFiles, TrustError> {
        let requirements = change.requirements(&mut self.client.clone(), &self.files)?;
        change.sign(&requirements, &self.key)?;
        publish(&self.client, &self.files, &change, &self.key, NOW_MS)
    }
}

/// Creates a TUF client that trusts the first root in `files`, and updates it from `source`.
fn new_client(files: &MetadataFiles, source: &dyn MetadataSource) -> Result<TrustedRepository, TrustError> {
    let root = files.0[&MetadataFiles::root_name(1)].clone();
    let mut client = TrustedRepository::from_root(root, RollbackCheck::EveryRole)?;
    client.refresh(source, ExpiryCheck::At(NOW_MS))?;
    Ok(client)
}

/// Serves the fuzz input to a TUF client in place of one metadata file, which the input's first byte selects.
/// The input has no valid signature, so it must never change the target that a path resolves to.
pub(crate) fn metadata(bytes: &[u8]) {
    let Some((selector, file)) = bytes.split_first() else {
        return;
    };
    let _results = (
        RootDocument::parse(file),
        TargetsDocument::parse(role::TARGETS, file),
    );
    let files = served_files();
    let name = files[usize::from(*selector) % files.len()].0.clone();
    let replaced = MetadataFiles([(name, file.to_vec().into())].into());
    let source = (&replaced, &REPOSITORY.files);
    let found = new_client(&REPOSITORY.files, &source)
        .and_then(|mut client| client.find(PATH, &source, ExpiryCheck::At(NOW_MS)));
    if let Ok(found) = found {
        assert_eq!(
            found.and_then(|entry| entry.target()),
            Some(Target::of(b"signed"))
        );
    }
}

/// Returns the name and the content of each metadata file that a TUF client reads. The first root is also
/// served under the name of the second.
fn served_files() -> Vec<(String, &'static [u8])> {
    let served = |name: &String| name.replace(&MetadataFiles::root_name(1), &MetadataFiles::root_name(2));
    REPOSITORY
        .files
        .0
        .iter()
        .map(|(name, file)| (served(name), &file[..]))
        .collect()
}

pub(crate) fn metadata_files() -> Vec<Vec<u8>> {
    let files = (0_u8..).zip(served_files());
    files
        .map(|(selector, (_, file))| [&[selector][..], file].concat())
        .collect()
}

/// Signs the fuzz input as the next version of a TUF role, as a malicious signer could. If the managers would
/// accept and publish it, clients must be able to verify it.
pub(crate) fn signed_change(bytes: &[u8]) {
    let Some((selector, file)) = bytes.split_first() else {
        return;
    };
    let name = EDITED_ROLES[usize::from(*selector) % EDITED_ROLES.len()];
    let file = ChangedMetadataFile {
        content: file.to_vec().into(),
        base_version: u64::MAX, // never outdated
    };
    let change = MetadataChange::of([(name.to_owned(), file)].into());
    if let Ok(published) = REPOSITORY.sign_and_publish(change) {
        let source = (&published, &REPOSITORY.files);
        let mut client = REPOSITORY.client.clone();
        client
            .refresh(&source, ExpiryCheck::Skip)
            .expect("published metadata is valid");
        client.policy().expect("published metadata has a policy");
        client
            .find(PATH, &source, ExpiryCheck::Skip)
            .expect("published delegations can be searched");
    }
}

pub(crate) fn changes() -> Vec<Vec<u8>> {
    let seed = |(selector, name): (u8, &str)| {
        let change = REPOSITORY.prepare(|editor| editor.renew(name));
        let file = change.files[name].content.clone();
        REPOSITORY
            .sign_and_publish(change)
            .expect("the seed is a valid change");
        [&[selector][..], &file[..]].concat()
    };
    (0..).zip(EDITED_ROLES).map(seed).collect()
}

/// Parses the fuzz input as a service definition. An accepted definition must have exactly one encoding, so
/// that its digest covers everything that a worker reads from it.
pub(crate) fn definition(bytes: &[u8]) {
    if let Ok(definition) = ServiceDefinition::parse(bytes) {
        assert_eq!(definition.target(), Target::of(bytes));
        assert!(definition.path().ends_with(&Target::of(bytes).digest.hex()));
    }
}

pub(crate) fn definitions() -> Vec<Vec<u8>> {
    let spec = ServiceSpec {
        name: "web".into(),
        image_digest: vec![1; 32],
        command: vec!["/app".into()],
        environment: vec!["A=b".into()],
        health: Some(Default::default()),
        ..Default::default()
    };
    vec![
        ServiceDefinition::new(&spec, ContentDigests::default(), [7; 16])
            .as_bytes()
            .to_vec(),
    ]
}

/// A manifest and its layer, as recorded from cosign in each of its formats.
const COSIGN_FILES: [[&[u8]; 2]; 2] = [
    [
        include_bytes!("../../../lib/trust/src/cosign/legacy-manifest.json"),
        include_bytes!("../../../lib/trust/src/cosign/legacy-payload.json"),
    ],
    [
        include_bytes!("../../../lib/trust/src/cosign/bundle-manifest.json"),
        include_bytes!("../../../lib/trust/src/cosign/bundle.json"),
    ],
];

/// Parses the fuzz input as the manifest and as the layer of a cosign signature. No input may be accepted as
/// a signature for an image that the publisher has not signed.
pub(crate) fn cosign_signature(bytes: &[u8]) {
    let key = PublicKey::from_pem(include_str!("../../../lib/trust/src/cosign/cosign.pub")).expect("a key");
    let image = "127.0.0.1:5000/acme/web:1".parse().expect("a reference");
    for [manifest, blob] in COSIGN_FILES {
        for (manifest, blob) in [(bytes, blob), (manifest, bytes)] {
            for signature in SignatureLayer::list(manifest)
                .iter()
                .flat_map(|layer| layer.signatures(blob))
            {
                assert!(!cosign::verifies(
                    &signature,
                    &key,
                    &image,
                    Target::of(b"unsigned").digest
                ));
            }
        }
    }
}

pub(crate) fn cosign_files() -> Vec<Vec<u8>> {
    COSIGN_FILES
        .as_flattened()
        .iter()
        .map(|file| file.to_vec())
        .collect()
}
