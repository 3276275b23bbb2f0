//! Signs OS images, and decides which of them a provider may boot.

pub mod os_image;
pub mod provider;
