//! The client's half of gRPC on one connection: unary calls, and commands that travel together on one stream, as TiKV's
//! clients send them. Bytes in, bytes out; [`Connection`] carries them.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};

use bytes::Bytes;
use proto::shallow::{self, Command};

use crate::client::connection::{Connection, Protocol, Waiting};
use crate::client::deframe::Deframer;
use crate::client::frames::{self, Frame, RequestHeads, WINDOW_DEFAULT, kind};

/// Commands of one message at most, unless a connection is told otherwise.
pub(crate) const BATCH: usize = 32;
/// Bytes received after which the server is given as many to send again; far below the window.
const WINDOW_STEP: u32 = 8 << 20;

/// A connection that speaks gRPC.
pub(crate) type GrpcConnection = Connection<Http2>;

/// The answer to a unary call, as it arrives.
#[derive(Default)]
struct Unary {
    parts: Deframer,
    message: Option<Bytes>,
}

/// See the module.
pub(crate) struct Http2 {
    out: Vec<u8>,
    heads: RequestHeads,
    next_stream: u32,
    calls: BTreeMap<u32, Waiting<Unary>>,
    batch_path: &'static str,
    /// The stream of commands that travel together, once there were some.
    batch_stream: Option<u32>,
    /// Commands that leave with the next write.
    gathered: Vec<Command>,
    /// Commands of one message at most.
    pub(crate) batch: usize,
    next_command: u64,
    /// Groups of commands by the number of their first.
    groups: BTreeMap<u64, (usize, Waiting<Vec<Command>>)>,
    /// Messages of commands that have arrived in part.
    answers: Deframer,
    /// What the server's windows have no room for: stream, message, whether it ends the stream.
    held: VecDeque<(u32, Bytes, bool)>,
    window: i64,
    batch_window: i64,
    batch_window_initial: i64,
    received: u32,
    /// The part of it that came on the batches' stream: a stream is given no more than it has used.
    batch_received: u32,
    /// Why nothing more will come.
    ended: Option<String>,
}

impl Http2 {
    /// `batch_path` is the method that takes commands together.
    pub(crate) fn new(batch_path: &'static str) -> Http2 {
        let mut out = Vec::new();
        frames::put_opening(&mut out);
        Http2 {
            out,
            heads: RequestHeads::default(),
            next_stream: 1,
            calls: BTreeMap::new(),
            batch_path,
            batch_stream: None,
            gathered: Vec::new(),
            batch: BATCH,
            next_command: 0,
            groups: BTreeMap::new(),
            answers: Deframer::default(),
            held: VecDeque::new(),
            window: WINDOW_DEFAULT,
            batch_window: WINDOW_DEFAULT,
            batch_window_initial: WINDOW_DEFAULT,
            received: 0,
            batch_received: 0,
            ended: None,
        }
    }

    /// Connects `count` times.
    ///
    /// # Errors
    /// Why the server cannot be reached.
    pub(crate) async fn connect(
        address: SocketAddr,
        tls: Option<&net::Tls>,
        batch_path: &'static str,
        count: usize,
    ) -> Result<Vec<Rc<GrpcConnection>>, String> {
        let mut connections = Vec::with_capacity(count);
        for _ in 0..count {
            connections.push(Rc::new(Connection::open(address, tls, Http2::new(batch_path)).await?));
        }
        Ok(connections)
    }

    fn begin_call(&mut self, path: &'static str, message: Bytes) -> u32 {
        let stream = self.open_stream(path);
        self.calls.insert(stream, Waiting::default());
        self.send(stream, message, true);
        stream
    }

    /// Streams are opened in the order of their numbers, or the server takes the lower ones for closed.
    fn open_stream(&mut self, path: &'static str) -> u32 {
        let stream = self.next_stream;
        self.next_stream += 2;
        self.heads.put(&mut self.out, stream, path);
        stream
    }

    fn begin_commands(&mut self, commands: impl IntoIterator<Item = (u32, Bytes)>) -> u64 {
        let first = self.next_command;
        for (tag, body) in commands {
            self.gathered.push(Command { id: self.next_command, tag, body });
            self.next_command += 1;
        }
        self.groups.insert(first, ((self.next_command - first) as usize, Waiting::default()));
        first
    }

    fn send(&mut self, stream: u32, message: Bytes, end: bool) {
        self.held.push_back((stream, message, end));
        self.send_held();
    }

    fn send_held(&mut self) {
        while let Some((stream, message, _)) = self.held.front() {
            let is_batch = self.batch_stream == Some(*stream);
            let room = if is_batch { self.window.min(self.batch_window) } else { self.window };
            if room < frames::message_window(message) {
                return;
            }
            if let Some((stream, message, end)) = self.held.pop_front() {
                let taken = frames::put_message(&mut self.out, stream, &message, end);
                self.window -= taken;
                self.batch_window -= if is_batch { taken } else { 0 };
            }
        }
    }

    fn frame(&mut self, frame: &Frame<'_>) -> Result<(), String> {
        let is_end = frame.flags & frames::FLAG_END_STREAM != 0;
        match frame.kind {
            kind::DATA if frame.flags & frames::FLAG_PADDED != 0 => Err("padded data".into()),
            kind::DATA => {
                self.give_window(frame.stream, frame.payload.len() as u32);
                self.data(frame)?;
                if is_end { self.stream_ended(frame.stream) } else { Ok(()) }
            }
            kind::HEADERS if is_end => self.stream_ended(frame.stream),
            kind::SETTINGS if frame.flags & frames::FLAG_ACK == 0 => {
                if let Some(window) = frames::initial_window(frame.payload) {
                    self.batch_window += window - self.batch_window_initial;
                    self.batch_window_initial = window;
                }
                frames::put_settings_ack(&mut self.out);
                self.send_held();
                Ok(())
            }
            kind::PING if frame.flags & frames::FLAG_ACK == 0 => {
                frames::put_pong(&mut self.out, frame.payload);
                Ok(())
            }
            kind::WINDOW_UPDATE => {
                let more = i64::from(frames::number(frame.payload));
                match frame.stream {
                    0 => self.window += more,
                    stream if self.batch_stream == Some(stream) => self.batch_window += more,
                    _ => {}
                }
                self.send_held();
                Ok(())
            }
            // A server may reset a call that it has answered.
            kind::RST_STREAM if !self.is_open(frame.stream) => Ok(()),
            kind::RST_STREAM => {
                let code = frames::number(frame.payload);
                Err(format!("the server reset a call (HTTP/2 error {code})"))
            }
            // The last stream that the server takes, the code, and a text for people (RFC 9113, 6.8).
            kind::GOAWAY => {
                let (code, why) = frame.payload.get(4..).and_then(|rest| rest.split_at_checked(4)).unwrap_or_default();
                let (code, why) = (frames::number(code), String::from_utf8_lossy(why));
                Err(format!("the server closes the connection (HTTP/2 error {code}) {why}"))
            }
            kind::CONTINUATION => Err("headers over 16 KiB".into()),
            _ => Ok(()),
        }
    }

    fn is_open(&self, stream: u32) -> bool {
        self.batch_stream == Some(stream) || self.calls.get(&stream).is_some_and(|call| !call.is_over)
    }

    fn give_window(&mut self, stream: u32, received: u32) {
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

    fn data(&mut self, frame: &Frame<'_>) -> Result<(), String> {
        if self.batch_stream != Some(frame.stream) {
            let call = self.calls.get_mut(&frame.stream).ok_or("data of no open call")?;
            let Unary { parts, message } = &mut call.answer;
            return parts.feed(frame.payload, &mut |bytes| match message.replace(Bytes::copy_from_slice(bytes)) {
                None => Ok(()),
                Some(_) => Err("a second answer to a call".into()),
            });
        }
        let mut answered = Vec::new();
        self.answers.feed(frame.payload, &mut |message| {
            let answers = shallow::batch_answers(&Bytes::copy_from_slice(message));
            answered.extend(answers.map_err(|error| format!("a batch of answers: {error}"))?);
            Ok(())
        })?;
        answered.into_iter().try_for_each(|answer| self.answered(answer))
    }

    /// One more command of a group has its answer. A group may be answered in parts and out of order.
    fn answered(&mut self, answer: Command) -> Result<(), String> {
        let group = self.groups.range_mut(..=answer.id).next_back();
        let (first, (count, waiting)) = group.ok_or("an answer to nothing")?;
        if answer.id >= first + *count as u64 || waiting.is_over {
            return Err("an answer to nothing".into());
        }
        waiting.answer.push(answer);
        if waiting.answer.len() == *count {
            waiting.answer.sort_unstable_by_key(|answer| answer.id);
            waiting.finish();
        }
        Ok(())
    }

    fn stream_ended(&mut self, stream: u32) -> Result<(), String> {
        if self.batch_stream == Some(stream) {
            return Err("the server ended the stream of commands".into());
        }
        if let Some(call) = self.calls.get_mut(&stream) {
            call.finish();
        }
        Ok(())
    }
}

impl Protocol for Http2 {
    fn output(&mut self) -> &mut Vec<u8> {
        if !self.gathered.is_empty() && self.ended.is_none() {
            let stream = self.batch_stream.unwrap_or_else(|| self.open_stream(self.batch_path));
            self.batch_stream = Some(stream);
            let gathered = std::mem::take(&mut self.gathered);
            for message in gathered.chunks(self.batch) {
                self.send(stream, shallow::encode_batch_request(message), false);
            }
        }
        &mut self.out
    }

    fn receive(&mut self, bytes: &[u8]) -> Result<usize, String> {
        let mut taken = 0;
        while let Some((frame, length)) = frames::next_frame(&bytes[taken..]) {
            taken += length;
            self.frame(&frame)?;
        }
        Ok(taken)
    }

    fn end(&mut self, why: &str) {
        self.ended = Some(why.to_owned());
        self.calls.values_mut().for_each(Waiting::finish);
        self.groups.values_mut().for_each(|(_, waiting)| waiting.finish());
    }
}

/// The answer to a unary call, to be awaited.
pub(crate) struct Call {
    connection: Rc<GrpcConnection>,
    stream: u32,
    path: &'static str,
}

/// Calls the method `path` with an encoded message.
pub(crate) fn call(connection: &Rc<GrpcConnection>, path: &'static str, message: Bytes) -> Call {
    let stream = connection.with(|http| http.begin_call(path, message));
    Call { connection: Rc::clone(connection), stream, path }
}

impl Future for Call {
    type Output = Result<Bytes, String>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        self.connection.look(|http| {
            let call = http.calls.get_mut(&self.stream).expect("it is removed when it is ready, which it is once");
            if call.poll(cx).is_pending() && http.ended.is_none() {
                return Poll::Pending;
            }
            let answer = http.calls.remove(&self.stream).and_then(|call| call.answer.message);
            let failed = || format!("{}: the call ended with an error status", self.path);
            Poll::Ready(answer.ok_or_else(|| http.ended.clone().unwrap_or_else(failed)))
        })
    }
}

/// The answers to a group of commands, in their order, to be awaited.
pub(crate) struct Commands {
    connection: Rc<GrpcConnection>,
    first: u64,
}

/// Sends commands (their tag, and their encoded request) together with others that are ready now.
pub(crate) fn commands(connection: &Rc<GrpcConnection>, commands: impl IntoIterator<Item = (u32, Bytes)>) -> Commands {
    let first = connection.with(|http| http.begin_commands(commands));
    Commands { connection: Rc::clone(connection), first }
}

impl Future for Commands {
    type Output = Result<Vec<Command>, String>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        self.connection.look(|http| {
            let (count, waiting) = http.groups.get_mut(&self.first).expect("it is removed when it is ready, once");
            if waiting.poll(cx).is_pending() && http.ended.is_none() {
                return Poll::Pending;
            }
            let whole = waiting.answer.len() == *count;
            let group = http.groups.remove(&self.first).filter(|_| whole);
            let failed = || http.ended.clone().unwrap_or_default();
            Poll::Ready(group.map(|(_, waiting)| waiting.answer).ok_or_else(failed))
        })
    }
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

    /// Frames that it puts out: kind, stream, payload.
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

    /// Of a connection that has made no call before.
    const BATCH_STREAM: u32 = 1;

    fn trailers(stream: u32) -> Vec<u8> {
        [&[0, 0, 0, kind::HEADERS, frames::FLAG_END_STREAM][..], &stream.to_be_bytes()].concat()
    }

    fn answers(ids: &[u64]) -> Vec<u8> {
        let command = |id: &u64| Command { id: *id, tag: tag::RAW_PUT, body: Bytes::new() };
        let commands: Vec<_> = ids.iter().map(command).collect();
        let mut out = Vec::new();
        frames::put_message(&mut out, BATCH_STREAM, &shallow::encode_batch_response(&commands, None), false);
        out
    }

    #[test]
    fn a_call_is_over_when_its_stream_is() {
        let mut http = http2();
        let stream = http.begin_call(CALL, Bytes::from_static(b"ask"));
        let kinds: Vec<_> = frames_out(&mut http).iter().map(|frame| (frame.0, frame.1)).collect();
        assert_eq!(kinds, [(kind::HEADERS, stream), (kind::DATA, stream)]);
        let mut answer = Vec::new();
        frames::put_message(&mut answer, stream, b"echo", false);
        assert_eq!(http.receive(&answer), Ok(answer.len()));
        assert!(!http.calls[&stream].is_over);
        http.receive(&trailers(stream)).expect("a good end");
        assert!(http.calls[&stream].is_over);
        assert_eq!(http.calls[&stream].answer.message.as_deref(), Some(&b"echo"[..]));
        assert!(http.receive(&answer).is_err(), "a second answer");
    }

    #[test]
    fn groups_are_answered_in_parts_and_out_of_order() {
        let mut http = http2();
        let commands = |count| (0..count).map(|_| (tag::RAW_PUT, Bytes::new()));
        let (one, two) = (http.begin_commands(commands(3)), http.begin_commands(commands(2)));
        let sent = frames_out(&mut http);
        assert_eq!(sent.len(), 2, "headers, and one message for both groups");
        http.receive(&answers(&[4, 0])).expect("answers");
        assert!(!http.groups[&one].1.is_over && !http.groups[&two].1.is_over);
        http.receive(&answers(&[3, 2])).expect("answers");
        assert!(!http.groups[&one].1.is_over && http.groups[&two].1.is_over);
        http.receive(&answers(&[1])).expect("answers");
        let ids: Vec<_> = http.groups[&one].1.answer.iter().map(|answer| answer.id).collect();
        assert_eq!(ids, [0, 1, 2]);
        assert!(http.receive(&answers(&[1])).is_err(), "answered before");
        assert!(http.receive(&answers(&[9])).is_err(), "never asked");
    }

    #[test]
    fn streams_are_opened_in_the_order_of_their_numbers() {
        let mut http = http2();
        http.begin_call(CALL, Bytes::new());
        http.begin_commands([(tag::RAW_GET, Bytes::new())]);
        http.output();
        http.begin_call(CALL, Bytes::new());
        let opened = frames_out(&mut http).into_iter().filter(|frame| frame.0 == kind::HEADERS);
        assert_eq!(opened.map(|frame| frame.1).collect::<Vec<_>>(), [1, 3, 5]);
    }

    #[test]
    fn more_commands_than_a_message_holds_take_several() {
        let mut http = http2();
        http.begin_commands((0..BATCH + 1).map(|_| (tag::RAW_GET, Bytes::new())));
        assert_eq!(frames_out(&mut http).len(), 3);
    }

    #[test]
    fn what_has_no_room_in_the_window_waits_for_it() {
        let mut http = http2();
        http.batch_window = 10;
        http.begin_commands([(tag::RAW_GET, Bytes::from_static(b"longer than that"))]);
        assert_eq!(frames_out(&mut http).len(), 1, "headers alone");
        let mut update = Vec::new();
        frames::put_window_update(&mut update, BATCH_STREAM, 1000);
        http.receive(&update).expect("an update");
        assert_eq!(frames_out(&mut http).len(), 1);
    }

    #[test]
    fn a_stream_is_given_no_more_window_than_it_has_used() {
        let mut http = http2();
        http.begin_commands([(tag::RAW_GET, Bytes::new())]);
        frames_out(&mut http);
        http.give_window(BATCH_STREAM, 7);
        http.give_window(BATCH_STREAM + 2, WINDOW_STEP);
        let updates: Vec<_> = frames_out(&mut http).iter().map(|frame| (frame.1, frames::number(&frame.2))).collect();
        assert_eq!(updates, [(0, WINDOW_STEP + 7), (BATCH_STREAM, 7)]);
    }

    #[test]
    fn pings_and_settings_are_answered() {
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
    fn an_end_reaches_all_who_wait() {
        let mut http = http2();
        let stream = http.begin_call(CALL, Bytes::new());
        let group = http.begin_commands([(tag::RAW_GET, Bytes::new())]);
        http.end("gone");
        assert!(http.calls[&stream].is_over && http.groups[&group].1.is_over);
    }
}
