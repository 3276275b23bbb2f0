use super::*;

/// Builds an archive from entries of the form `KIND name[ target]`: `f`ile, `d`irectory, `s`ymlink, `h`ard
/// link, `c`haracter device.
fn archive(entries: &[&str]) -> Vec<u8> {
    let mut archive = ::tar::Builder::new(Vec::new());
    for entry in entries {
        let mut words = entry.split(' ');
        let mut word = || words.next().unwrap_or_default();
        let (kind, name, target) = (word(), word(), word());
        let mut header = ::tar::Header::new_ustar();
        header.set_entry_type(match kind {
            "d" => ::tar::EntryType::Directory,
            "s" => ::tar::EntryType::Symlink,
            "h" => ::tar::EntryType::Link,
            "c" => ::tar::EntryType::Char,
            _ => ::tar::EntryType::Regular,
        });
        header.as_old_mut().name[..name.len()].copy_from_slice(name.as_bytes());
        header.as_old_mut().linkname[..target.len()].copy_from_slice(target.as_bytes());
        header.set_size(if kind == "f" { 3 } else { 0 });
        header.set_mode(0o755);
        header.set_cksum();
        let content: &[u8] = if kind == "f" { b"abc" } else { b"" };
        archive
            .append(&header, content)
            .expect("writing to memory succeeds");
    }
    archive.into_inner().expect("writing to memory succeeds")
}

/// Returns a summary of the extraction steps for a layer with the tar entries `entries`, with one word per
/// step. Implicitly created parent directories are in parentheses, and `!` marks an entry that replaces an
/// earlier one.
fn steps(entries: &[&str]) -> Result<String, String> {
    let archive = archive(entries);
    let limits = LayerLimits::default();
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let mut layer = LayerReader::open(
        &archive[..],
        LayerCompression::None,
        DigestComputationMode::Skip,
        &limits,
    )
    .map_err(|error| error.to_string())?;
    let mut words = Vec::new();
    while let Some(step) = layer.next_step().map_err(|error| error.to_string())? {
        words.extend(step.implied.iter().map(|path| format!("({})", text(path))));
        let before = if step.existing == ExistingFileKind::Other {
            "!"
        } else {
            ""
        };
        let suffix = match &step.kind {
            EntryKind::Directory => "/".to_owned(),
            EntryKind::File => String::new(),
            EntryKind::Symlink(target) => format!("->{}", text(target)),
            EntryKind::Hardlink(from) => format!("={}", text(from)),
        };
        words.push(format!("{before}{}{suffix}", text(&step.path)));
    }
    let summary = layer.finish();
    words.extend(summary.masked.iter().map(|path| format!("-{}", text(path))));
    Ok(words.join(" "))
}

#[test]
fn tar_entry_paths_resolve_through_symlinks_within_the_image_layer() {
    for (entries, expected) in [
        (&["d ./", "f ./a/b"][..], "/ (a) a/b"),
        (&["f /a", "f a"], "a !a"),
        (&["f a/b", "f a"], "(a) a/b !a"),
        (&["d a", "d a/", "f a/b"], "a/ a/ a/b"),
        (
            &["d usr/lib", "s lib usr/lib", "f lib/x"],
            "(usr) usr/lib/ lib->usr/lib usr/lib/x",
        ),
        (&["d a", "s a/up ../../..", "f a/up/x"], "a/ a/up->../../.. x"),
        (
            &["d a", "s b /a", "s c b", "f c/d/x"],
            "a/ b->/a c->b (a/d) a/d/x",
        ),
        (&["s a /", "d a", "f a/x"], "a->/ !a/ a/x"),
        (&["f a", "h b a", "h b a"], "a b=a !b=a"),
        (&["f a", "h a ./a", "s l .", "h l/a a"], "a l->."),
        (&["s a b", "h c a"], "a->b c=a"),
        (
            &["c dev/null", "f a/.wh.b", "f a/.wh..wh..opq", "f .wh..wh.aufs"],
            "-a -a/b",
        ),
    ] {
        assert_eq!(steps(entries).as_deref(), Ok(expected), "{entries:?}");
    }
}

#[test]
fn invalid_layer_entry_is_rejected_with_its_name_in_the_error() {
    for (entries, reason) in [
        (&["f a", "f a/b"][..], "whose parent is not a directory: a/b"),
        (&["s a /nowhere", "f a/b"], "whose parent is not a directory: a/b"),
        (
            &["s a b", "s b a", "f a/c"],
            "whose parent is not a directory: a/c",
        ),
        (
            &["f a/../b"],
            "an entry's path contains .. or is too long or too deep: a/../b",
        ),
        (&["h a b"], "a hard link whose target is not in this layer: a"),
        (&["d b", "h a b"], "a hard link to a directory: a"),
        (
            &["f a/b", "h a a/b"],
            "a hard link whose target is not in this layer: a",
        ),
        (
            &["f .wh..wh..opq"],
            "an opaque whiteout is not allowed in the layer's root directory: .wh..wh..opq",
        ),
        (&["f ./"], "a non-directory entry for the layer's root: ./"),
    ] {
        let error = steps(entries).expect_err(reason);
        assert!(error.ends_with(reason), "{entries:?}: {error}");
    }
}

#[test]
fn image_layer_with_too_many_entries_or_too_many_bytes_of_file_names_is_rejected() {
    let archive = archive(&["s a 0123456789", "s b 0123456789"]);
    let read_with = |limits: LayerLimits| {
        let mut layer = LayerReader::open(
            &archive[..],
            LayerCompression::None,
            DigestComputationMode::Skip,
            &limits,
        )
        .expect("the archive is uncompressed");
        while layer.next_step().map_err(|error| error.to_string())?.is_some() {}
        Ok::<_, String>(())
    };
    assert_eq!(read_with(LayerLimits::default()), Ok(()));
    let names = read_with(LayerLimits {
        name_bytes: 15,
        ..LayerLimits::default()
    });
    assert!(names.expect_err("too long").contains("total length"));
    let entries = read_with(LayerLimits {
        entries: 1,
        ..LayerLimits::default()
    });
    assert!(entries.expect_err("too many").contains("more entries"));
}

#[test]
fn links_do_not_evade_the_limits_on_names_and_depth() {
    let limits = LayerLimits {
        name_bytes: 25,
        depth: 3,
        ..LayerLimits::default()
    };
    let read = |entries: &[&str]| -> Result<(), LayerError> {
        let archive = archive(entries);
        let mut layer = LayerReader::open(
            &archive[..],
            LayerCompression::None,
            DigestComputationMode::Skip,
            &limits,
        )?;
        while layer.next_step()?.is_some() {}
        Ok(())
    };
    for (allowed, excess, expected) in [
        (["s s 0123456789", "h a s", "f b"], "h c s", "total length"),
        (["d a/b", "s s a/b", "d s/c"], "d s/c/d", "too deep"),
    ] {
        read(&allowed).expect("within the limits");
        let error = read(&[&allowed[..], &[excess][..]].concat()).expect_err(excess);
        assert!(error.to_string().contains(expected), "{error}");
    }
}

#[test]
fn parent_directories_of_whiteouts_have_the_limit_of_the_entries() {
    let limits = LayerLimits {
        entries: 3,
        ..LayerLimits::default()
    };
    for (second, is_accepted) in [
        ("f a/b/c/.wh.y", true),
        ("f a/.wh.y", true),
        ("f a/b/d/.wh.y", false),
    ] {
        let archive = archive(&["f a/b/c/.wh.x", second]);
        let mut layer = LayerReader::open(
            &archive[..],
            LayerCompression::None,
            DigestComputationMode::Skip,
            &limits,
        )
        .expect("the archive is uncompressed");
        assert_eq!(layer.next_step().is_ok(), is_accepted, "{second}");
    }
}

#[test]
fn layer_digest_covers_whole_tar_archive() {
    use sha2::Digest as _;
    let archive = [&archive(&["f a"])[..], b"something after its end"].concat();
    let expected: String = sha2::Sha256::digest(&archive)
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect();
    let zstd = zstd::encode_all(&archive[..], 1).expect("writing to memory succeeds");
    for (blob, compression) in [
        (&archive, LayerCompression::None),
        (&zstd, LayerCompression::Zstd),
    ] {
        let summary = check(&blob[..], compression, DigestComputationMode::Sha256).expect("a layer");
        assert_eq!(summary.digest.as_ref(), Some(&expected));
        assert_eq!((summary.entries, summary.bytes), (1, 3));
    }
    let summary = check(&archive[..], LayerCompression::None, DigestComputationMode::Skip).expect("a layer");
    assert_eq!(summary.digest, None);
}
