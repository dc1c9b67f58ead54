//! Ordinary files beside the databases, by the calls that the mount makes.
//!
//! A program on each node writes a file, renames it, and appends its number to a list that all share. A number whose
//! append was answered is in the list once (no-lost-ack). Whoever reads a number finds its file, whole. And of the nodes
//! that create one name, only one succeeds (Rule 31).

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use litefs_py::files::{Entry, FileError, Files, Instance, NewEntry, Permissions, ROOT};

use crate::app::{self, COUNTS, add};
use crate::checker::{Fate, hash_of};
use crate::node::{Sim, Up};
use crate::os::threads::{self, NODES, machine};

pub const LIST: &str = "list";
pub const PERMISSIONS: Permissions = Permissions { mode: libc::S_IFREG | 0o644, uid: 0, gid: 0 };

static RUNNING: [AtomicBool; NODES] = [const { AtomicBool::new(false) }; NODES];

/// The names that some node was told it has created.
static CREATED: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());

type Result<T> = std::result::Result<T, FileError>;

/// Some files have more than one piece.
fn content(number: u64) -> Vec<u8> {
    number.to_be_bytes().repeat(if number.is_multiple_of(7) { 9000 } else { 30 })
}

/// Whether the program of this node has not ended yet.
pub fn runs(node: usize) -> bool {
    RUNNING[node].load(Ordering::Relaxed)
}

/// Starts the program of a node. It ends with the node's daemon.
pub fn begin(sim: &Arc<Sim>, up: &Up) {
    let (sim, files, node) = (Arc::clone(sim), Arc::clone(&up.files), up.life.node);
    files.start().unwrap();
    RUNNING[node].store(true, Ordering::Relaxed);
    let _runs = std::thread::spawn(move || {
        while !app::is_quiet() {
            let done = round(&sim, &files);
            add(if done.is_ok() { &COUNTS.files } else { &COUNTS.errors });
            threads::sleep(app::chance().below(sim.plan.file_pause_ns));
        }
        RUNNING[node].store(false, Ordering::Relaxed);
    });
}

fn round(sim: &Sim, files: &Files) -> Result<()> {
    create(sim, files, &format!("lock-{}", machine().now / sim.plan.file_pause_ns))?;
    let number = app::number();
    let (draft, name) = (format!("{number}.new"), number.to_string());
    write(files, &create(sim, files, &draft)?, &content(number), None)?;
    files.rename((ROOT, draft.as_bytes()), (ROOT, name.as_bytes()), true, 0)?;

    let list = create(sim, files, LIST)?;
    sim.ledger.lock().unwrap().fate(LIST, number, Fate::Unknown);
    write(files, &list, &number.to_be_bytes(), Some(number))?;
    sim.ledger.lock().unwrap().fate(LIST, number, Fate::Acknowledged);

    for listed in read_list(files)?.into_iter().rev().take(3) {
        if read(files, &listed.to_string())? != content(listed) {
            sim.ledger.lock().unwrap().wrong(&format!("the file {listed} is not what was written"));
        }
    }
    Ok(())
}

/// Finds the file if it is there.
fn create(sim: &Sim, files: &Files, name: &str) -> Result<Entry> {
    let new = NewEntry {
        permissions: PERMISSIONS,
        target: b"",
        request: app::number(),
        is_resent: false,
    };
    match files.make(ROOT, name.as_bytes(), &new) {
        Err(error @ FileError::Errno(libc::EEXIST)) => {
            files.entry_at(name.as_bytes())?.ok_or(error)
        }
        Ok(_) if !CREATED.lock().unwrap().insert(name.to_owned()) => {
            sim.ledger.lock().unwrap().wrong(&format!("{name} was created twice"))
        }
        made => made,
    }
}

fn with_open<T>(
    files: &Files,
    entry: &Entry,
    writes: bool,
    work: impl FnOnce(Instance) -> Result<T>,
) -> Result<T> {
    let (instance, handle) = (files.instance_of(entry, |_| false)?, app::number());
    files.open(instance, handle, writes)?;
    let done = work(instance);
    files.release(instance, handle, true).and(done)
}

fn write(files: &Files, entry: &Entry, bytes: &[u8], append: Option<u64>) -> Result<()> {
    with_open(files, entry, true, |instance| {
        files.write(instance, entry.size, bytes, append, true)?;
        files.sync(instance)
    })
}

/// A file that is missing is empty.
fn read(files: &Files, name: &str) -> Result<Vec<u8>> {
    let Some(entry) = files.entry_at(name.as_bytes())? else { return Ok(Vec::new()) };
    with_open(files, &entry, false, |instance| files.read(instance, 0, u32::MAX))
}

fn read_list(files: &Files) -> Result<Vec<u64>> {
    Ok(read(files, LIST)?.as_chunks().0.iter().map(|bytes| u64::from_be_bytes(*bytes)).collect())
}

/// The list as this node has it at the end, and its hash.
pub fn read_all(up: &Up, _name: &str) -> std::result::Result<(Vec<u64>, u64), String> {
    let (files, text) = (&*up.files, |error: FileError| error.to_string());
    let list = read_list(files).map_err(text)?;
    for number in &list {
        if read(files, &number.to_string()).map_err(text)? != content(*number) {
            return Err(format!("the file {number} is not what was written"));
        }
    }
    let hash = hash_of(&list);
    Ok((list, hash))
}
