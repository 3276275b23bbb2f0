//! Facts about the host that the worker can read without the launcher.

/// Returns the host name, which is the default node name.
pub(crate) fn host_name() -> String {
    let names = rustix::system::uname();
    names.nodename().to_string_lossy().into_owned()
}
