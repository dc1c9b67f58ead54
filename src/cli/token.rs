//! `litefs-py token` manages the tokens that let nodes join, and `litefs-py ca` the cluster's certificate authority.
//!
//! The nodes authenticate each other with certificates from that CA. A new node gets its certificate by presenting a
//! token to `litefs-py join`. Each subcommand here is one request that the leader answers. All such answers share one
//! enum, so a subcommand that needs data from it checks that it has got the variant that it expects.

use super::member::{CommonArgs, ask};
use super::output::{format_duration, json, or_dash, print, table};
use super::{Exit, Failure};
use litefs_py_api::requests::{
    CreateToken, GetCaStatus, Json, ListTokens, RevokeToken, RotateCa, Timeout, TokenBody,
};
use litefs_py_base::clock::unix_seconds;
use litefs_py_base::members::{CaStep, TokenUse, Told};

/// The arguments of `litefs-py token`.
#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// Create a token that lets one node join. It is shown only once. Treat it as a password.
    Create {
        /// How long the token is valid. The maximum is 744h.
        #[arg(long, default_value = "24h", value_name = "DURATION")]
        ttl: String,
        /// Let the node join as a learner, which replicates but does not vote and has a read-only mount.
        #[arg(long)]
        learner: bool,
        #[command(flatten)]
        common: CommonArgs,
    },
    /// List the tokens, without their secrets.
    List(CommonArgs),
    /// Revoke a token.
    Revoke {
        /// The token's id, as `list` shows it.
        id: String,
        #[command(flatten)]
        common: CommonArgs,
    },
}

/// The arguments of `litefs-py ca`.
#[derive(Debug, clap::Args)]
pub struct CaArgs {
    #[command(subcommand)]
    command: CaCommand,
}

#[derive(Debug, clap::Subcommand)]
enum CaCommand {
    /// Replace the cluster's CA while the cluster runs. Older tokens cannot be used afterwards.
    Rotate(CommonArgs),
    /// Show the progress of a rotation, and which members it waits for.
    Status(CommonArgs),
}

/// Runs `litefs-py token`.
pub fn run(args: &Args) -> Result<(), Failure> {
    match &args.command {
        Command::Create { ttl, learner, common } => {
            let body = Json(TokenBody { learner: *learner, ttl: Some(ttl.clone()) });
            let answer = ask(common, &CreateToken { body, timeout: Timeout::DEFAULT })?;
            if common.json {
                return print(&json(&answer)?);
            }
            let Told::Token { token, .. } = answer else { return Err(unexpected()) };
            print(&format!("{token}\n"))
        }
        Command::List(common) => list(common),
        Command::Revoke { id, common } => {
            let answer = ask(common, &RevokeToken { id: id.clone(), timeout: Timeout::DEFAULT })?;
            if common.json {
                return print(&json(&answer)?);
            }
            print(&format!("token {id} is revoked\n"))
        }
    }
}

/// Runs `litefs-py ca`. A rotation is only started here, and goes on in the cluster.
pub fn run_ca(args: &CaArgs) -> Result<(), Failure> {
    let common = match &args.command {
        CaCommand::Rotate(common) => common,
        CaCommand::Status(common) => return ca_status(common),
    };
    let answer = ask(common, &RotateCa { timeout: Timeout::DEFAULT })?;
    if common.json {
        return print(&json(&answer)?);
    }
    let Told::Accepted { what } = answer else { return Err(unexpected()) };
    print(&format!("{what}\n"))
}

/// Prints the CA's fingerprint, the step that a rotation has reached, and the members that it waits for.
fn ca_status(common: &CommonArgs) -> Result<(), Failure> {
    let answer = ask(common, &GetCaStatus { timeout: Timeout::DEFAULT })?;
    if common.json {
        return print(&json(&answer)?);
    }
    let Told::Ca { sha256, step, waits_for } = answer else { return Err(unexpected()) };
    let progress = match step {
        CaStep::Done => "No rotation is under way: all members trust this CA alone.",
        CaStep::Spreading => {
            "A new CA is being distributed. It starts to sign when every member trusts it."
        }
        CaStep::Renewing => {
            "The new CA signs. The old one is removed when every member has a certificate from the new one."
        }
    };
    let mut text = format!("The CA's certificate has the SHA-256 {sha256}.\n{progress}\n");
    if !waits_for.is_empty() {
        let rows: Vec<[String; 2]> =
            waits_for.into_iter().map(|member| [member.name, member.why]).collect();
        text += &table(["WAITS FOR", "WHY"], &rows);
    }
    print(&text)
}

/// Returns the failure for an answer of the wrong variant.
fn unexpected() -> Failure {
    Failure::new(
        Exit::Software,
        "the node gave an unexpected answer; check that it runs the same version",
    )
}

/// Prints the table of the tokens.
fn list(common: &CommonArgs) -> Result<(), Failure> {
    let answer = ask(common, &ListTokens { timeout: Timeout::DEFAULT })?;
    if common.json {
        return print(&json(&answer)?);
    }
    let Told::Tokens { tokens } = answer else { return Err(unexpected()) };
    let now = unix_seconds();
    let rows: Vec<[String; 5]> = tokens
        .into_iter()
        .map(|token| {
            let state = match token.state {
                TokenUse::Unused => "unused",
                TokenUse::Used => "used",
                TokenUse::Revoked => "revoked",
                TokenUse::Expired => "expired",
            };
            let left = token.expires_seconds.checked_sub(now).filter(|left| *left > 0);
            [
                token.id,
                state.into(),
                token.role,
                or_dash(left.map(format_duration)),
                or_dash(token.node),
            ]
        })
        .collect();
    print(&table(["ID", "STATE", "ROLE", "EXPIRES IN", "NODE"], &rows))
}
