//! Checks and adds the applications of a seed.

use std::path::{Path, PathBuf};

use super::add;
use super::cluster::Cluster;
use super::given::{self, Given};
use crate::target::Target;
use crate::{Failure, block_on};
use litefs_py_base::approvals::Approvals;
use litefs_py_base::config::Config;
use litefs_py_guard::definition::provide_images;
use litefs_py_seed::{Application, Seed};

/// The machine that adds an application keeps its project here, for `litefs-py app update`.
const PROJECTS: &str = "/var/lib/litefs-py-seed";

pub fn check(name: &str, application: &Application, config: &Config) -> Result<(), String> {
    let Application { options, command, .. } = application;
    let given =
        [options.contains_key("compose"), options.contains_key("unit"), !command.is_empty()];
    if given.iter().filter(|is_given| **is_given).count() != 1 {
        return Err(format!("{name} needs exactly one of compose, unit and command"));
    }
    add::check_command(command)?;
    given::parse(name, options).and_then(|it| it.check(name, config)).map_err(|it| it.message)
}

/// Lets this machine run applications. Returns those of the seed that the cluster has never had, so that one that was
/// removed stays removed.
pub fn missing<'a>(
    seed: &'a Seed,
    target: &Target,
) -> Result<Vec<(&'a String, &'a Application)>, Failure> {
    if seed.applications.is_empty() {
        return Ok(Vec::new());
    }
    let known: Approvals = block_on(async { target.client().await?.get("/approvals").await })?;
    Cluster::open(target, "")?.serve_here()?;
    Ok(seed.applications.iter().filter(|(name, _)| !known.contains_key(*name)).collect())
}

pub fn add(
    name: &str,
    application: &Application,
    seed: &Seed,
    target: &Target,
) -> Result<(), Failure> {
    let options = application.unpack(&Path::new(PROJECTS).join(name), seed)?;
    if let Some(files) = options.get("compose") {
        provide_images(&files.iter().map(PathBuf::from).collect::<Vec<_>>())?;
    }
    add::run(&add::Args {
        name: name.to_owned(),
        given: Given(options),
        copy_images: false,
        definition: None,
        yes: true,
        target: target.clone(),
        command: application.command.clone(),
    })
}
