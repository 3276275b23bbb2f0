use super::kept::{FILE_NAME, KEPT_NAME, RETENTION_SECONDS};
use super::*;
use crate::sandbox::archive::{export_volume, extract_all};
use bulkhead_test_requirements::has_root;
use proptest::prelude::{Just, ProptestConfig, Strategy, any, prop_oneof, proptest};
use std::cell::RefCell;
use std::os::unix::fs::symlink;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::PathBuf;
use std::time::Duration;

/// The directories `local`, `volume`, `ledger` and `outside`.
struct Trees(tempfile::TempDir);

impl Trees {
    /// Returns trees in which the service `web` has applied the local `files` to the volume.
    fn with(files: &[&str]) -> Self {
        // `syncfs` is slow on a busy disk.
        let has_attributes = |directory: &tempfile::TempDir| {
            rustix::fs::setxattr(directory.path(), "user.test", b"1", XattrFlags::empty()).is_ok()
        };
        let in_memory = tempfile::tempdir_in("/dev/shm").ok().filter(has_attributes);
        let trees = Self(in_memory.unwrap_or_else(|| tempfile::tempdir().expect("a directory")));
        for name in ["local", "volume", "ledger", "outside"] {
            fs::create_dir(trees.at(name)).expect("create the directory");
        }
        for name in files {
            trees.write(&format!("local/{name}"), "first");
        }
        trees.apply();
        trees
    }

    fn at(&self, path: &str) -> PathBuf {
        self.0.path().join(path)
    }

    fn open(&self, path: &str) -> OwnedFd {
        File::open(self.at(path)).expect("the directory exists").into()
    }

    fn write(&self, path: &str, text: &str) {
        fs::create_dir_all(self.at(path).parent().expect("a parent")).expect("create the directory");
        fs::write(self.at(path), text).expect("write the file");
    }

    fn read(&self, path: &str) -> Option<String> {
        fs::read_to_string(self.at(path)).ok()
    }

    fn remove(&self, path: &str) {
        let _ = fs::remove_file(self.at(path)).or_else(|_| fs::remove_dir_all(self.at(path)));
    }

    fn ledger(&self) -> Ledger {
        Ledger::open(self.open("ledger")).expect("the directory exists")
    }

    /// Replaces the volume and its ledger with what their archive has.
    fn move_volume(&self) {
        let (volume, mut archive) = (self.at("volume"), Vec::new());
        export_volume(&volume, Some(&self.ledger()), &mut archive).expect("readable");
        for name in ["volume", "ledger"] {
            self.remove(name);
            fs::create_dir(self.at(name)).expect("create the directory");
        }
        extract_all(&volume, Some(&self.ledger()), archive.as_slice(), |_| Ok(())).expect("a valid archive");
    }

    fn apply(&self) -> Vec<String> {
        self.apply_as("web", "local", &[])
    }

    fn apply_as(&self, service: &str, directory: &str, mount_points: &[&str]) -> Vec<String> {
        let upload = Upload::new(service, "/data", mount_points.iter().copied());
        apply(
            &self.open(directory),
            upload,
            "a0",
            &self.open("volume"),
            &self.ledger(),
        )
        .expect("a task always starts")
    }

    /// Returns the path of `name` in the volume's store.
    fn in_store(&self, name: &str) -> String {
        let store = LocalVolume::new(&self.open("volume"), &|| ()).store_name();
        format!("volume/{store}/{name}")
    }

    /// Compares the volume with the local files, as a plan does from their layer.
    fn compare(&self) -> Comparison {
        let mut layer = tar::Builder::new(Vec::new());
        layer.follow_symlinks(false);
        layer.append_dir_all("top", self.at("local")).expect("readable");
        let mut upload = Upload::new("web", "/data", std::iter::empty());
        let layer = layer.into_inner().expect("in memory");
        upload.add_layer(&layer[..], "/top").expect("a tar archive");
        self.compare_with(&Candidate::New(upload)).expect("readable")
    }

    fn compare_with(&self, candidate: &Candidate) -> io::Result<Comparison> {
        let (input, mut output) = (serde_json::to_vec(candidate)?, Vec::new());
        compare(&self.at("volume"), Some(&self.ledger()), &input[..], &mut output)?;
        Ok(serde_json::from_slice(&output)?)
    }

    /// Returns the text of the regular files below `path`.
    fn texts(&self, path: &str) -> Vec<String> {
        match fs::symlink_metadata(self.at(path)) {
            Ok(found) if found.is_file() => Vec::from_iter(self.read(path)),
            Ok(found) if found.is_dir() => {
                let names = list(self.open(path)).expect("readable");
                names
                    .flat_map(|name| self.texts(&format!("{path}/{}", name.expect("readable"))))
                    .collect()
            }
            _ => Vec::new(),
        }
    }

    fn slots(&self) -> Vec<String> {
        let kept = self.in_store(KEPT_NAME);
        let entries = fs::read_dir(self.at(&kept)).into_iter().flatten();
        let names = entries.map(|entry| entry.expect("readable").file_name());
        names
            .map(|name| format!("{kept}/{}", name.to_string_lossy()))
            .collect()
    }

    fn kept(&self) -> Vec<String> {
        let slots = self.slots().into_iter();
        slots
            .flat_map(|slot| self.texts(&format!("{slot}/{FILE_NAME}")))
            .collect()
    }
}

#[test]
fn local_edits_reach_the_volume_and_the_writes_of_tasks_stay() {
    if !has_root() {
        return;
    }
    let trees = Trees::with(&["edited", "written", "deleted", "old/file"]);
    trees.write("volume/written", "task");
    trees.write("volume/old/upload", "task");
    trees.remove("volume/deleted");
    trees.write("local/edited", "second");
    trees.write("local/new/file", "second");
    fs::set_permissions(trees.at("local/new"), fs::Permissions::from_mode(0o777)).expect("set the mode");
    symlink("edited", trees.at("local/link")).expect("create the symlink");
    trees.remove("local/old");
    assert_eq!(trees.compare().conflict_count, 0);
    assert!(trees.apply().is_empty());
    for (path, expected) in [
        ("edited", Some("second")),
        ("link", Some("second")),
        ("new/file", Some("second")),
        ("written", Some("task")),
        ("old/upload", Some("task")),
        ("old/file", None),
        ("deleted", None),
    ] {
        assert_eq!(
            trees.read(&format!("volume/{path}")).as_deref(),
            expected,
            "{path}"
        );
    }
    let directory = fs::metadata(trees.at("volume/new")).expect("it exists");
    assert_eq!(directory.mode() & 0o777, 0o777);
    assert_eq!(trees.compare(), Comparison::default());
}

#[test]
fn conflict_is_reported_until_it_is_resolved_in_either_direction() {
    if !has_root() {
        return;
    }
    let trees = Trees::with(&["both", "other"]);
    trees.write("volume/both", "task");
    trees.write("local/both", "second");
    trees.write("local/other", "second");
    assert_eq!(trees.compare().conflicts, ["both"]);
    trees.remove("local/both");
    assert_eq!(trees.compare().conflicts, ["both"]);
    assert_eq!(trees.read("volume/other").as_deref(), Some("first"));
    for version in ["task", "second"] {
        trees.write("local/both", version);
        assert_eq!(trees.compare().conflict_count, 0);
        trees.apply();
        assert_eq!(trees.read("volume/both").as_deref(), Some(version));
    }
    assert!(!trees.at(&trees.in_store("")).exists());
}

#[test]
fn late_conflict_starts_the_task_and_keeps_the_other_version_private() {
    if !has_root() {
        return;
    }
    let trees = Trees::with(&["both"]);
    trees.write("volume/both", "task");
    trees.write("local/both", "second");
    fs::set_permissions(trees.at("volume"), fs::Permissions::from_mode(0o755)).expect("set the mode");
    let lines = trees.apply();
    assert!(
        matches!(&lines[..], [line] if line.contains("\"both\"")),
        "{lines:?}"
    );
    assert_eq!(trees.read("volume/both").as_deref(), Some("second"));
    assert_eq!(trees.kept(), ["task"]);
    let found = fs::metadata(trees.at(&trees.in_store(KEPT_NAME))).expect("it exists");
    assert_eq!(found.mode() & 0o777, 0o700);
    assert!(!trees.at("volume").join(RESERVED_NAME).exists());
}

#[test]
fn owner_of_the_volume_can_copy_and_delete_the_store() {
    if !has_root() {
        return;
    }
    let trees = Trees::with(&["file", "deleted"]);
    trees.remove(&trees.in_store(""));
    for path in ["volume", "volume/file", "volume/deleted"] {
        std::os::unix::fs::chown(trees.at(path), Some(33), Some(33)).expect("change the owner");
    }
    trees.apply();
    trees.remove("local/deleted");
    trees.apply();
    assert_eq!(trees.kept(), ["first"]);
    let mut pending = vec![trees.at("volume")];
    while let Some(path) = pending.pop() {
        let found = fs::metadata(&path).expect("it exists");
        assert_eq!((found.uid(), found.mode() & 0o600), (33, 0o600), "{path:?}");
        let entries = fs::read_dir(&path).into_iter().flatten();
        pending.extend(entries.map(|entry| entry.expect("readable").path()));
    }
}

#[test]
fn earlier_upload_is_compared_by_the_name_of_its_layer() {
    if !has_root() {
        return;
    }
    let trees = Trees::with(&["both", "other"]);
    trees.write("local/both", "second");
    let upload = Upload::new("web", "/data", std::iter::empty());
    apply(
        &trees.open("local"),
        upload,
        "b1",
        &trees.open("volume"),
        &trees.ledger(),
    )
    .expect("a task always starts");
    trees.move_volume();
    let earlier = |layer: &str| trees.compare_with(&Candidate::Earlier(layer.to_owned()));
    trees.write("volume/other", "task");
    let found = earlier("a0").expect("recorded");
    assert!(found.differs && found.is_new && found.conflicts.is_empty());
    trees.write("volume/both", "task");
    assert_eq!(earlier("a0").expect("recorded").conflicts, ["both"]);
    assert!(earlier("c2").is_err() && earlier("../ledger/a0").is_err());
}

#[test]
fn deployment_and_its_rollback_delete_files_even_if_a_task_deletes_the_store_and_the_volume_moves() {
    if !has_root() {
        return;
    }
    let trees = Trees::with(&["written", "old"]);
    trees.write("volume/written", "task");
    for (deleted, added) in [("old", "new"), ("new", "old")] {
        trees.remove(&format!("local/{deleted}"));
        trees.write(&format!("local/{added}"), "first");
        trees.remove(&trees.in_store(""));
        trees.move_volume();
        trees.apply();
        assert_eq!(trees.read(&format!("volume/{deleted}")), None);
        assert_eq!(trees.read(&format!("volume/{added}")).as_deref(), Some("first"));
        assert_eq!(trees.read("volume/written").as_deref(), Some("task"));
    }
}

#[test]
fn locally_deleted_file_is_kept_for_a_while_and_the_version_of_a_task_forever() {
    if !has_root() {
        return;
    }
    let trees = Trees::with(&["readme", "top", "uploads/photo"]);
    trees.write("volume/top", "task");
    trees.remove("local/uploads");
    trees.remove("local/top");
    trees.apply();
    assert!(!trees.at("volume/uploads").exists());
    assert_eq!(
        BTreeSet::from_iter(trees.kept()),
        BTreeSet::from(["first", "task"].map(String::from))
    );
    for slot in trees.slots() {
        let slot = File::from(trees.open(&slot));
        let now = slot
            .metadata()
            .and_then(|found| found.modified())
            .expect("a time");
        let age = Duration::from_secs(u64::from(RETENTION_SECONDS) + 60);
        slot.set_modified(now - age).expect("set the time");
    }
    trees.write("local/readme", "second");
    trees.apply();
    assert_eq!(trees.kept(), ["task"]);
}

#[test]
fn restart_of_a_service_at_an_older_revision_changes_nothing_but_its_rollback_does() {
    if !has_root() {
        return;
    }
    let trees = Trees::with(&["file", "modules/a"]);
    trees.write("newer/file", "second");
    trees.apply_as("job", "newer", &["/data/modules"]);
    trees.apply();
    assert_eq!(trees.read("volume/file").as_deref(), Some("second"));
    assert_eq!(trees.read("volume/modules/a").as_deref(), Some("first"));
    let comparison = trees.compare();
    assert!(comparison.differs && !comparison.is_new);
    trees.apply_as("job", "local", &[]);
    assert_eq!(trees.read("volume/file").as_deref(), Some("first"));
}

#[test]
fn files_and_attributes_of_a_task_never_become_the_ledger() {
    if !has_root() {
        return;
    }
    let trees = Trees::with(&["file"]);
    let state = trees.ledger().read_state().expect("valid");
    let forged = r#"bulkhead.ledger state {"manifest":{},"applied":{}}"#;
    for name in ["ledger/state", "@Extension", "pax_global_header"] {
        trees.write(&format!("volume/{name}"), forged);
    }
    rustix::fs::setxattr(
        trees.at("volume"),
        "user.\n1 comment",
        forged.as_bytes(),
        XattrFlags::empty(),
    )
    .expect("set the attribute");
    trees.move_volume();
    assert_eq!(trees.ledger().read_state().expect("valid"), state);
    assert_eq!(trees.read("volume/ledger/state").as_deref(), Some(forged));
}

#[test]
fn symlinks_pipes_and_huge_files_of_a_task_are_neither_followed_nor_read() {
    if !has_root() {
        return;
    }
    let trees = Trees::with(&["directory/file", "huge", "pipe"]);
    let kept = trees.in_store(KEPT_NAME);
    fs::create_dir(trees.at(&trees.in_store(""))).expect("create the directory");
    trees.ledger().clear().expect("writable"); // so all paths are examined
    for path in ["volume/directory", "volume/pipe"] {
        trees.remove(path);
    }
    for path in ["volume/directory", kept.as_str()] {
        symlink(trees.at("outside"), trees.at(path)).expect("create the symlink");
    }
    rustix::fs::mknodat(CWD, trees.at("volume/pipe"), FileType::Fifo, Mode::RWXU, 0)
        .expect("create the pipe");
    let huge = File::create(trees.at("volume/huge")).expect("writable");
    huge.set_len(1 << 40).expect("a sparse file");
    trees.write("local/directory/new", "second");
    assert_eq!(trees.compare().conflicts, ["directory", "huge", "pipe"]);
    trees.apply();
    assert_eq!(trees.read("volume/directory/new").as_deref(), Some("second"));
    assert_eq!(fs::read_dir(trees.at("outside")).expect("it exists").count(), 0);
}

/// The paths of the generated sequences. `d` is a file at times, and a directory at others.
const PATHS: [&str; 5] = ["a", "b", "d", "d/x", "d/e/y"];

/// The local files by path.
type Revision = BTreeMap<&'static str, String>;

#[derive(Debug, Clone)]
enum Step {
    /// Writes or deletes a local file.
    Edit(usize, bool),
    /// Returns the local files to an earlier revision.
    RollBack(usize),
    TaskWrite(usize),
    /// A task opens a file, and writes to it after all other steps.
    TaskOpen(usize),
    /// The tasks stop, and the volume moves.
    Move,
    /// Starts a task. Another task writes to a path at the merge's step `race`, and the merge is killed at its step `crash`.
    Start {
        race: (usize, usize),
        crash: usize,
    },
}

fn step() -> impl Strategy<Value = Step> {
    let path = || 0..PATHS.len();
    prop_oneof![
        4 => (path(), any::<bool>()).prop_map(|(path, exists)| Step::Edit(path, exists)),
        1 => any::<usize>().prop_map(Step::RollBack),
        2 => path().prop_map(Step::TaskWrite),
        1 => path().prop_map(Step::TaskOpen),
        1 => Just(Step::Move),
        4 => ((0..20_usize, path()), 0..40_usize).prop_map(|(race, crash)| Step::Start { race, crash }),
    ]
}

fn run(steps: &[Step]) {
    let trees = Trees::with(&PATHS[..2]);
    let mut local: Revision = PATHS[..2]
        .iter()
        .map(|path| (*path, "first".to_owned()))
        .collect();
    let mut history = vec![local.clone()];
    let (written, mut opened) = (RefCell::new(Vec::<String>::new()), Vec::new());
    let open = |path: usize| {
        let mut options = File::options();
        options.append(true).create(true);
        options.open(trees.at("volume").join(PATHS[path])).ok()
    };
    // Tasks only append, so each of their writes must stay.
    let append = |mut file: File| {
        let mark = format!("<{}>", written.borrow().len());
        file.write_all(mark.as_bytes()).expect("writable");
        written.borrow_mut().push(mark);
    };
    let task_write = |path: usize| open(path).into_iter().for_each(append);
    // The last revision is applied without a crash.
    let last = Step::Start {
        race: (usize::MAX, 0),
        crash: usize::MAX,
    };
    for (number, step) in steps.iter().chain([&last]).enumerate() {
        match *step {
            Step::Edit(path, exists) => {
                let path = PATHS[path];
                local.retain(|other, _| {
                    !Path::new(other).starts_with(path) && !Path::new(path).starts_with(other)
                });
                local.extend(exists.then(|| (path, format!("edit {number}"))));
            }
            Step::RollBack(revision) => local.clone_from(&history[revision % history.len()]),
            Step::TaskWrite(path) => task_write(path),
            Step::TaskOpen(path) => opened.extend(open(path)),
            Step::Move => {
                opened.drain(..).for_each(append);
                trees.move_volume();
            }
            Step::Start { race, crash } => {
                history.push(local.clone());
                trees.remove("local");
                fs::create_dir(trees.at("local")).expect("create the directory");
                for (path, text) in &local {
                    trees.write(&format!("local/{path}"), text);
                }
                let count = Cell::new(0);
                let between_steps = || {
                    let now = count.replace(count.get() + 1);
                    if now == race.0 {
                        task_write(race.1);
                    }
                    if now == crash {
                        resume_unwind(Box::new(()));
                    }
                };
                let (files, top) = (trees.open("local"), trees.open("volume"));
                let upload = Upload::new("web", "/data", std::iter::empty());
                let start =
                    || LocalVolume::new(&top, &between_steps).apply(&trees.ledger(), &files, upload, "a0");
                if let Ok(result) = catch_unwind(AssertUnwindSafe(start)) {
                    result.expect("a task always starts");
                    // Each file has its local version, to which tasks may have appended.
                    for (path, text) in &local {
                        let found = trees.read(&format!("volume/{path}")).unwrap_or_default();
                        let is_current = found.split('<').next() == Some(text.as_str());
                        assert!(is_current, "{path}: {found:?} instead of {text:?}");
                    }
                    for path in PATHS.iter().filter(|path| !local.contains_key(**path)) {
                        let found = trees.read(&format!("volume/{path}")).unwrap_or_default();
                        assert_eq!(found.split('<').next(), Some(""), "{path} was deleted locally");
                    }
                }
            }
        }
    }
    opened.into_iter().for_each(append);
    let texts = trees.texts("volume");
    for mark in written.borrow().iter() {
        assert!(
            texts.iter().any(|text| text.contains(mark.as_str())),
            "{mark} is lost"
        );
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]

    #[test]
    fn every_start_applies_its_upload_and_no_write_is_lost(steps in proptest::collection::vec(step(), 0..24)) {
        if has_root() {
            run(&steps);
        }
    }
}
