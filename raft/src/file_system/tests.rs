use std::path::PathBuf;

use super::*;

/// A simulator that enumerates every possible sequence of disk crash outcomes, depth first.
#[derive(Default)]
pub(crate) struct ExhaustiveCrashSimulator {
    path: Vec<(usize, usize)>, // (chosen option, number of options)
    at: usize,
}

impl ExhaustiveCrashSimulator {
    pub(crate) fn pick(&mut self, below: usize) -> usize {
        if self.at == self.path.len() {
            self.path.push((0, below));
        }
        let (picked, of) = self.path[self.at];
        assert_eq!(of, below, "the same choices must be offered on each walk");
        self.at += 1;
        picked
    }

    /// Moves to the next sequence of crash outcomes. Returns `false` if none is left.
    pub(crate) fn advance(&mut self) -> bool {
        self.at = 0;
        while let Some((picked, of)) = self.path.pop() {
            if picked + 1 < of {
                self.path.push((picked + 1, of));
                return true;
            }
        }
        false
    }
}

/// Returns a callback that picks pseudorandom crash outcomes from a seed (SplitMix64: Steele, Lea, Flood
/// 2014).
pub(crate) fn seeded_chooser(seed: u64) -> impl FnMut(usize) -> usize {
    let mut state = seed;
    move |below| {
        state = state.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mut mixed = state;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        mixed ^= mixed >> 31;
        let picked = mixed % (below.max(1) as u64);
        usize::try_from(picked).expect("below a usize")
    }
}

fn store() -> PathBuf {
    PathBuf::from("/store")
}

fn create(fs: &dyn FileSystem, name: &str, content: &[u8]) -> Box<dyn OpenFile> {
    let file = fs
        .open(&store().join(name), OpenMode::CreateNew)
        .expect("a new file");
    file.write_all_at(content, 0).expect("a write");
    file
}

fn content(fs: &dyn FileSystem, name: &str) -> Option<Vec<u8>> {
    read_file(fs, &store().join(name), 1 << 20).ok()
}

#[test]
fn crash_during_atomic_file_replacement_leaves_old_or_new_content() {
    let old = vec![b'o'; 1500];
    let new = vec![b'n'; 1700];
    let mut choices = ExhaustiveCrashSimulator::default();
    let (mut states, mut olds) = (0, 0);
    loop {
        let fs = SimFileSystem::new();
        fs.create_directory(&store()).expect("a directory");
        replace_file(&fs, &store().join("key"), &old).expect("the first content");
        // The replacement without its last step: power is lost before the directory is synced.
        let file = create(&fs, "key.new", &new);
        file.sync_data().expect("a sync");
        fs.rename(&store().join("key.new"), &store().join("key"))
            .expect("a rename");
        fs.crash(&mut |below| choices.pick(below));
        let found = content(&fs, "key").expect("the old or the new content exists");
        assert!(found == old || found == new);
        olds += usize::from(found == old);
        states += 1;
        if !choices.advance() {
            break;
        }
    }
    assert!(
        0 < olds && olds < states,
        "both outcomes must have been reached: {olds} of {states}"
    );
}

#[test]
fn simulated_disk_tears_unsynced_write_at_sector_boundaries() {
    let mut seen = std::collections::BTreeSet::new();
    for seed in 0..200 {
        let fs = SimFileSystem::new();
        fs.create_directory(&store()).expect("a directory");
        let file = create(&fs, "log", &[1; 1024]);
        file.sync_data().expect("a sync");
        fs.sync_directory(&store()).expect("a sync");
        file.write_all_at(&[2; 1024], 0).expect("a write");
        fs.crash(&mut seeded_chooser(seed));
        let found = content(&fs, "log").expect("the name was synced");
        assert_eq!(found.len(), 1024);
        for sector in found.chunks(512) {
            assert!(
                sector.iter().all(|byte| *byte == sector[0]),
                "a sector is written atomically"
            );
        }
        seen.insert((found[0], found[1023]));
    }
    assert_eq!(
        seen.into_iter().collect::<Vec<_>>(),
        [(1, 1), (1, 2), (2, 1), (2, 2)]
    );
}

#[test]
fn unsynced_directory_entry_can_be_lost_in_crash() {
    let mut outcomes = [false; 2];
    for seed in 0..20 {
        let fs = SimFileSystem::new();
        fs.create_directory(&store()).expect("a directory");
        create(&fs, "segment", b"x").sync_data().expect("a sync");
        fs.crash(&mut seeded_chooser(seed));
        outcomes[usize::from(content(&fs, "segment").is_some())] = true;
    }
    assert_eq!(outcomes, [true, true]);
}

#[test]
fn simulated_crash_invalidates_open_files_and_locks() {
    let fs = SimFileSystem::new();
    fs.create_directory(&store()).expect("a directory");
    let file = create(&fs, "log", b"x");
    let lock = fs.lock(&store()).expect("a lock");
    fs.crash(&mut seeded_chooser(1));
    assert!(file.write_all_at(b"ghost", 0).is_err());
    let again = fs.lock(&store()).expect("a crash releases the lock");
    drop(lock); // must not release the new lock
    assert_eq!(
        fs.lock(&store()).expect_err("held").kind(),
        io::ErrorKind::WouldBlock
    );
    drop(again);
    fs.lock(&store()).expect("free again");
}

#[test]
fn full_disk_rejects_only_writes_that_need_space() {
    let fs = SimFileSystem::new();
    fs.create_directory(&store()).expect("a directory");
    let file = create(&fs, "log", &[0; 100]);
    fs.set_capacity(Some(150));
    assert_eq!(fs.free_bytes(&store()).expect("a size"), 50);
    file.write_all_at(&[1; 100], 0)
        .expect("preallocated space stays usable");
    let error = file.write_all_at(&[1; 100], 100).expect_err("no space");
    assert_eq!(error.kind(), io::ErrorKind::StorageFull);
    fs.set_fault(DiskFault::WriteError);
    assert!(file.sync_data().is_err());
}

#[test]
fn simulated_disk_space_is_freed_after_durable_unlink_and_close() {
    let fs = SimFileSystem::new();
    fs.create_directory(&store()).expect("create");
    let first = create(&fs, "first", &[1; 600]);
    first.sync_data().expect("sync");
    fs.sync_directory(&store()).expect("sync");
    fs.set_capacity(Some(1_000));
    let second = create(&fs, "second", &[]);
    let fits = |file: &dyn OpenFile| file.write_all_at(&[2; 600], 0).is_ok();

    fs.unlink(&store().join("first")).expect("unlink");
    assert!(!fits(&*second), "a crash may bring its name back");
    let crashed = fs.fork();
    crashed.crash(&mut |_| 0);
    assert_eq!(content(&crashed, "first"), Some(vec![1; 600]));

    fs.sync_directory(&store()).expect("sync");
    assert!(!fits(&*second), "the file is still open");
    let mut there = [0; 600];
    first
        .read_exact_at(&mut there, 0)
        .expect("the file is still open");
    assert_eq!(there, [1; 600]);
    drop(first);
    assert!(fits(&*second));
}

#[test]
fn real_and_simulated_file_systems_agree() {
    let directory = std::env::temp_dir().join(format!("bulkhead-fs-{}", std::process::id()));
    let sim = SimFileSystem::new();
    let systems: [&dyn FileSystem; 2] = [&RealFileSystem, &sim];
    for fs in systems {
        fs.create_directory(&directory).expect("a directory");
        fs.create_directory(&directory)
            .expect("the operation is idempotent");
        let path = directory.join("a");
        let missing = fs.open(&path, OpenMode::Write).expect_err("not there");
        assert_eq!(missing.kind(), io::ErrorKind::NotFound);
        let file = fs.open(&path, OpenMode::CreateNew).expect("a new file");
        let twice = fs.open(&path, OpenMode::CreateNew).expect_err("there already");
        assert_eq!(twice.kind(), io::ErrorKind::AlreadyExists);
        assert!(file.is_empty().expect("a size"));
        file.write_all_at(b"hello", 3)
            .expect("a write past the end fills with zeros");
        assert_eq!(read_file(fs, &path, 8).expect("content"), b"\0\0\0hello");
        assert_eq!(
            read_file(fs, &path, 7).expect_err("too large").kind(),
            io::ErrorKind::FileTooLarge
        );
        let short = file.read_exact_at(&mut [0; 9], 0).expect_err("too short");
        assert_eq!(short.kind(), io::ErrorKind::UnexpectedEof);
        assert_eq!(file.len().expect("a size"), 8);
        replace_file(fs, &path, b"new").expect("a replacement");
        replace_file(fs, &path, b"newer").expect("another");
        assert_eq!(fs.list(&directory).expect("names"), ["a"]);
        assert_eq!(read_file(fs, &path, 8).expect("content"), b"newer");
        assert!(
            fs.open(&path, OpenMode::Read)
                .expect("a file")
                .write_all_at(b"x", 0)
                .is_err()
        );
        let lock = fs.lock(&directory).expect("a lock");
        assert_eq!(
            fs.lock(&directory).expect_err("held").kind(),
            io::ErrorKind::WouldBlock
        );
        drop(lock);
        fs.lock(&directory).expect("free again");
        fs.unlink(&path).expect("an unlink");
        assert_eq!(fs.list(&directory).expect("names"), Vec::<String>::new());
        assert!(fs.free_bytes(&directory).expect("a size") > 0);
    }
    std::fs::remove_dir(&directory).expect("the directory is empty");
}

#[test]
fn killed_process_cannot_rename_files_on_simulated_disk() {
    let disk = SimFileSystem::new();
    let before = disk.mounted();
    before.create_directory(Path::new("/d")).expect("made");
    before.open(Path::new("/d/a"), OpenMode::CreateNew).expect("made");
    disk.kill();
    before
        .rename(Path::new("/d/a"), Path::new("/d/b"))
        .expect_err("the process was killed");
    let now = disk.mounted();
    assert_eq!(now.list(Path::new("/d")).expect("there"), ["a"]);
    now.rename(Path::new("/d/a"), Path::new("/d/b")).expect("alive");
}
