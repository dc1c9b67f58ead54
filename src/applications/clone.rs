//! Implements `app clone`, which runs an isolated copy of an application beside it, for example to test an upgrade.
//!
//! The clone is a separate application, with its own directory on the replicated mount and its own *definition*, the
//! stored description from which the machines run it. [`ClonePlan::new`] derives that definition, [`ClonePlan::copy`]
//! copies the data, and [`ClonePlan::launch`] adds the clone to the cluster.
//!
//! An [`AppContext`] belongs to one application's name. So there are two of them here: `original` for the
//! application that is copied, and `clone` for the new one.

use std::net::{Ipv4Addr, TcpListener};
use std::path::PathBuf;

use crate::add::{check_command, check_ports, launch, settings_here};
use crate::backup::BackedUpDirectory;
use crate::context::{AppContext, block_on};
use crate::definition::{CloneOptions, ClonePair, Cloning, Definition, copy_all};
use crate::error::Error;
use crate::start::Placement;
use crate::{neighbours, plan, settings};
use litefs_py_base::applications::{ApplicationState, ApplicationStatus};
use litefs_py_base::approvals::Approval;
use litefs_py_base::date::utc;
use litefs_py_guard::error::failed;
use litefs_py_guard::{Outbound, remove_all};

/// A clone runs in a network of its own, and clients reach it through a port of the machine. Those ports are chosen
/// from this range, which is below the kernel's ephemeral ports.
const BRIDGE_PORTS: std::ops::Range<u16> = 20_000..32_000;

/// Where the clone's data come from. A plain copy of a running application's files would be inconsistent.
enum Source {
    /// The backup as of this time, or as of now.
    Backup { at_ms: Option<i64> },
    /// The directory of the stopped original, which has this status.
    Stopped(Box<ApplicationStatus>),
}

impl Source {
    /// Prefers the backup. Without one, the original has to be stopped, and no earlier time `at_ms` can be chosen.
    fn choose(original: &AppContext<'_>, at_ms: Option<i64>) -> Result<Self, Error> {
        if !original.config.backup.targets.is_empty() {
            return Ok(Self::Backup { at_ms });
        }
        let name = original.app_name;
        let why = match original.application()? {
            _ if at_ms.is_some() => "--at needs a backup".to_owned(),
            Some(status) if status.state == ApplicationState::Stopped => {
                return Ok(Self::Stopped(Box::new(status)));
            }
            _ => format!(
                "only the backup has the data of a running application as of one moment; set backup.targets, or run litefs-py app stop {name} first"
            ),
        };
        Err(Error::Config(format!("cannot clone {name}: {why}")))
    }

    /// Copies the original's `directory` to `clone_directory`. Both are relative to the mount.
    fn copy(
        &self,
        original: &AppContext<'_>,
        directory: &str,
        clone_directory: &str,
    ) -> Result<(), Error> {
        match self {
            Self::Backup { at_ms } => {
                let mut backed_up = match at_ms {
                    Some(at_ms) => BackedUpDirectory::find_at(original, directory, *at_ms)?,
                    None => BackedUpDirectory::back_up_present(original, directory)?,
                };
                backed_up.copy_to(original, clone_directory)?;
                original
                    .observer
                    .print_line(&format!("{clone_directory} has the data {}", backed_up.as_of()));
            }
            Self::Stopped(status_at_plan) => {
                let [from, to] =
                    [directory, clone_directory].map(|path| original.config.mount.path.join(path));
                let copied = copy_all(original.app_name, &from, &to, &original.copy_progress());
                original.observer.clear_progress(); // Clears the progress line, also before an error is reported.
                copied?;
                // `grants` counts how often the cluster has let a machine start the application.
                if original.application()?.is_none_or(|now| now.grants != status_at_plan.grants) {
                    let why =
                        format!("{} was started during the copy; try again", original.app_name);
                    return Err(Error::TryAgain(why));
                }
            }
        }
        Ok(())
    }
}

/// The definition by which the original ran at that time, or runs now.
fn definition_at(original: &AppContext<'_>, at_ms: Option<i64>) -> Result<Definition, Error> {
    let name = original.app_name;
    let (_, mut id) = original.approved_definition_id()?;
    let history = original.history()?;
    if let Some(at_ms) = at_ms {
        let id_at_that_time =
            history.release_at(at_ms).and_then(|release| release.definition.clone());
        id = id_at_that_time.ok_or_else(|| {
            let why = format!(
                "no known release of {name} ran at {}; litefs-py app history {name} shows them",
                utc(at_ms)
            );
            Error::Missing(why)
        })?;
    } else if history.operation.is_some() {
        // An update, a rollback or a restore is in progress.
        let why =
            format!("{name} is being changed, so its code and its data may not fit; try again");
        return Err(Error::TryAgain(why));
    }
    Ok(original.definition_store().read(&id)?)
}

/// The plan of a clone. Making it changes nothing.
pub struct ClonePlan<'a> {
    original: &'a AppContext<'a>,
    clone: &'a AppContext<'a>,
    /// An *approval* is the Raft log's record of the definition that an application may run. This is `Some` only if
    /// an application with the clone's name was removed earlier. The addition has to name its revision.
    last_approval: Option<Approval>,
    source: Source,
    /// The original's directory on the mount.
    directory: String,
    /// The absolute path of the clone's directory.
    pub data: PathBuf,
    /// The clone's definition, with notes for the user.
    cloning: Cloning,
}

impl<'a> ClonePlan<'a> {
    /// Plans a clone of the release and the data at the time `at_ms`, or of the present ones.
    pub fn new(
        original: &'a AppContext<'a>,
        clone: &'a AppContext<'a>,
        at_ms: Option<i64>,
        clone_options: &CloneOptions,
    ) -> Result<Self, Error> {
        let new = clone.app_name;
        clone.check_service()?;
        // Let this node catch up with the leader, so that the checks below see the present state.
        clone.barrier()?;
        check_command(clone_options.command()).map_err(|why| Error::Usage(why.to_owned()))?;

        // The clone's name and its directory have to be free.
        let last_approval = clone.approval()?;
        let data = clone.config.mount.path.join(new);
        if last_approval.as_ref().is_some_and(|approval| approval.definition.is_some())
            || clone.application()?.is_some()
        {
            return Err(Error::Exists(format!(
                "there is an application {new}; remove it, or choose another name"
            )));
        } else if data.symlink_metadata().is_ok() {
            return Err(Error::Exists(format!(
                "{} exists; remove it, or choose another name",
                data.display()
            )));
        }

        // Derive the clone's definition from the original's.
        let source = Source::choose(original, at_ms)?;
        let definition = definition_at(original, at_ms)?;
        let directory = settings::from_definition(original, &definition)?.options.directory;
        let pair = ClonePair {
            original_name: original.app_name,
            original_directory: directory.as_ref(),
            clone_name: new,
            clone_directory: data.clone(),
        };
        let is_free = |port: &u16| TcpListener::bind((Ipv4Addr::LOCALHOST, *port)).is_ok();
        let free_ports =
            std::iter::repeat_with(|| rand::random_range(BRIDGE_PORTS)).filter(is_free);
        let cloning = block_on(Cloning::plan(
            &definition,
            &pair,
            clone_options,
            &clone.config.node.name,
            free_ports,
        ))?;

        // It must not take a port, a path or a name that something else has.
        check_ports(clone, &settings_here(clone, &cloning.definition)?, &[])?;
        neighbours::check_collisions(clone, &cloning.definition)?;
        Ok(Self { original, clone, last_approval, source, directory, data, cloning })
    }

    /// The plan as text for the user.
    pub fn describe(&self) -> String {
        let (name, new) = (self.original.app_name, self.clone.app_name);
        let mut notes = self.cloning.notes.clone();
        if let Some(origin) = &self.cloning.definition.origin {
            notes.push(match origin.outbound {
                Outbound::Blocked => "it cannot connect to anything but itself".to_owned(),
                Outbound::Allowed => {
                    format!("it can connect to everything, with the passwords of {name}")
                }
            });
        }
        if self.cloning.definition.options.listen.is_empty() {
            notes.push("without --listen, only litefs-py app exec reaches it".to_owned());
        }
        let when = if matches!(self.source, Source::Backup { at_ms: Some(_) }) {
            "at that time"
        } else {
            "now"
        };
        format!(
            "{new} will run as {name} {when}, on a copy of its data in {}.\n",
            self.data.display()
        ) + &plan::section("Notes", notes)
    }

    /// Copies the data, stores the clone's definition, and returns the definition's id. After a failure, it removes both
    /// the data and the definition.
    pub fn copy(&mut self) -> Result<String, Error> {
        let Self { original, clone, .. } = *self;
        clone.enable_service()?;
        let store = clone.definition_store();
        let stored = self.source.copy(original, &self.directory, clone.app_name).and_then(|()| {
            clone.with_step("storing the definition", || {
                self.cloning.store_project(&original.definition_store(), &store)
            })?;
            Ok(store.write(&self.cloning.definition)?)
        });
        if stored.is_err() {
            remove_all(&self.data).map_err(failed("remove", &self.data))?;
            store.remove()?;
        }
        stored
    }

    /// Adds the clone with the definition that [`Self::copy`] has stored, and waits until it runs.
    pub fn launch(&self, id: &str) -> Result<Placement, Error> {
        launch(self.clone, id, self.last_approval.as_ref())
    }
}
