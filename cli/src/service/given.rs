//! Reads and shows the secrets and configs of a service: `NAME,target=/etc/app.conf,uid=33,gid=33,mode=0440`.

use bulkhead_proto::wire::{ConfigReference, FileOwner, SecretReference};
use serde_json::{Value, json};

use crate::field::plain_path;
use crate::image::of_root;
use crate::output::text;
use crate::secret::file_name;

/// Where secrets are unless it is said.
pub(crate) const SECRETS: &str = "/run/secrets/";
const OPTIONS: &str = "after the name comes target=PATH, uid=, gid=, mode= or, for secrets, tls=PORT";

/// A secret as the file at this path; in the folder of secrets the file's name says it.
pub(crate) fn file(source: String, path: &str, owner: Option<FileOwner>) -> SecretReference {
    let own = path.strip_prefix(SECRETS).filter(|it| !it.contains('/'));
    SecretReference {
        name: own.unwrap_or(&source).to_owned(),
        path: own.map_or(path, |_| "").to_owned(),
        source,
        owner,
        ..SecretReference::default()
    }
}

/// What is written for one of them.
#[derive(Debug, Default)]
struct Written {
    source: String,
    target: Option<String>,
    owner: Option<FileOwner>,
    tls_port: u32,
}

fn written(text: &str) -> Result<Written, String> {
    let mut all = Written::default();
    let usual = of_root(0o444);
    let id = |value: &str| {
        value
            .parse::<u16>()
            .or(Err(format!("'{value}' is not a numeric id, like 33")))
    };
    for part in text.split(',') {
        match part.split_once('=') {
            None if all.source.is_empty() => all.source = file_name(part)?,
            Some(("source" | "src", name)) if all.source.is_empty() => all.source = file_name(name)?,
            Some(("target" | "dst", path)) => all.target = Some(path.to_owned()),
            Some(("uid", value)) => all.owner.get_or_insert(usual).uid = id(value)?.into(),
            Some(("gid", value)) => all.owner.get_or_insert(usual).gid = id(value)?.into(),
            Some(("mode", value)) => {
                let wrong = || format!("'{value}' is not an octal mode, like 0440");
                all.owner.get_or_insert(usual).mode = file_mode(value).ok_or_else(wrong)?;
            }
            Some(("tls", value)) => {
                let port = value.parse::<u16>().ok().filter(|it| *it > 0);
                all.tls_port = port.ok_or("after tls= comes a port, like tls=443")?.into();
            }
            _ => return Err(OPTIONS.into()),
        }
    }
    match all.source.is_empty() {
        true => Err("the name is missing: write NAME or source=NAME".into()),
        false => Ok(all),
    }
}

/// Reads the permissions of a file, in octal.
pub(crate) fn file_mode(text: &str) -> Option<u32> {
    u32::from_str_radix(text, 8).ok().filter(|it| *it <= 0o777)
}

/// A secret by its name, and where or for what it is; the cluster finds which one that is.
pub(super) fn secret(text: &str) -> Result<SecretReference, String> {
    let written = written(text)?;
    let target = written.target.unwrap_or_else(|| written.source.clone());
    let folder = if target.starts_with('/') { "" } else { SECRETS };
    let mut secret = file(written.source, &format!("{folder}{target}"), written.owner);
    match secret.path.is_empty() {
        true => drop(file_name(&secret.name)?),
        false => drop(path(&secret.path)?),
    }
    if secret.source == secret.name {
        secret.source.clear();
    }
    secret.tls_port = written.tls_port;
    Ok(secret)
}

/// A config by its name, and where it is.
pub(super) fn config(text: &str) -> Result<ConfigReference, String> {
    let written = written(text)?;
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
    let help = "write an absolute path, like /etc/app.conf";
    plain_path("target", text, help).map_err(|refusal| refusal.one_line())
}

fn owner(it: FileOwner) -> Value {
    json!({ "uid": it.uid, "gid": it.gid, "mode": format!("{:04o}", it.mode) })
}

/// As scripts read it.
pub(super) fn secret_json(it: &SecretReference) -> Value {
    let path = match it.path.as_str() {
        "" => format!("{SECRETS}{}", it.name),
        path => path.to_owned(),
    };
    json!({
        "name": it.name, "id": text::id(&it.secret_id), "tls_port": (it.tls_port > 0).then_some(it.tls_port),
        "path": (it.tls_port == 0).then_some(path), "owner": it.owner.map(owner),
    })
}

/// The same of a config.
pub(super) fn config_json(it: &ConfigReference) -> Value {
    json!({ "name": it.name, "id": text::id(&it.config_id), "path": it.path, "owner": it.owner.map(owner) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_secret_has_a_name_in_its_folder_or_a_path() {
        for (text, source, name, path) in [
            ("db", "", "db", ""),
            ("db,target=password", "db", "password", ""),
            ("source=db,target=/run/secrets/x", "db", "x", ""),
            ("db,target=/etc/db.key,mode=0400", "", "db", "/etc/db.key"),
        ] {
            let it = secret(text).expect(text);
            assert_eq!(
                (&*it.source, &*it.name, &*it.path),
                (source, name, path),
                "{text}"
            );
        }
        let owned = secret("db,uid=33,mode=0440").expect("good").owner.expect("said");
        assert_eq!((owned.uid, owned.gid, owned.mode), (33, 0, 0o440));
        for wrong in [
            "",
            "a,443",
            "a,tls=0",
            "a,mode=9",
            "a,uid=x",
            "a,target=/a/../b",
            ",tls=443",
            "a,b",
        ] {
            assert!(secret(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn a_config_is_at_the_root_unless_it_is_said() {
        let place = |text: &str| config(text).map(|it| it.path);
        assert_eq!(place("site.conf"), Ok("/site.conf".into()));
        assert_eq!(
            place("site,target=/etc/nginx/nginx.conf"),
            Ok("/etc/nginx/nginx.conf".into())
        );
        assert!(place("site,tls=443").is_err());
    }
}
