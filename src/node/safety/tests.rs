use serde_json::json;

use super::assessment::{assess, count_missing_bytes};
use super::condition::Clock;
use super::condition::{ClusterHealth, Condition, MemberHealth, UnknownBecause};
use super::stop_check::check_stop;
use litefs_py_base::applications::ApplicationState;
use litefs_py_base::clock::signed_unix_ms;
use litefs_py_base::engine::SafetyArea::{Applications, Backup, Files, Quorum};
use litefs_py_base::engine::SafetyLevel::{AtRisk, Failing, Safe, Unknown};
use litefs_py_base::engine::{
    BlockStatus, DataDifference, DiskCondition, MemberRole, ProblemKind, SafetyLevel,
    SafetyProblem, Status, UpgradeStage, WitnessStatus,
};

const KEEPS_DATA: bool = false;

struct Cluster {
    status: Status,
    conditions: ClusterHealth,
}

impl Cluster {
    /// A safe cluster, as n1 sees it. The application runs on n1, and its standby is n2.
    fn with_voters(voters: u64) -> Self {
        let member = |id| json!({"id": id, "name": format!("n{id}"), "address": "", "role": "voter", "reachable": true});
        let blocks = BlockStatus { format: 2, bytes: 100, ..BlockStatus::default() };
        let application = json!({
            "name": "web", "state": "running", "node": "n1", "grants": 1, "guards": [], "standbys": ["n2"], "index": 1,
            "options": {"directory": "web", "lease_ms": 1, "proxy_protocol": false, "keep_running": false},
        });
        let status = json!({
            "cluster": "app", "id": 1, "name": "n1", "version": "", "uptime_seconds": 100, "role": "primary",
            "raft_role": "leader", "term": 1, "leader": "n1", "quorum": {"ok": true}, "applied_index": 1,
            "committed_index": 1, "serving": true, "not_ready": [], "indeterminate": [], "blocks": blocks,
            "members": (1..=voters).map(member).collect::<Vec<_>>(), "applications": [application],
            "backups": [{"url": "file:///backup", "behind_ms": 0, "stored_ms": 1}],
        });
        let health = MemberHealth {
            condition: Ok(Condition { blocks, ..Condition::default() }),
            clock: Some(Clock::at(signed_unix_ms())),
            ..MemberHealth::unknown(UnknownBecause::NoAnswer)
        };
        let conditions = (1..=voters).map(|id| (format!("n{id}"), health.clone()));
        Self {
            status: serde_json::from_value(status).unwrap(),
            conditions: ClusterHealth(conditions.collect()),
        }
    }

    fn health(&mut self, name: &str) -> &mut MemberHealth {
        self.conditions.0.get_mut(name).unwrap()
    }

    fn member(&mut self, name: &str) -> &mut Condition {
        self.health(name).condition.as_mut().unwrap()
    }

    fn fill_disk(&mut self, name: &str) {
        self.health(name).disk = Some(DiskCondition { sync_ms: 1, fault: Some("full".into()) });
    }

    fn set_clock(&mut self, name: &str, ahead_seconds: i64) {
        self.health(name).clock = Some(Clock::at(signed_unix_ms() + ahead_seconds * 1000));
    }

    fn level(&self) -> SafetyLevel {
        assess(&self.status, &self.conditions).level
    }

    fn reasons(&self, name: &str) -> Vec<String> {
        check_stop(&self.status, &self.conditions, name, KEEPS_DATA).reasons
    }

    fn silence(&mut self, name: &str, why: UnknownBecause) {
        self.conditions.0.insert(name.to_owned(), MemberHealth::unknown(why));
    }

    /// Whether it may stop, and whether it may be wiped.
    fn can_stop(&self, name: &str) -> [bool; 2] {
        [false, true].map(|wipe| check_stop(&self.status, &self.conditions, name, wipe).can_stop)
    }
}

#[test]
fn a_faulty_disk_is_named_and_a_stalled_quorum_is_failing() {
    let mut cluster = Cluster::with_voters(3);
    let mut fail = |name: &str, sync_ms| {
        let fault = Some("its disk fails".to_owned());
        cluster.health(name).disk = Some(DiskCondition { sync_ms, fault });
        assess(&cluster.status, &cluster.conditions)
    };
    let one = fail("n2", 60_000);
    assert_eq!((one.level, &*one.problems[0].text), (AtRisk, "n2 is unfit: its disk fails"));
    assert_eq!(fail("n3", 1500).level, AtRisk);
    assert_eq!(fail("n3", 60_000).level, Failing);
}

#[test]
fn each_fault_makes_the_cluster_unsafe() {
    let worst = |fault: fn(&mut Cluster)| {
        let mut cluster = Cluster::with_voters(3);
        assert_eq!(assess(&cluster.status, &cluster.conditions).level, Safe);
        fault(&mut cluster);
        let safety = assess(&cluster.status, &cluster.conditions);
        (safety.level, safety.problems[0].area)
    };
    assert_eq!(worst(|c| c.status.quorum.ok = false), (Failing, Quorum));
    assert_eq!(worst(|c| c.status.members[2].role = MemberRole::Learner), (AtRisk, Quorum));
    assert_eq!(worst(|c| c.silence("n3", UnknownBecause::Unreachable)), (AtRisk, Quorum));
    assert_eq!(worst(|c| c.silence("n3", UnknownBecause::NoAnswer)), (Unknown, Quorum));
    assert_eq!(worst(|c| c.member("n3").not_ready = Some("slow".into())), (AtRisk, Quorum));
    assert_eq!(worst(|c| c.member("n3").blocks.missing_bytes = 1), (AtRisk, Files));
    assert_eq!(worst(|c| c.member("n3").blocks.lost_bytes = 1), (Failing, Files));
    assert_eq!(worst(|c| c.member("n3").unpublished_files = 1), (AtRisk, Files));
    assert_eq!(worst(|c| c.silence("n2", UnknownBecause::NoAnswer)), (AtRisk, Applications));
    assert_eq!(
        worst(|c| c.status.applications[0].state = ApplicationState::Failed),
        (Failing, Applications)
    );
    assert_eq!(
        worst(|c| c.member("n3").problems.push(SafetyProblem::new(
            ProblemKind::Other,
            "web",
            "gap"
        ))),
        (AtRisk, Applications)
    );
    assert_eq!(worst(|c| c.status.backups.clear()), (AtRisk, Backup));
    assert_eq!(worst(|c| c.status.backups[0].behind_ms = 61_000), (AtRisk, Backup));
    assert_eq!(worst(|c| c.status.backups[0].failure = Some("403".into())), (AtRisk, Backup));
    assert_eq!(worst(|c| c.status.backups[0].drill_failure = Some("bad".into())), (AtRisk, Backup));
}

#[test]
fn an_empty_backup_is_safe_and_one_that_has_not_reported_is_ordinary_work() {
    let mut cluster = Cluster::with_voters(3);
    cluster.status.backups[0].stored_ms = None;
    assert_eq!(cluster.level(), Safe);
    cluster.status.backups[0].behind_ms = 1;
    let problems = assess(&cluster.status, &cluster.conditions).problems;
    assert_eq!((problems[0].level, problems[0].is_planned), (AtRisk, true));
}

#[test]
fn a_lost_quorum_is_failing_once_an_election_should_have_ended() {
    let mut cluster = Cluster::with_voters(3);
    cluster.status.quorum = serde_json::from_value(json!({"ok": false, "age_ms": 1000})).unwrap();
    assert_eq!(cluster.level(), AtRisk);
    cluster.status.quorum.age_ms = Some(3000);
    assert_eq!(cluster.level(), Failing);
}

#[test]
fn a_member_may_not_stop_if_it_could_not_return() {
    let mut cluster = Cluster::with_voters(3);
    let expiring = SafetyProblem::new(ProblemKind::CertificateExpiring, "n2", "it expires");
    cluster.member("n2").problems = vec![expiring.clone()];
    assert_eq!(cluster.can_stop("n3"), [true; 2]);
    cluster.member("n2").problems = vec![expiring.with_level(Failing)];
    assert_eq!([cluster.can_stop("n2"), cluster.can_stop("n3")], [[true; 2], [false; 2]]);
    cluster.member("n2").problems =
        vec![SafetyProblem::new(ProblemKind::SetupBroken, "n2", "no key")];
    assert_eq!([cluster.can_stop("n2"), cluster.can_stop("n3")], [[false, true], [true; 2]]);
}

#[test]
fn the_status_of_an_earlier_version_is_not_safe() {
    assert_eq!(Cluster::with_voters(3).status.safety.level, Unknown);
}

/// A node that was just wiped must not look complete.
#[test]
fn a_member_has_only_the_blocks_that_it_has_counted() {
    cov_mark::check!(unknown_member_lacks_all_blocks);
    let mut cluster = Cluster::with_voters(3);
    cluster.member("n2").blocks.bytes = 30;
    cluster.conditions.0.remove("n3");
    let missing = count_missing_bytes(&cluster.status, &cluster.conditions).missing_bytes_by_member;
    assert_eq!(missing, [("n2".to_owned(), 70), ("n3".to_owned(), 100)].into());
    assert_eq!(cluster.can_stop("n2"), [false, false]);
    assert_eq!(cluster.can_stop("n3"), [true, true]);
}

#[test]
fn a_stop_needs_one_copy_of_the_blocks_and_a_wipe_needs_a_quorum() {
    let mut cluster = Cluster::with_voters(3);
    cluster.member("n3").blocks.missing_bytes = 1;
    assert_eq!([cluster.can_stop("n1"), cluster.can_stop("n3")], [[true, false], [true, true]]);
    cluster.member("n2").blocks.missing_bytes = 1;
    assert_eq!(cluster.can_stop("n1"), [false, false]);
    for name in ["n2", "n3"] {
        cluster.member(name).blocks.lost_bytes = 1;
    }
    assert_eq!(cluster.can_stop("n1"), [true, false]);
}

#[test]
fn unpublished_files_prevent_only_a_wipe() {
    let mut cluster = Cluster::with_voters(3);
    cluster.member("n3").unpublished_files = 1;
    assert_eq!([cluster.can_stop("n2"), cluster.can_stop("n3")], [[true, true], [true, false]]);
}

#[test]
fn the_last_machine_of_an_application_has_to_stay() {
    let mut cluster = Cluster::with_voters(5);
    cluster.silence("n2", UnknownBecause::Unreachable);
    assert_eq!([cluster.can_stop("n1"), cluster.can_stop("n3")], [[false, false], [true, true]]);
    cluster.status.applications[0].state = ApplicationState::Stopped;
    assert_eq!(cluster.can_stop("n1"), [true, true]);
}

/// The guard runs already, so it would not help to start it.
#[test]
fn the_advice_about_an_application_names_a_drained_machine() {
    let mut cluster = Cluster::with_voters(3);
    cluster.status.drained = vec!["n2".into()];
    let web = &mut cluster.status.applications[0];
    web.guards = vec!["n1".into(), "n2".into()];
    web.standbys.clear();
    let reasons = check_stop(&cluster.status, &cluster.conditions, "n1", KEEPS_DATA).reasons;
    assert!(reasons[0].contains("app undrain n2"), "{reasons:?}");
    cluster.status.applications[0].state = ApplicationState::Failed;
    let problems = assess(&cluster.status, &cluster.conditions).problems;
    assert!(problems[0].next_step.contains("app undrain n2"), "{problems:?}");
}

#[test]
fn of_two_members_only_a_learner_may_stop() {
    let mut cluster = Cluster::with_voters(2);
    assert!(check_stop(&cluster.status, &cluster.conditions, "n2", KEEPS_DATA).needs_more_members);
    assert_eq!(cluster.can_stop("n2"), [false, false]);
    cluster.status.members[1].role = MemberRole::Learner;
    assert_eq!([cluster.can_stop("n1"), cluster.can_stop("n2")], [[false, false], [true, true]]);
}

/// A machine that is being upgraded may go at any moment, and so may one that says nothing.
#[test]
fn a_stop_check_reports_upgrades_and_silent_members() {
    let mut cluster = Cluster::with_voters(5);
    cluster.member("n3").upgrade = Some(UpgradeStage::Running);
    assert_eq!(cluster.can_stop("n3"), [true, true]);
    assert_eq!(cluster.can_stop("n4"), [false, false]);
    cluster.silence("n3", UnknownBecause::Unreachable);
    let check = check_stop(&cluster.status, &cluster.conditions, "n4", KEEPS_DATA);
    assert_eq!((check.can_stop, check.unknown), (true, vec!["n3".to_owned()]));
}

impl Cluster {
    fn with_witness() -> Self {
        let mut cluster = Self::with_voters(2);
        let witness = WitnessStatus { votes: true, reachable: true, ..WitnessStatus::default() };
        cluster.member("n1").witness = Some(witness.clone());
        cluster.member("n2").witness = Some(witness);
        cluster
    }

    fn witness_of(&mut self, name: &str) -> &mut WitnessStatus {
        self.member(name).witness.as_mut().unwrap()
    }

    fn next_step(&self) -> String {
        assess(&self.status, &self.conditions).problems.remove(0).next_step
    }

    /// The level, the first problem, and whether data has one copy.
    fn verdict(&mut self) -> (SafetyLevel, String, bool) {
        self.status.witness = self.member("n1").witness.clone();
        super::witness::set_has_one_copy(&mut self.status, &self.conditions);
        let safety = assess(&self.status, &self.conditions);
        let first = safety.problems.first().map(|problem| problem.text.clone());
        (
            safety.level,
            first.unwrap_or_default(),
            self.status.witness.as_ref().unwrap().has_one_copy,
        )
    }
}

#[test]
fn either_of_two_nodes_may_stop_only_if_the_other_can_borrow_the_vote() {
    let mut cluster = Cluster::with_witness();
    assert_eq!(cluster.verdict(), (Safe, String::new(), false));
    assert_eq!([cluster.can_stop("n1"), cluster.can_stop("n2")], [[true; 2]; 2]);
    cluster.witness_of("n2").problem = Some("no answer".into());
    assert_eq!(cluster.verdict(), (AtRisk, "n2 cannot borrow a vote: no answer".into(), false));
    assert_eq!([cluster.can_stop("n1"), cluster.can_stop("n2")], [[false; 2], [true; 2]]);
    assert!(!check_stop(&cluster.status, &cluster.conditions, "n1", KEEPS_DATA).needs_more_members);
}

#[test]
fn data_has_one_copy_until_the_partner_has_the_log_and_the_blocks() {
    let mut cluster = Cluster::with_witness();
    for name in ["n1", "n2"] {
        cluster.witness_of(name).holder = Some("n2".into());
    }
    cluster.witness_of("n2").works_alone = true;
    let (level, text, has_one_copy) = cluster.verdict();
    assert!(level == AtRisk && text.starts_with("n2 works alone") && has_one_copy, "{text}");
    assert_eq!([cluster.can_stop("n1"), cluster.can_stop("n2")], [[true; 2], [false; 2]]);

    cluster.witness_of("n2").works_alone = false;
    let (level, text, has_one_copy) = cluster.verdict();
    assert!(level == AtRisk && text.starts_with("n2 has not returned") && !has_one_copy, "{text}");

    for name in ["n1", "n2"] {
        cluster.witness_of(name).holder = None;
    }
    cluster.member("n1").blocks.missing_bytes = 1;
    assert_eq!(cluster.verdict(), (AtRisk, "some large files have one copy".into(), true));
    assert_eq!(cluster.can_stop("n2"), [false; 2]);
}

#[test]
fn a_clone_is_a_risk_that_keeps_no_node_from_stopping() {
    let mut cluster = Cluster::with_witness();
    cluster.witness_of("n2").warning = Some("a clone".into());
    assert_eq!(cluster.verdict(), (AtRisk, "a clone".into(), false));
    assert_eq!([cluster.can_stop("n1"), cluster.can_stop("n2")], [[true; 2]; 2]);
}

#[test]
fn a_node_that_has_lost_its_partner_and_the_witness_names_the_way_out() {
    let mut cluster = Cluster::with_witness();
    cluster.silence("n2", UnknownBecause::Unreachable);
    cluster.witness_of("n1").reachable = false;
    cluster.status.leader = None;
    let (level, text, _) = cluster.verdict();
    assert!(level == Failing && text.contains("cannot be replaced"), "{text}");
    assert!(cluster.next_step().ends_with("alone with litefs-py recover"));
}

#[test]
fn a_stale_node_says_what_the_operator_can_do() {
    let mut cluster = Cluster::with_witness();
    cluster.witness_of("n1").holder = Some("n2".into());
    cluster.silence("n2", UnknownBecause::Unreachable);
    cluster.status.leader = None;
    let (level, text, has_one_copy) = cluster.verdict();
    assert!(level == Failing && text.starts_with("n2 holds") && has_one_copy, "{text}");
    assert!(cluster.next_step().ends_with("litefs-py recover"));
}

#[test]
fn a_difference_of_the_data_is_failing_and_no_member_may_stop() {
    let mut cluster = Cluster::with_voters(5);
    let difference: DataDifference =
        serde_json::from_value(json!({"nodes": ["n1", "n3"], "databases": ["app.db"]})).unwrap();
    cluster.status.data_differences.push(difference);
    let safety = assess(&cluster.status, &cluster.conditions);
    assert_eq!(safety.level, Failing);
    assert!(safety.problems[0].text.starts_with("n1 and n3 have different data in app.db"));
    assert_eq!([cluster.can_stop("n3"), cluster.can_stop("n5")], [[false; 2]; 2]);
}

#[test]
fn a_member_whose_disk_has_a_fault_replaces_no_other() {
    let mut two = Cluster::with_witness();
    two.verdict();
    for mut cluster in [two, Cluster::with_voters(3)] {
        cluster.fill_disk("n2");
        assert_eq!([cluster.can_stop("n1"), cluster.can_stop("n2")], [[false; 2], [true; 2]]);
        assert!(cluster.reasons("n1").contains(&"n2 is unfit: full".to_owned()));
    }
    let mut five = Cluster::with_voters(5);
    five.fill_disk("n2");
    assert_eq!(five.can_stop("n1"), [false; 2], "n2 is the only standby");
    assert_eq!(five.can_stop("n3"), [true; 2]);
    five.fill_disk("n4");
    assert_eq!([five.can_stop("n3"), five.can_stop("n4")], [[false; 2], [true; 2]]);
}

#[test]
fn the_voters_that_stay_have_to_reach_each_other() {
    let mut three = Cluster::with_voters(3);
    three.member("n2").unreachable.push("n3".into());
    assert_eq!(three.level(), AtRisk);
    assert!(three.reasons("n1").contains(&"n2 cannot reach n3".to_owned()));
    assert_eq!([three.can_stop("n2"), three.can_stop("n3")], [[true; 2]; 2]);
    let mut five = Cluster::with_voters(5);
    five.member("n2").unreachable.push("n3".into());
    assert_eq!(five.can_stop("n1"), [true; 2]);
    five.member("n5").unreachable.push("n4".into());
    assert_eq!(five.can_stop("n1"), [false; 2]);
}

#[test]
fn the_leader_stays_while_a_successor_could_not_continue_the_backup() {
    let mut cluster = Cluster::with_voters(3);
    cluster.member("n3").backup_obstacle = Some("no key".into());
    assert_eq!(cluster.reasons("n1"), ["n3 could not continue the backup: no key"]);
    assert_eq!((cluster.level(), cluster.can_stop("n2")), (AtRisk, [true; 2]));
    cluster.member("n1").backup_obstacle = Some("no key".into());
    assert_eq!(cluster.can_stop("n1"), [true; 2], "its stop changes nothing");
    cluster.member("n1").backup_obstacle = None;
    cluster.status.backups.clear();
    assert_eq!(cluster.can_stop("n1"), [true; 2]);
}

#[test]
fn the_clocks_that_stay_have_to_agree_while_there_is_a_backup() {
    let mut three = Cluster::with_voters(3);
    three.set_clock("n3", 8);
    assert_eq!(three.level(), Safe);
    three.set_clock("n3", 60);
    assert_eq!(three.level(), AtRisk);
    assert_eq!([three.can_stop("n2"), three.can_stop("n3")], [[false; 2], [true; 2]]);
    three.status.backups.clear();
    assert_eq!(three.can_stop("n2"), [true; 2]);

    let mut five = Cluster::with_voters(5);
    five.set_clock("n3", 60);
    assert_eq!((five.level(), five.can_stop("n4")), (Safe, [true; 2]));
    five.set_clock("n5", -60);
    assert_eq!((five.level(), five.can_stop("n4")), (AtRisk, [false; 2]));
}

#[test]
fn the_clock_of_the_witness_counts() {
    let mut cluster = Cluster::with_witness();
    cluster.health("n2").witness_clock = Some(Clock::at(signed_unix_ms() - 3_600_000));
    let (level, text, _) = cluster.verdict();
    assert_eq!(level, AtRisk);
    assert!(text.starts_with("the clock of the witness is 3600 s behind that of n2"), "{text}");
    assert_eq!([cluster.can_stop("n1"), cluster.can_stop("n2")], [[false; 2]; 2]);
}

#[test]
fn the_application_of_serve_is_failing_when_it_works_on_no_member() {
    let mut cluster = Cluster::with_voters(3);
    for name in ["n1", "n2", "n3"] {
        let starting = crate::application_problem(name, "is starting");
        cluster.member(name).problems = vec![SafetyProblem { is_planned: true, ..starting }];
    }
    assert_eq!(cluster.level(), AtRisk);
    cluster.member("n1").problems[0].is_planned = false;
    assert_eq!(cluster.level(), Failing);
    cluster.member("n3").problems.clear();
    assert_eq!(cluster.level(), AtRisk);
}
