//! The file of a former primary's lost writes, or of what a repair removes. docs/reference/formats.md describes its lines.

use std::cell::RefCell;
use std::fs::{File, OpenOptions};
use std::io::{BufReader, BufWriter, Read as _, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use backup::Progress;
use mirror::{Lost, Options, Saver, Side};
use pd_client::MirrorRole;
use serde_json::{Value, json};

/// Writes the file, and returns its number of lines once it is durable. Returns `None` if the rewind had already begun.
pub(super) async fn save(
    sides: [&Side; 2],
    path: &Path,
    stopped: &[u64],
    progress: &dyn Progress,
) -> Result<Option<u64>> {
    // The export closes the cluster. Only after that can an existing file be the result of the same command.
    let has_begun = sides[1].record().await?.role != MirrorRole::Primary;
    ensure!(!path.exists() || (has_begun && path.is_file()), "{} exists; name a new file", path.display());
    let partial = path.with_added_extension("partial");
    let file = OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&partial);
    let file = file.with_context(|| format!("failed to create {}", partial.display()))?;
    let saved = write(sides, (file, &partial), path, stopped).await;
    drop(std::fs::remove_file(&partial));
    if matches!(saved, Ok(None)) && !path.exists() {
        progress.note("warning: nothing was exported, because the cluster is a standby already, or is becoming one");
    }
    if saved.is_err() && sides[1].record().await.is_ok_and(|record| record.role == MirrorRole::Fenced) {
        progress.note(&format!("warning: {} accepts no writes until `basalt mirror rewind` succeeds", sides[1]));
    }
    saved
}

async fn write(sides: [&Side; 2], (file, partial): (File, &Path), path: &Path, stopped: &[u64]) -> Result<Option<u64>> {
    let (mut out, mut lines) = (BufWriter::new(file), 0);
    let failed = |error| mirror::Error::Refused(format!("failed to write {}: {error}", partial.display()));
    let mut sink = |lost| {
        lines += 1;
        writeln!(out, "{}", to_json(&lost)).map_err(failed)
    };
    if !mirror::export(sides, (&Options::default(), stopped), &mut sink).await? {
        return Ok(None);
    }
    out.flush().and_then(|()| out.get_ref().sync_all()).map_err(failed)?;
    // The same command may have been interrupted after this point. Any other file may be the only copy of other writes.
    ensure!(!path.exists() || is_same(partial, path).unwrap_or(false), "{} exists; name a new file", path.display());
    let directory = std::path::absolute(path)?.with_file_name("");
    let renamed = std::fs::rename(partial, path).and_then(|()| File::open(directory)?.sync_all());
    renamed.with_context(|| format!("failed to write {}", path.display())).map(|()| Some(lines))
}

/// The file of a repair, which saves some keys and then changes them, step by step.
pub(super) struct RepairFile<'a> {
    path: &'a Path,
    /// The file, and its number of lines.
    out: RefCell<(BufWriter<File>, u64)>,
}

impl RepairFile<'_> {
    pub(super) fn create(path: &Path) -> Result<RepairFile<'_>> {
        ensure!(!path.exists(), "{} exists; name a new file", path.display());
        let create = || {
            let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?;
            File::open(std::path::absolute(path)?.with_file_name(""))?.sync_all().map(|()| file)
        };
        let file = create().with_context(|| format!("failed to create {}", path.display()))?;
        Ok(RepairFile { path, out: RefCell::new((BufWriter::new(file), 0)) })
    }

    pub(super) fn lines(&self) -> u64 {
        self.out.borrow().1
    }

    fn check(&self, outcome: std::io::Result<()>) -> mirror::Result<()> {
        outcome.map_err(|error| mirror::Error::Refused(format!("failed to write {}: {error}", self.path.display())))
    }
}

impl Saver for RepairFile<'_> {
    fn save(&self, lost: Lost) -> mirror::Result<()> {
        let (out, lines) = &mut *self.out.borrow_mut();
        *lines += 1;
        self.check(writeln!(out, "{}", to_json(&lost)))
    }

    fn sync(&self) -> mirror::Result<()> {
        let (out, _) = &mut *self.out.borrow_mut();
        self.check(out.flush().and_then(|()| out.get_ref().sync_all()))
    }
}

fn is_same(one: &Path, other: &Path) -> std::io::Result<bool> {
    let bytes = |path| File::open(path).map(|file| BufReader::new(file).bytes().map(Result::ok));
    Ok(other.is_file() && bytes(one)?.eq(bytes(other)?))
}

fn to_json(lost: &Lost) -> Value {
    let change = match lost {
        Lost::Change(change) => change,
        Lost::Range(range) => {
            return json!({ "type": "unknown", "key": hex::encode(&range.start), "end": hex::encode(&range.end) });
        }
    };
    let mut line = json!({ "type": "delete", "commit_ts": change.commit_ts, "key": hex::encode(&change.key) });
    if let Some(range) = &change.range {
        line["type"] = if range.is_unknown { "unknown" } else { "delete-range" }.into();
        line["end"] = hex::encode(&range.end).into();
        return line;
    } else if let Some(value) = &change.value {
        (line["type"], line["value"], line["expires"]) =
            ("put".into(), hex::encode(value).into(), change.expires.into());
    }
    line["start_ts"] = change.start_ts.into();
    line
}
