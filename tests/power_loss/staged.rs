//! A staged file that was reported as present is complete and durable.

use std::collections::{BTreeMap, HashSet};
use std::io::Read;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use litefs_py_raft::{StagedDirectory, StagedFiles, StagedName, stage};
use sha2::{Digest, Sha256};

use crate::cuts::{Effort, Notes, Subject, everywhere};

/// no-lost-ack: a log entry that names a file is acknowledged when the file is "there".
#[test]
fn staged_files_survive_a_cut_at_every_operation() {
    everywhere("staged", &Staged, Effort::asked(1, 5).sparing(3));
}

#[derive(Clone)]
enum Note {
    /// The file was reported as present.
    There(usize),
    /// From now on the file may be removed.
    Unnamed(usize),
}

struct Staged;

/// The files that are staged, by number.
fn content(number: usize) -> Vec<u8> {
    (0..[10, 3000, 512, 70_000, 1, 5000, 40_000, 2, 900][number % 9])
        .map(|at| (at / 7 + number * 13) as u8)
        .collect()
}

fn open(directory: &Path) -> Arc<dyn StagedFiles> {
    Arc::new(
        StagedDirectory::open(&directory.join("staged"))
            .expect("it opens")
            .with_retention(Duration::ZERO),
    )
}

fn put(files: &Arc<dyn StagedFiles>, number: usize, notes: &mut dyn FnMut(Note)) -> StagedName {
    let name = stage(files, &content(number)).unwrap();
    assert!(files.confirm_and_retain(name.sha256, name.len));
    notes(Note::There(number));
    name
}

impl Subject for Staged {
    type Note = Note;

    fn work(&self, directory: &Path, notes: Notes<'_, Note>) {
        // The node makes the directory, durably.
        std::fs::create_dir(directory.join("staged")).unwrap();
        std::fs::File::open(directory).unwrap().sync_all().unwrap();
        let files = open(directory);
        let names: Vec<_> = (0..4).map(|number| put(&files, number, notes)).collect();
        notes(Note::Unnamed(1));
        let named = [0, 2, 3].map(|number| names[number].sha256);
        files.remove_unreferenced(&HashSet::from(named)).unwrap();
        // One file arrives again, and another one is already present.
        put(&files, 1, notes);
        put(&files, 0, notes);
        put(&files, 4, notes);
    }

    fn start(&self, directory: &Path, known: &[Note], go_on: Option<Notes<'_, Note>>) {
        if !directory.join("staged").exists() {
            assert!(known.is_empty());
            return;
        }
        // As the node's data directory does at each start.
        std::fs::File::open(directory).unwrap().sync_all().unwrap();
        let files = open(directory);
        let mut there = BTreeMap::new();
        for note in known {
            match note {
                Note::There(number) => there.insert(*number, true),
                Note::Unnamed(number) => there.insert(*number, false),
            };
        }
        for number in 0..9 {
            let bytes = content(number);
            let name = stage_name(&bytes);
            let has = files.confirm_and_retain(name.sha256, name.len);
            let named = there.get(&number).copied().unwrap_or(false);
            assert!(has || !named, "file {number} is gone");
            if has {
                let mut found = Vec::new();
                files.open(name.sha256).unwrap().read_to_end(&mut found).unwrap();
                assert!(found == bytes, "file {number} is torn");
            }
        }
        if let Some(notes) = go_on {
            // A file that exists is trusted, so an entry may refer to it now.
            for number in 0..9 {
                let name = stage_name(&content(number));
                if files.confirm_and_retain(name.sha256, name.len) {
                    notes(Note::There(number));
                }
            }
            // Or is the last that happens.
            for number in [1, 5, 6].into_iter().filter(|_| known.len().is_multiple_of(2)) {
                put(&files, number, notes);
            }
        }
    }
}

fn stage_name(bytes: &[u8]) -> StagedName {
    StagedName { sha256: Sha256::digest(bytes).into(), len: bytes.len() as u64 }
}
