//! The pause of a periodic task whose interval can change.

use std::time::Duration;

use super::Coordinator;
use crate::{Node, NodeSettings};

/// Sleeps for the `interval` of the current settings, counted from now. The sleep does not end while that is zero.
pub(crate) async fn pause(node: &Node, coordinator: &Coordinator, interval: impl Fn(&NodeSettings) -> Duration) {
    let started = executor::now();
    loop {
        let (interval, changed) = (interval(&node.settings()), coordinator.settings_changed.notified());
        if interval.is_zero() {
            changed.await;
        } else if executor::timeout((started + interval).since(executor::now()), changed).await.is_err() {
            return;
        }
    }
}
