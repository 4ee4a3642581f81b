//! The `resource_usage_agent.ResourceMeteringPubSub` service, from which Top SQL's collector gets the usage by tag.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use executor::Class;
use futures_util::FutureExt as _;
use proto::resource_usage_agent::{self as pb, ResourceMeteringPubSub, ResourceMeteringPubSubService};
use proto::rpc::{self, CallContext, Code, Outbound, Status};

use crate::TikvService;
use crate::config::MeteringConfig;
use crate::shared::metering::Second;
use crate::shared::usage::Ranking;
use crate::shared::{Metering, Usage};

/// Each subscriber holds the usage of one report.
const SUBSCRIBERS_MAX: usize = 16;
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// All cores have published a second this long after its start. The collector expects each second only once.
const SETTLED_SECONDS: u64 = 2;
/// A subscriber that takes no record for this long loses its stream.
const SEND_TIMEOUT: Duration = Duration::from_secs(60);

/// Adds one core's instance of the service to `router`.
pub fn add_service(router: net::Router, service: &TikvService) -> net::Router {
    let endpoint = Endpoint { metering: service.shared.metering.clone(), config: service.config.metering };
    router.add(Rc::new(ResourceMeteringPubSubService::new(Rc::new(endpoint))))
}

struct Endpoint {
    metering: Arc<Metering>,
    config: MeteringConfig,
}

impl ResourceMeteringPubSub for Endpoint {
    async fn subscribe(
        &self,
        _: CallContext,
        _: pb::ResourceMeteringRequest,
        records: Outbound<pb::ResourceUsageRecord>,
    ) -> Result<(), Status> {
        let (_slot, others) = (Slot(&self.metering), self.metering.subscribers.fetch_add(1, Ordering::Relaxed));
        if others >= SUBSCRIBERS_MAX {
            let reason = format!("the node already has {SUBSCRIBERS_MAX} metering subscribers");
            return Err(Status::new(Code::ResourceExhausted, reason));
        }
        futures_util::select_biased! {
            () = executor::shutdown_signal().fuse() => Err(Status::unavailable("the node is stopping")),
            result = self.report(&records).fuse() => result,
        }
    }
}

/// Counts among the node's subscribers until it is dropped.
struct Slot<'a>(&'a Metering);

impl Drop for Slot<'_> {
    fn drop(&mut self) {
        self.0.subscribers.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Endpoint {
    async fn report(&self, records: &Outbound<pb::ResourceUsageRecord>) -> Result<(), Status> {
        let MeteringConfig { report_interval, tags_max } = self.config;
        let (mut unsent, mut cursor, mut due) = (Unsent::default(), 0, executor::now() + report_interval);
        // Skip what was counted for earlier readers.
        self.metering.read(&mut cursor);
        let _reader = self.metering.add_reader();
        loop {
            executor::sleep_until(due.min(executor::now() + POLL_INTERVAL)).await;
            let (now, is_due) = (executor::unix_time().seconds(), executor::now() >= due);
            let report;
            let seconds = self.metering.read(&mut cursor);
            let merge = move || {
                unsent.add(&seconds, now, tags_max);
                let report = if is_due { unsent.take(now) } else { Vec::new() };
                (unsent, report)
            };
            (unsent, report) = executor::blocking(Class::Foreground, merge).await;
            if is_due {
                due = executor::now() + report_interval;
            }
            for record in report {
                let sent = executor::timeout(SEND_TIMEOUT, records.send_encoded(record)).await;
                sent.map_err(|_| Status::unavailable("the subscriber does not read its records"))??;
            }
        }
    }
}

/// The usage that a subscriber has yet to get, by Unix time.
#[derive(Default)]
struct Unsent(BTreeMap<u64, Ranking<Bytes>>);

/// A second that is far ahead is from before a step of the clock.
fn is_settled(second: u64, now: u64) -> bool {
    second.abs_diff(now) >= SETTLED_SECONDS
}

impl Unsent {
    fn add(&mut self, seconds: &[Arc<Second>], now: u64, tags_max: usize) {
        for second in seconds {
            self.0.entry(second.unix_seconds).or_default().merge(&second.by_tag);
        }
        for (_, tags) in self.0.iter_mut().filter(|(second, _)| is_settled(**second, now)) {
            tags.trim(tags_max);
        }
    }

    /// Removes the settled seconds, and returns an encoded record for each of their tags.
    fn take(&mut self, now: u64) -> Vec<Bytes> {
        let mut by_tag = BTreeMap::<Bytes, Vec<_>>::new();
        for (second, Ranking { entries, rest }) in self.0.extract_if(.., |second, _| is_settled(*second, now)) {
            for (tag, usage) in entries.into_iter().chain((rest != Usage::default()).then(|| (Bytes::new(), rest))) {
                by_tag.entry(tag).or_default().push(item(second, &usage));
            }
        }
        let encode = |(resource_group_tag, items)| {
            let record =
                pb::resource_usage_record::RecordOneof::Record(pb::GroupTagRecord { resource_group_tag, items });
            rpc::encode(&pb::ResourceUsageRecord { record_oneof: Some(record) })
        };
        by_tag.into_iter().map(encode).collect()
    }
}

fn item(timestamp_sec: u64, usage: &Usage) -> pb::GroupTagRecordItem {
    let narrow = |count: u64| u32::try_from(count).unwrap_or(u32::MAX);
    pb::GroupTagRecordItem {
        timestamp_sec,
        cpu_time_ms: narrow((usage.cpu_nanos + 500_000) / 1_000_000),
        read_keys: narrow(usage.read_keys),
        write_keys: narrow(usage.write_keys),
        network_in_bytes: usage.request_bytes,
        network_out_bytes: usage.response_bytes,
        logical_read_bytes: usage.read_bytes,
        logical_write_bytes: usage.write_bytes,
        // A request knows only how often it has missed the cache, and not how many blocks it has read.
        rocksdb_block_read_count: 0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn second(unix_seconds: u64, tags: &[(&'static str, u64)]) -> Arc<Second> {
        let mut second = Second { unix_seconds, ..Second::default() };
        for (tag, millis) in tags {
            second.by_tag.add(Bytes::from(*tag), &Usage { cpu_nanos: millis * 1_000_000, ..Usage::default() });
        }
        Arc::new(second)
    }

    fn decode(records: Vec<Bytes>) -> Vec<(Bytes, Vec<(u64, u32)>)> {
        let decode = |record| match rpc::decode::<pb::ResourceUsageRecord>(record).expect("a record").record_oneof {
            Some(pb::resource_usage_record::RecordOneof::Record(pb::GroupTagRecord { resource_group_tag, items })) => {
                (resource_group_tag, items.iter().map(|item| (item.timestamp_sec, item.cpu_time_ms)).collect())
            }
            other => panic!("{other:?}"),
        };
        records.into_iter().map(decode).collect()
    }

    #[test]
    fn each_second_names_the_heaviest_tags_of_all_cores_once() {
        let mut unsent = Unsent::default();
        unsent.add(&[second(10, &[("a", 5), ("b", 4)])], 11, 1);
        assert!(unsent.take(11).is_empty());
        unsent.add(&[second(10, &[("b", 4), ("c", 2)]), second(11, &[("a", 3)]), second(12, &[("a", 1)])], 13, 1);
        let expected = [("".into(), vec![(10, 7)]), ("a".into(), vec![(11, 3)]), ("b".into(), vec![(10, 8)])];
        assert_eq!(decode(unsent.take(13)), expected);
        assert_eq!(decode(unsent.take(14)), [("a".into(), vec![(12, 1)])]);
    }
}
