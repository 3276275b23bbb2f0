//! Tests that invalid layers are rejected, that layers stack correctly, and that tampering is detected.
#![allow(clippy::unwrap_used, reason = "a test fails when a step fails")]

mod support;

use bulkhead_launcher_protocol::message::{
    DiffId, LauncherErrorCode, LauncherReply, LayerCompression, Request,
};
use bulkhead_test_requirements::has_root;
use std::io::Write;
use std::os::unix::fs::MetadataExt;
use support::{LayerArchiveBuilder, TestLauncher, diff_id, rootless};

#[test]
fn tests_in_this_file_also_pass_with_a_rootless_launcher() {
    rootless::repeat(&[
        "hostile_archives_are_rejected_and_cleaned_up",
        "unusual_but_valid_archives_are_unpacked",
        "layer_archive_with_a_nonstandard_end_marker_is_accepted",
        "decompression_bomb_is_rejected",
        "layer_digest_is_verified_for_every_compression",
        "tampered_layer_is_detected_and_not_used",
        "upper_image_layers_can_override_and_delete_files_of_lower_layers",
        "blob_with_wrong_size_is_rejected",
    ]);
}

fn long_name(name: &[u8]) -> LayerArchiveBuilder {
    // A GNU long name can contain any bytes.
    LayerArchiveBuilder::new()
        .raw(b"././@LongLink", name, |header| {
            header.set_entry_type(tar::EntryType::GNULongName)
        })
        .raw(b"x", b"", |_| {})
}

fn pax(records: &str) -> LayerArchiveBuilder {
    let record = |text: &str| {
        let length = (1..1_000)
            .find(|n| n.to_string().len() + 1 + text.len() + 1 == *n)
            .unwrap();
        format!("{length} {text}\n")
    };
    let content: String = records.split(';').map(record).collect();
    LayerArchiveBuilder::new()
        .raw(b"pax", content.as_bytes(), |header| {
            header.set_entry_type(tar::EntryType::XHeader)
        })
        .raw(b"x", b"12345", |_| {})
}

#[test]
fn hostile_archives_are_rejected_and_cleaned_up() {
    if !has_root() {
        return;
    }
    let mut node = TestLauncher::start();
    let deep = vec!["d"; 130].join("/");
    let kind = |kind: tar::EntryType| {
        LayerArchiveBuilder::new().raw(b"x", b"", move |header| header.set_entry_type(kind))
    };
    let between = [
        &[0; 512][..],
        &LayerArchiveBuilder::new().file("a", b"", 0o644).bytes(),
    ]
    .concat();
    let cut = LayerArchiveBuilder::new().file("a", &[1; 2_000], 0o644).bytes()[..1_024].to_vec();
    let cases: Vec<(&str, Vec<u8>)> = vec![
        (
            "upwards",
            LayerArchiveBuilder::new().raw(b"../x", b"", |_| {}).bytes(),
        ),
        (
            "upwards inside",
            LayerArchiveBuilder::new().raw(b"a/../../x", b"", |_| {}).bytes(),
        ),
        (
            "through a dangling symlink",
            LayerArchiveBuilder::new()
                .symlink("a", "/etc")
                .file("a/x", b"", 0o644)
                .bytes(),
        ),
        (
            "hard link outside",
            LayerArchiveBuilder::new()
                .hardlink("a", "../../../etc/passwd")
                .bytes(),
        ),
        (
            "hard link to a missing file",
            LayerArchiveBuilder::new().hardlink("a", "b").bytes(),
        ),
        (
            "file in a file",
            LayerArchiveBuilder::new()
                .file("a", b"1", 0o644)
                .file("a/b", b"2", 0o644)
                .bytes(),
        ),
        ("newline in a name", long_name(b"a\nb").bytes()),
        ("NUL byte in a name", long_name(b"a\0b").bytes()),
        ("path component over 255 bytes", long_name(&[b'a'; 256]).bytes()),
        (
            "path over 4096 bytes",
            long_name(&b"abcdefg/".repeat(600)).bytes(),
        ),
        ("too deep", long_name(deep.as_bytes()).bytes()),
        ("two sizes", pax("size=3").bytes()),
        ("path twice", pax("path=a;path=b").bytes()),
        ("sparse by PAX", pax("GNU.sparse.major=1").bytes()),
        ("sparse", kind(tar::EntryType::GNUSparse).bytes()),
        (
            "whiteout with an empty name",
            LayerArchiveBuilder::new().file(".wh.", b"", 0o644).bytes(),
        ),
        (
            "whiteout upwards",
            LayerArchiveBuilder::new().file(".wh...", b"", 0o644).bytes(),
        ),
        (
            "whiteout of a whiteout",
            LayerArchiveBuilder::new().file("a/.wh..wh.x", b"", 0o644).bytes(),
        ),
        (
            "opaque root",
            LayerArchiveBuilder::new()
                .file(".wh..wh..opq", b"", 0o644)
                .bytes(),
        ),
        ("an empty block between entries", between),
        ("cut off", cut),
        ("truncated header", vec![b'x'; 100]),
        ("not an archive", vec![b'x'; 4_096]),
    ];
    for (name, bytes) in cases {
        let error = node
            .unpack_as(&bytes, diff_id(&bytes), LayerCompression::None)
            .expect_err(name);
        assert_eq!(error.code, LauncherErrorCode::HostileLayer, "{name}: {error}");
        assert!(!error.message.contains("/tmp/"), "{name}: {error}");
    }
    let left: Vec<_> = std::fs::read_dir(node.data().join("launcher/layers"))
        .unwrap()
        .collect();
    assert!(left.is_empty(), "{left:?}");
}

#[test]
fn unusual_but_valid_archives_are_unpacked() {
    if !has_root() {
        return;
    }
    let mut node = TestLauncher::start();
    let special =
        |kind| LayerArchiveBuilder::new().raw(b"a", b"", move |h: &mut tar::Header| h.set_entry_type(kind));
    let cases = [
        (
            "absolute",
            LayerArchiveBuilder::new().raw(b"/a", b"22", |_| {}),
            Some("22"),
        ),
        (
            "twice",
            LayerArchiveBuilder::new()
                .file("a", b"1", 0o644)
                .file("a", b"22", 0o644),
            Some("22"),
        ),
        (
            "file over a directory",
            LayerArchiveBuilder::new()
                .file("a/b", b"1", 0o644)
                .file("a", b"22", 0o644),
            Some("22"),
        ),
        (
            "file over a link",
            LayerArchiveBuilder::new()
                .symlink("a", "/x")
                .file("a", b"22", 0o644),
            Some("22"),
        ),
        (
            "directory over a link",
            LayerArchiveBuilder::new()
                .symlink("b", "/")
                .directory("b/", 0o755)
                .file("a", b"22", 0o644),
            Some("22"),
        ),
        (
            "through a link to a directory of the layer",
            LayerArchiveBuilder::new()
                .symlink("lib", "/")
                .file("lib/a", b"22", 0o644),
            Some("22"),
        ),
        (
            "through a link upwards, which ends at the layer's root",
            LayerArchiveBuilder::new()
                .symlink("up", "../..")
                .file("up/a", b"22", 0o644),
            Some("22"),
        ),
        (
            "itself",
            LayerArchiveBuilder::new()
                .file("a", b"22", 0o644)
                .hardlink("a", "./a"),
            Some("22"),
        ),
        (
            "a foreign owner",
            LayerArchiveBuilder::new().raw(b"a", b"22", |h| h.set_uid(1_000_060_000)),
            Some("22"),
        ),
        ("a device", special(tar::EntryType::Char), None),
        ("a pipe", special(tar::EntryType::Fifo), None),
    ];
    for (name, layer, expected) in cases {
        let bytes = layer.bytes();
        let record = node.unpack_as(&bytes, diff_id(&bytes), LayerCompression::None);
        assert!(record.is_ok(), "{name}: {record:?}");
        let root = node
            .data()
            .join("launcher/layers")
            .join(diff_id(&bytes).hex())
            .join("root");
        let content = std::fs::read_to_string(root.join("a")).ok();
        assert_eq!(content.as_deref(), expected, "{name}");
    }
}

#[test]
fn layer_archive_with_a_nonstandard_end_marker_is_accepted() {
    if !has_root() {
        return;
    }
    let mut node = TestLauncher::start();
    let whole = LayerArchiveBuilder::new().file("a", b"22", 0o644).bytes();
    let padded = whole.len() - 1_024;
    let ends: [(&str, &[u8], usize); 5] = [
        ("one empty block", &whole, padded + 512),
        ("none", &whole, padded),
        ("no padding either", &whole, 512 + 2),
        (
            "trailing data",
            &[&whole[..], &[1; 700]].concat(),
            whole.len() + 700,
        ),
        ("empty input", &[], 0),
    ];
    for (name, bytes, end) in ends {
        let bytes = &bytes[..end];
        let record = node.unpack_as(bytes, diff_id(bytes), LayerCompression::None);
        let record = record.expect(name);
        assert_eq!(record.entries, u64::from(end > 0), "{name}");
    }
}

#[test]
fn decompression_bomb_is_rejected() {
    if !has_root() {
        return;
    }
    let mut node = TestLauncher::start();
    let mut header = tar::Header::new_gnu();
    header.set_path("zeros").unwrap();
    header.set_size(1 << 40);
    header.set_cksum();
    let mut bomb = zstd::Encoder::new(Vec::new(), 1).unwrap();
    bomb.write_all(header.as_bytes()).unwrap();
    bomb.write_all(&vec![0; 64 << 20]).unwrap();
    let bomb = bomb.finish().unwrap();
    assert!(bomb.len() < 1 << 20);
    let error = node
        .unpack_as(&bomb, diff_id(b""), LayerCompression::Zstd)
        .unwrap_err();
    assert_eq!(error.code, LauncherErrorCode::HostileLayer, "{error}");
}

#[test]
fn layer_that_needs_more_memory_than_an_unpacker_has_is_rejected_and_cleaned_up() {
    if !has_root() {
        return;
    }
    let mut node = TestLauncher::start_with(&["sh", "-c", r#"exec "$@" --unpacker-memory 8m"#, "sh"]);
    let small = LayerArchiveBuilder::new().file("a", b"content", 0o644).bytes();
    let mut large_window = zstd::Encoder::new(Vec::new(), 1).unwrap();
    large_window.window_log(24).unwrap();
    large_window.write_all(&small).unwrap();
    let large_window = large_window.finish().unwrap();
    // The unpacker needs about 700 bytes for each of these 20,000 directories.
    let mut directories = LayerArchiveBuilder::new();
    for number in 0..500 {
        directories = directories.file(&format!("{number}/{}a", "d/".repeat(39)), b"", 0o644);
    }
    let directories = directories.bytes();
    for (blob, tar, compression) in [
        (&large_window, &small, LayerCompression::Zstd),
        (&directories, &directories, LayerCompression::None),
    ] {
        let error = node.unpack_as(blob, diff_id(tar), compression).unwrap_err();
        assert_eq!(error.code, LauncherErrorCode::HostileLayer, "{error}");
        assert!(error.message.contains("memory"), "{error}");
    }
    let layers = std::fs::read_dir(node.data().join("launcher/layers")).unwrap();
    assert_eq!(layers.count(), 0);
    node.unpack_as(&small, diff_id(&small), LayerCompression::None)
        .unwrap();
}

#[test]
fn layer_of_a_stack_with_a_disk_limit_may_take_only_a_multiple_of_its_blob() {
    if !has_root() {
        return;
    }
    use bulkhead_launcher_protocol::message::UnpackLayerRequest;
    use std::io::Seek;
    let mut node = TestLauncher::start();
    let zeros = LayerArchiveBuilder::new()
        .file("zeros", &vec![0; 9 << 20], 0o644)
        .bytes();
    // The archive lists none of these 4,100 directories.
    let mut whiteouts = LayerArchiveBuilder::new();
    for number in 0..100 {
        whiteouts = whiteouts.file(&format!("{number}/{}.wh.a", "d/".repeat(40)), b"", 0o644);
    }
    for tar in [zeros, whiteouts.bytes()] {
        let compressed = zstd::encode_all(&tar[..], 1).unwrap();
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(&compressed).unwrap();
        file.rewind().unwrap();
        let layer = UnpackLayerRequest {
            diff_id: diff_id(&tar),
            archive_digest: None,
            compression: LayerCompression::Zstd,
            size: compressed.len() as u64,
            limits_expansion: true,
        };
        let request_id = node.send(Request::UnpackLayer(layer), &[&file.into()]);
        let error = node.reply(request_id).unwrap_err();
        assert!(error.message.contains("20 times its size"), "{error}");
        node.unpack_as(&compressed, diff_id(&tar), LayerCompression::Zstd)
            .unwrap();
    }
}

#[test]
fn layer_digest_is_verified_for_every_compression() {
    if !has_root() {
        return;
    }
    let mut node = TestLauncher::start();
    let tar = LayerArchiveBuilder::new().file("a", b"content", 0o4755).bytes();
    let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    gzip.write_all(&tar).unwrap();
    let gzip = gzip.finish().unwrap();
    let zstd = zstd::encode_all(&tar[..], 1).unwrap();
    let wrong = diff_id(b"something else");
    let error = node.unpack_as(&gzip, wrong, LayerCompression::Gzip).unwrap_err();
    assert_eq!(error.code, LauncherErrorCode::DigestMismatch);
    let mut digests = Vec::new();
    for (blob, compression) in [
        (&tar, LayerCompression::None),
        (&gzip, LayerCompression::Gzip),
        (&zstd, LayerCompression::Zstd),
    ] {
        let record = node.unpack_as(blob, diff_id(&tar), compression).unwrap();
        assert_eq!((record.entries, record.bytes, record.masks), (1, 7, false));
        digests.push(record.tree_digest);
        let layers = node.data().join("launcher/layers");
        let file = layers.join(diff_id(&tar).hex()).join("root/a");
        let metadata = std::fs::metadata(file).unwrap();
        assert_eq!(
            (metadata.uid(), metadata.mode() & 0o7777),
            (support::image_uid(), 0o755)
        );
        assert_eq!(
            node.request(Request::RemoveLayer {
                diff_id: diff_id(&tar)
            })
            .unwrap()
            .0,
            LauncherReply::Done
        );
    }
    assert!(digests.iter().all(|digest| *digest == digests[0]));
}

#[test]
fn tampered_layer_is_detected_and_not_used() {
    if !has_root() {
        return;
    }
    let mut node = TestLauncher::start();
    let layer = || LayerArchiveBuilder::scratch().file("data", b"good", 0o644);
    let spec = node.spec("changed", vec![layer()], &["log", "1"]);
    let file = node
        .data()
        .join("launcher/layers")
        .join(spec.layers[0].hex())
        .join("root/data");
    std::fs::write(&file, b"evil").unwrap();
    // A launcher verifies each layer before its first use.
    node.kill_and_restart();
    assert_eq!(
        node.start_task(&spec).unwrap_err().code,
        LauncherErrorCode::UnknownLayer
    );
    node.unpack(layer()).unwrap();
    assert_eq!(std::fs::read(&file).unwrap(), b"good");
    node.start_task(&spec).unwrap();
}

#[test]
fn upper_image_layers_can_override_and_delete_files_of_lower_layers() {
    if !has_root() {
        return;
    }
    let mut node = TestLauncher::start();
    let base = LayerArchiveBuilder::scratch()
        .directory("etc", 0o755)
        .file("etc/passwd", b"old:x:1:1::/:/\n", 0o644)
        .file("gone", b"", 0o644)
        .directory("opaque", 0o755)
        .file("opaque/below", b"", 0o644);
    let top = LayerArchiveBuilder::new()
        .directory("etc", 0o755)
        .file("etc/passwd", b"new:x:2:2::/:/\n", 0o644)
        .file(".wh.gone", b"", 0o644)
        .directory("opaque", 0o755)
        .file("opaque/.wh..wh..opq", b"", 0o644)
        .directory("opaque/inside", 0o755);
    let mut spec = node.spec("stack", vec![base, top], &["inspect"]);
    spec.user = "new".into();
    spec.workdir = "/opaque/inside".into();
    assert_eq!(node.inspect_inside(&spec)["status"]["Uid"], "2 2 2 2");
    node.remove(&spec.task).unwrap();
    for (user, workdir) in [("old", "/"), ("", "/gone"), ("", "/opaque/below")] {
        let mut spec = spec.clone();
        (spec.user, spec.workdir) = (user.into(), workdir.into());
        assert_eq!(
            node.start_task(&spec).unwrap_err().code,
            LauncherErrorCode::Invalid,
            "{user} {workdir}"
        );
    }
}

#[test]
fn blob_with_wrong_size_is_rejected() {
    if !has_root() {
        return;
    }
    use bulkhead_launcher_protocol::message::UnpackLayerRequest;
    let mut node = TestLauncher::start();
    let file = tempfile::tempfile().unwrap();
    let id: DiffId = diff_id(b"");
    let layer = UnpackLayerRequest {
        diff_id: id,
        archive_digest: None,
        limits_expansion: false,
        compression: LayerCompression::None,
        size: 5,
    };
    let request_id = node.send(Request::UnpackLayer(layer), &[&file.into()]);
    assert_eq!(
        node.reply(request_id).unwrap_err().code,
        LauncherErrorCode::Invalid
    );
}
