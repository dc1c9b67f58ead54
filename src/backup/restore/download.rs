//! Applies the files of a plan to a local file, and compares the result with the checksum that the cluster had.
//!
//! It periodically writes a bookmark beside the file, and resumes from there after an interruption. Neither is synced:
//! if the checksum is wrong at the end, the restore begins again with an empty file.

use std::fs;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::pages::Pages;
use super::partial::Partial;
use super::plan::Plan;
use crate::error::{BackupError, io_at};
use crate::layout::header_of;
use crate::scratch::{check_room, prepare_directory};
use crate::storage::Target;
use litefs_py_store::beside;

/// How many bytes of pages are written between two bookmarks.
const BOOKMARK_PERIOD_BYTES: usize = 8 << 20;

/// Where a restore resumes: in this file of the target, after this page, which ends at this offset.
#[derive(Serialize, Deserialize)]
struct Bookmark {
    file: String,
    pgno: u32,
    offset: u64,
}

struct Download<'a> {
    target: &'a Target,
    plan: &'a Plan,
    path: &'a Path,
    bookmark_path: PathBuf,
    partial: Partial,
    progress: &'a dyn Fn(u64),
}

/// Restores into the file at `path`, and does not sync it. `progress` is called with how many bytes the file has.
/// Returns how many were there from an earlier attempt. After an error, the file is kept only if a retry can resume
/// with it.
pub fn download(
    target: &Target,
    plan: &Plan,
    path: &Path,
    progress: &dyn Fn(u64),
) -> Result<u64, BackupError> {
    let partial = Partial::open(path, plan.page_size).map_err(io_at("opening", path))?;
    let bookmark_path = beside(path, ".bookmark");
    let mut download = Download { target, plan, path, bookmark_path, partial, progress };
    let done = download.resume_or_begin();
    let can_resume =
        done.as_ref().is_err_and(|error| !error.is_damage()) && download.bookmark_path.exists();
    if !can_resume {
        // Best effort: what is left does no harm.
        let _ = fs::remove_file(&download.bookmark_path);
        if done.is_err() {
            let _ = fs::remove_file(path);
        }
    }
    done
}

/// A restored database in a node's directory for temporary files. It is removed when this is dropped.
pub struct ScratchCopy(PathBuf);

impl ScratchCopy {
    pub fn download(target: &Target, plan: &Plan, scratch: &Path) -> Result<Self, BackupError> {
        prepare_directory(scratch, plan.bytes())?;
        let copy = Self(scratch.join(format!("restored-{:016x}", rand::random::<u64>())));
        download(target, plan, copy.path(), &|_| {}).map(|_| copy)
    }

    pub fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for ScratchCopy {
    fn drop(&mut self) {
        for suffix in ["", ".bookmark"] {
            // Best effort: a node empties the directory when it starts.
            let _ = fs::remove_file(beside(&self.0, suffix));
        }
    }
}

impl Download<'_> {
    fn resume_or_begin(&mut self) -> Result<u64, BackupError> {
        self.partial.scan().map_err(io_at("reading", self.path))?;
        let there = self.partial.bytes();
        if there == self.plan.bytes() && self.partial.checksum() == self.plan.position.checksum {
            self.partial.resize(self.plan.pages).map_err(io_at("writing", self.path))?;
            return Ok(there);
        }
        let directory = self.path.parent().filter(|directory| directory.is_dir());
        check_room(directory.unwrap_or(".".as_ref()), self.plan.bytes().saturating_sub(there))?;
        if let Ok(json) = fs::read(&self.bookmark_path)
            && let Ok(bookmark) = serde_json::from_slice::<Bookmark>(&json)
            && let Some(at) = self.plan.files.iter().position(|file| *file == bookmark.file)
        {
            match self.resume(&bookmark).and_then(|()| self.apply_from(at + 1)) {
                Err(error) if error.is_damage() => {}
                done => return done.map(|()| there),
            }
        }
        self.partial.resize(0).map_err(io_at("writing", self.path))?;
        self.apply_from(0).map(|()| 0)
    }

    fn resume(&mut self, Bookmark { file, pgno, offset }: &Bookmark) -> Result<(), BackupError> {
        let header = header_of(self.target, file)?;
        self.apply(file, Pages::resume(self.target, file, header, *pgno, *offset)?)
    }

    /// Applies the rest of the plan, and checks the result.
    fn apply_from(&mut self, first: usize) -> Result<(), BackupError> {
        let target = self.target;
        let plan = self.plan;
        for file in plan.files.iter().skip(first) {
            self.apply(file, Pages::open(target, file)?)?;
        }
        let found = self.partial.checksum().0;
        let expected = plan.position.checksum.0;
        if found != expected {
            return Err(BackupError::Damaged {
                place: target.place(plan.files.last().map_or("", String::as_str)),
                why: format!(
                    "it results in the checksum {found:016x}, and the cluster had {expected:016x}"
                ),
            });
        }
        Ok(())
    }

    fn apply(&mut self, file: &str, mut pages: Pages) -> Result<(), BackupError> {
        let writing = io_at("writing", self.path);
        let mut page = Vec::new();
        let mut unmarked_bytes = 0;
        while let Some(pgno) = pages.next(&mut page)? {
            self.partial.write(pgno, &page).map_err(&writing)?;
            unmarked_bytes += page.len();
            if unmarked_bytes >= BOOKMARK_PERIOD_BYTES {
                unmarked_bytes = 0;
                self.partial.flush().map_err(&writing)?;
                let bookmark = Bookmark { file: file.to_owned(), pgno, offset: pages.offset() };
                write_bookmark(&self.bookmark_path, &bookmark).map_err(&writing)?;
                (self.progress)(self.partial.bytes());
            }
        }
        self.partial.resize(pages.header.commit).map_err(&writing)
    }
}

/// Overwrites the previous bookmark in place, so that a kill never leaves an empty file. Spaces cover a longer one's
/// end.
fn write_bookmark(path: &Path, bookmark: &Bookmark) -> std::io::Result<()> {
    let mut options = fs::File::options();
    options.write(true).create(true).truncate(false).custom_flags(libc::O_NOFOLLOW);
    let json = format!("{:1024}", serde_json::to_string(bookmark)?);
    options.open(path)?.write_all_at(json.as_bytes(), 0)
}
