//! Converts the replicated state of applications into the types of the API.

use std::collections::BTreeMap;

use litefs_py_base::NodeId;
use litefs_py_base::applications::ApplicationStatus;
use litefs_py_base::releases::{OperationStatus, Release, ReleaseHistory};
use litefs_py_logic::cluster::applications::{Application, Applications, Goal, Operation};
use litefs_py_members::MemberList;

/// Converts an application's replicated state into its status. `proven_on` and `machines` stay empty, because the
/// module `safety` fills them from the members' reports.
pub fn describe_application(
    applications: &Applications,
    name: &str,
    application: &Application,
    members: &MemberList,
    port: Option<u16>,
) -> ApplicationStatus {
    let name_of = |node: &NodeId| members.name_of(*node);
    let failure = application.last_failure.as_ref();
    let newest_release =
        applications.history(name).and_then(|history| history.all_releases().next_back());
    ApplicationStatus {
        name: name.to_owned(),
        state: application.state(),
        node: application.holder().as_ref().map(name_of),
        epoch: application.active_grant().map(|grant| grant.epoch),
        grants: application.grant_count,
        guards: application.guards.keys().map(name_of).collect(),
        standbys: applications.standbys(application).iter().map(name_of).collect(),
        version: application.version.clone(),
        failure: failure.map(|(node, why)| format!("on {}, {why}", name_of(node))),
        options: application.options.clone(),
        port,
        index: application.index,
        proven_on: Vec::new(),
        machines: BTreeMap::new(),
        // `software` may be a command line with secrets, so only the history shows it.
        release: newest_release
            .map(|release| Release { software: String::new(), ..release.clone() }),
        operation: applications
            .operation(name)
            .map(|operation| describe_operation(operation, members)),
        is_halted: application.goal == Goal::Halt,
        instances: applications
            .instance_statuses(name)
            .map(|by_node| by_node.iter().map(|(node, status)| (name_of(node), *status)).collect()),
    }
}

pub fn describe_operation(operation: &Operation, members: &MemberList) -> OperationStatus {
    OperationStatus {
        release: operation.release.number,
        kind: operation.release.kind,
        phase: operation.phase,
        node: operation.release.node.clone(),
        worker: operation.worker.map(|worker| members.name_of(worker.node)),
        definition: operation.offer.as_ref().map(|offer| offer.definition.clone()),
        fetched: operation.fetched.iter().map(|node| members.name_of(*node)).collect(),
        before: operation.saved_in,
        trouble: operation.obstacle(),
    }
}

pub fn describe_history(
    applications: &Applications,
    name: &str,
    members: &MemberList,
) -> ReleaseHistory {
    let history = applications.history(name);
    ReleaseHistory {
        releases: history.iter().flat_map(|history| history.all_releases()).cloned().collect(),
        saved: history.map_or_default(|history| history.saved.clone()),
        operation: applications
            .operation(name)
            .map(|operation| describe_operation(operation, members)),
    }
}
