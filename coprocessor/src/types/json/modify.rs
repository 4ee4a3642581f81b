//! Derives documents from others: changes at a path, and merges.

use std::collections::BTreeMap;

use super::binary::tag;
use super::build::Builder;
use super::path::{Leg, Path};
use super::{Container, Json, JsonRef, Node, code};
use crate::{Error, Result};

/// What to do with a new value at a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Modification {
    /// Adds it if the path does not exist.
    Insert,
    /// Overwrites the old value if the path exists.
    Replace,
    /// Inserts or replaces.
    Set,
    /// Appends it to the value at the path, which becomes an array. If the new value is an array, its elements are
    /// appended.
    Append,
}

impl JsonRef<'_> {
    /// Returns the document with `value` at `path`.
    pub fn modify(self, path: &Path, value: JsonRef<'_>, modification: Modification) -> Result<Json> {
        let document = match (self.find(path)?, modification) {
            (Some(old), Modification::Replace | Modification::Set) => self.substitute(old, value.into())?,
            (Some(old), Modification::Append) => {
                self.substitute(old, Json::array(old.elements_or_self().chain(value.elements_or_self()))?)?
            }
            (None, Modification::Insert | Modification::Set) => self.insert(path, value)?,
            _ => self.into(),
        };
        document.check_depth()
    }

    /// Returns the document without the value at `path`.
    pub fn remove(self, path: &Path) -> Result<Json> {
        let Some((leg, parent_legs)) = path.legs.split_last() else {
            return Err(Error::sql(code::VACUOUS_PATH, "The path expression '$' is not allowed in this context."));
        };
        let Some((old, parent)) = self.find(path)?.zip(self.follow(parent_legs)) else { return Ok(self.into()) };
        let smaller = match (leg, parent.node()) {
            (_, Node::Array(array)) => Json::array(array.values().filter(|value| value.address() != old.address()))?,
            (Leg::Member(key), Node::Object(object)) => {
                Json::object(object.members().filter(|member| member.0 != key))?
            }
            _ => return Ok(self.into()),
        };
        self.substitute(parent, smaller)
    }

    /// Returns the result of JSON_MERGE_PATCH (RFC 7396).
    pub fn merge_patch(self, patch: JsonRef<'_>) -> Result<Json> {
        let Node::Object(patch) = patch.node() else { return Ok(patch.into()) };
        let mut members: BTreeMap<_, Json> = members(self).map(|(key, value)| (key, value.into())).collect();
        for (key, change) in patch.members() {
            let old = members.remove(key);
            if !matches!(change.node(), Node::Null) {
                members.insert(key, old.as_ref().map_or(JsonRef::NULL, Json::as_ref).merge_patch(change)?);
            }
        }
        object_of(&members)
    }

    /// Adds a value at a path that does not exist, if its parent does.
    fn insert(self, path: &Path, value: JsonRef<'_>) -> Result<Json> {
        let target = path.legs.split_last().and_then(|(leg, parent_legs)| Some((leg, self.follow(parent_legs)?)));
        match target {
            Some((Leg::Element(_), parent)) => {
                self.substitute(parent, Json::array(parent.elements_or_self().chain([value]))?)
            }
            Some((Leg::Member(key), parent)) if parent.is_object() => {
                let before = members(parent).take_while(|member| member.0 < &key[..]);
                let after = members(parent).skip_while(|member| member.0 < &key[..]);
                self.substitute(parent, Json::object(before.chain([(&key[..], value)]).chain(after))?)
            }
            _ => Ok(self.into()),
        }
    }

    /// Returns the document with `new` in place of `old`, which must be borrowed from it.
    fn substitute(self, old: JsonRef<'_>, new: Json) -> Result<Json> {
        let encloses_old = |value: &JsonRef<'_>| value.body.as_ptr_range().contains(&old.body.as_ptr());
        let Some(container) = self.container().filter(|_| self.address() != old.address()) else { return Ok(new) };
        let child = container.values().find(encloses_old).expect("`old` lies within the document");
        let changed = child.substitute(old, new)?;
        let values = container.values().map(|value| if encloses_old(&value) { changed.as_ref() } else { value });
        if self.is_object() {
            Json::object(members(self).map(|member| member.0).zip(values))
        } else {
            Json::array(values)
        }
    }
}

impl Json {
    /// Returns the result of JSON_MERGE: adjacent objects are merged by key, and the results are concatenated.
    pub fn merge(values: &[JsonRef<'_>]) -> Result<Json> {
        if values.iter().all(|value| value.is_object()) {
            return merge_objects(values);
        }
        let mut elements = Builder::default();
        for run in values.chunk_by(|left, right| left.is_object() && right.is_object()) {
            match run {
                [value] => value.elements_or_self().try_for_each(|element| elements.push(element))?,
                objects => elements.push(merge_objects(objects)?.as_ref())?,
            }
        }
        Ok(elements.finish(tag::ARRAY))
    }
}

fn merge_objects(objects: &[JsonRef<'_>]) -> Result<Json> {
    let mut merged: BTreeMap<_, Json> = BTreeMap::new();
    for (key, value) in objects.iter().copied().flat_map(members) {
        let value = merged.get(key).map_or_else(|| Ok(value.into()), |old| Json::merge(&[old.as_ref(), value]))?;
        merged.insert(key, value);
    }
    object_of(&merged)
}

/// Returns the members of an object. Other values have none.
fn members(value: JsonRef<'_>) -> impl Iterator<Item = (&[u8], JsonRef<'_>)> {
    value.container().filter(|_| value.is_object()).into_iter().flat_map(Container::members)
}

fn object_of(members: &BTreeMap<&[u8], Json>) -> Result<Json> {
    Json::object(members.iter().map(|(key, value)| (*key, value.as_ref())))
}
