//! `litefs-py login`: prints a link to the node's web page, with a token that lets the user make changes there.

use std::net::{Ipv4Addr, SocketAddr};

use super::Failure;
use super::output::{eprint_line, print};
use super::target::NodeArgs;
use litefs_py_api::requests::CreateLogin;
use litefs_py_base::console::Login;

/// The arguments of `litefs-py login`.
#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(flatten)]
    target: NodeArgs,
}

pub fn run(args: &Args) -> Result<(), Failure> {
    let listen = args.target.running_config()?.api.listen;
    let Login { token, valid_seconds } = args.target.send_blocking(&CreateLogin {})?;
    let local = SocketAddr::from((Ipv4Addr::LOCALHOST, listen.port()));
    let address = if listen.ip().is_unspecified() { local } else { listen };
    let named = args.target.api.as_deref().filter(|url| url.starts_with("http"));
    let origin = named
        .map_or_else(|| format!("http://{address}"), |url| url.trim_end_matches('/').to_owned());
    print(&format!("{origin}/ui#token={token}\n"))?;
    let hours = valid_seconds / 3600;
    eprint_line(&format!(
        "Treat this link as a password. It works on this node for {hours} hours, or until the node restarts."
    ));
    Ok(())
}
