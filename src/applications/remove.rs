//! Removes the definition of an application from all machines.

use std::path::{Path, PathBuf};

use crate::cluster::Cluster;
use crate::definition::{Definition, Handback, SERVICE};
use crate::error::Error;
use crate::node::block_on;
use crate::removal::await_removal;
use crate::settings;
use litefs_py_base::approvals::Approval;
use litefs_py_guard::{ASIDE_SUFFIX, normalize};

/// The plan of a removal. Making it changes nothing.
pub struct Removal<'a> {
    cluster: &'a Cluster<'a>,
    /// The plan for the user, and the approval to end. An interrupted removal that is repeated has neither.
    pub text: Option<String>,
    approval: Option<Approval>,
    handback: Option<(Handback, Definition)>,
}

impl<'a> Removal<'a> {
    /// With `copy_to`, the application is first copied there, so that it runs without the cluster. `config_file` is the node's.
    pub fn plan(
        cluster: &'a Cluster<'a>,
        copy_to: Option<&Path>,
        config_file: &Path,
    ) -> Result<Self, Error> {
        let name = cluster.name;
        let is_repeated = cluster.approval()?.is_some_and(|it| it.definition.is_none());
        if is_repeated && cluster.store().newest().is_some() {
            if copy_to.is_some() {
                let why = format!(
                    "the removal of {name} has begun, so nothing can be copied now; repeat it without --copy-to, which leaves its directory on the mount"
                );
                return Err(Error::Unavailable(why));
            }
            return Ok(Self { cluster, text: None, approval: None, handback: None });
        }
        let (approval, id) = cluster.defined()?;
        let mut steps = format!("{name} will be stopped, and removed from all machines.\n");
        let mut handback = None;
        if let Some(directory) = copy_to {
            if cluster
                .installation()
                .approval()
                .is_none_or(|it| it.definition != approval.definition)
            {
                let why = format!(
                    "--copy-to needs a machine that can run {name}; enable {SERVICE} here, or use another"
                );
                return Err(Error::Unavailable(why));
            }
            let (definition, settings) = settings::installed(cluster, &approval, config_file)?;
            let planned = block_on(Handback::plan(settings, normalize(directory)))?;
            let replaced = planned.replaced().map(|(_, original)| {
            format!("{0} will get the present data, and this machine's old files stay in {0}{ASIDE_SUFFIX}.\n", original.display())
        });
            steps = std::iter::once(format!(
                "{steps}Its data will be copied to {}.\n",
                directory.display()
            ))
            .chain(replaced)
            .collect();
            handback = Some((planned, definition));
        }
        let has_taken_paths = cluster
            .store()
            .read(&id)
            .is_ok_and(|it| it.mode().policy().replaces_original && !it.places.is_empty());
        if has_taken_paths
            && handback.as_ref().is_none_or(|(planned, _)| planned.replaced().next().is_none())
        {
            steps +=
                "Its usual paths get back the files that each machine had before it was added.\n";
        }
        let text = Some(steps + "Its directory on the mount stays.\n");
        Ok(Self { cluster, text, approval: Some(approval), handback })
    }

    /// Returns the command that starts the copy, if there is one.
    pub fn stop_and_copy(&self) -> Result<Option<String>, Error> {
        let cluster = self.cluster;
        let name = cluster.name;
        if self.approval.is_some() && cluster.application()?.is_some() {
            cluster
                .observer
                .tell(&format!("stopping {name}; if this is interrupted, repeat the command"));
            cluster.stop()?;
        }
        let Some((handback, definition)) = &self.handback else { return Ok(None) };
        let command = handback.copy(definition, &cluster.store(), &cluster.copy_progress());
        cluster.observer.progress("");
        Ok(command.inspect_err(|_| {
            cluster
                .observer
                .tell(&format!("{name} stays stopped; litefs-py app start {name} starts it"));
        })?)
    }

    /// Removes it from all machines, and returns its directory on the mount, which stays.
    pub fn finish(&self) -> Result<Option<PathBuf>, Error> {
        if let Some(approval) = &self.approval {
            self.cluster.withdraw(approval)?;
        }
        await_removal(self.cluster)
    }
}
