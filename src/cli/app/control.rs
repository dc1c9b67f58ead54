//! The subcommands of `litefs-py app` that list, start, stop and move applications, and that drain machines.
//!
//! Each one is a request to the node's HTTP API. The cluster decides which machine runs an application, and the guard
//! (the supervising process) on that machine starts or stops it. The node answers when that has happened or the
//! request's timeout has passed, so the command checks the returned state, and fails if it is not the requested one.
//!
//! [`Common`] has the options of all these subcommands: `target`, the node to ask, and `json`. [`AppArgs`] adds the
//! application's name.

use super::arguments::{AppArgs, Common, IfActive};
use crate::output::json;
use crate::progress::Progress;
use crate::{Exit, Failure, views};
use litefs_py_api::Request;
use litefs_py_api::requests::{
    Drain, ForgetApplication, GetStatus, Json, MoveApplication, MoveBody, RestartApplication,
    StartApplication, StartBody, StopApplication, Timeout, Undrain,
};
use litefs_py_applications::start::describe_placement;
use litefs_py_applications::warnings;
use litefs_py_base::applications::{ApplicationState, ApplicationStatus};

/// The arguments of `app drain` and `app undrain`.
#[derive(Debug, clap::Args)]
pub struct Member {
    /// The name of the node. By default, it is the node that this command connects to.
    #[arg(value_name = "NODE")]
    member: Option<String>,
    #[command(flatten)]
    common: Common,
}

/// The subcommands that change whether and where applications run.
#[derive(Debug, clap::Subcommand)]
pub enum Control {
    /// Move an application to another machine, and wait until it runs there.
    Move {
        #[command(flatten)]
        named: AppArgs,
        /// The node to move it to. By default, the cluster chooses one.
        #[arg(long, value_name = "NODE")]
        to: Option<String>,
    },
    /// Stop an application until you start it. Meanwhile, all nodes can write its directory.
    Stop(AppArgs),
    /// Start an application that was stopped or has failed.
    Start {
        #[command(flatten)]
        named: AppArgs,
        /// Allow an older --app-version than the last one that ran, for example after a restore.
        #[arg(long)]
        reset_version: bool,
    },
    /// Stop an application and start it again on the same machine, and wait until it is ready. If it runs on every
    /// machine, one instance follows the other.
    Restart {
        #[command(flatten)]
        named: AppArgs,
        #[command(flatten)]
        if_active: IfActive,
    },
    /// Remove an application whose guards have been stopped. Its files stay.
    Forget(AppArgs),
    /// Move all applications and the leadership off a machine, for maintenance. An application returns there only if no
    /// other machine can take it.
    Drain(Member),
    /// Let a drained machine run applications again.
    Undrain(Member),
}

/// Runs the subcommand, and returns the text to print.
pub async fn run(action: &Control) -> Result<String, Failure> {
    let timeout = Timeout::MAX;
    match action {
        Control::Move { named, to } => {
            let status = move_to(named, to.clone()).await?;
            let is_elsewhere = to.is_some() && status.node != *to;
            report(named, &status, status.state == ApplicationState::Running && !is_elsewhere)
        }
        Control::Stop(named) => {
            let status = send_and_wait(
                named,
                "stop",
                &StopApplication { name: named.name.clone(), timeout },
            )
            .await?;
            report(named, &status, status.state == ApplicationState::Stopped)
        }
        Control::Start { named, reset_version } => {
            let body = Json(StartBody { reset_version: *reset_version });
            let status = send_and_wait(
                named,
                "start",
                &StartApplication { name: named.name.clone(), timeout, body },
            )
            .await?;
            report(named, &status, status.state == ApplicationState::Running)
        }
        Control::Restart { named, if_active } => {
            let client = named.common.target.client().await?;
            // With `--if-active`, the command does nothing on a machine that does not run the application at present.
            if if_active.status(&client, &named.name).await?.is_none() {
                return Ok(String::new());
            }
            let status = send_and_wait(
                named,
                "restart",
                &RestartApplication { name: named.name.clone(), timeout },
            )
            .await?;
            report(named, &status, status.state == ApplicationState::Running)
        }
        Control::Forget(AppArgs { name, common }) => {
            let status = common
                .target
                .send(&ForgetApplication { name: name.clone(), timeout: Timeout::DEFAULT })
                .await?;
            if common.json {
                json(&status)
            } else {
                Ok(format!("{name} is forgotten; its files stay\n"))
            }
        }
        Control::Drain(member) => drain(member, |name| Drain { name, timeout }).await,
        Control::Undrain(member) => drain(member, |name| Undrain { name, timeout }).await,
    }
}

/// Returns the output of `app list`: the table of the applications, and the warnings about them.
pub async fn list(common: &Common) -> Result<String, Failure> {
    let status = common.target.send(&GetStatus {}).await?;
    if common.json {
        return json(&status.applications);
    }
    let mut text = views::applications(&status);
    text.extend(warnings(&status, None).map(|warning| format!("{warning}\n")));
    Ok(if text.is_empty() {
        "there are no applications; litefs-py app add adds one\n".to_owned()
    } else {
        text
    })
}

/// Moves an application to the node `to`, or with `None` to one that the cluster chooses. Returns its status afterwards.
pub async fn move_to(named: &AppArgs, to: Option<String>) -> Result<ApplicationStatus, Failure> {
    let request = MoveApplication {
        name: named.name.clone(),
        timeout: Timeout::MAX,
        body: Json(MoveBody { to }),
    };
    send_and_wait(named, "move", &request).await
}

/// Sends a request, and returns the application's status when it has taken effect or has timed out. `verb` names the
/// action in the progress line.
async fn send_and_wait(
    AppArgs { name, common }: &AppArgs,
    verb: &str,
    request: &impl Request<Answer = Option<ApplicationStatus>>,
) -> Result<ApplicationStatus, Failure> {
    let _progress = Progress::start(format!("waiting for {name} to {verb}"));
    let status = common.target.send(request).await?;
    status.ok_or_else(|| Failure::new(Exit::NoInput, format!("{name} has been removed meanwhile")))
}

/// Returns the text that says where the application runs. Fails unless `is_done`, which says that the application has
/// reached the requested state.
fn report(named: &AppArgs, status: &ApplicationStatus, is_done: bool) -> Result<String, Failure> {
    let line = describe_placement(status);
    if !is_done {
        let why = views::describe_problem(status)
            .unwrap_or_else(|| "litefs-py app list shows how it continues".to_owned());
        return Err(Failure::new(Exit::Unavailable, format!("{line}; {why}")));
    }
    if named.common.json { json(status) } else { Ok(line + "\n") }
}

/// Drains or undrains a member, and returns the list of applications. `request` builds the request from the member's
/// name.
async fn drain<R: Request<Answer = Vec<ApplicationStatus>>>(
    Member { member, common }: &Member,
    request: impl FnOnce(String) -> R,
) -> Result<String, Failure> {
    let name = match member {
        Some(member) => member.clone(),
        None => common.target.send(&GetStatus {}).await?.name,
    };
    let _progress = Progress::start("waiting for the applications to move");
    common.target.send(&request(name)).await?;
    list(common).await
}
