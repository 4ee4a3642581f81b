//! Joins the responses of the parts into which a DAG request was divided.

use bytes::Bytes;
use prost::Message as _;
use proto::coprocessor::{KeyRange, Response};
use proto::tipb::SelectResponse;

/// Appends the `later` responses to `first`, which starts at `origin`. The first error in scan order is the result. A
/// part that has filled its page ends the page, and the client asks again for what follows it.
pub(crate) fn merge(
    first: Response,
    later: impl Iterator<Item = Response>,
    origin: Bytes,
    warnings_max: usize,
) -> Response {
    let mut later = later.peekable();
    if later.peek().is_none() {
        return first;
    }
    let (mut merged, mut can_be_cached, mut range) = (SelectResponse::default(), true, None);
    for response in std::iter::once(first).chain(later) {
        let decoded = SelectResponse::decode(response.data.clone()).ok();
        let Some(part) = decoded.filter(|part| part.error.is_none() && response.other_error.is_empty()) else {
            return response;
        };
        append(&mut merged, part);
        can_be_cached &= response.can_be_cached;
        if let Some(KeyRange { end, .. }) = response.range {
            range = Some(KeyRange { start: origin, end });
            break;
        }
    }
    merged.warnings.truncate(warnings_max);
    Response { data: merged.encode_to_vec().into(), range, can_be_cached, ..Default::default() }
}

fn append(merged: &mut SelectResponse, part: SelectResponse) {
    merged.encode_type = part.encode_type;
    merged.chunks.extend(part.chunks);
    merged.warnings.extend(part.warnings);
    merged.warning_count += part.warning_count;
    merged.execution_summaries.resize(part.execution_summaries.len(), Default::default());
    for (total, summary) in merged.execution_summaries.iter_mut().zip(part.execution_summaries) {
        total.time_processed_ns = summary.time_processed_ns;
        total.num_produced_rows = Some(total.num_produced_rows() + summary.num_produced_rows());
        total.num_iterations = Some(total.num_iterations() + summary.num_iterations());
    }
}
