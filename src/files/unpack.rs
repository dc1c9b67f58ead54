//! Writes the files of a tree to a plain folder, without any node.

use std::ffi::OsStr;
use std::fs::{self, DirBuilder, File};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, FileExt, PermissionsExt, lchown, symlink};
use std::path::Path;

use rusqlite::{Connection, OpenFlags};
use rustix::fs::{AtFlags, CWD, Timespec, Timestamps, utimensat};

use super::error::{FileError, Result};
use super::tables::{Entry, PIECE_BYTES, PieceId, ROOT, Tables};
use crate::store::immutable_uri;

pub(super) fn write_out(
    file: &File,
    size: u64,
    pieces: &[PieceId],
    read: impl Fn(PieceId) -> Result<Vec<u8>>,
) -> Result<()> {
    for (index, id) in (0..).zip(pieces) {
        file.write_all_at(&read(*id)?, index * PIECE_BYTES)?;
    }
    Ok(file.set_len(size)?)
}

/// `tree`: an export or a restore of it. `into` is made, and must not exist. Returns how many names it has then.
pub fn unpack(tree: &Path, into: &Path) -> Result<usize> {
    let sql = Connection::open_with_flags(
        immutable_uri(tree),
        OpenFlags::SQLITE_OPEN_READ_ONLY | OpenFlags::SQLITE_OPEN_URI,
    )?;
    let tables = Tables::new(&sql, 0, 0);
    tables.check_format()?;
    DirBuilder::new().mode(0o700).create(into)?;
    let (mut waiting, mut folders, mut count) = (vec![(ROOT, into.to_owned())], Vec::new(), 0);
    while let Some((id, folder)) = waiting.pop() {
        for entry in tables.children(id)? {
            // Each name is created anew, so none leads through a link or out of the folder.
            if entry.name.contains(&b'/') || entry.id == ROOT {
                return Err(FileError::refused(
                    libc::EINVAL,
                    "it is damaged: an entry lies outside of its folder",
                ));
            }
            let path = folder.join(OsStr::from_bytes(&entry.name));
            count += 1;
            if entry.is_folder() {
                fs::create_dir(&path)?;
                waiting.push((entry.id, path.clone()));
                folders.push((entry, path));
                continue;
            }
            if entry.kind() == libc::S_IFLNK {
                symlink(OsStr::from_bytes(&tables.content(entry.id)?), &path)?;
            } else {
                write_out(
                    &File::create_new(&path)?,
                    entry.size,
                    &tables.pieces(entry.id)?,
                    |id| tables.piece(id),
                )?;
            }
            set_attributes(&entry, &path)?;
        }
    }
    folders.iter().rev().try_for_each(|(entry, path)| set_attributes(entry, path))?;
    Ok(count)
}

fn set_attributes(entry: &Entry, path: &Path) -> std::io::Result<()> {
    if rustix::process::geteuid().is_root() {
        lchown(path, Some(entry.permissions.uid), Some(entry.permissions.gid))?;
    }
    if entry.kind() != libc::S_IFLNK {
        fs::set_permissions(path, fs::Permissions::from_mode(entry.permissions.mode & 0o7777))?;
    }
    let time = Timespec {
        tv_sec: entry.mtime_ns.div_euclid(1_000_000_000),
        tv_nsec: entry.mtime_ns.rem_euclid(1_000_000_000),
    };
    Ok(utimensat(
        CWD,
        path,
        &Timestamps { last_access: time, last_modification: time },
        AtFlags::SYMLINK_NOFOLLOW,
    )?)
}
