//! `litefs-py recover`: lets a cluster continue from one surviving node after its quorum is permanently lost.
//!
//! It works on the data directory of a stopped node, and makes that node the only member. This breaks the guarantees of
//! Raft, and loses what only the other nodes had, so an operator has to ask for it with `--i-accept-data-loss`. Without
//! that, the command only shows what the survivor holds. A record of the recovery stays in the data directory.
//!
//! To avoid two live clusters, it refuses if the other members could still work: if a majority of them answers, or if one
//! answers and there is a *witness*, a tie-breaker whose vote lets one of two nodes continue alone.

use std::time::SystemTime;

use super::config_file::load_config;
use super::output::{eprint_line, json, or_dash, print, size, table};
use super::target::ConfigFile;
use super::{Exit, Failure, block_on};
use litefs_py_config::Config;
use litefs_py_node::{
    BlockCount, DataDirectory, RecoveryMode, RecoveryReport, probe_voters, recover,
};

/// The arguments of `litefs-py recover`.
#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(flatten)]
    config: ConfigFile,
    /// Perform the recovery. Data that only the lost nodes had is lost, and those nodes can only return as new members.
    #[arg(long)]
    i_accept_data_loss: bool,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

pub fn run(args: &Args) -> Result<(), Failure> {
    let config: Config = load_config(&args.config.path()?)?;
    let failed = |error: &dyn std::fmt::Display| Failure::new(Exit::Io, error.to_string());
    let directory = DataDirectory::open_stopped(&config.data_dir, &config.cluster, config.node.id)
        .map_err(|error| failed(&error))?;
    let now = SystemTime::now();
    if args.i_accept_data_loss {
        // Probing needs this node's certificates. They may be lost too, and then it counts as if nobody had answered.
        let probed = block_on(async { Ok(probe_voters(&config, &directory).await.ok()) })?;
        // `responders` has the names of the other voters that have answered.
        let (responders, is_majority) = probed.unwrap_or_default();
        if is_majority {
            let why = format!(
                "{} answer, and are a quorum: the cluster is not lost. Start this node; or, if its data is \
                 damaged: litefs-py member remove {} there, and litefs-py join --replace here",
                responders.join(", "),
                config.node.name
            );
            return Err(Failure::new(Exit::Unavailable, why));
        }
        // A preview changes nothing. Here it only serves to find out whether the cluster has a witness.
        let preview = || {
            recover(&config, &directory, RecoveryMode::Preview, now).map_err(|error| failed(&error))
        };
        if !responders.is_empty() && preview()?.witness.is_some() {
            let why = format!(
                "{} answers, and may go on with the witness's vote. Start this node; or, if that one has lost its data, \
                 stop it first",
                responders.join(", ")
            );
            return Err(Failure::new(Exit::Unavailable, why));
        }
    }
    let recovery =
        if args.i_accept_data_loss { RecoveryMode::CarryOut } else { RecoveryMode::Preview };
    let recovered = recover(&config, &directory, recovery, now).map_err(|error| failed(&error))?;
    print(&if args.json { json(&recovered)? } else { render(&config, &recovered) })?;
    if args.i_accept_data_loss {
        // The witness has to forget this cluster, or a lost node that returns could borrow its vote and work alone.
        if let Err(error) = block_on(async { Ok(recovered.release_witness().await) })? {
            eprint_line(&format!(
                "{error}; empty the witness's data directory before a lost node can start again"
            ));
        }
        return Ok(());
    }
    Err(Failure::new(
        Exit::Usage,
        "nothing was changed; with --i-accept-data-loss this node continues alone with the data that it has",
    ))
}

/// Describes how much of the content of large files this node lacks. That content is stored outside the Raft log.
fn large_files(count: &BlockCount) -> String {
    match *count {
        BlockCount::Unknown { ref why } => format!(
            "It is unknown how much of the large files it lacks: {why}. Start the node, stop it, and ask again.\n"
        ),
        BlockCount::Counted { bytes, missing_bytes, is_complete } => {
            let mut text =
                format!("It lacks {} of {} in large files.\n", size(missing_bytes), size(bytes));
            if !is_complete {
                text += "It may lack more: the changes of files at the end of its log are not counted.\n";
            }
            if missing_bytes > 0 {
                text += "Only the backup, or a former member that joins again with its disk, can bring those back.\n";
            }
            text
        }
    }
}

/// Describes what the survivor holds, and which members are or would be removed.
fn render(config: &Config, recovered: &RecoveryReport) -> String {
    let rows: Vec<[String; 4]> = recovered
        .databases
        .iter()
        .map(|(name, position, pages, page_size)| {
            let size = size(u64::from(*pages) * u64::from(*page_size));
            [name.clone(), position.clone(), pages.to_string(), size]
        })
        .collect();
    let mut text = format!(
        "{} (number {}) holds the log up to entry {}; up to {} it was known to be committed.\n",
        config.node.name,
        config.node.id,
        or_dash(recovered.last),
        or_dash(recovered.committed),
    );
    text += &table(["DATABASE", "POSITION", ">PAGES", ">SIZE"], &rows);
    text.extend(recovered.blocks.as_ref().map(large_files));
    if recovered.witness.is_some() {
        text += "The other node has to be off, because it could go on alone with the witness's vote. A recovery removes the \
                 witness; add it again afterwards.\n";
    }
    let end = match (&recovered.lost[..], recovered.done) {
        ([], _) => "It knows of no other member.\n".to_owned(),
        (lost, false) => format!("These would be removed for good: {}.\n", lost.join(", ")),
        (lost, true) => format!(
            "It is the only member now. Removed for good: {}. Start it, and let new nodes in with \
             litefs-py token create.\n",
            lost.join(", ")
        ),
    };
    text + &end
}
