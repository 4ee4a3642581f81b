//! The kinds of rules in the [table](crate::table).

use bytes::Bytes;

use crate::{Command, Denial, Rights, Roles};

/// Checks one encoded request.
pub(crate) type MessageCheck = fn(&Rights, Bytes) -> Result<(), Denial>;

/// Who may make a call.
#[derive(Clone, Copy, Debug)]
pub enum Rule {
    /// Every client with a valid certificate.
    Anyone,
    /// Every user.
    User,
    /// The users with one of these roles.
    Role(Roles),
    /// Like `Role`, for an administrative change. The audit log records it.
    Change(Roles),
    /// The function checks each request of the call.
    Message(MessageCheck),
    /// Like `Message`, for an administrative change.
    ChangeOf(MessageCheck),
    /// A command on keys. Its service checks it, because clients expect the refusal in the response.
    Command(&'static Command),
    /// A change feed. Its service checks each registration with [`Rights::check_feed`].
    Feed,
    /// Only a node may call. It passes on the request of a user, which has a rule of its own.
    Relay,
}

impl Rule {
    /// Checks all that does not depend on the call's messages.
    pub fn check_call(self, rights: &Rights) -> Result<(), Denial> {
        match self {
            Rule::Anyone | Rule::Command(_) => Ok(()),
            Rule::User | Rule::Message(_) | Rule::ChangeOf(_) | Rule::Feed => rights.check_user(),
            Rule::Role(roles) | Rule::Change(roles) => rights.check_role(roles),
            Rule::Relay => rights.check_role(Roles::NODE),
        }
    }

    /// Checks a message of a call that has passed [`Rule::check_call`].
    pub fn check_message(self, rights: &Rights, message: &Bytes) -> Result<(), Denial> {
        match self {
            Rule::Message(check) | Rule::ChangeOf(check) if !rights.has(Roles::ADMIN) => check(rights, message.clone()),
            _ => Ok(()),
        }
    }

    /// Returns whether the audit log records the call.
    pub fn is_change(self) -> bool {
        matches!(self, Rule::Change(_) | Rule::ChangeOf(_))
    }

    /// Returns whether an open stream may keep sending what its earlier messages have asked for.
    pub fn subscribes(self) -> bool {
        matches!(self, Rule::Message(_) | Rule::Feed)
    }
}
