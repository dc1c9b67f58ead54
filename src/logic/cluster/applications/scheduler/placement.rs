//! Chooses the node on which an application runs: for its next start, and for a move while it is running.
//!
//! The [`Scheduler`] runs on the Raft leader. `apps` is the log's state of all applications, and the scheduler adds
//! the last report of each *guard*, the process that supervises an application on one machine. The *holder* is the node
//! with the *grant*, the right to run the application. Three questions are answered here:
//!
//! 1. Which node gets the next grant? [`Scheduler::choose_node`] takes the one with the least [`Drawbacks`].
//! 2. Should a running application move by itself? [`Scheduler::move_target`] says where to.
//! 3. May it move as an operator asks? [`Scheduler::plan_move`] checks that, with the methods that follow it.
//!
//! These words describe a node other than the holder. It can be chosen only if it is a candidate and available.
//!
//! | Word | Meaning |
//! |---|---|
//! | candidate | The log lists its guard, with a version that is new enough ([`Application::candidates`]). |
//! | available | Its guard has just reported that it could start the application. |
//! | drained | An operator has taken it out of service, so it is a last resort. |
//! | standby | It is a candidate, and not drained. |
//! | fault | It has trouble with its disk or with the application's floating IP address, so it is a last resort. |
//!
//! *Partners* are applications that must share a machine, and so move together. The scheduler's `ties` lists them.

use std::time::Duration;

use super::ties::Partners;
use super::{FAULT_DELAY, Scheduler};
use crate::cluster::applications::application::FAILURES_MAX;
use crate::cluster::applications::{Application, Applications, Conflict, Goal, Grant, Move};
use litefs_py_base::NodeId;

/// An application returns to its preferred node when the guard there has been available for this long.
const RETURN_DELAY: Duration = Duration::from_secs(10);

/// What speaks against a node, the most important field first. The node with the lowest value gets the grant.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Drawbacks {
    partners_unable_to_run: usize,
    /// A fault is worse than being drained, and that is worse than not being the target of a planned move.
    fault_drained_unplanned: (bool, bool, bool),
    /// The application's failures on the node, up to [`FAILURES_MAX`].
    failures: u32,
    /// This is `Some` for a node that has reached [`FAILURES_MAX`]. Such nodes take turns in the order of their ids,
    /// beginning after the one that failed last. The flag says that the node has had its turn. So after a failure on
    /// node 2, the order is 3, 1, 2.
    place_in_rotation: Option<(bool, NodeId)>,
    is_not_preferred: bool,
    /// How many applications the node runs already.
    running_applications: usize,
    /// False only for the node whose guard is asking for the grant right now, if the application has no partners.
    loses_tie: bool,
}

impl Scheduler {
    /// Returns the best node for the next grant, other than the holder.
    pub(super) fn best_node(
        &self,
        now: Duration,
        apps: &Applications,
        name: &str,
    ) -> Option<NodeId> {
        self.choose_node(now, apps, name, None)
    }

    /// Whether the node whose guard is `asking` should get the next grant. It wins among equals, which saves waiting for
    /// another guard's report.
    pub(super) fn is_best_node(
        &self,
        now: Duration,
        apps: &Applications,
        name: &str,
        asking: NodeId,
    ) -> bool {
        self.choose_node(now, apps, name, Some(asking)) == Some(asking)
    }

    /// Returns the available candidate with the least [`Drawbacks`], among those that suit the application's partners.
    fn choose_node(
        &self,
        now: Duration,
        apps: &Applications,
        name: &str,
        asking: Option<NodeId>,
    ) -> Option<NodeId> {
        let application = apps.get(name)?;
        let last_failed = application.last_failure.as_ref().map(|(node, _)| *node);
        let partners = self.ties.partners(apps, name);
        let group = || partners.all.iter().map(|(_, partner)| *partner).chain([application]);
        // An application without a grant joins its running partners, so that they can reach each other. Otherwise a
        // node qualifies if all running partners could follow there.
        let partners_grant =
            if application.grant.is_none() { partners.oldest_grant() } else { None };
        let suits_partners = |node: &NodeId| match partners_grant {
            Some(grant) => grant.node == *node,
            None => self.can_partners_follow(now, &partners, *node),
        };

        let drawbacks = |node: &NodeId| {
            let partners_unable_to_run = partners
                .all
                .iter()
                .filter(|(partner_name, partner)| !self.can_run(now, partner_name, partner, *node))
                .count();
            let has_fault = self.has_fault(name, *node);
            let is_drained = apps.drained().contains(node);
            let is_move_target =
                group().any(|app| app.planned_move.is_some_and(|planned| planned.to == *node));
            let failures = application.failures_on(*node).min(FAILURES_MAX);
            let has_had_its_turn = last_failed.is_some_and(|last| *node <= last);
            Drawbacks {
                partners_unable_to_run,
                fault_drained_unplanned: (has_fault, is_drained, !is_move_target),
                failures,
                place_in_rotation: (failures == FAILURES_MAX).then_some((has_had_its_turn, *node)),
                is_not_preferred: !group().any(|app| app.prefers(*node)),
                running_applications: apps
                    .all()
                    .filter(|(_, other)| other.holder() == Some(*node))
                    .count(),
                // Partners all have to make the same choice, so for them it must not matter who asks.
                loses_tie: partners.all.is_empty() && asking != Some(*node),
            }
        };
        let available = application.candidates().filter(|node| self.is_available(now, name, *node));
        available.filter(suits_partners).min_by_key(drawbacks)
    }

    /// Whether the application runs on this node, or could move there now.
    pub(super) fn can_run(
        &self,
        now: Duration,
        name: &str,
        application: &Application,
        node: NodeId,
    ) -> bool {
        application.holder() == Some(node)
            || (application.candidates().any(|candidate| candidate == node)
                && self.is_available(now, name, node))
    }

    /// Returns the node to which a running application should move, if any. The reasons are its partners, its preferred
    /// node, a drained holder, and a fault of the holder.
    pub(super) fn move_target(
        &self,
        now: Duration,
        apps: &Applications,
        name: &str,
        application: &Application,
        grant: Grant,
    ) -> Option<NodeId> {
        let partners = self.ties.partners(apps, name);
        // The application has to follow its partners, or to take them to a node on which all can run.
        if let Some(target) =
            self.node_to_reunite_group(now, apps, name, application, grant, &partners)
        {
            return Some(target);
        }

        // For all other reasons, the only possible target is the best other node, and it must have no fault.
        let target = self.best_node(now, apps, name).filter(|node| !self.has_fault(name, *node))?;
        let target_available_for = self.available_for(now, name, target)?;
        let returns_to_preferred = application.prefers(target)
            && !stays_in_place(grant, &partners)
            && target_available_for >= RETURN_DELAY;

        // A fault moves the application once the holder has had it for `FAULT_DELAY`, and the target has been without
        // one for as long. The leader measures both times by the reports that it has seen.
        let has_lasting_fault = self.has_fault(name, grant.node)
            && self.available_for(now, name, grant.node).is_some_and(|time| time >= FAULT_DELAY);
        // The nodes also time the faults of their disks themselves, so that a new leader need not wait again.
        let has_lasting_disk_fault = self.has_worse_disk(name, grant.node, target);
        let escapes_fault =
            (has_lasting_fault && target_available_for >= FAULT_DELAY) || has_lasting_disk_fault;

        // Only a fault moves an application to a drained machine, or away from data that it keeps outside the mount.
        let is_drained = |node| apps.drained().contains(&node);
        let moves_voluntarily = !is_drained(target)
            && (returns_to_preferred || is_drained(grant.node))
            && self.check_movable(apps, name).is_ok();
        (moves_voluntarily || escapes_fault).then_some(target)
    }

    /// Returns how long the guard has been available, without a fault beginning or ending on its machine.
    pub(super) fn available_for(
        &self,
        now: Duration,
        name: &str,
        node: NodeId,
    ) -> Option<Duration> {
        Some(now.saturating_sub(self.last_report(name, node)?.available_since?))
    }

    /// Plans the move that an operator has requested, to the node `requested` or else to the best one. Returns `None`
    /// if the application already runs there.
    pub fn plan_move(
        &self,
        now: Duration,
        apps: &Applications,
        (name, application): (&str, &Application),
        requested: Option<NodeId>,
    ) -> Result<Option<Move>, Conflict> {
        // An operation, such as an update, has stopped the application and will start it again.
        if let Some(operation) = apps.operation(name)
            && application.goal == Goal::Pause
        {
            return Err(Conflict::Operation(operation.release.kind));
        }
        if application.goal != Goal::Run {
            return Err(Conflict::Stopped);
        }
        // The holder itself is requested. Nothing has to be done, unless another move away from it is planned.
        if requested.is_some()
            && requested == application.holder()
            && !application.must_give_up_grant()
        {
            return Ok(None);
        }
        self.check_movable(apps, name)?;
        let best = || self.best_node(now, apps, name).filter(|node| !apps.drained().contains(node));
        let target = requested.or_else(best).ok_or(Conflict::NoStandby)?;
        apps.check_standby(application, target)?;
        if !self.is_available(now, name, target) {
            return Err(Conflict::NoGuard);
        }
        let partners = self.ties.partners(apps, name);
        if let Some(partner) = self.partner_unable_to_follow(now, &partners, target) {
            return Err(Conflict::Partner(partner.clone()));
        }
        Ok(Some(Move { to: target, is_requested: true }))
    }

    /// Fails if a planned move would leave data outside the mount behind, of this application or of one that moves
    /// with it.
    pub fn check_movable(&self, apps: &Applications, name: &str) -> Result<(), Conflict> {
        let has_grant = apps.get(name).is_some_and(|application| application.grant.is_some());
        let partners = self.ties.partners(apps, name);
        let partner_names = partners.running().map(|(name, ..)| name.as_str());
        let mut moving = has_grant.then_some(name).into_iter().chain(partner_names);
        match moving.find_map(|name| self.data_outside_mount.get_key_value(name)) {
            Some((name, path)) => {
                Err(Conflict::LeftBehind { name: name.clone(), path: path.clone() })
            }
            None => Ok(()),
        }
    }

    /// Whether a move to `target`, or to any node if that is `None`, is worth retrying soon: there is a standby for it,
    /// but none is available. A guard is listed a moment before its node has caught up, and stays listed while that node
    /// restarts.
    pub fn awaits_standby(
        &self,
        now: Duration,
        apps: &Applications,
        name: &str,
        target: Option<NodeId>,
    ) -> bool {
        let mut standbys = apps.get(name).map_or_default(|application| apps.standbys(application));
        standbys.retain(|node| target.is_none_or(|target| target == *node));
        !standbys.is_empty() && !standbys.iter().any(|node| self.is_available(now, name, *node))
    }
}

/// Whether the application with this grant stays where it is, even if it prefers another node. It does if its grant or
/// a partner's is *pinned* (by an operator's choice, or a failure elsewhere), or a partner is on its preferred node.
fn stays_in_place(grant: Grant, partners: &Partners<'_>) -> bool {
    grant.is_pinned
        || partners.running().any(|(_, partner, partner_grant)| {
            partner_grant.is_pinned || partner.prefers(partner_grant.node)
        })
}
