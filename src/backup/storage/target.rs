//! A [`Target`] is one place to which the cluster is backed up: a directory or a bucket, with its encryption key if it
//! has one.
//!
//! All readers of the backup go through it, so they get decrypted content, and a missing or undecryptable file as
//! [`BackupError::Damaged`]. Writers *seal* (encrypt) their content here, and pass it to the [`Storage`].

use std::io::{self, Read, Write};
use std::ops::Range;
use std::sync::Arc;

use super::bucket::Bucket;
use super::cipher::{HEADER_BYTES, Key, MAGIC, Sealer, Unsealer, sealed_range};
use super::directory::Directory;
use super::interface::{ALL, LevelNames, Reader, Storage};
use super::proxy::{Proxied, Proxy};
use super::retry::OutageCallback;
use crate::error::{BackupError, io_at};
use litefs_py_config::BackupTarget;

/// An open directory or bucket with a backup.
#[derive(Clone)]
pub struct Target {
    pub(crate) storage: Arc<dyn Storage>,
    key: Option<Key>,
    /// How the subdirectories for Litestream's compaction levels are named.
    pub(crate) level_names: LevelNames,
}

impl Target {
    /// Reads the credentials and the key. It makes no request.
    pub fn open(settings: &BackupTarget) -> Result<Self, BackupError> {
        let storage: Arc<dyn Storage> = if settings.url.starts_with("s3://") {
            Arc::new(Bucket::new(settings)?)
        } else {
            Arc::new(Directory::from_url(&settings.url)?)
        };
        Self::with_key(storage, settings)
    }

    /// Opens a target in a directory that the user may not read. All reads go through the `proxy` to the node, which
    /// owns the files. They are decrypted in this process.
    pub fn open_via_proxy(
        settings: &BackupTarget,
        proxy: Arc<dyn Proxy>,
    ) -> Result<Self, BackupError> {
        let directory = Directory::from_url(&settings.url)?;
        Self::with_key(Arc::new(Proxied { directory, proxy }), settings)
    }

    fn with_key(storage: Arc<dyn Storage>, settings: &BackupTarget) -> Result<Self, BackupError> {
        Ok(Self {
            key: settings.key_file.as_deref().map(Key::read).transpose()?,
            ..Self::unencrypted(storage)
        })
    }

    pub(crate) fn unencrypted(storage: Arc<dyn Storage>) -> Self {
        Self { level_names: storage.level_names(), storage, key: None }
    }

    /// The same target, with the level names that the *line* in `directory` uses.
    ///
    /// A line has one full copy of a database and its changes, in one subdirectory for each level. Those are named like
    /// `ltx/9` in a directory and like `0009` in a bucket, and a line may have been copied from one kind to the other.
    pub(crate) fn with_level_names_of(&self, directory: &str) -> Result<Self, BackupError> {
        // Every line has this level, so its directory has an entry `ltx` or `0009`.
        const FULL_COPY_LEVEL: u8 = 9;
        let entries = self.storage.list(directory, "")?;
        let is_used = |names: &LevelNames| {
            entries
                .iter()
                .any(|name| names.directory(FULL_COPY_LEVEL).split('/').next() == Some(name))
        };
        // The storage's own kind is tried first.
        let all = [self.level_names, LevelNames::OfDirectory, LevelNames::OfBucket];
        Ok(Self {
            level_names: all.into_iter().find(is_used).unwrap_or(self.level_names),
            ..self.clone()
        })
    }

    /// The same target, with requests that are retried for minutes. `on_outage` is told about lasting failures.
    #[must_use]
    pub fn with_long_retries(self, on_outage: OutageCallback) -> Self {
        Self { storage: self.storage.with_long_retries(on_outage).unwrap_or(self.storage), ..self }
    }

    /// The URL of a file or a directory.
    pub fn url_of(&self, name: &str) -> String {
        self.storage.url_of(name)
    }

    /// The error for a file that is missing or wrong.
    pub(crate) fn damaged(&self, name: &str, why: impl std::fmt::Display) -> BackupError {
        BackupError::Damaged { place: self.url_of(name), why: why.to_string() }
    }

    pub(crate) fn is_encrypted(&self) -> bool {
        self.key.is_some()
    }

    /// Maps a name to one that reveals nothing without the key. Returns `None` if the target has no key.
    pub(crate) fn keyed_name(&self, name: &str) -> Option<String> {
        self.key.as_ref().map(|key| key.keyed_name(name))
    }

    /// Wraps `file` in a writer that encrypts, if there is a key, for storing under this name.
    pub(crate) fn sealer<W: Write>(&self, name: &str, file: W) -> io::Result<Sealer<W>> {
        Sealer::new(file, name, self.key.as_ref())
    }

    /// Returns the bytes to store under this name, which are encrypted if there is a key.
    pub(crate) fn seal(&self, name: &str, bytes: &[u8]) -> Result<Vec<u8>, BackupError> {
        let sealer = self.sealer(name, Vec::new());
        let sealed = sealer.and_then(|mut file| file.write_all(bytes).and_then(|()| file.finish()));
        sealed.map_err(io_at("encrypting", name.as_ref()))
    }

    /// Reads a range of a file's content.
    pub(crate) fn read(&self, name: &str, range: Range<u64>) -> Result<Reader, BackupError> {
        let Some(key) = &self.key else { return self.read_stored(name, range) };
        let failed = |error| BackupError::reading(self.url_of(name), &error);
        let sealed = sealed_range(&range);
        // The header has the salt. It takes a request of its own, unless the range begins in the first chunk.
        let mut header = Vec::new();
        let chunks = if sealed.start == HEADER_BYTES {
            let mut file = self.read_stored(name, 0..sealed.end)?;
            file.by_ref().take(HEADER_BYTES).read_to_end(&mut header).map_err(failed)?;
            file
        } else {
            let mut file = self.read_stored(name, 0..HEADER_BYTES)?;
            file.by_ref().take(HEADER_BYTES).read_to_end(&mut header).map_err(failed)?;
            self.read_stored(name, sealed)?
        };
        let unsealer = Unsealer::new(&header, chunks, name, key, range.start).map_err(failed)?;
        Ok(Box::new(unsealer.take(range.end - range.start)))
    }

    /// Reads a whole file. One that is larger than `bytes_max` is damaged, and is not read to its end.
    pub(crate) fn read_all(&self, name: &str, bytes_max: u64) -> Result<Vec<u8>, BackupError> {
        let bytes = self.read_rest(name, Box::new(self.read(name, ALL)?.take(bytes_max + 1)))?;
        if bytes.len() as u64 > bytes_max {
            return Err(self.damaged(name, format!("it is larger than {bytes_max} bytes")));
        }
        Ok(bytes)
    }

    /// Whether a file exists.
    pub(crate) fn has(&self, name: &str) -> Result<bool, BackupError> {
        // An answer that is read to its end leaves the connection open for the next request.
        let reader = self.storage.read(name, 0..1)?;
        Ok(reader.map(|reader| self.read_rest(name, reader)).transpose()?.is_some())
    }

    /// Fails if this file was written with another key than this target's, or only one of the two has a key.
    pub(crate) fn check_key(&self, name: &str) -> Result<(), BackupError> {
        let begin = self.read_rest(name, self.read_stored(name, 0..MAGIC.len() as u64)?)?;
        let why = match (begin == MAGIC, self.key.is_some()) {
            (true, false) => "is encrypted; give its key with key_file or --key-file",
            (false, true) => "is not encrypted; leave the key out, or use a new directory with it",
            (true, true) if self.read(name, 0..1).is_err_and(|error| error.is_damage()) => {
                "cannot be decrypted with this key; name the key file that it was written with"
            }
            _ => return Ok(()),
        };
        Err(BackupError::WrongKey { place: self.url_of(""), why })
    }

    /// Reads a range of a file without decrypting it.
    fn read_stored(&self, name: &str, range: Range<u64>) -> Result<Reader, BackupError> {
        self.storage.read(name, range)?.ok_or_else(|| self.damaged(name, "it is gone"))
    }

    /// Reads all that is left in `reader`. `name` is for the error.
    fn read_rest(&self, name: &str, mut reader: Reader) -> Result<Vec<u8>, BackupError> {
        let mut bytes = Vec::new();
        reader
            .read_to_end(&mut bytes)
            .map_err(|error| BackupError::reading(self.url_of(name), &error))?;
        Ok(bytes)
    }
}
