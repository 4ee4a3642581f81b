//! The leader priorities of PD's members.

use super::State;
use crate::kv::Op;

impl State {
    /// Returns a member's leader priority, which is 0 until it is set.
    pub fn leader_priority(&self, member: u64) -> i32 {
        let value = self.space.value(&self.keys.leader_priority(member));
        value.and_then(|digits| std::str::from_utf8(digits).ok()?.parse().ok()).unwrap_or(0)
    }

    /// Sets a member's leader priority.
    pub fn set_leader_priority(&mut self, member: u64, priority: i32) {
        self.commit(vec![Op::put(self.keys.leader_priority(member), priority.to_string())]);
    }
}
