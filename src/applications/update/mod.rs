//! Implements `app update`, which makes a new definition of an application and [deploys](crate::deployment) it.
//!
//! A *definition* is the stored description from which all machines run the application: its options, and for a Compose
//! project its files and pinned images.
//!
//! 1. [`Update::plan`] applies the command line to the present definition, and inspects the application on this machine
//!    again. With `--definition`, it takes a stored definition instead.
//! 2. [`Update::describe`] gives the text that the user confirms.
//! 3. [`Update::run`] deploys the new definition, unless that brings nothing new.
//!
//! A [`Deployment`] goes through these phases:
//!
//! - **Prepare**, while the application runs. Newly replicated directories are copied to the mount, and the definition
//!   is stored there and *offered* to the machines, which fetch its images.
//! - **Switch.** The application is stopped, its data are saved, the copying is finished, and the new release starts.
//!   If that fails, the cluster goes back to the earlier definition and the saved data.
//! - **Roll**, in place of the switch. An application that runs on every machine is replaced on one after the other.

mod attempt;
mod describe;
mod inspect;
mod rejected_images;
mod replaced_program;

use crate::context::AppContext;
use crate::definition::{Adoption, Definition, Transfer};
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
    pub adopts_started_containers: bool,
}

/// Where the new definition comes from.
enum DefinitionSource {
    /// It was made by inspecting the application on this machine.
    Inspected {
        definition: Box<Definition>,
        /// The result of the inspection, as for `app add`: the directories, ports and images that were found. Its methods
        /// copy new directories to the mount.
        adoption: Box<Adoption>,
        /// The applications that have to run on the same machine.
        ties: Ties,
    },
    /// It was on the mount already, and `--definition` names it.
    Stored(Box<StoredDefinition>),
}

/// The plan of an update. Making it changes only this machine's images and its editable copy of the Compose project.
pub struct Update<'a> {
    context: &'a AppContext<'a>,
    request: &'a UpdateRequest,
    /// The cluster's record of the definition that runs now, which is `present`.
    approval: Approval,
    present: Definition,
    source: DefinitionSource,
    strategy: Strategy,
}

impl<'a> Update<'a> {
    /// Makes or finds the new definition, checks it, and chooses between a stop and a rolling update.
    pub fn plan(context: &'a AppContext<'a>, request: &'a UpdateRequest) -> Result<Self, Error> {
        let (approval, present) = context.await_current_definition()?;
        let source = if let Some(id) = &request.common.definition {
            DefinitionSource::Stored(Box::new(StoredDefinition::find(
                context,
                &request.common,
                id,
                Some(&present),
            )?))
        } else {
            Self::inspect_application(context, request, &present)?
        };
        let next = match &source {
            DefinitionSource::Inspected { definition, .. } => definition,
            DefinitionSource::Stored(stored) => &stored.definition,
        };
        let strategy = Strategy::between(context, &present, next)?;
        Ok(Self { context, request, approval, present, source, strategy })
    }

    /// Makes the new definition from the present one, the command line, and the application on this machine.
    fn inspect_application(
        context: &AppContext<'_>,
        request: &UpdateRequest,
        present: &Definition,
    ) -> Result<DefinitionSource, Error> {
        let mut definition = apply_arguments(context, request, present)?;
        let adoption = inspect(context, request, present, &definition)?;
        // The running release may have written files to unreplicated paths, which the update could lose. The user has
        // to decide about each, with `--replicate` or `--local`. That does not apply if the update takes over
        // containers that were started by hand.
        if let Some(status) = &context.application()?
            && !request.adopts_started_containers
            && let Some(active_node) = &status.node
            && let Some(findings) = status.active_findings()
        {
            adoption.check_decided(active_node, &findings.left_behind)?;
        }
        adoption.fill_in(&mut definition);
        let ties = neighbours::check_conflicts_and_find_ties(
            context,
            &adoption,
            &mut definition,
            Some(present),
        )?;
        Ok(DefinitionSource::Inspected {
            definition: Box::new(definition),
            adoption: Box::new(adoption),
            ties,
        })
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
        Deployment::begin(self.context, ReleaseKind::Update, &self.approval, &self.present)
    }

    fn already_deployed(&self) -> Deployed {
        Deployed::Nothing { why: format!("{} has this definition already", self.context.app_name) }
    }

    /// Deploys a definition that was made on this machine.
    fn deploy_inspected(
        &self,
        mut definition: Definition,
        adoption: &Adoption,
    ) -> Result<Deployed, Error> {
        let mut deployment = self.begin_deployment()?;
        self.complete_definition(&mut definition, adoption)?;
        if let Some(skipped) = self.skip_if_nothing_is_new(&definition)? {
            return Ok(skipped);
        }

        let transfer = adoption.begin_transfer(&mut definition, &self.context.copy_progress());
        self.context.observer.clear_progress();
        let mut transfer = transfer?;
        let id = self.context.definition_store().write(&definition)?;
        deployment.prune_history(&id)?;
        deployment.offer(&id, &definition)?;

        // A release rolls only if the same directories are replicated, so it has no transfer to complete.
        if self.strategy == Strategy::Roll {
            return deployment.roll();
        }
        self.stop_and_switch(deployment, &definition, adoption, &mut transfer)
    }

    /// Stores the files and images of a Compose project, and records whether the application's program has been
    /// replaced on the machine. Fails if the definition is too large to be stored.
    fn complete_definition(
        &self,
        definition: &mut Definition,
        adoption: &Adoption,
    ) -> Result<(), Error> {
        self.context.record_app_version(&self.request.common.given)?;
        let store = self.context.definition_store();
        self.context
            .with_step("storing the definition", || adoption.store_project(&store, definition))?;
        self.mark_if_program_replaced(definition, adoption);
        store.encode(definition)?;
        Ok(())
    }

    /// Returns the command's result if the definition is not worth deploying. That is so if it equals the present one,
    /// apart from the hashes of its programs that an old definition lacks, or if `--pull` has only brought an image that
    /// was undone before.
    fn skip_if_nothing_is_new(&self, definition: &Definition) -> Result<Option<Deployed>, Error> {
        if definition.is_same_as(&self.present)
            || only_adds_program_hashes(definition, &self.present)
        {
            return Ok(Some(self.already_deployed()));
        }
        if self.request.pull { self.skip_rejected_images(definition) } else { Ok(None) }
    }

    /// Saves the data, stops the application, finishes the copying, and starts the new release.
    fn stop_and_switch(
        &self,
        mut deployment: Deployment<'_>,
        definition: &Definition,
        adoption: &Adoption,
        transfer: &mut Transfer,
    ) -> Result<Deployed, Error> {
        // Containers that were started by hand have been working on the data, so there is nothing to go back to.
        let is_started_by_hand = self.request.adopts_started_containers;
        if !is_started_by_hand {
            deployment.begin_saving_data()?;
        }
        deployment.switch(|operation| {
            // Tell the cluster that the data are no longer those that the earlier release has left. Only a rollback or
            // a restore names a time from which the new data come.
            if adoption.has_places_to_copy() || is_started_by_hand {
                operation.act(OperationAction::Change { from_ms: None })?;
            }
            adoption.complete_transfer(transfer, definition, &self.context.copy_progress())?;
            // This clears the record of the images that have run, by which older ones would be refused.
            if self.request.force {
                adoption.settings().forget_images()?;
            }
            Ok(())
        })
    }

    /// Deploys a definition that `--definition` has named.
    fn deploy_stored(&self, stored: &StoredDefinition) -> Result<Deployed, Error> {
        let settings = settings::from_definition(self.context, &stored.definition)?;
        if stored.definition.is_same_as(&self.present) {
            return Ok(self.already_deployed());
        }
        let mut deployment = self.begin_deployment()?;
        deployment.offer(&stored.store(self.context)?, &stored.definition)?;
        if self.strategy == Strategy::Roll {
            return deployment.roll();
        }
        deployment.begin_saving_data()?;
        // The user has chosen this definition's images, so the record that would refuse older ones is cleared.
        deployment.switch(|_| Ok(settings.forget_images()?))
    }
}
