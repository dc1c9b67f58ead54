//! Runs the policy for notifications on three simulated nodes, with the observer and the marking of planned work.

use std::collections::BTreeSet;
use std::time::Duration;

use proptest::prelude::*;

use super::{MessageReceiver, MessageScheduler};
use crate::incidents::planned::PlannedWork;
use crate::incidents::testing::status;
use crate::incidents::{IncidentEntry, IncidentList, ProblemObserver, ReportingScope};
use litefs_py_base::applications::ApplicationState;
use litefs_py_base::console::{Incident, IncidentKind};
use litefs_py_base::engine::ProblemKind::{
    self, ApplicationDown, BackupFailing, DiskLow, FilesUnreadable, MemberLost, MemberNotReady,
    NoQuorum, NoStandby,
};
use litefs_py_base::engine::{Safety, SafetyLevel, SafetyProblem, Status};

const NAMES: [&str; 3] = ["n1", "n2", "n3"];
const PHONE: MessageReceiver<'_> =
    MessageReceiver { id: "phone", name: "ntfy", min_duration: Duration::from_secs(30) };
const HEARTBEAT_SECONDS: i64 = 30;
const NOTHING: [&str; 0] = [];

#[derive(Default)]
struct Node {
    /// It is lost with the process, and `None` while the node is down.
    observer: Option<ProblemObserver>,
    list: IncidentList,
    started_second: i64,
    has_had_quorum: bool,
}

struct Cluster {
    nodes: [Node; 3],
    /// The node that leads if it is up.
    leader: usize,
    is_switch_down: bool,
    /// The problems beside those of the members and the quorum.
    problems: Vec<SafetyProblem>,
    template: Status,
    is_receiver_down: bool,
    second: i64,
    /// Each message as its second, and the subjects that are not over (+) or are (-).
    messages: Vec<(i64, String)>,
    /// The problems that the owner believes to go on.
    known: BTreeSet<(IncidentKind, String)>,
    heartbeats: Vec<i64>,
}

impl Cluster {
    fn new() -> Self {
        let node = || Node {
            observer: Some(ProblemObserver::default()),
            started_second: -100,
            ..Node::default()
        };
        Self {
            nodes: [node(), node(), node()],
            leader: 0,
            is_switch_down: false,
            problems: Vec::new(),
            template: status(&[], "running"),
            is_receiver_down: false,
            second: 0,
            messages: Vec::new(),
            known: BTreeSet::new(),
            heartbeats: Vec::new(),
        }
    }

    fn is_up(&self, node: usize) -> bool {
        self.nodes[node].observer.is_some()
    }

    fn kill(&mut self, node: usize) {
        self.nodes[node].observer = None;
    }

    fn stop(&mut self, node: usize) {
        if self.is_up(node) {
            let (name, now_ms) = (NAMES[node], self.second * 1000);
            let stop = Incident::new(IncidentKind::MemberStopped, name, "", now_ms, name);
            self.nodes[node].list.begin(stop);
            self.exchange();
            self.kill(node);
        }
    }

    fn start(&mut self, at: usize) {
        if !self.is_up(at) {
            let node = &mut self.nodes[at];
            node.list.end(IncidentKind::MemberStopped, NAMES[at], self.second * 1000);
            node.observer = Some(ProblemObserver::default());
            (node.started_second, node.has_had_quorum) = (self.second, false);
        }
    }

    fn has(&mut self, problems: &[(ProblemKind, &str)]) -> &mut Self {
        self.problems = status(problems, "running").safety.problems;
        self
    }

    fn note(&mut self, incident: Incident) {
        let entry = IncidentEntry { index: Some(self.second.cast_unsigned()), ..incident.into() };
        self.nodes[0].list.merge([entry.for_receivers(&[PHONE.id.to_owned()])]);
    }

    fn exchange(&mut self) {
        let up: Vec<_> = (0..3).filter(|node| self.is_up(*node) && !self.is_switch_down).collect();
        for (from, to) in up.iter().flat_map(|from| up.iter().map(move |to| (*from, *to))) {
            if self.nodes[from].list != self.nodes[to].list {
                let entries = self.nodes[from].list.entries().to_vec();
                self.nodes[to].list.merge(entries);
            }
        }
    }

    /// What a node that is up sees, and for whom it speaks.
    fn view(&self, at: usize) -> (Status, Option<ReportingScope>) {
        let reaches = |other| other == at || (self.is_up(other) && !self.is_switch_down);
        let node = &self.nodes[at];
        let mut status = self.template.clone();
        NAMES[at].clone_into(&mut status.name);
        status.uptime_seconds = (self.second - node.started_second).cast_unsigned();
        status.quorum.ok = (0..3).filter(|other| reaches(*other)).count() >= 2;
        status.quorum.age_ms = node.has_had_quorum.then_some(0);
        let mut problems = self.problems.clone();
        let mut add = |kind, subject| problems.push(SafetyProblem::new(kind, subject, subject));
        for (other, member) in status.members.iter_mut().enumerate() {
            member.reachable = reaches(other);
            if !member.reachable {
                add(MemberLost, NAMES[other]);
                add(NoStandby, "web");
            } else if self.second - self.nodes[other].started_second < 4 {
                add(MemberNotReady, NAMES[other]);
            }
        }
        if !status.quorum.ok {
            add(NoQuorum, "");
        }
        let now_ms = self.second * 1000;
        let work = PlannedWork { status: &status, list: &node.list, last_change: None, now_ms };
        status.safety =
            Safety::new(problems.into_iter().map(|it| work.soften_if_planned(it)).collect());
        let leader = (0..3).map(|step| (self.leader + step) % 3).find(|node| self.is_up(*node));
        let voice = if status.quorum.ok {
            (leader == Some(at)).then_some(ReportingScope::Cluster)
        } else {
            Some(ReportingScope::Minority)
        };
        (status, voice)
    }

    fn step(&mut self) {
        self.exchange();
        let (second, now_ms) = (self.second, self.second * 1000);
        for at in 0..3 {
            if !self.is_up(at) {
                continue;
            }
            let (status, voice) = &self.view(at);
            let Node { observer, list, has_had_quorum, .. } = &mut self.nodes[at];
            *has_had_quorum |= status.quorum.ok;
            observer.as_mut().unwrap().observe(status, *voice, now_ms, &[PHONE.id.into()], list);
            let Some(voice) = *voice else { continue };
            let situation = MessageScheduler { status, list, scope: voice, now_ms };
            let is_due = self.heartbeats.last().is_none_or(|it| second - it >= HEARTBEAT_SECONDS);
            if is_due && situation.allows_heartbeat("monitor") {
                self.heartbeats.push(second);
            }
            let topics = situation.due(&PHONE);
            if topics.is_empty() {
                continue;
            }
            list.merge(topics.iter().flat_map(|topic| topic.entries_for_attempt(PHONE.id, now_ms)));
            if self.is_receiver_down {
                continue;
            }
            list.merge(
                topics.iter().flat_map(|topic| topic.entries_for_delivery(PHONE.id, now_ms)),
            );
            let mut words = Vec::new();
            for Incident { kind, subject, until_ms, .. } in
                topics.iter().map(|it| it.combined_incident(now_ms))
            {
                words.push(format!("{}{subject}", if until_ms.is_some() { '-' } else { '+' }));
                if until_ms.is_some() {
                    self.known.remove(&(kind, subject));
                } else {
                    self.known.insert((kind, subject));
                }
            }
            words.sort();
            self.messages.push((second, words.join(" ")));
        }
        self.second += 1;
    }

    /// Returns the messages of these seconds.
    fn run(&mut self, seconds: i64) -> Vec<String> {
        let before = self.messages.len();
        for _ in 0..seconds {
            self.step();
        }
        self.messages[before..].iter().map(|(second, text)| format!("{second} {text}")).collect()
    }

    /// The longest time without a heartbeat that reaches into the time from this second on.
    fn longest_silence(&self, from_second: i64) -> i64 {
        let calls = [&[0], &self.heartbeats[..], &[self.second]].concat();
        let pauses = calls.array_windows().filter(|[_, next]| *next >= from_second);
        pauses.map(|[call, next]| next - call).max().unwrap()
    }
}

#[test]
fn a_failure_gives_one_message_and_its_end_another() {
    let mut cluster = Cluster::new();
    assert_eq!(cluster.has(&[(BackupFailing, "s3")]).run(28), NOTHING);
    assert_eq!(cluster.has(&[]).run(672), NOTHING);
    cluster.kill(1);
    assert_eq!(cluster.run(100), ["730 +n2 +web"]);
    assert!(cluster.heartbeats.last() < Some(&700));
    cluster.start(1);
    assert_eq!(cluster.run(100), ["805 -n2 -web"]);
    assert!(cluster.heartbeats.last() > Some(&800));
}

#[test]
fn a_receiver_that_was_down_hears_of_what_is_over() {
    let mut cluster = Cluster { is_receiver_down: true, ..Cluster::new() };
    cluster.has(&[(BackupFailing, "s3")]).run(40);
    cluster.has(&[]).run(60);
    cluster.is_receiver_down = false;
    assert_eq!(cluster.run(100), ["102 -s3"]);
}

#[test]
fn a_message_that_may_still_be_on_its_way_is_not_sent_again() {
    let mut cluster = Cluster { is_receiver_down: true, ..Cluster::new() };
    cluster.has(&[(BackupFailing, "s3")]).run(31);
    (cluster.is_receiver_down, cluster.leader) = (false, 1);
    assert_eq!(cluster.run(100), ["42 +s3"]);
}

#[test]
fn a_risk_that_becomes_a_failure_is_told_again() {
    let mut cluster = Cluster::new();
    assert_eq!(cluster.has(&[(FilesUnreadable, "a")]).run(100), ["30 +a"]);
    cluster.problems[0].level = SafetyLevel::Failing;
    assert_eq!(cluster.run(100), ["100 +a"]);
}

#[test]
fn short_problems_add_up_also_across_kinds_and_leaders() {
    let mut cluster = Cluster::new();
    let mut messages = Vec::new();
    for round in 0..16 {
        cluster.leader = round % 3;
        messages.extend(cluster.has(&[[(BackupFailing, "s3"), (DiskLow, "n1")][round % 2]]).run(2));
        messages.extend(cluster.has(&[]).run(18));
    }
    assert_eq!(messages, ["287 +n1 +s3"]);
    assert!(cluster.heartbeats.is_empty());
    assert_eq!(cluster.nodes[0].list.shown().count(), 2, "only the last of each is shown");
}

#[test]
fn a_failing_switch_gives_one_message_from_each_side_and_then_summaries() {
    let mut cluster = Cluster::new();
    cluster.run(1);
    while cluster.second < 1500 {
        cluster.is_switch_down = true;
        cluster.run(22);
        cluster.is_switch_down = false;
        cluster.run(12);
    }
    let minutes: Vec<_> = cluster.messages.iter().map(|(second, _)| second / 60).collect();
    assert_eq!(minutes, [0, 0, 0, 1, 10, 20], "{:?}", cluster.messages);
    assert!(cluster.messages.iter().all(|(_, text)| !text.contains('-')), "{:?}", cluster.messages);
    assert_eq!(cluster.heartbeats, [0]);
    cluster.run(300);
    assert!(cluster.known.is_empty() && cluster.heartbeats.len() > 1, "{:?}", cluster.known);
}

#[test]
fn no_day_has_more_messages_than_ntfy_takes() {
    let mut cluster = Cluster::new();
    let (list, status) = (&mut cluster.nodes[0].list, &cluster.template);
    let mut count = 0;
    // Each problem is new, so that none is summarised.
    for now_ms in (0..24 * 3_600_000).step_by(150_000) {
        let kind = IncidentKind::Problem(DiskLow);
        let incident = Incident::new(kind, &now_ms.to_string(), "", now_ms - 40_000, "n1");
        let incident = Incident { level: SafetyLevel::AtRisk, until_ms: Some(now_ms), ..incident };
        list.merge([IncidentEntry::from(incident).for_receivers(&[PHONE.id.into()])]);
        let topics =
            MessageScheduler { status, list, scope: ReportingScope::Cluster, now_ms }.due(&PHONE);
        count += usize::from(!topics.is_empty());
        list.merge(topics.iter().flat_map(|topic| topic.entries_for_delivery(PHONE.id, now_ms)));
    }
    assert!((200..250).contains(&count), "{count}");
}

#[test]
fn a_reboot_of_each_machine_in_turn_and_then_of_all_sends_nothing() {
    let mut cluster = Cluster::new();
    for node in 0..3 {
        // The guards stop first.
        cluster.has(&[(NoStandby, "web")]).run(20);
        cluster.stop(node);
        cluster.has(&[]).run(180);
        cluster.start(node);
        cluster.run(40);
    }
    for node in 0..3 {
        cluster.stop(node);
        cluster.run(2);
    }
    cluster.run(60);
    for node in 0..3 {
        cluster.start(node);
        cluster.run(20);
    }
    cluster.run(200);
    assert_eq!(cluster.messages, []);
}

#[test]
fn a_reboot_is_quiet_for_ten_minutes_and_hides_nothing_else() {
    let mut cluster = Cluster::new();
    cluster.stop(1);
    assert_eq!(cluster.run(599), NOTHING);
    assert_eq!(cluster.longest_silence(0), HEARTBEAT_SECONDS);
    assert_eq!(cluster.nodes[0].list.shown().count(), 1, "the stop is the only incident");
    let messages = cluster.run(100);
    assert!(messages.concat().contains("+n2"), "{messages:?}");

    let mut cluster = Cluster::new();
    cluster.stop(1);
    assert_eq!(cluster.has(&[(BackupFailing, "s3")]).run(100), ["30 +s3"]);
    cluster.kill(2);
    assert_eq!(cluster.run(100), ["130 + +n3"]);
}

#[test]
fn a_loop_of_restarts_uses_the_ten_minutes_up_and_excuses_no_other_member() {
    let restart = |cluster: &mut Cluster, rounds| {
        for _ in 0..rounds {
            cluster.stop(0);
            cluster.run(6);
            cluster.start(0);
            cluster.run(10);
        }
    };
    let mut cluster = Cluster::new();
    restart(&mut cluster, 42);
    assert!(cluster.known.contains(&(IncidentKind::Problem(MemberLost), "n1".into())));
    assert!(cluster.heartbeats.last() < Some(&300));

    let mut cluster = Cluster::new();
    restart(&mut cluster, 2);
    cluster.kill(2);
    restart(&mut cluster, 3);
    assert!(cluster.known.contains(&(IncidentKind::Problem(MemberLost), "n3".into())));
}

#[test]
fn a_slow_start_is_calm_unless_a_failure_has_caused_it() {
    let mut cluster = Cluster::new();
    cluster.template.applications[0].state = ApplicationState::Starting;
    assert_eq!(cluster.has(&[(ApplicationDown, "web")]).run(100), NOTHING);
    assert_eq!(cluster.view(0).0.safety.level, SafetyLevel::AtRisk);
    let outage = Incident::new(IncidentKind::ApplicationLost, "web", "", 100_000, "n1");
    cluster.note(Incident { level: SafetyLevel::AtRisk, ..outage });
    assert_eq!(cluster.run(100), ["130 +web"]);
    assert_eq!(cluster.view(0).0.safety.level, SafetyLevel::Failing);
}

#[test]
fn an_application_that_starts_again_and_again_gets_no_new_ten_minutes() {
    let mut cluster = Cluster::new();
    cluster.template.applications[0].state = ApplicationState::Starting;
    for _ in 0..8 {
        cluster.has(&[(ApplicationDown, "web")]).run(100);
        cluster.has(&[]).run(10);
    }
    assert!(cluster.messages.first().is_some_and(|(second, _)| (600..720).contains(second)));
}

#[test]
fn a_failover_is_told_and_a_series_of_them_is_summarised() {
    let mut cluster = Cluster::new();
    let mut messages = Vec::new();
    for _ in 0..7 {
        let failover =
            Incident::new(IncidentKind::Failover, "web", "", cluster.second * 1000, "n1");
        cluster.note(Incident { level: SafetyLevel::AtRisk, ..failover.momentary() });
        messages.extend(cluster.run(100));
    }
    assert_eq!(messages, ["30 -web", "630 -web"]);
}

#[derive(Debug, Clone, Copy)]
enum Event {
    Crash(usize),
    Reboot(usize),
    Switch,
    Fault(usize),
    Leader(usize),
}

/// Each event with its length and the pause after its beginning, in seconds. So events overlap.
fn schedules() -> impl Strategy<Value = Vec<(Event, i64, i64)>> {
    let event = prop_oneof![
        (0..3_usize).prop_map(Event::Crash),
        (0..3_usize).prop_map(Event::Reboot),
        (0..3_usize).prop_map(Event::Reboot),
        Just(Event::Switch),
        (0..2_usize).prop_map(Event::Fault),
        (0..3_usize).prop_map(Event::Leader),
    ];
    let seconds = || prop_oneof![3 => 1..8_i64, 3 => 8..30_i64, 1 => 30..200_i64];
    prop::collection::vec((event, seconds(), seconds()), 1..30)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn a_minute_of_unplanned_problems_in_ten_is_told_and_pauses_the_heartbeat(schedule in schedules()) {
        const FAULTS: [(ProblemKind, &str); 2] = [(BackupFailing, "s3"), (DiskLow, "n2")];
        let mut cluster = Cluster::new();
        // The seconds until which each thing is down.
        let (mut crashed, mut rebooting, mut faulty, mut switch) = ([0; 3], [0; 3], [0; 2], 0);
        let mut unplanned = Vec::new();
        for (event, length, pause) in schedule {
            let until = cluster.second + length;
            let is_spare = |node| cluster.is_up(node) && (0..3).filter(|it| cluster.is_up(*it)).count() > 1;
            match event {
                Event::Crash(node) if is_spare(node) => {
                    cluster.kill(node);
                    crashed[node] = until;
                }
                Event::Reboot(node) if is_spare(node) => {
                    cluster.stop(node);
                    rebooting[node] = until;
                }
                Event::Switch => switch = until,
                Event::Fault(which) => faulty[which] = until,
                Event::Leader(node) => cluster.leader = node,
                Event::Crash(_) | Event::Reboot(_) => {}
            }
            for _ in 0..pause {
                let now = cluster.second;
                for node in (0..3).filter(|node| crashed[*node].max(rebooting[*node]) <= now) {
                    cluster.start(node);
                }
                cluster.is_switch_down = switch > now;
                let faults: Vec<_> = (0..2).filter(|it| faulty[*it] > now).map(|it| FAULTS[it]).collect();
                // Without a quorum, no node knows the cluster's other problems.
                let has_quorum = (0..3).filter(|node| cluster.is_up(*node)).count() > 1;
                let is_seen = has_quorum && (!faults.is_empty() || cluster.is_switch_down);
                if is_seen || crashed.iter().any(|until| *until > now) {
                    unplanned.push(now);
                }
                cluster.has(&faults).step();
                let start = now - 600;
                if unplanned.iter().filter(|second| **second > start).count() >= 60 {
                    let has_news = cluster.messages.last().is_some_and(|(second, _)| *second > start);
                    prop_assert!(has_news || !cluster.known.is_empty(), "nobody was told at {now}");
                    prop_assert!(cluster.longest_silence(start) > HEARTBEAT_SECONDS + 10, "at {now}");
                }
            }
        }
    }
}
