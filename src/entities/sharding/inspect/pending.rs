//! What an operator sees of the sends and alarms that have not ended. Pure.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::InspectError;

/// Selects what [`Inspector::pending`](crate::Inspector::pending) lists. The default is everything.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
#[non_exhaustive]
pub struct PendingFilter {
    /// The name of the entities that have sent the messages or set the alarms.
    pub name: Option<String>,
    /// Their key.
    pub key: Option<String>,
    /// The name of a message type. It excludes alarms.
    pub message: Option<String>,
    /// Whether to list only work that [is failing](PendingWork::is_failing).
    pub failing_only: bool,
}

impl PendingFilter {
    /// Selects the entities with this name.
    pub fn name(self, name: impl Into<String>) -> Self {
        Self { name: Some(name.into()), ..self }
    }

    /// Selects the entities with this key.
    pub fn key(self, key: impl Into<String>) -> Self {
        Self { key: Some(key.into()), ..self }
    }

    /// Selects the sends of this message type.
    pub fn message(self, message: impl Into<String>) -> Self {
        Self { message: Some(message.into()), ..self }
    }

    /// Selects the work that [is failing](PendingWork::is_failing).
    pub fn failing(self) -> Self {
        Self { failing_only: true, ..self }
    }

    /// Returns whether it selects this work of an entity that it selects.
    pub(super) fn selects(&self, work: &PendingWork) -> bool {
        let has_type = |wanted: &String| matches!(&work.kind, WorkKind::Send { message, .. } if message == wanted);
        (work.is_failing || !self.failing_only) && self.message.as_ref().is_none_or(has_type)
    }
}

/// One page of pending work.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
#[non_exhaustive]
pub struct PendingPage {
    /// The work, grouped by entity. It is empty only on the last page.
    pub items: Vec<PendingWork>,
    /// Pass this as `after` for the next page. `None` on the last.
    pub next: Option<String>,
}

/// A send or an alarm that has not ended. It is displayed as a sentence that names its entity.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct PendingWork {
    /// The name of the entity that has sent the message or set the alarm.
    pub name: String,
    /// That entity's key.
    pub key: String,
    /// Identifies the work within that entity.
    pub id: WorkId,
    /// Whether it is a send or an alarm.
    pub kind: WorkKind,
    /// The time since the message was sent, or since the alarm first became due. It is 0 if that is not known.
    pub age_ms: u64,
    /// How many attempts have failed.
    pub attempts: u32,
    /// The time of the next attempt, in milliseconds since 1970. `None` if it waits for an earlier send to its receiver.
    pub next_attempt_ms: Option<u64>,
    /// Why the last attempt has failed.
    pub last_error: Option<String>,
    /// Whether its last attempt has failed. The sends that only wait behind it are not failing.
    pub is_failing: bool,
}

impl fmt::Display for PendingWork {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the entity {} {:?} ", self.name, self.key)?;

        match &self.kind {
            WorkKind::Alarm { name } if self.is_failing => write!(f, "cannot run its alarm {name:?}")?,
            WorkKind::Alarm { name } => write!(f, "has the alarm {name:?}")?,
            WorkKind::Send { message, receiver_name, receiver_key, stage } => {
                let verb = if self.is_failing { "cannot" } else { "has yet to" };
                match stage {
                    SendStage::Sending => write!(f, "{verb} deliver {message} to")?,
                    SendStage::Withdrawing => write!(f, "{verb} withdraw {message} from")?,
                    SendStage::Declined => write!(f, "{verb} handle the decline of its {message} to")?,
                }
                write!(f, " the entity {receiver_name} {receiver_key:?}")?;
            }
        }

        self.last_error.as_ref().map_or(Ok(()), |error| write!(f, ": {error}"))
    }
}

/// The kinds of [`PendingWork`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", rename_all_fields = "camelCase")]
#[non_exhaustive]
pub enum WorkKind {
    /// A message in the entity's outbox.
    #[non_exhaustive]
    Send {
        /// The name of its type.
        message: String,
        /// The name of the receiving entity.
        receiver_name: String,
        /// The key of the receiving entity.
        receiver_key: String,
        /// What it waits for.
        stage: SendStage,
    },
    /// An alarm.
    #[non_exhaustive]
    Alarm {
        /// Its name.
        name: String,
    },
}

/// What a pending send waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub enum SendStage {
    /// For the receiver to handle it.
    Sending,
    /// For the receiver to confirm that it has not handled the discarded message, and never will.
    Withdrawing,
    /// For the sender's [`declined`](crate::Entity::declined) to succeed.
    Declined,
}

impl fmt::Display for SendStage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Sending => "sending",
            Self::Withdrawing => "withdrawing",
            Self::Declined => "declined",
        })
    }
}

/// Identifies a send or an alarm. It is displayed, parsed and serialized as 16 hexadecimal digits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct WorkId(pub(crate) u64);

impl fmt::Display for WorkId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl FromStr for WorkId {
    type Err = InspectError;

    fn from_str(text: &str) -> Result<Self, InspectError> {
        u64::from_str_radix(text, 16).map(Self).map_err(|_| {
            InspectError::Invalid(format!("{text:?} is not the ID of a send or an alarm; copy one from the list"))
        })
    }
}

impl TryFrom<String> for WorkId {
    type Error = InspectError;

    fn try_from(text: String) -> Result<Self, InspectError> {
        text.parse()
    }
}

impl From<WorkId> for String {
    fn from(id: WorkId) -> Self {
        id.to_string()
    }
}
