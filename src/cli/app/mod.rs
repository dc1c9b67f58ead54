//! `litefs-py app`: lists and controls the applications. The subcommands that deal with definitions have their own files.

mod active;
mod add;
mod arguments;
mod clone;
mod exec;
mod given;
mod history;
pub mod local_node;
mod logs;
mod plan;
mod remove;
mod rollback;
pub mod seeded;
mod serve;
mod trial;
mod update;

use hyper::Method;
use serde_json::{Value, json as to_json};

use super::application_control::request_with_progress;
use super::client::Client;
use super::output::{json, print};
use super::progress::Progress;
use super::{Exit, Failure, block_on, views};
use active::IfActive;
use arguments::{Common, Named};
use litefs_py_applications::{WAIT, warnings};
use litefs_py_base::applications::{ApplicationState, ApplicationStatus};
use litefs_py_base::engine::Status;
use litefs_py_mesh::http::percent_encode;

#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, clap::Args)]
struct Member {
    /// The name of the node. By default, it is the node that this command connects to.
    #[arg(value_name = "NODE")]
    member: Option<String>,
    #[command(flatten)]
    common: Common,
}

#[derive(Debug, clap::Subcommand)]
enum Action {
    /// Make a Compose project, a service or a command fail over, with its data.
    Add(add::Args),
    /// List the applications, and where they run.
    List(Common),
    /// Change the options, the Compose project or the images of an added application on all machines.
    Update(update::Args),
    /// List the releases of an application, with their times, images or commands, and outcomes.
    History(Named),
    /// Go back to an earlier release of an added application, with the data that it had.
    Rollback(rollback::Args),
    /// Run a copy of an added application with its own data, for example to rehearse a migration.
    Clone(clone::Args),
    /// Remove an added application from all machines, or turn it back into a plain installation.
    Remove(remove::Args),
    /// Print the log of an application and its guards, from all machines.
    Logs(logs::Args),
    /// Run a command inside an added application, on its active machine.
    Exec(exec::Args),
    /// Move an application to each standby in turn and back, and check that it works there for some seconds.
    Test(Named),
    /// Run the guards of the added applications on this machine. This is what litefs-py-apps.service does.
    #[command(hide = true)]
    Serve(serve::Args),
    /// Runs the guard of an added application.
    #[command(hide = true)]
    Guard(serve::GuardArgs),
    /// Makes the usual paths of the applications fail, unless they run here. This happens at boot, and after dpkg has run.
    #[command(hide = true)]
    Cover(serve::CoverArgs),
    /// Brings back the data of an operation whose command has died. The node does this.
    #[command(hide = true)]
    Revert(serve::GuardArgs),
    #[command(flatten)]
    Control(Control),
}

#[derive(Debug, clap::Subcommand)]
enum Control {
    /// Move an application to another machine, and wait until it runs there.
    Move {
        #[command(flatten)]
        named: Named,
        /// The node to move it to. By default, the cluster chooses one.
        #[arg(long, value_name = "NODE")]
        to: Option<String>,
    },
    /// Stop an application until you start it. Meanwhile, all nodes can write its directory.
    Stop(Named),
    /// Start an application that was stopped or has failed.
    Start {
        #[command(flatten)]
        named: Named,
        /// Allow an older --app-version than the last one that ran, for example after a restore.
        #[arg(long)]
        reset_version: bool,
    },
    /// Stop an application and start it again on the same machine, and wait until it is ready.
    Restart {
        #[command(flatten)]
        named: Named,
        #[command(flatten)]
        if_active: IfActive,
    },
    /// Remove an application whose guards have been stopped. Its files stay.
    Forget(Named),
    /// Move all applications and the leadership off a machine, for maintenance. An application returns there only if no
    /// other machine can take it.
    Drain(Member),
    /// Let a drained machine run applications again.
    Undrain(Member),
}

pub fn run(args: &Args) -> Result<(), Failure> {
    match &args.action {
        Action::Add(args) => add::run(args),
        Action::List(common) => {
            print(&block_on(async { list(common, &common.target.client().await?).await })?)
        }
        Action::Update(args) => update::run(args),
        Action::History(named) => history::run(named),
        Action::Rollback(args) => rollback::run(args),
        Action::Revert(args) => serve::revert(args),
        Action::Clone(args) => clone::run(args),
        Action::Remove(args) => remove::run(args),
        Action::Logs(args) => logs::run(args),
        Action::Exec(args) => exec::run(args),
        Action::Test(named) => trial::run(named),
        Action::Serve(args) => serve::run(args),
        Action::Guard(args) => serve::run_guard(args),
        Action::Cover(args) => serve::cover(args),
        Action::Control(action) => run_control(action),
    }
}

fn run_control(action: &Control) -> Result<(), Failure> {
    print(&block_on(async {
        match action {
            Control::Move { named, to } => {
                let status = control(named, "move", &to_json!({ "to": to })).await?;
                let is_elsewhere = to.is_some() && status.node != *to;
                report(named, &status, status.state == ApplicationState::Running && !is_elsewhere)
            }
            Control::Stop(named) => {
                let status = control(named, "stop", &Value::Null).await?;
                report(named, &status, status.state == ApplicationState::Stopped)
            }
            Control::Start { named, reset_version } => {
                let status =
                    control(named, "start", &to_json!({ "reset_version": reset_version })).await?;
                report(named, &status, status.state == ApplicationState::Running)
            }
            Control::Restart { named, if_active } => {
                let client = named.common.target.client().await?;
                if if_active.status(&client, &percent_encode(&named.name)).await?.is_none() {
                    return Ok(String::new());
                }
                let status = control(named, "restart", &Value::Null).await?;
                report(named, &status, status.state == ApplicationState::Running)
            }
            Control::Forget(Named { name, common }) => {
                let _: Value = common
                    .target
                    .client()
                    .await?
                    .delete(&format!("/applications/{}", percent_encode(name)))
                    .await?;
                if common.json {
                    json(&Value::Null)
                } else {
                    Ok(format!("{name} is forgotten; its files stay\n"))
                }
            }
            Control::Drain(member) => drain(member, Method::POST).await,
            Control::Undrain(member) => drain(member, Method::DELETE).await,
        }
    })?)
}

async fn list(common: &Common, client: &Client) -> Result<String, Failure> {
    let status: Status = client.get("/cluster").await?;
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

async fn control(named: &Named, verb: &str, body: &Value) -> Result<ApplicationStatus, Failure> {
    request_with_progress(&named.common.target, &named.name, verb, Some(body)).await
}

/// Fails if the application has not reached the requested state.
fn report(named: &Named, status: &ApplicationStatus, is_done: bool) -> Result<String, Failure> {
    let place = status.node.as_ref().map_or_default(|node| format!(" on {node}"));
    let line = format!("{} is {}{place}", status.name, status.state.word());
    if !is_done {
        let why = views::trouble(status)
            .unwrap_or_else(|| "litefs-py app list shows how it continues".to_owned());
        return Err(Failure::new(Exit::Unavailable, format!("{line}; {why}")));
    }
    if named.common.json { json(status) } else { Ok(line + "\n") }
}

async fn drain(Member { member, common }: &Member, method: Method) -> Result<String, Failure> {
    let client = common.target.client().await?;
    let member = match member {
        Some(member) => member.clone(),
        None => client.get::<Status>("/cluster").await?.name,
    };
    let _progress = Progress::start("waiting for the applications to move");
    let _: Value = client
        .change(method, &format!("/members/{}/drain?{WAIT}", percent_encode(&member)), None)
        .await?;
    list(common, &client).await
}
