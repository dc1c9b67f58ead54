//! Encrypts the files of a backup before they leave the machine, and decrypts any range of them.
//!
//! [`Sealer`] writes a file, and *seals* (encrypts) it if the backup has a key. [`Unsealer`] reads a sealed file, which
//! has this layout:
//!
//! ```text
//! "LFPYENC1" | salt (32 bytes) | chunk 0 | chunk 1 | ... | last chunk
//! salt:        16 random bytes | mark (8 bytes) | directory tag (8 bytes)
//! ```
//!
//! Each chunk has 64 KiB of content, sealed with ChaCha20-Poly1305 (RFC 8439), and its nonce is its number. The last
//! chunk is shorter than the others, and may be empty, so a reader notices a file that was truncated. The file's key
//! comes by HKDF-SHA256 (RFC 5869) from the key file's text, the salt, and the last part of the file's name.
//!
//! Files of different databases can have the same last part. So the salt *binds* the file to its directory, and a file
//! that was moved to another database is refused. The directory tag is an HMAC of the random bytes and the directory.
//! The mark is an HMAC of the random bytes alone, and says that the tag has to be checked. A salt without a valid mark
//! is taken as 32 random bytes, and binds nothing. That is no way around the binding: the file's key depends on the
//! whole salt, so a file whose mark was removed cannot be decrypted.

use std::io::{self, Read, Write};
use std::ops::Range;
use std::path::Path;

use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce};
use ring::hkdf::{HKDF_SHA256, Salt};
use ring::hmac;
use ring::rand::{SecureRandom, SystemRandom};

use super::credentials::read_secret;
use crate::error::BackupError;
use litefs_py_base::{hex, text};

pub const MAGIC: &[u8; 8] = b"LFPYENC1";
const RANDOM_BYTES: usize = 16;
/// The size of the mark, and of the directory tag.
const TAG_BYTES: usize = 8;
const SALT_BYTES: usize = RANDOM_BYTES + 2 * TAG_BYTES;
pub const HEADER_BYTES: u64 = (MAGIC.len() + SALT_BYTES) as u64;
const CHUNK_BYTES: u64 = 64 << 10;
/// A chunk with the 16 bytes of Poly1305 that authenticate it.
const SEALED_CHUNK_BYTES: u64 = CHUNK_BYTES + 16;

/// The shortest key that is accepted. HKDF does not slow down somebody who guesses, so a password is not enough.
const KEY_CHARACTERS_MIN: usize = 32;

/// The secret from the key file, from which the key of each file is derived.
#[derive(Clone)]
pub struct Key(String);

impl Key {
    pub fn read(path: &Path) -> Result<Self, BackupError> {
        let wrong = |why: String| BackupError::KeyFile { path: path.to_owned(), why };
        let bytes = read_secret(path)?;
        let text = text::key(&bytes).map_err(|_| wrong("it is not one line of ASCII".into()))?;
        if text.len() < KEY_CHARACTERS_MIN {
            return Err(wrong(format!("it has fewer than {KEY_CHARACTERS_MIN} characters")));
        }
        Ok(Self(text))
    }

    /// Computes the salt for the file of this name from its random bytes.
    fn salt(&self, name: &str, random: &[u8]) -> Vec<u8> {
        let key = hmac::Key::new(hmac::HMAC_SHA256, self.0.as_bytes());
        let tag =
            |parts: &[&[u8]]| hmac::sign(&key, &parts.concat()).as_ref()[..TAG_BYTES].to_vec();
        let mark = tag(&[b"bound", random]);
        let directory_tag = tag(&[b"folder", random, bound_directory(name).as_bytes()]);
        [random, &mark, &directory_tag].concat()
    }

    /// Maps a name to a hash that only the holder of the key can compute, for file names that would reveal content.
    pub fn keyed_name(&self, name: &str) -> String {
        let key = hmac::Key::new(hmac::HMAC_SHA256, self.0.as_bytes());
        hex(&hmac::sign(&key, &[b"name", name.as_bytes()].concat()).as_ref()[..16])
    }

    /// Fails if a file with this salt was written for another directory ([`bound_directory`]).
    fn check_directory(&self, name: &str, salt: &[u8]) -> io::Result<()> {
        let expected = self.salt(name, salt.get(..RANDOM_BYTES).unwrap_or_default());
        let random_and_mark = expected.get(..RANDOM_BYTES + TAG_BYTES);
        let has_mark = random_and_mark.is_some_and(|start| salt.starts_with(start));
        if has_mark && salt != expected {
            let why = "it belongs to another database or line, and was moved here";
            return Err(io::Error::new(io::ErrorKind::InvalidData, why));
        }
        Ok(())
    }

    /// Derives the key of one file.
    fn file_key(&self, name: &str, salt: &[u8]) -> io::Result<LessSafeKey> {
        let info = [name.rsplit('/').next().unwrap_or(name).as_bytes()];
        let secret = Salt::new(HKDF_SHA256, salt).extract(self.0.as_bytes());
        let key = secret.expand(&info, &CHACHA20_POLY1305).map_err(|_| failed())?;
        Ok(LessSafeKey::new(key.into()))
    }
}

/// The directory that a file is bound to.
///
/// A database is backed up in directories called *lines*. Each has a full copy (in level 9), the checksums of its pages
/// (`sums`), and the later changes (in the lower levels). For `app.db` and its line `L`:
///
/// | File in a directory | File in a bucket | Bound to |
/// |---|---|---|
/// | `app.db/L/sums` | the same | `app.db` |
/// | `app.db/L/ltx/9/x.ltx` | `app.db/L/0009/x.ltx` | `app.db` |
/// | `app.db/L/ltx/0/x.ltx` | `app.db/L/0000/x.ltx` | `app.db/L` |
fn bound_directory(name: &str) -> String {
    let parts: Vec<&str> = name.split('/').collect();
    let directory = match &parts[..] {
        // The files of the backup's index need no binding, because no two of them have the same name.
        [".catalog", ..] => &[],
        // The storage duplicates a full copy and its page checksums from one line to the next. So they are bound only
        // to the database.
        [database @ .., _line, "sums"]
        | [database @ .., _line, "ltx", "9", _]
        | [database @ .., _line, "0009", _] => database,
        // Files with changes are bound to their line.
        [line @ .., "ltx", _level, _file] | [line @ .., _level, _file] => line,
        // A file at the top of the backup has no directory.
        _ => &[],
    };
    directory.join("/")
}

fn failed() -> io::Error {
    io::Error::other("the cipher failed")
}

fn nonce(chunk: u64) -> Nonce {
    let mut bytes = [0; NONCE_LEN];
    bytes[4..].copy_from_slice(&chunk.to_be_bytes());
    Nonce::assume_unique_for_key(bytes)
}

/// The bytes of an encrypted file that have the chunks for a range of its content.
pub fn sealed_range(range: &Range<u64>) -> Range<u64> {
    let offset = |chunk: u64| chunk.saturating_mul(SEALED_CHUNK_BYTES).saturating_add(HEADER_BYTES);
    offset(range.start / CHUNK_BYTES)..offset(range.end.div_ceil(CHUNK_BYTES))
}

/// Writes a file in chunks, and encrypts them if there is a key.
pub struct Sealer<W: Write> {
    file: W,
    key: Option<LessSafeKey>,
    /// The number of the chunk that is being filled.
    number: u64,
    chunk: Vec<u8>,
}

impl<W: Write> Sealer<W> {
    pub fn new(mut file: W, name: &str, key: Option<&Key>) -> io::Result<Self> {
        let mut file_key = None;
        if let Some(key) = key {
            let mut random = [0; RANDOM_BYTES];
            SystemRandom::new().fill(&mut random).map_err(|_| failed())?;
            let salt = key.salt(name, &random);
            file.write_all(&[MAGIC.as_slice(), &salt].concat())?;
            file_key = Some(key.file_key(name, &salt)?);
        }
        Ok(Self { file, key: file_key, number: 0, chunk: Vec::new() })
    }

    fn write_chunk(&mut self) -> io::Result<()> {
        if let Some(key) = &self.key {
            key.seal_in_place_append_tag(nonce(self.number), Aad::empty(), &mut self.chunk)
                .map_err(|_| failed())?;
        }
        self.number += 1;
        let written = self.file.write_all(&self.chunk);
        self.chunk.clear();
        written
    }

    /// Writes the last, short chunk, and returns the file.
    pub fn finish(mut self) -> io::Result<W> {
        self.write_chunk()?;
        Ok(self.file)
    }
}

impl<W: Write> Write for Sealer<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let len = bytes.len().min(CHUNK_BYTES as usize - self.chunk.len());
        self.chunk.extend_from_slice(&bytes[..len]);
        if self.chunk.len() as u64 == CHUNK_BYTES {
            self.write_chunk()?;
        }
        Ok(len)
    }

    /// Only [`Sealer::finish`] can write a part of a chunk.
    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Reads an encrypted file.
pub struct Unsealer<R: Read> {
    chunks: R,
    key: LessSafeKey,
    /// The number of the next chunk.
    number: u64,
    /// The decrypted chunk that is being read.
    chunk: io::Cursor<Vec<u8>>,
}

impl<R: Read> Unsealer<R> {
    /// Prepares to read the content from `offset` on. `header` has the file's first [`HEADER_BYTES`], and `chunks`
    /// begins where [`sealed_range`] says.
    pub fn new(header: &[u8], chunks: R, name: &str, key: &Key, offset: u64) -> io::Result<Self> {
        let salt = header.get(MAGIC.len()..).unwrap_or_default();
        key.check_directory(name, salt)?;
        let key = key.file_key(name, salt)?;
        let number = offset / CHUNK_BYTES;
        let mut unsealer = Self { chunks, key, number, chunk: io::Cursor::default() };
        unsealer.read_chunk()?;
        unsealer.chunk.set_position(offset % CHUNK_BYTES);
        Ok(unsealer)
    }

    fn read_chunk(&mut self) -> io::Result<()> {
        let mut chunk = std::mem::take(self.chunk.get_mut());
        chunk.clear();
        self.chunks.by_ref().take(SEALED_CHUNK_BYTES).read_to_end(&mut chunk)?;
        let opened = self.key.open_in_place(nonce(self.number), Aad::empty(), &mut chunk);
        let wrong = |_| io::Error::new(io::ErrorKind::InvalidData, "it cannot be decrypted");
        let len = opened.map_err(wrong)?.len();
        chunk.truncate(len);
        self.chunk = io::Cursor::new(chunk);
        self.number += 1;
        Ok(())
    }
}

impl<R: Read> Read for Unsealer<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        // Only a full chunk has a successor. After the short last one, the cursor returns 0.
        if self.chunk.position() == CHUNK_BYTES {
            self.read_chunk()?;
        }
        self.chunk.read(buffer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seal(content: &[u8]) -> Vec<u8> {
        let mut sealer = Sealer::new(Vec::new(), "a/file", Some(&Key("key".into()))).unwrap();
        sealer.write_all(content).unwrap();
        sealer.finish().unwrap()
    }

    fn open(file: &[u8], name: &str, key: &str, offset: u64) -> io::Result<Vec<u8>> {
        let chunks = &file[sealed_range(&(offset..u64::MAX)).start as usize..];
        let header = &file[..HEADER_BYTES as usize];
        let mut content = Vec::new();
        Unsealer::new(header, chunks, name, &Key(key.into()), offset)?.read_to_end(&mut content)?;
        Ok(content)
    }

    #[test]
    fn a_file_is_read_from_any_offset() {
        for len in [0, 1, CHUNK_BYTES - 1, CHUNK_BYTES, CHUNK_BYTES + 1, 2 * CHUNK_BYTES] {
            let content: Vec<u8> = (0..len).map(|at| (at % 251) as u8).collect();
            let file = seal(&content);
            assert_ne!(file, seal(&content), "each file has a salt of its own");
            for offset in [0, len / 2, len] {
                assert_eq!(
                    open(&file, "b/file", "key", offset).unwrap(),
                    content[offset as usize..]
                );
            }
        }
    }

    #[test]
    fn a_file_of_another_database_is_refused() {
        for (written, read, is_allowed) in [
            ("shop/a.db/line/ltx/9/1.ltx", "shop/a.db/next/ltx/9/1.ltx", true),
            ("a.db/line/0009/1.ltx", "a.db/next/ltx/9/1.ltx", true),
            ("a.db/line/0000/1.ltx", "a.db/line/ltx/0/1.ltx", true),
            ("a.db/line/sums", "a.db/next/sums", true),
            ("a.db/line/ltx/9/1.ltx", "b.db/line/ltx/9/1.ltx", false),
            ("shop/a.db/line/0009/1.ltx", "a.db/line/0009/1.ltx", false),
            ("a.db/line/0000/1.ltx", "a.db/next/0000/1.ltx", false),
            ("a.db/line/sums", "b.db/line/sums", false),
        ] {
            let sealer = Sealer::new(Vec::new(), written, Some(&Key("key".into()))).unwrap();
            let opened = open(&sealer.finish().unwrap(), read, "key", 0);
            assert_eq!(opened.is_ok(), is_allowed, "{written} as {read}");
        }
    }

    #[test]
    fn a_changed_shortened_or_renamed_file_is_refused() {
        let mut file = seal(&vec![7; 150_000]);
        assert!(open(&file, "a/file", "other", 0).is_err());
        assert!(open(&file, "a/other", "key", 0).is_err());
        let one_chunk = (HEADER_BYTES + SEALED_CHUNK_BYTES) as usize;
        assert!(open(&file[..one_chunk], "a/file", "key", 0).is_err());
        file[one_chunk] ^= 1;
        assert!(open(&file, "a/file", "key", 0).is_err());
    }
}
