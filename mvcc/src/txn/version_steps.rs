//! Decides between stepping over the old versions of a key and seeking past them.
//!
//! A seek costs as much as several steps, and a scan cannot see how many versions lie ahead. Neighbouring keys tend to
//! have about equally many. After a key that needed a seek, the scan therefore wastes no steps on the next few.

use super::reader::STEPS_BEFORE_SEEK;

/// The seeks that follow without steps. The scan then tries steps again, in case the keys now have few versions.
const EARLY_SEEKS_MAX: u32 = 16;

/// The state of one span.
#[derive(Default)]
pub(super) struct VersionSteps {
    /// The seeks that the last keys with many versions justify.
    early_seeks: u32,
    /// What the next such key grants. It doubles, so that a single hot key costs its neighbours nothing.
    grant: u32,
}

impl VersionSteps {
    /// Returns whether to seek past a key of which the scan has read `versions` records, at least two.
    #[inline]
    pub(super) fn should_seek(&mut self, versions: u64) -> bool {
        if self.early_seeks > 0 {
            self.early_seeks -= 1;
            return true;
        }
        if versions <= STEPS_BEFORE_SEEK {
            return false;
        }
        self.early_seeks = self.grant;
        self.grant = (self.grant * 2).clamp(4, EARLY_SEEKS_MAX);
        true
    }
}
