//! Starts the commands of a `BatchCommands` stream: in a group, individually, or on another core.

use std::collections::VecDeque;
use std::rc::Rc;
use std::time::Duration;

use auth::table::batch_command;
use base::{CoreId, Instant};
use bytes::Bytes;
use executor::Class;
use prost::Message as _;
use proto::shallow::{Command, tag};
use proto::{kvrpcpb, tikvpb};

use super::stream::Stream;
use super::{RequestGroup, group_by_context, group_gets};
use crate::dispatch::authorize::{Call, Verdict};
use crate::dispatch::burst::Burst;
use crate::dispatch::refusal;
use crate::dispatch::router::unless_cancelled;
use crate::state::intake::{Intake, MessageCharge, Received};
use crate::state::metrics::count;
use crate::types::response::{encode_region_error, text_error};
use crate::types::{command, errors, undetermined};
use shard::{RegionError, RemoteResponse};

/// Maximum number of commands that are routed and grouped together. Clients send as many in one message.
const SLICE_COMMANDS: usize = 128;
/// Maximum number of pending pessimistic lock requests per stream.
const LOCKS_MAX: usize = 16_384;
/// Maximum delay of the response to `Empty`: one day, which cannot overflow a timer.
const DELAY_MS_MAX: u64 = 24 * 3600 * 1000;

/// Takes the next commands from `intake`. Starts those for other cores, raw puts, and gets. Appends the remaining
/// ones, which may take long, to `singles`.
pub(super) fn start_slice(stream: &Rc<Stream>, intake: &mut Intake, singles: &mut VecDeque<Received>, now: Instant) {
    let (host, len) = (&stream.service.host, intake.len().min(SLICE_COMMANDS).min(stream.capacity()));
    let (mut puts, mut gets, mut txn_gets) = (Vec::new(), Vec::new(), Vec::new());
    stream.in_flight.update(|before| before + len);
    for received in std::iter::from_fn(|| intake.pop()).take(len) {
        if received.command.tag == tag::PESSIMISTIC_LOCK && !count_lock(stream, &received.command) {
            continue;
        }
        if stream.caller.as_ref().is_some_and(|caller| !authorize(stream, caller, &received)) {
            continue;
        }
        let Some(header) = &received.header else {
            start_unrouted(stream, received.command);
            continue;
        };
        let group = match (host.route(header.region), received.command.tag) {
            (core, _) if core != host.core => {
                start_remote(stream, core, received);
                continue;
            }
            (_, tag::RAW_PUT) => &mut puts,
            (_, tag::RAW_GET) => &mut gets,
            (_, tag::GET) => &mut txn_gets,
            _ => {
                singles.push_back(received);
                continue;
            }
        };
        if admit(stream, &received, now) {
            group.reserve(len - group.len());
            group.push(received);
        }
    }
    let (groups, puts) = group_by_context(puts, body_of);
    groups.into_iter().for_each(|puts| start_puts(stream, puts));
    let burst = Burst::new(now, gets.len() + txn_gets.len());
    let (groups, gets) = group_gets(gets, body_of);
    let (txn_groups, txn_gets) = group_gets(txn_gets, body_of);
    groups.into_iter().chain(txn_groups).for_each(|gets| start_gets(stream, gets, &burst));
    puts.into_iter()
        .chain(gets)
        .chain(txn_gets)
        .for_each(|received| burst.start(stream, |stream, _| start_local(stream, received)));
}

/// Starts one of the `singles` of [`start_slice`].
pub(super) fn start_single(stream: &Rc<Stream>, received: Received, now: Instant) {
    if admit(stream, &received, now) {
        start_local(stream, received);
    }
}

fn body_of(received: &Received) -> Option<&Bytes> {
    Some(&received.command.body)
}

/// Returns whether a local command may start. Otherwise responds with the rejection.
fn admit(stream: &Rc<Stream>, Received { command, header, arrived, .. }: &Received, now: Instant) -> bool {
    let header = header.unwrap_or_default();
    let rejection = stream.service.reject(command.tag, &command.body, &header, *arrived, now);
    rejection.map(|(response, hold_ms)| stream.reject(command.id, command.tag, response, hold_ms)).is_none()
}

/// Returns whether a command may start in the ordinary way. Otherwise it is refused, or served by a task of its own.
fn authorize(
    stream: &Rc<Stream>,
    caller: &Rc<net::Caller>,
    Received { command, arrived, memory, .. }: &Received,
) -> bool {
    let (id, tag, times) = (command.id, command.tag, stream.times(*arrived));
    match (Call { service: &stream.service, caller, tag, body: &command.body, times }).check(batch_command(tag)) {
        Verdict::Allowed => return true,
        Verdict::Refused(reason) => stream.respond_with_result(id, tag, refusal::response(tag, reason)),
        Verdict::Deferred(rule) => {
            let (stream, caller, body) = (stream.clone(), caller.clone(), command.body.clone());
            let memory = memory.clone();
            executor::spawn_local(Class::Foreground, async move {
                let _memory = memory;
                let call = Call { service: &stream.service, caller: &caller, tag, body: &body, times };
                if let Some(result) = unless_cancelled(stream.cancellation_of(tag), call.check_and_serve(rule)).await {
                    stream.respond_with_result(id, tag, result);
                }
            });
        }
    }
    false
}

/// Counts a pessimistic lock request and returns whether it may start. Otherwise responds with the rejection.
fn count_lock(stream: &Stream, command: &Command) -> bool {
    stream.locks.update(|locks| locks + 1);
    if stream.locks.get() <= LOCKS_MAX {
        return true;
    }
    let reason = "too many requests wait for locks".into();
    let error = errors::region_error(RegionError::ServerIsBusy { reason, backoff_ms: 100 });
    stream.respond(command.id, command.tag, encode_region_error(command.tag, &error));
    false
}

/// Starts a command that has no region.
fn start_unrouted(stream: &Rc<Stream>, command: Command) {
    match command.tag {
        tag::EMPTY => start_empty(stream, command),
        tag::GET_HEALTH_FEEDBACK => {
            let health_feedback = Some(stream.service.health());
            let response = kvrpcpb::GetHealthFeedbackResponse { health_feedback, ..Default::default() };
            stream.respond(command.id, command.tag, response.encode_to_vec().into());
        }
        tag if command::is_supported(tag) => respond_malformed(stream, &command, "its context is malformed"),
        // A response without a command tells the client that the command is unsupported.
        _ => stream.respond(command.id, 0, Bytes::new()),
    }
}

fn start_empty(stream: &Rc<Stream>, command: Command) {
    let request = tikvpb::BatchCommandsEmptyRequest::decode(command.body).unwrap_or_default();
    let response = tikvpb::BatchCommandsEmptyResponse { test_id: request.test_id }.encode_to_vec();
    if request.delay_time == 0 {
        return stream.respond(command.id, tag::EMPTY, response.into());
    }
    let number = stream.next_delayed.get();
    stream.next_delayed.set(number + 1);
    let weak = Rc::downgrade(stream);
    let task = executor::spawn_local(Class::Foreground, async move {
        executor::sleep(Duration::from_millis(request.delay_time.min(DELAY_MS_MAX))).await;
        if let Some(stream) = weak.upgrade() {
            stream.delayed.borrow_mut().remove(&number);
            stream.respond(command.id, tag::EMPTY, response.into());
        }
    });
    stream.delayed.borrow_mut().insert(number, task);
}

fn respond_malformed(stream: &Stream, command: &Command, reason: &str) {
    let error = text_error(format!("failed to decode the request: {reason}"));
    stream.respond(command.id, command.tag, encode_region_error(command.tag, &error));
}

/// Runs a command on this core.
fn start_local(stream: &Rc<Stream>, Received { command, header, arrived, memory }: Received) {
    let (tag, body, owner) = (command.tag, command.body.clone(), stream.clone());
    let times = stream.times(arrived);
    let respond = move |result| finish(&owner, command, result, arrived, memory);
    stream.service.start((tag, body, &header.unwrap_or_default()), times, stream.cancellation_of(tag), respond);
}

/// Runs raw puts on this core as one write, or individually if that write is rejected.
fn start_puts(stream: &Rc<Stream>, puts: RequestGroup<Received>) {
    let Received { header, arrived, .. } = puts.requests[0];
    let in_flight = stream.service.admission.track(tag::RAW_PUT, &header.unwrap_or_default(), puts.requests.len());
    let stream = stream.clone();
    executor::spawn_local(Class::Foreground, async move {
        let response = stream.service.put_group(&puts, |put| &put.command.body, |_| stream.origin, arrived).await;
        drop(in_flight);
        for put in puts.requests {
            match &response {
                Some(response) => stream.respond(put.command.id, tag::RAW_PUT, response.clone()),
                None => start_local(&stream, put),
            }
        }
    });
}

/// Serves gets of one kind on this core from one snapshot, and the remaining ones individually.
fn start_gets(stream: &Rc<Stream>, gets: RequestGroup<Received>, burst: &Burst) {
    let tag = gets.requests[0].command.tag;
    let responses =
        stream.service.get_group(tag, &gets, |get| (&get.command.body, get.arrived), |_| stream.origin, burst);
    for (get, response) in gets.requests.into_iter().zip(responses) {
        match response {
            Some(response) => stream.respond(get.command.id, tag, response),
            None => burst.start(stream, |stream, _| start_local(stream, get)),
        }
    }
}

fn start_remote(stream: &Rc<Stream>, core: CoreId, Received { command, arrived, memory, .. }: Received) {
    count(&stream.service.metrics.hops);
    let (weak, sent, held) = (Rc::downgrade(stream), command.clone(), memory.clone());
    let on_response = move |result| {
        if let Some(stream) = weak.upgrade() {
            finish(&stream, sent, result, arrived, held);
        }
    };
    let Command { id, tag, body } = command;
    let times = stream.times(arrived);
    if let Err(shard::Overloaded(body)) =
        stream.service.host.forward(core, (tag, body), times, stream.cancellation_of(tag), on_response)
    {
        retry(stream, Command { id, tag, body }, arrived, memory);
    }
}

fn finish(stream: &Rc<Stream>, command: Command, result: RemoteResponse, arrived: Instant, memory: MessageCharge) {
    match result {
        RemoteResponse::Bytes(body) => stream.respond(command.id, command.tag, body),
        RemoteResponse::Rejected { response, hold_ms } => stream.reject(command.id, command.tag, response, hold_ms),
        RemoteResponse::Undetermined => {
            stream.respond_with_result(command.id, command.tag, undetermined::response(command.tag))
        }
        RemoteResponse::Malformed(reason) => respond_malformed(stream, &command, &reason),
        RemoteResponse::NeedsReroute(_) => retry(stream, command, arrived, memory),
    }
}

/// Retries a command on the unary path, which waits for a migrating region or a full mailbox.
fn retry(stream: &Rc<Stream>, command: Command, arrived: Instant, memory: MessageCharge) {
    let stream = stream.clone();
    executor::spawn_local(Class::Foreground, async move {
        let _memory = memory;
        executor::sleep(Duration::from_millis(1)).await;
        let Command { id, tag, body } = command;
        let call = stream.service.call(tag, body, arrived, None, stream.origin);
        if let Some(result) = unless_cancelled(stream.cancellation_of(tag), call).await {
            stream.respond_with_result(id, tag, result);
        }
    });
}
