//! `litefs-py app clone`: runs a copy of an application beside it, with data of its own.

use std::net::{Ipv4Addr, TcpListener};
use std::path::Path;

use super::add::{check_command, check_ports, launch, settings_here};
use super::cluster::Cluster;
use super::{neighbours, plan, settings};
use crate::backup::{Rewind, TIME_HELP, back_up_now, read_at_of};
use crate::output::{print, show_progress, tell, utc};
use crate::progress::while_showing;
use crate::run::application_name;
use crate::target::Target;
use crate::{Exit, Failure, block_on, file_failure};
use litefs_py_base::applications::{ApplicationState, ApplicationStatus};
use litefs_py_guard::definition::{CloneWishes, Cloning, Definition, Pair, copy_all};
use litefs_py_guard::{Outbound, remove_all, tool};

/// The machine's side of a way into a clone is among these. They are below the kernel's ephemeral ports.
const BRIDGE_PORTS: std::ops::Range<u16> = 20_000..32_000;

#[derive(Debug, clap::Args)]
pub struct Args {
    /// The name of the application.
    #[arg(value_parser = application_name)]
    name: String,
    /// The name of the clone.
    #[arg(value_parser = application_name)]
    new: String,
    #[arg(long, value_name = "TIME", help = TIME_HELP, allow_hyphen_values = true)]
    at: Option<String>,
    /// Do not ask.
    #[arg(long, short)]
    yes: bool,
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    wishes: CloneWishes,
}

/// Where the clone's data comes from. The files of a running application would not fit together in a plain copy.
enum Source {
    Backup { at_ms: Option<i64> },
    Stopped(Box<ApplicationStatus>),
}

impl Source {
    fn choose(original: &Cluster<'_>, at_ms: Option<i64>) -> Result<Self, Failure> {
        if !original.config.backup.targets.is_empty() {
            return Ok(Self::Backup { at_ms });
        }
        let name = original.name;
        let why = match original.application()? {
            _ if at_ms.is_some() => "--at needs a backup".to_owned(),
            Some(status) if status.state == ApplicationState::Stopped => {
                return Ok(Self::Stopped(Box::new(status)));
            }
            _ => format!(
                "only the backup has the data of a running application as of one moment; set backup.targets, or run litefs-py app stop {name} first"
            ),
        };
        Err(Failure::new(Exit::Config, format!("cannot clone {name}: {why}")))
    }

    fn copy(&self, original: &Cluster<'_>, directory: &str, new: &str) -> Result<(), Failure> {
        match self {
            Self::Backup { at_ms } => {
                let at_ms = at_ms.map_or_else(|| back_up_now(original.target, directory), Ok)?;
                let as_of = Rewind::plan(original.target, directory, at_ms)?.copy_to(new)?;
                tell(&format!("{new} has the data {as_of}"));
            }
            Self::Stopped(before) => {
                let [from, to] = [directory, new].map(|it| original.config.mount.path.join(it));
                let copied = copy_all(original.name, &from, &to, &plan::show_copy);
                show_progress("");
                copied?;
                if original.application()?.is_none_or(|now| now.grants != before.grants) {
                    let why = format!("{} was started during the copy; try again", original.name);
                    return Err(Failure::new(Exit::TryAgain, why));
                }
            }
        }
        Ok(())
    }
}

/// The definition by which the original ran at that time, or runs now.
fn definition_at(original: &Cluster<'_>, at_ms: Option<i64>) -> Result<Definition, Failure> {
    let name = original.name;
    let (_, mut id) = original.defined()?;
    let history = original.history()?;
    if let Some(at_ms) = at_ms {
        let its = history.release_at(at_ms).and_then(|release| release.definition.clone());
        id = its.ok_or_else(|| {
            let why = format!(
                "no known release of {name} ran at {}; litefs-py app history {name} shows them",
                utc(at_ms)
            );
            Failure::new(Exit::NoInput, why)
        })?;
    } else if history.operation.is_some() {
        let why =
            format!("{name} is being changed, so its code and its data may not fit; try again");
        return Err(Failure::new(Exit::TryAgain, why));
    }
    Ok(original.store().read(&id)?)
}

fn describe(args: &Args, cloning: &Cloning, data: &Path) -> String {
    let Args { name, new, at, .. } = args;
    let mut notes = cloning.notes.clone();
    if let Some(origin) = &cloning.definition.origin {
        notes.push(match origin.outbound {
            Outbound::Blocked => "it cannot connect to anything but itself".to_owned(),
            Outbound::Allowed => {
                format!("it can connect to everything, with the passwords of {name}")
            }
        });
    }
    if cloning.definition.options.listen.is_empty() {
        notes.push("without --listen, only litefs-py app exec reaches it".to_owned());
    }
    let when = if at.is_some() { "at that time" } else { "now" };
    format!("{new} will run as {name} {when}, on a copy of its data in {}.\n", data.display())
        + &plan::section("Notes", notes)
}

pub fn run(args: &Args) -> Result<(), Failure> {
    let original = Cluster::open(&args.target, &args.name)?;
    let cluster = Cluster::open(&args.target, &args.new)?;
    let new = &args.new;
    cluster.check_service()?;
    cluster.barrier()?;
    check_command(args.wishes.command()).map_err(|why| Failure::new(Exit::Usage, why))?;
    let last = cluster.approval()?;
    let data = cluster.config.mount.path.join(new);
    if last.as_ref().is_some_and(|it| it.definition.is_some()) || cluster.application()?.is_some() {
        let why = format!("there is an application {new}; remove it, or choose another name");
        return Err(Failure::new(Exit::CannotCreate, why));
    } else if data.symlink_metadata().is_ok() {
        let why = format!("{} exists; remove it, or choose another name", data.display());
        return Err(Failure::new(Exit::CannotCreate, why));
    }
    let at_ms = args.at.as_deref().map(|text| read_at_of(text, &args.target)).transpose()?;
    let source = Source::choose(&original, at_ms)?;
    let definition = definition_at(&original, at_ms)?;
    let directory =
        settings::of_definition(original.name, &definition, &cluster.config)?.options.directory;
    let pair = Pair {
        original: original.name,
        directory: directory.as_ref(),
        name: new,
        data: data.clone(),
    };
    let is_free = |port: &u16| TcpListener::bind((Ipv4Addr::LOCALHOST, *port)).is_ok();
    let free_ports = std::iter::repeat_with(|| rand::random_range(BRIDGE_PORTS)).filter(is_free);
    let node = &cluster.config.node.name;
    let mut cloning = block_on(async {
        Ok(Cloning::plan(&definition, &pair, &args.wishes, node, free_ports).await?)
    })?;
    check_ports(&cluster, &settings_here(&cluster, &cloning.definition)?, &[])?;
    neighbours::check_claims(&cluster, &cloning.definition)?;
    plan::confirm(&describe(args, &cloning, &data), args.yes)?;
    cluster.serve_here()?;
    let store = cluster.store();
    let mut copy_and_store = || {
        source.copy(&original, &directory, new)?;
        while_showing("storing the definition", || {
            cloning.store_project(&original.store(), &store)
        })?;
        Ok::<_, Failure>(store.write(&cloning.definition)?)
    };
    let id = match copy_and_store() {
        Ok(id) => id,
        Err(failure) => {
            remove_all(&data).map_err(|error| file_failure("remove", &data, &error))?;
            store.remove()?;
            return Err(failure);
        }
    };
    let started = launch(&cluster, &id, last.as_ref());
    print(&format!(
        "To remove it: litefs-py app remove {new} && rm -r {}\n",
        tool::shell_word(&data)
    ))?;
    started
}
