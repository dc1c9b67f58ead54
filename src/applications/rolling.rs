//! Deploys a release of an application that runs on every machine, without stopping it.
//!
//! This process only names a restore point, and tells the cluster to begin. The leader then replaces one instance after the
//! other, and judges the release, whatever becomes of this process. No data go back if it fails.

use crate::cluster::Cluster;
use crate::definition::Definition;
use crate::error::Error;
use crate::operation::{Operation, Start};
use crate::{backup, going_back};
use litefs_py_base::applications::ApplicationState;
use litefs_py_base::releases::ReleaseKind;

/// How a release replaces the one before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Strategy {
    /// One instance is replaced after the other.
    Roll,
    /// The application is stopped first. If it runs on every machine, this is the reason.
    Stop(Option<&'static str>),
}

impl Strategy {
    /// The strategy for a release that leaves the data as they are.
    pub fn between(
        cluster: &Cluster<'_>,
        present: &Definition,
        next: &Definition,
    ) -> Result<Self, Error> {
        if !present.options.every_machine && !next.options.every_machine {
            return Ok(Self::Stop(None));
        }
        let is_running =
            cluster.application()?.is_some_and(|it| it.state == ApplicationState::Running);
        let obstacle =
            present.obstacle_to_rolling(next).or((!is_running).then_some("it is not running"));
        Ok(obstacle.map_or(Self::Roll, |why| Self::Stop(Some(why))))
    }

    /// The lines of a plan that say why the release does not roll, or how it does.
    pub fn describe(self, cluster: &Cluster<'_>, is_code_replaced: bool) -> String {
        let name = cluster.name;
        let after_failure = if is_code_replaced {
            "you have to bring the earlier code back, because it was replaced at the same path"
        } else {
            "the present one comes back on every machine"
        };
        let data = if cluster.has_backup() {
            "A restore point keeps the data from before."
        } else {
            "There is no backup, so no rollback can bring back the data from before."
        };
        match self {
            Self::Stop(None) => String::new(),
            Self::Stop(Some(why)) => {
                format!("The instances cannot be replaced one after the other, because {why}.\n")
            }
            Self::Roll => format!(
                "{name} keeps serving while one instance after the other is replaced, so both releases have to work with the same data.\n\
                 If the new one fails, {after_failure}, and the data stay as they are. {data}\n"
            ),
        }
    }
}

/// Rolls the release that the operation offers, and returns when all instances have it. `directory` is the application's.
pub(crate) fn roll(
    operation: &Operation<'_>,
    kind: ReleaseKind,
    directory: &str,
    is_code_replaced: bool,
) -> Result<(), Error> {
    let cluster = operation.cluster;
    let Cluster { observer, name, .. } = cluster;
    let mut saved = None;
    if cluster.has_backup() {
        let point = going_back::point_before(name, operation.release)?;
        saved =
            Some(cluster.during("making a restore point", || {
                backup::save_as(cluster, directory, &point)
            })?);
        observer.tell(&format!("the restore point {} has the data from before", point.as_str()));
    }
    let word = kind.word();
    observer.tell(&format!(
        "replacing the instances of {name}; if this is interrupted, the cluster finishes the {word} or takes it back"
    ));
    operation.roll(saved)?;
    let mut told = Vec::new();
    let start = operation.await_start(&mut |_| {
        let instances = cluster.application()?.and_then(|it| it.instances).unwrap_or_default();
        for (node, instance) in instances {
            if !instance.is_outdated
                && instance.state == ApplicationState::Starting
                && !told.contains(&node)
            {
                observer.progress("");
                observer.tell(&format!("starting on {node}"));
                told.push(node);
            }
        }
        Ok(None)
    })?;
    let why = match start {
        Start::Passed | Start::Untested => return Ok(()),
        Start::Failed { why } | Start::TakenBack { why } | Start::Halted { why, .. } => why,
    };
    Err(if is_code_replaced {
        Error::ReleaseFailed(format!(
            "the {word} of {name} has failed: {why}; its code was replaced at the same path, so each instance that starts has the new code; \
             put the earlier code back on all machines, and run litefs-py app restart {name}"
        ))
    } else {
        Error::TakenBack(format!(
            "the {word} of {name} was taken back, and its data were not: {why}; see litefs-py app logs {name}"
        ))
    })
}
