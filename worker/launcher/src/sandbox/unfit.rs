//! Explains why a program of the image could not be executed. The kernel gives only an error number; the file's first bytes tell more.

use super::confine::beginning;
use rustix::fs::{Access, access};
use std::ffi::{CStr, OsStr};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

/// Of a program, to see what it needs.
const FIRST_BYTES: u64 = 4_096;
/// The processors that images are made for, as programs name them (`e_machine` of elf(5)), and what images and the compiler call them.
const MACHINES: [(u16, &str, &str); 7] = [
    (3, "386", "x86"),
    (21, "ppc64le", "powerpc64"),
    (22, "s390x", "s390x"),
    (40, "arm", "arm"),
    (62, "amd64", "x86_64"),
    (183, "arm64", "aarch64"),
    (243, "riscv64", "riscv64"),
];

/// What is wrong with the program at this path, if it is there and something is.
pub(super) fn reason(program: &CStr) -> Option<String> {
    let path = Path::new(OsStr::from_bytes(program.to_bytes()));
    if path.is_dir() {
        return Some("it is a folder".to_owned());
    }
    if path.exists() && access(path, Access::EXEC_OK).is_err() {
        return Some("nobody may execute it: give it the mode 755 in the image".to_owned());
    }
    let path = std::path::absolute(path).ok()?;
    let begin = beginning(path.as_path(), FIRST_BYTES).ok()??;
    match (begin.strip_prefix(b"#!"), begin.strip_prefix(b"\x7fELF")) {
        (Some(line), _) => {
            let line = line.split(|byte| *byte == b'\n').next()?.trim_ascii_start();
            let name = line.split(|byte| matches!(byte, b' ' | b'\t')).next()?;
            let windows = match name.ends_with(b"\r") {
                true => ": the script has the line ends of Windows",
                false => "",
            };
            missing(name).map(|it| it + windows)
        }
        (_, Some(elf)) => other_machine(&begin).or_else(|| {
            // Program headers are followed by the loader's path, which ends with a zero.
            let loader = |text: &&[u8]| text.starts_with(b"/") && text.windows(3).any(|part| part == b"/ld");
            missing(elf.split(|byte| *byte == 0).find(loader)?)
        }),
        _ => Some(
            "it is no program, and no script whose first line names its shell, like #!/bin/sh".to_owned(),
        ),
    }
}

/// The interpreter of a script, or the loader that a dynamic program names, where it is not there. The kernel says of both that there is
/// no such file.
fn missing(name: &[u8]) -> Option<String> {
    let absent = !name.is_empty() && !Path::new(OsStr::from_bytes(name)).exists();
    absent.then(|| {
        let name = String::from_utf8_lossy(name);
        format!("it needs {name:?}, which the image does not have")
    })
}

fn other_machine(program: &[u8]) -> Option<String> {
    let wanted = u16::from_le_bytes([*program.get(18)?, *program.get(19)?]);
    let (_, name, machine) = MACHINES.iter().find(|(number, ..)| *number == wanted)?;
    (*machine != std::env::consts::ARCH).then(|| format!("it is a program for other processors: {name}"))
}
