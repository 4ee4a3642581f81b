//! The commands that a stream has read and not yet started.
//!
//! A stream reads all available messages before it starts their commands. Stock clients send one or two commands per
//! message, so only this forms groups. It also moves the queue of an overloaded core out of the socket buffers, where
//! its delay cannot be measured.

use std::cell::Cell;
use std::collections::VecDeque;
use std::rc::Rc;

use base::Instant;
use proto::shallow::Command;

use crate::types::command;
use crate::types::header::Header;

/// Every stream may read ahead this far, even if the core's quota is exhausted.
const OWN_BYTES: u64 = 64 << 10;
/// An empty queue with a larger capacity is freed.
const COMMANDS_KEPT: usize = 512;

/// A command and when it was read.
#[derive(Clone)]
pub(crate) struct Received {
    pub(crate) command: Command,
    /// `None` if the command is malformed or has no context.
    pub(crate) header: Option<Header>,
    pub(crate) arrived: Instant,
}

impl Received {
    pub(crate) fn new(command: Command, arrived: Instant) -> Received {
        let header = if command::is_supported(command.tag) { Header::parse(&command.body).ok() } else { None };
        Received { command, header, arrived }
    }
}

/// The commands of one message, which any thread can prepare for [`Intake::append`].
pub(crate) struct Parsed(VecDeque<(Received, u64)>);

impl Parsed {
    pub(crate) fn new(commands: Vec<Command>, message_bytes: usize, arrived: Instant) -> Parsed {
        let each = share_of(message_bytes, commands.len());
        Parsed(commands.into_iter().map(|command| (Received::new(command, arrived), each)).collect())
    }

    pub(crate) fn headers(&self) -> impl Iterator<Item = &Header> {
        self.0.iter().filter_map(|(received, _)| received.header.as_ref())
    }
}

/// Returns the memory that each of a message's commands accounts for.
fn share_of(message_bytes: usize, commands: usize) -> u64 {
    (message_bytes / commands.max(1) + size_of::<(Received, u64)>()) as u64
}

/// One core's quota for commands that its streams have read ahead.
pub(crate) struct ReadAhead {
    bytes: Cell<u64>,
    bytes_max: u64,
}

impl ReadAhead {
    pub(crate) fn new(bytes_max: u64) -> Rc<ReadAhead> {
        Rc::new(ReadAhead { bytes: Cell::new(0), bytes_max })
    }

    pub(crate) fn used(&self) -> u64 {
        self.bytes.get()
    }
}

/// One stream's queue, in the order of arrival.
pub(crate) struct Intake {
    /// Each command with its share of the memory of its message.
    commands: VecDeque<(Received, u64)>,
    bytes: u64,
    quota: Rc<ReadAhead>,
}

impl Intake {
    pub(crate) fn new(quota: Rc<ReadAhead>) -> Intake {
        Intake { commands: VecDeque::new(), bytes: 0, quota }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.commands.is_empty()
    }

    /// Returns whether the stream may read another message.
    pub(crate) fn has_space(&self) -> bool {
        self.bytes < OWN_BYTES || self.quota.used() < self.quota.bytes_max
    }

    /// Adds the commands of a message of `message_bytes`. If `receive` fails for one of them, adds none.
    pub(crate) fn push<E>(
        &mut self,
        commands: Vec<Command>,
        message_bytes: usize,
        receive: impl Fn(Command) -> Result<Received, E>,
    ) -> Result<(), E> {
        let (before, count) = (self.commands.len(), commands.len());
        let each = share_of(message_bytes, count);
        for command in commands {
            let received = receive(command).inspect_err(|_| self.commands.truncate(before))?;
            self.commands.push_back((received, each));
        }
        self.charge(each * count as u64);
        Ok(())
    }

    pub(crate) fn append(&mut self, Parsed(mut commands): Parsed) {
        self.charge(commands.front().map_or(0, |(_, each)| each * commands.len() as u64));
        if self.is_empty() {
            self.commands = commands;
        } else {
            self.commands.append(&mut commands);
        }
    }

    fn charge(&mut self, added: u64) {
        self.bytes += added;
        self.quota.bytes.update(|bytes| bytes + added);
    }

    pub(crate) fn len(&self) -> usize {
        self.commands.len()
    }

    pub(crate) fn pop(&mut self) -> Option<Received> {
        let (received, freed) = self.commands.pop_front()?;
        self.bytes -= freed;
        self.quota.bytes.update(|bytes| bytes - freed);
        if self.commands.is_empty() && self.commands.capacity() > COMMANDS_KEPT {
            self.commands = VecDeque::new();
        }
        Some(received)
    }
}

impl Drop for Intake {
    fn drop(&mut self) {
        self.quota.bytes.update(|bytes| bytes - self.bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn push(intake: &mut Intake, ids: &[u64], message_bytes: usize) -> Result<(), u64> {
        let commands = ids.iter().map(|&id| Command { id, tag: 0, body: Default::default() }).collect();
        intake.push(commands, message_bytes, |command| match command.id {
            0 => Err(0),
            _ => Ok(Received { command, header: None, arrived: Instant(0) }),
        })
    }

    #[test]
    fn a_message_with_a_refused_command_adds_nothing() {
        let quota = ReadAhead::new(1 << 20);
        let mut intake = Intake::new(quota.clone());
        assert_eq!(
            [&[1, 2][..], &[3, 0], &[], &[4]].map(|ids| push(&mut intake, ids, 99).is_ok()),
            [true, false, true, true]
        );
        let ids: Vec<u64> = std::iter::from_fn(|| intake.pop()).map(|received| received.command.id).collect();
        assert_eq!((ids, quota.used()), (vec![1, 2, 4], 0));
    }

    #[test]
    fn a_stream_that_exhausts_the_quota_does_not_stop_the_others() {
        let quota = ReadAhead::new(1 << 20);
        let (mut greedy, mut other) = (Intake::new(quota.clone()), Intake::new(quota.clone()));
        push(&mut greedy, &[1, 2], 1 << 20).expect("accepted");
        assert!(!greedy.has_space() && other.has_space());
        push(&mut other, &[1], OWN_BYTES as usize).expect("accepted");
        assert!(!other.has_space());
        drop(greedy);
        assert!(other.has_space());
    }
}
