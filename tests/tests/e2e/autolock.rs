//! Autolock and the key ring: locked managers wait for their key, and their disks hold no plaintext secrets.

use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;

use bulkhead_identity::UnlockKey;
use bulkhead_identity::key_file::{KeyFile, KeyFileError};
use bulkhead_tests::{CommandOutputReader, TestCluster, eventually, has_root};

/// A secret value that must not appear in plaintext on any manager's disk.
const CANARY: &[u8] = b"canary-5f0d3c1e-of-the-locked";
/// Number of times the manager is killed. `BULKHEAD_TEST_KILLS` overrides it.
const KILLS: u32 = 5;

/// Collects the path and contents of every regular file under `directory`.
fn files(directory: &Path, found: &mut Vec<(PathBuf, Vec<u8>)>) {
    for entry in std::fs::read_dir(directory).into_iter().flatten().flatten() {
        let path = entry.path();
        match entry.file_type() {
            Ok(kind) if kind.is_dir() => files(&path, found),
            Ok(kind) if kind.is_file() => {
                // Skip files that were removed meanwhile.
                found.extend(std::fs::read(&path).ok().map(|content| (path, content)));
            }
            _ => {}
        }
    }
}

/// Returns the generation number of the unlock key that decrypts a manager's key file, or `None` if the file
/// is not locked. Reads the file through a copy that the test owns.
fn locked_with(cluster: &TestCluster, node: &str) -> Option<u32> {
    match open(cluster, node, None) {
        Ok(_) => None,
        Err(KeyFileError::Locked(locked)) => Some(locked.generation),
        Err(error) => panic!("{node}: {error}"),
    }
}

fn open(cluster: &TestCluster, node: &str, unlock: Option<&UnlockKey>) -> Result<KeyFile, KeyFileError> {
    let copy = cluster.directory().join(format!("{node}.keys"));
    std::fs::copy(cluster.data(node).join("keys"), &copy).expect("copied");
    KeyFile::open(&copy, unlock)
}

fn parse(printed: &str) -> UnlockKey {
    printed.parse().expect("only an unlock key is printed")
}

/// Succeeds if the managers have a quorum.
fn has_quorum(cluster: &TestCluster) -> Result<(), String> {
    let output = cluster.run("secret ls");
    (output.code == 0).then_some(()).ok_or_else(|| output.describe())
}

fn unlock(cluster: &TestCluster, node: &str, key: &UnlockKey) {
    let socket = cluster.socket(node);
    let line = format!("--socket {} cluster unlock --key-file -", socket.display());
    let output = cluster.run_with_input(&line, key.to_text().as_bytes());
    assert_eq!(output.code, 0, "{}", output.describe());
}

#[test]
fn locked_managers_wait_for_the_unlock_key_and_then_catch_up_with_the_cluster() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::with_fast_failover(3, 1);
    cluster.ok("cluster update --node-timeout 2m"); // only managers fail here
    cluster.pack("web:1");
    cluster.secret("db-password", CANARY);
    cluster.ok("service create -d --name web --secret db-password web:1");
    cluster.until_running("web", 1);
    let pids = cluster.pids("web");
    cluster.run("cluster unlock-key show").assert_error(2, "BH-E0066");
    let enabled = cluster.run("cluster update --autolock on");
    assert_eq!(enabled.code, 0, "{}", enabled.describe());
    let first = parse(&enabled.out);
    enabled.assert_contains("'bulkhead ca rotate', and replace the secrets");
    assert_eq!(
        parse(&cluster.ok("cluster unlock-key show")).expose(),
        first.expose()
    );
    let managers = ["manager-1", "manager-2", "manager-3"];
    for manager in managers {
        assert_eq!(locked_with(&cluster, manager), Some(1), "{manager}");
    }

    // A manager that is down during a key rotation is unlocked once, and then catches up.
    cluster.ok("dev kill manager-2");
    eventually("a new leader is elected", || has_quorum(&cluster));
    let rotated = cluster.run("cluster unlock-key rotate");
    assert_eq!(rotated.code, 0, "{}", rotated.describe());
    let second = parse(&rotated.out);
    rotated.assert_contains("manager-2 is down and still requires unlock key 1");
    cluster.ok("dev start manager-2");
    cluster.until("manager-2", "locked");
    let socket = cluster.socket("manager-2");
    let health = cluster.run(&format!("health --socket {}", socket.display()));
    health
        .assert_error(9, "BH-E0090")
        .assert_contains("waiting for unlock key 1")
        .assert_contains("cluster unlock --socket");
    unlock(&cluster, "manager-2", &second);
    cluster.until("manager-2", "ready");
    eventually("the manager has switched to the newest key", || {
        let with = locked_with(&cluster, "manager-2");
        (with == Some(2)).then_some(()).ok_or(format!("{with:?}"))
    });

    // Every secret and the root key move to a new epoch, and the old ciphertext is removed from each disk.
    let renewed = cluster.run("cluster key-ring rotate");
    assert_eq!(renewed.code, 0, "{}", renewed.describe());
    renewed.assert_contains("the old key and its data are gone");
    assert!(
        cluster
            .ok("cluster status --format json")
            .contains("epoch 2, decrypted by 3 of 3 managers")
    );
    for manager in managers {
        let keys = open(&cluster, manager, Some(&second)).expect("the newest key decrypts the key file");
        let part = keys.manager.as_ref().expect("a manager's");
        assert!(
            part.previous_data_key.is_none(),
            "{manager} still needs its previous data key"
        );
    }
    assert_eq!(cluster.pids("web"), pids, "no task was restarted");
    cluster.ok("service scale web=2");
    for task in cluster.running("web") {
        let node = bulkhead_tests::text(&task, "node");
        assert_eq!(node, "worker-1");
    }
    // After all managers restart, each waits for the key, and two are enough for a quorum.
    for manager in managers {
        cluster.ok(&format!("dev kill {manager}"));
    }
    for manager in managers {
        cluster.ok(&format!("dev start {manager}"));
        cluster.until(manager, "locked");
    }
    unlock(&cluster, "manager-1", &second);
    unlock(&cluster, "manager-3", &second);
    eventually("two of three managers form a quorum", || has_quorum(&cluster));
    unlock(&cluster, "manager-2", &second);
    cluster.until("manager-2", "ready");
    assert_eq!(cluster.pids("web").len(), 2, "no task stopped");
    let off = cluster.run("cluster update --autolock off");
    assert_eq!(off.code, 0, "{}", off.describe());
    assert_eq!(managers.map(|manager| locked_with(&cluster, manager)), [None; 3]);
}

#[test]
fn autolocked_manager_leaves_no_plaintext_on_disk_whenever_it_crashes() {
    if !has_root() {
        return;
    }
    let kills = std::env::var("BULKHEAD_TEST_KILLS").map_or(KILLS, |count| count.parse().expect("a count"));
    let cluster = TestCluster::with_fast_failover(1, 0);
    cluster.secret("canary", CANARY);
    let mut unlock_keys = vec![parse(&cluster.ok("cluster update --autolock on"))];
    // After this, whatever was on disk before autolock was enabled is useless.
    cluster.ok("cluster key-ring rotate");
    let mut state = 0x9E37_79B9_u32; // a fixed seed, so the kill times vary but repeat across runs
    for kill in 0..kills {
        state = state.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
        let moment = Duration::from_millis(u64::from(state >> 16) % 1_500);
        let mut changes = cluster.command("cluster unlock-key rotate");
        let mut changes = CommandOutputReader::start(&mut changes);
        let _renewed = cluster.run("cluster key-ring rotate -d"); // a rotation may already be in progress
        let _begun = cluster.run("ca rotate -d");
        thread::sleep(moment); // picks the time of the fault; not a wait for a condition
        cluster.ok("dev kill manager-1");
        // A key may be in use once it has been printed, but never before.
        unlock_keys.extend(changes.finish().iter().filter_map(|line| line.parse().ok()));
        assert_disk_has_no_plaintext(&cluster, &unlock_keys, kill);
        let with = locked_with(&cluster, "manager-1").expect("the key file stays locked");
        let key = unlock_keys.iter().rev().find(|key| key.generation() == with);
        let key = key
            .expect("only keys that an administrator has seen are used")
            .clone();
        cluster.ok("dev start manager-1");
        cluster.until("manager-1", "locked");
        unlock(&cluster, "manager-1", &key);
        cluster.until("manager-1", "ready");
        assert!(cluster.ok("secret ls").contains("canary"), "nothing was lost");
    }
}

/// Asserts that a manager's disk contains no plaintext copy of its private keys, of an unlock key or of the
/// test secret `CANARY`.
fn assert_disk_has_no_plaintext(cluster: &TestCluster, unlock_keys: &[UnlockKey], kill: u32) {
    let mut secrets: Vec<Vec<u8>> = vec![CANARY.to_vec()];
    for key in unlock_keys {
        secrets.push(key.expose().to_vec());
        secrets.push(key.to_text().as_bytes().to_vec());
        if let Ok(file) = open(cluster, "manager-1", Some(key)) {
            let part = file.manager.as_ref().expect("a manager's");
            secrets.extend([part.data_key.to_vec(), part.envelope_key.to_vec()]);
            secrets.extend(part.previous_data_key.iter().map(|key| key.to_vec()));
            secrets.push(file.credentials.key.pkcs8().to_vec());
        }
    }
    let mut found = Vec::new();
    files(&cluster.data("manager-1"), &mut found);
    assert!(found.len() > 3, "{} files", found.len());
    // There are many secrets and the store has tens of megabytes, so search for all in one pass, indexed by
    // their first two bytes.
    let mut begins = vec![Vec::new(); 1 << 16];
    for secret in &secrets {
        begins[usize::from(u16::from_be_bytes([secret[0], secret[1]]))].push(secret.as_slice());
    }
    for (path, content) in found {
        for at in 0..content.len().saturating_sub(1) {
            let pair = u16::from_be_bytes([content[at], content[at + 1]]);
            let held = begins[usize::from(pair)]
                .iter()
                .any(|secret| content[at..].starts_with(secret));
            assert!(!held, "kill {kill}: {} holds a secret at {at}", path.display());
        }
    }
}
