//! Parses a service's secret and config references:
//! `NAME,target=/etc/app.conf,uid=33,gid=33,mode=0440`.

use bulkhead_compose::value::file::{SECRETS_DIR, file_mode, owned_by_root, secret_reference, user_id};
use bulkhead_proto::wire::{ConfigReference, FileOwner, SecretReference};

use crate::args::field::validate_mount_path;
use crate::args::parsers::file_name;

const OPTIONS_HINT: &str = "expected target=PATH, uid=, gid=, mode= or, for secrets, tls=PORT after the name";

/// The parsed value of a `--secret` or `--config` flag.
#[derive(Debug, Default)]
struct SecretOrConfigFlagValue {
    source: String,
    target: Option<String>,
    owner: Option<FileOwner>,
    tls_port: u32,
}

fn parse_options(text: &str) -> Result<SecretOrConfigFlagValue, String> {
    let mut all = SecretOrConfigFlagValue::default();
    let default_owner = owned_by_root(0o444);
    let id =
        |value: &str| user_id(value).ok_or_else(|| format!("'{value}' is not a numeric id from 0 to 65534"));
    for part in text.split(',') {
        match part.split_once('=') {
            None if all.source.is_empty() => all.source = file_name(part)?,
            Some(("source" | "src", name)) if all.source.is_empty() => all.source = file_name(name)?,
            Some(("target" | "dst", path)) => all.target = Some(path.to_owned()),
            Some(("uid", value)) => all.owner.get_or_insert(default_owner).uid = id(value)?,
            Some(("gid", value)) => all.owner.get_or_insert(default_owner).gid = id(value)?,
            Some(("mode", value)) => {
                let invalid = || format!("'{value}' is not an octal mode, like 0440");
                all.owner.get_or_insert(default_owner).mode = file_mode(value).ok_or_else(invalid)?;
            }
            Some(("tls", value)) => {
                let port = value.parse::<u16>().ok().filter(|number| *number > 0);
                all.tls_port = port.ok_or("tls= expects a port, like tls=443")?.into();
            }
            _ => return Err(OPTIONS_HINT.into()),
        }
    }
    if all.source.is_empty() {
        Err("the name is missing: expected NAME or source=NAME".into())
    } else {
        Ok(all)
    }
}

/// Parses a `--secret` value. The cluster resolves the name to a secret.
pub(super) fn secret(text: &str) -> Result<SecretReference, String> {
    let written = parse_options(text)?;
    let target = written.target.unwrap_or_else(|| written.source.clone());
    let directory = if target.starts_with('/') { "" } else { SECRETS_DIR };
    let mut secret = secret_reference(written.source, &format!("{directory}{target}"), written.owner);
    if secret.path.is_empty() {
        drop(file_name(&secret.name)?)
    } else {
        drop(path(&secret.path)?)
    }
    if secret.source == secret.name {
        secret.source.clear();
    }
    secret.tls_port = written.tls_port;
    Ok(secret)
}

/// Parses a `--config` value.
pub(super) fn config(text: &str) -> Result<ConfigReference, String> {
    let written = parse_options(text)?;
    if written.tls_port > 0 {
        return Err("tls= is only for secrets, since a certificate's key must stay secret".into());
    }
    let target = written.target.unwrap_or_else(|| written.source.clone());
    Ok(ConfigReference {
        path: path(&format!("/{}", target.trim_start_matches('/')))?,
        name: written.source,
        owner: written.owner,
        ..ConfigReference::default()
    })
}

fn path(text: &str) -> Result<String, String> {
    let help = "expected an absolute path, like /etc/app.conf";
    validate_mount_path("target", text, help).map_err(|error| error.one_line())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn target_option_of_the_secret_flag_accepts_a_file_name_or_a_path() {
        for (text, source, name, path) in [
            ("db", "", "db", ""),
            ("db,target=password", "db", "password", ""),
            ("source=db,target=/run/secrets/x", "db", "x", ""),
            ("db,target=/etc/db.key,mode=0400", "", "db", "/etc/db.key"),
        ] {
            let reference = secret(text).expect(text);
            assert_eq!(
                (&*reference.source, &*reference.name, &*reference.path),
                (source, name, path),
                "{text}"
            );
        }
        let owned = secret("db,uid=33,mode=0440")
            .expect("valid")
            .owner
            .expect("owner is set");
        assert_eq!((owned.uid, owned.gid, owned.mode), (33, 0, 0o440));
        for invalid in [
            "",
            "a,443",
            "a,tls=0",
            "a,mode=9",
            "a,uid=x",
            "a,target=/a/../b",
            ",tls=443",
            "a,b",
        ] {
            assert!(secret(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn config_without_a_target_path_is_mounted_in_the_root_directory() {
        let target_path = |text: &str| config(text).map(|reference| reference.path);
        assert_eq!(target_path("site.conf"), Ok("/site.conf".into()));
        assert_eq!(
            target_path("site,target=/etc/nginx/nginx.conf"),
            Ok("/etc/nginx/nginx.conf".into())
        );
        assert!(target_path("site,tls=443").is_err());
    }
}
