//! The data directory: identity, boot number, and another node's history set aside.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use litefs_py_base::Boot;
use litefs_py_node::{DataDirectory, DataDirectoryError};

use crate::cuts::{Effort, Notes, Subject, everywhere};

/// nothing-discarded: no boot number repeats, and another node's history is neither adopted nor set aside only
/// in part.
#[test]
fn the_data_directory_survives_a_cut_at_every_operation() {
    everywhere("directory", &Node, Effort::asked(1, 5).sparing(3));
}

#[derive(Clone)]
enum Note {
    Boot(&'static str, Boot),
    /// The node's history is there, durably.
    Written,
    /// From now on the directory is configured for another node.
    Other,
    /// The other node has started.
    Begun,
}

const SOON: Duration = Duration::from_secs(10);

const PARTS: [&str; 3] = ["dbs", "raft", "staged"];

struct Node;

/// The parent directory does not exist yet either.
fn data(directory: &Path) -> PathBuf {
    directory.join("var/data")
}

fn open(directory: &Path, cluster: &'static str, notes: &mut dyn FnMut(Note)) -> DataDirectory {
    let deadline = Instant::now() + SOON;
    let opened = loop {
        match DataDirectory::open(&data(directory), cluster, 7) {
            // Another test's child has the lock's file for the moment between fork and exec.
            Err(DataDirectoryError::InUse(_)) if Instant::now() < deadline => {
                std::thread::yield_now();
            }
            opened => break opened.expect("it opens"),
        }
    };
    notes(Note::Boot(cluster, opened.boot()));
    opened
}

fn put(path: &Path, bytes: &[u8]) {
    fs::write(path, bytes).unwrap();
    File::open(path).unwrap().sync_all().unwrap();
    File::open(path.parent().unwrap()).unwrap().sync_all().unwrap();
}

/// How many of the first node's parts are in a directory.
fn count(directory: &Path) -> usize {
    let is_there = |part: &&&str| {
        fs::read(directory.join(part).join("precious")).is_ok_and(|bytes| bytes == part.as_bytes())
    };
    PARTS.iter().filter(is_there).count()
}

impl Subject for Node {
    type Note = Note;

    fn work(&self, directory: &Path, notes: Notes<'_, Note>) {
        drop(open(directory, "old", notes));
        let opened = open(directory, "old", notes);
        for part in PARTS {
            put(&opened.part(part).join("precious"), part.as_bytes());
        }
        notes(Note::Written);
        drop(opened);
        notes(Note::Other);
        drop(open(directory, "new", notes));
        notes(Note::Begun);
        drop(open(directory, "new", notes));
    }

    fn start(&self, directory: &Path, known: &[Note], go_on: Option<Notes<'_, Note>>) {
        let mut last = BTreeMap::new();
        let mut written = false;
        let mut other = false;
        let mut begun = false;
        for note in known {
            match note {
                Note::Boot(cluster, boot) => drop(last.insert(*cluster, *boot)),
                Note::Written => written = true,
                Note::Other => other = true,
                Note::Begun => begun = true,
            }
        }
        let goes_on = go_on.is_some();
        let mut nobody = |_| {};
        let notes = go_on.unwrap_or(&mut nobody);
        // The operator may change the configuration back to the first node.
        let back = other && !begun && known.len().is_multiple_of(2) != goes_on;
        let cluster = if other && !back { "new" } else { "old" };
        let opened = open(directory, cluster, notes);
        let here = count(&data(directory));
        // A new directory starts counting at the current time in seconds, which may not have changed in this test.
        let last = last.get(cluster).copied().filter(|_| cluster == "new" || here > 0 || !other);
        assert!(Some(opened.boot()) > last, "boot number {:?} after {last:?}", opened.boot());
        let asides = fs::read_dir(opened.part("aside")).unwrap();
        let asides: Vec<PathBuf> = asides.map(|entry| entry.unwrap().path()).collect();
        let aside: Vec<usize> = asides.iter().map(|aside| count(aside)).collect();
        if cluster == "new" {
            assert_eq!(here, 0, "the other node's history is taken for this one's");
        }
        if written {
            let whole = aside.iter().filter(|count| **count == PARTS.len()).count();
            assert_eq!(usize::from(here == PARTS.len()) + whole, 1, "{here} here, {aside:?} aside");
            assert_eq!(here + aside.iter().sum::<usize>(), PARTS.len());
        }
        if goes_on && cluster == "new" {
            notes(Note::Begun);
        }
        drop(opened);
        if goes_on {
            drop(open(directory, cluster, notes));
        }
    }
}
