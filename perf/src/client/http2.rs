//! A sans-I/O gRPC client for one connection, driven by [`Connection`]. It supports unary calls and a BatchCommands
//! stream like that of TiKV's clients.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::rc::Rc;
use std::task::Poll;

use anyhow::{Context as _, Result, anyhow, bail};
use bytes::Bytes;
use proto::shallow::{self, Command};

use crate::client::connection::{Connection, PendingResponse, Protocol};
use crate::client::deframe::Deframer;
use crate::client::frames::{self, Frame, RequestHeaders, WINDOW_DEFAULT, kind};

/// Default maximum number of commands per BatchCommands message.
pub(crate) const BATCH: usize = 32;
/// Only a single command can make a message larger.
const BATCH_BYTES: usize = 4 << 20;
/// Number of received bytes that triggers a WINDOW_UPDATE. It is far below the window size.
const WINDOW_STEP: u32 = 8 << 20;

pub(crate) type GrpcConnection = Connection<Http2>;

/// The response to a unary call, possibly incomplete.
#[derive(Default)]
struct Unary {
    deframer: Deframer,
    message: Option<Bytes>,
}

/// A message that is not sent completely.
struct Outgoing {
    stream: u32,
    message: Bytes,
    sent: usize,
    /// What the server has added to the window of a unary call.
    granted: i64,
}

/// The client state of one HTTP/2 connection.
#[derive(Default)]
pub(crate) struct Http2 {
    out: Vec<u8>,
    headers: RequestHeaders,
    next_stream: u32,
    calls: BTreeMap<u32, PendingResponse<Unary>>,
    batch_path: &'static str,
    /// The BatchCommands stream, opened on first use.
    batch_stream: Option<u32>,
    /// Commands queued for the next write.
    queued: Vec<Command>,
    /// Maximum number of commands per message.
    pub(crate) batch: usize,
    next_command: u64,
    /// Size and responses of each group of commands, keyed by the ID of its first command.
    groups: BTreeMap<u64, (usize, PendingResponse<Vec<Command>>)>,
    /// Reassembles the responses on the batch stream.
    responses: Deframer,
    /// Messages blocked by flow control.
    blocked: VecDeque<Outgoing>,
    /// Bytes that flow control still lets the client send, on the connection and on the batch stream.
    window: i64,
    batch_window: i64,
    /// The server's `SETTINGS_INITIAL_WINDOW_SIZE`.
    window_initial: i64,
    /// Bytes of DATA received since the client's last WINDOW_UPDATE.
    received: u32,
    /// The part of `received` that came on the batch stream. That stream's WINDOW_UPDATE grants only this much.
    batch_received: u32,
    /// Why the connection closed.
    closed: Option<String>,
}

impl Http2 {
    /// `batch_path` is the gRPC method of the batch stream.
    pub(crate) fn new(batch_path: &'static str) -> Http2 {
        let mut out = Vec::new();
        frames::put_preface(&mut out);
        Http2 {
            out,
            next_stream: 1,
            batch_path,
            batch: BATCH,
            window: WINDOW_DEFAULT,
            batch_window: WINDOW_DEFAULT,
            window_initial: WINDOW_DEFAULT,
            ..Http2::default()
        }
    }

    pub(crate) async fn connect(
        address: SocketAddr,
        tls: Option<&net::Tls>,
        batch_path: &'static str,
        count: usize,
    ) -> Result<Vec<Rc<GrpcConnection>>> {
        let mut connections = Vec::with_capacity(count);
        for _ in 0..count {
            connections.push(Rc::new(Connection::open(address, tls, Http2::new(batch_path)).await?));
        }
        Ok(connections)
    }

    fn start_call(&mut self, path: &'static str, message: Bytes) -> u32 {
        let stream = self.open_stream(path);
        self.calls.insert(stream, PendingResponse::default());
        self.send(stream, message);
        stream
    }

    /// Streams must be opened in ID order, or the server treats the lower IDs as closed.
    fn open_stream(&mut self, path: &'static str) -> u32 {
        let stream = self.next_stream;
        self.next_stream += 2;
        self.headers.put(&mut self.out, stream, path);
        stream
    }

    fn start_commands(&mut self, commands: impl IntoIterator<Item = (u32, Bytes)>) -> u64 {
        let first = self.next_command;
        for (tag, body) in commands {
            self.queued.push(Command { id: self.next_command, tag, body });
            self.next_command += 1;
        }
        self.groups.insert(first, ((self.next_command - first) as usize, PendingResponse::default()));
        first
    }

    fn send(&mut self, stream: u32, message: Bytes) {
        self.blocked.push_back(Outgoing { stream, message, sent: 0, granted: 0 });
        self.send_blocked();
    }

    fn send_blocked(&mut self) {
        while let Some(next) = self.blocked.front_mut() {
            let is_batch = self.batch_stream == Some(next.stream);
            let own = if is_batch { self.batch_window } else { self.window_initial + next.granted - next.sent as i64 };
            let left = frames::message_window(&next.message) - next.sent;
            let taken = left.min(usize::try_from(own.min(self.window)).unwrap_or(0));
            frames::put_message(&mut self.out, next.stream, &next.message, next.sent..next.sent + taken, !is_batch);
            next.sent += taken;
            self.window -= taken as i64;
            self.batch_window -= if is_batch { taken as i64 } else { 0 };
            if taken < left {
                return;
            }
            self.blocked.pop_front();
        }
    }

    fn frame(&mut self, frame: &Frame<'_>) -> Result<()> {
        let is_end = frame.flags & frames::FLAG_END_STREAM != 0;
        match frame.kind {
            kind::DATA if frame.flags & frames::FLAG_PADDED != 0 => bail!("the server sent a padded DATA frame"),
            kind::DATA => {
                self.replenish_window(frame.stream, frame.payload.len() as u32);
                self.data(frame)?;
                if is_end {
                    self.stream_ended(frame.stream)?;
                }
            }
            kind::HEADERS if is_end => self.stream_ended(frame.stream)?,
            kind::SETTINGS if frame.flags & frames::FLAG_ACK == 0 => {
                if let Some(window) = frames::initial_window(frame.payload) {
                    self.batch_window += window - self.window_initial;
                    self.window_initial = window;
                }
                frames::put_settings_ack(&mut self.out);
                self.send_blocked();
            }
            kind::PING if frame.flags & frames::FLAG_ACK == 0 => frames::put_ping_ack(&mut self.out, frame.payload),
            kind::WINDOW_UPDATE => {
                let more = i64::from(frames::read_u32(frame.payload));
                match frame.stream {
                    0 => self.window += more,
                    stream if self.batch_stream == Some(stream) => self.batch_window += more,
                    stream => self
                        .blocked
                        .iter_mut()
                        .filter(|call| call.stream == stream)
                        .for_each(|call| call.granted += more),
                }
                self.send_blocked();
            }
            // A server may reset a stream after it has sent the response.
            kind::RST_STREAM if !self.is_open(frame.stream) => {}
            kind::RST_STREAM => bail!("the server reset a call (HTTP/2 error {})", frames::read_u32(frame.payload)),
            // The payload is the last stream ID, the error code and debug text (RFC 9113, 6.8).
            kind::GOAWAY => {
                let (code, reason) =
                    frame.payload.get(4..).and_then(|rest| rest.split_at_checked(4)).unwrap_or_default();
                let (code, reason) = (frames::read_u32(code), String::from_utf8_lossy(reason));
                bail!("the server sent GOAWAY (HTTP/2 error {code}) {reason}");
            }
            kind::CONTINUATION => bail!("the response headers exceed 16 KiB"),
            _ => {}
        }
        Ok(())
    }

    fn is_open(&self, stream: u32) -> bool {
        self.batch_stream == Some(stream) || self.calls.get(&stream).is_some_and(|call| !call.is_finished)
    }

    fn replenish_window(&mut self, stream: u32, received: u32) {
        self.received += received;
        self.batch_received += if self.batch_stream == Some(stream) { received } else { 0 };
        if self.received >= WINDOW_STEP {
            frames::put_window_update(&mut self.out, 0, self.received);
            if let (Some(stream), 1..) = (self.batch_stream, self.batch_received) {
                frames::put_window_update(&mut self.out, stream, self.batch_received);
            }
            (self.received, self.batch_received) = (0, 0);
        }
    }

    fn data(&mut self, frame: &Frame<'_>) -> Result<()> {
        if self.batch_stream != Some(frame.stream) {
            let call = self.calls.get_mut(&frame.stream).context("received DATA on an unknown stream")?;
            let Unary { deframer, message } = &mut call.response;
            return deframer.feed(frame.payload, &mut |bytes| match message.replace(Bytes::copy_from_slice(bytes)) {
                None => Ok(()),
                Some(_) => Err(anyhow!("received a second response to a unary call")),
            });
        }
        let mut decoded = Vec::new();
        self.responses.feed(frame.payload, &mut |message| {
            let batch = shallow::batch_responses(&Bytes::copy_from_slice(message));
            decoded.extend(batch.context("invalid batch response")?);
            Ok(())
        })?;
        decoded.into_iter().try_for_each(|response| self.on_response(response))
    }

    /// Records the response to one command. A group's responses may arrive in several messages and in any order.
    fn on_response(&mut self, response: Command) -> Result<()> {
        let group = self.groups.range_mut(..=response.id).next_back();
        let (first, (count, pending)) = group.context("received a response with an unknown request ID")?;
        if response.id >= first + *count as u64 || pending.is_finished {
            bail!("received a response with an unknown request ID");
        }
        pending.response.push(response);
        if pending.response.len() == *count {
            pending.response.sort_unstable_by_key(|response| response.id);
            pending.finish();
        }
        Ok(())
    }

    fn stream_ended(&mut self, stream: u32) -> Result<()> {
        if self.batch_stream == Some(stream) {
            bail!("the server closed the BatchCommands stream");
        }
        if let Some(call) = self.calls.get_mut(&stream) {
            call.finish();
        }
        Ok(())
    }
}

impl Protocol for Http2 {
    fn output(&mut self) -> &mut Vec<u8> {
        if !self.queued.is_empty() && self.closed.is_none() {
            let stream = self.batch_stream.unwrap_or_else(|| self.open_stream(self.batch_path));
            self.batch_stream = Some(stream);
            let queued = std::mem::take(&mut self.queued);
            let longest = queued.iter().fold(1, |longest, command| command.body.len().max(longest));
            for message in queued.chunks((BATCH_BYTES / longest).clamp(1, self.batch)) {
                self.send(stream, shallow::encode_batch_request(message));
            }
        }
        &mut self.out
    }

    fn receive(&mut self, bytes: &[u8]) -> Result<usize> {
        let mut taken = 0;
        while let Some((frame, length)) = frames::next_frame(&bytes[taken..]) {
            taken += length;
            self.frame(&frame)?;
        }
        Ok(taken)
    }

    fn close(&mut self, reason: &str) {
        self.closed = Some(reason.to_owned());
        self.calls.values_mut().for_each(PendingResponse::finish);
        self.groups.values_mut().for_each(|(_, pending)| pending.finish());
    }
}

/// Calls the method `path` with an encoded message and returns the encoded response.
pub(crate) async fn call(connection: &GrpcConnection, path: &'static str, message: Bytes) -> Result<Bytes> {
    let stream = connection.with(|http| http.start_call(path, message));
    let response = connection.wait(|http, cx| {
        let call = http.calls.get_mut(&stream).expect("polled after completion");
        if call.poll(cx).is_pending() && http.closed.is_none() {
            return Poll::Pending;
        }
        let response = http.calls.remove(&stream).and_then(|call| call.response.message);
        let failed =
            || format!("{path}: the call returned an error status, as after a lost leader or a stop of its node");
        Poll::Ready(response.ok_or_else(|| anyhow!(http.closed.clone().unwrap_or_else(failed))))
    });
    response.await
}

/// Queues commands, given as tag and encoded request, for the next write to the batch stream. They are sent even before
/// the future is polled. The future returns the responses in request order.
pub(crate) fn commands<I>(connection: &GrpcConnection, commands: I) -> impl Future<Output = Result<Vec<Command>>>
where
    I: IntoIterator<Item = (u32, Bytes)>,
{
    let first = connection.with(|http| http.start_commands(commands));
    connection.wait(move |http, cx| {
        let (count, pending) = http.groups.get_mut(&first).expect("polled after completion");
        if pending.poll(cx).is_pending() && http.closed.is_none() {
            return Poll::Pending;
        }
        let is_complete = pending.response.len() == *count;
        let group = http.groups.remove(&first).filter(|_| is_complete);
        let failed = || anyhow!(http.closed.clone().unwrap_or_default());
        Poll::Ready(group.map(|(_, pending)| pending.response).ok_or_else(failed))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::shallow::tag;

    const PATH: &str = "/tikvpb.Tikv/BatchCommands";
    const CALL: &str = "/a.B/C";

    fn http2() -> Http2 {
        let mut http = Http2::new(PATH);
        http.out.clear();
        http
    }

    /// Takes the output and returns the kind, stream and payload of each frame.
    fn frames_out(http: &mut Http2) -> Vec<(u8, u32, Vec<u8>)> {
        let bytes = std::mem::take(http.output());
        let (mut at, mut seen) = (0, Vec::new());
        while let Some((frame, length)) = frames::next_frame(&bytes[at..]) {
            seen.push((frame.kind, frame.stream, frame.payload.to_vec()));
            at += length;
        }
        assert_eq!(at, bytes.len());
        seen
    }

    /// ID of the batch stream if no unary call came first.
    const BATCH_STREAM: u32 = 1;

    fn trailers(stream: u32) -> Vec<u8> {
        [&[0, 0, 0, kind::HEADERS, frames::FLAG_END_STREAM][..], &stream.to_be_bytes()].concat()
    }

    fn responses(ids: &[u64]) -> Vec<u8> {
        let command = |id: &u64| Command { id: *id, tag: tag::RAW_PUT, body: Bytes::new() };
        let commands: Vec<_> = ids.iter().map(command).collect();
        let mut out = Vec::new();
        let message = shallow::encode_batch_response(&commands, None).concat();
        frames::put_message(&mut out, BATCH_STREAM, &message, 0..frames::message_window(&message), false);
        out
    }

    #[test]
    fn a_call_finishes_when_its_stream_ends() {
        let mut http = http2();
        let stream = http.start_call(CALL, Bytes::from_static(b"request"));
        let kinds: Vec<_> = frames_out(&mut http).iter().map(|frame| (frame.0, frame.1)).collect();
        assert_eq!(kinds, [(kind::HEADERS, stream), (kind::DATA, stream)]);
        let mut response = Vec::new();
        frames::put_message(&mut response, stream, b"echo", 0..9, false);
        assert_eq!(http.receive(&response).ok(), Some(response.len()));
        assert!(!http.calls[&stream].is_finished);
        http.receive(&trailers(stream)).expect("valid trailers");
        assert!(http.calls[&stream].is_finished);
        assert_eq!(http.calls[&stream].response.message.as_deref(), Some(&b"echo"[..]));
        assert!(http.receive(&response).is_err(), "a second response");
    }

    #[test]
    fn a_group_accepts_partial_and_reordered_responses() {
        let mut http = http2();
        let commands = |count| (0..count).map(|_| (tag::RAW_PUT, Bytes::new()));
        let (one, two) = (http.start_commands(commands(3)), http.start_commands(commands(2)));
        let sent = frames_out(&mut http);
        assert_eq!(sent.len(), 2, "headers, and one message for both groups");
        http.receive(&responses(&[4, 0])).expect("valid responses");
        assert!(!http.groups[&one].1.is_finished && !http.groups[&two].1.is_finished);
        http.receive(&responses(&[3, 2])).expect("valid responses");
        assert!(!http.groups[&one].1.is_finished && http.groups[&two].1.is_finished);
        http.receive(&responses(&[1])).expect("valid responses");
        let ids: Vec<_> = http.groups[&one].1.response.iter().map(|response| response.id).collect();
        assert_eq!(ids, [0, 1, 2]);
        assert!(http.receive(&responses(&[1])).is_err(), "a duplicate response");
        assert!(http.receive(&responses(&[9])).is_err(), "an unknown request ID");
    }

    #[test]
    fn streams_are_opened_in_id_order() {
        let mut http = http2();
        http.start_call(CALL, Bytes::new());
        http.start_commands([(tag::RAW_GET, Bytes::new())]);
        http.output();
        http.start_call(CALL, Bytes::new());
        let opened = frames_out(&mut http).into_iter().filter(|frame| frame.0 == kind::HEADERS);
        assert_eq!(opened.map(|frame| frame.1).collect::<Vec<_>>(), [1, 3, 5]);
    }

    #[test]
    fn commands_beyond_the_batch_size_use_another_message() {
        let mut http = http2();
        http.start_commands((0..BATCH + 1).map(|_| (tag::RAW_GET, Bytes::new())));
        assert_eq!(frames_out(&mut http).len(), 3);
    }

    #[test]
    fn a_message_larger_than_the_window_is_sent_in_parts() {
        let body = Bytes::from_iter((0..40_000).map(|at| (at % 251) as u8));
        for is_batch in [false, true] {
            let mut http = http2();
            (http.window_initial, http.batch_window) = (3, 3);
            let message = if is_batch {
                http.start_commands([(tag::RAW_PUT, body.clone())]);
                shallow::encode_batch_request(&http.queued)
            } else {
                http.start_call(CALL, body.clone());
                body.clone()
            };
            let (mut sent, mut window) = (Vec::new(), 3);
            for more in [1, 20_000, 30_000, 0] {
                sent.extend(
                    frames_out(&mut http).into_iter().filter(|frame| frame.0 == kind::DATA).flat_map(|frame| frame.2),
                );
                assert_eq!(sent.len(), window.min(frames::message_window(&message)));
                let mut update = Vec::new();
                frames::put_window_update(&mut update, 1, more);
                http.receive(&update).expect("an update");
                window += more as usize;
            }
            assert_eq!(sent, [&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat());
        }
    }

    #[test]
    fn a_stream_is_granted_only_the_window_it_consumed() {
        let mut http = http2();
        http.start_commands([(tag::RAW_GET, Bytes::new())]);
        frames_out(&mut http);
        http.replenish_window(BATCH_STREAM, 7);
        http.replenish_window(BATCH_STREAM + 2, WINDOW_STEP);
        let updates: Vec<_> = frames_out(&mut http).iter().map(|frame| (frame.1, frames::read_u32(&frame.2))).collect();
        assert_eq!(updates, [(0, WINDOW_STEP + 7), (BATCH_STREAM, 7)]);
    }

    #[test]
    fn pings_and_settings_are_acknowledged() {
        let mut http = http2();
        let ping = [&[0, 0, 8, kind::PING, 0, 0, 0, 0, 0][..], b"12345678"].concat();
        let settings = [0, 0, 6, kind::SETTINGS, 0, 0, 0, 0, 0, 0, 4, 0, 1, 0, 0];
        http.receive(&ping).expect("a ping");
        http.receive(&settings).expect("settings");
        let frames = frames_out(&mut http);
        assert_eq!(frames[0], (kind::PING, 0, b"12345678".to_vec()));
        assert_eq!(frames[1], (kind::SETTINGS, 0, Vec::new()));
        assert_eq!(http.batch_window, 65_536);
    }

    #[test]
    fn closing_finishes_all_pending_requests() {
        let mut http = http2();
        let stream = http.start_call(CALL, Bytes::new());
        let group = http.start_commands([(tag::RAW_GET, Bytes::new())]);
        http.close("gone");
        assert!(http.calls[&stream].is_finished && http.groups[&group].1.is_finished);
    }
}
