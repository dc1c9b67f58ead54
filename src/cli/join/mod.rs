//! `litefs-py join` sets up a further node of a cluster, whose first node `litefs-py init` has set up ([`founding`]).
//!
//! The nodes talk over the *mesh*, which is mutual TLS with certificates from the cluster's own CA. [`join_cluster`] sends
//! a certificate request to a member, together with a join token from `litefs-py token create`, and gets a certificate, a
//! node id and the list of members. It then writes the certificates and the configuration file through [`NodeSetup`], and
//! does not start the node. The unattended set-ups (`apply-seed` and `serve`) call it too.
//!
//! The *engine* is the part that replicates, the built-in one or LiteFS, and has to be the same on all nodes. So a member
//! answers the first request with the cluster's engine, and admits the node when it asks again with that.

mod founding;
mod node_setup;

pub use self::founding::{InitArgs, found_cluster, init, warn_of_flat};
pub use self::node_setup::NodeSetup;
use self::node_setup::{PemFile, certificate_failure};

use std::io::{BufRead, IsTerminal, Read};

use crate::output::{eprint_line, print};
use crate::{Exit, Failure, block_on};
use litefs_py_base::clock::unix_ms;
use litefs_py_base::member_address::Reach;
use litefs_py_base::text;
use litefs_py_config::{EngineKind, Member};
use litefs_py_mesh::{
    Admission, CLOCK_SKEW_WARNING_MS, JoinAnswer, JoinError, JoinRequest, JoinToken, ask_to_join,
    new_key_and_request,
};
use litefs_py_node::DataDirectory;

/// The size limit of a file with a token. A token has about 150 bytes.
const TOKEN_FILE_BYTES_MAX: u64 = 64 * 1024;

/// The arguments of `litefs-py join`.
#[derive(Debug, clap::Args)]
pub struct JoinArgs {
    /// The token that `litefs-py token create` printed. `-` reads it from standard input.
    token: String,
    /// The mesh addresses of nodes in the cluster. They are tried in order.
    #[arg(long = "server", value_name = "HOST:PORT", required = true, value_delimiter = ',')]
    servers: Vec<String>,
    #[command(flatten)]
    setup: NodeSetup,
}

/// Runs `litefs-py join`.
pub fn join(JoinArgs { token, servers, setup }: &JoinArgs) -> Result<(), Failure> {
    let admission = join_cluster(setup, &read_token(token)?, servers)?;
    print(&format!(
        "{} joins {} as number {}; {} is written. Start it: systemctl start litefs-py, or litefs-py \
         node.\n",
        setup.name,
        admission.cluster,
        admission.node,
        setup.config.display(),
    ))
}

/// Asks the members at the addresses `servers` to admit this machine, and sets it up with their answer.
pub fn join_cluster(
    setup: &NodeSetup,
    token: &JoinToken,
    servers: &[String],
) -> Result<Admission, Failure> {
    // Mistakes on this machine are found before the token is used up.
    setup.check_trial_config(setup.engine)?;
    // A loopback address can only work if the cluster is on this machine too.
    let is_loopback = |address: &str| Reach::for_address(address) == Reach::ThisMachine;
    if is_loopback(&setup.address) && !servers.iter().any(|server| is_loopback(server)) {
        let why = format!(
            "--address: {} is reached from this machine alone; give the address that the other nodes connect to",
            setup.address
        );
        return Err(Failure::new(Exit::Usage, why));
    }
    let (key_pem, request_pem) =
        new_key_and_request().map_err(|error| certificate_failure(&error))?;
    let request = JoinRequest {
        token_id: token.id.clone(),
        secret: token.secret(),
        name: setup.name.clone(),
        address: setup.address.clone(),
        request_pem,
        unix_ms: unix_ms(),
        engine: None,
    };
    let (admission, engine) = negotiate_admission(setup, token, servers, request)?;
    let members = admission.members.iter().map(|member| Member {
        id: member.id.0,
        name: member.name.clone(),
        address: member.address.clone(),
    });
    // Only a cluster of an older version admits a node without naming its engine.
    let Some(engine) = engine else {
        let why = format!(
            "the cluster has not finished its upgrade to 0.5.0, and has not named its engine; run litefs-py member remove {} \
             there, finish the upgrade, and join again",
            setup.name
        );
        return Err(Failure::new(Exit::Config, why));
    };
    let mut config = setup.build_config(
        &admission.cluster,
        admission.node.0,
        members.collect(),
        Some(engine),
    )?;
    let tls = config.mesh.tls.clone();
    setup.write(
        &mut config,
        &[
            PemFile::certificate(tls.ca.clone(), admission.ca_pem.clone()),
            PemFile::key(tls.key.clone(), key_pem),
            PemFile::certificate(tls.cert.clone(), admission.chain_pem.clone()),
        ],
        None,
    )?;
    // This tells the node at its first start that it has just joined, and has a new id.
    DataDirectory::mark_as_newcomer(&config.data_dir, &config.cluster, config.node.id)
        .map_err(|error| Failure::new(Exit::Io, error.to_string()))?;
    let skew_ms = admission.unix_ms.abs_diff(unix_ms());
    if skew_ms > CLOCK_SKEW_WARNING_MS {
        eprint_line(&format!(
            "warning: this machine's clock and the cluster's differ by {} s; set the clocks (NTP)",
            skew_ms / 1000
        ));
    }
    Ok(*admission)
}

/// Sends the request until a member admits this machine. If the answer names the cluster's engine instead, and this
/// machine can run that, the request is sent again with it. Returns the admission, and the engine if one was named.
fn negotiate_admission(
    setup: &NodeSetup,
    token: &JoinToken,
    servers: &[String],
    mut request: JoinRequest,
) -> Result<(Box<Admission>, Option<EngineKind>), Failure> {
    loop {
        let engine = match block_on(ask_all(servers, token, &request))? {
            Decision::Admitted(admission) => return Ok((admission, request.engine)),
            Decision::Engine(engine) => engine,
        };
        // The engine has to match an earlier answer, or else `--engine`.
        if let Some(wanted) = request.engine.or(setup.engine)
            && wanted != engine
        {
            let why = format!(
                "the cluster has engine: {engine}, and this machine is to have engine: {wanted}; nothing was changed"
            );
            return Err(Failure::new(Exit::Config, why));
        }
        setup.check_trial_config(Some(engine))?;
        request.engine = Some(engine);
    }
}

/// Parses a join token, or reads it from standard input if `text` is `-`.
pub fn read_token(text: &str) -> Result<JoinToken, Failure> {
    let read = if text == "-" {
        read_token_input(std::io::stdin().lock(), std::io::stdin().is_terminal())
            .map_err(|error| Failure::new(Exit::Io, format!("cannot read the token: {error}")))?
    } else {
        text.to_owned()
    };
    read.parse()
        .map_err(|error: litefs_py_mesh::TokenError| Failure::new(Exit::Usage, error.to_string()))
}

/// Reads the token from standard input: one line of a terminal, or a whole file, in which a mail program may have
/// broken the line.
fn read_token_input(mut input: impl BufRead, is_terminal: bool) -> std::io::Result<String> {
    if is_terminal {
        let mut line = String::new();
        return input.read_line(&mut line).map(|_| line);
    }
    let mut bytes = Vec::new();
    input.take(TOKEN_FILE_BYTES_MAX).read_to_end(&mut bytes)?;
    let text = text::decode(&bytes).map_err(std::io::Error::other)?;
    Ok(text::content_lines(&text).map(text::value).collect())
}

/// How many times the list of servers is tried. Each request has the same public key, so that a node whose answer was
/// lost recognizes the request, and answers it again.
const ATTEMPTS_MAX: u32 = 3;
const RETRY_DELAY: std::time::Duration = std::time::Duration::from_millis(500);

/// A member's answer to a request to join, other than a refusal.
enum Decision {
    Admitted(Box<Admission>),
    /// The node has to ask again, with this engine.
    Engine(EngineKind),
}

/// Asks the servers one after the other, until one admits or refuses this node, or names the engine. The whole list is
/// tried again only if the last server's failure was temporary. If nobody decides, that last failure is returned.
async fn ask_all(
    servers: &[String],
    token: &JoinToken,
    request: &JoinRequest,
) -> Result<Decision, Failure> {
    let mut last = Failure::new(Exit::Usage, "no node to ask: --server".to_owned());
    for _ in 0..ATTEMPTS_MAX {
        for server in servers {
            match ask_to_join(server, token, request).await {
                Ok(JoinAnswer::Admitted(admission)) => {
                    return Ok(Decision::Admitted(admission));
                }
                Ok(JoinAnswer::Engine(engine)) => return Ok(Decision::Engine(engine)),
                Ok(JoinAnswer::Refused(why)) => {
                    let why = format!("{server} refuses: {why}");
                    return Err(Failure::new(Exit::NoPermission, why));
                }
                Ok(JoinAnswer::Retry(why)) => {
                    let why = format!("{server} cannot decide now: {why}");
                    last = Failure::new(Exit::TryAgain, why);
                }
                Err(error) => {
                    let exit = match error {
                        JoinError::Unreachable { .. } => Exit::Unavailable,
                        JoinError::Stranger { .. } => Exit::NoPermission,
                        JoinError::Broken { .. } => Exit::TryAgain,
                    };
                    last = Failure::new(exit, error.to_string());
                }
            }
        }
        if last.exit != Exit::TryAgain {
            break;
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
    Err(last)
}

#[cfg(test)]
mod tests {
    use super::*;
    use litefs_py_mesh::Ca;

    const FILE: bool = false;
    const TERMINAL: bool = true;

    #[test]
    fn a_token_in_a_file_may_be_broken_and_in_utf_16() {
        let ca = Ca::create("test").unwrap();
        let token = JoinToken::create(ca.certificate_pem()).unwrap();
        let text = token.to_string();
        let broken = format!("{}\r\n{}\r\n", &text[..60], &text[60..]);
        let utf16: Vec<u8> = "\u{feff}"
            .encode_utf16()
            .chain(broken.encode_utf16())
            .flat_map(u16::to_le_bytes)
            .collect();
        for file in [text.as_bytes(), broken.as_bytes(), &utf16] {
            assert_eq!(read_token_input(file, FILE).unwrap().parse::<JoinToken>().unwrap(), token);
        }
        let typed = format!("{text}\nnot read");
        assert_eq!(read_token_input(typed.as_bytes(), TERMINAL).unwrap(), format!("{text}\n"));
    }
}
