//! `litefs-py app add`: takes over an application of this machine, so that it fails over with its data.
//!
//! The crate `applications` plans and does the work. This file shows the plan, asks the user, and prints the result. The
//! outcome is a *definition*: the options, files and images from which every machine can run the application.

use std::io::IsTerminal;

use super::arguments::{AppArgs, Common, DefinitionOptions};
use super::{local_node, plan, trial};
use crate::Failure;
use crate::output::print;
use crate::run::application_name;
use crate::target::NodeArgs;
use litefs_py_applications::AppContext;
use litefs_py_applications::add::{self, Plan};
use litefs_py_applications::request::Request;
use litefs_py_applications::stored::StoredDefinition;

/// The arguments of `litefs-py app add`, which `app update` takes too.
#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("payload"))]
pub struct Args {
    /// The name of the application.
    #[arg(value_parser = application_name)]
    pub name: String,
    #[command(flatten)]
    pub given: DefinitionOptions,
    /// Copy the images to the other machines through the mount, even if they could pull them.
    #[arg(long)]
    pub copy_images: bool,
    /// Use a definition that is already on the mount, for example after a restore.
    #[arg(long, value_name = "ID", group = "payload")]
    pub definition: Option<String>,
    /// Use that definition without its floating address. To keep the address, or to choose another, give --address.
    #[arg(long, requires = "definition", conflicts_with = "address")]
    pub no_address: bool,
    /// Do not ask.
    #[arg(long, short)]
    pub yes: bool,
    #[command(flatten)]
    pub target: NodeArgs,
    /// The command and its arguments. It has to stay in the foreground.
    #[arg(last = true, group = "payload")]
    pub command: Vec<String>,
}

impl Args {
    /// Converts the arguments to the request that the crate `applications` plans from.
    pub fn request(&self) -> Request {
        Request {
            given: self.given.0.clone(),
            command: self.command.clone(),
            copies_images: self.copy_images,
            definition: self.definition.clone(),
            no_address: self.no_address,
        }
    }

    /// Asks the user to confirm a definition that is already on the mount. A definition has the application's secrets, so
    /// it is not printed with `--yes`, where nobody reads it.
    pub fn confirm_stored(&self, stored: &StoredDefinition) -> Result<(), Failure> {
        if self.yes { Ok(()) } else { plan::ask_to_confirm(&stored.describe()) }
    }
}

/// Plans the addition and carries it out. The planning is repeated after the user has answered its open questions.
pub fn run(args: &Args) -> Result<(), Failure> {
    let cluster = local_node::open_as_root(&args.target, &args.name)?;
    let mut request = args.request();
    loop {
        let error = match add::plan(&cluster, &request) {
            Ok(plan) => return carry_out(args, &cluster, plan),
            Err(error) => error,
        };
        plan::ask_about_paths(error, &mut request.given, args.yes)?;
    }
}

fn carry_out(args: &Args, cluster: &AppContext<'_>, plan: Plan<'_>) -> Result<(), Failure> {
    let name = &args.name;
    match plan {
        Plan::Repeated => {
            print(&format!("{name} has been added already\n"))?;
            let stopped = || format!("it is stopped; litefs-py app start {name} starts it\n");
            print(&add::resume(cluster)?.map_or_else(stopped, |placement| placement.text))
        }
        Plan::Stored(stored, last) => {
            args.confirm_stored(&stored)?;
            print(&add::launch_stored(cluster, &stored, last.as_ref())?.text)
        }
        Plan::Adopt(addition) => {
            plan::confirm(&addition.describe(), args.yes)?;
            let placement = addition.run()?;
            print(&placement.text)?;
            if placement.has_standby && !args.given.0.every_machine {
                offer_test(args)
            } else {
                Ok(())
            }
        }
    }
}

/// Offers to run `app test` now, or prints that command if nobody can answer.
fn offer_test(args: &Args) -> Result<(), Failure> {
    let name = &args.name;
    let is_asked = !args.yes && std::io::stdin().is_terminal();
    if is_asked
        && plan::ask(&format!(
            "It has not run on the standbys yet. Move {name} to each of them and back now?"
        ))?
    {
        return trial::run(&AppArgs {
            name: name.clone(),
            common: Common { target: args.target.clone(), json: false },
        });
    }
    print(&format!("To prove that the standbys can run it: litefs-py app test {name}\n"))
}
