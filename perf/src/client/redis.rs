//! A pipelining client for the Redis protocol (RESP 2).

use std::collections::BTreeMap;
use std::task::Poll;

use anyhow::{Context as _, Result, anyhow};

use crate::client::connection::{Connection, PendingResponse, Protocol};

pub(crate) type RedisConnection = Connection<Resp>;

/// A reply, reduced to the length of its value, if any.
type Reply = Result<Option<usize>>;

/// The client state of one Redis connection.
#[derive(Default)]
pub(crate) struct Resp {
    out: Vec<u8>,
    /// Sequence numbers. Redis replies in command order.
    sent: u64,
    replies_received: u64,
    pending: BTreeMap<u64, PendingResponse<Option<Reply>>>,
    closed: Option<String>,
}

impl Resp {
    fn start(&mut self, command: &[&[u8]]) -> u64 {
        self.out.extend_from_slice(format!("*{}\r\n", command.len()).as_bytes());
        for part in command {
            self.out.extend_from_slice(format!("${}\r\n", part.len()).as_bytes());
            self.out.extend_from_slice(part);
            self.out.extend_from_slice(b"\r\n");
        }
        self.sent += 1;
        self.pending.insert(self.sent, PendingResponse::default());
        self.sent
    }
}

impl Protocol for Resp {
    fn output(&mut self) -> &mut Vec<u8> {
        &mut self.out
    }

    fn receive(&mut self, bytes: &[u8]) -> Result<usize> {
        let mut taken = 0;
        while let Some((reply, length)) = next_reply(&bytes[taken..])? {
            taken += length;
            self.replies_received += 1;
            let pending = self.pending.get_mut(&self.replies_received).context("received a reply without a command")?;
            pending.response = Some(reply);
            pending.finish();
        }
        Ok(taken)
    }

    fn close(&mut self, reason: &str) {
        self.closed = Some(reason.to_owned());
        self.pending.values_mut().for_each(PendingResponse::finish);
    }
}

/// Parses the first reply of `bytes`. Returns the reply and its encoded length, or `None` if it is incomplete.
fn next_reply(bytes: &[u8]) -> Result<Option<(Reply, usize)>> {
    let Some(end) = bytes.windows(2).position(|pair| pair == b"\r\n") else {
        return Ok(None);
    };
    let (line, length) = (String::from_utf8_lossy(&bytes[1..end]), end + 2);
    match bytes[0] {
        b'+' | b':' => Ok(Some((Ok(None), length))),
        b'-' => Ok(Some((Err(anyhow!("{line}")), length))),
        b'$' if line == "-1" => Ok(Some((Ok(None), length))),
        b'$' => {
            let value: usize = line.parse().context("invalid bulk string length")?;
            let total = length + value + 2;
            Ok((bytes.len() >= total).then_some((Ok(Some(value)), total)))
        }
        other => Err(anyhow!("unknown RESP type {other}")),
    }
}

/// Sends a command and waits for its reply.
pub(crate) async fn command(connection: &RedisConnection, command: &[&[u8]]) -> Reply {
    let number = connection.with(|resp| resp.start(command));
    let reply = connection.wait(|resp, cx| {
        let pending = resp.pending.get_mut(&number).expect("polled after completion");
        if pending.poll(cx).is_pending() && resp.closed.is_none() {
            return Poll::Pending;
        }
        let reply = resp.pending.remove(&number).and_then(|pending| pending.response);
        Poll::Ready(reply.unwrap_or_else(|| Err(anyhow!(resp.closed.clone().unwrap_or_default()))))
    });
    reply.await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replies_split_at_any_offset_match_commands_in_order() {
        let replies = b"+OK\r\n$5\r\na\r\nbc\r\n$-1\r\n-ERR no\r\n:7\r\n";
        for size in 1..replies.len() {
            let mut resp = Resp::default();
            let numbers: Vec<_> = (0..5).map(|_| resp.start(&[b"GET", b"key"])).collect();
            let mut blocked = Vec::new();
            for part in replies.chunks(size) {
                blocked.extend_from_slice(part);
                let taken = resp.receive(&blocked).expect("valid replies");
                blocked.drain(..taken);
            }
            let take = |number| resp.pending.remove(number)?.response;
            let responses: Vec<_> =
                numbers.iter().filter_map(take).map(|reply| reply.map_err(|error| error.to_string())).collect();
            assert_eq!(responses, [Ok(None), Ok(Some(5)), Ok(None), Err("ERR no".to_owned()), Ok(None)]);
        }
    }

    #[test]
    fn a_command_is_an_array_of_strings() {
        let mut resp = Resp::default();
        resp.start(&[b"SET", b"k", b"value"]);
        assert_eq!(resp.out, b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$5\r\nvalue\r\n");
    }
}
