//! The flag with which the same cron line can stand on every machine.

use crate::client::Client;
use crate::{Exit, Failure};
use litefs_py_base::applications::ApplicationStatus;
use litefs_py_base::engine::Status;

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
        client.post::<serde_json::Value>("/barrier", None).await?;
        let status: ApplicationStatus = client.get(&format!("/applications/{name}")).await?;
        if !self.if_active {
            return Ok(Some(status));
        }
        let Some(active) = &status.node else {
            let why = format!("{name} is {}, so no machine runs this", status.state.word());
            return Err(Failure::new(Exit::Unavailable, why));
        };
        let is_here = *active == client.get::<Status>("/cluster").await?.name;
        Ok(is_here.then_some(status))
    }
}
