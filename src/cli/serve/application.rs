//! Runs the schema migration and then the application of `litefs-py serve`, and tries each again after a failure.

use std::ffi::OsString;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::setup::Args;
use litefs_py_base::Backoff;
use litefs_py_config::EngineKind;
use litefs_py_supervision::{Application, Migration, Program, StartError, Turn, kill_orphans};

/// The delay before the next attempt doubles up to the maximum. It starts over once the application has run for that
/// long.
const RETRY_DELAY_MIN: Duration = Duration::from_secs(1);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(30);

/// What the application's process is doing. The monitor reports the container's health from it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Phase {
    /// It waits for the node, or for the first attempt to migrate.
    Preparing,
    MigrationFailed {
        code: i32,
    },
    Running {
        since: Instant,
    },
    Exited {
        code: i32,
    },
}

/// Runs the migration until it has succeeded, and then the application until it exits with 0.
pub async fn run<P>(
    application: &mut Application<P>,
    args: &Args,
    engine: EngineKind,
    turn: &mut impl Turn,
    phase: &watch::Sender<Phase>,
) -> Result<(), StartError>
where
    P: Fn(&str, &Vec<OsString>) -> Result<Program, StartError>,
{
    let in_shell = |command: &String| ["sh", "-c", command].map(OsString::from).to_vec();
    let mut backoff = Backoff::new(RETRY_DELAY_MIN, RETRY_DELAY_MAX);
    if let Some(command) = args.migrate.as_ref().map(in_shell) {
        let check = args.migrate_unless.as_ref().map(in_shell);
        let migration = || Migration { check: check.as_ref(), commands: vec![&command] };
        let mut code = application.migrate(migration(), turn).await?;
        if code != 0 {
            phase.send_replace(Phase::MigrationFailed { code });
            tracing::error!("the migration has ended with {code}; the node keeps running");
        }
        while code != 0 {
            kill_orphans().await;
            sleep(backoff.next_delay()).await;
            code = match (engine, &check) {
                (EngineKind::Embedded, _) => application.migrate(migration(), turn).await?,
                // Another attempt would take the primary's role from the members that serve. Somebody else has to migrate.
                (EngineKind::Litefs, Some(check)) => {
                    application.run_to_end("the check of the migration", check).await?
                }
                (EngineKind::Litefs, None) => code,
            };
        }
    }
    backoff.reset();
    loop {
        let since = Instant::now();
        phase.send_replace(Phase::Running { since });
        tracing::info!("starting the application");
        let code = application.run_to_end("the application", &args.command).await?;
        if code == 0 {
            return Ok(());
        }
        phase.send_replace(Phase::Exited { code });
        if since.elapsed() >= RETRY_DELAY_MAX {
            backoff.reset();
        }
        let delay = backoff.next_delay();
        tracing::error!("the application has ended with {code}; starting it again in {delay:?}");
        // Workers that have outlived it would keep its port, or do its jobs a second time.
        kill_orphans().await;
        sleep(delay).await;
    }
}
