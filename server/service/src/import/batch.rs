//! `BatchDownload` and `BatchDownloadLatestMVCC`: stage several backup files, whose keys may overlap, as one.
//!
//! BR restores the SSTs of a compacted log with them. It first sends each store an empty request, and takes any status
//! but OK or UNIMPLEMENTED for a failure. A store with the second call must also accept a download that is repeated
//! while the first attempt still runs.

use mvcc::Cf;
use proto::import_sstpb::{self as pb, DownloadRequest, DownloadRequestType, DownloadResponse, SstMeta};
use proto::rpc::Status;

use crate::import::download::{failure, staged};
use crate::import::fetch::{STEP_BYTES, Source, refusal};
use crate::import::latest::LatestVersions;
use crate::import::merge::{Input, Merge};
use crate::import::rewrite::{Rewriter, Span};
use crate::import::stage::{Stager, to_status};
use crate::import::{FILES_MAX, Importer};

/// What a call keeps of its files.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Versions {
    /// All entries of one CF.
    All,
    /// The newest write record of each key, and its long value.
    Latest,
}

pub(super) async fn serve(importer: &Importer, request: DownloadRequest, versions: Versions) -> DownloadResponse {
    if request.ssts.is_empty() {
        // BR's probe is not worth a warning.
        let error = pb::Error { message: "the request has no files in ssts".into(), store_error: None };
        return DownloadResponse { error: Some(error), ..Default::default() };
    }
    download(importer, request, versions).await.unwrap_or_else(failure)
}

async fn download(
    importer: &Importer,
    mut request: DownloadRequest,
    versions: Versions,
) -> Result<DownloadResponse, Status> {
    let (meta, cf) = target(&request, versions)?;
    request.sst = Some(meta.clone());
    let (source, stager) = Source::open(importer, &request, &meta).await?;
    let rewriter = Rewriter::new(&request, cf, &stager.writer().region().end_key).map_err(to_status)?;
    let batch = Batch { source: &source, request: &request, meta: &meta, span: rewriter.span().clone() };
    let response = match versions {
        Versions::All => batch.stage_all(stager, cf, rewriter).await,
        Versions::Latest => batch.stage_latest(stager, rewriter).await,
    };
    response.map_err(|status| refusal(format!("cannot restore files of {}: {}", source.storage, status.message)))
}

/// Checks that the files fit together. Returns the meta of the result, whose range covers those of all files, and its CF.
fn target(request: &DownloadRequest, versions: Versions) -> Result<(SstMeta, Cf), Status> {
    if request.ssts.len() > FILES_MAX {
        return Err(refusal(format!("a download may have at most {FILES_MAX} files")));
    }
    let mut meta = request.sst.clone().ok_or_else(|| refusal("the request has no SST meta"))?;
    let cf = if versions == Versions::Latest { Cf::Write } else { cf_of(&meta)? };
    let place = |meta: &SstMeta| (meta.region_id, meta.region_epoch, meta.end_key_exclusive);
    for (name, file) in &request.ssts {
        if place(file) != place(&meta) {
            return Err(refusal(format!("{name} has another region, epoch or end_key_exclusive than the request")));
        } else if cf_of(file)? != cf && versions == Versions::All {
            return Err(refusal(format!("{name} has another column family than the request")));
        }
        if let Some((range, other)) = meta.range.as_mut().zip(file.range.as_ref()) {
            if other.start < range.start {
                range.start = other.start.clone();
            }
            if !range.end.is_empty() && (other.end.is_empty() || other.end > range.end) {
                range.end = other.end.clone();
            }
        }
    }
    if versions == Versions::Latest {
        let is_retimed = request.rewrite_rule.as_ref().is_some_and(|rule| rule.new_timestamp != 0);
        if request.request_type != DownloadRequestType::Keyspace as i32 || request.is_raw_kv || is_retimed {
            return Err(refusal(
                "the latest versions need the request type Keyspace, without new_timestamp or raw keys",
            ));
        } else if !request.ssts.values().any(|file| file.cf_name == Cf::Write.name()) {
            return Err(refusal("the latest versions need a file of the write CF"));
        }
        meta.cf_name = cf.name().into();
    }
    Ok((meta, cf))
}

fn cf_of(meta: &SstMeta) -> Result<Cf, Status> {
    let cf = Cf::from_name(&meta.cf_name).filter(|cf| matches!(cf, Cf::Default | Cf::Write));
    cf.ok_or_else(|| refusal("the column family of each file must be default or write"))
}

/// A request while its files are staged.
struct Batch<'a> {
    source: &'a Source<'a>,
    request: &'a DownloadRequest,
    meta: &'a SstMeta,
    span: Span,
}

impl Batch<'_> {
    /// Fetches the files of `cf`, one at a time.
    async fn merge(&self, mut stager: Stager, cf: Cf) -> Result<(Stager, Merge), Status> {
        let mut inputs = Vec::new();
        for (name, meta) in self.request.ssts.iter().filter(|(_, meta)| Cf::from_name(&meta.cf_name) == Some(cf)) {
            let file;
            (stager, file) = self.source.fetch(stager, (name, meta), &self.span).await?;
            inputs.push(Input::new(name, file));
        }
        Merge::new(stager, cf, inputs, &self.span).await
    }

    async fn stage_all(&self, stager: Stager, cf: Cf, rewriter: Rewriter) -> Result<DownloadResponse, Status> {
        let ((stager, merge), is_raw) = (self.merge(stager, cf).await?, self.request.is_raw_kv);
        let step = move |(merge, rewriter): &mut (Merge, Rewriter), stager: &mut Stager| {
            let end = merge.read_bytes() + STEP_BYTES;
            while merge.read_bytes() < end {
                let Some((key, value)) = merge.next_entry()? else { return Ok(false) };
                // Only a raw value can be empty. Any other empty value stands for an entry that was removed.
                if (is_raw || !value.is_empty())
                    && let Some((key, value)) = rewriter.rewrite(key, value)?
                {
                    stager.put(cf, key, value)?;
                }
            }
            Ok(true)
        };
        let stager = stager.run_steps((merge, rewriter), step).await?;
        let range = stager.writer().range(cf);
        stager.finish(self.meta).await.map(|_| staged(range))
    }

    async fn stage_latest(&self, stager: Stager, rewriter: Rewriter) -> Result<DownloadResponse, Status> {
        let (stager, records) = self.merge(stager, Cf::Write).await?;
        let (stager, values) = self.merge(stager, Cf::Default).await?;
        let stager = stager.run_steps(LatestVersions::new(records, values, rewriter), LatestVersions::step).await?;
        // A value sorts after its write record, because its timestamp is lower.
        let last_value = stager.writer().range(Cf::Default).unwrap_or_default().end;
        let range = stager.writer().range(Cf::Write);
        let range = range.map(|pb::Range { start, end }| pb::Range { start, end: end.max(last_value) });
        // The length and the checksum in the request are those of one backup file.
        let mut ssts = stager.finish(&SstMeta { length: 0, crc32: 0, ..self.meta.clone() }).await?;
        // TiKV names the write CF first.
        ssts.reverse();
        Ok(DownloadResponse { ssts, ..staged(range) })
    }
}
