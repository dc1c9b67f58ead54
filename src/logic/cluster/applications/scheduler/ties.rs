//! Keeps applications that are *tied* to each other on one machine, such as a proxy and the service behind it.
//!
//! A *guard*, the process that supervises an application on one machine, reports its application's ties to the leader.
//! Only the [`Scheduler`]'s memory has them. A tie holds in both directions, and through other applications, so ties
//! form *groups*. The other members of an application's group are its *partners*.
//!
//! The [`Scheduler`] is the leader's state machine that places applications, from the guards' reports. An application
//! runs on the node that has its [`Grant`], the right to run it. A lower `epoch` means an older grant, and `is_ready`
//! says that the application passes its health check and serves clients. `can_run` says that an application runs on a
//! node, or could move there now. [`Ties::partners`] finds a group, which moves in three cases:
//!
//! 1. One application is moved, and its partners go along (`partner_moves`).
//! 2. The grants are on different nodes. The later ones follow the oldest (`node_to_reunite_group`).
//! 3. A partner is *blocked*: it cannot run where the group is. The application with the oldest grant then moves to a
//!    node that suits them (`node_for_blocked_partners`), and the others follow.
//!
//! # Rules
//!
//! - **Tied applications share a machine.** They get their grants on one machine, which is chosen for all of them. If
//!   two grants differ nevertheless, the later one moves. Without this, the proxy fails over to B and the wiki to C,
//!   where the proxy cannot reach it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::{Scheduler, step_change};
use crate::cluster::applications::application::FAILURES_MAX;
use crate::cluster::applications::{
    Application, ApplicationChange, Applications, Goal, Grant, Move, Step,
};
use litefs_py_base::NodeId;

/// A group leaves a machine on which one of its applications has been unable to start for this long.
const BLOCKED_DELAY: Duration = Duration::from_secs(10);

/// For each application, the names of those to which its guards have tied it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(super) struct Ties {
    by_name: BTreeMap<String, BTreeSet<String>>,
}

/// The other applications of a group, without those that are stopped or run on every machine.
pub(super) struct Partners<'a> {
    /// Each partner with its name.
    pub all: Vec<(&'a String, &'a Application)>,
}

impl Ties {
    /// Records the ties that a guard of the application `name` has reported.
    pub fn record(&mut self, name: &str, tied_to: &BTreeSet<String>) {
        if tied_to.is_empty() {
            self.by_name.remove(name);
        } else {
            self.by_name.insert(name.to_owned(), tied_to.clone());
        }
    }

    pub fn forget_removed(&mut self, apps: &Applications) {
        self.by_name.retain(|name, _| apps.get(name).is_some());
    }

    /// Finds the partners of an application, by following the ties in both directions.
    pub fn partners<'a>(&self, apps: &'a Applications, name: &str) -> Partners<'a> {
        // An application that runs on every machine needs no partners, and is nobody's partner.
        let mut group = BTreeSet::from([name]);
        let mut unvisited = if apps.get(name).is_some_and(Application::runs_on_every_machine) {
            Vec::new()
        } else {
            vec![name]
        };
        while let Some(member) = unvisited.pop() {
            let outgoing = self.by_name.get(member).into_iter().flatten();
            let incoming = self.by_name.iter().filter(|(_, tied_to)| tied_to.contains(member));
            for other in outgoing.chain(incoming.map(|(other, _)| other)) {
                if apps.get(other).is_some() && group.insert(other) {
                    unvisited.push(other);
                }
            }
        }
        let is_partner = |(other, application): &(&String, &Application)| {
            *other != name
                && group.contains(other.as_str())
                && application.goal == Goal::Run
                && !application.runs_on_every_machine()
        };
        Partners { all: apps.all().filter(is_partner).collect() }
    }
}

impl<'a> Partners<'a> {
    /// Returns the partners that have a grant and have not been told to give it up, each with its name and its grant.
    pub fn running(&self) -> impl Iterator<Item = (&'a String, &'a Application, Grant)> {
        let running = self.all.iter().filter(|(_, application)| !application.must_give_up_grant());
        running.filter_map(|(name, application)| Some((*name, *application, application.grant?)))
    }

    /// Returns the oldest grant of the [running](Self::running) partners.
    pub fn oldest_grant(&self) -> Option<Grant> {
        self.running().map(|(_, _, grant)| grant).min_by_key(|grant| grant.epoch)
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
        let partners = self.ties.partners(apps, name);
        let elsewhere = partners.running().filter(|(_, _, grant)| grant.node != planned.to);
        elsewhere
            .map(|(name, partner, _)| step_change(name, partner, Step::Move(planned)))
            .collect()
    }

    /// Returns the node to which a running application, which has `grant`, has to move so that its whole group runs on
    /// one machine. Returns `None` if it stays.
    pub(super) fn node_to_reunite_group(
        &self,
        now: Duration,
        apps: &Applications,
        name: &str,
        application: &Application,
        grant: Grant,
        partners: &Partners<'_>,
    ) -> Option<NodeId> {
        // If a partner has an older grant, follow that. The two can be on different nodes because they were decided at
        // the same time, or because the tie is new.
        if let Some(older) = partners.oldest_grant().filter(|older| older.epoch < grant.epoch) {
            let follows = older.node != grant.node
                && self.can_run(now, name, application, older.node)
                && self.can_partners_follow(now, partners, older.node);
            return follows.then_some(older.node);
        }

        self.node_for_blocked_partners(now, apps, name, application, grant, partners)
    }

    /// Returns a node to which the application with its group's oldest grant should take the group, because some
    /// partners cannot run on the present one. Returns `None` if all can, or no node is better.
    fn node_for_blocked_partners(
        &self,
        now: Duration,
        apps: &Applications,
        name: &str,
        application: &Application,
        grant: Grant,
        partners: &Partners<'_>,
    ) -> Option<NodeId> {
        let blocked: Vec<_> = partners
            .all
            .iter()
            .filter(|(partner_name, partner)| {
                self.is_blocked_on(now, partner_name, partner, grant.node)
            })
            .collect();
        let (_, first_blocked) = blocked.first()?;
        // The application chooses among its *standbys*, the other nodes that may run it. It wants one whose guard is
        // available, and reports no *fault*: the machine is not cut off, and its disk works.
        let suits_application =
            |node| !self.has_fault(name, node) && self.is_available(now, name, node);
        // The blocked partners have to be able to run there. Nodes on which the first of them has failed are skipped.
        // That alone keeps the group from moving for ever, because each further failure rules out another node.
        let suits_blocked_partners = |node| {
            first_blocked.failures_on(node) == 0
                && blocked
                    .iter()
                    .all(|(partner_name, partner)| self.can_run(now, partner_name, partner, node))
        };
        apps.standbys(application).into_iter().find(|node| {
            suits_application(*node)
                && suits_blocked_partners(*node)
                && self.can_partners_follow(now, partners, *node)
        })
    }

    /// Whether a partner cannot run on `node`, where its group is. Either it keeps failing there, or it cannot start
    /// there, and its grant (or the lack of one) has not changed for [`BLOCKED_DELAY`].
    fn is_blocked_on(
        &self,
        now: Duration,
        name: &str,
        partner: &Application,
        node: NodeId,
    ) -> bool {
        let has_waited = self.grant_periods.get(name).is_some_and(|period| {
            period.grant == partner.grant && now.saturating_sub(period.since) >= BLOCKED_DELAY
        });
        let works_there = partner.grant.is_some_and(|grant| grant.node == node && grant.is_ready);
        let keeps_failing_there = !works_there && partner.failures_on(node) >= FAILURES_MAX;
        keeps_failing_there || (has_waited && !self.can_run(now, name, partner, node))
    }

    /// Whether all partners that serve clients now could run on this node.
    pub(super) fn can_partners_follow(
        &self,
        now: Duration,
        partners: &Partners<'_>,
        node: NodeId,
    ) -> bool {
        self.partner_unable_to_follow(now, partners, node).is_none()
    }

    /// Returns the name of a partner that serves clients now, and could not run on this node.
    pub(super) fn partner_unable_to_follow<'a>(
        &self,
        now: Duration,
        partners: &Partners<'a>,
        node: NodeId,
    ) -> Option<&'a String> {
        let mut serving = partners.running().filter(|(_, _, grant)| grant.is_ready);
        serving
            .find(|(name, partner, _)| !self.can_run(now, name, partner, node))
            .map(|(name, ..)| name)
    }
}
