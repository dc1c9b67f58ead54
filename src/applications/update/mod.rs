//! Implements `app update`, which makes a new definition of an application and [deploys](crate::deployment) it.
//!
//! A *definition* is the stored description from which all machines run the application: its options, and for a Compose
//! project its files and pinned images.
//!
//! 1. [`Update::plan`] applies the command line to the present definition, and inspects the application on this machine
//!    again. With `--definition`, it takes a stored definition instead.
//! 2. [`Update::describe`] gives the text that the user confirms.
//! 3. [`Update::run`] deploys the new definition. It does nothing if that equals the present one, or if `--pull` has
//!    only brought an image that was undone before.

mod attempt;
mod describe;
mod inspect;
mod rejected_images;
mod replaced_program;

use crate::cluster::AppContext;
use crate::definition::{Adoption, Definition};
use crate::deployment::{Deployed, Deployment, Strategy};
use crate::error::Error;
use crate::neighbours::{self, Ties};
use crate::request::Request;
use crate::settings;
use crate::stored::StoredDefinition;
use litefs_py_base::approvals::Approval;
use litefs_py_base::releases::{OperationAction, ReleaseKind};

pub use attempt::Attempt;
use inspect::{apply_arguments, inspect};
use replaced_program::only_adds_program_hashes;

/// What the user has given to `app update`.
#[derive(Debug, Clone, Default)]
pub struct UpdateRequest {
    /// The arguments that `app add` has too.
    pub common: Request,
    /// The newest images of the project are pulled first.
    pub pull: bool,
    /// The options to remove.
    pub unset: Vec<String>,
    /// Older images and other ports are accepted.
    pub force: bool,
    /// The update takes over the containers that somebody has started on this machine.
    pub as_started: bool,
}

/// Where the new definition comes from.
enum DefinitionSource {
    /// It was made by inspecting the application on this machine.
    Inspected {
        definition: Box<Definition>,
        /// The directories, ports and images that were found, with the methods that copy new directories to the mount.
        adoption: Box<Adoption>,
        /// The applications that have to run on the same machine.
        ties: Ties,
    },
    /// It was on the mount already, and `--definition` names it.
    Stored(Box<StoredDefinition>),
}

/// The plan of an update. Making it changes only this machine's images and its editable copy of the Compose project.
pub struct Update<'a> {
    cluster: &'a AppContext<'a>,
    request: &'a UpdateRequest,
    /// The cluster's record of the definition that runs now, which is `present`.
    approval: Approval,
    present: Definition,
    source: DefinitionSource,
    strategy: Strategy,
}

impl<'a> Update<'a> {
    /// Makes or finds the new definition, checks it, and chooses between a stop and a rolling update.
    pub fn plan(cluster: &'a AppContext<'a>, request: &'a UpdateRequest) -> Result<Self, Error> {
        let (approval, present) = cluster.await_current_definition()?;
        let source = if let Some(id) = &request.common.definition {
            DefinitionSource::Stored(Box::new(StoredDefinition::find(
                cluster,
                &request.common,
                id,
                Some(&present),
            )?))
        } else {
            let mut definition = apply_arguments(cluster, request, &present)?;
            let adoption = inspect(cluster, request, &present, &definition)?;
            // The running application may have written files to unreplicated paths, which the update could lose. The
            // user has to decide about each, with `--replicate` or `--local`.
            if let Some(status) = &cluster.application()?
                && !request.as_started
                && let Some((active, findings)) = status.node.as_ref().zip(status.active_findings())
            {
                adoption.check_decided(active, &findings.left_behind)?;
            }
            adoption.fill_in(&mut definition);
            let ties =
                neighbours::check_and_tie(cluster, &adoption, &mut definition, Some(&present))?;
            DefinitionSource::Inspected {
                definition: Box::new(definition),
                adoption: Box::new(adoption),
                ties,
            }
        };
        let next = match &source {
            DefinitionSource::Inspected { definition, .. } => definition,
            DefinitionSource::Stored(stored) => &stored.definition,
        };
        let strategy = Strategy::between(cluster, &present, next)?;
        Ok(Self { cluster, request, approval, present, source, strategy })
    }

    /// The definition from the mount, if the request names one.
    pub fn stored(&self) -> Option<&StoredDefinition> {
        if let DefinitionSource::Stored(stored) = &self.source { Some(stored) } else { None }
    }

    /// Carries out the plan.
    pub fn run(&self) -> Result<Deployed, Error> {
        match &self.source {
            DefinitionSource::Inspected { definition, adoption, .. } => {
                self.deploy_inspected((**definition).clone(), adoption)
            }
            DefinitionSource::Stored(stored) => self.deploy_stored(stored),
        }
    }

    fn begin_deployment(&self) -> Result<Deployment<'_>, Error> {
        Deployment::begin(self.cluster, ReleaseKind::Update, &self.approval, &self.present)
    }

    fn already_deployed(&self) -> Deployed {
        Deployed::Nothing { why: format!("{} has this definition already", self.cluster.app_name) }
    }

    /// Deploys a definition that was made on this machine.
    fn deploy_inspected(
        &self,
        mut definition: Definition,
        adoption: &Adoption,
    ) -> Result<Deployed, Error> {
        let Self { cluster, request, present, .. } = self;
        let mut deployment = self.begin_deployment()?;
        cluster.record_app_version(&request.common.given)?;
        let store = cluster.definition_store();
        cluster.with_step("storing the definition", || {
            adoption.store_project(&store, &mut definition)
        })?;
        self.mark_if_program_replaced(&mut definition, adoption);
        // Encoding refuses a definition that is too large, before anything is copied.
        store.encode(&definition)?;

        if definition.is_same_as(present) || only_adds_program_hashes(&definition, present) {
            return Ok(self.already_deployed());
        }
        if request.pull
            && let Some(skipped) = self.skip_rejected_images(&definition)?
        {
            return Ok(skipped);
        }

        // While the application still runs, copy newly replicated directories to the mount, and let the machines fetch
        // images.
        let transfer = adoption.begin_transfer(&mut definition, &cluster.copy_progress());
        cluster.observer.progress("");
        let mut transfer = transfer?;
        let id = store.write(&definition)?;
        deployment.prune_history(&id)?;
        deployment.offer(&id, &definition)?;
        if self.strategy == Strategy::Roll {
            return deployment.roll();
        }
        // The containers that somebody has started have been working on the data already, so there is nothing to go
        // back to.
        if !request.as_started {
            deployment.save_data()?;
        }
        // Stop the application, finish the copying, and start the new release.
        deployment.switch(|operation| {
            // `Change` tells the cluster that the data are no longer those that the earlier release has left.
            if adoption.has_copies() || request.as_started {
                operation.act(OperationAction::Change { from_ms: None })?;
            }
            adoption.complete_transfer(&mut transfer, &definition, &cluster.copy_progress())?;
            // This clears the record of the images that have run, by which older ones would be refused.
            if request.force {
                adoption.settings().forget_images()?;
            }
            Ok(())
        })
    }

    fn deploy_stored(&self, stored: &StoredDefinition) -> Result<Deployed, Error> {
        let settings = settings::from_definition(self.cluster, &stored.definition)?;
        if stored.definition.is_same_as(&self.present) {
            return Ok(self.already_deployed());
        }
        let mut deployment = self.begin_deployment()?;
        deployment.offer(&stored.store(self.cluster)?, &stored.definition)?;
        if self.strategy == Strategy::Roll {
            return deployment.roll();
        }
        deployment.save_data()?;
        // The user has chosen this definition's images, so the record that would refuse older ones is cleared.
        deployment.switch(|_| Ok(settings.forget_images()?))
    }
}
