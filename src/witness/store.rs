//! The data directory of a witness, the small third machine that lends its Raft vote to one of two nodes.
//!
//! `litefs-py witness` opens a [`Store`], and the server passes it each request of a node. The store leaves the decision
//! to the [`Lender`], and durably writes the *record*, which says which node holds the vote.
//!
//! The TLS key and the record are in one file. So a witness that has lost its record has another key too, and no node
//! trusts it. Otherwise it could lend a vote that it has lent before and forgotten.

use std::fs::{self, DirBuilder, File, TryLockError};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::Instant;

use rand::TryRng;
use rand::rngs::SysRng;
use rustix::fs::{Access, access, statvfs};
use serde::{Deserialize, Serialize};

use crate::{Answer, Lender, Question, Token, WitnessRecord};
use litefs_py_base::durable;
use litefs_py_mesh::{Identity, PinnedServer, ca_sha256, self_signed};

const STATE_FILE: &str = "witness.json";
/// The name of the file in which the operator finds the token that nodes need to use this witness.
pub const TOKEN_FILE: &str = "token";
const VERSION: u32 = 1;

/// Why the data directory cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    #[error("cannot use {}: {source}", path.display())]
    Io { path: PathBuf, source: io::Error },
    #[error("another witness runs in {}; stop it, or choose another directory", .0.display())]
    InUse(PathBuf),
    #[error(
        "{} is damaged ({why}); delete it, and replace the witness with litefs-py member remove-witness and add-witness",
        path.display()
    )]
    Damaged { path: PathBuf, why: String },
    #[error("{} is of a later version of litefs-py; use that version", .0.display())]
    LaterVersion(PathBuf),
}

/// The content of [`STATE_FILE`].
#[derive(Serialize, Deserialize)]
struct State {
    version: u32,
    certificate_pem: String,
    key_pem: String,
    /// The secret that each request of a node must contain.
    secret: [u8; 16],
    record: WitnessRecord,
}

impl State {
    fn create() -> io::Result<Self> {
        let Identity { chain_pem, key_pem } = self_signed()?;
        let mut secret = [0; 16];
        SysRng.try_fill_bytes(&mut secret).map_err(io::Error::other)?;
        let record = WitnessRecord::default();
        Ok(Self { version: VERSION, certificate_pem: chain_pem, key_pem, secret, record })
    }

    fn write(&self, directory: &Path) -> io::Result<()> {
        durable::write_with_mode(directory, STATE_FILE, 0o600, &serde_json::to_vec_pretty(self)?)
    }
}

/// An open and locked data directory, together with the witness's state in memory.
pub struct Store {
    directory: PathBuf,
    /// The state that was last written, whether or not that write succeeded.
    state: State,
    lender: Lender,
    /// The start of the uptime, which is the lender's clock.
    opened: Instant,
    token: Token,
    pub(crate) tls: PinnedServer,
    _lock: File,
}

impl Store {
    /// Opens and locks the directory. At the first start, this creates it with a new key.
    pub fn open(directory: &Path) -> Result<Self, StoreError> {
        let path = directory.join(STATE_FILE);
        let failed = |source| StoreError::Io { path: directory.to_owned(), source };
        let damaged = |why: &dyn std::fmt::Display| StoreError::Damaged {
            path: path.clone(),
            why: why.to_string(),
        };
        // Create the directory for this user alone. The second call finds it there, and syncs it.
        DirBuilder::new().recursive(true).mode(0o700).create(directory).map_err(failed)?;
        durable::make_directory(directory).map_err(failed)?;
        let lock = File::open(directory).map_err(failed)?;
        lock.try_lock().map_err(|error| match error {
            TryLockError::WouldBlock => StoreError::InUse(directory.to_owned()),
            TryLockError::Error(error) => failed(error),
        })?;
        // Read the state, or create it. The version is checked first, because a later one may have other fields.
        let state: State = match fs::read(&path) {
            Ok(bytes) => {
                let value: serde_json::Value =
                    serde_json::from_slice(&bytes).map_err(|why| damaged(&why))?;
                if value["version"].as_u64().is_some_and(|found| found > u64::from(VERSION)) {
                    return Err(StoreError::LaterVersion(path));
                }
                serde_json::from_value(value).map_err(|why| damaged(&why))?
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let state = State::create().map_err(failed)?;
                state.write(directory).map_err(failed)?;
                state
            }
            Err(source) => return Err(StoreError::Io { path, source }),
        };
        // Derive the token, and write it for the operator unless the file has it already.
        let identity =
            Identity { chain_pem: state.certificate_pem.clone(), key_pem: state.key_pem.clone() };
        let tls = PinnedServer::new(&identity).map_err(|why| damaged(&why))?;
        let certificate_sha256 = ca_sha256(&identity.chain_pem).map_err(|why| damaged(&why))?;
        let token = Token { certificate_sha256, secret: state.secret };
        let line = format!("{token}\n").into_bytes();
        if !fs::read(directory.join(TOKEN_FILE)).is_ok_and(|stored| stored == line) {
            durable::write_with_mode(directory, TOKEN_FILE, 0o600, &line).map_err(failed)?;
        }
        let directory = directory.to_owned();
        let lender = Lender::new(state.record.clone());
        Ok(Self { directory, state, lender, opened: Instant::now(), token, tls, _lock: lock })
    }

    pub fn token(&self) -> &Token {
        &self.token
    }

    pub fn record(&self) -> &WitnessRecord {
        self.lender.record()
    }

    /// Answers one request of a node, and reports any problem of the disk in the answer. Blocks while it writes.
    pub(crate) fn answer(&mut self, question: Question) -> Answer {
        let mut answer = self.lender.answer(question, self.opened.elapsed(), |record| {
            self.state.record = record.clone();
            self.state.write(&self.directory)
        });
        answer.fault = answer.fault.or_else(|| self.check_disk().err().map(|why| why.to_string()));
        answer
    }

    /// Tells the lender that the connection of the node process with this id has ended. The lender then need not suspect
    /// the node's next process of being a copy that runs beside this one.
    pub(crate) fn hang_up(&mut self, process: u64) {
        self.lender.hang_up(process);
    }

    /// Finds a disk that is full, or that the kernel has made read-only, before the next write does.
    fn check_disk(&self) -> io::Result<()> {
        access(self.directory.join(STATE_FILE), Access::READ_OK)?;
        access(&self.directory, Access::WRITE_OK)?;
        let disk = statvfs(&self.directory)?;
        // A file system that does not count blocks or inodes reports a total of 0.
        if (disk.f_blocks > 0 && disk.f_bavail == 0) || (disk.f_files > 0 && disk.f_favail == 0) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        Ok(())
    }
}
