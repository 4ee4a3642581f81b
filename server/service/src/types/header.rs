//! The fields of a request's context that routing and admission need, read in one pass without decoding the request.

use base::RegionId;
use proto::kvrpcpb::CommandPri;
use proto::shallow::ShallowError;
use proto::shallow::wire::{Fields, Value};

/// The field number of the `kvrpcpb.Context` in a request.
const CONTEXT: u32 = 1;
/// Field numbers of `kvrpcpb.Context`.
const REGION_ID: u32 = 1;
const PRIORITY: u32 = 6;
const REPLICA_READ: u32 = 12;
const BUSY_THRESHOLD_MS: u32 = 27;
const RESOURCE_CONTROL: u32 = 28;
const CLUSTER_ID: u32 = 35;
/// The field of `kvrpcpb.ResourceControlContext` in which client-go sends the priority of the resource group.
const OVERRIDE_PRIORITY: u32 = 3;

/// Returns the priority of a request whose resource group has the priority `group`. TiDB's LOW, MEDIUM and HIGH are 1,
/// 8 and 16. The request's `own` priority counts in a medium group, and without a group.
pub(crate) fn effective_priority(own: CommandPri, group: u64) -> CommandPri {
    match group {
        1..=5 => CommandPri::Low,
        0 | 6..=10 => own,
        11.. => CommandPri::High,
    }
}

/// A part of a `kvrpcpb.Context`. Absent fields are zero.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Header {
    pub(crate) region: RegionId,
    pub(crate) cluster: u64,
    pub(crate) busy_threshold_ms: u32,
    pub(crate) priority: CommandPri,
    pub(crate) is_replica_read: bool,
}

impl Header {
    /// Reads the header of an encoded request. The result agrees with a full decoder whenever that succeeds.
    pub(crate) fn parse(request: &[u8]) -> Result<Header, ShallowError> {
        let (mut header, mut group_priority) = (Header::default(), 0);
        for field in Fields::new(request) {
            let (CONTEXT, context) = field? else { continue };
            for field in Fields::new(context.message(CONTEXT)?) {
                match field? {
                    (REGION_ID, value) => header.region = RegionId(value.varint(REGION_ID)?),
                    (CLUSTER_ID, Value::Varint(id)) => header.cluster = id,
                    (BUSY_THRESHOLD_MS, Value::Varint(millis)) => header.busy_threshold_ms = millis as u32,
                    (PRIORITY, Value::Varint(value)) => header.priority = (value as i32).try_into().unwrap_or_default(),
                    (REPLICA_READ, Value::Varint(flag)) => header.is_replica_read = flag != 0,
                    (RESOURCE_CONTROL, Value::Bytes(control)) => {
                        for field in Fields::new(control).map_while(Result::ok) {
                            if let (OVERRIDE_PRIORITY, Value::Varint(priority)) = field {
                                group_priority = priority;
                            }
                        }
                    }
                    _ => {}
                }
            }
        }
        Ok(Header { priority: effective_priority(header.priority, group_priority), ..header })
    }
}

#[cfg(test)]
mod tests {
    use proto::kvrpcpb::{Context, RawGetRequest};
    use proto::rpc::encode;

    use super::*;

    #[test]
    fn the_priority_of_a_resource_group_comes_first() {
        let parsed = |(priority, override_priority): (CommandPri, u64)| {
            let control = proto::kvrpcpb::ResourceControlContext { override_priority, ..Default::default() };
            let context =
                Context { priority: priority.into(), resource_control_context: Some(control), ..Context::default() };
            Header::parse(&encode(&RawGetRequest { context: Some(context), ..Default::default() })).map(|h| h.priority)
        };
        let (low, high) = (CommandPri::Low, CommandPri::High);
        assert_eq!([(high, 1), (low, 8), (high, 8), (low, 16)].map(parsed), [low, low, high, high].map(Ok));
    }

    #[test]
    fn fields_match_the_encoder_and_repeated_contexts_merge() {
        let get = |context| encode(&RawGetRequest { context: Some(context), key: "k".into(), ..Default::default() });
        let first = get(Context { region_id: 1, cluster_id: u64::MAX, priority: 2, ..Context::default() });
        let second = get(Context { region_id: 7, busy_threshold_ms: 900, replica_read: true, ..Context::default() });
        let expected = Header {
            region: RegionId(7),
            cluster: u64::MAX,
            busy_threshold_ms: 900,
            priority: CommandPri::High,
            is_replica_read: true,
        };
        assert_eq!(Header::parse(&[&first[..], &second[..]].concat()), Ok(expected));
        assert_eq!(Header::parse(&get(Context { priority: 9, ..Context::default() })), Ok(Header::default()));
        assert_eq!(Header::parse(&first[..first.len() - 1]), Err(ShallowError::Truncated));
    }
}
