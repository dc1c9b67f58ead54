//! `litefs-py serve`: the first process of a container. It forms a cluster with its peers as the machines of a seed do,
//! runs the node, migrates, and runs the application (docs/internals/decisions/one-seed-for-all-machines.md).

mod arguments;
mod children;
mod migration;
mod readiness;
mod setup;

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use crate::output::tell;
use crate::runtime::in_thread;
use crate::seed::entry::{Entry, enter};
use crate::seed::host::OwnMachine;
use crate::seed::progress::Progress;
use crate::{Exit, Failure, block_on};
use children::{Children, End};
use litefs_py_seed::exchange::{Host, State};
use migration::HANDOVER_TIMEOUT;
use readiness::{POLL_INTERVAL, wait_until_current};
use setup::Setup;

pub use arguments::Args;

/// A cluster limits how many tokens it has, and each attempt to join takes one.
const RETRY_DELAY: Duration = Duration::from_secs(5);

pub fn run(args: &Args) -> Result<(), Failure> {
    let end = block_on(async {
        // This comes first, because the kernel drops the signals for which a container's first process has no handler.
        let mut children = Children::new()?;
        let setup = Setup::new(args)?;
        let _listening = setup.own.listen()?;
        let Err(end) = serve(args, &setup, &mut children).await;
        children.stop(&end).await;
        Ok(end)
    })?;
    match end {
        End::Stopped => Ok(()),
        End::Failed(failure) => Err(failure),
        End::Exited { what, code } => {
            tell(&format!("litefs-py: {what} has ended with {code}"));
            std::process::exit(code)
        }
    }
}

async fn serve(args: &Args, setup: &Setup, children: &mut Children) -> Result<Infallible, End> {
    let own = &setup.own;
    children.during(become_member(own)).await??;
    let config = setup.renew_config()?;
    children.start_node(&own.target.config)?;
    children.during(wait_until_current(own)).await?;
    migration::run(args, setup, &config, children).await?;
    tell("starting the application");
    children.start("the application", &args.command, &setup.user)?;
    let end = match children.wait().await {
        Ok(code) => End::Exited { what: "the application", code },
        Err(end) => end,
    };
    // Replicas forward their writes to the primary's application, so that role moves before the application stops. If this
    // fails, the node tries again when it stops.
    let _ = timeout(HANDOVER_TIMEOUT, own.give_up_primary_role(None)).await;
    Err(end)
}

async fn become_member(own: &Arc<OwnMachine>) -> Result<(), Failure> {
    let mut progress = Progress::default();
    while own.state().map_err(|why| Failure::new(Exit::Config, why))? == State::Blank {
        let entering = Arc::clone(own);
        let (status, pause) = match in_thread(move || enter(&entering)).await {
            Ok(Entry::Done) => (
                format!("{} has entered the cluster {}", own.name(), own.seed.cluster),
                Duration::ZERO,
            ),
            Ok(Entry::Waiting(why)) => (why, 2 * POLL_INTERVAL),
            Err(Failure {
                exit: Exit::TryAgain | Exit::Unavailable | Exit::NoPermission,
                message,
            }) => (message, RETRY_DELAY),
            Err(failure) => return Err(failure),
        };
        progress.report(&status);
        sleep(pause).await;
    }
    Ok(())
}
