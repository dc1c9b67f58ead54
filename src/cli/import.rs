//! `litefs-py import`: uploads an SQLite file to the running node, which makes it a database on all nodes.
//!
//! The file is read twice: first for its hash, and then to send it in pieces. The node recognizes an upload that broke
//! off, so the same command continues it. Transactions in a WAL beside the file are included, and a file that is
//! written to meanwhile is refused.
//!
//! The source can also be the data directory of a stopped LiteFS. Each of its databases must then match LiteFS's
//! checksum.

use std::io::Read;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use hyper::StatusCode;

use super::output::{eprint_line, json, print, size};
use super::progress::Progress;
use super::target::NodeArgs;
use super::{Exit, Failure, block_on, mount_path};
use litefs_py_api::Client;
use litefs_py_api::requests::{BeginBody, BeginImport, ForgetImport, ImportPiece, Json};
use litefs_py_api::requests::{FinishImport, Timeout};
use litefs_py_base::text;
use litefs_py_base::transfer::{FilePermissions, Imported, Uploaded};
use litefs_py_base::{DatabaseName, sha256_of};
use litefs_py_litefs::LitefsDatabase;
use litefs_py_store::{SqliteFile, SqliteFileError};

/// How many bytes are sent in one request.
const PIECE_BYTES: usize = 4 << 20;

/// The arguments of `litefs-py import`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// An SQLite file, or the data directory of a stopped LiteFS to import all its databases.
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// The path of the new database on the mount.
    #[arg(value_name = "NAME")]
    name: Option<PathBuf>,
    /// Import only this database from a LiteFS data directory.
    #[arg(long, value_name = "NAME", conflicts_with = "name")]
    database: Option<PathBuf>,
    #[command(flatten)]
    target: NodeArgs,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

pub fn run(args: &Args) -> Result<(), Failure> {
    match (&args.name, args.file.is_dir()) {
        (Some(name), false) if args.database.is_none() => {
            let name = mount_path::database(name, &args.target)?;
            let imported = block_on(import_file(args, &name))?;
            print(&if args.json { json(&imported)? } else { render(&imported) })
        }
        (None, true) => {
            let wanted =
                args.database.as_ref().map(|path| mount_path::database(path, &args.target));
            block_on(import_directory(args, wanted.transpose()?))
        }
        (Some(_), true) => {
            let why = "is a directory: its databases keep their names; --database chooses one";
            Err(Failure::new(Exit::Usage, format!("{} {why}", args.file.display())))
        }
        (_, false) => {
            let why = "the database needs a name: litefs-py import FILE NAME";
            Err(Failure::new(Exit::Usage, why))
        }
    }
}

async fn import_file(args: &Args, name: &DatabaseName) -> Result<Imported, Failure> {
    let source = SqliteFile::open(&args.file).map_err(|error| sqlite_file_failure(&error))?;
    let client = args.target.client().await?;
    send(&client, &args.file, &source, name).await
}

/// Checks all databases of a LiteFS data directory, or only the `wanted` one, and then imports them one by one. A failed
/// upload does not keep the others from being tried.
async fn import_directory(args: &Args, wanted: Option<DatabaseName>) -> Result<(), Failure> {
    let mut databases =
        LitefsDatabase::list(&args.file).map_err(|error| sqlite_file_failure(&error))?;
    if let Some(wanted) = &wanted {
        databases.retain(|database| database.name == *wanted);
    }
    if databases.is_empty() {
        let why = format!("{} holds no such database; nothing to import", args.file.display());
        return Err(Failure::new(Exit::NoInput, why));
    }
    for database in &databases {
        // Opening verifies the checksum. A WAL has a limit if it ends with a transaction that LiteFS has not recorded.
        if database.open().map_err(|error| sqlite_file_failure(&error))?.has_wal_limit() {
            warn_of_dropped_transaction(&database.name);
        }
    }
    let client = args.target.client().await?;
    let mut done: Vec<Imported> = Vec::new();
    let mut failed: Vec<Failure> = Vec::new();
    for database in &databases {
        let source = database.open().map_err(|error| sqlite_file_failure(&error))?;
        match send(&client, &args.file, &source, &database.name).await {
            Ok(imported) => {
                if !args.json {
                    print(&render(&imported))?;
                }
                done.push(imported);
            }
            Err(failure) => failed.push(failure),
        }
    }
    if args.json {
        print(&json(&done)?)?;
    }
    match failed.first() {
        None => Ok(()),
        Some(first) => {
            let lines: Vec<_> = failed.iter().map(|failure| failure.message.as_str()).collect();
            Err(Failure::new(first.exit, lines.join("\n")))
        }
    }
}

/// Uploads a database under `name`, and waits until the cluster has it. `path` is the file or directory that the user
/// gave. It is used for messages and for the permissions.
async fn send(
    client: &Client,
    path: &Path,
    source: &SqliteFile,
    name: &DatabaseName,
) -> Result<Imported, Failure> {
    let read_failure = |error: std::io::Error| {
        Failure::new(Exit::Io, format!("cannot read {}: {error}", path.display()))
    };
    let progress = Progress::start(format!("reading {name}"));
    let sha256 = sha256_of(source.reader()).map_err(read_failure)?;
    let mut body = BeginBody { bytes: source.bytes(), sha256, permissions: None };
    let metadata = path.metadata().map_err(read_failure)?;
    // A file that others cannot read keeps its mode and owner. Any other gets the mount's defaults.
    if metadata.is_file() && metadata.mode() & libc::S_IROTH == 0 {
        let mode = metadata.mode() & 0o666;
        body.permissions = Some(FilePermissions { mode, uid: metadata.uid(), gid: metadata.gid() });
    }
    // `upload` is the id of the upload. If it continues an earlier attempt, the node has `received` some bytes already.
    let Uploaded { upload, mut received } =
        client.send(&BeginImport { name: name.clone(), body: Json(body) }).await?;
    while received < source.bytes() {
        progress.set_bytes(&format!("sending {name}"), received, source.bytes());
        let mut piece = vec![0; PIECE_BYTES];
        let read = source.read_at(received, &mut piece).map_err(read_failure)?;
        piece.truncate(read);
        let request = ImportPiece {
            name: name.clone(),
            upload: upload.clone(),
            offset: received,
            body: Bytes::from(piece),
        };
        let sent = client.send(&request).await;
        received = sent.map_err(|error| with_resume_advice(&error.into(), received))?.received;
    }
    if !source.is_unchanged().map_err(|error| sqlite_file_failure(&error))? {
        // The node can discard what it received.
        let _ = client.send(&ForgetImport { name: name.clone(), upload }).await;
        let why = format!(
            "{} was written while it was read; stop the program that writes it, or import a copy: \
             sqlite3 FILE '.backup COPY'",
            path.display()
        );
        return Err(Failure::new(Exit::TryAgain, why));
    }
    progress.set(format!("checking {name}, and copying it to all nodes"));
    finish(client, &FinishImport { name: name.clone(), upload, timeout: Timeout::MAX }).await
}

/// Repeats the request until the import is finished. The node answers 202 while it checks the database and copies it to
/// the other nodes.
async fn finish(client: &Client, request: &FinishImport) -> Result<Imported, Failure> {
    loop {
        let answer = client.receive(request).await?;
        if answer.code != StatusCode::ACCEPTED {
            return Ok(answer.decode()?);
        }
    }
}

/// Adds to the failure of an upload how far it has come, and that it can be resumed.
fn with_resume_advice(failure: &Failure, received: u64) -> Failure {
    let message = format!(
        "{} ({} have been uploaded; run the same command again to resume)",
        failure.message,
        size(received)
    );
    Failure::new(failure.exit, message)
}

/// Warns that the last transaction in a LiteFS database's WAL is left out, because it is in no LTX file (LiteFS's own
/// log of transactions). LiteFS would drop it too, but an application may have been told that it was committed.
pub fn warn_of_dropped_transaction(name: &DatabaseName) {
    eprint_line(&format!(
        "litefs-py: warning: {name}: LiteFS was stopped beneath an application; the last transaction in its \
         WAL is in no LTX file, and is left out, as LiteFS does at its next start"
    ));
}

/// Files that are often mistaken for a database: how they begin, and what to do with them.
const OTHER_FORMATS: [(&[u8], &str); 7] = [
    (b"\x1f\x8b", "it is compressed by gzip; unpack it first: gunzip -k FILE"),
    (b"\x28\xb5\x2f\xfd", "it is compressed by zstd; unpack it first: unzstd FILE"),
    (b"\xfd7zXZ", "it is compressed by xz; unpack it first: unxz -k FILE"),
    (b"BZh", "it is compressed by bzip2; unpack it first: bunzip2 -k FILE"),
    (b"PK\x03\x04", "it is a ZIP archive; unpack it first: unzip FILE"),
    (b"\x37\x7f\x06", "it is the WAL of a database; give the database file instead"),
    (b"LTX1", "it is a transaction of LiteFS; give the data directory that it is from"),
];

/// How many bytes are searched for the signs of a dump.
const DUMP_LEN: u64 = 16 << 10;

/// Describes the file if it has a known format that is not a database.
fn describe_other_format(path: &Path) -> Option<&'static str> {
    let mut head = Vec::new();
    std::fs::File::open(path).ok()?.take(DUMP_LEN).read_to_end(&mut head).ok()?;
    if let Some((_, what)) = OTHER_FORMATS.iter().find(|(magic, _)| head.starts_with(magic)) {
        return Some(what);
    }
    // `text::decode` also reads UTF-16, in which PowerShell writes dumps. The length is rounded down to a multiple of
    // four bytes, because the last character may be cut in half.
    let text = text::decode(head.get(..head.len() & !3).unwrap_or_default());
    let text = text.unwrap_or_else(|_| String::from_utf8_lossy(&head).into_owned());
    let is_dump = ["BEGIN TRANSACTION;", "CREATE TABLE ", "INSERT INTO "]
        .iter()
        .any(|statement| text.lines().any(|line| line.starts_with(statement)));
    is_dump.then_some(
        "it is a dump in SQL; make a database of it first (sqlite3 NEW.db <FILE), or read it into the mount",
    )
}

/// Converts the error of opening an SQLite file to a failure. If the file has another known format, the message names it.
pub fn sqlite_file_failure(error: &SqliteFileError) -> Failure {
    if let SqliteFileError::NotADatabase { path, .. } = error
        && let Some(what) = describe_other_format(path)
    {
        let why = format!("{} is no SQLite database: {what}", path.display());
        return Failure::new(Exit::Data, why);
    }
    let exit = match error {
        SqliteFileError::Io { source, .. } => match source.kind() {
            std::io::ErrorKind::NotFound => Exit::NoInput,
            std::io::ErrorKind::PermissionDenied => Exit::NoPermission,
            _ => Exit::Io,
        },
        SqliteFileError::HotJournal(_) => Exit::TryAgain,
        _ => Exit::Data,
    };
    Failure::new(exit, error.to_string())
}

fn render(imported: &Imported) -> String {
    let bytes = u64::from(imported.pages) * u64::from(imported.page_size);
    format!("{} at {}: {}, imported\n", imported.database, imported.position, size(bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_error_names_the_format_of_a_file_that_is_not_a_database() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("app.db");
        let dump =
            "PRAGMA foreign_keys=OFF;\r\nBEGIN TRANSACTION;\r\nCREATE TABLE t(x);\r\n".repeat(9);
        let utf16: Vec<u8> =
            format!("\u{feff}{dump}").encode_utf16().flat_map(u16::to_le_bytes).collect();
        for (bytes, word) in [
            (&b"\x1f\x8b\x08\x00 and so on"[..], "gunzip"),
            (b"PK\x03\x04 and so on", "ZIP"),
            (b"\x37\x7f\x06\x82 and so on", "WAL"),
            (dump.as_bytes(), "dump in SQL"),
            (&utf16, "dump in SQL"),
            (&[7; 5000], "encrypted"),
            (b"hello", "no SQLite database"),
        ] {
            std::fs::write(&path, bytes).unwrap();
            let failure = sqlite_file_failure(&SqliteFile::open(&path).err().unwrap());
            assert_eq!(failure.exit, Exit::Data, "{failure}");
            assert!(failure.message.contains(word), "{word}: {failure}");
        }
    }
}
