//! Parsers of DER, protobuf messages and files.

use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;

use bulkhead_identity::backup::{BackupDecryptor, BackupEncryptor, read_header};
use bulkhead_identity::key_file::KeyFile;
use bulkhead_identity::keys::recovery_key::RecoveryKey;
use bulkhead_identity::x509::csr as request_file;
use bulkhead_identity::{
    Certificate, CertificateAuthority, CertificateSubject, Credentials, PrivateKey, TrustBundle,
};
use bulkhead_launcher::unpack::extract::extract;
use bulkhead_launcher_protocol::log_file;
use bulkhead_layer::{DigestComputationMode, LayerCompression, LayerError, LayerLimits, LayerReader};
use bulkhead_manager::ca::admission::AdmissionRequest;
use bulkhead_manager::workers::reports::check;
use bulkhead_platform::environment::SystemEntropy;
use bulkhead_proto::spec::validate;
use bulkhead_proto::wire::{self, BackupHeader};
use bulkhead_proto::{ClusterId, NodeId, Role};
use bulkhead_raft::state::State;
use prost::Message;

/// A fixed time in 2026, in milliseconds since 1970.
const NOW_MS: i64 = 1_795_000_000_000;
const CLUSTER: ClusterId = ClusterId::from_bytes([7; 16]);

fn authority() -> CertificateAuthority {
    CertificateAuthority::generate(CLUSTER, NOW_MS).expect("a root")
}

fn issued(authority: &CertificateAuthority, key: &PrivateKey) -> Vec<u8> {
    let subject = CertificateSubject {
        cluster: CLUSTER,
        node: NodeId::from_bytes([1; 16]),
        role: Role::Worker,
    };
    let public = request_file::public_key(&key.csr().expect("a request")).expect("our own");
    let issued = authority.issue(&subject, &public, NOW_MS, NOW_MS + 3_600_000);
    issued.expect("a certificate")
}

pub(crate) fn csr(bytes: &[u8]) {
    if let Ok(key) = request_file::public_key(bytes) {
        let again = request_file::PublicKey::from_spki(key.spki_der()).expect("the input was accepted");
        assert_eq!(again.key_id(), key.key_id());
    }
}

pub(crate) fn csrs() -> Vec<Vec<u8>> {
    vec![PrivateKey::generate().expect("a key").csr().expect("a request")]
}

pub(crate) fn certificate(bytes: &[u8]) {
    if let Ok(certificate) = Certificate::from_der(bytes) {
        assert_eq!(certificate.der(), bytes, "trailing bytes must be rejected");
    }
}

pub(crate) fn certificates() -> Vec<Vec<u8>> {
    vec![issued(&authority(), &PrivateKey::generate().expect("a key"))]
}

/// Parses fuzzer input as a trust bundle with two root certificates. The first two bytes give the length of
/// the first certificate, and the bytes after that certificate are the second one.
pub(crate) fn bundle(bytes: &[u8]) {
    let Some((length, rest)) = bytes.split_first_chunk() else {
        return;
    };
    let (one, two) = rest.split_at(usize::from(u16::from_le_bytes(*length)).min(rest.len()));
    let ders: Vec<Vec<u8>> = [one, two]
        .into_iter()
        .filter(|der| !der.is_empty())
        .map(<[u8]>::to_vec)
        .collect();
    if let Ok(bundle) = TrustBundle::from_ders(ders) {
        assert!(TrustBundle::from_ders(bundle.ders()).is_ok());
    }
}

pub(crate) fn bundles() -> Vec<Vec<u8>> {
    let (one, two) = (authority(), authority());
    let length = u16::try_from(one.root_der().len()).expect("short").to_le_bytes();
    vec![
        [&length, one.root_der()].concat(),
        [&length, one.root_der(), two.root_der()].concat(),
    ]
}

pub(crate) fn key_file(bytes: &[u8]) {
    let _result = KeyFile::parse(bytes, Path::new("key"), None);
}

pub(crate) fn key_files() -> Vec<Vec<u8>> {
    let (authority, key) = (authority(), PrivateKey::generate().expect("a key"));
    let der = issued(&authority, &key);
    let file = KeyFile {
        credentials: std::sync::Arc::new(Credentials {
            key,
            certificate: Certificate::from_der(&der).expect("our own"),
            chain: Vec::new(),
            bundle: TrustBundle::from_ders(vec![authority.root_der().to_vec()]).expect("our own"),
        }),
        name: "worker-1".into(),
        managers: Vec::new(),
        manager: None,
        lock: None,
        standby: None,
    };
    let directory = tempfile::tempdir().expect("a directory");
    let path = directory.path().join("key");
    file.save(&path).expect("written");
    vec![std::fs::read(path).expect("there")]
}

fn recovery_key() -> RecoveryKey {
    RecoveryKey::from_wire(&[2; 33]).expect("a key of version 2")
}

pub(crate) fn backup(bytes: &[u8]) {
    let _header = read_header(bytes);
    let key = recovery_key();
    let mut opener = BackupDecryptor::new(&key);
    if bytes
        .chunks(100)
        .try_for_each(|piece| opener.push(piece).map(drop))
        .is_ok()
    {
        let _cut = opener.finish();
    }
}

pub(crate) fn backups() -> Vec<Vec<u8>> {
    let header = BackupHeader {
        cluster_id: vec![7; 16],
        recovery_key: recovery_key().public().to_vec(),
        ..BackupHeader::default()
    };
    let authentication = recovery_key().authentication_key();
    let (mut sealer, mut bytes) =
        BackupEncryptor::begin(&header, authentication.as_ref(), &SystemEntropy).expect("a key");
    bytes.extend(sealer.chunk(b"one", false));
    bytes.extend(sealer.chunk(b"two", true));
    vec![bytes]
}

/// Decodes an RPC request. The first byte selects its type. The remainder is the message.
pub(crate) fn request(bytes: &[u8]) {
    let Some((kind, rest)) = bytes.split_first() else {
        return;
    };
    let read = REQUEST_DECODERS[usize::from(*kind) % REQUEST_DECODERS.len()];
    read(rest);
}

/// Decodes fuzzer input as a protobuf message, and checks that repeated encoding and decoding yields the same
/// bytes. The check compares bytes rather than messages, because a NaN field is not equal to itself.
fn read<M: Message + Default>(bytes: &[u8]) {
    if let Ok(message) = M::decode(bytes) {
        let written = message.encode_to_vec();
        let again = M::decode(&*written).expect("the message was just encoded");
        assert_eq!(again.encode_to_vec(), written);
    }
}

macro_rules! every_request {
    ($($name:ident)*) => { &[$(read::<wire::$name>),*] };
}

/// A decoder for each RPC request type.
const REQUEST_DECODERS: &[fn(&[u8])] = every_request!(
    StandbyHeartbeatRequest CancelRotationRequest ConfirmUnlockKeyRequest CreateBackupRequest CreateImageRequest CreateSecretRequest
    CreateServiceRequest CreateJoinTokenRequest EnrollRequest ExplainRequest FetchBlobRequest ForwardRequest
    GetClusterStatusRequest GetExposureRequest GetLocalStatusRequest GetRootRequest GetRotationRequest GetUnlockKeyRequest
    ReplicateBlobRequest InitRequest CreateUserRequest UpdateUserRequest LoginRequest RenewCredentialRequest RootHistory JoinRaftRequest JoinRequest LeaveRaftRequest LeaveRequest ListAuditRequest
    ListRequest LivenessReport LogUp LogsRequest MoveSignerRequest NodeRequest PushBlobRequest RaftMessage
    ReadIndexRequest RecoverRequest RegisterEnvelopeKeyRequest RelayLogsRequest RemoveRequest RenewRequest RestoreRequest
    ReenrollRequest RevokeAllJoinTokensRequest RotateKeyRingRequest RotateRootRequest RotateUnlockKeyRequest SessionUp
    SetRecoveryKeyRequest ReadmitRequest UnlockRequest UpdateClusterRequest UpdateNodeRequest UpdateServiceRequest WatchRequest
    AnnounceRestartRequest DeregisterRequest CreateRequest GetServiceProgressRequest CaCsrRequest ConfirmBackupRequest
);

pub(crate) fn requests() -> Vec<Vec<u8>> {
    let request = wire::CreateServiceRequest {
        request_id: vec![1; 16],
        spec: Some(service()),
        ..wire::CreateServiceRequest::default()
    };
    vec![[vec![6], request.encode_to_vec()].concat()]
}

pub(crate) fn spec(bytes: &[u8]) {
    if let Ok(spec) = wire::ServiceSpec::decode(bytes) {
        let errors = validate::validate_spec(&spec).err().unwrap_or_default();
        assert!(errors.len() < 10_000);
    }
}

fn service() -> wire::ServiceSpec {
    wire::ServiceSpec {
        name: "web".into(),
        ..wire::ServiceSpec::default()
    }
}

pub(crate) fn specs() -> Vec<Vec<u8>> {
    vec![service().encode_to_vec()]
}

pub(crate) fn enrollment(bytes: &[u8]) {
    if let Ok(request) = wire::EnrollRequest::decode(bytes) {
        let _refused = AdmissionRequest::from_wire(request, Some(IpAddr::V4(Ipv4Addr::LOCALHOST)));
    }
}

pub(crate) fn enrollments() -> Vec<Vec<u8>> {
    let request = wire::EnrollRequest {
        join_token_secret: vec![1; 16],
        csr: PrivateKey::generate().expect("a key").csr().expect("a request"),
        role: wire::Role::Manager.into(),
        name: "m".into(),
        advertise: "10.0.0.1:7443".into(),
        ..wire::EnrollRequest::default()
    };
    vec![request.encode_to_vec()]
}

pub(crate) fn reports(bytes: &[u8]) {
    if let Ok(batch) = wire::StatusBatch::decode(bytes) {
        let _refused = check(&State::default(), NodeId::from_bytes([1; 16]), batch);
    }
}

pub(crate) fn all_reports() -> Vec<Vec<u8>> {
    let report = wire::TaskReport {
        task_id: vec![2; 16],
        status: Some(wire::TaskStatus {
            state: wire::TaskState::Running.into(),
            ..wire::TaskStatus::default()
        }),
    };
    let batch = wire::StatusBatch {
        reports: vec![report],
        ..wire::StatusBatch::default()
    };
    vec![batch.encode_to_vec()]
}

/// Small limits for unpacking image layers, so that the fuzzer quickly detects a decompression bomb.
const SMALL_LIMITS: LayerLimits = LayerLimits {
    bytes: 1 << 20,
    archive_bytes: 1 << 20,
    entries: 200,
    depth: 20,
    path_bytes: 4_095,
    name_bytes: 64 << 10,
};

/// Unpacks an archive, and checks that nothing is written outside its directory.
pub(crate) fn layer(bytes: &[u8]) {
    use std::os::fd::AsFd as _;
    let below = tempfile::tempdir().expect("create a temporary directory");
    let dirs: Vec<std::fs::File> = ["root", "mask"]
        .into_iter()
        .map(|name| {
            let path = below.path().join(name);
            std::fs::create_dir(&path).expect("create a directory");
            std::fs::File::open(path).expect("the directory was just created")
        })
        .collect();
    let layer = || {
        LayerReader::open(
            bytes,
            LayerCompression::None,
            DigestComputationMode::Skip,
            &SMALL_LIMITS,
        )
        .expect("no decompressor")
    };
    let written = extract(layer(), dirs[0].as_fd(), dirs[1].as_fd(), None);
    let mut checked = layer();
    let rejected = loop {
        match checked.next_step() {
            Ok(Some(_)) => {}
            Ok(None) => break false,
            Err(_) => break true,
        }
    };
    // A non-root user cannot change file ownership.
    let denied = |error: &LayerError| matches!(error, LayerError::Read(cause) if cause.kind() == ErrorKind::PermissionDenied);
    if !written.as_ref().is_err_and(denied) {
        assert_eq!(
            written.is_err(),
            rejected,
            "validation and extraction disagree: {written:?}"
        );
    }
    let outside = std::fs::read_dir(below.path()).expect("there").count();
    assert_eq!(outside, 2, "a file was written outside the layer");
}

pub(crate) fn layers() -> Vec<Vec<u8>> {
    let header = |name: &str, kind: u8, link: &str, size: usize| {
        let mut block = [0_u8; 512];
        let mut put = |at: usize, text: &str| block[at..at + text.len()].copy_from_slice(text.as_bytes());
        put(0, name);
        put(100, "0000644");
        put(108, "0000000");
        put(116, "0000000");
        put(124, &format!("{size:011o}"));
        put(136, "00000000000");
        put(157, link);
        put(257, "ustar");
        put(263, "00");
        block[156] = kind;
        block[148..156].fill(b' ');
        let sum: u32 = block.iter().map(|byte| u32::from(*byte)).sum();
        block[148..155].copy_from_slice(format!("{sum:06o}\0").as_bytes());
        block
    };
    let file = [&header("a/b", b'0', "", 3)[..], b"abc", &[0; 509]].concat();
    let directory = header("a/", b'5', "", 0).to_vec();
    let link = header("a/c", b'2', "../../../etc", 0).to_vec();
    let through = [&header("a/c/d", b'0', "", 3)[..], b"abc", &[0; 509]].concat();
    let hard = header("e", b'1', "a/b", 0).to_vec();
    let whiteout = header("a/.wh.f", b'0', "", 0).to_vec();
    let end = vec![0; 1024];
    vec![
        [directory.clone(), file.clone(), hard, whiteout, end.clone()].concat(),
        [directory, link, through, end.clone()].concat(),
        [file, end].concat(),
    ]
}

pub(crate) fn task_log(bytes: &[u8]) {
    let mut decoder = log_file::TaskLogDecoder::default();
    let mut records = 0;
    for piece in bytes.chunks(64) {
        match decoder.push(piece) {
            Ok(more) => records += more.len(),
            Err(_) => return,
        }
    }
    assert!(records <= bytes.len());
}

pub(crate) fn task_logs() -> Vec<Vec<u8>> {
    let directory = tempfile::tempdir().expect("a directory");
    let opened = std::fs::File::open(directory.path()).expect("there");
    let mut writer = log_file::LogWriter::create(opened.into(), 1 << 16).expect("a log");
    writer.append(log_file::LogRecordKind::Output, 7, b"one line");
    drop(writer);
    let files = std::fs::read_dir(directory.path()).expect("there").flatten();
    files.filter_map(|file| std::fs::read(file.path()).ok()).collect()
}

pub(crate) fn transactions() -> Vec<Vec<u8>> {
    let change = wire::Change {
        change: Some(wire::change::Change::Create(wire::Object::default())),
    };
    let transaction = wire::Transaction {
        request_id: vec![1; 16],
        changes: vec![change],
        ..wire::Transaction::default()
    };
    vec![transaction.encode_to_vec()]
}

pub(crate) fn raft_messages() -> Vec<Vec<u8>> {
    let last = Some(wire::EntryId { term: 1, index: 2 });
    let member = wire::RaftMember {
        id: 1,
        node_id: vec![1; 16],
        address: "10.0.0.1:7443".into(),
    };
    let members = Some(wire::RaftMembers {
        voters: vec![wire::Voters { members: vec![1] }],
        members: vec![member],
    });
    let entry = wire::LogEntry {
        id: last,
        members: members.clone(),
        ..wire::LogEntry::default()
    };
    let append = wire::AppendEntries {
        entries: vec![entry],
        ..wire::AppendEntries::default()
    };
    let head = wire::SnapshotHead {
        last,
        members,
        ..wire::SnapshotHead::default()
    };
    vec![append.encode_to_vec(), head.encode_to_vec()]
}
