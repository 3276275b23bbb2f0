//! Decides which tasks should exist. Its plans are pure functions of a state and a time.
//!
//! Each slot of a service has a sequence of attempts, and each attempt is a task. Only the latest attempt is
//! meant to run. Unless the update policy starts replacements first, it starts only when the previous one
//! cannot be running: it terminated, it is lost, or it was never assigned. A planned replacement is
//! created earlier, with the desired state *ready*, so that its node unpacks the image before the old task stops.
//! The same holds for the replacement of a task on a down node. The module `availability` decides when the old task
//! may stop. If the old task is kept after all, it gets the next attempt number, and so becomes the latest again.

pub(crate) mod addresses;
pub(crate) mod availability;
mod cleanup;
mod cron;
pub(crate) mod deployment;
mod desired_slots;
mod dirty_slots;
mod drain;
mod enforcer;
mod image_retention;
pub(crate) mod one_off;
pub(crate) mod outage;
pub(crate) mod removal;
mod replicated;
pub(crate) mod restart;
pub mod revision;
mod secret_rotation;
mod service_removal;
pub(crate) mod task;
pub(crate) mod update;

#[cfg(test)]
pub(crate) mod tests;

pub(crate) use cleanup::{delete_expired, delete_unused_networks, delete_unused_values};
pub(crate) use dirty_slots::ReplicaSlotsToReconcile;
pub(crate) use image_retention::{choose_evicted as choose_evicted_images, plan as plan_image_retention};
pub(crate) use replicated::{plan, starts_first};
pub(crate) use secret_rotation::{is_replaced, plan as plan_secret_rotation};
