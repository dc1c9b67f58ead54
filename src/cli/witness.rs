//! `litefs-py witness`: runs a witness until it is told to stop. A witness stores no data, and only decides which of
//! two nodes may continue alone.

use std::io;
use std::net::{AddrParseError, Ipv6Addr, SocketAddr};
use std::path::PathBuf;

use sd_notify::NotifyState;
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};

use super::output::{eprint_line, print};
use super::{Exit, Failure, block_on, logging};
use litefs_py_config::LogSettings;
use litefs_py_mesh::open_port;
use litefs_py_witness::{Store, StoreError, TOKEN_FILE, serve};

/// The arguments of `litefs-py witness`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// The directory for the witness's key and record. It is created at the first start.
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,
    /// Where to listen, as `IP:PORT`, or as `:PORT` for all addresses.
    #[arg(long, value_name = "ADDRESS", default_value = ":4322", value_parser = listen, env = "LITEFS_PY_WITNESS_LISTEN")]
    listen: SocketAddr,
}

/// Parses `--listen`, in which a port alone stands for all addresses.
fn listen(text: &str) -> Result<SocketAddr, AddrParseError> {
    let port = text.strip_prefix(':').and_then(|port| port.parse::<u16>().ok());
    port.map_or_else(|| text.parse(), |port| Ok((Ipv6Addr::UNSPECIFIED, port).into()))
}

pub fn run(args: &Args) -> Result<(), Failure> {
    logging::init(&LogSettings::default())?;
    let store = Store::open(&args.data_dir).map_err(|error| {
        let exit = match error {
            StoreError::Io { .. } => Exit::Io,
            StoreError::InUse(_) => Exit::TryAgain,
            StoreError::Damaged { .. } | StoreError::LaterVersion(_) => Exit::Data,
        };
        Failure::new(exit, error.to_string())
    })?;
    block_on(async {
        let failed = |what: &'static str, exit| {
            move |error: io::Error| Failure::new(exit, format!("cannot listen {what}: {error}"))
        };
        let no_port = failed("there; choose another address with --listen", Exit::Unavailable);
        let listener = open_port(args.listen).and_then(TcpListener::from_std).map_err(no_port)?;
        let stop_signal = |kind| signal(kind).map_err(failed("for signals", Exit::OsError));
        let mut terminate = stop_signal(SignalKind::terminate())?;
        let mut interrupt = stop_signal(SignalKind::interrupt())?;
        announce(args, &store, listener.local_addr().map_err(no_port)?)?;
        tokio::select! {
            () = serve(listener, store) => {}
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
        Ok(())
    })
}

/// Tells the user and systemd that the witness is ready. Standard output gets only the token. That is left out if the
/// output goes to the journal, which other users may read.
fn announce(args: &Args, store: &Store, address: SocketAddr) -> Result<(), Failure> {
    let file = args.data_dir.join(TOKEN_FILE);
    eprint_line(&format!(
        "the witness listens on {address}, and its token is in {}",
        file.display()
    ));
    eprint_line(&match &store.record().owner {
        Some(owner) => format!("it belongs to the cluster {}", owner.cluster),
        None => format!(
            "add it on a node: litefs-py member add-witness HOST:{} --token TOKEN",
            address.port()
        ),
    });
    if !logging::stderr_is_the_journal() {
        print(&format!("{}\n", store.token()))?;
    }
    // Without systemd, nobody waits for this.
    let _ = sd_notify::notify(&[NotifyState::Ready]);
    Ok(())
}
