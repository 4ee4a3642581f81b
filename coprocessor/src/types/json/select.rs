//! Finds the values that a path selects.

use std::ops::Range;

use foldhash::fast::FixedState;

use super::binary::tag;
use super::build::Builder;
use super::path::{Leg, Path};
use super::{Container, Json, JsonRef, Node, code};
use crate::{Error, Result};

/// The most visited (value, leg) pairs that a search may remember, in addition to one per byte of the document.
const EXTRA_STATES_MAX: usize = 1 << 20;

impl<'a> JsonRef<'a> {
    /// Returns the value at a path, which must have no wildcard or range.
    pub fn find(self, path: &Path) -> Result<Option<JsonRef<'a>>> {
        if path.selects_many() {
            let message = "In this situation, path expressions may not contain the * and ** tokens or an array range.";
            return Err(Error::sql(code::PATH_SELECTS_MANY, message));
        }
        Ok(self.follow(&path.legs))
    }

    /// Returns the result of JSON_EXTRACT: the value at a single plain path, and otherwise an array of all matches.
    pub fn extract(self, paths: &[impl std::borrow::Borrow<Path>]) -> Result<Option<Json>> {
        if let [path] = paths
            && !path.borrow().selects_many()
        {
            return Ok(self.follow(&path.borrow().legs).map(Json::from));
        }
        let mut matches: Option<Builder> = None;
        for path in paths {
            self.search(&path.borrow().legs, &mut |value| matches.get_or_insert_default().push(value))?;
        }
        Ok(matches.map(|matches| matches.finish(tag::ARRAY)))
    }

    /// Follows legs that each select at most one value.
    pub(super) fn follow(self, legs: &[Leg]) -> Option<JsonRef<'a>> {
        legs.iter().try_fold(self, |value, leg| match step(value, leg) {
            Step::One(value) => value,
            Step::Children(container, mut range) => range.next().map(|index| container.value(index)),
        })
    }

    /// Reports each match once, depth first. The stack is explicit because the number of legs is not limited.
    fn search(self, legs: &[Leg], report: &mut dyn FnMut(JsonRef<'a>) -> Result<()>) -> Result<()> {
        // Only behind a `**` can several routes lead to one value.
        let first_descent = legs.iter().position(|leg| *leg == Leg::Descendants).unwrap_or(legs.len());
        let mut seen = hashbrown::HashSet::with_hasher(FixedState::default());
        let mut stack = vec![(self, 0)];
        while let Some((value, position)) = stack.pop() {
            let leg = legs.get(position);
            let may_repeat = position > first_descent && matches!(leg, None | Some(Leg::Descendants));
            if may_repeat && !seen.insert((value.address(), position)) {
                continue;
            }
            if seen.len() > self.body.len() + EXTRA_STATES_MAX {
                return Err(Error::sql(crate::code::UNKNOWN, "a JSON path has too many ** tokens for its document"));
            }
            let Some(leg) = leg else {
                report(value)?;
                continue;
            };
            let descends = *leg == Leg::Descendants;
            match step(value, leg) {
                Step::One(value) => stack.extend(value.map(|value| (value, position + 1))),
                Step::Children(container, range) => {
                    stack.extend(range.rev().map(|index| (container.value(index), position + usize::from(!descends))));
                }
            }
            stack.extend(descends.then_some((value, position + 1)));
        }
        Ok(())
    }
}

/// What one leg selects in one value. For `**` these are the children to descend into.
enum Step<'a> {
    One(Option<JsonRef<'a>>),
    Children(Container<'a>, Range<usize>),
}

fn step<'a>(value: JsonRef<'a>, leg: &Leg) -> Step<'a> {
    match (leg, value.node()) {
        (Leg::Member(key), Node::Object(object)) => Step::One(object.get(key)),
        (Leg::AllMembers | Leg::Descendants, Node::Object(all))
        | (Leg::AllElements | Leg::Descendants, Node::Array(all)) => Step::Children(all, 0..all.count()),
        (Leg::Element(index), Node::Array(array)) => elements(array, *index, *index),
        (Leg::Range(first, last), Node::Array(array)) => elements(array, *first, *last),
        // Any other value acts as an array of itself.
        (Leg::Element(0) | Leg::Range(0, -1..), _) => Step::One(Some(value)),
        _ => Step::One(None),
    }
}

fn elements(array: Container<'_>, first: i64, last: i64) -> Step<'_> {
    let resolve = |index: i64| usize::try_from(if index < 0 { array.count() as i64 + index } else { index });
    match (resolve(first), resolve(last)) {
        (Ok(first), Ok(last)) => Step::Children(array, first..array.count().min(last + 1)),
        _ => Step::One(None),
    }
}
