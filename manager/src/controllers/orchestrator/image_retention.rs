//! Deletes images that no service has referred to for the cluster's retention period, and chooses those that go
//! earlier if a manager is short of disk space.
//!
//! A service refers to the images of its current spec, its rollback spec and the specs of its tasks. The state
//! machine rejects the deletion of an image that a service refers to, so a concurrent deployment is safe.

use std::collections::BTreeMap;

use bulkhead_oci::image::blobs;
use bulkhead_proto::timeouts::as_millis;
use bulkhead_proto::wire::{ClusterSettings, Image, Service};
use bulkhead_proto::{Digest, limits};
use bulkhead_raft::state::State;

use crate::plan::{AtomicChangeSet, ControllerPlan};
use crate::wall_clock::ObservedTime;

/// Minimum time for which an image is unused before it is evicted. The image of a deployment is unused until that commits.
const MIN_UNUSED_MS: i64 = 60_000;

/// Plans to record the time at which each image became unused, and to delete the images whose retention
/// period has passed.
pub(crate) fn plan(state: &State, time: ObservedTime) -> ControllerPlan {
    let settings = state.cluster().and_then(|cluster| cluster.settings);
    let settings = settings.unwrap_or_default();
    let step = |image: &Image| {
        let is_unused = state.users_of::<Service>(image).next().is_none();
        let retention_ms = retention_ms(image, &settings).filter(|_| is_unused);
        match (retention_ms, image.unused_since) {
            (None, 0) => None,
            (None, _) => Some(AtomicChangeSet::editing(image, |image| image.unused_since = 0)),
            (Some(_), 0) => Some(AtomicChangeSet::editing(image, |image| {
                image.unused_since = time.now_ms
            })),
            (Some(retention_ms), since) => {
                let retention_ms = i64::try_from(retention_ms).unwrap_or(i64::MAX);
                time.has_passed(since.saturating_add(retention_ms), retention_ms)
                    .then(|| AtomicChangeSet::deleting(image))
            }
        }
    };
    state.all::<Image>().filter_map(step).collect()
}

/// Returns the images to delete so that `bytes` become free, longest unused first. Only an image that its retention period
/// would delete anyway qualifies.
pub(crate) fn choose_evicted(state: &State, now_ms: i64, bytes: u64) -> Vec<&Image> {
    let settings = state.cluster().and_then(|cluster| cluster.settings);
    let settings = settings.unwrap_or_default();
    let mut references: BTreeMap<Digest, usize> = BTreeMap::new();
    for digest in state.all::<Image>().flat_map(|image| blobs(image).into_keys()) {
        *references.entry(digest).or_default() += 1;
    }
    let qualifies = |image: &&Image| {
        (1..=now_ms.saturating_sub(MIN_UNUSED_MS)).contains(&image.unused_since)
            && retention_ms(image, &settings).is_some()
            && state.users_of::<Service>(*image).next().is_none()
    };
    let mut candidates: Vec<&Image> = state.all::<Image>().filter(qualifies).collect();
    candidates.sort_by_key(|image| image.unused_since);
    let (mut evicted, mut missing) = (Vec::new(), bytes);
    for image in candidates {
        if missing == 0 {
            break;
        }
        for (digest, size) in blobs(image) {
            let remaining = references.entry(digest).or_default();
            *remaining = remaining.saturating_sub(1);
            if *remaining == 0 {
                missing = missing.saturating_sub(size);
            }
        }
        evicted.push(image);
    }
    evicted
}

/// Returns how long an image is kept while it is unused, or `None` if it is kept forever. By default, only an
/// image that can be pulled again, or whose name has moved to another image, is deleted.
fn retention_ms(image: &Image, settings: &ClusterSettings) -> Option<u64> {
    let (configured, default) = if image.pulled || image.superseded {
        (
            settings.pulled_image_retention_ms,
            Some(as_millis(limits::PULLED_IMAGE_RETENTION)),
        )
    } else {
        (settings.loaded_image_retention_ms, None)
    };
    match configured {
        0 => default,
        limits::KEEP_IMAGES_FOREVER_MS => None,
        retention_ms => Some(retention_ms),
    }
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::{ServiceSpec, ServiceVersion};
    use bulkhead_raft::state::create;

    use super::*;
    use crate::testing::state;

    const WEEK_MS: i64 = 7 * 86_400_000;

    fn image(n: u8, pulled: bool, unused_since: i64) -> Image {
        Image {
            id: vec![n; 16],
            name: format!("web:{n}"),
            pulled,
            unused_since,
            ..Default::default()
        }
    }

    fn stored(state: &State, n: u8) -> &Image {
        state.by_id(&[n; 16]).expect("the image exists")
    }

    #[test]
    fn unused_pulled_image_is_deleted_after_a_week_and_loaded_image_is_kept() {
        let state = state(
            [
                image(1, true, 0),
                image(2, true, 1),
                image(3, true, 2),
                image(4, false, 0),
            ]
            .map(create),
        );
        let now_ms = WEEK_MS + 1;
        let expected = [
            AtomicChangeSet::editing(stored(&state, 1), |image| image.unused_since = now_ms),
            AtomicChangeSet::deleting(stored(&state, 2)),
        ];
        assert_eq!(plan(&state, ObservedTime::steady(now_ms)).steps, expected);
        let after_a_step = ObservedTime::new(now_ms, 2);
        assert_eq!(plan(&state, after_a_step).steps, expected[..1]);
    }

    #[test]
    fn image_cleanup_keeps_images_that_a_service_uses_or_needs_for_a_rollback() {
        let version = |n: u8| ServiceVersion {
            number: n.into(),
            spec: Some(ServiceSpec {
                name: "web".into(),
                image_id: vec![n; 16],
                ..Default::default()
            }),
            created_at: 0,
        };
        let service = Service {
            id: vec![9; 16],
            versions: vec![version(1), version(2)],
            ..Default::default()
        };
        let superseded = Image {
            superseded: true,
            ..image(1, true, 1)
        };
        let images = [superseded, image(2, true, 0)].map(create);
        let state = state(images.into_iter().chain([create(service)]));
        let reset = AtomicChangeSet::editing(stored(&state, 1), |image| image.unused_since = 0);
        assert_eq!(plan(&state, ObservedTime::steady(2 * WEEK_MS)).steps, [reset]);
    }

    #[test]
    fn disk_pressure_evicts_the_longest_unused_images_that_would_expire_until_enough_is_free() {
        let with_blob = |blob: u8, image: Image| Image {
            manifest_digest: vec![blob; 32],
            manifest_size: 10,
            ..image
        };
        let images = [
            with_blob(1, image(1, false, 1)),
            with_blob(1, image(2, true, 2)),
            with_blob(3, image(3, true, 4)),
            with_blob(4, image(4, true, 3)),
            with_blob(5, image(5, true, WEEK_MS)),
            with_blob(6, image(6, true, 0)),
        ];
        let state = state(images.map(create));
        // Image 2 frees nothing, because the loaded image 1 has the same blob.
        let cases: [(u64, &[u8]); 4] = [(0, &[]), (10, &[2, 4]), (11, &[2, 4, 3]), (99, &[2, 4, 3])];
        for (bytes, expected) in cases {
            let evicted = choose_evicted(&state, WEEK_MS, bytes);
            let ids: Vec<u8> = evicted.iter().map(|image| image.id[0]).collect();
            assert_eq!(ids, expected, "{bytes}");
        }
    }

    #[test]
    fn retention_of_pulled_and_loaded_images_is_configured_separately() {
        let settings = ClusterSettings {
            pulled_image_retention_ms: limits::KEEP_IMAGES_FOREVER_MS,
            loaded_image_retention_ms: 5,
            ..Default::default()
        };
        assert_eq!(retention_ms(&image(1, true, 0), &settings), None);
        assert_eq!(retention_ms(&image(1, false, 0), &settings), Some(5));
        let superseded = Image {
            superseded: true,
            ..image(1, false, 0)
        };
        assert_eq!(retention_ms(&superseded, &settings), None);
    }
}
