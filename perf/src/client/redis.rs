//! Redis' protocol (RESP 2) as a client speaks it that sends its next command before the last one is answered.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};

use crate::client::connection::{Connection, Protocol, Waiting};

/// A connection to Redis.
pub(crate) type RedisConnection = Connection<Resp>;

/// What came back, as far as a benchmark wants to know: the bytes of a value, if there was one.
type Reply = Result<Option<usize>, String>;

/// See the module.
#[derive(Default)]
pub(crate) struct Resp {
    out: Vec<u8>,
    /// Commands are answered in their order.
    sent: u64,
    answered: u64,
    waiting: BTreeMap<u64, Waiting<Option<Reply>>>,
    ended: Option<String>,
}

impl Resp {
    fn begin(&mut self, command: &[&[u8]]) -> u64 {
        self.out.extend_from_slice(format!("*{}\r\n", command.len()).as_bytes());
        for part in command {
            self.out.extend_from_slice(format!("${}\r\n", part.len()).as_bytes());
            self.out.extend_from_slice(part);
            self.out.extend_from_slice(b"\r\n");
        }
        self.sent += 1;
        self.waiting.insert(self.sent, Waiting::default());
        self.sent
    }
}

impl Protocol for Resp {
    fn output(&mut self) -> &mut Vec<u8> {
        &mut self.out
    }

    fn receive(&mut self, bytes: &[u8]) -> Result<usize, String> {
        let mut taken = 0;
        while let Some((reply, length)) = next_reply(&bytes[taken..])? {
            taken += length;
            self.answered += 1;
            let waiting = self.waiting.get_mut(&self.answered).ok_or("a reply to nothing")?;
            waiting.answer = Some(reply);
            waiting.finish();
        }
        Ok(taken)
    }

    fn end(&mut self, why: &str) {
        self.ended = Some(why.to_owned());
        self.waiting.values_mut().for_each(Waiting::finish);
    }
}

/// The first reply of `bytes`, and how long it is; `None` if it is not all there.
fn next_reply(bytes: &[u8]) -> Result<Option<(Reply, usize)>, String> {
    let Some(end) = bytes.windows(2).position(|pair| pair == b"\r\n") else {
        return Ok(None);
    };
    let (line, length) = (String::from_utf8_lossy(&bytes[1..end]), end + 2);
    match bytes[0] {
        b'+' | b':' => Ok(Some((Ok(None), length))),
        b'-' => Ok(Some((Err(line.into_owned()), length))),
        b'$' if line == "-1" => Ok(Some((Ok(None), length))),
        b'$' => {
            let value: usize = line.parse().map_err(|_| "a value without a length")?;
            let whole = length + value + 2;
            Ok((bytes.len() >= whole).then_some((Ok(Some(value)), whole)))
        }
        other => Err(format!("a reply of kind {other}")),
    }
}

/// The reply to a command, to be awaited.
pub(crate) struct Command {
    connection: Rc<RedisConnection>,
    number: u64,
}

/// Sends a command.
pub(crate) fn command(connection: &Rc<RedisConnection>, command: &[&[u8]]) -> Command {
    let number = connection.with(|resp| resp.begin(command));
    Command { connection: Rc::clone(connection), number }
}

impl Future for Command {
    type Output = Reply;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Reply> {
        self.connection.look(|resp| {
            let waiting = resp.waiting.get_mut(&self.number).expect("it is removed when it is ready, which it is once");
            if waiting.poll(cx).is_pending() && resp.ended.is_none() {
                return Poll::Pending;
            }
            let reply = resp.waiting.remove(&self.number).and_then(|waiting| waiting.answer);
            Poll::Ready(reply.unwrap_or_else(|| Err(resp.ended.clone().unwrap_or_default())))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replies_belong_to_commands_in_their_order_however_they_are_cut() {
        let replies = b"+OK\r\n$5\r\na\r\nbc\r\n$-1\r\n-ERR no\r\n:7\r\n";
        for size in 1..replies.len() {
            let mut resp = Resp::default();
            let numbers: Vec<_> = (0..5).map(|_| resp.begin(&[b"GET", b"key"])).collect();
            let mut held = Vec::new();
            for part in replies.chunks(size) {
                held.extend_from_slice(part);
                let taken = resp.receive(&held).expect("good replies");
                held.drain(..taken);
            }
            let answers: Vec<_> = numbers.iter().filter_map(|number| resp.waiting[number].answer.clone()).collect();
            assert_eq!(answers, [Ok(None), Ok(Some(5)), Ok(None), Err("ERR no".into()), Ok(None)]);
        }
    }

    #[test]
    fn a_command_is_an_array_of_strings() {
        let mut resp = Resp::default();
        resp.begin(&[b"SET", b"k", b"value"]);
        assert_eq!(resp.out, b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$5\r\nvalue\r\n");
    }
}
