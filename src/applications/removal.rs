//! The end of a removal, and of an addition that is taken back.

use std::path::PathBuf;
use std::time::Duration;

use crate::cluster::Cluster;
use crate::error::Error;
use litefs_py_api::requests::{ForgetApplication, Timeout};

/// How long the machines may take to stop their guards.
const LEAVE_TIMEOUT: Duration = Duration::from_mins(1);

/// Waits until the machines have removed the application, and removes the rest. Returns its directory, if it had one.
pub fn await_removal(cluster: &Cluster<'_>) -> Result<Option<PathBuf>, Error> {
    let name = cluster.name;
    let is_gone_here = || cluster.installation().definition().is_err() || !cluster.is_served_here();
    cluster.wait("the guards to stop", LEAVE_TIMEOUT, |_, one| {
        one.is_none_or(|it| it.guards.is_empty()) && is_gone_here()
    })?;
    if !is_gone_here() {
        let why =
            format!("this machine has not removed {name} yet; {} says why", cluster.service_log());
        return Err(Error::TryAgain(why));
    }
    let directory =
        cluster.application()?.map(|it| cluster.config.mount.path.join(it.options.directory));
    if directory.is_some() {
        cluster
            .node
            .ask(&ForgetApplication { name: name.to_owned(), timeout: Timeout::DEFAULT })?;
    }
    cluster.store().remove()?;
    Ok(directory)
}
