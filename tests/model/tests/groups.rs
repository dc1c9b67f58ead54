//! The groups of commits in one database, with the daemon's own [`GroupProgress`]: three writers and a reader, a log that accepts
//! or refuses at any time, and a daemon that withdraws the group at any time.
//!
//! The database has two pages. A writer gives one of them its own number, so a page's value names the commit that wrote it.

use litefs_py_base::{Boot, NodeId, TransactionId};
use litefs_py_logic::group::{
    FrameAnswer, FrameRequest, GroupProgress, WithdrawnGroup, WithdrawnProposal,
};
use litefs_py_logic::sqlite::Salts;
use stateright::{Checker, Model, Property};

const WRITERS: usize = 3;
const ID: TransactionId = TransactionId { node: NodeId(1), boot: Boot(1), sequence: 1 };

const NO_LOST_ACK: &str = "a COMMIT that succeeds is in the log, and visible";
const ROLLED_BACK: &str = "a COMMIT that fails is never in the log, unless it is indeterminate";
const NO_LOST_ROW: &str = "a program sees only states that the log has";
const READERS_GO_ON: &str = "no reader waits for a withdrawn group";

type Pages = [u8; 2];

/// A rule of the design that is taken away.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Break {
    CommitDoesNotWait,
    ReadDoesNotWait,
    QueryDoesNotWait,
    ReadGetsTheWithdrawnPage,
    RollbackEndsBeforeTheUndo,
    CommitEndsBeforeItIsVisible,
    WithdrawalFailsAProposedCommit,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
enum Writer {
    #[default]
    New,
    Writing,
    /// It has released the write lock when the WAL had this many frames.
    Waiting(FrameRequest, u32),
    /// Its cache has the pages as of this frame, and serves the next query unless the wal-index has changed.
    RolledBack(u32),
    Acknowledged,
    Failed,
    Indeterminate,
    Done,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
enum Reader {
    #[default]
    New,
    /// It has a snapshot that ends with this frame, and perhaps the first page.
    Reading(u32, Option<u8>),
    Done,
}

/// The proposal that is on its way.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct Proposal {
    last_frame: u32,
    writers: Vec<u8>,
    /// What the log has decided, which the daemon does not know yet.
    is_accepted: Option<bool>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
struct World {
    /// Each frame has a page's number and its value.
    wal: Vec<(usize, u8)>,
    /// The last committed frame, while the WAL has a tail.
    base_frame: Option<u32>,
    withdrawn: Option<WithdrawnGroup>,
    proposal: Option<Proposal>,
    /// The state after each entry of the log, and the writers that it has.
    log: Vec<Pages>,
    committed: Vec<u8>,
    visible_index: u64,
    writers: [Writer; WRITERS],
    reader: Reader,
    has_seen_a_lost_row: bool,
    has_missed_its_own_row: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Action {
    Lock(usize),
    Query(usize),
    Unlock(usize, FrameRequest),
    Continue(usize),
    Read,
    Propose,
    Decide(bool),
    LearnVerdict,
    Withdraw,
    TimeOut,
    Undo,
    Apply,
}

impl World {
    fn end(&self) -> u32 {
        self.wal.len() as u32
    }

    /// The frame from which a snapshot that ends with `end` reads a page, or 0 for the database file.
    fn frame_of(&self, page: usize, end: u32) -> u32 {
        let found = self.wal[..end as usize].iter().rposition(|(number, _)| *number == page);
        found.map_or(0, |at| at as u32 + 1)
    }

    fn pages_at(&self, end: u32) -> Pages {
        [0, 1].map(|page| match self.frame_of(page, end) {
            0 => 0,
            frame => self.wal[frame as usize - 1].1,
        })
    }

    fn is_refused(&self) -> bool {
        self.withdrawn.is_some() && self.base_frame.is_some()
    }

    fn verdict(&self, request: FrameRequest, frame: u32) -> FrameAnswer {
        let pending = self.base_frame.filter(|_| !self.is_refused());
        let progress = GroupProgress {
            pending: pending.map(|base| base + 1..=self.end()),
            withdrawn: self.withdrawn,
            is_undone: !self.is_refused(),
            visible_index: self.visible_index,
        };
        progress.answer(request, frame)
    }

    fn show(&mut self, pages: Pages) {
        self.has_seen_a_lost_row |= pages != [0; 2] && !self.log.contains(&pages);
    }

    fn append(&mut self, pages: Pages) {
        self.wal.extend(pages.into_iter().enumerate());
    }

    fn withdraw(&mut self, base_frame: u32, broken: Option<Break>) {
        let proposal = match &self.proposal {
            Some(sent) if broken != Some(Break::WithdrawalFailsAProposedCommit) => {
                WithdrawnProposal::Undecided { id: ID, last_frame: sent.last_frame }
            }
            _ => WithdrawnProposal::NotCommitted,
        };
        let (salts, last_frame) = (Salts::default(), self.end());
        self.withdrawn = Some(WithdrawnGroup { salts, base_frame, last_frame, proposal });
    }

    fn learn_verdict(&mut self, broken: Option<Break>) -> Option<()> {
        let Proposal { last_frame, is_accepted, .. } = self.proposal.take()?;
        let (is_accepted, index) = (is_accepted?, self.log.len() as u64);
        match &mut self.withdrawn {
            Some(group) if matches!(group.proposal, WithdrawnProposal::Undecided { .. }) => {
                let is_early = broken == Some(Break::CommitEndsBeforeItIsVisible);
                let index = if is_early { 0 } else { index };
                let accepted = WithdrawnProposal::Accepted { index, last_frame };
                group.proposal =
                    if is_accepted { accepted } else { WithdrawnProposal::NotCommitted };
            }
            Some(_) => {}
            None if is_accepted => {
                self.base_frame = (last_frame < self.end()).then_some(last_frame);
                self.visible_index = index;
            }
            None => self.withdraw(self.base_frame?, broken),
        }
        Some(())
    }

    fn continue_writer(&mut self, at: usize, broken: Option<Break>) -> Option<Writer> {
        let (request, frame) = match self.writers[at] {
            Writer::Waiting(request, frame) => (request, frame),
            Writer::RolledBack(frame) => {
                if frame == self.end() {
                    self.show(self.pages_at(frame));
                }
                return Some(Writer::Done);
            }
            _ => return None,
        };
        let verdict = match (request, broken) {
            (FrameRequest::Commit, Some(Break::CommitDoesNotWait)) => FrameAnswer::Proceed,
            (FrameRequest::Rollback, Some(Break::RollbackEndsBeforeTheUndo)) => {
                self.verdict(FrameRequest::Query, frame)
            }
            _ => self.verdict(request, frame),
        };
        let is_indeterminate =
            self.withdrawn.is_some_and(|it| it.proposal == WithdrawnProposal::Indeterminate);
        match verdict {
            FrameAnswer::Wait => None,
            _ if request == FrameRequest::Rollback => Some(Writer::RolledBack(frame)),
            FrameAnswer::Proceed => {
                let entries = &self.log[..self.visible_index as usize];
                self.has_missed_its_own_row |=
                    self.withdrawn.is_some_and(|it| frame > it.base_frame)
                        && entries.len() < self.log.len();
                Some(Writer::Acknowledged)
            }
            FrameAnswer::Withdrawn if is_indeterminate => Some(Writer::Indeterminate),
            FrameAnswer::Withdrawn => Some(Writer::Failed),
        }
    }

    fn read(&mut self, broken: Option<Break>) -> Option<Reader> {
        let Reader::Reading(end, first) = self.reader else {
            return (self.reader == Reader::New).then(|| Reader::Reading(self.end(), None));
        };
        let page = usize::from(first.is_some());
        let as_of = match (self.verdict(FrameRequest::Read, self.frame_of(page, end)), broken) {
            (FrameAnswer::Proceed, _)
            | (FrameAnswer::Wait, Some(Break::ReadDoesNotWait))
            | (FrameAnswer::Withdrawn, Some(Break::ReadGetsTheWithdrawnPage)) => end,
            (FrameAnswer::Withdrawn, _) => self.withdrawn?.base_frame,
            (FrameAnswer::Wait, _) => return None,
        };
        let value = self.pages_at(as_of)[page];
        let Some(first) = first else { return Some(Reader::Reading(end, Some(value))) };
        self.show([first, value]);
        Some(Reader::Done)
    }
}

struct Groups(Option<Break>);

impl Model for Groups {
    type State = World;
    type Action = Action;

    fn init_states(&self) -> Vec<World> {
        vec![World::default()]
    }

    fn actions(&self, _: &World, actions: &mut Vec<Action>) {
        for at in 0..WRITERS {
            actions.extend([Action::Lock(at), Action::Query(at), Action::Continue(at)]);
            actions.extend(
                [FrameRequest::Commit, FrameRequest::Rollback].map(|it| Action::Unlock(at, it)),
            );
        }
        actions.extend([
            Action::Read,
            Action::Propose,
            Action::Decide(true),
            Action::Decide(false),
        ]);
        actions.extend([Action::LearnVerdict, Action::Withdraw, Action::TimeOut]);
        actions.extend([Action::Undo, Action::Apply]);
    }

    fn next_state(&self, world: &World, action: Action) -> Option<World> {
        let mut next = world.clone();
        let is_locked = world.writers.contains(&Writer::Writing);
        let pending_base = world.base_frame.filter(|_| world.withdrawn.is_none());
        match action {
            // No commit joins a group after a withdrawal, until the WAL is restarted.
            Action::Lock(at)
                if world.writers[at] == Writer::New && !is_locked && world.withdrawn.is_none() =>
            {
                next.writers[at] = Writer::Writing;
            }
            Action::Query(at) if world.writers[at] == Writer::Writing => {
                let verdict = world.verdict(FrameRequest::Query, world.end());
                if verdict == FrameAnswer::Proceed || self.0 == Some(Break::QueryDoesNotWait) {
                    next.show(world.pages_at(world.end()));
                }
            }
            Action::Unlock(at, request) if world.writers[at] == Writer::Writing => {
                if request == FrameRequest::Commit {
                    // The gate dooms the writer of a withdrawn group.
                    world.withdrawn.is_none().then_some(())?;
                    next.base_frame.get_or_insert(world.end());
                    next.wal.push((at % 2, at as u8 + 1));
                }
                next.writers[at] = Writer::Waiting(request, next.end());
            }
            Action::Continue(at) => next.writers[at] = next.continue_writer(at, self.0)?,
            Action::Read => next.reader = next.read(self.0)?,
            Action::Propose if world.proposal.is_none() => {
                let frames = &world.wal[pending_base? as usize..];
                next.proposal = Some(Proposal {
                    last_frame: world.end(),
                    writers: frames.iter().map(|(_, writer)| *writer).collect(),
                    is_accepted: None,
                });
            }
            Action::Decide(is_accepted) => {
                let proposal = next.proposal.as_mut().filter(|it| it.is_accepted.is_none())?;
                proposal.is_accepted = Some(is_accepted);
                if is_accepted {
                    // A snapshot may end with any commit of the entry, which makes all of them durable.
                    let base =
                        world.withdrawn.map_or(world.base_frame, |it| Some(it.base_frame))?;
                    let states = (base + 1..=proposal.last_frame).map(|end| world.pages_at(end));
                    next.log.extend(states);
                    next.committed.extend(&proposal.writers);
                }
            }
            Action::LearnVerdict => next.learn_verdict(self.0)?,
            Action::Withdraw => next.withdraw(pending_base?, self.0),
            Action::TimeOut => {
                let group = next.withdrawn.as_mut()?;
                matches!(group.proposal, WithdrawnProposal::Undecided { .. }).then_some(())?;
                group.proposal = WithdrawnProposal::Indeterminate;
            }
            Action::Undo if world.is_refused() && !is_locked => {
                let base_frame = next.base_frame.take()?;
                next.append(world.pages_at(base_frame));
            }
            Action::Apply
                if world.base_frame.is_none()
                    && world.proposal.is_none()
                    && world.visible_index < world.log.len() as u64 =>
            {
                next.append(*world.log.last()?);
                next.visible_index = world.log.len() as u64;
            }
            _ => return None,
        }
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        fn are_in_log(world: &World, state: Writer, is_in_log: bool) -> bool {
            let mut writers = (1..).zip(world.writers).filter(|(_, writer)| *writer == state);
            writers.all(|(number, _)| world.committed.contains(&number) == is_in_log)
        }
        vec![
            Property::always(NO_LOST_ACK, |_, world: &World| {
                are_in_log(world, Writer::Acknowledged, true) && !world.has_missed_its_own_row
            }),
            Property::always(ROLLED_BACK, |_, world| are_in_log(world, Writer::Failed, false)),
            Property::always(NO_LOST_ROW, |_, world: &World| !world.has_seen_a_lost_row),
            Property::always(READERS_GO_ON, |_, world: &World| {
                let waits = |frame| world.verdict(FrameRequest::Read, frame) == FrameAnswer::Wait;
                world.withdrawn.is_none() || !(1..=world.end()).any(waits)
            }),
            Property::sometimes("two commits share a proposal", |_, world: &World| {
                world.proposal.as_ref().is_some_and(|proposal| proposal.writers.len() > 1)
            }),
            Property::sometimes("a withdrawn commit succeeds after all", |_, world: &World| {
                world.withdrawn.is_some_and(|it| it.base_frame == 0)
                    && world.writers.contains(&Writer::Acknowledged)
            }),
        ]
    }
}

#[test]
fn groups_keep_the_promises_of_single_commits() {
    Groups(None).checker().spawn_bfs().join().assert_properties();
}

#[test]
fn each_rule_of_the_groups_is_needed() {
    for (broken, promise) in [
        (Break::CommitDoesNotWait, NO_LOST_ACK),
        (Break::CommitEndsBeforeItIsVisible, NO_LOST_ACK),
        (Break::WithdrawalFailsAProposedCommit, ROLLED_BACK),
        (Break::ReadDoesNotWait, NO_LOST_ROW),
        (Break::QueryDoesNotWait, NO_LOST_ROW),
        (Break::ReadGetsTheWithdrawnPage, NO_LOST_ROW),
        (Break::RollbackEndsBeforeTheUndo, NO_LOST_ROW),
    ] {
        let search = Groups(Some(broken)).checker().spawn_bfs().join();
        assert!(search.discovery(promise).is_some(), "{broken:?} does not break: {promise}");
    }
}
