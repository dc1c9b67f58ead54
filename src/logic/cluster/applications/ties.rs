//! Rule 121: applications that are tied to each other run on one machine, so that a failover does not separate them.
//!
//! The guards report their ties, and only the scheduler's memory has them. A tie holds in both directions, and through
//! other applications.

use std::collections::{BTreeMap, BTreeSet};

use super::table::{Application, ApplicationChange, Applications, Goal, Grant, Move, Step};

/// The applications that each one has named.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(super) struct Ties(BTreeMap<String, BTreeSet<String>>);

/// The other applications of a group, without those that are stopped.
pub(super) struct Partners<'a>(pub Vec<(&'a String, &'a Application)>);

impl Ties {
    pub fn note(&mut self, name: &str, with: &BTreeSet<String>) {
        if with.is_empty() {
            self.0.remove(name);
        } else {
            self.0.insert(name.to_owned(), with.clone());
        }
    }

    pub fn forget_removed(&mut self, all: &Applications) {
        self.0.retain(|name, _| all.get(name).is_some());
    }

    pub fn partners<'a>(&self, all: &'a Applications, name: &str) -> Partners<'a> {
        let mut group = BTreeSet::from([name]);
        // An application that runs on every machine is wherever the others are.
        let is_tied = all.get(name).is_none_or(|application| application.instances.is_none());
        let mut waiting = Vec::from_iter(is_tied.then_some(name));
        while let Some(member) = waiting.pop() {
            let named = self.0.get(member).into_iter().flatten();
            let naming = self.0.iter().filter(|(_, with)| with.contains(member));
            for other in named.chain(naming.map(|(other, _)| other)) {
                if all.get(other).is_some() && group.insert(other) {
                    waiting.push(other);
                }
            }
        }
        let is_partner = |(other, application): &(&String, &Application)| {
            *other != name
                && group.contains(other.as_str())
                && application.goal == Goal::Run
                && application.instances.is_none()
        };
        Partners(all.all().filter(is_partner).collect())
    }
}

impl<'a> Partners<'a> {
    /// The partners that have a grant and are not about to release it.
    pub fn settled(&self) -> impl Iterator<Item = (&'a String, &'a Application, Grant)> {
        let staying = self.0.iter().filter(|(_, application)| !application.is_ending());
        staying.filter_map(|(name, application)| Some((*name, *application, application.grant?)))
    }

    /// The oldest grant decides where the group runs.
    pub fn oldest_grant(&self) -> Option<Grant> {
        self.settled().map(|(_, _, grant)| grant).min_by_key(|grant| grant.epoch)
    }

    /// The changes that take the partners along with a move.
    pub fn follow(&self, planned: Move) -> Vec<ApplicationChange> {
        let elsewhere = self.settled().filter(|(_, _, grant)| grant.node != planned.to);
        let step = |(name, application, _): (&String, &Application, _)| ApplicationChange::Step {
            name: name.clone(),
            base: application.index,
            step: Step::Move(planned),
        };
        elsewhere.map(step).collect()
    }
}
