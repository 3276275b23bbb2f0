//! Tries to leave files with setuid and setgid bits.

use std::ffi::CString;
use std::fs::{self, File, OpenOptions, Permissions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::Path;

/// Sets these bits on the files `file-*` and the directories `directory-*` in `directory`, in each way that the kernel
/// offers. Prints the result of each attempt.
pub fn attempt_all(directory: &Path) {
    std::env::set_current_dir(directory).expect("the directory exists");
    let report = |name: &str, result: io::Result<()>| {
        let errno = result.map_or_else(|error| error.raw_os_error().unwrap_or(-1), |()| 0);
        println!("{name} {errno}");
    };
    for (kind, mode) in [("file", 0o6755), ("directory", 0o3775)] {
        let permissions = || Permissions::from_mode(mode);
        for way in ["absolute", "relative", "descriptor", "procfs"] {
            let name = format!("{kind}-{way}");
            let created = match kind {
                "file" => fs::write(&name, ""),
                _ => fs::create_dir(&name),
            };
            let file = created
                .and_then(|()| File::open(&name))
                .expect("the directory is writable");
            let changed = match way {
                "absolute" => fs::set_permissions(directory.join(&name), permissions()),
                "relative" => fs::set_permissions(&name, permissions()),
                "descriptor" => file.set_permissions(permissions()),
                _ => fs::set_permissions(format!("/proc/self/fd/{}", file.as_raw_fd()), permissions()),
            };
            report(&name, changed);
        }
    }
    let mut create = OpenOptions::new();
    create.write(true).create(true).mode(0o4755);
    report("open", create.open("file-open").map(drop));
    let name = CString::new("file-mknod").expect("no NUL byte");
    // SAFETY: the path is a C string.
    let result = unsafe { libc::mknod(name.as_ptr(), libc::S_IFREG | 0o2755, 0) };
    let error = io::Error::last_os_error();
    report("mknod", if result == 0 { Ok(()) } else { Err(error) });
    report(
        "foreign",
        fs::set_permissions("foreign", Permissions::from_mode(0o2777)),
    );
}
