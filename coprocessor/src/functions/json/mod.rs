//! JSON functions.

#[cfg(test)]
mod tests;

use std::borrow::Cow;
use std::collections::BTreeMap;

use super::{Sig, Table};
use crate::column::Value;
use crate::expr::{Call, Expr, Row};
use crate::types::json::{self, Container, Modification, Path, code};
use crate::types::{EvalType, Json, JsonRef, Str};
use crate::{Error, Result};

pub(super) const FUNCTIONS: Table = &[
    (Sig::JsonExtractSig, extract),
    (Sig::JsonUnquoteSig, |call| call.unary::<Str, Str>(|_, text| Ok(Some(json::unquote(text)?.into_owned())))),
    (Sig::JsonTypeSig, |call| call.unary::<Json, Str>(|_, value| Ok(Some(value.type_name().into())))),
    (Sig::JsonLengthSig, length),
    (Sig::JsonContainsSig, contains),
    (Sig::JsonMemberOfSig, member_of),
    (Sig::JsonArraySig, array),
    (Sig::JsonObjectSig, object),
    (Sig::JsonSetSig, |call| modify(call, Modification::Set)),
    (Sig::JsonInsertSig, |call| modify(call, Modification::Insert)),
    (Sig::JsonReplaceSig, |call| modify(call, Modification::Replace)),
    (Sig::JsonArrayAppendSig, |call| modify(call, Modification::Append)),
    (Sig::JsonRemoveSig, remove),
    (Sig::JsonMergeSig, merge),
    (Sig::JsonMergePatchSig, merge_patch),
    (Sig::JsonValidJsonSig, valid),
    (Sig::JsonValidStringSig, |call| call.unary::<Str, i64>(|_, text| Ok(Some(json::is_valid(text).into())))),
    (Sig::JsonValidOthersSig, valid),
];

const DEPRECATED_SYNTAX: i32 = 1681;
const JSON: EvalType = EvalType::Json;
const STRING: EvalType = EvalType::String;

/// Returns the argument types `head`, followed by as many repetitions of `group` as the call has arguments for.
fn variadic(call: &Call, head: &[EvalType], group: &[EvalType]) -> Vec<EvalType> {
    [head, &group.repeat(call.args().len().saturating_sub(head.len()) / group.len())].concat()
}

/// The path arguments of a call, by position. Constant ones are parsed once.
struct Paths(Vec<(usize, Option<Result<Path>>)>);

impl Paths {
    /// Takes every string argument to be a path.
    fn new(call: &Call, types: &[EvalType]) -> Paths {
        let args = call.args().iter().enumerate().filter(|(position, _)| types.get(*position) == Some(&STRING));
        let parse = |arg: &Expr| match arg.as_constant() {
            Some(Value::String(text)) => Some(Path::parse(text)),
            _ => None,
        };
        Paths(args.map(|(position, arg)| (position, parse(arg))).collect())
    }

    /// Returns the first argument and the paths, or `None` if any of them is NULL.
    fn read<'a>(&self, row: Row<'a>) -> Result<Option<(JsonRef<'a>, Vec<Cow<'_, Path>>)>> {
        let Some(document) = row.get::<Json>(0) else { return Ok(None) };
        let paths = self.0.iter().map(|(position, constant)| match constant {
            Some(path) => path.as_ref().map(|path| Some(Cow::Borrowed(path))).map_err(Error::clone),
            None => row.get::<Str>(*position).map(|text| Path::parse(text).map(Cow::Owned)).transpose(),
        });
        Ok(paths.collect::<Result<Option<_>>>()?.map(|paths| (document, paths)))
    }

    /// Returns the first argument, or its value at the path if there is one.
    fn target<'a>(&self, row: Row<'a>) -> Result<Option<JsonRef<'a>>> {
        let Some((document, paths)) = self.read(row)? else { return Ok(None) };
        paths.first().map_or(Ok(Some(document)), |path| document.find(path))
    }
}

/// Returns an argument, with JSON's `null` for NULL.
fn value_or_null(row: Row<'_>, position: usize) -> JsonRef<'_> {
    row.get::<Json>(position).unwrap_or(JsonRef::NULL)
}

fn extract(call: Call) -> Result<Expr> {
    let types = variadic(&call, &[JSON, STRING], &[STRING]);
    let paths = Paths::new(&call, &types);
    call.rowwise::<Json>(&types, move |_, row| {
        paths.read(row)?.map_or(Ok(None), |(document, paths)| document.extract(&paths))
    })
}

fn length(call: Call) -> Result<Expr> {
    let types = &[JSON, STRING][..call.args().len().clamp(1, 2)];
    let paths = Paths::new(&call, types);
    call.rowwise::<i64>(types, move |_, row| {
        Ok(paths.target(row)?.map(|value| value.container().map_or(1, Container::count) as i64))
    })
}

fn contains(call: Call) -> Result<Expr> {
    let types = &[JSON, JSON, STRING][..call.args().len().clamp(2, 3)];
    let paths = Paths::new(&call, types);
    call.rowwise::<i64>(types, move |_, row| {
        let Some(candidate) = row.get::<Json>(1) else { return Ok(None) };
        Ok(paths.target(row)?.map(|target| target.contains(candidate).into()))
    })
}

fn member_of(call: Call) -> Result<Expr> {
    call.binary::<Json, Json, i64>(|_, value, array| {
        Ok(Some(array.elements_or_self().any(|element| element.compare_with_tolerance(value).is_eq()).into()))
    })
}

fn array(call: Call) -> Result<Expr> {
    let types = variadic(&call, &[], &[JSON]);
    call.rowwise::<Json>(&types, |_, row| {
        Json::array((0..row.len()).map(|position| value_or_null(row, position)))?.check_depth().map(Some)
    })
}

fn object(call: Call) -> Result<Expr> {
    let types = variadic(&call, &[], &[STRING, JSON]);
    call.rowwise::<Json>(&types, |_, row| {
        let null_key = || Error::sql(code::NULL_KEY, "JSON documents may not contain NULL member names.");
        let mut members = BTreeMap::new();
        for position in (0..row.len()).step_by(2) {
            members.insert(row.get::<Str>(position).ok_or_else(null_key)?, value_or_null(row, position + 1));
        }
        Json::object(members)?.check_depth().map(Some)
    })
}

fn modify(call: Call, modification: Modification) -> Result<Expr> {
    let types = variadic(&call, &[JSON, STRING, JSON], &[STRING, JSON]);
    let paths = Paths::new(&call, &types);
    call.rowwise::<Json>(&types, move |_, row| {
        let Some((document, paths)) = paths.read(row)? else { return Ok(None) };
        let apply = |document: Json, (index, path): (usize, &Cow<'_, Path>)| {
            document.as_ref().modify(path, value_or_null(row, 2 * index + 2), modification)
        };
        paths.iter().enumerate().try_fold(document.into(), apply).map(Some)
    })
}

fn remove(call: Call) -> Result<Expr> {
    let types = variadic(&call, &[JSON, STRING], &[STRING]);
    let paths = Paths::new(&call, &types);
    call.rowwise::<Json>(&types, move |_, row| {
        let Some((document, paths)) = paths.read(row)? else { return Ok(None) };
        paths.iter().try_fold(Json::from(document), |document, path| document.as_ref().remove(path)).map(Some)
    })
}

fn merge(call: Call) -> Result<Expr> {
    let types = variadic(&call, &[JSON, JSON], &[JSON]);
    call.rowwise::<Json>(&types, |cx, row| {
        let values: Option<Vec<_>> = (0..row.len()).map(|position| row.get::<Json>(position)).collect();
        let Some(values) = values else { return Ok(None) };
        cx.warn(Error::sql(DEPRECATED_SYNTAX, "JSON_MERGE is deprecated and will be removed in a future release."));
        Json::merge(&values).map(Some)
    })
}

fn merge_patch(call: Call) -> Result<Expr> {
    let types = variadic(&call, &[JSON, JSON], &[JSON]);
    call.rowwise::<Json>(&types, |_, row| {
        let first = row.get::<Json>(0).map(Json::from);
        (1..row.len()).try_fold(first, |document, position| match (document, row.get::<Json>(position)) {
            (Some(document), Some(patch)) => document.as_ref().merge_patch(patch).map(Some),
            // A patch that is not an object replaces the document, even if that is NULL.
            (_, patch) => Ok(patch.filter(|patch| !patch.is_object()).map(Json::from)),
        })
    })
}

/// JSON_VALID of anything but a string.
fn valid(call: Call) -> Result<Expr> {
    let eval_type = call.args().first().map_or(JSON, Expr::eval_type);
    call.rowwise::<i64>(&[eval_type], |_, row| Ok(row.value(0).eval_type().map(|actual| (actual == JSON).into())))
}
