//! Additions, updates, rollbacks and restores, from their first step to their release.

use litefs_py_base::releases::{
    Before, Offer, OperationAction as Action, OperationPhase, RELEASES_MAX, Release,
    ReleaseHistory, ReleaseKind, ReleaseOutcome, SavedState, WORKER_LEASE_MS,
};

use super::*;

const COMMAND: Worker = Worker { node: NodeId(1), number: 7 };
const HELPER: Worker = Worker { node: NodeId(2), number: 8 };
const BACKUP: Before = Before::Backup { at_ms: 5 };

pub(super) fn offer(definition: &str, changes_software: bool) -> Action {
    Action::Offer(Offer {
        definition: definition.into(),
        software: definition.into(),
        changes_software,
    })
}

/// The guard on node 1 installs each approval at once.
impl Leader {
    /// With the definition `old`, as release 1.
    fn with_web() -> Self {
        let mut leader = Self::new();
        leader.begin(ReleaseKind::Add);
        leader.act([offer("old", true), Action::Pause, Action::Try]);
        leader.start(Clients::Held);
        leader.become_ready();
        leader
    }

    pub(super) fn revision(&self) -> u64 {
        self.state.approvals().get("web").map_or(0, |approval| approval.revision)
    }

    pub(super) fn definition(&self) -> Option<&str> {
        self.state.approvals().get("web")?.definition.as_deref()
    }

    pub(super) fn operation(&self) -> Option<&Operation> {
        self.state.applications().operation("web")
    }

    pub(super) fn outcomes(&self) -> Vec<ReleaseOutcome> {
        let history = self.state.applications().history("web").unwrap();
        history.all_releases().map(|release| release.outcome).collect()
    }

    fn step(&mut self, step: OperationStep) -> Result<(), OperationConflict> {
        let all = self.state.applications();
        all.check_step("web", &step, self.state.approvals().get("web").cloned())?;
        self.commit(all.operation_change("web", step)).unwrap();
        Ok(())
    }

    fn ask(&mut self, worker: Worker, action: Action) -> Result<(), OperationConflict> {
        self.step(OperationStep::Request { worker, machine: "n1".into(), action })
    }

    pub(super) fn act(&mut self, actions: impl IntoIterator<Item = Action>) {
        actions.into_iter().for_each(|action| self.ask(COMMAND, action).unwrap());
    }

    pub(super) fn begin(&mut self, kind: ReleaseKind) {
        self.act([Action::Begin {
            kind,
            revision: Some(self.revision()),
            software: String::new(),
        }]);
    }

    fn guard(&self, report: Report, clients: Clients) -> Report {
        Report {
            revision: Some(self.revision()),
            can_hold_back_clients: clients == Clients::Held,
            ..report
        }
    }

    fn start(&mut self, clients: Clients) -> Option<u64> {
        self.hear(self.guard(idle(1), clients))
    }

    fn become_ready(&mut self) {
        let epoch = self.web().grant.unwrap().epoch;
        self.hear(self.guard(running(1, epoch), Clients::Held));
    }

    /// The guard releases its grant, and asks for no new one.
    fn end_instance(&mut self, failure: Option<&str>) {
        let epoch = self.web().grant.unwrap().epoch;
        self.hear(Report {
            is_leaving: true,
            ..self.guard(ended(1, epoch, failure), Clients::Held)
        });
    }

    fn pause(&mut self) {
        self.act([Action::Pause]);
        self.end_instance(None);
    }

    /// An update to the definition `new`, up to its trial.
    fn update(&mut self, changes_software: bool, before: Option<Before>) {
        self.begin(ReleaseKind::Update);
        self.act([offer("new", changes_software)]);
        self.pause();
        self.act(before.map(Action::Save).into_iter().chain([Action::Try]));
    }

    fn lose_worker(&mut self) {
        for _ in 0..=WORKER_LEASE_MS / 1000 + 1 {
            if let Some(grant) = self.web().grant {
                let instance =
                    InstanceReport::Running { epoch: grant.epoch, is_ready: grant.is_ready };
                self.hear(self.guard(Report { instance, ..idle(1) }, Clients::Held));
            }
            self.pass(1000);
        }
    }

    fn withholds_clients(&self, revision: u64) -> bool {
        self.state.applications().withholds_clients("web", NodeId(1), Some(revision))
    }
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Clients {
    Held,
    Served,
}

#[test]
fn clients_reach_a_release_only_after_the_log_says_that_it_has_passed() {
    let mut leader = Leader::with_web();
    leader.update(true, Some(BACKUP));
    assert_eq!(leader.hear(Report { revision: Some(1), ..idle(1) }), None, "the old guard");
    leader.start(Clients::Held).unwrap();
    assert!(leader.withholds_clients(2) && leader.web().state() == ApplicationState::Starting);
    leader.become_ready();
    assert!(!leader.withholds_clients(2) && leader.web().state() == ApplicationState::Running);
    assert_eq!(leader.outcomes(), [ReleaseOutcome::Passed; 2]);

    leader.end_instance(Some("it crashes"));
    leader.pass(100);
    assert_eq!(
        (leader.definition(), leader.operation()),
        (Some("new"), None),
        "nothing goes back now"
    );
}

#[test]
fn an_instance_that_becomes_ready_after_its_release_was_taken_back_gets_no_clients() {
    for (changes_software, before) in [(false, None), (true, Some(BACKUP))] {
        let mut leader = Leader::with_web();
        leader.update(changes_software, before);
        let epoch = leader.start(Clients::Held).unwrap();
        leader.act([Action::Fail { why: "late".into() }]);
        leader.hear(Report { revision: Some(2), ..running(1, epoch) });
        assert!(leader.withholds_clients(2) && leader.web().state() != ApplicationState::Running);
    }
}

#[test]
fn a_failed_update_goes_back_only_as_far_as_that_loses_nothing() {
    use Clients::{Held, Served};
    cov_mark::check!(data_may_go_back);
    let (reverts, goes_back, stays) =
        (ReleaseOutcome::UnderWay, ReleaseOutcome::TakenBack, ReleaseOutcome::Failed);
    // Whether the software changes, the saved data, the clients of its instance if it had one, and what follows.
    let cases = [
        (true, Some(BACKUP), Some(Held), reverts),
        (true, Some(Before::Copy), Some(Held), reverts),
        (true, Some(BACKUP), Some(Served), stays),
        (true, None, Some(Held), stays),
        (true, None, None, goes_back),
        (false, Some(BACKUP), Some(Held), goes_back),
        (false, None, Some(Served), goes_back),
    ];
    for case @ (changes_software, before, clients, outcome) in cases {
        let mut leader = Leader::with_web();
        leader.update(changes_software, before);
        if let Some(clients) = clients {
            leader.start(clients).unwrap();
            leader.end_instance(Some("it exits"));
            leader.pass(100);
        } else {
            leader.pass(100);
            leader.pass(61_000);
            leader.pass(100);
        }
        assert_eq!(leader.outcomes()[1], outcome, "{case:?}");
        assert_eq!(
            leader.definition(),
            Some(if outcome == stays { "new" } else { "old" }),
            "{case:?}"
        );
        assert_eq!(leader.start(Held).is_none(), outcome == reverts, "{case:?}");
    }
}

#[test]
fn a_release_stays_if_its_guard_finds_during_the_trial_that_clients_can_reach_it() {
    let mut leader = Leader::with_web();
    leader.update(true, Some(BACKUP));
    let epoch = leader.start(Clients::Held).unwrap();
    let instance = InstanceReport::Running { epoch, is_ready: false };
    leader.hear(leader.guard(Report { instance, ..idle(1) }, Clients::Served));
    leader.end_instance(Some("it exits"));
    leader.pass(100);
    assert_eq!(leader.outcomes()[1], ReleaseOutcome::Failed);
}

#[test]
fn an_operation_ends_whatever_step_its_command_dies_after() {
    cov_mark::check!(silent_worker_lapses);
    let steps = [
        offer("new", true),
        Action::Pause,
        Action::Save(BACKUP),
        Action::Change { from_ms: Some(1) },
        Action::Try,
    ];
    for count in 0..=steps.len() {
        let mut leader = Leader::with_web();
        leader.begin(ReleaseKind::Rollback);
        for action in steps[..count].iter().cloned() {
            if action == Action::Pause { leader.pause() } else { leader.act([action]) }
        }
        leader.lose_worker();
        assert_eq!(leader.ask(COMMAND, Action::Try), Err(OperationConflict::NotWorker));
        let has_half_changed_data = count == 4;
        assert_eq!(leader.operation().is_some_and(Operation::is_stuck), has_half_changed_data);
        if has_half_changed_data {
            assert_eq!(leader.start(Clients::Held), None);
            leader.ask(HELPER, Action::Claim).unwrap();
            assert_eq!(leader.ask(COMMAND, Action::Claim), Err(OperationConflict::NotWorker));
            leader.ask(HELPER, Action::Reverted).unwrap();
        }
        leader.start(Clients::Held).unwrap();
        leader.become_ready();
        assert_eq!((leader.web().state(), leader.operation()), (ApplicationState::Running, None));
        let expected = match count {
            0 | 1 => (None, Some("old")),
            5 => (Some(ReleaseOutcome::Passed), Some("new")),
            _ => (Some(ReleaseOutcome::TakenBack), Some("old")),
        };
        assert_eq!((leader.outcomes().get(1).copied(), leader.definition()), expected, "{count}");
    }
}

#[test]
fn a_worker_whose_lapse_was_proposed_is_not_renewed() {
    let mut leader = Leader::with_web();
    leader.begin(ReleaseKind::Update);
    leader.pass(0);
    leader.now += Duration::from_millis(WORKER_LEASE_MS);
    assert!(leader.scheduler.renew_worker_lease(leader.now, "web", COMMAND));
    leader.pass(WORKER_LEASE_MS);
    assert!(leader.operation().is_some());
    leader.now += Duration::from_secs(1);
    assert!(!leader.scheduler.tick(leader.now, leader.state.applications()).is_empty());
    assert!(!leader.scheduler.renew_worker_lease(leader.now, "web", COMMAND));
}

#[test]
fn half_restored_data_without_a_copy_wait_for_the_operator() {
    let interrupted = || {
        let mut leader = Leader::with_web();
        leader.begin(ReleaseKind::Restore);
        leader.pause();
        leader.act([Action::Change { from_ms: Some(1) }]);
        leader.lose_worker();
        assert!(leader.operation().unwrap().obstacle().is_some());
        assert_eq!(
            (leader.start(Clients::Held), leader.web().state()),
            (None, ApplicationState::Waiting)
        );
        leader
    };
    let mut leader = interrupted();
    leader.step(OperationStep::Abandon).unwrap();
    assert!(leader.start(Clients::Held).is_some());

    let mut leader = interrupted();
    leader.begin(ReleaseKind::Restore);
    leader.act([
        Action::Pause,
        Action::Change { from_ms: Some(1) },
        Action::Cancel { why: "full".into() },
    ]);
    assert_eq!(leader.start(Clients::Held), None, "the data are still mixed");
    leader.begin(ReleaseKind::Restore);
    leader.act([Action::Pause, Action::Change { from_ms: Some(1) }, Action::Try]);
    assert!(leader.start(Clients::Held).is_some());
}

#[test]
fn a_new_application_waits_for_the_comparison_with_its_original() {
    for (verdict, outcome, definition) in [
        (Action::Confirm, ReleaseOutcome::Passed, Some("new")),
        (Action::Fail { why: "another user".into() }, ReleaseOutcome::TakenBack, None),
    ] {
        let mut leader = Leader::new();
        leader.begin(ReleaseKind::Add);
        leader.act([
            Action::Pause,
            Action::Save(Before::Original),
            offer("new", true),
            Action::Try,
        ]);
        leader.start(Clients::Held).unwrap();
        leader.become_ready();
        assert_eq!(leader.operation().unwrap().phase, OperationPhase::Verifying);
        assert!(leader.withholds_clients(1) && leader.web().state() == ApplicationState::Starting);
        leader.act([verdict]);
        assert_eq!((leader.outcomes(), leader.definition()), (vec![outcome], definition));
    }
}

#[test]
fn code_that_has_failed_at_the_same_path_is_started_only_by_an_operator() {
    let mut leader = Leader::with_web();
    let raise = Change::RaiseVersion {
        version: litefs_py_base::ClusterVersion::V6,
        imported: Box::default(),
    };
    let approvals = std::sync::Arc::clone(leader.state.approvals());
    leader.state.apply_change(leader.state.applied(), &raise).unwrap();
    leader
        .state
        .import(crate::cluster::Imported { approvals: (*approvals).clone(), ..Default::default() });
    let state = SavedState {
        entry: 1,
        until_entry: None,
        databases_checksum: "a".into(),
        files_checksum: None,
        is_code_replaced: true,
    };
    leader.begin(ReleaseKind::Update);
    leader.act([offer("new", true)]);
    leader.pause();
    leader.act([Action::SaveState { before: BACKUP, state }, Action::Try]);
    let tried = leader.state.applied().index;
    leader.start(Clients::Held).unwrap();
    leader.end_instance(Some("it exits"));
    leader.pass(100);
    leader.act([Action::Reverted]);
    let saved = &leader.state.applications().history("web").unwrap().saved;
    assert_eq!(saved[&2].until_entry, Some(tried));
    assert_eq!(State::decode(&leader.state.encode()).as_ref(), Ok(&leader.state));
    assert_eq!(
        (leader.start(Clients::Held), leader.web().state()),
        (None, ApplicationState::Failed)
    );

    leader.begin(ReleaseKind::Restore);
    leader.act([Action::Pause, Action::Change { from_ms: Some(1) }, Action::Try]);
    assert_eq!(leader.start(Clients::Held), None, "a restore does not bring the code back");
    leader.begin(ReleaseKind::Update);
    leader.act([offer("next", true), Action::Pause, Action::Cancel { why: "full".into() }]);
    assert_eq!(leader.start(Clients::Held), None, "nor does an update that was cancelled");
    leader.begin(ReleaseKind::Update);
    leader.act([offer("next", true), Action::Pause, Action::Try]);
    assert!(leader.start(Clients::Held).is_some());
}

#[test]
fn a_stopped_application_stays_so() {
    let mut leader = Leader::with_web();
    leader.take(Step::Stop);
    leader.update(true, Some(BACKUP));
    assert_eq!(
        (leader.outcomes()[1], leader.definition()),
        (ReleaseOutcome::Untested, Some("new"))
    );
    assert_eq!(leader.web().state(), ApplicationState::Stopped);
}

#[test]
fn steps_that_do_not_fit_are_refused() {
    let mut leader = Leader::with_web();
    let begin =
        |revision| Action::Begin { kind: ReleaseKind::Update, revision, software: String::new() };
    assert_eq!(leader.ask(COMMAND, begin(Some(0))), Err(OperationConflict::Outdated));
    leader.act([begin(Some(1)), begin(Some(1))]);
    assert_eq!(
        leader.ask(HELPER, begin(Some(1))),
        Err(OperationConflict::Busy(ReleaseKind::Update))
    );
    assert_eq!(leader.ask(HELPER, Action::Pause), Err(OperationConflict::NotWorker));
    assert_eq!(leader.ask(COMMAND, Action::Try), Err(OperationConflict::OutOfOrder));
    leader.act([Action::Pause]);
    assert_eq!(leader.ask(COMMAND, Action::Save(BACKUP)), Err(OperationConflict::NotStopped));
}

#[test]
fn the_present_release_outlasts_any_number_of_failures_and_a_snapshot() {
    let mut leader = Leader::with_web();
    for _ in 0..RELEASES_MAX + 5 {
        leader.begin(ReleaseKind::Update);
        leader.act([
            Action::Expire { kept_from: 0 },
            Action::Pause,
            Action::Fail { why: "no".into() },
        ]);
    }
    assert_eq!(
        (leader.outcomes().len(), leader.outcomes()[0]),
        (RELEASES_MAX, ReleaseOutcome::Passed)
    );
    leader.begin(ReleaseKind::Update);
    leader.act([Action::Expire { kept_from: u64::MAX }]);
    assert_eq!(leader.outcomes()[0], ReleaseOutcome::Passed);
    assert_eq!(State::decode(&leader.state.encode()), Ok(leader.state.clone()));
}

#[test]
fn a_rollback_finds_the_data_as_its_release_has_left_them() {
    use ReleaseOutcome::{Failed, Passed, TakenBack};
    // Release 2 begins at the time 200, has saved the data at 201, and ends at 210.
    let release = |(number, outcome): (i64, _)| Release {
        number: number.unsigned_abs(),
        kind: ReleaseKind::Update,
        definition: None,
        software: String::new(),
        node: String::new(),
        began_ms: number * 100,
        ended_ms: Some(number * 100 + 10),
        data_before_ms: Some(number * 100 + 1),
        data_from_ms: None,
        outcome,
        failure: None,
    };
    let releases = (1..).zip([Passed, TakenBack, Passed, Failed, TakenBack]).map(release).collect();
    let history = ReleaseHistory { releases, operation: None, ..ReleaseHistory::default() };
    let at = |unix_ms| Destination::Time { unix_ms };
    for (destination, expected) in [
        (Destination::Previous, Ok((3, 401))),
        (Destination::Release(1), Ok((1, 301))),
        (Destination::Release(2), Err(NoRollback::NeverEffective(2))),
        (Destination::Release(4), Err(NoRollback::Present(4))),
        (Destination::Release(6), Err(NoRollback::NoSuch(6))),
        (at(105), Err(NoRollback::TooEarly)),
        (at(150), Ok((1, 150))),
        (at(205), Ok((1, 201))),
        (at(305), Ok((1, 301))),
        (at(310), Ok((3, 310))),
        (at(999), Ok((4, 999))),
    ] {
        let found = destination.find(&history).map(|it| (it.release.number, it.data_ms.unwrap()));
        assert_eq!(found, expected, "{destination:?}");
    }
    assert_eq!([0, 150, 305, 350, 999].map(|ms| oldest_kept(&history, ms)), [0, 1, 1, 3, 4]);
}
