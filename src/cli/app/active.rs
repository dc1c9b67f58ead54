//! The flag with which the same cron line can stand on every machine.

use crate::{Exit, Failure};
use litefs_py_api::Client;
use litefs_py_api::requests::{Barrier, GetApplication, GetStatus, Timeout};
use litefs_py_base::applications::ApplicationStatus;

#[derive(Debug, clap::Args)]
pub struct IfActive {
    /// Succeed without doing anything if another machine is the active one. So the same cron line can stand on every
    /// machine, and runs once.
    #[arg(long)]
    if_active: bool,
}

impl IfActive {
    /// The application's status, or `None` if the work is another machine's. Without an active machine, nobody would do it,
    /// so that is a failure on all of them.
    pub async fn status(
        &self,
        client: &Client,
        name: &str,
    ) -> Result<Option<ApplicationStatus>, Failure> {
        // A node that is behind would name an earlier machine.
        client.send(&Barrier { timeout: Timeout::DEFAULT }).await?;
        let status = client.send(&GetApplication { name: name.to_owned(), after: None }).await?;
        if !self.if_active {
            return Ok(Some(status));
        }
        let Some(active) = &status.node else {
            let why = format!("{name} is {}, so no machine runs this", status.state.word());
            return Err(Failure::new(Exit::Unavailable, why));
        };
        let is_here = *active == client.send(&GetStatus {}).await?.name;
        Ok(is_here.then_some(status))
    }
}
