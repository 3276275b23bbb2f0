//! Notifications to the service manager (sd_notify(3)). They do nothing unless `NOTIFY_SOCKET` is set.

use sd_notify::NotifyState;

/// Notifies systemd that the launcher has finished starting.
pub(crate) fn notify_ready() {
    if let Err(error) = sd_notify::notify(&[NotifyState::Ready]) {
        tracing::warn!(%error, "could not send the readiness notification to systemd");
    }
}
