use std::time::Duration;

use bytes::Bytes;

mod every_machine;
mod operations;
mod ties;

use super::*;
use crate::cluster::{Change, ChangeRefusal, Command, Commit, Effect, Payload, Refusal, State};
use litefs_py_base::applications::{ApplicationOptions, ApplicationState, InstanceReport};
use litefs_py_base::{
    Boot, Checksum, DatabaseName, EntryId, NodeId, Position, TransactionId, Txid,
};

const LEASE_MS: u64 = 4000;

fn options(directory: &str) -> ApplicationOptions {
    ApplicationOptions {
        directory: directory.into(),
        address: None,
        preferred: None,
        lease_ms: LEASE_MS,
        proxy_protocol: false,
        keep_running: false,
    }
}

fn id(node: u64, sequence: u64) -> TransactionId {
    TransactionId { node: NodeId(node), boot: Boot(1), sequence }
}

fn idle(node: u64) -> Report {
    Report {
        name: "web".into(),
        node: NodeId(node),
        options: options("web"),
        guard: GuardInfo::default(),
        instance: InstanceReport::Idle { last_epoch: 0, failure: None },
        is_leaving: false,
        is_fit: true,
        is_cut_off: false,
        has_disk_fault: false,
        disk_steady_ms: 0,
        fence_confirmation: None,
        tied_to: [].into(),
        every_machine: false,
        revision: None,
        definition: None,
        can_hold_back_clients: false,
        left_behind: None,
    }
}

fn running(node: u64, epoch: u64) -> Report {
    Report { instance: InstanceReport::Running { epoch, is_ready: true }, ..idle(node) }
}

fn ended(node: u64, last_epoch: u64, failure: Option<&str>) -> Report {
    let failure = failure.map(str::to_owned);
    Report { instance: InstanceReport::Idle { last_epoch, failure }, ..idle(node) }
}

/// A leader whose proposals are committed at once.
struct Leader {
    state: State,
    scheduler: Scheduler,
    now: Duration,
    /// The sequence number of the next transaction, on any node.
    sequence: u64,
}

impl Leader {
    fn new() -> Self {
        let now = Duration::from_secs(100);
        Self { state: State::default(), scheduler: Scheduler::new(now), now, sequence: 1 }
    }

    fn next_entry(&self) -> EntryId {
        EntryId { term: 1, index: self.state.applied().index + 1 }
    }

    fn commit(&mut self, change: ApplicationChange) -> Result<(), ChangeRefusal> {
        self.state.apply_change(self.next_entry(), &Change::Application(change))
    }

    fn web(&self) -> &Application {
        self.state.applications().get("web").unwrap()
    }

    fn take(&mut self, step: Step) {
        let base = self.web().index;
        self.commit(ApplicationChange::Step { name: "web".into(), base, step }).unwrap();
    }

    fn try_hear(&mut self, mut report: Report) -> Result<Option<u64>, Conflict> {
        loop {
            match self.scheduler.handle_report(self.now, self.state.applications(), &report)? {
                Decision::Change(change) => self.commit(change).unwrap(),
                Decision::Fence => {
                    let first = self.next_id(report.node.0);
                    let index = self.state.applications().get(&report.name).unwrap().index;
                    report.fence_confirmation =
                        Some(FenceConfirmation { index, first_transaction: first });
                }
                Decision::Renew(epoch) => return Ok(Some(epoch)),
                Decision::Wait => return Ok(None),
            }
        }
    }

    fn hear(&mut self, report: Report) -> Option<u64> {
        self.try_hear(report).unwrap()
    }

    fn pass(&mut self, ms: u64) {
        self.now += Duration::from_millis(ms);
        for change in self.scheduler.tick(self.now, self.state.applications()) {
            self.commit(change).unwrap();
        }
    }

    fn next_id(&mut self, node: u64) -> TransactionId {
        self.sequence += 1;
        id(node, self.sequence)
    }

    /// Whether a transaction on the newest state of the database is accepted.
    fn writes_as(&mut self, id: TransactionId, path: &str) -> bool {
        let database = DatabaseName::from_path(path).unwrap();
        let present = self.state.database(&database).copied();
        let base = present.map_or(Position::EMPTY, |present| present.position);
        let commit = Commit {
            id,
            database,
            incarnation: present.map(|present| present.incarnation),
            base,
            new: Position { txid: Txid(base.txid.0 + 1), checksum: Checksum(Checksum::FLAG) },
            page_size: 4096,
            pages: 1,
            payload: Payload::Inline(Bytes::new()),
        };
        match self.state.apply_command(self.next_entry(), &Command::Commit(commit)) {
            Effect::Accepted { .. } => true,
            refused => {
                assert_eq!(refused, Effect::Refused(Refusal::Grant));
                false
            }
        }
    }

    fn writes(&mut self, node: u64, path: &str) -> bool {
        let id = self.next_id(node);
        self.writes_as(id, path)
    }
}

/// A machine that wakes up must not commit what it has computed from old data.
#[test]
fn only_the_holder_changes_the_databases_in_the_directory() {
    let mut leader = Leader::new();
    leader.hear(idle(1)).unwrap();
    assert!(leader.writes(1, "web/data/app.db") && !leader.writes(2, "web/data/app.db"));
    assert!(!leader.writes(2, "web/new.db") && leader.writes(2, "web2/app.db"));
    let database = DatabaseName::from_path("web/data/app.db").unwrap();
    let incarnation = leader.state.database(&database).unwrap().incarnation;
    let delete = Command::Delete { id: leader.next_id(2), database, incarnation };
    assert_eq!(
        leader.state.apply_command(leader.next_entry(), &delete),
        Effect::Refused(Refusal::Grant)
    );
}

/// The application moves from node 1 to node 2 and back.
#[test]
fn a_transaction_of_an_earlier_epoch_is_refused_on_the_same_node() {
    let mut leader = Leader::new();
    let first = leader.hear(idle(1)).unwrap();
    let delayed = leader.next_id(1);
    leader.pass(LEASE_MS + 501);
    let second = leader.hear(idle(2)).unwrap();
    leader.hear(Report { is_leaving: true, ..ended(2, second, None) });
    let third = leader.hear(ended(1, first, None)).unwrap();
    assert!(first < second && second < third);
    assert!(!leader.writes_as(delayed, "web/app.db"));
    assert!(leader.writes(1, "web/app.db"));
}

/// An orphan of an earlier instance must not write under a new grant.
#[test]
fn a_node_whose_instance_may_exist_neither_writes_nor_gets_a_grant() {
    let mut leader = Leader::new();
    let epoch = leader.hear(idle(1)).unwrap();
    leader.pass(LEASE_MS + 501);
    assert_eq!(leader.hear(running(1, epoch)), None);
    assert_eq!(leader.hear(Report { instance: InstanceReport::Unknown, ..idle(1) }), None);
    assert_eq!(leader.web().state(), ApplicationState::Waiting);
    leader.take(Step::Stop);
    assert!(!leader.writes(1, "web/app.db") && leader.writes(2, "web/app.db"));
    assert_eq!(leader.hear(ended(1, epoch, None)), None);
    assert!(leader.writes(1, "web/app.db"));
}

/// Two instances must not run at once, so the holder stops before its grant moves.
#[test]
fn a_grant_expires_a_margin_after_its_last_renewal() {
    cov_mark::check!(silent_grant_expires);
    let mut leader = Leader::new();
    let epoch = leader.hear(idle(1)).unwrap();
    leader.pass(3000);
    assert_eq!(leader.hear(running(1, epoch)), Some(epoch));
    leader.pass(LEASE_MS + 500);
    assert_eq!(leader.hear(idle(2)), None);
    leader.pass(1);
    assert!(leader.hear(idle(2)).is_some());
}

/// The old leader may have renewed the grant just before the election.
#[test]
fn a_new_leader_counts_from_its_own_start() {
    let mut leader = Leader::new();
    leader.hear(idle(1)).unwrap();
    leader.now += Duration::from_hours(1);
    leader.scheduler = Scheduler::new(leader.now);
    leader.pass(LEASE_MS + 500);
    assert_eq!(leader.web().holder(), Some(NodeId(1)));
    leader.pass(1);
    assert_eq!(leader.web().holder(), None);
}

/// A renewal must not promise time that the next holder gets too.
#[test]
fn a_grant_is_not_renewed_while_its_expiry_is_being_committed() {
    let mut leader = Leader::new();
    let epoch = leader.hear(idle(1)).unwrap();
    leader.now += Duration::from_secs(5);
    assert_eq!(leader.scheduler.tick(leader.now, leader.state.applications()).len(), 1);
    assert_eq!(leader.hear(running(1, epoch)), None);
}

#[test]
fn a_report_from_before_a_grant_does_not_release_it() {
    let mut leader = Leader::new();
    let first = leader.hear(idle(1)).unwrap();
    let second = leader.hear(ended(1, first, None)).unwrap();
    assert_eq!(leader.hear(ended(1, first, None)), Some(second));
}

#[test]
fn a_decision_on_an_outdated_state_is_refused() {
    let mut leader = Leader::new();
    leader.hear(idle(1)).unwrap();
    let base = leader.web().index - 1;
    let step = Step::Grant(id(2, 1));
    let outdated = ApplicationChange::Step { name: "web".into(), base, step };
    assert_eq!(leader.commit(outdated), Err(ChangeRefusal::ApplicationChanged));
    assert_eq!(leader.web().holder(), Some(NodeId(1)));
}

/// Lets each start on these nodes fail. Returns the node of each start, and its time in quarters of a second.
fn fail_for(leader: &mut Leader, nodes: &[u64], seconds: u32) -> Vec<(u64, u32)> {
    let mut starts = Vec::new();
    for quarter in 0..4 * seconds {
        for node in nodes.iter().copied() {
            if let Some(epoch) = leader.hear(idle(node)) {
                starts.push((node, quarter));
                leader.hear(ended(node, epoch, Some("no")));
            }
        }
        leader.pass(250);
    }
    starts
}

/// An application must not stay down after the cause of its failures has gone.
#[test]
fn failures_move_the_application_with_growing_pauses_and_never_end_it() {
    let mut leader = Leader::new();
    leader.hear(idle(1)).unwrap();
    leader.hear(idle(2));
    let starts = fail_for(&mut leader, &[1, 2], 600);
    let pauses: Vec<u32> = starts.windows(2).map(|pair| pair[1].1 - pair[0].1).collect();
    assert!(pauses[0] == 0 && pauses[1] >= 2 && pauses[2] >= 4, "{starts:?}");
    assert!(pauses.len() > 70 && pauses[5..].iter().all(|pause| (32..=33).contains(pause)));
    assert_eq!(leader.web().state(), ApplicationState::Failed);
    let epoch = (0..100).find_map(|_| {
        leader.pass(250);
        leader.hear(idle(1))
    });
    assert_eq!(leader.web().state(), ApplicationState::Failed, "an attempt does not end the alert");
    leader.hear(running(1, epoch.unwrap()));
    assert_eq!(leader.web().state(), ApplicationState::Running);
}

/// An application must not stay down while an untried machine could run it.
#[test]
fn a_machine_that_joins_is_tried_at_once_and_then_takes_turns() {
    let mut leader = Leader::new();
    fail_for(&mut leader, &[1, 2], 600);
    let starts = fail_for(&mut leader, &[3, 1, 2], 60);
    assert_eq!(starts[0], (3, 0));
    assert_eq!(
        starts.iter().map(|(node, _)| *node).take(6).collect::<Vec<_>>(),
        [3, 3, 1, 2, 3, 1]
    );
}

#[test]
fn an_application_that_was_given_up_is_tried_again() {
    let mut leader = Leader::new();
    leader.hear(Report { is_fit: false, ..idle(1) });
    leader.take(Step::GiveUp);
    leader.pass(100);
    assert!(leader.hear(idle(1)).is_some());
}

#[test]
fn an_application_leaves_a_machine_without_a_link_only_for_a_better_one() {
    leaves_only_for_a_better_machine(|is_cut_off, report| Report { is_cut_off, ..report });
}

/// An application neither stays on a hung disk, nor circles through slow machines.
#[test]
fn an_application_leaves_a_faulty_disk_only_for_a_better_one() {
    leaves_only_for_a_better_machine(|has_disk_fault, report| Report { has_disk_fault, ..report });
}

/// A leader with a faulty disk hands over just before it would move its own application.
#[test]
fn a_new_leader_does_not_count_the_delay_of_a_disk_fault_again() {
    let moves = |holder: (bool, u64), standby: (bool, u64)| {
        let with = |(has_disk_fault, disk_steady_ms), report| Report {
            has_disk_fault,
            disk_steady_ms,
            ..report
        };
        let mut leader = Leader::new();
        let epoch = leader.hear(idle(1)).unwrap();
        leader.hear(idle(2));
        leader.scheduler = Scheduler::new(leader.now);
        leader.hear(with(holder, running(1, epoch)));
        leader.hear(with(standby, idle(2)));
        leader.pass(100);
        leader.web().must_give_up_grant()
    };
    assert!(moves((true, 4000), (false, 4000)));
    assert!(!moves((true, 3999), (false, 60_000)), "the fault is short");
    assert!(!moves((true, 60_000), (false, 3999)), "the disks recover one by one");
    assert!(!moves((true, 60_000), (true, 60_000)), "both disks have a fault");
    assert!(!moves((false, 60_000), (false, 60_000)));
}

fn leaves_only_for_a_better_machine(with_fault: fn(bool, Report) -> Report) {
    let mut leader = Leader::new();
    let epoch = leader.hear(with_fault(true, idle(1))).expect("it is better than none");
    let mut run = |holder, standby, seconds| {
        for _ in 0..seconds {
            leader.hear(with_fault(holder, running(1, epoch)));
            leader.hear(with_fault(standby, idle(2)));
            leader.pass(1000);
        }
        (
            leader.web().must_give_up_grant(),
            leader.state.applications().standbys(leader.web()).len(),
        )
    };
    assert_eq!(run(true, true, 60), (false, 0));
    assert_eq!(run(true, false, 3), (false, 1), "the ports of a switch return one by one");
    assert_eq!(run(false, false, 60), (false, 1));
    assert_eq!(run(true, false, 3), (false, 1));
    assert_eq!(run(true, false, 1), (true, 1));
    assert_eq!(leader.hear(with_fault(true, ended(1, epoch, None))), None);
    assert!(leader.hear(idle(2)).is_some());
}

/// A failover must not run old code on a migrated schema.
#[test]
fn an_older_version_does_not_follow_a_newer_one() {
    cov_mark::check!(older_version_gets_no_grant);
    let with = |node, version: &str| Report {
        guard: GuardInfo { version: Some(version.into()), is_preferred: false },
        ..idle(node)
    };
    let mut leader = Leader::new();
    leader.hear(with(1, "1.10")).unwrap();
    leader.pass(LEASE_MS + 501);
    assert_eq!(leader.hear(with(2, "1.9")), None);
    leader.take(Step::Start { reset_version: true });
    assert!(leader.hear(with(2, "1.9")).is_some());
}

#[test]
fn an_application_returns_to_the_preferred_node_unless_an_operator_moved_it() {
    let preferred = |last| Report {
        guard: GuardInfo { version: None, is_preferred: true },
        ..ended(2, last, None)
    };
    let mut leader = Leader::new();
    let first = leader.hear(idle(1)).unwrap();
    let run = |leader: &mut Leader, epoch, last, seconds| {
        for _ in 0..seconds {
            leader.hear(running(1, epoch));
            leader.hear(preferred(last));
            leader.pass(1000);
        }
        leader.web().state()
    };
    assert_eq!(run(&mut leader, first, 0, 9), ApplicationState::Running);
    assert_eq!(run(&mut leader, first, 0, 1), ApplicationState::Stopping);
    assert_eq!(leader.hear(ended(1, first, None)), None);
    let second = leader.hear(preferred(0)).unwrap();
    leader.take(Step::Move(Move { to: NodeId(1), is_requested: true }));
    assert_eq!(leader.hear(preferred(second)), None);
    let third = leader.hear(ended(1, first, None)).unwrap();
    assert_eq!(run(&mut leader, third, second, 30), ApplicationState::Running);
}

/// The uploads that the guard has just reported must not be lost in a move that nothing has forced.
#[test]
fn only_a_fault_moves_an_application_that_would_leave_data_behind() {
    let mut leader = Leader::new();
    let epoch = leader.hear(idle(1)).unwrap();
    let run = |leader: &mut Leader, holder: &Report| {
        for _ in 0..15 {
            leader.hear(holder.clone());
            leader
                .hear(Report { guard: GuardInfo { version: None, is_preferred: true }, ..idle(2) });
            leader.pass(1000);
        }
        leader.web().state()
    };
    let keeping = Report { left_behind: Some("/uploads".into()), ..running(1, epoch) };
    assert_eq!(run(&mut leader, &keeping), ApplicationState::Running);
    let plan = |leader: &Leader| {
        leader.scheduler.plan_move(
            leader.now,
            leader.state.applications(),
            ("web", leader.web()),
            None,
        )
    };
    assert_eq!(
        plan(&leader),
        Err(Conflict::LeftBehind { name: "web".into(), path: "/uploads".into() })
    );
    leader.hear(running(1, epoch));
    assert!(plan(&leader).is_ok());
    assert_eq!(
        run(&mut leader, &Report { is_cut_off: true, ..keeping }),
        ApplicationState::Stopping
    );
}

#[test]
fn a_drained_node_gives_its_application_away() {
    let mut leader = Leader::new();
    let epoch = leader.hear(idle(1)).unwrap();
    leader.commit(ApplicationChange::Drain { node: NodeId(1), is_drained: true }).unwrap();
    leader.pass(100);
    assert_eq!(leader.web().state(), ApplicationState::Starting, "it has nowhere to go");
    leader.hear(idle(2));
    leader.pass(100);
    assert_eq!(leader.hear(ended(1, epoch, None)), None);
    leader.hear(idle(2)).unwrap();
    let all = leader.state.applications();
    let planned =
        leader.scheduler.plan_move(leader.now, all, ("web", leader.web()), Some(NodeId(1)));
    assert_eq!(planned, Err(Conflict::Drained));
}

#[test]
fn a_move_waits_only_for_a_standby_that_is_listed_and_not_ready_yet() {
    let mut leader = Leader::new();
    leader.hear(idle(1)).unwrap();
    let awaits = |leader: &Leader| {
        let all = leader.state.applications();
        [None, Some(NodeId(2)), Some(NodeId(3))]
            .map(|to| leader.scheduler.awaits_standby(leader.now, all, "web", to))
    };
    assert_eq!(awaits(&leader), [false, false, false]);
    leader.hear(Report { is_fit: false, ..idle(2) });
    assert_eq!(awaits(&leader), [true, true, false]);
    leader.hear(idle(3));
    assert_eq!(awaits(&leader), [false, true, false]);
    leader.hear(idle(2));
    assert_eq!(awaits(&leader), [false, false, false]);
}

/// The application runs on the last of so many nodes, and the first one is drained. Returns the epoch, too.
fn beside_a_drained_node(nodes: u64) -> (Leader, u64) {
    let mut leader = Leader::new();
    let epoch = leader.hear(idle(nodes)).unwrap();
    leader.commit(ApplicationChange::Drain { node: NodeId(1), is_drained: true }).unwrap();
    for node in 1..nodes {
        assert_eq!(leader.hear(idle(node)), None);
    }
    (leader, epoch)
}

/// The machines die one by one. The drained one always asks first.
#[test]
fn a_drained_node_is_the_last_resort() {
    for nodes in [2, 3, 5] {
        let (mut leader, mut epoch) = beside_a_drained_node(nodes);
        for dead in (2..=nodes).rev() {
            for _ in 0..=LEASE_MS / 1000 {
                assert_eq!(leader.web().holder(), Some(NodeId(dead)));
                for node in 1..dead {
                    leader.hear(idle(node));
                }
                leader.pass(1000);
            }
            let granted = (1..dead).find_map(|node| Some((node, leader.hear(idle(node))?)));
            let (node, next) = granted.expect("a machine takes it");
            assert_eq!(node == 1, dead == 2, "{nodes} nodes, of which {dead} has died");
            epoch = next;
            if node != dead - 1 {
                leader.take(Step::Move(Move { to: NodeId(dead - 1), is_requested: true }));
                leader.hear(ended(node, epoch, None));
                epoch = leader.hear(idle(dead - 1)).unwrap();
            }
        }
        leader.hear(idle(2));
        leader.pass(100);
        assert_eq!(leader.hear(ended(1, epoch, None)), None, "it leaves as soon as it can");
        assert!(leader.hear(idle(2)).is_some());
    }
}

/// An application must not be down beside a sound machine that is only drained.
#[test]
fn only_a_fault_moves_an_application_to_a_drained_node() {
    let (mut leader, epoch) = beside_a_drained_node(2);
    let guard = GuardInfo { version: None, is_preferred: true };
    let run = |leader: &mut Leader, has_disk_fault| {
        for _ in 0..30 {
            leader.hear(Report { has_disk_fault, ..running(2, epoch) });
            leader.hear(Report { guard: guard.clone(), ..idle(1) });
            leader.pass(1000);
        }
        leader.web().must_give_up_grant()
    };
    assert!(!run(&mut leader, false), "it is preferred");
    leader.commit(ApplicationChange::Drain { node: NodeId(2), is_drained: true }).unwrap();
    assert!(!run(&mut leader, false), "both are drained");
    let all = leader.state.applications();
    let planned = leader.scheduler.plan_move(leader.now, all, ("web", leader.web()), None);
    assert_eq!(planned, Err(Conflict::NoStandby));
    leader.commit(ApplicationChange::Drain { node: NodeId(2), is_drained: false }).unwrap();
    assert!(run(&mut leader, true));
    assert_eq!(leader.hear(Report { has_disk_fault: true, ..ended(2, epoch, None) }), None);
    assert!(leader.hear(idle(1)).is_some());
}

#[test]
fn guards_that_disagree_and_directories_that_overlap_are_refused() {
    let mut leader = Leader::new();
    let epoch = leader.hear(idle(1)).unwrap();
    let moved = |report| Report { options: options("other"), ..report };
    assert_eq!(leader.try_hear(moved(idle(2))), Err(Conflict::Options("--data")));
    let inside = Report { name: "db".into(), options: options("web/db"), ..idle(2) };
    let overlap = Conflict::Directory { other: "web".into(), directory: "web".into() };
    assert_eq!(leader.try_hear(inside), Err(overlap));
    assert!(leader.hear(moved(ended(1, epoch, None))).is_some(), "the only guard may change them");
    assert_eq!(leader.web().options.directory, "other");
}

/// If this fails, the shape of the state has changed: give it a new version, and keep the reader of this one.
#[test]
fn applications_are_read_from_format_4() {
    let mut leader = Leader::new();
    let epoch = leader.hear(idle(1)).unwrap();
    leader.hear(idle(2));
    leader.hear(ended(1, epoch, Some("no")));
    leader.hear(idle(2)).unwrap();
    leader.take(Step::Stop);
    leader.commit(ApplicationChange::Drain { node: NodeId(3), is_drained: true }).unwrap();
    let stored = "4c46535059435354000000046f6b9efc000001080000000000000000000103776562037765620000a01f\
                    0000010201000002000001020600010102010101010101026e6f00020101010102020102010302070103";
    assert_eq!(State::decode(&leader.state.encode()).as_ref(), Ok(&leader.state));
    assert_eq!(State::decode(&litefs_py_base::unhex::<84>(stored).unwrap()), Ok(leader.state));
}
