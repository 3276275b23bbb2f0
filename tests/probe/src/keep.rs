//! Reads and writes data that should outlive the task.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::time::Duration;

/// Appends `word`, unless it is empty, to a file in `directory`. Then prints the directory's owner and mode, and
/// its files with their contents.
pub fn keep(directory: &Path, word: &str) {
    if let Err(error) = add(directory, word).and_then(|()| show(directory)) {
        println!("{error}");
        std::process::exit(1)
    }
}

/// Writes an increasing number to the start of the files `0` to `3` in turn, forever. Each file has `mebibytes` MiB.
/// In a consistent copy of the directory, the four numbers differ by at most one.
pub fn count(directory: &Path, mebibytes: u64) {
    let create = |name: &str| {
        let mut file = File::create(directory.join(name))?;
        io::copy(&mut io::repeat(b' ').take(mebibytes << 20), &mut file)?;
        io::Result::Ok(file)
    };
    let files = ["0", "1", "2", "3"].map(|name| create(name).expect("the volume has room"));
    println!("counting");
    for number in 0..u64::MAX {
        for file in &files {
            file.write_all_at(format!("{number:020}").as_bytes(), 0)
                .expect("the file is allocated");
        }
        std::thread::sleep(Duration::from_millis(1));
    }
}

/// Describes a file in one line: mode, owner, whether it is writable, and contents.
pub fn file(path: &Path) -> String {
    let describe = || -> io::Result<String> {
        let facts = fs::metadata(path)?;
        let written = File::options().append(true).open(path);
        let sealed = if written.is_ok() { "open" } else { "sealed" };
        let content = fs::read_to_string(path)?;
        let (uid, gid) = (facts.uid(), facts.gid());
        Ok(format!(
            "{:o} {uid}:{gid} {sealed} {content}",
            facts.mode() & 0o7777
        ))
    };
    format!(
        "{} {}",
        path.display(),
        describe().unwrap_or_else(|error| error.to_string())
    )
}

/// Tries to replace the file at `path`, by writing to it and by renaming each of its parent directories.
/// Describes the results in one line.
pub fn tamper(path: &str) -> String {
    let written =
        fs::write(path, "evil").map_or_else(|error| error.kind().to_string(), |()| "written".to_owned());
    let parents = path.rmatch_indices('/').map(|(end, _)| &path[..end]);
    let moved = parents.filter(|parent| fs::rename(parent, format!("{parent}.moved")).is_ok());
    format!("{path}: {written}, {} parents moved", moved.count())
}

fn add(directory: &Path, word: &str) -> io::Result<()> {
    if word.is_empty() {
        return Ok(());
    }
    let mut file = File::options()
        .append(true)
        .create(true)
        .open(directory.join("kept"))?;
    // With one write, a kill cannot separate a word from its newline.
    file.write_all(format!("{word}\n").as_bytes())?;
    file.sync_all()
}

fn show(directory: &Path) -> io::Result<()> {
    let facts = fs::metadata(directory)?;
    println!("{}:{} {:o}", facts.uid(), facts.gid(), facts.mode() & 0o7777);
    let mut names: Vec<_> = fs::read_dir(directory)?.collect::<io::Result<_>>()?;
    names.sort_by_key(|entry| entry.file_name());
    for entry in names {
        let facts = entry.metadata()?;
        let content = if facts.is_file() {
            fs::read_to_string(entry.path())?.replace('\n', " ")
        } else {
            String::new()
        };
        let name = entry.file_name();
        println!(
            "{} {}:{} {:o} {content}",
            name.display(),
            facts.uid(),
            facts.gid(),
            facts.mode() & 0o7777
        );
    }
    Ok(())
}

/// Creates nested directories, so deep that their full path can exceed `PATH_MAX`.
pub fn deep(directory: &Path, levels: u64) {
    std::env::set_current_dir(directory).expect("the directory exists");
    for _ in 0..levels {
        fs::create_dir("x").expect("create a directory");
        std::env::set_current_dir("x").expect("enter the directory");
    }
    fs::write("bottom", "").expect("write at the bottom");
}

/// Writes to a file until that fails, and prints the number of bytes written.
pub fn fill(path: &Path) {
    let mut file = File::create(path).expect("create a file");
    let mut written = 0;
    let error = loop {
        match file.write(&[1; 64 << 10]) {
            Ok(more) => written += more,
            Err(error) => break error,
        }
    };
    println!("{written}");
    eprintln!("{error}");
}

/// Preallocates as much as possible to a file in `directory`, and prints the size and the error. Then appends to the file
/// forever, slowly enough for a busy host and a small disk.
pub fn hog_disk(directory: &Path) {
    use std::os::fd::AsRawFd;
    let file = File::create(directory.join("hog")).expect("create a file");
    let mut length = 0;
    for step in [16 << 20, 1 << 20, 4_096] {
        // SAFETY: the call reads no memory.
        while unsafe { libc::fallocate(file.as_raw_fd(), 0, length, step) } == 0 {
            length += step;
        }
    }
    let error = io::Error::last_os_error();
    println!("{length} {error}");
    grow(&directory.join("hog"), 256);
}

/// Appends `kibibytes` KiB to a file every few milliseconds. Panics if a write fails.
pub fn grow(path: &Path, kibibytes: u64) {
    let file = File::options().append(true).create(true).open(path);
    let mut file = file.expect("open the file");
    loop {
        io::copy(&mut io::repeat(1).take(kibibytes << 10), &mut file).expect("the disk has room");
        std::thread::sleep(Duration::from_millis(4));
    }
}
