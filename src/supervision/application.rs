//! Runs an application beside a node: first its schema migration, on one node of the cluster at a time, and then the
//! application.
//!
//! `litefs-py serve` and the setting `litefs.exec` use this, where every node starts the same application.
//! [`Application`] runs the commands as child processes. The caller supplies the cluster-wide lock as a [`Turn`], and
//! its own type `C` for a command.

use std::time::Duration;

use rustix::process::Signal;

use crate::child::{Child, Program, StartError};

/// A node's turn to migrate: a lock that keeps the migrations of several nodes apart, and lets this node write.
pub trait Turn {
    /// Waits until it is this node's turn, and the node shows what earlier migrations have committed.
    fn take(&mut self) -> impl Future<Output = ()>;

    /// Returns whether the node has lost its turn since [`Self::take`]. That may be why a migration has failed, so the
    /// migration is then repeated in a new turn.
    fn is_lost(&mut self) -> impl Future<Output = bool>;

    /// Ends the turn, after a migration with this exit code.
    fn end(&mut self, code: i32) -> impl Future<Output = ()>;
}

/// The commands that have to succeed before the application starts.
pub struct Migration<'a, C> {
    /// A command that only reads, and succeeds if there is nothing to migrate. It needs no turn.
    pub check: Option<&'a C>,
    /// The commands that migrate, which run in this order.
    pub commands: Vec<&'a C>,
}

/// How an [`Application`] has ended, with the exit code.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    MigrationFailed(i32),
    Exited(i32),
}

/// Runs the commands of an application, at most one at a time.
///
/// The caller may drop the future of [`Self::run`] at any moment, which leaves the process running. It then has to call
/// [`Self::stop`] before it gives up the turn.
pub struct Application<P> {
    /// A function `(name, command) -> Program` that builds the process for a command.
    program: P,
    /// The latest process, which may have ended.
    child: Option<Child>,
}

impl<P> Application<P> {
    /// `program` builds the process for a command. Its first argument is the name of that process in messages.
    pub fn new(program: P) -> Self {
        Self { program, child: None }
    }

    /// Runs the migration, and then `command`. Without a command, it returns only if the migration fails.
    pub async fn run<C>(
        &mut self,
        migration: Option<Migration<'_, C>>,
        turn: &mut impl Turn,
        command: Option<&C>,
    ) -> Result<Outcome, StartError>
    where
        P: Fn(&str, &C) -> Result<Program, StartError>,
    {
        if let Some(migration) = migration {
            let code = self.migrate(migration, turn).await?;
            if code != 0 {
                return Ok(Outcome::MigrationFailed(code));
            }
        }
        let Some(command) = command else { return std::future::pending().await };
        tracing::info!("starting the application");
        Ok(Outcome::Exited(self.run_to_end("the application", command).await?))
    }

    /// Runs the migration in its turn. Returns the exit code of the first command that fails, or else 0.
    pub async fn migrate<C>(
        &mut self,
        Migration { check, commands }: Migration<'_, C>,
        turn: &mut impl Turn,
    ) -> Result<i32, StartError>
    where
        P: Fn(&str, &C) -> Result<Program, StartError>,
    {
        if let Some(check) = check
            && self.run_to_end("the check of the migration", check).await? == 0
        {
            return Ok(0);
        }
        loop {
            turn.take().await;
            let mut code = 0;
            for command in &commands {
                tracing::info!("migrating");
                code = self.run_to_end("the migration", command).await?;
                if code != 0 {
                    break;
                }
            }
            if code == 0 || !turn.is_lost().await {
                turn.end(code).await;
                return Ok(code);
            }
            tracing::warn!("the migration has failed, and this node has lost its turn meanwhile");
        }
    }

    /// Runs one command, and returns its exit code.
    pub async fn run_to_end<C>(&mut self, name: &str, command: &C) -> Result<i32, StartError>
    where
        P: Fn(&str, &C) -> Result<Program, StartError>,
    {
        let child = (self.program)(name, command)?.start()?;
        Ok(self.child.insert(child).wait().await.code())
    }

    /// Stops the process that is running, if there is one.
    pub async fn stop(&mut self, signal: Signal, timeout: Duration) {
        if let Some(child) = self.child.take() {
            child.stop(signal, timeout).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::child::tests::shell;

    /// A turn that is lost so many times, and that notes what happens to it.
    struct NotedTurn(usize, Vec<String>);

    impl Turn for NotedTurn {
        async fn take(&mut self) {
            self.1.push("take".to_owned());
        }

        async fn is_lost(&mut self) -> bool {
            self.1.len() <= self.0
        }

        async fn end(&mut self, code: i32) {
            self.1.push(format!("end {code}"));
        }
    }

    async fn run(check: &str, commands: &[&str], losses: usize) -> (Outcome, String) {
        let mut turn = NotedTurn(losses, Vec::new());
        let migration = Migration { check: Some(&check), commands: commands.iter().collect() };
        let mut application = Application::new(|_: &str, script: &&str| Ok(shell(script)));
        let outcome = application.run(Some(migration), &mut turn, Some(&"exit 5")).await;
        (outcome.unwrap(), turn.1.join(", "))
    }

    #[tokio::test]
    async fn the_application_starts_after_a_migration_or_its_check() {
        assert_eq!(run("true", &["exit 1"], 0).await, (Outcome::Exited(5), String::new()));
        assert_eq!(run("false", &["true"], 1).await, (Outcome::Exited(5), "take, end 0".into()));
    }

    #[tokio::test]
    async fn a_failed_migration_is_repeated_only_if_the_turn_was_lost() {
        let ended = run("false", &["exit 3", "true"], 1).await;
        assert_eq!(ended, (Outcome::MigrationFailed(3), "take, take, end 3".into()));
    }
}
