//! The place of one peer in a rule, and the stores that could fill it.

use super::fit::{Fit, RuleFit};
use super::rules::Rule;
use super::view::StoreView;

/// A place in a rule, beside the rule's other peers.
#[derive(Clone, Debug)]
pub struct Slot<'a> {
    rule: &'a Rule,
    others: Vec<&'a StoreView>,
    /// The isolation below which a store is not accepted.
    isolation_min: u128,
}

impl<'a> Slot<'a> {
    /// Returns the place for a further peer of a rule, or for the replacement of its lost peer on `leaving`.
    pub fn vacant(fit: &RuleFit<'a>, leaving: Option<u64>) -> Slot<'a> {
        let stores = fit.members.iter().filter_map(|member| member.store);
        Slot { rule: fit.rule, others: stores.filter(|store| Some(store.id) != leaving).collect(), isolation_min: 0 }
    }

    /// Returns the place of the peer on `store`, unless it is an orphan. Moving the peer to any store that the place
    /// accepts does not worsen the fit.
    pub fn occupied(fit: &Fit<'a>, store: &StoreView) -> Option<Slot<'a>> {
        let slot = Slot::vacant(fit.rule_on(store.id)?, Some(store.id));
        Some(Slot { isolation_min: slot.isolation(store), ..slot })
    }

    /// Returns the same place, but only for stores that are better isolated than its present one.
    pub fn improved(self) -> Slot<'a> {
        Slot { isolation_min: self.isolation_min + 1, ..self }
    }

    /// Returns what a peer on `store` would add to the rule's isolation score.
    pub fn isolation(&self, store: &StoreView) -> u128 {
        self.others.iter().map(|other| self.rule.distance(store, other)).sum()
    }

    /// Returns whether a store meets the rule's isolation level.
    pub fn is_isolated(&self, store: &StoreView) -> bool {
        self.others.iter().all(|other| self.rule.are_isolated(store, other))
    }

    /// Returns whether a store's labels suit this place.
    pub fn accepts(&self, store: &StoreView) -> bool {
        self.rule.matches(store) && self.is_isolated(store) && self.isolation(store) >= self.isolation_min
    }
}
