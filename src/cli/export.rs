//! `litefs-py export`: downloads a consistent copy of a database from the running node into an SQLite file, while
//! programs use it. The copy has one *position*, which is a transaction number and a checksum.
//!
//! The database is written to a temporary file, synced and then renamed. So if the export fails, whatever had the
//! name before is still there.

use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::fs::{CWD, RenameFlags, renameat_with};
use serde::Serialize;
use tokio::signal::unix::SignalKind;

use super::output::{json, print, size};
use super::progress::Progress;
use super::target::NodeArgs;
use super::{Exit, Failure, block_on, mount_path};
use crate::runtime::listen_for;
use litefs_py_api::requests::{ExportDatabase, POSITION, SqliteFile, Timeout};
use litefs_py_api::{Client, Request};
use litefs_py_base::{DatabaseName, durable};
use litefs_py_config::parse_duration;
use litefs_py_store::beside;

/// The arguments of `litefs-py export`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// The database to export, by its path on the mount.
    #[arg(value_name = "NAME")]
    database: PathBuf,
    /// The file to write.
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// Overwrite an existing file.
    #[arg(long)]
    force: bool,
    /// Export what this node has, even without a quorum. It may lack the latest commits.
    #[arg(long)]
    stale: bool,
    /// How long to wait for the latest commits, such as 5s. The maximum is 60s.
    #[arg(long, default_value = "30s", value_parser = parse_duration)]
    timeout: Duration,
    // The node to ask.
    #[command(flatten)]
    target: NodeArgs,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

/// The result of the command, as `--json` prints it.
#[derive(Serialize)]
struct Exported {
    database: DatabaseName,
    position: String,
    bytes: u64,
    file: PathBuf,
}

pub fn run(args: &Args) -> Result<(), Failure> {
    let database = mount_path::database(&args.database, &args.target)?;
    let exported = block_on(export(args, database))?;
    if args.json {
        return print(&json(&exported)?);
    }
    let Exported { database, position, bytes, file } = exported;
    print(&format!("{database} at {position}: {} in {}\n", size(bytes), file.display()))
}

/// Downloads the database, and gives the file its name.
async fn export(args: &Args, database: DatabaseName) -> Result<Exported, Failure> {
    NewFile::check_name(&args.file, args.force)?;
    let client = args.target.client().await?;
    let request = ExportDatabase {
        name: database.clone(),
        timeout: Timeout(args.timeout),
        stale: args.stale,
    };
    let (new_file, position) = download(&client, &request, &args.file, args.force).await?;
    let bytes = new_file.bytes;
    new_file.finish()?;
    Ok(Exported { database, position, bytes, file: args.file.clone() })
}

/// Downloads a database into a temporary file. Returns that file, which the caller has to [finish](NewFile::finish),
/// and the database's position. Ctrl-C leaves nothing behind.
pub async fn download(
    client: &Client,
    request: &impl Request<Answer = SqliteFile>,
    file: &Path,
    force: bool,
) -> Result<(NewFile, String), Failure> {
    // The handler must be there before the temporary file is. `tokio::signal::ctrl_c` would
    // install it only when it is first polled.
    let mut interrupt = listen_for(SignalKind::interrupt())?;
    let mut new_file = NewFile::begin(file, force)?;
    let progress = Progress::start("waiting for the database");
    let downloading = client.download(request, |bytes| {
        progress.set(format!("{} written", size(new_file.bytes)));
        new_file.write(bytes)
    });
    let headers = tokio::select! {
        headers = downloading => headers?,
        _ = interrupt.recv() => {
            return Err(Failure::new(Exit::TryAgain, "interrupted; nothing was written"));
        }
    };
    let position = headers.get(POSITION).and_then(|position| position.to_str().ok());
    Ok((new_file, position.unwrap_or("-").to_owned()))
}

/// A temporary file with the mode 600, which is renamed to `path` when it is complete. If this is dropped before, the
/// file is removed.
pub struct NewFile {
    path: PathBuf,
    temporary: PathBuf,
    file: File,
    /// Whether an existing file at `path` may be replaced.
    force: bool,
    /// How much has been written so far.
    bytes: u64,
    is_finished: bool,
}

impl NewFile {
    /// Fails if the path cannot be used for a new database.
    pub fn check_name(path: &Path, force: bool) -> Result<(), Failure> {
        if !force && path.exists() {
            return Err(taken(path));
        }
        // SQLite would apply a leftover journal to the new database.
        for suffix in ["-wal", "-journal"] {
            let other = beside(path, suffix);
            if other.exists() {
                let why = format!(
                    "{} is there, and belongs to another database; remove it, or choose another name",
                    other.display()
                );
                return Err(Failure::new(Exit::CannotCreate, why));
            }
        }
        Ok(())
    }

    /// Creates the temporary file beside `path`.
    ///
    /// # Errors
    /// The name is taken, or a file cannot be made there.
    fn begin(path: &Path, force: bool) -> Result<Self, Failure> {
        Self::check_name(path, force)?;
        let temporary = beside(path, &format!(".{}.part", std::process::id()));
        let file =
            File::options().read(true).write(true).create_new(true).mode(0o600).open(&temporary);
        let file = file.map_err(|error| cannot(Exit::CannotCreate, "make", &temporary, &error))?;
        let path = path.to_owned();
        Ok(Self { path, temporary, file, force, bytes: 0, is_finished: false })
    }

    fn write(&mut self, bytes: &[u8]) -> Result<(), Failure> {
        self.bytes += bytes.len() as u64;
        self.file.write_all(bytes).map_err(|error| self.cannot_write(&error))
    }

    /// Syncs the file, and gives it its name.
    ///
    /// # Errors
    /// The disk is full, or the name is taken by now.
    pub fn finish(mut self) -> Result<(), Failure> {
        self.file.sync_all().map_err(|error| self.cannot_write(&error))?;
        let flags = if self.force { RenameFlags::empty() } else { RenameFlags::NOREPLACE };
        let renamed = match renameat_with(CWD, &self.temporary, CWD, &self.path, flags) {
            Err(rustix::io::Errno::EXIST) => return Err(taken(&self.path)),
            // This file system does not support `RENAME_NOREPLACE`. The name was free a moment ago.
            Err(rustix::io::Errno::INVAL) if !self.path.exists() => {
                std::fs::rename(&self.temporary, &self.path)
            }
            result => result.map_err(io::Error::from),
        };
        let synced = renamed.and_then(|()| {
            self.is_finished = true;
            durable::sync_parent(&self.path)
        });
        synced.map_err(|error| cannot(Exit::CannotCreate, "make", &self.path, &error))
    }

    fn cannot_write(&self, error: &io::Error) -> Failure {
        cannot(Exit::Io, "write", &self.path, error)
    }
}

impl Drop for NewFile {
    fn drop(&mut self) {
        if !self.is_finished {
            // Best effort: the failure is reported already.
            let _ = std::fs::remove_file(&self.temporary);
        }
    }
}

fn taken(path: &Path) -> Failure {
    let why = format!("{} is there already; --force replaces it", path.display());
    Failure::new(Exit::CannotCreate, why)
}

fn cannot(exit: Exit, what: &str, path: &Path, error: &io::Error) -> Failure {
    Failure::new(exit, format!("cannot {what} {}: {error}", path.display()))
}
