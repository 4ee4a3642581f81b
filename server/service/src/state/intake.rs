//! The commands that a stream has read and not yet started.
//!
//! A stream reads all available messages before it starts their commands. Stock clients send one or two commands per
//! message, so only this forms groups. It also moves the queue of an overloaded core out of the socket buffers, where
//! its delay cannot be measured.

use std::cell::Cell;
use std::collections::VecDeque;
use std::ops::Range;
use std::rc::Rc;

use base::Instant;
use base::quota::Charge;
use proto::shallow::Command;

use crate::types::command;
use crate::types::header::Header;

/// An empty queue with a larger capacity is freed.
const COMMANDS_KEPT: usize = 512;

/// The charge for a large message. Its commands are slices of it, so each holds this until it has its response.
pub(crate) type MessageCharge = Option<Rc<Charge>>;

/// A command and when it was read.
pub(crate) struct Received<M = MessageCharge> {
    pub(crate) command: Command,
    /// `None` if the command is malformed or has no context.
    pub(crate) header: Option<Header>,
    pub(crate) arrived: Instant,
    pub(crate) memory: M,
}

/// A command in the queue, with the bytes that it counts for there.
type Queued = Received<u64>;

impl Queued {
    /// `each` is the result of [`bytes_of_each`].
    fn new(command: Command, arrived: Instant, each: u64) -> Queued {
        let header = if command::is_supported(command.tag) { Header::parse(&command.body).ok() } else { None };
        Received { command, header, arrived, memory: each }
    }
}

/// The commands of one large message, which any thread can prepare for [`Intake::append`].
pub(crate) struct Parsed(VecDeque<Queued>);

impl Parsed {
    pub(crate) fn new(commands: Vec<Command>, arrived: Instant) -> Parsed {
        Parsed(commands.into_iter().map(|command| Queued::new(command, arrived, bytes_of_each(0, 1))).collect())
    }

    pub(crate) fn headers(&self) -> impl Iterator<Item = &Header> {
        self.0.iter().filter_map(|queued| queued.header.as_ref())
    }
}

/// Returns the memory of each command of a message whose `uncharged_bytes` have no charge of their own.
fn bytes_of_each(uncharged_bytes: usize, commands: usize) -> u64 {
    (uncharged_bytes / commands.max(1) + size_of::<Queued>()) as u64
}

/// One stream's queue, in the order of arrival.
pub(crate) struct Intake {
    commands: VecDeque<Queued>,
    /// The number of commands that have left.
    popped: usize,
    /// The large messages, each with the numbers of its commands.
    messages: VecDeque<(Range<usize>, Rc<Charge>)>,
    /// The memory of the queue and of the small messages.
    bytes: u64,
    /// The same for all streams of the core.
    core_bytes: Rc<Cell<u64>>,
}

impl Intake {
    pub(crate) fn new(core_bytes: Rc<Cell<u64>>) -> Intake {
        Intake { commands: VecDeque::new(), popped: 0, messages: VecDeque::new(), bytes: 0, core_bytes }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.commands.is_empty()
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Adds the commands of a message of `message_bytes`. If `check` fails for one of them, adds none.
    pub(crate) fn push<E>(
        &mut self,
        commands: Vec<Command>,
        (message_bytes, charge): (usize, Option<Charge>),
        arrived: Instant,
        check: impl Fn(&Header) -> Result<(), E>,
    ) -> Result<(), E> {
        let (before, count) = (self.commands.len(), commands.len());
        let each = bytes_of_each(if charge.is_some() { 0 } else { message_bytes }, count);
        for command in commands {
            let queued = Queued::new(command, arrived, each);
            queued.header.as_ref().map_or(Ok(()), &check).inspect_err(|_| self.commands.truncate(before))?;
            self.commands.push_back(queued);
        }
        self.count(count, each, charge);
        Ok(())
    }

    pub(crate) fn append(&mut self, Parsed(mut commands): Parsed, charge: Option<Charge>) {
        let count = commands.len();
        if self.is_empty() {
            self.commands = commands;
        } else {
            self.commands.append(&mut commands);
        }
        self.count(count, bytes_of_each(0, 1), charge);
    }

    /// Accounts for the last `count` commands.
    fn count(&mut self, count: usize, each: u64, charge: Option<Charge>) {
        self.bytes += each * count as u64;
        self.core_bytes.update(|bytes| bytes + each * count as u64);
        if let Some(charge) = charge.filter(|_| count > 0) {
            let end = self.popped + self.len();
            self.messages.push_back((end - count..end, Rc::new(charge)));
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.commands.len()
    }

    #[inline]
    pub(crate) fn pop(&mut self) -> Option<Received> {
        let Received { command, header, arrived, memory: freed } = self.commands.pop_front()?;
        self.bytes -= freed;
        self.core_bytes.update(|bytes| bytes - freed);
        if self.commands.is_empty() && self.commands.capacity() > COMMANDS_KEPT {
            self.commands = VecDeque::new();
        }
        self.popped += 1;
        let memory = match self.messages.front() {
            Some((numbers, _)) if numbers.end == self.popped => self.messages.pop_front().map(|(_, charge)| charge),
            Some((numbers, charge)) if numbers.start < self.popped => Some(charge.clone()),
            _ => None,
        };
        Some(Received { command, header, arrived, memory })
    }
}

impl Drop for Intake {
    fn drop(&mut self) {
        self.core_bytes.update(|bytes| bytes - self.bytes);
    }
}

#[cfg(test)]
mod tests {
    use base::quota::{Quota, Share};
    use proto::kvrpcpb::{Context, RawGetRequest};
    use proto::shallow::tag;

    use super::*;

    /// The command with id 0 is for another cluster.
    fn push(intake: &mut Intake, ids: &[u64], charge: Option<Charge>) -> bool {
        let command = |&id: &u64| {
            let context = Some(Context { cluster_id: u64::from(id == 0), ..Context::default() });
            Command {
                id,
                tag: tag::RAW_GET,
                body: proto::rpc::encode(&RawGetRequest { context, ..Default::default() }),
            }
        };
        let check = |header: &Header| if header.cluster == 0 { Ok(()) } else { Err(()) };
        intake.push(ids.iter().map(command).collect(), (99, charge), Instant(0), check).is_ok()
    }

    #[test]
    fn a_message_with_a_refused_command_adds_nothing() {
        let core_bytes = Rc::new(Cell::new(0));
        let mut intake = Intake::new(core_bytes.clone());
        assert_eq!(
            [&[1, 2][..], &[3, 0], &[], &[4]].map(|ids| push(&mut intake, ids, None)),
            [true, false, true, true]
        );
        let ids: Vec<u64> = std::iter::from_fn(|| intake.pop()).map(|received| received.command.id).collect();
        assert_eq!((ids, core_bytes.get()), (vec![1, 2, 4], 0));
    }

    #[test]
    fn a_large_message_is_charged_until_its_last_command_ends() {
        let quota = Quota::new(1 << 20);
        let charge = |bytes| {
            let mut charge = Charge::new(&Share::new(&quota));
            charge.set(bytes);
            Some(charge)
        };
        let mut intake = Intake::new(Rc::default());
        for (ids, charge) in
            [(&[1][..], None), (&[2, 3], charge(10)), (&[], charge(200)), (&[4], None), (&[5], charge(1))]
        {
            assert!(push(&mut intake, ids, charge));
        }
        let started: Vec<Received> = std::iter::from_fn(|| intake.pop()).collect();
        let left_after = started.into_iter().map(drop).map(|()| quota.total());
        assert_eq!(left_after.collect::<Vec<_>>(), [11, 11, 1, 1, 0]);
    }
}
