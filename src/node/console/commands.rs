//! Runs `litefs-py doctor`, `litefs-py restore` and `litefs-py backup list` for the API, each as a child process.
//!
//! A restore writes through the FUSE mount like any application. The daemon serves that mount, so it must not write to
//! it: if it were killed meanwhile, its writing thread would wait in the kernel for an answer from the dead daemon. The
//! child is this very program, even if an upgrade has replaced its file (`/proc/self/exe`, proc(5)).

use std::path::Path;
use std::process::{ExitStatus, Stdio};
use std::time::{Duration, Instant};

use serde::de::DeserializeOwned;
use tokio::process::Command;
use tokio::sync::{Mutex, watch};
use tokio::time::timeout;

use litefs_py_base::clock::signed_unix_ms;
use litefs_py_base::console::{
    BackupContents, Check, ContentsRequest, RestoreRequest, RestoreStatus, RestoreUnderWay,
};
use litefs_py_base::engine::Unavailable;
use litefs_py_base::report::CommandError;
use litefs_py_supervision::Tasks;

/// How long the doctor's findings are cached. Its checks sync the disk, and anyone on loopback may request them.
const FINDINGS_AGE_MAX: Duration = Duration::from_secs(5);

/// This is a little shorter than the API's timeout.
const DOCTOR_TIMEOUT: Duration = Duration::from_secs(9);

/// Why a child process has no result.
#[derive(Debug, thiserror::Error)]
enum RunError {
    #[error("cannot run litefs-py: {0}")]
    Spawn(std::io::Error),
    #[error("{0}")]
    Reported(CommandError),
    /// The command has ended without an error of its own, as after a panic or a signal.
    #[error("litefs-py ended with {0}: {1}")]
    Exited(ExitStatus, String),
    #[error("litefs-py doctor did not end within {DOCTOR_TIMEOUT:?}")]
    DoctorTimeout,
}

impl From<RunError> for Unavailable {
    fn from(error: RunError) -> Self {
        Self(error.to_string())
    }
}

/// Runs the child processes, and remembers the doctor's last findings and the last restore.
pub struct Commands {
    /// The option `--api`, which points a child at this node.
    api: String,
    tasks: Tasks,
    /// The cached findings. The lock is held while the doctor runs.
    findings: Mutex<Option<Findings>>,
    /// The last restore, which may still be running. Only one runs at a time.
    restore: watch::Sender<Option<RestoreStatus>>,
}

/// The result of one run of `litefs-py doctor`.
struct Findings {
    at: Instant,
    checks: Vec<Check>,
}

impl Commands {
    pub fn new(socket: &Path, tasks: Tasks) -> Self {
        let api = format!("--api=unix:{}", socket.display());
        Self { api, tasks, findings: Mutex::default(), restore: watch::Sender::default() }
    }

    /// Returns the findings of `litefs-py doctor`, from the cache if they are recent.
    pub async fn doctor(&self) -> Result<Vec<Check>, Unavailable> {
        let mut findings = self.findings.lock().await;
        if let Some(Findings { at, checks }) = findings.as_ref()
            && at.elapsed() < FINDINGS_AGE_MAX
        {
            return Ok(checks.clone());
        }
        let checks: Vec<Check> = match timeout(DOCTOR_TIMEOUT, run(self.command(&["doctor"]))).await
        {
            Ok(checks) => checks?,
            Err(_) => return Err(RunError::DoctorTimeout.into()),
        };
        *findings = Some(Findings { at: Instant::now(), checks: checks.clone() });
        Ok(checks)
    }

    /// Begins a restore, and waits up to `within` for its end. After that it continues in the background, and
    /// [`Self::last_restore`] has its outcome. Fails if another one is running.
    pub async fn restore(
        &self,
        request: RestoreRequest,
        within: Duration,
    ) -> Result<RestoreStatus, RestoreUnderWay> {
        let running =
            RestoreStatus { request, began_ms: signed_unix_ms(), restored: None, failure: None };
        // Testing for a running restore and registering this one are one step, under the channel's lock.
        let mut already_running = None;
        self.restore.send_modify(|last| match last.as_ref().filter(|last| last.is_under_way()) {
            Some(last) => already_running = Some(RestoreUnderWay(last.request.database.clone())),
            None => *last = Some(running.clone()),
        });
        if let Some(already_running) = already_running {
            return Err(already_running);
        }
        tracing::info!(request = ?running.request, "a restore was asked for");
        let command = self.restore_command(&running.request);
        let last = self.restore.clone();
        let mut status = running.clone();
        let (result_sender, result_receiver) = tokio::sync::oneshot::channel();
        self.tasks.spawn(async move {
            match run(command).await {
                Ok(restored) => status.restored = Some(restored),
                Err(why) => status.failure = Some(why.to_string()),
            }
            tracing::info!(restored = ?status.restored, failure = status.failure, "the restore has ended");
            last.send_replace(Some(status.clone()));
            // The request may have been answered long ago.
            let _ = result_sender.send(status);
        });
        match timeout(within, result_receiver).await {
            Ok(Ok(status)) => Ok(status),
            // The restore goes on, or the node is stopping.
            Ok(Err(_)) | Err(_) => Ok(running),
        }
    }

    /// Lists what the backup has of a path at one time. `request.state` names a restore point by its time in UTC, and
    /// takes precedence over `request.at`, a time in the machine's zone.
    pub async fn backup_contents(
        &self,
        request: ContentsRequest,
    ) -> Result<BackupContents, Unavailable> {
        let mut command = self.command(&["backup", "list"]);
        if request.state.is_some() {
            command.env("TZ", "UTC");
        }
        command.arg(format!("--at={}", request.state.or(request.at).as_deref().unwrap_or("now")));
        command.args(["--", request.path.as_deref().unwrap_or(".")]);
        Ok(run(command).await?)
    }

    pub fn last_restore(&self) -> Option<RestoreStatus> {
        self.restore.borrow().clone()
    }

    /// Builds the command so that no text of the request can be read as an option.
    fn restore_command(&self, request: &RestoreRequest) -> Command {
        let RestoreRequest { database, at, position, state, new_name, skip_damaged } = request;
        let mut command = self.command(&["restore"]);
        command.args(at.iter().map(|at| format!("--at={at}")));
        command.args(position.iter().map(|position| format!("--position={position}")));
        if let Some(state) = state {
            command.arg(format!("--state={state}")).env("TZ", "UTC");
        }
        command
            .arg(new_name.as_ref().map_or("--in-place".to_owned(), |name| format!("--as={name}")));
        command.args(skip_damaged.then_some("--skip-damaged"));
        command.args(["--", database.as_str()]);
        command
    }

    /// Builds a command that talks to this node over its Unix socket, and prints JSON.
    fn command(&self, subcommand: &[&str]) -> Command {
        let mut command = Command::new("/proc/self/exe");
        command.arg0("litefs-py").args(subcommand).args(["--json", &self.api]);
        command.env_remove("LITEFS_PY_TOKEN_FILE").stdin(Stdio::null()).kill_on_drop(true);
        command
    }
}

/// Adapts a command's advice to a client of the API, which has the field `skip_damaged` but no command-line options.
fn for_client(error: CommandError) -> CommandError {
    // The advice is a list of steps. Those that still name a command-line option are dropped.
    let advice = error.advice.unwrap_or_default().replace("--skip-damaged", "skip_damaged");
    let steps: Vec<_> = advice.split_terminator("; ").filter(|step| !step.contains("--")).collect();
    CommandError { advice: (!steps.is_empty()).then(|| steps.join("; ")), ..error }
}

/// Runs the command and returns the result that it prints, whatever its exit code. If there is none, returns its error.
async fn run<T: DeserializeOwned>(mut command: Command) -> Result<T, RunError> {
    let output = command.output().await.map_err(RunError::Spawn)?;
    serde_json::from_slice(&output.stdout).map_err(|_| {
        // With `--json`, a command that fails prints its error as the last line of stderr.
        let stderr = String::from_utf8_lossy(&output.stderr);
        match serde_json::from_str(stderr.lines().last().unwrap_or_default()) {
            Ok(error) => RunError::Reported(for_client(error)),
            Err(_) => RunError::Exited(output.status, stderr.trim().to_owned()),
        }
    })
}
