//! Checks and adds the applications of a seed, the file from which blank machines form a cluster without a user.

use std::path::Path;

use super::arguments::DefinitionOptions;
use super::{add, local_node};
use crate::target::NodeArgs;
use crate::{Failure, block_on};
use litefs_py_applications::add::check_command;
use litefs_py_applications::definition::{Pull, provide_images};
use litefs_py_config::Config;
use litefs_py_guard::OptionsError;
use litefs_py_guard::compose::Invocation;
use litefs_py_seed::{Application, Seed};

/// The directory into which the seed's Compose projects are unpacked. They stay there for `litefs-py app update`.
const PROJECTS: &str = "/var/lib/litefs-py-seed";

/// Checks the options of an application while a seed is made, as far as that is possible without its machines.
pub fn check(name: &str, application: &Application, config: &Config) -> Result<(), OptionsError> {
    let Application { options, command, .. } = application;
    let given = [!options.compose.is_empty(), !options.unit.is_empty(), !command.is_empty()];
    if given.iter().filter(|is_given| **is_given).count() != 1 {
        let message = format!("{name} needs exactly one of compose, unit and command");
        return Err(OptionsError { options: &[], message });
    }
    if let Err(why) = check_command(command) {
        return Err(OptionsError { options: &[], message: why.to_owned() });
    }
    options.check(name, config)
}

/// Starts this machine's agent, so that it can run applications. Returns the seed's applications that the cluster has
/// never had, in the order in which to add them. One that was added and later removed is not among them, and so stays
/// removed.
pub fn start_service_and_list_missing<'a>(
    seed: &'a Seed,
    target: &NodeArgs,
) -> Result<Vec<(&'a String, &'a Application)>, Failure> {
    if seed.applications.is_empty() {
        return Ok(Vec::new());
    }
    let cluster = local_node::open_as_root(target, "")?;
    let known = cluster.approvals()?;
    cluster.enable_service()?;
    let mut missing = seed.in_order_of_starting();
    missing.retain(|(name, _)| !known.contains_key(*name));
    Ok(missing)
}

/// Unpacks an application of the seed, pulls its images, and adds it as `app add --yes` would.
pub fn add(
    name: &str,
    application: &Application,
    seed: &Seed,
    target: &NodeArgs,
) -> Result<(), Failure> {
    let options = application.unpack(&Path::new(PROJECTS).join(name), seed)?;
    if !options.compose.is_empty() {
        let invocation = Invocation::from_files(options.compose.clone(), options.env_file.clone());
        block_on(async { Ok(provide_images(&invocation, Pull::Missing).await?) })?;
    }
    add::run(&add::Args {
        name: name.to_owned(),
        given: DefinitionOptions(options),
        copy_images: false,
        definition: None,
        no_address: false,
        yes: true,
        target: target.clone(),
        command: application.command.clone(),
    })
}
