//! The *incidents* of a cluster, which are its problems and notable happenings as `/incidents` lists them. The file
//! also has the note by which a restore reports itself as one, and the result of testing the notifications about them.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::problem::{ProblemKind, SafetyLevel};

/// A problem that the cluster has had, or something that has happened in it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Incident {
    pub kind: IncidentKind,
    /// The member, application, target, setting or path that it concerns. It is empty for the whole cluster.
    pub subject: String,
    /// The worst level that it has had. It is `safe` for what is no reason to worry.
    pub level: SafetyLevel,
    pub text: String,
    /// What the operator can do about it.
    pub next_step: Option<String>,
    /// When it began, in milliseconds since 1970.
    pub since_ms: i64,
    /// When it ended, or null while it lasts. For what happens at one moment, it equals `since_ms`.
    pub until_ms: Option<i64>,
    /// The node that has seen it, by whose clock it is dated.
    pub seen_by: String,
}

/// The kind of an incident. Later versions may add kinds.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "snake_case")]
pub enum IncidentKind {
    LeaderChanged,
    /// A node was stopped or restarted on purpose. It lasts until the node runs again.
    MemberStopped,
    ApplicationStarted,
    ApplicationMoved,
    ApplicationStopped,
    /// An instance has ended without being asked to. It lasts until the application runs again.
    ApplicationLost,
    /// An application was started again after such an end.
    Failover,
    Release,
    Restore,
    #[serde(untagged)]
    Problem(ProblemKind),
}

impl Incident {
    /// An incident that has begun, and is no reason to worry.
    pub fn new(
        kind: IncidentKind,
        subject: &str,
        text: &str,
        since_ms: i64,
        seen_by: &str,
    ) -> Self {
        Self {
            kind,
            subject: subject.to_owned(),
            level: SafetyLevel::Safe,
            text: text.to_owned(),
            next_step: None,
            since_ms,
            until_ms: None,
            seen_by: seen_by.to_owned(),
        }
    }

    /// Makes this an incident without a duration, which ends when it begins.
    #[must_use]
    pub fn momentary(self) -> Self {
        Self { until_ms: Some(self.since_ms), ..self }
    }

    pub fn is_momentary(&self) -> bool {
        self.until_ms == Some(self.since_ms)
    }

    pub fn is_open(&self) -> bool {
        self.until_ms.is_none()
    }
}

/// What `litefs-py restore` says when it has written to the mount.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct RestoreNote {
    /// The path on the mount that was written.
    pub path: String,
    /// The state to which it was restored, in words.
    pub text: String,
    /// How to take it back.
    pub undo: Option<String>,
}

/// One node's attempt to send a test message to one receiver, or to call the heartbeat's URL.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct TestDelivery {
    pub node: String,
    /// The receiver without its secret, or null if the node has none or could not be asked.
    pub receiver: Option<String>,
    /// Why it has failed, or null if it has worked.
    pub failure: Option<String>,
    /// Whether the receiver is a command. A mail program succeeds before it has delivered the mail.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_command: bool,
}
