//! The history of a cluster's Raft leaders, as the API reports it at `/history`, so that an operator can tell why each
//! change happened.
//!
//! The new leader knows best why it was elected, and tells the other nodes. A node that cannot ask it reports what it
//! saw itself. A *switchover* is a change of the leader that an operator has requested. The doc comments of the types
//! are the text of the API's reference.

use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::incident::{Incident, IncidentKind};

/// A node became the leader.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct LeaderChange {
    /// The Raft term in which it leads. Every change has another term.
    pub term: u64,
    /// The name of the new leader.
    pub leader: String,
    /// When it became the leader: milliseconds since 1970, by the clock of the reporting node.
    pub since_ms: i64,
    /// The name of the previous leader, if known.
    pub before: Option<String>,
    pub cause: Cause,
    /// The interface and the node through which a switchover was requested.
    #[serde(default)]
    pub asked: Option<String>,
    /// How long there was no leader, as far as the reporting node noticed. Unknown if it was not
    /// running.
    pub without_leader_ms: Option<u64>,
    /// The node that reports this change.
    pub told_by: String,
}

/// Why the leader changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Cause {
    /// The cluster was created.
    First,
    /// The previous leader's process had died: nothing listened on its port any more.
    Died,
    /// The previous leader was silent for an election timeout: its machine has failed, is frozen or
    /// cannot be reached.
    Silent,
    /// Somebody requested a switchover.
    Switchover,
    /// The previous leader was stopped, and handed over.
    Stopped,
    /// There was no quorum before, and therefore no leader.
    NoQuorum,
    /// No running node has seen the change.
    Unseen,
}

impl Cause {
    /// Whether something has failed.
    pub fn is_fault(self) -> bool {
        matches!(self, Self::Died | Self::Silent | Self::NoQuorum)
    }
}

impl LeaderChange {
    /// Whether the new leader itself reports the change.
    #[must_use]
    pub fn is_first_hand(&self) -> bool {
        self.told_by == self.leader
    }

    /// Says in one line who leads, why, and how long there was no leader.
    pub fn describe(&self) -> String {
        let pause = self.without_leader_ms.map(|ms| match ms {
            ..10_000 => format!("; no leader for {ms} ms"),
            _ => format!("; no leader for {}", crate::date::format_duration(ms / 1000)),
        });
        format!("{} leads: {self}{}", self.leader, pause.unwrap_or_default())
    }

    /// Converts the change to an entry in the cluster's list of problems and notable happenings.
    pub fn incident(&self) -> Incident {
        let Self { leader, since_ms, told_by, .. } = self;
        Incident::new(IncidentKind::LeaderChanged, leader, &self.describe(), *since_ms, told_by)
            .momentary()
    }
}

/// The cause in words, such as "the process of n1 died".
impl fmt::Display for LeaderChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let before = self.before.as_deref().unwrap_or("the leader before");
        let asked = self.asked.as_deref().unwrap_or("somebody");
        match self.cause {
            Cause::First => f.write_str("the cluster began"),
            Cause::Died => write!(f, "the process of {before} died"),
            Cause::Silent => write!(f, "{before} was silent"),
            Cause::Switchover => {
                write!(f, "switchover from {before}, asked for by {asked}")
            }
            Cause::Stopped => write!(f, "{before} was stopped"),
            Cause::NoQuorum => f.write_str("there had been no quorum"),
            Cause::Unseen => f.write_str("no running node saw it"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_leader_change_survives_a_json_round_trip() {
        let change = LeaderChange {
            term: 4,
            leader: "n2".to_owned(),
            since_ms: 1_700_000_000_000,
            before: Some("n1".to_owned()),
            cause: Cause::Switchover,
            asked: Some("the Unix socket of n3".to_owned()),
            without_leader_ms: Some(12),
            told_by: "n2".to_owned(),
        };
        let json = serde_json::to_value(&change).unwrap();
        assert_eq!(json["cause"], "switchover");
        assert_eq!(json["asked"], "the Unix socket of n3");
        assert_eq!(serde_json::from_value::<LeaderChange>(json).unwrap(), change);
        assert_eq!(change.to_string(), "switchover from n1, asked for by the Unix socket of n3");
    }
}
