//! Keeps a node halted, also over restarts, once its history has forked from its leader's.
//!
//! The file `halted` in the Raft directory has the message for the operator. It goes when the operator chooses this
//! node's history (`litefs-py recover`), or with the whole directory when the node joins again.
//!
//! # Rules
//! - **A node halts at a fork.** It halts when a leader whose term is not over would replace or skip an entry that it
//!   knows to be committed. It leaves its log as it is, stops serving, and does not start again until the operator has
//!   chosen a history. Without it, n2 is restored and leads, n1 follows with a database that has other rows, and both
//!   are ready.

use std::io;
use std::path::{Path, PathBuf};

use tokio::sync::watch;

use crate::RaftError;
use litefs_py_base::durable;
use litefs_py_store::off_worker;

const FILE: &str = "halted";

/// Stores and announces the reason for a halt.
pub struct Halt {
    path: PathBuf,
    message: watch::Sender<Option<String>>,
}

impl Halt {
    /// Fails if the node of this directory has halted.
    pub fn open(directory: &Path) -> Result<Self, RaftError> {
        let path = directory.join(FILE);
        match std::fs::read(&path) {
            Ok(message) => Err(RaftError::Halted(String::from_utf8_lossy(&message).into_owned())),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                Ok(Self { path, message: watch::Sender::default() })
            }
            Err(source) => Err(RaftError::Directory { path: directory.to_owned(), source }),
        }
    }

    /// Watches the message for the operator, which is `None` until the node halts.
    pub fn message(&self) -> watch::Receiver<Option<String>> {
        self.message.subscribe()
    }

    /// Records that this node, named `me`, has halted because its history differs from `leader`'s at this index.
    pub fn record(&self, me: &str, leader: &str, index: u64) {
        let message = format!(
            "{me} has halted, because it has committed entries that the leader {leader} lacks (entry {index} \
             of the log differs). Some machines were probably restored from older copies. The data of {me} \
             is unchanged. To continue with it, stop all other nodes, and run litefs-py recover here. To \
             continue with the data of {leader} instead, run litefs-py member remove {me} there (without a \
             quorum: stop {leader}, and run litefs-py recover there), and then litefs-py join --replace here. \
             The data that you do not choose is set aside (litefs-py diverged)"
        );
        // Without the file, the next start finds the fork again.
        if let Err(error) = off_worker(|| durable::write(&self.path, message.as_bytes())) {
            tracing::warn!(path = %self.path.display(), %error, "cannot record that this node has halted");
        }
        tracing::error!("{message}");
        self.message.send_replace(Some(message));
    }
}

/// Lets the node of this directory start again.
pub fn lift(directory: &Path) -> io::Result<()> {
    match std::fs::remove_file(directory.join(FILE)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed.and_then(|()| durable::sync_directory(directory)),
    }
}
