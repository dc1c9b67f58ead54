//! Runs `litefs-py doctor`, `litefs-py restore` and `litefs-py backup list` for the API, each as a child process.
//!
//! A restore writes through the mount like any application. The daemon must not do that itself: if it were killed
//! meanwhile, it would wait for its own answer. The child is this very program, even if an upgrade has replaced its
//! file (`/proc/self/exe`, proc(5)).

use std::path::Path;
use std::process::{ExitStatus, Stdio};
use std::time::{Duration, Instant};

use serde::de::DeserializeOwned;
use tokio::process::Command;
use tokio::sync::{Mutex, watch};
use tokio::time::timeout;

use litefs_py_base::console::{
    BackupContents, Check, ContentsRequest, RestoreRequest, RestoreStatus, RestoreUnderWay,
};
use litefs_py_base::engine::Unavailable;
use litefs_py_members::Tasks;

/// How long the doctor's findings are cached. Its checks sync the disk, and anyone on loopback may request them.
const FINDINGS_AGE_MAX: Duration = Duration::from_secs(5);

/// This is a little shorter than the API's timeout.
const DOCTOR_TIMEOUT: Duration = Duration::from_secs(9);

#[derive(Debug, thiserror::Error)]
enum CommandError {
    #[error("cannot run litefs-py: {0}")]
    Spawn(std::io::Error),
    /// The error that the command printed.
    #[error("{0}")]
    Reported(String),
    #[error("litefs-py ended with {0}")]
    Exited(ExitStatus),
    #[error("litefs-py doctor did not end within {DOCTOR_TIMEOUT:?}")]
    DoctorTimeout,
}

impl From<CommandError> for Unavailable {
    fn from(error: CommandError) -> Self {
        Self(error.to_string())
    }
}

pub struct Commands {
    /// The option that names this node.
    api: String,
    tasks: Tasks,
    /// Held while the doctor runs.
    findings: Mutex<Option<(Instant, Vec<Check>)>>,
    restore: watch::Sender<Option<RestoreStatus>>,
}

impl Commands {
    pub fn new(socket: &Path, tasks: Tasks) -> Self {
        let api = format!("--api=unix:{}", socket.display());
        Self { api, tasks, findings: Mutex::default(), restore: watch::Sender::default() }
    }

    pub async fn doctor(&self) -> Result<Vec<Check>, Unavailable> {
        let mut findings = self.findings.lock().await;
        if let Some((_, checks)) =
            findings.as_ref().filter(|(at, _)| at.elapsed() < FINDINGS_AGE_MAX)
        {
            return Ok(checks.clone());
        }
        let late = |_| Err(CommandError::DoctorTimeout);
        let checks = timeout(DOCTOR_TIMEOUT, run(self.command(&["doctor"]))).await;
        let checks: Vec<Check> = checks.unwrap_or_else(late)?;
        *findings = Some((Instant::now(), checks.clone()));
        Ok(checks)
    }

    pub async fn restore(
        &self,
        request: RestoreRequest,
        within: Duration,
    ) -> Result<RestoreStatus, RestoreUnderWay> {
        let begun = RestoreStatus { request, restored: None, failure: None };
        let mut other = None;
        self.restore.send_modify(|last| match last.as_ref().filter(|last| last.is_under_way()) {
            Some(last) => other = Some(RestoreUnderWay(last.request.database.clone())),
            None => *last = Some(begun.clone()),
        });
        other.map_or(Ok(()), Err)?;
        tracing::info!(request = ?begun.request, "a restore was asked for");
        let command = self.restore_command(&begun.request);
        let last = self.restore.clone();
        let mut status = begun.clone();
        let (done, ended) = tokio::sync::oneshot::channel();
        self.tasks.spawn(async move {
            match run(command).await {
                Ok(restored) => status.restored = Some(restored),
                Err(why) => status.failure = Some(why.to_string()),
            }
            tracing::info!(restored = ?status.restored, failure = status.failure, "the restore has ended");
            last.send_replace(Some(status.clone()));
            // The request may have been answered long ago.
            let _ = done.send(status);
        });
        Ok(timeout(within, ended).await.ok().and_then(Result::ok).unwrap_or(begun))
    }

    pub async fn backup_contents(
        &self,
        request: ContentsRequest,
    ) -> Result<BackupContents, Unavailable> {
        let mut command = self.command(&["backup", "list"]);
        command.arg(format!("--at={}", request.at.as_deref().unwrap_or("now")));
        command.args(["--", request.path.as_deref().unwrap_or(".")]);
        Ok(run(command).await?)
    }

    pub fn last_restore(&self) -> Option<RestoreStatus> {
        self.restore.borrow().clone()
    }

    /// Builds the command so that no text of the request can be read as an option.
    fn restore_command(&self, request: &RestoreRequest) -> Command {
        let RestoreRequest { database, at, position, new_name, skip_damaged } = request;
        let mut command = self.command(&["restore"]);
        command.args(at.iter().map(|at| format!("--at={at}")));
        command.args(position.iter().map(|position| format!("--position={position}")));
        command
            .arg(new_name.as_ref().map_or("--in-place".to_owned(), |name| format!("--as={name}")));
        command.args(skip_damaged.then_some("--skip-damaged"));
        command.args(["--", database.as_str()]);
        command
    }

    fn command(&self, subcommand: &[&str]) -> Command {
        let mut command = Command::new("/proc/self/exe");
        command.arg0("litefs-py").args(subcommand).args(["--json", &self.api]);
        command.env_remove("LITEFS_PY_TOKEN_FILE").stdin(Stdio::null()).kill_on_drop(true);
        command
    }
}

/// Runs the command and parses the JSON that it prints, whatever its exit code. If there is none, returns its error
/// message.
async fn run<T: DeserializeOwned>(mut command: Command) -> Result<T, CommandError> {
    let output = command.output().await.map_err(CommandError::Spawn)?;
    serde_json::from_slice(&output.stdout).map_err(|_| {
        let said = String::from_utf8_lossy(&output.stderr);
        // Warnings come before the error, and the usage after it.
        let error = said.lines().find(|line| line.starts_with("litefs-py: "));
        match error.or(said.lines().next()) {
            Some(line) => CommandError::Reported(line.trim_start_matches("litefs-py: ").to_owned()),
            None => CommandError::Exited(output.status),
        }
    })
}
