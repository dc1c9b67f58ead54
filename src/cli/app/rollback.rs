//! `litefs-py app rollback`: brings back an earlier release of an application, with its data or without them.

use std::fmt::Write;
use std::path::PathBuf;

use super::cluster::Cluster;
use super::deployment::Deployment;
use super::{add, plan, settings};
use crate::backup::{Discarded, Rewind, read_at_of, restore_copy};
use crate::operation::Operation;
use crate::output::{print, utc};
use crate::run::application_name;
use crate::target::Target;
use crate::{Exit, Failure};
use litefs_py_base::releases::{OperationAction, Release, ReleaseHistory, ReleaseKind};
use litefs_py_logic::cluster::applications::{Destination, Rollback};

#[derive(Debug, clap::Args)]
pub struct Args {
    /// The name of the application.
    #[arg(value_parser = application_name)]
    name: String,
    /// The number of the release, as litefs-py app history shows it. By default, it is the one before the present one.
    #[arg(conflicts_with = "at")]
    release: Option<u64>,
    /// Go back to the release and the data of this time or named restore point, which is written as for litefs-py restore.
    #[arg(long, value_name = "TIME", allow_hyphen_values = true)]
    at: Option<String>,
    /// Take back only the definition, and keep all that was written since.
    #[arg(long)]
    keep_data: bool,
    /// Do not ask.
    #[arg(long, short)]
    yes: bool,
    #[command(flatten)]
    target: Target,
}

/// Which data the release gets.
enum Data {
    Present,
    Backup {
        rewind: Box<Rewind>,
        at_ms: i64,
    },
    /// An update without a backup has left a copy on this machine, because it has failed.
    Copy {
        path: PathBuf,
        at_ms: i64,
    },
}

fn find_data(
    cluster: &Cluster<'_>,
    history: &ReleaseHistory,
    rollback: Rollback<'_>,
    directory: &str,
) -> Result<Data, Failure> {
    let choices = "--at chooses the data of another time, and --keep-data keeps the present data";
    if let Some(at_ms) = rollback.data_ms.filter(|_| cluster.has_backup()) {
        let rewind = Rewind::plan(cluster.target, directory, at_ms).map_err(
            |Failure { exit, message }| Failure::new(exit, format!("{message}; {choices}")),
        )?;
        return Ok(Data::Backup { rewind: Box::new(rewind), at_ms });
    }
    if let Some(successor) = rollback.successor.and_then(|number| history.numbered(number)) {
        let path = cluster.installation().undo_copy(successor.number);
        if successor.node == cluster.config.node.name && path.exists() {
            return Ok(Data::Copy { path, at_ms: successor.began_ms });
        }
    }
    let (name, number) = (cluster.name, rollback.release.number);
    let why = format!("no backup has the data of {name} as release {number} left them; {choices}");
    Err(Failure::new(Exit::NoInput, why))
}

fn describe_data(data: &Data) -> Result<String, Failure> {
    Ok(match data {
        Data::Present => "Its data stay as they are, so that release has to cope with what later ones have written.\n".to_owned(),
        Data::Backup { rewind, at_ms } => {
            describe_loss(rewind, *at_ms)? + "The present data are backed up first, so another rollback undoes this one.\n"
        }
        Data::Copy { at_ms, .. } => format!(
            "Its data go back to {}. This discards all that was written since, which stays beside its directory.\n",
            utc(*at_ms)
        ),
    })
}

fn describe_loss(rewind: &Rewind, at_ms: i64) -> Result<String, Failure> {
    let mut text =
        format!("Its data go back to {}. This discards all that was written since:\n", utc(at_ms));
    for Discarded { database, transactions } in rewind.discarded()? {
        let database = database.replace(char::is_control, "?");
        // Writing to a string cannot fail.
        let _ = match transactions {
            Some(1) => writeln!(text, "  1 transaction in {database}"),
            Some(count) => writeln!(text, "  {count} transactions in {database}"),
            None => writeln!(text, "  the present content of {database}"),
        };
    }
    Ok(text + "  all changes of its other files\n")
}

pub fn run(args: &Args) -> Result<(), Failure> {
    let cluster = Cluster::open(&args.target, &args.name)?;
    let name = cluster.name;
    let (approval, present) = cluster.present()?;
    let destination = match (&args.at, args.release) {
        (Some(text), _) => Destination::Time { unix_ms: read_at_of(text, &args.target)? },
        (None, Some(number)) => Destination::Release(number),
        (None, None) => Destination::Previous,
    };
    let history = cluster.history()?;
    let refuse = |why: &dyn std::fmt::Display| {
        let advice = format!("litefs-py app history {name} lists its releases");
        Failure::new(Exit::NoInput, format!("cannot roll {name} back: {why}; {advice}"))
    };
    let rollback = destination.find(&history).map_err(|why| refuse(&why))?;
    let release = rollback.release;
    let id =
        release.definition.as_ref().ok_or_else(|| refuse(&"that release has no definition"))?;
    if args.keep_data && approval.definition.as_ref() == Some(id) {
        return print(&format!(
            "{name} has the definition of release {} already\n",
            release.number
        ));
    }
    let stored = cluster.store().read(id)?;
    // Rule 163: an earlier address may belong to somebody else by now.
    let definition =
        stored.with_address(present.options.address, present.options.interface.as_deref());
    let settings = settings::of_definition(name, &definition, &cluster.config)?;
    add::check_fit(&cluster, &settings)?;
    let data = if args.keep_data {
        Data::Present
    } else {
        find_data(&cluster, &history, rollback, &settings.options.directory)?
    };
    let Release { number, software, .. } = release;
    plan::confirm(
        &format!("{name} goes back to release {number}: {software}\n{}", describe_data(&data)?),
        args.yes,
    )?;

    let mut deployment = Deployment::begin(&cluster, ReleaseKind::Rollback, &approval, &present)?;
    let id = if definition == stored { id.clone() } else { cluster.store().write(&definition)? };
    deployment.offer(&id, &definition)?;
    let set_back = |operation: &Operation, at_ms| {
        operation.act(OperationAction::Change { from_ms: Some(at_ms) })
    };
    match &data {
        Data::Present => {
            deployment.save_for(&definition)?;
            deployment.switch(|_| Ok(settings.forget_images()?))
        }
        Data::Backup { rewind, at_ms } => {
            let prepared = rewind.prepare()?;
            deployment.save()?;
            deployment
                .switch(|operation| set_back(operation, *at_ms).and_then(|_| rewind.run(prepared)))
        }
        Data::Copy { path, at_ms } => deployment.switch(|operation| {
            set_back(operation, *at_ms)?;
            restore_copy(path, &settings.data())
        }),
    }
}
