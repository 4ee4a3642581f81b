//! Validates incoming Raft messages, because raft-rs panics on some that no correct peer sends.

use crate::eraftpb::{Message, MessageType};

/// The receiver's state that a message is checked against.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Bounds {
    /// The receiver's peer id.
    pub(crate) id: u64,
    /// The receiver's last log index.
    pub(crate) last_index: u64,
}

/// Why a message must not reach raft-rs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum MessageError {
    /// No correct peer of this group sends such a message.
    #[error("{0}")]
    Invalid(&'static str),
    /// The message type is valid, but must not be stepped directly.
    #[error("message type is not accepted from the network")]
    UnexpectedType,
    /// The leader commits entries that this peer acknowledged and then lost. The shard looks for that beforehand.
    #[error("commit index is beyond the last log index")]
    LogLost,
}

/// Checks a message before it is stepped into raft-rs.
pub(crate) fn check(message: &Message, bounds: Bounds) -> Result<(), MessageError> {
    let kind = MessageType::try_from(message.msg_type).map_err(|_| MessageError::Invalid("unknown type"))?;
    if message.to != bounds.id {
        return Err(MessageError::Invalid("not for this peer"));
    }
    if message.from == 0 || message.from == bounds.id {
        return Err(MessageError::Invalid("invalid sender"));
    }
    // Term 0 marks a local message, for which raft-rs skips its term checks.
    if message.term == 0 && kind != MessageType::MsgReadIndex {
        return Err(MessageError::Invalid("no term"));
    }
    match kind {
        MessageType::MsgAppend => check_append(message),
        MessageType::MsgHeartbeat if message.commit > bounds.last_index => Err(MessageError::LogLost),
        MessageType::MsgAppendResponse if !message.reject && message.index > bounds.last_index => {
            Err(MessageError::Invalid("acknowledged index is beyond the last log index"))
        }
        MessageType::MsgReadIndex if message.entries.len() != 1 => Err(MessageError::Invalid("bad ReadIndex context")),
        MessageType::MsgHup
        | MessageType::MsgBeat
        | MessageType::MsgUnreachable
        | MessageType::MsgSnapStatus
        | MessageType::MsgCheckQuorum
        | MessageType::MsgPropose => Err(MessageError::Invalid("a local message")),
        // The shard installs snapshots itself, and a transfer starts with `Input::TransferLeader`.
        MessageType::MsgSnapshot | MessageType::MsgTransferLeader => Err(MessageError::UnexpectedType),
        _ => Ok(()),
    }
}

fn check_append(message: &Message) -> Result<(), MessageError> {
    if message.log_term == 0 && message.index != 0 {
        return Err(MessageError::Invalid("append has no previous log term"));
    }
    let mut previous = (message.index, message.log_term);
    for entry in &message.entries {
        if previous.0.checked_add(1) != Some(entry.index) || entry.term < previous.1 || entry.term > message.term {
            return Err(MessageError::Invalid("entries are out of sequence"));
        }
        previous = (entry.index, entry.term);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::eraftpb::Entry;

    fn append() -> Message {
        let entry = |index| Entry { index, term: 6, ..Default::default() };
        Message {
            msg_type: MessageType::MsgAppend as i32,
            to: 1,
            from: 2,
            term: 6,
            index: 5,
            log_term: 5,
            entries: vec![entry(6), entry(7)],
            ..Default::default()
        }
    }

    type Change = fn(&mut Message);

    fn error_after(kind: MessageType, change: Change) -> Option<MessageError> {
        let mut message = append();
        message.set_msg_type(kind);
        change(&mut message);
        let bounds = Bounds { id: 1, last_index: 7 };
        check(&message, bounds).err()
    }

    #[test]
    fn invalid_messages_are_rejected() {
        use MessageType::*;
        assert_eq!(error_after(MsgAppend, |_| {}), None);
        let cases: [(MessageType, Change); 14] = [
            (MsgAppend, |m| m.to = 3),
            (MsgAppend, |m| m.from = 0),
            (MsgAppend, |m| m.from = 1),
            (MsgAppend, |m| m.term = 0),
            (MsgAppend, |m| m.log_term = 0),
            (MsgAppend, |m| m.entries[1].index = 8),
            (MsgAppend, |m| m.entries[1].term = 5),
            (MsgAppend, |m| m.entries[1].term = 7),
            (MsgAppend, |m| m.msg_type = 99),
            (MsgHeartbeat, |m| m.commit = 8),
            (MsgAppendResponse, |m| m.index = 8),
            (MsgReadIndex, |m| m.entries.clear()),
            (MsgHup, |_| {}),
            (MsgPropose, |_| {}),
        ];
        for (kind, change) in cases {
            assert!(error_after(kind, change).is_some(), "{kind:?} passed");
        }
        assert_eq!(
            error_after(MsgAppend, |m| {
                m.index = u64::MAX;
                m.entries.truncate(1);
            }),
            Some(MessageError::Invalid("entries are out of sequence"))
        );
    }
}
