//! Finds the host's restic and the files that it needs. They take the place of an image in the task of a backup job.

use std::io;
use std::path::Path;
use std::process::Command;

/// The path of restic in a task.
pub const BINARY_PATH: &str = "/usr/bin/restic";
/// The directory of restic's libraries in a task.
pub const LIBRARY_DIRECTORY: &str = "/lib";
/// The paths at which a host may have restic, in order of preference.
const HOST_BINARIES: [&str; 2] = ["/usr/local/bin/restic", BINARY_PATH];
/// The dynamic linkers of glibc. A position-independent restic needs one even if it lists no library.
const DYNAMIC_LINKERS: [&str; 2] = ["/lib64/ld-linux-x86-64.so.2", "/lib/ld-linux-aarch64.so.1"];
/// The CA certificates of Debian, Fedora and SUSE. A task has them at the first path.
const CA_BUNDLES: [&str; 3] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem",
    "/etc/ssl/ca-bundle.pem",
];

/// Returns the path of the restic that backup jobs run on this host.
pub fn find_restic() -> Option<&'static str> {
    HOST_BINARIES.into_iter().find(|path| is_file(path))
}

/// Returns the paths on the host and in a task of `binary`, of its libraries and of the CA certificates.
///
/// # Errors
/// Fails if `binary` cannot be executed.
pub fn restic_files(binary: &str) -> io::Result<Vec<(String, String)>> {
    // With this variable, the dynamic linker only lists the libraries. A static binary prints its version.
    let output = Command::new(binary)
        .arg("version")
        .env_clear()
        .env("LD_TRACE_LOADED_OBJECTS", "1")
        .output()?;
    let listing = String::from_utf8_lossy(&output.stdout);
    let mut files = vec![(binary, BINARY_PATH.to_owned())];
    files.extend(listing.lines().filter_map(parse_library));
    for linker in DYNAMIC_LINKERS.into_iter().filter(|path| is_file(path)) {
        files.push((linker, linker.to_owned()));
    }
    if let Some(bundle) = CA_BUNDLES.into_iter().find(|path| is_file(path)) {
        files.push((bundle, CA_BUNDLES[0].to_owned()));
    }
    Ok(files
        .into_iter()
        .map(|(source, target)| (source.to_owned(), target))
        .collect())
}

fn is_file(path: &str) -> bool {
    Path::new(path).is_file()
}

/// Returns a library's paths on the host and in the task, from a line in the format of ldd(1).
fn parse_library(line: &str) -> Option<(&str, String)> {
    let (entry, _address) = line.trim().rsplit_once(" (0x")?;
    let (name, source) = entry.split_once(" => ")?;
    (!name.contains('/')).then(|| (source, format!("{LIBRARY_DIRECTORY}/{name}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn libraries_are_mounted_in_one_directory_under_the_names_that_restic_requests() {
        for (line, expected) in [
            (
                "\tlibc.so.6 => /usr/lib64/libc.so.6 (0x7f)",
                Some(("/usr/lib64/libc.so.6", "/lib/libc.so.6")),
            ),
            ("\t/lib64/ld.so.2 (0x7f)", None),
            ("\tlinux-vdso.so.1 (0x7f)", None),
            ("restic 0.18.1 compiled with go1.25.1 on linux/amd64", None),
        ] {
            assert_eq!(
                parse_library(line),
                expected.map(|(source, target)| (source, target.to_owned()))
            );
        }
    }
}
