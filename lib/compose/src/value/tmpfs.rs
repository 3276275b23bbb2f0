//! Docker's syntax for the options of a tmpfs, such as `size=64m,mode=770,exec`.

use bulkhead_proto::wire::TmpfsMount;

use super::file::user_id;
use super::{ValueError, quantity};

/// The hint for an invalid option.
pub const OPTIONS_HINT: &str = "write options like size=64m,mode=770,uid=1000,gid=1000,exec";

/// Applies one mount option to `mount`.
pub fn apply_option(mount: &mut TmpfsMount, option: &str) -> Result<(), ValueError> {
    let invalid = || ValueError::TmpfsOption(option.to_owned());
    match option.split_once('=') {
        Some(("size", size)) => mount.size_bytes = quantity::size(size).map_err(|_| invalid())?,
        Some(("mode", digits)) => mount.set_mode(mode(digits, 8).ok_or_else(invalid)?),
        Some(("uid", id)) => mount.uid = user_id(id).ok_or_else(invalid)?,
        Some(("gid", id)) => mount.gid = user_id(id).ok_or_else(invalid)?,
        None if matches!(option, "exec" | "noexec") => mount.exec = option == "exec",
        // These are true of every tmpfs.
        None if matches!(option, "" | "defaults" | "rw" | "nosuid" | "nodev" | "relatime") => {}
        _ => return Err(invalid()),
    }
    Ok(())
}

/// Parses the key `tmpfs.mode`. Compose reads it as a YAML integer, which is decimal unless it has a prefix.
pub(crate) fn yaml_mode(text: &str) -> Option<u32> {
    match text.split_at_checked(2) {
        Some(("0o", digits)) => mode(digits, 8),
        Some(("0x", digits)) => mode(digits, 16),
        _ => mode(text, if text.starts_with('0') { 8 } else { 10 }),
    }
}

fn mode(digits: &str, radix: u32) -> Option<u32> {
    u32::from_str_radix(digits, radix)
        .ok()
        .filter(|mode| *mode <= TmpfsMount::MAX_MODE)
}

/// Returns `mount` as `PATH` or `PATH:OPTIONS`, or `None` if its path has a colon.
pub(crate) fn short_syntax(mount: &TmpfsMount) -> Option<String> {
    let TmpfsMount {
        path,
        size_bytes,
        mode,
        uid,
        gid,
        exec,
    } = mount;
    let options = [
        (*size_bytes != 0).then(|| format!("size={size_bytes}")),
        mode.map(|mode| format!("mode={mode:o}")),
        (*uid != 0).then(|| format!("uid={uid}")),
        (*gid != 0).then(|| format!("gid={gid}")),
        exec.then(|| "exec".to_owned()),
    ];
    let options = Vec::from_iter(options.into_iter().flatten()).join(",");
    let separator = if options.is_empty() { "" } else { ":" };
    (!path.contains(':')).then(|| format!("{path}{separator}{options}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the tmpfs of a service with `keys`, or `None` if the file is rejected.
    fn read(keys: &str) -> Option<String> {
        let volumes = "volumes: {v: {driver_opts: {type: tmpfs, size: 4k, o: 'noatime,uid=5,exec'}}}";
        let text = format!("services: {{a: {{image: 'a:1', {keys}}}}}\n{volumes}");
        let application = crate::loader::read_document(&text);
        if !application.errors.is_empty() {
            return None;
        }
        short_syntax(&crate::build_specs("shop", &application).services[0].tmpfs[0])
    }

    #[test]
    fn options_reach_the_spec_and_defaults_are_not_stored() {
        let all = "/a:size=4096,mode=770,uid=1,gid=2,exec";
        for (text, expected) in [
            (all, Some(all)),
            ("/a:mode=0", Some("/a:mode=0")),
            ("/a:rw,mode=1777,uid=0,gid=0,exec,noexec", Some("/a")),
            ("/a:mode=8", None),
            ("/a:mode=10000", None),
            ("/a:uid=65535", None),
            ("/a:suid", None),
        ] {
            assert_eq!(read(&format!("tmpfs: '{text}'")).as_deref(), expected, "{text}");
        }
        assert_eq!(
            read("volumes: ['v:/a']").as_deref(),
            Some("/a:size=4096,uid=5,exec")
        );
    }

    #[test]
    fn mode_of_the_long_syntax_is_a_yaml_integer() {
        for (modes, expected) in [
            ("0770 0o770 504 0x1f8", Some("/a:mode=770")),
            ("0 01777 1023", Some("/a")),
            ("1777", Some("/a:mode=3361")),
            ("4096 rwx", None),
        ] {
            for mode in modes.split(' ') {
                let keys = format!("volumes: [{{type: tmpfs, target: /a, tmpfs: {{mode: {mode}}}}}]");
                assert_eq!(read(&keys).as_deref(), expected, "{mode}");
            }
        }
    }
}
