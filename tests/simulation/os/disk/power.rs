//! Simulates a power loss. It undoes what was not synced, except for what the seed keeps.

use std::collections::BTreeMap;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use tracing::info;

use super::{Change, Disk, DiskCounts, Name, What};
use crate::os::Chance;

const SECTOR: usize = 512;

impl Disk {
    /// Cuts a node's power. Anything that was not synced may be lost.
    pub fn power_loss(&mut self, node: usize, chance: &mut Chance) {
        self.quiet = true;
        // By number, to find them by name.
        let mut paths = BTreeMap::new();
        find(&self.directory_of(node), &mut paths);
        // Of the removed files, only those can come back whose removal is not durable.
        for name in self.names.iter().filter(|name| name.node == node) {
            if let What::Unlink { saved, .. } | What::Rename { saved: Some(saved), .. } = &name.what
                && let Ok(meta) = saved.metadata()
            {
                paths.insert(meta.ino(), saved.clone());
            }
        }
        let mood = chance.below(4);
        let mut changed = BTreeMap::new();
        for (number, tracked) in self.files.iter_mut().filter(|(_, file)| file.node == node) {
            let changes = std::mem::take(&mut tracked.changes);
            tracked.durable += changes.len();
            if let Some(path) = paths.get(number).filter(|_| !changes.is_empty()) {
                changed.insert(path, changes);
            }
        }
        // In the order of their paths, because the kernel chooses their numbers.
        for (path, changes) in changed {
            info!("{} unsynced changes of {}", changes.len(), path.display());
            forget_some(path, &changes, mood, chance, &mut self.counts);
        }
        let (mine, others): (Vec<Name>, Vec<Name>) =
            std::mem::take(&mut self.names).into_iter().partition(|name| name.node == node);
        self.names = others;
        let kept = match mood {
            0 => 0,
            1 => mine.len(),
            _ => chance.below(mine.len() as u64 + 1) as usize,
        };
        for name in mine.into_iter().skip(kept).rev() {
            self.counts.lost_names += 1;
            info!("lost: {:?}, unsynced {:?}", name.what, name.directories);
            match name.what {
                What::Create(path) => {
                    let _gone = std::fs::remove_file(path);
                }
                What::Directory(path) => {
                    let _gone = std::fs::remove_dir_all(path);
                }
                What::Rename { from, to, saved } => {
                    let _back = std::fs::rename(&to, &from);
                    if let Some(saved) = saved {
                        let _back = std::fs::rename(saved, &to);
                    }
                }
                What::Unlink { path, saved } => {
                    let _back = std::fs::rename(saved, path);
                }
            }
        }
        self.quiet = false;
    }
}

fn find(directory: &Path, paths: &mut BTreeMap<u64, PathBuf>) {
    let Ok(entries) = std::fs::read_dir(directory) else { return };
    for entry in entries.flatten() {
        let Ok(meta) = entry.metadata() else { continue };
        if meta.is_dir() {
            find(&entry.path(), paths);
        } else {
            paths.insert(meta.ino(), entry.path());
        }
    }
}

/// Undoes all changes, and redoes those that the seed keeps.
fn forget_some(
    path: &Path,
    changes: &[Change],
    mood: u64,
    chance: &mut Chance,
    counts: &mut DiskCounts,
) {
    let Ok(file) = std::fs::File::options().write(true).open(path) else { return };
    for change in changes.iter().rev() {
        let (offset, old, old_len) = match change {
            Change::Write { offset, old, old_len, .. } => (offset, old, old_len),
            Change::Length { old_len, tail, new_len } => (new_len, tail, old_len),
        };
        file.write_all_at(old, *offset).unwrap();
        file.set_len(*old_len).unwrap();
    }
    for change in changes {
        // All, none, or some.
        let kept = match mood {
            0 => false,
            1 => true,
            _ => chance.one_in(2),
        };
        match change {
            Change::Write { offset, new, .. } => {
                if !kept {
                    counts.lost_writes += 1;
                    continue;
                }
                let torn = mood == 3 && chance.one_in(3) && new.len() > SECTOR;
                counts.torn_writes += u64::from(torn);
                if !torn {
                    file.write_all_at(new, *offset).unwrap();
                    continue;
                }
                let end = offset + new.len() as u64;
                file.set_len(end.max(file.metadata().unwrap().len())).unwrap();
                for (number, part) in new.chunks(SECTOR).enumerate() {
                    if chance.one_in(2) {
                        file.write_all_at(part, offset + (number * SECTOR) as u64).unwrap();
                    }
                }
            }
            Change::Length { new_len, .. } if kept => file.set_len(*new_len).unwrap(),
            Change::Length { .. } => counts.lost_writes += 1,
        }
    }
}
