//! Stores the resumable uploads of database files, until they are complete and can be imported.
//!
//! The API calls [`Uploads::begin`] with the size and the hash of a file, then [`Uploads::write_piece`] for each part, and at
//! last [`Uploads::finish`], which passes the file to an [`UploadImporter`].
//!
//! ```text
//! imports/<id>/upload    the announced name, size and hash, as JSON
//! imports/<id>/data      the bytes that have arrived so far
//! ```
//!
//! An interrupted upload continues at the length of `data`, also after a restart of the node. The bytes are trusted
//! only when all of them together have the announced hash, so nothing here is synced. The space is bounded: a piece has
//! a largest size, an upload ends at its announced size, and one that gets no piece for a day is removed.

use std::collections::HashMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use sha2::{Digest, Sha256};
use tokio::sync::watch;

use crate::errors::disk_error;
use litefs_py_base::transfer::{Imported, PIECE_MAX, TransferError, Upload, UploadId, Uploaded};
use litefs_py_base::{DatabaseName, hex};

/// How long an upload is kept without a new piece.
const UPLOAD_TTL: Duration = Duration::from_hours(24);

/// Outcomes are remembered for clients that did not get the answer. Above this many, all that are not in use are dropped.
const OUTCOMES_MAX: usize = 64;

/// The disk space that an import needs, as a multiple of the database's size: the upload, the staged transaction, and
/// the database itself.
const SPACE_FACTOR: u64 = 3;

/// Makes a database of a complete upload. Each replication engine has an implementation.
pub trait UploadImporter: Send + Sync + 'static {
    /// Checks that the name is free, as far as this node knows.
    ///
    /// # Errors
    /// The name is taken.
    fn must_be_free(&self, name: &DatabaseName) -> Result<(), TransferError>;

    /// Checks the complete upload in the file `data`, and creates the database on all nodes.
    fn import_upload(
        self: Arc<Self>,
        id: UploadId,
        upload: Upload,
        data: PathBuf,
    ) -> BoxFuture<'static, Result<Imported, TransferError>>;
}

/// The unfinished uploads to this node.
pub struct Uploads {
    directory: PathBuf,
    importer: Arc<dyn UploadImporter>,
    states: Mutex<HashMap<UploadId, Arc<UploadState>>>,
}

/// The state of one upload in this process.
struct UploadState {
    /// Held while the upload's files are changed, so that one piece is written at a time.
    writing: Mutex<()>,
    outcome: watch::Sender<Outcome>,
}

/// How far the import of an upload is.
#[derive(Clone)]
enum Outcome {
    /// The upload waits for more pieces, or for the call that finishes it.
    Open,
    /// The upload is complete, and is being imported.
    Importing,
    /// The import has ended with this result.
    Finished(Result<Imported, TransferError>),
}

impl Uploads {
    /// Opens the directory, and creates it if necessary.
    ///
    /// # Errors
    /// The directory cannot be made.
    pub fn open(directory: &Path, importer: Arc<dyn UploadImporter>) -> io::Result<Arc<Self>> {
        fs::create_dir_all(directory)?;
        let states = Mutex::default();
        let uploads = Arc::new(Self { directory: directory.to_owned(), importer, states });
        uploads.remove_old()?;
        Ok(uploads)
    }

    /// The directory, which also serves for temporary files.
    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// Begins an upload, or finds the unfinished one of the same bytes. The result says how many bytes have arrived. It
    /// blocks the thread.
    ///
    /// # Errors
    /// The name is taken, the hash is malformed, or the disk has too little space.
    pub fn begin(&self, upload: &Upload) -> Result<Uploaded, TransferError> {
        let hexadecimal = |b: u8| b.is_ascii_digit() || (b'a'..=b'f').contains(&b);
        if upload.sha256.len() != 64 || !upload.sha256.bytes().all(hexadecimal) {
            let why = "sha256: 64 hexadecimal digits, in lower case".to_owned();
            return Err(TransferError::Unfit(why));
        }
        let id = upload_id(upload)?;
        let state = self.upload_state(&id);
        // The client repeats a request whose import is running. Tell it that all bytes are here.
        if matches!(*state.outcome.borrow(), Outcome::Importing) {
            return Ok(Uploaded { upload: id, received: upload.bytes });
        }
        self.importer.must_be_free(&upload.database)?;
        // The name is free. So if this upload was imported before, that database has been removed, and the import
        // starts anew. An import that another call has started since the check above is left alone.
        state.outcome.send_if_modified(|outcome| {
            let is_finished = matches!(outcome, Outcome::Finished(_));
            if is_finished {
                *outcome = Outcome::Open;
            }
            is_finished
        });
        let failed = |error: io::Error| disk_error(&upload.database, &error);
        self.remove_old().map_err(failed)?;
        // Create the upload's files, or keep the bytes that an earlier attempt has sent.
        let _writing = state.writing.lock();
        let directory = self.directory_of(&id);
        fs::create_dir_all(&directory).map_err(failed)?;
        let text = serde_json::to_vec(upload).map_err(|error| failed(error.into()))?;
        fs::write(directory.join("upload"), text).map_err(failed)?;
        let data = open_data(&directory).map_err(failed)?;
        let received = data.metadata().map_err(failed)?.len().min(upload.bytes);
        // Refuse now if the import could not finish. Bytes that have arrived are kept for a later attempt.
        let free = free_bytes(&directory).map_err(failed)?;
        let wanted = upload.bytes.saturating_mul(SPACE_FACTOR) - received;
        if free < wanted {
            if received == 0 {
                self.remove(&id);
            }
            return Err(TransferError::NoSpace(format!(
                "{}: the node's disk has {free} bytes free, and this takes {wanted}; free some space in \
                 its data directory",
                upload.database
            )));
        }
        Ok(Uploaded { upload: id, received })
    }

    /// Stores the next piece, which must begin where the last one ended. It blocks the thread.
    ///
    /// # Errors
    /// The piece is not the next one, it exceeds the announced size, or the disk is full. Earlier pieces are kept.
    pub fn write_piece(
        &self,
        id: &UploadId,
        offset: u64,
        piece: &[u8],
    ) -> Result<Uploaded, TransferError> {
        let state = self.upload_state(id);
        let _writing = state.writing.lock();
        let upload = self.read(id)?;
        let failed = |error: io::Error| disk_error(&upload.database, &error);
        let data = open_data(&self.directory_of(id)).map_err(failed)?;
        let received = data.metadata().map_err(failed)?.len();
        let end = offset.saturating_add(piece.len() as u64);
        if matches!(*state.outcome.borrow(), Outcome::Importing) {
            let why = "the upload is complete, and is being imported".to_owned();
            return Err(TransferError::OutOfStep(why));
        }
        if offset != received || end > upload.bytes || piece.len() > PIECE_MAX {
            return Err(TransferError::OutOfStep(format!(
                "{} of {} bytes are here: the next piece must begin at that offset, and have at most {PIECE_MAX} bytes",
                received, upload.bytes
            )));
        }
        if let Err(error) = data.write_all_at(piece, offset) {
            // A piece is stored completely or not at all.
            data.set_len(received).map_err(failed)?;
            return Err(failed(error));
        }
        Ok(Uploaded { upload: id.clone(), received: end })
    }

    /// Removes an unfinished upload. It blocks the thread.
    ///
    /// # Errors
    /// There is no such upload, or it is being imported.
    pub fn forget(&self, id: &UploadId) -> Result<Uploaded, TransferError> {
        let state = self.upload_state(id);
        let _writing = state.writing.lock();
        // This only checks that the upload exists.
        self.read(id)?;
        if matches!(*state.outcome.borrow(), Outcome::Importing) {
            return Err(TransferError::OutOfStep("the upload is being imported".to_owned()));
        }
        self.remove(id);
        Ok(Uploaded { upload: id.clone(), received: 0 })
    }

    /// Checks and imports the upload. Returns `None` if that is still running after `timeout`. It goes on in the
    /// background, and a later call waits for the same import.
    ///
    /// # Errors
    /// The upload is incomplete or refused, or the cluster is unavailable. In the last case the upload is kept, and the
    /// call can be retried.
    pub async fn finish(
        self: &Arc<Self>,
        id: UploadId,
        timeout: Duration,
    ) -> Result<Option<Imported>, TransferError> {
        let state = self.upload_state(&id);
        let mut outcome = state.outcome.subscribe();
        // Start the import, unless it is running or has succeeded. A failed one is tried again.
        if !matches!(*outcome.borrow(), Outcome::Importing | Outcome::Finished(Ok(_))) {
            let upload = self.read(&id)?;
            // Of several concurrent calls, only the one that changes the outcome to `Importing` starts the task.
            let must_start = state.outcome.send_if_modified(|outcome| {
                let must_start = !matches!(outcome, Outcome::Importing | Outcome::Finished(Ok(_)));
                if must_start {
                    *outcome = Outcome::Importing;
                }
                must_start
            });
            if must_start {
                let uploads = Arc::clone(self);
                let state = Arc::clone(&state);
                tokio::spawn(async move {
                    let result = uploads.import(&id, upload).await;
                    state.outcome.send_replace(Outcome::Finished(result));
                });
            }
        }
        // Wait for the result, whichever call has started the import.
        let finished = outcome.wait_for(|outcome| matches!(outcome, Outcome::Finished(_)));
        match tokio::time::timeout(timeout, finished).await {
            Ok(Ok(outcome)) => match &*outcome {
                Outcome::Finished(result) => result.clone().map(Some),
                Outcome::Open | Outcome::Importing => Ok(None),
            },
            Ok(Err(_)) | Err(_) => Ok(None),
        }
    }

    /// Imports the upload if it is complete, and removes its files unless a retry could succeed.
    async fn import(
        self: &Arc<Self>,
        id: &UploadId,
        upload: Upload,
    ) -> Result<Imported, TransferError> {
        let data = self.directory_of(id).join("data");
        let received = fs::metadata(&data).map_or(0, |data| data.len());
        let result = if received == upload.bytes {
            Arc::clone(&self.importer).import_upload(id.clone(), upload, data).await
        } else {
            let why = format!("only {received} of {} bytes are here", upload.bytes);
            Err(TransferError::OutOfStep(why))
        };
        // A bad file (`Unfit`) or a taken name is final. After other errors the upload is kept for a retry.
        if matches!(result, Ok(_) | Err(TransferError::Unfit(_) | TransferError::Exists(_))) {
            self.remove(id);
        }
        result
    }

    /// Returns the in-memory state of an upload, which is created on demand. When there are too many, those are dropped
    /// that nobody is using.
    fn upload_state(&self, id: &UploadId) -> Arc<UploadState> {
        let mut states = self.states.lock();
        if states.len() > OUTCOMES_MAX {
            states.retain(|_, state| Arc::strong_count(state) > 1);
        }
        let new = || UploadState {
            writing: Mutex::default(),
            outcome: watch::Sender::new(Outcome::Open),
        };
        Arc::clone(states.entry(id.clone()).or_insert_with(|| Arc::new(new())))
    }

    fn directory_of(&self, id: &UploadId) -> PathBuf {
        self.directory.join(id.as_str())
    }

    /// Reads what was announced for an upload.
    fn read(&self, id: &UploadId) -> Result<Upload, TransferError> {
        let text = fs::read(self.directory_of(id).join("upload")).ok();
        let upload = text.and_then(|text| serde_json::from_slice(&text).ok());
        upload.ok_or_else(|| TransferError::Missing("there is no such upload; begin it".to_owned()))
    }

    fn remove(&self, id: &UploadId) {
        if let Err(error) = fs::remove_dir_all(self.directory_of(id))
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::warn!(upload = id.as_str(), %error, "cannot remove the files of an upload");
        }
    }

    /// Removes abandoned uploads.
    fn remove_old(&self) -> io::Result<()> {
        for entry in fs::read_dir(&self.directory)? {
            let path = entry?.path();
            let changed = fs::metadata(path.join("data")).and_then(|data| data.modified());
            // An upload without `data` is just being created or removed.
            let old = changed
                .is_ok_and(|changed| changed.elapsed().is_ok_and(|since| since > UPLOAD_TTL));
            if old && path.is_dir() {
                fs::remove_dir_all(&path)?;
            }
        }
        Ok(())
    }
}

fn open_data(directory: &Path) -> io::Result<File> {
    let options = File::options().read(true).write(true).create(true).truncate(false).clone();
    options.open(directory.join("data"))
}

fn free_bytes(directory: &Path) -> io::Result<u64> {
    let usage = rustix::fs::statvfs(directory)?;
    Ok(usage.f_bavail.saturating_mul(usage.f_frsize))
}

/// Derives the id of an upload. The same bytes under the same name get the same id, so that a client can resume.
fn upload_id(upload: &Upload) -> Result<UploadId, TransferError> {
    let Upload { database, bytes, sha256, .. } = upload;
    let digits = hex(&Sha256::digest(format!("{database}\0{bytes}\0{sha256}"))[..16]);
    UploadId::try_from(digits).map_err(|error| TransferError::Unfit(error.to_string()))
}
