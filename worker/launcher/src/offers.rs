//! Reads the file in which a host offers folders, files, devices, its network and counted resources (such as GPUs) to tasks.
//!
//! Only the host's root can write that file, and no request changes it. So an attacker who controls the cluster gets no more of a host than
//! is offered there.

use crate::message::{MAX_OFFER_BYTES, MAX_OFFERS, Offer, Resource};
use crate::place::if_there;
use crate::spec::{is_name, is_plain};
use anyhow::{Context, bail};
use std::fs::{self, File};
use std::io::Read;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// Bytes of the file that says it.
const FILE_BYTES: u64 = 64 << 10;
/// What stands behind a path that tasks may only read.
const READ_ONLY: &str = "read-only";
/// The line that offers the host's network.
const NETWORK: &str = "network";

/// All that a host offers.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Offers {
    pub(crate) paths: Vec<Offer>,
    pub(crate) network: bool,
    pub(crate) resources: Vec<Resource>,
}

/// Reads what is offered: on each line a path, with `read-only` behind it where that is meant, the word `network`, or what there is so many of,
/// like `gpu=2`. No file: nothing is.
pub(crate) fn read(path: &Path) -> anyhow::Result<Offers> {
    let place = path.display();
    let Some(file) = if_there(File::open(path)).with_context(|| format!("could not open {place}"))? else {
        return Ok(Offers::default());
    };
    let facts = file.metadata()?;
    if facts.uid() != 0 || facts.mode() & 0o022 != 0 {
        bail!(
            "others than root can change {place}, which says what tasks get of this host: chown root {place}; chmod 644 {place}"
        );
    }
    let mut text = String::new();
    let read = file.take(FILE_BYTES + 1).read_to_string(&mut text);
    if read.with_context(|| format!("could not read {place}"))? as u64 > FILE_BYTES {
        bail!("{place} has more than {FILE_BYTES} bytes");
    }
    let offers = parse(&text).with_context(|| format!("{place} is not understood"))?;
    apart(&offers.paths).with_context(|| format!("{place} offers too much"))?;
    Ok(offers)
}

fn parse(text: &str) -> anyhow::Result<Offers> {
    let mut offers = Offers::default();
    for (number, line) in (1..).zip(text.lines()) {
        let line = line.trim();
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        if line == NETWORK {
            offers.network = true;
            continue;
        }
        if let Some(resource) = resource(line) {
            if offers.resources.iter().any(|it| it.name == resource.name) {
                bail!("line {number}: {} is there twice; keep one", resource.name);
            }
            offers.resources.push(resource);
            continue;
        }
        let short = line
            .strip_suffix(READ_ONLY)
            .filter(|it| it.ends_with([' ', '\t']));
        let path = short.unwrap_or(line).trim_end();
        if !is_plain(path) {
            bail!(
                "line {number}: '{path}' is not an absolute, plain path; write one like: /srv/media {READ_ONLY}, or {NETWORK}, or gpu=2"
            );
        }
        offers.paths.push(Offer {
            path: path.to_owned(),
            read_only: short.is_some(),
        });
    }
    let is_long = offers.paths.iter().any(|it| it.path.len() > MAX_OFFER_BYTES);
    if offers.paths.len().max(offers.resources.len()) > MAX_OFFERS || is_long {
        bail!("there are at most {MAX_OFFERS} lines of a kind, with paths of {MAX_OFFER_BYTES} bytes");
    }
    Ok(offers)
}

/// `gpu=2`.
fn resource(line: &str) -> Option<Resource> {
    let (name, amount) = line.split_once('=')?;
    let amount = amount.parse().ok().filter(|it| *it > 0 && is_name(name, 63))?;
    let name = name.to_owned();
    Some(Resource { name, amount })
}

/// Who may write around a folder can put a link in its place, which would lead anywhere.
fn apart(offers: &[Offer]) -> anyhow::Result<()> {
    let real = |it: &Offer| fs::canonicalize(&it.path).unwrap_or_else(|_| it.path.clone().into());
    let real: Vec<(PathBuf, &Offer)> = offers.iter().map(|it| (real(it), it)).collect();
    for (number, (path, offer)) in real.iter().enumerate() {
        let others = real.iter().enumerate().filter(|(other, _)| *other != number);
        let mut others = others.map(|(_, other)| other);
        if let Some((_, outer)) =
            others.find(|(outer, it)| path == outer || !it.read_only && path.starts_with(outer))
        {
            bail!(
                "{} is in {}, where tasks may write, or is the same: offer one of them, or the outer one {READ_ONLY}",
                offer.path,
                outer.path
            );
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn offer(path: &str, read_only: bool) -> Offer {
        Offer {
            path: path.to_owned(),
            read_only,
        }
    }

    #[test]
    fn a_line_is_a_path_and_whether_it_is_only_read() {
        let text = "# of this host\n/srv/media read-only\n\n  /srv/my data\t\n/read-only\n/srv/a b\tread-only\nnetwork\ngpu=2\n";
        let offers = parse(text).expect("good lines");
        let gpus = Resource {
            name: "gpu".into(),
            amount: 2,
        };
        assert_eq!((offers.network, &offers.resources[..]), (true, &[gpus][..]));
        let expected = [
            offer("/srv/media", true),
            offer("/srv/my data", false),
            offer("/read-only", false),
            offer("/srv/a b", true),
        ];
        assert_eq!(offers.paths, expected);
        let many = "/a\n".repeat(MAX_OFFERS + 1);
        for bad in [
            "srv",
            "/srv/",
            "/srv/../etc",
            "read-only",
            "/a//b read-only",
            "gpu=0",
            "gpu=x",
            "gpu=1\ngpu=2",
            "networks",
            &many,
        ] {
            assert!(parse(bad).is_err(), "{bad}");
        }
        for (text, are_apart) in [
            ("/srv read-only\n/srv/m", true),
            ("/srv/m\n/srv/m2", true),
            ("/srv/m\n/srv/m/films read-only", false),
            ("/srv/m\n/srv/m read-only", false),
        ] {
            let offers = parse(text).expect("good lines");
            assert_eq!(apart(&offers.paths).is_ok(), are_apart, "{text}");
        }
    }
}
