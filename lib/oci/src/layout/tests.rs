//! Tests that read layouts with several images or platforms.

use std::fs;

use serde_json::json;
use tempfile::TempDir;

use super::*;
use crate::{ContentDescriptor, IndexEntry, OciImageIndex, Platform, media_type};

/// A layout directory under construction.
struct ImageLayoutFixture(TempDir);

impl ImageLayoutFixture {
    fn new() -> Self {
        let directory = tempfile::tempdir().expect("a temporary directory");
        fs::create_dir_all(directory.path().join(BLOB_DIRECTORY)).expect("create the blob directory");
        fs::write(directory.path().join(MARKER_FILE), MARKER_CONTENT).expect("write the marker");
        Self(directory)
    }

    fn add_blob(&self, media_type: &str, content: &[u8]) -> ContentDescriptor {
        fs::write(self.0.path().join(blob_path(Digest::of(content))), content).expect("write the blob");
        ContentDescriptor::for_content(media_type, content)
    }

    /// Adds a test image whose config has the given `user`, and returns its entry for the OCI index.
    fn add_image(&self, architecture: &str, user: &str, name: Option<&str>) -> IndexEntry {
        let image = SingleLayerImage::new(&[0; 1_024], architecture, &json!({ "User": user }));
        self.add_blob(media_type::LAYER, image.layer);
        self.add_blob(media_type::CONFIG, image.config.as_bytes());
        let manifest = self.add_blob(media_type::MANIFEST, image.manifest.as_bytes());
        IndexEntry::new(manifest, name, Some(Platform::linux(architecture)))
    }

    fn add_index(&self, manifests: Vec<IndexEntry>) -> IndexEntry {
        let index = self.add_blob(
            media_type::DOCKER_MANIFEST_LIST,
            OciImageIndex { manifests }.to_json().as_bytes(),
        );
        IndexEntry::new(index, None, None)
    }

    fn open(&self, manifests: Vec<IndexEntry>) -> ImageLayout {
        fs::write(
            self.0.path().join(INDEX_FILE),
            OciImageIndex { manifests }.to_json(),
        )
        .expect("write the index");
        ImageLayout::open(self.0.path()).expect("a layout")
    }
}

/// Returns an OCI index entry whose blob does not exist.
fn absent_entry(os: &str, architecture: &str) -> IndexEntry {
    let platform = Platform {
        os: os.into(),
        ..Platform::linux(architecture)
    };
    IndexEntry::new(
        ContentDescriptor::for_content(media_type::MANIFEST, b"absent"),
        None,
        Some(platform),
    )
}

fn architectures(image: &ImageInLayout) -> Vec<&str> {
    image
        .platforms
        .iter()
        .map(|platform| &*platform.architecture)
        .collect()
}

#[test]
fn multi_platform_image_keeps_its_index_and_ignores_attestations() {
    let fixture = ImageLayoutFixture::new();
    let entries = vec![
        fixture.add_image("arm64", "1", None),
        fixture.add_image("amd64", "1", None),
        absent_entry("linux", "s390x"),
        absent_entry("unknown", "unknown"),
    ];
    let index = fixture.add_index(entries.clone());
    let nested = fixture
        .open(vec![index.clone()])
        .verify(None)
        .expect("a valid image");
    assert_eq!(nested.root.digest.to_string(), index.descriptor.digest);
    let flat = fixture.open(entries).verify(None).expect("a valid image");
    for image in [nested, flat] {
        assert_eq!(architectures(&image), ["amd64", "arm64"]);
        assert!(image.absent_architectures.is_empty());
        assert!(image.blobs().contains(&&image.root));
    }
}

#[test]
fn platform_whose_blobs_are_missing_is_skipped_unless_it_is_the_only_platform() {
    let fixture = ImageLayoutFixture::new();
    let index = fixture.add_index(vec![
        absent_entry("linux", "amd64"),
        fixture.add_image("arm64", "1", None),
    ]);
    let image = fixture
        .open(vec![index])
        .verify(None)
        .expect("one platform is complete");
    assert_eq!(architectures(&image), ["arm64"]);
    assert_eq!(image.absent_architectures, ["amd64"]);

    let index = fixture.add_index(vec![absent_entry("linux", "amd64")]);
    let error = fixture
        .open(vec![index])
        .verify(None)
        .expect_err("no platform is complete");
    assert!(
        matches!(error.kind, ImageLayoutErrorKind::MissingFile(_)),
        "{error}"
    );
}

#[test]
fn oci_layout_with_several_images_requires_an_image_name() {
    let fixture = ImageLayoutFixture::new();
    let mut entries = vec![
        fixture.add_image("amd64", "1", Some("web:1")),
        fixture.add_image("amd64", "1", Some("web:latest")),
    ];
    assert!(fixture.open(entries.clone()).find(None).is_ok());

    entries.push(fixture.add_image("amd64", "2", Some("db:1")));
    let layout = fixture.open(entries);
    let names: Vec<_> = layout.image_names().flatten().collect();
    assert_eq!(names, ["db:1", "web:1", "web:latest"]);
    let root = |name| {
        layout
            .find(name)
            .map(|image| image.root)
            .map_err(|error| error.to_string())
    };
    assert_ne!(root(Some("db:1")).expect("db"), root(Some("web:1")).expect("web"));
    assert!(root(None).expect_err("ambiguous").contains("contains 2 images"));
}

#[test]
fn index_nesting_depth_is_limited() {
    let fixture = ImageLayoutFixture::new();
    let mut entry = fixture.add_image("arm64", "1", None);
    for depth in 0..=bulkhead_proto::limits::MAX_INDEX_DEPTH + 1 {
        let is_accepted = fixture.open(vec![entry.clone()]).verify(None).is_ok();
        assert_eq!(
            is_accepted,
            depth <= bulkhead_proto::limits::MAX_INDEX_DEPTH,
            "{depth}"
        );
        entry = fixture.add_index(vec![entry]);
    }
}
