//! `litefs-py seed` makes a seed, and `litefs-py apply-seed` ([`mod@apply`]) sets up a machine from it.
//!
//! A seed is one secret file from which blank machines form a cluster and start its applications, without a user. Its
//! format and the protocol between the machines are in the crate `seed`. [`host`] connects that protocol to this
//! machine's node.

mod apply;
pub mod host;

use std::path::PathBuf;

use crate::app::seeded;
use crate::config_file::{config_failure, read_file};
use crate::output::{eprint_line, print};
use crate::{Exit, Failure};
use litefs_py_seed::media::{self, IMAGE_FILE, SEED_FILE, SEED_PATH, USER_DATA_FILE};
use litefs_py_seed::{SeedError, description, warnings};

pub use apply::{Args as ApplyArgs, run as apply};

/// The arguments of `litefs-py seed`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// The description of the cluster: its machines, SSH keys, backup and applications.
    file: PathBuf,
    /// The directory to write to. An earlier seed in it is replaced.
    #[arg(long, short, value_name = "DIR", default_value = "seed")]
    output: PathBuf,
}

impl From<SeedError> for Failure {
    fn from(error: SeedError) -> Self {
        let exit = if matches!(error, SeedError::File { .. }) { Exit::Io } else { Exit::Data };
        Self::new(exit, error.to_string())
    }
}

pub fn run(Args { file, output }: &Args) -> Result<(), Failure> {
    let seed = description::read(&read_file(file)?, file, &seeded::check)
        .map_err(|error| config_failure(file, &error))?;
    media::write(&seed, output)?;
    for warning in warnings(&seed) {
        eprint_line(&format!("warning: {warning}"));
    }
    for (name, application) in &seed.applications {
        if let names @ [_, ..] = &application.project_names()[..] {
            print(&format!("The project of {name} has {}\n", names.join(", ")))?;
        }
    }
    let path = |name| output.join(name).display().to_string();
    print(&format!(
        "The seed of {} is valid until {}. Keep it secret, and give every machine one of these:\n\
         {}: for a USB stick or a CD drive\n\
         {}: for cloud-init\n\
         {}: as {SEED_PATH} with the Debian package, or as seedFile on NixOS\n",
        seed.cluster,
        seed.expiry(),
        path(IMAGE_FILE),
        path(USER_DATA_FILE),
        path(SEED_FILE),
    ))
}
