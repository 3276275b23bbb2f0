//! Deletes images that no service has referred to for the cluster's retention period.
//!
//! A service refers to the images of its current spec, its rollback spec and the specs of its tasks. The state
//! machine rejects the deletion of an image that a service refers to, so a concurrent deployment is safe.

use bulkhead_proto::limits;
use bulkhead_proto::timeouts::as_millis;
use bulkhead_proto::wire::{ClusterSettings, Image, Service};
use bulkhead_raft::state::State;

use crate::plan::{AtomicChangeSet, ControllerPlan};

/// Plans to record the time at which each image became unused, and to delete the images whose retention
/// period has passed.
pub(crate) fn plan(state: &State, now_ms: i64) -> ControllerPlan {
    let settings = state.cluster().and_then(|cluster| cluster.settings);
    let settings = settings.unwrap_or_default();
    let step = |image: &Image| {
        let is_unused = state.users_of::<Service>(image).next().is_none();
        let retention_ms = retention_ms(image, &settings).filter(|_| is_unused);
        match (retention_ms, image.unused_since) {
            (None, 0) => None,
            (None, _) => Some(AtomicChangeSet::editing(image, |image| image.unused_since = 0)),
            (Some(_), 0) => Some(AtomicChangeSet::editing(image, |image| {
                image.unused_since = now_ms
            })),
            (Some(retention_ms), since) => (since.saturating_add_unsigned(retention_ms) <= now_ms)
                .then(|| AtomicChangeSet::deleting(image)),
        }
    };
    state.all::<Image>().filter_map(step).collect()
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
        assert_eq!(plan(&state, now_ms).steps, expected);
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
        assert_eq!(plan(&state, 2 * WEEK_MS).steps, [reset]);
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
