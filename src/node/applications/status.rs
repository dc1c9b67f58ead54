//! Describes applications for the API.

use std::collections::BTreeMap;

use litefs_py_base::NodeId;
use litefs_py_base::applications::ApplicationStatus;
use litefs_py_logic::cluster::applications::{Application, Applications};
use litefs_py_members::Known;

pub fn describe(
    all: &Applications,
    (name, application): (&str, &Application),
    members: &Known,
    port: Option<u16>,
) -> ApplicationStatus {
    let name_of = |node: &NodeId| members.name_of(*node);
    let failure = application.last_failure.as_ref();
    ApplicationStatus {
        name: name.to_owned(),
        state: application.state(),
        node: application.holder().as_ref().map(name_of),
        epoch: application.grant.map(|grant| grant.epoch),
        grants: application.grants,
        guards: application.guards.keys().map(name_of).collect(),
        standbys: all.standbys(application).iter().map(name_of).collect(),
        version: application.version.clone(),
        failure: failure.map(|(node, why)| format!("on {}, {why}", name_of(node))),
        options: application.options.clone(),
        port,
        index: application.index,
        proven_on: Vec::new(),
        machines: BTreeMap::new(),
    }
}
