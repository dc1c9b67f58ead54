//! Keeps applications that are *tied* to each other on one machine, such as a proxy and the service behind it.
//!
//! A *guard*, the process that supervises an application on one machine, reports its application's ties to the leader.
//! Only the [`Scheduler`]'s memory has them. A tie holds in both directions, and through other applications, so ties
//! form *groups*. The other members of an application's group are its *partners*. An application runs on the node that
//! has its [`Grant`], so the scheduler consults this file whenever it gives or moves one.
//!
//! # Rules
//!
//! - **Tied applications share a machine.** They get their grants on one machine, which is chosen for all of them. If
//!   two grants differ nevertheless, the later one moves. Without this, the proxy fails over to B and the wiki to C,
//!   where the proxy cannot reach it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::Scheduler;
use crate::cluster::applications::table::{
    Application, ApplicationChange, Applications, FAILURES_MAX, Goal, Grant, Move, Step,
};
use litefs_py_base::NodeId;

/// A group leaves a machine on which one of its applications has been unable to start for this long.
const STRANDED_DELAY: Duration = Duration::from_secs(10);

/// For each application, the names of those to which its guards have tied it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(super) struct Ties(BTreeMap<String, BTreeSet<String>>);

/// The other applications of a group with their names, without those that are stopped.
pub(super) struct Partners<'a>(pub Vec<(&'a String, &'a Application)>);

impl Ties {
    /// Records the ties that a guard of the application `name` has reported.
    pub fn note(&mut self, name: &str, with: &BTreeSet<String>) {
        if with.is_empty() {
            self.0.remove(name);
        } else {
            self.0.insert(name.to_owned(), with.clone());
        }
    }

    pub fn forget_removed(&mut self, apps: &Applications) {
        self.0.retain(|name, _| apps.get(name).is_some());
    }

    /// Finds the partners of an application, by following the ties in both directions.
    pub fn partners<'a>(&self, apps: &'a Applications, name: &str) -> Partners<'a> {
        let mut group = BTreeSet::from([name]);
        // An application that runs on every machine is wherever the others are.
        let is_tied = apps.get(name).is_none_or(|application| application.instances.is_none());
        let mut waiting = Vec::from_iter(is_tied.then_some(name));
        while let Some(member) = waiting.pop() {
            let named = self.0.get(member).into_iter().flatten();
            let naming = self.0.iter().filter(|(_, with)| with.contains(member));
            for other in named.chain(naming.map(|(other, _)| other)) {
                if apps.get(other).is_some() && group.insert(other) {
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
        Partners(apps.all().filter(is_partner).collect())
    }
}

impl<'a> Partners<'a> {
    /// Returns the partners that have a grant and are not about to release it.
    pub fn settled(&self) -> impl Iterator<Item = (&'a String, &'a Application, Grant)> {
        let staying = self.0.iter().filter(|(_, application)| !application.is_ending());
        staying.filter_map(|(name, application)| Some((*name, *application, application.grant?)))
    }

    /// Returns the oldest grant of a settled partner, which decides where the group runs.
    pub fn oldest_grant(&self) -> Option<Grant> {
        self.settled().map(|(_, _, grant)| grant).min_by_key(|grant| grant.epoch)
    }

    /// Returns the changes that take the partners along with a move.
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

impl Scheduler {
    /// Returns the changes that take an application's partners along with its move.
    pub fn partner_moves(
        &self,
        apps: &Applications,
        name: &str,
        planned: Move,
    ) -> Vec<ApplicationChange> {
        self.ties.partners(apps, name).follow(planned)
    }

    /// Returns the node to which a running application has to move so that its whole group runs on one machine, or
    /// `None` if it stays. It follows an older grant of a partner. The application with the oldest grant moves only if
    /// a partner is *stranded*, which means that it cannot run on this machine.
    pub(super) fn node_for_group(
        &self,
        now: Duration,
        apps: &Applications,
        name: &str,
        application: &Application,
        grant: Grant,
        partners: &Partners<'_>,
    ) -> Option<NodeId> {
        // The grants can differ because two were decided at the same time, or because the tie is new.
        if let Some(older) = partners.oldest_grant().filter(|older| older.epoch < grant.epoch) {
            let follows = older.node != grant.node
                && self.can_run(now, name, application, older.node)
                && self.unable_partner(now, partners, older.node).is_none();
            return follows.then_some(older.node);
        }
        let is_stranded = |(other, partner): &&(&String, &Application)| {
            let has_waited = self.grant_periods.get(*other).is_some_and(|period| {
                period.grant == partner.grant && now.saturating_sub(period.since) >= STRANDED_DELAY
            });
            let works_here =
                partner.grant.is_some_and(|theirs| theirs.node == grant.node && theirs.is_ready);
            let fails_here = !works_here && partner.failures_on(grant.node) >= FAILURES_MAX;
            fails_here || (has_waited && !self.can_run(now, other, partner, grant.node))
        };
        let (_, stranded) = partners.0.iter().find(is_stranded)?;
        // Each machine is tried once, so an application that fails everywhere does not keep the others moving.
        apps.standbys(application).into_iter().find(|node| {
            stranded.failures_on(*node) == 0
                && !self.has_fault(name, *node)
                && self.is_available(now, name, *node)
                && self.unable_partner(now, partners, *node).is_none()
                && partners
                    .0
                    .iter()
                    .filter(is_stranded)
                    .all(|(other, partner)| self.can_run(now, other, partner, *node))
        })
    }

    /// Returns the name of a running partner that could not follow to this node.
    pub(super) fn unable_partner<'a>(
        &self,
        now: Duration,
        partners: &Partners<'a>,
        node: NodeId,
    ) -> Option<&'a String> {
        let mut running = partners.settled().filter(|(_, _, grant)| grant.is_ready);
        running
            .find(|(name, partner, _)| !self.can_run(now, name, partner, node))
            .map(|(name, ..)| name)
    }
}
