//! Decides what a receiver has to be told now. This module does no I/O.

use std::time::Duration;

use crate::incidents::planned::is_planned;
use crate::incidents::{Entry, List, Told, Voice, distance_ms};
use litefs_py_base::console::{Incident, IncidentKind};
use litefs_py_base::engine::{SafetyLevel, Status};

/// How long something that happened at one moment stays news. Within this time, a repetition of it is none.
const NEWS_MS: i64 = 10 * 60_000;

/// How long a delivery may take until every node knows its outcome. A node that has lost the leadership finishes its own.
const ATTEMPT_MS: i64 = 12_000;

/// What the node that speaks knows.
pub struct Situation<'a> {
    pub status: &'a Status,
    pub list: &'a List,
    pub voice: Voice,
    pub now_ms: i64,
}

impl Situation<'_> {
    /// The incidents of the next message to the receiver with this id, which is told of what has lasted for `after`.
    pub fn due(&self, id: &str, after: Duration) -> Vec<Entry> {
        let after_ms = i64::try_from(after.as_millis()).unwrap_or(i64::MAX);
        let entries = || self.list.entries().iter();
        if !entries().any(|entry| self.is_due(entry, id, after_ms)) {
            return Vec::new();
        }
        // One failure causes several problems within seconds, and they belong into one message.
        entries().filter(|entry| self.is_due(entry, id, after_ms / 2)).cloned().collect()
    }

    /// The heartbeat says that somebody is there, and that nothing is wrong.
    pub fn allows_heartbeat(&self) -> bool {
        let mut problems = self.status.safety.problems.iter();
        self.voice == Voice::Cluster
            && problems.all(|problem| is_planned(problem, self.status, self.list, self.now_ms))
    }

    fn is_due(&self, entry: &Entry, id: &str, after_ms: i64) -> bool {
        let incident = &entry.incident;
        let may_tell = self.voice.covers(incident.kind, incident.level)
            && (self.voice == Voice::Cluster || incident.is_open());
        let age_ms = distance_ms(self.now_ms, incident.since_ms);
        may_tell
            && match entry.told.get(id) {
                Some(Told::Ended) => false,
                Some(Told::Owed(at_ms) | Told::EndOwed(at_ms)) => {
                    distance_ms(self.now_ms, *at_ms) >= ATTEMPT_MS
                }
                Some(Told::Begun(level)) => {
                    !incident.is_open()
                        || (incident.level == SafetyLevel::Failing && *level < incident.level)
                }
                None if incident.level == SafetyLevel::Safe || age_ms < after_ms => false,
                None if incident.is_momentary() => {
                    age_ms < after_ms.saturating_add(NEWS_MS) && !self.repeats(incident, id)
                }
                None => incident.is_open() && self.is_worrying(incident),
            }
    }

    /// An incident stays open for some seconds after its problem has gone.
    fn is_worrying(&self, incident: &Incident) -> bool {
        let IncidentKind::Problem(kind) = incident.kind else { return true };
        self.status.safety.problems.iter().any(|problem| {
            (problem.kind, &problem.subject) == (kind, &incident.subject)
                && !is_planned(problem, self.status, self.list, self.now_ms)
        })
    }

    /// An application that keeps crashing would otherwise cause a message each time.
    fn repeats(&self, incident: &Incident, id: &str) -> bool {
        let told = self.list.entries().iter().filter(|entry| entry.told.contains_key(id));
        incident.kind == IncidentKind::Failover
            && told.map(|entry| &entry.incident).any(|other| {
                (other.kind, &other.subject) == (incident.kind, &incident.subject)
                    && distance_ms(incident.since_ms, other.since_ms) < NEWS_MS
            })
    }
}

/// The entries with the note that a receiver is owed their message, or has got it.
pub fn with_told(entries: &[Entry], id: &str, told: impl Fn(&Incident) -> Told) -> Vec<Entry> {
    let note = |entry: &Entry| Entry {
        told: [(id.to_owned(), told(&entry.incident))].into(),
        ..entry.clone()
    };
    entries.iter().map(note).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::incidents::Observer;
    use crate::incidents::testing::status;
    use litefs_py_base::engine::ProblemKind::{
        self, ApplicationDown, BackupFailing, FilesUnreadable, MemberLost, NoQuorum, NoStandby,
    };

    struct Leader {
        observer: Observer,
        list: List,
        now_ms: i64,
        is_heard: bool,
        has_called_heartbeat: bool,
    }

    impl Leader {
        fn new() -> Self {
            let (observer, list) = Default::default();
            Self { observer, list, now_ms: 0, is_heard: true, has_called_heartbeat: false }
        }

        /// Returns each message as its second, and the subjects of what has begun (+) or ended (-).
        fn has(&mut self, seconds: u32, status: &Status) -> Vec<String> {
            let mut messages = Vec::new();
            self.has_called_heartbeat = false;
            for _ in 0..seconds {
                let (voice, now_ms) = (Voice::Cluster, self.now_ms);
                self.observer.observe(status, Some(voice), now_ms, &mut self.list);
                let situation = Situation { status, list: &self.list, voice, now_ms };
                self.has_called_heartbeat |= situation.allows_heartbeat();
                let due = situation.due("phone", Duration::from_secs(30));
                self.list.merge(with_told(&due, "phone", |one| Told::attempt(one, now_ms)));
                if self.is_heard && !due.is_empty() {
                    self.list.merge(with_told(&due, "phone", Told::all_of));
                    let sign = |one: &Incident| if one.is_open() { '+' } else { '-' };
                    let parts = due
                        .iter()
                        .map(|one| format!(" {}{}", sign(&one.incident), one.incident.subject));
                    messages.push(parts.fold((now_ms / 1000).to_string(), |all, part| all + &part));
                }
                self.now_ms += 1000;
            }
            messages
        }

        fn sees(&mut self, seconds: u32, problems: &[(ProblemKind, &str)]) -> Vec<String> {
            self.has(seconds, &status(problems, "running"))
        }

        fn note(&mut self, kind: IncidentKind, level: SafetyLevel) {
            let incident = Incident { level, ..Incident::new(kind, "web", "", self.now_ms, "n1") };
            self.list.merge([Entry {
                index: Some(self.now_ms.cast_unsigned()),
                ..incident.momentary().into()
            }]);
        }

        fn stop(&mut self, name: &str) {
            self.list.begin(Incident::new(
                IncidentKind::MemberStopped,
                name,
                "",
                self.now_ms,
                name,
            ));
        }
    }

    const NOTHING: [&str; 0] = [];

    #[test]
    fn a_failure_gives_one_message_and_its_end_another() {
        let mut leader = Leader::new();
        assert_eq!(leader.sees(28, &[(BackupFailing, "s3")]), NOTHING);
        assert_eq!(leader.sees(72, &[]), NOTHING);
        assert!(leader.has_called_heartbeat);
        leader.sees(5, &[(MemberLost, "n2")]);
        assert_eq!(leader.sees(95, &[(MemberLost, "n2"), (NoStandby, "web")]), ["130 +n2 +web"]);
        assert!(!leader.has_called_heartbeat);
        assert_eq!(leader.sees(100, &[]), ["205 -n2 -web"]);
    }

    #[test]
    fn a_receiver_that_was_down_hears_of_what_is_over() {
        let mut leader = Leader { is_heard: false, ..Leader::new() };
        leader.sees(40, &[(BackupFailing, "s3")]);
        leader.sees(60, &[]);
        leader.is_heard = true;
        assert_eq!(leader.sees(100, &[]), ["102 -s3"]);
    }

    #[test]
    fn a_message_that_may_still_be_on_its_way_is_not_sent_again() {
        let mut leader = Leader { is_heard: false, ..Leader::new() };
        leader.sees(31, &[(BackupFailing, "s3")]);
        leader.is_heard = true;
        assert_eq!(leader.sees(100, &[(BackupFailing, "s3")]), ["42 +s3"]);
    }

    #[test]
    fn a_risk_that_becomes_a_failure_is_told_again() {
        let mut leader = Leader::new();
        let mut lost = status(&[(FilesUnreadable, "a")], "running");
        assert_eq!(leader.has(100, &lost), ["30 +a"]);
        lost.safety.problems[0].level = SafetyLevel::Failing;
        assert_eq!(leader.has(100, &lost), ["100 +a"]);
    }

    #[test]
    fn rule_177_a_reboot_is_quiet_for_ten_minutes_and_hides_nothing_else() {
        let away = [(MemberLost, "n2"), (NoStandby, "web")];
        let mut leader = Leader::new();
        leader.stop("n2");
        assert_eq!(leader.sees(300, &away), NOTHING);
        assert!(leader.has_called_heartbeat);
        leader.list.end(IncidentKind::MemberStopped, "n2", leader.now_ms);
        assert_eq!(leader.sees(50, &away[1..]), NOTHING);
        assert_eq!(leader.sees(650, &[]), NOTHING);

        leader.stop("n2");
        assert_eq!(leader.sees(1000, &away), ["1600 +n2 +web"]);

        let mut leader = Leader::new();
        leader.stop("n2");
        assert_eq!(leader.sees(100, &[away[0], (BackupFailing, "s3")]), ["30 +s3"]);
        let worse = [away[0], (BackupFailing, "s3"), (MemberLost, "n3"), (NoQuorum, "")];
        assert_eq!(leader.sees(100, &worse), ["130 + +n3"]);
    }

    #[test]
    fn a_slow_start_is_quiet_unless_a_failure_has_caused_it() {
        let starting = status(&[(ApplicationDown, "web")], "starting");
        let mut leader = Leader::new();
        leader.note(IncidentKind::ApplicationMoved, SafetyLevel::Safe);
        assert_eq!(leader.has(100, &starting), NOTHING);
        assert_eq!(leader.sees(100, &[]), NOTHING);
        assert_eq!(leader.has(100, &starting), ["230 +web"], "its check fails");
    }

    #[test]
    fn a_failover_is_told_but_not_each_of_a_series() {
        let mut leader = Leader::new();
        let mut messages = Vec::new();
        for _ in 0..7 {
            leader.note(IncidentKind::Failover, SafetyLevel::AtRisk);
            messages.extend(leader.sees(100, &[]));
        }
        assert_eq!(messages, ["30 -web", "630 -web"]);
    }
}
