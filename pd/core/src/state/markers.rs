//! The marks by which a restore tells other tools that it runs.

use super::State;
use crate::kv::Op;

/// A mark on the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Marker {
    /// The cluster is being restored from snapshots of its volumes.
    SnapshotRecovering,
    /// A log is being restored.
    PitrRestoreMode,
}

impl Marker {
    /// Returns the marker with this name in the REST API.
    pub fn named(name: &str) -> Option<Marker> {
        [Marker::SnapshotRecovering, Marker::PitrRestoreMode].into_iter().find(|marker| marker.name() == name)
    }

    pub(super) fn name(self) -> &'static str {
        match self {
            Marker::SnapshotRecovering => "snapshot-recovering",
            Marker::PitrRestoreMode => "pitr-restore-mode",
        }
    }
}

impl State {
    /// Returns whether a marker is set.
    pub fn is_marked(&self, marker: Marker) -> bool {
        self.space.get(&self.keys.marker(marker)).is_some()
    }

    /// Sets or clears a marker.
    pub fn set_marker(&mut self, marker: Marker, is_set: bool) {
        let key = self.keys.marker(marker);
        self.commit(vec![if is_set { Op::put(key, "true") } else { Op::delete(key) }]);
    }
}
