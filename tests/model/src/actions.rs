//! What can happen next. Actions are named as the functions of the program.

use stateright::{Model, Property};

use crate::application::Habit;
use crate::breaks::Break;
use crate::properties;
use crate::world::{App, Bounds, Message, World, id_of};
use litefs_py_base::TransactionId;
use litefs_py_logic::cluster::Command;
use litefs_py_logic::gate::cluster_lock::ClusterLock;
use litefs_py_logic::gate::{Mode, Phase};

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Action {
    BeginRead(usize),
    LastCheckpoint(usize),
    RemoveWal(usize),
    HideChanges(usize),
    RemoveChanges(usize),
    AskToWrite(usize),
    LockWaitOver(usize),
    WishOver(usize),
    AskLeader(usize),
    ReservationOver(usize),
    Commit(usize),
    Unlock(usize),
    Die(usize),
    Drive(usize, TransactionId),
    TimeOut(usize, TransactionId),
    ApplyQueued(usize),
    Tick(usize),
    NodeLost(usize, usize),
    Deliver(Message),
    DeliverAgain(Message),
    Campaign(usize, usize),
    AppendEntries(usize, usize),
    Flush(usize),
    Apply(usize),
    Crash(usize),
}

/// A cluster of some size, whole or broken in one place.
#[derive(Debug, Clone)]
pub struct Cluster {
    pub bounds: Bounds,
    pub broken: Option<Break>,
}

impl World {
    fn actions_of_application(&self, node: usize, actions: &mut Vec<Action>) {
        let Self { left, .. } = self;
        let state = &self.nodes[node];
        let database = &state.database;
        if state.app == App::Idle && state.habit == Habit::LeavesWal && !database.gate.has_writer()
        {
            actions.push(Action::LastCheckpoint(node));
        }
        match state.app {
            App::EndingWal(_) => actions.push(Action::RemoveWal(node)),
            App::Reading => actions.push(Action::AskToWrite(node)),
            App::Idle if state.habit.mode() == Mode::Rollback => {
                if left.transactions > 0 && self.is_open_to_readers(node) {
                    actions.push(Action::BeginRead(node));
                }
            }
            App::Idle if left.transactions > 0 && database.gate.hold.is_none() => {
                actions.push(Action::AskToWrite(node));
            }
            App::Waiting if left.retreats > 0 => actions.push(Action::LockWaitOver(node)),
            App::Writing => {
                let doomed = database.gate.hold.is_some_and(|hold| hold.phase == Phase::Doomed);
                if left.transactions > 0 || doomed {
                    actions.push(Action::Commit(node));
                }
                if left.retreats > 0 {
                    actions.push(Action::Unlock(node));
                }
            }
            App::Answered => {
                actions.push(Action::Unlock(node));
                let hold = database.gate.hold.filter(|hold| hold.application().is_some());
                let goes_on = state.habit.is_exclusive() && hold.is_some();
                if (goes_on || self.is(Break::TwoTransactionsAHold)) && left.transactions > 0 {
                    actions.push(Action::Commit(node));
                }
            }
            App::Idle | App::Waiting | App::Committing => {}
        }
        if left.deaths > 0 && state.app != App::Idle {
            actions.push(Action::Die(node));
        }
    }

    fn actions_of_database(&self, node: usize, actions: &mut Vec<Action>) {
        let state = &self.nodes[node];
        match state.database.gate.cluster_lock {
            ClusterLock::Asking { .. } => {
                if state.database.calling.is_some() && self.left.repeats > 0 {
                    actions.push(Action::AskLeader(node));
                }
                if self.left.retreats > 0 && state.app != App::Waiting {
                    actions.push(Action::WishOver(node));
                }
            }
            ClusterLock::Held(_) if self.is_reserved_and_recalled(node) => {
                actions.push(Action::ReservationOver(node));
            }
            ClusterLock::Held(_) | ClusterLock::None => {}
        }
        for (id, waiting) in &state.waiting {
            let first = waiting.sent < state.raft.term && state.leads(node);
            let again = waiting.sent == state.raft.term && self.left.repeats > 0;
            if first || again {
                actions.push(Action::Drive(node, *id));
            }
            if self.left.timeouts > 0 && !waiting.timed_out {
                actions.push(Action::TimeOut(node, *id));
            }
        }
        if state.database.to_hide {
            actions.push(Action::HideChanges(node));
        }
        if state.database.to_remove {
            actions.push(Action::RemoveChanges(node));
        }
        if self.may_apply_queued(node) {
            actions.push(Action::ApplyQueued(node));
        }
    }

    fn actions_of_leader(&self, node: usize, actions: &mut Vec<Action>) {
        let Some(reign) = &self.nodes[node].reign else { return };
        let hearing = !reign.table.status().unreported.is_empty();
        if reign.table.next_tick().is_some() && (!hearing || self.left.lost > 0) {
            actions.push(Action::Tick(node));
        }
        if self.left.lost > 0 {
            for other in (0..self.nodes.len()).filter(|other| *other != node) {
                actions.push(Action::NodeLost(node, other));
            }
        }
    }

    fn actions_of_raft(&self, node: usize, writers: usize, actions: &mut Vec<Action>) {
        let state = &self.nodes[node];
        let raft = &state.raft;
        let others = || (0..self.nodes.len()).filter(move |other| *other != node);
        if state.leads(node) {
            for other in others().filter(|other| self.has_entries_for(node, *other, writers)) {
                actions.push(Action::AppendEntries(node, other));
            }
        } else if self.left.elections > 0 {
            for voter in others().filter(|voter| self.may_vote(*voter, node)) {
                actions.push(Action::Campaign(node, voter));
            }
        }
        if raft.flushed < raft.log.len()
            && (state.leads(node) || !self.is(Break::AcknowledgesUnflushed))
        {
            actions.push(Action::Flush(node));
        }
        // Nobody looks at what a node without an application has applied, unless it leads.
        let watched = node < writers || state.leads(node);
        if watched && state.applied() < raft.committed.min(raft.flushed).min(raft.log.len()) {
            actions.push(Action::Apply(node));
        }
        if self.left.crashes > 0 {
            actions.push(Action::Crash(node));
        }
    }

    fn deliver(&mut self, message: &Message) {
        match *message {
            Message::Propose { to, term, id, abandon } => {
                let command =
                    if abandon { Command::Abandon { id }.into() } else { self.made[&id].clone() };
                self.arbiter_propose(to, term, command);
            }
            Message::Lock { to, term, from, ticket, call } => {
                self.request(to, term, from, ticket, call);
            }
            Message::Granted { to, term, ticket, call, index } => {
                self.answered(to, term, ticket, call, index);
            }
            Message::Unlock { to, term, from, ticket } => self.release(to, term, from, ticket),
            Message::Recall { to, term, ticket } => self.recalled(to, term, ticket),
            Message::Held { to, term, from } => {
                let ticket = self.held_from(to, term);
                self.network.insert(Message::HeldAnswer { to: from, term, from: to, ticket });
            }
            Message::HeldAnswer { to, term, from, ticket } => self.heard(to, term, from, ticket),
        }
    }

    /// Steps that differ from their delay only by what the network may delay as well. (A leader's
    /// own proposal has no network on its way: it is a step of its own.)
    fn do_at_once(&mut self, bounds: &Bounds) {
        for node in 0..bounds.writers {
            let state = &self.nodes[node];
            let term = state.raft.term;
            let Some(leader) = state.raft.leader else { continue };
            let ids: Vec<TransactionId> = state
                .waiting
                .iter()
                .filter(|(_, waiting)| waiting.sent < term && leader != node)
                .map(|(id, _)| *id)
                .collect();
            let asking = matches!(state.database.gate.cluster_lock, ClusterLock::Asking { .. });
            let heard = leader != node || state.reign.is_some();
            if asking && heard && state.database.calling.is_none_or(|(of, _)| of < term) {
                self.ask_leader(node);
            }
            for id in ids {
                self.drive(node, id);
            }
        }
        for node in 0..self.nodes.len() {
            // Without a crash, the only visible effect of a flush is to delay the quorum.
            if self.left.crashes == 0 && self.nodes[node].leads(node) {
                self.flush(node);
            }
            if bounds.applies_at_once && self.may_apply_queued(node) {
                self.apply_queued(node);
            }
        }
        // A node without an application holds no lock.
        let idle: Vec<Message> = self
            .network
            .iter()
            .filter(|message| matches!(message, Message::Held { to, .. } if *to >= bounds.writers))
            .cloned()
            .collect();
        for message in idle {
            self.network.remove(&message);
            if let Message::Held { to, term, from } = message {
                self.heard(from, term, to, None);
            }
        }
    }

    /// A request that comes before the leader is ready is made again until it is.
    fn may_deliver(&self, message: &Message) -> bool {
        match message {
            Message::Lock { to, term, .. } => {
                self.nodes[*to].reign.as_ref().is_some_and(|reign| reign.term == *term)
            }
            _ => true,
        }
    }

    /// Messages that can change nothing any more: without them there are fewer worlds to look at.
    fn forget_the_useless(&mut self) {
        if self.is(Break::NotFenced) {
            return;
        }
        let nodes = &self.nodes;
        self.network.retain(|message| match message {
            // Only a leader of that very term looks at these.
            Message::Propose { to, term, .. }
            | Message::Lock { to, term, .. }
            | Message::Unlock { to, term, .. } => nodes[*to].raft.term <= *term,
            Message::HeldAnswer { to, term, from, ticket } => {
                nodes[*to].reign.as_ref().is_some_and(|reign| {
                    let unheard = || reign.table.status().unreported.contains(&id_of(*from));
                    reign.term == *term && (ticket.is_some() || unheard())
                })
            }
            Message::Granted { to, term, ticket, call, .. } => {
                let database = &nodes[*to].database;
                database.calling == Some((*term, *call))
                    && database.gate.cluster_lock == (ClusterLock::Asking { ticket: *ticket })
            }
            Message::Recall { to, term, ticket } => {
                let lock = nodes[*to].database.gate.cluster_lock;
                nodes[*to].raft.term <= *term
                    || lock == ClusterLock::Asking { ticket: *ticket }
                    || matches!(lock, ClusterLock::Held(held) if held.ticket == *ticket)
            }
            Message::Held { .. } => true,
        });
    }

    pub fn step(&mut self, action: Action) {
        match action {
            Action::BeginRead(node) => self.begin_read(node),
            Action::LastCheckpoint(node) => self.last_checkpoint(node),
            Action::RemoveWal(node) => self.remove_wal(node),
            Action::HideChanges(node) => self.hide_changes(node),
            Action::RemoveChanges(node) => self.remove_changes(node),
            Action::AskToWrite(node) => self.ask_to_write(node),
            Action::LockWaitOver(node) => self.lock_wait_over(node),
            Action::WishOver(node) => self.wish_over(node),
            Action::AskLeader(node) => self.ask_leader(node),
            Action::ReservationOver(node) => self.reservation_over(node),
            Action::Commit(node) => self.commit(node),
            Action::Unlock(node) => self.unlock(node),
            Action::Die(node) => self.die(node),
            Action::Drive(node, id) => self.drive(node, id),
            Action::TimeOut(node, id) => self.time_out(node, id),
            Action::ApplyQueued(node) => self.apply_queued(node),
            Action::Tick(node) => self.tick(node),
            Action::NodeLost(leader, node) => self.node_lost(leader, node),
            Action::Deliver(message) => {
                self.network.remove(&message);
                self.deliver(&message);
            }
            Action::DeliverAgain(message) => {
                self.left.repeats -= 1;
                self.deliver(&message);
            }
            Action::Campaign(node, voter) => self.campaign(node, voter),
            Action::AppendEntries(leader, follower) => self.append_entries(leader, follower),
            Action::Flush(node) => self.flush(node),
            Action::Apply(node) => self.apply(node),
            Action::Crash(node) => self.crash(node),
        }
    }
}

impl Model for Cluster {
    type State = World;
    type Action = Action;

    fn init_states(&self) -> Vec<World> {
        vec![World::at_rest(&self.bounds, self.broken)]
    }

    fn actions(&self, world: &World, actions: &mut Vec<Action>) {
        for node in 0..world.nodes.len() {
            if node < self.bounds.writers {
                world.actions_of_application(node, actions);
                world.actions_of_database(node, actions);
            }
            world.actions_of_leader(node, actions);
            world.actions_of_raft(node, self.bounds.writers, actions);
        }
        for message in world.network.iter().filter(|message| world.may_deliver(message)) {
            actions.push(Action::Deliver(message.clone()));
            // The caller repeats a lost call. Answers, and the one question of a new leader, are not repeated.
            let once = matches!(
                message,
                Message::Held { .. } | Message::HeldAnswer { .. } | Message::Granted { .. }
            );
            if world.left.repeats > 0 && !once {
                actions.push(Action::DeliverAgain(message.clone()));
            }
        }
    }

    fn next_state(&self, world: &World, action: Action) -> Option<World> {
        let mut next = world.clone();
        next.step(action);
        next.do_at_once(&self.bounds);
        next.forget_the_useless();
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        properties::all()
    }

    fn within_boundary(&self, world: &World) -> bool {
        world.nodes.iter().all(|node| node.tickets <= self.bounds.tickets)
    }
}
