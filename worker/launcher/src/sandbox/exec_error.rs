//! Explains why a binary in the image could not be executed. The kernel returns only an errno; the file's
//! header tells more.
//!
//! The explanation becomes part of the task's status, which every viewer can read. It therefore quotes only files
//! of the image, and never a secret or a file that a task may have written.

use super::confine::read_prefix;
use bulkhead_launcher_protocol::message::TaskSpec;
use rustix::fs::{Access, access};
use std::ffi::{CStr, OsStr};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

/// The number of bytes read from the start of an executable to find out why it cannot be executed.
const HEADER_BYTES: u64 = 4_096;
/// The known architectures: `e_machine` from elf(5), the OCI name, and the Rust name.
const MACHINES: [(u16, &str, &str); 7] = [
    (3, "386", "x86"),
    (21, "ppc64le", "powerpc64"),
    (22, "s390x", "s390x"),
    (40, "arm", "arm"),
    (62, "amd64", "x86_64"),
    (183, "arm64", "aarch64"),
    (243, "riscv64", "riscv64"),
];

/// Returns a description of why the file `executable` cannot be executed. Returns `None` if the file does not
/// exist or no problem is found.
pub(super) fn diagnose(executable: &CStr, spec: &TaskSpec) -> Option<String> {
    let path = Path::new(OsStr::from_bytes(executable.to_bytes()));
    if path.is_dir() {
        return Some("the path is a directory".to_owned());
    }
    if path.exists() && access(path, Access::EXEC_OK).is_err() {
        return Some("the file is not executable: set its mode to 755 in the image".to_owned());
    }
    let path = path.canonicalize().ok()?;
    let may_quote = is_in_image(&path, spec);
    let header = read_prefix(path.as_path(), HEADER_BYTES).ok()??;
    match (header.strip_prefix(b"#!"), header.strip_prefix(b"\x7fELF")) {
        (Some(line), _) => {
            let line = line.split(|byte| *byte == b'\n').next()?.trim_ascii_start();
            let name = line.split(|byte| matches!(byte, b' ' | b'\t')).next()?;
            let windows = if name.ends_with(b"\r") {
                ": the script has Windows line endings"
            } else {
                ""
            };
            missing_interpreter(name, may_quote).map(|message| message + windows)
        }
        (_, Some(elf)) => wrong_architecture(&header).or_else(|| {
            // The program headers are followed by the loader's NUL-terminated path.
            let loader = |text: &&[u8]| text.starts_with(b"/") && text.windows(3).any(|part| part == b"/ld");
            missing_interpreter(elf.split(|byte| *byte == 0).find(loader)?, may_quote)
        }),
        _ => {
            Some("the file is neither a binary nor a script with a shebang line such as #!/bin/sh".to_owned())
        }
    }
}

/// Returns whether the canonical `path` is outside the task's volumes, bind mounts, secrets and configs.
fn is_in_image(path: &Path, spec: &TaskSpec) -> bool {
    let volumes = spec.volumes.iter().map(|mount| mount.path.as_str());
    let bind_mounts = spec.bind_mounts.iter().map(|mount| mount.path.as_str());
    let files = spec.secrets.iter().map(|file| file.path.as_str());
    let mounts = volumes.chain(bind_mounts).chain(files).chain(["/run/secrets"]);
    let mut mounts = mounts.filter_map(|mount| Path::new(mount).canonicalize().ok());
    !mounts.any(|mount| path.starts_with(mount))
}

/// Reports a missing script interpreter or dynamic loader. The kernel returns only ENOENT for both.
fn missing_interpreter(name: &[u8], may_quote: bool) -> Option<String> {
    let absent = !name.is_empty() && !Path::new(OsStr::from_bytes(name)).exists();
    absent.then(|| {
        if may_quote {
            let name = String::from_utf8_lossy(name);
            format!("the file needs {name:?}, which is missing from the image")
        } else {
            "the file needs an interpreter or a loader that is missing from the image".to_owned()
        }
    })
}

fn wrong_architecture(elf_header: &[u8]) -> Option<String> {
    let wanted = u16::from_le_bytes([*elf_header.get(18)?, *elf_header.get(19)?]);
    let (_, name, machine) = MACHINES.iter().find(|(number, ..)| *number == wanted)?;
    (*machine != std::env::consts::ARCH).then(|| format!("the binary is for another architecture: {name}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec::tests::valid_spec;
    use bulkhead_launcher_protocol::message::SecretFile;
    use std::ffi::CString;
    use std::os::unix::fs::{PermissionsExt as _, symlink};

    #[test]
    fn missing_interpreter_error_never_reveals_the_contents_of_a_secret() {
        let directory = tempfile::tempdir().expect("a directory");
        let [script, link] = ["script", "link"].map(|name| directory.path().join(name));
        std::fs::write(&script, "#!/hunter2\n").expect("writable");
        std::fs::set_permissions(&script, std::fs::Permissions::from_mode(0o755)).expect("our file");
        symlink(&script, &link).expect("writable");
        let link = CString::new(link.as_os_str().as_bytes()).expect("no NUL byte");
        let mut spec = valid_spec();
        assert!(diagnose(&link, &spec).expect("a reason").contains("hunter2"));
        spec.secrets.push(SecretFile {
            path: script.display().to_string(),
            ..Default::default()
        });
        assert!(!diagnose(&link, &spec).expect("a reason").contains("hunter2"));
    }
}
