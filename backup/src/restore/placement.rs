//! Decides where the selected keys of a backup belong in the target.
//!
//! Under API V2 a key starts with the id of its keyspace, and each cluster allocates its own ids. Keys therefore move to
//! the id that their keyspace's name has in the target. All other keys stay as they are.

use std::collections::BTreeMap;

use bytes::Bytes;
use mvcc::Cf;
use proto::backup::File;
use proto::kvrpcpb::ApiVersion;

use super::{ExistingKeys, RestoreOptions};
use crate::manifest::{Keyspaces, Manifest, Piece};
use crate::range::Gaps;
use crate::scope::Scope;
use crate::{Cluster, Error, Mode, Result};
use base::KeyRange;

/// The keyspace `DEFAULT` has this id in every cluster.
const DEFAULT_ID: u32 = 0;
const ID_MAX: u32 = 0xFF_FFFF;

const NO_NAMES: &str = "the backup does not record the names of its keyspaces; give --keyspace NAME and \
                        --source-keyspace-id ID, with the id that it had in the source, or --keep-keyspace-ids if both \
                        clusters have the same ids";

/// How a restore matches the backup's keyspaces with the target's.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum KeyspaceMatch {
    /// By their names.
    #[default]
    Name,
    /// By their ids, whatever their names are.
    Id,
    /// The selected keyspace receives the keys that have this id in the backup.
    SourceId(u32),
}

/// A range of the backup's keys, and the change of their prefix. Both prefixes are empty if the keys stay.
#[derive(Clone, Debug, Default)]
pub(super) struct Part {
    source: KeyRange,
    pub(super) target: KeyRange,
    pub(super) old_prefix: Bytes,
    pub(super) new_prefix: Bytes,
}

impl Part {
    pub(super) fn unchanged(source: KeyRange) -> Part {
        Part { target: source.clone(), source, ..Default::default() }
    }

    fn of_keyspace(mode: Mode, source_id: u32, target_id: u32) -> Part {
        let (source, target) = (mode.keyspace(source_id), mode.keyspace(target_id));
        if source == target {
            return Part::unchanged(source);
        }
        Part { old_prefix: source.start.clone(), new_prefix: target.start.clone(), source, target }
    }

    /// Returns the part for those of its keys that the backup has in `range`.
    fn within(&self, range: &KeyRange) -> Option<Part> {
        let source = self.source.intersect(range)?;
        let translate = |bound: &Bytes| match bound.strip_prefix(&self.old_prefix[..]) {
            Some(rest) => Bytes::from([&self.new_prefix[..], rest].concat()),
            None => self.target.end.clone(),
        };
        let target = KeyRange { start: translate(&source.start), end: translate(&source.end) };
        (!target.is_empty()).then(|| Part { source, target, ..self.clone() })
    }
}

/// The files of a piece, and where their selected keys belong.
pub(super) struct PlacedPiece<'a> {
    pub(super) files: Vec<&'a File>,
    /// Not empty.
    pub(super) parts: Vec<Part>,
    /// Whether all keys of the files are selected.
    pub(super) is_whole: bool,
    /// See [`Piece::further_cf`].
    pub(super) further_cf: Option<Cf>,
}

/// Where the selected keys belong.
#[derive(Clone)]
pub(super) struct Placement {
    pub(super) selected: KeyRange,
    /// In the order of the backup's keys.
    parts: Vec<Part>,
    /// The selected ranges that have no keyspace in the target, each with the error to report if it has any keys.
    pub(super) unmatched: Vec<(KeyRange, String)>,
    /// The selected ranges that are left alone, in order.
    pub(super) skipped: Vec<KeyRange>,
    /// Covers the targets of all parts.
    pub(super) range: KeyRange,
}

impl Placement {
    /// Places the part of the backup's scope `source` that the options select.
    pub(super) async fn new(
        cluster: &Cluster,
        manifest: &Manifest,
        source: &Scope,
        options: &RestoreOptions,
    ) -> Result<Placement> {
        let (mode, selection, matching) = (source.mode, &options.selection, options.keyspace_match);
        let select = |keyspace: Option<u32>| -> Result<KeyRange> {
            let outside = || Error::Invalid(format!("the backup covers only {}; choose keys in it", source.range));
            let selected = selection.range(mode, cluster.api, keyspace)?;
            selected.and_then(|selected| selected.intersect(&source.range)).ok_or_else(outside)
        };
        if cluster.api != ApiVersion::V2 {
            if selection.keyspace.is_some() || matching != KeyspaceMatch::Name {
                return Err(Error::Invalid("keyspaces need a cluster with storage.api-version = 2".into()));
            }
            return Placement::of(select(None)?, Vec::new(), Vec::new());
        }
        let targets = cluster.keyspaces().await?;
        let is_own = manifest.meta.cluster_id == cluster.pd.cluster_id();
        let sources = manifest.keyspaces.as_ref().or(is_own.then_some(&targets));
        // A slip in an id must not empty a keyspace.
        let check_known = |id: u32, name: &str| match sources.filter(|_| options.existing_keys == ExistingKeys::Replace)
        {
            Some(sources) if !sources.contains_key(&id) => Err(Error::Invalid(format!(
                "the backup has no keyspace with the id {id}, so --replace would only empty {name:?}; select another"
            ))),
            _ => Ok(()),
        };
        let Some(name) = &selection.keyspace else {
            return match (matching, sources) {
                (KeyspaceMatch::SourceId(_), _) => Err(Error::Invalid("--source-keyspace-id needs --keyspace".into())),
                (KeyspaceMatch::Id, _) => {
                    let selected = select(None)?;
                    let mut affected =
                        targets.iter().filter(|(id, _)| mode.keyspace(**id).intersect(&selected).is_some());
                    affected.try_for_each(|(id, name)| check_known(*id, name))?;
                    Placement::of(selected, Vec::new(), Vec::new())
                }
                (KeyspaceMatch::Name, Some(sources)) => Placement::by_name(mode, select(None)?, sources, &targets),
                (KeyspaceMatch::Name, None) => {
                    let others = mode.keyspace(DEFAULT_ID + 1).hull(&mode.keyspace(ID_MAX));
                    Placement::of(select(None)?, Vec::new(), vec![(others, NO_NAMES.into())])
                }
            };
        };
        let target_id = id_of(&targets, name).ok_or_else(|| Error::Invalid(not_in_target(name)))?;
        let source_id = match (matching, sources) {
            (KeyspaceMatch::SourceId(id), _) => id,
            (KeyspaceMatch::Id, _) => target_id,
            (KeyspaceMatch::Name, Some(sources)) => id_of(sources, name).ok_or_else(|| not_in_backup(name, sources))?,
            (KeyspaceMatch::Name, None) if target_id == DEFAULT_ID => DEFAULT_ID,
            (KeyspaceMatch::Name, None) => return Err(Error::Invalid(NO_NAMES.into())),
        };
        check_known(source_id, name)?;
        Placement::of(select(Some(source_id))?, vec![Part::of_keyspace(mode, source_id, target_id)], Vec::new())
    }

    fn by_name(mode: Mode, selected: KeyRange, sources: &Keyspaces, targets: &Keyspaces) -> Result<Placement> {
        let target_ids: BTreeMap<&String, u32> = targets.iter().map(|(id, name)| (name, *id)).collect();
        let (mut moved, mut unmatched) = (Vec::new(), Vec::new());
        for (id, name) in sources {
            match target_ids.get(name) {
                Some(target_id) if target_id == id => {}
                Some(target_id) => moved.push(Part::of_keyspace(mode, *id, *target_id)),
                None => unmatched.push((mode.keyspace(*id), not_in_target(name))),
            }
        }
        // A client may write under an id that PD has not allocated. Such keys must not join another keyspace.
        for (id, name) in targets.iter().filter(|(id, _)| !sources.contains_key(id)) {
            let why = format!(
                "the backup has keys with the keyspace id {id}, which had no name in the source and is {name:?} in this \
                 cluster; restore each keyspace with --keyspace, and these keys with --source-keyspace-id {id} too"
            );
            unmatched.push((mode.keyspace(*id), why));
        }
        Placement::of(selected, moved, unmatched)
    }

    /// The selected keys that are neither in `moved` nor in `unmatched` stay as they are.
    fn of(selected: KeyRange, moved: Vec<Part>, unmatched: Vec<(KeyRange, String)>) -> Result<Placement> {
        let mut parts: Vec<Part> = moved.iter().filter_map(|part| part.within(&selected)).collect();
        let mut unmatched: Vec<(KeyRange, String)> =
            unmatched.into_iter().filter_map(|(range, why)| Some((range.intersect(&selected)?, why))).collect();
        let mut rest = Gaps::new(&selected);
        for range in parts.iter().map(|part| &part.source).chain(unmatched.iter().map(|(range, _)| range)) {
            rest.fill(range);
        }
        parts.extend(rest.iter().map(Part::unchanged));
        parts.sort_by(|a, b| a.source.start.cmp(&b.source.start));
        match parts.iter().map(|part| part.target.clone()).reduce(|all, target| all.hull(&target)) {
            Some(range) => Ok(Placement { selected, parts, unmatched, skipped: Vec::new(), range }),
            None => Err(Error::Invalid(unmatched.pop().unwrap_or_default().1)),
        }
    }

    /// Returns the ranges of the target that receive the selected keys.
    pub(super) fn targets(&self) -> impl Iterator<Item = &KeyRange> {
        self.parts.iter().map(|part| &part.target)
    }

    /// Returns the places of the selected keys in a range of the source.
    pub(super) fn targets_of(&self, range: &KeyRange) -> impl Iterator<Item = KeyRange> {
        range.overlapping(&self.parts, |part| &part.source).filter_map(|part| Some(part.within(range)?.target))
    }

    /// Returns a range of the source with all keys whose place is at or after `key`.
    pub(super) fn sources_from(&self, key: &Bytes) -> KeyRange {
        let keeps_keys = self.parts.iter().all(|part| part.old_prefix == part.new_prefix);
        KeyRange { start: if keeps_keys { key.clone() } else { Bytes::new() }, end: Bytes::new() }
    }

    /// Leaves out ranges of the source, which are in order and do not overlap.
    pub(super) fn remove(&mut self, skipped: &[KeyRange]) {
        let mut rest = Gaps::new(&KeyRange::default());
        for range in skipped {
            rest.fill(range);
        }
        let rest: Vec<KeyRange> = rest.iter().collect();
        let parts = self
            .parts
            .iter()
            .flat_map(|part| part.source.overlapping(&rest, |range| range).filter_map(|range| part.within(range)));
        (self.parts, self.skipped) = (parts.collect(), skipped.into());
    }

    /// Moves a key to its place in the target. Returns whether it is selected.
    pub(super) fn place_key(&self, key: &mut Bytes) -> Result<bool> {
        let contains = |range: &KeyRange| base::keys::contains(&range.start, &range.end, key);
        let before = self.parts[..self.parts.partition_point(|part| part.source.start <= *key)].last();
        match before.filter(|part| contains(&part.source)) {
            Some(part) if part.old_prefix.is_empty() => Ok(true),
            Some(part) => {
                let moved = key.strip_prefix(&part.old_prefix[..]).map(|rest| [&part.new_prefix[..], rest].concat());
                Ok(moved.map(|moved| *key = moved.into()).is_some())
            }
            None => self
                .unmatched
                .iter()
                .find(|(range, _)| contains(range))
                .map_or(Ok(false), |(_, why)| Err(Error::Invalid(why.clone()))),
        }
    }

    /// Returns `None` if no key of the piece is restored.
    pub(super) fn place<'a>(&self, piece: &Piece<'a>) -> Option<PlacedPiece<'a>> {
        let parts = piece.range.overlapping(&self.parts, |part| &part.source);
        let parts: Vec<Part> = parts.filter_map(|part| part.within(&piece.range)).collect();
        let is_whole = self.selected.covers(&piece.range)
            && piece.range.overlapping(&self.skipped, |range| range).next().is_none();
        let further_cf = piece.further_cf;
        (!parts.is_empty()).then(|| PlacedPiece { files: piece.files.clone(), parts, is_whole, further_cf })
    }
}

fn id_of(keyspaces: &Keyspaces, name: &str) -> Option<u32> {
    keyspaces.iter().find_map(|(id, other)| (other == name).then_some(*id))
}

fn not_in_target(name: &str) -> String {
    format!(
        "the cluster has no keyspace {name:?}; create it with `basalt ctl keyspace create`, or select another with --keyspace"
    )
}

fn not_in_backup(name: &str, sources: &Keyspaces) -> Error {
    const LISTED_MAX: usize = 20;
    let listed: String =
        sources.iter().take(LISTED_MAX).map(|(id, name)| format!("\n  {name:?} has id {id}")).collect();
    let remedy = "name one of its keyspaces, or add --source-keyspace-id to restore one under this name";
    Error::Invalid(format!("the backup has no keyspace {name:?}; {remedy}{listed}"))
}
