//! The arguments that several subcommands of `litefs-py app` take.

use crate::target::Target;

#[derive(Debug, clap::Args)]
pub struct Common {
    #[command(flatten)]
    pub target: Target,
    /// Print JSON.
    #[arg(long)]
    pub json: bool,
}

#[derive(Debug, clap::Args)]
pub struct Named {
    /// The name of the application.
    pub name: String,
    #[command(flatten)]
    pub common: Common,
}
