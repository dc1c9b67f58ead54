//! The instances of the application change their directory in one known order, most of them with write-behind. Each new
//! instance checks that it finds a prefix of that history, with all that was synced or came before a COMMIT.
//!
//! Step `n` writes the file `new`, renames it to `n`, writes `n` into its slot of the file `slots`, removes `n - 2`,
//! and inserts `n` into one of two databases without a sync.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

use futures::executor::block_on;
use litefs_py_commit::PendingChanges;
use litefs_py_commit::file_api::Access;
use litefs_py_files::{
    Entry, ExpectedKind, FileError, FileId, Files, NewEntry, Opener, RenameMode, RequestId,
    WriteMode,
};
use litefs_py_mesh::output_gate::OutputGate;
use rusqlite::Connection;

use crate::app;
use crate::files::PERMISSIONS;
use crate::instances::NAME;
use crate::node::Sim;

const SLOTS: u64 = 40;
const SLOT_BYTES: u64 = 2048;

/// Each with an epoch: the steps that were promised to last, and the last step that each instance has found.
static DURABLE: Mutex<Vec<(u64, u64)>> = Mutex::new(Vec::new());
static FOUND: Mutex<Vec<(u64, u64)>> = Mutex::new(Vec::new());

type Result<T> = std::result::Result<T, FileError>;

fn content(step: u64) -> Vec<u8> {
    step.to_be_bytes().repeat(if step.is_multiple_of(7) { 9000 } else { 30 })
}

/// What an instance finds in the directory.
#[derive(Debug)]
pub struct Found {
    numbers: BTreeSet<u64>,
    are_files_whole: bool,
    has_new: bool,
    slots: BTreeSet<u64>,
    last_row: u64,
    unsynced_rows: Vec<u64>,
}

impl Found {
    /// The last step that is complete. `None`: the history has no such moment.
    fn last_step(&self) -> Option<u64> {
        let last = self.numbers.last().copied().unwrap_or(0);
        let in_slot = self.slots.last().copied().unwrap_or(0);
        let newest = |count: u64, last: u64| {
            (last.saturating_sub(count) + 1..=last).collect::<BTreeSet<_>>()
        };
        let is_complete = in_slot == last && self.numbers == newest(2, last);
        let is_begun = !self.has_new
            && (last - 1.min(last)..=last).contains(&in_slot)
            && self.numbers == newest(3, last);
        let step = if is_complete { last } else { last.saturating_sub(1) };
        let is_sound =
            self.are_files_whole && self.slots == newest(SLOTS, in_slot) && self.last_row <= step;
        let rows = self.unsynced_rows.len() as u64;
        let may_lack_row = is_complete && !self.has_new;
        let has_rows = self.unsynced_rows.iter().copied().eq(1..=rows)
            && (rows == step || (may_lack_row && rows + 1 == step))
            && self.last_row <= rows;
        (is_sound && has_rows && (is_complete || is_begun)).then_some(step)
    }
}

pub struct History {
    pub epoch: u64,
    pub directory: FileId,
    pub last_step: u64,
    /// Changes return before a quorum has them.
    pub is_behind: bool,
    /// They have `synchronous=NORMAL`.
    pub unsynced: [Connection; 2],
    pub gate: Arc<PendingChanges>,
    pub runtime: tokio::runtime::Handle,
}

impl History {
    pub fn read(&self, files: &Files, connection: &Connection) -> Option<Found> {
        let (listed, _) = files.names.list(self.directory, (b"", &[u8::MAX]), u32::MAX).ok()?;
        let names: Vec<_> = listed.iter().map(|(name, ..)| &name[..]).collect();
        let entries = files.names.rows_of_names(self.directory, &names).ok()?;
        let mut found = Found {
            numbers: BTreeSet::new(),
            are_files_whole: true,
            has_new: false,
            slots: BTreeSet::new(),
            last_row: 0,
            unsynced_rows: Vec::new(),
        };
        for entry in entries {
            let entry = entry?;
            let name = String::from_utf8_lossy(&entry.name);
            let read = || {
                with_open(files, &entry, false, |instance| {
                    block_on(files.content.read(instance, 0, u32::MAX))
                })
                .ok()
            };
            if let Ok(number) = name.parse() {
                found.numbers.insert(number);
                found.are_files_whole &= read()? == content(number);
            } else if name == "slots" {
                let number_in = |slot: &[u8]| u64::from_be_bytes(*slot.first_chunk().unwrap());
                found.slots = read()?
                    .chunks(SLOT_BYTES as usize)
                    .map(number_in)
                    .filter(|step| *step > 0)
                    .collect();
            }
            found.has_new |= name == "new";
        }
        let last_row =
            connection.query_row("select coalesce(max(step), 0) from steps", [], |row| {
                row.get::<_, i64>(0)
            });
        found.last_row = last_row.ok()?.cast_unsigned();
        for connection in &self.unsynced {
            let mut select = connection.prepare("select step from steps").ok()?;
            for row in select.query_map([], |row| row.get::<_, i64>(0)).ok()? {
                found.unsynced_rows.push(row.ok()?.cast_unsigned());
            }
        }
        found.unsynced_rows.sort_unstable();
        Some(found)
    }

    /// Checks what was read while nobody else had the grant, and completes its last step.
    pub fn resume(&mut self, sim: &Sim, files: &Files, found: &Found) -> Option<()> {
        let Some(step) = found.last_step() else {
            sim.ledger
                .lock()
                .unwrap()
                .contradicts(&format!("the directory is no prefix of its history: {found:?}"));
            return None;
        };
        FOUND.lock().unwrap().push((self.epoch, found.unsynced_rows.len() as u64));
        check_durable(sim);
        self.last_step = found.numbers.last().copied().unwrap_or(0);
        if step < self.last_step {
            self.finish_step(files).ok()?;
        }
        if (found.unsynced_rows.len() as u64) < self.last_step {
            self.insert_row()?;
        }
        if found.has_new {
            block_on(files.names.remove(self.directory, b"new", ExpectedKind::File)).ok()?;
        }
        Some(())
    }

    /// After a failure, the instance must take no further step.
    pub fn take_step(&mut self, sim: &Sim, files: &Files, connection: &Connection) -> Option<()> {
        self.last_step += 1;
        let step = self.last_step;
        self.write(files, "new", 0, &content(step)).ok()?;
        let name = step.to_string();
        let from = (self.directory, &b"new"[..]);
        let to = (self.directory, name.as_bytes());
        block_on(files.names.rename(from, to, RenameMode::Replace, (0, 0))).ok()?;
        self.finish_step(files).ok()?;
        self.insert_row()?;
        match app::chance().below(8) {
            0 => block_on(files.names.sync_directory(self.directory)).ok()?,
            1 => {
                _ = connection
                    .execute("insert into steps values (?)", [step.cast_signed()])
                    .ok()?;
            }
            2 => {
                let gate = Arc::clone(&self.gate);
                let answer = async move { gate.settle(gate.made()).await };
                block_on(self.runtime.spawn(answer)).ok()?.ok()?;
            }
            _ if self.is_behind => return Some(()),
            _ => {}
        }
        app::add(&app::COUNTS.durable_steps);
        DURABLE.lock().unwrap().push((self.epoch, step));
        check_durable(sim);
        Some(())
    }

    fn insert_row(&self) -> Option<()> {
        let connection = &self.unsynced[self.last_step as usize % 2];
        connection
            .execute("insert into steps values (?)", [self.last_step.cast_signed()])
            .ok()
            .map(drop)
    }

    fn finish_step(&self, files: &Files) -> Result<()> {
        let step = self.last_step;
        let slot = step.to_be_bytes().repeat(SLOT_BYTES as usize / 8);
        self.write(files, "slots", step % SLOTS * SLOT_BYTES, &slot)?;
        if step > 2 {
            block_on(files.names.remove(
                self.directory,
                (step - 2).to_string().as_bytes(),
                ExpectedKind::File,
            ))?;
        }
        Ok(())
    }

    /// Creates the file as the mount does, unless it exists.
    fn write(&self, files: &Files, name: &str, offset: u64, bytes: &[u8]) -> Result<()> {
        let write = |instance| {
            block_on(files.content.write(instance, offset, bytes, WriteMode::AtOffset, 0))
        };
        if let Some(entry) = files.entry_at(format!("{NAME}/{name}").as_bytes())? {
            return with_open(files, &entry, true, write);
        }
        let request = RequestId { number: app::number(), is_resent: false };
        let new = NewEntry { permissions: PERMISSIONS, target: Vec::new(), request };
        let handle = app::number();
        match block_on(files.creator.create_uncommitted(
            (self.directory, name.as_bytes()),
            &new,
            (handle, Opener::default()),
            0,
        ))? {
            Some(instance) => close(files, instance, handle, write(instance)),
            None => with_open(
                files,
                &block_on(files.names.make(self.directory, name.as_bytes(), new))?,
                true,
                write,
            ),
        }
    }
}

fn with_open<T>(
    files: &Files,
    entry: &Entry,
    writes: bool,
    work: impl FnOnce(litefs_py_files::FileInstance) -> Result<T>,
) -> Result<T> {
    let instance = files.open_files.instance_of(entry, |_| false)?;
    let handle = app::number();
    files.content.open(instance, handle, Access::writing_if(writes), Opener::default())?;
    close(files, instance, handle, work(instance))
}

fn close<T>(
    files: &Files,
    instance: litefs_py_files::FileInstance,
    handle: u64,
    done: Result<T>,
) -> Result<T> {
    let flushed = block_on(files.content.flush(instance, handle, 0));
    block_on(files.content.release(instance, handle)).and(flushed).and(done)
}

/// no-lost-ack. The answer to a paused node can come after its successor has started.
fn check_durable(sim: &Sim) {
    let durable = DURABLE.lock().unwrap().clone();
    for (epoch, found) in FOUND.lock().unwrap().clone() {
        if let Some((of, step)) = durable.iter().find(|(of, step)| *of < epoch && *step > found) {
            let why = format!(
                "no-lost-ack: the epoch {epoch} has found step {found}, after {of} was promised {step}"
            );
            sim.ledger.lock().unwrap().contradicts(&why);
        }
    }
}
