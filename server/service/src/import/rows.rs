//! Stages files from the committed rows of a mirror, each at its own timestamps.

use backup_log::stored_pairs;
use mvcc::Cf;
use proto::basalt::MirrorRequest;
use proto::cdcpb::event::Row;
use proto::import_sstpb::SstMeta;
use proto::rpc::{self, Inbound, Status};
use shard::ApiMode;
use shard::staging::ImportConfig;

use super::Importer;
use super::stage::{Stager, invalid, misplaced_chunk, next};
use crate::TikvService;

/// Returns the files of a stream of sorted rows.
pub(crate) async fn stage_rows(
    service: &TikvService,
    config: ImportConfig,
    mut requests: Inbound<MirrorRequest>,
) -> Result<Vec<SstMeta>, Status> {
    let (importer, mut request) = (Importer::new(service, config), next(&mut requests).await?);
    let meta = request.as_mut().and_then(|first| first.ssts.pop()).ok_or_else(misplaced_chunk)?;
    let mut stager = Stager::start(&importer, &SstMeta { cf_name: Cf::Write.name().into(), ..meta.clone() }).await?;
    let is_api_v2 = service.host.node.api == ApiMode::V2;
    while let Some(MirrorRequest { rows, .. }) = request {
        let put_all = move |stager: &mut Stager| {
            rows.into_iter().try_for_each(|row| {
                let row: Row = rpc::decode(row).map_err(|_| invalid("a row is malformed"))?;
                stored_pairs(is_api_v2, &row).try_for_each(|(cf, key, value)| stager.put(cf, &key, &value))
            })
        };
        stager = stager.run(put_all).await?;
        request = next(&mut requests).await?;
    }
    stager.finish(&meta).await
}
