use std::os::unix::fs::{PermissionsExt as _, symlink};

use bulkhead_proto::Role;
use proptest::prelude::*;

use super::*;
use crate::testing::{authority, credentials};

fn key_file() -> KeyFile {
    KeyFile {
        credentials: Arc::new(credentials(&authority(), Role::Manager, 1)),
        name: "m1".into(),
        managers: vec![ManagerAddress {
            node_id: vec![1; 16],
            address: "127.0.0.1:7443".into(),
            member_id: 1,
            keys: vec![vec![1; 32]],
        }],
        manager: Some(ManagerKeyFileState {
            member: MemberId(1),
            epoch: 2,
            store: [3; 16],
            store_created: true,
            data_key: LockedMemory::new([4; 32]),
            previous_data_key: None,
            envelope_key: LockedMemory::new([5; 32]),
            listen: "0.0.0.0:7443".into(),
            advertise: "127.0.0.1:7443".into(),
        }),
        standby: Some(StandbyRecord {
            listen: "0.0.0.0:7443".into(),
            advertise: "127.0.0.1:7443".into(),
        }),
        lock: None,
    }
}

fn unlock_key(byte: u8, generation: u32) -> UnlockKey {
    UnlockKey::from_bytes(generation, &[byte; 32]).expect("its length")
}

fn contains(bytes: &[u8], part: &[u8]) -> bool {
    bytes.windows(part.len()).any(|window| window == part)
}

#[test]
fn locked_key_file_has_no_plaintext_key_and_needs_unlock_key() {
    let directory = tempfile::tempdir().expect("a directory");
    let path = directory.path().join("node.keys");
    let mut file = key_file();
    file.manager.as_mut().expect("a manager").previous_data_key = Some(LockedMemory::new([6; 32]));
    file.save(&path).expect("saved");
    let link = directory.path().join("of the old bytes");
    fs::hard_link(&path, &link).expect("a link");
    file.lock = Some(unlock_key(9, 2));
    file.save(&path).expect("saved");
    let pkcs8 = file.credentials.key.pkcs8().to_vec();
    for file in [&path, &link] {
        let bytes = fs::read(file).expect("it is there");
        for secret in [&pkcs8[..], &[4; 32], &[5; 32], &[6; 32], &[9; 32]] {
            assert!(!contains(&bytes, secret), "{}", file.display());
        }
    }
    let Err(KeyFileError::Locked(locked)) = KeyFile::load(&path) else {
        panic!("it is locked");
    };
    assert_eq!((locked.name.as_str(), locked.generation), ("m1", 2));
    assert_eq!(locked.subject, file.subject());
    for wrong in [unlock_key(8, 2), unlock_key(9, 3)] {
        let opened = KeyFile::open(&path, Some(&wrong));
        assert!(matches!(
            opened,
            Err(KeyFileError::WrongUnlockKey { generation: 2, .. })
        ));
    }
    let opened = KeyFile::open(&path, Some(&unlock_key(9, 2))).expect("its own key");
    let part = opened.manager.as_ref().expect("a manager's part");
    assert_eq!((part.data_key[0], part.envelope_key[0]), (4, 5));
    assert_eq!(part.previous_data_key.as_ref().map(|key| key[0]), Some(6));
    assert_eq!(opened.credentials.key.pkcs8(), pkcs8.as_slice());
    opened.save(&path).expect("saved");
    assert!(
        matches!(KeyFile::load(&path), Err(KeyFileError::Locked(_))),
        "it stays locked"
    );
    let unlocked = KeyFile { lock: None, ..opened };
    unlocked.save(&path).expect("saved");
    KeyFile::open(&path, Some(&unlock_key(1, 1))).expect("open to its owner");
}

#[test]
fn replaced_plaintext_key_file_of_a_manager_is_erased() {
    let directory = tempfile::tempdir().expect("a directory");
    let (path, link) = (directory.path().join("keys"), directory.path().join("old blocks"));
    let file = key_file();
    file.save(&path).expect("saved");
    fs::hard_link(&path, &link).expect("a link");
    file.save(&path).expect("saved");
    assert!(
        fs::read(&link)
            .expect("it is there")
            .iter()
            .all(|byte| *byte == 0)
    );
    KeyFile::load(&path).expect("the new file is intact");
}

#[test]
fn tampering_with_the_unencrypted_part_of_a_locked_key_file_is_detected() {
    let directory = tempfile::tempdir().expect("a directory");
    let path = directory.path().join("node.keys");
    let mut file = key_file();
    file.lock = Some(unlock_key(9, 1));
    let bytes = file.encode().expect("sealed");
    let (generation, _, sealed) = split_parts(&bytes).expect("whole");
    let mut other = key_file();
    other.name = "m2".into();
    other.lock = Some(unlock_key(9, 1));
    let other = other.encode().expect("sealed");
    // Another file's plaintext record, with a valid checksum.
    let (_, record, _) = split_parts(&other).expect("whole");
    fs::write(&path, assemble(generation, record, sealed).as_slice()).expect("written");
    fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).expect("chmod");
    let opened = KeyFile::open(&path, Some(&unlock_key(9, 1)));
    assert!(matches!(opened, Err(KeyFileError::WrongUnlockKey { .. })));
}

/// Parses a key file from memory.
fn decode(bytes: &[u8]) -> Result<KeyFile, KeyFileError> {
    KeyFile::parse(bytes, Path::new("node.keys"), None)
}

#[test]
fn key_file_round_trips_and_is_accessible_only_to_its_owner() {
    let directory = tempfile::tempdir().expect("a directory");
    let path = directory.path().join("node.keys");
    assert!(matches!(KeyFile::load(&path), Err(KeyFileError::Missing(_))));
    let file = key_file();
    let anothers = directory.path().join("node.new");
    fs::write(&anothers, "not ours").expect("a file");
    for _ in 0..2 {
        fs::write(directory.path().join("node.keys.new"), "left by a crash").expect("a file");
        file.save(&path).expect("saved");
    }
    assert_eq!(fs::metadata(&path).expect("it is there").mode() & 0o777, 0o600);
    assert_eq!(fs::read(&anothers).expect("untouched"), b"not ours");
    assert_eq!(fs::read_dir(directory.path()).expect("a directory").count(), 2);
    let read = KeyFile::load(&path).expect("our own file");
    assert_eq!(*read.encode().expect("encoded"), *file.encode().expect("encoded"));
    assert_eq!(read.subject(), file.subject());
    assert_eq!(read.standby, file.standby);
    let part = read.manager.as_ref().expect("a manager's part");
    assert_eq!((part.data_key[0], part.envelope_key[0], part.store[0]), (4, 5, 3));
    let printed = format!("{read:?} {part:?} {:?}", read.credentials);
    assert!(
        !printed.contains("[4, 4") && !printed.contains("[5, 5"),
        "{printed}"
    );
}

#[test]
fn key_file_is_not_accessible_to_others_while_it_is_written() {
    let directory = tempfile::tempdir().expect("a directory");
    let (path, temporary) = (directory.path().join("keys"), directory.path().join("keys.new"));
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| (0..50).try_for_each(|_| replace(&path, b"key")));
        while !writer.is_finished() {
            if let Ok(metadata) = std::fs::metadata(&temporary) {
                assert_eq!(metadata.permissions().mode() & 0o777, 0o600);
            }
        }
        writer.join().expect("no panic").expect("the file is written");
    });
}

#[test]
fn key_file_directory_writable_by_others_is_rejected() {
    let place = tempfile::tempdir().expect("a directory");
    let directory = place.path().join("deep/data");
    ensure_private_dir(&directory).expect("new");
    assert_eq!(fs::metadata(&directory).expect("made").mode() & 0o7777, 0o700);
    for (mode, ours) in [(0o755, true), (0o711, true), (0o775, false), (0o1777, false)] {
        fs::set_permissions(&directory, fs::Permissions::from_mode(mode)).expect("chmod");
        assert_eq!(ensure_private_dir(&directory).is_ok(), ours, "{mode:o}");
    }
}

#[test]
fn key_file_directory_of_another_user_is_rejected() {
    if !bulkhead_test_requirements::has_root() {
        return;
    }
    let directory = tempfile::tempdir().expect("a directory");
    fs::set_permissions(&directory, fs::Permissions::from_mode(0o700)).expect("chmod");
    std::os::unix::fs::chown(&directory, Some(77_300), None).expect("root may");
    let message = ensure_private_dir(directory.path())
        .expect_err("another's")
        .to_string();
    assert!(message.contains("user 77300"), "{message}");
}

#[test]
fn key_file_name_without_directory_refers_to_current_directory() {
    assert_eq!(super::parent_dir(Path::new("bob.key")), Some(Path::new(".")));
    assert_eq!(super::parent_dir(Path::new("a/bob.key")), Some(Path::new("a")));
    assert_eq!(super::parent_dir(Path::new("/")), None);
}

#[test]
fn key_file_that_is_symlink_or_accessible_to_others_is_rejected() {
    let directory = tempfile::tempdir().expect("a directory");
    let path = directory.path().join("node.keys");
    key_file().save(&path).expect("saved");
    for mode in [0o640, 0o604, 0o620, 0o601, 0o777] {
        fs::set_permissions(&path, fs::Permissions::from_mode(mode)).expect("chmod");
        assert!(matches!(KeyFile::load(&path), Err(KeyFileError::Exposed { mode: got, .. }) if got == mode));
    }
    fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).expect("chmod");
    let link = directory.path().join("link");
    symlink(&path, &link).expect("a link");
    assert!(matches!(KeyFile::load(&link), Err(KeyFileError::Io { .. })));
    assert!(matches!(
        KeyFile::load(directory.path()),
        Err(KeyFileError::Owner(_))
    ));
}

#[test]
fn key_file_truncation_and_corruption_are_detected() {
    let bytes = key_file().encode().expect("encoded");
    for length in 0..bytes.len() {
        assert!(decode(&bytes[..length]).is_err(), "cut at {length}");
    }
    for at in 0..bytes.len() {
        let mut corrupted = bytes.clone();
        corrupted[at] ^= 0x20;
        assert!(decode(&corrupted).is_err(), "flipped at {at}");
    }
    assert!(decode(&vec![0; MAX_FILE_BYTES + 1]).is_err());
}

#[test]
fn key_file_with_mismatched_key_and_certificate_is_rejected() {
    let mut file = key_file();
    let other = credentials(&authority(), Role::Manager, 1);
    let ours = Arc::into_inner(file.credentials).expect("the only owner");
    file.credentials = Arc::new(Credentials {
        key: other.key,
        certificate: ours.certificate,
        chain: Vec::new(),
        bundle: ours.bundle,
    });
    assert!(decode(&file.encode().expect("encoded")).is_err());
}

proptest! {
    #[test]
    fn key_file_parser_never_panics_on_arbitrary_bytes(record in proptest::collection::vec(any::<u8>(), 0..200)) {
        let _ = decode(&assemble(0, &record, &record)); // must not panic
    }
}
