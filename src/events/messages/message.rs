//! Composes the title and the text of a notification for the cluster's owner.
//!
//! One [`Message`] reports one or more *incidents*: problems that have begun or are over, and momentary ones such as a
//! failover. Each gets a paragraph on what has happened, what that means, and what to do. The worst incident gives the
//! title.

use std::cmp::Reverse;
use std::fmt::Write as _;

use serde::Serialize;

use litefs_py_base::console::{Incident, IncidentKind};
use litefs_py_base::date::{format_duration, format_utc_seconds};
use litefs_py_base::engine::{SafetyLevel, Status};

/// The paragraphs of a message have at most this size together. Discord takes 2,000 characters, and ntfy 4,096 bytes.
const PARAGRAPHS_BYTES_MAX: usize = 1750;

const TITLE_BYTES_MAX: usize = 100;

/// One notification. A receiver with the format `json` gets this struct serialised as it is.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Message {
    pub cluster: String,
    /// The node that sends it.
    pub node: String,
    /// The worst level of its incidents that are not over.
    pub level: SafetyLevel,
    /// A single line: the cluster's name, and the worst incident.
    pub title: String,
    pub text: String,
    pub incidents: Vec<Incident>,
}

impl Message {
    /// Composes the message about these incidents, the worst first. Those that do not fit into the text are only counted.
    pub fn from_incidents(mut incidents: Vec<Incident>, status: &Status) -> Self {
        let level_of = |one: &Incident| if is_over(one) { SafetyLevel::Safe } else { one.level };
        incidents.sort_by_key(|one| (Reverse(level_of(one)), Reverse(one.level), one.kind));
        let level = incidents.first().map_or(SafetyLevel::Safe, level_of);
        let mut title = incidents.first().map_or_default(headline);
        if title.len() > TITLE_BYTES_MAX {
            title.truncate(title.floor_char_boundary(TITLE_BYTES_MAX));
            title.push('…');
        }
        let mut text = String::new();
        for (at, paragraph) in incidents.iter().map(paragraph).enumerate() {
            if at > 0 && text.len() + paragraph.len() > PARAGRAPHS_BYTES_MAX {
                let _ = write!(text, "litefs-py history shows {} more.\n\n", incidents.len() - at);
                break;
            }
            text = text + &paragraph + "\n\n";
        }
        let Status { cluster, name, safety, .. } = status;
        let _ = write!(text, "Safety of the cluster, as {name} sees it: {}.", safety.level.label());
        let title = format!("[{cluster}] {title}");
        Self { cluster: cluster.clone(), node: name.clone(), level, title, text, incidents }
    }

    /// Composes the message with which an operator tests a receiver.
    pub fn test(cluster: &str, node: &str) -> Self {
        Self {
            cluster: cluster.to_owned(),
            node: node.to_owned(),
            level: SafetyLevel::Safe,
            title: format!("[{cluster}] Test from {node}"),
            text: format!("{node} can tell you of problems. There is nothing to do."),
            incidents: Vec::new(),
        }
    }
}

/// Whether the incident has lasted for some time, and has ended.
fn is_over(incident: &Incident) -> bool {
    !incident.is_open() && !incident.is_momentary()
}

fn headline(incident: &Incident) -> String {
    let prefix = match incident.level {
        _ if is_over(incident) => "Over: ",
        _ if incident.is_momentary() => "",
        SafetyLevel::Failing => "Failing: ",
        _ => "At risk: ",
    };
    format!("{prefix}{}", incident.text)
}

/// Describes one incident. The paragraph begins with a fixed word, so that a mail program cannot take foreign text at the
/// start of a line for a command.
fn paragraph(incident: &Incident) -> String {
    let Incident { text, since_ms, until_ms, next_step, .. } = incident;
    let since = format_utc_seconds(since_ms.unsigned_abs() / 1000);
    if let Some(until_ms) = until_ms
        && is_over(incident)
    {
        let lasted = format_duration(until_ms.abs_diff(*since_ms).div_ceil(1000));
        return format!("This is over: {text}. It began at {since}, and lasted {lasted}.");
    }
    let meaning = match incident.kind {
        IncidentKind::Problem(kind) => kind.describe().consequence,
        IncidentKind::Failover => "Its clients have lost their connections.",
        // The only other kind that is reported is a failed release or restore.
        _ => "The change has not worked.",
    };
    let when = if incident.is_open() { "Since" } else { "At" };
    let next = next_step.as_ref().map_or_default(|step| format!(" What to do: {step}"));
    format!("{when} {since}: {text}. {meaning}{next}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::incidents::testing::status;
    use litefs_py_base::engine::ProblemKind::MemberLost;

    fn lost(name: &str, until_ms: Option<i64>) -> Incident {
        let text = format!("{name}: it cannot be reached");
        Incident {
            level: SafetyLevel::AtRisk,
            next_step: Some("start it".into()),
            until_ms,
            ..Incident::new(IncidentKind::Problem(MemberLost), name, &text, 60_000, "n1")
        }
    }

    #[test]
    fn a_message_says_what_has_happened_what_it_means_and_what_to_do() {
        let status = status(&[(MemberLost, "n3")], "running");
        let message =
            Message::from_incidents(vec![lost("n2", Some(150_000)), lost("n3", None)], &status);
        assert_eq!(message.title, "[app] At risk: n3: it cannot be reached");
        assert_eq!(
            message.text,
            "Since 1970-01-01 00:01:00 UTC: n3: it cannot be reached. The cluster has one copy and one vote fewer, \
             so another failure may stop it. What to do: start it\n\n\
             This is over: n2: it cannot be reached. It began at 1970-01-01 00:01:00 UTC, and lasted 1m 30s.\n\n\
             Safety of the cluster, as n1 sees it: at risk."
        );
    }

    #[test]
    fn a_long_message_says_what_it_leaves_out() {
        let message = Message::from_incidents(vec![lost("n2", None); 40], &status(&[], "running"));
        assert!(message.title.len() + message.text.len() < 2000 && message.incidents.len() == 40);
        let left_out = 40 - message.text.matches("Since").count();
        assert!(
            message.text.contains(&format!("history shows {left_out} more")),
            "{}",
            message.text
        );
    }
}
