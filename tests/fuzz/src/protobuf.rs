//! The shallow protobuf parser must accept every input that prost accepts, and read the same values.

use bytes::Bytes;
use prost::Message;
use proto::kvrpcpb::{Context, Mutation, PrewriteRequest, RawGetRequest, RawGetResponse};
use proto::shallow::{self, Command, ShallowError, StoreStatus, tag};
use proto::tikvpb::BatchCommandsRequest;

/// Any request to a region, with all fields but the context unknown.
#[derive(Clone, PartialEq, Message)]
struct RegionRequest {
    #[prost(message, optional, tag = "1")]
    context: Option<Context>,
}

/// Returns whether the input decodes as a request or as a batch.
pub(crate) fn run(input: &[u8]) -> bool {
    let input = Bytes::copy_from_slice(input);
    check_request(&input) | check_batch(&input)
}

/// Compares the shallow parser with prost on a request. Returns whether prost decodes the input.
fn check_request(input: &Bytes) -> bool {
    let (region_id, cluster_id) = (shallow::region_id(input), shallow::cluster_id(input));
    let encoded_context = shallow::context(input);
    let Ok(request) = RegionRequest::decode(input.clone()) else { return false };
    if let Some(encoded) = encoded_context {
        assert_eq!(Context::decode(input.slice_ref(encoded)).ok(), request.context);
    }
    let context = request.context.unwrap_or_default();
    assert_eq!((region_id, cluster_id), (Ok(context.region_id), Ok(context.cluster_id)));
    true
}

/// Compares the shallow parser with prost on a batch. Returns whether prost decodes the input.
fn check_batch(input: &Bytes) -> bool {
    let commands = shallow::batch_commands(input);
    if let Ok(commands) = &commands {
        assert_eq!(shallow::batch_commands(&shallow::encode_batch_request(commands)).as_ref(), Ok(commands));
        let response = shallow::encode_batch_response(commands, None).concat().into();
        assert_eq!(shallow::batch_responses(&response).as_ref(), Ok(commands));
    }
    let Ok(batch) = BatchCommandsRequest::decode(input.clone()) else { return false };
    match commands {
        // The encoded commands are in normal form: one field for each, and no unknown ones around them.
        Ok(commands) => assert_eq!(BatchCommandsRequest::decode(shallow::encode_batch_request(&commands)), Ok(batch)),
        Err(error) => {
            let (commands, ids) = (batch.requests.len(), batch.request_ids.len());
            assert_eq!(error, ShallowError::IdsDoNotMatch { commands, ids });
            assert_ne!(commands, ids);
        }
    }
    true
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let context = Some(Context { region_id: 300, cluster_id: u64::MAX, term: 6, ..Context::default() });
    let key = Bytes::from_static(b"key");
    let get = RawGetRequest { context: context.clone(), key: key.clone(), ..RawGetRequest::default() }.encode_to_vec();
    let mutations = vec![Mutation { key: key.clone(), value: key.clone(), ..Mutation::default() }];
    let prewrite = PrewriteRequest { context, mutations, start_version: 1 << 58, ..PrewriteRequest::default() };
    let prewrite = prewrite.encode_to_vec();
    let value = RawGetResponse { value: key, ..RawGetResponse::default() }.encode_to_vec();
    let command = |id, tag, body: &[u8]| Command { id, tag, body: Bytes::copy_from_slice(body) };
    let commands = [
        command(1, tag::RAW_GET, &get),
        command(200, tag::PREWRITE, &prewrite),
        command(u64::MAX, tag::EMPTY, &[]),
        command(4, 0, &[]),
    ];
    let response = [command(1, tag::RAW_GET, &value)];
    vec![
        shallow::encode_batch_request(&commands).to_vec(),
        shallow::encode_batch_request(&commands[..1]).to_vec(),
        shallow::encode_batch_response(&response, Some(&StoreStatus::default())).concat(),
        get.repeat(2),
        get,
        prewrite,
    ]
}
